package core

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
)

// A standby is a learner that the list of nodes marks as such, so that the leader never makes it a voter. This file has
// the leader's rules for standbys, and the planned switch of sites. docs/internals/standby.md has the design.

// shouldVote reports whether the list of nodes wants a node to be a voter.
func (c *Core) shouldVote(id NodeID) bool {
	list := &c.state.nodeList
	if planted.Bug("standby votes") {
		return !list.isLeaving(id)
	}
	return !list.isLeaving(id) && !list.isStandby(id)
}

// votingPeers returns all members that vote, including those that vote only until a change of membership ends.
func (c *Core) votingPeers() []PeerID {
	conf := c.state.latestConf()
	if c.raftLog != nil {
		conf = c.conf()
	}
	return peerIDs(slices.Concat(conf.GetVoters(), conf.GetVotersOutgoing()))
}

// actsAsStandby reports whether p is listed as a standby, and does not vote. During a switch of sites, the old voters
// are listed as standbys, but still vote.
func (c *Core) actsAsStandby(p PeerID) bool {
	list := &c.state.nodeList
	return list.isStandby(p.Node()) && !list.isLeaving(p.Node()) && !slices.Contains(c.votingPeers(), p)
}

// isStandby reports whether this node acts as a standby.
func (c *Core) isStandby() bool { return c.actsAsStandby(c.state.self) }

// standbys returns the nodes that are listed as standbys, and have no vote.
func (c *Core) standbys() (ids []NodeID) {
	for _, n := range c.state.nodeList.nodes {
		if n.Standby && !hasNode(c.votingPeers(), n.ID) {
			ids = append(ids, n.ID)
		}
	}
	return ids
}

// hasNode reports whether one of the peers is an incarnation of the node.
func hasNode(peers []PeerID, id NodeID) bool {
	return slices.ContainsFunc(peers, func(p PeerID) bool { return p.Node() == id })
}

// checkStandby prepares a request to add the node n or to change its address. A listed node keeps its kind.
func (c *Core) checkStandby(n *Node) error {
	c.processReady() // use the latest list
	listed, isListed := c.state.nodeList.get(n.ID)
	switch {
	case isListed && n.Standby && !listed.Standby:
		return errors.New(`it is in the cluster already, and is no standby: use "cluster switch", or remove it first`)
	case isListed:
		n.Standby = listed.Standby
	case n.Standby:
		return c.checkMinLevel()
	}
	return nil
}

// checkMinLevel returns an error unless this leader's cluster has reached catalog.MinLevel. Below it, only those
// changes of the list of nodes are possible that every version can read.
func (c *Core) checkMinLevel() error {
	if c.err != nil || !c.leads() || !c.catalogIsCurrent() {
		return ErrChanging
	}
	if c.belowMinLevel() {
		return c.oldLevelError()
	}
	return nil
}

// termIDLifetime is the time after which a leader may give its term a new id. If Config.AwayTicks is shorter, the
// leader uses that time instead.
const termIDLifetime = time.Minute

// recordTerm lets a leader that has standbys give its term a random id. A standby that has to copy the log again can
// then tell whether the cluster has continued its old log, or a voter was rolled back.
func (c *Core) recordTerm() {
	if !c.state.nodeList.hasStandby() {
		return
	}
	mayBeQueued := len(c.appends.queued) > 0 // by an earlier call
	if c.err != nil || !c.leads() || !c.catalogIsCurrent() || mayBeQueued {
		return
	}
	term := catalog.Term{Number: c.term, FirstIndex: c.termFirstIndex}
	if last := c.catalog.LastTerm(); last.Number == c.term {
		if !c.termIDIsDue(last) {
			return
		}
		term.FirstIndex = c.tail.last.Index + 1
	}
	// A snapshot of a running machine includes the state of Rand, so the id must also depend on the log.
	term.ID = max(c.cfg.Rand.Uint64()^c.log.LastPosition().ChainHash, 1)
	c.termIDTick = c.ticks
	c.propose(c.newInternalEntry(term.Encode()))
	c.processReady() // so that the catalog has the entry
}

