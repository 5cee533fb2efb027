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
	id         *transactionalID
	producer   txn.Producer
	records    []*record
	offset     uint64 // the consumer offset that it commits; 0: none
	beginIndex uint64 // index of the entry with its first marker
	endIndex   uint64 // index of the entry with its last marker; 0: it is open
	aborted    bool

	begunAt, endedAt time.Duration // when the coordinator decided to begin it, and to commit it
}

// rounding is the tolerance in checks of transaction timeouts, because the coordinator stores times in milliseconds.
const rounding = 2 * time.Millisecond

// deadline returns when the open transaction times out. A new leader restarts the timeout, so it counts from the later
// of the transaction's beginning and the leader's election.
func (t *transaction) deadline(elected time.Duration) time.Duration {
	return max(t.begunAt, elected) + t.id.timeout
}

// transactionalID is what the simulator knows about a transactional id.
type transactionalID struct {
	exists bool
	// The client that owns the id has had the producer epochs from first to current. All others are fenced.
	first, current txn.Producer
	timeout        time.Duration
	// offsets has the consumer offset of each committed transaction, after an initial 0.
	offsets []uint64
	// oldestFetchable is the position in offsets of the oldest value that an offset fetch may still return.
	oldestFetchable int
}

// permits reports whether the coordinator may accept r, that is, whether r comes from a producer that is not fenced.
func (id *transactionalID) permits(r *txnRequest) bool {
	if r.Op != opInit {
		return r.Producer == id.current
	}
	// InitProducerId is allowed if the transactional id is new, or if the client is new and so has no producer id. The
	// id's current client may also send it with any epoch that it has had, from id.first on.
	sameClient := r.Producer.ID == id.first.ID && r.Producer.Epoch >= id.first.Epoch
	return !id.exists || r.Producer == txn.NoProducer || sameClient
}

// txnDecision links records that the transaction coordinator writes to the request or timeout that caused them, so that
// the model can check them when they are committed.
type txnDecision struct {
	txnRequest
	nextProducer txn.Producer // the producer id and epoch after the change
	markers      []catalog.Marker
	at, elected  time.Duration // when the change was made, and when the leader took over
}

