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
// opening each segment. It has one "posting" for each partition in each segment, with the partition's first offset and
// largest timestamp there. A posting is only a hint, because the batches may have been removed since.
type summary struct {
	entryRange
	partitionBitmap []uint64   // like a Bloom filter, rules out partitions that have no posting
	segments        []*segment // the indexed segments; the log may have removed some since
	maxTime         int64      // of all segments
	batchCount      int        // number of batches in the segments; a measure of the cost of rebuilding

	refs        atomic.Int64     // users of postings, including the log's summarySet
	postings    []byte           // encoded layout.Posting values, sorted by partition and segment
	mapping     vfs.Mapping      // of the file, which ends with the postings; nil if they are on the heap
	headBytes   int              // number of bytes in the file before the postings
	cachedPages pageCacheTracker // which pages of mapping were recently loaded into memory

	needsRebuild atomic.Bool // the summary must be rebuilt
	unusable     atomic.Bool // in addition, readers must not use it until then
	file         string      // path of its file, or "" if it has none; locked like summaries.needsDirSync
}

// entryRange is the range of entry indexes (after, last].
type entryRange struct{ afterIndex, lastIndex uint64 }

func (a entryRange) overlaps(b entryRange) bool {
	return a.afterIndex < b.lastIndex && b.afterIndex < a.lastIndex
}

// entryRangeOf returns the range of entry indexes that adjacent sealed segments cover.
func entryRangeOf(segments ...*segment) entryRange {
	return entryRange{segments[0].startLogPos.Index, segments[len(segments)-1].endLogPos.Index}
}

// summarySet is an immutable list of a log's summaries (indexes of the partitions in adjacent segments), in log order.
type summarySet struct {
	all          []*summary
	usable       []*summary
	unsummarized []entryRange // all entries without a usable summary, including future ones
}

// summaries holds a log's summaries, and the state of the background task that updates them. A summary is an index over
// many segments, which says in which of them each partition has batches.
type summaries struct {
	current atomic.Pointer[summarySet]
	mu      sync.Mutex // held while current is replaced

	// needsDirSync says that a summary's file was deleted, and the directory has not been synced since. Log.mu guards
	// this field and summary.file. But while Log.exclusiveIO is set, only the goroutine that set it may use them.
	needsDirSync bool
	// scheduled is true while the task is waiting or running. updateRequested is true if an update was requested since
	// the task last started. Log.mu guards both.
	scheduled, updateRequested bool
}

// update replaces the log's list of summaries with the result of change, which must not modify its argument. A summary
// is an index over the segments with the entries (after, last]. update also recomputes the gaps: the ranges of entries
// that no usable summary covers.
func (s *summaries) update(change func(all []*summary) []*summary) {
	s.mu.Lock()
	defer s.mu.Unlock()
	set := &summarySet{all: change(s.current.Load().all)}
	var coveredUpTo uint64
	for _, x := range set.all {
		if x.unusable.Load() {
			continue
		}
		if x.afterIndex > coveredUpTo {
			set.unsummarized = append(set.unsummarized, entryRange{coveredUpTo, x.afterIndex})
		}
		set.usable = append(set.usable, x)
		coveredUpTo = x.lastIndex
	}
	set.unsummarized = append(set.unsummarized, entryRange{coveredUpTo, math.MaxUint64})
	s.current.Store(set)
}

// disable stops readers from using x, an index over many segments, so that they search these segments one by one. It
// also marks x for rebuilding.
func (s *summaries) disable(x *summary) {
	x.needsRebuild.Store(true)
	x.unusable.Store(true)
	// The list stays the same, but update recomputes which summaries are usable.
	s.update(func(all []*summary) []*summary { return all })
}

// mayHave reports whether the segments of x may contain batches of a partition. Like a Bloom filter, it has no false
// negatives.
func (x *summary) mayHave(partition uint32) bool {
	// Test the partition's bit, modulo the bitmap's size, which is a power of two.
	word := x.partitionBitmap[int(partition/64)&(len(x.partitionBitmap)-1)]
	return word&(1<<(partition%64)) != 0
}

// numPostings returns the number of postings, or (partition, segment) pairs, in x.
func (x *summary) numPostings() int { return len(x.postings) / layout.PostingSize }

// release drops one reference to x. Dropping the last one unmaps its file.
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
	err  error // layout.ErrBadSummary after a damaged posting
}

// open prepares r to read the summary x, an index that says which segments contain each partition. It takes a reference
// to x, which the caller must release with closePostings. It returns false if x has already been replaced and released.
func (r *postingReader) open(x *summary, disk *diskReads) bool {
	r.summary, r.disk = x, disk
	return addRef(&x.refs)
}

