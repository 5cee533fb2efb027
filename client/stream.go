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
	// writeChunk is the maximum size of one write to the socket. Each write restarts the stall timeout, so that a large
	// request on a slow network does not time out.
	writeChunk = 128 << 10
	// drainTimeout is how long the client still receives after sending has failed. The server may have acknowledged
	// requests, and may have sent a reason for closing the connection.
	drainTimeout = time.Second
	// rereadTimeout is the time for one more read after the deadline has passed. It suffices for data that has already
	// arrived.
	rereadTimeout = 100 * time.Millisecond
)

// sendAll runs in its own goroutine, and writes queued frames to the socket until the connection is lost. Frames that
// are queued during one write are combined into the next.
func (c *conn) sendAll(done chan<- struct{}) {
	defer close(done)
	var spare []byte
	for {
		select {
		case <-c.wakeSender:
		case <-c.down:
			return
		}
		for {
			// Swap two buffers, so that new requests go into one while the other is being written.
			c.mu.Lock()
			frames := c.sendBuffer
			c.sendBuffer = spare[:0]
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

// send writes frames to the socket in chunks. After each chunk, it updates the byte counts and the stall timeout.
func (c *conn) send(frames []byte) error {
	for len(frames) > 0 {
		chunk := frames[:min(len(frames), writeChunk)]
		c.mu.Lock()
		c.offeredBytes += uint64(len(chunk)) // before Write, because the response may arrive before Write returns
		c.mu.Unlock()
		n, err := c.conn.Write(chunk)
		c.mu.Lock()
		c.sentBytes += uint64(n)
		if c.err == nil && n > 0 && len(c.outstanding) > 0 {
			c.resetStallTimeout()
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

// receiveAll runs in its own goroutine, and dispatches responses until the connection is lost. It then fails the
// outstanding requests.
func (c *conn) receiveAll(senderDone <-chan struct{}) {
	defer close(c.finished)
	cause := c.receive()
	c.abort(cause)
	<-senderDone // only now is the number of sent bytes final
	c.failOutstanding(cause)
}

// failOutstanding fails the requests that had no response when the connection ended because of cause. An append fails
// with ErrMaybeApplied if the server may have processed it.
func (c *conn) failOutstanding(cause error) {
	// After an unsolicited "overloaded" error, the server processes no more requests, even if they were sent in full.
	overloaded := refusedWith(cause, wire.CodeOverloaded)
	c.mu.Lock()
	outstanding := c.outstanding
	sentBytes := c.sentBytes
	err := c.err
	c.outstanding, c.inFlightBytes, c.sendBuffer = nil, 0, nil
	c.mu.Unlock()
	for _, call := range outstanding {
		outcome := ErrNotApplied
		if sentInFull := call.streamEnd <= sentBytes; sentInFull && !overloaded {
			outcome = ErrMaybeApplied
		}
		c.fail(call, outcome, err)
	}
}

// receive reads responses and passes each to the oldest outstanding request. It returns why the connection ended.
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
		if err := c.handleResponse(q, f); err != nil {
			return err
		}
	}
}

// fill reads more data from the socket into d, subject to the stall timeout.
func (c *conn) fill(d *wire.Decoder) error {
	// Start the timeout only after the callbacks have returned, because the server is not responsible for their time.
	c.mu.Lock()
	if c.err == nil {
		c.resetStallTimeout()
	}
	// A retired connection has been replaced by another, and ends after its last response.
	retired := c.retired && len(c.outstanding) == 0
	c.mu.Unlock()
	if retired {
		return errRetired
	}
	err := d.Fill()
	// If this process was suspended, the read may have timed out although data has arrived.
	if errors.Is(err, os.ErrDeadlineExceeded) && c.extendDeadline() {
		err = d.Fill()
	}
	return err
}

// extendDeadline is called after a read has timed out. It briefly extends the deadline, and reports whether to read
// again. A read past its deadline fails even if data has arrived, which happens when this process was suspended for a
// while, for example by SIGSTOP.
func (c *conn) extendDeadline() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.readDeadline.After(time.Now()) {
		return true // the deadline was extended in the meantime
	}
	if c.err != nil {
		// The connection is already lost, and only its last responses are being read. Allow just one extension.
		if c.drainExtended {
			return false // drainTimeout must end even if the server keeps sending slowly
		}
		c.drainExtended = true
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

// takeOldest dequeues the oldest outstanding request, to which the next response belongs. It returns false if there is
// none, or if that request has not been written completely, so that the server cannot be responding to it.
func (c *conn) takeOldest() (call, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.outstanding) == 0 || c.outstanding[0].streamEnd > c.offeredBytes {
		return call{}, false
	}
	q := c.outstanding[0]
	c.outstanding[0] = call{} // release the waiter's memory
	c.outstanding = c.outstanding[1:]
	c.inFlightBytes -= q.size
	signal(c.capacityFreed)
	return q, true
}

// handleResponse passes the response f to the request q. It returns an error only for a protocol violation, after which
// the connection must be closed.
func (c *conn) handleResponse(q call, f wire.Frame) error {
	refusal, err := f.Refusal()
	if err != nil {
		return c.failWithProtocolError(q, err)
	}
	if refusal != nil {
		outcome := ErrNotApplied
		if refusal.Code.MaybeApplied() {
			outcome = ErrMaybeApplied
		}
		c.fail(q, outcome, refusal)
		return nil
	}
	if f.Type != q.responseType {
		return c.failWithProtocolError(q, fmt.Errorf("expected %s, but got %s", q.responseType, f.Type))
	}
	if err := q.waiter.onResponse(f.Payload); errors.As(err, &refusal) {
		c.fail(q, ErrNotApplied, err) // the payload reports an error for the only partition in the request
	} else if err != nil {
		return c.failWithProtocolError(q, err)
	}
	return nil
}

// failWithProtocolError fails q because its response was invalid, and returns err wrapped in ErrProtocol.
func (c *conn) failWithProtocolError(q call, err error) error {
	err = fmt.Errorf("%w: %w", ErrProtocol, err)
	c.fail(q, ErrMaybeApplied, err)
	return err
}

// fail completes a request with an error. outcome (ErrNotApplied or ErrMaybeApplied) tells the caller of an append
// whether the records may be in the log, and is ignored for other requests.
func (c *conn) fail(q call, outcome, err error) {
	q.waiter.onError(newOpError(q.errorContext, c.address, outcome, err))
}

// setLost marks the connection as lost because of err, unless it is lost already. New requests are rejected, and the
// sender goroutine ends. The receiver goroutine still reads outstanding responses for up to drainTimeout.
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

// abort marks the connection as lost because of err and closes the socket, which stops both goroutines immediately.
func (c *conn) abort(err error) {
	c.setLost(err)
	// An error would change nothing: no more data is expected.
	c.closing.Do(func() { _ = c.conn.Close() })
}

// resetStallTimeout restarts the stall timeout if a response is due, and stops it otherwise. c.mu is held.
func (c *conn) resetStallTimeout() {
	var deadline time.Time
	if len(c.outstanding) > 0 {
		deadline = time.Now().Add(c.opts.StallTimeout)
	}
	c.setDeadline(deadline)
}

// setDeadline sets the deadline for receiving. c.mu is held.
func (c *conn) setDeadline(t time.Time) {
	c.readDeadline = t
	// If this fails, the connection is dead, and the receiver notices it.
	_ = c.conn.SetReadDeadline(t)
}

// receiveError converts an error from reading the socket into the error that is reported to the application.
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
