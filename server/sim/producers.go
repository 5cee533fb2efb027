package sim

import (
	"cmp"
	"errors"
	"slices"
	"strconv"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// tableTopic is a compacted topic that gets half of the transactional batches. No client changes its settings.
	tableTopic = "table"
	// transactionalIDs is the number of transactional ids. Each id is a number, and is also the name of the consumer
	// group for which it commits offsets. The numbers begin at classicGroupCount, after those of the ordinary consumer
	// groups.
	transactionalIDs = 3
)

// hasTransactions reports whether the run has transactional producers.
func (w *world) hasTransactions() bool { return w.plan.transactions }

// txnOp is the kind of a [txnRequest].
type txnOp string

const (
	opInit    txnOp = "init"    // InitProducerId
	opAdd     txnOp = "add"     // AddPartitionsToTxn or, without partitions, AddOffsetsToTxn
	opProduce txnOp = "produce" // Produce
	opOffset  txnOp = "offset"  // TxnOffsetCommit
	opCommit  txnOp = "commit"  // EndTxn
	opAbort   txnOp = "abort"   // EndTxn
	opTimeout txnOp = "timeout" // the leader itself aborts all overdue transactions
)

// txnRequest is a request of a simulated transactional producer to the coordinator.
type txnRequest struct {
	Op         txnOp
	ID         int // the transactional id, and the group of its offsets
	Producer   txn.Producer
	V2         bool // use version 2 of the transaction protocol (KIP-890)
	Timeout    time.Duration
	Partitions []broker.PartitionRef
	Offset     uint64
}

// header returns the fields that identify the producer to the coordinator.
func (r txnRequest) header() txn.Request {
	return txn.Request{ID: strconv.Itoa(r.ID), Producer: r.Producer, V2: r.V2}
}

// send passes r, which must not be a produce request, to the coordinator. It returns the producer id and epoch to use
// next.
func (r txnRequest) send(c *coordinator.Coordinator, caller *broker.Caller) (txn.Producer, error) {
	h := r.header()
	switch {
	case r.Op == opInit:
		return c.InitTransactions(caller, h, r.Timeout)
	case r.Op == opCommit:
		return c.EndTransaction(caller, h, txn.Committed)
	case r.Op == opAbort:
		return c.EndTransaction(caller, h, txn.Aborted)
	case r.Op == opOffset:
		offsets := defaultOffset(r.Offset)
		outsider := groups.Sender{Generation: -1}
		err := c.AddOffsets(caller, h, h.ID, outsider, offsets)
		// This deliberate bug is enabled only to test that the simulator detects it.
		if planted.Bug("offsets before commit") {
			_ = c.Commit(caller, h.ID, groups.CommitRequest{Sender: outsider}, offsets, routineCommit)
		}
		return r.Producer, cmp.Or(err, offsets[0].Err)
	case len(r.Partitions) == 0:
		return r.Producer, c.AddGroup(caller, h, h.ID)
	}
	refused, err := c.AddPartitions(caller, h, slices.Clone(r.Partitions))
	return r.Producer, cmp.Or(err, cmp.Or(refused...))
}

// sendBatch produces a transactional batch to r's partition through n's coordinator, waits for the result, and returns
// the batch's offset.
func (r txnRequest) sendBatch(n *node, caller *broker.Caller, body []byte) (uint64, error) {
	batches := []broker.Batch{{To: r.Partitions[0], Body: slices.Clone(body), Checksum: batch.Checksum(body)}}
	done := make(chan error, 1)
	n.coordinator.Append(caller, broker.Transaction{ID: r.header().ID, V2: r.V2}, &broker.Append{
		Kind: broker.Produce, Batches: batches, Last: true, Done: func() { done <- batches[0].Err },
	})
	err := n.await(done)
	if errors.Is(err, catalog.ErrNoTransaction) {
		// The transaction ended after the coordinator had admitted the batch.
		n.stats.LateBatches++
	}
	return batches[0].First, err
}

// transactor is a simulated transactional producer. It runs one transaction after another until the fault phase ends.
type transactor struct {
	*client
	identity txnRequest // has the fields that all its requests share
	acked    []*record  // the first record of each acknowledged batch of its transaction
	// pendingEnds is the number of EndTxn requests sent, minus the responses. In version 1 of the protocol, a duplicate
	// of such a request may end a later transaction of the same epoch.
	pendingEnds int
}

