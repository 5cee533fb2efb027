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

	known map[span]content // the latest scan result of each sealed segment
	open  content          // the sum for the unsealed segments
	next  uint64           // scan continues its pass with the segment after this entry
	// stripped remembers, by partition, that the batch that contains the log start offset has already been rewritten
	// without its earlier records. That saves reading the batch in each scan.
	stripped map[uint32]straddle

	live, dead atomic.Int64 // see Cleaner.Usage
}

// span identifies a range of entries, such as a segment, by the indexes before its first entry and of its last one.
type span struct{ before, last uint64 }

func compareSpans(a, b span) int {
	return cmp.Or(cmp.Compare(a.before, b.before), cmp.Compare(a.last, b.last))
}

func spanOf(s *storage.Segment) span { return span{s.Before.Index, s.Last.Index} }

// rowsPerRun limits how much of the segments' indexes the cleaner rescans in one call of Run. An index has one row for
// each batch, and this many rows take about 20 ms.
const rowsPerRun = 4 << 20

// minSegmentRows is the minimum cost of scanning a segment. The cleaner measures that cost in index rows, one for each
// batch, but even a segment with few batches may have to be memory-mapped first.
const minSegmentRows = 4 << 10

// scan counts the needed and the removable bytes of segments, and sets their cleaning timers. It visits all new
// segments, and those that must be rescanned because of a short segment.ms. It also continues an incremental pass
// through the other segments, for rowsPerRun batches.
func (v *inventory) scan() error {
	sealed, open := v.log.Segments()
	if v.deadlines.wake <= v.now {
		v.deadlines.wake = 0 // the leader has recorded the time for which the cleaner was waiting
	}
	if v.sizes.counts == nil { // the previous pass is finished, so begin a new one
		v.next = 0
		v.sizes.beginPass()
	}
	v.forgetTimers(sealed, open)
	known, rows := make(map[span]content, len(sealed)), 0
	for i := range sealed {
		s := &sealed[i]
		scanned, ok := v.known[spanOf(s)]
		inPass := s.Last.Index > v.next && rows < rowsPerRun
		if !ok || inPass || v.deadlines.isStale(s, &scanned) {
			var err error
			if scanned, err = v.scanSegment(s, true, inPass); err != nil {
				return err
			}
		}
		if inPass {
			v.next = s.Last.Index
			if ok { // new segments must be scanned anyway, so they do not count against the budget
				rows += max(scanned.batches, minSegmentRows)
			}
		}
		known[spanOf(s)] = scanned
	}
	v.known = known
	// The pass ends if it has reached the last sealed segment.
	return v.scanUnsealed(open, len(sealed) == 0 || v.next >= sealed[len(sealed)-1].Last.Index)
}

// scanUnsealed counts the bytes and sets the timers of the segments that are not sealed yet. endsPass means that the
// current pass has seen all sealed segments, so the partition sizes that it has measured can be published.
func (v *inventory) scanUnsealed(open []storage.Segment, endsPass bool) error {
	v.open = content{}
	for i := range open {
		scanned, err := v.scanSegment(&open[i], false, endsPass)
		if err != nil {
			return err
		}
		v.open.live, v.open.dead = v.open.live+scanned.live, v.open.dead+scanned.dead
	}
	if endsPass {
		v.sizes.endPass()
	}
	return nil
}

// forgetTimers drops the cleaning deadlines of segments that the log no longer has. It also drops what earlier scans
// have cached about partitions that are now deleted.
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

// segments returns the sealed segments up to maxIndex, each with its counts of needed and removable bytes. It scans the
// segments whose counts are not cached yet.
func (v *inventory) segments(maxIndex uint64) ([]segment, error) {
	sealed := v.log.Sealed()
	out := make([]segment, 0, len(sealed))
	for i := range sealed {
		s := &sealed[i]
		if s.Last.Index > maxIndex {
			break
		}
		scanned, ok := v.known[spanOf(s)]
		if !ok {
			var err error
			if scanned, err = v.scanSegment(s, true, false); err != nil {
				return nil, err
			}
			v.known[spanOf(s)] = scanned
		}
		out = append(out, segment{Segment: *s, content: scanned, failed: v.failed[s.Last.Index]})
	}
	return out, nil
}

