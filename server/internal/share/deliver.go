package share

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage/batch"
)

// Partition tells a share fetch which offsets a partition has. It holds the partition's cluster-wide number, its log
// start offset, its last stable offset and its end offset. The offsets may be stale.
type Partition struct {
	Number             uint32
	Start, Stable, End uint64
}

// ReadableEnd returns the offset up to which a group may read: the last stable offset with read_committed, or else the
// end.
func (p *Partition) ReadableEnd(s *Settings) uint64 {
	if s.ReadCommitted {
		return p.Stable
	}
	return p.End
}

// Range is a range of offsets, [First, End), whose records have the same delivery count. The count includes the current
// delivery.
type Range struct {
	First, End uint64
	Deliveries int
}

// AppendRange appends r to a sorted list, and merges it into the last range if that is adjacent and has the same count.
func AppendRange(sorted []Range, r Range) []Range {
	if n := len(sorted); n > 0 && sorted[n-1].End == r.First && sorted[n-1].Deliveries == r.Deliveries {
		sorted[n-1].End = r.End
		return sorted
	}
	return append(sorted, r)
}

// Delivery holds the offsets that a fetch has locked in one partition, and the result of reading their records.
type Delivery struct {
	// Position is the index of the partition in the slice that was passed to [Machine.Acquire].
	Position  int
	Partition uint32
	Locked    []Range // sorted

	// The caller sets the remaining fields when it reads the partition. ReadUpTo is the offset up to which it has read,
	// and Found holds the sorted locked offsets below ReadUpTo that have a record. If ReadUpTo is beyond the last
	// locked offset, there are no records in between.
	Found    []Range
	ReadUpTo uint64
	// LogStart is the log start offset after the read.
	LogStart uint64
}

// Complete reports whether a share fetch, which first locks offsets and then reads them, has read exactly what it
// locked: each locked offset has a record, and the read did not go beyond the last one. If not, the caller must call
// [Machine.Settle], which unlocks the unread offsets and skips those without a record.
func (d *Delivery) Complete() bool {
	return Count(d.Found) == Count(d.Locked) && d.ReadUpTo <= d.Locked[len(d.Locked)-1].End
}

// Count returns the number of offsets in ranges.
func Count(ranges []Range) (n int) {
	for _, r := range ranges {
		n += int(r.End - r.First)
	}
	return n
}

// Acquisition is the result of [Machine.Acquire]: the offsets that were locked for a fetch, or what it should do next.
type Acquisition struct {
	// Exists reports whether the group exists.
	Exists     bool
	Settings   Settings
	Deliveries []Delivery
	// Missing holds the indexes of the partitions that the group has never read. [Machine.Start] initializes them.
	Missing []int
	// Freed is set if the group exists and nothing was locked. It is canceled when records may have become available
	// without an append, for example because they were released.
	Freed context.Context
	// Incomplete says that partitions were skipped because their state would not fit into the same log entry. The
	// caller must try again at once, instead of waiting for records.
	Incomplete bool
	// KeyReads has the keys that the fetch must read before the group can deliver more.
	KeyReads []KeyRead
	// Unfinished counts the records that are locked or wait for a retry. It is set only if an HTTP worker's fetch got
	// no records.
	Unfinished Unfinished
}

// Unfinished counts the offsets that a group cannot deliver now, but may deliver later.
type Unfinished struct {
	// Delayed counts the offsets that are not locked. They wait for a retry, for the end of an open transaction, or for
	// room in the group.
	Locked, Delayed int
	// Failing counts those of the delayed offsets that keep failing. It is 0 unless the group keeps retrying, so a node
	// that does not know the field never receives it.
	Failing int `json:",omitempty"`
	// Blocked counts those of the delayed offsets that wait behind failed or failing jobs of their keys, in the partitions
	// in which no other job is left. It is 0 without order by key.
	Blocked int `json:",omitempty"`
}

// unfinished counts the group's records in the given partitions that it cannot deliver now.
func (g *group) unfinished(partitions []Partition, s *Settings) (u Unfinished) {
	for _, p := range partitions {
		if q := g.queues[p.Number]; q != nil {
			progress := q.progress(p.Start)
			u.Locked += progress.Locked
			u.Delayed += int(progress.Backlog(p.End)) - progress.Locked - progress.Dead
			if s.KeepRetrying {
				u.Failing += q.parked.failing
			}
			if isStuck(q, &progress) {
				u.Blocked += int(progress.Backlog(p.ReadableEnd(s))) - progress.Delayed - progress.Dead
			}
		}
	}
	return u
}

