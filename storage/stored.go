package storage

import (
	"errors"
	"fmt"
	"runtime/debug"

	"github.com/zue-log/zue/storage/internal/layout"
)

// Stored is a range of entries in their on-disk encoding, for copying to the log of another node. See [Log.ReadStored].
type Stored struct {
	RawEntries // the encoded entries, in Bytes; the field NextOffset is unused
	// ThroughIndex is the last entry index of the range, after which the next ReadStored continues. Entries of the
	// range that are not in Bytes were removed by cleaning or retention.
	ThroughIndex uint64
	// LastKnownLogPos is the last point in the range at which a copy of the log can end. That needs a full Position,
	// with term and hash, which the log may not know for a removed entry. So it can lie before ThroughIndex, and is
	// zero if the range has no such point.
	LastKnownLogPos Position
}

// ReadStored returns the entries with the indexes (after, last] in their on-disk encoding, for copying to another log.
// Unlike [Log.ReadEntries], it also reads segments from which the cleaner has removed entries.
//
// One call reads from one segment, and returns at most maxBytes, unless the first entry alone is larger.
// Stored.ThroughIndex is the index that the call has reached: pass it as after to continue. If all entries up to there
// were removed, the result has none, and the lease need not be released.
//
// ReadStored returns only committed entries. If the range has none, Stored.ThroughIndex equals the argument after. The
// checksums are verified, as in [Log.ReadEntries]. ReadStored stops before a damaged entry, and a call for a later
// index continues beyond it.
//
// Errors: *CorruptionError if the first entry is damaged; *FaultError; ErrClosed.
func (l *Log) ReadStored(after, last uint64, maxBytes int) (Stored, Lease, error) {
	l.mu.Lock()
	last = min(last, l.writtenLogPos.Index)
	if l.opts.ManualCommit {
		last = min(last, l.visible.commitIndex)
	}
	l.mu.Unlock()
	var out Stored
	s, err := l.readConsistent(func() (s *segment, err error) {
		first := l.startLogPos.Load()
		switch {
		case after >= last:
			out = Stored{ThroughIndex: after}
		case last < first.Index:
			// Retention has removed the whole range.
			out = Stored{ThroughIndex: last}
		case after < first.Index:
			// Retention has removed the start of the range. The next call continues where the log begins.
			out = Stored{ThroughIndex: first.Index, LastKnownLogPos: *first}
		default:
			if s, err = l.pinByIndex(after + 1); err == nil {
				out, err = s.readStored(after, last, maxBytes)
			}
		}
		return s, err
	})
	if err != nil {
		return Stored{}, Lease{}, l.entryError(after+1, s, err)
	}
	if len(out.Bytes) == 0 {
		Lease{s}.Release()
		return out, Lease{}, nil
	}
	return out, Lease{s}, nil
}

// readStored returns the encoded entries of s with the indexes (after, last], up to maxBytes, for copying to another
// node. The range of s must include the index after+1. The next read continues after out.ThroughIndex.
func (s *segment) readStored(after, last uint64, maxBytes int) (out Stored, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	selected, err := selectStored(s, after, last, maxBytes)
	if err != nil {
		return out, err
	}
	out = Stored{
		RawEntries:      RawEntries{Format: layout.Version, Seed: s.storedSeed},
		ThroughIndex:    selected.logPos.Index,
		LastKnownLogPos: selected.logPos,
	}
	if !selected.isEmpty() {
		out.Bytes = s.data[selected.fromFilePos:selected.toFilePos:selected.toFilePos]
	}
	if s.cleaned {
		// Entries may be missing from this segment. Let the caller continue beyond those that are known to be removed.
		out.Format = FormatCleaned
		if selected.damagedIndex != 0 {
			// The removed entries before the damaged one may be just those that the other node needs to repair.
			out.ThroughIndex = selected.damagedIndex - 1
		} else if selected.complete {
			out.ThroughIndex = min(last, s.endLogPos.Index)
		}
		if out.ThroughIndex == s.endLogPos.Index {
			out.LastKnownLogPos = s.endLogPos
		}
	}
	if out.LastKnownLogPos.Index <= after {
		out.LastKnownLogPos = Position{} // it precedes the requested range
	}
	return out, nil
}

