package auth

import (
	"crypto/x509"
	"encoding/hex"
	"testing"

	"github.com/stretchr/testify/require"
)

// The subject is that of openssl for /DC=org/O=Ex, Inc/OU=a=b#/CN=shop+UID=7/emailAddress=a@b.c, and the name is
// Java's.
func TestSubject(t *testing.T) {
	raw, err := hex.DecodeString("306c31133011060a0992268993f22c64011916036f72673110300e060355040a0c0745782c20496e63310d300b060355040b0c04613d62" +
		"23311e300b06035504030c0473686f70300f060a0992268993f22c6401010c01373114301206092a864886f70d01090116056140622e63")
	require.NoError(t, err)
	require.Equal(t, `1.2.840.113549.1.9.1=#16056140622e63,CN=shop+UID=7,OU=a\=b\#,O=Ex\, Inc,DC=org`,
		subject(&x509.Certificate{RawSubject: raw}))
}
