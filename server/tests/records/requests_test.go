package server

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// message is a request.
type message interface{ AppendTo([]byte) []byte }

// callOf returns the request for an operation.
func callOf[A, R any](op api.Op[A, R], argument A) wire.CallRequest {
	m, err := op.Request(argument)
	if err != nil {
		panic(err)
	}
	return m
}

// peer is a client connection.
type peer struct {
	t testing.TB
	c net.Conn
	d *wire.Decoder
}

func newPeer(t testing.TB, addr string) *peer { return peerOn(t, dial(t, addr)) }

func peerOn(t testing.TB, c net.Conn) *peer {
	return &peer{t, c, wire.NewDecoder(c, wire.MaxLargeFrame)}
}

func (p *peer) send(m message) {
	p.t.Helper()
	_, err := p.c.Write(m.AppendTo(nil))
	require.NoError(p.t, err)
}

// frame returns the next response.
func (p *peer) frame() wire.Frame {
	p.t.Helper()
	for {
		f, ok, err := p.d.Next()
		require.NoError(p.t, err)
		if ok {
			return f
		}
		require.NoError(p.t, p.d.Fill())
	}
}

// refused reads an error response, checks its code, and returns its message.
func (p *peer) refused(code wire.Code) string {
	p.t.Helper()
	f := p.frame()
	require.Equal(p.t, wire.TypeError, f.Type)
	e, err := wire.ParseError(f.Payload)
	require.NoError(p.t, err)
	require.Equal(p.t, code, e.Code, e.Message)
	return e.Message
}

// hello sends a hello. From then on, the server sends refusals instead of error responses.
func (p *peer) hello() {
	p.t.Helper()
	p.send(wire.HelloRequest{Version: wire.ProtocolVersion, Client: "test"})
	require.Equal(p.t, wire.TypeHelloResponse, p.frame().Type)
}

// refusal reads a refusal.
func (p *peer) refusal() wire.Refusal {
	p.t.Helper()
	f := p.frame()
	require.Equal(p.t, wire.TypeRefusal, f.Type)
	m, err := wire.Parse[wire.Refusal](f.Payload)
	require.NoError(p.t, err)
	return m
}

// oneBatch is a request to append one batch.
type oneBatch struct {
	wire.AppendBatch
}

func (m oneBatch) AppendTo(dst []byte) ([]byte, error) {
	return wire.BatchAppendRequest{Batches: []wire.AppendBatch{m.AppendBatch}}.AppendTo(dst)
}

// receipt is the response to a oneBatch.
type receipt struct {
	wire.AppendedBatch
	Term   uint64
	Copies uint32
}

// parseReceipt is like wire.Parse[wire.BatchAppendResponse], for one batch.
func parseReceipt(payload []byte) (receipt, error) {
	m, err := wire.Parse[wire.BatchAppendResponse](payload)
	if err != nil || len(m.Batches) != 1 {
		return receipt{}, fmt.Errorf("receipt for %d batches: %w", len(m.Batches), err)
	}
	return receipt{m.Batches[0], m.Term, m.Copies}, nil
}

// fetchOne is a request to fetch records of one partition.
type fetchOne struct {
	Partition                      uint32
	Offset                         uint64
	MaxBytes, MinBytes, WaitMillis uint32
}

func (m fetchOne) AppendTo(dst []byte) []byte {
	return wire.FetchRequest{
		MaxBytes: m.MaxBytes, MinBytes: m.MinBytes, WaitMillis: m.WaitMillis,
		Partitions: []wire.FetchPartition{{Partition: m.Partition, Offset: m.Offset}},
	}.AppendTo(dst)
}

func (p *peer) batch(m oneBatch) receipt {
	p.t.Helper()
	p.sendBatch(m)
	return p.receipt()
}

func (p *peer) sendBatch(m oneBatch) {
	p.t.Helper()
	b, err := m.AppendTo(nil)
	require.NoError(p.t, err)
	_, err = p.c.Write(b)
	require.NoError(p.t, err)
}

