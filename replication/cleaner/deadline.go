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

// never is a time that no clock reaches.
const never = math.MaxInt64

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
	return timer{running: true, beginAt: min(a.beginAt, b.beginAt), deadline: min(a.deadline, b.deadline)}
}

func (t timer) isDue(now int64) bool { return t.running && t.beginAt <= now }

// segmentTimers holds the deadlines by which one segment must be rewritten or compacted.
type segmentTimers struct {
	lastScannedAt       int64            // when the cleaner last scanned the segment
	truncationCheckedAt storage.Position // where the segment ended when it was last checked for truncated entries
	erasureBlocked      bool             // deleted records remain: their batch would be too large if recompressed
	hasTruncatedBytes   bool             // the file still has bytes of entries that Raft has truncated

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
	erasureMillis    int64         // for erasing deleted records from the file
	permissionMillis int64         // for rolling the segment, and getting the leader's permission to compact it
	compactionMillis map[int]int64 // for compacting it, by deadlineClass: a group of topics with similar limits
}

// shorter returns the lower of two time limits. If current is 0, there is no limit yet, and the result is other.
func shorter(current, other int64) int64 { return min(cmp.Or(current, other), other) }

const (
	// maxTimeLimit caps the time allowed for cleaning, in milliseconds. It is over a century, and keeps sums from
	// overflowing.
	maxTimeLimit = 1 << 42
	// Topics with similar time limits form a class, whose number is the bit length of the limit in milliseconds. A
	// compaction covers the topics up to a given class. allClasses is the class of maxTimeLimit, so it covers all
	// topics.
	allClasses = 43
)

// deadlineClass groups topics by the time allowed for compacting them, in milliseconds. Times in the same class differ
// by less than a factor of two, and lower classes are more urgent.
func deadlineClass(allowedMillis int64) int { return bits.Len64(uint64(allowedMillis)) }

// deadlines holds the timers that make the cleaner erase and compact records in time. Only Run uses it.
type deadlines struct {
	*workspace
	clockMillis     int64 // the current time; it changes only in readClock
	prevClockMillis int64 // its previous value; math.MinInt64 during the first run

	timers         map[uint64]*segmentTimers // by segment; the key is the index before its first entry
	tombstoneTimer timer                     // runs while the log has tombstones that may be removed
	abortedTimer   timer                     // runs while aborted batches wait to be removed; its deadline is unused
	fullCompaction timer                     // for compacting everything, after topics or segments were skipped

	tombstonesFailed bool  // the last compaction of all topics could not clean every segment
	failedSince      int64 // the time of the first in a series of failed compactions, or 0

	// Topics with similar deadlines form a class, and are compacted together. lastCompactions says when each class was
	// last compacted, and how far. It is cleared when topic settings change.
	lastCompactions [allClasses + 1]coverage
	settingsIndex   uint64 // index of the last change of topic settings

	// The cleaner measures the age of records by entries in which the leader has recorded the time.
	// clockEntryAtMillis says when it needs the next one, or is 0.
	clockEntryAtMillis int64
}

// lastCompactionFailed reports whether a compaction could not clean a segment, and no compaction of all topics has
// succeeded since.
func (d *deadlines) lastCompactionFailed() bool { return d.failedSince != 0 }

// coverage records how far a finished compaction went, and when.
type coverage struct {
	maxIndex    uint64 // index of the last entry that took part
	startMillis int64  // the cluster's time when it began, in milliseconds since 1970
}

// readClock reads the clock for the cleaner's deadline timers.
func (d *deadlines) readClock() {
	d.prevClockMillis, d.clockMillis = d.clockMillis, d.opts.Now().Milliseconds()
	// d.lastCompactions records past compactions for groups of topics with similar deadlines. New settings can move a
	// topic to another group, so they invalidate it.
	if settings := d.catalog.AppliedSettingsIndex(); settings != d.settingsIndex {
		d.settingsIndex = settings
		clear(d.lastCompactions[:])
	}
}

// isFirstRun reports whether this is the cleaner's first run since the node started, so that no previous run has set a
// time.
func (d *deadlines) isFirstRun() bool { return d.prevClockMillis == math.MinInt64 }

