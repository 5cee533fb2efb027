package main

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"
	"path/filepath"
	"time"

	"github.com/zue-log/zue/internal/authority"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
)

// protect writes a new secret, so that the cluster can have users. With --tls, it also writes a new certificate, and that
// of its authority. The authority's key is never written, so it can sign nothing else.
func (d *dev) protect() error {
	var errs []error
	write := func(name string, b []byte) string {
		path := filepath.Join(d.dir, name)
		errs = append(errs, os.WriteFile(path, b, 0o600))
		return path
	}
	secret := rand.Text() + rand.Text()
	d.secretFile, d.client.User, d.client.Password = write("secret", []byte(secret+"\n")), wire.KeyUser(secret), secret
	if !d.useTLS {
		return errs[0]
	}
	r := authority.Request{Hosts: []string{"localhost"}, Node: true, Expires: time.Now().AddDate(1, 0, 0)}
	for _, n := range d.conf.Nodes {
		r.Hosts = append(r.Hosts, n.Host)
	}
	ca, err := authority.New(r.Expires)
	if err != nil {
		return err
	}
	node, err := authority.Issue(ca, r)
	if err != nil {
		return err
	}
	d.tls = server.TLSOptions{CertFile: write("node.pem", node.Cert), KeyFile: write("node.key", node.Key), CAFile: write("ca.pem", ca.Cert)}
	d.client.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
	d.client.TLS.RootCAs.AppendCertsFromPEM(ca.Cert)
	return errors.Join(errs...)
}
