package partition

import (
	"slices"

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

// LogBatches reads the batches of all partitions in log order, with ReadCommitted isolation. Its offsets are global:
// they number the records across all partitions. It starts with the batch that contains offset, and stops before
// endOffset. It reads up to maxBytes, but at least one log entry. Offsets before [catalog.ObjectReader.GlobalEndOffset]
// are out of range, because tiering may have removed records there.
//
// The result next is the offset for the next call. The read makes no progress if it is at its end, or at a transaction
// that is still undecided in the given view.
//
// The batches are valid until the lease is released. Unless there is an error, the caller must release it, even without
// batches.
func (r Reader) LogBatches(
	view catalog.LogView, offset, endOffset uint64, maxBytes int,
) (batches []LogBatch, next uint64, lease storage.Lease, err error) {
	raw, lease, err := r.Log.ReadRaw(offset, endOffset, min(maxBytes, maxLogBytes))
	if err == nil {
		err = lease.Access(func() (err error) {
			batches, next, err = r.With(ReadCommitted).visibleIn(raw, view, offset)
			return err
		})
	}
	// This check comes last, because records can be tiered during the read.
	if first, refusal := r.Catalog.Objects().GlobalEndOffset(); refusal != nil {
		err = refusal
	} else if offset < first {
		err = &storage.OffsetError{Offset: offset, First: first, End: r.Log.EndOffset()}
	}
	if err != nil {
		lease.Release()
		return nil, offset, storage.Lease{}, err
	}
	if slices.ContainsFunc(batches, func(b LogBatch) bool { return isStub(b.PartitionBatch) }) {
		defer lease.Release()
		batches, next, err = r.resolveLog(batches, next, lease, maxBytes)
		return batches, max(next, offset), storage.Lease{}, err
	}
	return batches, next, lease, nil
}

// resolveLog replaces the stubs among the batches of [Reader.LogBatches], and moves all batches to the heap. next is
// the offset after them, which it lowers if it leaves batches out.
func (r Reader) resolveLog(
	batches []LogBatch, next uint64, lease storage.Lease, maxBytes int,
) ([]LogBatch, uint64, error) {
	// The log keeps the stubs of removed records until it is cleaned, which may be after their bundles are deleted.
	if batches = slices.DeleteFunc(batches, r.isRemovedStub); len(batches) == 0 {
		return nil, next, nil
	}
	plain := make([]storage.PartitionBatch, len(batches))
	for i := range batches {
		plain[i] = batches[i].PartitionBatch
	}
	count, err := r.resolve(plain, lease, storage.Limit{Bytes: min(maxBytes, maxLogBytes)})
	for i := range count {
		batches[i].PartitionBatch = plain[i]
	}
	if count < len(batches) {
		next = batches[count].GlobalOffset
	}
	return slices.DeleteFunc(batches[:count], func(b LogBatch) bool { return isLost(b.PartitionBatch) }), next, err
}

// isRemovedStub reports whether b is a stub whose topic was deleted, or whose records are before the log start offset.
func (r Reader) isRemovedStub(b LogBatch) bool {
	if !isStub(b.PartitionBatch) {
		return false
	}
	if _, deleted := r.Catalog.Deleted(b.Partition); deleted {
		return true
	}
	offsets, err := r.Catalog.Usage(b.Partition)
	return err == nil && OffsetAfter(&b.PartitionBatch) <= offsets.Start
}

// visibleIn extracts from raw log entries the batches that the reader's isolation level allows, starting at the given
// log-wide offset. It stops at a batch whose transaction may still be open, or after maxLogBatches. It also returns the
// offset at which to continue.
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
			undecided := e.Index > view.LastStableIndex && batch.Transactional(body)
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
	return batches, raw.NextOffset, nil
}
