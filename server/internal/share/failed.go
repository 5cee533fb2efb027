package share

import (
	"math"
	"slices"

	"github.com/zue-log/zue/replication/statelog"
)

// This file keeps the list of the jobs on which a share group has given up, and redrives them.

// Drop reports records of one partition that a share group has given up on without writing a dead letter. They all have
// the same reason, for example that a worker rejected them.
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

// unlistedCounts counts the failed records whose offsets a share group has forgotten to save memory. It distinguishes
// those that got a dead letter from those that were dropped without one.
type unlistedCounts struct{ deadLettered, dropped uint64 }

// fail adds the offsets in [first, end) to the list of records on which the share group has given up. state is the
// reason, such as Rejected. If the list becomes too long, fail evicts an old range from the partition that has the most
// ranges.
func (q *queue) fail(first, end uint64, state State) {
	before := q.parked.listed // the number of ranges in this partition's list
	q.park(parkedSpan{first: first, end: end, state: state})
	// Records without a dead letter are also reported in the server's log and metrics.
	if state.dropped() {
		q.drops = AddDrop(q.drops, Drop{q.group.name, q.partition, state, end - first, first, end - 1})
	}
	// Evict nothing if the partition's list has not grown or is very short, or if the group is within its limits.
	if q.parked.listed <= max(before, minListed) || q.group.mayList(0) {
		return
	}
	longest := q
	for _, other := range q.group.queues {
		// The partition number breaks ties, so that the choice does not depend on the order of the map.
		winsTie := other.parked.listed == longest.parked.listed && longest != q && other.partition < longest.partition
		if other.parked.listed > longest.parked.listed || winsTie {
			longest = other
		}
	}
	if !longest.evictFailure() { // nothing to evict there: an operator has requeued all of that partition's failures
		q.evictFailure()
	}
}

// evictFailure saves memory by forgetting one range of the partition's failed offsets, and reports whether there was
// one. It picks the oldest range if its records have been removed from the topic. Otherwise it prefers records that
// have a dead letter, because for the others this list is the only trace.
func (q *queue) evictFailure() bool {
	spans := q.parked.spans
	at := slices.IndexFunc(spans, func(s parkedSpan) bool { return s.state.failed() })
	if at < 0 {
		return false
	}
	removed := spans[at].end <= q.expiredUpTo
	if !removed && q.parked.offsets[DeadLettered] > 0 {
		at = slices.IndexFunc(spans, func(s parkedSpan) bool { return s.state == DeadLettered })
	}
	victim := spans[at]
	// Keep a count, so that operators learn that the list is incomplete.
	switch {
	case victim.state.dropped():
		q.unlisted.dropped += victim.length()
	case !removed: // removed records could not be delivered again anyway
		q.unlisted.deadLettered += victim.length()
	}
	// Setting the state unparked deletes the range from the list.
	q.park(victim.withState(unparked))
	q.saveLater()
	return true
}

// mayList reports whether the share group may remember n more ranges of failed offsets.
func (g *group) mayList(n int) bool {
	m := g.machine
	// Old failures must never use up the memory that deliveries need. So if all such ranges of the group's user take x
	// bytes, another 3x must still be free. That limits them to a quarter of the memory that is available to the user.
	return g.listed+n <= maxListed && m.config.Queues.CanTake(g.owner, 3*int64(m.listed[g.owner]+n)*spanMemory)
}

// expire gives up on the unfinished offsets below logStart, because retention or a trim has removed their records. It
// spares locked offsets, because their workers have the records and may still finish them.
func (q *queue) expire(logStart uint64) {
	// Offsets that are ready for redelivery.
	q.update(0, logStart, func(r *inFlightRun) (pending bool) {
		if r.lock == nil {
			q.fail(r.first, r.end, Expired)
		}
		return r.lock != nil
	})
	// Offsets that were never delivered.
	if q.next < logStart {
		q.fail(q.next, logStart, Expired)
		q.next = logStart
	}
	// Offsets that wait for a later delivery. They are searched only when the log start offset has advanced.
	if q.expiredUpTo < logStart {
		q.expiredUpTo = logStart
		for _, s := range q.parked.find(0, logStart, State.awaitsWorker) {
			q.fail(s.first, s.end, Expired)
		}
	}
}

// Expire makes a share group give up on its unfinished records that retention or a trim has removed. logStartOf returns
// the log start offset of a partition. The next tick saves the result.
func (m *Machine) Expire(name string, logStartOf func(partition uint32) uint64) {
	g := m.groups[name]
	if g == nil {
		return
	}
	for _, partition := range m.Partitions(name) { // in order, so that the records are the same in each simulation
		q := g.queues[partition]
		q.expire(logStartOf(partition))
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
func failures(spans []parkedSpan) (all []Failure) {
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

// Redrive makes a share group deliver records again on which it had given up, starting with a delivery count of 0. It
// applies to the failed offsets within the given ranges, which must be sorted. It returns the affected offsets with
// their former states.
func (m *Machine) Redrive(name string, partition uint32, ranges []Range) (c statelog.Change, moved []Failure) {
	q := m.queue(name, partition)
	if q == nil {
		return c, nil
	}
	// A range in the middle of a run of failed offsets splits that run in three, and a group may remember only so many
	// runs. If there is no space, use one range that covers them all. The caller has left out the offsets in between
	// because their records are gone, so they just fail again as expired.
	if len(ranges) > 1 && !q.group.mayList(2*len(ranges)) {
		ranges = []Range{{First: ranges[0].First, End: ranges[len(ranges)-1].End}}
	}
	// q.parked lists the offsets that are withheld from delivery. Change the state of the failed ones to redriven.
	var spans []parkedSpan
	for _, r := range ranges {
		spans = append(spans, q.parked.find(r.First, r.End, State.canBeRedriven)...)
	}
	q.parkAll(spans, redriven)
	q.group.wake()
	q.save(&c)
	return c, failures(spans)
}

// ForgetFailures lets an operator dismiss the records of a partition on which a share group has given up. It always
// forgets those without a dead letter and, if deadLettered is true, the others too. It returns their offsets.
func (m *Machine) ForgetFailures(
	name string, partition uint32, deadLettered bool,
) (c statelog.Change, forgotten []Failure) {
	q := m.queue(name, partition)
	if q == nil {
		return c, nil
	}
	wanted := State.dropped
	// Also reset the counts of the failed records whose offsets were forgotten earlier to save memory.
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
	// Setting the state unparked deletes the ranges from the list.
	q.parkAll(spans, unparked)
	q.save(&c)
	return c, failures(spans)
}

// droppedCount returns the number of records in the partition that were given up on without a dead letter.
func (q *queue) droppedCount() uint64 {
	offsets := &q.parked.offsets
	return offsets[Rejected] + offsets[Exhausted] + offsets[Expired] + q.unlisted.dropped
}

// Dropped returns, by share group, the number of records that the group has given up on without a dead letter. Records
// that an operator has since requeued or dismissed do not count. Groups with a count of 0 are omitted.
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
