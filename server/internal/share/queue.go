package share

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
)

// queue is the delivery state of one share group in one partition, which Kafka calls a share-partition.
type queue struct {
	group                 *group
	partition             uint32
	initialPartitionCount int32 // how many partitions the topic had when the group began to read this one

	// Each offset below deliveredUpTo is in inFlight or in parked, or else it is finished.
	deliveredUpTo   uint64        // the first offset that was never delivered
	inFlight        []inFlightRun // the offsets that are locked or available for redelivery; sorted
	inFlightCount   int           // number of offsets in inFlight
	parked          parkedOffsets // the offsets that wait for a retry or a dead letter, or have failed
	evictedFailures evictedCounts // counts the failed records that were removed from parked to save memory
	order           *order        // nil without order by key, and until a fetch needs it

	expiredUpTo          uint64 // the log start offset when parked was last searched for deleted records
	unreportedDrops      []Drop // records given up on without a dead letter since the last save
	unsaved              bool   // the state has changed since it was last written to the log
	saveScheduled        bool   // a later tick will write it
	lastFetchGotRetries  bool   // if so, the next fetch prefers new records
	lastFetchGotRedriven bool   // the same for redriven records
	// nextRetry and nextRedriven are where the next search for such records begins. A search from the lowest offset
	// would never get past the jobs that keep failing.
	nextRetry, nextRedriven uint64
	lastTurn                uint64 // group.turns after this partition's last turn; fetches begin with the lowest
}

// inFlightRun is a non-empty range of in-flight offsets, [first, end), that have the same lock and delivery count.
type inFlightRun struct {
	first, end uint64
	failures   int   // number of failed deliveries
	retry      bool  // the offsets were delivered before, so they are known to have had records
	lock       *lock // nil: the offsets are available. A lock never changes, so runs can share it
	// portion is the most offsets that one fetch gets of this run and its neighbours, or 0 until that is decided. It is
	// not saved.
	portion int
}

func (r *inFlightRun) length() int { return int(r.end - r.first) }

// lock is an acquisition lock, which reserves records for one consumer until it acknowledges them or the lock times
// out.
type lock struct {
	holder    Holder
	expiresAt time.Time
	// holderHash is a hash of holder.Name, the random name in an HTTP worker's receipts, or 0 for a Kafka consumer. It
	// is the only part of a lock that is saved in the log.
	holderHash uint64
	// restored says that the lock comes from a former leader, and has not been renewed since.
	restored bool
}

// newLock returns an acquisition lock for consumer h. The lock of an HTTP worker also gets a hash of the worker's name,
// under which it is saved in the log.
func newLock(h Holder, until time.Time) *lock {
	l := &lock{holder: h, expiresAt: until}
	if h.IsHTTPWorker {
		l.holderHash = hashHolder(h.Name)
	}
	return l
}

// hashHolder returns the 64-bit hash under which a lock holder's name is saved. It is never 0, which means "no saved
// lock".
func hashHolder(name string) uint64 {
	sum := sha256.Sum256([]byte(name))
	return binary.BigEndian.Uint64(sum[:]) | 1
}

// savedHash returns what the log stores about a record lock: a hash of its holder's name. Only the locks of HTTP
// workers are stored. For other locks, and if l is nil, the result is 0.
func (l *lock) savedHash() uint64 {
	if l == nil {
		return 0
	}
	return l.holderHash
}

// durable reports whether the lock is saved in the log, as the locks of HTTP workers are. l may be nil.
func (l *lock) durable() bool { return l.savedHash() != 0 }

// heldBy reports whether the lock belongs to the named consumer. l may be nil.
func (l *lock) heldBy(name string) bool {
	// A lock that is saved in the log may have been loaded from there, and then has only the hash of the name.
	if l.durable() {
		return l.holderHash == hashHolder(name)
	}
	return l != nil && l.holder.Name == name
}

// Holder identifies the consumer for which records are locked: a member of the share group, or an HTTP worker.
type Holder struct {
	// Name is the member id, or a random string for an HTTP worker. Acknowledgements are matched by Name alone.
	Name string
	// Session tells the share sessions of a member apart.
	Session uint64
	// IsHTTPWorker is true for an HTTP worker, which acknowledges records with receipt tokens instead of in a share
	// session. Its locks are saved, and survive a change of leader.
	IsHTTPWorker bool
}

// Dead is a record that was rejected or has reached the delivery limit, and whose dead letter is not written yet.
type Dead struct {
	Offset     uint64
	Deliveries int
	Rejected   bool // otherwise it has reached the limit of deliveries
}

