package server

import (
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
)

// Other nodes connect to the same port as clients. If the first frame of a connection is a peer hello, the session
// passes the connection to the transport. From then on, the connection does not count as a client, and stays open until
// the transport closes it.

const (
	// extraConnections is the number of connections that a node accepts beyond MaxConnections. Only other nodes and
	// HTTP may keep them, so clients cannot lock out other nodes or the metrics.
	extraConnections = 64
	// helloTimeout is how long such a connection may take to send a peer hello.
	helloTimeout = 2 * time.Second
	// maxPeers limits the connections from other nodes. Each node has two; connections that fail the handshake count,
	// too.
	maxPeers = 256
)

// peerHello is the error that ends a session whose connection comes from another node.
type peerHello struct{ frame wire.Frame }

// Error implements error.
func (*peerHello) Error() string { return "the connection comes from another node" }

// errTooMany ends a session that was accepted beyond MaxConnections and does not come from another node.
var errTooMany = errors.New("too many connections")

// isPeer reports whether f shows that the connection comes from another node.
func (c *session) isPeer(f wire.Frame) bool {
	return f.Type == wire.TypePeerHello && !c.gotRequest
}

// refusePeer refuses a peer hello that is not the first frame.
func (c *session) refusePeer([]byte) error {
	return &wire.Error{Code: wire.CodeInvalidMessage, Message: "a peer hello must be the first frame of a connection"}
}

// servePeer passes the connection of another node to the transport, and returns when the connection is closed.
func (s *service) servePeer(c *session, hello wire.Frame) {
	defer func() {
		s.mu.Lock()
		s.peerCount--
		s.mu.Unlock()
		s.guests.leave(c.socket)
		s.peers.Done()
	}()
	err := c.conn.SetDeadline(time.Time{})
	if err == nil {
		err = s.cluster.peers.Serve(c.conn, c.dec, hello)
	}
	_ = c.conn.Close()
	if err != nil && err != io.EOF && !errors.Is(err, net.ErrClosed) {
		s.logger.Debug("connection from another node lost", "address", c.conn.RemoteAddr().String(), "err", err)
	}
}

// acceptPeer removes the session of another node from the client sessions. It returns false if the server is stopping
// or has maxPeers connections from other nodes.
func (s *service) acceptPeer(c *session) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopping || s.peerCount >= maxPeers && c.guest == nil { // guests have their own limit
		return false
	}
	s.peerCount++
	s.peers.Add(1)
	delete(s.sessions, c) // so that Shutdown leaves the connection open
	return true
}

var errNoSecret = fmt.Errorf("a cluster with users needs a secret of at least %d characters, or any host could connect as a node: "+
	"restart all nodes with --cluster-secret-file", minSecret)

// checkSecret returns an error if other nodes cannot be trusted with the log, because they have proved no strong secret.
func (a *accounts) checkSecret(k *keyring) error {
	if a.loginRequired.Load() && !k.secrets.Load().strong {
		return errNoSecret
	}
	return nil
}

// admitPeer implements transport.Options.Admit.
func (s *service) admitPeer(conn net.Conn) error {
	if err := s.accounts.checkSecret(s.keys); err != nil {
		return err
	}
	if c, ok := conn.(*transport.TLSConn); ok {
		conn = c.Conn
	}
	s.guests.leave(conn)
	return nil
}
