package catalog

import (
	"context"
	"math"
)

// Position is an offset in a partition.
type Position struct {
	Partition uint32
	Offset    uint64
}

// waiter waits for a partition. The waiters of a partition are a linked list, so that one can leave at no cost for the
// others.
type waiter struct {
	Position
	changed        chan<- struct{} // has capacity 1
	previous, next *waiter
}

// Wait waits until one of the partitions has a record at or after the given offset, or does not exist. It can also return
// for no reason, so callers must check what has changed. It fails only when ctx ends. While the catalog is incomplete,
// Wait also waits for partitions that it does not know.
func (c *Catalog) Wait(ctx context.Context, positions ...Position) error {
	changed := make(chan struct{}, 1)
	waiters := make([]waiter, len(positions))
	for i := range waiters {
		waiters[i] = waiter{Position: positions[i], changed: changed}
		if !c.join(&waiters[i]) {
			c.leave(waiters[:i])
			return nil
		}
	}
	defer c.leave(waiters)
	select {
	case <-changed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// join adds w to the waiters. It returns false if there is nothing to wait for.
func (c *Catalog) join(w *waiter) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := c.topics.get(w.Partition, applied)
	if p == nil && c.applied.complete || p != nil && p.applied.end > w.Offset {
		return false
	}
	if w.next = c.waiters[w.Partition]; w.next != nil {
		w.next.previous = w
	}
	c.waiters[w.Partition] = w
	return true
}

// leave removes waiters. It takes the lock for each one, so that a long list does not delay commits.
func (c *Catalog) leave(waiters []waiter) {
	for i := range waiters {
		w := &waiters[i]
		c.mu.Lock()
		if w.next != nil {
			w.next.previous = w.previous
		}
		switch {
		case w.previous != nil:
			w.previous.next = w.next
		case w.next != nil:
			c.waiters[w.Partition] = w.next
		default:
			delete(c.waiters, w.Partition)
		}
		c.mu.Unlock()
	}
}

// wake wakes the waiters of a partition whose end offset is now end.
func (c *Catalog) wake(partition uint32, end uint64) {
	for w := c.waiters[partition]; w != nil; w = w.next {
		if end > w.Offset {
			select {
			case w.changed <- struct{}{}:
			default: // it was woken before
			}
		}
	}
}

// wakeAll wakes all waiters.
func (c *Catalog) wakeAll() {
	for partition := range c.waiters {
		c.wake(partition, math.MaxUint64)
	}
}
