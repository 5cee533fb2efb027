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

// purgeAborted removes the batches of aborted transactions from the sealed segments up to maxIndex, oldest first. It
// stops at the last stable entry, because later transactions may still be open.
func (r *rewriter) purgeAborted(maxIndex uint64) error {
	purged := r.progress.snapshot().BeginPurge() // no aborted batch remains up to entry purged.Index
	view := r.catalog.LogView()
	for purged.Index < view.LastStableIndex {
		nextAborted := view.NextAbortedIndex(purged.Index)
		if nextAborted == 0 || nextAborted > view.LastStableIndex {
			return nil
		}
		if logStart := r.log.Origin().Index; nextAborted <= logStart {
			purged.Index = logStart // retention has already deleted the entry
		} else {
			s, sealed := r.log.SealedFrom(nextAborted)
			if !sealed || s.EndLogPos.Index > min(maxIndex, view.LastStableIndex) {
				return nil
			}
			if err := r.purgeSegment(s, view.Outcomes); err != nil {
				return r.logUnlessFatal(err)
			}
			purged.Index = s.EndLogPos.Index
		}
		purged.Index = min(purged.Index, view.LastStableIndex)
		if r.progress.advancePurge(purged) {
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
	d.abortedTimer = d.updateTimer(d.abortedTimer, d.clockMillis, d.shortestErasureTimeLimit())
	if d.abortedTimer.isDue(d.clockMillis) ||
		d.catalog.Transactions().AbortedRanges() >= urgentAbortedRanges ||
		d.lowOnSpace {
		return first
	}
	return 0
}
