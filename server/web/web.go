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
	"errors"
	"fmt"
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

	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/limit"
	"github.com/zue-log/zue/server/users"
	"github.com/zue-log/zue/storage"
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
	// maxScrapes is the number of requests for the metrics at a time.
	maxScrapes = 4 * maxRunning
)

//go:embed page
var page embed.FS

// Options configure a [Server]. All fields without a default are required.
type Options struct {
	// Status returns the state of this server. Catalog has its topics.
	Status  func() wire.Status
	Catalog *catalog.Catalog
	// Log returns the metrics of the log, and Usage what the clients use.
	Log   func() storage.Metrics
	Usage func() Usage
	// Groups returns how far consumer groups have come, if this server leads.
	Groups func() []Group
	// Records returns up to limit records of a partition, which is given by its number in the log, from an offset on. The
	// caller owns them: see [Excerpt]. next is the offset after them.
	Records func(ctx context.Context, partition uint32, offset uint64, limit int) (found []storage.Record, next uint64, err error)
	// OffsetForTime returns the offset of a partition's first record with a timestamp of at least ms, or the end offset.
	OffsetForTime func(partition uint32, ms int64) (uint64, error)
	// Health returns why the server is not alive, or not ready; nil if it is.
	Health func() Health
	// Hosts returns names under which browsers reach this server, in addition to IP addresses and localhost.
	Hosts func() []string
	// Login returns the user of a request on a connection of [Server.Handle]. The error is a [*wire.Error]. All paths except
	// the health checks need a login.
	Login func(net.Conn, *http.Request) (*users.User, error)
	// Origin returns the addresses that probably belong to the machine of a client.
	Origin func(net.Conn) netip.Prefix
	// Refused counts the requests that are refused because too many are in progress.
	Refused *limit.Counter
	// AskNode sends a request to another node.
	AskNode func(*http.Request) (*http.Response, error)
	// Metrics are the server's metrics. The history of the page comes from them. Until Close, they include the state of the
	// server.
	Metrics *Metrics
	// Panicked is called by the deferred function that has recovered a panic in a request. The connection then ends.
	Panicked func(value any, client string)
	// Pprof adds Go's profiles at /debug/pprof/.
	Pprof bool
	// Logger gets errors of connections. Default: no log.
	Logger *slog.Logger
}

// Group says how far a consumer group has come with a topic.
type Group struct {
	Group   string `json:"group"`
	Topic   string `json:"topic"`
	Members int    `json:"members"` // of the group
	Lag     uint64 `json:"lag"`     // number of records that the group has not committed, in partitions with commits
	// Partitions has the partitions with the largest lag, in descending order.
	Partitions []PartitionLag `json:"partitions"`
}

// PartitionLag is the number of records in a partition that a consumer group has not committed.
type PartitionLag struct {
	Partition int    `json:"partition"`
	Lag       uint64 `json:"lag"`
}

// Usage is what the clients of a server use. A limit of 0 means unlimited.
type Usage struct {
	// SentBytes and SentRecords were sent to clients since the server was started.
	SentBytes, SentRecords uint64
	// RequestBytes is the memory for large requests and answers, and AppendBytes that for appends in flight.
	RequestBytes, RequestLimit int64
	AppendBytes, AppendLimit   int64
	// MemberBytes is the memory for the members of consumer groups, and OffsetBytes that for their offsets.
	MemberBytes, MemberLimit int64
	OffsetBytes, OffsetLimit int64
	// Backups is the number of backups in progress.
	Backups, BackupLimit int64
}

// Server answers HTTP requests. Its methods may be called concurrently.
type Server struct {
	o       Options
	http    http.Server
	conns   chan net.Conn
	readers chan struct{} // has a token for each request that reads records
	working *limit.Quota  // counts the requests in Server.shared, which can outlive their connections
	running *limit.Gate   // see maxRunning
	ended   chan struct{}
	history history
	end     context.CancelFunc
	done    chan struct{} // closed when the history has ended

	mu   sync.Mutex
	open []net.Conn // the least recently used one first
}

// New returns a server that waits for connections: see [Server.Handle]. The caller must close it.
func New(o Options) *Server {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	ctx, end := context.WithCancel(context.Background())
	s := &Server{
		o: o, conns: make(chan net.Conn), readers: make(chan struct{}, maxReaders),
		working: limit.NewQuota(maxConnections, o.Refused), running: limit.NewGate(maxRunning),
		ended: make(chan struct{}), end: end, done: make(chan struct{}),
	}
	s.http = http.Server{
		Handler: s.handler(), ReadTimeout: requestTimeout, IdleTimeout: idleTimeout, WriteTimeout: answerTimeout, MaxHeaderBytes: maxHeaderBytes,
		ErrorLog:  slog.NewLogLogger(o.Logger.Handler(), slog.LevelDebug),
		ConnState: s.track,
		// Otherwise "OPTIONS *" needs no login, and can be repeated without end.
		DisableGeneralOptionsHandler: true,
	}
	o.Metrics.registry.MustRegister(&stateCollector{&s.o})
	s.http.ConnContext = withConn
	go func() {
		_ = s.http.Serve(listener{s}) // always http.ErrServerClosed
	}()
	go func() {
		defer close(s.done)
		s.history.run(ctx, o.Metrics)
	}()
	return s
}

