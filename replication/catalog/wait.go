package catalog

import (
	"context"
	"math"
	"slices"
)

// waitChunk is the number of partitions that [Reader.Wait] registers each time it takes the lock, so that a long list
// does not delay commits.
const waitChunk = 128

// AnyEntry is a special value of Position.Partition. With it, [Reader.Wait] treats Position.Offset as an entry index,
// and waits until any later log entry has been applied.
const AnyEntry = math.MaxUint32

// Position is an offset in a partition, at which a reader waits for a record.
type Position struct {
	Partition     uint32
	ReadCommitted bool // only records before the last stable offset count
	Offset        uint64

	// During a wait, the positions of a partition form a linked list, so that one can be removed in constant time.
	changed        chan<- struct{} // has capacity 1
	previous, next *Position
}

// Wait waits until one of the partitions has a record at or after the given offset, or does not exist. It can also
// return for no reason, so callers must check what has changed. It fails only when ctx ends. While the catalog is
// loading, Wait also waits for partitions that it does not know. Wait modifies positions, so concurrent calls need
// separate slices.
func (r *Reader) Wait(ctx context.Context, positions ...Position) error {
	changed := make(chan struct{}, 1)
	joined := 0
	defer func() { r.waiters.leave(positions[:joined]) }()
	for chunk := range slices.Chunk(positions, waitChunk) {
		n := r.waiters.join(chunk, changed)
		joined += n
		if n < len(chunk) {
			return nil // join has stopped at a position that need not wait
		}
	}
	select {
	case <-changed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// waiters tracks the offsets for which goroutines are blocked in [Reader.Wait]. tables.mu protects it.
type waiters struct {
	*tables
	byPartition map[uint32]*Position // the head of each partition's linked list
}

// join registers a reader that waits for a record at any of the positions, and arranges a signal on changed when one
// arrives. It stops at the first position that already has a record, or whose partition does not exist. It returns how
// many positions it has registered.
func (l *waiters) join(positions []Position, changed chan<- struct{}) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range positions {
		w := &positions[i]
		if l.reached(w) {
			return i
		}
		w.changed = changed
		w.next = l.byPartition[w.Partition]
		if w.next != nil {
			w.next.previous = w
		}
		l.byPartition[w.Partition] = w
	}
	return len(positions)
}

// reached reports whether a reader at w need not wait: a record is available, or the partition does not exist.
func (l *waiters) reached(w *Position) bool {
	if w.Partition == AnyEntry { // the reader waits for any log entry, and w.Offset is an entry index
		return l.log.appliedIndex > w.Offset
	}
	p := l.topics.get(w.Partition, inCommitted)
	if p == nil {
		return l.log.fullyLoaded() // while the catalog is loading, the partition may still appear
	}
	return p.hidden&inCommitted != 0 || p.committed.endOffset > w.Offset && !l.blockedByOpenTxn(w)
}

// blockedByOpenTxn reports whether w belongs to a read_committed reader that an open transaction blocks.
func (l *waiters) blockedByOpenTxn(w *Position) bool {
	return w.ReadCommitted && l.transactions.open.firstOpen(w.Partition).firstOffset <= w.Offset
}

// leave unregisters the positions at which a reader has waited. It works in chunks, so that it holds the lock briefly.
func (l *waiters) leave(positions []Position) {
	for chunk := range slices.Chunk(positions, waitChunk) {
		l.mu.Lock()
		for i := range chunk {
			l.unlink(&chunk[i])
		}
		l.mu.Unlock()
	}
}

// unlink removes w from the doubly linked list of the readers that wait for records in its partition.
func (l *waiters) unlink(w *Position) {
	if w.next != nil {
		w.next.previous = w.previous
	}
	switch {
	case w.previous != nil:
		w.previous.next = w.next
	case w.next != nil:
		l.byPartition[w.Partition] = w.next
	default:
		delete(l.byPartition, w.Partition)
	}
	w.changed, w.previous, w.next = nil, nil, nil
}

// wake wakes the readers that can continue now that a partition has reached endOffset. It skips read_committed readers
// that an open transaction blocks. An endOffset of math.MaxUint64 wakes all readers of the partition.
func (l *waiters) wake(partition uint32, endOffset uint64) {
	for w := l.byPartition[partition]; w != nil; w = w.next {
		if endOffset == math.MaxUint64 || endOffset > w.Offset && !l.blockedByOpenTxn(w) {
			select {
			case w.changed <- struct{}{}:
			default: // it was woken before
			}
		}
	}
}

// wakePartition wakes all readers that wait for a partition, at any offset.
func (l *waiters) wakePartition(partition uint32) { l.wake(partition, math.MaxUint64) }

// wakeAll wakes all waiters.
func (l *waiters) wakeAll() {
	for partition := range l.byPartition {
		l.wakePartition(partition)
	}
}
