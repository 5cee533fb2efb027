package core

import (
	"go.etcd.io/raft/v3"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
)

// The catalog lists the offset ranges of aborted transactions, so that readers can skip them. A range is forgotten once
// all members have purged its batches from their disks. See invariants 4 to 6 in docs/internals/transactions.md.

// tickForget lets the leader append an entry that drops aborted transactions from the catalog, once every member has
// reported that their batches are gone from its disk.
func (c *Core) tickForget() {
	due := c.ticks%uint64(c.cfg.ReportTicks) == 0
	if !due || c.catalog.Reader().Transactions().AbortedRanges() == 0 || !c.catalogIsCurrent() {
		return
	}
	var others []watermark.Progress
	replicated := c.solo == nil
	if planted.Bug("range forgotten early") {
		replicated = false
	}
	if replicated {
		if c.membership.pending > c.raft.applied {
			return // a new member may be getting entries
		}
		for _, p := range members(c.conf()) {
			if p != c.state.self {
				others = append(others, c.membership.peer(p).report.Progress)
			}
		}
	}
	if body := c.catalog.EncodeForget(watermark.Forgettable(c.watermarks.Report(), others)); body != nil {
		c.propose(c.newOwnEntry(body))
	}
}

// mayBeOutdated reports whether, according to its last report, node p may still have batches of aborted transactions
// that the cluster no longer tracks. Such a node must discard its log and join again.
func (c *Core) mayBeOutdated(p PeerID) bool {
	return c.cleaningLimits().Outdated(c.membership.peer(p).report.Purged)
}

// startEmpty begins to discard a log that can no longer be trusted. It stops raft, and asks to join the cluster with a
// new raft id. The log is emptied only when a leader has accepted the node.
func (c *Core) startEmpty() {
	planted.Rare("outdated: joins again with an empty log") // marks a case that the simulator must reach
	c.stopRaft()
	c.leader = 0
	if err := c.startIncomplete(c.visible); err != nil {
		c.fail(err)
	}
}

// stopRaft stops raft and all repairs, before the node copies the log or empties it.
func (c *Core) stopRaft() {
	c.completeAll(ErrQuorumFailed)
	c.dropCopier()
	// Keep only the counters, and the record of a repair's write that is still running.
	c.repairs = repairs{repaired: c.repairs.repaired, failed: c.repairs.failed, writing: c.repairs.writing}
	c.role, c.rawNode, c.raft = raft.StateFollower, nil, nil
}
