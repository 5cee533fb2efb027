package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"slices"
	"sync"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// writeChunk is the number of bytes that a cleanedWriter writes at a time.
const writeChunk = 1 << 20

// cleanedWriter sequentially writes a cleaned segment: one from which entries, batches and records may be missing, as
// after compaction. The files have temporary names until the segment is added to the log.
type cleanedWriter struct {
	log        *Log
	segment    *segment          // the new segment; not memory-mapped yet, and its index is on the heap
	buf        []byte            // the last bytes before pos, which are not written yet
	filePos    int64             // file position of the next entry
	logPos     Position          // log position after the last entry
	batchIndex *activeBatchIndex // locates each partition's batches among those added so far
}

// newCleanedWriter creates a temporary file for a cleaned segment (one from which records may be missing), and returns
// its writer. startPos is the log position before the segment's first entry, and seed initializes its header checksums.
// The caller must call finish, or discard the segment.
func (l *Log) newCleanedWriter(startPos Position, created int64, seed uint32) (*cleanedWriter, error) {
	path := l.tempName()
	f, err := l.fs.Create(path)
	if err != nil {
		return nil, err
	}
	s := l.segmentForFile(f, path)
	s.index = &index{data: make([]byte, layout.IndexHeaderSize)}
	h := layout.SegmentHeader{StartLogPos: startPos, Created: created, Seed: seed, Flags: layout.FlagCleaned}
	s.initFromHeader(h)
	buf := h.Encode() // grows up to writeChunk
	return &cleanedWriter{
		log: l, segment: s, buf: buf, filePos: int64(len(buf)), logPos: startPos, batchIndex: newActiveBatchIndex(0),
	}, nil
}

// replacementSeed returns a checksum seed for the segment that will replace s. It differs from the seed of s, so that
// the old index files, which record the seed, are recognized as stale. l.mu is held.
func (l *Log) replacementSeed(s *segment) uint32 {
	seed := l.generateSeed()
	if seed == s.storedSeed {
		seed++
	}
	return seed
}

// hasEntries reports whether any entry has been added to the new segment.
func (w *cleanedWriter) hasEntries() bool { return w.filePos > layout.SegmentHeaderSize }

// checkFits returns an error that wraps ErrTooLarge unless the segment can grow by size bytes and end at the log
// position newEnd. The limits come from the index file, which has 32 bits for a file position, a relative entry index
// or a relative offset.
func (w *cleanedWriter) checkFits(size int64, newEnd Position) error {
	start := &w.segment.startLogPos
	fileBytes := w.filePos + size
	sizeFits := fileBytes <= math.MaxUint32-2*layout.FooterSize
	rangeFits := max(newEnd.Index-start.Index, newEnd.Offset-start.Offset) <= math.MaxUint32
	if sizeFits && rangeFits {
		return nil
	}
	return fmt.Errorf("%w for one segment: entries %d to %d, %d bytes",
		ErrTooLarge, start.Index+1, newEnd.Index, fileBytes)
}

// add appends an entry to the new segment, and indexes it. The entry must come after those added so far. add sets
// h.BodyLen.
func (w *cleanedWriter) add(h *layout.EntryHeader, body []byte) error {
	h.BodyLen = uint32(len(body))
	size := layout.EntrySize(h.BodyLen)
	if err := w.checkFits(size, h.LogPosAfter()); err != nil {
		return err
	}
	if len(w.buf)+int(size) > writeChunk {
		if err := w.flush(); err != nil {
			return err
		}
	}
	start := len(w.buf)
	w.buf = slices.Grow(w.buf, int(size))[:start+int(size)]
	entry := w.buf[start:]
	h.Put(entry, w.segment.seed)
	copy(entry[layout.EntryHeaderSize:], body)
	clear(entry[layout.EntryHeaderSize+len(body):]) // the padding

	// Update the sparse index, which has one point for each interval of bytes.
	interval := int64(w.log.opts.IndexInterval)
	w.segment.index.growOnHeap(size/interval + 2)
	w.segment.indexEntry(w.filePos, h, body, interval)
	// Update the index of each partition's batches.
	if h.Kind == layout.KindBatches {
		if t, err := batch.ParseCleaned(body); err == nil {
			w.batchIndex.add(w.filePos, h.Term, t, body, trustBatches)
		}
	}
	w.filePos += size
	w.logPos = h.LogPosAfter()
	return nil
}

// flush writes the buffered bytes, which end at the file position w.filePos, to the new segment.
func (w *cleanedWriter) flush() error {
	_, err := w.segment.file.WriteAt(w.buf, w.filePos-int64(len(w.buf)))
	w.buf = w.buf[:0]
	return err
}

