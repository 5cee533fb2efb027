package auth

import (
	"context"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/fault"
)

// Faults of clients without a valid login.
var (
	ErrNoLogin    = fault.New(fault.Unauthenticated, "this server requires a login")
	ErrLoginEnded = fault.New(fault.Unauthenticated, "the login has ended: the user was deleted, or has another password")
)

// Identity is the user or key that a client has logged in as, or claims to be. The zero value is a client without a login.
type Identity struct {
	Name       string
	Credential scram.Credential // the login ends when the user has another one
	Exists     bool             // otherwise no password matches Credential
}

// IsUser reports whether id is that of a user, and not of a key or of a client without a login.
func (id *Identity) IsUser() bool { return id.Name != "" && !id.isKey() }

func (id *Identity) isKey() bool { return strings.HasPrefix(id.Name, "@") }

// Author returns the author of the changes that id asks for.
func (id *Identity) Author() Author {
	if !id.IsUser() {
		return Author{}
	}
	return Author{id.Name, id.Credential.Salt}
}

// Claim returns the identity that a client must prove to log in with this name. The error is a fault.
func (s *Store) Claim(ctx context.Context, name string) (Identity, error) {
	id := Identity{Name: name}
	if id.isKey() {
		id.Credential = new(Table).Credential(name)
		if key := s.keys.secrets.Load().keys[name]; key != nil {
			id.Credential, id.Exists = key(), true
		}
		return id, nil
	}
	t, err := s.Table(ctx, CatchUpWait)
	if err != nil {
		return id, err
	}
	if !s.loginRequired.Load() {
		return id, fault.New(fault.Unauthenticated, "this server has no users: connect without a login")
	}
	id.Credential, id.Exists = t.Credential(name), t.users[name] != nil
	return id, nil
}

// Rights say what a client may do at one moment. The methods that begin with Check return nil, or a fault that names the
// missing right.
type Rights struct {
	// Err is why the client has no rights at all: it needs a login, or the node cannot tell. Otherwise it is nil.
	Err error

	user  *User
	table *Table
}

var (
	noUsers = new(Table)
	// Observer has no grants, but a valid login. So it may see only the state of the server.
	Observer = Rights{user: new(User), table: noUsers}
	// All are the rights of keys, and of all clients of a cluster without users.
	All = Rights{user: &User{User: wire.User{Grants: []wire.Grant{everything}}}, table: noUsers}
)

// Authorize returns the present rights of an identity. It allocates only if the users have changed.
func (s *Store) Authorize(ctx context.Context, id *Identity) Rights {
	deny := func(err error) Rights { return Rights{Err: err, user: Observer.user, table: noUsers} }
	switch {
	case id.Name == "" && s.loginRequired.Load():
		return deny(ErrNoLogin)
	case id.isKey() && s.keys.secrets.Load().keys[id.Name] != nil:
		return All // keys work even if the table is damaged
	}
	t, err := s.Table(ctx, CatchUpWait)
	switch {
	case err != nil:
		return deny(err)
	case !s.loginRequired.Load() && !id.isKey():
		return All
	case id.Name == "":
		return deny(ErrNoLogin)
	}
	if u := t.users[id.Name]; u != nil && u.Credential == id.Credential {
		return Rights{user: u, table: t}
	}
	return deny(ErrLoginEnded)
}

// User returns the client's user with its grants, which the caller must not modify.
func (r Rights) User() wire.User { return r.user.User }

// Administrator reports whether the client may manage users and nodes, and read the whole log.
func (r Rights) Administrator() bool { return r.user.administrator() }

// May reports whether the client has a right on a topic. On reserved topics, administrators may describe and read, and no
// client has any other right. No client has any right on [wire.UsersTopic].
func (r Rights) May(right wire.Right, topic string) bool {
	if wire.ReservedTopic(topic) {
		reads := right == wire.RightDescribe || right == wire.RightDescribeConfigs || right == wire.RightRead
		return reads && topic != wire.UsersTopic && r.Administrator()
	}
	return slices.ContainsFunc(r.user.Grants, func(g wire.Grant) bool {
		return includes(g.Right, right) && !onGroups(g) && Matches(g.Pattern, topic)
	})
}

// CheckTopic is like May.
func (r Rights) CheckTopic(right wire.Right, topic string) error {
	switch {
	case r.May(right, topic):
		return nil
	case r.Err != nil:
		return r.Err
	case topic == wire.UsersTopic:
		return fault.New(fault.TopicForbidden, "only the server may use the topic %s", topic)
	case wire.ReservedTopic(topic) && r.Administrator():
		return fault.New(fault.InvalidTopic, "only the server may change %s", topic)
	}
	return fault.New(fault.TopicForbidden, "user %s lacks the right %s on topic %.250q", r.user.Name, right, topic)
}

// MayUseGroup reports whether the client has a right on a consumer group. All users that may read some topic may use a group,
// until a grant of read or admin reserves it.
func (r Rights) MayUseGroup(right wire.Right, group string) bool {
	if r.Administrator() {
		return true
	}
	if right == wire.RightDelete {
		right = wire.RightRead
	}
	name := wire.GroupPrefix + group
	free := !slices.ContainsFunc(r.table.reserved, func(pattern string) bool { return Matches(pattern, name) })
	return slices.ContainsFunc(r.user.Grants, func(g wire.Grant) bool {
		return includes(g.Right, right) && (onGroups(g) && Matches(g.Pattern, name) || !onGroups(g) && free)
	})
}

// CheckGroup is like MayUseGroup.
func (r Rights) CheckGroup(right wire.Right, group string) error {
	if r.Err != nil || r.MayUseGroup(right, group) {
		return r.Err
	}
	return fault.New(fault.GroupForbidden, "user %s lacks the right %s on group %.250q", r.user.Name, right, group)
}

// CheckAdministrator is like Administrator.
func (r Rights) CheckAdministrator() error {
	if r.Err != nil {
		return r.Err
	}
	return r.user.checkAdministrator()
}

// MayUseCluster reports whether the client has a right on the cluster.
func (r Rights) MayUseCluster(wire.Right) bool { return r.Administrator() }

// CheckCluster is like MayUseCluster.
func (r Rights) CheckCluster(right wire.Right) error {
	if r.Err != nil || r.MayUseCluster(right) {
		return r.Err
	}
	return fault.New(fault.ClusterForbidden, "user %s lacks the right %s on the cluster", r.user.Name, right)
}

// CheckWriter checks that the client may append to some topic.
func (r Rights) CheckWriter() error {
	writes := func(g wire.Grant) bool { return includes(g.Right, wire.RightWrite) && !onGroups(g) }
	if r.Err != nil || slices.ContainsFunc(r.user.Grants, writes) {
		return r.Err
	}
	return fault.New(fault.ClusterForbidden, "user %s has the right write on no topic", r.user.Name)
}

// CheckChange checks that a client with this identity may ask for a change of a user.
func (r Rights) CheckChange(m wire.UserChangeRequest, id *Identity) error {
	switch {
	case r.Err != nil:
		return r.Err
	case id.Name == "":
		return fault.New(fault.Unauthenticated, "there are no users yet: add the first one on a server's machine, with --key-file <data_dir>/%s", AdminKeyFile)
	}
	return r.table.checkAuthor(m, id.Author())
}
