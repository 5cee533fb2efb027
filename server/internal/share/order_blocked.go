package share

import (
	"math"

	"github.com/zue-log/zue/server/internal/keyorder"
)

// This file reports what the order by key holds back.

// isStuck reports whether none of the partition's jobs can run, except for those that keep failing.
func isStuck(q *queue, p *Progress) bool {
	return q.order != nil && q.order.lines.Ready() == 0 && q.inFlightCount == 0 && p.Delayed == p.Failing
}

// BlockedKey is a job for which the later jobs of its key wait.
type BlockedKey struct {
	Offset uint64
	// State is that of a failed job, such as "rejected", or else "retrying" or "running".
	State  string
	Failed bool
	// Waiting counts the later jobs of the key, as far as the group has read them.
	Waiting int
}

// Blockage sums up what waits in a partition because of the order by key.
type Blockage struct {
	// Keys counts the failed jobs that block their keys. After a change of the leader, it can include jobs without a key,
	// until a worker asks for jobs.
	Keys int
	// Full says that the lines have no room, so that the later jobs of all keys wait.
	Full bool
}

// eachBlockingFailure calls visit with the ranges of failed jobs that block their keys, or may do so.
func eachBlockingFailure(q *queue, visit func(parkedSpan)) {
	ordering := q.group.settings().Ordering
	if !ordering.BlockOnFailure || q.parked.failedRanges+q.parked.unwrittenDeadLetters() == 0 {
		return
	}
	var known order
	if q.order != nil && q.order.Ordering == ordering {
		known = *q.order
	}
	blocks := func(s State) bool { return ordering.holdsKey(s) && !s.awaitsWorker() }
	for _, s := range q.parked.find(q.expiredUpTo, math.MaxUint64, blocks) {
		for ; s.first < min(s.end, known.cursor); s.first++ {
			if _, isHead := known.lines.Behind(s.first); isHead {
				visit(s.within(s.first, s.first+1))
			}
		}
		if s.first < s.end {
			visit(s)
		}
	}
}

// BlockageOf returns what the order by key holds back in a group's partition.
func BlockageOf(m *Machine, name string, partition uint32) (b Blockage) {
	if q := m.queue(name, partition); q != nil {
		eachBlockingFailure(q, func(s parkedSpan) { b.Keys += int(s.length()) })
		b.Full = q.order != nil && q.order.full && q.order.lines.Ready() == 0
	}
	return b
}

// Blockages adds up [BlockageOf] by group, and omits the counts that are 0. Deleted partitions do not count.
func Blockages(m *Machine, deleted func(partition uint32) bool) (keys, fullPartitions map[string]int) {
	keys, fullPartitions = map[string]int{}, map[string]int{}
	for name, g := range m.groups {
		if !g.settings().Ordering.ByKey {
			continue
		}
		for partition := range g.queues {
			if deleted(partition) {
				continue
			}
			b := BlockageOf(m, name, partition)
			if b.Keys > 0 {
				keys[name] += b.Keys
			}
			if b.Full {
				fullPartitions[name]++
			}
		}
	}
	return keys, fullPartitions
}

// BlockedKeys calls visit for the jobs of a group's partition that have failed and block their keys, and for the others
// that later jobs wait for. Of the failed jobs whose keys were not read yet, it visits at most n of each range.
func BlockedKeys(m *Machine, name string, partition uint32, n int, visit func(BlockedKey)) {
	q := m.queue(name, partition)
	if q == nil {
		return
	}
	var lines keyorder.Lines
	if q.order != nil && q.order.Ordering == q.group.settings().Ordering {
		lines = q.order.lines
	}
	eachBlockingFailure(q, func(s parkedSpan) {
		for offset := s.first; offset < min(s.end, s.first+uint64(n)); offset++ {
			waiting, _ := lines.Behind(offset)
			visit(BlockedKey{offset, s.state.String(), true, waiting})
		}
	})
	for offset, waiting := range lines.Heads() {
		switch run := q.runAt(offset); {
		case waiting == 0:
		case q.parked.stateAt(offset) == delayed, run != nil && run.failures > 0:
			visit(BlockedKey{offset, "retrying", false, waiting})
		case run != nil && run.lock != nil:
			visit(BlockedKey{offset, "running", false, waiting})
		}
	}
}
