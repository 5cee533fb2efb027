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
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/slow"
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

var errTLSRequired = errcode.New(errcode.TLSRequired, "this server accepts only connections with TLS")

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

	server           *Server
	socket           net.Conn                  // as it was accepted
	stream           net.Conn                  // the socket, or TLS over it
	writeNonblocking func([]byte) (int, error) // writes without blocking; may be nil
	hangUp           func()                    // HangUp, allocated once
	firstBytes       []byte                    // the first bytes, until the protocol has read them
	pooled           *[]byte                   // the pooled buffer that backs Out; nil while the connection is idle
	largeSlices      []uncopied                // large slices to send between the bytes of Out
	stopDeadline     atomic.Int64              // set by stop: the Unix time, in ns, at which the connection must end
	responses        responseQueue
	info             clientInfo

	external    bool // the client has come through the external listener
	beyondLimit bool // accepted beyond the connection limit, in case it is another node or asks for metrics

	// authCtx is nil unless the connection still has to authenticate. It ends when the time for that is up.
	authCtx                 context.Context
	unauthenticatedRequests int // since authCtx was set
	scram                   *scramAuth
	expiry                  *time.Timer // closes the connection after Identity.Expires; may be nil
}

// newConn wraps an accepted socket. Until the client authenticates, its memory is charged to its network address.
func newConn(s *Server, socket net.Conn) *Conn {
	c := &Conn{
		server:           s,
		socket:           socket,
		stream:           socket,
		writeNonblocking: transport.TryWriter(socket),
		Meter:            s.Limits.NewMeter(clientNetworkOf(socket).String()),
	}
	c.hangUp = c.HangUp
	c.info.described.Connected = time.Now()
	c.Meter.BeforeWait = c.Pause
	c.responses.quotaOwner = c.Meter.Owner()
	c.Meter.Client = socket.RemoteAddr()
	c.Meter.Timer.SetSender(s.Limits.Slow, (*Sender)(c))
	c.Meter.Gone = func() bool { return transport.PeerClosed(socket) }
	return c
}

// run finds the protocol of a new connection, and passes the connection to it.
func (c *Conn) run() {
	if neighborhood := c.server.Neighborhood; neighborhood != nil && !c.server.Users.AuthRequired() {
		c.Identity.Public = !neighborhood.contains(c.RemoteAddr())
	}
	p, err := c.detectProtocol()
	switch {
	case c.beyondLimit && (err != nil || !p.Unlimited):
		// The server is at its connection limit, and this protocol is not exempt from it.
		c.refuseConnection(p)
		c.Close()
	case errors.Is(err, errcode.TLSRequired):
		c.Warn("refused a connection without TLS")
		c.Out = p.Refusal(err)
		c.Linger()
		c.Close()
	case err != nil && !c.Stopped(err): // during a shutdown, Serve still runs, so that it can tell the client
		c.LogDisconnect(err)
		c.Close()
	default:
		c.info.update(func(d *api.Client) { d.Protocol = p.Name })
		p.Serve(c)
	}
}

// detectProtocol reads the client's first bytes, runs a TLS handshake if the client starts one, and returns the
// protocol that the client speaks. Even on error it returns the most likely protocol, in which to report the error.
func (c *Conn) detectProtocol() (*Protocol, error) {
	config, tlsRequired := c.server.Keys.Accepting()
	err := c.readFirstBytes()
	if err == nil && config != nil && c.startsTLS() {
		if err = c.handshake(config); err == nil {
			err = c.readFirstBytes()
		}
	}
	if err != nil {
		return c.server.fallbackProtocol(), err
	}
	if tlsRequired && !c.Encrypted() {
		err = errTLSRequired
	} else if c.Unauthenticated() && !c.server.Users.AuthRequired() {
		// The server has no users, so lift the limits for unauthenticated connections.
		c.Admit()
	}
	return c.server.protocolFor(c.firstBytes), err
}

// readFirstBytes reads the first four or five bytes, which identify the protocol, into c.firstBytes. It sets a read
// deadline, except on a connection beyond the connection limit, which already has one.
func (c *Conn) readFirstBytes() error {
	if err := c.peek(1); err != nil {
		return err
	}
	if !c.beyondLimit {
		_ = c.SetReadDeadline(time.Now().Add(c.server.Limits.Timeouts.Frame)) // if it fails, so does Read
		defer c.stream.SetReadDeadline(time.Time{})
	}
	if err := c.peek(4); err != nil {
		return err
	}
	// Kafka's requests begin with a big-endian length, and Zue's frames with a little-endian one. After a length, it
	// takes the fifth byte to tell the protocols apart.
	mayBeKafkaLength := c.firstBytes[0] == 0
	mayBeZueLength := binary.LittleEndian.Uint32(c.firstBytes) <= wire.MaxLargeFrame
	if mayBeKafkaLength || mayBeZueLength {
		return c.peek(5)
	}
	return nil
}

