package security_test

import (
	"context"
	"encoding/json"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage/batch"
)

// forgedUser returns a forwarded request that adds a user, and claims to be from a key.
func forgedUser(t *testing.T) []byte {
	change := auth.UserChange{Op: auth.UserAdd, Name: "thief", Credentials: scram.NewCredentials("password")}
	request, err := json.Marshal(map[string]any{"operation": "user.commit", "argument": []any{change}})
	require.NoError(t, err)
	return request
}

// Without users and a secret, any host passes the handshake between nodes. It must not become the first administrator.
func TestStrangerCannotForward(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	p := n.Dial()
	p.Send(servertest.PeerHelloTo(1))
	require.Equal(t, wire.TypePeerChallenge, p.Frame().Type)
	p.Send(wire.PeerProof{})
	require.Equal(t, wire.TypePeerWelcome, p.Frame().Type)
	frame := append(make([]byte, wire.PeerHeaderSize+8), forgedUser(t)...) // after the number of the request
	require.NoError(t, wire.SealPeerFrame(wire.TypeForward, [][]byte{frame}))
	p.Send(servertest.FrameOf(frame))
	response := p.Frame()
	for response.Type == wire.TypePeerWelcome { // a keep-alive
		response = p.Frame()
	}
	require.Equal(t, wire.TypeError, response.Type)
	refusal, err := wire.ParseError(response.Payload)
	require.NoError(t, err)
	require.Equal(t, wire.CodeUnknown, refusal.Code)
	require.Contains(t, refusal.Message, "not in the cluster")
	require.False(t, n.Status().Security.AuthRequired)
}

// Without a secret, a host can pose as a node of the cluster. So the leader itself refuses users then.
func TestForwardedUserNeedsSecret(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	require.Contains(t, string(k.Leader().Instance().Broker.ServeForwarded(forgedUser(t))), "needs a secret")
}

// A follower does not pass on names that no topic can have. As JSON, they need six times the memory that the request
// has paid for.
func TestLongNamesAreNotForwarded(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	r := servertest.CreateTopicsRequest(100, 1, false)
	for i := range r.Topics[1:] {
		r.Topics[1+i].Topic += strings.Repeat("\x01", 30_000)
	}
	a := servertest.AskKafka[*kmsg.CreateTopicsResponse](t, servertest.Dial(t, k.Followers(k.Leader())[0].Address), r)
	require.NoError(t, kerr.ErrorForCode(a.Topics[0].ErrorCode))
	require.Equal(t, kerr.InvalidTopicException.Code, a.Topics[1].ErrorCode)
}

// The leader's refusals repeat the names, and JSON needs six bytes for each "<". They would not fit into a frame.
func TestInvalidNamesAreNotForwarded(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	r := servertest.CreateTopicsRequest(api.MaxTopics, 1, false)
	for i := range r.Topics[1:] {
		r.Topics[1+i].Topic += strings.Repeat("<", 160)
	}
	a := servertest.AskKafka[*kmsg.CreateTopicsResponse](t, servertest.Dial(t, k.Followers(k.Leader())[0].Address), r)
	require.NoError(t, kerr.ErrorForCode(a.Topics[0].ErrorCode))
	require.Equal(t, kerr.InvalidTopicException.Code, a.Topics[1].ErrorCode)
}

// A panic in a forwarded request fails that request, and the leader continues.
func TestPanicInForwardedRequest(t *testing.T) {
	t.Parallel()
	var broken atomic.Bool
	k := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		servertest.TuneBroker(o, func(b *broker.Options) { b.Node = panickingNode{b.Node, &broken} })
	})
	k.AwaitWhole(0)
	led := k.Leader()
	follower := k.Followers(led)[0].Instance().Cluster
	broken.Store(true)
	response, err := follower.Forward(t.Context(), led.ID, []byte(`{"operation":"producer.id","argument":""}`))
	broken.Store(false)
	require.NoError(t, err)
	require.Contains(t, string(response), "panic")
	require.EqualValues(t, 1, led.Instance().Reached("panic"))
}

// panickingNode panics in an append while it is broken.
type panickingNode struct {
	broker.Node
	broken *atomic.Bool
}

func (n panickingNode) Append(ctx context.Context, a *core.Append) error {
	if n.broken.Load() {
		panic("planted")
	}
	return n.Node.Append(ctx, a)
}

// A follower may lag far behind, so the leader checks the permissions for a forwarded request again. Here, the callers
// keep the permissions that they had at their creation, as if the follower had not received the later changes.
func TestLeaderChecksPermissionsOfForwardedRequests(t *testing.T) {
	t.Parallel()
	ctx, secret := t.Context(), servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.SecretFile = secret })
	led := c.Leader()
	follower := c.Followers(led)[0].Instance()
	caller := func(id auth.Identity) (caller broker.Caller) {
		meter := follower.Broker.Limits.NewMeter(id.Name)
		t.Cleanup(meter.Close)
		c.Eventually("permissions on the follower", func() error {
			caller = follower.Broker.As(&id, meter)
			return caller.CheckTopic(api.PermissionDelete, "orders")
		})
		return caller
	}
	root, grant := servertest.Connect(t, led.Address, servertest.WithKey(t, led.Dir, nil)),
		api.ACL{Permission: api.PermissionAdmin, Pattern: "orders"}
	require.NoError(t, root.CreateTopics(ctx, 1, "orders"))
	orders, _ := led.Instance().Node.Catalog().Lookup("orders")
	callers := map[string]broker.Caller{"anonymous": caller(auth.Identity{})}
	require.NoError(t, root.AddUser(ctx, "root", servertest.PasswordOf("root")))
	c.AwaitWhole(led.Status().EndOffset)
	for _, user := range []string{"deleted", "revoked"} {
		require.NoError(t, root.AddUser(ctx, user, servertest.PasswordOf(user)))
		require.NoError(t, root.Grant(ctx, "User:"+user, grant))
		callers[user] = caller(auth.Identity{Name: user, Exists: true, Certified: true})
	}
	require.NoError(t, root.DeleteUser(ctx, "deleted"))
	require.NoError(t, root.Revoke(ctx, "User:revoked", grant))

	body := batch.Append(nil, []batch.Record{{Value: []byte("v")}}, 1)
	for name, want := range map[string]error{
		"anonymous": errcode.Unauthenticated, "deleted": errcode.Unauthenticated, "revoked": errcode.TopicForbidden,
	} {
		stale := callers[name]
		err := stale.AppendAndWait([]broker.Batch{{
			To: broker.Numbered(orders.Partitions[0]), Body: body, Checksum: batch.Checksum(body),
		}})
		require.ErrorIs(t, err, want, "append of the %s user", name)
		err = follower.Admin.Topics.Change(&stale, []admin.Change{{Op: api.DeleteTopic, Name: "orders"}}, false)
		require.ErrorIs(t, err, want, "deletion by the %s user", name)
	}
}
