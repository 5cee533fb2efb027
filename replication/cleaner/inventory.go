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

// inventory scans the log's segments, and counts how many bytes of each are still needed, and how many are removable.
// When it finds records that must be erased or compacted, it also sets their segment's deadline for that work.
type inventory struct {
	*workspace
	sizes     *sizes     // the size of each partition, which the scans measure too
	deadlines *deadlines // receives the deadlines

	sealedStats   map[indexRange]segmentStats // the latest scan result of each sealed segment
	unsealedStats segmentStats                // the sum for the unsealed segments
	scannedUpTo   uint64                      // the next scan continues with the segment after this entry index
	// A partition's log start offset can fall inside a batch, which is then rewritten without its earlier records.
	// stripped remembers, by partition, the batch for which that is done, so that later scans need not read it.
	stripped map[uint32]straddle

	live, dead atomic.Int64 // the totals that Cleaner.Usage reports
}

// indexRange identifies a range of entries, such as a segment, by the indexes before its first entry and of its last
// one.
type indexRange struct{ prevIndex, lastIndex uint64 }

// compareIndexRanges orders ranges of log entries by their start, and then by their end.
func compareIndexRanges(a, b indexRange) int {
	return cmp.Or(cmp.Compare(a.prevIndex, b.prevIndex), cmp.Compare(a.lastIndex, b.lastIndex))
}

func indexRangeOf(s *storage.Segment) indexRange {
	return indexRange{s.StartLogPos.Index, s.EndLogPos.Index}
}

// rowsPerRun limits how much of the segments' indexes the cleaner rescans in one call of Run. An index has one row for
// each batch, and this many rows take about 20 ms.
const rowsPerRun = 4 << 20

// minSegmentRows is the minimum cost of scanning a segment. The cleaner measures that cost in index rows, one for each
// batch, but even a segment with few batches may have to be memory-mapped first.
const minSegmentRows = 4 << 10

// scan counts the needed and the removable bytes of segments, and sets their cleaning deadlines. It caches the counts
// of sealed segments in v.sealedStats, and reads such a segment only in three cases:
//   - The segment is new.
//   - Its counts are too old for a topic with a short segment.ms.
//   - It is next in the "pass", a slow sweep over the whole log. Each call continues the pass after entry
//     v.scannedUpTo, for about rowsPerRun batches.
func (v *inventory) scan() error {
	sealed, open := v.log.Segments()
	if v.deadlines.clockEntryAtMillis <= v.now {
		v.deadlines.clockEntryAtMillis = 0 // the leader has recorded the time for which the cleaner was waiting
	}
	if v.sizes.counts == nil { // the previous pass is finished, so begin a new one
		v.scannedUpTo = 0
		v.sizes.beginPass()
	}
	v.forgetTimers(sealed, open)
	known, rows := make(map[indexRange]segmentStats, len(sealed)), 0
	for i := range sealed {
		s := &sealed[i]
		scanned, ok := v.sealedStats[indexRangeOf(s)]
		inPass := s.EndLogPos.Index > v.scannedUpTo && rows < rowsPerRun
		if !ok || inPass || v.deadlines.isStale(s, &scanned) {
			var err error
			if scanned, err = v.scanSegment(s, true, inPass); err != nil {
				return err
			}
		}
		if inPass {
			v.scannedUpTo = s.EndLogPos.Index
			if ok { // new segments must be scanned anyway, so they do not count against the budget
				rows += max(scanned.batches, minSegmentRows)
			}
		}
		known[indexRangeOf(s)] = scanned
	}
	v.sealedStats = known
	// The pass ends if it has reached the last sealed segment.
	return v.scanUnsealed(open, len(sealed) == 0 || v.scannedUpTo >= sealed[len(sealed)-1].EndLogPos.Index)
}

// scanUnsealed counts the live and the removable bytes in the unsealed segments, and sets their cleaning
// deadlines. The cleaner also measures the partitions' sizes, in a pass over all segments that can take several runs.
// endsPass says that only the unsealed segments are left in that pass, so the sizes can be published afterwards.
func (v *inventory) scanUnsealed(open []storage.Segment, endsPass bool) error {
	v.unsealedStats = segmentStats{}
	for i := range open {
		scanned, err := v.scanSegment(&open[i], false, endsPass)
		if err != nil {
			return err
		}
		v.unsealedStats.liveBytes, v.unsealedStats.removableBytes = v.unsealedStats.liveBytes+scanned.liveBytes, v.unsealedStats.removableBytes+scanned.removableBytes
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
			starts = append(starts, list[i].StartLogPos.Index)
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
		if s.EndLogPos.Index > maxIndex {
			break
		}
		scanned, ok := v.sealedStats[indexRangeOf(s)]
		if !ok {
			var err error
			// The segment is sealed (true). This extra scan does not count towards the partitions' sizes (false).
			if scanned, err = v.scanSegment(s, true, false); err != nil {
				return nil, err
			}
			v.sealedStats[indexRangeOf(s)] = scanned
		}
		out = append(out, segment{Segment: *s, segmentStats: scanned, failed: v.failed[s.EndLogPos.Index]})
	}
	return out, nil
}

