package core_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// record returns a request to append a record to the default topic.
func record(value string) *core.Append {
	body := batch.Append(nil, []batch.Record{{Value: []byte(value)}}, 1)
	return new(core.NewAppend([]core.Batch{{Checksum: batch.Checksum(body)}}, body))
}

// startMixed returns a cluster of level 1 with one record. Its nodes then get versions with these highest levels, and
// node 1 leads.
func startMixed(t *testing.T, maxLevels ...catalog.Level) *cluster {
	s := startThree(t, func(n *testNode) { n.quorum = 0 })
	require.NoError(t, s.nodes[0].do(record("old")).Err)
	for i, level := range maxLevels {
		s.nodes[i].install(level)
	}
	s.tick(nil, 40)
	if s.leaderNode().id != 1 {
		_, err := s.leaderNode().core.Transfer(1)
		require.NoError(t, err)
	}
	s.tick(nil, 40)
	return s
}

// requireOldLevel checks that the leader n refuses changes for this reason, and reports that.
func (n *testNode) requireOldLevel(reason string) {
	n.t.Helper()
	for _, err := range []error{
		n.do(record("refused")).Err,
		n.do(core.NewChanges(catalog.Change{Op: catalog.Create, Name: "refused", Partitions: 1})).Err,
		n.raise(catalog.MaxLevel),
		n.core.AddNode(core.Node{ID: 9, Address: "node9:9000", Standby: true}, ""),
		n.core.Refusal(),
		n.core.Status().Refusal,
	} {
		require.ErrorIs(n.t, err, core.ErrOldLevel)
		require.ErrorContains(n.t, err, reason)
	}
}

// requireServes checks that the leader n has raised the level by itself, and has the old record and a new one.
func (n *testNode) requireServes() {
	n.t.Helper()
	require.Equal(n.t, catalog.MinLevel, n.core.Catalog().Level())
	require.NoError(n.t, n.core.Refusal())
	require.NoError(n.t, n.do(record("new")).Err)
	require.Equal(n.t, []string{"old", "new"}, n.values())
}

func TestOldVoterStopsAllChanges(t *testing.T) {
	s := startMixed(t, catalog.MaxLevel, catalog.MaxLevel)
	led := s.nodes[0]
	last := led.log.LastPosition()
	led.requireOldLevel("the cluster has level 1: node 3 knows only levels up to 1")
	require.ErrorContains(t, s.nodes[1].core.Status().OldLevel, "node 1 leads the cluster at level 1")
	needsCheckpoint := core.CleanerReport{CleanerNeeds: core.CleanerNeeds{WantsCleanUpTo: last.Index}}
	require.Zero(t, led.core.ReportCleaning(needsCheckpoint), "no record may expire")
	s.tick(nil, 100)
	require.Equal(t, last, led.log.LastPosition())
	s.requireLevel(catalog.FirstLevel)

	s.nodes[2].install(catalog.MaxLevel)
	s.tick(nil, 10)
	s.requireLevel(catalog.MinLevel)
	led.requireServes()
	require.NoError(t, s.nodes[1].core.Status().OldLevel)
}

// The append arrives before the server has raised the level, and waits for that.
func TestSingleServerRaisesItsLevel(t *testing.T) {
	for _, old := range []catalog.Level{1, 2} {
		t.Run(fmt.Sprint(old), func(t *testing.T) {
			s := newNodes(t, old)
			s.bootAll()
			n := s.nodes[0]
			require.NoError(t, n.do(record("old")).Err)
			n.install(catalog.MaxLevel)
			early := n.do(record("new"))
			require.NoError(t, n.core.Refusal())
			s.tick(nil, 5)
			require.NoError(t, early.Err)
			require.Equal(t, []string{"old", "new"}, n.values())
			s.requireLevel(catalog.MinLevel)
		})
	}
}

// startWithoutThirdVoter returns the leader of an upgraded cluster of level 1, whose node 3 is down.
func startWithoutThirdVoter(t *testing.T) *testNode {
	s := startMixed(t, catalog.MaxLevel, catalog.MaxLevel)
	s.nodes[2].crash()
	s.tick(nil, 20)
	s.nodes[0].requireOldLevel("node 3 has not reported")
	return s.nodes[0]
}

func TestRemovalOfLostVoterRaisesTheLevel(t *testing.T) {
	led := startWithoutThirdVoter(t)
	require.NoError(t, led.core.Remove(3))
	led.tick(nil, 10)
	led.requireServes()
}

// The former raft id of node 3 stays a voter until the node has copied the log, which can take hours.
func TestRaiseDoesNotWaitForCopyOfWipedVoter(t *testing.T) {
	led := startWithoutThirdVoter(t)
	wiped := led.nodes[2]
	led.intercept = func(m *core.Message) bool { return m.To == wiped.id && len(m.Raft.GetEntries()) > 0 }
	wiped.disk, wiped.maxLevel = vfs.NewMem(), catalog.MaxLevel
	wiped.boot()
	led.tick(nil, 30)
	require.Len(t, led.core.Status().Learners, 1)
	led.requireServes()
}

func TestOldLearnersGetNoVoteAndDelayNothing(t *testing.T) {
	s := startMixed(t, catalog.MaxLevel, catalog.MaxLevel)
	led := s.nodes[0]
	led.grow(4, 5)
	require.Len(t, led.core.Status().Learners, 2)

	s.nodes[3].crash()
	s.nodes[4].crash()
	s.nodes[2].install(catalog.MaxLevel)
	s.tick(nil, 10)
	led.requireServes()
}

func TestNewClusterWaitsForOldNode(t *testing.T) {
	for old := range 3 { // node 1 coordinates the start
		t.Run(fmt.Sprint("node ", old+1), func(t *testing.T) {
			s := newNodes(t, catalog.MaxLevel, catalog.MaxLevel, catalog.MaxLevel)
			s.nodes[old].maxLevel = catalog.FirstLevel
			s.bootAll()
			s.tick(nil, 40)
			for i, n := range s.nodes {
				if i != old {
					require.Empty(t, n.log.State().Data)
					require.ErrorContains(t, n.core.Status().OldLevel, fmt.Sprintf("node %d knows only", old+1))
				}
			}
			s.nodes[old].install(catalog.MaxLevel)
			s.tick(nil, 40)
			s.requireLevel(catalog.MaxLevel)
		})
	}
}
