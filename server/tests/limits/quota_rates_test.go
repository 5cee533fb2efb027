package limits_test

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	testRate       = 50_000 // bytes per second
	testValueBytes = 20_000
)

// greedyClient is one connection that sends requests as fast as the server responds. Each of its methods without
// parameters sends one request, and returns how many records it has appended or read.
type greedyClient struct {
	t         *testing.T
	user      string
	conn      net.Conn
	peer      *servertest.Peer
	http      *servertest.API
	events    *servertest.Stream
	share     *kmsg.ShareFetchRequest
	throttled *atomic.Int64 // responses that have asked for a pause
}

var (
	greedyValue = strings.Repeat("x", testValueBytes)
	greedyBatch = servertest.Encoded(batch.CodecNone, greedyValue)
)

func (g *greedyClient) authenticate(token string) {
	switch protocol, _, _ := strings.Cut(g.user, "-"); protocol {
	case "zue":
		require.NoError(g.t, wire.Authenticate(g.conn, g.user, servertest.PasswordOf(g.user)))
		g.peer = servertest.PeerOn(g.t, g.conn)
	case "kafka":
		servertest.AuthenticateKafka(g.t, g.conn, g.user)
	case "http":
		g.http = servertest.NewAPI(g.t, "localhost").With("Authorization", "Bearer "+token)
		dial := func(context.Context, string, string) (net.Conn, error) { return g.conn, nil }
		g.http.Client.Transport.(*http.Transport).DialContext = dial
		g.http.Want(http.StatusOK, "GET /v1/topics", "")
	}
	require.NoError(g.t, g.conn.SetDeadline(time.Time{}))
}

func (g *greedyClient) produce() int {
	a := servertest.AskKafka[*kmsg.ProduceResponse](g.t, g.conn, servertest.ProduceRequest("default", greedyBatch.Body))
	require.Zero(g.t, a.Topics[0].Partitions[0].ErrorCode)
	g.throttled.Add(int64(min(a.ThrottleMillis, 1)))
	return 1
}

func (g *greedyClient) kafkaFetch() int {
	r := servertest.IdleFetch(0)
	r.MaxBytes, r.Topics[0].Partitions[0].PartitionMaxBytes = 1<<20, 1<<20
	a := servertest.AskKafka[*kmsg.FetchResponse](g.t, g.conn, r)
	p := a.Topics[0].Partitions[0]
	require.Zero(g.t, p.ErrorCode)
	require.Zero(g.t, len(p.RecordBatches)%(batch.FrameSize+len(greedyBatch.Body)), "no marker skips withheld records")
	g.throttled.Add(int64(min(a.ThrottleMillis, 1)))
	return len(p.RecordBatches) / testValueBytes
}

func (g *greedyClient) shareFetch() (records int) {
	if g.share == nil {
		topics := &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("default")}}}
		g.share = &kmsg.ShareFetchRequest{
			GroupID: new("share"), MemberID: new(fmt.Sprintf("%p", g)), MaxWaitMillis: 500, MaxBytes: 1 << 20, MaxRecords: 5,
			Topics: []kmsg.ShareFetchRequestTopic{{
				TopicID:    servertest.AskKafka[*kmsg.MetadataResponse](g.t, g.conn, topics).Topics[0].TopicID,
				Partitions: []kmsg.ShareFetchRequestTopicPartition{{}},
			}},
		}
	}
	a := servertest.AskKafka[*kmsg.ShareFetchResponse](g.t, g.conn, g.share)
	require.Zero(g.t, a.ErrorCode)
	g.share.ShareSessionEpoch++
	g.throttled.Add(int64(min(a.ThrottleMillis, 1)))
	for _, topic := range a.Topics {
		records += len(topic.Partitions[0].Records) / testValueBytes
	}
	return records
}

func (g *greedyClient) fetch() int {
	values := servertest.ValuesOf(g.t, g.peer.Fetch(servertest.FetchOne{MaxBytes: 1 << 20}), 0)
	require.NotEmpty(g.t, values, "the client would skip the records")
	return len(values)
}

func (g *greedyClient) event() int {
	if g.events == nil {
		g.events = g.http.Follow("/v1/topics/default/records")
	}
	g.events.Want(g.t, greedyValue)
	return 1
}

