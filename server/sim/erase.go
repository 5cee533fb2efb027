package sim

import (
	"time"

	"github.com/zue-log/zue/storage/batch"
)

const (
	// minBound is the least value of segment.ms and max.compaction.lag.ms that has an effect.
	minBound = 6 * time.Second
	// eraseSlack is added to the longest bound: for min.compaction.lag.ms, and because cleaners pause for up to a third of minBound.
	eraseSlack = 10 * time.Second
	// rest is how long a log must get no entries to count as idle.
	rest = 2 * minBound
)

// checkErased checks that all nodes remove from their files the records that are dead now, within the bound. Then all aborted ranges
// must be forgotten, and the log must come to rest. The cluster has recovered from all faults.
func (w *world) checkErased() {
	if w.plan.bound == 0 || w.heldBack() {
		return
	}
	dead := map[*record]bool{}
	for _, r := range w.records {
		policy, start, exists := w.catalog.Reader().Policy(r.partition.number)
		if !exists || r.offset < max(start, w.localStart(r.partition)) || policy.Compact && r.key != "" && r.partition.latest[r.key] > r.offset {
			dead[r] = true
		}
	}
	w.runUntil(w.now + max(w.plan.bound, 8*time.Second) + eraseSlack) // see someSettings
	for _, n := range w.running() {
		n.checkGone(dead)
	}
	w.stats.Erased += len(dead)
	const timeout = 2 * time.Minute
	deadline, last, since := w.now+timeout, w.lastCommitted, w.now
	for w.now < since+rest || !w.agreed() || w.nodes[0].core.Catalog().Transactions().AbortedRanges() > 0 {
		w.runUntil(w.now + time.Second)
		if w.lastCommitted != last {
			last, since = w.lastCommitted, w.now
		}
		if w.now > deadline {
			w.noteNodes()
			w.violated("the log still gets entries, or has aborted ranges, %v after the last request; its last entry is from %v", timeout, since)
		}
	}
}

// heldBack reports whether damage or wrong clocks may keep records from being removed.
func (w *world) heldBack() bool {
	wrongClocks := 0
	for _, n := range w.nodes {
		if n.clockError != 0 {
			wrongClocks++
		}
	}
	return len(w.nodes) == 1 && w.nodes[0].damaged || 2*wrongClocks >= len(w.nodes[0].core.Status().Voters)
}

// checkGone checks that the node's segments have none of these records.
func (n *node) checkGone(dead map[*record]bool) {
	sealed, open := n.log.Segments()
	for _, s := range append(sealed, open...) {
		err := n.log.ReadBatches(s.Last.Index, func(index uint64, row batch.Row, body []byte) error {
			p := n.world.known(row.Partition)
			records, err := p.decode(body, row.Offset)
			for _, r := range records {
				if dead[p.at(r.offset)] {
					n.noteNodes()
					n.violated("node %d still has %.20q at offset %d of partition %d, in entry %d; its delay is %+v",
						n.id, r.name, r.offset, p.number, index, n.cleaner.Delay())
				}
			}
			return err
		})
		if err != nil && !n.damaged {
			n.violated("node %d: %v", n.id, err)
		}
	}
}
