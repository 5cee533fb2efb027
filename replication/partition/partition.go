// Package partition reads the committed records of partitions.
//
// A [Reader] reads both the local log and the tiered objects in the bucket, so its callers need not know where a record
// is. Local batches point into memory-mapped files, and stay valid until their lease is released. Tiered batches come
// through a [Cache], whose entries are called parts: the index of an object, one of its blocks, or a window of a few
// batches.
package partition

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// scanBytes is how much of a partition is read at a time by the methods that visit many records.
const scanBytes = 256 << 10

// unreservedBytes is the size up to which [Reader.Record] keeps a tiered batch without charging it to the caller's
// memory budget.
const unreservedBytes = 16 << 10

// Reader reads the partitions of a log. Its methods may be called concurrently. Their errors wrap those of
// [catalog.Reader.Usage] and [storage.Log.ReadPartition], [ErrBucket], or that of a Reserve function. A method may wait
// for the bucket.
type Reader struct {
	Log     *storage.Log
	Catalog *catalog.Reader
	Cache   *Cache // nil without a bucket

	isolation  Isolation
	keepsStubs bool // stubs are returned as they are

	// These fields say how the reader downloads tiered records, and waits for them.
	waiter           Waiter  // waits for downloads on behalf of a client; may be nil
	lookup           *lookup // set while Each runs several reads whose downloads overlap
	mergedPartitions int     // how many partitions are being read together in log order, or 0
	neverWait        bool    // start a download, but do not wait for it
	waitBriefly      bool    // give up on a download early
	backward         bool    // download the batches before the requested one, instead of those after it
}

// Reserve is a callback with which a read asks its caller for memory. The read calls it before it decompresses a batch,
// and before [Reader.Record] holds on to a batch from tiered storage. Each call replaces the previous reservation,
// because a read holds only one batch at a time. An error ends the read.
type Reserve func(bytes int) error

// Unreserved is a [Reserve] that allows any amount of memory. It is for callers that limit their concurrent reads in
// another way.
func Unreserved(int) error { return nil }

// Batches appends a partition's batches in the offset range [offset, end) to dst, from the local log or the bucket. end
// must not exceed the partition's end offset. If there are no batches, the records in that range were removed. Local
// batches are valid until the lease is released. Stubs are returned as they are: see [Reader.Visible].
//
// Tiered batches are on the heap, and have no lease. If they must be downloaded first and limit.Strict is set, Batches
// does not wait, and returns storage.ErrBeyondLimit.
func (r Reader) Batches(dst []storage.PartitionBatch, partition uint32, offset, end uint64,
	limit storage.Limit) ([]storage.PartitionBatch, storage.Lease, error) {
	for {
		objects, err := r.tieredObjectsFrom(partition, offset)
		if len(objects) > 0 {
			dst, err = r.tieredBatches(dst, objects, offset, end, limit)
		}
		if len(objects) > 0 || err != nil {
			return dst, storage.Lease{}, err
		}
		batches, lease, err := r.Log.ReadPartition(dst, partition, offset, end, limit)
		// Try again if the offset was tiered during the read, because local batches may have been removed.
		if r.isLocal(partition, offset) {
			return batches, lease, err
		}
		lease.Release()
	}
}

// Record returns one record, without its headers, which could take much memory. The record is valid until the lease is
// released. The error is a [*storage.OffsetError] if the offset is out of range, or wraps [storage.ErrNoRecord] if the
// record was removed or the isolation level hides it. The last stable offset limits only transactional records.
func (r Reader) Record(partition uint32, offset uint64, reserve Reserve) (storage.Record, storage.Lease, error) {
	view, err := r.Catalog.View(partition)
	if err = cmp.Or(err, checkRange(view.Usage, offset)); err != nil {
		return storage.Record{}, storage.Lease{}, err
	}
	rec, b, lease, err := r.findRecord(partition, offset, view.End, reserve)
	if err == nil {
		err = r.checkVisible(&view, partition, offset, &b)
	}
	if errors.Is(err, storage.ErrNoRecord) {
		_, err = r.Check(partition, offset) // the log start offset may have moved in the meantime
		err = cmp.Or(err, fmt.Errorf("offset %d: %w, or its transaction was aborted", offset, storage.ErrNoRecord))
	}
	if err != nil {
		lease.Release()
		return storage.Record{}, storage.Lease{}, err
	}
	rec.Headers = nil
	return rec, lease, nil
}

