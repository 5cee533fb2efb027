package broker

import (
	"cmp"
	"errors"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
)

// handleUsers registers the operations on users, permissions and tokens.
func (b *Broker) handleUsers() {
	Handle(b, api.ListUsers, listUsers)
	Handle(b, api.AddUser, setPassword(auth.UserAdd))
	Handle(b, api.SetPassword, setPassword(auth.UserPassword))
	Handle(b, api.DeleteUser, deleteUser)
	Handle(b, api.GrantPermission, changeGrant(auth.UserGrant))
	Handle(b, api.RevokePermission, changeGrant(auth.UserRevoke))
	Handle(b, api.CreateToken, createToken)
	Handle(b, api.RevokeToken, revokeToken)
	Handle(b, commitUsers, (*Caller).commitUsers)
}

// listUsers returns all users to an administrator, and only the caller's own user to anyone else.
func listUsers(c *Caller, _ api.None) (list api.UserList, err error) {
	all := []*auth.User{{User: c.User()}}
	if c.Administrator() {
		if all, err = c.AllUsers(); err != nil {
			return list, err
		}
	}
	rows := len(all)
	for _, u := range all {
		rows += len(u.Grants) + len(u.Tokens)
	}
	// Reserve memory for the response. Its JSON is no longer than the stored user table (auth.MaxBytes), so cap the
	// estimate at a few copies of that.
	if err := c.Meter.Take(min(rows*shownMemory, 4*auth.MaxBytes)); err != nil {
		return list, err
	}
	list.Users = make([]api.User, len(all))
	for i, u := range all { // empty lists must not become null
		list.Users[i] = api.User{
			Name:   u.Name,
			Grants: append([]api.Grant{}, u.Grants...),
			Tokens: append([]api.Token{}, u.Tokens...),
		}
	}
	return list, nil
}

// setPassword returns the handler that adds a user or changes a password, depending on op.
func setPassword(op auth.UserOp) func(*Caller, api.Password) (api.None, error) {
	return func(c *Caller, in api.Password) (done api.None, err error) {
		change := auth.UserChange{Op: op, Name: in.User, Credentials: in.Credentials}
		if err := c.CheckChange(change, c.author()); err != nil { // before the slow hashing
			return done, err
		}
		if (in.Password == "") == (len(in.Credentials) == 0) {
			return done, errcode.New(errcode.InvalidUser, "user %.100q needs either a password or credentials", in.User)
		}
		if in.Password != "" {
			// Hashing a password is slow, so it takes one of the user's few slots for changes.
			leave, err := c.Meter.EnterChange()
			if err != nil {
				return done, err
			}
			change.Credentials = scram.NewCredentials(in.Password)
			leave()
		}
		return done, c.ChangeUsers(change)
	}
}

func deleteUser(c *Caller, in api.UserName) (api.None, error) {
	return api.None{}, c.ChangeUsers(auth.UserChange{Op: auth.UserDelete, Name: in.User})
}

// changeGrant returns the handler that grants or revokes a permission, depending on op.
func changeGrant(op auth.UserOp) func(*Caller, api.UserGrant) (api.None, error) {
	return func(c *Caller, in api.UserGrant) (api.None, error) {
		return api.None{}, c.ChangeUsers(auth.UserChange{Op: op, Name: in.User, Grant: in.Grant})
	}
}

// createToken adds an access token to a user. It generates the token, unless the client has sent the hash of its own.
func createToken(c *Caller, in api.NewToken) (out api.CreatedToken, err error) {
	if in.Hash == (api.TokenHash{}) {
		out.Token = api.RandomToken()
		in.Hash = api.HashToken(out.Token)
	}
	out.ID = in.Hash.ID()
	token := api.Token{Label: in.Label}
	if in.Expires != nil {
		token.Expires = new(in.Expires.UTC().Truncate(time.Millisecond))
	}
	change := auth.UserChange{Op: auth.UserCreateToken, Name: in.User, Token: token, TokenHash: in.Hash}
	return out, c.ChangeUsers(change)
}

func revokeToken(c *Caller, in api.TokenID) (api.None, error) {
	change := auth.UserChange{Op: auth.UserRevokeToken, Name: in.User, Token: api.Token{ID: in.ID}}
	return api.None{}, c.ChangeUsers(change)
}

