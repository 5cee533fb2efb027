package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
	"github.com/zue-log/zue/tests/wiretest"
)

// realServer is a server with a log on disk. It can be stopped and restarted.
type realServer struct {
	t       testing.TB
	dir     string
	address string
	segment int64 // size of a segment; 0: the default
	member  *server.Member
}

func startReal(t testing.TB) *realServer {
	s := &realServer{t: t, dir: t.TempDir(), segment: 1 << 20}
	if _, measured := t.(*testing.B); measured {
		s.segment = 0
	}
	l := harness.Listen(t)
	s.address = l.Addr().String()
	s.startOn(l)
	return s
}

// start restarts the server.
func (s *realServer) start() {
	l, err := net.Listen("tcp", s.address)
	require.NoError(s.t, err)
	s.startOn(l)
}

func (s *realServer) startOn(l net.Listener) {
	s.member = member.Start(s.t, server.MemberOptions{
		Dir: s.dir, Listener: l.(*net.TCPListener), Storage: storage.Options{Sync: storage.SyncNever(), SegmentBytes: s.segment},
	})
}

// stop closes all client connections at once. It does nothing if the server is stopped.
func (s *realServer) stop() { member.Stop(s.t, s.member) }

// end returns the end offset of the log.
func (s *realServer) end() uint64 { return s.member.Status().EndOffset }

// values returns the values of all records, by offset.
func (s *realServer) values() []string {
	c := dialClient(s.t, Options{}, s.address)
	end, err := c.EndOffset(s.t.Context())
	require.NoError(s.t, err)
	tail := c.Tail(0, TailOptions{})
	defer tail.Close()
	values := make([]string, 0, end)
	for uint64(len(values)) < end && tail.Next(s.t.Context()) {
		require.EqualValues(s.t, len(values), tail.Record().Offset)
		values = append(values, string(tail.Record().Value))
	}
	require.NoError(s.t, tail.Err())
	return values
}

// quick are options with short pauses between retries.
var quick = Options{Backoff: time.Millisecond, MaxBackoff: 5 * time.Millisecond}

// dialClient returns a client that by default tries one address at a time, so that a busy machine cannot change where
// it connects.
func dialClient(t testing.TB, opts Options, addresses ...string) *Client {
	t.Helper()
	opts.fallbackDelay = cmp.Or(opts.fallbackDelay, time.Hour)
	opts.DialTimeout = cmp.Or(opts.DialTimeout, time.Minute)
	c, err := Dial(t.Context(), addresses, opts)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c
}

// nowhere returns an address without a listener.
func nowhere(t testing.TB) string {
	l := harness.Listen(t)
	require.NoError(t, l.Close())
	return l.Addr().String()
}

