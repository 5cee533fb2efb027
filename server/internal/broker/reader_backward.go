package broker

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Approximate memory, in bytes, for a lastRecord, and for the position of a record in its batch.
const (
	lastRecordMemory = 128
	positionMemory   = 4
)

// lastRecord locates a partition's newest stored record before a reader's cursor, by its offset in the partition and in
// the whole log. It is the partition's next candidate in a backward read.
type lastRecord struct {
	position       *readPosition
	offset, global uint64
}

// compareGlobal orders records by their position in the whole log.
func compareGlobal(a, b lastRecord) int { return cmp.Compare(a.global, b.global) }

// Backward visits the records before the cursor, the newest first, across all of the reader's partitions. It stops when
// no older record is left. It also stops between two batches if the deadline has passed.
func (r *Reader) Backward(deadline time.Time, visit Visit) error {
	c := r.caller
	if err := c.Meter.Take(len(r.positions) * lastRecordMemory); err != nil {
		return err
	}
	// Find each partition's last record before the cursor.
	lastOf := map[*readPosition]lastRecord{}
	err := r.eachPosition(func(p *readPosition, _ uint32, _ Bounds) error {
		last, found, err := r.findLast(p)
		if found {
			lastOf[p] = last
		}
		return err
	})
	if err == nil {
		err = r.mergeBackward(slices.SortedFunc(maps.Values(lastOf), compareGlobal), deadline, visit)
	}
	// A later forward read from the cursor misses only the records that are deleted from now on.
	r.cursor.Check = r.offsetSum
	r.acceptRemovals()
	return c.broker.Error(err)
}

// mergeBackward visits the batches of several partitions in reverse append order, until visit or the deadline stops it.
// candidates holds each partition's newest unvisited record, sorted from oldest to newest.
func (r *Reader) mergeBackward(candidates []lastRecord, deadline time.Time, visit Visit) error {
	for len(candidates) > 0 {
		r.caller.Meter.Yield()
		newest := candidates[len(candidates)-1]
		candidates = candidates[:len(candidates)-1]
		more, err := r.visitBackward(newest, visit)
		if r.caller.ShouldRetryAfterRepair(err) {
			more, err = r.visitBackward(newest, visit)
		}
		if err != nil {
			return err
		}
		// The record before the visited batch is the partition's next candidate.
		previous, found, err := r.findLast(newest.position)
		if err != nil {
			return err
		}
		if found {
			at, _ := slices.BinarySearchFunc(candidates, previous, compareGlobal)
			candidates = slices.Insert(candidates, at, previous)
		}
		if !more || !time.Now().Before(deadline) {
			break
		}
	}
	return nil
}

// backward returns a read_committed partition reader for reading backwards.
func (r *Reader) backward() partition.Reader {
	return r.caller.committedReader().Backward(len(r.positions))
}

// findLast returns the last record of partition p that precedes the cursor, the reader's position in the whole log. If
// there is none, it moves p to its log start offset.
func (r *Reader) findLast(p *readPosition) (last lastRecord, found bool, err error) {
	number := r.ref(p).number
	for {
		bounds, err := r.caller.broker.Catalog.View(number)
		if err != nil {
			return last, false, err
		}
		// end is the offset after the partition's last stored record that precedes the cursor.
		end, err := r.backward().OffsetAt(number, r.cursor.GlobalOffset, bounds.Start, min(p.offset, bounds.LastStableOffset))
		if err != nil {
			return last, false, err
		}
		if end == bounds.Start {
			r.move(p, end)
			return last, false, nil
		}
		global, stored, err := r.globalOffset(r.backward(), number, end-1)
		if err == nil && !stored {
			continue // the cleaner has just removed the record, so search again
		}
		return lastRecord{position: p, offset: end - 1, global: global}, stored, err
	}
}

