package security_test

import (
	"context"
	"errors"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/oauth"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/tests/harness/idp"
)

// logIn returns a client with a session of the console.
func logIn(a *servertest.API, user string) *servertest.API {
	return a.Bearer(servertest.Decoded[map[string]string](a.T,
		a.As(user).Want(http.StatusOK, "POST /login", ""))["access_token"])
}

func TestSSOInCluster(t *testing.T) {
	t.Parallel()
	ctx, provider := t.Context(), idp.NewFake(t)
	secret := servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.SecretFile, o.Server.OIDC = secret, servertest.SSOOptions(provider)
	})
	led := c.Leader()
	follower := c.Followers(led)[0]
	token := provider.Token(time.Hour, idp.Claims{"sub": "root", "padding": strings.Repeat("x", 10_000)})
	web := servertest.NewAPI(t, follower.Address)
	web.Want(http.StatusUnauthorized, "GET /v1/topics", "")
	web.Bearer(token).Want(http.StatusServiceUnavailable, "GET /v1/topics", "")
	require.NoError(t, servertest.Connect(t, led.Address, servertest.WithKey(t, led.Dir, nil)).AddUser(ctx, "root",
		servertest.PasswordOf("root")))
	ops := servertest.Connect(t, led.Address,
		servertest.WithToken(provider.Token(time.Hour, idp.Claims{"groups": "ops"})))
	require.NoError(t, ops.Grant(ctx, "Role:oidc:payments", api.ACL{Permission: api.PermissionWrite, Pattern: "default"}))
	require.NoError(t, ops.Grant(ctx, "User:oidc:ann", api.ACL{Permission: api.PermissionWrite, Pattern: "*"}))
	require.NoError(t, ops.Grant(ctx, "Role:oidc:interns", api.ACL{Permission: api.PermissionWrite, Pattern: "salaries", Deny: true}))
	intern := servertest.NewAPI(t, led.Address).Bearer(provider.Token(time.Hour, idp.Claims{"groups": "interns"}))
	intern.Register("default-value", `"int"`)
	intern.Want(http.StatusForbidden, "POST /subjects/salaries-value/versions", servertest.SchemaBody(`"int"`))
	for groups, want := range map[any]bool{"staff": true, "interns": false, nil: false} {
		ann := servertest.Connect(t, led.Address,
			servertest.WithToken(provider.Token(time.Hour, idp.Claims{"groups": groups})))
		decision, err := ann.CanI(ctx, api.AccessQuery{Permission: api.PermissionWrite, Resource: "salaries"})
		require.NoError(t, err)
		require.Equal(t, want, decision.Allowed, "groups: %v", groups)
	}
	c.AwaitWhole(led.Status().EndOffset)
	session := logIn(servertest.NewAPI(t, led.Address), "root")

	provider.Down.Store(true)
	led.Shutdown()
	c.Leader()
	led.Start()
	c.AwaitWhole(c.Leader().Status().EndOffset)
	for _, n := range c.Nodes {
		c.Eventually("readiness", n.Ready)
		native := servertest.Connect(t, n.Address, servertest.WithToken(token))
		_, err := native.Append(ctx, nil, []byte("native"))
		require.NoError(t, err)
		_, err = native.Read(ctx, 0)
		servertest.RequireCode(t, wire.CodeForbidden, err) // oidc:root is not root
		servertest.NewAPI(t, n.Address).Bearer(token).Put("default", 0, "http")
		kafka := servertest.KafkaClient(t, n.Address, kgo.SASL(oauth.Auth{Token: token}.AsMechanism()))
		require.NoError(t, kafka.ProduceSync(ctx, &kgo.Record{Topic: "default"}).FirstErr())
		session.Address = n.Address
		session.Want(http.StatusOK, "GET /metrics", "")
	}
	require.Contains(t, strings.Join(led.Status().Warnings, "\n"), "cannot fetch the keys")

	web.Bearer(provider.Token(time.Hour, idp.Claims{"aud": "other"})).Want(http.StatusUnauthorized,
		"GET /v1/topics", "")
	audited := &servertest.SecureCluster{Cluster: c, Led: c.Leader()}
	require.Subset(t, servertest.AuditSummaries(audited.AuditRecords(wire.AccessAuditTopic)), []string{
		"oidc:root: authentication succeeded map[method:oidc]", ": authentication failed map[method:token]",
	})
}