// finish writes the buffered entries, the footer and the index of the segment. last is the log position at which the
// segment ends. The files are then durable, but still have temporary names. After ErrTooLarge, nothing has changed;
// after other errors, the caller must discard the segment.
func (w *cleanedWriter) finish(last Position) (*segment, error) {
	s := w.segment
	// The index file stores entry indexes and offsets in 32 bits, relative to the segment's start, so last must not be
	// too far away. That does not apply to an empty segment, which has nothing to index.
	if w.hasEntries() {
		if err := w.checkFits(0, last); err != nil {
			return nil, err
		}
	}
	s.sealed = true
	s.endLogPos = last
	s.footerFilePos = layout.FooterAt(w.filePos)
	s.endFilePos.Store(w.filePos)
	// Pad with zeros up to the footer, which starts at a sector boundary.
	w.buf = append(w.buf, make([]byte, s.footerFilePos-w.filePos)...)
	w.filePos = s.footerFilePos
	if err := w.flush(); err != nil {
		return nil, err
	}
	if err := s.writeFooter(s.footerFilePos); err != nil {
		return nil, err
	}
	if err := w.log.timedSync(s, s.fileSize()); err != nil {
		return nil, err
	}
	if err := w.log.saveIndex(s); err != nil {
		return nil, err
	}
	if err := s.mapFile(s.fileSize()); err != nil {
		return nil, err
	}
	// Publish the in-memory index that locates each partition's batches in s.
	s.partitionIndex.sealed.Store(w.batchIndex.sealed())
	return s, s.closeFiles()
}

// saveIndex moves the index of s from the heap to a file with a temporary name, durably.
func (l *Log) saveIndex(s *segment) error {
	count := s.index.pointCount.Load()
	b := s.index.data[:layout.IndexHeaderSize+count*layout.PointSize]
	ix, err := createIndex(l.fs, l.tempName(), int64(len(b)))
	if err != nil {
		return err
	}
	s.index = ix
	ix.pointCount.Store(count)
	// Set the segment's own copy of the count now, because a backup or a background task may read it as soon as s is in
	// the log.
	s.indexPointCount.Store(count)
	if _, err := ix.file.WriteAt(b, 0); err != nil {
		return fmt.Errorf("write index: %w", err)
	}
	return ix.seal(s.indexHeader())
}

// ErrNotSealed reports that a range of entries does not, or no longer does, begin and end at boundaries of sealed
// segments. See [Log.Sealed].
var ErrNotSealed = errors.New("the range does not match the boundaries of sealed segments")

// sealedRange returns the sealed segments that cover exactly the entry indexes (after, last], or ErrNotSealed. l.mu is
// held.
func (l *Log) sealedRange(after, last uint64) ([]*segment, error) {
	segments := *l.segments.Load()
	i := searchSegments(segments, after+1)
	if i < 0 || segments[i].startLogPos.Index != after {
		return nil, ErrNotSealed
	}
	for k := i; k < len(segments) && segments[k].sealed; k++ {
		if segments[k].endLogPos.Index == last {
			return segments[i : k+1], nil
		}
	}
	return nil, ErrNotSealed
}

// replaceSealed puts a rewritten segment in the place of the adjacent sealed segments in old, and deletes their
// files. Readers that hold an old segment can keep using it. mayAddBatches is true if the new segment may contain
// batches that the old segments do not. After an error, the new segment and its files are gone. l.mu is held, and
// released during system calls.
func (l *Log) replaceSealed(old []*segment, rewritten *segment, mayAddBatches bool) error {
	l.awaitExclusiveIO()
	resume := func() {}
	// If the last segment is sealed, old may include it. Appends still look at that segment, so pause them.
	if l.active != nil && l.active.sealed {
		resume = sync.OnceFunc(l.pauseWrites())
	}
	defer resume()
	err := l.checkWritable()
	// The log may have changed while the new segment was written. Check that it still has the old segments.
	current, rangeErr := l.sealedRange(rewritten.startLogPos.Index, rewritten.endLogPos.Index)
	if err == nil && (rangeErr != nil || !slices.EqualFunc(current, old, sameOrRepairedCopy)) {
		err = fmt.Errorf("%w any more", ErrNotSealed)
	}
	if err == nil {
		// The new file is renamed over the first old segment shortly before readers switch to it. In between, they
		// cannot open the old file, so keep it mapped (pin). If the file is already missing, no reader can map it
		// anyway.
		if err = current[0].pin(); err == nil {
			defer l.releaseUnlocked(current[0])
		} else if DamageIn(err) != nil {
			err = nil
		}
	}
	if err != nil {
		return errors.Join(err, l.discard(rewritten))
	}
	l.exclusiveIO = true
	files, err := l.swapInCleaned(current, rewritten, mayAddBatches, resume)
	l.endExclusiveIO()
	if err != nil {
		return err
	}
	// Deleting the old files is slow, so do it without the lock.
	l.mu.Unlock()
	defer l.mu.Lock()
	if err := l.deleteRenamed(current, files); err != nil {
		l.warnLeftoverFiles(err)
	}
	return nil
}

// releaseUnlocked releases a reference to s. l.mu is held, and released meanwhile, because it takes long to free a
// removed file.
func (l *Log) releaseUnlocked(s *segment) {
	l.mu.Unlock()
	defer l.mu.Lock()
	Lease{s}.Release()
}