// peek reads until c.firstBytes holds at least the first n bytes of the connection. A later Read returns them again.
func (c *Conn) peek(n int) error {
	for len(c.firstBytes) < n {
		c.firstBytes = slices.Grow(c.firstBytes, n)
		// Ask for at least five bytes, which is what detecting the protocol usually needs.
		read, err := c.receive(c.firstBytes[len(c.firstBytes):max(n, 5)])
		c.firstBytes = c.firstBytes[:len(c.firstBytes)+read]
		if err != nil && len(c.firstBytes) < n {
			return err
		}
	}
	return nil
}

// startsTLS reports whether the client's first bytes begin a TLS handshake.
func (c *Conn) startsTLS() bool {
	// A TLS connection begins with two headers, of nine bytes together:
	//   record:  type (1 byte), major and minor version (2), length (2)
	//   message: type (1), length (3)
	const handshakeRecord, majorVersion, clientHello = 0x16, 3, 1
	if c.firstBytes[0] != handshakeRecord || c.firstBytes[1] != majorVersion || c.peek(9) != nil {
		return false
	}
	recordLength := uint32(binary.BigEndian.Uint16(c.firstBytes[3:]))
	if recordLength > 0xff {
		return true
	}
	// The header of a short record could also begin a frame of Zue's protocol, so check the message header too.
	messageLength := recordLength - 4
	return binary.BigEndian.Uint32(c.firstBytes[5:]) == clientHello<<24+messageLength
}

// handshake runs the TLS handshake, and authenticates the client by its certificate if that belongs to a user.
func (c *Conn) handshake(config *tls.Config) error {
	throttle := c.server.unauthenticatedConns.throttle(c.authCtx, c.socket)
	secure, err := transport.AcceptTLS(c.socket, c.firstBytes, config, throttle)
	if err != nil {
		c.Warn("TLS handshake failed", "err", err)
		return io.EOF // the client has got an alert
	}
	c.stream = secure
	c.writeNonblocking = transport.TryWriter(secure)
	c.firstBytes = nil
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
	refusal := p.Refusal(c.RefuseBeyondLimit())
	_, tlsRequired := c.server.Keys.Accepting()
	mayRespond := c.Encrypted() || !tlsRequired
	// The send buffer of a new connection is empty, so the write does not block.
	if mayRespond && c.stream.SetWriteDeadline(time.Now().Add(time.Second)) == nil {
		_, _ = c.stream.Write(refusal)
	}
	_ = c.stream.Close()
}

// RefuseBeyondLimit counts and logs that the connection exceeds the server's connection limit, and returns the error to
// send to the client.
func (c *Conn) RefuseBeyondLimit() error {
	limits := c.server.Limits
	limits.Reached.Connections.Add()
	c.Warn("connection refused: too many connections", "max_connections", limits.Plan.Connections)
	return errcode.New(errcode.Overloaded, "this server has its maximum of %s: retry later",
		units.Count(limits.Plan.Connections, "connection"))
}

// Read implements io.Reader. It first returns c.firstBytes, the bytes that were already read to detect the protocol.
// During the server's shutdown, Read fails once the client pauses: see [Conn.Stopped].
func (c *Conn) Read(b []byte) (int, error) {
	if len(c.firstBytes) == 0 {
		return c.receive(b)
	}
	n := copy(b, c.firstBytes)
	c.firstBytes = c.firstBytes[n:]
	return n, nil
}

