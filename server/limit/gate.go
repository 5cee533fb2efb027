package limit

import "sync"

// Gate lets a number of goroutines of each owner in at a time. The others wait in the order of their arrival, and never for
// another owner. Its methods may be called concurrently.
type Gate struct {
	width int

	mu    sync.Mutex
	lanes map[string]*lane // by owner
}

type lane struct {
	inside chan struct{} // has a token for each goroutine that has entered
	users  int           // goroutines that have entered, or wait
}

// NewGate returns a gate for width goroutines of each owner.
func NewGate(width int) *Gate { return &Gate{width: width, lanes: map[string]*lane{}} }

// Enter waits until the owner has a free place, and returns the function that leaves it.
func (g *Gate) Enter(owner string) (leave func()) {
	g.mu.Lock()
	l := g.lanes[owner]
	if l == nil {
		l = &lane{inside: make(chan struct{}, g.width)}
		g.lanes[owner] = l
	}
	l.users++
	g.mu.Unlock()
	l.inside <- struct{}{}
	return func() {
		<-l.inside
		g.mu.Lock()
		defer g.mu.Unlock()
		if l.users--; l.users == 0 {
			delete(g.lanes, owner)
		}
	}
}
