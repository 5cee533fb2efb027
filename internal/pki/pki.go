// Package pki is a small certificate authority for the nodes of one cluster.
package pki

import (
	"cmp"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"net"
	"net/url"
	"slices"
	"time"
)

// nodeURI, "zue:node", is the subject alternative name that marks a certificate as belonging to a node of the cluster.
var nodeURI = url.URL{Scheme: "zue", Opaque: "node"}

// IsNode reports whether a certificate names its holder as a node. It does not verify the certificate.
func IsNode(c *x509.Certificate) bool {
	return slices.ContainsFunc(c.URIs, func(u *url.URL) bool { return *u == nodeURI })
}

// Pair is a certificate and its private key, both as PEM.
type Pair struct{ Cert, Key []byte }

// NewCA returns a new self-signed certificate authority that is valid until expires.
func NewCA(expires time.Time) (Pair, error) {
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "Zue CA " + rand.Text()[:8]}, NotAfter: expires,
		IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true, KeyUsage: x509.KeyUsageCertSign,
	}
	return sign(template, template, nil)
}

// Request describes a certificate to issue.
type Request struct {
	Subject pkix.Name // its CommonName is "Zue" if it is empty
	Hosts   []string  // names and IP addresses
	Node    bool      // marks the holder as a node of the cluster: see IsNode
	Expires time.Time
}

// Issue returns a new key and a certificate signed by ca, which is valid for both server and client authentication.
func Issue(ca Pair, r Request) (Pair, error) {
	parent, err := tls.X509KeyPair(ca.Cert, ca.Key)
	if err != nil {
		return Pair{}, fmt.Errorf("read the certificate authority: %w", err)
	}
	r.Subject.CommonName = cmp.Or(r.Subject.CommonName, "Zue")
	template := &x509.Certificate{
		Subject: r.Subject, NotAfter: r.Expires, KeyUsage: x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	if r.Node {
		template.URIs = []*url.URL{&nodeURI}
	}
	for _, host := range r.Hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	return sign(template, parent.Leaf, parent.PrivateKey)
}

// sign creates a key and its certificate. If signer is nil, the certificate is self-signed.
func sign(template, parent *x509.Certificate, signer crypto.PrivateKey) (Pair, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return Pair{}, fmt.Errorf("create a key: %w", err)
	}
	if signer == nil {
		signer = key
	}
	template.NotBefore = time.Now().Add(-time.Hour) // clocks differ
	cert, err := x509.CreateCertificate(rand.Reader, template, parent, key.Public(), signer)
	if err != nil {
		return Pair{}, fmt.Errorf("create a certificate: %w", err)
	}
	encoded, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return Pair{}, fmt.Errorf("encode a key: %w", err)
	}
	return Pair{
		Cert: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}),
		Key:  pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: encoded}),
	}, nil
}
