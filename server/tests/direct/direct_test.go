package server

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
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

var direct = client.Settings{"storage": "direct"}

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
	*testCluster
	bucket   *bundleBucket
	led      *testNode
	follower *testNode
}

func startDirect(t *testing.T, tune ...func(*MemberOptions)) *directCluster {
	c := &directCluster{bucket: &bundleBucket{Dir: bucket.Dir{Path: t.TempDir()}}}
	c.testCluster = startCluster(t, 3, func(o *MemberOptions) {
		o.Rack = string(rune('a' + o.Self - 1))
		o.Backup = replication.Backup{Bucket: c.bucket, Interval: 100 * time.Millisecond}
		for _, f := range tune {
			f(o)
		}
	})
	c.whole(0)
	c.led = c.leader()
	c.follower = c.followers(c.led)[0]
	require.NoError(t, c.led.adminClient().CreateTopicsWith(t.Context(), 3, direct, "orders"))
	c.led.awaitBucket("a base backup", func(b *api.BucketStatus) bool { return !b.NewestBaseBackup.IsZero() })
	return c
}

// bundles returns the paths of all bundles in the bucket.
func (c *directCluster) bundles() []string {
	paths, err := filepath.Glob(filepath.Join(c.bucket.Path, "direct/*/*/*"))
	require.NoError(c.t, err)
	return paths
}

func batchOf(values ...string) []byte { return encoded(batch.CodecNone, values...).Body }

func withVersion(r *kmsg.ProduceRequest, version int16) *kmsg.ProduceRequest {
	r.Version = version
	return r
}

// produceOn sends a Produce request on a connection, and returns the offset and the error of its first partition.
func produceOn(t *testing.T, conn net.Conn, r *kmsg.ProduceRequest) (int64, error) {
	t.Helper()
	p := askKafka[*kmsg.ProduceResponse](t, conn, r).Topics[0].Partitions[0]
	if p.ErrorCode != 0 {
		return p.BaseOffset, fmt.Errorf("%w: %v", kerr.ErrorForCode(p.ErrorCode), *p.ErrorMessage)
	}
	return p.BaseOffset, nil
}

// produce appends a batch to partition 0 of "orders" through a node.
func (c *directCluster) produce(t *testing.T, n *testNode, values ...string) {
	t.Helper()
	_, err := produceOn(t, dial(t, n.addr), produceRequest("orders", batchOf(values...)))
	require.NoError(t, err)
}

// values returns the values in partition 0 of a topic, as a node serves them over HTTP.
func (n *testNode) values(topic string) []string {
	return newAPI(n.t, n.addr).page("/v1/topics/" + topic + "/records?partition=0&from=start").values()
}

// valuesOfLog returns the values of all topics, as a node serves them to a reader of the whole log.
func (n *testNode) valuesOfLog() (values []string) {
	log := n.adminClient().Log()
	end, err := log.EndOffset(n.t.Context())
	require.NoError(n.t, err)
	tail := log.Tail(0, client.TailOptions{})
	defer tail.Close()
	for tail.Next(n.t.Context()) {
		values = append(values, string(tail.Record().Value))
		if tail.GlobalOffset()+1 == end {
			break
		}
	}
	require.NoError(n.t, tail.Err())
	return values
}

