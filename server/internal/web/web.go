// Package web serves HTTP: the API under /v1, the API of Confluent's Schema Registry, the web console, health checks,
// and Prometheus metrics.
//
// It parses requests with net/http, but runs its own connection loop (see session), so that HTTP clients are subject to
// the same memory and connection limits as all others. The huma framework validates parameters and generates the
// OpenAPI document. Errors are sent as "problems" in the format of RFC 9457. docs/internals/http.md describes the
// design.
//
// A hostile web page must not be able to reach the server through a visitor's browser. To prevent DNS rebinding, the
// server responds only if the Host header is an IP address, localhost, one of the node's addresses, or a name in
// [Options.Hosts]. It also rejects requests from other origins, except those in [Options.Origins].
package web

import (
	"context"
	"embed"
	"encoding/json"
	"fmt"
	"io/fs"
	"net/http"
	"net/http/pprof"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/oidc"
	"github.com/zue-log/zue/server/internal/registry"
	"github.com/zue-log/zue/server/internal/schedule"
	"github.com/zue-log/zue/server/internal/slow"
)

const (
	apiPrefix   = "/v1/"
	debugPrefix = "/debug/"
	metricsPath = "/metrics"
	statusPath  = "/status"
	// nodePath is the URL path at which nodes poll each other's status.
	nodePath = "/node.json"

	// maxInProgress limits the status and metrics requests in progress, including queued ones. maxRunning limits how
	// many of them run concurrently for one client and path. That limit is per path because /v1/cluster itself waits
	// for requests to nodePath on other nodes.
	maxInProgress = 256
	maxRunning    = 2
	// maxScrapes limits concurrent requests for /metrics.
	maxScrapes    = 4 * maxRunning
	scrapeTimeout = 30 * time.Second
	// maxPolls limits concurrent status requests to other nodes, because each takes a file descriptor that the log may
	// need.
	maxPolls = 16
)

// page holds the static files of the web console.
//
//go:embed page
var page embed.FS

// Monitor provides the node's status, health checks and statistics. Only the methods that take a caller check
// permissions, and none gives access to records.
type Monitor interface {
	Status(*broker.Caller) (api.Status, error)
	CheckMayMonitor(*broker.Caller) error
	Health(ready bool) []admin.Check
	Usage(busiestTopics int) admin.Usage
	Traffic() admin.Traffic
}

// Addresses provides the addresses that this node advertises, and the address at which to dial another node.
type Addresses interface {
	OwnAnnouncement() transport.Announcement
	Reach(node uint16) string
}

// Options configure a [Server]. The fields up to Metrics are required.
type Options struct {
	Access    broker.Access
	Monitor   Monitor
	Addresses Addresses
	Users     *auth.Store
	Keys      *auth.Keyring
	Limits    *limit.Limits
	// Operations become routes of the API.
	Operations []*broker.Operation
	Groups     *coordinator.Coordinator
	Schemas    *registry.Service
	// Connections returns the statistics of all client connections.
	Connections func() conn.Stats
	// Scheduled returns the statistics of the scheduled records.
	Scheduled func() schedule.Stats
	// Metrics feed the console's charts and, together with the server's current state, /metrics.
	Metrics *Metrics
	// SSO is the identity provider, or nil.
	SSO *oidc.Provider
	// Hosts are names under which HTTP clients reach this server, in addition to IP addresses, localhost and the node's
	// addresses.
	Hosts []string
	// Origins are the web pages that may use the API, such as "https://app.example".
	Origins []string
	// ReadOnly refuses all changes.
	ReadOnly bool
	// Pprof adds Go's profiles at /debug/pprof/.
	Pprof bool
}

// Server handles HTTP requests. Its methods may be called concurrently.
type Server struct {
	options      Options
	routes       *router          // outside of /v1
	apiRoutes    func() *router   // under /v1
	inProgress   *limit.Quota     // limits the status and metrics requests in progress, including queued ones
	running      *limit.Semaphore // limits how many of them run at once for one client and path
	polls        chan struct{}    // limits the concurrent requests to other nodes
	samples      sampleWindow     // the last hour of statistics, for the console's charts
	stopSampling func()
}

