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
	durable    durableWrites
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
func (n *Node) write(ctx context.Context) {
	done := n.writer.done
	defer close(done)
	p := writePipeline{log: n.writer.log, incoming: n.writer.writes}
	for p.incoming != nil || p.next != nil || len(p.inProgress) > 0 {
		if next := p.next; next != nil {
			idle := len(p.inProgress) == 0
			if idle && p.fatalErr == nil && n.needsFreeSpace(next) {
				n.awaitFreeSpace(ctx, next)
			}
			if idle && len(p.incoming) == 0 {
				// This is the only write, so begin and finish it in one call.
				done <- writeResult{next, p.try(next, next.Do)}
				p.next = nil
				n.runCore()
				continue
			}
			mustWaitForEarlier := !idle && (next.Exclusive() || n.needsFreeSpace(next))
			if !mustWaitForEarlier {
				p.beginNext()
			}
		}
		if mustFinish := p.receiveNext(); !mustFinish {
			continue
		}
		done <- p.finishOldest()
		if len(p.inProgress) == 0 && len(p.incoming) == 0 {
			n.runCore()
		} else {
			n.wakeMainLoop()
		}
	}
}

// writePipeline is the state of the goroutine that writes to the log. Each write is received, begun and finished in
// order. Several can be in progress at once, so that they share a sync.
type writePipeline struct {
	log        *storage.Log
	incoming   <-chan *core.Write // nil once the channel is closed
	next       *core.Write        // received, but not begun yet; may be nil
	inProgress []*core.Write      // begun but not finished, oldest first
	fatalErr   error              // of a write after whose failure nothing more may be written
}

// try runs one step of a log write, unless an earlier write has failed fatally. Every failure is fatal, except on a
// single server, which rejects the appends of the failed write and continues.
func (p *writePipeline) try(write *core.Write, step func(*storage.Log) error) error {
	if p.fatalErr != nil {
		return p.fatalErr
	}
	err := step(p.log)
	if !write.MayFail() {
		p.fatalErr = err
	}
	return err
}

// beginNext starts the log write that was received last.
func (p *writePipeline) beginNext() {
	_ = p.try(p.next, p.next.Begin) // Finish returns the error again
	p.inProgress = append(p.inProgress, p.next)
	p.next = nil
}

// finishOldest waits for the oldest log write in progress, and returns its result.
func (p *writePipeline) finishOldest() writeResult {
	oldest := p.inProgress[0]
	p.inProgress = slices.Delete(p.inProgress, 0, 1)
	return writeResult{oldest, p.try(oldest, oldest.Finish)}
}

// receiveNext waits for another log write, and stores it in p.next. It returns true instead if the caller must first
// finish the oldest write in progress, because that write is ready or the pipeline is full.
func (p *writePipeline) receiveNext() (mustFinish bool) {
	if p.next != nil || len(p.inProgress) >= maxWritesInProgress {
		return true
	}
	if len(p.inProgress) == 0 {
		p.next = <-p.incoming
	} else {
		select {
		case p.next = <-p.incoming:
		case <-finishable(p.inProgress[0], p.fatalErr):
			return true
		}
	}
	if p.next == nil { // the channel was closed
		p.incoming = nil
	}
	return false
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
