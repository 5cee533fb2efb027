package cleaner

import (
	"cmp"
	"errors"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// rewriter rewrites and merges segments, leaving out the batches that no reader needs.
type rewriter struct {
	*workspace
	deadlines *deadlines // says by when records must be removed
	inventory *inventory // counts the removable bytes of each segment

	dueBytes    int64  // bytes of the segments that this cleaning cycle has rewritten to meet a deadline
	noMergeUpTo uint64 // a paused compaction relies on the segments up to this entry index, so they must not be merged
}

// budgetUsedUp reports whether this cleaning cycle has rewritten as many bytes as it may to meet deadlines. The budget
// keeps a backlog of such rewrites from delaying retention and compaction.
func (r *rewriter) budgetUsedUp() bool { return r.dueBytes >= maxRewriteSegments*r.opts.SegmentBytes }

// rewrite rewrites and merges the segments up to maxIndex, leaving out unneeded records, until no further rewrite is
// worthwhile or required by a deadline.
func (r *rewriter) rewrite(maxIndex uint64) error {
	for {
		segments, err := r.inventory.segments(maxIndex)
		if err != nil {
			return err
		}
		r.markDue(segments) // sets due in those that must be rewritten now to meet a deadline
		// A paused compaction relies on the segment boundaries up to entry r.noMergeUpTo, so these must not be merged.
		for i := range segments {
			segments[i].mustNotMerge = segments[i].EndLogPos.Index <= r.noMergeUpTo
		}
		free, _ := r.opts.Free()
		// The old segments stay until the new one is complete, so it may take only half of the free space.
		from, to := chooseSegments(segments, min(r.opts.SegmentBytes, free/2), r.lowOnSpace)
		if from == to {
			return nil
		}
		err = r.rewriteAsOne(segments[from:to])
		if fatal := r.logUnlessFatal(err); fatal != nil {
			return fatal
		}
		for _, s := range segments[from:to] {
			if err != nil {
				r.failedSegments[s.EndLogPos.Index] = true // so that it is not chosen again
			} else if s.due {
				// Each cleaning cycle may rewrite only so many bytes for deadlines. Count a minimum for a tiny segment.
				r.dueBytes += max(s.Bytes, r.opts.SegmentBytes/maxRewriteSegments)
			}
		}
	}
}

// pin keeps the segments up to index from being merged until unpin is called, because a paused compaction relies on
// where they begin and end.
func (r *rewriter) pin(index uint64) (unpin func()) {
	before := r.noMergeUpTo
	r.noMergeUpTo = max(before, index)
	return func() { r.noMergeUpTo = before }
}

// markDue sets the due flag of the segments to rewrite next. It chooses among those whose deleted records are due to be
// erased. The first choice in a cleaning cycle is the segment that has been due the longest, so that no topic starves.
// Later choices prefer the segments with the shortest segment.ms.
func (r *rewriter) markDue(segments []segment) {
	if planted.Bug("deadline ignored") { // a deliberate bug, only in test builds
		return
	}
	if r.budgetUsedUp() { // let other work run first
		return
	}
	// The segments with the lowest rank are selected.
	const notEligible = math.MaxInt64
	firstChoice := r.dueBytes == 0
	rank := func(s *segment) int64 {
		t := r.deadlines.timers[s.StartLogPos.Index]
		if t == nil || !t.erasure.isDue(r.deadlines.clockMillis) || s.failed {
			return notEligible
		}
		if firstChoice {
			return t.erasure.beginAt
		}
		halfOfSegmentMillis := max(t.erasure.deadline-t.erasure.beginAt, 0)
		return int64(deadlineClass(halfOfSegmentMillis)) // a logarithm, so similar times get the same rank
	}
	lowest := int64(notEligible - 1)
	for i := range segments {
		lowest = min(lowest, rank(&segments[i]))
	}
	for i := range segments {
		segments[i].due = rank(&segments[i]) == lowest
	}
}

// deleteOldestSegments deletes the oldest segments up to maxIndex. It stops at the first one that has bytes that
// readers need.
func (r *rewriter) deleteOldestSegments(maxIndex uint64) error {
	segments, err := r.inventory.segments(maxIndex)
	if err != nil {
		return err
	}
	n := slices.IndexFunc(segments, func(s segment) bool { return s.liveBytes > 0 })
	if n < 0 {
		n = len(segments)
	}
	if n == 0 {
		return nil
	}
	return r.log.TruncatePrefix(segments[n-1].EndLogPos.Index + 1)
}

// rewriteAsOne replaces adjacent segments with one that has no records before the log start offsets of their
// partitions.
func (r *rewriter) rewriteAsOne(old []segment) error {
	var o obsoleteRecords // used only for its buffers
	mayGrow := true
	deletedRecordsRemain := false
	// r.rewriteRange drops whole batches. This filter handles a batch that has the log start offset in its middle.
	strip := func(_ uint64, row batch.Row, body []byte) ([]byte, error) {
		_, start, exists := r.catalog.Policy(row.Partition)
		if !exists || start <= row.Offset || start >= row.Offset+uint64(row.Count) {
			return body, nil
		}
		out, err := o.strip(row, body, start)
		if len(out) > len(body) && !mayGrow {
			r.opts.Logger.Warn("cannot remove the first records of a batch: compressed again, it would be too large; "+
				"trim the whole batch",
				"partition", row.Partition, "offset", row.Offset, "end", row.Offset+uint64(row.Count))
			deletedRecordsRemain = true
			return body, nil
		}
		return out, cmp.Or(err, r.throttleDecompression(len(o.decompressed)))
	}
	after, last := old[0].StartLogPos.Index, old[len(old)-1].EndLogPos.Index
	err := r.rewriteRange(after, last, strip)
	// A batch can grow if its producer compressed it better. If it no longer fits, retry and leave such batches whole.
	if errors.Is(err, storage.ErrTooLarge) {
		mayGrow = false
		err = r.rewriteRange(after, last, strip)
	}
	if err == nil {
		r.deadlines.mergeTimers(old, deletedRecordsRemain)
	}
	return err
}

// rewriteRange rewrites the segments with the entries in (after, last] as one segment, without the batches that no
// reader needs. retain may remove further records or batches.
func (r *rewriter) rewriteRange(after, last uint64, retain storage.KeepFunc) error {
	defer delete(r.inventory.sealedStats, indexRange{after, last}) // the cached byte counts will be out of date
	return r.log.Clean(after, last, func(index uint64, row batch.Row, body []byte) ([]byte, error) {
		out, err := retain(index, row, body)
		if err != nil {
			return nil, err
		}
		if fate, _ := r.classifyBatch(row, body); fate == unneeded { // after an error, the batch stays
			out = nil
		}
		return out, r.throttle(len(body) + len(out))
	})
}
