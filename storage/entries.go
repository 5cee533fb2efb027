package storage

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"runtime/debug"
	"slices"
	"sort"

	"github.com/zue-log/zue/storage/internal/layout"
)

// ErrNoEntry means that the log has no entry with the requested index. It is wrapped by an *[IndexError].
var ErrNoEntry = errors.New("entry is not in the log")

// IndexError reports an entry that the log does not have.
type IndexError struct {
	Index uint64 // the index that was asked for
	First uint64 // the lowest index that can be read or will be appended: see [Log.CleanedEnd]
	Last  uint64 // index of the last entry written; First-1 if no entry can be read
}

// Error implements error.
func (e *IndexError) Error() string {
	if e.Last < e.First {
		return fmt.Sprintf("entry %d: the log has no entries yet (the next one is %d)", e.Index, e.First)
	}
	return fmt.Sprintf("entry %d is not in the log, which has %d to %d", e.Index, e.First, e.Last)
}

// Unwrap returns ErrNoEntry.
func (e *IndexError) Unwrap() error { return ErrNoEntry }

// ReadEntries appends the entries with the indexes [first, last] to dst. It stops early at the end of a segment, or
// before the bodies would exceed maxBytes together, but it always returns at least one entry. It also returns entries
// that are written but not yet visible to readers. The bodies point into the mapped file, must not be modified, and
// stay valid until the lease is released. See [Log.Read] for failures of the disk.
//
// ReadEntries verifies the checksums of each header and each body every time, and that each entry follows the one
// before it in dst. So a node that sends entries to another node notices damage before it sends them.
//
// If an entry after the first one is damaged, ReadEntries returns the entries before it. With an error, it returns dst
// unchanged and no lease. Errors: *IndexError if the log does not have the first entry; *CorruptionError if the first
// entry is damaged; *FaultError; ErrClosed.
func (l *Log) ReadEntries(dst []Entry, first, last uint64, maxBytes int) ([]Entry, Lease, error) {
	return readFrom(l, dst, first, func(s *segment) ([]Entry, error) {
		return collect(s, dst, first, last, maxBytes, verifiedEntry)
	})
}

// ReadEntry returns the entry with this index. [Log.ReadEntries] describes the body, the lease and the errors, and is
// faster for consecutive entries.
func (l *Log) ReadEntry(index uint64) (Entry, Lease, error) {
	var one [1]Entry
	entries, lease, err := l.ReadEntries(one[:0], index, index, 0)
	if err != nil {
		return Entry{}, Lease{}, err
	}
	return entries[0], lease, nil
}

// readFrom calls read with the segment that holds the entry firstIndex. It returns the result, and a lease that keeps
// the segment mapped. With an error, it returns dst and the zero Lease.
func readFrom[T any](l *Log, dst []T, firstIndex uint64, read func(s *segment) ([]T, error)) ([]T, Lease, error) {
	var out []T
	// readConsistent retries if the log is truncated meanwhile. pinAfterCleanedEnd fails for an entry in the old part
	// of the log that the cleaner has rewritten.
	s, err := l.readConsistent(func() (s *segment, err error) {
		if s, err = l.pinAfterCleanedEnd(firstIndex); err == nil {
			out, err = read(s)
		}
		return s, err
	})
	if err != nil {
		return dst, Lease{}, l.entryError(firstIndex, s, err)
	}
	return out, Lease{s}, nil
}

// Header is an entry as [Log.ReadHeaders] returns it: its Body omits the record batches.
type Header struct {
	Entry
	// BodyBytes is the length of the whole body.
	BodyBytes int
}

// ReadHeaders is like [Log.ReadEntries], but neither reads nor verifies record batches. A caller that must not wait for
// the disk can thus look at entries, and let another goroutine read the batches. Body depends on the kind of entry:
//   - KindData: nil.
//   - KindBatches: only the table that lists the batches. If the table is damaged, Body is nil, without an error.
//   - KindControl: the whole body.
//
// Each Body is a verified copy, so the caller has nothing to release. maxBytes counts the full size of the bodies.
//
// Errors: see ReadEntries.
func (l *Log) ReadHeaders(dst []Header, first, last uint64, maxBytes int) ([]Header, error) {
	out, lease, err := readFrom(l, dst, first, func(s *segment) ([]Header, error) {
		return collect(s, dst, first, last, maxBytes, withoutData)
	})
	lease.Release()
	return out, err
}

// SegmentStarts returns the log position at which each segment begins, oldest first. It omits the segments before
// [Log.CleanedEnd], where the part of the log that the cleaner has rewritten ends. The result may be empty.
//
// The cleaner works on whole segments, so these are the positions to which CleanedEnd can move. Raft's log begins at
// CleanedEnd, so replication has to remember the cluster's membership only for these positions.
func (l *Log) SegmentStarts() []Position {
	segments := *l.segments.Load()
	cleanedEnd := l.cleanedEnd.Load().Index
	starts := make([]Position, 0, len(segments))
	for _, s := range segments {
		if s.startLogPos.Index >= cleanedEnd {
			starts = append(starts, s.startLogPos)
		}
	}
	return starts
}

