package storage

import (
	"errors"
	"fmt"
	"io"
	"math"
	"runtime/debug"
	"slices"
	"time"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// TruncateSuffix durably removes all entries after lastIndex. Their offsets are used again. Leases stay valid, and
// iterators notice the truncation. Appends wait until it is done.
//
// It copies no entries and needs no disk space. It takes as long as a few syncs. The next append starts a new segment.
// The bytes of removed entries may stay in their segment's file, unreachable, until the segment is removed.
//
// Errors: after ErrCommitted (an entry to be removed is committed), *IndexError (lastIndex is before [Log.CleanedEnd]),
// ErrClosed, ErrReadOnly, and most others, nothing has changed. After ErrFailed, the log must be opened again, and may
// still have some of the entries.
func (l *Log) TruncateSuffix(lastIndex uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	defer l.pauseWrites()()
	if err := l.checkWritable(); err != nil {
		return err
	}
	switch {
	case lastIndex >= l.writtenLogPos.Index:
		return nil
	case lastIndex < l.visible.commitIndex:
		return fmt.Errorf("truncate after entry %d: %w up to %d", lastIndex, ErrCommitted, l.visible.commitIndex)
	}
	newEnd, err := l.PositionAfter(lastIndex)
	if err != nil {
		return fmt.Errorf("truncate after entry %d: %w", lastIndex, err)
	}
	if fatal, err := l.truncateAfter(newEnd); err != nil {
		err = fmt.Errorf("truncate after entry %d: %w", lastIndex, err)
		if fatal {
			err = l.fail(err)
		}
		return err
	}
	return nil
}

// truncateAfter makes newEnd the end of the log. No entry is overwritten, since readers may still use the mapped bytes.
// If it returns an error with fatal set, the caller must fail the log; after any other error, nothing has changed. l.mu
// is held all the time, and nothing else runs.
func (l *Log) truncateAfter(newEnd Position) (fatal bool, err error) {
	segments := *l.segments.Load()
	keepCount := searchSegments(segments, newEnd.Index) + 1 // the number of segments that begin before the new end
	// Delete the summaries (indexes over many segments) that cover entries after newEnd. Other batches will take their
	// place.
	if err := l.forgetSummaries(entryRange{newEnd.Index, math.MaxUint64}, addsBatches); err != nil {
		return false, err
	}
	// If newEnd is inside a segment, prepare a shortened view of that segment.
	var shortened *segment
	if keepCount > 0 && segments[keepCount-1].endLogPos != newEnd {
		if err := segments[keepCount-1].pin(); err != nil {
			return false, err
		}
		defer Lease{segments[keepCount-1]}.Release()
		if shortened, err = l.shorten(segments[keepCount-1], newEnd); err != nil {
			return false, err
		}
	}
	// Stop claiming that the entries after newEnd are synced, or recovery would report them as lost.
	if err := l.lowerDurableIndex(newEnd.Index); err != nil {
		Lease{shortened}.Release()
		return true, err
	}
	// A replica (ManualCommit) shows readers only committed entries, so the end that they see does not move.
	if !l.opts.ManualCommit {
		l.endOffset.Store(newEnd.Offset)
	}
	l.beginTruncation() // makes concurrent readers retry
	defer l.endTruncation()
	l.writtenLogPos = newEnd
	l.active = nil
	l.tail = tail{logPos: newEnd}
	// Remove the later segments newest first, so that a crash leaves a log without holes that ends at newEnd or later.
	for k := len(segments); k > keepCount; k-- {
		l.publishSegments(segments[:k-1])
		if err := l.dropSegment(segments[k-1]); err != nil {
			Lease{shortened}.Release()
			return true, err
		}
	}
	if shortened != nil {
		if err := l.replaceShortened(segments[keepCount-1], shortened); err != nil {
			return true, err
		}
	}
	// Let the next append continue after the last remaining entry.
	if l.tail.lastRecordKind, err = lastRecordKind(*l.segments.Load()); err != nil {
		return true, err
	}
	if keepCount > 0 {
		l.active = (*l.segments.Load())[keepCount-1]
		l.tail = l.tailOf(l.active)
	}
	return false, nil
}

// shorten prepares a truncation. It returns a new segment value that shares the old segment's files, but ends at the
// log position newEnd. It writes nothing.
func (l *Log) shorten(old *segment, newEnd Position) (s *segment, err error) {
	end, err := old.filePosAfter(newEnd.Index)
	if err != nil {
		return nil, err
	}
	if s, err = l.mapAgain(old); err != nil {
		return nil, err
	}
	// The footer goes after the truncated entries, which stay in the file for readers that still use them.
	s.endLogPos, s.footerFilePos = newEnd, old.footerPosition()
	if planted("stale partition index") { // a deliberate bug, only in test builds
		s.partitionIndex.active.Store(old.partitionIndex.active.Load())
	}
	s.endFilePos.Store(end)
	f, err := l.fs.Open(old.index.path, readWrite)
	if err == nil {
		s.index, err = mapIndex(f, old.index.path, int64(len(old.index.data)), readWrite)
	}
	if err == nil {
		err = s.trimIndexAndMaxTime(old)
	}
	if err != nil {
		return nil, errors.Join(err, s.release())
	}
	return s, nil
}

// trimIndexAndMaxTime adjusts the sparse index and the largest timestamp of the truncated segment s, so that both
// describe only the remaining entries. old is the same segment before the truncation.
func (s *segment) trimIndexAndMaxTime(old *segment) (err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	endPos := s.endFilePos.Load()
	// Count only the index points whose entries start before endPos, the new end of the entries in the file.
	s.index.pointCount.Store(int64(old.index.search(layout.PointFilePosField, uint32(endPos-1))))
	// If a damaged entry hides its timestamps, the old maximum serves as an upper bound.
	newest, err := s.maxTimeBefore(endPos, old.maxTime.Load())
	s.maxTime.Store(newest)
	return err
}

// replaceShortened completes a truncation within a segment. It replaces the old segment with the shortened one, a view
// of the same file without the truncated entries. It makes the new end durable by writing a footer to the file's last
// sector, which never holds entries. Trimming the file is slow, so that is left until the next segment starts.
func (l *Log) replaceShortened(old, shortened *segment) error {
	if err := l.swapSegment(old, shortened); err != nil {
		return err
	}
	if planted("suffix stays") { // a deliberate bug, only in test builds
		shortened.footerFilePos = 0
		return nil
	}
	// A footer tells recovery that all earlier entries are durable, so make them durable first.
	if err := l.sealAllBut(shortened); err != nil {
		return err
	}
	if l.durableIndex.Load() < shortened.endLogPos.Index {
		if err := shortened.file.Sync(); err != nil {
			return err
		}
	}
	if err := shortened.writeFooter(int64(len(shortened.data)) - layout.FooterSize); err != nil {
		return err
	}
	return shortened.file.Sync()
}

// sealAllBut syncs and seals all unsealed segments, oldest first, except for the given one, which may be nil. l.mu is
// held all the time, and nothing else runs.
func (l *Log) sealAllBut(except *segment) error {
	for _, s := range l.unsealed() {
		if s == except {
			continue
		}
		if err := l.seal(s); err != nil {
			return err
		}
		s.sealed = true
		l.allowUnmap(s) // the cache of mapped segments may now evict s
		l.stats.counts.Seals++
		l.scheduleSummaries(summarizeAfter) // updates the indexes that span many sealed segments
	}
	return nil
}

// dropSegment durably deletes the files of s. The caller has already hidden s from readers.
func (l *Log) dropSegment(s *segment) error {
	s.markGone()
	return errors.Join(l.removeFiles(s.firstIndex()), l.fs.SyncDir(l.dir), s.releaseLogRef())
}

// tailOf returns where the next entry goes if s is the last segment: at the end of s or, if s cannot take appends, into
// a new segment. l.tail.lastRecordKind must be up to date.
func (l *Log) tailOf(s *segment) tail {
	wasTruncated := s.footerFilePos > 0
	if s.sealed || wasTruncated || s.partitionIndex.active.Load() == nil {
		// This tail has no space for entries, so the next append starts a segment.
		return tail{logPos: s.endLogPos, lastRecordKind: l.tail.lastRecordKind}
	}
	return tail{
		logPos:         s.endLogPos,
		lastRecordKind: l.tail.lastRecordKind,
		filePos:        s.endFilePos.Load(),
		maxFilePos:     layout.EntryLimit(int64(len(s.data))),
		seed:           s.seed,
		segmentStart:   s.startLogPos,
		createdMillis:  s.createdMillis,
	}
}

// lowerDurableIndex ensures that neither memory nor the state file claims that entries after index are durable. A
// truncation must do that first, or recovery would report the removed entries as lost.
func (l *Log) lowerDurableIndex(index uint64) error {
	l.durableIndex.Store(min(l.durableIndex.Load(), index))
	// cleanedAsOfIndex is the last entry that may have caused records to be removed. The truncated entries were never
	// committed, so they cannot have done that.
	l.cleanedAsOfIndex.Store(min(l.cleanedAsOfIndex.Load(), index))
	l.state.mu.Lock()
	defer l.state.mu.Unlock()
	if l.state.maxDurableIndex <= index { // the highest value that the file could have after a crash
		return nil
	}
	return l.state.saveDurableIndex(l.durableIndex.Load(), withSync)
}

// swapSegment makes readers see s instead of old.
func (l *Log) swapSegment(old, s *segment) error {
	segments := slices.Clone(*l.segments.Load())
	segments[slices.Index(segments, old)] = s
	l.publishSegments(segments)
	return old.drop()
}

// renameOverOriginal renames the files of s, a repaired copy, over those of the original segment. The rename of the
// .log file is synced; it is skipped if only the index is new. renamed reports whether any file has its new name, even
// after an error.
func (l *Log) renameOverOriginal(s *segment) (renamed bool, err error) {
	if path := l.path(layout.SegmentName(s.firstIndex())); s.path != path {
		if err := l.fs.Rename(s.path, path); err != nil {
			return false, err
		}
		s.path = path
		renamed = true
		if err := l.fs.SyncDir(l.dir); err != nil {
			return true, err
		}
	}
	// Rename the index only now that the first rename is durable. Otherwise a crash could leave the old .log file with
	// the new index. They might not match: the old segment may be sealed, and the new one not.
	if err := l.fs.Rename(s.index.path, s.indexPath()); err != nil {
		return renamed, err
	}
	s.index.path = s.indexPath()
	return true, nil
}

// copyTo writes the segment's bytes in [from, to) to the same position of f, which may be the segment's own file. It
// uses a buffer, since writing from a mapping of the same page is slow at best.
func (s *segment) copyTo(f vfs.File, from, to int64) error {
	buf := make([]byte, min(to-from, zeroChunk))
	for at := from; at < to; at += int64(len(buf)) {
		buf = buf[:min(int64(len(buf)), to-at)]
		if _, err := s.ReadAt(buf, at); err != nil {
			return err
		}
		if _, err := f.WriteAt(buf, at); err != nil {
			return err
		}
	}
	return nil
}

// ReadAt fills b with the segment's mapped bytes from pos on. pos+len(b) must not be larger than the segment.
func (s *segment) ReadAt(b []byte, pos int64) (n int, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	return copy(b, s.data[pos:]), nil
}

// newScanner returns a scanner for the entries of s before file position end, which reads from the mapping.
func (s *segment) newScanner(end int64) *layout.Walk {
	var src layout.Source
	src.Reset(io.NewSectionReader(s, 0, end), end)
	return &layout.Walk{
		Source: &src, Seed: s.seed, MaxFilePos: end, AllowGaps: s.cleaned, LogPos: s.startLogPos, LogPosExact: true,
	}
}

// filePosAfter returns the file position after the entry with this index. An index before the segment gives the
// position of the first entry, and an index beyond the segment gives the end of the last one.
func (s *segment) filePosAfter(index uint64) (pos int64, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	end := s.endFilePos.Load()
	switch {
	case index <= s.startLogPos.Index:
		return layout.SegmentHeaderSize, nil
	case index >= s.endLogPos.Index:
		return end, nil
	}
	pos, h, err := s.locateIndex(index, end)
	if err != nil {
		return 0, err
	}
	return pos + layout.EntrySize(h.BodyLen), nil
}

// Reset removes all entries and makes p the beginning of the log, durably: the next entry gets the index after p.Index
// and the offset p.Offset. In the same step, state replaces the log's State. A replica needs Reset when it is missing
// entries that no other replica has any more. A crash leaves either the log and state as they were, or an empty log
// that begins at p, and the new state. Leases stay valid.
//
// Errors: if p's index or offset is larger than 2^62, or after ErrTooLarge (state.Data is longer than MaxStateBytes),
// ErrClosed or ErrReadOnly, nothing has changed. After ErrFailed, the log must be opened again.
func (l *Log) Reset(p Position, state State) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	defer l.pauseWrites()()
	if err := l.checkWritable(); err != nil {
		return err
	}
	if p.Index > maxIndex || p.Offset > maxIndex {
		return fmt.Errorf("reset to entry %d, offset %d: neither may be larger than %d",
			p.Index, p.Offset, uint64(maxIndex))
	}
	if len(state.Data) > MaxStateBytes {
		return fmt.Errorf("reset with a state of %d bytes: %w (at most %d bytes)",
			len(state.Data), ErrTooLarge, MaxStateBytes)
	}
	// First delete all summaries (index files over many segments), so that Open never trusts a stale one.
	if err := l.forgetSummaries(entryRange{0, math.MaxUint64}, addsBatches); err != nil {
		return l.fail(fmt.Errorf("reset to entry %d: %w", p.Index, err))
	}
	// Saving this state is the commit point.
	reset := func(s *layout.State) {
		s.ResetInProgress = true // after a crash, Open deletes the remaining segments
		s.StartLogPos = p
		s.User = state.clone()
		s.Fingerprints = layout.OnlyFingerprint(layout.EmptyFingerprint)
	}
	if err := l.saveState(reset); err != nil {
		return l.fail(fmt.Errorf("reset to entry %d: %w", p.Index, err))
	}
	names, err := l.fs.List(l.dir) // includes files that could not be removed earlier
	segments := *l.segments.Load()
	l.beginTruncation()
	defer l.endTruncation()
	// Hide the old segments before moving the end offset. Otherwise a reader could see the new end, and look for the
	// offsets before it in the old segments.
	l.publishSegments(nil)
	l.endOffset.Store(p.Offset)
	l.startLogPos.Store(&p)
	l.cleanedEnd.Store(&p)
	l.durableIndex.Store(p.Index)
	l.writtenLogPos = p
	l.tail = tail{logPos: p}
	l.active = nil
	l.cacheStateFields(&state)
	if l.opts.ManualCommit {
		l.visible.commitIndex, l.visible.lastVisibleIndex = p.Index, p.Index
	}
	for _, s := range segments {
		s.markGone()
	}
	for _, name := range slices.Backward(names) {
		if first, ext, ok := layout.ParseName(name); ok && ext == ".log" {
			err = errors.Join(err, l.removeFiles(first))
		}
	}
	for _, s := range segments {
		err = errors.Join(err, s.releaseLogRef())
	}
	if err == nil {
		l.state.mu.Lock()
		err = l.endReset()
		l.state.mu.Unlock()
	}
	if err != nil {
		return l.fail(fmt.Errorf("reset to entry %d: %w", p.Index, err))
	}
	return nil
}

