package transport

import "context"

// Throttle limits the CPU time that an unauthenticated connection can use, for example in its TLS handshake. The
// connection computes only while it holds a slot in each of several semaphores, which it shares with other
// unauthenticated connections. The throttle applies until its context ends. Its methods must not be called
// concurrently.
type Throttle struct {
	ctx        context.Context
	semaphores []chan struct{}
	acquired   int // the throttle holds a slot in each of semaphores[:acquired]
}

// NewThrottle returns a throttle that acquires the semaphores in the given order. Each is a buffered channel, whose
// capacity is its number of slots.
func NewThrottle(ctx context.Context, semaphores ...chan struct{}) *Throttle {
	return &Throttle{ctx: ctx, semaphores: semaphores}
}

// Acquire waits until it holds a slot in every semaphore. If the context has ended, it releases all slots and returns
// the context's error.
func (t *Throttle) Acquire() error {
	for t.ctx.Err() == nil {
		if t.acquired == len(t.semaphores) {
			return nil
		}
		select {
		case t.semaphores[t.acquired] <- struct{}{}:
			t.acquired++
		case <-t.ctx.Done():
		}
	}
	t.Release()
	return t.ctx.Err()
}

// Release gives back the slots that the throttle holds, and reports whether it held any.
func (t *Throttle) Release() bool {
	held := t.acquired > 0
	for ; t.acquired > 0; t.acquired-- {
		<-t.semaphores[t.acquired-1]
	}
	return held
}
