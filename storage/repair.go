package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"runtime/debug"
	"slices"
	"sync"

	"github.com/zue-log/zue/storage/internal/layout"
)

// IndexRange stands for the entries with indexes First to Last, both included.
type IndexRange struct{ First, Last uint64 }

// Damaged returns the damaged entries of the segment in which e was found, in ascending order. The caller gets these
// entries from another replica and passes them to [Log.Repair]. Each range starts at an entry that cannot be verified.
// It ends before the next undamaged entry, or with the last entry of the segment.
//
// Damaged returns no ranges if all entries are undamaged. Then the segment's index is damaged, which RepairIndex
// rebuilds, or the entries have been repaired since. Damaged also returns no ranges if the damaged part has left the
// log, or if e is nil.
//
// Damaged checks the segment with the path e.Path. If the log has no such segment, it checks the one that holds the
// entry e.Index or, if that is 0, the record at e.Offset. It reads and verifies all entries of the segment, like
// [Log.Verify]. It ignores damage in the segment's header and footer, because an open log does not need them. Appends
// and reads may run concurrently; but if the segment is not sealed, appends wait for a moment.
//
// Errors: ErrClosed; *IndexError if the damaged segment is in the part of the log that the cleaner has rewritten (see
// [Log.CleanedEnd]). The caller must then replace the whole segment with [Log.Replace]. The error's Index is the
// segment's first entry index.
func (l *Log) Damaged(e *CorruptionError) ([]IndexRange, error) {
	if e == nil {
		return nil, nil
	}
	for !l.closeCalled.Load() {
		s := l.segmentOfDamage(e)
		if s == nil {
			return nil, nil
		}
		err := s.pin()
		if errors.Is(err, errSegmentGone) {
			continue
		}
		var ranges []IndexRange
		if err == nil {
			ranges, err = l.damagedIn(s, e)
			Lease{s}.Release()
		}
		if err != nil {
			return nil, fmt.Errorf("look for damage in %s: %w", s.path, err)
		}
		return ranges, nil
	}
	return nil, ErrClosed
}

// segmentOfDamage returns the segment in which e was found, or its replacement.
func (l *Log) segmentOfDamage(e *CorruptionError) *segment {
	segments := *l.segments.Load()
	if i := slices.IndexFunc(segments, func(s *segment) bool { return s.path == e.Path }); i >= 0 {
		return segments[i]
	}
	if e.Index != unknownIndex {
		return segmentByIndex(segments, e.Index)
	}
	return segmentByOffset(segments, e.Offset)
}

// damagedIn scans s, and returns the index ranges of its damaged entries. reported is the error that has led to the
// scan. The caller holds a reference to s.
func (l *Log) damagedIn(s *segment, reported *CorruptionError) (ranges []IndexRange, err error) {
	end, last := l.segmentEnd(s)
	afterSegment := reported.Index > last.Index || reported.Index == unknownIndex && reported.Offset >= last.Offset
	if s.path != reported.Path && afterSegment {
		return nil, nil // the log no longer has the damaged part
	}
	lastIntact := s.startLogPos.Index // index of the last undamaged entry
	// The scan visits only intact entries, so the indexes that it skips are the damaged ones.
	addDamagedUpTo := func(index uint64) {
		if index > lastIntact {
			ranges = append(ranges, IndexRange{First: lastIntact + 1, Last: index})
		}
	}
	scanner := s.newScanner(end)
	damaged := false
	scanner.OnDamage = func(layout.Damage) error {
		damaged = true
		return l.errIfClosed()
	}
	scanner.OnEntry = func(_ int64, h layout.EntryHeader, _ []byte) error {
		addDamagedUpTo(h.Index - 1)
		lastIntact = h.Index
		return l.errIfClosed()
	}
	if _, _, err := scanner.Run(layout.SegmentHeaderSize); err != nil {
		return nil, err
	}
	// In the cleaned part of the log, entries may be missing on purpose, and only a whole segment can be replaced.
	// So damage there yields no ranges, but an IndexError with the range in which single entries can be repaired.
	if cleanedEnd := l.cleanedEnd.Load().Index; last.Index <= cleanedEnd {
		if damaged {
			lastIndex := max(cleanedEnd, l.LastPosition().Index)
			return nil, &IndexError{Index: s.firstIndex(), First: cleanedEnd + 1, Last: lastIndex}
		}
		return nil, nil
	}
	addDamagedUpTo(last.Index)
	return ranges, nil
}

