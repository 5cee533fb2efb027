package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/zue-log/zue/replication/core"
)

// Upgrade installs new binaries on all machines with a rolling restart, so that the cluster keeps accepting appends.
// buildID selects binaries that are already on a machine, for example to roll back, or is "" for the local binaries.
// Upgrade stops at the first problem. If it is repeated, it continues with the remaining nodes.
func (c *Cluster) Upgrade(ctx context.Context, buildID string) error {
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
	if buildID == "" {
		b, err = c.local()
	} else {
		b, err = c.findBuild(buildID)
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
	oldBuilds := map[string]bool{}
	for _, n := range c.nodes {
		if n.packaged {
			return fmt.Errorf("%v has the programs of a Debian package: "+
				"upgrade the package on all machines, and then run \"zue-deploy restart\"", n)
		} else if n.build != b.id {
			oldBuilds[n.build] = true
		}
	}
	if err := c.each(c.nodes, func(n *node) error { return c.upload(ctx, n, b) }); err != nil {
		return err
	}
	if err := c.checkVersions(ctx, b.id); err != nil {
		return err
	}
	for _, old := range sortedKeys(oldBuilds) {
		c.event(nil, "upgrading", "upgrading from build %s to %s; \"zue-deploy upgrade --to %s\" goes back",
			old, b.id, old)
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
	// Tell the operator if the format level (like Kafka's metadata.version) can now be raised.
	return c.suggestLevel(ctx)
}

// Restart does a rolling restart of the given nodes, or of all nodes if ids is empty. Those that are stopped are
// started.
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
	// This call sets n.waiting on the nodes. Its error is ignored, because the caller is about to restart the servers,
	// which may fix one that does not respond.
	_, _ = c.bootstrapped(ctx)
	for _, n := range nodes {
		if n.settings == nil {
			return fmt.Errorf("%v is not set up yet: run \"zue-deploy up\"", n)
		} else if n.waiting {
			return n.notMember()
		}
	}
	return nil
}

// roll brings the nodes' configuration up to date, and installs build b unless it is nil. It does a rolling restart of
// only those servers for which something changes.
func (c *Cluster) roll(ctx context.Context, nodes []*node, b *build) error {
	changes := map[*node]change{}
	var changed []*node
	for _, n := range nodes {
		ch, err := c.planChange(n, n.joined(), nil, b)
		if err != nil {
			return err
		}
		switch {
		case ch.empty():
			continue
		case !c.canConnect(n):
			// Outdated credentials cut this node off. Update it first, because the quorum may need it while others
			// restart.
			changed = slices.Insert(changed, 0, n)
		default:
			changed = append(changed, n)
		}
		changes[n] = ch
	}
	return c.oneByOne(ctx, changed, func(n *node) error { return c.apply(ctx, n, changes[n]) })
}

// oneByOne calls restart for one node at a time, stopped servers first and the leader last. Before it restarts a
// running server, it waits until the cluster can continue without that server, and transfers the leadership away.
func (c *Cluster) oneByOne(ctx context.Context, nodes []*node, restart func(n *node) error) error {
	for left := slices.Clone(nodes); len(left) > 0; {
		if err := c.each(left, func(n *node) error { return n.checkActive(ctx) }); err != nil {
			return err
		}
		next := slices.IndexFunc(left, func(n *node) bool { return !n.active })
		if next < 0 && len(c.nodes) > 1 {
			var err error
			if next, err = c.prepareNextStop(ctx, left); err != nil {
				return err
			}
		}
		next = max(next, 0) // still -1 if the cluster has only one node, and it is running
		if err := restart(left[next]); err != nil {
			return err
		}
		left = slices.Delete(left, next, next+1)
	}
	return nil
}

// prepareNextStop picks the next node of a rolling restart, and returns its index in nodes. It waits until the node can
// be stopped safely, and transfers the leadership away if the node is the leader.
func (c *Cluster) prepareNextStop(ctx context.Context, nodes []*node) (int, error) {
	v, err := c.fetchStatus(ctx)
	if err != nil {
		return 0, err
	}
	leads := func(n *node) bool { return v.Leader != nil && v.Leader.Cluster.Node == uint16(n.ID) }
	// An out-of-sync follower goes first: the restart may fix it, and until then the cluster needs all healthy nodes.
	next := slices.IndexFunc(nodes, func(n *node) bool { return !leads(n) && v.Unready(uint16(n.ID)) != "" })
	if next < 0 {
		next = max(0, slices.IndexFunc(nodes, func(n *node) bool { return !leads(n) }))
	}
	n := nodes[next]
	if leads(n) && v.leadsOnlyStandbys() {
		return next, nil // like a single server, it has no successor, because standbys never lead
	}
	if err := c.waitStoppable(ctx, n); err != nil {
		return 0, err
	}
	if leads(n) {
		// The target 0 lets the leader choose its successor.
		if _, err := c.runOnAny(ctx, n, "cluster transfer", "0"); err != nil {
			return 0, err
		}
		c.event(n, "transferred", "leads no longer")
	}
	return next, nil
}

// waitStoppable waits until the cluster can continue without n, according to "zue-client cluster can-stop".
func (c *Cluster) waitStoppable(ctx context.Context, n *node) error {
	return c.wait(ctx, fmt.Sprintf("%v cannot be stopped", n), func() (string, error) {
		return reasonsNotToStop(c.runOnAny(ctx, n, "cluster can-stop", fmt.Sprint(n.ID), "--json"))
	})
}

// reasonsNotToStop interprets the output and the error of "zue-client cluster can-stop --json". It returns "" and nil
// only if the output says explicitly that the node can be stopped.
func reasonsNotToStop(output string, commandErr error) (string, error) {
	var response struct {
		CanStop bool     `json:"can_stop"`
		Reasons []string `json:"reasons"`
	}
	err := json.Unmarshal([]byte(output), &response)
	switch {
	case err == nil && response.CanStop:
		return "", nil
	case err == nil && len(response.Reasons) > 0:
		return strings.Join(response.Reasons, "; "), nil
	case commandErr != nil:
		return "", commandErr
	}
	return "", fmt.Errorf(`unexpected output of "zue-client cluster can-stop": %q`, output)
}
