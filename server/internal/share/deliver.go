package share

import (
	"context"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage/batch"
)

// Partition is a partition with its bounds, which may be out of date.
type Partition struct {
	Number             uint32
	Start, Stable, End uint64
}

// Until returns the offset up to which a group with these settings reads the partition.
func (p *Partition) Until(s *Settings) uint64 {
	if s.Committed {
		return p.Stable
	}
	return p.End
}

// Range has the offsets from First to End, without End. Deliveries counts the present delivery.
type Range struct {
	First, End uint64
	Deliveries int
}

// AppendRange appends a range to sorted ones, or makes the last one longer.
func AppendRange(sorted []Range, r Range) []Range {
	if n := len(sorted); n > 0 && sorted[n-1].End == r.First && sorted[n-1].Deliveries == r.Deliveries {
		sorted[n-1].End = r.End
		return sorted
	}
	return append(sorted, r)
}

// Delivery has the offsets of a partition that a holder has locked.
type Delivery struct {
	// Position is that of the partition in the argument of [Machine.Acquire].
	Position  int
	Partition uint32
	Locked    []Range // sorted

	// The holder sets these fields when it reads the partition. Found has the locked offsets before Examined that have a record, sorted.
	// If Examined is after the last locked offset, the offsets between them have no record.
	Found    []Range
	Examined uint64
	// Start is the log start offset after the read.
	Start uint64
}

// Complete reports whether the holder has found exactly the locked offsets. Otherwise it must call [Machine.Settle].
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

// Acquisition is the result of [Machine.Acquire].
type Acquisition struct {
	// Exists reports whether the group exists.
	Exists     bool
	Settings   Settings
	Deliveries []Delivery
	// Missing has the positions of the partitions in which the group has no queue: see [Machine.Start].
	Missing []int
	// Freed is set if the group exists, and there are no deliveries. It ends when offsets may have got available without an append.
	Freed context.Context
	// Incomplete says that partitions were skipped because the change is full. The caller must not wait, but try again.
	Incomplete bool
	// Unfinished is set if a holder of receipts gets no deliveries.
	Unfinished Unfinished
}

// Unfinished counts the offsets that a group cannot deliver now, but may deliver later.
type Unfinished struct{ Locked, Delayed int }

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

