package cleaner

import (
	"cmp"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
)

// tombstoneRange is the range of entry indexes in which a topic may have tombstones, within the part of the log that
// compaction has read. It is zero if there are none.
type tombstoneRange struct {
	oldest, newest uint64
	waitingSince   int64 // since when the oldest one has waited for all nodes to compact past it, or 0
}

// add extends the range to include the log entry with this index. In an empty range, both ends are 0.
func (r *tombstoneRange) add(index uint64) {
	r.oldest = min(cmp.Or(r.oldest, index), index)
	r.newest = max(r.newest, index)
}

// noteTombstones updates the range of log entries in which a topic may have tombstones, after a compaction has seen all
// of them up to searchedIndex. The new range covers those that the compaction has kept, and the unsearched rest of the
// old range.
func (l *ledger) noteTombstones(topic uint32, kept tombstoneRange, searchedIndex uint64) {
	old := l.tombstones[topic]
	if old.newest > searchedIndex {
		kept.add(max(old.oldest, searchedIndex+1))
		kept.add(old.newest)
	}
	if kept.oldest == 0 { // the range is empty
		delete(l.tombstones, topic)
		return
	}
	kept.waitingSince = old.waitingSince
	l.tombstones[topic] = kept
}

// removable returns the entry index up to which a topic's tombstones may be removed now.
func (w *workspace) removable(t *catalog.Compactable) uint64 {
	compacted := w.progress.compacted()
	permitted := w.permittedTombstones(tombstoneMillis(&t.Policy))
	if planted.Bug("tombstone goes early") {
		permitted = compacted
	}
	return t.Removable(permitted, compacted)
}

// tombstoneSummary describes the tombstones of all topics.
type tombstoneSummary struct {
	// removable counts the topics with tombstones that can be removed now. mostlyRemovable counts those in which that
	// holds for at least half of the range of entries with tombstones.
	removable, mostlyRemovable int
	// awaited is the last entry that turned compaction on for a topic with tombstones, or 0. These tombstones stay
	// until compaction has passed that entry.
	awaited uint64
	waiting bool          // a tombstone is waiting for all nodes to compact past it
	delay   time.Duration // see Delay.Tombstones
}

// watchTombstones summarizes the tombstones of all topics. It starts the timer for those that can be removed now. For
// the others, it asks the leader to append the time to the log when their delete.retention.ms ends.
func (c *compactor) watchTombstones() (sum tombstoneSummary, err error) {
	var bound, longestWait int64
	for id, r := range c.ledger.tombstones {
		t, err := c.catalog.Compaction().Partition(id)
		if err != nil {
			return sum, err
		}
		if !t.Compact {
			delete(c.ledger.tombstones, id)
			continue
		}
		// No tombstone can go until all nodes have compacted past it, and past t.Since, the entry that turned
		// compaction on.
		first, removable := max(r.oldest, t.Since), c.removable(&t)
		sum.awaited = max(sum.awaited, t.Since)
		switch h := c.ledger.lagging[id]; {
		case removable < r.oldest:
			c.deadlines.wakeAt(c.catalog.Clock().TombstonesAt(id, first, tombstoneMillis(&t.Policy)))
		case h != nil && (h.reason.expensive() || h.reason.needsRetry()): // such a lagging topic has its own timer
		default:
			bound = shorter(bound, c.compactionBound(&t.Policy))
			sum.removable++
			if removable >= r.oldest+(r.newest-r.oldest)/2 {
				sum.mostlyRemovable++
			}
		}
		// Measure how long the topic has waited for the slowest node, so that a long delay can be reported.
		if first > c.watermarks.Tombstones.Of(id) {
			r.waitingSince = cmp.Or(r.waitingSince, c.deadlines.clock)
			sum.waiting = true
			longestWait = max(longestWait, c.deadlines.clock-r.waitingSince)
		} else {
			r.waitingSince = 0
		}
		c.ledger.tombstones[id] = r
	}
	c.deadlines.tombstones = c.deadlines.updateTimer(c.deadlines.tombstones, c.deadlines.clock, bound)
	if longestWait > c.defaultCompactionBound() {
		sum.delay = time.Duration(longestWait) * time.Millisecond
	}
	return sum, nil
}
