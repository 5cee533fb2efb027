package server

import (
	"context"
	"crypto/tls"
	"crypto/x509/pkix"
	"io"
	"net"
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// certified returns the configuration of a client that shows a certificate, whichever CAs the server names.
func (c *secureCluster) certified(by testCA, r pki.Request) *tls.Config {
	r.Expires = time.Now().Add(time.Hour)
	p, err := pki.Issue(by.Pair, r)
	require.NoError(c.t, err)
	pair, err := tls.X509KeyPair(p.Cert, p.Key)
	require.NoError(c.t, err)
	config := c.tls.Clone()
	config.ServerName = "127.0.0.1"
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	return config
}

func named(name string, organization ...string) pki.Request {
	return pki.Request{Subject: pkix.Name{CommonName: name, Organization: organization}}
}

func TestAuthByCertificate(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 1, true)
	whoami := func(o client.Options) (string, error) {
		o.NoRetry = true
		own, err := client.Dial(ctx, []string{c.led.addr}, o)
		if err != nil {
			return "", err
		}
		defer own.Close()
		users, err := own.Users(ctx)
		if err != nil {
			return "", err
		}
		return users[0].Name, nil
	}
	for _, g := range [][2]string{
		{"CN=till,O=Shop", "theirs"}, {"CN=reader,O=Shop", "theirs"}, {api.Everyone, "default"},
	} {
		require.NoError(t, c.root.Grant(ctx, "User:"+g[0], api.ACL{Permission: api.PermissionRead, Pattern: g[1]}))
	}
	reader, shop := c.certified(c.usersCA, named("reader", "Other")), c.certified(c.usersCA, named("till", "Shop"))
	for want, o := range map[string]client.Options{
		"reader": {TLS: reader}, "CN=till,O=Shop": {TLS: shop}, "writer": {
			TLS: reader, User: "writer", Password: passwordOf("writer"),
		},
	} {
		name, err := whoami(o)
		require.NoError(t, err)
		require.Equal(t, want, name)
	}
	topics, err := kadm.NewClient(kafkaClient(t, c.led.addr, kgo.DialTLSConfig(shop))).ListTopics(ctx)
	require.NoError(t, err)
	require.Equal(t, []string{"default", "theirs"}, topics.Names())
	get := func(config *tls.Config) int {
		a, err := (&http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}).Get("https://" + c.led.addr + "/status")
		require.NoError(t, err)
		require.NoError(t, a.Body.Close())
		return a.StatusCode
	}
	require.Equal(t, http.StatusOK, get(reader))

	node := named("root")
	node.Node = true
	twoUsers, key := named("reader", "Shop"), named(withKey(t, c.led.dir, nil).User)
	for _, r := range []pki.Request{node, named("stranger"), named("*"), named("CN=till,O=Shop"), twoUsers, key} {
		config := c.certified(c.usersCA, r)
		_, err := whoami(client.Options{TLS: config})
		requireCode(t, wire.CodeUnauthenticated, err)
		require.Equal(t, http.StatusUnauthorized, get(config))
	}
	_, err = whoami(client.Options{TLS: c.certified(c.usersCA, named("stranger"))})
	require.ErrorContains(t, err, `the certificate of "CN=stranger" belongs to no user`)
	_, err = whoami(client.Options{TLS: c.certified(c.ca, named("root"))})
	require.Error(t, err, "the CA of the nodes vouches for no users")

	open := connect(t, c.led.addr, client.Options{TLS: reader})
	requireCode(t, wire.CodeForbidden, open.SetPassword(ctx, "reader", "outlasts the certificate"))
	require.NoError(t, c.root.DeleteUser(ctx, "reader"))
	_, err = open.Users(ctx)
	requireCode(t, wire.CodeUnauthenticated, err)
}

// The CA of the users cannot make nodes.
func TestUserCAMakesNoNodes(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, true)
	p := peerOn(t, tls.Client(dial(t, c.led.addr), c.certified(c.usersCA, pki.Request{Node: true})))
	p.send(peerHelloTo(1))
	require.Contains(t, p.refused(wire.CodeUnauthenticated), "URI:zue:node")
}

// A node cannot check a certificate before it has copied the users. Afterwards, it must not answer that authentication
// is missing.
func TestCertificateBeforeUsers(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, true)
	for _, n := range c.nodes {
		n.stop()
	}
	wiped, reader := c.nodes[2], c.certified(c.usersCA, named("reader"))
	require.NoError(t, os.RemoveAll(wiped.dir))
	wiped.start()
	early := peerOn(t, tls.Client(dial(t, wiped.addr), reader))
	early.send(callOf(api.ListUsers, api.NamePage{}))
	early.refused(wire.CodeOverloaded)

	c.nodes[0].start()
	c.nodes[1].start()
	// After a refusal, the client tries other nodes, whose response would not show that the wiped node has the users.
	dialWiped := func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", wiped.addr)
	}
	_, err := connect(t, wiped.addr, client.Options{TLS: reader, Dial: dialWiped}).Users(t.Context())
	require.NoError(t, err)
	early.send(callOf(api.ListUsers, api.NamePage{}))
	early.refused(wire.CodeOverloaded)
	_, err = early.c.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF, "the client must connect again")
}
