package main

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/pki"
)

// caCertificate is the certificate of a cluster's CA, as PEM. It is nil if the cluster does not use TLS.
type caCertificate []byte

// config returns the configuration of a client, or nil without TLS.
func (ca caCertificate) config() *tls.Config {
	if ca == nil {
		return nil
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	return &tls.Config{RootCAs: roots}
}

// secure returns a connection to host that uses TLS if the cluster does.
func (ca caCertificate) secure(conn net.Conn, host string) net.Conn {
	config := ca.config()
	if config == nil {
		return conn
	}
	config.ServerName = host
	return tls.Client(conn, config)
}

// issueCertificate creates a CA, and one key and certificate that all nodes share.
func (cl *cluster) issueCertificate(addresses []string) error {
	request := pki.Request{Node: true, Expires: time.Now().AddDate(1, 0, 0)}
	for _, address := range addresses {
		host, _, _ := net.SplitHostPort(address)
		request.Hosts = append(request.Hosts, host)
	}
	ca, err := pki.NewCA(request.Expires)
	if err != nil {
		return err
	}
	pair, err := pki.Issue(ca, request)
	if err != nil {
		return err
	}
	cl.ca = ca.Cert
	return errors.Join(os.WriteFile(cl.caFile(), ca.Cert, 0o600),
		os.WriteFile(cl.keyFile(), slices.Concat(pair.Key, pair.Cert), 0o600))
}

func (cl *cluster) caFile() string { return filepath.Join(cl.dir, "ca.pem") }

// keyFile returns the path of the file with the nodes' key and certificate.
func (cl *cluster) keyFile() string { return filepath.Join(cl.dir, "node.pem") }
