package core

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/zue-log/zue/replication/planted"
)

// membership is what a node knows about the members, in addition to raft's configuration.
type membership struct {
	peers            map[PeerID]*peer
	formerVoterCount int    // number of voters in the previous membership, or a lower bound
	pendingConfIndex uint64 // entries up to this index may hold a membership change that is not applied yet
	lastConfIndex    uint64 // index of the last membership change in the log
	savesInFlight    int    // number of unfinished disk writes of the membership or of the list of node addresses
	nodeListIndex    uint64 // index of the last entry in which this leader has changed that list
}

// peer is what a leader knows about another node.
type peer struct {
	lastHeardTick    uint64        // tick of its last message, plus 1; 0: none in this term
	snapshotSentTick uint64        // tick at which the last snapshot was sent
	report           Report        // its last status report; zero if there was none in this term
	reportUptime     time.Duration // the leader's uptime when that report arrived
	// Log cleaning waits for a lagging node, unless the node is stuck. To detect that, progress holds how far the node
	// had replicated at the last check, and progressTick the tick at which that last changed.
	progress     progress
	progressTick uint64
	joinedTick   uint64 // tick at which this leader added it to the membership; 0: an earlier leader did
}

// noteHeard records that a message from the node has arrived at this tick. It adds 1, because 0 means never.
func (p *peer) noteHeard(tick uint64) { p.lastHeardTick = tick + 1 }

// wasHeard reports whether the node has sent a message in this term. p may be nil.
func (p *peer) wasHeard() bool { return p != nil && p.lastHeardTick > 0 }

// lastMessageTick returns the tick at which the node's last message arrived. It is valid only if wasHeard is true.
func (p *peer) lastMessageTick() uint64 { return p.lastHeardTick - 1 }

// progress says how far a follower has replicated the log. The leader watches it to detect a follower that is stuck.
type progress struct{ match, last uint64 } // raft's Progress.Match, and the last index that it has reported

// peer returns the leader's record of another node, and creates it if necessary.
func (m *membership) peer(id PeerID) *peer {
	p := m.peers[id]
	if p == nil {
		p = &peer{}
		m.peers[id] = p
	}
	return p
}

// minFormerVoters returns a lower bound for the number of voters in the membership before conf, for a node that has not
// seen that one. raft adds several voters at once only through a joint configuration, which names the former voters.
func minFormerVoters(conf *pb.ConfState) int {
	if outgoing := conf.GetVotersOutgoing(); len(outgoing) > 0 {
		return len(outgoing)
	}
	return max(len(conf.GetVoters())-1, 1)
}

// confChangePending reports whether the log may have a change of membership that is not applied yet.
func (c *Core) confChangePending() bool { return c.raftLog.applied < c.membership.pendingConfIndex }

// conf returns raft's voters and learners as of the last applied entry. A single server does not run raft, so it takes
// them from its saved state.
func (c *Core) conf() *pb.ConfState {
	if c.singleServer != nil {
		return c.state.latestConf()
	}
	return c.raftLog.confAt(c.raftLog.applied)
}

