package replication

import (
	"context"
	"slices"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

const (
	// maxWrites bounds the writes that wait for the writer's goroutine, and maxWritesInProgress the writes in progress.
	maxWrites           = 1024
	maxWritesInProgress = 64
)

// writer is the queue of pending disk writes. The core requests them, and the goroutine Node.write executes them in
// order.
type writer struct {
	log    *storage.Log
	writes chan *core.Write
	done   chan writeResult

	// Guarded by Node.coreLock:
	queue      []*core.Write // writes that do not fit into the channel
	unfinished int           // number of writes that were not reported to the core
}

// writeResult is a finished write, and its error.
type writeResult struct {
	write *core.Write
	err   error
}

// submit queues writes for the goroutine that writes to the log. It never blocks: writes that do not fit into the
// channel stay in w.queue until the next call. That queue needs no limit, because the core limits its writes.
func (w *writer) submit(writes []*core.Write) {
	w.unfinished += len(writes)
	w.queue = append(w.queue, writes...)
	for len(w.queue) > 0 {
		select {
		case w.writes <- w.queue[0]:
			w.queue[0] = nil
			w.queue = w.queue[1:]
		default:
			return
		}
	}
	w.queue = nil
}

// close stops the goroutine that writes to the log, and waits until it has ended. submit must not be called again.
func (w *writer) close() {
	close(w.writes)
	for range w.done { // so that Node.write does not block
	}
}

// write is the goroutine that executes the core's log writes. It begins each write as early as possible, so that writes
// that arrive together share a sync. After each write it runs the core itself, unless more writes are waiting.
//
// After a failed write it begins no more, except on a single server, whose core rejects the appends of the failed write
// and continues.
func (n *Node) write(ctx context.Context) {
	w := &n.writer
	defer close(w.done)
	var failed error
	try := func(write *core.Write, do func(*storage.Log) error) error {
		if failed != nil {
			return failed
		}
		err := do(w.log)
		if !write.MayFail() {
			failed = err
		}
		return err
	}
	var begun []*core.Write // begun but not finished, oldest first
	var next *core.Write    // received, but not begun yet
	writes := w.writes      // nil once the channel is closed
	for writes != nil || next != nil || len(begun) > 0 {
		if next != nil && len(begun) == 0 && failed == nil && n.needsFreeSpace(next) {
			n.awaitFreeSpace(ctx, next)
		}
		if next != nil && len(begun) == 0 && len(writes) == 0 { // this is the only write, so begin and finish it in one call
			w.done <- writeResult{next, try(next, next.Do)}
			next = nil
			n.runCore()
			continue
		}
		// Begin the next write, unless it must wait until the earlier ones have finished.
		if next != nil && (len(begun) == 0 || !next.Exclusive() && !n.needsFreeSpace(next)) {
			_ = try(next, next.Begin) // Finish returns the error again
			begun, next = append(begun, next), nil
		}
		// Wait until another write arrives, or the oldest one can be finished.
		if next == nil && len(begun) > 0 && len(begun) < maxWritesInProgress {
			select {
			case write, ok := <-writes:
				next = write
				if !ok {
					writes = nil
				}
				continue
			case <-finishable(begun[0], failed):
			}
		} else if next == nil && len(begun) == 0 {
			if next = <-writes; next == nil {
				return // closed
			}
			continue
		}
		// Finish the oldest write, and report its result to the core.
		first := begun[0]
		begun = slices.Delete(begun, 0, 1)
		w.done <- writeResult{first, try(first, first.Finish)}
		if len(begun) == 0 && len(writes) == 0 {
			n.runCore()
		} else {
			n.wakeMainLoop()
		}
	}
}

// finishable returns a channel that is closed when a write can be finished without waiting. If an earlier write has
// failed, the channel is already closed.
func finishable(w *core.Write, failed error) <-chan struct{} {
	if failed != nil {
		return closedChan
	}
	return w.Done()
}

// closedChan is a closed channel, for a case of a select statement that must be ready at once.
var closedChan = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()
