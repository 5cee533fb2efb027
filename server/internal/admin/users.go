package admin

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
)

// pageRows is the number of users, roles, ACLs and tokens after which a page of users or roles ends.
const pageRows = 2000

// listPrincipals returns the page of a list of users or roles that follows the name after. next is empty for the last
// page. names must be sorted. describe returns an element of the list, and the number of rows in it.
func listPrincipals[T any](
	c *broker.Caller, names []string, after string, describe func(name string) (T, int),
) (page []T, next string, err error) {
	page = []T{}
	total := 0
	for i, name := range names {
		if name <= after {
			continue
		}
		if total >= pageRows {
			return page, names[i-1], nil
		}
		element, rows := describe(name)
		if err := c.Meter.Take(rows * limit.ShownMemory); err != nil {
			return nil, "", err
		}
		page = append(page, element)
		total += rows
	}
	return page, "", nil
}

// listUsers returns all users to a caller that may describe the cluster, and only the caller's own user to anyone else.
func (us *Users) listUsers(c *broker.Caller, in api.NamePage) (list api.UserList, err error) {
	t, err := us.userTable()
	if err != nil {
		return list, err
	}
	names := []string{c.UserName()}
	if c.MayUseCluster(api.PermissionDescribe) {
		names = t.UserNames()
	}
	list.Users, list.Next, err = listPrincipals(c, names, in.After, func(name string) (api.User, int) {
		u := t.Describe(name)
		u.MayChange = c.MayChange(auth.Principal{Name: name})
		if name == c.UserName() {
			u.Roles = append([]string{}, c.Roles()...) // with those from single sign-on
		} else if !c.Administrator() {
			u.Tokens, u.TokensHidden = []api.Token{}, true
		}
		return u, 1 + len(u.Roles) + len(u.ACLs) + len(u.Tokens)
	})
	return list, err
}

// listRoles returns all roles to a caller that may describe the cluster, and only the caller's own roles, without their
// other users, to anyone else.
func (us *Users) listRoles(c *broker.Caller, in api.NamePage) (list api.RoleList, err error) {
	t, err := us.userTable()
	if err != nil {
		return list, err
	}
	users := map[string][]string{}
	if c.MayUseCluster(api.PermissionDescribe) {
		users = t.Roles()
	} else {
		for _, role := range c.Roles() {
			users[role] = []string{c.UserName()}
		}
	}
	names := slices.Sorted(maps.Keys(users))
	list.Roles, list.Next, err = listPrincipals(c, names, in.After, func(name string) (api.Role, int) {
		role := auth.Principal{Name: name, IsRole: true}
		r := api.Role{Name: name, ACLs: t.ACLs(role), Users: users[name], MayChange: c.MayChange(role)}
		return r, 1 + len(r.ACLs) + len(r.Users)
	})
	return list, err
}

// explainAccess says whether the caller, or another user, may do something.
func (us *Users) explainAccess(c *broker.Caller, q api.AccessQuery) (api.Decision, error) {
	t, err := us.userTable()
	if err != nil {
		return api.Decision{}, err
	}
	decision, err := t.Explain(c.Authorizer, c.Author().Host, q)
	if errors.Is(err, errcode.ClusterForbidden) {
		return decision, c.AuditRefusal(err, "describe", api.ClusterPattern)
	}
	return decision, err
}

// setPassword returns the handler that adds a user or changes a password, depending on op.
func (us *Users) setPassword(op auth.UserOp) func(*broker.Caller, api.Password) (api.None, error) {
	return func(c *broker.Caller, in api.Password) (done api.None, err error) {
		change, err := passwordChange(c, op, in)
		if err != nil {
			return done, err
		}
		return done, us.Change(c, change)
	}
}

// passwordChange returns the change that adds a user or changes a password, if the caller may make it.
func passwordChange(c *broker.Caller, op auth.UserOp, in api.Password) (auth.UserChange, error) {
	change := auth.UserChange{Op: op, Name: in.User, Credentials: in.Credentials}
	if err := c.CheckChange(change, c.Author()); err != nil { // before the slow hashing
		return change, err
	}
	if (in.Password == "") == (len(in.Credentials) == 0) {
		return change, errcode.New(errcode.InvalidUser, "user %.100q needs either a password or credentials", in.User)
	}
	if in.Password != "" {
		// Hashing a password is slow, so it takes one of the user's few slots for changes.
		leave, err := c.Meter.EnterChange()
		if err != nil {
			return change, err
		}
		defer leave()
		change.Credentials = scram.NewCredentials(in.Password)
	}
	return change, nil
}