// updateUsage sums the needed and the removable bytes of all segments, and publishes them for [Cleaner.Usage].
func (v *inventory) updateUsage() {
	live, dead := v.unsealedStats.liveBytes, v.unsealedStats.removableBytes
	for _, s := range v.log.Sealed() {
		if scanned, ok := v.sealedStats[indexRangeOf(&s)]; ok {
			live, dead = live+scanned.liveBytes, dead+scanned.removableBytes
		} else {
			live += s.Bytes // not scanned yet, so assume that all of it is needed
		}
	}
	v.live.Store(live)
	v.dead.Store(dead)
}

// segmentScan counts the live and the removable bytes of one segment. It receives the segment's batches from the
// index, sorted by partition and offset. The index does not say where a batch ends, so each batch is classified only
// when the next one arrives.
type segmentScan struct {
	inventory                 *inventory
	segment                   *storage.Segment
	counts                    map[uint32]*partitionSizer // sums up the partitions' sizes; nil if this scan does not measure them
	noted                     notedTopic                 // the last compacted topic whose time limits were added to limits
	limits                    timeLimits                 // how soon the segment must be cleaned, according to its topics' settings
	liveBytes, removableBytes int64                      // bytes of batches
	batches                   int
	minSegmentMillis          int64 // the shortest segment.ms of the segment's topics
	compact                   bool  // the segment has batches of compacted topics

	// These fields describe the most recent batch, which is not classified yet, and its partition.
	partition      uint32
	keepFromOffset uint64          // first offset that the node must keep; math.MaxUint64 if the partition was deleted
	erasureMillis  int64           // milliseconds allowed for erasing the records before keepFromOffset
	counted        *partitionSizer // the partition's element of counts, or nil
	endOffset      uint64          // the partition's end offset, if counted is set
	batchBytes     int64           // the batch's length
	batchOffset    uint64          // the batch's base offset

	// These maps hold, by partition, a batch that begins before the start offset, but may end after it. The first map
	// is for batches that are their partition's last in the segment, and the second one for the others.
	straddlingLast, straddlingInner map[uint32]straddlingBatch
}

// straddle identifies a batch that may be partly deleted. The batch begins at baseOffset (say 90), below its
// partition's logStartOffset (say 100), and may extend beyond that.
type straddle struct{ logStartOffset, baseOffset uint64 }

// straddlingBatch is a batch that begins before its partition's log start offset, and may end after it. Its first
// records must then be erased, while the others stay.
type straddlingBatch struct {
	straddle                   // the log start offset, and the batch's offset
	bytes, erasureMillis int64 // the batch's size, and the milliseconds allowed for erasing those records
}

// add receives the next batch of a segment's index, which is sorted by partition and offset. The index does not say
// where a batch ends, so only now can add count the previous batch (t.batchOffset, t.batchBytes) as live or removable.
func (t *segmentScan) add(partition uint32, offset uint64, bytes int) {
	// t.keepFromOffset is the partition's first offset that the node must keep.
	switch {
	case t.batches == 0 || partition != t.partition:
		t.finishPartition()
		t.beginPartition(partition)
	case offset <= t.keepFromOffset:
		t.removableBytes += t.batchBytes                                          // the previous batch ends at or before the start offset
		t.limits.erasureMillis = shorter(t.limits.erasureMillis, t.erasureMillis) // it must be erased within its topic's segment.ms
	default:
		t.liveBytes += t.batchBytes
		if t.batchOffset < t.keepFromOffset {
			// The previous batch begins before t.keepFromOffset, and this one after it. The index cannot tell how much
			// of the previous batch is needed, so remember it for a closer look.
			t.straddlingInner[partition] = straddlingBatch{straddle{t.keepFromOffset, t.batchOffset}, t.batchBytes, t.erasureMillis}
		}
	}
	t.batchBytes, t.batchOffset = int64(bytes), offset
	t.batches++
	if t.counted != nil && offset < t.endOffset { // this scan also measures the partition's size
		t.counted.add(offset, uint64(bytes))
	}
}

