package records_test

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
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
)

func TestIdempotentAppend(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	a, b := p.Producer(), p.Producer()
	require.NotEqual(t, a, b)
	require.Equal(t, servertest.Receipt{AppendedBatch: wire.AppendedBatch{First: 0, Count: 2}, Term: 2, Copies: 1},
		p.Batch(servertest.Produced(a, 0, 0, "a", "b")))
	require.Equal(t,
		servertest.Receipt{AppendedBatch: wire.AppendedBatch{First: 0, Count: 2, Duplicate: true}, Term: 2, Copies: 1},
		p.Batch(servertest.Produced(a, 0, 0, "a", "b")))
	require.EqualValues(t, 2, p.Batch(servertest.Produced(b, 0, 0, "c")).First)
	p.SendBatch(servertest.Produced(a, 0, 3, "x"))
	require.Contains(t, p.Refused(wire.CodeSequenceGap), "next sequence: 2")
	for i := range int32(6) {
		require.EqualValues(t, 3+i, p.Batch(servertest.Produced(a, 0, 2+i, "d")).First)
	}
	p.SendBatch(servertest.Produced(a, 0, 0, "a", "b"))
	p.Refused(wire.CodeDuplicateForgotten)
	require.EqualValues(t, 9, p.Batch(servertest.Produced(a, 1, 0, "e")).First)
	p.SendBatch(servertest.Produced(a, 0, 8, "x"))
	p.Refused(wire.CodeProducerFenced)
	require.EqualValues(t, 10, log.EndOffset())
}

func TestIdempotentAppendAfterRestart(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	o := storage.Options{FS: mem, SegmentBytes: storage.MinSegmentBytes}
	serve := func(f func(p *servertest.Peer)) {
		m := servertest.StartSingle(t, harness.Listen(t).(*net.TCPListener), "d", o)
		f(servertest.NewPeer(t, m.Addr().String()))
		require.NoError(t, m.Stop(context.Background()))
	}
	var id int64
	serve(func(p *servertest.Peer) {
		id = p.Producer()
		require.EqualValues(t, 0, p.Batch(servertest.Produced(id, 0, 0, "a")).First)
		// The disk is full: the batch is not in the log, and can be retried.
		mem.Inject(func(op vfs.Op, _ string) error {
			if op == vfs.OpAllocate {
				return syscall.ENOSPC
			}
			return nil
		})
		large := string(make([]byte, 3*storage.MinSegmentBytes))
		p.SendBatch(servertest.Produced(id, 0, 1, large))
		require.Contains(t, p.Refused(wire.CodeLogFull), "zue-client topic trim")
		mem.Inject(nil)
		require.False(t, p.Batch(servertest.Produced(id, 0, 1, large)).Duplicate)
	})
	serve(func(p *servertest.Peer) {
		require.True(t,
			p.Batch(servertest.Produced(id, 0, 1, string(make([]byte, 3*storage.MinSegmentBytes)))).Duplicate)
		require.EqualValues(t, 2, p.Batch(servertest.Produced(id, 0, 2, "c")).First)
		require.NotEqual(t, id, p.Producer())
	})
}

// A producer id works only for the user that requested it, in both protocols, even if a follower has passed the request
// on.
func TestProducerIDsBelongToUsers(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	follower := c.Followers(c.Led)[0]
	issued, err := kmsg.NewPtrInitProducerIDRequest().RequestWith(t.Context(),
		c.Kafka("writer", kgo.SeedBrokers(follower.Address)).SeedBrokers()[0])
	require.NoError(t, err)
	require.NoError(t, kerr.ErrorForCode(issued.ErrorCode))
	writer, root, mine := c.ConnectAs(c.Led, "writer"), c.ConnectAs(c.Led, "root"), []uint32{c.Partitions["mine"]}
	for _, id := range []int64{root.Producer(), issued.ProducerID + 1, issued.ProducerID - 1, 1, math.MaxInt64} {
		_, errs := servertest.ProduceResults(t, c.Kafka("writer"),
			servertest.ProduceRequest("mine", servertest.ProducedBy(t, id, 0)))
		require.Equal(t, []error{kerr.UnknownProducerID}, errs)
		writer.Send(firstBatches{id, mine})
		writer.Refused(wire.CodeUnknownProducer)
	}
	for _, id := range []int64{issued.ProducerID, writer.Producer()} {
		_, errs := servertest.ProduceResults(t, c.Kafka("writer"),
			servertest.ProduceRequest("mine", servertest.ProducedBy(t, id, 0)))
		require.Equal(t, []error{nil}, errs)
		require.True(t, isDuplicate(writer, firstBatches{id, mine}))
	}
}

// firstBatches is a request with a producer's first batch for each of the partitions.
type firstBatches struct {
	id         int64
	partitions []uint32
}

