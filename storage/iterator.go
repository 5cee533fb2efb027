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

	// ahead[:n] are the decoded records, ahead[at] is the current one.
	at, n int
	ahead [readAhead]Record
	// next is the offset after the records in ahead.
	next uint64

	epoch  uint64 // Log.epoch when the fields below were set
	s      *segment
	pos    int64    // file position in s of the next entry
	logPos Position // after the current entry
	// last is the log position after the entry of the record that Next returned last, if returned is true.
	last     Position
	returned bool
	records  RecordReader // reads the rest of the current entry
	open     bool         // the current entry may have more records
}

// Iterate returns an iterator whose first record is at offset from, which may be the end offset. The caller must close
// it.
//
// Errors: *OffsetError if from is before the first offset or after the end offset; ErrClosed.
func (l *Log) Iterate(from uint64) (*Iterator, error) {
	if l.done.Load() {
		return nil, ErrClosed
	}
	epoch := l.epoch.Load()
	if first, end := l.FirstOffset(), l.end.Load(); from < first || from > end {
		return nil, &OffsetError{Offset: from, First: first, End: end}
	}
	return &Iterator{log: l, next: from, epoch: epoch}, nil
}

// Next moves to the next record and reports whether there is one. At the end of the log it returns false and Err
// returns nil; a later call may return true. After an error or Close, Next always returns false.
func (it *Iterator) Next() bool {
	if it.at+1 < it.n && it.log.epoch.Load() == it.epoch {
		it.at++
		return true
	}
	return it.advance()
}

// Record returns the current record, after Next has returned true. The slices of the record point into the mapped file,
// like those of [Log.Read], or into a buffer of the iterator if the batch is compressed. The record and its slices must
// not be modified, and are valid until the next call of Next or Close.
func (it *Iterator) Record() *Record { return &it.ahead[it.at] }

// Offset returns the offset of the next record, at which another iterator can continue.
func (it *Iterator) Offset() uint64 {
	if it.at < it.n {
		return it.ahead[it.at].Offset + 1
	}
	return it.next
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
	if it.at+1 < it.n {
		return nil
	}
	err := l.grown.wait(ctx, func() bool {
		return l.end.Load() > it.next || l.done.Load() || l.epoch.Load() != it.epoch
	})
	if err == nil && l.done.Load() {
		err = ErrClosed
	}
	return err
}

// Close releases the segment that the iterator reads. Further calls do nothing.
func (it *Iterator) Close() {
	it.leave()
	if it.err == nil {
		it.err = errIteratorClosed
	}
	it.next = it.Offset()
	it.at, it.n, it.records = 0, 0, RecordReader{}
}

// leave releases the segment that the iterator is reading.
func (it *Iterator) leave() {
	Lease{it.s}.Release()
	it.s, it.open = nil, false
}

// advance implements Next if no decoded record is left, or if the end of the log was truncated.
func (it *Iterator) advance() bool {
	if it.err != nil {
		return false
	}
	if it.n > 0 { // then ahead[at] was returned
		it.next = it.ahead[it.at].Offset + 1
		if it.at+1 == it.n && !it.open {
			it.next = it.logPos.Offset
		}
		it.last, it.returned = it.logPos, true
		it.at, it.n = 0, 0
	}
	for {
		var err error
		if it.log.epoch.Load() == it.epoch {
			err = it.fill()
		}
		if it.log.epoch.Load() != it.epoch {
			// The truncation may have happened while fill was reading, so its result cannot be used.
			if err = it.resume(); err == nil {
				continue
			}
		}
		if err != nil {
			it.log.reportDamage(err)
			it.err = fmt.Errorf("iterate from offset %d: %w", it.next, err)
			it.at, it.n = 0, 0
			it.leave()
			return false
		}
		return it.n > 0
	}
}

