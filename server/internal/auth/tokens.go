package auth

import (
	"cmp"
	"context"
	"encoding/json"
	"regexp"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
)

// maxTokenBytes is the size of the encoded user table beyond which only administrators may create tokens, so that other
// users cannot fill the table.
const maxTokenBytes = MaxBytes / 4 * 3

var (
	errTokenUnknown = errcode.New(errcode.Unauthenticated,
		"authentication failed: the token is unknown, or was revoked")
	errTokenRevoked = errcode.New(errcode.Unauthenticated,
		"authentication is no longer valid: the token was revoked, or its user was deleted")
	errTokenExpired = errcode.New(errcode.Unauthenticated, "the token has expired: create a new one")

	// validLabel matches text without Unicode's category C, which has control and other invisible characters.
	validLabel = regexp.MustCompile(`^\PC*$`)
)

// ownedToken is a token with its user.
type ownedToken struct {
	*api.Token
	user *User
}

// IdentifyToken returns the identity of the user who owns an access token. It returns an Unauthenticated error if the
// token is unknown, revoked or expired.
func (s *Store) IdentifyToken(ctx context.Context, text string) (Identity, error) {
	t, err := s.Table(ctx, CatchUpWait)
	if err != nil {
		return Identity{}, err
	}
	return t.identifyToken(api.HashToken(text))
}

// identifyToken looks up the user who owns the token with this hash. The lookup need not take constant time: its
// duration can reveal only parts of a hash, and a hash is not enough to authenticate.
func (t *Table) identifyToken(hash api.TokenHash) (Identity, error) {
	token, ok := t.tokens[hash]
	switch {
	case !ok:
		return Identity{}, errTokenUnknown
	case token.Expired(time.Now()):
		return Identity{}, errTokenExpired
	}
	return Identity{Name: token.user.Name, Exists: true, Token: hash}, nil
}

// tokenPermissions returns the permissions of a client that has authenticated with a token. They deny everything if the
// token has since been revoked or has expired.
func (t *Table) tokenPermissions(id *Identity) Authorizer {
	token, ok := t.tokens[id.Token]
	switch {
	case !ok || token.user.Name != id.Name: // another user may have added the hash of a revoked token
		return deny(errTokenRevoked)
	case token.Expired(time.Now()):
		return deny(errTokenExpired)
	}
	return Authorizer{user: token.user, table: t}
}

// checkToken validates the user name, the label and the times of a token that is being added.
func checkToken(change UserChange) error {
	switch label := change.Token.Label; {
	case change.Name == api.Everyone:
		return errcode.New(errcode.InvalidUser, "the name * means all users, and cannot have tokens")
	case len(label) > api.MaxTokenLabel || !utf8.ValidString(label) || !validLabel.MatchString(label):
		return errcode.New(errcode.InvalidUser, "label %.100q: must have at most %d bytes of printable text",
			label, api.MaxTokenLabel)
	}
	if _, err := json.Marshal(change.Token); err != nil {
		return errcode.New(errcode.InvalidUser, "the times of a token must be in the years 0 to 9999")
	}
	return nil
}

// createToken adds a token at a client's request. Repeating the request changes nothing. If the user already has the
// maximum number of tokens, the expired ones are deleted first.
func (t *Table) createToken(change UserChange, now time.Time) error {
	id := change.TokenHash.ID()
	for _, u := range t.users { // clients choose the hashes, so ids can collide on purpose
		i := u.findToken(id)
		if i < 0 {
			continue
		}
		isRetry := u.Name == change.Name && u.tokenHashes[i] == change.TokenHash &&
			sameLabelAndExpiry(u.Tokens[i], change.Token)
		if isRetry {
			return nil
		}
		return errcode.New(errcode.InvalidUser, "a token with the id %s already exists: generate another one", id)
	}
	if change.Token.Expired(now) {
		return errcode.New(errcode.InvalidUser, "expiry %s: must be after %s, the time on the leader",
			change.Token.Expires.UTC().Format(time.RFC3339), now.UTC().Format(time.RFC3339))
	}
	if old := t.users[change.Name]; old != nil && len(old.Tokens) == api.MaxTokens {
		u := *old // older tables share the user
		u.deleteTokens(func(token api.Token) bool { return token.Expired(now) })
		t.users[change.Name] = &u
	}
	change.Token.Created = now.UTC().Truncate(time.Millisecond)
	return t.apply(change)
}

func sameLabelAndExpiry(a, b api.Token) bool {
	never := new(time.Time) // stands in for a nil Expires
	return a.Label == b.Label && cmp.Or(a.Expires, never).Equal(*cmp.Or(b.Expires, never))
}

// findToken returns the index of the token with an id, or -1.
func (u *User) findToken(id string) int {
	return slices.IndexFunc(u.Tokens, func(token api.Token) bool { return token.ID == id })
}

// addToken adds an access token to the user. The token's id is derived from its hash.
func (u *User) addToken(token api.Token, hash api.TokenHash) error {
	if len(u.Tokens) == api.MaxTokens {
		return errcode.New(errcode.InvalidUser, "user %s has the maximum of %d tokens: revoke some",
			u.Name, api.MaxTokens)
	}
	token.ID = hash.ID()
	// Clip forces copies, because older versions of the user table share the slices.
	u.Tokens, u.tokenHashes = append(slices.Clip(u.Tokens), token), append(slices.Clip(u.tokenHashes), hash)
	return nil
}

func (u *User) revokeToken(id string) error {
	if u.findToken(id) < 0 {
		return errcode.New(errcode.UnknownUser, "user %s has no token with the id %q", u.Name, id)
	}
	u.deleteTokens(func(token api.Token) bool { return token.ID == id })
	return nil
}

// deleteTokens deletes the tokens that satisfy a condition. It builds new slices, because older tables share the old
// ones.
func (u *User) deleteTokens(condition func(api.Token) bool) {
	tokens, hashes := u.Tokens, u.tokenHashes
	u.Tokens, u.tokenHashes = nil, nil
	for i, token := range tokens {
		if !condition(token) {
			u.Tokens, u.tokenHashes = append(u.Tokens, token), append(u.tokenHashes, hashes[i])
		}
	}
}
