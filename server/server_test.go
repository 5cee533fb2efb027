package server

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// start starts a single server with a new log, and stops it when the test ends. tune changes the broker before it
// starts.
func start(t testing.TB, o storage.Options, tune ...func(*broker.Options)) (addr string, s *instance, log *storage.Log) {
	t.Helper()
	l := harness.Listen(t).(*net.TCPListener)
	m := startSingle(t, l, t.TempDir(), o, tune...)
	t.Cleanup(func() {
		require.NoError(t, m.Stop(context.Background()))
	})
	return l.Addr().String(), m.current, m.current.log
}

// startSingle starts a single server on a listener and a data directory. The caller stops it.
func startSingle(t testing.TB, l Listener, dir string, o storage.Options, tune ...func(*broker.Options)) *Member {
	t.Helper()
	m, err := StartMember(MemberOptions{Dir: dir, Listener: l, Storage: o, test: testHooks{tune: func(s *broker.Options) {
		for _, f := range tune {
			f(s)
		}
	}}})
	require.NoError(t, err)
	return m
}

// append appends a compressed record through the instance's node.
func (s *instance) append(t testing.TB, r storage.Record) {
	t.Helper()
	body, err := batch.AppendCompressed(nil, []storage.Record{r}, 1, batch.CodecZstd)
	require.NoError(t, err)
	a := core.NewAppend([]core.Batch{{Checksum: batch.Checksum(body)}}, body)
	require.NoError(t, s.node.Append(t.Context(), &a))
}

func dial(t testing.TB, addr string) *net.TCPConn {
	t.Helper()
	c, err := net.Dial("tcp", addr)
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	require.NoError(t, c.SetDeadline(time.Now().Add(5*time.Minute)))
	return c.(*net.TCPConn)
}

func unhex(t testing.TB, s string) []byte {
	t.Helper()
	b, err := hex.DecodeString(strings.ReplaceAll(s, " ", ""))
	require.NoError(t, err)
	return b
}

// expect reads the bytes of want, which is in hex.
func expect(t testing.TB, c net.Conn, want string) {
	t.Helper()
	w := unhex(t, want)
	got := make([]byte, len(w))
	_, err := io.ReadFull(c, got)
	require.NoError(t, err)
	require.Equal(t, hex.EncodeToString(w), hex.EncodeToString(got))
}

func send(t testing.TB, c net.Conn, text string) {
	t.Helper()
	_, err := c.Write(unhex(t, text))
	require.NoError(t, err)
}

// expectError reads an error response, checks its code, and returns its message.
func expectError(t testing.TB, c net.Conn, code wire.Code) string {
	t.Helper()
	var head [5]byte
	_, err := io.ReadFull(c, head[:])
	require.NoError(t, err)
	require.EqualValues(t, wire.TypeError, head[4])
	payload := make([]byte, binary.LittleEndian.Uint32(head[:])-1)
	_, err = io.ReadFull(c, payload)
	require.NoError(t, err)
	e, err := wire.ParseError(payload)
	require.NoError(t, err)
	require.Equal(t, code, e.Code, e.Message)
	return e.Message
}

// A single server serves all records of its log as soon as it has started.
func TestRecordsAreVisibleAfterStart(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	l, err := storage.Open(dir, storage.Options{})
	require.NoError(t, err)
	_, err = l.Append(storage.Record{Value: []byte("v")})
	require.NoError(t, errors.Join(err, l.Close()))
	for range 2 {
		m := startSingle(t, harness.Listen(t).(*net.TCPListener), dir, storage.Options{Sync: storage.SyncNever()})
		require.EqualValues(t, 1, m.Status().EndOffset)
		require.NoError(t, m.Stop(t.Context()))
	}
}

// If its state file is damaged, a server cannot know whether it is the only node, and changes nothing.
func TestSingleServerWithDamagedState(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, startSingle(t, harness.Listen(t).(*net.TCPListener), dir, storage.Options{}).Stop(t.Context()))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "state"), bytes.Repeat([]byte{1}, 8704), 0o666))
	_, err := StartMember(MemberOptions{Dir: dir, Listener: harness.Listen(t).(*net.TCPListener)})
	require.ErrorIs(t, err, storage.ErrCorrupt)
	require.ErrorContains(t, err, "start the node again with --join or its cluster.conf")
	require.DirExists(t, dir)
}

