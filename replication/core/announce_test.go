package core_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/vfs"
)

func majorityQuorum(n *testNode) { n.quorum = 0 }

func (n *testNode) replaceDisk() {
	n.crash()
	n.disk = vfs.NewMem()
	n.boot()
}

// missCommit lets the node receive all entries, but hides that the count-th change of membership from now on is
// committed.
func (n *testNode) missCommit(count int) {
	before := n.leader().core.Status().LastIndex
	var changes []uint64
	n.intercept = func(m *core.Message) bool {
		for _, e := range m.Raft.GetEntries() {
			if e.GetType() != pb.EntryNormal && e.GetIndex() > before && !slices.Contains(changes, e.GetIndex()) {
				changes = append(changes, e.GetIndex())
			}
		}
		if m.Kind == core.KindRaft && m.To == n.id && len(changes) >= count {
			m.Raft.Commit = new(min(m.Raft.GetCommit(), changes[count-1]-1))
		}
		return false
	}
}

// outliveLeader gives the node a longer log than all other followers, so that it votes for none of them. Then the
// leader fails for good, and the node restarts.
func (n *testNode) outliveLeader() {
	leader := n.leader()
	require.False(n.t, leader.core.Status().MembershipChanging)
	require.True(n.t, n.core.Status().MembershipChanging)
	for _, other := range n.nodes {
		n.cut[[2]core.NodeID{leader.id, other.id}] = other != n
	}
	leader.do(values("last"))
	leader.crash()
	n.crash()
	n.boot()
	n.intercept = nil
	clear(n.cut)
}

func (s *cluster) requireElection() {
	s.t.Helper()
	s.tick(nil, 200)
	status := s.leader().core.Status()
	require.Equal(s.t, status.LastIndex, status.CommitIndex)
}

// startStaleSurvivor replaces the disk of node 3, and then loses node 1. The stale node is still in the joint
// membership, in which it needs the vote of node 1.
func startStaleSurvivor(t *testing.T, stale int) *cluster {
	s := startThree(t)
	s.nodes[stale-1].missCommit(3) // add the learner, enter the joint membership, leave it
	s.nodes[2].replaceDisk()
	s.tick(nil, 40)
	s.nodes[stale-1].outliveLeader()
	return s
}

func TestElectionAfterSecondLostDisk(t *testing.T) {
	for _, stale := range []int{2, 3} {
		t.Run(fmt.Sprintf("node %d is stale", stale), func(t *testing.T) {
			s := startStaleSurvivor(t, stale)
			s.nodes[0].replaceDisk()
			s.requireElection()
			require.Equal(t, []string{"last"}, s.nodes[0].values())
		})
	}
}

// A node believes an announcement only if it has that very entry. It then saves the commit index and the sender's term.
func TestAnnouncedCommitMustMatchTheLog(t *testing.T) {
	s := startStaleSurvivor(t, 3)
	stale := s.nodes[2]
	var announcement core.Message
	s.intercept = func(m *core.Message) bool {
		if m.Kind == core.KindCommitted && m.To == stale.id {
			announcement = *m
		}
		return true
	}
	s.tick(nil, 30)
	s.intercept = func(*core.Message) bool { return true }
	announcement.Term += 5

	otherHistory, missingEntry := announcement, announcement
	otherHistory.Committed.ChainHash++
	missingEntry.Committed.Index += 100
	for _, m := range []*core.Message{&otherHistory, &missingEntry} {
		require.NoError(t, stale.core.Step(m))
		s.settle()
		require.NotEmpty(t, stale.core.Status().Outgoing)
	}

	require.NoError(t, stale.core.Step(&announcement))
	s.settle()
	stale.crash()
	stale.boot()
	s.tick(nil, 30)
	status := stale.core.Status()
	require.Empty(t, status.Outgoing)
	require.Equal(t, announcement.Committed.Index, status.CommitIndex)
	require.Equal(t, announcement.Term, status.Term)

	require.NoError(t, stale.core.Step(&announcement))
	require.Empty(t, stale.core.Ready().Writes, "a known commit must not interrupt an election")
}

func TestElectionAfterGrowth(t *testing.T) {
	s := startThree(t, majorityQuorum)
	s.nodes[2].missCommit(4) // add two learners, enter the joint membership, leave it
	s.nodes[0].grow(4, 5)
	s.nodes[2].outliveLeader()
	s.nodes[1].crash()
	s.requireElection()
}

func TestElectionAfterRemoval(t *testing.T) {
	s := startThree(t, majorityQuorum)
	s.nodes[0].grow(4, 5)
	s.nodes[2].missCommit(2) // enter the joint membership, leave it
	require.NoError(t, s.nodes[0].core.Remove(4, 5))
	s.tick(nil, 20)
	s.nodes[3].crash()
	s.nodes[4].crash()
	s.nodes[2].outliveLeader()
	s.requireElection()
}

// A learner does not campaign, so it must find out that it has become a voter.
func TestElectionOfPromotedLearner(t *testing.T) {
	s := startThree(t)
	require.NoError(t, s.nodes[0].changeList(removal(3)))
	s.nodes[2].replaceDisk()
	s.nodes[2].missCommit(2) // add the learner, promote it
	require.NoError(t, s.nodes[0].add(3))
	s.tick(nil, 40)
	s.nodes[2].outliveLeader()
	s.requireElection()
}
