package web

import (
	"context"
	"net"
	"net/http"
	"strings"

	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/fault"
)

// The keys of a request's context.
type (
	connKey   struct{}
	callerKey struct{}
)

func connOf(r *http.Request) *conn.Conn { return r.Context().Value(connKey{}).(*httpConn).client }

// callerOf returns the caller of a request that has passed withLogin.
func callerOf(r *http.Request) *broker.Caller { return r.Context().Value(callerKey{}).(*broker.Caller) }

// withLogin passes a request to next if it is a health check, or its login succeeds.
func (s *Server) withLogin(next http.Handler, w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/livez" || r.URL.Path == "/readyz" {
		w.Header().Set("Connection", "close") // or its time without a login might end during the next check
		next.ServeHTTP(w, r)
		return
	}
	caller, err := s.login(connOf(r), r)
	if err == nil && strings.HasPrefix(r.URL.Path, "/debug/") {
		err = caller.CheckAdministrator()
	}
	if err != nil {
		w.Header().Set("WWW-Authenticate", `Basic realm="Zue", charset="UTF-8"`)
		w.Header().Set("Connection", "close")
		refuse(w, err)
		return
	}
	defer caller.Meter.Close()
	next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), callerKey{}, &caller)))
}

// login returns the caller of a request. Each request logs in by itself, because a proxy may send the requests of several users
// on one connection.
func (s *Server) login(c *conn.Conn, r *http.Request) (broker.Caller, error) {
	b, origin := s.o.Broker, c.Origin().String()
	if !b.Users.LoginRequired() { // a node that has not caught up shows its status, but no records
		caller := b.As(new(auth.Identity), b.Limits.NewMeter(origin))
		if !b.Users.LoginRequired() {
			return caller, nil
		}
	}
	c.Restrict()
	if r.URL.Path == "/node.json" && b.Keys.IsNodeToken(r.Header.Get("Authorization")) {
		c.Admit()
		return b.As(nil, b.Limits.NewMeter(origin)), nil
	}
	if address, ok := c.RemoteAddr().(*net.TCPAddr); !c.Encrypted() && (!ok || !address.IP.IsLoopback()) {
		return broker.Caller{}, fault.New(fault.TLSRequired, "a login over HTTP needs TLS, because it sends the password: give the server a certificate, and use https")
	}
	var err error
	if name, password, given := r.BasicAuth(); given {
		err = c.LoginPlain(name, password)
	} else {
		err = c.LoginCertificate()
	}
	if err != nil {
		return broker.Caller{}, err
	}
	defer c.LogOut()
	caller := b.As(new(c.Identity), b.Limits.NewMeter(c.Identity.Name))
	return caller, caller.Err
}
