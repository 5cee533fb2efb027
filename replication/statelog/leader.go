// Package statelog keeps the state of a machine in a compacted topic. A [Runner] runs a [Machine] on the leader, and a
// [Follower] applies committed records on any node. docs/internals/replication.md has the invariants.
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
	// errDropped fails the changes of a machine that was dropped while they were in flight.
	errDropped = fmt.Errorf("%w: the state must be loaded again", core.ErrQuorumFailed)
	// errInFlight refuses a load that could miss records of the former machine.
	errInFlight = fmt.Errorf("%w: earlier changes may still be committed", core.ErrOverloaded)
)

// Machine is state and its rules. It has no goroutines, timers, clock or locks: its methods are called one at a time.
type Machine interface {
	// Apply applies a record, which is the only way in which durable state changes. It must not keep the record's bytes.
	Apply(r *storage.Record) error
	// Tick handles timeouts. The first call follows the loaded records, and precedes all operations.
	Tick(now time.Time) Change
	// Close fails the requests that wait in the machine. It is the last call.
	Close()
}

// Change is the outcome of an operation.
type Change struct {
	// Records and then Control go into one entry. Control is a control batch: clients do not see it, and it may have markers.
	Records, Control []storage.Record
	// Batches go into the same entry, which the node accepts as a whole or not at all. They must be for distinct partitions of other
	// topics, and the change must have either Records or Control.
	Batches []*Batch
	// Followed says that the caller appends batches at once, which should share the entry.
	Followed bool
	// Responses are called when the records and all earlier ones are committed, or with the reason why that is not known.
	// They must return quickly, and call neither the machine nor the node.
	Responses []func(error)
}

// Batch is a valid record batch without a producer, for a partition of another topic than the machine's.
type Batch struct {
	Partition uint32
	Body      []byte // from the attributes on
	Checksum  uint32
	// First is the offset of its first record. It is set before the answers of a change that has succeeded.
	First uint64
}

// Put adds a record. A nil value deletes the key.
func (c *Change) Put(key, value []byte, headers ...batch.RecordHeader) {
	c.Records = append(c.Records, storage.Record{Key: key, Value: value, Headers: headers})
}

// Entry returns the append of a change with Batches, if the machine's partition has a number and an end. now is in Unix
// milliseconds. The caller passes the complete append to [Change.Complete].
func (c *Change) Entry(partition uint32, end uint64, now int64) *core.Append {
	own := batch.Append(batch.Append(nil, c.Records, now), c.Control, now)
	if len(c.Control) > 0 {
		batch.MarkControl(own)
	}
	rows, bodies := []core.Batch{{Partition: partition, Checksum: batch.Checksum(own), Conditional: true, EndOffset: end}}, [][]byte{own}
	for _, b := range c.Batches {
		rows, bodies = append(rows, core.Batch{Partition: b.Partition, Checksum: b.Checksum}), append(bodies, b.Body)
	}
	a := core.NewAppend(rows, bodies...)
	if planted.Bug("batches without their change") {
		a.Independent = true
	}
	return &a
}

// Complete sets the offsets of the change's batches, and returns the error of its append.
func (c *Change) Complete(a *core.Append) error {
	for i, b := range c.Batches {
		b.First = a.Batches[1+i].First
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
	// Drain is like Barrier, but also waits until each append that has failed is committed, or never will be.
	Drain(done func(error))
	// Read passes all records of the topic to apply, and then its end offset to done. A missing topic is empty.
	Read(apply func(*storage.Record) error, done func(end uint64, err error))
	// Append appends the records of a change, unless the term has ended or the topic has another end. Appends keep their order.
	Append(term, end uint64, c Change, done func(error))
}

// Leader runs a machine while its node leads. It starts no goroutines, and its methods may be called concurrently. Without
// a loaded machine, they return [core.ErrNotLeader].
type Leader[M Machine] struct {
	node       Node
	newMachine func() M
	inFlight   atomic.Int64 // number of appends without an outcome

	mu      sync.Mutex
	current *instance[M]  // use loaded to get it
	loading []func(error) // callers that wait for the load
}

// instance is a loaded machine.
type instance[M Machine] struct {
	machine M
	term    uint64
	end     uint64   // of the topic, after all changes
	last    *outcome // of the last append
	dropped atomic.Bool
}

// NewLeader returns a leader without a machine. newMachine returns an empty one for each load, and may block.
func NewLeader[M Machine](node Node, newMachine func() M) *Leader[M] {
	return &Leader[M]{node: node, newMachine: newMachine}
}

// loaded returns the machine, or nil. It closes a machine that is out of date. The caller holds l.mu.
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
	if planted.Bug("machine of an old term") {
		return !i.dropped.Load()
	}
	return !i.dropped.Load() && l.node.Term() == i.term
}

