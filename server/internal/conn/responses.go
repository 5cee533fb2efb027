package conn

import (
	"errors"
	"fmt"
	"net"
	"sync"

	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/slow"
)

// Response is the deferred response to an append. The connection keeps reading requests while the append is in flight.
type Response interface {
	// AppendTo appends the encoded response. It is called once, from any goroutine, and must not block. After the call,
	// the connection no longer uses the response's [Slot].
	AppendTo(out []byte) []byte
}

// Slot is the position of a deferred [Response] in a connection's queue, which keeps responses in request order.
type Slot struct {
	conn     *Conn
	response Response
	next     *Slot
	size     int
	complete bool
	timing   slotTiming
}

// responseQueue holds the responses to a connection's in-flight appends, in request order. The goroutine that completes
// the oldest append writes its response, and any completed responses directly behind it.
type responseQueue struct {
	mu            sync.Mutex
	first, last   *Slot
	inFlightBytes int           // total bytes of the queued appends
	count         int           // number of queued responses
	quotaOwner    string        // the user or address that is charged for a slow client's unread responses
	writing       bool          // a goroutine is writing responses of the queue
	clientIsSlow  bool          // that goroutine is waiting for the client to read
	awaited       bool          // the connection's goroutine is waiting for progress
	progress      chan struct{} // nil until the first wait
	err           error         // the first error of a write; nothing is written after it
	ended         bool          // the connection is closed
}

// fail records a write error, unless there already is one, and returns the recorded error.
func (q *responseQueue) fail(err error) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err == nil {
		// Use %v, not %w. Conn.Stopped would mistake a wrapped write timeout for the read timeout of a shutdown.
		q.err = fmt.Errorf("write responses: %v", err)
	}
	return q.err
}

// end marks the connection as closed, so that no further goroutine is started to write responses.
func (q *responseQueue) end() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.ended = true
}

// A connection that has exceeded its usual limit of bytes in flight still reads requests while fewer than
// overlapAppends appends, with less than overlapBytes in total, are in flight. This lets it validate one large request
// while the disk writes another.
const (
	overlapAppends = 4
	overlapBytes   = 4 << 20
)

// noAppendsInFlight is the limit of bytes in flight that makes a connection wait until all its appends have responses.
const noAppendsInFlight = 0

// belowWindow reports whether the connection may continue with its next request, given a limit of windowBytes for its
// appends in flight. The caller holds q.mu.
func (q *responseQueue) belowWindow(windowBytes int) bool {
	nothingToWrite := q.first == nil || q.err != nil
	switch {
	case nothingToWrite && !q.writing:
		return true
	case q.clientIsSlow: // the client must first read the responses that are ready
		return false
	case q.inFlightBytes < windowBytes:
		return true
	}
	// A few large appends may exceed the limit, so that one can be validated while the disk writes another.
	return windowBytes != noAppendsInFlight && q.count < overlapAppends && q.inFlightBytes < overlapBytes
}

// WriteError returns the first error of a write, or nil.
func (c *Conn) WriteError() error {
	c.responses.mu.Lock()
	defer c.responses.mu.Unlock()
	return c.responses.err
}

// Defer queues the response to an append behind all earlier responses. It is sent after [Slot.Complete] is called on s.
// size is the size of the append in bytes. Defer returns true if the connection has no other append in flight.
func (c *Conn) Defer(s *Slot, a Response, size int) (alone bool) {
	_ = c.Flush() // the responses to earlier requests; WriteError has the error
	*s = Slot{conn: c, response: a, size: size}
	q := &c.responses
	q.mu.Lock()
	defer q.mu.Unlock()
	alone = q.first == nil
	if alone {
		q.first = s
	} else {
		q.last.next = s
	}
	q.last = s
	q.inFlightBytes += size
	q.count++
	return alone
}

// Complete marks the response as ready, and writes it if all earlier ones have been written. Any goroutine may call it.
// It does not wait for the client.
func (s *Slot) Complete() {
	c := s.conn
	q := &c.responses
	now := c.server.Limits.Slow.Now()
	q.mu.Lock()
	s.complete = true
	s.timing.completedAt = now
	becomesWriter := q.first == s && !q.writing // otherwise another goroutine writes it after the earlier responses
	if becomesWriter {
		q.writing = true
	}
	q.mu.Unlock()
	if becomesWriter {
		c.writeCompleted(now)
	}
}