// stepRaft validates a raft message from another node, and passes it to raft. It intercepts the messages which show
// that this node has lost entries, or is so far behind that it must copy the log outside raft (a state transfer).
func (c *Core) stepRaft(m *pb.Message) error {
	if m.GetTo() != uint64(c.state.self) {
		return nil // addressed to a raft id that this node no longer uses
	}
	if sentByLeader(m) {
		c.noteLeaderContact(PeerID(m.GetFrom()))
	}
	if c.err != nil || c.rawNode == nil {
		return nil
	}
	switch m.GetType() {
	case pb.MsgProp, pb.MsgHup, pb.MsgBeat, pb.MsgUnreachable, pb.MsgSnapStatus, pb.MsgCheckQuorum, pb.MsgForgetLeader:
		return fmt.Errorf("%s of another node: %w", m.GetType(), ErrMessage)
	case pb.MsgApp:
		for _, e := range m.GetEntries() {
			if err := verify(e); err != nil {
				return fmt.Errorf("%w: %w", ErrMessage, err)
			}
		}
	case pb.MsgSnap:
		s, parseErr := parseSnapshot(m.GetSnapshot()) // if raft accepts an invalid snapshot, c.write fails later
		if err := s.level.Check(c.cfg.MaxLevel); err != nil {
			c.fail(fmt.Errorf("the leader's log has %w", err))
			return nil
		}
		c.processReady()
		if c.err != nil || c.rawNode == nil {
			return nil // the node has just failed, or stopped raft
		}
		if parseErr == nil && c.replacesLog(&s, m.GetTerm()) {
			if c.stopsToKeepLog() {
				return nil
			}
			// A snapshot contains no records. It only names a log position, so the node needs the records before it.
			if hasEarlierRecords := s.firstOffset != s.Offset; hasEarlierRecords {
				c.startStateTransfer(&s)
				return nil
			}
		}
	case pb.MsgReadIndex:
		if !c.mayServeReadIndex() {
			return nil // the request will be repeated
		}
	case pb.MsgHeartbeat:
		if c.revealsLostEntries(m) {
			c.rejoinWithNewID()
			return nil
		}
	}
	if c.rawNode.BasicStatus().RaftState == raft.StateLeader {
		c.membership.peer(PeerID(m.GetFrom())).noteHeard(c.ticks)
	}
	_ = c.rawNode.Step(m) // fails if the sender is no member any more
	return nil
}

// noteLeaderContact records that a leader has sent this node a message, even if raft is not running here.
func (c *Core) noteLeaderContact(leader PeerID) {
	c.leaderHeardTick = c.ticks
	if c.copier != nil && c.rawNode == nil {
		c.leader = leader // raft is stopped while the node copies the log, but status reports must reach the leader
	}
	if c.lostCommitted && !c.stopsToKeepLog() {
		// This node had lost committed entries, and asked to join with a new raft id. The message shows that a leader
		// has accepted that id, and will send all entries again.
		c.resetLog()
	}
}

// revealsLostEntries reports whether a heartbeat proves that this node has lost entries. A leader never sends a commit
// index beyond the entries that the node has acknowledged, so the log must reach at least that far.
func (c *Core) revealsLostEntries(heartbeat *pb.Message) bool {
	if heartbeat.GetTerm() < c.rawNode.BasicStatus().GetTerm() {
		return false
	}
	c.processReady() // use the latest end of the log
	if planted.Bug("loss not noticed") {
		return false
	}
	return heartbeat.GetCommit() > c.tail.last.Index
}

// commitSaveTicks is the number of ticks after which a new commit index is written to the state file, unless another
// change has caused a write before then.
const commitSaveTicks = 50

// leaderless reports whether this node has not heard from a leader for longer than an election timeout.
func (c *Core) leaderless() bool {
	return c.role != raft.StateLeader && c.ticks-c.leaderHeardTick > uint64(c.cfg.ElectionTicks)
}

// forgetLeader clears the known leader after an election timeout without a message from it, so that clients are no
// longer redirected there. It is for learners and for nodes on which raft is stopped. Voters do not need it, because
// raft clears their leader when they campaign.
func (c *Core) forgetLeader() {
	if c.leader == 0 || c.singleServer != nil || !c.leaderless() {
		return
	}
	if c.rawNode == nil {
		c.leader = 0
	} else if !slices.Contains(c.conf().GetVoters(), uint64(c.state.self)) {
		_ = c.rawNode.ForgetLeader()
	}
}

// listedUnderOldID reports whether the membership lists an earlier incarnation (raft id) of this node instead of the
// current one. A delayed join request can cause this. The earlier incarnation no longer exists, so the node must join
// again.
func (c *Core) listedUnderOldID() bool {
	all := members(c.conf())
	return c.state.phase == phaseActive && !slices.Contains(all, c.state.self) &&
		slices.ContainsFunc(all, func(p PeerID) bool { return p.Node() == c.cfg.Self })
}

