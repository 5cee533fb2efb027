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

// view has answers of the catalog.
type view struct {
	catalog *catalog.Catalog
	// These do not change during a call of Run.
	now     int64            // a lower estimate, from the newest mark
	since   uint64           // catalog.Limits.CompactSince
	older   map[int64]uint64 // results of olderThan
	deleted map[int64]uint64 // results of deletable
}

// refresh gets the state of the catalog. It reports whether CompactSince has changed: compaction was enabled for an existing
// topic, or the log was restored to an earlier entry.
func (v *view) refresh() (changed bool) {
	l := v.catalog.Limits()
	changed = l.CompactSince != v.since
	v.now, v.since = l.Now, l.CompactSince
	v.older, v.deleted = map[int64]uint64{}, map[int64]uint64{}
	return changed
}

// fate says whether readers need a batch.
type fate uint8

const (
	undecided fate = iota // it is not before the stable end
	needed
	unneeded // it is before the start of its partition, of a deleted topic, aborted, empty, or in the bucket
)

// judge returns the policy of a batch's topic, and the batch's fate. The error wraps catalog.ErrIncomplete if the catalog cannot tell,
// because the node has emptied it to copy the log.
func (v *view) judge(row batch.Row, body []byte) (catalog.Policy, fate, error) {
	p, first, exists := v.catalog.Stored(row.Partition)
	partition, err := v.catalog.View(row.Partition)
	switch end := row.Offset + uint64(row.Count); {
	case errors.Is(err, catalog.ErrUnknown), err == nil && end <= max(first, partition.Start):
		return p, unneeded, nil
	case err != nil || !exists:
		return p, undecided, catalog.ErrIncomplete
	}
	aborted, err := partition.Aborted(row.Partition, row.Offset, body)
	if planted.Bug("aborted record kills") {
		aborted = false
	}
	switch {
	case aborted, len(body) >= batch.HeaderSize && batch.IsEmpty(body):
		return p, unneeded, nil
	case err != nil, row.Offset+uint64(row.Count) > partition.Stable:
		return p, undecided, err
	}
	return p, needed, nil
}

// unknown reports whether a partition was deleted. The catalog may become complete at any time, so it must answer at once.
func (v *view) unknown(partition uint32) bool {
	_, err := v.catalog.Usage(partition)
	return errors.Is(err, catalog.ErrUnknown)
}

// olderThan is catalog.OlderThan.
func (v *view) olderThan(age int64) uint64 {
	index, ok := v.older[age]
	if !ok {
		index = v.catalog.OlderThan(v.now, age)
		v.older[age] = index
	}
	return index
}

// deletable returns the index up to which tombstones may go in topics with this delete.retention.ms, if the log is
// compacted up to there.
func (v *view) deletable(age int64) uint64 {
	index, ok := v.deleted[age]
	if !ok {
		index = min(v.catalog.Tombstones(v.now, age), v.catalog.Limits().Tombstones)
		if planted.Bug("tombstone ages from append") {
			index = min(v.catalog.Tombstones(v.now, 0), v.catalog.Limits().Tombstones, v.olderThan(age))
		}
		v.deleted[age] = index
	}
	return index
}

// span identifies a range of entries, such as a segment, by the indexes before its first entry and of its last one.
type span struct{ before, last uint64 }

func compareSpans(a, b span) int {
	return cmp.Or(cmp.Compare(a.before, b.before), cmp.Compare(a.last, b.last))
}

func spanOf(s *storage.Segment) span { return span{s.Before.Index, s.Last.Index} }

// rowsPerRun is the number of batches that look looks at again in a call of Run. That takes about 20 ms.
const rowsPerRun = 4 << 20

// leastRows is the number of batches for which a segment counts at least, because it may have to be mapped.
const leastRows = 4 << 10

// look counts the live and dead bytes of segments, and sets their timers. It visits all new and all stale segments. It also
// continues a pass through the other segments, for rowsPerRun batches.
func (c *Cleaner) look() error {
	sealed, open := c.log.Segments()
	if c.wake <= c.now {
		c.wake = 0
	}
	if c.counts == nil {
		c.next = 0
		c.beginPass()
	}
	c.forgetTimers(sealed, open)
	known, rows := make(map[span]content, len(sealed)), 0
	for i := range sealed {
		s := &sealed[i]
		at, ok := c.known[spanOf(s)]
		inPass := s.Last.Index > c.next && rows < rowsPerRun
		if !ok || inPass || c.isStale(s, &at) {
			var err error
			if at, err = c.content(s, true, inPass); err != nil {
				return err
			}
		}
		if inPass {
			c.next = s.Last.Index
			if ok {
				rows += max(at.batches, leastRows)
			}
		}
		known[spanOf(s)] = at
	}
	c.known = known
	return c.lookAtOpen(open, len(sealed) == 0 || c.next >= sealed[len(sealed)-1].Last.Index)
}

