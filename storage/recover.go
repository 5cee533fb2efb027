package storage

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"runtime/debug"
	"slices"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// Recovery says what Open found and did.
type Recovery struct {
	// Scanned is the number of bytes of entries that were read and checked. It is 0 after a clean close.
	Scanned int64
	// Torn is the number of bytes, up to the last one that was not zero, that were cut off after the last intact entry.
	// Nothing proves that they were durable, but they may have been acknowledged: see [Log.CutFiles].
	Torn int64
	// IndexesRebuilt is the number of index files that were missing or not usable.
	IndexesRebuilt int
}

// Recovery returns what Open found and did.
func (l *Log) Recovery() Recovery { return l.recovery }

// recovering holds the temporary state of Open while it finds the segments and recovers from a crash.
type recovering struct {
	*Log
	firstIndexes    []uint64 // indexes of the segments' first entries, from the file names
	obsolete        []uint64 // likewise, for leftover segments from before the beginning of the log
	segments        []*segment
	maxEntryIndex   uint64   // the highest index that the current segment can have: truncated entries may follow it
	recoveredLogPos Position // after the last intact entry
	durableIndex    uint64   // the highest entry index that any file so far proves to have been synced
	filesChanged    bool     // recovery has changed files
	// source is a buffered file reader that is reused for each segment.
	source layout.Source

	hasIndexFile    map[uint64]bool // by first entry index: the segments that have an index file
	summaryFiles    map[uint64]bool // likewise, the summaries (indexes over many segments) that are not loaded
	loadedSummaries []*summary      // the summaries that were loaded
}

// recover opens the log's segments, and scans the unfinished ones, which have no footer. If the log ends with invalid
// bytes that were not known to be synced, a crash has interrupted a write, and recover cuts them off. It syncs the
// rest.
func (l *Log) recover() (err error) {
	defer catchMmapFault(l.dir, &err, debug.SetPanicOnFault(true))
	r := &recovering{Log: l, durableIndex: l.state.durableIndex}
	if err := r.classifyFiles(); err != nil {
		return err
	}
	if err = r.findLogStart(); err == nil {
		err = r.openAll()
	}
	if err == nil {
		err = r.checkFingerprint() // do the segments match the hash in the state file?
	}
	if err == nil {
		err = r.fixSealedHeaders() // corrects flipped bits in the entry headers of finished segments
	}
	if err == nil {
		err = r.finish()
	}
	l.segments.Store(&r.segments) // also after an error, since release closes them
	l.summaries.update(func([]*summary) []*summary { return r.loadedSummaries })
	if err != nil {
		return err
	}
	if err := r.initPositions(); err != nil {
		return err
	}
	return r.resumeLastSegment()
}

// initPositions sets the log's state in memory from the recovered files: where the log begins and ends, and how much of
// it readers may see.
func (r *recovering) initPositions() (err error) {
	l := r.Log
	l.startLogPos.Store(new(Position(r.state.current.StartLogPos)))
	l.cleanedEnd.Store(l.startLogPos.Load())
	for _, s := range r.segments {
		if s.cleaned {
			l.advanceCleanedEnd(&s.endLogPos)
		}
	}
	l.writtenLogPos = r.recoveredLogPos
	l.durableIndex.Store(r.recoveredLogPos.Index)
	l.cleanedAsOfIndex.Store(r.recoveredLogPos.Index)
	l.tail = tail{logPos: r.recoveredLogPos}
	if l.tail.lastRecordKind, err = lastRecordKind(r.segments); err != nil {
		return err
	}
	l.cacheStateFields((*State)(&l.state.current.User))
	l.endOffset.Store(r.recoveredLogPos.Offset)
	if l.opts.ManualCommit {
		// A replica learns later what is committed. For now, that is certain only for the part that has been cleaned.
		cleanedEnd := l.cleanedEnd.Load()
		l.visible.commitIndex, l.visible.lastVisibleIndex = cleanedEnd.Index, cleanedEnd.Index
		l.endOffset.Store(cleanedEnd.Offset)
	}
	return nil
}

