package conn

import (
	"errors"
	"net"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/oidc"
)

// maxTokenFrame replaces MaxUnauthenticatedFrame with single sign-on, whose tokens can list hundreds of groups.
const maxTokenFrame = wire.MaxToken + 1<<10

var (
	errTokenNeedsTLS = errcode.New(errcode.TLSRequired, "authentication with a token needs TLS")
	errTokenBusy     = errcode.New(errcode.Overloaded, "the server is too busy to check the token: retry")
	// Only users in the log close the cluster on a node without --oidc-issuer, or after a restore. The error is
	// retriable, because a new cluster may just be creating its administrator.
	errNoFirstUser = errcode.New(errcode.Overloaded,
		`single sign-on needs a local administrator first: add one with "zue-client user add"`)
)

// Confidential reports whether nobody on the network can read the connection, because it uses TLS or loopback.
func Confidential(c *Conn) bool {
	address, isTCP := c.RemoteAddr().(*net.TCPAddr)
	return c.Encrypted() || isTCP && address.IP.IsLoopback()
}

// MaxAuthFrame returns the maximum length, in bytes, of a client's request before authentication.
func MaxAuthFrame(c *Conn) int {
	if c.server.SSO != nil {
		return maxTokenFrame
	}
	return MaxUnauthenticatedFrame
}

// identifyBearer verifies a bearer token of any kind. If the connection is authenticated, the user must stay the same,
// because fetch sessions and other state of the connection belong to that user.
func identifyBearer(c *Conn, token string) (id auth.Identity, err error) {
	switch s := c.server; {
	case !Confidential(c):
		return id, errTokenNeedsTLS
	case strings.HasPrefix(token, auth.SessionPrefix):
		id, err = s.Users.IdentifySession(s.Limits.Stopping, token)
	case s.SSO == nil && strings.HasPrefix(token, "eyJ"): // the beginning of a JWT
		return id, errcode.New(errcode.Unauthenticated,
			"authentication failed: this node has no single sign-on: start it with --oidc-issuer")
	case s.SSO == nil || strings.HasPrefix(token, api.TokenPrefix):
		id, err = s.Users.IdentifyToken(s.Limits.Stopping, token)
	default:
		id, err = identifySSO(c, token)
	}
	if err == nil && !c.Unauthenticated() && id.Name != c.Identity.Name {
		return auth.Identity{}, errcode.New(errcode.Unauthenticated,
			"re-authentication cannot change the user from %q to %q: open a new connection", c.Identity.Name, id.Name)
	}
	return id, err
}

// identifySSO verifies a token of the identity provider, if necessary with newly fetched keys.
func identifySSO(c *Conn, token string) (auth.Identity, error) {
	ctx := c.server.Limits.Stopping
	if _, err := c.server.Users.Table(ctx, auth.CatchUpWait); err != nil {
		return auth.Identity{}, err
	}
	if c.server.Users.Version() == 0 {
		c.Warn("token authentication failed", "err", errNoFirstUser)
		return auth.Identity{}, errNoFirstUser
	}
	id, err := verifyThrottled(c, token)
	if !errors.Is(err, oidc.ErrUnknownKey) {
		return id, err
	}
	if c.Unauthenticated() {
		ctx = c.authCtx
	}
	if err := c.server.SSO.Refresh(ctx); err != nil {
		return id, err
	}
	return verifyThrottled(c, token)
}

// verifyThrottled limits the processors that strangers can occupy with signatures. A client that renews its token does
// not queue behind them.
func verifyThrottled(c *Conn, token string) (auth.Identity, error) {
	if c.Unauthenticated() {
		throttle := c.server.unauthenticatedConns.throttle(c.authCtx, c.socket)
		if throttle.Acquire() != nil {
			return auth.Identity{}, errTokenBusy
		}
		defer throttle.Release()
	}
	return c.server.SSO.Verify(token)
}

// throttleGrace is the longest time by which a throttled connection outlives its token.
const throttleGrace = time.Minute

// extendAuth postpones the expiry by a time in which the server did not read the connection, because requests that were
// sent in time, and the next token, may be waiting in it.
func extendAuth(c *Conn, d time.Duration, graceLeft *time.Duration) {
	if c.Identity.Expires.IsZero() {
		return
	}
	d = min(d, *graceLeft)
	*graceLeft -= d
	c.Identity.Expires = c.Identity.Expires.Add(d)
	resetExpiry(c)
}

// resetExpiry arranges to close the connection after its current identity has expired. Requests are refused at once,
// but the client gets as much time to authenticate again as a new one, because Java's does so only on its next request.
func resetExpiry(c *Conn) {
	if c.expiry != nil {
		c.expiry.Stop()
		c.expiry = nil
	}
	if expires := c.Identity.Expires; !expires.IsZero() {
		c.expiry = time.AfterFunc(time.Until(expires.Add(c.server.Limits.Timeouts.Unauthenticated)), c.hangUp)
	}
}