// beginPartition is called when the scan of a segment reaches the batches of another partition. It looks up the first
// offset that the node must keep (t.keepFromOffset), and the time allowed for erasing earlier records
// (t.erasureMillis). If the topic is compacted, it also notes how soon the segment must be compacted.
func (t *segmentScan) beginPartition(partition uint32) {
	p, start, exists := t.inventory.catalog.PolicyAndLocalStart(partition)
	if !exists {
		if millis, deleted := t.inventory.catalog.Deleted(partition); deleted {
			// All records of a deleted partition must go, within its former segment.ms or else the default.
			start, p.SegmentMillis = math.MaxUint64, cmp.Or(millis, t.inventory.catalog.Defaults().SegmentMillis)
		}
	}
	t.partition, t.keepFromOffset, t.erasureMillis = partition, start, t.inventory.clampTimeLimit(p.SegmentMillis)
	if t.counted = t.counts[partition]; t.counted != nil { // this scan also measures the partition's size
		u, _ := t.inventory.catalog.Usage(partition) // it is empty after an error
		t.endOffset = u.End
	}
	t.minSegmentMillis = shorter(t.minSegmentMillis, t.erasureMillis)
	topic, err := t.inventory.catalog.Compaction().Partition(partition)
	// MayCompactUpTo is the entry index up to which the topic may be compacted. Note whether that reaches into this
	// segment. An error means that the catalog is still loading; assume then that it does.
	t.compact = t.compact || topic.MayCompactUpTo() > t.segment.StartLogPos.Index || err != nil
	if !p.Compact {
		return
	}
	now := notedTopic{p, t.inventory.ledger.compactedUpTo(topic.ID)}
	// If the topic is not compacted to the end of this segment, the segment needs a deadline. The deadline depends only
	// on the topic's settings and progress (now), so skip the work if they equal the last ones handled (t.noted).
	if now != t.noted && t.segment.EndLogPos.Index > now.compacted {
		t.noted = now
		t.inventory.deadlines.addCompactionBounds(&t.limits, t.segment, &p, now.compacted)
	}
}

// notedTopic holds what determines a topic's compaction deadlines: its settings, and the entry index up to which it is
// compacted. A segment scan remembers the last such value, and skips computing deadlines for a partition with the same.
type notedTopic struct {
	policy    catalog.Policy
	compacted uint64
}

// finishPartition is called when the scan of a segment's index has passed a partition's last batch. It counts that
// batch as live or removable. t.batchOffset and t.batchBytes describe the batch. t.keepFromOffset is the partition's
// first offset that must be kept, and t.erasureMillis the time allowed for erasing earlier records.
func (t *segmentScan) finishPartition() {
	switch {
	case t.batches == 0: // no partition has begun yet
	case t.keepFromOffset == math.MaxUint64: // the partition was deleted, so the batch must be erased within its segment.ms
		t.removableBytes += t.batchBytes
		t.limits.erasureMillis = shorter(t.limits.erasureMillis, t.erasureMillis)
	case t.batchOffset < t.keepFromOffset: // the batch may end before or after the log start offset, so decide later
		t.straddlingLast[t.partition] = straddlingBatch{straddle{t.keepFromOffset, t.batchOffset}, t.batchBytes, t.erasureMillis}
	default:
		t.liveBytes += t.batchBytes
	}
}

// maxOverhead is the maximum number of bytes that a log entry adds to each of its batches, for headers and padding.
const maxOverhead = 100

// count reads the segment's index, sums up its needed and its removable bytes, and sets the deadlines for cleaning it.
func (t *segmentScan) count(sealed bool) error {
	s := t.segment
	if err := t.inventory.log.VisitBatchSizes(s.EndLogPos.Index, t.add); err != nil {
		return err
	}
	t.finishPartition()
	// These batches begin before their partition's log start offset, and may end after it. Their deleted records must
	// be erased within b.erasureMillis, the topic's segment.ms. t.limits.erasureMillis is the shortest such time in the
	// segment, or 0.
	for _, batches := range []map[uint32]straddlingBatch{t.straddlingLast, t.straddlingInner} {
		for _, partition := range slices.Sorted(maps.Keys(batches)) { // in a fixed order, for the simulator
			b := batches[partition]
			sooner := t.limits.erasureMillis == 0 || b.erasureMillis < t.limits.erasureMillis
			// Ignore the batch if an earlier cleaning has already stripped those records from it.
			if sooner && (!s.Cleaned || !t.inventory.isStripped(partition, &b)) {
				t.limits.erasureMillis = b.erasureMillis
			}
		}
	}
	// Count each partition's last batch as needed or removable, where the index alone could not tell.
	if err := t.inventory.countStraddling(s, t); err != nil {
		return err
	}
	return t.inventory.deadlines.setTimers(s, sealed, t.limits)
}

