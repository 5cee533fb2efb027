package records_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

func TestBatchAppend(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	require.Equal(t, servertest.Receipt{AppendedBatch: wire.AppendedBatch{First: 0, Count: 2}, Term: 2, Copies: 1},
		p.Batch(servertest.Encoded(batch.CodecNone, "a", "b")))
	require.Equal(t, servertest.Receipt{AppendedBatch: wire.AppendedBatch{First: 2, Count: 3}, Term: 2, Copies: 1},
		p.Batch(servertest.Encoded(batch.CodecZstd, "c", "d", "e")))

	m := servertest.Encoded(batch.CodecNone, "f")
	m.Conditional, m.EndOffset = true, 4
	p.SendBatch(m)
	require.Contains(t, p.Refused(wire.CodeOffsetMismatch), "ends at offset 5")
	m.EndOffset = 5
	require.EqualValues(t, 5, p.Batch(m).First)

	bad := servertest.Encoded(batch.CodecNone, "x")
	bad.Checksum++
	p.SendBatch(bad)
	p.Refused(wire.CodeInvalidMessage)
	bad = servertest.Encoded(batch.CodecNone, "x")
	bad.Body[len(bad.Body)-1]++ // the number of headers
	bad.Checksum = batch.Checksum(bad.Body)
	p.SendBatch(bad)
	p.Refused(wire.CodeInvalidMessage)
	require.EqualValues(t, 6, log.EndOffset())

	// Without sync, the receipt reports no copies on disk.
	addr, _, _ = servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	require.Zero(t, servertest.NewPeer(t, addr).Batch(servertest.Encoded(batch.CodecNone, "a")).Copies)
}

// Small batches that arrive together share log entries, and still succeed or fail by themselves.
func TestSmallBatchesShareEntries(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{})
	const count = 300
	var requests []byte
	for i := range count {
		m := servertest.Encoded(batch.CodecNone, "v")
		m.Conditional, m.EndOffset = true, uint64(i/2) // every second one expects an end that the one before has moved
		var err error
		requests, err = m.AppendTo(requests)
		require.NoError(t, err)
	}
	p, before := servertest.NewPeer(t, addr), log.LastPosition().Index
	_, err := p.Conn.Write(requests)
	require.NoError(t, err)
	for i := range uint64(count / 2) {
		require.Equal(t, servertest.Receipt{AppendedBatch: wire.AppendedBatch{First: i, Count: 1}, Term: 2, Copies: 1},
			p.Receipt())
		p.Refused(wire.CodeOffsetMismatch)
	}
	require.Less(t, log.LastPosition().Index-before, uint64(count/2))
}

// A client sends records, batches and reads in one write, some of them invalid. The responses come in order, and each
// read sees the appends before it.
func TestOrder(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	var out []byte
	bad := servertest.Encoded(batch.CodecNone, "x")
	bad.Checksum++
	for range 50 {
		out, _ = wire.AppendRequest{Value: []byte("one")}.AppendTo(out)
		out, _ = servertest.Encoded(batch.CodecNone, "two", "three").AppendTo(out)
		out, _ = bad.AppendTo(out)
		out, _ = wire.AppendRequest{Value: []byte("four")}.AppendTo(out)
		out = wire.ReadIndexRequest{}.AppendTo(out)
	}
	_, err := p.Conn.Write(out)
	require.NoError(t, err)
	for i := range uint64(50) {
		one, err := wire.Parse[wire.AppendResponse](p.Frame().Payload)
		require.NoError(t, err)
		require.Equal(t, 4*i, one.Offset)
		require.Equal(t, 4*i+1, p.Receipt().First)
		p.Refused(wire.CodeInvalidMessage)
		four, err := wire.Parse[wire.AppendResponse](p.Frame().Payload)
		require.NoError(t, err)
		require.Equal(t, 4*i+3, four.Offset)
		end, err := wire.Parse[wire.ReadIndexResponse](p.Frame().Payload)
		require.NoError(t, err)
		require.Equal(t, 4*i+4, end.End)
	}
}

