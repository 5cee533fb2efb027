package transport

import "context"

// Throttle bounds the processor time of a stranger, until a context ends. The stranger computes only while it has a token in
// each of some channels, which it shares with other strangers. The methods must not be called concurrently.
type Throttle struct {
	ctx    context.Context
	queues []chan struct{}
	held   int // number of queues with a token
}

// NewThrottle returns a throttle that waits for the queues in this order.
func NewThrottle(ctx context.Context, queues ...chan struct{}) *Throttle {
	return &Throttle{ctx: ctx, queues: queues}
}

// Acquire waits for all tokens. If the context has ended, it holds none, and returns the context's error.
func (t *Throttle) Acquire() error {
	for t.ctx.Err() == nil {
		if t.held == len(t.queues) {
			return nil
		}
		select {
		case t.queues[t.held] <- struct{}{}:
			t.held++
		case <-t.ctx.Done():
		}
	}
	t.Release()
	return t.ctx.Err()
}

// Release returns the tokens, and reports whether there were any.
func (t *Throttle) Release() bool {
	held := t.held > 0
	for ; t.held > 0; t.held-- {
		<-t.queues[t.held-1]
	}
	return held
}
