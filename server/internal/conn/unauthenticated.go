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
	// passwords serializes the password checks for each combination of source address and user name.
	passwords             *limit.Semaphore
	guesses               guesses
	failedAuthentications atomic.Uint64
	warned                atomic.Int64 // Unix time of the last warning, in seconds

	mu       sync.Mutex
	byOrigin map[netip.Prefix][]*unauthenticatedConn // the oldest first
	count    int
}

// unauthenticatedConn is a connection that timer will close unless it authenticates in time.
type unauthenticatedConn struct {
	socket net.Conn
	since  time.Time
	timer  *time.Timer
	cancel context.CancelFunc
	share  chan struct{} // a semaphore that limits how many connections from this address use the CPU at once
}

// newUnauthenticatedConns returns an empty set. Unauthenticated clients may use at most half of the server's
// connections, and half of its processors.
func newUnauthenticatedConns(limits *limit.Limits, logger *slog.Logger) *unauthenticatedConns {
	return &unauthenticatedConns{
		logger: logger, limit: min(maxUnauthenticatedConns, (limits.Plan.Connections+1)/2), timeouts: &limits.Timeouts,
		processors: make(chan struct{}, max(runtime.GOMAXPROCS(0)/2, 1)),
		byOrigin:   map[netip.Prefix][]*unauthenticatedConn{}, passwords: limit.NewSemaphore(1),
	}
}

// originOf returns the addresses that probably belong to the same machine as the client: one of IPv4, or a /64 of IPv6.
func originOf(conn net.Conn) netip.Prefix {
	address, _ := conn.RemoteAddr().(*net.TCPAddr)
	ip := address.AddrPort().Addr().Unmap()
	origin, _ := ip.Prefix(min(ip.BitLen(), 64)) // the length is valid
	return origin
}

// enter registers a connection as unauthenticated, and starts its timeout. If there are too many such connections, it
// closes another one. The returned context ends when the connection authenticates, times out or is closed.
func (g *unauthenticatedConns) enter(ctx context.Context, socket net.Conn) context.Context {
	ctx, cancel := context.WithCancel(ctx)
	origin := originOf(socket)
	g.mu.Lock()
	var victim net.Conn
	if g.count >= g.limit {
		victim = g.victim()
		g.remove(victim)
	}
	g.count++
	// All connections from one address share a semaphore for TLS handshakes and password checks.
	share := make(chan struct{}, cap(g.processors))
	if others := g.byOrigin[origin]; len(others) > 0 {
		share = others[0].share
	}
	added := &unauthenticatedConn{socket: socket, since: time.Now(), cancel: cancel, share: share}
	added.timer = time.AfterFunc(g.timeouts.Unauthenticated, func() {
		if g.leave(socket) {
			_ = socket.Close()
		}
	})
	g.byOrigin[origin] = append(g.byOrigin[origin], added)
	g.mu.Unlock()
	if victim != nil {
		_ = victim.Close()
		g.warn("too many unauthenticated connections: closed one", victim)
	}
	return ctx
}

// throttle returns a limiter for the CPU use of an unauthenticated connection. The connection must acquire two
// semaphores: first that of its address (share), and then the one for all addresses (g.processors). A flood from one
// machine thus waits mostly at its own semaphore. ctx is the context that g.enter returned for the connection.
func (g *unauthenticatedConns) throttle(ctx context.Context, socket net.Conn) *transport.Throttle {
	g.mu.Lock()
	defer g.mu.Unlock()
	var share chan struct{} // stays nil only if ctx has ended
	if list := g.byOrigin[originOf(socket)]; len(list) > 0 {
		share = list[0].share
	}
	return transport.NewThrottle(ctx, share, g.processors)
}

// victim chooses the unauthenticated connection to close when there are too many: the oldest one from the address that
// has the most. The caller holds g.mu.
func (g *unauthenticatedConns) victim() net.Conn {
	var most []*unauthenticatedConn
	for _, list := range g.byOrigin {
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
	origin := originOf(socket)
	list := g.byOrigin[origin]
	i := slices.IndexFunc(list, func(o *unauthenticatedConn) bool { return o.socket == socket })
	if i < 0 {
		return false
	}
	list[i].timer.Stop()
	list[i].cancel()
	g.byOrigin[origin] = slices.Delete(list, i, i+1)
	if len(list) == 1 {
		delete(g.byOrigin, origin)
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
	level, now := slog.LevelDebug, time.Now().Unix()
	if g.warned.Swap(now) != now {
		level = slog.LevelWarn
	}
	g.logger.Log(context.Background(), level, message, append([]any{"client", conn.RemoteAddr().String()}, attrs...)...)
}

// ErrAuth reports a wrong user name or password, without revealing whether the user exists.
var ErrAuth = errcode.New(errcode.Unauthenticated, "authentication failed: wrong user name or password")

var errAuthBusy = errcode.New(errcode.Overloaded, "the server is too busy to check the password: retry")

// checkPassword calls check while holding a lock for the client's address and user name. After a wrong password, the
// lock stays held for AuthDelay, so that an attacker gains nothing from opening more connections or disconnecting
// early.
//
// The exception is a wrong password that the client has tried before. It releases the lock at once, because it tells an
// attacker nothing new. A program that keeps retrying an old password then does not delay clients with the new one.
// Such a retry must still wait for the lock. Otherwise an attacker could recognize the old password by its fast
// response.
func (g *unauthenticatedConns) checkPassword(
	ctx context.Context, conn net.Conn, name string, check passwordCheck,
) error {
	// Bound the size of the lock's key. The extra byte keeps an overlong name distinct from all valid ones.
	name = name[:min(len(name), api.MaxUserName+1)]
	client := originOf(conn).String() + " " + name
	unlock, err := g.passwords.Enter(ctx, client)
	if err != nil {
		return errAuthBusy
	}
	throttle := g.throttle(ctx, conn)
	if throttle.Acquire() != nil {
		unlock()
		return errAuthBusy
	}
	// If the check fails, wrong is a hash of the password, by which g.guesses recognizes a repeat.
	wrong, ok := check()
	throttle.Release()
	if ok {
		unlock()
		return nil
	}
	g.failedAuthentications.Add(1)
	if repeated := g.guesses.add(guess{client, wrong}); repeated {
		unlock()
	} else {
		time.AfterFunc(g.timeouts.AuthDelay, unlock)
	}
	_ = limit.Sleep(ctx, g.timeouts.AuthDelay) // authentication has failed in any case
	return ErrAuth
}
