package server

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/oauth"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/idp"
)

// shortLifetime is that of the tokens which expire during a test.
const shortLifetime = 4 * time.Second

func ssoOptions(provider *idp.Fake) OIDCOptions {
	return OIDCOptions{Issuer: idp.Issuer, Audience: "zue", RolesClaim: "groups", AdminRole: "ops", Transport: provider}
}

func withToken(token string) client.Options {
	return client.Options{Token: func(context.Context) (string, error) { return token, nil }}
}

func (a *httpAPI) bearer(token string) *httpAPI { return a.with("Authorization", "Bearer "+token) }

// logIn returns a client with a session of the console.
func (a *httpAPI) logIn(user string) *httpAPI {
	return a.bearer(decoded[map[string]string](a.t, a.as(user).want(http.StatusOK, "POST /login", ""))["access_token"])
}

func TestSSOInCluster(t *testing.T) {
	t.Parallel()
	ctx, provider := t.Context(), idp.NewFake(t)
	secret := writeFile(t, filepath.Join(t.TempDir(), "secret"), testSecret)
	c := startCluster(t, 3, func(o *MemberOptions) { o.SecretFile, o.Server.OIDC = secret, ssoOptions(provider) })
	led := c.leader()
	follower := c.followers(led)[0]
	token := provider.Token(time.Hour, idp.Claims{"sub": "root", "padding": strings.Repeat("x", 10_000)})
	web := newAPI(t, follower.addr)
	web.want(http.StatusUnauthorized, "GET /v1/topics", "")
	web.bearer(token).want(http.StatusServiceUnavailable, "GET /v1/topics", "")
	require.NoError(t, connect(t, led.addr, withKey(t, led.dir, nil)).AddUser(ctx, "root", passwordOf("root")))
	ops := connect(t, led.addr, withToken(provider.Token(time.Hour, idp.Claims{"groups": "ops"})))
	require.NoError(t, ops.Grant(ctx, "Role:oidc:payments", api.ACL{Permission: api.PermissionWrite, Pattern: "default"}))
	require.NoError(t, ops.Grant(ctx, "User:oidc:ann", api.ACL{Permission: api.PermissionWrite, Pattern: "*"}))
	require.NoError(t, ops.Grant(ctx, "Role:oidc:interns", api.ACL{Permission: api.PermissionWrite, Pattern: "salaries", Deny: true}))
	intern := newAPI(t, led.addr).bearer(provider.Token(time.Hour, idp.Claims{"groups": "interns"}))
	intern.register("default-value", `"int"`)
	intern.want(http.StatusForbidden, "POST /subjects/salaries-value/versions", schemaBody(`"int"`))
	for groups, want := range map[any]bool{"staff": true, "interns": false, nil: false} {
		ann := connect(t, led.addr, withToken(provider.Token(time.Hour, idp.Claims{"groups": groups})))
		decision, err := ann.CanI(ctx, api.AccessQuery{Permission: api.PermissionWrite, Resource: "salaries"})
		require.NoError(t, err)
		require.Equal(t, want, decision.Allowed, "groups: %v", groups)
	}
	c.whole(led.Status().EndOffset)
	session := newAPI(t, led.addr).logIn("root")

	provider.Down.Store(true)
	led.stop()
	c.leader()
	led.start()
	c.whole(c.leader().Status().EndOffset)
	for _, n := range c.nodes {
		c.eventually("readiness", n.Ready)
		native := connect(t, n.addr, withToken(token))
		_, err := native.Append(ctx, nil, []byte("native"))
		require.NoError(t, err)
		_, err = native.Read(ctx, 0)
		requireCode(t, wire.CodeForbidden, err) // oidc:root is not root
		newAPI(t, n.addr).bearer(token).put("default", 0, "http")
		kafka := kafkaClient(t, n.addr, kgo.SASL(oauth.Auth{Token: token}.AsMechanism()))
		require.NoError(t, kafka.ProduceSync(ctx, &kgo.Record{Topic: "default"}).FirstErr())
		session.addr = n.addr
		session.want(http.StatusOK, "GET /metrics", "")
	}
	require.Contains(t, strings.Join(led.Status().Warnings, "\n"), "cannot fetch the keys")

	web.bearer(provider.Token(time.Hour, idp.Claims{"aud": "other"})).want(http.StatusUnauthorized, "GET /v1/topics", "")
	audited := &secureCluster{testCluster: c, led: c.leader()}
	require.Subset(t, summaries(audited.auditRecords(wire.AccessAuditTopic)), []string{
		"oidc:root: authentication succeeded map[method:oidc]", ": authentication failed map[method:token]",
	})
}

