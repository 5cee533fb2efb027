package core_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/vfs"
)

// raise asks the node to raise the level.
func (n *testNode) raise(l catalog.Level) error { return n.do(core.NewLevel(l)).Err }

// savedLevel returns the level in the node's state.
func (n *testNode) savedLevel() catalog.Level {
	f, err := core.ReadFormer(n.log.State().Data)
	require.NoError(n.t, err)
	return f.Level
}

// install restarts the node with a version of Zue that supports the levels up to maxLevel.
func (n *testNode) install(maxLevel catalog.Level) {
	n.crash()
	n.maxLevel = maxLevel
	n.boot()
}

// upgradeAll gives all nodes a version that supports level 2. Node 1 leads afterwards.
func (s *cluster) upgradeAll() {
	for _, n := range s.nodes {
		n.install(2)
	}
	s.tick(nil, 40)
	if _, err := s.leaderNode().core.Transfer(1); err == nil {
		s.tick(nil, 10)
	}
	require.Equal(s.t, core.RoleLeader, s.nodes[0].core.Status().Role)
}

func (s *cluster) leaderNode() *testNode {
	i := slices.IndexFunc(s.nodes, func(n *testNode) bool { return n.core.Status().Role == core.RoleLeader })
	require.GreaterOrEqual(s.t, i, 0, "there is no leader")
	return s.nodes[i]
}

// startUpgraded starts three nodes that support level 2, in a cluster of level 1.
func startUpgraded(t *testing.T) *cluster {
	s := startThree(t)
	s.upgradeAll()
	return s
}

// newNodes returns nodes that have not booted yet, with these highest levels.
func newNodes(t *testing.T, maxLevels ...catalog.Level) *cluster {
	cryptotest.SetGlobalRandom(t, 1)
	s := &cluster{t: t, cut: map[[2]core.NodeID]bool{}, names: map[core.PeerID]string{}, now: time.Unix(1, 0)}
	for i, level := range maxLevels {
		s.nodes = append(s.nodes, &testNode{cluster: s, id: core.NodeID(i + 1), disk: vfs.NewMem(), maxLevel: level})
	}
	return s
}

func (s *cluster) bootAll() {
	for _, n := range s.nodes {
		n.boot()
	}
}

// requireLevel checks that all nodes have applied and saved exactly this level.
func (s *cluster) requireLevel(want catalog.Level) {
	s.t.Helper()
	s.leaderNode()
	for _, n := range s.nodes {
		require.Equal(s.t, want, n.core.Catalog().Level(), "node %d", n.id)
		require.Equal(s.t, want, n.savedLevel(), "node %d", n.id)
	}
}

func TestNewClusterStartsAtTheHighestCommonLevel(t *testing.T) {
	for _, maxLevels := range [][]catalog.Level{{3}, {4}, {4, 4, 4}, {3, 4, 4}, {4, 4, 3}} {
		t.Run(fmt.Sprint(maxLevels), func(t *testing.T) {
			s := newNodes(t, maxLevels...)
			s.bootAll()
			s.tick(nil, 20)
			s.requireLevel(slices.Min(maxLevels))

			// The level of a cluster that exists rises only on request.
			for _, n := range s.nodes {
				n.install(4)
			}
			s.tick(nil, 60)
			s.requireLevel(slices.Min(maxLevels))
		})
	}
}

// The nodes lose power after they have saved that they are members, and before they have written the level's entry.
func TestInitialLevelSurvivesACrash(t *testing.T) {
	s := newNodes(t, 2, 2, 2)
	s.bootAll()
	s.intercept = func(m *core.Message) bool { return m.Kind == core.KindRaft }
	s.tick(nil, 10)
	s.intercept = nil
	for _, n := range s.nodes {
		require.EqualValues(t, 2, n.log.LastPosition().Index)
		require.NoError(t, n.log.TruncateSuffix(1))
		n.install(2)
	}
	s.tick(nil, 40)
	s.requireLevel(2)
}

// Node 3 is downgraded after node 2 has promised to start at level 2.
func TestDowngradeDuringBootstrap(t *testing.T) {
	s := newNodes(t, 2, 2, 2)
	s.bootAll()
	s.intercept = func(m *core.Message) bool { return m.Kind == core.KindPromise && m.To == 3 }
	s.tick(nil, 10)
	require.EqualValues(t, 2, s.nodes[1].savedLevel())
	s.intercept = nil
	s.nodes[2].install(1)
	s.tick(nil, 40)
	s.requireLevel(1)
}