// TruncatePrefix removes old segments, as long as all their entries are before index. So it may keep entries before
// index, but removes none from index on. ([Log.FindEntry] returns the index for an offset.) It never removes the active
// segment, or an entry from [State].KeepFromIndex on. With Options.ManualCommit, it removes only committed entries. It
// may seal full segments first, which syncs them. Leases stay valid; the disk space is free when the last of them is
// released. Appends continue.
//
// After an error that wraps ErrFailed, the log must be opened again. After any other error, some files may be left,
// which the next Open removes.
func (l *Log) TruncatePrefix(index uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.awaitExclusiveIO()
	unsealed := l.unsealed()
	wouldRemoveUnsealed := len(unsealed) > 1 && unsealed[1].startLogPos.Index < index
	if wouldRemoveUnsealed && l.checkWritable() == nil {
		l.sealBeforeActive() // only sealed segments can go
	}
	if err := l.checkWritable(); err != nil {
		return err
	}
	dropCount := 0
	for _, s := range *l.segments.Load() {
		if !l.removable(s) || s.endLogPos.Index >= index || l.neededByReplication(s) {
			break
		}
		dropCount++
	}
	if err := l.dropOldestSegments(dropCount); err != nil {
		return fmt.Errorf("truncate before entry %d: %w", index, err)
	}
	return nil
}