func TestFetch(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{SegmentBytes: 1 << 20})
	p := servertest.NewPeer(t, addr)
	rng := rand.New(rand.NewPCG(1, 1))
	var want []string
	for i := range 300 {
		noise := make([]byte, 9000) // not compressible
		for k := range noise {
			noise[k] = byte(rng.Uint32())
		}
		v := fmt.Sprint(i, string(noise))
		want = append(want, v)
		if i%3 == 2 {
			p.Batch(servertest.Encoded(batch.Codec(i%5), want[i-2:]...))
		}
	}
	require.Greater(t, log.Metrics().Segments, 2)
	for _, most := range []uint32{0, 1000, 40_000, 1 << 30} {
		var got []string
		for len(got) < len(want) {
			a := p.Fetch(servertest.FetchOne{Offset: uint64(len(got)), MaxBytes: most})
			require.EqualValues(t, 0, a.First)
			require.EqualValues(t, len(want), a.End)
			values := servertest.ValuesOf(t, a, uint64(len(got)))
			require.NotEmpty(t, values)
			got = append(got, values...)
		}
		require.Equal(t, want, got)
	}
	require.Equal(t, want[1:3], servertest.ValuesOf(t, p.Fetch(servertest.FetchOne{Offset: 1}), 1), "within a batch")
	require.Empty(t, p.Fetch(servertest.FetchOne{Offset: 300, MaxBytes: 100}).Data)
	require.Equal(t, wire.CodeInvalidOffset, p.Fetch(servertest.FetchOne{Offset: 301}).Error.Code)
}

// A fetch waits until there are enough entries, its time is up, or the server stops.
func TestFetchWaits(t *testing.T) {
	t.Parallel()
	// Without syncs, the log starts no new segment early, which would end a response.
	addr, s, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	p, q := servertest.NewPeer(t, addr), servertest.NewPeer(t, addr)
	q.Batch(servertest.Encoded(batch.CodecNone, "a"))
	begin := time.Now()
	require.Empty(t, p.Fetch(servertest.FetchOne{Offset: 1, MaxBytes: 1000, MinBytes: 1, WaitMillis: 30}).Data)
	require.GreaterOrEqual(t, time.Since(begin), 30*time.Millisecond)

	// The request before the fetch is answered while the fetch waits.
	out := wire.ReadIndexRequest{}.AppendTo(nil)
	threeBatches := 3 * uint32(len(servertest.Encoded(batch.CodecNone, "b").Body))
	out = servertest.FetchOne{Offset: 0, MaxBytes: 1 << 20, MinBytes: threeBatches, WaitMillis: 60_000}.AppendTo(out)
	begin = time.Now()
	_, err := p.Conn.Write(out)
	require.NoError(t, err)
	require.Equal(t, wire.TypeReadIndexResponse, p.Frame().Type)
	for range 3 {
		q.Batch(servertest.Encoded(batch.CodecNone, "b"))
	}
	got := servertest.ValuesOf(t, p.Fetched(), 0)
	require.Equal(t, []string{"a", "b", "b", "b"}[:len(got)], got)
	require.GreaterOrEqual(t, len(got), 3, "the fetch must wait for MinBytes")
	require.Less(t, time.Since(begin), time.Minute, "the records must end the wait, not WaitMillis")

	p.Send(servertest.FetchOne{Offset: 4, MaxBytes: 1000, MinBytes: 1, WaitMillis: 60_000})
	require.Eventually(t, func() bool { return s.Member.Status().Connections == 2 }, time.Minute, time.Millisecond)
	require.NoError(t, s.Member.Stop(context.Background()))
	f := p.Frame()
	require.Equal(t, wire.TypeFetchResponse, f.Type, "a stopping server answers the fetch")
	require.ErrorIs(t, p.Decoder.Fill(), io.EOF)
}

