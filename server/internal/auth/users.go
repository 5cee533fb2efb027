// Package auth decides who a client is and what it may do. A [Keyring] has the server's certificate, secrets and keys. A [Store]
// follows the [Table] of users, with their credentials and grants, and returns the [Rights] of an [Identity]. Tables and users
// never change, so they are safe for concurrent use.
//
// A table is stored as the value of one record:
//
//	| bytes | field                                                                                      |
//	|-------|--------------------------------------------------------------------------------------------|
//	| 0     | version: 1                                                                                 |
//	| 1-32  | random seed for the salts of users that do not exist                                       |
//	| 33-   | frames of net/PROTOCOL.md: for each user, sorted by name, the user change request that adds |
//	|       | it, and then one for each of its grants                                                    |
package auth

import (
	"bytes"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/fault"
)

const (
	// maxBytes bounds an encoded table, because each change appends all of it.
	maxBytes = 1 << 20
	version  = 1
)

// User is a user with its credential. The zero value has no grants.
type User struct {
	wire.User
	Credential scram.Credential
}

var everything = wire.Grant{Right: wire.RightAdmin, Pattern: "*"}

func (u *User) administrator() bool { return slices.Contains(u.Grants, everything) }

func (u *User) checkAdministrator() error {
	if u.administrator() {
		return nil
	}
	return fault.New(fault.ClusterForbidden, "user %s lacks the right admin on *", u.Name)
}

func includes(has, wanted wire.Right) bool {
	return has == wanted || has == wire.RightAdmin || wanted == wire.RightDescribe || wanted == wire.RightDescribeConfigs
}

func onGroups(g wire.Grant) bool { return strings.HasPrefix(g.Pattern, wire.GroupPrefix) }

// Matches reports whether the pattern of a grant covers a name.
func Matches(pattern, name string) bool {
	prefix, wild := strings.CutSuffix(pattern, "*")
	return pattern == name || wild && strings.HasPrefix(name, prefix)
}

// Table is a set of users. The zero value has none.
type Table struct {
	seed     [32]byte
	users    map[string]*User
	reserved []string // the patterns of all grants that allow using consumer groups
	version  uint64   // in the log: see [statelog.Follower.Version]
}

// List returns all users, sorted by name. The caller must not modify their grants.
func (t *Table) List() (all []wire.User) {
	for _, name := range slices.Sorted(maps.Keys(t.users)) {
		all = append(all, t.users[name].User)
	}
	return all
}

// Credential returns a user's credential. For an unknown name, it returns a credential that no password matches. Its salt
// is the same on all nodes, so that a login does not reveal which users exist.
func (t *Table) Credential(name string) scram.Credential {
	h := hmac.New(sha256.New, t.seed[:])
	h.Write([]byte(name))
	c := scram.Credential{Iterations: scram.Iterations, Salt: [scram.SaltSize]byte(h.Sum(nil))}
	if u := t.users[name]; u != nil {
		c = u.Credential
	}
	return c
}

// Author is the user that has asked for a change. The zero value stands for a key.
type Author struct {
	Name string
	Salt [scram.SaltSize]byte // of the credential that the user has logged in with
}

// Change returns the encoded table after a change. The first user becomes an administrator. Adding a user again with the
// same credential succeeds, so that clients can retry. The error is a fault.
func (t *Table) Change(m wire.UserChangeRequest, by Author) ([]byte, error) {
	if err := t.checkAuthor(m, by); err != nil { // otherwise a waiting change could undo the lockout of its author
		return nil, err
	}
	next := &Table{seed: t.seed, users: map[string]*User{}}
	maps.Copy(next.users, t.users)
	if err := next.apply(m); err != nil {
		return nil, err
	}
	if len(t.users) == 0 {
		_, _ = rand.Read(next.seed[:]) // never fails
		next.users[m.Name].Grants = []wire.Grant{everything}
	}
	if t.hasAdministrator() && !next.hasAdministrator() {
		return nil, fault.New(fault.InvalidUser, "%s is the last administrator: first grant admin on * to another user", m.Name)
	}
	b := next.encode()
	if len(b) > maxBytes || len(next.users) > wire.MaxUsers {
		return nil, fault.New(fault.InvalidUser, "too many users and grants: the limits are %d users and %d bytes", wire.MaxUsers, maxBytes)
	}
	return b, nil
}