// Check returns the end offset of a partition, and a [*storage.OffsetError] if offset is outside the partition's
// readable range.
func (r Reader) Check(partition uint32, offset uint64) (end uint64, err error) {
	u, err := r.Catalog.Usage(partition)
	return u.End, cmp.Or(err, checkRange(u, offset))
}

func checkRange(u catalog.Usage, offset uint64) error {
	if offset < u.Start || offset >= u.End {
		return &storage.OffsetError{Offset: offset, First: u.Start, End: u.End}
	}
	return nil
}

// findRecord returns the record at offset and its batch, from the local log or the bucket. The lease keeps
// memory-mapped bytes valid, and the caller must release it even after an error.
func (r Reader) findRecord(
	partition uint32, offset, end uint64, reserve Reserve,
) (rec storage.Record, b storage.PartitionBatch, lease storage.Lease, err error) {
	if r.isLocal(partition, offset) {
		rec, b, lease, err = r.Log.ReadPartitionRecord(partition, offset, reserve)
		// The record is in the bucket if the log has a stub for it, or if it was tiered in the meantime.
		if err == nil || r.isLocal(partition, offset) && !errors.Is(err, batch.ErrStub) {
			return rec, b, lease, err
		}
		lease.Release()
	}
	batches, lease, err := r.batchAt(partition, offset, end)
	onHeap := lease == storage.Lease{}
	if len(batches) > 0 && onHeap && isLargeAndUncompressed(batches[0].Body) {
		// The returned record keeps the whole batch in memory, so that memory must be reserved. Drop the batch while
		// waiting for the memory, and read it again afterwards.
		bytes := len(batches[0].Body)
		batches = nil
		if err = reserve(bytes); err == nil {
			batches, lease, err = r.batchAt(partition, offset, end)
		}
		reserve = Unreserved // a second call would replace the reservation
	}
	if err != nil || len(batches) == 0 {
		return rec, b, lease, cmp.Or(err, storage.ErrNoRecord)
	}
	records, err := open(&batches[0], reserve)
	if err != nil {
		return rec, b, lease, err
	}
	if found, err := records.Find(offset, &rec); !found {
		return rec, b, lease, cmp.Or(err, storage.ErrNoRecord)
	}
	return rec, batches[0], lease, nil
}

// batchAt returns the first batch in the offset range [offset, end), if there is one, whatever the isolation level.
func (r Reader) batchAt(partition uint32, offset, end uint64) ([]storage.PartitionBatch, storage.Lease, error) {
	var oneBatch storage.Limit
	batches, _, lease, err := r.With(ReadAll).Visible(nil, partition, offset, end, oneBatch)
	return batches, lease, err
}

// isLargeAndUncompressed reports whether a batch is large enough to count against a reader's memory budget, and needs
// no buffer for decompression.
func isLargeAndUncompressed(body []byte) bool {
	return len(body) > unreservedBytes && batch.DecompressedSize(body, storage.MaxDecompressedBytes) == 0
}

// open reserves the memory to decompress b, and returns a reader of its records.
func open(b *storage.PartitionBatch, reserve Reserve) (batch.Reader, error) {
	if err := reserve(batch.DecompressedSize(b.Body, storage.MaxDecompressedBytes)); err != nil {
		return batch.Reader{}, err
	}
	return batch.Open(b.Body, b.Offset, storage.MaxDecompressedBytes)
}

// leasedBatch is a batch together with the lease that keeps its memory-mapped body valid.
type leasedBatch struct {
	*storage.PartitionBatch
	lease storage.Lease
}

