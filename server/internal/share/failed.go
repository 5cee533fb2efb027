package share

import (
	"math"
	"slices"

	"github.com/zue-log/zue/replication/statelog"
)

// This file keeps the list of the jobs that a queue has given up, and delivers them again.

// Drop describes jobs of one queue that were dropped for the same reason.
type Drop struct {
	Group     string
	Partition uint32
	Reason    State
	// Count of the offsets from First to Last were dropped.
	Count, First, Last uint64
}

// merge adds the jobs of other to d if both have the same queue and reason, and reports whether they have.
func (d *Drop) merge(other Drop) bool {
	if d.Partition != other.Partition || d.Reason != other.Reason || d.Group != other.Group {
		return false
	}
	d.Count += other.Count
	d.First = min(d.First, other.First)
	d.Last = max(d.Last, other.Last)
	return true
}

// AddDrop merges a drop into one of a list, or else appends it.
func AddDrop(drops []Drop, d Drop) []Drop {
	for i := range drops {
		if drops[i].merge(d) {
			return drops
		}
	}
	return append(drops, d)
}

// unlistedCounts has the numbers of the failed offsets that a queue has forgotten because its list was full.
type unlistedCounts struct{ deadLettered, dropped uint64 }

// fail parks the offsets from first to end in a failed state. If the list of failed offsets may not grow, it loses an old span.
func (q *queue) fail(first, end uint64, state State) {
	before := q.parked.listed
	q.park(span{first: first, end: end, state: state})
	if state.dropped() {
		q.drops = AddDrop(q.drops, Drop{q.group.name, q.partition, state, end - first, first, end - 1})
	}
	if q.parked.listed <= max(before, minListed) || q.group.mayList(0) {
		return
	}
	longest := q
	for _, other := range q.group.queues {
		if other.parked.listed > longest.parked.listed {
			longest = other
		}
	}
	if !longest.unlistOne() { // all its spans are redriven
		q.unlistOne()
	}
}

// unlistOne removes the failed span that is needed least, and reports whether the queue had one. That is the first one if its records
// are gone. Otherwise, dead-lettered jobs go before dropped ones, of which the list is the only trace.
func (q *queue) unlistOne() bool {
	spans := q.parked.spans
	at := slices.IndexFunc(spans, func(s span) bool { return s.state.failed() })
	if at < 0 {
		return false
	}
	removed := spans[at].end <= q.expiredUpTo
	if !removed && q.parked.offsets[DeadLettered] > 0 {
		at = slices.IndexFunc(spans, func(s span) bool { return s.state == DeadLettered })
	}
	victim := spans[at]
	switch {
	case victim.state.dropped():
		q.unlisted.dropped += victim.length()
	case !removed: // otherwise, no redrive misses these jobs
		q.unlisted.deadLettered += victim.length()
	}
	q.park(victim.as(unparked))
	q.saveLater()
	return true
}

// mayList reports whether the group can keep its listed spans, and n more. The lists of an owner get at most a quarter of
// the memory that the owner could use, so that old failures never stop deliveries.
func (g *group) mayList(n int) bool {
	m := g.machine
	return g.listed+n <= maxListed && m.config.Queues.HasFreeSpace(g.owner, 3*int64(m.listed[g.owner]+n)*spanMemory)
}

// expire drops the jobs before the log start offset. A locked job stays, because its worker has the record and may still finish it.
func (q *queue) expire(start uint64) {
	q.update(0, start, func(r *run) (pending bool) {
		if r.lock == nil {
			q.fail(r.first, r.end, Expired)
		}
		return r.lock != nil
	})
	if q.next < start {
		q.fail(q.next, start, Expired)
		q.next = start
	}
	if q.expiredUpTo < start {
		q.expiredUpTo = start
		for _, s := range q.parked.find(0, start, State.awaitsWorker) {
			q.fail(s.first, s.end, Expired)
		}
	}
}

// Expire drops the jobs of a group whose records were removed. start returns the log start offset of a partition. The next tick saves that.
func (m *Machine) Expire(name string, start func(partition uint32) uint64) {
	g := m.groups[name]
	if g == nil {
		return
	}
	for _, partition := range m.Partitions(name) { // in order, so that the records are the same in each simulation
		q := g.queues[partition]
		q.expire(start(partition))
		q.saveLater()
	}
}

// Failure has the failed offsets from First to End, without End.
type Failure struct {
	First, End uint64
	State      State
}

// Failures returns the failed offsets of a queue, sorted, and the number of those that it had no memory to list.
func (m *Machine) Failures(name string, partition uint32) (listed []Failure, unlisted uint64) {
	q := m.queue(name, partition)
	if q == nil {
		return nil, 0
	}
	return failures(q.parked.find(0, math.MaxUint64, State.failed)), q.unlisted.deadLettered + q.unlisted.dropped
}

func failures(spans []span) (all []Failure) {
	for _, s := range spans {
		all = append(all, Failure{s.first, s.end, s.state})
	}
	return all
}

// Listed returns an upper bound for the number of a group's failures.
func (m *Machine) Listed(name string) int {
	if g := m.groups[name]; g != nil {
		return g.listed
	}
	return 0
}

// Redrive returns the failed offsets in sorted ranges to the backlog of their queue, with no failed deliveries. It returns these
// offsets with their former states.
func (m *Machine) Redrive(name string, partition uint32, ranges []Range) (c statelog.Change, moved []Failure) {
	q := m.queue(name, partition)
	if q == nil {
		return c, nil
	}
	// Each range can split a span twice. If the list has no space for that, the offsets between the ranges are redriven, too,
	// and are listed as expired when a worker finds no records for them.
	if len(ranges) > 1 && !q.group.mayList(2*len(ranges)) {
		ranges = []Range{{First: ranges[0].First, End: ranges[len(ranges)-1].End}}
	}
	var spans []span
	for _, r := range ranges {
		spans = append(spans, q.parked.find(r.First, r.End, State.canBeRedriven)...)
	}
	q.parkAll(spans, redriven)
	q.group.wake()
	q.save(&c)
	return c, failures(spans)
}

// ForgetFailures removes the dropped offsets from the list of a queue, and the dead-lettered ones if deadLettered is set. It returns them.
func (m *Machine) ForgetFailures(name string, partition uint32, deadLettered bool) (c statelog.Change, forgotten []Failure) {
	q := m.queue(name, partition)
	if q == nil {
		return c, nil
	}
	wanted := State.dropped
	unlisted := unlistedCounts{deadLettered: q.unlisted.deadLettered}
	if deadLettered {
		wanted = State.failed
		unlisted = unlistedCounts{}
	}
	if unlisted != q.unlisted {
		q.unlisted = unlisted
		q.unsaved = true
	}
	spans := q.parked.find(0, math.MaxUint64, wanted)
	q.parkAll(spans, unparked)
	q.save(&c)
	return c, failures(spans)
}

func (q *queue) droppedCount() uint64 {
	offsets := &q.parked.offsets
	return offsets[Rejected] + offsets[Exhausted] + offsets[Expired] + q.unlisted.dropped
}

// Dropped returns the number of dropped offsets that were neither redriven nor forgotten, for each group that has some.
func (m *Machine) Dropped() map[string]int {
	counts := map[string]int{}
	for name, g := range m.groups {
		for _, q := range g.queues {
			if n := q.droppedCount(); n > 0 {
				counts[name] += int(n)
			}
		}
	}
	return counts
}
