package direct_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// bundleBucket counts the requests for bundles, and lets a test delay or fail their uploads.
type bundleBucket struct {
	bucket.Dir
	puts, gets atomic.Int64
	beforePut  atomic.Pointer[func() error]
}

// Put implements [bucket.Bucket].
func (b *bundleBucket) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	if strings.HasPrefix(key, "direct/") {
		b.puts.Add(1)
		if hook := b.beforePut.Load(); hook != nil {
			if err := (*hook)(); err != nil {
				return err
			}
		}
	}
	return b.Dir.Put(ctx, key, size, write)
}

// Get implements [bucket.Bucket]. It does not count the leader's checks whether a bundle exists.
func (b *bundleBucket) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if strings.HasPrefix(key, "direct/") && length != 1 {
		b.gets.Add(1)
	}
	return b.Dir.Get(ctx, key, offset, length)
}

// holdPuts makes the following uploads of bundles hang, whatever their context says, until release is called.
func (b *bundleBucket) holdPuts(t *testing.T) (release func()) {
	released := make(chan struct{})
	b.beforePut.Store(new(func() error { <-released; return nil }))
	release = sync.OnceFunc(func() { close(released) })
	t.Cleanup(release)
	return release
}

// directCluster has three nodes in the racks a, b and c, and the direct topic "orders" with three partitions.
type directCluster struct {
	*servertest.Cluster
	bucket   *bundleBucket
	led      *servertest.Node
	follower *servertest.Node
}

func startDirect(t *testing.T, tune ...func(*server.MemberOptions)) *directCluster {
	c := &directCluster{bucket: &bundleBucket{Dir: bucket.Dir{Path: t.TempDir()}}}
	c.Cluster = servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.Rack = string(rune('a' + o.Self - 1))
		o.Backup = replication.Backup{Bucket: c.bucket, Interval: 100 * time.Millisecond}
		for _, f := range tune {
			f(o)
		}
	})
	c.AwaitWhole(0)
	c.led = c.Leader()
	c.follower = c.Followers(c.led)[0]
	require.NoError(t, c.led.AdminClient().CreateTopicsWith(t.Context(), 3, servertest.DirectSettings, "orders"))
	c.led.AwaitBucket("a base backup", func(b *api.BucketStatus) bool { return !b.NewestBaseBackup.IsZero() })
	return c
}

// bundles returns the paths of all bundles in the bucket.
func (c *directCluster) bundles() []string {
	paths, err := filepath.Glob(filepath.Join(c.bucket.Path, "direct/*/*/*"))
	require.NoError(c.T, err)
	return paths
}

func batchOf(values ...string) []byte { return servertest.Encoded(batch.CodecNone, values...).Body }

// produce appends a batch to partition 0 of "orders" through a node.
func (c *directCluster) produce(t *testing.T, n *servertest.Node, values ...string) {
	t.Helper()
	_, err := servertest.ProduceOn(t, servertest.Dial(t, n.Address),
		servertest.ProduceRequest("orders", batchOf(values...)))
	require.NoError(t, err)
}

// valuesOfLog returns the values of all topics, as a node serves them to a reader of the whole log.
func valuesOfLog(n *servertest.Node) (values []string) {
	log := n.AdminClient().Log()
	end, err := log.EndOffset(n.T.Context())
	require.NoError(n.T, err)
	tail := log.Tail(0, client.TailOptions{})
	defer tail.Close()
	for tail.Next(n.T.Context()) {
		values = append(values, string(tail.Record().Value))
		if tail.GlobalOffset()+1 == end {
			break
		}
	}
	require.NoError(n.T, tail.Err())
	return values
}

func consumeValues(t *testing.T, consumer *kgo.Client, n int) (values []string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), servertest.Patience)
	defer cancel()
	for len(values) < n {
		fetches := consumer.PollFetches(ctx)
		require.NoError(t, fetches.Err())
		fetches.EachRecord(func(r *kgo.Record) { values = append(values, string(r.Value)) })
	}
	return values
}

