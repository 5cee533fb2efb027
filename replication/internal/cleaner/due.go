package cleaner

import "slices"

// compact compacts the log up to index limit if it is time to, or continues an unfinished compaction.
func (c *Cleaner) compact(limit uint64) error {
	if c.current == nil {
		c.noteReplaced()
	}
	segments, err := c.segments(limit)
	if err != nil || len(segments) == 0 {
		return err
	}
	if c.current == nil {
		if c.current = c.due(segments); c.current == nil {
			return nil
		}
		c.current.now, c.current.settings = c.now, c.settings
	}
	segments = slices.DeleteFunc(segments, func(s segment) bool { return s.Last.Index > c.current.limit })
	var old []tombstone
	if c.current.class == allClasses {
		old = c.last.tombstones
	}
	for more := true; more; {
		r := round{compaction: c.current, cleaner: c, table: newKeyTable(c.o.CompactionMemory), old: old}
		if err := r.run(segments); err != nil {
			return err
		}
		c.current.added, more = r.then, r.full
	}
	c.noteFinished(c.current, segments)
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
func (c *Cleaner) due(segments []segment) *compaction {
	if c.restarted {
		c.restarted = false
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
		}
		c.last.limit = max(c.last.limit, newest)
		c.finish()
	}
	unique := c.Compacted().Index
	limits := c.catalog.Limits()
	behind := unique < limits.Tombstones
	// After a topic has become compacted, Tombstones stays 0 until all nodes have compacted up to Highest.
	holdsUpLimit := unique < limits.Highest && c.last.excludedAge == never
	retry := behind || holdsUpLimit
	c.runs++
	if fresh > 0 && (fresh >= compacted/2 || c.urgent || behind) || retry && c.runs >= retryRuns {
		c.runs = 0
		return newCompaction(newest, unique)
	}
	if class := c.dueClass(segments); class > 0 {
		next := newCompaction(newest, unique)
		if class < allClasses {
			next.class, next.unique = class, max(unique, c.covered[class].unique)
		}
		return next
	}
	if n := c.removable(c.last.tombstones); n > 0 && (n >= len(c.last.tombstones)/2 || c.tombstones.isDue(c.clock)) {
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

// assumeTombstones is called after a restart. Any segment that was compacted before may have tombstones that can go.
func (c *Cleaner) assumeTombstones(segments []segment) {
	bound := c.shortest(c.compactionBound)
	for i := range segments {
		if s := &segments[i]; s.compact && s.Last.Index <= c.last.limit {
			c.last.tombstones = append(c.last.tombstones, tombstone{index: s.Before.Index + 1, bound: bound})
		}
	}
}

// removable returns the number of tombstones that can go.
func (c *Cleaner) removable(tombstones []tombstone) (n int) {
	compacted := c.Compacted().Index
	for _, t := range tombstones {
		if t.index <= min(compacted, c.deletable(t.age)) {
			n++
		}
	}
	return n
}

// finish sets the result of Compacted after the compaction c.last.
func (c *Cleaner) finish() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.compacted = Compacted{min(max(c.last.limit, c.last.unique), c.last.excluded-1, c.replaced-1), c.since}
}

// noteReplaced excludes the entries from c.last that were replaced since then. Their segments may have compacted topics
// again, so it must be called before c.segments.
func (c *Cleaner) noteReplaced() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.replaced != none {
		c.last.exclude(c.replaced, 0)
		c.replaced, c.covered = none, [allClasses + 1]coverage{}
		clear(c.stripped)
		clear(c.known)
	}
}

// Compacted returns how far the log is compacted. If no topic is compacted, that is as far as the log may be cleaned.
func (c *Cleaner) Compacted() Compacted {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.compacted
}

// Replaced says that entries from index on were replaced by a copy from another node, which may be compacted less.
// Compacted falls below index.
func (c *Cleaner) Replaced(index uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.compacted.Index = min(c.compacted.Index, max(index, 1)-1)
	c.replaced = min(c.replaced, max(index, 1))
	c.purged = purgeProgress{replaced: c.purged.replaced + 1}
}
