package security_test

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
	"github.com/zue-log/zue/server/internal/servertest"
)

// certifiedAs returns the configuration of a client that shows a certificate, whichever CAs the server names.
func certifiedAs(c *servertest.SecureCluster, by servertest.CA, r pki.Request) *tls.Config {
	r.Expires = time.Now().Add(time.Hour)
	p, err := pki.Issue(by.Pair, r)
	require.NoError(c.T, err)
	pair, err := tls.X509KeyPair(p.Cert, p.Key)
	require.NoError(c.T, err)
	config := c.TLS.Clone()
	config.ServerName = "127.0.0.1"
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	return config
}

func named(name string, organization ...string) pki.Request {
	return pki.Request{Subject: pkix.Name{CommonName: name, Organization: organization}}
}

func TestAuthByCertificate(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, true)
	whoami := func(o client.Options) (string, error) {
		o.NoRetry = true
		own, err := client.Dial(ctx, []string{c.Led.Address}, o)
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
		require.NoError(t, c.Root.Grant(ctx, "User:"+g[0], api.ACL{Permission: api.PermissionRead, Pattern: g[1]}))
	}
	reader, shop := certifiedAs(c, c.UsersCA, named("reader", "Other")), certifiedAs(c, c.UsersCA,
		named("till", "Shop"))
	for want, o := range map[string]client.Options{
		"reader": {TLS: reader}, "CN=till,O=Shop": {TLS: shop}, "writer": {
			TLS: reader, User: "writer", Password: servertest.PasswordOf("writer"),
		},
	} {
		name, err := whoami(o)
		require.NoError(t, err)
		require.Equal(t, want, name)
	}
	topics, err := kadm.NewClient(servertest.KafkaClient(t, c.Led.Address, kgo.DialTLSConfig(shop))).ListTopics(ctx)
	require.NoError(t, err)
	require.Equal(t, []string{"default", "theirs"}, topics.Names())
	get := func(config *tls.Config) int {
		a, err := (&http.Client{
			Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true},
		}).Get("https://" + c.Led.Address + "/status")
		require.NoError(t, err)
		require.NoError(t, a.Body.Close())
		return a.StatusCode
	}
	require.Equal(t, http.StatusOK, get(reader))

	node := named("root")
	node.Node = true
	twoUsers, key := named("reader", "Shop"), named(servertest.WithKey(t, c.Led.Dir, nil).User)
	for _, r := range []pki.Request{node, named("stranger"), named("*"), named("CN=till,O=Shop"), twoUsers, key} {
		config := certifiedAs(c, c.UsersCA, r)
		_, err := whoami(client.Options{TLS: config})
		servertest.RequireCode(t, wire.CodeUnauthenticated, err)
		require.Equal(t, http.StatusUnauthorized, get(config))
	}
	_, err = whoami(client.Options{TLS: certifiedAs(c, c.UsersCA, named("stranger"))})
	require.ErrorContains(t, err, `the certificate of "CN=stranger" belongs to no user`)
	_, err = whoami(client.Options{TLS: certifiedAs(c, c.CA, named("root"))})
	require.Error(t, err, "the CA of the nodes vouches for no users")

	open := servertest.Connect(t, c.Led.Address, client.Options{TLS: reader})
	servertest.RequireCode(t, wire.CodeForbidden, open.SetPassword(ctx, "reader", "outlasts the certificate"))
	require.NoError(t, c.Root.DeleteUser(ctx, "reader"))
	_, err = open.Users(ctx)
	servertest.RequireCode(t, wire.CodeUnauthenticated, err)
}

// The CA of the users cannot make nodes.
func TestUserCAMakesNoNodes(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, true)
	p := servertest.PeerOn(t,
		tls.Client(servertest.Dial(t, c.Led.Address), certifiedAs(c, c.UsersCA, pki.Request{Node: true})))
	p.Send(servertest.PeerHelloTo(1))
	require.Contains(t, p.Refused(wire.CodeUnauthenticated), "URI:zue:node")
}

// A node cannot check a certificate before it has copied the users. Afterwards, it must not answer that authentication
// is missing.
func TestCertificateBeforeUsers(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, true)
	for _, n := range c.Nodes {
		n.Shutdown()
	}
	wiped, reader := c.Nodes[2], certifiedAs(c, c.UsersCA, named("reader"))
	require.NoError(t, os.RemoveAll(wiped.Dir))
	wiped.Start()
	early := servertest.PeerOn(t, tls.Client(servertest.Dial(t, wiped.Address), reader))
	early.Send(servertest.CallOf(api.ListUsers, api.NamePage{}))
	early.Refused(wire.CodeOverloaded)

	c.Nodes[0].Start()
	c.Nodes[1].Start()
	// After a refusal, the client tries other nodes, whose response would not show that the wiped node has the users.
	dialWiped := func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", wiped.Address)
	}
	_, err := servertest.Connect(t, wiped.Address, client.Options{TLS: reader, Dial: dialWiped}).Users(t.Context())
	require.NoError(t, err)
	early.Send(servertest.CallOf(api.ListUsers, api.NamePage{}))
	early.Refused(wire.CodeOverloaded)
	_, err = early.Conn.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF, "the client must connect again")
}