// removable reports whether s may be removed when it is the oldest segment. l.mu is held.
func (l *Log) removable(s *segment) bool {
	// In a replicated log (ManualCommit), all entries of s must also be committed.
	return s.sealed && s != l.active && (!l.opts.ManualCommit || s.endLogPos.Index <= l.visible.commitIndex)
}

// neededByReplication reports whether s must stay because it has entries that replication needs at its next start (see
// State.KeepFromIndex).
func (l *Log) neededByReplication(s *segment) bool {
	keep := l.keepFromIndex.Load()
	return keep > 0 && s.endLogPos.Index >= keep
}

// cacheStateFields copies s.HasTopics and s.KeepFromIndex, the first entry index that replication needs, to atomic
// fields. Appends and retention can then read them without the state file's lock.
func (l *Log) cacheStateFields(s *State) {
	l.hasTopics.Store(s.HasTopics)
	keep := s.KeepFromIndex
	if !l.opts.ManualCommit && !s.HasTopics {
		// Replication does not use this log, so no entries need protection.
		keep = 0
	}
	l.keepFromIndex.Store(keep)
}

// applyRetention removes the segments that are beyond RetentionBytes or RetentionAge. It does nothing in a log with
// topics, whose settings say what expires. l.mu is held, and released during system calls. No sync is in progress.
func (l *Log) applyRetention() {
	writable := !l.closed && l.failed == nil && !l.opts.ReadOnly
	unlimited := l.opts.RetentionBytes == 0 && l.opts.RetentionAge == 0
	if !writable || unlimited || l.hasTopics.Load() {
		return
	}
	segments := *l.segments.Load()
	totalBytes := l.sizes().files
	cutoffMillis := l.opts.Executor.Now().Add(-l.opts.RetentionAge).UnixMilli()
	dropCount := 0
	for dropCount < len(segments) && l.removable(segments[dropCount]) {
		s := segments[dropCount]
		overSizeLimit := l.opts.RetentionBytes > 0 && totalBytes > l.opts.RetentionBytes
		expired := l.opts.RetentionAge > 0 && s.newestTimestamp() < cutoffMillis
		if !overSizeLimit && !expired {
			break
		}
		totalBytes -= s.fileSize()
		dropCount++
	}
	if err := l.dropOldestSegments(dropCount); err != nil {
		l.opts.Logger.Warn("could not remove old segments", "dir", l.dir, "err", err)
	}
}

