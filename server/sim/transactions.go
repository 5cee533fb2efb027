package sim

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

// This file has the model of transactions. It follows the committed markers and batches, and checks each against the request
// that has caused it. Of package catalog, it uses only the format of markers.

// transaction is a transaction whose first marker is committed.
type transaction struct {
	id       *transactionalID
	producer txn.Producer
	records  []*record
	offset   uint64 // for its group; 0: none
	begun    uint64 // index of the entry with its first marker
	ended    uint64 // index of the entry with its last marker; 0: it is open
	aborted  bool

	begunAt, endedAt time.Duration // when the leader has decided it
}

// rounding is the precision of timeouts: the machine keeps milliseconds.
const rounding = 2 * time.Millisecond

// deadline returns when an open transaction times out, under a leader that was elected at this time.
func (t *transaction) deadline(elected time.Duration) time.Duration {
	return max(t.begunAt, elected) + t.id.timeout
}

// transactionalID is what the simulator knows about a transactional id.
type transactionalID struct {
	exists bool
	// The client that owns the id has had the producers from first to current. All others are fenced.
	first, current txn.Producer
	timeout        time.Duration
	offsets        []uint64 // 0, and then the offset of each commit
	oldest         int      // position of the oldest offset that the group may have
}

// permits reports whether a request may change the id.
func (id *transactionalID) permits(r *txnRequest) bool {
	if r.Op != opInit {
		return r.Producer == id.current
	}
	return !id.exists || r.Producer == txn.NoProducer || r.Producer.ID == id.first.ID && r.Producer.Epoch >= id.first.Epoch
}

// decision is the reason for records of the machine.
type decision struct {
	txnRequest
	next        txn.Producer
	markers     []catalog.Marker
	at, elected time.Duration
}

// currentDecision returns the reason for the change that the running task has just applied, or nil if it cannot concern a transaction.
func (n *node) currentDecision(control []batch.Record) *decision {
	if len(control) == 0 || !n.transacts() {
		return nil
	}
	d := &decision{at: n.now, elected: n.elected}
	switch purpose := n.tasks.running.purpose.(type) {
	case txnRequest:
		state, _ := n.machine.Transaction(n.clock(), strconv.Itoa(purpose.ID)) // the change has created the id
		d.txnRequest, d.next = purpose, state.Producer
	case backgroundWork:
		d.Op = opTimeout
	default:
		return nil
	}
	body := batch.Append(nil, control, 1)
	batch.MarkControl(body)
	d.markers, _ = catalog.Markers(body) // addBatch reports a malformed one
	return d
}

// checkTimeouts checks, again and again, that a leader takes each transaction for overdue after its timeout. The task that aborts
// it may stall, so only [world.awaitTimeouts] requires the abort.
func (n *node) checkTimeouts() {
	n.later(250*time.Millisecond, n.checkTimeouts)
	i := slices.IndexFunc(n.open, func(t *transaction) bool { return n.now > t.deadline(n.elected)+rounding })
	if i < 0 || n.leadingTerm() == 0 {
		return
	}
	t, machine := n.open[i], n.machine
	id := strconv.Itoa(classicGroupCount + slices.Index(n.ids[:], t.id))
	n.serve(nil, func(caller *broker.Caller) {
		loaded := n.coordinator.TransactionStats().IDs > 0 && n.machine == machine
		if !loaded || slices.Contains(machine.Overdue(n.clock()), id) {
			return
		}
		// The machine may have ended the transaction already. A read waits until that is committed.
		err := n.coordinator.DescribeTransactions(caller, []string{id})[0].Err
		if err == nil && n.machine == machine && n.modelled() && t.ended == 0 {
			n.violated("node %d leaves the transaction of %v open after its timeout", n.id, t.producer)
		}
	})
}

type transactions struct {
	ids       [transactionalIDs]*transactionalID
	open      []*transaction
	decisions map[string]*decision // by the names of their records
}

func newTransactions() transactions {
	t := transactions{decisions: map[string]*decision{}}
	for i := range t.ids {
		t.ids[i] = &transactionalID{current: txn.NoProducer, offsets: []uint64{0}}
	}
	return t
}

// modelled reports whether the model has all entries that the node has committed. It lacks an entry that only damaged nodes have shown.
func (n *node) modelled() bool { return n.core != nil && n.core.Catalog().Applied() <= n.lastCommitted }

// openOf returns the open transaction that a producer must have in the entry with this index.
func (w *world) openOf(p txn.Producer, index uint64) *transaction {
	i := slices.IndexFunc(w.open, func(t *transaction) bool { return t.producer == p })
	if i < 0 {
		w.violated("entry %d is outside of a transaction of producer %v", index, p)
	}
	return w.open[i]
}

// addTransactional records a committed batch of a transaction.
func (w *world) addTransactional(p txn.Producer, records []*record) {
	t := w.openOf(p, records[0].index)
	t.records = append(t.records, records...)
	for _, r := range records {
		r.txn = t
	}
	if t.begun == records[0].index {
		w.stats.SharedMarkers++
	}
}

