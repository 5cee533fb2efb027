package core_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/vfs"
)

// A quorum of two needs a second voter, although the number of voters is even then. Appends do not wait until it has
// caught up.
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
	require.ErrorContains(t, one.Remove(1, 2, 3), "no node that may vote would remain")
	var err error
	for id := core.NodeID(4); err == nil && id < 20; id++ {
		err = one.AddNode(core.Node{ID: id, Address: fmt.Sprintf("%0250d", id)}, "")
		s.tick(nil, 2)
	}
	require.ErrorContains(t, err, "at most 1536 are possible")
	require.Greater(t, len(one.Nodes()), 5)
	require.Equal(t, one.Nodes(), two.Nodes())
}

// listChange is a call of AddNode or Remove.
type listChange func(*core.Core) error

func addAt(id core.NodeID, address string) listChange {
	return func(c *core.Core) error { return c.AddNode(core.Node{ID: id, Address: address}, "") }
}

func removal(id core.NodeID) listChange {
	return func(c *core.Core) error { return c.Remove(id) }
}

// changeList repeats a change while the node asks for that, and lets the cluster complete it.
func (n *testNode) changeList(change listChange) error {
	err := change(n.core)
	for tries := 0; errors.Is(err, core.ErrChanging) && tries < 50; tries++ {
		n.tick(nil, 1)
		err = change(n.core)
	}
	n.tick(nil, 20)
	return err
}

// A change of the list sees the change before it, even if that one is not committed yet, or an earlier leader has
// accepted it.
func TestListChangesKeepTheirOrder(t *testing.T) {
	for name, c := range map[string]struct {
		first, second listChange
		refusal       string
		added         []core.Node
	}{
		"add and remove":     {first: addAt(4, "new:1"), second: removal(4)},
		"remove and add":     {first: removal(3), second: addAt(3, "node3:9000")},
		"move and move back": {first: addAt(3, "new:1"), second: addAt(3, "node3:9000")},
		"add twice": {
			first: addAt(4, "new:1"), second: addAt(4, "new:1"), added: []core.Node{{ID: 4, Address: "new:1"}},
		},
		"one address for two nodes": {
			first: addAt(4, "new:1"), second: addAt(5, "new:1"),
			refusal: "new:1 is the address of node 4", added: []core.Node{{ID: 4, Address: "new:1"}},
		},
	} {
		for _, failover := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, failover %t", name, failover), func(t *testing.T) {
				s := startThree(t)
				leader := s.nodes[0]
				want := slices.Concat(leader.core.Nodes(), c.added)
				require.NoError(t, c.first(leader.core))
				if failover {
					leader = s.electSecondBeforeCommit()
				}
				err := leader.changeList(c.second)
				if c.refusal == "" {
					require.NoError(t, err)
				} else {
					require.ErrorContains(t, err, c.refusal)
				}
				require.Equal(t, want, leader.core.Nodes())
			})
		}
	}
}

// electSecondBeforeCommit makes node 2 the leader. It has the latest entries of node 1, and has not committed them.
func (s *cluster) electSecondBeforeCommit() *testNode {
	one, two := s.nodes[0].core.Status(), s.nodes[1]
	s.intercept = func(m *core.Message) bool { return m.Raft.GetType() == pb.MsgAppResp }
	s.settle()
	campaign := &pb.Message{
		Type: pb.MsgTimeoutNow.Enum(),
		From: new(uint64(one.Self)),
		To:   new(uint64(two.core.Status().Self)),
		Term: &one.Term,
	}
	s.net = append(s.net,
		&core.Message{Kind: core.KindRaft, From: 1, To: 2, Cluster: one.Cluster, Peer: one.Self, Raft: campaign})
	s.settle()
	s.intercept = nil
	require.Equal(s.t, core.RoleLeader, two.core.Status().Role)
	require.Less(s.t, two.core.Status().CommitIndex, one.LastIndex)
	return two
}

// A single server needs several steps to add its first node. A removal waits for them.
func TestRemoveWhileServerGrows(t *testing.T) {
	for ticks := range 5 {
		s, n := newSolo(t)
		n.boot()
		s.settle()
		want := n.core.Nodes()
		require.NoError(t, addAt(2, "new:1")(n.core))
		s.tick(nil, ticks)
		require.NoError(t, n.changeList(removal(2)), "after %d ticks", ticks)
		require.Equal(t, want, n.core.Nodes())
	}
}

// The leader's new address and the other node are one change, so two nodes can swap their addresses.
func TestAddNodeUpdatesLeaderAddress(t *testing.T) {
	s := startThree(t)
	one := s.nodes[0].core
	require.NoError(t, one.AddNode(core.Node{ID: 2, Address: "node1:9000"}, "node2:9000"))
	s.settle()
	require.Equal(t, []core.Node{{ID: 1, Address: "node2:9000"}, {ID: 2, Address: "node1:9000"}}, one.Nodes()[:2])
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

// A server that stops while it grows continues growing.
func TestServerStopsWhileItGrows(t *testing.T) {
	for ticks := range 12 {
		s, n := newSolo(t)
		n.boot()
		n.core.Append(values("a"))
		s.settle()
		s.nodes = append(s.nodes, &testNode{cluster: s, id: 2, disk: vfs.NewMem(), joins: true},
			&testNode{cluster: s, id: 3, disk: vfs.NewMem(), joins: true})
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
	late := &core.Message{
		Kind: core.KindJoin, From: 2, To: 1, Cluster: one.Status().Cluster, Peer: core.PeerID(2<<48 | 7),
	}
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
	require.ErrorContains(t, s.nodes[0].core.Remove(2), "too few of the remaining voters are in sync (1 of 2)")
	require.NoError(t, s.nodes[0].core.Remove(3))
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
