package cluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/net/api"
)

// The TLS modes of a node. With tlsOptional, it accepts both TLS and plaintext connections.
const (
	tlsOff      = ""
	tlsOptional = "optional"
	tlsRequired = "required"
)

// minSecret is the minimum length of a cluster secret that can be rotated without a restart. A server does not list
// shorter secrets in its status, so there is no way to tell whether it has loaded them.
const minSecret = 32

// credentials holds a node's cluster secrets and TLS configuration, which determine the nodes it can connect to.
type credentials struct {
	tls              string // tlsOff, tlsOptional or tlsRequired
	secret, ca, cert []byte // the contents of secretPath, caPath and certPath
}

// files returns the files in which a machine stores the credentials.
func (cr credentials) files() []file {
	files := []file{{secretPath, cr.secret, 0o640}}
	if cr.tls != tlsOff {
		files = append(files, file{caPath, cr.ca, 0o644}, file{certPath, cr.cert, 0o640})
	}
	return files
}

// secrets parses a cluster secret file, which has one secret per line. A node authenticates itself with the first
// secret, and accepts any of them from its peers.
func secrets(file []byte) []string {
	all, _ := usertext.Secrets(file)
	return all
}

// hasShortSecret reports whether any of the cluster secrets has fewer than minSecret bytes.
func (cr credentials) hasShortSecret() bool {
	return slices.ContainsFunc(secrets(cr.secret), func(s string) bool { return len(s) < minSecret })
}

// conflict explains why two nodes with the credentials a and b cannot connect to each other, and how to fix that. It
// returns "" if they can. An expired certificate does not count as a conflict, so that it can be renewed.
func conflict(a, b credentials) string { return cmp.Or(a.refuses(b), b.refuses(a)) }

// refuses explains why a node with the credentials cr would reject a connection from a node with the credentials peer.
// It returns "" if the node would accept the connection.
func (cr credentials) refuses(peer credentials) string {
	// A node authenticates itself with the first secret in its file, and accepts any secret in that file from others.
	switch peerSecrets := secrets(peer.secret); {
	case len(peerSecrets) == 0 || !slices.Contains(secrets(cr.secret), peerSecrets[0]):
		return "it has another secret: use the cluster's secret, and change it with \"zue-deploy change-secret\""
	case cr.tls == tlsRequired && peer.tls == tlsOff:
		return "only one side would use TLS: " +
			"first run \"zue-deploy up\" with the line \"tls\", and --tls=optional for all nodes"
	case cr.tls != tlsOff && peer.tls != tlsOff &&
		errors.As(verify(peer.cert, cr.ca, "", time.Now()), new(x509.UnknownAuthorityError)):
		return "it uses a different CA: add the new CA to ca.pem, replace the certificates or ca.key, " +
			"and remove the old CA, with \"zue-deploy up\" after each step"
	}
	return ""
}

