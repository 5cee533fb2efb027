package client

import (
	"context"
	"crypto/tls"
	"net"
	"time"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
)

// deadPeerTimeout is the time after which a connection is closed if the other machine acknowledges nothing, for example
// after a power failure. A client notices a new leader sooner; see failover.go.
const deadPeerTimeout = 8 * time.Second

// dialTCP opens a TCP connection that fails if the other machine is unreachable for deadPeerTimeout.
func dialTCP(ctx context.Context, address string) (net.Conn, error) {
	// Probes cover idle connections; the user timeout covers connections with unacknowledged data.
	// Three probes, one second apart, take up the last 3 s of the timeout.
	probes := net.KeepAliveConfig{Enable: true, Idle: deadPeerTimeout - 3*time.Second, Interval: time.Second, Count: 3}
	d := net.Dialer{KeepAliveConfig: probes}
	conn, err := d.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	transport.SetUserTimeout(conn.(*net.TCPConn), deadPeerTimeout)
	return conn, nil
}

// connect dials address, and then performs the TLS handshake and authenticates if the options ask for that. The error
// is an *OpError.
func (o *Options) connect(ctx context.Context, address string) (net.Conn, error) {
	dial := o.Dial
	if dial == nil {
		dial = dialTCP
	}
	socket, err := dial(ctx, address)
	if err != nil {
		return nil, &OpError{Op: OpDial, Address: address, Err: withoutAddress(err)}
	}
	stop := context.AfterFunc(ctx, func() { _ = socket.Close() })
	conn, err := o.secure(ctx, socket, address)
	if !stop() {
		err = ctx.Err()
	}
	if err != nil {
		_ = socket.Close()
		return nil, &OpError{Op: OpDial, Address: address, Err: withoutAddress(err)}
	}
	return conn, nil
}

// secure wraps conn in TLS if o.TLS is set, and authenticates if o.Token or o.User is set.
func (o *Options) secure(ctx context.Context, conn net.Conn, address string) (net.Conn, error) {
	if config := o.TLS.Clone(); config != nil {
		config.DynamicRecordSizingDisabled = true
		if config.ServerName == "" {
			config.ServerName, _, _ = net.SplitHostPort(address) // without a name, the handshake fails
		}
		c := tls.Client(conn, config)
		if err := c.Handshake(); err != nil {
			return nil, err
		}
		conn = tlsConn{c}
	}
	if o.Token != nil {
		return o.authenticateWithToken(ctx, conn)
	}
	if o.User == "" {
		return conn, nil
	}
	return conn, wire.Authenticate(conn, o.User, o.Password)
}

// tlsConn is a TLS connection whose Close does not wait for a server that has stopped reading.
type tlsConn struct{ *tls.Conn }

func (c tlsConn) Close() error { return c.NetConn().Close() }
