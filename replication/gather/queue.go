// Package gather combines single records and small batches of many callers into one entry, because an entry of many records costs the nodes,
// their disks and the network about as much as an entry of one. It has no goroutines, timers, clock or locks, so a
// replication.Node and the simulator run the same code. These are the rules:
//
//   - One gathered entry is in flight at a time, except entries of largeEntry bytes or more. These wait for expected
//     callers only in a cluster, where a smaller number of entries matters more than the disk's idle time.
//   - The next entry waits until the expected callers have appended, for maxReturn at most. Callers are expected if
//     they were just answered, or have more records at hand.
//   - An entry waits for maxGather at most, so that records which just miss an entry do not wait for two round trips.
//   - If writes do not wait for the disk, a quarter of the expected callers is enough.
//   - A solo node does not wait for more than enoughSolo callers: its disk writes their records while the others are
//     being answered. A caller with more records at hand does not count.
package gather

import (
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// maxGatheredRecords and maxGatheredBytes bound an entry with records of several calls.
	maxGatheredRecords = 4096
	maxGatheredBytes   = 256 << 10
	largeEntry         = 32 << 10
	maxReturn          = time.Millisecond
	maxGather          = time.Millisecond
	enoughSolo         = 32
	// minPartFreeSpace is the size in bytes of the smallest buffer for a batch. Entries of more than maxKept are not reused.
	minPartFreeSpace = 256
	maxKept          = 1 << 20
)

const (
	// AnyEnd is [Records.End] for records without a condition.
	AnyEnd = math.MaxUint64
	// AnyTerm is the term of an append that does not depend on what a leader knew.
	AnyTerm = math.MaxUint64
)

// Next tells the queue when a caller will append more records.
type Next int

const (
	// NextUnknown: the caller does not know.
	NextUnknown Next = iota
	// NextWhenDone: the caller waits for the outcome first.
	NextWhenDone
	// NextAtOnce: the caller has more records at hand.
	NextAtOnce
)

// Done receives the result of [Queue.AddRecords]: the offset of the first record in its partition, or an error of
// package core or catalog. If the error is core.ErrNotLeader, leader is the current leader, or 0 if unknown. Done must
// return quickly, and must not call the node.
type Done func(first uint64, leader core.NodeID, err error)

// Records are appended to a partition that ends at End: all of them in one entry, or none.
type Records struct {
	Partition uint32
	End       uint64 // or AnyEnd
	// Control follow Ordinary, in a control batch. They need no room on the disk, so their writer must bound them.
	Ordinary, Control []storage.Record
}

// Check returns the length of the records, or the error of [storage.CheckRecords]. Records must pass it before they
// share an entry, and its fate, with those of other callers.
func (r *Records) Check() (size int, err error) {
	if len(r.Control) == 0 {
		return storage.CheckRecords(r.Ordinary, 0)
	}
	return storage.CheckRecords(slices.Concat(r.Ordinary, r.Control), 0)
}

// Queue holds the appends that were not passed to the core yet, in the order of the calls. Its owner passes the result of
// [Queue.Take] to [Propose], and the appends that the core has completed to [Queue.Completed] and then to [Answer]. Its callers must
// bound their appends in flight. The zero value is empty. Except for Incomplete, its methods must not be called concurrently.
type Queue struct {
	// Unsynced says that writes do not wait for the disk, and Solo that the node leads without raft.
	Unsynced, Solo bool

	term   uint64         // of the core
	sealed []*core.Append // for the next call of Take
	open   *entry         // accepts more records; may be nil
	since  time.Time      // when open got its first record

	incomplete atomic.Int64 // see Incomplete
	inFlight   int          // gathered entries in flight
	expected   int          // number of expected callers
	countedAt  time.Time    // when the newest of them was counted
	size       int          // size of recent entries, at most maxGatheredBytes, to allocate the next one
}