// addCompactionLimits shortens the time limits of segment s if it may have records of a topic that wait for compaction.
// The topic has the settings p, and is compacted up to entry compactedUpTo.
func (d *deadlines) addCompactionLimits(
	limits *timeLimits, s *storage.Segment, p *catalog.Policy, compactedUpTo uint64,
) {
	allowedMillis := d.compactionTimeLimit(p)
	class := deadlineClass(allowedMillis) // topics with similar time limits are compacted together
	minLagMillis := p.MinCompactionLagMillis
	// The waiting entries are those in (doneUpTo, oldEnoughUpTo].
	doneUpTo := max(d.coveredUpTo(d.lastCompactions[class], minLagMillis), compactedUpTo, s.StartLogPos.Index)
	oldEnoughUpTo := s.EndLogPos.Index
	if minLagMillis > 0 {
		oldEnoughUpTo = min(oldEnoughUpTo, d.olderThan(minLagMillis))
		d.wakeWhenOldEnough(s, max(doneUpTo, oldEnoughUpTo), minLagMillis)
	}
	if oldEnoughUpTo <= doneUpTo {
		return
	}
	if limits.compactionMillis == nil {
		limits.compactionMillis = map[int]int64{}
	}
	limits.compactionMillis[class] = shorter(limits.compactionMillis[class], allowedMillis)
	// Within segment.ms, the segment must be rolled, and the leader must permit compacting it.
	limits.permissionMillis = shorter(limits.permissionMillis, d.clampTimeLimit(p.SegmentMillis))
}

// coveredUpTo returns the entry index up to which a past compaction has handled the topics with this
// min.compaction.lag.ms. It had to leave out the entries that were too young when it began.
func (d *deadlines) coveredUpTo(past coverage, minLagMillis int64) uint64 {
	if minLagMillis <= 0 {
		return past.maxIndex
	}
	return min(past.maxIndex, d.catalog.Clock().LastIndexOlderThan(past.startMillis, minLagMillis))
}

// wakeWhenOldEnough makes the cleaner notice when the records of s after entry index begin to reach an age. The cleaner
// learns the time only from the log, so it asks the leader to append the time at that moment.
func (d *deadlines) wakeWhenOldEnough(s *storage.Segment, index uint64, ageMillis int64) {
	if d.hasRecordsAfter(s, index) {
		d.requestClockEntry(d.catalog.Clock().WhenEntryReachesAge(index+1, ageMillis))
	}
}

// hasRecordsAfter reports whether a segment may have records after the entry with this index. After an error, it
// assumes so.
//
// Entries without records do not count. For each entry that counts, the caller has the leader append a timestamp once
// the entry is old enough to clean. If timestamps counted too, each would cause another, and an idle log would grow
// forever.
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
// times are ignored.
func (d *deadlines) requestClockEntry(unixMillis int64) {
	if unixMillis > d.now && unixMillis != never {
		d.clockEntryAtMillis = shorter(d.clockEntryAtMillis, unixMillis)
	}
}

// timersOf returns the deadlines for cleaning a segment, and creates an empty set if the segment is new.
func (d *deadlines) timersOf(s *storage.Segment) *segmentTimers {
	if t := d.timers[s.StartLogPos.Index]; t != nil {
		return t
	}
	// Deadlines count from a segment's previous scan. A new segment has had none, so use the cleaner's previous run or
	// the segment's creation, whichever is later.
	previousRun := max(d.prevClockMillis, d.clockMillis-maxTimeLimit) // clamped to prevent an overflow
	t := &segmentTimers{lastScannedAt: previousRun}
	if s.Age >= 0 { // otherwise the clock was wrong
		createdAt := d.clockMillis - s.Age.Milliseconds()
		t.lastScannedAt = max(previousRun, createdAt)
	}
	d.timers[s.StartLogPos.Index] = t
	return t
}

// noteUnreadable starts a timer for a segment that could not be scanned. It may contain records that must be erased, so
// it is reported as overdue unless it is repaired in time.
func (d *deadlines) noteUnreadable(s *storage.Segment) {
	t := d.timersOf(s)
	// The segment's topics are unknown, so allow the shortest time of any topic, counted from the last scan.
	t.erasure = d.updateTimer(t.erasure, t.lastScannedAt, d.shortestErasureTimeLimit())
}