// startTransactions starts the transactional producers, the readers that check them, and periods of low disk space.
func (w *world) startTransactions() {
	if !w.hasTransactions() {
		return
	}
	// One run in three has an extra producer, which competes with another for its transactional id.
	for i := range transactionalIDs + w.random("transactors").IntN(3)/2 {
		w.startTransactor(txnRequest{ID: classicGroupCount + i%transactionalIDs, Producer: txn.NoProducer})
	}
	w.every("table", 300*time.Millisecond, w.createTable)
	w.every("output offsets", time.Second, func(rng *stream) { w.atEachLeader(rng, (*client).fetchOutputOffset) })
	w.everyRandomNode("committed reads", 300*time.Millisecond, (*node).readCommitted)
	w.every("low disk space", 2*w.plan.fullDisks, func(rng *stream) {
		// Leave space either only for internal topics, or for nothing.
		w.setFreeSpace(core.SpaceForReserved + core.FreeSpace(rng.IntN(2)))
		w.after(rng.between(0, 3*time.Second), func() {
			if !w.faultsOver {
				w.setFreeSpace(core.SpaceForAll)
			}
		})
	})
}

// setFreeSpace sets the level of free space that all simulated disks report.
func (w *world) setFreeSpace(freeSpace core.FreeSpace) {
	w.tracef("free space level %d", freeSpace)
	w.freeSpace = freeSpace
	if w.bucket != nil && freeSpace != core.SpaceForAll {
		// When space is low, the cleaner does not wait for the backup, which may therefore get a gap.
		w.bucket.gapAllowed = true
	}
	for _, n := range w.running() {
		n.inCore(func() { n.core.SetFreeSpace(w.freeSpace) })
	}
}

// createTable creates the compacted topic that transactions write to, unless it exists.
func (w *world) createTable(rng *stream) {
	if _, exists := w.catalog.Reader().Lookup(tableTopic); exists {
		return
	}
	// Begin with the settings of an internal state topic, which is compacted.
	table := statelog.Creation(tableTopic)
	table.Settings = append(table.Settings,
		catalog.SettingValue{
			Setting: catalog.DeleteRetentionMillis,
			Value:   []string{"0", "1000", "8000", "15000"}[rng.IntN(4)],
		},
		catalog.SettingValue{Setting: catalog.MaxCompactionLagMillis, Value: "3000"})
	w.atEachLeader(rng, func(c *client) { c.submit(core.NewChanges(table), func() {}) })
}

// startTransactor starts a transactional producer with the transactional id, producer id and epoch in identity.
func (w *world) startTransactor(identity txnRequest) {
	c := &client{world: w, rng: w.random("transactors"), id: len(w.clients), sequences: map[*partition]int32{}}
	t := &transactor{client: c, identity: identity}
	w.clients = append(w.clients, t.client)
	w.transactors = append(w.transactors, t)
	w.after(t.rng.between(0, time.Second), t.step)
}

// restartTransactors lets the transactional producers of a lost cluster try to continue in the restored one, with their
// old producer ids and epochs.
func (w *world) restartTransactors() {
	former := w.transactors
	w.transactors = nil
	for _, t := range former {
		w.startTransactor(t.identity)
	}
}

// handler is the server side of a transactional producer's request. It runs on the node n, and passes the result to
// done.
type handler func(n *node, done func(error))

// call sends a transactional producer's request, which the callback serve executes on the node. It retries after
// timeouts and transient errors, and passes the final result to next. Sometimes a duplicate of the request arrives much
// later. Once fault injection has ended, call does nothing, so the transaction is abandoned.
func (t *transactor) call(op txnOp, serve handler, next func(error)) {
	if t.faultsOver || t.clusterLost {
		return
	}
	if n, _, ok := t.leader(); ok && t.rng.IntN(4) > 0 {
		t.target = int(n.id) - 1
	}
	copies := 1
	if t.rng.faultOneIn(t.plan.double) || t.rng.faultOneIn(30) {
		copies++
		t.sendLate(serve, 3*time.Second)
	}
	if op == opCommit || op == opAbort {
		// Count the EndTxn requests in flight, because a late one may end the next transaction.
		t.pendingEnds += copies
	}
	retry := func() { t.after(t.rng.between(0, 500*time.Millisecond), func() { t.call(op, serve, next) }) }
	t.ask(func(n *node, respond func(func())) {
		serve(n, func(err error) {
			t.tracef("%d: responds to %s of client %d: %v", n.id, op, t.id, err)
			if !n.modelIsCurrent() || transient(err) {
				respond(retry)
				return
			}
			respond(func() { next(err) })
		})
	}, retry)
}

