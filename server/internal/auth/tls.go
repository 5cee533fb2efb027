package auth

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"

	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/net/transport"
)

// nodeProtocol is the application protocol (ALPN) that nodes offer to each other. It makes the server require a
// certificate from the nodes' CA. Other clients are asked for a certificate only if ClientCAFile is set, because a
// browser would prompt its user to choose one.
const nodeProtocol = "zue-node"

// TLSOptions configure TLS. The zero value turns it off. The files are PEM, and the server reloads them when they
// change.
type TLSOptions struct {
	// CertFile has the server's certificate, followed by intermediate ones, and KeyFile its private key.
	CertFile, KeyFile string
	// CAFile has the CAs that sign the certificates of nodes. A single server needs none. With it, the server's own
	// certificate must be that of a node, too: it must have the alternative name URI:zue:node.
	CAFile string
	// ClientCAFile has the CAs that sign the certificates with which users authenticate. Without it, they cannot.
	ClientCAFile string
	// Optional also allows connections without TLS, from clients and between nodes.
	Optional bool
	// Off says that the server is meant to run without TLS. Otherwise, one that required TLS at its last start does not
	// start without a certificate.
	Off bool
}

// certificates holds the parsed TLS files. It is replaced as a whole when one of them changes.
type certificates struct {
	files      pemFiles
	own        tls.Certificate
	trustedCAs *x509.CertPool
	accepting  *tls.Config          // for incoming connections
	watched    []watchedCertificate // the server warns before these expire
}

// pemFiles holds the contents of the TLS files. A field is empty if its file is not configured.
type pemFiles struct{ cert, key, nodeCAs, clientCAs string }

// readPEMFiles reads the configured TLS files, and returns the first error.
func readPEMFiles(o *TLSOptions) (files pemFiles, err error) {
	read := func(path string) string {
		var contents []byte
		if err == nil && path != "" {
			contents, err = usertext.ReadFile(path)
		}
		return string(contents)
	}
	files.cert, files.key = read(o.CertFile), read(o.KeyFile)
	files.nodeCAs, files.clientCAs = read(o.CAFile), read(o.ClientCAFile)
	return files, err
}

// loadCertificates reads and validates the TLS files, and starts using them if they have changed.
func (k *Keyring) loadCertificates() (err error) {
	o := &k.files
	if *o == (TLSOptions{Off: o.Off}) {
		return nil
	}
	c := &certificates{trustedCAs: x509.NewCertPool()}
	if c.files, err = readPEMFiles(o); err != nil {
		return fmt.Errorf("read a file for TLS: %w", err)
	}
	if old := k.tls.Load(); old != nil && old.files == c.files {
		return nil
	}
	if c.own, err = tls.X509KeyPair([]byte(c.files.cert), []byte(c.files.key)); err != nil {
		return fmt.Errorf("certificate %q with key %q: %w", o.CertFile, o.KeyFile, err)
	}
	if o.CAFile != "" {
		if !c.trustedCAs.AppendCertsFromPEM([]byte(c.files.nodeCAs)) {
			return fmt.Errorf("%s has no certificate in PEM format", o.CAFile)
		}
		if err := c.checkOwn(); err != nil {
			return fmt.Errorf("nodes that trust %s would refuse the certificate %s: %w", o.CAFile, o.CertFile, err)
		}
	}
	c.accepting = &tls.Config{
		Certificates:                []tls.Certificate{c.own},
		SessionTicketsDisabled:      true, // a resumed session would skip the check of a certificate
		DynamicRecordSizingDisabled: true,
	}
	if o.ClientCAFile != "" {
		c.accepting.ClientAuth, c.accepting.ClientCAs = tls.VerifyClientCertIfGiven, x509.NewCertPool()
		if !c.accepting.ClientCAs.AppendCertsFromPEM([]byte(c.files.clientCAs)) {
			return fmt.Errorf("%s has no certificate in PEM format", o.ClientCAFile)
		}
	}
	c.accepting.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if slices.Contains(hello.SupportedProtos, nodeProtocol) {
			return c.betweenNodes(""), nil
		}
		return nil, nil
	}
	c.watchExpiry(o.CertFile, c.files.cert)
	c.watchExpiry(o.CAFile, c.files.nodeCAs)
	if o.ClientCAFile != o.CAFile {
		c.watchExpiry(o.ClientCAFile, c.files.clientCAs)
	}
	k.tls.Store(c)
	return nil
}

