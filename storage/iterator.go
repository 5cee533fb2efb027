package storage

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"

	"github.com/zue-log/zue/storage/internal/layout"
)

// ErrTruncated is wrapped by the error of an Iterator if records that it has returned were truncated from the end of
// the log.
var ErrTruncated = errors.New("records that the iterator returned were truncated")

var errIteratorClosed = errors.New("iterator is closed")

// readAhead is the number of records that an iterator decodes at a time.
const readAhead = 32

// Iterator returns the records of a log in order, without those that were removed. [Log.Iterate] creates it:
//
//	for it.Next() {
//		use(it.Record())
//	}
//	err := it.Err()
//
// Next returns false at the end of the log, and true again when there are more records. Wait waits for them.
//
// The iterator verifies each entry once, before it returns the entry's first record: the checksums of the header and
// the body, and that the entry follows the one before it. It allocates only for records with headers. Until Close, it
// keeps its current segment open, and reads it to the end even if retention removes it from the log.
//
// An Iterator must not be used by several goroutines at a time. Any number of iterators may run concurrently, and they
// do not delay appends.
type Iterator struct {
	log *Log
	err error // once set, Next always returns false

	// buffer[:buffered] are the decoded records, and buffer[current] is the one that the caller has last received.
	current, buffered int
	buffer            [readAhead]Record
	// nextOffset is the offset after the records in buffer.
	nextOffset uint64

	truncationEpoch uint64   // Log.truncationEpoch when the fields below were set; a truncation changes it
	segment         *segment // the segment that is being read
	nextFilePos     int64    // file position of the next entry
	logPos          Position // after the current entry
	// returnedLogPos is the log position after the entry of the record that Next returned last, if hasReturned is true.
	returnedLogPos Position
	hasReturned    bool
	records        RecordReader // reads the rest of the current entry
	inEntry        bool         // the current entry may have more records
}

// Iterate returns an iterator whose first record is at offset from, which may be the end offset. The caller must close
// it.
//
// Errors: *OffsetError if from is before the first offset or after the end offset; ErrClosed.
func (l *Log) Iterate(from uint64) (*Iterator, error) {
	if l.closeCalled.Load() {
		return nil, ErrClosed
	}
	epoch := l.truncationEpoch.Load()
	if first, end := l.FirstOffset(), l.endOffset.Load(); from < first || from > end {
		return nil, &OffsetError{Offset: from, First: first, End: end}
	}
	return &Iterator{log: l, nextOffset: from, truncationEpoch: epoch}, nil
}

// Next moves to the next record and reports whether there is one. At the end of the log it returns false and Err
// returns nil; a later call may return true. After an error or Close, Next always returns false.
func (it *Iterator) Next() bool {
	if it.hasBufferedRecord() && !it.logWasTruncated() {
		it.current++
		return true
	}
	return it.advance()
}

// hasBufferedRecord reports whether the record after the current one is already decoded.
func (it *Iterator) hasBufferedRecord() bool { return it.current+1 < it.buffered }

// clearBuffer drops the decoded records.
func (it *Iterator) clearBuffer() { it.current, it.buffered = 0, 0 }

// logWasTruncated reports whether the log's end has been truncated since the iterator last validated its position.
func (it *Iterator) logWasTruncated() bool {
	return it.log.truncationEpoch.Load() != it.truncationEpoch
}

// atLogEnd reports whether the log has no visible record that is still to be decoded.
func (it *Iterator) atLogEnd() bool { return it.nextOffset >= it.log.endOffset.Load() }

// Record returns the current record, after Next has returned true. The slices of the record point into the mapped file,
// like those of [Log.Read], or into a buffer of the iterator if the batch is compressed. The record and its slices must
// not be modified, and are valid until the next call of Next or Close.
func (it *Iterator) Record() *Record { return &it.buffer[it.current] }

// Offset returns the offset of the next record, at which another iterator can continue.
func (it *Iterator) Offset() uint64 {
	if it.current < it.buffered {
		return it.buffer[it.current].Offset + 1
	}
	return it.nextOffset
}

// Err returns the reason why Next returned false. It is nil at the end of the log. Otherwise it is or wraps
//   - *CorruptionError: the next entry is damaged,
//   - *OffsetError: the next record was removed from the start of the log, or it was truncated from the end of the log,
//   - ErrTruncated: a record that the iterator has returned was truncated from the end of the log,
//   - *FaultError,
//   - ErrClosed: the log was closed.
func (it *Iterator) Err() error { return it.err }

// Wait waits until Next would return a record or fail, and returns nil then. It returns ErrClosed if the log is closed,
// and the error of ctx if ctx is done first.
func (it *Iterator) Wait(ctx context.Context) error {
	l := it.log
	if it.err != nil {
		return it.err
	}
	if it.hasBufferedRecord() {
		return nil
	}
	err := l.readerWakeup.wait(ctx, func() bool {
		return !it.atLogEnd() || l.closeCalled.Load() || it.logWasTruncated()
	})
	if err == nil && l.closeCalled.Load() {
		err = ErrClosed
	}
	return err
}

