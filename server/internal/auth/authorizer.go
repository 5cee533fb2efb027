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

// Errors for clients that have not authenticated, or whose authentication is no longer valid.
var (
	ErrNoAuth    = errcode.New(errcode.Unauthenticated, "this server requires authentication")
	ErrAuthEnded = errcode.New(errcode.Unauthenticated,
		"authentication is no longer valid: the user was deleted, or the password was changed")
)

// ErrReconnect replaces ErrNoAuth for a client that presented its certificate before this node knew of any users. The
// protocol must close the connection, so that the certificate is checked in a new handshake.
var ErrReconnect = errcode.New(errcode.Overloaded,
	"this node had no users when the client showed its certificate: connect again")

// Identity is the user or admin key that a client has authenticated as, or claims to be. The zero value is an anonymous
// client.
type Identity struct {
	Name       string
	Credential scram.Credential // the authentication ends when the user's credential changes
	Exists     bool             // if false, Credential is a decoy that no password matches
	Certified  bool             // the client has shown the user's certificate, and has no Credential
	Token      api.TokenHash    // unless it is zero, the client has shown this token, and has no Credential
	Unchecked  bool             // anonymous, but presented a certificate before the node knew of any users
	// CertificateErr says why the certificate of an anonymous client was not accepted.
	CertificateErr error `json:"-"`
}

// IsUser reports whether id is a named user, as opposed to an admin key or an anonymous client.
func (id *Identity) IsUser() bool { return !id.isAnonymous() && !id.isAdminKey() }

func (id *Identity) isAnonymous() bool { return id.Name == "" }

// isAdminKey reports whether id stands for an admin key (the file admin.key or a cluster secret) instead of a user.
func (id *Identity) isAdminKey() bool { return strings.HasPrefix(id.Name, "@") }

func (id *Identity) hasToken() bool { return id.Token != api.TokenHash{} }

// noAuth returns the most specific error for an anonymous client of a server that requires authentication.
func (id *Identity) noAuth() error {
	if id.Unchecked {
		// The client sent a certificate before this node knew any users. Only a new handshake can check it.
		return ErrReconnect
	}
	if id.CertificateErr != nil {
		return id.CertificateErr
	}
	return ErrNoAuth
}

// Author returns a copy of id to forward to the leader with a request. The copy has enough of the credential to detect
// a password change, but nothing that helps to guess the password.
func (id *Identity) Author() Identity {
	author := *id
	author.Credential = scram.Credential{Mechanism: id.Credential.Mechanism, StoredKey: id.Credential.StoredKey}
	return author
}

// confirmNoUsers makes a node that has seen no users catch up with the leader, in case the first user was just added.
// The node must be sure, because clients do not retry after the error "this server has no users".
func (s *Store) confirmNoUsers(ctx context.Context) error {
	if !s.mayHaveUsers() || s.AuthRequired() {
		return nil
	}
	// Try a short wait first, so that a node that is still joining fails here, before the longer noUsersWait.
	if _, err := s.Table(ctx, CatchUpWait); err != nil {
		return err
	}
	return s.catchUp(ctx, noUsersWait)
}

// Claim begins password authentication: it returns the identity, with its SCRAM credential, against which to verify a
// client that claims this name. Mechanism 0 selects the user's first credential. The error is an [errcode.Error].
func (s *Store) Claim(ctx context.Context, name string, m scram.Mechanism) (Identity, error) {
	if strings.HasPrefix(name, "@") {
		// Names that begin with @ stand for admin keys. An unknown one gets a decoy credential that no password
		// matches.
		if keyUser := s.keys.lookupAdminKey(name); keyUser != nil {
			return Identity{Name: name, Credential: *keyUser().Credential(m), Exists: true}, nil
		}
		return noUsers.claim(name, m), nil
	}
	if err := s.confirmNoUsers(ctx); err != nil {
		return Identity{}, err
	}
	t, err := s.Table(ctx, CatchUpWait)
	if err != nil {
		return Identity{}, err
	}
	if !s.authRequired.Load() {
		return Identity{}, errcode.New(errcode.Unauthenticated, "this server has no users: connect without credentials")
	}
	return t.claim(name, m), nil
}

