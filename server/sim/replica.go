package sim

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/replication/history"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// brokerNode adapts a simulated node to the methods of broker.Node that the coordinator needs. The others panic. It
// adds a header with a unique name to each record that the coordinator writes, so that the model can track it like any
// other.
type brokerNode struct {
	broker.Node
	n *node
}

// Term returns the Raft term in which the node leads, or 0 if it is not the leader.
func (b brokerNode) Term() uint64 { return b.n.leadingTerm() }

// Err always returns nil, because the simulator ends a process as soon as it has a fatal error.
func (b brokerNode) Err() error { return nil }

// Refusal returns the error with which the node currently refuses appends even to internal topics, or nil.
func (b brokerNode) Refusal() error { return b.n.refusal }

// RefusalOfRecords returns the error with which the node currently refuses appends to users' topics, or nil.
func (b brokerNode) RefusalOfRecords() error { return b.n.refusalOfRecords }

// Catalog returns the node's topic metadata.
func (b brokerNode) Catalog() *catalog.Reader { return b.n.core.Catalog() }

// Damage returns the number of corruptions in the node's log that are waiting to be repaired.
func (b brokerNode) Damage() int { return b.n.core.Damage() }

// Damaged reports a corrupt entry to the replication core, which then repairs it.
func (b brokerNode) Damaged(e *storage.CorruptionError) {
	b.n.inCore(func() { b.n.core.Damaged(e) })
	// Yield, so that the core has the report before the caller continues.
	b.n.tasks.running.sleep(0)
}

// Clocks returns a lower and an upper bound for the current time, in Unix milliseconds.
func (b brokerNode) Clocks(context.Context) (low, high int64) {
	low, high, _ = b.n.core.Clocks()
	return low, high
}

// Partitions returns a reader of the node's partitions. It first pauses the calling task to provoke a race: a
// coordinator that is loading its state has just read its topic's end offset, and compaction may now run before it
// reads the records.
func (b brokerNode) Partitions() readpath.Reader {
	if t := b.n.tasks.running; t != nil {
		t.sleep(t.schedulingDelay())
	}
	return b.n.reader()
}

// ReadIndex suspends the calling task until a linearizable read is possible, and returns the log's end offset.
func (b brokerNode) ReadIndex(context.Context) (uint64, error) {
	return b.readIndex((*core.Core).ReadIndex)
}

// Drain suspends the calling task until the appends in flight have finished. See [core.Core.Drain].
func (b brokerNode) Drain(context.Context) error {
	_, err := b.readIndex((*core.Core).Drain)
	return err
}

// readIndex passes a Raft read index request to the replication core through the method submit. It suspends the calling
// task until the request completes, and returns the log's end offset.
func (b brokerNode) readIndex(submit func(*core.Core, *core.ReadIndex)) (end uint64, err error) {
	done := make(chan error, 1)
	readIndex := &core.ReadIndex{Tag: func(readIndex *core.ReadIndex) { done <- readIndex.Err }}
	b.n.inCore(func() { submit(b.n.core, readIndex) })
	err = b.n.await(done)
	return readIndex.EndOffset, err
}

// Append appends a as a log entry of its own, and suspends the calling task until the outcome is known.
func (b brokerNode) Append(_ context.Context, a *core.Append) error {
	if len(a.Batches) > 0 { // of the simulated code, only package schedule appends batches in this way
		return appendFiring(b, a)
	}
	return b.appendAndWait(a)
}

// appendAndWait is Append for an entry whose records have their names.
func (b brokerNode) appendAndWait(a *core.Append) error {
	done := make(chan error, 1)
	b.n.appendAt(gather.AnyTerm, a, func(a *core.Append) { done <- a.Err })
	return b.n.await(done)
}

// ChangeTopics creates, alters or deletes topics, and waits for the outcome. refused has the error of each change.
func (b brokerNode) ChangeTopics(ctx context.Context, changes []catalog.Change) (refused []error, err error) {
	a := core.NewChanges(changes...)
	err = b.Append(ctx, a)
	return a.ChangeErrors, err
}

