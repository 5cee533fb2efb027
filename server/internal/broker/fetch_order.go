package broker

import (
	"slices"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// maxCheapMerge is the largest number of partitions that an in-order fetch can merge without counting as one of its
// user's slow requests ([limit.MaxScans]). A merge has to search each partition that has records.
const maxCheapMerge = 100

// readInOrder fills the response with the batches of all requested partitions, merged in the order in which they were
// appended. If any partition has an error, the response has only the errors. "Fetches in order" in net/PROTOCOL.md
// explains why no batch is missed.
func (f *Fetch) readInOrder() {
	all := f.readBounds()
	var ranges []storage.PartitionRange
	var partitions []*Fetched // the partition of each range
	for i := range all {
		p := &all[i]
		if p.Err != nil {
			f.addToResponse(*p)
			continue
		}
		if f.mayHaveUnread(p) {
			ranges = append(ranges, storage.PartitionRange{Partition: p.Ref.number, Offset: p.Offset, End: p.ReadableEnd})
			partitions = append(partitions, p)
		}
	}
	if len(f.Response) == 0 && len(ranges) > 0 {
		f.readMerged(ranges, partitions)
	}
	// A fetch with records or errors responds without waiting. An otherwise empty response lists the first partition.
	f.respondNow = len(f.Response) > 0
	if !f.respondNow && len(all) > 0 {
		first := all[0]
		// After an empty response, the client would continue at the end of the readable range. Keep it at its offset,
		// so that it does not skip unsent records that wait behind an open transaction.
		first.ReadableEnd = min(first.ReadableEnd, first.Offset)
		f.Response = append(f.Response, first)
	}
}

// mayHaveUnread reports whether a fetch that merges partitions in append order has to look at partition p.
//
// It uses the current end offset instead of p.End. If the merge overlooked a record that has just arrived, it could
// send later records of other partitions first.
func (f *Fetch) mayHaveUnread(p *Fetched) bool {
	current, err := f.caller.broker.Catalog.Usage(p.Ref.number)
	if err != nil {
		return true // the merge must notice that the partition was just deleted
	}
	return current.End > p.Offset
}

// readBounds returns a result for each requested partition, with its log start, last stable and end offsets or an
// error, but without records.
func (f *Fetch) readBounds() []Fetched {
	topics := resolver{caller: &f.caller, permission: api.PermissionRead}
	all := make([]Fetched, len(f.Partitions))
	for i := range all {
		p := &all[i]
		*p = Fetched{FetchPartition: &f.Partitions[i], Position: i, Next: f.Partitions[i].Offset}
		bounds, err := topics.bounds(&p.Ref)
		p.setBounds(bounds)
		if err == nil && (p.Offset < p.Start || p.Offset > p.End) {
			err = &storage.OffsetError{Offset: p.Offset, First: p.Start, End: p.End}
		}
		p.Err = f.caller.broker.Error(err)
		f.wakeAt[i] = f.wakePosition(p)
	}
	return all
}

// readMerged adds the next batches of several partitions to the response, in the order in which they were appended.
// ranges[i] has the offsets to read from partitions[i].
func (f *Fetch) readMerged(ranges []storage.PartitionRange, partitions []*Fetched) {
	b := f.caller.broker
	runs, onHeap, err := f.merge(ranges)
	if err != nil {
		// Report the error on the partition that caused it, or else on the first one.
		failed := slices.IndexFunc(ranges, func(r storage.PartitionRange) bool { return r.Failed })
		p := partitions[max(failed, 0)]
		p.Err = b.Error(err)
		f.addToResponse(*p)
		return
	}
	// If retention has removed records in the meantime, the client must learn of it.
	for _, p := range partitions {
		if u, err := b.Catalog.Usage(p.Ref.number); err == nil && u.Start > p.Offset {
			p.Start = u.Start
			p.Err = b.Error(&storage.OffsetError{Offset: p.Offset, First: u.Start, End: u.End})
			f.addToResponse(*p)
		}
	}
	if len(f.Response) > 0 {
		return // a response with errors has no records
	}
	// Each run consists of consecutive batches from one partition.
	for _, run := range runs {
		p := *partitions[run.RangeIndex]
		p.Batches, p.Next = run.Batches, run.NextOffset
		// Batches from tiered storage are on the heap instead of memory-mapped, so they count as the fetch's memory.
		if onHeap && !f.full {
			f.countTieredBytes(p.Batches)
		}
		f.addToResponse(p)
	}
}

// merge reads the next batches of the ranges in log order, as runs of consecutive batches from one partition. They are
// valid until dropResult. onHeap reports that the batches are on the heap instead of in a mapped file.
func (f *Fetch) merge(ranges []storage.PartitionRange) (runs []partition.Run, onHeap bool, err error) {
	read := func() error {
		var lease storage.Lease
		runs, lease, err = f.caller.committedReader().Merged(ranges, storage.Limit{Bytes: f.options.MaxBytes})
		// The lease keeps a segment mapped. Batches from tiered storage have none.
		f.holdLease(lease)
		onHeap = lease == storage.Lease{}
		return err
	}
	// A large merge counts as one of the user's slow requests. Both branches retry once after repairing corrupt data.
	if len(ranges) > maxCheapMerge {
		err = f.caller.runSlowRead(read)
	} else if f.caller.ShouldRetryAfterRepair(read()) {
		err = read()
	}
	return runs, onHeap, err
}

// addToResponse adds a partition and its batches to the response. If they do not fit, it marks the response as full.
func (f *Fetch) addToResponse(p Fetched) {
	if f.full {
		return
	}
	header := headerSize(&p)
	if len(p.Batches) == 0 && p.Next > p.Offset {
		header += batch.FrameSize + batch.HeaderSize // an empty batch moves the client past removed or aborted records
	}
	bytes := 0
	for _, b := range p.Batches {
		bytes += batch.FrameSize + len(b.Body)
	}
	f.full = f.wouldOverflow(header + bytes)
	if f.full {
		return
	}
	f.responseBytes += header
	f.memoryNeeded += fetchedPartitionMemory + cap(p.Batches)*batchMemory
	f.countBatches(&p, p.Batches)
	f.Response = append(f.Response, p)
	f.checkLimits()
}
