package servertest

import (
	"net"
	"sync"
	"time"
)

// PipeListener accepts the connections that are sent to Conns.
type PipeListener struct {
	Conns     chan net.Conn
	closeOnce sync.Once
}

// Accept implements [net.Listener].
func (l *PipeListener) Accept() (net.Conn, error) {
	c, ok := <-l.Conns
	if !ok {
		return nil, net.ErrClosed
	}
	return c, nil
}

// Close implements [net.Listener].
func (l *PipeListener) Close() error {
	l.closeOnce.Do(func() { close(l.Conns) })
	return nil
}

// Addr implements [net.Listener].
func (l *PipeListener) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1} }

// SetDeadline closes the listener at once, because the server sets a deadline only in order to stop accepting.
func (l *PipeListener) SetDeadline(deadline time.Time) error {
	if deadline.IsZero() {
		return nil
	}
	return l.Close()
}

// pipeTo is a pipe whose other end has an address.
type pipeTo struct {
	net.Conn
	remote net.IP
}

// RemoteAddr implements [net.Conn].
func (p pipeTo) RemoteAddr() net.Addr { return &net.TCPAddr{IP: p.remote, Port: 1} }

// LocalAddr is the address that the server advertises to Kafka's clients.
func (p pipeTo) LocalAddr() net.Addr { return new(PipeListener).Addr() }