// renameForDeletion gives temporary names to the files of segments that have left the log, deletes their indexes, and
// returns the new paths. Deleting a large file is slow; renaming frees the name at once, so that syncs need not wait
// for the deletion.
func (l *Log) renameForDeletion(segments []*segment) (files []string, err error) {
	for _, s := range segments {
		s.markGone()
		path := l.tempName()
		e := l.fs.Rename(l.path(layout.SegmentName(s.firstIndex())), path)
		if e == nil {
			files = append(files, path)
		}
		err = errors.Join(err, e, l.removeIndexes(s.firstIndex()))
	}
	return files, err
}

// deleteRenamed completes the removal of segments: it releases them, and deletes the files that renameForDeletion has
// renamed.
func (l *Log) deleteRenamed(segments []*segment, files []string) (err error) {
	for _, s := range segments {
		err = errors.Join(err, s.releaseLogRef())
	}
	for _, path := range files {
		err = errors.Join(err, l.fs.Remove(path))
	}
	return err
}

// swapInCleaned gives the rewritten segment s its final file name, and shows it to readers instead of the segments in
// old. It calls resume as soon as appends may continue. It returns the temporary paths of the old files, which the
// caller must delete. mayAddBatches is true if s may contain batches that the old segments do not.
//
// l.mu is held, and released during system calls. The caller has set l.exclusiveIO to keep other file operations out.
func (l *Log) swapInCleaned(old []*segment, s *segment, mayAddBatches bool, resume func()) (files []string, err error) {
	l.mu.Unlock()
	// The summaries (indexes over many segments) that describe the old segments are about to become stale.
	err = l.forgetSummaries(entryRangeOf(s), mayAddBatches)
	l.mu.Lock()
	if err != nil {
		return nil, errors.Join(err, l.discard(s))
	}
	if err := l.renameCleanedSegment(old, s); err != nil {
		return nil, err
	}
	segments := *l.segments.Load()
	i := searchSegments(segments, s.firstIndex())
	// Record that entries may be missing up to the end of s, before readers can see s.
	l.advanceCleanedEnd(new(Position(s.endLogPos)))
	l.publishSegments(slices.Concat(segments[:i], []*segment{s}, segments[i+len(old):]))
	if slices.Contains(old, l.active) {
		l.active = s
	}
	l.scheduleSummaries(summarizeAfter)
	resume()
	l.mu.Unlock()
	defer l.mu.Lock()
	// The rename has overwritten the file of old[0], so that segment must never be mapped again.
	old[0].markGone()
	// Write the partition index of s to its file. After that, the cache of mapped segments may evict s.
	l.replacePartitionIndex(s)
	l.allowUnmap(s)
	if files, err = l.renameForDeletion(old[1:]); err != nil { // gives the other old files their temporary names
		l.warnLeftoverFiles(err)
	}
	return files, nil
}

func (l *Log) warnLeftoverFiles(err error) {
	l.opts.Logger.Warn("could not remove segments after cleaning; the next start removes them",
		"dir", l.dir, "err", err)
}

// renameCleanedSegment durably gives the rewritten segment s its final file name. old lists the segments that s
// replaces. After an error, s is released. If the rename found the disk full, the log is unchanged; any other error
// fails the log. l.mu is held, and released during system calls. l.exclusiveIO is set.
func (l *Log) renameCleanedSegment(old []*segment, s *segment) error {
	l.mu.Unlock()
	// Open compares the rewritten segments with a hash (fingerprint) in the state file. Save the hashes from both
	// before and after the rename, so that a crash is safe at any time. Once the outcome is known, keep only one.
	fingerprints, err := l.announceFingerprint(old, s)
	if err != nil {
		l.mu.Lock()
		return errors.Join(l.fail(fmt.Errorf("announce a cleaned segment: %w", err)), l.discard(s))
	}
	named, err := l.assignFinalNames(s)
	unchanged := !named && IsFull(err)
	if err == nil {
		l.state.acceptOnlyFingerprint(fingerprints.Next)
	} else if unchanged {
		l.state.acceptOnlyFingerprint(fingerprints.Present)
	}
	l.mu.Lock()
	switch {
	case err == nil:
		return nil
	case unchanged:
		return errors.Join(err, l.discard(s))
	}
	return errors.Join(l.fail(fmt.Errorf("rename %s: %w", s.path, err)), s.release())
}

// replacePartitionIndex moves the partition index of the newly rewritten segment s from the heap to a file. It first
// deletes the index of the replaced segment, which has the same name. Errors are only logged, because the index can be
// rebuilt.
func (l *Log) replacePartitionIndex(s *segment) {
	indexState := &s.partitionIndex
	indexState.loading.Lock()
	defer indexState.loading.Unlock()
	if err := l.fs.Remove(s.partitionIndexPath()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		l.opts.Logger.Warn("could not remove an old partition index", "file", s.partitionIndexPath(), "err", err)
	}
	indexState.sealed.Store(l.savePartitionIndex(s, indexState.sealed.Load()))
}
