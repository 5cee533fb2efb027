package limit

import (
	"context"
	"sync"
)

// Semaphore is a separate counting semaphore for each owner, such as a user. Goroutines wait in the order of their
// arrival, and never for those of another owner. Its methods may be called concurrently.
type Semaphore struct {
	width int // number of slots for each owner

	mu    sync.Mutex
	lanes map[string]*lane // by owner
}

// lane is the state of a [Semaphore] for one owner.
type lane struct {
	inside chan struct{} // has a token for each goroutine that has entered
	users  int           // goroutines that have entered, or wait
}

// NewSemaphore returns a semaphore with width slots for each owner.
func NewSemaphore(width int) *Semaphore { return &Semaphore{width: width, lanes: map[string]*lane{}} }

// Enter acquires one of the owner's slots, and returns the function that releases it. If ctx ends during the wait,
// Enter returns ctx.Err(). A slot that is free at once is acquired even if ctx has ended.
func (g *Semaphore) Enter(ctx context.Context, owner string) (leave func(), err error) {
	g.mu.Lock()
	// A lane is one owner's semaphore, with g.width slots. l.users counts the goroutines that hold or await a slot.
	l := g.lanes[owner]
	if l == nil {
		l = &lane{inside: make(chan struct{}, g.width)}
		g.lanes[owner] = l
	}
	l.users++
	g.mu.Unlock()
	leave = func() {
		<-l.inside
		g.release(owner, l)
	}
	select {
	case l.inside <- struct{}{}:
		return leave, nil
	default:
	}
	select {
	case l.inside <- struct{}{}:
		return leave, nil
	case <-ctx.Done():
		g.release(owner, l)
		return nil, ctx.Err()
	}
}

// release drops a reference to an owner's state, and deletes the state when no goroutine holds or awaits a slot.
func (g *Semaphore) release(owner string, l *lane) {
	g.mu.Lock()
	defer g.mu.Unlock()
	l.users--
	if l.users == 0 {
		delete(g.lanes, owner)
	}
}
