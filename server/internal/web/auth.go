package web

import (
	"crypto/sha256"
	"errors"
	"net"
	"net/http"
	"slices"
	"strings"

	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/errcode"
)

// identifyCaller authenticates the current request and sets x.caller. A proxy may send the requests of several users on
// one connection, so the previous request's identity is reused only if the Authorization header is unchanged.
func (x *session) identifyCaller() error {
	options, r := &x.server.options, x.request
	header := r.Header.Get("Authorization")
	mayHaveKey := x.Identity.Public && header != "" // from a public address, only an admin key works without users
	if !options.Users.AuthRequired() && !mayHaveKey {
		x.ClearIdentity()
		x.caller = options.Access(&x.Identity, x.Meter)
		if errors.Is(x.caller.Err, auth.ErrPublicClient) {
			// Status 401 would make a browser ask for a password that does not exist.
			x.out.closing = true
			return errcode.New(errcode.ClusterForbidden, "%v", x.caller.Err)
		}
		// Check again, because the node may have learned of users in the meantime.
		if !options.Users.AuthRequired() {
			return nil
		}
	}
	headerHash := sha256.Sum256([]byte(header)) // a token is too long to keep between requests
	sameCredentials := x.Identity.Name != "" && headerHash == x.authorization
	if sameCredentials {
		if x.caller = options.Access(&x.Identity, x.Meter); x.caller.Err == nil || x.caller.StatusOnly() {
			return nil
		}
	}
	// Treat the connection as unauthenticated, with the stricter limits, until the new credentials are verified.
	x.ClearIdentity()
	x.Restrict()
	// Another node is polling this one's status. It needs no user, and the connection ends after this request.
	if r.URL.Path == nodePath && options.Keys.IsNodeToken(header) {
		x.Admit()
		x.caller = options.Access(nil, x.Meter)
		x.out.closing = true
		return nil
	}
	if err := x.authenticate(header); err != nil {
		return err
	}
	x.authorization = headerHash
	x.caller = options.Access(&x.Identity, x.Meter)
	if x.caller.StatusOnly() {
		return nil
	}
	return x.caller.Err
}

// authenticate verifies the request's credentials. Before it rejects them, it catches up with the leader and tries
// again if the users have changed: the client may have created its token on another node a moment ago, and would not
// retry after status 401.
func (x *session) authenticate(header string) error {
	o := &x.server.options
	version := o.Users.Version()
	err := x.verifyCredentials(header)
	wrongCredentials := errors.Is(err, errcode.Unauthenticated) && !errors.Is(err, auth.ErrNoAuth)
	// Newer users cannot make an expired token valid, and the console must learn of that even without a quorum.
	if !wrongCredentials || errors.Is(err, auth.ErrAuthExpired) {
		return err
	}
	// The client has no identity yet, so catch up without one.
	observer := o.Access(nil, x.Meter)
	if !observer.CatchUp() {
		return auth.ErrCredentialsUnknown
	}
	if o.Users.Version() == version {
		return err
	}
	return x.verifyCredentials(header)
}

// maxBasicAuthorization limits the length, in bytes, of an Authorization header with a name and a password.
const maxBasicAuthorization = 2 << 10

// verifyCredentials authenticates the connection with the given Authorization header or, if that is empty, with the
// client certificate. It requires TLS unless the client is on the loopback interface.
func (x *session) verifyCredentials(header string) error {
	if !conn.Confidential(x.Conn) {
		return errcode.New(errcode.TLSRequired,
			"authentication over HTTP needs TLS, because it sends the password or token: give the server a certificate, and use https")
	}
	scheme, token, _ := strings.Cut(header, " ")
	switch name, password, basic := x.request.BasicAuth(); {
	case header == "":
		return x.AuthCertificate()
	case basic && len(header) <= maxBasicAuthorization:
		return x.AuthPlain(name, password)
	case strings.EqualFold(scheme, "Bearer"):
		return x.AuthToken(strings.TrimSpace(token))
	}
	return errcode.New(errcode.Unauthenticated,
		`the header Authorization must be "Basic" with a name and a password, or "Bearer" with a token`)
}

// checkHost protects against DNS rebinding: it rejects a request whose Host header is not a known name of this server.
// An empty Host is allowed, because browsers always send one.
func (s *Server) checkHost(r *http.Request) error {
	host := hostName(r.Host)
	if r.Host == "" || s.isKnownHost(host) {
		return nil
	}
	return errcode.New(errcode.ClusterForbidden,
		"this server does not know that it is called %q: use its IP address, or start it with --http-host %s", host,
		host)
}

// checkOrigin protects against cross-site request forgery: it rejects a request that a browser sent on behalf of
// another site. API requests from an origin listed in --http-origin are allowed, and get CORS headers.
func (x *session) checkOrigin() error {
	r, o := x.request, &x.server.options
	origin, site := r.Header.Get("Origin"), r.Header.Get("Sec-Fetch-Site")
	if slices.Contains(o.Origins, origin) && strings.HasPrefix(r.URL.Path, apiPrefix) {
		x.out.header.Set("Access-Control-Allow-Origin", origin)
		x.out.header.Set("Access-Control-Allow-Credentials", "true")
		x.out.header.Set("Access-Control-Expose-Headers", staleHeader)
		x.out.header.Set("Vary", "Origin")
		return nil
	}
	sameOrigin := origin == "" || origin == "http://"+r.Host || origin == "https://"+r.Host
	fromOtherPage := site == "cross-site" || site == "same-site" // as opposed to same-origin
	followsLink := r.Header.Get("Sec-Fetch-Mode") == "navigate" && !x.isWrite()
	if !sameOrigin || (fromOtherPage && !followsLink) {
		return errcode.New(errcode.ClusterForbidden,
			"another web page may not use this server, unless --http-origin lists it")
	}
	return nil
}

// handlePreflight responds to a CORS preflight request from an allowed origin, and reports whether the request was one.
// It runs before authentication, because preflight requests carry no credentials.
func (x *session) handlePreflight() bool {
	h := x.out.header
	originAllowed := h.Get("Access-Control-Allow-Origin") != "" // set by checkOrigin
	if x.request.Method != http.MethodOptions || !originAllowed {
		return false
	}
	h.Set("Access-Control-Allow-Methods", "GET, POST, PATCH, DELETE")
	h.Set("Access-Control-Allow-Headers", "Authorization, Content-Type, Last-Event-ID")
	h.Set("Access-Control-Max-Age", "600")
	x.out.WriteHeader(http.StatusNoContent)
	return true
}

// hostName returns a Host without its port and brackets.
func hostName(host string) string {
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	return strings.ToLower(strings.Trim(host, "[]"))
}

// isKnownHost reports whether host is an IP address, localhost, an advertised name of this node, or listed in
// --http-host.
func (s *Server) isKnownHost(host string) bool {
	if net.ParseIP(host) != nil || host == "localhost" || strings.HasSuffix(host, ".localhost") {
		return true
	}
	is := func(name string) bool { return host != "" && strings.EqualFold(name, host) }
	own := s.options.Addresses.OwnAnnouncement()
	return is(hostName(own.Address)) || is(hostName(own.External)) || slices.ContainsFunc(s.options.Hosts, is)
}