// segmentEnd returns the file position and the log position after the last entry of s.
func (l *Log) segmentEnd(s *segment) (end int64, last Position) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !s.sealed {
		defer l.pauseWrites()() // so that end and last belong together
	}
	return s.endFilePos.Load(), s.endLogPos
}

// Repair replaces damaged entries with copies from another replica. The copies have the indexes first, first+1 and so
// on. Nothing else in the log changes.
//
// Without entries, Repair rebuilds the index of the segment that holds entry first, or held it before [Log.Clean].
// While an index is unreadable or wrong, reads may fail. ([Log.SegmentStarts] and [Log.Sealed] return the log position
// before each segment's first entry.)
//
// The other replica need not be trusted, because each entry header has a chain hash of the whole log up to there. For
// example, to replace entries 5 to 7, Repair continues the hash and the offsets of the local entry 4 over the copies.
// The result must fit the header and the file position of the local entry 8, or the segment's end if 7 is its last
// entry. So the copies must reach the end of a damaged range, and belong to one segment. They may include undamaged
// entries. The ranges that [Log.Damaged] returns meet these conditions.
//
// Repair ignores the copies' fields Offset, OffsetCount, ChainHash and DurableIndex. The chain hash covers only an
// entry's original body. So Repair accepts a compacted entry only if the local header, which has the new checksum, is
// intact.
//
// Repair writes a copy of the segment, which takes disk space, syncs it, and renames it over the old file. Other damage
// in the segment remains, and can be repaired later. But bytes that the disk cannot read cannot be copied, so the
// entries must cover all of them.
//
// If the segment is sealed, appends wait only during the renaming, otherwise until Repair returns. Reads do not wait,
// and leases stay valid. An iterator that reaches the repaired entries reads the copy. Concurrent calls of Repair run
// one after the other. The caller may reuse entries and their bodies when Repair has returned.
//
// These errors leave the log as it was: ErrNotProven if the entries are not proven to be the ones that the log had;
// *IndexError if the log does not have entry first, or removes it during the call; *CorruptionError if the header of
// entry first-1 is damaged, so that nothing can be proven; *FaultError; ErrClosed; ErrReadOnly; and others, such as a
// full disk (see IsFull). ErrFailed means that the log failed, either before or while Repair was replacing the segment.
// Then only the next Open finds out which version of the segment is on the disk.
func (l *Log) Repair(first uint64, entries []Entry) error {
	r := repair{
		log:          l,
		firstIndex:   first,
		lastIndex:    first + uint64(len(entries)) - 1,
		replacements: make([]payload, len(entries)),
	}
	for i := range entries {
		var err error
		if r.replacements[i], err = payloadOf(&entries[i]); err != nil {
			return r.wrapError(fmt.Errorf("%w: entry %d: %w", ErrNotProven, first+uint64(i), err))
		}
	}
	l.repairing.Lock()
	defer l.repairing.Unlock()
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := l.checkWritable(); err != nil {
		return r.wrapError(err)
	}
	defer l.delayClose()()
	for {
		if again, err := r.try(); !again {
			return r.wrapError(err)
		}
	}
}

// RepairIndex rebuilds the index of the segment at path, which comes from a [CorruptionError]. It does nothing if the
// log no longer has the segment. Its errors are those of [Log.Repair].
func (l *Log) RepairIndex(path string) error {
	segments := *l.segments.Load()
	i := slices.IndexFunc(segments, func(s *segment) bool { return s.path == path })
	if i < 0 {
		return nil
	}
	err := l.Repair(segments[i].firstIndex(), nil) // without replacement entries, Repair just rebuilds the index
	if errors.As(err, new(*IndexError)) {
		return nil // the segment was removed in the meantime
	}
	return err
}

// delayClose makes Close wait until allowClose is called. l.mu must be held during both calls.
func (l *Log) delayClose() (allowClose func()) {
	// Close waits for all background tasks that it cannot stop, so register a dummy one.
	t := &task{stop: func() bool { return false }}
	l.tasks[t] = struct{}{}
	return func() {
		delete(l.tasks, t)
		l.stateChanged.Broadcast()
	}
}

