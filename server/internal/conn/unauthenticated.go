package conn

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// A connection is unauthenticated while it needs a TLS handshake or authentication, and has not completed it. Anyone
// can open such connections, so they get little time, memory and processor time.

const (
	maxUnauthenticatedConns = 512
	// MaxUnauthenticatedFrame is the maximum length, in bytes, of a request before authentication.
	MaxUnauthenticatedFrame = 4 << 10
	// maxUnauthenticatedRequests is the maximum number of requests before authentication, which itself needs up to
	// five.
	maxUnauthenticatedRequests = 32
)

// unauthenticatedConns limits the number, lifetime and processor use of the connections that have not authenticated
// yet. Its methods may be called concurrently.
type unauthenticatedConns struct {
	logger   *slog.Logger
	limit    int
	timeouts *limit.Timeouts
	// processors is a semaphore for expensive work: TLS handshakes and password checks.
	processors chan struct{}
	// passwordLocks serializes the password checks for each combination of source address and user name.
	passwordLocks         *limit.Semaphore
	guesses               guesses
	failedAuthentications atomic.Uint64
	warned                atomic.Int64 // Unix time of the last warning, in seconds

	mu        sync.Mutex
	byNetwork map[netip.Prefix][]*unauthenticatedConn // the oldest first
	count     int
}

// unauthenticatedConn is a connection that timer will close unless it authenticates in time.
type unauthenticatedConn struct {
	socket   net.Conn
	since    time.Time
	timer    *time.Timer
	cancel   context.CancelFunc
	cpuSlots chan struct{} // a semaphore that limits how many connections from this address use the CPU at once
}

// newUnauthenticatedConns returns an empty set. Unauthenticated clients may use at most half of the server's
// connections, and half of its processors.
func newUnauthenticatedConns(limits *limit.Limits, logger *slog.Logger) *unauthenticatedConns {
	return &unauthenticatedConns{
		logger:        logger,
		limit:         min(maxUnauthenticatedConns, (limits.Plan.Connections+1)/2),
		timeouts:      &limits.Timeouts,
		processors:    make(chan struct{}, max(runtime.GOMAXPROCS(0)/2, 1)),
		byNetwork:     map[netip.Prefix][]*unauthenticatedConn{},
		passwordLocks: limit.NewSemaphore(1),
	}
}

// clientNetworkOf returns the addresses that probably belong to the same machine as the client: one of IPv4, or a /64
// of IPv6.
func clientNetworkOf(conn net.Conn) netip.Prefix {
	address, _ := conn.RemoteAddr().(*net.TCPAddr)
	ip := address.AddrPort().Addr().Unmap()
	network, _ := ip.Prefix(min(ip.BitLen(), 64)) // the length is valid
	return network
}

// enter registers a connection as unauthenticated, and starts its timeout. If there are too many such connections, it
// closes another one. The returned context ends when the connection authenticates, times out or is closed.
func (g *unauthenticatedConns) enter(ctx context.Context, socket net.Conn) context.Context {
	ctx, cancel := context.WithCancel(ctx)
	network := clientNetworkOf(socket)
	g.mu.Lock()
	var victim net.Conn
	if g.count >= g.limit {
		victim = g.victim()
		g.remove(victim)
	}
	g.count++
	// All connections from one address share a semaphore for TLS handshakes and password checks.
	cpuSlots := make(chan struct{}, cap(g.processors))
	if others := g.byNetwork[network]; len(others) > 0 {
		cpuSlots = others[0].cpuSlots
	}
	added := &unauthenticatedConn{socket: socket, since: time.Now(), cancel: cancel, cpuSlots: cpuSlots}
	added.timer = time.AfterFunc(g.timeouts.Unauthenticated, func() {
		if g.leave(socket) {
			_ = socket.Close()
		}
	})
	g.byNetwork[network] = append(g.byNetwork[network], added)
	g.mu.Unlock()
	if victim != nil {
		_ = victim.Close()
		g.warn("too many unauthenticated connections: closed one", victim)
	}
	return ctx
}

