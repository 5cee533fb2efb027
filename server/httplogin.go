package server

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/users"
)

// httpConn is the connection of a session that speaks HTTP. The bytes that the session has read come first from in.
type httpConn struct {
	net.Conn
	in      io.Reader
	session *session
}

// Read implements net.Conn.
func (c *httpConn) Read(b []byte) (int, error) { return c.in.Read(b) }

// Close implements net.Conn.
func (c *httpConn) Close() error {
	c.session.server.guests.leave(c.session.socket)
	return c.Conn.Close()
}

// httpUser implements web.Options.Login. Each request logs in by itself, because a proxy may send the requests of several
// users on one connection.
func (s *service) httpUser(conn net.Conn, r *http.Request) (*users.User, error) {
	c := conn.(*httpConn).session
	defer c.logOut()
	u, _, err := c.user()
	if !s.accounts.loginRequired.Load() {
		if err != nil {
			u = &users.User{} // a node that has not caught up shows its status, but no records
		}
		return u, nil
	}
	c.restrict()
	if r.URL.Path == "/node.json" && s.keys.isNodeToken(r.Header.Get("Authorization")) {
		c.admit()
		return &users.User{}, nil
	}
	if !c.encrypted() && !isLoopback(c.socket.RemoteAddr()) {
		return nil, &wire.Error{Code: wire.CodeTLSRequired, Message: "a login over HTTP needs TLS, because it sends the password: give the server a certificate, and use https"}
	}
	name, password, given := r.BasicAuth()
	if !given {
		return nil, errNoLogin
	}
	if err := c.loginPlain(name, password); err != nil {
		return nil, err
	}
	u, _, err = c.user()
	return u, err
}

func isLoopback(a net.Addr) bool {
	tcp, ok := a.(*net.TCPAddr)
	return ok && tcp.IP.IsLoopback()
}

// nodeToken returns the value of the header Authorization with which the page of one node gets the status of another one.
// It allows nothing else, because it can be overheard if there is no TLS.
func nodeToken(secret string) string {
	h := hmac.New(sha256.New, []byte(secret))
	h.Write([]byte("zue page"))
	return fmt.Sprintf("Bearer %x", h.Sum(nil))
}

func (k *keyring) isNodeToken(header string) bool {
	s := k.secrets.Load()
	return s.strong && slices.ContainsFunc(s.all, func(secret string) bool { return hmac.Equal([]byte(header), []byte(nodeToken(secret))) })
}

// askNode implements web.Options.AskNode.
func (k *keyring) askNode(r *http.Request) (*http.Response, error) {
	if s := k.secrets.Load(); s.strong {
		r.Header.Set("Authorization", nodeToken(s.all[0]))
	}
	dial := func(_ context.Context, _, address string) (net.Conn, error) { return k.dialNode(r.Context(), address) }
	return (&http.Transport{DialContext: dial, DisableKeepAlives: true}).RoundTrip(r)
}
