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

// add extends the range to an entry.
func (r *tombstoneRange) add(index uint64) {
	r.oldest = min(cmp.Or(r.oldest, index), index)
	r.newest = max(r.newest, index)
}

// noteTombstones updates where a topic may have tombstones after a compaction. left spans those that the compaction has
// kept. It has seen all tombstones up to index searched, so only the part of the old range after that index remains.
func (l *ledger) noteTombstones(topic uint32, left tombstoneRange, searched uint64) {
	old := l.tombstones[topic]
	if old.newest > searched {
		left.add(max(old.oldest, searched+1))
		left.add(old.newest)
	}
	if left.oldest == 0 {
		delete(l.tombstones, topic)
		return
	}
	left.waitingSince = old.waitingSince
	l.tombstones[topic] = left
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
		first, removable := max(r.oldest, t.Since), c.removable(&t)
		sum.awaited = max(sum.awaited, t.Since)
		switch h := c.ledger.holds[id]; {
		case removable < r.oldest:
			c.deadlines.wakeAt(c.catalog.Clock().TombstonesAt(id, first, tombstoneMillis(&t.Policy)))
		case h != nil && (h.reason.expensive() || h.reason.needsRetry()): // the hold's timer applies
		default:
			bound = shorter(bound, c.compactionBound(&t.Policy))
			sum.removable++
			if removable >= r.oldest+(r.newest-r.oldest)/2 {
				sum.mostlyRemovable++
			}
		}
		if first > c.watermarks.Tombstones.Of(id) {
			r.waitingSince = cmp.Or(r.waitingSince, c.deadlines.clock)
			sum.waiting = true
			longestWait = max(longestWait, c.deadlines.clock-r.waitingSince)
		} else {
			r.waitingSince = 0
		}
		c.ledger.tombstones[id] = r
	}
	c.deadlines.tombstones = c.deadlines.keepRunning(c.deadlines.tombstones, c.deadlines.clock, bound)
	if longestWait > c.defaultCompactionBound() {
		sum.delay = time.Duration(longestWait) * time.Millisecond
	}
	return sum, nil
}
