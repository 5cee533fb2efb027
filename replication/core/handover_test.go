package core_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
)

// startTwoVoters returns a cluster that has shrunk from three voters to two, and whose leader has restarted since.
func startTwoVoters(t *testing.T) *cluster {
	h := startSites(t, 0)
	require.NoError(t, h.led.core.Remove(3))
	h.tick(nil, 30)
	h.restartAsLeader(h.led)
	return h.cluster
}

// startFourVoters returns a cluster that has shrunk from five voters to four, and whose leader has restarted since.
func startFourVoters(t *testing.T) *cluster {
	h := startSites(t, 0)
	for range 2 {
		require.NoError(t, h.led.add(h.bootNext().id))
		h.tick(nil, 30)
	}
	require.NoError(t, h.led.core.Remove(5))
	h.tick(nil, 30)
	h.restartAsLeader(h.led)
	return h.cluster
}

// In each of these clusters, a commit by the next leader does not prove that a quorum has an entry. The leader must
// still acknowledge an append that only its successor has stored when the transfer begins.
func TestHandOverFailsNoAppend(t *testing.T) {
	for name, test := range map[string]struct {
		start          func(*testing.T) *cluster
		voters, quorum int
	}{
		"two voters":  {startTwoVoters, 2, 2},
		"four voters": {startFourVoters, 4, 3},
		"quorum above the majority": {
			func(t *testing.T) *cluster { return startThree(t, func(n *testNode) { n.quorum = 3 }) }, 3, 3,
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := test.start(t)
			require.Len(t, s.voters(), test.voters)
			leader, successor := s.leader(), s.nodes[1]
			for _, n := range s.nodes {
				n.held = n != successor
			}
			a := leader.do(values("slow"))
			_, err := leader.core.Transfer(successor.id)
			require.NoError(t, err)
			s.tick(nil, 2)
			for _, n := range s.nodes {
				n.held = false
			}
			s.tick(nil, 10)
			require.Equal(t, successor, s.leader())
			require.NoError(t, a.Err)
			require.GreaterOrEqual(t, a.Copies, test.quorum)
		})
	}
}

// A leader whose disk is stuck hands over as soon as enough followers have its appends.
func TestHandOverDoesNotWaitForOwnDisk(t *testing.T) {
	s := startFourVoters(t)
	leader := s.leader()
	leader.held, s.nodes[3].held = true, true
	a := leader.do(values("slow"))
	_, err := leader.core.Transfer(2)
	require.NoError(t, err)
	s.settle()
	require.NotEqual(t, core.RoleLeader, leader.core.Status().Role)

	leader.held, s.nodes[3].held = false, false
	s.tick(nil, 5)
	require.NoError(t, a.Err)
	require.Equal(t, 3, a.Copies)
}

// An append that cannot reach its quorum does not keep a leader from handing over.
func TestHandOverGivesUpOnAppend(t *testing.T) {
	s := startThree(t, func(n *testNode) { n.quorum = 3 })
	leader := s.leader()
	s.nodes[2].held = true
	a := leader.do(values("stuck"))
	_, err := leader.core.Transfer(2)
	require.NoError(t, err)
	s.tick(nil, 30)
	require.Equal(t, s.nodes[1], s.leader())
	require.ErrorIs(t, a.Err, core.ErrQuorumFailed)
}
