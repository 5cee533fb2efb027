package partition

import (
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// A read of the whole log looks at maxLogBytes of entries at most, and returns at most maxLogBatches. That bounds its time and its memory.
const (
	maxLogBytes   = 1 << 20
	maxLogBatches = 2000
)

// LogBatch is a batch in the whole log.
type LogBatch struct {
	storage.PartitionBatch
	Partition    uint32
	GlobalOffset uint64 // of its first record
}

// LogBatches returns the batches of all partitions in the order of the log, from the one with the record at a global offset on, with the
// isolation ReadCommitted. They come from entries before the global offset end that have at most maxBytes together, or from one longer entry.
//
// The next call continues at offset next. That is greater than offset, unless the read is at its end or at a batch that is not decided in
// the view. The batches are valid until the lease is released, which the caller must do even without batches, but not after an error.
// Offsets before [catalog.ObjectReader.End] are out of range, because the log may be missing records there.
func (r Reader) LogBatches(view catalog.LogView, offset, end uint64, maxBytes int) (batches []LogBatch, next uint64, lease storage.Lease, err error) {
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
func (r Reader) visibleIn(raw storage.RawEntries, view catalog.LogView, offset uint64) (batches []LogBatch, next uint64, err error) {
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
