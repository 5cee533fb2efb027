package server

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
)

func TestListsHideInternalTopicsAndSortByLength(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{Sync: storage.SyncNever()})
	a := newAPI(t, addr)
	for _, name := range []string{"all-orders", "orders-b", "orders", "orders-a"} {
		a.want(http.StatusCreated, "POST /v1/topics", `{"name":"`+name+`"}`)
		a.resetGroup(name, name, "earliest")
	}
	type list struct {
		Count          int
		Topics, Groups []struct{ Name string }
	}
	for path, want := range map[string]string{
		"topics?search=orders&sort=name_length":          "{4 [{orders} {orders-a} {orders-b} {all-orders}] []}",
		"groups?sort=name_length":                        "{4 [] [{orders} {orders-a} {orders-b} {all-orders}]}",
		"groups?sort=name_length&descending=true&skip=3": "{4 [] [{orders}]}",
		"topics?hide_internal=true&limit=2":              "{5 [{all-orders} {default}] []}",
		"topics?search=offsets":                          "{1 [{" + wire.OffsetsTopic + "}] []}",
	} {
		require.Equal(t, want, fmt.Sprint(getJSON[list](a, "/v1/"+path)), path)
	}
	for _, topic := range getJSON[api.TopicList](a, "/v1/topics").Topics {
		require.Equal(t, strings.HasPrefix(topic.Name, "_"), topic.Internal, topic.Name)
	}
}

func TestRetentionOfTopics(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{Sync: storage.SyncNever()})
	a := newAPI(t, addr)
	for policy, want := range map[string]api.Retention{
		"delete":         {Delete: true, Millis: 5000, Bytes: 700},
		"compact,delete": {Delete: true, Compact: true, Millis: 5000, Bytes: 700},
		"compact":        {Compact: true, Millis: -1, Bytes: -1},
	} {
		name := strings.ReplaceAll(policy, ",", "-")
		a.want(http.StatusCreated, "POST /v1/topics", fmt.Sprintf(`{"name":%q,"settings":
			{"cleanup.policy":%q,"retention.ms":"5000","retention.bytes":"700"}}`, name, policy))
		require.Equal(t, &want, getJSON[api.TopicDetails](a, "/v1/topics/"+name).Retention, policy)
	}
}

// clusterOverview is a part of the response to GET /v1/cluster.
type clusterOverview struct {
	Problems []health.Problem
	Nodes    []struct {
		Samples []map[string]float64
		Users   []map[string]any `json:"busiest_users"`
	}
}

func TestSamplesHaveReadRatesAndBusiestUsers(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		reader := a.addUser("reader", "read", "default")
		a.resetGroup("g", "default", "earliest")
		for range 5 {
			a.put("default", 0, strings.Repeat("v", 1000))
		}
		a.listedGroup("") // the server's own read for the lag time must not count
		for range 4 {
			reader.page("/v1/topics/default/records")
		}
		time.Sleep(10 * time.Second)
		node := getJSON[clusterOverview](a.httpAPI, "/v1/cluster").Nodes[0]
		require.Len(t, node.Samples, 1)
		require.InDelta(t, 2, node.Samples[0]["read_records_per_second"], 0.01)
		require.InDelta(t, 2100, node.Samples[0]["read_bytes_per_second"], 100)
		require.Len(t, node.Users, 2)
		require.Equal(t, map[string]any{
			"user": "reader", "appended_bytes_per_second": 0.0,
			"read_bytes_per_second": node.Samples[0]["read_bytes_per_second"],
		}, node.Users[0])
		require.InDelta(t, 550, node.Users[1]["appended_bytes_per_second"], 50)

		for _, path := range []string{"/v1/cluster", "/node.json?clients=true"} {
			require.Contains(t, a.want(http.StatusOK, "GET "+path, ""), `"user":"reader"`)
			require.NotRegexp(t, `busiest_users|samples|"clients"|root`, reader.want(http.StatusOK, "GET "+path, ""))
		}
		time.Sleep(10 * time.Second)
		require.Empty(t, getJSON[clusterOverview](a.httpAPI, "/v1/cluster").Nodes[0].Users, "the users are idle")
	})
}

