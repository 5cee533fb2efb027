package server_test

import (
	"net/http"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/tests/harness"
)

func TestSetup(t *testing.T) {
	t.Parallel()
	secret := servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
	setup := server.Setup{Admin: "root", AdminPassword: "first password", Topics: []server.Topic{
		{Name: "orders", Partitions: 4, Settings: map[string]string{"retention.ms": "86400000"}}, {Name: "plain"},
	}}
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.SecretFile, o.Setup, o.Server.DefaultPartitions = secret, setup, 2
	})
	_, err := servertest.Connect(t, c.Nodes[2].Address, client.Options{NoRetry: true}).Status(t.Context())
	servertest.RequireCode(t, wire.CodeUnauthenticated, err) // also before there is a leader

	ready := func(n *servertest.Node, partitions map[string]int) {
		t.Helper()
		servertest.AwaitHTTP(t, "http://"+n.Address+"/readyz", http.StatusOK, "ok")
		root := servertest.Connect(t, n.Address, client.Options{User: "root", Password: "first password"})
		for name, want := range partitions {
			topic, err := root.Topic(t.Context(), name)
			require.NoError(t, err)
			require.Len(t, topic.Partitions(), want)
		}
		users, err := root.Users(t.Context())
		require.NoError(t, err)
		require.Len(t, users, 1)
	}
	for _, n := range c.Nodes {
		ready(n, map[string]int{"orders": 4, "plain": 2})
		require.NotContains(t, n.Log.String(), "the setup has failed")
	}

	// A follower creates new topics, and changes nothing that exists. A topic that the cluster refuses does not keep it
	// from serving.
	setup = server.Setup{Admin: "other", AdminPassword: "second password", Topics: []server.Topic{
		{Name: "orders", Partitions: 8}, {Name: "unsafe", Settings: map[string]string{"min.insync.replicas": "3"}}, {Name: "new", Partitions: 3},
	}}
	n := c.Followers(c.Leader())[0]
	n.Shutdown()
	n.Start()
	ready(n, map[string]int{"orders": 4, "new": 3})
	c.AwaitWarning(n, "the setup has failed: create topic unsafe: min.insync.replicas=3")
}

func TestInvalidSetup(t *testing.T) {
	t.Parallel()
	three, err := conf.Parse("cluster.conf", []byte(harness.ClusterConf("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")))
	require.NoError(t, err)
	for want, setup := range map[string]server.Setup{
		"needs a password":  {Admin: "root"},
		"must start with a": {Admin: "@root", AdminPassword: "password"},
		"needs a secret":    {Admin: "root", AdminPassword: "password"},
		"keeps this name":   {Topics: []server.Topic{{Name: wire.OffsetsTopic}}},
		"10001 partitions":  {Topics: []server.Topic{{Name: "orders", Partitions: 10_001}}},
		"must be a number": {
			Topics: []server.Topic{{Name: "orders", Settings: map[string]string{"retention.ms": "7d"}}},
		},
	} {
		dir := filepath.Join(t.TempDir(), "data")
		_, err := server.StartMember(server.MemberOptions{
			Dir: dir, Conf: three, Self: 1, Listener: harness.Listen(t).(server.Listener), Setup: setup,
		})
		require.ErrorContains(t, err, want)
		require.NoDirExists(t, dir)
	}
}
