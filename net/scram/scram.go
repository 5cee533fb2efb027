// Package scram implements SCRAM-SHA-256 (RFC 5802 and 7677) and SCRAM-SHA-512, without channel binding. In SCRAM
// authentication, client and server prove to each other that they know a password, without sending it. Like Kafka, the
// package does not normalize names and passwords.
package scram

import (
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/subtle"
	"encoding/base64"
	"errors"
	"fmt"
	"hash"
	"strconv"
	"strings"
)

const (
	// Iterations is the work factor of new credentials.
	Iterations = 8192
	// MinIterations and MaxIterations are Kafka's bounds for the PBKDF2 iteration count. A client refuses a count
	// outside them: a lower one would help a fake server to guess the password, and a higher one would stall the
	// client.
	MinIterations, MaxIterations = 4096, 16384
	// SaltSize is the length of a new salt, and MaxSalt that of the longest one, in bytes.
	SaltSize, MaxSalt = 16, 256
)

var (
	// ErrMalformed is wrapped by the error for an invalid message.
	ErrMalformed = errors.New("invalid SCRAM message")
	// ErrProof means that the other side does not know the password.
	ErrProof = errors.New("wrong proof of the password")
)

// Mechanism is a variant of SCRAM. Its values are Kafka's.
type Mechanism uint8

// The mechanisms.
const (
	SHA256 Mechanism = 1 + iota
	SHA512
)

// Mechanisms has all mechanisms, in ascending order. Do not modify it.
var Mechanisms = []Mechanism{SHA256, SHA512}

// String returns the name of the mechanism in SASL, such as "SCRAM-SHA-256".
func (m Mechanism) String() string { return fmt.Sprintf("SCRAM-SHA-%d", 8*m.KeySize()) }

// KeySize returns the length of the mechanism's keys, in bytes.
func (m Mechanism) KeySize() int { return m.newHash().Size() }

func (m Mechanism) newHash() hash.Hash {
	if m == SHA512 {
		return sha512.New()
	}
	return sha256.New()
}

func (m Mechanism) sum(b []byte) []byte {
	h := m.newHash()
	h.Write(b)
	return h.Sum(nil)
}

func (m Mechanism) mac(key []byte, message string) []byte {
	h := hmac.New(m.newHash, key)
	h.Write([]byte(message))
	return h.Sum(nil)
}

// Credential is what a server stores instead of a password. Someone who steals it cannot authenticate with it, but can
// test password guesses against it.
type Credential struct {
	Mechanism  Mechanism `json:"mechanism"`
	Iterations uint32    `json:"iterations"`
	Salt       []byte    `json:"salt"`
	StoredKey  []byte    `json:"stored_key"`
	ServerKey  []byte    `json:"server_key"`
}

// NewCredentials returns the credentials of a password for all mechanisms, with random salts. It takes some
// milliseconds.
func NewCredentials(password string) (all []Credential) {
	for _, m := range Mechanisms {
		c := Credential{Mechanism: m, Iterations: Iterations, Salt: make([]byte, SaltSize)}
		_, _ = rand.Read(c.Salt) // never fails
		c.SetKeys(c.salted(password))
		all = append(all, c)
	}
	return all
}

// SetKeys derives the keys from the salted password of RFC 5802.
func (c *Credential) SetKeys(salted []byte) {
	c.StoredKey, c.ServerKey = c.Mechanism.sum(c.clientKey(salted)), c.Mechanism.mac(salted, "Server Key")
}

// StoredKeyOf returns the StoredKey that a password would have with the salt of c. It takes some milliseconds.
func (c Credential) StoredKeyOf(password string) []byte {
	return c.Mechanism.sum(c.clientKey(c.salted(password)))
}

func (c *Credential) clientKey(salted []byte) []byte { return c.Mechanism.mac(salted, "Client Key") }

// accepts reports whether clientKey was derived from the credential's password.
func (c *Credential) accepts(clientKey []byte) bool {
	return hmac.Equal(c.Mechanism.sum(clientKey), c.StoredKey)
}

// salted returns the SaltedPassword of RFC 5802.
func (c *Credential) salted(password string) []byte {
	salted, err := pbkdf2.Key(c.Mechanism.newHash, password, c.Salt, int(c.Iterations), c.Mechanism.KeySize())
	if err != nil { // FIPS mode refuses a short salt
		return []byte(rand.Text()) // a random key makes the authentication fail
	}
	return salted
}

// sha512Extension is appended to the server's first message to announce SHA-512 to a client that has left the choice of
// the mechanism to the server.
const sha512Extension = ",h=SHA-512"

// Encodings in SCRAM messages: base64 for binary values, and escapes for "=" and "," in user names (RFC 5802).
var (
	encode   = base64.StdEncoding.EncodeToString
	escape   = strings.NewReplacer("=", "=3D", ",", "=2C")
	unescape = strings.NewReplacer("=3D", "=", "=2C", ",")
)

// attributes returns the values of the leading attributes of a SCRAM message. names lists their one-character names in
// order, such as "rsi" for "r=...,s=...,i=...".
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

