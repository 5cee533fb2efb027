package auth

import (
	"bytes"
	"context"
	"crypto/x509"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Faults of clients without a valid login.
var (
	ErrNoAuth    = errcode.New(errcode.Unauthenticated, "this server requires a login")
	ErrAuthEnded = errcode.New(errcode.Unauthenticated, "the login has ended: the user was deleted, or has another password")
)

// ErrReconnect replaces ErrNoAuth for an identity that is Unchecked. The protocol must close the connection.
var ErrReconnect = errcode.New(errcode.Overloaded, "this node had no users when the client showed its certificate: connect again")

// Identity is the user or key that a client has logged in as, or claims to be. The zero value is a client without a login.
type Identity struct {
	Name       string
	Credential scram.Credential // the login ends when the user has another one
	Exists     bool             // otherwise no password matches Credential
	Certified  bool             // the client has shown the user's certificate, and has no Credential
	Token      api.TokenHash    // unless it is zero, the client has shown this token, and has no Credential
	Unchecked  bool             // the client has no login, but showed a certificate before the node had seen users
	// CertificateErr says why the certificate of a client without a login was not accepted.
	CertificateErr error `json:"-"`
}

// IsUser reports whether id is that of a user, and not of a key or of a client without a login.
func (id *Identity) IsUser() bool { return id.Name != "" && !id.isKey() }

func (id *Identity) isKey() bool { return strings.HasPrefix(id.Name, "@") }

func (id *Identity) hasToken() bool { return id.Token != api.TokenHash{} }

// noAuth returns the fault for a client that needs a login, and has none.
func (id *Identity) noAuth() error {
	if id.Unchecked {
		return ErrReconnect
	}
	if id.CertificateErr != nil {
		return id.CertificateErr
	}
	return ErrNoAuth
}

// Author returns what the leader needs to tell whether a login has ended. It has nothing that helps to guess the password.
func (id *Identity) Author() Identity {
	author := *id
	author.Credential = scram.Credential{Mechanism: id.Credential.Mechanism, StoredKey: id.Credential.StoredKey}
	return author
}

// Claim returns the identity that a client must prove to log in with this name and mechanism. Mechanism 0 stands for the first one
// that the user has. The error is a fault.
func (s *Store) Claim(ctx context.Context, name string, m scram.Mechanism) (Identity, error) {
	if strings.HasPrefix(name, "@") {
		if key := s.keys.secrets.Load().keys[name]; key != nil {
			return Identity{Name: name, Credential: *key().Credential(m), Exists: true}, nil
		}
		return noUsers.claim(name, m), nil
	}
	// Clients do not retry after "no users", so the node must be sure that it has not missed the first one.
	if s.mayHaveUsers() && !s.AuthRequired() {
		if _, err := s.Table(ctx, CatchUpWait); err != nil { // a joining node refuses without the longer wait
			return Identity{}, err
		}
		if err := s.catchUp(ctx, noUsersWait); err != nil {
			return Identity{}, err
		}
	}
	t, err := s.Table(ctx, CatchUpWait)
	if err != nil {
		return Identity{}, err
	}
	if !s.authRequired.Load() {
		return Identity{}, errcode.New(errcode.Unauthenticated, "this server has no users: connect without a login")
	}
	return t.claim(name, m), nil
}

// Certify returns the identity that a verified certificate proves: the user that has the whole subject or the common name as its
// name. The error is a fault, of kind Unauthenticated if there is no such user, or there are two.
func (s *Store) Certify(ctx context.Context, c *x509.Certificate) (Identity, error) {
	t, err := s.Table(ctx, CatchUpWait)
	if err != nil {
		return Identity{}, err
	}
	whole, common := subject(c), c.Subject.CommonName
	byWhole := t.users[whole] != nil
	byCommon := t.users[common] != nil && plainName.MatchString(common) // so that it cannot pose as another subject
	switch {
	case byWhole && byCommon: // otherwise, deleting its user would give the certificate the rights of the other one
		return Identity{}, errcode.New(errcode.Unauthenticated, "the certificate has two users, %.200q and %s: delete one of them", whole, common)
	case byWhole:
		return Identity{Name: whole, Exists: true, Certified: true}, nil
	case byCommon:
		return Identity{Name: common, Exists: true, Certified: true}, nil
	}
	return Identity{}, errcode.New(errcode.Unauthenticated, "the certificate of %.300q belongs to no user", whole)
}

// Authorizer say what a client may do at one moment. The methods that begin with Check return nil, or a fault that names the
// missing right.
type Authorizer struct {
	// Err is why the client has no rights at all: it needs a login, or the node cannot tell. Otherwise it is nil.
	Err error

	user  *User
	table *Table
}

var (
	noUsers = new(Table)
	// Observer has no grants, but a valid login. So it may see only the state of the server.
	Observer = Authorizer{user: new(User), table: noUsers}
	// All are the rights of keys, and of all clients of a cluster without users.
	All = Authorizer{user: &User{User: api.User{Grants: []api.Grant{Everything}}}, table: noUsers}
)

func deny(err error) Authorizer { return Authorizer{Err: err, user: Observer.user, table: noUsers} }

// Authorize returns the present rights of an identity. It allocates only if the users have changed.
func (s *Store) Authorize(ctx context.Context, id *Identity) Authorizer {
	switch {
	case id.Name == "" && s.authRequired.Load():
		return deny(id.noAuth())
	case id.isKey() && s.keys.secrets.Load().keys[id.Name] != nil:
		return All // keys work even if the table is damaged
	}
	t, err := s.Table(ctx, CatchUpWait)
	switch {
	case err != nil:
		return deny(err)
	case !s.authRequired.Load() && !id.isKey():
		return All
	case id.Name == "":
		return deny(id.noAuth())
	}
	return t.permissions(id)
}

// permissions returns the rights of a user, unless its login has ended.
func (t *Table) permissions(id *Identity) Authorizer {
	if id.hasToken() {
		return t.tokenPermissions(id)
	}
	if u := t.users[id.Name]; u != nil {
		if c := u.Credential(id.Credential.Mechanism); id.Certified || c != nil && bytes.Equal(c.StoredKey, id.Credential.StoredKey) {
			return Authorizer{user: u, table: t}
		}
	}
	return deny(ErrAuthEnded)
}

// includes reports whether a grant includes a right. The rules for ACLs are Kafka's.
func includes(g api.Grant, wanted api.Permission) bool {
	switch {
	case g.Permission == wanted || g.Permission == api.PermissionAdmin:
		return true
	case wanted == api.PermissionDescribe:
		return g.Permission == api.PermissionRead || g.Permission == api.PermissionWrite || g.Permission == api.PermissionDelete || g.Permission == api.PermissionAlter
	case wanted == api.PermissionDescribeConfigs:
		return g.Permission == api.PermissionAlterConfigs || !g.ACL
	}
	return false
}

// has reports whether one of the client's grants, or of the ACLs for all users, fulfils a condition.
func (r Authorizer) has(condition func(api.Grant) bool) bool {
	return slices.ContainsFunc(r.user.Grants, condition) || slices.ContainsFunc(r.table.everyone, condition)
}

// User returns the client's user with its grants and tokens, which the caller must not modify.
func (r Authorizer) User() api.User { return r.user.User }

// Administrator reports whether the client may manage users and nodes, and read the whole log.
func (r Authorizer) Administrator() bool { return r.user.administrator() }

// Allows reports whether the client has a right on a topic. On reserved topics, administrators may describe and read, and an ACL or a
// grant without a wildcard can allow that on [wire.OffsetsTopic]. No client has any other right on them, or any on [wire.UsersTopic].
func (r Authorizer) Allows(right api.Permission, topic string) bool {
	allows := func(g api.Grant) bool { return includes(g, right) && onTopics(g) && Matches(g.Pattern, topic) }
	if !wire.ReservedTopic(topic) {
		return r.has(allows)
	}
	if topic == wire.UsersTopic || right != api.PermissionDescribe && right != api.PermissionDescribeConfigs && right != api.PermissionRead {
		return false
	}
	monitors := func(g api.Grant) bool { return (g.ACL || g.Pattern == topic) && allows(g) }
	return r.Administrator() || topic == wire.OffsetsTopic && r.has(monitors)
}

// CheckTopic is like May, but the right create on the cluster also counts for all topics.
func (r Authorizer) CheckTopic(right api.Permission, topic string) error {
	switch {
	case r.Allows(right, topic), right == api.PermissionCreate && !wire.ReservedTopic(topic) && r.MayUseCluster(right):
		return nil
	case r.Err != nil:
		return r.Err
	case topic == wire.UsersTopic:
		return errcode.New(errcode.TopicForbidden, "only the server may use the topic %s", topic)
	case wire.ReservedTopic(topic) && r.Administrator():
		return errcode.New(errcode.InvalidTopic, "only the server may change %s", topic)
	}
	return errcode.New(errcode.TopicForbidden, "user %s lacks the right %s on topic %.250q", r.user.Name, remedy(right), topic)
}

// MayCreateSomeTopic reports whether the client may create topics, at least with certain names.
func (r Authorizer) MayCreateSomeTopic() bool {
	return r.MayUseCluster(api.PermissionCreate) || r.has(func(g api.Grant) bool { return includes(g, api.PermissionCreate) && onTopics(g) })
}

// remedy names a right, and the grant that includes it if only an ACL can allow it alone.
func remedy(right api.Permission) string {
	switch {
	case right == api.PermissionDescribeConfigs:
		return "describe (or an ACL for describe-configs)"
	case right > api.PermissionAdmin:
		return "admin (or an ACL for " + right.String() + ")"
	}
	return right.String()
}

// MayUseGroup reports whether the client has a right on a consumer group. Grants on topics also count for all groups that no grant of
// read or admin has reserved, and read includes delete. Neither holds for ACLs.
func (r Authorizer) MayUseGroup(right api.Permission, group string) bool {
	if r.Administrator() {
		return true
	}
	name := api.GroupPrefix + group
	free := !slices.ContainsFunc(r.table.reserved, func(pattern string) bool { return Matches(pattern, name) })
	return r.has(func(g api.Grant) bool {
		included := includes(g, right) || !g.ACL && g.Permission == api.PermissionRead && right == api.PermissionDelete
		return included && (onGroups(g) && Matches(g.Pattern, name) || !g.ACL && onTopics(g) && free)
	})
}

// HasGroupACL reports whether an ACL gives the client a right on a group.
func (r Authorizer) HasGroupACL(right api.Permission, group string) bool {
	return r.has(func(g api.Grant) bool {
		return g.ACL && includes(g, right) && onGroups(g) && Matches(g.Pattern, api.GroupPrefix+group)
	})
}

// CheckGroup is like MayUseGroup.
func (r Authorizer) CheckGroup(right api.Permission, group string) error {
	if r.Err != nil || r.MayUseGroup(right, group) {
		return r.Err
	}
	return errcode.New(errcode.GroupForbidden, "user %s lacks the right %s on group %.250q", r.user.Name, right, group)
}

// MayUseTransactionalID reports whether the client has a right on a transactional id. Grants on topics do not count, because a
// producer that uses an id fences the id's previous producer.
func (r Authorizer) MayUseTransactionalID(right api.Permission, id string) bool {
	return r.Administrator() || r.has(func(g api.Grant) bool {
		pattern, ok := strings.CutPrefix(g.Pattern, api.TransactionPrefix)
		return ok && includes(g, right) && Matches(pattern, id)
	})
}

// CheckTransactionalID is like MayUseTransactionalID.
func (r Authorizer) CheckTransactionalID(right api.Permission, id string) error {
	if r.Err != nil || r.MayUseTransactionalID(right, id) {
		return r.Err
	}
	return errcode.New(errcode.TransactionalIDForbidden, "user %s lacks the right %s on %.250q", r.user.Name, right, api.TransactionPrefix+id)
}

// CheckAdministrator is like Administrator.
func (r Authorizer) CheckAdministrator() error {
	if r.Err != nil || r.Administrator() {
		return r.Err
	}
	return errcode.New(errcode.ClusterForbidden, "user %s lacks the right admin on *", r.user.Name)
}

// MayUseCluster reports whether the client has a right on the cluster.
func (r Authorizer) MayUseCluster(right api.Permission) bool {
	return r.Administrator() || r.has(func(g api.Grant) bool { return onCluster(g) && includes(g, right) })
}

// CheckCluster is like MayUseCluster.
func (r Authorizer) CheckCluster(right api.Permission) error {
	if r.Err != nil || r.MayUseCluster(right) {
		return r.Err
	}
	return errcode.New(errcode.ClusterForbidden, "user %s lacks the right admin on *, or an ACL for %s on the cluster", r.user.Name, right)
}

// CheckWriter checks that the client may append to some topic, or has the right idempotent-write.
func (r Authorizer) CheckWriter() error {
	writes := func(g api.Grant) bool { return includes(g, api.PermissionWrite) && onTopics(g) }
	if r.Err != nil || r.has(writes) || r.MayUseCluster(api.PermissionIdempotentWrite) {
		return r.Err
	}
	return errcode.New(errcode.ClusterForbidden, "user %s has the right write on no topic", r.user.Name)
}

// CheckChange checks that a client with this identity may ask for a change of a user. A certificate does not allow setting
// a password or creating a token, which would outlast it. A token allows no change, for the same reason.
func (r Authorizer) CheckChange(m UserChange, id *Identity) error {
	switch own := m.Name == id.Name; {
	case r.Err != nil:
		return r.Err
	case id.Name == "":
		return errcode.New(errcode.Unauthenticated,
			"there are no users yet: add the first one on a server's machine, with --key-file <data_dir>/%s", AdminKeyFile)
	case id.hasToken():
		return errcode.New(errcode.ClusterForbidden, "a login by token cannot change users or tokens: log in with a password")
	case own && m.Op == UserRevokeToken, own && !id.Certified && (m.Op == UserPassword || m.Op == UserCreateToken):
		return nil
	case own && m.Op == UserCreateToken && !r.Administrator():
		return errcode.New(errcode.ClusterForbidden, "a login by certificate cannot create a token: log in with a password, or ask an administrator")
	case m.Op == UserCreateToken || m.Op == UserRevokeToken:
		return r.CheckAdministrator()
	case m.Op == UserSetCredentials || m.Op == UserDeleteCredential || m.Grant.ACL:
		return r.CheckCluster(api.PermissionAlter)
	}
	return r.CheckAdministrator()
}
