package program

import (
	"sync"
	"time"
)

// Repeat starts a goroutine that waits for the duration pause and then runs the callback, over and over. The returned
// function stops the goroutine, and waits until a running callback has finished.
func Repeat(pause time.Duration, do func()) (stop func()) {
	stopped := make(chan struct{})
	var task sync.WaitGroup
	task.Go(func() {
		for {
			select {
			case <-time.After(pause):
				do()
			case <-stopped:
				return
			}
		}
	})
	return func() {
		close(stopped)
		task.Wait()
	}
}
