package schedule

import (
	"math"

	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/batch"
)

// recordMemory is the memory, in bytes, charged for a pending record. An undecided id takes twice that.
const recordMemory = 48

// book knows which records of a schedule topic are pending. It only follows the topic's committed records.
type book struct {
	// The book has seen the records before next, and knows the outcomes of the transactions before stable.
	next, stable uint64
	// A pending record is in one of these. held has those that must not fire now: their ids are undecided, or the target
	// has refused them.
	waiting, held index
	undecided     map[id]openRecords
}

// openRecords has the first and the last offset at which transactions with an unknown outcome have records for an id.
// Records that a later one has overridden in any case do not count.
type openRecords struct{ first, last uint64 }

func (b *book) pending() int { return b.waiting.heap.len + b.held.heap.len }

func (b *book) memory() int64 { return int64(b.pending()+2*len(b.undecided)) * recordMemory }

// overdue counts the pending records whose time is before at.
func (b *book) overdue(at int64) int { return b.waiting.countBefore(at, 0) + b.held.countBefore(at, 0) }

// find returns the pending record with an id.
func (b *book) find(key id) (entry, bool) {
	if e, found := b.waiting.find(key); found {
		return e, true
	}
	return b.held.find(key)
}

// mayFire reports whether an entry is still pending, and nothing holds it back.
func (b *book) mayFire(e entry) bool {
	current, found := b.waiting.find(e.id)
	return found && current.offset == e.offset
}

// apply applies a record that belongs to no open transaction. It overrides all earlier records with its id.
func (b *book) apply(r *batch.Record) {
	key := hashID(r.Key)
	delete(b.undecided, key)
	b.held.remove(key)
	b.waiting.apply(key, r)
}

// apply makes a record of the schedule topic the entry of its id. A tombstone removes the entry.
func (x *index) apply(key id, r *batch.Record) {
	if r.Value == nil || len(r.Key) == 0 {
		x.remove(key)
		return
	}
	// Only an import can bring an invalid record. It counts as due, so that the attempt to fire it reports the error.
	decoded, _, err := scheduled.Decode(r)
	if err != nil {
		decoded.At = 0
	}
	x.put(entry{position: position{decoded.At, r.Offset}, id: key})
}

// noteOpen notes a record whose transaction may be open, which holds its id back.
func (b *book) noteOpen(r *batch.Record) {
	key := hashID(r.Key)
	open, found := b.undecided[key]
	if !found {
		open.first = r.Offset
	}
	open.last = r.Offset
	if b.undecided == nil {
		b.undecided = map[id]openRecords{}
	}
	b.undecided[key] = open
	if !planted.Bug("fired during its replacement") {
		b.hold(key)
	}
}

// applyCommitted applies a record that was passed to noteOpen, once its transaction has committed.
func (b *book) applyCommitted(r *batch.Record) {
	key := hashID(r.Key)
	if open, found := b.undecided[key]; found && r.Offset >= open.first {
		b.held.apply(key, r)
	}
}

// settle ends the wait of the ids whose transactions are all before an offset. Their committed records must have been
// passed to applyCommitted.
func (b *book) settle(stable uint64) {
	b.stable = stable
	for key, open := range b.undecided {
		if open.last < stable {
			delete(b.undecided, key)
			b.release(key)
		}
	}
	if len(b.undecided) == 0 {
		b.undecided = nil // a map never shrinks
	}
}

// hold keeps the record with an id from firing.
func (b *book) hold(key id) {
	if e, found := b.waiting.remove(key); found {
		b.held.put(e)
	}
}

func (b *book) release(key id) {
	if e, found := b.held.remove(key); found {
		b.waiting.put(e)
	}
}

// releaseRefused lets the records that the target has refused try again.
func (b *book) releaseRefused() {
	held := b.held.heap
	b.held = index{}
	for e := range held.all() {
		if _, open := b.undecided[e.id]; open {
			b.held.put(e)
		} else {
			b.waiting.put(e)
		}
	}
}

// firstAt returns the time of the earliest entry, or math.MaxInt64 if there is none.
func (x *index) firstAt() int64 {
	if x.heap.len == 0 {
		return math.MaxInt64
	}
	return x.heap.at(0).at
}

// countBefore counts the entries at or below index i of the heap whose time is before at.
func (x *index) countBefore(at int64, i int) int {
	if i >= x.heap.len || x.heap.at(i).at >= at || x.unordered {
		return 0
	}
	return 1 + x.countBefore(at, 2*i+1) + x.countBefore(at, 2*i+2)
}
