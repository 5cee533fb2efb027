package replication

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/goleak"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// hub is a network in memory.
type hub struct {
	mu    sync.Mutex
	nodes map[core.NodeID]chan *core.Message
}

// port connects a node to the hub.
type port struct{ *hub }

func (p port) Send(messages []*core.Message, done func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if done != nil { // the entries are in the sender's log
		for i, m := range messages {
			var err error
			if messages[i], err = core.DecodeMessage(bytes.Join(m.Encode(0), nil)); err != nil {
				panic(err)
			}
		}
		done()
	}
	for _, m := range messages {
		if to := p.nodes[m.To]; to != nil {
			select {
			case to <- m:
			default: // no space
			}
		}
	}
}

// member is a node of a test cluster.
type member struct {
	*Node
	t         *testing.T
	hub       *hub
	id        core.NodeID
	disk      *vfs.Mem
	log       *storage.Log
	cancel    context.CancelFunc
	receivers sync.WaitGroup
	grown     bool           // it begins as a single server, or is added later
	configure func(*Options) // may be nil
}

func (m *member) start() {
	var err error
	m.log, err = storage.Open("log", storage.Options{ManualCommit: true, SegmentBytes: 1 << 20, FS: m.disk})
	require.NoError(m.t, err)
	o := Options{
		Tick: 10 * time.Millisecond, Transport: port{m.hub},
		Core: core.Config{
			Self: m.id, Nodes: []core.Node{{ID: 1}, {ID: 2}, {ID: 3}}, Preferred: 1, Quorum: 2, MaxLag: 10_000, RecentBytes: 1 << 10,
			ElectionTicks: 500, ReportTicks: 20, TimeoutTicks: 1000, Log: m.log, Rand: rand.New(rand.NewPCG(rand.Uint64(), 1)),
		},
	}
	if m.grown {
		o.Core.Nodes, o.Core.Join, o.Core.Preferred, o.Core.Quorum = []core.Node{{ID: m.id}}, m.id > 1, m.id, 0
	}
	if m.configure != nil {
		m.configure(&o)
	}
	m.Node, err = Start(o)
	require.NoError(m.t, err)
	messages := make(chan *core.Message, 10_000)
	m.hub.mu.Lock()
	m.hub.nodes[m.id] = messages
	m.hub.mu.Unlock()
	ctx, end := context.WithCancel(context.Background())
	m.cancel = end
	node := m.Node
	m.receivers.Go(func() {
		for {
			select {
			case msg := <-messages:
				_ = node.Step(ctx, msg) // fails if the node has stopped
			case <-ctx.Done():
				return
			}
		}
	})
}

func (m *member) stop() {
	if m.Node == nil {
		return
	}
	m.hub.mu.Lock()
	delete(m.hub.nodes, m.id)
	m.hub.mu.Unlock()
	m.Node.Stop()
	m.cancel()
	m.receivers.Wait()
	if err := m.log.Close(); !errors.Is(err, storage.ErrFailed) {
		require.NoError(m.t, err)
	}
	m.Node = nil
}

// startThree starts a cluster of three.
func startThree(t *testing.T) []*member {
	h := &hub{nodes: map[core.NodeID]chan *core.Message{}}
	var members []*member
	for id := range core.NodeID(3) {
		m := &member{t: t, hub: h, id: id + 1, disk: vfs.NewMem()}
		m.start()
		t.Cleanup(m.stop)
		members = append(members, m)
	}
	return members
}

// leader waits until one of the running nodes leads.
func leader(t *testing.T, members []*member) (led *member) {
	require.Eventually(t, func() bool {
		for _, m := range members {
			if m.Node == nil {
				continue
			}
			if s, err := m.Status(t.Context()); err == nil && s.Role == core.RoleLeader {
				led = m
				return true
			}
		}
		return false
	}, time.Minute, 5*time.Millisecond)
	return led
}