// sendLate simulates a request that reaches the node up to maxDelay late, and whose response is lost.
func (t *transactor) sendLate(serve handler, maxDelay time.Duration) {
	n := t.node()
	n.later(t.rng.between(0, t.rng.between(0, maxDelay)), func() {
		if !t.faultsOver {
			serve(n, func(error) {})
			n.handleReady()
		}
	})
}

// request returns a request of the given kind with the producer's current ids and epoch.
func (t *transactor) request(op txnOp) txnRequest {
	r := t.identity
	r.Op = op
	return r
}

// coordinate sends r to the transaction coordinator. On success, it adopts the returned producer id and epoch, and
// calls next.
func (t *transactor) coordinate(r txnRequest, next func()) {
	var producer txn.Producer
	t.call(r.Op, func(n *node, done func(error)) {
		n.serve(r, func(caller *broker.Caller) {
			p, err := r.send(n.coordinator, caller)
			if err == nil {
				producer = p
			}
			done(err)
		})
	}, func(err error) {
		if err != nil {
			t.refused()
			return
		}
		if producer != t.identity.Producer {
			t.identity.Producer = producer
			t.pendingEnds = 0
			clear(t.sequences)
		}
		next()
	})
}

// refused reacts to a rejected request at random: the producer carries on, asks for a new epoch, or restarts, which
// fences any other producer with its transactional id.
func (t *transactor) refused() {
	t.stats.TxnRefusals++
	switch t.rng.IntN(4) {
	case 0:
		t.think()
	case 1:
		t.init()
	default:
		t.identity.Producer = txn.NoProducer
		t.after(t.rng.between(0, time.Second), t.step)
	}
}

// think schedules the transactional producer's next step after a pause, usually of up to 100 ms. If the transaction has
// records, the pause sometimes lasts seconds, so that it may time out or its segment may be cleaned while it is open.
func (t *transactor) think() {
	switch k := t.rng.IntN(24); {
	case k > 1 || len(t.acked) == 0:
		t.after(t.rng.between(0, 100*time.Millisecond), t.step)
	case k == 0:
		t.after(t.rng.between(0, 5*time.Second), t.step)
	default:
		t.after(t.rng.between(t.identity.Timeout/3, t.identity.Timeout), func() { t.end(opCommit) })
	}
}

// step performs a random action of the producer: initialize, produce, commit an offset, or end the transaction.
func (t *transactor) step() {
	// The odds are 50 % to produce, 15 % to commit an offset, 25 % to commit and 10 % to abort. While the transaction
	// has no acknowledged batch, the odds to produce are 85 %.
	switch k := t.rng.IntN(20); {
	case t.identity.Producer == txn.NoProducer || t.rng.faultOneIn(40):
		t.init()
	case k < 10 || len(t.acked) == 0 && k < 17:
		t.produce()
	case k < 13:
		t.sendOffset()
	case k < 18:
		t.end(opCommit)
	default:
		t.end(opAbort)
	}
}

// init sends InitProducerId with a random transaction timeout.
func (t *transactor) init() {
	if t.identity.Producer == txn.NoProducer {
		t.identity.V2 = t.rng.IntN(2) == 0
	}
	t.identity.Timeout = []time.Duration{time.Second, 4 * time.Second, 12 * time.Second}[t.rng.IntN(3)]
	t.coordinate(t.request(opInit), func() {
		t.acked = nil
		t.think()
	})
}

// register sends r to add a partition or a group to the transaction, and then calls next. Version 2 of the protocol
// (KIP-890) adds them implicitly, so r is skipped.
func (t *transactor) register(r txnRequest, next func()) {
	if r.V2 {
		next()
		return
	}
	t.coordinate(r, next)
}

// sendOffset commits a consumer offset as part of the transaction.
func (t *transactor) sendOffset() {
	r := t.request(opOffset)
	r.Offset = t.eventCount
	t.register(t.request(opAdd), func() { t.coordinate(r, t.think) })
}