// addQueue adds empty delivery state for a partition, and charges its memory even if that exceeds the quota.
func (g *group) addQueue(partition uint32) *queue {
	q := &queue{group: g, partition: partition}
	g.queues[partition] = q
	g.machine.config.Queues.Add(g.quotaOwner, queueMemory)
	return q
}

// remove removes the partition's delivery state from its group, and refunds its memory.
func (q *queue) remove() {
	q.clearInFlight()
	for _, s := range q.parked.spans {
		q.countSpan(s, -1)
	}
	delete(q.group.queues, q.partition)
	q.group.machine.config.Queues.Add(q.group.quotaOwner, -queueMemory)
}

// clearInFlight discards all in-flight offsets with their locks, and wakes waiting fetches.
func (q *queue) clearInFlight() {
	q.discardOrder()
	q.group.addPendingOffsets(-q.inFlightCount)
	q.inFlight, q.inFlightCount = nil, 0
	q.group.wakeFetches()
}

// addPendingOffsets adds n, which may be negative, to the group's count of offsets that are in flight or wait for a
// retry or a dead letter. It charges their memory even if that exceeds the quota.
func (g *group) addPendingOffsets(n int) {
	if n == 0 {
		return
	}
	g.pendingOffsets += n
	g.machine.pendingOffsets += n
	g.machine.config.Queues.Add(g.quotaOwner, int64(n)*offsetMemory)
	// Fetches that have run into a limit on in-flight records may be able to continue now.
	if n < 0 && g.atLimit {
		g.wakeFetches()
	}
}

// start returns the first unfinished offset, which Kafka calls the share-partition start offset.
func (q *queue) start() uint64 {
	// Take the lowest of: the next new offset, the first in flight, and the first that awaits a retry or a dead letter.
	start := q.deliveredUpTo
	if len(q.inFlight) > 0 {
		start = q.inFlight[0].first
	}
	return min(start, q.parked.firstInBacklog())
}

// extend adds offsets that were never delivered before to the in-flight offsets, and advances q.deliveredUpTo past
// them.
func (q *queue) extend(r inFlightRun) {
	q.insert(r)
	q.deliveredUpTo = r.end
}

// insert adds a range to the in-flight offsets. It must not overlap any of them.
func (q *queue) insert(r inFlightRun) {
	q.inFlight = slices.Insert(q.inFlight, q.search(r.first), r)
	q.inFlightCount += r.length()
	q.group.addPendingOffsets(r.length())
}

// portionAt returns how many offsets a fetch may get, beginning with run i: half of the available offsets that follow
// each other with as many failures. The rest of them keeps that size until it fails again.
func (q *queue) portionAt(i int) int {
	first, available := q.inFlight[i], 0
	alike := q.inFlight[i:]
	for k, r := range alike {
		if r.lock != nil || r.failures != first.failures {
			alike = alike[:k]
			break
		}
		available += r.length()
	}
	portion := cmp.Or(first.portion, max(available/2, 1))
	for k := range alike {
		alike[k].portion = portion
	}
	return min(portion, available)
}

// search returns the index of the first range in q.inFlight that contains offset or lies after it.
func (q *queue) search(offset uint64) int {
	at, found := slices.BinarySearchFunc(q.inFlight, offset, func(r inFlightRun, offset uint64) int {
		return cmp.Compare(r.end, offset)
	})
	if found {
		at++
	}
	return at
}

// split returns the index of the first range in q.inFlight that begins at or after offset. If offset is in the middle
// of a range, it first splits that range in two.
func (q *queue) split(offset uint64) int {
	at := q.search(offset)
	if at == len(q.inFlight) || q.inFlight[at].first >= offset {
		return at
	}
	q.inFlight = slices.Insert(q.inFlight, at, q.inFlight[at])
	q.inFlight[at].end, q.inFlight[at+1].first = offset, offset
	return at + 1
}

// updateInFlight calls visit, in order, for each range of in-flight offsets within [first, end). It first splits the
// ranges that cross these bounds. The callback may modify anything but the range's offsets, and returns false to remove
// the range from q.inFlight.
func (q *queue) updateInFlight(first, end uint64, visit func(*inFlightRun) (keep bool)) {
	if first >= end {
		return
	}
	from := q.split(first)
	to := q.split(end)
	kept := from
	removedOffsets := 0
	for _, r := range q.inFlight[from:to] {
		if visit(&r) {
			q.inFlight[kept] = r
			kept++
		} else {
			removedOffsets += r.length()
		}
	}
	q.inFlight = shrink(slices.Delete(q.inFlight, kept, to))
	q.inFlightCount -= removedOffsets
	q.group.addPendingOffsets(-removedOffsets)
}

