package server

import (
	"context"
	"net"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
)

// startInBubble is like start, for tests of the server's timeouts that run on the fake clock of synctest. Clients
// connect through pipes, because that clock stands still while any goroutine waits for a socket. A write to a pipe
// waits until the server reads it.
//
// The test must not be parallel. Some objects in global pools have channels, and the process dies if a channel leaves
// its bubble.
func startInBubble(t *testing.T, tune ...func(*broker.Options)) (connect func() net.Conn, s *instance) {
	emptyPools()
	t.Cleanup(emptyPools)
	l := &pipeListener{conns: make(chan net.Conn)}
	m := startSingle(t, l, t.TempDir(), storage.Options{}, tune...)
	t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
	connect = func() net.Conn {
		near, far := net.Pipe()
		t.Cleanup(func() { _ = near.Close() })
		require.NoError(t, near.SetDeadline(time.Now().Add(patience)))
		l.conns <- far
		return near
	}
	return connect, m.current
}

// emptyPools empties each sync.Pool, whose objects survive one garbage collection.
func emptyPools() {
	runtime.GC()
	runtime.GC()
}

// pipeListener accepts the connections that are sent to conns.
type pipeListener struct {
	conns     chan net.Conn
	closeOnce sync.Once
}

func (l *pipeListener) Accept() (net.Conn, error) {
	c, ok := <-l.conns
	if !ok {
		return nil, net.ErrClosed
	}
	return c, nil
}

func (l *pipeListener) Close() error {
	l.closeOnce.Do(func() { close(l.conns) })
	return nil
}

func (l *pipeListener) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1} }

// SetDeadline closes the listener at once, because the server sets a deadline only in order to stop accepting.
func (l *pipeListener) SetDeadline(deadline time.Time) error {
	if deadline.IsZero() {
		return nil
	}
	return l.Close()
}
