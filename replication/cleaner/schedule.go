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

// schedule is the summary of the cleaner's deadlines that Run publishes for [Cleaner.Needs] and [Cleaner.Delay].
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
// [Cleaner.Needs]. So far, the log may be cleaned only up to maxIndex. If a later segment must be cleaned soon, the
// cleaner asks for permission, and rolls that segment if it is the active one.
func (c *Cleaner) publishSchedule(maxIndex uint64) (err error) {
	if c.compactor.tombstones, err = c.compactor.watchTombstones(); err != nil {
		return err
	}
	next := schedule{
		Needs: Needs{ClockEntryAtMillis: c.deadlines.clockEntryAtMillis}, earliestTimer: earliest(c.deadlines.tombstoneTimer, c.deadlines.fullCompaction),
		tombstoneWait: c.compactor.tombstones.delay, topics: c.compactor.slowTopics(),
	}
	for _, h := range c.ledger.lagging { // the topics in which compaction has skipped records
		next.earliestTimer = earliest(next.earliestTimer, h.timer)
		if h.reason == failed {
			next.obstacle = errSegmentSkipped
		}
	}
	// Segments up to this entry must become cleanable even if their own timers are not due.
	required := max(
		c.watermarks.MustCompactUpTo(c.progress.compacted()), // to catch up with the other nodes
		c.compactor.tombstones.lastTurnedOnIndex,             // to pass the entry that turned compaction on
		c.deadlines.abortedDue(),                             // to remove aborted batches
	)
	sealed, open := c.log.Segments()
	all := append(sealed, open...)
	for i := range all {
		s, t := &all[i], c.deadlines.timers[all[i].StartLogPos.Index]
		if t == nil {
			continue
		}
		next.earliestTimer = earliest(next.earliestTimer, t.earliestCleaning())
		if t.erasureBlocked && t.erasure.running {
			// Deleted records cannot be erased, because their batch would be too large if it were compressed again.
			next.obstacle = errStuck
		}
		isOpen := i >= len(sealed)
		// A segment is due if it is time to clean it or to ask for permission, or if it may free space.
		isDue := earliest(t.earliestCleaning(), t.askPermission).isDue(c.deadlines.clockMillis) || !isOpen && c.inventory.mayFreeSpace(s)
		alreadyCleanable := !isOpen && s.EndLogPos.Index <= maxIndex
		canWait := !isDue && s.StartLogPos.Index >= required
		if alreadyCleanable || canWait {
			continue
		}
		last := s.EndLogPos.Index
		if isOpen && i == len(all)-1 {
			last, err = c.log.Roll()
			if _, err := c.tolerate(err); err != nil {
				return err
			}
		}
		next.CleanUpToIndex = max(next.CleanUpToIndex, last)
	}
	if c.deadlines.failedSince != 0 || c.deadlines.tombstonesFailed {
		next.obstacle = errSegmentSkipped
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	next.obstacle = cmp.Or(c.firstErr, next.obstacle)
	c.schedule = next
	return nil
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
	now := c.o.Now().Milliseconds()
	c.mu.Lock()
	defer c.mu.Unlock()
	s := &c.schedule
	// Even if no deadline is missed, report how long tombstones have waited for other nodes, and which topics are hard
	// to compact.
	if !s.earliestTimer.running || now <= s.earliestTimer.deadline {
		return Delay{Tombstones: s.tombstoneWait, Topics: s.topics}
	}
	return Delay{
		Tombstones: s.tombstoneWait,
		Topics:     s.topics,
		Overdue:    time.Duration(now-s.earliestTimer.deadline) * time.Millisecond,
		Waiting:    s.CleanUpToIndex > 0, // for the leader's permission to rewrite segments
		Err:        s.obstacle,
	}
}
