package storage

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// This file maps sealed segments on demand: see docs/internals/large-logs.md.

// maxLeasedSegments is the number of segments that readers may keep memory-mapped, in addition to
// Options.MappedSegments. Linux allows a process 65,530 mappings by default, a segment takes three, and the Go runtime
// crashes if it cannot get one.
const maxLeasedSegments = 12288

// maxOpening is the number of goroutines that may have files open to map them, so that readers leave descriptors for
// appends.
const maxOpening = 16

// mappedSegments bounds the number of memory-mapped segments. It is a CLOCK cache of the sealed segments that stay
// mapped while no reader uses them.
type mappedSegments struct {
	count atomic.Int64 // of all mapped segments
	limit int64        // readers map no segment if count has reached it

	opening chan struct{} // semaphore for the goroutines that have files open to map them

	mu   sync.Mutex
	ring []*segment // at most Options.MappedSegments; some may have left the log
	hand int        // index in ring of the next candidate for eviction
}

// acquireOpenSlot acquires the semaphore that limits how many goroutines have files open to map them. The caller must
// call leave when it has closed its files.
func (m *mappedSegments) acquireOpenSlot() (leave func()) {
	m.opening <- struct{}{}
	return func() { <-m.opening }
}

// mapState is the reference count that keeps a segment's files memory-mapped.
type mapState struct {
	// refs counts the users of the mappings. While it is 0, the mappings change under mu.
	refs         atomic.Int64
	recentlyUsed atomic.Bool // the segment was read recently, so the cache of mappings prefers to evict another one
	// indexPointCount is the number of elements in a sealed segment's sparse index. It is known even while that is
	// unmapped.
	indexPointCount atomic.Int64

	mu             sync.Mutex
	hasLogRef      bool // the log itself holds one of the references
	removedFromLog bool // the segment was removed or replaced, so its paths may now name other files
	snapshots      int  // number of snapshots that include the segment
	hasSnapshotRef bool // one of refs keeps the removed segment readable for those snapshots
}

// indexSize returns the bytes that the header and the points take in the index of a sealed segment.
func (s *segment) indexSize() int64 {
	return layout.IndexHeaderSize + s.indexPointCount.Load()*layout.PointSize
}

// acquire adds a reference, and maps the segment if necessary. Errors: errSegmentGone if the segment has left the log
// and is not mapped; ErrBusy; *FaultError if its file is missing.
func (s *segment) acquire() error {
	if s.addRef() {
		return nil
	}
	if m := &s.log.mapped; m.count.Load() >= m.limit {
		return fmt.Errorf("map %s: %w: readers hold %d segments", s.path, ErrBusy, m.limit)
	}
	return s.pin()
}

// CanSpareLeases reports whether the number of memory-mapped segments is well below its limit. Each read returns a
// lease, which keeps a segment mapped. If the result is false, a reader that holds many leases for a slow client must
// not take more, so that other readers do not get ErrBusy.
func (l *Log) CanSpareLeases() bool {
	cacheSize := l.opts.MappedSegments
	// Beyond the log's own cache of mappings, such readers get only a part of what all leases may hold.
	slowReadersShare := min(4*cacheSize, maxLeasedSegments/3)
	return l.mapped.count.Load() < int64(cacheSize+slowReadersShare)
}

// pin adds a reference to s, and maps it if necessary. Unlike acquire, it ignores the limit on mapped segments: it is
// for replication and maintenance, which hold few segments and must not be stopped by slow consumers.
func (s *segment) pin() error {
	if s.addRef() {
		return nil
	}
	s.mu.Lock()
	// s may have just left the log, and have been mapped first because a snapshot still needs it.
	if s.removedFromLog && s.addRef() {
		s.mu.Unlock()
		return nil
	}
	err := s.mapAndRef()
	// The log takes a reference of its own, so that s stays in the cache of mapped segments after the caller is done.
	needsLogRef := err == nil && !s.hasLogRef
	if needsLogRef {
		s.hasLogRef = true
		s.refs.Add(1)
	}
	s.mu.Unlock()
	if needsLogRef {
		s.log.addToMappedCache(s)
	}
	return err
}

// addRef is the lock-free way to take a reference to s. It fails if s has no references, because s may then be
// unmapped. It also marks s as recently used, which delays its eviction from the cache of mapped segments.
func (s *segment) addRef() bool {
	ok := addRef(&s.refs)
	if ok && !s.recentlyUsed.Load() {
		s.recentlyUsed.Store(true)
	}
	return ok
}

