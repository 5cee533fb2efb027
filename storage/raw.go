package storage

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"runtime/debug"

	"github.com/zue-log/zue/storage/internal/layout"
)

// maxLoadAhead is the most bytes that a read of consecutive entries loads before it knows how many it needs.
const maxLoadAhead = 16 << 20

// RawEntries are entries as they are stored in a segment file. FORMAT.md describes their layout.
type RawEntries struct {
	// Bytes holds complete entries, each followed by its padding.
	Bytes []byte
	// Format is the version of the segment's format, or FormatCleaned.
	Format uint8
	// Seed is the seed in the segment's header. The checksums of the entries' headers include it.
	Seed uint32
	// NextOffset is the offset at which to continue. There are no records between the last entry in Bytes and
	// NextOffset.
	NextOffset uint64
}

// FormatCleaned is the value of RawEntries.Format for entries from a segment that [Log.Clean] has rewritten. Each entry
// is encoded as usual, but the indexes need not be consecutive: entries may be missing before, between and after them.
const FormatCleaned = 3

// Entries returns the entries without verifying them again. So r must come from a read of this process, whose lease is
// not released. The iteration accesses the mapped file, so it belongs inside [Lease.Access].
func (r RawEntries) Entries() iter.Seq[Entry] {
	return func(yield func(Entry) bool) {
		for rest := r.Bytes; len(rest) > 0; {
			h, body, next := splitVerified(rest)
			if !yield(asEntry(&h, body)) {
				return
			}
			rest = next
		}
	}
}

// ReadRaw returns entries of one segment in their on-disk encoding, which [RawEntries.Entries] decodes. It starts with
// the entry that holds the record at offset or, if [Log.Clean] has removed that entry, with the next one. It returns
// only records that are visible to readers and before the offset limit, which must be the first offset of an entry. The
// entries take up at most maxBytes, except that the first one is always returned. Each call verifies their checksums.
// The bytes point into the mapped file, and stay valid until the lease is released.
//
// If offset is the end offset, or at least limit, ReadRaw returns no entries, and the lease need not be released. The
// same holds if all entries from offset to limit were removed; then RawEntries.NextOffset is limit, or the end offset
// if that is lower. If an entry after the first one is damaged, ReadRaw returns the entries before it.
//
// Errors: *OffsetError if offset is before the first or after the end offset; *CorruptionError if the first entry is
// damaged; *FaultError; ErrClosed.
func (l *Log) ReadRaw(offset, limit uint64, maxBytes int) (RawEntries, Lease, error) {
	var raw RawEntries
	s, err := l.readConsistent(func() (*segment, error) {
		end := l.endOffset.Load()
		raw = RawEntries{NextOffset: offset}
		// A valid offset at the end of the log, or at the limit, gives an empty result and no error.
		if offset >= min(end, limit) && offset <= end && offset >= l.FirstOffset() && !l.closeCalled.Load() {
			return nil, nil
		}
		// Skip segments in which all remaining entries were removed.
		for {
			s, err := l.acquireByOffset(raw.NextOffset)
			if err == nil {
				raw, err = s.raw(raw.NextOffset, min(end, limit), maxBytes, l.disk)
			}
			if len(raw.Bytes) > 0 {
				l.readAhead(s)
			}
			if err != nil || len(raw.Bytes) > 0 {
				return s, err
			}
			Lease{s}.Release()
			if raw.NextOffset >= min(end, limit) {
				return nil, nil
			}
		}
	})
	if err != nil {
		return RawEntries{}, Lease{}, l.readError(offset, s, err)
	}
	return raw, Lease{s}, nil
}