func (p *peer) receipt() receipt {
	p.t.Helper()
	f := p.frame()
	if f.Type == wire.TypeError {
		e, _ := wire.ParseError(f.Payload)
		p.t.Fatal(e)
	}
	m, err := parseReceipt(f.Payload)
	require.NoError(p.t, err)
	return m
}

func (p *peer) fetch(m fetchOne) wire.FetchedPartition {
	p.t.Helper()
	p.send(m)
	return p.fetched()
}

// fetched reads the response to a fetchOne.
func (p *peer) fetched() wire.FetchedPartition {
	p.t.Helper()
	f := p.frame()
	require.Equal(p.t, wire.TypeFetchResponse, f.Type)
	a, err := wire.Parse[wire.FetchResponse](f.Payload)
	require.NoError(p.t, err)
	require.Len(p.t, a.Partitions, 1)
	return a.Partitions[0]
}

// encoded returns a request to append a batch with these values.
func encoded(codec batch.Codec, values ...string) oneBatch {
	records := make([]storage.Record, len(values))
	for i, v := range values {
		records[i].Value = []byte(v)
	}
	body, err := batch.AppendCompressed(nil, records, 1000, codec)
	if err != nil {
		panic(err)
	}
	return oneBatch{AppendBatch: wire.AppendBatch{Checksum: batch.Checksum(body), Body: body}}
}

// valuesOf returns the values of a fetched partition, starting at offset.
func valuesOf(t testing.TB, a wire.FetchedPartition, offset uint64) (values []string) {
	t.Helper()
	require.Nil(t, a.Error)
	add := func(records *batch.Reader, err error) {
		require.NoError(t, err)
		for rec := (storage.Record{}); ; {
			ok, err := records.Next(&rec)
			require.NoError(t, err)
			if !ok {
				return
			}
			if rec.Offset >= offset {
				values = append(values, string(rec.Value))
			}
		}
	}
	for rest := a.Data; len(rest) > 0; {
		position, after, err := wire.ParseBatchPosition(rest)
		require.NoError(t, err)
		if a.Partition == wire.WholeLog {
			rest = after
		}
		f, after, err := batch.ParseFrame(rest)
		require.NoError(t, err)
		require.Equal(t, f.Checksum, batch.Checksum(f.Body))
		if a.Partition == wire.WholeLog {
			f.Offset = position.GlobalOffset
		}
		records, err := batch.Open(f.Body, f.Offset, storage.MaxDecompressedBytes)
		add(&records, err)
		rest = after
	}
	return values
}

func TestBatchAppend(t *testing.T) {
	t.Parallel()
	addr, _, log := start(t, storage.Options{})
	p := newPeer(t, addr)
	require.Equal(t, receipt{wire.AppendedBatch{First: 0, Count: 2}, 2, 1}, p.batch(encoded(batch.CodecNone, "a", "b")))
	require.Equal(t, receipt{wire.AppendedBatch{First: 2, Count: 3}, 2, 1},
		p.batch(encoded(batch.CodecZstd, "c", "d", "e")))

	m := encoded(batch.CodecNone, "f")
	m.Conditional, m.EndOffset = true, 4
	p.sendBatch(m)
	require.Contains(t, p.refused(wire.CodeOffsetMismatch), "ends at offset 5")
	m.EndOffset = 5
	require.EqualValues(t, 5, p.batch(m).First)

	bad := encoded(batch.CodecNone, "x")
	bad.Checksum++
	p.sendBatch(bad)
	p.refused(wire.CodeInvalidMessage)
	bad = encoded(batch.CodecNone, "x")
	bad.Body[len(bad.Body)-1]++ // the number of headers
	bad.Checksum = batch.Checksum(bad.Body)
	p.sendBatch(bad)
	p.refused(wire.CodeInvalidMessage)
	require.EqualValues(t, 6, log.EndOffset())

	// Without sync, the receipt reports no copies on disk.
	addr, _, _ = start(t, storage.Options{Sync: storage.SyncNever()})
	require.Zero(t, newPeer(t, addr).batch(encoded(batch.CodecNone, "a")).Copies)
}