func TestClientsAndProblemsWithANodeDown(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	followers := c.followers(c.led)
	asked, stopped := followers[0], followers[1]
	stopped.stop()
	c.connectAs(c.led, "writer").appendTo(c.partitions["mine"], "v")
	root, reader := newAPI(t, asked.addr).as("root"), newAPI(t, asked.addr).as("reader")

	type nodeClients struct {
		Node    int
		Error   string
		Clients []api.Client
	}
	var nodes []nodeClients
	c.eventually("a response of the leader", func() error { // the poll of another node has a timeout
		nodes = getJSON[struct{ Nodes []nodeClients }](root, "/v1/cluster/clients").Nodes
		return errorUnless(nodes[c.led.id-1].Error == "")
	})
	require.Len(t, nodes, 3)
	require.Equal(t, nodeClients{int(stopped.id), "connection refused", []api.Client{}}, nodes[stopped.id-1])
	isWriter := func(c api.Client) bool { return c.User == "writer" && c.BytesIn > 0 && c.BytesOut > 0 }
	require.True(t, slices.ContainsFunc(nodes[c.led.id-1].Clients, isWriter), "%+v", nodes)
	require.NotEmpty(t, nodes[asked.id-1].Clients)
	require.False(t, slices.ContainsFunc(nodes[asked.id-1].Clients, isWriter), "%+v", nodes)
	require.NotContains(t, root.want(http.StatusOK, "GET /v1/cluster", ""), `"clients"`)

	require.Contains(t, fmt.Sprint(getJSON[clusterOverview](root, "/v1/cluster").Problems), stopped.addr)
	require.Contains(t, reader.want(http.StatusOK, "GET /v1/cluster", ""), `"problems":[]`)
}

func TestBackupsWithoutABucket(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	require.Regexp(t, `^{"location":"","listed":"[^"]+","restore_windows":\[\],"base_backups":\[\],"problems":\[\]}`,
		newAPI(t, addr).want(http.StatusOK, "GET /v1/backups", ""))
}

func TestBackupsOfABucket(t *testing.T) {
	b := &watchedBucket{Dir: bucket.Dir{Path: t.TempDir()}}
	inAPIBubble(t, MemberOptions{Backup: replication.Backup{Bucket: b}}, func(t *testing.T, a *apiBubble) {
		time.Sleep(time.Minute)
		appended := time.Now()
		a.put("default", 0, "v")
		time.Sleep(time.Minute)
		backups := getJSON[api.Backups](a.httpAPI, "/v1/backups")
		require.Equal(t, b.String(), backups.Location)
		require.NotEmpty(t, backups.Cluster)
		require.Empty(t, backups.Problems)
		require.Len(t, backups.BaseBackups, 1)
		require.Positive(t, backups.BaseBackups[0].Bytes)
		require.Len(t, backups.RestoreWindows, 1)
		require.Equal(t, backups.BaseBackups[0].Time, backups.RestoreWindows[0].From)
		require.WithinRange(t, appended, backups.RestoreWindows[0].From, backups.RestoreWindows[0].Until)

		b.down.Store(true)
		require.Equal(t, backups, getJSON[api.Backups](a.httpAPI, "/v1/backups"), "the listing is reused")
		time.Sleep(listingLifetime)
		require.Contains(t, a.want(http.StatusServiceUnavailable, "GET /v1/backups", ""), "cannot list the bucket")
		before := b.listings.Load()
		a.want(http.StatusServiceUnavailable, "GET /v1/backups", "")
		require.Equal(t, before, b.listings.Load(), "the failure is reused too")

		b.down.Store(false)
		time.Sleep(listingLifetime)
		require.Empty(t, getJSON[api.Backups](a.httpAPI, "/v1/backups").Problems)
		time.Sleep(listingLifetime)
		require.NoError(t, os.RemoveAll(filepath.Join(b.Path, "segments")))
		backups = getJSON[api.Backups](a.httpAPI, "/v1/backups")
		require.NotEmpty(t, backups.Problems)
		require.True(t, backups.BaseBackups[0].Damaged)
		require.Empty(t, backups.RestoreWindows)
	})
}

func TestFollowerListsBackupsWithoutAQuorum(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, withBucket(t))
	led := c.leader()
	led.dial().append("v")
	led.awaitBackup()
	follower := c.followers(led)[0]
	stopNodes(c.followers(follower)...)
	require.NotEmpty(t, getJSON[api.Backups](newAPI(t, follower.addr), "/v1/backups").RestoreWindows)
}
