package core_test

import (
	"errors"
	"math/rand/v2"
	"syscall"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// newSolo returns a cluster of one node that is not running yet.
func newSolo(t *testing.T) (*cluster, *testNode) {
	cryptotest.SetGlobalRandom(t, 1)
	s := &cluster{t: t, cut: map[[2]core.NodeID]bool{}, names: map[core.PeerID]string{}, now: time.Unix(1, 0)}
	n := &testNode{cluster: s, id: 1, disk: vfs.NewMem()}
	s.nodes = []*testNode{n}
	return s, n
}

// appendByLibrary appends values to the node's log with the storage library.
func (n *testNode) appendByLibrary(values ...string) {
	n.t.Helper()
	log, err := storage.Open("log",
		storage.Options{FS: n.disk, Executor: executor.NewManual(n.now), SegmentBytes: storage.MinSegmentBytes})
	require.NoError(n.t, err)
	for _, v := range values {
		_, err := log.Append(storage.Record{Value: []byte(v)})
		require.NoError(n.t, err)
	}
	require.NoError(n.t, log.Close())
}

// convert converts the library's log, as a server does before it starts its node.
func (n *testNode) convert() {
	n.t.Helper()
	o := rebuild.Options{FS: n.disk, Executor: executor.NewManual(n.now), SegmentBytes: storage.MinSegmentBytes}
	require.NoError(n.t, rebuild.Convert(n.t.Context(), "log", "log/old/library", o))
	// The converted log has the highest format level, but by default the nodes of these tests support only the first.
	n.maxLevel = catalog.MaxLevel
	n.newNodesLevel = catalog.MaxLevel
}

// stop stops the node cleanly.
func (n *testNode) stop() {
	n.t.Helper()
	n.core.Close()
	n.settle()
	require.NoError(n.t, n.log.Close())
	n.core, n.log, n.writes, n.begun = nil, nil, nil, 0
}

// values returns all values that readers see.
func (n *testNode) values() (values []string) {
	n.t.Helper()
	for offset := n.log.FirstOffset(); offset < n.log.EndOffset(); offset++ {
		rec, lease, err := n.log.Read(offset)
		require.NoError(n.t, err)
		values = append(values, string(rec.Value))
		lease.Release()
	}
	return values
}

// A solo node accepts appends at once, also to a log that the library wrote. Other nodes can join later.
func TestServerContinuesLibraryLog(t *testing.T) {
	s, n := newSolo(t)
	n.appendByLibrary("a", "b")
	n.convert()
	n.boot()
	a := values("c")
	n.core.Append(a) // before the node leads, and without a tick
	s.settle()
	require.NoError(t, a.Err)
	require.EqualValues(t, 2, a.Batches[0].BaseOffset)
	n.stop()

	n.boot()
	b := values("d", "e")
	n.core.Append(b)
	s.settle()
	require.NoError(t, b.Err)
	require.Equal(t, []string{"a", "b", "c", "d", "e"}, n.values())

	n.grow(2, 3)
	for _, n := range s.nodes {
		require.Len(t, n.core.Status().Voters, 3)
		require.Equal(t, []string{"a", "b", "c", "d", "e"}, n.values())
	}
	n.stop()
	_, err := storage.Open("log", storage.Options{FS: n.disk})
	require.ErrorIs(t, err, storage.ErrShared)
}

// Without its state file, a solo node cannot tell whether its segments belong together.
func TestSoloNodeWithLostState(t *testing.T) {
	s, n := newSolo(t)
	n.boot()
	n.core.Append(values("a"))
	s.settle()
	n.stop()
	require.NoError(t, n.disk.Remove("log/state"))
	log, err := storage.Open("log", storage.Options{FS: n.disk, ManualCommit: true, AdoptSegments: true})
	require.NoError(t, err)
	require.ErrorIs(t, startAlone(log, false), storage.ErrCorrupt)
}

// startAlone creates the core of a single server, and closes its log.
func startAlone(log *storage.Log, unsynced bool) error {
	_, err := core.New(core.Config{Self: 1, Nodes: []core.Node{{ID: 1}}, Preferred: 1, ElectionTicks: 10, ReportTicks: 5, TimeoutTicks: 30,
		Unsynced: unsynced, BootID: "boot", Log: log, Rand: rand.New(rand.NewPCG(1, 1))})
	return errors.Join(err, log.Close())
}

// A log with control entries of another program is rejected.
func TestControlEntriesOfAnotherProgramAreRejected(t *testing.T) {
	_, n := newSolo(t)
	log, err := storage.Open("log", storage.Options{FS: n.disk, ManualCommit: true})
	require.NoError(t, err)
	_, err = log.AppendControl([]byte("\x03theirs")).Wait()
	require.NoError(t, err)
	err = startAlone(log, false)
	require.ErrorIs(t, err, core.ErrState)
	require.ErrorContains(t, err, "entry 1 is a control entry of another program")
}

// If the disk is full, a solo node rejects only the appends that do not fit.
func TestFullDiskOfSoloNode(t *testing.T) {
	s, n := newSolo(t)
	n.boot()
	s.settle()
	long := string(make([]byte, storage.MinSegmentBytes/3))
	first := values("a")
	n.core.Append(first)
	s.settle()
	require.NoError(t, first.Err)
	n.disk.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpAllocate || op == vfs.OpCreate {
			return syscall.ENOSPC
		}
		return nil
	})
	var refused *core.Append
	for range 10 {
		refused = values(long)
		n.core.Append(refused)
		s.settle()
		if refused.Err != nil {
			break
		}
	}
	require.True(t, storage.IsFull(refused.Err), "%v", refused.Err)
	require.NoError(t, n.core.Err())
	short := values("b")
	n.core.Append(short)
	s.settle()
	require.NoError(t, short.Err, "a short one fits")
	end := n.log.EndOffset()
	for range 1000 { // until short ones do not fit, either
		short = values("c")
		n.core.Append(short)
		s.settle()
		if short.Err != nil {
			break
		}
	}
	require.True(t, storage.IsFull(short.Err), "%v", short.Err)
	require.Greater(t, n.log.EndOffset(), end)
	n.core.ReadIndex(&core.ReadIndex{})
	s.settle()
	require.Contains(t, s.out.String(), "read-index: end")

	n.disk.Inject(nil)
	s.tick(nil, 11)
	again := values(long)
	n.core.Append(again)
	s.settle()
	require.NoError(t, again.Err)
	require.Equal(t, n.log.EndOffset()-1, again.Batches[0].BaseOffset)
}