// resumeLastSegment makes the last recovered segment the active one and, if it is unsealed, prepares it for appends.
func (r *recovering) resumeLastSegment() error {
	l := r.Log
	n := len(r.segments)
	if n == 0 {
		return nil
	}
	l.active = r.segments[n-1]
	s := l.active
	if s.sealed || l.opts.ReadOnly {
		return nil
	}
	// Let appends continue in s, unless it has reached its maximum age. Then the next append starts a new segment.
	// Without this check, a program that opens the log for each single append would never roll it by age.
	if !l.tooOld(s.createdMillis) {
		l.tail = l.tailOf(s)
	}
	// In a copy of the directory, the files may have holes instead of allocated blocks.
	if err := errors.Join(
		s.file.Allocate(int64(len(s.data))), s.index.file.Allocate(int64(len(s.index.data))),
	); err != nil {
		return err
	}
	return l.mapForWriting(s)
}

// classifyFiles sorts the files of the data directory by type, and records them in r. Unless the log is read-only, it
// deletes temporary files, and indexes whose segment is missing.
func (r *recovering) classifyFiles() error {
	names, err := r.fs.List(r.dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if first, ext, ok := layout.ParseName(name); ok && ext == ".log" {
			// A segment and its index files are named after the index of the segment's first entry.
			r.firstIndexes = append(r.firstIndexes, first)
		}
	}
	r.hasIndexFile, r.summaryFiles = make(map[uint64]bool, len(r.firstIndexes)), map[uint64]bool{}
	for _, name := range names {
		first, ext, ok := layout.ParseName(name)
		_, hasSegment := slices.BinarySearch(r.firstIndexes, first)
		switch {
		case ok && ext == ".summary":
			r.summaryFiles[first] = true
		case ok && hasSegment && ext == ".index":
			r.hasIndexFile[first] = true
		case ok && hasSegment, name == lockName, name == layout.StateName:
			// These files are expected, and need no action.
		case IsCutFile(name):
			r.cutFiles = append(r.cutFiles, name)
		case (ok || isTemp(name)) && r.opts.ReadOnly:
			// A read-only log deletes nothing.
		case ok, isTemp(name):
			if err := r.fs.Remove(r.path(name)); err != nil {
				return err
			}
		case !slices.Contains(r.opts.OtherFiles, name):
			r.opts.Logger.Warn("unknown file in the data directory; ignored", "file", r.path(name))
		}
	}
	return nil
}

// findLogStart sets r.recoveredLogPos to the log position at which the log begins (its origin), according to the state
// file. It also saves the first state of a new log, and finishes an interrupted Reset.
func (r *recovering) findLogStart() error {
	state := r.state.current
	switch {
	case !r.state.wasSaved():
		if err := r.createFirstState(); err != nil {
			return err
		}
	case state.ResetInProgress:
		// A crash has interrupted a Reset, which deletes all segments.
		if err := r.dropSegments(0, len(r.firstIndexes)); err != nil {
			return err
		}
		if r.opts.ReadOnly {
			r.state.durableIndex = state.StartLogPos.Index
		} else if err := r.endReset(); err != nil {
			return err
		}
	default:
		// According to the state, the segments before the origin are no longer part of the log.
		n, _ := slices.BinarySearch(r.firstIndexes, state.StartLogPos.Index+1)
		r.obsolete = r.firstIndexes[:n]
		r.firstIndexes = r.firstIndexes[n:]
	}
	r.recoveredLogPos = r.state.current.StartLogPos
	r.durableIndex = r.state.durableIndex
	return nil
}

// createFirstState initializes a state file that was never saved. Either the log is new, or its state file was lost,
// and it now begins with its oldest segment.
func (r *recovering) createFirstState() error {
	state := r.state.current
	if len(r.firstIndexes) == 0 {
		// The fingerprint is a hash of the segments that the log cleaner has rewritten, and a new log has none.
		state.Fingerprints = layout.OnlyFingerprint(layout.EmptyFingerprint)
	} else {
		r.opts.Logger.Warn("the state file is missing; the log starts with the first existing segment", "dir", r.dir)
		oldest, err := r.openSegment(r.firstIndexes[0])
		if err != nil {
			return r.badHeader(r.firstIndexes[0], err)
		}
		state.StartLogPos = oldest.startLogPos
		if err := oldest.release(); err != nil {
			return err
		}
	}
	if !r.opts.ReadOnly {
		if err := r.state.save(state); err != nil {
			return err
		}
	}
	r.state.current.StartLogPos = state.StartLogPos
	return nil
}

// endReset completes a [Log.Reset] whose segments have been deleted: it syncs the directory, and clears the state
// file's flag for a reset in progress.
func (l *Log) endReset() error {
	if err := l.fs.SyncDir(l.dir); err != nil {
		return err
	}
	next := l.state.current
	// The empty log is synced exactly up to its beginning.
	if err := l.state.saveDurableIndex(next.StartLogPos.Index, withSync); err != nil {
		return err
	}
	next.ResetInProgress = false
	return l.state.save(next)
}

