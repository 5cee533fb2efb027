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

// recordBoot saves the machine's boot id if the node runs without syncing each append, and then starts raft. If the
// previous run did not sync, did not stop cleanly, and the machine has rebooted since, acknowledged entries may be
// lost. The node then rejoins with a new raft id, unless it is the only voter.
func (c *Core) recordBoot() {
	lost := c.st.boot != "" && !c.st.clean && c.st.boot != c.cfg.BootID && !c.st.alone()
	c.st.clean, c.st.boot = false, ""
	if c.cfg.Unsynced {
		c.st.boot = c.cfg.BootID
	}
	if lost {
		c.reincarnate()
		return
	}
	c.saveState(c.startOrFail)
}

// startOrFail starts raft, and fails the core if that is impossible. The state that raft depends on must have been
// saved.
func (c *Core) startOrFail() {
	defer c.guard()
	if c.closing {
		return
	}
	if err := c.start(); err != nil {
		c.fail(err)
	}
}

// start starts raft, or leads without raft if this is the only node.
func (c *Core) start() error {
	if c.st.target.Index > 0 {
		c.tail.reset(c.log.LastPosition())
		c.continueStateTransfer()
		return nil
	}
	if err := c.loadCatalog(math.MaxInt); err != nil { // the log may have changed since New
		return err
	}
	first, last := c.log.CleanedEnd(), c.log.LastPosition()
	if c.st.alone() {
		durable, ok := c.watermarks.ResumeAlone(last.Index)
		if !ok {
			return fmt.Errorf("%w: the log ends after entry %d, and has lost later entries that name tiered records: "+
				"restore it from the bucket", ErrState, last.Index)
		}
		if err := c.adoptLogTerm(last.Term); err != nil {
			return err
		}
		c.st.list.index = min(c.st.list.index, last.Index) // later entries were lost
		c.catalog.SetDurable(durable)
		if c.single() {
			c.leadSolo(last)
			return nil
		}
	}
	if c.st.commit > last.Index && !c.st.alone() {
		return c.startIncomplete(last.Index)
	}
	// Retention may have removed entries beyond the saved commit index.
	commit := min(max(c.st.commit, first.Index), last.Index)
	applied := min(max(c.st.applied, first.Index), commit)
	c.raft = &raftLog{
		log: c.log, applied: applied, maxRecent: c.cfg.RecentBytes, st: &c.st, watermarks: &c.watermarks,
		confs:     slices.DeleteFunc(slices.Clone(c.st.confs), func(conf confAt) bool { return conf.index > applied }),
		hardState: &pb.HardState{Term: new(c.st.term), Vote: new(c.st.vote), Commit: new(commit)},
	}
	c.tail.last, c.saved.commit = last, commit
	rn, err := raft.NewRawNode(&raft.Config{
		ID: uint64(c.st.self), ElectionTick: c.cfg.ElectionTicks, HeartbeatTick: 1,
		Storage: c.raft, Applied: applied, AsyncStorageWrites: true,
		MaxSizePerMsg: maxMessageBytes, MaxCommittedSizePerReady: 16 << 20,
		MaxInflightMsgs: 128, MaxInflightBytes: uint64(max(c.cfg.MaxInFlightBytes/2, maxMessageBytes)),
		PreVote: true, CheckQuorum: true, DisableProposalForwarding: true, StepDownOnRemoval: true,
		Logger: discardLogger{},
	})
	if err != nil {
		return fmt.Errorf("start raft: %w", err)
	}
	c.membership.formerVoters = 1
	if n := len(c.raft.confs); n > 0 && c.raft.confs[n-1].index == origin(0).Index {
		c.membership.formerVoters = len(c.conf().GetVoters()) // it is the first membership
	}
	c.rn, c.role, c.leader, c.term = rn, raft.StateFollower, 0, c.st.term
	c.election = election{lastLedTerm: c.term}
	if c.saved.shared {
		c.membership.lastChange = last.Index // any entry that is not applied yet may be a change
	}
	c.applied = applied
	c.makeVisible(applied)
	if c.st.alone() && !c.interim() {
		return c.rn.Campaign() // the only voter
	}
	return nil
}

// startIncomplete is called if the log ends before the saved commit index: durable entries were lost. The node takes a
// new incarnation, and asks to join. raft does not run yet, because the membership may depend on lost entries. Readers
// see the remaining entries, which are all committed. When a leader has accepted the node, resetLog empties the log.
func (c *Core) startIncomplete(last uint64) error {
	c.newIncarnation()
	if err := c.log.Commit(last); err != nil {
		return fmt.Errorf("commit entry %d: %w", last, err)
	}
	c.visible = last
	c.saveState(func() { c.incomplete = true })
	return nil
}

// resetLog empties a log that has lost committed entries, and starts raft. The leader sends all entries again.
func (c *Core) resetLog() {
	c.incomplete, c.copied = false, transferTarget{}
	c.watermarks.Rejoin()
	c.st.commit, c.st.applied, c.st.confs, c.visible, c.applied = 0, 0, nil, 0, 0
	c.resetCatalog(storage.Position{})
	c.issueWithState(&Write{reset: &storage.Position{}, then: c.startOrFail}, 0)
}

// reincarnate restarts raft with a new id for this node, so that the leader no longer relies on what the node has
// acknowledged before. The log stays, and raft replaces the entries that differ from the leader's.
func (c *Core) reincarnate() {
	c.completeAll(ErrQuorumFailed)
	c.role, c.rn, c.leader = raft.StateFollower, nil, 0
	c.newIncarnation()
	c.saveState(c.startOrFail)
}

// newIncarnation gives the node a new random raft id, with which it must join the cluster again.
func (c *Core) newIncarnation() {
	c.st.self = newPeerID(c.cfg.Self, c.cfg.Rand.Uint64())
	c.st.phase, c.st.vote = phaseJoining, 0
}