func TestDirectTopics(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	ctx := t.Context()

	// Each node takes a batch, and the other protocols append whole batches in between.
	for _, n := range c.Nodes {
		c.produce(t, n, fmt.Sprint("through node ", n.ID), "second")
	}
	servertest.NewAPI(t, c.follower.Address).Put("orders", 0, "over HTTP")
	want := []string{"through node 1", "second", "through node 2", "second", "through node 3", "second", "over HTTP"}
	require.Len(t, c.bundles(), 3)

	t.Run("the log has only stubs", func(t *testing.T) {
		segments, _ := filepath.Glob(filepath.Join(c.led.Dir, "*.log"))
		var log []byte
		for _, path := range segments {
			data, err := os.ReadFile(path)
			require.NoError(t, err)
			log = append(log, data...)
		}
		require.True(t, strings.Contains(string(log), "over HTTP"))
		require.False(t, strings.Contains(string(log), "through node"))
	})
	t.Run("all nodes and protocols read them", func(t *testing.T) {
		require.Equal(t, want,
			consumeValues(t, servertest.KafkaClient(t, c.led.Address, kgo.ConsumeTopics("orders")), len(want)))
		backwards := slices.Clone(want)
		slices.Reverse(backwards)
		for _, n := range c.Nodes {
			require.Equal(t, want, n.Values("orders"))
			require.Equal(t, want, valuesOfLog(n))
			require.Equal(t, backwards,
				servertest.NewAPI(t, n.Address).Page("/v1/topics/orders/records?order=newest").Values())
			own := n.AdminClient()
			topic, err := own.Topic(ctx, "orders")
			require.NoError(t, err)
			partition, err := topic.Partition(0)
			require.NoError(t, err)
			record, err := partition.Read(ctx, 2)
			require.NoError(t, err)
			require.Equal(t, want[2], string(record.Value))
		}
	})
	t.Run("a queue over HTTP", func(t *testing.T) {
		jobs := servertest.NewAPI(t, c.follower.Address).Want(http.StatusOK, "POST /v1/queues/workers/receive",
			`{"topic":"orders","from":"start","wait":"10s"}`)
		require.Contains(t, jobs, "through node 1")
	})
	t.Run("Kafka's share consumers are refused", func(t *testing.T) {
		response := servertest.AskKafka[*kmsg.ShareGroupHeartbeatResponse](t, servertest.Dial(t, c.led.Address),
			&kmsg.ShareGroupHeartbeatRequest{
				GroupID: "shared", MemberID: "member", SubscribedTopicNames: []string{"orders"},
			})
		require.Equal(t, kerr.InvalidRequest.Code, response.ErrorCode)
		require.Contains(t, *response.ErrorMessage, `direct topic "orders"`)
	})
	t.Run("a client cannot forge a stub", func(t *testing.T) {
		forged := batch.Stub{BundleSize: 100, Length: 100}.AppendTo(nil, batchOf("forged"))
		for _, topic := range []string{"orders", "default"} {
			_, err := servertest.ProduceOn(t, servertest.Dial(t, c.led.Address),
				servertest.ProduceRequest(topic, forged))
			require.ErrorIs(t, err, kerr.InvalidRecord)
		}
	})
	t.Run("a follower forwards a trim", func(t *testing.T) {
		response := servertest.AskKafka[*kmsg.DeleteRecordsResponse](t, servertest.Dial(t,
			c.follower.Address), &kmsg.DeleteRecordsRequest{
			Topics: []kmsg.DeleteRecordsRequestTopic{{
				Topic: "orders", Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Offset: 3},
					{Partition: 1, Offset: 9}},
			}},
		}).Topics[0].Partitions
		require.EqualValues(t, 3, response[0].LowWatermark)
		require.Equal(t, kerr.OffsetOutOfRange.Code, response[1].ErrorCode)
		require.Equal(t, want[3:], c.follower.Values("orders"))
	})
}