// New returns a server that waits for connections: see [Server.Protocol]. The caller must close it.
func New(o Options) *Server {
	s := &Server{
		options:    o,
		routes:     new(router),
		inProgress: limit.NewQuota(maxInProgress, &o.Limits.Reached.Busy),
		running:    limit.NewSemaphore(maxRunning),
		polls:      make(chan struct{}, maxPolls),
	}
	s.addRoutes()
	s.addLoginRoutes()
	// Compiling the API's schemas takes a large part of an empty server's start, and many servers never need them.
	s.apiRoutes = sync.OnceValue(s.buildAPI)
	s.stopSampling = s.samples.start(o.Metrics, o.Monitor)
	return s
}

// Protocol returns the handler for HTTP connections on the server's port, which several protocols share. HTTP is
// recognized by the first four bytes of the method, which the binary protocols would read as an illegal frame length.
func (s *Server) Protocol() conn.Protocol {
	methods := []string{"GET ", "HEAD", "POST", "PUT ", "PATC", "DELE", "OPTI", "TRAC", "CONN", "QUER"}
	return conn.Protocol{
		Name:   "http",
		Starts: func(start []byte) bool { return slices.Contains(methods, string(start[:4])) },
		Serve:  s.serve,
		// Refusal is sent to a plaintext client if the server requires TLS.
		Refusal: func(err error) []byte {
			return fmt.Appendf(nil, "HTTP/1.0 400 Bad Request\r\n\r\n%v: use https\n", err)
		},
		// Accept HTTP even at the connection limit, so that metrics remain available.
		Unlimited: true,
	}
}

// Close stops the server's goroutine. Its connections must have ended.
func (s *Server) Close() { s.stopSampling() }

// addRoutes adds the paths outside of the API.
func (s *Server) addRoutes() {
	m := s.routes
	files, _ := fs.Sub(page, "page") // the directory is embedded
	names, _ := fs.Glob(files, "*.*")
	libraries, _ := fs.Glob(files, "*/*")
	for _, name := range slices.Concat(names, libraries, []string{"{$}"}) { // {$} matches the root path
		m.Handle("GET /"+name, http.FileServerFS(files))
	}
	m.Handle("GET "+statusPath, s.showState(func(x *session) (any, error) { return status(x) }))
	m.Handle("GET "+nodePath, s.showState(func(x *session) (any, error) { return s.node(x, nodeQueryOf(x.request)) }))
	const liveness, readiness = false, true
	m.HandleFunc("GET /livez", s.health(liveness))
	m.HandleFunc("GET /readyz", s.health(readiness))
	m.Handle("GET "+metricsPath, s.metrics())
	for pattern, handler := range registryRoutes {
		m.Handle(pattern, handler)
	}
	if s.options.Pprof {
		m.HandleFunc("GET /debug/pprof/", pprof.Index)
		m.HandleFunc("GET /debug/pprof/profile", pprof.Profile)
		m.HandleFunc("GET /debug/pprof/trace", pprof.Trace)
		m.HandleFunc("GET /debug/pprof/symbol", pprof.Symbol)
	}
}

// dispatch checks the current request's host, origin and credentials, and passes it to the handler of its path. On an
// error, it sets x.failure.
func (s *Server) dispatch(x *session) {
	r := x.request
	path := r.URL.Path
	// Health probes need no authentication, and check the host themselves.
	if path == "/livez" || path == "/readyz" {
		s.routes.ServeHTTP(&x.out, r)
		return
	}
	x.failure = s.checkHost(r)
	if x.failure != nil {
		return
	}
	inAPI, debug := strings.HasPrefix(path, apiPrefix), strings.HasPrefix(path, debugPrefix)
	showsState := path == statusPath || path == nodePath || path == metricsPath
	inRegistry := isRegistryPath(path)
	if inRegistry {
		trimSlashes(r.URL)
	}
	if inAPI || inRegistry || debug || showsState || path == api.LoginPath {
		x.failure = x.checkOrigin()
	}
	if x.failure != nil || x.handlePreflight() {
		return
	}
	if x.failure = x.admit(inAPI || inRegistry, debug); x.failure != nil {
		return
	}
	routes := s.routes
	if inAPI {
		routes = s.apiRoutes()
	}
	routes.ServeHTTP(&x.out, r)
	if matched := r.Pattern != ""; matched {
		return
	}
	// Replace the router's plain-text error with one in the API's format.
	switch {
	case x.out.status == http.StatusNotFound && inRegistry:
		x.failure = errcode.New(unknownPath, "there is no path %q: Zue's schema registry does not support contexts, "+
			"rules, exporters, associations, tags and GUIDs", path)
	case x.out.status == http.StatusNotFound:
		x.failure = errcode.New(unknownPath, "there is no path %q: %sopenapi.json describes the API", path, apiPrefix)
	case x.out.status == http.StatusMethodNotAllowed:
		x.failure = errcode.New(unknownMethod, "%s %q: the method must be one of %s", r.Method, path,
			x.out.header.Get("Allow"))
	}
}