func TestLevelNeedsAllMembers(t *testing.T) {
	s := startUpgraded(t)
	s.quorum = 0 // for new nodes
	led := s.nodes[0]
	refused := func(l catalog.Level, reason string) {
		t.Helper()
		err := led.raise(l)
		require.ErrorIs(t, err, core.ErrRaiseRefused)
		require.ErrorContains(t, err, reason)
	}
	refused(3, "node 1 knows only levels up to 2")
	s.nodes[2].install(1)
	s.tick(nil, 10)
	refused(2, "node 3 knows only levels up to 1")

	s.nodes[2].install(2)
	led.grow(4) // it stays a learner
	refused(2, "node 4 knows only levels up to 1")

	s.nodes[3].install(2)
	s.tick(nil, 10)
	led.core.Unreachable(2)
	refused(2, "node 2 has not reported")
	s.tick(nil, 5)
	s.nodes[2].crash()
	s.tick(nil, 11)
	refused(2, "node 3 has not reported")

	s.nodes[2].boot()
	s.tick(nil, 10)
	_, err := led.core.Transfer(2)
	require.NoError(t, err)
	s.settle()
	require.ErrorIs(t, led.raise(2), core.ErrNotLeader)
	led = s.nodes[1]
	refused(2, "has not reported") // to this leader
	for _, n := range s.nodes {
		require.EqualValues(t, 1, n.savedLevel(), "a refused raise leaves the way back open")
	}

	s.tick(nil, 5)
	require.NoError(t, led.raise(2))
	last := led.core.Status().LastIndex
	require.NoError(t, led.raise(2))
	refused(1, "never falls")
	require.Equal(t, last, led.core.Status().LastIndex)
}

// A node saves the level before it writes the entry. If the entry is lost, the cluster keeps its level.
func TestLevelIsSavedFirst(t *testing.T) {
	s := startUpgraded(t)
	led, follower := s.nodes[0], s.nodes[1]
	last := led.log.LastPosition()
	led.held = true
	a := led.do(core.NewLevel(2))
	require.Equal(t, last.Index, led.core.Status().LastIndex)

	follower.held, led.held = true, false
	s.nodes[2].isolate()
	s.settle()
	require.Equal(t, last.Index+1, a.Index)
	require.Empty(t, follower.writes[0].Entries(), "the state comes first")
	require.True(t, follower.writes[1].Exclusive())
	require.EqualValues(t, 1, led.core.Catalog().Level())

	follower.crash()
	follower.held = false
	follower.boot()
	clear(s.cut)
	led.isolate()
	s.tick(nil, 60)
	clear(s.cut)
	s.tick(nil, 10)
	require.Error(t, a.Err)
	require.EqualValues(t, 2, led.savedLevel())
	for _, n := range s.nodes {
		require.EqualValues(t, 1, n.core.Catalog().Level())
	}
}

// The leader's disk stalls while it saves the level. Another node takes over, raises the level, and sends it the entry.
func TestEntryWaitsForAnUnfinishedSaveOfItsLevel(t *testing.T) {
	s := startUpgraded(t)
	stalled, successor := s.nodes[0], s.nodes[1]
	stalled.held = true
	lost := stalled.do(core.NewLevel(2))
	// The stalled node cannot acknowledge entries, so let the successor's first ones arrive together.
	s.intercept = func(m *core.Message) bool { return m.To == stalled.id && m.Raft.GetType() == pb.MsgApp }
	_, err := stalled.core.Transfer(successor.id)
	require.NoError(t, err)
	s.tick(nil, 10)
	require.Error(t, lost.Err)

	raised := successor.do(core.NewLevel(2))
	require.NoError(t, raised.Err)
	s.intercept = nil
	s.tick(nil, 15)
	require.Equal(t, raised.Index, stalled.core.Status().LastIndex, "it has received the entry")
	require.EqualValues(t, 1, stalled.savedLevel())
	for _, w := range stalled.writes[:stalled.begun] {
		_, last := w.IndexRange()
		require.Less(t, last, raised.Index, "it has begun to write the entry")
	}

	stalled.held = false
	s.tick(nil, 10)
	s.requireLevel(2)
}

