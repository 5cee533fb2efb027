// Package gather combines single records and small batches of many callers into one entry, because an entry of many
// records costs the nodes, their disks and the network about as much as an entry of one. It has no goroutines, timers,
// clock or locks, so a replication.Node and the simulator run the same code.
//
// The entry that is being filled is the open entry. Once it is sealed, it accepts no more records, and can be proposed.
// A caller is expected if it has just received a result or has more records at hand, because it will probably append
// again at once. These rules decide when the open entry is sealed:
//
//   - One gathered entry is in flight at a time, except for entries of largeEntryBytes bytes or more. Large entries
//     wait for expected callers only in a cluster, where having fewer entries matters more than the disk's idle time.
//   - The next entry waits until the expected callers have appended, for maxCallerWait at most.
//   - An entry waits for maxLinger at most, so that records which just miss an entry do not wait for two round trips.
//   - If writes do not wait for the disk, a quarter of the expected callers is enough.
//   - A single server does not wait for more than enoughSoloCallers callers, so that its disk writes their records
//     while the others receive their results. A caller with more records at hand does not count.
package gather

import (
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Limits for gathering the records of concurrent append calls into one log entry.
const (
	// maxGatheredRecords and maxGatheredBytes bound an entry with records of several calls.
	maxGatheredRecords = 4096
	maxGatheredBytes   = 256 << 10
	// largeEntryBytes is the size in bytes from which an entry does not wait for the previous one to complete.
	largeEntryBytes = 32 << 10
	// maxCallerWait is how long an entry waits for callers that are expected to append again.
	maxCallerWait = time.Millisecond
	// maxLinger is the longest time for which an entry collects records.
	maxLinger = time.Millisecond
	// enoughSoloCallers is the number of callers in an entry at which a single server stops waiting for more.
	enoughSoloCallers = 32
	// minPartBytes is the size of the smallest buffer for a batch.
	minPartBytes = 256
	// maxPooledBytes is the size above which an entry's buffers are not reused.
	maxPooledBytes = 1 << 20
)

const (
	// AnyEnd, as [Records.ExpectedEnd], appends the records wherever the partition ends.
	AnyEnd = math.MaxUint64
	// AnyTerm, as the term of an append, lets the append succeed in any raft term.
	AnyTerm = math.MaxUint64
)

// Next is a caller's hint about when it will append again. The queue uses it to decide how long to wait for more
// records.
type Next int

// With these values, a caller says when it will append again. The queue uses that to decide how long to wait for more
// records before it proposes an entry.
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

// Records is a request to append records to one partition atomically, on condition that the partition ends at offset
// ExpectedEnd.
type Records struct {
	Partition   uint32
	ExpectedEnd uint64 // or AnyEnd, unless there are both Ordinary and Control records
	// The Control records follow the Ordinary ones, in a control batch. They are accepted even on a full disk, so their
	// writer must limit them.
	Ordinary, Control []storage.Record
}

// Check returns the size of the records in bytes, or the error of [storage.CheckRecords]. Records must be checked
// before they are queued, because an invalid one would fail the entry for all callers that share it.
func (r *Records) Check() (size int, err error) {
	if len(r.Control) == 0 {
		return storage.CheckRecords(r.Ordinary, 0)
	}
	if len(r.Ordinary) > 0 && r.ExpectedEnd == AnyEnd {
		// The two kinds go into separate batches, and only the expected end makes those succeed or fail together.
		return 0, fmt.Errorf("ordinary and control records without an expected end offset: %w", batch.ErrMalformed)
	}
	return storage.CheckRecords(slices.Concat(r.Ordinary, r.Control), 0)
}

// Queue combines appends into log entries, in the order of the calls, and holds them until they are proposed. Its owner
// passes the result of [Queue.Take] to [Propose], and each completed append to [Queue.Completed] and then to [Respond].
//
// The queue has no size limit, so callers must limit their appends in flight. The zero value is an empty queue. Except
// for PendingEntries, its methods must not be called concurrently.
type Queue struct {
	// Unsynced says that writes do not wait for the disk, and Solo that the node leads without raft.
	Unsynced, Solo bool

	term     uint64         // the current raft term
	sealed   []*core.Append // entries that accept no more records, for the next call of Take
	open     *entry         // accepts more records; may be nil
	openedAt time.Time      // when open got its first record

	pendingEntries   atomic.Int64 // number of sealed entries that have no result yet
	inFlight         int          // how many of those the queue has assembled itself, unlike those from AddEntry
	expectedCallers  int          // callers that will probably append again at once; open waits briefly for them
	expectedSince    time.Time    // when expectedCallers was last increased
	recentEntryBytes int          // size of recent entries, at most maxGatheredBytes, to allocate the next one
}

// EnterTerm records that a new raft term has begun, so that appends tied to an earlier term are refused. It also closes
// the entry that is being filled, so that its records from the old term are rejected now. Otherwise they could stay in
// the queue, and be appended when this node leads again.
func (q *Queue) EnterTerm(term uint64) {
	q.Seal()
	q.term = max(q.term, term)
}

// AddRecords copies records into the entry that is being filled. size is their size, as returned by [Records.Check].
// next hints at when the caller will append again, and done receives the result. If the given raft term is over,
// AddRecords returns [core.ErrNotLeader], and done is never called.
func (q *Queue) AddRecords(term uint64, r *Records, size int, next Next, done Done, now time.Time) error {
	if term < q.term {
		return core.ErrNotLeader
	}
	count := len(r.Ordinary) + len(r.Control)
	// Start a new entry if the records do not fit, or do not continue at the offset that the caller expects.
	if e := q.open; e != nil && !(e.fits(count, size) && e.continues(r.Partition, r.ExpectedEnd)) {
		q.Seal()
	}
	q.add(r, waiter{next: next, done: done}, now)
	return nil
}

// AddEntry queues an append that gets a log entry to itself. The queue owns the request, and overwrites its Tag, until
// [Respond] calls done. If the given raft term is over, AddEntry returns [core.ErrNotLeader], and done is never called.
func (q *Queue) AddEntry(term uint64, a *core.Append, done func(*core.Append), now time.Time) error {
	if term < q.term {
		return core.ErrNotLeader
	}
	q.Seal() // close the entry that is being filled, so that its records stay ahead of this append
	a.Tag, a.Started = done, now
	q.pendingEntries.Add(1)
	q.sealed = append(q.sealed, a)
	return nil
}

// Shareable reports whether an append may share a log entry with other appends. It must be small, its batches must not
// need to be atomic, and it must be valid, because it would otherwise fail the whole entry.
func Shareable(a *core.Append) bool {
	return a.Independent && len(a.Batches) > 0 && len(a.Data) < largeEntryBytes && a.Check() == nil
}

// Ready reports whether an entry is ready to be proposed to raft, so that [Queue.Take] would return it.
func (q *Queue) Ready(now time.Time) bool { return len(q.sealed) > 0 || q.openEntryIsDue(now) }

// OpenEntryCalls returns the number of calls whose records are in the entry that is being filled.
func (q *Queue) OpenEntryCalls() int {
	if q.open == nil {
		return 0
	}
	return len(q.open.waiters)
}

// PendingEntries returns the number of entries that accept no more records, and have no result yet. It may be called
// concurrently with all methods.
func (q *Queue) PendingEntries() int { return int(q.pendingEntries.Load()) }

// Take removes and returns the entries that are ready to be proposed. That includes the entry being filled, if it has
// waited long enough.
func (q *Queue) Take(now time.Time) []*core.Append {
	if q.openEntryIsDue(now) {
		q.Seal()
	}
	ready := q.sealed
	q.sealed = nil
	return ready
}

// Propose encodes the entries from [Queue.Take], and passes them to the core for replication. codec compresses the
// batches that are built from individual records. The result is true if more appends are likely to arrive before these
// are committed, because a client sends them without waiting for responses.
func Propose(c *core.Core, appends []*core.Append, codec batch.Codec) (streams bool) {
	for _, a := range appends {
		if e, ok := a.Tag.(*entry); ok {
			// The entry combines the appends of several callers (e.waiters).
			e.encode(codec, c.Catalog())
			streams = streams || slices.ContainsFunc(e.waiters, e.isPipelining)
		} else {
			// The append has an entry to itself, and is already encoded. If it is large, assume that more will follow.
			streams = streams || len(a.Data) >= largeEntryBytes
		}
		c.Append(a)
	}
	return streams
}

// Completed tells the queue that an entry has its result. The callers that were waiting for it will probably append
// again at once, so the queue counts them in q.expectedCallers, and the next entry waits briefly for them.
func (q *Queue) Completed(a *core.Append, now time.Time) {
	q.pendingEntries.Add(-1)
	e, ok := a.Tag.(*entry)
	if !ok {
		// The append had an entry to itself.
		return
	}
	if now.Sub(q.expectedSince) >= maxCallerWait {
		q.expectedCallers = 0 // the callers that were counted earlier did not come back in time
	}
	q.inFlight--
	q.expectedSince = now
	for _, w := range e.waiters {
		if w.next == NextWhenDone {
			q.expectedCallers++
		}
	}
}

// Respond calls the callback of each caller that has records in a completed append. Afterwards, the append's memory may
// be reused for another entry.
func Respond(a *core.Append) {
	e, ok := a.Tag.(*entry)
	if !ok {
		// The append had an entry to itself, so its Tag is the callback of its only caller.
		a.Tag.(func(*core.Append))(a)
		return
	}
	for i := range e.waiters {
		e.waiters[i].respond(a)
	}
	e.release()
}

// joinOpenEntry returns the log entry to which an arriving caller adds its records, and starts one if none is open.
// next says when the caller will append again.
//
// The queue holds an entry open briefly while it expects more callers, so that they can share the entry.
func (q *Queue) joinOpenEntry(next Next, now time.Time) *entry {
	q.expectedCallers = max(q.expectedCallers-1, 0) // this one has arrived
	if q.open == nil {
		q.open, q.openedAt = entryPool.Get().(*entry), now
	}
	if next == NextAtOnce {
		q.expectedCallers++ // expect it back
		q.expectedSince = now
	} else {
		q.open.finishedCallers++
	}
	return q.open
}

// add copies a caller's records into the log entry that is being filled, and registers w to receive the result.
// Ordinary records and control records go into separate batches.
func (q *Queue) add(r *Records, w waiter, now time.Time) {
	e := q.joinOpenEntry(w.next, now)
	if len(r.Ordinary) > 0 || len(r.Control) == 0 {
		to := destination{partition: r.Partition, expectedEnd: r.ExpectedEnd}
		w.partIndex, w.firstRecord = q.addTo(to, r.Ordinary, now)
	}
	// The control batch succeeds or fails together with the ordinary records, so w needs only its result.
	if len(r.Control) > 0 {
		to := destination{partition: r.Partition, expectedEnd: r.ExpectedEnd + uint64(len(r.Ordinary)), control: true}
		w.partIndex, w.firstRecord = q.addTo(to, r.Control, now)
	}
	e.waiters = append(e.waiters, w)
}

// destination says where records are to be appended.
type destination struct {
	partition   uint32
	expectedEnd uint64 // the append fails unless the partition ends at this offset; AnyEnd: no condition
	control     bool   // they go into a control batch, which clients do not see
}

// addTo copies records into their partition's batch in the entry that is being filled. It returns the index of the
// batch in the entry, and the index of the first new record in the batch.
func (q *Queue) addTo(to destination, records []storage.Record, now time.Time) (part, first int) {
	e := q.open
	bufferBytes := minPartBytes
	if len(e.parts) == 0 {
		// Allocate the entry's first batch as large as those of recent entries.
		bufferBytes = max(q.recentEntryBytes, bufferBytes)
	}
	part = e.partFor(to.partition, to.control, bufferBytes)
	b := &e.parts[part].batch
	first = b.Count()
	if first == 0 {
		// A conditional append succeeds only if the partition ends at expectedEnd. The batch takes over the condition
		// of its first records.
		e.parts[part].expectedEnd = to.expectedEnd
	}
	before := b.Size()
	b.Add(records, now.UnixMilli())
	e.records += len(records)
	e.bytes += b.Size() - before
	return part, first
}

// Share adds the batches of a to the log entry that is being filled, which other callers' appends share. It does not
// copy them. a must be [Shareable]. next says when the caller will append again.
//
// Each batch gets its own result, whereas a.Err reports a failure of the whole entry. The queue owns a until [Respond]
// calls done, and stores done in a.Tag.
func (q *Queue) Share(a *core.Append, next Next, done func(*core.Append), now time.Time) {
	if q.open != nil && !q.open.accepts(a) {
		q.Seal()
	}
	a.Tag = done
	e := q.joinOpenEntry(next, now)
	e.waiters = append(e.waiters, waiter{partIndex: len(e.parts), next: next, request: a})
	// a.Data begins with free space for the entry's header, followed by the batches. Each becomes one part of the
	// entry.
	rest := a.Data[core.Headroom(len(a.Batches)):]
	for i := range a.Batches {
		b := &a.Batches[i]
		p := e.addPart(b.Partition)
		p.preEncoded = b
		p.body, rest = rest[:b.Length], rest[b.Length:]
		e.records += int(b.OffsetCount())
		e.bytes += b.Length
	}
}

// openEntryIsDue reports whether the entry that is being filled should stop waiting for more records, and be proposed
// now. Normally it waits until the previous entry is complete, and until the expected callers have appended. It never
// waits longer than maxLinger.
func (q *Queue) openEntryIsDue(now time.Time) bool {
	if q.open == nil {
		return false
	}
	enoughCallers := q.hasEnoughCallers()
	if q.inFlight == 0 && (enoughCallers || now.Sub(q.expectedSince) >= maxCallerWait) {
		return true
	}
	// A large entry need not wait until the previous one is complete. On a single server, it does not wait at all.
	if (enoughCallers || q.Solo) && q.open.bytes >= largeEntryBytes {
		return true
	}
	return now.Sub(q.openedAt) >= maxLinger
}

// hasEnoughCallers reports whether the entry that is being filled can stop waiting for the callers that will probably
// append soon, for example because they have just got a result. Normally it waits for all of them.
func (q *Queue) hasEnoughCallers() bool {
	arrived, missing := q.open.finishedCallers, q.expectedCallers
	switch {
	case q.Solo && arrived >= enoughSoloCallers:
		return true // a single server's disk can write these while the other callers receive their results
	case q.Unsynced && missing <= 3*arrived:
		return true // if writes do not wait for the disk, a quarter is enough
	}
	return missing == 0
}

// Delay returns the time until the entry that is being filled must be proposed, if no append arrives or completes
// before then. It returns 0 if there is no such entry, or if it is already due.
func (q *Queue) Delay(now time.Time) time.Duration {
	if q.open == nil || q.openEntryIsDue(now) {
		return 0
	}
	at := q.openedAt.Add(maxLinger)
	// If no other entry is in flight, this one waits only for callers that are expected to append again. That wait ends
	// maxCallerWait after the last of them was counted, which may be sooner.
	if late := q.expectedSince.Add(maxCallerWait); q.inFlight == 0 && late.Before(at) {
		at = late
	}
	return at.Sub(now)
}

// Seal closes the entry that is being filled, if there is one, so that the next [Queue.Take] returns it.
func (q *Queue) Seal() {
	e := q.open
	if e == nil {
		return
	}
	q.open = nil
	q.inFlight++
	// Remember the size for allocating the next entry. Sizes vary, so the estimate falls by at most an eighth.
	decayed := q.recentEntryBytes - q.recentEntryBytes/8
	q.recentEntryBytes = max(min(e.parts[0].batch.Size(), maxGatheredBytes), decayed)
	e.append.Tag = e // leads back to e when the result arrives
	e.append.Started = q.openedAt
	q.pendingEntries.Add(1)
	q.sealed = append(q.sealed, &e.append)
}
