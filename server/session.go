package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/limit"
	"github.com/zue-log/zue/storage"
)

const (
	// flushBytes is the size, in bytes, at which a session writes the gathered answers, even if more requests have
	// arrived.
	flushBytes = 64 << 10
	// smallAnswer is the size, in bytes, of the answers that a session may keep for a slow client without paying.
	smallAnswer = 2 << 10
	// maxPooledOut is the capacity of the largest buffer for answers that is used again.
	maxPooledOut = 2 * flushBytes
	// After the last answer, a session reads and discards input for at most lingerTime and lingerBytes. If it closed
	// the connection with unread input, the connection would be reset, and the client might lose the answer. A stopping
	// server uses lingerStopping, because idle clients do not close their connections.
	lingerTime     = time.Second
	lingerStopping = 100 * time.Millisecond
	lingerBytes    = 1 << 20
)

// session answers the requests of one connection, in order. Its goroutine reads requests, passes the records of all
// requests that have arrived to the node in one call, and reads on. The goroutine that completes an append also answers
// it. Other requests wait until all appends before them are answered.
type session struct {
	server *service
	socket net.Conn // as it was accepted
	conn   net.Conn // the socket, or TLS over it
	try    func([]byte) (int, error)
	dec    *wire.Decoder

	guest         context.Context // nil unless the session is a guest; ends when its time is up
	guestRequests int             // since it became a guest
	origin        string          // see originOf
	identity      identity        // changes under mu
	pendingLogin  *pendingLogin

	// The answers to the current requests, and their records. The records point into the decoder's buffer.
	out         []byte
	records     []storage.Record
	partition   uint32 // of records
	maxMessage  int    // see service.maxMessage, for partition
	recordBytes int
	pooled      *buffers // owns out and records; nil while the session is idle

	// memory has the sum of the following bytes: see memory.go.
	memory       *limit.Account
	inputBytes   int    // for the buffer of the decoder
	requestBytes int    // until the current request is answered
	batchBytes   int    // for a decompressed batch
	hangUp       func() // closes the socket

	midFrame   bool          // a part of a frame has arrived, and a read deadline is set
	gotRequest bool          // the client has sent a request
	saidHello  bool          // the client has sent a hello, so it understands refusals
	overLimit  bool          // accepted beyond MaxConnections: only another node or HTTP may stay
	stopBy     atomic.Int64  // set by stop: the Unix time, in ns, at which the session must end
	backup     *backup       // that the client reads, or nil
	turnEnd    time.Duration // since the start of the server: see takeTurn

	mu          sync.Mutex
	first, last *pendingAppend // queue of appends that are not answered yet
	inFlight    int            // the size of the queue in bytes
	answering   bool           // a goroutine is writing answers to appends
	slow        bool           // that goroutine is waiting for the client to read
	awaited     bool           // the session's goroutine is waiting for progress
	progress    chan struct{}  // nil until the first wait
	writeErr    error          // the first error of a write; nothing is written after it
	ended       bool           // the session's goroutine has ended
}

func newSession(s *service, conn net.Conn) *session {
	origin := originOf(conn).String()
	return &session{
		server: s, socket: conn, conn: conn, dec: wire.NewDecoder(conn, wire.MaxLargeFrame), try: transport.TryWriter(conn),
		origin: origin, memory: s.limits.requests.Open(origin), hangUp: func() { _ = conn.Close() },
	}
}

// stop makes run answer the requests that have arrived, and return. It may be called concurrently with run.
func (c *session) stop() {
	now := time.Now()
	c.stopBy.Store(now.Add(drainTime).UnixNano())
	_ = c.socket.SetReadDeadline(now.Add(drainPause))
}