// raw implements [Log.ReadRaw] for one segment. It returns encoded entries, from the one that holds offset up to
// endOffset or maxBytes. If compaction or retention has removed these entries, the result is empty, and its NextOffset
// says where to continue.
func (s *segment) raw(offset, endOffset uint64, maxBytes int, disk *diskReads) (raw RawEntries, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	endPos := s.endFilePos.Load()
	s.loadFrom(offset, maxBytes, disk)
	pos, _, err := s.locate(offset, endPos)
	if errors.Is(err, ErrNoRecord) {
		return RawEntries{NextOffset: min(s.endLogPos.Offset, endOffset)}, nil
	}
	if err != nil {
		return raw, err
	}
	h, _, err := layout.ParseEntry(s.data[pos:endPos], s.seed)
	if err == nil {
		err = s.checkFoundEntry(&h, offset)
	}
	if err != nil {
		return raw, s.corruptionAt(pos, h.Index, offset, err)
	}
	if h.Offset >= endOffset {
		return RawEntries{NextOffset: endOffset}, nil
	}
	// The first entry is always returned. Add the following ones while they are within the limits.
	resultEnd := pos + layout.EntrySize(h.BodyLen)
	for resultEnd+layout.EntryHeaderSize <= endPos {
		bodyLen, firstOffset, offsetCount := layout.PeekEntryHeader(s.data[resultEnd:])
		beyondEndOffset := firstOffset >= endOffset || uint64(offsetCount) > endOffset-firstOffset
		bytesWithEntry := resultEnd + layout.EntrySize(bodyLen) - pos
		if beyondEndOffset || bytesWithEntry > int64(maxBytes) {
			break
		}
		next, _, err := layout.ParseEntry(s.data[resultEnd:endPos], s.seed)
		if err != nil || next.CheckContinues(h.LogPosAfter(), s.cleaned) != nil {
			break // a read that starts at this entry returns the error
		}
		h = next
		resultEnd += layout.EntrySize(next.BodyLen)
	}
	raw = RawEntries{Bytes: s.data[pos:resultEnd:resultEnd], Format: layout.Version, Seed: s.storedSeed}
	raw.NextOffset = h.LogPosAfter().Offset
	if s.cleaned {
		raw.Format = FormatCleaned
		if resultEnd == endPos {
			// No entry is left in the segment, so skip any removed offsets at its end.
			raw.NextOffset = min(s.endLogPos.Offset, endOffset)
		}
	}
	return raw, nil
}

// loadFrom brings about n bytes of s into memory for a read at offset. It starts at the nearest entry that the sparse
// index has at or before offset.
func (s *segment) loadFrom(offset uint64, n int, disk *diskReads) {
	_, p := s.index.pointForOffset(uint32(offset - s.startLogPos.Offset))
	pages := disk.loader(s.mapping, &s.cachedPages, s.endFilePos.Load())
	pages.load(int64(p.EntryFilePos), int64(min(n, maxLoadAhead)))
}

// WaitFor waits until the end offset is greater than offset. Otherwise it returns the error of ctx, or ErrClosed.
func (l *Log) WaitFor(ctx context.Context, offset uint64) error {
	err := l.readerWakeup.wait(ctx, func() bool { return l.endOffset.Load() > offset || l.closeCalled.Load() })
	if err == nil && l.closeCalled.Load() {
		return ErrClosed
	}
	return err
}

// entryReader decodes the entries that [Log.ReadStored] has returned, possibly on another machine. For each entry, it
// verifies the checksums of the header and the body, and that the entry follows the one before it. Entries of a cleaned
// segment need only have ascending offsets.
type entryReader struct {
	unread    []byte
	seed      layout.Seed
	allowGaps bool     // entries may be missing, because they come from a cleaned segment
	last      Position // after the previous entry
	hasLast   bool     // last is set
}

// newEntryReader returns a reader of raw. The error wraps ErrVersion if this library does not know the format.
func newEntryReader(raw RawEntries) (*entryReader, error) {
	if len(raw.Bytes) > 0 && raw.Format != layout.Version && raw.Format != FormatCleaned {
		return nil, fmt.Errorf("%w: the entries have format %d, but this library reads format %d",
			ErrVersion, raw.Format, layout.Version)
	}
	return &entryReader{unread: raw.Bytes, seed: layout.NewSeed(raw.Seed), allowGaps: raw.Format == FormatCleaned}, nil
}

// Next returns the next entry, or false after the last one. The entry's body points into the bytes that the reader was
// given. An error wraps ErrCorrupt, and all later calls return it, too.
func (r *entryReader) Next() (Entry, bool, error) {
	if len(r.unread) == 0 {
		return Entry{}, false, nil
	}
	h, body, err := layout.ParseEntry(r.unread, r.seed)
	if err == nil && r.hasLast {
		// The entry must follow the previous one. With r.allowGaps, removed entries may be missing between them.
		err = h.CheckContinues(r.last, r.allowGaps)
	}
	if err == nil && layout.EntrySize(h.BodyLen) > int64(len(r.unread)) {
		err = layout.ErrShortEntry
	}
	if err != nil {
		return Entry{}, false, fmt.Errorf("entry after index %d, offset %d: %w: %w",
			r.last.Index, r.last.Offset, ErrCorrupt, err)
	}
	r.unread = r.unread[layout.EntrySize(h.BodyLen):]
	r.last, r.hasLast = h.LogPosAfter(), true
	return asEntry(&h, body), true, nil
}
