package web

import (
	"net/http"
	"slices"
)

// router is an [http.ServeMux] that can list its patterns.
type router struct {
	http.ServeMux
	patterns []string
}

// Handle adds a route.
func (r *router) Handle(pattern string, handler http.Handler) {
	r.patterns = append(r.patterns, pattern)
	r.ServeMux.Handle(pattern, handler)
}

// HandleFunc adds a route.
func (r *router) HandleFunc(pattern string, handler func(http.ResponseWriter, *http.Request)) {
	r.Handle(pattern, http.HandlerFunc(handler))
}

// Routes returns the patterns of all routes, such as "GET /v1/topics/{topic}", so that a test can check the
// permissions of each one.
func (s *Server) Routes() []string { return slices.Concat(s.routes.patterns, s.apiRoutes().patterns) }
