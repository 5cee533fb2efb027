package server

import (
	"context"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// large returns the frame of an append whose value has n bytes.
func large(n int) []byte {
	b, err := wire.AppendRequest{Value: make([]byte, n)}.AppendTo(nil)
	if err != nil {
		panic(err)
	}
	return b
}

// requestMemory returns the bytes that requests have taken from the budget.
func (s *instance) requestMemory() int64 {
	taken, _ := s.broker.Limits.Requests.Usage()
	return taken
}

// awaitMemory waits until requests have taken at least least and at most most bytes.
func (s *instance) awaitMemory(t *testing.T, least, most int64) {
	t.Helper()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		n := s.requestMemory()
		assert.True(t, least <= n && n <= most, "requests have %d bytes", n)
	}, patience, time.Millisecond)
}

// A frame takes memory as its bytes arrive, and not that of the frame before it.
func TestEachLargeFrameTakesMemory(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	c := dial(t, addr)
	one, ten := large(70_000), large(10<<20-100)
	_, err := c.Write(one[:60_000])
	require.NoError(t, err)
	s.awaitMemory(t, 60_000, 128<<10)
	_, err = c.Write(append(one[60_000:], ten[:1000]...))
	require.NoError(t, err)
	_, err = io.ReadFull(c, make([]byte, 13))
	require.NoError(t, err)
	s.awaitMemory(t, 0, 0)
	_, err = c.Write(ten[1000:3_000_000])
	require.NoError(t, err)
	s.awaitMemory(t, 3_000_000, 4<<20)
	_, err = c.Write(ten[3_000_000:])
	require.NoError(t, err)
	_, err = io.ReadFull(c, make([]byte, 13))
	require.NoError(t, err)
	s.awaitMemory(t, 0, 0)
}

// While a fetch waits, the session does not hold the memory of the large request before it.
func TestWaitingFetchHoldsNoMemory(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	c := dial(t, addr)
	b := large(7 << 20)
	_, err := c.Write(b[:len(b)-50_000])
	require.NoError(t, err)
	fetch := fetchOne{Offset: 1, MaxBytes: 1 << 20, MinBytes: 1, WaitMillis: 20_000}
	_, err = c.Write(fetch.AppendTo(b[len(b)-50_000:]))
	require.NoError(t, err)
	_, err = io.ReadFull(c, make([]byte, 13))
	require.NoError(t, err)
	s.awaitMemory(t, 0, 0)
}

// A stopping server answers a large request that has arrived.
func TestStopAnswersLargeRequest(t *testing.T) {
	t.Parallel()
	m := startSingle(t, harness.Listen(t).(*net.TCPListener), t.TempDir(), storage.Options{})
	p := newPeer(t, m.Addr().String())
	p.send(wire.ReadIndexRequest{})
	require.Equal(t, wire.TypeReadIndexResponse, p.frame().Type) // the session has started
	p.send(fetchOne{MaxBytes: 1 << 20, MinBytes: 1, WaitMillis: 20_000})
	_, err := p.c.Write(large(200_000))
	require.NoError(t, err)
	done := make(chan error, 1)
	go func() { done <- m.Stop(context.Background()) }()
	require.Equal(t, wire.TypeFetchResponse, p.frame().Type)
	require.Equal(t, wire.TypeAppendResponse, p.frame().Type)
	require.NoError(t, p.c.Close())
	require.NoError(t, <-done)
}

// After a failed write, the server writes nothing more, because it is unknown how much was written.
func TestNoWriteAfterFailedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		connect, s := startInBubble(t, func(s *broker.Options) { s.Limits.Timeouts.Write = time.Second })
		c := connect()
		b, err := wire.AppendRequest{Value: []byte("v")}.AppendTo(nil)
		require.NoError(t, err)
		b = fetchOne{Offset: 1, MaxBytes: 1 << 20, MinBytes: 1, WaitMillis: 100}.AppendTo(b)
		_, err = c.Write(b)
		require.NoError(t, err)
		_, err = io.ReadFull(c, make([]byte, 5))
		require.NoError(t, err)
		require.Eventually(t, func() bool { return s.conns.Stats().Connections == 0 }, 30*time.Second,
			10*time.Millisecond, "the server gives up")
		rest, err := io.ReadAll(c)
		require.NoError(t, err)
		require.Empty(t, rest)
	})
}

// A response that is not sent from a mapped file takes memory until the client has read it.
func TestUnreadResponsesTakeMemory(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	const size = 9 << 20
	s.append(t, storage.Record{Key: make([]byte, size), Value: []byte("v")})
	s.append(t, storage.Record{Value: make([]byte, size)})
	for offset := range uint64(2) {
		c := dial(t, addr)
		require.NoError(t, c.SetReadBuffer(256<<10))
		_, err := c.Write(wire.ReadRequest{Offset: offset}.AppendTo(nil))
		require.NoError(t, err)
		s.awaitMemory(t, size, 3*size)
		_, err = io.ReadFull(c, make([]byte, size))
		require.NoError(t, err)
		s.awaitMemory(t, 0, 0)
	}
}

// A fetch with MaxBytes 0 waits, too, and returns an entry.
func TestFetchWithoutMaxBytes(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	p.send(fetchOne{MinBytes: 1, WaitMillis: 20_000})
	s.append(t, storage.Record{Value: []byte("v")})
	require.NotEmpty(t, p.fetched().Data)
}
