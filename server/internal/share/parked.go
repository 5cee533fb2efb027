package share

import (
	"iter"
	"math"
	"slices"
	"sort"
	"time"
)

// State says why a share group has parked an offset. A parked offset was not accepted, but no worker can lock it now:
// it waits for a retry or a dead letter, or the group has given up on it. The numeric values are stored in the log.
type State uint8

// The reasons why a share group withholds (parks) an offset from delivery. Offsets in the unexported states still count
// as lag. The exported states are for offsets on which the group has given up; "dropped" means that no dead letter was
// written.
const (
	unparked      State = iota // no longer parked; used only in edits, to remove offsets from the list
	delayed                    // waits for its next delivery
	deadRejected               // waits for its dead letter, after a rejection
	deadExhausted              // waits for its dead letter, after its last delivery
	redriven                   // an operator has asked for it to be delivered again, like a new offset
	DeadLettered               // its dead letter is written
	Rejected                   // dropped after a rejection
	Exhausted                  // dropped after its last delivery
	Expired                    // dropped because its record was removed
	queued                     // waits for its first delivery, in a group with order by key
	stateCount
)

// String returns the name of a state in the HTTP API, in metrics and in the log.
func (s State) String() string {
	// Both states that wait for a dead letter are called "dead".
	return [stateCount]string{
		"unparked", "delayed", "dead", "dead", "redriven", "dead-lettered", "rejected", "exhausted", "expired", "queued",
	}[s]
}

// awaitsDeadLetter reports whether a record in this state waits for its dead letter to be written.
func (s State) awaitsDeadLetter() bool { return s == deadRejected || s == deadExhausted }

// keepsFailureCount reports whether the count of failed deliveries is stored for a record in this state.
func (s State) keepsFailureCount() bool { return s == delayed || s.awaitsDeadLetter() }

// failed reports whether the group has given up on a record in this state, with or without a dead letter.
func (s State) failed() bool { return s == DeadLettered || s.dropped() }

// dropped reports whether the group has given up on a record in this state without writing a dead letter.
func (s State) dropped() bool { return s == Rejected || s == Exhausted || s == Expired }

// inBacklog reports whether a record in this state still counts towards the group's lag.
func (s State) inBacklog() bool { return !s.failed() }

// awaitsWorker reports whether a record in this state will be delivered.
func (s State) awaitsWorker() bool { return s == delayed || s == redriven || s == queued }

// canBeRedriven reports whether an operator can have a failed record in this state delivered again.
func (s State) canBeRedriven() bool { return s.failed() && s != Expired }

// parkedSpan is a non-empty range of offsets, [first, end), that are parked (withheld from delivery) for the same
// reason.
type parkedSpan struct {
	first, end uint64
	due        time.Duration // for delayed offsets: the Machine.uptime at which they can be delivered
	failures   int32         // the number of failed deliveries, if state.keepsFailureCount()
	state      State
}

func (s parkedSpan) length() uint64 { return s.end - s.first }

// isFailing reports whether the offsets wait for a retry after at least FailingAfter failed deliveries.
func (s parkedSpan) isFailing() bool { return s.state == delayed && s.failures >= FailingAfter }

// within returns the intersection of s with [first, end). The intersection must not be empty.
func (s parkedSpan) within(first, end uint64) parkedSpan {
	s.first = max(s.first, first)
	s.end = min(s.end, end)
	return s
}

// withState returns the same range of offsets in another state, without its count of failed deliveries and its retry
// time.
func (s parkedSpan) withState(state State) parkedSpan {
	return parkedSpan{first: s.first, end: s.end, state: state}
}

// appendSpan appends an offset range to a sorted list, and merges it into the last one if they are adjacent and alike.
func appendSpan(sorted []parkedSpan, s parkedSpan) []parkedSpan {
	if len(sorted) == 0 {
		return append(sorted, s)
	}
	last := &sorted[len(sorted)-1]
	alike := last.state == s.state && last.failures == s.failures && last.due == s.due
	if !alike || last.end != s.first {
		return append(sorted, s)
	}
	last.end = s.end
	return sorted
}

