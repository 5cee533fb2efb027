// Package auth authenticates clients and decides what they may do.
//
// A [Store] follows the replicated [Table] of users, with their SCRAM credentials, grants and tokens, and returns the
// [Authorizer] for a client's [Identity]. A grant is a permission on a pattern of resources; a Kafka ACL is a grant
// with a flag that selects Kafka's rules. Tables and users are immutable, so they are safe for concurrent use.
//
// A [Keyring] holds the server's certificates and its admin keys: the file admin.key and the cluster secrets. An admin
// key authenticates as an administrator without the table, under a name that begins with "@".
//
// A table is stored as the value of one record, which is the JSON of a [storedTable]. TestGolden has an example.
//
// Kafka's ACLs can name a user before it has a password, and outlive the password, so a user stays in the table as long
// as it has a credential or a grant. Tokens alone do not keep it there. The ACLs for all users belong to the name
// [api.Everyone], which cannot authenticate.
package auth

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
)

const (
	// MaxBytes limits the size of the encoded user table, because each change appends the whole table to the log.
	MaxBytes = 2 << 20
	// version is the version of the format in which the user table is stored.
	version = 4
)

// User is a user with its credentials, sorted by their mechanisms. The zero value has no grants.
type User struct {
	api.User
	Credentials []scram.Credential

	tokenHashes []api.TokenHash // of Tokens, in the same order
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

// Everything is the grant that makes an administrator.
var Everything = api.Grant{Permission: api.PermissionAdmin, Pattern: "*"}

func (u *User) administrator() bool { return slices.Contains(u.Grants, Everything) }

// onGroups reports whether a grant applies to consumer groups.
func onGroups(g api.Grant) bool { return strings.HasPrefix(g.Pattern, api.GroupPrefix) }

// onTransactions reports whether a grant applies to transactional ids.
func onTransactions(g api.Grant) bool { return strings.HasPrefix(g.Pattern, api.TransactionPrefix) }

// onCluster reports whether a grant applies to the cluster itself.
func onCluster(g api.Grant) bool { return strings.HasPrefix(g.Pattern, api.ClusterPrefix) }

// onTopics reports whether a grant applies to topics, whose patterns have no prefix such as "group:".
func onTopics(g api.Grant) bool { return !onGroups(g) && !onTransactions(g) && !onCluster(g) }

// Matches reports whether the pattern of a grant covers a name.
func Matches(pattern, name string) bool {
	prefix, wild := strings.CutSuffix(pattern, "*")
	return pattern == name || wild && strings.HasPrefix(name, prefix)
}

// Table is a set of users. The zero value has none.
type Table struct {
	// seed is a random key from which fake SCRAM salts for unknown users are derived. A client that tries to log in
	// then cannot tell which users exist.
	seed             [32]byte
	users            map[string]*User
	tokens           map[api.TokenHash]ownedToken
	everyone         []api.Grant // the ACLs for all users
	restrictedGroups []string    // patterns of the groups on which some user has been granted read or admin
	version          uint64      // in the log: see [statelog.Follower.Version]
}

// List returns all users, sorted by name. The caller must not modify them.
func (t *Table) List() []*User {
	return slices.SortedFunc(maps.Values(t.users), func(a, b *User) int { return strings.Compare(a.Name, b.Name) })
}

// claim returns a user's identity with the credential for mechanism m, or with the first credential if m is 0. If there
// is none, it makes up a decoy that no password matches. The decoy's salt is the same on all nodes, so that
// authentication does not reveal which users exist.
func (t *Table) claim(name string, m scram.Mechanism) Identity {
	decoy := scram.Credential{Mechanism: max(m, scram.SHA256), Iterations: scram.Iterations}
	h := hmac.New(sha256.New, t.seed[:])
	h.Write(append([]byte{byte(decoy.Mechanism)}, name...))
	decoy.Salt = h.Sum(nil)[:scram.SaltSize]
	if u := t.users[name]; u != nil && u.Credential(m) != nil {
		return Identity{Name: name, Credential: *u.Credential(m), Exists: true}
	}
	return Identity{Name: name, Credential: decoy}
}

// storedTable is the JSON form in which the user table is stored in the log.
type storedTable struct {
	Version int          `json:"version"`
	Seed    []byte       `json:"seed"`  // 32 random bytes, for the salts of users that do not exist
	Users   []storedUser `json:"users"` // sorted by name
}

// storedUser is the JSON form of a user in the log.
type storedUser struct {
	Name        string             `json:"name"`
	Credentials []scram.Credential `json:"credentials,omitempty"`
	Grants      []api.Grant        `json:"grants,omitempty"`
	Tokens      []storedToken      `json:"tokens,omitempty"`
}

// storedToken is the JSON form of an access token in the log. Only the token's hash is stored.
type storedToken struct {
	Hash    api.TokenHash `json:"hash"`
	Label   string        `json:"label,omitempty"`
	Created time.Time     `json:"created"`
	Expires *time.Time    `json:"expires,omitempty"`
}

// encode returns the JSON in which the user table is stored in the log.
func (t *Table) encode() []byte {
	stored := storedTable{Version: version, Seed: t.seed[:]}
	for _, u := range t.List() {
		s := storedUser{Name: u.Name, Credentials: u.Credentials, Grants: u.Grants}
		for i, token := range u.Tokens {
			s.Tokens = append(s.Tokens, storedToken{u.tokenHashes[i], token.Label, token.Created, token.Expires})
		}
		stored.Users = append(stored.Users, s)
	}
	b, err := json.Marshal(stored)
	if err != nil {
		// Only a time outside the years 0 to 9999 can make Marshal fail, and checkToken has refused those. Writing an
		// empty table instead would lock out all users.
		panic(err)
	}
	return b
}

// ErrFormat is wrapped by the errors of Parse.
var ErrFormat = errors.New("invalid table of users")

// Parse decodes a stored user table, as encoded by [Table.Change]. The result does not refer to b.
func Parse(b []byte) (*Table, error) {
	var stored storedTable
	if err := json.Unmarshal(b, &stored); err != nil {
		return nil, fmt.Errorf("%w: %v", ErrFormat, err)
	}
	t := &Table{users: map[string]*User{}}
	if stored.Version != version || len(stored.Seed) != len(t.seed) {
		return nil, fmt.Errorf("%w: it does not have version %d", ErrFormat, version)
	}
	copy(t.seed[:], stored.Seed)
	for _, u := range stored.Users {
		if err := t.restore(u); err != nil {
			return nil, fmt.Errorf("%w: %v", ErrFormat, err)
		}
	}
	t.index()
	return t, nil
}

// restore adds a decoded user to the table, and validates its fields as if they had arrived as individual changes.
func (t *Table) restore(u storedUser) error {
	changes := []UserChange{{Op: UserAdd, Name: u.Name, Credentials: u.Credentials}}
	for _, g := range u.Grants {
		changes = append(changes, UserChange{Op: UserGrant, Name: u.Name, Grant: g})
	}
	for _, s := range u.Tokens {
		token := api.Token{Label: s.Label, Created: s.Created, Expires: s.Expires}
		changes = append(changes, UserChange{Op: UserCreateToken, Name: u.Name, Token: token, TokenHash: s.Hash})
	}
	for _, m := range changes {
		if err := checkFields(m); err != nil {
			return err
		}
		if err := t.apply(m); err != nil {
			return err
		}
	}
	return nil
}

// index builds the lookup structures that are derived from t.users.
func (t *Table) index() {
	t.tokens = map[api.TokenHash]ownedToken{}
	for name, u := range t.users {
		for i, hash := range u.tokenHashes {
			t.tokens[hash] = ownedToken{&u.Tokens[i], u}
		}
		if name == api.Everyone {
			t.everyone = u.Grants
		}
		for _, g := range u.Grants {
			// Once any user has an explicit read grant on a group, grants on topics no longer give access to that
			// group.
			if onGroups(g) && impliesPermission(g, api.PermissionRead) {
				t.restrictedGroups = append(t.restrictedGroups, g.Pattern)
			}
		}
	}
}