// scansPerTimeLimit is how many times, at least, the cleaner scans a segment within the shortest segment.ms of its
// topics.
const scansPerTimeLimit = 8

// isStale reports whether a segment must be scanned again now. Deleted records must be erased within their topic's
// segment.ms, so the cleaner looks for them several times within the shortest segment.ms that the last scan has found.
func (d *deadlines) isStale(s *storage.Segment, lastScan *segmentStats) bool {
	scanInterval := lastScan.minSegmentMillis / scansPerTimeLimit
	return lastScan.minSegmentMillis > 0 && d.clockMillis-d.timersOf(s).lastScannedAt >= scanInterval
}

// setTimers updates the deadlines of segment s after a scan has found out which cleaning it needs, and within which
// time limits. A new deadline counts from the previous scan, because the need may have arisen right after that scan.
func (d *deadlines) setTimers(s *storage.Segment, sealed bool, limits timeLimits) error {
	t := d.timersOf(s)
	// Check once whether the file still has bytes of entries that Raft has truncated. They must be erased too.
	if sealed && !s.Cleaned && t.truncationCheckedAt != s.EndLogPos {
		var err error
		if t.hasTruncatedBytes, err = d.log.HasTruncatedBytes(s.EndLogPos.Index); err != nil {
			return err
		}
		t.truncationCheckedAt = s.EndLogPos
	}
	if t.hasTruncatedBytes && !s.Cleaned { // these entries may have records of any topic
		limits.erasureMillis = shorter(limits.erasureMillis, d.shortestErasureTimeLimit())
	}
	t.erasure = d.updateTimer(t.erasure, t.lastScannedAt, limits.erasureMillis)
	t.askPermission = d.updateTimer(t.askPermission, t.lastScannedAt, limits.permissionMillis)
	// Compaction has one timer for each class, which is a group of topics with similar deadlines.
	old := t.compaction
	t.compaction = nil
	for class, allowedMillis := range limits.compactionMillis {
		if t.compaction == nil {
			t.compaction = map[int]timer{}
		}
		t.compaction[class] = d.updateTimer(old[class], t.lastScannedAt, allowedMillis)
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
	return earliest(t, timer{running: true, beginAt: startTime + allowedMillis/2, deadline: startTime + allowedMillis})
}

// scheduleSkippedRecords sets the deadline for compacting the records of a topic that a compaction has just skipped.
// Unless the topic has a deadline already, that is allowedMillis from now, or that of oldTimer if it is earlier.
func (d *deadlines) scheduleSkippedRecords(topic *laggingTopic, oldTimer timer, allowedMillis int64) {
	tooYoung := topic.reason == minLag
	if topic.timedWorkIsDone() || tooYoung {
		topic.timer = timer{}
	}
	// If it was merely too early for the records, the timers of their segments keep the deadline.
	tooEarly := tooYoung || topic.reason == notDue
	if !topic.timer.running && !tooEarly {
		topic.timer = d.updateTimer(oldTimer, d.clockMillis, allowedMillis)
		topic.timerCoversUpTo = topic.attemptedUpTo
	}
	if topic.reason.needsRetry() { // schedule the next attempt, but keep the deadline
		topic.timer.beginAt = d.clockMillis + allowedMillis/2
	}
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
			// Keep the deadline. The segment's next scan sets the time for another attempt.
			retry := timer{running: true, beginAt: never, deadline: t.erasure.deadline}
			merged.erasure = earliest(merged.erasure, retry)
		}
		for class, running := range t.compaction {
			merged.compaction[class] = earliest(merged.compaction[class], running)
		}
	}
	d.timers[old[0].StartLogPos.Index] = merged
}

// compactAllUpToSegments is a size, in full segments. When one topic is due for compaction, and the segments with
// compacted topics are no larger than this in total, the cleaner compacts all topics together. Otherwise it saves work
// by leaving out the topics with longer deadlines.
const compactAllUpToSegments = 16

