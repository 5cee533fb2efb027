package kafka

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/network"
)

var pipelineTime = flag.Duration("pipeline", 0, "how long TestPipeline continues with random faults")

var readCommitted = kgo.FetchIsolationLevel(kgo.ReadCommitted())

// pipeline has a group of two workers for each client: see workers_test.go. All groups write to the same partitions, so
// their transactions interleave. The values of each input partition count from 0.
type pipeline struct {
	*cluster
	groups  []string
	workers []*atomic.Pointer[os.Process]
	sent    int // records in each input partition
}

// inputKeys is the number of keys in each input partition.
const inputKeys = 50

func inputKey(partition int32, value int) string { return fmt.Sprint(partition, "-", value%inputKeys) }

// newPipeline creates the topics.
func newPipeline(c *cluster) *pipeline {
	c.createTopic("input", partitions)
	c.createTopic("output", partitions)
	_, err := c.admin.CreateTopic(c.t.Context(), partitions, -1,
		map[string]*string{"cleanup.policy": new("compact")}, "latest")
	require.NoError(c.t, err)
	return &pipeline{cluster: c}
}

// TestPipeline checks that the output has each input exactly once and in order, while nodes and workers fail. One
// reader follows the output during the faults. Others read it from each node at the end, when the aborted records have
// left the files. With -long, further groups have the consumer protocol.
func TestPipeline(t *testing.T) {
	java := clientNamed("java")
	java.skipIfMissing(t)
	c := newStoppedCluster(t, 3, "--segment-size=64KiB", "--segment-age=3s", "--max-compaction-lag=3s")
	c.network = network.New(t, c.nodes)
	p := newPipeline(c.start())
	for _, name := range []string{"franz-go-v1", "franz-go-v2", "librdkafka"} {
		p.startGroup(name, driver{os.Args[0], "worker"})
	}
	p.startGroup("java", java.client.(javaClient).driver)
	if *long {
		for name, d := range consumerWorkers() {
			p.setSession(name, shortSession)
			p.startGroup(name, d)
		}
	}
	stop, live := p.feed(), p.newAudit()
	live.await(1)

	for _, fault := range faults[:3] {
		p.inject(fault, p.leader(), shortSession)
	}
	for end := time.Now().Add(*pipelineTime); time.Now().Before(end); {
		node := []int{p.leader(), rand.N(len(p.nodes))}[rand.N(2)]
		p.inject(faults[rand.N(len(faults))], node, rand.N(transactionTimeout*3/2))
		live.await(live.slowest() + 1)
		time.Sleep(rand.N(3 * time.Second))
	}
	stop()
	p.awaitCommits()
	live.await(p.sent)
	p.eventually("the removal of aborted records", func(context.Context) error { return p.find(abortedValue) })
	for _, node := range p.nodes {
		p.moveLeader(node)
		p.checkOutputs()
	}
	t.Logf("each of %d groups has copied %d records", len(p.groups), p.sent*partitions)
}

// awaitCommits waits until each group has committed the whole input.
func (p *pipeline) awaitCommits() {
	for _, name := range p.groups {
		g := group{cluster: *p.cluster, name: name}
		require.Equal(p.t, p.sent*partitions, g.awaitCommitted(p.sent*partitions), name)
	}
}

// every calls do with pauses, until stop is called or the test ends.
func every(t *testing.T, pause time.Duration, do func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var task sync.WaitGroup
	task.Go(func() {
		for ticks := time.Tick(pause); ctx.Err() == nil; <-ticks {
			do(ctx)
		}
	})
	stop = func() {
		cancel()
		task.Wait()
	}
	t.Cleanup(stop)
	return stop
}

// startGroup runs two workers.
func (p *pipeline) startGroup(name string, d driver) {
	p.groups = append(p.groups, name)
	p.startWorker(name, name+"-a", d)
	p.startWorker(name, name+"-b", d)
}

// startWorker runs a worker, and restarts it when it exits, until kill is called.
func (p *pipeline) startWorker(group, id string, d driver) (kill func()) {
	var process atomic.Pointer[os.Process]
	p.workers = append(p.workers, &process)
	return every(p.t, heartbeat, func(ctx context.Context) {
		cmd, out := d.command(ctx, p.servers, "transform", group, id)
		if !assert.NoError(p.t, cmd.Start()) {
			return
		}
		process.Store(cmd.Process)
		err := cmd.Wait()
		log := out.String()
		p.t.Logf("%s: %v\n%s", id, err, log[max(0, len(log)-2000):])
	})
}

