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

// added says which entries have had their keys in the table: those after index low, up to index middle, and those after
// index high.
type added struct {
	low, middle, high uint64
	// partly is for the entry after index middle. It has, by partition, the offset before which the records have had their keys
	// in the table.
	partly map[uint32]uint64
}

// missing returns the offset from which on the records of a partition in an entry have not had their keys in the table.
func (a *added) missing(index uint64, partition uint32) uint64 {
	switch {
	case index > a.low && index <= a.middle || index > a.high:
		return none
	case index == a.middle+1:
		return a.partly[partition]
	}
	return 0
}

// round is one round of a compaction.
type round struct {
	*compaction
	table     *keyTable
	withKeys  map[uint32]bool // the partitions that have keys in the table
	topicKeys map[uint32]int  // the number of keys in the table, by topic

	first    uint64            // index of the first entry whose keys were added; 0: none yet
	progress map[uint32]uint64 // like added.partly, for that entry
	full     bool              // no more keys are added
	then     added             // the value of added after the round, if full is true

	segment storage.Segment
	// hasNew has the partitions whose batches in the segment must be examined, and says whether some of these are new.
	hasNew map[uint32]bool
	obsolete
	postponed bool // retain has left obsolete records, because the compaction must pause

	keys []keyed // see eachGroup
}

