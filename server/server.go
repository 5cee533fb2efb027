package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/web"
	"github.com/zue-log/zue/storage"
)

const (
	// acceptPause is the pause after a failed accept. The usual cause is a lack of file descriptors.
	acceptPause = 50 * time.Millisecond
	// writeTimeout is how long a client may take to receive writeChunk bytes before it is disconnected.
	writeTimeout = 30 * time.Second
	// frameTimeout is how long a client may pause within a frame before it is disconnected.
	frameTimeout = 30 * time.Second
	writeChunk   = 256 << 10
	// A stopping server closes a connection that has sent nothing for drainPause, and every connection after drainTime.
	drainPause = 20 * time.Millisecond
	drainTime  = 2 * time.Second
	// maxAcceptWaiting limits how long a stopping server accepts waiting connections.
	maxAcceptWaiting = time.Second
)

// errStopped is the error of service.Serve after Shutdown. A [Member] does not return it.
var errStopped = errors.New("server has been stopped")

// service answers the requests of clients. Its methods may be called concurrently.
type service struct {
	log          *storage.Log
	sync         storage.SyncPolicy // of log
	node         *replication.Node
	web          *web.Server // nil: HTTP is off
	host         func() wire.HostStatus
	sentBytes    atomic.Uint64
	sentRecords  atomic.Uint64
	groups       groupLeader
	cluster      *cluster
	keys         *keyring
	accounts     *accounts
	guests       *guests
	topicNames   topicNames
	exposed      bool // the server listens beyond loopback
	opts         Options
	logger       *slog.Logger
	frameTimeout time.Duration
	writeTimeout time.Duration
	searchTime   time.Duration
	started      time.Time
	stuckWrite   time.Duration
	backupIdle   time.Duration
	diskTight    func() bool  // see [replication.Node.DiskTight]
	badPlaces    atomic.Int64 // places in segment files that the last scrub has found; at least 1 if a reader has found one since
	backups      atomic.Int64
	limits       *limits
	waits        context.Context // canceled when the server stops; requests that wait use it
	endWaits     context.CancelFunc
	aborted      context.Context // canceled when Shutdown closes the remaining connections
	abort        context.CancelFunc

	pollDeadlines *deadlines // of Kafka's fetch requests

	mu        sync.Mutex
	stopping  bool
	stopped   chan struct{} // closed when stopping is set
	listeners map[net.Listener]struct{}
	sessions  map[*session]struct{}
	running   sync.WaitGroup // sessions and the scrub
	serving   sync.WaitGroup // calls of Serve, which start sessions
	scrubbing sync.Once
	peers     sync.WaitGroup // connections of other nodes
	peerCount int
}

// Options configure the sessions of a server. The zero value is the default configuration.
type Options struct {
	// Logger gets a line for each event that concerns an operator. Default: no log.
	Logger *slog.Logger
	// MaxConnections is the maximum number of client connections. Further ones are refused with an error. Default:
	// DefaultMaxConnections, or proportionally fewer if MaxMemory is less than DefaultMaxMemory; with TLS, a quarter of that.
	MaxConnections int
	// MaxMemory is the memory, in bytes, from which the limits for requests, groups and replication follow: see
	// docs/limits.md. It does not set the memory limit of Go's runtime. Minimum: MinMaxMemory. Default: DefaultMaxMemory.
	MaxMemory int64
	// MaxPartitions is the maximum number of partitions of all topics together. The leader checks it when topics are
	// created and extended. Default: DefaultMaxPartitions.
	MaxPartitions int
	// NoKafka turns off Kafka's protocol. NoAutoCreate keeps the server from creating topics that Kafka's clients ask for.
	NoKafka, NoAutoCreate bool
	// OffsetsRetention is how long the offsets of a consumer group without members are kept. Default: DefaultOffsetsRetention.
	OffsetsRetention time.Duration
	// ScrubInterval is the time between two scrubs. A scrub reads the whole log and logs damage, which a node of a
	// cluster then repairs. Negative: no scrubs. Default: DefaultScrubInterval.
	ScrubInterval time.Duration
	// ScrubRate limits the bytes per second that a scrub reads. Default: DefaultScrubRate.
	ScrubRate int64
}

// Defaults and bounds of Options.
const (
	DefaultMaxConnections = 20_000
	DefaultMaxPartitions  = core.DefaultMaxPartitions
	// DefaultOffsetsRetention is that of Kafka.
	DefaultOffsetsRetention = 7 * 24 * time.Hour
)