func TestSSODeniesByScope(t *testing.T) {
	t.Parallel()
	ctx, provider := t.Context(), idp.NewFake(t)
	node := startCluster(t, 1, func(o *MemberOptions) {
		o.Server.OIDC = ssoOptions(provider)
		o.Server.OIDC.RolesClaim = "scope"
	}).leader()
	admin := connect(t, node.addr, withKey(t, node.dir, nil))
	require.NoError(t, admin.AddUser(ctx, "root", passwordOf("root")))
	require.NoError(t, admin.Grant(ctx, "User:oidc:ann", api.ACL{Permission: api.PermissionWrite, Pattern: "*"}))
	require.NoError(t, admin.Grant(ctx, "Role:oidc:trial", api.ACL{Permission: api.PermissionWrite, Pattern: "*", Deny: true}))
	appendWith := func(scope string) error {
		ann := connect(t, node.addr, withToken(provider.Token(time.Hour, idp.Claims{"scope": scope})))
		_, err := ann.Append(ctx, nil, []byte("a record"))
		return err
	}
	require.NoError(t, appendWith("profile paid"))
	requireCode(t, wire.CodeForbidden, appendWith("profile trial"))
}

// ssoBubble is a server on the fake clock of synctest. The provider's users are administrators.
type ssoBubble struct {
	*idp.Fake
	t        *testing.T
	listener *pipeListener
	from     net.IP
	dials    atomic.Int32
}

// pipeTo is a pipe whose other end has an address.
type pipeTo struct {
	net.Conn
	remote net.IP
}

func (p pipeTo) RemoteAddr() net.Addr { return &net.TCPAddr{IP: p.remote, Port: 1} }

// LocalAddr is the address that the server advertises to Kafka's clients.
func (p pipeTo) LocalAddr() net.Addr { return new(pipeListener).Addr() }

// inSSOBubble runs a test, which must not be parallel: see startInBubble.
func inSSOBubble(t *testing.T, test func(*testing.T, *ssoBubble)) {
	emptyPools()
	defer emptyPools()
	synctest.Test(t, func(t *testing.T) {
		b := &ssoBubble{Fake: idp.NewFake(t), t: t, listener: &pipeListener{conns: make(chan net.Conn)}, from: net.IPv6loopback}
		o := MemberOptions{Dir: t.TempDir(), Listener: b.listener, Setup: Setup{Admin: "root", AdminPassword: passwordOf("root")}}
		o.Server.OIDC = ssoOptions(b.Fake)
		o.Server.OIDC.AdminRole = "payments"
		m, err := StartMember(o)
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
		harness.Eventually(t, "the administrator", m.Ready)
		test(t, b)
	})
}

func (b *ssoBubble) dial() net.Conn {
	near, far := net.Pipe()
	b.t.Cleanup(func() { _ = near.Close() })
	b.dials.Add(1)
	b.listener.conns <- &pipeTo{far, b.from}
	return &pipeTo{near, b.from}
}

func (b *ssoBubble) over(o client.Options) client.Options {
	o.Dial = func(context.Context, string) (net.Conn, error) { return b.dial(), nil }
	return o
}

func (b *ssoBubble) web() *httpAPI {
	a := newAPI(b.t, "localhost")
	a.client.Transport.(*http.Transport).DialContext = func(context.Context, string, string) (net.Conn, error) {
		return b.dial(), nil
	}
	return a
}

