//go:build packaging

package deploy

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/net/api"
)

// read returns a file of the operator.
func (o *operator) read(t *testing.T, name string) []byte {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(o.dir, name))
	require.NoError(t, err)
	return content
}

// keyAuth returns the options of a client that uses TLS, and authenticates with the operator's current secret.
func (o *operator) keyAuth(t *testing.T) client.Options {
	t.Helper()
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	require.True(t, config.RootCAs.AppendCertsFromPEM(o.read(t, "zue-tls/ca.pem")))
	secret := strings.TrimSpace(string(o.read(t, "zue.secret")))
	return client.Options{TLS: config, User: api.KeyUser(secret), Password: secret}
}

// security asks the server on a machine for its status.
func (h *host) security(t *testing.T, auth client.Options) api.SecurityStatus {
	t.Helper()
	auth.NoRetry = true
	c, err := client.Dial(t.Context(), []string{h.address + ":9000"}, auth)
	require.NoError(t, err)
	defer c.Close()
	st, err := c.Status(t.Context())
	require.NoError(t, err)
	return st.Security
}

// testSecure gives a running cluster TLS and a user. It ends the load, and returns one that authenticates.
func testSecure(t *testing.T, o *operator, plain *load) *load {
	o.run(t, "init", "--tls")
	o.edit(t, "#tls ", "tls ")
	require.Contains(t, o.fails(t, "up"), "only one side would use TLS")

	// Node 1 starts with a certificate of the operator's own, which expires soon.
	ca := pki.Pair{Cert: o.read(t, "zue-tls/ca.pem"), Key: o.read(t, "zue-tls/ca.key")}
	soon := time.Now().Add(time.Hour)
	own, err := pki.Issue(ca, pki.Request{Hosts: []string{o.hosts[0].address}, Node: true, Expires: soon})
	require.NoError(t, err)
	name := filepath.Join(o.dir, "zue-tls/node-1")
	require.NoError(t, os.WriteFile(name+".pem", own.Cert, 0o600))
	require.NoError(t, os.WriteFile(name+".key", own.Key, 0o600))

	o.edit(t, "\n#all", "\nall --tls=optional #")
	plain.pause()
	o.run(t, "up")
	plain.stop(t)
	require.Empty(t, plain.errors())

	auth := o.keyAuth(t)
	c, err := client.Dial(t.Context(), o.addresses()[:3], auth)
	require.NoError(t, err)
	auth.User, auth.Password = "root", "the password of root"
	require.NoError(t, c.AddUser(t.Context(), auth.User, auth.Password))
	require.NoError(t, c.Close())
	l := startLoad(t, auth, o.addresses()...)
	o.edit(t, "\nall --tls=optional #", "\n#all")
	o.run(t, "up")
	t.Logf("FIGURE: TLS was turned on; the longest append took %v", max(plain.pause(), l.pause()))
	require.Equal(t, soon.Unix(), o.hosts[0].security(t, auth).CertificateExpires.Unix())

	require.NoError(t, os.Remove(name+".pem"))
	require.Regexp(t, `change /etc/zue/node.pem\n[^\n]* node 2 `, o.run(t, "plan"), "the plan shows no key")
	out := o.run(t, "up")
	require.Equal(t, 1, strings.Count(out, "reloads"))
	require.NotContains(t, out, "restarts")
	require.Greater(t, o.hosts[0].security(t, auth).CertificateExpires.Unix(), soon.Unix())
	return l
}

// testChangeSecret interrupts a change of the secret, and repeats it.
func testChangeSecret(t *testing.T, o *operator, l *load) {
	old := o.keyAuth(t)
	o.disturb(t, "reloading", func(_ int, deploy *os.Process) { require.NoError(t, deploy.Kill()) }, "change-secret")
	out := o.run(t, "change-secret")
	t.Logf("FIGURE: the secret was changed; the longest append took %v", l.pause())
	require.Empty(t, l.errors())
	auth := o.keyAuth(t)
	require.NotEqual(t, old.Password, auth.Password)
	require.NotContains(t, out, "restarts")
	require.NotContains(t, out, auth.Password)
	for _, h := range o.hosts[:3] {
		security := h.security(t, auth)
		require.Equal(t, []string{auth.User}, security.Secrets)
		require.Equal(t, "required", security.TLS)
		for _, name := range []string{"secret", "node.pem"} {
			info, err := os.Stat(filepath.Join(h.root, "etc/zue", name))
			require.NoError(t, err)
			require.EqualValues(t, 0o640, info.Mode())
		}
	}
}

// testNewWithTLS starts another cluster, with TLS from the start, on the machine of a removed node.
func testNewWithTLS(t *testing.T, home string, h *host) {
	require.NoFileExists(t, filepath.Join(h.root, "etc/zue/node.pem"))
	o := &operator{dir: t.TempDir(), home: home}
	o.run(t, "init", "--tls", h.address)
	o.run(t, "up")
	require.Equal(t, "required", h.security(t, o.keyAuth(t)).TLS)

	// A node that has just copied the users requires authentication before it writes the file login-required.
	c, err := client.Dial(t.Context(), []string{h.address + ":9000"}, o.keyAuth(t))
	require.NoError(t, err)
	defer c.Close()
	require.NoError(t, c.AddUser(t.Context(), "root", "the password of root"))
	require.NoError(t, os.Remove(filepath.Join(h.root, "var/lib/zue/data/login-required")))
	o.run(t, "status")
}
