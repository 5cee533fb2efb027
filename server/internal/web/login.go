package web

import (
	"encoding/json"
	"io/fs"
	"net/http"
	"net/url"
	"path"

	"github.com/zue-log/zue/net/api"
)

// consoleHeader marks the console's requests, for which the browser must not show its own password dialog.
const consoleHeader = "Zue-Console"

// addLoginRoutes adds the paths that the login page and "zue-client login" use.
func (s *Server) addLoginRoutes() {
	s.routes.HandleFunc("GET "+api.LoginPath, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", jsonType)
		_ = json.NewEncoder(w).Encode(s.options.SSO.LoginSettings()) // neither the type nor the response can fail
	})
	s.routes.Handle("POST "+api.LoginPath, s.showState(func(x *session) (any, error) {
		token, err := s.options.Users.NewSession(&x.Identity)
		return map[string]string{"access_token": token}, err
	}))
}

// isPublic reports whether a request needs no authentication, because the login page consists of it. The console's
// files are the same in all clusters.
func isPublic(r *http.Request) bool {
	if r.Method != http.MethodGet || path.Clean(r.URL.Path) != r.URL.Path {
		return false
	}
	_, err := fs.Stat(page, path.Join("page", r.URL.Path))
	return err == nil || r.URL.Path == api.LoginPath
}

// providerOrigin returns the origin from which the console gets its tokens, or "".
func (s *Server) providerOrigin() string {
	endpoint, err := url.Parse(s.options.SSO.LoginSettings().TokenEndpoint)
	if err != nil || endpoint.Host == "" {
		return ""
	}
	return endpoint.Scheme + "://" + endpoint.Host
}
