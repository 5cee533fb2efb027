package admin

import (
	"context"
	"encoding/json"
	"errors"
	"sync"
	"time"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
)

// getStatus returns this node's status. A client of the external listener sees the nodes' external addresses.
func (mo *Monitor) getStatus(c *broker.Caller, _ api.None) (api.Status, error) {
	// The status visits all topics, so it needs one of the user's slots for slow requests.
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return api.Status{}, err
	}
	defer leave()
	st, err := mo.Status(c)
	if err == nil && c.External {
		st.Cluster.UseExternal()
	}
	return st, err
}

// pollTimeout limits how long the leader waits for the statuses of the other nodes.
const pollTimeout = 3 * time.Second

var errNotCaughtUp = errors.New("it has not caught up with the leader")

// pollNodes asks every node for its status, and returns the results in the order of the member list. It fails unless
// this node is the leader.
func (mo *Monitor) pollNodes(c *broker.Caller) (health.Cluster, error) {
	// The status visits all topics, so it needs one of the user's slots for slow requests.
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return health.Cluster{}, err
	}
	defer leave()
	own, err := mo.Status(c)
	if err != nil {
		return health.Cluster{}, err
	}
	self := health.NewCluster([]health.Node{{ID: own.Cluster.Node, Status: &own}})
	if self.Leader == nil {
		return self, mo.broker.Cluster.NotLeader(core.NodeID(own.Cluster.Leader))
	}
	ctx, cancel := context.WithTimeout(mo.broker.Limits.Stopping, pollTimeout)
	defer cancel()
	nodes := make([]health.Node, len(own.Cluster.Nodes))
	var polls sync.WaitGroup
	for i, listed := range own.Cluster.Nodes {
		n := &nodes[i]
		n.ID, n.Address = listed.Node, listed.Address
		replica := self.Replica(n.ID)
		stillJoining := replica == nil || (replica.Kind != "voter" && !replica.InSync)
		switch {
		case n.ID == own.Cluster.Node:
			n.Status = &own
		case stillJoining:
			// The node may not have the member list yet, and would then close the connection.
			n.Err = errNotCaughtUp
		default:
			polls.Go(func() { n.Status, n.Err = mo.statusOf(ctx, n.ID) })
		}
	}
	polls.Wait()
	return health.Cluster{Nodes: nodes, Leader: &own}, nil
}

// PollVoters asks the other voters for their statuses, and returns them together with own, the status of this node.
// Unlike pollNodes, it also works on a follower.
func (mo *Monitor) PollVoters(own *api.Status) health.Cluster {
	ctx, cancel := context.WithTimeout(mo.broker.Limits.Stopping, pollTimeout)
	defer cancel()
	nodes := make([]health.Node, len(own.Cluster.Voters))
	var polls sync.WaitGroup
	for i, voter := range own.Cluster.Voters {
		n := &nodes[i]
		n.ID, n.Status = voter, own
		if voter != own.Cluster.Node {
			polls.Go(func() { n.Status, n.Err = mo.statusOf(ctx, voter) })
		}
	}
	polls.Wait()
	return health.NewCluster(nodes)
}

var errNoStatus = errors.New("the leader has received no status from it")

// statusOf asks another node for its status. It ignores unknown JSON fields, because that node may run a newer version.
func (mo *Monitor) statusOf(ctx context.Context, node uint16) (*api.Status, error) {
	var encoded json.RawMessage
	if err := mo.broker.Ask(ctx, core.NodeID(node), api.GetStatus.Name, api.None{}, &encoded); err != nil {
		return nil, errNoStatus // the error's own text is about a request to the leader
	}
	var st api.Status
	if err := json.Unmarshal(encoded, &st); err != nil || st.Cluster == nil {
		return nil, errNoStatus
	}
	return &st, nil
}