// resetPassword changes a password, and revokes the tokens that the user has created in the same log entry.
func (us *Users) resetPassword(c *broker.Caller, in api.PasswordReset) (revoked api.RevokedTokens, err error) {
	change, err := passwordChange(c, auth.UserPassword, api.Password(in))
	if err != nil {
		return revoked, err
	}
	leaderMayBeOlder := !c.Leads() && us.broker.Catalog.Level() < catalog.SafeDefaultsLevel
	change.RevokeTokens = !leaderMayBeOlder
	revoked, err = us.changeUsers(c, []auth.UserChange{change})
	if err != nil || change.RevokeTokens {
		return revoked, err
	}
	// An older leader would refuse RevokeTokens. The password came first, so a thief cannot create further tokens.
	if revoked, err = us.revokeTokensCreatedBy(in.User); err != nil {
		return revoked, errcode.New(errcode.IO,
			"the password of %s was changed, but the tokens may still be valid: change it again: %v", in.User, err)
	}
	return revoked, nil
}

// revokeTokensCreatedBy catches up with the leader, and revokes a user's tokens with the server's own permissions.
func (us *Users) revokeTokensCreatedBy(user string) (revoked api.RevokedTokens, err error) {
	if _, err := us.broker.ReadIndex(us.broker.Limits.Stopping); err != nil {
		return revoked, err
	}
	t, err := us.userTable()
	if err != nil {
		return revoked, err
	}
	revoked = revokedTokens(t, []auth.UserChange{{Name: user, RevokeTokens: true}})
	system := us.broker.System()
	defer system.Meter.Close()
	return revoked, us.Change(&system, withRevocations(nil, revoked.Tokens)...)
}

func (us *Users) deleteUser(c *broker.Caller, in api.UserName) (api.None, error) {
	return api.None{}, us.Change(c, auth.UserChange{Op: auth.UserDelete, Name: in.User})
}

// changeACLs returns the handler that creates or deletes ACLs, depending on op.
func (us *Users) changeACLs(op auth.UserOp) func(*broker.Caller, api.PrincipalACLs) (api.None, error) {
	return func(c *broker.Caller, in api.PrincipalACLs) (api.None, error) {
		principal, err := auth.ParsePrincipal(in.Principal)
		if err != nil {
			return api.None{}, err
		}
		changes := make([]auth.UserChange, len(in.ACLs))
		for i, a := range in.ACLs {
			changes[i] = auth.UserChange{Op: op, Principal: principal, ACL: a}
		}
		return api.None{}, us.Change(c, changes...)
	}
}

// changeRole returns the handler that assigns or unassigns a role, depending on op.
func (us *Users) changeRole(op auth.UserOp) func(*broker.Caller, api.UserRole) (api.None, error) {
	return func(c *broker.Caller, in api.UserRole) (api.None, error) {
		return api.None{}, us.Change(c, auth.UserChange{Op: op, Name: in.User, Role: in.Role})
	}
}

func (us *Users) deleteRole(c *broker.Caller, in api.RoleName) (api.None, error) {
	return api.None{}, us.Change(c, auth.UserChange{Op: auth.DeleteRole, Role: in.Role})
}

// createToken adds an access token to a user. It generates the token, unless the client has sent the hash of its own.
func (us *Users) createToken(c *broker.Caller, in api.NewToken) (out api.CreatedToken, err error) {
	if in.Hash == (api.TokenHash{}) {
		out.Token = api.RandomToken()
		in.Hash = api.HashToken(out.Token)
	}
	out.ID = in.Hash.ID()
	token := api.Token{Label: in.Label, Roles: in.Roles}
	if in.Expires != nil {
		token.Expires = new(in.Expires.UTC().Truncate(time.Millisecond))
	}
	change := auth.UserChange{Op: auth.UserCreateToken, Name: in.User, Token: token, TokenHash: in.Hash}
	return out, us.Change(c, change)
}

func (us *Users) revokeToken(c *broker.Caller, in api.TokenID) (api.None, error) {
	change := auth.UserChange{Op: auth.UserRevokeToken, Name: in.User, Token: api.Token{ID: in.ID}}
	return api.None{}, us.Change(c, change)
}

func (us *Users) userTable() (*auth.Table, error) {
	return us.broker.Users.Table(us.broker.Limits.Stopping, auth.CatchUpWait)
}

// Table returns all users and ACLs, if the caller has the given permission on the cluster. The caller must not
// reveal the credentials.
func (us *Users) Table(c *broker.Caller, permission api.Permission) (*auth.Table, error) {
	if err := c.CheckCluster(permission); err != nil {
		return nil, err
	}
	return us.userTable()
}

// maxUserChanges is the number of changes of users that one request can make, as in Kafka.
const maxUserChanges = 10_000

// commitUsers is the internal operation that asks the leader to change users.
var commitUsers = api.Op[[]auth.UserChange, api.RevokedTokens]{Name: "user.commit", OnLeader: true}

