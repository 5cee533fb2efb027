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

	"github.com/zue-log/zue/net/api"
)

// Modes of TLS.
const (
	tlsOff      = ""
	tlsOptional = "optional"
	tlsRequired = "required"
)

// minSecret is the length from which on a server lists a secret in its status.
const minSecret = 32

// credentials decide which nodes can connect to each other.
type credentials struct {
	tls              string // the mode
	secret, ca, cert []byte // the contents of secretPath, caPath and certPath
}

func (cr credentials) files() []file {
	files := []file{{secretPath, cr.secret, 0o640}}
	if cr.tls != tlsOff {
		files = append(files, file{caPath, cr.ca, 0o644}, file{certPath, cr.cert, 0o640})
	}
	return files
}

// secrets returns the secrets in a file. A node proves the first, and accepts all.
func secrets(file []byte) (all []string) {
	for line := range strings.Lines(string(file)) {
		if line = strings.TrimSpace(line); line != "" {
			all = append(all, line)
		}
	}
	return all
}

func (cr credentials) hasShortSecret() bool {
	return slices.ContainsFunc(secrets(cr.secret), func(s string) bool { return len(s) < minSecret })
}

// conflict says why nodes with these credentials cannot connect, and what to do; "" if they can. An expired certificate is
// no conflict, so that it can be renewed.
func conflict(a, b credentials) string { return cmp.Or(a.refuses(b), b.refuses(a)) }

func (cr credentials) refuses(other credentials) string {
	switch proved := secrets(other.secret); {
	case len(proved) == 0 || !slices.Contains(secrets(cr.secret), proved[0]):
		return "it has another secret: use the cluster's secret, and change it with \"zue-deploy change-secret\""
	case cr.tls == tlsRequired && other.tls == tlsOff:
		return "only one side would use TLS: first run \"zue-deploy up\" with the line \"tls\", and --tls=optional for all nodes"
	case cr.tls != tlsOff && other.tls != tlsOff && errors.As(verify(other.cert, cr.ca, "", time.Now()), new(x509.UnknownAuthorityError)):
		return "it has another authority: add the new one to ca.pem, replace the certificates or ca.key, and remove the old one, with \"zue-deploy up\" after each step"
	}
	return ""
}