// currentDecision runs while the coordinator writes the given control records. It returns their cause, a producer's
// request or a timeout, and the transaction markers among them. It returns nil if they cannot concern a transaction.
func (n *node) currentDecision(control []batch.Record) *txnDecision {
	if len(control) == 0 || !n.hasTransactions() {
		return nil
	}
	d := &txnDecision{at: n.now, elected: n.electedAt}
	// Each simulated goroutine (task) is labelled with the work that it does.
	switch purpose := n.tasks.running.purpose.(type) {
	case txnRequest:
		// The lookup succeeds, because the request has created the transactional id if necessary.
		state, _ := n.machine.Transaction(n.clock(), strconv.Itoa(purpose.ID))
		d.txnRequest, d.nextProducer = purpose, state.Producer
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

// checkTimeouts runs every 250 ms. If a transaction is past its timeout, it checks that the leader's coordinator lists
// it as overdue or has ended it. It does not require an abort yet, because the simulator may be stalling the task that
// aborts.
func (n *node) checkTimeouts() {
	n.later(250*time.Millisecond, n.checkTimeouts)
	i := slices.IndexFunc(n.openTxns, func(t *transaction) bool { return n.now > t.deadline(n.electedAt)+rounding })
	if i < 0 || n.leadingTerm() == 0 {
		return
	}
	t := n.openTxns[i]
	machine := n.machine
	// Transactional ids are numbers that begin at classicGroupCount.
	id := strconv.Itoa(classicGroupCount + slices.Index(n.txnIDs[:], t.id))
	n.serve(nil, func(caller *broker.Caller) {
		// Skip the check if the coordinator is still loading its state machine, or has replaced it in the meantime.
		loaded := n.coordinator.TransactionStats().IDs > 0 && n.machine == machine
		if !loaded || slices.Contains(machine.Overdue(n.clock()), id) {
			return
		}
		// The machine may have ended the transaction already. A read waits until that is committed.
		err := n.coordinator.DescribeTransactions(caller, []string{id})[0].Err
		if err == nil && n.machine == machine && n.modelIsCurrent() && t.endIndex == 0 {
			n.failRun("node %d leaves the transaction of %v open after its timeout", n.id, t.producer)
		}
	})
}

// transactions is the simulator's model of all transactional ids and their open transactions.
type transactions struct {
	txnIDs       [transactionalIDs]*transactionalID
	openTxns     []*transaction
	txnDecisions map[string]*txnDecision // by the names of their records
}

// newTransactions returns a model in which no transactional id has a producer or has committed an offset yet.
func newTransactions() transactions {
	t := transactions{txnDecisions: map[string]*txnDecision{}}
	for i := range t.txnIDs {
		t.txnIDs[i] = &transactionalID{current: txn.NoProducer, offsets: []uint64{0}}
	}
	return t
}

// modelIsCurrent reports whether the node can be checked against the simulator's model of the log: the node is running,
// and the model has every entry that the node has applied. The model reads its entries from the nodes, so it falls
// behind if all committed copies of an entry are corrupt.
func (n *node) modelIsCurrent() bool {
	return n.core != nil && n.core.Catalog().AppliedIndex() <= n.lastCommitted
}

// openTransactionOf returns the open transaction of the producer p, and fails the run if there is none. index is the
// log entry that needs the transaction, and is used only in the failure message.
func (w *world) openTransactionOf(p txn.Producer, index uint64) *transaction {
	i := slices.IndexFunc(w.openTxns, func(t *transaction) bool { return t.producer == p })
	if i < 0 {
		w.failRun("entry %d is outside of a transaction of producer %v", index, p)
	}
	return w.openTxns[i]
}

// addTransactional adds the records of a replicated batch to the open transaction of producer p in the simulator's
// model.
func (w *world) addTransactional(p txn.Producer, records []*record) {
	t := w.openTransactionOf(p, records[0].index)
	t.records = append(t.records, records...)
	for _, r := range records {
		r.txn = t
	}
	if t.beginIndex == records[0].index {
		// For coverage statistics: the batch is in the same log entry as the marker that begins its transaction.
		w.stats.SharedMarkers++
	}
}

// addTxnDecision applies a committed decision of the transaction coordinator to the model, and checks that the producer
// was not fenced. r is the decision's first control record.
func (w *world) addTxnDecision(r *record, d *txnDecision) {
	w.tracef("entry %d: %+v", r.index, *d)
	if d.Op == opTimeout {
		for _, m := range d.markers {
			w.addTimeout(w.openTransactionOf(txn.Producer{ID: m.Producer, Epoch: m.Epoch}, r.index), r.index, d)
		}
		return
	}
	// Transactional ids double as group names, so their numbers start after those of the classic groups.
	id := w.txnIDs[d.ID-classicGroupCount]
	if !id.permits(&d.txnRequest) {
		w.failRun("a fenced producer has caused entry %d with %+v; the producer is %v",
			r.index, d.txnRequest, id.current)
	}
	// Derive the outcome from the request rather than from the markers. Wrong markers then show up as reads that differ
	// from the model.
	i := slices.IndexFunc(w.openTxns, func(t *transaction) bool { return t.id == id })
	switch adds := d.Op == opAdd || d.Op == opOffset; {
	case adds && i < 0:
		w.openTxns = append(w.openTxns, &transaction{
			id:         id,
			producer:   d.Producer,
			offset:     d.Offset,
			beginIndex: r.index,
			begunAt:    d.at,
		})
	case d.Op == opOffset:
		w.openTxns[i].offset = d.Offset
	case d.Op == opCommit:
		w.addCommit(w.openTransactionOf(d.Producer, r.index), r, d)
	case !adds && i >= 0:
		// Both an abort and InitProducerId abort the open transaction.
		w.stats.TxnAborts++
		w.endTransaction(w.openTxns[i], r.index, opAbort)
	}
	if d.Op == opInit {
		w.addInitProducerID(id, d, r.index)
	}
	id.current = d.nextProducer
}

// addInitProducerID applies an InitProducerId request, committed in the entry at index, to the model of its
// transactional id. It checks that a new client gets a producer id and epoch that fence the previous client.
func (w *world) addInitProducerID(id *transactionalID, d *txnDecision, index uint64) {
	if isNewClient := d.Producer == txn.NoProducer || !id.exists; isNewClient {
		if d.nextProducer.ID == id.current.ID && d.nextProducer.Epoch <= id.current.Epoch {
			w.failRun("entry %d gives a new client the producer %v, which does not fence %v",
				index, d.nextProducer, id.current)
		}
		id.first = d.nextProducer
	}
	id.exists = true
	id.timeout = d.Timeout
}

// addTimeout records that the entry at index aborts t because of its timeout, and checks that the timeout had passed.
func (w *world) addTimeout(t *transaction, index uint64, d *txnDecision) {
	if deadline := t.deadline(d.elected); d.at < deadline-rounding {
		w.failRun("the transaction of %v is aborted at %v, before its timeout at %v", t.producer, d.at, deadline)
	}
	w.stats.TxnTimeouts++
	if w.freeSpace == core.SpaceForNone {
		w.stats.FullDiskTimeouts++
	}
	// A timeout fences the producer.
	t.id.current.Epoch++
	w.endTransaction(t, index, opAbort)
}

// addCommit records the commit of t, and checks that its consumer offset, if any, is in the same entry as the marker.
func (w *world) addCommit(t *transaction, marker *record, d *txnDecision) {
	w.stats.TxnCommits++
	t.endedAt = d.at
	w.endTransaction(t, marker.index, opCommit)
	// Only now do the records count as their keys' latest values for compaction.
	for _, r := range t.records {
		r.partition.latestByKey[r.key] = max(r.partition.latestByKey[r.key], r.offset)
	}
	if t.offset == 0 {
		return
	}
	// The record with the consumer offset must directly precede the marker.
	before := marker.partition.at(marker.offset - 1)
	if before.index != marker.index || w.txnDecisions[before.name] != d {
		w.failRun("entry %d commits the transaction of %v without its offset", marker.index, t.producer)
	}
	w.stats.TxnOffsets++
	// From now on, an offset fetch must return this offset or a later one.
	t.id.oldestFetchable = len(t.id.offsets)
	t.id.offsets = append(t.id.offsets, t.offset)
}

// endTransaction records in the model that the log entry at index has ended t. outcome is opCommit or opAbort.
func (w *world) endTransaction(t *transaction, index uint64, outcome txnOp) {
	t.endIndex = index
	t.aborted = outcome == opAbort
	w.openTxns = slices.DeleteFunc(w.openTxns, func(o *transaction) bool { return o == t })
}

// fenceAll aborts all open transactions and fences all producers in the model, as a restore of the log up to index
// does.
func (w *world) fenceAll(index uint64) {
	for len(w.openTxns) > 0 {
		w.stats.RestoredAborts++
		w.endTransaction(w.openTxns[0], index, opAbort)
	}
	for _, id := range w.txnIDs {
		id.first, id.current = txn.NoProducer, txn.NoProducer
	}
}

// riskyRestoreOffset picks a restore point that would expose a bug in compaction. Suppose that a transaction overwrites
// a key and commits, and compaction removes the old value. A restore to just before the commit aborts the transaction,
// so the key would have no value at all. The result is such a point, as an offset in the whole log, or 0 if there is
// none.
func (n *node) riskyRestoreOffset() uint64 {
	var last uint64
	cleanableUpTo := max(n.cleanedEnd, n.catalog.Reader().Watermarks().CleanableUpTo)
	for _, r := range n.records {
		inCompactedPart := r.index <= n.cleanedEnd && r.partition.compacted
		committedLater := r.txn != nil && !r.txn.aborted && r.txn.endIndex > cleanableUpTo
		if inCompactedPart && committedLater {
			last = max(last, n.committedPositions[r.txn.endIndex-1].Offset)
		}
	}
	return last
}

func (r *record) aborted() bool { return r.txn != nil && r.txn.aborted }

// openAt reports whether r belongs to a transaction that is still open after the entry at index.
func (r *record) openAt(index uint64) bool {
	return r.txn != nil && (r.txn.endIndex == 0 || r.txn.endIndex > index)
}

func (r *record) String() string {
	s := fmt.Sprintf("%.20q at offset %d of partition %d, in entry %d", r.name, r.offset, r.partition.number, r.index)
	switch {
	case r.txn == nil:
		return s
	case r.txn.endIndex == 0:
		return s + ", whose transaction is open"
	case r.txn.aborted:
		return fmt.Sprintf("%s, aborted in entry %d", s, r.txn.endIndex)
	}
	return fmt.Sprintf("%s, committed in entry %d", s, r.txn.endIndex)
}