// checkAuthor returns a fault unless the author of a change may make it.
func (t *Table) checkAuthor(m wire.UserChangeRequest, by Author) error {
	switch u := t.users[by.Name]; {
	case by.Name == "":
		return nil
	case u == nil || u.Credential.Salt != by.Salt:
		return ErrLoginEnded
	case m.Op == wire.UserPassword && m.Name == u.Name:
		return nil
	default:
		return u.checkAdministrator()
	}
}

func (t *Table) hasAdministrator() bool {
	return slices.ContainsFunc(slices.Collect(maps.Values(t.users)), (*User).administrator)
}

var (
	validName    = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9._@-]*$`)
	validPattern = regexp.MustCompile(`^(\*|[a-zA-Z0-9._-]+\*?|group:(\*|[^*\pC]+\*?))$`)
)

// apply changes a table that is not in use yet.
func (t *Table) apply(m wire.UserChangeRequest) error {
	u := &User{User: wire.User{Name: m.Name}}
	switch old := t.users[m.Name]; {
	case !validName.MatchString(m.Name) || len(m.Name) > wire.MaxUserName:
		return fault.New(fault.InvalidUser, "user name %.100q: must start with a letter or digit, and have up to %d letters, digits, '.', '_', '@' and '-'", m.Name, wire.MaxUserName)
	case old == nil && m.Op != wire.UserAdd:
		return fault.New(fault.UnknownUser, "there is no user %s", m.Name)
	case old != nil && m.Op == wire.UserAdd && old.Credential != m.Credential:
		return fault.New(fault.InvalidUser, "user %s exists already", m.Name)
	case old != nil:
		*u = *old
	}
	t.users[m.Name] = u
	switch m.Op {
	case wire.UserAdd, wire.UserPassword:
		u.Credential = m.Credential
		if u.Credential.Iterations != scram.Iterations {
			return fault.New(fault.InvalidUser, "credential with %d iterations: must have %d", u.Credential.Iterations, scram.Iterations)
		}
	case wire.UserDelete:
		delete(t.users, m.Name)
	case wire.UserGrant:
		return u.grant(m.Grant)
	case wire.UserRevoke:
		i := slices.Index(u.Grants, m.Grant)
		if i < 0 {
			return fault.New(fault.UnknownUser, "user %s has no grant of %s on %.300q", m.Name, m.Grant.Right, m.Grant.Pattern)
		}
		u.Grants = slices.Concat(u.Grants[:i], u.Grants[i+1:])
	}
	return nil
}

func (u *User) grant(g wire.Grant) error {
	switch {
	case !validPattern.MatchString(g.Pattern) || len(g.Pattern) > wire.MaxPattern || strings.ToValidUTF8(g.Pattern, "") != g.Pattern:
		return fault.New(fault.InvalidUser, "%.300q: must be a topic, a prefix followed by *, or either of them after %q", g.Pattern, wire.GroupPrefix)
	case onGroups(g) && g.Right == wire.RightWrite:
		return fault.New(fault.InvalidUser, "consumer groups have no right write: their members need read")
	case slices.Contains(u.Grants, g):
	case len(u.Grants) == wire.MaxGrants:
		return fault.New(fault.InvalidUser, "user %s has the maximum of %d grants: replace some with a prefix", u.Name, wire.MaxGrants)
	default:
		u.Grants = append(slices.Clip(u.Grants), g)
	}
	return nil
}

func (t *Table) encode() []byte {
	b := append([]byte{version}, t.seed[:]...)
	for _, u := range t.List() {
		b = wire.UserChangeRequest{Op: wire.UserAdd, Name: u.Name, Credential: t.users[u.Name].Credential}.AppendTo(b)
		for _, g := range u.Grants {
			b = wire.UserChangeRequest{Op: wire.UserGrant, Name: u.Name, Grant: g}.AppendTo(b)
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
			return t, nil
		}
		var m wire.UserChangeRequest
		if err == nil {
			m, err = wire.Parse[wire.UserChangeRequest](f.Payload)
		}
		if err == nil {
			err = t.apply(m)
		}
		if err != nil {
			return nil, fmt.Errorf("%w: %v", ErrFormat, err)
		}
		if onGroups(m.Grant) && includes(m.Grant.Right, wire.RightRead) {
			t.reserved = append(t.reserved, m.Grant.Pattern)
		}
	}
}
