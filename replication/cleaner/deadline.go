package cleaner

import (
	"cmp"
	"math"
	"math/bits"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// Timers make the cleaner erase records within a bounded time, even if that frees little space: see
// docs/internals/deletion-deadlines.md. Their times are milliseconds on the clock of Options.Now.

// timer says when the cleaner should begin some work, and when it must have finished, in milliseconds
// on the clock of Options.Now.
type timer struct {
	running           bool
	beginAt, deadline int64
}

// earliest returns a timer with the earlier due time and the earlier deadline of a and b. It ignores a stopped timer.
func earliest(a, b timer) timer {
	switch {
	case !a.running:
		return b
	case !b.running:
		return a
	}
	return timer{true, min(a.beginAt, b.beginAt), min(a.deadline, b.deadline)}
}

func (t timer) isDue(now int64) bool { return t.running && t.beginAt <= now }

// segmentTimers holds the deadlines by which one segment must be rewritten or compacted.
type segmentTimers struct {
	lastScannedAt  int64            // when the cleaner last scanned the segment
	inspected      storage.Position // where the segment ended when it was last checked for truncated entries
	erasureBlocked bool             // deleted records remain, because their batch would be too large if compressed again
	truncated      bool             // the file still has bytes of entries that Raft has truncated

	erasure timer // for erasing records that readers no longer see
	// askPermission says when to prepare the segment for compaction: to roll it, and to ask the leader for permission
	// to rewrite it. Only this timer's start time is used.
	askPermission timer
	// compaction says when to compact the segment. Topics allow different delays, so there is one timer for each group
	// of topics with similar ones. The key is the group's deadlineClass.
	compaction map[int]timer
}

// earliestCleaning returns the earliest of the segment's timers for erasing and for compacting records.
func (t *segmentTimers) earliestCleaning() timer {
	first := t.erasure
	for _, c := range t.compaction {
		first = earliest(first, c)
	}
	return first
}

// timeLimits holds the time allowed, in milliseconds, for each kind of cleaning that a segment needs. 0 means that this
// kind is not needed.
type timeLimits struct {
	// erasureMillis is the time for erasing deleted records from the file. permissionMillis is the time for sealing the
	// segment and getting the leader's permission to compact it.
	erasureMillis, permissionMillis int64
	compactionMillis                map[int]int64 // the time for compacting it, for each group of topics with similar deadlines
}

// shorter returns the lower of two time limits. A bound of 0 means that there is no limit yet.
func shorter(bound, other int64) int64 { return min(cmp.Or(bound, other), other) }

const (
	// maxBound caps the time allowed for cleaning, in milliseconds. It is over a century, and keeps sums from
	// overflowing.
	maxBound = 1 << 42
	// Topics with similar time limits form a class, whose number is the bit length of the limit in milliseconds. A
	// compaction covers the topics up to a given class. allClasses is the class of maxBound, so it covers all topics.
	allClasses = 43
)

// deadlineClass groups topics by the time allowed for compacting them, in milliseconds. Times in the same class differ
// by less than a factor of two, and lower classes are more urgent.
func deadlineClass(bound int64) int { return bits.Len64(uint64(bound)) }

// deadlines holds the timers that make the cleaner erase and compact records in time. Only Run uses it.
type deadlines struct {
	*workspace
	clockMillis     int64                     // the current time in milliseconds; it changes only in readClock
	prevClockMillis int64                     // the previous value of clock; math.MinInt64 during the first run
	timers          map[uint64]*segmentTimers // by segment; the key is the index before its first entry
	// tombstoneTimer runs while the log has tombstones that may be removed. fullCompaction starts when a compaction
	// skips some topics or segments. When it is due, the cleaner compacts all topics.
	tombstoneTimer, fullCompaction timer
	tombstonesFailed               bool  // the last compaction of all topics could not clean every segment
	abortedTimer                   timer // runs while aborted batches wait to be removed; its deadline is unused
	failedSince                    int64 // the time of the first in a series of failed compactions, or 0
	// lastCompactions says when the last compaction ran, and how far it got. It has one element for each class, which
	// is a group of topics with similar deadlines. It is cleared when topic settings change.
	lastCompactions    [allClasses + 1]coverage
	settingsIndex      uint64 // index of the last change of topic settings
	clockEntryAtMillis int64  // when the leader should next append the time to the log, so that records are seen to age; or 0
}

// coverage records how far a finished compaction went, and when.
type coverage struct {
	maxIndex    uint64 // index of the last entry that took part
	startMillis int64  // the cluster's time when it began, in milliseconds since 1970
}

// readClock reads the clock for the cleaner's deadline timers.
func (d *deadlines) readClock() {
	d.prevClockMillis, d.clockMillis = d.clockMillis, d.o.Now().Milliseconds()
	// d.lastCompactions records past compactions for groups of topics with similar deadlines. New settings can move a
	// topic to another group, so they invalidate it.
	if settings := d.catalog.AppliedSettingsIndex(); settings != d.settingsIndex {
		d.settingsIndex, d.lastCompactions = settings, [allClasses + 1]coverage{}
	}
}

// isFirstRun reports whether this is the cleaner's first run since the node started, so that no previous run has set a
// time.
func (d *deadlines) isFirstRun() bool { return d.prevClockMillis == math.MinInt64 }

// addCompactionBounds works out how soon segment s must be compacted for the sake of one topic, and lowers the time
// limits in b accordingly. The topic has the settings p, and is compacted up to compactedIndex. Only those records
// count that no compaction has seen yet, and that are older than min.compaction.lag.ms.
func (d *deadlines) addCompactionBounds(b *timeLimits, s *storage.Segment, p *catalog.Policy, compactedIndex uint64) {
	bound := d.compactionBound(p)
	class := deadlineClass(bound) // topics with similar time limits are compacted together
	// Find the entries of s that need compaction: those in (seen, last]. d.lastCompactions[class] says up to which
	// entry the class's previous compaction went, and when it ran.
	seen, last := d.lastCompactions[class].maxIndex, s.EndLogPos.Index
	lag := p.MinCompactionLagMillis
	if lag > 0 {
		// Lower seen to what was old enough when the previous compaction ran, and last to what is old enough now.
		seen, last = min(seen, d.catalog.Clock().LastIndexOlderThan(d.lastCompactions[class].startMillis, lag)), min(last, d.olderThan(lag))
	}
	seen = max(seen, compactedIndex, s.StartLogPos.Index)
	// Some records may still be too young. The cleaner learns the time only from the log, so ask the leader to append
	// the time once they are old enough.
	if lag > 0 && d.hasRecordsAfter(s, max(seen, last)) {
		d.requestClockEntry(d.catalog.Clock().WhenEntryReachesAge(max(seen, last)+1, lag))
	}
	if last <= seen {
		return
	}
	if b.compactionMillis == nil {
		b.compactionMillis = map[int]int64{}
	}
	b.compactionMillis[class] = shorter(b.compactionMillis[class], bound)
	// b.permissionMillis is the time limit for rolling the segment and getting permission to compact it: segment.ms, as
	// in Kafka.
	b.permissionMillis = shorter(b.permissionMillis, d.clampTimeLimit(p.SegmentMillis))
}

// hasRecordsAfter reports whether a segment may have records after the entry with this index. After an error, it
// assumes so.
//
// Metadata entries do not count, to avoid an endless loop. While records are too young to be cleaned, the cleaner asks
// the leader to append an entry with the current time. If that entry counted as a young record, it would ask again.
func (d *deadlines) hasRecordsAfter(s *storage.Segment, index uint64) bool {
	if index >= s.EndLogPos.Index {
		return false
	}
	p, err := d.log.PositionAfter(index)
	// Only records take up offsets.
	return err != nil || p.Offset < s.EndLogPos.Offset
}

// requestClockEntry asks the leader to append the current time to the log at unixMillis. The cleaner measures the age
// of records only by such entries, so without them no time would pass in an idle log. The earliest request wins. Past
// times and math.MaxInt64 (never) are ignored.
func (d *deadlines) requestClockEntry(unixMillis int64) {
	if unixMillis > d.now && unixMillis < math.MaxInt64 {
		d.clockEntryAtMillis = shorter(d.clockEntryAtMillis, unixMillis)
	}
}

// timersOf returns the deadlines for cleaning a segment, and creates an empty set if the segment is new.
func (d *deadlines) timersOf(s *storage.Segment) *segmentTimers {
	t := d.timers[s.StartLogPos.Index]
	if t == nil {
		// When a scan finds work, its deadline counts from the scan before, because the work may have been due since
		// then. A new segment has no such scan, so use the cleaner's previous run or the segment's creation, whichever
		// is later. d.clockMillis is the current time, and maxBound only prevents an overflow.
		t = &segmentTimers{lastScannedAt: max(d.prevClockMillis, d.clockMillis-maxBound)}
		if s.Age >= 0 { // otherwise the clock was wrong
			t.lastScannedAt = max(t.lastScannedAt, d.clockMillis-s.Age.Milliseconds())
		}
		d.timers[s.StartLogPos.Index] = t
	}
	return t
}

// noteUnreadable starts a timer for a segment that could not be scanned. It may contain records that must be erased, so
// it is reported as overdue unless it is repaired in time.
func (d *deadlines) noteUnreadable(s *storage.Segment) {
	t := d.timersOf(s)
	// The segment's topics are unknown, so allow the shortest time of any topic, counted from the last scan.
	t.erasure = d.updateTimer(t.erasure, t.lastScannedAt, d.shortestErasureBound())
}

// scansPerBound is how many times, at least, the cleaner scans a segment within the shortest segment.ms of its topics.
const scansPerBound = 8

// isStale reports whether a segment must be scanned again now. Deleted records must be erased within their topic's
// segment.ms, so the cleaner looks for them several times within the shortest segment.ms that the last scan has found.
func (d *deadlines) isStale(s *storage.Segment, lastScan *segmentStats) bool {
	return lastScan.minSegmentMillis > 0 && d.clockMillis-d.timersOf(s).lastScannedAt >= lastScan.minSegmentMillis/scansPerBound
}

// setTimers updates the deadlines of segment s after the cleaner has scanned it. A segment can need three kinds of
// work: erasing deleted records, getting sealed and approved for compaction, and compaction itself.
// b has the time allowed for each kind, or 0 if it is not needed. A new deadline counts from the previous scan, because
// the need may have arisen right after that scan.
func (d *deadlines) setTimers(s *storage.Segment, sealed bool, b timeLimits) error {
	t := d.timersOf(s)
	// Check once whether the file still has bytes of entries that Raft has truncated. They must be erased too.
	if sealed && !s.Cleaned && t.inspected != s.EndLogPos {
		var err error
		if t.truncated, err = d.log.HasTruncatedBytes(s.EndLogPos.Index); err != nil {
			return err
		}
		t.inspected = s.EndLogPos
	}
	if t.truncated && !s.Cleaned { // entries that Raft has truncated may have records of any topic
		b.erasureMillis = shorter(b.erasureMillis, d.shortestErasureBound())
	}
	t.erasure = d.updateTimer(t.erasure, t.lastScannedAt, b.erasureMillis)
	t.askPermission = d.updateTimer(t.askPermission, t.lastScannedAt, b.permissionMillis)
	// Compaction has one timer for each class, which is a group of topics with similar deadlines.
	old := t.compaction
	t.compaction = nil
	for class, bound := range b.compactionMillis {
		if t.compaction == nil {
			t.compaction = map[int]timer{}
		}
		t.compaction[class] = d.updateTimer(old[class], t.lastScannedAt, bound)
	}
	t.lastScannedAt = d.clockMillis
	return nil
}

// updateTimer returns a timer for work that must be finished within allowedMillis of startTime. The work should begin
// halfway through that period. If t is already running, its times are never postponed. If allowedMillis is 0, there is
// no work, and the result is a stopped timer.
func (d *deadlines) updateTimer(t timer, startTime, allowedMillis int64) timer {
	if allowedMillis == 0 {
		return timer{}
	}
	// Just after the node has started, startTime can be long ago. Move it forward, so that half of the period remains.
	if d.isFirstRun() {
		startTime = max(startTime, d.clockMillis-allowedMillis/2)
	}
	return earliest(t, timer{true, startTime + allowedMillis/2, startTime + allowedMillis})
}

// mergeTimers combines the cleaning deadlines of segments that were rewritten as one. The deadline for erasing deleted
// records is dropped, unless the rewrite had to leave some of them (recordsRemain).
func (d *deadlines) mergeTimers(old []segment, recordsRemain bool) {
	merged := &segmentTimers{lastScannedAt: d.clockMillis, erasureBlocked: recordsRemain, compaction: map[int]timer{}}
	for i := range old {
		t := d.timers[old[i].StartLogPos.Index]
		if t == nil {
			continue
		}
		delete(d.timers, old[i].StartLogPos.Index)
		if recordsRemain && t.erasure.running {
			// Keep the deadline, but set no time for the next attempt (MaxInt64). The segment's next scan does that.
			merged.erasure = earliest(merged.erasure, timer{true, math.MaxInt64, t.erasure.deadline})
		}
		for class, running := range t.compaction {
			merged.compaction[class] = earliest(merged.compaction[class], running)
		}
	}
	d.timers[old[0].StartLogPos.Index] = merged
}

// selectiveSegments is a size, in full segments. When one topic is due for compaction, and the segments with compacted
// topics are no larger than this in total, the cleaner compacts all topics together. Otherwise it saves work by leaving
// out the topics with longer deadlines.
const selectiveSegments = 16

// dueClass decides which topics must be compacted now to meet their deadlines. Each topic has a class number, which
// grows with the time allowed for compacting it. A result of n means "compact all topics of class n or lower", and 0
// means that nothing is due. The argument due is a lower bound for the result.
func (d *deadlines) dueClass(segments []segment, due int) int {
	if d.fullCompaction.isDue(d.clockMillis) {
		return allClasses
	}
	// Find the highest class that waits for compaction (highest), and the highest one that cannot wait any longer
	// (due).
	highest, size := due, int64(0)
	for i := range segments {
		s := &segments[i]
		if s.hasCompactedTopics {
			size += s.Bytes
		}
		if t := d.timers[s.StartLogPos.Index]; t != nil {
			for class, running := range t.compaction {
				highest = max(highest, class)
				if running.isDue(d.clockMillis) {
					due = max(due, class)
				}
			}
		}
	}
	// Include all topics if that costs little more. That is so if there is little data, or if no other topic has work
	// left: no higher class waits, no topic has fallen behind the rest, and the last compaction did not fail.
	noOthers := due == highest && len(d.ledger.lagging) == 0 && d.failedSince == 0
	if due > 0 && (noOthers || size <= selectiveSegments*d.o.SegmentBytes) {
		return allClasses
	}
	return due
}

// noteFinished stops the timers that were waiting for these segments to be compacted. If the compaction has skipped
// topics or segments, it schedules another one (d.fullCompaction).
//
// Topics are grouped into classes by how soon they must be compacted, and each segment has one timer per class. The
// compaction has handled the classes from 0 to done.maxDeadlineClass. The result has the earliest stopped timer of each
// class.
func (d *deadlines) noteFinished(done *compaction, segments []segment) (stopped [allClasses + 1]timer) {
	if done.maxDeadlineClass == allClasses {
		// All topics took part, so the removable tombstones are gone, unless a segment could not be cleaned.
		d.tombstonesFailed = done.firstFailedIndex != none
		if d.tombstonesFailed {
			d.tombstoneTimer.beginAt = math.MaxInt64 // the deadline stays, and watchTombstones sets the next attempt
		} else {
			d.tombstoneTimer = timer{}
		}
	}
	if done.onlyTombstones {
		return stopped
	}
	if done.settingsIndex == d.settingsIndex { // otherwise topics may have changed their classes during the compaction
		for class := range done.maxDeadlineClass + 1 {
			d.lastCompactions[class] = coverage{done.maxIndex, done.now}
		}
	}
	// unfinished is the timer for another compaction, should one be needed. After a failure, that compaction inherits
	// the earliest deadline of all the timers stopped here, which first collects.
	unfinished := d.updateTimer(d.fullCompaction, d.clockMillis, d.defaultCompactionBound())
	first := unfinished
	for i := range segments {
		if t := d.timers[segments[i].StartLogPos.Index]; t != nil {
			for class, running := range t.compaction {
				if class <= done.maxDeadlineClass {
					stopped[class], first = earliest(stopped[class], running), earliest(first, running)
					delete(t.compaction, class)
				}
			}
		}
	}
	switch {
	case done.firstFailedIndex != none:
		// A segment could not be cleaned. Back off by waiting as long as the failures have lasted, but at least half of
		// Options.MinBound. The deadline stays.
		d.failedSince = cmp.Or(d.failedSince, d.clockMillis)
		d.fullCompaction = timer{true, d.clockMillis + max(d.clockMillis-d.failedSince, d.clampTimeLimit(0)/2), first.deadline}
	case done.maxDeadlineClass < allClasses:
		// The skipped topics must follow eventually. The node can report only a few lagging topics separately, and any
		// more would delay the removal of tombstones in all topics.
		d.fullCompaction = unfinished
	default:
		d.fullCompaction, d.failedSince = timer{}, 0
	}
	return stopped
}
