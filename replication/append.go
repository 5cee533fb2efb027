package replication

import (
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/storage"
)

// enterTerm records the core's new term.
func (n *Node) enterTerm(term uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.queue.EnterTerm(term)
}

// AppendRecords appends records at consecutive offsets of a partition. It copies them, and may put records of other
// callers into the same entry. The node appends the records and batches of one goroutine in the order of the calls.
//
// Records whose Timestamp is 0 get the current time. If the topic has LogAppendTime, all must be such records.
//
// Records that [storage.CheckRecords] refuses fail with storage.ErrTooLarge, and are surely not appended.
//
// The node calls done exactly once, from any goroutine, possibly before AppendRecords returns.
func (n *Node) AppendRecords(partition uint32, records []storage.Record, next gather.Next, done gather.Done) {
	if n.addRecords(gather.AnyTerm, &gather.Records{Partition: partition, End: gather.AnyEnd, Ordinary: records}, next, done) {
		n.runCore()
	}
}

// AppendRecordsAt is like [Node.AppendRecords], for the only writer of a partition, whose records depend on what it knew as
// the leader of a term. It fails with storage.ErrNotAtEnd unless the partition ends at r.End, with the appends in flight. After
// the term, it fails with core.ErrNotLeader, unless this node is the only voter. It never waits, so its caller may hold a lock.
func (n *Node) AppendRecordsAt(term uint64, r gather.Records, next gather.Next, done gather.Done) {
	if n.addRecords(term, &r, next, done) {
		n.wakeRun()
	}
}

// addRecords adds records to the open entry, or fails them. It reports whether the core must run.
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

// add calls a function that adds to the queue, unless the node has stopped. It reports whether the core must run now.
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

// setQueueTimer makes run wake up when the open entry is due. The caller holds n.mu.
func (n *Node) setQueueTimer(now time.Time) {
	if delay := n.queue.Delay(now); delay > 0 {
		n.queueTimer.Reset(delay)
	}
}

// AppendShared is like [Node.AppendAsync], but a small append of independent batches may share its entry with the records and
// batches of other callers. Each batch keeps its own outcome. Only a.Err is the same for all callers.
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

// AppendAsync appends one entry: see [core.Append]. The node uses a,
// and sets its Tag, until it calls done, for which the rules of [gather.Done] apply.
func (n *Node) AppendAsync(a *core.Append, done func(*core.Append)) {
	if n.enqueue(gather.AnyTerm, a, done) {
		n.runCore()
	}
}

// AppendAt is like [Node.AppendAsync], with the rules of [Node.AppendRecordsAt] for the term. It never waits.
func (n *Node) AppendAt(term uint64, a *core.Append, done func(*core.Append)) {
	if n.enqueue(term, a, done) {
		n.wakeRun()
	}
}

// enqueue adds an append to the sealed entries, or fails it. It reports whether the core must run.
func (n *Node) enqueue(term uint64, a *core.Append, done func(*core.Append)) bool {
	due, err := n.add(func(now time.Time) error { return n.queue.AddEntry(term, a, done, now) })
	if err != nil {
		a.Err = err
		done(a)
	}
	return due
}

// propose passes sealed entries and batches to the core, and also the open entry if it is due. It reports whether a
// caller may have more to append before it is answered.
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

// countCompleted tells the queue about complete appends.
func (n *Node) countCompleted(appends []*core.Append) {
	if len(appends) == 0 {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	now := time.Now()
	for _, a := range appends {
		n.report(a, now)
		n.queue.Completed(a, now)
	}
	n.setQueueTimer(now)
}

// report calls Options.Appended for a complete append.
func (n *Node) report(a *core.Append, now time.Time) {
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

// answer calls the callbacks of appends and barriers.
func answer(appends []*core.Append, readIndexRequests []*core.ReadIndex) {
	for _, a := range appends {
		gather.Answer(a)
	}
	for _, b := range readIndexRequests {
		b.Tag.(func(*core.ReadIndex))(b)
	}
}
