package storage

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	pageSize  = 4 << 10
	zeroChunk = 64 << 10 // bytes per write when a file is zeroed or copied
	// hugePage is the size of the writes that prefill a new segment with zeros, if appends will go through its mapping.
	// Linux then uses huge pages, if the file system supports them, so that only one append per 2 MiB causes a page
	// fault. If appends will use pwrite, pages must be small, because ext4 visits all blocks of a page at each write.
	hugePage = 2 << 20

	// maxUnsealed is the number of unsealed segments at which appends wait for sealing. Each has two file descriptors.
	maxUnsealed = 32

	// firstSegmentBytes is the size of a log's first segment, in bytes, unless Options.SegmentBytes is less.
	firstSegmentBytes = 1 << 20
)

// nextSegmentBytes returns the file size for the next segment: four times that of the active one, but at most
// Options.SegmentBytes. So a small log takes little space, and a large log has few segments. If there is no active
// segment, or it is nearly empty, the size starts again at firstSegmentBytes. l.mu is held.
func (l *Log) nextSegmentBytes() int64 {
	if l.tail.maxFilePos == 0 || l.tail.nearlyEmpty() {
		return min(firstSegmentBytes, l.opts.SegmentBytes)
	}
	// The active file's size is tail.maxFilePos plus the space that is reserved for footers.
	return min(max(firstSegmentBytes, 4*(l.tail.maxFilePos+2*layout.FooterSize)), l.opts.SegmentBytes)
}

// nearlyEmpty reports whether less than a sixteenth of the active segment is used.
func (t *tail) nearlyEmpty() bool { return t.filePos < t.maxFilePos/16 }

// hasSpaceFor reports whether an append fits into the active segment's file, and into its index, which stores offsets
// in 32 bits, relative to the segment's first one.
func (t *tail) hasSpaceFor(appendBytes int64, offsetCount uint64) bool {
	offsetsUsed := t.logPos.Offset - t.segmentStart.Offset
	return t.filePos+appendBytes <= t.maxFilePos && offsetsUsed <= math.MaxUint32-offsetCount
}

// newSegmentBytes returns the file size for a new segment that must hold at least entryBytes. It prefers the size of
// the preallocated file, so that this file can be used. l.mu is held.
func (l *Log) newSegmentBytes(entryBytes int64) int64 {
	if l.nextSegment.ready != nil && l.nextSegment.ready.fileSize() >= layout.SegmentSizeFor(entryBytes) {
		return l.nextSegment.ready.fileSize()
	}
	return max(l.nextSegmentBytes(), layout.SegmentSizeFor(entryBytes))
}

// nextSegment tracks the file that is preallocated in the background, so that rolling to a new segment is fast.
type nextSegment struct {
	ready           *segment     // made by preallocateSegment; nil if there is no prepared file
	preparing       bool         // a task is preparing one
	retry           backoff      // delays the next attempt after a failure
	writesSinceRoll int64        // writes to the active segment; if they are small, the next file may be zero-filled
	tempFileCounter atomic.Int64 // counter that gives each temporary file a unique name
}

// hasPrefilledFile reports whether a file of exactly this size is ready for the next segment, and is filled with zeros.
func (n *nextSegment) hasPrefilledFile(fileBytes int64) bool {
	return n.ready != nil && n.ready.prefilled && n.ready.fileSize() == fileBytes
}

// takePreallocated hands the preallocated next segment to the caller if its file has size bytes, and otherwise returns
// nil. l.mu is held.
func (l *Log) takePreallocated(size int64) *segment {
	s := l.nextSegment.ready
	if s == nil || s.fileSize() != size {
		return nil
	}
	l.nextSegment.ready = nil
	return s
}

