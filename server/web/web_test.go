package web

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/limit"
	"github.com/zue-log/zue/server/users"
	"github.com/zue-log/zue/storage"
)

// newServer returns a server with this status, without records.
func newServer(t *testing.T, st wire.Status) *Server {
	t.Helper()
	s := New(Options{
		Status: func() wire.Status { return st }, Catalog: catalog.New(1000, catalog.DefaultPolicy), Health: func() Health { return Health{} },
		Log: func() storage.Metrics { return storage.Metrics{} }, Groups: func() []Group {
			return []Group{{Group: "billing", Topic: "orders", Members: 2, Lag: 7, Partitions: []PartitionLag{{3, 7}}}}
		}, Usage: func() Usage { return Usage{SentBytes: 9} }, Metrics: NewMetrics("1.2.3"),
		Login:         func(net.Conn, *http.Request) (*users.User, error) { return users.Root, nil },
		Origin:        func(net.Conn) netip.Prefix { return netip.Prefix{} },
		Refused:       new(limit.Counter),
		AskNode:       http.DefaultClient.Do,
		Hosts:         func() []string { return []string{"zue.example"} },
		Records:       func(context.Context, uint32, uint64, int) ([]storage.Record, uint64, error) { return nil, 0, nil },
		OffsetForTime: func(uint32, int64) (uint64, error) { return 0, nil },
	})
	t.Cleanup(s.Close)
	return s
}

func get(s *Server, path string, change func(*http.Request)) *httptest.ResponseRecorder {
	r := httptest.NewRequest(http.MethodGet, path, nil)
	r.Host = "127.0.0.1:9000"
	if change != nil {
		change(r)
	}
	w := httptest.NewRecorder()
	s.http.Handler.ServeHTTP(w, r)
	return w
}

// Only pages of this server may read its records.
func TestOtherPages(t *testing.T) {
	s := newServer(t, wire.Status{Role: "standalone"})
	header := func(key, value string) func(*http.Request) {
		return func(r *http.Request) { r.Header.Set(key, value) }
	}
	host := func(name string) func(*http.Request) { return func(r *http.Request) { r.Host = name } }
	for _, path := range []string{"/status", "/cluster.json", "/node.json", "/topics.json", "/records.json?topic=default&partition=0"} {
		allowed := get(s, path, nil).Code
		require.NotEqual(t, http.StatusForbidden, allowed, path)
		for name, change := range map[string]func(*http.Request){
			"localhost": host("localhost:9000"), "IPv6": host("[::1]:9000"), "configured": host("ZUE.example:9000"),
			"same page": header("Origin", "http://127.0.0.1:9000"),
		} {
			require.Equal(t, allowed, get(s, path, change).Code, "%s from %s", path, name)
		}
		for name, change := range map[string]func(*http.Request){
			"a name that points here": host("attacker.example:9000"), "no host": host(""), "another origin": header("Origin", "http://attacker.example"),
			"another port": header("Origin", "http://127.0.0.1:8000"), "a sandbox": header("Origin", "null"),
			"another site": header("Sec-Fetch-Site", "cross-site"),
		} {
			require.Equal(t, http.StatusForbidden, get(s, path, change).Code, "%s from %s", path, name)
		}
	}
	require.Equal(t, http.StatusOK, get(s, "/metrics", host("zue-1.monitoring")).Code)
	require.Equal(t, http.StatusMethodNotAllowed, get(s, "/status", func(r *http.Request) { r.Method = http.MethodPost }).Code)
}

func TestWarnings(t *testing.T) {
	for want, st := range map[string]wire.Status{
		"node 1 refuses appends (input/output error)": {Failed: "input/output error", Cluster: &wire.ClusterStatus{}},
		"node 1: the disk has only 3 B of 100 B left": {Host: wire.HostStatus{FreeBytes: 3, DiskBytes: 100}, Cluster: &wire.ClusterStatus{}},
		"node 2 lacks": {Cluster: &wire.ClusterStatus{Replicas: []wire.ReplicaStatus{{Node: 2}}}},
	} {
		st.Role = wire.RoleLeader
		c := cluster{Nodes: []node{{Node: 1, Status: &st}, {Node: 2, Status: &wire.Status{Cluster: &wire.ClusterStatus{}}}}}
		c.warn()
		require.Len(t, c.Warnings, 1, want)
		require.Contains(t, c.Warnings[0], want)
	}
}