// Authenticate runs the client's side of SCRAM, with the mechanism that the server chooses. It calls exchange twice, to
// send a message and receive the server's response. The error comes from exchange, or wraps [ErrMalformed] or
// [ErrProof].
func Authenticate(user, password string, exchange func(message string) (string, error)) error {
	return authenticate(user, password, rand.Text(), exchange)
}

// authenticate runs the client's side of SCRAM (RFC 5802) with the given nonce. exchange sends a message and returns
// the server's response.
func authenticate(user, password, nonce string, exchange func(string) (string, error)) error {
	// The header says that the client uses no channel binding, and does not act as another user.
	const header = "n,,"
	first := "n=" + escape.Replace(user) + ",r=" + nonce
	challenge, err := exchange(header + first)
	if err != nil {
		return err
	}
	// a holds the combined nonce, the salt and the iteration count.
	a, err := attributes(challenge, "rsi")
	if err != nil {
		return err
	}
	salt, err := base64.StdEncoding.DecodeString(a[1])
	if err != nil || !strings.HasPrefix(a[0], nonce) {
		return fmt.Errorf("%w: wrong nonce or salt", ErrMalformed)
	}
	iterations, err := strconv.Atoi(a[2])
	if err != nil || iterations < MinIterations || iterations > MaxIterations {
		return fmt.Errorf("%w: %.20q iterations: must be %d to %d", ErrMalformed, a[2], MinIterations, MaxIterations)
	}
	c := Credential{Mechanism: SHA256, Iterations: uint32(iterations), Salt: salt}
	if strings.HasSuffix(challenge, sha512Extension) {
		c.Mechanism = SHA512
	}
	salted := c.salted(password)
	c.SetKeys(salted)
	proof := c.clientKey(salted)
	final := "c=" + encode([]byte(header)) + ",r=" + a[0]
	transcript := first + "," + challenge + "," + final
	// The proof is ClientKey XOR HMAC(StoredKey, transcript).
	subtle.XORBytes(proof, proof, c.Mechanism.mac(c.StoredKey, transcript))
	verifier, err := exchange(final + ",p=" + encode(proof))
	if err != nil {
		return err
	}
	// The server must prove that it knows the credential, too.
	if !hmac.Equal([]byte(verifier), []byte("v="+encode(c.Mechanism.mac(c.ServerKey, transcript)))) {
		return fmt.Errorf("check the server: %w", ErrProof)
	}
	return nil
}

// Server is the server's side of one SCRAM authentication. Call Challenge, then Verify, once each.
type Server struct {
	// User is the name that the client claims to have.
	User string

	// header is the start of the client's first message, before the user name. transcript has the rest of the messages
	// so far, which the proofs sign.
	header, transcript string
	clientNonce, nonce string     // nonce is clientNonce followed by the server's random part
	credential         Credential // the user's stored credential; set by Challenge
}

// NewServer starts an authentication with the client's first message. The error wraps [ErrMalformed].
func NewServer(first string) (*Server, error) {
	// The message has the form "<channel binding>,[a=<user to act as>],n=<user>,r=<nonce>".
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
		User:        unescape.Replace(a[0]),
		header:      first[:len(first)-len(bare)],
		transcript:  bare,
		clientNonce: a[1],
		nonce:       a[1] + rand.Text(),
	}, nil
}

// Challenge returns the response to the client's first message. c is the user's credential. Set announce if the client
// has left the choice of the mechanism to the server, as [Authenticate] does.
func (s *Server) Challenge(c Credential, announce bool) string {
	challenge := fmt.Sprintf("r=%s,s=%s,i=%d", s.nonce, encode(c.Salt), c.Iterations)
	if announce && c.Mechanism == SHA512 {
		challenge += sha512Extension
	}
	s.credential, s.transcript = c, s.transcript+","+challenge
	return challenge
}

// Verify checks the client's final message, and returns the server's final message. The error wraps [ErrMalformed] or
// [ErrProof].
func (s *Server) Verify(message string) (string, error) {
	// The message has the form "c=<header in base64>,r=<nonce>,p=<proof>".
	final, encoded, _ := strings.Cut(message, ",p=")
	a, err := attributes(final, "cr")
	if err != nil {
		return "", err
	}
	c := &s.credential
	key, err := base64.StdEncoding.DecodeString(encoded)
	if err != nil || len(key) != c.Mechanism.KeySize() || a[0] != encode([]byte(s.header)) {
		return "", fmt.Errorf("%w: wrong header or proof", ErrMalformed)
	}
	if a[1] != s.nonce && a[1] != s.clientNonce+s.nonce { // librdkafka before 2.6.1 repeats its nonce
		return "", ErrProof
	}
	transcript := s.transcript + "," + final
	// Recover ClientKey from the proof, which is ClientKey XOR HMAC(StoredKey, transcript).
	subtle.XORBytes(key, key, c.Mechanism.mac(c.StoredKey, transcript))
	if !c.accepts(key) {
		return "", ErrProof
	}
	return "v=" + encode(c.Mechanism.mac(c.ServerKey, transcript)), nil
}
