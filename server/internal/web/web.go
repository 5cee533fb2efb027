// Package web speaks HTTP: the API under /v1, the console, health checks, and metrics for Prometheus. docs/internals/http.md has the design.
//
// A web page that a visitor has open elsewhere must not use the server through the visitor's browser. So the server responds
// only to requests whose Host is an IP address, localhost, or a name in [Options.Hosts]: an attacker's page can make
// its own name point to this server, but not these. Requests with the Origin of another page are refused, too.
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
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	apiPrefix   = "/v1/"
	debugPrefix = "/debug/"
	metricsPath = "/metrics"
	statusPath  = "/status"
	// nodePath is where a node gets the state of another one.
	nodePath = "/node.json"

	// maxWorking is the number of requests for the state of the server at a time. maxRunning is the number of a client's requests
	// for one path among them that do not wait. Each path has its own places, because /v1/cluster waits for nodePath of other nodes.
	maxWorking = 256
	maxRunning = 2
	// maxScrapes is the number of requests for the metrics at a time, with transactional ids or without them.
	maxScrapes    = 4 * maxRunning
	scrapeTimeout = 30 * time.Second
	// maxAsking is the number of requests to other nodes at a time. Each takes a file descriptor that the log may need.
	maxAsking = 16
)

//go:embed page
var page embed.FS

// Monitor reports on the node as a whole. Unlike a [broker.Caller], it checks no permissions, and it cannot reach records.
type Monitor interface {
	Health(ready bool) []broker.Check
	Usage(busiestTopics int) broker.Usage
}

// Addresses knows how this node and the other nodes are reached.
type Addresses interface {
	Overridden() transport.Announcement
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
	// SentBytes returns the bytes of all answers to clients.
	SentBytes func() uint64
	// Metrics are the server's metrics. The history of the console comes from them. /metrics adds the state of the server.
	Metrics *Metrics
	// Hosts are names under which HTTP clients reach this server, in addition to IP addresses, localhost and the node's addresses.
	Hosts []string
	// Origins are the web pages that may use the API, such as "https://app.example".
	Origins []string
	// ReadOnly refuses all changes.
	ReadOnly bool
	// Pprof adds Go's profiles at /debug/pprof/.
	Pprof bool
}

// Server answers HTTP requests. Its methods may be called concurrently.
type Server struct {
	o           Options
	routes      *http.ServeMux        // outside of /v1
	apiRoutes   func() *http.ServeMux // under /v1
	working     *limit.Quota          // see maxWorking
	running     *limit.Semaphore      // see maxRunning
	asking      chan struct{}         // has a token for each request to another node
	history     history
	stopHistory func()
}

// New returns a server that waits for connections: see [Server.Protocol]. The caller must close it.
func New(o Options) *Server {
	s := &Server{
		o: o, routes: http.NewServeMux(), working: limit.NewQuota(maxWorking, &o.Limits.Reached.Busy), running: limit.NewGate(maxRunning),
		asking: make(chan struct{}, maxAsking),
	}
	s.addRoutes()
	// Compiling the API's schemas takes a large part of an empty server's start, and many servers never need them.
	s.apiRoutes = sync.OnceValue(s.buildAPI)
	s.stopHistory = s.history.start(o.Metrics)
	return s
}

// Protocol returns HTTP as a protocol of the server's port. Its first bytes are the length of a frame that no client may send.
func (s *Server) Protocol() conn.Protocol {
	methods := []string{"GET ", "HEAD", "POST", "PUT ", "PATC", "DELE", "OPTI", "TRAC", "CONN", "QUER"}
	return conn.Protocol{
		Starts: func(start []byte) bool { return slices.Contains(methods, string(start[:4])) },
		Serve:  s.serve,
		Refusal: func(err error) []byte {
			return fmt.Appendf(nil, "HTTP/1.0 400 Bad Request\r\n\r\n%v: use https\n", err)
		},
		Unlimited: true,
	}
}

// Close stops the server's goroutine. Its connections must have ended.
func (s *Server) Close() { s.stopHistory() }