// Certify maps a verified client certificate to the user whose name is the certificate's full subject or its common
// name. It returns an Unauthenticated error if neither user exists, or if both do.
func (s *Store) Certify(ctx context.Context, c *x509.Certificate) (Identity, error) {
	t, err := s.Table(ctx, CatchUpWait)
	if err != nil {
		return Identity{}, err
	}
	whole, common := subject(c), c.Subject.CommonName
	byWhole := t.users[whole] != nil
	byCommon := t.users[common] != nil && plainName.MatchString(common) // so that it cannot pose as another subject
	switch {
	case byWhole && byCommon:
		// If we chose one user, deleting that user would give the certificate the permissions of the other.
		return Identity{}, errcode.New(errcode.Unauthenticated,
			"the certificate matches two users, %.200q and %s: delete one of them", whole, common)
	case byWhole:
		return Identity{Name: whole, Exists: true, Certified: true}, nil
	case byCommon:
		return Identity{Name: common, Exists: true, Certified: true}, nil
	}
	return Identity{}, errcode.New(errcode.Unauthenticated, "the certificate of %.300q belongs to no user", whole)
}

// Authorizer is a snapshot of one client's permissions. Its Check methods return nil, or an [errcode.Error] that names
// the missing permission.
type Authorizer struct {
	// Err, if not nil, is why the client has no permissions at all: it must authenticate, or the node cannot determine
	// them.
	Err error

	user  *User
	table *Table
}

var (
	noUsers = new(Table)
	// Observer is authenticated but has no grants, so it may only see the server's status.
	Observer = Authorizer{user: new(User), table: noUsers}
	// All has an administrator's permissions. It applies to admin keys, and to all clients of a cluster without users.
	All = Authorizer{user: &User{User: api.User{Grants: []api.Grant{Everything}}}, table: noUsers}
)

// deny returns an Authorizer that allows nothing, and whose checks fail with err.
func deny(err error) Authorizer { return Authorizer{Err: err, user: Observer.user, table: noUsers} }

// Authorize returns the current permissions of an identity. It allocates only if the users have changed.
func (s *Store) Authorize(ctx context.Context, id *Identity) Authorizer {
	switch {
	case id.isAnonymous() && s.authRequired.Load():
		return deny(id.noAuth())
	case id.isAdminKey() && s.keys.lookupAdminKey(id.Name) != nil:
		return All // admin.key and the cluster secrets work even if the user table is damaged
	}
	t, err := s.Table(ctx, CatchUpWait)
	switch {
	case err != nil:
		return deny(err)
	case !s.authRequired.Load() && !id.isAdminKey():
		// The cluster has no users, so everyone may do everything.
		return All
	case id.isAnonymous():
		return deny(id.noAuth())
	}
	return t.permissions(id)
}

// permissions returns the permissions of an authenticated user. They deny everything if the user has since been
// deleted, or the password or token is no longer valid.
func (t *Table) permissions(id *Identity) Authorizer {
	if id.hasToken() {
		return t.tokenPermissions(id)
	}
	if u := t.users[id.Name]; u != nil {
		c := u.Credential(id.Credential.Mechanism)
		// A client that has authenticated with a certificate does not depend on the password.
		if id.Certified || c != nil && bytes.Equal(c.StoredKey, id.Credential.StoredKey) {
			return Authorizer{user: u, table: t}
		}
	}
	return deny(ErrAuthEnded)
}

// impliesPermission reports whether a grant implies the wanted permission; for example, read implies describe. ACLs
// follow Kafka's rules.
func impliesPermission(g api.Grant, wanted api.Permission) bool {
	switch {
	case g.Permission == wanted || g.Permission == api.PermissionAdmin:
		return true
	case wanted == api.PermissionDescribe:
		return g.Permission == api.PermissionRead || g.Permission == api.PermissionWrite ||
			g.Permission == api.PermissionDelete || g.Permission == api.PermissionAlter
	case wanted == api.PermissionDescribeConfigs:
		// Each of Zue's own grants, as opposed to a Kafka ACL, also allows reading the settings.
		return g.Permission == api.PermissionAlterConfigs || !g.ACL
	}
	return false
}

// hasGrant reports whether one of the client's grants, or of the ACLs for all users, satisfies a condition.
func (r Authorizer) hasGrant(condition func(api.Grant) bool) bool {
	return slices.ContainsFunc(r.user.Grants, condition) || slices.ContainsFunc(r.table.everyone, condition)
}

// User returns the client's user with its grants and tokens, which the caller must not modify.
func (r Authorizer) User() api.User { return r.user.User }

// Administrator reports whether the client may manage users and nodes, and read the whole log.
func (r Authorizer) Administrator() bool { return r.user.administrator() }

// Allows reports whether the client has a permission on a topic.
func (r Authorizer) Allows(permission api.Permission, topic string) bool {
	if wire.ReservedTopic(topic) {
		return r.allowsInternal(permission, topic)
	}
	return r.hasGrant(func(g api.Grant) bool { return coversTopic(g, permission, topic) })
}

