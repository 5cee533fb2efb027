package cleaner

import (
	"cmp"
	"errors"
	"time"
)

// Needs is what a cleaner needs from the leader to meet its deadlines.
type Needs struct {
	// Wanted is the index up to which it waits for the permission to clean, or 0.
	Wanted uint64
	// Wake is a time, in milliseconds since 1970, after which it needs a clock entry; or 0.
	Wake int64
}

// schedule is what other goroutines know about the timers.
type schedule struct {
	Needs
	first      timer         // the earliest one with a deadline
	tombstones time.Duration // as in Delay
	topics     []SlowTopic   // as in Delay
	// obstacle is the reason why the last call of Run has left work undone, or nil.
	obstacle error
}

// errIncomplete is the obstacle after a compaction that has left obsolete records.
var errIncomplete = errors.New("compaction has skipped a segment that it could not clean: see the server's log")

// request ends the active segment if its timers are due, and tells other goroutines what the cleaner needs. The log may be cleaned up
// to index limit.
func (c *Cleaner) request(limit uint64) (err error) {
	if c.compactor.tombstones, err = c.compactor.watchTombstones(); err != nil {
		return err
	}
	next := schedule{
		Needs: Needs{Wake: c.deadlines.wake}, first: earliest(c.deadlines.tombstones, c.deadlines.full),
		tombstones: c.compactor.tombstones.delay, topics: c.compactor.slowTopics(),
	}
	for _, h := range c.ledger.holds {
		next.first = earliest(next.first, h.timer)
		if h.reason == failed {
			next.obstacle = errIncomplete
		}
	}
	required := max(c.watermarks.RequiredCompaction(c.progress.compacted()), c.compactor.tombstones.awaited, c.deadlines.abortedDue())
	sealed, open := c.log.Segments()
	all := append(sealed, open...)
	for i := range all {
		s, t := &all[i], c.deadlines.timers[all[i].Before.Index]
		if t == nil {
			continue
		}
		next.first = earliest(next.first, t.pending())
		if t.stuck && t.removed.running {
			next.obstacle = errStuck
		}
		isOpen := i >= len(sealed)
		isDue := earliest(t.pending(), t.release).isDue(c.deadlines.clock) || !isOpen && c.inventory.mayFreeSpace(s)
		if !isOpen && s.Last.Index <= limit || !isDue && s.Before.Index >= required {
			continue
		}
		last := s.Last.Index
		if isOpen && i == len(all)-1 {
			last, err = c.log.Roll()
			if _, err := c.tolerate(err); err != nil {
				return err
			}
		}
		next.Wanted = max(next.Wanted, last)
	}
	if c.deadlines.failedSince != 0 || c.deadlines.tombstonesFailed {
		next.obstacle = errIncomplete
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	next.obstacle = cmp.Or(c.problem, next.obstacle)
	c.schedule = next
	return nil
}

// Needs returns what the cleaner needs from the leader.
func (c *Cleaner) Needs() Needs {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.schedule.Needs
}

// Delay says by how much a cleaner has missed its earliest deadline, and why. If neither Waiting nor Err is set, it is still working.
type Delay struct {
	// Tombstones is how long tombstones have waited until all nodes have compacted past them. It is 0 until that is longer than the
	// default of max.compaction.lag.ms.
	Tombstones time.Duration
	// Topics has up to ten topics that are hard to compact, even if no deadline is missed. Do not modify it.
	Topics []SlowTopic

	Overdue time.Duration // 0: no deadline is missed, and Waiting and Err are zero, too
	Waiting bool          // the leader has not permitted the cleaning yet
	Err     error         // why it could not clean a segment, or start a new one
}

// Delay returns the present delay.
func (c *Cleaner) Delay() Delay {
	now := c.o.Now().Milliseconds()
	c.mu.Lock()
	defer c.mu.Unlock()
	s := &c.schedule
	if !s.first.running || now <= s.first.deadline {
		return Delay{Tombstones: s.tombstones, Topics: s.topics}
	}
	return Delay{s.tombstones, s.topics, time.Duration(now-s.first.deadline) * time.Millisecond, s.Wanted > 0, s.obstacle}
}
