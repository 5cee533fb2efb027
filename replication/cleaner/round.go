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

// firstUnprocessed returns a partition's first offset, in the entry with this index, that the earlier rounds of a
// compaction have not handled. A round ends when its keys fill the memory, and p says where the last one ended. It
// takes the segments from newest to oldest, but reads each one forwards.
func (p *processedKeys) firstUnprocessed(index uint64, partition uint32) uint64 {
	inNewerSegment := index > p.segmentLastIndex
	earlierInSameSegment := p.segmentPrevIndex < index && index <= p.doneUpTo
	switch {
	case inNewerSegment || earlierInSameSegment:
		return none // the whole entry was handled, and this value is above all offsets
	case p.stoppedIn(index):
		return p.resumeOffsets[partition]
	}
	return 0 // nothing in the entry was handled
}

// stoppedIn reports whether the previous round of a compaction ran out of memory in the entry with this index.
func (p *processedKeys) stoppedIn(index uint64) bool { return index == p.doneUpTo+1 }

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
	// partitionsToRead has the partitions that must be read in the segment.
	partitionsToRead map[uint32]chosenPartition
	obsoleteRecords       // the records to remove from the segment
	postponed        bool // the compaction had to pause, so some obsolete records are still in the segment

	keys []keyedRecord // the group of records that is being looked up
}

// run compacts the segments, newest first. If a segment cannot be cleaned, it notes the failure and continues.
func (r *round) run(segments []segment) error {
	if planted.Bug("uncommitted value kills") { // a deliberate bug, only in test builds
		r.readActiveSegment()
	}
	for _, s := range slices.Backward(segments) {
		if err := r.pause(); err != nil {
			return err
		}
		r.segment = s.Segment
		if !s.hasCompactedTopics || r.segmentIsGone() {
			continue
		}
		if err := r.compact(); err != nil {
			if fatal := r.compactor.logUnlessFatal(err); fatal != nil {
				return fatal
			}
			r.firstFailedIndex = min(r.firstFailedIndex, s.StartLogPos.Index+1)
		}
	}
	return nil
}