// EnterTerm records the core's new term. It seals the open entry, so that the core gets the records of the old term
// before this node can win an election.
func (q *Queue) EnterTerm(term uint64) {
	q.Seal()
	q.term = max(q.term, term)
}

// AddRecords adds copies of records to the open entry. size is the result of [Records.Check]. If the term is over, AddRecords
// returns [core.ErrNotLeader], and done is never called.
func (q *Queue) AddRecords(term uint64, r *Records, size int, next Next, done Done, now time.Time) error {
	if term < q.term {
		return core.ErrNotLeader
	}
	if e := q.open; e != nil && !(e.hasFreeSpace(len(r.Ordinary)+len(r.Control), size) && e.continues(r.Partition, r.End)) {
		q.Seal()
	}
	q.add(r, waiter{next: next, done: done}, now)
	return nil
}

// AddEntry adds an append that shares its entry with no other. The queue uses a, and sets its Tag, until [Answer] calls done.
// The error is as for [Queue.AddRecords].
func (q *Queue) AddEntry(term uint64, a *core.Append, done func(*core.Append), now time.Time) error {
	if term < q.term {
		return core.ErrNotLeader
	}
	q.Seal() // its records were appended earlier
	a.Tag, a.Started = done, now
	q.incomplete.Add(1)
	q.sealed = append(q.sealed, a)
	return nil
}

// Shareable reports whether an append is small, and has only valid, independent batches. An invalid append must fail alone.
func Shareable(a *core.Append) bool {
	return a.Independent && len(a.Batches) > 0 && len(a.Data) < largeEntry && a.Check() == nil
}

// Ready reports whether [Queue.Take] would return an append.
func (q *Queue) Ready(now time.Time) bool { return len(q.sealed) > 0 || q.due(now) }

// Waiting returns the number of calls whose records are in the open entry.
func (q *Queue) Waiting() int {
	if q.open == nil {
		return 0
	}
	return len(q.open.waiters)
}

// Incomplete returns the number of entries that are sealed, but not complete. It may be called concurrently with all methods.
func (q *Queue) Incomplete() int { return int(q.incomplete.Load()) }

// Take removes and returns the sealed entries, and also the open entry if it is due.
func (q *Queue) Take(now time.Time) []*core.Append {
	if q.due(now) {
		q.Seal()
	}
	ready := q.sealed
	q.sealed = nil
	return ready
}

// Propose encodes the result of [Queue.Take], and passes it to the core. The codec is for single records. Propose reports whether
// a caller may have more to append before it is answered.
func Propose(c *core.Core, appends []*core.Append, codec batch.Codec) (streams bool) {
	for _, a := range appends {
		if e, ok := a.Tag.(*entry); ok {
			e.encode(codec, c.Catalog())
			streams = streams || slices.ContainsFunc(e.waiters, e.streams)
		} else {
			streams = streams || len(a.Data) >= largeEntry
		}
		c.Append(a)
	}
	return streams
}

// Completed records that the core has completed an append, whose callers may soon append again.
func (q *Queue) Completed(a *core.Append, now time.Time) {
	q.incomplete.Add(-1)
	e, ok := a.Tag.(*entry)
	if !ok {
		return
	}
	if now.Sub(q.countedAt) >= maxReturn {
		q.expected = 0 // they did not append in time
	}
	q.inFlight--
	q.countedAt = now
	for _, w := range e.waiters {
		if w.next == NextWhenDone {
			q.expected++
		}
	}
}

// Answer gives each caller of a complete append its outcome. Afterwards, the append's memory may be used for another entry.
func Answer(a *core.Append) {
	e, ok := a.Tag.(*entry)
	if !ok {
		a.Tag.(func(*core.Append))(a)
		return
	}
	for i := range e.waiters {
		e.waiters[i].answer(a)
	}
	e.release()
}

