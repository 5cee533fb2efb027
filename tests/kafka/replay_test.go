package kafka

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/network"
)

const (
	// The history has 40 MB, which is enough for the leader to treat its consumers as replaying.
	historyRecords    = 100
	historyRecordSize = 400_000
	// A record that is appended later is so small that the leader does not count as busy, which would change the
	// follower.
	tailRecordSize = 50_000
	// The leader serves the first fetch itself, which has up to 1 MiB.
	firstFetchRecords = 2
	// A closed gate stops each connection after this many bytes, which is in the middle of a replay.
	heldAfter = 5 << 20
)

// gate is a TCP proxy through which clients reach one node. It counts the bytes of responses, and can hold them back,
// so that a fault happens at a known point of a replay.
type gate struct {
	address  string
	bytes    atomic.Int64
	held     atomic.Int64 // the number of connections that wait for the gate to open
	opened   atomic.Pointer[chan struct{}]
	refusing atomic.Bool
}

// startGate starts an open gate, which ends with the test. By then, the server must have stopped.
func startGate(t *testing.T, server string) *gate {
	listener := harness.Listen(t)
	g := &gate{address: listener.Addr().String()}
	g.hold()()
	var running sync.WaitGroup
	running.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			running.Go(func() { g.serve(conn, server) })
		}
	})
	t.Cleanup(func() {
		listener.Close()
		running.Wait()
	})
	return g
}

// hold closes the gate until open is called.
func (g *gate) hold() (open func()) {
	opened := make(chan struct{})
	g.opened.Store(&opened)
	return sync.OnceFunc(func() { close(opened) })
}

func (g *gate) serve(conn net.Conn, server string) {
	defer conn.Close()
	if g.refusing.Load() {
		return
	}
	upstream, err := net.Dial("tcp", server)
	if err != nil {
		return
	}
	var requests sync.WaitGroup
	defer requests.Wait()
	defer conn.Close()
	requests.Go(func() {
		defer upstream.Close()
		_, _ = io.Copy(upstream, conn) // until either side closes
	})
	responses := io.TeeReader(upstream, g)
	if _, err := io.CopyN(conn, responses, heldAfter); err != nil {
		return
	}
	g.held.Add(1)
	<-*g.opened.Load()
	g.held.Add(-1)
	_, _ = io.Copy(conn, responses)
}

// Write counts bytes.
func (g *gate) Write(p []byte) (int, error) {
	g.bytes.Add(int64(len(p)))
	return len(p), nil
}

// replayCluster has a topic with a history, which the leader, node 1, leaves to one of its followers.
type replayCluster struct {
	*cluster
	gates    []*gate
	topic    string
	values   [][]byte // of all records in the topic
	follower int      // the index of the node that serves replays of the topic
}

func newReplayCluster(t *testing.T) *replayCluster {
	c := &replayCluster{}
	ports := harness.FreePorts(t, 3)
	for _, port := range ports { // before the nodes, so that the gates are cleaned up after them
		c.gates = append(c.gates, startGate(t, fmt.Sprint("127.0.0.1:", port)))
	}
	c.cluster = newStoppedCluster(t, 3)
	for i, node := range c.nodes {
		node.Flags = append(slices.Clone(node.Flags),
			"--external-listen", strconv.Itoa(ports[i]), "--external-advertise", c.gates[i].address)
	}
	c.network = network.New(t, c.nodes)
	c.start()
	// The topic "default" has partition number 0, so this one gets number 1, and belongs to the first follower.
	c.topic, c.follower = "history", 1
	c.createTopic(c.topic, 1)
	c.append(historyRecords, historyRecordSize)
	return c
}

// append appends records to the topic.
func (c *replayCluster) append(records, size int) {
	producer := c.newClient(kgo.ProducerBatchCompression(kgo.NoCompression()))
	defer producer.Close()
	for range records {
		value := make([]byte, size)
		rand.Read(value)
		require.NoError(c.t, producer.ProduceSync(c.t.Context(), &kgo.Record{Topic: c.topic, Value: value}).FirstErr())
		c.values = append(c.values, value)
	}
}

// awaitSpreading waits until the leader sends a replay to the expected follower. That needs all nodes to be in sync,
// and the leader to have noticed that the appends have ended.
func (c *replayCluster) awaitSpreading() {
	c.eventually("a replay on the follower", func(ctx context.Context) error {
		before := c.gates[c.follower].bytes.Load()
		if _, _, err := fetchAll(ctx, []string{c.gates[0].address}, c.topic, firstFetchRecords+1); err != nil {
			return err
		}
		if c.gates[c.follower].bytes.Load() < before+historyRecordSize {
			return fmt.Errorf("node %d has not served a record", c.follower+1)
		}
		return nil
	})
}

