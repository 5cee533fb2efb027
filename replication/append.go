package replication

import (
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/storage"
)

// enterTerm tells the append queue that a new raft term has begun, so that it refuses appends tied to an earlier one.
func (n *Node) enterTerm(term uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.queue.EnterTerm(term)
}

// AppendRecords appends records at consecutive offsets of a partition. It copies them, and may put records of other
// callers into the same entry. The node appends the records and batches of one goroutine in the order of the calls.
//
// Records whose Timestamp is 0 get the current time. If the topic uses LogAppendTime, every Timestamp must be 0.
//
// next is a hint about when the caller will append again, which decides how long the entry waits for more records.
//
// Records that [storage.CheckRecords] refuses fail with storage.ErrTooLarge, and are definitely not appended.
//
// The node calls done exactly once, from any goroutine, possibly before AppendRecords returns.
func (n *Node) AppendRecords(partition uint32, records []storage.Record, next gather.Next, done gather.Done) {
	r := &gather.Records{Partition: partition, ExpectedEnd: gather.AnyEnd, Ordinary: records}
	if n.addRecords(gather.AnyTerm, r, next, done) {
		n.runCore()
	}
}

// AppendRecordsAt appends records to a partition, but only if the partition still ends at the expected offset and this
// node still leads in the given raft term. It is for the only writer of a partition, such as the group coordinator,
// whose records depend on the state that it has loaded in that term.
//
// It fails with storage.ErrNotAtEnd unless the partition, including the appends in flight, ends at r.ExpectedEnd. Once
// the term is over, it fails with core.ErrNotLeader, unless this node is the only voter. It never blocks, so the caller
// may hold a lock.
func (n *Node) AppendRecordsAt(term uint64, r gather.Records, next gather.Next, done gather.Done) {
	if n.addRecords(term, &r, next, done) {
		n.wakeMainLoop()
	}
}

// addRecords adds records to the log entry that the append queue is filling, or calls done with an error. It reports
// whether an entry is ready to be proposed to raft. The caller must then call runCore or wakeMainLoop to propose it.
func (n *Node) addRecords(term uint64, r *gather.Records, next gather.Next, done gather.Done) (due bool) {
	size, err := r.Check()
	if err == nil {
		due, err = n.addToQueue(func(now time.Time) error { return n.queue.AddRecords(term, r, size, next, done, now) })
	}
	if err != nil {
		done(0, 0, err)
	}
	return due
}

// addToQueue queues an append by calling toQueue with n.mu held, unless the node has stopped. due reports whether a log
// entry is ready to be proposed to raft. The caller must then call runCore or wakeMainLoop to propose it.
func (n *Node) addToQueue(toQueue func(now time.Time) error) (due bool, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.err != nil {
		return false, n.stoppedError()
	}
	now := time.Now()
	if err := toQueue(now); err != nil {
		return false, err
	}
	if n.queue.OpenEntryCalls() == 1 {
		// This append has begun a new entry, so start the timer that limits its wait for more records.
		n.setQueueTimer(now)
	}
	return n.queue.Ready(now), nil
}

// setQueueTimer wakes the run goroutine when the entry that the append queue is filling has waited long enough for more
// records. The caller holds n.mu.
func (n *Node) setQueueTimer(now time.Time) {
	if delay := n.queue.Delay(now); delay > 0 {
		n.queueTimer.Reset(delay)
	}
}

// AppendShared starts to append record batches, and calls done with the result. If the batches are small and need not
// be atomic, they may share one log entry with those of other callers, which is cheaper to replicate. Each batch still
// succeeds or fails by itself, and only a.Err is common to all callers. The rules of [Node.AppendAsync] apply.
//
// next says when the caller will append again, which helps to decide how long the entry waits for more batches.
func (n *Node) AppendShared(a *core.Append, next gather.Next, done func(*core.Append)) {
	if !gather.Shareable(a) {
		n.AppendAsync(a, done)
		return
	}
	due, err := n.addToQueue(func(now time.Time) error {
		n.queue.Share(a, next, done, now)
		return nil
	})
	if err != nil {
		a.Err = err
		done(a)
	}
	if due {
		// An entry is ready to be proposed to raft.
		n.runCore()
	}
}

// AppendAsync starts to append one log entry, and calls done with the result. Until then, the node owns the request,
// and overwrites its Tag. done must return quickly, and must not call the node.
func (n *Node) AppendAsync(a *core.Append, done func(*core.Append)) {
	if n.enqueue(gather.AnyTerm, a, done) {
		n.runCore()
	}
}

// AppendAt starts to append one log entry, and calls done with the result. Unlike [Node.AppendAsync], it never blocks,
// and it fails with core.ErrNotLeader if the given raft term is over. A cluster's only voter may ignore the term.
func (n *Node) AppendAt(term uint64, a *core.Append, done func(*core.Append)) {
	if n.enqueue(term, a, done) {
		n.wakeMainLoop()
	}
}

// enqueue queues an append that gets a log entry to itself, or calls done with an error. It reports whether the caller
// must run the core to propose the entry.
func (n *Node) enqueue(term uint64, a *core.Append, done func(*core.Append)) bool {
	due, err := n.addToQueue(func(now time.Time) error { return n.queue.AddEntry(term, a, done, now) })
	if err != nil {
		a.Err = err
		done(a)
	}
	return due
}

// propose passes the entries that are ready in the append queue to the core for replication. pipelining reports whether
// one of their producers may append more without waiting for the result.
func (n *Node) propose(c *core.Core) (pipelining bool) {
	n.mu.Lock()
	if n.stopped {
		// Do not wait for more records, so that the core rejects the waiting appends now.
		n.queue.Seal()
	}
	now := time.Now()
	ready := n.queue.Take(now)
	n.setQueueTimer(now) // aim the timer at the deadline of the entry that is now being filled
	n.mu.Unlock()
	return gather.Propose(c, ready, n.opts.Compression)
}

// countCompleted reports completed appends to Options.Appended and to the append queue, which uses them to decide when
// to release its next entry.
func (n *Node) countCompleted(appends []*core.Append) {
	if len(appends) == 0 {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	now := time.Now()
	for _, a := range appends {
		n.reportAppended(a, now)
		reportCompleted(n, a, now)
		n.queue.Completed(a, now)
	}
	n.setQueueTimer(now)
}

// reportAppended calls Options.Appended with the size and latency of a completed append, unless it has failed or has no
// records.
func (n *Node) reportAppended(a *core.Append, now time.Time) {
	if n.opts.Appended == nil || a.Err != nil || len(a.Batches) == 0 {
		return
	}
	records, bytes := 0, 0
	for i := range a.Batches {
		if b := &a.Batches[i]; b.Err == nil {
			records += int(b.OffsetCount())
			bytes += b.Length
		}
	}
	if records > 0 {
		n.opts.Appended(records, bytes, now.Sub(a.Started))
	}
}

// runCallbacks delivers the results of completed appends and read index requests to their callers.
func runCallbacks(appends []*core.Append, readIndexRequests []*core.ReadIndex) {
	for _, a := range appends {
		gather.Respond(a)
	}
	for _, b := range readIndexRequests {
		// Node.readIndex has stored the callback in Tag.
		b.Tag.(func(*core.ReadIndex))(b)
	}
}
