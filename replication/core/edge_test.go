package core_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

func idempotent(t *testing.T, id int64, seq int32, size int) *core.Append {
	body := batch.Append(nil, []batch.Record{{Value: make([]byte, size)}}, 1)
	require.NoError(t, batch.SetProducer(body, id, 0, seq))
	return tagged(body, "append")
}

// newProducer returns a new producer id.
func (n *testNode) newProducer() int64 {
	a := n.do(core.NewControl(catalog.IssueProducerID()))
	require.NoError(n.t, a.Err)
	return n.core.Catalog().Producers().ID(a.Index)
}

// A batch that a producer sends again is a duplicate, even if retention has removed the first copy.
func TestDuplicateOfRemovedBatch(t *testing.T) {
	s := startThree(t, func(n *testNode) { n.checkpoint = 50_000 })
	n := s.nodes[0]
	p := core.NewControl(catalog.IssueProducerID())
	p.Tag = "producer"
	n.core.Append(p)
	s.settle()
	require.NoError(t, p.Err)
	a := idempotent(t, n.core.Catalog().Producers().ID(p.Index), 0, 100)
	n.core.Append(a)
	s.settle()
	require.NoError(t, a.Err)
	for range 200 {
		n.core.Append(values(string(make([]byte, 20000))))
		s.settle()
	}
	s.tick(nil, 5)
	require.NoError(t, n.log.TruncatePrefix(n.log.LastPosition().Index+1))
	require.Greater(t, n.log.FirstOffset(), a.Batches[0].BaseOffset)
	b := idempotent(t, n.core.Catalog().Producers().ID(p.Index), 0, 100)
	n.core.Append(b)
	require.NoError(t, n.core.Err())
}

// A node may have lost entries in a run without syncs, even if it syncs now.
func TestUnsyncedThenSynced(t *testing.T) {
	s := startThree(t)
	n := s.nodes[2]
	n.unsynced, n.bootID = true, "one"
	n.disk.UnlockAll()
	n.core, n.writes, n.begun = nil, nil, 0
	n.boot()
	s.settle()
	s.tick(nil, 30)
	self := n.core.Status().Self
	n.crash()
	n.unsynced, n.bootID = false, "two"
	n.boot()
	s.settle()
	require.NotEqual(t, self, n.core.Status().Self, "the node must take a new incarnation")
}

// Appends that have timed out count as in flight until the disk has written them.
func TestStalledDiskDoesNotExceedLimit(t *testing.T) {
	s := &cluster{t: t, quorum: 1, cut: map[[2]core.NodeID]bool{}, names: map[core.PeerID]string{}}
	s.nodes = []*testNode{{cluster: s, id: 1, disk: vfs.NewMem()}}
	s.nodes[0].boot()
	s.tick(nil, 30)
	n := s.nodes[0]
	require.Equal(t, core.RoleLeader, n.core.Status().Role)
	n.held = true
	accepted := 0
	for range 5 {
		for range 40 {
			a := values(string(make([]byte, 2<<20)))
			n.core.Append(a)
			if a.Err == nil {
				accepted += a.Batches[0].Length
			}
			s.settle()
		}
		s.tick(nil, 31)
	}
	require.LessOrEqual(t, accepted, 70<<20)
}

