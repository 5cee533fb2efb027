package server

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
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// acceptedConn returns the server's side of a new connection, which logs in with the users of a node.
func acceptedConn(t *testing.T, n *testNode) (*conn.Conn, *conn.Server) {
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	defer l.Close()
	o, accepted := n.current.conns.Options, make(chan *conn.Conn, 1)
	o.Logger, o.Protocols = slog.New(slog.DiscardHandler), []conn.Protocol{{Serve: func(c *conn.Conn) { accepted <- c }}}
	s := conn.NewServer([]Listener{l}, o)
	s.Start()
	defer s.StopAccepting()
	_, err = dial(t, l.Addr().String()).Write([]byte("hello"))
	require.NoError(t, err)
	c := <-accepted
	t.Cleanup(c.Close)
	return c, s
}

func TestAuthByToken(t *testing.T) {
	ctx, c := t.Context(), startSecure(t, 3, false)
	follower := c.followers(c.led)[0]
	reader := connect(t, follower.addr, c.as("reader"))
	token, id, err := reader.CreateToken(ctx, "reader", client.TokenOptions{Label: "ci"})
	require.NoError(t, err)
	_, _, err = reader.CreateToken(ctx, "writer", client.TokenOptions{})
	requireCode(t, wire.CodeForbidden, err)
	require.NoError(t, c.root.SetPassword(ctx, "reader", "another password"))

	session, server := acceptedConn(t, follower)
	users := follower.current.users
	require.NoError(t, session.AuthToken(token))
	require.False(t, session.Unauthenticated())
	require.True(t, users.Authorize(ctx, &session.Identity).Allows(api.PermissionRead, "mine"))
	require.False(t, users.Authorize(ctx, &session.Identity).Allows(api.PermissionRead, "theirs"))
	require.Zero(t, testing.AllocsPerRun(1000, func() { users.Authorize(ctx, &session.Identity) }))
	caller := follower.current.broker.As(&session.Identity, new(limit.Meter))
	require.ErrorIs(t, caller.ChangeUsers(auth.UserChange{Op: auth.UserCreateToken, Name: "reader"}),
		errcode.ClusterForbidden)

	require.NoError(t, c.root.RevokeToken(ctx, "reader", id))
	requireCode(t, wire.CodeUnknownUser, c.root.RevokeToken(ctx, "reader", id))
	c.whole(c.led.Status().EndOffset)
	require.ErrorContains(t, users.Authorize(ctx, &session.Identity).Err, "revoked")
	for _, wrong := range []string{token, id, ""} {
		require.ErrorIs(t, session.AuthToken(wrong), errcode.Unauthenticated)
		require.True(t, session.Unauthenticated())
		require.Empty(t, session.Identity.Name)
	}
	require.EqualValues(t, 3, server.Stats().FailedAuthentications)

	// The leader tells the follower which tokens a new password has revoked.
	stolen, stolenID, err := connect(t, follower.addr, c.as("writer")).CreateToken(ctx, "writer", client.TokenOptions{})
	require.NoError(t, err)
	web := newAPI(t, follower.addr)
	require.Contains(t, web.as("root").want(http.StatusOK, "POST /v1/users/writer/password/reset", `{"password":"a new one"}`), stolenID)
	web.bearer(stolen).want(http.StatusUnauthorized, "GET /v1/topics", "")
	require.Len(t, c.logged(`"token revoked" user=writer token=`+stolenID), 1)
	audited := c.auditRecords(wire.AuditTopic)
	require.Equal(t, "token revoked", audited[len(audited)-1].Event)
	require.Equal(t, stolenID, audited[len(audited)-1].Details["token"])

	require.Len(t, c.logged(`"token created" user=reader token=`+id+" by=reader"), 1)
	c.requireChange(`"token revoked" user=reader token=` + id)
	require.Empty(t, c.logged(strings.TrimPrefix(token, api.TokenPrefix)))
}

func TestTokenExpires(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 1, false)
	session, _ := acceptedConn(t, c.led)
	_, _, err := c.root.CreateToken(ctx, "reader", client.TokenOptions{Expires: time.UnixMilli(0)})
	requireCode(t, wire.CodeInvalidUser, err)
	expires := time.Now().Add(2 * time.Second)
	token, _, err := c.root.CreateToken(ctx, "reader", client.TokenOptions{Expires: expires})
	require.NoError(t, err)
	require.NoError(t, session.AuthToken(token))
	time.Sleep(time.Until(expires))
	require.ErrorContains(t, c.led.current.users.Authorize(ctx, &session.Identity).Err, "expired")
	require.ErrorIs(t, session.AuthToken(token), errcode.Unauthenticated)
}
