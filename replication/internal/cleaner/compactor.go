package cleaner

import (
	"cmp"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/planted"
	"github.com/zue-log/zue/replication/watermark"
)

// compactor decides when to compact the log, and runs the rounds of each compaction.
type compactor struct {
	*workspace
	deadlines *deadlines
	inventory *inventory
	rewriter  *rewriter
	otherWork func(limit uint64) error // is done in the pauses of a long compaction

	last    compaction  // the last finished one
	current *compaction // the unfinished one, or nil
	// unknownTombstones says that last.tombstones is incomplete, after a restart or a repair.
	unknownTombstones bool
	runs              int // calls of Run since the last compaction began
	// work is the number of bytes that compaction has read in this run, after decompression. workAtPause and workAtQuickRound
	// are its values after the last pause and the last quick round.
	work, workAtPause, workAtQuickRound int64
	// waitingTombstone is the index of a tombstone that has been above the cluster's limit since the time waitingSince, or 0.
	waitingTombstone uint64
	waitingSince     int64
}

// compact compacts the log up to index limit if it is time to, or continues an unfinished compaction.
func (c *compactor) compact(limit uint64) error {
	if c.current == nil {
		c.noteReplaced()
	}
	segments, err := c.inventory.segments(limit)
	if err != nil || len(segments) == 0 {
		return err
	}
	if c.current == nil {
		if c.current = c.due(segments); c.current == nil {
			return nil
		}
		c.current.now, c.current.settings = c.now, c.deadlines.settings
	}
	segments = slices.DeleteFunc(segments, func(s segment) bool { return s.Last.Index > c.current.limit })
	var old []tombstone
	if c.current.class == allClasses {
		old = c.last.tombstones
	}
	for more := true; more; {
		r := round{compaction: c.current, compactor: c, table: newKeyTable(c.o.CompactionMemory), old: old}
		if err := r.run(segments); err != nil {
			return err
		}
		c.current.added, more = r.then, r.full
	}
	c.deadlines.noteFinished(c.current, segments)
	if c.current.class == allClasses {
		c.last = *c.current
		c.finish()
	}
	c.current = nil
	return nil
}

// retryRuns is the number of calls of Run after which a compaction that could not clean all segments is repeated, if the
// cluster relies on them.
const retryRuns = 30

// due returns a new compaction if it is time for one.
//
// Like Kafka (min.cleanable.dirty.ratio), it waits until the segments that were not compacted yet are at least half as
// large as the others. So at most two bytes are rewritten for each new one. It does not wait if disk space is short, or if
// this node has not compacted up to the cluster's limit for tombstones, because it is new or was away: until it has done
// so, no other node can copy from it. A compaction that removes only tombstones leaves the new segments alone.
// It waits until it can go through half of the segments with tombstones. No compaction waits if its timer is due.
func (c *compactor) due(segments []segment) *compaction {
	if c.unknownTombstones {
		c.unknownTombstones = false
		c.assumeTombstones(segments)
	}
	from := c.last.limit
	if c.last.excluded != none && c.olderThan(c.last.excludedAge) >= from {
		from = min(from, c.last.excluded-1) // Replaced can exclude entries after the limit
	}
	var compacted, fresh int64
	for i := range segments {
		switch s := &segments[i]; {
		case !s.compact:
		case s.Last.Index > from:
			fresh += s.Bytes
		default:
			compacted += s.Bytes
		}
	}
	newest := segments[len(segments)-1].Last.Index
	if fresh == 0 && newest > from { // there are no records in compacted topics after index from
		if from < c.last.limit {
			c.last.excluded, c.last.excludedAge = none, 0
			c.last.unique = min(c.last.unique, newest)
		}
		c.last.limit = newest // also if that is lower, because the excluded entries after it are still unknown
		c.finish()
	}
	done := c.progress.compacted()
	unique := done.Index
	limits := c.catalog.Watermarks()
	behind := unique < limits.Tombstones
	// After a topic has become compacted, Tombstones stays 0 until all nodes have compacted up to the last raise.
	holdsUpLimit := limits.RequiredCompaction(done) > 0 && c.last.excludedAge == never
	retry := behind || holdsUpLimit
	c.runs++
	if fresh > 0 && (fresh >= compacted/2 || c.urgent || behind) || retry && c.runs >= retryRuns {
		c.runs = 0
		return newCompaction(newest, unique)
	}
	if class := c.deadlines.dueClass(segments, &c.last); class > 0 {
		next := newCompaction(newest, unique)
		if class < allClasses {
			next.class, next.unique = class, max(unique, c.deadlines.covered[class].unique)
		}
		return next
	}
	if n := c.removable(c.last.tombstones); n > 0 && (n >= len(c.last.tombstones)/2 || c.deadlines.tombstones.isDue(c.deadlines.clock)) {
		limit := uint64(0)
		for i := range segments { // the last segment may have been merged with newer ones
			if last := segments[i].Last.Index; last <= c.last.limit {
				limit = last
			}
		}
		next := newCompaction(limit, unique)
		next.onlyTombstones = true
		return next
	}
	return nil
}