// storedSelection is the part of a segment file that a scan has selected for copying to another node.
type storedSelection struct {
	fromFilePos, toFilePos int64
	logPos                 Position // after the last entry that the scan has passed, selected or not
	complete               bool     // neither the size limit nor damage has ended the scan early
	damagedIndex           uint64   // in a cleaned segment, the entry whose damaged body has ended the scan, or 0
}

func (sel *storedSelection) isEmpty() bool { return sel.toFilePos == 0 }

// selectStored finds and verifies the entries of s with the indexes (after, last], up to maxBytes. If the first of them
// is damaged, that is an error. Later damage just ends the selection. The caller must catch faults of the mapped file.
func selectStored(s *segment, after, last uint64, maxBytes int) (storedSelection, error) {
	selected := storedSelection{logPos: s.startLogPos}
	end := s.endFilePos.Load()
	for pos := s.index.scanPosForIndex(uint32(after - s.startLogPos.Index)); pos < end; {
		h, body, err := layout.SplitEntry(s.data[pos:end], s.seed)
		if err != nil && selected.isEmpty() {
			// The damage does not matter if it precedes the requested entries.
			if nextPos, ok := s.skipDamage(pos, after); ok {
				pos = nextPos
				continue
			}
		}
		requested := err == nil && after < h.Index && h.Index <= last
		if requested {
			err = layout.CheckBody(h.Kind, body, h.BodyCRC)
			if err != nil && s.cleaned && h.Index > after+1 {
				// Even if nothing is selected, the caller learns that the cleaner has removed the entries before h.
				selected.damagedIndex = h.Index
				return selected, nil
			}
		}
		if selected.isEmpty() {
			if err != nil {
				return selected, s.corruptionAt(pos, after+1, h.Offset, err)
			}
			selected.fromFilePos = pos
		} else if err != nil || h.CheckContinues(selected.logPos, s.cleaned) != nil {
			return selected, nil
		}
		if h.Index > last {
			break
		}
		pos += layout.EntrySize(h.BodyLen)
		if !selected.isEmpty() && pos-selected.fromFilePos > int64(maxBytes) {
			return selected, nil
		}
		if requested {
			selected.toFilePos = pos
		}
		selected.logPos = h.LogPosAfter()
	}
	selected.complete = true
	return selected, nil
}

// skipDamage returns the file position of the next intact entry header after the damaged one at pos. ok is true only if
// no skipped entry has an index above maxSkippedIndex.
func (s *segment) skipDamage(pos int64, maxSkippedIndex uint64) (next int64, ok bool) {
	end := s.endFilePos.Load()
	s.newScanner(end).FindNextHeader(pos+layout.EntryAlign, &next)
	h, err := layout.ParseEntryHeader(s.data[next:end], s.seed)
	return next, err == nil && h.Index <= maxSkippedIndex+1
}

// SegmentWriter builds a segment from entries of another log, to copy that log or to replace a damaged segment. Like a
// compacted segment, the result may have gaps between its entries. The methods must not be called concurrently. The
// caller must call Finish or Discard before it closes the log.
type SegmentWriter struct {
	output   *cleanedWriter // writes the file; nil after Finish or Discard
	replaced *segment       // the segment to be replaced, or nil
}