// receive reads from the network. During a graceful shutdown, it fails with a timeout once the client has nothing more
// to send, or drainTime has passed.
func (c *Conn) receive(b []byte) (int, error) {
	for {
		// During a shutdown, set the short read deadline again. The one that Conn.stop has set may have been replaced,
		// or may have passed while requests were being served.
		if stopBy := c.stopDeadline.Load(); stopBy != 0 {
			if time.Now().UnixNano() > stopBy {
				return 0, os.ErrDeadlineExceeded
			}
			if err := c.stream.SetReadDeadline(time.Now().Add(drainPause)); err != nil {
				return 0, err
			}
		}
		// Until Resume, the memory budget may close the connection if the client stalls while others need its memory.
		c.Meter.Account.AwaitClient(c.hangUp)
		wait := c.Meter.Timer.Begin(slow.Client)
		n, err := c.stream.Read(b)
		wait.End()
		c.Meter.Account.Resume(n)
		c.info.bytesIn.Add(int64(n))
		if n > 0 || !c.Stopped(err) {
			return n, err
		}
		// The read has timed out during a shutdown. Give up only if the client is idle: one that was waiting for
		// responses may send more requests when it gets them.
		hadPendingResponses := c.awaitWindow(noAppendsInFlight)
		if !hadPendingResponses && !c.HasInput() {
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
	c.stopDeadline.Store(now.Add(drainTime).UnixNano())
	_ = c.socket.SetReadDeadline(now.Add(drainPause))
}

// Stopped reports whether an error of Read means that the server is stopping.
func (c *Conn) Stopped(err error) bool {
	return c.stopDeadline.Load() != 0 && errors.Is(err, os.ErrDeadlineExceeded)
}

// Limits returns the limits of the server.
func (c *Conn) Limits() *limit.Limits { return c.server.Limits }

// Encrypted reports whether the connection uses TLS.
func (c *Conn) Encrypted() bool { return c.stream != c.socket }

// External reports whether the client has come through the external listener, and so needs the external addresses of
// the nodes. Any goroutine may call it.
func (c *Conn) External() bool { return c.external }

// BeyondLimit reports whether this connection was accepted beyond the server's connection limit, in case it comes from
// another node or asks for metrics ([Protocol.Unlimited]). Such a connection starts with a read deadline.
func (c *Conn) BeyondLimit() bool { return c.beyondLimit }

// LocalAddr returns the address at which the client has reached the server.
func (c *Conn) LocalAddr() net.Addr { return c.socket.LocalAddr() }

// RemoteAddr returns the address of the client.
func (c *Conn) RemoteAddr() net.Addr { return c.socket.RemoteAddr() }

// ClientNetwork returns the address range that identifies the client's machine for limits: its IPv4 address, or its
// IPv6 /64. Any goroutine may call it.
func (c *Conn) ClientNetwork() netip.Prefix { return clientNetworkOf(c.socket) }

// Warn logs a warning about the client. Beyond one warning per second for all clients together, it logs at debug level.
func (c *Conn) Warn(message string, attrs ...any) {
	c.server.unauthenticatedConns.warn(message, c.socket, attrs...)
}

// Debug logs a line about the client.
func (c *Conn) Debug(message string, attrs ...any) {
	c.server.Logger.Debug(message, append([]any{"client", c.socket.RemoteAddr().String()}, attrs...)...)
}

// LogDisconnect logs the error that has ended the connection, unless the client has closed it.
func (c *Conn) LogDisconnect(err error) {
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
	if c.stopDeadline.Load() != 0 {
		wait = lingerStopping
	}
	if c.stream.SetReadDeadline(time.Now().Add(wait)) == nil {
		_, _ = io.Copy(io.Discard, io.LimitReader(c.stream, lingerBytes))
	}
}

// HangUp closes the socket, so that reads and writes fail. Any goroutine may call it.
func (c *Conn) HangUp() {
	c.Meter.HungUp.Store(true)
	_ = c.socket.Close()
}

// Close closes the connection, and releases all that it holds.
func (c *Conn) Close() {
	c.responses.end()
	c.server.unauthenticatedConns.leave(c.socket)
	_ = c.stream.Close()
	c.unregister()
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

// unregister releases the connection's memory and its share of the user's quota, and unregisters it from the server.
func (c *Conn) unregister() {
	c.Meter.Close()
	c.ClearIdentity()
	c.server.forget(c)
}

// Detach hands the connection over to the protocol between nodes. The caller must close stream, and must read from
// input, which begins with the bytes that were read to detect the protocol. From then on, the connection has no
// deadline, does not count as a client, and stays open at Shutdown. The limits for unauthenticated connections still
// apply until [Server.Admit].
func (c *Conn) Detach() (stream net.Conn, input io.Reader) {
	c.unregister()
	_ = c.stream.SetDeadline(time.Time{}) // if it fails, so does the next read
	return c.stream, io.MultiReader(bytes.NewReader(c.firstBytes), c.stream)
}

// ForgetUnauthenticated removes a connection from the set of unauthenticated ones, after [Conn.Detach]. Any goroutine
// may call it.
func (c *Conn) ForgetUnauthenticated() { c.server.unauthenticatedConns.leave(c.socket) }