// A cluster continues after it loses its leader. At the end, each node has every acknowledged record.
func TestClusterKeepsAcknowledgedRecords(t *testing.T) {
	members := startThree(t)
	var mu sync.Mutex
	acked := map[uint64]string{}
	add := func(offset uint64, value string) {
		mu.Lock()
		defer mu.Unlock()
		if was, ok := acked[offset]; ok {
			t.Errorf("offset %d was given to %q and to %q", offset, was, value)
		}
		acked[offset] = value
	}
	appendSome := func(led *member, name string) {
		var wg sync.WaitGroup
		for w := range 4 {
			wg.Go(func() {
				for i := range 200 {
					value := fmt.Sprintf("%s/%d/%d", name, w, i)
					if i%4 > 0 {
						done := make(chan error, 1)
						led.AppendRecords(0, []storage.Record{{Value: []byte(value)}}, gather.NextWhenDone, func(offset uint64, _ core.NodeID, err error) {
							if err == nil {
								add(offset, value)
							}
							done <- err
						})
						if err := <-done; err != nil {
							t.Errorf("%s: %v", value, err)
						}
						continue
					}
					a := newAppend([]byte(value))
					if err := led.Append(context.Background(), a); err != nil {
						t.Errorf("%s: %v", value, err)
						continue
					}
					add(a.Batches[0].BaseOffset, value)
				}
			})
		}
		wg.Wait()
	}
	led := leader(t, members)
	appendSome(led, "first")
	end, err := led.ReadIndex(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, 800, end)

	follower := members[led.id%3]
	a := newAppend(nil)
	require.ErrorIs(t, follower.Append(t.Context(), a), core.ErrNotLeader)
	require.Equal(t, led.id, a.Leader)
	end, err = follower.ReadIndex(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, 800, end)

	_, err = led.Transfer(t.Context(), follower.id)
	require.NoError(t, err)
	require.Eventually(t, func() bool { s, err := follower.Status(t.Context()); return err == nil && s.Role == core.RoleLeader }, time.Minute, time.Millisecond)
	led.stop()
	appendSome(leader(t, members), "second")
	led.start()
	for _, m := range members {
		require.Eventually(t, func() bool { return m.log.EndOffset() == 1600 }, time.Minute, time.Millisecond)
		for offset, value := range acked {
			rec, lease, err := m.log.Read(offset)
			require.NoError(t, err)
			require.Equal(t, value, string(rec.Value))
			lease.Release()
		}
	}
}

// Pending appends are completed when the node stops.
func TestStopCompletesPendingAppends(t *testing.T) {
	members := startThree(t)
	led := leader(t, members)
	for _, m := range members {
		if m != led {
			m.stop()
		}
	}
	responses := make(chan error, 10)
	node := led.Node // stop sets led.Node to nil
	for range 10 {
		go func() {
			responses <- node.Append(context.Background(), newAppend(nil))
		}()
	}
	led.stop()
	for range 10 {
		err := <-responses
		require.True(t, errors.Is(err, core.ErrStopped) || errors.Is(err, core.ErrNotLeader) || errors.Is(err, core.ErrInsufficientISR) || errors.Is(err, core.ErrQuorumFailed), "%v", err)
	}
	require.ErrorIs(t, node.Err(), ErrStopped)
	node.AppendRecords(0, []storage.Record{{}}, gather.NextUnknown,
		func(_ uint64, _ core.NodeID, err error) { responses <- err })
	require.ErrorIs(t, <-responses, core.ErrNotLeader)
	_, err := node.Status(t.Context())
	require.ErrorIs(t, err, ErrStopped)
	_, err = Start(Options{})
	require.Error(t, err)
}

// holdCore keeps the core busy until it is released.
func (n *Node) holdCore() (release func()) {
	held, until := make(chan struct{}), make(chan struct{})
	go func() {
		_ = n.submit(context.Background(), func(*core.Core) {
			close(held)
			<-until
		})
	}()
	<-held
	return func() { close(until) }
}

// noNetwork is the network of a solo node.
type noNetwork struct{}

func (noNetwork) Send([]*core.Message, func()) {}

// newAppend returns an append of one record.
func newAppend(value []byte) *core.Append {
	body := batch.Append(nil, []storage.Record{{Value: value}}, 1)
	a := core.NewAppend([]core.Batch{{Checksum: batch.Checksum(body)}}, body)
	return &a
}

// newSolo starts a cluster of one. The caller must stop the node and then close the log.
func newSolo(t *testing.T, fs vfs.FS, tick time.Duration) (*Node, *storage.Log) {
	log, err := storage.Open(t.TempDir(), storage.Options{ManualCommit: true, SegmentBytes: 1 << 20, FS: fs})
	require.NoError(t, err)
	n, err := Start(Options{CleanInterval: 24 * time.Hour, Tick: tick, Transport: noNetwork{}, Core: core.Config{
		Self: 1, Nodes: []core.Node{{ID: 1}}, Preferred: 1, Quorum: 1, MaxLag: 10, ElectionTicks: 3, ReportTicks: 1, TimeoutTicks: 10_000,
		Log: log, Rand: rand.New(rand.NewPCG(1, 1)),
	}})
	require.NoError(t, err)
	return n, log
}

