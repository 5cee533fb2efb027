package auth

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"maps"
	"regexp"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/server/internal/errcode"
)

// UserOp is the kind of a [UserChange].
type UserOp uint8

// The kinds of changes.
const (
	// UserAdd adds a user with credentials.
	UserAdd UserOp = 1 + iota
	// UserPassword replaces all credentials of a user.
	UserPassword
	// UserDelete deletes a user.
	UserDelete
	// UserGrant adds a grant to a user.
	UserGrant
	// UserRevoke removes a user's grants with this permission and pattern, whether they are ACLs or not.
	UserRevoke
	// UserSetCredentials replaces the credentials of some mechanisms, and adds the user if necessary.
	UserSetCredentials
	// UserDeleteCredential deletes the credential of one mechanism. The user keeps its grants, but loses its tokens
	// with its last credential.
	UserDeleteCredential
	// UserCreateToken adds a token to a user. The server sets the token's ID and Created.
	UserCreateToken
	// UserRevokeToken removes the user's token with this ID.
	UserRevokeToken
)

// UserChange changes one user. A follower passes it to the leader as JSON.
type UserChange struct {
	Op          UserOp
	Name        string
	Credentials []scram.Credential `json:",omitzero"` // only for UserAdd, UserPassword and UserSetCredentials
	Mechanism   scram.Mechanism    `json:",omitzero"` // only for UserDeleteCredential
	Grant       api.Grant          `json:",omitzero"` // only for UserGrant and UserRevoke
	// Token is set for UserCreateToken, without the ID, and for UserRevokeToken, with only the ID.
	Token     api.Token     `json:",omitzero"`
	TokenHash api.TokenHash `json:",omitzero"` // only for UserCreateToken
}

// Change applies changes to a copy of the user table, and returns the copy encoded. author is the client that has
// requested them. Change fails if any change is invalid or not allowed. The first user becomes an administrator. Adding
// the same user or token again succeeds, so that clients can retry.
func (t *Table) Change(changes []UserChange, author Identity) ([]byte, error) {
	permissions := All
	// Look up the author's permissions again. They may have been revoked while the request waited, and the request
	// could otherwise grant them back.
	if author.IsUser() {
		permissions = t.permissions(&author)
	}
	next := &Table{seed: t.seed, users: map[string]*User{}}
	maps.Copy(next.users, t.users)
	for _, m := range changes {
		if err := cmp.Or(permissions.CheckChange(m, &author), Validate(m)); err != nil {
			return nil, err
		}
		if err := next.changeUser(m); err != nil {
			return nil, err
		}
		if u := t.users[m.Name]; u != nil && u.canAdminister() && !next.hasAdministrator() {
			return nil, errcode.New(errcode.InvalidUser,
				"%s is the last administrator: first grant admin on * to another user", m.Name)
		}
	}
	b := next.encode()
	if len(b) > MaxBytes || len(next.users) > api.MaxUsers {
		return nil, errcode.New(errcode.InvalidUser,
			"too many users, grants and tokens: the limits are %d users and %d bytes", api.MaxUsers, MaxBytes)
	}
	createsToken := slices.ContainsFunc(changes, func(m UserChange) bool { return m.Op == UserCreateToken })
	if createsToken && len(b) > maxTokenBytes && !permissions.Administrator() {
		return nil, errcode.New(errcode.InvalidUser,
			"users, grants and tokens would take more than %d bytes: revoke tokens, "+
				"or ask an administrator to create this one",
			maxTokenBytes)
	}
	return b, nil
}

// changeUser applies a client's change to one user. It makes the first user an administrator, and removes a user that
// is left with neither credentials nor grants.
func (t *Table) changeUser(change UserChange) error {
	isFirstUser := len(t.users) == 0
	if isFirstUser && len(change.Credentials) == 0 {
		return errcode.New(errcode.UnknownUser, "there is no user %s: add an administrator first", change.Name)
	}
	if err := t.applyRequest(change); err != nil {
		return err
	}
	u := t.users[change.Name]
	if isFirstUser {
		// A new table needs a seed for the fake SCRAM salts that hide which user names do not exist.
		_, _ = rand.Read(t.seed[:]) // never fails
		u.Grants = []api.Grant{Everything}
	} else if len(u.Credentials) == 0 && len(u.Grants) == 0 {
		delete(t.users, change.Name)
	}
	return nil
}

// applyRequest applies a change that a client has requested. Unlike apply, which also loads stored users, it checks
// that a new token is unique and has not expired.
func (t *Table) applyRequest(m UserChange) error {
	if m.Op == UserCreateToken {
		return t.createToken(m, time.Now())
	}
	return t.apply(m)
}