// newestTimestamp returns the largest timestamp of the segment's records or, if it has none, the time at which it was
// created.
func (s *segment) newestTimestamp() int64 {
	if t := s.maxTime.Load(); t != layout.NoTime {
		return t
	}
	return s.createdMillis
}

// scheduleRetention schedules applyRetention to run periodically, for RetentionAge. l.mu is held.
func (l *Log) scheduleRetention() {
	if l.opts.RetentionAge == 0 || l.opts.ReadOnly {
		return
	}
	// Run at a tenth of the retention age, within the range from a second to a minute.
	l.background(min(max(l.opts.RetentionAge/10, time.Second), time.Minute), func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.awaitExclusiveIO()
		l.applyRetention()
		l.scheduleRetention()
	})
}

// dropOldestSegments removes the given number of oldest segments; at least one must stay. l.mu is held, and released
// during system calls. No sync is in progress.
func (l *Log) dropOldestSegments(count int) error {
	if count == 0 {
		return nil
	}
	defer l.delayClose()()
	segments := *l.segments.Load()
	gone := segments[:count]
	origin := segments[count].startLogPos
	l.exclusiveIO = true
	l.mu.Unlock()
	// Save the log's new beginning first. After a crash, recovery then knows that the earlier files were meant to go.
	// The state also has a sum of segment hashes that Open checks (the fingerprint), so subtract the removed segments.
	err := l.saveState(func(s *layout.State) {
		s.StartLogPos = origin
		s.Fingerprints = layout.OnlyFingerprint(s.Fingerprints.Present - fingerprintOf(gone...))
	})
	l.mu.Lock()
	if err != nil {
		// It is unknown where the log begins when it is opened again, so nothing may be appended until then.
		err = l.fail(err)
		l.endExclusiveIO()
		return err
	}
	l.startLogPos.Store(&origin)
	l.advanceCleanedEnd(&origin)
	l.publishSegments(slices.Clone((*l.segments.Load())[count:]))
	l.scheduleSummaries(summarizeAfter)
	l.stats.counts.RemovedSegments += uint64(count)
	l.mu.Unlock()
	// Only rename the files for now. Deleting is slow, and syncs must not wait for it.
	files, err := l.renameForDeletion(gone)
	l.mu.Lock()
	l.endExclusiveIO()
	l.mu.Unlock()
	defer l.mu.Lock()
	err = errors.Join(err, l.deleteRenamed(gone, files))
	if hook := l.opts.Events.Removed; hook != nil {
		hook(RemoveEvent{FirstOffset: gone[0].startLogPos.Offset, EndOffset: origin.Offset})
	}
	return err
}

// advanceCleanedEnd moves the cleaned end, the log position after which no entry is missing, forward to p. It never
// moves it back. l.mu is held.
func (l *Log) advanceCleanedEnd(p *Position) {
	if p.Index > l.cleanedEnd.Load().Index {
		l.cleanedEnd.Store(p)
	}
}

// saveState changes the state, durably.
func (l *Log) saveState(change func(s *layout.State)) error {
	l.state.mu.Lock()
	defer l.state.mu.Unlock()
	next := l.state.current
	change(&next)
	return l.state.save(next)
}