// NextSegmentStart returns the log position at which the first segment after the given entry index begins, or false if
// there is no such segment. It ignores the old segments before [Log.CleanedEnd], from which entries may have been
// removed. It uses a binary search, so it is cheaper than listing all starts with [Log.SegmentStarts].
func (l *Log) NextSegmentStart(index uint64) (Position, bool) {
	segments := *l.segments.Load()
	if i := searchSegments(segments, max(index, l.cleanedEnd.Load().Index)) + 1; i < len(segments) {
		return segments[i].startLogPos, true
	}
	return Position{}, false
}

// PositionAfter returns the log position after the entry with this index: the entry's index and term, the hash of the
// log up to it, and the next offset. It reads and verifies only the entry's header.
//
// The lowest valid index is that of [Log.CleanedEnd], because retention or compaction may have removed earlier entries.
// The highest is that of the last written entry, even if readers cannot see it yet.
//
// Errors: *IndexError if the log has no such entry; *CorruptionError; *FaultError; ErrClosed.
func (l *Log) PositionAfter(index uint64) (Position, error) {
	var p Position
	s, err := l.readConsistent(func() (s *segment, err error) {
		p, s, err = l.positionAfter(index)
		return s, err
	})
	if err != nil {
		return Position{}, l.entryError(index, s, err)
	}
	Lease{s}.Release() // drops the reference that kept the segment mapped during the read
	return p, nil
}

// positionAfter makes one attempt to find the log position after the entry with this index. s is the entry's segment,
// with a reference that keeps it mapped. The caller must release s if it is not nil.
func (l *Log) positionAfter(index uint64) (p Position, s *segment, err error) {
	s, err = l.pinAfterCleanedEnd(index)
	// cleanedEnd is the position after the old part of the log, in which retention or compaction has removed entries.
	// If that is the wanted position, it does not matter that the entry was not found.
	if cleanedEnd := l.cleanedEnd.Load(); cleanedEnd.Index == index && !errors.Is(err, ErrClosed) {
		return *cleanedEnd, s, nil
	}
	if err != nil {
		return Position{}, nil, err
	}
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	_, h, err := s.locateIndex(index, s.endFilePos.Load())
	return h.LogPosAfter(), s, err
}

// FindEntry returns the index of the entry that holds the record at offset. If this entry was removed (see
// [Log.Clean]), it returns that of the next one in the same segment, or the index after the segment. It verifies only
// the entry's header.
//
// Errors: *OffsetError if the log does not have the offset; *CorruptionError; *FaultError; ErrClosed.
func (l *Log) FindEntry(offset uint64) (index uint64, err error) {
	lease, err := l.readAt(offset, func(s *segment) (err error) {
		e, err := s.headerOf(offset)
		index = e.header.Index
		return err
	})
	lease.Release()
	return index, err
}

// errNotInSegment means that an entry cannot be looked up by its index. It is either beyond the log's end, or in the
// part that was deleted or rewritten (up to [Log.CleanedEnd]). Exported methods turn it into an *IndexError.
var errNotInSegment = errors.New("no such entry")

// entryError ends a failed read of the entry with this index: it releases s, which may be nil, reports any damage, and
// returns err with the index added.
func (l *Log) entryError(index uint64, s *segment, err error) error {
	Lease{s}.Release()
	l.reportDamage(err)
	if errors.Is(err, errNotInSegment) {
		first, last := l.indexRange()
		return &IndexError{Index: index, First: first, Last: last}
	}
	if s == nil {
		return err
	}
	return fmt.Errorf("read entry %d: %w", index, err)
}

// indexRange returns the indexes of the first and the last readable entry, for an error message. If there is none, last
// is first-1. If the last segment cannot be read, last is the index before that segment.
func (l *Log) indexRange() (first, last uint64) {
	segments := *l.segments.Load()
	// Only the entries after the cleaned (rewritten) segments can be read by index.
	first = l.cleanedEnd.Load().Index + 1
	if len(segments) == 0 || segments[len(segments)-1].cleaned {
		return first, first - 1
	}
	s := segments[len(segments)-1]
	last = max(s.startLogPos.Index, first-1)
	if s.pin() == nil {
		if h, err := s.lastHeader(); err == nil {
			last = h.Index
		}
		Lease{s}.Release()
		// The errors are ignored, because the caller is already reporting another one.
	}
	return first, last
}

