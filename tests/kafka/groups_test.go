package kafka

import (
	"cmp"
	"context"
	"fmt"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/tests/harness"
)

const (
	partitions = 6
	// shortSession is for members that will die or stall. The others have longSession, so that a busy machine removes
	// none.
	shortSession = 3 * time.Second
	longSession  = time.Minute
)

// group is a consumer group with a topic of the same name. The values of the records count from 0.
type group struct {
	cluster  // with the group's test
	name     string
	producer *kgo.Client
	sent     int
	outputs  []*harness.Output
}

// newGroup creates the topic of a group. Members that join use the client of this name.
func newGroup(t *testing.T, c *cluster, name string) *group {
	g := &group{cluster: *c, name: name}
	g.t = t
	g.createTopic(name, partitions)
	g.producer = g.newClient(kgo.DefaultProduceTopic(name), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(heartbeat),
		kgo.ProducerBatchCompression(kgo.NoCompression()))
	return g
}

// join starts a member.
func (g *group) join(session time.Duration) *exec.Cmd {
	return g.startMember(membership{g.servers, g.name, session, committedLevel}.command(g.name))
}

func (g *group) startMember(m *exec.Cmd) *exec.Cmd {
	out, log := &harness.Output{}, &harness.Output{}
	m.Stdout, m.Stderr, g.outputs = out, log, append(g.outputs, out)
	require.NoError(g.t, m.Start())
	g.t.Cleanup(func() {
		_, _ = m.Process.Kill(), m.Wait() // it may have exited
		if g.t.Failed() {
			g.t.Logf("log of a member with %s:\n%s", g.name, log)
		}
	})
	return m
}

func (g *group) signal(m *exec.Cmd, s syscall.Signal) { require.NoError(g.t, m.Process.Signal(s)) }

// stop stops a member cleanly.
func (g *group) stop(m *exec.Cmd) {
	g.signal(m, syscall.SIGTERM)
	defer time.AfterFunc(timeout, func() { _ = m.Process.Kill() }).Stop()
	require.NoError(g.t, m.Wait())
}

// produce appends 10 records to each partition.
func (g *group) produce() {
	var records []*kgo.Record
	for i := range int32(10 * partitions) {
		records = append(records, &kgo.Record{Partition: i % partitions, Value: fmt.Append(nil, g.sent)})
		g.sent++
	}
	assert.NoError(g.t, g.producer.ProduceSync(context.Background(), records...).FirstErr())
}

// keepProducing produces until stop is called.
func (g *group) keepProducing() (stop func()) {
	return every(g.t, heartbeat/2, func(context.Context) { g.produce() })
}

// await waits until the group has a state and n members. In a stable group, each member must have partitions, and each
// partition one member. It returns the ids of the members.
func (g *group) await(state string, n int) (ids []string) {
	g.t.Helper()
	g.eventually(fmt.Sprintf("%s to be %s with %d members", g.name, state, n), func(ctx context.Context) error {
		all, err := g.admin.DescribeGroups(ctx, g.name)
		d, assigned, busy := all[g.name], 0, 0
		ids = nil
		for _, m := range d.Members {
			ids = append(ids, m.MemberID)
			if a, ok := m.Assigned.AsConsumer(); ok && len(a.Topics) > 0 && len(a.Topics[0].Partitions) > 0 {
				assigned, busy = assigned+len(a.Topics[0].Partitions), busy+1
			}
		}
		shared := busy == n && assigned == partitions && len(d.AssignedPartitions()[g.name]) == partitions
		if d.State != state || len(d.Members) != n || state == "Stable" && !shared {
			return fmt.Errorf("%s with the members %v, of which %d have %d partitions: %v", d.State, ids, busy,
				assigned, cmp.Or(err, d.Err))
		}
		return nil
	})
	return ids
}

// awaitProcessed waits until each record was processed, and returns the number of repetitions.
func (g *group) awaitProcessed() (repeated int) {
	g.t.Helper()
	g.eventually("all records of "+g.name, func(context.Context) error {
		seen := map[string]bool{}
		repeated = -g.sent
		for _, out := range g.outputs {
			for line := range strings.Lines(out.String()) {
				seen[line] = true
				repeated++
			}
		}
		for i := range g.sent {
			if !seen[fmt.Sprintln(i)] {
				return fmt.Errorf("record %d of %d is missing", i, g.sent)
			}
		}
		return nil
	})
	return repeated
}

// awaitCommitted waits until the group has committed at least n records, and returns their number.
func (g *group) awaitCommitted(n int) (sum int) {
	g.t.Helper()
	g.eventually("commits of "+g.name, func(ctx context.Context) error {
		offsets, err := g.admin.FetchOffsets(ctx, g.name)
		sum = 0
		offsets.Each(func(o kadm.OffsetResponse) { sum += int(o.At) })
		if err == nil && sum < n {
			err = fmt.Errorf("%d of %d records", sum, n)
		}
		return err
	})
	return sum
}

// awaitNextCommit waits until the group has committed further records.
func (g *group) awaitNextCommit() {
	g.t.Helper()
	g.awaitCommitted(g.awaitCommitted(0) + 1)
}