func TestDirectSettings(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	ctx, admin := t.Context(), c.led.AdminClient()
	for setting, value := range map[string]string{
		"storage": "local", "cleanup.policy": "compact", "remote.storage.enable": "true", "retention.bytes": "1000",
	} {
		require.ErrorContains(t, admin.AlterTopics(ctx, client.Settings{setting: value}, "orders"), setting+"="+value)
	}
	require.ErrorContains(t, admin.AlterTopics(ctx, servertest.DirectSettings, "default"),
		"only when a topic is created")
	require.NoError(t, admin.AlterTopics(ctx, client.Settings{"retention.ms": "60000", "storage": "direct"}, "orders"))

	// A new partition belongs to the same folders.
	require.NoError(t, admin.SetPartitions(ctx, "orders", 4))
	r := servertest.ProduceRequest("orders", batchOf("new"))
	r.Topics[0].Partitions[0].Partition = 3
	_, err := servertest.ProduceOn(t, servertest.Dial(t, c.follower.Address), r)
	require.NoError(t, err)
	require.Len(t, c.bundles(), 1)

	addr, _, _ := servertest.Start(t, storage.Options{})
	require.ErrorContains(t, servertest.Connect(t, addr, client.Options{}).CreateTopicsWith(ctx, 1,
		servertest.DirectSettings, "orders"), "--bucket")
}

func TestDirectSearchByTime(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	producer := servertest.KafkaClient(t, c.led.Address, kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ManualFlushing())
	first := time.Now().Add(-time.Minute).Truncate(time.Millisecond)
	for i := range 5 {
		producer.Produce(t.Context(), &kgo.Record{Timestamp: first.Add(time.Duration(i) * time.Second)}, nil)
	}
	require.NoError(t, producer.Flush(t.Context()))
	inBatch := first.Add(2500 * time.Millisecond)
	offsets, err := kadm.NewClient(producer).ListOffsetsAfterMilli(t.Context(), inBatch.UnixMilli(), "orders")
	require.NoError(t, err)
	require.EqualValues(t, 3, offsets["orders"][0].Offset)

	global, err := c.led.AdminClient().Log().OffsetForTime(t.Context(), inBatch)
	require.NoError(t, err)
	require.EqualValues(t, 3, global)
}

func TestDirectTransactions(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	require.NoError(t, c.led.AdminClient().CreateTopics(t.Context(), 1, "ordinary"))
	version1 := kversion.Stable()
	version1.SetMaxKeyVersion(int16(kmsg.Produce), 11)
	version1.SetMaxKeyVersion(int16(kmsg.EndTxn), 4)
	var want []string
	for name, versions := range map[string]*kversion.Versions{"v1": version1, "v2": kversion.Stable()} {
		producer := servertest.KafkaClient(t, c.led.Address, kgo.TransactionalID(name), kgo.MaxVersions(versions),
			kgo.RecordPartitioner(kgo.ManualPartitioner()))
		for _, how := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
			value := fmt.Sprint(name, " committed: ", how)
			records := []*kgo.Record{{Topic: "ordinary", Value: []byte(value)}}
			for partition := range int32(3) { // one for each node
				records = append(records, &kgo.Record{Topic: "orders", Partition: partition, Value: []byte(value)})
			}
			require.NoError(t, producer.BeginTransaction())
			require.NoError(t, producer.ProduceSync(t.Context(), records...).FirstErr())
			require.NoError(t, producer.EndTransaction(t.Context(), how))
			if how == kgo.TryCommit {
				want = append(want, value, value, value, value)
			}
		}
	}
	consumer := servertest.KafkaClient(t, c.led.Address, kgo.ConsumeTopics("orders", "ordinary"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	require.ElementsMatch(t, want, consumeValues(t, consumer, len(want)))
	for _, n := range c.Nodes {
		require.NotZero(t, n.Status().Bucket.Tier.Direct.Bundles, "node %d has uploaded nothing", n.ID)
	}
}

func TestDirectRetryThroughAnotherNode(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	id := servertest.AskKafka[*kmsg.InitProducerIDResponse](t, servertest.Dial(t, c.led.Address),
		kmsg.NewPtrInitProducerIDRequest()).ProducerID
	for _, n := range c.Nodes {
		offset, err := servertest.ProduceOn(t, servertest.Dial(t, n.Address),
			servertest.ProduceRequest("orders", servertest.ProducedBy(t, id, 0)))
		require.NoError(t, err)
		require.Zero(t, offset)
	}
	_, err := servertest.ProduceOn(t, servertest.Dial(t, c.follower.Address),
		servertest.ProduceRequest("orders", servertest.ProducedBy(t, id, 5)))
	require.ErrorIs(t, err, kerr.OutOfOrderSequenceNumber)
	require.Equal(t, []string{"v"}, c.led.Values("orders"))
}

// homes returns the leaders that a node names for the partitions of "orders", to a client with the given id.
func homes(t *testing.T, n *servertest.Node, clientID string) (leaders []int32) {
	k := servertest.KafkaClient(t, n.Address, kgo.ClientID(clientID))
	defer k.Close()
	response, err := k.SeedBrokers()[0].Request(t.Context(),
		&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("orders")}}})
	require.NoError(t, err)
	for _, p := range response.(*kmsg.MetadataResponse).Topics[0].Partitions {
		leaders = append(leaders, p.Leader)
	}
	return leaders
}

