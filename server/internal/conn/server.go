// Package conn accepts a server's connections. All protocols share one port, so it detects each connection's protocol
// from its first bytes. A [Conn] provides what all protocols need: TLS, authentication, memory accounting, and
// responses in request order.
package conn

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/oidc"
)

const (
	// acceptPause is the pause after a failed accept. The usual cause is a lack of file descriptors.
	acceptPause = 50 * time.Millisecond
	// maxAcceptWaiting limits how long a stopping server accepts waiting connections.
	maxAcceptWaiting = time.Second
	// extraConnections is the number of connections that a server accepts beyond its limit, in case they come from
	// other nodes or ask for metrics ([Protocol.Unlimited]). They must identify their protocol within extraTime.
	extraConnections = 64
	extraTime        = 2 * time.Second
)

// Protocol is a protocol that clients can speak on the server's port.
type Protocol struct {
	// Name is what the list of clients calls the protocol.
	Name string
	// Starts reports whether a connection speaks the protocol. It gets the first five bytes, or the first four if these
	// are the length of no valid frame.
	Starts func(start []byte) bool
	// Serve takes over a connection, and must close or detach it.
	Serve func(*Conn)
	// Refusal returns the bytes that tell a client why its connection is closed before any request.
	Refusal func(error) []byte
	// Unlimited protocols are served even at the limit of connections, so clients cannot lock out other nodes or the
	// metrics.
	Unlimited bool
}

// Options configure a [Server]. All fields but SSO and Neighborhood are required.
type Options struct {
	// Protocols are tried in order. The last one gets every connection that no other has recognized.
	Protocols []Protocol
	Limits    *limit.Limits
	// Descriptors bounds the connections of all protocols together: the server refuses one whose file descriptor has
	// this number or a higher one. The system always gives out the lowest free number, so the higher ones remain for
	// the rest of the process.
	Descriptors int
	Keys        *auth.Keyring
	Users       *auth.Store
	SSO         *oidc.Provider // nil without single sign-on
	Audit       *audit.Tally
	// Neighborhood limits the addresses of anonymous clients while the cluster has no users, unless it is nil.
	Neighborhood *Neighborhood
	// Alone reports whether the server is the only node of its cluster.
	Alone  func() bool
	Logger *slog.Logger
}

// Listener is a listener whose Accept can be ended without closing it, such as a [net.TCPListener].
type Listener interface {
	net.Listener
	// SetDeadline makes Accept fail at that time.
	SetDeadline(time.Time) error
}

// Server accepts connections. Its methods may be called concurrently.
type Server struct {
	Options
	listeners            []Listener // the second one, if any, is the external listener
	unauthenticatedConns *unauthenticatedConns
	sentBytes            atomic.Uint64
	draining             atomic.Bool // Accept has to end
	accepting            sync.WaitGroup
	failed               chan error // buffered for one error from each listener

	mu      sync.Mutex
	conns   map[*Conn]struct{}
	running sync.WaitGroup // connections, and their goroutines for slow clients
}

// NewServer returns a server for a listener, and optionally an external one. It never closes them. The caller must call
// Start, and then Shutdown.
func NewServer(listeners []Listener, o Options) *Server {
	return &Server{
		Options:              o,
		listeners:            listeners,
		unauthenticatedConns: newUnauthenticatedConns(o.Limits, o.Logger),
		failed:               make(chan error, len(listeners)),
		conns:                map[*Conn]struct{}{},
	}
}

// Start begins to accept connections.
func (s *Server) Start() {
	for _, l := range s.listeners {
		// An earlier server may have used this listener, and set a deadline to interrupt its Accept. Clear it.
		err := l.SetDeadline(time.Time{})
		s.accepting.Go(func() {
			if err == nil {
				err = s.accept(l)
			}
			if err != nil {
				s.failed <- fmt.Errorf("accept on %s: %w", l.Addr(), err)
			}
		})
	}
}

// Failed returns a channel that gets the error of each listener that fails.
func (s *Server) Failed() <-chan error { return s.failed }

// accept accepts connections until StopAccepting, or until the listener is closed.
func (s *Server) accept(l Listener) error {
	for {
		socket, err := l.Accept()
		switch {
		case err == nil:
			s.open(socket, l)
		case s.draining.Load():
			return nil
		case errors.Is(err, net.ErrClosed):
			return err
		default:
			s.Logger.Warn("cannot accept a connection", "listener", l.Addr().String(), "err", err)
			time.Sleep(acceptPause)
		}
	}
}

// StopAccepting ends the accepting of connections. Open connections continue, and new ones wait in the listeners'
// queues.
func (s *Server) StopAccepting() {
	s.draining.Store(true)
	for _, l := range s.listeners {
		// A deadline in the past interrupts Accept without closing the listener.
		if l.SetDeadline(time.Unix(1, 0)) != nil {
			_ = l.Close() // the only other way to end Accept
		}
	}
	s.accepting.Wait()
}

// AcceptWaiting accepts the connections in the listeners' queues, after StopAccepting and before the listeners are
// closed. Closing one would reset them, and their clients could not know whether the server has received their
// requests.
//
// It polls each listener, because Accept fails after its deadline even if connections are waiting. If the listener is
// not a [syscall.Conn], it accepts none.
func (s *Server) AcceptWaiting() {
	end := time.Now().Add(maxAcceptWaiting)
	for _, l := range s.listeners {
		s.acceptWaiting(l, end)
	}
}

