package auth

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Authorizer is a snapshot of one client's permissions. Its Check methods return nil, or an [errcode.Error] that names
// the operation and the resource. Checks that succeed do not allocate.
type Authorizer struct {
	// Err, if not nil, is why the client has no permissions at all: it must authenticate, or the node cannot determine
	// them.
	Err error

	table *Table
	id    *Identity
	user  *User
	// onlyRoles, unless it is empty, limits the client to what these roles allow, in addition to all other rules.
	onlyRoles     []string
	administrator bool
	// wasMonitor is the last known result of MayMonitor. It is only set if StatusOnly is true.
	wasMonitor bool
}

var (
	noUsers   = new(Table)
	anonymous = new(Identity)

	// Observer may only see the server's status and metrics. It applies to the status polls of other nodes.
	Observer = noUsers.authorizer(&Identity{Roles: []string{api.MonitorRole}}, nil)
	// All has an administrator's permissions. It applies to admin keys, and to all clients of a cluster without users.
	All = noUsers.authorizer(&Identity{Roles: []string{api.AdminRole}}, nil)
)

// deny returns an Authorizer that allows nothing, and whose checks fail with err.
func deny(err error) Authorizer {
	return Authorizer{Err: err, table: noUsers, id: anonymous, user: noUser}
}

// Authorize returns the current permissions of an identity, which must not change while the result is in use. It
// allocates only if the users have changed.
func (s *Store) Authorize(ctx context.Context, id *Identity) Authorizer {
	switch {
	case id.isAnonymous() && s.authRequired.Load():
		return deny(id.noAuth())
	case id.isAdminKey() && s.keys.lookupAdminKey(id.Name) != nil:
		return All // admin.key and the cluster secrets work even if the user table is damaged
	}
	outdated := s.Outdated(ctx)
	r := s.authorizeByTable(ctx, id)
	if outdated && r.Err == nil {
		return s.onlyStatus(r)
	}
	return r
}

// authorizeByTable returns the permissions that the newest user table in this node's log gives an identity.
func (s *Store) authorizeByTable(ctx context.Context, id *Identity) Authorizer {
	t, err := s.Table(ctx, CatchUpWait)
	switch {
	case err != nil:
		return deny(err)
	case !s.authRequired.Load() && id.isAnonymous() && id.Public:
		return deny(ErrPublicClient)
	case !s.authRequired.Load() && id.isAnonymous():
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
	var valid bool
	switch {
	case id.Expired():
		return deny(ErrAuthExpired)
	case id.hasToken():
		return t.tokenPermissions(id)
	case isSSO(id.Name):
		valid = true
	case id.Certified:
		valid = t.acceptsCertificate(id.Name) && !t.acceptsCertificate(id.Alias) // as in Certify
	default:
		c := t.user(id.Name).Credential(id.Credential.Mechanism)
		valid = c != nil && bytes.Equal(c.StoredKey, id.Credential.StoredKey)
	}
	if !valid {
		return deny(ErrAuthEnded)
	}
	if id.delegated == nil {
		return t.authorizer(id, nil)
	}
	if id.delegated.UserID != t.user(id.Name).ID { // the name belongs to a new user
		return deny(ErrAuthEnded)
	}
	return t.authorizer(id, id.delegated.OnlyRoles)
}

// authorizer returns the permissions of an identity, without checking that it is still valid.
func (t *Table) authorizer(id *Identity, onlyRoles []string) Authorizer {
	r := Authorizer{table: t, id: id, user: t.user(id.Name), onlyRoles: onlyRoles}
	r.administrator = r.userHasRole(api.AdminRole) && r.mayUseRole(api.AdminRole)
	// Zue never learns that the provider has taken a role away, so a deny ACL must be able to end a delegation.
	delegatedFromSSO := id.Certified && isSSO(id.Name)
	if delegatedFromSSO && t.acls[Principal{Name: id.Name}].deniesAnything() {
		r.administrator = false
	}
	return r
}

func (r Authorizer) userHasRole(role string) bool {
	return slices.Contains(r.user.Roles, role) || slices.Contains(r.id.Roles, role)
}

// mayUseRole reports false if the client's token is limited to other roles.
func (r Authorizer) mayUseRole(role string) bool {
	return len(r.onlyRoles) == 0 || slices.Contains(r.onlyRoles, role)
}

// UserName returns the name of the client's user. It is empty for an admin key, and in a cluster without users.
func (r Authorizer) UserName() string { return r.id.Name }

// UsageKey returns the key under which to limit what the client's user consumes, so that a new user does not inherit the
// debts of a deleted one with its name. name is that of the user.
func (r Authorizer) UsageKey(name string) string { return cmp.Or(cmp.Or(r.user, noUser).ID, name) }

// Roles returns the sorted roles of the client's user, including those from single sign-on.
func (r Authorizer) Roles() []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(r.user.Roles, r.id.Roles))))
}

