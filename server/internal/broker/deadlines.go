package broker

import (
	"context"
	"sync"
	"time"
)

// deadlineStep is the granularity of long-poll deadlines. A wait of ten steps or more is rounded down to a multiple of
// it, so that many waits share one timer.
const deadlineStep = 50 * time.Millisecond

// deadlines lets long polls share their timers. The server then wakes once for many idle consumers.
type deadlines struct {
	parent context.Context
	start  time.Time

	mu      sync.Mutex
	pending map[time.Duration]context.Context // by their end, counted from start
}

func newDeadlines(parent context.Context) *deadlines {
	return &deadlines{parent: parent, start: time.Now(), pending: map[time.Duration]context.Context{}}
}

// after returns a context for a long poll, which ends after about timeout, or when the server stops. The deadline is
// rounded (up to 10% earlier, or 1 ms later), so that polls with similar deadlines share one context and one timer.
func (d *deadlines) after(timeout time.Duration) context.Context {
	end := (time.Since(d.start) + timeout + time.Millisecond).Truncate(time.Millisecond)
	if timeout >= 10*deadlineStep {
		end = end.Truncate(deadlineStep)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if ctx := d.pending[end]; ctx != nil {
		return ctx
	}
	ctx, cancel := context.WithDeadline(d.parent, d.start.Add(end))
	d.pending[end] = ctx
	context.AfterFunc(ctx, func() {
		cancel()
		d.mu.Lock()
		defer d.mu.Unlock()
		delete(d.pending, end)
	})
	return ctx
}
