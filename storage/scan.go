package storage

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"runtime/debug"
	"slices"
	"sort"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// The methods in this file read batches by segment, for retention and compaction. They never assume that entries or
// batches are consecutive, because cleaning removes some. Except for ReadBatches, they use the partition indexes, so
// they find only batches in entries of KindBatches.

// PartitionEnds reports the end offset that each partition reaches within the entry indexes (after, last]. It calls
// visit for each partition that has batches there, if wanted(partition) is true. If the range spans several segments,
// visit is called once per partition and segment, with ascending offsets.
//
// All these entries must be committed. PartitionEnds reads and verifies only the last batches, and the partition
// indexes.
//
// Errors: *CorruptionError, *FaultError, ErrClosed.
func (l *Log) PartitionEnds(
	after, last uint64, wanted func(partition uint32) bool, visit func(partition uint32, end uint64),
) error {
	for after < last {
		s, end, err := l.acquireNext(after, last)
		if err != nil || s == nil {
			return err
		}
		err = l.partitionEnds(s, after, end, wanted, visit)
		Lease{s}.Release()
		if err != nil {
			l.reportDamage(err)
			return fmt.Errorf("find the ends of partitions: %w", err)
		}
		after = end
	}
	return nil
}

// acquireNext returns the first segment that overlaps the entry indexes (after, last], and the index at which the
// overlap ends. It returns nil if there is none. The caller must release the segment.
func (l *Log) acquireNext(after, last uint64) (s *segment, end uint64, err error) {
	for !l.closeCalled.Load() {
		segments := *l.segments.Load()
		n := max(0, sort.Search(len(segments), func(i int) bool { return segments[i].startLogPos.Index > after })-1)
		if n == len(segments) || segments[n].startLogPos.Index >= last {
			return nil, 0, nil
		}
		end = last
		if n+1 < len(segments) {
			end = min(last, segments[n+1].startLogPos.Index)
		}
		if err := segments[n].pin(); err == nil {
			return segments[n], end, nil
		} else if !errors.Is(err, errSegmentGone) {
			return nil, 0, err
		}
	}
	return nil, 0, ErrClosed
}

// partitionEnds calls visit with the end offset of each wanted partition among the entries (after, last] of s.
func (l *Log) partitionEnds(
	s *segment, after, last uint64, wanted func(uint32) bool, visit func(uint32, uint64),
) (err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	rows, err := l.allRows(s)
	if err != nil {
		return err
	}
	// Convert the entry indexes to file positions, and find each partition's last batch between them.
	from, _, err := s.entryAfter(after)
	if err != nil {
		return err
	}
	to, _, err := s.entryAfter(last)
	if err != nil || from == to {
		return err
	}
	newest := rows.newest(from, to, wanted)
	// The index has only base offsets, so the batches must be read. Do that in file order.
	slices.SortFunc(newest, func(a, b layout.PartitionRow) int { return cmp.Compare(a.FilePos, b.FilePos) })
	for _, r := range newest {
		body, err := s.batchAt(&r, to)
		var h batch.Header
		if err == nil {
			h, err = batch.ParseHeader(body)
		}
		if err != nil {
			return s.corruptBatch(&r, err)
		}
		visit(r.Partition, r.BaseOffset+uint64(h.LastOffsetDelta)+1)
	}
	return nil
}

// newest returns, for each wanted partition, the row of its last batch within the file positions [from, to).
func (r partitionRows) newest(from, to int64, wanted func(partition uint32) bool) (out []layout.PartitionRow) {
	for i := range r.count() {
		row := r.row(i)
		if at := int64(row.FilePos); at < from || at >= to {
			continue
		}
		// The rows are sorted by partition and offset, so a later row replaces the previous one of its partition.
		if n := len(out); n > 0 && out[n-1].Partition == row.Partition {
			out = out[:n-1]
		}
		out = append(out, row)
	}
	return slices.DeleteFunc(out, func(row layout.PartitionRow) bool { return !wanted(row.Partition) })
}

