package server

import (
	"context"
	"sync/atomic"

	"golang.org/x/sync/semaphore"
)

// budget is memory, in bytes, that sessions share.
type budget struct {
	size  int64
	taken atomic.Int64
	free  *semaphore.Weighted
}

func newBudget(size int64) *budget { return &budget{size: size, free: semaphore.NewWeighted(size)} }

// take takes n bytes. It waits until they are free, or returns the error of ctx.
func (b *budget) take(ctx context.Context, n int64) error {
	if err := b.free.Acquire(ctx, n); err != nil {
		return err
	}
	b.taken.Add(n)
	return nil
}

// tryTake takes n bytes if they are free now.
func (b *budget) tryTake(n int64) bool {
	free := b.free.TryAcquire(n)
	if free {
		b.taken.Add(n)
	}
	return free
}

func (b *budget) giveBack(n int64) {
	b.taken.Add(-n)
	b.free.Release(n)
}