// dropSegments forgets the segments r.firstIndexes[from:to]. Unless the log is read-only, it removes their files,
// newest first.
func (r *recovering) dropSegments(from, to int) error {
	for n := to - 1; n >= from && !r.opts.ReadOnly; n-- {
		r.filesChanged = true
		if err := r.removeFiles(r.firstIndexes[n]); err != nil {
			return err
		}
	}
	r.firstIndexes = slices.Delete(r.firstIndexes, from, to)
	return nil
}

// removeFiles removes the files of the segment that starts at the entry firstIndex.
func (l *Log) removeFiles(firstIndex uint64) error {
	return errors.Join(l.fs.Remove(l.path(layout.SegmentName(firstIndex))), l.removeIndexes(firstIndex))
}

// removeIndexes removes any index files of the segment that starts at the entry firstIndex.
func (l *Log) removeIndexes(firstIndex uint64) (err error) {
	for _, name := range []string{layout.IndexName(firstIndex), layout.PartitionsName(firstIndex)} {
		if e := l.fs.Remove(l.path(name)); e != nil && !errors.Is(e, fs.ErrNotExist) {
			err = errors.Join(err, e)
		}
	}
	return err
}

// openSegment opens the segment that starts at the entry firstIndex. If the header is invalid and the log is a
// replica's, it tries to correct a single flipped bit there.
func (r *recovering) openSegment(firstIndex uint64) (*segment, error) {
	path := r.path(layout.SegmentName(firstIndex))
	s, err := r.openSegmentFile(path, !r.opts.ReadOnly)
	if !isBadHeader(err) || !r.isReplica() {
		return s, err
	}
	if fixed, failed := r.fixSegmentHeader(path); !fixed || failed != nil {
		return nil, cmp.Or(failed, err)
	}
	return r.openSegmentFile(path, readWrite)
}

// isBadHeader reports whether err says that a segment's header is invalid.
func isBadHeader(err error) bool {
	return errors.Is(err, layout.ErrNoSegment) || errors.Is(err, layout.ErrSegmentHeader)
}

// errName reports a segment's file with the wrong name.
var errName = errors.New("the file's name is not the index of its first entry")

// badHeader returns the error for a segment that cannot be opened. An invalid header is corruption, since the header
// was durable before the file got its name.
func (r *recovering) badHeader(first uint64, err error) error {
	if isBadHeader(err) {
		return &CorruptionError{
			Path:   r.path(layout.SegmentName(first)),
			Index:  first,
			Offset: r.recoveredLogPos.Offset,
			Reason: err.Error(),
		}
	}
	return err
}

// nextEntryCorrupt returns the error for damage at file position pos of s, where recovery expected the next entry.
func (r *recovering) nextEntryCorrupt(s *segment, pos int64, reason error) error {
	return s.corruptionAt(pos, r.recoveredLogPos.Index+1, r.recoveredLogPos.Offset, reason)
}

// isLastFile reports whether segment i is the newest one in the directory.
func (r *recovering) isLastFile(i int) bool { return i == len(r.firstIndexes)-1 }

// openAll opens the segments in order, and checks that each continues the previous one. It scans the unsealed ones, and
// cuts off a torn write at the end of the log.
func (r *recovering) openAll() error {
	for i := 0; i < len(r.firstIndexes); i++ {
		if n := r.useSummary(i); n > 0 {
			// A summary file describes the next n segments, so they need not be opened.
			i += n - 1
			continue
		}
		first := r.firstIndexes[i]
		// After a truncation, a file may still have entries whose indexes now belong to the next segment.
		r.maxEntryIndex = math.MaxUint64
		if !r.isLastFile(i) {
			r.maxEntryIndex = r.firstIndexes[i+1] - 1
		}
		s, err := r.openSegment(first)
		if err != nil {
			return r.badHeader(first, err)
		}
		if s.firstIndex() != first {
			return errors.Join(s.corruptionAt(0, s.firstIndex(), s.startLogPos.Offset, errName), s.release())
		}
		if s.startLogPos != r.recoveredLogPos {
			return r.truncateAtGap(s, i)
		}
		r.segments = append(r.segments, s)
		if err := r.restoreFooter(s, r.isLastFile(i)); err != nil {
			return err
		}
		if s.cleaned {
			// The cleaner has merged several segments into s. Delete any of them that a crash has left behind.
			if err := r.dropMergedSegments(s, i+1); err != nil {
				return err
			}
		}
		r.recoveredLogPos = s.endLogPos
		if s.sealed {
			if err := r.openSealed(s); err != nil {
				return err
			}
			r.allowUnmap(s)
			continue
		}
		entryErr, err := r.scan(s)
		if err != nil {
			return err
		}
		if entryErr != nil || r.isLastFile(i) {
			return r.truncateTornWrite(i, entryErr)
		}
	}
	if r.durableIndex > r.recoveredLogPos.Index {
		return &CorruptionError{Path: r.dir, Index: r.recoveredLogPos.Index + 1, Offset: r.recoveredLogPos.Offset,
			Reason: fmt.Sprintf("entries up to %d are missing, although they were durable", r.durableIndex)}
	}
	return nil
}