// Late messages of a former incarnation can make it replace the current one in the membership. The current one then
// joins again.
func TestLateMessagesOfFormerIncarnation(t *testing.T) {
	s := startThree(t)
	n := s.nodes[1]
	n.crash()
	n.disk = vfs.NewMem()
	n.boot()
	var late []*core.Message
	s.intercept = func(m *core.Message) bool {
		if m.From == 2 && m.To == 1 {
			late = append(late, m)
		}
		return false
	}
	s.tick(nil, 10)
	former := n.core.Status().Self
	n.crash()
	n.disk = vfs.NewMem()
	n.boot()
	s.intercept = nil
	s.tick(nil, 60)
	require.Equal(t, core.RoleFollower, n.core.Status().Role)

	for range 20 {
		for _, m := range late {
			require.NoError(t, s.nodes[0].core.Step(m))
		}
		s.tick(nil, 1)
	}
	require.NotContains(t, s.nodes[0].core.Status().Voters, n.core.Status().Self,
		"the late messages must have an effect")
	require.Contains(t, s.nodes[0].core.Status().Voters, former)
	s.tick(nil, 100)
	require.Equal(t, core.RoleFollower, n.core.Status().Role)
	require.Len(t, s.nodes[0].core.Status().Voters, 3)
	require.Contains(t, s.nodes[0].core.Status().Voters, n.core.Status().Self)
}

// A leader begins to write a change of membership only when the commit of the previous change is saved.
func TestLeaderWritesSecondChangeAfterCommitOfFirst(t *testing.T) {
	s := startThree(t)
	n := s.nodes[0]
	require.NoError(t, n.core.AddNode(core.Node{ID: 4}, ""))
	s.settle()
	first := n.core.Status().LastIndex + 2 // after the list of nodes
	s.intercept = func(m *core.Message) bool {
		if m.To == 1 && m.Kind == core.KindRaft && m.Raft.GetType() == pb.MsgAppResp && m.Raft.GetIndex() >= first {
			n.held = true
		}
		return false
	}
	require.NoError(t, n.core.Remove(3))
	s.settle()
	s.tick(nil, 1)
	require.Len(t, n.core.Status().Voters, 2, "the first change is applied")
	join := &core.Message{
		Kind: core.KindJoin, From: 4, To: 1, Cluster: n.core.Status().Cluster, Peer: core.PeerID(4<<48 | 7),
	}
	require.NoError(t, n.core.Step(join))
	changes := 0
	for _, w := range n.core.Ready().Writes {
		if len(w.Entries()) > 0 {
			require.True(t, w.Exclusive())
			changes++
		}
	}
	require.Positive(t, changes)
}

