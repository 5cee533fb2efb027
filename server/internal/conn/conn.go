package conn

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// A stopping server closes a connection that has sent nothing for drainPause, and every connection after drainTime.
	drainPause = 20 * time.Millisecond
	drainTime  = 2 * time.Second
	// After the last response, a connection reads and discards input for at most lingerTime and lingerBytes. If it were
	// closed with unread input, it would be reset, and the client might lose the response. A stopping server uses
	// lingerStopping, because idle clients do not close their connections.
	lingerTime     = time.Second
	lingerStopping = 100 * time.Millisecond
	lingerBytes    = 1 << 20
)

var errPlain = errcode.New(errcode.TLSRequired, "this server accepts only connections with TLS")

// Conn is the connection of a client. One goroutine at a time reads its requests, and only that goroutine may use the
// fields and call the methods, unless their comments say otherwise.
type Conn struct {
	// Meter accounts for the memory and processor time of the connection's requests.
	Meter *limit.Meter
	// Out buffers the responses that are not written yet. A protocol appends to it, after [Conn.TakeBuffer] and
	// [Conn.AwaitResponses].
	Out []byte
	// Identity is the user or admin key that the client has authenticated as. Only the TLS handshake and the
	// authentication methods change it.
	Identity auth.Identity

	server      *Server
	socket      net.Conn                  // as it was accepted
	stream      net.Conn                  // the socket, or TLS over it
	try         func([]byte) (int, error) // writes without blocking; may be nil
	hangUp      func()                    // HangUp, allocated once
	start       []byte                    // the first bytes, until the protocol has read them
	pooled      *[]byte                   // the buffer from the pool that backs Out; nil while the connection is idle
	largeSlices []uncopied                // large slices to send between the bytes of Out
	stopBy      atomic.Int64              // set by stop: the Unix time, in ns, at which the connection must end
	responses   responseQueue

	external bool // the client has come through the external listener
	extra    bool // accepted beyond the connection limit, in case it is another node or asks for metrics

	// authCtx is nil unless the connection still has to authenticate. It ends when the time for that is up.
	authCtx                 context.Context
	unauthenticatedRequests int // since authCtx was set
	scram                   *scramAuth
}

// newConn wraps an accepted socket. Until the client authenticates, its memory is charged to its network address.
func newConn(s *Server, socket net.Conn) *Conn {
	c := &Conn{
		server: s,
		socket: socket,
		stream: socket,
		try:    transport.TryWriter(socket),
		Meter:  s.Limits.NewMeter(originOf(socket).String()),
	}
	c.hangUp = c.HangUp
	c.Meter.BeforeWait = c.Pause
	c.responses.owner = c.Meter.Owner()
	c.Meter.Client = socket.RemoteAddr()
	c.Meter.Gone = func() bool { return transport.PeerClosed(socket) }
	return c
}

// run finds the protocol of a new connection, and passes the connection to it.
func (c *Conn) run() {
	p, err := c.detectProtocol()
	switch {
	case c.extra && (err != nil || !p.Unlimited):
		// The server is at its connection limit, and this protocol is not exempt from it.
		c.refuseConnection(p)
		c.Close()
	case errors.Is(err, errcode.TLSRequired):
		c.Warn("refused a connection without TLS")
		c.Out = p.Refusal(err)
		c.Linger()
		c.Close()
	case err != nil && !c.Stopped(err): // during a shutdown, Serve still runs, so that it can tell the client
		c.Lost(err)
		c.Close()
	default:
		p.Serve(c)
	}
}

