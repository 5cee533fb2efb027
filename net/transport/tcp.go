package transport

import (
	"context"
	"net"
	"time"
)

// keepAlive detects within 14 s that the other end of a silent connection is gone.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: 3 * time.Second, Count: 3}

func dialTCP(ctx context.Context, address string) (net.Conn, error) {
	var d net.Dialer
	return d.DialContext(ctx, "tcp", address)
}

// detectDeadPeer enables TCP keep-alives and the TCP user timeout on a connection between nodes, so that a dead peer is
// detected.
func detectDeadPeer(conn net.Conn) {
	if c, ok := conn.(*TLSConn); ok {
		conn = c.Conn
	}
	if c, ok := conn.(*net.TCPConn); ok {
		_ = c.SetKeepAliveConfig(keepAlive) // if this fails, write deadlines still detect a dead peer
		SetUserTimeout(c, stallTimeout)
	}
}
