//go:build faults

package replication

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

// TestPipelineAcrossSites runs an exactly-once pipeline through a planned switch of sites, the way back, and the loss
// of the first site. The clients keep running throughout, and know the addresses of both sites.
func TestPipelineAcrossSites(t *testing.T) {
	t.Parallel()
	s := newSites(t, topology{Servers: 6, SecondSite: 4, RoundTrip: siteRoundTrip},
		"--bucket", "file://"+t.TempDir(), "--bucket-interval", "1s")
	s.useSecret()
	s.bootstrap()
	p := s.startPipeline()

	stopWatching := p.watchMetadata(s.first, s.second)
	for _, n := range s.second {
		s.join(n, s.first[0], "--standby")
	}
	stopWatching()
	p.runWith(s.first, s.second)

	s.operate(s.first[0], "cluster", "switch", "4", "5", "6")
	p.runWith(s.second, s.first)
	s.operate(s.second[0], "cluster", "switch", "1", "2", "3")
	p.runWith(s.first, s.second)
	require.EqualValues(t, 1, p.sessions.Load(), "a planned switch must not end the pipeline's session")

	// The same again with a crash, at which franz-go may end its session because a connection is refused.
	killed := s.interruptSwitch()
	s.operate(s.second[0], "cluster", "switch", "4", "5", "6")
	killed.Start()
	p.runWith(s.second, s.first)
	s.operate(s.second[0], "cluster", "switch", "1", "2", "3")
	p.runWith(s.first, s.second)

	// The inputs up to here have passed through all switches, and must survive the loss of the first site.
	replicated := p.acknowledged()
	require.Empty(t, p.failures(), "a planned switch must not fail the producer")
	s.awaitReplication()
	session := p.sessions.Load()
	lost := p.loseFirstSite()
	promoted := s.second[0]
	s.promoteDespiteBucket(promoted)
	resumedAt := len(p.acknowledged())
	p.awaitRestart(session, promoted)
	p.awaitProgress()

	// The other standbys still belong to the old cluster, so they stop too.
	for _, n := range s.second[1:] {
		n.requireFenced()
		s.rejoin(n, promoted)
	}
	s.awaitRoles(s.second, nil)
	s.returnFirstSite()
	stopWatching = p.watchMetadata(s.second, s.first)
	for _, n := range s.first {
		s.rejoin(n, promoted, "--standby")
	}
	stopWatching()
	p.runWith(s.second, s.first)

	p.finish()
	p.check(slices.Concat(replicated, p.acknowledged()[resumedAt:]), lost)
	require.Contains(t, s.operate(promoted, "cluster", "verify"), "nodes 1, 2, 3, 4, 5, 6")
}

// interruptSwitch starts a switch to the second site, and kills the command and the leader as soon as the voters have
// changed. The remaining steps would take several round trips between the sites. It returns the killed node.
func (s *sites) interruptSwitch() *node {
	leader := s.leader(s.first...)
	cmd := s.command(leader, "cluster", "switch", "4", "5", "6")
	require.NoError(s.t, s.hosts.all[0].start(cmd))
	st := leader.awaitStatus("the first step of the switch", func(st api.Status) bool {
		return !slices.Equal(st.Cluster.Voters, nodeIDs(s.first))
	})
	_ = cmd.Process.Kill() // on a busy machine, the command may have finished
	leader.Kill()
	s.t.Logf("cluster switch: %v; killed node %d as %s, when the voters were %v",
		cmd.Wait(), leader.ID, st.Role, st.Cluster.Voters)
	return leader
}

// awaitReplication waits until the second site has all records that are committed now.
func (s *sites) awaitReplication() {
	end, err := s.dial().Log().EndOffset(s.t.Context())
	require.NoError(s.t, err)
	for _, n := range s.second {
		n.awaitOffset(end)
	}
}

