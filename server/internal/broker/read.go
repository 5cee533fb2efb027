package broker

import (
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Each read that finds corrupt data reports it, waits for the repair, and tries again: see
// Caller.ShouldRetryAfterRepair.

// NoTime is the timestamp that [Caller.OffsetForTime] returns if it finds no record.
const NoTime = partition.NoTime

// Record returns the committed record at an offset, without its headers. It requires the read permission. The record
// may point into a memory-mapped segment, and is valid until the caller releases the lease.
func (c *Caller) Record(p PartitionRef, offset uint64) (batch.Record, storage.Lease, error) {
	for {
		if err := c.awaitQuota(api.ConsumerByteRate, 0); err != nil {
			return batch.Record{}, storage.Lease{}, err
		}
		rec, lease, err := c.readRecord(&p, offset)
		if err != nil {
			return rec, lease, err
		}
		err = c.ChargeRead(p, RecordFraming+len(rec.Key)+len(rec.Value))
		if err == nil || c.broker.Limits.Stopping.Err() != nil {
			c.broker.Traffic.SentRecords.Add(1)
			return rec, lease, nil
		}
		// Another connection has used up the byte rate. Wait again, without holding the record.
		lease.Release()
		c.Meter.FreeBatch()
	}
}

// readRecord is like [Caller.Record], but ignores the byte rate.
func (c *Caller) readRecord(p *PartitionRef, offset uint64) (batch.Record, storage.Lease, error) {
	number, err := c.Resolve(api.PermissionRead, p)
	if err != nil {
		return batch.Record{}, storage.Lease{}, err
	}
	rec, lease, err := c.committedReader().Record(number, offset, c.Meter.ReserveBatch)
	if err != nil && c.ShouldRetryAfterRepair(err) {
		rec, lease, err = c.committedReader().Record(number, offset, c.Meter.ReserveBatch)
	}
	return rec, lease, c.broker.Error(err)
}

// OffsetForTime returns the offset and the timestamp of a partition's first record with a timestamp of at least ms, or
// else the partition's end and NoTime. It requires the describe permission. For the whole log, it returns no timestamp.
func (c *Caller) OffsetForTime(p PartitionRef, ms int64) (offset uint64, at int64, err error) {
	if _, err := c.Resolve(api.PermissionDescribe, &p); err != nil {
		return 0, NoTime, err
	}
	err = c.runTimedRead(func() (err error) {
		offset, at, err = c.search(&p, ms)
		return err
	})
	return offset, at, searchError(err, ms, offset)
}

// searchError converts the timeout of a search for timestamp ms to a SearchTooLong error that names the offset reached.
// It returns other errors unchanged.
func searchError(err error, ms int64, offset uint64) error {
	if errors.Is(err, context.DeadlineExceeded) {
		return errcode.New(errcode.SearchTooLong,
			"search for the first record from %v on: it took too long; it is not before offset %d",
			time.UnixMilli(ms).UTC(), offset)
	}
	return err
}

// LatestRecord returns the offset and the timestamp of a partition's first record with the greatest timestamp, like
// ListOffsets with MAX_TIMESTAMP in Kafka. It requires the describe permission.
func (c *Caller) LatestRecord(p PartitionRef) (offset uint64, at int64, err error) {
	number, err := c.Resolve(api.PermissionDescribe, &p)
	if err != nil {
		return 0, NoTime, err
	}
	err = c.runTimedRead(func() (err error) {
		ctx, cancel := context.WithTimeout(c.broker.Limits.Stopping, c.broker.Limits.Timeouts.Search)
		defer cancel()
		offset, at, err = c.uncommittedReader().LatestRecord(ctx, number, c.Meter.ReserveBatch)
		return err
	})
	if errors.Is(err, context.DeadlineExceeded) {
		err = errcode.New(errcode.SearchTooLong, "search for the greatest timestamp: it took too long")
	}
	return offset, at, err
}

// runTimedRead is like [Caller.runSlowRead], for a read that has its own timeout. The read restarts after each download
// from tiered storage, so that waiting for a slow bucket does not count towards the timeout.
func (c *Caller) runTimedRead(read func() error) error {
	// EachPartition is used only because it repeats a call once its download is ready.
	return c.EachPartition(1, func(int) error { return c.runSlowRead(read) })
}

// runSlowRead runs a potentially slow read, such as a search by time. Each user may run only [limit.MaxScans] of these
// at a time, so it first waits for a slot. If the read finds corrupt data, it is retried once after the repair.
func (c *Caller) runSlowRead(read func() error) error {
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return err
	}
	// Store the release function, so that the read can give up the slot while it waits for tiered storage.
	c.downloads.releaseScanSlot = leave
	defer c.downloads.endScan()
	defer c.Meter.FreeBatch() // so that the request does not hold this memory while its next search waits
	if err = read(); c.ShouldRetryAfterRepair(err) {
		err = read()
	}
	if errors.Is(err, context.Canceled) {
		return cluster.ErrUnavailable
	}
	return c.broker.Error(err)
}

// search returns the offset and the timestamp of the first record in p with a timestamp of at least ms. p must be
// resolved. For the whole log, the timestamp is NoTime.
func (c *Caller) search(p *PartitionRef, ms int64) (offset uint64, at int64, err error) {
	b := c.broker
	if p.isWholeLog() {
		offset, err = c.uncommittedReader().OffsetForTimeInLog(ms, c.Meter.ReserveBatch)
		return offset, NoTime, err
	}
	ctx, cancel := context.WithTimeout(b.Limits.Stopping, b.Limits.Timeouts.Search)
	defer cancel()
	return c.uncommittedReader().OffsetForTime(ctx, p.number, ms, c.Meter.ReserveBatch)
}

// FirstTimestampFrom rounds t up to a Unix timestamp in milliseconds. It returns 0 for times before 1970, which the log
// cannot search for.
func FirstTimestampFrom(t time.Time) int64 {
	return max(t.Add(time.Millisecond-time.Nanosecond).UnixMilli(), 0)
}

// BatchTime returns the greatest timestamp of the committed batch that begins at an offset, or NoTime.
func (b *Broker) BatchTime(partition uint32, offset uint64) int64 {
	if offset < b.Catalog.Objects().LocalLogStart(partition) { // a download for each producer would take too long
		return NoTime
	}
	// After an error there are no batches, so the result is NoTime. The zero Limit reads a single batch.
	u, _ := b.Catalog.Usage(partition)
	batches, lease, _ := b.partitions.Batches(nil, partition, offset, u.End, storage.Limit{})
	defer lease.Release()
	if len(batches) == 0 || batches[0].Offset != offset {
		return NoTime
	}
	h, _ := batch.ParseHeader(batches[0].Body) // the log has verified the batch
	return h.MaxTimestamp
}
