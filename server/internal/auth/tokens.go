package auth

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
)

var (
	errTokenUnknown = errcode.New(errcode.Unauthenticated,
		"authentication failed: the token is unknown, or was revoked")
	errTokenRevoked = errcode.New(errcode.Unauthenticated,
		"authentication is no longer valid: the token was revoked, or its user was deleted")
	errTokenExpired = errcode.New(errcode.Unauthenticated, "the token has expired: create a new one")
)

// Token is an API token as the table stores it, with a hash instead of the secret text.
type Token struct {
	api.Token
	Hash api.TokenHash `json:"hash"`
}

// token returns the user's token with a hash, or nil.
func (u *User) token(hash api.TokenHash) *Token {
	for i := range u.Tokens {
		if u.Tokens[i].Hash == hash {
			return &u.Tokens[i]
		}
	}
	return nil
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
	owner := cmp.Or(t.tokens[hash.ID()], noUser)
	token := owner.token(hash)
	switch {
	case token == nil:
		return Identity{}, errTokenUnknown
	case token.Expired(time.Now()):
		return Identity{}, errTokenExpired
	}
	return Identity{Name: owner.Name, Exists: true, Token: hash}, nil
}

// tokenPermissions returns the permissions of a client that has authenticated with a token. They deny everything if the
// token has since been revoked or has expired.
func (t *Table) tokenPermissions(id *Identity) Authorizer {
	token := t.user(id.Name).token(id.Token)
	switch {
	case token == nil:
		return deny(errTokenRevoked)
	case token.Expired(time.Now()):
		return deny(errTokenExpired)
	}
	return t.authorizer(id, token.Roles)
}

// checkToken validates the label, the roles and the times of a token that is being added.
func checkToken(token api.Token) error {
	if token.Label != "" && !isPrintable(token.Label, api.MaxTokenLabel) {
		return errcode.New(errcode.InvalidUser, "label %.100q: must have at most %d bytes of printable text",
			token.Label, api.MaxTokenLabel)
	}
	for _, role := range token.Roles {
		if err := CheckRoleName(role); err != nil {
			return err
		}
	}
	if _, err := json.Marshal(token); err != nil {
		return errcode.New(errcode.InvalidUser, "the times of a token must be in the years 0 to 9999")
	}
	return nil
}

// createToken adds a token to u, a copy of a user's record. Repeating the request changes nothing. If the user already
// has the maximum number of tokens, the expired ones are deleted first.
func (t *Table) createToken(u *User, token Token, now time.Time) error {
	token.ID = token.Hash.ID()
	token.Created = now.UTC().Truncate(time.Millisecond)
	token.Roles = slices.Compact(slices.Sorted(slices.Values(token.Roles)))
	if old := u.token(token.Hash); old != nil && sameOptions(old.Token, token.Token) {
		return nil
	}
	if t.tokens[token.ID] != nil { // clients choose the hashes, so ids can collide on purpose
		return errcode.New(errcode.InvalidUser, "a token with the id %s already exists: generate another one", token.ID)
	}
	if token.Expired(now) {
		return errcode.New(errcode.InvalidUser, "expiry %s: must be after %s, the time on the leader",
			token.Expires.UTC().Format(time.RFC3339), now.UTC().Format(time.RFC3339))
	}
	for _, role := range token.Roles {
		if !slices.Contains(u.Roles, role) && !u.administrator() {
			return errcode.New(errcode.InvalidUser, "user %s does not have the role %s: assign it first", u.Name, role)
		}
	}
	if len(u.Tokens) >= api.MaxTokens {
		u.Tokens = slices.DeleteFunc(u.Tokens, func(old Token) bool { return old.Expired(now) })
	}
	if len(u.Tokens) >= api.MaxTokens {
		return errcode.New(errcode.InvalidUser, "user %s has the maximum of %d tokens: revoke some",
			u.Name, api.MaxTokens)
	}
	u.Tokens = append(u.Tokens, token)
	return nil
}

// sameOptions reports whether two tokens agree in all that their creator chooses.
func sameOptions(a, b api.Token) bool {
	never := new(time.Time) // stands in for a nil Expires
	sameExpiry := cmp.Or(a.Expires, never).Equal(*cmp.Or(b.Expires, never))
	return sameExpiry && a.Label == b.Label && slices.Equal(a.Roles, b.Roles)
}

func (u *User) revokeToken(id string) error {
	at := slices.IndexFunc(u.Tokens, func(token Token) bool { return token.ID == id })
	if at < 0 {
		return errcode.New(errcode.UnknownUser, "user %s has no token with the id %q", u.Name, id)
	}
	u.Tokens = slices.Delete(u.Tokens, at, at+1)
	return nil
}

// creatorName returns the CreatedBy of a token that a client creates.
func (d *draft) creatorName(author *Identity) string {
	switch {
	case d.level < catalog.SafeDefaultsLevel:
		return ""
	case author.isAdminKey():
		return "@key"
	}
	return author.Name
}

// TokensCreatedBy returns the tokens that someone with a user's password may have created: those that the user has
// created for itself or for others, and its own tokens whose creator is unknown. The result is never nil.
func (t *Table) TokensCreatedBy(name string) []api.UserToken {
	created := []api.UserToken{}
	for _, owner := range t.List() {
		for _, token := range owner.Tokens {
			if cmp.Or(token.CreatedBy, owner.Name) == name {
				created = append(created, api.UserToken{User: owner.Name, Token: token.Token})
			}
		}
	}
	return created
}

// RevokedBy returns the tokens that a change revokes because of who has created them.
func (t *Table) RevokedBy(m UserChange) []api.UserToken {
	switch {
	case m.RevokeTokens:
		return t.TokensCreatedBy(m.Name)
	case m.Op == UserDelete:
		goesWithTheUser := func(token api.UserToken) bool { return token.User == m.Name }
		return slices.DeleteFunc(t.TokensCreatedBy(m.Name), goesWithTheUser)
	}
	return nil
}

// CountDoubtfulTokens returns how many tokens of other users an administrator may have created, although they are not
// among [Table.TokensCreatedBy]. It is 0 for other users, who cannot create such tokens.
func (t *Table) CountDoubtfulTokens(name string) (n int) {
	if !t.user(name).administrator() {
		return 0
	}
	for _, owner := range t.users {
		for _, token := range owner.Tokens {
			if token.CreatedBy == "" && owner.Name != name {
				n++
			}
		}
	}
	return n
}

// Revocation returns the change that revokes a token.
func Revocation(token api.UserToken) UserChange {
	return UserChange{Op: UserRevokeToken, Name: token.User, Token: api.Token{ID: token.ID}}
}
