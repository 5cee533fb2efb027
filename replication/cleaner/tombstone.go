package cleaner

import (
	"cmp"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
)

// tombstoneRange has the entries in which a topic may have tombstones, as far as compaction has read it. It is zero if there are none.
type tombstoneRange struct {
	oldest, newest uint64
	waitingSince   int64 // when the cleaner first saw oldest above the cluster's limit, or 0
}

// add extends the range to an entry.
func (r *tombstoneRange) add(index uint64) {
	r.oldest = min(cmp.Or(r.oldest, index), index)
	r.newest = max(r.newest, index)
}

// noteTombstones records that a compaction has left these tombstones of a topic, and no others up to index searched.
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

// removable returns the index up to which the tombstones of a topic may go now.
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
	// removable is the number of topics with tombstones that can go. In mostlyRemovable of them, that is true of half of their range.
	removable, mostlyRemovable int
	// awaited is an entry that must be compacted before some tombstones can go, because it has made their topic compacted; or 0.
	awaited uint64
	waiting bool          // a tombstone is above the cluster's limit
	delay   time.Duration // see Delay.Tombstones
}

// watchTombstones runs the timer for tombstones that can go, and asks for a clock entry when others can.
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
		case h != nil && (h.reason.expensive() || h.reason.retried()): // the hold's timer applies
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
