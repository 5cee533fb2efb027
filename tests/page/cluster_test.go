//go:build console

package page

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
	"github.com/zue-log/zue/tests/harness"
)

// password is the password of all users.
const password = "correct-horse-battery"

// hostile would run a script, or violate the CSP, if the console parsed it as HTML.
const hostile = `<img src=x onerror="throw 1"><b style="color:red">`

// epoch is the timestamp of the first record of [cluster.produceOrders]. It is 15:30 in the browser's zone.
var epoch = time.Date(2026, 1, 5, 10, 0, 0, 0, time.UTC)

// cluster has three nodes, the topic orders with three partitions, the administrator root, and the user clerk with few
// permissions.
type cluster struct {
	*zuetest.Cluster
	t      *testing.T
	client *client.Client
	kafka  *kgo.Client
	// follower is the node that serves the console.
	follower int
}

func startCluster(t *testing.T, options ...zuetest.Option) *cluster {
	t.Helper()
	options = slices.Insert(options, 0, zuetest.User("root", password)) // the first user is the administrator
	options = append(options, zuetest.Nodes(3), zuetest.Topic("orders", 3),
		zuetest.User("clerk", password, api.ACL{Permission: api.PermissionRead, Pattern: "orders"}, api.ACL{Permission: api.PermissionWrite, Pattern: "inbox*"},
			api.ACL{Permission: api.PermissionDescribeConfigs, Pattern: "orders"}, api.ACL{Permission: api.PermissionRead, Pattern: "group:*"}))
	c := &cluster{Cluster: zuetest.Start(t, options...), t: t}
	c.follower = c.Leader()%3 + 1
	var err error
	c.client, err = client.Dial(t.Context(), c.Addrs(), client.Options{User: "root", Password: password})
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.client.Close() })
	c.kafka = newKafkaClient(t, c.Addrs())
	return c
}

func newKafkaClient(t *testing.T, addresses []string, options ...kgo.Opt) *kgo.Client {
	t.Helper()
	mechanism := scram.Auth{User: "root", Pass: password}.AsSha256Mechanism()
	kafka, err := kgo.NewClient(append(options, kgo.SeedBrokers(addresses...), kgo.SASL(mechanism), kgo.ProducerLinger(0),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchMaxBytes(8<<20), kgo.MetadataMinAge(100*time.Millisecond))...)
	require.NoError(t, err)
	t.Cleanup(kafka.Close)
	return kafka
}

func (c *cluster) browse(user string) *browser {
	c.t.Helper()
	return newBrowser(c.t, c.Addrs()[c.follower-1], user)
}

// browseThrough logs in as root through a proxy, which passes each request to intercept. next forwards a request to the
// follower.
func (c *cluster) browseThrough(intercept func(w http.ResponseWriter, r *http.Request, next http.Handler)) *browser {
	c.t.Helper()
	next := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: c.Addrs()[c.follower-1]})
	next.ErrorHandler = func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) }
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { intercept(w, r, next) }))
	c.t.Cleanup(proxy.Close)
	return newBrowser(c.t, proxy.Listener.Addr().String(), "root")
}

// awaitCount waits until a counter of requests in a proxy has a value.
func awaitCount(t *testing.T, requests *atomic.Int32, want int32) {
	t.Helper()
	require.Eventually(t, func() bool { return requests.Load() == want }, harness.Timeout, 10*time.Millisecond,
		"want %d open requests", want)
}

// produce appends records, and waits until the follower has them.
func (c *cluster) produce(records ...*kgo.Record) {
	c.t.Helper()
	require.NoError(c.t, c.kafka.ProduceSync(c.t.Context(), records...).FirstErr())
	c.Leader()
}

// order returns the record with the key order-i. It is in partition i%3, and i minutes younger than epoch.
func order(i int) *kgo.Record {
	return &kgo.Record{
		Topic: "orders", Partition: int32(i % 3), Timestamp: epoch.Add(time.Duration(i) * time.Minute),
		Key: fmt.Appendf(nil, "order-%d", i), Value: fmt.Appendf(nil, `{"item":"Book %d","paid":true}`, i),
		Headers: []kgo.RecordHeader{{Key: "trace", Value: fmt.Appendf(nil, "span-%d.", i)}},
	}
}

// produceOrders appends the orders from first to last one by one, so that this is their order in the log.
func (c *cluster) produceOrders(first, last int) {
	c.t.Helper()
	for i := first; i < last; i++ {
		require.NoError(c.t, c.kafka.ProduceSync(c.t.Context(), order(i)).FirstErr())
	}
	c.produce(order(last))
}

// commit sets the offsets of a group in the partitions 0, 1, ... of a topic.
func (c *cluster) commit(group, topic string, offsets ...int64) {
	c.t.Helper()
	all := kadm.Offsets{}
	for partition, offset := range offsets {
		all.AddOffset(topic, int32(partition), offset, -1)
	}
	require.NoError(c.t, kadm.NewClient(c.kafka).CommitAllOffsets(c.t.Context(), group, all))
}

// load appends a batch to the topic default every 10 ms, until stop is called or the test ends.
func (c *cluster) load(batch int) (stop func()) {
	ctx, cancel := context.WithCancel(c.t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		for ticks := time.Tick(10 * time.Millisecond); ctx.Err() == nil; <-ticks {
			for range batch {
				c.kafka.TryProduce(c.t.Context(),
					&kgo.Record{Topic: "default", Value: fmt.Appendf(nil, "%-100s", "load")}, nil)
			}
		}
	})
	c.t.Cleanup(running.Wait)
	return func() {
		cancel()
		running.Wait()
	}
}
