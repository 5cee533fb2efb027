package storage

import (
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"sort"
	"sync/atomic"
	"weak"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// Lease is a reference to a memory-mapped segment. It keeps the slices that a read has returned valid until Release is
// called. The zero Lease holds nothing.
type Lease struct{ s *segment }

// Release ends the lease. The slices that came with it must not be accessed any more. Each successful read needs
// exactly one call of Release.
func (l Lease) Release() {
	if l.s != nil {
		// The error can be ignored: the log has synced the file's bytes.
		_ = l.s.release()
	}
}

// Append appends b, a slice that came with the lease, to dst. It returns a *FaultError if the disk fails to deliver the
// mapped bytes. (If the caller accessed them itself, the process would end with a signal.)
func (l Lease) Append(dst, b []byte) (out []byte, err error) {
	if l.s == nil {
		return append(dst, b...), nil
	}
	out = dst
	defer catchMmapFault(l.s.path, &err, debug.SetPanicOnFault(true))
	return append(dst, b...), nil
}

// Access calls read, which accesses slices that came with the lease, and returns its error. If the disk fails to
// deliver the mapped bytes, read is interrupted as by a panic, and Access returns a *FaultError.
func (l Lease) Access(read func() error) (err error) {
	if l.s != nil {
		defer catchMmapFault(l.s.path, &err, debug.SetPanicOnFault(true))
	}
	return read()
}

// Read returns the record at offset. Its Key, Value and Headers must not be modified. They stay valid until the lease
// is released, even after Close, and even if the record is removed from the log. They point into the mapped file, or to
// the heap if the batch is compressed.
//
// Read verifies the checksums of the entry's header and body. It verifies bodies of 4 KiB and more only once, at the
// first read after Open. It allocates only for records with headers, and for a compressed batch other than the last one
// read.
//
// The operating system reads mapped bytes from the disk when they are first accessed. If the disk fails then, or
// another program has truncated the file, the methods of this package return a *FaultError. But if the caller accesses
// the slices, the process ends with a signal, except inside [Lease.Access]. (A system call that gets such a slice
// fails with EFAULT.) [Log.ReadInto] avoids this risk by copying.
//
// Errors: *OffsetError if the log does not have the offset; ErrNoRecord if the record was removed; *CorruptionError if
// the record's entry is damaged; *FaultError; ErrClosed.
func (l *Log) Read(offset uint64) (Record, Lease, error) {
	var rec Record
	lease, err := l.readAt(offset, func(s *segment) error { return s.read(offset, &l.decompressed, &rec) })
	if err != nil {
		return Record{}, Lease{}, err
	}
	return rec, lease, nil
}

// ReadInto is like [Log.Read], but appends the record's key, value and headers to dst. The slices of the record point
// to these copies, so there is no lease. ReadInto returns the extended dst, or dst unchanged with an error.
func (l *Log) ReadInto(offset uint64, dst []byte) (Record, []byte, error) {
	var rec Record
	out := dst
	lease, err := l.readAt(offset, func(s *segment) (err error) {
		defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
		if err := s.read(offset, &l.decompressed, &rec); err != nil {
			return err
		}
		out = copyRecord(&rec, dst)
		return nil
	})
	lease.Release()
	if err != nil {
		return Record{}, dst, err
	}
	return rec, out, nil
}

// errSegmentGone says that a segment was removed or replaced before a read could acquire it.
var errSegmentGone = errors.New("the segment is gone")

// readConsistent runs a lock-free read, and retries it if TruncateSuffix or Reset ran concurrently, because read may
// then have seen a mix of the old and the new log. It also retries if a segment was removed under the read
// (errSegmentGone). read returns the segment that it holds, or nil. The caller must release the segment of the last
// attempt.
func (l *Log) readConsistent(read func() (*segment, error)) (*segment, error) {
	for {
		epoch := l.truncationEpoch.Load()
		s, err := read()
		if l.truncationEpoch.Load() == epoch && !errors.Is(err, errSegmentGone) {
			return s, err
		}
		Lease{s}.Release()
	}
}

// readAt calls read with the segment that holds the record at offset, and retries after a concurrent truncation. It
// returns a lease on that segment, or the zero Lease with an error.
func (l *Log) readAt(offset uint64, read func(s *segment) error) (Lease, error) {
	s, err := l.readConsistent(func() (*segment, error) {
		s, err := l.acquireByOffset(offset)
		if err == nil {
			err = read(s)
		}
		return s, err
	})
	if err != nil {
		return Lease{}, l.readError(offset, s, err)
	}
	return Lease{s}, nil
}

// beginTruncation increments l.truncationEpoch, which works like a sequence lock: readers retry if it changes during
// their read. Call it after lowering the end offset, and before changing the segments.
func (l *Log) beginTruncation() { l.truncationEpoch.Add(1) }

// endTruncation makes the reads that overlapped a truncation retry, by changing l.truncationEpoch. It also wakes
// waiting readers. Call it once the segments no longer have the removed entries, and before the next append.
func (l *Log) endTruncation() {
	l.truncationEpoch.Add(1)
	l.readerWakeup.notify()
}

// readError ends a failed read of offset in s: it reports any damage, releases s, and adds the offset to err. If s is
// nil, it returns err unchanged.
func (l *Log) readError(offset uint64, s *segment, err error) error {
	if s == nil {
		return err
	}
	l.reportDamage(err)
	return errors.Join(fmt.Errorf("read offset %d: %w", offset, err), s.release())
}

// reportDamage does nothing unless err is a *CorruptionError. Then it counts the damage, stops trusting cached
// information about the segment, and calls Events.Corrupted.
func (l *Log) reportDamage(err error) {
	if damage, ok := errors.AsType[*CorruptionError](err); ok {
		l.stats.corruptions.Add(1)
		l.markSuspect(damage.Path)
		l.verifiedBatches.clear()
		if hook := l.opts.Events.Corrupted; hook != nil {
			hook(damage)
		}
	}
}

// acquireByOffset returns the segment that holds the record at offset. The caller must release it.
func (l *Log) acquireByOffset(offset uint64) (*segment, error) {
	for {
		if l.closeCalled.Load() {
			return nil, ErrClosed
		}
		// Load end before segments, so that segments holds all records before end.
		end := l.endOffset.Load()
		s := segmentByOffset(*l.segments.Load(), offset)
		if offset >= end || s == nil {
			return nil, &OffsetError{Offset: offset, First: l.FirstOffset(), End: end}
		}
		if err := s.acquire(); err == nil {
			return s, nil
		} else if !errors.Is(err, errSegmentGone) {
			return nil, err
		}
	}
}

// segmentByOffset returns the only segment that can hold the record at offset, or nil if offset is before all segments.
// If several segments start at the same offset, only the last of them can have records.
func segmentByOffset(segments []*segment, offset uint64) *segment {
	n := sort.Search(len(segments), func(i int) bool { return segments[i].startLogPos.Offset > offset })
	if n == 0 {
		return nil
	}
	return segments[n-1]
}

// replacementOf returns the segment that has replaced s after a repair or a truncation, so that a reader of s can
// continue there at the same file position. The caller must release it. The result is nil if there is no such segment,
// or if it cannot be mapped.
func (l *Log) replacementOf(s *segment) *segment {
	for {
		current := segmentByIndex(*l.segments.Load(), s.firstIndex())
		if current == nil || current == s || !sameOrRepairedCopy(current, s) || l.closeCalled.Load() {
			return nil
		}
		if err := current.pin(); err == nil {
			return current
		} else if !errors.Is(err, errSegmentGone) {
			return nil
		}
	}
}

// sameOrRepairedCopy reports whether two segments have their common entries at the same file positions. A repair or a
// truncation keeps a segment's checksum seed, whereas the log cleaner, which moves entries, chooses a new one.
func sameOrRepairedCopy(a, b *segment) bool {
	return a.startLogPos == b.startLogPos && a.storedSeed == b.storedSeed
}

// copyRecord makes rec's slices point to copies at the end of dst.
func copyRecord(rec *Record, dst []byte) []byte {
	n := len(rec.Key) + len(rec.Value)
	for i := range rec.Headers {
		n += len(rec.Headers[i].Key) + len(rec.Headers[i].Value)
	}
	dst = slices.Grow(dst, n)
	move := func(b []byte) []byte {
		if len(b) == 0 {
			return b[:0:0] // keeps null and empty apart
		}
		start := len(dst)
		dst = append(dst, b...)
		return dst[start:len(dst):len(dst)]
	}
	rec.Key, rec.Value = move(rec.Key), move(rec.Value)
	for i := range rec.Headers {
		h := &rec.Headers[i]
		h.Key, h.Value = move(h.Key), move(h.Value)
	}
	return dst
}

// read decodes the record at offset into rec. It returns ErrNoRecord if cleaning has removed the record, or if its
// batch was imported without it. Anywhere else, a missing record is corruption.
func (s *segment) read(offset uint64, z *decompressionCache, rec *Record) (err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	e, err := s.entryWith(offset, s.endFilePos.Load())
	if err != nil {
		return err
	}
	err = e.read(offset, z, rec)
	if err == nil || errors.Is(err, batch.ErrStub) {
		return err
	}
	if errors.Is(err, ErrNoRecord) {
		mayBeImported := Kind(e.header.Kind) == KindBatches
		if s.cleaned || mayBeImported {
			return ErrNoRecord
		}
		err = errors.New("the entry does not have the record")
	}
	return s.corruptionAt(e.filePos, e.header.Index, offset, err)
}

// foundEntry is the entry that a search for an offset has found in a segment.
type foundEntry struct {
	filePos       int64 // file position of the entry
	recordBodyPos int   // position in body from which to scan for the record; 0 stands for the first record
	header        layout.EntryHeader
	body          []byte
}

// entryWith returns the verified entry that holds the record at offset or, if that entry was removed, the next one. It
// searches up to the file position endPos, and returns ErrNoRecord if it finds none.
func (s *segment) entryWith(offset uint64, endPos int64) (e foundEntry, err error) {
	if e.filePos, e.recordBodyPos, err = s.locate(offset, endPos); err != nil {
		return e, err
	}
	if e.header, e.body, err = s.verifiedEntryAt(e.filePos, endPos); err == nil {
		err = s.checkFoundEntry(&e.header, offset)
	}
	if err != nil {
		return e, s.corruptionAt(e.filePos, e.header.Index, offset, err)
	}
	return e, nil
}

// read decodes the entry's record at offset into rec, or returns ErrNoRecord. It picks the batch that contains offset,
// decompresses it through the cache z if necessary, and scans it from the byte position e.recordBodyPos.
func (e *foundEntry) read(offset uint64, z *decompressionCache, rec *Record) error {
	body, first, err := batchWith(&e.header, e.body, offset)
	if err != nil {
		return err
	}
	r, err := z.reader(batchIDOf(&e.header, first), first, body, nil)
	if err != nil {
		return err
	}
	return findRecord(&r, e.recordBodyPos, offset, rec)
}

// findRecord decodes the record at offset into rec, or returns ErrNoRecord. position is the byte position in the batch
// at which the search starts; 0 stands for the first record.
func findRecord(r *batch.Reader, position int, offset uint64, rec *Record) error {
	if position > 0 {
		if err := r.Seek(position); err != nil {
			return err
		}
	}
	found, err := r.Find(offset, rec)
	if err == nil && !found {
		return ErrNoRecord
	}
	return err
}

// locate finds the record at offset with the sparse index. pos is the file position of the record's entry. recordPos is
// the position in the entry's body from which to scan for the record; 0 stands for the first record. If the entry was
// removed, locate returns the next one. If there is none before the file position endPos, it returns endPos and
// ErrNoRecord.
//
// For speed, locate skips from entry to entry without verifying their headers. The caller must therefore verify the
// resulting entry, and check its offsets.
func (s *segment) locate(offset uint64, endPos int64) (pos int64, recordPos int, err error) {
	relativeOffset := uint32(offset - s.startLogPos.Offset)
	nextPoint, point := s.index.pointForOffset(relativeOffset)
	pos = int64(point.EntryFilePos)
	// Try to compute the position, because scanning costs a cache miss at each step. If the index points around the
	// record are 4,000 bytes and 40 offsets apart, guess that each offset takes 100 bytes.
	if bytesPerOffset := s.index.guessBytesPerOffset(nextPoint, &point); bytesPerOffset > 0 {
		bytesAhead := int64(relativeOffset-point.RelativeOffset) * int64(bytesPerOffset)
		// The guess is right if the records between the points are known to have one size.
		if s.equalSizeRanges.has(nextPoint-1) && s.index.isPointIntact(nextPoint) {
			return pos, int(recordPosInBatch(&point)) + int(bytesAhead), nil
		}
		// It is also right if the wanted entry starts there, as with equally long entries of one record each.
		if s.isEntry(pos+bytesAhead, offset, endPos) {
			return pos + bytesAhead, 0, nil
		}
	}
	if s.cleaned {
		isRealPoint := nextPoint > 0
		return s.locateNext(offset, &point, isRealPoint, endPos)
	}
	for pos+layout.EntryHeaderSize <= endPos {
		bodyLen, firstOffset, offsetCount := layout.PeekEntryHeader(s.data[pos:])
		if offset < firstOffset {
			return 0, 0, s.corruptionAt(pos, unknownIndex, offset, layout.ErrOutOfSequence)
		}
		if offset-firstOffset < uint64(offsetCount) {
			if pos == int64(point.EntryFilePos) {
				recordPos = int(point.RecordBodyPos)
			}
			return pos, recordPos, nil
		}
		pos += layout.EntrySize(bodyLen)
	}
	return 0, 0, s.corruptionAt(pos, unknownIndex, offset, layout.ErrShortEntry)
}

// locateNext finds the entry that contains offset or, if the cleaner has removed that entry, the next one. It returns
// the entry's file position, and the position in its body from which to scan for the record.
//
// The search runs from point, an element of the sparse index at or before offset, to the file position endPos. If the
// index has no such element, point refers to the segment's first entry, and isRealPoint is false. Each entry header is
// verified, so that a damaged entry is not mistaken for a removed one.
func (s *segment) locateNext(
	offset uint64, point *layout.Point, isRealPoint bool, endPos int64,
) (pos int64, recordPos int, err error) {
	start := int64(point.EntryFilePos)
	for pos = start; pos < endPos; {
		h, err := layout.ParseEntryHeader(s.data[pos:endPos], s.seed)
		if err == nil && isRealPoint && pos == start && h.Offset > offset {
			// The index says that this entry starts at or before offset, but its header disagrees.
			err = layout.ErrOutOfSequence
		}
		if err != nil {
			return 0, 0, s.corruptionAt(pos, unknownIndex, offset, err)
		}
		if h.LogPosAfter().Offset > offset {
			if pos == start && h.Offset <= offset {
				// The index points to a record within this entry, so the records before that one can be skipped.
				recordPos = int(point.RecordBodyPos)
			}
			return pos, recordPos, nil
		}
		pos += layout.EntrySize(h.BodyLen)
	}
	return endPos, 0, ErrNoRecord
}

// checkFoundEntry checks that a search for offset has found a plausible entry, and returns ErrOutOfSequence if not. The
// entry h must contain the offset. In a cleaned segment, from which entries may be missing, it may also start after the
// offset.
func (s *segment) checkFoundEntry(h *layout.EntryHeader, offset uint64) error {
	if s.cleaned && h.Offset > offset {
		return nil
	}
	return h.CheckHasOffset(offset)
}

// isEntry checks a guess: it reports whether the entry with the record at offset starts at the file position pos. The
// segment's entries stop at the file position end. A record's value cannot imitate an entry header, because a header's
// checksum includes the segment's random seed.
func (s *segment) isEntry(pos int64, offset uint64, end int64) bool {
	if pos < 0 || pos%layout.EntryAlign != 0 || pos > end-layout.EntryHeaderSize {
		return false
	}
	h, err := layout.ParseEntryHeader(s.data[pos:], s.seed)
	return err == nil && h.CheckHasOffset(offset) == nil
}

// verifyOnceBytes is the minimum size, in bytes, of an entry body whose checksum is verified only once instead of at
// each read. Verifying a shorter body takes less than half a microsecond. A segment remembers its verified bodies with
// one bit for each block of this size, because at most one such entry can start in a block.
const verifyOnceBytes = 4096

// verifiedEntryAt returns the header and the body of the entry at file position pos, after verifying their checksums. A
// long body, of at least verifyOnceBytes bytes, is verified only the first time. At most one long entry can start in
// each block of that size, so s.verifiedBodies remembers the entry by the number of its block.
func (s *segment) verifiedEntryAt(pos, end int64) (h layout.EntryHeader, body []byte, err error) {
	if h, body, err = layout.SplitEntry(s.data[pos:end], s.seed); err != nil {
		return h, nil, err
	}
	block := int(pos / verifyOnceBytes)
	if len(body) >= verifyOnceBytes && s.verifiedBodies.has(block) {
		return h, body, nil
	}
	if err := layout.CheckBody(h.Kind, body, h.BodyCRC); err != nil {
		return h, nil, err
	}
	if len(body) >= verifyOnceBytes {
		s.noteUniformRecords(pos, &h, body) // where records have equal sizes, later reads can jump instead of scanning
		s.verifiedBodies.add(block, len(s.data)/verifyOnceBytes+1)
	}
	return h, body, nil
}

// noteUniformRecords speeds up later reads of the long entry at file position pos. The points of the sparse index
// divide the entry into intervals. If all records in an interval have the same size, a reader can compute a record's
// position instead of scanning. noteUniformRecords marks each such interval in the bit set s.equalSizeRanges.
func (s *segment) noteUniformRecords(pos int64, h *layout.EntryHeader, body []byte) {
	// Index points lie inside an entry only if it is a single batch (KindData) and uncompressed (else NewReader fails).
	if h.Kind != layout.KindData {
		return
	}
	r, err := batch.NewReader(body, h.Offset)
	if err != nil {
		return
	}
	// Each interval runs from the point start to the point with the number nextPoint.
	nextPoint, start := s.index.pointForOffset(uint32(h.Offset - s.startLogPos.Offset))
	for ; int64(start.EntryFilePos) <= pos; nextPoint++ {
		guessedBytes := s.index.guessBytesPerOffset(nextPoint, &start)
		startsInEntry := int64(start.EntryFilePos) == pos
		if guessedBytes > 0 && startsInEntry && s.hasEqualSizes(r, nextPoint, &start, guessedBytes) {
			s.equalSizeRanges.add(nextPoint-1, s.index.capacity())
		}
		if int64(nextPoint) >= s.index.pointCount.Load() {
			return
		}
		start = s.index.point(nextPoint)
	}
}

// hasEqualSizes reports whether all records between two adjacent points of the sparse index have the given size and
// consecutive offsets. The points are start, and the one with the number nextPoint. r reads the batch of start.
func (s *segment) hasEqualSizes(r batch.Reader, nextPoint int, start *layout.Point, recordBytes uint32) bool {
	end := s.index.point(nextPoint)
	bothIntact := s.index.isPointIntact(nextPoint-1) && s.index.isPointIntact(nextPoint)
	sameEntry := end.EntryFilePos == start.EntryFilePos
	startPos := recordPosInBatch(start)
	if !bothIntact || !sameEntry || r.Seek(int(startPos)) != nil {
		return false
	}
	for i := range end.RelativeOffset - start.RelativeOffset {
		if r.Position() != int(startPos+i*recordBytes) {
			return false
		}
		offset, ok, err := r.Skip()
		if !ok || err != nil || offset != s.startLogPos.Offset+uint64(start.RelativeOffset+i) {
			return false
		}
	}
	return true
}

// bitSet is a set of small numbers for concurrent use. It allocates its memory when the first number is added.
type bitSet struct {
	words atomic.Pointer[[]atomic.Uint32]
}

// add adds i. All numbers in the set must be less than size.
func (b *bitSet) add(i, size int) {
	words := b.words.Load()
	if words == nil {
		b.words.CompareAndSwap(nil, new(make([]atomic.Uint32, (size+31)/32)))
		words = b.words.Load()
	}
	(*words)[i/32].Or(1 << (i % 32))
}

// has reports whether bit i is set. Each word holds 32 bits, and a set without words is empty.
func (b *bitSet) has(i int) bool {
	words := b.words.Load()
	return words != nil && (*words)[uint(i)/32].Load()>>(uint(i)%32)&1 != 0
}

// decompressionCache holds the most recently decompressed batch, so that reading its records one by one decompresses it
// only once. The pointer is weak, because the batch can take MaxDecompressedBytes. It is safe for concurrent use.
type decompressionCache struct {
	last atomic.Pointer[weak.Pointer[decompressedBatch]]
}

// decompressedBatch is a cached record batch, kept so that reading its next record need not decompress it again.
type decompressedBatch struct {
	id   batchID
	body []byte // decompressed
}

// batchID is the cache key of a batch. It has two forms, because a reader finds a batch either (a) through its log
// entry, or (b) directly through the segment's index of partitions.
type batchID struct {
	container uint64 // (a) the hash of the log up to the entry; (b) the segment's first entry index
	position  uint64 // (a) the batch's offset in the whole log; (b) its byte position in the segment
	seed      uint32 // (a) 0; (b) the segment's checksum seed, which changes when the segment is rewritten
	checksum  uint32 // (a) of the entry's body; (b) of the batch
}

// batchIDOf returns the cache key of the batch that starts at baseOffset in the entry h.
func batchIDOf(h *layout.EntryHeader, baseOffset uint64) batchID {
	return batchID{container: h.ChainHash, position: baseOffset, checksum: h.BodyCRC}
}

// errMemoryRefused wraps a caller's refusal to reserve memory for decompressing a batch, so that it is not mistaken for
// corruption.
var errMemoryRefused = errors.New("decompress")

// reader returns a reader for a verified batch. A compressed batch is decompressed, or taken from the cache. Before
// that, the callback reserve, if not nil, gets the decompressed size, and can refuse the memory with an error.
func (z *decompressionCache) reader(
	id batchID, baseOffset uint64, body []byte, reserve func(bytes int) error,
) (batch.Reader, error) {
	r, err := batch.NewReader(body, baseOffset)
	if err == nil || !errors.Is(err, batch.ErrCompressed) {
		return r, err
	}
	if reserve != nil {
		if err := reserve(batch.DecompressedSize(body, MaxDecompressedBytes)); err != nil {
			return batch.Reader{}, fmt.Errorf("%w: %w", errMemoryRefused, err)
		}
	}
	if weakRef := z.last.Load(); weakRef != nil {
		if last := weakRef.Value(); last != nil && last.id == id {
			return batch.NewReader(last.body, baseOffset)
		}
	}
	if body, err = batch.Decompress(nil, body, MaxDecompressedBytes); err != nil {
		return batch.Reader{}, err
	}
	z.last.Store(new(weak.Make(&decompressedBatch{id, body})))
	return batch.NewReader(body, baseOffset)
}
