package core_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/vfs"
)

// A quorum of two needs a second voter, although the number of voters is even then. Appends do not wait until it has caught
// up.
func TestQuorumNeedsSecondVoter(t *testing.T) {
	s, one := newSolo(t)
	one.boot()
	s.settle()
	one.stop()
	two := &testNode{cluster: s, id: 2, disk: vfs.NewMem()}
	s.nodes, s.quorum = append(s.nodes, two), 2 // as in a new cluster.conf
	one.boot()
	two.boot()
	s.tick(nil, 20)
	require.True(t, one.core.Status().Alone, "only the leader adds nodes")
	require.Equal(t, core.RoleWaiting, two.core.Status().Role)
	require.NoError(t, one.add(2))
	for range 20 {
		a := values("a")
		one.core.Append(a)
		s.tick(nil, 1)
		require.NoError(t, a.Err)
	}
	require.Len(t, one.core.Status().Voters, 2)
	require.Equal(t, 2, one.core.Status().Quorum)
	require.ErrorContains(t, one.core.Remove(2), "quorum is 2")
}

// Invalid changes of the list are refused.
func TestInvalidNodes(t *testing.T) {
	s := startThree(t)
	one, two := s.nodes[0].core, s.nodes[1].core
	require.ErrorIs(t, two.AddNode(core.Node{ID: 4}, ""), core.ErrNotLeader)
	require.ErrorIs(t, two.Remove(3), core.ErrNotLeader)
	require.ErrorContains(t, one.AddNode(core.Node{}, ""), "between 1 and 65534")
	require.ErrorContains(t, one.AddNode(core.Node{ID: 4, Address: strings.Repeat("a", 256)}, ""), "at most 255 bytes")
	require.ErrorContains(t, one.Remove(3, 4), "node 4: it is not in the cluster")
	require.ErrorContains(t, one.Remove(1, 2, 3), "0 voters would remain")
	var err error
	for id := core.NodeID(4); err == nil && id < 20; id++ {
		err = one.AddNode(core.Node{ID: id, Address: strings.Repeat("a", 250)}, "")
		s.tick(nil, 2)
	}
	require.ErrorContains(t, err, "at most 1536 are possible")
	require.Greater(t, len(one.Nodes()), 5)
	require.Equal(t, one.Nodes(), two.Nodes())
}

// A change of the address of a single server is saved, and needs no raft.
func TestAddressOfSingleServer(t *testing.T) {
	s, n := newSolo(t)
	n.boot()
	s.settle()
	require.NoError(t, n.core.AddNode(core.Node{ID: 1, Address: "new:1"}, ""))
	s.settle()
	require.True(t, n.core.Solo())
	id, err := core.ReadIdentity(n.log.State().Data)
	require.NoError(t, err)
	require.Equal(t, []core.Node{{ID: 1, Address: "new:1"}}, id.Nodes)
	n.stop()
	n.boot()
	require.Equal(t, id.Nodes, n.core.Nodes())
}

// A server that stops while it grows goes on growing.
func TestServerStopsWhileItGrows(t *testing.T) {
	for ticks := range 12 {
		s, n := newSolo(t)
		n.boot()
		n.core.Append(values("a"))
		s.settle()
		s.nodes = append(s.nodes, &testNode{cluster: s, id: 2, disk: vfs.NewMem(), joins: true}, &testNode{cluster: s, id: 3, disk: vfs.NewMem(), joins: true})
		s.nodes[1].boot()
		s.nodes[2].boot()
		require.NoError(t, n.add(2))
		s.tick(nil, ticks)
		for _, n := range s.nodes {
			n.crash()
			n.boot()
		}
		s.tick(nil, 15)
		if ticks > 2 {
			require.Len(t, n.core.Nodes(), 2)
		}
		for id := range core.NodeID(2) {
			for n.add(id+2) != nil {
				s.tick(nil, 1)
			}
		}
		s.tick(nil, 40)
		a := values("b")
		n.core.Append(a)
		s.settle()
		require.NoError(t, a.Err)
		for _, n := range s.nodes {
			require.Len(t, n.core.Status().Voters, 3, "after %d ticks", ticks)
			require.Equal(t, s.nodes[0].core.Nodes(), n.core.Nodes())
		}
	}
}

// A late message of a former incarnation adds it as a learner. The leader removes it after a while.
func TestStaleLearnerIsRemoved(t *testing.T) {
	s := startThree(t)
	one, two := s.nodes[0].core, s.nodes[1].core
	late := &core.Message{Kind: core.KindJoin, From: 2, To: 1, Cluster: one.Status().Cluster, Peer: core.PeerID(2<<48 | 7)}
	require.NoError(t, one.Step(late))
	s.tick(nil, 90)
	require.Equal(t, []core.PeerID{late.Peer}, one.Status().Learners)
	s.tick(nil, 20)
	require.Empty(t, one.Status().Learners)
	require.Contains(t, one.Status().Voters, two.Status().Self)
}

// A living node cannot be removed while the cluster needs it.
func TestNeededNodeStays(t *testing.T) {
	s := startThree(t)
	s.nodes[2].crash()
	s.tick(nil, 60)
	require.ErrorContains(t, s.nodes[0].core.Remove(2), "only 1 of the remaining 2 voters are in sync")
	require.NoError(t, s.nodes[0].core.Remove(3))
}

// With static elections, the cluster cannot go on without its preferred node.
func TestPreferredNodeStays(t *testing.T) {
	s := startThree(t, func(n *testNode) { n.static = true })
	require.ErrorContains(t, s.nodes[0].core.Remove(1), "only this node accepts appends")
}

// A node that does not campaign must not name its last leader for ever, or clients go there again and again.
func TestRemovedNodeForgetsItsLeader(t *testing.T) {
	s := startThree(t)
	require.NoError(t, s.nodes[0].core.Remove(3))
	s.tick(nil, 30)
	removed := s.nodes[2].core
	require.Equal(t, core.RoleRemoved, removed.Status().Role)
	require.Zero(t, removed.Status().Leader)
}
