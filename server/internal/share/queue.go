package share

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"time"
)

// queue is the progress of a group in a partition. An offset below next is done, unless it is pending or parked.
type queue struct {
	group     *group
	partition uint32
	width     int32 // number of partitions that the topic had when the queue began
	next      uint64
	pending   []run // sorted
	count     int   // of the offsets in pending
	parked    parking
	unlisted  unlistedCounts

	expiredUpTo uint64 // the log start offset at the last search for expired parked offsets
	drops       []Drop // since the last save
	unsaved     bool   // its record is out of date
	newFirst    bool   // the last request has got delayed offsets, so the next one prefers others
	awaitsTick  bool   // it is in Machine.unsaved
}

// run has consecutive pending offsets, at least one.
type run struct {
	first, end uint64
	failures   int   // deliveries that have ended
	retry      bool  // the offsets were delivered before, so they are jobs and no gap
	lock       *lock // nil: the offsets are available. A lock never changes, so runs can share it
}

func (r *run) length() int { return int(r.end - r.first) }

type lock struct {
	holder Holder
	until  time.Time
	// receipt is the digest of the holder's name if the holder has receipts, or else 0. It is all that the queue's record has of a lock.
	receipt uint64
	// restored says that the lock comes from a former leader, and has not been renewed since.
	restored bool
}

func newLock(h Holder, until time.Time) *lock {
	l := &lock{holder: h, until: until}
	if h.Receipts {
		l.receipt = digestOf(h.Name)
	}
	return l
}

// digestOf returns a short form of a holder's name. It is never 0.
func digestOf(name string) uint64 {
	sum := sha256.Sum256([]byte(name))
	return binary.BigEndian.Uint64(sum[:]) | 1
}

// digest returns l.receipt, or 0 if l is nil.
func (l *lock) digest() uint64 {
	if l == nil {
		return 0
	}
	return l.receipt
}

func (l *lock) durable() bool { return l.digest() != 0 }

// heldBy reports whether a lock, which may be nil, belongs to the holder with a name.
func (l *lock) heldBy(name string) bool {
	if l.durable() {
		return l.receipt == digestOf(name)
	}
	return l != nil && l.holder.Name == name
}

// Holder is the consumer that has a lock.
type Holder struct {
	// Name is a member's id, or a random text. It is all that an acknowledgement needs.
	Name string
	// Session tells the share sessions of a member apart.
	Session uint64
	// Receipts says that the holder is no member, so its locks survive a change of leader.
	Receipts bool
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
	q.clearPending()
	for _, s := range q.parked.spans {
		q.countSpan(s, -1)
	}
	delete(q.group.queues, q.partition)
	q.group.machine.config.Queues.Add(q.group.owner, -queueMemory)
}

func (q *queue) clearPending() {
	q.group.addOffsets(-q.count)
	q.pending, q.count = nil, 0
	q.group.wake()
}

// addOffsets counts further pending, delayed or dead offsets, whatever the quota says. n may be negative.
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

// start returns the first offset of the backlog.
func (q *queue) start() uint64 {
	start := q.next
	if len(q.pending) > 0 {
		start = q.pending[0].first
	}
	return min(start, q.parked.firstInBacklog())
}

// extend adds a run that begins at next or later.
func (q *queue) extend(r run) {
	q.insert(r)
	q.next = r.end
}

// insert adds a run of offsets that are not pending.
func (q *queue) insert(r run) {
	q.pending = slices.Insert(q.pending, q.search(r.first), r)
	q.count += r.length()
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
		if first >= end || r.first > first || !r.lock.heldBy(holder) {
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

// unlock makes a locked run available, and does not count its delivery.
func (q *queue) unlock(r *run) {
	q.unsaved = q.unsaved || r.lock.durable()
	r.lock = nil
	q.group.wake()
}

// conclude ends the delivery of a locked run with any outcome but Renew, and reports whether the run stays pending. If the run is to
// be delivered again, that happens after the delay.
func (q *queue) conclude(r *run, o Outcome, delay time.Duration, s *Settings) (pending bool) {
	q.unsaved = true
	if o == Accept {
		return false
	}
	if r.dies(o, s) {
		q.giveUp(r, o, s)
		return false
	}
	if o == Release {
		r.failures++
	}
	if delay == 0 {
		r.retry = true
		q.unlock(r)
		return true
	}
	q.park(span{first: r.first, end: r.end, state: delayed, failures: int32(r.failures), due: q.group.machine.uptime() + min(delay, MaxDelay)})
	return false
}

// giveUp parks a run whose last delivery has failed.
func (q *queue) giveUp(r *run, o Outcome, s *Settings) {
	if s.DeadLetters.Topic == "" {
		q.fail(r.first, r.end, dropReason(o == Reject))
		return
	}
	state := deadExhausted
	if o == Reject {
		state = deadRejected
	}
	q.park(span{first: r.first, end: r.end, state: state, failures: int32(r.failures + 1)})
}

func dropReason(rejected bool) State {
	if rejected {
		return Rejected
	}
	return Exhausted
}

// deadOffsets returns the run's offsets from first to end, with the reason and the count for their dead letters.
func (r *run) deadOffsets(first, end uint64, o Outcome) (dead []Dead) {
	for offset := max(first, r.first); offset < min(end, r.end); offset++ {
		dead = append(dead, Dead{offset, r.failures + 1, o == Reject})
	}
	return dead
}

// deadOffsets returns the dead offsets from first to end.
func (q *queue) deadOffsets(first, end uint64) (dead []Dead) {
	for _, s := range q.parked.find(first, end, State.dead) {
		for offset := s.first; offset < s.end; offset++ {
			dead = append(dead, Dead{offset, int(s.failures), s.state == deadRejected})
		}
	}
	return dead
}
