package partition

import (
	"cmp"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

// TermAt returns the Raft term (Kafka's leader epoch) of the batch that contains offset. If that batch was removed, it
// uses the next one. found is false if no such batch begins before endOffset, which must not exceed the partition's
// end.
func (r Reader) TermAt(partition uint32, offset, endOffset uint64) (term uint64, found bool, err error) {
	// The error is ignored here, because firstBatch returns it too.
	if objects, _ := r.tieredObjectsFrom(partition, offset); len(objects) > 0 && objects[0].End <= endOffset {
		// The offset is in tiered storage. The metadata has each object's first and last term, so no download is needed
		// if the offset is at the object's start, or if the object has only one term.
		if o := &objects[0]; offset <= o.First || o.FirstTerm == o.LastTerm {
			return o.FirstTerm, true, nil
		}
	}
	b, found, err := r.firstBatch(partition, offset, endOffset)
	return b.Term, found, err
}

// firstBatch returns only the base offset and the term of a partition's first batch in the offset range [offset, end).
func (r Reader) firstBatch(partition uint32, offset, end uint64) (b storage.PartitionBatch, found bool, err error) {
	if offset >= end {
		return b, false, nil
	}
	// The zero Limit reads just one batch.
	batches, lease, err := r.Batches(nil, partition, offset, end, storage.Limit{})
	lease.Release()
	if len(batches) == 0 {
		return b, false, err
	}
	return storage.PartitionBatch{Offset: batches[0].Offset, Term: batches[0].Term}, true, nil
}

// EndOfTerm returns the offset at which a term (Kafka's leader epoch) ends in a partition: that of the first batch from
// a later term, or else the end offset. The result is at least the log start offset. If records were removed between
// two terms, their offsets count towards the earlier term. A consumer that read them thus sees no false truncation.
func (r Reader) EndOfTerm(partition uint32, term uint64) (offset uint64, err error) {
	offsets, err := r.Catalog.Usage(partition)
	if err != nil {
		return 0, err
	}
	// Search the tiered objects first, and then the local log.
	objects, err := r.tieredObjectsFrom(partition, offsets.Start)
	hasLaterTerm := func(batches repository.BatchBounds) bool { return batches.LastTerm > term }
	match, searchErr := r.findTieredBatch(objects, offsets.Start, hasLaterTerm)
	if err = cmp.Or(err, searchErr); err != nil {
		return 0, err
	}
	if match != nil {
		return max(match.Offset, offsets.Start), nil
	}
	// This binary search begins near the end, where most readers are. No batch below low has a later term, and all
	// batches from high on have one.
	low, high := max(offsets.Start, objects.End()), offsets.End
	laterTermStart := offsets.End
	for step := uint64(1); low < high; step = min(2*step, offsets.End) {
		probe := probeNearEnd(low, high, step)
		b, found, err := r.firstBatch(partition, probe, offsets.End)
		switch {
		case err != nil:
			return 0, err
		case !found:
			high = probe
		case b.Term > term:
			high = min(probe, b.Offset)
			laterTermStart = max(b.Offset, offsets.Start)
		default:
			low = max(probe, b.Offset) + 1
		}
	}
	return laterTermStart, nil
}
