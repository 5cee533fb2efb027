package share

import (
	"context"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage/batch"
)

// Partition tells a share fetch which offsets a partition has. It holds the partition's cluster-wide number, its log
// start offset, its last stable offset and its end offset. The offsets may be stale.
type Partition struct {
	Number             uint32
	Start, Stable, End uint64
}

// Until returns the offset up to which a group may read: the last stable offset with read_committed, or else the end.
func (p *Partition) Until(s *Settings) uint64 {
	if s.Committed {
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

	// The caller sets the remaining fields when it reads the partition. Examined is the offset up to which it has read,
	// and Found holds the sorted locked offsets below Examined that have a record. If Examined is beyond the last
	// locked offset, there are no records in between.
	Found    []Range
	Examined uint64
	// Start is the log start offset after the read.
	Start uint64
}

// Complete reports whether a share fetch, which first locks offsets and then reads them, has read exactly what it
// locked: each locked offset has a record, and the read did not go beyond the last one. If not, the caller must call
// [Machine.Settle], which unlocks the unread offsets and skips those without a record.
func (d *Delivery) Complete() bool {
	return Count(d.Found) == Count(d.Locked) && d.Examined <= d.Locked[len(d.Locked)-1].End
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
	// Unfinished counts the records that are locked or wait for a retry. It is set only if an HTTP worker's fetch got
	// no records.
	Unfinished Unfinished
}

// Unfinished counts the offsets that a group cannot deliver now, but may deliver later.
type Unfinished struct{ Locked, Delayed int }

// unfinished counts the group's records in the given partitions that are locked or wait for a delayed retry.
func (g *group) unfinished(partitions []Partition) (u Unfinished) {
	for _, p := range partitions {
		if q := g.queues[p.Number]; q != nil {
			progress := q.progress(p.Start)
			u.Locked += progress.Locked
			u.Delayed += progress.Delayed
		}
	}
	return u
}

// Acquire is the first half of a share fetch: it locks up to n offsets of the named group for consumer h, and the
// caller then reads their records. It visits the partitions in the given order, and locks offsets in at most MaxQueues
// of them. It adds the delivery state that must be saved to c. The caller must not deliver anything until c and all
// earlier changes are committed and the node's leadership is confirmed.
func (m *Machine) Acquire(
	now time.Time, name string, h Holder, partitions []Partition, n int, c *statelog.Change,
) Acquisition {
	m.now = now
	size := changeSize(c)
	a, g := Acquisition{Settings: m.config.Settings(name)}, m.groups[name]
	a.Exists = g != nil
	acquirer := acquirer{settings: &a.Settings, lock: newLock(h, now.Add(a.Settings.Lock)), left: n}
	for i := range partitions {
		q := m.queue(name, partitions[i].Number)
		if q == nil {
			a.Missing = append(a.Missing, i)
		}
		if q == nil || acquirer.left <= 0 || len(a.Deliveries) == MaxQueues {
			continue
		}
		if size >= maxSaveBytes {
			a.Incomplete = true
			continue
		}
		if locked := acquirer.take(q, &partitions[i]); len(locked) > 0 {
			a.Deliveries = append(a.Deliveries, Delivery{Position: i, Partition: q.partition, Locked: locked})
			// Only the locks of HTTP workers (h.Receipts) are saved in the log.
			q.unsaved = q.unsaved || h.Receipts
		}
		size += q.save(c)
	}
	switch {
	case g == nil:
	case len(a.Deliveries) > 0:
		g.tickAt(acquirer.lock.until)
	default:
		// Nothing was locked. Give the caller a context that is canceled when records become available.
		if g.freed == nil {
			g.freed, g.cancelFreed = context.WithCancel(context.Background())
		}
		a.Freed = g.freed
		if h.Receipts {
			a.Unfinished = g.unfinished(partitions)
		}
	}
	return a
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
	settings  *Settings
	lock      *lock
	left      int  // number of offsets that the request still wants
	lockedAny bool // it has locked at least one offset
}

// take locks offsets of one partition for a share fetch, which still wants t.left of them, and returns them. It first
// takes those that are ready for redelivery, and then new ones.
func (t *acquirer) take(q *queue, p *Partition) (locked []Range) {
	q.expire(p.Start)            // give up on the records below the log start offset
	until := p.Until(t.settings) // the end offset, or with read_committed the last stable offset
	undelivered := until - min(q.next, until)
	t.unpark(q, undelivered) // make the records available whose retry delay has ended
	// Lock the offsets that wait for redelivery.
	for i := 0; i < len(q.pending) && t.left > 0; i++ {
		r := q.pending[i]
		if r.lock != nil || r.first >= until {
			continue
		}
		n := min(uint64(t.left), min(r.end, until)-r.first)
		// A record is on its last attempt if one more Release would fail it for good. It is then delivered alone: if it
		// crashes the worker, no other record loses an attempt.
		alone := t.settings.DeliveryLimit > 2 && r.failsForGood(Release, t.settings)
		if alone && t.lockedAny {
			continue
		}
		if alone {
			n, t.left = 1, 1
		}
		q.split(r.first + n)
		q.pending[i].lock = t.lock
		locked = t.add(locked, &q.pending[i])
	}
	// Lock offsets that were never delivered.
	if n := t.capacity(q, undelivered); n > 0 {
		r := inFlightRun{first: q.next, end: q.next + uint64(n), lock: t.lock}
		q.extend(r)
		locked = t.add(locked, &r)
	}
	return locked
}

// add appends the newly locked offsets of r to locked, and counts them against the fetch's limit.
func (t *acquirer) add(locked []Range, r *inFlightRun) []Range {
	t.left -= r.length()
	t.lockedAny = true
	return AppendRange(locked, Range{r.first, r.end, r.failures + 1})
}

// unpark moves offsets that were set aside back to those that this fetch can lock. It moves at most t.left, the number
// that the fetch still wants. First come retries whose delay has ended, then failed records that an operator has asked
// to deliver again (redriven). undelivered is the number of records in the partition that were never delivered.
func (t *acquirer) unpark(q *queue, undelivered uint64) {
	retries := 0
	if q.hasDue() {
		// The memory for retries is already charged, so only the limit on locks applies to them.
		retries = min(t.left, t.settings.MaxLocks-q.pendingCount)
		q.group.atLimit = q.group.atLimit || retries <= 0
		// If the last fetch got retries (q.newFirst), leave room for new and redriven records this time. Otherwise a
		// few slow jobs that are retried again and again could keep a worker from ever getting another job.
		if q.newFirst {
			retries -= max(t.capacity(q, undelivered+q.parked.offsets[redriven]), 0)
		}
	}
	before := q.pendingCount
	q.unpark(delayed, retries)
	q.newFirst = q.pendingCount > before
	stillWanted := t.left - (q.pendingCount - before)
	q.unpark(redriven, min(stillWanted, t.capacity(q, q.parked.offsets[redriven])))
}

// capacity returns how many more offsets a share fetch may put in flight, given the number of candidates. It applies
// the fetch's own limit, the limits of the partition and the group, and the memory quota. The result is 0 or negative
// if a limit has been reached.
func (t *acquirer) capacity(q *queue, candidates uint64) int {
	if t.left == 0 || candidates == 0 {
		return 0
	}
	g := q.group
	n := int(min(uint64(t.left), candidates))
	n = min(n, t.settings.MaxLocks-q.pendingCount, maxPending-g.offsets)
	// Delivery also stops while too many records wait for their dead letters, or for a delayed retry.
	n = min(n, MaxLocks-q.parked.deadCount(), maxDelayed-int(q.parked.offsets[delayed]))
	for n > 0 && !g.hasMemoryFor(n) {
		n /= 2
	}
	// At a limit, the next record that is finished must wake the waiting fetches.
	g.atLimit = g.atLimit || n <= 0
	return n
}

// hasMemoryFor reports whether the memory quota allows the group n more in-flight offsets.
func (g *group) hasMemoryFor(n int) bool {
	if g.offsets+n <= minPending {
		return true
	}
	// Share groups must leave as much quota free as all their offsets use, for offset commits and new groups. So the
	// quota needs room for the n new offsets, plus a reserve of machine.offsets+n.
	return g.machine.config.Queues.CanTake(g.owner, int64(g.machine.offsets+2*n)*offsetMemory)
}

// Settle handles the offsets that a fetch has locked but cannot deliver. Offsets that turned out to have no record
// become done or expired. Offsets that were not read are unlocked, without counting as a delivery. The locks of
// consumers other than h are not affected.
func (m *Machine) Settle(name string, h Holder, deliveries []Delivery) (c statelog.Change) {
	for i := range deliveries {
		d := &deliveries[i]
		if q := m.queue(name, d.Partition); q != nil && !d.Complete() {
			q.settle(h, d)
			q.save(&c)
		}
	}
	return c
}

// settle cleans up after a share fetch that could not deliver all offsets that it locked for consumer h in this
// partition. It stops tracking the offsets without a record, such as compacted ones, and unlocks the offsets that the
// fetch did not get to read.
func (q *queue) settle(h Holder, d *Delivery) {
	held := func(r *inFlightRun) bool { return r.lock != nil && r.lock.holder == h }
	q.expire(d.Start) // also splits the ranges at d.Start, the log start offset
	// drop stops tracking offsets that have no record, unless another consumer has locked them.
	drop := func(r *inFlightRun) (pending bool) {
		if r.lock != nil && !held(r) {
			return true
		}
		// Report a lost job if the offset is below the log start offset, or had a record at an earlier delivery.
		if r.first < d.Start || r.retry {
			q.fail(r.first, r.end, Expired)
		}
		q.unsaved = true
		return false
	}
	found, end := d.Found, uint64(0)
	for _, locked := range d.Locked {
		// Drop the gaps around the records that were found, and unlock what lies after the end of the read.
		first := locked.First
		for len(found) > 0 && found[0].First < locked.End {
			q.update(first, found[0].First, drop)
			first, found = found[0].End, found[1:]
		}
		q.update(first, min(locked.End, d.Examined), drop)
		q.update(max(first, d.Examined), locked.End, func(r *inFlightRun) bool {
			if held(r) {
				q.unlock(r)
			}
			return true
		})
		end = locked.End
	}
	// If the read continued past the locked offsets, it has found no records there, so skip those offsets too.
	q.update(end, d.Examined, drop)
	if end <= q.next && q.next < d.Examined {
		q.next, q.unsaved = d.Examined, true
	}
}
