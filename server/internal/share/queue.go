package share

import (
	"cmp"
	"slices"
	"time"
)

// queue is the progress of a group in a partition. An offset below next is done, unless it is pending or dead.
type queue struct {
	group     *group
	partition uint32
	width     int32 // number of partitions that the topic had when the queue began
	next      uint64
	removed   uint64 // the highest start of the partition that a request has seen
	pending   []run  // sorted
	count     int    // of the offsets in pending
	dead      []Dead // sorted

	unsaved, deadUnsaved bool // its records are out of date
}

// run has consecutive pending offsets, at least one.
type run struct {
	first, end uint64
	failures   int   // deliveries that have ended
	lock       *lock // nil: the offsets are available. A lock never changes, so runs can share it
}

func (r *run) length() int { return int(r.end - r.first) }

type lock struct {
	holder Holder
	until  time.Time
}

// Holder is the consumer that has a lock.
type Holder struct {
	// Name is a member's id, or a random text. It is all that an acknowledgement needs.
	Name string
	// Session tells the share sessions of a member apart.
	Session uint64
}

// Dead is an offset that waits for its dead letter.
type Dead struct {
	Offset     uint64
	Deliveries int
	Rejected   bool // otherwise it has reached the limit of deliveries
}

// addQueue adds an empty queue, whatever the quota says.
func (g *group) addQueue(partition uint32) *queue {
	q := &queue{group: g, partition: partition}
	g.queues[partition] = q
	g.machine.config.Queues.Add(g.owner, queueMemory)
	return q
}

// remove undoes addQueue.
func (q *queue) remove() {
	q.clear()
	delete(q.group.queues, q.partition)
	q.group.machine.config.Queues.Add(q.group.owner, -queueMemory)
}

// clear forgets the pending and dead offsets.
func (q *queue) clear() {
	q.group.addOffsets(-q.count)
	q.pending, q.count = nil, 0
	q.setDead(nil)
	q.group.wake()
}

// addOffsets counts further pending or dead offsets, whatever the quota says. n may be negative.
func (g *group) addOffsets(n int) {
	if n == 0 {
		return
	}
	g.offsets += n
	g.machine.offsets += n
	g.machine.config.Queues.Add(g.owner, int64(n)*offsetMemory)
	if n < 0 && g.full {
		g.wake()
	}
}

func (q *queue) setDead(dead []Dead) {
	q.group.addOffsets(len(dead) - len(q.dead))
	q.deadUnsaved = q.deadUnsaved || len(dead) != len(q.dead)
	q.dead = dead
}

// start returns the first offset that is not done.
func (q *queue) start() uint64 {
	start := q.next
	if len(q.pending) > 0 {
		start = q.pending[0].first
	}
	if len(q.dead) > 0 {
		start = min(start, q.dead[0].Offset)
	}
	return start
}

// extend adds a run that begins at next or later.
func (q *queue) extend(r run) {
	q.pending, q.next, q.count = append(q.pending, r), r.end, q.count+r.length()
	q.group.addOffsets(r.length())
}

// search returns the position of the first run that ends after an offset.
func (q *queue) search(offset uint64) int {
	at, found := slices.BinarySearchFunc(q.pending, offset, func(r run, offset uint64) int { return cmp.Compare(r.end, offset) })
	if found {
		at++
	}
	return at
}

// split is like search, and ensures that the run does not begin before the offset.
func (q *queue) split(offset uint64) int {
	at := q.search(offset)
	if at == len(q.pending) || q.pending[at].first >= offset {
		return at
	}
	q.pending = slices.Insert(q.pending, at, q.pending[at])
	q.pending[at].end, q.pending[at+1].first = offset, offset
	return at + 1
}

// update calls change for the pending offsets from first to end, in order. change may set a run's failures and lock, and reports whether
// the run stays pending.
func (q *queue) update(first, end uint64, change func(*run) (pending bool)) {
	if first >= end {
		return
	}
	from := q.split(first)
	to, kept, ended := q.split(end), from, 0
	for _, r := range q.pending[from:to] {
		if change(&r) {
			q.pending[kept] = r
			kept++
		} else {
			ended += r.length()
		}
	}
	q.pending, q.count = shrink(slices.Delete(q.pending, kept, to)), q.count-ended
	q.group.addOffsets(-ended)
}

// shrink frees the memory of a slice that was much longer.
func shrink[T any](s []T) []T {
	if cap(s) > 2*len(s)+2 {
		return append([]T(nil), s...)
	}
	return s
}

// holds reports whether a holder has locked all offsets from first to end.
func (q *queue) holds(holder string, first, end uint64) bool {
	for _, r := range q.pending[q.search(first):] {
		if first >= end || r.first > first || r.lock == nil || r.lock.holder.Name != holder {
			break
		}
		first = r.end
	}
	return first >= end
}

// dies reports whether an outcome ends the last delivery of a run without success.
func (r *run) dies(o Outcome, s *Settings) bool {
	return o == Reject || o == Release && r.failures+1 >= s.DeliveryLimit
}

// conclude ends the delivery of a locked run with any outcome but Renew, and reports whether the run stays pending.
func (q *queue) conclude(r *run, o Outcome, s *Settings) (pending bool) {
	switch {
	case o == Accept:
		return false
	case !r.dies(o, s):
		r.failures, r.lock = r.failures+1, nil
		q.group.wake()
		return true
	case s.DeadLetters.Topic != "":
		at, _ := q.findDead(r.first)
		q.setDead(slices.Insert(q.dead, at, r.deadOffsets(r.first, r.end, o)...))
	}
	return false
}

// deadOffsets returns the run's offsets from first to end, with the reason and the count for their dead letters.
func (r *run) deadOffsets(first, end uint64, o Outcome) (dead []Dead) {
	for offset := max(first, r.first); offset < min(end, r.end); offset++ {
		dead = append(dead, Dead{offset, r.failures + 1, o == Reject})
	}
	return dead
}

func (q *queue) findDead(offset uint64) (at int, found bool) {
	return slices.BinarySearchFunc(q.dead, offset, func(d Dead, offset uint64) int { return cmp.Compare(d.Offset, offset) })
}
