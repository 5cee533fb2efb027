package cleaner

import (
	"cmp"
	"maps"
	"math"
	"math/bits"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/planted"
	"github.com/zue-log/zue/storage"
)

// Timers make the cleaner remove records in bounded time, even if that is not worth the work. DEADLINES.md in package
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
	looked    int64         // when the cleaner last looked at the segment
	inspected storage.Place // the end of the segment for which truncated is known
	stuck     bool          // cleaning has left removed records, because their batch would have become too large
	truncated bool          // the file has bytes of truncated entries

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

// bound returns the bound that applies for a setting.
func (c *Cleaner) bound(millis int64) int64 {
	return min(max(millis, c.o.MinBound.Milliseconds(), 2), maxBound)
}

// compactionBound returns the time from when compaction may remove a record of a topic until it must have done so. It leaves
// room after a min.compaction.lag.ms that is close to the maximum, or above it. Otherwise compactions would never pause.
func (c *Cleaner) compactionBound(p *catalog.Policy) int64 {
	return c.bound(max(p.MaxCompactionLagMillis-p.MinCompactionLagMillis, p.MinCompactionLagMillis/4))
}

func classOf(bound int64) int { return bits.Len64(uint64(bound)) }

// shortest returns the shortest of a bound over the policies of all topics.
func (c *Cleaner) shortest(bound func(*catalog.Policy) int64) int64 {
	least := int64(maxBound)
	for _, p := range c.catalog.Policies() {
		least = min(least, bound(&p))
	}
	return least
}

// deadlines is the state of all timers. It belongs to Run.
type deadlines struct {
	clock    int64              // the time; it changes only in lookAround
	previous int64              // its value before; math.MinInt64 during the first look
	timers   map[uint64]*timers // by the index before the segment, which stays when the segment grows
	// tombstones runs while tombstones can go. full runs while the last compaction has left out topics or segments.
	tombstones, full timer
	abortedTimer     timer // runs while Purged does not rise although the log has aborted batches; it has no deadline
	failedSince      int64 // when the first of the compactions began that could not clean everything
	// held is the index of a tombstone that has been above the cluster's limit for tombstones since the time heldSince, or 0.
	held      uint64
	heldSince int64
	// covered has, for each class, the last compaction of its topics. It is valid for the settings at this index.
	covered  [allClasses + 1]coverage
	settings uint64
	// stripped has, by partition, a batch that has no records before the start in its middle.
	stripped map[uint32]straddle
	wake     int64 // see Needs.Wake; collected by look
}

// coverage describes a finished compaction.
type coverage struct {
	limit  uint64 // as in compaction
	unique uint64 // up to this index, it has left one record of each key
	now    int64  // view.now when it began
}

// tick reads the clock.
func (c *Cleaner) tick() {
	c.previous, c.clock = c.clock, c.o.Now().Milliseconds()
	if settings := c.catalog.AppliedSettings(); settings != c.settings { // topics may have changed their classes
		c.settings, c.covered = settings, [allClasses + 1]coverage{}
	}
}

// starting reports whether the cleaner looks at the log for the first time.
func (c *Cleaner) starting() bool { return c.previous == math.MinInt64 }

// noteCompacted adds the bounds that follow from a segment's batches of a compacted topic.
func (c *Cleaner) noteCompacted(b *bounds, s *storage.Segment, p *catalog.Policy) {
	bound := c.compactionBound(p)
	class := classOf(bound)
	seen, last := c.covered[class].limit, s.Last.Index
	lag := p.MinCompactionLagMillis
	if lag > 0 {
		seen, last = min(seen, c.catalog.OlderThan(c.covered[class].now, lag)), min(last, c.olderThan(lag))
	}
	seen = max(seen, c.Compacted().Index, s.Before.Index)
	if lag > 0 && c.hasRecordsAfter(s, max(seen, last)) {
		c.wakeAt(c.catalog.OldAt(max(seen, last)+1, lag))
	}
	if last <= seen {
		return
	}
	if b.compaction == nil {
		b.compaction = map[int]int64{}
	}
	b.compaction[class], b.release = shorter(b.compaction[class], bound), shorter(b.release, c.bound(p.SegmentMillis))
}