// writeCompleted writes the queued responses up to the first incomplete one. The caller has set c.responses.writing.
func (c *Conn) writeCompleted(now slow.Instant) {
	b := buffers.Get().(*[]byte)
	for {
		*b = c.encodeCompleted((*b)[:0], now)
		if len(*b) == 0 {
			break
		}
		n, err := c.tryWrite(*b)
		if err != nil {
			_ = c.responses.fail(err)
		} else if n < len(*b) {
			// The socket's buffer is full. Another goroutine takes over, and keeps b.
			c.writeToSlowClient((*b)[n:])
			return
		}
	}
	if cap(*b) <= maxPooled {
		buffers.Put(b)
	}
}

// encodeCompleted dequeues completed responses, and encodes them into the empty buffer out. If there are none, it
// clears c.responses.writing, so that another goroutine can become the writer.
func (c *Conn) encodeCompleted(out []byte, now slow.Instant) []byte {
	q := &c.responses
	q.mu.Lock()
	defer q.mu.Unlock()
	for q.first != nil && q.first.complete && len(out) < limit.FlushBytes {
		s := q.first
		q.first = s.next
		q.inFlightBytes -= s.size
		q.count--
		s.timing.finish(now)
		out = s.response.AppendTo(out)
	}
	if q.first == nil {
		q.last = nil
	}
	if q.err != nil {
		// After a write error, responses are discarded.
		out = out[:0]
	}
	q.writing = len(out) > 0
	// Wake the connection's goroutine if it is waiting for fewer appends to be in flight.
	if q.awaited && q.belowWindow(c.maxInFlightBytes()) {
		q.awaited = false
		select {
		case q.progress <- struct{}{}:
		default: // awaitWindow returned early and has not received the last signal
		}
	}
	return out
}

// writeToSlowClient starts a goroutine that writes rest, the bytes that did not fit into the socket's buffer, as fast
// as the client reads them. It closes the connection if there is no memory to keep them.
func (c *Conn) writeToSlowClient(rest []byte) {
	q := &c.responses
	limits := c.server.Limits
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.ended {
		return // Shutdown has closed the connection
	}
	q.clientIsSlow = true
	// Charge the unsent bytes and the queued appends to the server's memory budget, so that a stalled client is
	// disconnected when others need the memory. A charge of up to limit.Allowance would be exempt from that, so
	// maxPooled is added as padding.
	memory := limits.Requests.Open(q.quotaOwner)
	size := maxPooled + len(rest) + q.inFlightBytes
	c.server.running.Go(func() {
		if memory.TryTake(int64(size)) {
			_ = c.writeBlocking(memory, net.Buffers{rest}) // WriteError has the error
		} else {
			limits.Reached.Unread.Add()
			_ = q.fail(errUnread)
			c.HangUp()
		}
		memory.Close()
		q.mu.Lock()
		q.clientIsSlow = false
		q.mu.Unlock()
		c.writeCompleted(limits.Slow.Now())
	})
}

// maxInFlightBytes returns the bytes of the appends in flight at which the connection stops reading. A cluster needs
// more, because the network between the nodes adds latency.
func (c *Conn) maxInFlightBytes() int {
	if c.server.Alone() {
		return 256 << 10
	}
	return 1 << 20
}

// AwaitWindow applies backpressure: it blocks until few enough appends are in flight, and the client is reading its
// responses, so that the connection may read more requests. It returns the connection's write error, if any.
func (c *Conn) AwaitWindow() error {
	c.awaitWindow(c.maxInFlightBytes())
	return c.WriteError()
}

// AwaitResponses waits until the responses to all appends are written, or a write has failed. If it returns nil, no
// other goroutine is writing to the client. Requests other than appends call it first, so that they see the earlier
// appends.
func (c *Conn) AwaitResponses() error {
	c.awaitWindow(noAppendsInFlight)
	return c.WriteError()
}

// awaitWindow blocks until the connection's appends in flight are below windowBytes, and reports whether it had to
// wait. It returns early after a write error or a forced shutdown.
func (c *Conn) awaitWindow(windowBytes int) (waited bool) {
	q := &c.responses
	for ; ; waited = true {
		q.mu.Lock()
		if q.belowWindow(windowBytes) {
			q.mu.Unlock()
			return waited
		}
		q.awaited = true
		if q.progress == nil {
			q.progress = make(chan struct{}, 1)
		}
		q.mu.Unlock()
		wait := c.Meter.Timer.Begin(slow.Queue)
		select {
		case <-q.progress:
			wait.End()
		case <-c.server.Limits.Aborted.Done():
			_ = q.fail(errors.New("the server has stopped")) // another goroutine may still be writing responses
			return true
		}
	}
}
