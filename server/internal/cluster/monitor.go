package cluster

import (
	"slices"
	"time"

	"github.com/zue-log/zue/replication/core"
)

// maxMonitorInterval is the longest time between two readings of the node's status, unless the node is stuck.
const maxMonitorInterval = 250 * time.Millisecond

// Observation is a cached status of the local Raft node, with the time at which it was read.
type Observation struct {
	core.Status
	At time.Time
	// LastHadLeader is the last time at which the node had a working leader: it accepted appends itself, or was
	// connected to the leader. The time also advances while the node is in no cluster, because it then needs no leader.
	LastHadLeader time.Time
	// TermSince is when the node was first observed in its current term.
	TermSince time.Time
}

// Observation returns the latest status. It does not wait for the Raft node, so it also works while the node waits for
// its disk.
func (c *Cluster) Observation() Observation {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.last
}

// setObservation caches the node's latest Raft status. It also notes when the node last had a working leader, or needed
// none, so that the server can report how long it has been without one.
func (c *Cluster) setObservation(st *core.Status, links map[core.NodeID]peerLink) {
	// Check the connection, because a follower names a leader that is down until its election timeout has passed.
	connectedToLeader := links[st.Leader.Node()].up
	waitsToBeAdded := st.Role == core.RoleWaiting && len(st.Missing) == 0 && c.MayBootstrap()
	needsNoLeader := st.Role == core.RoleRemoved || waitsToBeAdded
	c.mu.Lock()
	defer c.mu.Unlock()
	if st.Term != c.last.Term {
		c.last.TermSince = time.Now()
	}
	c.last.Status = *st
	c.last.At = time.Now()
	if connectedToLeader || st.Role == core.RoleLeader || needsNoLeader {
		c.last.LastHadLeader = c.last.At
	}
}

// monitor polls the Raft node's status about four times per election timeout, until the node or the cluster stops. It
// caches the status, records the connected peers on disk, and logs changes that operators should know about.
func (c *Cluster) monitor() {
	var inSync map[core.PeerID]bool
	var missing []core.NodeID
	var oldLevel string // the last warning about the format level that was logged
	for {
		select {
		case <-time.After(min(max(c.opts.Conf.ElectionTimeout/4, 10*time.Millisecond), maxMonitorInterval)):
		case <-c.ctx.Done():
			return
		}
		st, err := c.node.Status(c.ctx)
		if err != nil {
			return
		}
		c.observe(&st)
		c.setObservation(&st, c.links()) // links also notes since when links are down
		c.rememberPeers(&st)
		inSync = c.logInSync(&st, inSync)
		if len(st.Missing) > 0 && !slices.Equal(st.Missing, missing) {
			c.opts.Logger.Info("the first start of the cluster is waiting for other nodes",
				"node", c.opts.Self, "missing", c.formatNodes(st.Missing))
		}
		missing = st.Missing
		if st.OldLevel != nil && st.OldLevel.Error() != oldLevel {
			oldLevel = st.OldLevel.Error()
			c.opts.Logger.Warn("the format level is too old", "node", c.opts.Self, "problem", oldLevel)
		}
	}
}

// Refresh reads the cluster id from the node now, without waiting for the periodic monitor. A new single server calls
// it before it accepts connections, so that other clusters never mistake it for an empty node that may join them.
func (c *Cluster) Refresh() {
	if st, err := c.Status(); err == nil { // the server reports a failed node
		c.observe(&st)
		c.rememberPeers(&st)
	}
}

// logInSync logs and counts the replicas that got in sync or fell out of sync, and returns those in sync now. It
// ignores standbys, and returns nil unless the node leads.
func (c *Cluster) logInSync(st *core.Status, wasInSync map[core.PeerID]bool) map[core.PeerID]bool {
	if st.Role != core.RoleLeader {
		return nil
	}
	inSync := map[core.PeerID]bool{}
	for i := range st.Replicas {
		r := &st.Replicas[i]
		if r.Standby != nil {
			delete(wasInSync, r.Peer) // a switch may just have made it a standby
			continue
		}
		if r.InSync {
			inSync[r.Peer] = true
		}
		if r.InSync && !wasInSync[r.Peer] {
			c.opts.Logger.Info("replica is in sync", "node", c.opts.Self, "replica", r.Peer.String(), "lag", r.Lag)
			c.opts.InSyncChanges.Add(1)
		}
	}
	for peer := range wasInSync {
		if !inSync[peer] {
			c.opts.Logger.Warn("replica is no longer in sync",
				"node", c.opts.Self, "replica", peer.String(), "reason", c.outOfSyncReason(st, peer))
			c.opts.InSyncChanges.Add(1)
		}
	}
	return inSync
}

// outOfSyncReason explains, for a log line, why a replica is not in sync.
func (c *Cluster) outOfSyncReason(st *core.Status, peer core.PeerID) string {
	for i := range st.Replicas {
		r := &st.Replicas[i]
		switch {
		case r.Peer != peer:
		case r.LagKnown && r.Lag > c.opts.Conf.MaxLag:
			return "its lag is greater than max_lag"
		default:
			return "last contact was " + (time.Duration(r.SilentTicks) * c.Tick()).String() + " ago"
		}
	}
	return "it is no longer a member"
}
