package program

import (
	"sync"
	"time"
)

// Repeat calls do in another goroutine, each time after a pause, until stop is called. stop waits for a call in
// progress.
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