// termIDIsDue reports whether the leader should replace its term's id. New ids let a standby detect a leader that was
// reverted to a snapshot of its running machine, and is therefore still in the same term. The leader waits until all
// non-voters have the last id, because otherwise the log would soon forget the id of a standby that is down.
func (c *Core) termIDIsDue(last catalog.Term) bool {
	lifetimeTicks := min(uint64(termIDLifetime/c.cfg.Tick), c.cfg.awayTicks(c.catalog))
	expired := c.ticks-c.termIDTick >= lifetimeTicks
	logHasGrown := c.tail.last.Index > last.FirstIndex
	if !expired || !logHasGrown {
		return false
	}
	voteOrHaveID := c.votingPeers()
	c.rawNode.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if pr.Match >= last.FirstIndex {
			voteOrHaveID = append(voteOrHaveID, PeerID(id))
		}
	})
	return !slices.ContainsFunc(c.state.nodeList.nodes, func(n Node) bool { return !hasNode(voteOrHaveID, n.ID) })
}

// StandbyReplica describes a standby as the leader sees it.
type StandbyReplica struct {
	// Lag is the age of the oldest entry that the standby is missing, to within about a second or 3%, and LagBytes is
	// the size of all such entries. Both are valid only if LagKnown is set, because this leader has heard from it.
	Lag      time.Duration
	LagBytes int64
	LagKnown bool
	// Overdue reports that cleaning no longer waits for the standby, so that it will probably have to copy the log.
	Overdue bool
}

// standbyReplica returns the leader's view of the standby p, whose log equals the leader's up to match.
func (c *Core) standbyReplica(p PeerID, match uint64) *StandbyReplica {
	r := &StandbyReplica{Overdue: c.isOverdueStandby(p, match)}
	var received uint64
	if received, r.LagKnown = c.receivedIndex(p, match); r.LagKnown {
		r.Lag = c.ageOfEntry(received + 1)
		r.LagBytes = c.log.BytesAfter(received)
	}
	return r
}

// receivedIndex returns how far the log of p reaches, or false if this leader has not heard from it. match is raft's
// Progress.Match, which does not advance during a state transfer.
func (c *Core) receivedIndex(p PeerID, match uint64) (uint64, bool) {
	if match > 0 {
		return match, true
	}
	peer := c.membership.peer(p)
	return peer.report.LastIndex, peer.reportUptime > 0
}

// ageOfEntry returns the time since the first clock entry at or after index, or 0 if there is none, or if the leader
// does not know the time.
func (c *Core) ageOfEntry(index uint64) time.Duration {
	now, _, known := c.Clocks()
	appendedBy := c.catalog.Reader().Clock().WhenEntryReachesAge(index, 0)
	if !known || appendedBy >= now {
		return 0
	}
	return time.Duration(min(now-appendedBy, math.MaxInt64/int64(time.Millisecond))) * time.Millisecond
}

// noteStandbyProgress is like noteProgress. It is called at each tick, so it must also restart the timer of a standby
// that has all entries.
func (c *Core) noteStandbyProgress(p PeerID, match uint64) {
	c.noteProgress(p, match)
	if match >= c.tail.last.Index {
		c.membership.peer(p).progressTick = c.ticks
	}
}

// isOverdueStandby reports whether p is a standby for which cleaning must no longer wait. Unlike a voter, a standby can
// be overdue although it makes progress, because its link may be slower than the appends.
func (c *Core) isOverdueStandby(p PeerID, match uint64) bool {
	if planted.Bug("cleaning waits for a standby") {
		return false
	}
	if !c.actsAsStandby(p) {
		return false
	}
	// A new leader has not heard from anybody yet.
	if c.cleaningIsUrgent() && !c.caughtUp(p, match) && !c.justElected() {
		return true
	}
	peer := c.membership.peer(p)
	limitTicks := c.cfg.awayTicks(c.catalog)
	if c.ticks-max(peer.joinedTick, c.electedTick) < limitTicks {
		return false
	}
	if !peer.wasHeard() || c.ticks-peer.lastMessageTick() >= limitTicks || c.isStuck(p) {
		return true
	}
	received, _ := c.receivedIndex(p, match)
	return c.ageOfEntry(received+1)/c.cfg.Tick >= time.Duration(limitTicks)
}

// Switch makes these nodes the cluster's voters, and all others standbys. Only the leader can do this. It appends a new
// list of nodes, after which any leader takes the remaining steps. The switch is finished when [Status.Voters] are
// these nodes. It can be repeated, or replaced with another one at any time.
//
// The error is ErrChanging if the caller must try again.
func (c *Core) Switch(voters ...NodeID) error {
	defer c.recoverPanic()
	c.processReady() // use the latest list
	switch {
	case c.err != nil || !c.leads():
		return ErrNotLeader
	case c.singleServer != nil:
		return errSingleServer
	case !c.nodeListIsCurrent() || len(c.state.nodeList.leaving) > 0:
		return fmt.Errorf("switch to nodes %v: %w", voters, ErrChanging)
	}
	voters = slices.Compact(slices.Sorted(slices.Values(voters)))
	list := nodeList{nodes: slices.Clone(c.state.nodeList.nodes)}
	for i := range list.nodes {
		list.nodes[i].Standby = !slices.Contains(voters, list.nodes[i].ID)
	}
	err := c.checkSwitch(voters)
	if err == nil && !slices.Equal(list.nodes, c.state.nodeList.nodes) {
		err = c.proposeNodeList(list)
	}
	if err != nil {
		return fmt.Errorf("switch to nodes %v: %w", voters, err)
	}
	return nil
}

