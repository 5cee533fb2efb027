package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tools/deploy/internal/machine"
)

const (
	// pollInterval is how often zue-deploy checks the cluster's status while it waits for a change.
	pollInterval = 250 * time.Millisecond
	// progressDelay is how long a step may take before zue-deploy starts to print progress messages for it.
	progressDelay = 3 * time.Second
)

// runOnAny runs a zue-client command, such as "cluster remove", on any machine with a running server, and returns its
// output. If the ssh connection is lost, it tries the next machine.
//
// It prefers the cluster's members. leastPreferred, which may be nil, is tried after the other members, for example
// because it is about to be stopped. Nodes that wait to join or have outdated credentials come last of all, because
// they know only themselves.
func (c *Cluster) runOnAny(ctx context.Context, leastPreferred *node, command string, args ...string) (string, error) {
	member := func(n *node) bool { return running(n) && !n.waiting && c.canConnect(n) }
	nodes := slices.Concat(
		c.choose(func(n *node) bool { return member(n) && n != leastPreferred }),
		c.choose(func(n *node) bool { return member(n) && n == leastPreferred }),
		c.choose(func(n *node) bool { return running(n) && !member(n) }))
	err := errors.New("no server is running: start the cluster with \"zue-deploy up\"")
	for i, n := range nodes {
		// Give the client the other nodes' addresses too.
		line := slices.Clone(args)
		for _, other := range slices.Concat(nodes[i+1:], nodes[:i]) {
			line = append(line, "--nodes", other.Address)
		}
		var out string
		out, err = c.runClient(ctx, n, command, line...)
		var failed *machine.CommandError
		if err == nil || ctx.Err() != nil || errors.As(err, &failed) && failed.Exited {
			return out, err
		}
	}
	return "", err
}

// runClient runs a zue-client command on the node's machine, against the server there, and returns its output.
func (c *Cluster) runClient(ctx context.Context, n *node, command string, args ...string) (string, error) {
	line := slices.Concat([]string{clientPath}, strings.Fields(command), []string{"--nodes", n.Address}, args)
	// The client uses TLS for all nodes or for none. So while TLS is optional, use it only if every node supports it.
	plain := func(other *node) bool { return deployed(other) && other.installed.tls == tlsOff }
	if n.installed.tls == tlsRequired || n.installed.tls == tlsOptional && !slices.ContainsFunc(c.nodes, plain) {
		line = append(line, "--tls-ca", caPath)
	}
	// Authenticate with the cluster secret, unless it is too short to serve as a key. Do so even if this node has no
	// users yet, because the first user may be replicated to it at any moment.
	if len(n.installed.secret) > 0 && !n.installed.hasShortSecret() {
		line = append(line, "--key-file", secretPath)
	}
	return n.machine.Run(ctx, line...)
}

// view is a snapshot of the status of all nodes, as reported by "zue-client status".
type view struct{ health.Cluster }

// fetchStatus returns the status of all nodes, by running "zue-client status" on any machine with a running server.
func (c *Cluster) fetchStatus(ctx context.Context) (*view, error) {
	return parseView(c.runOnAny(ctx, nil, "status", "--json"))
}

// fetchStatusFrom returns the status of all nodes that the server of n knows about.
func (c *Cluster) fetchStatusFrom(ctx context.Context, n *node) (*view, error) {
	return parseView(c.runClient(ctx, n, "status", "--json"))
}

// parseView parses the output of "zue-client status --json", unless the command has failed with err.
func parseView(out string, err error) (*view, error) {
	if err != nil {
		return nil, err
	}
	var printed struct {
		Nodes []struct {
			Node   uint16
			Status *api.Status // nil if the node does not respond
			Error  string
		}
	}
	if err := json.Unmarshal([]byte(out), &printed); err != nil {
		return nil, fmt.Errorf("read the output of zue-client status: %w", err)
	}
	var nodes []health.Node
	for _, n := range printed.Nodes {
		node := health.Node{ID: n.Node, Status: n.Status}
		if n.Status == nil {
			node.Err = errors.New(n.Error)
		}
		nodes = append(nodes, node)
	}
	return &view{health.NewCluster(nodes)}, nil
}

// bootstrapped reports whether any of the responding nodes is or was a member of a cluster.
func (v *view) bootstrapped() bool {
	return slices.ContainsFunc(v.Nodes, func(n health.Node) bool {
		return n.Status != nil && n.Status.Role != api.RoleWaiting
	})
}

// leadsOnlyStandbys reports whether the cluster has a leader, and all other nodes are standbys.
func (v *view) leadsOnlyStandbys() bool {
	return v.Leader != nil && len(v.Standbys()) > 0 && len(v.Nodes) == len(v.Standbys())+1
}

// waitReady waits until the cluster accepts appends and these nodes are in sync.
func (c *Cluster) waitReady(ctx context.Context, nodes []*node) error {
	var ids []uint16
	for _, n := range nodes {
		ids = append(ids, uint16(n.ID))
	}
	var leader *api.Status
	err := c.wait(ctx, "the cluster is not ready", func() (string, error) {
		v, err := c.fetchStatus(ctx)
		if err != nil {
			return err.Error(), nil // a server may still be starting
		}
		leader = v.Leader
		return v.Unready(ids...), nil
	})
	if err != nil {
		return err
	}
	if leader.Role == api.RoleAlone {
		c.event(nil, "ready", "the server accepts appends")
	} else {
		c.event(nil, "ready", "the cluster accepts appends: node %d leads, %s",
			leader.Cluster.Node, health.VotersInSync(leader.Cluster.InSync, len(leader.Cluster.Voters)))
	}
	return nil
}

// wait polls check, which returns a reason to keep waiting, until that reason is "". It fails if check returns an
// error, if the connection to a running server's machine is lost, or after Options.Timeout. errorPrefix says what was
// not achieved, for example "the cluster is not ready".
func (c *Cluster) wait(ctx context.Context, errorPrefix string, check func() (reason string, err error)) error {
	start := time.Now()
	nextMessageAt := start.Add(progressDelay)
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()
	for {
		reason, err := check()
		if reason == "" || err != nil {
			return err
		}
		for _, n := range c.choose(running) {
			select {
			case <-n.machine.Lost():
				return fmt.Errorf("%s: %s; %v: the connection to the machine was lost", errorPrefix, reason, n)
			default:
			}
		}
		if now := time.Now(); now.Sub(start) > c.opts.Timeout {
			return fmt.Errorf("%s after %v: %s. Correct this, and run the command again", errorPrefix, c.opts.Timeout, reason)
		} else if now.After(nextMessageAt) {
			// Print the reason at growing intervals.
			c.event(nil, "waiting", "waiting: %s", reason)
			nextMessageAt = now.Add(2 * now.Sub(start))
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return fmt.Errorf("%s: %s: %w", errorPrefix, reason, context.Cause(ctx))
		}
	}
}