// scan yields a partition's batches in the offset range [offset, end), except those that the isolation level hides. A
// batch is valid until the next one is yielded. An error ends the sequence.
func (r Reader) scan(ctx context.Context, partition uint32, offset, end uint64) iter.Seq2[leasedBatch, error] {
	return func(yield func(leasedBatch, error) bool) {
		var batches []storage.PartitionBatch
		var lease storage.Lease
		defer func() { lease.Release() }()
		for offset < end {
			lease.Release()
			var next uint64
			var err error
			batches, next, lease, err = r.Visible(batches[:0], partition, offset, end, storage.Limit{Bytes: scanBytes})
			if err = cmp.Or(err, ctx.Err()); err != nil {
				yield(leasedBatch{}, err)
				return
			}
			if next == offset {
				// The read has reached the last stable offset.
				return
			}
			for i := range batches {
				if !yield(leasedBatch{&batches[i], lease}, nil) {
					return
				}
			}
			offset = next
		}
	}
}

// OffsetAfter returns the offset after a batch of [Reader.Batches]. If the batch is Unverified, so is the result.
func OffsetAfter(b *storage.PartitionBatch) uint64 {
	h, _ := batch.ParseHeader(b.Body) // fails only if the batch is damaged
	return b.Offset + uint64(h.LastOffsetDelta) + 1
}

// Records yields a partition's records in the offset range [offset, end). end must not exceed the partition's end
// offset. A record is valid until the next one is yielded. An error, which may be that of ctx, ends the sequence.
func (r Reader) Records(
	ctx context.Context, partition uint32, offset, end uint64, reserve Reserve,
) iter.Seq2[*storage.Record, error] {
	return func(yield func(*storage.Record, error) bool) {
		var rec storage.Record
		for b, err := range r.scan(ctx, partition, offset, end) {
			var records batch.Reader
			if err == nil {
				records, err = open(b.PartitionBatch, reserve)
			}
			for more := err == nil; more; {
				more, err = records.Next(&rec)
				if more && rec.Offset >= offset && rec.Offset < end && !yield(&rec, nil) {
					return
				}
			}
			if err != nil {
				yield(nil, err)
				return
			}
		}
	}
}

// NoTime is the timestamp that [Reader.OffsetForTime] returns if it finds no record.
const NoTime = -1

// OffsetForTime returns the offset and the timestamp of a partition's first record with a timestamp of at least ms, or
// else the partition's end and NoTime. If ctx ends first, it returns its error, and an offset before which there is no
// such record.
func (r Reader) OffsetForTime(
	ctx context.Context, partition uint32, ms int64, reserve Reserve,
) (offset uint64, timestamp int64, err error) {
	offsets, err := r.Catalog.Usage(partition)
	if err != nil {
		return 0, NoTime, err
	}
	search := timeSearch{r, ctx, partition, offsets.End, reserve}
	offset, timestamp, _, err = search.first(offsets.Start, ms)
	return offset, timestamp, err
}

// LatestRecord returns the offset and the timestamp of a partition's first record with the greatest timestamp, or else
// the partition's end and NoTime. It takes three searches by time if the last record has the greatest timestamp, and at
// most about 200. An error may be that of ctx.
func (r Reader) LatestRecord(
	ctx context.Context, partition uint32, reserve Reserve,
) (offset uint64, timestamp int64, err error) {
	offsets, err := r.Catalog.Usage(partition)
	if err != nil || offsets.Start == offsets.End {
		return offsets.End, NoTime, err
	}
	search := timeSearch{r, ctx, partition, offsets.End, reserve}
	// The last record's timestamp is a good first guess.
	_, last, _, err := search.first(offsets.End-1, 0)
	if err != nil {
		return 0, NoTime, err
	}
	offset, timestamp, found, err := search.first(offsets.Start, max(last, 0))
	if !found {
		return offset, NoTime, err
	}
	return search.newestFrom(offset, timestamp)
}

// newestFrom returns the first record with the partition's greatest timestamp, given the best candidate so far. It
// looks for a record that is at least step milliseconds newer. It doubles step until there is none, and then halves it.
func (s *timeSearch) newestFrom(offset uint64, timestamp int64) (uint64, int64, error) {
	growing := true
	for step := int64(1); step > 0 && timestamp < math.MaxInt64; {
		step = min(step, math.MaxInt64-timestamp)
		newerOffset, newerTimestamp, found, err := s.first(offset+1, timestamp+step)
		if err != nil {
			return 0, NoTime, err
		}
		if !found {
			growing = false
			step /= 2
			continue
		}
		offset, timestamp = newerOffset, newerTimestamp
		if growing && step <= math.MaxInt64/2 {
			step *= 2
		}
	}
	return offset, timestamp, nil
}

