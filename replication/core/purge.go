package core

import (
	"go.etcd.io/raft/v3"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
)

// How the cluster forgets aborted ranges: see invariants 4 to 6 in docs/internals/transactions.md.

// tickForget lets a leader append an entry that forgets the ranges whose batches no member has.
func (c *Core) tickForget() {
	if c.ticks%uint64(c.cfg.ReportTicks) != 0 || c.catalog.Reader().Transactions().AbortedRanges() == 0 || !c.settled() {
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
			if p != c.st.self {
				others = append(others, c.membership.peer(p).report.Progress)
			}
		}
	}
	if body := c.catalog.EncodeForget(watermark.Forgettable(c.watermarks.Report(), others)); body != nil {
		c.propose(c.newOwnEntry(body))
	}
}

// mayBeOutdated reports whether another node may give up its log, as far as this leader knows.
func (c *Core) mayBeOutdated(p PeerID) bool {
	return c.view().Outdated(c.membership.peer(p).report.Purged)
}

// startEmpty stops raft, and makes the node join again with an empty log.
func (c *Core) startEmpty() {
	planted.Rare("outdated: joins again with an empty log")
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
	c.repairs = repairs{repaired: c.repairs.repaired, failed: c.repairs.failed, writing: c.repairs.writing}
	c.role, c.rn, c.raft = raft.StateFollower, nil, nil
}
