package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/zue-log/zue/replication/core"
)

// Upgrade installs a build on all machines, and restarts the servers one after the other, so that the cluster accepts
// appends all the time. to is a build that a machine has, such as the one before; "" means the programs of this
// computer. Upgrade stops at the first problem. If it is repeated, it continues with the remaining nodes.
func (c *Cluster) Upgrade(ctx context.Context, to string) error {
	if err := c.lock(ctx); err != nil {
		return err
	}
	if err := c.planCredentials(); err != nil {
		return err
	}
	if err := c.unreachable(); err != nil {
		return fmt.Errorf("an upgrade needs all machines: %w", err)
	}
	var b *build
	var err error
	if to == "" {
		b, err = c.local()
	} else {
		b, err = c.findBuild(to)
	}
	if err != nil {
		return err
	}
	if err := c.reloadCredentials(ctx); err != nil {
		return err
	}
	if err := c.checkMembers(ctx, c.nodes); err != nil {
		return err
	}
	before := map[string]bool{}
	for _, n := range c.nodes {
		if n.packaged {
			return fmt.Errorf("%v has the programs of a Debian package: upgrade the package on all machines, and then run \"zue-deploy restart\"", n)
		} else if n.build != b.id {
			before[n.build] = true
		}
	}
	if err := c.each(c.nodes, func(n *node) error { return c.upload(ctx, n, b) }); err != nil {
		return err
	}
	if err := c.checkVersions(ctx, b.id); err != nil {
		return err
	}
	for _, old := range sortedKeys(before) {
		c.event(nil, "upgrading", "upgrading from build %s to %s; \"zue-deploy upgrade --to %s\" goes back", old, b.id, old)
	}
	if err := c.startStopped(ctx, c.nodes, b); err != nil {
		return err
	}
	if err := c.roll(ctx, c.nodes, b); err != nil {
		return err
	}
	if err := c.waitReady(ctx, c.nodes); err != nil {
		return err
	}
	return c.suggestLevel(ctx)
}

// Restart restarts these servers, one after the other, and starts stopped servers. Without ids, it restarts all servers.
func (c *Cluster) Restart(ctx context.Context, ids []core.NodeID) error {
	if err := c.lock(ctx); err != nil {
		return err
	}
	nodes := c.nodes
	if len(ids) > 0 {
		nodes = nil
		for _, id := range ids {
			n, err := c.find(id)
			if err != nil {
				return err
			}
			nodes = append(nodes, n)
		}
	} else if err := c.unreachable(); err != nil {
		return err
	}
	if err := c.checkMembers(ctx, nodes); err != nil {
		return err
	}
	err := c.oneByOne(ctx, nodes, func(n *node) error { return c.restart(ctx, n, true) })
	if err != nil {
		return err
	}
	return c.waitReady(ctx, nodes)
}

// checkMembers returns an error if one of these nodes is not set up, or waits to join the cluster.
func (c *Cluster) checkMembers(ctx context.Context, nodes []*node) error {
	_, _ = c.bootstrapped(ctx) // servers that do not answer may need the restart
	for _, n := range nodes {
		if n.settings == nil {
			return fmt.Errorf("%v is not set up yet: run \"zue-deploy up\"", n)
		} else if n.waiting {
			return n.notMember()
		}
	}
	return nil
}

// roll makes all changes that these nodes need, to the build b if it is not nil, and restarts only the servers that
// change.
func (c *Cluster) roll(ctx context.Context, nodes []*node, b *build) error {
	changes := map[*node]change{}
	var changed []*node
	for _, n := range nodes {
		ch, err := c.compare(n, n.joined(), nil, b)
		if err != nil {
			return err
		}
		switch {
		case ch.empty():
			continue
		case !c.connected(n):
			changed = slices.Insert(changed, 0, n) // the others may need it before they can be stopped
		default:
			changed = append(changed, n)
		}
		changes[n] = ch
	}
	return c.oneByOne(ctx, changed, func(n *node) error { return c.apply(ctx, n, changes[n]) })
}

// oneByOne calls restart for one node after the other. It begins with stopped servers, and ends with the leader. Before it
// restarts a server, it waits until the other nodes can go on without it, and transfers leadership away.
func (c *Cluster) oneByOne(ctx context.Context, nodes []*node, restart func(n *node) error) error {
	for left := slices.Clone(nodes); len(left) > 0; {
		if err := c.each(left, func(n *node) error { return n.checkActive(ctx) }); err != nil {
			return err
		}
		next := slices.IndexFunc(left, func(n *node) bool { return !n.active })
		if next < 0 && len(c.nodes) > 1 {
			var err error
			if next, err = c.release(ctx, left); err != nil {
				return err
			}
		}
		next = max(next, 0)
		if err := restart(left[next]); err != nil {
			return err
		}
		left = slices.Delete(left, next, next+1)
	}
	return nil
}

// release selects one of these nodes, and prepares the cluster for its stop. It returns its index.
func (c *Cluster) release(ctx context.Context, nodes []*node) (int, error) {
	v, err := c.look(ctx)
	if err != nil {
		return 0, err
	}
	leads := func(n *node) bool { return v.Leader != nil && v.Leader.Cluster.Node == uint16(n.ID) }
	// A follower that is not in sync is the first: the restart may repair it, and until then the cluster needs all healthy nodes.
	next := slices.IndexFunc(nodes, func(n *node) bool { return !leads(n) && v.Unready(uint16(n.ID)) != "" })
	if next < 0 {
		next = max(0, slices.IndexFunc(nodes, func(n *node) bool { return !leads(n) }))
	}
	n := nodes[next]
	if err := c.waitStoppable(ctx, n); err != nil {
		return 0, err
	}
	if leads(n) {
		if _, err := c.ask(ctx, n, "cluster transfer", "0"); err != nil {
			return 0, err
		}
		c.event(n, "transferred", "leads no longer")
	}
	return next, nil
}

// waitStoppable waits until the other nodes can go on without this one.
func (c *Cluster) waitStoppable(ctx context.Context, n *node) error {
	return c.wait(ctx, fmt.Sprintf("%v cannot be stopped", n), func() (string, error) {
		out, err := c.ask(ctx, n, "cluster can-stop", fmt.Sprint(n.ID), "--json")
		var answer struct {
			CanStop bool     `json:"can_stop"`
			Reasons []string `json:"reasons"`
		}
		if json.Unmarshal([]byte(out), &answer) != nil { // it has not answered
			return "", err
		}
		if answer.CanStop {
			return "", nil
		}
		return strings.Join(answer.Reasons, "; "), nil
	})
}
