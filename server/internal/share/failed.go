package share

import (
	"math"
	"slices"

	"github.com/zue-log/zue/replication/statelog"
)

// This file keeps the list of the jobs on which a share group has given up, and redrives them.

// Drop describes records of one partition on which a share group has given up, for one reason and without a dead
// letter.
type Drop struct {
	Group     string
	Partition uint32
	Reason    State
	// Count is the number of dropped records, and First and Last are their lowest and highest offset.
	Count, First, Last uint64
}

// merge adds the records of other to d if both have the same group, partition and reason. It reports whether it did.
func (d *Drop) merge(other Drop) bool {
	if d.Partition != other.Partition || d.Reason != other.Reason || d.Group != other.Group {
		return false
	}
	d.Count += other.Count
	d.First = min(d.First, other.First)
	d.Last = max(d.Last, other.Last)
	return true
}

// AddDrop merges d into the element of drops with the same group, partition and reason, or appends it if there is none.
func AddDrop(drops []Drop, d Drop) []Drop {
	for i := range drops {
		if drops[i].merge(d) {
			return drops
		}
	}
	return append(drops, d)
}

// unlistedCounts counts the failed records whose offsets were evicted from a partition's full list of failures.
type unlistedCounts struct{ deadLettered, dropped uint64 }

// fail records that the group has given up on the offsets in [first, end), with state as the reason. If the group's
// list of failures is full, an old range is evicted from the partition that has the most.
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

// unlistOne evicts the least useful range from the partition's list of failures, and reports whether there was one. It
// picks the first range if its records are gone. Otherwise it evicts dead-lettered records before dropped ones, of
// which the list is the only trace.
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
	q.park(victim.withState(unparked))
	q.saveLater()
	return true
}

// mayList reports whether the group's list of failures may hold n more offset ranges than it does. The lists of one
// quota owner get at most a quarter of the memory available to that owner, so that old failures never stop deliveries.
func (g *group) mayList(n int) bool {
	m := g.machine
	return g.listed+n <= maxListed && m.config.Queues.CanTake(g.owner, 3*int64(m.listed[g.owner]+n)*spanMemory)
}

// expire marks the unfinished offsets below start, the log start offset, as Expired. It spares locked offsets, because
// their workers have the records and may still finish them.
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

// Expire marks a group's unfinished offsets below the log start offsets as Expired. start returns the log start offset
// of a partition. The next tick saves the result.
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

// Failure is a range of offsets, [First, End), on which a share group has given up. State says why.
type Failure struct {
	First, End uint64
	State      State
}

// Failures returns the sorted offsets in a partition on which a group has given up. unlisted counts further failed
// records whose offsets were forgotten to save memory.
func (m *Machine) Failures(name string, partition uint32) (listed []Failure, unlisted uint64) {
	q := m.queue(name, partition)
	if q == nil {
		return nil, 0
	}
	return failures(q.parked.find(0, math.MaxUint64, State.failed)), q.unlisted.deadLettered + q.unlisted.dropped
}

// failures converts ranges of failed offsets to their exported form.
func failures(spans []span) (all []Failure) {
	for _, s := range spans {
		all = append(all, Failure{s.first, s.end, s.state})
	}
	return all
}

// ListedSpans returns an upper bound for the number of offset ranges in a group's lists of failed records.
func (m *Machine) ListedSpans(name string) int {
	if g := m.groups[name]; g != nil {
		return g.listed
	}
	return 0
}

// Redrive makes the failed offsets within ranges, which must be sorted, deliverable again with a delivery count of 0.
// It returns the affected offsets with their former states.
func (m *Machine) Redrive(name string, partition uint32, ranges []Range) (c statelog.Change, moved []Failure) {
	q := m.queue(name, partition)
	if q == nil {
		return c, nil
	}
	// Each range can split a span twice. If the list has no space for that, the offsets between the ranges are
	// redriven, too, and are listed as expired when a worker finds no records for them.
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

// ForgetFailures removes the records that were dropped without a dead letter from a partition's list of failures. If
// deadLettered is set, it removes the dead-lettered ones too. It returns the removed offsets.
func (m *Machine) ForgetFailures(
	name string, partition uint32, deadLettered bool,
) (c statelog.Change, forgotten []Failure) {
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

// droppedCount returns the number of records in the partition that were given up on without a dead letter.
func (q *queue) droppedCount() uint64 {
	offsets := &q.parked.offsets
	return offsets[Rejected] + offsets[Exhausted] + offsets[Expired] + q.unlisted.dropped
}

// Dropped returns, by group, the number of records that were given up on without a dead letter, and that no operator
// has redriven or dismissed yet. Groups without any are omitted.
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
