package core

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"
)

// Role is the role of a node in its cluster.
type Role string

// Roles of nodes.
const (
	// RoleWaiting: the node is in no cluster yet. See [Status.Missing].
	RoleWaiting Role = "waiting"
	// RoleJoining: the node is not a voter yet, or was away for so long that it must copy the log before it votes
	// again.
	RoleJoining   Role = "joining"
	RoleFollower  Role = "follower"
	RoleCandidate Role = "candidate"
	RoleLeader    Role = "leader"
	// RoleStandby: the node gets the log, but does not vote. See docs/internals/standby.md.
	RoleStandby Role = "standby"
	// RoleRemoved: the node was removed from the membership.
	RoleRemoved Role = "removed"
)

// Status describes a node.
type Status struct {
	Self    PeerID
	Role    Role
	Cluster uint64 // 0: none yet
	Term    uint64
	Leader  PeerID // 0: unknown
	// LastIndex is the index of the last entry, and CommitIndex the index of the last entry that readers see. EndOffset
	// is the offset after the last record, committed or not.
	LastIndex, CommitIndex uint64
	EndOffset              uint64
	// Voters and Learners are the membership. While it changes, Outgoing has the previous voters: a majority of them
	// must agree, too.
	Voters, Learners, Outgoing []PeerID
	// ListIndex is the index of the entry with the list of nodes, or 0 if the list has never changed.
	ListIndex uint64
	// Alone reports that this is the only node of the cluster, so that its log is the only copy.
	Alone bool
	// Quorum is the number of voters on which an append must be durable before it is acknowledged.
	Quorum int
	// MembershipChanging reports that a change of membership may be in progress. That includes the time until this node
	// has saved it, because after a crash the node would need a majority of the previous voters.
	MembershipChanging bool
	// DiskFull reports that not even reserved topics fit on this node's disk or, if it leads, on the disks of a quorum.
	DiskFull bool
	// Refusal is the error with which this node, as the leader, would now refuse an append to an ordinary topic, or
	// nil.
	Refusal error
	// OldLevel wraps [ErrOldLevel] if this node follows a leader below catalog.MinLevel, or cannot start a new cluster
	// because another node is too old. Otherwise it is nil. A leader reports such a level in Refusal.
	OldLevel error
	// Missing has the nodes that the first start of the cluster is waiting for.
	Missing []NodeID
	// OldestWriteTicks is the number of ticks since the oldest unfinished write was issued; 0 if there is none.
	OldestWriteTicks uint64
	// Damage is the number of known corruptions that are not repaired yet. Repaired is the number of entries that
	// were repaired since the core was created.
	Damage   int
	Repaired uint64
	// FailedRepairs counts the repairs that the node has given up since then. Damage does not include them.
	FailedRepairs uint64
	// Replicas describes the other members as the leader sees them. It is nil if this node is not the leader.
	Replicas []Replica
	// Standbys are the nodes that are listed as standbys, except those that still vote during a switch of sites.
	Standbys []NodeID
	// LeaderSilentTicks is the number of ticks since a leader last sent a message to this node, or since its start.
	LeaderSilentTicks uint64
	// Complete describes the log if a new cluster could be formed from it, even after a power failure. Otherwise it is
	// zero.
	Complete CompleteLog
	// Promotable reports that the node is a standby, or a node of either site during a switch.
	Promotable bool
	// LastTerm is the term of the last entry.
	LastTerm uint64
	// ShorterRetention wraps [ErrShorterRetention] if this node is a standby whose flags would delete data that the
	// voters keep. Otherwise it is nil.
	ShorterRetention error
}

// Replica describes a node as the leader sees it.
type Replica struct {
	Peer PeerID
	// Lag is the number of records by which the node is behind, if LagKnown is set.
	Lag      uint64
	LagKnown bool
	// InSync reports that the leader has heard from the node recently, and that the node is at most MaxLag records
	// behind. Records that were appended during the last [SlowStepTimeouts] election timeouts do not count.
	InSync bool
	// SilentTicks is the number of ticks since the last message from the node.
	SilentTicks uint64
	// These are the offsets that the node reported last: its first record, the end that its readers
	// see, and the end of its log.
	FirstOffset, CommitOffset, EndOffset uint64
	// SeesBucket reports that the node has found a claim of the cluster in its own bucket, when it last looked.
	SeesBucket bool
	// Standby is nil unless the node is a standby.
	Standby *StandbyReplica
}

// BasicStatus is the part of a node's [Status] that is logged when it changes.
type BasicStatus struct {
	Self   PeerID
	Role   Role
	Term   uint64 // 0 while raft does not run
	Leader PeerID // 0: unknown
	Voters int    // in the membership
}

