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

// scan counts the needed and the removable bytes of segments, and sets their cleaning deadlines. Reading all sealed
// segments each time would be too slow, so their counts are cached. Each call refreshes the missing and the stale ones,
// and the next few in a round-robin pass through the log.
func (v *inventory) scan() error {
	sealed, unsealed := v.log.Segments()
	if v.deadlines.clockEntryAtMillis <= v.now {
		v.deadlines.clockEntryAtMillis = 0 // the leader has recorded the time for which the cleaner was waiting
	}
	v.beginPassIfNeeded()
	v.forgetTimers(sealed, unsealed)
	newCache := make(map[indexRange]segmentStats, len(sealed))
	budget := rowsPerRun // in index rows, one for each batch
	for i := range sealed {
		s := &sealed[i]
		stats, cached := v.sealedStats[indexRangeOf(s)]
		nextInPass := s.EndLogPos.Index > v.scannedUpTo && budget > 0
		if !cached || nextInPass || v.deadlines.isStale(s, &stats) {
			var err error
			if stats, err = v.scanSegment(s, scanMode{sealed: true, measureSizes: nextInPass}); err != nil {
				return err
			}
		}
		if nextInPass {
			v.scannedUpTo = s.EndLogPos.Index
			if cached { // new segments must be scanned anyway, so they do not count
				budget -= max(stats.batches, minSegmentRows)
			}
		}
		newCache[indexRangeOf(s)] = stats
	}
	v.sealedStats = newCache
	if len(sealed) == 0 || v.scannedUpTo >= sealed[len(sealed)-1].EndLogPos.Index {
		return v.finishPass(unsealed)
	}
	return v.scanUnsealed(unsealed, scanMode{measureSizes: false})
}

// scanMode holds the options for scanning one segment.
type scanMode struct {
	sealed       bool // the segment is complete
	measureSizes bool // add its batches to their partitions' sizes, which is done once in each pass through the log
}

// beginPassIfNeeded begins a new pass through all segments, oldest first, if the previous one is finished. A pass
// measures the size of each partition, and can take several runs of the cleaner.
func (v *inventory) beginPassIfNeeded() {
	if finished := v.sizes.counts == nil; finished {
		v.scannedUpTo = 0
		v.sizes.beginPass()
	}
}

// finishPass ends a pass through all segments with the unsealed ones, and publishes the measured partition sizes.
func (v *inventory) finishPass(unsealed []storage.Segment) error {
	if err := v.scanUnsealed(unsealed, scanMode{measureSizes: true}); err != nil {
		return err
	}
	v.sizes.endPass()
	return nil
}

// scanUnsealed counts the live and the removable bytes in the unsealed segments, and sets their cleaning deadlines.
func (v *inventory) scanUnsealed(unsealed []storage.Segment, mode scanMode) error {
	v.unsealedStats = segmentStats{}
	for i := range unsealed {
		stats, err := v.scanSegment(&unsealed[i], mode)
		if err != nil {
			return err
		}
		v.unsealedStats.liveBytes += stats.liveBytes
		v.unsealedStats.removableBytes += stats.removableBytes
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
			if scanned, err = v.scanSegment(s, scanMode{sealed: true}); err != nil {
				return nil, err
			}
			v.sealedStats[indexRangeOf(s)] = scanned
		}
		out = append(out, segment{Segment: *s, segmentStats: scanned, failed: v.failedSegments[s.EndLogPos.Index]})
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
	inventory *inventory
	segment   *storage.Segment
	sizers    map[uint32]*partitionSizer // sum up the partitions' sizes; nil if this scan does not measure them

	totals segmentStats // the result so far, in bytes of batches only
	limits timeLimits   // how soon the segment must be cleaned, according to its topics' settings

	partition scannedPartition // whose batches are arriving
	lastTopic deadlineInputs   // the last compacted topic that was added to limits
	// The most recent batch, which is not classified yet.
	pendingOffset uint64
	pendingBytes  int64

	// These maps hold, by partition, a batch that begins before the start offset, but may end after it. The first map
	// is for batches that are their partition's last in the segment, and the second one for the others.
	straddlingLast, straddlingInner map[uint32]straddlingBatch
}

// scannedPartition holds what the scan of a segment must know about a partition to tell which batches are removable.
type scannedPartition struct {
	number         uint32
	keepFromOffset uint64          // first offset that the node must keep; keepNothing if the partition was deleted
	erasureMillis  int64           // the time allowed for erasing earlier records
	sizer          *partitionSizer // nil if the scan does not measure the partition's size
	endOffset      uint64          // set only together with sizer
}

// keepNothing serves as the start offset of a deleted partition, so that all its records count as removable.
const keepNothing = math.MaxUint64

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
// where a batch ends, so each batch stays pending until the next one shows whether it is live or removable.
func (t *segmentScan) add(partition uint32, offset uint64, bytes int) {
	switch {
	case t.totals.batches == 0 || partition != t.partition.number:
		t.finishPartition()
		t.beginPartition(partition)
	case offset <= t.partition.keepFromOffset: // the pending batch lies wholly before the start offset
		t.countPendingAsRemovable()
	default:
		t.totals.liveBytes += t.pendingBytes
		if t.pendingOffset < t.partition.keepFromOffset { // its first records may have to be erased; check later
			t.straddlingInner[partition] = t.pendingAsStraddling()
		}
	}
	t.pendingOffset, t.pendingBytes = offset, int64(bytes)
	t.totals.batches++
	if sizer := t.partition.sizer; sizer != nil && offset < t.partition.endOffset {
		sizer.add(offset, uint64(bytes))
	}
}