// Administrator reports whether the client may manage nodes and other administrators, and read the whole log.
func (r Authorizer) Administrator() bool { return r.administrator }

// eachACLSet calls visit with the ACLs, which may be nil, of each principal that the client's user has.
func (r Authorizer) eachACLSet(visit func(*aclSet)) {
	visit(r.table.acls[Principal{Name: r.id.Name}])
	visit(r.table.acls[Principal{Name: api.Everyone}])
	if r.id.Alias != "" {
		visit(r.table.acls[Principal{Name: r.id.Alias}])
		r.eachRoleACLSet(r.table.user(r.id.Alias).Roles, visit)
	}
	r.eachRoleACLSet(r.user.Roles, visit)
	r.eachRoleACLSet(r.id.Roles, visit)
}

func (r Authorizer) eachRoleACLSet(roles []string, visit func(*aclSet)) {
	for _, role := range roles {
		visit(r.table.acls[Principal{Name: role, IsRole: true}])
	}
}

// verdict is the decision about a request, with its reason.
type verdict struct {
	allowed bool
	// acl, which belongs to principal, has decided. If it is nil, reason says what has.
	acl       *rule
	principal Principal
	reason    string
}

func (q *search) verdict(reasonWithoutACL string) verdict {
	return verdict{allowed: q.allowed(), acl: q.found, principal: q.principal, reason: reasonWithoutACL}
}

func (v verdict) String() string {
	if v.acl == nil {
		return v.reason
	}
	return fmt.Sprintf("%s has the ACL %q", v.principal, v.acl.ACL)
}

// decide applies the rules of docs/internals/permissions.md. All checks of ACLs end here.
func (r Authorizer) decide(permission api.Permission, resource api.Pattern) verdict {
	request := search{permission: permission, resource: resource, host: r.id.Host}
	if resource.Type == api.TopicResource && wire.ReservedTopic(resource.Name) {
		if !r.mayOpenInternal(permission, resource.Name) {
			return verdict{reason: "the topic is internal"}
		}
		// Kafka's lag monitors read the committed offsets with a wildcard ACL.
		request.needsLiteralAllow = resource.Name != wire.OffsetsTopic
	}
	if r.administrator {
		return verdict{allowed: true, reason: "the client is an administrator"}
	}
	if len(r.onlyRoles) > 0 {
		ofToken := request
		r.eachRoleACLSet(r.onlyRoles, ofToken.visit)
		if !ofToken.allowed() {
			return ofToken.verdict("the token is limited to roles that do not allow it")
		}
		if r.userHasRole(api.AdminRole) {
			request = ofToken // the user needs no ACL that allows the request, but those that deny it apply
		}
	}
	r.eachACLSet(request.visit)
	if r.id.RolesUnknown && request.allowed() { // from here on, only a deny ACL can change the result
		r.eachRoleACLSet(r.table.denyingSSORoles, request.visit)
	}
	return request.verdict("no ACL allows it")
}

// mayOpenInternal reports whether an operation on an internal topic is possible at all. These topics are read-only, and
// mostly for administrators. The topic that stores the users is closed to everyone.
func (r Authorizer) mayOpenInternal(permission api.Permission, topic string) bool {
	readOnly := permission == api.PermissionDescribe ||
		permission == api.PermissionDescribeConfigs ||
		permission == api.PermissionRead
	if wire.IsAuditTopic(topic) {
		// Administrators may trim these topics and change their retention. The broker refuses to delete them.
		expires := permission == api.PermissionDelete || permission == api.PermissionAlterConfigs
		return readOnly || expires && r.administrator
	}
	return readOnly && topic != wire.UsersTopic && (r.administrator || topic == wire.OffsetsTopic)
}

// cluster is the resource for requests about the cluster as a whole.
var cluster = api.Pattern{Type: api.ClusterResource, Name: api.ClusterName}

