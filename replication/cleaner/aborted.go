package cleaner

import (
	"cmp"
	"errors"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// The cleaner removes aborted batches from each segment that it may clean, however few they are. The cluster can forget their
// ranges only afterwards: see docs/internals/transactions.md in package replication.

// crowded is the number of aborted ranges from which on the cleaner releases their segments at once.
const crowded = catalog.MaxAborted / 4

// purgeAborted removes the aborted batches from the segments up to index limit, oldest first.
func (r *rewriter) purgeAborted(limit uint64) error {
	p, view := r.progress.snapshot().BeginPurge(), r.catalog.LogView()
	for p.Index < view.Decided {
		next := view.AbortedAfter(p.Index)
		if next == 0 || next > view.Decided {
			return nil
		}
		p.Index = r.log.Origin().Index
		if next > p.Index {
			s, sealed := r.log.SealedFrom(next)
			if !sealed || s.Last.Index > min(limit, view.Decided) {
				return nil
			}
			if failed, err := r.tolerate(r.purgeSegment(s, view.Outcomes)); failed {
				return err
			}
			p.Index = s.Last.Index
		}
		p.Index = min(p.Index, view.Decided)
		if r.progress.advancePurge(p) {
			r.deadlines.abortedTimer = timer{}
		}
	}
	return nil
}

// errFound ends the search for an aborted batch.
var errFound = errors.New("found")

// purgeSegment rewrites a segment if it has an aborted batch.
func (r *rewriter) purgeSegment(s storage.Segment, outcomes catalog.Outcomes) error {
	err := r.log.ReadBatches(s.Last.Index, func(_ uint64, row batch.Row, body []byte) error {
		aborted, err := outcomes.Aborted(row.Partition, row.Offset, body)
		if aborted {
			return errFound
		}
		return cmp.Or(err, r.pace(len(body)))
	})
	if !errors.Is(err, errFound) {
		return err
	}
	return r.clean(s.Before.Index, s.Last.Index, outcomes.WithoutAborted)
}

// abortedDue returns the index up to which segments must be released because of their aborted batches, or 0.
func (d *deadlines) abortedDue() uint64 {
	first := d.catalog.LogView().AbortedAfter(d.progress.snapshot().Progress().Purged)
	if first == 0 {
		d.abortedTimer = timer{}
		return 0
	}
	d.abortedTimer = d.keepRunning(d.abortedTimer, d.clock, d.anyRemoved())
	if d.abortedTimer.isDue(d.clock) || d.catalog.Transactions().AbortedRanges() >= crowded || d.urgent {
		return first
	}
	return 0
}
