package server

import (
	"strings"

	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/users"
)

// identity is the user or key that a client has logged in as. The zero value means that it has not logged in.
type identity struct {
	name       string
	credential scram.Credential // the login ends when the user has another one
	exists     bool
}

func (id *identity) isKey() bool { return strings.HasPrefix(id.name, "@") }

// sign makes the user the author of a change. A key can name another author.
func (id *identity) sign(m wire.UserChangeRequest) wire.UserChangeRequest {
	if !id.isKey() {
		m.By = wire.Author{Name: id.name, Salt: id.credential.Salt}
	}
	return m
}

// pendingLogin is a login between its two messages.
type pendingLogin struct {
	*scram.Server
	claimed identity
}

// finalRefusal ends a session after the client has got the error.
type finalRefusal struct{ error }

func (e *finalRefusal) Unwrap() error { return e.error }

// claim starts a login, and returns the identity that the client must prove.
func (c *session) claim(name string) (identity, error) {
	c.logOut()
	c.restrict()
	id := identity{name: name}
	if id.isKey() {
		id.credential = new(users.Table).Credential(name)
		if key := c.server.keys.secrets.Load().keys[name]; key != nil {
			id.credential, id.exists = key(), true
		}
		return id, nil
	}
	t, err := c.server.users(catchUpWait)
	if err != nil {
		return id, err
	}
	if !c.server.accounts.loginRequired.Load() {
		return id, &wire.Error{Code: wire.CodeUnauthenticated, Message: "this server has no users: connect without a login"}
	}
	id.credential, id.exists = t.Credential(name), t.Lookup(name) != nil
	return id, nil
}

// prove completes a login if correct returns true.
func (c *session) prove(id identity, correct func() bool) error {
	err := c.server.guests.checkPassword(c.guest, c.socket, id.name, correct)
	switch {
	case err == nil:
		return c.logIn(id)
	case !id.exists:
		c.server.guests.warn("login failed: no such user or key", c.conn) // the name may be a misplaced password
	default:
		c.server.guests.warn("login failed", c.conn, "user", id.name)
	}
	return err
}

var errUserConnections = &wire.Error{
	Code: wire.CodeOverloaded, Message: "this user has its share of the server's connections: close some, or raise --max-connections",
}

// logIn gives the session an identity that the client has proved, unless its user has too many connections.
func (c *session) logIn(id identity) error {
	if !id.isKey() && !c.server.limits.logins.Take(id.name, 1) {
		return errUserConnections
	}
	c.setIdentity(id)
	c.admit()
	return nil
}

// logOut removes the identity of the session, if it has one.
func (c *session) logOut() {
	if id := &c.identity; id.name != "" && !id.isKey() {
		c.server.limits.logins.Add(id.name, -1)
	}
	c.setIdentity(identity{})
}

func (c *session) setIdentity(id identity) {
	c.mu.Lock()
	c.identity = id
	c.mu.Unlock()
	c.memory.SetOwner(c.owner())
}

// loginPlain logs in with a password that the client has sent.
func (c *session) loginPlain(name, password string) error {
	id, err := c.claim(name)
	if err != nil {
		return err
	}
	return c.prove(id, func() bool { return id.credential.Matches(password) })
}

// loginSCRAM returns the answer to the next message of SCRAM.
func (c *session) loginSCRAM(message string) (answer string, err error) {
	if l := c.pendingLogin; l != nil {
		c.pendingLogin = nil
		err = c.prove(l.claimed, func() bool {
			var wrong error
			answer, wrong = l.Verify(message)
			return wrong == nil
		})
		return answer, err
	}
	l := &pendingLogin{}
	if l.Server, err = scram.NewServer(message); err != nil {
		return "", &wire.Error{Code: wire.CodeUnauthenticated, Message: err.Error()}
	}
	if l.claimed, err = c.claim(l.User); err != nil {
		return "", err
	}
	c.pendingLogin = l
	return l.Challenge(l.claimed.credential), nil
}

// login answers a login request.
func (c *session) login(m wire.LoginRequest) error {
	answer, err := c.loginSCRAM(m.Message)
	if err != nil {
		return &finalRefusal{err}
	}
	c.out = wire.LoginResponse{Message: answer}.AppendTo(c.out)
	return nil
}
