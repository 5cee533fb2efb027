package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
)

// Up installs whatever is missing, changes settings that differ from the inventory, starts all servers, and waits
// until the cluster accepts appends. It does not upgrade programs; see [Cluster.Upgrade].
//
// A new cluster starts only if all machines can be reached. If some machines of an existing cluster are unreachable, Up
// starts the others, and then returns an error.
func (c *Cluster) Up(ctx context.Context) error {
	if err := c.lock(ctx); err != nil {
		return err
	}
	if err := c.planCredentials(); err != nil {
		return err
	}
	// If any machine needs binaries, check early that they exist locally.
	for _, n := range c.choose(reachable) {
		if n.build == "" && !n.packaged {
			if _, err := c.local(); err != nil {
				return err // once, not for each machine
			}
		}
	}
	if err := c.reloadCredentials(ctx); err != nil {
		return err
	}
	isSetUp := func(n *node) bool { return reachable(n) && n.settings != nil }
	if err := c.startStopped(ctx, c.choose(isSetUp), nil); err != nil {
		return err
	}
	bootstrapped, err := c.bootstrapped(ctx)
	if err != nil {
		return err
	}
	if !bootstrapped {
		return c.bootstrap(ctx)
	}
	isMember := func(n *node) bool { return isSetUp(n) && !n.waiting }
	members := c.choose(isMember)
	// Apply changed settings with a rolling restart.
	if err := c.roll(ctx, members, nil); err != nil {
		return err
	}
	problems := []error{c.unreachable()}
	for _, n := range c.choose(func(n *node) bool { return reachable(n) && !isMember(n) }) {
		problems = append(problems, n.notMember())
	}
	return errors.Join(append(problems, c.waitReady(ctx, members))...)
}

// bootstrapped reports whether the running servers have already formed a cluster. If so, it also records which nodes
// are members and which are waiting to join. It asks every server, because a waiting one knows nothing of the cluster.
func (c *Cluster) bootstrapped(ctx context.Context) (bool, error) {
	var bootstrapped atomic.Bool
	err := c.each(c.choose(running), func(n *node) error {
		v, err := c.fetchStatusFrom(ctx, n)
		if err != nil {
			return err
		}
		if n.member = v.bootstrapped(); n.member {
			bootstrapped.Store(true)
		}
		n.waiting = !n.member
		return nil
	})
	if bootstrapped.Load() {
		return true, nil // one member is proof enough, so errors from other servers do not matter
	}
	// There is no cluster yet, so no node is waiting to join one.
	for _, n := range c.nodes {
		n.waiting = false
	}
	return false, err
}

// notMember returns an error that says how the node becomes a member of the cluster.
func (n *node) notMember() error {
	return fmt.Errorf("%v is not part of the cluster: run \"zue-deploy add %d\", "+
		"or \"zue-deploy replace %d\" if the machine takes the place of another one", n, n.ID, n.ID)
}

// bootstrap forms a new cluster from all nodes of the inventory, and waits until it accepts appends.
func (c *Cluster) bootstrap(ctx context.Context) error {
	if err := c.unreachable(); err != nil {
		return fmt.Errorf("the first start needs all machines: %w", err)
	}
	if joined := c.choose((*node).joined); len(joined) > 0 {
		return fmt.Errorf("%v was a member of a cluster, but no machine has that cluster's log: "+
			"mount the data volumes, or restore a backup. "+
			"To start an empty cluster instead, run \"zue-deploy down\", and delete %s on all machines",
			joined[0], settingsPath)
	}
	initialVoters, err := c.inv.bootstrapConf()
	if err != nil {
		return err
	}
	err = c.each(c.nodes, func(n *node) error {
		// Configure and start the server. It joins no existing cluster (false), and keeps its binaries (nil).
		return c.update(ctx, n, false, initialVoters, nil)
	})
	if err != nil {
		return err
	}
	return c.waitReady(ctx, c.nodes)
}

// startStopped updates and starts those members whose servers are stopped, in parallel. Unless b is nil, they get the
// binaries of b.
func (c *Cluster) startStopped(ctx context.Context, members []*node, b *build) error {
	return c.each(members, func(n *node) error {
		if err := n.checkActive(ctx); err != nil || n.active {
			return err
		}
		return c.update(ctx, n, n.joined(), nil, b)
	})
}

// Plan reports what [Cluster.Up] and [Cluster.Upgrade] would change, and changes nothing.
func (c *Cluster) Plan(ctx context.Context) error {
	if err := c.planCredentials(); err != nil {
		return err
	}
	bootstrapped, err := c.bootstrapped(ctx)
	if err != nil {
		return err
	}
	initialVoters, err := c.inv.bootstrapConf()
	if err != nil {
		return err
	}
	local, err := c.local()
	if err != nil {
		return err
	}
	for _, n := range c.choose(reachable) {
		conf := initialVoters
		if n.settings != nil {
			conf = nil // a machine that is already set up keeps its cluster.conf
		} else if bootstrapped {
			c.event(n, "differs", "not part of the cluster: \"zue-deploy add %d\" adds it", n.ID)
			continue
		}
		if err := c.planNode(n, conf, local); err != nil {
			return err
		}
	}
	return c.unreachable()
}

// planNode reports, as events, how one machine differs from the inventory and from the local binaries.
func (c *Cluster) planNode(n *node, initialVoters []byte, local *build) error {
	ch, err := c.planChange(n, n.joined(), initialVoters, local)
	if err != nil {
		return err
	}
	switch {
	case ch.build != nil && n.build == "":
		c.event(n, "differs", "install build %s", local.id)
	case ch.build != nil:
		c.event(n, "differs", "upgrade from build %s to %s, with \"zue-deploy upgrade\"", n.build, local.id)
	}
	for _, f := range ch.files {
		lines, err := n.difference(f)
		if err != nil {
			return err
		}
		for _, line := range lines {
			c.event(n, "differs", "%s", line)
		}
	}
	if !n.active {
		c.event(n, "differs", "start the server")
	} else if ch.empty() {
		c.event(n, "same", "nothing to change")
	}
	return nil
}