// Acquire is the first half of a share fetch: it locks up to n offsets of the named group for consumer h, and the
// caller then reads their records. The partitions take turns across all of the group's consumers, and one call locks
// offsets in at most MaxQueues of them. It adds the delivery state that must be saved to c. The caller must not deliver
// anything until c and all earlier changes are committed and the node's leadership is confirmed.
func (m *Machine) Acquire(
	now time.Time, name string, h Holder, partitions []Partition, n int, c *statelog.Change,
) Acquisition {
	m.now = now
	changeBytes := changeSize(c)
	g := m.groups[name]
	result := Acquisition{Exists: g != nil, Settings: m.config.Settings(name)}
	acquirer := acquirer{settings: &result.Settings, lock: newLock(h, now.Add(result.Settings.LockDuration)), stillWanted: n}
	if result.Settings.KeepRetrying && g.isFull() {
		// The failing jobs may be in partitions that nobody fetches.
		for _, q := range g.sortedQueues() {
			q.requeueFailing()
		}
	}
	var line []queueInLine
	line, result.Missing = m.lineUp(name, partitions)
	for _, next := range line {
		q, i := next.queue, next.position
		if acquirer.stillWanted <= 0 || len(result.Deliveries) == MaxQueues || len(result.KeyReads) == maxKeyReads {
			break
		}
		if changeBytes >= maxSaveBytes {
			result.Incomplete = true
			break
		}
		if locked := acquirer.take(q, &partitions[i]); len(locked) > 0 {
			result.Deliveries = append(result.Deliveries, Delivery{Position: i, Partition: q.partition, Locked: locked})
			q.unsaved = q.unsaved || acquirer.lock.durable()
			// A partition keeps its turn if it would have delivered more as the first one.
			servedInFull := acquirer.stillWanted > 0 && !acquirer.skippedAlone
			if len(result.Deliveries) == 1 || servedInFull {
				g.turns++
				q.lastTurn = g.turns
			}
		}
		if read := acquirer.keysToRead(q, &partitions[i]); read != nil {
			read.Position = i
			result.KeyReads = append(result.KeyReads, *read)
			if len(result.KeyReads) == maxKeyReads { // partitions with long lines must not keep the others from their turn
				g.turns++
				m.queue(name, result.KeyReads[0].Partition).lastTurn = g.turns
			}
		}
		changeBytes += q.save(c)
	}
	switch {
	case g == nil:
	case len(result.Deliveries) > 0:
		g.tickAt(acquirer.lock.expiresAt)
	default:
		// Nothing was locked, so the fetch may have to wait.
		result.Freed = g.nextWakeup()
		if h.IsHTTPWorker {
			result.Unfinished = g.unfinished(partitions, &result.Settings)
		}
	}
	return result
}

// queueInLine is the delivery state of a partition, with the partition's index among those of a fetch.
type queueInLine struct {
	queue    *queue
	position int
}

// lineUp returns the partitions of a fetch in the order in which to serve them: the one that has waited longest for its
// turn comes first. missing holds the indexes of the partitions that the group has never read.
func (m *Machine) lineUp(name string, partitions []Partition) (line []queueInLine, missing []int) {
	line = make([]queueInLine, 0, len(partitions))
	for i := range partitions {
		if q := m.queue(name, partitions[i].Number); q != nil {
			line = append(line, queueInLine{q, i})
		} else {
			missing = append(missing, i)
		}
	}
	slices.SortFunc(line, func(a, b queueInLine) int {
		return cmp.Or(cmp.Compare(a.queue.lastTurn, b.queue.lastTurn), cmp.Compare(a.position, b.position))
	})
	return line, missing
}

// nextWakeup returns a context on which a share fetch can wait. It is canceled when records may have become available
// without an append, for example because a consumer has released them.
func (g *group) nextWakeup() context.Context {
	if g.freed == nil {
		g.freed, g.cancelFreed = context.WithCancel(context.Background())
	}
	return g.freed
}

// changeSize returns the bytes in the control records and the batches that a change will append.
func changeSize(c *statelog.Change) int {
	size := batch.Size(c.Control, 0)
	for _, b := range c.Batches {
		size += len(b.Body)
	}
	return size
}

// acquirer locks offsets for one share fetch, and tracks how many more the fetch wants.
type acquirer struct {
	settings     *Settings
	lock         *lock
	stillWanted  int  // number of offsets that the request still wants
	lockedAny    bool // it has locked at least one offset
	takesPortion bool // stillWanted was reduced to a part of some records that have failed repeatedly

	// These describe the partition that the fetch is visiting.
	othersHaveTurn bool // other records come before retries, so no retry may take the whole fetch
	skippedAlone   bool // a record must wait for a fetch that begins with its partition
	// orderedEnd is the offset from which the order by key does not know yet which records may be delivered.
	orderedEnd uint64
}

