package auth

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// UserOp is the kind of a [UserChange].
type UserOp uint8

// The kinds of changes.
const (
	// UserAdd adds a user with credentials.
	UserAdd UserOp = 1 + iota
	// UserPassword replaces all credentials of a user.
	UserPassword
	// UserDelete deletes a user with its ACLs, tokens and quotas, and the tokens that it has created for others.
	UserDelete
	// UserSetCredentials replaces the credentials of some mechanisms, and adds the user if necessary. It deletes a
	// credential that Zue has derived for another mechanism, which would keep the old password valid.
	UserSetCredentials
	// UserDeleteCredential deletes the credential of one mechanism. The user keeps its ACLs, but loses its tokens
	// with its last credential.
	UserDeleteCredential
	// UserCreateToken adds a token to a user. The server sets the token's ID and Created.
	UserCreateToken
	// UserRevokeToken removes the user's token with this ID.
	UserRevokeToken
	// AssignRole gives a user a role.
	AssignRole
	// UnassignRole takes a role from a user.
	UnassignRole
	// DeleteRole deletes the ACLs of a role, and takes it from all users.
	DeleteRole
	// CreateACL adds an ACL to a principal, unless it has that ACL.
	CreateACL
	// DeleteACL removes an ACL from a principal.
	DeleteACL
	// SetQuota sets a quota, or removes it if its value is 0.
	SetQuota

	lastUserOp = SetQuota
)

// UserChange is one change of the table. A follower passes it to the leader as JSON.
type UserChange struct {
	Op          UserOp
	Name        string             `json:",omitzero"` // of the user, except for DeleteRole, CreateACL and DeleteACL
	Credentials []scram.Credential `json:",omitzero"` // only for UserAdd, UserPassword and UserSetCredentials
	Mechanism   scram.Mechanism    `json:",omitzero"` // only for UserDeleteCredential
	Role        string             `json:",omitzero"` // only for AssignRole, UnassignRole and DeleteRole
	// Token is set for UserCreateToken, without the ID, and for UserRevokeToken, with only the ID.
	Token     api.Token     `json:",omitzero"`
	TokenHash api.TokenHash `json:",omitzero"` // only for UserCreateToken
	// RevokeTokens makes UserPassword revoke the tokens of [Table.TokensCreatedBy] too.
	RevokeTokens bool `json:",omitzero"`

	// Principal and ACL are set for CreateACL and DeleteACL. Lenient accepts what Kafka accepts, although it is probably
	// a mistake: an ACL for an unknown user or an impossible topic, or the deletion of an ACL that does not exist.
	Principal Principal `json:",omitzero"`
	ACL       api.ACL   `json:",omitzero"`
	Lenient   bool      `json:",omitzero"`

	// Quota is set for SetQuota. With Lenient, its user need not exist.
	Quota api.Quota `json:",omitzero"`
}

const (
	// maxTableBytes limits the records of a table, which each node keeps in memory. 10,000 users with 100,000 ACLs need
	// about 11 MiB.
	maxTableBytes = 32 << 20
	// maxSelfServiceBytes is the size beyond which users cannot add tokens themselves, so that they cannot fill the
	// table.
	maxSelfServiceBytes = maxTableBytes / 4 * 3
	// maxRulesPerPattern limits the ACLs of one principal on one pattern, which each check visits one by one.
	maxRulesPerPattern = 1000
)

var errNoFirstUser = errcode.New(errcode.Unauthenticated,
	"there are no users yet: add the first one on a server's machine, with --key-file <data_dir>/%s", AdminKeyFile)

func errUnknownUser(name string) error {
	return errcode.New(errcode.UnknownUser, "there is no user %s", name)
}

