package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
)

// This file has the model of transactions. It follows the committed markers and batches, and checks each against the request
// that has caused it. Of package catalog, it uses only the format of markers.

// transaction is a transaction whose first marker is committed.
type transaction struct {
	id       *transactionalID
	producer Producer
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
	first, current Producer
	timeout        time.Duration
	offsets        []uint64 // 0, and then the offset of each commit
	oldest         int      // position of the oldest offset that the group may have
}

// permits reports whether a request may change the id.
func (id *transactionalID) permits(r *Request) bool {
	if r.Op != OpInit {
		return r.Producer == id.current
	}
	return !id.exists || r.Producer == NoProducer || r.Producer.ID == id.first.ID && r.Producer.Epoch >= id.first.Epoch
}

type transactions struct {
	ids       [transactionalIDs]*transactionalID
	open      []*transaction
	decisions map[string]*decision // by the names of their records
}

func newTransactions() transactions {
	t := transactions{decisions: map[string]*decision{}}
	for i := range t.ids {
		t.ids[i] = &transactionalID{current: NoProducer, offsets: []uint64{0}}
	}
	return t
}

// modelled reports whether the model has all entries that the node has committed. It lacks an entry that only damaged nodes have shown.
func (n *node) modelled() bool { return n.core != nil && n.core.Catalog().Applied() <= n.lastCommitted }

// openOf returns the open transaction that a producer must have in the entry with this index.
func (w *world) openOf(p Producer, index uint64) *transaction {
	i := slices.IndexFunc(w.open, func(t *transaction) bool { return t.producer == p })
	if i < 0 {
		w.violated("entry %d is outside of a transaction of producer %v", index, p)
	}
	return w.open[i]
}

// addTransactional records a committed batch of a transaction.
func (w *world) addTransactional(p Producer, records []*record) {
	t := w.openOf(p, records[0].index)
	t.records = append(t.records, records...)
	for _, r := range records {
		r.txn = t
	}
	if t.begun == records[0].index {
		w.stats.SharedMarkers++
	}
}

// addControl records a committed control batch, which begins with record r.
func (w *world) addControl(r *record, markers []catalog.Marker) {
	d := w.decisions[r.name]
	if d == nil && len(markers) == 0 {
		return // it has members of a group
	}
	w.note("entry %d: %+v: markers %v", r.index, *d, markers)
	if d.Op == OpTimeout {
		for _, m := range markers {
			w.addTimeout(w.openOf(Producer{m.Producer, m.Epoch}, r.index), r.index, d)
		}
		return
	}
	id := w.ids[d.ID-groups]
	if !id.permits(&d.Request) {
		w.violated("a fenced producer has caused entry %d with %+v; the producer is %v", r.index, d.Request, id.current)
	}
	// The request decides the outcome. If the markers say something else, readers differ from the model.
	i := slices.IndexFunc(w.open, func(t *transaction) bool { return t.id == id })
	switch adds := d.Op == OpAdd || d.Op == OpOffset; {
	case adds && i < 0:
		w.open = append(w.open, &transaction{id: id, producer: d.Producer, offset: d.Offset, begun: r.index, begunAt: d.at})
	case d.Op == OpOffset:
		w.open[i].offset = d.Offset
	case d.Op == OpCommit:
		w.addCommit(w.openOf(d.Producer, r.index), r, d)
	case !adds && i >= 0:
		w.stats.TxnAborts++
		w.endTransaction(w.open[i], r.index, true)
	}
	if d.Op == OpInit {
		if d.Producer == NoProducer || !id.exists {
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
		id.first, id.current = NoProducer, NoProducer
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