func TestHomes(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	c.MakeLeader(c.Nodes[0])
	awaitHomes := func(clientID string, want ...int32) {
		t.Helper()
		for _, n := range c.Nodes[:2] {
			c.Eventually("the homes for "+clientID, func() error {
				if got := homes(t, n, clientID); !slices.Equal(got, want) {
					return fmt.Errorf("node %d names %v, not %v", n.ID, got, want)
				}
				return nil
			})
		}
	}
	awaitHomes("shop", 2, 3, 1)
	awaitHomes("shop,zue_rack=c-StreamThread-1", 3, 3, 3)
	awaitHomes("zue_rack=unknown", 2, 3, 1)

	// A consumer that names its rack only in its fetches is redirected, and stays in that rack even at the tail.
	c.produce(t, c.led, "value")
	fetch := func(n *servertest.Node, offset int64) kmsg.FetchResponseTopicPartition {
		r := &servertest.Replayer{Conn: servertest.Dial(t, n.Address), Rack: "c"}
		servertest.AskKafka[*kmsg.ApiVersionsResponse](t, r.Conn,
			&kmsg.ApiVersionsRequest{
				Version: 3, ClientSoftwareName: "apache-kafka-java", ClientSoftwareVersion: "4.4.0",
			})
		request := r.Request(offset)
		request.Topics[0].Topic = "orders"
		return servertest.AskKafka[*kmsg.FetchResponse](t, r.Conn, request).Topics[0].Partitions[0]
	}
	for offset := range int64(2) {
		require.EqualValues(t, 3, fetch(c.Nodes[0], offset).PreferredReadReplica)
		require.EqualValues(t, 3, fetch(c.Nodes[1], offset).PreferredReadReplica)
		require.EqualValues(t, servertest.Stays, fetch(c.Nodes[2], offset).PreferredReadReplica)
	}

	// Only the partitions of a stopped node move.
	c.Nodes[2].Shutdown()
	awaitHomes("shop", 2, 1, 1)
	awaitHomes("zue_rack=c", 2, 1, 1)
}

