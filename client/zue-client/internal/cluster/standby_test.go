package cluster

import (
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// withStandby returns a status poll of three healthy voters and the standby 4, which is 2 seconds behind.
func withStandby() *statusPoll {
	poll := fixed(nil)
	own, cluster := *poll.Nodes[2].Status, *poll.Nodes[2].Status.Cluster
	cluster.Node = 4
	own.Role, own.Cluster = api.RoleStandby, &cluster
	own.Standby = &api.StandbyStatus{
		Complete: true, CompleteUpTo: time.Date(2027, 1, 4, 12, 0, 0, 0, time.UTC), ReachesCluster: true,
	}
	poll.Nodes = append(poll.Nodes, health.Node{ID: 4, Address: "10.1.0.4:9001", Status: &own})
	for _, n := range poll.Nodes {
		n.Status.Cluster.Learners, n.Status.Cluster.Standbys = []uint16{4}, []uint16{4}
	}
	leader := poll.Leader.Cluster
	leader.Nodes = []api.NodeStatus{{Node: 4, Connected: true}}
	leader.Replicas = append(leader.Replicas, api.ReplicaStatus{
		Node: 4, Kind: api.RoleStandby, InSync: true, Lag: new(uint64), LagSeconds: new(2.0), LagBytes: new(int64(1536)),
	})
	return poll
}

func TestStatusShowsStandby(t *testing.T) {
	t.Parallel()
	poll := withStandby()
	require.Empty(t, poll.Problems())
	text := string(poll.text(nil))
	require.Contains(t, text, "3 of 3 voters are in sync")
	require.Contains(t, text, "standby 4 is behind by 2s (1.5 KiB); its log is complete up to 2027-01-04T12:00:00Z\n")
}

// The first site may be running behind a broken link, so status must not claim that appends fail.
func TestStatusAtStandbyThatIsCutOff(t *testing.T) {
	t.Parallel()
	poll := withStandby()
	own := poll.OwnStandbyStatus(4)
	own.ReachesCluster, own.LeaderSilentSeconds = false, 90
	down(poll, 1)
	down(poll, 2)
	require.Contains(t, fmt.Sprint(poll.Warnings()), "no node leads", "a voter knows that")

	down(poll, 3)
	text := string(poll.text(poll.printableWarnings()))
	require.Contains(t, text, "its log is complete up to 2027-01-04T12:00:00Z")
	require.Contains(t, text, "standby 4 has not heard from a leader for 1m30s")
	require.NotContains(t, text, "appends fail")

	// A standby that has just started still gives a leader time to get in touch.
	own.ReachesCluster, poll.Node(4).Status.Cluster.Leader = true, 0
	require.Contains(t, fmt.Sprint(poll.Warnings()), "cluster promote")

	// A voter that has restarted with an empty disk is of no use.
	poll.Nodes[0] = health.Node{ID: 1, Status: &api.Status{Role: api.RoleJoining, Cluster: &api.ClusterStatus{Node: 1}}}
	require.Contains(t, fmt.Sprint(poll.Warnings()), "cluster promote")
}

// Each problem of a standby gets one finding, and none is a reason not to stop a node.
func TestExamineStandby(t *testing.T) {
	t.Parallel()
	const kept = "/d/old/standby-1"
	for _, c := range []struct {
		problem string
		urgent  bool
		change  func(poll *statusPoll, own *api.Status, r *api.ReplicaStatus)
	}{
		{"it is a standby, so appends continue", true, func(poll *statusPoll, _ *api.Status, r *api.ReplicaStatus) {
			down(poll, 4)
			r.InSync = false
		}},
		{"cleaning no longer waits for it", true, func(_ *statusPoll, _ *api.Status, r *api.ReplicaStatus) {
			r.InSync, r.Overdue = false, true
		}},
		{"standby 4 is behind by 2s (1.5 KiB)", false, func(_ *statusPoll, own *api.Status, r *api.ReplicaStatus) {
			r.InSync, own.Cluster.Voters = false, []uint16{1}
		}},
		{"standby 4 is behind by 1m", false, func(_ *statusPoll, _ *api.Status, r *api.ReplicaStatus) {
			*r.LagSeconds = 60
		}},
		{"cannot be promoted", false, func(_ *statusPoll, own *api.Status, _ *api.ReplicaStatus) {
			own.Standby.Complete = false
		}},
		{"do not delete " + kept, false, func(_ *statusPoll, own *api.Status, _ *api.ReplicaStatus) {
			own.Standby.KeptLog, own.Erasure.OldDirectories = kept, []string{kept}
		}},
		{"--retention-age differs", false, func(_ *statusPoll, own *api.Status, _ *api.ReplicaStatus) {
			own.Host.Settings = map[string]string{"retention-age": "1h"}
		}},
	} {
		t.Run(c.problem, func(t *testing.T) {
			poll := withStandby()
			c.change(poll, poll.Node(4).Status, poll.Replica(4))
			found := poll.Problems()
			require.Len(t, found, 1)
			require.Contains(t, found[0].Text, c.problem)
			require.Equal(t, c.urgent, found[0].Urgent)
			require.Empty(t, poll.Obstacles(2))
			require.Empty(t, poll.Obstacles(4))
		})
	}
}

func TestStandbyThatOnlyTheLeaderReachesIsHealthy(t *testing.T) {
	t.Parallel()
	poll := withStandby()
	down(poll, 4)
	require.Empty(t, poll.Problems())
}

func TestStandbyCanStopWhileAVoterIsDown(t *testing.T) {
	t.Parallel()
	poll := withStandby()
	down(poll, 3)
	require.Empty(t, poll.Obstacles(4))
}

func TestStandbyDoesNotReplaceTheOnlyVoterWithTheBucket(t *testing.T) {
	t.Parallel()
	poll := withStandby()
	for _, n := range poll.Nodes {
		n.Status.Bucket = &api.BucketStatus{Differs: n.ID == 2 || n.ID == 3, Tier: api.TierStatus{Objects: 1}}
	}
	require.NotEmpty(t, poll.AgainstRemoving([]uint16{1}))
}

func TestVerifySkipsStandbyThatIsBehind(t *testing.T) {
	t.Parallel()
	poll := withStandby()
	require.False(t, poll.isLaggingStandby(poll.Node(4)))
	poll.Replica(4).InSync, poll.Replica(3).InSync = false, false
	require.True(t, poll.isLaggingStandby(poll.Node(4)))
	require.False(t, poll.isLaggingStandby(poll.Node(3)))
}

func TestExaminePromotion(t *testing.T) {
	t.Parallel()
	poll := fixed(nil)
	poll.Leader.Promotion = &api.PromotionStatus{Mode: api.ModeTakeover}
	require.Empty(t, poll.Problems())
	poll.Leader.Promotion.MarkPending = true
	require.Equal(t, []health.Problem{{Text: health.MarkPendingProblem}}, poll.Problems())
	require.Contains(t, string(poll.text(nil)), health.MarkPendingProblem)

	poll.Leader.Role, poll.Leader.Promotion.MarkPending = api.RoleAlone, false
	require.Contains(t, fmt.Sprint(poll.Problems()), "is the only node with the log")
	poll.Leader.Promotion.Mode = api.ModeDrill
	require.Empty(t, poll.Problems(), "a drill needs no second node")
}

func TestObjectionsToTakeover(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		node         int // the index of the node that gives no status
		err          error
		want         string
		despiteForce bool
	}{
		"lost voter":        {node: 0, err: os.ErrDeadlineExceeded},
		"voter refuses key": {0, &wire.Error{Code: wire.CodeUnauthenticated}, "pass the cluster secret", true},
		"silent standby":    {4, os.ErrDeadlineExceeded, "standby 5 does not respond", false},
		"promoted standby":  {4, &health.PromotedError{Mode: api.ModeTakeover}, "promoted already", true},
		"drill":             {node: 4, err: &health.PromotedError{Mode: api.ModeDrill}},
	} {
		poll := withStandby()
		own := poll.Nodes[3].Status
		own.Cluster.Standbys = []uint16{4, 5}
		poll.Leader = nil
		poll.Nodes = append(poll.Nodes, health.Node{ID: 5, Status: own})
		poll.Nodes[c.node].Status, poll.Nodes[c.node].Err = nil, c.err
		require.Contains(t, poll.againstTakeover(own, false), c.want, name)
		require.Equal(t, c.want != "", poll.againstTakeover(own, false) != "", name)
		require.Equal(t, c.despiteForce, poll.againstTakeover(own, true) != "", name)
	}
}
