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

// noteTombstones updates the range of log entries in which a topic may have tombstones. A compaction has just searched
// the entries up to searchedIndex, and has left tombstones in the range kept. The new range covers kept and the
// unsearched rest of the old range. For example, old 10..90, searchedIndex 50 and kept 30..40 give 30..90.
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

// removable returns the entry index up to which a topic's tombstones may be removed now. That is the lower of how far
// this node has compacted, and what the cluster permits under the topic's delete.retention.ms.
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
	// removable counts the topics with tombstones that can be removed now. mostlyRemovable counts those that can lose
	// about half or more: if a topic's tombstones lie in entries 100 to 200, removal must be allowed up to entry 150.
	removable, mostlyRemovable int
	// When a log entry turns compaction on for a topic, the topic's tombstones stay until compaction has passed that
	// entry. awaited is the index of the last such entry, or 0.
	awaited uint64
	waiting bool          // a tombstone is waiting for all nodes to compact past it
	delay   time.Duration // how long that wait has lasted, if it is overdue: see Delay.Tombstones
}

// watchTombstones checks which topics have tombstones that can be removed now, and sets the deadline for removing them.
// A tombstone can go once all nodes have compacted past it, and delete.retention.ms has passed since. The result counts
// these topics, and says whether others still wait for a slow node.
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
		// The topic's tombstones lie in the entries from r.oldest to r.newest. Those up to entry removable can go now.
		// None can go until all nodes have compacted past the oldest, and past t.Since, which turned compaction on.
		first, removable := max(r.oldest, t.Since), c.removable(&t)
		sum.awaited = max(sum.awaited, t.Since)
		switch h := c.ledger.lagging[id]; {
		case removable < r.oldest:
			// None can go yet. Nodes learn the time from the log, so ask the leader to append it when the wait ends.
			c.deadlines.wakeAt(c.catalog.Clock().TombstonesAt(id, first, tombstoneMillis(&t.Policy)))
		case h != nil && (h.reason.expensive() || h.reason.needsRetry()): // slow or failed: scheduled separately
		default:
			// Some can go. bound becomes the shortest time that any such topic allows for the removal.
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