// fill reads more requests. It fails if the client pauses for too long within a frame or, when the server is stopping,
// between frames.
func (c *session) fill() error {
	if err := c.growInput(); err != nil {
		return err
	}
	if midFrame := c.dec.Buffered() > 0; (midFrame || c.midFrame) && !c.overLimit { // an overLimit session has a deadline already
		c.midFrame = midFrame
		var deadline time.Time
		if midFrame {
			deadline = time.Now().Add(c.server.frameTimeout)
		}
		if err := c.conn.SetReadDeadline(deadline); err != nil {
			return err
		}
	}
	for {
		// Read stopBy after setting the deadline above, which may have replaced that of stop. The deadline of stop may
		// also have passed while requests were being answered.
		if stopBy := c.stopBy.Load(); stopBy != 0 {
			now := time.Now()
			if now.UnixNano() > stopBy {
				return os.ErrDeadlineExceeded
			}
			if err := c.conn.SetReadDeadline(now.Add(drainPause)); err != nil {
				return err
			}
		}
		before := c.dec.Buffered()
		c.memory.AwaitClient(c.hangUp)
		err := c.dec.Fill()
		c.memory.Resume(c.dec.Buffered() - before)
		c.settleInput()
		if c.stopBy.Load() == 0 || !errors.Is(err, os.ErrDeadlineExceeded) {
			return err
		}
		// The client may send more requests once it has its answers. On a busy machine, the deadline can pass before
		// requests that arrived in time are read.
		if !c.awaitAnswers() && !transport.HasInput(c.conn) {
			return err
		}
	}
}

// run answers requests until the client disconnects, sends an invalid frame, or stop is called. It passes on connections
// of other nodes and of other protocols.
func (c *session) run() {
	defer c.closeAfterPanic()
	err := c.startTLS()
	if err == nil {
		err = c.serve()
	}
	c.awaitAnswers()
	var hello *peerHello
	switch {
	case errors.As(err, &hello) && c.server.acceptPeer(c):
		c.leaveLimits()
		c.server.forget(c)
		c.server.servePeer(c, hello.frame)
	case c.isHTTP(err):
		c.leaveLimits()
		c.serveHTTP()
		c.server.forget(c)
	case c.isKafka(err):
		newKafkaSession(c).run()
	default:
		c.end(err)
		c.close()
	}
}

// close closes the connection, and ends the session.
func (c *session) close() {
	c.mu.Lock()
	c.ended = true
	c.mu.Unlock()
	c.server.guests.leave(c.socket)
	_ = c.conn.Close()
	c.leaveLimits()
	c.server.forget(c)
}

// leaveLimits returns the session's memory, and its place among the connections of its user.
func (c *session) leaveLimits() {
	c.memory.Close()
	c.logOut()
}

// end sends a last error response if the client needs one, and waits until the client has read its answers.
func (c *session) end(err error) {
	if c.guest != nil && errors.As(err, new(*wire.FrameError)) {
		err = &finalRefusal{errNoLogin} // the frame may be too large only for a guest
	}
	switch {
	case c.overLimit:
		c.server.refuseConnection(c)
	case errors.As(err, new(*wire.FrameError)), errors.As(err, new(*finalRefusal)), errors.Is(err, limit.ErrExhausted):
		c.refuse(fmt.Errorf("%w; closing the connection", err))
		if c.flush() == nil {
			c.linger(lingerTime)
		}
	case errors.Is(err, os.ErrDeadlineExceeded) && c.stopBy.Load() != 0:
		if !c.server.cluster.alone() {
			// If the client is just sending a request, this is the response to it. An idle client gets it, too, and
			// connects to another node.
			c.refuse(&wire.Error{Code: wire.CodeOverloaded, Message: "this node is shutting down: retry on another node"})
			if c.flush() != nil {
				return
			}
		}
		c.linger(lingerStopping)
	case err == io.EOF:
	default:
		c.server.logger.Debug("connection lost", "client", c.conn.RemoteAddr().String(), "err", err)
	}
}

// serve reads and answers requests, and returns the error that ends the session.
func (c *session) serve() error {
	for {
		for {
			if !c.gotRequest && startsKafka(c.dec.Unread()) && len(c.dec.Unread()) >= 5 {
				return errKafka
			}
			f, ok, err := c.dec.Next()
			if err != nil {
				return err
			}
			if !ok {
				break
			}
			if c.overLimit && !c.isPeer(f) {
				return errTooMany
			}
			if err := c.handle(f); err != nil {
				return err
			}
		}
		c.submitRecords(!c.dec.Full() || !transport.HasInput(c.conn))
		if err := c.flush(); err != nil {
			return err
		}
		c.parkBuffers()
		c.releaseInput()
		c.awaitWindow(c.server.window())
		if err := c.writeError(); err != nil {
			return err
		}
		if err := c.fill(); err != nil {
			return err
		}
	}
}

