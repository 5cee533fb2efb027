package storage

import (
	"errors"
	"fmt"
	"math"
	"runtime/debug"
	"slices"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// PartitionBatch is a batch of one partition. Its Offset is that of the first record in the partition.
type PartitionBatch = batch.Framed

// maxReadBatches is the maximum number of batches that ReadPartition returns.
const maxReadBatches = 1000

// anyOffset is a minimum offset for a search that excludes nothing.
const anyOffset = 0

// Limit bounds the size of a read, like max_bytes in a Kafka fetch.
type Limit struct {
	// Bytes is the maximum total length of the batches, including [batch.FrameSize] for each. The first batch may
	// exceed it, unless Strict is set.
	Bytes  int
	Strict bool
	// VerifyLater lets [Log.ReadPartition] return batches that are Unverified, and that the caller must pass to
	// [Intact] before it uses their records. A caller that does so just before it sends each batch fetches the bytes
	// from memory once instead of twice. Only a [batch.Ordinary] batch that is not the first can be Unverified.
	VerifyLater bool
}

// Intact reports whether a batch is undamaged. If b is Unverified, it verifies the checksum, and the lease must not
// have been released. A read that begins with a damaged batch returns an error that describes the damage.
func Intact(b *PartitionBatch) bool { return !b.Unverified || verifyMapped(b) == nil }

func verifyMapped(b *PartitionBatch) (err error) {
	defer catchMmapFault("", &err, debug.SetPanicOnFault(true))
	return verifyChecksum(b.Body, b.Checksum)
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
// [Log.Read] for failures of the disk. ReadPartition verifies the checksums of the batches, unless
// limit.VerifyLater is set.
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
	return LocateNear(l, partition, offset, Anywhere)
}

// Anywhere makes [LocateNear] exact for every batch.
const Anywhere = math.MaxUint64

// LocateNear is like [Log.Locate], for a caller that only compares the global offsets of the batch's records with near.
// Unless near lies within the batch's entry, global is that of the entry's first record, which gives the same answers.
// That saves reading the entry's table, which can list thousands of batches.
func LocateNear(l *Log, partition uint32, offset, near uint64) (first, global uint64, found bool, err error) {
	s, err := l.readConsistent(func() (*segment, error) {
		s, rows, err := l.rowsFrom(*l.segments.Load(), partition, offset, 1)
		if err == nil && s != nil {
			first, global, err = s.globalOffset(rows, near)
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
// computed from the table that lists the batches of the entry. [LocateNear] describes near.
func (s *segment) globalOffset(rows partitionRows, near uint64) (inPartition, global uint64, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	target := rows.row(0)
	pos, h, err := s.entryAt(target.FilePos)
	if err != nil {
		return 0, 0, err
	}
	if near != Anywhere && (near <= h.Offset || near >= h.Offset+uint64(h.OffsetCount)) {
		return target.BaseOffset, h.Offset, nil
	}
	bodyStart, bodyEnd := pos+layout.EntryHeaderSize, pos+layout.EntryHeaderSize+int64(h.BodyLen)
	if bodyEnd > s.endFilePos.Load() {
		return 0, 0, s.corruptBatch(&target, layout.ErrShortEntry)
	}
	table := batch.UncheckedTable(s.data[bodyStart:bodyEnd])
	if batch.Checksum(table) == h.BodyCRC {
		// The entry's header has the global offset of its first batch. Add the batches that precede ours.
		if before, found := table.OffsetsBefore(target.Partition, target.BaseOffset); found {
			return target.BaseOffset, h.Offset + before, nil
		}
	}
	return 0, 0, s.corruptBatch(&target, layout.ErrBodyCRC)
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
	maxBatches := min(1+max(r.limit.Bytes, 0)/batch.HeaderSize, maxReadBatches) // no batch is shorter than its header
	if offsets := r.endOffset - r.offset; 0 < offsets && offsets < uint64(maxBatches) {
		maxBatches = int(offsets) // each batch has an offset of its own
	}
	s, rows, err := l.rowsFrom(*l.segments.Load(), r.partition, r.offset, maxBatches)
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
	// Find the last batch that starts at or before offset.
	search := partitionSearch{log: l, segments: segments, partition: partition, offset: offset, maxBatches: limit}
	if err := search.run(); err != nil {
		return search.bestSegment, nil, err
	}
	s, rows = search.bestSegment, search.rows
	next := search.nextSegmentNum
	for {
		if len(rows) > 0 {
			// Skip the first row if its batch ends before offset.
			if rows, err = s.skipBatchBefore(rows, offset, l.disk); err != nil || len(rows) > 0 {
				return s, rows, err
			}
		}
		// This segment has no batch of the partition at or after offset. Try the next one that may have some.
		Lease{s}.Release()
		next, err = l.nextSegmentWith(segments, next, partition, layout.NoTime)
		if err != nil || next == len(segments) {
			return nil, nil, err
		}
		s = segments[next]
		next++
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
	first := rows.row(0)
	if first.BaseOffset >= offset {
		return rows, nil
	}
	end := s.endFilePos.Load()
	// Load the header's page explicitly, to avoid a slow page fault.
	pages := disk.loader(s.mapping, &s.cachedPages, end)
	pages.load(int64(first.FilePos), batch.HeaderSize)
	if batchReachesDelta(s.data[min(int64(first.FilePos), end):end], offset-first.BaseOffset) {
		return rows, nil
	}
	// Verify the batch before skipping it, so that a damaged header cannot hide records.
	pages.load(int64(first.FilePos), int64(first.Length))
	if _, err := s.batchAt(&first, end); err != nil {
		return nil, s.corruptBatch(&first, err)
	}
	return rows.skip(1).ifStartsWith(first.Partition), nil
}

// partitionSearch finds the segment in which a read of a partition begins: the last one that has a batch of the
// partition with a base offset of at most offset.
type partitionSearch struct {
	log        *Log
	segments   []*segment
	partition  uint32
	offset     uint64
	maxBatches int // the most batches that the caller will read

	// The result of the search. The caller must release bestSegment, even after an error.
	bestSegment    *segment      // nil if there is none
	rows           partitionRows // locates the batch that was found, and the following ones in bestSegment
	nextSegmentNum int           // segments[nextSegmentNum] follows bestSegment; 0 if that is nil
}

// found reports whether the search has a result.
func (p *partitionSearch) found() bool { return p.bestSegment != nil }

// run finds the segment in which a read of p.partition at p.offset begins, and stores it in p.bestSegment. That is the
// last segment in which the partition starts at or before the offset.
func (p *partitionSearch) run() error {
	if p.log.closeCalled.Load() {
		return ErrClosed
	}
	if len(p.segments) == 0 {
		return nil
	}
	// Most readers follow the end of the log, so try the newest segment first, unless its index rules it out.
	newest := len(p.segments) - 1
	activeIndex := p.segments[newest].partitionIndex.active.Load()
	if activeIndex == nil || !activeIndex.startsAfter(p.partition, p.offset) {
		if _, err := p.trySegment(newest); err != nil || p.found() {
			return err
		}
	}
	return p.searchBefore(newest)
}

// searchBefore searches p.segments[:end] for the last segment in which the partition starts at or before p.offset. To
// avoid opening every segment, it gets a candidate from the summaries: indexes that list each partition's first offset
// in each of many segments.
func (p *partitionSearch) searchBefore(end int) error {
	summaries := p.log.summaries.current.Load()
	offset := p.offset
	for end > 0 {
		bounds, err := p.log.boundsFromSummaries(summaries, p.partition, offset)
		if err != nil {
			return err
		}
		// A segment between the bounds that no summary covers would be a later match, so try those first.
		err = p.searchUnsummarized(summaries.unsummarized, bounds.entriesBetween(), end)
		if err != nil || p.found() || bounds.lowerSegment == nil {
			return err
		}
		candidate := searchSegments(p.segments, bounds.lowerSegment.firstIndex())
		if candidate < 0 {
			return nil // retention has removed it, and all older segments
		}
		if _, err := p.trySegment(candidate); err != nil || p.found() || bounds.lowerOffset == 0 {
			return err
		}
		// The summary is outdated: the candidate no longer has the batches. Look for those that preceded them.
		offset = bounds.lowerOffset - 1
		end = candidate
	}
	return nil
}

// searchUnsummarized looks for the wanted offset of a partition in the parts of the log that no summary (an index over
// many segments) covers, newest part first. It considers only p.segments[:end], and only parts that overlap candidates.
func (p *partitionSearch) searchUnsummarized(unsummarized []entryRange, candidates entryRange, end int) error {
	segments := p.segments[:end]
	for _, part := range slices.Backward(unsummarized) {
		alreadySearched := part.afterIndex >= p.segments[end].startLogPos.Index
		if alreadySearched || !part.overlaps(candidates) {
			continue
		}
		firstSegment := max(searchSegments(segments, part.afterIndex+1), 0)
		lastSegment := searchSegments(segments, part.lastIndex)
		if err := p.bisect(firstSegment, lastSegment+1); err != nil || p.found() {
			return err
		}
	}
	return nil
}

// partitionStart says where a partition's first batch in a segment lies, relative to the offset that is searched for.
type partitionStart int

// These are the results of comparing a partition's first batch in a segment with the offset that is searched for.
const (
	partitionAbsent partitionStart = iota // the segment has no batch of the partition
	startsAtOrBeforeOffset
	startsAfterOffset
)

// bisect does a binary search of p.segments[lo:hi] for the last segment in which the partition starts at or before
// p.offset, and stores it in p.bestSegment.
func (p *partitionSearch) bisect(lo, hi int) error {
	for lo < hi {
		middle := (lo + hi) / 2
		probe := middle
		start, err := p.trySegment(probe)
		// A segment without the partition does not show which half to choose, so step back to one that has it.
		for err == nil && start == partitionAbsent && probe > lo {
			probe--
			start, err = p.trySegment(probe)
		}
		switch {
		case err != nil:
			return err
		case start == startsAfterOffset:
			hi = probe
		default:
			lo = middle + 1
		}
	}
	return nil
}

// trySegment reports where the partition starts in p.segments[i]. If that is at or before p.offset, a read could begin
// there, so the segment becomes the search's best match so far.
func (p *partitionSearch) trySegment(i int) (partitionStart, error) {
	s := p.segments[i]
	if err := s.acquire(); err != nil {
		return partitionAbsent, err
	}
	rows, baseOffset, err := p.log.findBatchRows(s, p.partition, p.offset, p.maxBatches)
	if err != nil || len(rows) == 0 {
		Lease{s}.Release()
		return partitionAbsent, err
	}
	if baseOffset > p.offset {
		Lease{s}.Release()
		return startsAfterOffset, nil
	}
	Lease{p.bestSegment}.Release()
	p.bestSegment, p.rows = s, rows
	p.nextSegmentNum = i + 1
	return startsAtOrBeforeOffset, nil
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
	if rows, err = read.choose(rows); len(rows) == 0 {
		return read.dst, err
	}
	pages := disk.loader(s.mapping, &s.cachedPages, end)
	out = slices.Grow(read.dst, rows.count())
	batches := out[len(out):][:rows.count()]
	terms, term := s.terms(), uint64(0)
	for i := range batches {
		row, b := rows.row(i), &batches[i]
		for len(terms) > 0 && terms[0].FilePos <= row.FilePos {
			term, terms = terms[0].Term, terms[1:]
		}
		b.Offset, b.Term, b.Checksum, b.Unverified, b.Body = row.BaseOffset, term, row.Checksum, false, nil
		if from, to := int64(row.FilePos), int64(row.FilePos)+int64(row.Length); to <= end {
			b.Body = s.data[from:to:to]
			pages.enqueue(from, to-from)
		}
	}
	pages.loadQueued()
	// This loop is short, so that the processor waits for the headers of many batches at a time.
	for i := 1; read.limit.VerifyLater && i < len(batches); i++ {
		batches[i].Unverified = batch.Ordinary(batches[i].Body)
	}
	for i := range batches {
		if batches[i].Unverified {
			continue
		}
		row := rows.row(i)
		if _, err := s.batchAt(&row, end); err != nil && i == 0 {
			return read.dst, s.corruptBatch(&row, err)
		} else if err != nil {
			return out[:len(out)+i], nil // a read that starts at this batch returns the error
		}
	}
	return out[:len(out)+len(batches)], nil
}

// choose returns the leading rows whose batches belong to the partition, start before the read's end offset, and fit
// into its limit. The error is ErrBeyondLimit if the first of them does not fit.
func (r *partitionRead) choose(rows partitionRows) (partitionRows, error) {
	count := 0
	for limit := r.limit; count < rows.count(); count++ {
		row := rows.row(count)
		if row.Partition != r.partition || row.BaseOffset >= r.endOffset {
			break
		}
		fits := limit.take(count, int(row.Length))
		if !fits && count == 0 {
			return nil, ErrBeyondLimit
		}
		if !fits {
			break
		}
	}
	return rows.take(count), nil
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
	// A lookup may return only some of the rows, so repeat it until it brings no new row.
	var firstUnvisitedOffset uint64
	for foundNew := true; foundNew; {
		rows, _, err := l.findBatchRows(s, partition, max(firstUnvisitedOffset, offset), maxReadBatches)
		if err != nil {
			return err
		}
		foundNew = false
		for i := range rows.count() {
			row := rows.row(i)
			if row.Partition != partition {
				break // the active segment may have newer rows that are not sorted yet
			}
			if row.BaseOffset < firstUnvisitedOffset {
				continue
			}
			if !visit(row) {
				return nil
			}
			firstUnvisitedOffset = row.BaseOffset + 1
			foundNew = true
		}
	}
	return nil
}
