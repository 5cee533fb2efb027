package limit

import (
	"context"
	"sync"
)

// Semaphore is a separate counting semaphore for each owner, such as a user. Goroutines wait in the order of their
// arrival, and never for those of another owner. Its methods may be called concurrently.
type Semaphore struct {
	slotsPerOwner int // number of slots for each owner

	mu      sync.Mutex
	byOwner map[string]*ownerSlots // by owner
}

// ownerSlots is the state of a [Semaphore] for one owner.
type ownerSlots struct {
	held     chan struct{} // has a token for each goroutine that has entered
	refCount int           // goroutines that have entered, or wait
}

// NewSemaphore returns a semaphore that gives each user or client address its own slots.
func NewSemaphore(slotsPerOwner int) *Semaphore {
	return &Semaphore{slotsPerOwner: slotsPerOwner, byOwner: map[string]*ownerSlots{}}
}

// Enter acquires one of the owner's slots, and returns the function that releases it. If ctx ends during the wait,
// Enter returns ctx.Err(). A slot that is free at once is acquired even if ctx has ended.
func (g *Semaphore) Enter(ctx context.Context, owner string) (leave func(), err error) {
	g.mu.Lock()
	l := g.byOwner[owner]
	if l == nil {
		l = &ownerSlots{held: make(chan struct{}, g.slotsPerOwner)}
		g.byOwner[owner] = l
	}
	l.refCount++
	g.mu.Unlock()
	if err := addToken(ctx, l.held); err != nil {
		g.release(owner, l)
		return nil, err
	}
	return func() {
		<-l.held
		g.release(owner, l)
	}, nil
}

// withoutWaiting is a context that has already ended. With it, [Semaphore.Enter] takes a free slot but waits for none.
var withoutWaiting = func() context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return ctx
}()

// addToken sends a token to a channel. It fails if ctx ends, unless the channel has room at once.
func addToken(ctx context.Context, tokens chan<- struct{}) error {
	select {
	case tokens <- struct{}{}:
		return nil
	default:
	}
	select {
	case tokens <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// release drops a reference to an owner's state, and deletes the state when no goroutine holds or awaits a slot.
func (g *Semaphore) release(owner string, l *ownerSlots) {
	g.mu.Lock()
	defer g.mu.Unlock()
	l.refCount--
	if l.refCount == 0 {
		delete(g.byOwner, owner)
	}
}
