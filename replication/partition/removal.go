package partition

import (
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// LocateRemovals sets GlobalEnd in each of the new log start offsets, which the leader is about to propose. It cannot
// fail, because neither damage nor an outage of the bucket may prevent a deletion.
func (r Reader) LocateRemovals(starts []catalog.Start) {
	r = r.With(ReadCommitted).Backward(len(starts))
	locate := func(r Reader, i int) error {
		view, err := r.Catalog.View(starts[i].Partition)
		if err != nil || starts[i].Offset > view.End {
			return nil
		}
		globalEnd, err := r.globalEndBefore(&view, starts[i].Partition, starts[i].Offset)
		if err == nil {
			starts[i].GlobalEnd = globalEnd
		}
		return err
	}
	for i := range starts {
		starts[i].GlobalEnd = catalog.UnknownGlobalEnd
	}
	if r.Each(len(starts), locate) == nil {
		return
	}
	for i := range starts {
		if starts[i].GlobalEnd == catalog.UnknownGlobalEnd {
			_ = locate(r.WithoutWaiting(), i) // the bucket may be down
		}
	}
}

// globalEndBefore returns the global offset after a partition's last record before end, or 0 if there is none. It
// ignores the records of aborted transactions.
func (r Reader) globalEndBefore(view *catalog.View, partition uint32, end uint64) (uint64, error) {
	for end > view.Start {
		global, stored, err := localGlobalOffset(r.Log, partition, end-1, storage.Anywhere)
		if err == nil && !stored && !r.isLocal(partition, end-1) {
			// Tiered objects have no aborted batches, and a download is needed only if end is inside an object.
			global, stored, err = r.GlobalOffset(partition, end-1)
			if stored {
				return global + 1, err
			}
		}
		if err != nil {
			return 0, err
		}
		var readableEnd uint64
		var found bool
		if stored {
			readableEnd, found, err = r.endInBatch(view, partition, end)
		} else { // go back to the beginning of the gap
			readableEnd, err = r.OffsetAt(partition, global, view.Start, end-1)
		}
		if err != nil {
			return 0, err
		}
		if found && readableEnd > view.Start {
			return global + 1 - (end - readableEnd), nil
		}
		end = readableEnd
	}
	return 0, nil
}

// endInBatch examines the local batch that covers the offset before end. It returns the offset after the batch's last
// readable record before end. If it finds none, it returns the batch's first offset.
func (r Reader) endInBatch(view *catalog.View, partition uint32, end uint64) (offset uint64, found bool, err error) {
	batches, lease, err := r.Log.ReadPartition(nil, partition, end-1, end, storage.Limit{})
	defer lease.Release()
	if err != nil || len(batches) == 0 { // the cleaner has just removed the batch, perhaps because it is tiered
		return end, true, err
	}
	b := &batches[0]
	if hidden, err := r.hides(view.Outcomes, partition, b.Offset, b.Body); hidden || err != nil {
		return b.Offset, false, err
	}
	if h, _ := batch.ParseHeader(b.Body); h.Count == h.LastOffsetDelta+1 || isStub(*b) {
		return end, true, nil
	}
	// Compaction has removed some of the batch's records.
	records, err := open(b, Unreserved)
	offset = b.Offset
	for err == nil {
		var next uint64
		var more bool
		if next, more, err = records.Skip(); !more || next >= end {
			break
		}
		offset, found = next+1, true
	}
	return offset, found, err
}
