package client

import (
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/zue-log/zue/net/wire"
)

const (
	// writeChunk limits one write, so that progress is noticed on a slow network.
	writeChunk = 128 << 10
	// drainTimeout is how long the client still receives after sending has failed. The server may have acknowledged
	// requests, and may have sent a reason for closing the connection.
	drainTimeout = time.Second
	// rereadTimeout is the time for one more read after the deadline has passed. It suffices for data that has already
	// arrived.
	rereadTimeout = 100 * time.Millisecond
)

// sendAll is the sender's goroutine. Each write contains all frames that were queued during the last one. It ends when
// the connection is lost.
func (c *conn) sendAll(done chan<- struct{}) {
	defer close(done)
	var spare []byte
	for {
		select {
		case <-c.wake:
		case <-c.down:
			return
		}
		for {
			c.mu.Lock()
			frames := c.out
			c.out = spare[:0]
			c.mu.Unlock()
			spare = frames[:0]
			if cap(spare) > c.opts.MaxInFlightBytes {
				spare = nil
			}
			if len(frames) == 0 {
				break
			}
			if err := c.send(frames); err != nil {
				c.setLost(fmt.Errorf("connection lost while sending: %w", withoutAddress(err)))
				return
			}
		}
	}
}

func (c *conn) send(frames []byte) error {
	for len(frames) > 0 {
		chunk := frames[:min(len(frames), writeChunk)]
		c.mu.Lock()
		c.offered += uint64(len(chunk)) // before Write, because the response may arrive before Write returns
		c.mu.Unlock()
		n, err := c.conn.Write(chunk)
		c.mu.Lock()
		c.sent += uint64(n)
		if c.err == nil && n > 0 && len(c.queue) > 0 {
			c.expectProgress()
		}
		c.mu.Unlock()
		if err == nil && n < len(chunk) {
			err = io.ErrShortWrite
		}
		if err != nil {
			return err
		}
		frames = frames[n:]
	}
	return nil
}

// receiveAll is the receiver's goroutine. It completes calls until the connection is lost, and then fails the remaining
// ones.
func (c *conn) receiveAll(senderDone <-chan struct{}) {
	defer close(c.finished)
	cause := c.receive()
	c.abort(cause)
	// A server that says "overloaded" without a request carries out no more requests, although the sender may just have written some.
	refusal, refused := errors.AsType[*wire.Error](cause)
	ignored := refused && refusal.Code == wire.CodeOverloaded
	// The number of sent bytes is final only after the sender has ended.
	<-senderDone
	c.mu.Lock()
	left, sent, err := c.queue, c.sent, c.err
	c.queue, c.inFlight, c.out = nil, 0, nil
	c.mu.Unlock()
	for _, q := range left {
		// The server ignores a frame that was not sent completely.
		outcome := ErrNotApplied
		if q.end <= sent && !ignored {
			outcome = ErrMaybeApplied
		}
		c.fail(q, outcome, err)
	}
}

// receive completes calls until the connection is lost, and returns the cause.
func (c *conn) receive() error {
	d := wire.NewDecoder(c.conn, wire.MaxLargeFrame)
	for {
		f, ok, err := d.Next()
		if err != nil {
			return fmt.Errorf("%w: %w", ErrProtocol, err)
		}
		if !ok {
			if err := c.fill(d); err != nil {
				return receiveError(err)
			}
			continue
		}
		q, ok := c.takeOldest()
		if !ok {
			return unexpected(f)
		}
		if err := c.answer(q, f); err != nil {
			return err
		}
	}
}

// fill waits until data has arrived.
func (c *conn) fill(d *wire.Decoder) error {
	// Start the timeout only after the callbacks have returned, because the server is not responsible for their time.
	c.mu.Lock()
	if c.err == nil {
		c.expectProgress()
	}
	retired := c.retired && len(c.queue) == 0
	c.mu.Unlock()
	if retired {
		return errRetired
	}
	err := d.Fill()
	if errors.Is(err, os.ErrDeadlineExceeded) && c.rereadOnce() {
		err = d.Fill()
	}
	return err
}

