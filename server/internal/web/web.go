// Package web shows a Zue server over HTTP: a page for people, the same data as JSON, health checks, and metrics for
// Prometheus. It only reads.
//
// A web page that a visitor has open elsewhere must not read records through the visitor's browser. So records, topics
// and the status are answered only to requests whose Host is an IP address, localhost, or a name in [Options.Hosts]: an
// attacker's page can make its own name point to this server, but not these. Requests with the Origin of another page
// are refused, too.
package web

import (
	"cmp"
	"context"
	"embed"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// Timeouts and limits of a connection.
	requestTimeout = 5 * time.Second
	idleTimeout    = time.Minute
	answerTimeout  = 30 * time.Second
	maxHeaderBytes = 16 << 10
	maxConnections = 256
	// maxRunning is the number of a client's requests for one path that the server works on at a time. Each path has its own
	// places, because a request for /cluster.json waits for /node.json of other nodes.
	maxRunning = 2
	// maxScrapes is the number of requests for the metrics at a time, with transactional ids or without them.
	maxScrapes = 4 * maxRunning
	// maxAsking is the number of requests to other nodes at a time. Each takes a file descriptor that the log may need.
	maxAsking = 16
)

//go:embed page
var page embed.FS

// Options configure a [Server]. All fields are required.
type Options struct {
	Broker *broker.Broker
	Groups *coordinator.Coordinator
	// SentBytes returns the bytes of all answers to clients.
	SentBytes func() uint64
	// Hosts are names under which browsers reach this server, in addition to IP addresses, localhost and the node's addresses.
	Hosts []string
	// Metrics are the server's metrics. The history of the page comes from them. /metrics adds the state of the server.
	Metrics *Metrics
	// Pprof adds Go's profiles at /debug/pprof/.
	Pprof bool
}

// Server answers HTTP requests. Its methods may be called concurrently.
type Server struct {
	o           Options
	http        http.Server
	conns       chan net.Conn
	working     *limit.Quota  // counts the requests in Server.shared, which can outlive their connections
	running     *limit.Gate   // see maxRunning
	asking      chan struct{} // has a token for each request to another node
	ended       chan struct{}
	history     history
	stopHistory func()

	mu   sync.Mutex
	open []net.Conn // the least recently used one first
}

// New returns a server that waits for connections: see [Server.Protocol]. The caller must close it.
func New(o Options) *Server {
	s := &Server{
		o: o, conns: make(chan net.Conn),
		working: limit.NewQuota(maxConnections, &o.Broker.Limits.Reached.Busy), running: limit.NewGate(maxRunning),
		asking: make(chan struct{}, maxAsking), ended: make(chan struct{}),
	}
	s.http = http.Server{
		Handler: s.handler(), ReadTimeout: requestTimeout, IdleTimeout: idleTimeout, WriteTimeout: answerTimeout, MaxHeaderBytes: maxHeaderBytes,
		ErrorLog:    slog.NewLogLogger(o.Broker.Logger.Handler(), slog.LevelDebug),
		ConnState:   s.track,
		ConnContext: func(ctx context.Context, c net.Conn) context.Context { return context.WithValue(ctx, connKey{}, c) },
		// Otherwise "OPTIONS *" needs no login, and can be repeated without end.
		DisableGeneralOptionsHandler: true,
	}
	go func() {
		_ = s.http.Serve(listener{s}) // always http.ErrServerClosed
	}()
	s.stopHistory = s.history.start(o.Metrics)
	return s
}

// track closes a connection if there are too many. If it refused the new one instead, idle or slow
// clients could lock out health checks.
func (s *Server) track(c net.Conn, state http.ConnState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.Index(s.open, c)
	if i >= 0 {
		s.open = slices.Delete(s.open, i, i+1)
	}
	if state == http.StateNew || i >= 0 && state != http.StateClosed {
		s.open = append(s.open, c)
	}
	if len(s.open) > maxConnections {
		i = s.victim()
		_ = s.open[i].Close()
		s.open = slices.Delete(s.open, i, i+1)
	}
}

