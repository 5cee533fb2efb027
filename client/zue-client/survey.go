package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
)

// surveyTimeout limits how long status waits for each node that the user did not name. A shorter --timeout wins.
const surveyTimeout = 2 * time.Second

// nodeView is a node with its own status.
type nodeView struct {
	node    uint16
	address string // "" if unknown
	status  *client.Status
	err     error // why there is no status
}

// survey holds the statuses of all nodes of a cluster.
type survey struct {
	nodes  []nodeView     // ascending
	leader *client.Status // status of the leader; nil if no leader answers
}

// errNoCluster means that a server is not a node of a cluster.
var errNoCluster = errors.New("this server is not part of a cluster")

// survey gets the status of s, and of all nodes of its cluster. It fails only if s does not answer, or with
// errNoCluster and the status of s.
func (a *app) survey(ctx context.Context, s server) (*survey, client.Status, error) {
	sv, asked, err := a.surveyAny(ctx, s)
	if err == nil && asked.Role == roleAlone {
		return nil, asked, fmt.Errorf("%s: %w", asked.Address, errNoCluster)
	}
	return sv, asked, err
}

// surveyAny is like survey, but also accepts a single server, which leads a cluster of one node.
func (a *app) surveyAny(ctx context.Context, s server) (*survey, client.Status, error) {
	var asked client.Status
	err := a.withClient(ctx, s, s.reading(), func(ctx context.Context, c *client.Client) (err error) {
		asked, err = c.Status(ctx)
		return err
	})
	if err != nil {
		return nil, asked, err
	}
	if asked.Cluster == nil {
		return nil, asked, fmt.Errorf("%s: %w", asked.Address, errNoCluster)
	}
	sv := &survey{nodes: []nodeView{{node: asked.Cluster.Node, address: cmp.Or(asked.Cluster.Address, asked.Address), status: &asked}}}
	for a.discover(ctx, sv) { // each status may name more nodes
	}
	sv.addMembers()
	slices.SortFunc(sv.nodes, func(x, y nodeView) int { return cmp.Compare(x.node, y.node) })
	for i := range sv.nodes {
		st := sv.nodes[i].status
		if st != nil && (st.Role == roleLeader || st.Role == roleAlone) && (sv.leader == nil || st.Cluster.Term > sv.leader.Cluster.Term) {
			sv.leader = st
		}
	}
	return sv, asked, nil
}

// Roles in the status of a node.
const (
	roleAlone   = "standalone" // the only node of its cluster
	roleLeader  = "leader"
	roleJoining = "joining"
	roleWaiting = "waiting"
	roleRemoved = "removed"
)

// view returns the entry of a node, or nil if the survey has none.
func (sv *survey) view(node uint16) *nodeView {
	for i := range sv.nodes {
		if sv.nodes[i].node == node {
			return &sv.nodes[i]
		}
	}
	return nil
}

// replica returns the leader's view of a node, or nil.
func (sv *survey) replica(node uint16) *wire.ReplicaStatus {
	if sv.leader == nil {
		return nil
	}
	var found *wire.ReplicaStatus
	for i := range sv.leader.Cluster.Replicas {
		// If a node has two incarnations, the leader is about to remove the one that is not in sync.
		if r := &sv.leader.Cluster.Replicas[i]; r.Node == node && (found == nil || r.InSync) {
			found = r
		}
	}
	return found
}

// discover gets the statuses of all nodes that are named in the statuses so far, and are not in sv. It reports whether
// there were any.
func (a *app) discover(ctx context.Context, sv *survey) bool {
	var fresh []nodeView
	for _, known := range sv.nodes {
		if known.status == nil {
			continue
		}
		for _, n := range known.status.Cluster.Nodes {
			if sv.view(n.Node) == nil && !slices.ContainsFunc(fresh, func(f nodeView) bool { return f.node == n.Node }) {
				fresh = append(fresh, nodeView{node: n.Node, address: n.Address})
			}
		}
	}
	var wg sync.WaitGroup
	for i := range fresh {
		wg.Go(func() {
			st, err := a.nodeStatus(ctx, &fresh[i])
			if err == nil && st.Role == roleAlone && st.Cluster.ID != sv.nodes[0].status.Cluster.ID {
				st, err = nil, fmt.Errorf("%s: %w", fresh[i].address, errNoCluster)
			}
			fresh[i].status, fresh[i].err = st, err
		})
	}
	wg.Wait()
	sv.nodes = append(sv.nodes, fresh...)
	return len(fresh) > 0
}