// holdOpen makes Close wait until allowClose is called. It fails if the log is closed, read-only or failed. l.mu must
// not be held.
func (l *Log) holdOpen() (allowClose func(), err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := l.checkWritable(); err != nil {
		return nil, err
	}
	allowCloseLocked := l.delayClose()
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		allowCloseLocked()
	}, nil
}

// repair holds the arguments of one call of [Log.Repair].
type repair struct {
	log                   *Log
	firstIndex, lastIndex uint64    // indexes of the entries to replace
	replacements          []payload // the intact copies; empty if only the index is rebuilt
}

// indexOnly reports whether the repair only rebuilds a segment's index, and replaces no entries.
func (r *repair) indexOnly() bool { return len(r.replacements) == 0 }

// wrapError wraps err with a description of the repair that has failed. It returns nil if err is nil.
func (r *repair) wrapError(err error) error {
	switch {
	case err == nil:
		return nil
	case r.indexOnly():
		return fmt.Errorf("rebuild the index for entry %d: %w", r.firstIndex, err)
	}
	return fmt.Errorf("repair entries %d to %d: %w", r.firstIndex, r.lastIndex, err)
}

// repairable returns the segment to be repaired. l.mu must be held.
func (r *repair) repairable() (*segment, error) {
	l := r.log
	index := r.firstIndex
	if err := l.checkWritable(); err != nil {
		return nil, err
	}
	// Entries can be replaced only after the cleaned (rewritten) part of the log, but any segment's index can be
	// rebuilt.
	first, last := l.cleanedEnd.Load().Index+1, l.writtenLogPos.Index
	if r.indexOnly() {
		first = l.startLogPos.Load().Index + 1
	}
	s := segmentByIndex(*l.segments.Load(), index)
	if s == nil || index < first || index > last {
		return nil, &IndexError{Index: index, First: first, Last: last}
	}
	return s, nil
}

// try makes one attempt to repair a segment: it builds a corrected copy, and renames it over the original. l.mu must be
// held, but try releases it while it copies a sealed segment. If another goroutine replaces the segment during that
// time, try changes nothing and returns retry = true.
func (r *repair) try() (retry bool, err error) {
	l := r.log
	old, err := r.repairable()
	if err != nil {
		return false, err
	}
	// Keep old memory-mapped until readers are switched to the copy. After the rename, they could not open its file
	// again.
	if err := old.pin(); err != nil {
		return false, err
	}
	unpin := sync.OnceValue(old.release)
	defer unpin()
	var repaired *segment
	sealed := old.sealed
	if sealed {
		// A sealed segment does not change, so appends need not wait.
		l.mu.Unlock()
		repaired, err = r.build(old)
		l.mu.Lock()
	}
	defer l.pauseWrites()()
	// Appends are now paused. Look the segment up again, to check that it is still the one that was copied.
	current, lookupErr := r.repairable()
	if lookupErr != nil || current != old {
		// Ignore the error of build: the removal or replacement of old may have caused it.
		if repaired != nil {
			lookupErr = errors.Join(lookupErr, l.discard(repaired))
		}
		return lookupErr == nil, lookupErr
	}
	if !sealed {
		repaired, err = r.build(old)
	}
	if err != nil {
		return false, err
	}
	if err := r.replaceFiles(old, repaired); err != nil {
		return false, err
	}
	if err := errors.Join(r.swap(old, repaired), unpin()); err != nil {
		return false, l.fail(err)
	}
	return false, nil
}

// replaceFiles renames the files of a repaired segment over those of the old one. After an error, the repaired segment
// is released, and the log has failed unless the old files are known to be untouched. l.mu must be held.
func (r *repair) replaceFiles(old, repaired *segment) error {
	l := r.log
	// Delete the summaries (indexes over many segments) that cover old, so that no stale one survives a crash.
	if err := l.forgetSummaries(entryRangeOf(old), addsNothing); err != nil {
		return errors.Join(err, l.discard(repaired))
	}
	renamed, err := l.renameOverOriginal(repaired)
	if !renamed && IsFull(err) {
		return errors.Join(err, l.discard(repaired))
	}
	if err != nil {
		return l.fail(errors.Join(err, repaired.release()))
	}
	return nil
}

