package slow_test

import (
	"context"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
)

const (
	threshold   = 50 * time.Millisecond
	traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
)

// obstacle holds the operations that pass it, such as the syncs of a disk, while a test wants that.
type obstacle struct{ current atomic.Pointer[hold] }

// hold is one period in which an obstacle is closed.
type hold struct {
	reached, released chan struct{}
	once              sync.Once
}

func (o *obstacle) pass() {
	if h := o.current.Load(); h != nil {
		h.once.Do(func() { close(h.reached) })
		<-h.released
	}
}

// during runs a request against the closed obstacle. Once the obstacle is reached and ready has returned, it stays
// closed for three times as long as that took, and for at least minHold. So it is the main cause even on a busy
// machine.
func (o *obstacle) during(minHold time.Duration, ready, request func()) {
	h := &hold{reached: make(chan struct{}), released: make(chan struct{})}
	o.current.Store(h)
	began, ended := time.Now(), make(chan struct{})
	defer func() { <-h.released }()
	defer close(ended)
	go func() {
		defer close(h.released)
		defer o.current.Store(nil)
		select {
		case <-h.reached:
			ready()
			<-time.After(max(minHold, 3*time.Since(began)))
		case <-ended:
		}
	}()
	request()
}

// heldBucket passes the uploads of bundles and the downloads of records through an obstacle.
type heldBucket struct {
	bucket.Dir
	obstacle
}

// Put implements [bucket.Bucket].
func (b *heldBucket) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	if strings.HasPrefix(key, "direct/") {
		b.pass()
	}
	return b.Dir.Put(ctx, key, size, write)
}

// Get implements [bucket.Bucket].
func (b *heldBucket) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if strings.HasPrefix(key, "tier/") {
		b.pass()
	}
	return b.Dir.Get(ctx, key, offset, length)
}

// cluster has an obstacle in the syncs of the leader, one in those of the followers, and one in the bucket.
type cluster struct {
	*servertest.Cluster
	led             *servertest.Node
	disk, followers obstacle
	bucket          heldBucket
}

func start(t *testing.T, nodes int, withBucket bool) *cluster {
	c := &cluster{bucket: heldBucket{Dir: bucket.Dir{Path: t.TempDir()}}}
	c.Cluster = servertest.StartCluster(t, nodes, func(o *server.MemberOptions) {
		syncs := &c.followers
		if o.Self == 1 {
			syncs = &c.disk
		}
		o.Storage.Events.Synced = func(storage.SyncEvent) { syncs.pass() }
		if withBucket {
			o.Backup = replication.Backup{Bucket: &c.bucket, Interval: 100 * time.Millisecond}
			o.Deadlines.Min, o.CleanInterval = time.Second, 100*time.Millisecond
		}
		servertest.TuneBroker(o, lowerThreshold)
	})
	c.led = c.Nodes[0]
	if nodes > 1 {
		c.AwaitWhole(0)
		c.MakeLeader(c.led)
	}
	return c
}

func lowerThreshold(o *broker.Options) { o.Limits.Slow.SetThreshold(threshold) }

// expect waits until a node has a request of a type that ended after a time, and checks its main cause.
func expect(t *testing.T, n *servertest.Node, after time.Time, request, cause string) (found api.SlowRequest) {
	t.Helper()
	n.Eventually("a slow "+request, func() error {
		all := n.Instance().Broker.Limits.Slow.Latest(uint16(n.ID)).Requests
		i := slices.IndexFunc(all, func(r api.SlowRequest) bool {
			return r.Protocol+" "+r.Request == request && r.Time.After(after)
		})
		if i >= 0 {
			found = all[i]
		}
		return servertest.ErrorUnless(i >= 0)
	})
	require.Equal(t, cause, found.Cause, "%+v", found)
	sum := 0.0
	for _, c := range found.Causes.List() {
		sum += c.Millis
	}
	require.InDelta(t, found.TotalMillis, sum, 0.01)
	require.Contains(t, found.Address, "127.0.0.1:")
	return found
}

func produce(t *testing.T, n *servertest.Node, topic string) {
	request := servertest.ProduceRequest(topic, servertest.Encoded(batch.CodecNone, "v").Body)
	_, err := servertest.ProduceOn(t, servertest.Dial(t, n.Address), request)
	require.NoError(t, err)
}

