package cleaner

import (
	"cmp"
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// processedKeys says where a compaction continues when its keys did not fit into memory in one pass. Compaction visits
// the segments from newest to oldest, but reads each one forwards. Memory ran out in the segment with the entries
// (segmentPrevIndex, segmentLastIndex]. So that segment is finished up to entry doneUpTo, and all later segments are
// finished.
type processedKeys struct {
	segmentPrevIndex, doneUpTo, segmentLastIndex uint64
	// resumeOffsets is set if entry doneUpTo+1 is partly finished. It has each partition's first unfinished offset in
	// that entry.
	resumeOffsets map[uint32]uint64
}

// firstUnprocessed is for a compaction that takes several passes, because its keys do not fit into memory. It returns
// the partition's first offset, in the entry with this index, that no earlier pass has handled.
//
// Compaction takes the segments from newest to oldest, but reads each one forwards. The last pass stopped in the
// segment with the entries (a.segmentPrevIndex, a.segmentLastIndex], after finishing entry a.doneUpTo.
func (a *processedKeys) firstUnprocessed(index uint64, partition uint32) uint64 {
	switch {
	case index > a.segmentPrevIndex && index <= a.doneUpTo || index > a.segmentLastIndex:
		return none // the whole entry was handled, and this value is above all offsets
	case index == a.doneUpTo+1: // the previous pass ran out of memory in this entry
		return a.resumeOffsets[partition]
	}
	return 0 // none of the entry was handled
}

// round is one pass of a compaction through the segments, with as many keys as fit into memory.
type round struct {
	*compaction
	table             *keyTable       // maps each record key to the position of its last record
	partitionsInTable map[uint32]bool // the partitions that have keys in the table
	topicKeys         map[uint32]int  // the number of keys in the table, by topic

	firstIndex    uint64            // index of the first entry whose keys were added to the table; 0: none yet
	resumeOffsets map[uint32]uint64 // by partition: the offset up to which the keys of entry firstIndex were added
	tableFull     bool              // the table takes no more keys
	nextProcessed processedKeys     // where the next round continues, if tableFull is true

	segment storage.Segment // the one that is being compacted
	// partitionsToRead has a key for each partition that must be read in the segment. The value says whether it has
	// uncompacted records there.
	partitionsToRead map[uint32]bool
	obsolete              // the records to remove from the segment
	postponed        bool // the compaction had to pause, so some obsolete records are still in the segment

	keys []keyedRecord // the group of records that is being looked up
}

// run compacts the segments, newest first. If a segment cannot be cleaned, it notes the failure and continues.
func (r *round) run(segments []segment) error {
	// This deliberate bug is active only in tests, which check that the simulator detects it.
	if planted.Bug("uncommitted value kills") {
		if starts := r.compactor.log.SegmentStarts(); len(starts) > 0 && starts[len(starts)-1].Index >= r.maxIndex {
			r.segment = storage.Segment{StartLogPos: starts[len(starts)-1], EndLogPos: r.compactor.log.LastPosition()}
			_, _ = r.choosePartitions(), r.read()
		}
	}
	for _, s := range slices.Backward(segments) {
		if err := r.pause(); err != nil {
			return err
		}
		r.segment = s.Segment
		if !s.hasCompactedTopics || r.segmentIsGone() {
			continue
		}
		failed, err := r.compactor.tolerate(r.compact()) // err is set only if the cleaner cannot continue
		if err != nil {
			return err
		}
		if failed {
			r.firstFailedIndex = min(r.firstFailedIndex, s.StartLogPos.Index+1)
		}
	}
	return nil
}

// segmentIsGone reports whether the current segment was deleted while the compaction was paused.
func (r *round) segmentIsGone() bool {
	return r.segment.EndLogPos.Index <= r.compactor.log.Origin().Index
}

// compact finds the superseded records and expired tombstones in the current segment, and rewrites it without them.
func (r *round) compact() error {
	if err := r.choosePartitions(); err != nil || len(r.partitionsToRead) == 0 {
		return err
	}
	if err := r.read(); err != nil {
		return err
	}
	// read has marked r.numObsolete records for removal, and r.retain drops them during the rewrite. If a background
	// compaction is due for a pause halfway through, retain keeps the rest and sets r.postponed. After the pause, the
	// loop rewrites the segment again from its beginning.
	for r.numObsolete > 0 && !r.segmentIsGone() {
		r.nextBatch, r.postponed = 0, false
		err := r.compactor.rewriter.rewriteRange(r.segment.StartLogPos.Index, r.segment.EndLogPos.Index, r.retain)
		if err != nil || !r.postponed {
			return err
		}
		if err := r.pause(); err != nil {
			return err
		}
	}
	return nil
}

// choosePartitions decides which partitions compaction must read in the current segment: those with uncompacted
// records (hasNew), with old records that newer ones may replace (r.partitionsInTable), or with tombstones that can be
// removed.
func (r *round) choosePartitions() error {
	s, shared := &r.segment, r.compactor.ledger.sharedIndex
	// List the segment's partitions, each with the last entry that may hold one of its batches. shared is the entry
	// index up to which most topics are already compacted.
	ends, err := r.partitionEnds(shared)
	if err != nil {
		return err
	}
	r.partitionsToRead = map[uint32]bool{}
	for _, end := range ends {
		p, err := r.compactor.catalog.Compaction().Partition(end.partition)
		if err != nil {
			return err
		}
		// An ordinary compaction adds each topic that needs compacting (MayCompactUpTo > 0) when it first sees it. Very
		// slow topics get a separate compaction in the background, which adds no others.
		if r.topics[p.ID] == nil && p.MayCompactUpTo() > 0 && !r.inBackground() {
			r.addTopic(&p)
		}
		t := r.topics[p.ID]
		if t == nil {
			continue
		}
		// mayCompactEntry is false if the uncompacted records must wait, for example for an open transaction.
		hasNew := end.index > t.compactedUpTo && r.mayCompactEntry(&p, end.partition, max(s.StartLogPos.Index, t.compactedUpTo)+1)
		switch {
		case t.skipReason.expensive() && t.hasRemovableTombstones(s):
			// The topic takes too long for this compaction. Mark it as lagging, so that the background one handles it.
			t.noteObstacle(obstacle{t.skipReason, t.compactedUpTo + 1, end.partition})
		case t.skipReason == 0 && (hasNew || r.partitionsInTable[end.partition] || t.hasRemovableTombstones(s)):
			r.partitionsToRead[end.partition] = hasNew
		}
	}
	return nil
}

// partitionEnd is a partition in a segment, with an upper bound for the entry index of its last batch there.
type partitionEnd struct {
	partition uint32
	index     uint64
}

// partitionEnds lists the partitions of the current segment in ascending order, each with an upper bound for the entry
// index of its last batch.
//
// The bound is normally the segment's last index. It can be lower if the log is compacted up to an entry within the
// segment, compactedIndex. Say the segment has entries 1 to 100, and compactedIndex is 60. A partition without batches
// after 60 then gets 60, which shows that it has nothing new. Otherwise an idle topic would be compacted again whenever
// its segment is merged with newer ones.
func (r *round) partitionEnds(compactedIndex uint64) (ends []partitionEnd, err error) {
	s, log := &r.segment, r.compactor.log
	if compactedIndex <= s.StartLogPos.Index || compactedIndex > s.EndLogPos.Index {
		compactedIndex = s.EndLogPos.Index
	}
	// First find the partitions with batches after compactedIndex. Then list all partitions from the segment's index.
	later := map[uint32]uint64{}
	all := func(uint32) bool { return true }
	err = log.PartitionEnds(compactedIndex, s.EndLogPos.Index, all, func(partition uint32, _ uint64) {
		later[partition] = s.EndLogPos.Index
	})
	if err != nil {
		return nil, err
	}
	err = log.VisitBatchSizes(s.EndLogPos.Index, func(partition uint32, _ uint64, _ int) {
		if n := len(ends); n == 0 || ends[n-1].partition != partition {
			ends = append(ends, partitionEnd{partition, max(compactedIndex, later[partition])})
		}
	})
	return ends, err
}

// read reads the current segment, and marks the records that compaction will remove from the chosen partitions.
func (r *round) read() error {
	r.reset()
	return r.compactor.log.ReadBatches(r.segment.EndLogPos.Index, func(index uint64, row batch.Row, body []byte) error {
		r.bytesSincePause += int64(len(body))
		r.subtractHeadroom(index, len(body)) // tracks how much the entry may grow when it is rewritten
		if _, chosen := r.partitionsToRead[row.Partition]; chosen {
			if err := r.consider(index, row, body); err != nil {
				return err
			}
		}
		if err := r.compactor.throttle(len(body)); err != nil || !r.inBackground() {
			return err
		}
		return r.pause() // only the low-priority background compaction yields to other work within a segment
	})
}

// maxRecords limits the memory of compaction, which needs one bit for each record of a segment. Beyond this many
// records, it skips batches that are so highly compressed that they have more records than bytes.
const maxRecords = 1 << 26

// consider looks for obsolete records in a batch, unless the batch must not be compacted now. It consults the catalog
// for each batch, so that a change of settings takes effect at once.
func (r *round) consider(index uint64, row batch.Row, body []byte) error {
	p, err := r.compactor.catalog.Compaction().Partition(row.Partition)
	if err != nil || index > p.MayCompactUpTo() { // there is no limit unless the topic's compaction is turned off
		return err
	}
	// fate says whether readers still need the batch. Ignore it if they do not (for example, it is aborted), or if this
	// compaction leaves out its whole topic.
	fate, err := r.compactor.classifyBatch(row, body)
	t := r.topics[p.ID]
	if err != nil || fate == unneeded || t.skipReason != 0 {
		return err
	}
	// mayCompactEntry makes records wait, for example for min.compaction.lag.ms. Ask it only about records that were
	// never compacted. An older record must go if this compaction has seen a later one with its key, even if the lag
	// has been raised since.
	if index > t.compactedUpTo && !r.mayCompactEntry(&p, row.Partition, index) {
		return nil
	}
	// Two deliberate bugs, only in test builds.
	if planted.Bug("open record kills") {
		fate = needed
	}
	if planted.Bug("uncommitted value kills") {
		fate = needed
	}
	// The first two cases skip the batch. noteObstacle records that the topic is not compacted from here on, and why.
	switch {
	case fate == undecided: // after a restart, the catalog may not have reached the end of the transaction yet
		t.noteObstacle(obstacle{openTransaction, index, row.Partition})
	case r.records > maxRecords && int(row.Count) > len(body) && isCompressed(body):
		// Compaction needs one bit of memory for each record of the segment, and is over its limit already. Skip a
		// batch that is so compressed that it has more records than bytes.
		if t.obstacle.reason != Stuck {
			r.compactor.o.Logger.Warn("cannot compact a batch: its segment has too many records",
				"partition", row.Partition, "offset", row.Offset)
		}
		t.noteObstacle(obstacle{Stuck, index, row.Partition})
	default:
		return r.examine(index, row, &p, body)
	}
	t.keptTombstones.add(index) // the batch was skipped, so assume that it has tombstones
	return nil
}

func isCompressed(body []byte) bool {
	h, err := batch.ParseHeader(body)
	return err == nil && h.Codec() != batch.CodecNone
}

// decompressedPerPacedByte is the number of decompressed bytes that count as one byte of disk I/O for throttling.
const decompressedPerPacedByte = 64

// examine looks up the keys of one batch in the compaction's hash table, and marks superseded records and expired
// tombstones for removal. index is the batch's log entry, and p describes its partition and topic.
func (r *round) examine(index uint64, row batch.Row, p *catalog.Compactable, body []byte) error {
	b, size, err := r.openBatch(row, body)
	if err != nil {
		return err
	}
	t, keysBefore := r.topics[p.ID], r.table.count
	// Tombstones must have been removable when the compaction began, and must still be under the current settings.
	removable := index <= t.tombstoneLimit && index <= r.compactor.tombstonesRemovableUpTo(p)
	// r.add gives each record a bit for the mark, and returns the first bit's number. The keys are read a few at a
	// time.
	err = r.eachGroup(&b, row.Partition, r.add(index, row, b.Header().Count), func() {
		r.lookUp(index, row.Partition)
		r.markTombstones(t, index, removable)
	})
	if r.table.count > keysBefore {
		// Remember which partitions and topics take space in the table.
		r.partitionsInTable[row.Partition] = true
		r.topicKeys[p.ID] += r.table.count - keysBefore
	}
	// Account for the cost of decompression, both to detect expensive topics and to throttle the cleaner.
	r.noteExpansion(p.ID, len(body), size)
	return cmp.Or(err, r.compactor.throttle(max(size-len(body), 0)/decompressedPerPacedByte))
}

// eachGroup reads the keys of a batch into r.keys, lookupGroup at a time, and calls visit to look each group up in the
// compaction's hash table. Grouping lets r.table.prepare load the keys' slots into the CPU cache in parallel.
// recordNumber is the number of the batch's first record, counted across the segment.
func (r *round) eachGroup(b *batch.Reader, partition, recordNumber uint32, visit func()) (err error) {
	var rec batch.Record
	for ok := true; ok; {
		r.keys = r.keys[:0]
		for ; len(r.keys) < lookupGroup; recordNumber++ {
			if ok, err = b.NextKey(&rec); err != nil {
				return err
			}
			if !ok {
				break
			}
			// Kafka refuses records without a key in compacted topics. Here, they stay until retention removes them.
			if rec.Key != nil {
				r.keys = append(r.keys, keyedRecord{
					id:        r.table.id(rec.Key),
					offset:    rec.Offset,
					record:    recordNumber,
					tombstone: rec.Value == nil,
				})
			}
		}
		r.table.prepare(partition, r.keys)
		visit()
	}
	return nil
}

// lookUp finds the records in r.keys that a newer record with the same key has made obsolete, and marks them. The
// records are from the given partition and entry index. Compaction visits the newest segment first, but reads each
// segment forwards. r.table holds the newest record seen so far for each key, and takes new keys until it is full.
func (r *round) lookUp(index uint64, partition uint32) {
	// Only records from this offset on add their keys to the table. If the partition has no uncompacted records in this
	// segment (the map's value is false), none do.
	from := uint64(none)
	if r.partitionsToRead[partition] {
		from = r.processed.firstUnprocessed(index, partition)
	}
	for i := range r.keys {
		k := &r.keys[i]
		s := r.table.find(partition, k)
		switch {
		case s.index > r.segment.EndLogPos.Index: // a newer segment has the key
			r.markObsolete(k.record)
			continue
		case s.index != 0: // an earlier record of this segment has the key
			r.markObsolete(s.record)
		case k.offset < from || r.tableFull: // the key was handled before, or must wait for the next round
			continue
		default:
			if s = r.insert(index, partition, k, s); s == nil {
				continue
			}
		}
		s.index, s.record = index, k.record
	}
}

// insert adds the key of record k, from the log entry at index, to compaction's hash table. s is the free slot that the
// lookup has found. insert returns the key's slot, or nil if the table is full. A later round (a pass with an empty
// table) must then handle the remaining keys, so insert notes where that round begins.
func (r *round) insert(index uint64, partition uint32, k *keyedRecord, s *slot) *slot {
	// A round normally begins at the start of an entry. But an entry with more keys than the table can hold would then
	// never be finished. So for the round's first entry, r.firstIndex, r.resumeOffsets tracks each partition's next
	// offset.
	if r.firstIndex == 0 {
		r.firstIndex, r.resumeOffsets = index, map[uint32]uint64{}
		if index == r.processed.doneUpTo+1 { // the previous round stopped in this entry
			maps.Copy(r.resumeOffsets, r.processed.resumeOffsets)
		}
	}
	if s = r.table.insert(partition, k, s); s != nil {
		if index == r.firstIndex {
			r.resumeOffsets[partition] = k.offset + 1
		}
		return s
	}
	r.tableFull = true
	// Of this segment's entries, those before the current one are finished.
	r.nextProcessed = processedKeys{segmentPrevIndex: r.segment.StartLogPos.Index, doneUpTo: index - 1, segmentLastIndex: r.segment.EndLogPos.Index}
	if index == r.firstIndex {
		r.nextProcessed.resumeOffsets = r.resumeOffsets
	}
	return nil
}

// retain returns the batch without its obsolete records, or nil if all of them are obsolete. It must be called for each
// batch of the segment in order. The result is valid until the next call.
func (r *round) retain(index uint64, row batch.Row, body []byte) ([]byte, error) {
	if _, chosen := r.partitionsToRead[row.Partition]; !chosen {
		return body, nil
	}
	// This sets r.keep, which says for each record whether it stays. e is the compaction's note about the batch.
	e, err := r.selectRecords(index, row)
	switch {
	case err != nil:
		return nil, err
	case !slices.Contains(r.keep, false):
		return body, nil
	case !slices.Contains(r.keep, true):
		return nil, nil
	case r.inBackground() && r.mustPause():
		r.postponed = true // compressing is slow, so leave the batch for another rewrite after the pause
		return body, nil
	}
	e.rewritten = true
	out, err := r.filterBatch(body)
	// Count the decompressed batch, r.decompressed, towards the next pause and, at a discount, towards the limit on
	// disk I/O.
	r.bytesSincePause += int64(len(r.decompressed))
	if err == nil {
		err = r.compactor.throttle(len(r.decompressed) / decompressedPerPacedByte)
	}
	if err != nil || r.reserveHeadroom(index, len(out)-len(body)) {
		return out, err
	}
	// Even with fewer records, a batch can grow when it is compressed again. r.reserveHeadroom has found no room for
	// that in the log entry, so the batch stays as it is. keepWhole makes sure that the tombstones for its keys stay
	// too.
	return body, r.keepWhole(index, row, body, e.first)
}

// keepWhole handles a batch that must keep its superseded records, because it would be too large when compressed again.
// Later tombstones for these keys must then stay too, or the old values would reappear.
//
// For example, the batch in entry 10 keeps k=1, although entry 20 deletes k. keepWhole then records an "obstacle" at
// entry 20: the topic counts as compacted only up to 19, so the tombstone stays. It does not go back to entry 10,
// because the cluster may already rely on that progress. firstRecord is the number of the batch's first record within
// the segment.
func (r *round) keepWhole(index uint64, row batch.Row, body []byte, firstRecord uint32) error {
	r.compactor.o.Logger.Warn(
		"cannot compact a batch: compressed again, it would be too large; later tombstones of its topic stay until it is gone",
		"partition", row.Partition, "offset", row.Offset)
	p, err := r.compactor.catalog.Compaction().Partition(row.Partition)
	if err != nil || p.MayCompactUpTo() == 0 { // 0 means that the topic no longer needs compaction
		return err
	}
	b, _, err := r.openBatch(row, body)
	if err != nil {
		return err
	}
	t := r.topics[p.ID]
	return r.eachGroup(&b, row.Partition, firstRecord, func() {
		for i := range r.keys {
			k := &r.keys[i]
			s := r.table.find(row.Partition, k)
			if s.index > index || s.index == index && s.record > k.record { // the key has a newer record
				t.noteObstacle(obstacle{Stuck, s.index, row.Partition})
			} else if r.isObsolete(k.record) {
				// The record was marked for removal, so it is an expired tombstone, and it has to stay too. An obstacle
				// after this compaction's last entry (r.maxIndex) reports the problem without holding back progress.
				t.keptTombstones.add(index)
				t.noteObstacle(obstacle{Stuck, r.maxIndex + 1, row.Partition})
			}
		}
	})
}

// markTombstones marks the tombstones in r.keys as obsolete if they are removable. Otherwise it records that the entry
// with this index still has tombstones of the topic.
func (r *round) markTombstones(t *topicWork, index uint64, removable bool) {
	for i := range r.keys {
		k := &r.keys[i]
		switch {
		case !k.tombstone || r.isObsolete(k.record): // not a tombstone, or already marked
		case removable:
			r.markObsolete(k.record)
		default:
			t.keptTombstones.add(index)
		}
	}
}