// countPendingAsRemovable counts the last batch that the scan has received as removable. The segment must then be
// rewritten within the time that the batch's topic allows for erasing deleted records.
func (t *segmentScan) countPendingAsRemovable() {
	t.totals.removableBytes += t.pendingBytes
	t.limits.erasureMillis = shorter(t.limits.erasureMillis, t.partition.erasureMillis)
}

// pendingAsStraddling describes the last batch that the scan has received, for a later check. The batch begins before
// the log start offset and may end after it, so perhaps only a part of it must be erased.
func (t *segmentScan) pendingAsStraddling() straddlingBatch {
	return straddlingBatch{
		straddle:      straddle{logStartOffset: t.partition.keepFromOffset, baseOffset: t.pendingOffset},
		bytes:         t.pendingBytes,
		erasureMillis: t.partition.erasureMillis,
	}
}

// beginPartition is called when the scan of a segment reaches the batches of another partition. It looks up which of
// the partition's records the node must keep, and how soon it must erase the others: within segment.ms.
func (t *segmentScan) beginPartition(number uint32) {
	topics := t.inventory.catalog
	policy, start, exists := topics.PolicyAndLocalStart(number)
	if !exists {
		if formerSegmentMillis, deleted := topics.Deleted(number); deleted {
			start = keepNothing
			policy.SegmentMillis = cmp.Or(formerSegmentMillis, topics.Defaults().SegmentMillis)
		}
	}
	t.partition = scannedPartition{
		number:         number,
		keepFromOffset: start,
		erasureMillis:  t.inventory.clampTimeLimit(policy.SegmentMillis),
		sizer:          t.sizers[number],
	}
	if t.partition.sizer != nil { // this scan also measures the partition's size
		usage, _ := topics.Usage(number) // it is empty after an error
		t.partition.endOffset = usage.End
	}
	t.totals.minSegmentMillis = shorter(t.totals.minSegmentMillis, t.partition.erasureMillis)
	t.noteCompaction(number, &policy)
}

// noteCompaction records whether the scanned segment must be compacted for the sake of a partition, and how soon.
func (t *segmentScan) noteCompaction(partition uint32, policy *catalog.Policy) {
	topic, err := t.inventory.catalog.Compaction().Partition(partition)
	unknown := err != nil // the catalog is still loading
	if unknown || topic.MayCompactUpTo() > t.segment.StartLogPos.Index {
		t.totals.hasCompactedTopics = true
	}
	if !policy.Compact {
		return
	}
	compactedUpTo := t.inventory.ledger.compactedUpTo(topic.ID)
	if compactedUpTo >= t.segment.EndLogPos.Index {
		return
	}
	// The same settings and progress give the same time limits, so compute them only when these change.
	if current := (deadlineInputs{*policy, compactedUpTo}); current != t.lastTopic {
		t.lastTopic = current
		t.inventory.deadlines.addCompactionLimits(&t.limits, t.segment, policy, compactedUpTo)
	}
}

// deadlineInputs holds what determines a topic's compaction deadlines: its settings, and the entry index up to which it
// is compacted. A segment scan remembers the last such value, and skips computing deadlines for a partition with the
// same.
type deadlineInputs struct {
	policy    catalog.Policy
	compacted uint64
}

// finishPartition counts a partition's last batch in the scanned segment as live or removable. That batch is still
// pending, because the index has only base offsets, and no later batch has shown where it ends.
func (t *segmentScan) finishPartition() {
	switch {
	case t.totals.batches == 0: // no partition has begun yet
	case t.partition.keepFromOffset == keepNothing: // the partition was deleted
		t.countPendingAsRemovable()
	case t.pendingOffset < t.partition.keepFromOffset: // it may end before or after the start offset; decide later
		t.straddlingLast[t.partition.number] = t.pendingAsStraddling()
	default:
		t.totals.liveBytes += t.pendingBytes
	}
}

// maxOverhead is the maximum number of bytes that a log entry adds to each of its batches, for headers and padding.
const maxOverhead = 100

// count reads the segment's index, sums up its needed and its removable bytes, and sets the deadlines for cleaning it.
func (t *segmentScan) count(sealed bool) error {
	if err := t.inventory.log.VisitBatchSizes(t.segment.EndLogPos.Index, t.add); err != nil {
		return err
	}
	t.finishPartition()
	// Batches that may straddle their partition's log start offset need a closer look than the index allows.
	t.requireErasure(t.straddlingLast)
	t.requireErasure(t.straddlingInner)
	if err := t.countStraddling(); err != nil {
		return err
	}
	return t.inventory.deadlines.setTimers(t.segment, sealed, t.limits)
}

