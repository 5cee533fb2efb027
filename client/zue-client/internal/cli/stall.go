package cli

import (
	"context"
	"time"
)

// StallContext is a context that exceeds its deadline when an operation has made no progress for some time. Unlike a
// fixed deadline, it lets many round trips, or a large transfer, finish on a slow link.
type StallContext struct {
	// The embedded context is the parent, and supplies the Value method. If cancelCtx supplied it, derived contexts
	// would attach themselves directly to cancelCtx, and fail with context.Canceled instead of
	// context.DeadlineExceeded.
	context.Context
	cancelCtx context.Context // supplies Done; timer cancels it
	timer     *time.Timer
	timeout   time.Duration
}

// WithStallTimeout returns a context that ends after timeout without a call of its method Progress. The caller must
// call stop.
func WithStallTimeout(parent context.Context, timeout time.Duration) (ctx *StallContext, stop func()) {
	ended, end := context.WithCancelCause(parent)
	timer := time.AfterFunc(timeout, func() { end(context.DeadlineExceeded) })
	return &StallContext{parent, ended, timer, timeout}, func() {
		timer.Stop()
		end(nil)
	}
}

// Done implements context.Context.
func (c *StallContext) Done() <-chan struct{} { return c.cancelCtx.Done() }

// Err implements context.Context. When an operation stalls, the inner context is cancelled with the cause
// DeadlineExceeded. Err then returns that cause instead of Canceled, so that callers see a timeout.
func (c *StallContext) Err() error {
	err := c.cancelCtx.Err()
	if err != nil && context.Cause(c.cancelCtx) == context.DeadlineExceeded {
		return context.DeadlineExceeded
	}
	return err
}

// Progress starts the timeout again.
func (c *StallContext) Progress() { c.timer.Reset(c.timeout) }