// visitBackward calls visit for the records of one batch, newest first, and moves the cursor along. It begins with the
// record at start, and ends at the batch's first record or the log start offset. It skips an aborted batch.
func (r *Reader) visitBackward(start lastRecord, visit Visit) (more bool, err error) {
	c := r.caller
	ref := r.ref(start.position)
	b, hidden, lease, err := r.batchAt(ref.number, start.offset)
	defer lease.Release()
	usage, usageErr := c.broker.Catalog.Usage(ref.number)
	if err := cmp.Or(err, usageErr); err != nil {
		return true, err
	}
	if b == nil || start.offset < usage.Start {
		return true, nil // the record was just removed
	}
	moveTo := func(offset uint64) {
		r.move(start.position, offset)
		// Within a batch, the global (log-wide) offsets are consecutive like the partition's offsets.
		r.cursor.GlobalOffset = start.global - (start.offset - offset)
	}
	from := max(b.Offset, usage.Start)
	if hidden {
		moveTo(from)
		return true, nil
	}
	var throttled error
	more, err = r.eachBackward(b, from, start.offset, func(rec *batch.Record) bool {
		throttled = c.ChargeRead(ref, recordCost(rec))
		if throttled != nil {
			return false
		}
		moveTo(rec.Offset)
		c.broker.Traffic.SentRecords.Add(1)
		return visit(ref.topic, int(ref.index), rec)
	})
	if more {
		moveTo(from)
	}
	return more, cmp.Or(err, throttled)
}

// batchAt returns the batch that contains an offset of a partition, or nil. hidden reports that read_committed
// consumers do not see the batch. The caller must release the lease, which keeps the batch's bytes valid.
func (r *Reader) batchAt(
	number uint32, offset uint64,
) (found *storage.PartitionBatch, hidden bool, lease storage.Lease, err error) {
	batches, _, lease, err := r.backward().Visible(nil, number, offset, offset+1, storage.Limit{})
	hidden = len(batches) == 0 && err == nil
	if hidden {
		// Read again, this time including aborted batches.
		lease.Release()
		batches, lease, err = r.backward().Batches(nil, number, offset, offset+1, storage.Limit{})
	}
	if len(batches) == 0 {
		return nil, false, lease, err
	}
	return &batches[0], hidden, lease, nil
}

// backOverAborted moves the reader's offset in a partition back over any aborted batches directly before it.
func (r *Reader) backOverAborted(p *readPosition, number uint32, bounds Bounds) error {
	for p.offset > bounds.Start {
		b, aborted, lease, err := r.batchAt(number, p.offset-1)
		lease.Release()
		if !aborted {
			return err
		}
		// Move to just after the last stored record that precedes this batch.
		offset, err := r.caller.committedReader().OffsetAt(number, r.cursor.GlobalOffset, bounds.Start, b.Offset)
		if err != nil {
			return err
		}
		r.move(p, offset)
	}
	return nil
}

// eachBackward calls do for the records of a batch, from lastOffset down to firstOffset, until do returns false.
func (r *Reader) eachBackward(
	b *storage.PartitionBatch, firstOffset, lastOffset uint64, do func(*batch.Record) bool,
) (more bool, err error) {
	m := r.caller.Meter
	// On return, release the memory that this call has reserved.
	defer m.Keep(m.Taken())
	defer m.FreeBatch()
	records, err := r.open(b)
	if err != nil {
		return false, err
	}
	count := int(records.Header().Count)
	if err := m.Take(count * positionMemory); err != nil {
		return false, err
	}
	// Records can only be decoded forwards, so first collect their byte positions, and then visit those in reverse.
	positions := make([]int32, 0, count)
	for {
		at := records.Position()
		offset, ok, err := records.Skip()
		if err != nil {
			return false, err
		}
		if !ok || offset > lastOffset {
			break
		}
		if offset >= firstOffset {
			positions = append(positions, int32(at))
		}
	}
	var rec batch.Record
	for _, at := range slices.Backward(positions) {
		if err := records.Seek(int(at)); err != nil {
			return false, err
		}
		if ok, err := records.Next(&rec); !ok || !do(&rec) {
			return false, err
		}
	}
	return true, nil
}