// canAdminister reports whether u is an administrator with a password.
func (u *User) canAdminister() bool { return u.administrator() && len(u.Credentials) > 0 }

func (t *Table) hasAdministrator() bool {
	for _, u := range t.users {
		if u.canAdminister() {
			return true
		}
	}
	return false
}

var (
	// plainName matches the names that UserAdd accepts. Kafka's tools may use others, such as the subject of a
	// certificate.
	plainName = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9._@-]{0,63}$`)
	// validName matches any name that a user can have: printable text that does not begin with @.
	validName = regexp.MustCompile(`^[^@\pC]\PC*$`)
	// validPattern matches the resources of a grant, such as *, orders, logs.*, group:billing or cluster:kafka-cluster.
	validPattern = regexp.MustCompile(
		`^(\*|[a-zA-Z0-9._-]+\*?|(group|transaction):(\*|[^*\pC]+\*?)|cluster:kafka-cluster\*?)$`)
)

// CheckNewName returns an error unless [UserAdd] accepts a name.
func CheckNewName(name string) error {
	if !plainName.MatchString(name) {
		return errcode.New(errcode.InvalidUser,
			"user name %.100q: must start with a letter or digit, and have up to 64 letters, digits, '.', '_', "+
				"'@' and '-'",
			name)
	}
	return nil
}

// Validate checks that a change is well-formed, regardless of which users exist.
func Validate(m UserChange) error {
	if m.Op == UserAdd {
		if err := CheckNewName(m.Name); err != nil {
			return err
		}
	}
	if len(m.Credentials) == 0 && (m.Op == UserAdd || m.Op == UserPassword || m.Op == UserSetCredentials) {
		return errcode.New(errcode.InvalidUser, "user %.100q needs a credential", m.Name)
	}
	return checkFields(m)
}

// checkFields validates the user name, credentials, grant and token in a change.
func checkFields(m UserChange) error {
	switch {
	case !validName.MatchString(m.Name) || len(m.Name) > api.MaxUserName || !utf8.ValidString(m.Name):
		return errcode.New(errcode.InvalidUser,
			"user name %.100q: must have 1 to %d bytes of printable text, and not start with @",
			m.Name, api.MaxUserName)
	case m.Name == api.Everyone && (len(m.Credentials) > 0 || m.Op == UserGrant && !m.Grant.ACL):
		return errcode.New(errcode.InvalidUser, "the name * means all users, and can have only ACLs")
	case m.Op == UserGrant:
		return checkGrant(m.Grant)
	case m.Op == UserCreateToken:
		return checkToken(m)
	}
	for i, c := range m.Credentials {
		switch {
		case !slices.Contains(scram.Mechanisms, c.Mechanism):
			return errcode.New(errcode.InvalidUser, "mechanism %d: must be %d or %d",
				c.Mechanism, scram.SHA256, scram.SHA512)
		case i > 0 && c.Mechanism <= m.Credentials[i-1].Mechanism:
			return errcode.New(errcode.InvalidUser, "the mechanisms of the credentials must ascend")
		case c.Iterations < scram.MinIterations || c.Iterations > scram.MaxIterations:
			return errcode.New(errcode.InvalidUser, "%d iterations: must be %d to %d",
				int32(c.Iterations), scram.MinIterations, scram.MaxIterations)
		case len(c.Salt) > scram.MaxSalt:
			return errcode.New(errcode.InvalidUser, "salt of %d bytes: must have at most %d",
				len(c.Salt), scram.MaxSalt)
		case len(c.StoredKey) != c.Mechanism.KeySize() || len(c.ServerKey) != c.Mechanism.KeySize():
			return errcode.New(errcode.InvalidUser, "the keys of mechanism %d must have %d bytes",
				c.Mechanism, c.Mechanism.KeySize())
		}
	}
	return nil
}

// checkGrant validates a grant's permission and resource pattern. Kafka ACLs allow more combinations than Zue's own
// grants.
func checkGrant(g api.Grant) error {
	switch {
	case g.Permission < api.PermissionDescribe || g.Permission > api.MaxPermission:
		return errcode.New(errcode.InvalidUser, "%s does not exist", g.Permission)
	case !validPattern.MatchString(g.Pattern) || len(g.Pattern) > api.MaxPattern || !utf8.ValidString(g.Pattern):
		return errcode.New(errcode.InvalidUser,
			"%.300q: must be a topic, a prefix followed by *, or either of them after %q or %q",
			g.Pattern, api.GroupPrefix, api.TransactionPrefix)
	case !g.ACL && onTransactions(g) && g.Permission != api.PermissionWrite && g.Permission != api.PermissionDescribe:
		return errcode.New(errcode.InvalidUser, "permission %s on transactional ids: must be write or describe",
			g.Permission)
	case g.ACL:
		return nil
	case existsOnlyInACLs(g.Permission) || onCluster(g):
		return errcode.New(errcode.InvalidUser, "only an ACL can allow %s on %s: use kafka-acls",
			g.Permission, g.Pattern)
	case onGroups(g) && g.Permission == api.PermissionWrite:
		return errcode.New(errcode.InvalidUser, "consumer groups have no write permission: their members need read")
	}
	return nil
}

// apply makes one validated change to a user. It modifies t, which must not be shared yet. A deleted user remains as an
// empty entry, for the caller to remove.
func (t *Table) apply(change UserChange) error {
	// Work on a copy, because older tables share the user. As in Kafka, an ACL may name a user that does not exist yet.
	u := &User{User: api.User{Name: change.Name}}
	if old := t.users[change.Name]; old != nil {
		*u = *old
	} else if change.Op != UserAdd && change.Op != UserSetCredentials && !change.Grant.ACL {
		return errcode.New(errcode.UnknownUser, "there is no user %s", change.Name)
	}
	t.users[change.Name] = u
	switch change.Op {
	case UserAdd:
		// Adding a user again with the same credentials succeeds, so that clients can retry.
		same := func(a, b scram.Credential) bool { return bytes.Equal(a.StoredKey, b.StoredKey) }
		if len(u.Credentials) > 0 && !slices.EqualFunc(u.Credentials, change.Credentials, same) {
			return errcode.New(errcode.InvalidUser, "user %s already exists", change.Name)
		}
		u.Credentials = change.Credentials
	case UserPassword:
		u.Credentials = change.Credentials
	case UserSetCredentials:
		for _, c := range change.Credentials {
			u.Credentials = append(u.credentialsWithout(c.Mechanism), c)
		}
		slices.SortFunc(u.Credentials, func(a, b scram.Credential) int { return cmp.Compare(a.Mechanism, b.Mechanism) })
	case UserDeleteCredential:
		u.deleteCredential(change.Mechanism)
	case UserDelete:
		*u = User{User: api.User{Name: change.Name}}
	case UserGrant:
		return u.grant(change.Grant)
	case UserRevoke:
		return u.revoke(change.Grant)
	case UserCreateToken:
		return u.addToken(change.Token, change.TokenHash)
	case UserRevokeToken:
		return u.revokeToken(change.Token.ID)
	}
	return nil
}

// deleteCredential deletes the user's credential for a SCRAM mechanism. Deleting the last one also deletes the user's
// tokens, because this is how Kafka's tools lock a user out.
func (u *User) deleteCredential(m scram.Mechanism) {
	rest := u.credentialsWithout(m)
	if len(rest) == 0 && len(u.Credentials) > 0 {
		u.Tokens, u.tokenHashes = nil, nil
	}
	u.Credentials = rest
}

func (u *User) credentialsWithout(m scram.Mechanism) []scram.Credential {
	return slices.DeleteFunc(slices.Clone(u.Credentials), func(c scram.Credential) bool { return c.Mechanism == m })
}

// grant gives the user a permission, unless the user already has it.
func (u *User) grant(g api.Grant) error {
	switch {
	case slices.Contains(u.Grants, g):
	case len(u.Grants) == api.MaxGrants:
		return errcode.New(errcode.InvalidUser, "user %s has the maximum of %d grants: replace some with a prefix",
			u.Name, api.MaxGrants)
	default:
		// Clip forces a copy, because older versions of the user table share the slice.
		u.Grants = append(slices.Clip(u.Grants), g)
	}
	return nil
}

// revoke removes the user's grants with the permission and pattern of g. If g is a Kafka ACL, finding none is not an
// error, and the grant that makes the user an administrator is kept.
func (u *User) revoke(g api.Grant) error {
	before := len(u.Grants)
	u.Grants = slices.DeleteFunc(slices.Clone(u.Grants), func(held api.Grant) bool {
		keepsAdministrator := g.ACL && held == Everything
		return held.Permission == g.Permission && held.Pattern == g.Pattern && !keepsAdministrator
	})
	if len(u.Grants) == before && !g.ACL {
		return errcode.New(errcode.UnknownUser, "user %s has no grant of %s on %.300q", u.Name, g.Permission, g.Pattern)
	}
	return nil
}
