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
	inspected     storage.Position // the end of the segment for which truncated is known
	stuck         bool             // cleaning has left removed records, because their batch would have become too large
	truncated     bool             // the file has bytes of truncated entries

	removed    timer         // for erasing records that readers no longer see
	release    timer         // for sealing the segment and getting permission to compact it; its deadline is unused
	compaction map[int]timer // for compacting the segment, by deadlineClass
}

// pending returns the earliest of the segment's timers for erasing and for compacting records.
func (t *segmentTimers) pending() timer {
	first := t.removed
	for _, c := range t.compaction {
		first = earliest(first, c)
	}
	return first
}

// bounds holds the time allowed, in milliseconds, for each kind of cleaning that a segment needs: erasing removed
// records, making it available to compaction, and compacting it. 0 means that this kind is not needed.
type bounds struct {
	removed, release int64
	compaction       map[int]int64 // by deadlineClass
}

// shorter returns the lower of two time limits. A bound of 0 means that there is no limit yet.
func shorter(bound, other int64) int64 { return min(cmp.Or(bound, other), other) }

const (
	// maxBound caps the time allowed for cleaning, in milliseconds. It is over a century, and keeps sums from
	// overflowing.
	maxBound = 1 << 42
	// allClasses is the highest deadlineClass, so a compaction of this class includes all topics.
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
	timers   map[uint64]*segmentTimers // by the index before the segment, which stays when the segment grows
	// tombstones runs while tombstones can be removed. full schedules a compaction of all topics, and runs while the
	// last compaction has skipped topics or segments.
	tombstones, full timer
	tombstonesFailed bool  // the last compaction of all topics could not clean every segment
	abortedTimer     timer // runs while Purged does not rise although the log has aborted batches; it has no deadline
	failedSince      int64 // when the first of the compactions began that could not clean everything
	// covered has, for each deadlineClass, the last compaction of its topics. It is valid only while settings is the
	// index of the last change of topic settings.
	covered  [allClasses + 1]coverage
	settings uint64
	wake     int64 // see Needs.Wake; collected by inventory.scan
}

// coverage records how far a finished compaction went, and when.
type coverage struct {
	limit uint64 // index of the last entry that took part
	now   int64  // the cluster's time when it began, in milliseconds since 1970
}

// tick reads the clock for the timers. If topic settings have changed, it also forgets what earlier compactions
// covered.
func (d *deadlines) tick() {
	d.previous, d.clock = d.clock, d.o.Now().Milliseconds()
	if settings := d.catalog.AppliedSettings(); settings != d.settings { // topics may have changed their classes
		d.settings, d.covered = settings, [allClasses + 1]coverage{}
	}
}

// starting reports whether this is the cleaner's first run since the node started.
func (d *deadlines) starting() bool { return d.previous == math.MinInt64 }

// addCompactionBounds adds a topic's time limits for compaction to b, if segment s may have records of the topic that
// no compaction has seen yet and that are older than min.compaction.lag.ms. p is the topic's policy, and compacted is
// the entry index up to which the topic is compacted.
func (d *deadlines) addCompactionBounds(b *bounds, s *storage.Segment, p *catalog.Policy, compacted uint64) {
	bound := d.compactionBound(p)
	class := deadlineClass(bound)
	seen, last := d.covered[class].limit, s.Last.Index
	lag := p.MinCompactionLagMillis
	if lag > 0 {
		seen, last = min(seen, d.catalog.Clock().OlderThan(d.covered[class].now, lag)), min(last, d.olderThan(lag))
	}
	seen = max(seen, compacted, s.Before.Index)
	// Some records are still too young. Ask for a clock entry at the time when they will be old enough.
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
	b.release = shorter(b.release, d.bound(p.SegmentMillis))
}

// hasRecordsAfter reports whether a segment may have records after the entry with this index. Control entries do not
// count. Otherwise each entry with the time that the cleaner requests from the leader would make it request another.
func (d *deadlines) hasRecordsAfter(s *storage.Segment, index uint64) bool {
	if index >= s.Last.Index {
		return false
	}
	p, err := d.log.PositionAfter(index)
	return err != nil || p.Offset < s.Last.Offset
}

// wakeAt asks the leader to append an entry with the current time once the time at has come, in milliseconds since
// 1970. The cleaner measures the age of records only by such entries, so in an idle log no time would pass without
// them.
func (d *deadlines) wakeAt(at int64) {
	if at > d.now && at < math.MaxInt64 {
		d.wake = shorter(d.wake, at)
	}
}