// feed produces the input until stop is called.
func (p *pipeline) feed() (stop func()) {
	producer := p.newClient(kgo.DefaultProduceTopic("input"), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.MetadataMinAge(heartbeat))
	return every(p.t, 50*time.Millisecond, func(context.Context) {
		var records []*kgo.Record
		for i := range int32(partitions) {
			records = append(records, &kgo.Record{
				Partition: i, Key: []byte(inputKey(i, p.sent)), Value: fmt.Append(nil, p.sent),
			})
		}
		assert.NoError(p.t, producer.ProduceSync(context.Background(), records...).FirstErr())
		p.sent++
	})
}

// fault is a failure of a node.
type fault struct {
	name  string
	begin func(*cluster, *harness.Node)
}

var faults = []fault{
	{"kill", func(_ *cluster, n *harness.Node) { n.Kill() }},
	{"pause", func(_ *cluster, n *harness.Node) { n.Signal(syscall.SIGSTOP) }},
	{"isolate", func(c *cluster, n *harness.Node) { c.network.Isolate(n.ID) }},
	{"cut one direction of", func(c *cluster, n *harness.Node) { c.network.OneWay(n.ID, rand.N(2) == 0) }},
}

// inject lets a node fail for a while. At the same time, it kills one worker and pauses another.
func (p *pipeline) inject(f fault, index int, length time.Duration) {
	node, order := p.nodes[index], rand.Perm(len(p.workers))
	killed, paused := p.workers[order[0]].Load(), p.workers[order[1]].Load()
	p.t.Logf("%s: %s node %d for %v", time.Now().Format(time.TimeOnly), f.name, node.ID, length.Round(time.Millisecond))
	_, _ = killed.Kill(), paused.Signal(syscall.SIGSTOP) // they may have exited
	f.begin(p.cluster, node)
	time.Sleep(length)
	_ = paused.Signal(syscall.SIGCONT)
	p.network.Heal()
	node.Start()
	node.Signal(syscall.SIGCONT)
}

// moveLeader makes a node the leader.
func (c *cluster) moveLeader(to *harness.Node) {
	c.eventually("the new leader", func(context.Context) error {
		if r := harness.RunClient(c.t, nil, "cluster", "transfer", "--nodes", to.Address(), fmt.Sprint(to.ID)); r.Code != 0 {
			return fmt.Errorf("node %d: %s", to.ID, r.Stderr)
		}
		return nil
	})
}

// checkOutputs reads both outputs from their starts.
func (p *pipeline) checkOutputs() {
	p.newAudit().await(p.sent)
	latest := map[string]string{}
	for _, name := range p.groups {
		for partition := range int32(partitions) {
			for value := range p.sent {
				latest[name+" "+inputKey(partition, value)] = fmt.Sprint(value)
			}
		}
	}
	p.awaitTable("latest", latest)
}

// audit follows the topic "output", and fails the test at the first record that is out of sequence.
type audit struct {
	t    *testing.T
	mu   sync.Mutex
	next map[string][]int // the expected values, by group and partition
}

func (p *pipeline) newAudit() *audit {
	a := &audit{t: p.t, next: map[string][]int{}}
	for _, name := range p.groups {
		a.next[name] = make([]int, partitions)
	}
	reader := p.newClient(kgo.ConsumeTopics("output"), readCommitted, kgo.MetadataMinAge(heartbeat))
	every(p.t, 10*time.Millisecond, func(ctx context.Context) { reader.PollFetches(ctx).EachRecord(a.check) })
	return a
}

func (a *audit) check(r *kgo.Record) {
	a.mu.Lock()
	defer a.mu.Unlock()
	name, _, _ := strings.Cut(string(r.Key), " ")
	if want := a.next[name][r.Partition]; string(r.Value) != fmt.Sprint(want) && !a.t.Failed() {
		a.t.Errorf("partition %d, offset %d: got %s instead of %d from %s, producer %d, epoch %d",
			r.Partition, r.Offset, r.Value, want, name, r.ProducerID, r.ProducerEpoch)
	}
	a.next[name][r.Partition]++
}

// slowest returns the number of records that each group has written to each partition.
func (a *audit) slowest() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Min(slices.Concat(slices.Collect(maps.Values(a.next))...))
}

// await waits until each group has written n records to each partition.
func (a *audit) await(n int) {
	a.t.Helper()
	for ctx := oneCall(a.t); a.slowest() < n && ctx.Err() == nil && !a.t.Failed(); {
		time.Sleep(20 * time.Millisecond)
	}
	if a.slowest() < n || a.t.Failed() {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.t.Fatalf("want %d records of each group in each partition, got %v", n, a.next)
	}
}
