// Package auth authenticates clients and decides what they may do. docs/internals/permissions.md has the design.
//
// A [Store] follows the replicated [Table] of users and ACLs, and returns the [Authorizer] for a client's [Identity].
// Tables and users are immutable, so they are safe for concurrent use.
//
// A [Keyring] holds the server's certificates and its admin keys: the file admin.key and the cluster secrets. An admin
// key authenticates as an administrator without the table, under a name that begins with "@".
package auth

import (
	"crypto/hmac"
	"crypto/sha256"
	"maps"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/server/internal/quota"
)

// User is what the table knows about a user, apart from its ACLs. It is stored as JSON.
type User struct {
	Name string `json:"-"`
	// ID tells the user from deleted ones that had its name. It is random, and is set with the first password. It is
	// empty if that was set below [catalog.SafeDefaultsLevel].
	ID          string             `json:"id,omitempty"`
	Credentials []scram.Credential `json:"credentials,omitempty"` // sorted by mechanism
	Roles       []string           `json:"roles,omitempty"`       // sorted
	Tokens      []Token            `json:"tokens,omitempty"`      // the oldest first
	// FromKafka says that Kafka's protocol has set all of the credentials, so that they may have different passwords.
	FromKafka bool `json:"from_kafka,omitempty"`
	// LostPassword says that the user's last credential was once deleted, so that its next password is not its first.
	LostPassword bool `json:"lost_password,omitempty"`

	stored []byte // the value of the user's record
}

// Credential returns the credential of a mechanism, or nil. For mechanism 0, it returns the first one.
func (u *User) Credential(m scram.Mechanism) *scram.Credential {
	for i := range u.Credentials {
		if m == 0 || u.Credentials[i].Mechanism == m {
			return &u.Credentials[i]
		}
	}
	return nil
}

// hasHadPassword reports whether the user has a password, or is known to have had one.
func (u *User) hasHadPassword() bool { return len(u.Credentials) > 0 || u.LostPassword }

func (u *User) administrator() bool { return slices.Contains(u.Roles, api.AdminRole) }

// isSSO reports whether a user name comes from single sign-on.
func isSSO(name string) bool { return strings.HasPrefix(name, api.SSOPrefix) }

// Table is a set of users and ACLs. The zero value has none.
type Table struct {
	header header
	users  map[string]*User
	acls   map[Principal]*aclSet
	tokens map[string]*User // the owner of each token, by the token's id
	quotas *quota.Set
	// denyingSSORoles has the sorted roles from single sign-on that have, or have had, a deny ACL.
	denyingSSORoles []string

	digest  [sha256.Size]byte // of the records that the table has, whatever header.Digest says
	bytes   int               // of the keys and values of these records
	version uint64            // in the log: see [statelog.Follower.Version]
}

// noUser stands for a user without a record.
var noUser = new(User)

// user returns the record of a user, or noUser.
func (t *Table) user(name string) *User {
	if u := t.users[name]; u != nil {
		return u
	}
	return noUser
}

// Exists reports whether a user has a password, a role or an ACL that allows something. As in Kafka, ACLs can name a
// user before it has a password, and outlive the password.
func (t *Table) Exists(name string) bool {
	u := t.user(name)
	return len(u.Credentials) > 0 || len(u.Roles) > 0 || t.acls[Principal{Name: name}].allowsSomething()
}

// acceptsCertificate is like Exists, but ignores roles that allow nothing. Otherwise, assigning a role that only denies
// would let a certificate in, and give it the permissions of [api.Everyone].
func (t *Table) acceptsCertificate(name string) bool {
	allows := func(role string) bool {
		return isBuiltIn(role) || t.acls[Principal{Name: role, IsRole: true}].allowsSomething()
	}
	u := t.user(name)
	return len(u.Credentials) > 0 || t.acls[Principal{Name: name}].allowsSomething() ||
		slices.ContainsFunc(u.Roles, allows)
}

func isBuiltIn(role string) bool { return role == api.AdminRole || role == api.MonitorRole }

// List returns the users that have more than ACLs, sorted by name. The caller must not modify them.
func (t *Table) List() []*User {
	return slices.SortedFunc(maps.Values(t.users), func(a, b *User) int { return strings.Compare(a.Name, b.Name) })
}

// Principals returns the users and roles that have ACLs, in no particular order.
func (t *Table) Principals() []Principal { return slices.Collect(maps.Keys(t.acls)) }

// ACLs returns the ACLs of a user or a role, sorted by pattern.
func (t *Table) ACLs(p Principal) []api.ACL { return t.acls[p].list() }

// UserNames returns the sorted names of all users, including those that have only ACLs, such as [api.Everyone].
func (t *Table) UserNames() []string {
	names := slices.Collect(maps.Keys(t.users))
	for p := range t.acls {
		if !p.IsRole && t.users[p.Name] == nil {
			names = append(names, p.Name)
		}
	}
	slices.Sort(names)
	return names
}

// Describe returns a user without its secrets. Its lists are never nil.
func (t *Table) Describe(name string) api.User {
	u := t.user(name)
	described := api.User{
		Name:   name,
		Roles:  append([]string{}, u.Roles...),
		ACLs:   t.ACLs(Principal{Name: name}),
		Tokens: []api.Token{},
	}
	for _, token := range u.Tokens {
		described.Tokens = append(described.Tokens, token.Token)
	}
	return described
}

// Roles returns all roles, including the built-in ones, each with the sorted names of its users.
func (t *Table) Roles() map[string][]string {
	roles := map[string][]string{api.AdminRole: {}, api.MonitorRole: {}}
	for p := range t.acls {
		if p.IsRole {
			roles[p.Name] = []string{}
		}
	}
	for _, u := range t.List() {
		for _, role := range u.Roles {
			roles[role] = append(roles[role], u.Name)
		}
	}
	return roles
}

// claim returns a user's identity with the credential for mechanism m, or with the first credential if m is 0. If there
// is none, it makes up a decoy that no password matches. The decoy's salt is the same on all nodes, so that
// authentication does not reveal which users exist.
func (t *Table) claim(name string, m scram.Mechanism) Identity {
	decoy := scram.Credential{Mechanism: max(m, scram.SHA256), Iterations: scram.Iterations}
	h := hmac.New(sha256.New, t.header.Seed)
	h.Write(append([]byte{byte(decoy.Mechanism)}, name...))
	decoy.Salt = h.Sum(nil)[:scram.SaltSize]
	if c := t.user(name).Credential(m); c != nil {
		return Identity{Name: name, Credential: *c, Exists: true}
	}
	return Identity{Name: name, Credential: decoy}
}
