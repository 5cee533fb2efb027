package http_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

func TestListsHideInternalTopicsAndSortByLength(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	a := servertest.NewAPI(t, addr)
	for _, name := range []string{"all-orders", "orders-b", "orders", "orders-a"} {
		a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"`+name+`"}`)
		a.ResetGroup(name, name, "earliest")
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
		require.Equal(t, want, fmt.Sprint(servertest.GetJSON[list](a, "/v1/"+path)), path)
	}
	for _, topic := range servertest.GetJSON[api.TopicList](a, "/v1/topics").Topics {
		require.Equal(t, strings.HasPrefix(topic.Name, "_"), topic.Internal, topic.Name)
	}
}

func TestRetentionOfTopics(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	a := servertest.NewAPI(t, addr)
	for policy, want := range map[string]api.Retention{
		"delete":         {Delete: true, Millis: 5000, Bytes: 700},
		"compact,delete": {Delete: true, Compact: true, Millis: 5000, Bytes: 700},
		"compact":        {Compact: true, Millis: -1, Bytes: -1},
	} {
		name := strings.ReplaceAll(policy, ",", "-")
		a.Want(http.StatusCreated, "POST /v1/topics", fmt.Sprintf(`{"name":%q,"settings":
			{"cleanup.policy":%q,"retention.ms":"5000","retention.bytes":"700"}}`, name, policy))
		require.Equal(t, &want, servertest.GetJSON[api.TopicDetails](a, "/v1/topics/"+name).Retention, policy)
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
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		reader := a.AddUser("reader", "read", "default")
		a.ResetGroup("g", "default", "earliest")
		for range 5 {
			a.Put("default", 0, strings.Repeat("v", 1000))
		}
		a.ListedGroup("") // the server's own read for the lag time must not count
		for range 4 {
			reader.Page("/v1/topics/default/records")
		}
		time.Sleep(10 * time.Second)
		node := servertest.GetJSON[clusterOverview](a.API, "/v1/cluster").Nodes[0]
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
			require.Contains(t, a.Want(http.StatusOK, "GET "+path, ""), `"user":"reader"`)
			require.NotRegexp(t, `busiest_users|samples|"clients"|root`, reader.Want(http.StatusOK, "GET "+path, ""))
		}
		time.Sleep(10 * time.Second)
		require.Empty(t, servertest.GetJSON[clusterOverview](a.API, "/v1/cluster").Nodes[0].Users, "the users are idle")
	})
}

func TestClientsAndProblemsWithANodeDown(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	followers := c.Followers(c.Led)
	asked, stopped := followers[0], followers[1]
	stopped.Shutdown()
	c.ConnectAs(c.Led, "writer").AppendTo(c.Partitions["mine"], "v")
	root, reader := servertest.NewAPI(t, asked.Address).As("root"), servertest.NewAPI(t, asked.Address).As("reader")

	type nodeClients struct {
		Node    int
		Error   string
		Clients []api.Client
	}
	var nodes []nodeClients
	c.Eventually("a response of the leader", func() error { // the poll of another node has a timeout
		nodes = servertest.GetJSON[struct{ Nodes []nodeClients }](root, "/v1/cluster/clients").Nodes
		return servertest.ErrorUnless(nodes[c.Led.ID-1].Error == "")
	})
	require.Len(t, nodes, 3)
	require.Equal(t, nodeClients{int(stopped.ID), "connection refused", []api.Client{}}, nodes[stopped.ID-1])
	isWriter := func(c api.Client) bool { return c.User == "writer" && c.BytesIn > 0 && c.BytesOut > 0 }
	require.True(t, slices.ContainsFunc(nodes[c.Led.ID-1].Clients, isWriter), "%+v", nodes)
	require.NotEmpty(t, nodes[asked.ID-1].Clients)
	require.False(t, slices.ContainsFunc(nodes[asked.ID-1].Clients, isWriter), "%+v", nodes)
	require.NotContains(t, root.Want(http.StatusOK, "GET /v1/cluster", ""), `"clients"`)

	require.Contains(t, fmt.Sprint(servertest.GetJSON[clusterOverview](root, "/v1/cluster").Problems), stopped.Address)
	require.Contains(t, reader.Want(http.StatusOK, "GET /v1/cluster", ""), `"problems":[]`)
}
