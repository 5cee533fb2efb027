package http_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
)

// One port serves clients and browsers.
func TestHTTP(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c, err := client.Dial(t.Context(), []string{addr}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	for range 3 {
		_, err = c.Append(t.Context(), nil, []byte("v"))
		require.NoError(t, err)
	}
	code, body := servertest.Get(t, "http://"+addr+"/readyz?verbose")
	require.Equal(t, http.StatusOK, code, body)
	_, body = servertest.Get(t, "http://"+addr+"/metrics")
	require.Contains(t, body, "zue_appended_records_total 3\n")
	require.Contains(t, body, "zue_sent_records_total 0\n")
	require.Contains(t, body, "zue_append_memory_bytes 0\n")
	require.Contains(t, body, `zue_http_responses_total{code="200"} 1`+"\n")
	reader := servertest.NewPeer(t, addr)
	reader.Send(servertest.FetchOne{MaxBytes: 1 << 20})
	require.Equal(t, wire.TypeFetchResponse, reader.Frame().Type)
	_, body = servertest.Get(t, "http://"+addr+"/metrics")
	require.NotContains(t, body, "zue_sent_records_total 0\n")
}

// HTTP after a request of a client, and garbage, end only their own connection.
func TestHTTPGarbage(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	for _, text := range []string{
		"GET \x00\xff\r\n\r\n",
		"GET / HTTP/9.9\r\n\r\n",
		"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: -1\r\n\r\n",
	} {
		c := servertest.Dial(t, addr)
		_, err := io.WriteString(c, text)
		require.NoError(t, err)
		response, err := io.ReadAll(c)
		require.NoError(t, err)
		require.Contains(t, string(response), "HTTP/1.1 ", "%q", text)
		require.NotContains(t, string(response), "200 OK", "%q", text)
	}
	unknown := servertest.Dial(t, addr)
	servertest.SendHex(t, unknown, "ff ff ff ff ff")
	_, err := io.ReadAll(unknown)
	require.NoError(t, err, "the server closes the connection")
	slow := servertest.Dial(t, addr)
	_, err = io.WriteString(slow, "G")
	require.NoError(t, err)
	code, _ := servertest.Get(t, "http://"+addr+"/livez")
	require.Equal(t, http.StatusOK, code)
	_, err = io.WriteString(slow, "ET /livez HTTP/1.0\r\nHost: a\r\n\r\n")
	require.NoError(t, err)
	response, err := io.ReadAll(slow)
	require.NoError(t, err)
	require.Contains(t, string(response), "200 OK")
}

// A topic that is not among the busiest must not look idle.
func TestRateOfQuietTopic(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	c, err := client.Dial(t.Context(), []string{addr}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	for i := 59; i >= 0; i-- { // t0 is the last, because rates fall to 0 within seconds
		name := fmt.Sprint("t", i)
		require.NoError(t, c.CreateTopics(t.Context(), 1, name))
		topic, err := c.Topic(t.Context(), name)
		require.NoError(t, err)
		_, _, err = topic.Append(t.Context(), nil, make([]byte, i))
		require.NoError(t, err)
	}
	_, body := servertest.Get(t, "http://"+addr+"/v1/topics?search=t0")
	require.Regexp(t, `"records_per_second":(1|0\.)`, body)
}

// A node without a majority is alive, but not ready.
func TestReadyNeedsMajority(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	servertest.AwaitHTTP(t, "http://"+c.Leader().Address+"/metrics", http.StatusOK, "zue_is_leader 1\n")
	url := "http://" + c.Nodes[2].Address
	servertest.AwaitHTTP(t, url+"/readyz", http.StatusOK, "ok")
	c.Nodes[1].Shutdown()
	c.Nodes[0].Shutdown()
	servertest.AwaitHTTP(t, url+"/readyz", http.StatusServiceUnavailable, "[-] up to date")
	servertest.AwaitHTTP(t, url+"/livez", http.StatusOK, "ok")
}

// A single server says that its disk is stuck.
func TestStuckDisk(t *testing.T) {
	t.Parallel()
	mem, stuck := vfs.NewMem(), make(chan struct{})
	addr, _, _ := servertest.Start(t, storage.Options{FS: mem}, func(s *broker.Options) {
		s.Limits.Timeouts.StuckWrite = 100 * time.Millisecond
	})
	p := servertest.NewPeer(t, addr)
	p.Append("a")
	release := sync.OnceFunc(func() { close(stuck) })
	defer release()
	mem.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpSync {
			<-stuck
		}
		return nil
	})
	request, err := wire.AppendRequest{Value: []byte("b")}.AppendTo(nil)
	require.NoError(t, err)
	_, err = p.Conn.Write(request)
	require.NoError(t, err)
	servertest.AwaitHTTP(t, "http://"+addr+"/livez", http.StatusServiceUnavailable, "disk")
	servertest.AwaitHTTP(t, "http://"+addr+"/status", http.StatusOK, "check its disk")
	release()
	servertest.AwaitHTTP(t, "http://"+addr+"/livez", http.StatusOK, "ok")
}

