package cleaner

import (
	"cmp"
	"errors"
	"math"

	"github.com/zue-log/zue/replication/catalog"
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

// policy returns the policy of a batch's topic, and whether the batch is dead: readers no longer see it. It returns
// catalog.ErrIncomplete if the catalog cannot tell, because the node has emptied it to copy the log.
func (v *view) policy(row batch.Row) (p catalog.Policy, dead bool, err error) {
	p, start, exists := v.catalog.Policy(row.Partition)
	if !exists && !v.unknown(row.Partition) {
		return p, false, catalog.ErrIncomplete
	}
	return p, !exists || row.Offset+uint64(row.Count) <= start, nil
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

// look counts the live and dead bytes of new segments, and again those of as many old ones as there is time for.
func (c *Cleaner) look() error {
	sealed := c.log.Sealed()
	known := make(map[span]content, len(sealed))
	first := 0
	for first < len(sealed) && sealed[first].Last.Index <= c.next {
		first++
	}
	rows := 0
	for i := range sealed {
		s := &sealed[(first+i)%len(sealed)]
		at, ok := c.known[spanOf(s)]
		if !ok || rows < rowsPerRun {
			var err error
			if at, err = c.content(s); err != nil {
				return err
			}
			if ok {
				rows += at.batches
			}
			if rows < rowsPerRun {
				c.next = s.Last.Index
			}
		}
		known[spanOf(s)] = at
	}
	c.known = known
	return nil
}

// segments returns the sealed segments up to index limit.
func (c *Cleaner) segments(limit uint64) ([]segment, error) {
	var out []segment
	for _, s := range c.log.Sealed() {
		if s.Last.Index > limit {
			break
		}
		at, ok := c.known[spanOf(&s)]
		if !ok {
			var err error
			if at, err = c.content(&s); err != nil {
				return nil, err
			}
			c.known[spanOf(&s)] = at
		}
		out = append(out, segment{s, at, c.failed[s.Last.Index]})
	}
	return out, nil
}

// count sets the results of Usage.
func (c *Cleaner) count() {
	var live, dead int64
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
	*view
	live, dead int64 // bytes of batches
	batches    int
	compact    bool

	// The partition of the last batch, and the length and offset of this batch.
	partition uint32
	start     uint64 // of the partition; math.MaxUint64 if it was deleted
	bytes     int64
	offset    uint64

	// ends has the last batches of partitions that start before the partition's start, but may end after it.
	ends map[uint32]lastBatch
}

type lastBatch struct {
	start uint64 // of the partition
	bytes int64
}

func (t *tally) add(partition uint32, offset uint64, bytes int) {
	switch {
	case t.batches == 0 || partition != t.partition:
		t.finish()
		p, start, exists := t.catalog.Policy(partition)
		if !exists && t.unknown(partition) {
			start = math.MaxUint64
		}
		t.partition, t.start = partition, start
		t.compact = t.compact || p.Compact || !exists && start == 0 // an incomplete catalog cannot tell
	case offset <= t.start:
		t.dead += t.bytes // it ends before the next one
	default:
		t.live += t.bytes
	}
	t.bytes, t.offset = int64(bytes), offset
	t.batches++
}

// finish counts the last batch of the partition.
func (t *tally) finish() {
	switch {
	case t.batches == 0:
	case t.start == math.MaxUint64:
		t.dead += t.bytes
	case t.offset < t.start:
		t.ends[t.partition] = lastBatch{t.start, t.bytes}
	default:
		t.live += t.bytes
	}
}

// maxOverhead is the maximum number of bytes that an entry takes for a batch: header, table and padding.
const maxOverhead = 100

// content counts the live and dead bytes of a segment.
func (c *Cleaner) content(s *storage.Segment) (content, error) {
	t := tally{view: &c.view, ends: map[uint32]lastBatch{}}
	err := c.log.VisitRows(s.Last.Index, t.add)
	if err == nil {
		t.finish()
		err = c.resolve(s, &t)
	}
	if failed, err := c.tolerate(err); failed {
		return content{live: s.Bytes, compact: true}, err // no compaction may pass over it
	}
	all := t.live + t.dead
	if all == 0 {
		return content{dead: s.Bytes}, nil
	}
	var control int64 // lower bound of the bytes of control entries
	if !s.Cleaned {
		control = max(0, s.Bytes-all-int64(t.batches)*maxOverhead)
	}
	// Round the dead bytes down. Otherwise choose could pick a segment that cleaning does not change, again and again.
	dead := control + int64(float64(t.dead)/float64(all)*float64(s.Bytes-control))
	return content{live: s.Bytes - dead, dead: dead, compact: t.compact, batches: t.batches}, c.pace(t.batches * 24)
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