// addRef increases refs unless it is 0.
func addRef(refs *atomic.Int64) bool {
	for {
		n := refs.Load()
		if n == 0 || refs.CompareAndSwap(n, n+1) {
			return n > 0
		}
	}
}

// mapAndRef adds a reference to a sealed segment, and maps it unless it is mapped. s.mu is held.
func (s *segment) mapAndRef() error {
	if s.removedFromLog {
		return errSegmentGone
	}
	if s.mapping == nil {
		if err := s.mapSealed(); err != nil {
			return errors.Join(asBusy(err), s.unmap())
		}
		s.recentlyUsed.Store(false) // the "recently used" bit of the cache that decides which segment to unmap
	}
	s.refs.Add(1)
	return nil
}

// mapSealed maps a sealed segment and its index. It reads nothing, unless the index must be built again. s.mu is held.
func (s *segment) mapSealed() error {
	// Hold the semaphore that limits the number of open files.
	defer s.log.mapped.acquireOpenSlot()()
	f, err := s.log.fs.Open(s.path, readOnly)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w: %w", &FaultError{Path: s.path}, err)
	}
	if err != nil {
		return err
	}
	s.file = f
	if err := s.mapFile(s.sealedSize()); err != nil {
		return err
	}
	if s.index, err = s.mapSealedIndex(); err != nil && !isResourceExhausted(err) {
		err = s.rebuildSealedIndex(err)
	}
	if err != nil {
		return err
	}
	return s.closeFiles()
}

// mapSealedIndex maps the sparse index of a sealed segment read-only. It does not verify the index's rows (points),
// because each search verifies those that it uses.
func (s *segment) mapSealedIndex() (*index, error) {
	f, size, err := openIndexFile(s.log.fs, s.indexPath(), readOnly)
	if err != nil {
		return nil, err
	}
	if size < s.indexSize() {
		tooShort := fmt.Errorf("%d bytes are too few for %d points", size, s.indexPointCount.Load())
		return nil, errors.Join(tooShort, f.Close())
	}
	ix, err := mapIndex(f, s.indexPath(), size, readOnly)
	if err != nil {
		return nil, err
	}
	if s.log.opts.ReadOnly {
		// A crash may have left the index of an earlier segment with the same file name. Open normally rebuilds such
		// an index, but cannot in a read-only log. Detect it by the segment's checksum seed and last position, which
		// the index's header repeats.
		if h, err := ix.parse(); err != nil || h.Seed != s.storedSeed || h.EndLogPos != s.endLogPos {
			return nil, errors.Join(cmp.Or(err, errors.New("the index belongs to another segment")), ix.close())
		}
	}
	ix.pointCount.Store(s.indexPointCount.Load())
	return ix, nil
}

// rebuildSealedIndex gives a mapped segment a new index: in a file if possible, otherwise on the heap. s.mu is held.
func (s *segment) rebuildSealedIndex(reason error) error {
	l := s.log
	l.opts.Logger.Warn("rebuilding index", "file", s.indexPath(), "reason", reason)
	capacity := indexCapacity(s.sealedSize(), l.opts.IndexInterval)
	if !l.opts.ReadOnly {
		// After an error, the index is nil, and the heap is used below.
		s.index, _ = createIndex(l.fs, s.indexPath(), capacity)
	}
	if s.index == nil {
		s.index = &index{path: s.indexPath(), data: make([]byte, capacity)}
	}
	// Building an index recomputes the segment's maxTime from scratch, but readers may use s.maxTime at any moment. So
	// build it through twin, a temporary segment that shares the bytes and the new index of s.
	twin := &segment{log: l, path: s.path, data: s.data, index: s.index}
	twin.initFromHeader(s.makeHeader())
	twin.maxTime.Store(layout.NoTime)
	if err := l.reindex(twin, s); err != nil {
		return err
	}
	s.indexPointCount.Store(s.index.pointCount.Load())
	if s.index.file == nil {
		return nil
	}
	return s.index.seal(s.indexHeader())
}

// isResourceExhausted reports whether err says that the process has no file descriptor or mapping left.
func isResourceExhausted(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) || errors.Is(err, syscall.ENOMEM)
}

