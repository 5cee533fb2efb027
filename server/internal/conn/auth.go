package conn

import (
	"errors"
	"net"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
)

var errUserConnections = errcode.New(errcode.Overloaded,
	"this user has used up its share of the server's connections: close some, or raise --max-connections")

// AnyMechanism lets the server choose a SCRAM mechanism for which the user has a credential.
const AnyMechanism scram.Mechanism = 0

// claim is the identity that a client says it has, with the credential to verify it against.
type claim struct {
	id       auth.Identity
	outdated bool // the credential comes from users that are [auth.Store.Outdated]
}

// scramAuth is the state of a SCRAM exchange between the client's first and final messages.
type scramAuth struct {
	*scram.Server
	claimed claim
}

// Unauthenticated reports whether the client still has to authenticate. Until then, its requests are limited to
// [MaxAuthFrame] bytes.
func (c *Conn) Unauthenticated() bool { return c.authCtx != nil }

// Restrict subjects the connection to the timeout and the limits for unauthenticated connections, unless they already
// apply.
func (c *Conn) Restrict() {
	if !c.Unauthenticated() {
		c.authCtx = c.server.unauthenticatedConns.enter(c.server.Limits.Stopping, c.socket)
		c.unauthenticatedRequests = 0
	}
}

// Admit lifts the timeout and the limits that apply to a connection until it has authenticated.
func (c *Conn) Admit() {
	c.server.unauthenticatedConns.leave(c.socket)
	c.authCtx = nil
}

// CountRequest counts a request of an unauthenticated connection, and returns an error if there were too many. Without
// this limit, hundreds of such connections with pipelined requests could starve the node's heartbeats.
func (c *Conn) CountRequest() error {
	if !c.Unauthenticated() {
		return nil
	}
	c.unauthenticatedRequests++
	if c.unauthenticatedRequests > maxUnauthenticatedRequests {
		return auth.ErrNoAuth
	}
	return nil
}

// AuthPlain authenticates with a password that the client has sent. The error is an [errcode.Error].
func (c *Conn) AuthPlain(name, password string) error {
	claimed, err := c.beginAuth(name, AnyMechanism)
	if err != nil {
		return err
	}
	// finishAuth slows down password guessing. Even the look-up in the cache of known passwords runs inside it, or an
	// attacker could test guesses against the cache without the delay.
	return c.finishAuth(claimed, func() (auth.GuessHash, bool) {
		return c.server.Users.CheckPassword(&claimed.id, password)
	})
}

// AuthSCRAM handles the client's next SCRAM message. It returns the response, and whether the client must send another
// message. The error is an [errcode.Error].
func (c *Conn) AuthSCRAM(mechanism scram.Mechanism, message string) (response string, more bool, err error) {
	if exchange := c.scram; exchange != nil {
		// This is the client's final message, which proves that it knows the password.
		c.scram = nil
		err = c.finishAuth(exchange.claimed, func() (auth.GuessHash, bool) {
			var proofErr error
			response, proofErr = exchange.Verify(message)
			// With SCRAM the server never sees the password, so it has no hash by which to recognize a repeated guess.
			return auth.GuessHash{}, proofErr == nil
		})
		return response, false, err
	}
	// This is the client's first message, which names the user.
	exchange := &scramAuth{}
	if exchange.Server, err = scram.NewServer(message); err != nil {
		return "", false, errcode.New(errcode.Unauthenticated, "%w", err)
	}
	if exchange.claimed, err = c.beginAuth(exchange.User, mechanism); err != nil {
		return "", false, err
	}
	c.scram = exchange
	return exchange.Challenge(exchange.claimed.id.Credential, mechanism == AnyMechanism), true, nil
}

// AuthCertificate authenticates with the certificate of the TLS handshake. The error is an [errcode.Error], of kind
// Unauthenticated if there was none, or it belongs to no user.
func (c *Conn) AuthCertificate() error {
	certificate := auth.UserCertificate(c.stream)
	if certificate == nil {
		return auth.ErrNoAuth
	}
	outdated := c.server.Users.Outdated(c.server.Limits.Stopping)
	id, err := c.server.Users.Certify(c.server.Limits.Stopping, certificate)
	if err != nil {
		c.Warn("certificate authentication failed", "err", err)
		c.auditFailure(byCertificate, "", err)
		if errors.Is(err, errcode.Unauthenticated) {
			// The client may still use a password. If it does not, its requests fail with this error.
			c.Identity.CertificateErr = err
			c.Identity.Unchecked = outdated
		}
		return err
	}
	return c.acceptIdentity(id)
}