// appends has a way to append to the topic "default" for each type of request.
var appends = map[string]func(*testing.T, *servertest.Node){
	"kafka Produce": func(t *testing.T, n *servertest.Node) { produce(t, n, "default") },
	"zue append":    func(_ *testing.T, n *servertest.Node) { n.Dial().Append("v") },
	"zue batch_append": func(_ *testing.T, n *servertest.Node) {
		n.Dial().Batch(servertest.Encoded(batch.CodecNone, "v"))
	},
	httpAppend: func(t *testing.T, n *servertest.Node) {
		servertest.NewAPI(t, n.Address).With("traceparent", traceparent).Put("default", 0, "v")
	},
}

const httpAppend = "http POST /v1/topics/{topic}/records"

// checkWrites holds an append of each type, and a commit of offsets, at an obstacle.
func (c *cluster) checkWrites(t *testing.T, o *obstacle, cause string) {
	require.NoError(t, servertest.CommitOffset(t, servertest.Dial(t, c.led.Address), "warm-up", 0))
	log := c.led.Instance().Log
	var durableBefore uint64
	ready := func() {
		for o != &c.disk && log.Metrics().DurableIndex == durableBefore && t.Context().Err() == nil {
			<-time.After(time.Millisecond) // the followers are to blame only after the leader's own sync
		}
	}
	hold := func(request func()) (began time.Time) {
		if len(c.Nodes) > 1 {
			c.AwaitWhole(c.led.Status().EndOffset)
		}
		began, durableBefore = time.Now(), log.Metrics().DurableIndex
		o.during(slow.DefaultThreshold, ready, request)
		return began
	}
	for request, send := range appends {
		r := expect(t, c.led, hold(func() { send(t, c.led) }), request, cause)
		require.Equal(t, "default", r.Topic, request)
		require.Equal(t, request == httpAppend, r.Traceparent == traceparent, request)
		if len(c.Nodes) == 1 {
			require.Zero(t, r.Causes.Followers)
		}
	}
	began := hold(func() { require.NoError(t, servertest.CommitOffset(t, servertest.Dial(t, c.led.Address), "g", 1)) })
	require.Equal(t, "g", expect(t, c.led, began, "kafka OffsetCommit", cause).Group)
	began = hold(func() { c.led.Dial().Create("new", 1) })
	expect(t, c.led, began, "zue "+api.ChangeTopics.Name, cause)
	require.NotEmpty(t, c.Logged(`msg="slow request" cause=`+cause))
	require.NotEmpty(t, c.Logged("traceparent="+traceparent))
}

func TestSlowDiskOfSingleServer(t *testing.T) {
	t.Parallel()
	c := start(t, 1, false)
	c.checkWrites(t, &c.disk, "disk")
}

func TestSlowDiskOfLeader(t *testing.T) {
	t.Parallel()
	c := start(t, 3, false)
	c.checkWrites(t, &c.disk, "disk")

	// A follower knows only that it waits for the leader, whose own entry has the cause.
	began, follower := time.Now(), c.Nodes[1]
	c.disk.during(slow.DefaultThreshold, func() {}, func() { appends[httpAppend](t, follower) })
	expect(t, follower, began, httpAppend, "leader")
	require.Equal(t, "default", expect(t, c.led, began, "forwarded append", "disk").Topic)
}

func TestSlowFollowers(t *testing.T) {
	t.Parallel()
	c := start(t, 3, false)
	c.checkWrites(t, &c.followers, "followers")

	// A request behind such an append waits in a queue.
	began, p := time.Now(), c.led.Dial()
	c.followers.during(slow.DefaultThreshold, func() {}, func() {
		p.Send(servertest.FrameOf(wire.ReadIndexRequest{}.AppendTo(servertest.SingleRecord{Value: "v"}.AppendTo(nil))))
		p.Offset()
		p.Frame()
	})
	expect(t, c.led, began, "zue read_index", "queue")
}

func TestSlowUploadOfDirectTopic(t *testing.T) {
	t.Parallel()
	c := start(t, 1, true)
	require.NoError(t, c.led.AdminClient().CreateTopicsWith(t.Context(), 1, servertest.DirectSettings, "direct"))
	c.led.AwaitBucket("a base backup", func(b *api.BucketStatus) bool { return !b.NewestBaseBackup.IsZero() })
	began := time.Now()
	c.bucket.during(slow.DefaultThreshold, func() {}, func() { produce(t, c.led, "direct") })
	require.Equal(t, "direct", expect(t, c.led, began, "kafka Produce", "bucket").Topic)
}

