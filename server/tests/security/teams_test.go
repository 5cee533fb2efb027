package security_test

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

func TestOneTeamCannotHarmAnother(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	require.NoError(t, c.Root.AddUser(ctx, "eve", servertest.PasswordOf("eve")))
	require.NoError(t, c.Root.AssignRole(ctx, "eve", "team"))
	require.NoError(t, c.Root.Grant(ctx, "Role:team", api.ACL{Permission: api.PermissionAdmin, Pattern: "mine"}))
	require.NoError(t, servertest.ConfigureGroup(t, c.Kafka("root"), "errors.deadletterqueue.topic.name=theirs"))
	require.ErrorIs(t, servertest.ConfigureGroup(t, c.Kafka("eve"), "share.delivery.count.limit=2"),
		kerr.GroupAuthorizationFailed)

	follower := c.Followers(c.Led)[0]
	c.AwaitWhole(c.Led.Status().EndOffset)
	eve, root := servertest.NewAPI(t, follower.Address).As("eve"), servertest.NewAPI(t, follower.Address).As("root")
	for _, path := range []string{"/status", "/node.json", "/v1/node/status", "/v1/cluster"} {
		require.Contains(t, root.Want(http.StatusOK, "GET "+path, ""), "theirs")
		status := eve.Want(http.StatusOK, "GET "+path, "")
		require.Contains(t, status, `"mine"`)
		require.NotRegexp(t, `theirs|"settings"|"secrets"`, status)
	}
	eve.Want(http.StatusForbidden, "GET /metrics", "")
	require.Contains(t,
		eve.Want(http.StatusForbidden, "POST /v1/groups/billing/reset", `{"to":"latest","topic":"mine"}`),
		`not allowed to read group \"billing\"`)

	// Even if she may use their queue, she cannot make it write to their dead-letter topic.
	deadLetters := api.ACL{Permission: api.PermissionWrite, Pattern: "theirs"}
	require.NoError(t, c.Root.Grant(ctx, "Role:team", servertest.ReadAllGroups, deadLetters))
	jobs := servertest.NewAPI(t, c.Led.Address).As("eve").Receive("mine", 1, "0s")
	require.NoError(t, c.Root.Revoke(ctx, "Role:team", deadLetters))
	eve.Settle(http.StatusForbidden, "reject", "", jobs...)
	require.Contains(t, eve.Want(http.StatusForbidden, "POST /v1/queues/g/receive", `{"topic":"mine"}`), "dead letters")

	c.Led.Shutdown()
	c.Leader()
	require.Equal(t, api.Decision{
		Allowed: true, Reason: `Role:team has the ACL "read on group:*"`, User: "eve", Roles: []string{"team"},
		Principal: "Role:team", ACL: &servertest.ReadAllGroups,
	}, servertest.Decoded[api.Decision](t, eve.Want(http.StatusOK, "GET /v1/can-i?permission=describe&on=group:g", "")))
	eve.Want(http.StatusForbidden, "GET /v1/can-i?permission=read&on=mine&user=reader", "")
	require.Contains(t, root.Want(http.StatusOK, "GET /v1/can-i?permission=read&on=mine&user=oidc:ann&roles=team", ""),
		`"allowed":true`)
}

// The leader must judge a forwarded request by the address of the client, not by that of the follower.
func TestHostOfForwardedRequest(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	require.NoError(t, c.Root.Grant(t.Context(), "User:writer",
		api.ACL{Permission: api.PermissionAlter, Pattern: api.ClusterPattern, Host: "127.0.0.2"}))
	c.AwaitWhole(c.Led.Status().EndOffset)
	assignFrom := func(host string) error {
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(host)}}
		conn, err := dialer.Dial("tcp", c.Followers(c.Led)[0].Address)
		if err != nil {
			t.Skipf("this system has only one loopback address: %v", err)
		}
		defer conn.Close()
		require.NoError(t, wire.Authenticate(conn, "writer", servertest.PasswordOf("writer")))
		request := servertest.CallOf(api.AssignRole, api.UserRole{User: "reader", Role: "r"})
		_, err = wire.Exchange(conn, request.AppendTo(nil), wire.TypeCallResponse)
		return err
	}
	require.NoError(t, assignFrom("127.0.0.2"))
	servertest.RequireCode(t, wire.CodeForbidden, assignFrom("127.0.0.3"))
}