// shrink returns s, or a smaller copy if more than half of its capacity is unused.
func shrink[T any](s []T) []T {
	if cap(s) > 2*len(s)+2 {
		return append([]T(nil), s...)
	}
	return s
}

// holds reports whether the named consumer has a lock on every offset in [first, end).
func (q *queue) holds(holder string, first, end uint64) bool {
	for _, r := range q.inFlight[q.search(first):] {
		if first >= end || r.first > first || !r.lock.heldBy(holder) {
			break
		}
		first = r.end
	}
	return first >= end
}

// failsForGood reports whether outcome o makes the group give up on the records: o rejects them, or releases them on
// their last allowed delivery.
func (r *inFlightRun) failsForGood(o Outcome, s *Settings) bool {
	if o == Release && r.lock != nil {
		return r.failures+1 >= s.LimitFor(r.lock.holder)
	}
	return o == Reject
}

// unlock makes locked offsets available again, without counting a delivery attempt.
func (q *queue) unlock(r *inFlightRun) {
	// If the lock was saved in the log, its removal must be saved too.
	q.unsaved = q.unsaved || r.lock.durable()
	r.lock = nil
	q.noteUnlocked(r.first, r.end, false)
	q.group.wakeFetches()
}

// endDelivery ends the lock on a range of offsets with any acknowledge type except Renew. If the records are to be
// retried, they become available after the given delay. The range stays in flight only for an immediate retry.
func (q *queue) endDelivery(r *inFlightRun, o Outcome, delay time.Duration, s *Settings) (staysInFlight bool) {
	q.unsaved = true
	// A failed job does not block its key if its record is gone, because it could not be redriven.
	blocks := q.order != nil && q.order.BlockOnFailure && r.first >= q.expiredUpTo
	if planted.Bug("failed job frees its key") {
		blocks = false
	}
	q.noteUnlocked(r.first, r.end, o == Accept || r.failsForGood(o, s) && !blocks)
	if o == Accept {
		return false
	}
	if r.failsForGood(o, s) {
		q.giveUp(r, o, s)
		return false
	}
	// The remaining outcome, Postpone, retries without counting a failed delivery.
	if o == Release {
		r.failures = min(r.failures+1, maxFailures)
		r.portion = 0
	}
	if delay == 0 && s.KeepRetrying && r.failures >= FailingAfter {
		delay = failingDelay
	}
	if delay == 0 {
		r.retry = true
		q.unlock(r)
		return true
	}
	// Withhold the offsets until the delay has ended.
	q.park(parkedSpan{
		first:    r.first,
		end:      r.end,
		state:    delayed,
		failures: int32(r.failures),
		due:      q.group.machine.uptime() + min(delay, MaxDelay),
	})
	return false
}

// giveUp handles records that were rejected or have reached the delivery limit. They wait for their dead letters or, if
// the group has no dead-letter topic, are dropped.
func (q *queue) giveUp(r *inFlightRun, o Outcome, s *Settings) {
	if s.DeadLetters.Topic == "" {
		q.markFailed(r.first, r.end, dropReason(o == Reject))
		return
	}
	state := deadExhausted
	if o == Reject {
		state = deadRejected
	}
	// Withhold the offsets from delivery until their dead letters are written. The last delivery counts as a failure.
	q.park(parkedSpan{first: r.first, end: r.end, state: state, failures: int32(r.failures + 1)})
}

// dropReason returns the state of a record that is given up on without a dead letter: Rejected, or else Exhausted,
// which means that it has reached the delivery limit.
func dropReason(rejected bool) State {
	if rejected {
		return Rejected
	}
	return Exhausted
}

// deadLettersFor describes the dead letters that are needed if the current delivery of the records in r fails for good.
// It returns one element for each offset of r within [first, end).
func (r *inFlightRun) deadLettersFor(first, end uint64, o Outcome) (dead []Dead) {
	for offset := max(first, r.first); offset < min(end, r.end); offset++ {
		dead = append(dead, Dead{Offset: offset, Deliveries: r.failures + 1, Rejected: o == Reject})
	}
	return dead
}

// awaitingDeadLetters returns the offsets in [first, end) whose dead letters are not written yet.
func (q *queue) awaitingDeadLetters(first, end uint64) (dead []Dead) {
	for _, s := range q.parked.find(first, end, State.awaitsDeadLetter) {
		for offset := s.first; offset < s.end; offset++ {
			dead = append(dead, Dead{Offset: offset, Deliveries: int(s.failures), Rejected: s.state == deadRejected})
		}
	}
	return dead
}
