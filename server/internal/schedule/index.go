package schedule

import (
	"cmp"
	"hash/maphash"
	"slices"

	"github.com/zue-log/zue/server/internal/top"
)

// id is a hash of a scheduled record's id. Its 96 bits make a collision less likely than an undetected error of the memory.
type id [3]uint32

// idSeeds are random, so that nobody can construct a collision. No order depends on them.
var idSeeds = [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()}

func hashID(key []byte) id {
	a, b := maphash.Bytes(idSeeds[0], key), maphash.Bytes(idSeeds[1], key)
	return id{uint32(a), uint32(a >> 32), uint32(b)}
}

// position is where a pending record stands in the order of firing.
type position struct {
	at     int64  // in milliseconds since 1970
	offset uint64 // in the schedule topic
}

func (p position) before(other position) bool {
	return p.at < other.at || p.at == other.at && p.offset < other.offset
}

// entry is what the leader keeps of a pending record.
type entry struct {
	position
	id   id
	slot uint32 // in index.slots
}

func compareEntries(a, b entry) int {
	return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.offset, b.offset))
}

// index is a priority queue of pending records, in which they can also be found by id. It is written out because a Go
// map beside a heap would take twice the memory. The zero value is empty.
type index struct {
	heap []entry // a binary heap, with the earliest entry first
	// slots is a hash table with linear probing. A slot holds an index of heap plus 1, or 0 if it is free. The length is a
	// power of two, and at least twice that of heap.
	slots []uint32
}

const minSlots = 8

// probe returns the slot that has an id, or else the free slot that it would get.
func (x *index) probe(key id) uint32 {
	mask := uint32(len(x.slots) - 1)
	slot := key[0] & mask
	for x.slots[slot] != 0 && x.heap[x.slots[slot]-1].id != key {
		slot = (slot + 1) & mask
	}
	return slot
}

// find returns the entry with an id.
func (x *index) find(key id) (e entry, found bool) {
	if len(x.heap) == 0 {
		return e, false
	}
	if n := x.slots[x.probe(key)]; n != 0 {
		return x.heap[n-1], true
	}
	return e, false
}

// put adds an entry, which replaces any other with its id.
func (x *index) put(e entry) {
	if 2*(len(x.heap)+1) > len(x.slots) {
		x.resize(max(2*len(x.slots), minSlots))
	}
	e.slot = x.probe(e.id)
	if x.slots[e.slot] == 0 {
		x.heap = append(x.heap, e)
		x.slots[e.slot] = uint32(len(x.heap))
	}
	x.sift(int(x.slots[e.slot]-1), e)
}

// remove removes the entry with an id, and returns it.
func (x *index) remove(key id) (e entry, found bool) {
	if e, found = x.find(key); !found {
		return e, false
	}
	at := int(x.slots[e.slot] - 1)
	x.free(e.slot)
	last := x.heap[len(x.heap)-1]
	x.heap = x.heap[:len(x.heap)-1]
	if at < len(x.heap) {
		x.sift(at, last)
	}
	if len(x.slots) > max(8*len(x.heap), minSlots) {
		x.heap = slices.Clone(x.heap)
		x.resize(len(x.slots) / 2)
	}
	return e, true
}

// free empties a slot, and moves the entries after it back as far as a probe needs that.
func (x *index) free(gap uint32) {
	mask := uint32(len(x.slots) - 1)
	for slot := (gap + 1) & mask; x.slots[slot] != 0; slot = (slot + 1) & mask {
		e := &x.heap[x.slots[slot]-1]
		if probedPastGap := (slot-e.id[0])&mask >= (slot-gap)&mask; probedPastGap {
			x.slots[gap], e.slot = x.slots[slot], gap
			gap = slot
		}
	}
	x.slots[gap] = 0
}

func (x *index) resize(slots int) {
	x.slots = make([]uint32, slots)
	for i := range x.heap {
		e := &x.heap[i]
		e.slot = x.probe(e.id)
		x.slots[e.slot] = uint32(i + 1)
	}
}

// sift stores e in the heap, whose index i is vacant, and restores the order.
func (x *index) sift(i int, e entry) {
	for parent := (i - 1) / 2; i > 0 && e.before(x.heap[parent].position); parent = (i - 1) / 2 {
		x.store(i, x.heap[parent])
		i = parent
	}
	for child := 2*i + 1; child < len(x.heap); child = 2*i + 1 {
		if child+1 < len(x.heap) && x.heap[child+1].before(x.heap[child].position) {
			child++
		}
		if !x.heap[child].before(e.position) {
			break
		}
		x.store(i, x.heap[child])
		i = child
	}
	x.store(i, e)
}

func (x *index) store(i int, e entry) {
	x.heap[i] = e
	x.slots[e.slot] = uint32(i + 1)
}

// dueBy returns, in order, the first n entries that are due by a time.
func (x *index) dueBy(now int64, n int) []entry {
	first := top.New(n, compareEntries)
	// An entry comes before all that are below it in the heap, so the search ends at each one that is too late.
	for next := []int{0}; len(next) > 0; next = next[1:] {
		if i := next[0]; i < len(x.heap) && x.heap[i].at <= now && first.Wants(x.heap[i]) {
			first.Add(x.heap[i])
			next = append(next, 2*i+1, 2*i+2)
		}
	}
	return first.Sorted()
}
