package cleaner

import (
	"math"

	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// A full run goes through the list of all segments several times. While nothing changes and no timer is due, it would
// find no work. So in a large, idle log, a run only continues the incremental scan of the segments.

// manySegments is the number of segments above which the cleaner skips full runs while the log is idle, because they
// would take much longer than the incremental scan that each run must do anyway.
const manySegments = rowsPerRun / minSegmentRows

// runInputs holds everything that determines what a run of the cleaner does, except for the time and the contents of
// old segments. If two runs have equal inputs, the log is idle.
type runInputs struct {
	last, committed, sealed, applied, keep uint64 // indexes
	repaired                               uint64
	segments                               int
	bytes                                  int64
	progress                               watermark.Tracker
	durable                                watermark.State
	lowOnSpace                             bool
}

// idleState remembers the cleaner's last full run, so that later runs can be skipped while nothing changes.
type idleState struct {
	inputs runInputs         // at the beginning of that run
	until  int64             // the time at which the next complete run is necessary, even with the same inputs
	open   []storage.Segment // the segments that are not sealed
}

// inputs captures the state of the log and the catalog, so that the cleaner can tell whether anything has changed.
func (c *Cleaner) inputs() runInputs {
	m := c.log.Metrics()
	sealed, _ := c.log.SealedBefore(math.MaxUint64)
	return runInputs{
		last:       m.LastIndex,
		committed:  m.CommittedIndex,
		sealed:     sealed.Last.Index,
		applied:    c.catalog.Applied(),
		keep:       c.log.State().Keep,
		repaired:   m.Repaired,
		segments:   m.Segments,
		bytes:      m.EntryBytes,
		lowOnSpace: c.lowOnSpace,
		progress:   *c.progress.snapshot(),
		durable:    c.catalog.Durable(),
	}
}

// runUnlessIdle performs a full cleaning cycle, unless the log is large, nothing has changed, and no timer is due. In
// that case it only continues the incremental scan of the segments.
func (c *Cleaner) runUnlessIdle() error {
	if len(c.inventory.known) <= manySegments {
		c.idle = idleState{}
		return c.run()
	}
	now := c.inputs()
	same := now == c.idle.inputs
	if same && c.deadlines.clock < c.idle.until {
		if changed, err := c.inventory.continuePass(c.idle.open); !changed || err != nil {
			return err
		}
	}
	c.idle = idleState{inputs: now}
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
	return c.firstErr != nil ||
		len(c.ledger.holds) > 0 ||
		c.rewriter.dueBytes > 0 ||
		c.compactor.tombstones.waiting ||
		behind ||
		c.Needs().Wanted > 0
}

// nextWork returns the earliest time at which a timer is due, or a segment must be scanned again.
func (c *Cleaner) nextWork() int64 {
	first := earliest(timer{running: true, due: math.MaxInt64}, earliest(c.deadlines.tombstones, c.deadlines.full))
	first = earliest(first, c.deadlines.abortedTimer)
	for _, t := range c.deadlines.timers {
		first = earliest(first, earliest(t.pending(), t.release))
	}
	for entries, at := range c.inventory.known {
		if t := c.deadlines.timers[entries.before]; t != nil && at.bound > 0 {
			first.due = min(first.due, t.lastScannedAt+at.bound/scansPerBound)
		}
	}
	return first.due
}

// continuePass scans the next few segments of an idle log, continuing the incremental pass through all of them. It
// stops and reports true at a segment that may need cleaning. open lists the segments that are not sealed.
func (v *inventory) continuePass(open []storage.Segment) (changed bool, err error) {
	if v.sizes.counts == nil {
		v.next = 0
		v.sizes.beginPass()
	}
	wake := v.deadlines.wake
	for rows := 0; rows < rowsPerRun; {
		s, ok := v.log.SealedFrom(v.next + 1)
		if !ok {
			err := v.scanUnsealed(open, true)
			return v.firstErr != nil, err
		}
		t := v.deadlines.timersOf(&s)
		pending, release := t.pending(), t.release
		at, err := v.scanSegment(&s, true, true)
		if err != nil {
			return false, err
		}
		old := v.known[spanOf(&s)]
		v.known[spanOf(&s)], v.next = at, s.Last.Index
		timersChanged := t.pending() != pending || t.release != release || v.deadlines.wake != wake
		if at != old || timersChanged || v.firstErr != nil {
			return true, nil
		}
		rows += max(at.batches, minSegmentRows)
	}
	return false, v.scanUnsealed(open, false)
}