func TestOffsetForTime(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	p.Batch(servertest.Encoded(batch.CodecNone, "a", "b")) // at 1000
	for ms, want := range map[int64]uint64{-5: 0, 1000: 0, 1001: 2} {
		p.Send(wire.OffsetForTimeRequest{Timestamp: ms})
		m, err := wire.Parse[wire.OffsetForTimeResponse](p.Frame().Payload)
		require.NoError(t, err)
		require.Equal(t, want, m.Offset)
	}
}

func TestStatusAndHello(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncInterval(time.Second)})
	p := servertest.NewPeer(t, addr)
	p.Send(wire.HelloRequest{Version: 9, Client: "test"})
	h, err := wire.Parse[wire.HelloResponse](p.Frame().Payload)
	require.NoError(t, err)
	require.Equal(t, wire.HelloResponse{Version: wire.ProtocolVersion, Server: "zue-server/" + server.Version}, h)
	p.Send(wire.HelloRequest{Version: 1})
	require.Equal(t,
		wire.Refusal{
			Code:    wire.CodeInvalidMessage,
			Message: "hello with version 1: this server needs version 5, so upgrade the client",
		}, p.Refusal())
	p.Batch(servertest.Encoded(batch.CodecNone, "a", "b"))
	p.Send(servertest.CallOf(api.GetStatus, api.None{}))
	m, err := wire.Parse[wire.CallResponse](p.Frame().Payload)
	require.NoError(t, err)
	var st api.Status
	require.NoError(t, json.Unmarshal(m.Result, &st))
	require.Equal(t, "standalone", st.Role)
	require.Equal(t, "interval=1s", st.Sync)
	require.Contains(t, st.SyncMeaning, "survives")
	require.EqualValues(t, 2, st.EndOffset)
	require.Equal(t, 1, st.Connections)
	require.Positive(t, st.FileBytes)
	require.Positive(t, st.LiveBytes, "the active segment counts")

}

// The server refuses connections beyond the limit, and accepts new ones when others are closed.
func TestTooManyConnections(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{}, func(s *broker.Options) { s.Limits.Plan.Connections = 2 })
	p, q := servertest.NewPeer(t, addr), servertest.NewPeer(t, addr)
	p.Batch(servertest.Encoded(batch.CodecNone, "a"))
	q.Batch(servertest.Encoded(batch.CodecNone, "b"))
	third := servertest.NewPeer(t, addr)
	require.Contains(t, third.Refused(wire.CodeOverloaded), "2 connections")
	require.ErrorIs(t, third.Decoder.Fill(), io.EOF)
	_, metrics := servertest.Get(t, "http://"+addr+"/metrics")
	require.Contains(t, metrics, `zue_limit_reached_total{limit="connections"} 1`)
	require.NoError(t, p.Conn.Close())
	require.Eventually(t, func() bool {
		r := servertest.NewPeer(t, addr)
		r.Send(wire.ReadIndexRequest{})
		return r.Frame().Type == wire.TypeReadIndexResponse
	}, time.Minute, time.Millisecond)
	require.ErrorContains(t, (&server.Options{MaxConnections: -1}).Validate(), "MaxConnections")
}

// The server refuses frames that are longer than the limit of their type.
func TestFrameLimits(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	m := servertest.OneBatch{AppendBatch: wire.AppendBatch{Body: make([]byte, wire.MaxBatchBody)}}
	p.SendBatch(m) // it fits in a frame, but is not a batch
	p.Refused(wire.CodeInvalidMessage)
	head := []byte{1, 0, 0xa0, 0, byte(wire.TypeAppendRequest)} // 10 MiB + 1 B
	_, err := p.Conn.Write(head)
	require.NoError(t, err)
	p.Refused(wire.CodeInvalidMessage)
	require.ErrorIs(t, p.Decoder.Fill(), io.EOF)
}