func consumeValues(t *testing.T, consumer *kgo.Client, n int) (values []string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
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
	for _, n := range c.nodes {
		c.produce(t, n, fmt.Sprint("through node ", n.id), "second")
	}
	newAPI(t, c.follower.addr).put("orders", 0, "over HTTP")
	want := []string{"through node 1", "second", "through node 2", "second", "through node 3", "second", "over HTTP"}
	require.Len(t, c.bundles(), 3)

	t.Run("the log has only stubs", func(t *testing.T) {
		segments, _ := filepath.Glob(filepath.Join(c.led.dir, "*.log"))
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
		require.Equal(t, want, consumeValues(t, kafkaClient(t, c.led.addr, kgo.ConsumeTopics("orders")), len(want)))
		backwards := slices.Clone(want)
		slices.Reverse(backwards)
		for _, n := range c.nodes {
			require.Equal(t, want, n.values("orders"))
			require.Equal(t, want, n.valuesOfLog())
			require.Equal(t, backwards, newAPI(t, n.addr).page("/v1/topics/orders/records?order=newest").values())
			own := n.adminClient()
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
		jobs := newAPI(t, c.follower.addr).want(http.StatusOK, "POST /v1/queues/workers/receive",
			`{"topic":"orders","from":"start","wait":"10s"}`)
		require.Contains(t, jobs, "through node 1")
	})
	t.Run("Kafka's share consumers are refused", func(t *testing.T) {
		response := askKafka[*kmsg.ShareGroupHeartbeatResponse](t, dial(t, c.led.addr),
			&kmsg.ShareGroupHeartbeatRequest{
				GroupID: "shared", MemberID: "member", SubscribedTopicNames: []string{"orders"},
			})
		require.Equal(t, kerr.InvalidRequest.Code, response.ErrorCode)
		require.Contains(t, *response.ErrorMessage, `direct topic "orders"`)
	})
	t.Run("a client cannot forge a stub", func(t *testing.T) {
		forged := batch.Stub{BundleSize: 100, Length: 100}.AppendTo(nil, batchOf("forged"))
		for _, topic := range []string{"orders", "default"} {
			_, err := produceOn(t, dial(t, c.led.addr), produceRequest(topic, forged))
			require.ErrorIs(t, err, kerr.InvalidRecord)
		}
	})
	t.Run("a follower forwards a trim", func(t *testing.T) {
		response := askKafka[*kmsg.DeleteRecordsResponse](t, dial(t, c.follower.addr), &kmsg.DeleteRecordsRequest{
			Topics: []kmsg.DeleteRecordsRequestTopic{{
				Topic: "orders", Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Offset: 3},
					{Partition: 1, Offset: 9}},
			}},
		}).Topics[0].Partitions
		require.EqualValues(t, 3, response[0].LowWatermark)
		require.Equal(t, kerr.OffsetOutOfRange.Code, response[1].ErrorCode)
		require.Equal(t, want[3:], c.follower.values("orders"))
	})
}

func TestDirectSettings(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	ctx, admin := t.Context(), c.led.adminClient()
	for setting, value := range map[string]string{
		"storage": "local", "cleanup.policy": "compact", "remote.storage.enable": "true", "retention.bytes": "1000",
	} {
		require.ErrorContains(t, admin.AlterTopics(ctx, client.Settings{setting: value}, "orders"), setting+"="+value)
	}
	require.ErrorContains(t, admin.AlterTopics(ctx, direct, "default"), "only when a topic is created")
	require.NoError(t, admin.AlterTopics(ctx, client.Settings{"retention.ms": "60000", "storage": "direct"}, "orders"))

	// A new partition belongs to the same folders.
	require.NoError(t, admin.SetPartitions(ctx, "orders", 4))
	r := produceRequest("orders", batchOf("new"))
	r.Topics[0].Partitions[0].Partition = 3
	_, err := produceOn(t, dial(t, c.follower.addr), r)
	require.NoError(t, err)
	require.Len(t, c.bundles(), 1)

	addr, _, _ := start(t, storage.Options{})
	require.ErrorContains(t, connect(t, addr, client.Options{}).CreateTopicsWith(ctx, 1, direct, "orders"), "--bucket")
}

func TestDirectSearchByTime(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	producer := kafkaClient(t, c.led.addr, kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ManualFlushing())
	first := time.Now().Add(-time.Minute).Truncate(time.Millisecond)
	for i := range 5 {
		producer.Produce(t.Context(), &kgo.Record{Timestamp: first.Add(time.Duration(i) * time.Second)}, nil)
	}
	require.NoError(t, producer.Flush(t.Context()))
	inBatch := first.Add(2500 * time.Millisecond)
	offsets, err := kadm.NewClient(producer).ListOffsetsAfterMilli(t.Context(), inBatch.UnixMilli(), "orders")
	require.NoError(t, err)
	require.EqualValues(t, 3, offsets["orders"][0].Offset)

	global, err := c.led.adminClient().Log().OffsetForTime(t.Context(), inBatch)
	require.NoError(t, err)
	require.EqualValues(t, 3, global)
}

