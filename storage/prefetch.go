package storage

import (
	"sort"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// A page fault reads up to half a megabyte around its page, and blocks a thread without Go's scheduler knowing. So a
// reader first loads the pages that it needs, with system calls. docs/internals/large-logs.md has the design.
const (
	// A mapped file is divided into blocks of blockPages pages. readsBeforeFullLoad small reads cost about as much disk
	// time as reading a whole block. So after that many reads in one block, the next reader loads all of it.
	blockPages          = 256
	readsBeforeFullLoad = 32
	// A reader has at most maxRangesInFlight ranges and maxPagesInFlight pages in flight, so that a sync does not wait
	// long behind them.
	maxRangesInFlight = 64
	maxPagesInFlight  = 2 * blockPages
	// aheadBytes is the size of each read of the background read-ahead. That task keeps the disk busy, so nearly every
	// sync has to wait behind one such read.
	aheadBytes = 256 << 10
	// maxLoaders is the number of readers that may wait for the disk at a time, because each blocks a thread. Readers
	// whose pages are in memory are not limited.
	maxLoaders = 16
	// pageCacheTTL is how long a loaded page counts as being in memory. If the kernel evicts it sooner, a page fault
	// reads it again.
	pageCacheTTL = 10 * time.Second
)

// pageCacheTracker remembers which pages of a mapping were loaded lately, so that reads from memory need no system
// calls. The zero value knows of none. It is safe for concurrent use.
type pageCacheTracker struct {
	current atomic.Pointer[loadedPages]
}

// loadedPages is a bitmap of the pages of a mapped file that are known to be in memory. The kernel may evict them, so
// the bitmap is replaced with an empty one after a while.
type loadedPages struct {
	since            time.Time     // when the bitmap was created
	blocks           []loadedBlock // the bits, in groups of blockPages pages
	count            atomic.Int64  // number of bits that are set
	readAheadStarted atomic.Bool   // loading of the following segment has been started
}

// loadedBlock tracks the prefetching of one block (blockPages consecutive pages) of a mapped file.
type loadedBlock struct {
	pages [blockPages / 64]atomic.Uint64 // a bit for each page, set if the page is in memory
	reads atomic.Int32                   // how many ranges of the block have been requested
}

// word returns the 64-bit word that holds the "is loaded" bit of page. The bitmap is split into blocks of blockPages
// bits: page/blockPages selects the block, and the remainder divided by 64 selects the word in it.
func (p *loadedPages) word(page int) *atomic.Uint64 {
	return &p.blocks[page/blockPages].pages[page%blockPages/64]
}

func (p *loadedPages) has(page int) bool { return p.word(page).Load()>>(page%64)&1 != 0 }

// add marks the pages of r as loaded in the bitmap p, and counts those that were not marked before.
func (p *loadedPages) add(r pageRange) {
	for page := r.from; page < r.to; page++ {
		if bit := uint64(1) << (page % 64); p.word(page).Or(bit)&bit == 0 {
			p.count.Add(1)
		}
	}
}

// diskReads limits and measures the disk reads of all readers of a log.
type diskReads struct {
	semaphore     chan struct{} // has a token for each reader that waits for the disk
	readingAhead  atomic.Bool   // a task reads ahead
	clock         executor.Executor
	bytes, waited atomic.Int64 // for Metrics
}

func newDiskReads(clock executor.Executor) *diskReads {
	return &diskReads{semaphore: make(chan struct{}, maxLoaders), clock: clock}
}

// loader returns a loader that reads pages of mapping into memory, up to endFilePos. tracker remembers the
// pages that are already loaded. It forgets them after the time pageCacheTTL, because the kernel may have evicted them.
func (d *diskReads) loader(mapping vfs.Mapping, tracker *pageCacheTracker, endFilePos int64) loader {
	recent := tracker.current.Load()
	now := d.clock.Now()
	if recent == nil || now.Sub(recent.since).Abs() > pageCacheTTL {
		blockCount := len(mapping.Bytes())/(blockPages*pageSize) + 1
		recent = &loadedPages{since: now, blocks: make([]loadedBlock, blockCount)}
		tracker.current.Store(recent)
	}
	return loader{disk: d, mapping: mapping, loaded: recent, endFilePos: endFilePos}
}

// loader reads ranges of a memory-mapped file from the disk before they are accessed, many at a time. Its user calls
// enqueue for each range, in ascending order, and then loadQueued.
type loader struct {
	disk       *diskReads
	mapping    vfs.Mapping
	loaded     *loadedPages // the pages that were read recently, and need not be read again
	endFilePos int64        // nothing is read beyond this file position

	ranges []pageRange // the ranges to read; usually none, so a slice is cheaper to copy than a fixed array
	pages  int         // the total number of pages in ranges
}

// pageRange is the pages [from, to) of a mapped file.
type pageRange struct{ from, to int }

func (r pageRange) contains(page int) bool { return r.from <= page && page < r.to }

// pagesFor returns the number of pages that a file's first n bytes occupy.
func pagesFor(n int64) int { return int((n + pageSize - 1) / pageSize) }

// enqueue queues the n bytes at file position pos for loading. If many ranges are queued, it loads them before it
// returns.
func (l *loader) enqueue(pos, n int64) {
	endPage := pagesFor(min(pos+n, l.endFilePos))
	for page := int(pos / pageSize); page < endPage; {
		var previous *pageRange
		if len(l.ranges) > 0 {
			previous = &l.ranges[len(l.ranges)-1]
		}
		alreadyQueued := previous != nil && previous.contains(page)
		if l.loaded.has(page) || alreadyQueued {
			page++
			continue
		}
		// A block is an aligned run of blockPages pages. Handle one block at a time.
		blockStart := page / blockPages * blockPages
		toLoad := pageRange{page, min(endPage, blockStart+blockPages)}
		switch {
		case previous != nil && previous.to == page:
			// Merge with the adjacent previous range.
			toLoad.from = previous.from
			l.pages -= previous.to - previous.from
			l.ranges = l.ranges[:len(l.ranges)-1]
		case l.loaded.blocks[page/blockPages].reads.Add(1) > readsBeforeFullLoad:
			// This block has had many small reads, so load all of it.
			toLoad = pageRange{blockStart, min(pagesFor(l.endFilePos), blockStart+blockPages)}
		}
		l.ranges = append(l.ranges, toLoad)
		l.pages += toLoad.to - toLoad.from
		page = toLoad.to
		if len(l.ranges) == maxRangesInFlight || l.pages >= maxPagesInFlight {
			l.loadQueued()
		}
	}
}

// loadQueued reads the queued page ranges of a mapped file from the disk, unless they are in the page cache already. It
// reports no I/O errors: they surface when the caller accesses the bytes.
func (l *loader) loadQueued() {
	missing := l.ranges[:0]
	for _, r := range l.ranges {
		if l.mapping.Resident(l.bytesOf(r)) {
			l.loaded.add(r)
		} else {
			missing = append(missing, r)
		}
	}
	l.ranges, l.pages = l.ranges[:0], 0
	if len(missing) == 0 {
		return
	}
	began := l.disk.clock.Now()
	l.disk.semaphore <- struct{}{}
	// Prefetch only starts a read, and Load waits for it. Start them all first, so that the disk works in parallel.
	for _, r := range missing {
		l.mapping.Prefetch(l.bytesOf(r))
	}
	for _, r := range missing {
		pos, n := l.bytesOf(r)
		l.mapping.Load(pos, n)
		l.loaded.add(r)
		l.disk.bytes.Add(n)
	}
	<-l.disk.semaphore
	l.disk.waited.Add(int64(l.disk.clock.Now().Sub(began)))
}

// bytesOf converts a range of pages to a file position and a length. The result ends at l.endFilePos at the latest.
func (l *loader) bytesOf(r pageRange) (pos, n int64) {
	pos = int64(r.from) * pageSize
	return pos, min(int64(r.to)*pageSize, l.endFilePos) - pos
}

// load brings the n bytes at file position pos into memory, and waits for them.
func (l *loader) load(pos, n int64) {
	l.enqueue(pos, n)
	l.loadQueued()
}

// readAhead loads the segment after s into memory in the background, if readers seem to be reading through s because
// they have recently loaded half of its pages. Only one such task runs at a time. The caller holds a reference to s.
func (l *Log) readAhead(s *segment) {
	loaded := s.cachedPages.current.Load()
	segments := *l.segments.Load()
	thresholdPages := max(s.endFilePos.Load()/pageSize/2, maxPagesInFlight)
	if loaded == nil || loaded.count.Load() < thresholdPages || loaded.readAheadStarted.Load() {
		return
	}
	next := sort.Search(len(segments), func(next int) bool { return segments[next].firstIndex() > s.firstIndex() })
	if next >= len(segments)-1 {
		return // the last segment was written lately, and still grows
	}
	// A reader must not wait for l.mu. If the task cannot start now, a later read starts it.
	if l.disk.readingAhead.Load() || !l.mu.TryLock() {
		return
	}
	defer l.mu.Unlock()
	if l.disk.readingAhead.Swap(true) {
		return
	}
	loaded.readAheadStarted.Store(true)
	l.background(0, func() {
		defer l.disk.readingAhead.Store(false)
		l.loadSegment(segments[next])
	})
}

// loadSegment reads all of s into the page cache, before readers reach it. It does not mark the pages as loaded in
// s.cachedPages. These marks trigger the read-ahead of the next segment, which should wait until readers really use s.
func (l *Log) loadSegment(s *segment) {
	if s.acquire() != nil {
		return // the readers will get the error
	}
	defer Lease{s}.Release()
	for pos, end := int64(0), s.endFilePos.Load(); pos < end && l.errIfClosed() == nil; pos += aheadBytes {
		n := min(aheadBytes, end-pos)
		// Prefetch starts the disk read for exactly this range, and Load waits until it is done.
		s.mapping.Prefetch(pos, n)
		s.mapping.Load(pos, n)
	}
}