// timersOf returns the cleaning timers of a segment, and creates them if the segment is new.
func (d *deadlines) timersOf(s *storage.Segment) *segmentTimers {
	t := d.timers[s.Before.Index]
	if t == nil {
		// Any cause for cleaning arose after the previous run, and after the segment was created.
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
	t.removed = d.keepRunning(t.removed, t.lastScannedAt, d.shortestErasureBound())
}

// scansPerBound is how many times, at least, the cleaner scans a segment within the shortest segment.ms of its topics.
const scansPerBound = 8

// isStale reports whether a segment must be scanned again now, ahead of the regular pass through the log, because one
// of its topics has a short segment.ms. at is the result of the last scan.
func (d *deadlines) isStale(s *storage.Segment, at *content) bool {
	return at.bound > 0 && d.clock-d.timersOf(s).lastScannedAt >= at.bound/scansPerBound
}

// setTimers starts the timers for the work that a segment needs, and stops the others.
func (d *deadlines) setTimers(s *storage.Segment, sealed bool, b bounds) error {
	t := d.timersOf(s)
	if sealed && !s.Cleaned && t.inspected != s.Last {
		var err error
		if t.truncated, err = d.log.HasTruncated(s.Last.Index); err != nil {
			return err
		}
		t.inspected = s.Last
	}
	if t.truncated && !s.Cleaned { // entries that Raft has truncated may have records of any topic
		b.removed = shorter(b.removed, d.shortestErasureBound())
	}
	t.removed = d.keepRunning(t.removed, t.lastScannedAt, b.removed)
	t.release = d.keepRunning(t.release, t.lastScannedAt, b.release)
	old := t.compaction
	t.compaction = nil
	for class, bound := range b.compaction {
		if t.compaction == nil {
			t.compaction = map[int]timer{}
		}
		t.compaction[class] = d.keepRunning(old[class], t.lastScannedAt, bound)
	}
	t.lastScannedAt = d.clock
	return nil
}

// keepRunning returns a timer for work that must be finished bound milliseconds after since, and is due halfway there.
// If t is already running, its times are kept where they are earlier. A bound of 0 stops the timer.
func (d *deadlines) keepRunning(t timer, since, bound int64) timer {
	if bound == 0 {
		return timer{}
	}
	if d.starting() { // since can be far too early, so the work is not overdue yet
		since = max(since, d.clock-bound/2)
	}
	return earliest(t, timer{true, since + bound/2, since + bound})
}

// mergeTimers combines the timers of the old segments after they were rewritten as one. The timer for erasing removed
// records stops, unless stuck says that the rewrite had to leave some of them.
func (d *deadlines) mergeTimers(old []segment, stuck bool) {
	merged := &segmentTimers{lastScannedAt: d.clock, stuck: stuck, compaction: map[int]timer{}}
	for i := range old {
		t := d.timers[old[i].Before.Index]
		if t == nil {
			continue
		}
		delete(d.timers, old[i].Before.Index)
		if stuck && t.removed.running { // keep the deadline; the next scan schedules the next attempt
			merged.removed = earliest(merged.removed, timer{true, math.MaxInt64, t.removed.deadline})
		}
		for class, running := range t.compaction {
			merged.compaction[class] = earliest(merged.compaction[class], running)
		}
	}
	d.timers[old[0].Before.Index] = merged
}

// selectiveSegments is the amount of compactable data, in full segments, above which a compaction that a deadline has
// triggered includes only the topics with that deadline or a shorter one. Below it, all topics are compacted together.
const selectiveSegments = 16

// dueClass returns which topics must be compacted now to meet their deadlines: all up to the returned [deadlineClass],
// or none if it is 0. If any topic is due, it returns allClasses unless that would be much more work. due is the class
// that is already due because of topics that earlier compactions skipped.
func (d *deadlines) dueClass(segments []segment, due int) int {
	if d.full.isDue(d.clock) {
		return allClasses
	}
	highest, size := due, int64(0)
	for i := range segments {
		s := &segments[i]
		if s.compact {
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
	noOthers := due == highest && len(d.ledger.holds) == 0 && d.failedSince == 0
	if due > 0 && (noOthers || size <= selectiveSegments*d.o.SegmentBytes) {
		return allClasses
	}
	return due
}

// noteFinished stops the timers that a compaction of these segments has satisfied, and schedules another compaction if
// it has skipped topics or segments. It returns the earliest stopped timer of each [deadlineClass].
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
	unfinished := d.keepRunning(d.full, d.clock, d.defaultCompactionBound())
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
		// Try again after as long as the attempts have failed. The deadline stays.
		d.failedSince = cmp.Or(d.failedSince, d.clock)
		d.full = timer{true, d.clock + max(d.clock-d.failedSince, d.bound(0)/2), first.deadline}
	case done.class < allClasses:
		// If more than watermark.MaxExceptions topics were skipped, they delay the tombstones of all topics.
		d.full = unfinished
	default:
		d.full, d.failedSince = timer{}, 0
	}
	return stopped
}