// updateUsage sums the needed and the removable bytes of all segments, and publishes them for [Cleaner.Usage].
func (v *inventory) updateUsage() {
	live, dead := v.open.live, v.open.dead
	for _, s := range v.log.Sealed() {
		if scanned, ok := v.known[spanOf(&s)]; ok {
			live, dead = live+scanned.live, dead+scanned.dead
		} else {
			live += s.Bytes // not scanned yet, so assume that all of it is needed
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
	counts     map[uint32]*partitionCount // sums up the partitions' sizes; nil if this scan does not measure them
	noted      notedTopic                 // the last compacted topic that was added to needs
	needs      bounds                     // time limits for the cleaning that the segment needs
	live, dead int64                      // bytes of batches
	batches    int
	shortest   int64 // the shortest segment.ms of the segment's topics
	compact    bool  // the segment has batches of compacted topics

	// The partition of the last batch, and the length and offset of this batch.
	partition uint32
	start     uint64          // first offset that the node must keep; math.MaxUint64 if the partition was deleted
	bound     int64           // milliseconds allowed for erasing the records before start
	counted   *partitionCount // the partition's element of counts, or nil
	end       uint64          // of the partition, if counted is set
	bytes     int64
	offset    uint64

	// These maps hold, by partition, a batch that begins before the start offset, but may end after it. The first map
	// is for batches that are their partition's last in the segment, and the second one for the others.
	straddlingLast, straddlingInner map[uint32]straddlingBatch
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

// add receives the next batch of a segment's index, which is sorted by partition and offset. The index does not say
// where a batch ends, so only now can add count the previous batch (t.offset, t.bytes) as live (needed) or dead
// (removable).
func (t *tally) add(partition uint32, offset uint64, bytes int) {
	switch {
	case t.batches == 0 || partition != t.partition:
		t.finishPartition()
		t.beginPartition(partition)
	case offset <= t.start:
		t.dead += t.bytes                                   // the previous batch ends at or before the start offset
		t.needs.erasure = shorter(t.needs.erasure, t.bound) // it must be erased within its topic's segment.ms
	default:
		t.live += t.bytes
		if t.offset < t.start { // the start offset is inside the previous batch, or in a gap after it
			t.straddlingInner[partition] = straddlingBatch{straddle{t.start, t.offset}, t.bytes, t.bound}
		}
	}
	t.bytes, t.offset = int64(bytes), offset
	t.batches++
	if t.counted != nil && offset < t.end { // this scan also measures the partition's size
		t.counted.add(offset, uint64(bytes))
	}
}

// beginPartition looks up a partition's start offset and cleaning deadlines before its batches are counted.
func (t *tally) beginPartition(partition uint32) {
	p, start, exists := t.inventory.catalog.Stored(partition)
	if !exists {
		if millis, deleted := t.inventory.catalog.Deleted(partition); deleted {
			// All records of a deleted partition must go, within its former segment.ms or else the default.
			start, p.SegmentMillis = math.MaxUint64, cmp.Or(millis, t.inventory.catalog.Defaults().SegmentMillis)
		}
	}
	t.partition, t.start, t.bound = partition, start, t.inventory.bound(p.SegmentMillis)
	if t.counted = t.counts[partition]; t.counted != nil { // this scan also measures the partition's size
		u, _ := t.inventory.catalog.Usage(partition) // it is empty after an error
		t.end = u.End
	}
	t.shortest = shorter(t.shortest, t.bound)
	topic, err := t.inventory.catalog.Compaction().Partition(partition)
	// Note whether compaction applies to the topic in this segment. While the catalog is loading, assume that it does.
	t.compact = t.compact || topic.Horizon() > t.segment.Before.Index || err != nil
	if !p.Compact {
		return
	}
	now := notedTopic{p, t.inventory.ledger.compacted(topic.ID)}
	// Give the segment a deadline for compaction, unless the previous partition has already led to the same one.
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

// finishPartition counts the current partition's last batch in the segment as live (needed) or dead (removable).
func (t *tally) finishPartition() {
	switch {
	case t.batches == 0: // no partition has begun yet
	case t.start == math.MaxUint64: // the partition was deleted, so the batch must be erased within its segment.ms
		t.dead += t.bytes
		t.needs.erasure = shorter(t.needs.erasure, t.bound)
	case t.offset < t.start: // the batch may end before or after the log start offset, so decide later
		t.straddlingLast[t.partition] = straddlingBatch{straddle{t.start, t.offset}, t.bytes, t.bound}
	default:
		t.live += t.bytes
	}
}

// maxOverhead is the maximum number of bytes that a log entry adds to each of its batches, for headers and padding.
const maxOverhead = 100

// count reads the segment's index, sums up its needed and its removable bytes, and sets the deadlines for cleaning it.
func (t *tally) count(sealed bool) error {
	s := t.segment
	if err := t.inventory.log.VisitRows(s.Last.Index, t.add); err != nil {
		return err
	}
	t.finishPartition()
	// A batch that spans the log start offset also has records to erase, so it can shorten the segment's deadline.
	for _, batches := range []map[uint32]straddlingBatch{t.straddlingLast, t.straddlingInner} {
		for _, partition := range slices.Sorted(maps.Keys(batches)) { // in a fixed order, for the simulator
			b := batches[partition]
			sooner := t.needs.erasure == 0 || b.bound < t.needs.erasure
			// Only in a cleaned segment can the batch have lost its records before the start offset already.
			if sooner && (!s.Cleaned || !t.inventory.isStripped(partition, &b)) {
				t.needs.erasure = b.bound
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
	t := tally{inventory: v, segment: s, straddlingLast: map[uint32]straddlingBatch{}, straddlingInner: map[uint32]straddlingBatch{}}
	if inPass {
		t.counts = v.sizes.counts
	}
	err := t.count(sealed)
	if gone := new(storage.IndexError); !sealed && errors.As(err, &gone) {
		return content{}, nil // raft has truncated it
	}
	if failed, err := v.tolerate(err); failed {
		v.deadlines.noteUnreadable(s)
		// The segment is unreadable. Assume that all of it is needed, and that compaction must not skip it.
		return content{live: s.Bytes, hasCompactedTopics: true}, err
	}
	all := t.live + t.dead
	if all == 0 && !sealed {
		return content{live: s.Bytes}, nil
	}
	if all == 0 {
		return content{dead: s.Bytes}, nil // it has only metadata entries, which a rewrite drops
	}
	var control int64 // lower bound for the bytes of metadata entries
	if sealed && !s.Cleaned {
		control = max(0, s.Bytes-all-int64(t.batches)*maxOverhead)
	}
	// Divide the rest of the file in the same ratio as the batches. Round the removable bytes down, because the cleaner
	// could otherwise keep rewriting a segment that does not shrink.
	dead := control + int64(float64(t.dead)/float64(all)*float64(s.Bytes-control))
	result := content{live: s.Bytes - dead, dead: dead, hasCompactedTopics: t.compact, batches: t.batches, minSegmentMillis: t.shortest}
	return result, v.throttle(t.batches * 24) // throttle the scan as if it had read 24 bytes of index per batch
}

// countStraddling counts the batches that begin before their log start offset, and whose end the segment's index does
// not show. It first assumes that they are dead (removable). Only if the segment is then worth rewriting does it look
// up where they end, and count those that reach beyond the log start offset as live.
func (v *inventory) countStraddling(s *storage.Segment, t *tally) error {
	var doubtful int64
	for _, b := range t.straddlingLast {
		doubtful += b.bytes
	}
	if doubtful == 0 {
		return nil
	}
	t.dead += doubtful
	if t.dead <= t.live/2 && !v.lowOnSpace {
		return nil // it does not matter yet
	}
	wanted := func(partition uint32) bool { _, ok := t.straddlingLast[partition]; return ok }
	return v.log.PartitionEnds(s.Before.Index, s.Last.Index, wanted, func(partition uint32, end uint64) {
		if b := t.straddlingLast[partition]; end > b.start {
			t.dead -= b.bytes
			t.live += b.bytes
		}
	})
}

// mayFreeSpace reports whether disk space is short, and compacting a sealed segment at once may free some. This keeps
// offset commits working on a full disk.
func (v *inventory) mayFreeSpace(s *storage.Segment) bool {
	scanned := v.known[spanOf(s)]
	// Ignore a segment that is mostly metadata. The leader writes a metadata snapshot before it permits cleaning, and
	// that snapshot could fill the next segment, so the cycle would never end.
	return v.lowOnSpace && scanned.hasCompactedTopics && scanned.live > s.Bytes/2
}