// dueClass decides which topics must be compacted now to meet their deadlines. Each topic has a class number, which
// grows with the time allowed for compacting it. A result of n means "compact all topics of class n or lower", and 0
// means that nothing is due. The result is at least minClass.
func (d *deadlines) dueClass(segments []segment, minClass int) int {
	if d.fullCompaction.isDue(d.clockMillis) {
		return allClasses
	}
	highestWaiting, highestDue := minClass, minClass
	var compactableBytes int64
	for i := range segments {
		s := &segments[i]
		if s.hasCompactedTopics {
			compactableBytes += s.Bytes
		}
		if t := d.timers[s.StartLogPos.Index]; t != nil {
			for class, classTimer := range t.compaction {
				highestWaiting = max(highestWaiting, class)
				if classTimer.isDue(d.clockMillis) {
					highestDue = max(highestDue, class)
				}
			}
		}
	}
	// Include all topics if that costs little more.
	othersHaveNoWork := highestDue == highestWaiting && len(d.ledger.lagging) == 0 && !d.lastCompactionFailed()
	littleData := compactableBytes <= compactAllUpToSegments*d.opts.SegmentBytes
	if highestDue > 0 && (othersHaveNoWork || littleData) {
		return allClasses
	}
	return highestDue
}

// classTimers has one timer for each deadlineClass, which is a group of topics with similar deadlines for compaction.
type classTimers [allClasses + 1]timer

// noteFinished stops the timers that were waiting for a compaction of these segments, and schedules another compaction
// if this one has skipped something. It returns the earliest stopped timer for each class of topics with similar
// deadlines.
func (d *deadlines) noteFinished(done *compaction, segments []segment) classTimers {
	if done.maxDeadlineClass == allClasses {
		// All topics took part, so the removable tombstones are gone, unless a segment could not be cleaned.
		d.tombstonesFailed = done.hasFailedSegment()
		if d.tombstonesFailed {
			d.tombstoneTimer.beginAt = never // the deadline stays, and watchTombstones sets the next attempt
		} else {
			d.tombstoneTimer = timer{}
		}
	}
	if done.onlyTombstones {
		return classTimers{}
	}
	if done.settingsIndex == d.settingsIndex { // otherwise topics may have changed their classes during the compaction
		for class := range done.maxDeadlineClass + 1 {
			d.lastCompactions[class] = coverage{done.maxIndex, done.now}
		}
	}
	stopped := d.stopCompactionTimers(segments, done.maxDeadlineClass)
	d.scheduleFollowUp(done, stopped[:])
	return stopped
}

// stopCompactionTimers stops the timers of segments that have been compacted. A segment has one timer for each class of
// topics with similar deadlines, and only those up to maxClass stop. The result has the earliest one of each class.
func (d *deadlines) stopCompactionTimers(segments []segment, maxClass int) (stopped classTimers) {
	for i := range segments {
		t := d.timers[segments[i].StartLogPos.Index]
		if t == nil {
			continue
		}
		for class, classTimer := range t.compaction {
			if class <= maxClass {
				stopped[class] = earliest(stopped[class], classTimer)
				delete(t.compaction, class)
			}
		}
	}
	return stopped
}

// scheduleFollowUp schedules a compaction of all topics if the one that is done has skipped segments or topics, and
// otherwise cancels it. oldTimers hold the deadlines that the finished compaction was meant to meet.
func (d *deadlines) scheduleFollowUp(done *compaction, oldTimers []timer) {
	next := d.updateTimer(d.fullCompaction, d.clockMillis, d.defaultCompactionTimeLimit())
	switch {
	case done.hasFailedSegment():
		// The old deadlines still apply. Back off by waiting as long as the failures have lasted.
		for _, t := range oldTimers {
			next = earliest(next, t)
		}
		d.failedSince = cmp.Or(d.failedSince, d.clockMillis)
		minBackoff := d.clampTimeLimit(0) / 2 // half of the shortest possible time limit
		next.beginAt = d.clockMillis + max(d.clockMillis-d.failedSince, minBackoff)
		d.fullCompaction = next
	case done.maxDeadlineClass < allClasses:
		// Less urgent topics were skipped, and must follow eventually. The node can report only a few lagging topics to
		// the leader separately, and any more would delay the removal of tombstones in all topics.
		d.fullCompaction = next
	default:
		d.fullCompaction = timer{}
		d.failedSince = 0
	}
}