func within(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

func TestAllRequests(t *testing.T) {
	t.Parallel()
	s := startReal(t)
	c := dialClient(t, Options{}, s.address)
	ctx := within(t, time.Minute)
	offset, err := c.Append(ctx, []byte("k"), []byte("v"))
	require.NoError(t, err)
	require.Zero(t, offset)
	rec, err := c.Read(ctx, 0)
	require.NoError(t, err)
	require.Equal(t, Record{Key: []byte("k"), Value: []byte("v")}, rec)

	day := time.UnixMilli(1_700_000_000_000)
	b, err := EncodeBatch([]Record{
		{Timestamp: day.UnixMilli() + 1e9, Value: []byte("a")},
		{
			Timestamp: day.UnixMilli() + 2e9,
			Key:       []byte{},
			Value:     nil,
			Headers:   []storage.RecordHeader{{Key: []byte("h"), Value: []byte("x")}},
		},
	}, batch.CodecZstd)
	require.NoError(t, err)
	receipt, err := c.AppendBatch(ctx, b)
	require.NoError(t, err)
	require.Positive(t, receipt.Term)
	require.Equal(t, Receipt{First: 1, Count: 2, Term: receipt.Term}, receipt)
	_, err = c.AppendBatchAt(ctx, 2, b)
	op := requireOutcome(t, ErrNotApplied, err)
	var refusal *wire.Error
	require.ErrorAs(t, op, &refusal)
	require.Equal(t, wire.CodeOffsetMismatch, refusal.Code)
	receipt, err = c.AppendBatchAt(ctx, 3, b)
	require.NoError(t, err)
	require.EqualValues(t, 3, receipt.First)
	_, err = c.AppendBatch(ctx, Batch{Body: make([]byte, wire.MaxBatchBody+1)})
	requireOutcome(t, ErrNotApplied, err)

	end, err := c.EndOffset(ctx)
	require.NoError(t, err)
	require.EqualValues(t, 5, end)
	offset, err = c.OffsetForTime(ctx, time.Now().Add(time.Hour))
	require.NoError(t, err)
	require.EqualValues(t, 5, offset)
	offset, err = c.OffsetForTime(ctx, day.Add(-time.Nanosecond))
	require.NoError(t, err)
	require.Zero(t, offset)
	st, err := c.Status(ctx)
	require.NoError(t, err)
	require.Equal(t, "standalone", st.Role)
	require.EqualValues(t, 5, st.EndOffset)
	require.Equal(t, s.address, st.Address)
	require.Contains(t, string(st.JSON), `"sync_meaning"`)
	testFetch(t, c, day)
}

func testFetch(t *testing.T, c *Client, day time.Time) {
	ctx := within(t, time.Minute)
	f, err := c.Fetch(ctx, 2, FetchOptions{})
	require.NoError(t, err)
	require.EqualValues(t, 5, f.End)
	require.EqualValues(t, 5, f.Next())
	var got []Record
	for rec, err := range f.Records() {
		require.NoError(t, err)
		got = append(got, rec)
	}
	require.Len(t, got, 3)
	require.Equal(t, Record{Offset: 2, Timestamp: day.UnixMilli() + 2e9, Key: []byte{}, Headers: []storage.RecordHeader{{Key: []byte("h"), Value: []byte("x")}}}, got[0])
	for range f.Records() {
		break
	}
	f, err = c.Fetch(ctx, 5, FetchOptions{Wait: time.Millisecond})
	require.NoError(t, err)
	require.Empty(t, f.Batches)
	require.EqualValues(t, 5, f.Next())
	_, err = c.Fetch(ctx, 6, FetchOptions{})
	require.ErrorContains(t, err, "fetch offset 6 from ")
	short := within(t, 20*time.Millisecond)
	_, err = c.Fetch(short, 5, FetchOptions{Wait: time.Minute})
	require.ErrorIs(t, err, context.DeadlineExceeded)
}

func TestDialTriesAllAddresses(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	dead := nowhere(t)
	c := dialClient(t, Options{}, dead, s.Address())
	require.Equal(t, s.Address(), c.Address())
	_, err := Dial(t.Context(), []string{dead, nowhere(t)}, Options{})
	require.ErrorContains(t, err, "connect to "+dead)
	require.ErrorContains(t, err, "\nconnect to ")
	_, err = Dial(t.Context(), nil, Options{})
	require.ErrorContains(t, err, "no address")
}

// Requests wait while the server restarts.
func TestServerRestarts(t *testing.T) {
	t.Parallel()
	s := startReal(t)
	c := dialClient(t, quick, s.address)
	_, err := c.Append(t.Context(), nil, []byte("before"))
	require.NoError(t, err)
	s.stop()
	require.Eventually(t, func() bool { return c.readLink.current() == nil }, time.Minute, time.Millisecond)
	_, err = c.Append(within(t, 20*time.Millisecond), nil, []byte("down"))
	requireOutcome(t, ErrNotApplied, err)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	read := make(chan error)
	go func() {
		_, err := c.Read(context.Background(), 0)
		read <- err
	}()
	s.start()
	require.NoError(t, <-read)
	offset, err := c.Append(t.Context(), nil, []byte("after"))
	require.NoError(t, err)
	require.EqualValues(t, 1, offset)
}

func TestAppendsGoToTheLeader(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		var asked atomic.Int32
		follower := func(leader string) *wiretest.Server {
			return wiretest.StartPiped(t, m, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
				asked.Add(1)
				return wiretest.NotLeader(leader)
			}})
		}
		servers := pipeNetwork{
			"leader:1":      wiretest.StartPiped(t, m, wiretest.Options{}),
			"informed:1":    follower("leader:1"),
			"misinformed:1": follower("nowhere:1"),
			"uninformed:1":  follower(""),
			"uninformed:2":  follower(""),
		}
		for _, test := range []struct {
			addresses []string
			followers int32
		}{
			{[]string{"informed:1"}, 1},
			{[]string{"informed:1", "leader:1"}, 1},
			{[]string{"uninformed:1", "uninformed:2", "leader:1"}, 2},
			{[]string{"misinformed:1", "leader:1"}, 1},
		} {
			asked.Store(0)
			c := dialClient(t, Options{Dial: servers.dial}, test.addresses...)
			for range 3 {
				_, err := c.Append(within(t, time.Minute), nil, []byte("v"))
				require.NoError(t, err, test.addresses)
			}
			require.Equal(t, "leader:1", c.LeaderAddress(), test.addresses)
			require.Equal(t, test.followers, asked.Load(), "one request to each follower in %v", test.addresses)
		}
		require.Len(t, servers["leader:1"].Records(), 12)

		c := dialClient(t, Options{NoRetry: true, Dial: servers.dial}, "informed:1")
		_, err := c.Append(t.Context(), nil, nil)
		op := requireOutcome(t, ErrNotApplied, err)
		require.ErrorIs(t, err, ErrElsewhere)
		require.Equal(t, "leader:1", op.Leader)
	})
}

