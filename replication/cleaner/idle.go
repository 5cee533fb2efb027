package cleaner

import (
	"math"

	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// A complete run goes through the list of all segments several times. While nothing changes and no timer is due, it would find no
// work. So a run in a large, idle log only continues the pass of look.

// manySegments is the number of segments above which a complete run takes much longer than its part of the pass.
const manySegments = rowsPerRun / leastRows

// inputs has all that decides what a run does, except for the time and the contents of old segments.
type inputs struct {
	last, committed, sealed, applied, keep uint64 // indexes
	repaired                               uint64
	segments                               int
	bytes                                  int64
	progress                               watermark.Tracker
	durable                                watermark.State
	urgent                                 bool
}

// idle is what a complete run leaves for the next runs.
type idle struct {
	inputs inputs            // at its beginning
	until  int64             // the time at which the next complete run is necessary, even with the same inputs
	open   []storage.Segment // the segments that are not sealed
}

// inputs returns the present inputs.
func (c *Cleaner) inputs() inputs {
	m := c.log.Metrics()
	sealed, _ := c.log.SealedBefore(math.MaxUint64)
	return inputs{last: m.LastIndex, committed: m.CommittedIndex, sealed: sealed.Last.Index, applied: c.catalog.Applied(),
		keep: c.log.State().Keep, repaired: m.Repaired, segments: m.Segments, bytes: m.EntryBytes, urgent: c.urgent,
		progress: *c.progress.snapshot(), durable: c.catalog.Durable()}
}

// runUnlessIdle is like run, but does less in a large, idle log.
func (c *Cleaner) runUnlessIdle() error {
	if len(c.inventory.known) <= manySegments {
		c.idle = idle{}
		return c.run()
	}
	now := c.inputs()
	same := now == c.idle.inputs
	if same && c.deadlines.clock < c.idle.until {
		if changed, err := c.inventory.continuePass(c.idle.open); !changed || err != nil {
			return err
		}
	}
	c.idle = idle{inputs: now}
	err := c.run()
	// Work of one run can lead to more in the next one, so only the second run with the same inputs counts.
	if same && err == nil && !c.hasWork() {
		c.idle.until = c.nextWork()
		_, c.idle.open = c.log.Segments()
	}
	return err
}

// hasWork reports whether the last run has left something that the next one must try again, or watch.
func (c *Cleaner) hasWork() bool {
	behind := c.watermarks.RequiredCompaction(c.progress.compacted()) > 0
	return c.problem != nil || len(c.ledger.holds) > 0 || c.rewriter.forced > 0 || c.compactor.tombstones.waiting || behind || c.Needs().Wanted > 0
}

// nextWork returns the earliest time at which a timer is due, or a segment is stale.
func (c *Cleaner) nextWork() int64 {
	first := earliest(timer{running: true, due: math.MaxInt64}, earliest(c.deadlines.tombstones, c.deadlines.full))
	first = earliest(first, c.deadlines.abortedTimer)
	for _, t := range c.deadlines.timers {
		first = earliest(first, earliest(t.pending(), t.release))
	}
	for entries, at := range c.inventory.known {
		if t := c.deadlines.timers[entries.before]; t != nil && at.bound > 0 {
			first.due = min(first.due, t.looked+at.bound/looksPerBound)
		}
	}
	return first.due
}

// continuePass does the part of look that belongs to its pass. It stops at a segment that may need work, and then reports true.
func (v *inventory) continuePass(open []storage.Segment) (changed bool, err error) {
	if v.sizes.counts == nil {
		v.next = 0
		v.sizes.beginPass()
	}
	wake := v.deadlines.wake
	for rows := 0; rows < rowsPerRun; {
		s, ok := v.log.SealedFrom(v.next + 1)
		if !ok {
			err := v.lookAtOpen(open, true)
			return v.problem != nil, err
		}
		t := v.deadlines.timersOf(&s)
		pending, release := t.pending(), t.release
		at, err := v.content(&s, true, true)
		if err != nil {
			return false, err
		}
		old := v.known[spanOf(&s)]
		v.known[spanOf(&s)], v.next = at, s.Last.Index
		if at != old || t.pending() != pending || t.release != release || v.deadlines.wake != wake || v.problem != nil {
			return true, nil
		}
		rows += max(at.batches, leastRows)
	}
	return false, v.lookAtOpen(open, false)
}
