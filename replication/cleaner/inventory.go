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

// inventory tracks how many bytes of each segment are live (still needed) and dead (removable). While it counts them,
// it also sets the timers by which the segment must be cleaned.
type inventory struct {
	*workspace
	sizes     *sizes
	deadlines *deadlines

	known map[span]content // of the sealed segments
	open  content          // of the others
	next  uint64           // scan continues its pass with the segment after this entry
	// stripped caches, by partition, a batch that spans the log start offset, but has already lost the records before
	// it.
	stripped map[uint32]straddle

	live, dead atomic.Int64 // see Cleaner.Usage
}

// span identifies a range of entries, such as a segment, by the indexes before its first entry and of its last one.
type span struct{ before, last uint64 }

func compareSpans(a, b span) int {
	return cmp.Or(cmp.Compare(a.before, b.before), cmp.Compare(a.last, b.last))
}

func spanOf(s *storage.Segment) span { return span{s.Before.Index, s.Last.Index} }

// rowsPerRun is the number of batches whose index rows the cleaner rescans in one call of Run. That takes about 20 ms.
const rowsPerRun = 4 << 20

// minSegmentRows is the minimum that scanning a segment counts against the budget rowsPerRun, because even a segment
// with few batches may have to be memory-mapped first.
const minSegmentRows = 4 << 10

// scan counts the needed and the removable bytes of segments, and sets their cleaning timers. It visits all new
// segments, and those that must be rescanned because of a short segment.ms. It also continues an incremental pass
// through the other segments, for rowsPerRun batches.
func (v *inventory) scan() error {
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
			if at, err = v.scanSegment(s, true, inPass); err != nil {
				return err
			}
		}
		if inPass {
			v.next = s.Last.Index
			if ok { // new segments must be scanned anyway, so they do not count against the budget
				rows += max(at.batches, minSegmentRows)
			}
		}
		known[spanOf(s)] = at
	}
	v.known = known
	return v.scanUnsealed(open, len(sealed) == 0 || v.next >= sealed[len(sealed)-1].Last.Index)
}

