package security_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
)

// restartAlone stops the other nodes, and starts n, which then cannot catch up.
func restartAlone(c *servertest.Cluster, n *servertest.Node) {
	for _, other := range c.Followers(n) {
		other.Shutdown()
	}
	n.Start()
}

// startOthers starts all nodes except n.
func startOthers(c *servertest.Cluster, n *servertest.Node) {
	for _, other := range c.Followers(n) {
		other.Start()
	}
}

// A node that was down may have missed changes of users, so it neither serves old users nor turns new ones away for
// good.
func TestRestartedNodeDoesNotTrustItsUsers(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	late := c.Followers(c.Led)[0]
	late.Shutdown()
	require.NoError(t, c.Root.DeleteUser(ctx, "reader"))
	require.NoError(t, c.Root.AddUser(ctx, "newcomer", servertest.PasswordOf("newcomer")))
	token, _, err := c.Root.CreateToken(ctx, "newcomer", client.TokenOptions{})
	require.NoError(t, err)
	restartAlone(c.Cluster, late)

	deleted := c.ConnectAs(late, "reader")
	fetched := deleted.Fetch(servertest.FetchOne{Partition: c.Partitions["mine"], MaxBytes: 1000})
	require.Empty(t, fetched.Data)
	servertest.RequireCode(t, wire.CodeOverloaded, fetched.Error)
	for _, path := range []string{"/v1/topics/mine/records", "/v1/topics"} {
		servertest.NewAPI(t, late.Address).As("reader").Want(http.StatusServiceUnavailable,
			"GET "+path+"?stale=true", "")
	}
	metadata := func(user string) error {
		password := kgo.SASL(scram.Auth{User: user, Pass: servertest.PasswordOf(user)}.AsSha256Mechanism())
		node := servertest.KafkaClient(t, late.Address, password).SeedBrokers()[0]
		_, err := kmsg.NewPtrMetadataRequest().RequestWith(ctx, node)
		return err
	}
	require.Error(t, metadata("reader"))

	servertest.RequireCode(t, wire.CodeOverloaded,
		wire.Authenticate(servertest.Dial(t, late.Address), "newcomer", servertest.PasswordOf("newcomer")))
	require.NotErrorIs(t, metadata("newcomer"), kerr.SaslAuthenticationFailed, "Kafka's clients would give up")
	withToken := client.Options{Token: func(context.Context) (string, error) { return token, nil }, NoRetry: true}
	_, err = client.Dial(ctx, []string{late.Address}, withToken)
	servertest.RequireCode(t, wire.CodeOverloaded, err)

	startOthers(c.Cluster, late)
	c.Eventually("authentication", func() error {
		return wire.Authenticate(servertest.Dial(t, late.Address), "newcomer", servertest.PasswordOf("newcomer"))
	})
	deleted.Send(wire.ReadRequest{})
	deleted.Refused(wire.CodeUnauthenticated)
}

func TestRestartedNodeChecksUnknownCertificateAgain(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, true)
	late := c.Followers(c.Led)[0]
	late.Shutdown()
	require.NoError(t, c.Root.AddUser(ctx, "till", servertest.PasswordOf("till")))
	restartAlone(c.Cluster, late)

	p := servertest.PeerOn(t, tls.Client(servertest.Dial(t, late.Address), certifiedAs(c, c.UsersCA, named("till"))))
	p.Send(wire.ReadRequest{})
	require.Contains(t, p.Refused(wire.CodeOverloaded), "connect again")
}

func TestRestartedNodeThatMissedFirstUserIsNotOpen(t *testing.T) {
	t.Parallel()
	secretFile := servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.SecretFile = secretFile })
	led := c.Leader()
	admin := servertest.Connect(t, led.Address,
		client.Options{User: api.KeyUser(servertest.Secret), Password: servertest.Secret})
	_, err := admin.Append(t.Context(), nil, []byte("v"))
	require.NoError(t, err)
	c.AwaitWhole(led.Status().EndOffset)
	late := c.Followers(led)[0]
	late.Shutdown()
	require.NoError(t, admin.AddUser(t.Context(), "root", servertest.PasswordOf("root")))
	restartAlone(c, late)

	p := late.Dial()
	p.Send(wire.ReadRequest{})
	p.Refused(wire.CodeOverloaded)
	servertest.NewAPI(t, late.Address).Want(http.StatusServiceUnavailable,
		"GET /v1/topics/default/records?stale=true", "")
	servertest.NewAPI(t, late.Address).Want(http.StatusOK, "GET /metrics", "")

	// The node polls the others with its own secret, and must not pass on what they hide from anonymous clients.
	require.False(t, late.Instance().Users.Authorize(t.Context(), new(auth.Identity)).MayMonitor())
}

// The last node of a cluster stops serving its users after a while, but operators can still diagnose the outage, and
// rescue the records with the admin key.
func TestCutOffNodeServesOnlyItsStatus(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := servertest.StartSecure(t, 3, false, func(o *broker.Options) { o.Limits.Timeouts.CutOff = 5 * time.Second })
	require.NoError(t, c.Root.AssignRole(ctx, "writer", api.MonitorRole))
	last, root := c.Led, c.ConnectAs(c.Led, "root")
	for _, n := range c.Followers(last) {
		n.Shutdown()
	}
	a := servertest.NewAPI(t, last.Address)
	const records = "GET /v1/topics/mine/records?stale=true"
	c.Eventually("the end of reads", func() error {
		if status, body := a.As("reader").Call(records, ""); status != http.StatusServiceUnavailable {
			return fmt.Errorf("status %d: %s", status, body)
		}
		return nil
	})
	root.Send(wire.ReadRequest{})
	require.Contains(t, root.Refused(wire.CodeOverloaded), "cannot check permissions")
	last.AwaitLogged("this node refuses its users")

	for _, path := range []string{"/status", "/metrics", "/v1/cluster", "/v1/node/status"} {
		a.As("writer").Want(http.StatusOK, "GET "+path, "")
		a.Want(http.StatusUnauthorized, "GET "+path, "")
	}
	logIn(a, "root").Want(http.StatusOK, "GET /v1/cluster", "")
	a.As("reader").Want(http.StatusServiceUnavailable, "GET /metrics", "")
	a.As("root").Want(http.StatusServiceUnavailable, "GET /debug/pprof/", "")
	for user, restricted := range map[string]bool{"root": false, "reader": true} {
		status, err := servertest.Connect(t, last.Address, c.As(user)).Status(ctx)
		require.NoError(t, err)
		require.Equal(t, restricted, status.Restricted, user)
	}
	rescuer := last.Dial()
	require.NoError(t, wire.Authenticate(rescuer.Conn, api.KeyUser(servertest.Secret), servertest.Secret))
	require.Equal(t, "record of default", rescuer.Value(0))

	startOthers(c.Cluster, last)
	c.Eventually("reads", func() error {
		if status, body := a.As("reader").Call(records, ""); status != http.StatusOK {
			return errors.New(body)
		}
		return nil
	})
}