// closePostings ends r's read of a summary, an index that says which segments contain each partition. If the read has
// failed (*err or r.err), the summary is damaged, so closePostings disables it and schedules a rebuild. It then sets
// *err to errSegmentGone, because that error makes the caller retry.
func (l *Log) closePostings(r *postingReader, err *error) {
	r.release()
	if *err == nil && r.err == nil {
		return
	}
	l.opts.Logger.Warn("a summary is damaged; rebuilding it",
		"first_entry", r.afterIndex+1, "err", errors.Join(*err, r.err))
	l.summaries.disable(r.summary)
	l.requestSummaries(0)
	*err = errSegmentGone
}

// loadPosting brings row i of a summary, an index over many segments, from its mapped file into memory. A binary search
// calls it at each step, so it first checks cheaply whether the row's pages were loaded recently.
func (r *postingReader) loadPosting(i int) {
	if r.mapping == nil {
		return // the summary is on the heap
	}
	pos := r.headBytes + i*layout.PostingSize
	firstPage, lastPage := pos/pageSize, (pos+layout.PostingSize-1)/pageSize
	if loaded := r.cachedPages.current.Load(); loaded == nil || !loaded.has(firstPage) || !loaded.has(lastPage) {
		r.load(pos, layout.PostingSize)
	}
}

// load brings n bytes of the memory-mapped summary file into memory, starting at pos, and waits for the disk. It skips
// the pages that were loaded recently, which r.cachedPages remembers.
func (r *postingReader) load(pos, n int) {
	pages := r.disk.loader(r.mapping, &r.cachedPages, int64(r.headBytes+len(r.postings)))
	pages.load(int64(pos), int64(n))
}

// posting returns element i of the summary, which describes one partition in one segment. It returns false if i is out
// of range, or if this or an earlier call has found damage, which is recorded in r.err.
func (r *postingReader) posting(i int) (s layout.Posting, ok bool) {
	if i < 0 || i >= r.numPostings() {
		return s, false
	}
	r.loadPosting(i)
	b := r.postings[i*layout.PostingSize:]
	s = layout.ParsePosting(b)
	if !layout.ValidPosting(b) || int(s.SegmentNum) >= len(r.segments) {
		r.err = layout.ErrBadSummary
	}
	return s, r.err == nil
}

// search does a binary search of a summary, an index over many segments. Each of its rows, called postings, has the
// first offset of one partition in one segment. They are sorted by partition, and then by segment, and so by offset.
//
// search returns the number of the partition's first posting that reaches both minSegment and minOffset, or else of the
// first posting of a later partition. It checks no checksums, so the caller must verify that posting and the one
// before.
func (r *postingReader) search(partition, minSegment uint32, minOffset uint64) int {
	lo, hi := 0, r.numPostings()
	rangeLoaded := false
	for lo < hi {
		if !rangeLoaded && (hi-lo)*layout.PostingSize <= pageSize {
			// All remaining postings are on the pages of the first and the last one.
			r.loadPosting(lo)
			r.loadPosting(hi - 1)
			rangeLoaded = true
		}
		i := int(uint(lo+hi) / 2)
		if !rangeLoaded {
			r.loadPosting(i)
		}
		keyPartition, keySegment, keyOffset := layout.ParsePostingKey(r.postings[i*layout.PostingSize:])
		reachesMinimum := keySegment >= minSegment && keyOffset >= minOffset
		if keyPartition > partition || keyPartition == partition && reachesMinimum {
			hi = i
		} else {
			lo = i + 1
		}
	}
	return lo
}

// segmentBounds narrows down which segments can hold a given offset of a partition. It comes from the summaries,
// indexes that list each partition's first offset in each segment. For example, if the partition starts at 100 in
// segment A and at 200 in a later segment B, offset 150 lies in A or after it, but before B.
type segmentBounds struct {
	// The lower bound: the last listed segment in which the partition starts at or before the offset, or nil, and the
	// partition's first offset in that segment.
	lowerSegment *segment
	lowerOffset  uint64
	// The upper bound: an entry index after which all batches of the partition start after the offset.
	upperEntryIndex uint64
}

// entriesBetween returns the range of log entries after the lower bound's segment, up to the upper bound.
func (b *segmentBounds) entriesBetween() entryRange {
	between := entryRange{lastIndex: b.upperEntryIndex}
	if b.lowerSegment != nil {
		between.afterIndex = b.lowerSegment.endLogPos.Index
	}
	return between
}

// narrowBounds tightens the bounds b of a search for a partition's offset. It uses the summary x, which lists the
// partition's first offset in each of many segments. foundLower reports a segment in which the partition starts at or
// before the offset, and foundUpper one in which it starts after the offset.
func (l *Log) narrowBounds(
	b *segmentBounds, x *summary, partition uint32, offset uint64,
) (foundLower, foundUpper bool, err error) {
	var r postingReader
	if !r.open(x, l.disk) {
		return false, false, errSegmentGone
	}
	defer l.closePostings(&r, &err)
	defer catchMmapFault(l.dir, &err, debug.SetPanicOnFault(true))
	// The rows of x, called postings, are sorted by partition and offset. The two around the offset give the bounds.
	const anySegment = 0
	nextOffset := min(offset, math.MaxUint64-1) + 1 // without overflow
	firstBeyond := r.search(partition, anySegment, nextOffset)
	if lower, ok := r.posting(firstBeyond - 1); ok && lower.Partition == partition {
		b.lowerSegment, b.lowerOffset = x.segments[lower.SegmentNum], lower.FirstOffset
		foundLower = true
	}
	if upper, ok := r.posting(firstBeyond); ok && upper.Partition == partition {
		b.upperEntryIndex = x.segments[upper.SegmentNum].startLogPos.Index
		foundUpper = true
	}
	return foundLower, foundUpper, nil
}