// When a membership is saved, entries that a snapshot is about to replace do not become visible.
func TestPendingResetShowsNoEntries(t *testing.T) {
	s := startThree(t)
	for _, w := range []string{"a", "b"} {
		s.nodes[0].core.Append(values(w))
		s.settle()
	}
	s.tick(nil, 3)
	n := s.nodes[1]
	one, st := s.nodes[0].core.Status(), n.core.Status()
	s.nodes[0].core, s.nodes[2].core = nil, nil // the test takes the part of the leader
	last, term := st.LastIndex, one.Term
	ents, lease, err := n.log.ReadEntries(nil, last, last, 1<<20)
	require.NoError(t, err)
	body := append([]byte(nil), ents[0].Body...)
	lease.Release()
	env := append([]byte{byte(ents[0].Kind)}, 0, 0, 0, 0, 0, 0, 0, 0)
	sum := ents[0].Checksum
	for i := range 4 {
		env[1+i] = byte(sum >> (8 * i))
		env[5+i] = byte(sum >> (8 * i))
	}
	data := append(env, body...)
	cc := &pb.ConfChangeV2{Changes: []*pb.ConfChangeSingle{{
		Type: pb.ConfChangeAddLearnerNode.Enum(), NodeId: new(uint64(4)<<48 | 7),
	}}}
	ccb, err := proto.Marshal(cc)
	require.NoError(t, err)
	step := func(m *pb.Message) {
		m.From, m.To = new(uint64(one.Self)), new(uint64(st.Self))
		require.NoError(t, n.core.Step(&core.Message{
			Kind: core.KindRaft, From: 1, To: 2, Cluster: one.Cluster, Raft: m,
		}))
	}
	ents2 := []*pb.Entry{{Index: new(last + 1), Term: new(term), Type: pb.EntryConfChangeV2.Enum(), Data: ccb}}
	for i := range uint64(3) {
		ents2 = append(ents2, &pb.Entry{
			Index: new(last + 2 + i), Term: new(term), Type: pb.EntryNormal.Enum(), Data: data,
		})
	}
	step(&pb.Message{
		Type:    pb.MsgApp.Enum(),
		Term:    new(term),
		Index:   new(last),
		LogTerm: new(term),
		Commit:  new(last + 1),
		Entries: ents2,
	})
	// entries durable
	out := n.core.Ready()
	for _, w := range out.Writes {
		require.NoError(t, w.Begin(n.log))
		require.NoError(t, w.Finish(n.log))
		n.core.Written(w, nil)
	}
	out = n.core.Ready() // the change is applied, and its state must be saved
	pending := out.Writes
	// a leader of the next term whose log begins at last+20
	step(&pb.Message{Type: pb.MsgSnap.Enum(), Term: new(term + 1), Snapshot: &pb.Snapshot{
		Data: []byte{1, 100, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 100, 40: 0},
		Metadata: &pb.SnapshotMetadata{
			Index:     new(last + 20),
			Term:      new(term + 1),
			ConfState: &pb.ConfState{Voters: []uint64{uint64(one.Self), uint64(st.Self)}},
		},
	}})
	out = n.core.Ready()
	reset := out.Writes
	require.Len(t, reset, 2) // the second write has raft's response
	require.NotNil(t, reset[0].Reset())
	before := n.log.EndOffset()
	for _, w := range pending {
		require.NoError(t, w.Begin(n.log))
		require.NoError(t, w.Finish(n.log))
		n.core.Written(w, nil)
	}
	require.LessOrEqual(t, n.log.EndOffset(), before, "uncommitted entries are visible")
}

// A membership without voters could not append any more.
func TestOnlyVoterCannotBeRemoved(t *testing.T) {
	s := &cluster{t: t, quorum: 1, cut: map[[2]core.NodeID]bool{}, names: map[core.PeerID]string{}}
	s.nodes = []*testNode{{cluster: s, id: 1, disk: vfs.NewMem()}}
	n := s.nodes[0]
	n.boot()
	s.tick(nil, 30)
	require.Equal(t, core.RoleLeader, n.core.Status().Role)
	require.ErrorContains(t, n.core.Remove(1), "the only node")
	s.settle()
	require.NoError(t, n.core.Err())
}

// The only voter keeps its incarnation after a reboot without syncs, because its log is the only copy.
func TestOnlyVoterKeepsItsLogAfterReboot(t *testing.T) {
	s := &cluster{t: t, quorum: 1, cut: map[[2]core.NodeID]bool{}, names: map[core.PeerID]string{}}
	s.nodes = []*testNode{{cluster: s, id: 1, disk: vfs.NewMem(), unsynced: true, bootID: "one"}}
	n := s.nodes[0]
	n.boot()
	s.tick(nil, 30)
	require.Equal(t, core.RoleLeader, n.core.Status().Role)
	n.core.Append(values("a"))
	s.settle()
	require.NoError(t, n.log.Sync())
	s.tick(nil, 60)
	n.crash()
	n.bootID = "two"
	n.boot()
	s.tick(nil, 3000)
	require.Equal(t, core.RoleLeader, n.core.Status().Role)
}

