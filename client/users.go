package client

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
)

// AddUser adds a user without rights. The server gets a salted hash, not the password. The first user becomes an
// administrator, and from then on all clients must log in. Only a key can add it: see [Options.User].
//
// All errors of changes of users are [*OpError]s. The cause is a *wire.Error of code [wire.CodeForbidden] unless the
// client is an administrator, [wire.CodeUnknownUser] if there is no such user, grant or token, and [wire.CodeInvalidUser] if the
// change is invalid.
func (c *Client) AddUser(ctx context.Context, name, password string) error {
	return c.setCredential(ctx, wire.UserAdd, name, password)
}

// SetPassword changes a user's password, which ends all logins with the old one. The user keeps its tokens. Users may change
// their own passwords. [Client.AddUser] lists the errors.
func (c *Client) SetPassword(ctx context.Context, name, password string) error {
	return c.setCredential(ctx, wire.UserPassword, name, password)
}

func (c *Client) setCredential(ctx context.Context, op wire.UserOp, name, password string) error {
	if password == "" {
		return &OpError{Op: OpChangeUser, Address: c.Address(), Err: errors.New("the password must not be empty")}
	}
	return c.changeUser(ctx, wire.UserChangeRequest{Op: op, Name: name, Credentials: scram.NewCredentials(password)})
}

// DeleteUser deletes a user with its tokens, and ends its logins. [Client.AddUser] lists the errors.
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

// TokenOptions describe a new token. The zero value is a token without a label that never expires.
type TokenOptions struct {
	// Label reminds of the token's purpose. It has at most [wire.MaxTokenLabel] bytes of printable text.
	Label string
	// Expires is the time at which the token stops working, unless it is zero.
	Expires time.Time
}

// CreateToken creates a token that logs in as a user over HTTP, and returns its secret text and its public id. The server gets only
// a hash, so it cannot show the text again. A user that has logged in with its password may create its own tokens.
// [Client.AddUser] lists the errors.
func (c *Client) CreateToken(ctx context.Context, user string, o TokenOptions) (token, id string, err error) {
	if len(o.Label) > wire.MaxTokenLabel {
		err := fmt.Errorf("label of %d bytes: must have at most %d", len(o.Label), wire.MaxTokenLabel)
		return "", "", &OpError{Op: OpChangeUser, Address: c.Address(), Err: err}
	}
	var secret [32]byte
	_, _ = rand.Read(secret[:]) // never fails
	token = wire.TokenPrefix + base64.RawURLEncoding.EncodeToString(secret[:])
	m := wire.UserChangeRequest{Op: wire.UserCreateToken, Name: user, Token: wire.Token{Label: o.Label}, TokenHash: wire.HashToken(token)}
	if !o.Expires.IsZero() {
		m.Token.Expires = max(o.Expires.UnixMilli(), 1) // 0 would mean never
	}
	if err := c.changeUser(ctx, m); err != nil {
		return "", "", err
	}
	return token, m.TokenHash.ID(), nil
}

// RevokeToken deletes the token of a user that has this id, and ends its logins. [Client.Users] lists the ids. Users may revoke
// their own tokens. [Client.AddUser] lists the errors.
func (c *Client) RevokeToken(ctx context.Context, user, id string) error {
	return c.changeUser(ctx, wire.UserChangeRequest{Op: wire.UserRevokeToken, Name: user, Token: wire.Token{ID: id}})
}

func (c *Client) changeUser(ctx context.Context, m wire.UserChangeRequest) error {
	r := newRequest(subject{op: OpChangeUser}, m, wire.TypeUserChangeResponse)
	_, err := doChange(ctx, c.main, r, wire.Parse[wire.UserChangeResponse])
	return err
}

// Users returns all users with their grants and tokens, sorted by name. A client that is no administrator gets only its own user.
// All errors are [*OpError]s.
func (c *Client) Users(ctx context.Context) ([]wire.User, error) {
	r := newRequest(subject{op: OpUsers}, wire.UsersRequest{}, wire.TypeUsersResponse)
	m, err := do(ctx, c.main, r, wire.Parse[wire.UsersResponse])
	return m.Users, err
}