// assumeTombstones makes the next compaction read each segment that was compacted before, because it may have tombstones that can go.
func (c *compactor) assumeTombstones(segments []segment) {
	bound, all := c.shortest(c.compactionBound), c.last.tombstones
	for i := range segments {
		if s := &segments[i]; s.compact && s.Last.Index <= c.last.limit {
			all = append(all, tombstone{index: s.Before.Index + 1, bound: bound})
		}
	}
	slices.SortStableFunc(all, func(a, b tombstone) int { return cmp.Compare(a.index, b.index) })
	c.last.tombstones = slices.Compact(all)
}

// removable returns the number of tombstones that can go.
func (c *compactor) removable(tombstones []tombstone) (n int) {
	compacted := c.progress.compacted()
	for _, t := range tombstones {
		if t.index <= compacted.Removable(c.deletable(t.age)) {
			n++
		}
	}
	return n
}

// finish records the progress after the compaction c.last.
func (c *compactor) finish() {
	index := min(max(c.last.limit, c.last.unique), c.last.excluded-1)
	c.progress.finishCompaction(watermark.Compacted{Index: index, Epoch: c.epoch})
}

// noteReplaced excludes the entries from c.last that were replaced since then. Their segments may have compacted topics
// again, so it must be called before inventory.segments.
func (c *compactor) noteReplaced() {
	if from := c.progress.beginCompaction(); from > 0 {
		c.last.exclude(from, 0)
		c.unknownTombstones = true
		c.deadlines.covered = [allClasses + 1]coverage{}
		clear(c.inventory.stripped)
		clear(c.inventory.known)
	}
}

// restart forgets all compactions, because they may not cover all topics that are compacted now.
func (c *compactor) restart() {
	c.last, c.current, c.unknownTombstones = *newCompaction(0, 0), nil, false
	c.deadlines.covered = [allClasses + 1]coverage{}
	clear(c.inventory.known)
	c.finish()
}

// compactionLimit returns the index up to which the log may be compacted, if it may be cleaned up to index limit.
func (c *compactor) compactionLimit(limit uint64) uint64 {
	if planted.Bug("open record kills") {
		return limit
	}
	if c.current != nil { // it needs all its segments
		return limit
	}
	return min(limit, c.catalog.Transactions().CompactionLimit())
}

// watchTombstones runs the timer for tombstones that can go, and asks for a clock entry when others can.
func (c *compactor) watchTombstones() {
	var bound int64
	for i := range c.last.tombstones {
		t := &c.last.tombstones[i]
		if c.removable(c.last.tombstones[i:i+1]) > 0 {
			bound = shorter(bound, t.bound)
		} else {
			c.deadlines.wakeAt(c.catalog.Clock().TombstonesAt(t.index, t.age))
		}
	}
	c.deadlines.tombstones = c.deadlines.keepRunning(c.deadlines.tombstones, c.deadlines.clock, bound)
}

// watchLimit returns [Delay.Tombstones].
func (c *compactor) watchLimit() time.Duration {
	limit := c.catalog.Watermarks().Tombstones
	i := slices.IndexFunc(c.last.tombstones, func(t tombstone) bool { return t.index > limit })
	if i < 0 || !c.catalog.AnyPolicy(func(p catalog.Policy) bool { return p.Compact }) {
		c.waitingTombstone = 0
		return 0
	}
	if c.waitingTombstone <= limit {
		c.waitingTombstone, c.waitingSince = c.last.tombstones[i].index, c.deadlines.clock
	}
	defaults := c.catalog.Defaults()
	if c.deadlines.clock-c.waitingSince <= c.compactionBound(&defaults) {
		return 0
	}
	return time.Duration(c.deadlines.clock-c.waitingSince) * time.Millisecond
}
