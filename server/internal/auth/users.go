// Package auth decides who a client is and what it may do. A [Keyring] has the server's certificate, secrets and keys. A [Store]
// follows the [Table] of users, with their credentials, grants and tokens, and returns the [Rights] of an [Identity]. Tables and
// users never change, so they are safe for concurrent use.
//
// A table is stored as the value of one record:
//
//	| bytes | field                                                                                      |
//	|-------|--------------------------------------------------------------------------------------------|
//	| 0     | version: 2                                                                                 |
//	| 1-32  | random seed for the salts of users that do not exist                                       |
//	| 33-   | frames of net/PROTOCOL.md: for each user, sorted by name, the user change request that adds |
//	|       | it with its 0 to 2 credentials, and then one for each of its grants and tokens             |
//
// Kafka's ACLs can name a user before it has a password, and outlive the password. So a user is in the table as long as it has a
// credential or a grant. The ACLs for all users belong to the name [wire.Everyone], which cannot log in.
// Tokens do not keep a user in the table.
package auth

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
)

const (
	// maxBytes bounds an encoded table, because each change appends all of it.
	maxBytes = 1 << 20
	version  = 2
)

// User is a user with its credentials, sorted by their mechanisms. The zero value has no grants.
type User struct {
	wire.User
	Credentials []scram.Credential

	hashes []wire.TokenHash // of Tokens, in the same order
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
var Everything = wire.Grant{Right: wire.RightAdmin, Pattern: "*"}

func (u *User) administrator() bool { return slices.Contains(u.Grants, Everything) }

func onGroups(g wire.Grant) bool { return strings.HasPrefix(g.Pattern, wire.GroupPrefix) }

func onTransactions(g wire.Grant) bool { return strings.HasPrefix(g.Pattern, wire.TransactionPrefix) }

func onCluster(g wire.Grant) bool { return strings.HasPrefix(g.Pattern, wire.ClusterPrefix) }

func onTopics(g wire.Grant) bool { return !onGroups(g) && !onTransactions(g) && !onCluster(g) }

// Matches reports whether the pattern of a grant covers a name.
func Matches(pattern, name string) bool {
	prefix, wild := strings.CutSuffix(pattern, "*")
	return pattern == name || wild && strings.HasPrefix(name, prefix)
}

// Table is a set of users. The zero value has none.
type Table struct {
	seed     [32]byte
	users    map[string]*User
	tokens   map[wire.TokenHash]ownedToken
	everyone []wire.Grant // the ACLs for all users
	reserved []string     // the patterns of all grants that allow using consumer groups
	version  uint64       // in the log: see [statelog.Follower.Version]
}

// List returns all users, sorted by name. The caller must not modify them.
func (t *Table) List() []*User {
	return slices.SortedFunc(maps.Values(t.users), func(a, b *User) int { return strings.Compare(a.Name, b.Name) })
}

// claim returns the identity that a client must prove with a mechanism, or with any if m is 0. Without such a credential, it
// invents one that no password matches. Its salt is the same on all nodes, so that a login does not reveal which users exist.
func (t *Table) claim(name string, m scram.Mechanism) Identity {
	invented := scram.Credential{Mechanism: max(m, scram.SHA256), Iterations: scram.Iterations}
	h := hmac.New(sha256.New, t.seed[:])
	h.Write(append([]byte{byte(invented.Mechanism)}, name...))
	invented.Salt = h.Sum(nil)[:scram.SaltSize]
	if u := t.users[name]; u != nil && u.Credential(m) != nil {
		return Identity{Name: name, Credential: *u.Credential(m), Exists: true}
	}
	return Identity{Name: name, Credential: invented}
}

func (t *Table) encode() []byte {
	b := append([]byte{version}, t.seed[:]...)
	for _, u := range t.List() {
		b = wire.UserChangeRequest{Op: wire.UserAdd, Name: u.Name, Credentials: u.Credentials}.AppendTo(b)
		for _, g := range u.Grants {
			b = wire.UserChangeRequest{Op: wire.UserGrant, Name: u.Name, Grant: g}.AppendTo(b)
		}
		for i, token := range u.Tokens {
			b = wire.UserChangeRequest{Op: wire.UserCreateToken, Name: u.Name, Token: token, TokenHash: u.hashes[i]}.AppendTo(b)
		}
	}
	return b
}

// ErrFormat is wrapped by the errors of Parse.
var ErrFormat = errors.New("invalid table of users")

// Parse parses the result of [Table.Change]. The table does not refer to b.
func Parse(b []byte) (*Table, error) {
	t := &Table{users: map[string]*User{}}
	if len(b) < 1+len(t.seed) || b[0] != version {
		return nil, fmt.Errorf("%w: it does not have version %d", ErrFormat, version)
	}
	frames := wire.NewDecoder(bytes.NewReader(b[1+copy(t.seed[:], b[1:]):]), maxBytes)
	for {
		f, err := frames.Read()
		if err == io.EOF {
			t.index()
			return t, nil
		}
		var m wire.UserChangeRequest
		if err == nil {
			m, err = wire.Parse[wire.UserChangeRequest](f.Payload)
		}
		if err == nil {
			err = checkFields(m)
		}
		if err == nil {
			err = t.apply(m)
		}
		if err != nil {
			return nil, fmt.Errorf("%w: %v", ErrFormat, err)
		}
	}
}

// index fills in the fields that follow from the users.
func (t *Table) index() {
	t.tokens = map[wire.TokenHash]ownedToken{}
	for name, u := range t.users {
		for i, hash := range u.hashes {
			t.tokens[hash] = ownedToken{&u.Tokens[i], u}
		}
		if name == wire.Everyone {
			t.everyone = u.Grants
		}
		for _, g := range u.Grants {
			if onGroups(g) && includes(g, wire.RightRead) {
				t.reserved = append(t.reserved, g.Pattern)
			}
		}
	}
}
