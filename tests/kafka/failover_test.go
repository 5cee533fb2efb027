package kafka

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
)

const (
	// produced is the number of records that each client produces while leaders are killed, with a pause after each.
	produced = 5000
	pause    = time.Millisecond
	kills    = 2
	// buffered is more records than a client keeps back while it waits for input, as kcat does.
	buffered = 500
)

// failover is the work of one client while leaders are killed.
type failover struct {
	tested
	done     sync.WaitGroup // producing and consuming
	consumed []record
}

// TestLeaderKilled kills leaders while all clients produce and consume. It runs alone, because the many processes of
// the tests of groups would starve its producers on a busy machine.
func TestLeaderKilled(t *testing.T) {
	c := newCluster(t)
	for _, d := range clients { // before the timeout begins
		if d.prepare(t) {
			require.NoError(t, d.client.createTopic(oneCall(t), c.servers, d.name), d.name)
		}
	}
	produceDuringFaults(t, c, clients, [kills]outage{c.leaderOutage, c.leaderOutage})
}

// leaderOutage is an [outage] that kills the leader, and restarts it when another node has been elected.
func (c *cluster) leaderOutage(begun func()) {
	leader := c.leader()
	begun()
	c.nodes[leader].Kill()
	c.t.Logf("killed node %d", leader+1)
	c.leader()
	c.nodes[leader].Start()
}

// outage causes a fault, and ends it again. It calls begun to let the producers continue.
type outage func(begun func())

// produceDuringFaults lets each client produce to and consume from the topic with its name, and checks the records.
func produceDuringFaults(t *testing.T, c *cluster, clients []tested, faults [kills]outage) {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	var topics []string
	var running []*failover
	killing := [kills]chan struct{}{make(chan struct{}), make(chan struct{})}
	for _, d := range clients {
		f := &failover{tested: d}
		running = append(running, f)
		if !f.prepare(t) {
			continue
		}
		topics = append(topics, f.name)
		t.Cleanup(f.done.Wait)
		producer := f.client
		if f.regroups {
			producer = franz{}
		}
		f.done.Go(func() {
			assert.NoError(t, producer.produce(ctx, c.servers, f.name, "none", numbers(ctx, killing)),
				"producing with %s", f.name)
		})
		f.done.Go(func() {
			var err error
			f.consumed, err = f.client.consume(ctx, c.servers, f.name, produced)
			assert.NoError(t, err, "consuming with %s", f.name)
		})
	}
	for i := range kills {
		c.eventually("produced records", func(ctx context.Context) error {
			ends, err := c.admin.ListEndOffsets(ctx, topics...)
			err = cmp.Or(err, ends.Error())
			ends.Each(func(o kadm.ListedOffset) {
				if err == nil && o.Offset < int64(beforeKill(i)) {
					err = fmt.Errorf("%s has only %d records", o.Topic, o.Offset)
				}
			})
			return err
		})
		faults[i](func() { close(killing[i]) })
	}
	for _, f := range running {
		t.Run(f.name, func(t *testing.T) {
			f.skipIfMissing(t)
			f.check(ctx, t, c)
		})
	}
}

// beforeKill returns the number of records that each client must have stored before a kill.
func beforeKill(kill int) int { return (kill + 1) * produced / (kills + 2) }

// numbers returns records whose values count from 0. It waits for each kill, so that no client ends before a slow one
// starts.
func numbers(ctx context.Context, killing [kills]chan struct{}) <-chan record {
	to := make(chan record, 100)
	go func() {
		defer close(to)
		next := time.NewTicker(pause)
		defer next.Stop()
		for i := range produced {
			for kill, begun := range killing {
				if i == beforeKill(kill)+buffered {
					select {
					case <-begun:
					case <-ctx.Done():
					}
				}
			}
			select {
			case <-next.C:
			case <-ctx.Done():
				return
			}
			select {
			case to <- record{Value: fmt.Append(nil, i), Millis: time.Now().UnixMilli()}:
			case <-ctx.Done():
				return
			}
		}
	}()
	return to
}

// check checks that no record was lost, that none was doubled if the client is idempotent, and that the client has
// consumed what the topic has.
func (f *failover) check(ctx context.Context, t *testing.T, c *cluster) {
	f.done.Wait()
	end := 0
	c.eventually("the end offset", func(ctx context.Context) error { // the client may still ask a killed node
		ends, err := c.admin.ListEndOffsets(ctx, f.name)
		o, _ := ends.Lookup(f.name, 0)
		end = int(o.Offset)
		return cmp.Or(err, o.Err)
	})
	stored, _, err := fetchAll(ctx, c.servers, f.name, end)
	require.NoError(t, err)
	next, doubled := 0, 0
	for i, r := range stored {
		n, err := strconv.Atoi(string(r.Value))
		require.NoError(t, err)
		require.LessOrEqual(t, n, next, "lost before offset %d", i)
		if n < next {
			doubled++
		} else {
			next++
		}
	}
	require.Equal(t, produced, next, "lost the last records")
	t.Logf("%d records doubled", doubled)
	if f.idempotent {
		require.Zero(t, doubled)
	}
	requireEqual(t, stored[:produced], f.consumed)
}

// TestStartingNode lets kafka-go take its metadata from a node that has just started. kafka-go does not retry if the
// metadata does not have the topic or its leader.
func TestStartingNode(t *testing.T) {
	c := newCluster(t)
	i := (c.leader() + 1) % len(c.nodes)
	c.createTopic("known", 1)
	for _, topic := range []string{"known", "missed"} {
		c.nodes[i].Kill()
		if topic == "missed" {
			c.createTopic(topic, 1)
		}
		c.nodes[i].Start()
		c.eventually("the port", func(context.Context) error {
			conn, err := net.Dial("tcp", c.servers[i])
			if err == nil {
				conn.Close()
			}
			return err
		})
		assert.NoError(t, segmentio{}.produce(t.Context(), c.servers[i:i+1], topic, "none", channelOf(newRecords())), topic)
	}
}
