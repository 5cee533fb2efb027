package direct_test

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// faultyStore is one node's view of an object store. A test can intercept its requests.
type faultyStore struct {
	bucket.Bucket
	// intercept gets the verb and the key of a request, and returns the bucket that serves it, or an error.
	intercept atomic.Pointer[func(ctx context.Context, verb, key string) (bucket.Bucket, error)]
}

func (s *faultyStore) route(ctx context.Context, verb, key string) (bucket.Bucket, error) {
	if intercept := s.intercept.Load(); intercept != nil {
		return (*intercept)(ctx, verb, key)
	}
	return s.Bucket, nil
}

// Put implements [bucket.Bucket].
func (s *faultyStore) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	b, err := s.route(ctx, "put", key)
	if err != nil {
		return err
	}
	return b.Put(ctx, key, size, write)
}

// Get implements [bucket.Bucket].
func (s *faultyStore) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	b, err := s.route(ctx, "get", key)
	if err != nil {
		return nil, err
	}
	return b.Get(ctx, key, offset, length)
}

// List implements [bucket.Bucket].
func (s *faultyStore) List(ctx context.Context, dir, after string) ([]bucket.Object, error) {
	b, err := s.route(ctx, "list", dir)
	if err != nil {
		return nil, err
	}
	return b.List(ctx, dir, after)
}

// forbid makes the requests with these verbs fail.
func (s *faultyStore) forbid(verbs ...string) {
	s.intercept.Store(new(func(_ context.Context, verb, _ string) (bucket.Bucket, error) {
		if slices.Contains(verbs, verb) {
			return nil, fs.ErrPermission
		}
		return s.Bucket, nil
	}))
}

// startWithStores starts a cluster with a direct topic, and returns each node's view of the bucket.
func startWithStores(
	t *testing.T, tune ...func(*server.MemberOptions),
) (*directCluster, func(*servertest.Node) *faultyStore) {
	var stores sync.Map
	c := startDirect(t, append(tune, func(o *server.MemberOptions) {
		store, _ := stores.LoadOrStore(o.Self, &faultyStore{Bucket: o.Backup.Bucket})
		o.Backup.Bucket = store.(*faultyStore)
	})...)
	return c, func(n *servertest.Node) *faultyStore { return n.Instance().Options.Backup.Bucket.(*faultyStore) }
}

// awaitProduced repeats a write to partition 0 of "orders" until it succeeds.
func (c *directCluster) awaitProduced(t *testing.T, n *servertest.Node, value string) {
	t.Helper()
	c.Eventually("a write", func() error {
		_, err := servertest.ProduceOn(t, servertest.Dial(t, n.Address),
			servertest.ProduceRequest("orders", batchOf(value)))
		return err
	})
}

// The store restarts without its volume just before an upload, and gets it back after some requests.
func TestStoreWithoutItsVolumeAcknowledgesNothing(t *testing.T) {
	t.Parallel()
	c, storeOf := startWithStores(t)
	want := []string{"before"}
	c.produce(t, c.follower, "before") // the leader now trusts this node
	for _, requests := range []int{1, 2, 1000} {
		store, empty := storeOf(c.follower), bucket.Dir{Path: t.TempDir()}
		var served atomic.Int64
		store.intercept.Store(new(func(_ context.Context, verb, key string) (bucket.Bucket, error) {
			isProbe := strings.Contains(key, "/00000000") // one may still follow the previous failure
			isBundle := verb == "put" && strings.HasPrefix(key, "direct/") && !isProbe
			if (isBundle || served.Load() > 0) && served.Add(1) <= int64(requests) {
				return empty, nil
			}
			return store.Bucket, nil
		}))
		_, err := servertest.ProduceOn(t, servertest.Dial(t, c.follower.Address),
			servertest.ProduceRequest("orders", batchOf("lost")))
		require.ErrorIs(t, err, kerr.NotEnoughReplicas, "the volume was away for %d requests", requests)
		store.intercept.Store(nil)
		want = append(want, "after")
		c.awaitProduced(t, c.follower, "after")
		c.Eventually("the probe", func() error {
			return servertest.ErrorUnless(len(setOf(homes(t, c.led, "shop"))) == 3)
		})
	}
	require.Equal(t, want, c.led.Values("orders"))
}

