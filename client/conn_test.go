package client

import (
	"errors"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/wiretest"
)

// brokenConn accepts a limited number of bytes, and then breaks in the middle of a write.
type brokenConn struct {
	net.Conn
	remaining int
}

var errBroken = errors.New("cable cut")

func (c *brokenConn) Write(b []byte) (int, error) {
	if len(b) <= c.remaining {
		c.remaining -= len(b)
		return c.Conn.Write(b)
	}
	n, err := c.Conn.Write(b[:c.remaining])
	c.remaining -= n
	if err == nil {
		err = errBroken
	}
	return n, err
}

// If the connection breaks in the middle of a frame, complete frames may have been applied, and the others were surely
// not applied.
func TestPartialWrite(t *testing.T) {
	for _, reply := range []bool{true, false} {
		inBubble(t, func(t *testing.T, m *server.Member) { partialWrite(t, m, reply) })
	}
}

func partialWrite(t *testing.T, m *server.Member, reply bool) {
	arrived := 0
	frame := wire.AppendRequest{Value: []byte("value")}.Size()
	c, s := piped(t, m, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		arrived++
		if reply {
			return nil
		}
		return &wiretest.Action{Ignore: true}
	}}, Options{}, func(conn net.Conn) net.Conn { return &brokenConn{Conn: conn, remaining: 3*frame + frame/2} })
	var errs [6]error
	var wg sync.WaitGroup
	for i := range errs {
		wg.Add(1)
		err := c.AppendAsync(t.Context(), nil, []byte("value"), func(_ uint64, err error) {
			defer wg.Done()
			errs[i] = err
		})
		if err != nil {
			errs[i] = err
			wg.Done()
		}
	}
	wg.Wait()
	c.Close()
	for i, err := range errs {
		switch {
		case i < 3 && reply:
			require.NoError(t, err, "responses are still received after sending has failed")
		case i < 3:
			requireOutcome(t, ErrMaybeApplied, err)
			require.ErrorIs(t, err, errBroken)
		default:
			requireOutcome(t, ErrNotApplied, err)
			require.ErrorIs(t, err, errBroken)
			require.ErrorContains(t, err, "append to pipe: not appended: connection lost while sending")
		}
	}
	s.Close()
	require.Equal(t, 3, arrived)
}

// shortConn breaks the contract of io.Writer: it writes less than it was given, and returns no error.
type shortConn struct{ net.Conn }

func (c shortConn) Write(b []byte) (int, error) { return c.Conn.Write(b[:1]) }

func TestShortWriteIsAnError(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		c, _ := piped(t, m, wiretest.Options{}, Options{}, func(conn net.Conn) net.Conn { return shortConn{conn} })
		_, err := c.Append(t.Context(), nil, []byte("value"))
		requireOutcome(t, ErrNotApplied, err)
		require.ErrorIs(t, err, io.ErrShortWrite)
	})
}

// A server may send an error without a request, for example if it has too many connections. The next request reports
// it.
func TestResponsesWithoutARequest(t *testing.T) {
	t.Parallel()
	for _, f := range []struct {
		frame []byte
		check func(error)
	}{
		{(&wire.Error{Code: wire.CodeUnknown, Message: "too many connections"}).AppendTo(nil), func(err error) {
			var refusal *wire.Error
			require.ErrorAs(t, err, &refusal)
			require.Equal(t, "too many connections", refusal.Message)
		}},
		{wire.AppendResponse{}.AppendTo(nil), func(err error) { require.ErrorIs(t, err, ErrProtocol) }},
	} {
		near, far := net.Pipe()
		c := newConn(near, "pipe", Options{})
		_, err := far.Write(f.frame)
		require.NoError(t, err)
		<-c.down
		_, err = c.Append(t.Context(), nil, nil)
		requireOutcome(t, ErrNotApplied, err)
		f.check(err)
		c.Close()
		require.NoError(t, far.Close())
	}
}

// lateWriter accepts all bytes, but its writes return only after Close.
type lateWriter struct {
	net.Conn
	writing, closed chan struct{}
}

func (c lateWriter) Write(b []byte) (int, error) {
	signal(c.writing)
	<-c.closed
	return len(b), nil
}

func (c lateWriter) Close() error {
	close(c.closed)
	return c.Conn.Close()
}

// The client sends an append just after it has read the last response of a node that is shutting down.
func TestAppendAfterTheLastResponse(t *testing.T) {
	t.Parallel()
	near, far := net.Pipe()
	defer far.Close()
	socket := lateWriter{Conn: near, writing: make(chan struct{}, 1), closed: make(chan struct{})}
	c := newConn(socket, "pipe", Options{})
	defer c.Close()
	results := make(chan error, 2)
	done := func(_ uint64, err error) { results <- err }
	require.NoError(t, c.AppendAsync(t.Context(), nil, nil, done))
	<-socket.writing
	require.NoError(t, c.AppendAsync(t.Context(), nil, nil, done))

	last := &wire.Error{Code: wire.CodeOverloaded, Message: "this node is shutting down"}
	_, err := far.Write(last.AppendTo(wire.AppendResponse{}.AppendTo(nil)))
	require.NoError(t, err)
	require.NoError(t, <-results)
	requireOutcome(t, ErrNotApplied, <-results)
}

func TestServerClosesConnectionInAResponse(t *testing.T) {
	t.Parallel()
	near, far := net.Pipe()
	c := newConn(near, "pipe", Options{})
	_, err := far.Write([]byte{9, 0, 0, 0, 2, 1})
	require.NoError(t, err)
	require.NoError(t, far.Close())
	<-c.down
	_, err = c.Read(t.Context(), 3)
	require.ErrorIs(t, err, io.ErrUnexpectedEOF)
	c.Close()
}

// A request larger than the window is sent alone, and small requests do not starve it.
func TestRequestLargerThanTheWindow(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	c := dial(t, s, Options{StallTimeout: time.Minute, MaxInFlightBytes: 1000})
	stop := make(chan struct{})
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				if _, err := c.Append(t.Context(), nil, make([]byte, 100)); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	for range 10 {
		_, err := c.Append(t.Context(), nil, make([]byte, 100_000))
		require.NoError(t, err)
	}
	close(stop)
	wg.Wait()
}

func TestOlderServerIsRefused(t *testing.T) {
	hello := wire.HelloResponse{Version: wire.MinProtocolVersion - 1}.AppendTo(nil)
	_, err := parseHello(hello[wire.HeaderSize+1:])
	require.ErrorContains(t, err, "upgrade the server")
}