// scanSegment counts the live and the removable bytes of a segment, and sets the deadlines for cleaning it.
// inPass says that the call is part of a scan of all segments, which also adds up the size of each partition.
func (v *inventory) scanSegment(s *storage.Segment, sealed, inPass bool) (segmentStats, error) {
	t := segmentScan{inventory: v, segment: s, straddlingLast: map[uint32]straddlingBatch{}, straddlingInner: map[uint32]straddlingBatch{}}
	if inPass {
		t.counts = v.sizes.counts
	}
	err := t.count(sealed)
	if gone := new(storage.IndexError); !sealed && errors.As(err, &gone) {
		return segmentStats{}, nil // raft has truncated it
	}
	// tolerate returns a nil error if the cleaner can go on with other segments.
	if failed, err := v.tolerate(err); failed {
		v.deadlines.noteUnreadable(s)
		// The segment is unreadable. Assume that all of it is needed, and that compaction must not skip it.
		return segmentStats{liveBytes: s.Bytes, hasCompactedTopics: true}, err
	}
	all := t.liveBytes + t.removableBytes
	if all == 0 && !sealed {
		return segmentStats{liveBytes: s.Bytes}, nil
	}
	if all == 0 {
		return segmentStats{removableBytes: s.Bytes}, nil // it has only metadata entries, which a rewrite drops
	}
	// Metadata (control) entries are removable too. They take at least the bytes that the batches and their headers
	// (at most maxOverhead each) do not account for.
	var control int64
	if sealed && !s.Cleaned {
		control = max(0, s.Bytes-all-int64(t.batches)*maxOverhead)
	}
	// Divide the rest of the file in the same ratio as the batches. Round the removable bytes down, because the cleaner
	// could otherwise keep rewriting a segment that does not shrink.
	dead := control + int64(float64(t.removableBytes)/float64(all)*float64(s.Bytes-control))
	result := segmentStats{liveBytes: s.Bytes - dead, removableBytes: dead, hasCompactedTopics: t.compact, batches: t.batches, minSegmentMillis: t.minSegmentMillis}
	return result, v.throttle(t.batches * 24) // throttle the scan as if it had read 24 bytes of index per batch
}

// countStraddling adds the undecided batches of s to t.removableBytes or t.liveBytes. The segment's
// index has only base offsets, so it does not show where a partition's last batch ends. If that batch begins at 90 and
// the log start offset is 100, it could be either.
//
// Such batches first count as removable. Only if that makes the segment worth rewriting are their real ends looked up.
func (v *inventory) countStraddling(s *storage.Segment, t *segmentScan) error {
	var doubtful int64
	for _, b := range t.straddlingLast {
		doubtful += b.bytes
	}
	if doubtful == 0 {
		return nil
	}
	t.removableBytes += doubtful
	if t.removableBytes <= t.liveBytes/2 && !v.lowOnSpace {
		return nil // it does not matter yet
	}
	wanted := func(partition uint32) bool { _, ok := t.straddlingLast[partition]; return ok }
	return v.log.PartitionEnds(s.StartLogPos.Index, s.EndLogPos.Index, wanted, func(partition uint32, end uint64) {
		if b := t.straddlingLast[partition]; end > b.logStartOffset {
			t.removableBytes -= b.bytes
			t.liveBytes += b.bytes
		}
	})
}

// mayFreeSpace reports whether the sealed segment s should be compacted at once, because the disk is almost full and s
// is likely to shrink. This keeps offset commits working on a full disk.
func (v *inventory) mayFreeSpace(s *storage.Segment) bool {
	scanned := v.sealedStats[indexRangeOf(s)]
	// At least half of s must be live records, rather than metadata. Before each cleaning, the leader appends a
	// snapshot of the metadata. If that snapshot filled a segment and triggered another cleaning, this would never end.
	return v.lowOnSpace && scanned.hasCompactedTopics && scanned.liveBytes > s.Bytes/2
}
