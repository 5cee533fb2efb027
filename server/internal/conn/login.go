package conn

import (
	"errors"

	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
)

var errUserConnections = errcode.New(errcode.Overloaded, "this user has its share of the server's connections: close some, or raise --max-connections")

// scramAuth is a login between its two messages.
type scramAuth struct {
	*scram.Server
	claimed auth.Identity
}

// Unauthenticated reports whether the connection needs a login. Its requests may have at most MaxUnauthenticatedFrame bytes then.
func (c *Conn) Unauthenticated() bool { return c.guest != nil }

// Restrict makes the connection a guest, unless it is one.
func (c *Conn) Restrict() {
	if c.guest == nil {
		c.guest, c.unauthenticatedRequests = c.server.unauthenticatedConns.enter(c.server.Limits.Stopping, c.socket), 0
	}
}

// Admit lifts the limits of a guest.
func (c *Conn) Admit() {
	c.server.unauthenticatedConns.leave(c.socket)
	c.guest = nil
}

// CountRequest returns a fault if a guest has sent too many requests. Without this limit, hundreds of guests with pipelined
// requests would keep the processors from heartbeats.
func (c *Conn) CountRequest() error {
	if c.guest == nil {
		return nil
	}
	c.unauthenticatedRequests++
	if c.unauthenticatedRequests > unauthenticatedRequests {
		return auth.ErrNoAuth
	}
	return nil
}

// AuthPlain logs in with a password that the client has sent. The error is a fault.
func (c *Conn) AuthPlain(name, password string) error {
	id, err := c.claim(name, 0)
	if err != nil {
		return err
	}
	// A cached password must wait for its turn too, or a guesser could test it without the delay.
	return c.prove(id, func() (auth.Fingerprint, bool) { return c.server.Users.CheckPassword(&id, password) })
}

// AuthSCRAM returns the answer to the next message of SCRAM, and whether the client must send another one. With mechanism 0,
// the server chooses one that the user has. The error is a fault.
func (c *Conn) AuthSCRAM(mechanism scram.Mechanism, message string) (answer string, more bool, err error) {
	if l := c.scram; l != nil {
		c.scram = nil
		err = c.prove(l.claimed, func() (auth.Fingerprint, bool) {
			var wrong error
			answer, wrong = l.Verify(message)
			// A wrong proof depends on the nonce, so the server cannot tell whether two of them are from the same password.
			return auth.Fingerprint{}, wrong == nil
		})
		return answer, false, err
	}
	l := &scramAuth{}
	if l.Server, err = scram.NewServer(message); err != nil {
		return "", false, errcode.New(errcode.Unauthenticated, "%w", err)
	}
	if l.claimed, err = c.claim(l.User, mechanism); err != nil {
		return "", false, err
	}
	c.scram = l
	return l.Challenge(l.claimed.Credential, mechanism == 0), true, nil
}

// AuthCertificate logs in with the certificate of the TLS handshake. The error is a fault, of kind Unauthenticated if there was
// none, or it belongs to no user.
func (c *Conn) AuthCertificate() error {
	certificate := auth.UserCertificate(c.stream)
	if certificate == nil {
		return auth.ErrNoAuth
	}
	id, err := c.server.Users.Certify(c.server.Limits.Stopping, certificate)
	if err != nil {
		c.Warn("no login by certificate", "err", err)
		if errors.Is(err, errcode.Unauthenticated) {
			c.Identity.CertificateErr = err
		}
		return err
	}
	return c.logIn(id)
}

// AuthToken logs in with the text of a token. The error is a fault, of kind Unauthenticated if the token is unknown, revoked or
// expired. A failure is not delayed, because 256 random bits cannot be guessed.
func (c *Conn) AuthToken(token string) error {
	c.LogOut()
	c.Restrict()
	id, err := c.server.Users.IdentifyToken(c.server.Limits.Stopping, token)
	if errors.Is(err, errcode.Unauthenticated) {
		c.server.unauthenticatedConns.failedAuthentications.Add(1)
		c.Warn("no login by token", "err", err) // without the id: the text may be a misplaced password
	}
	if err != nil {
		return err
	}
	return c.logIn(id)
}

// claim starts a login, and returns the identity that the client must prove.
func (c *Conn) claim(name string, mechanism scram.Mechanism) (auth.Identity, error) {
	c.LogOut()
	c.Restrict()
	return c.server.Users.Claim(c.server.Limits.Stopping, name, mechanism)
}

// prove completes a login if check succeeds.
func (c *Conn) prove(id auth.Identity, check passwordCheck) error {
	err := c.server.unauthenticatedConns.checkPassword(c.guest, c.socket, id.Name, check)
	switch {
	case err != nil && id.Exists:
		c.Warn("login failed", "user", id.Name)
		return err
	case err != nil:
		c.Warn("login failed: no such user or key") // the name may be a misplaced password
		return err
	}
	return c.logIn(id)
}

// logIn sets an identity that the client has proved, unless the user has too many connections.
func (c *Conn) logIn(id auth.Identity) error {
	if id.IsUser() && !c.server.Limits.Authentications.Take(id.Name, 1) {
		return errUserConnections
	}
	c.setIdentity(id, id.Name)
	c.Admit()
	return nil
}

// LogOut removes the identity of the connection, if it has one.
func (c *Conn) LogOut() {
	if c.Identity.IsUser() {
		c.server.Limits.Authentications.Add(c.Identity.Name, -1)
	}
	if c.Identity.Name != "" {
		c.setIdentity(auth.Identity{}, c.Origin().String())
	}
}

func (c *Conn) setIdentity(id auth.Identity, owner string) {
	c.Identity = id
	c.Meter.Account.SetOwner(owner)
	c.responses.mu.Lock()
	defer c.responses.mu.Unlock()
	c.responses.owner = owner
}