// If a server refuses the connection, the client connects to another one.
func TestServerWithTooManyConnections(t *testing.T) {
	t.Parallel()
	l := harness.Listen(t)
	defer l.Close()
	go func() {
		for {
			nc, err := l.Accept()
			if err != nil {
				return
			}
			_ = wire.NewDecoder(nc, 0).Fill() // the hello; closing with unread bytes would reset the connection
			_, _ = nc.Write((&wire.Error{Code: wire.CodeOverloaded, Message: "too many"}).AppendTo(nil))
			_ = nc.Close()
		}
	}()
	full := l.Addr().String()
	_, err := Dial(within(t, time.Minute), []string{full}, Options{})
	require.EqualError(t, err, "connect to "+full+": overloaded: too many")
	require.ErrorIs(t, err, ErrElsewhere)

	good := wiretest.Start(t, wiretest.Options{})
	c := dialClient(t, quick, full, good.Address())
	require.Equal(t, good.Address(), c.Address())
}

// The client respects its deadline even if two servers name each other as the leader.
func TestServersThatNameEachOtherAsLeader(t *testing.T) {
	t.Parallel()
	other := make(chan string, 1)
	var once sync.Once
	var second string
	a := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
		once.Do(func() { second = <-other })
		return wiretest.NotLeader(second)
	}})
	var asked atomic.Int32
	b := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
		asked.Add(1)
		return wiretest.NotLeader(a.Address())
	}})
	other <- b.Address()
	c := dialClient(t, Options{Backoff: 20 * time.Millisecond}, a.Address())
	_, err := c.Append(within(t, 100*time.Millisecond), nil, nil)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.Less(t, int(asked.Load()), 10)
}

func TestTemporaryRefusalsAreRetried(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		switch n {
		case 0, 1:
			return wiretest.Refuse(wire.CodeInsufficientISR, "1 of 2")
		case 2:
			return wiretest.Refuse(wire.CodeOverloaded, "too many")
		case 4:
			return wiretest.Refuse(wire.CodeLogFull, "")
		case 5:
			return wiretest.Refuse(wire.CodeQuorumFailed, "")
		}
		return nil
	}})
	c := dialClient(t, quick, s.Address())
	_, err := c.Append(within(t, time.Minute), nil, nil)
	require.NoError(t, err)
	_, err = c.Append(t.Context(), nil, nil)
	requireOutcome(t, ErrNotApplied, err)
	_, err = c.Append(t.Context(), nil, nil)
	requireOutcome(t, ErrMaybeApplied, err)
	require.Len(t, s.Records(), 1)
}