// The bytes of the original messages never change.
func TestBytes(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	c := dial(t, addr)
	// key "k", value "val" -> offset 0
	send(t, c, "0d000000 01 01000000 6b 03000000 76616c")
	expect(t, c, "09000000 02 0000000000000000")
	// null key, value "v" -> offset 1
	send(t, c, "0a000000 01 ffffffff 01000000 76")
	expect(t, c, "09000000 02 0100000000000000")
	// empty key, empty value -> offset 2
	send(t, c, "09000000 01 00000000 00000000")
	expect(t, c, "09000000 02 0200000000000000")

	send(t, c, "09000000 03 0000000000000000")
	expect(t, c, "0d000000 04 01000000 6b 03000000 76616c")
	send(t, c, "09000000 03 0100000000000000")
	expect(t, c, "0a000000 04 ffffffff 01000000 76")
	send(t, c, "09000000 03 0200000000000000")
	expect(t, c, "09000000 04 00000000 00000000")

	send(t, c, "09000000 03 0300000000000000")
	require.Contains(t, expectError(t, c, wire.CodeInvalidOffset), "offset 3")
	send(t, c, "09000000 03 ffffffffffffffff")
	expectError(t, c, wire.CodeInvalidOffset)
}

// Each malformed payload gets an error response, and the connection stays open.
func TestBadFrames(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	c := dial(t, addr)
	for _, bad := range []string{
		"01000000 01",                         // append without a payload
		"05000000 01 feffffff",                // key length -2
		"0a000000 01 ffffffff 05000000 76",    // value longer than the frame
		"0b000000 01 ffffffff 01000000 76 00", // a byte too many
		"0a000000 01 ffffffff ffffffff 76",    // null value
		"05000000 03 00000000",                // half an offset
		"09000000 02 0000000000000000",        // a response
		"01000000 00",                         // unknown types
		"02000000 7e 00", "06000000 ff 00 00000000",
	} {
		send(t, c, bad)
		require.NotEmpty(t, expectError(t, c, wire.CodeInvalidMessage), bad)
	}
	send(t, c, "0a000000 01 ffffffff 01000000 76")
	expect(t, c, "09000000 02 0000000000000000")
}

// After an impossible length field, the server answers the requests before it, sends one error response, and closes the
// connection.
func TestLostFraming(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	for i, bad := range []string{"00000000", "ffffffff", "0100a000 01"} {
		c := dial(t, addr)
		send(t, c, "0a000000 01 ffffffff 01000000 76"+bad+strings.Repeat("00", 5000))
		expect(t, c, fmt.Sprintf("09000000 02 %02x00000000000000", i))
		expectError(t, c, wire.CodeInvalidMessage)
		_, err := c.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF)
	}
}

// A client sends many requests before it reads a response. Its writes are cut at every possible position.
func TestPipelining(t *testing.T) {
	t.Parallel()
	addr, _, log := start(t, storage.Options{})
	c := dial(t, addr)
	var in []byte
	const n = 9000 // more than one batch
	for i := range n {
		var err error
		in, err = wire.AppendRequest{Value: fmt.Append(nil, i)}.AppendTo(in)
		require.NoError(t, err)
		if i%100 == 99 {
			in = wire.ReadRequest{Offset: uint64(i)}.AppendTo(in)
		}
	}
	sent := make(chan error, 1)
	go func() {
		var err error
		for step := 1; len(in) > 0 && err == nil; step = step*3%7919 + 1 {
			k := min(step, len(in))
			_, err = c.Write(in[:k])
			in = in[k:]
		}
		sent <- err
	}()
	for i := range n {
		expect(t, c, hex.EncodeToString(wire.AppendResponse{Offset: uint64(i)}.AppendTo(nil)))
		if i%100 == 99 {
			want, err := wire.ReadResponse{Value: fmt.Append(nil, i)}.AppendTo(nil)
			require.NoError(t, err)
			expect(t, c, hex.EncodeToString(want))
		}
	}
	require.NoError(t, <-sent)
	require.EqualValues(t, n, log.EndOffset())
}

