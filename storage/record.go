package storage

import (
	"cmp"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
)

// ReadPartitionRecord returns the record at an offset of a partition, and the batch that holds it, without its Term.
// The caller must know that the record is committed. Both results stay valid until the lease is released, as described
// for [Log.Read].
//
// If the batch is compressed, ReadPartitionRecord first calls reserve with the bytes that the decompressed batch takes.
// It verifies the batch's checksum, unless the batch is long and an earlier call has verified it in the last 10
// seconds.
//
// Errors: ErrNoRecord if the log does not have the record; the error of reserve; and those of [Log.ReadPartition].
func (l *Log) ReadPartitionRecord(
	partition uint32, offset uint64, reserve func(bytes int) error,
) (rec Record, b PartitionBatch, _ Lease, err error) {
	s, err := l.readConsistent(func() (*segment, error) {
		s, found, err := l.findBatch(partition, offset)
		if err == nil {
			b, err = s.readRecord(&found, offset, reserve, &rec)
		}
		return s, err
	})
	if err != nil {
		Lease{s}.Release()
		l.reportDamage(err)
		return Record{}, PartitionBatch{}, Lease{}, fmt.Errorf("read offset %d of the partition: %w", offset, err)
	}
	return rec, b, Lease{s}, nil
}

// verifiedBatch locates a batch whose checksum was verified recently, so that reads of its single records can skip that
// work.
type verifiedBatch struct {
	row     layout.PartitionRow
	end     uint64      // the offset after it
	index   recordIndex // may be empty
	segment uint64      // the first index of its segment
	seed    uint32      // of its segment, which changes when the segment is cleaned
	epoch   uint64      // of the log, which changes when the log is truncated
}

// acquireSegment returns the batch's segment, which the caller must release, or nil if it has been removed or cleaned
// since.
func (b *verifiedBatch) acquireSegment(segments []*segment) *segment {
	s := segmentByIndex(segments, b.segment)
	unchanged := s != nil && s.firstIndex() == b.segment && s.storedSeed == b.seed
	if !unchanged || s.acquire() != nil {
		return nil
	}
	return s
}

// findBatch returns the last batch of a partition that starts at or before offset. The caller must release the segment,
// also after an error.
func (l *Log) findBatch(partition uint32, offset uint64) (*segment, verifiedBatch, error) {
	epoch := l.truncationEpoch.Load()
	segments := *l.segments.Load()
	// Long batches are cached after their verification. A truncation of the log invalidates them.
	cached, found := l.verified.get(partition, offset, l.opts.Executor)
	if found && cached.epoch == epoch && !l.closeCalled.Load() {
		if s := cached.acquireSegment(segments); s != nil {
			return s, cached, nil
		}
	}
	search := partitionSearch{log: l, segments: segments, partition: partition, offset: offset, limit: 1}
	if err := search.run(); err != nil || search.best == nil {
		return search.best, verifiedBatch{}, cmp.Or(err, ErrNoRecord)
	}
	b, err := search.best.verifyBatch(search.rows)
	if err == nil && b.row.Length >= checkedBlock {
		b.epoch = epoch
		l.verified.put(b, offset, l.opts.Executor.Now())
	}
	return search.best, b, err
}

// verifyBatch loads and verifies the batch to which the first of rows points. For a long batch, it also builds an index
// of its records.
func (s *segment) verifyBatch(rows partitionRows) (b verifiedBatch, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	b = verifiedBatch{row: rows.row(0), segment: s.firstIndex(), seed: s.storedSeed}
	end := s.endPos.Load()
	pages := s.log.disk.loader(s.mapping, &s.resident, end)
	pages.load(int64(b.row.Position), int64(b.row.Length))
	body, err := s.batchAt(&b.row, end)
	if err != nil {
		return b, s.corruptBatch(&b.row, err)
	}
	if len(body) >= checkedBlock {
		h, _ := batch.ParseHeader(body) // readRecord reports a malformed batch
		b.end, b.index = b.row.Offset+uint64(h.LastOffsetDelta)+1, newRecordIndex(body)
	}
	return b, nil
}