// join asks the leader to add this node as a learner, if the node is new to the cluster and has not been added yet.
func (c *Core) join() {
	conf := c.conf()
	self := uint64(c.state.self)
	joining := (c.state.phase == phaseJoining || c.isStandby()) && !slices.Contains(conf.GetVoters(), self)
	// Being listed as a learner does not prove that the leader has added this node, because receiving a snapshot has
	// the same effect. So a learner asks again if no leader contacts it.
	if joining && (!slices.Contains(conf.GetLearners(), self) || c.leaderless()) {
		c.requestJoin()
	}
}

// requestJoin periodically asks to be added to the cluster as a learner. It asks all nodes, because the leader may be
// unknown.
func (c *Core) requestJoin() {
	if c.ticks%helloTicks != 0 {
		return
	}
	for _, n := range c.others() {
		c.post(&Message{Kind: KindJoin, To: n})
	}
}

// members returns all nodes of a membership.
func members(conf *pb.ConfState) (ids []PeerID) {
	lists := [][]uint64{conf.GetVoters(), conf.GetLearners(), conf.GetVotersOutgoing(), conf.GetLearnersNext()}
	for _, list := range lists {
		for _, id := range list {
			if !slices.Contains(ids, PeerID(id)) {
				ids = append(ids, PeerID(id))
			}
		}
	}
	return ids
}

// addLearner handles a join request on the leader. It adds p as a learner if p's node is in the cluster's list of
// nodes, and removes any learner with an earlier raft id of the same node.
func (c *Core) addLearner(p PeerID) {
	c.processReady() // use the latest membership
	if c.err != nil || c.rawNode == nil || c.role != raft.StateLeader {
		return
	}
	conf := c.conf()
	if slices.Contains(members(conf), p) || !c.state.nodeList.mayJoin(p.Node()) || p.Node() == c.cfg.Self {
		return
	}
	changes := []*pb.ConfChangeSingle{{Type: pb.ConfChangeAddLearnerNode.Enum(), NodeId: new(uint64(p))}}
	sameNode := func(l PeerID) bool { return l.Node() == p.Node() }
	changes = append(changes, removals(peerIDs(conf.GetLearners()), sameNode)...)
	c.membership.peer(p).noteHeard(c.ticks)
	c.membership.peer(p).joinedTick = c.ticks
	_ = c.changeMembers(changes) // the node repeats its request
}

// removals returns the changes that remove the selected peers from the membership.
func removals(peers []PeerID, selected func(PeerID) bool) (changes []*pb.ConfChangeSingle) {
	for _, p := range peers {
		if selected(p) {
			remove := &pb.ConfChangeSingle{Type: pb.ConfChangeRemoveNode.Enum(), NodeId: new(uint64(p))}
			changes = append(changes, remove)
		}
	}
	return changes
}

// dropStaleLearner removes a learner that no longer exists, so that the members stop keeping entries for it. A node
// takes a new raft id when it loses data, and a delayed join request can still add its old id as a learner. A learner
// is stale if it has been silent for ten election timeouts, while the same node is an active voter under another id.
func (c *Core) dropStaleLearner() {
	voters := c.conf().GetVoters()
	for _, id := range c.conf().GetLearners() {
		learner := PeerID(id)
		silentTicks := c.ticks + 1 - max(c.membership.peer(learner).lastHeardTick, c.electedTick)
		activeOnSameNode := func(voter uint64) bool {
			return PeerID(voter).Node() == learner.Node() && c.heardRecently(PeerID(voter))
		}
		if silentTicks > uint64(10*c.cfg.ElectionTicks) && slices.ContainsFunc(voters, activeOnSameNode) {
			remove := &pb.ConfChangeSingle{Type: pb.ConfChangeRemoveNode.Enum(), NodeId: new(id)}
			_ = c.changeMembers([]*pb.ConfChangeSingle{remove}) // the next tick tries again
			return
		}
	}
}

// ErrChanging reports that the membership cannot be changed at the moment.
var ErrChanging = errors.New("another change of the membership or of the leader is in progress: try again")