// The log of a node that was removed is still shared with the other members.
func TestLogOfRemovedNodeIsShared(t *testing.T) {
	s, one := newSolo(t)
	two := &testNode{cluster: s, id: 2, disk: vfs.NewMem()}
	s.nodes, s.quorum = append(s.nodes, two), 0
	one.boot()
	two.boot()
	s.tick(nil, 10)
	require.Equal(t, core.RoleLeader, one.core.Status().Role)
	require.NoError(t, one.core.Remove(1))
	s.tick(nil, 100)
	one.stop()
	_, err := storage.Open("log", storage.Options{FS: one.disk})
	require.ErrorIs(t, err, storage.ErrShared)
}

// A node of a larger cluster that has lost the end of its log rejects appends, even if its configuration names only
// itself.
func TestIncompleteNodeRejectsAppends(t *testing.T) {
	s := startThree(t)
	n := s.nodes[0]
	n.core.Append(values("a"))
	s.tick(nil, 60)
	n.stop()
	s.nodes, s.quorum = s.nodes[:1], 0
	log, err := storage.Open("log", storage.Options{FS: n.disk, ManualCommit: true})
	require.NoError(t, err)
	require.NoError(t, log.TruncateSuffix(log.LastPosition().Index-1))
	require.NoError(t, log.Close())
	n.boot()
	s.tick(nil, 100)
	a := values("x")
	n.core.Append(a)
	s.settle()
	require.ErrorIs(t, a.Err, core.ErrNotLeader)
}

// A solo node may add a part of a checkpoint while a write fails. The part is lost, but later appends are not.
func TestCheckpointDuringFailedWrite(t *testing.T) {
	s, n := newSolo(t)
	n.checkpoint = storage.MinSegmentBytes * 3 / 4 // due at the third append, which fails
	n.boot()
	s.settle()
	n.disk.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpAllocate || op == vfs.OpCreate {
			return syscall.ENOSPC
		}
		return nil
	})
	for failed := false; !failed; {
		n.core.Append(values(string(make([]byte, storage.MinSegmentBytes/3))))
		w := n.core.Ready().Writes[0]
		err := w.Do(n.log)
		n.core.Tick()
		n.core.Written(w, err)
		failed = err != nil
	}
	for range 2 {
		require.NoError(t, n.do(to(0)).Err)
	}
	require.NoError(t, n.core.Err())
}

// A restarted solo node shows its records at once, and not only after its first clock entry.
func TestSoloReadIndexAfterRestart(t *testing.T) {
	s, n := newSolo(t)
	n.boot()
	require.NoError(t, n.do(values("a")).Err)
	n.stop()
	n.boot()
	var b core.ReadIndex
	n.core.ReadIndex(&b)
	s.settle()
	require.NoError(t, b.Err)
	require.EqualValues(t, 1, b.EndOffset, "the read index misses an acknowledged record")
}

// If a later write is already on the disk, the log must read a header to show an entry to readers, and that can fail.
func TestSoloAcknowledgesOnlyVisibleRecords(t *testing.T) {
	s, n := newSolo(t)
	n.boot()
	s.settle()
	first, second := values("first"), values("second")
	var writes []*core.Write
	for _, a := range []*core.Append{first, second} {
		n.core.Append(a)
		writes = append(writes, n.core.Ready().Writes...)
	}
	require.Len(t, writes, 2)
	for _, w := range writes {
		require.NoError(t, w.Do(n.log))
	}
	n.corrupt(first.Index, true)

	n.core.Written(writes[0], nil)
	require.Zero(t, n.log.EndOffset())
	require.Empty(t, n.core.Ready().Appends)

	n.core.Written(writes[1], nil)
	require.EqualValues(t, 2, n.log.EndOffset())
	require.Equal(t, []*core.Append{first, second}, n.core.Ready().Appends)
	require.NoError(t, first.Err)
}
