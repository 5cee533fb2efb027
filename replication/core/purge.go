package core

import (
	"go.etcd.io/raft/v3"

	"github.com/zue-log/zue/replication/internal/planted"
)

// How the cluster forgets aborted ranges: see invariants 4 to 6 in TRANSACTIONS.md.

// notePurged records the cleaner's value of Cleaned.Purged, unless entries of other members may have arrived without its knowledge.
func (c *Core) notePurged(index uint64) {
	copying := c.out.Replaced > 0 || c.repairs.current != nil || c.st.target.Index > 0
	if !copying && !c.outdated() {
		c.st.purged = max(c.st.purged, index)
	}
}

// tickForget lets a leader append an entry that forgets the ranges whose batches no member has.
func (c *Core) tickForget() {
	if c.ticks%uint64(c.cfg.ReportTicks) != 0 || c.catalog.AbortedRanges() == 0 || !c.settled() {
		return
	}
	purged := c.retention.durable.Purged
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
				purged = min(purged, c.membership.peer(p).report.Purged)
			}
		}
	}
	if body := c.catalog.EncodeForget(purged); body != nil {
		c.propose(c.newControl(body))
	}
}

// outdated reports whether the log may have batches of a forgotten range.
func (c *Core) outdated() bool { return c.catalog.Forgotten() > c.st.purged }

// mayBeOutdated reports whether another node may give up its log, as far as this leader knows.
func (c *Core) mayBeOutdated(p PeerID) bool {
	return c.catalog.Forgotten() > c.membership.peer(p).report.Purged
}

// startEmpty stops raft, and makes the node join again with an empty log.
func (c *Core) startEmpty() {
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
	c.repairs = repairs{repaired: c.repairs.repaired, failed: c.repairs.failed}
	c.role, c.rn, c.raft = raft.StateFollower, nil, nil
}
