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
)

const (
	// Files in Inventory.TLS: the authorities that the nodes trust, and the key of the authority that issues certificates.
	caName, caKeyName = "ca.pem", "ca.key"

	certificateLife = 365 * 24 * time.Hour
	caLifetime      = 10 * certificateLife
)

// NewCA creates a directory for Inventory.TLS with a new authority. If the directory exists, the error is fs.ErrExist.
func NewCA(dir string) error {
	ca, err := pki.NewCA(time.Now().Add(caLifetime))
	if err != nil {
		return err
	}
	if err := os.Mkdir(dir, 0o755); err != nil {
		return err
	}
	return errors.Join(os.WriteFile(filepath.Join(dir, caKeyName), ca.Key, 0o600), os.WriteFile(filepath.Join(dir, caName), ca.Cert, 0o644))
}

// certificate returns the certificate that the node must have, followed by its key: the operator's own files in dir, or else
// a certificate of the authority in dir. ca has the trusted authorities.
func (n *node) certificate(dir string, ca []byte) ([]byte, error) {
	name := filepath.Join(dir, fmt.Sprintf("node-%d", n.ID))
	cert, err := os.ReadFile(name + ".pem")
	if errors.Is(err, fs.ErrNotExist) {
		if cert, err = n.issue(filepath.Join(dir, caKeyName), ca); err != nil {
			return nil, fmt.Errorf("%s.pem does not exist, and zue-deploy cannot issue a certificate: %w", name, err)
		}
		return cert, nil
	}
	key, keyErr := os.ReadFile(name + ".key")
	if err = errors.Join(err, keyErr); err != nil {
		return nil, err
	}
	cert = slices.Concat(cert, []byte("\n"), key)
	if err := verify(cert, ca, n.Host(), time.Now()); err != nil {
		return nil, fmt.Errorf("other nodes would refuse %s.pem: %w", name, err)
	}
	return cert, nil
}

// issue returns a certificate of the authority in ca that has the key in keyFile. It keeps the machine's certificate for
// the first half of its life.
func (n *node) issue(keyFile string, ca []byte) ([]byte, error) {
	key, err := os.ReadFile(keyFile)
	if err != nil {
		return nil, err
	}
	now := time.Now()
	for block, rest := pem.Decode(ca); block != nil; block, rest = pem.Decode(rest) {
		issuer := pki.Pair{Cert: pem.EncodeToMemory(block), Key: key}
		parsed, err := tls.X509KeyPair(issuer.Cert, issuer.Key)
		if err != nil {
			continue
		}
		if verify(n.has.cert, issuer.Cert, n.Host(), now.Add(certificateLife/2)) == nil {
			return n.has.cert, nil
		}
		// A server warns before its certificate expires, but not before the authority does.
		life := min(certificateLife, parsed.Leaf.NotAfter.Sub(now))
		pair, err := pki.Issue(issuer, pki.Request{Hosts: []string{n.Host()}, Node: true, Expires: now.Add(life)})
		if err != nil {
			return nil, err
		}
		cert := slices.Concat(pair.Cert, pair.Key)
		return cert, verify(cert, ca, n.Host(), now)
	}
	return nil, fmt.Errorf("%s is not the key of an authority in %s", keyFile, caName)
}

// verify checks a certificate with its key, as a node with the authorities in ca would at some time. host may be "".
func verify(cert, ca []byte, host string, at time.Time) error {
	pair, err := tls.X509KeyPair(cert, cert)
	if err != nil {
		return err
	}
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		o := x509.VerifyOptions{Roots: pool(ca), Intermediates: pool(cert), DNSName: host, CurrentTime: at, KeyUsages: []x509.ExtKeyUsage{usage}}
		if _, err := pair.Leaf.Verify(o); err != nil {
			return err
		}
	}
	if !pki.IsNode(pair.Leaf) {
		return errors.New("the certificate lacks the alternative name URI:zue:node")
	}
	return nil
}

// expiry returns the end of a certificate with its key, or the zero time if they are invalid.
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
