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

// timer says when the cleaner should begin some work (due), and when it must have finished (deadline), in milliseconds
// on the clock of Options.Now.
type timer struct {
	running       bool
	due, deadline int64
}

// earliest returns a timer with the earlier due time and the earlier deadline of a and b. It ignores a stopped timer.
func earliest(a, b timer) timer {
	switch {
	case !a.running:
		return b
	case !b.running:
		return a
	}
	return timer{true, min(a.due, b.due), min(a.deadline, b.deadline)}
}

func (t timer) isDue(now int64) bool { return t.running && t.due <= now }

// segmentTimers holds the deadlines by which one segment must be rewritten or compacted.
type segmentTimers struct {
	lastScannedAt int64            // when the cleaner last scanned the segment
	inspected     storage.Position // where the segment ended when it was last checked for truncated entries
	stuck         bool             // deleted records remain, because their batch would be too large if compressed again
	truncated     bool             // the file still has bytes of entries that Raft has truncated

	erasure    timer         // for erasing records that readers no longer see
	release    timer         // for sealing the segment and getting permission to compact it; its deadline is unused
	compaction map[int]timer // for compacting it; one for each group of topics with similar deadlines (deadlineClass)
}

// pending returns the earliest of the segment's timers for erasing and for compacting records.
func (t *segmentTimers) pending() timer {
	first := t.erasure
	for _, c := range t.compaction {
		first = earliest(first, c)
	}
	return first
}

// bounds holds the time allowed, in milliseconds, for each kind of cleaning that a segment needs: erasing removed
// records, making it available to compaction, and compacting it. 0 means that this kind is not needed.
type bounds struct {
	erasure, release int64
	compaction       map[int]int64 // by deadlineClass
}

// shorter returns the lower of two time limits. A bound of 0 means that there is no limit yet.
func shorter(bound, other int64) int64 { return min(cmp.Or(bound, other), other) }

const (
	// maxBound caps the time allowed for cleaning, in milliseconds. It is over a century, and keeps sums from
	// overflowing.
	maxBound = 1 << 42
	// allClasses selects all topics for a compaction. A topic's class is the bit length of its allowed time, so this is
	// the class of maxBound.
	allClasses = 43
)

// deadlineClass groups topics by the time allowed for compacting them, in milliseconds. Times in the same class differ
// by less than a factor of two, and lower classes are more urgent.
func deadlineClass(bound int64) int { return bits.Len64(uint64(bound)) }

// deadlines holds the timers that make the cleaner erase and compact records in time. Only Run uses it.
type deadlines struct {
	*workspace
	clock    int64                     // the current time in milliseconds; it changes only in tick
	previous int64                     // the previous value of clock; math.MinInt64 during the first run
	timers   map[uint64]*segmentTimers // by segment; the key is the index before its first entry
	// The first timer runs while removable tombstones exist. The second one schedules a compaction of all topics after
	// a compaction has skipped some topics or segments.
	tombstones, fullCompaction timer
	tombstonesFailed           bool  // the last compaction of all topics could not clean every segment
	abortedTimer               timer // runs while aborted batches wait to be removed; its deadline is unused
	failedSince                int64 // the time of the first in a series of failed compactions, or 0
	// covered describes the last compaction of each group of topics with similar deadlines (deadlineClass). It is
	// cleared when topic settings change.
	covered  [allClasses + 1]coverage
	settings uint64 // index of the last change of topic settings
	wake     int64  // when the leader should next record the time in the log, or 0: see Needs.Wake
}

// coverage records how far a finished compaction went, and when.
type coverage struct {
	limit uint64 // index of the last entry that took part
	now   int64  // the cluster's time when it began, in milliseconds since 1970
}

// tick reads the clock for the cleaner's deadline timers.
func (d *deadlines) tick() {
	d.previous, d.clock = d.clock, d.o.Now().Milliseconds()
	// d.covered records past compactions for groups of topics with similar deadlines. New settings can move a topic to
	// another group, so they invalidate it.
	if settings := d.catalog.AppliedSettings(); settings != d.settings {
		d.settings, d.covered = settings, [allClasses + 1]coverage{}
	}
}

// starting reports whether this is the cleaner's first run since the node started, so that no previous run has set a
// time.
func (d *deadlines) starting() bool { return d.previous == math.MinInt64 }

