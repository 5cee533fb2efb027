package storage

import (
	"errors"
	"math"
	"runtime/debug"
	"sort"
	"sync"
	"sync/atomic"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// This file searches summaries; summarize.go makes them. docs/internals/large-logs.md has the design.

// summary is an inverted index over adjacent sealed segments, with which a reader finds a partition's batches without
// opening each segment. For each partition in each segment, it stores the first offset and the largest timestamp. Such
// an element is called a posting. It is only a hint, because its batches may have been removed since.
type summary struct {
	entrySpan
	filter   []uint64   // bitmap of the partitions: see mayHave
	segments []*segment // some may have left the log
	maxTime  int64      // of all segments
	batches  int        // number of batches in the segments; a measure of the cost of rebuilding

	refs      atomic.Int64 // users of postings, including the log's summarySet
	postings  []byte       // encoded layout.Posting values, sorted by partition and segment
	mapping   vfs.Mapping  // of the file, which ends with the postings; nil if they are on the heap
	headBytes int          // number of bytes in the file before the postings
	resident  residency    // of mapping

	outdated atomic.Bool // it must be made again
	unusable atomic.Bool // it is outdated, and readers must not use it
	file     string      // path of its file, unless that was removed; see summaries.unsynced
}

// entrySpan is the range of entry indexes (after, last].
type entrySpan struct{ after, last uint64 }

func (a entrySpan) overlaps(b entrySpan) bool { return a.after < b.last && b.after < a.last }

// spanOf returns the range of entry indexes that adjacent sealed segments cover.
func spanOf(segments ...*segment) entrySpan {
	return entrySpan{segments[0].before.Index, segments[len(segments)-1].last.Index}
}

// summarySet is an immutable list of a log's summaries (indexes of the partitions in adjacent segments), in log order.
type summarySet struct {
	all    []*summary
	usable []*summary
	gaps   []entrySpan // all entries without a usable summary, including future ones
}

// summaries holds the current summaries of a log, which list the segments of each partition, and the state of the
// background task that updates them.
type summaries struct {
	current atomic.Pointer[summarySet]
	mu      sync.Mutex // held while current is replaced

	// unsynced says that a file was removed after the last sync of the directory. It and summary.file belong to the
	// goroutine that has set Log.exclusiveIO, or else to the holder of Log.mu.
	unsynced bool
	// scheduled says that a task is waiting or running, and again that it must look at the segments once more. Log.mu
	// guards both.
	scheduled, again bool
}

// update publishes the list of summaries that change returns, and recomputes which entries have no usable summary.
// change must not modify its argument.
func (s *summaries) update(change func(all []*summary) []*summary) {
	s.mu.Lock()
	defer s.mu.Unlock()
	d, at := &summarySet{all: change(s.current.Load().all)}, uint64(0)
	for _, x := range d.all {
		if x.unusable.Load() {
			continue
		}
		if x.after > at {
			d.gaps = append(d.gaps, entrySpan{at, x.after})
		}
		d.usable, at = append(d.usable, x), x.last
	}
	d.gaps = append(d.gaps, entrySpan{at, math.MaxUint64})
	s.current.Store(d)
}

// disable stops readers from using the summary x, so that they search its segments one by one. It also marks x for
// rebuilding.
func (s *summaries) disable(x *summary) {
	x.outdated.Store(true)
	x.unusable.Store(true)
	// The list stays the same, but update recomputes which summaries are usable.
	s.update(func(all []*summary) []*summary { return all })
}

// mayHave reports whether the segments of x may contain batches of a partition. Like a Bloom filter, it has no false
// negatives.
func (x *summary) mayHave(partition uint32) bool {
	// Test the partition's bit, modulo the bitmap's size, which is a power of two.
	return x.filter[int(partition/64)&(len(x.filter)-1)]>>(partition%64)&1 != 0
}

// count returns the number of postings, or (partition, segment) pairs, in x.
func (x *summary) count() int { return len(x.postings) / layout.PostingSize }

func (x *summary) release() {
	if x.refs.Add(-1) == 0 && x.mapping != nil {
		_ = x.mapping.Close() // only read
	}
}

// postingReader reads the postings of a summary, each of which describes one partition in one segment. It loads pages
// from disk on demand, and verifies checksums.
type postingReader struct {
	*summary
	disk *diskReads
	err  error // layout.ErrSummary after a damaged posting
}

// open takes a reference to the summary x, which the caller must release with closePostings. It returns false if x has
// already been replaced and released.
func (r *postingReader) open(x *summary, disk *diskReads) bool {
	r.summary, r.disk = x, disk
	return addRef(&x.refs)
}

// closePostings releases the summary that r reads. If *err or r.err is set, the summary is damaged: closePostings
// disables it, schedules a rebuild, and sets *err to errSegmentGone, so that the caller retries without it.
func (l *Log) closePostings(r *postingReader, err *error) {
	r.release()
	if *err == nil && r.err == nil {
		return
	}
	l.opts.Logger.Warn("a summary is damaged; rebuilding it", "first_entry", r.after+1, "err", errors.Join(*err, r.err))
	l.summaries.disable(r.summary)
	l.requestSummaries(0)
	*err = errSegmentGone
}

// encoded returns the summary's bytes, starting at its element (posting) i. If the summary is a mapped file, it first
// loads that element from the disk. A binary search calls it at each step, so it checks cheaply whether the pages are
// loaded already.
func (r *postingReader) encoded(i int) []byte {
	b := r.postings[i*layout.PostingSize:]
	if r.mapping == nil {
		return b
	}
	pos, loaded := r.headBytes+i*layout.PostingSize, r.resident.current.Load()
	if loaded == nil || !loaded.has(pos/pageSize) || !loaded.has((pos+layout.PostingSize-1)/pageSize) {
		r.load(pos, layout.PostingSize)
	}
	return b
}

// load loads n bytes of the file from position pos on.
func (r *postingReader) load(pos, n int) {
	pages := r.disk.loader(r.mapping, &r.resident, int64(r.headBytes+len(r.postings)))
	pages.load(int64(pos), int64(n))
}

// posting returns element i of the summary, which describes one partition in one segment. It returns false if i is out
// of range, or if this or an earlier call has found damage, which is recorded in r.err.
func (r *postingReader) posting(i int) (s layout.Posting, ok bool) {
	if i < 0 || i >= r.count() {
		return s, false
	}
	b := r.encoded(i)
	s = layout.ParsePosting(b)
	if !layout.ValidPosting(b) || int(s.Segment) >= len(r.segments) {
		r.err = layout.ErrSummary
	}
	return s, r.err == nil
}

// search does a binary search of the summary's postings, each of which has the first offset of one partition in one
// segment. It returns the number of the partition's first posting with at least the given segment number and offset, or
// else of the first posting of a later partition. It checks no checksums, so the caller must verify that posting and
// the one before it.
func (r *postingReader) search(partition, segment uint32, offset uint64) int {
	lo, hi := 0, r.count()
	for page := false; lo < hi; {
		// r.encoded loads a posting's page from the disk. Once the range is small, load all of it, and skip further
		// checks.
		if !page && (hi-lo)*layout.PostingSize <= pageSize {
			page = true // the remaining postings are on the pages of the first and the last one
			r.encoded(lo)
			r.encoded(hi - 1)
		}
		i := int(uint(lo+hi) / 2)
		b := r.postings[i*layout.PostingSize:]
		if !page {
			b = r.encoded(i)
		}
		if p, s, o := layout.ParsePostingKey(b); p > partition || p == partition && s >= segment && o >= offset {
			hi = i
		} else {
			lo = i + 1
		}
	}
	return lo
}

// bracket bounds the part of the log in which a given offset of a partition can be. It is the result of a search in the
// summaries, which list each partition's first offset in each segment.
type bracket struct {
	// The lower bound: the last listed segment in which the partition starts at or before the offset, or nil, and the
	// partition's first offset in that segment.
	from  *segment
	first uint64
	// The upper bound: an entry index after which all batches of the partition start after the offset.
	until uint64
}

// narrow tightens the bounds b of a search for a partition's offset. It uses the summary x, which lists the partition's
// first offset in each of many segments. foundLower reports a segment in which the partition starts at or before the
// offset, and foundUpper one in which it starts after the offset.
func (l *Log) narrow(b *bracket, x *summary, partition uint32, offset uint64) (foundLower, foundUpper bool, err error) {
	var r postingReader
	if !r.open(x, l.disk) {
		return false, false, errSegmentGone
	}
	defer l.closePostings(&r, &err)
	defer catchMmapFault(l.dir, &err, debug.SetPanicOnFault(true))
	// Find the first element beyond the offset. min prevents an overflow.
	n := r.search(partition, 0, min(offset, math.MaxUint64-1)+1)
	if s, ok := r.posting(n - 1); ok && s.Partition == partition {
		b.from, b.first, foundLower = x.segments[s.Segment], s.Offset, true
	}
	if s, ok := r.posting(n); ok && s.Partition == partition {
		b.until, foundUpper = x.segments[s.Segment].before.Index, true
	}
	return foundLower, foundUpper, nil
}

// bracket finds the segments between which an offset of a partition must lie. It does a binary search of the summaries
// in d, each of which lists the partitions in many adjacent segments.
func (l *Log) bracket(d *summarySet, partition uint32, offset uint64) (b bracket, err error) {
	b.until = math.MaxUint64
	for lo, hi := 0, len(d.usable); lo < hi; {
		middle, foundLower, foundUpper := (lo+hi)/2, false, false
		// A summary without the partition does not show which half to choose, so step back to one that has it.
		at := middle + 1
		for at > lo && !foundLower && !foundUpper {
			at--
			if !d.usable[at].mayHave(partition) {
				continue
			}
			if foundLower, foundUpper, err = l.narrow(&b, d.usable[at], partition, offset); err != nil {
				return b, err
			}
		}
		switch {
		case foundLower && (foundUpper || b.first == offset):
			return b, nil
		case foundUpper:
			hi = at
		default:
			lo = middle + 1
		}
	}
	return b, nil
}

// skipIn finds the next segment, after the entry afterIndex, in which the partition may have a batch with at least
// minTimestamp. It uses the summary x, which has one posting for each partition in each segment. It returns the index
// of the last entry that the caller can skip, which is x.last if no segment qualifies.
func (l *Log) skipIn(x *summary, afterIndex uint64, partition uint32, minTimestamp int64) (index uint64, err error) {
	var r postingReader
	if !r.open(x, l.disk) {
		return 0, errSegmentGone
	}
	defer l.closePostings(&r, &err)
	defer catchMmapFault(l.dir, &err, debug.SetPanicOnFault(true))
	n := r.search(partition, uint32(searchSegments(x.segments, afterIndex+1)), 0)
	r.posting(n - 1) // only to verify it
	for ; ; n++ {
		s, ok := r.posting(n)
		// MaxLater is the partition's largest timestamp in this segment and all later ones of x.
		if !ok || s.Partition != partition || s.MaxLater < minTimestamp {
			return x.last, nil
		}
		if s.MaxTime >= minTimestamp {
			return max(afterIndex, x.segments[s.Segment].before.Index), nil
		}
	}
}

// nextSegmentWith returns the slice index of the first of segments[i:] that may have a batch of the partition with at
// least minTimestamp, or len(segments). It skips segments with the help of the summaries, which list the partitions and
// timestamps of many segments. After errSegmentGone, the caller must fetch the list of segments again, and start over.
func (l *Log) nextSegmentWith(segments []*segment, i int, partition uint32, minTimestamp int64) (_ int, err error) {
	usable := l.summaries.current.Load().usable
	for ; i < len(segments); i++ {
		// Advance the entry index skipTo past all that consecutive summaries rule out.
		skipTo := segments[i].before.Index
		usable = usable[sort.Search(len(usable), func(k int) bool { return usable[k].last > skipTo }):]
		for ; len(usable) > 0 && usable[0].after <= skipTo; usable = usable[1:] {
			x := usable[0]
			if x.maxTime < minTimestamp || !x.mayHave(partition) {
				skipTo = x.last
			} else if skipTo, err = l.skipIn(x, skipTo, partition, minTimestamp); err != nil {
				return 0, err
			} else if skipTo < x.last {
				break
			}
		}
		if skipTo > segments[i].before.Index {
			i += searchSegments(segments[i:], skipTo+1)
		}
		if segments[i].maxTime.Load() >= minTimestamp {
			break
		}
	}
	return i, nil
}