// A client sends records, batches and reads in one write, some of them invalid. The responses come in order, and each
// read sees the appends before it.
func TestOrder(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	var out []byte
	bad := encoded(batch.CodecNone, "x")
	bad.Checksum++
	for range 50 {
		out, _ = wire.AppendRequest{Value: []byte("one")}.AppendTo(out)
		out, _ = encoded(batch.CodecNone, "two", "three").AppendTo(out)
		out, _ = bad.AppendTo(out)
		out, _ = wire.AppendRequest{Value: []byte("four")}.AppendTo(out)
		out = wire.ReadIndexRequest{}.AppendTo(out)
	}
	_, err := p.c.Write(out)
	require.NoError(t, err)
	for i := range uint64(50) {
		one, err := wire.Parse[wire.AppendResponse](p.frame().Payload)
		require.NoError(t, err)
		require.Equal(t, 4*i, one.Offset)
		require.Equal(t, 4*i+1, p.receipt().First)
		p.refused(wire.CodeInvalidMessage)
		four, err := wire.Parse[wire.AppendResponse](p.frame().Payload)
		require.NoError(t, err)
		require.Equal(t, 4*i+3, four.Offset)
		end, err := wire.Parse[wire.ReadIndexResponse](p.frame().Payload)
		require.NoError(t, err)
		require.Equal(t, 4*i+4, end.End)
	}
}

func TestFetch(t *testing.T) {
	t.Parallel()
	addr, _, log := start(t, storage.Options{SegmentBytes: 1 << 20})
	p := newPeer(t, addr)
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
			p.batch(encoded(batch.Codec(i%5), want[i-2:]...))
		}
	}
	require.Greater(t, log.Metrics().Segments, 2)
	for _, most := range []uint32{0, 1000, 40_000, 1 << 30} {
		var got []string
		for len(got) < len(want) {
			a := p.fetch(fetchOne{Offset: uint64(len(got)), MaxBytes: most})
			require.EqualValues(t, 0, a.First)
			require.EqualValues(t, len(want), a.End)
			values := valuesOf(t, a, uint64(len(got)))
			require.NotEmpty(t, values)
			got = append(got, values...)
		}
		require.Equal(t, want, got)
	}
	require.Equal(t, want[1:3], valuesOf(t, p.fetch(fetchOne{Offset: 1}), 1), "within a batch")
	require.Empty(t, p.fetch(fetchOne{Offset: 300, MaxBytes: 100}).Data)
	require.Equal(t, wire.CodeInvalidOffset, p.fetch(fetchOne{Offset: 301}).Error.Code)
}

// A fetch waits until there are enough entries, its time is up, or the server stops.
func TestFetchWaits(t *testing.T) {
	t.Parallel()
	// Without syncs, the log starts no new segment early, which would end a response.
	addr, s, _ := start(t, storage.Options{Sync: storage.SyncNever()})
	p, q := newPeer(t, addr), newPeer(t, addr)
	q.batch(encoded(batch.CodecNone, "a"))
	begin := time.Now()
	require.Empty(t, p.fetch(fetchOne{Offset: 1, MaxBytes: 1000, MinBytes: 1, WaitMillis: 30}).Data)
	require.GreaterOrEqual(t, time.Since(begin), 30*time.Millisecond)

	// The request before the fetch is answered while the fetch waits.
	out := wire.ReadIndexRequest{}.AppendTo(nil)
	threeBatches := 3 * uint32(len(encoded(batch.CodecNone, "b").Body))
	out = fetchOne{Offset: 0, MaxBytes: 1 << 20, MinBytes: threeBatches, WaitMillis: 60_000}.AppendTo(out)
	begin = time.Now()
	_, err := p.c.Write(out)
	require.NoError(t, err)
	require.Equal(t, wire.TypeReadIndexResponse, p.frame().Type)
	for range 3 {
		q.batch(encoded(batch.CodecNone, "b"))
	}
	got := valuesOf(t, p.fetched(), 0)
	require.Equal(t, []string{"a", "b", "b", "b"}[:len(got)], got)
	require.GreaterOrEqual(t, len(got), 3, "the fetch must wait for MinBytes")
	require.Less(t, time.Since(begin), time.Minute, "the records must end the wait, not WaitMillis")

	p.send(fetchOne{Offset: 4, MaxBytes: 1000, MinBytes: 1, WaitMillis: 60_000})
	require.Eventually(t, func() bool { return s.member.Status().Connections == 2 }, time.Minute, time.Millisecond)
	require.NoError(t, s.member.Stop(context.Background()))
	f := p.frame()
	require.Equal(t, wire.TypeFetchResponse, f.Type, "a stopping server answers the fetch")
	require.ErrorIs(t, p.d.Fill(), io.EOF)
}