// The client retries reads, but not appends that may have been applied.
func TestLostResponses(t *testing.T) {
	t.Parallel()
	var hang atomic.Bool
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		if hang.Swap(false) {
			return &wiretest.Action{ApplyAndHang: true}
		}
		return nil
	}})
	c := dialClient(t, quick, s.Address())
	b, err := EncodeBatch([]Record{{Value: []byte("v")}}, batch.CodecNone)
	require.NoError(t, err)
	for i, call := range []func() error{
		func() error { _, err := c.Append(t.Context(), nil, []byte("v")); return err },
		func() error { _, err := c.AppendBatch(t.Context(), b); return err },
		func() error { _, err := c.AppendBatchAt(t.Context(), 2, b); return err },
	} {
		hang.Store(true)
		requireOutcome(t, ErrMaybeApplied, call())
		require.Len(t, s.Records(), i+1)
	}
	hang.Store(true)
	_, err = c.Read(t.Context(), 2)
	require.NoError(t, err)
	require.False(t, hang.Load())
}

// cutConn breaks after a number of bytes in each direction. It transfers the bytes before that point.
type cutConn struct {
	net.Conn
	mu         sync.Mutex
	reads, out int
}

var errCut = errors.New("cut")

func (c *cutConn) spend(left *int, want int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := min(*left, want)
	*left -= n
	return n
}

func (c *cutConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b[:c.spend(&c.out, len(b))])
	if err == nil && n < len(b) {
		_ = c.Conn.Close()
		err = errCut
	}
	return n, err
}

func (c *cutConn) Read(b []byte) (int, error) {
	most := c.spend(&c.reads, len(b))
	if most == 0 {
		_ = c.Conn.Close()
		return 0, errCut
	}
	n, err := c.Conn.Read(b[:most])
	c.mu.Lock()
	c.reads += most - n
	c.mu.Unlock()
	return n, err
}

// helloBytes and helloResponseBytes are the sizes of the messages that a client and a real server send before the first
// request.
var (
	helloBytes         = len(wire.HelloRequest{Client: "zue-go/" + wire.Version}.AppendTo(nil))
	helloResponseBytes = len(wire.HelloResponse{Server: "zue-server/" + server.Version}.AppendTo(nil))
)

// cutter returns a Dial function whose n-th connection breaks after limits(n) bytes, counted from the first request.
func cutter(limits func(n int) (reads, writes int)) func(context.Context, string) (net.Conn, error) {
	var n atomic.Int64
	return func(ctx context.Context, address string) (net.Conn, error) {
		var d net.Dialer
		nc, err := d.DialContext(ctx, "tcp", address)
		if err != nil {
			return nil, err
		}
		c := &cutConn{Conn: nc}
		c.reads, c.out = limits(int(n.Add(1)) - 1)
		c.reads += helloResponseBytes
		c.out += helloBytes
		return c, nil
	}
}

const endless = 1 << 40

// The client retries a request that was not sent completely.
func TestConnectionBreaksInARequest(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	opts := quick
	opts.Dial = cutter(func(n int) (int, int) {
		if n < 10 {
			return endless, n * 10
		}
		return endless, endless
	})
	c := dialClient(t, opts, s.Address())
	offset, err := c.Append(within(t, time.Minute), nil, make([]byte, 1000))
	require.NoError(t, err)
	require.Zero(t, offset)
	require.Len(t, s.Records(), 1)
}

