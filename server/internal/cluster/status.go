package cluster

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

// statusTimeout limits how long a status request waits for the local Raft node.
const statusTimeout = 2 * time.Second

// Describe adds the state of the cluster to a status.
func (c *Cluster) Describe(st *api.Status, sync storage.SyncPolicy) {
	out := &api.ClusterStatus{Node: uint16(c.opts.Self), Address: c.address(c.opts.Self), Voters: []uint16{}}
	out.InSyncChanges = c.opts.InSyncChanges.Load()
	st.Cluster = out
	st.Role = api.RoleAlone
	st.SyncMeaning = describeDurability(sync)
	ctx, cancel := context.WithTimeout(context.Background(), statusTimeout)
	defer cancel()
	raft, err := c.node.Status(ctx)
	links := c.links()
	switch {
	case err == nil:
		c.setObservation(&raft, links)
		st.EndOffset = raft.EndOffset
	case c.Alone():
		// A single server's Raft node is stuck or has failed, so use its last cached status.
		if ctx.Err() != nil { // any other reason is in st.Failed
			st.Warnings = append(st.Warnings, fmt.Sprintf("the server has been stuck for %v or longer: check its disk",
				statusTimeout))
		}
		raft = c.Observation().Status // it still serves reads, for which Kafka's clients need a leader
		raft.Alone = true
		raft.OldestWriteTicks = 0
	default:
		st.Role, st.SyncMeaning = "stopped", c.describeDurability(sync)
		if ctx.Err() != nil {
			st.Warnings = append(st.Warnings, fmt.Sprintf(
				"this node is busy: the cluster part of this status is missing, because it took longer than %v; "+
					"if this lasts, check the load of its machine",
				statusTimeout))
		}
		return
	}
	copyRaftStatus(out, &raft)
	out.LeaderAddress = c.address(raft.Leader.Node())
	c.fillReplicas(out, &raft)
	for _, n := range c.memberList() {
		announced := c.announcement(n.ID)
		out.Nodes = append(out.Nodes, api.NodeStatus{
			Node:      uint16(n.ID),
			Address:   announced.Address,
			Listed:    n.Address,
			External:  announced.External,
			Rack:      announced.Rack,
			Connected: links[n.ID].up || n.ID == c.opts.Self,
			LastError: links[n.ID].lastError,
		})
	}
	if waited := time.Duration(raft.OldestWriteTicks) * c.Tick(); waited > statusTimeout {
		st.Warnings = append(st.Warnings, fmt.Sprintf("the server has waited %v for a write: check its disk",
			waited.Round(time.Second)))
	}
	if raft.Alone {
		return
	}
	st.Role, st.SyncMeaning = string(raft.Role), c.describeDurability(sync)
	st.Warnings = append(st.Warnings, c.warnings(&raft, links, sync)...)
}

// copyRaftStatus copies the Raft node's identity, leader, membership and repair counts to the status for clients.
func copyRaftStatus(out *api.ClusterStatus, s *core.Status) {
	if s.Cluster != 0 {
		out.ID = fmt.Sprintf("%016x", s.Cluster)
		out.Incarnation = incarnation(s.Self)
	}
	out.Quorum = s.Quorum
	out.Term, out.Leader = s.Term, uint16(s.Leader.Node())
	out.Voters, out.Learners = nodeNumbers(s.Voters), nodeNumbers(s.Learners)
	for _, n := range s.Standbys {
		out.Standbys = append(out.Standbys, uint16(n))
	}
	out.Changing = s.MembershipChanging
	out.Damaged, out.Repaired, out.FailedRepairs = s.Damage, s.Repaired, s.FailedRepairs
	for _, n := range s.Missing {
		out.Missing = append(out.Missing, uint16(n))
	}
}

// nodeNumbers returns the node numbers of peers in ascending order, without duplicates.
func nodeNumbers(peers []core.PeerID) []uint16 {
	n := make([]uint16, 0, len(peers))
	for _, p := range peers {
		n = append(n, uint16(p.Node()))
	}
	slices.Sort(n)
	return slices.Compact(n)
}

// incarnation formats the part of a peer's Raft id that changes when the node may have lost data.
func incarnation(p core.PeerID) string { return fmt.Sprintf("%012x", p.Incarnation()) }