// detectProtocol reads the client's first bytes, runs a TLS handshake if the client starts one, and returns the
// protocol that the client speaks. Even on error it returns the most likely protocol, in which to report the error.
func (c *Conn) detectProtocol() (*Protocol, error) {
	protocols := c.server.Protocols
	// The last protocol is the fallback for connections that no other one recognizes.
	last := &protocols[len(protocols)-1]
	config, required := c.server.Keys.Accepting()
	err := c.readStart()
	if err == nil && config != nil && c.startsTLS() {
		if err = c.handshake(config); err == nil {
			err = c.readStart()
		}
	}
	if err != nil {
		return last, err
	}
	if required && !c.Encrypted() {
		err = errPlain
	} else if c.authCtx != nil && !c.server.Users.AuthRequired() {
		// The server has no users, so lift the limits for unauthenticated connections.
		c.Admit()
	}
	if i := slices.IndexFunc(protocols[:len(protocols)-1], func(p Protocol) bool { return p.Starts(c.start) }); i >= 0 {
		return &protocols[i], err
	}
	return last, err
}

// readStart reads the first four or five bytes, which identify the protocol, into c.start. It sets a read deadline,
// except on a connection beyond the connection limit, which already has one.
func (c *Conn) readStart() error {
	if err := c.peek(1); err != nil {
		return err
	}
	if !c.extra {
		_ = c.SetReadDeadline(time.Now().Add(c.server.Limits.Timeouts.Frame)) // if it fails, so does Read
		defer c.stream.SetReadDeadline(time.Time{})
	}
	if err := c.peek(4); err != nil {
		return err
	}
	// Kafka's requests begin with a big-endian length, and Zue's frames with a little-endian one. If the four bytes
	// can be either kind of length, read the fifth byte, which tells the protocols apart.
	if c.start[0] == 0 || binary.LittleEndian.Uint32(c.start) <= wire.MaxLargeFrame {
		return c.peek(5)
	}
	return nil
}

// peek reads until c.start holds at least the first n bytes of the connection. A later Read returns them again.
func (c *Conn) peek(n int) error {
	for len(c.start) < n {
		c.start = slices.Grow(c.start, n)
		// Ask for at least five bytes, which is what detecting the protocol usually needs.
		read, err := c.receive(c.start[len(c.start):max(n, 5)])
		c.start = c.start[:len(c.start)+read]
		if err != nil && len(c.start) < n {
			return err
		}
	}
	return nil
}

// startsTLS reports whether the client's first bytes begin a TLS handshake.
func (c *Conn) startsTLS() bool {
	// A TLS handshake record begins with 0x16 0x03, a minor version, and a two-byte length.
	if c.start[0] != 0x16 || c.start[1] != 0x03 || c.peek(9) != nil {
		return false
	}
	// If the fourth byte is 0, the bytes could also be the little-endian length of a frame in Zue's protocol. In that
	// case, require a ClientHello header too: the type 1, and a three-byte length that is 4 less than the record's.
	return c.start[3] != 0 || binary.BigEndian.Uint32(c.start[5:]) == 1<<24+uint32(c.start[4])-4
}

// handshake runs the TLS handshake, and authenticates the client by its certificate if that belongs to a user.
func (c *Conn) handshake(config *tls.Config) error {
	throttle := c.server.unauthenticatedConns.throttle(c.authCtx, c.socket)
	secure, err := transport.AcceptTLS(c.socket, c.start, config, throttle)
	if err != nil {
		c.Warn("TLS handshake failed", "err", err)
		return io.EOF // the client has got an alert
	}
	c.stream, c.try, c.start = secure, transport.TryWriter(secure), nil
	if !c.server.Users.AuthRequired() {
		// There are no users to match the certificate against. Note that, so that the client is told to reconnect if
		// users are added later.
		c.Identity.Unchecked = auth.UserCertificate(secure) != nil
		c.Admit()
		return nil
	}
	// A client without a user's certificate may still authenticate with a password.
	if err := c.AuthCertificate(); !errors.Is(err, errcode.Unauthenticated) {
		return err
	}
	return nil
}

