package broker

import (
	"slices"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// trimCompactedTail shortens or drops a partition's last batch if compaction has removed records from the batch's end.
// Suppose that the batch covers offsets 10 to 19, but its last record is 15. A client that continues at 16 would get
// the same batch again and again. If memory is scarce, the batch stays unchanged, which is also valid.
func (f *Fetch) trimCompactedTail(p *Fetched) {
	if len(p.Batches) == 0 || p.hasMore() {
		return
	}
	tail := &p.Batches[len(p.Batches)-1]
	header, _ := batch.ParseHeader(tail.Body)
	if header.Count-1 == header.LastOffsetDelta {
		return // it has lost no record
	}
	if !storage.Intact(tail) {
		return // trimming would give the damaged batch a valid checksum
	}
	last, known := f.lastRecord(tail)
	if !known {
		return
	}
	if last < p.Offset { // so it is the only batch
		// The client has already read all records that remain in the batch, so remove it from the response.
		f.addRecordBytes(p, -p.Bytes)
		p.Batches = nil
		p.recordCount = 0
		return
	}
	if f.options.WaitAtGap {
		// Keep the header, which lets the client skip to 20. At 16, its next fetch would find no record, and wait.
		return
	}
	if delta := int32(last - tail.Offset); delta < header.LastOffsetDelta {
		f.shorten(tail, delta)
	}
}

// lastRecord returns the offset of the last record of a batch, unless there is no memory to decompress the batch.
func (f *Fetch) lastRecord(b *storage.PartitionBatch) (last uint64, known bool) {
	account := f.caller.Meter.Account
	memory := int64(DecompressedSize(b.Body))
	if !account.TryTakeSpare(memory) {
		return 0, false
	}
	defer f.caller.Meter.Yield() // a fetch can have such a batch in each partition
	defer account.GiveBack(memory)
	records, err := batch.Open(b.Body, b.Offset, storage.MaxDecompressedBytes)
	if err != nil {
		return 0, false // the client will report the malformed batch
	}
	for {
		offset, found, err := records.Skip()
		if err != nil || !found {
			return last, err == nil
		}
		last = offset
	}
}

// shorten makes a batch end at lastOffsetDelta, after compaction has removed its last records. It changes the header in
// a copy of the batch, so it does nothing if memory is scarce.
func (f *Fetch) shorten(b *storage.PartitionBatch, lastOffsetDelta int32) {
	if !f.caller.Meter.Account.TryTakeSpare(int64(len(b.Body))) {
		return
	}
	f.memoryNeeded += len(b.Body)
	f.memoryReserved += len(b.Body)
	b.Body = slices.Clone(b.Body)
	batch.SetLastOffsetDelta(b.Body, lastOffsetDelta)
	b.Checksum = batch.Checksum(b.Body)
}