// scanUnsealed counts the bytes and sets the timers of the segments that are not sealed yet. endsPass means that the
// current pass has seen all sealed segments, so the partition sizes that it has measured can be published.
func (v *inventory) scanUnsealed(open []storage.Segment, endsPass bool) error {
	v.open = content{}
	for i := range open {
		at, err := v.scanSegment(&open[i], false, endsPass)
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
	maps.DeleteFunc(v.deadlines.timers, func(before uint64, _ *segmentTimers) bool {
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
			if at, err = v.scanSegment(s, true, false); err != nil {
				return nil, err
			}
			v.known[spanOf(s)] = at
		}
		out = append(out, segment{Segment: *s, content: at, failed: v.failed[s.Last.Index]})
	}
	return out, nil
}

// updateUsage sums the needed and the removable bytes of all segments, and publishes them for [Cleaner.Usage].
func (v *inventory) updateUsage() {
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

// tally counts the live (needed) and dead (removable) bytes of one segment. It receives the segment's batches from the
// index, sorted by partition and offset. The index does not say where a batch ends, so each batch is classified only
// when the next one arrives.
type tally struct {
	inventory  *inventory
	segment    *storage.Segment
	counts     map[uint32]*partitionCount // may be nil
	noted      notedTopic                 // the last compacted topic that was added to needs
	needs      bounds                     // time limits for the cleaning that the segment needs
	live, dead int64                      // bytes of batches
	batches    int
	shortest   int64 // see content.bound
	compact    bool

	// The partition of the last batch, and the length and offset of this batch.
	partition uint32
	start     uint64          // first offset that the node must keep; math.MaxUint64 if the partition was deleted
	bound     int64           // milliseconds allowed for erasing the records before start
	counted   *partitionCount // may be nil
	end       uint64          // of the partition, if counted is set
	bytes     int64
	offset    uint64

	// ends and before hold, by partition, a batch that begins before the start offset, but may end after it. The batch
	// is in ends if it is the partition's last one in the segment, and otherwise in before.
	ends, before map[uint32]straddlingBatch
}

// straddle identifies a batch that may span its partition's log start offset. It holds that start offset, and the
// offset of the last batch in a segment that begins before it.
type straddle struct{ start, offset uint64 }

// straddlingBatch is a batch that may span its partition's log start offset, with its size, and with the milliseconds
// allowed for erasing its records before that offset.
type straddlingBatch struct {
	straddle
	bytes, bound int64
}

// add receives the next batch of the segment's index, and counts the previous batch as needed or removable.
func (t *tally) add(partition uint32, offset uint64, bytes int) {
	switch {
	case t.batches == 0 || partition != t.partition:
		t.finishPartition()
		t.beginPartition(partition)
	case offset <= t.start:
		t.dead += t.bytes // the previous batch ends at or before the start offset
		t.needs.removed = shorter(t.needs.removed, t.bound)
	default:
		t.live += t.bytes
		if t.offset < t.start { // the start offset is inside the previous batch, or in a gap after it
			t.before[partition] = straddlingBatch{straddle{t.start, t.offset}, t.bytes, t.bound}
		}
	}
	t.bytes, t.offset = int64(bytes), offset
	t.batches++
	if t.counted != nil && offset < t.end {
		t.counted.add(offset, uint64(bytes))
	}
}

// beginPartition looks up a partition's start offset and cleaning deadlines before its batches are counted.
func (t *tally) beginPartition(partition uint32) {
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
	now := notedTopic{p, t.inventory.ledger.compacted(topic.ID)}
	// Consecutive partitions with the same policy and progress would add the same bounds.
	if now != t.noted && t.segment.Last.Index > now.compacted {
		t.noted = now
		t.inventory.deadlines.addCompactionBounds(&t.needs, t.segment, &p, now.compacted)
	}
}

// notedTopic holds what determines a topic's compaction deadlines: its settings, and the entry index up to which it is
// compacted. A scan compares it to avoid computing the same deadlines for each partition.
type notedTopic struct {
	policy    catalog.Policy
	compacted uint64
}

// finishPartition counts the current partition's last batch in the segment, or sets it aside in t.ends if it may span
// the log start offset.
func (t *tally) finishPartition() {
	switch {
	case t.batches == 0:
	case t.start == math.MaxUint64:
		t.dead += t.bytes
		t.needs.removed = shorter(t.needs.removed, t.bound)
	case t.offset < t.start:
		t.ends[t.partition] = straddlingBatch{straddle{t.start, t.offset}, t.bytes, t.bound}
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
	t.finishPartition()
	for _, batches := range []map[uint32]straddlingBatch{t.ends, t.before} {
		for _, partition := range slices.Sorted(maps.Keys(batches)) { // in a fixed order, for the simulator
			b := batches[partition]
			sooner := t.needs.removed == 0 || b.bound < t.needs.removed
			// Only in a cleaned segment can the batch have lost its records before the start offset already.
			if sooner && (!s.Cleaned || !t.inventory.isStripped(partition, &b)) {
				t.needs.removed = b.bound
			}
		}
	}
	if err := t.inventory.countStraddling(s, t); err != nil {
		return err
	}
	return t.inventory.deadlines.setTimers(s, sealed, t.needs)
}

// scanSegment counts the needed and the removable bytes of a segment, and sets its cleaning timers. If inPass is set,
// the batches also count towards the partition sizes that the current pass through the log measures.
func (v *inventory) scanSegment(s *storage.Segment, sealed, inPass bool) (content, error) {
	t := tally{inventory: v, segment: s, ends: map[uint32]straddlingBatch{}, before: map[uint32]straddlingBatch{}}
	if inPass {
		t.counts = v.sizes.counts
	}
	err := t.count(sealed)
	if gone := new(storage.IndexError); !sealed && errors.As(err, &gone) {
		return content{}, nil // raft has truncated it
	}
	if failed, err := v.tolerate(err); failed {
		v.deadlines.noteUnreadable(s)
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
	// Round the dead bytes down. Otherwise chooseRun could keep picking a segment that cleaning does not change.
	dead := control + int64(float64(t.dead)/float64(all)*float64(s.Bytes-control))
	result := content{live: s.Bytes - dead, dead: dead, compact: t.compact, batches: t.batches, bound: t.shortest}
	return result, v.pace(t.batches * 24)
}

// countStraddling counts the batches in t.ends, which begin before their log start offset but may end after it. It
// assumes that they are removable, and looks up where they end only if the segment could then be worth rewriting.
func (v *inventory) countStraddling(s *storage.Segment, t *tally) error {
	var doubtful int64
	for _, b := range t.ends {
		doubtful += b.bytes
	}
	if doubtful == 0 {
		return nil
	}
	t.dead += doubtful
	if t.dead <= t.live/2 && !v.lowOnSpace {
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

// mayFreeSpace reports whether disk space is short, and compacting a sealed segment at once may free some. This keeps
// offset commits working on a full disk. Batches must make up most of the segment, because otherwise the checkpoint
// that must precede its cleaning could itself fill the next segment.
func (v *inventory) mayFreeSpace(s *storage.Segment) bool {
	at := v.known[spanOf(s)]
	return v.lowOnSpace && at.compact && at.live > s.Bytes/2
}