// The second request would otherwise be stored before the client's retry of the first.
func TestDirectFailureFailsLaterRequests(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	firstFails := make(chan struct{})
	c.bucket.beforePut.Store(new(func() error { <-firstFails; return io.ErrClosedPipe }))
	conn := servertest.Dial(t, c.follower.Address)
	send := func(value string) {
		servertest.SendKafka(t, conn, servertest.WithVersion(servertest.ProduceRequest("orders", batchOf(value)), 8))
	}
	send("first")
	harness.AwaitCount(t, "uploads", 1, c.bucket.puts.Load)
	c.bucket.beforePut.Store(nil)
	send("second")
	c.follower.AwaitBucket("the second upload", func(b *api.BucketStatus) bool { return b.Tier.Direct.Bundles == 1 })
	close(firstFails)

	for _, want := range []*kerr.Error{kerr.NotEnoughReplicas, kerr.NotLeaderForPartition} {
		_, err := servertest.ReadProduced(t, conn)
		require.ErrorIs(t, err, want)
	}
	_, err := conn.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
	require.Empty(t, c.led.Values("orders"))
}

// While uploads hang, producers of direct topics use up their own memory, and nobody else's.
func TestHangingBucketDelaysNoOtherProducer(t *testing.T) {
	t.Parallel()
	c := startDirect(t, func(o *server.MemberOptions) {
		o.Server.MaxMemory = 128 << 20
		servertest.TuneBroker(o, func(b *broker.Options) { b.Limits.Timeouts.Direct = time.Hour })
	})
	release := c.bucket.holdPuts(t)
	large := batchOf(string(make([]byte, 900<<10)))
	var producers sync.WaitGroup
	var stored atomic.Int64
	const connections, requests = 10, 6 // 54 MiB, which is more than all budgets together
	for range connections {
		k := servertest.KafkaClient(t, c.led.Address, kgo.RequestTimeoutOverhead(servertest.Patience),
			kgo.ClientID("zue_rack="+c.led.Instance().Options.Rack),
			kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.MetadataMinAge(100*time.Millisecond))
		producers.Go(func() {
			records := make([]*kgo.Record, requests)
			for i := range records {
				records[i] = &kgo.Record{Value: large}
			}
			if k.ProduceSync(t.Context(), records...).FirstErr() == nil {
				stored.Add(requests)
			}
		})
	}
	limits := c.led.Instance().Broker.Limits
	c.Eventually("a full budget", func() error {
		waits, _ := limits.Reached.Direct.Load()
		return servertest.ErrorUnless(waits >= connections)
	})
	for range 20 {
		_, err := servertest.ProduceOn(t, servertest.Dial(t, c.led.Address),
			servertest.ProduceRequest("default", large))
		require.NoError(t, err)
	}
	require.LessOrEqual(t, limits.Direct.Taken(), limits.Plan.Direct)
	require.Zero(t, stored.Load())

	release()
	producers.Wait()
	require.EqualValues(t, connections*requests, stored.Load())
	c.Eventually("free memory", func() error { return servertest.ErrorUnless(limits.Direct.Taken() == 0) })
}

func TestLateUploadIsNotAppended(t *testing.T) {
	t.Parallel()
	c := startDirect(t, func(o *server.MemberOptions) {
		if o.Self == 2 {
			servertest.TuneBroker(o, func(b *broker.Options) { b.Limits.Timeouts.Direct = 300 * time.Millisecond })
		}
	})
	release := c.bucket.holdPuts(t)
	_, err := servertest.ProduceOn(t, servertest.Dial(t, c.Nodes[1].Address),
		servertest.ProduceRequest("orders", batchOf("late")))
	require.ErrorIs(t, err, kerr.NotEnoughReplicas)
	release()
	c.Nodes[1].AwaitBucket("the upload", func(b *api.BucketStatus) bool { return b.Tier.Direct.Bundles == 1 })
	c.produce(t, c.Nodes[2], "in time")
	require.Equal(t, []string{"in time"}, c.led.Values("orders"))
}