// enter counts a caller that adds to the open entry, and opens one if necessary.
func (q *Queue) enter(next Next, now time.Time) *entry {
	q.expected = max(q.expected-1, 0)
	if q.open == nil {
		q.open, q.since = entries.Get().(*entry), now
	}
	if next == NextAtOnce {
		q.expected++
		q.countedAt = now
	} else {
		q.open.callers++
	}
	return q.open
}

// add adds copies of records to the open entry, and their caller w to its waiters.
func (q *Queue) add(r *Records, w waiter, now time.Time) {
	e := q.enter(w.next, now)
	if len(r.Ordinary) > 0 || len(r.Control) == 0 {
		w.part, w.first = q.addTo(r.Partition, r.End, false, r.Ordinary, now)
	}
	if len(r.Control) > 0 { // after ordinary records, the core refuses the batch exactly if it refuses these
		w.part, w.first = q.addTo(r.Partition, r.End+uint64(len(r.Ordinary)), true, r.Control, now)
	}
	e.waiters = append(e.waiters, w)
}

// addTo adds copies of records to a batch of the open entry. It returns the position of the batch, and of the first record in it.
func (q *Queue) addTo(partition uint32, end uint64, control bool, records []storage.Record, now time.Time) (part, first int) {
	e, size := q.open, minPartFreeSpace
	if len(e.parts) == 0 {
		size = max(q.size, size)
	}
	part = e.partFor(partition, control, size)
	b := &e.parts[part].batch
	first = b.Count()
	if first == 0 {
		e.parts[part].end = end
	}
	before := b.Size()
	b.Add(records, now.UnixMilli())
	e.records += len(records)
	e.bytes += b.Size() - before
	return part, first
}

// Share adds the batches of an append that is [Shareable] to the open entry, without copying them. Each batch keeps its own outcome,
// and only a.Err is the same for all callers. The queue uses a, and sets its Tag, until [Answer] calls done.
func (q *Queue) Share(a *core.Append, next Next, done func(*core.Append), now time.Time) {
	if q.open != nil && !q.open.takes(a) {
		q.Seal()
	}
	a.Tag = done
	e := q.enter(next, now)
	e.waiters = append(e.waiters, waiter{part: len(e.parts), next: next, shared: a})
	rest := a.Data[core.Headroom(len(a.Batches)):]
	for i := range a.Batches {
		b := &a.Batches[i]
		p := e.addPart(b.Partition)
		p.given, p.body, rest = b, rest[:b.Length], rest[b.Length:]
		e.records += int(b.Count())
		e.bytes += b.Length
	}
}

// due reports whether the core should get the open entry now.
func (q *Queue) due(now time.Time) bool {
	if q.open == nil {
		return false
	}
	callers := q.open.callers
	enough := q.expected == 0 || q.Solo && callers >= enoughSolo || q.Unsynced && q.expected <= 3*callers
	return q.inFlight == 0 && (enough || now.Sub(q.countedAt) >= maxReturn) || (enough || q.Solo) && q.open.bytes >= largeEntry ||
		now.Sub(q.since) >= maxGather
}

// Delay returns the time until the open entry is due, if no append arrives and no append completes before that. It returns 0 if
// there is no open entry, or the entry is due.
func (q *Queue) Delay(now time.Time) time.Duration {
	if q.open == nil || q.due(now) {
		return 0
	}
	at := q.since.Add(maxGather)
	if late := q.countedAt.Add(maxReturn); q.inFlight == 0 && late.Before(at) {
		at = late
	}
	return at.Sub(now)
}

// Seal closes the open entry, if there is one.
func (q *Queue) Seal() {
	e := q.open
	if e == nil {
		return
	}
	q.open = nil
	q.inFlight++
	q.size = max(min(e.parts[0].batch.Size(), maxGatheredBytes), q.size-q.size/8) // entries of a stream differ in size
	e.append.Tag, e.append.Started = e, q.since
	q.incomplete.Add(1)
	q.sealed = append(q.sealed, &e.append)
}