// startReplays lets each client consume the topic, up to and including extra records that the test has yet to append.
// wait checks that each client has got each record once, and in order.
func (c *replayCluster) startReplays(t *testing.T, clients []tested, extra int) (wait func()) {
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	ctx, want := oneCall(t), len(c.values)+extra
	consumed := make([][]record, len(clients))
	for i, d := range clients {
		running.Go(func() {
			var err error
			consumed[i], err = d.client.consume(ctx, []string{c.gates[0].address}, c.topic, want)
			assert.NoError(t, err, d.name)
		})
	}
	return func() {
		running.Wait()
		for i, d := range clients {
			equal := slices.EqualFunc(consumed[i], c.values, func(r record, value []byte) bool {
				return slices.Equal(r.Value, value)
			})
			assert.True(t, equal, "%s has consumed %d records, which differ from the topic's", d.name, len(consumed[i]))
		}
	}
}

// redirects returns how often a node has redirected a consumer.
func (c *replayCluster) redirects(node int) int { return c.metric(node, "zue_fetch_redirects_total") }

// metric returns a small counter of a node.
func (c *cluster) metric(node int, name string) int {
	response, err := http.Get("http://" + c.servers[node] + "/metrics")
	require.NoError(c.t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(c.t, err)
	n, err := strconv.Atoi(string(regexp.MustCompile(`(?m)^` + name + ` (\d+)$`).FindSubmatch(text)[1]))
	require.NoError(c.t, err)
	return n
}

// installedClients returns the clients that can run, and those of them whose replays are sent to followers.
func installedClients(t *testing.T) (all, movable []tested) {
	for _, d := range clients {
		if !d.prepare(t) {
			continue // TestReplay reports it
		}
		all = append(all, d)
		if d.movable {
			movable = append(movable, d)
		}
	}
	return all, movable
}

// TestReplay checks from which node each client gets the history, and from which the next record.
func TestReplay(t *testing.T) {
	c := newReplayCluster(t)
	for _, d := range clients {
		t.Run(d.name, func(t *testing.T) {
			d.skipIfMissing(t)
			c.awaitSpreading()
			follower := c.gates[c.follower]
			bytesBefore, redirectsBefore := follower.bytes.Load(), c.redirects(c.follower)
			if !d.movable {
				moves := c.redirects(0)
				c.startReplays(t, []tested{d}, 0)()
				require.Equal(t, moves, c.redirects(0), "the leader has redirected the client")
				return
			}
			wait := c.startReplays(t, []tested{d}, 1)
			c.eventually("the return to the leader", func(context.Context) error {
				if c.redirects(c.follower) == redirectsBefore {
					return fmt.Errorf("the follower has sent %d bytes", follower.bytes.Load()-bytesBefore)
				}
				return nil
			})
			replayed := follower.bytes.Load()
			require.Greater(t, replayed-bytesBefore, int64((historyRecords-firstFetchRecords)*historyRecordSize))
			c.append(1, tailRecordSize)
			wait()
			require.Less(t, follower.bytes.Load()-replayed, int64(tailRecordSize), "the follower has served the tail")
		})
	}
}

// TestReplayWithFailingFollower lets the follower fail while it serves replays. Each client must get the whole history,
// and also a record that the follower does not have.
func TestReplayWithFailingFollower(t *testing.T) {
	for name, fail := range map[string]func(*replayCluster){
		"killed":  func(c *replayCluster) { c.nodes[c.follower].Kill() },
		"cut off": func(c *replayCluster) { c.network.Isolate(c.follower + 1) },
		"paused":  func(c *replayCluster) { c.nodes[c.follower].Signal(syscall.SIGSTOP) },
	} {
		t.Run(name, func(t *testing.T) {
			if name == "paused" {
				skipUnlessLong(t) // the clients wait for their timeouts
			}
			all, movable := installedClients(t)
			c := newReplayCluster(t)
			c.awaitSpreading()
			follower := c.gates[c.follower]
			open := follower.hold()
			defer open()
			wait := c.startReplays(t, all, 1)
			harness.AwaitCount(t, "replays on the follower", int64(len(movable)), follower.held.Load)
			fail(c)
			c.append(1, tailRecordSize)
			open()
			wait()
		})
	}
}

// TestReplayWithUnreachableFollower has a follower that is in sync, but that no client can reach, as after a mistake in
// a firewall or in --advertise.
func TestReplayWithUnreachableFollower(t *testing.T) {
	_, movable := installedClients(t)
	c := newReplayCluster(t)
	c.awaitSpreading()
	c.gates[c.follower].refusing.Store(true)
	before := c.redirects(0)
	c.startReplays(t, movable, 0)()
	require.GreaterOrEqual(t, c.redirects(0)-before, len(movable))
}
