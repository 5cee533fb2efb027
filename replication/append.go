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
// Records that [storage.CheckRecords] refuses fail with storage.ErrTooLarge, and are definitely not appended.
//
// The node calls done exactly once, from any goroutine, possibly before AppendRecords returns.
func (n *Node) AppendRecords(partition uint32, records []storage.Record, next gather.Next, done gather.Done) {
	r := &gather.Records{Partition: partition, End: gather.AnyEnd, Ordinary: records}
	if n.addRecords(gather.AnyTerm, r, next, done) {
		n.runCore()
	}
}

// AppendRecordsAt is a conditional [Node.AppendRecords]. It is for the only writer of a partition, such as the group
// coordinator, whose records depend on what it knew as the leader of the given term.
//
// It fails with storage.ErrNotAtEnd unless the partition, including the appends in flight, ends at r.End. Once the term
// is over, it fails with core.ErrNotLeader, unless this node is the only voter. It never blocks, so the caller may hold
// a lock.
func (n *Node) AppendRecordsAt(term uint64, r gather.Records, next gather.Next, done gather.Done) {
	if n.addRecords(term, &r, next, done) {
		n.wakeRun()
	}
}

// addRecords adds records to the log entry that the append queue is filling, or calls done with an error. It reports
// whether an entry is ready to be proposed, in which case the caller must run the core.
func (n *Node) addRecords(term uint64, r *gather.Records, next gather.Next, done gather.Done) (due bool) {
	size, err := r.Check()
	if err == nil {
		due, err = n.add(func(now time.Time) error { return n.queue.AddRecords(term, r, size, next, done, now) })
	}
	if err != nil {
		done(0, 0, err)
	}
	return due
}

// add calls toQueue, which adds an append to n.queue, with n.mu held. It fails if the node has stopped. due reports
// whether an entry is ready to be proposed, in which case the caller must run the core.
func (n *Node) add(toQueue func(now time.Time) error) (due bool, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.err != nil {
		return false, n.stoppedError()
	}
	now := time.Now()
	if err := toQueue(now); err != nil {
		return false, err
	}
	if n.queue.Waiting() == 1 {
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

// AppendShared is like [Node.AppendAsync], but a small append of independent batches may share its entry with the
// records and batches of other callers. Each batch keeps its own outcome. Only a.Err is the same for all callers.
func (n *Node) AppendShared(a *core.Append, next gather.Next, done func(*core.Append)) {
	if !gather.Shareable(a) {
		n.AppendAsync(a, done)
		return
	}
	due, err := n.add(func(now time.Time) error {
		n.queue.Share(a, next, done, now)
		return nil
	})
	if err != nil {
		a.Err = err
		done(a)
	}
	if due {
		n.runCore()
	}
}

// AppendAsync starts to append the log entry that a describes, and calls done with the result. Until then, the node
// owns a, and overwrites its Tag. done must return quickly, and must not call the node.
func (n *Node) AppendAsync(a *core.Append, done func(*core.Append)) {
	if n.enqueue(gather.AnyTerm, a, done) {
		n.runCore()
	}
}

// AppendAt is like [Node.AppendAsync], but fails with core.ErrNotLeader if the given term is over, unless this node is
// the only voter. It never blocks.
func (n *Node) AppendAt(term uint64, a *core.Append, done func(*core.Append)) {
	if n.enqueue(term, a, done) {
		n.wakeRun()
	}
}

// enqueue queues an append that gets a log entry to itself, or calls done with an error. It reports whether the caller
// must run the core to propose the entry.
func (n *Node) enqueue(term uint64, a *core.Append, done func(*core.Append)) bool {
	due, err := n.add(func(now time.Time) error { return n.queue.AddEntry(term, a, done, now) })
	if err != nil {
		a.Err = err
		done(a)
	}
	return due
}

// propose passes the entries that are ready in the append queue to the core for replication. streams reports whether
// one of their callers may append more without waiting for the result.
func (n *Node) propose(c *core.Core) (streams bool) {
	n.mu.Lock()
	if n.stopped {
		n.queue.Seal()
	}
	now := time.Now()
	ready := n.queue.Take(now)
	n.setQueueTimer(now) // the timer may have been another entry's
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
			records, bytes = records+int(b.Count()), bytes+b.Length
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
		b.Tag.(func(*core.ReadIndex))(b)
	}
}
