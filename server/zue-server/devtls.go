package main

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/server"
)

// writeCertificates creates a throwaway certificate authority (CA) and one certificate for all nodes, and writes them
// to the cluster's directory. The CA's key is never written, so it can sign nothing else.
func (d *dev) writeCertificates() error {
	var errs []error
	write := func(name string, b []byte) string {
		path := filepath.Join(d.options.Dir, name)
		errs = append(errs, os.WriteFile(path, b, 0o600))
		return path
	}
	r := pki.Request{Hosts: []string{"localhost"}, Node: true, Expires: time.Now().AddDate(1, 0, 0)}
	for _, n := range d.cluster.Nodes {
		for _, address := range []string{n.Address, d.cluster.Routes[n.Address]} {
			host, _, _ := net.SplitHostPort(address) // JoinHostPort has made it
			r.Hosts = append(r.Hosts, host)
		}
	}
	ca, err := pki.NewCA(r.Expires)
	if err != nil {
		return err
	}
	node, err := pki.Issue(ca, r)
	if err != nil {
		return err
	}
	d.tls = server.TLSOptions{
		CertFile: write("node.pem", node.Cert),
		KeyFile:  write("node.key", node.Key),
		CAFile:   write("ca.pem", ca.Cert),
	}
	d.client.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
	d.client.TLS.RootCAs.AppendCertsFromPEM(ca.Cert)
	return errors.Join(errs...)
}