// loseFirstSite cuts the link between the sites, and lets the pipeline continue at the first site before it kills the
// nodes there. The clients have then seen records and offsets that the standbys do not have, which is the hard case for
// exactly-once processing. It returns inputs that were acknowledged, but that only the first site has.
func (p *sitePipeline) loseFirstSite() (lost []input) {
	p.hosts.cut(p.t, siteLink, true)
	sentBefore := p.sent.Load()
	harness.AwaitCount(p.t, "inputs that are sent after the cut", 1, func() int {
		lost = slices.DeleteFunc(p.acknowledged(), func(r input) bool { return r.number <= sentBefore })
		return len(lost)
	})
	p.awaitProgress()

	out, err := p.try(p.second[0], "cluster", "promote", "4")
	require.Error(p.t, err)
	require.Contains(p.t, out, "still leads the cluster")

	end := p.leader(p.first...).currentStatus().CommittedOffset
	p.eventually("the upload", func() error {
		st, err := p.leader(p.first...).status()
		if err != nil {
			return err
		}
		return errorUnless(st.Bucket.EndOffset >= end, "the bucket is behind")
	})
	// The hosts stay up to refuse the clients' connections, because each silent address would cost franz-go a timeout.
	for _, n := range p.first {
		n.Kill()
	}
	return lost
}

// promoteDespiteBucket promotes a standby that is missing records of the backup, which needs --force.
func (s *sites) promoteDespiteBucket(n *node) {
	out, err := s.try(n, "cluster", "promote", strconv.Itoa(n.ID))
	require.Error(s.t, err)
	require.Contains(s.t, out, "has records that this node is missing")
	out = s.operate(n, "cluster", "promote", strconv.Itoa(n.ID), "--force")
	require.Contains(s.t, out, "leads the new cluster")
	n.awaitStatus("the mark in the bucket", func(st api.Status) bool { return !st.Promotion.MarkPending })
}

// returnFirstSite starts the lost nodes, and requires that they stop in either way of learning about the promotion.
func (s *sites) returnFirstSite() {
	// The link between the sites is still cut, so only the bucket can tell these nodes.
	for _, n := range s.first[:2] {
		n.Start()
		n.requireFenced()
	}

	// The last node gets a bucket without the mark, so only the new cluster can tell it.
	s.hosts.cut(s.t, siteLink, false)
	n, flags := s.first[2], s.first[2].Flags
	n.Flags = append(slices.Clone(flags), "--bucket", "file://"+s.t.TempDir())
	n.Start()
	n.requireFenced()
	n.Flags = flags
}

// requireFenced waits until a node exits because a promoted standby has replaced its cluster.
func (n *node) requireFenced() {
	n.t.Helper()
	select {
	case <-n.Done:
	case <-time.After(harness.Timeout):
		n.t.Fatalf("node %d keeps running after the promotion", n.ID)
	}
	require.False(n.t, n.Cmd.ProcessState.Success())
	require.Contains(n.t, n.Log.String(), "a standby was promoted", "node %d", n.ID)
	n.Kill() // the process has ended, but the harness does not know that yet
}

// rejoin follows the instructions of a fenced node, to add it to the cluster of the node via.
func (s *sites) rejoin(n, via *node, flags ...string) {
	s.t.Helper()
	harness.Command(s.t, harness.Server, "rejoin", n.Dir)
	s.join(n, via, flags...)
}

// sitePipeline is a producer of unique values for the topic "in", and the pipeline that copies them to "left" and
// "right". Both use franz-go, as a user who has only ACLs.
type sitePipeline struct {
	*sites
	auth          kgo.Opt
	sent, commits atomic.Int64
	sessions      atomic.Int64               // how often the pipeline has started with a new client
	client        atomic.Pointer[kgo.Client] // of the pipeline's current session
	stopProducing func()                     // also waits for the outcome of each input

	mu     sync.Mutex
	inputs []input // those that were acknowledged, in that order
	errs   []error // of the producer
}

// input is a record of the topic "in".
type input struct {
	partition int32
	offset    int64
	number    int64 // its value, which counts from 1
}

