package limit

import "context"

// Workers limits how many slow steps run on the node at a time. Each owner runs or queues at most one, so the owners
// take turns. Its methods may be called concurrently.
type Workers struct {
	owners  *Semaphore
	running chan struct{}
}

// NewWorkers returns a limit of n concurrent steps.
func NewWorkers(n int) *Workers {
	return &Workers{owners: NewSemaphore(1), running: make(chan struct{}, n)}
}

// Enter waits for the owner's turn, and returns the function that ends it. It fails only if ctx ends.
func (w *Workers) Enter(ctx context.Context, owner string) (leave func(), err error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return w.enter(ctx, owner)
}

// TryEnter is like Enter, but does not wait.
func (w *Workers) TryEnter(ctx context.Context, owner string) (leave func(), entered bool) {
	if ctx.Err() != nil {
		return nil, false
	}
	leave, err := w.enter(withoutWaiting, owner)
	return leave, err == nil
}

// enter waits for the owner's turn until ctx ends. If the turn can begin at once, it does so even after ctx has ended.
func (w *Workers) enter(ctx context.Context, owner string) (leave func(), err error) {
	admitNext, err := w.owners.Enter(ctx, owner)
	if err != nil {
		return nil, err
	}
	if err := addToken(ctx, w.running); err != nil {
		admitNext()
		return nil, err
	}
	return func() {
		<-w.running
		admitNext()
	}, nil
}
