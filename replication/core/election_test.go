package core_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/core"
)

// tickSlowly advances all clocks by n ticks, during which the disks finish their writes only at every period-th tick.
// Messages take one tick. If each is not nil, it is called after each tick.
func (s *cluster) tickSlowly(n, period int, each func()) {
	var inFlight []*core.Message
	s.intercept = func(m *core.Message) bool {
		inFlight = append(inFlight, m)
		return true
	}
	for i := 1; i <= n; i++ {
		arriving := inFlight
		inFlight = nil
		for _, node := range s.nodes {
			node.held = i%period != 0
			node.settle()
			node.held = true
		}
		for _, m := range arriving {
			if to := s.nodes[m.To-1]; to.core != nil {
				require.NoError(s.t, to.core.Step(m))
			}
		}
		s.tick(nil, 1)
		if each != nil {
			each()
		}
	}
}

// The preferred node used to cancel its own election at each tick, so that a cluster on slow disks never got a leader.
func TestFirstElectionOnSlowDisks(t *testing.T) {
	s := newNodes(t, 0, 0, 0)
	s.bootAll()
	s.tickSlowly(150, 8, nil)
	require.EqualValues(t, 1, s.leader().id)
	require.EqualValues(t, 2, s.leader().core.Status().Term)
}

// Each vote takes longer than the longest election timeout.
func TestFailoverOnVerySlowDisks(t *testing.T) {
	s := startThree(t)
	s.nodes[0].crash()
	s.tickSlowly(600, 25, nil)
	require.NotEqualValues(t, 1, s.leader().id)
}

// Node 2 can send but not receive, so it asks for pre-votes again and again.
func TestDeafCandidateDoesNotPreventElections(t *testing.T) {
	s := startThree(t)
	s.nodes[0].crash()
	s.nodes[0].boot()
	s.intercept = func(m *core.Message) bool { return m.To == 2 }
	for range 40 {
		s.tick([]core.NodeID{2}, 20)
		s.tick(nil, 1)
	}
	require.NotEqualValues(t, 2, s.leader().id)
}

func TestLeaderStaysIfAllDisksAreSlow(t *testing.T) {
	s := startThree(t)
	leader := s.leader()
	term := leader.core.Status().Term
	s.tickSlowly(200, 15, func() { require.NoError(t, leader.do(values("v")).Err) })
	require.Equal(t, term, leader.core.Status().Term)
}

func TestLeaderWithStuckDiskHandsOver(t *testing.T) {
	s := startThree(t)
	stuck := s.leader()
	stuck.held = true
	stuck.do(values("v"))
	s.tick(nil, 25)
	require.NotEqual(t, stuck.id, s.leader().id)
}

// The successor needs more than an election timeout to catch up and to save its vote, and clients append all the time.
func TestTransferOnSlowDisks(t *testing.T) {
	s := startThree(t)
	old := s.leader()
	term := old.core.Status().Term
	s.nodes[1].held = true
	old.do(values("v"))
	_, err := old.core.Transfer(2)
	require.NoError(t, err)
	s.tickSlowly(40, 7, func() { old.do(values("v")) })
	require.EqualValues(t, 2, s.leader().id)
	require.Equal(t, term+1, s.leader().core.Status().Term)
}

// A transfer blocks appends, so it must end even if the successor never takes over.
func TestHopelessTransferEnds(t *testing.T) {
	for name, test := range map[string]struct {
		fault func(*testNode)
		ticks int
	}{
		"the successor is down": {(*testNode).crash, 10},
		"its disk is stuck":     {func(n *testNode) { n.held = true }, 30},
	} {
		t.Run(name, func(t *testing.T) {
			s := startThree(t)
			leader := s.leader()
			test.fault(s.nodes[1])
			leader.do(values("v"))
			_, err := leader.core.Transfer(2)
			require.NoError(t, err)
			s.tick(nil, test.ticks-1)
			require.ErrorIs(t, leader.do(values("v")).Err, core.ErrNotLeader)
			s.tick(nil, 1)
			require.NoError(t, leader.do(values("v")).Err)
		})
	}
}

// The response to a read index request arrives only after the follower has repeated the request.
func TestLateReadIndexCounts(t *testing.T) {
	s := startThree(t)
	follower := s.nodes[1]
	var responses []*core.Message
	s.intercept = func(m *core.Message) bool {
		if m.Raft.GetType() != pb.MsgReadIndexResp {
			return false
		}
		responses = append(responses, m)
		return true
	}
	follower.core.ReadIndex(&core.ReadIndex{})
	s.tick(nil, 15)
	require.Len(t, responses, 2)
	require.NoError(t, follower.core.Step(responses[0]))
	require.Len(t, follower.core.Ready().ReadIndexRequests, 1)
}

// A new leader ignores read index requests until it has committed an entry. A follower repeats such a request soon
// after that commit. If it waited for an election timeout, it would hold up the responses to later appends on the same
// connection for so long that a client of the former leader would give them up.
func TestReadIndexBeforeFirstCommitOfLeader(t *testing.T) {
	s := startThree(t)
	former := s.nodes[0]
	s.intercept = func(m *core.Message) bool { return m.Raft.GetType() == pb.MsgAppResp }
	_, err := former.core.Transfer(2)
	require.NoError(t, err)
	s.tick(nil, 1)
	require.EqualValues(t, 2, former.core.Status().Leader.Node())
	former.core.ReadIndex(&core.ReadIndex{})
	s.settle()
	s.intercept = nil
	s.out.Reset()
	s.tick(nil, 4)
	require.Contains(t, s.out.String(), "1: read-index: end 0, <nil>")
}