// refuse answers a request that has failed.
func (c *session) refuse(err error) { c.out = c.appendRefusal(c.out, c.server.refusal(err, 0)) }

// appendRefusal appends e to out as a refusal, or as an error response if the client has not sent a hello.
func (c *session) appendRefusal(out []byte, e *wire.Error) []byte {
	if c.saidHello {
		return wire.Refusal(*e).AppendTo(out)
	}
	return e.AppendTo(out)
}

// flush writes the gathered answers.
func (c *session) flush() error {
	if len(c.out) == 0 {
		return nil
	}
	return c.write(nil)
}

// tryWrite writes as many bytes as fit in the send buffer of the connection. It does not block.
func (c *session) tryWrite(b []byte) (int, error) {
	if c.try == nil {
		return 0, nil
	}
	n, err := c.try(b)
	c.server.sentBytes.Add(uint64(n))
	return n, err
}

// setWriteError keeps the first error of a write, and returns it.
func (c *session) setWriteError(err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.writeErr == nil {
		// Not wrapped: end would mistake a write timeout for the read deadline of a stopping server.
		c.writeErr = fmt.Errorf("write answers: %v", err)
	}
	return c.writeErr
}

// writeError returns the first error of a write, or nil.
func (c *session) writeError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.writeErr
}

// errUnread ends a session whose client does not read its answers while the server has no memory for them.
var errUnread = errors.New("the client does not read, and the server has no free memory for its answers")

// write writes the gathered answers and then b, with as few system calls as possible. After an error it is unknown how much
// was written, so later calls write nothing and return the same error.
func (c *session) write(b []byte) error {
	defer func() {
		if c.out = c.out[:0]; cap(c.out) > maxPooledOut {
			c.out = nil // do not keep the buffer of a large answer
		}
	}()
	if err := c.writeError(); err != nil {
		return err
	}
	written := 0
	if len(b) == 0 || len(c.out) > max(c.requestBytes, smallAnswer) {
		var err error
		if written, err = c.tryWrite(c.out); err != nil {
			return c.setWriteError(err)
		}
	}
	if written == len(c.out) && len(b) == 0 {
		return nil
	}
	// The write may block. Answers to small requests are gathered without paying, so they pay now.
	if unpaid := len(c.out) - c.requestBytes; unpaid > smallAnswer && written < len(c.out) {
		if !c.memory.TryTake(int64(unpaid)) {
			c.server.limits.unread.Add()
			return c.setWriteError(errUnread)
		}
		defer c.memory.GiveBack(int64(unpaid))
	}
	if written == len(c.out) {
		c.out, written = c.out[:0], 0
	}
	c.parkBuffers()
	return c.writeBlocking(c.memory, c.out[written:], b)
}

// writeBlocking writes a and then b, and waits for the client to read them. memory has paid for them.
func (c *session) writeBlocking(memory *limit.Account, a, b []byte) error {
	for len(a)+len(b) > 0 {
		// Each chunk has its own deadline, so that only clients that stop reading are disconnected, not slow ones.
		n, m := min(len(a), writeChunk), 0
		if n == len(a) {
			m = min(len(b), writeChunk)
		}
		err := c.conn.SetWriteDeadline(time.Now().Add(c.server.writeTimeout))
		if err == nil {
			memory.AwaitClient(c.hangUp)
			_, err = transport.WriteBuffers(c.conn, &net.Buffers{a[:n], b[:m]})
			memory.Resume(n + m)
			c.server.sentBytes.Add(uint64(n + m))
		}
		if err != nil {
			return c.setWriteError(err)
		}
		a, b = a[n:], b[m:]
	}
	if err := c.conn.SetWriteDeadline(time.Time{}); err != nil {
		return c.setWriteError(err)
	}
	return nil
}

// linger closes the sending half of the connection, and waits up to d for the client to read the answers and close its
// half.
func (c *session) linger(d time.Duration) {
	half, ok := c.conn.(interface{ CloseWrite() error })
	if !ok || half.CloseWrite() != nil {
		return
	}
	if c.conn.SetReadDeadline(time.Now().Add(d)) == nil {
		_, _ = io.Copy(io.Discard, io.LimitReader(c.conn, lingerBytes))
	}
}