// AppendShared appends transactional batches. It sometimes delays them, so that the transaction can end after the
// coordinator has admitted a batch and before the replication core checks it.
func (b brokerNode) AppendShared(a *core.Append, next gather.Next, done func(*core.Append)) {
	if rng := b.n.random("late batches"); rng.IntN(3) == 0 {
		t := b.n.tasks.running
		t.sleep(rng.between(0, 200*time.Millisecond) + t.schedulingDelay())
	}
	b.n.appendProduced(a, next, done)
}

// AppendRecordsAt appends records in which the coordinator stores a change of its state, provided that the node is
// still in the given term. It first gives each record a unique name, and notes which request caused it, so that the
// simulator can check the record once it is committed.
func (b brokerNode) AppendRecordsAt(term uint64, r gather.Records, next gather.Next, done gather.Done) {
	records := slices.Concat(r.Ordinary, r.Control)
	names := b.nameChange(records)
	decision := b.n.currentDecision(r.Control)
	for _, name := range names {
		b.n.txnDecisions[name] = decision
	}
	op := b.recordAppend(r.Partition, names)
	r.Ordinary, r.Control = records[:len(r.Ordinary)], records[len(r.Ordinary):]
	b.n.appendRecordsAt(term, r, next, func(first uint64, leader core.NodeID, err error) {
		b.recordOutcome(op, r.ExpectedEnd, err)
		done(first, leader, err)
	})
}

// AppendAt appends a share group's entry, provided that the node is still in the given term. The first batch stores the
// coordinator's new state, and the others have workers' results or dead letters. AppendAt re-encodes the batches with a
// unique name in each record, so that the simulator can track them. It occasionally makes the append fail.
func (b brokerNode) AppendAt(term uint64, a *core.Append, done func(*core.Append)) {
	ops := b.rename(a, func(i int, records []batch.Record) []string {
		if i == 0 {
			return b.nameChange(records)
		}
		return b.nameOutputs(records)
	})
	if b.n.random("refused results").faultOneIn(15) {
		// As if the topic had been deleted: the core refuses the entry, and the coordinator reloads its state.
		a.Batches[1].Partition = math.MaxUint32
	}
	b.n.appendAt(term, a, func(a *core.Append) {
		for i, op := range ops {
			b.recordOutcome(op, a.Batches[i].BaseOffset, cmp.Or(a.Err, a.Batches[0].Err))
		}
		done(a)
	})
}

// rename re-encodes the batches of a with the names that addNames gives to the records of the batch with index i. It
// returns an operation of the linearizability check for each batch.
func (b brokerNode) rename(
	a *core.Append, addNames func(i int, records []batch.Record) []string,
) (ops []*history.Operation) {
	var bodies [][]byte
	// The batches follow the space that is reserved for the entry's header.
	rest := a.Data[core.Headroom(len(a.Batches)):]
	for i := range a.Batches {
		row := &a.Batches[i]
		body, names := b.withNames(rest[:row.Length], func(records []batch.Record) []string { return addNames(i, records) })
		rest = rest[row.Length:]
		row.Checksum = batch.Checksum(body)
		bodies = append(bodies, body)
		ops = append(ops, b.recordAppend(row.Partition, names))
	}
	named := core.NewAppend(a.Batches, bodies...)
	a.Batches, a.Data = named.Batches, named.Data
	return ops
}

// withNames decodes a batch, lets addNames put an identifying header into each record, and returns the re-encoded batch
// and the records' names.
func (b brokerNode) withNames(body []byte, addNames func([]batch.Record) []string) (named []byte, names []string) {
	var records []batch.Record
	reader, err := batch.NewReader(body, 0)
	for more := err == nil; more; {
		var r batch.Record
		if more, err = reader.Next(&r); more {
			r.Headers = slices.Clone(r.Headers)
			records = append(records, r)
		}
	}
	if err != nil {
		b.n.failRun("the coordinator of node %d appends a malformed batch: %v", b.n.id, err)
	}
	names = addNames(records)
	named = batch.Append(nil, records, b.n.clock().UnixMilli())
	if batch.Control(body) {
		batch.MarkControl(named)
	}
	return named, names
}

