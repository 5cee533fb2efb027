package web

import (
	"errors"
	"net"
	"net/http"
	"slices"
	"strings"

	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
)

// logIn sets the caller of a request. A proxy may send the requests of several users on one connection. So the connection keeps
// its login only while its requests have the same header Authorization.
func (x *session) logIn() error {
	o, r := &x.server.o, x.request
	header := r.Header.Get("Authorization")
	if !o.Users.AuthRequired() { // a node that has not caught up shows its status, but no records
		x.caller = o.Access(&x.Identity, x.Meter)
		if !o.Users.AuthRequired() {
			return nil
		}
	}
	if x.Identity.Name != "" && header == x.authorization {
		if x.caller = o.Access(&x.Identity, x.Meter); x.caller.Err == nil {
			return nil
		}
	}
	x.LogOut()
	x.Restrict()
	if r.URL.Path == nodePath && o.Keys.IsNodeToken(header) {
		x.Admit()
		x.caller, x.out.last = o.Access(nil, x.Meter), true
		return nil
	}
	if err := x.authenticate(header); err != nil {
		return err
	}
	x.authorization, x.caller = strings.Clone(header), o.Access(&x.Identity, x.Meter)
	return x.caller.Err
}

var errUsersOutdated = errcode.New(errcode.Overloaded,
	"this node does not know these credentials, but has not caught up with a leader, so they may be new: retry, or try another node")

// authenticate is like prove, but says that credentials are wrong only if the node has the newest users. Clients do not retry after
// status 401, and may have created their token on another node a moment ago.
func (x *session) authenticate(header string) error {
	o := &x.server.o
	version := o.Users.Version()
	err := x.prove(header)
	if !errors.Is(err, errcode.Unauthenticated) || errors.Is(err, auth.ErrNoAuth) {
		return err
	}
	observer := o.Access(nil, x.Meter)
	if !observer.CatchUp() {
		return errUsersOutdated
	}
	if o.Users.Version() == version {
		return err
	}
	return x.prove(header)
}

// maxAuthorization is the length, in bytes, of the longest header Authorization. A connection keeps it without paying.
const maxAuthorization = 2 << 10

// prove logs in with the header Authorization or, without that, with the client's certificate.
func (x *session) prove(header string) error {
	if address, ok := x.RemoteAddr().(*net.TCPAddr); !x.Encrypted() && (!ok || !address.IP.IsLoopback()) {
		return errcode.New(errcode.TLSRequired, "a login over HTTP needs TLS, because it sends the password or token: give the server a certificate, and use https")
	}
	scheme, token, _ := strings.Cut(header, " ")
	switch name, password, basic := x.request.BasicAuth(); {
	case header == "":
		return x.AuthCertificate()
	case len(header) > maxAuthorization:
	case basic:
		return x.AuthPlain(name, password)
	case strings.EqualFold(scheme, "Bearer"):
		return x.AuthToken(strings.TrimSpace(token))
	}
	return errcode.New(errcode.Unauthenticated, `the header Authorization must be "Basic" with a name and a password, or "Bearer" with a token`)
}

// checkHost refuses a name that a hostile page may have pointed at this server. Browsers never omit the name.
func (s *Server) checkHost(r *http.Request) error {
	host := hostName(r.Host)
	if r.Host == "" || s.known(host) {
		return nil
	}
	return errcode.New(errcode.ClusterForbidden, "this server does not know that it is called %q: use its IP address, or start it with --http-host %s", host, host)
}

// checkOrigin refuses a request that another web page may have sent, unless its origin is listed: see the package comment.
func (x *session) checkOrigin() error {
	r, o := x.request, &x.server.o
	origin, site := r.Header.Get("Origin"), r.Header.Get("Sec-Fetch-Site")
	if slices.Contains(o.Origins, origin) && strings.HasPrefix(r.URL.Path, apiPrefix) {
		x.out.header.Set("Access-Control-Allow-Origin", origin)
		x.out.header.Set("Access-Control-Allow-Credentials", "true")
		x.out.header.Set("Access-Control-Expose-Headers", staleHeader)
		x.out.header.Set("Vary", "Origin")
		return nil
	}
	own := origin == "" || origin == "http://"+r.Host || origin == "https://"+r.Host
	follows := r.Header.Get("Sec-Fetch-Mode") == "navigate" && !x.changes() // a link
	if !own || (site == "cross-site" || site == "same-site") && !follows {
		return errcode.New(errcode.ClusterForbidden, "another web page may not use this server, unless --http-origin lists it")
	}
	return nil
}

// answerPreflight answers the question of a browser whether a listed origin may send a request, and reports whether it was one.
// The question has no login.
func (x *session) answerPreflight() bool {
	h := x.out.header
	if x.request.Method != http.MethodOptions || h.Get("Access-Control-Allow-Origin") == "" {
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

func (s *Server) known(host string) bool {
	if net.ParseIP(host) != nil || host == "localhost" || strings.HasSuffix(host, ".localhost") {
		return true
	}
	is := func(name string) bool { return host != "" && strings.EqualFold(name, host) }
	own := s.o.Addresses.Overridden()
	return is(hostName(own.Address)) || is(hostName(own.External)) || slices.ContainsFunc(s.o.Hosts, is)
}