// run goes through the segments, newest first.
func (r *round) run(segments []segment) error {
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
		if !s.compact || r.segmentIsGone() {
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

// segmentIsGone reports whether a pause has removed the segment.
func (r *round) segmentIsGone() bool { return r.segment.Last.Index <= r.compactor.log.Origin().Index }

// compact removes the obsolete records from the segment.
func (r *round) compact() error {
	if err := r.choosePartitions(); err != nil || len(r.hasNew) == 0 {
		return err
	}
	if err := r.read(); err != nil {
		return err
	}
	for r.count > 0 && !r.segmentIsGone() {
		r.next, r.postponed = 0, false
		if err := r.compactor.rewriter.clean(r.segment.Before.Index, r.segment.Last.Index, r.retain); err != nil || !r.postponed {
			return err
		}
		if err := r.pause(); err != nil {
			return err
		}
	}
	return nil
}

// choosePartitions sets r.hasNew. The round needs a partition's batches if they have new records, old ones that new records may replace,
// or tombstones that can go.
func (r *round) choosePartitions() error {
	s, shared := &r.segment, r.compactor.ledger.shared
	ends, err := r.partitionEnds(shared)
	if err != nil {
		return err
	}
	r.hasNew = map[uint32]bool{}
	for _, end := range ends {
		p, err := r.compactor.catalog.Compaction().Partition(end.partition)
		if err != nil {
			return err
		}
		if r.topics[p.ID] == nil && p.Horizon() > 0 && !r.inBackground() {
			r.addTopic(&p)
		}
		t := r.topics[p.ID]
		if t == nil {
			continue
		}
		hasNew := end.index > t.compacted && r.admits(&p, end.partition, max(s.Before.Index, t.compacted)+1)
		switch {
		case t.skipped.expensive() && t.losesTombstonesIn(s):
			t.obstruct(obstacle{t.skipped, t.compacted + 1, end.partition})
		case t.skipped == 0 && (hasNew || r.withKeys[end.partition] || t.losesTombstonesIn(s)):
			r.hasNew[end.partition] = hasNew
		}
	}
	return nil
}

// partitionEnd says that a partition has batches in a segment, but none after an index.
type partitionEnd struct {
	partition uint32
	index     uint64
}

// partitionEnds returns the partitions of the segment in ascending order. Their index is the segment's last one, or middle if that is
// within the segment, and they have no later batch. So the old batches of an idle topic are not read again whenever their segment is merged.
func (r *round) partitionEnds(middle uint64) (ends []partitionEnd, err error) {
	s, log := &r.segment, r.compactor.log
	if middle <= s.Before.Index || middle > s.Last.Index {
		middle = s.Last.Index
	}
	later := map[uint32]uint64{}
	err = log.PartitionEnds(middle, s.Last.Index, func(uint32) bool { return true }, func(partition uint32, _ uint64) { later[partition] = s.Last.Index })
	if err != nil {
		return nil, err
	}
	err = log.VisitRows(s.Last.Index, func(partition uint32, _ uint64, _ int) {
		if n := len(ends); n == 0 || ends[n-1].partition != partition {
			ends = append(ends, partitionEnd{partition, max(middle, later[partition])})
		}
	})
	return ends, err
}

// read finds the obsolete records in the segment.
func (r *round) read() error {
	r.reset()
	return r.compactor.log.ReadBatches(r.segment.Last.Index, func(index uint64, row batch.Row, body []byte) error {
		r.sincePause += int64(len(body))
		r.measure(index, len(body))
		if _, chosen := r.hasNew[row.Partition]; chosen {
			if err := r.consider(index, row, body); err != nil {
				return err
			}
		}
		if err := r.compactor.pace(len(body)); err != nil || !r.inBackground() {
			return err
		}
		return r.pause()
	})
}

// maxRecords is the number of records of a segment after which compaction skips batches that have more records than bytes.
const maxRecords = 1 << 26

// consider examines a batch if it may take part. It asks the catalog each time, so that a change of settings has its effect at once.
func (r *round) consider(index uint64, row batch.Row, body []byte) error {
	p, err := r.compactor.catalog.Compaction().Partition(row.Partition)
	if err != nil || index > p.Horizon() {
		return err
	}
	fate, err := r.compactor.judge(row, body)
	t := r.topics[p.ID]
	if err != nil || fate == unneeded || t.skipped != 0 {
		return err
	}
	// An old record must go if this compaction has seen a later one, even if min.compaction.lag.ms has been raised since.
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
		t.obstruct(obstacle{openTransaction, index, row.Partition})
	case r.records > maxRecords && int(row.Count) > len(body) && isCompressed(body):
		if t.obstacle.reason != Stuck {
			r.compactor.o.Logger.Warn("cannot compact a batch: its segment has too many records", "partition", row.Partition, "offset", row.Offset)
		}
		t.obstruct(obstacle{Stuck, index, row.Partition})
	default:
		return r.examine(index, row, &p, body)
	}
	t.left.add(index) // it may have tombstones
	return nil
}

func isCompressed(body []byte) bool {
	h, err := batch.ParseHeader(body)
	return err == nil && h.Codec() != batch.CodecNone
}

// expandedShare is the number of decompressed bytes that count as one for Options.Pace.
const expandedShare = 64

// examine finds the obsolete records in a batch of a compacted topic.
func (r *round) examine(index uint64, row batch.Row, p *catalog.Compactable, body []byte) error {
	b, size, err := r.open(row, body)
	if err != nil {
		return err
	}
	t, keysBefore := r.topics[p.ID], r.table.count
	tombstonesGo := index <= t.removable && index <= r.compactor.removable(p)
	err = r.eachGroup(&b, row.Partition, r.add(index, row, b.Header().Count), func() {
		r.lookUp(index, row.Partition)
		r.bury(t, index, tombstonesGo)
	})
	if r.table.count > keysBefore {
		r.withKeys[row.Partition] = true
		r.topicKeys[p.ID] += r.table.count - keysBefore
	}
	r.noteExpansion(p.ID, len(body), size)
	return cmp.Or(err, r.compactor.pace(max(size-len(body), 0)/expandedShare))
}

// eachGroup reads the keys of a batch into r.keys, a group at a time, prepares the table for them, and calls visit. n is the
// number of the batch's first record in the segment.
func (r *round) eachGroup(b *batch.Reader, partition, n uint32, visit func()) (err error) {
	var rec batch.Record
	for ok := true; ok; {
		r.keys = r.keys[:0]
		for ; len(r.keys) < group; n++ {
			if ok, err = b.NextKey(&rec); err != nil {
				return err
			}
			if !ok {
				break
			}
			// Kafka refuses records without a key in compacted topics. Here, they stay until retention removes them.
			if rec.Key != nil {
				r.keys = append(r.keys, keyed{id: r.table.id(rec.Key), offset: rec.Offset, record: n, tombstone: rec.Value == nil})
			}
		}
		r.table.prepare(partition, r.keys)
		visit()
	}
	return nil
}

// lookUp marks the obsolete records in r.keys, and the older records that r.keys replaces. It adds the keys.
func (r *round) lookUp(index uint64, partition uint32) {
	// The keys of old records are added too if new records follow in the same segment.
	from := uint64(none)
	if r.hasNew[partition] {
		from = r.added.missing(index, partition)
	}
	for i := range r.keys {
		k := &r.keys[i]
		s := r.table.find(partition, k)
		switch {
		case s.index > r.segment.Last.Index:
			r.mark(k.record)
			continue
		case s.index != 0:
			r.mark(s.record)
		case k.offset < from || r.full:
			continue
		default:
			if s = r.insert(index, partition, k, s); s == nil {
				continue
			}
		}
		s.index, s.record = index, k.record
	}
}

// insert adds a key to the table, and returns its slot, or nil if there is no room for it. If the table is full, the next round
// begins with this entry, or with this record if the entry alone has filled the table.
func (r *round) insert(index uint64, partition uint32, k *keyed, s *slot) *slot {
	if r.first == 0 {
		r.first, r.progress = index, map[uint32]uint64{}
		if index == r.added.middle+1 {
			maps.Copy(r.progress, r.added.partly)
		}
	}
	if s = r.table.insert(partition, k, s); s != nil {
		if index == r.first {
			r.progress[partition] = k.offset + 1
		}
		return s
	}
	r.full, r.then = true, added{low: r.segment.Before.Index, middle: index - 1, high: r.segment.Last.Index}
	if index == r.first {
		r.then.partly = r.progress
	}
	return nil
}

// retain returns the batch without its obsolete records, or nil if all of them are obsolete. It must be called for each
// batch of the segment in order. The result is valid until the next call.
func (r *round) retain(index uint64, row batch.Row, body []byte) ([]byte, error) {
	if _, chosen := r.hasNew[row.Partition]; !chosen {
		return body, nil
	}
	e, err := r.choose(index, row)
	switch {
	case err != nil:
		return nil, err
	case !slices.Contains(r.keep, false):
		return body, nil
	case !slices.Contains(r.keep, true):
		return nil, nil
	case r.inBackground() && r.mustPause():
		r.postponed = true
		return body, nil
	}
	e.rewritten = true
	out, err := r.without(body)
	r.sincePause += int64(len(r.plain))
	if err == nil {
		err = r.compactor.pace(len(r.plain) / expandedShare)
	}
	if err != nil || r.grow(index, len(out)-len(body)) {
		return out, err
	}
	return body, r.keepWhole(index, row, body, e.first)
}

// keepWhole is called for a batch that keeps its obsolete records, because its entry would become too large without them. It
// holds the topic before the records that replace them, so that no tombstone of their keys goes. The entries before those still count as
// compacted: the cluster may already rely on that. first is the number of the batch's first record in the segment.
func (r *round) keepWhole(index uint64, row batch.Row, body []byte, first uint32) error {
	r.compactor.o.Logger.Warn("cannot compact a batch: compressed again, it would be too large; later tombstones of its topic stay until it is gone",
		"partition", row.Partition, "offset", row.Offset)
	p, err := r.compactor.catalog.Compaction().Partition(row.Partition)
	if err != nil || p.Horizon() == 0 {
		return err
	}
	b, _, err := r.open(row, body)
	if err != nil {
		return err
	}
	t := r.topics[p.ID]
	return r.eachGroup(&b, row.Partition, first, func() {
		for i := range r.keys {
			k := &r.keys[i]
			s := r.table.find(row.Partition, k)
			if s.index > index || s.index == index && s.record > k.record {
				t.obstruct(obstacle{Stuck, s.index, row.Partition})
			} else if r.has(k.record) { // a tombstone that could go; it holds back no later record
				t.left.add(index)
				t.obstruct(obstacle{Stuck, r.limit + 1, row.Partition})
			}
		}
	})
}

// bury marks the tombstones in r.keys if they go, and otherwise records that the entry with this index has some.
func (r *round) bury(t *topicWork, index uint64, tombstonesGo bool) {
	for i := range r.keys {
		k := &r.keys[i]
		switch {
		case !k.tombstone || r.has(k.record):
		case tombstonesGo:
			r.mark(k.record)
		default:
			t.left.add(index)
		}
	}
}