func beginBearer(t *testing.T, c net.Conn, token string) *kmsg.SASLAuthenticateRequest {
	require.Zero(t, askKafka[*kmsg.SASLHandshakeResponse](t, c, &kmsg.SASLHandshakeRequest{Mechanism: "OAUTHBEARER"}).ErrorCode)
	return &kmsg.SASLAuthenticateRequest{SASLAuthBytes: []byte("n,,\x01auth=Bearer " + token + "\x01\x01")}
}

func saslBearer(t *testing.T, c net.Conn, token string) *kmsg.SASLAuthenticateResponse {
	return askKafka[*kmsg.SASLAuthenticateResponse](t, c, beginBearer(t, c, token))
}

func requireSilentEnd(t *testing.T, c net.Conn) {
	t.Helper()
	_ = c.SetReadDeadline(time.Now().Add(15 * time.Second)) // fails if the pipe is closed already
	_, err := c.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
}

func TestSSOReauthenticationInKafka(t *testing.T) {
	inSSOBubble(t, func(t *testing.T, b *ssoBubble) {
		c := b.dial()
		for range 10 {
			began := time.Now()
			response := saslBearer(t, c, b.Token(shortLifetime, nil))
			require.Zero(t, response.ErrorCode)
			fetched := askKafka[*kmsg.FetchResponse](t, c, idleFetch(time.Minute))
			require.Zero(t, fetched.Topics[0].Partitions[0].ErrorCode)
			require.InDelta(t, response.SessionLifetimeMillis, time.Since(began).Milliseconds(), 50)
			time.Sleep(time.Second) // like Java's client, renew only after the expiry
		}
		sendKafka(t, c, idleFetch(0))
		requireSilentEnd(t, c)

		idle := b.dial()
		require.Zero(t, saslBearer(t, idle, b.Token(shortLifetime, nil)).ErrorCode)
		requireSilentEnd(t, idle)

		c = b.dial()
		b.Rotate()
		require.Zero(t, saslBearer(t, c, b.Token(time.Hour, nil)).ErrorCode)
		require.Contains(t, *saslBearer(t, c, b.Token(time.Hour, idp.Claims{"sub": "bob"})).ErrorMessage, "change the user")
		requireSilentEnd(t, c)

		forged := idp.NewFake(t).Token(time.Hour, nil)
		require.Equal(t, kerr.SaslAuthenticationFailed.Code, saslBearer(t, b.dial(), forged).ErrorCode)
		b.Down.Store(true)
		c = b.dial()
		sendKafka(t, c, beginBearer(t, c, forged))
		requireSilentEnd(t, c) // clients would not retry after an error
	})
}