// timeSearch searches the records of a partition before offset end by their timestamps.
type timeSearch struct {
	Reader
	ctx       context.Context
	partition uint32
	end       uint64
	reserve   Reserve
}

// first returns the offset and timestamp of the first record, at or after fromOffset, with a timestamp of at least ms.
// If there is none, it returns s.end and NoTime.
func (s *timeSearch) first(fromOffset uint64, ms int64) (offset uint64, timestamp int64, found bool, err error) {
	for fromOffset < s.end {
		var until uint64
		if fromOffset, until, err = s.nextRange(fromOffset, ms); err != nil {
			return fromOffset, NoTime, false, err
		}
		for b, err := range s.scan(s.ctx, s.partition, fromOffset, until) {
			if err != nil {
				return fromOffset, NoTime, false, err
			}
			offset, timestamp, found, err := findTime(b.PartitionBatch, fromOffset, ms, s.reserve)
			if found || err != nil {
				return offset, timestamp, found, err
			}
			fromOffset = OffsetAfter(b.PartitionBatch)
		}
		if fromOffset < until && s.isDirect(s.partition) {
			until = s.endOfStub(s.partition, fromOffset) // pass a lost batch in one step, and not offset by offset
		}
		fromOffset = max(fromOffset, until)
	}
	return s.end, NoTime, false, nil
}

// nextRange uses the indexes to find the next offsets [first, until), at or after fromOffset, that may contain a
// timestamp of at least ms. If the range is empty, the caller must call again from first, or stop if first is s.end.
// After an error, first is fromOffset.
func (s *timeSearch) nextRange(fromOffset uint64, ms int64) (first, until uint64, err error) {
	objects, err := s.tieredObjectsFrom(s.partition, fromOffset)
	if len(objects) == 0 && err == nil {
		// No tiered object has these offsets, so search the local log.
		first, until, err = s.nextLocalRange(fromOffset, ms)
		if !s.isLocal(s.partition, fromOffset) {
			// The records were tiered during the lookup, so make the caller try again.
			return fromOffset, fromOffset, nil
		}
		return first, until, err
	}
	hasTimestamp := func(batches repository.BatchBounds) bool { return batches.MaxTime >= ms }
	match, searchErr := s.findTieredBatch(objects, fromOffset, hasTimestamp)
	if err = cmp.Or(err, searchErr); err != nil {
		return fromOffset, 0, err
	}
	if match == nil {
		// No tiered batch matches, so continue in the local log.
		localStart := min(objects.End(), s.end)
		return localStart, localStart, nil
	}
	first = min(max(match.Offset, fromOffset), s.end)
	return first, min(first+1, s.end), nil
}

// nextLocalRange finds the next batch in the local log, at or after fromOffset, that may contain a timestamp of at
// least ms. It returns a range of one offset in that batch, or an empty range at s.end if there is none.
func (s *timeSearch) nextLocalRange(fromOffset uint64, ms int64) (first, until uint64, err error) {
	first, found, err := s.Log.FindTimeInPartition(s.partition, fromOffset, ms)
	if err != nil {
		return fromOffset, 0, err
	}
	if !found || max(first, fromOffset) >= s.end {
		return s.end, s.end, nil
	}
	first = max(first, fromOffset)
	return first, first + 1, nil
}

// findTime returns the offset and timestamp of the first record in b, at or after fromOffset, with a timestamp of at
// least ms.
func findTime(
	b *storage.PartitionBatch, fromOffset uint64, ms int64, reserve Reserve,
) (offset uint64, timestamp int64, ok bool, err error) {
	if h, err := batch.ParseHeader(b.Body); err != nil || h.MaxTimestamp < ms {
		return 0, NoTime, false, err
	}
	records, err := open(b, reserve)
	if err != nil {
		return 0, NoTime, false, err
	}
	for {
		offset, timestamp, ok, err = records.SkipTime()
		if !ok || timestamp >= ms && offset >= fromOffset {
			return offset, timestamp, ok, err
		}
	}
}
