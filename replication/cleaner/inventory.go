package cleaner

import (
	"cmp"
	"errors"
	"maps"
	"math"
	"slices"
	"sync/atomic"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// inventory knows how many live and dead bytes each segment has. While it counts them, it sets the segment's timers.
type inventory struct {
	*workspace
	sizes     *sizes
	deadlines *deadlines

	known map[span]content // of the sealed segments
	open  content          // of the others
	next  uint64           // look continues its pass with the segment after this entry
	// stripped has, by partition, a batch that has no records before the start in its middle.
	stripped map[uint32]straddle

	live, dead atomic.Int64 // see Cleaner.Usage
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
func (v *inventory) look() error {
	sealed, open := v.log.Segments()
	if v.deadlines.wake <= v.now {
		v.deadlines.wake = 0
	}
	if v.sizes.counts == nil {
		v.next = 0
		v.sizes.beginPass()
	}
	v.forgetTimers(sealed, open)
	known, rows := make(map[span]content, len(sealed)), 0
	for i := range sealed {
		s := &sealed[i]
		at, ok := v.known[spanOf(s)]
		inPass := s.Last.Index > v.next && rows < rowsPerRun
		if !ok || inPass || v.deadlines.isStale(s, &at) {
			var err error
			if at, err = v.content(s, true, inPass); err != nil {
				return err
			}
		}
		if inPass {
			v.next = s.Last.Index
			if ok {
				rows += max(at.batches, leastRows)
			}
		}
		known[spanOf(s)] = at
	}
	v.known = known
	return v.lookAtOpen(open, len(sealed) == 0 || v.next >= sealed[len(sealed)-1].Last.Index)
}

// lookAtOpen looks at the segments that are not sealed. endsPass says that the pass has seen all others.
func (v *inventory) lookAtOpen(open []storage.Segment, endsPass bool) error {
	v.open = content{}
	for i := range open {
		at, err := v.content(&open[i], false, endsPass)
		if err != nil {
			return err
		}
		v.open.live, v.open.dead = v.open.live+at.live, v.open.dead+at.dead
	}
	if endsPass {
		v.sizes.endPass()
	}
	return nil
}

// forgetTimers drops the timers of segments that the log no longer has.
func (v *inventory) forgetTimers(sealed, open []storage.Segment) {
	starts := make([]uint64, 0, len(sealed)+len(open))
	for _, list := range [][]storage.Segment{sealed, open} {
		for i := range list {
			starts = append(starts, list[i].Before.Index)
		}
	}
	maps.DeleteFunc(v.deadlines.timers, func(before uint64, _ *timers) bool {
		_, found := slices.BinarySearch(starts, before)
		return !found
	})
	maps.DeleteFunc(v.stripped, func(partition uint32, _ straddle) bool { return isDeleted(v.catalog, partition) })
}

// segments returns the sealed segments up to index limit.
func (v *inventory) segments(limit uint64) ([]segment, error) {
	sealed := v.log.Sealed()
	out := make([]segment, 0, len(sealed))
	for i := range sealed {
		s := &sealed[i]
		if s.Last.Index > limit {
			break
		}
		at, ok := v.known[spanOf(s)]
		if !ok {
			var err error
			if at, err = v.content(s, true, false); err != nil {
				return nil, err
			}
			v.known[spanOf(s)] = at
		}
		out = append(out, segment{Segment: *s, content: at, failed: v.failed[s.Last.Index]})
	}
	return out, nil
}

// count sets the results of Usage.
func (v *inventory) count() {
	live, dead := v.open.live, v.open.dead
	for _, s := range v.log.Sealed() {
		if at, ok := v.known[spanOf(&s)]; ok {
			live, dead = live+at.live, dead+at.dead
		} else {
			live += s.Bytes
		}
	}
	v.live.Store(live)
	v.dead.Store(dead)
}

// tally counts the live and dead bytes of a segment, from its batches in the order of partitions and offsets.
type tally struct {
	inventory  *inventory
	segment    *storage.Segment
	counts     map[uint32]*partitionCount // may be nil
	noted      notedTopic                 // the last one that needs reflects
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
	p, start, exists := t.inventory.catalog.Stored(partition)
	if !exists {
		if millis, deleted := t.inventory.catalog.Deleted(partition); deleted {
			start, p.SegmentMillis = math.MaxUint64, cmp.Or(millis, t.inventory.catalog.Defaults().SegmentMillis)
		}
	}
	t.partition, t.start, t.bound = partition, start, t.inventory.bound(p.SegmentMillis)
	if t.counted = t.counts[partition]; t.counted != nil {
		u, _ := t.inventory.catalog.Usage(partition) // it is empty after an error
		t.end = u.End
	}
	t.shortest = shorter(t.shortest, t.bound)
	topic, err := t.inventory.catalog.Compaction().Partition(partition)
	t.compact = t.compact || topic.Horizon() > t.segment.Before.Index || err != nil // an incomplete catalog cannot tell
	if !p.Compact {
		return
	}
	if now := (notedTopic{p, t.inventory.ledger.compacted(topic.ID)}); now != t.noted && t.segment.Last.Index > now.compacted {
		t.noted = now
		t.inventory.deadlines.noteCompacted(&t.needs, t.segment, &p, now.compacted)
	}
}

// notedTopic has all that decides which timers the records of a compacted topic need.
type notedTopic struct {
	policy    catalog.Policy
	compacted uint64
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
	if err := t.inventory.log.VisitRows(s.Last.Index, t.add); err != nil {
		return err
	}
	t.finish()
	for _, batches := range []map[uint32]lastBatch{t.ends, t.before} {
		for _, partition := range slices.Sorted(maps.Keys(batches)) { // in a fixed order, for the simulator
			b := batches[partition]
			sooner := t.needs.removed == 0 || b.bound < t.needs.removed
			if sooner && (!s.Cleaned || !t.inventory.isStripped(partition, &b)) {
				t.needs.removed = b.bound
			}
		}
	}
	if err := t.inventory.resolve(s, t); err != nil {
		return err
	}
	return t.inventory.deadlines.setTimers(s, sealed, t.needs)
}

// content counts the live and dead bytes of a segment, and sets its timers. inPass also adds its batches to v.sizes.counts.
func (v *inventory) content(s *storage.Segment, sealed, inPass bool) (content, error) {
	t := tally{inventory: v, segment: s, ends: map[uint32]lastBatch{}, before: map[uint32]lastBatch{}}
	if inPass {
		t.counts = v.sizes.counts
	}
	err := t.count(sealed)
	if gone := new(storage.IndexError); !sealed && errors.As(err, &gone) {
		return content{}, nil // raft has truncated it
	}
	if failed, err := v.tolerate(err); failed {
		v.deadlines.suspect(s)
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
	return content{live: s.Bytes - dead, dead: dead, compact: t.compact, batches: t.batches, bound: t.shortest}, v.pace(t.batches * 24)
}

// resolve counts the batches in t.ends.
func (v *inventory) resolve(s *storage.Segment, t *tally) error {
	var doubtful int64
	for _, b := range t.ends {
		doubtful += b.bytes
	}
	if doubtful == 0 {
		return nil
	}
	t.dead += doubtful
	if t.dead <= t.live/2 && !v.urgent {
		return nil // it does not matter yet
	}
	wanted := func(partition uint32) bool { _, ok := t.ends[partition]; return ok }
	return v.log.PartitionEnds(s.Before.Index, s.Last.Index, wanted, func(partition uint32, end uint64) {
		if b := t.ends[partition]; end > b.start {
			t.dead -= b.bytes
			t.live += b.bytes
		}
	})
}

// mayFreeSpace reports whether disk space is short, and compacting a sealed segment at once may free some. So commits of offsets go on
// with a full disk. Batches must be most of the segment, or the checkpoint that it needs could itself fill the next one.
func (v *inventory) mayFreeSpace(s *storage.Segment) bool {
	at := v.known[spanOf(s)]
	return v.urgent && at.compact && at.live > s.Bytes/2
}
