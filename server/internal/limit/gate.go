package limit

import (
	"context"
	"sync"
)

// Semaphore lets a number of goroutines of each owner in at a time. The others wait in the order of their arrival, and never for
// another owner. Its methods may be called concurrently.
type Semaphore struct {
	width int

	mu    sync.Mutex
	lanes map[string]*lane // by owner
}

type lane struct {
	inside chan struct{} // has a token for each goroutine that has entered
	users  int           // goroutines that have entered, or wait
}

// NewGate returns a gate for width goroutines of each owner.
func NewGate(width int) *Semaphore { return &Semaphore{width: width, lanes: map[string]*lane{}} }

// Enter waits until the owner has a free place, and returns the function that leaves it. If ctx ends first, it returns its error.
// It takes a free place even if ctx has ended.
func (g *Semaphore) Enter(ctx context.Context, owner string) (leave func(), err error) {
	g.mu.Lock()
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

// release forgets a lane when its last user is done.
func (g *Semaphore) release(owner string, l *lane) {
	g.mu.Lock()
	defer g.mu.Unlock()
	l.users--
	if l.users == 0 {
		delete(g.lanes, owner)
	}
}