// requireErasure shortens the time limit for rewriting the segment, so that deleted records are erased from disk in
// time. Each given batch may straddle its partition's log start offset: if it covers offsets 10 to 19 and the log
// starts at 15, records 10 to 14 must be erased. A batch is ignored if an earlier rewrite has already stripped those
// records from it.
func (t *segmentScan) requireErasure(batches map[uint32]straddlingBatch) {
	for _, partition := range slices.Sorted(maps.Keys(batches)) { // in a fixed order, for the simulator
		b := batches[partition]
		if t.limits.erasureMillis != 0 && t.limits.erasureMillis <= b.erasureMillis {
			continue // the limit is short enough already
		}
		if alreadyErased := t.segment.Cleaned && t.inventory.isStripped(partition, &b); !alreadyErased {
			t.limits.erasureMillis = b.erasureMillis
		}
	}
}

// scanSegment counts the live and the removable bytes of a segment, and sets the deadlines for cleaning it.
func (v *inventory) scanSegment(s *storage.Segment, mode scanMode) (segmentStats, error) {
	scan := segmentScan{
		inventory:       v,
		segment:         s,
		straddlingLast:  map[uint32]straddlingBatch{},
		straddlingInner: map[uint32]straddlingBatch{},
	}
	if mode.measureSizes {
		scan.sizers = v.sizes.counts
	}
	err := scan.count(mode.sealed)
	if gone := new(storage.IndexError); !mode.sealed && errors.As(err, &gone) {
		return segmentStats{}, nil // raft has truncated it
	}
	if err != nil {
		fatal := v.logUnlessFatal(err)
		v.deadlines.noteUnreadable(s)
		// Assume that all of the segment is needed, and that compaction must not skip it.
		return segmentStats{liveBytes: s.Bytes, hasCompactedTopics: true}, fatal
	}
	onlyMetadata := scan.totals.liveBytes+scan.totals.removableBytes == 0
	if onlyMetadata && mode.sealed {
		return segmentStats{removableBytes: s.Bytes}, nil // a rewrite drops metadata entries
	}
	if onlyMetadata {
		return segmentStats{liveBytes: s.Bytes}, nil
	}
	const indexBytesPerBatch = 24
	return scaleToFile(scan.totals, s, mode.sealed), v.throttle(scan.totals.batches * indexBytesPerBatch)
}

// scaleToFile turns the live and removable bytes of a segment's batches into estimates for its whole file, which also
// has headers and metadata entries.
func scaleToFile(stats segmentStats, s *storage.Segment, sealed bool) segmentStats {
	batchBytes := stats.liveBytes + stats.removableBytes
	// A rewrite drops the metadata. It takes at least the bytes that the batches and their headers cannot account for.
	var metadataBytes int64
	if sealed && !s.Cleaned {
		metadataBytes = max(0, s.Bytes-batchBytes-int64(stats.batches)*maxOverhead)
	}
	// Divide the rest of the file in the same ratio as the batches. Round the removable bytes down, because the cleaner
	// could otherwise keep rewriting a segment that does not shrink.
	removableShare := float64(stats.removableBytes) / float64(batchBytes)
	stats.removableBytes = metadataBytes + int64(removableShare*float64(s.Bytes-metadataBytes))
	stats.liveBytes = s.Bytes - stats.removableBytes
	return stats
}

// countStraddling counts the batches as live or removable that the segment's index has left undecided. The index has
// only base offsets, so if a partition's last batch begins at 90 and the log start offset is 100, it could be either.
//
// Such batches first count as removable. Only if that makes the segment worth rewriting are their real ends looked up.
func (t *segmentScan) countStraddling() error {
	var undecidedBytes int64
	for _, b := range t.straddlingLast {
		undecidedBytes += b.bytes
	}
	if undecidedBytes == 0 {
		return nil
	}
	t.totals.removableBytes += undecidedBytes
	worthRewriting := t.totals.removableBytes > t.totals.liveBytes/2 || t.inventory.lowOnSpace
	if !worthRewriting {
		return nil
	}
	isUndecided := func(partition uint32) bool { _, ok := t.straddlingLast[partition]; return ok }
	recount := func(partition uint32, endOffset uint64) {
		if b := t.straddlingLast[partition]; endOffset > b.logStartOffset {
			t.totals.removableBytes -= b.bytes
			t.totals.liveBytes += b.bytes
		}
	}
	return t.inventory.log.PartitionEnds(t.segment.StartLogPos.Index, t.segment.EndLogPos.Index, isUndecided, recount)
}

// mayFreeSpace reports whether the sealed segment s should be compacted at once, because the disk is almost full and s
// is likely to shrink. This keeps offset commits working on a full disk.
func (v *inventory) mayFreeSpace(s *storage.Segment) bool {
	scanned := v.sealedStats[indexRangeOf(s)]
	// At least half of s must be live records, rather than metadata. Before each cleaning, the leader appends a
	// snapshot of the metadata. If that snapshot filled a segment and triggered another cleaning, this would never end.
	return v.lowOnSpace && scanned.hasCompactedTopics && scanned.liveBytes > s.Bytes/2
}