// statusPaths are the URL paths that a node still serves when its users may be out of date.
var statusPaths = []string{statusPath, nodePath, metricsPath, api.LoginPath, "/v1/cluster", "/v1/node/status"}

// admit authenticates the request and reads its body. It rejects API requests (inAPI) on connections beyond
// --max-connections, and requests for /debug/ (debug) from anyone but administrators.
func (x *session) admit(inAPI, debug bool) error {
	if inAPI && x.BeyondLimit() {
		return x.RefuseBeyondLimit()
	}
	if !inAPI && isPublic(x.request) {
		x.out.providerOrigin = x.server.providerOrigin()
		return nil
	}
	if err := x.identifyCaller(); err != nil {
		return err
	}
	if x.caller.StatusOnly() && !slices.Contains(statusPaths, x.request.URL.Path) {
		return x.caller.Err
	}
	if debug {
		if err := x.caller.CheckAdministrator(); err != nil {
			return err
		}
	}
	return x.readBody()
}

// metrics returns the handler of /metrics.
func (s *Server) metrics() http.HandlerFunc {
	states := prometheus.NewRegistry()
	states.MustRegister(stateCollector(s.state))
	handler := promhttp.HandlerFor(prometheus.Gatherers{s.options.Metrics.registry, states}, promhttp.HandlerOpts{
		MaxRequestsInFlight: maxScrapes,
		Timeout:             scrapeTimeout,
	})
	return s.throttled(func(x *session) {
		if x.failure = s.options.Monitor.CheckMayMonitor(&x.caller); x.failure == nil {
			handler.ServeHTTP(&x.out, x.request)
		}
	})
}

// showState returns a handler that responds with the result of get as JSON, within the concurrency limits for status
// requests.
func (s *Server) showState(get func(*session) (any, error)) http.HandlerFunc {
	return s.throttled(func(x *session) {
		var v any
		if v, x.failure = get(x); x.failure == nil {
			x.out.header.Set("Content-Type", jsonType)
			_ = json.NewEncoder(&x.out).Encode(v) // neither these types nor the response can fail
		}
	})
}

// throttled wraps handler in the concurrency limits for status and metrics requests.
func (s *Server) throttled(handler func(*session)) http.HandlerFunc {
	return func(_ http.ResponseWriter, r *http.Request) {
		x := sessionOf(r.Context())
		x.failure = s.runThrottled(x, func() error {
			handler(x)
			return x.failure
		})
	}
}

// runThrottled calls do within the concurrency limits for status and metrics requests. It waits while the same client
// has maxRunning requests running for the path, and fails if too many requests are in progress. A client is a user or,
// without authentication, a network address.
func (s *Server) runThrottled(x *session, do func() error) error {
	client := x.Meter.Owner()
	if !s.inProgress.Take(client, 1) {
		return errcode.New(errcode.Overloaded, "the server is handling too many HTTP requests: retry")
	}
	defer s.inProgress.Add(client, -1)
	// Enter fails only if its context ends.
	wait := x.Meter.Timer.Begin(slow.Queue)
	leave, _ := s.running.Enter(context.Background(), client+" "+x.request.Pattern)
	wait.End()
	defer leave()
	return do()
}
