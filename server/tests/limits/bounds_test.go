package limits_test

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
	"github.com/zue-log/zue/server/internal/servertest"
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
func requestMemory(s *servertest.Instance) int64 {
	taken, _ := s.Broker.Limits.Requests.Usage()
	return taken
}

// awaitMemory waits until requests have taken at least least and at most most bytes.
func awaitMemory(s *servertest.Instance, t *testing.T, least, most int64) {
	t.Helper()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		n := requestMemory(s)
		assert.True(t, least <= n && n <= most, "requests have %d bytes", n)
	}, servertest.Patience, time.Millisecond)
}

// A frame takes memory as its bytes arrive, and not that of the frame before it.
func TestEachLargeFrameTakesMemory(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	one, ten := large(70_000), large(10<<20-100)
	_, err := c.Write(one[:60_000])
	require.NoError(t, err)
	awaitMemory(s, t, 60_000, 128<<10)
	_, err = c.Write(append(one[60_000:], ten[:1000]...))
	require.NoError(t, err)
	_, err = io.ReadFull(c, make([]byte, 13))
	require.NoError(t, err)
	awaitMemory(s, t, 0, 0)
	_, err = c.Write(ten[1000:3_000_000])
	require.NoError(t, err)
	awaitMemory(s, t, 3_000_000, 4<<20)
	_, err = c.Write(ten[3_000_000:])
	require.NoError(t, err)
	_, err = io.ReadFull(c, make([]byte, 13))
	require.NoError(t, err)
	awaitMemory(s, t, 0, 0)
}

// While a fetch waits, the session does not hold the memory of the large request before it.
func TestWaitingFetchHoldsNoMemory(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	b := large(7 << 20)
	_, err := c.Write(b[:len(b)-50_000])
	require.NoError(t, err)
	fetch := servertest.FetchOne{Offset: 1, MaxBytes: 1 << 20, MinBytes: 1, WaitMillis: 20_000}
	_, err = c.Write(fetch.AppendTo(b[len(b)-50_000:]))
	require.NoError(t, err)
	_, err = io.ReadFull(c, make([]byte, 13))
	require.NoError(t, err)
	awaitMemory(s, t, 0, 0)
}

// A stopping server answers a large request that has arrived.
func TestStopAnswersLargeRequest(t *testing.T) {
	t.Parallel()
	m := servertest.StartSingle(t, harness.Listen(t).(*net.TCPListener), t.TempDir(), storage.Options{})
	p := servertest.NewPeer(t, m.Addr().String())
	p.Send(wire.ReadIndexRequest{})
	require.Equal(t, wire.TypeReadIndexResponse, p.Frame().Type) // the session has started
	p.Send(servertest.FetchOne{MaxBytes: 1 << 20, MinBytes: 1, WaitMillis: 20_000})
	_, err := p.Conn.Write(large(200_000))
	require.NoError(t, err)
	done := make(chan error, 1)
	go func() { done <- m.Stop(context.Background()) }()
	require.Equal(t, wire.TypeFetchResponse, p.Frame().Type)
	require.Equal(t, wire.TypeAppendResponse, p.Frame().Type)
	require.NoError(t, p.Conn.Close())
	require.NoError(t, <-done)
}

// After a failed write, the server writes nothing more, because it is unknown how much was written.
func TestNoWriteAfterFailedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		connect, s := servertest.StartInBubble(t, func(s *broker.Options) { s.Limits.Timeouts.Write = time.Second })
		c := connect()
		b, err := wire.AppendRequest{Value: []byte("v")}.AppendTo(nil)
		require.NoError(t, err)
		b = servertest.FetchOne{Offset: 1, MaxBytes: 1 << 20, MinBytes: 1, WaitMillis: 100}.AppendTo(b)
		_, err = c.Write(b)
		require.NoError(t, err)
		_, err = io.ReadFull(c, make([]byte, 5))
		require.NoError(t, err)
		require.Eventually(t, func() bool { return s.Conns.Stats().Connections == 0 }, 30*time.Second,
			10*time.Millisecond, "the server gives up")
		rest, err := io.ReadAll(c)
		require.NoError(t, err)
		require.Empty(t, rest)
	})
}

// A response that is not sent from a mapped file takes memory until the client has read it.
func TestUnreadResponsesTakeMemory(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	const size = 9 << 20
	s.Append(t, storage.Record{Key: make([]byte, size), Value: []byte("v")})
	s.Append(t, storage.Record{Value: make([]byte, size)})
	for offset := range uint64(2) {
		c := servertest.Dial(t, addr)
		require.NoError(t, c.SetReadBuffer(256<<10))
		_, err := c.Write(wire.ReadRequest{Offset: offset}.AppendTo(nil))
		require.NoError(t, err)
		awaitMemory(s, t, size, 3*size)
		_, err = io.ReadFull(c, make([]byte, size))
		require.NoError(t, err)
		awaitMemory(s, t, 0, 0)
	}
}

// A fetch with MaxBytes 0 waits, too, and returns an entry.
func TestFetchWithoutMaxBytes(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	p.Send(servertest.FetchOne{MinBytes: 1, WaitMillis: 20_000})
	s.Append(t, storage.Record{Value: []byte("v")})
	require.NotEmpty(t, p.Fetched().Data)
}
