// Package executor provides the clock of the storage engine and runs its background tasks. Tests and simulators replace
// it to control the time and the order of tasks.
package executor

import (
	"sync/atomic"
	"time"
)

// Executor runs tasks at a later time. Its methods may be called concurrently.
type Executor interface {
	// Now returns the current time.
	Now() time.Time
	// After runs task once, on another goroutine, when d has passed. If d is not positive, there is no delay. Calling
	// stop cancels the task, and returns false if the task has already started.
	After(d time.Duration, task func()) (stop func() bool)
}

// System uses the system's clock, and starts a goroutine for each task.
type System struct{}

// Now implements [Executor].
func (System) Now() time.Time { return time.Now() }

// After implements [Executor].
func (System) After(d time.Duration, task func()) (stop func() bool) {
	if d > 0 {
		return time.AfterFunc(d, task).Stop
	}
	// A new goroutine starts sooner than a timer.
	var claimed atomic.Bool
	go func() {
		if claimed.CompareAndSwap(false, true) {
			task()
		}
	}()
	return func() bool { return claimed.CompareAndSwap(false, true) }
}
