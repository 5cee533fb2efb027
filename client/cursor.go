package client

import (
	"fmt"
	"math"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// cursor iterates over the records in a fetch response, starting at the requested offset, and verifies their checksums
// and order.
type cursor struct {
	rest []byte // the unread batches
	// wholeLog says that all partitions were fetched. The offsets below are then global offsets, which count the
	// records of all partitions.
	wholeLog bool

	offset       uint64 // the lowest valid offset of the next record
	limit        uint64 // end before this offset
	partitionEnd uint64 // end offset of the partition
	started      bool   // at least one batch has been opened
	err          error

	// The current batch.
	records           batch.Reader
	inBatch           bool   // it has not been read to its end
	gapless           bool   // it has a record at each of its offsets
	batchEnd          uint64 // the offset after it
	partition         uint32 // set only with wholeLog
	globalToPartition uint64 // its offset in the partition minus its global offset; 0 without wholeLog
}

func newCursor(f *Fetched) *cursor {
	return &cursor{rest: f.Batches, wholeLog: f.wholeLog, offset: f.Offset, limit: math.MaxUint64, partitionEnd: f.End}
}

// next decodes the next record of a fetch response into rec, and returns false if there is none. If a batch's header
// shows that it has no gaps, a missing offset is an error. After an error, all later calls return the same error.
func (c *cursor) next(rec *Record) (bool, error) {
	for c.err == nil && c.offset < c.limit {
		if !c.inBatch {
			ok, err := c.openNextBatch()
			c.err = err
			if !ok || err != nil {
				break
			}
		}
		ok, err := c.records.Next(rec)
		switch {
		case err != nil:
			c.err = fmt.Errorf("%w: record at offset %d: %w", ErrCorrupt, c.offset, err)
		case !ok && c.gapless && c.offset != c.batchEnd:
			c.err = fmt.Errorf("%w: the record at offset %d is missing", ErrCorrupt, c.offset)
		case !ok:
			c.inBatch = false
			c.offset = c.batchEnd
		case rec.Offset < c.offset:
			// The batch starts before the requested offset.
		case rec.Offset >= c.limit:
			c.offset = c.limit
		case c.gapless && rec.Offset != c.offset:
			c.err = fmt.Errorf("%w: expected the record at offset %d, but got offset %d",
				ErrCorrupt, c.offset, rec.Offset)
		default:
			c.offset = rec.Offset + 1
			rec.Offset += c.globalToPartition // 0 unless all partitions were fetched
			return true, nil
		}
	}
	return false, c.err
}

// openNextBatch verifies the checksum and offsets of the next batch, and prepares to read it. It returns false if none
// is left.
func (c *cursor) openNextBatch() (bool, error) {
	if len(c.rest) == 0 {
		return false, nil
	}
	b, rest, err := parseFetchedBatch(c.rest, c.wholeLog)
	if err == nil {
		err = c.checkBatch(&b)
	}
	if err != nil {
		return false, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	if c.records, err = batch.Open(b.Body, b.first, storage.MaxDecompressedBytes); err != nil {
		return false, fmt.Errorf("%w: records %d to %d: %w", ErrCorrupt, b.first, b.end-1, err)
	}
	c.rest = rest
	c.batchEnd = b.end
	c.offset = max(c.offset, b.first) // the records in between were removed
	c.partition = b.partition
	// In a fetch of all partitions, b.first counts the records of the whole log, and b.Offset those of one partition.
	c.globalToPartition = b.Offset - b.first
	c.gapless = uint64(c.records.Header().Count) == b.end-b.first
	c.inBatch, c.started = true, true
	return true, nil
}

// checkBatch verifies the checksum of a fetched batch, and that its offsets follow those that have been read so far.
func (c *cursor) checkBatch(b *fetchedBatch) error {
	if batch.Checksum(b.Body) != b.Checksum {
		return fmt.Errorf("the batch at offset %d has a wrong checksum", b.first)
	}
	nothingNew := b.end <= max(c.offset, b.first)
	overlapsPrevious := c.started && b.first < c.offset
	if nothingNew || overlapsPrevious || b.end > c.partitionEnd {
		return fmt.Errorf("expected records from offset %d to before %d, but got %d to %d",
			c.offset, c.partitionEnd, b.first, b.end-1)
	}
	return nil
}

// fetchedBatch is one batch of a fetch response, with the range of offsets that it covers.
type fetchedBatch struct {
	batch.Framed
	// The batch covers the offsets [first, end). In a fetch of all partitions, these are global offsets, which count
	// the records of all partitions.
	first, end uint64
	partition  uint32 // set only in a fetch of all partitions
}

// parseFetchedBatch splits the first batch off b, without verifying its records or checksum. wholeLog says that b comes
// from a fetch of all partitions, in which each batch is preceded by its partition and global offset.
func parseFetchedBatch(b []byte, wholeLog bool) (f fetchedBatch, rest []byte, err error) {
	var position wire.BatchPosition
	if wholeLog {
		if position, b, err = wire.ParseBatchPosition(b); err != nil {
			return f, nil, err
		}
	}
	if f.Framed, rest, err = batch.ParseFrame(b); err != nil {
		return f, nil, err
	}
	h, err := batch.ParseHeader(f.Body)
	if err != nil {
		return f, nil, err
	}
	f.first = f.Offset
	if wholeLog {
		f.partition, f.first = position.Partition, position.GlobalOffset
	}
	f.end = f.first + uint64(h.LastOffsetDelta) + 1
	return f, rest, nil
}