// swap makes readers use the repaired copy instead of old. On disk, the files of the copy have already been renamed
// over those of old. Readers that hold old can keep using it. After an error, the caller must fail the log, because
// only reopening can tell which version is on disk. l.mu must be held, and no write or sync may be running.
func (r *repair) swap(old, repaired *segment) error {
	l := r.log
	// The batches have the same file positions in the copy, so the partition index remains valid.
	repaired.partitionIndex.active.Store(old.partitionIndex.active.Load())
	if err := l.swapSegment(old, repaired); err != nil {
		return err
	}
	if repaired.sealed {
		// Let the cache of mapped segments evict the copy, and rebuild the multi-segment indexes (summaries) later.
		l.allowUnmap(repaired)
		l.scheduleSummaries(summarizeAfter)
	}
	if l.active == old {
		l.active = repaired // l.tail stays valid, because the copy has the same size
	}
	// Make the rename of the index file durable. A crash could otherwise bring back the old index, which matches the
	// copy too, but may be damaged.
	if err := l.fs.SyncDir(l.dir); err != nil {
		return err
	}
	l.stats.counts.Repaired += uint64(len(r.replacements))
	l.opts.Logger.Info("repaired a segment",
		"file", repaired.path, "first", r.firstIndex, "entries", len(r.replacements))
	if hook := l.opts.Events.Repaired; hook != nil {
		hook(RepairEvent{Path: repaired.path, First: r.firstIndex, Entries: len(r.replacements)})
	}
	return nil
}

// build returns a durable copy of the old segment, under temporary names, in which the damaged entries are replaced. If
// only the index is being repaired, both segments share the .log file. Unless the old segment is sealed, no write or
// sync may be running. After an error, build removes the files that it has created.
func (r *repair) build(old *segment) (*segment, error) {
	l := r.log
	if r.indexOnly() {
		return l.reopenWithNewIndex(old)
	}
	location, err := r.verifyReplacements(old)
	if err != nil {
		return nil, err
	}
	var repaired *segment
	if !old.sealed {
		repaired = l.takePreallocated(old.fileSize())
	}
	if repaired == nil {
		if repaired, err = l.preallocateSegment(preallocation{fileBytes: old.fileSize()}); err != nil {
			return nil, err
		}
	}
	repaired.initFromHeader(old.makeHeader())
	if err := r.fill(repaired, old, location); err != nil {
		return nil, errors.Join(err, l.discard(repaired))
	}
	repaired.sealed = old.sealed
	return repaired, nil
}

// fill copies the old segment to the empty segment s, and substitutes the replacement entries for the damaged bytes
// [loc.fromFilePos, loc.toFilePos). It then indexes and syncs s.
func (r *repair) fill(s, old *segment, loc repairLocation) error {
	// The header is encoded again, since the one in the file may be damaged.
	if _, err := s.file.WriteAt(s.makeHeader().Encode(), 0); err != nil {
		return err
	}
	if err := old.copyTo(s.file, layout.SegmentHeaderSize, loc.fromFilePos); err != nil {
		return err
	}
	if _, err := r.encode(s, loc, func(pos int64, b []byte) error {
		_, err := s.file.WriteAt(b, pos)
		return err
	}); err != nil {
		return err
	}
	if err := old.copyTo(s.file, loc.toFilePos, old.endFilePos.Load()); err != nil {
		return err
	}
	if err := r.log.reindex(s, old); err != nil {
		return err
	}
	if err := s.file.Sync(); err != nil {
		return err
	}
	if old.sealed {
		return r.log.seal(s)
	}
	// The copy may still have other damage, which a later Repair will fix. If the node crashes first, Open would scan
	// this unfinished segment and fail at that damage. So seal the index, which tells Open that the entries are durable
	// and need no scan.
	return s.index.seal(s.indexHeader())
}

