package auth

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Errors for clients that have not authenticated, or whose authentication is no longer valid.
var (
	ErrNoAuth    = errcode.New(errcode.Unauthenticated, "this server requires authentication")
	ErrAuthEnded = errcode.New(errcode.Unauthenticated,
		"authentication is no longer valid: the user was deleted, or the password was changed")
	ErrAuthExpired = errcode.New(errcode.Unauthenticated, "authentication has expired: authenticate again")
)

// ErrPublicClient is the error for an anonymous client that is [Identity.Public].
var ErrPublicClient = errcode.New(errcode.Unauthenticated,
	`this cluster has no users, so it refuses clients from public addresses: add a user with "zue-client user add", `+
		"or start the servers with --allow-anonymous")

// ErrReconnect replaces ErrNoAuth for a client that presented its certificate while this node's list of users may have
// been outdated. The protocol must close the connection, so that the certificate is checked in a new handshake.
var ErrReconnect = errcode.New(errcode.Overloaded,
	"this node's list of users may have been outdated when the client presented its certificate: connect again")

// Identity is the user or admin key that a client has authenticated as, or claims to be. The zero value is an anonymous
// client.
type Identity struct {
	Name       string
	Credential scram.Credential // the authentication ends when the user's credential changes
	Exists     bool             // if false, Credential is a decoy that no password matches
	Certified  bool             // the client has shown the user's certificate, and has no Credential
	Token      api.TokenHash    // unless it is zero, the client has shown this token, and has no Credential
	Unchecked  bool             // anonymous, but presented a certificate while the node may have lacked users
	// CertificateErr says why the certificate of an anonymous client was not accepted.
	CertificateErr error `json:"-"`
	// Public says that the client's address is not one from which a cluster without users serves anonymous clients.
	Public bool `json:"-"`

	// Alias is the other name in the client's certificate: the whole subject if Name is the common name, and the other
	// way round. A deny ACL for either name must stop the client.
	Alias string `json:",omitzero"`
	// Host is the client's address, for ACLs that name hosts: see [Identity.SetHost].
	Host netip.Addr `json:",omitzero"`
	// Roles are the roles that single sign-on gives the user, in addition to those in the table.
	Roles []string `json:",omitzero"`
	// RolesUnknown says that the token has no claim for roles. The user may have left out a scope in order to shed a
	// role that denies something, so the deny ACLs of all roles from single sign-on apply.
	RolesUnknown bool `json:",omitzero"`
	// Expires is when the authentication ends, unless it is zero.
	Expires time.Time `json:",omitzero"`
	// Session says that the client has shown a token from [Store.NewSession] instead of the password.
	Session bool `json:",omitzero"`

	delegated *delegation // set only by Delegated
}

// SetHost sets the client's address, in the form in which ACLs are compared with it.
func (id *Identity) SetHost(address netip.Addr) { id.Host = address.Unmap().WithZone("") }

// Expired reports whether the client must authenticate again.
func (id *Identity) Expired() bool { return !id.Expires.IsZero() && !time.Now().Before(id.Expires) }

// LifetimeMillis returns the milliseconds until the authentication expires. It is 0 only if that never happens.
func (id *Identity) LifetimeMillis() int64 {
	if id.Expires.IsZero() {
		return 0
	}
	return max(time.Until(id.Expires).Milliseconds(), 1)
}

// LimitWait shortens a long poll so that it ends when the authentication expires. id may be nil.
func (id *Identity) LimitWait(wait time.Duration) time.Duration {
	if id == nil || id.Expires.IsZero() {
		return wait
	}
	return min(wait, time.Until(id.Expires))
}

// IsUser reports whether id is a named user, as opposed to an admin key or an anonymous client.
func (id *Identity) IsUser() bool { return !id.isAnonymous() && !id.isAdminKey() }

func (id *Identity) isAnonymous() bool { return id.Name == "" }

// isAdminKey reports whether id stands for an admin key (the file admin.key or a cluster secret) instead of a user.
func (id *Identity) isAdminKey() bool { return IsKeyName(id.Name) }

// IsKeyName reports whether a client that authenticates with this name claims to have an admin key.
func IsKeyName(name string) bool { return strings.HasPrefix(name, "@") }

