package cleaner

import (
	"cmp"
	"errors"
	"time"
)

// Needs is what a cleaner needs from the leader to meet its deadlines.
type Needs struct {
	// CleanUpToIndex is the entry index up to which the cleaner is waiting for permission to rewrite segments, or 0.
	CleanUpToIndex uint64
	// ClockEntryAtMillis is a time, in milliseconds since 1970, after which the leader should append an entry with the
	// current time, so that the cleaner sees that records have aged. It is 0 if none is needed.
	ClockEntryAtMillis int64
}

// schedule holds what Run publishes about the cleaner's deadlines for [Cleaner.Needs] and [Cleaner.Delay].
type schedule struct {
	Needs
	earliestTimer timer         // the timer with the earliest deadline
	tombstoneWait time.Duration // how long tombstones have waited for all nodes to compact, if that is unusually long
	topics        []SlowTopic   // topics that are hard to compact
	// obstacle is the reason why the last call of Run has left work undone, or nil.
	obstacle error
}

// errSegmentSkipped is reported in [Delay] after a compaction has failed to clean a segment.
var errSegmentSkipped = errors.New("compaction has skipped a segment that it could not clean: see the server's log")

// publishSchedule publishes the cleaner's earliest deadline for [Cleaner.Delay], and its requests to the leader for
// [Cleaner.Needs]. So far, the log may be cleaned only up to maxIndex.
func (c *Cleaner) publishSchedule(maxIndex uint64) (err error) {
	if c.compactor.tombstones, err = c.compactor.watchTombstones(); err != nil {
		return err
	}
	next := schedule{
		Needs:         Needs{ClockEntryAtMillis: c.deadlines.clockEntryAtMillis},
		earliestTimer: earliest(c.deadlines.tombstoneTimer, c.deadlines.fullCompaction),
		tombstoneWait: c.compactor.tombstones.delay,
		topics:        c.compactor.slowTopics(),
	}
	for _, topic := range c.ledger.lagging { // the topics in which compaction has skipped records
		next.earliestTimer = earliest(next.earliestTimer, topic.timer)
		if topic.reason == segmentFailed {
			next.obstacle = errSegmentSkipped
		}
	}
	if err := c.scheduleSegments(&next, maxIndex); err != nil {
		return err
	}
	if c.deadlines.lastCompactionFailed() || c.deadlines.tombstonesFailed {
		next.obstacle = errSegmentSkipped
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	next.obstacle = cmp.Or(c.firstErr, next.obstacle)
	c.schedule = next
	return nil
}

// scheduleSegments adds the deadlines of all segments to next. If a segment beyond permittedIndex must be cleaned soon,
// it also adds a request for the leader's permission, and rolls the segment if it is the active one.
func (c *Cleaner) scheduleSegments(next *schedule, permittedIndex uint64) error {
	urgentUpTo := c.urgentUpTo()
	sealed, unsealed := c.log.Segments()
	all := append(sealed, unsealed...)
	for i := range all {
		s := &all[i]
		timers := c.deadlines.timers[s.StartLogPos.Index]
		if timers == nil {
			continue
		}
		next.earliestTimer = earliest(next.earliestTimer, timers.earliestCleaning())
		if timers.erasureBlocked && timers.erasure.running {
			next.obstacle = errStuck
		}
		isSealed := i < len(sealed)
		if isSealed && s.EndLogPos.Index <= permittedIndex {
			continue
		}
		timerIsDue := earliest(timers.earliestCleaning(), timers.askPermission).isDue(c.deadlines.clockMillis)
		relievesFullDisk := isSealed && c.inventory.mayFreeSpace(s)
		mustCleanSoon := timerIsDue || relievesFullDisk || s.StartLogPos.Index < urgentUpTo
		if !mustCleanSoon {
			continue
		}
		lastIndex := s.EndLogPos.Index
		if isActive := !isSealed && i == len(all)-1; isActive {
			var err error
			lastIndex, err = c.log.Roll()
			if fatal := c.logUnlessFatal(err); fatal != nil {
				return fatal
			}
		}
		next.CleanUpToIndex = max(next.CleanUpToIndex, lastIndex)
	}
	return nil
}

// urgentUpTo returns the entry index up to which segments must be cleaned even if their own deadlines are far away.
func (c *Cleaner) urgentUpTo() uint64 {
	return max(
		c.watermarks.MustCompactUpTo(c.progress.compacted()), // to catch up with the other nodes
		c.compactor.tombstones.lastTurnedOnIndex,             // tombstones wait for the entry that turned compaction on
		c.deadlines.abortedDue(),                             // to remove aborted batches
	)
}

// Needs returns what the cleaner needs from the leader.
func (c *Cleaner) Needs() Needs {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.schedule.Needs
}

// Delay says by how much the log cleaner has missed its earliest deadline, and why. If Overdue is set, but neither
// Waiting nor Err, nothing blocks the cleaner: it just has not finished yet.
type Delay struct {
	// Tombstones is how long tombstones have been unremovable because some node has not compacted past them. It is 0
	// until that time exceeds the default of max.compaction.lag.ms.
	Tombstones time.Duration
	// Topics has up to ten topics that are hard to compact, even if no deadline is missed. Do not modify it.
	Topics []SlowTopic

	Overdue time.Duration // 0: no deadline is missed, and Waiting and Err are zero, too
	Waiting bool          // the leader has not permitted the cleaning yet
	Err     error         // why it could not clean a segment, or start a new one
}

// Delay reports whether the cleaner has missed a deadline for erasing or compacting records, and why.
func (c *Cleaner) Delay() Delay {
	now := c.opts.Now().Milliseconds()
	c.mu.Lock()
	defer c.mu.Unlock()
	s := &c.schedule
	delay := Delay{Tombstones: s.tombstoneWait, Topics: s.topics} // reported even if no deadline is missed
	if s.earliestTimer.running && now > s.earliestTimer.deadline {
		delay.Overdue = time.Duration(now-s.earliestTimer.deadline) * time.Millisecond
		delay.Waiting = s.CleanUpToIndex > 0 // for the leader's permission to rewrite segments
		delay.Err = s.obstacle
	}
	return delay
}
