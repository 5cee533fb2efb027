// Package cluster installs, starts, changes and upgrades a Zue cluster whose machines an [Inventory] lists.
//
// Each operation compares the machines with the desired state and changes what differs, so it can be repeated after a
// failure. Files are first staged, that is uploaded under temporary names, and take effect only while the server is
// stopped. A running server therefore always uses the binaries and settings that are on its machine, and an interrupted
// operation leaves no state to remember. The exceptions are secrets and certificates, which a running server reloads.
//
// A build is one version of the zue-server and zue-client binaries, identified by their hash. The package queries and
// changes the running cluster by running zue-client on its machines over ssh.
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

// Event is a progress message about one step of a deployment, such as an upload or a restart.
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

// Cluster holds ssh connections to the machines of a cluster, and runs deployment operations on them, one at a time.
// The caller must call [Cluster.Close].
type Cluster struct {
	inv      *Inventory
	opts     Options
	nodes    []*node
	local    func() (*build, error) // returns the build in Inventory.Programs
	reportMu sync.Mutex             // serializes the calls of opts.Report
}

// node combines a node's entry in the inventory with the ssh connection to its machine and the state found there.
type node struct {
	Node
	machine *machine.Machine // nil if it cannot be reached
	err     error            // why the machine could not be reached or inspected

	state
	desired credentials // the credentials that the node should have; set by [Cluster.planCredentials]
}

func (n *node) String() string { return fmt.Sprintf("node %d", n.ID) }

// Connect connects to all machines, and reads their state. It does not fail if some cannot be reached.
func Connect(ctx context.Context, inv *Inventory, auth *machine.Auth, opts Options) *Cluster {
	c := &Cluster{
		inv:   inv,
		opts:  opts,
		local: sync.OnceValues(func() (*build, error) { return localBuild(inv.Programs) }),
	}
	for _, n := range inv.Nodes {
		c.nodes = append(c.nodes, &node{Node: n})
	}
	// Each node keeps its own error in n.err.
	_ = c.each(c.nodes, func(n *node) error {
		if n.machine, n.err = machine.Dial(ctx, auth, n.String(), n.Route...); n.err == nil {
			n.err = n.inspect(ctx)
		}
		return nil
	})
	return c
}

// lockScript takes a machine's deployment lock, and holds it until its standard input ends or is silent for 15 seconds.
// It waits up to 3 seconds for the lock, because the operator's previous command may still be releasing it.
const lockScript = `exec 9>/run/zue-deploy.lock
flock --wait 3 9 || { echo "another zue-deploy is changing the cluster: wait until it has finished, or for 15 s if it has lost its connection" >&2; exit 1; }
echo locked
while read -t 15; do :; done`

// lock keeps other operators from changing the cluster until [Cluster.Close], or until the connections are lost. Then
// it reads the state of the machines again, which another operator may have changed.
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

// event passes a progress message about node n to Options.Report. n is nil if the message concerns the whole cluster.
func (c *Cluster) event(n *node, kind, format string, args ...any) {
	e := Event{Time: time.Now(), Event: kind, Message: fmt.Sprintf(format, args...)}
	if n != nil {
		e.Node = n.ID
	}
	c.reportMu.Lock()
	defer c.reportMu.Unlock()
	c.opts.Report(e)
}

// progress prints progress messages during a slow step on node n, until stop is called. It periodically calls describe
// for the message, and skips empty ones.
func (c *Cluster) progress(n *node, describe func() string) (stop func()) {
	return program.Repeat(progressDelay, func() {
		if text := describe(); text != "" {
			c.event(n, "progress", "%s", text)
		}
	})
}

// each runs the callback for all the given nodes in parallel, and joins the errors.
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

// reachable reports whether the node's machine could be reached and inspected over ssh.
func reachable(n *node) bool { return n.err == nil }

// running reports whether the node's machine is reachable and its server is running.
func running(n *node) bool { return n.err == nil && n.active }

// unreachable returns an error with all machines that cannot be reached, or nil.
func (c *Cluster) unreachable() error {
	var errs []error
	for _, n := range c.nodes {
		errs = append(errs, n.err)
	}
	return errors.Join(errs...)
}

// find returns the node with the given id. If its machine is unreachable, find returns both the node and an error.
func (c *Cluster) find(id core.NodeID) (*node, error) {
	for _, n := range c.nodes {
		if n.ID == id {
			return n, n.err
		}
	}
	return nil, fmt.Errorf("node %d is not in the inventory", id)
}