// readActiveSegment is a deliberate bug, with which tests check the simulator. It lets the compaction see the keys of
// the active segment, so that uncommitted records supersede committed ones.
func (r *round) readActiveSegment() {
	starts := r.compactor.log.SegmentStarts()
	if len(starts) > 0 && starts[len(starts)-1].Index >= r.maxIndex {
		r.segment = storage.Segment{StartLogPos: starts[len(starts)-1], EndLogPos: r.compactor.log.LastPosition()}
		_ = r.choosePartitions()
		_ = r.findObsolete()
	}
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
	if err := r.findObsolete(); err != nil {
		return err
	}
	// One rewrite is normally enough. But if the compaction must pause for other work halfway through, r.retain
	// postpones the remaining batches, and the segment is rewritten again after the pause.
	for r.numObsolete > 0 && !r.segmentIsGone() {
		r.nextBatch = 0
		r.postponed = false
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

// choosePartitions decides which partitions compaction must read in the current segment.
func (r *round) choosePartitions() error {
	ends, err := r.partitionEnds(r.compactor.ledger.sharedIndex)
	if err != nil {
		return err
	}
	r.partitionsToRead = map[uint32]chosenPartition{}
	for _, end := range ends {
		p, err := r.compactor.catalog.Compaction().Partition(end.partition)
		if err != nil {
			return err
		}
		// A compaction adds each topic when it first sees it. Only the background one, for slow topics, adds none.
		needsCompaction := p.MayCompactUpTo() > 0
		if r.topics[p.ID] == nil && needsCompaction && !r.inBackground() {
			r.addTopic(&p)
		}
		if r.topics[p.ID] != nil {
			r.chooseIfNeeded(&p, end)
		}
	}
	return nil
}

// chosenPartition describes a partition that compaction must read in a segment.
type chosenPartition struct {
	hasUncompacted bool // if false, it is read only to remove superseded records and expired tombstones
}

// chooseIfNeeded makes compaction read a partition in the current segment if it has uncompacted records there, old
// records that newer ones may supersede, or tombstones that can be removed. end says where its batches end.
func (r *round) chooseIfNeeded(p *catalog.Compactable, end partitionEnd) {
	topic := r.topics[p.ID]
	firstUncompacted := max(r.segment.StartLogPos.Index, topic.compactedUpTo) + 1
	// Uncompacted records do not count if they must wait, for example for an open transaction.
	hasUncompacted := end.index > topic.compactedUpTo && r.mayCompactEntry(p, end.partition, firstUncompacted)
	hasNewerKeys := r.partitionsInTable[end.partition]
	hasTombstones := topic.hasRemovableTombstones(&r.segment)
	switch {
	case topic.skipReason.expensive() && hasTombstones:
		topic.leaveToBackground(end.partition) // it would take too long for this compaction
	case topic.skipReason == notSkipped && (hasUncompacted || hasNewerKeys || hasTombstones):
		r.partitionsToRead[end.partition] = chosenPartition{hasUncompacted}
	}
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
	s := &r.segment
	log := r.compactor.log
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

// findObsolete reads the current segment, and marks the records that compaction will remove from the chosen partitions.
func (r *round) findObsolete() error {
	r.reset()
	return r.compactor.log.ReadBatches(r.segment.EndLogPos.Index, func(index uint64, row batch.Row, body []byte) error {
		r.bytesSincePause += int64(len(body))
		r.subtractHeadroom(index, len(body)) // tracks how much the entry may grow when it is rewritten
		if _, chosen := r.partitionsToRead[row.Partition]; chosen {
			if err := r.examineIfEligible(index, row, body); err != nil {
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

// examineIfEligible looks for obsolete records in a batch, unless the batch must not be compacted now. It consults the
// catalog for each batch, so that a change of settings takes effect at once.
func (r *round) examineIfEligible(index uint64, row batch.Row, body []byte) error {
	p, err := r.compactor.catalog.Compaction().Partition(row.Partition)
	if err != nil || index > p.MayCompactUpTo() { // there is no limit unless the topic's compaction is turned off
		return err
	}
	fate, err := r.compactor.classifyBatch(row, body) // do readers still need it?
	topic := r.topics[p.ID]
	if err != nil || fate == unneeded || topic.skipReason != notSkipped {
		return err
	}
	// Only records that were never compacted can be made to wait. An older one must go if this compaction has seen a
	// later record with its key, even if min.compaction.lag.ms has grown since.
	if index > topic.compactedUpTo && !r.mayCompactEntry(&p, row.Partition, index) {
		return nil
	}
	// Two deliberate bugs, only in test builds.
	if planted.Bug("open record kills") {
		fate = needed
	}
	if planted.Bug("uncommitted value kills") {
		fate = needed
	}
	if fate == undecided { // after a restart, the catalog may not have reached the end of the transaction yet
		topic.skipBatch(openTransaction, index, row.Partition)
		return nil
	}
	// Each record of the segment takes one bit of memory. Beyond the limit, skip extremely compressed batches.
	moreRecordsThanBytes := int(row.Count) > len(body)
	if r.records > maxRecords && moreRecordsThanBytes && isCompressed(body) {
		if topic.obstacle.reason != Stuck {
			r.compactor.opts.Logger.Warn("cannot compact a batch: its segment has too many records",
				"partition", row.Partition, "offset", row.Offset)
		}
		topic.skipBatch(Stuck, index, row.Partition)
		return nil
	}
	return r.examine(index, row, &p, body)
}

// skipBatch records that compaction has left a batch in the entry with this index unread. So the topic is not compacted
// from there on, and may have tombstones there.
func (t *topicCompaction) skipBatch(reason Reason, index uint64, partition uint32) {
	t.noteObstacle(obstacle{reason, index, partition})
	t.keptTombstones.include(index)
}

func isCompressed(body []byte) bool {
	h, err := batch.ParseHeader(body)
	return err == nil && h.Codec() != batch.CodecNone
}

// throttleDecompression charges n decompressed bytes to the cleaner's rate limit, at a fraction of the cost of I/O.
func (w *workspace) throttleDecompression(n int) error {
	const decompressedBytesPerDiskByte = 64
	return w.throttle(n / decompressedBytesPerDiskByte)
}

// examine looks up the keys of one batch in the compaction's hash table, and marks superseded records and expired
// tombstones for removal. index is the batch's log entry, and p describes its partition and topic.
func (r *round) examine(index uint64, row batch.Row, p *catalog.Compactable, body []byte) error {
	records, decompressedBytes, err := r.openBatch(row, body)
	if err != nil {
		return err
	}
	topic := r.topics[p.ID]
	keysBefore := r.table.count
	// Tombstones must have been removable when the compaction began, and must still be under the current settings.
	tombstonesExpired := index <= topic.tombstoneLimit && index <= r.compactor.tombstonesRemovableUpTo(p)
	firstRecordNumber := r.registerBatch(index, row, records.Header().Count)
	err = r.forEachKeyGroup(&records, row.Partition, firstRecordNumber, func() {
		r.markSuperseded(index, row.Partition)
		r.markTombstones(topic, index, tombstonesExpired)
	})
	if newKeys := r.table.count - keysBefore; newKeys > 0 {
		r.partitionsInTable[row.Partition] = true
		r.topicKeys[p.ID] += newKeys
	}
	// Account for the cost of decompression, both to detect expensive topics and to throttle the cleaner.
	r.noteExpansion(p.ID, len(body), decompressedBytes)
	return cmp.Or(err, r.compactor.throttleDecompression(max(decompressedBytes-len(body), 0)))
}

// forEachKeyGroup reads the keys of a batch into r.keys, lookupGroup at a time, and calls visit to look each group up
// in the compaction's hash table. Grouping lets r.table.prepare load the keys' slots into the CPU cache in parallel.
// recordNumber is the number of the batch's first record, counted across the segment.
func (r *round) forEachKeyGroup(b *batch.Reader, partition, recordNumber uint32, visit func()) (err error) {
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

// markSuperseded finds the records in r.keys that a newer record with the same key has made obsolete, and marks them.
// The records are from the given partition and entry index. Compaction visits the newest segment first, but reads each
// segment forwards. r.table holds the newest record seen so far for each key, and takes new keys until it is full.
func (r *round) markSuperseded(index uint64, partition uint32) {
	// Records add their keys to the table only if no earlier compaction or round has handled them.
	firstNewOffset := uint64(none)
	if r.partitionsToRead[partition].hasUncompacted {
		firstNewOffset = r.processed.firstUnprocessed(index, partition)
	}
	for i := range r.keys {
		current := &r.keys[i]
		newest := r.table.find(partition, current)
		switch {
		case newest.index > r.segment.EndLogPos.Index: // a newer segment has the key
			r.markObsolete(current.record)
			continue
		case !newest.isFree(): // an earlier record of this segment has the key
			r.markObsolete(newest.record)
		case current.offset < firstNewOffset || r.tableFull: // handled before, or left to the next round
			continue
		default:
			if newest = r.insert(index, partition, current, newest); newest == nil { // the table is full
				continue
			}
		}
		newest.index, newest.record = index, current.record
	}
}

// insert adds the key of a record, from the log entry at index, to compaction's hash table. It returns the key's slot,
// or nil if the table is full. Another round, with an empty table, must then handle the remaining keys.
func (r *round) insert(index uint64, partition uint32, record *keyedRecord, free *slot) *slot {
	// The next round normally repeats the entry in which the table filled up. An entry with more keys than the table
	// holds would then never be finished, so within a round's first entry, the progress is tracked by offset.
	if isFirstKey := r.firstIndex == 0; isFirstKey {
		r.firstIndex = index
		r.resumeOffsets = map[uint32]uint64{}
		if r.processed.stoppedIn(index) { // continue from the previous round's offsets
			maps.Copy(r.resumeOffsets, r.processed.resumeOffsets)
		}
	}
	inserted := r.table.insert(partition, record, free)
	if inserted == nil {
		r.stopAddingKeys(index)
		return nil
	}
	if index == r.firstIndex {
		r.resumeOffsets[partition] = record.offset + 1
	}
	return inserted
}

// stopAddingKeys records that compaction's hash table has filled up in the entry with this index, so that the next
// round continues there with an empty table.
func (r *round) stopAddingKeys(index uint64) {
	r.tableFull = true
	r.nextProcessed = processedKeys{
		segmentPrevIndex: r.segment.StartLogPos.Index,
		segmentLastIndex: r.segment.EndLogPos.Index,
		doneUpTo:         index - 1,
	}
	if index == r.firstIndex { // this entry alone has filled the table, so continue in its middle
		r.nextProcessed.resumeOffsets = r.resumeOffsets
	}
}

// retain returns the batch without its obsolete records, or nil if all of them are obsolete. It must be called for each
// batch of the segment in order. The result is valid until the next call.
func (r *round) retain(index uint64, row batch.Row, body []byte) ([]byte, error) {
	if _, chosen := r.partitionsToRead[row.Partition]; !chosen {
		return body, nil
	}
	examined, err := r.selectRecords(index, row) // sets r.keep, which says for each record whether it stays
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
	examined.rewritten = true
	filtered, err := r.filterBatch(body)
	r.bytesSincePause += int64(len(r.decompressed))
	if err != nil {
		return filtered, err
	}
	if err := r.compactor.throttleDecompression(len(r.decompressed)); err != nil {
		return filtered, err
	}
	// Even with fewer records, a batch can grow when it is compressed again.
	if fitsIntoEntry := r.reserveHeadroom(index, len(filtered)-len(body)); !fitsIntoEntry {
		return body, r.keepWhole(index, row, body, examined.firstRecord)
	}
	return filtered, nil
}

// keepWhole handles a batch that must keep its obsolete records, because it would be too large when compressed again.
// Later tombstones for these keys must then stay too, or the old values would reappear. firstRecord is the number of
// the batch's first record within the segment.
func (r *round) keepWhole(index uint64, row batch.Row, body []byte, firstRecord uint32) error {
	r.compactor.opts.Logger.Warn("cannot compact a batch: compressed again, it would be too large; "+
		"later tombstones of its topic stay until it is gone",
		"partition", row.Partition, "offset", row.Offset)
	p, err := r.compactor.catalog.Compaction().Partition(row.Partition)
	if err != nil || p.MayCompactUpTo() == 0 { // 0 means that the topic no longer needs compaction
		return err
	}
	b, _, err := r.openBatch(row, body)
	if err != nil {
		return err
	}
	topic := r.topics[p.ID]
	return r.forEachKeyGroup(&b, row.Partition, firstRecord, func() {
		for i := range r.keys {
			r.noteStuckRecord(topic, index, row.Partition, &r.keys[i])
		}
	})
}

// noteStuckRecord limits how far a topic counts as compacted, if an obsolete record has to stay in the entry at index.
//
// For example, entry 10 keeps k=1, although entry 20 deletes k. The topic then counts as compacted only up to 19, so
// that the tombstone stays. It does not go back to entry 10, because the cluster may already rely on that progress.
func (r *round) noteStuckRecord(topic *topicCompaction, index uint64, partition uint32, kept *keyedRecord) {
	newest := r.table.find(partition, kept)
	superseded := newest.index > index || newest.index == index && newest.record > kept.record
	if superseded {
		topic.noteObstacle(obstacle{Stuck, newest.index, partition})
	} else if isExpiredTombstone := r.isObsolete(kept.record); isExpiredTombstone {
		// An obstacle beyond the compaction's last entry reports the problem without holding back progress.
		topic.keptTombstones.include(index)
		topic.noteObstacle(obstacle{Stuck, r.maxIndex + 1, partition})
	}
}

// markTombstones marks the tombstones in r.keys as obsolete if they are removable. Otherwise it records that the entry
// with this index still has tombstones of the topic.
func (r *round) markTombstones(t *topicCompaction, index uint64, removable bool) {
	for i := range r.keys {
		k := &r.keys[i]
		switch {
		case !k.tombstone || r.isObsolete(k.record): // not a tombstone, or already marked
		case removable:
			r.markObsolete(k.record)
		default:
			t.keptTombstones.include(index)
		}
	}
}
