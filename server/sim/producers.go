package sim

import (
	"errors"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// tableTopic is a compacted topic that gets half of the transactional batches. No client changes its settings.
	tableTopic = "table"
	// The transactional ids are groups to groups+transactionalIDs-1, so that no consumer uses their groups.
	transactionalIDs = 3
)

func (w *world) transacts() bool { return w.plan.transactions }

// transactor is a client that runs one transaction after another, until the faults are over.
type transactor struct {
	*client
	identity Request   // has the fields that all its requests share
	acked    []*record // the first record of each acknowledged batch of its transaction
	// In the first version of the protocol, a repeated request may end a later transaction of the same epoch. ends counts the
	// messages that ask for an end, minus the answers.
	ends int
}

func (w *world) startTransactions() {
	if !w.transacts() {
		return
	}
	for i := range transactionalIDs + w.stream("transactors").IntN(3)/2 { // two clients may compete for an id
		w.startTransactor(Request{ID: groups + i%transactionalIDs, Producer: NoProducer, NewID: -1})
	}
	w.every("table", 300*time.Millisecond, w.createTable)
	w.every("output offsets", time.Second, func(rng *stream) { w.atEachLeader(rng, (*client).fetchOutputOffset) })
	w.everyRandomNode("committed reads", 300*time.Millisecond, (*node).readCommitted)
	w.every("low disk space", 2*w.plan.fullDisks, func(rng *stream) {
		w.setRoom(core.RoomForReserved + core.Room(rng.IntN(2)))
		w.after(rng.between(0, 3*time.Second), func() {
			if !w.faultsOver {
				w.setRoom(core.RoomForAll)
			}
		})
	})
}

// setRoom sets the room that all disks report.
func (w *world) setRoom(room core.Room) {
	w.note("room %d", room)
	w.room = room
	if w.bucket != nil && room != core.RoomForAll {
		w.bucket.expired = true
	}
	for _, n := range w.running() {
		n.later(0, func() {
			n.core.SetRoom(w.room)
			n.handleReady()
		})
	}
}

// createTable creates tableTopic and offsetsTopic, unless they exist.
func (w *world) createTable(rng *stream) {
	if _, exists := w.catalog.Reader().Lookup(tableTopic); exists {
		return
	}
	table := statelog.Creation(tableTopic)
	table.Settings = append(table.Settings,
		catalog.SettingValue{Setting: catalog.DeleteRetentionMillis, Value: []string{"0", "1000", "8000", "15000"}[rng.IntN(4)]},
		catalog.SettingValue{Setting: catalog.MaxCompactionLagMillis, Value: "3000"})
	w.atEachLeader(rng, func(c *client) { c.submit(core.NewChanges(statelog.Creation(offsetsTopic), table), func() {}) })
}

func (w *world) startTransactor(identity Request) {
	c := &client{world: w, rng: w.stream("transactors"), id: len(w.clients), sequences: map[*partition]int32{}}
	t := &transactor{client: c, identity: identity}
	w.clients, w.transactors = append(w.clients, t.client), append(w.transactors, t)
	w.after(t.rng.between(0, time.Second), t.step)
}

// restartTransactors lets the producers of the former cluster try to continue in the new one.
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
func (t *transactor) call(op Op, serve handler, next func(error)) {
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
	if op == OpCommit || op == OpAbort {
		t.ends += copies
	}
	retry := func() { t.after(t.rng.between(0, 500*time.Millisecond), func() { t.call(op, serve, next) }) }
	t.ask(func(n *node, answer func(func())) {
		serve(n, func(err error) {
			t.note("%d: answers %s of client %d: %v", n.id, op, t.id, err)
			if !n.modelled() || err != nil && !errors.Is(err, errRefused) {
				answer(retry)
				return
			}
			answer(func() { next(err) })
		})
	}, retry)
}

// sendLate sends a request that is delayed, and whose answer is lost.
func (t *transactor) sendLate(serve handler, longest time.Duration) {
	n := t.node()
	n.later(t.rng.between(0, t.rng.between(0, longest)), func() {
		if !t.faultsOver {
			serve(n, func(error) {})
			n.handleReady()
		}
	})
}

func (t *transactor) request(op Op) Request {
	r := t.identity
	r.Op = op
	return r
}

