package server

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"net"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
)

// producer requests a producer id.
func (p *peer) producer() int64 {
	p.t.Helper()
	p.send(wire.ProducerRequest{})
	m, err := wire.Parse[wire.ProducerResponse](p.frame().Payload)
	require.NoError(p.t, err)
	return m.ID
}

// produced returns a batch from a producer.
func produced(id int64, epoch int16, sequence int32, values ...string) oneBatch {
	m := encoded(batch.CodecNone, values...)
	if err := batch.SetProducer(m.Body, id, epoch, sequence); err != nil {
		panic(err)
	}
	m.Checksum = batch.Checksum(m.Body)
	return m
}

func TestIdempotentAppend(t *testing.T) {
	t.Parallel()
	addr, _, log := start(t, storage.Options{})
	p := newPeer(t, addr)
	a, b := p.producer(), p.producer()
	require.NotEqual(t, a, b)
	require.Equal(t, receipt{wire.AppendedBatch{First: 0, Count: 2}, 2, 1}, p.batch(produced(a, 0, 0, "a", "b")))
	require.Equal(t, receipt{wire.AppendedBatch{First: 0, Count: 2, Duplicate: true}, 2, 1},
		p.batch(produced(a, 0, 0, "a", "b")))
	require.EqualValues(t, 2, p.batch(produced(b, 0, 0, "c")).First)
	p.sendBatch(produced(a, 0, 3, "x"))
	require.Contains(t, p.refused(wire.CodeSequenceGap), "next sequence: 2")
	for i := range int32(6) {
		require.EqualValues(t, 3+i, p.batch(produced(a, 0, 2+i, "d")).First)
	}
	p.sendBatch(produced(a, 0, 0, "a", "b"))
	p.refused(wire.CodeDuplicateForgotten)
	require.EqualValues(t, 9, p.batch(produced(a, 1, 0, "e")).First)
	p.sendBatch(produced(a, 0, 8, "x"))
	p.refused(wire.CodeProducerFenced)
	require.EqualValues(t, 10, log.EndOffset())
}

func TestIdempotentAppendAfterRestart(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	o := storage.Options{FS: mem, SegmentBytes: storage.MinSegmentBytes}
	serve := func(f func(p *peer)) {
		m := startSingle(t, harness.Listen(t).(*net.TCPListener), "d", o)
		f(newPeer(t, m.Addr().String()))
		require.NoError(t, m.Stop(context.Background()))
	}
	var id int64
	serve(func(p *peer) {
		id = p.producer()
		require.EqualValues(t, 0, p.batch(produced(id, 0, 0, "a")).First)
		// The disk is full: the batch is not in the log, and can be retried.
		mem.Inject(func(op vfs.Op, _ string) error {
			if op == vfs.OpAllocate {
				return syscall.ENOSPC
			}
			return nil
		})
		large := string(make([]byte, 3*storage.MinSegmentBytes))
		p.sendBatch(produced(id, 0, 1, large))
		require.Contains(t, p.refused(wire.CodeLogFull), "zue-client topic trim")
		mem.Inject(nil)
		require.False(t, p.batch(produced(id, 0, 1, large)).Duplicate)
	})
	serve(func(p *peer) {
		require.True(t, p.batch(produced(id, 0, 1, string(make([]byte, 3*storage.MinSegmentBytes)))).Duplicate)
		require.EqualValues(t, 2, p.batch(produced(id, 0, 2, "c")).First)
		require.NotEqual(t, id, p.producer())
	})
}

// A producer id works only for the user that requested it, in both protocols, even if a follower has passed the request
// on.
func TestProducerIDsBelongToUsers(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	follower := c.followers(c.led)[0]
	issued, err := kmsg.NewPtrInitProducerIDRequest().RequestWith(t.Context(),
		c.kafka("writer", kgo.SeedBrokers(follower.addr)).SeedBrokers()[0])
	require.NoError(t, err)
	require.NoError(t, kerr.ErrorForCode(issued.ErrorCode))
	writer, root, mine := c.connectAs(c.led, "writer"), c.connectAs(c.led, "root"), []uint32{c.partitions["mine"]}
	for _, id := range []int64{root.producer(), issued.ProducerID + 1, issued.ProducerID - 1, 1, math.MaxInt64} {
		_, errs := responses(t, c.kafka("writer"), produceRequest("mine", producedBy(t, id, 0)))
		require.Equal(t, []error{kerr.UnknownProducerID}, errs)
		writer.send(firstBatches{id, mine})
		writer.refused(wire.CodeUnknownProducer)
	}
	for _, id := range []int64{issued.ProducerID, writer.producer()} {
		_, errs := responses(t, c.kafka("writer"), produceRequest("mine", producedBy(t, id, 0)))
		require.Equal(t, []error{nil}, errs)
		require.True(t, writer.isDuplicate(firstBatches{id, mine}))
	}
}

// firstBatches is a request with a producer's first batch for each of the partitions.
type firstBatches struct {
	id         int64
	partitions []uint32
}

