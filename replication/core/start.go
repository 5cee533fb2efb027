package core

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/storage"
)

// These errors report that the state file does not match the segments, so deleted keys or aborted records could come
// back: see docs/internals/fingerprint.md. [New] wraps them together with storage.ErrCorrupt.
var (
	// ErrStateLost says that a log has entries, but not the state of the node that wrote them.
	ErrStateLost = errors.New("the log has lost its state file, which shows whether the segments belong together")
	// ErrStateOutdated says that, according to its state file, the only voter may still have batches of aborted
	// transactions that its log no longer lists as aborted.
	ErrStateOutdated = errors.New(
		"the state file is older than the newest entries, as in a copy of a directory that was in use")
)

// recordBoot puts the machine's boot id into the node's state, or "" if this run syncs each append. It is called at
// every start, even if the node is not in a cluster yet, so that the boot id is saved before the node acknowledges its
// first entry.
func (c *Core) recordBoot() {
	c.state.cleanShutdown = false
	c.state.bootID = ""
	if c.cfg.Unsynced {
		c.state.bootID = c.cfg.BootID
	}
}

// startAfterBootCheck saves the boot id, and then starts raft. previous is the state that the previous run has left.
// Acknowledged entries may be lost if that run did not sync each append, did not stop cleanly, and had another boot id
// of the machine. The node then rejoins with a new raft id, unless it is the only voter.
func (c *Core) startAfterBootCheck(previous *state) {
	crashedWithoutSyncs := previous.bootID != "" && !previous.cleanShutdown
	rebooted := previous.bootID != c.cfg.BootID
	if crashedWithoutSyncs && rebooted && !previous.isOnlyVoter() {
		c.rejoinWithNewID()
		return
	}
	c.saveState(c.startOrFail)
}

// startOrFail starts raft, and fails the core if that is impossible. The state that raft depends on must have been
// saved.
func (c *Core) startOrFail() {
	defer c.recoverPanic()
	if c.closing {
		return
	}
	if err := c.start(); err != nil {
		c.fail(err)
	}
}

// start starts raft, or leads without raft if this is the only node.
func (c *Core) start() error {
	if c.state.inStateTransfer() {
		// The node is copying the log from other members. raft starts when that is finished.
		c.tail.reset(c.log.LastPosition())
		c.continueStateTransfer()
		return nil
	}
	if err := c.loadCatalog(math.MaxInt); err != nil { // the log may have changed since New
		return err
	}
	first, last := c.log.CleanedEnd(), c.log.LastPosition()
	if c.owesInitialLevel(last) {
		c.writeInitialLevel(last)
		return nil
	}
	if c.state.isOnlyVoter() {
		if err := c.adaptStateToLog(last); err != nil {
			return err
		}
		if c.isSingleServer() {
			c.leadAsSingleServer(last)
			return nil
		}
	}
	if c.state.commit > last.Index && !c.state.isOnlyVoter() {
		// Committed entries were lost, so the node must join again.
		return c.rejoinAfterDataLoss(last.Index)
	}
	return c.startRaft(first, last)
}

// adaptStateToLog makes the saved state of a cluster's only voter agree with its log, which ends at last. The log may
// have lost its newest entries, and no other node can resend them.
func (c *Core) adaptStateToLog(last storage.Position) error {
	cleaningProgress, ok := c.watermarks.ResumeAsOnlyVoter(last.Index)
	if !ok {
		return fmt.Errorf("%w: the log ends after entry %d, and has lost later entries that name tiered records: "+
			"restore it from the bucket", ErrState, last.Index)
	}
	if err := c.adoptLogTerm(last.Term); err != nil {
		return err
	}
	// The entry with the list of nodes may be lost too.
	c.state.nodeList.index = min(c.state.nodeList.index, last.Index)
	c.catalog.SetSavedCleaningState(cleaningProgress)
	return nil
}