func TestMetrics(t *testing.T) {
	lag := uint64(7)
	s := newServer(t, wire.Status{Role: "leader", Host: wire.HostStatus{FreeBytes: 5 << 30}, Cluster: &wire.ClusterStatus{
		Node: 1, Leader: 1, Nodes: []wire.NodeStatus{{Node: 1}, {Node: 2, Connected: true}},
		Replicas: []wire.ReplicaStatus{{Node: 2, Lag: &lag, InSync: true, LastContactMillis: 1500}, {Node: 3}},
	}})
	m := s.o.Metrics
	m.Appended(10, 1000, 3*time.Millisecond)
	require.Zero(t, testing.AllocsPerRun(10, func() {
		m.Appended(0, 0, time.Second)
		m.Synced(time.Millisecond)
	}))
	problems, err := testutil.GatherAndLint(m.registry)
	require.NoError(t, err)
	require.Empty(t, problems)
	text := get(s, "/metrics", nil).Body.String()
	for _, line := range []string{
		`zue_build_info{commit="` + program.Commit() + `",version="1.2.3"} 1`, `zue_appended_records_total 10`, `zue_append_duration_seconds_bucket{le="0.0032"} 1`,
		`zue_replica_lag_records{replica="2"} 7`, `zue_replica_in_sync{replica="3"} 0`, `zue_replica_last_contact_seconds{replica="2"} 1.5`,
		`zue_node_connected{peer="2"} 1`, `zue_group_lag_records{group="billing",topic="orders"} 7`, `zue_group_members{group="billing"} 2`, `zue_disk_free_bytes 5.36870912e+09`, `zue_is_leader 1`,
		`zue_group_partition_lag_records{group="billing",partition="3",topic="orders"} 7`,
	} {
		require.Contains(t, text, line+"\n")
	}
	require.NotContains(t, text, `zue_replica_lag_records{replica="3"}`, "it is unknown")
}

func BenchmarkAppended(b *testing.B) {
	m := NewMetrics("")
	b.ReportAllocs()
	for b.Loop() {
		m.Appended(1, 100, time.Millisecond)
	}
}

func TestHistory(t *testing.T) {
	m := NewMetrics("")
	before := m.read()
	for range 98 {
		m.Appended(2, 100, time.Millisecond)
	}
	m.Appended(2, 100, 100*time.Millisecond)
	m.Appended(2, 100, 100*time.Millisecond)
	after := m.read()
	now := time.Now()
	s := newSample(now, 10*time.Second, &before, &after)
	require.InDelta(t, 20, s.Records, 0.01)
	require.InDelta(t, 1000, s.Bytes, 0.01)
	require.InDelta(t, 1000, s.P50, 500)
	require.InDelta(t, 80_000, s.P99, 30_000)
	require.Zero(t, newSample(now, time.Second, &after, &after).P99)

	var h history
	for i := range maxSamples + 10 {
		h.add(sample{Time: int64(i)})
	}
	require.Len(t, h.after(0), maxSamples)
	require.Equal(t, []sample{{Time: int64(maxSamples + 9)}}, h.after(int64(maxSamples+8)))
	require.Empty(t, h.after(int64(maxSamples+9)))
}

func TestHealth(t *testing.T) {
	s := newServer(t, wire.Status{})
	health := Health{Live: []Check{{"disk", nil}}, Ready: []Check{{"leader", nil}}}
	s.o.Health = func() Health { return health }
	require.Equal(t, "ok\n", get(s, "/readyz", nil).Body.String())
	require.Equal(t, "[+] disk: ok\n[+] leader: ok\nok\n", get(s, "/readyz?verbose", nil).Body.String())
	health.Ready[0].Err = io.ErrUnexpectedEOF
	require.Equal(t, http.StatusOK, get(s, "/livez", nil).Code)
	w := get(s, "/readyz", nil)
	require.Equal(t, http.StatusServiceUnavailable, w.Code)
	require.Equal(t, "[+] disk: ok\n[-] leader: unexpected EOF\nfailed\n", w.Body.String())
}

// Clients that never finish their requests cannot lock out a new client.
func TestConnections(t *testing.T) {
	s := newServer(t, wire.Status{Role: "standalone"})
	var conns []net.Conn
	request := func(text string) net.Conn {
		client, server := net.Pipe()
		s.Handle(server)
		conns = append(conns, client)
		_, err := io.WriteString(client, text)
		require.NoError(t, err)
		return client
	}
	for range maxConnections {
		request("POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n")
	}
	last := request("GET /status HTTP/1.0\r\nHost: localhost\r\n\r\n")
	s.mu.Lock()
	open := len(s.open)
	s.mu.Unlock()
	require.LessOrEqual(t, open, maxConnections)
	answer, err := io.ReadAll(last)
	require.NoError(t, err)
	require.True(t, strings.HasPrefix(string(answer), "HTTP/1.0 200 OK\r\n"), "%s", answer)
	require.Contains(t, string(answer), `"role":"standalone"`)
	for _, c := range conns {
		require.NoError(t, c.Close())
	}
}