func setOf(ids []int32) []int32 { return slices.Compact(slices.Sorted(slices.Values(ids))) }

// toTopics returns a request with a small batch for each of n topics, which it creates.
func (c *directCluster) toTopics(t *testing.T, n int) *kmsg.ProduceRequest {
	r, names := servertest.ProduceRequest("orders", batchOf("v")), make([]string, n)
	for i := range names {
		names[i] = "topic" + strconv.Itoa(i)
		r.Topics = append(r.Topics, servertest.ProduceRequest(names[i], batchOf("v")).Topics...)
	}
	require.NoError(t, c.led.AdminClient().CreateTopicsWith(t.Context(), 1, servertest.DirectSettings, names...))
	return servertest.WithVersion(r, 8)
}

// Each upload needs a file descriptor, and each batch much more memory than its few bytes.
func TestManyTopicsWaitForHangingBucket(t *testing.T) {
	t.Parallel()
	c := startDirect(t, func(o *server.MemberOptions) {
		servertest.TuneBroker(o, func(b *broker.Options) { b.Limits.Timeouts.Direct = time.Hour })
	})
	const topics = 300
	request, conn := c.toTopics(t, topics), servertest.Dial(t, c.led.Address)
	var inFlight, mostInFlight atomic.Int64
	released := make(chan struct{})
	release := sync.OnceFunc(func() { close(released) })
	defer release()
	c.bucket.beforePut.Store(new(func() error {
		mostInFlight.Store(max(mostInFlight.Load(), inFlight.Add(1)))
		<-released
		inFlight.Add(-1)
		return nil
	}))
	servertest.SendKafka(t, conn, request)
	harness.AwaitCount(t, "uploads", 1, c.bucket.puts.Load)
	_, err := servertest.ProduceOn(t, servertest.Dial(t, c.led.Address),
		servertest.ProduceRequest("default", batchOf("ordinary")))
	require.NoError(t, err)
	limits := c.led.Instance().Broker.Limits
	require.Greater(t, limits.Direct.Taken(), int64(topics*512))

	// The responses to ordinary batches wait behind it, so they count too.
	taken := limits.Direct.Taken()
	servertest.SendKafka(t, conn,
		servertest.WithVersion(servertest.ProduceRequest("unknown", slices.Repeat([][]byte{batchOf("v")}, 1000)...), 8))
	c.Eventually("the charge", func() error { return servertest.ErrorUnless(limits.Direct.Taken() > taken+1000*512) })

	release()
	_, err = servertest.ReadProduced(t, conn)
	require.NoError(t, err)
	require.Less(t, mostInFlight.Load(), int64(topics))
	c.Eventually("free memory", func() error { return servertest.ErrorUnless(limits.Direct.Taken() == 0) })
}

// librdkafka sends a request every few milliseconds, and cannot wait for a commit for each.
func TestDirectRequestsShareCommits(t *testing.T) {
	t.Parallel()
	var appends atomic.Int64
	c := startDirect(t, servertest.WatchAppends(func(*core.Append) error { appends.Add(1); return nil }))
	const requests = 600
	conn := servertest.Dial(t, c.follower.Address)
	var want []string
	for i := range requests {
		want = append(want, strconv.Itoa(i))
		servertest.SendProduce(t, conn, "orders", batchOf(want[i]))
	}
	for i := range int64(requests) {
		offset, err := servertest.ReadProduced(t, conn)
		require.NoError(t, err)
		require.Equal(t, i, offset)
	}
	require.LessOrEqual(t, appends.Load(), 2*c.bucket.puts.Load(), "a bundle needs one commit, or two if it arrives late")
	require.Equal(t, want[:10], c.led.Values("orders")[:10])

	twice := servertest.ProduceRequest("orders", batchOf("a"), batchOf("b"))
	twice.Topics[0].Partitions[1].Partition = 0
	second := servertest.AskKafka[*kmsg.ProduceResponse](t, conn, twice).Topics[0].Partitions[1]
	require.Equal(t, kerr.InvalidRequest.Code, second.ErrorCode, "one request still has one batch for each partition")
}