// hasRecordsAfter reports whether a segment may have records after an entry. Marks do not count: each one would ask for another one.
func (c *Cleaner) hasRecordsAfter(s *storage.Segment, index uint64) bool {
	if index >= s.Last.Index {
		return false
	}
	p, err := c.log.PlaceAfter(index)
	return err != nil || p.Offset < s.Last.Offset
}

// wakeAt records that the cleaner needs a mark at this time.
func (c *Cleaner) wakeAt(at int64) {
	if at > c.now && at < math.MaxInt64 {
		c.wake = shorter(c.wake, at)
	}
}

// timersOf returns the timers of a segment.
func (c *Cleaner) timersOf(s *storage.Segment) *timers {
	t := c.timers[s.Before.Index]
	if t == nil {
		t = &timers{looked: max(c.previous, c.clock-maxBound)}
		if s.Age >= 0 { // otherwise the clock was wrong
			t.looked = max(t.looked, c.clock-s.Age.Milliseconds())
		}
		c.timers[s.Before.Index] = t
	}
	return t
}

// anyRemoved returns the bound for bytes that may be removed records of any topic.
func (c *Cleaner) anyRemoved() int64 {
	return c.shortest(func(p *catalog.Policy) int64 { return c.bound(p.SegmentMillis) })
}

// suspect starts a timer for a segment whose contents are unknown, so that it becomes overdue unless it is repaired.
func (c *Cleaner) suspect(s *storage.Segment) {
	t := c.timersOf(s)
	t.removed = c.keepRunning(t.removed, t.looked, c.anyRemoved())
}

// looksPerBound is how often look visits a segment within its shortest bound, at least.
const looksPerBound = 8

// isStale reports whether look must not wait for its pass to reach a segment, because of a short bound.
func (c *Cleaner) isStale(s *storage.Segment, at *content) bool {
	return at.bound > 0 && c.clock-c.timersOf(s).looked >= at.bound/looksPerBound
}

// markDue marks the segments that must lose their removed records now. The shortest bounds come first. But each call of runOnce
// begins with the segment that has been due for the longest time, so that one topic cannot keep the others waiting for ever.
func (c *Cleaner) markDue(segments []segment) {
	if planted.Bug("deadline ignored") {
		return
	}
	if c.forced >= maxRun*c.o.SegmentBytes {
		return
	}
	rank := func(s *segment) int64 {
		switch t := c.timers[s.Before.Index]; {
		case t == nil || !t.removed.isDue(c.clock) || s.failed:
			return math.MaxInt64
		case c.forced == 0:
			return t.removed.due
		default:
			return int64(classOf(max(t.removed.deadline-t.removed.due, 0)))
		}
	}
	lowest := int64(math.MaxInt64 - 1)
	for i := range segments {
		lowest = min(lowest, rank(&segments[i]))
	}
	for i := range segments {
		segments[i].due = rank(&segments[i]) == lowest
	}
}

// setTimers starts the timers for the work that a segment needs, and stops the others.
func (c *Cleaner) setTimers(s *storage.Segment, sealed bool, b bounds) error {
	t := c.timersOf(s)
	if sealed && !s.Cleaned && t.inspected != s.Last {
		var err error
		if t.truncated, err = c.log.HasTruncated(s.Last.Index); err != nil {
			return err
		}
		t.inspected = s.Last
	}
	if t.truncated && !s.Cleaned {
		b.removed = shorter(b.removed, c.anyRemoved())
	}
	t.removed, t.release = c.keepRunning(t.removed, t.looked, b.removed), c.keepRunning(t.release, t.looked, b.release)
	old := t.compaction
	t.compaction = nil
	for class, bound := range b.compaction {
		if t.compaction == nil {
			t.compaction = map[int]timer{}
		}
		t.compaction[class] = c.keepRunning(old[class], t.looked, bound)
	}
	t.looked = c.clock
	return nil
}

// keepRunning returns a timer for a cause that arose after the time since, or when t was started. If bound is 0, the cause is gone.
func (c *Cleaner) keepRunning(t timer, since, bound int64) timer {
	if bound == 0 {
		return timer{}
	}
	if c.starting() { // since can be far too early, so the work is not overdue yet
		since = max(since, c.clock-bound/2)
	}
	return earliest(t, timer{true, since + bound/2, since + bound})
}

