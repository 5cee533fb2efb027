package comparison

import (
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// authenticateAs returns a function that authenticates with SCRAM-SHA-256 (RFC 5802). The scripts authenticate
// thousands of times, and franz-go would derive the salted password each time, which takes a quarter of this package's
// time. TestSASLAuthenticate does use franz-go.
func authenticateAs(user string) func(*client) {
	return func(c *client) {
		t, encode := c.script.t, base64.StdEncoding.EncodeToString
		exchange := func(message string) string {
			a := c.send(&kmsg.SASLAuthenticateRequest{SASLAuthBytes: []byte(message)}).(*kmsg.SASLAuthenticateResponse)
			require.NoError(t, kerr.ErrorForCode(a.ErrorCode), "log in as %s", user)
			return string(a.SASLAuthBytes)
		}
		c.script.with(kmsg.SASLHandshake, 1, func() {
			require.Zero(t, c.send(&kmsg.SASLHandshakeRequest{Mechanism: "SCRAM-SHA-256"}).(*kmsg.SASLHandshakeResponse).ErrorCode)
			clientNonce := "r=" + rand.Text()
			first := "n=" + strings.NewReplacer("=", "=3D", ",", "=2C").Replace(user) + "," + clientNonce
			challenge := exchange("n,," + first)
			nonce, parameters, _ := strings.Cut(challenge, ",")
			require.True(t, strings.HasPrefix(nonce, clientNonce), "the nonce of %q does not begin with %q",
				challenge, clientNonce)
			salted, final := saltedPassword(t, parameters), "c=biws,"+nonce
			transcript := first + "," + challenge + "," + final
			clientKey := hmacSHA256(salted, "Client Key")
			storedKey := sha256.Sum256(clientKey)
			proof := hmacSHA256(storedKey[:], transcript)
			subtle.XORBytes(proof, proof, clientKey)
			signature := hmacSHA256(hmacSHA256(salted, "Server Key"), transcript)
			require.Equal(t, "v="+encode(signature), exchange(final+",p="+encode(proof)))
		})
	}
}

// saltedPasswords caches the results of saltedPassword.
var saltedPasswords sync.Map

// saltedPassword derives a key from the password of all users. The parameters have the form "s=<salt>,i=<iterations>".
func saltedPassword(t *testing.T, parameters string) []byte {
	if salted, ok := saltedPasswords.Load(parameters); ok {
		return salted.([]byte)
	}
	var encoded string
	var iterations int
	_, err := fmt.Sscanf(strings.ReplaceAll(parameters, ",", " "), "s=%s i=%d", &encoded, &iterations)
	require.NoError(t, err)
	salt, err := base64.StdEncoding.DecodeString(encoded)
	require.NoError(t, err)
	salted, err := pbkdf2.Key(sha256.New, password, salt, iterations, sha256.Size)
	require.NoError(t, err)
	saltedPasswords.Store(parameters, salted)
	return salted
}

func hmacSHA256(key []byte, message string) []byte {
	h := hmac.New(sha256.New, key)
	h.Write([]byte(message))
	return h.Sum(nil)
}