// Load loads a machine unless there is one, and then calls done, for which the rules of [Change.Responses] apply. It fails with
// [core.ErrOverloaded] while appends of the former machine are in flight.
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
	if l.inFlight.Load() > 0 {
		done(errInFlight)
		return
	}
	l.loading = append(l.loading, done)
	if len(l.loading) > 1 {
		return // the load has begun
	}
	if planted.Bug("load without barrier") {
		l.read(term, nil)
		return
	}
	l.node.Drain(func(err error) { l.read(term, err) })
}

// read reads the topic into a new machine, unless the barrier has failed. If the term ends in the meantime, the machine may
// lack records, but is never valid.
func (l *Leader[M]) read(term uint64, readIndex error) {
	if readIndex != nil {
		l.finishLoad(nil, readIndex)
		return
	}
	m := l.newMachine()
	l.node.Read(m.Apply, func(end uint64, err error) {
		l.finishLoad(&instance[M]{machine: m, term: term, end: end, last: &outcome{known: true}}, err)
	})
}

func (l *Leader[M]) finishLoad(i *instance[M], err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err == nil {
		l.current = i
		l.submit(i, i.machine.Tick(l.node.Now()))
	}
	for _, done := range l.loading {
		done(err)
	}
	l.loading = nil
}

// Peek calls look with the machine, and returns its error. The state may be out of date, or get lost. look must not change
// durable state.
func (l *Leader[M]) Peek(look func(m M, now time.Time) error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	i := l.loaded()
	if i == nil {
		return core.ErrNotLeader
	}
	return look(i.machine, l.node.Now())
}

// Read is like Peek, and calls done when the state that look has seen is committed and was the newest. If Read returns an
// error, it has called neither function.
func (l *Leader[M]) Read(look func(m M, now time.Time), done func(error)) error {
	return l.Peek(func(m M, now time.Time) error {
		look(m, now)
		l.submit(l.current, Change{Responses: []func(error){done}})
		return nil
	})
}

// Write calls decide with the machine, and applies and appends its change. If Write returns an error, it has not called decide.
func (l *Leader[M]) Write(decide func(m M, now time.Time) Change) error { return l.write(decide, nil) }

// Force is like Write, but also works on a full disk. The change must have only Control, and such changes must be few.
func (l *Leader[M]) Force(decide func(m M, now time.Time) Change) error {
	return l.write(decide, core.ErrDiskFull)
}

// write makes a change, unless the node has another refusal than ignored.
func (l *Leader[M]) write(decide func(m M, now time.Time) Change, ignored error) error {
	return l.Peek(func(m M, now time.Time) error {
		if err := l.node.Refusal(); err != nil && !errors.Is(err, ignored) {
			return err
		}
		l.submit(l.current, decide(m, now))
		return nil
	})
}

// submit applies and appends a change, and arranges for its answers. The caller holds l.mu.
func (l *Leader[M]) submit(i *instance[M], c Change) {
	if len(c.Records)+len(c.Control) == 0 {
		l.confirm(i, c.Responses)
		return
	}
	o := &outcome{waiting: c.Responses}
	i.last = o
	l.inFlight.Add(1)
	done := func(err error) {
		// If an earlier append has timed out, this one can still succeed, but a dropped machine gives no answers.
		if i.dropped.Load() {
			err = errDropped
		}
		if err != nil {
			i.dropped.Store(true)
		}
		l.inFlight.Add(-1)
		o.set(err)
	}
	end := i.end
	for _, records := range [][]storage.Record{c.Records, c.Control} {
		for k := range records {
			records[k].Offset = i.end
			i.end++
			if err := i.machine.Apply(&records[k]); err != nil {
				done(err)
				return
			}
		}
	}
	l.node.Append(i.term, end, c, done)
}

// confirm calls answers when the machine's changes so far are committed, and a majority has confirmed the term.
func (l *Leader[M]) confirm(i *instance[M], responses []func(error)) {
	if len(responses) == 0 {
		return
	}
	last := i.last
	if planted.Bug("read before commit") {
		last = &outcome{known: true}
	}
	confirmed := func(err error) {
		if !l.valid(i) {
			err = errDropped
		}
		for _, answer := range responses {
			last.await(func(failed error) { answer(cmp.Or(err, failed)) })
		}
	}
	if planted.Bug("read without barrier") {
		confirmed(nil)
		return
	}
	l.node.ReadIndex(confirmed)
}

// outcome is the result of an append. It has its own lock, so that the node never waits for the machine.
type outcome struct {
	mu      sync.Mutex
	known   bool
	err     error
	waiting []func(error)
}

func (o *outcome) set(err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, answer := range o.waiting {
		answer(err)
	}
	o.known, o.err, o.waiting = true, err, nil
}

// await calls answer when the result is known.
func (o *outcome) await(answer func(error)) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.known {
		answer(o.err)
		return
	}
	o.waiting = append(o.waiting, answer)
}