// Change returns the records that make changes to the table, or none if nothing changes. author is the client that has
// requested them. Change fails if any change is invalid or not allowed. The first user becomes an administrator. Adding
// the same user, ACL or token again succeeds, so that clients can retry. level is the cluster's format level.
func (t *Table) Change(changes []UserChange, author Identity, level catalog.Level) ([]batch.Record, error) {
	permissions := All
	// Look up the author's permissions again. They may have been revoked while the request waited, and the request
	// could otherwise grant them back.
	if author.IsUser() {
		permissions = t.permissions(&author)
	}
	d := t.edit()
	d.level = level
	if err := d.deleteOrphanedQuotas(); err != nil {
		return nil, err
	}
	for _, m := range changes {
		if err := cmp.Or(permissions.CheckChange(m, &author), Validate(m), d.checkFirstUser(m, &author)); err != nil {
			return nil, err
		}
		m.Token.CreatedBy = d.creatorName(&author)
		wasAdministrator := d.user(m.Name).canAdminister()
		if err := d.change(m); err != nil {
			return nil, err
		}
		if wasAdministrator && !d.hasAdministrator() {
			return nil, errcode.New(errcode.InvalidUser,
				"%s is the last administrator with a password: first give the role %s to another user",
				m.Name, api.AdminRole)
		}
	}
	if err := d.deleteQuotasOfDeletedUsers(); err != nil {
		return nil, err
	}
	maxBytes := maxTableBytes
	if !permissions.MayUseCluster(api.PermissionAlter) {
		maxBytes = maxSelfServiceBytes
	}
	if d.bytes > max(maxBytes, t.bytes) {
		return nil, errcode.New(errcode.InvalidUser,
			"users, ACLs and tokens would take more than %d bytes: delete some", maxBytes)
	}
	if d.digest == t.digest {
		return nil, nil
	}
	return d.seal(d.written), nil
}

