package cleaner

import (
	"math"

	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// A full run goes through the list of all segments several times. While nothing changes and no timer is due, it would
// find no work. So in a large, idle log, a run only continues the incremental scan of the segments.

// manySegments is the number of segments that one run of the cleaner can rescan at most. In a log with more, a run
// would spend most of its time just walking the list of segments. So while such a log is idle, the cleaner skips most
// work.
const manySegments = rowsPerRun / minSegmentRows

// runInputs holds everything that determines what a run of the cleaner does, except for the time and the contents of
// old segments. If two runs have equal inputs, the log is idle.
type runInputs struct {
	lastIndex, committedIndex, sealedIndex, appliedIndex uint64

	keepFromIndex uint64            // the first entry that is needed to rebuild the metadata
	repaired      uint64            // grows with each repair of damage
	segments      int               // number of segments in the log
	bytes         int64             // size of all entries
	progress      watermark.Tracker // how far the node has cleaned its log
	durable       watermark.State   // how much of that progress it has saved on disk
	lowOnSpace    bool
}

// idleState remembers the cleaner's last full run, so that later runs can be skipped while nothing changes.
type idleState struct {
	inputs   runInputs         // the state of the log and of the metadata when that run began
	until    int64             // the time at which the next full run is necessary, even if that state stays the same
	unsealed []storage.Segment // the segments that were not sealed when that run ended
}

// inputs captures the state of the log and the catalog, so that the cleaner can tell whether anything has changed.
func (c *Cleaner) inputs() runInputs {
	m := c.log.Metrics()
	sealed, _ := c.log.SealedBefore(math.MaxUint64)
	return runInputs{
		lastIndex:      m.LastIndex,
		committedIndex: m.CommittedIndex,
		sealedIndex:    sealed.EndLogPos.Index,
		appliedIndex:   c.catalog.AppliedIndex(),
		keepFromIndex:  c.log.State().KeepFromIndex,
		repaired:       m.Repaired,
		segments:       m.Segments,
		bytes:          m.EntryBytes,
		lowOnSpace:     c.lowOnSpace,
		progress:       *c.progress.snapshot(),
		durable:        c.catalog.SavedCleaningState(),
	}
}

// runUnlessIdle performs a full run of the cleaner, but skips it for a large, idle log. Idle means that the log and the
// catalog (c.inputs) are the same as at the last run, and that no deadline is due. It then only scans the next few
// segments for removable records, and does the full run after all if that scan finds a change.
func (c *Cleaner) runUnlessIdle() error {
	if len(c.inventory.sealedStats) <= manySegments {
		c.idle = idleState{}
		return c.run()
	}
	inputs := c.inputs()
	unchanged := inputs == c.idle.inputs
	if unchanged && c.deadlines.clockMillis < c.idle.until {
		if foundChange, err := c.inventory.continuePass(c.idle.unsealed); !foundChange || err != nil {
			return err
		}
	}
	c.idle = idleState{inputs: inputs}
	err := c.run()
	// One run can create work for the next, so the cleaner rests only after two runs in a row have seen the same state.
	if unchanged && err == nil && !c.hasWork() {
		c.idle.until = c.nextWork()
		_, c.idle.unsealed = c.log.Segments()
	}
	return err
}

// hasWork reports whether the cleaner's last run has left unfinished work, so that the next run must not be skipped.
func (c *Cleaner) hasWork() bool {
	behind := c.compactionIsBehindCluster()
	return c.firstErr != nil ||
		len(c.ledger.lagging) > 0 || // the compaction of a topic had to wait
		c.rewriter.dueBytes > 0 || // segments were rewritten for a deadline, and more may follow
		c.compactor.tombstones.waiting || // tombstones wait until all nodes have compacted past them
		behind || // this node has compacted less than the cluster requires
		c.Needs().CleanUpToIndex > 0 // segments wait for the leader's permission to rewrite them
}

// nextWork returns until when the cleaner can rest if the log stays idle, in milliseconds on the clock of Options.Now.
// That is the earliest time at which a timer is due, or a segment must be scanned again.
func (c *Cleaner) nextWork() int64 {
	first := timer{running: true, beginAt: never}
	for _, t := range []timer{c.deadlines.tombstoneTimer, c.deadlines.fullCompaction, c.deadlines.abortedTimer} {
		first = earliest(first, t)
	}
	// Each segment has timers for cleaning it, and for getting the leader's permission to compact it.
	for _, t := range c.deadlines.timers {
		first = earliest(first, earliest(t.earliestCleaning(), t.askPermission))
	}
	// Each segment must be scanned several times within the shortest segment.ms of its topics.
	for entries, scanned := range c.inventory.sealedStats {
		if t := c.deadlines.timers[entries.prevIndex]; t != nil && scanned.minSegmentMillis > 0 {
			first.beginAt = min(first.beginAt, t.lastScannedAt+scanned.minSegmentMillis/scansPerTimeLimit)
		}
	}
	return first.beginAt
}

// continuePass rescans the next few segments of an idle log. Successive calls make a pass through all segments. It
// stops and reports true at a segment whose contents or deadlines have changed, because that segment may need cleaning.
func (v *inventory) continuePass(unsealed []storage.Segment) (changed bool, err error) {
	v.beginPassIfNeeded()
	for rows := 0; rows < rowsPerRun; { // the work is counted in index rows, one for each batch
		s, ok := v.log.SealedFrom(v.scannedUpTo + 1)
		if !ok { // no sealed segment is left
			err := v.finishPass(unsealed)
			return v.firstErr != nil, err
		}
		oldTimers := v.deadlines.snapshotTimers(&s)
		oldStats := v.sealedStats[indexRangeOf(&s)]
		stats, err := v.scanSegment(&s, scanMode{sealed: true, measureSizes: true})
		if err != nil {
			return false, err
		}
		v.sealedStats[indexRangeOf(&s)] = stats
		v.scannedUpTo = s.EndLogPos.Index
		if stats != oldStats || v.deadlines.snapshotTimers(&s) != oldTimers || v.firstErr != nil {
			return true, nil
		}
		rows += max(stats.batches, minSegmentRows)
	}
	return false, v.scanUnsealed(unsealed, scanMode{measureSizes: false})
}

// timerSnapshot holds the times that the scan of a segment can change. Comparing two shows whether it has found work.
type timerSnapshot struct {
	cleaning           timer // when to rewrite the segment
	askPermission      timer // when to ask the leader for permission to compact it
	clockEntryAtMillis int64 // when the leader should append the current time to the log
}

// snapshotTimers returns the times at which the cleaner plans to act on segment s, for comparing them after a scan.
func (d *deadlines) snapshotTimers(s *storage.Segment) timerSnapshot {
	t := d.timersOf(s)
	return timerSnapshot{t.earliestCleaning(), t.askPermission, d.clockEntryAtMillis}
}
