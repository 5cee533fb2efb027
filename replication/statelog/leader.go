// Package statelog persists an in-memory state machine as the records of a compacted topic, in the way that Kafka's
// group coordinator uses __consumer_offsets.
//
// A [Runner] runs a [Machine] on the leader only. It loads the machine by replaying the topic, applies each change at
// once, and holds back the responses until the change is committed. If an append fails or the term ends, it drops the
// machine, and the next request loads a new one. A [Follower] instead applies committed records, on any node.
// docs/internals/statelog.md has the invariants.
package statelog

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

var (
	// errDropped fails the requests that were in flight when their state machine was discarded, after a failed append
	// or the end of the term.
	errDropped = fmt.Errorf("%w: the state must be loaded again", core.ErrQuorumFailed)
	// errInFlight refuses to load a state machine while appends of the previous one are in flight, because it could
	// miss them.
	errInFlight = fmt.Errorf("%w: earlier changes may still be committed", core.ErrOverloaded)
)

// Machine is a state machine whose durable state is stored as the records of a compacted topic, such as the group
// coordinator. It needs no goroutines, timers, clock or locks, because its methods are called one at a time.
type Machine interface {
	// Apply applies a record, which is the only way in which durable state changes. It must not keep the record's
	// bytes.
	Apply(r *storage.Record) error
	// Tick handles timeouts. The first call follows the loaded records, and precedes all operations.
	Tick(now time.Time) Change
	// Close fails the requests that wait in the machine. It is the last call.
	Close()
}

// Change is the outcome of an operation on a state machine: the records to append, and the responses to send
// afterwards.
type Change struct {
	// Records and then Control go into one entry. Control becomes a control batch, which clients do not see, and which
	// may contain transaction markers.
	Records, Control []storage.Record
	// Batches go into the same entry, which the node accepts as a whole or not at all. They must be for distinct
	// partitions of other topics, and the change must have either Records or Control.
	Batches []*Batch
	// MoreFollows says that the caller is about to append batches, so the entry should wait briefly to include them.
	MoreFollows bool
	// Responses are called when the records and all earlier ones are committed, or with the reason why that is not
	// known. They must return quickly, and call neither the machine nor the node.
	Responses []func(error)
}

// Batch is a record batch for another topic that is appended atomically with a [Change]. It must be valid, and must not
// have a producer id.
type Batch struct {
	Partition uint32
	Body      []byte // from the attributes on
	Checksum  uint32
	// BaseOffset is the offset of the batch's first record. If the change succeeds, it is set before the Responses are
	// called.
	BaseOffset uint64
}

// Put adds a record. A nil value deletes the key.
func (c *Change) Put(key, value []byte, headers ...batch.RecordHeader) {
	c.Records = append(c.Records, storage.Record{Key: key, Value: value, Headers: headers})
}

// BuildAppend builds the request that atomically appends the change's records and its Batches for other topics.
// partition is the state machine's partition, and the append fails unless its end offset is expectedEnd. now is in Unix
// milliseconds. The caller must pass the completed append to [Change.Complete].
func (c *Change) BuildAppend(partition uint32, expectedEnd uint64, now int64) *core.Append {
	// The change must not have both Records and Control, so only one of the two calls encodes a batch.
	own := batch.Append(batch.Append(nil, c.Records, now), c.Control, now)
	if len(c.Control) > 0 {
		batch.MarkControl(own)
	}
	rows := []core.Batch{
		{Partition: partition, Checksum: batch.Checksum(own), Conditional: true, ExpectedEnd: expectedEnd},
	}
	bodies := [][]byte{own}
	for _, b := range c.Batches {
		rows = append(rows, core.Batch{Partition: b.Partition, Checksum: b.Checksum})
		bodies = append(bodies, b.Body)
	}
	a := core.NewAppend(rows, bodies...)
	if planted.Bug("batches without their change") { // a deliberate bug, only in test builds: the append is not atomic
		a.Independent = true
	}
	return &a
}

// Complete takes the finished append that [Change.BuildAppend] has built, copies the assigned offsets to c.Batches, and
// returns the append's error. The append's batch 0 has the state machine's own records, and c.Batches follow it.
func (c *Change) Complete(a *core.Append) error {
	for i, b := range c.Batches {
		b.BaseOffset = a.Batches[1+i].BaseOffset
	}
	return cmp.Or(a.Err, a.Batches[0].Err)
}