// greedyHTTP returns a request that is repeated sooner than Retry-After says.
func greedyHTTP(route, body string) func(*greedyClient) int {
	return func(g *greedyClient) int {
		r, err := g.http.Send(route, body)
		require.NoError(g.t, err)
		defer r.Body.Close()
		text, err := io.ReadAll(r.Body)
		require.NoError(g.t, err)
		if r.StatusCode == http.StatusOK {
			return strings.Count(string(text), `"offset":`)
		}
		require.Equal(g.t, http.StatusTooManyRequests, r.StatusCode, "%s", text)
		require.Equal(g.t, "1", r.Header.Get("Retry-After"))
		g.throttled.Add(1)
		time.Sleep(700 * time.Millisecond)
		return 0
	}
}

// greedyRequests has a user for each way to append or read. Its name begins with the protocol.
var greedyRequests = map[string]func(*greedyClient) int{
	"kafka-produce": (*greedyClient).produce,
	"kafka-fetch":   (*greedyClient).kafkaFetch,
	"kafka-share":   (*greedyClient).shareFetch,
	"zue-batch":     func(g *greedyClient) int { g.peer.Batch(greedyBatch); return 1 },
	"zue-record":    func(g *greedyClient) int { g.peer.Append(greedyValue); return 1 },
	"zue-small": func(g *greedyClient) int {
		for range 5 {
			g.peer.Append(greedyValue[:testValueBytes/10])
			g.peer.Batch(servertest.Encoded(batch.CodecNone, greedyValue[:testValueBytes/10]))
		}
		return 1
	},
	"zue-read":      func(g *greedyClient) int { g.peer.Value(0); return 1 },
	"zue-fetch":     (*greedyClient).fetch,
	"http-append":   greedyHTTP("POST /v1/topics/default/records", `{"records":[{"value":"`+greedyValue+`"}]}`),
	"http-page":     greedyHTTP("GET /v1/topics/default/records?limit=2", ""),
	"http-backward": greedyHTTP("GET /v1/topics/default/records?order=newest&offset=50", ""),
	"http-queue":    greedyHTTP("POST /v1/queues/g/receive", `{"topic":"default","limit":5,"from":"start"}`),
	"http-stream":   (*greedyClient).event,
}

// pipeFromLocalhost lets HTTP clients authenticate without TLS.
type pipeFromLocalhost struct{ net.Conn }

func (pipeFromLocalhost) RemoteAddr() net.Addr  { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)} }
func (p pipeFromLocalhost) LocalAddr() net.Addr { return p.RemoteAddr() }

// Write skips empty writes, which on a pipe would wait for a reader.
func (p pipeFromLocalhost) Write(b []byte) (int, error) {
	if len(b) == 0 {
		return 0, nil
	}
	return p.Conn.Write(b)
}

