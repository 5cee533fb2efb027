package client

import (
	"context"
	"errors"
	"math"
	"net"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/wiretest"
)

// fetched returns the response to a fetch.
func fetched(partitions ...wire.FetchedPartition) *wiretest.Action {
	return &wiretest.Action{Reply: wire.FetchResponse{Partitions: partitions}.AppendTo(nil)}
}

// If batches have correct checksums, but impossible offsets, a tail neither skips nor repeats records.
func TestTailOfForgedBatches(t *testing.T) {
	t.Parallel()
	for name, responses := range map[string]map[uint64][]byte{
		"a batch beyond the end": {0: append(framedBatches(t, 0, 5), framedBatches(t, 200, 205)...)},
		"a repeated batch":       {0: framedBatches(t, 0, 5), 5: framedBatches(t, 0, 5)},
	} {
		t.Run(name, func(t *testing.T) {
			s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
				m, err := wire.Parse[wire.FetchRequest](f.Payload)
				if err != nil || responses[m.Partitions[0].Offset] == nil {
					return &wiretest.Action{Ignore: true}
				}
				return fetched(wire.FetchedPartition{End: 100, Data: responses[m.Partitions[0].Offset]})
			}})
			tail := dialClient(t, Options{}, s.Address()).Tail(0, TailOptions{})
			defer tail.Close()
			next := uint64(0)
			for ; tail.Next(t.Context()); next++ {
				require.Equal(t, next, tail.Record().Offset)
			}
			require.ErrorIs(t, tail.Err(), ErrCorrupt)
		})
	}
}

// A receipt for a different number of records is an error.
func TestReceiptForOtherRecords(t *testing.T) {
	t.Parallel()
	for _, b := range []wire.AppendedBatch{{First: 5, Count: 1}, {First: math.MaxUint64, Count: 3}} {
		m := wire.BatchAppendResponse{Batches: []wire.AppendedBatch{b}}
		s := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
			return &wiretest.Action{Reply: m.AppendTo(nil)}
		}})
		c := dialClient(t, Options{}, s.Address())
		b, err := EncodeBatch(make([]Record, 3), batch.CodecNone)
		require.NoError(t, err)
		_, err = c.AppendBatch(t.Context(), b)
		requireOutcome(t, ErrMaybeApplied, err)
		require.ErrorIs(t, err, ErrProtocol)
	}
}

// A batch does not overtake another one that has failed in the meantime on the old connection.
func TestBatchIsQueuedAgainAfterAFailure(t *testing.T) {
	t.Parallel()
	p := &Producer{wakeSender: make(chan struct{}, 1), inFlight: 1, queue: []*outBatch{{serial: 1}, {serial: 3}}}
	c := &conn{}
	p.pendingRetry = &failure{}
	ok, err := p.assignOrRequeue(&outBatch{serial: 2}, c)
	require.False(t, ok)
	require.NoError(t, err)
	require.Len(t, p.wakeSender, 1, "the sender must call retry")
	require.Zero(t, p.inFlight)
	for i, b := range p.queue {
		require.Equal(t, uint64(i+1), b.serial)
	}
	p.pendingRetry, p.stopErr = nil, errors.New("stopped")
	_, err = p.assignOrRequeue(&outBatch{}, c)
	require.ErrorIs(t, err, p.stopErr)
}

// late is a context whose deadline has passed, but which has not ended yet.
type late struct{ context.Context }

func (late) Deadline() (time.Time, bool) { return time.Unix(1, 0), true }

// If the context ends while dialling, the error says so, whatever the dialler returns.
func TestContextEndsWhileDialling(t *testing.T) {
	t.Parallel()
	cut := &net.OpError{Op: "dial", Net: "tcp", Err: os.ErrDeadlineExceeded}
	cancelable, cancel := context.WithCancel(t.Context())
	defer cancel()
	passing, done := context.WithTimeout(t.Context(), time.Second)
	defer done()
	nothing := func(context.Context) {}
	for _, c := range []struct {
		name string
		ctx  context.Context
		dial func(ctx context.Context) // what happens while dialling
		want error                     // nil: only the dialler's error
	}{
		{"deadline passes", passing, func(ctx context.Context) { <-ctx.Done() }, context.DeadlineExceeded},
		{"deadline has passed, context behind", late{t.Context()}, nothing, context.DeadlineExceeded},
		{"canceled", cancelable, func(context.Context) { cancel() }, context.Canceled},
		{"going on", t.Context(), nothing, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			opts := Options{Dial: func(ctx context.Context, _ string) (net.Conn, error) {
				c.dial(ctx)
				return nil, cut
			}}
			_, err := Dial(c.ctx, []string{"a:1", "b:2"}, opts)
			require.ErrorIs(t, err, os.ErrDeadlineExceeded)
			var op *OpError
			require.ErrorAs(t, err, &op)
			for _, stop := range []error{context.DeadlineExceeded, context.Canceled} {
				require.Equal(t, stop == c.want, errors.Is(err, stop), "%v: %v", stop, err)
			}
		})
	}
}

