package main

import (
	"context"
	"io"
	"time"
)

// stallContext is a context that exceeds its deadline when an operation has made no progress for some time. Unlike a fixed deadline,
// it lets many round trips, or a large transfer, finish on a slow link.
type stallContext struct {
	// Values come from the parent. Otherwise a derived context would attach itself to ended, and fail with context.Canceled.
	context.Context
	ended   context.Context
	timer   *time.Timer
	timeout time.Duration
}

// withStallTimeout returns a context that ends after timeout without a call of its method progress. The caller must call stop.
func withStallTimeout(parent context.Context, timeout time.Duration) (ctx *stallContext, stop func()) {
	ended, end := context.WithCancelCause(parent)
	timer := time.AfterFunc(timeout, func() { end(context.DeadlineExceeded) })
	return &stallContext{parent, ended, timer, timeout}, func() {
		timer.Stop()
		end(nil)
	}
}

func (c *stallContext) Done() <-chan struct{} { return c.ended.Done() }

func (c *stallContext) Err() error {
	err := c.ended.Err()
	if err != nil && context.Cause(c.ended) == context.DeadlineExceeded {
		return context.DeadlineExceeded
	}
	return err
}

func (c *stallContext) progress() { c.timer.Reset(c.timeout) }

// progressReader counts each read as progress.
type progressReader struct {
	io.Reader
	ctx *stallContext
}

func (r progressReader) Read(p []byte) (int, error) {
	r.ctx.progress()
	return r.Reader.Read(p)
}