// A late welcome from a cluster whose first node was wiped does not keep a node from joining the new cluster.
func TestLateWelcome(t *testing.T) {
	s := &cluster{t: t, quorum: 2, cut: map[[2]core.NodeID]bool{}, names: map[core.PeerID]string{}}
	for id := range 3 {
		s.nodes = append(s.nodes, &testNode{cluster: s, id: core.NodeID(id + 1), disk: vfs.NewMem()})
	}
	for _, n := range s.nodes {
		n.boot()
	}
	n := s.nodes[0]
	var late []*core.Message
	// hold back the messages of node 1 once it is active
	s.intercept = func(m *core.Message) bool {
		if m.From != 1 || m.Phase != 2 && m.Kind != core.KindRaft {
			return false
		}
		if m.Kind == core.KindWelcome {
			late = append(late, m)
		}
		return true
	}
	for i := 0; i < 20 && len(late) == 0; i++ {
		s.tick(nil, 1)
	}
	require.NotEmpty(t, late)
	n.crash()
	n.disk = vfs.NewMem()
	n.boot()
	done := false
	s.intercept = func(m *core.Message) bool {
		if !done && m.From == 1 && m.Phase == 2 { // it has founded a new cluster: the late welcome arrives first
			done = true
			for _, l := range late {
				if l.To == 2 {
					_ = s.nodes[1].core.Step(l)
				}
			}
		}
		return false
	}
	s.tick(nil, 60)
	require.True(t, done)
	s.tick(nil, 1000)
	require.Equal(t, s.nodes[0].core.Status().Cluster, s.nodes[1].core.Status().Cluster)
}

// A batch that is too large for the log is rejected before raft gets it.
func TestTooLargeBatchIsRejected(t *testing.T) {
	s := startThree(t)
	n := s.nodes[0]
	body := batch.Append(nil, []batch.Record{{Value: make([]byte, 3<<20)}, {Value: make([]byte, 30<<20)}}, 1)
	a := tagged(body, "append")
	n.core.Append(a)
	require.ErrorIs(t, a.Err, storage.ErrTooLarge)
	s.settle()
	for _, n := range s.nodes {
		require.NoError(t, n.core.Err())
	}
}

// A follower that receives several changes of membership at once writes the second only when the commit of the first is
// durable. If it restarts in between, it must not use a membership that is two changes old. (Found by the simulator,
// seed 60,772.)
func TestFollowerWritesSecondChangeAfterCommitOfFirst(t *testing.T) {
	s := startThree(t)
	n := s.nodes[1]
	one, st := s.nodes[0].core.Status(), n.core.Status()
	change := func(i uint64) *pb.Entry {
		data, err := proto.Marshal(&pb.ConfChangeV2{Changes: []*pb.ConfChangeSingle{{
			Type: pb.ConfChangeAddLearnerNode.Enum(), NodeId: new(uint64(4)<<48 | i),
		}}})
		require.NoError(t, err)
		return &pb.Entry{
			Index: new(st.LastIndex + i), Term: new(one.Term), Type: pb.EntryConfChangeV2.Enum(), Data: data,
		}
	}
	empty := &pb.Entry{Index: new(st.LastIndex + 2), Term: new(one.Term), Type: pb.EntryNormal.Enum()}
	require.NoError(t, n.core.Step(&core.Message{Kind: core.KindRaft, From: 1, To: 2, Cluster: one.Cluster, Raft: &pb.Message{
		Type: pb.MsgApp.Enum(), From: new(uint64(one.Self)), To: new(uint64(st.Self)), Term: new(one.Term),
		Index: new(st.LastIndex), LogTerm: new(one.Term), Commit: new(st.LastIndex + 1), Entries: []*pb.Entry{change(1), empty, change(3)},
	}}))
	writes := n.core.Ready().Writes
	require.GreaterOrEqual(t, len(writes), 2)
	last := writes[len(writes)-1]
	first, _ := last.IndexRange()
	require.Equal(t, st.LastIndex+3, first, "the second change has its own write")
	require.True(t, last.Exclusive(), "it begins when the earlier writes are durable")
	for _, w := range writes[:len(writes)-1] {
		require.NoError(t, w.Begin(n.log))
		require.NoError(t, w.Finish(n.log))
		n.core.Written(w, nil)
	}
	n.disk = n.disk.Crash(nil)
	n.core, n.writes, n.begun = nil, nil, 0
	s.nodes[0].core, s.nodes[2].core = nil, nil
	n.boot()
	s.settle()
	require.Equal(t, st.LastIndex+1, n.core.Status().CommitIndex, "the first is known to be committed")
	require.Len(t, n.core.Status().Learners, 1)
}

