package transport

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime/debug"
	"sync"
	"time"
)

const (
	// chunkBytes is how many bytes are encrypted for one system call.
	chunkBytes = 128 << 10
	// maxUnsent bounds the encrypted bytes that wait for the network. Only a peer that requests TLS key updates without
	// reading the responses reaches it.
	maxUnsent = 2 * chunkBytes
)

// TLSConn is a TLS connection that keeps the fast paths of plain TCP, which a [tls.Conn] does not offer:
//   - Read returns all that has arrived, not just one TLS record, and [HasInput] works;
//   - [WriteBuffers] sends many buffers with one system call, and fails instead of crashing if a mapped file is
//     unreadable;
//   - [TryWriter] works, and writing can continue after a timeout.
//
// After a short write, the next write must begin with the remaining bytes: they may be encrypted already. One goroutine
// may read while another one writes.
type TLSConn struct {
	net.Conn // for addresses and deadlines
	tls      *tls.Conn
	socket   socket
	peeked   []byte // a decrypted byte that HasInput has read ahead, for the next Read

	writing          sync.Mutex
	tryWrite         func([]byte) (int, error) // writes without blocking; nil if that is not supported
	out              *[]byte                   // encrypted bytes that are being sent; nil: none
	sent             int                       // bytes of out that have been sent
	pendingPlaintext int                       // bytes that are encrypted, but were not reported as written
}

// socket is the net.Conn on which a tls.Conn runs. After the handshake, its Write only buffers the encrypted bytes, so
// that TLSConn can decide when to send them and whether to block.
type socket struct {
	net.Conn
	unread      []byte // bytes that were received before TLS took over; Read returns them first
	nonBlocking bool   // Read must not block
	drained     bool   // the last read did not fill its buffer, so the socket was then empty
	handshaking bool
	throttle    *Throttle // limits the CPU use of the handshake and of reads

	mu     sync.Mutex
	unsent *[]byte // the encrypted bytes that Write has buffered; nil: none
}

// chunkBuffers pools the buffers for encryption. A connection holds them only during a write, so idle connections need
// none.
var chunkBuffers = sync.Pool{New: func() any { return new([]byte) }}

// recycle empties a buffer and returns it to chunkBuffers.
func recycle(b *[]byte) {
	*b = (*b)[:0]
	chunkBuffers.Put(b)
}

// Read supplies encrypted bytes to the tls.Conn, starting with those that were received before TLS began. In
// non-blocking mode, it returns a timeout instead of waiting.
func (s *socket) Read(b []byte) (n int, err error) {
	switch {
	case len(s.unread) > 0:
		n = copy(b, s.unread)
		s.unread = s.unread[n:]
		return n, nil
	case s.handshaking:
		return s.handshakeIO(s.Conn.Read, b)
	case s.nonBlocking && (s.drained || !HasInput(s.Conn)):
		return 0, os.ErrDeadlineExceeded // a tls.Conn remains usable after a read timeout
	}
	// Let other connections use the CPU while this one waits for the network.
	held := s.throttle.Release()
	n, err = s.Conn.Read(b)
	if held {
		_ = s.throttle.Acquire() // fails only if throttling has ended
	}
	s.drained = n < len(b)
	return n, err
}