func TestDirectTransactions(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	require.NoError(t, c.led.adminClient().CreateTopics(t.Context(), 1, "ordinary"))
	version1 := kversion.Stable()
	version1.SetMaxKeyVersion(int16(kmsg.Produce), 11)
	version1.SetMaxKeyVersion(int16(kmsg.EndTxn), 4)
	var want []string
	for name, versions := range map[string]*kversion.Versions{"v1": version1, "v2": kversion.Stable()} {
		producer := kafkaClient(t, c.led.addr, kgo.TransactionalID(name), kgo.MaxVersions(versions),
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
	consumer := kafkaClient(t, c.led.addr, kgo.ConsumeTopics("orders", "ordinary"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	require.ElementsMatch(t, want, consumeValues(t, consumer, len(want)))
	for _, n := range c.nodes {
		require.NotZero(t, n.Status().Bucket.Tier.Direct.Bundles, "node %d has uploaded nothing", n.id)
	}
}

func TestDirectRetryThroughAnotherNode(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	id := askKafka[*kmsg.InitProducerIDResponse](t, dial(t, c.led.addr), kmsg.NewPtrInitProducerIDRequest()).ProducerID
	for _, n := range c.nodes {
		offset, err := produceOn(t, dial(t, n.addr), produceRequest("orders", producedBy(t, id, 0)))
		require.NoError(t, err)
		require.Zero(t, offset)
	}
	_, err := produceOn(t, dial(t, c.follower.addr), produceRequest("orders", producedBy(t, id, 5)))
	require.ErrorIs(t, err, kerr.OutOfOrderSequenceNumber)
	require.Equal(t, []string{"v"}, c.led.values("orders"))
}

// homes returns the leaders that a node names for the partitions of "orders", to a client with the given id.
func homes(t *testing.T, n *testNode, clientID string) (leaders []int32) {
	k := kafkaClient(t, n.addr, kgo.ClientID(clientID))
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
	c := startDirect(t, func(o *MemberOptions) { o.Conf.Static = true })
	awaitHomes := func(clientID string, want ...int32) {
		t.Helper()
		for _, n := range c.nodes[:2] {
			c.eventually("the homes for "+clientID, func() error {
				if got := homes(t, n, clientID); !slices.Equal(got, want) {
					return fmt.Errorf("node %d names %v, not %v", n.id, got, want)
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
	fetch := func(n *testNode, offset int64) kmsg.FetchResponseTopicPartition {
		r := &replayer{conn: dial(t, n.addr), rack: "c"}
		askKafka[*kmsg.ApiVersionsResponse](t, r.conn,
			&kmsg.ApiVersionsRequest{
				Version: 3, ClientSoftwareName: "apache-kafka-java", ClientSoftwareVersion: "4.4.0",
			})
		request := r.request(offset)
		request.Topics[0].Topic = "orders"
		return askKafka[*kmsg.FetchResponse](t, r.conn, request).Topics[0].Partitions[0]
	}
	for offset := range int64(2) {
		require.EqualValues(t, 3, fetch(c.nodes[0], offset).PreferredReadReplica)
		require.EqualValues(t, 3, fetch(c.nodes[1], offset).PreferredReadReplica)
		require.EqualValues(t, stays, fetch(c.nodes[2], offset).PreferredReadReplica)
	}

	// Only the partitions of a stopped node move.
	c.nodes[2].stop()
	awaitHomes("shop", 2, 1, 1)
	awaitHomes("zue_rack=c", 2, 1, 1)
}

// The second request would otherwise be stored before the client's retry of the first.
func TestDirectFailureFailsLaterRequests(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	firstFails := make(chan struct{})
	c.bucket.beforePut.Store(new(func() error { <-firstFails; return io.ErrClosedPipe }))
	conn := dial(t, c.follower.addr)
	send := func(value string) {
		sendKafka(t, conn, withVersion(produceRequest("orders", batchOf(value)), 8))
	}
	send("first")
	harness.AwaitCount(t, "uploads", 1, c.bucket.puts.Load)
	c.bucket.beforePut.Store(nil)
	send("second")
	c.follower.awaitBucket("the second upload", func(b *api.BucketStatus) bool { return b.Tier.Direct.Bundles == 1 })
	close(firstFails)

	for _, want := range []*kerr.Error{kerr.NotEnoughReplicas, kerr.NotLeaderForPartition} {
		_, err := readProduced(t, conn)
		require.ErrorIs(t, err, want)
	}
	_, err := conn.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
	require.Empty(t, c.led.values("orders"))
}

// While uploads hang, producers of direct topics use up their own memory, and nobody else's.
func TestHangingBucketDelaysNoOtherProducer(t *testing.T) {
	t.Parallel()
	c := startDirect(t, func(o *MemberOptions) {
		o.Server.MaxMemory = 128 << 20
		o.test.tune = func(b *broker.Options) { b.Limits.Timeouts.Direct = time.Hour }
	})
	release := c.bucket.holdPuts(t)
	large := batchOf(string(make([]byte, 900<<10)))
	var producers sync.WaitGroup
	var stored atomic.Int64
	const connections, requests = 10, 6 // 54 MiB, which is more than all budgets together
	for range connections {
		k := kafkaClient(t, c.led.addr, kgo.RequestTimeoutOverhead(patience), kgo.ClientID("zue_rack="+c.led.opts.Rack),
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
	limits := c.led.current.broker.Limits
	c.eventually("a full budget", func() error {
		waits, _ := limits.Reached.Direct.Load()
		return errorUnless(waits >= connections)
	})
	for range 20 {
		_, err := produceOn(t, dial(t, c.led.addr), produceRequest("default", large))
		require.NoError(t, err)
	}
	require.LessOrEqual(t, limits.Direct.Taken(), limits.Plan.Direct)
	require.Zero(t, stored.Load())

	release()
	producers.Wait()
	require.EqualValues(t, connections*requests, stored.Load())
	c.eventually("free memory", func() error { return errorUnless(limits.Direct.Taken() == 0) })
}

func TestLateUploadIsNotAppended(t *testing.T) {
	t.Parallel()
	c := startDirect(t, func(o *MemberOptions) {
		if o.Self == 2 {
			o.test.tune = func(b *broker.Options) { b.Limits.Timeouts.Direct = 300 * time.Millisecond }
		}
	})
	release := c.bucket.holdPuts(t)
	_, err := produceOn(t, dial(t, c.nodes[1].addr), produceRequest("orders", batchOf("late")))
	require.ErrorIs(t, err, kerr.NotEnoughReplicas)
	release()
	c.nodes[1].awaitBucket("the upload", func(b *api.BucketStatus) bool { return b.Tier.Direct.Bundles == 1 })
	c.produce(t, c.nodes[2], "in time")
	require.Equal(t, []string{"in time"}, c.led.values("orders"))
}

// A node whose bucket is a copy sees the cluster's claim, but its uploads are of no use to the others.
func TestDirectWriteToCopyOfBucket(t *testing.T) {
	t.Parallel()
	copied := filepath.Join(t.TempDir(), "copy")
	c := startDirect(t, func(o *MemberOptions) {
		o.Conf.Static = true
		if _, err := os.Stat(copied); err == nil {
			o.Backup.Bucket = bucket.Dir{Path: copied}
		}
	})
	c.produce(t, c.follower, "before")
	c.follower.stop()
	c.eventually("a copy", func() error { // the leader may rename a file meanwhile
		require.NoError(t, os.RemoveAll(copied))
		return os.CopyFS(copied, os.DirFS(c.bucket.Path))
	})
	c.follower.start()
	c.whole(1)
	_, err := produceOn(t, dial(t, c.follower.addr), produceRequest("orders", batchOf("lost")))
	require.ErrorIs(t, err, kerr.NotEnoughReplicas)
	require.ErrorContains(t, err, "the nodes see different buckets")
	require.Equal(t, []string{"before"}, c.led.values("orders"))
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
		status, response := newAPI(t, c.follower.addr).call("GET /v1/topics/orders/records?partition=0&from=start", "")
		require.Equal(t, http.StatusServiceUnavailable, status, response)
	}
	require.NoError(t, os.WriteFile(path, []byte(strings.Replace(string(intact), "first", "wrong", 1)), 0o600))
	requireError()
	require.NoError(t, os.Remove(path))
	requireError()

	require.NoError(t, os.WriteFile(path, intact, 0o600))
	c.eventually("the read", func() error {
		status, _ := newAPI(t, c.follower.addr).call("GET /v1/topics/orders/records?partition=0&from=start", "")
		return errorUnless(status == http.StatusOK)
	})
	require.Equal(t, []string{"first", "second"}, c.follower.values("orders"))
}

func TestBundlesAreDeleted(t *testing.T) {
	t.Parallel()
	c := startDirect(t, func(o *MemberOptions) { o.Backup.BackupRetention = time.Second })
	admin := c.led.adminClient()
	require.NoError(t, admin.CreateTopicsWith(t.Context(), 1, direct, "kept"))
	c.produce(t, c.follower, "deleted")
	deleted := c.bundles()[0]
	_, err := produceOn(t, dial(t, c.led.addr), produceRequest("kept", batchOf("kept")))
	require.NoError(t, err)
	kept := slices.DeleteFunc(c.bundles(), func(path string) bool { return path == deleted })
	require.NoError(t, admin.DeleteTopics(t.Context(), "orders"))
	c.eventually("the deletion", func() error { return errorUnless(slices.Equal(kept, c.bundles())) })

	require.Equal(t, []string{"kept"}, c.follower.values("kept"))
	// The log still has the stub of the deleted topic, which must not stop a reader of the whole log.
	require.Equal(t, []string{"kept"}, c.follower.valuesOfLog())
	newAPI(t, c.led.addr).want(http.StatusOK, "POST /v1/topics/kept/trim", `{"partition":0,"before":1}`)
	c.eventually("the deletion after a trim", func() error { return errorUnless(len(c.bundles()) == 0) })
}

func TestDirectPermissions(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	b := &bundleBucket{Dir: bucket.Dir{Path: t.TempDir()}}
	secure := c.tune
	c.tune = func(o *MemberOptions) {
		secure(o)
		o.Backup = replication.Backup{Bucket: b, Interval: 100 * time.Millisecond}
	}
	for _, n := range c.nodes {
		n.stop()
		n.start()
	}
	ctx, led := t.Context(), c.leader()
	root := connect(t, led.addr, c.as("root"))
	require.NoError(t, root.CreateTopicsWith(ctx, 1, direct, "mint"))
	as := func(user string) net.Conn {
		conn := dial(t, c.followers(led)[0].addr)
		authenticateKafka(t, conn, user)
		return conn
	}

	_, err := produceOn(t, as("reader"), produceRequest("mint", batchOf("forbidden")))
	require.ErrorIs(t, err, kerr.TopicAuthorizationFailed)
	id := askKafka[*kmsg.InitProducerIDResponse](t, as("root"), kmsg.NewPtrInitProducerIDRequest()).ProducerID
	transactional := producedBy(t, id, 0)
	batch.MarkTransactional(transactional)
	r := produceRequest("mint", transactional)
	r.TransactionID = new("theirs")
	_, err = produceOn(t, as("writer"), r)
	require.ErrorIs(t, err, kerr.TransactionalIDAuthorizationFailed)
	require.Zero(t, b.puts.Load(), "a refused batch was uploaded")

	// A client that may not write gets no memory for direct topics by announcing a large request.
	reader, follower := as("reader"), c.followers(led)[0].current.broker.Limits
	_, _ = produceOn(t, reader, produceRequest("mint", batchOf("forbidden")))
	var large bytes.Buffer
	sendKafka(t, &large, withVersion(produceRequest("mint", batchOf(string(make([]byte, 1<<20)))), 8))
	_, err = reader.Write(large.Bytes()[:100<<10])
	require.NoError(t, err)
	c.eventually("the large request", func() error {
		taken, _ := follower.Requests.Usage()
		return errorUnless(taken > 1<<20)
	})
	require.Zero(t, follower.Direct.Taken())

	c.eventually("an allowed write", func() error {
		_, err := produceOn(t, as("root"), produceRequest("mint", producedBy(t, id, 0)))
		return err
	})
	_, err = produceOn(t, as("writer"), produceRequest("mint", producedBy(t, id, 1)))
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
	_, err = produceOn(t, as("writer"), produceRequest("mint", batchOf("too late")))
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
		assert.NoError(t, c.led.adminClient().AlterTopics(t.Context(), validated, "orders"))
	})
	_, err := produceOn(t, dial(t, c.follower.addr), produceRequest("orders", batchOf("no schema")))
	require.ErrorIs(t, err, kerr.NotLeaderForPartition)
	require.Empty(t, c.led.values("orders"))
}