// newSegment returns a new, empty segment, into which the caller will write the queued appends in g. The segment's
// header is not written yet, and its files have temporary names. After an error no file is left.
func (l *Log) newSegment(g *writeGroup) (s *segment, err error) {
	l.mu.Lock()
	s = l.takePreallocated(g.newSegmentBytes)
	behind := len(l.unsealed()) >= maxUnsealed
	l.mu.Unlock()
	if behind {
		// Sealing in the background has fallen behind. Do it now, to limit the number of open files.
		l.sealRolled()
	}
	if s == nil {
		// No file was prepared in the background.
		if s, err = l.preallocateSegment(preallocation{fileBytes: g.newSegmentBytes}); err != nil {
			return nil, err
		}
	}
	// The segment begins where the log ended before g. Seed is the initial CRC value for its entry headers.
	s.initFromHeader(layout.SegmentHeader{
		StartLogPos: g.tailBefore.logPos, Created: l.opts.Executor.Now().UnixMilli(), Seed: g.newSegmentSeed,
	})
	// Start an empty in-memory index of each partition's batches.
	s.partitionIndex.active.Store(newActiveBatchIndex(len(s.data)))
	return s, nil
}

// discard closes a segment that never joined the log, and deletes its temporary files. If the .log file has its final
// name, it stays: it belongs to the log, and s was created only to rebuild its index.
func (l *Log) discard(s *segment) error {
	ix := s.index
	err := s.release()
	if s.path != l.path(layout.SegmentName(s.firstIndex())) {
		err = errors.Join(err, l.fs.Remove(s.path))
	}
	if ix != nil && ix.path != "" {
		err = errors.Join(err, l.fs.Remove(ix.path))
	}
	return err
}

// mapForWriting gives the active segment a writable mapping, so that appends need no system call. Readers have a
// separate, read-only mapping. It does nothing unless the policy is SyncNever: a small write through a mapping makes a
// whole huge page dirty, and each sync would have to write all of that page.
func (l *Log) mapForWriting(s *segment) error {
	if !l.opts.Sync.never {
		return nil
	}
	var err error
	s.writeMapping, err = s.file.Map(len(s.data), readWrite)
	return err
}

// assignFinalNames durably renames s, whose first entry is durable, and its index from their temporary names. The index
// comes first, to replace any old index of that name, which would describe another segment. After an error, named says
// whether the segment file was renamed.
func (l *Log) assignFinalNames(s *segment) (named bool, err error) {
	path := l.path(layout.SegmentName(s.firstIndex()))
	if err := l.fs.Rename(s.index.path, s.indexPath()); err != nil {
		return false, err
	}
	s.index.path = s.indexPath()
	if err := l.fs.Rename(s.path, path); err != nil {
		return false, err
	}
	s.path = path
	return true, l.fs.SyncDir(l.dir)
}

// activate makes s the active segment, and schedules the sealing of the segment before it.
func (l *Log) activate(s *segment) {
	l.mu.Lock()
	old := l.active
	l.active = s
	// l.tail describes the segment that the next append will go to, which may already be a later one. If it is s, note
	// whether the file was filled with zeros in advance, which makes appends faster.
	if l.tail.segmentStart == s.startLogPos {
		l.tail.notPrefilled = !s.prefilled
	}
	l.publishNewSegment(s)
	l.stats.counts.Rolls++
	l.nextSegment.writesSinceRoll = 0
	if old != nil && !old.sealed {
		l.background(0, l.sealRolled)
	}
	l.mu.Unlock()
	if hook := l.opts.Events.Rolled; hook != nil {
		hook(RollEvent{Path: s.path, FirstOffset: s.startLogPos.Offset})
	}
}