// parkedOffsets holds the offsets of a partition that a share group withholds from delivery: those that wait for a
// retry or a dead letter, and those on which the group has given up.
type parkedOffsets struct {
	spans        []parkedSpan       // sorted
	countByState [stateCount]uint64 // number of offsets in each state
	failedRanges int                // number of failed and redriven spans
	failing      int                // number of delayed offsets that have failed at least FailingAfter times
	nextDue      time.Duration      // no delayed offset is due earlier

	// The log stores a snapshot of spans, plus the edits that were made since. When there are too many edits, they are
	// discarded and staleSnapshot is set, so that the next save writes a new snapshot.
	edits         []parkedSpan
	staleSnapshot bool
}

// unwrittenDeadLetters returns the number of offsets whose dead letters are not written yet.
func (p *parkedOffsets) unwrittenDeadLetters() int {
	return int(p.countByState[deadRejected] + p.countByState[deadExhausted])
}

// search returns the index of the first span that contains offset or lies after it.
func (p *parkedOffsets) search(offset uint64) int {
	return sort.Search(len(p.spans), func(i int) bool { return p.spans[i].end > offset })
}

// stateAt returns the state of an offset, which is unparked if it is not withheld.
func (p *parkedOffsets) stateAt(offset uint64) State {
	if i := p.search(offset); i < len(p.spans) && p.spans[i].first <= offset {
		return p.spans[i].state
	}
	return unparked
}

// find returns the ranges of withheld offsets within [first, end) for whose state the function matches returns true.
func (p *parkedOffsets) find(first, end uint64, matches func(State) bool) (found []parkedSpan) {
	for _, s := range p.spans[p.search(first):] {
		if max(s.first, first) >= end {
			break
		}
		if matches(s.state) {
			found = append(found, s.within(first, end))
		}
	}
	return found
}

// firstInBacklog returns the first offset that waits for a redelivery or a dead letter, or math.MaxUint64 if none does.
func (p *parkedOffsets) firstInBacklog() uint64 {
	if p.unwrittenDeadLetters() == 0 && p.countByState[delayed]+p.countByState[redriven]+p.countByState[queued] == 0 {
		return math.MaxUint64
	}
	at := slices.IndexFunc(p.spans, func(s parkedSpan) bool { return s.state.inBacklog() })
	return p.spans[at].first
}

// park withholds the offsets of s from delivery, and replaces any earlier reason for that with s.state. As a special
// case, if s.state is unparked, the offsets are no longer withheld.
func (q *queue) park(s parkedSpan) {
	q.setSpan(s)
	q.unsaved = true
	q.parked.recordEdit(s)
}

// recordEdit notes a change of p.spans for the next save. The log stores p.spans as a snapshot plus a list of later
// edits, and each save rewrites that whole list. To write the fewest bytes, a new snapshot replaces the edits when
// their number reaches the square root of the number of spans: with 10,000 spans, after 100 edits.
func (p *parkedOffsets) recordEdit(s parkedSpan) {
	p.edits = append(p.edits, s)
	if p.staleSnapshot || len(p.edits)*len(p.edits) >= len(p.spans) {
		p.staleSnapshot = true
		p.edits = nil
	}
}

// parkAll sets the reason why the given sorted offset ranges are withheld from delivery. If state is unparked, it
// removes them from the list of withheld offsets instead. It works backwards, so that each removal has few elements to
// shift.
func (q *queue) parkAll(spans []parkedSpan, state State) {
	for _, s := range slices.Backward(spans) {
		q.park(s.withState(state))
	}
}

// removeParked removes the given sorted ranges from the list of offsets that are withheld from delivery.
func (q *queue) removeParked(spans ...parkedSpan) { q.parkAll(spans, unparked) }