func (f firstBatches) AppendTo(dst []byte) []byte {
	var m wire.BatchAppendRequest
	first := servertest.Produced(f.id, 0, 0, "v")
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
func isDuplicate(p *servertest.Peer, m firstBatches) bool {
	p.T.Helper()
	p.Send(m)
	f := p.Frame()
	require.Equal(p.T, wire.TypeBatchAppendResponse, f.Type, "%q", f.Payload)
	a, err := wire.Parse[wire.BatchAppendResponse](f.Payload)
	require.NoError(p.T, err)
	return a.Batches[0].Duplicate
}

// A user fills the table of producers with issued ids, in the topic of another user's producer.
func TestOneUserCannotEvictAnother(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	victim, writer := c.ConnectAs(c.Led, "root"), c.ConnectAs(c.Led, "writer")
	partitions := victim.Create("mixed", 1000)
	id := victim.Producer()
	require.False(t, isDuplicate(victim, firstBatches{id, partitions[:1]}))
	for range catalog.MaxProducers/len(partitions) + 10 {
		require.False(t, isDuplicate(writer, firstBatches{writer.Producer(), partitions}))
	}
	require.Positive(t, c.Led.Instance().Node.Catalog().Producers().Evicted())
	for range 2 {
		victim = c.ConnectAs(c.Led, "root")
		require.True(t, isDuplicate(victim, firstBatches{id, partitions[:1]}))
		victim.SendBatch(servertest.Produced(id, 0, 1, "second"))
		victim.Refused(wire.CodeSequenceGap)
		c.Led.Shutdown()
		c.Led.Start()
	}
}

// Several connections send the same batches concurrently, as after retries. Each batch is in the log once.
func TestConcurrentIdempotentAppends(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	id := servertest.NewPeer(t, addr).Producer()
	const n = 200
	var mu sync.Mutex
	firsts := map[int32]uint64{}
	var wg sync.WaitGroup
	for range 4 {
		p := servertest.NewPeer(t, addr)
		wg.Go(func() {
			for i := range int32(n) {
				p.SendBatch(servertest.Produced(id, 0, i, fmt.Sprint(i)))
				f := p.Frame()
				if f.Type == wire.TypeError {
					e, err := wire.ParseError(f.Payload)
					if err != nil || e.Code != wire.CodeDuplicateForgotten && e.Code != wire.CodeSequenceGap {
						t.Errorf("%v, %v", e, err)
					}
					continue
				}
				m, err := servertest.ParseReceipt(f.Payload)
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
	addr, _, log := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	id := p.Producer()
	first := servertest.Produced(id, 0, 0, "first")
	bad := first
	bad.Checksum ^= 1
	p.SendBatch(bad)
	p.SendBatch(servertest.Produced(id, 0, 1, "second"))
	p.Refused(wire.CodeInvalidMessage)
	p.Refused(wire.CodeSequenceGap)
	require.EqualValues(t, 0, p.Batch(first).First)
	require.EqualValues(t, 1, log.EndOffset())
}

// A batch with a damaged header is rejected, even if its sequence number is that of a batch in the log.
func TestDamagedBatchIsNotADuplicate(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	id := p.Producer()
	p.Batch(servertest.Produced(id, 0, 0, "a"))
	m := servertest.Produced(id, 0, 1, "b")
	binary.BigEndian.PutUint32(m.Body[32:], 0) // its sequence number, after the checksum
	p.SendBatch(m)
	p.Refused(wire.CodeInvalidMessage)
}

// No two producers get the same id, even after a crash that loses unsynced appends.
func TestProducerIDsAreUniqueAfterACrash(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	o := storage.Options{FS: mem, Sync: storage.SyncNever()}
	producer := func() int64 {
		m := servertest.StartSingle(t, harness.Listen(t).(*net.TCPListener), "d", o)
		defer m.Stop(context.Background())
		id := servertest.NewPeer(t, m.Addr().String()).Producer()
		o.FS = mem.Crash(nil) // loses everything that was not synced
		return id
	}
	id := producer()
	require.NotEqual(t, id, producer())
}

// If the leader changes while it answers a request, the refusal names the new leader.
func TestRefusalAfterAChangeOfLeader(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	n := c.Followers(led)[0]
	n.Dial().ReadIndex() // it knows the leader
	// The node refuses these as it would if it had led until now.
	system := n.Instance().Broker.System()
	trim := admin.Trim{Partition: broker.Numbered(0)}
	n.Instance().Admin.Topics.Trim(&system, &trim)
	removed := n.Instance().Broker.Error(n.Instance().Node.Remove(t.Context(), 3))
	for _, err := range []error{trim.Err, removed} {
		require.Equal(t, led.Address, errcode.Of(err).Leader)
	}
}
