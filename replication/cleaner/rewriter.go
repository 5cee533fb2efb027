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

// rewriter replaces segments with ones that have no dead batches.
type rewriter struct {
	*workspace
	deadlines *deadlines
	inventory *inventory

	forced int64  // bytes of the segments that runOnce has cleaned because they were due
	pinned uint64 // see pin
}

// rewrite cleans segments up to index limit for as long as that is worth it. It merges them up to their full size, and up to half
// of the free space, because the old segments stay until the new one is complete.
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
		from, to := choose(segments, min(r.o.SegmentBytes, free/2), r.urgent)
		if from == to {
			return nil
		}
		failed, err := r.tolerate(r.purge(segments[from:to]))
		if err != nil {
			return err
		}
		for _, s := range segments[from:to] {
			if failed {
				r.failed[s.Last.Index] = true
			} else if s.due {
				r.forced += max(s.Bytes, r.o.SegmentBytes/maxRun)
			}
		}
	}
}

// pin keeps the segments up to an index from being merged until unpin is called, because a compaction relies on their bounds.
func (r *rewriter) pin(index uint64) (unpin func()) {
	before := r.pinned
	r.pinned = max(before, index)
	return func() { r.pinned = before }
}

// markDue marks the segments that must lose their removed records now. The shortest bounds come first. But each call of runOnce
// begins with the segment that has been due for the longest time, so that one topic cannot keep the others waiting for ever.
func (r *rewriter) markDue(segments []segment) {
	if planted.Bug("deadline ignored") {
		return
	}
	if r.forced >= maxRun*r.o.SegmentBytes {
		return
	}
	rank := func(s *segment) int64 {
		switch t := r.deadlines.timers[s.Before.Index]; {
		case t == nil || !t.removed.isDue(r.deadlines.clock) || s.failed:
			return math.MaxInt64
		case r.forced == 0:
			return t.removed.due
		default:
			return int64(classOf(max(t.removed.deadline-t.removed.due, 0)))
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

// removeBeginning removes the oldest segments if nothing in them is live.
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

// purge replaces adjacent segments with one that has no records before the starts of their partitions.
func (r *rewriter) purge(old []segment) error {
	var o obsolete
	mayGrow, stuck := true, false
	strip := func(_ uint64, row batch.Row, body []byte) ([]byte, error) {
		_, start, exists := r.catalog.Policy(row.Partition)
		if !exists || start <= row.Offset || start >= row.Offset+uint64(row.Count) {
			return body, nil
		}
		out, err := o.strip(row, body, start)
		if len(out) > len(body) && !mayGrow {
			r.o.Logger.Warn("cannot remove the first records of a batch: compressed again, it would be too large; trim the whole batch",
				"partition", row.Partition, "offset", row.Offset, "end", row.Offset+uint64(row.Count))
			stuck = true
			return body, nil
		}
		return out, cmp.Or(err, r.pace(len(o.plain)/expandedShare))
	}
	after, last := old[0].Before.Index, old[len(old)-1].Last.Index
	err := r.clean(after, last, strip)
	if errors.Is(err, storage.ErrTooLarge) { // the producer has compressed better
		mayGrow = false
		err = r.clean(after, last, strip)
	}
	if err == nil {
		r.deadlines.cleaned(old, stuck)
	}
	return err
}

// clean replaces the segments with the entries after index after, up to index last, by one without the dead batches.
// retain may remove records from the others.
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
