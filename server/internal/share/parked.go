package share

import (
	"math"
	"slices"
	"sort"
	"time"
)

// State says why an offset is parked: it was not accepted, but no worker can lock it now. The numbers are a part of the format.
type State uint8

// Offsets in the unexported states are in the backlog. The others are failed.
const (
	unparked      State = iota // only in an edit, which removes the offsets
	delayed                    // waits for its next delivery
	deadRejected               // waits for its dead letter, after a rejection
	deadExhausted              // waits for its dead letter, after its last delivery
	redriven                   // waits for a delivery, like a new offset
	DeadLettered               // its dead letter is written
	Rejected                   // dropped after a rejection
	Exhausted                  // dropped after its last delivery
	Expired                    // dropped because its record was removed
	stateCount
)

// String returns the name of a state in the HTTP API, in metrics and in the log.
func (s State) String() string {
	return [stateCount]string{"unparked", "delayed", "dead", "dead", "redriven", "dead-lettered", "rejected", "exhausted", "expired"}[s]
}

func (s State) dead() bool          { return s == deadRejected || s == deadExhausted }
func (s State) hasFailures() bool   { return s == delayed || s.dead() }
func (s State) failed() bool        { return s >= DeadLettered }
func (s State) dropped() bool       { return s > DeadLettered }
func (s State) inBacklog() bool     { return !s.failed() }
func (s State) awaitsWorker() bool  { return s == delayed || s == redriven }
func (s State) canBeRedriven() bool { return s.failed() && s != Expired }

// span has consecutive parked offsets in the same state, at least one.
type span struct {
	first, end uint64
	due        time.Duration // of delayed offsets: the machine's uptime at which they can be delivered
	failures   int32         // of delayed and dead offsets: deliveries that have ended
	state      State
}

func (s span) length() uint64 { return s.end - s.first }

// within returns the part of s from first to end, which must not be empty.
func (s span) within(first, end uint64) span {
	s.first = max(s.first, first)
	s.end = min(s.end, end)
	return s
}

// as returns the same offsets in a state that has neither failures nor a due time.
func (s span) as(state State) span { return span{first: s.first, end: s.end, state: state} }

// appendSpan appends a span to sorted ones, or makes the last one longer.
func appendSpan(sorted []span, s span) []span {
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

// parking has the parked offsets of a queue.
type parking struct {
	spans   []span             // sorted
	offsets [stateCount]uint64 // number of offsets in each state
	listed  int                // number of failed and redriven spans
	nextDue time.Duration      // no delayed offset is due earlier

	// edits has the arguments of park since the snapshot of the spans was saved. They are discarded when the snapshot becomes stale,
	// because the next change then saves a new one.
	edits         []span
	staleSnapshot bool
}

func (p *parking) deadCount() int { return int(p.offsets[deadRejected] + p.offsets[deadExhausted]) }

// search returns the position of the first span that ends after an offset.
func (p *parking) search(offset uint64) int {
	return sort.Search(len(p.spans), func(i int) bool { return p.spans[i].end > offset })
}

// find returns copies of the spans in the wanted states, cut to the offsets from first to end.
func (p *parking) find(first, end uint64, wanted func(State) bool) (found []span) {
	for _, s := range p.spans[p.search(first):] {
		if max(s.first, first) >= end {
			break
		}
		if wanted(s.state) {
			found = append(found, s.within(first, end))
		}
	}
	return found
}

// firstInBacklog returns the first parked offset that is not failed, or else math.MaxUint64.
func (p *parking) firstInBacklog() uint64 {
	if p.deadCount() == 0 && p.offsets[delayed]+p.offsets[redriven] == 0 {
		return math.MaxUint64
	}
	at := slices.IndexFunc(p.spans, func(s span) bool { return s.state.inBacklog() })
	return p.spans[at].first
}

// park gives offsets a state, whether or not they were parked before, and marks the queue as unsaved.
func (q *queue) park(s span) {
	p := &q.parked
	q.setSpan(s)
	q.unsaved = true
	p.edits = append(p.edits, s)
	// Each change writes all edits, and a snapshot writes all spans. The sum is smallest at about the square root of the spans.
	if p.staleSnapshot || len(p.edits)*len(p.edits) >= len(p.spans) {
		p.staleSnapshot = true
		p.edits = nil
	}
}

// parkAll gives sorted spans a state. It begins with the last one, so that a removal has few spans to move.
func (q *queue) parkAll(spans []span, state State) {
	for _, s := range slices.Backward(spans) {
		q.park(s.as(state))
	}
}

// setSpan is the part of park that a load repeats.
func (q *queue) setSpan(s span) {
	p := &q.parked
	// The spans in [from, to) overlap or touch s.
	from := p.search(max(s.first, 1) - 1)
	to := from
	for to < len(p.spans) && p.spans[to].first <= s.end {
		q.countSpan(p.spans[to], -1)
		to++
	}
	parts := make([]span, 0, 3)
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
	if s.state == delayed {
		p.nextDue = min(p.nextDue, s.due)
		q.group.tickAt(q.group.machine.loadedAt.Add(s.due))
	}
}

// countSpan adds a span to the counters and to the used memory if sign is 1, and removes it if sign is -1.
func (q *queue) countSpan(s span, sign int) {
	g := q.group
	q.parked.offsets[s.state] += uint64(sign) * s.length()
	if s.state.hasFailures() { // each of these offsets can become a run or a span without asking for memory
		g.addOffsets(sign * int(s.length()))
		return
	}
	q.parked.listed += sign
	g.listed += sign
	g.machine.listed[g.owner] += sign
	if g.machine.listed[g.owner] == 0 {
		delete(g.machine.listed, g.owner)
	}
	g.machine.config.Queues.Add(g.owner, int64(sign)*spanMemory)
}

// unpark makes up to n offsets pending: the first ones in a state that are due.
func (q *queue) unpark(state State, n int) {
	var ready []span
	now := q.group.machine.uptime()
	for _, s := range q.parked.spans {
		if n <= 0 {
			break
		}
		if s.state == state && s.due <= now {
			s = s.within(0, s.first+uint64(n))
			ready = append(ready, s)
			n -= int(s.length())
		}
	}
	q.parkAll(ready, unparked)
	for _, s := range ready {
		q.insert(run{first: s.first, end: s.end, failures: int(s.failures), retry: true})
	}
}

// hasDue reports whether a delayed offset is due. If not, it makes the group tick when the next one is.
func (q *queue) hasDue() bool {
	p, m := &q.parked, q.group.machine
	if p.offsets[delayed] == 0 {
		return false
	}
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

// FullOfDelays returns the number of queues that deliver no new offsets because too many are delayed.
func (m *Machine) FullOfDelays() (queues int) {
	for _, g := range m.groups {
		for _, q := range g.queues {
			n := q.parked.offsets[delayed]
			if n >= maxDelayed || n > 0 && g.offsets >= maxPending {
				queues++
			}
		}
	}
	return queues
}