// A single server whose disk has failed a write serves reads, also to Kafka's clients. So Kubernetes must neither
// restart nor hide it.
func TestFailedSingleServerStaysUp(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	m, err := server.StartMember(server.MemberOptions{
		Dir: "data", Listener: harness.Listen(t).(server.Listener), Storage: storage.Options{FS: mem},
	})
	require.NoError(t, err)
	defer func() { require.ErrorIs(t, m.Stop(t.Context()), storage.ErrFailed) }()
	addr := m.Addr().String()
	c := servertest.Connect(t, addr, client.Options{NoRetry: true})
	_, err = c.Append(t.Context(), nil, []byte("stored"))
	require.NoError(t, err)
	require.Equal(t, []string{addr}, servertest.BrokersOf(t, addr))
	mem.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpSync {
			return syscall.EIO
		}
		return nil
	})
	_, err = c.Append(t.Context(), nil, []byte("refused"))
	servertest.RequireCode(t, wire.CodeIOError, err)
	<-servertest.InstanceOf(m).Node.Done()
	for _, path := range []string{"/livez", "/readyz"} {
		servertest.AwaitHTTP(t, "http://"+addr+path, http.StatusOK, "ok")
	}
	ctx, cancel := context.WithTimeout(t.Context(), servertest.Patience)
	defer cancel()
	fetches := servertest.KafkaClient(t, addr, kgo.ConsumeTopics("default")).PollRecords(ctx, 1)
	require.NoError(t, fetches.Err())
	require.Equal(t, "stored", string(fetches.Records()[0].Value))
}

// With 10,000 topics, a scrape stays short.
func TestMetricsOfManyTopics(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	c, err := client.Dial(t.Context(), []string{addr}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	var names []string
	for i := range 10_000 {
		names = append(names, fmt.Sprintf("topic-%d", i))
	}
	require.NoError(t, c.CreateTopics(t.Context(), 1, names...))
	for i := range 200 {
		topic, err := c.Topic(t.Context(), names[i])
		require.NoError(t, err)
		_, _, err = topic.Append(t.Context(), nil, []byte("value"))
		require.NoError(t, err)
	}
	best := time.Hour
	for range 10 {
		begin := time.Now()
		_, body := servertest.Get(t, "http://"+addr+"/metrics")
		best = min(best, time.Since(begin))
		require.Less(t, len(body), 1<<20)
	}
	t.Logf("fastest scrape: %v", best)
	if *harness.Measure {
		require.Less(t, best, 50*time.Millisecond)
	}
}

func TestNoHTTP(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	m, err := server.StartMember(server.MemberOptions{
		Dir: t.TempDir(), Listener: l.(*net.TCPListener), HTTP: server.HTTPOptions{Off: true},
	})
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Stop(t.Context())) }()
	c := servertest.Dial(t, l.Addr().String())
	_, err = io.WriteString(c, "GET / HTTP/1.0\r\n\r\n")
	require.NoError(t, err)
	response, err := io.ReadAll(c)
	require.NoError(t, err)
	require.NotContains(t, string(response), "HTTP")
}

