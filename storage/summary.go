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

// summary says which of some adjacent sealed segments have batches of a partition. After cleaning, it names too many.
type summary struct {
	span
	filter   []uint64   // see layout.Summary
	segments []*segment // some may have left the log
	maxTime  int64      // of all segments
	rows     int        // in their partition indexes; the cost of making the summary again

	refs     atomic.Int64 // users of postings; the directory is one
	postings []byte
	m        vfs.Mapping // of the file, which ends with the postings; nil if they are on the heap
	head     int         // number of bytes in the file before the postings
	resident residency   // of m

	outdated atomic.Bool // it must be made again
	unusable atomic.Bool // it is outdated, and readers must not use it
	file     string      // path of its file, unless that was removed; see summaries.unsynced
}

// span stands for the entries after index after, up to index last.
type span struct{ after, last uint64 }

func (a span) overlaps(b span) bool { return a.after < b.last && b.after < a.last }

// spanOf returns the span of adjacent sealed segments.
func spanOf(segments ...*segment) span {
	return span{segments[0].before.Index, segments[len(segments)-1].last.Index}
}

// directory has the summaries of a log in order. It is never modified.
type directory struct {
	all    []*summary
	usable []*summary
	gaps   []span // all entries without a usable summary, including future ones
}

// summaries is the state of a log's summaries.
type summaries struct {
	directory atomic.Pointer[directory]
	mu        sync.Mutex // held while directory is replaced

	// unsynced says that a file was removed after the last sync of the directory. It and summary.file belong to the goroutine that
	// has set Log.syncing, or else to the holder of Log.mu.
	unsynced bool
	// scheduled says that a task is waiting or running, and again that it must look at the segments once more. Log.mu guards both.
	scheduled, again bool
}

// update replaces the list of summaries by what change makes of it. change must not modify the list.
func (s *summaries) update(change func(all []*summary) []*summary) {
	s.mu.Lock()
	defer s.mu.Unlock()
	d, at := &directory{all: change(s.directory.Load().all)}, uint64(0)
	for _, x := range d.all {
		if x.unusable.Load() {
			continue
		}
		if x.after > at {
			d.gaps = append(d.gaps, span{at, x.after})
		}
		d.usable, at = append(d.usable, x), x.last
	}
	d.gaps = append(d.gaps, span{at, math.MaxUint64})
	s.directory.Store(d)
}

// disable makes readers visit the segments of x instead of using x.
func (s *summaries) disable(x *summary) {
	x.outdated.Store(true)
	x.unusable.Store(true)
	s.update(func(all []*summary) []*summary { return all })
}

// mayHave reports whether x may have postings of a partition.
func (x *summary) mayHave(partition uint32) bool {
	return x.filter[int(partition/64)&(len(x.filter)-1)]>>(partition%64)&1 != 0
}

func (x *summary) count() int { return len(x.postings) / layout.PostingSize }

func (x *summary) release() {
	if x.refs.Add(-1) == 0 && x.m != nil {
		_ = x.m.Close() // only read
	}
}

// postingReader reads the postings of a summary.
type postingReader struct {
	*summary
	disk *diskReads
	err  error // layout.ErrSummary after a damaged posting
}

// open makes r read the postings of x. If it returns true, closePostings must follow. Otherwise x was replaced.
func (r *postingReader) open(x *summary, disk *diskReads) bool {
	r.summary, r.disk = x, disk
	return addRef(&x.refs)
}

// closePostings ends the use of r. If *err or r reports damage, it disables the summary. Then *err is errGone, so that the caller
// starts again.
func (l *Log) closePostings(r *postingReader, err *error) {
	r.release()
	if *err == nil && r.err == nil {
		return
	}
	l.opts.Logger.Warn("a summary is damaged; making it again", "first_entry", r.after+1, "err", errors.Join(*err, r.err))
	l.summaries.disable(r.summary)
	l.requestSummaries(0)
	*err = errGone
}

// encoded returns the bytes from posting i on. A search calls it at each step, so it makes a loader only for a page that was not loaded.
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

// search returns the number of the first posting of a later partition, or of this partition with at least this segment and this offset.
// The result is right if this posting and the one before it are undamaged.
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

// bracket is the result of a search for an offset in a partition's postings.
type bracket struct {
	// from is the segment of the last posting that starts at or before the offset, namely at first. It is nil without such a posting.
	from  *segment
	first uint64
	// The batches after the entry with index until start after the offset.
	until uint64
}

// narrow moves the ends of b to the postings of x that are next to the offset. It reports whether there is one on each side.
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

// bracket searches the summaries of d for an offset in a partition.
func (l *Log) bracket(d *directory, partition uint32, offset uint64) (b bracket, err error) {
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

// skipIn returns the index of an entry, at least after, up to which the entries of x after that one have no batch of the partition
// with a timestamp of at least ms. It returns the end of x if there is no such batch at all.
func (l *Log) skipIn(x *summary, after uint64, partition uint32, ms int64) (index uint64, err error) {
	var r postingReader
	if !r.open(x, l.disk) {
		return 0, errGone
	}
	defer l.closePostings(&r, &err)
	defer catchFault(l.dir, &err, debug.SetPanicOnFault(true))
	n := r.search(partition, uint32(positionOf(x.segments, after+1)), 0)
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

// nextWith returns the first position from i on whose segment may have a batch of the partition with a timestamp of at least ms,
// or len(segments). The caller must have loaded segments before the call, and must start again after errGone.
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
			i += positionOf(segments[i:], at+1)
		}
		if segments[i].maxTime.Load() >= ms {
			break
		}
	}
	return i, nil
}