// addCompactionBounds works out how soon segment s must be compacted for the sake of one topic, and lowers the time
// limits in b accordingly. The topic has the settings p, and is compacted up to compactedIndex. Only those records
// count that no compaction has seen yet, and that are older than min.compaction.lag.ms.
func (d *deadlines) addCompactionBounds(b *bounds, s *storage.Segment, p *catalog.Policy, compactedIndex uint64) {
	bound := d.compactionBound(p)
	class := deadlineClass(bound) // topics with similar time limits are compacted together
	// The entries in (seen, last] need compaction.
	seen, last := d.covered[class].limit, s.Last.Index
	lag := p.MinCompactionLagMillis
	if lag > 0 {
		// The previous compaction skipped the records that were too young then, and the next one will do the same.
		seen, last = min(seen, d.catalog.Clock().OlderThan(d.covered[class].now, lag)), min(last, d.olderThan(lag))
	}
	seen = max(seen, compactedIndex, s.Before.Index)
	// If some records are still too young, ask the leader to record the time in the log when they will be old enough.
	if lag > 0 && d.hasRecordsAfter(s, max(seen, last)) {
		d.wakeAt(d.catalog.Clock().OldAt(max(seen, last)+1, lag))
	}
	if last <= seen {
		return
	}
	if b.compaction == nil {
		b.compaction = map[int]int64{}
	}
	b.compaction[class] = shorter(b.compaction[class], bound)
	b.release = shorter(b.release, d.bound(p.SegmentMillis)) // as in Kafka, the segment must also roll within segment.ms
}

// hasRecordsAfter reports whether a segment may have records after the entry with this index. After an error, it
// assumes so.
//
// Metadata entries do not count. While young records exist, the cleaner asks the leader to append the time to the log.
// If that entry counted as a young record, the requests would never end.
func (d *deadlines) hasRecordsAfter(s *storage.Segment, index uint64) bool {
	if index >= s.Last.Index {
		return false
	}
	p, err := d.log.PositionAfter(index)
	return err != nil || p.Offset < s.Last.Offset
}

// wakeAt asks the leader to append the current time to the log at unixMillis. The cleaner measures the age of records
// only by such entries, so without them no time would pass in an idle log. The earliest request wins. Past times and
// math.MaxInt64 (never) are ignored.
func (d *deadlines) wakeAt(unixMillis int64) {
	if unixMillis > d.now && unixMillis < math.MaxInt64 {
		d.wake = shorter(d.wake, unixMillis)
	}
}

// timersOf returns the cleaning timers of a segment, and creates them if the segment is new.
func (d *deadlines) timersOf(s *storage.Segment) *segmentTimers {
	t := d.timers[s.Before.Index]
	if t == nil {
		// Deadlines count from the last scan, which a new segment does not have. Use the cleaner's previous run or the
		// segment's creation, whichever is later. maxBound only prevents an overflow.
		t = &segmentTimers{lastScannedAt: max(d.previous, d.clock-maxBound)}
		if s.Age >= 0 { // otherwise the clock was wrong
			t.lastScannedAt = max(t.lastScannedAt, d.clock-s.Age.Milliseconds())
		}
		d.timers[s.Before.Index] = t
	}
	return t
}

// noteUnreadable starts a timer for a segment that could not be scanned. It may contain records that must be erased, so
// it is reported as overdue unless it is repaired in time.
func (d *deadlines) noteUnreadable(s *storage.Segment) {
	t := d.timersOf(s)
	t.erasure = d.updateTimer(t.erasure, t.lastScannedAt, d.shortestErasureBound())
}

// scansPerBound is how many times, at least, the cleaner scans a segment within the shortest segment.ms of its topics.
const scansPerBound = 8

// isStale reports whether a segment must be scanned again now. Deleted records must be erased within their topic's
// segment.ms, so the cleaner looks for them several times within the shortest segment.ms that the last scan has found.
func (d *deadlines) isStale(s *storage.Segment, lastScan *content) bool {
	return lastScan.minSegmentMillis > 0 && d.clock-d.timersOf(s).lastScannedAt >= lastScan.minSegmentMillis/scansPerBound
}

// setTimers updates a segment's deadlines after a scan. b holds the time allowed for each kind of cleaning, or 0 if the
// segment does not need it, which stops that timer. New deadlines count from the previous scan, because the need may
// have arisen right after it.
func (d *deadlines) setTimers(s *storage.Segment, sealed bool, b bounds) error {
	t := d.timersOf(s)
	// Check once whether the file still has bytes of entries that Raft has truncated. They must be erased too.
	if sealed && !s.Cleaned && t.inspected != s.Last {
		var err error
		if t.truncated, err = d.log.HasTruncated(s.Last.Index); err != nil {
			return err
		}
		t.inspected = s.Last
	}
	if t.truncated && !s.Cleaned { // entries that Raft has truncated may have records of any topic
		b.erasure = shorter(b.erasure, d.shortestErasureBound())
	}
	t.erasure = d.updateTimer(t.erasure, t.lastScannedAt, b.erasure)
	t.release = d.updateTimer(t.release, t.lastScannedAt, b.release)
	old := t.compaction
	t.compaction = nil
	for class, bound := range b.compaction {
		if t.compaction == nil {
			t.compaction = map[int]timer{}
		}
		t.compaction[class] = d.updateTimer(old[class], t.lastScannedAt, bound)
	}
	t.lastScannedAt = d.clock
	return nil
}

