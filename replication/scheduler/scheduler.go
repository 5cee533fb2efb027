// Package scheduler lets code that blocks run on goroutines in a server, and on coroutines in the simulator.
// docs/internals/simulated-server.md has the rules for such code.
package scheduler

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"
)

// Scheduler provides everything that differs between two runs of the same code: the time, random numbers, and the order
// of concurrent tasks. Its methods may be called concurrently.
type Scheduler interface {
	// Now returns the current time.
	Now() time.Time
	// IntN returns a random number from 0 to n-1, which is not secret. n must be positive.
	IntN(n int) int
	// Go starts a task that belongs to a group. It never runs the task on the caller's goroutine.
	Go(group *sync.WaitGroup, task func())
	// Sleep waits for d, and returns nil. If ctx ends first, it returns the context's error.
	Sleep(ctx context.Context, d time.Duration) error
	// Await returns the next value of a buffered channel that has no other receiver. If ctx ends first, it returns the
	// context's error.
	Await(ctx context.Context, result <-chan error) error
	// Yield marks a point at which other tasks can overtake the caller, who must hold no mutex that they need.
	Yield()
}

// Goroutines is the [Scheduler] of a real process.
type Goroutines struct{}

// Now returns the time of the system's clock.
func (Goroutines) Now() time.Time { return time.Now() }

// IntN is [rand.IntN].
func (Goroutines) IntN(n int) int { return rand.IntN(n) }

// Go is [sync.WaitGroup.Go].
func (Goroutines) Go(group *sync.WaitGroup, task func()) { group.Go(task) }

// Sleep blocks the goroutine for d, or until ctx ends.
func (Goroutines) Sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Await blocks the goroutine until the result is there, or ctx ends.
func (Goroutines) Await(ctx context.Context, result <-chan error) error {
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Yield does nothing, because goroutines can overtake each other anywhere.
func (Goroutines) Yield() {}