// changeMembers proposes a change of membership to raft. An empty list of changes ends a joint configuration. It
// returns ErrChanging if another change is in progress, because raft would silently replace the proposal with an empty
// entry.
func (c *Core) changeMembers(changes []*pb.ConfChangeSingle) error {
	c.processReady()
	// In a joint configuration, the only valid change is to leave it. Otherwise there is nothing to leave.
	isJoint := len(c.conf().GetVotersOutgoing()) > 0
	leavesJoint := len(changes) == 0
	if c.err != nil || c.role != raft.StateLeader || c.confChangePending() || isJoint != leavesJoint {
		return ErrChanging
	}
	change := &pb.ConfChangeV2{Changes: changes}
	if !leavesJoint && c.switchingSites() {
		// The leadership moves right after this change. Only if it has passed through a joint configuration does the old
		// leader know that a commit by its successor needs a majority of all voters: see minCopies.
		change.Transition = pb.ConfChangeTransitionJointImplicit.Enum()
	}
	if err := c.rawNode.ProposeConfChange(change); err != nil {
		return ErrChanging
	}
	c.processReady()
	return nil
}

// tickLeader does the leader's periodic work: it retries lost snapshots, promotes learners that have caught up,
// continues changes of membership, and hands over its leadership if another node should have it.
func (c *Core) tickLeader() {
	// Propose to leave a joint membership, with an empty change. raft does that itself, but only once, and its proposal
	// is lost if a transfer of leadership is in progress.
	if len(c.conf().GetVotersOutgoing()) > 0 {
		_ = c.changeMembers(nil) // if it fails, the next tick tries again
	}
	var stuck PeerID // 0: none
	c.rawNode.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		p := PeerID(id)
		awaitsSnapshot := p != c.state.self && pr.State == tracker.StateSnapshot
		if awaitsSnapshot && c.ticks-c.membership.peer(p).snapshotSentTick >= uint64(c.cfg.ElectionTicks) {
			stuck = p // the snapshot may have been lost
		}
		if c.state.nodeList.isStandby(p.Node()) {
			c.noteStandbyProgress(p, pr.Match)
		}
	})
	if stuck != 0 {
		c.rawNode.ReportSnapshot(uint64(stuck), raft.SnapshotFailure)
	}
	if c.switchingSites() {
		c.continueSwitch()
	} else {
		c.promote(c.promotable(c.fitLearners()))
	}
	c.dropStaleLearner()
	c.tickNodeList() // continue to add and remove nodes
	if c.err != nil || c.rawNode == nil || c.role != raft.StateLeader {
		return
	}
	c.transferIfStalled()
}

// caughtUp reports whether a follower is in sync: it was heard from recently, and is at most Config.MaxLag records
// behind. match is its raft Progress.Match. Records from the last SlowStepTimeouts election timeouts do not count,
// because they may be in flight, or waiting for a slow disk.
func (c *Core) caughtUp(p PeerID, match uint64) bool {
	lag, ok := c.lag(match)
	return ok && c.heardRecently(p) && lag <= c.cfg.MaxLag+c.tail.recentRecords()
}

// fitLearners returns the learners that could vote now. They have caught up, support the log's format, and have no
// aborted batches that look committed.
//
// A learner that gets no entries counts as caught up while few records are appended. So it must also have the list of
// nodes and the entries that this leader has cleaned. Otherwise it could take itself for a standby that has to copy the
// log again, and give up the raft id that has just got a vote.
func (c *Core) fitLearners() (learners []PeerID) {
	requiredIndex := max(c.state.nodeList.index, c.log.CleanedEnd().Index)
	c.rawNode.WithProgress(func(id uint64, typ raft.ProgressType, pr tracker.Progress) {
		p := PeerID(id)
		hasEntries := pr.Match >= requiredIndex && c.caughtUp(p, pr.Match)
		if typ == raft.ProgressTypeLearner && hasEntries && c.knowsLevel(p) && !c.mayHaveStaleAborts(p) {
			learners = append(learners, p)
		}
	})
	return learners
}

