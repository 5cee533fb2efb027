package cleaner

import (
	"cmp"
	"errors"
	"maps"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Compaction goes through the segments from the newest to the oldest, and keeps a table of the keys that it has seen. A
// record is obsolete if the table has its key from a newer segment. Within a segment, records come in the order of the
// log, so there the table also knows which record was the last one with a key. Then the segment is rewritten without
// its obsolete records.
//
// If the keys do not fit into memory, compaction makes several rounds. A round adds keys to the table until that is
// full. From there on it only looks up keys, in the rest of the segment and in all older ones. The next round adds the
// keys that are still missing.
//
// Compaction removes a record only if a later one with the same key remains. So the log has the last record of each key
// at any time, wherever a compaction was interrupted.

// compaction is one compaction of the log. Its rounds may take several calls of Run.
type compaction struct {
	limit uint64 // entries up to this index take part
	// unique is the index up to which there is only one record of each key, from earlier compactions.
	unique uint64
	added  added
	// class is the highest class of the topics that take part. Only a compaction of all classes raises Compacted.
	class int
	// now and settings are view.now and deadlines.settings when it began.
	now            int64
	settings       uint64
	onlyTombstones bool // it leaves the new segments alone

	// excluded is the index of the first entry that did not take part, although the limit allows it. All entries can
	// take part when those up to the limit are excludedAge milliseconds old.
	excluded    uint64
	excludedAge int64
	tombstones  []tombstone // the remaining ones, oldest first
}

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

// tombstone describes the tombstones of a segment whose topics have the same delete.retention.ms.
type tombstone struct {
	index uint64 // of the newest one
	age   int64  // delete.retention.ms
	bound int64  // the shortest one for compaction of their topics
}

// maxAges is the number of values of delete.retention.ms that a round tells apart in a segment.
const maxAges = 16

// errIncomplete is the obstacle after a compaction that has left obsolete records.
var errIncomplete = errors.New("compaction has skipped a damaged segment, or a batch that expands too much: see the server's log")

const (
	none  = math.MaxUint64 // no index or offset, such as compaction.excluded if all entries took part
	never = math.MaxInt64  // compaction.excludedAge for entries that waiting does not help
)

func newCompaction(limit, unique uint64) *compaction {
	return &compaction{limit: limit, unique: unique, class: allClasses, added: added{low: none, middle: none, high: none}, excluded: none}
}

func (c *compaction) exclude(index uint64, age int64) {
	c.excluded, c.excludedAge = min(c.excluded, index), max(c.excludedAge, age)
}

// round is one round of a compaction.
type round struct {
	*compaction
	compactor *compactor
	table     *keyTable
	old       []tombstone       // the tombstones that remained after the last compaction
	quotas    map[uint32]*quota // by partition; nil unless this is a quick round: see pause

	segment  storage.Segment
	first    uint64            // index of the first entry whose keys were added; 0: none yet
	progress map[uint32]uint64 // like added.partly, for that entry
	full     bool              // no more keys are added
	then     added             // the value of added after the round, if full is true
	gone     uint64            // tombstones up to this index may go if they are old enough
	left     []tombstone       // the tombstones that remain in the segment
	// partitions has all partitions with keys in the table.
	partitions map[uint32]bool
	obsolete

	keys []keyed // see eachGroup
}

// run goes through the segments, which must be all that take part, oldest first.
func (r *round) run(segments []segment) error {
	r.tombstones, r.partitions = nil, map[uint32]bool{}
	if planted.Bug("uncommitted value kills") {
		before := *r.compaction
		if starts := r.compactor.log.Starts(); len(starts) > 0 && starts[len(starts)-1].Index >= r.limit {
			_ = r.read(storage.Segment{Before: starts[len(starts)-1], Last: r.compactor.log.LastPlace()})
		}
		*r.compaction = before
	}
	for i := len(segments) - 1; i >= 0; i-- {
		s := &segments[i]
		if err := r.pause(); err != nil {
			return err
		}
		if !s.compact || s.Last.Index <= r.compactor.log.Origin().Index { // a pause may have removed it
			continue
		}
		r.left = r.left[:0]
		old := within(r.old, s)
		if r.compactor.removable(old) == 0 && !r.concerns(s) {
			r.tombstones = append(r.tombstones, old...) // there is nothing to remove
			continue
		}
		failed, err := r.compactor.tolerate(r.compact(s.Segment))
		if err != nil {
			return err
		}
		if failed {
			r.exclude(max(s.Before.Index, r.unique)+1, never)
			r.leave(tombstone{index: s.Last.Index, bound: maxBound}) // there may be tombstones
		}
		r.tombstones = append(r.tombstones, r.left...)
	}
	slices.Reverse(r.tombstones)
	return nil
}

// concerns reports whether the round must read a segment: it has new records, or old ones that those may replace.
func (r *round) concerns(s *segment) bool {
	isNew := s.Last.Index > r.unique
	if isNew && r.class == allClasses || !isNew && r.table.count == 0 {
		return isNew
	}
	found, last := false, uint64(none)
	err := r.compactor.log.VisitRows(s.Last.Index, func(partition uint32, _ uint64, _ int) {
		if found || uint64(partition) == last {
			return
		}
		found, last = r.partitions[partition], uint64(partition)
		if isNew {
			p, _, exists := r.compactor.catalog.Policy(partition)
			found = !exists || r.includes(&p)
		}
	})
	return found || err != nil // reading reports the error
}

// includes reports whether a topic takes part.
func (r *round) includes(p *catalog.Policy) bool {
	return p.Compact && classOf(r.compactor.compactionBound(p)) <= r.class
}

// leave records a tombstone that remains in the segment.
func (r *round) leave(t tombstone) {
	i := slices.IndexFunc(r.left, func(o tombstone) bool { return o.age == t.age })
	if i < 0 && len(r.left) < maxAges {
		r.left = append(r.left, t)
		return
	}
	if i < 0 {
		i = maxAges - 1
	}
	o := &r.left[i]
	*o = tombstone{max(o.index, t.index), max(o.age, t.age), min(o.bound, t.bound)}
}

// within returns the tombstones that are in a segment.
func within(all []tombstone, s *segment) (found []tombstone) {
	for _, t := range all {
		if t.index > s.Before.Index && t.index <= s.Last.Index {
			found = append(found, t)
		}
	}
	return found
}

// compact removes the obsolete records from a segment.
func (r *round) compact(s storage.Segment) error {
	if err := r.read(s); err != nil || r.count == 0 {
		return err
	}
	return r.compactor.rewriter.clean(s.Before.Index, s.Last.Index, r.retain)
}

// read finds the obsolete records in a segment.
func (r *round) read(s storage.Segment) error {
	c := r.compactor
	r.segment, r.gone = s, min(r.unique, c.progress.compacted().Index)
	r.reset()
	return c.log.ReadBatches(s.Last.Index, func(index uint64, row batch.Row, body []byte) error {
		c.work += int64(len(body))
		r.measure(index, len(body))
		if err := c.pace(len(body)); err != nil {
			return err
		}
		p, fate, err := c.judge(row, body)
		if err != nil || fate == unneeded || !r.includes(&p) {
			return err
		}
		if planted.Bug("open record kills") {
			fate = needed
		}
		if planted.Bug("uncommitted value kills") {
			fate = needed
		}
		if fate == undecided { // the topic has become compacted, or this is a quick round
			r.exclude(max(index, r.unique+1), 0)
			return nil
		}
		limits := c.catalog.Watermarks()
		if limits.Epoch > c.epoch {
			r.gone = 0 // another topic is compacted now, and r.unique is not true for it
		}
		// Up to the limit for tombstones, other nodes have compacted the topic, perhaps before the lag was raised.
		// Up to r.unique, a record must go if this compaction has seen a later one, even if the lag has been raised since.
		if p.MinCompactionLagMillis > 0 && index > max(c.olderThan(p.MinCompactionLagMillis), limits.Tombstones, r.unique) {
			r.exclude(index, p.MinCompactionLagMillis)
			return nil
		}
		if !r.affordable(index, row, body) {
			return nil
		}
		return r.examine(index, row, &p, body)
	})
}

// maxRecords is the number of records of a segment after which compaction skips batches that have more records than bytes.
const maxRecords = 1 << 26

// affordable reports whether the round can examine a batch. If not, it excludes the batch.
func (r *round) affordable(index uint64, row batch.Row, body []byte) bool {
	if h, err := batch.ParseHeader(body); err != nil || h.Codec() == batch.CodecNone {
		return true // examine returns the error
	}
	tooDense := r.records > maxRecords && int(row.Count) > len(body)
	if !tooDense && r.quotas[row.Partition].mayExpand(r.compactor.o.SegmentBytes) {
		return true
	}
	r.exclude(max(index, r.unique+1), never)
	r.leave(tombstone{index: r.segment.Last.Index, bound: maxBound}) // there may be tombstones
	return false
}

// expandedShare is the number of decompressed bytes that count as one for Options.Pace.
const expandedShare = 64

// examine finds the obsolete records in a batch of a compacted topic.
func (r *round) examine(index uint64, row batch.Row, p *catalog.Policy, body []byte) error {
	b, size, err := r.open(row, body)
	if err != nil {
		return err
	}
	expanded := max(size-len(body), 0)
	r.compactor.work += int64(expanded)
	r.quotas[row.Partition].expand(int64(expanded), r.compactor.o.SegmentBytes)
	gone := min(r.gone, r.compactor.deletable(tombstoneMillis(p)))
	if planted.Bug("tombstone goes early") {
		gone = r.gone
	}
	if r.segment.Last.Index > r.unique {
		r.partitions[row.Partition] = true
	}
	remaining := tombstone{index, tombstoneMillis(p), r.compactor.compactionBound(p)}
	err = r.eachGroup(&b, row.Partition, r.add(index, row, b.Header().Count), func() {
		r.lookUp(index, row.Partition)
		r.bury(remaining, gone)
	})
	return cmp.Or(err, r.compactor.pace(expanded/expandedShare))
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
	// In the segment with the entry r.unique, later records can make earlier ones obsolete.
	from := uint64(none)
	if r.segment.Last.Index > r.unique {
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
	if !r.quotas[partition].takeKey(r.table) {
		return nil
	}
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
	first, err := r.choose(index, row)
	switch {
	case err != nil:
		return nil, err
	case !slices.Contains(r.keep, false):
		return body, nil
	case !slices.Contains(r.keep, true):
		return nil, nil
	}
	out, err := r.without(body)
	if err == nil {
		err = r.compactor.pace(len(r.plain) / expandedShare)
	}
	if err != nil || r.grow(index, len(out)-len(body)) {
		return out, err
	}
	return body, r.keepWhole(index, row, body, first)
}

// keepWhole is called for a batch that keeps its obsolete records, because its entry would become too large without them. It
// excludes the records that replace them, so that no tombstone of their keys goes. The entries before those still count as
// compacted: the cluster may already rely on that. first is the number of the batch's first record in the segment.
func (r *round) keepWhole(index uint64, row batch.Row, body []byte, first uint32) error {
	r.compactor.o.Logger.Warn("cannot compact a batch: compressed again, it would be too large; later tombstones stay until it is gone",
		"partition", row.Partition, "offset", row.Offset)
	b, _, err := r.open(row, body)
	if err != nil {
		return err
	}
	return r.eachGroup(&b, row.Partition, first, func() {
		for i := range r.keys {
			k := &r.keys[i]
			s := r.table.find(row.Partition, k)
			if s.index > index || s.index == index && s.record > k.record {
				r.exclude(s.index, never)
			}
		}
	})
}

// bury marks the tombstones in r.keys that can go, because they are in entries up to index gone. t describes them.
func (r *round) bury(t tombstone, gone uint64) {
	for i := range r.keys {
		k := &r.keys[i]
		switch {
		case !k.tombstone || r.has(k.record):
		case t.index <= gone:
			r.mark(k.record)
		default:
			r.leave(t)
		}
	}
}