// startRaft starts raft as a follower, from the saved state and the entries between the log positions first and last.
func (c *Core) startRaft(first, last storage.Position) error {
	// Retention may have removed entries beyond the saved commit index.
	commit := min(max(c.state.commit, first.Index), last.Index)
	applied := min(max(c.state.applied, first.Index), commit)
	c.raftLog = &raftLog{
		log: c.log, applied: applied, maxRecent: c.cfg.RecentBytes, state: &c.state, watermarks: &c.watermarks,
		confs: slices.DeleteFunc(slices.Clone(c.state.confs), func(conf confAt) bool {
			return conf.index > applied
		}),
		hardState: &pb.HardState{Term: new(c.state.term), Vote: new(c.state.vote), Commit: new(commit)},
	}
	c.tail.last = last
	c.saved.commit = commit
	rn, err := raft.NewRawNode(&raft.Config{
		ID: uint64(c.state.self), ElectionTick: c.cfg.ElectionTicks, HeartbeatTick: 1,
		Storage: c.raftLog, Applied: applied, AsyncStorageWrites: true,
		MaxSizePerMsg: maxMessageBytes, MaxCommittedSizePerReady: 16 << 20,
		MaxInflightMsgs: 128, MaxInflightBytes: uint64(max(c.cfg.MaxInFlightBytes/2, maxMessageBytes)),
		PreVote: true, CheckQuorum: true, DisableProposalForwarding: true, StepDownOnRemoval: true,
		Logger: discardLogger{},
	})
	if err != nil {
		return fmt.Errorf("start raft: %w", err)
	}
	c.membership.formerVoterCount = minFormerVoters(c.conf())
	if n := len(c.raftLog.confs); n > 0 && c.raftLog.confs[n-1].index == initialPosition(0).Index {
		c.membership.formerVoterCount = len(c.conf().GetVoters()) // it is the first membership
	}
	c.resetToFollower()
	c.rawNode = rn
	c.term = c.state.term
	c.election = election{lastTermWithLeader: c.term}
	if c.saved.replicated {
		// The log has been replicated, so any unapplied entry may change the membership. Assume that the last one does.
		c.membership.lastConfIndex = last.Index
	}
	c.appliedIndex = applied
	c.makeVisible(applied)
	if c.state.isOnlyVoter() {
		return c.rawNode.Campaign() // the only voter
	}
	return nil
}

// resetToFollower discards the running raft instance, if any, and makes this node a follower without a known leader.
func (c *Core) resetToFollower() {
	c.rawNode = nil
	c.role = raft.StateFollower
	c.leader = 0
}

// rejoinAfterDataLoss makes a node whose log has lost committed entries rejoin the cluster. The node takes a new raft
// id, and then sets c.lostCommitted, which makes it ask to join. raft does not run yet, because the membership may
// depend on the lost entries. Readers still see the entries up to lastIndex, until a leader accepts the node and the
// log is emptied.
func (c *Core) rejoinAfterDataLoss(lastIndex uint64) error {
	c.newIncarnation()
	if err := c.log.Commit(lastIndex); err != nil {
		return fmt.Errorf("commit entry %d: %w", lastIndex, err)
	}
	c.visibleIndex = lastIndex
	c.saveState(func() { c.lostCommitted = true })
	return nil
}

// resetLog empties a log that has lost committed entries, and starts raft. The leader sends all entries again.
func (c *Core) resetLog() {
	c.lostCommitted = false
	c.lastStateTransfer = transferTarget{}
	// The resent entries will contain aborted batches again, so forget how far this node had removed them.
	c.watermarks.Rejoin()
	c.state.confs = nil
	c.state.commit, c.state.applied = 0, 0
	c.state.requiredIndex = c.state.nodeList.index
	c.visibleIndex, c.appliedIndex = 0, 0
	c.resetCatalog(storage.Position{})
	// Empty the log on disk and save the state with commit index 0. Start raft when that write is done.
	c.issueWithState(&Write{resetTo: &storage.Position{}, onDurable: c.startOrFail}, 0)
}

// rejoinWithNewID restarts raft with a new id for this node, so that the leader no longer relies on what the node has
// acknowledged before. The log stays, and raft replaces the entries that differ from the leader's.
func (c *Core) rejoinWithNewID() {
	c.completeAll(ErrQuorumFailed)
	c.resetToFollower()
	c.newIncarnation()
	c.saveState(c.startOrFail)
}

// newIncarnation gives the node a new random raft id, with which it must join the cluster again.
func (c *Core) newIncarnation() {
	c.state.self = newPeerID(c.cfg.Self, c.cfg.Rand.Uint64())
	c.state.phase = phaseJoining
	c.state.vote = raft.None
}