// allowsInternal reports whether the client has a permission on an internal topic. These topics are read-only, and
// mostly for administrators. The topic that stores the users is closed to everyone.
func (r Authorizer) allowsInternal(permission api.Permission, topic string) bool {
	readOnly := permission == api.PermissionDescribe ||
		permission == api.PermissionDescribeConfigs ||
		permission == api.PermissionRead
	if topic == wire.UsersTopic || !readOnly {
		return false
	}
	if r.Administrator() {
		return true
	}
	// Other users may read the committed offsets with a Kafka ACL, or with a grant that names the topic exactly.
	return topic == wire.OffsetsTopic && r.hasGrant(func(g api.Grant) bool {
		return (g.ACL || g.Pattern == topic) && coversTopic(g, permission, topic)
	})
}

// coversTopic reports whether a grant gives a permission on a topic.
func coversTopic(g api.Grant, permission api.Permission, topic string) bool {
	return impliesPermission(g, permission) && onTopics(g) && Matches(g.Pattern, topic)
}

// CheckTopic returns an error unless the client has a permission on a topic. Unlike [Authorizer.Allows], it also
// accepts the create permission on the cluster for creating a topic.
func (r Authorizer) CheckTopic(permission api.Permission, topic string) error {
	switch {
	case r.Allows(permission, topic):
		return nil
	case permission == api.PermissionCreate && !wire.ReservedTopic(topic) && r.MayUseCluster(permission):
		return nil
	case r.Err != nil:
		return r.Err
	case topic == wire.UsersTopic:
		return errcode.New(errcode.TopicForbidden, "only the server may use the topic %s", topic)
	case wire.ReservedTopic(topic) && r.Administrator():
		return errcode.New(errcode.InvalidTopic, "only the server may change %s", topic)
	}
	return errcode.New(errcode.TopicForbidden, "user %q is not allowed to %s topic %.250q%s",
		r.user.Name, verb(permission), topic, remedy(permission))
}

// MayCreateSomeTopic reports whether the client may create topics, at least with certain names.
func (r Authorizer) MayCreateSomeTopic() bool {
	creates := func(g api.Grant) bool { return impliesPermission(g, api.PermissionCreate) && onTopics(g) }
	return r.MayUseCluster(api.PermissionCreate) || r.hasGrant(creates)
}

// verb returns the action that a permission allows, as in `not allowed to write to topic "orders"`.
func verb(permission api.Permission) string {
	switch permission {
	case api.PermissionWrite:
		return "write to"
	case api.PermissionAdmin:
		return "administer"
	case api.PermissionDescribeConfigs:
		return "describe the settings of"
	case api.PermissionAlterConfigs:
		return "alter the settings of"
	}
	return permission.String()
}

// remedy returns advice to append to an authorization error, for permissions that Zue's own grants cannot name, such
// as alter-configs. A user needs either a broader grant or a Kafka ACL for them. For other permissions, it returns "".
func remedy(permission api.Permission) string {
	switch {
	case permission == api.PermissionDescribeConfigs:
		return ": grant describe, or add an ACL for describe-configs"
	case existsOnlyInACLs(permission):
		return ": grant admin, or add an ACL for " + permission.String()
	}
	return ""
}

// existsOnlyInACLs reports whether a permission can be given only by a Kafka ACL, and not by one of Zue's own grants.
func existsOnlyInACLs(permission api.Permission) bool { return permission > api.PermissionAdmin }

// MayUseGroup reports whether the client has a permission on a consumer group.
//
// Zue's own grants are broader than Kafka ACLs in two ways:
//   - Read implies delete.
//   - A grant on any topic also applies to all unrestricted groups. A group becomes restricted once any user is
//     explicitly granted read or admin on it.
func (r Authorizer) MayUseGroup(permission api.Permission, group string) bool {
	if r.Administrator() {
		return true
	}
	name := api.GroupPrefix + group
	matchesGroup := func(pattern string) bool { return Matches(pattern, name) }
	unrestricted := !slices.ContainsFunc(r.table.restrictedGroups, matchesGroup)
	return r.hasGrant(func(g api.Grant) bool {
		namesGroup := onGroups(g) && matchesGroup(g.Pattern)
		if g.ACL {
			return namesGroup && impliesPermission(g, permission)
		}
		applies := namesGroup || onTopics(g) && unrestricted
		readImpliesDelete := g.Permission == api.PermissionRead && permission == api.PermissionDelete
		return applies && (impliesPermission(g, permission) || readImpliesDelete)
	})
}

// HasGroupACL reports whether an ACL gives the client a permission on a group.
func (r Authorizer) HasGroupACL(permission api.Permission, group string) bool {
	return r.hasGrant(func(g api.Grant) bool {
		return g.ACL && impliesPermission(g, permission) && onGroups(g) && Matches(g.Pattern, api.GroupPrefix+group)
	})
}

