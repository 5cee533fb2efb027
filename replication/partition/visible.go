package partition

import (
	"fmt"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Isolation says which batches a [Reader] returns.
type Isolation uint8

const (
	// ReadAll returns every batch, for the server's own use. The other levels hide control batches, and the empty
	// batches that an import from Kafka writes.
	ReadAll Isolation = iota
	// ReadUncommitted includes open transactions, and aborted ones until they are cleaned.
	ReadUncommitted
	// ReadCommitted stops at the last stable offset, and leaves out aborted transactions.
	ReadCommitted
)

// With returns a copy of r with the given isolation level, which applies to all methods except Batches, TermAt and
// EndOfTerm.
func (r Reader) With(isolation Isolation) Reader {
	r.isolation = isolation
	return r
}

// Visible appends a partition's batches in the offset range [offset, end) to dst, except those that the isolation level
// hides. It also returns the offset for the next call, which advances unless the last stable offset is reached. The
// lease keeps memory-mapped batches valid, and the caller must release it even if there are none.
//
// Stubs are replaced with their batches. All batches are then on the heap, and there is no lease. If the first one must
// be downloaded and limit.Strict is set, Visible does not wait, and returns storage.ErrBeyondLimit.
func (r Reader) Visible(dst []storage.PartitionBatch, partition uint32, offset, end uint64,
	limit storage.Limit) (batches []storage.PartitionBatch, next uint64, lease storage.Lease, err error) {
	var view catalog.View
	if r.isolation == ReadCommitted {
		view, err = r.Catalog.View(partition)
		end = min(end, view.LastStableOffset)
	}
	if err != nil || offset >= end {
		return dst, offset, lease, err
	}
	scanLimit, resolves := limit, r.isDirect(partition)
	if resolves {
		scanLimit = storage.Limit{Bytes: stubScanBytes} // the limit applies to the real lengths
	}
	all, lease, err := r.Batches(dst, partition, offset, end, scanLimit)
	// If there are no batches, all records of the range were removed.
	if err != nil || len(all) == len(dst) {
		return dst, end, lease, err
	}
	// Filter the new batches in place.
	kept := len(dst)
	next = OffsetAfter(&all[len(all)-1])
	for i := len(dst); i < len(all); i++ {
		if b := &all[i]; !b.Unverified { // an unverified batch is ordinary, and its header must decide nothing
			hidden, err := r.hides(view.Outcomes, partition, b.Offset, b.Body)
			if err != nil {
				return dst, offset, lease, err
			}
			if hidden {
				continue
			}
			// A topic that is deleted during the read is no longer direct, but its stubs must not reach a client.
			resolves = resolves || isStub(*b) && !r.keepsStubs
		}
		if kept < i {
			all[kept] = all[i]
		}
		kept++
	}
	batches = all[:kept]
	if resolves {
		batches, next, err = r.resolveVisible(partition, batches, len(dst), next, lease, limit)
		if err != nil {
			next = offset
		}
		return batches, next, storage.Lease{}, err
	}
	return batches, next, lease, nil
}

// hides reports whether the reader's isolation level hides a batch. If the batch belongs to a transaction, that
// transaction must have ended.
func (r Reader) hides(outcomes catalog.Outcomes, partition uint32, offset uint64, body []byte) (bool, error) {
	switch {
	case batch.Control(body), batch.IsEmpty(body):
		return r.isolation != ReadAll, nil
	case r.isolation != ReadCommitted:
		return false, nil
	}
	if planted.Bug("aborted records visible") {
		return false, nil
	}
	return outcomes.Aborted(partition, offset, body)
}

// checkVisible returns an error if the reader's isolation level hides the record at offset, which is in batch b.
func (r Reader) checkVisible(view *catalog.View, partition uint32, offset uint64, b *storage.PartitionBatch) error {
	if r.isolation == ReadCommitted && offset >= view.LastStableOffset && batch.Transactional(b.Body) {
		return fmt.Errorf("%w: a transaction is still open",
			&storage.OffsetError{Offset: offset, First: view.Start, End: view.LastStableOffset})
	}
	hidden, err := r.hides(view.Outcomes, partition, b.Offset, b.Body)
	if hidden {
		return storage.ErrNoRecord
	}
	return err
}