// refuseConnection tells the client that there are too many connections, without waiting for it, and closes the socket.
func (c *Conn) refuseConnection(p *Protocol) {
	refusal := p.Refusal(c.RefuseExtra())
	_, tlsRequired := c.server.Keys.Accepting()
	mayRespond := c.Encrypted() || !tlsRequired
	// The send buffer of a new connection is empty, so the write does not block.
	if mayRespond && c.stream.SetWriteDeadline(time.Now().Add(time.Second)) == nil {
		_, _ = c.stream.Write(refusal)
	}
	_ = c.stream.Close()
}

// RefuseExtra counts and logs that the connection exceeds the server's connection limit, and returns the error to send
// to the client.
func (c *Conn) RefuseExtra() error {
	limits := c.server.Limits
	limits.Reached.Connections.Add()
	c.Warn("connection refused: too many connections", "max_connections", limits.Plan.Connections)
	return errcode.New(errcode.Overloaded, "this server has its maximum of %s: retry later",
		units.Count(limits.Plan.Connections, "connection"))
}

// Read implements io.Reader. It first returns c.start, the bytes that were already read to detect the protocol. During
// the server's shutdown, Read fails once the client pauses: see [Conn.Stopped].
func (c *Conn) Read(b []byte) (int, error) {
	if len(c.start) == 0 {
		return c.receive(b)
	}
	n := copy(b, c.start)
	c.start = c.start[n:]
	return n, nil
}

// receive reads from the network. During a graceful shutdown, it fails with a timeout once the client has nothing more
// to send, or drainTime has passed.
func (c *Conn) receive(b []byte) (int, error) {
	for {
		// During a shutdown, set the short read deadline again. The one that Conn.stop has set may have been replaced,
		// or may have passed while requests were being served.
		if stopBy := c.stopBy.Load(); stopBy != 0 {
			if time.Now().UnixNano() > stopBy {
				return 0, os.ErrDeadlineExceeded
			}
			if err := c.stream.SetReadDeadline(time.Now().Add(drainPause)); err != nil {
				return 0, err
			}
		}
		// Until Resume, the memory budget may close the connection if the client stalls while others need its memory.
		c.Meter.Account.AwaitClient(c.hangUp)
		n, err := c.stream.Read(b)
		c.Meter.Account.Resume(n)
		if n > 0 || !c.Stopped(err) {
			return n, err
		}
		// The read has timed out during a shutdown. Try again if responses were still outstanding (awaitWindow waits
		// for them), because the client may then send more requests. Also try again if input has arrived but was not
		// read yet.
		if !c.awaitWindow(0) && !c.HasInput() {
			return 0, err
		}
	}
}

// SetReadDeadline sets the time at which Read fails, unless the server is stopping.
func (c *Conn) SetReadDeadline(t time.Time) error { return c.stream.SetReadDeadline(t) }

// HasInput reports whether the client has sent bytes that Read has not returned.
func (c *Conn) HasInput() bool { return transport.HasInput(c.stream) }

// stop begins a graceful shutdown: Read fails once the requests that have arrived are consumed. Any goroutine may call
// it.
func (c *Conn) stop() {
	now := time.Now()
	c.stopBy.Store(now.Add(drainTime).UnixNano())
	_ = c.socket.SetReadDeadline(now.Add(drainPause))
}

// Stopped reports whether an error of Read means that the server is stopping.
func (c *Conn) Stopped(err error) bool {
	return c.stopBy.Load() != 0 && errors.Is(err, os.ErrDeadlineExceeded)
}

// Limits returns the limits of the server.
func (c *Conn) Limits() *limit.Limits { return c.server.Limits }

// Encrypted reports whether the connection uses TLS.
func (c *Conn) Encrypted() bool { return c.stream != c.socket }

// External reports whether the client has come through the external listener, and so needs the external addresses of
// the nodes. Any goroutine may call it.
func (c *Conn) External() bool { return c.external }

