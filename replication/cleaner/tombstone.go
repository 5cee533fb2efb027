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
	firstIndex, lastIndex uint64
	waitingSince          int64 // since when the oldest one has waited for all nodes to compact past it, or 0
}

// add extends the range to include the log entry with this index. In an empty range, both ends are 0.
func (r *tombstoneRange) add(index uint64) {
	r.firstIndex = min(cmp.Or(r.firstIndex, index), index)
	r.lastIndex = max(r.lastIndex, index)
}

// noteTombstones updates the range of log entries in which a topic may have tombstones. A compaction has just searched
// the entries up to searchedIndex, and has left tombstones in the range kept. The new range covers kept and the
// unsearched rest of the old range. For example, old 10..90, searchedIndex 50 and kept 30..40 give 30..90.
func (l *ledger) noteTombstones(topic uint32, kept tombstoneRange, searchedIndex uint64) {
	old := l.tombstones[topic]
	if old.lastIndex > searchedIndex {
		kept.add(max(old.firstIndex, searchedIndex+1))
		kept.add(old.lastIndex)
	}
	if kept.firstIndex == 0 { // the range is empty
		delete(l.tombstones, topic)
		return
	}
	kept.waitingSince = old.waitingSince
	l.tombstones[topic] = kept
}

// tombstonesRemovableUpTo returns the entry index up to which a topic's tombstones may be removed now. That is the
// lower of how far this node has compacted, and what the cluster permits under the topic's delete.retention.ms.
func (w *workspace) tombstonesRemovableUpTo(t *catalog.Compactable) uint64 {
	compacted := w.progress.compacted()
	permitted := w.permittedTombstones(tombstoneMillis(&t.Policy))
	if planted.Bug("tombstone goes early") {
		permitted = compacted
	}
	return t.TombstonesRemovableUpTo(permitted, compacted)
}

// tombstoneSummary describes the tombstones of all topics.
type tombstoneSummary struct {
	// removableTopics counts the topics with tombstones that can be removed now. mostlyRemovableTopics counts those
	// that can lose about half or more: if a topic's tombstones lie in entries 100 to 200, removal must be allowed up
	// to entry 150.
	removableTopics, mostlyRemovableTopics int
	// When a log entry turns compaction on for a topic, the topic's tombstones stay until compaction has passed that
	// entry. lastTurnedOnIndex is the index of the last such entry, or 0.
	lastTurnedOnIndex uint64
	waiting           bool          // a tombstone is waiting for all nodes to compact past it
	delay             time.Duration // how long that wait has lasted, if it is overdue: see Delay.Tombstones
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
		// The topic's tombstones lie in the entries from r.firstIndex to r.lastIndex. Those up to entry removable can
		// go now. None can go until all nodes have compacted past the oldest, and past t.TurnedOnIndex, which turned
		// compaction on.
		first, removable := max(r.firstIndex, t.TurnedOnIndex), c.tombstonesRemovableUpTo(&t)
		sum.lastTurnedOnIndex = max(sum.lastTurnedOnIndex, t.TurnedOnIndex)
		switch h := c.ledger.lagging[id]; {
		case removable < r.firstIndex:
			// None can go yet. Nodes learn the time from the log, so ask the leader to append it when the wait ends.
			c.deadlines.requestClockEntry(c.catalog.Clock().WhenTombstonesExpire(id, first, tombstoneMillis(&t.Policy)))
		case h != nil && (h.reason.expensive() || h.reason.needsRetry()): // slow or failed: scheduled separately
		default:
			// Some can go. bound becomes the shortest time that any such topic allows for the removal.
			bound = shorter(bound, c.compactionBound(&t.Policy))
			sum.removableTopics++
			if removable >= r.firstIndex+(r.lastIndex-r.firstIndex)/2 {
				sum.mostlyRemovableTopics++
			}
		}
		// Measure how long the topic has waited for the slowest node, so that a long delay can be reported.
		if first > c.watermarks.TombstoneLimit.Of(id) {
			r.waitingSince = cmp.Or(r.waitingSince, c.deadlines.clockMillis)
			sum.waiting = true
			longestWait = max(longestWait, c.deadlines.clockMillis-r.waitingSince)
		} else {
			r.waitingSince = 0
		}
		c.ledger.tombstones[id] = r
	}
	c.deadlines.tombstoneTimer = c.deadlines.updateTimer(c.deadlines.tombstoneTimer, c.deadlines.clockMillis, bound)
	if longestWait > c.defaultCompactionBound() {
		sum.delay = time.Duration(longestWait) * time.Millisecond
	}
	return sum, nil
}
