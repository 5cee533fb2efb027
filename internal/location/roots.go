package location

import (
	"cmp"
	"crypto/x509"
	"os"

	"golang.org/x/crypto/x509roots/fallback/bundle"
)

// Machines without CA certificates get Mozilla's, as with package fallback. Parsing them takes a fifth of the time of a
// short command. So it is skipped if the machine has its own file of certificates, which Go would use instead.
func init() {
	for _, path := range []string{"/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"} {
		if info, err := os.Stat(cmp.Or(os.Getenv("SSL_CERT_FILE"), path)); err == nil && info.Size() > 0 {
			return
		}
	}
	pool := x509.NewCertPool()
	for root := range bundle.Roots() {
		if certificate, err := x509.ParseCertificate(root.Certificate); err == nil {
			pool.AddCertWithConstraint(certificate, root.Constraint)
		}
	}
	x509.SetFallbackRoots(pool)
}
