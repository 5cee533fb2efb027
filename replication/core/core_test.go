package core_test

import (
	"slices"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// startThree starts a cluster of three nodes. Node 1 leads. The functions in setUp are called for each node before it
// boots.
func startThree(t *testing.T, setUp ...func(*testNode)) *cluster {
	cryptotest.SetGlobalRandom(t, 1)
	s := &cluster{
		t: t, quorum: 2, cut: map[[2]core.NodeID]bool{}, names: map[core.PeerID]string{}, now: time.Unix(1, 0),
	}
	for id := range 3 {
		s.nodes = append(s.nodes, &testNode{cluster: s, id: core.NodeID(id + 1), disk: vfs.NewMem()})
	}
	for _, n := range s.nodes {
		for _, f := range setUp {
			f(n)
		}
		n.boot()
	}
	s.tick(nil, 10)
	require.Equal(t, core.RoleLeader, s.nodes[0].core.Status().Role)
	return s
}

func tagged(body []byte, tag any) *core.Append {
	a := core.NewAppend([]core.Batch{{Checksum: batch.Checksum(body)}}, body)
	a.Tag = tag
	return &a
}

func values(values ...string) *core.Append {
	records := make([]batch.Record, len(values))
	for i, v := range values {
		records[i].Value = []byte(v)
	}
	body := batch.Append(nil, records, 1)
	return tagged(body, "append")
}

// A leader sends a commit index beyond a follower's last entry only if the follower has acknowledged that entry. So the
// follower has lost it, and must take a new incarnation.
func TestHeartbeatRevealsLostEntries(t *testing.T) {
	s := startThree(t)
	one, two := s.nodes[0].core.Status(), s.nodes[1].core.Status()
	beat := func(commit uint64) {
		require.NoError(t, s.nodes[1].core.Step(&core.Message{
			Kind: core.KindRaft, From: 1, To: 2, Cluster: one.Cluster,
			Raft: &pb.Message{
				Type:   pb.MsgHeartbeat.Enum(),
				From:   new(uint64(one.Self)),
				To:     new(uint64(two.Self)),
				Term:   new(one.Term),
				Commit: new(commit),
			},
		}))
	}
	beat(two.LastIndex)
	require.Equal(t, two.Self, s.nodes[1].core.Status().Self)
	beat(two.LastIndex + 1)
	s.settle()
	require.NotNil(t, s.nodes[1].core, "the node has failed instead of joining again")
	now := s.nodes[1].core.Status()
	require.NotEqual(t, two.Self, now.Self)
	require.Equal(t, core.RoleJoining, now.Role)
	s.tick(nil, 20)
	require.Equal(t, core.RoleFollower, s.nodes[1].core.Status().Role)
	require.Contains(t, s.nodes[0].core.Status().Voters, now.Self)
	require.NotContains(t, s.nodes[0].core.Status().Voters, two.Self)
}

// raft drops proposals during a transfer of leadership. The append is rejected, and its records are not in the log.
func TestAppendDuringTransferIsRejected(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	s.nodes[1].held = true // it cannot catch up, so the transfer does not end
	led.core.Append(values("a"))
	s.settle()
	_, err := led.core.Transfer(2)
	require.NoError(t, err)
	a := values("b")
	led.core.Append(a)
	require.ErrorIs(t, a.Err, core.ErrNotLeader)
	end := led.core.Status().EndOffset
	s.nodes[1].held = false
	s.tick(nil, 5)
	require.Equal(t, core.RoleLeader, s.nodes[1].core.Status().Role)
	require.Equal(t, end, s.nodes[1].core.Status().EndOffset)
}

// Appends that exceed MaxInFlightBytes are rejected before raft gets them.
func TestAppendsBeyondTheLimitAreRejected(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	led.held, s.nodes[1].held, s.nodes[2].held = true, true, true
	var refused *core.Append
	for range 40 {
		a := values(string(make([]byte, 2<<20)))
		led.core.Append(a)
		s.settle()
		if a.Err != nil {
			refused = a
			break
		}
	}
	require.NotNil(t, refused)
	require.ErrorIs(t, refused.Err, core.ErrOverloaded)
	led.held, s.nodes[1].held, s.nodes[2].held = false, false, false
	s.settle()
	a := values("small")
	led.core.Append(a)
	s.settle()
	require.NoError(t, a.Err)
}

// A candidate asks for votes when its own vote is durable. If it forgot its vote in a crash after other nodes had
// elected it, it could lead in the same term again, with other entries.
func TestCandidateSavesItsVoteFirst(t *testing.T) {
	s := startThree(t)
	s.nodes[0].crash()
	n := s.nodes[1]
	term, asked := n.core.Status().Term, false
	s.intercept = func(m *core.Message) bool {
		kind := m.Raft.GetType()
		asked = asked || m.From == n.id && kind == pb.MsgVote
		return m.From == 3 && kind == pb.MsgPreVote // so that only node 2 campaigns
	}
	n.held = true
	s.tick(nil, 30)
	require.Greater(t, n.core.Status().Term, term, "it campaigns")
	require.False(t, asked)
	n.held = false
	s.settle()
	require.True(t, asked)
	require.Equal(t, core.RoleLeader, n.core.Status().Role)
}

// Invalid messages return an error, and have no effect.
func TestInvalidMessagesAreRejected(t *testing.T) {
	s := startThree(t)
	n := s.nodes[1]
	st, one := n.core.Status(), s.nodes[0].core.Status()
	raft := func(m *pb.Message) *core.Message {
		m.From, m.To, m.Term = new(uint64(one.Self)), new(uint64(st.Self)), new(one.Term)
		return &core.Message{Kind: core.KindRaft, From: 1, To: 2, Cluster: one.Cluster, Raft: m}
	}
	for name, m := range map[string]*core.Message{
		"nothing":        {},
		"to another":     {Kind: core.KindHello, From: 1, To: 3, Peer: one.Self},
		"from itself":    {Kind: core.KindHello, From: 2, To: 2, Peer: st.Self},
		"no kind":        {Kind: 99, From: 1, To: 2, Peer: one.Self},
		"another's name": {Kind: core.KindJoin, From: 1, To: 2, Peer: st.Self},
		"raft without":   {Kind: core.KindRaft, From: 1, To: 2},
		"a proposal":     raft(&pb.Message{Type: pb.MsgProp.Enum(), Entries: []*pb.Entry{{}}}),
		"an election":    raft(&pb.Message{Type: pb.MsgHup.Enum()}),
		"a damaged entry": raft(&pb.Message{
			Type: pb.MsgApp.Enum(), Entries: []*pb.Entry{{Data: []byte("\x01aaaaaaaabody")}},
		}),
		"a short envelope": raft(&pb.Message{Type: pb.MsgApp.Enum(), Entries: []*pb.Entry{{Data: []byte("abc")}}}),
	} {
		require.ErrorIs(t, n.core.Step(m), core.ErrMessage, name)
	}
	s.tick(nil, 3)
	require.NoError(t, n.core.Err())
	require.Equal(t, st.Self, n.core.Status().Self)
}

// A node without syncs may lose acknowledged entries when the machine restarts, unless the node was stopped cleanly
// before.
func TestUnsyncedNodeAfterReboot(t *testing.T) {
	s := startThree(t)
	n := s.nodes[2]
	self := n.core.Status().Self
	n.unsynced, n.bootID = true, "one"
	restart := func(clean bool) core.PeerID {
		if clean {
			n.core.Close()
			s.settle()
		}
		n.disk.UnlockAll()
		n.core, n.writes, n.begun = nil, nil, 0
		n.boot()
		s.settle()
		s.tick(nil, 30)
		require.Equal(t, core.RoleFollower, n.core.Status().Role)
		return n.core.Status().Self
	}
	require.Equal(t, self, restart(true), "stopped cleanly")
	require.Equal(t, self, restart(false), "killed, same boot")
	n.bootID = "two"
	second := restart(false)
	require.NotEqual(t, self, second, "killed, and the machine was restarted")
	n.bootID = "three"
	require.Equal(t, second, restart(true), "stopped cleanly, and the machine was restarted")
}

// unsynced makes a node run without syncs.
func unsynced(n *testNode) { n.unsynced, n.bootID = true, "one" }

// A node without syncs loses power before it has ever been restarted. However it became a voter, it must not help to
// elect a leader that lacks a record which it has acknowledged and lost.
func TestUnsyncedNodeAfterRebootInItsFirstRun(t *testing.T) {
	// Each function returns a cluster of three voters, and the one that will lose power.
	for name, start := range map[string]func(*testing.T) (*cluster, *testNode){
		"initial voter": func(t *testing.T) (*cluster, *testNode) {
			s := startThree(t, unsynced)
			return s, s.nodes[1]
		},
		"new disk": func(t *testing.T) (*cluster, *testNode) {
			s := startThree(t, unsynced)
			n := s.nodes[1]
			n.crash()
			n.disk = vfs.NewMem()
			n.boot()
			return s, n
		},
		"added node": func(t *testing.T) (*cluster, *testNode) {
			s, first := newSolo(t)
			first.boot()
			s.settle()
			n := &testNode{cluster: s, id: 2, disk: vfs.NewMem(), joins: true}
			unsynced(n)
			s.nodes = append(s.nodes, n)
			n.boot()
			require.NoError(t, first.add(n.id))
			s.tick(nil, 20)
			first.grow(3)
			return s, n
		},
		"grown single server": func(t *testing.T) (*cluster, *testNode) {
			s, n := newSolo(t)
			unsynced(n)
			n.boot()
			s.settle()
			n.grow(2, 3)
			_, err := n.core.Transfer(2)
			require.NoError(t, err)
			return s, n
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, rebooted := start(t)
			s.tick(nil, 120)
			led, lagging := s.nodes[2-rebooted.id], s.nodes[2] // the other one of nodes 1 and 2 leads
			require.Contains(t, led.core.Status().Voters, rebooted.core.Status().Self)
			require.NoError(t, rebooted.log.Sync())

			lagging.isolate()
			require.NoError(t, led.do(values("acknowledged")).Err)
			rebooted.crash()
			rebooted.bootID = "two"
			clear(s.cut)
			led.isolate()
			rebooted.boot()
			require.Less(t, rebooted.log.LastPosition().Index, led.log.LastPosition().Index, "it has lost the record")
			s.tick(nil, 60)
			require.NotEqual(t, core.RoleLeader, rebooted.core.Status().Role)
			require.NotEqual(t, core.RoleLeader, lagging.core.Status().Role)
		})
	}
}

