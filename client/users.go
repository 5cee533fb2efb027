package client

import (
	"context"
	"errors"

	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
)

// AddUser adds a user without rights. The server gets a salted hash, not the password. The first user becomes an
// administrator, and from then on all clients must log in. Only a key can add it: see [Options.User].
//
// All errors of changes of users are [*OpError]s. The cause is a *wire.Error of code [wire.CodeForbidden] unless the
// client is an administrator, [wire.CodeUnknownUser] if there is no such user or grant, and [wire.CodeInvalidUser] if the
// change is invalid.
func (c *Client) AddUser(ctx context.Context, name, password string) error {
	return c.setCredential(ctx, wire.UserAdd, name, password)
}

// SetPassword changes a user's password, which ends all logins of this user. Users may change their own passwords.
// [Client.AddUser] lists the errors.
func (c *Client) SetPassword(ctx context.Context, name, password string) error {
	return c.setCredential(ctx, wire.UserPassword, name, password)
}

func (c *Client) setCredential(ctx context.Context, op wire.UserOp, name, password string) error {
	if password == "" {
		return &OpError{Op: OpChangeUser, Address: c.Address(), Err: errors.New("the password must not be empty")}
	}
	return c.changeUser(ctx, wire.UserChangeRequest{Op: op, Name: name, Credentials: scram.NewCredentials(password)})
}

// DeleteUser deletes a user, and ends its logins. [Client.AddUser] lists the errors.
func (c *Client) DeleteUser(ctx context.Context, name string) error {
	return c.changeUser(ctx, wire.UserChangeRequest{Op: wire.UserDelete, Name: name})
}

// Grant gives a user a right, also on open connections. [Client.AddUser] lists the errors.
func (c *Client) Grant(ctx context.Context, name string, g wire.Grant) error {
	return c.changeUser(ctx, wire.UserChangeRequest{Op: wire.UserGrant, Name: name, Grant: g})
}

// Revoke removes a grant with exactly this right and pattern, also if it is an ACL. [Client.AddUser] lists the errors.
func (c *Client) Revoke(ctx context.Context, name string, g wire.Grant) error {
	return c.changeUser(ctx, wire.UserChangeRequest{Op: wire.UserRevoke, Name: name, Grant: g})
}

func (c *Client) changeUser(ctx context.Context, m wire.UserChangeRequest) error {
	r := newRequest(subject{op: OpChangeUser}, m, wire.TypeUserChangeResponse)
	_, err := doChange(ctx, c.main, r, wire.Parse[wire.UserChangeResponse])
	return err
}

// Users returns all users with their grants, sorted by name. A client that is no administrator gets only its own user.
// All errors are [*OpError]s.
func (c *Client) Users(ctx context.Context) ([]wire.User, error) {
	r := newRequest(subject{op: OpUsers}, wire.UsersRequest{}, wire.TypeUsersResponse)
	m, err := do(ctx, c.main, r, wire.Parse[wire.UsersResponse])
	return m.Users, err
}
