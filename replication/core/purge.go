package core

import (
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
)

// The catalog lists the offset ranges of aborted transactions, so that readers can skip them. A range is forgotten once
// all members have purged its batches from their disks. See invariants 4 to 6 in docs/internals/transactions.md.

// tickForgetAborted lets the leader append an entry that drops aborted transactions from the catalog, once every member
// has reported that their batches are gone from its disk.
func (c *Core) tickForgetAborted() {
	due := c.ticks%uint64(c.cfg.ReportTicks) == 0
	if !due || c.catalog.Reader().Transactions().AbortedRanges() == 0 || !c.catalogIsCurrent() {
		return
	}
	var others []watermark.Progress
	replicated := c.singleServer == nil
	if planted.Bug("range forgotten early") {
		replicated = false
	}
	if replicated {
		if c.confChangePending() {
			return // a new member may be getting entries
		}
		c.rawNode.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			if p := PeerID(id); p != c.state.self && !c.mustForgetWithout(p, pr.Match) {
				others = append(others, c.membership.peer(p).report.Progress)
			}
		})
	}
	purgedUpTo := watermark.AbortsPurgedByAll(c.watermarks.Report(), others)
	if body := c.catalog.EncodeForgetAborts(purgedUpTo); body != nil {
		c.propose(c.newInternalEntry(body))
	}
}

// mustForgetWithout reports whether p is a standby for which the list of aborted transactions cannot wait. Even one
// that is in sync must not fill the list, for example because its cleaner is stuck, since transactions would be
// refused.
func (c *Core) mustForgetWithout(p PeerID, match uint64) bool {
	almostFull := c.catalog.Reader().Transactions().AbortedRanges() >= catalog.MaxAborted/3*2
	return c.isOverdueStandby(p, match) || almostFull && c.actsAsStandby(p)
}

// mayHaveStaleAborts reports whether, according to its last report, node p may still have batches of aborted
// transactions that the cluster no longer tracks. Such a node must discard its log and join again.
func (c *Core) mayHaveStaleAborts(p PeerID) bool {
	return c.cleaningLimits().ForgotAbortsAfter(c.membership.peer(p).report.AbortsPurgedUpTo)
}

// discardLogAndRejoin begins to discard a log that can no longer be trusted. It stops raft, and asks to join the
// cluster with a new raft id. The log is emptied only when a leader has accepted the node.
func (c *Core) discardLogAndRejoin() {
	planted.Rare("outdated: joins again with an empty log") // marks a case that the simulator must reach
	c.stopRaft()
	c.leader = 0
	if err := c.rejoinAfterDataLoss(c.visibleIndex); err != nil {
		c.fail(err)
	}
}

// stopRaft stops raft and all repairs, before the node copies the log or empties it.
func (c *Core) stopRaft() {
	c.completeAll(ErrQuorumFailed)
	c.dropCopier()
	// Keep only the counters, and the record of a repair's write that is still running.
	c.repairs = repairs{
		repaired:        c.repairs.repaired,
		failed:          c.repairs.failed,
		writeWatermarks: c.repairs.writeWatermarks,
	}
	c.role = raft.StateFollower
	c.rawNode, c.raftLog = nil, nil
}
