package security_test

import (
	"log/slog"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/servertest"
)

// acceptedConn returns the server's side of a new connection, which logs in with the users of a node.
func acceptedConn(t *testing.T, n *servertest.Node) (*conn.Conn, *conn.Server) {
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	defer l.Close()
	o, accepted := n.Instance().Conns.Options, make(chan *conn.Conn, 1)
	o.Logger, o.Protocols = slog.New(slog.DiscardHandler), []conn.Protocol{{Serve: func(c *conn.Conn) { accepted <- c }}}
	s := conn.NewServer([]server.Listener{l}, o)
	s.Start()
	defer s.StopAccepting()
	_, err = servertest.Dial(t, l.Addr().String()).Write([]byte("hello"))
	require.NoError(t, err)
	c := <-accepted
	t.Cleanup(c.Close)
	return c, s
}

func TestAuthByToken(t *testing.T) {
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	follower := c.Followers(c.Led)[0]
	reader := servertest.Connect(t, follower.Address, c.As("reader"))
	token, id, err := reader.CreateToken(ctx, "reader", client.TokenOptions{Label: "ci"})
	require.NoError(t, err)
	_, _, err = reader.CreateToken(ctx, "writer", client.TokenOptions{})
	servertest.RequireCode(t, wire.CodeForbidden, err)
	require.NoError(t, c.Root.SetPassword(ctx, "reader", "another password"))

	session, server := acceptedConn(t, follower)
	users := follower.Instance().Users
	require.NoError(t, session.AuthToken(token))
	require.False(t, session.Unauthenticated())
	require.True(t, users.Authorize(ctx, &session.Identity).Allows(api.PermissionRead, "mine"))
	require.False(t, users.Authorize(ctx, &session.Identity).Allows(api.PermissionRead, "theirs"))
	require.Zero(t, testing.AllocsPerRun(1000, func() { users.Authorize(ctx, &session.Identity) }))
	caller := follower.Instance().Broker.As(&session.Identity, new(limit.Meter))
	require.ErrorIs(t, follower.Instance().Admin.Users.Change(&caller,
		auth.UserChange{Op: auth.UserCreateToken, Name: "reader"}),
		errcode.ClusterForbidden)

	require.NoError(t, c.Root.RevokeToken(ctx, "reader", id))
	servertest.RequireCode(t, wire.CodeUnknownUser, c.Root.RevokeToken(ctx, "reader", id))
	c.AwaitWhole(c.Led.Status().EndOffset)
	require.ErrorContains(t, users.Authorize(ctx, &session.Identity).Err, "revoked")
	for _, wrong := range []string{token, id, ""} {
		require.ErrorIs(t, session.AuthToken(wrong), errcode.Unauthenticated)
		require.True(t, session.Unauthenticated())
		require.Empty(t, session.Identity.Name)
	}
	require.EqualValues(t, 3, server.Stats().FailedAuthentications)

	// The leader tells the follower which tokens a new password has revoked.
	stolen, stolenID, err := servertest.Connect(t, follower.Address, c.As("writer")).CreateToken(ctx, "writer",
		client.TokenOptions{})
	require.NoError(t, err)
	web := servertest.NewAPI(t, follower.Address)
	require.Contains(t, web.As("root").Want(http.StatusOK, "POST /v1/users/writer/password/reset",
		`{"password":"a new one"}`), stolenID)
	web.Bearer(stolen).Want(http.StatusUnauthorized, "GET /v1/topics", "")
	require.Len(t, c.Logged(`"token revoked" user=writer token=`+stolenID), 1)
	audited := c.AuditRecords(wire.AuditTopic)
	require.Equal(t, "token revoked", audited[len(audited)-1].Event)
	require.Equal(t, stolenID, audited[len(audited)-1].Details["token"])

	require.Len(t, c.Logged(`"token created" user=reader token=`+id+" by=reader"), 1)
	requireChange(c, `"token revoked" user=reader token=`+id)
	require.Empty(t, c.Logged(strings.TrimPrefix(token, api.TokenPrefix)))
}

func TestTokenExpires(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, false)
	session, _ := acceptedConn(t, c.Led)
	_, _, err := c.Root.CreateToken(ctx, "reader", client.TokenOptions{Expires: time.UnixMilli(0)})
	servertest.RequireCode(t, wire.CodeInvalidUser, err)
	expires := time.Now().Add(2 * time.Second)
	token, _, err := c.Root.CreateToken(ctx, "reader", client.TokenOptions{Expires: expires})
	require.NoError(t, err)
	require.NoError(t, session.AuthToken(token))
	time.Sleep(time.Until(expires))
	require.ErrorContains(t, c.Led.Instance().Users.Authorize(ctx, &session.Identity).Err, "expired")
	require.ErrorIs(t, session.AuthToken(token), errcode.Unauthenticated)
}
