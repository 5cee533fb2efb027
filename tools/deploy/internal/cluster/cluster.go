// Package cluster installs, starts, changes and upgrades a Zue cluster whose machines an [Inventory] lists.
//
// Each operation compares the machines with the wanted state and changes what differs, so it can be repeated after a
// failure. A machine's files change only while its server is stopped. So a running server always has the programs and
// settings that are on its machine, and an interrupted operation leaves nothing to remember. Only secrets and
// certificates change while it runs, because it reloads them.
package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/tools/deploy/internal/machine"
)

// Event is a step of an operation.
type Event struct {
	Time    time.Time   `json:"time"`
	Node    core.NodeID `json:"node,omitempty"` // 0: the cluster
	Event   string      `json:"event"`          // the kind, such as "started"
	Message string      `json:"message"`
}

// Options configures a [Cluster].
type Options struct {
	// Timeout is the longest wait for the cluster in one step, for example until all nodes are in sync.
	Timeout time.Duration
	// Report is called for each event, by one goroutine at a time.
	Report func(Event)
}

// Cluster is a connection to the machines of a cluster. It does one operation at a time. [Cluster.Close] must be
// called.
type Cluster struct {
	inv    *Inventory
	opts   Options
	nodes  []*node
	local  func() (*build, error) // returns the build in Inventory.Programs
	report sync.Mutex
}

// node is a node with the state of its machine.
type node struct {
	Node
	machine *machine.Machine // nil if it cannot be reached
	err     error            // why

	state
	wants credentials // set by [Cluster.planCredentials]
}

func (n *node) String() string { return fmt.Sprintf("node %d", n.ID) }

// Connect connects to all machines, and reads their state. It does not fail if some cannot be reached.
func Connect(ctx context.Context, inv *Inventory, login *machine.Login, opts Options) *Cluster {
	c := &Cluster{inv: inv, opts: opts, local: sync.OnceValues(func() (*build, error) { return localBuild(inv.Programs) })}
	for _, n := range inv.Nodes {
		c.nodes = append(c.nodes, &node{Node: n})
	}
	_ = c.each(c.nodes, func(n *node) error {
		if n.machine, n.err = machine.Dial(ctx, login, n.String(), n.Route...); n.err == nil {
			n.err = n.inspect(ctx)
		}
		return nil
	})
	return c
}

// lockScript holds a lock while it gets lines. The operator's last command may need a moment to release it.
const lockScript = `exec 9>/run/zue-deploy.lock
flock --wait 3 9 || { echo "another zue-deploy is changing the cluster: wait until it has finished, or for 15 s if it has lost its connection" >&2; exit 1; }
echo locked
while read -t 15; do :; done`

// lock keeps other operators from changing the cluster until [Cluster.Close], or until the connections are lost. Then it
// reads the state of the machines again, which another operator may have changed.
func (c *Cluster) lock(ctx context.Context) error {
	return c.each(c.choose(reachable), func(n *node) error {
		_, err := n.machine.Hold(ctx, "bash", "-c", lockScript)
		if failed := new(machine.CommandError); errors.As(err, &failed) {
			failed.Command = "lock the machine" // shorter than the script
		}
		if err != nil {
			return err
		}
		return n.inspect(ctx)
	})
}

// Close ends the connections.
func (c *Cluster) Close() {
	for _, n := range c.nodes {
		if n.machine != nil {
			n.machine.Close()
		}
	}
}

// event reports an event; n is nil if it concerns the cluster.
func (c *Cluster) event(n *node, kind, format string, args ...any) {
	e := Event{Time: time.Now(), Event: kind, Message: fmt.Sprintf(format, args...)}
	if n != nil {
		e.Node = n.ID
	}
	c.report.Lock()
	defer c.report.Unlock()
	c.opts.Report(e)
}

// progress reports the state of a long step at intervals, unless it is "", until stop is called.
func (c *Cluster) progress(n *node, state func() string) (stop func()) {
	return program.Repeat(patience, func() {
		if text := state(); text != "" {
			c.event(n, "progress", "%s", text)
		}
	})
}

// each calls do for several nodes at the same time, and joins the errors.
func (c *Cluster) each(nodes []*node, do func(n *node) error) error {
	errs := make([]error, len(nodes))
	var tasks sync.WaitGroup
	for i, n := range nodes {
		tasks.Go(func() { errs[i] = do(n) })
	}
	tasks.Wait()
	return errors.Join(errs...)
}

// choose returns the nodes for which ok is true.
func (c *Cluster) choose(ok func(n *node) bool) (nodes []*node) {
	for _, n := range c.nodes {
		if ok(n) {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

func reachable(n *node) bool { return n.err == nil }
func running(n *node) bool   { return n.err == nil && n.active }

// unreachable returns an error with all machines that cannot be reached, or nil.
func (c *Cluster) unreachable() error {
	var errs []error
	for _, n := range c.nodes {
		errs = append(errs, n.err)
	}
	return errors.Join(errs...)
}

// find returns a node of the inventory, whose machine can be reached.
func (c *Cluster) find(id core.NodeID) (*node, error) {
	for _, n := range c.nodes {
		if n.ID == id {
			return n, n.err
		}
	}
	return nil, fmt.Errorf("node %d is not in the inventory", id)
}