// startPipeline creates the user and the topics, and runs the producer and the pipeline until the test ends.
func (s *sites) startPipeline() *sitePipeline {
	ctx, admin, user := s.t.Context(), s.dial(), scram.Auth{User: "app", Pass: "a password"}
	require.NoError(s.t, admin.AddUser(ctx, "root", user.Pass)) // the first user is an administrator
	require.NoError(s.t, admin.AddUser(ctx, user.User, user.Pass))
	require.NoError(s.t, admin.Grant(ctx, "User:"+user.User,
		api.ACL{Permission: api.PermissionRead, Pattern: "*"},
		api.ACL{Permission: api.PermissionWrite, Pattern: "*"},
		api.ACL{Permission: api.PermissionRead, Pattern: "group:*"},
		api.ACL{Permission: api.PermissionWrite, Pattern: "transaction:*"}))
	require.NoError(s.t, admin.CreateTopics(ctx, pipelinePartitions, "in", "left", "right"))
	p := &sitePipeline{sites: s, auth: kgo.SASL(user.AsSha256Mechanism())}
	p.requireMetadata(s.first, nil) // which waits until each node knows the user

	var copying sync.WaitGroup
	s.t.Cleanup(copying.Wait)
	// franz-go tries all known brokers before each seed. With its default backoff, it needs about a minute to reach a
	// seed at the second site.
	backoff := kgo.RetryBackoffFn(func(int) time.Duration { return 100 * time.Millisecond })
	sameValue := func(r *kgo.Record) []byte { return r.Value }
	copying.Go(func() { s.runPipeline(ctx, &p.commits, sameValue, p.auth, backoff, kgo.WithHooks(p)) })
	producer := s.kafka(p.auth, backoff, kgo.WithContext(ctx))
	stop := p.every(10*time.Millisecond, func() {
		number := p.sent.Add(1)
		r := &kgo.Record{Topic: "in", Partition: int32(number % pipelinePartitions), Value: fmt.Append(nil, number)}
		producer.Produce(ctx, r, func(r *kgo.Record, err error) {
			p.noteOutcome(input{r.Partition, r.Offset, number}, err)
		})
	})
	p.stopProducing = func() {
		stop()
		ctx, cancel := context.WithTimeout(ctx, harness.Timeout)
		defer cancel()
		require.NoError(s.t, producer.Flush(ctx))
	}
	return p
}

// OnNewClient implements [kgo.HookNewClient].
func (p *sitePipeline) OnNewClient(k *kgo.Client) {
	p.client.Store(k)
	p.sessions.Add(1)
}

// awaitRestart points the running pipeline at the promoted node, as an operator would with DNS, and waits until the
// session with this number has ended, because the promotion fences it. If only one of six seeds responds, franz-go may
// never get new metadata while it retries EndTxn, because it spends all attempts on the dead brokers and the next seed.
func (p *sitePipeline) awaitRestart(session int64, promoted *node) {
	require.NoError(p.t, p.client.Load().UpdateSeedBrokers(promoted.Address()))
	harness.AwaitCount(p.t, "sessions of the pipeline", session+1, p.sessions.Load)
}

// every calls do at an interval, until stop is called or the test ends.
func (p *sitePipeline) every(interval time.Duration, do func()) (stop func()) {
	ctx, cancel := context.WithCancel(p.t.Context())
	var task sync.WaitGroup
	task.Go(func() {
		for ticks := time.Tick(interval); ctx.Err() == nil; <-ticks {
			do()
		}
	})
	stop = func() {
		cancel()
		task.Wait()
	}
	p.t.Cleanup(stop)
	return stop
}

func (p *sitePipeline) noteOutcome(r input, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err != nil {
		p.errs = append(p.errs, err)
		return
	}
	p.inputs = append(p.inputs, r)
}

func (p *sitePipeline) acknowledged() []input {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.inputs)
}

func (p *sitePipeline) failures() []error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.errs)
}

// awaitProgress waits for more acknowledged inputs and more committed transactions.
func (p *sitePipeline) awaitProgress() {
	p.t.Helper()
	count := func() int { return len(p.acknowledged()) }
	harness.AwaitCount(p.t, "acknowledged inputs", count()+30, count)
	harness.AwaitCount(p.t, "committed transactions", p.commits.Load()+10, p.commits.Load)
}

// runWith waits until the nodes have these roles, and lets the pipeline make progress with them.
func (p *sitePipeline) runWith(voters, standbys []*node) {
	p.t.Helper()
	p.awaitRoles(voters, standbys)
	all := slices.Concat(voters, standbys)
	stop := p.watchMetadata(all, standbys)
	p.awaitProgress()
	stop()
	p.requireMetadata(all, standbys)
}

