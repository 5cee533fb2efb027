package sim

import (
	"time"

	"github.com/zue-log/zue/storage/batch"
)

const (
	// minCleaningDelay is the smallest effective value of segment.ms and max.compaction.lag.ms in the simulator.
	minCleaningDelay = 6 * time.Second
	// eraseSlack is added to the deadline by which deleted records must be gone from the disks. It allows for
	// min.compaction.lag.ms, and for cleaners that pause for up to a third of minCleaningDelay.
	eraseSlack = 10 * time.Second
	// idlePeriod is how long a log must get no entries to count as idle.
	idlePeriod = 2 * minCleaningDelay
)

// checkErased checks that records that are now deleted, expired, tiered or overwritten disappear from every node's
// files within segment.ms or max.compaction.lag.ms. The cluster must then drop its metadata about aborted transactions,
// and stop appending entries. It is called after the cluster has recovered from all faults.
func (w *world) checkErased() {
	if !w.plan.cleansWhenIdle() || w.removalMayStall() {
		return
	}
	dead := map[*record]bool{}
	for _, r := range w.records {
		policy, start, exists := w.catalog.Reader().Policy(r.partition.number)
		overwritten := policy.Compact && r.key != "" && r.partition.latestByKey[r.key] > r.offset
		if !exists || r.offset < max(start, w.localLogStart(r.partition)) || overwritten {
			dead[r] = true
		}
	}
	// Topics may override both settings with up to 8 seconds.
	w.runUntil(w.now + max(w.plan.maxCleaningDelay, 8*time.Second) + eraseSlack)
	for _, n := range w.running() {
		n.checkGone(dead)
	}
	w.stats.Erased += len(dead)
	w.awaitIdleLog()
}

// awaitIdleLog checks that a cluster without requests finishes its background work. It waits until no entry has been
// committed for idlePeriod, all nodes agree, and the metadata lists no aborted transactions.
func (w *world) awaitIdleLog() {
	const timeout = 2 * time.Minute
	deadline := w.now + timeout
	lastIndex, idleSince := w.lastCommitted, w.now
	listsAborts := func() bool { return w.nodes[0].core.Catalog().Transactions().AbortedRanges() > 0 }
	for w.now < idleSince+idlePeriod || !w.converged() || listsAborts() {
		w.runUntil(w.now + time.Second)
		if w.lastCommitted != lastIndex {
			lastIndex, idleSince = w.lastCommitted, w.now
		}
		if w.now > deadline {
			w.traceNodes()
			w.failRun("the log still gets entries, or has aborted ranges, %v after the last request; "+
				"its last entry is from %v", timeout, idleSince)
		}
	}
}

// removalMayStall reports whether retention and compaction may be unable to remove records. That is so if a single
// server has a corrupt log, which nobody can repair, or if at least half of the voters have wrong clocks.
func (w *world) removalMayStall() bool {
	wrongClocks := 0
	for _, n := range w.nodes {
		if n.clockError != 0 {
			wrongClocks++
		}
	}
	return len(w.nodes) == 1 && w.nodes[0].corrupted || 2*wrongClocks >= len(w.nodes[0].core.Status().Voters)
}

// checkGone checks that the node's segment files contain none of the given records, which should have been erased by
// now.
func (n *node) checkGone(dead map[*record]bool) {
	sealed, open := n.log.Segments()
	for _, s := range append(sealed, open...) {
		err := n.log.ReadBatches(s.EndLogPos.Index, func(index uint64, row batch.Row, body []byte) error {
			p := n.world.modelOf(row.Partition)
			records, err := p.decode(body, row.Offset)
			if batch.IsStub(body) && err == nil {
				// A stub has no records to erase, and stays until the last one is dead.
				records = records[len(records)-1:]
			}
			for _, r := range records {
				if dead[p.at(r.offset)] {
					n.traceNodes()
					n.failRun("node %d still has %.20q at offset %d of partition %d, in entry %d; its delay is %+v",
						n.id, r.name, r.offset, p.number, index, n.cleaner.Delay())
				}
			}
			return err
		})
		if err != nil && !n.corrupted {
			n.failRun("node %d: %v", n.id, err)
		}
	}
}