// boundsFromSummaries returns a lower and an upper bound for the part of the log that can hold an offset of a
// partition. It does a binary search of the summaries in set. Each summary covers many adjacent segments, and lists the
// partition's first offset in each. A segment is a lower bound if that first offset is at most offset, and an upper
// bound otherwise.
func (l *Log) boundsFromSummaries(set *summarySet, partition uint32, offset uint64) (bounds segmentBounds, err error) {
	bounds.upperEntryIndex = math.MaxUint64
	for lo, hi := 0, len(set.usable); lo < hi; {
		middle := (lo + hi) / 2
		var foundLower, foundUpper bool
		// A summary without the partition does not show which half to choose, so step back to one that has it.
		probe := middle + 1
		for probe > lo && !foundLower && !foundUpper {
			probe--
			if !set.usable[probe].mayHave(partition) {
				continue
			}
			if foundLower, foundUpper, err = l.narrowBounds(&bounds, set.usable[probe], partition, offset); err != nil {
				return bounds, err
			}
		}
		switch {
		case foundLower && (foundUpper || bounds.lowerOffset == offset):
			return bounds, nil // no other summary can have a closer lower bound
		case foundUpper: // this summary has only later offsets
			hi = probe
		default: // up to middle, there are only earlier offsets, or none
			lo = middle + 1
		}
	}
	return bounds, nil
}

// skipOlderSegments lets a search by time skip segments. It finds the first segment after entry afterIndex in which the
// partition may have a timestamp of at least minTimestamp. It returns the index of the last entry that the caller can
// skip, which is x.lastIndex if there is no such segment.
//
// x is an index over many segments. It has one row, called a posting, for each partition in each segment.
func (l *Log) skipOlderSegments(
	x *summary, afterIndex uint64, partition uint32, minTimestamp int64,
) (skipTo uint64, err error) {
	if x.maxTime < minTimestamp || !x.mayHave(partition) {
		return x.lastIndex, nil
	}
	var reader postingReader
	if !reader.open(x, l.disk) {
		return 0, errSegmentGone
	}
	defer l.closePostings(&reader, &err)
	defer catchMmapFault(l.dir, &err, debug.SetPanicOnFault(true))
	firstSegment := searchSegments(x.segments, afterIndex+1)
	n := reader.search(partition, uint32(firstSegment), anyOffset)
	// The binary search checks no checksums, so damage could make it skip too far. Reading the previous posting detects
	// that.
	reader.posting(n - 1)
	for ; ; n++ {
		posting, ok := reader.posting(n)
		// MaxTimeFromHere is the partition's largest timestamp in this segment and all later ones of x.
		if !ok || posting.Partition != partition || posting.MaxTimeFromHere < minTimestamp {
			return x.lastIndex, nil
		}
		if posting.MaxTime >= minTimestamp {
			return max(afterIndex, x.segments[posting.SegmentNum].startLogPos.Index), nil
		}
	}
}

// nextSegmentWith returns the slice index of the first of segments[i:] that may have a batch of the partition with at
// least minTimestamp, or len(segments). It skips segments with the help of the summaries, which list the partitions and
// timestamps of many segments. After errSegmentGone, the caller must fetch the list of segments again, and start over.
func (l *Log) nextSegmentWith(segments []*segment, i int, partition uint32, minTimestamp int64) (_ int, err error) {
	usable := l.summaries.current.Load().usable
	for ; i < len(segments); i++ {
		skipTo := segments[i].startLogPos.Index // the last entry that is known not to match
		passed := sort.Search(len(usable), func(k int) bool { return usable[k].lastIndex > skipTo })
		usable = usable[passed:]
		// As long as a summary covers the entry after skipTo, let it move skipTo forward.
		for len(usable) > 0 && usable[0].afterIndex <= skipTo {
			if skipTo, err = l.skipOlderSegments(usable[0], skipTo, partition, minTimestamp); err != nil {
				return 0, err
			}
			if skipTo < usable[0].lastIndex {
				break // the next segment may match
			}
			usable = usable[1:]
		}
		if skipTo > segments[i].startLogPos.Index {
			i += searchSegments(segments[i:], skipTo+1)
		}
		if segments[i].maxTime.Load() >= minTimestamp {
			break
		}
	}
	return i, nil
}