// truncateAtGap handles s, segment number i, which does not begin where the previous segment ends. If a crash can have
// lost the last entries of that segment, the log is truncated there. Anything else is corruption. It releases s.
func (r *recovering) truncateAtGap(s *segment, i int) error {
	previousUnsealed := i > 0 && !r.segments[i-1].sealed
	entriesMissing := s.startLogPos.Index != r.recoveredLogPos.Index
	if !previousUnsealed || !entriesMissing {
		return errors.Join(r.nextEntryCorrupt(s, 0, layout.ErrOutOfSequence), s.release())
	}
	if err := s.release(); err != nil {
		return err
	}
	return r.truncateTornWrite(i-1, layout.ErrOutOfSequence)
}

// dropMergedSegments finishes the work of a cleaner that crashed after it had merged several segments into s, but
// before it had deleted them. r.firstIndexes[i:] has the first entry index of each later segment file.
// dropMergedSegments deletes the files that start within s.
func (r *recovering) dropMergedSegments(s *segment, i int) error {
	if !s.sealed {
		// A cleaned segment is always written with a footer. Without one, its end is unknown.
		reason := errors.New("the footer and the index of a cleaned segment are damaged")
		return s.corruptionAt(int64(len(s.data)), s.firstIndex(), s.startLogPos.Offset, reason)
	}
	r.maxEntryIndex = math.MaxUint64 // a cleaned segment has no truncated entries at which a scan would have to stop
	mergedCount, _ := slices.BinarySearch(r.firstIndexes[i:], s.endLogPos.Index+1)
	return r.dropSegments(i, i+mergedCount)
}

// scan verifies and indexes those entries of the unsealed segment s that its index file does not cover yet. entryErr
// describes the invalid entry at which the scan ended, and is nil if only unused space follows.
func (r *recovering) scan(s *segment) (entryErr, err error) {
	ix, indexHeader, err := openIndex(r.fs, s.indexPath(), !r.opts.ReadOnly)
	if err == nil {
		if err = r.checkIndex(s, ix, indexHeader); err != nil {
			err = errors.Join(err, ix.close())
		}
	}
	if err != nil {
		// The index file is unusable, so scan the whole segment, starting with an empty partition index.
		s.partitionIndex.active.Store(newActiveBatchIndex(len(s.data)))
		return r.rebuildIndex(s, err)
	}
	if r.opts.ReadOnly { // points are added to it in memory
		s.index, err = ix.inMemory()
	} else {
		// Write the index again, in case the previous process failed to sync it.
		s.index = ix
		err = ix.rewrite()
	}
	if err != nil {
		return nil, err
	}
	// Resume where the index file ends. indexSkippedBatches adds the batches before that to the in-memory partition
	// index.
	r.recoveredLogPos = indexHeader.EndLogPos
	s.maxTime.Store(indexHeader.MaxTime)
	r.indexSkippedBatches(s, indexHeader)
	return r.scanFrom(s, indexHeader.EndFilePos)
}

// newFileScanner returns a scanner for the entries of s, which expects the first entry to follow the log position
// r.recoveredLogPos. It reads the file instead of the mapping: the first access to a mapped page costs several times as
// much as copying it, and most pages are not needed again.
func (r *recovering) newFileScanner(s *segment) *layout.Walk {
	r.source.Reset(s.file, int64(len(s.data)))
	w := &layout.Walk{
		Source: &r.source, Seed: s.seed, MaxFilePos: int64(len(s.data)), AllowGaps: s.cleaned,
		LogPos: r.recoveredLogPos, LogPosExact: true,
	}
	if s.sealed {
		w.MaxFilePos = s.endFilePos.Load()
	}
	return w
}

