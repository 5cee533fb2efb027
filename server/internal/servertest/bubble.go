package servertest

import (
	"context"
	"net"
	"net/http"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/idp"
)

// StartInBubble is like [Start], for tests of the server's timeouts that run on the fake clock of synctest. Clients
// connect through pipes, because that clock stands still while any goroutine waits for a socket. A write to a pipe
// waits until the server reads it.
//
// The test must not be parallel. Some objects in global pools have channels, and the process dies if a channel leaves
// its bubble.
func StartInBubble(t *testing.T, tune ...func(*broker.Options)) (connect func() net.Conn, s *Instance) {
	emptyPools()
	t.Cleanup(emptyPools)
	l := &PipeListener{Conns: make(chan net.Conn)}
	m := StartSingle(t, l, t.TempDir(), storage.Options{}, tune...)
	t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
	connect = func() net.Conn {
		near, far := net.Pipe()
		t.Cleanup(func() { _ = near.Close() })
		require.NoError(t, near.SetDeadline(time.Now().Add(Patience)))
		l.Conns <- far
		return near
	}
	return connect, InstanceOf(m)
}

// emptyPools empties each sync.Pool, whose objects survive one garbage collection.
func emptyPools() {
	runtime.GC()
	runtime.GC()
}

// APIBubble is a server with users that runs on the fake clock of synctest. Its HTTP client is the administrator.
type APIBubble struct {
	*API
	Dial func() net.Conn
}

// InAPIBubble runs a test, which must not be parallel: see [StartInBubble].
func InAPIBubble(t *testing.T, o server.MemberOptions, test func(*testing.T, *APIBubble)) {
	emptyPools()
	defer emptyPools()
	synctest.Test(t, func(t *testing.T) {
		// The fake clock starts in 2000. A node distrusts such a clock, and then neither compacts nor uploads.
		time.Sleep(time.Until(time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)))
		pipes := &SSOBubble{t: t, listener: &PipeListener{Conns: make(chan net.Conn)}, From: net.IPv6loopback}
		o.Dir, o.Listener = t.TempDir(), pipes.listener
		o.Setup = server.Setup{Admin: "root", AdminPassword: PasswordOf("root")}
		m, err := server.StartMember(o)
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
		harness.Eventually(t, "the administrator", m.Ready)
		test(t, &APIBubble{pipes.Web().As("root"), pipes.Dial})
	})
}

// ShortLifetime is that of the tokens which expire during a test.
const ShortLifetime = 4 * time.Second

// SSOOptions returns the options for single sign-on with a provider. Its role "ops" makes an administrator.
func SSOOptions(provider *idp.Fake) server.OIDCOptions {
	return server.OIDCOptions{
		Issuer: idp.Issuer, Audience: "zue", RolesClaim: "groups", AdminRole: "ops", Transport: provider,
	}
}

// SSOBubble is a server on the fake clock of synctest. The provider's users are administrators.
type SSOBubble struct {
	*idp.Fake
	t        *testing.T
	listener *PipeListener
	From     net.IP
	Dials    atomic.Int32
}

// InSSOBubble runs a test, which must not be parallel: see [StartInBubble].
func InSSOBubble(t *testing.T, test func(*testing.T, *SSOBubble)) {
	emptyPools()
	defer emptyPools()
	synctest.Test(t, func(t *testing.T) {
		b := &SSOBubble{
			Fake: idp.NewFake(t), t: t, listener: &PipeListener{Conns: make(chan net.Conn)}, From: net.IPv6loopback,
		}
		o := server.MemberOptions{Dir: t.TempDir(), Listener: b.listener, Setup: server.Setup{
			Admin: "root", AdminPassword: PasswordOf("root"),
		}}
		o.Server.OIDC = SSOOptions(b.Fake)
		o.Server.OIDC.AdminRole = "payments"
		m, err := server.StartMember(o)
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
		harness.Eventually(t, "the administrator", m.Ready)
		test(t, b)
	})
}

// Dial connects to the server through a pipe.
func (b *SSOBubble) Dial() net.Conn {
	near, far := net.Pipe()
	b.t.Cleanup(func() { _ = near.Close() })
	b.Dials.Add(1)
	b.listener.Conns <- &pipeTo{far, b.From}
	return &pipeTo{near, b.From}
}

// Over returns o with a dialer that connects to this server.
func (b *SSOBubble) Over(o client.Options) client.Options {
	o.Dial = func(context.Context, string) (net.Conn, error) { return b.Dial(), nil }
	return o
}

// Web returns a client of the server's HTTP API, without credentials.
func (b *SSOBubble) Web() *API {
	a := NewAPI(b.t, "localhost")
	a.Client.Transport.(*http.Transport).DialContext = func(context.Context, string, string) (net.Conn, error) {
		return b.Dial(), nil
	}
	return a
}