func TestSSOGoClientRenews(t *testing.T) {
	inSSOBubble(t, func(t *testing.T, b *ssoBubble) {
		ctx := t.Context()
		c := connect(t, "localhost:1", b.over(client.Options{NoRetry: true, Token: func(context.Context) (string, error) {
			if b.Down.Load() {
				return "", errors.New("the provider is down")
			}
			return b.Token(shortLifetime, nil), nil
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
		require.EqualValues(t, 3, b.dials.Load())
		require.Eventually(t, func() bool {
			_, err = c.Append(ctx, nil, []byte("v"))
			b.Down.Store(true)
			return err != nil
		}, 2*shortLifetime, time.Second/2)
		require.ErrorIs(t, err, client.ErrNotApplied)
		require.ErrorContains(t, err, "the provider is down")
	})
}

func TestSSOExpiryEndsRequests(t *testing.T) {
	inSSOBubble(t, func(t *testing.T, b *ssoBubble) {
		const read = "GET /v1/records?topics=default"
		p := peerOn(t, b.dial())
		p.send(wire.AuthRequest{Message: wire.BearerPrefix + b.Token(shortLifetime, nil)})
		require.Equal(t, wire.TypeAuthResponse, p.frame().Type)
		began := time.Now()
		b.web().bearer(b.Token(shortLifetime, nil)).want(http.StatusUnauthorized, read+"&wait=60", "")
		events := b.web().bearer(b.Token(shortLifetime, nil)).with("Accept", "text/event-stream")
		require.Contains(t, events.want(http.StatusOK, read, ""), "authentication has expired")
		require.InDelta(t, 2*shortLifetime, time.Since(began), float64(time.Second))
		p.send(wire.ReadRequest{})
		require.Contains(t, p.refused(wire.CodeOverloaded), "expired")
	})
}

func TestSSONeedsTLS(t *testing.T) {
	inSSOBubble(t, func(t *testing.T, b *ssoBubble) {
		b.from = net.IPv4(192, 0, 2, 1)
		token := b.Token(time.Hour, nil)
		b.web().bearer(token).want(http.StatusForbidden, "GET /v1/topics", "")
		handshake := askKafka[*kmsg.SASLHandshakeResponse](t, b.dial(), &kmsg.SASLHandshakeRequest{Mechanism: "OAUTHBEARER"})
		require.Equal(t, kerr.UnsupportedSaslMechanism.Code, handshake.ErrorCode)
		p := peerOn(t, b.dial())
		p.send(wire.AuthRequest{Message: wire.BearerPrefix + token})
		p.refused(wire.CodeTLSRequired)
		_, err := client.Dial(t.Context(), []string{"localhost:1"}, b.over(withToken(token)))
		require.ErrorContains(t, err, "needs TLS")
		require.NotErrorAs(t, err, new(*wire.Error), "the client must not send the token")
	})
}

func TestConsoleSession(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	web := newAPI(t, c.led.addr)
	for _, path := range []string{"/", "/login", "/login.js"} {
		web.want(http.StatusOK, "GET "+path, "")
	}
	web.want(http.StatusUnauthorized, "GET /debug/pprof/%2e%2e/%2e%2e/login.js", "")
	web.want(http.StatusUnauthorized, "POST /login", "")
	session := web.logIn("reader")
	session.want(http.StatusOK, "GET /v1/records?topics=mine", "")
	session.want(http.StatusForbidden, "GET /v1/records?topics=theirs", "")
	session.want(http.StatusForbidden, "POST /login", "")
	token := strings.TrimPrefix(session.header.Get("Authorization"), "Bearer ")
	requireCode(t, wire.CodeForbidden, connect(t, c.led.addr, withToken(token)).SetPassword(t.Context(), "reader", "stolen"))
	const rootInHex = "726f6f74"
	for field, forged := range map[int]string{1: rootInHex, 2: "99999999999", 3: ""} {
		fields := strings.Split(token, ":")
		fields[field] = forged
		web.bearer(strings.Join(fields, ":")).want(http.StatusUnauthorized, "GET /v1/topics", "")
	}
	require.NoError(t, c.root.SetPassword(t.Context(), "reader", "another password"))
	session.want(http.StatusUnauthorized, "GET /v1/topics", "")
}

// "zue-client cluster add" needs the status of a node that cannot authenticate anyone yet.
func TestNodeWithSSOShowsOnlyItsStatusUntilItJoins(t *testing.T) {
	t.Parallel()
	secret := writeFile(t, filepath.Join(t.TempDir(), "secret"), testSecret)
	c := startCluster(t, 3, func(o *MemberOptions) { o.SecretFile, o.Server.OIDC = secret, ssoOptions(idp.NewFake(t)) })
	led := c.leader()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	o := MemberOptions{Dir: t.TempDir(), Listener: listener.(*net.TCPListener), Self: 4, Join: true, SecretFile: secret}
	o.Server.OIDC = ssoOptions(idp.NewFake(t))
	m, err := StartMember(o)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
	web := newAPI(t, m.Addr().String())
	web.want(http.StatusOK, "GET /status", "")
	web.want(http.StatusServiceUnavailable, "GET /v1/topics?stale=true", "")

	c.whole(0)
	key := connect(t, led.addr, withKey(t, led.dir, nil))
	require.NoError(t, key.AddNode(t.Context(), api.NewNode{Node: 4, Address: m.Addr().String()}))
	c.eventually("the new node", m.Ready)
	c.eventually("authentication", func() error {
		status, body := web.call("GET /v1/topics", "")
		require.NotEqual(t, http.StatusOK, status)
		if status != http.StatusUnauthorized {
			return errors.New(body)
		}
		return nil
	})
}