// Write sends encrypted bytes directly during the handshake. Afterwards it buffers them for TLSConn.flush.
func (s *socket) Write(b []byte) (int, error) {
	if s.handshaking {
		return s.handshakeIO(s.Conn.Write, b)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.unsent == nil {
		s.unsent = chunkBuffers.Get().(*[]byte)
	}
	if len(*s.unsent) > maxUnsent {
		return 0, errors.New("the other side does not read the responses to its TLS messages")
	}
	*s.unsent = append(*s.unsent, b...)
	return len(b), nil
}

// handshakeIO calls do, a blocking read or write of the TLS handshake, and releases the CPU throttle in the meantime.
func (s *socket) handshakeIO(do func([]byte) (int, error), b []byte) (n int, err error) {
	s.throttle.Release()
	n, err = do(b)
	if ended := s.throttle.Acquire(); ended != nil {
		return 0, ended
	}
	return n, err
}

// DialTLS runs the client's handshake on a connection, until ctx ends. After an error, the caller closes conn.
func DialTLS(ctx context.Context, conn net.Conn, config *tls.Config) (*TLSConn, error) {
	c := &TLSConn{Conn: conn, socket: socket{Conn: conn}, tryWrite: TryWriter(conn)}
	c.tls = tls.Client(&c.socket, config)
	return c, c.handshake(NewThrottle(ctx))
}

// AcceptTLS runs the server's TLS handshake on conn, and gives up when the throttle's context ends. unread holds the
// bytes that the caller has already read from conn. After an error, the caller closes conn.
//
// The handshake holds the throttle while it computes, but not while it waits for the client. Until the context ends,
// Read is throttled in the same way, because tiny TLS records and key updates are expensive.
func AcceptTLS(conn net.Conn, unread []byte, config *tls.Config, t *Throttle) (*TLSConn, error) {
	c := &TLSConn{Conn: conn, socket: socket{Conn: conn, unread: unread}, tryWrite: TryWriter(conn)}
	c.tls = tls.Server(&c.socket, config)
	return c, c.handshake(t)
}

// handshake runs the TLS handshake. t limits how many unauthenticated connections use the CPU at once.
func (c *TLSConn) handshake(t *Throttle) error {
	c.socket.throttle = t
	c.socket.handshaking = true
	defer t.Release()
	err := t.Acquire()
	if err == nil {
		err = c.tls.HandshakeContext(t.ctx)
	}
	c.socket.handshaking = false
	return err
}

// ConnectionState describes the result of the handshake.
func (c *TLSConn) ConnectionState() tls.ConnectionState { return c.tls.ConnectionState() }

// Read implements net.Conn. Unlike tls.Conn, it returns all data that has arrived and fits in b, not just one TLS
// record.
func (c *TLSConn) Read(b []byte) (n int, err error) {
	// Until the client has authenticated, its CPU use is throttled. After that, Acquire fails and the read proceeds
	// freely.
	if c.socket.throttle.Acquire() == nil {
		defer c.socket.throttle.Release()
	}
	// Begin with the byte that HasInput may have read ahead.
	if n = copy(b, c.peeked); n > 0 {
		c.peeked = c.peeked[:0]
	} else if n, err = c.tls.Read(b); err != nil {
		return n, err
	}
	return n + c.poll(b[n:]), nil
}

// poll reads the bytes that have already arrived, without blocking. If it encounters an error, the next Read returns
// it.
func (c *TLSConn) poll(b []byte) (n int) {
	c.socket.nonBlocking = true
	var err error
	for err == nil && n < len(b) {
		var more int
		more, err = c.tls.Read(b[n:])
		n += more
	}
	c.socket.nonBlocking = false
	return n
}

// HasInput reports whether bytes have arrived on a TCP connection or a [TLSConn]. It does not block, and must not
// overlap with a read.
func HasInput(conn net.Conn) bool {
	c, ok := conn.(*TLSConn)
	if !ok {
		return socketHasInput(conn)
	}
	if len(c.peeked) == 0 {
		// The TLS layer may have buffered data. Try to decrypt one byte, and keep it for the next Read.
		c.peeked = append(c.peeked, 0)
		c.peeked = c.peeked[:c.poll(c.peeked)]
	}
	return len(c.peeked) > 0 || socketHasInput(c.Conn)
}

// Write implements net.Conn.
func (c *TLSConn) Write(b []byte) (int, error) { return c.write(&net.Buffers{b}, c.Conn.Write) }

// WriteBuffers is like [net.Buffers.WriteTo], but also saves system calls on a [TLSConn].
func WriteBuffers(conn net.Conn, buffers *net.Buffers) (int64, error) {
	if c, ok := conn.(*TLSConn); ok {
		n, err := c.write(buffers, c.Conn.Write)
		return int64(n), err
	}
	return buffers.WriteTo(conn)
}

// TryWriter returns a function that writes as many bytes to a connection as possible without blocking. It returns nil
// unless conn is a TCP connection or a [TLSConn] on Unix. Writes to the connection must not overlap.
func TryWriter(conn net.Conn) func(b []byte) (n int, err error) {
	if c, ok := conn.(*TLSConn); ok && c.tryWrite != nil {
		return func(b []byte) (int, error) { return c.write(&net.Buffers{b}, c.tryWrite) }
	}
	return socketTryWriter(conn)
}

// write encrypts buffers chunk by chunk, and writes the result with send. It stops if send makes a short write. It
// removes the plaintext that was completely sent from buffers, and returns its length.
func (c *TLSConn) write(buffers *net.Buffers, send func([]byte) (int, error)) (n int, err error) {
	c.writing.Lock()
	defer c.writing.Unlock()
	for {
		if done, err := c.flush(send); !done {
			return n, err
		}
		// The last encrypted chunk has now been sent, so its plaintext counts as written.
		written := discardFront(buffers, c.pendingPlaintext)
		c.pendingPlaintext -= written
		n += written
		if len(*buffers) == 0 {
			return n, nil
		}
		if c.pendingPlaintext, err = c.encryptChunk(*buffers); err != nil {
			return n, err
		}
	}
}

// discardFront removes up to limit bytes from the front of buffers, and any empty buffers that follow them. It returns
// the number of bytes removed.
func discardFront(buffers *net.Buffers, limit int) (removed int) {
	for len(*buffers) > 0 && (removed < limit || len((*buffers)[0]) == 0) {
		first := &(*buffers)[0]
		n := min(limit-removed, len(*first))
		*first = (*first)[n:]
		removed += n
		if len(*first) == 0 {
			*buffers = (*buffers)[1:]
		}
	}
	return removed
}

// encryptChunk encrypts up to chunkBytes from the front of buffers into the send buffer, and returns the number of
// plaintext bytes.
func (c *TLSConn) encryptChunk(buffers net.Buffers) (int, error) {
	plain := chunkBuffers.Get().(*[]byte)
	defer recycle(plain)
	if err := gather(plain, buffers); err != nil {
		return 0, err
	}
	return c.tls.Write(*plain)
}

// gather copies up to chunkBytes from the front of buffers to *to. The buffers may point into memory-mapped files, so
// it turns a memory fault into an error.
func gather(to *[]byte, buffers net.Buffers) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if fault := recover(); fault != nil {
			err = fmt.Errorf("read a mapped file: %v", fault)
		}
	}()
	for _, b := range buffers {
		*to = append(*to, b[:min(len(b), chunkBytes-len(*to))]...)
	}
	return nil
}