// Close releases the segment that the iterator reads. Further calls do nothing.
func (it *Iterator) Close() {
	it.releaseSegment()
	if it.err == nil {
		it.err = errIteratorClosed
	}
	it.nextOffset = it.Offset()
	it.clearBuffer()
	it.records = RecordReader{}
}

// releaseSegment releases the segment that the iterator is reading.
func (it *Iterator) releaseSegment() {
	Lease{it.segment}.Release()
	it.segment, it.inEntry = nil, false
}

// advance is the slow path of Next: it refills the buffer of decoded records, and reports whether there is a record. It
// is called when the buffer is used up, or when the end of the log was truncated.
func (it *Iterator) advance() bool {
	if it.err != nil {
		return false
	}
	if it.buffered > 0 {
		it.nextOffset = it.buffer[it.current].Offset + 1
		if it.current+1 == it.buffered && !it.inEntry {
			// The entry is finished. Skip any offsets at its end that have no record.
			it.nextOffset = it.logPos.Offset
		}
		// Remember the entry, to check after a truncation that it is still in the log.
		it.returnedLogPos, it.hasReturned = it.logPos, true
		it.clearBuffer()
	}
	for {
		var err error
		if !it.logWasTruncated() {
			err = it.fill()
		}
		if it.logWasTruncated() {
			// The truncation may have happened while fill was reading, so its result cannot be used.
			if err = it.resumeAfterTruncation(); err == nil {
				continue
			}
		}
		if err != nil {
			it.log.reportDamage(err)
			it.err = fmt.Errorf("iterate from offset %d: %w", it.nextOffset, err)
			it.clearBuffer()
			it.releaseSegment()
			return false
		}
		return it.buffered > 0
	}
}

// fill decodes the next records, all from one entry, into the buffer it.buffer, and sets it.buffered to their number.
// At the end of the log it decodes none.
func (it *Iterator) fill() error {
	for it.buffered == 0 {
		if it.log.closeCalled.Load() {
			return ErrClosed
		}
		// Read the end offset first. The list of segments, which enterSegment reads later, then covers that offset.
		if !it.inEntry && it.atLogEnd() {
			return nil
		}
		if it.segment != nil {
			segmentEnded, err := it.read()
			// A failed read may succeed if a repair or compaction has replaced the segment in the meantime.
			if err != nil && !it.switchToReplacement() {
				return err
			}
			if !segmentEnded {
				continue
			}
			if it.segment.cleaned { // skip any offsets that the cleaner has removed from the segment's end
				it.logPos = it.segment.endLogPos
				it.nextOffset = max(it.nextOffset, it.logPos.Offset)
			}
			if it.atLogEnd() {
				return nil
			}
		}
		if err := it.enterSegment(); err != nil {
			return err
		}
	}
	return nil
}

// switchToReplacement is called after a read error. If a repair or compaction has replaced the iterator's segment, it
// releases that segment and returns true, because the read may succeed in the replacement.
func (it *Iterator) switchToReplacement() bool {
	if it.inEntry {
		return false // the checksums of this entry were right, so a copy of it has the same records
	}
	// A repaired copy has its entries at the same file positions, so the iterator can continue where it is.
	if repaired := it.log.replacementOf(it.segment); repaired != nil {
		it.releaseSegment()
		it.segment = repaired
		return true
	}
	current := segmentByOffset(*it.log.segments.Load(), it.nextOffset)
	compacted := current != nil && current != it.segment && current.cleaned
	if compacted {
		it.releaseSegment() // the next read looks up its offset anew
	}
	return compacted
}

// read decodes records into it.buffer, from the current entry or else from the next entry of the segment that has
// records. ended is true if the segment has no more entries.
func (it *Iterator) read() (ended bool, err error) {
	defer catchMmapFault(it.segment.path, &err, debug.SetPanicOnFault(true))
	for {
		if it.inEntry {
			if err := it.decode(); err != nil || it.buffered > 0 {
				return false, err
			}
		}
		end := it.segment.endFilePos.Load()
		if it.nextFilePos >= end {
			return true, nil
		}
		h, body, err := layout.ParseEntry(it.segment.data[it.nextFilePos:end], it.segment.seed)
		if err == nil {
			err = h.CheckContinues(it.logPos, it.segment.cleaned)
		}
		if err == nil {
			err = it.beginEntry(&h, body)
		}
		if err != nil {
			return false, it.segment.corruptionAt(it.nextFilePos, it.logPos.Index+1, it.logPos.Offset, err)
		}
	}
}

// beginEntry starts reading the records of the verified entry at it.nextFilePos, and moves the iterator's positions
// past that entry. A control entry has no records, and is only skipped.
func (it *Iterator) beginEntry(h *layout.EntryHeader, body []byte) error {
	if h.Kind != layout.KindControl {
		if err := it.records.start(Kind(h.Kind), h.Offset, body, it.nextOffset); err != nil {
			return err
		}
		it.inEntry = true
	}
	it.logPos = h.LogPosAfter()
	it.nextFilePos += layout.EntrySize(h.BodyLen)
	return nil
}

