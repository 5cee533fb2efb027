package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
)

// This file compares a node's reads and searches in tiered partitions with the model.

// partitionSpan pairs the model of a partition with the start and end offsets that one node reports for it.
type partitionSpan struct {
	*partition
	catalog.Usage
}

// tieredSpans returns the partitions that, according to the node's offsets, have readable records in the bucket.
func (n *node) tieredSpans() (spans []partitionSpan) {
	if !n.modelIsCurrent() || n.fault.powerOff {
		return nil
	}
	for _, p := range n.livePartitions {
		u, err := n.core.Catalog().Usage(p.number)
		_, direct := n.core.Catalog().Objects().DirectTopicOf(p.number)
		if err == nil && u.Start < u.End && (direct || u.Start < p.tieredEnd) {
			spans = append(spans, partitionSpan{p, u})
		}
	}
	return spans
}

// checkTieredGaps checks two rules for records that have moved to tiered storage, using the first record of each
// object:
//   - The node must keep its local copy until it has noted on disk that the object exists.
//   - If the node does not know the object yet, a read may fail, but must not skip the record.
func (n *node) checkTieredGaps() {
	if !n.hasTiering() || !n.modelIsCurrent() || n.corrupted || n.fault.powerOff {
		return
	}
	if n.startedWrites > 0 && n.writes[0].Reset() != nil {
		// The log is being emptied. The node's metadata does not reflect that until the write completes.
		return
	}
	topics := n.core.Catalog()
	for _, o := range slices.Backward(n.recordedObjects) {
		r := o.first
		unsaved := o.registeredIndex > topics.SavedCleaningState().TieredUpTo
		unknown := o.registeredIndex > topics.AppliedIndex()
		if !unsaved && !unknown {
			return // the node has saved and applied all older objects too
		}
		if unsaved && r.globalOffset < n.log.EndOffset() && !n.mayBeRemoved(r) {
			_, lease, err := n.log.Read(r.globalOffset)
			lease.Release()
			if errors.Is(err, storage.ErrNoRecord) || errors.Is(err, storage.ErrOutOfRange) {
				n.failRun("node %d has saved entry %d as tiered, but is missing %v, whose object is in entry %d",
					n.id, topics.SavedCleaningState().TieredUpTo, r, o.registeredIndex)
			}
		}
		u, err := topics.Usage(r.partition.number)
		if unknown && err == nil && u.Start <= r.offset && r.offset < u.End {
			if err := n.checkBatch(partitionSpan{r.partition, u}, r); err != nil && !n.isTolerable(err) {
				n.failRun("node %d: read %v: %v", n.id, r, err)
			}
		}
	}
}

// checkBatch reads the batch that contains r from the node, and compares it with the model.
func (n *node) checkBatch(s partitionSpan, r *record) error {
	// A limit of 1 byte returns just one batch.
	found, next, err := n.readPartition(s.partition, s.Usage, r.offset, 1)
	if err == nil {
		n.checkRead(s.partition, r.offset, next, found)
	}
	return err
}

// checkLookups picks a random record of a tiered partition, and checks one way of finding it, such as by timestamp.
func (n *node) checkLookups() {
	spans := n.tieredSpans()
	rng := n.random("lookups")
	if len(spans) == 0 || n.corrupted {
		return
	}
	s := pick(rng, spans...)
	records := s.between(s.Start, s.End)
	r := records[rng.Uint64N(uint64(len(records)))]
	check := pick(rng, n.checkBatch, n.checkGlobal, n.checkTime, n.checkTerm, n.checkMerged)
	if err := check(s, r); err != nil && !n.isTolerable(err) {
		n.failRun("node %d: search for %v: %v", n.id, r, err)
	}
	n.stats.Lookups++
}

// checkSkipped returns an error if a lookup, such as a search by timestamp, has skipped a record that it should have
// found. That is any skipped record that satisfies the predicate, unless retention or compaction may have removed it.
func (n *node) checkSkipped(search string, skipped []*record, matches func(*record) bool) error {
	if i := slices.IndexFunc(skipped, func(r *record) bool { return matches(r) && !n.mayBeRemoved(r) }); i >= 0 {
		return fmt.Errorf("%s skips %v", search, skipped[i])
	}
	return nil
}