// Extra reports whether this connection was accepted beyond the server's connection limit, in case it comes from
// another node or asks for metrics ([Protocol.Unlimited]). Such a connection starts with a read deadline.
func (c *Conn) Extra() bool { return c.extra }

// LocalAddr returns the address at which the client has reached the server.
func (c *Conn) LocalAddr() net.Addr { return c.socket.LocalAddr() }

// RemoteAddr returns the address of the client.
func (c *Conn) RemoteAddr() net.Addr { return c.socket.RemoteAddr() }

// Origin returns the address range that identifies the client's machine for limits: its IPv4 address, or its IPv6 /64.
// Any goroutine may call it.
func (c *Conn) Origin() netip.Prefix { return originOf(c.socket) }

// Warn logs a warning about the client. Beyond one warning per second for all clients together, it logs at debug level.
func (c *Conn) Warn(message string, attrs ...any) {
	c.server.unauthenticatedConns.warn(message, c.socket, attrs...)
}

// Debug logs a line about the client.
func (c *Conn) Debug(message string, attrs ...any) {
	c.server.Logger.Debug(message, append([]any{"client", c.socket.RemoteAddr().String()}, attrs...)...)
}

// Lost logs the error that has ended the connection, unless the client has closed it.
func (c *Conn) Lost(err error) {
	if err != nil && err != io.EOF && !errors.Is(err, net.ErrClosed) {
		c.Debug("connection lost", "err", err)
	}
}

// Linger prepares a graceful close: it writes the last responses, closes the sending half of the connection, and then
// discards input for a short time. Closing with unread input would reset the connection, and could lose the responses.
func (c *Conn) Linger() {
	half, ok := c.stream.(interface{ CloseWrite() error })
	if c.Flush() != nil || !ok || half.CloseWrite() != nil {
		return
	}
	wait := lingerTime
	if c.stopBy.Load() != 0 {
		wait = lingerStopping
	}
	if c.stream.SetReadDeadline(time.Now().Add(wait)) == nil {
		_, _ = io.Copy(io.Discard, io.LimitReader(c.stream, lingerBytes))
	}
}

// HangUp closes the socket, so that reads and writes fail. Any goroutine may call it.
func (c *Conn) HangUp() { _ = c.socket.Close() }

// Close closes the connection, and releases all that it holds.
func (c *Conn) Close() {
	c.responses.end()
	c.server.unauthenticatedConns.leave(c.socket)
	_ = c.stream.Close()
	c.leave()
}

// CloseAfterPanic must be deferred. It recovers from a panic in the connection's goroutine, logs it, and closes the
// connection. If the panic may have left shared state inconsistent, [limit.Limits.Survive] ends the process instead.
func (c *Conn) CloseAfterPanic() {
	if value := recover(); value != nil {
		c.server.Limits.Survive(value, c.server.Logger, c.socket.RemoteAddr().String())
		_ = c.responses.fail(errors.New("panic in a request")) // appends in flight must not respond out of order
		c.Close()
	}
}

// leave releases the connection's memory and its share of the user's quota, and unregisters it from the server.
func (c *Conn) leave() {
	c.Meter.Close()
	c.ClearIdentity()
	c.server.forget(c)
}

// Detach hands the connection over to the protocol between nodes. The caller must close stream, and must read from
// input, which begins with the bytes that were read to detect the protocol. From then on, the connection has no
// deadline, does not count as a client, and stays open at Shutdown. The limits for unauthenticated connections still
// apply until [Server.Admit].
func (c *Conn) Detach() (stream net.Conn, input io.Reader) {
	c.leave()
	_ = c.stream.SetDeadline(time.Time{}) // if it fails, so does the next read
	return c.stream, io.MultiReader(bytes.NewReader(c.start), c.stream)
}

// Forget removes a connection from the set of unauthenticated ones, after [Conn.Detach]. Any goroutine may call it.
func (c *Conn) Forget() { c.server.unauthenticatedConns.leave(c.socket) }