// Node is what a [Leader] needs of a node. No method blocks. Only Append may call done before it returns.
type Node interface {
	// Now returns the time of a monotonic clock.
	Now() time.Time
	// Term returns the term in which the node leads, or else 0.
	Term() uint64
	// Refusal returns the error with which an append would fail now, if that is known.
	Refusal() error
	// ReadIndex calls done when the node has all records that were committed before.
	ReadIndex(done func(error))
	// Drain is like ReadIndex, but also waits until each append that has failed is committed, or never will be.
	Drain(done func(error))
	// Read passes all records of the topic to apply, and then its end offset to done. A missing topic is empty.
	Read(apply func(*storage.Record) error, done func(end uint64, err error))
	// Append appends the records of a change, in the order of the calls. It fails if the term is over, or if the
	// topic's end offset differs from the given one.
	Append(term, end uint64, c Change, done func(error))
}

// Leader runs a state machine while its node leads the cluster, and appends the machine's changes to its topic. It
// starts no goroutines, and its methods may be called concurrently. They return [core.ErrNotLeader] unless
// [Leader.Load] has loaded a machine that is still valid.
type Leader[M Machine] struct {
	node            Node
	newMachine      func() M
	appendsInFlight atomic.Int64 // number of appends without an outcome

	mu      sync.Mutex
	current *instance[M]  // use loaded to get it
	loading []func(error) // callers that wait for the load
}

// instance is a state machine that was loaded from its topic. It is valid until its term ends or one of its appends
// fails.
type instance[M Machine] struct {
	machine    M
	term       uint64
	endOffset  uint64        // the topic's end offset, including the appends in flight
	lastAppend *appendFuture // the result of the newest append, which may still be pending
	dropped    atomic.Bool   // the machine is no longer valid, and must be loaded again
}

// NewLeader returns a Leader whose state machine is not loaded yet. newMachine must return an empty machine for each
// load, and may block.
func NewLeader[M Machine](node Node, newMachine func() M) *Leader[M] {
	return &Leader[M]{node: node, newMachine: newMachine}
}

// loaded returns the current state machine, or nil if none is loaded. If the machine's term has ended or one of its
// appends has failed, loaded closes it and returns nil. The caller holds l.mu.
func (l *Leader[M]) loaded() *instance[M] {
	if i := l.current; i != nil && !l.valid(i) {
		i.dropped.Store(true)
		i.machine.Close()
		l.current = nil
	}
	return l.current
}

// valid reports whether a machine's term still lasts, and none of its appends has failed.
func (l *Leader[M]) valid(i *instance[M]) bool {
	if planted.Bug("machine of an old term") { // a deliberate bug, only in test builds
		return !i.dropped.Load()
	}
	return !i.dropped.Load() && l.node.Term() == i.term
}

// Load rebuilds the state machine from its topic, unless a valid one is loaded, and then calls done. done must return
// quickly, and call neither the machine nor the node. Load fails with [core.ErrOverloaded] while appends of the
// previous machine are in flight.
func (l *Leader[M]) Load(done func(error)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	term := l.node.Term()
	if l.loaded() != nil {
		done(nil)
		return
	}
	if term == 0 {
		done(core.ErrNotLeader)
		return
	}
	if l.appendsInFlight.Load() > 0 {
		done(errInFlight)
		return
	}
	l.loading = append(l.loading, done)
	if len(l.loading) > 1 {
		return // the load has begun
	}
	// A deliberate bug, only in test builds.
	if planted.Bug("load without read index") {
		l.replayTopic(term)
		return
	}
	// Read the topic only when all proposed entries are committed, including those of appends that have timed out.
	l.node.Drain(func(err error) {
		if err != nil {
			l.finishLoad(nil, err)
			return
		}
		l.replayTopic(term)
	})
}

// replayTopic replays the topic into a new state machine. If the term ends during the replay, the machine may be
// missing records. That is harmless, because a machine is used only in its own term.
func (l *Leader[M]) replayTopic(term uint64) {
	m := l.newMachine()
	l.node.Read(m.Apply, func(end uint64, err error) {
		// The new machine has no append to wait for, so lastAppend starts out as finished.
		l.finishLoad(&instance[M]{machine: m, term: term, endOffset: end, lastAppend: &appendFuture{known: true}}, err)
	})
}

// finishLoad installs a newly loaded state machine unless err is set, and notifies the callers that wait for the load.
func (l *Leader[M]) finishLoad(i *instance[M], err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err == nil {
		l.current = i
		// Let the machine handle its timeouts before the first request.
		l.submit(i, i.machine.Tick(l.node.Now()))
	}
	for _, done := range l.loading {
		done(err)
	}
	l.loading = nil
}

// Peek calls look with the state machine, and returns look's error. It does not wait for a commit, so look may see
// state that is stale, or that will be lost. look must not change durable state.
func (l *Leader[M]) Peek(look func(m M, now time.Time) error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	i := l.loaded()
	if i == nil {
		return core.ErrNotLeader
	}
	return look(i.machine, l.node.Now())
}

