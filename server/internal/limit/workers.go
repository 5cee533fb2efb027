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
	admitNext, err := w.owners.Enter(ctx, owner)
	if err != nil {
		return nil, err
	}
	select {
	case w.running <- struct{}{}:
		return func() {
			<-w.running
			admitNext()
		}, nil
	case <-ctx.Done():
		admitNext()
		return nil, ctx.Err()
	}
}
