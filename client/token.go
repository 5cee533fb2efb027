package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"time"

	"github.com/zue-log/zue/net/wire"
)

// tokenConn is a connection that has authenticated with [Options.Token]. It renews the token before a request when
// necessary, so an idle connection costs nothing. Only one goroutine at a time may call renew.
type tokenConn struct {
	net.Conn
	opts *Options

	token            string
	renewAt, expires time.Time // zero if the token does not expire
}

// authExchange sends an auth request, and waits for the response.
type authExchange func(wire.AuthRequest) (wire.AuthResponse, error)

// authenticateWithToken authenticates a new connection, unless others could read the token on the network.
func (o *Options) authenticateWithToken(ctx context.Context, conn net.Conn) (net.Conn, error) {
	address, isTCP := conn.RemoteAddr().(*net.TCPAddr)
	if loopback := isTCP && address.IP.IsLoopback(); o.TLS == nil && !loopback {
		return nil, errors.New("authentication with a token needs TLS")
	}
	c := &tokenConn{Conn: conn, opts: o}
	return c, c.renew(ctx, c.exchange)
}

// exchange is the authExchange for a connection from which no other goroutine reads.
func (c *tokenConn) exchange(m wire.AuthRequest) (wire.AuthResponse, error) {
	if err := c.SetDeadline(time.Now().Add(c.opts.StallTimeout)); err != nil {
		return wire.AuthResponse{}, err
	}
	defer c.SetDeadline(time.Time{})
	payload, err := wire.Exchange(c, m.AppendTo(nil), wire.TypeAuthResponse)
	if err != nil {
		return wire.AuthResponse{}, err
	}
	return wire.Parse[wire.AuthResponse](payload)
}

// due reports whether renew must be called before the next request.
func (c *tokenConn) due() bool { return !c.renewAt.IsZero() && !time.Now().Before(c.renewAt) }

// renew presents the application's current token. If the application has no new one yet, the connection keeps its token
// as long as that is valid, and asks again after half of the remaining time.
func (c *tokenConn) renew(ctx context.Context, exchange authExchange) error {
	ctx, cancel := context.WithTimeout(ctx, c.opts.DialTimeout)
	defer cancel()
	token, err := c.opts.Token(ctx)
	now := time.Now()
	if noNewToken := err != nil || token == c.token; noNewToken && now.Before(c.expires) {
		c.renewAt = now.Add(c.expires.Sub(now) / 2)
		return nil
	}
	if err != nil {
		return fmt.Errorf("get a token: %w", err)
	}
	response, err := exchange(wire.AuthRequest{Message: wire.BearerPrefix + token})
	if err != nil {
		return err
	}
	millis, err := strconv.ParseInt(response.Message, 10, 64)
	if err != nil {
		return fmt.Errorf("%w: lifetime of the token: %w", ErrProtocol, err)
	}
	c.token = token
	c.renewAt, c.expires = time.Time{}, time.Time{}
	if lifetime := time.Duration(millis) * time.Millisecond; lifetime > 0 {
		c.renewAt, c.expires = now.Add(lifetime/2), now.Add(lifetime)
	}
	return nil
}

// renewToken authenticates again if that is due. The caller holds c.submitLock, so no append follows the auth request
// before its response: if the server closed the connection instead, the outcome of that append would be unknown.
func (c *conn) renewToken(ctx context.Context) error {
	authenticated, hasToken := c.conn.(*tokenConn)
	if !hasToken || !authenticated.due() {
		return nil
	}
	return authenticated.renew(ctx, func(m wire.AuthRequest) (wire.AuthResponse, error) {
		done := make(chan result[wire.AuthResponse], 1)
		w := &parsingWaiter[wire.AuthResponse]{wire.Parse[wire.AuthResponse], func(r wire.AuthResponse, err error) {
			done <- result[wire.AuthResponse]{r, cause(err)}
		}}
		if err := c.enqueue(ctx, newRequest(errorContext{op: OpDial}, m, wire.TypeAuthResponse), w); err != nil {
			return wire.AuthResponse{}, err
		}
		select {
		case response := <-done:
			return response.value, response.err
		case <-ctx.Done():
			return wire.AuthResponse{}, ctx.Err()
		}
	})
}
