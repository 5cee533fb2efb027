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
	deadlines *deadlines
	inventory *inventory

	dueBytes int64  // bytes of the segments that runOnce has cleaned because they were due
	pinned   uint64 // segments up to this entry index must not be merged
}

// rewrite cleans segments up to index limit for as long as that is worth it. It merges them up to their full size, and
// up to half of the free space, because the old segments stay until the new one is complete.
func (r *rewriter) rewrite(limit uint64) error {
	for {
		segments, err := r.inventory.segments(limit)
		if err != nil {
			return err
		}
		r.markDue(segments)
		for i := range segments {
			segments[i].pinned = segments[i].Last.Index <= r.pinned
		}
		free, _ := r.o.Free()
		from, to := chooseRun(segments, min(r.o.SegmentBytes, free/2), r.lowOnSpace)
		if from == to {
			return nil
		}
		failed, err := r.tolerate(r.rewriteRun(segments[from:to]))
		if err != nil {
			return err
		}
		for _, s := range segments[from:to] {
			if failed {
				r.failed[s.Last.Index] = true
			} else if s.due {
				r.dueBytes += max(s.Bytes, r.o.SegmentBytes/maxRun)
			}
		}
	}
}

// pin keeps the segments up to index from being merged until unpin is called, because a paused compaction relies on
// where they begin and end.
func (r *rewriter) pin(index uint64) (unpin func()) {
	before := r.pinned
	r.pinned = max(before, index)
	return func() { r.pinned = before }
}

// markDue selects the segments to rewrite next among those whose timer for erasing removed records is due. Segments
// with the shortest segment.ms come first. But each call of runOnce begins with the segment that has been due the
// longest, so that one topic cannot starve the others.
func (r *rewriter) markDue(segments []segment) {
	if planted.Bug("deadline ignored") {
		return
	}
	if r.dueBytes >= maxRun*r.o.SegmentBytes { // let the other work run first; Run calls runOnce again
		return
	}
	rank := func(s *segment) int64 {
		switch t := r.deadlines.timers[s.Before.Index]; {
		case t == nil || !t.removed.isDue(r.deadlines.clock) || s.failed:
			return math.MaxInt64
		case r.dueBytes == 0:
			return t.removed.due
		default:
			return int64(deadlineClass(max(t.removed.deadline-t.removed.due, 0)))
		}
	}
	lowest := int64(math.MaxInt64 - 1)
	for i := range segments {
		lowest = min(lowest, rank(&segments[i]))
	}
	for i := range segments {
		segments[i].due = rank(&segments[i]) == lowest
	}
}

// removeBeginning deletes the oldest segments, up to index limit, for as long as they contain nothing that readers
// need.
func (r *rewriter) removeBeginning(limit uint64) error {
	segments, err := r.inventory.segments(limit)
	if err != nil {
		return err
	}
	n := slices.IndexFunc(segments, func(s segment) bool { return s.live > 0 })
	if n < 0 {
		n = len(segments)
	}
	if n == 0 {
		return nil
	}
	return r.log.TruncatePrefix(segments[n-1].Last.Index + 1)
}

// rewriteRun replaces adjacent segments with one that has no records before the log start offsets of their partitions.
func (r *rewriter) rewriteRun(old []segment) error {
	var o obsolete
	mayGrow, stuck := true, false
	strip := func(_ uint64, row batch.Row, body []byte) ([]byte, error) {
		_, start, exists := r.catalog.Policy(row.Partition)
		if !exists || start <= row.Offset || start >= row.Offset+uint64(row.Count) {
			return body, nil
		}
		out, err := o.strip(row, body, start)
		if len(out) > len(body) && !mayGrow {
			r.o.Logger.Warn(
				"cannot remove the first records of a batch: compressed again, it would be too large; trim the whole batch",
				"partition", row.Partition, "offset", row.Offset, "end", row.Offset+uint64(row.Count))
			stuck = true
			return body, nil
		}
		return out, cmp.Or(err, r.pace(len(o.plain)/decompressedPerPacedByte))
	}
	after, last := old[0].Before.Index, old[len(old)-1].Last.Index
	err := r.clean(after, last, strip)
	if errors.Is(err, storage.ErrTooLarge) { // a batch has grown, because its producer compressed it better
		mayGrow = false
		err = r.clean(after, last, strip)
	}
	if err == nil {
		r.deadlines.mergeTimers(old, stuck)
	}
	return err
}

// clean rewrites the segments with the entries in (after, last] as one segment, without the batches that no reader
// needs. retain may remove further records or batches.
func (r *rewriter) clean(after, last uint64, retain storage.KeepFunc) error {
	defer delete(r.inventory.known, span{after, last})
	return r.log.Clean(after, last, func(index uint64, row batch.Row, body []byte) ([]byte, error) {
		out, err := retain(index, row, body)
		if err != nil {
			return nil, err
		}
		if fate, _ := r.judge(row, body); fate == unneeded { // after an error, the batch stays
			out = nil
		}
		return out, r.pace(len(body) + len(out))
	})
}