// checkFirst verifies the offset that a lookup in partition s has returned, such as a search by timestamp. It must be
// the offset of the first remaining record that satisfies the predicate, or the end offset if there is none.
func (n *node) checkFirst(search string, s partitionSpan, offset uint64, matches func(*record) bool) error {
	inRange := s.Start <= offset && offset <= s.End
	if !inRange || offset < s.End && (s.at(offset) == nil || !matches(s.at(offset))) {
		return fmt.Errorf("%s returns offset %d of %+v", search, offset, s.Usage)
	}
	return n.checkSkipped(search, s.between(s.Start, offset), matches)
}

// checkGlobal checks the conversion between r's offset in its partition and its offset in the whole log, in both
// directions.
func (n *node) checkGlobal(s partitionSpan, r *record) error {
	global, stored, err := n.reader().GlobalOffset(s.number, r.offset)
	if err != nil {
		return err
	}
	// If r has been removed, the lookup may return a later offset.
	if stored && global != r.globalOffset || !stored && (global < r.globalOffset || !n.mayBeRemoved(r)) {
		return fmt.Errorf("GlobalOffset returns %d (stored: %t), not %d", global, stored, r.globalOffset)
	}
	offset, err := n.reader().OffsetAt(s.number, r.globalOffset, s.Start, s.End)
	if err != nil {
		return err
	}
	if offset < s.Start || offset > r.offset {
		return fmt.Errorf("OffsetAt returns %d", offset)
	}
	// OffsetAt may return an offset before r, but only if all records in between may have been removed.
	return n.checkSkipped("OffsetAt", s.between(offset, r.offset), func(*record) bool { return true })
}

// checkTime checks the lookup of an offset by r's timestamp, as in Kafka's ListOffsets.
func (n *node) checkTime(s partitionSpan, r *record) error {
	// A record without a timestamp has -1.
	millis := max(r.timestamp, 0)
	offset, _, err := n.reader().OffsetForTime(context.Background(), s.number, millis, readpath.Unreserved)
	if err != nil {
		return err
	}
	return n.checkFirst("OffsetForTime", s, offset, func(o *record) bool { return o.timestamp >= millis })
}

// checkTerm checks the lookup of the offset at which r's Raft term ends, as in Kafka's OffsetForLeaderEpoch.
func (n *node) checkTerm(s partitionSpan, r *record) error {
	offset, err := n.reader().EndOfTerm(s.number, r.term)
	if err != nil {
		return err
	}
	return n.checkFirst("EndOfTerm", s, offset, func(o *record) bool { return o.term > r.term })
}

// checkMerged checks a read that interleaves s, beginning at r, with another random tiered partition. The records must
// arrive in the order in which they were appended, and none may be skipped.
func (n *node) checkMerged(s partitionSpan, r *record) error {
	ranges := []storage.PartitionRange{{Partition: s.number, Offset: r.offset, End: s.End}}
	if other := pick(n.random("lookups"), n.tieredSpans()...); other.partition != s.partition {
		ranges = append(ranges, storage.PartitionRange{Partition: other.number, Offset: other.Start, End: other.End})
	}
	runs, lease, err := n.reader().Merged(slices.Clone(ranges), storage.Limit{Bytes: 8000})
	defer lease.Release()
	if err != nil {
		return err
	}
	var last uint64 // the greatest global offset so far
	for _, run := range runs {
		at := &ranges[run.RangeIndex]
		p := n.world.modelOf(at.Partition)
		found, _, err := p.decodeFrom(run.Batches, at.Offset)
		if err != nil {
			return err
		}
		n.checkRead(p, at.Offset, run.NextOffset, found)
		at.Offset = run.NextOffset
		for _, got := range found {
			if p.at(got.offset).globalOffset < last {
				return fmt.Errorf("the merge returns %v after global offset %d", p.at(got.offset), last)
			}
			last = p.at(got.offset).globalOffset
		}
	}
	for _, at := range ranges {
		rest := n.world.modelOf(at.Partition).between(at.Offset, at.End)
		if err := n.checkSkipped("Merged", rest, func(o *record) bool { return o.globalOffset < last }); err != nil {
			return err
		}
	}
	return nil
}