// Read is a linearizable read. It calls look with the state machine at once, and calls done when the state that look
// has seen is known to be committed and up to date. If Read returns an error, it has called neither function.
func (l *Leader[M]) Read(look func(m M, now time.Time), done func(error)) error {
	return l.Peek(func(m M, now time.Time) error {
		look(m, now)
		// An empty change writes nothing, but waits for earlier changes and for a confirmation of the leadership.
		l.submit(l.current, Change{Responses: []func(error){done}})
		return nil
	})
}

// Write changes the state machine. The callback decide inspects the machine and returns a change, which Write applies
// in memory and starts to append to the topic. If Write returns an error, it has not called decide.
func (l *Leader[M]) Write(decide func(m M, now time.Time) Change) error {
	return l.write(decide, failIfDiskFull)
}

// Force applies and appends the change that decide returns, like [Leader.Write], but even if the disk is full, so that
// transactions can still end. The change must contain only Control records. Such changes must be rare, because they
// use up the disk's last free space.
func (l *Leader[M]) Force(decide func(m M, now time.Time) Change) error {
	return l.write(decide, evenIfDiskFull)
}

// writeMode says whether a change to a state machine is attempted while the disk is full.
type writeMode uint8

// Most changes fail on a full disk. A few, such as the end of a transaction, may use its last free space.
const (
	failIfDiskFull writeMode = iota
	evenIfDiskFull
)

// write applies and appends the change that decide returns. If the node is known to refuse appends, write returns that
// error without calling decide.
func (l *Leader[M]) write(decide func(m M, now time.Time) Change, mode writeMode) error {
	return l.Peek(func(m M, now time.Time) error {
		err := l.node.Refusal()
		exempt := mode == evenIfDiskFull && errors.Is(err, core.ErrDiskFull)
		if err != nil && !exempt {
			return err
		}
		l.submit(l.current, decide(m, now))
		return nil
	})
}

// submit applies a change to the state machine and appends its records. The change's Responses are called when the
// outcome is known. The caller holds l.mu.
func (l *Leader[M]) submit(i *instance[M], c Change) {
	if len(c.Records)+len(c.Control) == 0 {
		// Nothing to append. Respond once earlier changes are committed, and a majority confirms that this node leads.
		l.confirmRead(i, c.Responses)
		return
	}
	future := &appendFuture{waiting: c.Responses}
	i.lastAppend = future
	l.appendsInFlight.Add(1)
	done := func(err error) {
		// An earlier append may have timed out, which invalidates (drops) the machine. Then report an error even if
		// this append has succeeded.
		if i.dropped.Load() {
			err = errDropped
		}
		if err != nil {
			// The machine has applied records that may not be in the log, so it must be loaded again.
			i.dropped.Store(true)
		}
		l.appendsInFlight.Add(-1)
		future.set(err)
	}
	expectedEnd := i.endOffset
	if err := i.apply(&c); err != nil {
		done(err)
		return
	}
	l.node.Append(i.term, expectedEnd, c, done)
}

// apply gives the records of a change the offsets that they will have in the topic, and applies them to the machine.
func (i *instance[M]) apply(c *Change) error {
	for _, records := range [][]storage.Record{c.Records, c.Control} {
		for k := range records {
			records[k].Offset = i.endOffset
			i.endOffset++
			if err := i.machine.Apply(&records[k]); err != nil {
				return err
			}
		}
	}
	return nil
}

// confirmRead completes a read-only operation on state machine i. The operation may have seen uncommitted changes, or
// the stale state of a deposed leader. So confirmRead calls responses only when the machine's earlier changes are
// committed, and a majority has confirmed that this node still leads.
func (l *Leader[M]) confirmRead(i *instance[M], responses []func(error)) {
	if len(responses) == 0 {
		return
	}
	last := i.lastAppend                   // the result of the machine's newest append, which may still be pending
	if planted.Bug("read before commit") { // a deliberate bug, only in test builds
		last = &appendFuture{known: true}
	}
	confirmed := func(err error) {
		if !l.valid(i) {
			err = errDropped
		}
		for _, respond := range responses {
			last.await(func(appendErr error) { respond(cmp.Or(err, appendErr)) })
		}
	}
	if planted.Bug("read without read index") {
		confirmed(nil)
		return
	}
	l.node.ReadIndex(confirmed)
}

// appendFuture is a future for the result of an append. It has its own lock, so that the node can deliver the result
// without waiting for the state machine's lock.
type appendFuture struct {
	mu      sync.Mutex
	known   bool
	err     error
	waiting []func(error)
}

// set stores the result, and calls the functions that are waiting for it.
func (o *appendFuture) set(err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, respond := range o.waiting {
		respond(err)
	}
	o.known, o.err, o.waiting = true, err, nil
}

// await calls respond with the result of the append, at once if it is already known.
func (o *appendFuture) await(respond func(error)) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.known {
		respond(o.err)
		return
	}
	o.waiting = append(o.waiting, respond)
}