// Validate returns an error that names every invalid field of o.
func (o *Options) Validate() error {
	var errs []error
	if o.MaxConnections < 0 {
		errs = append(errs, fmt.Errorf("MaxConnections is %d: must be positive, or 0 for the default, %d", o.MaxConnections, DefaultMaxConnections))
	}
	if o.MaxMemory != 0 && o.MaxMemory < MinMaxMemory {
		errs = append(errs, fmt.Errorf("MaxMemory is %d: must be at least %d, or 0 for the default, %d", o.MaxMemory, MinMaxMemory, DefaultMaxMemory))
	}
	if o.MaxPartitions < 0 {
		errs = append(errs, fmt.Errorf("MaxPartitions is %d: must be positive, or 0 for the default, %d", o.MaxPartitions, DefaultMaxPartitions))
	}
	if o.ScrubRate < 0 {
		errs = append(errs, fmt.Errorf("ScrubRate is %d: must be positive, or 0 for the default, %d", o.ScrubRate, DefaultScrubRate))
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("server options: %w", err)
	}
	return nil
}

// withDefaults returns a copy of o with defaults in place of zero values.
func (o Options) withDefaults() Options {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	if o.MaxMemory == 0 {
		o.MaxMemory = DefaultMaxMemory
	}
	if o.MaxConnections == 0 {
		o.MaxConnections = defaultConnections(o.MaxMemory)
	}
	if o.MaxPartitions == 0 {
		o.MaxPartitions = DefaultMaxPartitions
	}
	if o.OffsetsRetention == 0 {
		o.OffsetsRetention = DefaultOffsetsRetention
	}
	if o.ScrubInterval == 0 {
		o.ScrubInterval = DefaultScrubInterval
	}
	if o.ScrubRate == 0 {
		o.ScrubRate = DefaultScrubRate
	}
	return o
}

// newService returns a service for a node and its log. The caller closes both after Shutdown.
func newService(log *storage.Log, sync storage.SyncPolicy, node *replication.Node, k *cluster, o Options) *service {
	o = o.withDefaults()
	s := &service{
		limits:       newLimits(&o),
		frameTimeout: frameTimeout,
		writeTimeout: writeTimeout,
		stuckWrite:   stuckWrite,
		searchTime:   searchTimeout,
		backupIdle:   backupIdle,
		diskTight:    node.DiskTight,
		log:          log,
		sync:         sync,
		node:         node,
		cluster:      k,
		guests:       newGuests(&o),
		opts:         o,
		logger:       o.Logger,
		started:      time.Now(),
		stopped:      make(chan struct{}),
		listeners:    map[net.Listener]struct{}{},
		sessions:     map[*session]struct{}{},
		host:         func() wire.HostStatus { return wire.HostStatus{} },
	}
	s.waits, s.endWaits = context.WithCancel(context.Background())
	s.aborted, s.abort = context.WithCancel(context.Background())
	s.pollDeadlines = newDeadlines(s.waits)
	return s
}

// Serve accepts connections on l until Shutdown, closes l, and returns errStopped. If l is closed before Shutdown,
// Serve returns an error. If l has SetDeadline and is a [syscall.Conn], like a [net.TCPListener], Shutdown accepts the
// clients that have already connected.
func (s *service) Serve(l net.Listener) error {
	s.mu.Lock()
	if s.stopping {
		s.mu.Unlock()
		return errors.Join(errStopped, l.Close())
	}
	s.listeners[l] = struct{}{}
	s.serving.Add(1)
	s.mu.Unlock()
	defer s.serving.Done()
	s.scrubbing.Do(func() {
		if s.opts.ScrubInterval > 0 {
			s.running.Add(1)
			go s.scrub()
		}
	})
	defer func() {
		s.mu.Lock()
		delete(s.listeners, l)
		s.mu.Unlock()
		_ = l.Close() // it may be closed already
	}()
	for {
		conn, err := l.Accept()
		if err == nil {
			s.open(conn)
			continue
		}
		select {
		case <-s.stopped:
			if !errors.Is(err, net.ErrClosed) {
				s.acceptWaiting(l)
			}
			return errStopped
		default:
		}
		if errors.Is(err, net.ErrClosed) {
			return fmt.Errorf("accept on %s: %w", l.Addr(), err)
		}
		s.logger.Warn("cannot accept a connection", "listener", l.Addr().String(), "err", err)
		select {
		case <-s.stopped:
		case <-time.After(acceptPause):
		}
	}
}

// deadliner is a listener whose Accept can be ended without closing it, such as a [net.TCPListener].
type deadliner interface{ SetDeadline(time.Time) error }