// checkFirstUser makes sure that a table begins with an administrator, whom a client with an admin key has added.
func (t *Table) checkFirstUser(m UserChange, author *Identity) error {
	switch {
	case len(t.users) > 0:
		return nil
	case m.Op == SetQuota:
		return errQuotaWithoutUsers
	case !author.isAdminKey():
		return errNoFirstUser
	case len(m.Credentials) == 0:
		return errcode.New(errcode.UnknownUser, "there are no users yet: add an administrator first")
	}
	return nil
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

// change makes one validated change.
func (d *draft) change(m UserChange) error {
	switch m.Op {
	case CreateACL:
		return d.createACL(m)
	case DeleteACL:
		return d.deleteACL(m)
	case DeleteRole:
		return d.deleteRole(m.Role)
	case SetQuota:
		return d.setQuota(m)
	}
	mayBeNew := m.Op == UserAdd || m.Op == UserSetCredentials || m.Op == AssignRole && isExternal(m.Name)
	if !mayBeNew && !d.Exists(m.Name) {
		return errUnknownUser(m.Name)
	}
	for _, token := range d.RevokedBy(m) {
		if err := d.change(Revocation(token)); err != nil {
			return err
		}
	}
	u := d.copyUser(m.Name)
	isFirstPassword := !u.hasHadPassword() && len(m.Credentials) > 0
	if isFirstPassword && d.level >= catalog.SafeDefaultsLevel {
		u.ID = rand.Text()
	}
	if len(d.users) == 0 {
		u.Roles = []string{api.AdminRole}
	}
	if err := d.changeUser(u, m); err != nil {
		return err
	}
	return d.saveUser(u)
}

// isExternal reports whether a name belongs to users that nobody has to add first: it comes from single sign-on, is the
// subject of a certificate, or stands for everyone.
func isExternal(name string) bool {
	return isSSO(name) || strings.Contains(name, "=") || name == api.Everyone
}

// copyUser returns a copy of a user's record that the caller may modify.
func (t *Table) copyUser(name string) *User {
	u := t.user(name)
	return &User{
		Name:         name,
		ID:           u.ID,
		Credentials:  slices.Clone(u.Credentials),
		Roles:        slices.Clone(u.Roles),
		Tokens:       slices.Clone(u.Tokens),
		FromKafka:    u.FromKafka,
		LostPassword: u.LostPassword,
	}
}

// saveUser writes the record of a user. It deletes the record if that is empty or the user no longer exists, because
// the tokens would otherwise become valid again for the next user of this name.
func (d *draft) saveUser(u *User) error {
	hasPasswordOrRole := len(u.Credentials) > 0 || len(u.Roles) > 0
	exists := hasPasswordOrRole || d.acls[Principal{Name: u.Name}].allowsSomething()
	// Kafka's tools delete a user by deleting its password and its ACLs. A user that has never had a password keeps its
	// quotas, because its ACLs may just be being replaced.
	if !exists && d.user(u.Name).hasHadPassword() {
		d.deletedUsers[u.Name] = true
	}
	isEmpty := !hasPasswordOrRole && len(u.Tokens) == 0 && !u.LostPassword
	if !exists || isEmpty {
		return d.write(userKey(u.Name), nil)
	}
	value, err := json.Marshal(u)
	if err != nil {
		return err
	}
	return d.write(userKey(u.Name), value)
}

// changeUser applies a change to u, which is a copy of the user's record.
func (d *draft) changeUser(u *User, m UserChange) error {
	switch m.Op {
	case UserAdd:
		if u.LostPassword && len(u.Credentials) == 0 {
			return errcode.New(errcode.InvalidUser,
				"user %s has lost its password, but still has its permissions: set a new password, or delete the user first",
				m.Name)
		}
		same := func(a, b scram.Credential) bool { return bytes.Equal(a.StoredKey, b.StoredKey) }
		if len(u.Credentials) > 0 && !slices.EqualFunc(u.Credentials, m.Credentials, same) {
			return errcode.New(errcode.InvalidUser, "user %s already exists", m.Name)
		}
		u.Credentials, u.FromKafka = m.Credentials, false
	case UserPassword:
		u.Credentials, u.FromKafka = m.Credentials, false
	case UserSetCredentials:
		u.setFromKafka(m.Credentials, d.level)
	case UserDeleteCredential:
		hadPassword := len(u.Credentials) > 0
		u.deleteCredential(m.Mechanism)
		if hadPassword && len(u.Credentials) == 0 { // this is how Kafka's tools lock a user out
			u.Tokens = nil
			u.LostPassword = d.level >= catalog.SafeDefaultsLevel
		}
	case UserDelete:
		*u = User{Name: u.Name}
		d.deletedUsers[u.Name] = true
		return d.deleteAllACLs(Principal{Name: u.Name})
	case AssignRole:
		return u.assignRole(m.Role)
	case UnassignRole:
		return u.unassignRole(m.Role)
	case UserCreateToken:
		return d.createToken(u, Token{m.Token, m.TokenHash}, time.Now())
	case UserRevokeToken:
		return u.revokeToken(m.Token.ID)
	}
	return nil
}

// setFromKafka replaces the credentials of some mechanisms, and deletes those that Zue has derived from a password.
func (u *User) setFromKafka(credentials []scram.Credential, level catalog.Level) {
	if !u.FromKafka {
		u.Credentials = slices.DeleteFunc(u.Credentials, hasZuesParameters)
	}
	u.FromKafka = level >= catalog.SafeDefaultsLevel
	for _, c := range credentials {
		u.deleteCredential(c.Mechanism)
		u.Credentials = append(u.Credentials, c)
	}
	slices.SortFunc(u.Credentials, func(a, b scram.Credential) int { return cmp.Compare(a.Mechanism, b.Mechanism) })
}

// hasZuesParameters reports whether a credential can come from [scram.NewCredentials]. Kafka's tools use longer salts.
func hasZuesParameters(c scram.Credential) bool {
	return c.Iterations == scram.Iterations && len(c.Salt) == scram.SaltSize
}

func (u *User) deleteCredential(m scram.Mechanism) {
	u.Credentials = slices.DeleteFunc(u.Credentials, func(c scram.Credential) bool { return c.Mechanism == m })
}

func (u *User) assignRole(role string) error {
	if at, found := slices.BinarySearch(u.Roles, role); !found {
		u.Roles = slices.Insert(u.Roles, at, role)
	}
	if len(u.Roles) > api.MaxRoles {
		return errcode.New(errcode.InvalidUser, "user %s has the maximum of %d roles", u.Name, api.MaxRoles)
	}
	return nil
}

func (u *User) unassignRole(role string) error {
	at := slices.Index(u.Roles, role)
	if at < 0 {
		return errcode.New(errcode.UnknownUser, "the role %s is not assigned to user %s", role, u.Name)
	}
	u.Roles = slices.Delete(u.Roles, at, at+1)
	return nil
}

func (d *draft) deleteRole(role string) error {
	users, exists := d.Roles()[role]
	if !exists {
		return errcode.New(errcode.UnknownUser, "there is no role %s", role)
	}
	for _, name := range users {
		if err := d.change(UserChange{Op: UnassignRole, Name: name, Role: role}); err != nil {
			return err
		}
	}
	return d.deleteAllACLs(Principal{Name: role, IsRole: true})
}

func (d *draft) createACL(m UserChange) error {
	r, _ := newRule(m.ACL) // it was validated
	if err := d.checkPlausible(m.Principal, r.ACL); err != nil && !m.Lenient {
		return err
	}
	if err := d.write(aclKey(m.Principal, r.ACL), []byte(aclValue)); err != nil {
		return err
	}
	if len(d.acls[m.Principal].rules[api.ParsePattern(r.Pattern)]) > maxRulesPerPattern {
		return errcode.New(errcode.InvalidUser, "%s has the maximum of %d ACLs on %s: replace some hosts with a network",
			m.Principal, maxRulesPerPattern, r.Pattern)
	}
	if d.acls[m.Principal].count > api.MaxACLs {
		return errcode.New(errcode.InvalidUser, "%s has the maximum of %d ACLs: replace some with a prefix",
			m.Principal, api.MaxACLs)
	}
	return nil
}

// topicPrefix matches the texts with which the name of a topic can begin.
var topicPrefix = regexp.MustCompile(`^[a-zA-Z0-9._-]*$`)

// checkPlausible returns an error for a valid ACL that would have no effect. If it denies something, the operator would
// otherwise rely on it.
func (t *Table) checkPlausible(p Principal, a api.ACL) error {
	pattern := api.ParsePattern(a.Pattern)
	switch {
	case p.Name != api.Everyone && strings.HasSuffix(p.Name, "*"):
		return errcode.New(errcode.InvalidUser, "%s: a principal cannot be a prefix: use a role, or * for all users", p)
	case !p.IsRole && !t.Exists(p.Name) && !isExternal(p.Name):
		return errUnknownUser(p.Name)
	case !p.IsRole && a.Deny && t.user(p.Name).administrator():
		return errcode.New(errcode.InvalidUser, "ACLs do not apply to user %s: first take the role %s from it",
			p.Name, api.AdminRole)
	case pattern.Type == api.TopicResource && !topicPrefix.MatchString(pattern.Name):
		return errcode.New(errcode.InvalidUser, "%q: must be the name of a topic, or a prefix followed by *", a.Pattern)
	case a.Permission != api.PermissionAdmin && !slices.Contains(pattern.Type.Permissions(), a.Permission):
		return errcode.New(errcode.InvalidUser, "%s: the permissions on a %s are admin and %v",
			a, resourceTypes[pattern.Type].noun, pattern.Type.Permissions())
	}
	return nil
}

func (d *draft) deleteACL(m UserChange) error {
	r, _ := newRule(m.ACL) // it was validated
	if !m.Lenient && !d.acls[m.Principal].has(r) {
		return errcode.New(errcode.UnknownUser, "%s does not have the ACL %q", m.Principal, r.ACL)
	}
	if err := d.write(aclKey(m.Principal, r.ACL), nil); err != nil {
		return err
	}
	if m.Principal.IsRole || d.Exists(m.Principal.Name) {
		return nil
	}
	return d.saveUser(d.copyUser(m.Principal.Name)) // deletes the tokens
}

func (d *draft) deleteAllACLs(p Principal) error {
	for _, a := range d.ACLs(p) {
		if err := d.write(aclKey(p, a), nil); err != nil {
			return err
		}
	}
	return nil
}