// pinAfterCleanedEnd returns the segment that holds the entry with this index, with a reference that the caller must
// release. It returns errNotInSegment if the index is in the old part of the log, from which retention or compaction
// may have removed entries.
func (l *Log) pinAfterCleanedEnd(index uint64) (*segment, error) {
	s, err := l.pinByIndex(index)
	if !errors.Is(err, ErrClosed) && index <= l.cleanedEnd.Load().Index {
		Lease{s}.Release()
		return nil, errNotInSegment
	}
	return s, err
}

// pinByIndex returns the segment whose range includes the entry index, with a reference that the caller must release.
// If the segment has been cleaned, the entry itself may be missing.
func (l *Log) pinByIndex(index uint64) (*segment, error) {
	for {
		if l.closeCalled.Load() {
			return nil, ErrClosed
		}
		s := segmentByIndex(*l.segments.Load(), index)
		if s == nil {
			return nil, errNotInSegment
		}
		// After errSegmentGone, the segment was just removed or replaced, so look it up again.
		if err := s.pin(); err == nil {
			return s, nil
		} else if !errors.Is(err, errSegmentGone) {
			return nil, err
		}
	}
}

// segmentByIndex returns the only segment that can hold the entry with this index, or nil if the index is before all
// segments.
func segmentByIndex(segments []*segment, index uint64) *segment {
	if i := searchSegments(segments, index); i >= 0 {
		return segments[i]
	}
	return nil
}

// searchSegments returns i such that segments[i] is the only segment that can hold the entry with this index, or -1 if
// the index is before all segments.
func searchSegments(segments []*segment, index uint64) int {
	return sort.Search(len(segments), func(i int) bool { return segments[i].startLogPos.Index >= index }) - 1
}

// collect implements ReadEntries and ReadHeaders within one segment. It passes each entry with an index in [first,
// last] to convert, and appends the results to dst. It stops before the bodies would exceed maxBytes, but always takes
// the first entry. Damage is an error only in the first entry; later damage just ends the result.
func collect[T any](
	s *segment, dst []T, first, last uint64, maxBytes int, convert func(h layout.EntryHeader, body []byte) (T, error),
) (out []T, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	end := s.endFilePos.Load()
	pos, h, err := s.locateIndex(first, end)
	if err != nil {
		return dst, err
	}
	out = dst
	for total := int(h.BodyLen); ; total += int(h.BodyLen) {
		if h.Index > first && total > maxBytes {
			return out, nil
		}
		nextPos := pos + layout.EntrySize(h.BodyLen)
		var converted T
		if nextPos <= end {
			converted, err = convert(h, s.data[pos+layout.EntryHeaderSize:][:h.BodyLen:h.BodyLen])
		} else {
			err = layout.ErrShortEntry
		}
		if err != nil && h.Index == first {
			return dst, s.corruptionAt(pos, first, h.Offset, err)
		}
		if err != nil {
			return out, nil // a read that starts at this entry returns the error
		}
		out = append(out, converted)
		pos = nextPos
		previous := h.LogPosAfter()
		if previous.Index >= last || pos+layout.EntryHeaderSize > end {
			return out, nil
		}
		if h, err = layout.ParseEntryHeader(s.data[pos:end], s.seed); err != nil || h.CheckFollows(previous) != nil {
			return out, nil
		}
	}
}

// verifiedEntry verifies the body of an entry whose header has been verified, and returns the entry.
func verifiedEntry(h layout.EntryHeader, body []byte) (Entry, error) {
	if err := layout.CheckBody(h.Kind, body, h.BodyCRC); err != nil {
		return Entry{}, err
	}
	return asEntry(&h, body), nil
}

// withoutData returns an entry without its record batches, for ReadHeaders. It verifies and copies only a batch table
// or the body of a control entry. h has been verified.
func withoutData(h layout.EntryHeader, body []byte) (Header, error) {
	switch h.Kind {
	case layout.KindData:
		return Header{asEntry(&h, nil), len(body)}, nil
	case layout.KindBatches:
		t, err := layout.ParseTable(body, h.BodyCRC)
		if err != nil {
			// Like a damaged batch, a damaged table is reported only when the whole entry is read.
			return Header{asEntry(&h, nil), len(body)}, nil
		}
		return Header{asEntry(&h, bytes.Clone(t)), len(body)}, nil
	}
	e, err := verifiedEntry(h, bytes.Clone(body))
	return Header{e, len(body)}, err
}

