package cleaner

import (
	"errors"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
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

	// excluded is the index of the first entry that did not take part, although the limit allows it. All entries can
	// take part when those up to the limit are excludedAge milliseconds old.
	excluded    uint64
	excludedAge int64
	tombstones  []tombstone // the remaining ones, oldest first
}

// added says which entries have had their keys in the table: those after index low, up to index middle, and those after
// index high.
type added struct{ low, middle, high uint64 }

func (a *added) has(index uint64) bool { return index > a.low && index <= a.middle || index > a.high }

// tombstone describes the tombstones of a segment.
type tombstone struct {
	index uint64 // of the newest one
	age   int64  // the largest delete.retention.ms of their topics
}

const (
	none  = math.MaxUint64 // compaction.excluded if all entries took part
	never = math.MaxInt64  // compaction.excludedAge for damaged entries
)

func newCompaction(limit, unique uint64) *compaction {
	return &compaction{limit: limit, unique: unique, added: added{none, none, none}, excluded: none}
}

func (c *compaction) exclude(index uint64, age int64) {
	c.excluded, c.excludedAge = min(c.excluded, index), max(c.excludedAge, age)
}

// round is one round of a compaction.
type round struct {
	*compaction
	cleaner *Cleaner
	table   *keyTable
	old     []tombstone // the ones that remained after the last compaction

	segment storage.Segment
	number  uint32 // of the segment: 1 for the first one, and so on
	first   uint64 // index of the first entry whose keys were added; 0: none yet
	full    bool   // no more keys are added
	then    added  // the value of added after the round, if full is true
	gone    uint64 // tombstones up to this index may go if they are old enough
	left    tombstone
	obsolete

	keys  []keyed // buffers
	plain []byte
}

// errEnabled ends a compaction because compaction was enabled for another topic.
var errEnabled = errors.New("the set of compacted topics has changed")

// run goes through the segments, which must be all that take part, oldest first.
func (r *round) run(segments []segment) error {
	r.tombstones = nil
	if planted("uncommitted value kills") {
		before := *r.compaction
		for _, p := range slices.Backward(r.cleaner.log.Starts()) {
			if p.Index >= r.limit {
				_ = r.read(storage.Segment{Before: p, Last: r.cleaner.log.LastPlace()})
			}
		}
		*r.compaction = before
	}
	for i := len(segments) - 1; i >= 0; i-- {
		s := &segments[i]
		if !s.compact {
			continue
		}
		r.left = tombstone{}
		old := within(r.old, s)
		if r.table.count == 0 && s.Last.Index <= r.unique && r.cleaner.removable(old) == 0 {
			r.tombstones = append(r.tombstones, old...) // there is nothing to remove
			continue
		}
		failed, err := r.cleaner.tolerate(r.compact(s.Segment))
		if err != nil {
			return err
		}
		if failed {
			r.exclude(max(s.Before.Index, r.unique)+1, never)
			r.left.index = s.Last.Index // there may be tombstones
		}
		if r.left.index > 0 {
			r.tombstones = append(r.tombstones, r.left)
		}
	}
	slices.Reverse(r.tombstones)
	return nil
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
	err := r.cleaner.clean(s.Before.Index, s.Last.Index, r.retain)
	if errors.Is(err, storage.ErrTooLarge) {
		// The producer compressed better than the cleaner. Batches that grow keep their obsolete records.
		r.next, r.fixed = 0, true
		err = r.cleaner.clean(s.Before.Index, s.Last.Index, r.retain)
	}
	if r.whole > 0 {
		r.exclude(r.whole, never)
		r.left.index = s.Last.Index // there may be tombstones
	}
	return err
}

// read finds the obsolete records in a segment.
func (r *round) read(s storage.Segment) error {
	c := r.cleaner
	r.segment, r.number, r.gone = s, r.number+1, min(r.unique, c.Compacted().Index)
	r.reset()
	return c.log.ReadBatches(s.Last.Index, func(index uint64, row batch.Row, body []byte) error {
		if err := c.pace(len(body)); err != nil {
			return err
		}
		p, dead := c.policy(row)
		if dead || !p.Compact {
			return nil
		}
		if c.catalog.Limits().CompactSince > c.since {
			return errEnabled // r.unique is not true for this topic
		}
		return r.examine(index, row, &p, body)
	})
}

// examine finds the obsolete records in a batch of a compacted topic.
func (r *round) examine(index uint64, row batch.Row, p *catalog.Policy, body []byte) error {
	if p.MinCompactionLagMillis > 0 && index > r.cleaner.olderThan(p.MinCompactionLagMillis) {
		if index > r.unique {
			r.exclude(index, p.MinCompactionLagMillis)
		}
		return nil
	}
	b, err := batch.NewReader(body, row.Offset)
	if errors.Is(err, batch.ErrCompressed) {
		if r.plain, err = batch.Decompress(r.plain[:0], body, storage.MaxBodyBytes); err == nil {
			b, err = batch.NewReader(r.plain, row.Offset)
		}
	}
	if err != nil {
		return err
	}
	n, err := r.add(index, row, b.Header().Count)
	if err != nil {
		return err
	}
	gone := min(r.gone, r.cleaner.deletable(p.DeleteRetentionMillis))
	if planted("tombstone goes early") {
		gone = r.gone
	}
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
				r.keys = append(r.keys, keyed{key: rec.Key, record: n, tombstone: rec.Value == nil})
			}
		}
		r.lookUp(index, row.Partition)
		r.bury(index, p.DeleteRetentionMillis, gone)
	}
	return nil
}

// lookUp marks the obsolete records in r.keys, and the older records that r.keys replaces. It adds the keys.
func (r *round) lookUp(index uint64, partition uint32) {
	r.table.prepare(partition, r.keys)
	// In the segment with the entry r.unique, later records can make earlier ones obsolete.
	add := r.segment.Last.Index > r.unique && !r.added.has(index)
	for i := range r.keys {
		k := &r.keys[i]
		s := r.table.find(partition, k)
		if s.size == 0 {
			if !add || r.full {
				continue
			}
			if s = r.insert(index, partition, k, s); s == nil {
				continue
			}
		} else if s.segment == r.number {
			r.mark(s.record)
		} else {
			r.mark(k.record)
			continue
		}
		s.segment, s.record = r.number, k.record
	}
}

// insert adds a key to the table, and returns its slot. If there is no memory for it, it returns nil, and the next
// round begins with this entry.
func (r *round) insert(index uint64, partition uint32, k *keyed, s *slot) *slot {
	if r.first == 0 {
		r.first = index
	}
	r.table.limit = r.cleaner.o.CompactionMemory
	if index == r.first {
		r.table.limit *= 4 // otherwise, there might be no progress
	}
	if s = r.table.insert(partition, k, s); s != nil {
		return s
	}
	r.full, r.then = true, added{r.segment.Before.Index, index - 1, r.segment.Last.Index}
	if index == r.first {
		r.exclude(index, never)
		r.then.middle = index
	}
	return nil
}

// bury marks the tombstones in r.keys that can go, because they are in entries up to index gone.
func (r *round) bury(index uint64, age int64, gone uint64) {
	for i := range r.keys {
		k := &r.keys[i]
		switch {
		case !k.tombstone || r.has(k.record):
		case index <= gone:
			r.mark(k.record)
		default:
			r.left = tombstone{index, max(r.left.age, age)}
		}
	}
}
