package cleaner

import (
	"cmp"
	"errors"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// The cleaner removes aborted batches from each segment that it may clean, however few they are, because the catalog
// must remember an aborted transaction until all nodes have done so: see docs/internals/transactions.md.

// urgentAbortedRanges is the point at which the catalog's list of aborted transactions counts as filling up. The list
// shrinks only when their batches are removed, so the cleaner then stops waiting for its timer.
const urgentAbortedRanges = catalog.MaxAborted / 4

// purgeAborted removes the batches of aborted transactions from the sealed segments up to maxIndex, oldest first.
func (r *rewriter) purgeAborted(maxIndex uint64) error {
	p, view := r.progress.snapshot().BeginPurge(), r.catalog.LogView()
	// p.Index is the progress: no aborted batch remains up to that entry. Each iteration rewrites the segment with the
	// next aborted batch. The loop stops at entry view.LastStableIndex, because later transactions may still be open.
	for p.Index < view.LastStableIndex {
		next := view.NextAbortedIndex(p.Index)
		if next == 0 || next > view.LastStableIndex {
			return nil
		}
		// If retention has already deleted the entry next, just advance to the beginning of the log.
		p.Index = r.log.Origin().Index
		if next > p.Index {
			s, sealed := r.log.SealedFrom(next)
			if !sealed || s.EndLogPos.Index > min(maxIndex, view.LastStableIndex) {
				return nil
			}
			if failed, err := r.tolerate(r.purgeSegment(s, view.Outcomes)); failed {
				return err // nil if the cleaner can go on with its other work
			}
			p.Index = s.EndLogPos.Index
		}
		p.Index = min(p.Index, view.LastStableIndex)
		if r.progress.advancePurge(p) {
			r.deadlines.abortedTimer = timer{} // after progress, the wait for the remaining batches starts over
		}
	}
	return nil
}

// errFound ends the search for an aborted batch.
var errFound = errors.New("found")

// purgeSegment rewrites a segment if it has an aborted batch.
func (r *rewriter) purgeSegment(s storage.Segment, outcomes catalog.Outcomes) error {
	err := r.log.ReadBatches(s.EndLogPos.Index, func(_ uint64, row batch.Row, body []byte) error {
		aborted, err := outcomes.Aborted(row.Partition, row.Offset, body)
		if aborted {
			return errFound
		}
		return cmp.Or(err, r.throttle(len(body)))
	})
	if !errors.Is(err, errFound) {
		return err
	}
	return r.rewriteRange(s.StartLogPos.Index, s.EndLogPos.Index, outcomes.WithoutAborted)
}

// abortedDue returns the index of the first entry that may have a batch of an aborted transaction, if it is time to
// remove such batches. Otherwise it returns 0. It also starts and stops the timer that limits how long they may wait.
func (d *deadlines) abortedDue() uint64 {
	first := d.catalog.LogView().NextAbortedIndex(d.progress.snapshot().Progress().AbortsPurgedUpTo)
	if first == 0 {
		d.abortedTimer = timer{}
		return 0
	}
	// They may wait for the shortest segment.ms of all topics, unless there are too many or the disk is almost full.
	d.abortedTimer = d.updateTimer(d.abortedTimer, d.clockMillis, d.shortestErasureBound())
	if d.abortedTimer.isDue(d.clockMillis) ||
		d.catalog.Transactions().AbortedRanges() >= urgentAbortedRanges ||
		d.lowOnSpace {
		return first
	}
	return 0
}