// setSpan inserts s into the sorted list of offset ranges that are withheld from delivery, and splits or merges its
// neighbors as needed. If s.state is unparked, it removes these offsets from the list instead. It changes only the
// state in memory, and does not mark it as unsaved.
func (q *queue) setSpan(s parkedSpan) {
	p := &q.parked
	// The spans in [from, to) overlap or touch s.
	from := p.search(max(s.first, 1) - 1)
	to := from
	for to < len(p.spans) && p.spans[to].first <= s.end {
		q.countSpan(p.spans[to], -1)
		to++
	}
	// Replace them with up to three parts: what remains before s, s itself, and what remains after s.
	parts := make([]parkedSpan, 0, 3)
	if from < to && p.spans[from].first < s.first {
		parts = append(parts, p.spans[from].within(0, s.first))
	}
	if s.state != unparked {
		parts = appendSpan(parts, s)
	}
	if from < to && p.spans[to-1].end > s.end {
		parts = appendSpan(parts, p.spans[to-1].within(s.end, math.MaxUint64))
	}
	for _, part := range parts {
		q.countSpan(part, 1)
	}
	p.spans = shrink(slices.Replace(p.spans, from, to, parts...))
	// Schedule a tick for the end of the retry delay. s.due counts from when the state was loaded.
	if s.state == delayed {
		p.nextDue = min(p.nextDue, s.due)
		q.group.tickAt(q.group.machine.loadedAt.Add(s.due))
	}
}

// countSpan updates the counters and the memory quota when a range of offsets that are withheld from delivery is added
// (sign is 1) or removed (sign is -1).
func (q *queue) countSpan(s parkedSpan, sign int) {
	g := q.group
	q.parked.countByState[s.state] += uint64(sign) * s.length()
	if s.isFailing() {
		q.parked.failing += sign * int(s.length())
	}
	if s.state == delayed || s.state.awaitsDeadLetter() {
		// These offsets are pending: they wait for a retry, or to be written to the dead-letter topic. Charge memory
		// for each offset, so that the range can be split later without asking for more.
		g.addPendingOffsets(sign * int(s.length()))
		return
	}
	if s.state == queued { // the limits of the lines bound these
		g.lined.memory += int64(sign) * spanMemory
		g.machine.config.Queues.Add(g.quotaOwner, int64(sign)*spanMemory)
		return
	}
	// The group has given up on these offsets, or an operator has since asked to redeliver them. Such a range is
	// charged a fixed amount, whatever its length.
	q.parked.failedRanges += sign
	g.failedRanges += sign
	g.machine.failedRangesByOwner[g.quotaOwner] += sign
	if g.machine.failedRangesByOwner[g.quotaOwner] == 0 {
		delete(g.machine.failedRangesByOwner, g.quotaOwner)
	}
	g.machine.config.Queues.Add(g.quotaOwner, int64(sign)*spanMemory)
}

// around returns all spans, beginning at the given offset and wrapping around at the end.
func (p *parkedOffsets) around(offset uint64) iter.Seq[parkedSpan] {
	return func(yield func(parkedSpan) bool) {
		for _, s := range p.spans[p.search(offset):] {
			if !yield(s.within(offset, math.MaxUint64)) {
				return
			}
		}
		for _, s := range p.spans {
			if s.first >= offset || !yield(s.within(0, offset)) {
				return
			}
		}
	}
}

// unpark puts up to n waiting offsets back in flight for a fetch, and returns their number. state selects which: delayed
// for retries whose backoff has ended, or redriven for failed records that were requeued. The search begins at *next,
// and advances it.
func (t *acquirer) unpark(q *queue, state State, next *uint64, n int) (moved int) {
	if n <= 0 {
		return 0
	}
	var ready []parkedSpan
	now := q.group.machine.uptime()
	for s := range q.parked.around(*next) {
		if s.state != state || s.due > now || s.first >= t.orderedEnd {
			continue
		}
		s = s.within(s.first, t.orderedEnd)
		// Take no more than the fetch can deliver, because the rest would stay in flight, ahead of all new records.
		if t.settings.deliversAlone(t.lock.holder, int(s.failures)) {
			if moved > 0 || t.othersHaveTurn {
				break
			}
			n = 1
		}
		s = s.within(s.first, s.first+uint64(n-moved))
		ready = append(ready, s)
		moved += int(s.length())
		*next = s.end
		if moved == n {
			break
		}
	}
	q.removeParked(ready...)
	for _, s := range ready {
		q.insert(inFlightRun{first: s.first, end: s.end, failures: int(s.failures), retry: true})
	}
	return moved
}