// acceptWaiting accepts the connections that are waiting in the system's queue, before the listener is closed. Closing
// it would reset them, and their clients could not know whether the server has received their requests.
//
// It polls the listener, because Accept fails after its deadline even if connections are waiting. If the listener is
// not a [syscall.Conn], it accepts none.
func (s *service) acceptWaiting(l net.Listener) {
	sc, ok := l.(syscall.Conn)
	d, can := l.(deadliner)
	if !ok || !can {
		return
	}
	end := time.Now().Add(maxAcceptWaiting)
	raw, err := sc.SyscallConn()
	if err != nil || d.SetDeadline(end) != nil {
		return
	}
	for time.Now().Before(end) {
		waiting := 0
		var failed error
		err := raw.Control(func(fd uintptr) {
			waiting, failed = unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
		})
		if err == nil && failed == unix.EINTR {
			continue
		}
		if err != nil || waiting <= 0 {
			return
		}
		conn, err := l.Accept()
		if err != nil {
			s.logger.Warn("cannot accept a connection that was waiting when the server stopped", "listener", l.Addr().String(), "err", err)
			return
		}
		s.open(conn)
	}
}

// open starts the session of a new connection. Only Serve may call it: Shutdown waits for Serve, and then for the
// sessions.
func (s *service) open(conn net.Conn) {
	c := newSession(s, conn)
	if n := s.count(); n >= s.opts.MaxConnections {
		if n >= s.opts.MaxConnections+extraConnections || conn.SetReadDeadline(time.Now().Add(helloTimeout)) != nil {
			s.refuseConnection(c)
			return
		}
		c.overLimit = true
	}
	if s.keys.tls.Load() != nil || s.accounts.loginRequired.Load() {
		c.restrict()
	}
	s.mu.Lock()
	s.running.Add(1)
	s.sessions[c] = struct{}{}
	s.mu.Unlock()
	go c.run()
}

// forget removes a session that has ended, so that Shutdown does not wait for it.
func (s *service) forget(c *session) {
	c.endBackup()
	s.mu.Lock()
	delete(s.sessions, c)
	s.mu.Unlock()
	s.running.Done()
}

// count returns the number of sessions.
func (s *service) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.sessions)
}

// refuseConnection sends an error, without waiting for the client, and closes the connection.
func (s *service) refuseConnection(c *session) {
	s.limits.connections.Add()
	s.guests.warn("connection refused: too many connections", c.conn, "max_connections", s.opts.MaxConnections)
	c.refuse(&wire.Error{
		Code: wire.CodeOverloaded, Message: fmt.Sprintf("this server has its maximum of %d connections: retry later", s.opts.MaxConnections),
	})
	// The send buffer of a new connection is empty, so the write does not block.
	if (c.encrypted() || !s.keys.files.required()) && c.conn.SetWriteDeadline(time.Now().Add(time.Second)) == nil {
		_, _ = c.conn.Write(c.out)
	}
	_ = c.conn.Close()
}

// stopAccepting accepts the waiting connections, and then closes the listeners. Sessions continue.
func (s *service) stopAccepting() {
	s.mu.Lock()
	if !s.stopping {
		s.stopping = true
		close(s.stopped)
		for l := range s.listeners { // ends Accept, and so Serve
			if d, ok := l.(deadliner); !ok || d.SetDeadline(time.Unix(1, 0)) != nil {
				_ = l.Close()
			}
		}
	}
	s.mu.Unlock()
	s.serving.Wait()
}

// Shutdown accepts the clients that have already connected, and closes the listeners. It answers the requests that have
// arrived, and closes each connection when it has sent nothing for 20 ms, or after 2 s.
//
// When ctx ends first, Shutdown closes the remaining connections at once, and returns an error that wraps that of ctx.
// Connections from other nodes stay open until the transport is closed.
func (s *service) Shutdown(ctx context.Context) error {
	s.stopAccepting()
	s.mu.Lock()
	s.endWaits()
	for c := range s.sessions {
		c.stop()
	}
	s.mu.Unlock()

	done := make(chan struct{})
	go func() {
		s.running.Wait()
		close(done)
	}()
	select {
	case <-done:
		return nil
	case <-ctx.Done():
	}
	s.mu.Lock()
	for c := range s.sessions {
		_ = c.socket.Close() // before abort, after which a session may answer out of order
	}
	s.mu.Unlock()
	s.abort()
	<-done
	return fmt.Errorf("server stopped with requests unanswered: %w", ctx.Err())
}