// promotable selects which of the caught-up learners the leader should make voters now. It keeps the number of voters
// odd, because four voters tolerate no more failures than three. So a cluster of three waits until it can promote two
// learners at once.
func (c *Core) promotable(learners []PeerID) []PeerID {
	voters := c.conf().GetVoters()
	replaces := func(p PeerID) bool {
		return slices.ContainsFunc(voters, func(id uint64) bool { return PeerID(id).Node() == p.Node() })
	}
	learners = slices.DeleteFunc(learners, func(p PeerID) bool { return !c.shouldVote(p.Node()) })
	// A learner that replaces an earlier raft id of its own node leaves the number of voters unchanged.
	if i := slices.IndexFunc(learners, replaces); i >= 0 {
		return learners[i : i+1]
	}
	count := 1 + len(voters)%2
	if planted.Bug("second voter alone") {
		count = 1
	}
	if c.cfg.Quorum > len(voters) {
		// The configured quorum needs more voters, even if their number becomes even.
		count = 1
	}
	// The cluster must keep its majority even if the new voters fail at once. To grow from 5 to 7, for example, 4 of
	// the 5 current voters must be in sync. If there are too few voters for that, as from 1 to 3, all must be in sync.
	newMajority := (len(voters)+count)/2 + 1
	if len(learners) < count || len(c.inSync()) < min(newMajority, len(voters)) {
		return nil
	}
	return learners[:count]
}

// promote turns learners into voters. The same change of membership removes the earlier raft ids of their nodes.
func (c *Core) promote(learners []PeerID) {
	var changes []*pb.ConfChangeSingle
	for _, p := range learners {
		changes = append(changes, &pb.ConfChangeSingle{Type: pb.ConfChangeAddNode.Enum(), NodeId: new(uint64(p))})
		otherIncarnation := func(m PeerID) bool { return m != p && m.Node() == p.Node() }
		changes = append(changes, removals(members(c.conf()), otherIncarnation)...)
	}
	if len(changes) > 0 {
		_ = c.changeMembers(changes) // if it fails, the next tick tries again
	}
}

// lag returns how many records a follower is behind this leader, or false if that is unknown. match is raft's
// Progress.Match: the index of the last entry that the follower has.
func (c *Core) lag(match uint64) (uint64, bool) {
	if match == 0 || match > c.tail.last.Index {
		return 0, false
	}
	position, err := c.tail.positionAfter(match)
	if err != nil {
		return 0, false // retention has removed the entry
	}
	return c.tail.last.Offset - position.Offset, true
}

// heardRecently reports whether a node has sent a message within two report intervals.
func (c *Core) heardRecently(p PeerID) bool {
	if p == c.state.self {
		return true
	}
	peer := c.membership.peers[p]
	return peer.wasHeard() && c.ticks-peer.lastMessageTick() <= 2*uint64(c.cfg.ReportTicks)
}

// inSync returns the in-sync replicas: this leader, and the voters that have responded recently and lag by at most
// Config.MaxLag records. It returns nil if this node is not the leader.
func (c *Core) inSync() (peers []PeerID) {
	if !c.leads() {
		return nil
	}
	if c.singleServer != nil {
		return []PeerID{c.state.self}
	}
	voters := c.conf().GetVoters()
	c.rawNode.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if p := PeerID(id); slices.Contains(voters, id) && (p == c.state.self || c.caughtUp(p, pr.Match)) {
			peers = append(peers, p)
		}
	})
	return peers
}

// Unreachable tells raft that messages to node n are being lost. It also forgets which format versions that node
// supports, until the node reports them again.
func (c *Core) Unreachable(n NodeID) {
	defer c.recoverPanic()
	if c.err != nil || c.rawNode == nil {
		return
	}
	for _, m := range members(c.conf()) {
		if m.Node() == n {
			c.rawNode.ReportUnreachable(uint64(m))
			c.membership.peer(m).report.MaxLevel = 0 // it may restart with another version of Zue
		}
	}
}