// commitUsers applies changes to users on the leader, and makes them durable. It does not check permissions itself:
// [auth.Store.Change] does so against the same version of the user table that it modifies.
func (us *Users) commitUsers(c *broker.Caller, changes []auth.UserChange) (revoked api.RevokedTokens, err error) {
	b := us.broker
	// A cluster with users needs a strong cluster secret. Without one, any host could pose as a node.
	if err := us.keys.CheckStrong(); err != nil && !b.Cluster.Alone() {
		return revoked, err
	}
	before, err := us.appendUserChanges(c, changes)
	if err == nil {
		revoked = revokedTokens(before, changes)
	}
	for _, m := range withRevocations(changes, revoked.Tokens) {
		b.LogChange(c.Requester(), err, m.Event(), m.Attrs()...)
	}
	switch {
	// A change is appended only if no other one has been appended since the user table was read.
	case errors.Is(err, storage.ErrNotAtEnd):
		return revoked, errcode.New(errcode.Overloaded, "the users have changed in the meantime: retry")
	case errors.Is(err, storage.ErrTooLarge):
		return revoked, errcode.New(errcode.InvalidUser,
			"the change is too large for one step: change fewer users, for example by unassigning a role from some")
	case err != nil:
		return revoked, err
	}
	// If recovery dropped the change, as unsynced or as a torn write, a revoked permission would come back.
	return revoked, b.Log.SyncDurableIndex()
}

// revokedTokens returns the tokens of a table that changes revoke because of who has created them.
func revokedTokens(t *auth.Table, changes []auth.UserChange) api.RevokedTokens {
	revoked := api.RevokedTokens{Tokens: []api.UserToken{}}
	for _, m := range changes {
		revoked.Tokens = append(revoked.Tokens, t.RevokedBy(m)...)
		if m.RevokeTokens {
			revoked.Doubtful += t.CountDoubtfulTokens(m.Name)
		}
	}
	return revoked
}

// withRevocations returns changes, followed by the revocation of each token.
func withRevocations(changes []auth.UserChange, tokens []api.UserToken) []auth.UserChange {
	all := slices.Clone(changes)
	for _, token := range tokens {
		all = append(all, auth.Revocation(token))
	}
	return all
}

// appendUserChanges commits changes to users after their audit records. It returns the table from before the changes.
func (us *Users) appendUserChanges(c *broker.Caller, changes []auth.UserChange) (before *auth.Table, err error) {
	b := us.broker
	for _, m := range changes {
		// The node that has forwarded the changes may have outdated permissions.
		if err := c.CheckChange(m, c.Author()); err != nil {
			return nil, err
		}
	}
	if before, err = us.userTable(); err != nil {
		return nil, err
	}
	var events []audit.Event
	for _, m := range withRevocations(changes, revokedTokens(before, changes).Tokens) {
		events = append(events, audit.Event{Name: m.Event(), Attrs: m.Attrs()})
	}
	// Requests that change nothing must not let users fill the disk, or begin the audit log of a cluster without users.
	_, hasUsersTopic := b.Catalog.Lookup(wire.UsersTopic)
	if !c.Administrator() || !c.Auditing() || !hasUsersTopic {
		effective, err := b.Users.DryRun(b.Limits.Aborted, changes, *c.Author())
		if err != nil && c.Auditing() && len(events) > 0 {
			b.Audit.Count(c.AuditAuthor(), audit.FailedChange, events[0].Name, audit.DescribeAttrs(events[0].Attrs))
		}
		if !effective {
			return before, err
		}
	}
	if !hasUsersTopic {
		// The topic of the users makes clients authenticate. Create it first, so that anonymous clients cannot read the
		// first audit record. If the creation is refused, the change below reports that.
		if _, err := b.Node.ChangeTopics(b.Limits.Aborted, []catalog.Change{auth.TopicCreation()}); err != nil {
			return nil, err
		}
	}
	err = b.AuditChange(c, audit.Ordinary, events, func() (err error) {
		before, err = b.Users.Change(b.Limits.Aborted, changes, *c.Author())
		return err
	})
	return before, err
}

// Change applies changes to users atomically. [auth.Authorizer.CheckChange] defines the required permissions. A
// follower forwards the changes to the leader, and waits until it has replicated them.
func (us *Users) Change(c *broker.Caller, changes ...auth.UserChange) error {
	_, err := us.changeUsers(c, changes)
	return err
}

// changeUsers is [Users.Change], and returns the tokens that new passwords have revoked.
func (us *Users) changeUsers(c *broker.Caller, changes []auth.UserChange) (revoked api.RevokedTokens, err error) {
	b := us.broker
	by := c.Author()
	for _, m := range changes {
		// Validate before forwarding, because encoding the change as JSON would alter invalid text.
		if err := cmp.Or(c.CheckChange(m, by), auth.Validate(m)); err != nil {
			return revoked, err
		}
	}
	if len(changes) == 0 {
		return revoked, nil
	}
	if len(changes) > maxUserChanges {
		return revoked, errcode.New(errcode.InvalidUser, "%s of users and ACLs: a request can make at most %d",
			units.Count(len(changes), "change"), maxUserChanges)
	}
	// Each user may have only a few changes in progress.
	leave, err := c.Meter.EnterChange()
	if err != nil {
		return revoked, err
	}
	defer leave()
	revoked, forwarded, err := broker.CallOnce(c, commitUsers, changes)
	if err != nil {
		return revoked, err
	}
	if forwarded {
		// Catch up and reload the users, so that the client's next request to this node sees the change.
		_, _ = b.ReadIndex(b.Limits.Stopping) // the change is committed even if this fails
		_, _ = us.userTable()
	}
	return revoked, nil
}