// fill decodes the next records, all from one entry, into the buffer it.ahead. At the end of the log it decodes none.
func (it *Iterator) fill() error {
	for it.n == 0 {
		if it.log.done.Load() {
			return ErrClosed
		}
		// Load end before segments, so that the segments hold all records before end.
		if !it.open && it.next >= it.log.end.Load() {
			return nil
		}
		ended, err := it.s == nil, error(nil)
		if !ended {
			if ended, err = it.read(); err != nil && it.switchToReplacement() {
				continue
			}
			if ended && it.s.cleaned { // nothing is left between the last entry and the end of the segment
				it.logPos, it.next = it.s.last, max(it.next, it.s.last.Offset)
			}
			if ended && it.next >= it.log.end.Load() {
				return nil
			}
		}
		if ended && err == nil {
			err = it.enter()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// switchToReplacement is called after a read error. If a repair or cleaning has replaced the iterator's segment, it
// leaves that segment and returns true, because the read may succeed in the replacement.
func (it *Iterator) switchToReplacement() bool {
	if it.open {
		return false // the checksums of this entry were right, so a copy of it has the same records
	}
	s := it.log.copyOf(it.s)
	if s == nil {
		// If a cleaned segment has replaced it, fill looks up the next record there.
		if now := segmentByOffset(*it.log.segments.Load(), it.next); now == nil || now == it.s || !now.cleaned {
			return false
		}
	}
	it.leave()
	it.s = s
	return true
}

// read decodes records into it.ahead, from the current entry or else from the next entry of the segment that has
// records. ended is true if the segment has no more entries.
func (it *Iterator) read() (ended bool, err error) {
	defer catchFault(it.s.path, &err, debug.SetPanicOnFault(true))
	for {
		if it.open {
			if err := it.decode(); err != nil || it.n > 0 {
				return false, err
			}
		}
		end := it.s.end.Load()
		if it.pos >= end {
			return true, nil
		}
		h, body, err := layout.ParseEntry(it.s.b[it.pos:end], it.s.seed)
		if err == nil {
			err = h.Continues(it.logPos, it.s.cleaned)
		}
		if err == nil {
			err = it.begin(&h, body)
		}
		if err != nil {
			return false, it.s.corrupt(it.pos, it.logPos.Index+1, it.logPos.Offset, err)
		}
	}
}

// begin makes the verified entry at it.pos the current one.
func (it *Iterator) begin(h *layout.EntryHeader, body []byte) error {
	if h.Kind != layout.KindControl {
		if err := it.records.start(Kind(h.Kind), h.Offset, body, it.next); err != nil {
			return err
		}
		it.open = true
	}
	it.logPos = h.After()
	it.pos += layout.EntrySize(h.BodyLen)
	return nil
}

// decode decodes records of the current entry into ahead, from offset it.next on. It sets open to false after the last
// one.
func (it *Iterator) decode() error {
	for it.n < readAhead {
		rec := &it.ahead[it.n]
		ok, err := it.records.batch.Next(rec)
		if !ok && err == nil {
			if it.n > 0 && it.records.more() {
				break // the next batch may use the buffer of this one
			}
			if ok, err = it.records.nextBatch(it.next); ok && err == nil {
				continue
			}
		}
		if err != nil {
			if it.n > 0 {
				return nil // return these records first; the next call returns the error
			}
			return it.s.corrupt(it.pos, it.logPos.Index, it.next, err)
		}
		if !ok {
			it.open = false
			it.next = it.logPos.Offset
			return nil
		}
		if rec.Offset >= it.next {
			it.n++
		}
	}
	it.next = it.ahead[it.n-1].Offset + 1
	return nil
}

// enter moves to the segment that holds the record at it.next, which must be before the end offset. If the iterator
// comes from the segment before, it continues with the first entry, otherwise with the entry of the record.
func (it *Iterator) enter() error {
	s, err := it.log.acquireByOffset(it.next)
	if err != nil {
		return err
	}
	old := it.s
	defer Lease{old}.Release()
	it.s, it.open = s, false
	switch {
	case s == old:
		return s.corrupt(it.pos, it.logPos.Index+1, it.logPos.Offset, layout.ErrShortEntry)
	case old == nil || s.cleaned:
		return it.seek()
	case s.before.Offset == it.logPos.Offset && s.before.Index >= it.logPos.Index:
		// Segments between the two have only control entries.
		it.logPos, it.pos = s.before, layout.SegmentHeaderSize
	case s.before != old.before: // otherwise s is a repaired copy of old
		return s.corrupt(0, s.before.Index+1, s.before.Offset, layout.ErrBreak)
	}
	return nil
}

// seek moves to the record at offset it.next. If cleaning has removed that record, seek moves to the next one, or to
// the end of the segment.
func (it *Iterator) seek() (err error) {
	s := it.s
	defer catchFault(s.path, &err, debug.SetPanicOnFault(true))
	e, err := s.entryWith(it.next, s.end.Load())
	it.pos = e.pos
	if errors.Is(err, ErrNoRecord) {
		it.logPos = s.before
		return nil
	}
	if err != nil {
		return err
	}
	if err = it.begin(&e.h, e.body); err == nil && e.record > 0 {
		err = it.records.batch.Seek(e.record)
	}
	if err != nil {
		return s.corrupt(e.pos, e.h.Index, it.next, err)
	}
	return nil
}

// resume checks after a truncation of the log's end whether the iterator can continue, and makes the next call of fill
// look up the segment again.
func (it *Iterator) resume() error {
	l := it.log
	it.leave()
	it.at, it.n = 0, 0
	_, err := l.readConsistent(func() (*segment, error) {
		it.epoch = l.epoch.Load()
		return nil, it.check()
	})
	return err
}

// check returns an error if a record that the iterator has returned is no longer in the log.
func (it *Iterator) check() error {
	l := it.log
	if first, end := l.FirstOffset(), l.end.Load(); !it.returned && (it.next < first || it.next > end) {
		return &OffsetError{Offset: it.next, First: first, End: end}
	}
	if !it.returned {
		return nil
	}
	p, err := l.PositionAfter(it.last.Index)
	var missing *IndexError
	switch {
	case errors.As(err, &missing) && it.last.Index < missing.First:
		return nil // also removed from the start of the log; fill will find out whether it.next is still there
	case missing != nil || err == nil && p != it.last:
		return ErrTruncated
	}
	return err
}