// fillReplicas adds the progress of each follower to a status, if this node is the leader.
func (c *Cluster) fillReplicas(out *api.ClusterStatus, s *core.Status) {
	if s.Role != core.RoleLeader {
		return
	}
	// The leader counts as in sync.
	out.InSync = 1
	for i := range s.Replicas {
		r := &s.Replicas[i]
		to := api.ReplicaStatus{
			Node:              uint16(r.Peer.Node()),
			Incarnation:       incarnation(r.Peer),
			Address:           c.address(r.Peer.Node()),
			Kind:              "learner",
			InSync:            r.InSync,
			LastContactMillis: (time.Duration(r.SilentTicks) * c.Tick()).Milliseconds(),
			First:             r.FirstOffset,
			Committed:         r.CommitOffset,
			End:               r.EndOffset,
		}
		if slices.Contains(s.Voters, r.Peer) {
			to.Kind = "voter"
			if r.InSync {
				out.InSync++
			}
		}
		if standby := r.Standby; standby != nil {
			to.Kind, to.Overdue = api.RoleStandby, standby.Overdue
			if standby.LagKnown {
				to.LagSeconds, to.LagBytes = new(standby.Lag.Seconds()), &standby.LagBytes
			}
		}
		if r.LagKnown {
			to.Lag = &r.Lag
		}
		out.Replicas = append(out.Replicas, to)
	}
}

// warnings returns the problems that need the attention of an operator.
func (c *Cluster) warnings(s *core.Status, links map[core.NodeID]peerLink, sync storage.SyncPolicy) (w []string) {
	warn := func(is bool, format string, args ...any) {
		if is {
			w = append(w, fmt.Sprintf(format, args...))
		}
	}
	if reason := c.bootstrapHold.Load(); reason != nil && s.Role == core.RoleWaiting {
		w = append(w, "this node does not start a new cluster, because "+*reason)
	}
	warn(s.OldLevel != nil, "%v", s.OldLevel)
	warn(s.Role == core.RoleWaiting && len(s.Missing) > 0 && s.OldLevel == nil,
		"the cluster has not started yet: its first start needs all nodes of cluster.conf; start %s",
		c.formatNodes(s.Missing))
	warn(s.Role == core.RoleWaiting && len(s.Missing) == 0 && c.MayBootstrap(),
		"this node waits until it is added to a cluster: "+
			"zue-client cluster add %d <address of this node> --nodes <address of a member>",
		c.opts.Self)
	warn(s.Role == core.RoleJoining && !slices.Contains(s.Learners, s.Self),
		"this node is joining, and has not heard from a leader that accepts it: if this lasts, "+
			"add it again (zue-client cluster add). "+
			"If a majority of the nodes has started with empty directories, mount their volumes, "+
			"or run \"zue-server recover\" on a node that has the log")
	warn(s.Role == core.RoleJoining,
		"this node does not vote yet, and does not count for the quorum: it becomes a voter when it has caught up, "+
			"and together with another new node if the number of voters would be even")
	warn(s.Role == core.RoleRemoved, "this node was removed from the cluster and gets no new records: stop it")
	members := append(nodeNumbers(s.Voters), nodeNumbers(s.Learners)...)
	for _, n := range c.memberList() {
		warn(s.Role == core.RoleLeader && !slices.Contains(members, uint16(n.ID)),
			"%s was added, but has not joined: start it there with zue-server --join %d <port> <data_dir>",
			c.formatNodes([]core.NodeID{n.ID}), n.ID)
	}
	for _, n := range c.memberList() {
		l, linked := links[n.ID]
		trouble := ""
		if l.lastError != "" {
			trouble = " (" + l.lastError + ")"
		}
		warn(linked && !l.up,
			"no connection to %s since %s%s: check that it is running, and the network between the nodes",
			c.formatNodes([]core.NodeID{n.ID}), l.downSince.UTC().Format(time.RFC3339), trouble)
	}
	w = append(w, c.addressWarnings(links, s.Standbys)...)
	warn(s.Damage > 0, "the log is damaged in %s: the node is repairing it with copies from other nodes",
		units.Count(s.Damage, "place"))
	warn(s.FailedRepairs > 0,
		"this node could not repair damage in its log (failed attempts since its start: %d): start all nodes, "+
			"and check the disks. The next read or scrub tries again", s.FailedRepairs)
	warn(sync != storage.SyncAlways(),
		"--sync is %s: acknowledged records can be lost if several machines lose power at once; "+
			"--sync always prevents this",
		sync)
	return w
}

// describeDurability explains what an acknowledgement guarantees in the cluster with a sync policy.
func (c *Cluster) describeDurability(p storage.SyncPolicy) string {
	copies := "a majority of the nodes"
	if c.opts.Conf.Quorum != 0 {
		copies = units.Count(c.opts.Conf.Quorum, "node")
	}
	if p == storage.SyncAlways() {
		return "an acknowledged record is on the disks of " + copies
	}
	return fmt.Sprintf(
		"an acknowledged record is in the memory of %s, and reaches their disks later: "+
			"it is lost if all these machines lose power at once",
		copies)
}

// describeDurability explains what an acknowledgement guarantees on a single server with a sync policy.
func describeDurability(p storage.SyncPolicy) string {
	switch {
	case p == storage.SyncAlways():
		return "an acknowledged record is on disk"
	case p == storage.SyncNever():
		return "an acknowledged record survives a crash of the server, but not always a power failure"
	}
	return "an acknowledged record survives a crash of the server; a power failure can lose the records of the last " +
		strings.TrimPrefix(p.String(), "interval=")
}
