package cluster

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
)

// fixed returns a status poll of three healthy nodes, modified by change.
func fixed(change func(poll *statusPoll)) *statusPoll {
	poll := &statusPoll{}
	for node := uint16(1); node <= 3; node++ {
		st := &api.Status{
			Role: "follower", Version: "0.9.0", FormatLevel: 1, MaxFormatLevel: 1, FirstOffset: uint64(node) * 100, CommittedOffset: 5000, EndOffset: 5000,
			LiveBytes: 9000, DeadBytes: 700,
			Cluster: &api.ClusterStatus{
				ID: "00000000000000c1", Node: node, Term: 7, Leader: 1, Quorum: 2, Voters: []uint16{1, 2, 3},
			},
		}
		poll.Nodes = append(poll.Nodes, health.Node{ID: node, Address: fmt.Sprintf("10.0.0.%d:9001", node), Status: st})
	}
	poll.Leader = poll.Nodes[0].Status
	poll.Leader.Role = api.RoleLeader
	for node := uint16(2); node <= 3; node++ {
		poll.Leader.Cluster.Replicas = append(poll.Leader.Cluster.Replicas, api.ReplicaStatus{
			Node: node, Kind: "voter", InSync: true, Lag: new(uint64), LastContactMillis: 120 * int64(node)})
	}
	if change != nil {
		change(poll)
	}
	return poll
}

// down makes a node of a status poll unreachable.
func down(poll *statusPoll, node int) {
	poll.Nodes[node-1].Status, poll.Nodes[node-1].Err = nil, errors.New("connection refused")
	if node == 1 {
		poll.Leader = nil
	}
}

func TestStatusTable(t *testing.T) {
	t.Parallel()
	poll := fixed(nil)
	require.Empty(t, poll.Warnings())
	require.Equal(t, `cluster 00000000000000c1: node 1 leads in term 7; 3 of 3 voters are in sync, appends need 2; format level 1

node  address        role      term  first  committed  end   lag  in sync  last contact  version  max level
1     10.0.0.1:9001  leader    7     100    5000       5000  -    yes      -             0.9.0    1
2     10.0.0.2:9001  follower  7     200    5000       5000  0    yes      240ms ago     0.9.0    1
3     10.0.0.3:9001  follower  7     300    5000       5000  0    yes      360ms ago     0.9.0    1

node 1 has 8.8 KiB live, 700 B removed but still on disk
`, string(poll.text(nil)))

	poll = fixed(func(poll *statusPoll) {
		down(poll, 3)
		poll.Leader.Cluster.Replicas[1] = api.ReplicaStatus{Node: 3, LastContactMillis: 61_500}
		poll.Leader.Warnings = []string{"its disk is slow\x1b[2J", "no syncs"}
		poll.Nodes[1].Status.Warnings = []string{"no syncs"}
		poll.Nodes[1].Status.Failed = "disk full"
		poll.Nodes[1].Status.Cluster.ID = "00000000000000c2"
		poll.Nodes = append(poll.Nodes, health.Node{ID: 4, Err: errors.New("no address")})
	})
	require.Equal(t, `cluster 00000000000000c1: node 1 leads in term 7; 2 of 3 voters are in sync, appends need 2; format level 1

node  address        role         term  first  committed  end   lag      in sync  last contact  version  max level
1     10.0.0.1:9001  leader       7     100    5000       5000  -        yes      -             0.9.0    1
2     10.0.0.2:9001  follower     7     200    5000       5000  0        yes      240ms ago     0.9.0    1
3     10.0.0.3:9001  no response  -     -      -          -     unknown  no       1m1.5s ago    -        -
4     -              no response  -     -      -          -     -        -        -             -        -

node 1 has 8.8 KiB live, 700 B removed but still on disk

WARNING: node 1: its disk is slow\x1b[2J
WARNING: nodes 1, 2: no syncs
WARNING: node 2 refuses appends (disk full): correct the cause and restart it
WARNING: node 2 belongs to cluster 00000000000000c2, other nodes to 00000000000000c1: check its data directory
WARNING: node 3 does not respond (connection refused): start it, or check its address
WARNING: node 4 does not respond (no address): start it, or check its address
`, string(poll.text(poll.printableWarnings())))

	poll = fixed(func(poll *statusPoll) { down(poll, 1) })
	require.Equal(t, `node  address        role         term  first  committed  end   lag  in sync  last contact  version  max level
1     10.0.0.1:9001  no response  -     -      -          -     -    -        -             -        -
2     10.0.0.2:9001  follower     7     200    5000       5000  -    -        -             0.9.0    1
3     10.0.0.3:9001  follower     7     300    5000       5000  -    -        -             0.9.0    1

node 2 has 8.8 KiB live, 700 B removed but still on disk

WARNING: node 1 does not respond (connection refused): start it, or check its address
WARNING: no node leads, so appends fail: an election takes a few seconds; if this lasts longer, start more nodes
`, string(poll.text(poll.printableWarnings())))
}