// StartForSize computes a partition's log start offset for retention by size: the greatest offset that keeps at least
// minBytes of batches, and at least one batch. If the partition is smaller, it returns the offset of its first batch.
// Only batches before endOffset count, and the caller must know that they are committed. If there are none, it returns
// endOffset.
//
// Errors: *CorruptionError, *FaultError, ErrClosed.
func (l *Log) StartForSize(partition uint32, endOffset uint64, minBytes int64) (start uint64, err error) {
	start = endOffset
	missingBytes := max(minBytes, 1)
	for start > 0 {
		var rows []layout.PartitionRow
		if rows, err = l.rowsBefore(partition, start); err != nil || len(rows) == 0 {
			break
		}
		for _, r := range slices.Backward(rows) {
			start = r.BaseOffset
			missingBytes -= int64(r.Length)
			if missingBytes <= 0 {
				return start, nil
			}
		}
	}
	if err != nil {
		l.reportDamage(err)
		return 0, fmt.Errorf("find the start of partition %d: %w", partition, err)
	}
	return start, nil
}

// PartitionBytes returns the total size and the number of a partition's batches whose base offsets are in [start, end),
// so the results for adjacent ranges add up. It reads indexes, and no batches.
//
// Errors: *CorruptionError, *FaultError, ErrClosed.
func (l *Log) PartitionBytes(partition uint32, start, end uint64) (bytes, batches int64, err error) {
	// Go backwards, one segment at a time.
	for end > start {
		rows, err := l.rowsBefore(partition, end)
		if err != nil {
			l.reportDamage(err)
			return 0, 0, fmt.Errorf("measure partition %d: %w", partition, err)
		}
		if len(rows) == 0 {
			break
		}
		for _, r := range rows {
			if r.BaseOffset >= start {
				bytes += int64(r.Length)
				batches++
			}
		}
		end = rows[0].BaseOffset
	}
	return bytes, batches, nil
}

// rowsBefore finds the newest segment with batches of the partition that start before endOffset, and returns the index
// rows that locate those batches. Repeated calls go through a partition backwards, one segment at a time, until the
// result is empty.
func (l *Log) rowsBefore(partition uint32, endOffset uint64) (out []layout.PartitionRow, err error) {
	s, err := l.readConsistent(func() (*segment, error) {
		search := partitionSearch{
			log: l, segments: *l.segments.Load(), partition: partition, offset: endOffset - 1, maxBatches: 1,
		}
		err := search.run()
		return search.bestSegment, err
	})
	defer Lease{s}.Release()
	if err != nil || s == nil {
		return nil, err
	}
	err = l.eachRow(s, partition, anyOffset, func(r layout.PartitionRow) bool {
		if r.BaseOffset < endOffset {
			out = append(out, r)
		}
		return r.BaseOffset < endOffset
	})
	return out, err
}

// VisitBatchSizes lists the record batches of one segment, without reading their records. entryIndex selects the
// segment: it is the Raft index of any log entry in it. The callback receives each batch's partition, base offset and
// size in bytes, ordered by partition and then by offset.
//
// Errors: *IndexError if no segment contains entryIndex; *CorruptionError, *FaultError, ErrClosed.
func (l *Log) VisitBatchSizes(entryIndex uint64, visit func(partition uint32, offset uint64, bytes int)) error {
	return l.scanSegment(entryIndex, func(s *segment) error { return l.visitRows(s, visit) })
}

// scanSegment calls scan with the segment that holds the entry with this index.
func (l *Log) scanSegment(index uint64, scan func(s *segment) error) error {
	s, err := l.pinByIndex(index)
	if err != nil {
		return l.entryError(index, nil, err)
	}
	defer Lease{s}.Release()
	if err := scan(s); err != nil {
		l.reportDamage(err)
		return fmt.Errorf("read the segment with entry %d: %w", index, err)
	}
	return nil
}