// nameChange adds a header with a unique name to each record that the coordinator is about to append, and returns the
// names. The current request may also have made decisions for a share group, such as locking records. nameChange
// stores them under the first name, so that the simulator's model can apply them when that record is committed.
func (b brokerNode) nameChange(records []batch.Record) (names []string) {
	n := b.n
	for i := range records {
		// This does nothing unless a test of the simulator has enabled a deliberate bug.
		plantLoss(&records[i], n.tasks.running)
		names = append(names, b.giveName("state ", &records[i]))
	}
	n.shareDecisions[names[0]] = n.tasks.running.shareDecision
	return names
}

// nameOutputs gives unique names to a share group's results and dead letters, and notes which record each refers to.
func (b brokerNode) nameOutputs(records []batch.Record) (names []string) {
	for i := range records {
		o := b.n.parseOutput(&records[i])
		name := b.giveName("output ", &records[i])
		b.n.outputs[name] = o
		names = append(names, name)
	}
	return names
}

// giveName prepends a header with a new unique name to r, by which the model recognizes the record, and returns the
// name.
func (b brokerNode) giveName(prefix string, r *batch.Record) string {
	name := fmt.Sprint(prefix, len(b.n.sentAt))
	b.n.sentAt[name] = b.n.now
	r.Headers = append(nameHeader(name), r.Headers...)
	return name
}

// nameHeader returns the headers of a record whose value cannot be its name.
func nameHeader(name string) []batch.RecordHeader {
	return []batch.RecordHeader{{Key: []byte("name"), Value: []byte(name)}}
}

// recordAppend records the start of an append by the coordinator for the linearizability check.
func (b brokerNode) recordAppend(partition uint32, names []string) *history.Operation {
	// A negative id distinguishes the coordinator from real clients.
	c := &client{world: b.n.world, id: -int(b.n.id) - 1}
	return c.recordCall(c.modelOf(partition), history.Append, names)
}

// recordOutcome records the offset or the error of the append op for the linearizability check.
func (b brokerNode) recordOutcome(op *history.Operation, offset uint64, err error) {
	if err == nil {
		op.Returned, op.Offset = b.n.now, offset
	}
	op.Rejected = err != nil && !maybeApplied(err)
}

// plantLoss implements deliberate bugs that the simulator must detect. If one is enabled, it discards or truncates the
// coordinator's record r, so that the next coordinator loads incomplete state.
func plantLoss(r *batch.Record, writer *task) {
	// The key's prefix gives the kind of record: "g" for consumer groups, "gp" for a member's partitions, "q" for share
	// partitions, and "qs" for their snapshots.
	lost := false
	if planted.Bug("members not loaded") {
		lost = bytes.HasPrefix(r.Key, []byte("g"))
	}
	if planted.Bug("partitions not loaded") {
		// Keep the version byte and the two epochs, and replace the partitions with two empty lists.
		const epochs = 9
		if bytes.HasPrefix(r.Key, []byte("gp")) && r.Value != nil {
			r.Value = append(r.Value[:epochs:epochs], 0, 0)
		}
	}
	if planted.Bug("queues not loaded") {
		lost = bytes.HasPrefix(r.Key, []byte("q"))
	}
	if planted.Bug("parked offsets not loaded") {
		lost = bytes.HasPrefix(r.Key, []byte("qs"))
	}
	if planted.Bug("buried offsets not saved") {
		// Lose the records that the server writes on its own, rather than for a request.
		_, lost = writer.purpose.(backgroundWork)
	}
	if planted.Bug("redrive not saved") {
		// Lose the records that put a share group's failed jobs back into the queue.
		lost = writer.shareDecision != nil && len(writer.shareDecision.redriven) > 0
	}
	if lost {
		// Write a harmless record instead: the tombstone of a share partition that does not exist.
		*r = batch.Record{Key: []byte{'q', 's', 0, 0, 0, 0, 0, 0}}
	}
}
