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
// the segments from newest to oldest, but reads each one forwards. Memory ran out in the segment with the entries (low,
// high]. So the finished entries are (low, middle] in that segment, and all entries after high.
type processedKeys struct {
	low, middle, high uint64
	// partly is set if entry middle+1 is partly finished. It has each partition's first unfinished offset in that
	// entry.
	partly map[uint32]uint64
}

// firstUnprocessed tells a compaction that needs several passes where to continue within one log entry. It returns the
// offset of the partition's first record whose key no earlier pass has handled.
func (a *processedKeys) firstUnprocessed(index uint64, partition uint32) uint64 {
	switch {
	case index > a.low && index <= a.middle || index > a.high:
		return none // the whole entry was handled, and this value is above all offsets
	case index == a.middle+1: // the previous pass ran out of memory in this entry
		return a.partly[partition]
	}
	return 0 // none of the entry was handled
}

// round is one pass of a compaction through the segments, with as many keys as fit into memory.
type round struct {
	*compaction
	table     *keyTable
	withKeys  map[uint32]bool // the partitions that have keys in the table
	topicKeys map[uint32]int  // the number of keys in the table, by topic

	first         uint64            // index of the first entry whose keys were added; 0: none yet
	progress      map[uint32]uint64 // by partition: the offset before which that entry's keys were added
	full          bool              // no more keys are added
	nextProcessed processedKeys     // where the next round continues, if full is true

	segment storage.Segment // the one that is being compacted
	// partitionsToRead has a key for each partition that must be read in the segment. The value says whether it has
	// uncompacted records there.
	partitionsToRead map[uint32]bool
	obsolete              // the records to remove from the segment
	postponed        bool // the rewrite has left some of them, because the compaction must pause

	keys []keyedRecord // the group of records that is being looked up
}

