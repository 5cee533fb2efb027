package cleaner

import (
	"math"

	"github.com/zue-log/zue/storage"
)

// segment is a sealed segment, with what the log cleaner needs to know to plan its rewrite.
type segment struct {
	storage.Segment
	// segmentStats estimates how many bytes a rewrite would keep, and how many it would free. The two numbers include
	// the entries' headers, so they add up to the size of the segment.
	segmentStats
	failed       bool // cleaning it has failed in the cleaner's current run
	due          bool // a deadline requires erasing its removed records now
	mustNotMerge bool // a paused compaction forbids merging it, or any segment before it
}

// segmentStats is the result of scanning a segment.
type segmentStats struct {
	liveBytes, removableBytes int64 // bytes that readers still need, and bytes that a rewrite would free
	hasCompactedTopics        bool  // it has batches of compacted topics
	batches                   int
	minSegmentMillis          int64 // the shortest effective segment.ms of its topics, or 0 if that is unknown
}

// maxRewriteSegments limits the input of one rewrite to the size of this many full segments. The old segments stay on
// disk until the rewrite ends, and an interrupted rewrite must start over, so it should not take too long.
const maxRewriteSegments = 16

// chooseSegments picks the adjacent segments to rewrite next, as segments[from:to]. They will become one segment of at
// most maxBytes. The range is empty if no rewrite is worthwhile.
//
// A segment is worth rewriting if its removable bytes exceed half of its live bytes. So the log takes
// at most 1.5 times its live size, and at most two bytes are written for each one freed. If disk space is short, any
// removable byte is enough. A segment whose deadline is near is always rewritten.
func chooseSegments(segments []segment, maxBytes int64, lowOnSpace bool) (from, to int) {
	dirty := func(s *segment) bool {
		return s.due || s.removableBytes > s.liveBytes/2 || lowOnSpace && s.removableBytes > 0
	}
	for i := range segments {
		if dirty(&segments[i]) {
			if to := mergeableEnd(segments, i, maxBytes, dirty); to > i {
				return i, to
			}
		}
	}
	return chooseSmallSegments(segments, maxBytes)
}

// chooseSmallSegments picks adjacent segments[from:to] to merge into one of at most maxBytes, or an empty range. The
// result must be at least twice as large as the largest of them. Each merge then doubles the size of a record's
// segment, so no record is copied more than about 10 times.
func chooseSmallSegments(segments []segment, maxBytes int64) (from, to int) {
	for i := range segments {
		end := mergeableEnd(segments, i, maxBytes, func(*segment) bool { return true })
		var live, largest int64
		for k := i; k < end; k++ {
			live += segments[k].liveBytes
			largest = max(largest, segments[k].liveBytes)
			if k > i && live >= 2*largest {
				to = k + 1
			}
		}
		if to > 0 {
			return i, to
		}
	}
	return 0, 0
}

// mergeableEnd returns the end of the longest range segments[from:to] whose segments all satisfy the predicate, and can
// be merged into one segment of at most maxBytes.
func mergeableEnd(segments []segment, from int, maxBytes int64, wanted func(*segment) bool) (to int) {
	var outputBytes, inputBytes int64
	start := segments[from].StartLogPos
	for to = from; to < len(segments); to++ {
		s := &segments[to]
		outputBytes += s.liveBytes
		inputBytes += s.Bytes
		// The offsets and the indexes within one segment must each span at most 32 bits.
		span := max(s.EndLogPos.Offset-start.Offset, s.EndLogPos.Index-start.Index)
		if s.failed || !wanted(s) || span > math.MaxUint32 {
			break
		}
		// A single segment may be rewritten even if it is too large, or must not be merged.
		tooLarge := outputBytes > maxBytes || inputBytes > maxRewriteSegments*maxBytes
		if to > from && (segments[from].mustNotMerge || tooLarge) {
			break
		}
	}
	return to
}