func TestNodeThatMissesTombstoneForgetsUser(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Storage.SegmentBytes, o.RetentionBytes, o.CleanInterval = storage.MinSegmentBytes, 100, 10*time.Millisecond
	})
	ctx, n := t.Context(), c.Nodes[0]
	key, s := servertest.Connect(t, n.Address, servertest.WithKey(t, n.Dir, nil)), n.Instance()
	for _, user := range []string{"root", "gone"} {
		require.NoError(t, key.AddUser(ctx, user, servertest.PasswordOf(user)))
	}
	sleeper := auth.NewStore(s.Node, s.Cluster.Alone, t.TempDir(), n.Instance().Keys, slog.New(slog.DiscardHandler))
	names := func() []string {
		table, err := sleeper.Table(ctx, servertest.Patience)
		require.NoError(t, err)
		return table.UserNames()
	}
	require.Equal(t, []string{"gone", "root"}, names())
	tombstone := sleeper.Version() - 1
	require.NoError(t, key.DeleteUser(ctx, "gone"))
	c.Eventually("the removal of the tombstone", func() error {
		_, err := key.Append(ctx, nil, make([]byte, 4000))
		require.NoError(t, err)
		if _, lease, err := s.Node.Partitions().Record(s.UsersPartition(), tombstone,
			partition.Unreserved); err == nil {
			lease.Release()
			return errors.New("it exists")
		}
		return nil
	})
	require.Equal(t, []string{"root"}, names())
}

func TestErrorsHideLocationOfBucket(t *testing.T) {
	t.Parallel()
	err := servertest.StartSecure(t, 1, false).Led.Instance().Broker.Error(fmt.Errorf("%w: s3://secret",
		partition.ErrBucket))
	require.ErrorIs(t, err, partition.ErrBucket)
	require.NotContains(t, err.Error(), "secret")
}

// addManyUsers adds users with ten ACLs each.
func addManyUsers(c *servertest.SecureCluster, count int) {
	system, credentials := c.Led.Instance().Broker.System(), scram.NewCredentials("a password")
	defer system.Meter.Close()
	var changes []auth.UserChange
	for u := range count {
		name := fmt.Sprint("user", u)
		changes = append(changes, auth.UserChange{Op: auth.UserAdd, Name: name, Credentials: credentials})
		for i := range 10 {
			acl := api.ACL{Permission: api.PermissionWrite, Pattern: name + strings.Repeat(".", i) + "*"}
			changes = append(changes, auth.UserChange{Op: auth.CreateACL, Principal: auth.Principal{Name: name}, ACL: acl})
		}
	}
	for part := range slices.Chunk(changes, 10_000) {
		require.NoError(c.T, c.Led.Instance().Admin.Users.Change(&system, part...))
	}
}

func TestUsersAreListedInPages(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	addManyUsers(c, 400)
	require.Contains(t,
		servertest.NewAPI(t, c.Led.Address).As("root").Want(http.StatusOK, "GET /v1/users", ""), `"next"`)
	users, err := c.Root.Users(t.Context())
	require.NoError(t, err)
	require.Len(t, users, 403)
}

func BenchmarkProduceWithManyACLs(b *testing.B) {
	for _, users := range []int{0, 10_000} {
		b.Run(fmt.Sprint("users=", users), func(b *testing.B) {
			c := servertest.StartSecure(b, 1, false)
			addManyUsers(c, users)
			producer := c.Kafka("writer", kgo.ProducerLinger(0))
			produce := func() {
				require.NoError(b, producer.ProduceSync(b.Context(), &kgo.Record{Topic: "mine"}).FirstErr())
			}
			produce()
			b.ReportAllocs()
			for b.Loop() {
				produce()
			}
		})
	}
}