// run compacts the segments, newest first. If a segment cannot be cleaned, it notes the failure and continues.
func (r *round) run(segments []segment) error {
	// This deliberate bug is active only in tests, which check that the simulator detects it.
	if planted.Bug("uncommitted value kills") {
		if starts := r.compactor.log.Starts(); len(starts) > 0 && starts[len(starts)-1].Index >= r.limit {
			r.segment = storage.Segment{Before: starts[len(starts)-1], Last: r.compactor.log.LastPosition()}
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
		failed, err := r.compactor.tolerate(r.compact())
		if err != nil {
			return err
		}
		if failed {
			r.failedAt = min(r.failedAt, s.Before.Index+1)
		}
	}
	return nil
}

// segmentIsGone reports whether the current segment was deleted while the compaction was paused.
func (r *round) segmentIsGone() bool { return r.segment.Last.Index <= r.compactor.log.Origin().Index }

// compact finds the superseded records and expired tombstones in the current segment, and rewrites it without them.
func (r *round) compact() error {
	if err := r.choosePartitions(); err != nil || len(r.partitionsToRead) == 0 {
		return err
	}
	if err := r.read(); err != nil {
		return err
	}
	// A background compaction may have to pause before it has rewritten all batches, and then rewrites the segment
	// again.
	for r.count > 0 && !r.segmentIsGone() {
		r.next, r.postponed = 0, false
		err := r.compactor.rewriter.clean(r.segment.Before.Index, r.segment.Last.Index, r.retain)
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
// records, with old records that newer ones may replace, or with tombstones that can be removed.
func (r *round) choosePartitions() error {
	s, shared := &r.segment, r.compactor.ledger.shared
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
		// An ordinary compaction takes on each compacted topic that it finds. The background one has a fixed list.
		if r.topics[p.ID] == nil && p.Horizon() > 0 && !r.inBackground() {
			r.addTopic(&p)
		}
		t := r.topics[p.ID]
		if t == nil {
			continue
		}
		hasNew := end.index > t.compacted && r.admits(&p, end.partition, max(s.Before.Index, t.compacted)+1)
		switch {
		case t.skipReason.expensive() && t.hasRemovableTombstones(s):
			// The topic takes too long for this compaction. Mark it as lagging, so that the background one handles it.
			t.noteObstacle(obstacle{t.skipReason, t.compacted + 1, end.partition})
		case t.skipReason == 0 && (hasNew || r.withKeys[end.partition] || t.hasRemovableTombstones(s)):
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
// The bound is normally the segment's last index. If the segment contains compactedIndex, partitions without later
// batches get that index instead. This keeps an idle topic from being compacted again whenever its segment is merged
// with newer ones.
func (r *round) partitionEnds(compactedIndex uint64) (ends []partitionEnd, err error) {
	s, log := &r.segment, r.compactor.log
	if compactedIndex <= s.Before.Index || compactedIndex > s.Last.Index {
		compactedIndex = s.Last.Index
	}
	later := map[uint32]uint64{}
	all := func(uint32) bool { return true }
	err = log.PartitionEnds(compactedIndex, s.Last.Index, all, func(partition uint32, _ uint64) {
		later[partition] = s.Last.Index
	})
	if err != nil {
		return nil, err
	}
	err = log.VisitRows(s.Last.Index, func(partition uint32, _ uint64, _ int) {
		if n := len(ends); n == 0 || ends[n-1].partition != partition {
			ends = append(ends, partitionEnd{partition, max(compactedIndex, later[partition])})
		}
	})
	return ends, err
}

// read reads the current segment, and marks the records that compaction will remove from the chosen partitions.
func (r *round) read() error {
	r.reset()
	return r.compactor.log.ReadBatches(r.segment.Last.Index, func(index uint64, row batch.Row, body []byte) error {
		r.bytesSincePause += int64(len(body))
		r.measure(index, len(body)) // tracks how much the entry may grow when it is rewritten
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
	if err != nil || index > p.Horizon() { // the horizon is unlimited unless the topic's compaction is turned off
		return err
	}
	fate, err := r.compactor.judge(row, body)
	t := r.topics[p.ID]
	if err != nil || fate == unneeded || t.skipReason != 0 {
		return err
	}
	// Only uncompacted records can be made to wait. An older record must go if this compaction has seen a later one
	// with its key, even if min.compaction.lag.ms has been raised since.
	if index > t.compacted && !r.admits(&p, row.Partition, index) {
		return nil
	}
	if planted.Bug("open record kills") {
		fate = needed
	}
	if planted.Bug("uncommitted value kills") {
		fate = needed
	}
	switch {
	case fate == undecided: // after a restart, the catalog may not have reached the end of the transaction yet
		t.noteObstacle(obstacle{openTransaction, index, row.Partition})
	case r.records > maxRecords && int(row.Count) > len(body) && isCompressed(body):
		// Each record takes a bit of memory, so extremely compressed batches could exhaust it.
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

// examine looks up the keys of one batch of a compacted topic. It marks superseded records and expired tombstones for
// removal.
func (r *round) examine(index uint64, row batch.Row, p *catalog.Compactable, body []byte) error {
	b, size, err := r.open(row, body)
	if err != nil {
		return err
	}
	t, keysBefore := r.topics[p.ID], r.table.count
	// Tombstones must have been removable when the compaction began, and must still be under the current settings.
	removable := index <= t.removable && index <= r.compactor.removable(p)
	err = r.eachGroup(&b, row.Partition, r.add(index, row, b.Header().Count), func() {
		r.lookUp(index, row.Partition)
		r.markTombstones(t, index, removable)
	})
	if r.table.count > keysBefore {
		r.withKeys[row.Partition] = true
		r.topicKeys[p.ID] += r.table.count - keysBefore
	}
	// Account for the cost of decompression, both to detect expensive topics and to throttle the cleaner.
	r.noteExpansion(p.ID, len(body), size)
	return cmp.Or(err, r.compactor.throttle(max(size-len(body), 0)/decompressedPerPacedByte))
}

// eachGroup reads the keys of a batch into r.keys in small groups, and calls visit after each group. It first
// prefetches the group's slots in the hash table. Records are numbered across the segment, and the batch begins at
// recordNumber.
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

// lookUp looks up the records of r.keys in the key table. Of two records with the same key, it marks the older one as
// obsolete. It adds unknown keys until the table is full. index and partition say where the records are.
func (r *round) lookUp(index uint64, partition uint32) {
	// Keys are added to the table from this offset on. If the partition has no uncompacted records in this segment, its
	// keys are only looked up.
	from := uint64(none)
	if r.partitionsToRead[partition] {
		from = r.processed.firstUnprocessed(index, partition)
	}
	for i := range r.keys {
		k := &r.keys[i]
		s := r.table.find(partition, k)
		switch {
		case s.index > r.segment.Last.Index: // a newer segment has the key
			r.mark(k.record)
			continue
		case s.index != 0: // an earlier record of this segment has the key
			r.mark(s.record)
		case k.offset < from || r.full: // the key was handled before, or must wait for the next round
			continue
		default:
			if s = r.insert(index, partition, k, s); s == nil {
				continue
			}
		}
		s.index, s.record = index, k.record
	}
}

// insert adds a key to the key table and returns its slot. If the table is full, it returns nil, and notes that the
// next round must begin with this log entry, or with this record if the entry alone has filled the table.
func (r *round) insert(index uint64, partition uint32, k *keyedRecord, s *slot) *slot {
	// Track the progress within the round's first entry by offset. Otherwise an entry with more keys than the table can
	// hold would never be finished.
	if r.first == 0 {
		r.first, r.progress = index, map[uint32]uint64{}
		if index == r.processed.middle+1 { // the previous round stopped in this entry
			maps.Copy(r.progress, r.processed.partly)
		}
	}
	if s = r.table.insert(partition, k, s); s != nil {
		if index == r.first {
			r.progress[partition] = k.offset + 1
		}
		return s
	}
	r.full = true
	r.nextProcessed = processedKeys{low: r.segment.Before.Index, middle: index - 1, high: r.segment.Last.Index}
	if index == r.first {
		r.nextProcessed.partly = r.progress
	}
	return nil
}

// retain returns the batch without its obsolete records, or nil if all of them are obsolete. It must be called for each
// batch of the segment in order. The result is valid until the next call.
func (r *round) retain(index uint64, row batch.Row, body []byte) ([]byte, error) {
	if _, chosen := r.partitionsToRead[row.Partition]; !chosen {
		return body, nil
	}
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
	r.bytesSincePause += int64(len(r.plain))
	if err == nil {
		err = r.compactor.throttle(len(r.plain) / decompressedPerPacedByte)
	}
	if err != nil || r.grow(index, len(out)-len(body)) {
		return out, err
	}
	// Compressed again, the batch no longer fits into its log entry, so it stays as it is.
	return body, r.keepWhole(index, row, body, e.first)
}

// keepWhole handles a batch that must keep its superseded records, because it would be too large when compressed again.
// Later tombstones for these keys must then stay too, or the old values would reappear.
//
// So keepWhole stops the topic's compaction progress just before the newer records with these keys. Earlier entries
// still count as compacted, because the cluster may already rely on that. firstRecord is the number of the batch's
// first record within the segment.
func (r *round) keepWhole(index uint64, row batch.Row, body []byte, firstRecord uint32) error {
	r.compactor.o.Logger.Warn(
		"cannot compact a batch: compressed again, it would be too large; later tombstones of its topic stay until it is gone",
		"partition", row.Partition, "offset", row.Offset)
	p, err := r.compactor.catalog.Compaction().Partition(row.Partition)
	if err != nil || p.Horizon() == 0 { // 0 means that the topic no longer needs compaction
		return err
	}
	b, _, err := r.open(row, body)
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
			} else if r.has(k.record) {
				// An expired tombstone has to stay. Report the topic as stuck, but do not hold back its progress.
				t.keptTombstones.add(index)
				t.noteObstacle(obstacle{Stuck, r.limit + 1, row.Partition})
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
		case !k.tombstone || r.has(k.record): // not a tombstone, or already marked
		case removable:
			r.mark(k.record)
		default:
			t.keptTombstones.add(index)
		}
	}
}