// readCredentials reads the TLS mode, the secrets and the certificates from the node's machine into n.installed.
func (n *node) readCredentials() (err error) {
	switch {
	case bytes.Contains(n.settings, []byte("\nZUE_TLS=optional\n")):
		n.installed.tls = tlsOptional
	case bytes.Contains(n.settings, []byte("\nZUE_TLS_CERT=")):
		n.installed.tls = tlsRequired
	}
	contents := map[string]*[]byte{secretPath: &n.installed.secret, caPath: &n.installed.ca, certPath: &n.installed.cert}
	for name, content := range contents {
		if *content, err = n.machine.ReadFile(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// deployed reports whether the node's server is running with a configuration that zue-deploy has written.
func deployed(n *node) bool { return running(n) && n.settings != nil }

// canConnect reports whether a node's secret and certificate let it connect to a majority of the running nodes. They
// may be outdated if its machine was down while they were rotated.
func (c *Cluster) canConnect(n *node) bool {
	peers := c.choose(func(other *node) bool { return deployed(other) && conflict(n.installed, other.installed) == "" })
	return len(peers) > len(c.choose(deployed))/2
}

// planCredentials determines the secret and certificates that each reachable node should have, and stores them in
// node.desired. It fails if a node could not connect to the running cluster with them, because such a change cannot be
// rolled out one node at a time.
func (c *Cluster) planCredentials() (err error) {
	var common credentials
	if common.secret, err = c.secret(); err != nil {
		return err
	}
	if c.inv.TLS != "" {
		if common.ca, err = usertext.ReadFile(filepath.Join(c.inv.TLS, caName)); err != nil {
			return fmt.Errorf("read the CA certificate: %w; \"zue-deploy init --tls\" creates one", err)
		} else if bytes.Contains(common.ca, []byte("PRIVATE KEY")) {
			return fmt.Errorf("%s has a private key, which must not be copied to the machines: move it to %s",
				caName, caKeyName)
		}
	}
	members := c.choose(func(n *node) bool { return deployed(n) && c.canConnect(n) })
	for _, n := range c.choose(reachable) {
		n.desired = common
		if c.inv.TLS != "" {
			n.desired.tls = cmp.Or(n.Flags["tls"], tlsRequired)
			if n.desired.cert, err = n.certificate(c.inv.TLS, common.ca); err != nil {
				return fmt.Errorf("%v: %w", n, err)
			}
		}
		for _, other := range members {
			if reason := conflict(n.desired, other.installed); reason != "" && other != n {
				return fmt.Errorf("%v could not connect to the running %v, because %s. "+
					"Or stop the cluster first, with \"zue-deploy down\"", n, other, reason)
			}
		}
	}
	for _, n := range c.choose(reachable) {
		if n.installed.tls == tlsRequired && n.desired.tls == tlsOff && n.Flags["tls"] == "" {
			return fmt.Errorf("%v requires TLS, and would not start without it: "+
				"add the line \"tls\" again, or turn TLS off with \"all --tls=off\"", n)
		}
	}
	return nil
}

// reloadCredentials gives running servers their new secrets and certificates, and waits until they use them. It leaves
// changes that need a restart to [Cluster.roll].
func (c *Cluster) reloadCredentials(ctx context.Context) error {
	var changed []*node
	for _, n := range c.choose(deployed) {
		// A running server cannot change its TLS mode. So it keeps the mode, and its certificates if TLS is to be
		// turned off.
		next := n.desired
		next.tls = n.installed.tls
		if n.desired.tls == tlsOff {
			next.ca, next.cert = n.installed.ca, n.installed.cert
		}
		// Skip the node if its old and new credentials could not connect to each other. Also skip a short new secret:
		// the server omits those from its status, so the reload could not be confirmed.
		if conflict(n.installed, next) != "" || next.hasShortSecret() && !bytes.Equal(next.secret, n.installed.secret) {
			continue
		}
		files, err := n.changedFiles(next.files())
		if err != nil {
			return err
		}
		if len(files) > 0 {
			if err := c.replaceFiles(ctx, n, files); err != nil {
				return err
			}
			n.installed, changed = next, append(changed, n)
		}
	}
	return c.waitLoaded(ctx, changed)
}

// replaceFiles replaces each of the files atomically on the node's machine, without stopping the server.
func (c *Cluster) replaceFiles(ctx context.Context, n *node, files []file) error {
	gid, err := n.runForNumber(ctx, "id -g zue")
	if err != nil {
		return err
	}
	for _, f := range files {
		if err := n.machine.Stage(f.path, bytes.NewReader(f.content), f.mode, int(gid)); err != nil {
			return err
		}
		if err := n.machine.Commit(f.path); err != nil {
			return err
		}
		c.event(n, "reloading", "reloads %s", path.Base(f.path))
	}
	return nil
}

// waitLoaded waits until the nodes' servers have reloaded the secrets and certificates that are on their machines.
func (c *Cluster) waitLoaded(ctx context.Context, nodes []*node) error {
	for _, n := range nodes {
		err := c.wait(ctx, "the new files are not in use", func() (string, error) {
			v, err := c.fetchStatusFrom(ctx, n)
			if err != nil {
				return err.Error(), nil // the old certificate may have expired
			}
			return v.pendingReload(n), nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// pendingReload compares the status of n's server with the secrets and the certificate on its machine. It describes
// what the server has not loaded yet, or returns "" if the server is up to date.
func (v *view) pendingReload(n *node) string {
	// The status identifies each secret by a name that is derived from it.
	var names []string
	for _, secret := range secrets(n.installed.secret) {
		names = append(names, api.KeyUser(secret))
	}
	olderNames := names // an older server takes a byte order mark for a part of the first secret
	if _, marked := usertext.Secrets(n.installed.secret); marked != "" {
		olderNames = append([]string{api.KeyUser(marked)}, names[1:]...)
	}
	for _, one := range v.Nodes {
		switch st := one.Status; {
		case st == nil || len(v.Nodes) > 1 && one.ID != uint16(n.ID):
			// No response, or the status of another node.
		case !n.installed.hasShortSecret() && !slices.Equal(st.Security.Secrets, names) &&
			!slices.Equal(st.Security.Secrets, olderNames):
			return fmt.Sprintf("%v has not loaded its secrets", n)
		case n.installed.tls != tlsOff && !st.Security.CertificateExpires.Equal(expiry(n.installed.cert)):
			return fmt.Sprintf("%v has not loaded its certificate", n)
		default:
			return ""
		}
	}
	return fmt.Sprintf("%v does not respond", n)
}

// ChangeSecret rotates the cluster secret, in the local file and on all machines, without a restart. All servers must
// be running. In three steps, the nodes accept the new secret, then use it, and then refuse the old one. The local file
// is never more than one step ahead of the machines, so all operations still work after an interruption.
func (c *Cluster) ChangeSecret(ctx context.Context) error {
	if err := c.lock(ctx); err != nil {
		return err
	}
	if err := c.unreachable(); err != nil {
		return fmt.Errorf("a change of the secret needs all machines: %w", err)
	}
	if err := c.planCredentials(); err != nil {
		return err
	}
	for _, n := range c.nodes {
		if !deployed(n) || conflict(n.installed, n.desired) != "" {
			return fmt.Errorf("%v does not run as the inventory says: run \"zue-deploy up\" first", n)
		} else if n.desired.hasShortSecret() {
			return fmt.Errorf("%s has fewer than %d characters: "+
				"change it between \"zue-deploy down\" and \"zue-deploy up\"", c.inv.Secret, minSecret)
		}
	}
	// Complete the last step of an interrupted change.
	if err := c.reloadCredentials(ctx); err != nil {
		return err
	}
	if err := c.waitLoaded(ctx, c.nodes); err != nil {
		return err
	}
	// The file has one secret per line. A node authenticates itself with the first one, and accepts all of them.
	old, next := strings.Join(secrets(c.nodes[0].desired.secret), "\n")+"\n", NewSecret()
	if _, marked := usertext.Secrets(c.nodes[0].desired.secret); marked != "" && utf8.ValidString(marked) {
		old = marked + "\n" + old // below format level 4, the nodes present the secret with its byte order mark
	}
	for _, step := range []struct{ secret, result string }{
		{old + next, "accept the new secret"}, {next + old, "use the new secret"}, {next, "refuse the old secret"},
	} {
		if err := replaceLocal(c.inv.Secret, step.secret); err != nil {
			return fmt.Errorf("write the cluster's secret: %w", err)
		}
		for _, n := range c.nodes {
			n.desired.secret = []byte(step.secret)
		}
		if err := c.reloadCredentials(ctx); err != nil {
			return err
		}
		c.event(nil, "secret", "all nodes %s", step.result)
	}
	return c.waitReady(ctx, c.nodes)
}

// replaceLocal atomically replaces a local file with one that only its owner can read.
func replaceLocal(name, content string) error {
	name, err := filepath.EvalSymlinks(name)
	if err != nil {
		return err
	}
	f, err := os.CreateTemp(filepath.Dir(name), filepath.Base(name)+".*")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())
	_, err = f.WriteString(content)
	if err = errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), name)
}