// A node whose bucket is a copy sees the cluster's claim, but its uploads are of no use to the others.
func TestDirectWriteToCopyOfBucket(t *testing.T) {
	t.Parallel()
	copied := filepath.Join(t.TempDir(), "copy")
	c := startDirect(t, func(o *server.MemberOptions) {
		if _, err := os.Stat(copied); err == nil {
			o.Backup.Bucket = bucket.Dir{Path: copied}
		}
	})
	c.produce(t, c.follower, "before")
	c.follower.Shutdown()
	c.Eventually("a copy", func() error { // the leader may rename a file meanwhile
		require.NoError(t, os.RemoveAll(copied))
		return os.CopyFS(copied, os.DirFS(c.bucket.Path))
	})
	c.follower.Start()
	c.AwaitWhole(1)
	_, err := servertest.ProduceOn(t, servertest.Dial(t, c.follower.Address),
		servertest.ProduceRequest("orders", batchOf("lost")))
	require.ErrorIs(t, err, kerr.NotEnoughReplicas)
	require.ErrorContains(t, err, "the nodes see different buckets")
	require.Equal(t, []string{"before"}, c.led.Values("orders"))
}

func TestDamagedBundleIsNoGap(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	c.produce(t, c.led, "first")
	path := c.bundles()[0]
	c.produce(t, c.led, "second")
	intact, err := os.ReadFile(path)
	require.NoError(t, err)
	requireError := func() {
		t.Helper()
		status, response := servertest.NewAPI(t, c.follower.Address).
			Call("GET /v1/topics/orders/records?partition=0&from=start", "")
		require.Equal(t, http.StatusServiceUnavailable, status, response)
	}
	require.NoError(t, os.WriteFile(path, []byte(strings.Replace(string(intact), "first", "wrong", 1)), 0o600))
	requireError()
	require.NoError(t, os.Remove(path))
	requireError()

	require.NoError(t, os.WriteFile(path, intact, 0o600))
	c.Eventually("the read", func() error {
		status, _ := servertest.NewAPI(t, c.follower.Address).
			Call("GET /v1/topics/orders/records?partition=0&from=start", "")
		return servertest.ErrorUnless(status == http.StatusOK)
	})
	require.Equal(t, []string{"first", "second"}, c.follower.Values("orders"))
}

func TestBundlesAreDeleted(t *testing.T) {
	t.Parallel()
	c := startDirect(t, func(o *server.MemberOptions) { o.Backup.BackupRetention = time.Second })
	admin := c.led.AdminClient()
	require.NoError(t, admin.CreateTopicsWith(t.Context(), 1, servertest.DirectSettings, "kept"))
	c.produce(t, c.follower, "deleted")
	deleted := c.bundles()[0]
	_, err := servertest.ProduceOn(t, servertest.Dial(t, c.led.Address),
		servertest.ProduceRequest("kept", batchOf("kept")))
	require.NoError(t, err)
	kept := slices.DeleteFunc(c.bundles(), func(path string) bool { return path == deleted })
	require.NoError(t, admin.DeleteTopics(t.Context(), "orders"))
	_, err = client.Call(t.Context(), admin, api.PurgeTopic, api.DeletedName{TopicName: api.TopicName{Topic: "orders"}})
	require.NoError(t, err)
	c.Eventually("the deletion", func() error { return servertest.ErrorUnless(slices.Equal(kept, c.bundles())) })

	require.Equal(t, []string{"kept"}, c.follower.Values("kept"))
	// The log still has the stub of the deleted topic, which must not stop a reader of the whole log.
	require.Equal(t, []string{"kept"}, valuesOfLog(c.follower))
	servertest.NewAPI(t, c.led.Address).Want(http.StatusOK, "POST /v1/topics/kept/trim", `{"partition":0,"before":1}`)
	c.Eventually("the deletion after a trim", func() error { return servertest.ErrorUnless(len(c.bundles()) == 0) })
}

