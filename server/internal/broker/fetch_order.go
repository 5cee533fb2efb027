package broker

import (
	"slices"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// fewRanges is the number of partitions with records above which a merge counts as a scan, because it searches each of them.
const fewRanges = 100

// readInOrder fills the answer with batches in the order of the log. "Fetches in order" in net/PROTOCOL.md says why no batch is missed.
func (f *Fetch) readInOrder() {
	all := f.readBounds()
	var ranges []storage.PartitionRange
	var ranged []*Fetched // the partition of each range
	for i := range all {
		p := &all[i]
		if p.Err != nil {
			f.answer(*p)
			continue
		}
		// A partition that has got records since readBounds may end the merge. So may one that was just deleted.
		if u, err := f.caller.broker.catalog.Usage(p.Ref.number); err != nil || u.End > p.Offset {
			ranges, ranged = append(ranges, storage.PartitionRange{Partition: p.Ref.number, Offset: p.Offset, End: p.Until}), append(ranged, p)
		}
	}
	if len(f.Answer) == 0 && len(ranges) > 0 {
		f.readRuns(ranges, ranged)
	}
	if f.final = len(f.Answer) > 0; !f.final && len(all) > 0 {
		first := all[0]
		first.Until = min(first.Until, first.Offset) // otherwise the client would skip the records that a transaction holds back
		f.Answer = append(f.Answer, first)
	}
}

// readBounds returns all partitions with their bounds, or with an error.
func (f *Fetch) readBounds() []Fetched {
	topics := resolver{caller: &f.caller, right: api.PermissionRead}
	all := make([]Fetched, len(f.Partitions))
	for i := range all {
		p := &all[i]
		p.FetchPartition, p.Position, p.Next = &f.Partitions[i], i, f.Partitions[i].Offset
		bounds, err := topics.bounds(&p.Ref)
		p.Start, p.Stable, p.End, p.Until = bounds.Start, bounds.Stable, bounds.End, bounds.Stable
		if err == nil && (p.Offset < p.Start || p.Offset > p.End) {
			err = &storage.OffsetError{Offset: p.Offset, First: p.Start, End: p.End}
		}
		p.Err, f.next[i] = f.caller.broker.Error(err), f.awaited(p)
	}
	return all
}

// readRuns adds the next batches of the ranges to the answer. ranged has the partition of each range.
func (f *Fetch) readRuns(ranges []storage.PartitionRange, ranged []*Fetched) {
	b := f.caller.broker
	runs, onHeap, err := f.merge(ranges)
	if err != nil {
		p := ranged[max(0, slices.IndexFunc(ranges, func(r storage.PartitionRange) bool { return r.Failed }))]
		p.Err = b.Error(err)
		f.answer(*p)
		return
	}
	// If retention has removed records in the meantime, the client must learn of it.
	for _, p := range ranged {
		if u, err := b.catalog.Usage(p.Ref.number); err == nil && u.Start > p.Offset {
			p.Start, p.Err = u.Start, b.Error(&storage.OffsetError{Offset: p.Offset, First: u.Start, End: u.End})
			f.answer(*p)
		}
	}
	if len(f.Answer) > 0 {
		return
	}
	for _, run := range runs {
		p := *ranged[run.Range]
		p.Batches, p.Next = run.Batches, run.Next
		if onHeap && !f.full {
			f.countHeap(p.Batches)
		}
		f.answer(p)
	}
}

// merge returns the next runs, which are valid until the result is dropped. onHeap says that their batches take memory.
func (f *Fetch) merge(ranges []storage.PartitionRange) (runs []partition.Run, onHeap bool, err error) {
	read := func() error {
		var lease storage.Lease
		runs, lease, err = f.caller.committed().Merged(ranges, storage.Limit{Bytes: f.options.MaxBytes})
		f.hold(lease)
		onHeap = lease == storage.Lease{}
		return err
	}
	if len(ranges) > fewRanges {
		err = f.caller.scan(read)
	} else if f.caller.retry(read()) {
		err = read()
	}
	return runs, onHeap, err
}

// answer adds a partition to the answer, unless that is full.
func (f *Fetch) answer(p Fetched) {
	if f.full {
		return
	}
	header, bytes := headerSize(&p), 0
	if len(p.Batches) == 0 && p.Next > p.Offset {
		header += batch.FrameSize + batch.HeaderSize // an empty batch stands for the hidden ones
	}
	for _, b := range p.Batches {
		bytes += batch.FrameSize + len(b.Body)
	}
	if f.full = len(f.Answer) > 0 && f.size+header+bytes > f.options.MaxBytes; f.full {
		return
	}
	f.size, f.memory = f.size+header, f.memory+answeredMemory+cap(p.Batches)*batchMemory
	f.countBatches(&p, p.Batches)
	f.Answer = append(f.Answer, p)
	f.settle()
}
