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
	lastIndex, committedIndex, sealedIndex, appliedIndex, keepFromIndex uint64 // rebuilding the metadata needs the entries from keepFromIndex on

	repaired   uint64            // grows with each repair of damage
	segments   int               // number of segments in the log
	bytes      int64             // size of all entries
	progress   watermark.Tracker // how far the node has cleaned its log
	durable    watermark.State   // how much of that progress it has saved on disk
	lowOnSpace bool
}

// idleState remembers the cleaner's last full run, so that later runs can be skipped while nothing changes.
type idleState struct {
	inputs runInputs         // the state of the log and of the metadata when that run began
	until  int64             // the time at which the next full run is necessary, even if that state stays the same
	open   []storage.Segment // the segments that were not sealed when that run ended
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
	now := c.inputs()
	same := now == c.idle.inputs
	if same && c.deadlines.clockMillis < c.idle.until {
		if changed, err := c.inventory.continuePass(c.idle.open); !changed || err != nil {
			return err
		}
	}
	c.idle = idleState{inputs: now}
	err := c.run()
	// One run can create work for the next, so the cleaner rests only after two runs in a row have seen the same state.
	if same && err == nil && !c.hasWork() {
		c.idle.until = c.nextWork()
		_, c.idle.open = c.log.Segments()
	}
	return err
}

// hasWork reports whether the cleaner's last run has left unfinished work, so that the next run must not be skipped.
func (c *Cleaner) hasWork() bool {
	behind := c.watermarks.MustCompactUpTo(c.progress.compacted()) > 0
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
	// Three timers concern the whole log: for removing tombstones, compacting everything, and removing aborted batches.
	first := earliest(timer{running: true, beginAt: math.MaxInt64}, earliest(c.deadlines.tombstoneTimer, c.deadlines.fullCompaction))
	first = earliest(first, c.deadlines.abortedTimer)
	// Each segment has timers for cleaning it, and for getting the leader's permission to compact it.
	for _, t := range c.deadlines.timers {
		first = earliest(first, earliest(t.earliestCleaning(), t.askPermission))
	}
	// Each segment must be scanned several times within the shortest segment.ms of its topics.
	for entries, scanned := range c.inventory.sealedStats {
		if t := c.deadlines.timers[entries.prevIndex]; t != nil && scanned.minSegmentMillis > 0 {
			first.beginAt = min(first.beginAt, t.lastScannedAt+scanned.minSegmentMillis/scansPerBound)
		}
	}
	return first.beginAt
}

// continuePass rescans the next few segments of an idle log. Successive calls make a pass through all segments. It
// stops and reports true at a segment whose contents or deadlines have changed, because that segment may need cleaning.
func (v *inventory) continuePass(unsealed []storage.Segment) (changed bool, err error) {
	if v.sizes.counts == nil { // the previous pass is finished, so begin a new one
		v.scannedUpTo = 0
		v.sizes.beginPass()
	}
	wake := v.deadlines.clockEntryAtMillis // when the cleaner next needs the leader to record the time
	for rows := 0; rows < rowsPerRun; {
		s, ok := v.log.SealedFrom(v.scannedUpTo + 1)
		if !ok { // no sealed segment is left, so the pass ends with the unsealed ones
			err := v.scanUnsealed(unsealed, true) // true: publish the partition sizes that the pass has measured
			return v.firstErr != nil, err
		}
		// Scanning a segment updates its cleaning deadlines (timers). Remember the old ones, to detect a change.
		t := v.deadlines.timersOf(&s)
		pending, release := t.earliestCleaning(), t.askPermission
		scanned, err := v.scanSegment(&s, true, true) // s is sealed, and counts towards the partition sizes
		if err != nil {
			return false, err
		}
		old := v.sealedStats[indexRangeOf(&s)]
		v.sealedStats[indexRangeOf(&s)], v.scannedUpTo = scanned, s.EndLogPos.Index
		timersChanged := t.earliestCleaning() != pending || t.askPermission != release || v.deadlines.clockEntryAtMillis != wake
		if scanned != old || timersChanged || v.firstErr != nil {
			return true, nil
		}
		rows += max(scanned.batches, minSegmentRows) // the work is counted in index rows, one for each batch
	}
	return false, v.scanUnsealed(unsealed, false)
}