// Only pages of this server may read its records.
func TestOtherPages(t *testing.T) {
	t.Parallel()
	addr := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.HTTP.Hosts = []string{"zue.example"}
	}).Nodes[0].Address
	status := func(path string, change func(*http.Request)) int {
		r, err := http.NewRequest(http.MethodGet, "http://"+addr+path, nil)
		require.NoError(t, err)
		r.Host, r.Close = "127.0.0.1:9000", true
		change(r)
		response, err := http.DefaultTransport.RoundTrip(r)
		require.NoError(t, err)
		defer response.Body.Close()
		return response.StatusCode
	}
	header := func(key, value string) func(*http.Request) {
		return func(r *http.Request) { r.Header.Set(key, value) }
	}
	host := func(name string) func(*http.Request) { return func(r *http.Request) { r.Host = name } }
	for _, path := range []string{
		"/metrics", "/status", "/v1/cluster", "/node.json", "/v1/topics", "/v1/topics/default/records",
	} {
		allowed := status(path, func(*http.Request) {})
		require.NotEqual(t, http.StatusForbidden, allowed, path)
		for name, change := range map[string]func(*http.Request){
			"localhost": host("localhost:9000"), "IPv6": host("[::1]:9000"), "configured": host("ZUE.example:9000"),
			"same page": header("Origin", "http://127.0.0.1:9000"),
		} {
			require.Equal(t, allowed, status(path, change), "%s from %s", path, name)
		}
		for name, change := range map[string]func(*http.Request){
			"a name that points here": host("attacker.example:9000"), "another origin": header("Origin", "http://attacker.example"),
			"another port": header("Origin", "http://127.0.0.1:8000"), "a sandbox": header("Origin", "null"),
			"another site": header("Sec-Fetch-Site", "cross-site"), "a script of another port": header("Sec-Fetch-Site", "same-site"),
		} {
			require.Equal(t, http.StatusForbidden, status(path, change), "%s from %s", path, name)
		}
	}
	for _, path := range []string{"/", "/main.js", "/%6Detrics", "//metrics", "/debug/pprof/", "/v1/openapi.json"} {
		require.Equal(t, http.StatusForbidden, status(path, host("attacker.example")), path)
	}
	require.Equal(t, http.StatusMethodNotAllowed,
		status("/status", func(r *http.Request) { r.Method = http.MethodPost }))
}

// Clients that never finish their requests cannot lock out a new client.
func TestUnfinishedHTTPRequests(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	request := func(text string) net.Conn {
		c := servertest.Dial(t, addr)
		_, err := io.WriteString(c, text)
		require.NoError(t, err)
		return c
	}
	for range 300 {
		request("POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n")
	}
	response, err := io.ReadAll(request("GET /status HTTP/1.0\r\nHost: localhost\r\n\r\n"))
	require.NoError(t, err)
	require.Contains(t, string(response), `"role":"standalone"`)
}

// No bytes after a method make the server panic or hang.
func FuzzHTTP(f *testing.F) {
	addr, s, _ := servertest.Start(f, storage.Options{Sync: storage.SyncNever()})
	f.Add("POST /v1/append", `{"appends":[{"topic":"default","expected_offset":0,"records":[{"key_base64":"/w==","value":"\n","headers":[{"key":"","value":null}]}]}]}`)
	f.Add("PATCH /v1/topics/default", `{"partitions":2,"settings":{"retention.ms":null}}`)
	f.Add("GET /v1/records?topics=default&filter=value.a.exists(i,i==key)", "")
	f.Add("GET /v1/records?topics=default&order=newest&cut=1&search=a&since=2026-01-01T00:00:00Z", "")
	f.Add("GET /v1/topics/default/records?cursor=AAAAAAAAAAEAAAAAAAABAv____8AAAAE", "")
	f.Add("POST /v1/groups/g/reset HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nc\r\n{\"to\":\"end\"}\r\n0\r\n\r\nHEAD /", "")
	f.Fuzz(func(t *testing.T, head, body string) {
		c := servertest.Dial(t, addr)
		_, _ = fmt.Fprintf(c, "%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", head, len(body), body) // the server may have refused it
		_ = c.CloseWrite()
		_, err := io.Copy(io.Discard, c)
		require.NotErrorIs(t, err, os.ErrDeadlineExceeded)
		require.Zero(t, s.Reached("panic"))
	})
}

// Load balancers probe with host names of their own. They get the result of a health check, but no details.
func TestHealthCheckWithUnknownHost(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	_, err := io.WriteString(c, "GET /readyz?verbose HTTP/1.0\r\nHost: balancer.example\r\n\r\n")
	require.NoError(t, err)
	response, err := io.ReadAll(c)
	require.NoError(t, err)
	require.Regexp(t, "\r\n\r\n(ok|failed)\n$", string(response))
}