// take locks offsets of one partition for a share fetch, and returns them. It first takes those that are ready for
// redelivery, and then new ones.
func (t *acquirer) take(q *queue, p *Partition) []Range {
	t.othersHaveTurn, t.skippedAlone = false, false
	q.expire(p.Start) // give up on the records below the log start offset
	readableEnd := p.ReadableEnd(t.settings)
	undelivered := readableEnd - min(q.deliveredUpTo, readableEnd)
	t.orderedEnd = math.MaxInt64
	q.prepareOrder(t.settings)
	if q.order != nil {
		undelivered = 0 // new offsets become queued when their keys are read
		q.order.queueDueRetries()
		if !planted.Bug("retry before the keys are read") {
			t.orderedEnd = q.order.cursor
		}
	}
	if t.settings.KeepRetrying && q.parked.countByState[delayed] >= maxRetrying {
		q.requeueFailing()
	}
	t.admitRedeliveries(q, undelivered+q.deliverableQueued())
	locked := t.lockRedeliveries(q, min(readableEnd, t.orderedEnd))
	if q.deliverableQueued() > 0 {
		locked = t.takeQueued(q, readableEnd, locked)
	}
	if n := t.capacity(q, undelivered); n > 0 {
		r := inFlightRun{first: q.deliveredUpTo, end: q.deliveredUpTo + uint64(n), lock: t.lock}
		q.extend(r)
		locked = t.add(locked, &r)
	}
	return locked
}

// lockRedeliveries locks, for a share fetch, the in-flight offsets below endOffset that no consumer has locked, such as
// released ones. It stops when the fetch has enough, and returns the offsets that it has locked.
func (t *acquirer) lockRedeliveries(q *queue, endOffset uint64) (locked []Range) {
	for i := 0; i < len(q.inFlight) && t.stillWanted > 0; i++ {
		r := q.inFlight[i]
		if r.lock != nil || r.first >= endOffset {
			continue
		}
		alone := t.settings.deliversAlone(t.lock.holder, r.failures)
		beginsPortion := t.settings.halvesDeliveries(t.lock.holder, r.failures) && !t.takesPortion
		if (alone || beginsPortion) && t.lockedAny {
			t.skippedAlone = true
			continue
		}
		if alone {
			t.stillWanted = 1
		} else if beginsPortion {
			t.stillWanted = min(t.stillWanted, q.portionAt(i))
			t.takesPortion = true
		}
		n := min(uint64(t.stillWanted), min(r.end, endOffset)-r.first)
		q.split(r.first + n)
		q.inFlight[i].lock = t.lock
		locked = t.add(locked, &q.inFlight[i])
	}
	return locked
}

// add appends the newly locked offsets of r to locked, and counts them against the fetch's limit.
func (t *acquirer) add(locked []Range, r *inFlightRun) []Range {
	t.stillWanted -= r.length()
	t.lockedAny = true
	return AppendRange(locked, Range{First: r.first, End: r.end, Deliveries: r.failures + 1})
}

// admitRedeliveries puts waiting records back in flight, so that a share fetch can lock them. First come the retries
// whose backoff has ended, then the failed records that an operator has redriven. undelivered is the number of the
// partition's records that were never delivered.
func (t *acquirer) admitRedeliveries(q *queue, undelivered uint64) {
	retries := t.unpark(q, delayed, &q.nextRetry, t.maxRetries(q, undelivered))
	q.lastFetchGotRetries = retries > 0

	redrivenCount := q.parked.countByState[redriven]
	if redrivenCount == 0 || retries == t.stillWanted {
		return
	}
	// Redriven records take turns with new ones, because those that keep failing may be redriven again and again.
	room := t.capacity(q, redrivenCount+undelivered)
	if room <= 0 {
		return
	}
	if q.lastFetchGotRedriven {
		room -= t.capacity(q, undelivered)
	}
	q.lastFetchGotRedriven = t.unpark(q, redriven, &q.nextRedriven, min(t.stillWanted-retries, room)) > 0
}

// maxRetries returns how many records whose retry backoff has ended a share fetch may take from a partition. A negative
// result means none. undelivered is the number of the partition's records that were never delivered.
func (t *acquirer) maxRetries(q *queue, undelivered uint64) int {
	if !q.hasRetryDue() {
		return 0
	}
	// The memory for retries is already charged, so only the limit on locks applies to them.
	retries := min(t.stillWanted, t.settings.MaxLocks-q.inFlightCount)
	if retries <= 0 {
		q.group.atLimit = true
	}
	// Retries take turns with the other records. Otherwise a few slow jobs that are retried again and again could keep
	// a worker from ever getting another job.
	if q.lastFetchGotRetries {
		otherRecords := undelivered + q.parked.countByState[redriven]
		others := max(t.capacity(q, otherRecords), 0)
		t.othersHaveTurn = others > 0
		retries -= others
	}
	return retries
}