// The last voter keeps its raft id after a power failure, so it must sync its log until the change is complete.
func TestUnsyncedNodeLosesPowerWhileClusterShrinks(t *testing.T) {
	s := startThree(t, unsynced, majorityQuorum)
	n := s.nodes[0]
	s.nodes[2].isolate()
	require.NoError(t, n.do(values("before")).Err)
	require.NoError(t, n.core.Remove(2, 3))
	// Keep the joint configuration in effect, by dropping the entry that leaves it.
	s.intercept = func(m *core.Message) bool {
		return slices.ContainsFunc(m.Raft.GetEntries(), func(e *pb.Entry) bool {
			return e.GetType() == pb.EntryConfChangeV2 && len(e.GetData()) == 0
		})
	}
	s.tick(nil, 2)
	require.NotEmpty(t, n.core.Status().Outgoing)
	n.core.Append(values("during"))
	s.settle()

	n.crash()
	n.bootID = "two"
	s.intercept = nil
	clear(s.cut)
	n.boot()
	s.tick(nil, 60)
	require.Equal(t, []string{"before", "during"}, n.values())
}

// If the entries that removed the other nodes were lost, new nodes would learn of voters that no longer exist.
func TestUnsyncedNodeLosesPowerAfterClusterHasShrunk(t *testing.T) {
	s := startThree(t, unsynced, majorityQuorum)
	n := s.nodes[0]
	require.NoError(t, n.log.Sync())
	require.NoError(t, n.core.Remove(2, 3))
	s.tick(nil, 100)
	for _, n := range s.nodes {
		n.crash()
	}
	n.bootID = "two"
	n.boot()
	s.tick(nil, 20)
	for range 10 {
		require.NoError(t, n.do(values("x")).Err)
	}

	n.grow(4, 5)
	require.Len(t, n.core.Status().Voters, 3)
	for _, added := range s.nodes[3:] {
		require.Equal(t, n.core.Status().Voters, added.core.Status().Voters)
	}
}

