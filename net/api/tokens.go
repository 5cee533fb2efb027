package api

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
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

// MarshalText implements encoding.TextMarshaler.
func (h TokenHash) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, h[:]), nil }

// ErrHashLength is returned by [TokenHash.UnmarshalText] for text of the wrong length.
var ErrHashLength = errors.New("the hash of a token must have 64 hexadecimal digits")

// UnmarshalText implements encoding.TextUnmarshaler.
func (h *TokenHash) UnmarshalText(text []byte) error {
	if len(text) != hex.EncodedLen(len(h)) {
		return ErrHashLength
	}
	_, err := hex.Decode(h[:], text)
	return err
}

// RandomToken generates the secret text of a new access token.
func RandomToken() string {
	var secret [32]byte
	_, _ = rand.Read(secret[:]) // never fails
	return TokenPrefix + base64.RawURLEncoding.EncodeToString(secret[:])
}

// Token describes an access token, with which a client authenticates as the token's user. It contains neither the
// secret text nor its hash.
type Token struct {
	ID      string     `json:"id"` // see [TokenHash.ID]; unique in a cluster
	Label   string     `json:"label"`
	Created time.Time  `json:"created"` // by the leader's clock
	Expires *time.Time `json:"expires" doc:"null: never."`
	Roles   []string   `json:"roles,omitempty" doc:"If set, the token allows only what both these roles and its user may do."`

	CreatedBy string `json:"created_by,omitempty" doc:"A user, or @key for a client with a key file. Missing if the token was created below format level 4."`
}

// Expired reports whether the token has expired at a time.
func (t Token) Expired(now time.Time) bool { return t.Expires != nil && !now.Before(*t.Expires) }

// The operations on access tokens. Users may manage their own tokens, and administrators those of all users. A client
// that has itself authenticated with a token may not call them.
var (
	CreateToken = Op[NewToken, CreatedToken]{
		Name:    "token.create",
		HTTP:    "POST /v1/users/{user}/tokens",
		Summary: "Create a token",
	}
	RevokeToken = Op[TokenID, None]{
		Name:    "token.revoke",
		HTTP:    "DELETE /v1/users/{user}/tokens/{id}",
		Summary: "Revoke a token",
	}
)

// NewToken is the argument of [CreateToken].
type NewToken struct {
	User    string     `json:"user" example:"shop"`
	Label   string     `json:"label,omitempty" doc:"Up to 64 bytes of printable text."`
	Expires *time.Time `json:"expires,omitempty" doc:"By default, never."`
	Roles   []string   `json:"roles,omitempty" maxItems:"100" doc:"If set, the token allows only what both these roles and its user may do."`
	Hash    TokenHash  `json:"hash,omitzero" pattern:"^[0-9a-f]{64}$" doc:"The SHA-256 of a token that the client has generated, which makes the request safe to repeat. By default, the server generates the token."`
}

// CreatedToken is the result of [CreateToken].
type CreatedToken struct {
	ID    string `json:"id"`
	Token string `json:"token,omitempty" doc:"The secret text, if the server has generated it. It cannot be shown again."`
}

// TokenID names a token.
type TokenID struct {
	User string `json:"user" example:"shop"`
	ID   string `json:"id" maxLength:"16"`
}