// updateTimer returns a timer for work that must be finished within allowedMillis of startTime. The work should begin
// halfway through that period. If t is already running, its times are never postponed. If allowedMillis is 0, there is
// no work, and the result is a stopped timer.
func (d *deadlines) updateTimer(t timer, startTime, allowedMillis int64) timer {
	if allowedMillis == 0 {
		return timer{}
	}
	// Just after the node has started, startTime can be long ago. The work may then be due at once, but not overdue.
	if d.starting() {
		startTime = max(startTime, d.clock-allowedMillis/2)
	}
	return earliest(t, timer{true, startTime + allowedMillis/2, startTime + allowedMillis})
}

// mergeTimers combines the cleaning deadlines of segments that were rewritten as one. The deadline for erasing deleted
// records is dropped, unless the rewrite had to leave some of them (recordsRemain).
func (d *deadlines) mergeTimers(old []segment, recordsRemain bool) {
	merged := &segmentTimers{lastScannedAt: d.clock, stuck: recordsRemain, compaction: map[int]timer{}}
	for i := range old {
		t := d.timers[old[i].Before.Index]
		if t == nil {
			continue
		}
		delete(d.timers, old[i].Before.Index)
		if recordsRemain && t.erasure.running { // keep the deadline; the next scan schedules the next attempt
			merged.erasure = earliest(merged.erasure, timer{true, math.MaxInt64, t.erasure.deadline})
		}
		for class, running := range t.compaction {
			merged.compaction[class] = earliest(merged.compaction[class], running)
		}
	}
	d.timers[old[0].Before.Index] = merged
}

// selectiveSegments decides which topics are compacted when one topic's deadline is near. Up to this many full segments
// of data, all topics are compacted together. With more data, topics with longer deadlines are left out to save work.
const selectiveSegments = 16

// dueClass returns which topics must be compacted now to meet their deadlines. Topics are grouped into classes by their
// allowed time, with the most urgent in the lowest class. The result is the highest class to include, or 0 for none.
// The second argument is the class that the caller already knows to be due, or 0.
func (d *deadlines) dueClass(segments []segment, due int) int {
	if d.fullCompaction.isDue(d.clock) {
		return allClasses
	}
	highest, size := due, int64(0)
	for i := range segments {
		s := &segments[i]
		if s.hasCompactedTopics {
			size += s.Bytes
		}
		if t := d.timers[s.Before.Index]; t != nil {
			for class, running := range t.compaction {
				highest = max(highest, class)
				if running.isDue(d.clock) {
					due = max(due, class)
				}
			}
		}
	}
	// Include all topics if that costs little more: no others are waiting, or there is little data.
	noOthers := due == highest && len(d.ledger.lagging) == 0 && d.failedSince == 0
	if due > 0 && (noOthers || size <= selectiveSegments*d.o.SegmentBytes) {
		return allClasses
	}
	return due
}

// noteFinished stops the deadline timers that a compaction of these segments has satisfied. If it has skipped topics or
// segments, noteFinished schedules another compaction. Timers are kept by class, which is a group of topics with
// similar deadlines. The result has the earliest stopped timer of each class.
func (d *deadlines) noteFinished(done *compaction, segments []segment) (stopped [allClasses + 1]timer) {
	if done.class == allClasses {
		d.tombstonesFailed = done.failedAt != none
		if d.tombstonesFailed {
			d.tombstones.due = math.MaxInt64 // the deadline stays, and watchTombstones sets the next attempt
		} else {
			d.tombstones = timer{}
		}
	}
	if done.onlyTombstones {
		return stopped
	}
	if done.settings == d.settings { // otherwise topics may have changed their classes during the compaction
		for class := range done.class + 1 {
			d.covered[class] = coverage{done.limit, done.now}
		}
	}
	unfinished := d.updateTimer(d.fullCompaction, d.clock, d.defaultCompactionBound())
	first := unfinished
	for i := range segments {
		if t := d.timers[segments[i].Before.Index]; t != nil {
			for class, running := range t.compaction {
				if class <= done.class {
					stopped[class], first = earliest(stopped[class], running), earliest(first, running)
					delete(t.compaction, class)
				}
			}
		}
	}
	switch {
	case done.failedAt != none:
		// A segment could not be cleaned. Back off by waiting as long as the failures have lasted, but at least half of
		// Options.MinBound. The deadline stays.
		d.failedSince = cmp.Or(d.failedSince, d.clock)
		d.fullCompaction = timer{true, d.clock + max(d.clock-d.failedSince, d.bound(0)/2), first.deadline}
	case done.class < allClasses:
		// The skipped topics must follow eventually. The node can report only a few lagging topics separately, and any
		// more would delay the removal of tombstones in all topics.
		d.fullCompaction = unfinished
	default:
		d.fullCompaction, d.failedSince = timer{}, 0
	}
	return stopped
}