func TestLargestRecord(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	c := dial(t, addr)
	value := bytes.Repeat([]byte{7}, wire.MaxRecord-1)
	in, err := wire.AppendRequest{Key: []byte("k"), Value: value}.AppendTo(nil)
	require.NoError(t, err)
	require.Len(t, in, wire.MaxFrame+wire.HeaderSize)
	for i := range 3 {
		_, err = c.Write(in)
		require.NoError(t, err)
		expect(t, c, fmt.Sprintf("09000000 02 %02x00000000000000", i))
	}
	_, err = c.Write(wire.ReadRequest{Offset: 1}.AppendTo(nil))
	require.NoError(t, err)
	got := make([]byte, len(in))
	_, err = io.ReadFull(c, got)
	require.NoError(t, err)
	require.EqualValues(t, wire.TypeReadResponse, got[4])
	require.True(t, bytes.Equal(in[5:], got[5:]))
}

func TestHalfFrameAndAway(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	for range 20 {
		c := dial(t, addr)
		send(t, c, "0d000000 01 01000000 6b 03")
		require.NoError(t, c.Close())
	}
	require.Eventually(t, func() bool { return s.conns.Stats().Connections == 0 }, time.Minute, time.Millisecond)
	c := dial(t, addr)
	send(t, c, "0a000000 01 ffffffff 01000000 76")
	expect(t, c, "09000000 02 0000000000000000")
}

func TestShutdownEndsIdleAndHalfSentConnections(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	idle, half := dial(t, addr), dial(t, addr)
	send(t, half, "0a000000 01 ffffffff 01000000 76 0a0000")
	expect(t, half, "09000000 02 0000000000000000")
	send(t, idle, "09000000 03 0000000000000000")
	expect(t, idle, "0a000000 04 ffffffff 01000000 76")
	require.NoError(t, s.member.Stop(context.Background()))
	for _, c := range []net.Conn{idle, half} {
		_, err := c.Read(make([]byte, 1))
		require.Error(t, err)
	}
}

// Shutdown does not wait longer than its context for a client that reads no responses.
func TestShutdownWithSlowClient(t *testing.T) {
	t.Parallel()
	var log harness.Output
	addr, s, _ := start(t, storage.Options{Logger: slog.New(slog.NewTextHandler(&log, nil))})
	s.append(t, storage.Record{Value: make([]byte, 8<<20)})
	c := dial(t, addr)
	for range 16 {
		_, err := c.Write(wire.ReadRequest{Offset: 0}.AppendTo(nil))
		require.NoError(t, err)
	}
	require.Eventually(t, func() bool {
		_, err := c.Read(make([]byte, 1)) // a part of the first response
		return err == nil
	}, time.Minute, time.Millisecond)
	ctx, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
	defer cancel()
	require.NoError(t, s.member.Stop(ctx))
	require.Contains(t, log.String(), "connections closed with requests unanswered")
}

func TestKindsOfErrors(t *testing.T) {
	t.Parallel()
	_, s, _ := start(t, storage.Options{})
	for err, want := range map[error]errcode.Kind{
		&storage.OffsetError{}: errcode.OutOfRange, errors.New("x"): errcode.IO, storage.ErrTooLarge: errcode.TooLarge,
		errors.Join(&storage.CorruptionError{}, batch.ErrMalformed): errcode.IO,
		fmt.Errorf("x: %w", syscall.ENOSPC):                         errcode.DiskFull,
		fmt.Errorf("%w: %w", storage.ErrFailed, syscall.ENOSPC):     errcode.IO, // the record may be in the log
	} {
		require.Equal(t, want, errcode.Of(s.broker.Error(err)).Kind, err)
	}
}

