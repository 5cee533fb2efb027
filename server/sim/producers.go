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
	// transactionalIDs is the number of transactional ids. Each id also names the group for which it commits offsets.
	// The ids are numbered from classicGroupCount, so that no consumer uses their groups.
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
		offsets, outsider := defaultOffset(r.Offset), groups.Sender{Generation: -1}
		err := c.AddOffsets(caller, h, h.ID, outsider, offsets)
		if planted.Bug("offsets before commit") {
			_ = c.Commit(caller, h.ID, groups.CommitRequest{Sender: outsider}, offsets, true)
		}
		return r.Producer, cmp.Or(err, offsets[0].Err)
	case len(r.Partitions) == 0:
		return r.Producer, c.AddGroup(caller, h, h.ID)
	}
	refused, err := c.AddPartitions(caller, h, slices.Clone(r.Partitions))
	return r.Producer, cmp.Or(err, cmp.Or(refused...))
}

// sendBatch passes a batch for the request's partition to a node's coordinator, and returns its offset.
func (r txnRequest) sendBatch(n *node, caller *broker.Caller, body []byte) (uint64, error) {
	batches := []broker.Batch{{To: r.Partitions[0], Body: slices.Clone(body), Checksum: batch.Checksum(body)}}
	done := make(chan error, 1)
	n.coordinator.Append(caller, r.header(), &broker.Append{
		Batches: batches, Independent: true, Last: true, Done: func() { done <- batches[0].Err },
	})
	err := n.await(done)
	if errors.Is(err, catalog.ErrNoTransaction) {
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
	for i := range transactionalIDs + w.stream("transactors").IntN(3)/2 { // two clients may compete for an id
		w.startTransactor(txnRequest{ID: classicGroupCount + i%transactionalIDs, Producer: txn.NoProducer})
	}
	w.every("table", 300*time.Millisecond, w.createTable)
	w.every("output offsets", time.Second, func(rng *stream) { w.atEachLeader(rng, (*client).fetchOutputOffset) })
	w.everyRandomNode("committed reads", 300*time.Millisecond, (*node).readCommitted)
	w.every("low disk space", 2*w.plan.fullDisks, func(rng *stream) {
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
	w.note("room %d", freeSpace)
	w.freeSpace = freeSpace
	if w.bucket != nil && freeSpace != core.SpaceForAll {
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
	c := &client{world: w, rng: w.stream("transactors"), id: len(w.clients), sequences: map[*partition]int32{}}
	t := &transactor{client: c, identity: identity}
	w.clients, w.transactors = append(w.clients, t.client), append(w.transactors, t)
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

// handler serves a request at a node.
type handler func(n *node, done func(error))

// call sends a request until it succeeds or is refused, and then calls next. The network may deliver a copy much later.
func (t *transactor) call(op txnOp, serve handler, next func(error)) {
	if t.faultsOver || t.gone {
		return
	}
	if n, _, ok := t.leader(); ok && t.rng.IntN(4) > 0 {
		t.target = int(n.id) - 1
	}
	copies := 1
	if t.rng.chance(t.plan.double) || t.rng.chance(30) {
		copies++
		t.sendLate(serve, 3*time.Second)
	}
	if op == opCommit || op == opAbort {
		t.pendingEnds += copies
	}
	retry := func() { t.after(t.rng.between(0, 500*time.Millisecond), func() { t.call(op, serve, next) }) }
	t.ask(func(n *node, respond func(func())) {
		serve(n, func(err error) {
			t.note("%d: answers %s of client %d: %v", n.id, op, t.id, err)
			if !n.coveredByModel() || transient(err) {
				respond(retry)
				return
			}
			respond(func() { next(err) })
		})
	}, retry)
}

// sendLate sends a request that is delayed by up to longest, and whose response is lost.
func (t *transactor) sendLate(serve handler, longest time.Duration) {
	n := t.node()
	n.later(t.rng.between(0, t.rng.between(0, longest)), func() {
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
			t.identity.Producer, t.pendingEnds = producer, 0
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

// think pauses before the producer's next step, sometimes for longer than the transaction timeout, or than the nodes
// need to clean a segment.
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
	switch k := t.rng.IntN(20); {
	case t.identity.Producer == txn.NoProducer || t.rng.chance(40):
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

// produce appends a batch. Sometimes, the client aborts while the batch is on its way.
func (t *transactor) produce() {
	p := t.someWritable()
	if table, exists := t.catalog.Reader().Lookup(tableTopic); exists && t.rng.IntN(2) == 0 {
		p = t.modelOf(table.Partitions[0])
	}
	sequence := t.sequences[p]
	if sequence < 0 {
		t.init()
		return
	}
	r, batches := t.request(opAdd), &request{keyed: true}
	r.Partitions = []broker.PartitionRef{broker.Numbered(p.number)}
	t.add(batches, p)
	b := batches.batches[0]
	if err := batch.SetProducer(b.body, r.Producer.ID, r.Producer.Epoch, sequence); err != nil {
		t.violated("%v", err)
	}
	batch.MarkTransactional(b.body)
	serve := func(n *node, done func(error)) {
		n.serve(r, func(caller *broker.Caller) {
			offset, err := r.sendBatch(n, caller, b.body)
			if at, ok := p.offsets[b.values[0]]; err == nil && n.coveredByModel() && (!ok || at != offset) {
				t.violated("client %d got offset %d in partition %d for %.20q, which is at %d (%t)",
					t.id, offset, p.number, b.values[0], at, ok)
			}
			done(err)
		})
	}
	t.register(r, func() {
		t.sequences[p] = -1 // unknown without an acknowledgement
		if t.rng.IntN(15) == 0 {
			t.sendLate(serve, t.plan.delay)
			t.end(opAbort)
			return
		}
		t.call(opProduce, serve, func(err error) {
			if err != nil {
				t.refused()
				return
			}
			b.op.Returned, b.op.Offset = t.now, p.offsets[b.values[0]]
			t.sequences[p], t.acked = sequence+int32(len(b.values)), append(t.acked, p.at(b.op.Offset))
			t.think()
		})
	})
}

// end commits or aborts the transaction. On success, it checks that the acknowledged batches have that outcome in the
// log.
func (t *transactor) end(op txnOp) {
	exact := t.identity.V2 || t.pendingEnds == 0
	t.coordinate(t.request(op), func() {
		for _, r := range t.acked {
			if r.txn.ended == 0 || exact && r.txn.aborted != (op == opAbort) {
				t.violated("the %s of client %d has succeeded, but the log has %v", op, t.id, r)
			}
		}
		t.acked, t.pendingEnds = nil, max(t.pendingEnds-1, 0)
		t.think()
	})
}

// fetchOutputOffset fetches the consumer offset that a random transactional producer commits in its transactions, and
// checks that it comes from the last committed transaction.
func (c *client) fetchOutputOffset() {
	id := c.rng.IntN(transactionalIDs)
	oldest, got := c.ids[id].oldest, uint64(0)
	c.askCoordinator(func(n *node, caller *broker.Caller) (err error) {
		got, err = n.committedOffset(caller, classicGroupCount+id)
		if !n.coveredByModel() {
			return errNoResponse
		}
		return err
	}, func() {
		if want := c.ids[id].offsets[oldest:]; !slices.Contains(want, got) {
			c.violated("the group of transactional id %d has offset %d, but the commits have %v",
				classicGroupCount+id, got, want)
		}
	})
}