// decideRequest is like decide, but as in Kafka, the create permission on the cluster allows creating any topic.
func (r Authorizer) decideRequest(permission api.Permission, resource api.Pattern) verdict {
	if permission == api.PermissionCreate && resource.Type == api.TopicResource && !wire.ReservedTopic(resource.Name) {
		if v := r.decide(permission, cluster); v.allowed {
			return v
		}
	}
	return r.decide(permission, resource)
}

// resourceTypes has the noun and the error kind with which a refusal reports each type of resource.
var resourceTypes = map[api.ResourceType]struct {
	noun      string
	forbidden errcode.Kind
}{
	api.TopicResource:       {"topic", errcode.TopicForbidden},
	api.GroupResource:       {"group", errcode.GroupForbidden},
	api.TransactionResource: {"transactional id", errcode.TransactionalIDForbidden},
	api.SubjectResource:     {"subject", errcode.SubjectForbidden},
	api.ClusterResource:     {"cluster", errcode.ClusterForbidden},
}

// check returns an error unless the client has a permission on a resource.
func (r Authorizer) check(permission api.Permission, resource api.Pattern) error {
	v := r.decideRequest(permission, resource)
	if target, needed := scheduleTarget(permission, resource); needed && v.allowed {
		resource = target
		v = r.decide(permission, target)
	}
	switch {
	case v.allowed || r.Err != nil:
		return r.Err
	case resource.Type == api.TopicResource && resource.Name == wire.UsersTopic:
		return errcode.New(errcode.TopicForbidden, "only the server may use the topic %s", resource.Name)
	case r.administrator: // only internal topics are closed to administrators
		return errcode.New(errcode.InvalidTopic, "only the server may change %s", resource.Name)
	}
	t := resourceTypes[resource.Type]
	return errcode.New(t.forbidden, "user %q is not allowed to %s %s %.250q: %s",
		r.id.Name, verb(permission), t.noun, resource.Name, v)
}

// scheduleTarget returns the topic on which a permission is needed besides the given resource. To read or write the
// schedule topic of a topic is a way to read or write that topic's records.
func scheduleTarget(permission api.Permission, resource api.Pattern) (target api.Pattern, needed bool) {
	if resource.Type != api.TopicResource || permission != api.PermissionRead && permission != api.PermissionWrite {
		return target, false
	}
	resource.Name, needed = strings.CutSuffix(resource.Name, api.ScheduleSuffix)
	return resource, needed
}

// verb returns the action that a permission allows, as in `not allowed to write to topic "orders"`.
func verb(permission api.Permission) string {
	switch permission {
	case api.PermissionWrite:
		return "write to"
	case api.PermissionAdmin:
		return "administer"
	case api.PermissionDescribeConfigs:
		return "describe the settings (describe-configs) of"
	case api.PermissionAlterConfigs:
		return "alter the settings (alter-configs) of"
	}
	return permission.String()
}

// Allows reports whether the client has a permission on a topic.
func (r Authorizer) Allows(permission api.Permission, topic string) bool {
	resource := api.Pattern{Type: api.TopicResource, Name: topic}
	target, needed := scheduleTarget(permission, resource)
	return r.decide(permission, resource).allowed && (!needed || r.decide(permission, target).allowed)
}

// CheckTopic returns an error unless the client has a permission on a topic. Unlike [Authorizer.Allows], it also
// accepts the create permission on the cluster for creating a topic.
func (r Authorizer) CheckTopic(permission api.Permission, topic string) error {
	if r.administrator && !wire.ReservedTopic(topic) { // the path of each append in a cluster without users
		return nil
	}
	return r.check(permission, api.Pattern{Type: api.TopicResource, Name: topic})
}

// MayUseGroup reports whether the client has a permission on a group.
func (r Authorizer) MayUseGroup(permission api.Permission, group string) bool {
	return r.decide(permission, api.Pattern{Type: api.GroupResource, Name: group}).allowed
}

// CheckGroup returns an error unless the client has a permission on a group.
func (r Authorizer) CheckGroup(permission api.Permission, group string) error {
	return r.check(permission, api.Pattern{Type: api.GroupResource, Name: group})
}

// MayUseTransactionalID reports whether the client has a permission on a transactional id.
func (r Authorizer) MayUseTransactionalID(permission api.Permission, id string) bool {
	return r.decide(permission, api.Pattern{Type: api.TransactionResource, Name: id}).allowed
}

