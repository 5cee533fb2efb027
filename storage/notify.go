package storage

import (
	"context"
	"sync"
	"sync/atomic"
)

// notifier lets any number of goroutines wait for changes. If no goroutine is waiting, notify costs one atomic load.
// The zero notifier is ready for use.
type notifier struct {
	waiting atomic.Int64
	mu      sync.Mutex
	changed chan struct{} // closed by the next notify; nil if no goroutine has called next since the last one
}

// notify wakes all waiting goroutines. The caller must have stored the change before, atomically.
func (n *notifier) notify() {
	if n.waiting.Load() == 0 {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.changed != nil {
		close(n.changed)
		n.changed = nil
	}
}

// wait returns nil when ready returns true. It calls ready at once, and after each notify. If ctx ends first, it
// returns the error of ctx.
func (n *notifier) wait(ctx context.Context, ready func() bool) error {
	if ready() {
		return nil
	}
	// The order matters: count this goroutine, get the channel, call ready. Then a notify after a change that ready did
	// not see finds the count and closes the channel.
	n.waiting.Add(1)
	defer n.waiting.Add(-1)
	for {
		changed := n.next()
		if ready() {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// next returns the channel that the next notify closes.
func (n *notifier) next() <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.changed == nil {
		n.changed = make(chan struct{})
	}
	return n.changed
}
