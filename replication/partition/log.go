package partition

import (
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// A read of the whole log looks at maxLogBytes of entries at most, and returns at most maxLogBatches. That bounds its
// time and its memory.
const (
	maxLogBytes   = 1 << 20
	maxLogBatches = 2000
)

// LogBatch is a batch together with its partition and its position in the log that all partitions share.
type LogBatch struct {
	storage.PartitionBatch
	Partition    uint32
	GlobalOffset uint64 // of its first record
}

// LogBatches reads the batches of all partitions in log order, with ReadCommitted isolation, starting with the batch
// that contains the given global offset. It reads entries before the global offset end, up to maxBytes but at least one
// entry.
//
// The next call continues at next, which is greater than offset unless the read has reached its end or a transactional
// batch whose outcome view does not know yet. The batches are valid until the lease is released, which the caller must
// do even without batches, but not after an error. Offsets before [catalog.ObjectReader.End] are out of range, because
// tiering may have removed records there.
func (r Reader) LogBatches(
	view catalog.LogView, offset, end uint64, maxBytes int,
) (batches []LogBatch, next uint64, lease storage.Lease, err error) {
	raw, lease, err := r.Log.ReadRaw(offset, end, min(maxBytes, maxLogBytes))
	if err == nil {
		err = lease.Access(func() (err error) {
			batches, next, err = r.With(ReadCommitted).visibleIn(raw, view, offset)
			return err
		})
	}
	// This check comes last, because records can be tiered during the read.
	if first, refusal := r.Catalog.Objects().End(); refusal != nil {
		err = refusal
	} else if offset < first {
		err = &storage.OffsetError{Offset: offset, First: first, End: r.Log.EndOffset()}
	}
	if err != nil {
		lease.Release()
		return nil, offset, storage.Lease{}, err
	}
	return batches, next, lease, nil
}

// visibleIn implements LogBatches for entries that were read from the log.
func (r Reader) visibleIn(
	raw storage.RawEntries, view catalog.LogView, offset uint64,
) (batches []LogBatch, next uint64, err error) {
	for e := range raw.Entries() {
		end := e.Offset
		for row, body := range e.Batches() {
			first := end
			end += uint64(row.Count)
			if row.IsGap() || end <= offset {
				continue
			}
			undecided := e.Index > view.Decided && batch.Transactional(body)
			if undecided || len(batches) == maxLogBatches {
				return batches, max(first, offset), nil
			}
			hidden, err := r.hides(view.Outcomes, row.Partition, row.Offset, body)
			if err != nil {
				return nil, offset, err
			}
			if !hidden {
				b := storage.PartitionBatch{Offset: row.Offset, Term: e.Term, Checksum: row.Checksum, Body: body}
				batches = append(batches, LogBatch{b, row.Partition, first})
			}
		}
	}
	return batches, raw.Next, nil
}
