package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// pollTimeout limits the wait for the status of each node that the user did not name, unless --timeout is shorter.
// It applies to each connection, which takes six round trips with TLS and authentication.
const pollTimeout = 3 * time.Second

// statusPoll is the result of asking every node of a cluster for its status.
type statusPoll struct{ health.Cluster }

// errNoCluster means that a server is not a node of a cluster.
var errNoCluster = errors.New("this server is not part of a cluster")

// pollCluster asks s for its status, and then every other node of its cluster. The second result is the status of s.
// It is an error if s does not respond, but not if another node does not. If s is a single server, pollCluster returns
// its status together with errNoCluster.
func (a *app) pollCluster(ctx context.Context, s cli.Server) (*statusPoll, client.Status, error) {
	poll, asked, err := a.pollNodes(ctx, s)
	if err == nil && asked.Role == api.RoleAlone {
		return nil, asked, fmt.Errorf("%s: %w", asked.Address, errNoCluster)
	}
	return poll, asked, err
}

// pollNodes asks s and every other node of its cluster for their status. The second result is the status of s. Unlike
// pollCluster, it also accepts a single server, as a cluster of one node.
func (a *app) pollNodes(ctx context.Context, s cli.Server) (*statusPoll, client.Status, error) {
	var asked client.Status
	err := a.WithClient(ctx, s, s.Reading(), func(ctx context.Context, c *client.Client) (err error) {
		asked, err = c.Status(ctx)
		return err
	})
	if err != nil {
		return nil, asked, err
	}
	if asked.Cluster == nil {
		return nil, asked, fmt.Errorf("%s: %w", asked.Address, errNoCluster)
	}
	// A node that waits to be added knows no other node. Its cluster is more likely to be at the other addresses.
	others := s
	wasAsked := func(address string) bool { return address == asked.Address }
	others.Nodes = slices.DeleteFunc(slices.Clone(s.Nodes), wasAsked)
	isOutsider := asked.Cluster.Leader == 0 && len(asked.Cluster.Nodes) <= 1
	if isOutsider && len(others.Nodes) > 0 && len(others.Nodes) < len(s.Nodes) {
		if poll, asked, err := a.pollNodes(ctx, others); err == nil {
			return poll, asked, nil
		}
	}
	poll := &statusPoll{}
	poll.Nodes = []health.Node{{ID: asked.Cluster.Node, Address: cmp.Or(asked.Cluster.Address, asked.Address)}}
	setStatus(&poll.Nodes[0], &asked)
	for a.discover(ctx, poll) { // each status may name more nodes
	}
	poll.addMembers() // also list the members whose addresses are unknown
	return &statusPoll{health.NewCluster(poll.Nodes)}, asked, nil
}

// setStatus stores a node's status response in n.
func setStatus(n *health.Node, st *client.Status) {
	n.Status, n.JSON, n.Received, n.Dialed = &st.Status, st.JSON, st.Received, st.Address
}

// discover finds the nodes that the statuses in poll mention but that have not been asked yet. It fetches their status
// and adds them to poll. It reports whether there were any such nodes.
func (a *app) discover(ctx context.Context, poll *statusPoll) bool {
	var fresh []health.Node
	for _, known := range poll.Nodes {
		if known.Status == nil {
			continue
		}
		for _, n := range known.Status.Cluster.Nodes {
			sameID := func(f health.Node) bool { return f.ID == n.Node }
			if poll.Node(n.Node) == nil && !slices.ContainsFunc(fresh, sameID) {
				fresh = append(fresh, health.Node{ID: n.Node, Address: n.Address})
			}
		}
	}
	var wg sync.WaitGroup
	for i := range fresh {
		wg.Go(func() { fresh[i].Err = a.fetchStatus(ctx, &fresh[i], poll.Nodes[0].Status.Cluster.ID) })
	}
	wg.Wait()
	poll.Nodes = append(poll.Nodes, fresh...)
	return len(fresh) > 0
}

// fetchStatus gets the status of n and stores it in n. It fails if the server at n's address has another node id, or is
// a single server that does not belong to the cluster with the given clusterID.
func (a *app) fetchStatus(ctx context.Context, n *health.Node, clusterID string) error {
	if n.Address == "" {
		return errors.New("it has announced no external address")
	}
	st, err := a.statusAt(ctx, n.Address, min(a.Timeout, pollTimeout))
	switch {
	case err != nil:
		return err
	case st.Cluster.Node != n.ID:
		return fmt.Errorf("%s is node %d", n.Address, st.Cluster.Node)
	case st.Promotion != nil && st.Promotion.FormerCluster == clusterID:
		return &health.PromotedError{Mode: st.Promotion.Mode}
	case st.Role == api.RoleAlone && st.Cluster.ID != clusterID:
		return fmt.Errorf("%s: %w", n.Address, errNoCluster)
	}
	setStatus(n, st)
	return nil
}

// statusAt gets the status of the server at an address. The error has the code wire.CodeOverloaded if the server cannot
// authenticate this client before it has caught up with its cluster.
func (a *app) statusAt(parent context.Context, address string, timeout time.Duration) (*client.Status, error) {
	ctx, stop := cli.WithStallTimeout(parent, timeout)
	defer stop()
	o := a.Auth.Options(client.Options{NoRetry: true, DialTimeout: timeout, StallTimeout: timeout})
	c, err := client.Dial(ctx, []string{address}, o)
	var usersUnknown error
	if cli.IsCode(err, wire.CodeOverloaded) && (o.User != "" || o.Token != nil) {
		// A new node responds with this code because it cannot authenticate users yet. It reports its status to anyone,
		// unless it knows that there will be users, for example from --admin-password-file.
		o.User, o.Password, o.Token = "", "", nil
		ctx.Progress() // restarts the timeout
		usersUnknown = err
		c, err = client.Dial(ctx, []string{address}, o)
	}
	var st client.Status
	if err == nil {
		defer c.Close()
		st, err = c.Status(ctx)
	}
	switch {
	case usersUnknown != nil && cli.IsCode(err, wire.CodeUnauthenticated):
		return nil, usersUnknown
	case err != nil:
		return nil, err
	case st.Cluster == nil:
		return nil, fmt.Errorf("%s: %w", address, errNoCluster)
	}
	return &st, nil
}

// addMembers adds an entry with an error for each voter or learner that was not asked because its address is unknown.
func (poll *statusPoll) addMembers() {
	for _, known := range slices.Clone(poll.Nodes) {
		if known.Status == nil {
			continue
		}
		for _, m := range slices.Concat(known.Status.Cluster.Voters, known.Status.Cluster.Learners) {
			if poll.Node(m) == nil {
				poll.Nodes = append(poll.Nodes, health.Node{
					ID:  m,
					Err: errors.New("no node knows the address of this member"),
				})
			}
		}
	}
}
