package limits_test

import (
	"math"
	"net"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// backlog is a topic whose partitions have equal batches, interleaved over many segments.
type backlog struct {
	*servertest.Instance
	t       *testing.T
	addr    string
	c       net.Conn
	request *kmsg.FetchRequest // for all partitions from their beginning, without limits
	batch   int                // bytes
}

func newBacklog(t *testing.T, partitions, batches, valueBytes int, tune ...func(*broker.Options)) *backlog {
	return newMappedBacklog(t, storage.DefaultMappedSegments, partitions, batches, valueBytes, tune...)
}

func newMappedBacklog(t *testing.T, mapped, partitions, batches, valueBytes int, tune ...func(*broker.Options)) *backlog {
	tune = slices.Insert(tune, 0, func(o *broker.Options) { o.Limits.Timeouts.Fetch = servertest.Patience })
	addr, s, log := servertest.Start(t,
		storage.Options{Sync: storage.SyncNever(), SegmentBytes: 256 << 10, MappedSegments: mapped}, tune...)
	body := batch.Append(nil, []storage.Record{{Value: make([]byte, valueBytes)}}, 1)
	b := &backlog{Instance: s, t: t, addr: addr, c: servertest.Dial(t, addr), batch: batch.FrameSize + len(body)}
	b.request = servertest.WideFetch(t, b.c, int32(partitions))
	b.request.MaxWaitMillis, b.request.MaxBytes, b.request.SessionEpoch = 0, math.MaxInt32, -1
	b.limitPartitions(math.MaxInt32)
	for range batches {
		servertest.AskKafka[*kmsg.ProduceResponse](t, b.c,
			servertest.ProduceRequest("wide", slices.Repeat([][]byte{body}, partitions)...))
	}
	require.Greater(t, log.Metrics().Segments, 3)
	return b
}

func (b *backlog) limitPartitions(n int) {
	for i := range b.request.Topics[0].Partitions {
		b.request.Topics[0].Partitions[i].PartitionMaxBytes = int32(n)
	}
}

// fetch returns the number of batches for each partition, and checks that they are consecutive.
func (b *backlog) fetch() (counts []int, total int) {
	for i, p := range servertest.AskKafka[*kmsg.FetchResponse](b.t, b.c, b.request).Topics[0].Partitions {
		require.Zero(b.t, p.ErrorCode)
		n := 0
		for rest := p.RecordBatches; len(rest) > 0; n++ {
			f, after, err := batch.ParseFrame(rest)
			require.NoError(b.t, err)
			require.EqualValues(b.t, b.request.Topics[0].Partitions[i].FetchOffset+int64(n), f.Offset)
			rest = after
		}
		counts, total = append(counts, n), total+n
	}
	return counts, total
}

func TestFetchHasOnlyTheClientsLimits(t *testing.T) {
	t.Parallel()
	b := newBacklog(t, 400, 30, 1000)
	counts, _ := b.fetch()
	require.Equal(t, slices.Repeat([]int{30}, 400), counts, "more than a frame of Zue's protocol")

	b.limitPartitions(8*b.batch - 1)
	counts, _ = b.fetch()
	require.Equal(t, slices.Repeat([]int{7}, 400), counts)

	b.request.MaxBytes = int32(1001*b.batch - 1)
	counts, total := b.fetch()
	require.Equal(t, 1000, total)
	require.Equal(t, []int{2, 3}, []int{slices.Min(counts), slices.Max(counts)}, "the partitions take turns")

	b.limitPartitions(1)
	counts, total = b.fetch()
	require.Equal(t, []int{1, 1}, []int{counts[0], total}, "only the first batch may exceed a limit")
	awaitMemory(b.Instance, t, 0, 0)
}

func TestFetchInOwnProtocolHasOnlyTheClientsLimits(t *testing.T) {
	t.Parallel()
	b := newBacklog(t, 400, 30, 1000)
	p := servertest.NewPeer(t, b.addr)
	m := wire.FetchRequest{}
	for _, q := range p.Topics(api.TopicLookup{Names: []string{"wide"}}).Topics[0].Partitions {
		m.Partitions = append(m.Partitions, wire.FetchPartition{Partition: q.Number})
	}
	for _, m.MaxBytes = range []uint32{1 << 20, math.MaxUint32} {
		got, size := p.FetchSeveral(m), 0
		require.Equal(t, 400, len(got))
		for i := range got {
			size += got[i].Size()
		}
		space := min(int(m.MaxBytes), wire.MaxFetchData) - size
		require.True(t, space >= 0 && space < b.batch, "%d bytes are left", space)
	}
}

func TestLongFetchTakesTurns(t *testing.T) {
	t.Parallel()
	b := newBacklog(t, 1, 100, 10_000)
	number := servertest.NewPeer(t, b.addr).
		Topics(api.TopicLookup{Names: []string{"wide"}}).Topics[0].Partitions[0].Number
	turns := func(maxBytes int) (n int) {
		c := b.Broker.System()
		c.Meter = b.Broker.Limits.NewMeter("") // its turn is over
		defer c.Meter.FreeRequest()
		c.Meter.BeforeWait = func() error {
			n++
			return nil
		}
		f := c.NewFetch(1, broker.FetchOptions{MaxBytes: maxBytes})
		defer f.Release()
		f.Partitions = append(f.Partitions, broker.FetchPartition{Ref: broker.Numbered(number)})
		require.NoError(t, f.Read())
		require.InDelta(t, maxBytes, f.Response[0].Bytes, float64(b.batch))
		return n
	}
	require.Zero(t, turns(25_000))
	require.Positive(t, turns(905_000))

	_, size := b.Broker.Limits.Requests.Usage()
	for _, owner := range []string{"a", "b", "c", "d", "e"} {
		m := b.Broker.Limits.NewMeter(owner)
		require.True(t, m.TryTake(int(size/9)))
		defer m.FreeRequest()
	}
	require.Zero(t, turns(905_000), "with little free memory, the fetch must end first")
}

// Without spare memory, responses get shorter, and the client still gets all records.
func TestFetchWithLittleMemory(t *testing.T) {
	t.Parallel()
	b := newBacklog(t, 10, 1500, 1, func(o *broker.Options) {
		o.Limits.Requests = limit.NewBudget(1<<10, minRequestMemory)
	})
	fetches := 0
	for left := 10 * 1500; left > 0; fetches++ {
		counts, total := b.fetch()
		require.Positive(t, total)
		for i, n := range counts {
			b.request.Topics[0].Partitions[i].FetchOffset += int64(n)
		}
		left -= total
	}
	require.Greater(t, fetches, 5)
	awaitMemory(b.Instance, t, 0, 0)
}

// Clients that do not read their long responses leave most memory to other requests.
func TestUnreadFetchesTakeOnlySpareMemory(t *testing.T) {
	t.Parallel()
	const budget, clients = 16 << 20, 20
	b := newBacklog(t, 100, 200, 1000, func(o *broker.Options) {
		o.Limits.Requests = limit.NewBudget(budget, minRequestMemory)
	})
	for range clients {
		c := servertest.Dial(t, b.addr)
		servertest.SendKafka(t, c, b.request)
		_, err := c.Read(make([]byte, 1))
		require.NoError(t, err)
	}
	awaitMemory(b.Instance, t, budget/8, budget/4+clients*300<<10)
	require.Zero(t, b.Reached("request_memory"))
}

// A client that does not read its response must not hold all segments that the log can map.
func TestUnreadFetchLeavesMappings(t *testing.T) {
	t.Parallel()
	const mapped = 8
	b := newMappedBacklog(t, mapped, 2, 100, 100<<10)
	servertest.SendKafka(t, b.c, b.request)
	_, err := b.c.Read(make([]byte, 1))
	require.NoError(t, err)
	require.Less(t, b.Log.Metrics().MappedSegments, 60, "of 100")
}

// If the disk is slow, the client gets the records that were read so far.
func TestFetchFromSlowDisk(t *testing.T) {
	t.Parallel()
	b := newBacklog(t, 10, 100, 1000, func(o *broker.Options) { o.Limits.Timeouts.Fetch = -1 })
	counts, total := b.fetch()
	require.Positive(t, total)
	require.Equal(t, total, counts[0])
}

func TestFetchManyErrors(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	list := make([]wire.FetchPartition, wire.MaxFetchPartitions)
	for i := range list {
		list[i].Partition = uint32(i + 1)
	}
	got := servertest.NewPeer(t, addr).FetchSeveral(wire.FetchRequest{
		MaxBytes: 10 << 20, MinBytes: 10 << 20, WaitMillis: 60_000, Partitions: list,
	})
	require.Equal(t, len(list), len(got))
	require.Equal(t, wire.CodeUnknownTopic, got[len(got)-1].Error.Code)
}

// The batches that the server reads between two fetches of a session change no response, and do not stay.
func TestPreparedFetch(t *testing.T) {
	t.Parallel()
	const partitions, batches = 20, 400
	b := newBacklog(t, partitions, batches, 1000)
	wanted := b.request.Topics[0].Partitions
	b.limitPartitions(30 * b.batch)
	b.request.SessionEpoch = 0
	b.request.SessionID = servertest.AskKafka[*kmsg.FetchResponse](t, b.c, b.request).SessionID
	require.NotZero(t, b.request.SessionID)
	fetchFrom := func(offset int64) []int {
		b.request.SessionEpoch++
		for i := range wanted {
			wanted[i].FetchOffset = offset
		}
		counts, _ := b.fetch()
		return counts
	}
	for _, offset := range []int64{30, 60, 5, 35, 100} { // twice, the client seeks
		require.Equal(t, slices.Repeat([]int{30}, partitions), fetchFrom(offset))
	}
	b.limitPartitions(28 * b.batch)
	require.Equal(t, slices.Repeat([]int{28}, partitions), fetchFrom(130))
	b.limitPartitions(35 * b.batch)
	require.Equal(t, slices.Repeat([]int{35}, partitions), fetchFrom(158))

	p := servertest.NewPeer(t, b.addr)
	p.Trim("wide", 0, batches)
	b.request.SessionEpoch++
	for i := range wanted {
		wanted[i].FetchOffset = 193
	}
	trimmed := servertest.AskKafka[*kmsg.FetchResponse](t, b.c, b.request).Topics[0].Partitions[0]
	require.Equal(t, kerr.OffsetOutOfRange.Code, trimmed.ErrorCode)
	require.Empty(t, trimmed.RecordBatches)
	awaitMemory(b.Instance, t, 0, 0)
	// the connection has outlived prefetchLifetime
	servertest.AskKafka[*kmsg.MetadataResponse](t, b.c, &kmsg.MetadataRequest{})
}