// CheckTransactionalID returns an error unless the client has a permission on a transactional id.
func (r Authorizer) CheckTransactionalID(permission api.Permission, id string) error {
	return r.check(permission, api.Pattern{Type: api.TransactionResource, Name: id})
}

// subjectResource returns the resource whose ACLs apply to a subject of the schema registry: the topic "orders" for
// "orders-key" and "orders-value", and otherwise the subject itself.
func subjectResource(subject string) api.Pattern {
	for _, suffix := range []string{"-key", "-value"} {
		topic, found := strings.CutSuffix(subject, suffix)
		if found && catalog.CheckName(topic) == nil && !wire.ReservedTopic(topic) {
			return api.Pattern{Type: api.TopicResource, Name: topic}
		}
	}
	return api.Pattern{Type: api.SubjectResource, Name: subject}
}

// MayUseSubject reports whether the client has a permission on a subject of the schema registry.
func (r Authorizer) MayUseSubject(permission api.Permission, subject string) bool {
	return r.decide(permission, subjectResource(subject)).allowed
}

// CheckSubject returns an error unless the client has a permission on a subject of the schema registry.
func (r Authorizer) CheckSubject(permission api.Permission, subject string) error {
	err := r.check(permission, subjectResource(subject))
	if errors.Is(err, errcode.TopicForbidden) {
		return errcode.New(errcode.SubjectForbidden, "subject %q has the permissions of its topic: %v", subject, err)
	}
	return err
}

// MayUseCluster reports whether the client has a permission on the cluster.
func (r Authorizer) MayUseCluster(permission api.Permission) bool {
	return r.decide(permission, cluster).allowed
}

// CheckCluster returns an error unless the client has a permission on the cluster.
func (r Authorizer) CheckCluster(permission api.Permission) error {
	return r.check(permission, cluster)
}

// CheckAdministrator returns an error unless the client is an administrator.
func (r Authorizer) CheckAdministrator() error {
	if r.Err != nil || r.administrator {
		return r.Err
	}
	return errcode.New(errcode.ClusterForbidden,
		"user %q is not allowed to administer the cluster: that needs the role %s", r.id.Name, api.AdminRole)
}

// MayMonitor reports whether the client may see the metrics and the whole status, which name the topics, groups and
// transactional ids of all teams. Kafka's describe permission on the cluster reveals such names too, so it is enough.
func (r Authorizer) MayMonitor() bool {
	hasRole := r.userHasRole(api.MonitorRole) || r.userHasRole(api.AdminRole)
	return hasRole && r.mayUseRole(api.MonitorRole) || r.MayUseCluster(api.PermissionDescribe) || r.wasMonitor
}

// CheckMonitor returns an error unless [Authorizer.MayMonitor].
func (r Authorizer) CheckMonitor() error {
	if r.Err != nil || r.MayMonitor() {
		return r.Err
	}
	return errcode.New(errcode.ClusterForbidden,
		"user %q is not allowed to monitor the cluster: that needs the role %s", r.id.Name, api.MonitorRole)
}

// allowsOnSomeTopic reports whether the client has a permission on a name or a prefix that no deny ACL covers
// completely, like authorizeByResourceType in Kafka.
func (r Authorizer) allowsOnSomeTopic(permission api.Permission) bool {
	allowed := r.administrator
	try := func(s *aclSet) {
		if allowed || s == nil {
			return
		}
		for pattern := range s.rules {
			if pattern.Type == api.TopicResource && r.decide(permission, pattern).allowed {
				allowed = true
				return
			}
		}
	}
	r.eachACLSet(try)
	r.eachRoleACLSet(r.onlyRoles, try)
	return allowed
}

// MayCreateSomeTopic reports whether the client may create topics, at least with certain names.
func (r Authorizer) MayCreateSomeTopic() bool {
	return r.MayUseCluster(api.PermissionCreate) || r.allowsOnSomeTopic(api.PermissionCreate)
}

// CheckWriter checks that the client may append to some topic, or has the idempotent-write permission.
func (r Authorizer) CheckWriter() error {
	if r.Err != nil || r.MayUseCluster(api.PermissionIdempotentWrite) || r.allowsOnSomeTopic(api.PermissionWrite) {
		return r.Err
	}
	return errcode.New(errcode.ClusterForbidden, "user %q is not allowed to write to any topic", r.id.Name)
}