func TestSlowDownloadOfTieredTopic(t *testing.T) {
	t.Parallel()
	c := start(t, 1, true)
	reads := map[string]func(topic string){
		"http GET /v1/topics/{topic}/records": func(topic string) { require.Len(t, c.led.Values(topic), 1) },
		"zue fetch": func(topic string) {
			found, _ := c.led.Instance().Broker.Catalog.Lookup(topic)
			c.led.Dial().FetchSeveral(wire.FetchRequest{
				MaxBytes: 1 << 20, Partitions: []wire.FetchPartition{{Partition: found.Partitions[0]}},
			})
		},
		"kafka Fetch": func(topic string) {
			r := servertest.IdleFetch(time.Second)
			r.Topics[0].Topic = topic
			servertest.AskKafka[*kmsg.FetchResponse](t, servertest.Dial(t, c.led.Address), r)
		},
	}
	settings := client.Settings{"remote.storage.enable": "true", "local.retention.ms": "0", "segment.ms": "1000"}
	topicOf := func(request string) string { return strings.Fields(request)[0] }
	for request := range reads {
		require.NoError(t, c.led.AdminClient().CreateTopicsWith(t.Context(), 1, settings, topicOf(request)))
		produce(t, c.led, topicOf(request))
	}
	system := c.led.Instance().Broker.System()
	for request := range reads {
		c.Eventually("the record is only in the bucket", func() error {
			start, _ := system.LocalLogStartOffset(broker.Named(topicOf(request), 0))
			return servertest.ErrorUnless(start == 1)
		})
	}
	for request, read := range reads {
		c.led.Shutdown() // to empty the cache
		c.led.Start()
		began := time.Now()
		c.bucket.during(slow.DefaultThreshold, func() {}, func() { read(topicOf(request)) })
		require.Equal(t, topicOf(request), expect(t, c.led, began, request, "bucket").Topic)
	}
}

// HTTP does not wait for a quota, but responds with status 429.
func TestQuota(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false, lowerThreshold)
	const rate = 20_000
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "writer"}, api.ProducerByteRate, rate)
	value := strings.Repeat("v", rate/2)
	kafka, zue := c.RawKafka("writer"), c.ConnectAs(c.Led, "writer")
	for request, send := range map[string]func(){
		"kafka Produce": func() {
			r := servertest.ProduceRequest("mine", servertest.Encoded(batch.CodecNone, value).Body)
			_, err := servertest.ProduceOn(t, kafka, r)
			require.NoError(t, err)
		},
		"zue append": func() { zue.AppendTo(c.Partitions["mine"], value) },
	} {
		c.Eventually("a throttled "+request, func() error {
			send()
			all := c.Led.Instance().Broker.Limits.Slow.Latest(1).Requests
			return servertest.ErrorUnless(slices.ContainsFunc(all, func(r api.SlowRequest) bool {
				return r.Protocol+" "+r.Request == request && r.Cause == "quota" &&
					r.User == "writer" && r.Topic == "mine"
			}))
		})
	}
}

func TestListOfAllNodes(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	followers := c.Followers(c.Led)
	for _, n := range c.Nodes {
		n.Instance().Broker.Limits.Slow.SetThreshold(time.Nanosecond)
		servertest.NewAPI(t, n.Address).As("reader").Page("/v1/topics/mine/records")
	}
	const route = "/v1/cluster/slow-requests"
	web := servertest.NewAPI(t, followers[0].Address)
	c.Eventually("a request of each node", func() error {
		nodes := map[uint16]bool{}
		for _, r := range servertest.GetJSON[api.SlowRequests](web.As("root"), route).Requests {
			if r.User == "reader" && r.Topic == "mine" {
				nodes[r.Node] = true
			}
		}
		return servertest.ErrorUnless(len(nodes) == 3)
	})

	web.Want(http.StatusUnauthorized, "GET "+route, "")
	require.NotContains(t, web.As("writer").Want(http.StatusForbidden, "GET "+route, ""), "reader")
	writer := servertest.Connect(t, c.Led.Address, c.As("writer"))
	_, err := client.Call(t.Context(), writer, api.ListSlowRequests, api.None{})
	require.ErrorContains(t, err, "not allowed to monitor")

	followers[1].Shutdown()
	list, err := client.Call(t.Context(), c.Root, api.ListSlowRequests, api.None{})
	require.NoError(t, err)
	require.Len(t, list.Nodes, 3)
	for _, n := range list.Nodes {
		require.Equal(t, n.Node == uint16(followers[1].ID), n.Error != "", "%+v", n)
	}
	require.True(t, slices.IsSortedFunc(list.Requests, func(a, b api.SlowRequest) int { return b.Time.Compare(a.Time) }))
	require.False(t, slices.ContainsFunc(list.Requests, func(r api.SlowRequest) bool {
		return r.User == "" && r.Protocol != "forwarded"
	}), "anonymous clients cannot fill the log")
}
