package storage

import (
	"errors"
	"fmt"
	"runtime/debug"
	"slices"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// PartitionBatch is a batch of one partition. Its Offset is that of the first record in the partition.
type PartitionBatch = batch.Framed

// maxReadBatches is the maximum number of batches that ReadPartition returns.
const maxReadBatches = 1000

// Limit bounds the size of a read, like max_bytes in a Kafka fetch.
type Limit struct {
	// Bytes is the maximum total length of the batches, including [batch.FrameSize] for each. The first batch may
	// exceed it, unless Strict is set.
	Bytes  int
	Strict bool
}

// take subtracts a batch with a body of n bytes from the limit, and reports whether the read may include that batch.
// The first batch of a read may exceed the limit, unless the limit is Strict.
func (l *Limit) take(batchesSoFar, n int) bool {
	l.Bytes -= batch.FrameSize + n
	return batchesSoFar < maxReadBatches && (l.Bytes >= 0 || batchesSoFar == 0 && !l.Strict)
}

// ReadPartition appends to dst the batches of a partition in order. It starts with the batch that holds the record at
// offset or, if retention has removed this record, with the first remaining batch. It returns only batches that start
// before offset end. The caller must know that the records before end are committed, because ReadPartition also finds
// entries that are written but not yet visible to readers.
//
// All batches come from one segment, and there are at most 1,000. If ReadPartition returns neither a batch nor an
// error, the log has none in this range, and there is no lease. It finds only batches in entries of KindBatches. It
// reads only their pages from the disk, many at a time.
//
// The bodies point into the mapped file, must not be modified, and stay valid until the lease is released. See
// [Log.Read] for failures of the disk. ReadPartition verifies the checksums of the batches.
//
// If a batch after the first one is damaged, ReadPartition returns the batches before it. With an error, it returns dst
// unchanged and no lease. Errors: *CorruptionError if the first batch is damaged; its Offset is that of the damaged
// entry in the log; *FaultError; ErrBeyondLimit; ErrClosed.
func (l *Log) ReadPartition(
	dst []PartitionBatch, partition uint32, offset, end uint64, limit Limit,
) ([]PartitionBatch, Lease, error) {
	r := partitionRead{dst: dst, partition: partition, offset: offset, endOffset: end, limit: limit}
	out := dst
	s, err := l.readConsistent(func() (s *segment, err error) {
		s, out, err = l.readPartition(&r)
		return s, err
	})
	if err != nil && !errors.Is(err, ErrBeyondLimit) {
		l.reportDamage(err)
		err = fmt.Errorf("read offset %d of the partition: %w", offset, err)
	}
	if err != nil || len(out) == len(dst) {
		Lease{s}.Release()
		return dst, Lease{}, err
	}
	l.readAhead(s)
	return out, Lease{s}, nil
}

// Locate finds the batch with which [Log.ReadPartition] would begin, without reading its records. It returns the
// batch's base offset in the partition, and its global offset, which counts the records of all partitions. found is
// false if there is no such batch. If the batch is uncommitted, global is at least [Log.EndOffset]. Errors are those of
// ReadPartition.
func (l *Log) Locate(partition uint32, offset uint64) (first, global uint64, found bool, err error) {
	s, err := l.readConsistent(func() (*segment, error) {
		s, rows, err := l.rowsFrom(*l.segments.Load(), partition, offset, 1)
		if err == nil && s != nil {
			first, global, err = s.globalOffset(rows)
		}
		return s, err
	})
	Lease{s}.Release()
	if err != nil {
		l.reportDamage(err)
		return 0, 0, false, fmt.Errorf("locate offset %d of the partition: %w", offset, err)
	}
	return first, global, s != nil, nil
}

// globalOffset returns the base offset of the batch that rows[0] locates, in two numberings: within its partition, and
// globally, counting the records of all partitions. The partition index does not store global offsets, so they are
// computed from the table that lists the batches of the entry.
func (s *segment) globalOffset(rows partitionRows) (inPartition, global uint64, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	r := rows.row(0)
	pos, h, err := s.entryAt(r.FilePos)
	if err != nil {
		return 0, 0, err
	}
	from, to := pos+layout.EntryHeaderSize, pos+layout.EntryHeaderSize+int64(h.BodyLen)
	if to > s.endFilePos.Load() {
		return 0, 0, s.corruptBatch(&r, layout.ErrShortEntry)
	}
	table, err := batch.ParseCleaned(s.data[from:to])
	if err != nil || batch.Checksum(table) != h.BodyCRC {
		return 0, 0, s.corruptBatch(&r, layout.ErrBodyCRC)
	}
	// The entry's header has the global offset of its first batch. Add the batches that precede ours.
	global = h.Offset
	for i := range table.Len() {
		row := table.Row(i)
		if row.Partition == r.Partition && row.Offset == r.BaseOffset {
			return r.BaseOffset, global, nil
		}
		global += uint64(row.Count)
	}
	return 0, 0, s.corruptBatch(&r, layout.ErrBodyCRC)
}

// partitionRead has the arguments of ReadPartition.
type partitionRead struct {
	dst               []PartitionBatch
	partition         uint32
	offset, endOffset uint64
	limit             Limit
}

// readPartition implements ReadPartition. It returns the segment that it has read last, which the caller must release.
func (l *Log) readPartition(r *partitionRead) (s *segment, out []PartitionBatch, err error) {
	limit := min(1+max(r.limit.Bytes, 0)/batch.HeaderSize, maxReadBatches) // no batch is shorter than its header
	s, rows, err := l.rowsFrom(*l.segments.Load(), r.partition, r.offset, limit)
	if err != nil || s == nil {
		return s, r.dst, err
	}
	out, err = s.readRows(rows, r, l.disk)
	return s, out, err
}

// rowsFrom finds where a read of a partition begins: at the batch that holds offset or, if that batch was removed, at
// the next one. It returns the batch's segment, and the index rows that locate this batch and the following ones. s is
// nil if there is no such batch. limit is the most batches that the caller will read. The caller must release s, even
// after an error.
func (l *Log) rowsFrom(
	segments []*segment, partition uint32, offset uint64, limit int,
) (s *segment, rows partitionRows, err error) {
	// Find the last batch that starts at or before offset. search.bestSegment is its segment, and search.nextSegmentNum
	// is the position of the following segment.
	search := partitionSearch{log: l, segments: segments, partition: partition, offset: offset, maxBatches: limit}
	if err := search.run(); err != nil {
		return search.bestSegment, nil, err
	}
	s, rows, next := search.bestSegment, search.rows, search.nextSegmentNum
	for {
		if len(rows) > 0 {
			// Skip the first row if its batch ends before offset.
			if rows, err = s.skipBatchBefore(rows, offset, l.disk); err != nil || len(rows) > 0 {
				return s, rows, err
			}
		}
		// This segment has no batch of the partition at or after offset. Try the next one that may have some.
		Lease{s}.Release()
		if next, err = l.nextSegmentWith(segments, next, partition, layout.NoTime); err != nil ||
			next == len(segments) {
			return nil, nil, err
		}
		s, next = segments[next], next+1
		if err := s.acquire(); err != nil {
			return nil, nil, err
		}
		if rows, _, err = l.findBatchRows(s, partition, offset, limit); err != nil {
			return s, nil, err
		}
	}
}

// skipBatchBefore returns rows without its first row if that row's batch ends before offset. Each row locates one
// batch, but has only its base offset, so the batch's header must be read. The result is empty if the partition has no
// further batch in s.
func (s *segment) skipBatchBefore(rows partitionRows, offset uint64, disk *diskReads) (_ partitionRows, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	r := rows.row(0)
	if r.BaseOffset >= offset {
		return rows, nil
	}
	end := s.endFilePos.Load()
	// Load the header's page explicitly, to avoid a slow page fault.
	pages := disk.loader(s.mapping, &s.cachedPages, end)
	pages.load(int64(r.FilePos), batch.HeaderSize)
	if batchReachesDelta(s.data[min(int64(r.FilePos), end):end], offset-r.BaseOffset) {
		return rows, nil
	}
	// Verify the batch before skipping it, so that a damaged header cannot hide records.
	pages.load(int64(r.FilePos), int64(r.Length))
	if _, err := s.batchAt(&r, end); err != nil {
		return nil, s.corruptBatch(&r, err)
	}
	return rows[layout.PartitionRowSize:].startingNear(r.Partition, 0), nil
}

// partitionSearch finds the segment in which a read of a partition begins: the last one that has a batch of the
// partition with a base offset of at most offset.
type partitionSearch struct {
	log        *Log
	segments   []*segment
	partition  uint32
	offset     uint64
	maxBatches int // the most batches that the caller will read

	// The result of the search.
	bestSegment    *segment      // the segment, or nil if there is none; the caller must release it, even after an error
	rows           partitionRows // the locations of the partition's batches in best, from the batch that was found on
	nextSegmentNum int           // segments[next] follows best; 0 if best is nil
}

// run finds the segment in which a read of p.partition at p.offset begins, and stores it in p.bestSegment. That is the
// last segment in which the partition starts at or before the offset. To avoid opening every segment, run uses
// summaries: indexes over many segments, which list each partition's first offset in each of them.
func (p *partitionSearch) run() error {
	if p.log.closeCalled.Load() {
		return ErrClosed
	}
	// Most readers follow the end of the log, so try the newest segment first.
	end := len(p.segments) - 1
	if end < 0 {
		return nil
	}
	// Skip the newest segment if its in-memory index shows that the partition starts there after the offset.
	if live := p.segments[end].partitionIndex.active.Load(); live == nil || !live.startsAfter(p.partition, p.offset) {
		if _, err := p.trySegment(end); err != nil || p.bestSegment != nil {
			return err
		}
	}
	d := p.log.summaries.current.Load()
	// The loop repeats only if a summary names a segment from which the batches have since been removed.
	// p.segments[end:] have been searched.
	for offset := p.offset; end > 0; {
		b, err := p.log.boundsFromSummaries(d, p.partition, offset)
		if err != nil {
			return err
		}
		// According to the summaries, the answer is b.lowerSegment. But they do not cover all segments (d.unsummarized
		// lists the rest). An uncovered segment between b.lowerSegment and entry b.upperEntryIndex would be a later
		// match, so try those first.
		from, entries := -1, entryRange{0, b.upperEntryIndex}
		if b.lowerSegment != nil {
			from, entries.afterIndex = searchSegments(p.segments, b.lowerSegment.firstIndex()), b.lowerSegment.endLogPos.Index
		}
		if err := p.searchUnsummarized(d.unsummarized, entries, end); err != nil || p.bestSegment != nil || from < 0 {
			return err
		}
		if _, err := p.trySegment(from); err != nil || p.bestSegment != nil || b.lowerOffset == 0 {
			return err
		}
		// b.lowerSegment no longer has the batches. They began at offset b.lowerOffset, so look for the segment before
		// that offset.
		offset, end = b.lowerOffset-1, from
	}
	return nil
}

// searchUnsummarized looks for the segment with the wanted offset of a partition, and stores it in p.bestSegment. Most
// segments are covered by summaries (indexes over many segments), with which the caller has narrowed the search to the
// entries in candidateSpan, and to p.segments[:end]. gaps lists the ranges of entries that no summary covers.
// searchUnsummarized does a binary search through the segments of each gap within those bounds, newest gap first.
func (p *partitionSearch) searchUnsummarized(gaps []entryRange, candidateSpan entryRange, end int) error {
	for _, gap := range slices.Backward(gaps) {
		if !gap.overlaps(candidateSpan) || gap.afterIndex >= p.segments[end].startLogPos.Index {
			continue
		}
		segments := p.segments[:end]
		lo := max(searchSegments(segments, gap.afterIndex+1), 0)
		hi := searchSegments(segments, gap.lastIndex) + 1
		if err := p.bisect(lo, hi); err != nil || p.bestSegment != nil {
			return err
		}
	}
	return nil
}

// bisect does a binary search of p.segments[lo:hi] for the last segment in which the partition starts at or before
// p.offset, and stores it in p.bestSegment. A segment without batches of the partition does not show which half to
// choose, so bisect steps back from the middle to one that has some.
func (p *partitionSearch) bisect(lo, hi int) (err error) {
	for lo < hi {
		middle, found := (lo+hi)/2, false
		at := middle + 1
		for at > lo && !found {
			at--
			// trySegment reports whether the segment has batches of the partition. If one starts at or before the
			// offset, it also makes the segment p.bestSegment, and sets p.nextSegmentNum to at+1.
			if found, err = p.trySegment(at); err != nil {
				return err
			}
		}
		if found && p.nextSegmentNum != at+1 {
			// The segment did not become p.bestSegment, so its batches all start after the offset.
			hi = at
		} else {
			lo = middle + 1
		}
	}
	return nil
}

// trySegment is one step of the search for the segment in which a read from p.offset begins. It reports whether
// p.segments[i] has batches of the partition. If one of them starts at or before p.offset, the segment becomes the best
// match so far.
func (p *partitionSearch) trySegment(i int) (found bool, err error) {
	s := p.segments[i]
	if err := s.acquire(); err != nil {
		return false, err
	}
	// Each row locates one batch. first is the base offset of the batch in the first row.
	rows, first, err := p.log.findBatchRows(s, p.partition, p.offset, p.maxBatches)
	if err == nil && len(rows) > 0 && first <= p.offset {
		// Swap, so that the previous best segment is released below.
		s, p.bestSegment = p.bestSegment, s
		p.rows, p.nextSegmentNum = rows, i+1
	}
	Lease{s}.Release()
	return len(rows) > 0, err
}

// readRows appends a partition's batches from s to read.dst, up to the end offset and the size limit of the read. rows
// comes from the segment's index, and gives the file position and length of each batch.
func (s *segment) readRows(rows partitionRows, read *partitionRead, disk *diskReads) (out []PartitionBatch, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	end := s.endFilePos.Load()
	if planted("stale partition index") { // a deliberate bug, only in test builds
		end = int64(len(s.data)) // includes truncated entries
	}
	// First choose the batches, so that their pages can be loaded from the disk together. Then verify them.
	pages := disk.loader(s.mapping, &s.cachedPages, end)
	n := 0
	for limit := read.limit; read.wants(rows, n); n++ {
		r := rows.row(n)
		if !limit.take(n, int(r.Length)) {
			break
		}
		pages.enqueue(int64(r.FilePos), int64(r.Length))
	}
	if n == 0 && read.wants(rows, 0) {
		return read.dst, ErrBeyondLimit
	}
	pages.loadQueued()
	out = slices.Grow(read.dst, n)
	for i := range n {
		r := rows.row(i)
		body, err := s.batchAt(&r, end)
		if err != nil && i > 0 {
			break // a read that starts at this batch returns the error
		}
		if err != nil {
			return read.dst, s.corruptBatch(&r, err)
		}
		out = append(out, PartitionBatch{Offset: r.BaseOffset, Checksum: r.Checksum, Body: body})
	}
	setTerms(out[len(read.dst):], rows, s.terms())
	return out, nil
}

// wants reports whether the read includes the batch that index row i locates: the row exists, and the batch belongs to
// the partition and starts before the read's end offset.
func (r *partitionRead) wants(rows partitionRows, i int) bool {
	return i < rows.count() && rows.row(i).Partition == r.partition && rows.row(i).BaseOffset < r.endOffset
}

// setTerms sets the Raft term of each batch. rows gives the file position of each batch, and terms the file position at
// which each term begins.
func setTerms(batches []PartitionBatch, rows partitionRows, terms []layout.TermStart) {
	term := uint64(0)
	for i := range batches {
		for len(terms) > 0 && terms[0].FilePos <= rows.row(i).FilePos {
			term, terms = terms[0].Term, terms[1:]
		}
		batches[i].Term = term
	}
}

// entryAt returns the file position and the header of the entry that contains the byte at the given file position.
func (s *segment) entryAt(position uint32) (int64, layout.EntryHeader, error) {
	pos, h, err := s.seek(s.index.scanPosBefore(position), func(pos int64, h *layout.EntryHeader) bool {
		return pos+layout.EntrySize(h.BodyLen) > int64(position)
	})
	if err != nil {
		return 0, layout.EntryHeader{}, err
	}
	return pos, h, nil
}

// batchReachesDelta reports whether the last offset delta of the batch in body is at least delta. It also returns true
// for a malformed batch, so that the batch is not skipped silently.
func batchReachesDelta(body []byte, delta uint64) bool {
	h, err := batch.ParseHeader(body)
	return err != nil || uint64(h.LastOffsetDelta) >= delta // readers report a malformed batch
}

// batchAt returns the batch to which the partition index row r points, after verifying its checksum. end is the file
// position after the segment's last entry.
func (s *segment) batchAt(r *layout.PartitionRow, end int64) ([]byte, error) {
	to := int64(r.FilePos) + int64(r.Length)
	if to > end {
		return nil, layout.ErrShortEntry
	}
	body := s.data[r.FilePos:to:to]
	if batch.Checksum(body) != r.Checksum {
		return nil, layout.ErrBodyCRC
	}
	return body, nil
}

// corruptBatch returns a *CorruptionError for the damaged batch r, which names the entry that contains the batch.
func (s *segment) corruptBatch(r *layout.PartitionRow, reason error) error {
	reason = fmt.Errorf("%w in the batch at offset %d of its partition", reason, r.BaseOffset)
	pos, h, err := s.entryAt(r.FilePos)
	if err != nil {
		return err
	}
	return s.corruptionAt(min(pos, int64(r.FilePos)), h.Index, max(h.Offset, s.startLogPos.Offset), reason)
}

// eachSegment calls visit for each of segments[i:] that may have a batch of the partition with at least minTimestamp.
// It stops when visit returns true or an error.
func (l *Log) eachSegment(
	segments []*segment, i int, partition uint32, minTimestamp int64, visit func(*segment) (done bool, err error),
) (err error) {
	for done := false; !done && err == nil; i++ {
		if i, err = l.nextSegmentWith(segments, i, partition, minTimestamp); err != nil || i == len(segments) {
			return err
		}
		if err = segments[i].acquire(); err == nil {
			done, err = visit(segments[i])
			Lease{segments[i]}.Release()
		}
	}
	return err
}

// eachRow calls visit with the index row of each of a partition's batches in s, in order, until visit returns false. It
// begins with the last batch that starts at or before offset, or else with the first one.
func (l *Log) eachRow(s *segment, partition uint32, offset uint64, visit func(layout.PartitionRow) bool) (err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	// A lookup may return only some of the rows, so repeat it until it brings no new row. Rows with an offset below
	// nextOffset have already been visited.
	for nextOffset, more := uint64(0), true; more; {
		rows, _, err := l.findBatchRows(s, partition, max(nextOffset, offset), maxReadBatches)
		if err != nil {
			return err
		}
		more = false
		for ; len(rows) > 0; rows = rows[layout.PartitionRowSize:] {
			r := layout.ParsePartitionRow(rows)
			if r.Partition != partition {
				break // the active segment may have newer rows that are not sorted yet
			}
			if r.BaseOffset >= nextOffset && !visit(r) {
				return nil
			}
			if r.BaseOffset >= nextOffset {
				nextOffset, more = r.BaseOffset+1, true
			}
		}
	}
	return nil
}