func (f firstBatches) AppendTo(dst []byte) []byte {
	var m wire.BatchAppendRequest
	first := produced(f.id, 0, 0, "v")
	for _, n := range f.partitions {
		m.Batches = append(m.Batches, wire.AppendBatch{Partition: n, Checksum: first.Checksum, Body: first.Body})
	}
	dst, err := m.AppendTo(dst)
	if err != nil {
		panic(err)
	}
	return dst
}

// isDuplicate appends batches, and reports whether the log had them already.
func (p *peer) isDuplicate(m firstBatches) bool {
	p.t.Helper()
	p.send(m)
	f := p.frame()
	require.Equal(p.t, wire.TypeBatchAppendResponse, f.Type, "%q", f.Payload)
	a, err := wire.Parse[wire.BatchAppendResponse](f.Payload)
	require.NoError(p.t, err)
	return a.Batches[0].Duplicate
}

// A user fills the table of producers with issued ids, in the topic of another user's producer.
func TestOneUserCannotEvictAnother(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	victim, writer := c.connectAs(c.led, "root"), c.connectAs(c.led, "writer")
	partitions := victim.create("mixed", 1000)
	id := victim.producer()
	require.False(t, victim.isDuplicate(firstBatches{id, partitions[:1]}))
	for range catalog.MaxProducers/len(partitions) + 10 {
		require.False(t, writer.isDuplicate(firstBatches{writer.producer(), partitions}))
	}
	require.Positive(t, c.led.current.node.Catalog().Producers().Evicted())
	for range 2 {
		victim = c.connectAs(c.led, "root")
		require.True(t, victim.isDuplicate(firstBatches{id, partitions[:1]}))
		victim.sendBatch(produced(id, 0, 1, "second"))
		victim.refused(wire.CodeSequenceGap)
		c.led.stop()
		c.led.start()
	}
}

// Several connections send the same batches concurrently, as after retries. Each batch is in the log once.
func TestConcurrentIdempotentAppends(t *testing.T) {
	t.Parallel()
	addr, _, log := start(t, storage.Options{Sync: storage.SyncNever()})
	id := newPeer(t, addr).producer()
	const n = 200
	var mu sync.Mutex
	firsts := map[int32]uint64{}
	var wg sync.WaitGroup
	for range 4 {
		p := newPeer(t, addr)
		wg.Go(func() {
			for i := range int32(n) {
				p.sendBatch(produced(id, 0, i, fmt.Sprint(i)))
				f := p.frame()
				if f.Type == wire.TypeError {
					e, err := wire.ParseError(f.Payload)
					if err != nil || e.Code != wire.CodeDuplicateForgotten && e.Code != wire.CodeSequenceGap {
						t.Errorf("%v, %v", e, err)
					}
					continue
				}
				m, err := parseReceipt(f.Payload)
				if err != nil {
					t.Error(err)
				}
				mu.Lock()
				if first, ok := firsts[i]; ok && first != m.First {
					t.Errorf("batch %d is at %d and at %d", i, first, m.First)
				}
				firsts[i] = m.First
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	require.Len(t, firsts, n)
	require.EqualValues(t, n, log.EndOffset())
}

// If the first batch of a producer fails, the second one must not be appended.
func TestFirstBatchOfAProducerFails(t *testing.T) {
	t.Parallel()
	addr, _, log := start(t, storage.Options{})
	p := newPeer(t, addr)
	id := p.producer()
	first := produced(id, 0, 0, "first")
	bad := first
	bad.Checksum ^= 1
	p.sendBatch(bad)
	p.sendBatch(produced(id, 0, 1, "second"))
	p.refused(wire.CodeInvalidMessage)
	p.refused(wire.CodeSequenceGap)
	require.EqualValues(t, 0, p.batch(first).First)
	require.EqualValues(t, 1, log.EndOffset())
}

// A batch with a damaged header is rejected, even if its sequence number is that of a batch in the log.
func TestDamagedBatchIsNotADuplicate(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	id := p.producer()
	p.batch(produced(id, 0, 0, "a"))
	m := produced(id, 0, 1, "b")
	binary.BigEndian.PutUint32(m.Body[32:], 0) // its sequence number, after the checksum
	p.sendBatch(m)
	p.refused(wire.CodeInvalidMessage)
}

// No two producers get the same id, even after a crash that loses unsynced appends.
func TestProducerIDsAreUniqueAfterACrash(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	o := storage.Options{FS: mem, Sync: storage.SyncNever()}
	producer := func() int64 {
		m := startSingle(t, harness.Listen(t).(*net.TCPListener), "d", o)
		defer m.Stop(context.Background())
		id := newPeer(t, m.Addr().String()).producer()
		o.FS = mem.Crash(nil) // loses everything that was not synced
		return id
	}
	id := producer()
	require.NotEqual(t, id, producer())
}

// If the leader changes while it answers a request, the refusal names the new leader.
func TestRefusalAfterAChangeOfLeader(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	n := c.followers(led)[0]
	n.dial().readIndex() // it knows the leader
	// The node refuses these as it would if it had led until now.
	system := n.current.broker.System()
	trim := broker.Trim{Partition: broker.Numbered(0)}
	system.Trim(&trim)
	removed := n.current.broker.Error(n.current.node.Remove(t.Context(), 3))
	for _, err := range []error{trim.Err, removed} {
		require.Equal(t, led.addr, errcode.Of(err).Leader)
	}
}