// Records in flight to followers are no lag, however many there are. Records that followers are missing for longer are.
func TestEntriesInFlightAreNoLag(t *testing.T) {
	s := startThree(t)
	s.tick(nil, 10)
	led := s.nodes[0]
	s.nodes[1].held, s.nodes[2].held = true, true
	var many []string
	for range 300 { // MaxLag is 100
		many = append(many, "v")
	}
	led.core.Append(values(many...))
	s.settle()
	s.tick(nil, 20) // the disks may only be slow
	more := values("more")
	led.core.Append(more)
	s.settle()
	require.NoError(t, more.Err, "it is pending")

	s.tick(nil, 12)
	refused := values("too much")
	led.core.Append(refused)
	s.settle()
	require.ErrorIs(t, refused.Err, core.ErrInsufficientISR)

	s.nodes[1].held, s.nodes[2].held = false, false
	s.settle()
	s.tick(nil, 1)
	again := values("again")
	led.core.Append(again)
	s.settle()
	require.NoError(t, again.Err)
	require.NoError(t, more.Err)
	require.EqualValues(t, 302, led.log.EndOffset())
}

// A follower whose disk stalls gets only a bounded part of what the others commit: in bytes, and in entries for each
// message.
func TestStalledFollowerGetsBoundedEntries(t *testing.T) {
	s := startThree(t)
	led, stalled := s.nodes[0], s.nodes[2]
	stalled.held = true
	sent, most := 0, 0
	s.intercept = func(m *core.Message) bool {
		if m.To == 3 {
			most = max(most, len(m.Raft.GetEntries()))
			for _, e := range m.Raft.GetEntries() {
				sent += len(e.GetData())
			}
		}
		return false
	}
	for range 30 {
		require.NoError(t, led.do(values(string(make([]byte, 1<<20)))).Err)
	}
	require.InDelta(t, 16<<20, sent, 1<<20)

	for range 1500 {
		led.core.Append(core.NewControl(catalog.IssueProducerID()))
	}
	s.settle()
	stalled.held = false
	s.tick(nil, 3)
	require.Equal(t, led.end(0), stalled.end(0))
	require.Equal(t, 512, most)
}