// reindex builds the sparse index of s by scanning its entries. s is a copy of the segment old, so it ends at the same
// entry and file position.
func (l *Log) reindex(s, old *segment) (err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	s.endLogPos = old.endLogPos
	s.endFilePos.Store(old.endFilePos.Load())
	scanner := s.newScanner(s.endFilePos.Load())
	scanner.OnDamage = func(layout.Damage) error {
		// The timestamps of damaged entries are unknown. Assume the segment's largest, so that searches by time do not
		// skip them.
		s.maxTime.Store(old.maxTime.Load())
		return nil
	}
	scanner.OnEntry = func(pos int64, h layout.EntryHeader, body []byte) error {
		s.indexEntry(pos, &h, body, int64(l.opts.IndexInterval))
		return nil
	}
	_, _, err = scanner.Run(layout.SegmentHeaderSize)
	return err
}

// mapAgain opens and maps the old segment's file a second time, and returns a new segment value for it, without an
// index. The caller can change that value without affecting the readers of the old one.
func (l *Log) mapAgain(old *segment) (*segment, error) {
	f, err := l.fs.Open(old.path, readWrite)
	if err != nil {
		return nil, err
	}
	s := l.segmentForFile(f, old.path)
	if err := s.mapFile(old.fileSize()); err != nil {
		return nil, errors.Join(err, s.release())
	}
	s.initFromHeader(old.makeHeader())
	s.prefilled, s.footerFilePos = old.prefilled, old.footerFilePos
	return s, nil
}

// reopenWithNewIndex repairs the indexes of the old segment. It returns a new segment value for the same .log file,
// with a rebuilt sparse index under a temporary name. After an error, it removes that index.
func (l *Log) reopenWithNewIndex(old *segment) (*segment, error) {
	s, err := l.mapAgain(old)
	if err != nil {
		return nil, err
	}
	s.sealed = old.sealed
	// The partition index may be damaged too. It is rebuilt when it is next needed.
	if err := l.fs.Remove(s.partitionIndexPath()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, errors.Join(err, s.release())
	}
	if s.index, err = createIndex(l.fs, l.tempName(), indexCapacity(old.fileSize(), l.opts.IndexInterval)); err != nil {
		return nil, errors.Join(err, s.release())
	}
	if err = l.reindex(s, old); err == nil {
		if s.sealed {
			err = errors.Join(s.index.seal(s.indexHeader()), s.closeFiles())
		} else {
			// The entries may not be durable yet. So the index gets its header only at Close, like that of every
			// segment that is not sealed.
			err = l.mapForWriting(s)
		}
	}
	if err != nil {
		return nil, errors.Join(err, l.discard(s))
	}
	return s, nil
}

// repairLocation says where in a segment the replacement entries of a repair go: to the file positions [from, to).
// startLogPos is the log position before the first of them.
type repairLocation struct {
	startLogPos            Position
	fromFilePos, toFilePos int64
}

// encode encodes the replacement entries for s, and calls emit with each one and its file position, starting at
// loc.fromFilePos. It stops at the first error, and returns the log position after the last entry.
func (r *repair) encode(s *segment, loc repairLocation, emit func(pos int64, b []byte) error) (Position, error) {
	var b []byte
	logPos, pos := loc.startLogPos, loc.fromFilePos
	for i := range r.replacements {
		entry := &r.replacements[i]
		if !entry.follows(logPos) {
			return logPos, notProven("entry %d of term %d cannot follow entry %d of term %d",
				entry.index, entry.term, logPos.Index, logPos.Term)
		}
		// A header records how far the log was synced. The original value is lost, so use the current one, which is at
		// least as high and equally true.
		durableIndex := min(r.log.durableIndex.Load(), logPos.Index)
		b, logPos = appendEntry(b[:0], s.seed, logPos, durableIndex, entry)
		if err := emit(pos, b); err != nil {
			return logPos, err
		}
		pos += int64(len(b))
	}
	return logPos, nil
}

// notProven returns an error that wraps ErrNotProven, and says why a repair has rejected the replacement entries.
func notProven(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrNotProven, fmt.Sprintf(format, args...))
}

