package wire

import (
	"crypto/sha256"
	"encoding/hex"
	"time"
)

const (
	// TokenPrefix starts the text of each token. 256 random bits follow, in URL-safe base64 without padding.
	TokenPrefix = "zue_"
	// MaxTokens is the maximum number of the tokens of one user.
	MaxTokens = 100
	// MaxTokenLabel is the maximum length of a token's label, in bytes.
	MaxTokenLabel = 64

	tokenIDLength = 16 // in hexadecimal digits
)

// TokenHash is the SHA-256 of a token's text. Servers store it instead of the text.
type TokenHash [sha256.Size]byte

// HashToken returns the hash of a token's text, which includes [TokenPrefix].
func HashToken(text string) TokenHash { return sha256.Sum256([]byte(text)) }

// ID returns the token's public id: the first 16 hexadecimal digits of the hash.
func (h TokenHash) ID() string { return hex.EncodeToString(h[:tokenIDLength/2]) }

// Token describes a token, which logs in as its user. It has neither the token's text nor its hash.
type Token struct {
	ID      string // see [TokenHash.ID]; unique in a cluster
	Label   string // printable text; may be empty
	Created int64  // Unix time in ms, by the leader's clock
	Expires int64  // Unix time in ms; 0: never
}

// Expired reports whether the token has expired at a time.
func (t Token) Expired(now time.Time) bool { return t.Expires != 0 && now.UnixMilli() >= t.Expires }

func (c *codec) tokenID(t *Token) { c.text(&t.ID, "token id", tokenIDLength) }

// tokenDetails encodes or parses the fields after the id.
func (c *codec) tokenDetails(t *Token) {
	c.text(&t.Label, "label", MaxTokenLabel)
	c.int64(&t.Created, "time of creation")
	c.int64(&t.Expires, "time of expiry")
}
