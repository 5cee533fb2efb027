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
// Errors: ErrNoRecord if the log does not have the record; batch.ErrStub if it has only a stub for it; the error of
// reserve; and those of [Log.ReadPartition].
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
	row               layout.PartitionRow
	endOffset         uint64      // the offset after it
	index             recordIndex // locates records within the batch; may be empty
	segmentFirstIndex uint64      // the index of its segment's first entry
	seed              uint32      // the segment's checksum seed; if that changes, the segment was rewritten
	truncationEpoch   uint64      // Log.truncationEpoch; if that changes, the log was truncated
}

// acquireSegment returns the batch's segment, which the caller must release, or nil if it has been removed or cleaned
// since.
func (b *verifiedBatch) acquireSegment(segments []*segment) *segment {
	// A rewritten segment can keep its first index, but gets a new checksum seed.
	s := segmentByIndex(segments, b.segmentFirstIndex)
	unchanged := s != nil && s.firstIndex() == b.segmentFirstIndex && s.storedSeed == b.seed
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
	cached, found := l.verifiedBatches.get(partition, offset, l.opts.Executor)
	if found && cached.truncationEpoch == epoch && !l.closeCalled.Load() {
		if s := cached.acquireSegment(segments); s != nil {
			return s, cached, nil
		}
	}
	search := partitionSearch{log: l, segments: segments, partition: partition, offset: offset, maxBatches: 1}
	if err := search.run(); err != nil || !search.found() {
		return search.bestSegment, verifiedBatch{}, cmp.Or(err, ErrNoRecord)
	}
	b, err := search.bestSegment.verifyBatch(search.rows)
	if err == nil && b.row.Length >= verifyOnceBytes {
		b.truncationEpoch = epoch
		l.verifiedBatches.put(b, offset, l.opts.Executor.Now())
	}
	return search.bestSegment, b, err
}

// verifyBatch reads the batch that the first of the partition index rows locates, and verifies its checksum. For a
// batch of at least verifyOnceBytes bytes, it also builds an index of the records.
func (s *segment) verifyBatch(rows partitionRows) (b verifiedBatch, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	b = verifiedBatch{row: rows.row(0), segmentFirstIndex: s.firstIndex(), seed: s.storedSeed}
	end := s.endFilePos.Load()
	pages := s.log.disk.loader(s.mapping, &s.cachedPages, end)
	pages.load(int64(b.row.FilePos), int64(b.row.Length))
	body, err := s.batchAt(&b.row, end)
	if err != nil {
		return b, s.corruptBatch(&b.row, err)
	}
	if len(body) >= verifyOnceBytes {
		h, _ := batch.ParseHeader(body) // readRecord reports a malformed batch
		b.endOffset = b.row.BaseOffset + uint64(h.LastOffsetDelta) + 1
		b.index = newRecordIndex(body)
	}
	return b, nil
}

// readRecord decodes the record at offset into rec. b locates the record's batch in s, and that batch is returned. If
// the batch must be decompressed, reserve is first asked for the memory, unless it is nil.
func (s *segment) readRecord(
	b *verifiedBatch, offset uint64, reserve func(bytes int) error, rec *Record,
) (_ PartitionBatch, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	row := &b.row
	body := s.data[row.FilePos:][:row.Length:row.Length]
	// id is the batch's key in the cache of decompressed batches.
	id := batchID{container: b.segmentFirstIndex, seed: b.seed, position: uint64(row.FilePos), checksum: row.Checksum}
	records, err := s.log.decompressed.reader(id, row.BaseOffset, body, reserve)
	if err == nil {
		err = findRecord(&records, b.index.positionBefore(offset-row.BaseOffset), offset, rec)
	}
	// Any error means damage, except that reserve has refused the memory or that the log does not have the record.
	notInLog := errors.Is(err, ErrNoRecord) || errors.Is(err, batch.ErrStub)
	if err != nil && !errors.Is(err, errMemoryRefused) && !notInLog {
		err = s.corruptBatch(row, err)
	}
	return PartitionBatch{Offset: row.BaseOffset, Checksum: row.Checksum, Body: body}, err
}

// Sizes for batchCache, which remembers long batches that were verified recently, and where their records are.
const (
	// The cache notes the position of one record (a point) for about every recordInterval bytes of a batch.
	recordInterval = 1024
	// maxIndexedBytes bounds the memory of a batchCache. It is enough for more than 1 GiB of batches.
	maxIndexedBytes = 16 << 20
	// The approximate memory of a cached batch, and of each of its points, in bytes.
	cachedBatchBytes, recordPointBytes = 192, 8
	// The cache groups batches by offset/offsetsPerCacheKey, so that a lookup searches only a short list.
	offsetsPerCacheKey = 4096
)

// recordIndex is a sparse index of the records in one batch, in ascending order.
type recordIndex []recordPoint

// recordPoint maps the offset delta of a record to its byte position within the batch.
type recordPoint struct{ offsetDelta, position uint32 }

// newRecordIndex returns a sparse index of a batch: the offset delta and byte position of one record about every
// recordInterval bytes. For a compressed batch, the index is empty. For a malformed one, it ends early.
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
// finding and checksumming its whole batch. The cache is emptied after the time pageCacheTTL. By then the kernel may
// have evicted a batch and reread it from a failing disk, so it must be verified again. It is safe for concurrent use.
type batchCache struct {
	mu      sync.RWMutex
	batches map[cacheKey][]verifiedBatch // each list is sorted by offset
	bytes   int                          // approximate memory of batches
	since   time.Time                    // when batches was empty
}

// cacheKey selects a list of batches in a batchCache. offsetRange is the offset divided by offsetsPerCacheKey.
type cacheKey struct{ partition, offsetRange uint64 }

func (c *batchCache) expired(now time.Time) bool { return now.Sub(c.since).Abs() > pageCacheTTL }

// get returns the cached batch that holds an offset of a partition. It finds nothing if the cache is too old to trust.
func (c *batchCache) get(partition uint32, offset uint64, clock executor.Executor) (b verifiedBatch, found bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	// The cache has one short, sorted list of batches for each offsetsPerCacheKey offsets of a partition.
	list := c.batches[cacheKey{uint64(partition), offset / offsetsPerCacheKey}]
	i := sort.Search(len(list), func(i int) bool { return list[i].endOffset > offset })
	if i == len(list) || list[i].row.BaseOffset > offset || c.expired(clock.Now()) {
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
		c.batches = map[cacheKey][]verifiedBatch{}
		c.bytes = 0
		c.since = now
	}
	// The cache has one sorted list of batches for each partition and each range of offsetsPerCacheKey offsets.
	key := cacheKey{uint64(b.row.Partition), offset / offsetsPerCacheKey}
	list := c.batches[key]
	from := sort.Search(len(list), func(i int) bool { return list[i].endOffset > b.row.BaseOffset })
	to := sort.Search(len(list), func(i int) bool { return list[i].row.BaseOffset >= b.endOffset })
	c.batches[key] = slices.Replace(list, from, to, b) // overlapping batches are outdated
	c.bytes += cachedBatchBytes + cap(b.index)*recordPointBytes
}

// clear makes readers verify all batches again.
func (c *batchCache) clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.batches = nil
}
