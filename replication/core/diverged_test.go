package core_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

// killProcess is kill -9: written data survives without a sync.
func (n *testNode) killProcess() {
	n.disk.UnlockAll()
	n.core, n.log, n.writes, n.begun = nil, nil, nil, 0
}

// electOnly ticks until n leads, and lets no other node campaign meanwhile.
func (n *testNode) electOnly() {
	n.intercept = func(m *core.Message) bool { return m.From != n.id && m.Raft.GetType() == pb.MsgPreVote }
	n.tick(nil, 45)
	n.intercept = nil
	require.Equal(n.t, core.RoleLeader, n.core.Status().Role)
}

// rollback describes how node 2 forgets records that it has acknowledged together with node 1.
type rollback struct {
	elections  []core.NodeID // the winners of the elections that node 2 forgets, too
	powerFails bool          // on node 1, some seconds after the acknowledgement; otherwise it is killed at once
	appends    int           // of the new leader
	transfers  bool          // the new leader hands over to node 3
	cleans     bool          // the new leader must send a snapshot
}

// run returns a cluster that has a leader while node 1 is down, and the end of node 1's log.
func (r rollback) run(t *testing.T) (*cluster, storage.Position) {
	s := startThree(t, func(n *testNode) { n.checkpoint = 500 })
	one, two, three := s.nodes[0], s.nodes[1], s.nodes[2]
	require.NoError(t, one.do(values("on all nodes")).Err)
	three.crash()
	snapshot := two.disk.Crash(nil)
	for _, id := range r.elections {
		led := s.leader()
		led.crash()
		led.boot()
		s.nodes[id-1].electOnly()
	}
	for range 5 {
		require.NoError(t, s.leader().do(values("the", "only", "copy")).Err)
	}
	end := one.log.LastPosition()
	if r.powerFails {
		s.tick(nil, 60)
		one.crash()
	} else {
		one.killProcess()
	}
	two.crash()
	two.disk = snapshot
	two.boot()
	three.boot()
	two.electOnly()
	for range r.appends {
		require.NoError(t, two.do(values(string(make([]byte, storage.MinSegmentBytes/3)))).Err)
	}
	if r.transfers {
		_, err := two.core.Transfer(three.id)
		require.NoError(t, err)
		s.tick(nil, 3)
	}
	if r.cleans {
		s.tick(nil, 100)
		require.NoError(t, two.log.TruncatePrefix(two.log.LastPosition().Index+1))
		require.Greater(t, two.log.CleanedEnd().Index, end.Index)
	}
	return s, end
}

func TestOnlyCopySurvivesRollback(t *testing.T) {
	for name, r := range map[string]rollback{
		"killed, shorter leader":        {},
		"killed, longer leader":         {appends: 10},
		"power failure, shorter leader": {powerFails: true},
		"power failure, longer leader":  {powerFails: true, appends: 10},
		"state transfer":                {appends: 12, cleans: true},
		"two leaders of a term":         {elections: []core.NodeID{1}},
		"one node leads a term twice":   {elections: []core.NodeID{2}, appends: 10},
		"only the hash chain differs":   {elections: []core.NodeID{1}, appends: 10, transfers: true},
		"leader has an earlier term":    {elections: []core.NodeID{1, 1}, appends: 2},
	} {
		t.Run(name, func(t *testing.T) {
			s, end := r.run(t)
			one := s.nodes[0]
			one.boot()
			returned := one.core
			onlyFirstCampaigns, messages := len(r.elections) > 1, 0 // node 1 then wins, but must not stop the other two
			s.intercept = func(m *core.Message) bool {
				messages++
				require.Less(t, messages, 10_000, "the node has not refused, and rejects the leader's entries forever")
				return onlyFirstCampaigns && m.From != 1 && m.Raft.GetType() == pb.MsgPreVote
			}
			s.tick(nil, 60)
			onlyFirstCampaigns = false
			s.tick(nil, 100)
			var diverged *core.DivergedError
			require.ErrorAs(t, returned.Err(), &diverged, "the node has not refused")
			if len(r.elections) == 0 && !r.cleans {
				require.EqualValues(t, 1, diverged.Offset)
			}
			require.NoError(t, s.leader().do(values("the majority continues")).Err)

			one.boot()
			kept, err := one.log.PositionAfter(end.Index)
			require.NoError(t, err)
			require.Equal(t, end, kept)
		})
	}
}

// A deposed leader's entries differ from the committed ones in a legal way.
func TestDeposedLeaderIsNoDivergence(t *testing.T) {
	s := startThree(t)
	one, two, three := s.nodes[0], s.nodes[1], s.nodes[2]
	one.isolate()
	one.core.Append(values("never", "committed"))
	delayed := one.core.Ready()
	one.writes = append(one.writes, delayed.Writes...)
	two.electOnly()
	require.NoError(t, two.do(values("committed")).Err)
	three.killProcess()
	three.boot()
	s.settle()
	for _, m := range delayed.Messages {
		if m.To == three.id {
			require.NoError(t, three.core.Step(m))
		}
	}
	require.Nil(t, three.core.Ready().Diverged)

	clear(s.cut)
	s.tick(nil, 50)
	require.Equal(t, two.log.LastPosition(), one.log.LastPosition())
	require.Equal(t, []core.Truncation{{From: 0, End: 2}}, one.truncations)
}

func TestHintThatOutlivesItsEntryIsNoDivergence(t *testing.T) {
	s := startThree(t, func(n *testNode) { n.unsynced, n.bootID = true, "first" })
	one, two := s.nodes[0], s.nodes[1]
	require.NoError(t, one.do(values("not synced")).Err)
	require.NoError(t, one.log.SetState(one.log.State())) // syncs the hint
	one.crash()
	two.electOnly()
	one.bootID = "second"
	one.boot()
	require.Greater(t, one.log.RecoveredHint()[1], one.log.LastPosition().Index)
	s.tick(nil, 60)
	require.Equal(t, core.RoleFollower, one.core.Status().Role)
	require.Equal(t, two.log.LastPosition(), one.log.LastPosition())
}