// Extend starts a new segment at the end of the log, for copying entries from another log. The caller reads them there
// with [Log.ReadStored], and adds them to the returned writer. They belong to this log when [SegmentWriter.Finish]
// returns. Extend seals the log's last segment; appends wait for that. With Options.ManualCommit, all entries of the
// log must be committed.
//
// Errors: ErrClosed, ErrReadOnly, ErrFailed, and others, after which the log is unchanged.
func (l *Log) Extend() (*SegmentWriter, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	defer l.pauseWrites()()
	if err := l.checkWritable(); err != nil {
		return nil, fmt.Errorf("extend log: %w", err)
	}
	if l.opts.ManualCommit && l.writtenLogPos.Index > l.visible.commitIndex {
		return nil, fmt.Errorf("extend log: it has entry %d, but only entries up to %d are committed",
			l.writtenLogPos.Index, l.visible.commitIndex)
	}
	if err := l.sealAllBut(nil); err != nil {
		return nil, l.fail(fmt.Errorf("extend log: %w", err))
	}
	// The last segment is sealed now, so the next append must start a new one.
	l.tail = tail{logPos: l.writtenLogPos, lastRecordKind: l.tail.lastRecordKind}
	l.markDurable(l.writtenLogPos.Index)
	// Mark the segment as cleaned, which allows gaps: the other log may have removed some of the entries.
	w, err := l.newCleanedWriter(l.writtenLogPos, l.opts.Executor.Now().UnixMilli(), l.generateSeed())
	if err != nil {
		return nil, fmt.Errorf("extend log: %w", err)
	}
	return &SegmentWriter{output: w}, nil
}

// Replace begins to replace the whole sealed segment that holds the entry with this index. It returns a writer for the
// new segment, and a description of the old one. The caller adds another replica's entries from Segment.StartLogPos to
// Segment.EndLogPos, and calls Finish with Segment.EndLogPos.
//
// Use it when damaged entries cannot be repaired one by one, because the cleaner has rewritten them, either here
// ([Log.Damaged] then returns an *IndexError) or on the other replicas.
//
// Errors: *IndexError if there is no such segment; ErrClosed, ErrReadOnly, ErrFailed, and others, after which the log
// is unchanged. The segment must be committed, and end before [State].KeepFromIndex, the first entry that replication
// needs.
func (l *Log) Replace(index uint64) (*SegmentWriter, Segment, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	err := l.checkWritable()
	s := segmentByIndex(*l.segments.Load(), index)
	if err == nil && (s == nil || !s.sealed) {
		err = &IndexError{Index: index, First: l.cleanedEnd.Load().Index + 1, Last: l.writtenLogPos.Index}
	}
	if err == nil {
		_, err = l.cleanable(s.startLogPos.Index, s.endLogPos.Index)
	}
	var w *cleanedWriter
	if err == nil {
		w, err = l.newCleanedWriter(s.startLogPos, s.createdMillis, l.replacementSeed(s))
	}
	if err != nil {
		return nil, Segment{}, fmt.Errorf("replace the segment of entry %d: %w", index, err)
	}
	return &SegmentWriter{w, s}, s.describe(s.endLogPos, l.opts.Executor.Now()), nil
}

// errFinished says that a SegmentWriter is used after Finish or Discard.
var errFinished = errors.New("the segment was finished or discarded")

// Bytes returns the size of the segment so far.
func (w *SegmentWriter) Bytes() int64 {
	if w.output == nil {
		return 0
	}
	return w.output.filePos
}

// Add adds entries from another log to the new segment. They must come after the ones added before. Add verifies their
// checksums and their order, and leaves out control (metadata) entries. The caller may reuse s.Bytes afterwards.
//
// After these errors, nothing was added:
//   - ErrCorrupt: an entry is damaged or out of order.
//   - ErrTooLarge: the segment would be too large or span too many offsets. Finish it, and call [Log.Extend] again.
//   - ErrVersion and ErrClosed.
//
// After other errors, such as that of a full disk, the caller must call Discard.
func (w *SegmentWriter) Add(s *Stored) error {
	if err := w.add(s); err != nil {
		return fmt.Errorf("add stored entries: %w", err)
	}
	return nil
}