// checkOwn checks the server's certificate as other nodes do, except for its host names.
func (c *certificates) checkOwn() error {
	o := x509.VerifyOptions{Roots: c.trustedCAs, Intermediates: x509.NewCertPool()}
	o.Intermediates.AppendCertsFromPEM([]byte(c.files.cert))
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		o.KeyUsages = []x509.ExtKeyUsage{usage}
		if _, err := c.own.Leaf.Verify(o); err != nil {
			return err
		}
	}
	return checkNode([]*x509.Certificate{c.own.Leaf})
}

// checkNode returns an error unless the leaf of a certificate chain identifies a cluster node.
func checkNode(chain []*x509.Certificate) error {
	if len(chain) == 0 || !pki.IsNode(chain[0]) {
		return errors.New("a node needs a certificate with the alternative name URI:zue:node")
	}
	return nil
}

// betweenNodes returns the mutual TLS configuration for a connection between nodes. host is the other node's host name
// when dialing, and "" when accepting.
func (c *certificates) betweenNodes(host string) *tls.Config {
	return &tls.Config{
		Certificates: []tls.Certificate{c.own}, NextProtos: []string{nodeProtocol}, MinVersion: tls.VersionTLS13,
		ServerName: host, RootCAs: c.trustedCAs, ClientCAs: c.trustedCAs, ClientAuth: tls.RequireAndVerifyClientCert,
		VerifyConnection:       func(s tls.ConnectionState) error { return checkNode(s.PeerCertificates) },
		SessionTicketsDisabled: true, DynamicRecordSizingDisabled: true,
	}
}

// DialNode connects to another node.
func (k *Keyring) DialNode(ctx context.Context, address string) (net.Conn, error) {
	if route, ok := k.Routes[address]; ok {
		address = route
	}
	var d net.Dialer
	conn, err := d.DialContext(ctx, "tcp", address)
	c := k.tls.Load()
	if err != nil || c == nil {
		return conn, err
	}
	host, _, _ := net.SplitHostPort(address) // DialContext has checked it
	secure, err := transport.DialTLS(ctx, conn, c.betweenNodes(host))
	if err == nil {
		return secure, nil
	}
	_ = conn.Close()
	switch plain := errors.As(err, new(tls.RecordHeaderError)); {
	case plain && k.files.Optional:
		return d.DialContext(ctx, "tcp", address)
	case plain:
		return nil, errors.New("the other node does not speak TLS: give it a certificate, " +
			"or set --tls=optional on this node")
	case k.files.CAFile == "":
		return nil, errors.New("this node cannot check the certificates of other nodes: set --tls-ca")
	}
	return nil, err
}

// Accepting returns the configuration for the connections that the server accepts; nil if TLS is off. required reports
// that connections without TLS are refused.
func (k *Keyring) Accepting() (c *tls.Config, required bool) {
	if certificates := k.tls.Load(); certificates != nil {
		return certificates.accepting, !k.files.Optional
	}
	return nil, false
}

// CheckNode returns an error if a connection uses TLS, and the client has not shown the certificate of a node.
func CheckNode(conn net.Conn) error {
	secure, ok := conn.(*transport.TLSConn)
	if !ok {
		return nil
	}
	state := secure.ConnectionState()
	if state.NegotiatedProtocol != nodeProtocol {
		// The handshake insists on the nodes' CA only if the client asks for nodeProtocol (ALPN). This client did not,
		// so the users' CA may have signed its certificate. Refuse it as if it had none.
		return checkNode(nil)
	}
	return checkNode(state.PeerCertificates)
}

// UserCertificate returns a client's verified certificate. It returns nil if there is none, or if it is a node's
// certificate.
func UserCertificate(conn net.Conn) *x509.Certificate {
	if secure, ok := conn.(*transport.TLSConn); ok {
		if chains := secure.ConnectionState().VerifiedChains; len(chains) > 0 && !pki.IsNode(chains[0][0]) {
			return chains[0][0]
		}
	}
	return nil
}