// watchMetadata keeps asking nodes for Kafka's metadata until stop is called, and fails the test if one of them lists
// a standby.
func (p *sitePipeline) watchMetadata(asked, standbys []*node) (stop func()) {
	return p.every(250*time.Millisecond, func() {
		for _, n := range asked {
			_ = p.checkMetadata(n, standbys) // requireMetadata insists on a response
		}
	})
}

// requireMetadata is like watchMetadata, but waits for one response from each node.
func (p *sitePipeline) requireMetadata(asked, standbys []*node) {
	p.t.Helper()
	for _, n := range asked {
		p.eventually("Kafka's metadata", func() error { return p.checkMetadata(n, standbys) })
	}
}

// checkMetadata fails the test if a node lists a standby as a broker or a replica. It returns an error if the node does
// not describe the topic "in".
func (p *sitePipeline) checkMetadata(n *node, standbys []*node) error {
	k, err := kgo.NewClient(kgo.SeedBrokers(n.Address()), p.kafkaDialer(), p.auth)
	if err != nil {
		return err
	}
	defer k.Close()
	request := &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("in")}}}
	m, err := request.RequestWith(p.t.Context(), k.SeedBrokers()[0])
	if err != nil {
		return err
	}
	listed := []int32{m.ControllerID}
	for _, b := range m.Brokers {
		listed = append(listed, b.NodeID)
	}
	for _, partition := range m.Topics[0].Partitions {
		listed = slices.Concat(listed, partition.Replicas, partition.ISR, partition.OfflineReplicas)
	}
	for _, standby := range standbys {
		assert.NotContains(p.t, listed, int32(standby.ID), "node %d lists a standby in Kafka's metadata", n.ID)
	}
	return errorUnless(len(m.Topics[0].Partitions) == pipelinePartitions, "the topic is missing")
}

// finish stops the producer, and waits until the pipeline has committed the whole input.
func (p *sitePipeline) finish() {
	p.stopProducing()
	admin := kadm.NewClient(p.kafka(p.auth))
	p.eventually("the pipeline to commit the whole input", func() error {
		ends, err := admin.ListEndOffsets(p.t.Context(), "in")
		if err != nil {
			return err
		}
		committed, err := admin.FetchOffsets(p.t.Context(), "pipeline")
		if err != nil {
			return err
		}
		for i := range int32(pipelinePartitions) {
			if got, want := committed["in"][i].At, ends["in"][i].Offset; got != want {
				return fmt.Errorf("partition %d is committed up to %d of %d", i, got, want)
			}
		}
		return nil
	})
}

// check requires that the input has no duplicates, has the surviving records at their acknowledged offsets, and does
// not have the lost ones. Both outputs must equal the input.
func (p *sitePipeline) check(surviving, lost []input) {
	in := p.read("in")
	seen := map[string]bool{}
	for _, value := range slices.Concat(in...) {
		require.False(p.t, seen[value], "the input has %s twice", value)
		seen[value] = true
	}
	for _, r := range surviving {
		require.Less(p.t, int(r.offset), len(in[r.partition]), "%+v is missing", r)
		require.Equal(p.t, fmt.Sprint(r.number), in[r.partition][r.offset], "%+v is missing", r)
	}
	for _, r := range lost {
		require.False(p.t, seen[fmt.Sprint(r.number)], "%+v has crossed the link while it was cut", r)
	}
	require.Equal(p.t, in, p.read("left"))
	require.Equal(p.t, in, p.read("right"))
	p.t.Logf("both outputs have the %d inputs that survive; %d were acknowledged, and %d have failed",
		len(seen), len(p.acknowledged()), len(p.failures()))
}

// read returns the committed values of a topic, by partition.
func (p *sitePipeline) read(name string) [][]string {
	ctx, cancel := context.WithTimeout(p.t.Context(), harness.Timeout)
	defer cancel()
	topic, err := p.dial().Topic(ctx, name)
	require.NoError(p.t, err)
	ends, err := topic.EndOffsets(ctx)
	require.NoError(p.t, err)
	tail := topic.Tail(nil, client.TailOptions{To: ends})
	defer tail.Close()
	values := make([][]string, pipelinePartitions)
	for tail.Next(ctx) {
		i := tail.Partition().Index()
		values[i] = append(values[i], string(tail.Record().Value))
	}
	require.NoError(p.t, tail.Err())
	return values
}