func TestRefusedStubFailsThoseBehindIt(t *testing.T) {
	t.Parallel()
	var refuses atomic.Bool
	c := startDirect(t, servertest.WatchAppends(func(*core.Append) error {
		if refuses.Swap(false) {
			return core.ErrInsufficientISR
		}
		return nil
	}))
	id := servertest.AskKafka[*kmsg.InitProducerIDResponse](t, servertest.Dial(t, c.led.Address),
		kmsg.NewPtrInitProducerIDRequest()).ProducerID
	send := func() net.Conn {
		conn := servertest.Dial(t, c.follower.Address)
		for sequence := range int32(batch.MaxInFlight) {
			servertest.SendProduce(t, conn, "orders", servertest.ProducedBy(t, id, sequence))
		}
		return conn
	}
	refuses.Store(true)
	conn := send()
	for range batch.MaxInFlight {
		_, err := servertest.ReadProduced(t, conn)
		require.True(t, kerr.IsRetriable(err) || err == io.EOF, "%v", err)
	}
	require.Empty(t, c.led.Values("orders"))
	conn = send()
	for i := range int64(batch.MaxInFlight) {
		offset, err := servertest.ReadProduced(t, conn)
		require.NoError(t, err)
		require.Equal(t, i, offset)
	}
}

// Java's producer has five requests in flight, with batches of 16 KiB by default.
func TestProducerWithSmallBatchesIsNamed(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	// Each batch has waited longer in the producer than the one before.
	fallBehind := func(n *servertest.Node, valueBytes int) net.Conn {
		conn, records := servertest.Dial(t, n.Address), []storage.Record{{Value: make([]byte, valueBytes)}}
		for round := range 6 {
			release := c.bucket.holdPuts(t)
			for i := range batch.MaxInFlight {
				createdAt := time.Now().Add(-time.Duration(round*batch.MaxInFlight+i) * time.Minute)
				servertest.SendProduce(t, conn, "orders", batch.Append(nil, records, createdAt.UnixMilli()))
			}
			c.Eventually("a full window", func() error {
				return servertest.ErrorUnless(
					n.Instance().Broker.Limits.Direct.Taken() > int64(batch.MaxInFlight*(valueBytes+1500)))
			})
			release()
			for range batch.MaxInFlight {
				_, err := servertest.ReadProduced(t, conn)
				require.NoError(t, err)
			}
		}
		return conn
	}
	conn := fallBehind(c.follower, 16<<10)
	problem := c.follower.Status().Bucket.Tier.Direct.SlowProducer
	require.Contains(t, problem, conn.LocalAddr().String())
	require.Contains(t, problem, "batch.size")
	fallBehind(c.led, 10)
	require.Empty(t, c.led.Status().Bucket.Tier.Direct.SlowProducer, "tiny batches are old only because of retries")
}

func TestSlowUploadIsOvertaken(t *testing.T) {
	t.Parallel()
	c, storeOf := startWithStores(t)
	store := storeOf(c.follower)
	var puts atomic.Int64
	store.intercept.Store(new(func(ctx context.Context, verb, _ string) (bucket.Bucket, error) {
		if verb == "put" && puts.Add(1) == 1 {
			<-ctx.Done()
		}
		return store.Bucket, ctx.Err()
	}))
	c.produce(t, c.follower, "value")
	require.Equal(t, []string{"value"}, c.led.Values("orders"))
}

// awaitHomes waits until the partitions of "orders" are on exactly these nodes.
func (c *directCluster) awaitHomes(t *testing.T, nodes ...*servertest.Node) {
	t.Helper()
	var want []int32
	for _, n := range nodes {
		want = append(want, int32(n.ID))
	}
	c.Eventually("the homes", func() error {
		if got := setOf(homes(t, c.follower, "shop")); !slices.Equal(got, setOf(want)) {
			return fmt.Errorf("the partitions are on the nodes %v, not %v", got, want)
		}
		return nil
	})
}