// headerOf finds the entry that holds the record at offset, or the next entry if cleaning has removed that one, and
// verifies only its header. If the segment has no such entry, only two fields of the result are set: e.filePos is where
// the segment's entries end, and e.header.Index is the segment's last index plus 1.
func (s *segment) headerOf(offset uint64) (e foundEntry, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	end := s.endFilePos.Load()
	e.filePos, _, err = s.locate(offset, end)
	if errors.Is(err, ErrNoRecord) {
		e.header.Index = s.endLogPos.Index + 1
		return e, nil
	}
	if err != nil {
		return e, err
	}
	if e.header, e.body, err = layout.SplitEntry(s.data[e.filePos:end], s.seed); err == nil {
		err = s.checkFoundEntry(&e.header, offset)
	}
	if err != nil {
		return e, s.corruptionAt(e.filePos, e.header.Index, offset, err)
	}
	return e, nil
}

// RecordKind returns the format of the newest entry with records: KindData (one batch, no partitions) or KindBatches
// (batches of any partitions). It returns 0 if there is none. It ignores segments that were damaged at Open.
func (l *Log) RecordKind() Kind {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.tail.lastRecordKind
}

// lastRecordKind returns the kind of the newest entry with records in segments, or 0 if there is none. It skips damaged
// segments.
func lastRecordKind(segments []*segment) (kind Kind, err error) {
	for _, s := range slices.Backward(segments) {
		if s.endLogPos.Offset == s.startLogPos.Offset {
			// The segment has no records.
			continue
		}
		if err = s.pin(); err == nil {
			kind, err = s.lastRecordKind()
			Lease{s}.Release()
		}
		if DamageIn(err) != nil {
			continue
		}
		if err != nil || kind != 0 {
			return kind, err
		}
	}
	return 0, nil
}

// lastRecordKind returns the kind of the segment's last entry with records, or 0 if there is none. No entry may be
// added meanwhile.
func (s *segment) lastRecordKind() (Kind, error) {
	if s.endLogPos.Offset == s.startLogPos.Offset {
		return 0, nil
	}
	if s.cleaned { // the log cleaner drops all metadata entries, so the very last entry has records
		h, err := s.lastHeader()
		return Kind(h.Kind), err
	}
	e, err := s.headerOf(s.endLogPos.Offset - 1)
	return Kind(e.header.Kind), err
}

// lastHeader returns the header of the segment's last entry, or the zero header if there is none.
func (s *segment) lastHeader() (last layout.EntryHeader, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	// Scan from the last indexed entry to the end, and remember the last header.
	_, _, err = s.seek(s.index.scanPosBefore(uint32(s.endFilePos.Load()-1)), func(_ int64, h *layout.EntryHeader) bool {
		last = *h
		return false
	})
	return last, err
}

// locateIndex returns the file position and the header of the entry with this index. It scans forward from the nearest
// entry in the sparse index, and verifies each header. It returns errNotInSegment if it reaches the file position
// endPos first.
func (s *segment) locateIndex(index uint64, endPos int64) (pos int64, h layout.EntryHeader, err error) {
	relativeIndex := index - s.startLogPos.Index - 1
	if relativeIndex > math.MaxUint32 {
		return 0, h, errNotInSegment
	}
	for pos = s.index.scanPosForIndex(uint32(relativeIndex)); pos < endPos; {
		if h, err = layout.ParseEntryHeader(s.data[pos:endPos], s.seed); err != nil {
			// An earlier entry is damaged. Skip it instead of failing: another replica may have to fetch the wanted
			// entry from here before it can help to repair the damage.
			if next, ok := s.skipDamage(pos, index-1); ok && next < endPos {
				pos = next
				continue
			}
		} else if h.Index > index {
			err = layout.ErrOutOfSequence // the indexes jump over the wanted one
		}
		if err != nil {
			return 0, h, s.corruptionAt(pos, index, h.Offset, err)
		}
		if h.Index == index {
			return pos, h, nil
		}
		pos += layout.EntrySize(h.BodyLen)
	}
	return 0, h, errNotInSegment
}

// BytesAfter returns the size of the entries after the one with this index, including their headers. If that entry is
// in a cleaned segment or cannot be read, its whole segment counts. The time grows with the number of later segments.
func (l *Log) BytesAfter(index uint64) (bytes int64) {
	for _, s := range slices.Backward(*l.segments.Load()) {
		bytes += s.endFilePos.Load() - layout.SegmentHeaderSize
		if s.startLogPos.Index <= index {
			return bytes - l.bytesUpTo(s, index)
		}
	}
	return bytes
}

// bytesUpTo returns the size of the entries of s up to the one with this index, or 0 if that is unknown.
func (l *Log) bytesUpTo(s *segment, index uint64) (bytes int64) {
	pinned, err := l.pinAfterCleanedEnd(index)
	if err != nil {
		return 0
	}
	defer Lease{pinned}.Release()
	defer catchMmapFault(pinned.path, &err, debug.SetPanicOnFault(true))
	pos, h, err := pinned.locateIndex(index, pinned.endFilePos.Load())
	if err != nil || pinned != s {
		return 0
	}
	return pos + layout.EntrySize(h.BodyLen) - layout.SegmentHeaderSize
}