// victim returns the index of the least recently used connection of the origin that has the most. The caller holds s.mu.
func (s *Server) victim() int {
	counts, most := map[netip.Prefix]int{}, 0
	for _, c := range s.open {
		origin := c.(*httpConn).client.Origin()
		counts[origin]++
		most = max(most, counts[origin])
	}
	return slices.IndexFunc(s.open, func(c net.Conn) bool { return counts[c.(*httpConn).client.Origin()] == most })
}

// Protocol returns HTTP as a protocol of the server's port. Its first bytes are the length of a frame that no client may send.
func (s *Server) Protocol() conn.Protocol {
	methods := []string{"GET ", "HEAD", "POST", "PUT ", "PATC", "DELE", "OPTI", "TRAC", "CONN"}
	return conn.Protocol{
		Starts: func(start []byte) bool { return slices.Contains(methods, string(start[:4])) },
		Serve:  s.serve,
		Refusal: func(err error) []byte {
			return fmt.Appendf(nil, "HTTP/1.0 400 Bad Request\r\n\r\n%v: use https\n", err)
		},
		Unlimited: true,
	}
}

// httpConn is a client's connection that speaks HTTP.
type httpConn struct {
	net.Conn
	in     io.Reader
	client *conn.Conn
}

// Read implements net.Conn.
func (c *httpConn) Read(b []byte) (int, error) { return c.in.Read(b) }

// Close implements net.Conn.
func (c *httpConn) Close() error {
	c.client.Forget()
	return c.Conn.Close()
}

// serve passes a connection to the HTTP server.
func (s *Server) serve(client *conn.Conn) {
	c := &httpConn{client: client}
	c.Conn, c.in = client.Detach()
	select {
	case s.conns <- c:
	case <-s.ended:
		_ = c.Close()
	}
}

// Close closes all connections, and waits until the server has stopped.
func (s *Server) Close() {
	close(s.ended)
	_ = s.http.Close()
	s.stopHistory()
}

// listener passes the connections of serve to the HTTP server.
type listener struct{ s *Server }

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	select {
	case c := <-l.s.conns:
		return c, nil
	case <-l.s.ended:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (listener) Close() error { return nil }

// Addr implements net.Listener.
func (listener) Addr() net.Addr { return &net.TCPAddr{} }

func (s *Server) handler() http.Handler {
	m := http.NewServeMux()
	files, err := fs.Sub(page, "page")
	if err != nil {
		panic(err) // cannot happen: the directory is embedded
	}
	m.Handle("GET /{$}", http.FileServerFS(files))
	m.Handle("GET /page.css", http.FileServerFS(files))
	m.Handle("GET /page.js", http.FileServerFS(files))
	m.Handle("GET /status", s.private(func(r *http.Request) (any, error) { return status(r) }))
	m.Handle("GET /node.json", s.private(func(r *http.Request) (any, error) { return s.node(r) }))
	m.Handle("GET /cluster.json", s.private(s.cluster))
	m.Handle("GET /topics.json", s.private(listTopics))
	m.Handle("GET /records.json", s.private(readRecords))
	m.HandleFunc("GET /livez", s.health(false))
	m.HandleFunc("GET /readyz", s.health(true))
	m.Handle("GET /metrics", s.shared(s.metrics()))
	if s.o.Pprof {
		m.HandleFunc("GET /debug/pprof/", s.onlyFrom(pprof.Index))
		m.HandleFunc("GET /debug/pprof/profile", s.onlyFrom(pprof.Profile))
		m.HandleFunc("GET /debug/pprof/trace", s.onlyFrom(pprof.Trace))
		m.HandleFunc("GET /debug/pprof/symbol", s.onlyFrom(pprof.Symbol))
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			if value := recover(); value != nil {
				s.o.Broker.Limits.Survive(value, s.o.Broker.Logger, r.RemoteAddr)
				panic(http.ErrAbortHandler)
			}
		}()
		h := w.Header()
		h.Set("Content-Security-Policy", "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; frame-ancestors 'none'; form-action 'none'; base-uri 'none'")
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Cross-Origin-Resource-Policy", "same-origin")
		h.Set("Referrer-Policy", "no-referrer")
		s.withLogin(m, w, r)
	})
}

