package client

import (
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
)

// AddUser adds a user without any permissions. The server receives a salted hash, not the password. The first user
// becomes an administrator, and from then on all clients must authenticate. To add that first user, the client must
// authenticate with the server's admin key: see [Options.User].
//
// All methods that change users return [*OpError]s. These wrap a *wire.Error with code [wire.CodeForbidden] if the
// client may not make the change, [wire.CodeUnknownUser] if there is no such user, ACL or token, and
// [wire.CodeInvalidUser] if the change is invalid.
func (c *Client) AddUser(ctx context.Context, name, password string) error {
	return c.setCredential(ctx, api.AddUser, name, password)
}

// SetPassword changes a user's password, and ends all sessions that authenticated with the old one. All tokens stay
// valid, so after a theft use [Client.ResetPassword] instead. Users may change their own passwords. Errors are as for
// [Client.AddUser].
func (c *Client) SetPassword(ctx context.Context, name, password string) error {
	return c.setCredential(ctx, api.SetPassword, name, password)
}

// ResetPassword is like [Client.SetPassword], but in the same step revokes the tokens that the user has created, for
// itself or for others, and returns them. A token of the user whose creator is unknown counts as one of these.
func (c *Client) ResetPassword(ctx context.Context, name, password string) (api.RevokedTokens, error) {
	if password == "" {
		return api.RevokedTokens{}, &OpError{Op: opChangeUser, Address: c.Address(), Err: errEmptyPassword}
	}
	reset := api.PasswordReset{User: name, Credentials: scram.NewCredentials(password)}
	return callAs(ctx, c, errorContext{op: opChangeUser}, api.ResetPassword, reset)
}

var errEmptyPassword = errors.New("the password must not be empty")

// setCredential derives SCRAM credentials from password, and sends them with op, which adds a user or sets a password.
func (c *Client) setCredential(ctx context.Context, op api.Op[api.Password, api.None], name, password string) error {
	if password == "" {
		return &OpError{Op: opChangeUser, Address: c.Address(), Err: errEmptyPassword}
	}
	return apply(ctx, c, opChangeUser, op, api.Password{User: name, Credentials: scram.NewCredentials(password)})
}

// DeleteUser deletes a user with their ACLs, tokens and quotas, and ends their sessions. Errors are as for
// [Client.AddUser].
func (c *Client) DeleteUser(ctx context.Context, name string) error {
	return apply(ctx, c, opChangeUser, api.DeleteUser, api.UserName{User: name})
}

// Grant adds ACLs to a principal, such as "User:shop" or "Role:billing", all in one step. They also apply to
// connections that are already open. Errors are as for [Client.AddUser].
func (c *Client) Grant(ctx context.Context, principal string, acls ...api.ACL) error {
	if len(acls) == 0 {
		return nil
	}
	return apply(ctx, c, opChangeUser, api.CreateACLs, api.PrincipalACLs{Principal: principal, ACLs: acls})
}

// Revoke removes ACLs from a principal. It changes nothing unless the principal has exactly these ACLs among its own.
// Errors are as for [Client.AddUser].
func (c *Client) Revoke(ctx context.Context, principal string, acls ...api.ACL) error {
	if len(acls) == 0 {
		return nil
	}
	return apply(ctx, c, opChangeUser, api.DeleteACLs, api.PrincipalACLs{Principal: principal, ACLs: acls})
}

// AssignRole gives a user a role, such as [api.AdminRole]. Errors are as for [Client.AddUser].
func (c *Client) AssignRole(ctx context.Context, user, role string) error {
	return apply(ctx, c, opChangeUser, api.AssignRole, api.UserRole{User: user, Role: role})
}

// UnassignRole takes a role from a user. Errors are as for [Client.AddUser].
func (c *Client) UnassignRole(ctx context.Context, user, role string) error {
	return apply(ctx, c, opChangeUser, api.UnassignRole, api.UserRole{User: user, Role: role})
}

// DeleteRole deletes the ACLs of a role, and takes it from all users. Errors are as for [Client.AddUser].
func (c *Client) DeleteRole(ctx context.Context, role string) error {
	return apply(ctx, c, opChangeUser, api.DeleteRole, api.RoleName{Role: role})
}

// CanI says whether the client, or another user, may do something, and which ACL decides. All errors are [*OpError]s.
func (c *Client) CanI(ctx context.Context, q api.AccessQuery) (api.Decision, error) {
	return callAs(ctx, c, errorContext{op: opUsers}, api.CanI, q)
}

// TokenOptions describe a new token. The zero value is a token without a label that never expires.
type TokenOptions struct {
	// Label describes the token's purpose, in at most [api.MaxTokenLabel] bytes of printable text.
	Label string
	// Expires is the time at which the token stops working, unless it is zero.
	Expires time.Time
	// Roles, unless it is empty, limits the token to what these roles of its user allow.
	Roles []string
}

// CreateToken creates a token that authenticates a user over HTTP, and returns the secret token and its public id. The
// server receives only a hash, so it cannot show the token again. Users who have authenticated with a password may
// create their own tokens. Errors are as for [Client.AddUser].
func (c *Client) CreateToken(ctx context.Context, user string, o TokenOptions) (token, id string, err error) {
	token = api.RandomToken()
	m := api.NewToken{User: user, Label: o.Label, Roles: o.Roles, Hash: api.HashToken(token)}
	if !o.Expires.IsZero() {
		m.Expires = &o.Expires
	}
	created, err := callAs(ctx, c, errorContext{op: opChangeUser}, api.CreateToken, m)
	if err != nil {
		return "", "", err
	}
	return token, created.ID, nil
}

// RevokeToken deletes the user's token with the given id, and ends the sessions that use it. [Client.Users] lists the
// ids. Users may revoke their own tokens. Errors are as for [Client.AddUser].
func (c *Client) RevokeToken(ctx context.Context, user, id string) error {
	return apply(ctx, c, opChangeUser, api.RevokeToken, api.TokenID{User: user, ID: id})
}

// Users returns all users with their roles, ACLs and tokens, sorted by name. Without the describe permission on the
// cluster, users see only themselves. All errors are [*OpError]s.
func (c *Client) Users(ctx context.Context) (all []api.User, err error) {
	var page api.UserList
	for {
		page, err = callAs(ctx, c, errorContext{op: opUsers}, api.ListUsers, api.NamePage{After: page.Next})
		if err != nil {
			return nil, err
		}
		all = append(all, page.Users...)
		if page.Next == "" {
			return all, nil
		}
	}
}

// Roles returns all roles with their ACLs and users, sorted by name. Without the describe permission on the cluster,
// users see only their own roles. All errors are [*OpError]s.
func (c *Client) Roles(ctx context.Context) (all []api.Role, err error) {
	var page api.RoleList
	for {
		page, err = callAs(ctx, c, errorContext{op: opUsers}, api.ListRoles, api.NamePage{After: page.Next})
		if err != nil {
			return nil, err
		}
		all = append(all, page.Roles...)
		if page.Next == "" {
			return all, nil
		}
	}
}
