package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/wiretest"
)

// Like TestProducersOverBreakingConnections, but no record fails, and each one is in the log exactly once, in the order
// of Send.
func TestIdempotentProducersOverBreakingConnections(t *testing.T) {
	t.Parallel()
	s, c := withBreakingConnections(t, 6)
	const workers, each = 3, 5000
	offsets := make([][]uint64, workers)
	restarts := newRestarts()
	var wg sync.WaitGroup
	for w := range workers {
		wg.Go(func() {
			p, err := c.Producer(ProducerOptions{
				MaxBytes: 2000, Codec: batch.Codec(w), MaxBuffered: 20_000, Idempotent: true,
			})
			if err != nil {
				t.Error(err)
				return
			}
			defer p.Close()
			for i := range each {
				restarts.awaitTurn(i, each)
				err := p.Send(context.Background(), Record{Value: fmt.Appendf(nil, "%d/%d", w, i)}, func(offset uint64, err error) {
					if err != nil || len(offsets[w]) != i {
						t.Errorf("%d/%d: %v", w, i, err)
					}
					offsets[w] = append(offsets[w], offset)
				})
				if err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	restarts.run(t, s)
	wg.Wait()
	values := s.values()
	require.Len(t, values, workers*each)
	for w := range workers {
		require.Len(t, offsets[w], each)
		for i, offset := range offsets[w] {
			require.Equal(t, fmt.Sprintf("%d/%d", w, i), values[offset])
			require.True(t, i == 0 || offset > offsets[w][i-1])
		}
	}
}

// idempotent returns a producer whose batches have one record. script answers them.
func idempotent(t *testing.T, m *server.Member, o ProducerOptions, script func(n int, h batch.Header) *wiretest.Action) (*Producer, *wiretest.Server) {
	n := -1
	c, s := bubbled(t, m, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if f.Type == wire.TypeProducerRequest {
			return nil
		}
		n++
		m, err := wire.Parse[wire.BatchAppendRequest](f.Payload)
		require.NoError(t, err)
		h, err := batch.ParseHeader(m.Batches[0].Body)
		require.NoError(t, err)
		require.GreaterOrEqual(t, h.ProducerID, int64(0))
		return script(n, h)
	}}, Options{})
	o.MaxBytes, o.Idempotent = 1, true
	return newProducer(t, c, o), s
}

// If a batch may have been appended, its outcome stays ErrMaybeApplied, whatever later attempts return.
func TestIdempotentBatchStaysMaybeApplied(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		p, _ := idempotent(t, m, ProducerOptions{Timeout: 10 * time.Second}, func(n int, h batch.Header) *wiretest.Action {
			if n == 0 {
				return wiretest.Refuse(wire.CodeQuorumFailed, "")
			}
			if h.BaseSequence > 0 {
				return wiretest.Refuse(wire.CodeSequenceGap, "")
			}
			return wiretest.Refuse(wire.CodeInsufficientISR, "")
		})
		errs := make([]error, 3)
		for i := range errs {
			require.NoError(t, p.Send(t.Context(), Record{}, func(_ uint64, err error) { errs[i] = err }))
		}
		require.NoError(t, p.Flush(t.Context()))
		requireOutcome(t, ErrMaybeApplied, errs[0])
		requireOutcome(t, ErrNotApplied, errs[1])
		requireOutcome(t, ErrNotApplied, errs[2])
	})
}

// The producer retries batches that were refused because of a gap, and stops after a final error.
func TestIdempotentProducerRetriesAfterAGap(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		next, attempts, sent := int32(0), 0, make(chan struct{})
		p, s := idempotent(t, m, ProducerOptions{}, func(n int, h batch.Header) *wiretest.Action {
			attempts++
			switch {
			case n == 2: // the third batch, while the fourth and the fifth are in flight
				<-sent
				return wiretest.Refuse(wire.CodeReplicationTimeout, "")
			case h.BaseSequence > next:
				return wiretest.Refuse(wire.CodeSequenceGap, "")
			case h.BaseSequence == 8:
				return wiretest.Refuse(wire.CodeProducerFenced, "")
			}
			next++
			return nil
		})
		errs := make([]error, 10)
		for i := range errs {
			require.NoError(t, p.Send(t.Context(), Record{Value: fmt.Append(nil, i)}, func(_ uint64, err error) { errs[i] = err }))
		}
		close(sent)
		require.NoError(t, p.Flush(t.Context()))
		require.NoError(t, errors.Join(errs[:8]...))
		requireOutcome(t, ErrNotApplied, errs[8])
		requireOutcome(t, ErrNotApplied, errs[9])
		var got string
		for _, r := range s.Records() {
			got += string(r.Value)
		}
		require.Equal(t, "01234567", got)
		require.Greater(t, attempts, 10)
		requireOutcome(t, ErrNotApplied, p.Send(t.Context(), Record{}, nil))
	})
}

// A server with an empty log takes over the address. It knows neither the producer's id nor its sequence numbers.
func TestIdempotentProducerContinuesInANewLog(t *testing.T) {
	t.Parallel()
	s := startReal(t)
	p := newProducer(t, dialClient(t, Options{}, s.address), ProducerOptions{Idempotent: true, MaxBytes: 1})
	for range 3 {
		var want []string
		for i := range 20 {
			want = append(want, fmt.Sprint(i))
			require.NoError(t, p.Send(t.Context(), Record{Value: []byte(want[i])}, func(_ uint64, err error) { require.NoError(t, err) }))
		}
		require.NoError(t, p.Flush(t.Context()))
		require.Equal(t, want, s.values())
		s.stop()
		s.dir = t.TempDir()
		s.start()
	}
}

func TestSequenceNumbersWrapToZero(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		var sequences []int32
		p, _ := idempotent(t, m, ProducerOptions{}, func(n int, h batch.Header) *wiretest.Action {
			sequences = append(sequences, h.BaseSequence)
			// The server does not know the earlier batches.
			b := wire.AppendedBatch{First: uint64(n), Count: uint32(h.Count)}
			return &wiretest.Action{Reply: wire.BatchAppendResponse{Term: 1, Copies: 1, Batches: []wire.AppendedBatch{b}}.AppendTo(nil)}
		})
		p.producerID = producerID{assigned: true, id: 7, nextSequence: math.MaxInt32}
		for range 3 {
			require.NoError(t, p.Send(t.Context(), Record{}, func(_ uint64, err error) { require.NoError(t, err) }))
		}
		require.NoError(t, p.Flush(t.Context()))
		require.Equal(t, []int32{math.MaxInt32, 0, 1}, sequences)
	})
}

func TestIdempotentProducerLimits(t *testing.T) {
	t.Parallel()
	s := startReal(t)
	c := dialClient(t, Options{}, s.address)
	_, err := c.Producer(ProducerOptions{Idempotent: true, MaxInFlight: 6})
	require.ErrorContains(t, err, "MaxInFlight is 6")
	p := newProducer(t, c, ProducerOptions{Idempotent: true})
	var size *wire.BatchSizeError
	require.ErrorAs(t, p.Send(t.Context(), Record{Value: make([]byte, wire.MaxRecord)}, nil), &size)
}
