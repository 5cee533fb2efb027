package web

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/quota"
	"github.com/zue-log/zue/storage/batch"
)

func TestWarnings(t *testing.T) {
	for want, st := range map[string]api.Status{
		"node 1 refuses appends (input/output error)": {Failed: "input/output error", Cluster: &api.ClusterStatus{}},
		"node 1: the disk has only 3 B of 100 B left": {
			Host: api.HostStatus{FreeBytes: 3, DiskBytes: 100}, Cluster: &api.ClusterStatus{},
		},
		`transaction "a" has been open`: {
			Transactions: api.TransactionsStatus{Oldest: &api.OpenTransaction{ID: "a", AgeSeconds: 900}}, Cluster: &api.ClusterStatus{},
		},
		"node 2 is behind by": {Cluster: &api.ClusterStatus{Replicas: []api.ReplicaStatus{{Node: 2}}}},
	} {
		st.Role = api.RoleLeader
		c := cluster{Nodes: []node{
			{Node: 1, Status: &st}, {Node: 2, Status: &api.Status{Cluster: &api.ClusterStatus{}}},
		}}
		c.assessHealth()
		require.Len(t, c.Warnings, 1, want)
		require.Contains(t, c.Warnings[0], want)
	}
}

func TestMetrics(t *testing.T) {
	lag := uint64(7)
	st := state{limits: limit.New(limit.Plan{})}
	st.Status = api.Status{Role: "leader", Host: api.HostStatus{FreeBytes: 5 << 30}, Cluster: &api.ClusterStatus{
		Node: 1, Leader: 1, Nodes: []api.NodeStatus{{Node: 1}, {Node: 2, Connected: true}},
		Replicas: []api.ReplicaStatus{{Node: 2, Lag: &lag, InSync: true, LastContactMillis: 1500}, {Node: 3}},
	}}
	st.lags = []coordinator.Lag{{
		Group:      "billing",
		Topic:      "orders",
		Members:    2,
		Lag:        7,
		Partitions: []coordinator.PartitionLag{{Partition: 3, Lag: 7}},
	}}
	m := NewMetrics("1.2.3")
	m.registry.MustRegister(stateCollector(func() *state { return &st }))
	m.Appended(10, 1000, 3*time.Millisecond)
	require.Zero(t, testing.AllocsPerRun(10, func() {
		m.Appended(0, 0, time.Second)
		m.Synced(time.Millisecond)
	}))
	problems, err := testutil.GatherAndLint(m.registry)
	require.NoError(t, err)
	require.Empty(t, problems)
	text := httptest.NewRecorder()
	promhttp.HandlerFor(m.registry, promhttp.HandlerOpts{}).ServeHTTP(text, httptest.NewRequest(http.MethodGet, "/", nil))
	for _, line := range []string{
		`zue_build_info{commit="` + program.Commit() + `",version="1.2.3"} 1`, `zue_appended_records_total 10`, `zue_append_duration_seconds_bucket{le="0.0032"} 1`,
		`zue_replica_lag_records{peer="2"} 7`, `zue_replica_in_sync{peer="3"} 0`, `zue_replica_last_contact_seconds{peer="2"} 1.5`,
		`zue_node_connected{peer="2"} 1`, `zue_group_lag_records{group="billing",topic="orders"} 7`, `zue_group_members{group="billing"} 2`, `zue_disk_free_bytes 5.36870912e+09`, `zue_is_leader 1`,
		`zue_group_partition_lag_records{group="billing",partition="3",topic="orders"} 7`,
	} {
		require.Contains(t, text.Body.String(), line+"\n")
	}
	require.NotContains(t, text.Body.String(), `zue_replica_lag_records{peer="3"}`, "it is unknown")
}

func TestMetricsNameOnlyLongTransactions(t *testing.T) {
	for _, c := range []struct {
		age  float64
		want string
	}{{899, ""}, {900, "a"}} {
		var st state
		st.Transactions.Oldest = &api.OpenTransaction{ID: "a", AgeSeconds: c.age}
		age, id := st.oldestTransaction()
		require.Equal(t, c.age, age)
		require.Equal(t, c.want, id)
	}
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
	var users quota.Counters
	users.Of("idle").BytesIn.Add(500)
	users.Of("shop").BytesIn.Add(1000)
	before := readCounts(m, admin.Traffic{ReadRecords: 5, ReadBytes: 500, Users: users.Busiest(10)})
	users.Of("shop").BytesIn.Add(100)
	users.Of("new").BytesOut.Add(3000)
	for range 98 {
		m.Appended(2, 100, time.Millisecond)
	}
	m.Appended(2, 100, 100*time.Millisecond)
	m.Appended(2, 100, 100*time.Millisecond)
	after := readCounts(m, admin.Traffic{ReadRecords: 35, ReadBytes: 3500, Users: users.Busiest(10)})
	now := time.Now()
	s := newSample(now, 10*time.Second, &before, &after)
	require.InDelta(t, 20, s.Records, 0.01)
	require.InDelta(t, 1000, s.Bytes, 0.01)
	require.InDelta(t, 1000, s.P50, 500)
	require.InDelta(t, 80_000, s.P99, 30_000)
	require.InDelta(t, 3, s.ReadRecords, 0.01)
	require.InDelta(t, 300, s.ReadBytes, 0.01)
	require.Equal(t, []userRate{{User: "new", Read: 300}, {User: "shop", Appended: 10}},
		busiestUsers(10*time.Second, &before, &after))
	require.Zero(t, newSample(now, time.Second, &after, &after).P99)

	var h sampleWindow
	for i := range maxSamples + 10 {
		h.add(sample{Time: int64(i)}, nil)
	}
	require.Len(t, h.after(0), maxSamples)
	require.Equal(t, []sample{{Time: int64(maxSamples + 9)}}, h.after(int64(maxSamples+8)))
	require.Empty(t, h.after(int64(maxSamples+9)))
}

func TestHealth(t *testing.T) {
	get := func(path string, checks ...admin.Check) string {
		w := httptest.NewRecorder()
		writeChecks(w, httptest.NewRequest(http.MethodGet, path, nil), checks, true)
		return fmt.Sprint(w.Code, " ", w.Body)
	}
	disk := admin.Check{Name: "disk"}
	require.Equal(t, "200 ok\n", get("/", disk))
	require.Equal(t, "200 [+] disk: ok\nok\n", get("/?verbose", disk))
	require.Equal(t, "503 [+] disk: ok\n[-] leader: unexpected EOF\nfailed\n",
		get("/", disk, admin.Check{Name: "leader", Err: io.ErrUnexpectedEOF}))
}

// Clients store cursors, so their text must not change.
func TestCursorText(t *testing.T) {
	const text = "AAAAAAAAAAEAAAAAAAABAv____8AAAAE"
	c := broker.Cursor{GlobalOffset: 1, Check: 0x102, ReaderID: 0xffffffff, SummedTopics: 4}
	require.Equal(t, text, string(appendCursor(nil, c)))
	require.Equal(t, c, parseCursor(text))
}

func TestCutKeepsCharacters(t *testing.T) {
	r := &batch.Record{Value: []byte("a€b"), Headers: make([]batch.RecordHeader, 100)}
	for n, want := range []string{"", "a", "a", "a", "a€", "a€b", "a€b"} {
		short := recordtext.Record{Record: *r}
		truncateRecord(&short, n)
		require.Equal(t, want, string(short.Value))
		require.NotNil(t, short.Value, "it is no tombstone")
		require.Nil(t, short.Key)
		require.Len(t, short.Headers, maxCutHeaders)
	}
}
