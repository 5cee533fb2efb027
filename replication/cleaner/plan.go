package cleaner

import (
	"math"

	"github.com/zue-log/zue/storage"
)

// segment is a sealed segment, with an estimate of what cleaning would leave of it. live and dead count entries with
// their headers, so they add up to the size of the segment.
type segment struct {
	storage.Segment
	content
	failed bool // cleaning it has failed in this call of Run
	due    bool // a deadline requires erasing its removed records now
	pinned bool // a paused compaction forbids merging it, or any segment before it
}

// content is the result of scanning a segment.
type content struct {
	live, dead int64 // bytes that readers still need, and bytes that a rewrite would free
	compact    bool  // it has batches of compacted topics
	batches    int
	bound      int64 // the shortest effective segment.ms of its topics, or 0 if that is unknown
}

// maxRun is the maximum size of the segments that are cleaned together, in segments of full size. It limits how long
// their disk space stays in use, and what is lost when the work is interrupted.
const maxRun = 16

// chooseRun returns the first run of adjacent segments that is worth cleaning, as segments[from:to]. They will become
// one segment of at most size bytes. If there is no such run, from and to are equal.
//
// A segment is worth it if its dead bytes are more than half as many as its live ones. So the log takes at most 1.5
// times its live bytes, and at most two bytes are written for each one that becomes free. If urgent, any dead byte is
// enough. A segment that is due is always cleaned, whatever that costs.
//
// Small segments are merged if the result is at least twice as large as the largest of them. So each merge at least
// doubles the size of the segment that a record is in, and there are at most about 10 of them for a record.
func chooseRun(segments []segment, size int64, urgent bool) (from, to int) {
	dirty := func(s *segment) bool { return s.due || s.dead > s.live/2 || urgent && s.dead > 0 }
	for i := range segments {
		if dirty(&segments[i]) {
			if to := extendRun(segments, i, size, dirty); to > i {
				return i, to
			}
		}
	}
	for i := range segments {
		end := extendRun(segments, i, size, func(*segment) bool { return true })
		var live, largest int64
		for k := i; k < end; k++ {
			live += segments[k].live
			largest = max(largest, segments[k].live)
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

// extendRun returns the end of the longest run segments[from:to] whose segments all satisfy wanted, and can be merged
// into one segment of size bytes.
func extendRun(segments []segment, from int, size int64, wanted func(*segment) bool) (to int) {
	var live, all int64
	first := segments[from].Before
	for to = from; to < len(segments); to++ {
		s := &segments[to]
		live += s.live
		all += s.Bytes
		// The offsets and the indexes within one segment must each span at most 32 bits.
		if s.failed || !wanted(s) || max(s.Last.Offset-first.Offset, s.Last.Index-first.Index) > math.MaxUint32 {
			break
		}
		if to > from && (segments[from].pinned || live > size || all > maxRun*size) {
			break
		}
	}
	return to
}