func TestDirectPermissions(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	b := &bundleBucket{Dir: bucket.Dir{Path: t.TempDir()}}
	secure := c.Tune
	c.Tune = func(o *server.MemberOptions) {
		secure(o)
		o.Backup = replication.Backup{Bucket: b, Interval: 100 * time.Millisecond}
	}
	for _, n := range c.Nodes {
		n.Shutdown()
		n.Start()
	}
	ctx, led := t.Context(), c.Leader()
	root := servertest.Connect(t, led.Address, c.As("root"))
	require.NoError(t, root.CreateTopicsWith(ctx, 1, servertest.DirectSettings, "mint"))
	as := func(user string) net.Conn {
		conn := servertest.Dial(t, c.Followers(led)[0].Address)
		servertest.AuthenticateKafka(t, conn, user)
		return conn
	}

	_, err := servertest.ProduceOn(t, as("reader"), servertest.ProduceRequest("mint", batchOf("forbidden")))
	require.ErrorIs(t, err, kerr.TopicAuthorizationFailed)
	id := servertest.AskKafka[*kmsg.InitProducerIDResponse](t, as("root"),
		kmsg.NewPtrInitProducerIDRequest()).ProducerID
	transactional := servertest.ProducedBy(t, id, 0)
	batch.MarkTransactional(transactional)
	r := servertest.ProduceRequest("mint", transactional)
	r.TransactionID = new("theirs")
	_, err = servertest.ProduceOn(t, as("writer"), r)
	require.ErrorIs(t, err, kerr.TransactionalIDAuthorizationFailed)
	require.Zero(t, b.puts.Load(), "a refused batch was uploaded")

	// A client that may not write gets no memory for direct topics by announcing a large request.
	reader, follower := as("reader"), c.Followers(led)[0].Instance().Broker.Limits
	_, _ = servertest.ProduceOn(t, reader, servertest.ProduceRequest("mint", batchOf("forbidden")))
	var large bytes.Buffer
	servertest.SendKafka(t, &large,
		servertest.WithVersion(servertest.ProduceRequest("mint", batchOf(string(make([]byte, 1<<20)))), 8))
	_, err = reader.Write(large.Bytes()[:100<<10])
	require.NoError(t, err)
	c.Eventually("the large request", func() error {
		taken, _ := follower.Requests.Usage()
		return servertest.ErrorUnless(taken > 1<<20)
	})
	require.Zero(t, follower.Direct.Taken())

	c.Eventually("an allowed write", func() error {
		_, err := servertest.ProduceOn(t, as("root"),
			servertest.ProduceRequest("mint", servertest.ProducedBy(t, id, 0)))
		return err
	})
	_, err = servertest.ProduceOn(t, as("writer"), servertest.ProduceRequest("mint", servertest.ProducedBy(t, id, 1)))
	require.ErrorIs(t, err, kerr.UnknownProducerID, "the producer id belongs to another user")

	// The permission is withdrawn during the upload.
	release, before := b.holdPuts(t), b.puts.Load()
	var withdrawing sync.WaitGroup
	defer withdrawing.Wait()
	withdrawing.Go(func() {
		defer release()
		harness.AwaitCount(t, "uploads", before+1, b.puts.Load)
		_ = root.Revoke(ctx, "User:writer", api.ACL{Permission: api.PermissionWrite, Pattern: "mi*"})
	})
	_, err = servertest.ProduceOn(t, as("writer"), servertest.ProduceRequest("mint", batchOf("too late")))
	require.ErrorIs(t, err, kerr.TopicAuthorizationFailed)
}

// The node has validated the batch against the old settings, as one that lags behind the leader does.
func TestDirectBatchObeysNewSettings(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	release := c.bucket.holdPuts(t)
	var altering sync.WaitGroup
	defer altering.Wait()
	altering.Go(func() {
		defer release()
		harness.AwaitCount(t, "uploads", 1, c.bucket.puts.Load)
		validated := client.Settings{"confluent.value.schema.validation": "true"}
		assert.NoError(t, c.led.AdminClient().AlterTopics(t.Context(), validated, "orders"))
	})
	_, err := servertest.ProduceOn(t, servertest.Dial(t, c.follower.Address),
		servertest.ProduceRequest("orders", batchOf("no schema")))
	require.ErrorIs(t, err, kerr.NotLeaderForPartition)
	require.Empty(t, c.led.Values("orders"))
}
