package schedule

import (
	"cmp"
	"container/heap"
	"hash/maphash"
	"iter"

	"github.com/zue-log/zue/server/internal/top"
)

// id is a hash of a scheduled record's id. With 96 bits, a collision is less likely than an undetected memory error.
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

// entry is what a node keeps of a pending record.
type entry struct {
	position
	id   id
	slot uint32 // in index.slots
}

func compareEntries(a, b entry) int {
	return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.offset, b.offset))
}

// pageSize is the number of entries in a full page.
const pageSize = 1 << 12

// entries is a list in pages. A single slice would need over twice its memory whenever it grows.
type entries struct {
	pages [][]entry
	len   int
}

func (l *entries) at(i int) *entry { return &l.pages[uint(i)/pageSize][uint(i)%pageSize] }

// grow appends an entry, which the caller must set.
func (l *entries) grow() {
	page := l.len / pageSize
	if page == len(l.pages) {
		l.pages = append(l.pages, make([]entry, 0, min(l.len, pageSize)))
	}
	l.pages[page] = append(l.pages[page], entry{})
	l.len++
}

func (l *entries) pop() entry {
	l.len--
	last, page := *l.at(l.len), l.len/pageSize
	l.pages[page] = l.pages[page][:l.len%pageSize]
	// An empty page stays until the one before it is half empty, so that a list of a steady length allocates nothing.
	if l.len%pageSize == pageSize/2 || l.len == 0 {
		keep := min(page+1, l.len)
		clear(l.pages[keep:])
		l.pages = l.pages[:keep]
	}
	return last
}

func (l *entries) all() iter.Seq[entry] {
	return func(yield func(entry) bool) {
		for i := 0; i < l.len && yield(*l.at(i)); {
			i++
		}
	}
}

// index is a priority queue of pending records, in which they can also be found by id. It is written out because a Go
// map beside a heap would take twice the memory. The zero value is empty.
type index struct {
	heap entries // a binary heap, with the earliest entry first
	// slots is a hash table with linear probing. Its length is a power of two, and at most three quarters are used. A free
	// slot is 0. Another has an index of heap plus 1, and in the bits that this does not need, a part of the entry's id, so that
	// a probe rarely has to look at another entry than its own.
	slots []uint32
	// unordered suspends the order of the heap until restoreOrder. That halves the time for loading a topic in which most
	// records have fired.
	unordered bool
}

const minSlots = 8

func (x *index) mask() uint32 { return uint32(len(x.slots) - 1) }

// inSlot returns the index in the heap of the entry that has a slot, or -1.
func (x *index) inSlot(slot uint32) int { return int(x.slots[slot]&x.mask()) - 1 }

// probe returns the slot that has an id, or else the free slot that it would get.
func (x *index) probe(key id) uint32 {
	mask := x.mask()
	for slot := key[0] & mask; ; slot = (slot + 1) & mask {
		if x.slots[slot] == 0 || (x.slots[slot]^key[1])&^mask == 0 && x.heap.at(x.inSlot(slot)).id == key {
			return slot
		}
	}
}

// find returns the entry with an id.
func (x *index) find(key id) (e entry, found bool) {
	if x.heap.len == 0 {
		return e, false
	}
	if i := x.inSlot(x.probe(key)); i >= 0 {
		return *x.heap.at(i), true
	}
	return e, false
}

// put adds an entry, which replaces any other with its id.
func (x *index) put(e entry) {
	if 4*(x.heap.len+1) > 3*len(x.slots) {
		x.resize(max(2*len(x.slots), minSlots))
	}
	e.slot = x.probe(e.id)
	i := x.inSlot(e.slot)
	if i < 0 {
		i = x.heap.len
		x.heap.grow()
	}
	x.sift(i, e)
}

// remove removes the entry with an id, and returns it.
func (x *index) remove(key id) (e entry, found bool) {
	if e, found = x.find(key); !found {
		return e, false
	}
	at := x.inSlot(e.slot)
	x.free(e.slot)
	last := x.heap.pop()
	if at < x.heap.len {
		x.sift(at, last)
	}
	if len(x.slots) > max(8*x.heap.len, minSlots) {
		x.resize(len(x.slots) / 2)
	}
	return e, true
}