func TestByteRatesHoldOnEachPath(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, s := servertest.StartInBubble(t)
		dial := func() net.Conn {
			near, far := net.Pipe()
			t.Cleanup(func() { _ = near.Close() })
			s.Options.Listener.(*servertest.PipeListener).Conns <- pipeFromLocalhost{far}
			return near
		}
		o := servertest.WithKey(t, s.Options.Dir, nil)
		o.Dial = func(context.Context, string) (net.Conn, error) { return dial(), nil }
		admin, anonymous := servertest.Connect(t, "localhost:1", o), servertest.PeerOn(t, dial())
		for range 200 {
			anonymous.Batch(greedyBatch)
		}
		earliest := servertest.SetHeartbeat("share", "earliest")
		earliest.Resources[0].Configs[0].Name = "share.auto.offset.reset"
		require.Zero(t,
			servertest.AskKafka[*kmsg.IncrementalAlterConfigsResponse](t, dial(), earliest).Resources[0].ErrorCode)
		require.NoError(t, admin.AddUser(t.Context(), "zue-modest", servertest.PasswordOf("zue-modest")))
		modest := &greedyClient{t: t, user: "zue-modest", conn: dial()}
		modest.authenticate("")
		setRates := func(value int64) {
			servertest.SetQuota(t, admin, api.QuotaEntity{User: "*"}, api.ProducerByteRate, value)
			servertest.SetQuota(t, admin, api.QuotaEntity{User: "*"}, api.ConsumerByteRate, value)
		}
		setRates(testRate)

		var running sync.WaitGroup
		clients := connectGreedily(t, admin, dial)
		end := time.Now().Add(30 * time.Second)
		records := map[string]*atomic.Int64{}
		for user, connections := range clients {
			count := new(atomic.Int64)
			records[user] = count
			for _, g := range connections {
				running.Go(func() {
					defer g.conn.Close()
					for n := 0; time.Now().Before(end) && count.Add(int64(n)) < 150; {
						n = greedyRequests[user](g)
					}
				})
			}
		}
		for time.Now().Before(end) {
			time.Sleep(time.Second)
			began := time.Now()
			modest.peer.Value(modest.peer.Append(greedyValue))
			assert.Less(t, time.Since(began), 10*time.Millisecond, "another user is delayed")
			synctest.Wait() // requests that are being served at this instant hold memory too
			assert.Less(t, requestMemory(s), int64(20*testValueBytes), "waiting requests hold memory")
		}
		setRates(0)
		running.Wait()
		assert.Less(t, time.Since(end), 2*time.Second, "removing a quota ends the waits")
		for user, count := range records {
			assert.InEpsilon(t, 30*testRate, count.Load()*testValueBytes, 0.1, user)
			if !strings.HasPrefix(user, "zue") && user != "http-stream" {
				assert.Positive(t, clients[user][0].throttled.Load(), user)
			}
		}
	})
}

// A filter can work for a quarter of a second on a record of one byte, so its work must count against the quota.
func TestExpensiveFiltersAreThrottled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, s := servertest.StartInBubble(t)
		dial := func(context.Context, string) (net.Conn, error) {
			near, far := net.Pipe()
			t.Cleanup(func() { _ = near.Close() })
			s.Options.Listener.(*servertest.PipeListener).Conns <- pipeFromLocalhost{far}
			return near, nil
		}
		o := servertest.WithKey(t, s.Options.Dir, nil)
		o.Dial = dial
		admin := servertest.Connect(t, "localhost:1", o)
		for range 10 {
			_, err := admin.Append(t.Context(), nil, []byte("x"))
			require.NoError(t, err)
		}
		require.NoError(t, admin.AddUser(t.Context(), "http-reader", servertest.PasswordOf("http-reader")))
		token, err := client.Call(t.Context(), admin, api.CreateToken, api.NewToken{User: "http-reader"})
		require.NoError(t, err)
		servertest.SetQuota(t, admin, api.QuotaEntity{User: "*"}, api.ConsumerByteRate, testRate)
		g := &greedyClient{t: t, user: "http-reader"}
		g.conn, _ = dial(t.Context(), "")
		g.authenticate(token.Token)

		require.Equal(t, 10, g.http.Page(servertest.Filtered(`value == "y"`)).Scanned)
		expensive := servertest.Filtered(strings.Repeat("[0,1,2,3,4,5,6,7,8,9].all(x, ", 4) + "x >= 0))))")
		first := g.http.Page(expensive)
		require.Equal(t, []int{1, 9}, []int{first.Scanned, first.Remaining})
		g.http.Want(http.StatusTooManyRequests, "GET "+expensive+"&cursor="+first.Cursor, "")
	})
}

// connectGreedily adds the users of greedyRequests, and opens their connections.
func connectGreedily(t *testing.T, admin *client.Client, dial func() net.Conn) map[string][]*greedyClient {
	clients := map[string][]*greedyClient{}
	connections := map[string]int{"kafka-produce": 100, "kafka-fetch": 20, "zue-batch": 20, "zue-small": 2}
	for user := range greedyRequests {
		require.NoError(t, admin.AddUser(t.Context(), user, servertest.PasswordOf(user)))
		require.NoError(t, admin.AssignRole(t.Context(), user, api.AdminRole))
		token, err := client.Call(t.Context(), admin, api.CreateToken, api.NewToken{User: user})
		require.NoError(t, err)
		throttled := new(atomic.Int64)
		for range cmp.Or(connections[user], 5) {
			g := &greedyClient{t: t, user: user, conn: dial(), throttled: throttled}
			g.authenticate(token.Token)
			clients[user] = append(clients[user], g)
		}
	}
	return clients
}

