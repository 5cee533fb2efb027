package client

import (
	"fmt"
	"math"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// cursor iterates over the records in a fetch response, starting at the requested offset, and verifies their checksums
// and order. If the whole log was fetched rather than one partition, its offset fields are global offsets, which count
// the records of all partitions.
type cursor struct {
	rest     []byte // the unread batches
	wholeLog bool

	records      batch.Reader
	inBatch      bool   // the current batch has not been read to its end
	started      bool   // at least one batch has been opened
	dense        bool   // the current batch has a record at each of its offsets
	end          uint64 // offset after the current batch
	offset       uint64 // the lowest valid offset of the next record
	limit        uint64 // end before this offset
	partitionEnd uint64 // end offset of the partition
	partition    uint32 // partition of the current batch, if the whole log was fetched
	shift        uint64 // added to a global offset (modulo 2^64), it gives the record's offset in its partition
	err          error
}

func newCursor(f *Fetched) *cursor {
	return &cursor{rest: f.Batches, wholeLog: f.wholeLog, offset: f.Offset, limit: math.MaxUint64, partitionEnd: f.End}
}

// next decodes the next record of a fetch response into rec, and returns false if there is none. It also checks that
// no offset is missing from a dense batch, which is one whose header promises a record at each offset. After an
// error, all later calls return the same error.
func (c *cursor) next(rec *Record) (bool, error) {
	for c.err == nil && c.offset < c.limit {
		if !c.inBatch {
			ok, err := c.open()
			c.err = err
			if !ok || err != nil {
				break
			}
		}
		ok, err := c.records.Next(rec)
		switch {
		case err != nil:
			c.err = fmt.Errorf("%w: record at offset %d: %w", ErrCorrupt, c.offset, err)
		case !ok && c.dense && c.offset != c.end:
			c.err = fmt.Errorf("%w: the record at offset %d is missing", ErrCorrupt, c.offset)
		case !ok:
			c.inBatch, c.offset = false, c.end
		case rec.Offset < c.offset:
			// The batch starts before the requested offset.
		case rec.Offset >= c.limit:
			c.offset = c.limit
		case c.dense && rec.Offset != c.offset:
			c.err = fmt.Errorf("%w: expected the record at offset %d, but got offset %d",
				ErrCorrupt, c.offset, rec.Offset)
		default:
			c.offset = rec.Offset + 1
			rec.Offset += c.shift // in a fetch of all partitions, converts to the offset within the partition
			return true, nil
		}
	}
	return false, c.err
}

// open verifies the checksum and offsets of the next batch, and prepares to read it. It returns false if none is left.
func (c *cursor) open() (bool, error) {
	if len(c.rest) == 0 {
		return false, nil
	}
	b, rest, err := parseFramed(c.rest, c.wholeLog)
	switch {
	case err != nil:
	case batch.Checksum(b.Body) != b.Checksum:
		err = fmt.Errorf("the batch at offset %d has a wrong checksum", b.first)
	case b.end <= max(c.offset, b.first), c.started && b.first < c.offset, b.end > c.partitionEnd:
		// The batch has no new offsets, overlaps the previous batch, or extends beyond the end of the partition.
		err = fmt.Errorf("expected records from offset %d to before %d, but got %d to %d",
			c.offset, c.partitionEnd, b.first, b.end-1)
	}
	if err != nil {
		return false, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	if c.records, err = batch.Open(b.Body, b.first, storage.MaxDecompressedBytes); err != nil {
		return false, fmt.Errorf("%w: records %d to %d: %w", ErrCorrupt, b.first, b.end-1, err)
	}
	c.rest, c.end = rest, b.end
	c.offset = max(c.offset, b.first) // the records in between were removed
	// In a fetch of all partitions, b.first counts the records of the whole log, and b.Offset those of one partition.
	c.partition, c.shift = b.partition, b.Offset-b.first
	c.dense = uint64(c.records.Header().Count) == b.end-b.first
	c.inBatch, c.started = true, true
	return true, nil
}

// framed is one batch of a fetch response, with the range of offsets that it covers.
type framed struct {
	batch.Framed
	// The batch covers the offsets [first, end). In a fetch of all partitions, these are global offsets, which count
	// the records of all partitions.
	first, end uint64
	partition  uint32 // set only in a fetch of all partitions
}

// parseFramed splits the first batch off b, without verifying its records or checksum. wholeLog says that b comes from
// a fetch of all partitions, in which each batch is preceded by its partition and global offset.
func parseFramed(b []byte, wholeLog bool) (f framed, rest []byte, err error) {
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