// throttle returns a limiter for the CPU use of an unauthenticated connection. It acquires two semaphores: first that
// of the client's address, and then the one for all addresses. A flood from one machine thus waits mostly at its own
// semaphore. ctx is the context that g.enter returned for the connection.
func (g *unauthenticatedConns) throttle(ctx context.Context, socket net.Conn) *transport.Throttle {
	g.mu.Lock()
	defer g.mu.Unlock()
	var addressSemaphore chan struct{} // stays nil only if ctx has ended
	if conns := g.byNetwork[clientNetworkOf(socket)]; len(conns) > 0 {
		addressSemaphore = conns[0].cpuSlots // all connections from the address have the same one
	}
	return transport.NewThrottle(ctx, addressSemaphore, g.processors)
}

// victim chooses the unauthenticated connection to close when there are too many: the oldest one from the address that
// has the most. The caller holds g.mu.
func (g *unauthenticatedConns) victim() net.Conn {
	var most []*unauthenticatedConn
	for _, list := range g.byNetwork {
		if len(list) > len(most) || len(list) == len(most) && list[0].since.Before(most[0].since) {
			most = list
		}
	}
	return most[0].socket
}

// leave removes a connection from the unauthenticated ones, which cancels its timeout. It reports whether it was one.
func (g *unauthenticatedConns) leave(socket net.Conn) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.remove(socket)
}

// remove is like leave, for callers that hold g.mu.
func (g *unauthenticatedConns) remove(socket net.Conn) bool {
	network := clientNetworkOf(socket)
	list := g.byNetwork[network]
	i := slices.IndexFunc(list, func(o *unauthenticatedConn) bool { return o.socket == socket })
	if i < 0 {
		return false
	}
	list[i].timer.Stop()
	list[i].cancel()
	g.byNetwork[network] = slices.Delete(list, i, i+1)
	if len(list) == 1 {
		delete(g.byNetwork, network)
	}
	g.count--
	return true
}

func (g *unauthenticatedConns) len() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.count
}

// warn logs at most one warning per second, and the rest at debug level, so that anonymous clients cannot flood the
// log.
func (g *unauthenticatedConns) warn(message string, conn net.Conn, attrs ...any) {
	level := slog.LevelDebug
	now := time.Now().Unix()
	if g.warned.Swap(now) != now {
		level = slog.LevelWarn
	}
	g.logger.Log(context.Background(), level, message, append([]any{"client", conn.RemoteAddr().String()}, attrs...)...)
}

// ErrAuth reports a wrong user name or password, without revealing whether the user exists.
var ErrAuth = errcode.New(errcode.Unauthenticated, "authentication failed: wrong user name or password")

var errAuthBusy = errcode.New(errcode.Overloaded, "the server is too busy to check the password: retry")

// checkPassword calls check in a way that slows down password guessing. All checks for one address and user name take
// the same lock, which stays held for AuthDelay after a wrong password. An attacker thus gains nothing from opening
// more connections or disconnecting early.
func (g *unauthenticatedConns) checkPassword(
	ctx context.Context, conn net.Conn, name string, check passwordCheck,
) error {
	// Bound the size of the lock's key. The extra byte keeps an overlong name distinct from all valid ones.
	name = name[:min(len(name), api.MaxUserName+1)]
	client := clientNetworkOf(conn).String() + " " + name
	unlock, err := g.passwordLocks.Enter(ctx, client)
	if err != nil {
		return errAuthBusy
	}
	throttle := g.throttle(ctx, conn)
	if throttle.Acquire() != nil {
		unlock()
		return errAuthBusy
	}
	guessHash, ok := check()
	throttle.Release()
	if ok {
		unlock()
		return nil
	}
	g.failedAuthentications.Add(1)
	if repeated := g.guesses.add(guess{client, guessHash}); repeated {
		// A repeat tells an attacker nothing new, and a program that retries an old password should not delay clients
		// with the new one. The repeat still had to wait for the lock, or its fast response would give it away.
		unlock()
	} else {
		time.AfterFunc(g.timeouts.AuthDelay, unlock)
	}
	_ = limit.Sleep(ctx, g.timeouts.AuthDelay) // authentication has failed in any case
	return ErrAuth
}
