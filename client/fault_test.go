package client

import (
	"context"
	"net"
	"os"
	"runtime"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/wiretest"
)

// pipeNetwork has the servers of a synctest bubble, by their addresses.
type pipeNetwork map[string]*wiretest.Server

// dial is for Options.Dial.
func (n pipeNetwork) dial(_ context.Context, address string) (net.Conn, error) {
	s := n[address]
	if s == nil {
		return nil, syscall.ECONNREFUSED
	}
	near, far := net.Pipe()
	s.Serve(far)
	return near, nil
}

// inBubble runs a test in a synctest bubble. Its real server runs outside, and takes none of the bubble's time.
func inBubble(t *testing.T, test func(t *testing.T, m *server.Member)) {
	m := wiretest.StartMember(t)
	synctest.Test(t, func(t *testing.T) { test(t, m) })
}

// piped returns a connection to a server over a pipe, for synctest. wrap may replace the client's end.
func piped(t *testing.T, m *server.Member, o wiretest.Options, opts Options, wrap func(net.Conn) net.Conn) (*conn, *wiretest.Server) {
	t.Helper()
	near, far := net.Pipe()
	s := wiretest.StartPiped(t, m, o)
	s.Serve(far)
	if wrap != nil {
		near = wrap(near)
	}
	c := newConn(near, "pipe", opts)
	t.Cleanup(c.Close)
	return c, s
}

// The time of a callback does not count towards StallTimeout.
func TestSlowCallbackDoesNotStallTheConnection(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		const stall = time.Second
		c, _ := piped(t, m, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
			if n == 1 {
				<-time.After(5 * stall / 2) // in time, because the timeout starts when the callback returns
			}
			return nil
		}}, Options{StallTimeout: stall}, nil)
		slow, errs := make(chan struct{}), make(chan error, 2)
		require.NoError(t, c.AppendAsync(t.Context(), nil, nil, func(_ uint64, err error) {
			close(slow)
			<-time.After(2 * stall)
			errs <- err
		}))
		<-slow
		require.NoError(t, c.AppendAsync(t.Context(), nil, nil, func(_ uint64, err error) { errs <- err }))
		require.NoError(t, <-errs)
		require.NoError(t, <-errs)
		require.NoError(t, c.Err())
	})
}

// stoppedConn simulates a process that is stopped during its first read, and continues long after the deadline. Such a
// read fails, even if data has arrived.
type stoppedConn struct {
	net.Conn
	stop <-chan time.Time
}

func (c *stoppedConn) Read(b []byte) (int, error) {
	if c.stop != nil {
		<-c.stop
		c.stop = nil
		return 0, os.ErrDeadlineExceeded
	}
	return c.Conn.Read(b)
}

func TestStoppedProcessReadsItsResponses(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		const stall = time.Second
		c, s := piped(t, m, wiretest.Options{}, Options{StallTimeout: stall}, func(conn net.Conn) net.Conn {
			return &stoppedConn{Conn: conn, stop: time.After(2 * stall)}
		})
		offset, err := c.Append(t.Context(), nil, nil)
		require.NoError(t, err)
		require.Zero(t, offset)
		require.Len(t, s.Records(), 1)
	})
}

// deafConn fails each read as if its deadline had passed.
type deafConn struct {
	net.Conn
	reads int
}

func (c *deafConn) Read([]byte) (int, error) {
	c.reads++
	return 0, os.ErrDeadlineExceeded
}

func TestOnlyOneReadAfterTheDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, far := net.Pipe()
		conn := &deafConn{Conn: near}
		c := newConn(conn, "pipe", Options{StallTimeout: time.Second})
		<-c.down
		require.ErrorIs(t, c.Err(), ErrStalled)
		c.Close()
		require.NoError(t, far.Close())
		require.Equal(t, 2, conn.reads)
	})
}

// A response to a request that was not sent yet is an error.
func TestResponseBeforeItsRequest(t *testing.T) {
	for name, reply := range map[string][]byte{
		"response": wire.AppendResponse{Offset: 5}.AppendTo(nil),
		"error":    (&wire.Error{Code: wire.CodeLogFull}).AppendTo(nil),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				near, far := net.Pipe()
				c := newConn(near, "pipe", Options{})
				errs := make(chan error, 2)
				for range 2 {
					// The pipe accepts only the first chunk of the first frame, because no goroutine reads at the other
					// end.
					require.NoError(t, c.AppendAsync(t.Context(), nil, make([]byte, 2*writeChunk), func(_ uint64, err error) { errs <- err }))
				}
				synctest.Wait()
				_, err := far.Write(reply)
				require.NoError(t, err)
				for range 2 {
					err := <-errs
					requireOutcome(t, ErrNotApplied, err)
					if name == "response" {
						require.ErrorIs(t, err, ErrProtocol)
					} else {
						require.ErrorContains(t, err, "the server closed the connection: log_full")
					}
				}
				require.Error(t, c.Err())
				c.Close()
				require.NoError(t, far.Close())
			})
		})
	}
}

// heldMemory returns the heap size as soon as it is at most limit, or after a minute.
func heldMemory(limit uint64) uint64 {
	var m runtime.MemStats
	for deadline := time.Now().Add(time.Minute); ; {
		runtime.GC()
		runtime.ReadMemStats(&m)
		if m.HeapAlloc <= limit || time.Now().After(deadline) {
			return m.HeapAlloc
		}
	}
}

func TestIdleClientReleasesLargeResponses(t *testing.T) {
	const large = 5 << 20
	s := wiretest.Start(t, wiretest.Options{})
	s.Append(nil, make([]byte, large))
	clients := make([]*conn, 4)
	for i := range clients {
		clients[i] = dial(t, s, Options{})
	}
	runtime.GC() // twice, because sync.Pool keeps its memory for one collection
	before := heldMemory(0x7fffffffffffffff)
	for _, c := range clients {
		_, err := c.Read(t.Context(), 0)
		require.NoError(t, err)
	}
	require.Less(t, heldMemory(before+large), before+large, "four clients")
	runtime.KeepAlive(clients)
}

func TestDoneAndErr(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		c, s := piped(t, m, wiretest.Options{}, Options{}, nil)
		_, err := c.Append(t.Context(), nil, nil)
		require.NoError(t, err)
		select {
		case <-c.down:
			t.Fatal("lost")
		default:
		}
		require.NoError(t, c.Err())
		s.Close() // no request is in flight
		<-c.down
		require.ErrorContains(t, c.Err(), "the server closed the connection")

		c, _ = piped(t, m, wiretest.Options{}, Options{}, nil)
		c.Close()
		<-c.down
		require.Equal(t, ErrClosed, c.Err())
	})
}