// readCredentials sets n.has.
func (n *node) readCredentials() (err error) {
	switch {
	case bytes.Contains(n.settings, []byte("\nZUE_TLS=optional\n")):
		n.has.tls = tlsOptional
	case bytes.Contains(n.settings, []byte("\nZUE_TLS_CERT=")):
		n.has.tls = tlsRequired
	}
	for name, content := range map[string]*[]byte{secretPath: &n.has.secret, caPath: &n.has.ca, certPath: &n.has.cert} {
		if *content, err = n.machine.ReadFile(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// deployed reports whether a server runs with the settings of zue-deploy.
func deployed(n *node) bool { return running(n) && n.settings != nil }

// connected reports whether a node's credentials let it connect to most running nodes. They may not if its machine was
// down during a change.
func (c *Cluster) connected(n *node) bool {
	peers := c.choose(func(other *node) bool { return deployed(other) && conflict(n.has, other.has) == "" })
	return len(peers) > len(c.choose(deployed))/2
}

// planCredentials sets node.wants for all reachable nodes. It fails if nodes with these credentials could not connect to
// the running cluster, because such a change is not possible one node after the other.
func (c *Cluster) planCredentials() (err error) {
	var common credentials
	if common.secret, err = c.secret(); err != nil {
		return err
	}
	if c.inv.TLS != "" {
		if common.ca, err = os.ReadFile(filepath.Join(c.inv.TLS, caName)); err != nil {
			return fmt.Errorf("read the authority: %w; \"zue-deploy init --tls\" creates one", err)
		} else if bytes.Contains(common.ca, []byte("PRIVATE KEY")) {
			return fmt.Errorf("%s has a private key, which must not get to the machines: move it to %s", caName, caKeyName)
		}
	}
	members := c.choose(func(n *node) bool { return deployed(n) && c.connected(n) })
	for _, n := range c.choose(reachable) {
		n.wants = common
		if c.inv.TLS != "" {
			n.wants.tls = cmp.Or(n.Flags["tls"], tlsRequired)
			if n.wants.cert, err = n.certificate(c.inv.TLS, common.ca); err != nil {
				return fmt.Errorf("%v: %w", n, err)
			}
		}
		for _, other := range members {
			if reason := conflict(n.wants, other.has); reason != "" && other != n {
				return fmt.Errorf("%v could not connect to the running %v, because %s. Or stop the cluster first, with \"zue-deploy down\"", n, other, reason)
			}
		}
	}
	return nil
}

// reloadCredentials gives running servers their new secrets and certificates, and waits until they use them. It leaves
// changes that need a restart to [Cluster.roll].
func (c *Cluster) reloadCredentials(ctx context.Context) error {
	var changed []*node
	for _, n := range c.choose(deployed) {
		next := n.wants
		next.tls = n.has.tls
		if n.wants.tls == tlsOff {
			next.ca, next.cert = n.has.ca, n.has.cert
		}
		if conflict(n.has, next) != "" || next.hasShortSecret() && !bytes.Equal(next.secret, n.has.secret) {
			continue
		}
		files, err := n.different(next.files())
		if err != nil {
			return err
		}
		if len(files) > 0 {
			if err := c.replaceFiles(ctx, n, files); err != nil {
				return err
			}
			n.has, changed = next, append(changed, n)
		}
	}
	return c.waitLoaded(ctx, changed)
}

// replaceFiles replaces files while the server runs.
func (c *Cluster) replaceFiles(ctx context.Context, n *node, files []file) error {
	gid, err := n.number(ctx, "id -g zue")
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

// waitLoaded waits until these servers use the secrets and the certificates on their machines.
func (c *Cluster) waitLoaded(ctx context.Context, nodes []*node) error {
	for _, n := range nodes {
		err := c.wait(ctx, "the new files are not in use", func() (string, error) {
			v, err := c.lookFrom(ctx, n)
			if err != nil {
				return err.Error(), nil // the old certificate may have expired
			}
			return v.unloaded(n), nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// unloaded says which of its credentials a server does not use yet; "" if it uses all.
func (v *view) unloaded(n *node) string {
	var names []string
	for _, secret := range secrets(n.has.secret) {
		names = append(names, api.KeyUser(secret))
	}
	for _, one := range v.Nodes {
		switch st := one.Status; {
		case st == nil || len(v.Nodes) > 1 && one.ID != uint16(n.ID):
		case st.Security.TLS == "":
			return fmt.Sprintf("%v cannot reload files: upgrade it", n)
		case !n.has.hasShortSecret() && !slices.Equal(st.Security.Secrets, names):
			return fmt.Sprintf("%v has not loaded its secrets", n)
		case n.has.tls != tlsOff && st.Security.CertificateExpires != expiry(n.has.cert).Unix():
			return fmt.Sprintf("%v has not loaded its certificate", n)
		default:
			return ""
		}
	}
	return fmt.Sprintf("%v does not answer", n)
}

// ChangeSecret replaces the secret in Inventory.Secret and on all machines with a new one, without a restart. All servers
// must run. The file is never more than one step ahead of the machines, so all operations work after an interruption.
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
		if !deployed(n) || conflict(n.has, n.wants) != "" {
			return fmt.Errorf("%v does not run as the inventory says: run \"zue-deploy up\" first", n)
		} else if n.wants.hasShortSecret() {
			return fmt.Errorf("%s has fewer than %d characters: change it between \"zue-deploy down\" and \"zue-deploy up\"", c.inv.Secret, minSecret)
		}
	}
	// Complete the last step of an interrupted change.
	if err := c.reloadCredentials(ctx); err != nil {
		return err
	}
	if err := c.waitLoaded(ctx, c.nodes); err != nil {
		return err
	}
	old, next := strings.Join(secrets(c.nodes[0].wants.secret), "\n")+"\n", NewSecret()
	for _, step := range []struct{ secret, result string }{
		{old + next, "accept the new secret"}, {next + old, "use the new secret"}, {next, "refuse the old secret"},
	} {
		if err := replaceLocal(c.inv.Secret, step.secret); err != nil {
			return fmt.Errorf("write the cluster's secret: %w", err)
		}
		for _, n := range c.nodes {
			n.wants.secret = []byte(step.secret)
		}
		if err := c.reloadCredentials(ctx); err != nil {
			return err
		}
		c.event(nil, "secret", "all nodes %s", step.result)
	}
	return c.waitReady(ctx, c.nodes)
}

// replaceLocal replaces a private file of this computer atomically.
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