func TestConnectionBreaksInAResponse(t *testing.T) {
	t.Parallel()
	s := startReal(t)
	opts := quick
	opts.Dial = cutter(func(n int) (int, int) { return 40 + 200*n, endless })
	c := dialClient(t, opts, s.address)
	_, err := c.Append(t.Context(), nil, make([]byte, 1000))
	require.NoError(t, err)
	rec, err := c.Read(within(t, time.Minute), 0)
	require.NoError(t, err)
	require.Len(t, rec.Value, 1000)
	c2 := dialClient(t, opts, s.address)
	f, err := c2.Fetch(within(t, time.Minute), 0, FetchOptions{Wait: time.Second})
	require.NoError(t, err)
	require.EqualValues(t, 1, f.Next())
}

// The client leaves a server that does not respond.
func TestClientLeavesStalledServer(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
		return &wiretest.Action{Ignore: true}
	}})
	good := wiretest.Start(t, wiretest.Options{})
	good.Append(nil, []byte("v"))
	c := dialClient(t, Options{StallTimeout: 20 * time.Millisecond, Backoff: time.Millisecond},
		s.Address(), good.Address())
	rec, err := c.Read(within(t, time.Minute), 0)
	require.NoError(t, err)
	require.Equal(t, "v", string(rec.Value))
}

func TestNoRetry(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		if n == 0 {
			return &wiretest.Action{Hang: true}
		}
		return nil
	}})
	c := dialClient(t, Options{NoRetry: true}, s.Address())
	_, err := c.Read(t.Context(), 0)
	require.Error(t, err)
	_, err = c.Append(t.Context(), nil, nil)
	require.NoError(t, err, "it has reconnected")
	s.Close()
	_, err = c.Append(within(t, time.Minute), nil, nil)
	require.Error(t, err)
}

func TestCloseEndsWaitingRequests(t *testing.T) {
	t.Parallel()
	s := startReal(t)
	c, err := Dial(t.Context(), []string{s.address}, Options{})
	require.NoError(t, err)
	tail := c.Tail(0, TailOptions{})
	p, err := c.Producer(ProducerOptions{Linger: time.Hour})
	require.NoError(t, err)
	errs := make(chan error, 10)
	require.NoError(t, p.Send(t.Context(), Record{}, func(_ uint64, err error) { errs <- err }))
	var waiting sync.WaitGroup
	waiting.Go(func() {
		require.False(t, tail.Next(t.Context()))
		require.ErrorIs(t, tail.Err(), ErrClosed)
	})
	waiting.Go(func() {
		_, err := c.Fetch(t.Context(), 0, FetchOptions{Wait: time.Minute})
		require.ErrorIs(t, err, ErrClosed)
	})
	require.Eventually(t, func() bool { // both are waiting
		st, err := c.Status(t.Context())
		return err == nil && st.Connections == 3
	}, time.Minute, time.Millisecond)
	require.NoError(t, c.Close())
	waiting.Wait()
	err = <-errs
	requireOutcome(t, ErrNotApplied, err)
	require.ErrorIs(t, err, ErrClosed)
	_, err = c.Append(t.Context(), nil, nil)
	requireOutcome(t, ErrNotApplied, err)
	require.ErrorIs(t, err, ErrClosed)
	requireOutcome(t, ErrNotApplied, p.Send(t.Context(), Record{}, nil))
	require.NoError(t, p.Close())
	require.NoError(t, tail.Close())
	require.NoError(t, c.Close())
	_, err = c.Producer(ProducerOptions{})
	require.ErrorIs(t, err, ErrClosed)
}

// Close also ends a request that waits for a server that is down.
func TestCloseWhileConnecting(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	c, err := Dial(t.Context(), []string{s.Address()}, Options{})
	require.NoError(t, err)
	s.Close()
	failed := make(chan error)
	for range 3 {
		go func() {
			_, err := c.Read(context.Background(), 0)
			failed <- err
		}()
	}
	require.NoError(t, c.Close())
	for range 3 {
		require.ErrorIs(t, <-failed, ErrClosed)
	}
}