// track closes a connection if there are too many. If it refused the new one instead, idle or slow
// clients could lock out health checks.
func (s *Server) track(conn net.Conn, state http.ConnState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.Index(s.open, conn)
	if i >= 0 {
		s.open = slices.Delete(s.open, i, i+1)
	}
	if state == http.StateNew || i >= 0 && state != http.StateClosed {
		s.open = append(s.open, conn)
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
	for _, conn := range s.open {
		origin := s.o.Origin(conn)
		counts[origin]++
		most = max(most, counts[origin])
	}
	return slices.IndexFunc(s.open, func(conn net.Conn) bool { return counts[s.o.Origin(conn)] == most })
}

// Handle takes over a connection on which a client sends HTTP requests.
func (s *Server) Handle(conn net.Conn) {
	select {
	case s.conns <- conn:
	case <-s.ended:
		_ = conn.Close()
	}
}

// Close closes all connections, and waits until the server has stopped.
func (s *Server) Close() {
	s.end()
	close(s.ended)
	_ = s.http.Close()
	<-s.done
	s.o.Metrics.registry.Unregister(&stateCollector{&s.o})
}

// listener passes the connections of Handle to the HTTP server.
type listener struct{ s *Server }

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.s.conns:
		return conn, nil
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
	m.Handle("GET /status", s.private(func(*http.Request) (any, error) { return s.o.Status(), nil }))
	m.Handle("GET /node.json", s.private(func(r *http.Request) (any, error) { return s.node(since(r)), nil }))
	m.Handle("GET /cluster.json", s.private(s.cluster))
	m.Handle("GET /topics.json", s.private(s.topics))
	m.Handle("GET /records.json", s.private(s.read))
	m.HandleFunc("GET /livez", s.livez)
	m.HandleFunc("GET /readyz", s.readyz)
	metrics := promhttp.HandlerFor(s.o.Metrics.registry, promhttp.HandlerOpts{MaxRequestsInFlight: maxScrapes, Timeout: answerTimeout})
	m.Handle("GET /metrics", s.shared(metrics.ServeHTTP))
	if s.o.Pprof {
		m.HandleFunc("GET /debug/pprof/", s.onlyFrom(pprof.Index))
		m.HandleFunc("GET /debug/pprof/profile", s.onlyFrom(pprof.Profile))
		m.HandleFunc("GET /debug/pprof/trace", s.onlyFrom(pprof.Trace))
		m.HandleFunc("GET /debug/pprof/symbol", s.onlyFrom(pprof.Symbol))
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			if value := recover(); value != nil {
				s.o.Panicked(value, r.RemoteAddr)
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

// badRequest is an error that the client of the request can correct.
type badRequest struct{ error }

// private answers with JSON, unless another web page may have sent the request.
func (s *Server) private(answer func(*http.Request) (any, error)) http.HandlerFunc {
	return s.onlyFrom(s.shared(func(w http.ResponseWriter, r *http.Request) {
		v, err := answer(r)
		if err != nil {
			code := statusOf(err)
			if bad := (badRequest{}); errors.As(err, &bad) {
				code = http.StatusBadRequest
			}
			respond(w, code, map[string]string{"error": err.Error()})
			return
		}
		respond(w, http.StatusOK, v)
	}))
}

// shared passes a request to next when its client has a turn. A client is a user or, without a login, an origin.
func (s *Server) shared(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		client := cmp.Or(userOf(r).Name, s.o.Origin(connOf(r)).String())
		if !s.working.Take(client, 1) {
			respond(w, http.StatusServiceUnavailable, map[string]string{"error": "the server works on too many HTTP requests: retry"})
			return
		}
		defer s.working.Add(client, -1)
		// r.Context() would also end for a client that has closed only its half, and waits for the answer.
		leave, _ := s.running.Enter(context.Background(), client+" "+r.Pattern)
		defer leave()
		next(w, r)
	}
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
			respond(w, http.StatusForbidden, map[string]string{"error": fmt.Sprintf(
				"this server does not know that it is called %q: use its IP address, or start it with --http-host %s", host, host)})
			return
		}
		origin := r.Header.Get("Origin")
		own := origin == "" || origin == "http://"+r.Host || origin == "https://"+r.Host
		if !own || r.Header.Get("Sec-Fetch-Site") == "cross-site" && r.Header.Get("Sec-Fetch-Mode") != "navigate" {
			respond(w, http.StatusForbidden, map[string]string{"error": "another web page may not use this server"})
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
	return net.ParseIP(host) != nil || host == "localhost" || strings.HasSuffix(host, ".localhost") ||
		slices.ContainsFunc(s.o.Hosts(), func(name string) bool { return strings.EqualFold(name, cmp.Or(host, "-")) })
}