// flush sends the encrypted bytes, and reports whether none are left. The caller holds c.writing.
func (c *TLSConn) flush(send func([]byte) (int, error)) (done bool, err error) {
	for {
		if c.out == nil {
			// Take over the bytes that the TLS layer has produced.
			c.socket.mu.Lock()
			c.out = c.socket.unsent
			c.socket.unsent = nil
			c.sent = 0
			c.socket.mu.Unlock()
		}
		if c.out == nil {
			return true, nil
		}
		n, err := send((*c.out)[c.sent:])
		c.sent += n
		if c.sent < len(*c.out) {
			c.shrinkOut()
			return false, err
		}
		recycle(c.out)
		c.out = nil
	}
}

// shrinkOut moves the unsent bytes to a smaller buffer if they fill less than a quarter of c.out. Otherwise, a peer
// that stops reading would tie up a large pooled buffer.
func (c *TLSConn) shrinkOut() {
	if rest := (*c.out)[c.sent:]; len(rest) < cap(*c.out)/4 {
		rest = bytes.Clone(rest)
		recycle(c.out)
		c.out, c.sent = &rest, 0
	}
}

// CloseWrite tells the other side that no more bytes follow, if it can do so without blocking. Otherwise the other side
// learns it from Close.
func (c *TLSConn) CloseWrite() error {
	if c.tryWrite == nil || !c.writing.TryLock() {
		return nil
	}
	defer c.writing.Unlock()
	if err := c.tls.CloseWrite(); err != nil {
		return err
	}
	_, err := c.flush(c.tryWrite)
	return err
}

// SetWriteDeadline does nothing. When a tls.Conn closes, it sets the write deadline to the current time, which would
// keep its last message, still in the buffer, from being sent.
func (*socket) SetWriteDeadline(time.Time) error { return nil }

// Close implements net.Conn. It does not block.
func (c *TLSConn) Close() error {
	_ = c.CloseWrite() // only a courtesy
	return c.Conn.Close()
}