// prepareNext preallocates the next segment's file in the background, so that rolling is fast. It waits until a
// sixteenth of the active segment is used, because a log with few records does not need the file. With
// Options.SegmentAge, a roll can come at any time, so a small file is prepared at once and replaced by a larger one
// later. l.mu is held.
func (l *Log) prepareNext() {
	if l.nextSegment.preparing || l.opts.SegmentAge == 0 && l.tail.nearlyEmpty() {
		return
	}
	size := l.nextSegmentBytes()
	// Keep a prepared file if it is large enough, or if queued appends are about to use it.
	haveFile := l.nextSegment.ready != nil && (l.nextSegment.ready.fileSize() >= size || l.rollQueued())
	if haveFile || !l.nextSegment.retry.due(l.opts.Executor) {
		return
	}
	l.nextSegment.preparing = true
	// Small writes are faster if zeros have brought their pages into the cache. Under SyncAlways, the appends write
	// those zeros bit by bit instead.
	writes := l.nextSegment.writesSinceRoll
	writesAreSmall := writes > 0 && l.tail.filePos/writes <= pageSize
	prefill := writesAreSmall && !l.opts.Sync.always()
	l.background(0, func() {
		// No append needs the file yet, so leave free space for the cleaner, which frees more by rewriting segments.
		s, err := l.preallocateSegment(preallocation{fileBytes: size, minFreeBytes: size / 4, prefill: prefill})
		if unused := l.setPreallocated(s, err); unused != nil {
			_ = l.discard(unused) // Open removes a file that is left
		}
	})
}

// setPreallocated records the result of preallocating the next segment in the background. A smaller file may have been
// prepared earlier. The log keeps only one of the two, and returns the other for the caller to discard.
func (l *Log) setPreallocated(s *segment, err error) (unused *segment) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.nextSegment.preparing = false
	switch {
	case errors.Is(err, ErrClosed):
	case err != nil:
		// The append that needs the segment will try again, and report the error.
		if l.nextSegment.retry.wait == 0 { // warn only about the first failure in a row
			l.opts.Logger.Warn("could not prepare the next segment", "dir", l.dir, "err", err)
		}
		l.nextSegment.retry.failed(l.opts.Executor.Now())
	case l.nextSegment.ready != nil && l.rollQueued():
		unused = s // queued appends are about to start a segment, and rely on the earlier file
	default:
		unused = l.nextSegment.ready
		l.nextSegment.ready = s
		l.nextSegment.retry = backoff{}
	}
	return unused
}

// rollQueued reports whether the next entry goes to a segment that has yet to be created. l.tail.segmentStart is the
// log position at which that entry's segment begins, and l.active.startLogPos is where the newest existing one does.
// l.mu is held.
func (l *Log) rollQueued() bool {
	return l.active == nil || l.active.startLogPos != l.tail.segmentStart
}

// backoff spaces out the attempts of an operation that fails. The zero value means that the last attempt did not fail.
type backoff struct {
	wait time.Duration // time from the last failure to the next attempt
	next time.Time
}

func (b *backoff) due(ex executor.Executor) bool { return b.wait == 0 || !ex.Now().Before(b.next) }

// failed schedules the next attempt after a failure. The wait doubles each time, from a second up to a minute.
func (b *backoff) failed(now time.Time) {
	b.wait = min(max(2*b.wait, time.Second), time.Minute)
	b.next = now.Add(b.wait)
}

// tempName returns a new name for a temporary file.
func (l *Log) tempName() string {
	return l.path(tempPrefix + strconv.FormatInt(l.nextSegment.tempFileCounter.Add(1), 10) + tempSuffix)
}

// isTemp reports whether name has the form that tempName returns.
func isTemp(name string) bool {
	number, hasPrefix := strings.CutPrefix(name, tempPrefix)
	number, hasSuffix := strings.CutSuffix(number, tempSuffix)
	_, err := strconv.ParseUint(number, 10, 64)
	return hasPrefix && hasSuffix && err == nil
}

// preallocation says how to create the file of a new segment.
type preallocation struct {
	fileBytes    int64
	minFreeBytes int64 // fail unless this much disk space remains free
	prefill      bool  // fill the file with zeros, which brings its pages into the page cache
}