// cleaned merges the timers of the segments that were replaced with one. It has no removed records, unless stuck is set.
func (c *Cleaner) cleaned(old []segment, stuck bool) {
	merged := &timers{looked: c.clock, stuck: stuck, compaction: map[int]timer{}}
	for i := range old {
		t := c.timers[old[i].Before.Index]
		if t == nil {
			continue
		}
		delete(c.timers, old[i].Before.Index)
		if stuck && t.removed.running { // the deadline stays, and the next look sets the next attempt
			merged.removed = earliest(merged.removed, timer{true, math.MaxInt64, t.removed.deadline})
		}
		for class, running := range t.compaction {
			merged.compaction[class] = earliest(merged.compaction[class], running)
		}
	}
	c.timers[old[0].Before.Index] = merged
}

// selectiveSegments is the size of the segments with compacted topics, in segments of full size, above which a deadline makes
// the cleaner compact only the topics that have it, or a shorter one.
const selectiveSegments = 16

// dueClass returns the highest class of the topics that must be compacted now, or 0. It returns allClasses unless that would be
// much more work.
func (c *Cleaner) dueClass(segments []segment) int {
	if c.full.isDue(c.clock) {
		return allClasses
	}
	due, highest, size := 0, 0, int64(0)
	for i := range segments {
		s := &segments[i]
		if s.compact {
			size += s.Bytes
		}
		if t := c.timers[s.Before.Index]; t != nil {
			for class, running := range t.compaction {
				highest = max(highest, class)
				if running.isDue(c.clock) {
					due = max(due, class)
				}
			}
		}
	}
	noOthers := due == highest && c.last.excluded == none
	if due > 0 && (noOthers || size <= selectiveSegments*c.o.SegmentBytes) {
		return allClasses
	}
	return due
}

// noteFinished stops the timers that a compaction of these segments has satisfied.
func (c *Cleaner) noteFinished(done *compaction, segments []segment) {
	for class := range done.class + 1 {
		if done.limit >= c.covered[class].limit && done.settings == c.settings {
			c.covered[class] = coverage{done.limit, min(done.limit, done.excluded-1), done.now}
		}
	}
	var stopped timer
	for i := range segments {
		if t := c.timers[segments[i].Before.Index]; t != nil {
			maps.DeleteFunc(t.compaction, func(class int, running timer) bool {
				if class <= done.class {
					stopped = earliest(stopped, running)
				}
				return class <= done.class
			})
		}
	}
	switch unfinished := earliest(c.full, stopped); {
	case done.excludedAge == never && unfinished.running:
		// Try again after as long as the attempts have failed. The deadline stays.
		c.failedSince = cmp.Or(c.failedSince, c.clock)
		c.full = timer{true, c.clock + max(c.clock-c.failedSince, c.bound(0)/2), unfinished.deadline}
	case done.class < allClasses: // only a compaction of all topics lets tombstones go
		defaults := c.catalog.Defaults()
		c.full = c.keepRunning(c.full, c.clock, c.compactionBound(&defaults))
	case !done.onlyTombstones:
		c.full, c.failedSince = timer{}, 0
	}
	if done.class == allClasses {
		c.tombstones = timer{}
	}
}

// watchTombstones runs the timer for tombstones that can go, and asks for a mark when others can.
func (c *Cleaner) watchTombstones() {
	var bound int64
	for i := range c.last.tombstones {
		t := &c.last.tombstones[i]
		if c.removable(c.last.tombstones[i:i+1]) > 0 {
			bound = shorter(bound, t.bound)
		} else {
			c.wakeAt(c.catalog.TombstonesAt(t.index, t.age))
		}
	}
	c.tombstones = c.keepRunning(c.tombstones, c.clock, bound)
}