// BenchmarkAppends appends records of 100 B: one client with 1 or 1,024 appends in flight, and 64 clients with 1 each.
func BenchmarkAppends(b *testing.B) {
	for _, policy := range []storage.SyncPolicy{storage.SyncAlways(), storage.SyncNever()} {
		for _, load := range []struct{ clients, inFlight int }{{1, 1}, {1, 1024}, {64, 1}} {
			b.Run(fmt.Sprintf("sync=%v/clients=%d/each=%d", policy, load.clients, load.inFlight), func(b *testing.B) {
				addr, _, _ := start(b, storage.Options{Sync: policy})
				conns := make([]net.Conn, load.clients)
				for i := range conns {
					conns[i] = dial(b, addr)
				}
				b.ReportAllocs()
				b.ResetTimer()
				appendOn(b, conns, load.inFlight, b.N)
			})
		}
	}
}

// appendOn appends n records on all connections together.
func appendOn(b *testing.B, conns []net.Conn, inFlight, n int) {
	var left atomic.Int64
	left.Store(int64(n))
	var clients sync.WaitGroup
	for _, c := range conns {
		require.NoError(b, c.SetDeadline(time.Time{}))
		clients.Go(func() { appendMany(b, c, inFlight, &left) })
	}
	clients.Wait()
}

// appendMany appends records until left is 0, with inFlight appends in flight.
func appendMany(b *testing.B, c net.Conn, inFlight int, left *atomic.Int64) {
	frame, err := wire.AppendRequest{Value: make([]byte, 100)}.AppendTo(nil)
	in, out := bytes.Repeat(frame, inFlight), make([]byte, inFlight*13)
	for err == nil && left.Add(-int64(inFlight)) > -int64(inFlight) {
		if _, err = c.Write(in); err == nil {
			_, err = io.ReadFull(c, out)
		}
	}
	if err != nil {
		b.Error(err)
	}
}

// The server stops while many requests are on their way. It answers each request that it has carried out, and the
// connection ends with EOF, not with a reset.
func TestShutdownAnswersArrivedRequests(t *testing.T) {
	t.Parallel()
	addr, s, log := start(t, storage.Options{})
	c := dial(t, addr)
	send(t, c, "0a000000 01 ffffffff 01000000 76")
	expect(t, c, "09000000 02 0000000000000000") // the connection was accepted
	var in []byte
	const n = 2000
	for range n {
		in = append(in, unhex(t, "0a000000 01 ffffffff 01000000 76")...)
	}
	_, err := c.Write(in)
	require.NoError(t, err)
	require.NoError(t, s.member.Stop(context.Background()))
	out, err := io.ReadAll(c)
	require.NoError(t, err)
	require.Zero(t, len(out)%13)
	require.EqualValues(t, log.EndOffset(), 1+len(out)/13)
	require.Equal(t, n, len(out)/13)
}

// A client that pauses within a frame is disconnected. A client that pauses between frames is not.
func TestFrameTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		connect, _ := startInBubble(t, func(s *broker.Options) { s.Limits.Timeouts.Frame = 2 * time.Second })
		idle, half := connect(), connect()
		for i, c := range []net.Conn{idle, half} {
			send(t, c, "0a000000 01 ffff")
			send(t, c, "ffff 01000000 76")
			expect(t, c, fmt.Sprintf("09000000 02 %02x00000000000000", i))
		}
		send(t, half, "0a000000 01 ff")
		_, err := half.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF) // idle has paused for longer than Timeouts.Frame, too
		send(t, idle, "09000000 03 0000000000000000")
		expect(t, idle, "0a000000 04 ffffffff 01000000 76")
	})
}

// A first request of Kafka's protocol with 16 MiB or more is not recognized as one, and its client cannot read the
// refusal.
func TestOversizedFirstRequestIsLogged(t *testing.T) {
	t.Parallel()
	var out harness.Output
	n := startCluster(t, 1, func(o *MemberOptions) { o.Server.Logger = slog.New(slog.NewTextHandler(&out, nil)) }).nodes[0]
	c := dial(t, n.addr)
	send(t, c, "01100020 0000 0009")
	expectError(t, c, wire.CodeInvalidMessage)
	require.Contains(t, out.String(), "invalid or too large")
}