// AuthToken authenticates with an API token, a console session, or a token of the identity provider. The error is an
// [errcode.Error], of kind Unauthenticated if the token is invalid. A failure is not delayed, because tokens cannot be
// guessed.
func (c *Conn) AuthToken(token string) error {
	c.scram = nil
	// A client that renews its token stays authenticated meanwhile, so that a flood of strangers cannot evict it.
	if renews := !c.Identity.Expires.IsZero() && !c.Unauthenticated(); !renews {
		c.ClearIdentity()
		c.Restrict()
	}
	outdated := c.server.Users.Outdated(c.server.Limits.Stopping)
	id, err := identifyBearer(c, token)
	if errors.Is(err, errcode.Unauthenticated) {
		c.server.unauthenticatedConns.failedAuthentications.Add(1)
		c.Warn("token authentication failed", "err", err) // without the id: the text may be a misplaced password
		c.auditFailure(byToken, "", err)
	}
	if err != nil {
		return retriableIfOutdated(err, outdated)
	}
	return c.acceptIdentity(id)
}

// retriableIfOutdated replaces the error for wrong credentials if they were checked against outdated users.
func retriableIfOutdated(err error, outdated bool) error {
	if outdated && errors.Is(err, errcode.Unauthenticated) && !errors.Is(err, auth.ErrAuthExpired) {
		return auth.ErrCredentialsUnknown
	}
	return err
}

// beginAuth discards any earlier authentication, and returns the identity and credential to verify the client against.
func (c *Conn) beginAuth(name string, mechanism scram.Mechanism) (claim, error) {
	c.ClearIdentity()
	c.Restrict()
	outdated := !auth.IsKeyName(name) && c.server.Users.Outdated(c.server.Limits.Stopping)
	id, err := c.server.Users.Claim(c.server.Limits.Stopping, name, mechanism)
	return claim{id, outdated}, err
}

// finishAuth runs a throttled password check, and authenticates the connection as claimed if the check succeeds.
func (c *Conn) finishAuth(claimed claim, check passwordCheck) error {
	id := claimed.id
	err := c.server.unauthenticatedConns.checkPassword(c.authCtx, c.socket, id.Name, check)
	switch {
	case err != nil && id.Exists:
		c.Warn("authentication failed", "user", id.Name)
		c.auditFailure(byPassword, id.Name, err)
		return retriableIfOutdated(err, claimed.outdated)
	case err != nil:
		c.Warn("authentication failed: no such user or key") // the name may be a misplaced password
		c.auditFailure(byPassword, "", err)
		return retriableIfOutdated(err, claimed.outdated)
	}
	return c.acceptIdentity(id)
}

// acceptIdentity marks the connection as authenticated by a verified identity, unless the user has too many
// connections.
func (c *Conn) acceptIdentity(id auth.Identity) error {
	c.auditSuccess(&id)
	alreadyCounted := id.Name == c.Identity.Name
	if id.IsUser() && !alreadyCounted && !c.server.Limits.UserConnections.Take(id.Name, 1) {
		return errUserConnections
	}
	if address, ok := c.RemoteAddr().(*net.TCPAddr); ok {
		id.SetHost(address.AddrPort().Addr())
	}
	c.setIdentity(id, id.Name)
	c.Admit()
	return nil
}

// ClearIdentity undoes the connection's authentication, if any, and releases its share of the user's connection quota.
func (c *Conn) ClearIdentity() {
	if c.Identity.IsUser() {
		c.server.Limits.UserConnections.Add(c.Identity.Name, -1)
	}
	if c.Identity.Name != "" {
		// From now on, the connection's memory is charged to the client's address instead of the user.
		c.setIdentity(auth.Identity{}, c.ClientNetwork().String())
	}
}

// setIdentity sets the connection's identity, and the user or address that its memory is charged to.
func (c *Conn) setIdentity(id auth.Identity, quotaOwner string) {
	id.Public = c.Identity.Public
	c.Identity = id
	graceLeft := throttleGrace
	c.Meter.ExtendAuth = func(d time.Duration) { extendAuth(c, d, &graceLeft) }
	resetExpiry(c)
	c.Meter.Account.SetOwner(quotaOwner)
	c.info.update(func(d *api.Client) { d.User = id.Name })
	c.responses.mu.Lock()
	defer c.responses.mu.Unlock()
	c.responses.quotaOwner = quotaOwner
}
