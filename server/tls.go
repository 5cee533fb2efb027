package server

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"

	"github.com/zue-log/zue/internal/authority"
	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
)

// nodeProtocol is the application protocol (ALPN) that nodes offer. The server asks only them for a certificate, because a
// browser would ask its user to choose one.
const nodeProtocol = "zue-node"

// TLSOptions configure TLS. The zero value turns it off. The files are PEM, and the server reloads them when they change.
type TLSOptions struct {
	// CertFile has the server's certificate, followed by intermediate ones, and KeyFile its private key.
	CertFile, KeyFile string
	// CAFile has the authorities that sign the certificates of nodes. A single server needs none. With it, the server's own
	// certificate must be that of a node, too: it must have the alternative name URI:zue:node.
	CAFile string
	// Optional also allows connections without TLS, from clients and between nodes.
	Optional bool
}

func (o *TLSOptions) required() bool { return o.CertFile != "" && !o.Optional }

// certificates is one version of the files of TLSOptions.
type certificates struct {
	files       [3]string // their contents
	own         tls.Certificate
	authorities *x509.CertPool
	accepting   *tls.Config
}

func (k *keyring) loadCertificates() (err error) {
	o := &k.files
	if *o == (TLSOptions{}) {
		return nil
	}
	c := &certificates{authorities: x509.NewCertPool()}
	for i, path := range []string{o.CertFile, o.KeyFile, o.CAFile} {
		b, err := os.ReadFile(path)
		if c.files[i] = string(b); err != nil && path != "" {
			return fmt.Errorf("read a file for TLS: %w", err)
		}
	}
	if old := k.tls.Load(); old != nil && old.files == c.files {
		return nil
	}
	if c.own, err = tls.X509KeyPair([]byte(c.files[0]), []byte(c.files[1])); err != nil {
		return fmt.Errorf("certificate %q with key %q: %w", o.CertFile, o.KeyFile, err)
	}
	if o.CAFile != "" {
		if !c.authorities.AppendCertsFromPEM([]byte(c.files[2])) {
			return fmt.Errorf("%s has no certificate in PEM format", o.CAFile)
		}
		if err := c.checkOwn(); err != nil {
			return fmt.Errorf("nodes that trust %s would refuse the certificate %s: %w", o.CAFile, o.CertFile, err)
		}
	}
	// A resumed session would skip the check of a certificate.
	c.accepting = &tls.Config{Certificates: []tls.Certificate{c.own}, SessionTicketsDisabled: true, DynamicRecordSizingDisabled: true}
	c.accepting.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if slices.Contains(hello.SupportedProtos, nodeProtocol) {
			return c.betweenNodes(""), nil
		}
		return nil, nil
	}
	k.tls.Store(c)
	return nil
}

// checkOwn checks the server's certificate as other nodes do, except for its host names.
func (c *certificates) checkOwn() error {
	o := x509.VerifyOptions{Roots: c.authorities, Intermediates: x509.NewCertPool()}
	o.Intermediates.AppendCertsFromPEM([]byte(c.files[0]))
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		o.KeyUsages = []x509.ExtKeyUsage{usage}
		if _, err := c.own.Leaf.Verify(o); err != nil {
			return err
		}
	}
	return checkNode([]*x509.Certificate{c.own.Leaf})
}

func checkNode(chain []*x509.Certificate) error {
	if len(chain) == 0 || !authority.IsNode(chain[0]) {
		return errors.New("a node needs a certificate with the alternative name URI:zue:node")
	}
	return nil
}

// betweenNodes returns the configuration for both ends of a connection between nodes. The dialer names the other host.
func (c *certificates) betweenNodes(host string) *tls.Config {
	return &tls.Config{
		Certificates: []tls.Certificate{c.own}, NextProtos: []string{nodeProtocol}, MinVersion: tls.VersionTLS13,
		ServerName: host, RootCAs: c.authorities, ClientCAs: c.authorities, ClientAuth: tls.RequireAndVerifyClientCert,
		VerifyConnection:       func(s tls.ConnectionState) error { return checkNode(s.PeerCertificates) },
		SessionTicketsDisabled: true, DynamicRecordSizingDisabled: true,
	}
}

// dialNode connects to another node.
func (k *keyring) dialNode(ctx context.Context, address string) (net.Conn, error) {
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
		return nil, errors.New("the other node does not speak TLS: give it a certificate, or set --tls=optional on this node")
	case k.files.CAFile == "":
		return nil, errors.New("this node cannot check the certificates of other nodes: set --tls-ca")
	}
	return nil, err
}

// readStart reads enough of a connection to tell TLS from the other protocols. All their first messages have five bytes.
// If the fourth one is 0, they may also start a frame of Zue with the length 0x..0316. Then the next four decide: the
// type of a client's hello, and its length.
func readStart(conn io.Reader) (start []byte, isTLS bool, err error) {
	b := make([]byte, 9)
	if _, err := io.ReadFull(conn, b[:5]); err != nil || b[0] != 0x16 || b[1] != 0x03 {
		return b[:5], false, err
	}
	_, err = io.ReadFull(conn, b[5:])
	return b, b[3] != 0 || binary.BigEndian.Uint32(b[5:]) == 1<<24+uint32(b[4])-4, err
}

// errPlain ends a session without TLS.
var errPlain = &wire.Error{Code: wire.CodeTLSRequired, Message: "this server accepts only connections with TLS"}

// startTLS runs the handshake if the server has a certificate and the client starts one.
func (c *session) startTLS() error {
	s := c.server
	certificates := s.keys.tls.Load()
	if certificates == nil {
		return nil
	}
	start, isTLS, err := readStart(c.conn)
	switch {
	case err != nil:
		return err
	case isTLS:
		conn, err := transport.AcceptTLS(c.conn, start, certificates.accepting, s.guests.throttle(c.guest, c.socket))
		if err != nil {
			s.guests.warn("TLS handshake failed", c.conn, "err", err)
			return io.EOF // the client has got an alert
		}
		c.conn, c.try, c.dec = conn, transport.TryWriter(conn), wire.NewDecoder(conn, guestFrame)
	case s.keys.files.required():
		c.refusePlain(start)
		return io.EOF
	default:
		// The first read takes all of start, so later readers of other protocols can use the connection itself.
		c.dec = wire.NewDecoder(io.MultiReader(bytes.NewReader(start), c.conn), guestFrame)
	}
	if !s.accounts.loginRequired.Load() {
		c.admit()
	}
	return nil
}

// refusePlain tells a client in its own protocol that it needs TLS. Kafka's protocol has no such answer.
func (c *session) refusePlain(start []byte) {
	c.server.guests.warn("refused a connection without TLS", c.conn)
	switch {
	case startsKafka(start):
		return
	case startsHTTP(start):
		c.out = fmt.Appendf(nil, "HTTP/1.0 400 Bad Request\r\n\r\n%s: use https\n", errPlain.Message)
	default:
		c.refuse(errPlain)
	}
	if c.flush() == nil {
		c.linger(lingerTime)
	}
}

// encrypted reports whether the session uses TLS.
func (c *session) encrypted() bool { return c.conn != c.socket }

// checkNodeCertificate returns an error if the session uses TLS, and the client has not shown the certificate of a node.
func (c *session) checkNodeCertificate() error {
	if conn, ok := c.conn.(*transport.TLSConn); ok {
		if err := checkNode(conn.ConnectionState().PeerCertificates); err != nil {
			return &wire.Error{Code: wire.CodeUnauthenticated, Message: err.Error()}
		}
	}
	return nil
}