// addControl records the committed control records of a decision, which begin with r.
func (w *world) addControl(r *record, d *decision) {
	w.note("entry %d: %+v", r.index, *d)
	if d.Op == opTimeout {
		for _, m := range d.markers {
			w.addTimeout(w.openOf(txn.Producer{ID: m.Producer, Epoch: m.Epoch}, r.index), r.index, d)
		}
		return
	}
	id := w.ids[d.ID-classicGroupCount]
	if !id.permits(&d.txnRequest) {
		w.violated("a fenced producer has caused entry %d with %+v; the producer is %v", r.index, d.txnRequest, id.current)
	}
	// The request decides the outcome. If the markers say something else, readers differ from the model.
	i := slices.IndexFunc(w.open, func(t *transaction) bool { return t.id == id })
	switch adds := d.Op == opAdd || d.Op == opOffset; {
	case adds && i < 0:
		w.open = append(w.open, &transaction{id: id, producer: d.Producer, offset: d.Offset, begun: r.index, begunAt: d.at})
	case d.Op == opOffset:
		w.open[i].offset = d.Offset
	case d.Op == opCommit:
		w.addCommit(w.openOf(d.Producer, r.index), r, d)
	case !adds && i >= 0:
		w.stats.TxnAborts++
		w.endTransaction(w.open[i], r.index, true)
	}
	if d.Op == opInit {
		if d.Producer == txn.NoProducer || !id.exists {
			if d.next.ID == id.current.ID && d.next.Epoch <= id.current.Epoch {
				w.violated("entry %d gives a new client the producer %v, which does not fence %v", r.index, d.next, id.current)
			}
			id.first = d.next
		}
		id.exists, id.timeout = true, d.Timeout
	}
	id.current = d.next
}

func (w *world) addTimeout(t *transaction, index uint64, d *decision) {
	if deadline := t.deadline(d.elected); d.at < deadline-rounding {
		w.violated("the transaction of %v is aborted at %v, before its timeout at %v", t.producer, d.at, deadline)
	}
	w.stats.TxnTimeouts++
	if w.room == core.SpaceForNone {
		w.stats.FullTimeouts++
	}
	t.id.current.Epoch++
	w.endTransaction(t, index, true)
}

func (w *world) addCommit(t *transaction, marker *record, d *decision) {
	w.stats.TxnCommits++
	t.endedAt = d.at
	w.endTransaction(t, marker.index, false)
	for _, r := range t.records {
		r.partition.latest[r.key] = max(r.partition.latest[r.key], r.offset)
	}
	if t.offset == 0 {
		return
	}
	if before := marker.partition.at(marker.offset - 1); before.index != marker.index || w.decisions[before.name] != d {
		w.violated("entry %d commits the transaction of %v without its offset", marker.index, t.producer)
	}
	w.stats.TxnOffsets++
	t.id.oldest, t.id.offsets = len(t.id.offsets), append(t.id.offsets, t.offset)
}

func (w *world) endTransaction(t *transaction, index uint64, aborted bool) {
	t.ended, t.aborted = index, aborted
	w.open = slices.DeleteFunc(w.open, func(o *transaction) bool { return o == t })
}

// fenceAll records that a new cluster begins after an index.
func (w *world) fenceAll(index uint64) {
	for len(w.open) > 0 {
		w.stats.RestoredAborts++
		w.endTransaction(w.open[0], index, true)
	}
	for _, id := range w.ids {
		id.first, id.current = txn.NoProducer, txn.NoProducer
	}
}

// beforeLateCommit returns the point before a commit that may have let the node compact older values away, or 0.
func (n *node) beforeLateCommit() uint64 {
	last, clean := uint64(0), max(n.base, n.catalog.Reader().Watermarks().Clean)
	for _, r := range n.records {
		if r.index <= n.base && r.partition.compacted && r.txn != nil && !r.txn.aborted && r.txn.ended > clean {
			last = max(last, n.places[r.txn.ended-1].Offset)
		}
	}
	return last
}

func (r *record) aborted() bool { return r.txn != nil && r.txn.aborted }

// openAt reports whether the record's transaction has not ended up to an index.
func (r *record) openAt(index uint64) bool {
	return r.txn != nil && (r.txn.ended == 0 || r.txn.ended > index)
}

func (r *record) String() string {
	s := fmt.Sprintf("%.20q at offset %d of partition %d, in entry %d", r.name, r.offset, r.partition.number, r.index)
	switch {
	case r.txn == nil:
		return s
	case r.txn.ended == 0:
		return s + ", whose transaction is open"
	case r.txn.aborted:
		return fmt.Sprintf("%s, aborted in entry %d", s, r.txn.ended)
	}
	return fmt.Sprintf("%s, committed in entry %d", s, r.txn.ended)
}