func TestSSODeniesByScope(t *testing.T) {
	t.Parallel()
	ctx, provider := t.Context(), idp.NewFake(t)
	node := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Server.OIDC = servertest.SSOOptions(provider)
		o.Server.OIDC.RolesClaim = "scope"
	}).Leader()
	admin := servertest.Connect(t, node.Address, servertest.WithKey(t, node.Dir, nil))
	require.NoError(t, admin.AddUser(ctx, "root", servertest.PasswordOf("root")))
	require.NoError(t, admin.Grant(ctx, "User:oidc:ann", api.ACL{Permission: api.PermissionWrite, Pattern: "*"}))
	require.NoError(t, admin.Grant(ctx, "Role:oidc:trial", api.ACL{Permission: api.PermissionWrite, Pattern: "*", Deny: true}))
	appendWith := func(scope string) error {
		ann := servertest.Connect(t, node.Address,
			servertest.WithToken(provider.Token(time.Hour, idp.Claims{"scope": scope})))
		_, err := ann.Append(ctx, nil, []byte("a record"))
		return err
	}
	require.NoError(t, appendWith("profile paid"))
	servertest.RequireCode(t, wire.CodeForbidden, appendWith("profile trial"))
}

func TestSSOReauthenticationInKafka(t *testing.T) {
	servertest.InSSOBubble(t, func(t *testing.T, b *servertest.SSOBubble) {
		c := b.Dial()
		for range 10 {
			began := time.Now()
			response := servertest.SASLBearer(t, c, b.Token(servertest.ShortLifetime, nil))
			require.Zero(t, response.ErrorCode)
			fetched := servertest.AskKafka[*kmsg.FetchResponse](t, c, servertest.IdleFetch(time.Minute))
			require.Zero(t, fetched.Topics[0].Partitions[0].ErrorCode)
			require.InDelta(t, response.SessionLifetimeMillis, time.Since(began).Milliseconds(), 50)
			time.Sleep(time.Second) // like Java's client, renew only after the expiry
		}
		servertest.SendKafka(t, c, servertest.IdleFetch(0))
		servertest.RequireSilentEnd(t, c)

		idle := b.Dial()
		require.Zero(t, servertest.SASLBearer(t, idle, b.Token(servertest.ShortLifetime, nil)).ErrorCode)
		servertest.RequireSilentEnd(t, idle)

		c = b.Dial()
		b.Rotate()
		require.Zero(t, servertest.SASLBearer(t, c, b.Token(time.Hour, nil)).ErrorCode)
		require.Contains(t, *servertest.SASLBearer(t, c, b.Token(time.Hour, idp.Claims{"sub": "bob"})).ErrorMessage,
			"change the user")
		servertest.RequireSilentEnd(t, c)

		forged := idp.NewFake(t).Token(time.Hour, nil)
		require.Equal(t, kerr.SaslAuthenticationFailed.Code, servertest.SASLBearer(t, b.Dial(), forged).ErrorCode)
		b.Down.Store(true)
		c = b.Dial()
		servertest.SendKafka(t, c, servertest.BeginBearer(t, c, forged))
		servertest.RequireSilentEnd(t, c) // clients would not retry after an error
	})
}

func TestSSOGoClientRenews(t *testing.T) {
	servertest.InSSOBubble(t, func(t *testing.T, b *servertest.SSOBubble) {
		ctx := t.Context()
		c := servertest.Connect(t, "localhost:1",
			b.Over(client.Options{NoRetry: true, Token: func(context.Context) (string, error) {
				if b.Down.Load() {
					return "", errors.New("the provider is down")
				}
				return b.Token(servertest.ShortLifetime, nil), nil
			}}))
		backup, err := c.Backup(ctx)
		require.NoError(t, err)
		defer backup.Close()
		for range 10 {
			offset, err := c.Append(ctx, nil, []byte("v"))
			require.NoError(t, err)
			require.NoError(t, backup.ReadAt(ctx, 0, make([]byte, 1), 0))
			_, err = c.Fetch(ctx, offset+1, client.FetchOptions{Wait: time.Minute})
			require.NoError(t, err)
			time.Sleep(time.Second / 10)
		}
		require.EqualValues(t, 3, b.Dials.Load())
		require.Eventually(t, func() bool {
			_, err = c.Append(ctx, nil, []byte("v"))
			b.Down.Store(true)
			return err != nil
		}, 2*servertest.ShortLifetime, time.Second/2)
		require.ErrorIs(t, err, client.ErrNotApplied)
		require.ErrorContains(t, err, "the provider is down")
	})
}

