package catalog

import "math"

// These methods are for the deadlines by which nodes remove records from their files: see DEADLINES.md.

// maxHurried bounds Catalog.hurried.
const maxHurried = 100_000

// noteDeleted remembers segment.ms of a partition that is being deleted, if that is below the default. c.mu is held.
func (c *Catalog) noteDeleted(partition uint32) {
	t := c.policies.of[partition]
	if t == nil || t.SegmentMillis >= c.policies.defaults.SegmentMillis {
		return
	}
	if len(c.hurried) >= maxHurried {
		clear(c.hurried)
	}
	c.hurried[partition] = t.SegmentMillis
}

// Deleted reports whether a committed entry has deleted a partition. segmentMillis is the segment.ms that its topic had, but at
// most the default. It is 0 if the catalog does not know a lower value than the default: it forgets them in a restart, and after
// 100,000 partitions.
func (c *Catalog) Deleted(partition uint32) (segmentMillis int64, deleted bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.hurried[partition], c.applied.complete && partition < c.applied.nextPartition && c.topics.get(partition, applied) == nil
}

// OldAt returns the time from which on [Catalog.OlderThan] includes an entry for this age, in milliseconds since 1970. It returns
// math.MaxInt64 if no mark follows the entry yet.
func (c *Catalog) OldAt(index uint64, age int64) int64 {
	return c.timeAfter(age, func(m *mark) bool { return m.index >= index })
}

// TombstonesAt is like [Catalog.OldAt] for [Catalog.Tombstones].
func (c *Catalog) TombstonesAt(index uint64, age int64) int64 {
	return c.timeAfter(age, func(m *mark) bool { return m.tombstones >= index })
}

// timeAfter returns the time at which the first mark that matches is age milliseconds old.
func (c *Catalog) timeAfter(age int64, matches func(*mark) bool) int64 {
	c.mu.RLock()
	defer c.mu.RUnlock()
	for i := range c.marks {
		if m := &c.marks[i]; matches(m) && m.time <= c.applied.limits.Time { // a later time came from a wrong clock
			return m.time + min(age, math.MaxInt64-max(m.time, 0))
		}
	}
	return math.MaxInt64
}

// Shrinking returns the partitions that have records, and may have lost others: their start has moved, or they are compacted or tiered.
func (c *Catalog) Shrinking() (found []uint32) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	c.topics.visit(func(n uint32, p *partition) {
		compact, start := c.policies.policy(n).Compact, *c.topics.start(n)
		if p.exists&applied != 0 && start < p.applied.end && (start > 0 || compact || c.tier.objects[n] != nil) {
			found = append(found, n)
		}
	})
	return found
}

// NewestKeep returns what [Catalog.Keep] will be when all added entries are committed.
func (c *Catalog) NewestKeep() uint64 { return c.added.keep }