// scanFrom verifies and indexes the entries of s, starting at file position pos. It advances r.recoveredLogPos and the
// end of s past the last intact entry. entryErr describes the invalid entry at which the scan ended, and is nil if only
// unused space follows.
func (r *recovering) scanFrom(s *segment, pos int64) (entryErr, err error) {
	start := pos
	scanner := r.newFileScanner(s)
	for pos+layout.EntryHeaderSize <= scanner.MaxFilePos && scanner.LogPos.Index < r.maxEntryIndex {
		h, body, invalid, err := r.nextEntry(s, scanner, pos)
		if err != nil {
			return nil, err
		}
		if _, unreadable := errors.AsType[*layout.UnreadableError](invalid); unreadable {
			return nil, fmt.Errorf("%s: %w", s.path, invalid)
		}
		if invalid != nil {
			// Zeros are a normal end, and so is the footer that an interrupted sealing leaves here.
			if !errors.Is(invalid, layout.ErrNoEntry) && !s.footerFollows(pos) {
				entryErr = invalid
			}
			break
		}
		s.indexEntry(pos, &h, body, int64(r.opts.IndexInterval))
		if live := s.partitionIndex.active.Load(); live != nil && h.Kind == layout.KindBatches {
			if t, err := batch.ParseTable(body); err == nil {
				live.add(pos, h.Term, t, body, trustBatches)
			}
		}
		// Each header records how far the log had been synced when the entry was written.
		r.durableIndex = max(r.durableIndex, h.DurableIndex)
		scanner.LogPos = h.LogPosAfter()
		pos += layout.EntrySize(h.BodyLen)
	}
	r.recoveredLogPos = scanner.LogPos
	s.endLogPos = r.recoveredLogPos
	s.endFilePos.Store(pos)
	r.recovery.Scanned += pos - start
	return entryErr, nil
}

// footerFollows reports whether a footer follows the entries that end at pos.
func (s *segment) footerFollows(pos int64) bool {
	at := layout.FooterAt(pos)
	if at > int64(len(s.data)) || !layout.IsZero(s.data[pos:at]) {
		return false
	}
	f, err := layout.ParseFooter(s.data[at:], at)
	return err == nil && f.EndFilePos == pos
}

// truncateTornWrite truncates a torn write from the end of the log. The last intact entry is in r.segments[i], and ends
// at r.recoveredLogPos. It saves the following bytes to separate files, removes the later segments, and zeroes the rest
// of the segment.
//
// If a later entry is known to have been synced, the bytes are damaged and not torn. truncateTornWrite then changes
// nothing, and returns a *CorruptionError with the given reason.
func (r *recovering) truncateTornWrite(i int, reason error) error {
	s := r.segments[i]
	pos := s.endFilePos.Load()
	// Later entry headers may prove that more of the log was synced. These scans raise r.durableIndex accordingly.
	invalidBytes, err := r.scanForSyncProof(s, pos)
	if err != nil {
		return err
	}
	laterBytes, err := r.scanSegmentsForSyncProof(r.firstIndexes[i+1:])
	if err != nil {
		return err
	}
	isFirstEntry := pos == layout.SegmentHeaderSize // always synced before the segment file gets its name
	if r.durableIndex > r.recoveredLogPos.Index || isFirstEntry {
		return r.nextEntryCorrupt(s, pos, cmp.Or(reason, layout.ErrNoEntry))
	}
	if r.opts.ReadOnly {
		return nil // readers see nothing after the end
	}
	if err := r.saveCuts(i, invalidBytes); err != nil {
		return fmt.Errorf("save the invalid end of the log: %w; "+
			"nothing was cut off: check the disk and its free space", err)
	}
	r.recovery.Torn += invalidBytes + laterBytes
	if err := r.dropSegments(i+1, len(r.firstIndexes)); err != nil {
		return err
	}
	r.filesChanged = r.filesChanged || invalidBytes > 0
	return writeZeros(s.file, pos, invalidBytes, zeroChunk, r.errIfClosed)
}