// free empties a slot, and moves the entries after it back as far as a probe needs that.
func (x *index) free(gap uint32) {
	mask := x.mask()
	for slot := (gap + 1) & mask; x.slots[slot] != 0; slot = (slot + 1) & mask {
		e := x.heap.at(x.inSlot(slot))
		if probedPastGap := (slot-e.id[0])&mask >= (slot-gap)&mask; probedPastGap {
			x.slots[gap], e.slot = x.slots[slot], gap
			gap = slot
		}
	}
	x.slots[gap] = 0
}

func (x *index) resize(slots int) {
	x.slots = make([]uint32, slots)
	for i := range x.heap.len {
		e := *x.heap.at(i)
		e.slot = x.probe(e.id)
		x.store(i, e)
	}
}

// sift stores e in the heap, whose index i is vacant, and restores the order.
func (x *index) sift(i int, e entry) {
	if x.unordered {
		x.store(i, e)
		return
	}
	for parent := (i - 1) / 2; i > 0 && e.before(x.heap.at(parent).position); parent = (i - 1) / 2 {
		x.store(i, *x.heap.at(parent))
		i = parent
	}
	x.siftDown(i, e)
}

func (x *index) restoreOrder() {
	for i := x.heap.len/2 - 1; i >= 0 && x.unordered; i-- {
		x.siftDown(i, *x.heap.at(i))
	}
	x.unordered = false
}

func (x *index) siftDown(i int, e entry) {
	for child := 2*i + 1; child < x.heap.len; child = 2*i + 1 {
		if child+1 < x.heap.len && x.heap.at(child+1).before(x.heap.at(child).position) {
			child++
		}
		if !x.heap.at(child).before(e.position) {
			break
		}
		x.store(i, *x.heap.at(child))
		i = child
	}
	x.store(i, e)
}

func (x *index) store(i int, e entry) {
	*x.heap.at(i) = e
	x.slots[e.slot] = e.id[1]&^x.mask() | uint32(i+1)
}

// dueBy returns, in order, the first n entries that are due by a time.
func (x *index) dueBy(now int64, n int) (due []entry) {
	// The next entry is the earliest of those whose parent in the heap was taken.
	var next candidates
	consider := func(i int) {
		if i < x.heap.len && x.heap.at(i).at <= now {
			next = append(next, candidate{x.heap.at(i).position, i})
			heap.Fix(&next, len(next)-1)
		}
	}
	for consider(0); len(next) > 0 && len(due) < n; {
		i := next[0].index
		due = append(due, *x.heap.at(i))
		heap.Pop(&next)
		consider(2*i + 1)
		consider(2*i + 2)
	}
	return due
}

// collect adds the entries after a position to a list, from index i of the heap down. It skips the branches that are too late
// for the list.
func (x *index) collect(list *top.List[entry], after position, i int) {
	if i >= x.heap.len {
		return
	}
	if e := x.heap.at(i); after.before(e.position) {
		if !x.unordered && !list.Wants(*e) {
			return
		}
		list.Add(*e)
	}
	x.collect(list, after, 2*i+1)
	x.collect(list, after, 2*i+2)
}

// candidate is the position of an entry, with its index in the heap.
type candidate struct {
	position
	index int
}

// candidates implements [heap.Interface].
type candidates []candidate

func (c *candidates) Len() int           { return len(*c) }
func (c *candidates) Less(a, b int) bool { return (*c)[a].before((*c)[b].position) }
func (c *candidates) Swap(a, b int)      { (*c)[a], (*c)[b] = (*c)[b], (*c)[a] }
func (c *candidates) Push(x any)         { *c = append(*c, x.(candidate)) }

// Pop returns nothing, to spare an allocation.
func (c *candidates) Pop() any {
	*c = (*c)[:len(*c)-1]
	return nil
}