// acceptWaiting accepts connections until the listener's backlog is empty, or until end.
func (s *Server) acceptWaiting(l Listener, end time.Time) {
	file, ok := l.(syscall.Conn)
	if !ok {
		return
	}
	raw, err := file.SyscallConn()
	if err != nil || l.SetDeadline(end) != nil {
		return
	}
	for time.Now().Before(end) {
		waiting := 0
		var failed error
		err := raw.Control(func(fd uintptr) {
			waiting, failed = unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
		})
		if err == nil && failed == unix.EINTR {
			continue
		}
		if err != nil || waiting <= 0 {
			return
		}
		socket, err := l.Accept()
		if err != nil {
			s.Logger.Warn("cannot accept a connection that was waiting when the server stopped",
				"listener", l.Addr().String(), "err", err)
			return
		}
		s.open(socket, l)
	}
}

// open registers an accepted connection and starts its goroutine, or refuses it if the server has too many.
func (s *Server) open(socket net.Conn, from Listener) {
	c := newConn(s, socket)
	c.external = len(s.listeners) > 1 && from == s.listeners[1]
	// A few extra connections are accepted beyond the limit, in case they come from other nodes or ask for metrics.
	// They must show their protocol within extraTime.
	excess := s.count() - s.Limits.Plan.Connections
	c.beyondLimit = excess >= 0
	overLimit := excess >= extraConnections || s.usesReservedDescriptor(socket)
	if overLimit || c.beyondLimit && socket.SetReadDeadline(time.Now().Add(extraTime)) != nil {
		c.refuseConnection(s.fallbackProtocol()) // the client's protocol is not known yet
		return
	}
	if tlsConfig, _ := s.Keys.Accepting(); tlsConfig != nil || s.Users.AuthRequired() {
		// The limits for unauthenticated connections apply until the TLS handshake and authentication are done.
		c.Restrict()
	}
	s.mu.Lock()
	s.running.Add(1)
	s.conns[c] = struct{}{}
	s.mu.Unlock()
	go c.run()
}

// protocolFor returns the protocol that recognizes a connection's first bytes. The last protocol takes all the rest.
func (s *Server) protocolFor(firstBytes []byte) *Protocol {
	for i := range len(s.Protocols) - 1 {
		if s.Protocols[i].Starts(firstBytes) {
			return &s.Protocols[i]
		}
	}
	return s.fallbackProtocol()
}

// fallbackProtocol returns the protocol for connections that no other one recognizes.
func (s *Server) fallbackProtocol() *Protocol { return &s.Protocols[len(s.Protocols)-1] }

// usesReservedDescriptor reports whether a socket's file descriptor is in the range that is reserved for the rest of
// the process.
func (s *Server) usesReservedDescriptor(socket net.Conn) (takes bool) {
	control(socket, func(fd int) { takes = fd >= s.Descriptors })
	return takes
}

// control calls do with the file descriptor of a socket, unless it has none, or is closed.
func control(socket net.Conn, do func(fd int)) {
	c, ok := socket.(syscall.Conn)
	if !ok {
		return
	}
	if raw, err := c.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { do(int(fd)) })
	}
}

// forget removes a connection, so that Shutdown neither stops it nor waits for it.
func (s *Server) forget(c *Conn) {
	s.mu.Lock()
	delete(s.conns, c)
	s.mu.Unlock()
	s.running.Done()
}

func (s *Server) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.conns)
}

// Admit marks a connection from another node as authenticated, which cancels its timeout. stream is from [Conn.Detach].
func (s *Server) Admit(stream net.Conn) {
	if secure, ok := stream.(*transport.TLSConn); ok {
		stream = secure.Conn
	}
	if s.Neighborhood != nil && !s.Alone() {
		s.Neighborhood.addNode(stream.RemoteAddr())
	}
	s.unauthenticatedConns.leave(stream)
}

// Stats describe the connections of a server.
type Stats struct {
	Connections, UnauthenticatedConns int
	FailedAuthentications, SentBytes  uint64 // since the start
}

// Stats returns the server's current connection statistics.
func (s *Server) Stats() Stats {
	return Stats{
		Connections:           s.count(),
		UnauthenticatedConns:  s.unauthenticatedConns.len(),
		FailedAuthentications: s.unauthenticatedConns.failedAuthentications.Load(),
		SentBytes:             s.sentBytes.Load(),
	}
}

// Shutdown stops the server gracefully, and must follow StopAccepting. It interrupts long polls and other waits,
// responds to the requests that have arrived, and closes each connection once it has sent nothing for 20 ms, or after 2
// s. Connections from other nodes ([Conn.Detach]) stay open.
//
// When ctx ends first, Shutdown closes the remaining connections at once, and returns an error that wraps that of ctx.
func (s *Server) Shutdown(ctx context.Context) error {
	s.Limits.Stop()
	s.each((*Conn).stop)
	done := make(chan struct{})
	go func() {
		s.running.Wait()
		close(done)
	}()
	select {
	case <-done:
		return nil
	case <-ctx.Done():
	}
	s.HangUp() // before Abort, after which a connection may respond out of order
	s.Limits.Abort()
	<-done
	return fmt.Errorf("server stopped with requests unanswered: %w", ctx.Err())
}

// HangUp closes all client connections at once, but not those from other nodes. It must follow StopAccepting.
func (s *Server) HangUp() { s.each((*Conn).HangUp) }

func (s *Server) each(do func(*Conn)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.conns {
		do(c)
	}
}