// If the context ends during a retry, the error contains the last refusal.
func TestContextEndsAfterARefusal(t *testing.T) {
	t.Parallel()
	for name, connects := range map[string]bool{"while connecting": false, "before it is sent": true} {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			s := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
				return wiretest.NotLeader("b:2")
			}})
			opts := Options{Dial: func(dialling context.Context, address string) (net.Conn, error) {
				if address == "b:2" {
					cancel()
					if !connects {
						return nil, dialling.Err()
					}
				}
				return new(net.Dialer).DialContext(context.WithoutCancel(dialling), "tcp", s.Address())
			}}
			c := dialClient(t, opts, s.Address())
			_, err := c.Append(ctx, nil, nil)
			requireOutcome(t, ErrNotApplied, err)
			require.ErrorIs(t, err, context.Canceled)
			var refusal *wire.Error
			require.ErrorAs(t, err, &refusal)
			require.Equal(t, wire.CodeNotLeader, refusal.Code)
			require.Empty(t, s.Records())
		})
	}
}

// A fetch whose context has ended leaves no connection open.
func TestCanceledFetchesCloseTheirConnections(t *testing.T) {
	t.Parallel()
	s := startReal(t)
	c := dialClient(t, Options{}, s.address)
	for range 20 {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Millisecond)
		_, err := c.Fetch(ctx, 0, FetchOptions{Wait: 10 * time.Second})
		cancel()
		require.ErrorIs(t, err, context.DeadlineExceeded)
	}
	require.Eventually(t, func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		up := 0
		for _, cn := range c.conns {
			if cn.usable() {
				up++
			}
		}
		return up == 1
	}, time.Minute, time.Millisecond)
}

// A record with an invalid timestamp is refused, and the others of its batch are appended.
func TestProducerRefusesAnExtremeTimestamp(t *testing.T) {
	t.Parallel()
	c := dialClient(t, Options{}, startReal(t).address)
	require.NoError(t, c.AlterTopics(t.Context(), Settings{"message.timestamp.after.max.ms": "9223372036854775807"}, "default"))
	p := newProducer(t, c, ProducerOptions{Linger: 5 * time.Millisecond})
	for _, ts := range []int64{math.MinInt64, 1, math.MaxInt64, -maxTimestamp, maxTimestamp} {
		err := p.Send(t.Context(), Record{Timestamp: ts}, func(_ uint64, err error) { require.NoError(t, err) })
		require.Equal(t, ts < -maxTimestamp || ts > maxTimestamp, err != nil, "%d: %v", ts, err)
	}
	require.NoError(t, p.Flush(t.Context()))
}

// Lingering records are sent when another record needs their buffer space. The callback may be nil.
func TestProducerDoesNotLingerWhenFull(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		c, s := bubbled(t, m, wiretest.Options{}, Options{})
		p := newProducer(t, c, ProducerOptions{Linger: time.Hour, MaxBuffered: 100})
		began := time.Now()
		for range 3 {
			require.NoError(t, p.Send(t.Context(), Record{Value: make([]byte, 60)}, nil))
		}
		require.Equal(t, began, time.Now())
		require.NoError(t, p.Flush(t.Context()))
		require.Len(t, s.Records(), 3)
	})
}

// If the server answers fetches without waiting, the tail pauses between them.
func TestTailOfAServerThatDoesNotWait(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		asked := 0
		c, _ := bubbled(t, m, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
			asked++
			return fetched(wire.FetchedPartition{})
		}}, Options{})
		tail := c.Tail(0, TailOptions{Wait: -1})
		defer tail.Close()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.False(t, tail.Next(ctx))
		require.ErrorIs(t, tail.Err(), context.DeadlineExceeded)
		require.Less(t, asked, 200)
	})
}
