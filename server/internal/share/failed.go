package share

import (
	"math"
	"slices"

	"github.com/zue-log/zue/replication/planted"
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

// evictedCounts counts the failed records whose offsets a share group has forgotten to save memory. It distinguishes
// those that got a dead letter from those that were dropped without one.
type evictedCounts struct{ deadLettered, dropped uint64 }

// markFailed adds the offsets in [first, end) to the list of records on which the share group has given up. If the
// group's lists become too long, it evicts an old range.
func (q *queue) markFailed(first, end uint64, reason State) {
	rangesBefore := q.parked.failedRanges
	q.park(parkedSpan{first: first, end: end, state: reason})
	if reason == Expired && q.order != nil && first < q.order.cursor {
		q.discardOrder()
	}
	// Records without a dead letter are also reported in the server's log and metrics.
	if reason.dropped() {
		q.unreportedDrops = AddDrop(q.unreportedDrops, Drop{
			Group: q.group.name, Partition: q.partition, Reason: reason,
			Count: end - first, First: first, Last: end - 1,
		})
	}
	// Evict nothing if the partition's list has not grown or is very short, or if the group is within its limits.
	if q.parked.failedRanges <= max(rangesBefore, minFailedRanges) || q.group.hasRoomForFailedRanges(0) {
		return
	}
	// The longest list has nothing to evict if an operator has redriven all of its records.
	if evicted := q.group.queueWithMostFailures(q).evictFailure(); !evicted {
		q.evictFailure()
	}
}

// queueWithMostFailures returns the group's share-partition with the most ranges of failed offsets. A tie goes to
// preferred, and then to the lowest partition number, so that the choice does not depend on the order of the map.
func (g *group) queueWithMostFailures(preferred *queue) *queue {
	best := preferred
	for _, q := range g.queues {
		tied := q.parked.failedRanges == best.parked.failedRanges
		winsTie := tied && best != preferred && q.partition < best.partition
		if q.parked.failedRanges > best.parked.failedRanges || winsTie {
			best = q
		}
	}
	return best
}

// evictFailure saves memory by forgetting one range of the partition's failed offsets, and reports whether there was
// one. It picks the oldest range if its records have been removed from the topic. Otherwise it prefers records that
// have a dead letter, because for the others this list is the only trace.
func (q *queue) evictFailure() bool {
	spans := q.parked.spans
	ordering := q.group.settings().Ordering
	at := slices.IndexFunc(spans, func(s parkedSpan) bool {
		// To forget a failure that blocks its key would let the key's later jobs run.
		return s.state.failed() && (!ordering.holdsKey(s.state) || s.end <= q.expiredUpTo)
	})
	if at < 0 {
		return false
	}
	if q.order != nil && q.order.Ordering != ordering {
		q.discardOrder()
	}
	recordsDeleted := spans[at].end <= q.expiredUpTo
	if !recordsDeleted && !ordering.BlockOnFailure && q.parked.countByState[DeadLettered] > 0 {
		at = slices.IndexFunc(spans, func(s parkedSpan) bool { return s.state == DeadLettered })
	}
	victim := spans[at]
	// Keep a count, so that operators learn that the list is incomplete.
	switch {
	case victim.state.dropped():
		q.evictedFailures.dropped += victim.length()
	case !recordsDeleted: // removed records could not be delivered again anyway
		q.evictedFailures.deadLettered += victim.length()
	}
	q.removeParked(victim)
	q.saveLater()
	return true
}

// hasRoomForFailedRanges reports whether the share group may remember n more ranges of failed offsets.
func (g *group) hasRoomForFailedRanges(n int) bool {
	if g.failedRanges+n > maxFailedRanges {
		return false
	}
	// Old failures must never use up the memory that deliveries need. So they may take only a quarter of what is
	// available to the quota owner: three times their size must remain free.
	failureBytes := int64(g.machine.failedRangesByOwner[g.quotaOwner]+n) * spanMemory
	return g.machine.config.Queues.CanTake(g.quotaOwner, 3*failureBytes)
}

// expire gives up on the unfinished offsets below logStart, because retention or a trim has removed their records. It
// spares locked offsets, because their workers have the records and may still finish them.
func (q *queue) expire(logStart uint64) {
	// Offsets that are ready for redelivery.
	q.updateInFlight(0, logStart, func(r *inFlightRun) (keep bool) {
		if r.lock == nil {
			q.markFailed(r.first, r.end, Expired)
		}
		return r.lock != nil
	})
	// Offsets that were never delivered.
	if q.deliveredUpTo < logStart {
		q.markFailed(q.deliveredUpTo, logStart, Expired)
		q.deliveredUpTo = logStart
	}
	// Offsets that wait for a later delivery. They are searched only when the log start offset has advanced.
	if q.expiredUpTo < logStart {
		if q.order != nil && len(q.parked.find(q.expiredUpTo, logStart, q.order.holdsKey)) > 0 {
			q.discardOrder()
		}
		q.expiredUpTo = logStart
		for _, s := range q.parked.find(0, logStart, State.awaitsWorker) {
			q.markFailed(s.first, s.end, Expired)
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
	listed = failures(q.parked.find(0, math.MaxUint64, State.failed))
	return listed, q.evictedFailures.deadLettered + q.evictedFailures.dropped
}

// AwaitingRetry returns the record at an offset as a list of failures if it waits for a retry, and otherwise nil.
func AwaitingRetry(m *Machine, name string, partition uint32, offset uint64) []Failure {
	if q := m.queue(name, partition); q != nil && q.parked.stateAt(offset) == delayed {
		return []Failure{{offset, offset + 1, delayed}}
	}
	return nil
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
		return g.failedRanges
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
	if len(ranges) > 1 && !q.group.hasRoomForFailedRanges(2*len(ranges)) {
		ranges = []Range{{First: ranges[0].First, End: ranges[len(ranges)-1].End}}
	}
	var spans []parkedSpan
	for _, r := range ranges {
		spans = append(spans, q.parked.find(r.First, r.End, State.canBeRedriven)...)
	}
	q.parkAll(spans, redriven)
	// Even if nothing is redriven, the keys of the failed jobs that compaction has removed must go on.
	if !planted.Bug("redriven out of order") {
		q.discardOrder()
	}
	q.group.wakeFetches()
	q.save(&c)
	return c, failures(spans)
}

// ForgetFailures lets an operator dismiss the records of a partition on which a share group has given up. If only is not
// nil, it forgets the record at that offset, even if that waits for a retry. Otherwise it forgets those without a dead
// letter and, if deadLettered is true, the others too. It returns their offsets.
func (m *Machine) ForgetFailures(
	name string, partition uint32, deadLettered bool, only *uint64,
) (c statelog.Change, forgotten []Failure) {
	q := m.queue(name, partition)
	if q == nil {
		return c, nil
	}
	var spans []parkedSpan
	// Failed records that were evicted from the list to save memory remain only as counts. Reset these too.
	countsBefore := q.evictedFailures
	switch {
	case only != nil:
		spans = q.parked.find(*only, *only+1, func(s State) bool { return s.failed() || s == delayed })
	case deadLettered:
		spans = q.parked.find(0, math.MaxUint64, State.failed)
		q.evictedFailures = evictedCounts{}
	default:
		spans = q.parked.find(0, math.MaxUint64, State.dropped)
		q.evictedFailures.dropped = 0
	}
	if q.evictedFailures != countsBefore {
		q.unsaved = true
	}
	q.removeParked(spans...)
	if len(spans) > 0 {
		q.discardOrder()
	}
	q.save(&c)
	return c, failures(spans)
}

// droppedCount returns the number of records in the partition that were given up on without a dead letter.
func (q *queue) droppedCount() uint64 {
	offsets := &q.parked.countByState
	return offsets[Rejected] + offsets[Exhausted] + offsets[Expired] + q.evictedFailures.dropped
}

// Dropped returns, by share group, the number of records that the group has given up on without a dead letter. Records
// that an operator has since requeued or dismissed do not count, nor do those of deleted partitions. Groups with a
// count of 0 are omitted.
func (m *Machine) Dropped(deleted func(partition uint32) bool) map[string]int {
	counts := map[string]int{}
	for name, g := range m.groups {
		for _, q := range g.queues {
			if n := q.droppedCount(); n > 0 && !deleted(q.partition) {
				counts[name] += int(n)
			}
		}
	}
	return counts
}
