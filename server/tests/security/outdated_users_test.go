package server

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
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
)

// restartAlone stops the other nodes, and starts n, which then cannot catch up.
func (c *testCluster) restartAlone(n *testNode) {
	for _, other := range c.followers(n) {
		other.stop()
	}
	n.start()
}

// startOthers starts all nodes except n.
func (c *testCluster) startOthers(n *testNode) {
	for _, other := range c.followers(n) {
		other.start()
	}
}

// A node that was down may have missed changes of users, so it neither serves old users nor turns new ones away for
// good.
func TestRestartedNodeDoesNotTrustItsUsers(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 3, false)
	late := c.followers(c.led)[0]
	late.stop()
	require.NoError(t, c.root.DeleteUser(ctx, "reader"))
	require.NoError(t, c.root.AddUser(ctx, "newcomer", passwordOf("newcomer")))
	token, _, err := c.root.CreateToken(ctx, "newcomer", client.TokenOptions{})
	require.NoError(t, err)
	c.restartAlone(late)

	deleted := c.connectAs(late, "reader")
	fetched := deleted.fetch(fetchOne{Partition: c.partitions["mine"], MaxBytes: 1000})
	require.Empty(t, fetched.Data)
	requireCode(t, wire.CodeOverloaded, fetched.Error)
	for _, path := range []string{"/v1/topics/mine/records", "/v1/topics"} {
		newAPI(t, late.addr).as("reader").want(http.StatusServiceUnavailable, "GET "+path+"?stale=true", "")
	}
	metadata := func(user string) error {
		password := kgo.SASL(scram.Auth{User: user, Pass: passwordOf(user)}.AsSha256Mechanism())
		node := kafkaClient(t, late.addr, password).SeedBrokers()[0]
		_, err := kmsg.NewPtrMetadataRequest().RequestWith(ctx, node)
		return err
	}
	require.Error(t, metadata("reader"))

	requireCode(t, wire.CodeOverloaded, wire.Authenticate(dial(t, late.addr), "newcomer", passwordOf("newcomer")))
	require.NotErrorIs(t, metadata("newcomer"), kerr.SaslAuthenticationFailed, "Kafka's clients would give up")
	withToken := client.Options{Token: func(context.Context) (string, error) { return token, nil }, NoRetry: true}
	_, err = client.Dial(ctx, []string{late.addr}, withToken)
	requireCode(t, wire.CodeOverloaded, err)

	c.startOthers(late)
	c.eventually("authentication", func() error {
		return wire.Authenticate(dial(t, late.addr), "newcomer", passwordOf("newcomer"))
	})
	deleted.send(wire.ReadRequest{})
	deleted.refused(wire.CodeUnauthenticated)
}

func TestRestartedNodeChecksUnknownCertificateAgain(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 3, true)
	late := c.followers(c.led)[0]
	late.stop()
	require.NoError(t, c.root.AddUser(ctx, "till", passwordOf("till")))
	c.restartAlone(late)

	p := peerOn(t, tls.Client(dial(t, late.addr), c.certified(c.usersCA, named("till"))))
	p.send(wire.ReadRequest{})
	require.Contains(t, p.refused(wire.CodeOverloaded), "connect again")
}

func TestRestartedNodeThatMissedFirstUserIsNotOpen(t *testing.T) {
	t.Parallel()
	secretFile := writeFile(t, filepath.Join(t.TempDir(), "secret"), testSecret)
	c := startCluster(t, 3, func(o *MemberOptions) { o.SecretFile = secretFile })
	led := c.leader()
	admin := connect(t, led.addr, client.Options{User: api.KeyUser(testSecret), Password: testSecret})
	_, err := admin.Append(t.Context(), nil, []byte("v"))
	require.NoError(t, err)
	c.whole(led.Status().EndOffset)
	late := c.followers(led)[0]
	late.stop()
	require.NoError(t, admin.AddUser(t.Context(), "root", passwordOf("root")))
	c.restartAlone(late)

	p := late.dial()
	p.send(wire.ReadRequest{})
	p.refused(wire.CodeOverloaded)
	newAPI(t, late.addr).want(http.StatusServiceUnavailable, "GET /v1/topics/default/records?stale=true", "")
	newAPI(t, late.addr).want(http.StatusOK, "GET /metrics", "")

	// The node polls the others with its own secret, and must not pass on what they hide from anonymous clients.
	require.False(t, late.current.users.Authorize(t.Context(), new(auth.Identity)).MayMonitor())
}

// The last node of a cluster stops serving its users after a while, but operators can still diagnose the outage, and
// rescue the records with the admin key.
func TestCutOffNodeServesOnlyItsStatus(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := startSecure(t, 3, false, func(o *broker.Options) { o.Limits.Timeouts.CutOff = 5 * time.Second })
	require.NoError(t, c.root.AssignRole(ctx, "writer", api.MonitorRole))
	last, root := c.led, c.connectAs(c.led, "root")
	for _, n := range c.followers(last) {
		n.stop()
	}
	a := newAPI(t, last.addr)
	const records = "GET /v1/topics/mine/records?stale=true"
	c.eventually("the end of reads", func() error {
		if status, body := a.as("reader").call(records, ""); status != http.StatusServiceUnavailable {
			return fmt.Errorf("status %d: %s", status, body)
		}
		return nil
	})
	root.send(wire.ReadRequest{})
	require.Contains(t, root.refused(wire.CodeOverloaded), "cannot check permissions")
	last.awaitLogged("this node refuses its users")

	for _, path := range []string{"/status", "/metrics", "/v1/cluster", "/v1/node/status"} {
		a.as("writer").want(http.StatusOK, "GET "+path, "")
		a.want(http.StatusUnauthorized, "GET "+path, "")
	}
	a.logIn("root").want(http.StatusOK, "GET /v1/cluster", "")
	a.as("reader").want(http.StatusServiceUnavailable, "GET /metrics", "")
	a.as("root").want(http.StatusServiceUnavailable, "GET /debug/pprof/", "")
	for user, restricted := range map[string]bool{"root": false, "reader": true} {
		status, err := connect(t, last.addr, c.as(user)).Status(ctx)
		require.NoError(t, err)
		require.Equal(t, restricted, status.Restricted, user)
	}
	rescuer := last.dial()
	require.NoError(t, wire.Authenticate(rescuer.c, api.KeyUser(testSecret), testSecret))
	require.Equal(t, "record of default", rescuer.value(0))

	c.startOthers(last)
	c.eventually("reads", func() error {
		if status, body := a.as("reader").call(records, ""); status != http.StatusOK {
			return errors.New(body)
		}
		return nil
	})
}