// requeueFailing makes room for new jobs in a group that is full of jobs that keep failing. It redrives those whose
// delay has ended, because consecutive redriven offsets merge into one range, which does not count as pending.
func (q *queue) requeueFailing() {
	if q.parked.failing == 0 || !q.hasRetryDue() {
		return
	}
	var due []parkedSpan
	now := q.group.machine.uptime()
	for _, s := range q.parked.spans {
		if s.isFailing() && s.due <= now {
			due = appendSpan(due, s.withState(redriven))
		}
	}
	for len(due) > 0 && !q.group.hasRoomForFailedRanges(len(due)) {
		due = due[:len(due)/2]
	}
	q.parkAll(due, redriven)
	q.saveLater()
}

// Failing returns, by share group, the number of unfinished jobs that have failed at least FailingAfter times. It covers
// only the groups that keep retrying, and omits those without such jobs. Deleted partitions do not count.
func (m *Machine) Failing(deleted func(partition uint32) bool) map[string]int {
	counts := map[string]int{}
	for name, g := range m.groups {
		if g.pendingOffsets == 0 {
			continue
		}
		for _, q := range g.queues {
			if n := q.failingCount(); n > 0 && !deleted(q.partition) {
				counts[name] += n
			}
		}
	}
	return counts
}

// failingCount returns the number of the partition's unfinished jobs that have failed at least FailingAfter times, or 0
// unless the group keeps retrying.
func (q *queue) failingCount() int {
	n := q.parked.failing
	for _, r := range q.inFlight {
		if r.failures >= FailingAfter {
			n += r.length()
		}
	}
	if n == 0 || !q.group.settings().KeepRetrying {
		return 0
	}
	return n
}

// AwaitingDelay returns the number of a share-partition's offsets whose retry is not due yet. [Progress.Delayed] also
// counts those that are due, until a worker takes them.
func (m *Machine) AwaitingDelay(now time.Time, name string, partition uint32) (n uint64) {
	q := m.queue(name, partition)
	if q == nil || q.parked.countByState[delayed] == 0 {
		return 0
	}
	for _, s := range q.parked.spans {
		if s.state == delayed && s.due > now.Sub(m.loadedAt) {
			n += s.length()
		}
	}
	return n
}

// hasRetryDue reports whether any of the partition's records that wait for a retry has reached the end of its delay. If
// all must wait longer, it schedules a tick to check again.
func (q *queue) hasRetryDue() bool {
	p := &q.parked
	m := q.group.machine
	if p.countByState[delayed] == 0 {
		return false
	}
	// nextDue is only a lower bound, so recompute it once it has passed.
	if now := m.uptime(); p.nextDue <= now {
		p.nextDue = math.MaxInt64
		for _, s := range p.spans {
			if s.state == delayed {
				p.nextDue = min(p.nextDue, s.due)
			}
			if p.nextDue <= now {
				return true
			}
		}
	}
	q.group.tickAt(m.loadedAt.Add(p.nextDue))
	return false
}

// FullOfDelays returns the number of share-partitions that have stopped delivering new records because too many records
// are waiting for a delayed retry.
func (m *Machine) FullOfDelays(deleted func(partition uint32) bool) (queues int) {
	for _, g := range m.groups {
		if g.pendingOffsets < maxDelayed {
			continue
		}
		settings := g.settings()
		for _, q := range g.queues {
			waiting := int(q.parked.countByState[delayed])
			partitionFull := waiting >= settings.delayedLimit()
			groupFull := g.pendingOffsets >= maxPending
			if waiting > 0 && (partitionFull || groupFull) && !deleted(q.partition) {
				queues++
			}
		}
	}
	return queues
}