// BasicStatus returns the basic status of the node. It is cheap.
func (c *Core) BasicStatus() BasicStatus {
	s := BasicStatus{Self: c.state.self, Role: RoleWaiting, Leader: c.leader}
	switch {
	case c.isStandby():
		s.Role = RoleStandby
	case c.lostCommitted, c.state.inStateTransfer():
		s.Role = RoleJoining
	case c.singleServer != nil:
		s.Role = RoleLeader
		s.Term = c.term
		s.Voters = 1
	}
	if c.rawNode == nil {
		// raft has not started yet. The only voter of a cluster is about to lead all the same.
		if c.willLead() {
			s.Role = RoleCandidate
		}
		return s
	}
	conf := c.conf()
	voters := conf.GetVoters()
	s.Term = c.term
	s.Voters = len(voters)
	switch {
	case c.role == raft.StateLeader:
		s.Role = RoleLeader
	case s.Role == RoleStandby:
	case c.state.nodeList.isLeaving(c.cfg.Self) && c.state.nodeList.isStandby(c.cfg.Self):
		s.Role = RoleRemoved // it has never been a voter, but is not about to become one either
	case c.state.phase == phaseJoining, slices.Contains(conf.GetLearners(), uint64(c.state.self)):
		s.Role = RoleJoining
	case slices.Contains(conf.GetLearnersNext(), uint64(c.state.self)):
		s.Role = RoleFollower // it is about to become a standby
	case !slices.Contains(voters, uint64(c.state.self)):
		s.Role = RoleRemoved
	case c.role == raft.StateFollower:
		s.Role = RoleFollower
	default:
		s.Role = RoleCandidate
	}
	return s
}

func peerIDs(ids []uint64) (peers []PeerID) {
	for _, id := range ids {
		peers = append(peers, PeerID(id))
	}
	return peers
}

// Damage returns the number of corruptions in the log that are being repaired or waiting for a repair. Repairs that
// were given up do not count. It is cheap.
func (c *Core) Damage() int {
	if c.repairs.current != nil {
		return len(c.repairs.waiting) + 1
	}
	return len(c.repairs.waiting)
}

// Status returns the status of the node.
func (c *Core) Status() Status {
	basic := c.BasicStatus()
	s := Status{
		Self: basic.Self, Role: basic.Role, Cluster: c.state.cluster, Term: basic.Term, Leader: basic.Leader,
		LastIndex: c.tail.last.Index, CommitIndex: c.visibleIndex, EndOffset: c.tail.last.Offset,
		ListIndex: c.state.nodeList.index,
		Damage:    c.Damage(), Repaired: c.repairs.repaired, FailedRepairs: c.repairs.failed,
		DiskFull: c.retention.FreeSpace == SpaceForNone || c.leads() && !c.quorumHasSpace(SpaceForReserved),
	}
	s.Standbys = c.standbys()
	s.LeaderSilentTicks = c.ticks - c.leaderHeardTick
	s.Complete = c.durablyCompleteLog()
	s.LastTerm = c.tail.last.Term
	s.Promotable = c.state.mayBePromoted()
	if s.Promotable && c.visibleIndex >= c.state.requiredIndex { // an unfinished copy has outdated limits, or none
		s.ShorterRetention = checkRetention(c.cfg.DefaultRetention(), c.catalog)
	}
	s.Refusal = c.RefusalOfRecords()
	s.OldLevel = c.oldLevelWarning(s.Role)
	if len(c.tail.pendingWrites) > 0 {
		s.OldestWriteTicks = c.ticks - c.tail.pendingWrites[0].issuedTick // age of the oldest unfinished disk write
	}
	if c.rawNode == nil {
		// raft is not running, for example on a single server, or before the node is in a cluster.
		s.Alone = c.singleServer != nil && c.pendingAdd == nil
		switch {
		case !c.state.inCluster():
			s.Missing = c.missingNodes()
		case c.state.isOnlyVoter():
			s.Voters, s.Quorum = []PeerID{c.state.self}, 1
		}
		return s
	}
	conf := c.conf()
	s.Voters = peerIDs(conf.GetVoters())
	s.Outgoing = peerIDs(conf.GetVotersOutgoing())
	s.Learners = peerIDs(conf.GetLearners())
	s.Quorum = c.quorum()
	// Adding or removing a node changes both raft's membership and the list of node addresses. It is finished when both
	// changes are applied and saved.
	membersChange := c.confChangePending() || len(s.Outgoing) > 0 || c.switchingSites()
	listChanges := c.membership.nodeListIndex > c.visibleIndex || len(c.state.nodeList.leaving) > 0
	s.MembershipChanging = membersChange || listChanges || c.membership.savesInFlight > 0
	s.Alone = len(c.state.nodeList.nodes) == 1 && c.onlyMember()
	if s.Role == RoleLeader {
		matches := map[PeerID]uint64{}
		c.rawNode.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			matches[PeerID(id)] = pr.Match
		})
		for _, p := range members(conf) {
			if p != c.state.self {
				s.Replicas = append(s.Replicas, c.replica(p, matches[p]))
			}
		}
	}
	return s
}

// replica returns the leader's view of member p. match is the index of the last entry that the member is known to have.
func (c *Core) replica(p PeerID, match uint64) Replica {
	// If the member has sent nothing yet, count its silence from this leader's election.
	r := Replica{Peer: p, SilentTicks: c.ticks - c.electedTick}
	if peer := c.membership.peers[p]; peer.wasHeard() {
		r.SilentTicks = c.ticks - peer.lastMessageTick()
		r.SeesBucket = peer.report.SeenClaim != 0
		r.FirstOffset = peer.report.FirstOffset
		r.CommitOffset = peer.report.CommitOffset
		r.EndOffset = peer.report.EndOffset
	}
	r.Lag, r.LagKnown = c.lag(match)
	r.InSync = c.caughtUp(p, match)
	if c.actsAsStandby(p) {
		r.Standby = c.standbyReplica(p, match)
	}
	return r
}
