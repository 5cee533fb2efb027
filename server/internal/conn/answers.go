package conn

import (
	"errors"
	"fmt"
	"net"
	"sync"

	"github.com/zue-log/zue/server/internal/limit"
)

// Answer is the answer to an append. The connection's goroutine does not wait for it, but reads on.
type Answer interface {
	// AppendTo appends the encoded answer. It is called once, from any goroutine, and must not block. After the call, the
	// connection no longer uses the answer's [Slot].
	AppendTo(out []byte) []byte
}

// Slot is the place of an [Answer] in the order of a connection's answers.
type Slot struct {
	conn     *Conn
	answer   Answer
	next     *Slot
	size     int
	complete bool
}

// responseQueue has the answers that follow when their appends are complete. The goroutine that completes the oldest append
// writes its answer, and the complete ones behind it.
type responseQueue struct {
	mu          sync.Mutex
	first, last *Slot
	inFlight    int           // the size of the queue in bytes
	count       int           // of its answers
	owner       string        // pays for the answers to a slow client
	answering   bool          // a goroutine is writing answers of the queue
	slow        bool          // that goroutine is waiting for the client to read
	awaited     bool          // the connection's goroutine is waiting for progress
	progress    chan struct{} // nil until the first wait
	err         error         // the first error of a write; nothing is written after it
	ended       bool          // the connection is closed
}

// fail keeps the first error of a write, and returns it.
func (q *responseQueue) fail(err error) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err == nil {
		q.err = fmt.Errorf("write answers: %v", err) // not wrapped: Stopped would mistake a timeout for that of a read
	}
	return q.err
}

func (q *responseQueue) end() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.ended = true
}

// Beyond its window, a connection reads on while fewer than overlapAppends appends, with less than overlapBytes, are in flight.
// So it checks one large request while the disk writes another.
const (
	overlapAppends = 4
	overlapBytes   = 4 << 20
)

// below reports whether awaitWindow can return. The caller holds q.mu.
func (q *responseQueue) below(window int) bool {
	idle := !q.answering && (q.first == nil || q.err != nil)
	overlaps := window > 0 && q.count < overlapAppends && q.inFlight < overlapBytes
	return idle || !q.slow && (q.inFlight < window || overlaps)
}

// WriteError returns the first error of a write, or nil.
func (c *Conn) WriteError() error {
	c.responses.mu.Lock()
	defer c.responses.mu.Unlock()
	return c.responses.err
}

// Defer gives an answer the next place, until [Slot.Complete]. size is the bytes of its append. alone reports that no other
// append is in flight.
func (c *Conn) Defer(s *Slot, a Answer, size int) (alone bool) {
	_ = c.Flush() // the answers to earlier requests; WriteError has the error
	*s = Slot{conn: c, answer: a, size: size}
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
	q.inFlight += size
	q.count++
	return alone
}

// Complete says that the answer is ready, and writes it if it is the oldest. Any goroutine may call it. It does not wait for
// the client.
func (s *Slot) Complete() {
	c, q := s.conn, &s.conn.responses
	q.mu.Lock()
	s.complete = true
	due := q.first == s && !q.answering // otherwise another goroutine writes it after the answers before it
	q.answering = q.answering || due
	q.mu.Unlock()
	if due {
		c.answerCompleted()
	}
}

// answerCompleted writes all answers before the first incomplete one. The caller has set answering.
func (c *Conn) answerCompleted() {
	b := buffers.Get().(*[]byte)
	for {
		*b = c.encodeCompleted((*b)[:0])
		if len(*b) == 0 {
			break
		}
		n, err := c.tryWrite(*b)
		if err != nil {
			_ = c.responses.fail(err)
		} else if n < len(*b) {
			c.answerSlowClient((*b)[n:])
			return
		}
	}
	if cap(*b) <= maxPooled {
		buffers.Put(b)
	}
}

// encodeCompleted encodes the next answers into out, which is empty. Without any, it clears answering.
func (c *Conn) encodeCompleted(out []byte) []byte {
	q := &c.responses
	q.mu.Lock()
	defer q.mu.Unlock()
	for q.first != nil && q.first.complete && len(out) < limit.FlushBytes {
		s := q.first
		q.first, q.inFlight, q.count = s.next, q.inFlight-s.size, q.count-1
		out = s.answer.AppendTo(out)
	}
	if q.first == nil {
		q.last = nil
	}
	if q.err != nil {
		out = out[:0]
	}
	q.answering = len(out) > 0
	if q.awaited && q.below(c.window()) {
		q.awaited = false
		select {
		case q.progress <- struct{}{}:
		default: // awaitWindow returned early and has not received the last signal
		}
	}
	return out
}

// answerSlowClient starts a goroutine that writes the rest of the answers as fast as the client reads them.
func (c *Conn) answerSlowClient(rest []byte) {
	q, limits := &c.responses, c.server.Limits
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.ended {
		return // Shutdown has closed the connection
	}
	q.slow = true
	// The size always exceeds the allowance, so that the client can be evicted, and with it the request that waits for it.
	memory, size := limits.Requests.Open(q.owner), maxPooled+len(rest)+q.inFlight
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
		q.slow = false
		q.mu.Unlock()
		c.answerCompleted()
	})
}

// window returns the bytes of the appends in flight at which the connection stops reading. A cluster needs more, because the
// network between the nodes adds latency.
func (c *Conn) window() int {
	if c.server.Alone() {
		return 256 << 10
	}
	return 1 << 20
}

// AwaitWindow waits until the connection may read more requests: its appends in flight are below its window or few, and the
// client is reading its answers. It returns the error of a write.
func (c *Conn) AwaitWindow() error {
	c.awaitWindow(c.window())
	return c.WriteError()
}

// AwaitResponses waits until all appends are answered, or a write has failed. Without an error, only the connection's goroutine
// writes to the client then. Requests other than appends call it first, so that they see the earlier appends.
func (c *Conn) AwaitResponses() error {
	c.awaitWindow(0)
	return c.WriteError()
}

// awaitWindow waits until less than window bytes of appends are in flight, or none. It returns early after a write error, and
// when Shutdown closes the connections, which sets one. It reports whether it had to wait.
func (c *Conn) awaitWindow(window int) (waited bool) {
	q := &c.responses
	for ; ; waited = true {
		q.mu.Lock()
		if q.below(window) {
			q.mu.Unlock()
			return waited
		}
		q.awaited = true
		if q.progress == nil {
			q.progress = make(chan struct{}, 1)
		}
		q.mu.Unlock()
		select {
		case <-q.progress:
		case <-c.server.Limits.Aborted.Done():
			_ = q.fail(errors.New("the server has stopped")) // another goroutine may still be writing answers
			return true
		}
	}
}