// decode fills the buffer it.buffer with records of the current entry, starting at it.nextOffset. After the entry's
// last record, it clears it.inEntry.
func (it *Iterator) decode() error {
	for it.buffered < readAhead {
		rec := &it.buffer[it.buffered]
		ok, err := it.records.batch.Next(rec)
		if !ok && err == nil {
			// This batch has ended. If records of it are buffered, return them before opening the entry's next batch.
			if it.buffered > 0 && it.records.hasMoreBatches() {
				break // the next batch could overwrite the memory that they point to
			}
			if ok, err = it.records.nextBatch(it.nextOffset); ok && err == nil {
				continue
			}
		}
		if err != nil {
			if it.buffered > 0 {
				return nil // return these records first; the next call returns the error
			}
			return it.segment.corruptionAt(it.nextFilePos, it.logPos.Index, it.nextOffset, err)
		}
		if !ok {
			it.inEntry = false
			it.nextOffset = it.logPos.Offset
			return nil
		}
		if rec.Offset >= it.nextOffset {
			it.buffered++
		}
	}
	it.nextOffset = it.buffer[it.buffered-1].Offset + 1
	return nil
}

// enterSegment moves the iterator to the segment that holds it.nextOffset, which must be before the end offset. If the
// iterator has just finished the previous segment, it starts at the first entry. Otherwise it seeks to the record.
func (it *Iterator) enterSegment() error {
	s, err := it.log.acquireByOffset(it.nextOffset)
	if err != nil {
		return err
	}
	previous := it.segment
	defer Lease{previous}.Release()
	it.segment, it.inEntry = s, false
	switch {
	case s == previous:
		// The segment has ended, although it should contain the record.
		return s.corruptionAt(it.nextFilePos, it.logPos.Index+1, it.logPos.Offset, layout.ErrShortEntry)
	case previous == nil || s.cleaned:
		// This is the iterator's first segment, or the cleaner may have removed entries from it. Search for the record.
		return it.seek()
	case s.startLogPos.Offset == it.logPos.Offset && s.startLogPos.Index >= it.logPos.Index:
		// s continues where the old segment ended. Any segments between the two have no records.
		it.logPos, it.nextFilePos = s.startLogPos, layout.SegmentHeaderSize
	case s.startLogPos != previous.startLogPos:
		// s does not follow previous. That is valid only if s is its repaired copy, where the iterator keeps its
		// position.
		return s.corruptionAt(0, s.startLogPos.Index+1, s.startLogPos.Offset, layout.ErrOutOfSequence)
	}
	return nil
}

// seek moves to the record at offset it.nextOffset. If cleaning has removed that record, seek moves to the next one, or
// to the end of the segment.
func (it *Iterator) seek() (err error) {
	s := it.segment
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	e, err := s.entryWith(it.nextOffset, s.endFilePos.Load())
	it.nextFilePos = e.filePos
	if errors.Is(err, ErrNoRecord) {
		// The segment has no more records, so e.filePos is its end.
		it.logPos = s.startLogPos
		return nil
	}
	if err != nil {
		return err
	}
	// The sparse index may have located a nearby record inside the batch, at byte e.recordBodyPos. Skip the records
	// before it.
	if err = it.beginEntry(&e.header, e.body); err == nil && e.recordBodyPos > 0 {
		err = it.records.batch.Seek(e.recordBodyPos)
	}
	if err != nil {
		return s.corruptionAt(e.filePos, e.header.Index, it.nextOffset, err)
	}
	return nil
}

// resumeAfterTruncation is called when the log's end has been truncated. It returns ErrTruncated if that has removed a
// record that the iterator has already returned. It drops the iterator's segment and buffered records, so that the next
// read looks them up again.
func (it *Iterator) resumeAfterTruncation() error {
	l := it.log
	it.releaseSegment()
	it.clearBuffer()
	// Remember which truncation was checked. readConsistent repeats the check if another one runs concurrently.
	_, err := l.readConsistent(func() (*segment, error) {
		it.truncationEpoch = l.truncationEpoch.Load()
		return nil, it.checkNotTruncated()
	})
	return err
}

// checkNotTruncated is called after a truncation of the log. It returns ErrTruncated if a record that the iterator has
// returned was truncated. If the iterator has returned none yet, its starting offset must still be in the log.
func (it *Iterator) checkNotTruncated() error {
	l := it.log
	if !it.hasReturned {
		if first, end := l.FirstOffset(), l.endOffset.Load(); it.nextOffset < first || it.nextOffset > end {
			return &OffsetError{Offset: it.nextOffset, First: first, End: end}
		}
		return nil
	}
	current, err := l.PositionAfter(it.returnedLogPos.Index)
	var missing *IndexError
	switch {
	case errors.As(err, &missing) && it.returnedLogPos.Index < missing.First:
		return nil // also removed from the start of the log; fill will find out whether it.nextOffset is still there
	case missing != nil || err == nil && current != it.returnedLogPos:
		// The last returned entry is gone, or another entry now has its index.
		return ErrTruncated
	}
	return err
}