// At one byte per second, a single record uses up the rate for hours, so the test does not depend on the clock.
func TestByteRatesInACluster(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	const route = "POST /v1/topics/mine/records"
	body := `{"records":[{"value":"` + greedyValue + `"}]}`
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "writer"}, api.ProducerByteRate, 1)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "root"}, api.ConsumerByteRate, 1)
	follower := servertest.NewAPI(t, c.Followers(c.Led)[0].Address)
	follower.As("writer").Want(http.StatusOK, route, body)
	for _, n := range c.Nodes {
		r, err := servertest.NewAPI(t, n.Address).As("writer").Send(route, body)
		require.NoError(t, err)
		require.NoError(t, r.Body.Close())
		require.Equal(t, http.StatusTooManyRequests, r.StatusCode)
		require.Equal(t, "60", r.Header.Get("Retry-After"))
	}

	root := follower.As("root")
	jobs := root.Receive("mine", 2, "0")
	require.Len(t, jobs, 1)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "root"}, api.ConsumerByteRate, 0)
	require.Contains(t, root.Want(http.StatusOK, "POST /v1/queues/g/receive", `{"topic":"mine"}`),
		`"delivery_count":1,`, "a withheld record loses no attempt")
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "root"}, api.ProducerByteRate, 1)
	root.Want(http.StatusOK, route, body)
	root.Settle(http.StatusTooManyRequests, "accept",
		`,"appends":[{"topic":"mine","records":[{"value":"v"}]}]`, jobs...)
	root.Settle(http.StatusOK, "accept", "", jobs...)

	metrics := servertest.NewAPI(t, c.Led.Address).As("root").Want(http.StatusOK, "GET /metrics", "")
	for _, want := range []string{
		`zue_user_appended_bytes_total{user="writer"} 20\d\d\d\n`, `zue_user_throttled_total{user="writer"} 3\n`,
		`zue_user_read_bytes_total{user="root"} 20\d\d\d\n`, `zue_topic_read_bytes_total{topic="mine"} 20\d\d\d\n`,
	} {
		require.Regexp(t, want, metrics)
	}

	servertest.SetQuota(t, c.Root, api.QuotaEntity{ClientID: "slow"}, api.ConsumerByteRate, 1)
	c.Led.Shutdown()
	c.Led = c.Leader()
	follower.As("writer").Want(http.StatusOK, route, body)
	require.Contains(t, follower.As("writer").Want(http.StatusTooManyRequests, route, body), "producer_byte_rate")
	for _, id := range []string{"slow", "fast"} {
		r := servertest.IdleFetch(0)
		r.SessionEpoch, r.Topics[0].Topic = -1, "mine"
		r.Topics[0].Partitions[0].Default()
		r.Topics[0].Partitions[0].FetchOffset = 1
		a, err := r.RequestWith(t.Context(), c.Kafka("reader", kgo.ClientID(id)).SeedBrokers()[0])
		require.NoError(t, err)
		require.Equal(t, id == "slow", a.ThrottleMillis > 0)
	}
	list := servertest.Decoded[api.ClientList](t,
		servertest.NewAPI(t, c.Led.Address).As("root").Want(http.StatusOK, "GET /v1/clients", ""))
	require.True(t, slices.ContainsFunc(list.Clients, func(c api.Client) bool {
		return c.User == "reader" && c.ClientID == "fast" && strings.HasPrefix(c.Software, "kgo/") && c.OutRate > c.InRate
	}), "%+v", list)
	require.True(t, slices.IsSortedFunc(list.Clients, func(a, b api.Client) int { return int(b.Rate() - a.Rate()) }))
}

func TestQuotasNeedUsers(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	q := api.Quota{QuotaEntity: api.QuotaEntity{Prefix: "a"}, Name: api.StoredBytes, Value: 1}
	for _, o := range []client.Options{servertest.WithKey(t, s.Options.Dir, nil), {}} {
		_, err := client.Call(t.Context(), servertest.Connect(t, addr, o), api.SetQuotas,
			api.QuotaChanges{Quotas: []api.Quota{q}})
		require.ErrorContains(t, err, "only a cluster with users")
	}
	servertest.NewPeer(t, addr).Append("still without authentication")
}