// preallocateSegment creates a segment file and an empty index, both with temporary names. The caller must call
// initFromHeader, and write the header. After an error no file is left.
func (l *Log) preallocateSegment(want preallocation) (*segment, error) {
	size := want.fileBytes
	path := l.tempName()
	f, err := l.fs.Create(path)
	if err != nil {
		return nil, err
	}
	s := l.segmentForFile(f, path)
	s.prefilled = want.prefill
	if err = allocateLeaving(f, size, want.minFreeBytes); err == nil && want.prefill {
		err = l.fillWithZeros(f, size)
	}
	if err == nil {
		s.index, err = createIndex(l.fs, l.tempName(), indexCapacity(size, l.opts.IndexInterval))
	}
	if err == nil {
		err = s.mapFile(size)
	}
	if err == nil {
		err = l.mapForWriting(s)
	}
	if err != nil {
		return nil, errors.Join(err, l.discard(s))
	}
	return s, nil
}

// allocateLeaving allocates size bytes for the empty file f, but fails unless minFreeBytes remain free on the disk. A
// vfs.FS does not report its free space, so it allocates those bytes too, and then frees them.
func allocateLeaving(f vfs.File, size, minFreeBytes int64) error {
	if err := f.Allocate(size + minFreeBytes); err != nil || minFreeBytes == 0 {
		return err
	}
	return f.Truncate(size)
}

// fillWithZeros writes zeros to the whole file of a new segment.
func (l *Log) fillWithZeros(f vfs.File, size int64) error {
	chunk := zeroChunk
	if l.opts.Sync.never {
		// Appends will go through a memory mapping. Large writes let Linux use huge pages, which saves page faults.
		chunk = hugePage
	}
	return writeZeros(f, 0, size, chunk, l.errIfClosed)
}

// sealRolled seals the segments before the active one, and applies retention.
func (l *Log) sealRolled() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.awaitExclusiveIO() // waits until no segment is being synced, sealed or removed
	l.sealBeforeActive()
	l.applyRetention()
}

// sealBeforeActive seals the segments before the active one, oldest first. So a footer proves that all entries before
// it are durable. An error fails the log. l.mu is held, and released during system calls. No sync is in progress.
func (l *Log) sealBeforeActive() {
	// After a failed sync, do not sync again: the next sync could succeed although data was lost.
	for _, s := range l.unsealed() {
		if s == l.active || l.failed != nil || l.closed {
			continue
		}
		l.exclusiveIO = true
		l.mu.Unlock()
		err := l.seal(s)
		if err == nil {
			l.allowUnmap(s)
		}
		l.mu.Lock()
		l.endExclusiveIO()
		if err != nil {
			// Later appends return the error.
			_ = l.fail(fmt.Errorf("seal %s: %w", s.path, err))
			return
		}
		s.sealed = true
		l.stats.counts.Seals++
		l.scheduleSummaries(summarizeAfter)
		l.markDurable(s.endLogPos.Index)
	}
}

// seal makes all entries of s durable, completes the index, writes the footer and truncates the file after it. Nothing
// is appended to s afterwards.
func (l *Log) seal(s *segment) error {
	if err := l.timedSync(s, s.endFilePos.Load()); err != nil {
		return err
	}
	if err := s.index.seal(s.indexHeader()); err != nil {
		return err
	}
	if err := s.writeFooter(s.footerPosition()); err != nil {
		return err
	}
	if s.footerFilePos > 0 {
		// An earlier truncation has put a footer at the very end of the file, to mark where the valid entries end.
		// Truncate below cuts that footer off, so the new one must be durable first.
		if err := s.file.Sync(); err != nil {
			return err
		}
	}
	if err := s.closeWriteMapping(); err != nil {
		return err
	}
	if err := s.file.Truncate(s.footerPosition() + layout.FooterSize); err != nil {
		return err
	}
	if err := s.file.Sync(); err != nil {
		return err
	}
	l.sealPartitionIndex(s) // save the index of each partition's batches
	return s.closeFiles()
}

// writeFooter writes the segment's footer to position at.
func (s *segment) writeFooter(at int64) error {
	_, err := s.file.WriteAt(s.makeFooter().Encode(), at)
	return err
}