// AllUsers returns all users with their credentials, which the caller must neither modify nor reveal. It requires the
// describe permission on the cluster.
func (c *Caller) AllUsers() ([]*auth.User, error) {
	if err := c.CheckCluster(api.PermissionDescribe); err != nil {
		return nil, err
	}
	t, err := c.broker.Users.Table(c.broker.Limits.Stopping, auth.CatchUpWait)
	if err != nil {
		return nil, err
	}
	return t.List(), nil
}

// maxUserChanges is the number of changes of users that one request can make, as in Kafka.
const maxUserChanges = 10_000

// author returns the identity on whose behalf users are changed: the client's, or "@server" for the server's own work,
// which is treated like an admin key.
func (c *Caller) author() *auth.Identity { return cmp.Or(c.id, &auth.Identity{Name: "@server"}) }

// commitUsers is the internal operation that asks the leader to change users.
var commitUsers = api.Op[[]auth.UserChange, api.None]{Name: "user.commit", OnLeader: true}

// commitUsers applies changes to users on the leader, and makes them durable. It does not check permissions itself:
// [auth.Store.Change] does so against the same version of the user table that it modifies.
func (c *Caller) commitUsers(changes []auth.UserChange) (done api.None, err error) {
	b := c.broker
	// A cluster with users needs a strong cluster secret. Without one, any host could pose as a node.
	if err := b.Keys.CheckStrong(); err != nil && !b.Cluster.Alone() {
		return done, err
	}
	err = b.Users.Change(b.Limits.Aborted, changes, *c.author())
	for _, m := range changes {
		b.LogChange(c.Requester(), err, userEvents[m.Op], userAttrs(m)...)
	}
	switch {
	// The new user table is appended only if no other change has been appended since the old one was read.
	case errors.Is(err, storage.ErrNotAtEnd):
		return done, errcode.New(errcode.Overloaded, "the users have changed in the meantime: retry")
	case err != nil:
		return done, err
	}
	// Load the new table for its side effect: it writes the file that makes this node require authentication.
	_, _ = b.Users.Table(b.Limits.Stopping, auth.CatchUpWait)
	// Without the sync, a crash could bring back a revoked permission.
	return done, b.syncNow()
}

// ChangeUsers applies changes to users atomically. [auth.Authorizer.CheckChange] defines the required permissions. A
// follower forwards the changes to the leader, and waits until it has replicated them.
func (c *Caller) ChangeUsers(changes ...auth.UserChange) error {
	b := c.broker
	by := c.author()
	for _, m := range changes {
		// Validate before forwarding, because encoding the change as JSON would alter invalid text.
		if err := cmp.Or(c.CheckChange(m, by), auth.Validate(m)); err != nil {
			return err
		}
	}
	if len(changes) == 0 {
		return nil
	}
	if len(changes) > maxUserChanges {
		return errcode.New(errcode.InvalidUser, "%s of users and grants: a request can make at most %d",
			units.Count(len(changes), "change"), maxUserChanges)
	}
	// Each user may have only a few changes in progress.
	leave, err := c.Meter.EnterChange()
	if err != nil {
		return err
	}
	defer leave()
	_, forwarded, err := callOnce(c, commitUsers, changes)
	if err != nil {
		return err
	}
	if forwarded {
		// Catch up and reload the users, so that the client's next request to this node sees the change.
		_, _ = b.readIndex(b.Limits.Stopping) // the change is committed even if this fails
		_, _ = b.Users.Table(b.Limits.Stopping, auth.CatchUpWait)
	}
	return nil
}

// userEvents maps each kind of user change to the message of its audit line.
var userEvents = map[auth.UserOp]string{
	auth.UserAdd:              "user added",
	auth.UserPassword:         "password changed",
	auth.UserDelete:           "user deleted",
	auth.UserGrant:            "permission granted",
	auth.UserRevoke:           "permission revoked",
	auth.UserSetCredentials:   "credential set",
	auth.UserDeleteCredential: "credential deleted",
	auth.UserCreateToken:      "token created",
	auth.UserRevokeToken:      "token revoked",
}

// userAttrs returns the attributes of the log line for a change.
func userAttrs(m auth.UserChange) []any {
	switch m.Op {
	case auth.UserGrant, auth.UserRevoke:
		return []any{"user", m.Name, "permission", m.Grant.Permission.String(), "on", m.Grant.Pattern}
	case auth.UserCreateToken:
		return []any{"user", m.Name, "token", m.TokenHash.ID()}
	case auth.UserRevokeToken:
		return []any{"user", m.Name, "token", m.Token.ID}
	}
	return []any{"user", m.Name}
}
