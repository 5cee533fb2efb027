package core_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/vfs"
)

// The simulator has found the bugs that these tests reproduce. The seeds only help to find the fixes in the history,
// because a seed takes another course whenever the code changes.

// The uploader may ask for the time after its node has given up its log, and with it the membership (seed 4305).
func TestClocksWithoutMembership(t *testing.T) {
	n := startThree(t).nodes[2]
	n.crash()
	n.disk = vfs.NewMem()
	n.boot()
	_, _, ok := n.core.Clocks()
	require.False(t, ok)
}

// Until a new voter has saved the end of the joint membership, a crash makes it depend on the previous voters again. So
// it is not yet safe to stop another node (seed 1229307540).
func TestMembershipIsChangingUntilItIsSaved(t *testing.T) {
	s := startThree(t)
	leader, n := s.nodes[0], s.nodes[2]
	n.crash()
	n.disk = vfs.NewMem()
	n.boot()
	isJoint := func(n *testNode) bool { return len(n.core.Status().Outgoing) > 0 }
	s.intercept = func(*core.Message) bool {
		if isJoint(n) && !isJoint(leader) {
			n.held = true
		}
		return false
	}
	s.tick(nil, 40)
	require.True(t, n.held)
	require.False(t, isJoint(n))
	require.True(t, n.core.Status().MembershipChanging)

	n.held = false
	s.settle()
	require.False(t, n.core.Status().MembershipChanging)
}

// A deposed leader has uncommitted entries beyond the target of its state transfer. They must not get into its catalog,
// because the transfer removes them (seed 1229006443).
func TestStateTransferIgnoresUncommittedTail(t *testing.T) {
	h := startHistory(t)
	h.fill(20)
	h.away, h.others = h.nodes[0], h.nodes[1:]
	h.away.isolate()
	for range 200 {
		h.away.do(to(1))
	}
	h.tick(nil, 60)
	h.led = h.leader()
	h.fill(150)
	for _, n := range h.others {
		n.rewrite(h.limits().CleanableUpTo)
	}
	target := h.led.log.CleanedEnd().Index
	require.Greater(t, h.away.log.LastPosition().Index, target)

	h.holdCopies()
	clear(h.cut)
	h.tick(nil, 15)
	require.Equal(t, core.RoleJoining, h.away.core.Status().Role)
	h.away.crash()
	h.away.boot()
	h.tick(nil, 5)
	require.Equal(t, target+1, h.away.core.NextInCatalog())

	h.intercept = nil
	h.tick(nil, 50)
	h.requireSame()
	require.Equal(t, h.led.end(1), h.away.end(1))
}

// A follower has removed more of its log than the leader. If a new node began again because of that, the leader would
// send it the same target forever (seed 1230604342).
func TestStateTransferAvoidsMemberThatBeginsAfterTarget(t *testing.T) {
	for leader := range core.NodeID(2) { // whichever member the new node asks first
		h := startHistory(t)
		h.fill(150)
		_, err := h.led.core.Transfer(leader + 1)
		require.NoError(t, err)
		h.tick(nil, 10)
		h.led = h.leader()
		h.led.rewrite(h.limits().CleanableUpTo / 2)
		follower := h.others[1-leader]
		require.NoError(t, follower.log.TruncatePrefix(h.limits().CleanableUpTo+1))
		require.Greater(t, follower.log.Origin().Index, h.led.log.CleanedEnd().Index)

		h.away.crash()
		h.away.disk = vfs.NewMem()
		h.away.boot()
		h.tick(nil, 100)
		h.requireSame()
	}
}

// A deposed leader learns that its entry was committed, after the cluster has grown from three voters to five. That
// proves two copies and not three, because the three voters may have committed the entry (seed 908913).
func TestAppendInDoubtCountsTheVotersOfItsTime(t *testing.T) {
	s := startThree(t, func(n *testNode) { n.quorum = 3 })
	deposed, leader := s.nodes[0], s.nodes[1]
	committed := deposed.core.Status().CommitIndex
	s.intercept = func(m *core.Message) bool { // the deposed leader gets all entries, but does not learn that they are committed
		if m.Kind != core.KindRaft || m.To != deposed.id {
			return false
		}
		m.Raft.Commit = new(min(m.Raft.GetCommit(), committed))
		return false
	}
	deposed.held, s.nodes[2].held = true, true
	a := deposed.do(values("in doubt"))
	_, err := deposed.core.Transfer(leader.id)
	require.NoError(t, err)
	s.tick(nil, 15) // until the leader stops waiting for the third copy
	require.NotEqual(t, core.RoleLeader, deposed.core.Status().Role)
	deposed.held, s.nodes[2].held = false, false

	others := []core.NodeID{2, 3, 4, 5} // the deposed leader gets no ticks, so that its append does not time out
	s.tick(others, 5)
	s.quorum = 0 // a new node knows only itself, so it would refuse a quorum of 3
	for _, id := range others[2:] {
		s.nodes = append(s.nodes, &testNode{cluster: s, id: id, disk: vfs.NewMem(), joins: true})
		s.nodes[id-1].boot()
		require.NoError(t, leader.add(id))
		s.tick(others, 30)
	}
	require.Len(t, leader.core.Status().Voters, 5)
	require.NoError(t, a.Err, "the append is still in doubt")

	s.intercept = nil
	s.tick(others, 5)
	require.ErrorIs(t, a.Err, core.ErrQuorumFailed)
}

// After a restart, a leader does not know how many voters its cluster had before the last change of membership. It must
// still acknowledge the appends that its own disk finishes only after a transfer of leadership.
func TestTransferAfterChangeOfMembershipFailsNoAppend(t *testing.T) {
	h := startSites(t, 1)
	h.restartAsLeader(h.led)
	h.led.held = true
	h.nodes[2].held = true
	a := h.led.do(values("slow"))
	_, err := h.led.core.Transfer(2)
	require.NoError(t, err)
	h.settle()
	h.led.held, h.nodes[2].held = false, false
	h.tick(nil, 10)
	require.Equal(t, h.nodes[1], h.leader())
	require.NoError(t, a.Err)
	require.GreaterOrEqual(t, a.Copies, 2)
}

// With five voters, the leader and its successor are no quorum. The restarted leader must conclude from the commit that
// a third voter has the entry, although the other followers confirm it only to the successor.
func TestTransferAmongFiveVotersFailsNoAppend(t *testing.T) {
	h := startSites(t, 0)
	for range 2 {
		n := h.bootNext()
		require.NoError(t, h.led.add(n.id))
		h.tick(nil, 30)
	}
	require.Len(t, h.voters(), 5)
	h.restartAsLeader(h.led)

	slow := []*testNode{h.led, h.nodes[2], h.nodes[3], h.nodes[4]}
	for _, n := range slow {
		n.held = true
	}
	a := h.led.do(values("slow"))
	_, err := h.led.core.Transfer(2)
	require.NoError(t, err)
	h.settle()
	for _, n := range slow {
		n.held = false
	}
	h.tick(nil, 10)
	require.Equal(t, h.nodes[1], h.leader())
	require.NoError(t, a.Err)
	require.GreaterOrEqual(t, a.Copies, 3)
}

// restartAsLeader restarts a node, and makes it the leader.
func (s *cluster) restartAsLeader(n *testNode) {
	n.crash()
	n.boot()
	s.tick(nil, 40)
	if leader := s.leader(); leader != n {
		_, err := leader.core.Transfer(n.id)
		require.NoError(s.t, err)
		s.tick(nil, 10)
	}
}