// lookAtOpen looks at the segments that are not sealed. endsPass says that the pass has seen all others.
func (c *Cleaner) lookAtOpen(open []storage.Segment, endsPass bool) error {
	c.open = content{}
	for i := range open {
		at, err := c.content(&open[i], false, endsPass)
		if err != nil {
			return err
		}
		c.open.live, c.open.dead = c.open.live+at.live, c.open.dead+at.dead
	}
	if endsPass {
		c.endPass()
	}
	return nil
}

// forgetTimers drops the timers of segments that the log no longer has.
func (c *Cleaner) forgetTimers(sealed, open []storage.Segment) {
	starts := make([]uint64, 0, len(sealed)+len(open))
	for _, list := range [][]storage.Segment{sealed, open} {
		for i := range list {
			starts = append(starts, list[i].Before.Index)
		}
	}
	maps.DeleteFunc(c.timers, func(before uint64, _ *timers) bool {
		_, found := slices.BinarySearch(starts, before)
		return !found
	})
	maps.DeleteFunc(c.stripped, func(partition uint32, _ straddle) bool { return c.unknown(partition) })
}

// segments returns the sealed segments up to index limit.
func (c *Cleaner) segments(limit uint64) ([]segment, error) {
	sealed := c.log.Sealed()
	out := make([]segment, 0, len(sealed))
	for i := range sealed {
		s := &sealed[i]
		if s.Last.Index > limit {
			break
		}
		at, ok := c.known[spanOf(s)]
		if !ok {
			var err error
			if at, err = c.content(s, true, false); err != nil {
				return nil, err
			}
			c.known[spanOf(s)] = at
		}
		out = append(out, segment{Segment: *s, content: at, failed: c.failed[s.Last.Index]})
	}
	return out, nil
}

// count sets the results of Usage.
func (c *Cleaner) count() {
	live, dead := c.open.live, c.open.dead
	for _, s := range c.log.Sealed() {
		if at, ok := c.known[spanOf(&s)]; ok {
			live, dead = live+at.live, dead+at.dead
		} else {
			live += s.Bytes
		}
	}
	c.live.Store(live)
	c.dead.Store(dead)
}

// tally counts the live and dead bytes of a segment, from its batches in the order of partitions and offsets.
type tally struct {
	c          *Cleaner
	segment    *storage.Segment
	counts     map[uint32]*partitionCount // may be nil
	noted      catalog.Policy             // the last one that needs reflects
	needs      bounds
	live, dead int64 // bytes of batches
	batches    int
	shortest   int64 // see content.bound
	compact    bool

	// The partition of the last batch, and the length and offset of this batch.
	partition uint32
	start     uint64          // of the partition; math.MaxUint64 if it was deleted
	bound     int64           // for its removed records
	counted   *partitionCount // may be nil
	end       uint64          // of the partition, if counted is set
	bytes     int64
	offset    uint64

	// ends has the last batches of partitions that start before the partition's start, but may end after it.
	// before has the other batches that start before it, and are followed by one that starts after it.
	ends, before map[uint32]lastBatch
}

// straddle has the start of a partition, and the offset of its last batch in a segment that begins before the start.
type straddle struct{ start, offset uint64 }

type lastBatch struct {
	straddle
	bytes, bound int64
}

func (t *tally) add(partition uint32, offset uint64, bytes int) {
	switch {
	case t.batches == 0 || partition != t.partition:
		t.finish()
		t.begin(partition)
	case offset <= t.start:
		t.dead += t.bytes // it ends before the next one
		t.needs.removed = shorter(t.needs.removed, t.bound)
	default:
		t.live += t.bytes
		if t.offset < t.start { // the start is in its middle, or after its end
			t.before[partition] = lastBatch{straddle{t.start, t.offset}, t.bytes, t.bound}
		}
	}
	t.bytes, t.offset = int64(bytes), offset
	t.batches++
	if t.counted != nil && offset < t.end {
		t.counted.add(offset, uint64(bytes))
	}
}