func TestSSOExpiryEndsRequests(t *testing.T) {
	servertest.InSSOBubble(t, func(t *testing.T, b *servertest.SSOBubble) {
		const read = "GET /v1/records?topics=default"
		p := servertest.PeerOn(t, b.Dial())
		p.Send(wire.AuthRequest{Message: wire.BearerPrefix + b.Token(servertest.ShortLifetime, nil)})
		require.Equal(t, wire.TypeAuthResponse, p.Frame().Type)
		began := time.Now()
		b.Web().Bearer(b.Token(servertest.ShortLifetime, nil)).Want(http.StatusUnauthorized, read+"&wait=60", "")
		events := b.Web().Bearer(b.Token(servertest.ShortLifetime, nil)).With("Accept", "text/event-stream")
		require.Contains(t, events.Want(http.StatusOK, read, ""), "authentication has expired")
		require.InDelta(t, 2*servertest.ShortLifetime, time.Since(began), float64(time.Second))
		p.Send(wire.ReadRequest{})
		require.Contains(t, p.Refused(wire.CodeOverloaded), "expired")
	})
}

func TestSSONeedsTLS(t *testing.T) {
	servertest.InSSOBubble(t, func(t *testing.T, b *servertest.SSOBubble) {
		b.From = net.IPv4(192, 0, 2, 1)
		token := b.Token(time.Hour, nil)
		b.Web().Bearer(token).Want(http.StatusForbidden, "GET /v1/topics", "")
		handshake := servertest.AskKafka[*kmsg.SASLHandshakeResponse](t, b.Dial(),
			&kmsg.SASLHandshakeRequest{Mechanism: "OAUTHBEARER"})
		require.Equal(t, kerr.UnsupportedSaslMechanism.Code, handshake.ErrorCode)
		p := servertest.PeerOn(t, b.Dial())
		p.Send(wire.AuthRequest{Message: wire.BearerPrefix + token})
		p.Refused(wire.CodeTLSRequired)
		_, err := client.Dial(t.Context(), []string{"localhost:1"}, b.Over(servertest.WithToken(token)))
		require.ErrorContains(t, err, "needs TLS")
		require.NotErrorAs(t, err, new(*wire.Error), "the client must not send the token")
	})
}

func TestConsoleSession(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	web := servertest.NewAPI(t, c.Led.Address)
	for _, path := range []string{"/", "/login", "/login.js"} {
		web.Want(http.StatusOK, "GET "+path, "")
	}
	web.Want(http.StatusUnauthorized, "GET /debug/pprof/%2e%2e/%2e%2e/login.js", "")
	web.Want(http.StatusUnauthorized, "POST /login", "")
	session := logIn(web, "reader")
	session.Want(http.StatusOK, "GET /v1/records?topics=mine", "")
	session.Want(http.StatusForbidden, "GET /v1/records?topics=theirs", "")
	session.Want(http.StatusForbidden, "POST /login", "")
	token := strings.TrimPrefix(session.Header.Get("Authorization"), "Bearer ")
	servertest.RequireCode(t, wire.CodeForbidden,
		servertest.Connect(t, c.Led.Address, servertest.WithToken(token)).SetPassword(t.Context(), "reader", "stolen"))
	const rootInHex = "726f6f74"
	for field, forged := range map[int]string{1: rootInHex, 2: "99999999999", 3: ""} {
		fields := strings.Split(token, ":")
		fields[field] = forged
		web.Bearer(strings.Join(fields, ":")).Want(http.StatusUnauthorized, "GET /v1/topics", "")
	}
	require.NoError(t, c.Root.SetPassword(t.Context(), "reader", "another password"))
	session.Want(http.StatusUnauthorized, "GET /v1/topics", "")
}

// "zue-client cluster add" needs the status of a node that cannot authenticate anyone yet.
func TestNodeWithSSOShowsOnlyItsStatusUntilItJoins(t *testing.T) {
	t.Parallel()
	secret := servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.SecretFile, o.Server.OIDC = secret, servertest.SSOOptions(idp.NewFake(t))
	})
	led := c.Leader()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	o := server.MemberOptions{
		Dir: t.TempDir(), Listener: listener.(*net.TCPListener), Self: 4, Join: true, SecretFile: secret,
	}
	o.Server.OIDC = servertest.SSOOptions(idp.NewFake(t))
	m, err := server.StartMember(o)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
	web := servertest.NewAPI(t, m.Addr().String())
	web.Want(http.StatusOK, "GET /status", "")
	web.Want(http.StatusServiceUnavailable, "GET /v1/topics?stale=true", "")

	c.AwaitWhole(0)
	key := servertest.Connect(t, led.Address, servertest.WithKey(t, led.Dir, nil))
	require.NoError(t, key.AddNode(t.Context(), api.NewNode{Node: 4, Address: m.Addr().String()}))
	c.Eventually("the new node", m.Ready)
	c.Eventually("authentication", func() error {
		status, body := web.Call("GET /v1/topics", "")
		require.NotEqual(t, http.StatusOK, status)
		if status != http.StatusUnauthorized {
			return errors.New(body)
		}
		return nil
	})
}
