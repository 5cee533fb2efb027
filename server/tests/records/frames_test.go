package records_test

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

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

// The bytes of the original messages never change.
func TestBytes(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	// key "k", value "val" -> offset 0
	servertest.SendHex(t, c, "0d000000 01 01000000 6b 03000000 76616c")
	servertest.ExpectHex(t, c, "09000000 02 0000000000000000")
	// null key, value "v" -> offset 1
	servertest.SendHex(t, c, "0a000000 01 ffffffff 01000000 76")
	servertest.ExpectHex(t, c, "09000000 02 0100000000000000")
	// empty key, empty value -> offset 2
	servertest.SendHex(t, c, "09000000 01 00000000 00000000")
	servertest.ExpectHex(t, c, "09000000 02 0200000000000000")

	servertest.SendHex(t, c, "09000000 03 0000000000000000")
	servertest.ExpectHex(t, c, "0d000000 04 01000000 6b 03000000 76616c")
	servertest.SendHex(t, c, "09000000 03 0100000000000000")
	servertest.ExpectHex(t, c, "0a000000 04 ffffffff 01000000 76")
	servertest.SendHex(t, c, "09000000 03 0200000000000000")
	servertest.ExpectHex(t, c, "09000000 04 00000000 00000000")

	servertest.SendHex(t, c, "09000000 03 0300000000000000")
	require.Contains(t, expectError(t, c, wire.CodeInvalidOffset), "offset 3")
	servertest.SendHex(t, c, "09000000 03 ffffffffffffffff")
	expectError(t, c, wire.CodeInvalidOffset)
}

// Each malformed payload gets an error response, and the connection stays open.
func TestBadFrames(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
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
		servertest.SendHex(t, c, bad)
		require.NotEmpty(t, expectError(t, c, wire.CodeInvalidMessage), bad)
	}
	servertest.SendHex(t, c, "0a000000 01 ffffffff 01000000 76")
	servertest.ExpectHex(t, c, "09000000 02 0000000000000000")
}

// After an impossible length field, the server answers the requests before it, sends one error response, and closes the
// connection.
func TestLostFraming(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	for i, bad := range []string{"00000000", "ffffffff", "0100a000 01"} {
		c := servertest.Dial(t, addr)
		servertest.SendHex(t, c, "0a000000 01 ffffffff 01000000 76"+bad+strings.Repeat("00", 5000))
		servertest.ExpectHex(t, c, fmt.Sprintf("09000000 02 %02x00000000000000", i))
		expectError(t, c, wire.CodeInvalidMessage)
		_, err := c.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF)
	}
}

// A client sends many requests before it reads a response. Its writes are cut at every possible position.
func TestPipelining(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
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
		servertest.ExpectHex(t, c, hex.EncodeToString(wire.AppendResponse{Offset: uint64(i)}.AppendTo(nil)))
		if i%100 == 99 {
			want, err := wire.ReadResponse{Value: fmt.Append(nil, i)}.AppendTo(nil)
			require.NoError(t, err)
			servertest.ExpectHex(t, c, hex.EncodeToString(want))
		}
	}
	require.NoError(t, <-sent)
	require.EqualValues(t, n, log.EndOffset())
}

func TestLargestRecord(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	value := bytes.Repeat([]byte{7}, wire.MaxRecord-1)
	in, err := wire.AppendRequest{Key: []byte("k"), Value: value}.AppendTo(nil)
	require.NoError(t, err)
	require.Len(t, in, wire.MaxFrame+wire.HeaderSize)
	for i := range 3 {
		_, err = c.Write(in)
		require.NoError(t, err)
		servertest.ExpectHex(t, c, fmt.Sprintf("09000000 02 %02x00000000000000", i))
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
	addr, s, _ := servertest.Start(t, storage.Options{})
	for range 20 {
		c := servertest.Dial(t, addr)
		servertest.SendHex(t, c, "0d000000 01 01000000 6b 03")
		require.NoError(t, c.Close())
	}
	require.Eventually(t, func() bool { return s.Conns.Stats().Connections == 0 }, time.Minute, time.Millisecond)
	c := servertest.Dial(t, addr)
	servertest.SendHex(t, c, "0a000000 01 ffffffff 01000000 76")
	servertest.ExpectHex(t, c, "09000000 02 0000000000000000")
}

func TestKindsOfErrors(t *testing.T) {
	t.Parallel()
	_, s, _ := servertest.Start(t, storage.Options{})
	for err, want := range map[error]errcode.Kind{
		&storage.OffsetError{}: errcode.OutOfRange, errors.New("x"): errcode.IO, storage.ErrTooLarge: errcode.TooLarge,
		errors.Join(&storage.CorruptionError{}, batch.ErrMalformed): errcode.IO,
		fmt.Errorf("x: %w", syscall.ENOSPC):                         errcode.DiskFull,
		fmt.Errorf("%w: %w", storage.ErrFailed, syscall.ENOSPC):     errcode.IO, // the record may be in the log
	} {
		require.Equal(t, want, errcode.Of(s.Broker.Error(err)).Kind, err)
	}
}

// BenchmarkAppends appends records of 100 B: one client with 1 or 1,024 appends in flight, and 64 clients with 1 each.
func BenchmarkAppends(b *testing.B) {
	for _, policy := range []storage.SyncPolicy{storage.SyncAlways(), storage.SyncNever()} {
		for _, load := range []struct{ clients, inFlight int }{{1, 1}, {1, 1024}, {64, 1}} {
			b.Run(fmt.Sprintf("sync=%v/clients=%d/each=%d", policy, load.clients, load.inFlight), func(b *testing.B) {
				addr, _, _ := servertest.Start(b, storage.Options{Sync: policy})
				conns := make([]net.Conn, load.clients)
				for i := range conns {
					conns[i] = servertest.Dial(b, addr)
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

// A client that pauses within a frame is disconnected. A client that pauses between frames is not.
func TestFrameTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		connect, _ := servertest.StartInBubble(t, func(s *broker.Options) { s.Limits.Timeouts.Frame = 2 * time.Second })
		idle, half := connect(), connect()
		for i, c := range []net.Conn{idle, half} {
			servertest.SendHex(t, c, "0a000000 01 ffff")
			servertest.SendHex(t, c, "ffff 01000000 76")
			servertest.ExpectHex(t, c, fmt.Sprintf("09000000 02 %02x00000000000000", i))
		}
		servertest.SendHex(t, half, "0a000000 01 ff")
		_, err := half.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF) // idle has paused for longer than Timeouts.Frame, too
		servertest.SendHex(t, idle, "09000000 03 0000000000000000")
		servertest.ExpectHex(t, idle, "0a000000 04 ffffffff 01000000 76")
	})
}

// A first request of Kafka's protocol with 16 MiB or more is not recognized as one, and its client cannot read the
// refusal.
func TestOversizedFirstRequestIsLogged(t *testing.T) {
	t.Parallel()
	var out harness.Output
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Server.Logger = slog.New(slog.NewTextHandler(&out, nil))
	}).Nodes[0]
	c := servertest.Dial(t, n.Address)
	servertest.SendHex(t, c, "01100020 0000 0009")
	expectError(t, c, wire.CodeInvalidMessage)
	require.Contains(t, out.String(), "invalid or too large")
}