// begin is called before the first batch of a partition.
func (t *tally) begin(partition uint32) {
	p, start, exists := t.c.catalog.Stored(partition)
	if !exists {
		if millis, deleted := t.c.catalog.Deleted(partition); deleted {
			start, p.SegmentMillis = math.MaxUint64, cmp.Or(millis, t.c.catalog.Defaults().SegmentMillis)
		}
	}
	t.partition, t.start, t.bound = partition, start, t.c.bound(p.SegmentMillis)
	if t.counted = t.counts[partition]; t.counted != nil {
		u, _ := t.c.catalog.Usage(partition) // it is empty after an error
		t.end = u.End
	}
	t.shortest = shorter(t.shortest, t.bound)
	t.compact = t.compact || p.Compact || !exists && start == 0 // an incomplete catalog cannot tell
	if p.Compact && p != t.noted && t.segment.Last.Index > t.c.Compacted().Index {
		t.noted = p
		t.c.noteCompacted(&t.needs, t.segment, &p)
	}
}

// finish counts the last batch of the partition.
func (t *tally) finish() {
	switch {
	case t.batches == 0:
	case t.start == math.MaxUint64:
		t.dead += t.bytes
		t.needs.removed = shorter(t.needs.removed, t.bound)
	case t.offset < t.start:
		t.ends[t.partition] = lastBatch{straddle{t.start, t.offset}, t.bytes, t.bound}
	default:
		t.live += t.bytes
	}
}

// maxOverhead is the maximum number of bytes that an entry takes for a batch: header, table and padding.
const maxOverhead = 100

// count counts the batches of the segment, and sets its timers.
func (t *tally) count(sealed bool) error {
	s := t.segment
	if err := t.c.log.VisitRows(s.Last.Index, t.add); err != nil {
		return err
	}
	t.finish()
	for _, batches := range []map[uint32]lastBatch{t.ends, t.before} {
		for _, partition := range slices.Sorted(maps.Keys(batches)) { // in a fixed order, for the simulator
			b := batches[partition]
			sooner := t.needs.removed == 0 || b.bound < t.needs.removed
			if sooner && (!s.Cleaned || !t.c.isStripped(partition, &b)) {
				t.needs.removed = b.bound
			}
		}
	}
	if err := t.c.resolve(s, t); err != nil {
		return err
	}
	return t.c.setTimers(s, sealed, t.needs)
}

// content counts the live and dead bytes of a segment, and sets its timers. inPass also adds its batches to c.counts.
func (c *Cleaner) content(s *storage.Segment, sealed, inPass bool) (content, error) {
	t := tally{c: c, segment: s, ends: map[uint32]lastBatch{}, before: map[uint32]lastBatch{}}
	if inPass {
		t.counts = c.counts
	}
	err := t.count(sealed)
	if gone := new(storage.IndexError); !sealed && errors.As(err, &gone) {
		return content{}, nil // raft has truncated it
	}
	if failed, err := c.tolerate(err); failed {
		c.suspect(s)
		return content{live: s.Bytes, compact: true}, err // no compaction may pass over it
	}
	all := t.live + t.dead
	if all == 0 && !sealed {
		return content{live: s.Bytes}, nil
	}
	if all == 0 {
		return content{dead: s.Bytes}, nil
	}
	var control int64 // lower bound of the bytes of control entries
	if sealed && !s.Cleaned {
		control = max(0, s.Bytes-all-int64(t.batches)*maxOverhead)
	}
	// Round the dead bytes down. Otherwise choose could pick a segment that cleaning does not change, again and again.
	dead := control + int64(float64(t.dead)/float64(all)*float64(s.Bytes-control))
	return content{live: s.Bytes - dead, dead: dead, compact: t.compact, batches: t.batches, bound: t.shortest}, c.pace(t.batches * 24)
}

// resolve counts the batches in t.ends.
func (c *Cleaner) resolve(s *storage.Segment, t *tally) error {
	var doubtful int64
	for _, b := range t.ends {
		doubtful += b.bytes
	}
	if doubtful == 0 {
		return nil
	}
	t.dead += doubtful
	if t.dead <= t.live/2 && !c.urgent {
		return nil // it does not matter yet
	}
	wanted := func(partition uint32) bool { _, ok := t.ends[partition]; return ok }
	return c.log.PartitionEnds(s.Before.Index, s.Last.Index, wanted, func(partition uint32, end uint64) {
		if b := t.ends[partition]; end > b.start {
			t.dead -= b.bytes
			t.live += b.bytes
		}
	})
}