// addRoutes adds the paths outside of the API.
func (s *Server) addRoutes() {
	m := s.routes
	files, _ := fs.Sub(page, "page") // the directory is embedded
	names, _ := fs.Glob(files, "*")
	for _, name := range append(names, "{$}") {
		m.Handle("GET /"+name, http.FileServerFS(files))
	}
	m.Handle("GET "+statusPath, s.showState(func(x *session) (any, error) { return status(x) }))
	m.Handle("GET "+nodePath, s.showState(func(x *session) (any, error) { return s.node(x, sinceOf(x.request)) }))
	m.HandleFunc("GET /livez", s.health(false))
	m.HandleFunc("GET /readyz", s.health(true))
	m.Handle("GET "+metricsPath, s.metrics())
	if s.o.Pprof {
		m.HandleFunc("GET /debug/pprof/", pprof.Index)
		m.HandleFunc("GET /debug/pprof/profile", pprof.Profile)
		m.HandleFunc("GET /debug/pprof/trace", pprof.Trace)
		m.HandleFunc("GET /debug/pprof/symbol", pprof.Symbol)
	}
}

// answer writes the answer to a request, or sets x.failure.
func (s *Server) answer(x *session) {
	r := x.request
	path := r.URL.Path
	if path == "/livez" || path == "/readyz" { // they need no login, and check the host themselves
		s.routes.ServeHTTP(&x.out, r)
		return
	}
	x.failure = s.checkHost(r)
	if x.failure != nil {
		return
	}
	inAPI, debug := strings.HasPrefix(path, apiPrefix), strings.HasPrefix(path, debugPrefix)
	showsState := path == statusPath || path == nodePath || path == metricsPath
	if inAPI || debug || showsState {
		x.failure = x.checkOrigin()
	}
	if x.failure != nil || x.answerPreflight() {
		return
	}
	if x.failure = x.admit(inAPI, debug); x.failure != nil {
		return
	}
	routes := s.routes
	if inAPI {
		routes = s.apiRoutes()
	}
	routes.ServeHTTP(&x.out, r)
	switch {
	case r.Pattern != "":
	case x.out.status == http.StatusNotFound:
		x.failure = errcode.New(unknownPath, "there is no path %q: %sopenapi.json describes the API", path, apiPrefix)
	case x.out.status == http.StatusMethodNotAllowed:
		x.failure = errcode.New(unknownMethod, "%s %q: the method must be one of %s", r.Method, path, x.out.header.Get("Allow"))
	}
}

// admit logs in, and reads the body.
func (x *session) admit(inAPI, debug bool) error {
	if inAPI && x.Extra() {
		return x.RefuseExtra()
	}
	if err := x.logIn(); err != nil {
		return err
	}
	if debug {
		if err := x.caller.CheckAdministrator(); err != nil {
			return err
		}
	}
	return x.readBody()
}

// metrics answers with the metrics. They name a transaction only for a caller that may describe all transactional ids.
func (s *Server) metrics() http.HandlerFunc {
	handler := func(showIDs bool) http.Handler {
		states := prometheus.NewRegistry()
		states.MustRegister(stateCollector(func() *state { return s.state(showIDs) }))
		return promhttp.HandlerFor(prometheus.Gatherers{s.o.Metrics.registry, states}, promhttp.HandlerOpts{MaxRequestsInFlight: maxScrapes, Timeout: scrapeTimeout})
	}
	withIDs, withoutIDs := handler(true), handler(false)
	return s.shared(func(x *session) {
		if x.caller.MayUseTransactionalID(api.PermissionDescribe, "") { // only the pattern * matches the empty id
			withIDs.ServeHTTP(&x.out, x.request)
		} else {
			withoutIDs.ServeHTTP(&x.out, x.request)
		}
	})
}

// showState answers with a part of the server's state as JSON.
func (s *Server) showState(get func(*session) (any, error)) http.HandlerFunc {
	return s.shared(func(x *session) {
		var v any
		if v, x.failure = get(x); x.failure == nil {
			x.out.header.Set("Content-Type", jsonType)
			_ = json.NewEncoder(&x.out).Encode(v) // neither these types nor the response can fail
		}
	})
}

// shared calls answer when the request's client has a turn.
func (s *Server) shared(answer func(*session)) http.HandlerFunc {
	return func(_ http.ResponseWriter, r *http.Request) {
		x := sessionOf(r.Context())
		x.failure = s.inTurn(x, func() error {
			answer(x)
			return x.failure
		})
	}
}

// inTurn calls do when the client of a request for the server's state has a turn. A client is a user or, without a login, an origin.
func (s *Server) inTurn(x *session, do func() error) error {
	client := x.Meter.Owner()
	if !s.working.Take(client, 1) {
		return errcode.New(errcode.Overloaded, "the server works on too many HTTP requests: retry")
	}
	defer s.working.Add(client, -1)
	leave, _ := s.running.Enter(context.Background(), client+" "+x.request.Pattern)
	defer leave()
	return do()
}