// watchLimit returns [Delay.Tombstones].
func (c *Cleaner) watchLimit() time.Duration {
	limit := c.catalog.Limits().Tombstones
	i := slices.IndexFunc(c.last.tombstones, func(t tombstone) bool { return t.index > limit })
	if i < 0 || !c.catalog.AnyPolicy(func(p catalog.Policy) bool { return p.Compact }) {
		c.held = 0
		return 0
	}
	if c.held <= limit {
		c.held, c.heldSince = c.last.tombstones[i].index, c.clock
	}
	defaults := c.catalog.Defaults()
	if c.clock-c.heldSince <= c.compactionBound(&defaults) {
		return 0
	}
	return time.Duration(c.clock-c.heldSince) * time.Millisecond
}

// Needs is what a cleaner needs from the leader to meet its deadlines.
type Needs struct {
	// Wanted is the index up to which it waits for the permission to clean, or 0.
	Wanted uint64
	// Wake is a time, in milliseconds since 1970, after which it needs a mark; or 0.
	Wake int64
}

// schedule is what other goroutines know about the timers.
type schedule struct {
	Needs
	first timer         // the earliest one with a deadline
	held  time.Duration // see Delay.Tombstones
	// obstacle is the reason why the last call of Run has left work undone, or nil.
	obstacle error
}

// request ends the active segment if its timers are due, and tells other goroutines what the cleaner needs. The log may be cleaned up
// to index limit.
func (c *Cleaner) request(limit uint64) error {
	c.watchTombstones()
	next := schedule{Needs: Needs{Wake: c.wake}, first: earliest(c.tombstones, c.full), held: c.watchLimit()}
	// Until the node has compacted up to the limit for tombstones, others cannot copy from it, and the limit cannot rise.
	required := c.catalog.Limits().Highest
	if c.Compacted().Index >= required {
		required = 0
	}
	required = max(required, c.abortedDue())
	sealed, open := c.log.Segments()
	all := append(sealed, open...)
	for i := range all {
		s, t := &all[i], c.timers[all[i].Before.Index]
		if t == nil {
			continue
		}
		next.first = earliest(next.first, t.pending())
		if t.stuck && t.removed.running {
			next.obstacle = errStuck
		}
		isOpen := i >= len(sealed)
		isDue := earliest(t.pending(), t.release).isDue(c.clock) || !isOpen && c.mayFreeSpace(s)
		if !isOpen && s.Last.Index <= limit || !isDue && s.Before.Index >= required {
			continue
		}
		last := s.Last.Index
		if isOpen && i == len(all)-1 {
			var err error
			last, err = c.log.Roll()
			if _, err := c.tolerate(err); err != nil {
				return err
			}
		}
		next.Wanted = max(next.Wanted, last)
	}
	if c.failedSince != 0 {
		next.obstacle = errIncomplete
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	next.obstacle = cmp.Or(c.problem, next.obstacle)
	c.schedule = next
	return nil
}

// mayFreeSpace reports whether disk space is short, and compacting a sealed segment at once may free some. So commits of offsets go on
// with a full disk. Batches must be most of the segment, or the checkpoint that it needs could itself fill the next one.
func (c *Cleaner) mayFreeSpace(s *storage.Segment) bool {
	at := c.known[span{s.Before.Index, s.Last.Index}]
	return c.urgent && at.compact && at.live > s.Bytes/2
}

// Needs returns what the cleaner needs from the leader.
func (c *Cleaner) Needs() Needs {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.schedule.Needs
}

// Delay says by how much a cleaner has missed its earliest deadline, and why. If neither Waiting nor Err is set, it is still working.
type Delay struct {
	// Tombstones is how long tombstones have waited until all nodes have compacted past them. It is 0 until that is longer than the
	// default of max.compaction.lag.ms.
	Tombstones time.Duration

	Overdue time.Duration // 0: no deadline is missed, and Waiting and Err are zero, too
	Waiting bool          // the leader has not permitted the cleaning yet
	Err     error         // why it could not clean a segment, or start a new one
}

// Delay returns the present delay.
func (c *Cleaner) Delay() Delay {
	now := c.o.Now().Milliseconds()
	c.mu.Lock()
	defer c.mu.Unlock()
	s := &c.schedule
	if !s.first.running || now <= s.first.deadline {
		return Delay{Tombstones: s.held}
	}
	return Delay{s.held, time.Duration(now-s.first.deadline) * time.Millisecond, s.Wanted > 0, s.obstacle}
}