// CheckGroup returns an error unless the client has a permission on a consumer group.
func (r Authorizer) CheckGroup(permission api.Permission, group string) error {
	if r.Err != nil || r.MayUseGroup(permission, group) {
		return r.Err
	}
	return errcode.New(errcode.GroupForbidden, "user %q is not allowed to %s group %.250q",
		r.user.Name, verb(permission), group)
}

// MayUseTransactionalID reports whether the client has a permission on a transactional id. Grants on topics do not
// count, because a producer that uses an id fences the id's previous producer.
func (r Authorizer) MayUseTransactionalID(permission api.Permission, id string) bool {
	return r.Administrator() || r.hasGrant(func(g api.Grant) bool {
		pattern, ok := strings.CutPrefix(g.Pattern, api.TransactionPrefix)
		return ok && impliesPermission(g, permission) && Matches(pattern, id)
	})
}

// CheckTransactionalID returns an error unless the client has a permission on a transactional id.
func (r Authorizer) CheckTransactionalID(permission api.Permission, id string) error {
	if r.Err != nil || r.MayUseTransactionalID(permission, id) {
		return r.Err
	}
	return errcode.New(errcode.TransactionalIDForbidden,
		"user %q is not allowed to use this transactional id: grant %s on %.250q",
		r.user.Name, permission, api.TransactionPrefix+id)
}

// CheckAdministrator returns an error unless the client is an administrator.
func (r Authorizer) CheckAdministrator() error {
	if r.Err != nil || r.Administrator() {
		return r.Err
	}
	return errcode.New(errcode.ClusterForbidden,
		"user %q is not allowed to administer the cluster: grant admin on *", r.user.Name)
}

// MayUseCluster reports whether the client has a permission on the cluster.
func (r Authorizer) MayUseCluster(permission api.Permission) bool {
	return r.Administrator() ||
		r.hasGrant(func(g api.Grant) bool { return onCluster(g) && impliesPermission(g, permission) })
}

// CheckCluster returns an error unless the client has a permission on the cluster.
func (r Authorizer) CheckCluster(permission api.Permission) error {
	if r.Err != nil || r.MayUseCluster(permission) {
		return r.Err
	}
	return errcode.New(errcode.ClusterForbidden,
		"user %q is not allowed to make this request: grant admin on *, or add an ACL for %s on the cluster",
		r.user.Name, permission)
}

// CheckWriter checks that the client may append to some topic, or has the idempotent-write permission.
func (r Authorizer) CheckWriter() error {
	writes := func(g api.Grant) bool { return impliesPermission(g, api.PermissionWrite) && onTopics(g) }
	if r.Err != nil || r.hasGrant(writes) || r.MayUseCluster(api.PermissionIdempotentWrite) {
		return r.Err
	}
	return errcode.New(errcode.ClusterForbidden, "user %q is not allowed to write to any topic", r.user.Name)
}

// CheckChange returns an error unless the client, authenticated as id, may make a change to a user.
//
// Users may set their own password and create their own tokens, but not after authenticating with a certificate,
// because the new credential would outlast the certificate. For the same reason, a token allows no changes at all.
func (r Authorizer) CheckChange(change UserChange, id *Identity) error {
	own := change.Name == id.Name
	createsCredential := change.Op == UserPassword || change.Op == UserCreateToken
	switch {
	case r.Err != nil:
		return r.Err
	case id.isAnonymous():
		// An anonymous client gets this far only if the cluster has no users.
		return errcode.New(errcode.Unauthenticated,
			"there are no users yet: add the first one on a server's machine, with --key-file <data_dir>/%s",
			AdminKeyFile)
	case id.hasToken():
		return errcode.New(errcode.ClusterForbidden,
			"a client with a token is not allowed to change users or tokens: authenticate with a password")
	case own && change.Op == UserRevokeToken, own && createsCredential && !id.Certified:
		return nil
	case own && change.Op == UserCreateToken && !r.Administrator():
		return errcode.New(errcode.ClusterForbidden,
			"a client with a certificate is not allowed to create a token: authenticate with a password, "+
				"or ask an administrator")
	case change.Op == UserCreateToken || change.Op == UserRevokeToken:
		return r.CheckAdministrator()
	case change.Op == UserSetCredentials || change.Op == UserDeleteCredential || change.Grant.ACL:
		// These changes come from Kafka's admin API, so they need the same permission as in Kafka.
		return r.CheckCluster(api.PermissionAlter)
	}
	return r.CheckAdministrator()
}