// readRecord decodes the record at offset from a batch of s, and returns that batch.
func (s *segment) readRecord(
	b *verifiedBatch, offset uint64, reserve func(bytes int) error, rec *Record,
) (_ PartitionBatch, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	row := &b.row
	body := s.data[row.Position:][:row.Length:row.Length]
	id := batchID{container: b.segment, seed: b.seed, position: uint64(row.Position), checksum: row.Checksum}
	records, err := s.log.decompressed.reader(id, row.Offset, body, reserve)
	if err == nil {
		err = findRecord(&records, b.index.positionBefore(offset-row.Offset), offset, rec)
	}
	if err != nil && !errors.Is(err, errReserve) && !errors.Is(err, ErrNoRecord) {
		err = s.corruptBatch(row, err)
	}
	return PartitionBatch{Offset: row.Offset, Checksum: row.Checksum, Body: body}, err
}

const (
	// recordInterval is the least distance between two points of a recordIndex, in bytes of the batch.
	recordInterval = 1024
	// maxIndexedBytes bounds the memory of a batchCache. It is enough for more than 1 GiB of batches.
	maxIndexedBytes = 16 << 20
	// The approximate memory of a batch in the cache, and of each point of its index, in bytes.
	cachedBatchBytes, recordPointBytes = 192, 8
	// cacheRange is the number of offsets whose batches share a list in the cache.
	cacheRange = 4096
)

// recordIndex is a sparse index of the records in one batch, in ascending order.
type recordIndex []recordPoint

// recordPoint maps the offset delta of a record to its byte position within the batch.
type recordPoint struct{ offsetDelta, position uint32 }

// newRecordIndex returns the index of a batch. A compressed batch has an empty one, and the index of a malformed batch
// ends early.
func newRecordIndex(body []byte) recordIndex {
	records, err := batch.NewReader(body, 0)
	if err != nil {
		return nil
	}
	index := make(recordIndex, 0, min(len(body)/recordInterval, int(records.Header().Count)))
	for due := recordInterval; ; {
		position := records.Position()
		delta, ok, err := records.Skip()
		if !ok || err != nil {
			return index
		}
		if position >= due {
			index = append(index, recordPoint{uint32(delta), uint32(position)})
			due = position + recordInterval
		}
	}
}

// positionBefore returns the position in the batch from which to look for the record with this offset delta, or 0 for
// the first record.
func (x recordIndex) positionBefore(delta uint64) int {
	n := sort.Search(len(x), func(i int) bool { return uint64(x[i].offsetDelta) > delta })
	if n == 0 {
		return 0
	}
	return int(x[n-1].position)
}

// batchCache remembers long batches that were verified recently, so that reading one record does not cost as much as
// finding and checksumming its whole batch. It expires after loadedFor, because the kernel may have reread a batch from
// a failing disk. It is safe for concurrent use.
type batchCache struct {
	mu      sync.RWMutex
	batches map[cacheKey][]verifiedBatch // each list is sorted by offset
	bytes   int                          // approximate memory of batches
	since   time.Time                    // when batches was empty
}

// cacheKey selects a list of batches in a batchCache. offsetRange is the offset divided by cacheRange.
type cacheKey struct{ partition, offsetRange uint64 }

func (c *batchCache) expired(now time.Time) bool { return now.Sub(c.since).Abs() > loadedFor }

// get returns the batch that holds an offset of a partition.
func (c *batchCache) get(partition uint32, offset uint64, clock executor.Executor) (b verifiedBatch, found bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	list := c.batches[cacheKey{uint64(partition), offset / cacheRange}]
	i := sort.Search(len(list), func(i int) bool { return list[i].end > offset })
	if i == len(list) || list[i].row.Offset > offset || c.expired(clock.Now()) {
		return b, false
	}
	return list[i], true
}

// put caches the batch b, under the offset for which it was looked up. A cache that is full or expired is emptied
// first.
func (c *batchCache) put(b verifiedBatch, offset uint64, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.batches == nil || c.expired(now) || c.bytes >= maxIndexedBytes {
		c.batches, c.bytes, c.since = map[cacheKey][]verifiedBatch{}, 0, now
	}
	key := cacheKey{uint64(b.row.Partition), offset / cacheRange}
	list := c.batches[key]
	from := sort.Search(len(list), func(i int) bool { return list[i].end > b.row.Offset })
	to := sort.Search(len(list), func(i int) bool { return list[i].row.Offset >= b.end })
	c.batches[key] = slices.Replace(list, from, to, b) // overlapping batches are outdated
	c.bytes += cachedBatchBytes + cap(b.index)*recordPointBytes
}

// clear makes readers verify all batches again.
func (c *batchCache) clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.batches = nil
}