// rereadOnce extends the deadline for one more read, because a read after the deadline does not return data that has
// already arrived. This happens if the process was stopped for a while, for example by SIGSTOP.
func (c *conn) rereadOnce() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.deadline.After(time.Now()) {
		return true // the deadline was extended in the meantime
	}
	if c.err != nil {
		if c.reread {
			return false // drainTimeout must end even if the server keeps sending slowly
		}
		c.reread = true
	}
	c.setDeadline(time.Now().Add(rereadTimeout))
	return true
}

// unexpected returns the error for a response without a request.
func unexpected(f wire.Frame) error {
	// A server may send an error without a request before it closes the connection.
	if refusal, err := f.Refusal(); refusal != nil && err == nil {
		return fmt.Errorf("the server closed the connection: %w", refusal)
	}
	return fmt.Errorf("%w: %s without a request", ErrProtocol, f.Type)
}

// takeOldest removes the oldest call from the queue, and makes room for others. It returns false if there is no call
// whose request the server can have received completely.
func (c *conn) takeOldest() (call, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.queue) == 0 || c.queue[0].end > c.offered {
		return call{}, false
	}
	q := c.queue[0]
	c.queue[0] = call{} // release the waiter's memory
	c.queue = c.queue[1:]
	c.inFlight -= q.size
	signal(c.space)
	return q, true
}

// answer completes a call with its response. If it returns an error, the following data cannot be trusted.
func (c *conn) answer(q call, f wire.Frame) error {
	refusal, err := f.Refusal()
	if err != nil {
		return c.distrust(q, err)
	}
	if refusal != nil {
		outcome := ErrNotApplied
		if refusal.Code.MaybeApplied() {
			outcome = ErrMaybeApplied
		}
		c.fail(q, outcome, refusal)
		return nil
	}
	if f.Type != q.want {
		return c.distrust(q, fmt.Errorf("expected %s, but got %s", q.want, f.Type))
	}
	if err := q.waiter.answered(f.Payload); errors.As(err, &refusal) {
		c.fail(q, ErrNotApplied, err) // of the only partition in the request
	} else if err != nil {
		return c.distrust(q, err)
	}
	return nil
}

func (c *conn) distrust(q call, err error) error {
	err = fmt.Errorf("%w: %w", ErrProtocol, err)
	c.fail(q, ErrMaybeApplied, err)
	return err
}

// fail completes a call with an error. outcome is used for appends only.
func (c *conn) fail(q call, outcome, err error) {
	q.waiter.failed(newOpError(q.subject, c.address, outcome, err))
}

// setLost sets why the connection is lost, unless it is lost already. New requests are rejected, and the sender ends.
// The receiver continues for up to drainTimeout.
func (c *conn) setLost(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil {
		return
	}
	c.err = err
	close(c.down)
	c.setDeadline(time.Now().Add(drainTimeout))
}

// abort is like setLost, but also closes the connection, which ends the sender and the receiver at once.
func (c *conn) abort(err error) {
	c.setLost(err)
	// An error would change nothing: no more data is expected.
	c.closing.Do(func() { _ = c.conn.Close() })
}

// expectProgress restarts the stall timeout if a response is due, and stops it otherwise. c.mu is held.
func (c *conn) expectProgress() {
	var deadline time.Time
	if len(c.queue) > 0 {
		deadline = time.Now().Add(c.opts.StallTimeout)
	}
	c.setDeadline(deadline)
}

// setDeadline sets the deadline for receiving. c.mu is held.
func (c *conn) setDeadline(t time.Time) {
	c.deadline = t
	// If this fails, the connection is dead, and the receiver notices it.
	_ = c.conn.SetReadDeadline(t)
}

func receiveError(err error) error {
	switch {
	case errors.Is(err, errRetired):
		return err
	case errors.Is(err, os.ErrDeadlineExceeded):
		return ErrStalled
	case errors.Is(err, io.EOF):
		return fmt.Errorf("the server closed the connection: %w", err)
	case errors.Is(err, io.ErrUnexpectedEOF):
		return fmt.Errorf("the server closed the connection in the middle of a response: %w", err)
	}
	return fmt.Errorf("connection lost while receiving: %w", withoutAddress(err))
}
