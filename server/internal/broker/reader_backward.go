package broker

import (
	"cmp"
	"slices"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Approximate memory, in bytes, for a lastRecord, and for the position of a record in its batch.
const (
	lastRecordMemory = 64
	positionMemory   = 4
)

// lastRecord is the last stored offset of a partition before a reader's cursor.
type lastRecord struct {
	place          *place
	offset, global uint64
}

func compareGlobal(a, b lastRecord) int { return cmp.Compare(a.global, b.global) }

// Backward visits the records before the cursor, the newest first. It ends at the start, or after a batch if the deadline has passed.
func (r *Reader) Backward(deadline time.Time, visit Visit) error {
	c := r.caller
	if err := c.Meter.Take(len(r.places) * lastRecordMemory); err != nil {
		return err
	}
	var lasts []lastRecord // ascending
	err := r.eachPlace(func(p *place, _ uint32, _ Bounds) error {
		if p == &r.places[0] {
			lasts = nil
		}
		last, found, err := r.findLast(p)
		if found {
			lasts = append(lasts, last)
		}
		return err
	})
	slices.SortFunc(lasts, compareGlobal)
	for more := true; err == nil && more && len(lasts) > 0; more = more && time.Now().Before(deadline) {
		c.Meter.Yield()
		last, found := lasts[len(lasts)-1], false
		lasts = lasts[:len(lasts)-1]
		if more, err = r.visitBackward(last, visit); c.retry(err) {
			more, err = r.visitBackward(last, visit)
		}
		if err == nil {
			last, found, err = r.findLast(last.place)
		}
		if found {
			at, _ := slices.BinarySearchFunc(lasts, last, compareGlobal)
			lasts = slices.Insert(lasts, at, last)
		}
	}
	r.cursor.Sum = r.sum
	return c.broker.Fault(err)
}

// findLast returns the last record of a partition before the cursor. If there is none, it moves the partition to its start.
func (r *Reader) findLast(p *place) (last lastRecord, found bool, err error) {
	b, number := r.caller.broker, r.ref(p).number
	for {
		bounds, err := b.catalog.View(number)
		if err != nil {
			return last, false, err
		}
		end, err := b.committed.OffsetAt(number, r.cursor.Global, bounds.Start, min(p.offset, bounds.Stable))
		if err != nil {
			return last, false, err
		}
		if end == bounds.Start {
			r.move(&p.offset, end)
			return last, false, nil
		}
		global, stored, err := r.globalOffset(number, end-1)
		if stored || err != nil { // otherwise the cleaner has just removed it
			return lastRecord{p, end - 1, global}, stored, err
		}
	}
}

// visitBackward visits the records of a batch, from last down to the batch's first one or the partition's start.
func (r *Reader) visitBackward(last lastRecord, visit Visit) (more bool, err error) {
	c, ref := r.caller, r.ref(last.place)
	batches, _, lease, err := c.broker.committed.Visible(nil, ref.number, last.offset, last.offset+1, storage.Limit{})
	hidden := len(batches) == 0
	if hidden && err == nil {
		lease.Release()
		batches, lease, err = c.broker.committed.Batches(nil, ref.number, last.offset, last.offset+1, storage.Limit{})
	}
	defer lease.Release()
	usage, unknown := c.broker.catalog.Usage(ref.number)
	if err = cmp.Or(err, unknown); err != nil || len(batches) == 0 || last.offset < usage.Start { // it was just removed
		return true, err
	}
	moveTo := func(offset uint64) {
		r.move(&last.place.offset, offset)
		r.cursor.Global = last.global - (last.offset - offset)
	}
	from, more := max(batches[0].Offset, usage.Start), true
	if !hidden {
		more, err = r.eachBackward(&batches[0], from, last.offset, func(rec *batch.Record) bool {
			moveTo(rec.Offset)
			c.broker.sentRecords.Add(1)
			return visit(ref.topic, int(ref.index), rec)
		})
	}
	if more {
		moveTo(from)
	}
	return more, err
}

// eachBackward calls do with the records of a batch from the offset last down to first, as long as it returns true.
func (r *Reader) eachBackward(b *storage.PartitionBatch, first, last uint64, do func(*batch.Record) bool) (more bool, err error) {
	m := r.caller.Meter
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
	positions := make([]int32, 0, count)
	for {
		at := records.Position()
		offset, ok, err := records.Skip()
		if err != nil {
			return false, err
		}
		if !ok || offset > last {
			break
		}
		if offset >= first {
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