// add implements [SegmentWriter.Add]. It verifies all entries before it writes any, so that invalid input adds nothing.
func (w *SegmentWriter) add(s *Stored) error {
	if w.output == nil {
		return errFinished
	}
	if err := w.output.log.errIfClosed(); err != nil {
		return err
	}
	endLogPos, err := s.verifyAfter(w.output.logPos)
	if err != nil {
		return err
	}
	// The size limits do not apply to a segment without entries.
	if len(s.Bytes) > 0 || w.output.hasEntries() {
		if err := w.output.checkFits(int64(len(s.Bytes)), endLogPos); err != nil {
			return err
		}
	}
	for unwritten := s.Bytes; len(unwritten) > 0; {
		h, body, rest := splitVerified(unwritten)
		if h.Kind != layout.KindControl { // only entries with records are copied
			if err := w.output.add(&h, body); err != nil {
				return err
			}
		}
		unwritten = rest
	}
	return nil
}

// verifyAfter verifies the checksums and the order of entries from another log, which must come after the log position
// previous, but may have gaps. It returns the log position that they reach.
func (s *Stored) verifyAfter(previous Position) (Position, error) {
	entries, err := newEntryReader(s.RawEntries)
	if err != nil {
		return Position{}, err
	}
	entries.allowGaps = true
	entries.last, entries.hasLast = previous, true
	for more := true; more; {
		if _, more, err = entries.Next(); err != nil {
			return Position{}, err
		}
	}
	if s.LastKnownLogPos.Index <= entries.last.Index {
		return entries.last, nil
	}
	// The range reaches beyond its last entry, because the sender has compacted away the following ones.
	if err := layout.CheckSegmentEnd(entries.last, s.LastKnownLogPos, gapsAllowed); err != nil {
		return Position{}, fmt.Errorf("%w: log position %+v cannot follow %+v: %w",
			ErrCorrupt, s.LastKnownLogPos, entries.last, err)
	}
	return s.LastKnownLogPos, nil
}

// AddEntry verifies one decoded entry, and adds it to the new segment. The entry keeps its index, offset and checksums,
// so it can come from the files of another log. The caller may reuse e.Body afterwards.
func (w *SegmentWriter) AddEntry(e *Entry) error {
	if w.output == nil {
		return errFinished
	}
	if err := w.output.log.errIfClosed(); err != nil {
		return err
	}
	h := layout.EntryHeader{
		Index:           e.Index,
		Offset:          e.Offset,
		Term:            e.Term,
		ChainHash:       e.ChainHash,
		DurableIndex:    e.DurableIndex,
		OffsetCount:     e.OffsetCount,
		BodyCRC:         e.Checksum,
		OriginalBodyCRC: e.OriginalChecksum,
		Kind:            uint8(e.Kind),
	}
	err := h.CheckContinues(w.output.logPos, gapsAllowed)
	if err == nil {
		err = layout.CheckBody(h.Kind, e.Body, h.BodyCRC)
	}
	if err != nil {
		return fmt.Errorf("add entry %d after entry %d: %w: %w", e.Index, w.output.logPos.Index, ErrCorrupt, err)
	}
	if h.Kind == layout.KindControl {
		// Like compaction, the writer drops control entries.
		return nil
	}
	return w.output.add(&h, e.Body)
}

// Finish makes the segment durable and adds it to the log. last is the log position at which the segment ends, which is
// beyond its last entry if the following entries were removed. If the writer comes from [Log.Extend], the log then ends
// at last, and all its entries are committed and visible to readers.
//
// Errors:
//   - ErrTooLarge: the segment would span too many offsets. Call Finish again with an earlier log position.
//   - ErrNotNext: the segment cannot end at last, or the end of the log has changed since Extend.
//   - ErrNotSealed: the writer was to replace a segment that has since been removed or rewritten.
//   - ErrFailed: the log must be opened again, and may then have the segment.
//
// Every error but ErrTooLarge discards the segment. Every error but ErrFailed leaves the log unchanged.
func (w *SegmentWriter) Finish(last Position) error {
	writer := w.output
	if writer == nil {
		return errFinished
	}
	before := writer.segment.startLogPos
	err := w.finish(last)
	if !errors.Is(err, ErrTooLarge) {
		err = errors.Join(err, w.Discard())
	}
	if err != nil {
		return fmt.Errorf("finish the segment after entry %d at entry %d: %w", before.Index, last.Index, err)
	}
	return nil
}

