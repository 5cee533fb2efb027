package catalog

import (
	"context"
	"math"
	"slices"
)

// waitChunk is the number of positions for which Wait takes the lock once. A limit keeps a long list from delaying commits.
const waitChunk = 128

// AnyEntry is the Partition of a [Position] that waits until [Reader.Applied] exceeds its Offset.
const AnyEntry = math.MaxUint32

// Position is an offset in a partition, at which a reader waits for a record.
type Position struct {
	Partition uint32
	Stable    bool // only records before the stable end count
	Offset    uint64

	// During a wait, the positions of a partition are a linked list, so that one can leave at no cost for the others.
	changed        chan<- struct{} // has capacity 1
	previous, next *Position
}

// Wait waits until one of the partitions has a record at or after the given offset, or does not exist. It can also return
// for no reason, so callers must check what has changed. It fails only when ctx ends. While the catalog is incomplete,
// Wait also waits for partitions that it does not know. Wait modifies positions, so concurrent calls need separate slices.
func (r *Reader) Wait(ctx context.Context, positions ...Position) error {
	changed := make(chan struct{}, 1)
	joined := 0
	defer func() { r.waiters.leave(positions[:joined]) }()
	for chunk := range slices.Chunk(positions, waitChunk) {
		n := r.waiters.join(chunk, changed)
		joined += n
		if n < len(chunk) {
			return nil
		}
	}
	select {
	case <-changed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// waiters has the positions of the goroutines in [Reader.Wait]. The lock of the tables protects it.
type waiters struct {
	*tables
	first map[uint32]*Position // by partition
}

// join adds positions to the waiters, and returns their number. It stops at a position that has nothing to wait for.
func (l *waiters) join(positions []Position, changed chan<- struct{}) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range positions {
		w := &positions[i]
		if l.reached(w) {
			return i
		}
		w.changed, w.next = changed, l.first[w.Partition]
		if w.next != nil {
			w.next.previous = w
		}
		l.first[w.Partition] = w
	}
	return len(positions)
}

// reached reports whether a position has nothing to wait for.
func (l *waiters) reached(w *Position) bool {
	if w.Partition == AnyEntry {
		return l.log.applied > w.Offset
	}
	p := l.topics.get(w.Partition, applied)
	if p == nil {
		return l.log.complete()
	}
	return p.applied.end > w.Offset && !l.heldBack(w)
}

// heldBack reports whether a position waits for the end of a transaction.
func (l *waiters) heldBack(w *Position) bool {
	return w.Stable && l.transactions.open.firstOpen(w.Partition).first <= w.Offset
}

// leave removes positions from the waiters.
func (l *waiters) leave(positions []Position) {
	for chunk := range slices.Chunk(positions, waitChunk) {
		l.mu.Lock()
		for i := range chunk {
			l.unlink(&chunk[i])
		}
		l.mu.Unlock()
	}
}

func (l *waiters) unlink(w *Position) {
	if w.next != nil {
		w.next.previous = w.previous
	}
	switch {
	case w.previous != nil:
		w.previous.next = w.next
	case w.next != nil:
		l.first[w.Partition] = w.next
	default:
		delete(l.first, w.Partition)
	}
	w.changed, w.previous, w.next = nil, nil, nil
}

// wake wakes the waiters of a partition whose end offset is now end. math.MaxUint64 wakes all of them.
func (l *waiters) wake(partition uint32, end uint64) {
	for w := l.first[partition]; w != nil; w = w.next {
		if end == math.MaxUint64 || end > w.Offset && !l.heldBack(w) {
			select {
			case w.changed <- struct{}{}:
			default: // it was woken before
			}
		}
	}
}

// wakeAll wakes all waiters.
func (l *waiters) wakeAll() {
	for partition := range l.first {
		l.wake(partition, math.MaxUint64)
	}
}