func TestPartitionsLeaveNodeThatCannotWrite(t *testing.T) {
	t.Parallel()
	c, storeOf := startWithStores(t)
	storeOf(c.follower).forbid("put")
	_, err := servertest.ProduceOn(t, servertest.Dial(t, c.follower.Address),
		servertest.ProduceRequest("orders", batchOf("refused")))
	require.ErrorIs(t, err, kerr.NotEnoughReplicas)
	c.awaitHomes(t, c.Followers(c.follower)...)
	require.Contains(t, strings.Join(c.follower.Status().Warnings, "\n"), "cannot upload the records of direct topics")

	// A client that returns before it has the new metadata must not wait for the bucket again.
	failures := c.follower.Status().Bucket.Tier.Direct.Failures
	_, err = servertest.ProduceOn(t, servertest.Dial(t, c.follower.Address),
		servertest.ProduceRequest("orders", batchOf("refused")))
	require.ErrorIs(t, err, kerr.NotEnoughReplicas)
	require.Equal(t, failures, c.follower.Status().Bucket.Tier.Direct.Failures)

	storeOf(c.follower).forbid()
	c.awaitHomes(t, c.Nodes...)
	require.NotContains(t, strings.Join(c.follower.Status().Warnings, "\n"), "cannot upload")
}

func TestLeaderWithoutBucketHandsOver(t *testing.T) {
	t.Parallel()
	for name, verbs := range map[string][]string{"writes": {"put"}, "all requests": {"put", "get", "list"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c, storeOf := startWithStores(t)
			storeOf(c.led).forbid(verbs...)
			c.awaitProduced(t, c.follower, "value")
			c.Eventually("another leader", func() error { return servertest.ErrorUnless(c.Leader() != c.led) })
			require.NotContains(t, homes(t, c.Leader(), "shop"), int32(c.led.ID), "clients ask right after an election")
			c.awaitHomes(t, c.Followers(c.led)...)
			c.awaitProduced(t, c.follower, "next")
		})
	}
}

// The node that can still upload may have a copy of the bucket.
func TestLeaderStaysIfMostNodesHaveLostTheBucket(t *testing.T) {
	t.Parallel()
	c, storeOf := startWithStores(t)
	last := slices.DeleteFunc(c.Followers(c.led), func(n *servertest.Node) bool { return n == c.follower })[0]
	var asked atomic.Int64
	storeOf(last).intercept.Store(new(func(_ context.Context, verb, _ string) (bucket.Bucket, error) {
		if verb != "put" {
			return c.bucket, nil
		}
		asked.Add(1)
		return nil, fs.ErrPermission
	}))
	var probes atomic.Int64
	storeOf(c.led).intercept.Store(new(func(_ context.Context, verb, key string) (bucket.Bucket, error) {
		if verb != "put" {
			return c.bucket, nil
		}
		if asked.Load() > 0 && strings.HasPrefix(key, "direct/") {
			probes.Add(1)
		}
		return nil, fs.ErrPermission
	}))
	_, err := servertest.ProduceOn(t, servertest.Dial(t, c.led.Address),
		servertest.ProduceRequest("orders", batchOf("refused")))
	require.Error(t, err)
	harness.AwaitCount(t, "the leader's probes after it has asked the others", 2, probes.Load)
	require.Equal(t, c.led, c.Leader())
}

// The batch after an aborted one must not take its place, because a cursor would then pass the records in between.
func TestDirectReadKeepsOrderAfterAbortedBatch(t *testing.T) {
	t.Parallel()
	c := startDirect(t, func(o *server.MemberOptions) { o.CleanInterval = time.Hour })
	producer := servertest.KafkaClient(t, c.led.Address, kgo.TransactionalID("t"),
		kgo.RecordPartitioner(kgo.ManualPartitioner()))
	for i, value := range []string{"aborted", "first", "second"} {
		require.NoError(t, producer.BeginTransaction())
		record := &kgo.Record{Topic: "orders", Partition: int32(i % 2), Value: []byte(value)}
		require.NoError(t, producer.ProduceSync(t.Context(), record).FirstErr())
		require.NoError(t, producer.EndTransaction(t.Context(), value != "aborted"))
	}
	page := servertest.NewAPI(t, c.led.Address).Page("/v1/topics/orders/records?order=oldest")
	require.Equal(t, []string{"first", "second"}, page.Values())
}
