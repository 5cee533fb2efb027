package storage

import (
	"container/heap"
	"errors"
	"fmt"
	"math"
	"runtime/debug"
	"slices"

	"github.com/zue-log/zue/storage/internal/layout"
)

// rowsPerCursor returns how many batch locations (rows of the partition index) ReadMerged buffers for each partition.
// The partitions share a budget of twice the batches that one read can return, but each gets at least 4.
func rowsPerCursor(ranges []PartitionRange) int { return max(4, 2*maxReadBatches/len(ranges)) }

// PartitionRange selects batches of a partition for [Log.ReadMerged]. The first batch has the record at Offset, and the
// last batch starts before End.
type PartitionRange struct {
	Partition   uint32
	Offset, End uint64
	// ReadMerged sets Empty if the log has no batch in the range, and Failed if its error concerns this partition.
	Empty, Failed bool
}

// has reports whether the batch at the cursor h starts before r.End. It is always false for an empty range.
func (r *PartitionRange) has(h *mergeCursor) bool { return max(h.BaseOffset, r.Offset) < r.End }

// MergedBatch is a batch that [Log.ReadMerged] returns. Its Term is 0.
type MergedBatch struct {
	PartitionBatch
	Range int // index of the batch's PartitionRange in the argument of ReadMerged
}

// ReadMerged reads from several partitions at once, and returns their batches interleaved in the order in which they
// were appended. Each partition has its own range of offsets. As soon as the next batch is beyond its partition's
// range, the whole read stops, because going on would skip that batch. The caller must know that the records before
// each range's End are committed.
//
// The batches come from one segment. [Log.ReadPartition] describes the limit, the lease and the errors.
func (l *Log) ReadMerged(ranges []PartitionRange, limit Limit) ([]MergedBatch, Lease, error) {
	var out []MergedBatch
	s, err := l.readConsistent(func() (*segment, error) {
		out = nil
		for i := range ranges {
			ranges[i].Failed = false
		}
		s, heads, err := l.firstCursors(ranges)
		if err == nil && s != nil {
			out, err = l.merge(s, heads, ranges, limit)
		}
		return s, err
	})
	if err != nil && !errors.Is(err, ErrBeyondLimit) {
		l.reportDamage(err)
		err = fmt.Errorf("read partitions in order: %w", err)
	}
	if err != nil || len(out) == 0 {
		Lease{s}.Release()
		return nil, Lease{}, err
	}
	l.readAhead(s)
	return out, Lease{s}, nil
}

// mergeCursor points at the next unread batch of one partition during [Log.ReadMerged].
type mergeCursor struct {
	layout.PartitionRow
	rest       partitionRows // buffered index rows of the partition's following batches
	rangeIndex int           // index of the partition's PartitionRange
}

// mergeHeap is a min-heap of per-partition cursors within one segment, ordered by the file position of their next
// batch.
type mergeHeap []mergeCursor

func (h mergeHeap) Len() int           { return len(h) }
func (h mergeHeap) Less(i, j int) bool { return h[i].FilePos < h[j].FilePos }
func (h mergeHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *mergeHeap) Push(x any)        { *h = append(*h, x.(mergeCursor)) }

func (h *mergeHeap) Pop() any {
	*h = (*h)[:len(*h)-1]
	return nil // no caller needs the element
}

// firstCursors finds where a read of several partitions begins. It returns the oldest segment in which any of the
// ranges begins, and cursors for the ranges that begin there. It marks a range as Empty if the log has no batch in it,
// and as Failed if its lookup fails. The caller must release the segment, even after an error.
func (l *Log) firstCursors(ranges []PartitionRange) (oldest *segment, cursors mergeHeap, err error) {
	segments := *l.segments.Load()
	for i := range ranges {
		r := &ranges[i]
		// rows is the part of segment s's index that locates the range's first batches.
		s, rows, err := l.rowsFrom(segments, r.Partition, r.Offset, rowsPerCursor(ranges))
		cursor := mergeCursor{rangeIndex: i}
		if err == nil && s != nil {
			err = cursor.setRows(s, rows, rowsPerCursor(ranges))
		}
		if err != nil {
			Lease{oldest}.Release()
			r.Failed = true
			return s, nil, err
		}
		r.Empty = s == nil || !r.has(&cursor)
		switch {
		case s == nil:
		case s == oldest:
			cursors = append(cursors, cursor)
			Lease{s}.Release()
		case oldest == nil || s.startLogPos.Index < oldest.startLogPos.Index:
			Lease{oldest}.Release()
			oldest = s
			cursors = append(cursors[:0], cursor)
		default:
			Lease{s}.Release()
		}
	}
	return oldest, cursors, nil
}