// A joint membership is left although raft dropped the proposal for this, because of a transfer of leadership, and
// nothing else is appended.
func TestJointMembershipIsLeftAfterTransfer(t *testing.T) {
	s := startThree(t)
	led, two, three := s.nodes[0], s.nodes[1], s.nodes[2]
	three.crash()
	three.disk = vfs.NewMem()
	s.tick(nil, 1)
	s.intercept = func(m *core.Message) bool { return m.Kind == core.KindRaft && m.Raft.GetType() == pb.MsgTimeoutNow }
	three.boot()
	// The learner's promotion, which replaces its former incarnation, waits for the second's disk.
	for range 100 {
		s.tick(nil, 1)
		if len(led.core.Status().Learners) > 0 {
			break
		}
	}
	two.held = true
	for range 100 {
		s.tick(nil, 1)
		if led.core.Status().MembershipChanging {
			break
		}
	}
	require.True(t, led.core.Status().MembershipChanging)
	_, err := led.core.Transfer(2)
	require.NoError(t, err)
	two.held = false
	s.settle()
	require.NotEmpty(t, led.core.Status().Outgoing, "the membership is still joint")
	s.tick(nil, 30)
	st := led.core.Status()
	require.Equal(t, core.RoleLeader, st.Role)
	require.Empty(t, st.Outgoing)
	require.False(t, st.MembershipChanging)
	require.Contains(t, st.Voters, three.core.Status().Self)
}

// A deposed leader must not report a gap to a producer: the new leader may have the missing batch.
func TestDeposedLeaderReportsNoGap(t *testing.T) {
	s := startThree(t)
	led, two := s.nodes[0], s.nodes[1]
	id := led.newProducer()
	batchOf := func(sequence int32) *core.Append {
		body := batch.Append(nil, []batch.Record{{Value: []byte("v")}}, 1)
		require.NoError(t, batch.SetProducer(body, id, 0, sequence))
		return tagged(body, sequence)
	}
	first := batchOf(0)
	led.core.Append(first)
	s.settle()
	require.NoError(t, first.Err)
	for _, other := range []core.NodeID{2, 3} {
		s.cut[[2]core.NodeID{1, other}], s.cut[[2]core.NodeID{other, 1}] = true, true
	}
	s.tick([]core.NodeID{2, 3}, 40)
	next := two
	if s.nodes[2].core.Status().Role == core.RoleLeader {
		next = s.nodes[2]
	}
	second := batchOf(1)
	next.core.Append(second)
	s.settle()
	require.NoError(t, second.Err)

	require.Equal(t, core.RoleLeader, led.core.Status().Role, "it does not know about the new leader")
	third := batchOf(2)
	led.core.Append(third)
	s.settle()
	require.NoError(t, third.Err, "the append is pending")
	clear(s.cut)
	s.tick(nil, 5)
	require.ErrorIs(t, third.Err, core.ErrNotLeader)

	again := batchOf(2)
	next.core.Append(again)
	s.settle()
	require.NoError(t, again.Err)
	gap := batchOf(9)
	next.core.Append(gap)
	s.settle()
	s.tick(nil, 1)
	require.ErrorIs(t, gap.Err, catalog.ErrGap, "the current leader reports the gap")
}

// Remove fails during a transfer of leadership, and while another change is in progress.
func TestRemoveFailsDuringTransfer(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	_, err := led.core.Transfer(2)
	require.NoError(t, err)
	require.ErrorIs(t, led.core.Remove(3), core.ErrChanging)
	s.settle()
	require.Equal(t, core.RoleLeader, s.nodes[1].core.Status().Role)
	s.tick(nil, 1)
	require.NoError(t, s.nodes[1].core.Remove(3))
	require.ErrorIs(t, s.nodes[1].core.Remove(1), core.ErrChanging)
	s.tick(nil, 2)
	require.Len(t, s.nodes[1].core.Status().Voters, 2)
}

// A node can join after many replacements, although the other nodes were restarted since.
func TestJoinAfterManyChanges(t *testing.T) {
	s := startThree(t)
	big := string(make([]byte, 1500))
	joined := func() bool {
		st := s.nodes[0].core.Status()
		return !st.MembershipChanging && len(st.Learners) == 0 && s.nodes[2].core.Status().Role == core.RoleFollower
	}
	for i := range 150 {
		three := s.nodes[2]
		three.crash()
		three.disk = vfs.NewMem()
		three.boot()
		for n := 0; !joined() || n < 5; n++ {
			require.Less(t, n, 200, "round %d: %+v", i, s.nodes[0].core.Status())
			s.tick(nil, 1)
		}
		for range 8 { // so that new segments start between the changes
			s.nodes[0].core.Append(values(big))
			s.settle()
		}
		if i%20 == 19 {
			for _, n := range s.nodes {
				n.crash()
				n.boot()
			}
			for n := 0; s.nodes[0].core.Status().Role != core.RoleLeader; n++ {
				require.Less(t, n, 500)
				s.tick(nil, 1)
				for _, other := range s.nodes[1:] {
					_, _ = other.core.Transfer(1)
				}
			}
		}
	}
}
