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

// mergeRows returns the number of rows that ReadMerged keeps of each range.
func mergeRows(ranges []PartitionRange) int { return max(4, 2*maxRead/len(ranges)) }

// PartitionRange selects batches of a partition for [Log.ReadMerged]. The first batch has the record at Offset, and the last batch starts
// before End.
type PartitionRange struct {
	Partition   uint32
	Offset, End uint64
	// ReadMerged sets Empty if the log has no batch in the range, and Failed if its error concerns this partition.
	Empty, Failed bool
}

// has reports whether the range has the batch of a head.
func (r *PartitionRange) has(h *head) bool { return max(h.Offset, r.Offset) < r.End }

// MergedBatch is a batch that [Log.ReadMerged] returns. Its Term is 0.
type MergedBatch struct {
	PartitionBatch
	Range int // the position of its range in the argument
}

// ReadMerged returns the first batches of different partitions in the order of the log. It stops before the first batch of one of these
// partitions that is beyond its range, so it skips no batch. The caller must know that the records before each End are committed.
//
// The batches come from one segment. [Log.ReadPartition] describes the limit, the lease and the errors.
func (l *Log) ReadMerged(ranges []PartitionRange, limit Limit) ([]MergedBatch, Lease, error) {
	var out []MergedBatch
	s, err := l.consistent(func() (*segment, error) {
		out = nil
		for i := range ranges {
			ranges[i].Failed = false
		}
		s, heads, err := l.firstHeads(ranges)
		if err == nil && s != nil {
			out, err = l.merge(s, heads, ranges, limit)
		}
		return s, err
	})
	if err != nil && !errors.Is(err, ErrBeyondLimit) {
		l.report(err)
		err = fmt.Errorf("read partitions in order: %w", err)
	}
	if err != nil || len(out) == 0 {
		Lease{s}.Release()
		return nil, Lease{}, err
	}
	l.readAhead(s)
	return out, Lease{s}, nil
}

// head is the next batch of a range.
type head struct {
	layout.PartitionRow
	rest partitionRows // some of the partition's rows after it
	of   int           // the position of the range
}

// heads is a heap, whose first element has the lowest position in a segment.
type heads []head

func (h heads) Len() int           { return len(h) }
func (h heads) Less(i, j int) bool { return h[i].Position < h[j].Position }
func (h heads) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *heads) Push(x any)        { *h = append(*h, x.(head)) }

func (h *heads) Pop() any {
	*h = (*h)[:len(*h)-1]
	return nil // no caller needs the element
}

// firstHeads returns the first segment with the next batch of a range, and the heads in it. It sets Empty in the ranges. The caller
// must release the segment, also after an error.
func (l *Log) firstHeads(ranges []PartitionRange) (first *segment, found heads, err error) {
	segments := *l.segments.Load()
	for i := range ranges {
		r := &ranges[i]
		s, rows, err := l.rowsFrom(segments, r.Partition, r.Offset, mergeRows(ranges))
		h := head{of: i}
		if err == nil && s != nil {
			err = h.take(s, rows, mergeRows(ranges))
		}
		if err != nil {
			Lease{first}.Release()
			r.Failed = true
			return s, nil, err
		}
		r.Empty = s == nil || !r.has(&h)
		switch {
		case s == nil:
		case s == first:
			found = append(found, h)
		case first == nil || s.before.Index < first.before.Index:
			s, first, found = first, s, append(found[:0], h)
		}
		Lease{s}.Release()
	}
	return first, found, nil
}

// take moves the head to the first of the rows of findRows. It copies up to n further rows, so that it holds on to no long list.
func (h *head) take(s *segment, rows partitionRows, n int) (err error) {
	defer catchFault(s.path, &err, debug.SetPanicOnFault(true))
	h.PartitionRow = rows.row(0)
	end := min(1+n, rows.search(h.Partition, math.MaxUint64))
	h.rest = slices.Clone(rows[layout.PartitionRowSize : end*layout.PartitionRowSize])
	return nil
}

// advance moves a head to the next batch of its partition in s. It reports whether there is one.
func (l *Log) advance(s *segment, h *head, n int) (bool, error) {
	if len(h.rest) == 0 {
		rows, _, err := l.findRows(s, h.Partition, h.Offset, n)
		if err == nil && len(rows) > 0 {
			err = h.take(s, rows, n)
		}
		if err != nil || len(h.rest) == 0 {
			return false, err
		}
	}
	h.PartitionRow, h.rest = h.rest.row(0), h.rest[layout.PartitionRowSize:]
	return true, nil
}

// merge returns the batches of s in order, from the heads on.
func (l *Log) merge(s *segment, next heads, ranges []PartitionRange, limit Limit) (out []MergedBatch, err error) {
	defer catchFault(s.path, &err, debug.SetPanicOnFault(true))
	end := s.end.Load()
	pages := l.disk.loader(s.m, &s.resident, end)
	var chosen []head
	for heap.Init(&next); len(next) > 0 && ranges[next[0].of].has(&next[0]); {
		h := &next[0]
		if !limit.take(len(chosen), int(h.Length)) {
			if len(chosen) == 0 {
				return nil, ErrBeyondLimit
			}
			break
		}
		chosen = append(chosen, *h)
		pages.want(int64(h.Position), int64(h.Length))
		more, err := l.advance(s, h, mergeRows(ranges))
		if err != nil {
			pages.wait()
			ranges[h.of].Failed = true
			return nil, err
		}
		if more {
			heap.Fix(&next, 0)
		} else {
			heap.Pop(&next)
		}
	}
	pages.wait()
	out = make([]MergedBatch, 0, len(chosen))
	for _, h := range chosen {
		body, err := s.batchAt(&h.PartitionRow, end)
		if err != nil && len(out) > 0 {
			break // a read that starts at this batch returns the error
		}
		if err != nil {
			ranges[h.of].Failed = true
			return nil, s.corruptBatch(&h.PartitionRow, err)
		}
		out = append(out, MergedBatch{PartitionBatch{Offset: h.Offset, Checksum: h.Checksum, Body: body}, h.of})
	}
	return out, nil
}