// setRows points the cursor at the batch that rows[0] locates in s, and buffers the locations of up to maxBuffered
// following batches of the same partition.
func (h *mergeCursor) setRows(s *segment, rows partitionRows, maxBuffered int) (err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	h.PartitionRow = rows.row(0)
	partitionEnd := rows.search(h.Partition, math.MaxUint64)
	// Copy, because a subslice would keep all of rows from being garbage collected.
	h.rest = slices.Clone(rows.take(min(1+maxBuffered, partitionEnd)).skip(1))
	return nil
}

// advanceCursor moves the cursor to its partition's next batch in s, and reports whether there is one. When the
// cursor's buffer is empty, it fetches up to maxRows more rows from the partition index.
func (l *Log) advanceCursor(s *segment, cursor *mergeCursor, maxRows int) (bool, error) {
	if len(cursor.rest) == 0 {
		// The lookup returns the current batch again, followed by the rows that refill the buffer.
		rows, _, err := l.findBatchRows(s, cursor.Partition, cursor.BaseOffset, maxRows)
		if err == nil && len(rows) > 0 {
			err = cursor.setRows(s, rows, maxRows)
		}
		if err != nil || len(cursor.rest) == 0 {
			return false, err
		}
	}
	cursor.PartitionRow = cursor.rest.row(0)
	cursor.rest = cursor.rest.skip(1)
	return true, nil
}

// merge returns the batches of several partitions from s in file order, up to limit. It does a k-way merge with one
// cursor for each partition. ranges has the wanted offsets of each partition, and the merge stops at the first batch
// beyond them. If a partition causes an error, its range is marked as Failed.
func (l *Log) merge(
	s *segment, cursors mergeHeap, ranges []PartitionRange, limit Limit,
) (out []MergedBatch, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	end := s.endFilePos.Load()
	pages := l.disk.loader(s.mapping, &s.cachedPages, end)
	// First choose the batches, so that their pages can be loaded from the disk together. Then verify them.
	var chosen []mergeCursor
	heap.Init(&cursors)
	for len(cursors) > 0 {
		cursor := &cursors[0]
		if !ranges[cursor.rangeIndex].has(cursor) {
			break
		}
		if !limit.take(len(chosen), int(cursor.Length)) {
			if len(chosen) == 0 {
				return nil, ErrBeyondLimit
			}
			break
		}
		chosen = append(chosen, *cursor)
		pages.enqueue(int64(cursor.FilePos), int64(cursor.Length))
		more, err := l.advanceCursor(s, cursor, rowsPerCursor(ranges))
		if err != nil {
			pages.loadQueued()
			ranges[cursor.rangeIndex].Failed = true
			return nil, err
		}
		if more {
			heap.Fix(&cursors, 0)
		} else {
			heap.Pop(&cursors)
		}
	}
	pages.loadQueued()
	out = make([]MergedBatch, 0, len(chosen))
	for _, cursor := range chosen {
		body, err := s.batchAt(&cursor.PartitionRow, end)
		if err != nil && len(out) > 0 {
			break // a read that starts at this batch returns the error
		}
		if err != nil {
			ranges[cursor.rangeIndex].Failed = true
			return nil, s.corruptBatch(&cursor.PartitionRow, err)
		}
		b := PartitionBatch{Offset: cursor.BaseOffset, Checksum: cursor.Checksum, Body: body}
		out = append(out, MergedBatch{PartitionBatch: b, Range: cursor.rangeIndex})
	}
	return out, nil
}