// awaitNoLag waits until the group has committed all records. After a rebalance, kafka-go may commit an old offset of a
// partition that it has lost, with the new generation. Only further records make the owner commit again.
func (g *group) awaitNoLag() {
	g.t.Helper()
	last := time.Now()
	g.eventually("the last commits of "+g.name, func(context.Context) error {
		if g.name == "kafka-go" && time.Since(last) > 5*time.Second {
			g.produce()
			last = time.Now()
		}
		if n := g.awaitCommitted(0); n != g.sent {
			return fmt.Errorf("%d of %d records", n, g.sent)
		}
		return nil
	})
}

// TestGroups runs a group with each client. First, members stop cleanly. Then one joins, one dies and one stalls.
func TestGroups(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	for _, d := range clients {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			d.skipIfMissing(t)
			g := newGroup(t, c, d.name)
			for i, m := range []*exec.Cmd{g.join(longSession), g.join(longSession)} {
				g.await("Stable", 2-i)
				g.produce()
				g.awaitProcessed()
				g.stop(m)
			}
			g.join(longSession)
			g.produce()
			require.Zero(t, g.awaitProcessed(), "repetitions after clean stops")

			stop := g.keepProducing()
			dying, stalling := g.join(shortSession), g.join(shortSession)
			g.await("Stable", 3)
			g.signal(dying, syscall.SIGKILL)
			g.signal(stalling, syscall.SIGSTOP)
			g.join(longSession)
			g.await("Stable", 2)
			g.signal(stalling, syscall.SIGCONT)
			g.await("Stable", 3)
			stop()
			g.produce()
			t.Logf("%d records, %d repetitions", g.sent, g.awaitProcessed())
			g.awaitNoLag()
		})
	}
}

// TestCoordinatorKilled kills the leader while a group commits, and the next leader while the group rebalances. Each
// client has its own cluster. Otherwise a stalled member would wait until the members of all clients have started, and
// its session could end.
func TestCoordinatorKilled(t *testing.T) {
	t.Parallel()
	for _, d := range clients {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			d.skipIfMissing(t)
			g := newGroup(t, newCluster(t), d.name)
			keepsID := d.name != "kafka-go" // it forgets its id after an error
			g.join(longSession)
			stalling, stop := g.join(longSession), g.keepProducing()
			members := g.await("Stable", 2)
			g.awaitNextCommit() // a commit waits until the leader has saved the members
			g.killCoordinator()
			g.awaitNextCommit()
			if now := g.await("Stable", 2); keepsID {
				require.Equal(t, members, now, "the new leader knows the members")
			}

			g.signal(stalling, syscall.SIGSTOP) // the rebalance waits for it
			g.join(longSession)
			g.await("PreparingRebalance", 3)
			g.killCoordinator()
			g.signal(stalling, syscall.SIGCONT)
			if now := g.await("Stable", 3); keepsID {
				assert.Subset(t, now, members, "the new leader continues the rebalance")
			}
			stop()
			g.produce()
			t.Logf("%d records, %d repetitions", g.sent, g.awaitProcessed())
			g.awaitNoLag()
		})
	}
}

// killCoordinator kills and restarts the leader, and checks that the next leader has the group's commits.
func (g *group) killCoordinator() {
	g.t.Helper()
	committed := g.awaitCommitted(1)
	g.killLeader()()
	if g.name != "kafka-go" { // it may go back by itself: see awaitNoLag
		require.GreaterOrEqual(g.t, g.awaitCommitted(0), committed)
	}
}

// TestManyGroups lets 100 groups read one topic. Each stops at another record, and continues there with a new member.
func TestManyGroups(t *testing.T) {
	t.Parallel()
	g := newGroup(t, newCluster(t), "shared")
	g.produce()
	g.produce()
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	var groups sync.WaitGroup
	for i := 1; i <= 100; i++ {
		groups.Go(func() {
			seen := map[string]bool{}
			for _, left := range []int{i, g.sent - i} {
				cl := g.newClient(kgo.ConsumerGroup(fmt.Sprint("g", i)), kgo.ConsumeTopics(g.name),
					kgo.DisableAutoCommit())
				for left > 0 && ctx.Err() == nil {
					for r := range cl.PollRecords(ctx, left).RecordsAll() {
						seen[string(r.Value)] = true
						left--
					}
				}
				assert.NoError(t, cl.CommitUncommittedOffsets(ctx))
				cl.Close()
			}
			assert.Equal(t, g.sent, len(seen), "group %d", i)
		})
	}
	groups.Wait()
	g.nodes[(g.leader()+1)%3].Kill()
	g.eventually("the list of groups while a node is down", func(ctx context.Context) error {
		out, err := exec.CommandContext(ctx, harness.Client, "group", "list", "--nodes", "127.0.0.1:"+fmt.Sprint(g.nodes[g.leader()].Port), "--json").CombinedOutput()
		if strings.Count(string(out), `"members":0,"lag":0}`) != 100 {
			return fmt.Errorf("%v: %s", err, out)
		}
		return nil
	})
}
