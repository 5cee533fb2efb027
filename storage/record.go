package storage

import (
	"cmp"
	"errors"
	"fmt"
	"runtime/debug"
	"sort"
	"sync"
	"time"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// ReadPartitionRecord returns the record at an offset of a partition, and the batch that holds it, without its Term. The caller must know that
// the record is committed. Both results stay valid until the lease is released, as described for [Log.Read].
//
// If the batch is compressed, ReadPartitionRecord first calls reserve with the bytes that the decompressed batch takes. It verifies the
// batch's checksum, unless the batch is long and an earlier call has verified it in the last 10 seconds.
//
// Errors: ErrNoRecord if the log does not have the record; the error of reserve; and those of [Log.ReadPartition].
func (l *Log) ReadPartitionRecord(partition uint32, offset uint64, reserve func(bytes int) error) (rec Record, b PartitionBatch, _ Lease, err error) {
	s, err := l.consistent(func() (*segment, error) {
		search := partitionSearch{log: l, segments: *l.segments.Load(), partition: partition, offset: offset, limit: 1}
		if err := search.run(); err != nil || search.best == nil {
			return search.best, cmp.Or(err, ErrNoRecord)
		}
		b, err = search.best.readRecord(search.rows, offset, unzipper{&l.unzip, reserve}, &rec)
		return search.best, err
	})
	if err != nil {
		Lease{s}.Release()
		l.report(err)
		return Record{}, PartitionBatch{}, Lease{}, fmt.Errorf("read offset %d of the partition: %w", offset, err)
	}
	return rec, b, Lease{s}, nil
}

// readRecord decodes the record at offset from the batch in the first row, which must not start after it, and returns that batch.
func (s *segment) readRecord(rows partitionRows, offset uint64, z unzipper, rec *Record) (b PartitionBatch, err error) {
	defer catchFault(s.path, &err, debug.SetPanicOnFault(true))
	row := rows.row(0)
	id := batchID{container: s.first(), seed: s.stored, position: uint64(row.Position), checksum: row.Checksum}
	body, index, err := s.indexedBatch(id, &row)
	if err != nil {
		return b, s.corruptBatch(&row, err)
	}
	records, err := z.reader(id, row.Offset, body)
	if err == nil {
		err = findRecord(&records, index.positionBefore(offset-row.Offset), offset, rec)
	}
	if err != nil && !errors.Is(err, errReserve) && !errors.Is(err, ErrNoRecord) {
		return b, s.corruptBatch(&row, err)
	}
	return PartitionBatch{Offset: row.Offset, Checksum: row.Checksum, Body: body}, err
}

// indexedBatch returns a verified batch and its index, which may be empty.
func (s *segment) indexedBatch(id batchID, row *layout.PartitionRow) ([]byte, recordIndex, error) {
	cache, end := &s.log.recordIndexes, s.end.Load()
	from, to := int64(row.Position), int64(row.Position)+int64(row.Length)
	now := s.log.opts.Executor.Now()
	if index, found := cache.get(id, now); found && to <= end {
		return s.b[from:to:to], index, nil
	}
	pages := s.log.disk.loader(s.m, &s.resident, end)
	pages.load(from, to-from)
	body, err := s.batchAt(row, end)
	if err != nil || len(body) < checkedBlock {
		return body, nil, err
	}
	index := newRecordIndex(body)
	cache.put(id, index, now)
	return body, index, nil
}

const (
	// recordInterval is the least distance between two points of a recordIndex, in bytes of the batch.
	recordInterval = 1024
	// maxIndexedBytes bounds the memory of a recordIndexCache. It is enough for more than 1 GiB of batches.
	maxIndexedBytes = 16 << 20
	// The approximate memory of a recordIndex in the cache, and of each of its points, in bytes.
	recordIndexBytes, recordPointBytes = 128, 8
)

// recordIndex is a sparse index of the records in one batch, in ascending order.
type recordIndex []recordPoint

type recordPoint struct{ offsetDelta, position uint32 }

// newRecordIndex returns the index of a batch. A compressed batch has an empty one, and the index of a malformed batch ends early.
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

// positionBefore returns the position in the batch from which to look for the record with this offset delta, or 0 for the first record.
func (x recordIndex) positionBefore(delta uint64) int {
	n := sort.Search(len(x), func(i int) bool { return uint64(x[i].offsetDelta) > delta })
	if n == 0 {
		return 0
	}
	return int(x[n-1].position)
}

// recordIndexCache has the indexes of long batches that were verified recently, so that reading one record does not cost as much as
// reading its whole batch. It starts again after loadedFor, because the kernel may have read a batch from a failing disk since then.
// It is safe for concurrent use.
type recordIndexCache struct {
	mu      sync.RWMutex
	indexes map[batchID]recordIndex
	bytes   int       // approximate memory of indexes
	since   time.Time // when indexes was empty
}

func (c *recordIndexCache) expired(now time.Time) bool { return now.Sub(c.since).Abs() > loadedFor }

func (c *recordIndexCache) get(id batchID, now time.Time) (index recordIndex, found bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	index, found = c.indexes[id]
	return index, found && !c.expired(now)
}

func (c *recordIndexCache) put(id batchID, index recordIndex, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.indexes == nil || c.expired(now) || c.bytes >= maxIndexedBytes {
		c.indexes, c.bytes, c.since = map[batchID]recordIndex{}, 0, now
	}
	c.indexes[id] = index
	c.bytes += recordIndexBytes + cap(index)*recordPointBytes
}

// clear makes readers verify all batches again.
func (c *recordIndexCache) clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.indexes = nil
}