func TestCanStopForEachReason(t *testing.T) {
	t.Parallel()
	replica := func(poll *statusPoll, node uint16) *api.ReplicaStatus { return poll.Replica(node) }
	for _, c := range []struct {
		name   string
		node   uint16
		change func(poll *statusPoll)
		want   []string // nil: yes
	}{
		{"a follower", 2, nil, nil},
		{"the leader", 1, nil, nil},
		{"a follower that is down", 2, func(poll *statusPoll) { down(poll, 2); replica(poll, 2).InSync = false }, nil},
		{"a removed node", 3, func(poll *statusPoll) {
			for _, n := range poll.Nodes {
				n.Status.Cluster.Voters = []uint16{1, 2}
			}
			poll.Nodes[2].Status.Role = api.RoleRemoved
		}, nil},
		{"an unknown node", 9, nil, []string{"node 9 is not in this cluster"}},
		{"another node is down", 2, func(poll *statusPoll) { down(poll, 3); replica(poll, 3).InSync = false }, []string{
			"node 3 does not respond (connection refused): start it, or check its address", "node 3 is not in sync: lag 0 records, last contact 360ms ago",
			"without node 2, 1 of 3 voters would be in sync, and appends need 2"}},
		{"another node lags", 2, func(poll *statusPoll) { replica(poll, 3).InSync = false; *replica(poll, 3).Lag = 5000 }, []string{
			"node 3 is not in sync: lag 5000 records, last contact 360ms ago", "without node 2, 1 of 3 voters would be in sync, and appends need 2"}},
		{"another node has an unknown lag", 2, func(poll *statusPoll) { replica(poll, 3).InSync = false; replica(poll, 3).Lag = nil }, []string{
			"node 3 is not in sync: its lag is unknown", "without node 2, 1 of 3 voters would be in sync, and appends need 2"}},
		{"a large quorum", 2, func(poll *statusPoll) { poll.Leader.Cluster.Quorum = 3 },
			[]string{"without node 2, 2 of 3 voters would be in sync, and appends need 3"}},
		{"a change on the leader", 2, func(poll *statusPoll) { poll.Leader.Cluster.Changing = true },
			[]string{"node 1 has not completed a change of the membership"}},
		{"a change on a follower", 2, func(poll *statusPoll) { poll.Nodes[2].Status.Cluster.Changing = true },
			[]string{"node 3 has not completed a change of the membership"}},
		{"a change on itself", 2, func(poll *statusPoll) { poll.Nodes[1].Status.Cluster.Changing = true }, nil},
		{"an old membership", 2, func(poll *statusPoll) { poll.Nodes[2].Status.Cluster.Voters = []uint16{1, 2} }, []string{
			"node 3 does not know the latest membership (its voters are [1 2], the leader's [1 2 3])"}},
		{"another cluster", 2, func(poll *statusPoll) { poll.Nodes[2].Status.Cluster.ID = "c2" },
			[]string{"node 3 belongs to another cluster, c2: check its data directory"}},
		{"a fourth node is a learner", 2, func(poll *statusPoll) {
			learner := *poll.Nodes[2].Status
			learner.Role = api.RoleJoining
			poll.Nodes = append(poll.Nodes, health.Node{ID: 4, Status: &learner})
			poll.Leader.Cluster.Learners = []uint16{4}
		}, nil},
		{"another node has restarted, and the leader has not noticed", 2, func(poll *statusPoll) { poll.Nodes[2].Status.Cluster.Leader = 0 }, []string{
			"node 3 has not heard from the leader"}},
		{"another node joins", 2, func(poll *statusPoll) { poll.Nodes[2].Status.Role = api.RoleJoining },
			[]string{"node 3 is still joining"}},
		{"another node has failed", 2, func(poll *statusPoll) { poll.Nodes[2].Status.Failed = "disk" },
			[]string{"node 3 refuses appends (disk): correct the cause and restart it"}},
		{"no leader", 2, func(poll *statusPoll) { poll.Leader = nil }, []string{"no node leads"}},
		{"the leader has not heard from another node", 2, func(poll *statusPoll) { poll.Leader.Cluster.Replicas = poll.Leader.Cluster.Replicas[:1] }, []string{
			"the leader has not heard from node 3", "without node 2, 1 of 3 voters would be in sync, and appends need 2"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			poll := fixed(c.change)
			require.Equal(t, c.want, poll.Obstacles(c.node))
			if c.want == nil {
				require.NotEmpty(t, poll.Remaining(c.node))
			}
		})
	}
}

func TestStatusEscapesTransactionalIDOnce(t *testing.T) {
	var out cli.Table
	addTransactions(&out, &api.TransactionsStatus{Open: 1, Oldest: &api.OpenTransaction{ID: "a\x1b"}})
	require.Contains(t, out.String(), `"a\x1b"`)
}
