package auth

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
)

// expiryNotice is how long before the expiry of a certificate the status reports it.
const expiryNotice = 14 * 24 * time.Hour

// watchedCertificate is a certificate whose expiry makes connections fail: the server's own, an intermediate one, or
// that of a CA.
type watchedCertificate struct {
	*x509.Certificate
	path string
}

// watchExpiry registers the certificates of a PEM file for expiry warnings. It skips a CA certificate if the file also
// contains a renewed version of it.
func (c *certificates) watchExpiry(path, contents string) {
	var all []*x509.Certificate
	for block, rest := pem.Decode([]byte(contents)); block != nil; block, rest = pem.Decode(rest) {
		if parsed, err := x509.ParseCertificate(block.Bytes); err == nil { // the file may also have a key
			all = append(all, parsed)
		}
	}
	for _, cert := range all {
		renewed := slices.ContainsFunc(all, func(other *x509.Certificate) bool { return renews(other, cert) })
		if !renewed || cert.Equal(c.own.Leaf) {
			c.watched = append(c.watched, watchedCertificate{cert, path})
		}
	}
}

// renews reports whether next is a renewal of old: it has the same subject and key, and expires later.
func renews(next, old *x509.Certificate) bool {
	sameKey := bytes.Equal(next.RawSubjectPublicKeyInfo, old.RawSubjectPublicKeyInfo)
	return sameKey && bytes.Equal(next.RawSubject, old.RawSubject) && next.NotAfter.After(old.NotAfter)
}

// describeExpiry adds the certificates that expire soon to a status.
func (c *certificates) describeExpiry(st *api.Status) {
	st.Security.FirstExpiry = c.own.Leaf.NotAfter
	for _, cert := range c.watched {
		if cert.NotAfter.Before(st.Security.FirstExpiry) {
			st.Security.FirstExpiry = cert.NotAfter
		}
		left := time.Until(cert.NotAfter)
		if left >= expiryNotice {
			continue
		}
		until := cert.NotAfter.UTC().Format(time.RFC3339)
		text := fmt.Sprintf("the certificate is valid only until %s: replace %s", until, cert.path)
		if !cert.Equal(c.own.Leaf) {
			text = fmt.Sprintf("the certificate of the CA %q is valid only until %s: replace it in %s, "+
				"or remove it if it is unused",
				cert.Subject.CommonName, until, cert.path)
		}
		st.Security.Expiring = append(st.Security.Expiring, text)
		// Tools renew short-lived certificates after two thirds of their lifetime. So warn only in the last quarter,
		// when the renewal is overdue.
		if left < cert.NotAfter.Sub(cert.NotBefore)/4 {
			st.Warnings = append(st.Warnings, text)
		}
	}
}