// visitRows calls visit for each batch that the partition index of s lists.
func (l *Log) visitRows(s *segment, visit func(partition uint32, offset uint64, bytes int)) (err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	end := s.endFilePos.Load() // before the rows, so that there is a row for each batch before end
	rows, err := l.allRows(s)
	if err != nil {
		return err
	}
	for i := range rows.count() {
		if r := rows.row(i); int64(r.FilePos) < end {
			visit(r.Partition, r.BaseOffset, int(r.Length))
		}
	}
	return nil
}

// ReadBatches calls visit for each batch in the segment that holds the entry with this index, in the order of the log,
// with the index of the batch's entry. It reads the file sequentially, and verifies all checksums. body is valid until
// visit returns. An error of visit ends ReadBatches, which returns it.
//
// Errors: *IndexError if the log has no such segment; *CorruptionError for the first damage; *FaultError; ErrClosed.
func (l *Log) ReadBatches(index uint64, visit func(index uint64, r batch.Row, body []byte) error) error {
	entry := func(h layout.EntryHeader, body []byte) error {
		e := asEntry(&h, body)
		for r, b := range e.Batches() {
			if r.IsGap() {
				continue
			}
			if err := visit(h.Index, r, b); err != nil {
				return err
			}
		}
		return nil
	}
	return l.scanSegment(index, func(s *segment) error {
		_, err := l.readAll(s, new(layout.Source), entry)
		return err
	})
}

// readAll calls visit for each entry of s, in order, until there is damage or visit fails. It returns the log position
// after the last entry. source is a reusable read buffer. The caller holds a reference to s.
func (l *Log) readAll(
	s *segment, source *layout.Source, visit func(h layout.EntryHeader, body []byte) error,
) (Position, error) {
	scanner, done := l.walkFile(s, s.endFilePos.Load(), source)
	defer done()
	for pos := int64(layout.SegmentHeaderSize); pos < scanner.MaxFilePos; {
		h, body, err := scanner.EntryAt(pos)
		if err != nil {
			return scanner.LogPos, s.corruptionAt(pos, scanner.LogPos.Index+1, scanner.LogPos.Offset, err)
		}
		if err := visit(h, body); err != nil {
			return scanner.LogPos, err
		}
		scanner.LogPos = h.LogPosAfter()
		pos += layout.EntrySize(h.BodyLen)
	}
	return scanner.LogPos, nil
}

// seek scans and verifies entry headers, starting at file position pos, until match returns true. It returns the
// position and the header of that entry. If none matches, it returns the position after the last entry, and a zero
// header.
func (s *segment) seek(
	pos int64, match func(pos int64, h *layout.EntryHeader) bool,
) (int64, layout.EntryHeader, error) {
	end := s.endFilePos.Load()
	for pos < end {
		h, err := layout.ParseEntryHeader(s.data[pos:end], s.seed)
		if err != nil {
			return 0, h, s.corruptionAt(pos, unknownIndex, s.startLogPos.Offset, err)
		}
		if match(pos, &h) {
			return pos, h, nil
		}
		pos += layout.EntrySize(h.BodyLen)
	}
	return end, layout.EntryHeader{}, nil
}

// entryAfter returns the file position and the header of the first entry after the given index. If there is none, it
// returns the position after the last entry.
func (s *segment) entryAfter(index uint64) (int64, layout.EntryHeader, error) {
	from := int64(layout.SegmentHeaderSize)
	if index > s.startLogPos.Index {
		// Start at the nearest entry in the sparse index, which counts from the segment's first entry.
		from = s.index.scanPosForIndex(uint32(min(index-s.startLogPos.Index-1, math.MaxUint32)))
	}
	return s.seek(from, func(_ int64, h *layout.EntryHeader) bool { return h.Index > index })
}

// allRows returns the whole partition index of s: one row for each batch, sorted by partition and offset.
func (l *Log) allRows(s *segment) (partitionRows, error) {
	if live := s.partitionIndex.active.Load(); live != nil {
		return live.sort(), nil
	}
	return l.selectRows(s, (*sealedBatchIndex).all)
}