// nodeStatus gets the status of a node.
func (a *app) nodeStatus(ctx context.Context, n *nodeView) (*client.Status, error) {
	st, err := a.statusAt(ctx, n.address)
	if err == nil && st.Cluster.Node != n.node {
		return nil, fmt.Errorf("%s is node %d", n.address, st.Cluster.Node)
	}
	return st, err
}

// statusAt gets the status of the server at an address.
func (a *app) statusAt(ctx context.Context, address string) (*client.Status, error) {
	timeout := min(a.timeout, surveyTimeout)
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	o := a.login.options(client.Options{NoRetry: true, DialTimeout: timeout, StallTimeout: timeout})
	c, err := client.Dial(ctx, []string{address}, o)
	if isCode(err, wire.CodeOverloaded) && o.User != "" { // a new node cannot check logins, and tells its status to all
		o.User, o.Password = "", ""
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
	for _, known := range slices.Clone(sv.nodes) {
		if known.status == nil {
			continue
		}
		for _, m := range slices.Concat(known.status.Cluster.Voters, known.status.Cluster.Learners) {
			if sv.view(m) == nil {
				sv.nodes = append(sv.nodes, nodeView{node: m, err: errors.New("no node knows the address of this member")})
			}
		}
	}
}

// warnings returns the problems that an operator should look at: the warnings of all nodes, with identical ones merged,
// and problems between nodes.
func (sv *survey) warnings() []string {
	var out []string
	add := func(format string, args ...any) {
		if w := printable(fmt.Sprintf(format, args...)); !slices.Contains(out, w) {
			out = append(out, w)
		}
	}
	id := ""
	from := map[string][]string{} // nodes by their warnings
	for _, n := range sv.nodes {
		if n.err == nil {
			for _, w := range n.status.Warnings {
				from[w] = append(from[w], fmt.Sprint(n.node))
			}
		}
	}
	for _, n := range sv.nodes {
		if n.err != nil {
			add("%s", noAnswer(&n))
			continue
		}
		if n.status.Failed != "" {
			add("%s", failed(&n))
		}
		for _, w := range n.status.Warnings {
			if nodes := from[w]; len(nodes) > 1 {
				add("nodes %s: %s", strings.Join(nodes, ", "), w) // once
			} else {
				add("node %d: %s", n.node, w)
			}
		}
		if other := n.status.Cluster.ID; other != "" {
			if id != "" && other != id {
				add("node %d belongs to cluster %s, other nodes to %s: check its data directory", n.node, other, id)
			}
			id = cmp.Or(id, other)
		}
	}
	if alone := len(sv.nodes) == 1 && sv.nodes[0].status != nil && sv.nodes[0].status.Role == roleWaiting; sv.leader == nil && !alone {
		add("no node leads, so appends fail: an election takes a few seconds; if this lasts longer, start more nodes")
	}
	return out
}

// noAnswer and failed describe problems that status and can-stop both report.

func noAnswer(n *nodeView) string {
	cause := n.err.Error()
	if errno := syscall.Errno(0); errors.As(n.err, &errno) {
		cause = errno.Error() // without the address, which the error repeats
	}
	return fmt.Sprintf("node %d does not answer (%s): start it, or check its address", n.node, cause)
}

func failed(n *nodeView) string {
	return fmt.Sprintf("node %d refuses appends (%s): correct the cause and restart it", n.node, n.status.Failed)
}