// asBusy wraps err in ErrBusy if it says that the process has run out of file descriptors or mappings.
func asBusy(err error) error {
	if isResourceExhausted(err) {
		return fmt.Errorf("%w: %w", ErrBusy, err)
	}
	return err
}

// release removes a reference, and unmaps the segment if it was the last one.
func (s *segment) release() error {
	if s.refs.Add(-1) > 0 {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.refs.Load() > 0 {
		return nil // another reader has taken over the mappings
	}
	return s.unmap()
}

// unmap closes all files and mappings, and frees the memory that only a mapped segment needs. s.mu is held.
func (s *segment) unmap() error {
	err := s.closeFiles()
	if s.mapping != nil {
		s.log.mapped.count.Add(-1)
	}
	for _, m := range []vfs.Mapping{s.mapping, s.partitionIndex.mapping} {
		if m != nil {
			err = errors.Join(err, m.Close())
		}
	}
	if s.index != nil {
		err = errors.Join(err, s.index.close())
	}
	s.mapping, s.data, s.index, s.partitionIndex.mapping = nil, nil, nil, nil
	// Drop what was cached about the mapped bytes, such as which pages are loaded and which entries were verified.
	s.partitionIndex.sealed.Store(nil)
	s.cachedPages.current.Store(nil)
	s.verifiedBodies.words.Store(nil)
	s.equalSizeRanges.words.Store(nil)
	return err
}

// allowUnmap lets the cache of mapped segments evict s. Until this call, a new or newly opened segment stays mapped.
// s must be sealed, and its files must have their final names, so that it can be mapped again.
func (l *Log) allowUnmap(s *segment) {
	// Remember the number of rows in the index, which is needed to map it again.
	s.indexPointCount.Store(s.index.pointCount.Load())
	l.addToMappedCache(s)
}

// addToMappedCache adds s to the CLOCK cache of mapped segments. If the cache is full, it evicts a segment that was not
// used recently. The log must hold a reference to s.
func (l *Log) addToMappedCache(s *segment) {
	cache := &l.mapped
	cache.mu.Lock()
	if len(cache.ring) < l.opts.MappedSegments {
		cache.ring = append(cache.ring, s)
		cache.mu.Unlock()
		return
	}
	for range cache.ring {
		if !cache.ring[cache.hand].recentlyUsed.Swap(false) {
			break
		}
		cache.hand = (cache.hand + 1) % len(cache.ring)
	}
	evicted := cache.ring[cache.hand]
	cache.ring[cache.hand] = s
	cache.hand = (cache.hand + 1) % len(cache.ring)
	cache.mu.Unlock()
	_ = evicted.releaseLogRef() // the log has synced the file's bytes
}

// releaseLogRef releases the reference with which the log itself keeps s mapped, if it holds one.
func (s *segment) releaseLogRef() error {
	s.mu.Lock()
	hadRef := s.hasLogRef
	s.hasLogRef = false
	s.mu.Unlock()
	if !hadRef {
		return nil
	}
	return s.release()
}

// markGone records that s has left the log, so that its files are never mapped again. Call it before deleting the
// files, and then call releaseLogRef.
func (s *segment) markGone() {
	s.mu.Lock()
	defer s.mu.Unlock()
	// If a backup's snapshot still needs s, map s now, because a mapping outlives the file's deletion. Snapshots get
	// only half of the mappings that readers may hold.
	mappingLimit := s.log.mapped.limit - maxLeasedSegments/2
	if s.snapshots > 0 && !s.removedFromLog && s.log.mapped.count.Load() < mappingLimit {
		s.hasSnapshotRef = s.mapAndRef() == nil // otherwise Snapshot.Read fails
	}
	s.removedFromLog = true
}

// drop marks s as no longer part of the log, and releases the log's reference to it.
func (s *segment) drop() error {
	s.markGone()
	return s.releaseLogRef()
}

// addSnapshotRefs adds n, which may be negative, to the number of snapshots that include s. If s is removed from the
// log while snapshots include it, one extra reference keeps it readable (hasSnapshotRef). addSnapshotRefs releases that
// reference when the last snapshot is gone.
func (s *segment) addSnapshotRefs(n int) {
	s.mu.Lock()
	s.snapshots += n
	release := s.hasSnapshotRef && s.snapshots == 0
	if release {
		s.hasSnapshotRef = false
	}
	s.mu.Unlock()
	if release {
		Lease{s}.Release()
	}
}