// finish completes the new segment, which ends at the log position last. The segment then takes the place of w.replaced
// or, if that is nil, is appended to the log.
func (w *SegmentWriter) finish(last Position) error {
	writer := w.output
	l := writer.log
	allowClose, err := l.holdOpen()
	if err != nil {
		return err
	}
	defer allowClose()
	coversNoIndex := last == writer.segment.startLogPos
	differsFromReplaced := w.replaced != nil && last != w.replaced.endLogPos
	// The segment may end after its last entry, because compaction may have removed the final ones.
	if layout.CheckSegmentEnd(writer.logPos, last, gapsAllowed) != nil || coversNoIndex || differsFromReplaced {
		return fmt.Errorf("%w: it cannot end at %+v after %+v", ErrNotNext, last, writer.logPos)
	}
	s, err := writer.finish(last)
	if err != nil {
		return err
	}
	w.output = nil // from here on, the log removes the files after an error
	l.mu.Lock()
	defer l.mu.Unlock()
	if w.replaced != nil {
		return l.replaceSealed([]*segment{w.replaced}, s, addsBatches)
	}
	return l.extend(s)
}

// extend appends the segment s, which was copied from another log, to this log. Its entries become committed and
// visible to readers. After an error, s and its files are gone. l.mu is held, and released during system calls.
func (l *Log) extend(s *segment) error {
	defer l.pauseWrites()()
	err := l.checkWritable()
	if err == nil && l.writtenLogPos != s.startLogPos {
		err = fmt.Errorf("%w: it ends at %+v", ErrNotNext, l.writtenLogPos)
	}
	if err != nil {
		return errors.Join(err, l.discard(s))
	}
	l.exclusiveIO = true
	defer l.endExclusiveIO()
	// Give the file of s its final name. A copied segment may lack entries, so it counts as cleaned (compacted).
	if err := l.renameCleanedSegment(nil, s); err != nil {
		return err
	}
	l.advanceCleanedEnd(new(Position(s.endLogPos)))
	// Make s the last segment, and let the next append continue after it.
	l.publishNewSegment(s)
	l.active = s
	l.writtenLogPos = s.endLogPos
	l.tail = tail{logPos: s.endLogPos, lastRecordKind: l.tail.lastRecordKind}
	if kind, err := s.lastRecordKind(); err == nil && kind != 0 {
		l.tail.lastRecordKind = kind
	}
	// Mark its entries as durable and committed, and wake the waiting readers.
	l.markDurable(s.endLogPos.Index)
	if l.opts.ManualCommit {
		l.visible.commitIndex = max(l.visible.commitIndex, s.endLogPos.Index)
		l.visible.lastVisibleIndex = s.endLogPos.Index
	}
	l.endOffset.Store(s.endLogPos.Offset)
	l.readerWakeup.notify()
	// s is complete, so its partition index can go to a file, and s may be unmapped while nobody reads it.
	l.replacePartitionIndex(s)
	l.allowUnmap(s)
	l.scheduleSummaries(summarizeAfter)
	return nil
}

// Discard abandons the segment that is being written, and removes its files. After Finish, it does nothing.
func (w *SegmentWriter) Discard() error {
	writer := w.output
	if writer == nil {
		return nil
	}
	w.output = nil
	l := writer.log
	l.mu.Lock()
	defer l.mu.Unlock()
	// A closed log has unlocked its directory, so another process may now use the same file names. Leave the files for
	// the next Open to remove.
	if l.closed {
		return writer.segment.release()
	}
	return l.discard(writer.segment)
}
