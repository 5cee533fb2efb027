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

// This file has the model of transactions. It follows the committed markers and batches, and checks each against the
// request that has caused it. Of package catalog, it uses only the format of markers.

// transaction is the simulator's model of a transaction whose begin marker is committed.
type transaction struct {
	id       *transactionalID
	producer txn.Producer
	records  []*record
	offset   uint64 // the consumer offset that it commits; 0: none
	begun    uint64 // index of the entry with its first marker
	ended    uint64 // index of the entry with its last marker; 0: it is open
	aborted  bool

	begunAt, endedAt time.Duration // when the coordinator decided to begin it, and to commit it
}

// rounding is the tolerance in checks of transaction timeouts, because the coordinator stores times in milliseconds.
const rounding = 2 * time.Millisecond

// deadline returns when an open transaction times out, under a leader that was elected at this time.
func (t *transaction) deadline(elected time.Duration) time.Duration {
	return max(t.begunAt, elected) + t.id.timeout
}

// transactionalID is what the simulator knows about a transactional id.
type transactionalID struct {
	exists bool
	// The client that owns the id has had the producer epochs from first to current. All others are fenced.
	first, current txn.Producer
	timeout        time.Duration
	offsets        []uint64 // 0, and then the offset of each commit
	oldest         int      // position of the oldest offset that the group may have
}

// permits reports whether the coordinator may accept r, that is, whether r comes from a producer that is not fenced.
func (id *transactionalID) permits(r *txnRequest) bool {
	if r.Op != opInit {
		return r.Producer == id.current
	}
	sameClient := r.Producer.ID == id.first.ID && r.Producer.Epoch >= id.first.Epoch
	return !id.exists || r.Producer == txn.NoProducer || sameClient
}

// txnDecision links records that the transaction coordinator writes to the request or timeout that caused them, so that
// the model can check them when they are committed.
type txnDecision struct {
	txnRequest
	next        txn.Producer // the producer id and epoch after the change
	markers     []catalog.Marker
	at, elected time.Duration // when the change was made, and when the leader took over
}

// currentDecision describes the request or timeout for which the coordinator is writing the given control records. It
// returns nil if they cannot concern a transaction.
func (n *node) currentDecision(control []batch.Record) *txnDecision {
	if len(control) == 0 || !n.hasTransactions() {
		return nil
	}
	d := &txnDecision{at: n.now, elected: n.elected}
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

// checkTimeouts periodically checks that the leader regards each transaction as overdue once its timeout has passed. It
// does not require the abort itself, because the task that aborts may be stalled; [world.awaitTimeouts] does.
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
		if err == nil && n.machine == machine && n.coveredByModel() && t.ended == 0 {
			n.violated("node %d leaves the transaction of %v open after its timeout", n.id, t.producer)
		}
	})
}

// transactions is the simulator's model of all transactional ids and their open transactions.
type transactions struct {
	ids       [transactionalIDs]*transactionalID
	open      []*transaction
	decisions map[string]*txnDecision // by the names of their records
}

func newTransactions() transactions {
	t := transactions{decisions: map[string]*txnDecision{}}
	for i := range t.ids {
		t.ids[i] = &transactionalID{current: txn.NoProducer, offsets: []uint64{0}}
	}
	return t
}

// coveredByModel reports whether the node is running and the simulator's model has all entries that the node has
// applied. The model falls behind if an entry is committed only on nodes that cannot read it because of damage.
func (n *node) coveredByModel() bool {
	return n.core != nil && n.core.Catalog().Applied() <= n.lastCommitted
}

// openOf returns the open transaction of p, to which the entry at index belongs. It fails the run if there is none.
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

// addControl applies a committed decision of the transaction coordinator to the model, and checks that the producer was
// not fenced. r is the decision's first control record.
func (w *world) addControl(r *record, d *txnDecision) {
	w.note("entry %d: %+v", r.index, *d)
	if d.Op == opTimeout {
		for _, m := range d.markers {
			w.addTimeout(w.openOf(txn.Producer{ID: m.Producer, Epoch: m.Epoch}, r.index), r.index, d)
		}
		return
	}
	id := w.ids[d.ID-classicGroupCount]
	if !id.permits(&d.txnRequest) {
		w.violated("a fenced producer has caused entry %d with %+v; the producer is %v",
			r.index, d.txnRequest, id.current)
	}
	// The request decides the outcome. If the markers say something else, readers differ from the model.
	i := slices.IndexFunc(w.open, func(t *transaction) bool { return t.id == id })
	switch adds := d.Op == opAdd || d.Op == opOffset; {
	case adds && i < 0:
		w.open = append(w.open, &transaction{
			id:       id,
			producer: d.Producer,
			offset:   d.Offset,
			begun:    r.index,
			begunAt:  d.at,
		})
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
				w.violated("entry %d gives a new client the producer %v, which does not fence %v",
					r.index, d.next, id.current)
			}
			id.first = d.next
		}
		id.exists, id.timeout = true, d.Timeout
	}
	id.current = d.next
}

// addTimeout records that the entry at index aborts t because of its timeout, and checks that the timeout had passed.
func (w *world) addTimeout(t *transaction, index uint64, d *txnDecision) {
	if deadline := t.deadline(d.elected); d.at < deadline-rounding {
		w.violated("the transaction of %v is aborted at %v, before its timeout at %v", t.producer, d.at, deadline)
	}
	w.stats.TxnTimeouts++
	if w.freeSpace == core.SpaceForNone {
		w.stats.FullTimeouts++
	}
	t.id.current.Epoch++
	w.endTransaction(t, index, true)
}

// addCommit records the commit of t, and checks that its consumer offset, if any, is in the same entry as the marker.
func (w *world) addCommit(t *transaction, marker *record, d *txnDecision) {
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

// fenceAll aborts all open transactions and fences all producers in the model, as a restore of the log up to index
// does.
func (w *world) fenceAll(index uint64) {
	for len(w.open) > 0 {
		w.stats.RestoredAborts++
		w.endTransaction(w.open[0], index, true)
	}
	for _, id := range w.ids {
		id.first, id.current = txn.NoProducer, txn.NoProducer
	}
}

// beforeLateCommit finds a dangerous point to restore to: the global offset just before a transaction's commit, when
// the node may already have compacted away the values that the transaction overwrote. It returns 0 if there is none.
func (n *node) beforeLateCommit() uint64 {
	last, clean := uint64(0), max(n.cleanedEnd, n.catalog.Reader().Watermarks().Clean)
	for _, r := range n.records {
		if r.index <= n.cleanedEnd && r.partition.compacted && r.txn != nil && !r.txn.aborted && r.txn.ended > clean {
			last = max(last, n.positions[r.txn.ended-1].Offset)
		}
	}
	return last
}

func (r *record) aborted() bool { return r.txn != nil && r.txn.aborted }

// openAt reports whether r belongs to a transaction that is still open after the entry at index.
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