func TestOffsetForTime(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	p.batch(encoded(batch.CodecNone, "a", "b")) // at 1000
	for ms, want := range map[int64]uint64{-5: 0, 1000: 0, 1001: 2} {
		p.send(wire.OffsetForTimeRequest{Timestamp: ms})
		m, err := wire.Parse[wire.OffsetForTimeResponse](p.frame().Payload)
		require.NoError(t, err)
		require.Equal(t, want, m.Offset)
	}
}

func TestStatusAndHello(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{Sync: storage.SyncInterval(time.Second)})
	p := newPeer(t, addr)
	p.send(wire.HelloRequest{Version: 9, Client: "test"})
	h, err := wire.Parse[wire.HelloResponse](p.frame().Payload)
	require.NoError(t, err)
	require.Equal(t, wire.HelloResponse{Version: wire.ProtocolVersion, Server: "zue-server/" + Version}, h)
	p.send(wire.HelloRequest{Version: 1})
	require.Equal(t, wire.Refusal{Code: wire.CodeInvalidMessage, Message: "hello with version 1: this server needs version 5, so upgrade the client"}, p.refusal())
	p.batch(encoded(batch.CodecNone, "a", "b"))
	p.send(callOf(api.GetStatus, api.None{}))
	m, err := wire.Parse[wire.CallResponse](p.frame().Payload)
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
	addr, _, _ := start(t, storage.Options{}, func(s *broker.Options) { s.Limits.Plan.Connections = 2 })
	p, q := newPeer(t, addr), newPeer(t, addr)
	p.batch(encoded(batch.CodecNone, "a"))
	q.batch(encoded(batch.CodecNone, "b"))
	third := newPeer(t, addr)
	require.Contains(t, third.refused(wire.CodeOverloaded), "2 connections")
	require.ErrorIs(t, third.d.Fill(), io.EOF)
	_, metrics := fetch(t, "http://"+addr+"/metrics")
	require.Contains(t, metrics, `zue_limit_reached_total{limit="connections"} 1`)
	require.NoError(t, p.c.Close())
	require.Eventually(t, func() bool {
		r := newPeer(t, addr)
		r.send(wire.ReadIndexRequest{})
		return r.frame().Type == wire.TypeReadIndexResponse
	}, time.Minute, time.Millisecond)
	require.ErrorContains(t, (&Options{MaxConnections: -1}).Validate(), "MaxConnections")
}

// The server refuses frames that are longer than the limit of their type.
func TestFrameLimits(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	m := oneBatch{AppendBatch: wire.AppendBatch{Body: make([]byte, wire.MaxBatchBody)}}
	p.sendBatch(m) // it fits in a frame, but is not a batch
	p.refused(wire.CodeInvalidMessage)
	head := []byte{1, 0, 0xa0, 0, byte(wire.TypeAppendRequest)} // 10 MiB + 1 B
	_, err := p.c.Write(head)
	require.NoError(t, err)
	p.refused(wire.CodeInvalidMessage)
	require.ErrorIs(t, p.d.Fill(), io.EOF)
}
