package web

import (
	"context"
	"errors"
	"net"
	"net/http"
	"strings"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/users"
)

// The keys of a request's context.
type (
	connKey struct{}
	userKey struct{}
)

func withConn(ctx context.Context, conn net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, conn)
}

func connOf(r *http.Request) net.Conn {
	conn, _ := r.Context().Value(connKey{}).(net.Conn)
	return conn
}

// userOf returns the user of a request that has passed withLogin.
func userOf(r *http.Request) *users.User { return r.Context().Value(userKey{}).(*users.User) }

// withLogin passes a request to next if it is a health check, or its login succeeds.
func (s *Server) withLogin(next http.Handler, w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/livez" || r.URL.Path == "/readyz" {
		w.Header().Set("Connection", "close") // or its time without a login might end during the next check
		next.ServeHTTP(w, r)
		return
	}
	u, err := s.o.Login(connOf(r), r)
	if err == nil && strings.HasPrefix(r.URL.Path, "/debug/") {
		err = u.CheckAdministrator()
	}
	if err != nil {
		w.Header().Set("WWW-Authenticate", `Basic realm="Zue", charset="UTF-8"`)
		w.Header().Set("Connection", "close")
		respond(w, statusOf(err), map[string]string{"error": err.Error()})
		return
	}
	next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), userKey{}, u)))
}

// statusOf returns the HTTP status for an error of the server.
func statusOf(err error) int {
	if e := (*wire.Error)(nil); errors.As(err, &e) {
		switch e.Code {
		case wire.CodeUnauthenticated:
			return http.StatusUnauthorized
		case wire.CodeForbidden, wire.CodeTLSRequired:
			return http.StatusForbidden
		case wire.CodeOverloaded:
			return http.StatusServiceUnavailable
		}
	}
	return http.StatusBadGateway
}
