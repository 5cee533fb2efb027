//go:build cgo

package main

import (
	"sync"
	"sync/atomic"
)

// A handle is the number by which a C program refers to a Go object. It has 4 bits for the kind of object, then 36 bits
// for a generation, then 24 bits for a slot in a table. A slot's generation starts at 1 and grows with each reuse, so
// that no handle is ever returned twice.
const (
	slotBits       = 24
	generationBits = 36
	maxGeneration  = 1<<generationBits - 1

	// A table allocates its slots in chunks, as they are needed.
	chunkSize = 1 << 8
	maxChunks = 1 << 12

	maxHandles = chunkSize * maxChunks // of each kind: 2^20
)

// table maps the numeric handles that a C program holds to Go objects of one kind, such as open logs. Its methods may
// be called concurrently, and get takes no lock.
type table[T any] struct {
	kind   uint64 // type tag in the top bits of each handle
	limit  uint32 // maximum number of slots
	chunks [maxChunks]atomic.Pointer[chunk[T]]

	mu   sync.Mutex
	used uint32   // number of slots that were ever used
	free []uint32 // indexes of released slots, for reuse
}

// chunk is the unit in which a handle table allocates its slots.
type chunk[T any] [chunkSize]slot[T]

// slot is an element of the table that maps a C program's handles to Go objects. It is reused once its handle has been
// released.
type slot[T any] struct {
	entry      atomic.Pointer[entry[T]]
	generation uint64 // counts the uses, so that each gets a different handle; guarded by the table's mutex
}

// entry pairs a value with its handle, so that one atomic load both returns the value and shows whether a caller's
// handle is still valid.
type entry[T any] struct {
	handle uint64
	value  T
}

// newTable returns a table for up to limit handles. kind is encoded in each handle, so that other tables reject it.
func newTable[T any](kind uint64, limit uint32) *table[T] {
	return &table[T]{kind: kind, limit: limit}
}

// slot returns the slot of a handle, or nil if the handle cannot belong to the table.
func (t *table[T]) slot(handle uint64) *slot[T] {
	// From its high bits to its low bits, a handle consists of the table's type tag, a reuse counter and the slot's
	// index.
	n := handle & (1<<slotBits - 1)
	if n >= maxHandles || handle>>(slotBits+generationBits) != t.kind {
		return nil
	}
	c := t.chunks[n/chunkSize].Load()
	if c == nil {
		return nil
	}
	return &c[n%chunkSize]
}

// get returns the value of handle, or false if the handle is invalid.
func (t *table[T]) get(handle uint64) (value T, ok bool) {
	if s := t.slot(handle); s != nil {
		if e := s.entry.Load(); e != nil && e.handle == handle {
			return e.value, true
		}
	}
	return value, false
}

// put stores value in the table, and returns a new handle by which a C program can refer to it. It returns false if
// the table is full.
func (t *table[T]) put(value T) (handle uint64, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	// Choose slot n: a released one if possible, and otherwise the next unused one.
	n := t.used
	if last := len(t.free) - 1; last >= 0 {
		n, t.free = t.free[last], t.free[:last]
	} else if t.used == t.limit {
		return 0, false
	} else {
		t.used++
	}
	if t.chunks[n/chunkSize].Load() == nil {
		t.chunks[n/chunkSize].Store(new(chunk[T]))
	}
	s := &t.chunks[n/chunkSize].Load()[n%chunkSize]
	// From its high bits to its low bits, the handle holds the table's type tag, the slot's generation and n. The
	// generation counts the uses of the slot, so the handle differs from all earlier handles of the same slot.
	s.generation++
	handle = t.kind<<(slotBits+generationBits) | s.generation<<slotBits | uint64(n)
	s.entry.Store(&entry[T]{handle, value})
	return handle, true
}

// replace changes the value of handle. It does nothing if the handle is invalid.
func (t *table[T]) replace(handle uint64, value T) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, ok := t.get(handle); ok {
		t.slot(handle).entry.Store(&entry[T]{handle, value})
	}
}

// take removes a handle from the table and returns its value, or false if the handle is invalid. If several calls race
// for the same handle, only one of them gets the value.
func (t *table[T]) take(handle uint64) (value T, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	value, ok = t.get(handle)
	if ok {
		// The low bits of a handle are the index of its slot.
		t.release(t.slot(handle), uint32(handle&(1<<slotBits-1)))
	}
	return value, ok
}

// takeAll invalidates all handles whose values satisfy wanted, and returns those values.
func (t *table[T]) takeAll(wanted func(T) bool) []T {
	t.mu.Lock()
	defer t.mu.Unlock()
	var taken []T
	for n := range t.used {
		s := &t.chunks[n/chunkSize].Load()[n%chunkSize]
		if e := s.entry.Load(); e != nil && wanted(e.value) {
			taken = append(taken, e.value)
			t.release(s, n)
		}
	}
	return taken
}

// release invalidates the handle in slot s, whose index is n. It frees the slot for reuse unless its generation counter
// is exhausted, which would repeat a handle. t.mu must be held.
func (t *table[T]) release(s *slot[T], n uint32) {
	s.entry.Store(nil)
	if s.generation < maxGeneration {
		t.free = append(t.free, n)
	}
}
