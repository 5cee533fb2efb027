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

// Each read that finds corrupt data reports it, waits for the repair, and tries again: see Caller.retry.

// NoTime is the timestamp that [Caller.OffsetForTime] returns if it finds no record.
const NoTime = partition.NoTime

// Record returns the committed record at an offset, without its headers. It requires the read permission. The record
// may point into a memory-mapped segment, and is valid until the caller releases the lease.
func (c *Caller) Record(p PartitionRef, offset uint64) (batch.Record, storage.Lease, error) {
	number, err := c.Resolve(api.PermissionRead, &p)
	if err != nil {
		return batch.Record{}, storage.Lease{}, err
	}
	rec, lease, err := c.committed().Record(number, offset, c.Meter.ReserveBatch)
	if err != nil && c.retry(err) {
		rec, lease, err = c.committed().Record(number, offset, c.Meter.ReserveBatch)
	}
	if err != nil {
		return rec, lease, c.broker.Error(err)
	}
	c.broker.sentRecords.Add(1)
	return rec, lease, nil
}

// OffsetForTime returns the offset and the timestamp of a partition's first record with a timestamp of at least ms, or
// else the partition's end and NoTime. It requires the describe permission. For the whole log, it returns no timestamp.
func (c *Caller) OffsetForTime(p PartitionRef, ms int64) (offset uint64, at int64, err error) {
	if _, err := c.Resolve(api.PermissionDescribe, &p); err != nil {
		return 0, NoTime, err
	}
	err = c.timedScan(func() (err error) {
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

// LatestRecord returns the offset and the timestamp of a partition's first record with the greatest timestamp.
// Otherwise, it is like OffsetForTime.
func (c *Caller) LatestRecord(p PartitionRef) (offset uint64, at int64, err error) {
	number, err := c.Resolve(api.PermissionDescribe, &p)
	if err != nil {
		return 0, NoTime, err
	}
	err = c.timedScan(func() (err error) {
		ctx, cancel := context.WithTimeout(c.broker.Limits.Stopping, c.broker.Limits.Timeouts.Search)
		defer cancel()
		offset, at, err = c.uncommitted().LatestRecord(ctx, number, c.Meter.ReserveBatch)
		return err
	})
	if errors.Is(err, context.DeadlineExceeded) {
		err = errcode.New(errcode.SearchTooLong, "search for the greatest timestamp: it took too long")
	}
	return offset, at, err
}

// timedScan is like [Caller.scan], for a read that has its own timeout. The read restarts after each download from
// tiered storage, so that waiting for a slow bucket does not count towards the timeout.
func (c *Caller) timedScan(read func() error) error {
	return c.EachPartition(1, func(int) error { return c.scan(read) })
}

// scan runs a potentially slow read, after waiting for one of the user's [limit.MaxScans] slots. If the read finds
// corrupt data, scan retries it once after the repair.
func (c *Caller) scan(read func() error) error {
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return err
	}
	c.downloads.leaveScan = leave
	defer c.downloads.endScan()
	defer c.Meter.FreeBatch() // so that the request does not hold this memory while its next search waits
	if err = read(); c.retry(err) {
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
	if p.wholeLog() {
		offset, err = b.Log.OffsetForTimeReserving(ms, c.Meter.ReserveBatch)
		return offset, NoTime, err
	}
	ctx, cancel := context.WithTimeout(b.Limits.Stopping, b.Limits.Timeouts.Search)
	defer cancel()
	return c.uncommitted().OffsetForTime(ctx, p.number, ms, c.Meter.ReserveBatch)
}

// FirstTimestampFrom rounds t up to a Unix timestamp in milliseconds. It returns 0 for times before 1970, which the log
// cannot search for.
func FirstTimestampFrom(t time.Time) int64 {
	return max(t.Add(time.Millisecond-time.Nanosecond).UnixMilli(), 0)
}
