package servertest

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/server"
)

// CA issues certificates for 127.0.0.1.
type CA struct {
	t testing.TB
	pki.Pair
}

// NewCA returns a certificate authority that is valid for a year.
func NewCA(t testing.TB) CA {
	p, err := pki.NewCA(time.Now().AddDate(1, 0, 0))
	require.NoError(t, err)
	return CA{t, p}
}

// Issue returns a certificate that expires after valid, and that identifies a node if node is set.
func (a CA) Issue(node bool, valid time.Duration) pki.Pair {
	p, err := pki.Issue(a.Pair, pki.Request{Hosts: []string{"127.0.0.1"}, Node: node, Expires: time.Now().Add(valid)})
	require.NoError(a.t, err)
	return p
}

// Files writes a certificate, its key and the CA's certificate to dir, and returns the options for using them.
func (a CA) Files(dir string, p pki.Pair) server.TLSOptions {
	write := func(name string, b []byte) string { return WriteFile(a.t, filepath.Join(dir, name), string(b)) }
	return server.TLSOptions{CertFile: write("cert", p.Cert), KeyFile: write("key", p.Key), CAFile: write("ca", a.Cert)}
}

// Trust returns the configuration of a client that trusts only this CA.
func (a CA) Trust() *tls.Config {
	c := &tls.Config{RootCAs: x509.NewCertPool()}
	c.RootCAs.AppendCertsFromPEM(a.Cert)
	return c
}

// WriteFile replaces a file atomically, and returns its path.
func WriteFile(t testing.TB, path, text string) string {
	t.Helper()
	require.NoError(t, errors.Join(os.WriteFile(path+".new", []byte(text), 0o600), os.Rename(path+".new", path)))
	return path
}