// newBatch returns a transactional batch of random records for p, with the producer's id and epoch.
func (t *transactor) newBatch(p *partition, sequence int32) requestBatch {
	r := &request{keyed: true}
	t.addRandomBatch(r, p)
	b := r.batches[0]
	if err := batch.SetProducer(b.body, t.identity.Producer.ID, t.identity.Producer.Epoch, sequence); err != nil {
		t.failRun("%v", err)
	}
	batch.MarkTransactional(b.body)
	return b
}

// produce appends a batch to a random partition within the current transaction, and checks the returned offset.
// Sometimes the producer aborts while the batch is still in flight.
func (t *transactor) produce() {
	p := t.someWritable()
	// Half of the batches go to tableTopic, which is compacted.
	if table, exists := t.catalog.Reader().Lookup(tableTopic); exists && t.rng.IntN(2) == 0 {
		p = t.modelOf(table.Partitions[0])
	}
	if all := schedulePartitions(t.world); len(all) > 0 && t.rng.IntN(2) == 0 {
		p = pick(t.rng, all...)
	}
	sequence := t.sequences[p]
	if sequence < 0 {
		// An earlier batch was never acknowledged, so get a new epoch, which resets the sequence numbers.
		t.init()
		return
	}
	addPartition := t.request(opAdd)
	addPartition.Partitions = []broker.PartitionRef{broker.Numbered(p.number)}
	b := t.newBatch(p, sequence)
	// serve runs on the node that gets the batch. It compares the returned offset with the simulator's model.
	serve := func(n *node, done func(error)) {
		n.serve(addPartition, func(caller *broker.Caller) {
			offset, err := addPartition.sendBatch(n, caller, b.body)
			if at, ok := p.offsets[b.values[0]]; err == nil && n.modelIsCurrent() && (!ok || at != offset) {
				t.failRun("client %d got offset %d in partition %d for %.20q, which is at %d (%t)",
					t.id, offset, p.number, b.values[0], at, ok)
			}
			done(err)
		})
	}
	// Add the partition to the transaction, and then send the batch.
	t.register(addPartition, func() {
		t.sequences[p] = -1 // unknown without an acknowledgement
		if t.rng.IntN(15) == 0 {
			t.sendLate(serve, t.plan.networkDelay)
			t.end(opAbort)
			return
		}
		t.call(opProduce, serve, func(err error) {
			if err != nil {
				t.refused()
				return
			}
			b.op.Returned, b.op.Offset = t.now, p.offsets[b.values[0]]
			t.sequences[p] = sequence + int32(len(b.values))
			t.acked = append(t.acked, p.at(b.op.Offset))
			t.think()
		})
	})
}

// end commits or aborts the transaction. On success, it checks that the acknowledged batches have that outcome in the
// log.
func (t *transactor) end(op txnOp) {
	// Before version 2 of the protocol (KIP-890), a delayed EndTxn for an earlier transaction can commit or abort this
	// one. So while such a request has no response, check only that the transaction has ended.
	exact := t.identity.V2 || t.pendingEnds == 0
	t.coordinate(t.request(op), func() {
		for _, r := range t.acked {
			if r.txn.endIndex == 0 || exact && r.txn.aborted != (op == opAbort) {
				t.failRun("the %s of client %d has succeeded, but the log has %v", op, t.id, r)
			}
		}
		t.acked = nil
		t.pendingEnds = max(t.pendingEnds-1, 0)
		t.think()
	})
}

// fetchOutputOffset fetches the consumer offset that a random transactional producer commits in its transactions, and
// checks that it comes from the last committed transaction.
func (c *client) fetchOutputOffset() {
	id := c.rng.IntN(transactionalIDs)
	// More transactions may commit while the request is in flight, so accept the current offset or any later one.
	oldest := c.txnIDs[id].oldestFetchable
	var got uint64
	c.askCoordinator(func(n *node, caller *broker.Caller) (err error) {
		got, err = n.committedOffset(caller, classicGroupCount+id)
		if !n.modelIsCurrent() {
			// The node is down, or ahead of the simulator's model of the log. The response cannot be checked.
			return errNoResponse
		}
		return err
	}, func() {
		if want := c.txnIDs[id].offsets[oldest:]; !slices.Contains(want, got) {
			c.failRun("the group of transactional id %d has offset %d, but the commits have %v",
				classicGroupCount+id, got, want)
		}
	})
}
