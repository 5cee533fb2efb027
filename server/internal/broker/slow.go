package broker

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/slow"
)

const (
	// slowPollTimeout limits how long a node waits for the slow requests of the others.
	slowPollTimeout = 3 * time.Second
	// slowRequestMemory is the approximate memory, in bytes, for a slow request in a response.
	slowRequestMemory = 2048
)

// nodeSlowRequests is the internal operation with which a node asks another one for its slow requests.
var nodeSlowRequests = api.Op[api.None, api.SlowRequests]{Name: "node.slow-requests", AboutNode: true}

// serveSlowRequests registers the operations on the log of slow requests, and runs the log.
func serveSlowRequests(b *Broker) {
	Handle(b, nodeSlowRequests, ownSlowRequests)
	Handle(b, api.ListSlowRequests, listSlowRequests)
	topicOf := func(partition uint32) string { return b.TopicName(new(Numbered(partition))) }
	b.tasks.Go(func() { b.Limits.Slow.Run(b.Limits.Stopping, b.Logger, topicOf) })
}

// ownSlowRequests returns the slow requests of this node.
func ownSlowRequests(c *Caller, _ api.None) (api.SlowRequests, error) {
	if err := c.CheckMonitor(); err != nil {
		return api.SlowRequests{}, err
	}
	return c.broker.Limits.Slow.Latest(uint16(c.broker.Self)), nil
}

// listSlowRequests handles [api.ListSlowRequests].
func listSlowRequests(c *Caller, _ api.None) (api.SlowRequests, error) {
	own, err := ownSlowRequests(c, api.None{})
	if err != nil {
		return own, err
	}
	// The slot bounds the memory while the other nodes respond, which is too long for holding a reservation.
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return api.SlowRequests{}, err
	}
	defer leave()
	c.Meter.Timer.Allow(slowPollTimeout) // or a node that hangs would fill the log with the requests for it
	ctx, cancel := context.WithTimeout(c.broker.Limits.Stopping, slowPollTimeout)
	defer cancel()
	cluster := c.Nodes()
	others := make([]api.SlowRequests, len(cluster.Nodes))
	var polls sync.WaitGroup
	for i, n := range cluster.Nodes {
		if n.Node == own.Nodes[0].Node {
			continue
		}
		polls.Go(func() {
			if err := askSlowRequests(ctx, c.broker, cluster, n.Node, &others[i]); err != nil {
				others[i] = api.SlowRequests{Nodes: []api.SlowNode{{Node: n.Node, Error: err.Error()}}}
			}
		})
	}
	polls.Wait()
	all := api.SlowRequests{Requests: []api.SlowRequest{}}
	for _, part := range append(others, own) {
		all.Requests = append(all.Requests, part.Requests...)
		all.Nodes = append(all.Nodes, part.Nodes...)
	}
	slices.SortFunc(all.Requests, func(a, b api.SlowRequest) int { return b.Time.Compare(a.Time) })
	slices.SortFunc(all.Nodes, func(a, b api.SlowNode) int { return int(a.Node) - int(b.Node) })
	return all, c.Meter.Take(len(all.Requests) * slowRequestMemory)
}

// askSlowRequests asks another node for its slow requests. The error is a reason for [api.SlowNode].
func askSlowRequests(
	ctx context.Context, b *Broker, cluster *api.ClusterStatus, node uint16, result *api.SlowRequests,
) error {
	// A node that is joining may not have the member list yet, and would then close the connection to the leader.
	isJoining := func(r api.ReplicaStatus) bool { return r.Node == node && r.Kind != "voter" && !r.InSync }
	if slices.ContainsFunc(cluster.Replicas, isJoining) {
		return errors.New("it has not caught up with the leader")
	}
	err := b.Ask(ctx, core.NodeID(node), nodeSlowRequests.Name, api.None{}, result)
	switch {
	case errors.Is(err, errcode.InvalidRequest):
		return errors.New("it runs an older release, which has no log of slow requests")
	case err != nil: // its text is about a request to the leader
		return errors.New("it has not responded")
	}
	return nil
}

// TimeReadIndex tells the timer of a request that it begins to wait for a read index.
func TimeReadIndex(c *Caller) slow.Wait {
	phase := slow.Leader
	switch {
	case c.broker.Limits.Slow == nil: // in the simulator
	case c.Alone():
		phase = slow.Commit
	case c.Leads():
		phase = slow.Confirm
	}
	return c.Meter.Timer.Begin(phase)
}

// Describe implements [slow.Sender] for a forwarded request.
func (by *Requester) Describe(r *api.SlowRequest) bool {
	r.Address = by.Address
	if by.User != Anonymous {
		r.User = by.User
	}
	return true
}
