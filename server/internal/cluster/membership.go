package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Change calls do with a timeout, if this node is the leader, and converts its error to an [errcode.Error]. It is for
// changes to the cluster itself, such as a leadership transfer, a membership change or a format upgrade.
func (c *Cluster) Change(ctx context.Context, do func(context.Context) error) error {
	if err := c.CheckLeader(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	switch err := do(ctx); {
	case err == nil:
		return nil
	case errors.Is(err, core.ErrNotLeader):
		// Redirect to the new leader. If this node still leads, the error says that it is transferring the leadership.
		return cmp.Or(c.CheckLeader(), error(c.NotLeader(c.opts.Self)))
	case errors.Is(err, core.ErrChanging), errors.Is(err, replication.ErrClaimRefused):
		// Report the reason for these refusals even if the timeout has passed in the meantime.
		return errcode.New(errcode.ChangeRefused, "%v", err)
	case errors.Is(err, replication.ErrStopped), ctx.Err() != nil:
		return errcode.New(errcode.QuorumFailed,
			"this node is stopping or too busy, and may have made the change: retry")
	default:
		return errcode.New(errcode.ChangeRefused, "%v", err)
	}
}

// Transfer makes the node target the leader, or any suitable node if target is 0. It returns the id of that node.
func (c *Cluster) Transfer(ctx context.Context, target core.NodeID) (core.NodeID, error) {
	if target != 0 && target != c.opts.Self && !c.isListed(target) {
		return 0, fmt.Errorf("node %d is not in the cluster", target)
	}
	if l := c.links()[target]; l.lastError != "" {
		return 0, fmt.Errorf("node %d cannot become the leader: there is no connection to it: %s", target, l.lastError)
	}
	return c.node.Transfer(ctx, target)
}

// Remove removes nodes from the cluster.
func (c *Cluster) Remove(ctx context.Context, ids []core.NodeID) error {
	return whenStable(ctx, func() error { return c.node.Remove(ctx, ids...) })
}

// Add lets a new node join, or changes the address of a node. dialedAddress is the address at which the client has
// reached this server. Add fails if the cluster has users, but no strong secret with which to authenticate nodes.
func (c *Cluster) Add(ctx context.Context, n core.Node, dialedAddress string) error {
	ownAddress, err := c.checkNewNode(n, dialedAddress)
	if err = cmp.Or(err, c.opts.Trust()); err != nil {
		return err
	}
	// A wrong address in the member list would take the place of the right one, or of another node's.
	if n.ID != c.opts.Self {
		if err := c.peers.Probe(ctx, uint16(n.ID), n.Address); err != nil {
			return fmt.Errorf("the server at %s cannot join as node %d: %w", n.Address, n.ID, err)
		}
	}
	return whenStable(ctx, func() error { return c.node.AddNode(ctx, n, ownAddress) })
}

// changePoll is the time between two attempts to change the nodes while another change is in progress.
const changePoll = 20 * time.Millisecond

// whenStable calls change, and retries while another membership change is in progress, until ctx ends.
func whenStable(ctx context.Context, change func() error) error {
	for {
		err := change()
		if !errors.Is(err, core.ErrChanging) {
			return err
		}
		select {
		case <-time.After(changePoll):
		case <-ctx.Done():
			return err
		}
	}
}

// checkNewNode checks that a node that is being added and this server can reach each other: either both have loopback
// addresses, or neither has. dialedAddress is the address at which the client has reached this server.
//
// It returns the address at which the new node should reach this server, or "" for the one in the member list. Only the
// replication layer can look that up, because it may be in the middle of changing it.
func (c *Cluster) checkNewNode(n core.Node, dialedAddress string) (ownAddress string, err error) {
	loopback, err := CheckAddress(n.Address)
	if err != nil {
		return "", fmt.Errorf("address %q of node %d: %w", n.Address, n.ID, err)
	}
	if n.ID == c.opts.Self {
		// The request changes this server's own address.
		return n.Address, nil
	}
	ownAddress = c.opts.Announcement.Address // from --advertise
	address := c.address(c.opts.Self)        // the same, or else the one in the member list
	if ownAddress == "" && (address == "" || c.Alone()) {
		// This server advertises no address, so use the one that has worked for the client.
		ownAddress, address = dialedAddress, dialedAddress
	}
	ownLoopback, err := CheckAddress(address)
	switch {
	case err != nil:
		return "", fmt.Errorf(
			"the address of this server, %q: %w; restart it with --advertise <host:port>, or pass leader_address",
			address, err)
	case ownAddress == n.Address:
		return "", fmt.Errorf(
			"%s is the address of node %d, which is this server: "+
				"each node needs a different address and a different number",
			ownAddress, c.opts.Self)
	case ownLoopback && !loopback:
		return "", fmt.Errorf("node %d at %s cannot reach this server at %s: "+
			"name this server by an address that other machines can reach. "+
			"If it accepts only local connections, restart it with --listen 0.0.0.0. "+
			"If its address is another one for other machines, set --advertise",
			n.ID, n.Address, address)
	case !ownLoopback && loopback:
		return "", fmt.Errorf(
			"other machines cannot reach node %d at %s: use an address that all nodes and clients can reach",
			n.ID, n.Address)
	}
	return ownAddress, nil
}

// CheckAddress returns an error if s is not an address at which a node can be reached. loopback reports whether only
// the same machine can reach it.
func CheckAddress(s string) (loopback bool, err error) {
	host, port, err := net.SplitHostPort(s)
	if err != nil || len(s) > wire.MaxAddress || !utf8.ValidString(s) || strings.ContainsAny(host, "/,$ ") {
		return false, errors.New("must be host:port, such as log1.example:9001")
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return false, errors.New("the port must be a number from 1 to 65535")
	}
	ip := net.ParseIP(host)
	if host == "" || ip != nil && ip.IsUnspecified() {
		return false, errors.New("the host must be a name or an address at which other machines can reach it")
	}
	return strings.EqualFold(host, "localhost") || ip != nil && ip.IsLoopback(), nil
}

// Resign hands the leadership to another node before a shutdown, and waits a few election timeouts for the new leader.
// It does nothing on a follower, or on the only voter. Failures are only logged.
func (c *Cluster) Resign(ctx context.Context) {
	conf := c.opts.Conf
	ctx, cancel := context.WithTimeout(ctx, core.SlowStepTimeouts*conf.ElectionTimeout)
	defer cancel()
	st, err := c.node.Status(ctx)
	if err != nil || st.Role != core.RoleLeader || len(st.Voters) < 2 {
		return
	}
	to := c.successor(&st)
	if to == 0 {
		c.opts.Logger.Warn("leadership not transferred: no other node is in sync and connected", "node", c.opts.Self)
		return
	}
	if _, err := c.node.Transfer(ctx, to); err != nil {
		c.opts.Logger.Warn("leadership not transferred", "node", c.opts.Self, "to", to, "err", err)
		return
	}
	poll := max(conf.ElectionTimeout/(5*ElectionTicks), time.Millisecond)
	for {
		st, err := c.node.Status(ctx)
		switch {
		case err != nil:
			c.opts.Logger.Warn("leadership not transferred in time", "node", c.opts.Self, "to", to)
			return
		case st.Leader != 0 && st.Leader != st.Self:
			c.opts.Logger.Info("leadership transferred", "node", c.opts.Self, "to", st.Leader.Node())
			return
		}
		select {
		case <-time.After(poll):
		case <-ctx.Done(): // Status returns the error
		}
	}
}

// successor returns the next leader: among the connected voters in sync, the one with the smallest lag; 0 if there is
// none. The node could choose one itself, but it does not know which nodes are connected.
func (c *Cluster) successor(st *core.Status) (best core.NodeID) {
	links := c.links()
	var bestLag uint64
	for i := range st.Replicas {
		r := &st.Replicas[i]
		eligible := links[r.Peer.Node()].up && r.InSync && slices.Contains(st.Voters, r.Peer)
		if eligible && (best == 0 || r.Lag < bestLag) {
			best, bestLag = r.Peer.Node(), r.Lag
		}
	}
	return best
}
