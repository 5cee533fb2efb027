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

// include extends the range to include the log entry with this index. In an empty range, both ends are 0.
func (r *tombstoneRange) include(index uint64) {
	r.firstIndex = min(cmp.Or(r.firstIndex, index), index)
	r.lastIndex = max(r.lastIndex, index)
}

// middleIndex returns the entry index halfway through the range.
func (r *tombstoneRange) middleIndex() uint64 { return r.firstIndex + (r.lastIndex-r.firstIndex)/2 }

// noteTombstones updates the range of log entries in which a topic may have tombstones. A compaction has just searched
// the entries up to searchedIndex, and has left tombstones in the range kept. The new range covers kept and the
// unsearched rest of the old range. For example, old 10..90, searchedIndex 50 and kept 30..40 give 30..90.
func (l *ledger) noteTombstones(topic uint32, kept tombstoneRange, searchedIndex uint64) {
	old := l.tombstones[topic]
	if old.lastIndex > searchedIndex {
		kept.include(max(old.firstIndex, searchedIndex+1))
		kept.include(old.lastIndex)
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

// tombstoneStatus describes the tombstones of all topics.
type tombstoneStatus struct {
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
func (c *compactor) watchTombstones() (status tombstoneStatus, err error) {
	now := c.deadlines.clockMillis
	var allowedMillis, longestWaitMillis int64
	for id, tombstones := range c.ledger.tombstones {
		topic, err := c.catalog.Compaction().Partition(id)
		if err != nil {
			return status, err
		}
		if !topic.Compact {
			delete(c.ledger.tombstones, id)
			continue
		}
		status.lastTurnedOnIndex = max(status.lastTurnedOnIndex, topic.TurnedOnIndex)
		// All nodes must compact past the oldest tombstone, and past the entry that turned compaction on.
		awaitedIndex := max(tombstones.firstIndex, topic.TurnedOnIndex)
		if removableUpTo := c.tombstonesRemovableUpTo(&topic); removableUpTo < tombstones.firstIndex {
			// None can go yet. Nodes learn the time from the log, so ask the leader to append it when the wait ends.
			expiresAt := c.catalog.Clock().WhenTombstonesExpire(id, awaitedIndex, tombstoneMillis(&topic.Policy))
			c.deadlines.requestClockEntry(expiresAt)
		} else if !c.ledger.isScheduledSeparately(id) {
			allowedMillis = shorter(allowedMillis, c.compactionTimeLimit(&topic.Policy))
			status.removableTopics++
			if removableUpTo >= tombstones.middleIndex() {
				status.mostlyRemovableTopics++
			}
		}
		if compactedByAllNodes := c.watermarks.TombstoneLimit.Of(id); compactedByAllNodes < awaitedIndex {
			tombstones.waitingSince = cmp.Or(tombstones.waitingSince, now)
			status.waiting = true
			longestWaitMillis = max(longestWaitMillis, now-tombstones.waitingSince)
		} else {
			tombstones.waitingSince = 0
		}
		c.ledger.tombstones[id] = tombstones
	}
	c.deadlines.tombstoneTimer = c.deadlines.updateTimer(c.deadlines.tombstoneTimer, now, allowedMillis)
	if longestWaitMillis > c.defaultCompactionTimeLimit() {
		status.delay = time.Duration(longestWaitMillis) * time.Millisecond
	}
	return status, nil
}

// isScheduledSeparately reports whether a topic has its own schedule for compaction, because it is very slow to compact
// or the last attempt has failed.
func (l *ledger) isScheduledSeparately(topic uint32) bool {
	lagging := l.lagging[topic]
	return lagging != nil && (lagging.reason.expensive() || lagging.reason.needsRetry())
}