// CheckChange returns an error unless the client, authenticated as id, may make a change to the table.
//
// Users may set their own password and create their own tokens, but not after authenticating with a certificate,
// because the new credential would outlast the certificate. For the same reason, a token changes only quotas.
func (r Authorizer) CheckChange(change UserChange, id *Identity) error {
	own := change.Name == id.Name
	createsCredential := change.Op == UserPassword || change.Op == UserCreateToken
	switch {
	case r.Err != nil:
		return r.Err
	case change.Op == SetQuota && id.isAnonymous():
		return errQuotaWithoutUsers
	case change.Op == SetQuota: // a quota gives no access, so a token may set it
		return r.CheckCluster(api.PermissionAlterConfigs)
	case id.isAnonymous():
		// An anonymous client gets this far only if the cluster has no users.
		return errNoFirstUser
	case id.hasToken() || id.Session:
		return errcode.New(errcode.ClusterForbidden,
			"a client with a token is not allowed to change users or tokens: authenticate with a password")
	case own && change.Op == UserRevokeToken, own && createsCredential && !id.Certified:
		return nil
	case own && change.Op == UserCreateToken && !r.administrator:
		return errcode.New(errcode.ClusterForbidden,
			"a client with a certificate is not allowed to create a token: authenticate with a password, "+
				"or ask an administrator")
	case change.Op == UserCreateToken, change.Op == UserRevokeToken, r.table.needsAdministrator(change):
		return r.CheckAdministrator()
	}
	return r.CheckCluster(api.PermissionAlter)
}

// needsAdministrator reports whether a change affects an administrator, or who can read the audit log.
func (t *Table) needsAdministrator(change UserChange) bool {
	return change.Role == api.AdminRole || t.user(change.Name).administrator() || t.concernsAuditors(change)
}

// MayChange reports whether the client's permissions allow it to change a user or a role. Unlike
// [Authorizer.CheckChange], it ignores how the client has authenticated, and a refusal is not audited.
func (r Authorizer) MayChange(p Principal) bool {
	change := UserChange{Op: UserDelete, Name: p.Name}
	if p.IsRole {
		change = UserChange{Op: DeleteRole, Role: p.Name}
	}
	if r.Err != nil || r.administrator {
		return r.Err == nil
	}
	return r.MayUseCluster(api.PermissionAlter) && !r.table.needsAdministrator(change)
}

// Explain decides a request like the Check methods, and says why. It applies to the client whose permissions are r and
// whose address is host, unless the query names another user or address. The error is an [errcode.Error].
func (t *Table) Explain(r Authorizer, host netip.Addr, q api.AccessQuery) (d api.Decision, err error) {
	resource, err := parsePattern(q.Resource)
	if err != nil {
		return d, err
	}
	if resource.Prefixed || q.Permission == api.PermissionAdmin || !q.Permission.Valid() {
		return d, errcode.New(errcode.InvalidUser,
			"%s on %.100q: ask for a single operation, such as delete, on a single resource", q.Permission, q.Resource)
	}
	if resource.Type == api.SubjectResource {
		resource = subjectResource(resource.Name)
	}
	id, onlyRoles := *r.id, r.onlyRoles
	asksForOther := q.User != "" && q.User != id.Name
	if asksForOther || len(q.Roles) > 0 {
		if err := r.CheckCluster(api.PermissionDescribe); err != nil {
			return d, err
		}
	}
	if asksForOther {
		if !t.Exists(q.User) && !isSSO(q.User) {
			return d, errUnknownUser(q.User)
		}
		id, onlyRoles = Identity{Name: q.User}, nil
	}
	if q.Host != "" {
		if host, err = netip.ParseAddr(q.Host); err != nil {
			return d, errcode.New(errcode.InvalidUser, "host %q: must be an IP address", q.Host)
		}
	}
	id.SetHost(host)
	id.Roles = slices.Concat(id.Roles, q.Roles)
	r = t.authorizer(&id, onlyRoles)
	v := r.decideRequest(q.Permission, resource)
	d = api.Decision{Allowed: v.allowed, Reason: v.String(), User: id.Name, Roles: r.Roles()}
	if v.acl != nil {
		d.Principal, d.ACL = v.principal.String(), new(v.acl.ACL)
	}
	return d, nil
}
