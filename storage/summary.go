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
// opening each segment. It has a posting, with the first offset and the largest timestamp, for each partition in each
// segment. A posting is only a hint, because cleaning may have removed its batches.
type summary struct {
	entrySpan
	filter   []uint64   // bitmap of the partitions: see mayHave
	segments []*segment // some may have left the log
	maxTime  int64      // of all segments
	rows     int        // number of batches in the segments; a measure of the cost of rebuilding

	refs     atomic.Int64 // users of postings, including the log's summarySet
	postings []byte       // encoded layout.Posting values, sorted by partition and segment
	m        vfs.Mapping  // of the file, which ends with the postings; nil if they are on the heap
	head     int          // number of bytes in the file before the postings
	resident residency    // of m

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
	directory atomic.Pointer[summarySet]
	mu        sync.Mutex // held while directory is replaced

	// unsynced says that a file was removed after the last sync of the directory. It and summary.file belong to the
	// goroutine that has set Log.syncing, or else to the holder of Log.mu.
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
	d, at := &summarySet{all: change(s.directory.Load().all)}, uint64(0)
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
	s.directory.Store(d)
}

// disable makes readers visit the segments of x instead of using x.
func (s *summaries) disable(x *summary) {
	x.outdated.Store(true)
	x.unusable.Store(true)
	s.update(func(all []*summary) []*summary { return all })
}

// mayHave reports whether the segments of x may contain batches of a partition. Like a Bloom filter, it has no false
// negatives.
func (x *summary) mayHave(partition uint32) bool {
	return x.filter[int(partition/64)&(len(x.filter)-1)]>>(partition%64)&1 != 0
}

// count returns the number of postings, or (partition, segment) pairs, in x.
func (x *summary) count() int { return len(x.postings) / layout.PostingSize }

func (x *summary) release() {
	if x.refs.Add(-1) == 0 && x.m != nil {
		_ = x.m.Close() // only read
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
// disables it, schedules a rebuild, and sets *err to errGone, so that the caller retries without it.
func (l *Log) closePostings(r *postingReader, err *error) {
	r.release()
	if *err == nil && r.err == nil {
		return
	}
	l.opts.Logger.Warn("a summary is damaged; rebuilding it", "first_entry", r.after+1, "err", errors.Join(*err, r.err))
	l.summaries.disable(r.summary)
	l.requestSummaries(0)
	*err = errGone
}

// encoded returns the summary's bytes from posting i on, after loading that posting from disk if necessary. A binary
// search calls it at each step, so it first checks cheaply whether the page is loaded.
func (r *postingReader) encoded(i int) []byte {
	b := r.postings[i*layout.PostingSize:]
	if r.m == nil {
		return b
	}
	pos, loaded := r.head+i*layout.PostingSize, r.resident.current.Load()
	if loaded == nil || !loaded.has(pos/pageSize) || !loaded.has((pos+layout.PostingSize-1)/pageSize) {
		r.load(pos, layout.PostingSize)
	}
	return b
}

// load loads n bytes of the file from position pos on.
func (r *postingReader) load(pos, n int) {
	pages := r.disk.loader(r.m, &r.resident, int64(r.head+len(r.postings)))
	pages.load(int64(pos), int64(n))
}

// posting returns posting i after verifying it. It returns false if the posting does not exist, or is damaged.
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

// search does a binary search for the partition's first posting with at least the given segment number and offset, or
// else the first posting of a later partition. It checks no checksums, so the caller must verify that posting and the
// one before it.
func (r *postingReader) search(partition, segment uint32, offset uint64) int {
	lo, hi := 0, r.count()
	for page := false; lo < hi; {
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
// summaries.
type bracket struct {
	// from is the last summarized segment in which the partition starts at or before the offset, or nil. first is the
	// partition's first offset in that segment.
	from  *segment
	first uint64
	// until is an entry index after which all batches of the partition start after the offset.
	until uint64
}

// narrow uses the summary x to tighten the bounds b of a search for a partition's offset. The results report whether x
// lists a segment in which the partition starts at or before the offset, and one in which it starts after the offset.
func (l *Log) narrow(b *bracket, x *summary, partition uint32, offset uint64) (before, after bool, err error) {
	var r postingReader
	if !r.open(x, l.disk) {
		return false, false, errGone
	}
	defer l.closePostings(&r, &err)
	defer catchFault(l.dir, &err, debug.SetPanicOnFault(true))
	n := r.search(partition, 0, min(offset, math.MaxUint64-1)+1)
	if s, ok := r.posting(n - 1); ok && s.Partition == partition {
		b.from, b.first, before = x.segments[s.Segment], s.Offset, true
	}
	if s, ok := r.posting(n); ok && s.Partition == partition {
		b.until, after = x.segments[s.Segment].before.Index, true
	}
	return before, after, nil
}

// bracket does a binary search of the summaries in d for the segments between which an offset of a partition must lie.
func (l *Log) bracket(d *summarySet, partition uint32, offset uint64) (b bracket, err error) {
	b.until = math.MaxUint64
	for lo, hi := 0, len(d.usable); lo < hi; {
		middle, before, after := (lo+hi)/2, false, false
		at := middle + 1
		for at > lo && !before && !after {
			at--
			if !d.usable[at].mayHave(partition) {
				continue
			}
			if before, after, err = l.narrow(&b, d.usable[at], partition, offset); err != nil {
				return b, err
			}
		}
		switch {
		case before && (after || b.first == offset):
			return b, nil
		case after:
			hi = at
		default:
			lo = middle + 1
		}
	}
	return b, nil
}

// skipIn uses the summary x to skip segments in which the partition has no batch with a timestamp of at least ms.
// Starting from the entry index after, it returns the index of the last entry that can be skipped, which is x.last if
// no segment qualifies.
func (l *Log) skipIn(x *summary, after uint64, partition uint32, ms int64) (index uint64, err error) {
	var r postingReader
	if !r.open(x, l.disk) {
		return 0, errGone
	}
	defer l.closePostings(&r, &err)
	defer catchFault(l.dir, &err, debug.SetPanicOnFault(true))
	n := r.search(partition, uint32(searchSegments(x.segments, after+1)), 0)
	r.posting(n - 1) // only to verify it
	for ; ; n++ {
		s, ok := r.posting(n)
		if !ok || s.Partition != partition || s.MaxLater < ms {
			return x.last, nil
		}
		if s.MaxTime >= ms {
			return max(after, x.segments[s.Segment].before.Index), nil
		}
	}
}

// nextWith returns the slice index of the first of segments[i:] that may have a batch of the partition with a timestamp
// of at least ms, or len(segments). The caller must have loaded segments before the call, and must start again after
// errGone.
func (l *Log) nextWith(segments []*segment, i int, partition uint32, ms int64) (_ int, err error) {
	usable := l.summaries.directory.Load().usable
	for ; i < len(segments); i++ {
		at := segments[i].before.Index
		usable = usable[sort.Search(len(usable), func(k int) bool { return usable[k].last > at }):]
		for ; len(usable) > 0 && usable[0].after <= at; usable = usable[1:] {
			x := usable[0]
			if x.maxTime < ms || !x.mayHave(partition) {
				at = x.last
			} else if at, err = l.skipIn(x, at, partition, ms); err != nil {
				return 0, err
			} else if at < x.last {
				break
			}
		}
		if at > segments[i].before.Index {
			i += searchSegments(segments[i:], at+1)
		}
		if segments[i].maxTime.Load() >= ms {
			break
		}
	}
	return i, nil
}