func TestLevelSurvivesCleaningAndCopies(t *testing.T) {
	h := startHistory(t, compacted...)
	h.upgradeAll()
	a := h.led.do(core.NewLevel(2))
	require.NoError(t, a.Err)
	h.until(func() bool { return h.led.log.CleanedEnd().Index > a.Index }, func() { h.cleanAll(h.nodes) })

	h.away.crash()
	h.away.disk = vfs.NewMem()
	h.away.boot()
	copies := 0
	h.intercept = func(m *core.Message) bool {
		if m.Kind == core.KindStateTransfer {
			copies++
			require.EqualValues(t, 2, h.away.savedLevel(), "before it has any record")
		}
		return false
	}
	h.tick(nil, 40)
	require.NotZero(t, copies)
	for _, n := range h.nodes {
		n.crash()
		n.boot()
	}
	h.tick(nil, 40)
	for _, n := range h.nodes {
		require.EqualValues(t, 2, n.core.Catalog().Level())
	}
}

// growWithOldReports adds nodes that claim to know only level 1, until the caller resets the cluster's intercept. A
// real old node would stop at a snapshot or an entry of level 2, but these catch up.
func (n *testNode) growWithOldReports(ids ...core.NodeID) {
	n.cluster.quorum = 0 // for new nodes
	n.newNodesLevel = 2
	n.intercept = func(m *core.Message) bool {
		if m.Kind == core.KindReport && slices.Contains(ids, m.From) {
			m.Report.MaxLevel = 1
		}
		return false
	}
	n.grow(ids...)
}

// Two old programs as voters would stop, and take the majority of a single server with them.
func TestLevelKeepsOldLearnersFromVoting(t *testing.T) {
	s := startUpgraded(t)
	led := s.nodes[0]
	require.NoError(t, led.raise(2))
	led.growWithOldReports(4, 5)
	require.Len(t, led.core.Status().Learners, 2)
	s.intercept = nil
	s.tick(nil, 10)
	require.Len(t, led.core.Status().Voters, 5)
}

// The leader has saved level 2, but its entry was lost. The cluster still has level 1, so old programs must still
// be able to become voters.
func TestInterruptedRaiseDoesNotBlockOldLearners(t *testing.T) {
	s := startUpgraded(t)
	led := s.nodes[0]
	led.isolate()
	lost := led.do(core.NewLevel(2))
	s.tick(nil, 60)
	clear(s.cut)
	s.tick(nil, 10)
	require.Error(t, lost.Err)
	s.upgradeAll()
	require.EqualValues(t, 2, led.savedLevel())
	require.EqualValues(t, 1, led.core.Catalog().Level())

	led.growWithOldReports(4, 5)
	require.Len(t, led.core.Status().Voters, 5)
}

// A node stops before it writes anything that it cannot read.
func TestLevelUnknown(t *testing.T) {
	for name, change := range map[string]func(*pb.Message){
		"format level 3, but this program knows only levels up to 2": func(m *pb.Message) {
			m.Entries[0].Data[core.EnvelopeBytes+1] = 3
		},
		"control entry of unknown type 0x7f": func(m *pb.Message) {
			m.Entries[0].Data[core.EnvelopeBytes] = 0x7f
		},
		"control entry of unknown type 0x05": func(m *pb.Message) {
			m.Entries[0].Data[core.EnvelopeBytes] = 0x05
		},
		"the leader's log has format level 3": func(m *pb.Message) {
			m.Type, m.Entries, m.Snapshot = pb.MsgSnap.Enum(), nil, &pb.Snapshot{Data: []byte{3}}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := startUpgraded(t)
			old := s.nodes[2]
			last := old.log.LastPosition()
			var kept *core.Message
			s.intercept = func(m *core.Message) bool {
				if m.To == old.id && len(m.Raft.GetEntries()) > 0 {
					kept = m
				}
				return m.To == old.id
			}
			require.NoError(t, s.nodes[0].raise(2))
			change(kept.Raft)
			require.NoError(t, old.core.Step(kept))
			out := old.core.Ready()
			require.ErrorIs(t, old.core.Err(), catalog.ErrNewerFormat)
			require.ErrorContains(t, old.core.Err(), name)
			require.Empty(t, out.Messages)
			for _, w := range out.Writes {
				require.Empty(t, w.Entries())
			}
			require.Equal(t, last, old.log.LastPosition())
		})
	}
}