// Acquire locks at most n offsets for a holder, in at most MaxQueues partitions and in their order. It adds its records to c. The
// holder must not deliver a record before c and all earlier changes are committed, and its node's leadership is confirmed.
func (m *Machine) Acquire(now time.Time, name string, h Holder, partitions []Partition, n int, c *statelog.Change) Acquisition {
	m.now = now
	size := changeSize(c)
	a, g := Acquisition{Settings: m.config.Settings(name)}, m.groups[name]
	a.Exists = g != nil
	taker := taker{settings: &a.Settings, lock: newLock(h, now.Add(a.Settings.Lock)), left: n}
	for i := range partitions {
		q := m.queue(name, partitions[i].Number)
		if q == nil {
			a.Missing = append(a.Missing, i)
		}
		if q == nil || taker.left <= 0 || len(a.Deliveries) == MaxQueues {
			continue
		}
		if size >= maxSaveBytes {
			a.Incomplete = true
			continue
		}
		if locked := taker.take(q, &partitions[i]); len(locked) > 0 {
			a.Deliveries = append(a.Deliveries, Delivery{Position: i, Partition: q.partition, Locked: locked})
			q.unsaved = q.unsaved || h.Receipts
		}
		size += q.save(c)
	}
	switch {
	case g == nil:
	case len(a.Deliveries) > 0:
		g.tickAt(taker.lock.until)
	default:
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

func changeSize(c *statelog.Change) int {
	size := batch.Size(c.Control, 0)
	for _, b := range c.Batches {
		size += len(b.Body)
	}
	return size
}

// taker locks offsets for one request.
type taker struct {
	settings *Settings
	lock     *lock
	left     int  // number of offsets that the request still wants
	began    bool // it has locked some
}

// take locks the available offsets of a queue, and then new ones.
func (t *taker) take(q *queue, p *Partition) (locked []Range) {
	q.expire(p.Start)
	until := p.Until(t.settings)
	undelivered := until - min(q.next, until)
	t.unpark(q, undelivered)
	for i := 0; i < len(q.pending) && t.left > 0; i++ {
		r := q.pending[i]
		if r.lock != nil || r.first >= until {
			continue
		}
		n, alone := min(uint64(t.left), min(r.end, until)-r.first), t.settings.DeliveryLimit > 2 && r.dies(Release, t.settings)
		if alone && t.began {
			continue
		}
		if alone {
			n, t.left = 1, 1
		}
		q.split(r.first + n)
		q.pending[i].lock = t.lock
		locked = t.add(locked, &q.pending[i])
	}
	if n := t.room(q, undelivered); n > 0 {
		r := run{first: q.next, end: q.next + uint64(n), lock: t.lock}
		q.extend(r)
		locked = t.add(locked, &r)
	}
	return locked
}

func (t *taker) add(locked []Range, r *run) []Range {
	t.left, t.began = t.left-r.length(), true
	return AppendRange(locked, Range{r.first, r.end, r.failures + 1})
}

// unpark makes as many delayed and redriven offsets available as the request wants. Delayed offsets take turns with the others,
// because a few slow jobs that are postponed again and again could otherwise keep a worker from ever getting another job.
func (t *taker) unpark(q *queue, undelivered uint64) {
	retries := 0
	if q.hasDue() {
		// Delayed offsets have their memory already, and must get through when the limits for new offsets are reached.
		retries = min(t.left, t.settings.MaxLocks-q.count)
		q.group.full = q.group.full || retries <= 0
		if q.newFirst {
			retries -= max(t.room(q, undelivered+q.parked.offsets[redriven]), 0)
		}
	}
	before := q.count
	q.unpark(delayed, retries)
	q.newFirst = q.count > before
	stillWanted := t.left - (q.count - before)
	q.unpark(redriven, min(stillWanted, t.room(q, q.parked.offsets[redriven])))
}

// room returns how many of the offered new or redriven offsets the request gets.
func (t *taker) room(q *queue, offered uint64) int {
	if t.left == 0 || offered == 0 {
		return 0
	}
	g := q.group
	n := int(min(uint64(t.left), offered))
	n = min(n, t.settings.MaxLocks-q.count, maxPending-g.offsets)
	n = min(n, MaxLocks-q.parked.deadCount(), maxDelayed-int(q.parked.offsets[delayed]))
	for n > 0 && !g.hasMemoryFor(n) {
		n /= 2
	}
	g.full = g.full || n <= 0
	return n
}

// hasMemoryFor reports whether the group can have n more pending offsets.
func (g *group) hasMemoryFor(n int) bool {
	if g.offsets+n <= minPending {
		return true
	}
	// The owner must have room to pay for the offsets of all queues a second time. That room stays for commits and new groups.
	return g.machine.config.Queues.HasFreeSpace(g.owner, int64(g.machine.offsets+2*n)*offsetMemory)
}

// Settle marks the locked offsets without a record as done or expired. It frees the locked offsets that the holder has not examined, and does not
// count their delivery. It leaves the locks of other holders alone.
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

func (q *queue) settle(h Holder, d *Delivery) {
	held := func(r *run) bool { return r.lock != nil && r.lock.holder == h }
	q.expire(d.Start) // also splits the runs there
	drop := func(r *run) (pending bool) {
		if r.lock != nil && !held(r) {
			return true
		}
		if r.first < d.Start || r.retry {
			q.fail(r.first, r.end, Expired)
		}
		q.unsaved = true
		return false
	}
	found, end := d.Found, uint64(0)
	for _, locked := range d.Locked {
		first := locked.First
		for len(found) > 0 && found[0].First < locked.End {
			q.update(first, found[0].First, drop)
			first, found = found[0].End, found[1:]
		}
		q.update(first, min(locked.End, d.Examined), drop)
		q.update(max(first, d.Examined), locked.End, func(r *run) bool {
			if held(r) {
				q.unlock(r)
			}
			return true
		})
		end = locked.End
	}
	q.update(end, d.Examined, drop)
	if end <= q.next && q.next < d.Examined {
		q.next, q.unsaved = d.Examined, true
	}
}