// After Close the error is ErrClosed, even if the connection was lost at the same time.
func TestCloseWhileAConnectionIsLost(t *testing.T) {
	t.Parallel()
	var c *Client
	s := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
		c.cancel() // the first step of Close
		return &wiretest.Action{Hang: true}
	}})
	c = dialClient(t, Options{}, s.Address())
	_, err := c.Read(t.Context(), 0)
	require.ErrorIs(t, err, ErrClosed)
}

func TestPausesGrow(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		s := wiretest.StartPiped(t, m, wiretest.Options{})
		var dials []time.Time
		opts := Options{Backoff: 100 * time.Millisecond, MaxBackoff: time.Second, Dial: func(context.Context, string) (net.Conn, error) {
			dials = append(dials, time.Now())
			if len(dials) == 1 {
				near, far := net.Pipe()
				s.Serve(far)
				return near, nil
			}
			return nil, io.ErrUnexpectedEOF
		}}
		c, err := Dial(t.Context(), []string{"a:1", "b:1"}, opts)
		require.NoError(t, err)
		s.Close()
		synctest.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err = c.Read(ctx, 0)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.NoError(t, c.Close())
		require.Greater(t, len(dials), 2*60)
		require.Less(t, len(dials), 2*160)
		for i := 3; i < len(dials)-1; i += 2 {
			pause := dials[i].Sub(dials[i-1])
			d := min(max(dials[i-1].Sub(dials[1])/20, 100*time.Millisecond), time.Second)
			require.LessOrEqual(t, pause, d)
			require.GreaterOrEqual(t, pause, d/2)
			require.Equal(t, dials[i], dials[i+1], "the next address is tried at once")
		}
	})
}

// Connections break at random. Acknowledged records are in the log exactly once, rejected ones are not in it, and the
// others are in it at most once.
func TestAppendsOverBreakingConnections(t *testing.T) {
	t.Parallel()
	s := startReal(t)
	opts := quick
	var mu sync.Mutex
	rng := rand.New(rand.NewPCG(7, 7))
	opts.Dial = cutter(func(int) (int, int) {
		mu.Lock()
		defer mu.Unlock()
		return 1 + rng.IntN(3000), 1 + rng.IntN(6000)
	})
	c := dialClient(t, opts, s.address)
	const workers, each = 8, 200
	outcomes := make([]map[string]uint64, workers)
	unknown := make([]map[string]bool, workers)
	var wg sync.WaitGroup
	for w := range workers {
		outcomes[w], unknown[w] = map[string]uint64{}, map[string]bool{}
		wg.Go(func() {
			for i := range each {
				value := fmt.Sprintf("%d/%d", w, i)
				offset, err := c.Append(context.Background(), nil, []byte(value))
				switch {
				case err == nil:
					outcomes[w][value] = offset
				case errors.Is(err, ErrMaybeApplied):
					unknown[w][value] = true
				default:
					t.Errorf("%s: %v: it may wait for ever, and does not", value, err)
				}
			}
		})
	}
	wg.Wait()
	checkLog(t, s, outcomes, unknown, workers*each)
}

// checkLog compares the log with the acknowledged records and with those whose outcome is unknown.
func checkLog(t *testing.T, s *realServer, acked []map[string]uint64, unknown []map[string]bool, sent int) {
	t.Helper()
	found := map[string]uint64{}
	for offset, value := range s.values() {
		if _, ok := found[value]; ok {
			t.Fatalf("doubled: %s", value)
		}
		found[value] = uint64(offset)
	}
	total, maybe := 0, 0
	for w := range acked {
		for value, offset := range acked[w] {
			total++
			if at, ok := found[value]; !ok || at != offset {
				t.Fatalf("lost: %s at offset %d: %v %d", value, offset, ok, at)
			}
			delete(found, value)
		}
		for value := range unknown[w] {
			maybe++
			delete(found, value)
		}
	}
	require.Empty(t, found, "these records are in the log, although they were rejected")
	require.Equal(t, sent, total+maybe)
	require.Positive(t, total)
	t.Logf("%d acknowledged, %d unknown", total, maybe)
}