func (id *Identity) hasToken() bool { return id.Token != api.TokenHash{} }

// noAuth returns the most specific error for an anonymous client of a server that requires authentication.
func (id *Identity) noAuth() error {
	if id.Unchecked {
		// The client sent a certificate that this node could not check at the time. Only a new handshake can.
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
	author.Expires = time.Time{} // a request that has begun in time may finish, whatever the leader's clock says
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
	if IsKeyName(name) {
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
	if !plainName.MatchString(common) { // it could pose as another subject, or as a user from single sign-on
		common = ""
	}
	byWhole, byCommon := t.acceptsCertificate(whole), t.acceptsCertificate(common)
	switch {
	case byWhole && byCommon:
		// If we chose one user, deleting that user would give the certificate the permissions of the other.
		return Identity{}, errcode.New(errcode.Unauthenticated,
			"the certificate matches two users, %.200q and %s: delete one of them", whole, common)
	case byWhole:
		return Identity{Name: whole, Alias: common, Exists: true, Certified: true}, nil
	case byCommon:
		return Identity{Name: common, Alias: whole, Exists: true, Certified: true}, nil
	}
	return Identity{}, errcode.New(errcode.Unauthenticated, "the certificate of %.300q belongs to no user", whole)
}

// maxDelegation limits the length of the result of [Authorizer.Delegate], in bytes.
const maxDelegation = 1024

// delegation is what the server must remember of a client in order to act on its behalf later.
type delegation struct {
	Name         string     `json:"name"`
	UserID       string     `json:"id,omitempty"`
	Alias        string     `json:"alias,omitempty"`
	Host         netip.Addr `json:"host"`
	Roles        []string   `json:"roles,omitempty"`
	OnlyRoles    []string   `json:"only_roles,omitempty"`
	RolesUnknown bool       `json:"roles_unknown,omitempty"`
}

// Delegate returns a text from which [Delegated] restores the client's identity, even after its password has changed or
// its token has expired. The text is empty if the client has no user. The error is an [errcode.Error].
func (r Authorizer) Delegate() (string, error) {
	if r.id.isAnonymous() {
		return "", r.Err
	}
	d := delegation{r.id.Name, r.user.ID, r.id.Alias, r.id.Host, r.id.Roles, r.onlyRoles, r.id.RolesUnknown}
	b, _ := json.Marshal(d) // the type cannot fail
	if len(b) > maxDelegation {
		// An identity provider may list hundreds of groups that have no ACLs, although one may get a deny ACL later.
		d.Roles = slices.DeleteFunc(slices.Clone(d.Roles), func(role string) bool {
			return role != api.AdminRole && r.table.acls[Principal{Name: role, IsRole: true}] == nil
		})
		d.RolesUnknown = true
		b, _ = json.Marshal(d)
	}
	if len(b) > maxDelegation {
		return "", errcode.New(errcode.InvalidSetting,
			"the token of user %q has too many roles to save them with this setting: use another user", r.id.Name)
	}
	return string(b), nil
}

// DelegateWrites is like [Authorizer.Delegate], but fails if the restored identity may not write to a topic. With single
// sign-on, that identity can have fewer permissions than the client.
func (r Authorizer) DelegateWrites(topic string) (string, error) {
	text, err := r.Delegate()
	if err != nil || text == "" || !isSSO(r.id.Name) {
		return text, err
	}
	saved := r.table.permissions(Delegated(text))
	if !saved.Allows(api.PermissionWrite, topic) {
		return "", errcode.New(errcode.InvalidSetting,
			"because of a deny ACL, the server cannot write to topic %q on behalf of user %q: use another user",
			topic, r.id.Name)
	}
	return text, nil
}

// Delegated returns the identity for a result of [Authorizer.Delegate]. An invalid text gives an anonymous identity.
func Delegated(text string) *Identity {
	var d delegation
	if json.Unmarshal([]byte(text), &d) != nil {
		return new(Identity)
	}
	// Certified makes the identity valid without a password, for as long as the user exists.
	return &Identity{
		Name: d.Name, Alias: d.Alias, Host: d.Host, Certified: true,
		Roles: d.Roles, RolesUnknown: d.RolesUnknown, delegated: &d,
	}
}