// scanSegmentsForSyncProof searches the segments that follow an invalid entry for proof that this entry was synced, and
// so is damaged rather than torn. It raises r.durableIndex to what they prove, and returns the size of their data.
func (r *recovering) scanSegmentsForSyncProof(firstIndexes []uint64) (usedBytes int64, err error) {
	for _, first := range firstIndexes {
		s, err := r.openSegment(first)
		if err != nil {
			return 0, r.badHeader(first, err)
		}
		if s.sealed {
			// A segment is sealed when it and all segments before it are durable.
			r.durableIndex = max(r.durableIndex, s.endLogPos.Index)
		}
		n, err := r.scanForSyncProof(s, layout.SegmentHeaderSize)
		if err := errors.Join(err, s.release()); err != nil {
			return 0, err
		}
		usedBytes += n
	}
	return usedBytes, nil
}

// finish completes recovery. It deletes obsolete files, seals all segments but the last, and syncs the recovered
// entries, which may be only in the page cache.
func (r *recovering) finish() error {
	if r.opts.ReadOnly {
		return nil
	}
	// Delete the leftover segments from before the log's start, which the state file gives. This had to wait until the
	// state file was known to match the segments: one from another log could have made us delete good data.
	for _, first := range slices.Backward(r.obsolete) {
		if err := r.removeFiles(first); err != nil {
			return err
		}
	}
	for i, s := range r.segments {
		if s.sealed {
			// A crash during a truncation can leave the index of the last sealed segment unsynced.
			if i == len(r.segments)-1 || !r.segments[i+1].sealed {
				if err := r.syncIndex(s); err != nil {
					return err
				}
			}
			continue
		}
		if err := r.syncEntries(s); err != nil {
			return err
		}
		if i < len(r.segments)-1 {
			if err := r.seal(s); err != nil {
				return err
			}
			s.sealed = true
			r.allowUnmap(s)
		}
	}
	if err := r.removeUnusedSummaries(); err != nil {
		return err
	}
	// Even if nothing was changed: an earlier process may have been killed before its removals and renames were
	// durable.
	return r.fs.SyncDir(r.dir)
}

// syncEntries makes the recovered entries of the unsealed segment s durable, unless they are known to be durable and
// recovery has changed no file.
func (r *recovering) syncEntries(s *segment) error {
	if planted("recovery not synced") {
		return nil // a deliberate bug, only in test builds
	}
	if r.durableIndex >= s.endLogPos.Index && !r.filesChanged {
		return nil
	}
	// After a failed sync, the kernel may treat unwritten pages as clean, so write them again first.
	if err := rewriteUnsynced(s, r.durableIndex); err != nil {
		return err
	}
	return s.file.Sync()
}

// rewriteUnsynced writes the entries of s after durableIndex again, with the same bytes. If an fdatasync failed before
// the crash, the kernel may have marked their pages clean although they are not on disk. Only a write makes them dirty
// again.
func rewriteUnsynced(s *segment, durableIndex uint64) error {
	pos, err := s.filePosAfter(durableIndex)
	if err != nil {
		return err
	}
	return s.copyTo(s.file, pos, s.endFilePos.Load())
}

// scanForSyncProof looks for proof that the invalid bytes at file position pos were once synced. Each entry header
// records how far the log was synced when the entry was written. scanForSyncProof searches the rest of s for such
// headers, and raises r.durableIndex to the highest value in them. It returns the number of bytes from pos to the last
// non-zero one.
func (r *recovering) scanForSyncProof(s *segment, pos int64) (used int64, err error) {
	w := r.newFileScanner(s)
	raise := func(_ int64, durableIndex uint64) { r.durableIndex = max(r.durableIndex, durableIndex) }
	used = w.ScanLaterHeaders(pos, raise) - pos
	if w.LastReadError != nil {
		return 0, fmt.Errorf("%s: %w", s.path, w.LastReadError)
	}
	return used, nil
}

// zeroBytes is never modified. Appends write zeros so often that a new buffer each time would keep the garbage
// collector busy.
var zeroBytes [zeroChunk]byte

// writeZeros writes n zeros to f at pos, in writes of at most chunkSize bytes. It calls checkCanceled before each
// write, and stops if that returns an error.
func writeZeros(f vfs.File, pos, n int64, chunkSize int, checkCanceled func() error) error {
	zeros := zeroBytes[:]
	if chunkSize != zeroChunk {
		zeros = make([]byte, min(n, int64(chunkSize)))
	}
	for end := pos + n; pos < end; pos += int64(len(zeros)) {
		if err := checkCanceled(); err != nil {
			return err
		}
		if _, err := f.WriteAt(zeros[:min(int64(len(zeros)), end-pos)], pos); err != nil {
			return err
		}
	}
	return nil
}
