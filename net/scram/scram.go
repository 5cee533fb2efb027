// Package scram implements SCRAM-SHA-256 (RFC 5802 and 7677) without channel binding: a login in which client and server
// prove that they know a password, without sending it. Like Kafka, it does not normalize names and passwords.
package scram

import (
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"errors"
	"fmt"
	"strconv"
	"strings"
)

const (
	// Iterations is the work factor of new credentials. Kafka's Java client accepts 4,096 to 16,384.
	Iterations = 8192
	// SaltSize is the length of a salt, in bytes.
	SaltSize = 16
	// A client refuses other work factors: fewer would help a false server to guess the password, and more would stall it.
	minIterations, maxIterations = 4096, 1 << 17
)

var (
	// ErrMalformed is wrapped by the error for an invalid message.
	ErrMalformed = errors.New("invalid SCRAM-SHA-256 message")
	// ErrProof means that the other side does not know the password.
	ErrProof = errors.New("wrong proof of the password")
)

// Credential is what a server stores instead of a password. It does not suffice to log in, but to test guesses.
type Credential struct {
	Iterations           uint32
	Salt                 [SaltSize]byte
	StoredKey, ServerKey [sha256.Size]byte
}

// NewCredential returns the credential of a password, with a random salt. It takes some milliseconds.
func NewCredential(password string) Credential {
	c := Credential{Iterations: Iterations}
	_, _ = rand.Read(c.Salt[:]) // never fails
	_, c.StoredKey, c.ServerKey = keys(password, c.Salt[:], Iterations)
	return c
}

// Matches reports whether c is the credential of a password. It takes some milliseconds.
func (c Credential) Matches(password string) bool {
	_, stored, _ := keys(password, c.Salt[:], int(c.Iterations))
	return hmac.Equal(stored[:], c.StoredKey[:])
}

func keys(password string, salt []byte, iterations int) (client []byte, stored, server [sha256.Size]byte) {
	salted, err := pbkdf2.Key(sha256.New, password, salt, iterations, sha256.Size)
	if err != nil { // FIPS mode refuses a short salt
		salted = []byte(rand.Text()) // so the login fails
	}
	client = mac(salted, "Client Key")
	return client, sha256.Sum256(client), [sha256.Size]byte(mac(salted, "Server Key"))
}

func mac(key []byte, message string) []byte {
	h := hmac.New(sha256.New, key)
	h.Write([]byte(message))
	return h.Sum(nil)
}

var (
	encode   = base64.StdEncoding.EncodeToString
	escape   = strings.NewReplacer("=", "=3D", ",", "=2C")
	unescape = strings.NewReplacer("=3D", "=", "=2C", ",")
)

// attributes returns the values of the first attributes of a message. names has their letters.
func attributes(message, names string) ([]string, error) {
	values := make([]string, len(names))
	for i := range values {
		var ok bool
		values[i], message, _ = strings.Cut(message, ",")
		if values[i], ok = strings.CutPrefix(values[i], names[i:i+1]+"="); !ok || values[i] == "" {
			return nil, fmt.Errorf("%w: attribute %c is missing", ErrMalformed, names[i])
		}
	}
	return values, nil
}

// Login is the client's side of a login. It calls exchange twice, to send a message and receive the server's answer.
// The error is that of exchange, or wraps [ErrMalformed] or [ErrProof].
func Login(user, password string, exchange func(message string) (string, error)) error {
	return login(user, password, rand.Text(), exchange)
}

func login(user, password, nonce string, exchange func(string) (string, error)) error {
	const header = "n,,"
	first := "n=" + escape.Replace(user) + ",r=" + nonce
	challenge, err := exchange(header + first)
	if err != nil {
		return err
	}
	a, err := attributes(challenge, "rsi")
	if err != nil {
		return err
	}
	salt, err := base64.StdEncoding.DecodeString(a[1])
	if err != nil || !strings.HasPrefix(a[0], nonce) {
		return fmt.Errorf("%w: wrong nonce or salt", ErrMalformed)
	}
	iterations, err := strconv.Atoi(a[2])
	if err != nil || iterations < minIterations || iterations > maxIterations {
		return fmt.Errorf("%w: %.20q iterations: must be %d to %d", ErrMalformed, a[2], minIterations, maxIterations)
	}
	proof, stored, server := keys(password, salt, iterations)
	final := "c=" + encode([]byte(header)) + ",r=" + a[0]
	transcript := first + "," + challenge + "," + final
	subtle.XORBytes(proof, proof, mac(stored[:], transcript))
	verifier, err := exchange(final + ",p=" + encode(proof))
	if err != nil {
		return err
	}
	if !hmac.Equal([]byte(verifier), []byte("v="+encode(mac(server[:], transcript)))) {
		return fmt.Errorf("check the server: %w", ErrProof)
	}
	return nil
}

// Server is the server's side of one login. Call Challenge, then Verify, once each.
type Server struct {
	// User is the name that the client claims to have.
	User string

	header, transcript string
	clientNonce, nonce string
	credential         Credential
}

// NewServer starts a login with the client's first message. The error wraps [ErrMalformed].
func NewServer(first string) (*Server, error) {
	binding, rest, _ := strings.Cut(first, ",")
	actAs, bare, _ := strings.Cut(rest, ",")
	a, err := attributes(bare, "nr")
	if err != nil {
		return nil, err
	}
	if binding != "n" && binding != "y" || actAs != "" && actAs != "a="+a[0] {
		return nil, fmt.Errorf("%w: channel binding and acting as another user are not supported", ErrMalformed)
	}
	return &Server{
		User: unescape.Replace(a[0]), header: first[:len(first)-len(bare)], transcript: bare, clientNonce: a[1], nonce: a[1] + rand.Text(),
	}, nil
}

// Challenge returns the answer to the first message. c is the user's credential.
func (s *Server) Challenge(c Credential) string {
	challenge := fmt.Sprintf("r=%s,s=%s,i=%d", s.nonce, encode(c.Salt[:]), c.Iterations)
	s.credential, s.transcript = c, s.transcript+","+challenge
	return challenge
}

// Verify checks the client's final message, and returns the answer. The error wraps [ErrMalformed] or [ErrProof].
func (s *Server) Verify(message string) (string, error) {
	final, encoded, _ := strings.Cut(message, ",p=")
	a, err := attributes(final, "cr")
	if err != nil {
		return "", err
	}
	key, err := base64.StdEncoding.DecodeString(encoded)
	if err != nil || len(key) != sha256.Size || a[0] != encode([]byte(s.header)) {
		return "", fmt.Errorf("%w: wrong header or proof", ErrMalformed)
	}
	if a[1] != s.nonce && a[1] != s.clientNonce+s.nonce { // librdkafka before 2.6.1 repeats its nonce
		return "", ErrProof
	}
	transcript := s.transcript + "," + final
	subtle.XORBytes(key, key, mac(s.credential.StoredKey[:], transcript))
	if stored := sha256.Sum256(key); !hmac.Equal(stored[:], s.credential.StoredKey[:]) {
		return "", ErrProof
	}
	return "v=" + encode(mac(s.credential.ServerKey[:], transcript)), nil
}
