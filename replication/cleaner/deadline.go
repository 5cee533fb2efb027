package cleaner

import (
	"cmp"
	"math"
	"math/bits"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// Timers make the cleaner remove records in bounded time, even if that is not worth the work. docs/internals/deletion-deadlines.md in package
// replication has the rules. Their times are milliseconds on the clock of Options.Now.

// timer says when the cleaner begins some work, and when it should have finished.
type timer struct {
	running       bool
	due, deadline int64
}

// earliest returns a timer that satisfies both.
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

// timers are the timers of a segment.
type timers struct {
	looked    int64            // when the cleaner last looked at the segment
	inspected storage.Position // the end of the segment for which truncated is known
	stuck     bool             // cleaning has left removed records, because their batch would have become too large
	truncated bool             // the file has bytes of truncated entries

	removed    timer         // for records that readers no longer see
	release    timer         // for letting compaction see the segment; it has no deadline
	compaction map[int]timer // by class
}

// pending returns the earliest timer with a deadline.
func (t *timers) pending() timer {
	first := t.removed
	for _, c := range t.compaction {
		first = earliest(first, c)
	}
	return first
}

// bounds has the shortest bounds of the work that a segment needs, in milliseconds. 0: it needs none.
type bounds struct {
	removed, release int64
	compaction       map[int]int64 // by class
}

func shorter(bound, other int64) int64 { return min(cmp.Or(bound, other), other) }

const (
	// maxBound is more than a century. Sums of such times do not overflow.
	maxBound = 1 << 42
	// allClasses is the highest class. Topics are in the same class if their bounds for compaction have the same number of bits.
	allClasses = 43
)

func classOf(bound int64) int { return bits.Len64(uint64(bound)) }

// deadlines is the state of all timers. It belongs to Run.
type deadlines struct {
	*workspace
	clock    int64              // the time; it changes only in lookAround
	previous int64              // its value before; math.MinInt64 during the first look
	timers   map[uint64]*timers // by the index before the segment, which stays when the segment grows
	// tombstones runs while tombstones can go. full runs while the last compaction has left out topics or segments.
	tombstones, full timer
	tombstonesFailed bool  // the last compaction of all topics could not clean every segment
	abortedTimer     timer // runs while Purged does not rise although the log has aborted batches; it has no deadline
	failedSince      int64 // when the first of the compactions began that could not clean everything
	// covered has, for each class, the last compaction of its topics. It is valid for the settings at this index.
	covered  [allClasses + 1]coverage
	settings uint64
	wake     int64 // see Needs.Wake; collected by look
}

// coverage describes a finished compaction.
type coverage struct {
	limit uint64 // as in compaction
	now   int64  // view.now when it began
}

// tick reads the clock.
func (d *deadlines) tick() {
	d.previous, d.clock = d.clock, d.o.Now().Milliseconds()
	if settings := d.catalog.AppliedSettings(); settings != d.settings { // topics may have changed their classes
		d.settings, d.covered = settings, [allClasses + 1]coverage{}
	}
}

// starting reports whether the cleaner looks at the log for the first time.
func (d *deadlines) starting() bool { return d.previous == math.MinInt64 }

// noteCompacted adds the bounds that follow from a segment's batches of a topic that is compacted up to an index.
func (d *deadlines) noteCompacted(b *bounds, s *storage.Segment, p *catalog.Policy, compacted uint64) {
	bound := d.compactionBound(p)
	class := classOf(bound)
	seen, last := d.covered[class].limit, s.Last.Index
	lag := p.MinCompactionLagMillis
	if lag > 0 {
		seen, last = min(seen, d.catalog.Clock().OlderThan(d.covered[class].now, lag)), min(last, d.olderThan(lag))
	}
	seen = max(seen, compacted, s.Before.Index)
	if lag > 0 && d.hasRecordsAfter(s, max(seen, last)) {
		d.wakeAt(d.catalog.Clock().OldAt(max(seen, last)+1, lag))
	}
	if last <= seen {
		return
	}
	if b.compaction == nil {
		b.compaction = map[int]int64{}
	}
	b.compaction[class], b.release = shorter(b.compaction[class], bound), shorter(b.release, d.bound(p.SegmentMillis))
}

// hasRecordsAfter reports whether a segment may have records after an entry. Clock entries do not count: each one would ask for another one.
func (d *deadlines) hasRecordsAfter(s *storage.Segment, index uint64) bool {
	if index >= s.Last.Index {
		return false
	}
	p, err := d.log.PositionAfter(index)
	return err != nil || p.Offset < s.Last.Offset
}

// wakeAt records that the cleaner needs a clock entry at this time.
func (d *deadlines) wakeAt(at int64) {
	if at > d.now && at < math.MaxInt64 {
		d.wake = shorter(d.wake, at)
	}
}

// timersOf returns the timers of a segment.
func (d *deadlines) timersOf(s *storage.Segment) *timers {
	t := d.timers[s.Before.Index]
	if t == nil {
		t = &timers{looked: max(d.previous, d.clock-maxBound)}
		if s.Age >= 0 { // otherwise the clock was wrong
			t.looked = max(t.looked, d.clock-s.Age.Milliseconds())
		}
		d.timers[s.Before.Index] = t
	}
	return t
}

// suspect starts a timer for a segment whose contents are unknown, so that it becomes overdue unless it is repaired.
func (d *deadlines) suspect(s *storage.Segment) {
	t := d.timersOf(s)
	t.removed = d.keepRunning(t.removed, t.looked, d.anyRemoved())
}

// looksPerBound is how often look visits a segment within its shortest bound, at least.
const looksPerBound = 8

// isStale reports whether look must not wait for its pass to reach a segment, because of a short bound.
func (d *deadlines) isStale(s *storage.Segment, at *content) bool {
	return at.bound > 0 && d.clock-d.timersOf(s).looked >= at.bound/looksPerBound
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
	if t.truncated && !s.Cleaned {
		b.removed = shorter(b.removed, d.anyRemoved())
	}
	t.removed, t.release = d.keepRunning(t.removed, t.looked, b.removed), d.keepRunning(t.release, t.looked, b.release)
	old := t.compaction
	t.compaction = nil
	for class, bound := range b.compaction {
		if t.compaction == nil {
			t.compaction = map[int]timer{}
		}
		t.compaction[class] = d.keepRunning(old[class], t.looked, bound)
	}
	t.looked = d.clock
	return nil
}

// keepRunning returns a timer for a cause that arose after the time since, or when t was started. If bound is 0, the cause is gone.
func (d *deadlines) keepRunning(t timer, since, bound int64) timer {
	if bound == 0 {
		return timer{}
	}
	if d.starting() { // since can be far too early, so the work is not overdue yet
		since = max(since, d.clock-bound/2)
	}
	return earliest(t, timer{true, since + bound/2, since + bound})
}

// cleaned merges the timers of the segments that were replaced with one. It has no removed records, unless stuck is set.
func (d *deadlines) cleaned(old []segment, stuck bool) {
	merged := &timers{looked: d.clock, stuck: stuck, compaction: map[int]timer{}}
	for i := range old {
		t := d.timers[old[i].Before.Index]
		if t == nil {
			continue
		}
		delete(d.timers, old[i].Before.Index)
		if stuck && t.removed.running { // the deadline stays, and the next look sets the next attempt
			merged.removed = earliest(merged.removed, timer{true, math.MaxInt64, t.removed.deadline})
		}
		for class, running := range t.compaction {
			merged.compaction[class] = earliest(merged.compaction[class], running)
		}
	}
	d.timers[old[0].Before.Index] = merged
}

// selectiveSegments is the size of the segments with compacted topics, in segments of full size, above which a deadline makes
// the cleaner compact only the topics that have it, or a shorter one.
const selectiveSegments = 16

// dueClass returns the highest class of the topics that must be compacted now, or 0. It returns allClasses unless that would be
// much more work. due is the class that the timers of holds ask for.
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

// noteFinished stops the timers that a compaction of these segments has satisfied, and returns the earliest one of each class.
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
	if done.settings == d.settings {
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
	case done.class < allClasses: // the skipped topics may be too many for the exceptions of a watermark
		d.full = unfinished
	default:
		d.full, d.failedSince = timer{}, 0
	}
	return stopped
}
