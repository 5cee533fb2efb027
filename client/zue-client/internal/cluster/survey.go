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

// surveyTimeout limits how long status waits for each node that the user did not name. A shorter --timeout wins.
// It applies to each connection, which takes six round trips with TLS and authentication.
const surveyTimeout = 3 * time.Second

// survey holds the statuses of all nodes of a cluster.
type survey struct{ health.Cluster }

// errNoCluster means that a server is not a node of a cluster.
var errNoCluster = errors.New("this server is not part of a cluster")

// survey gets the status of s, and of all nodes of its cluster. It fails only if s does not answer, or with
// errNoCluster and the status of s.
func (a *app) survey(ctx context.Context, s cli.Server) (*survey, client.Status, error) {
	sv, asked, err := a.surveyAny(ctx, s)
	if err == nil && asked.Role == api.RoleAlone {
		return nil, asked, fmt.Errorf("%s: %w", asked.Address, errNoCluster)
	}
	return sv, asked, err
}

// surveyAny is like survey, but also accepts a single server, which leads a cluster of one node.
func (a *app) surveyAny(ctx context.Context, s cli.Server) (*survey, client.Status, error) {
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
	sv := &survey{}
	sv.Nodes = []health.Node{{ID: asked.Cluster.Node, Address: cmp.Or(asked.Cluster.Address, asked.Address)}}
	setStatus(&sv.Nodes[0], &asked)
	for a.discover(ctx, sv) { // each status may name more nodes
	}
	sv.addMembers()
	return &survey{health.NewCluster(sv.Nodes)}, asked, nil
}

// setStatus notes the answer of a node.
func setStatus(n *health.Node, st *client.Status) {
	n.Status, n.JSON, n.Received, n.Dialed = &st.Status, st.JSON, st.Received, st.Address
}

// discover gets the statuses of all nodes that are named in the statuses so far, and are not in sv. It reports whether
// there were any.
func (a *app) discover(ctx context.Context, sv *survey) bool {
	var fresh []health.Node
	for _, known := range sv.Nodes {
		if known.Status == nil {
			continue
		}
		for _, n := range known.Status.Cluster.Nodes {
			if sv.Node(n.Node) == nil && !slices.ContainsFunc(fresh, func(f health.Node) bool { return f.ID == n.Node }) {
				fresh = append(fresh, health.Node{ID: n.Node, Address: n.Address})
			}
		}
	}
	var wg sync.WaitGroup
	for i := range fresh {
		wg.Go(func() { fresh[i].Err = a.ask(ctx, &fresh[i], sv.Nodes[0].Status.Cluster.ID) })
	}
	wg.Wait()
	sv.Nodes = append(sv.Nodes, fresh...)
	return len(fresh) > 0
}

// ask gets the status of a node of the cluster with this id.
func (a *app) ask(ctx context.Context, n *health.Node, cluster string) error {
	if n.Address == "" {
		return errors.New("it has announced no external address")
	}
	st, err := a.statusAt(ctx, n.Address, min(a.Timeout, surveyTimeout))
	switch {
	case err != nil:
		return err
	case st.Cluster.Node != n.ID:
		return fmt.Errorf("%s is node %d", n.Address, st.Cluster.Node)
	case st.Role == api.RoleAlone && st.Cluster.ID != cluster:
		return fmt.Errorf("%s: %w", n.Address, errNoCluster)
	}
	setStatus(n, st)
	return nil
}

// statusAt gets the status of the server at an address.
func (a *app) statusAt(parent context.Context, address string, timeout time.Duration) (*client.Status, error) {
	ctx, stop := cli.WithStallTimeout(parent, timeout)
	defer stop()
	o := a.Login.Options(client.Options{NoRetry: true, DialTimeout: timeout, StallTimeout: timeout})
	c, err := client.Dial(ctx, []string{address}, o)
	if cli.IsCode(err, wire.CodeOverloaded) && o.User != "" { // a new node cannot check logins, and tells its status to all
		o.User, o.Password = "", ""
		ctx.Progress()
		c, err = client.Dial(ctx, []string{address}, o)
	}
	if err != nil {
		return nil, err
	}
	defer c.Close()
	st, err := c.Status(ctx)
	switch {
	case err != nil:
		return nil, err
	case st.Cluster == nil:
		return nil, fmt.Errorf("%s: %w", address, errNoCluster)
	}
	return &st, nil
}

// addMembers adds the members whose address no node knows.
func (sv *survey) addMembers() {
	for _, known := range slices.Clone(sv.Nodes) {
		if known.Status == nil {
			continue
		}
		for _, m := range slices.Concat(known.Status.Cluster.Voters, known.Status.Cluster.Learners) {
			if sv.Node(m) == nil {
				sv.Nodes = append(sv.Nodes, health.Node{ID: m, Err: errors.New("no node knows the address of this member")})
			}
		}
	}
}
