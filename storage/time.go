package storage

import (
	"errors"
	"fmt"
	"runtime/debug"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// OffsetForTime returns the lowest offset whose record has a timestamp of at least ms, in milliseconds since the Unix
// epoch, or the end offset if there is no such record. Timestamps need not be in order. The entries that it reads are
// verified as in [Log.Read].
//
// OffsetForTime skips segments whose largest timestamp is less than ms. In the first other segment, it starts at the
// last index point before which all timestamps are less than ms.
//
// Errors: *CorruptionError, *FaultError, ErrClosed.
func (l *Log) OffsetForTime(ms int64) (offset uint64, err error) {
	return l.OffsetForTimeReserving(ms, nil)
}

// OffsetForTimeReserving is like [Log.OffsetForTime], but lets the caller limit memory. Before it decompresses a batch,
// it calls reserve with the decompressed size, and stops if that fails. It holds one decompressed batch at a time.
func (l *Log) OffsetForTimeReserving(ms int64, reserve func(bytes int) error) (offset uint64, err error) {
	_, err = l.readConsistent(func() (_ *segment, err error) {
		offset, err = l.offsetForTime(ms, decompressor{&l.decompressed, reserve})
		return nil, err
	})
	if err != nil {
		l.reportDamage(err)
		return 0, fmt.Errorf("offset for time %d: %w", ms, err)
	}
	return offset, nil
}

// offsetForTime returns the lowest offset with a timestamp of at least ms, or the end offset if there is none.
func (l *Log) offsetForTime(ms int64, z decompressor) (offset uint64, err error) {
	if l.closeCalled.Load() {
		return 0, ErrClosed
	}
	// Load end before segments, so that the segments hold all records before end.
	endOffset := l.endOffset.Load()
	for _, s := range *l.segments.Load() {
		if s.maxTime.Load() < ms {
			continue
		}
		if err := s.acquire(); err != nil {
			return 0, err
		}
		offset, found, err := s.offsetForTime(ms, endOffset, z)
		Lease{s}.Release()
		if found || err != nil {
			return offset, err
		}
	}
	return endOffset, nil
}

// FindTimeInPartition searches a partition by timestamp, starting at fromOffset. It returns the base offset of the
// first batch that may have a record with a timestamp of at least ms, in Unix milliseconds. found is false if there is
// no such batch. The batch may be written but not yet visible to readers. Only batches in KindBatches entries are
// found.
//
// The search normally reads only the indexes. But if a batch was damaged when it was indexed, the index lacks its
// timestamp, so the search reads the batch. If it is still damaged, it may be returned whatever its timestamps are.
//
// Errors: *CorruptionError, *FaultError, ErrBusy, ErrClosed.
func (l *Log) FindTimeInPartition(
	partition uint32, fromOffset uint64, ms int64,
) (offset uint64, found bool, err error) {
	_, err = l.readConsistent(func() (*segment, error) {
		search := partitionSearch{
			log: l, segments: *l.segments.Load(), partition: partition, offset: fromOffset, maxBatches: 1,
		}
		err := search.run()
		Lease{search.bestSegment}.Release()
		if err != nil {
			return nil, err
		}
		found = false
		// Begin with the segment that holds fromOffset, which is the one before search.nextSegmentNum, or else with the
		// oldest.
		start := max(search.nextSegmentNum-1, 0)
		return nil, l.eachSegment(search.segments, start, partition, ms, func(s *segment) (bool, error) {
			err := l.eachRow(s, partition, fromOffset, func(r layout.PartitionRow) bool {
				offset = r.BaseOffset
				found = s.maxTimeOf(&r) >= ms
				return !found
			})
			return found, err
		})
	})
	if err != nil {
		l.reportDamage(err)
		return 0, false, fmt.Errorf("find time %d in the partition: %w", ms, err)
	}
	return offset, found, nil
}

// maxTimeOf returns the largest timestamp of the batch to which the index row r points. The row normally has it, but
// holds unknownTime if the batch was damaged when it was indexed. The batch may have been repaired since, so maxTimeOf
// then reads it. If it is still damaged, the result is unknownTime. The caller must catch faults of the mapped file.
func (s *segment) maxTimeOf(r *layout.PartitionRow) int64 {
	if r.MaxTime != unknownTime {
		return r.MaxTime
	}
	body, err := s.batchAt(r, s.endFilePos.Load())
	if err != nil || len(body) < batch.HeaderSize {
		return unknownTime
	}
	return batch.MaxTimestamp(body)
}

// offsetForTime finds the segment's first record with a timestamp of at least ms. It ignores entries from endOffset on.
func (s *segment) offsetForTime(ms int64, endOffset uint64, z decompressor) (offset uint64, found bool, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	limit := s.endFilePos.Load()
	p := s.index.pointForTime(ms)
	pos, recordPos := int64(p.EntryFilePos), int(p.RecordBodyPos)
	for pos+layout.EntryHeaderSize <= limit {
		h, body, err := s.verifiedEntryAt(pos, limit)
		if err == nil && h.Offset >= endOffset {
			break
		}
		if err == nil {
			offset, found, err = firstSince(ms, &h, body, recordPos, z)
		}
		if errors.Is(err, errMemoryRefused) {
			// The caller has refused the memory for decompression, which is no corruption.
			return 0, false, err
		}
		if err != nil {
			return 0, false, s.corruptionAt(pos, h.Index, h.Offset, err)
		}
		if found {
			return offset, true, nil
		}
		pos += layout.EntrySize(h.BodyLen)
		recordPos = 0 // later entries are searched from their first record
	}
	return 0, false, nil
}

// firstSince finds the first record of an entry with a timestamp of at least ms. recordPos is the byte position in the
// batch at which to start; 0 stands for the first record. It is always 0 for an entry with several batches.
func firstSince(
	ms int64, h *layout.EntryHeader, body []byte, recordPos int, z decompressor,
) (offset uint64, found bool, err error) {
	e := asEntry(h, body)
	baseOffset := h.Offset
	for row, b := range e.Batches() {
		if !row.IsGap() {
			if offset, found, err = firstInBatch(ms, h, baseOffset, b, recordPos, z); found || err != nil {
				return offset, found, err
			}
		}
		baseOffset += uint64(row.Count)
	}
	return 0, false, nil
}

// firstInBatch finds the first record of a batch with a timestamp of at least ms. h is the header of the batch's entry.
// recordPos is the byte position in body at which to start; 0 stands for the first record.
func firstInBatch(
	ms int64, h *layout.EntryHeader, baseOffset uint64, body []byte, recordPos int, z decompressor,
) (offset uint64, found bool, err error) {
	batchHeader, err := batch.ParseHeader(body)
	if err != nil || batchHeader.MaxTimestamp < ms {
		return 0, false, err
	}
	if batch.IsStub(body) {
		return baseOffset, true, nil // the timestamps of its records are not in the log
	}
	records, err := z.cache.reader(batchIDOf(h, baseOffset), baseOffset, body, z.reserve)
	if err == nil && recordPos > 0 {
		err = records.Seek(recordPos)
	}
	for err == nil {
		var timestamp int64
		var ok bool
		if offset, timestamp, ok, err = records.SkipTime(); !ok || err != nil {
			break
		}
		if timestamp >= ms {
			return offset, true, nil
		}
	}
	return 0, false, err
}

// decompressor bundles the cache and the caller's memory limit with which a search by timestamp decompresses batches.
type decompressor struct {
	cache   *decompressionCache
	reserve func(bytes int) error // may be nil
}