// metrics answers with the metrics. They name a transaction only for a caller that may describe all transactional ids.
func (s *Server) metrics() http.HandlerFunc {
	handler := func(showIDs bool) http.Handler {
		states := prometheus.NewRegistry()
		states.MustRegister(stateCollector(func() *state { return s.state(showIDs) }))
		return promhttp.HandlerFor(prometheus.Gatherers{s.o.Metrics.registry, states}, promhttp.HandlerOpts{MaxRequestsInFlight: maxScrapes, Timeout: answerTimeout})
	}
	withIDs, withoutIDs := handler(true), handler(false)
	return func(w http.ResponseWriter, r *http.Request) {
		if callerOf(r).MayUseTransactionalID(wire.RightDescribe, "") { // only the pattern * matches the empty id
			withIDs.ServeHTTP(w, r)
		} else {
			withoutIDs.ServeHTTP(w, r)
		}
	}
}

// private answers with JSON, unless another web page may have sent the request.
func (s *Server) private(answer func(*http.Request) (any, error)) http.HandlerFunc {
	return s.onlyFrom(s.shared(func(w http.ResponseWriter, r *http.Request) {
		v, err := answer(r)
		if err != nil {
			refuse(w, err)
			return
		}
		respond(w, http.StatusOK, v)
	}))
}

// shared passes a request to next when its client has a turn. A client is a user or, without a login, an origin.
func (s *Server) shared(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		client := callerOf(r).Meter.Owner()
		if !s.working.Take(client, 1) {
			refuse(w, fault.New(fault.Overloaded, "the server works on too many HTTP requests: retry"))
			return
		}
		defer s.working.Add(client, -1)
		// r.Context() would also end for a client that has closed only its half, and waits for the answer.
		leave, _ := s.running.Enter(context.Background(), client+" "+r.Pattern)
		defer leave()
		next(w, r)
	}
}

// statuses has the HTTP status for each kind of fault. All other kinds are 502.
var statuses = map[fault.Kind]int{
	fault.InvalidRequest:   http.StatusBadRequest,
	fault.UnknownTopic:     http.StatusBadRequest,
	fault.Unauthenticated:  http.StatusUnauthorized,
	fault.TLSRequired:      http.StatusForbidden,
	fault.TopicForbidden:   http.StatusForbidden,
	fault.ClusterForbidden: http.StatusForbidden,
	fault.Overloaded:       http.StatusServiceUnavailable,
}

// refuse answers a request that has failed.
func refuse(w http.ResponseWriter, err error) {
	f := fault.Of(err)
	respond(w, cmp.Or(statuses[f.Kind], http.StatusBadGateway), map[string]string{"error": f.Message})
}

func respond(w http.ResponseWriter, code int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(v) // fails only if the client has gone
}

// onlyFrom refuses requests that another web page may have sent: see the package comment.
func (s *Server) onlyFrom(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		host := hostName(r.Host)
		if !s.known(host) {
			refuse(w, fault.New(fault.ClusterForbidden,
				"this server does not know that it is called %q: use its IP address, or start it with --http-host %s", host, host))
			return
		}
		origin := r.Header.Get("Origin")
		own := origin == "" || origin == "http://"+r.Host || origin == "https://"+r.Host
		if !own || r.Header.Get("Sec-Fetch-Site") == "cross-site" && r.Header.Get("Sec-Fetch-Mode") != "navigate" {
			refuse(w, fault.New(fault.ClusterForbidden, "another web page may not use this server"))
			return
		}
		next(w, r)
	}
}

// hostName returns a Host without its port and brackets.
func hostName(host string) string {
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	return strings.ToLower(strings.Trim(host, "[]"))
}

func (s *Server) known(host string) bool {
	is := func(name string) bool { return host != "" && strings.EqualFold(name, host) }
	own := s.o.Broker.Cluster.Own()
	return net.ParseIP(host) != nil || host == "localhost" || strings.HasSuffix(host, ".localhost") ||
		is(hostName(own.Address)) || is(hostName(own.External)) || slices.ContainsFunc(s.o.Hosts, is)
}