// startSolo starts a cluster of one, and waits until the node leads.
func startSolo(t *testing.T) *Node { return startSoloOn(t, vfs.OS{}, 5*time.Millisecond) }

// startSoloOn is like startSolo, with this file system and duration of a tick.
func startSoloOn(t *testing.T, fs vfs.FS, tick time.Duration) *Node {
	n, log := newSolo(t, fs, tick)
	t.Cleanup(func() {
		n.Stop()
		require.NoError(t, log.Close())
	})
	require.Eventually(t, func() bool {
		s, err := n.Status(t.Context())
		return err == nil && s.Role == core.RoleLeader
	}, time.Minute, time.Millisecond)
	return n
}

// A call whose context has ended shares no memory with the core, which may still execute it.
func TestCanceledCalls(t *testing.T) {
	n := startSolo(t)
	for range 2000 {
		ctx, cancel := context.WithCancel(t.Context())
		go cancel()
		s, _ := n.Status(ctx)
		require.NotEqual(t, core.RoleCandidate, s.Role)
		_, _ = n.Transfer(ctx, 1)
	}
}

// Long records that are appended together do not make an entry too long.
func TestLongRecordsExceedOneEntry(t *testing.T) {
	n := startSolo(t)
	release := n.holdCore()
	responses := make(chan error, 3)
	for _, size := range []int{3 << 20, 9 << 20, 11 << 20} {
		n.AppendRecords(0, []storage.Record{{Value: make([]byte, size)}}, gather.NextUnknown,
			func(_ uint64, _ core.NodeID, err error) { responses <- err })
	}
	release()
	refused := 0
	for range 3 {
		if err := <-responses; err != nil {
			require.ErrorIs(t, err, storage.ErrTooLarge)
			refused++
		}
	}
	require.Equal(t, 1, refused)
	require.NoError(t, n.Err())
}

// While the disk stalls under many appends, the node still responds to other calls. When the disk then fails, the node
// stops.
func TestNodeRunsWhileDiskStalls(t *testing.T) {
	members := startThree(t)
	led := leader(t, members)
	issued := core.NewControl(catalog.IssueProducerID())
	require.NoError(t, led.Append(t.Context(), issued))
	id, sequence := led.Catalog().Producers().ID(issued.Index), int32(0)
	next := func() *core.Append {
		body := batch.Append(nil, []storage.Record{{Value: []byte("x")}}, 1)
		require.NoError(t, batch.SetProducer(body, id, 0, sequence))
		sequence++
		a := core.NewAppend([]core.Batch{{Checksum: batch.Checksum(body)}}, body)
		return &a
	}
	require.NoError(t, led.Append(t.Context(), next()))
	unblock := make(chan struct{})
	led.disk.Inject(func(op vfs.Op, _ string) error {
		if op != vfs.OpSync {
			return nil
		}
		<-unblock
		return syscall.EIO
	})
	// Batches of one producer are in separate writes, unless the previous one is done.
	responses := make(chan error, 4000)
	for range 4 {
		release := led.holdCore()
		for range 1000 {
			led.AppendAsync(next(), func(a *core.Append) { responses <- a.Err })
		}
		release()
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	_, err := led.Status(ctx)
	require.NoError(t, err, "the node must respond")
	close(unblock)
	select {
	case <-led.Done():
	case <-ctx.Done():
		t.Fatal("the node does not stop")
	}
	require.ErrorIs(t, led.Err(), syscall.EIO)
	for range 4000 {
		require.Error(t, <-responses)
	}
}

// recorder is a transport that keeps the messages.
type recorder struct{ sent []*core.Message }

func (r *recorder) Send(messages []*core.Message, _ func()) { r.sent = append(r.sent, messages...) }

// A message that only says which entries are committed waits for the next entries. Their message replaces it.
func TestCommitsWaitForEntries(t *testing.T) {
	to := &recorder{}
	n := &Node{
		opts:           Options{Transport: to},
		delayedCommits: delayed{messages: map[core.NodeID]*core.Message{}, timer: time.NewTimer(time.Hour)},
	}
	app := func(node core.NodeID, commit uint64, entries ...*raftpb.Entry) *core.Message {
		return &core.Message{
			Kind: core.KindRaft,
			To:   node,
			Raft: &raftpb.Message{Type: raftpb.MsgApp.Enum(), Commit: &commit, Entries: entries},
		}
	}
	beat := &core.Message{Kind: core.KindRaft, To: 2, Raft: &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum()}}
	first, second, other := app(2, 1), app(2, 2), app(3, 1)
	n.send(nil, []*core.Message{first, beat, other})
	require.Equal(t, []*core.Message{beat}, to.sent)
	n.send(nil, []*core.Message{second})
	with := app(3, 2, &raftpb.Entry{})
	n.send(nil, []*core.Message{with})
	require.Equal(t, []*core.Message{beat, with}, to.sent)
	n.sendDelayed()
	require.Equal(t, []*core.Message{beat, with, second}, to.sent, "only the newest for node 2, and none for node 3")
	n.sendDelayed()
	require.Len(t, to.sent, 3)
}