// checkSwitch returns an error unless these nodes could take over from the current voters now.
func (c *Core) checkSwitch(voters []NodeID) error {
	if err := c.checkMinLevel(); err != nil {
		return err
	}
	if required := max(c.cfg.Quorum, 1); len(voters) < required {
		return fmt.Errorf("the configured quorum needs at least %d voters", required)
	}
	inSync := slices.Concat(c.inSync(), c.fitLearners())
	inSyncCount := 0
	for _, id := range voters {
		if _, listed := c.state.nodeList.get(id); !listed {
			return fmt.Errorf("node %d is not in the cluster", id)
		}
		if hasNode(inSync, id) {
			inSyncCount++
		} else if c.justElected() {
			return ErrChanging // the node may not have reported to this leader yet
		} else if !hasNode(c.votingPeers(), id) {
			return fmt.Errorf("node %d is not in sync: start it, or wait until it has caught up", id)
		}
	}
	for _, p := range c.fitLearners() {
		report := &c.membership.peer(p).report
		if slices.Contains(voters, p.Node()) && report.Retention.deleteMoreThan(c.cfg.retentionLimits()) {
			return fmt.Errorf("node %d would delete records or backups that the leader keeps: "+
				"start it with the same retention flags", p.Node())
		}
	}
	if inSyncCount <= len(voters)/2 {
		return fmt.Errorf("only %d of them are in sync: start the others first", inSyncCount)
	}
	return nil
}

// switchingSites reports whether a node that is listed as a standby still votes.
func (c *Core) switchingSites() bool {
	list := &c.state.nodeList
	listedAsStandby := func(p PeerID) bool { return list.isStandby(p.Node()) }
	return list.hasStandby() && slices.ContainsFunc(c.votingPeers(), listedAsStandby)
}

// continueSwitch takes the leader's next step in moving the votes and the leadership away from the nodes that are
// listed as standbys. If a step fails, the next tick tries again.
func (c *Core) continueSwitch() {
	if !c.nodeListIsCurrent() || c.confChangePending() || len(c.conf().GetVotersOutgoing()) > 0 {
		return
	}
	mustNotVote := func(p PeerID) bool { return !c.shouldVote(p.Node()) }
	if planted.Bug("switch not finished") {
		if !mustNotVote(c.state.self) {
			return
		}
	}
	newcomers := slices.DeleteFunc(c.fitLearners(), mustNotVote)
	voters := slices.DeleteFunc(c.votingPeers(), mustNotVote)
	inSync := slices.DeleteFunc(c.inSync(), mustNotVote)
	for _, n := range c.state.nodeList.nodes {
		if c.shouldVote(n.ID) && !hasNode(voters, n.ID) && !hasNode(newcomers, n.ID) {
			return // the old site keeps the cluster running until all nodes of the new one are ready
		}
	}
	switch {
	case len(newcomers) > 0:
		c.promote(newcomers)
	case len(inSync) <= len(voters)/2:
		// The new voters could not commit anything by themselves.
	case mustNotVote(c.state.self):
		if c.leaderTransfer.to == 0 {
			c.startLeaderTransfer(c.successorAmong(inSync))
		}
	default:
		c.demoteStandbys()
	}
}

// demoteStandbys turns the voters that are listed as standbys into learners. If such a node has already joined again
// with another raft id, the old id is removed instead.
func (c *Core) demoteStandbys() {
	learners := peerIDs(c.conf().GetLearners())
	var changes []*pb.ConfChangeSingle
	for _, p := range c.votingPeers() {
		change := pb.ConfChangeAddLearnerNode
		if hasNode(learners, p.Node()) {
			change = pb.ConfChangeRemoveNode
		}
		if c.state.nodeList.isStandby(p.Node()) {
			changes = append(changes, &pb.ConfChangeSingle{Type: &change, NodeId: new(uint64(p))})
		}
	}
	_ = c.changeMembers(changes) // if it fails, the next tick tries again
}