// capacity returns how many more offsets a share fetch may put in flight, given the number of candidates. It applies
// the fetch's own limit, the limits of the partition and the group, and the memory quota. The result is 0 or negative
// if a limit has been reached.
func (t *acquirer) capacity(q *queue, candidates uint64) int {
	if t.stillWanted == 0 || candidates == 0 {
		return 0
	}
	g := q.group
	n := int(min(uint64(t.stillWanted), candidates))
	n = min(n, t.settings.MaxLocks-q.inFlightCount, maxPending-g.pendingOffsets)
	// Delivery also stops while too many records wait for their dead letters, or for a delayed retry.
	n = min(n, MaxLocks-q.parked.unwrittenDeadLetters(), t.settings.delayedLimit()-int(q.parked.countByState[delayed]))
	for n > 0 && !g.hasMemoryFor(n) {
		n /= 2
	}
	// At a limit, the next record that is finished must wake the waiting fetches.
	g.atLimit = g.atLimit || n <= 0
	return n
}

// isFull reports whether the group has no room for another pending offset.
func (g *group) isFull() bool { return g.pendingOffsets >= maxPending || !g.hasMemoryFor(1) }

// hasMemoryFor reports whether the memory quota allows the group n more in-flight offsets.
func (g *group) hasMemoryFor(n int) bool {
	if g.pendingOffsets+n <= minPending {
		return true
	}
	// Share groups must leave as much quota free as all their offsets use, for offset commits and new groups.
	needed := int64(n) * offsetMemory
	keepFree := int64(g.machine.pendingOffsets+n) * offsetMemory
	return g.machine.config.Queues.CanTake(g.quotaOwner, needed+keepFree)
}

// Settle handles the offsets that a fetch has locked but cannot deliver. Offsets that turned out to have no record
// become done or expired. Offsets that were not read are unlocked, without counting as a delivery. The locks of
// consumers other than h are not affected.
func (m *Machine) Settle(name string, h Holder, deliveries []Delivery) (c statelog.Change) {
	for i := range deliveries {
		d := &deliveries[i]
		if q := m.queue(name, d.Partition); q != nil && !d.Complete() {
			// If earlier partitions have filled the response, this one has missed its turn.
			if i > 0 && len(d.Found) == 0 {
				q.lastTurn = 0
			}
			q.settle(h, d)
			q.save(&c)
		}
	}
	return c
}

// settle cleans up after a share fetch, which first locks offsets for consumer h and then reads their records. For
// example, if it has locked 10 to 19, but read only 10 to 14, and found 12 compacted away, then settle stops tracking
// 12 and unlocks 15 to 19.
func (q *queue) settle(h Holder, d *Delivery) {
	logStart, readEnd := d.LogStart, d.ReadUpTo
	q.expire(logStart)
	found := d.Found
	var lockedEnd uint64
	for _, locked := range d.Locked {
		gapStart := locked.First
		for ; len(found) > 0 && found[0].First < locked.End; found = found[1:] {
			q.dropGap(h, gapStart, found[0].First, logStart)
			gapStart = found[0].End
		}
		q.dropGap(h, gapStart, min(locked.End, readEnd), logStart)
		q.unlockUnread(h, max(gapStart, readEnd), locked.End)
		lockedEnd = locked.End
	}
	// If the read continued past the locked offsets, it has found no records there, so skip those offsets too.
	// All locks there stay, even those of h: they are from other fetches, whose jobs may still be running.
	q.dropGap(Holder{}, lockedEnd, readEnd, logStart)
	if lockedEnd <= q.deliveredUpTo && q.deliveredUpTo < readEnd {
		q.deliveredUpTo = readEnd
		q.unsaved = true
	}
}

// dropGap stops tracking the in-flight offsets in [first, end), at which a fetch by consumer h has found no records.
// It spares the offsets that another consumer has locked. q.expire must have split the ranges at logStart.
func (q *queue) dropGap(h Holder, first, end, logStart uint64) {
	q.updateInFlight(first, end, func(r *inFlightRun) (keep bool) {
		if r.lock != nil && r.lock.holder != h {
			return true
		}
		// Report a lost job if the offset is below the log start offset, or had a record at an earlier delivery.
		if r.first < logStart || r.retry {
			q.markFailed(r.first, r.end, Expired)
		}
		q.noteUnlocked(r.first, r.end, true)
		q.unsaved = true
		return false
	})
}

// unlockUnread removes the locks of consumer h from the offsets in [first, end), which its fetch did not get to read.
func (q *queue) unlockUnread(h Holder, first, end uint64) {
	q.updateInFlight(first, end, func(r *inFlightRun) (keep bool) {
		if r.lock != nil && r.lock.holder == h {
			q.unlock(r)
		}
		return true
	})
}