// coordinate sends a request without batches, and calls next if it succeeds.
func (t *transactor) coordinate(r Request, next func()) {
	var producer Producer
	t.call(r.Op, func(n *node, done func(error)) {
		n.coordinate(r, func(p Producer, err error) {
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
			t.identity.Producer, t.ends = producer, 0
			clear(t.sequences)
		}
		next()
	})
}

// refused continues after a refusal: the client insists, or asks for a new epoch, or restarts and so fences its competitor.
func (t *transactor) refused() {
	t.stats.TxnRefusals++
	switch t.rng.IntN(4) {
	case 0:
		t.think()
	case 1:
		t.init()
	default:
		t.identity.Producer = NoProducer
		t.after(t.rng.between(0, time.Second), t.step)
	}
}

// think waits before the next step, sometimes for longer than the timeout, or than the nodes need to clean a segment.
func (t *transactor) think() {
	switch k := t.rng.IntN(24); {
	case k > 1 || len(t.acked) == 0:
		t.after(t.rng.between(0, 100*time.Millisecond), t.step)
	case k == 0:
		t.after(t.rng.between(0, 5*time.Second), t.step)
	default:
		t.after(t.rng.between(t.identity.Timeout/3, t.identity.Timeout), func() { t.end(OpCommit) })
	}
}

func (t *transactor) step() {
	switch k := t.rng.IntN(20); {
	case t.identity.Producer == NoProducer || t.rng.chance(40):
		t.init()
	case k < 10 || len(t.acked) == 0 && k < 17:
		t.produce()
	case k < 13:
		t.sendOffset()
	case k < 18:
		t.end(OpCommit)
	default:
		t.end(OpAbort)
	}
}

func (t *transactor) init() {
	if t.identity.Producer == NoProducer {
		t.identity.V2 = t.rng.IntN(2) == 0
	}
	t.identity.Timeout = []time.Duration{time.Second, 4 * time.Second, 12 * time.Second}[t.rng.IntN(3)]
	t.coordinate(t.request(OpInit), func() {
		t.acked = nil
		t.think()
	})
}

// register sends a request of the kind OpAdd if the protocol needs that, and then calls next.
func (t *transactor) register(r Request, next func()) {
	if r.V2 {
		next()
		return
	}
	t.coordinate(r, next)
}

func (t *transactor) sendOffset() {
	r := t.request(OpOffset)
	r.Offset = t.count
	t.register(t.request(OpAdd), func() { t.coordinate(r, t.think) })
}

// produce appends a batch. Sometimes, the client aborts while the batch is on its way.
func (t *transactor) produce() {
	p := t.someWritable()
	if table, exists := t.catalog.Reader().Lookup(tableTopic); exists && t.rng.IntN(2) == 0 {
		p = t.known(table.Partitions[0])
	}
	sequence := t.sequences[p]
	if sequence < 0 {
		t.init()
		return
	}
	r, batches := t.request(OpAdd), &request{}
	r.Partitions = []uint32{p.number}
	t.add(batches, p)
	b := batches.batches[0]
	if err := batch.SetProducer(b.body, r.Producer.ID, r.Producer.Epoch, sequence); err != nil {
		t.violated("%v", err)
	}
	batch.MarkTransactional(b.body)
	serve := func(n *node, done func(error)) {
		n.produce(r, b.body, func(offset uint64, err error) {
			if at, ok := p.offsets[b.values[0]]; err == nil && n.modelled() && (!ok || at != offset) {
				t.violated("client %d got offset %d in partition %d for %.20q, which is at %d (%t)", t.id, offset, p.number, b.values[0], at, ok)
			}
			done(err)
		})
	}
	t.register(r, func() {
		t.sequences[p] = -1 // unknown without an acknowledgement
		if t.rng.IntN(15) == 0 {
			t.sendLate(serve, t.plan.delay)
			t.end(OpAbort)
			return
		}
		t.call("produce", serve, func(err error) {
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

// end ends the transaction, and checks that the acknowledged batches have the outcome that the answer says.
func (t *transactor) end(op Op) {
	exact := t.identity.V2 || t.ends == 0
	t.coordinate(t.request(op), func() {
		for _, r := range t.acked {
			if r.txn.ended == 0 || exact && r.txn.aborted != (op == OpAbort) {
				t.violated("the %s of client %d has succeeded, but the log has %v", op, t.id, r)
			}
		}
		t.acked, t.ends = nil, max(t.ends-1, 0)
		t.think()
	})
}

// fetchOutputOffset checks that the group of a transactional id has the offset of its last committed transaction.
func (c *client) fetchOutputOffset() {
	id := c.rng.IntN(transactionalIDs)
	oldest, got := c.ids[id].oldest, uint64(0)
	c.askGroups(func(l *statelog.Leader[Groups], done func(error)) error {
		n := c.node()
		return l.Read(func(g Groups, _ time.Time) { got = g.Offset(groups + id) }, func(err error) {
			if n.modelled() {
				done(err)
			}
		})
	}, func() {
		if want := c.ids[id].offsets[oldest:]; !slices.Contains(want, got) {
			c.violated("the group of transactional id %d has offset %d, but the commits have %v", groups+id, got, want)
		}
	})
}
