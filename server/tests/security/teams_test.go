package server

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
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/storage"
)

func TestOneTeamCannotHarmAnother(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 3, false)
	require.NoError(t, c.root.AddUser(ctx, "eve", passwordOf("eve")))
	require.NoError(t, c.root.AssignRole(ctx, "eve", "team"))
	require.NoError(t, c.root.Grant(ctx, "Role:team", api.ACL{Permission: api.PermissionAdmin, Pattern: "mine"}))
	require.NoError(t, configureGroup(t, c.kafka("root"), "errors.deadletterqueue.topic.name=theirs"))
	require.ErrorIs(t, configureGroup(t, c.kafka("eve"), "share.delivery.count.limit=2"), kerr.GroupAuthorizationFailed)

	follower := c.followers(c.led)[0]
	c.whole(c.led.Status().EndOffset)
	eve, root := newAPI(t, follower.addr).as("eve"), newAPI(t, follower.addr).as("root")
	for _, path := range []string{"/status", "/node.json", "/v1/node/status", "/v1/cluster"} {
		require.Contains(t, root.want(http.StatusOK, "GET "+path, ""), "theirs")
		status := eve.want(http.StatusOK, "GET "+path, "")
		require.Contains(t, status, `"mine"`)
		require.NotRegexp(t, `theirs|"settings"|"secrets"`, status)
	}
	eve.want(http.StatusForbidden, "GET /metrics", "")
	require.Contains(t, eve.want(http.StatusForbidden, "POST /v1/groups/billing/reset", `{"to":"latest","topic":"mine"}`),
		`not allowed to read group \"billing\"`)

	// Even if she may use their queue, she cannot make it write to their dead-letter topic.
	deadLetters := api.ACL{Permission: api.PermissionWrite, Pattern: "theirs"}
	require.NoError(t, c.root.Grant(ctx, "Role:team", readAllGroups, deadLetters))
	jobs := newAPI(t, c.led.addr).as("eve").receive("mine", 1, "0s")
	require.NoError(t, c.root.Revoke(ctx, "Role:team", deadLetters))
	eve.settle(http.StatusForbidden, "reject", "", jobs...)
	require.Contains(t, eve.want(http.StatusForbidden, "POST /v1/queues/g/receive", `{"topic":"mine"}`), "dead letters")

	c.led.stop()
	c.leader()
	require.Equal(t, api.Decision{
		Allowed: true, Reason: `Role:team has the ACL "read on group:*"`, User: "eve", Roles: []string{"team"},
		Principal: "Role:team", ACL: &readAllGroups,
	}, decoded[api.Decision](t, eve.want(http.StatusOK, "GET /v1/can-i?permission=describe&on=group:g", "")))
	eve.want(http.StatusForbidden, "GET /v1/can-i?permission=read&on=mine&user=reader", "")
	require.Contains(t, root.want(http.StatusOK, "GET /v1/can-i?permission=read&on=mine&user=oidc:ann&roles=team", ""),
		`"allowed":true`)
}

// The leader must judge a forwarded request by the address of the client, not by that of the follower.
func TestHostOfForwardedRequest(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	require.NoError(t, c.root.Grant(t.Context(), "User:writer",
		api.ACL{Permission: api.PermissionAlter, Pattern: api.ClusterPattern, Host: "127.0.0.2"}))
	c.whole(c.led.Status().EndOffset)
	assignFrom := func(host string) error {
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(host)}}
		conn, err := dialer.Dial("tcp", c.followers(c.led)[0].addr)
		if err != nil {
			t.Skipf("this system has only one loopback address: %v", err)
		}
		defer conn.Close()
		require.NoError(t, wire.Authenticate(conn, "writer", passwordOf("writer")))
		request := callOf(api.AssignRole, api.UserRole{User: "reader", Role: "r"})
		_, err = wire.Exchange(conn, request.AppendTo(nil), wire.TypeCallResponse)
		return err
	}
	require.NoError(t, assignFrom("127.0.0.2"))
	requireCode(t, wire.CodeForbidden, assignFrom("127.0.0.3"))
}

func TestNodeThatMissesTombstoneForgetsUser(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1, func(o *MemberOptions) {
		o.Storage.SegmentBytes, o.RetentionBytes, o.CleanInterval = storage.MinSegmentBytes, 100, 10*time.Millisecond
	})
	ctx, n := t.Context(), c.nodes[0]
	key, s := connect(t, n.addr, withKey(t, n.dir, nil)), n.current
	for _, user := range []string{"root", "gone"} {
		require.NoError(t, key.AddUser(ctx, user, passwordOf(user)))
	}
	sleeper := auth.NewStore(s.node, s.cluster.Alone, t.TempDir(), n.keys, slog.New(slog.DiscardHandler))
	names := func() []string {
		table, err := sleeper.Table(ctx, patience)
		require.NoError(t, err)
		return table.UserNames()
	}
	require.Equal(t, []string{"gone", "root"}, names())
	tombstone := sleeper.Version() - 1
	require.NoError(t, key.DeleteUser(ctx, "gone"))
	c.eventually("the removal of the tombstone", func() error {
		_, err := key.Append(ctx, nil, make([]byte, 4000))
		require.NoError(t, err)
		if _, lease, err := s.node.Partitions().Record(s.usersPartition(), tombstone, partition.Unreserved); err == nil {
			lease.Release()
			return errors.New("it exists")
		}
		return nil
	})
	require.Equal(t, []string{"root"}, names())
}

func TestErrorsHideLocationOfBucket(t *testing.T) {
	t.Parallel()
	err := startSecure(t, 1, false).led.current.broker.Error(fmt.Errorf("%w: s3://secret", partition.ErrBucket))
	require.ErrorIs(t, err, partition.ErrBucket)
	require.NotContains(t, err.Error(), "secret")
}

// addManyUsers adds users with ten ACLs each.
func (c *secureCluster) addManyUsers(count int) {
	system, credentials := c.led.current.broker.System(), scram.NewCredentials("a password")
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
		require.NoError(c.t, system.ChangeUsers(part...))
	}
}

func TestUsersAreListedInPages(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	c.addManyUsers(400)
	require.Contains(t, newAPI(t, c.led.addr).as("root").want(http.StatusOK, "GET /v1/users", ""), `"next"`)
	users, err := c.root.Users(t.Context())
	require.NoError(t, err)
	require.Len(t, users, 403)
}

func BenchmarkProduceWithManyACLs(b *testing.B) {
	for _, users := range []int{0, 10_000} {
		b.Run(fmt.Sprint("users=", users), func(b *testing.B) {
			c := startSecure(b, 1, false)
			c.addManyUsers(users)
			producer := c.kafka("writer", kgo.ProducerLinger(0))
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
