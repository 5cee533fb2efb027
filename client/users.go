package client

import (
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
)

// AddUser adds a user without rights. The server gets a salted hash, not the password. The first user becomes an
// administrator, and from then on all clients must log in. Only a key can add it: see [Options.User].
//
// All errors of changes of users are [*OpError]s. The cause is a *wire.Error of code [wire.CodeForbidden] unless the
// client is an administrator, [wire.CodeUnknownUser] if there is no such user, grant or token, and [wire.CodeInvalidUser] if the
// change is invalid.
func (c *Client) AddUser(ctx context.Context, name, password string) error {
	return c.setCredential(ctx, api.AddUser, name, password)
}

// SetPassword changes a user's password, which ends all logins with the old one. The user keeps its tokens. Users may change
// their own passwords. [Client.AddUser] lists the errors.
func (c *Client) SetPassword(ctx context.Context, name, password string) error {
	return c.setCredential(ctx, api.SetPassword, name, password)
}

func (c *Client) setCredential(ctx context.Context, op api.Op[api.Password, api.None], name, password string) error {
	if password == "" {
		return &OpError{Op: OpChangeUser, Address: c.Address(), Err: errors.New("the password must not be empty")}
	}
	return apply(ctx, c, OpChangeUser, op, api.Password{User: name, Credentials: scram.NewCredentials(password)})
}

// DeleteUser deletes a user with its tokens, and ends its logins. [Client.AddUser] lists the errors.
func (c *Client) DeleteUser(ctx context.Context, name string) error {
	return apply(ctx, c, OpChangeUser, api.DeleteUser, api.UserName{User: name})
}

// Grant gives a user a right, also on open connections. [Client.AddUser] lists the errors.
func (c *Client) Grant(ctx context.Context, name string, g api.Grant) error {
	return apply(ctx, c, OpChangeUser, api.GrantPermission, api.UserGrant{User: name, Grant: g})
}

// Revoke removes a grant with exactly this right and pattern, also if it is an ACL. [Client.AddUser] lists the errors.
func (c *Client) Revoke(ctx context.Context, name string, g api.Grant) error {
	return apply(ctx, c, OpChangeUser, api.RevokePermission, api.UserGrant{User: name, Grant: g})
}

// TokenOptions describe a new token. The zero value is a token without a label that never expires.
type TokenOptions struct {
	// Label reminds of the token's purpose. It has at most [api.MaxTokenLabel] bytes of printable text.
	Label string
	// Expires is the time at which the token stops working, unless it is zero.
	Expires time.Time
}

// CreateToken creates a token that logs in as a user over HTTP, and returns its secret text and its public id. The server gets only
// a hash, so it cannot show the text again. A user that has logged in with its password may create its own tokens.
// [Client.AddUser] lists the errors.
func (c *Client) CreateToken(ctx context.Context, user string, o TokenOptions) (token, id string, err error) {
	token = api.RandomToken()
	m := api.NewToken{User: user, Label: o.Label, Hash: api.HashToken(token)}
	if !o.Expires.IsZero() {
		m.Expires = &o.Expires
	}
	created, err := callAs(ctx, c, subject{op: OpChangeUser}, api.CreateToken, m)
	if err != nil {
		return "", "", err
	}
	return token, created.ID, nil
}

// RevokeToken deletes the token of a user that has this id, and ends its logins. [Client.Users] lists the ids. Users may revoke
// their own tokens. [Client.AddUser] lists the errors.
func (c *Client) RevokeToken(ctx context.Context, user, id string) error {
	return apply(ctx, c, OpChangeUser, api.RevokeToken, api.TokenID{User: user, ID: id})
}

// Users returns all users with their grants and tokens, sorted by name. A client that is no administrator gets only its own user.
// All errors are [*OpError]s.
func (c *Client) Users(ctx context.Context) ([]api.User, error) {
	list, err := callAs(ctx, c, subject{op: OpUsers}, api.ListUsers, api.None{})
	return list.Users, err
}