// Under any load, the core gets its ticks, and the node can be stopped.
func TestTicksAndStopUnderLoad(t *testing.T) {
	n := startSolo(t)
	var rounds atomic.Int64
	var again func(*core.Core)
	again = func(*core.Core) {
		if n.closing {
			return
		}
		rounds.Add(1)
		select {
		case n.inputs <- again: // there is always work
		default:
		}
	}
	require.NoError(t, n.submit(t.Context(), again))
	require.Eventually(t, func() bool {
		n.coreLock <- struct{}{}
		defer func() { <-n.coreLock }()
		return rounds.Load() > 10_000
	}, time.Minute, time.Millisecond)
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		n.Stop()
	}()
	select {
	case <-stopped:
	case <-time.After(time.Minute):
		t.Fatal("the node does not stop")
	}
}

// Records that are too large do not fail the records of other callers, even if only their headers are long.
func TestTooLargeRecordsFailAlone(t *testing.T) {
	n := startSolo(t)
	release := n.holdCore()
	small, large := make(chan error, 1), make(chan error, 1)
	n.AppendRecords(0, []storage.Record{{Value: []byte("v")}}, gather.NextAtOnce,
		func(_ uint64, _ core.NodeID, err error) { small <- err })
	headers := []batch.RecordHeader{{Key: []byte("h"), Value: make([]byte, storage.MaxEntryBytes)}}
	n.AppendRecords(0, []storage.Record{{Headers: headers}}, gather.NextUnknown,
		func(_ uint64, _ core.NodeID, err error) { large <- err })
	release()
	require.NoError(t, <-small)
	require.ErrorIs(t, <-large, storage.ErrTooLarge)
}

// With the least memory, a node accepts the largest record while other appends are in flight.
func TestLeastMemory(t *testing.T) {
	log, err := storage.Open("log", storage.Options{ManualCommit: true, SegmentBytes: 1 << 20, FS: vfs.NewMem()})
	require.NoError(t, err)
	defer log.Close()
	o := Options{Tick: time.Millisecond, Transport: port{&hub{}}, MemoryBytes: MinMemoryBytes - 1, Core: core.Config{
		Self: 1, Nodes: []core.Node{{ID: 1}}, Preferred: 1, ElectionTicks: 3, ReportTicks: 1, TimeoutTicks: 1, Log: log, Rand: rand.New(rand.NewPCG(1, 1)),
	}}
	_, err = Start(o)
	require.ErrorContains(t, err, "MemoryBytes")
	o.MemoryBytes = MinMemoryBytes
	n, err := Start(o)
	require.NoError(t, err)
	defer n.Stop()
	require.NoError(t, n.Append(t.Context(), core.NewControl(catalog.IssueProducerID())))

	release := n.holdCore()
	var responses []chan error
	for _, size := range []int{MaxInFlightBytes(MinMemoryBytes) - 1000, batch.MaxRecordBytes, 1} {
		response := make(chan error, 1)
		responses = append(responses, response)
		n.AppendRecords(0, []storage.Record{{Value: make([]byte, size)}}, gather.NextUnknown,
			func(_ uint64, _ core.NodeID, err error) { response <- err })
	}
	n.enterTerm(0) // seals the last entry, so that the core gets all three in one round
	release()
	require.NoError(t, <-responses[0])
	require.NoError(t, <-responses[1])
	require.ErrorIs(t, <-responses[2], core.ErrOverloaded)
}

// The steps of an abandoned repair, a state transfer and a new repair can overlap. They must block neither the core nor
// Stop.
func TestSeveralRepairSteps(t *testing.T) {
	n := startSolo(t)
	require.NoError(t, n.Append(t.Context(), newAppend([]byte("v"))))
	release := n.holdCore()
	n.core.Damaged(&storage.CorruptionError{Path: "unknown"})
	out := n.core.Ready()
	require.Len(t, out.Repairs, 1)
	n.startRepairs(&core.Output{Repairs: slices.Repeat(out.Repairs, 4)})
	release()
	require.Eventually(t, func() bool {
		defer n.holdCore()()
		return len(n.repairs.steps) == 0
	}, time.Minute, time.Millisecond)
	n.Stop()
}
