package cluster

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/internal/usertext"
)

const (
	// caName and caKeyName are files in the directory Inventory.TLS: the certificates of the CAs that the nodes trust,
	// and the private key of the CA that issues node certificates.
	caName, caKeyName = "ca.pem", "ca.key"

	certificateLifetime = 365 * 24 * time.Hour
	caLifetime          = 10 * certificateLifetime
)

// NewCA creates the directory dir with the certificate and the key of a new certificate authority. If the directory
// exists, the error is fs.ErrExist.
func NewCA(dir string) error {
	ca, err := pki.NewCA(time.Now().Add(caLifetime))
	if err != nil {
		return err
	}
	if err := os.Mkdir(dir, 0o755); err != nil {
		return err
	}
	return errors.Join(
		os.WriteFile(filepath.Join(dir, caKeyName), ca.Key, 0o600),
		os.WriteFile(filepath.Join(dir, caName), ca.Cert, 0o644))
}

// certificate returns the TLS certificate that the node should have, followed by its key, as PEM. It uses the
// operator's node-<id>.pem and node-<id>.key in dir if they exist, and otherwise a certificate issued by the CA in dir.
// ca holds the trusted CA certificates.
func (n *node) certificate(dir string, ca []byte) ([]byte, error) {
	name := filepath.Join(dir, fmt.Sprintf("node-%d", n.ID))
	cert, err := usertext.ReadFile(name + ".pem")
	if errors.Is(err, fs.ErrNotExist) {
		if cert, err = n.issue(filepath.Join(dir, caKeyName), ca); err != nil {
			return nil, fmt.Errorf("%s.pem does not exist, and zue-deploy cannot issue a certificate: %w", name, err)
		}
		return cert, nil
	}
	key, keyErr := usertext.ReadFile(name + ".key")
	if err = errors.Join(err, keyErr); err != nil {
		return nil, err
	}
	cert = slices.Concat(cert, []byte("\n"), key)
	if err := verify(cert, ca, n.Host(), time.Now()); err != nil {
		return nil, fmt.Errorf("other nodes would refuse %s.pem: %w", name, err)
	}
	return cert, nil
}

// issue returns a TLS certificate and key for the node, as PEM. ca holds the certificates of all trusted CAs, and
// keyFile has the private key of the CA that signs. If the node already has a certificate from that CA with at least
// half a year left, issue returns it unchanged.
func (n *node) issue(keyFile string, ca []byte) ([]byte, error) {
	key, err := usertext.ReadFile(keyFile)
	if err != nil {
		return nil, err
	}
	now := time.Now()
	for block, rest := pem.Decode(ca); block != nil; block, rest = pem.Decode(rest) {
		issuer := pki.Pair{Cert: pem.EncodeToMemory(block), Key: key}
		parsed, err := tls.X509KeyPair(issuer.Cert, issuer.Key)
		if err != nil {
			continue // the key belongs to another CA
		}
		if verify(n.installed.cert, issuer.Cert, n.Host(), now.Add(certificateLifetime/2)) == nil {
			return n.installed.cert, nil
		}
		// The certificate must not outlive the CA, because a server warns only about its own certificate's expiry.
		life := min(certificateLifetime, parsed.Leaf.NotAfter.Sub(now))
		pair, err := pki.Issue(issuer, pki.Request{Hosts: []string{n.Host()}, Node: true, Expires: now.Add(life)})
		if err != nil {
			return nil, err
		}
		cert := slices.Concat(pair.Cert, pair.Key)
		return cert, verify(cert, ca, n.Host(), now)
	}
	return nil, fmt.Errorf("%s is not the key of a CA in %s", keyFile, caName)
}

// verify checks that a node which trusts the CAs in ca would accept cert as a peer's certificate at the given time.
// cert holds the certificate and its key as PEM. If host is empty, the host name is not checked.
func verify(cert, ca []byte, host string, at time.Time) error {
	pair, err := tls.X509KeyPair(cert, cert)
	if err != nil {
		return err
	}
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		o := x509.VerifyOptions{
			Roots:         pool(ca),
			Intermediates: pool(cert),
			DNSName:       host,
			CurrentTime:   at,
			KeyUsages:     []x509.ExtKeyUsage{usage},
		}
		if _, err := pair.Leaf.Verify(o); err != nil {
			return err
		}
	}
	if !pki.IsNode(pair.Leaf) {
		return errors.New("the certificate does not have the alternative name URI:zue:node")
	}
	return nil
}

// expiry returns when a certificate expires, or the zero time if cert is not a valid PEM certificate with its key.
func expiry(cert []byte) time.Time {
	pair, err := tls.X509KeyPair(cert, cert)
	if err != nil {
		return time.Time{}
	}
	return pair.Leaf.NotAfter
}

func pool(certificates []byte) *x509.CertPool {
	p := x509.NewCertPool()
	p.AppendCertsFromPEM(certificates) // an empty pool trusts nothing
	return p
}
