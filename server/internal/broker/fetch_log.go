package broker

import (
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// withoutRemoved filters the batches of a fetch of the whole log. The files keep the records of deleted topics, and
// those before a log start offset, until the cleaner rewrites them.
func (f *Fetch) withoutRemoved(batches []partition.LogBatch) ([]partition.LogBatch, error) {
	topics := f.caller.broker.Catalog
	kept := batches[:0]
	for _, b := range batches {
		usage, _ := topics.Usage(b.Partition) // it is empty if the catalog has not applied the topic's creation yet
		if _, deleted := topics.Deleted(b.Partition); deleted || partition.OffsetAfter(&b.PartitionBatch) <= usage.Start {
			continue
		}
		if b.Offset < usage.Start {
			if err := f.cutBefore(&b.PartitionBatch, usage.Start); err != nil {
				return nil, err
			}
		}
		kept = append(kept, b)
	}
	return kept, nil
}

// cutBefore replaces the body of b with a copy that has no records before offset. A consumer of one partition skips
// such records itself, but a consumer of the whole log does not know where the partitions start.
func (f *Fetch) cutBefore(b *storage.PartitionBatch, offset uint64) error {
	meter := f.caller.Meter
	if err := meter.ReserveBatch(len(b.Body) + DecompressedSize(b.Body)); err != nil {
		return err
	}
	defer meter.FreeBatch()
	body, err := batch.Decompress(nil, b.Body, storage.MaxDecompressedBytes)
	if err != nil {
		return err
	}
	records, err := batch.NewReader(body, b.Offset)
	if err != nil {
		return err
	}
	keep := make([]bool, records.Header().Count)
	for i := range keep {
		next, _, _ := records.Skip() // Retain reports a malformed record
		keep[i] = next >= offset
	}
	if body, err = batch.Retain(body[:0], body, keep); err != nil {
		return err
	}
	if codec := batch.CodecOf(b.Body); codec != batch.CodecNone {
		if body, err = batch.Compress(nil, body, codec); err != nil {
			return err
		}
	}
	b.Body, b.Checksum = body, batch.Checksum(body)
	f.memoryNeeded += cap(body)
	return nil
}
