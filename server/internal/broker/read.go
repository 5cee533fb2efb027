package broker

import (
	"context"
	"errors"
	"iter"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Each read that meets damage reports it, waits for the repair, and tries again: see Caller.retry.

// NoTime is the timestamp that [Caller.OffsetForTime] returns if it finds no record.
const NoTime = partition.NoTime

// Record returns one committed record without its headers. It needs the right read. The record is valid until the lease is released.
func (c *Caller) Record(p PartitionRef, offset uint64) (batch.Record, storage.Lease, error) {
	number, err := c.Resolve(wire.RightRead, &p)
	if err != nil {
		return batch.Record{}, storage.Lease{}, err
	}
	rec, lease, err := c.broker.committed.Record(number, offset, c.Meter.ReserveBatch)
	if err != nil && c.retry(err) {
		rec, lease, err = c.broker.committed.Record(number, offset, c.Meter.ReserveBatch)
	}
	if err != nil {
		return rec, lease, c.broker.Fault(err)
	}
	c.broker.sentRecords.Add(1)
	return rec, lease, nil
}

// Records returns the committed records of a partition from an offset to its stable end. It needs the right read. A record is valid
// until the next one. An error is the last value.
func (c *Caller) Records(ctx context.Context, p PartitionRef, from uint64) iter.Seq2[*batch.Record, error] {
	return func(yield func(*batch.Record, error) bool) {
		bounds, err := c.bounds(wire.RightRead, &p)
		for again := err == nil; again; again = c.retry(err) {
			err = nil
			for rec, failed := range c.broker.committed.Records(ctx, p.number, max(from, bounds.Start), bounds.Stable, c.Meter.ReserveBatch) {
				if failed != nil {
					err = failed
					break
				}
				from = rec.Offset + 1
				if !yield(rec, nil) {
					return
				}
			}
		}
		if err != nil {
			yield(nil, c.broker.Fault(err))
		}
	}
}

// OffsetForTime returns the offset and the timestamp of a partition's first record with a timestamp of at least ms, or else the
// partition's end and NoTime. It needs the right describe. For the whole log, it returns no timestamp.
func (c *Caller) OffsetForTime(p PartitionRef, ms int64) (offset uint64, at int64, err error) {
	if _, err := c.Resolve(wire.RightDescribe, &p); err != nil {
		return 0, NoTime, err
	}
	err = c.scan(func() (err error) {
		offset, at, err = c.search(&p, ms)
		return err
	})
	if errors.Is(err, context.DeadlineExceeded) {
		err = fault.New(fault.SearchTooLong, "search for the first record from %v on: it took too long; it is not before offset %d",
			time.UnixMilli(ms).UTC(), offset)
	}
	return offset, at, err
}

// LatestRecord returns the offset and the timestamp of a partition's first record with the greatest timestamp. Otherwise, it is like
// OffsetForTime.
func (c *Caller) LatestRecord(p PartitionRef) (offset uint64, at int64, err error) {
	number, err := c.Resolve(wire.RightDescribe, &p)
	if err != nil {
		return 0, NoTime, err
	}
	err = c.scan(func() (err error) {
		ctx, cancel := context.WithTimeout(c.broker.Limits.Stopping, c.broker.Limits.Timeouts.Search)
		defer cancel()
		offset, at, err = c.broker.partitions.LatestRecord(ctx, number, c.Meter.ReserveBatch)
		return err
	})
	if errors.Is(err, context.DeadlineExceeded) {
		err = fault.New(fault.SearchTooLong, "search for the greatest timestamp: it took too long")
	}
	return offset, at, err
}

// scan runs a read that may take long, within the limit of such reads.
func (c *Caller) scan(read func() error) error {
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return err
	}
	defer leave()
	defer c.Meter.FreeBatch() // so that the request does not hold this memory while its next search waits
	if err = read(); c.retry(err) {
		err = read()
	}
	if errors.Is(err, context.Canceled) {
		return cluster.ErrUnavailable
	}
	return c.broker.Fault(err)
}

func (c *Caller) search(p *PartitionRef, ms int64) (offset uint64, at int64, err error) {
	b := c.broker
	if p.wholeLog() {
		offset, err = b.Log.OffsetForTimeReserving(ms, c.Meter.ReserveBatch)
		return offset, NoTime, err
	}
	ctx, cancel := context.WithTimeout(b.Limits.Stopping, b.Limits.Timeouts.Search)
	defer cancel()
	return b.partitions.OffsetForTime(ctx, p.number, ms, c.Meter.ReserveBatch)
}