// verifyReplacements checks that the replacement entries are the ones that s had before the damage: they must fit
// between their intact neighbours, both in size and in the hash chain. It returns where in s they go.
func (r *repair) verifyReplacements(s *segment) (loc repairLocation, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	end := s.endFilePos.Load()
	loc = repairLocation{startLogPos: s.startLogPos, fromFilePos: layout.SegmentHeaderSize}
	// Start after the preceding entry, unless the replacements begin the segment.
	if r.firstIndex > s.startLogPos.Index+1 {
		pos, h, err := s.findHeader(r.firstIndex-1, end)
		if err != nil {
			return loc, err
		}
		loc.startLogPos, loc.fromFilePos = h.LogPosAfter(), pos+layout.EntrySize(h.BodyLen)
	}
	loc.toFilePos = loc.fromFilePos
	// Encode the replacements without writing them, to find where they end in the file and in the log.
	endLogPos, err := r.encode(s, loc, func(pos int64, b []byte) error {
		loc.toFilePos += int64(len(b))
		if loc.toFilePos > end {
			return notProven("the entries extend beyond segment %s, which ends with entry %d",
				s.path, s.endLogPos.Index)
		}
		return s.checkCompactedBody(pos, b)
	})
	switch {
	case err != nil:
		return loc, err
	case loc.toFilePos == end && endLogPos != s.endLogPos:
		return loc, notProven("the entries end at %+v, but segment %s ends at %+v", endLogPos, s.path, s.endLogPos)
	case loc.toFilePos == end:
		return loc, nil
	}
	// The next entry's chain hash covers all earlier entries, so it confirms the replacements.
	next, err := layout.ParseEntryHeader(s.data[loc.toFilePos:end], s.seed)
	if err == nil {
		err = next.CheckFollows(endLogPos)
	}
	if err != nil {
		return loc, fmt.Errorf("%w: the next entry in the log does not follow them: %w",
			ErrNotProven, s.corruptionAt(loc.toFilePos, endLogPos.Index+1, endLogPos.Offset, err))
	}
	return loc, nil
}

// checkCompactedBody checks the body checksum of replacement, another node's copy of the damaged entry at file position
// pos. An entry header has two such checksums: of the original body (OriginalBodyCRC), and of the current one
// (BodyCRC). The log's running hash proves only OriginalBodyCRC. So if compaction has changed the body, the local
// header must be intact and confirm BodyCRC.
func (s *segment) checkCompactedBody(pos int64, replacement []byte) error {
	h := layout.DecodeEntryHeader(replacement)
	if h.BodyCRC == h.OriginalBodyCRC {
		return nil
	}
	local, err := layout.ParseEntryHeader(s.data[pos:], s.seed)
	if err == nil && local.BodyCRC == h.BodyCRC && local.OriginalBodyCRC == h.OriginalBodyCRC {
		return nil
	}
	return notProven("entry %d was compacted, but its header in this log does not confirm the new checksum", h.Index)
}

// findHeader returns the file position and the header of the entry with this index. It scans s from the start to the
// file position endPos. It does not rely on the index file, and skips damaged headers, so it also finds entries after
// damage.
func (s *segment) findHeader(index uint64, endPos int64) (pos int64, h layout.EntryHeader, err error) {
	scanner := s.newScanner(endPos)
	damagePos, reason := int64(layout.SegmentHeaderSize), layout.ErrShortEntry // the last damage, for the error
	for pos = layout.SegmentHeaderSize; pos < endPos; {
		b, err := scanner.Source.Read(pos, min(layout.EntryHeaderSize, endPos-pos))
		if err == nil {
			h, err = layout.ParseEntryHeader(b, s.seed)
		}
		switch {
		case err == nil && h.Index == index:
			return pos, h, nil
		case err == nil && h.Index > index:
			// The scan has passed the wanted entry, so that entry lies in the damage that was skipped last.
			return 0, h, s.corruptionAt(damagePos, index, 0, reason)
		case err == nil && h.Index > scanner.LogPos.Index && layout.EntrySize(h.BodyLen) <= endPos-pos:
			// This is an intact earlier entry. Step over it. scanner.LogPos is the log position that the scan has
			// reached.
			scanner.LogPos = h.LogPosAfter()
			pos += layout.EntrySize(h.BodyLen)
		default:
			if err == nil {
				err = layout.ErrOutOfSequence
			}
			damagePos, reason = pos, err
			// Move pos to the next valid header.
			scanner.FindNextHeader(pos+layout.EntryAlign, &pos)
		}
	}
	return 0, h, s.corruptionAt(damagePos, index, 0, reason)
}
