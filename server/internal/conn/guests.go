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

// A guest is a connection that needs a TLS handshake or a login, and has not completed it. Anyone can be a guest, so
// guests get little time, memory and processor time.

const (
	maxUnauthenticatedConns = 512
	// MaxUnauthenticatedFrame is the maximum length of a guest's request, in bytes.
	MaxUnauthenticatedFrame = 4 << 10
	// unauthenticatedRequests is the maximum number of a guest's requests. A login needs up to five.
	unauthenticatedRequests = 32
)

// unauthenticatedConns limits the guests of a server. Its methods may be called concurrently.
type unauthenticatedConns struct {
	logger                *slog.Logger
	limit                 int
	timeouts              *limit.Timeouts
	processors            chan struct{}    // has a token for each guest that is computing
	passwords             *limit.Semaphore // lets the logins with one origin and name check their passwords one at a time
	guesses               guesses
	failedAuthentications atomic.Uint64
	warned                atomic.Int64 // Unix time of the last warning, in seconds

	mu       sync.Mutex
	byOrigin map[netip.Prefix][]*unauthenticatedConn // the oldest first
	count    int
}

type unauthenticatedConn struct {
	socket net.Conn
	since  time.Time
	timer  *time.Timer
	cancel context.CancelFunc
	share  chan struct{} // the same for all guests of an origin: see throttle
}

func newUnauthenticatedConns(limits *limit.Limits, logger *slog.Logger) *unauthenticatedConns {
	return &unauthenticatedConns{
		logger: logger, limit: min(maxUnauthenticatedConns, (limits.Plan.Connections+1)/2), timeouts: &limits.Timeouts,
		processors: make(chan struct{}, max(runtime.GOMAXPROCS(0)/2, 1)),
		byOrigin:   map[netip.Prefix][]*unauthenticatedConn{}, passwords: limit.NewGate(1),
	}
}

// originOf returns the addresses that probably belong to the same machine as the client: one of IPv4, or a /64 of IPv6.
func originOf(conn net.Conn) netip.Prefix {
	address, _ := conn.RemoteAddr().(*net.TCPAddr)
	ip := address.AddrPort().Addr().Unmap()
	origin, _ := ip.Prefix(min(ip.BitLen(), 64)) // the length is valid
	return origin
}

// enter makes a connection a guest. If there are too many, it closes another one. The context ends when the connection is
// no longer a guest.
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
	share := make(chan struct{}, cap(g.processors))
	if others := g.byOrigin[origin]; len(others) > 0 {
		share = others[0].share
	}
	g.byOrigin[origin] = append(g.byOrigin[origin], &unauthenticatedConn{socket, time.Now(), time.AfterFunc(g.timeouts.Unauthenticated, func() {
		if g.leave(socket) {
			_ = socket.Close()
		}
	}), cancel, share})
	g.mu.Unlock()
	if victim != nil {
		_ = victim.Close()
		g.warn("too many connections have not logged in: closed one", victim)
	}
	return ctx
}

// throttle limits the processor time of a guest, whose context is ctx. The guests of an origin first wait for each other,
// so that a flood has only a few places in the queue for the processors.
func (g *unauthenticatedConns) throttle(ctx context.Context, socket net.Conn) *transport.Throttle {
	g.mu.Lock()
	defer g.mu.Unlock()
	var share chan struct{} // stays nil only if ctx has ended
	if list := g.byOrigin[originOf(socket)]; len(list) > 0 {
		share = list[0].share
	}
	return transport.NewThrottle(ctx, share, g.processors)
}

// victim returns the oldest guest of the origin that has the most. The caller holds g.mu.
func (g *unauthenticatedConns) victim() net.Conn {
	var most []*unauthenticatedConn
	for _, list := range g.byOrigin {
		if len(list) > len(most) || len(list) == len(most) && list[0].since.Before(most[0].since) {
			most = list
		}
	}
	return most[0].socket
}

// leave lifts the limits of a connection, and reports whether it was a guest.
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

// warn logs at most one line per second, because strangers must not fill the log.
func (g *unauthenticatedConns) warn(message string, conn net.Conn, attrs ...any) {
	level, now := slog.LevelDebug, time.Now().Unix()
	if g.warned.Swap(now) != now {
		level = slog.LevelWarn
	}
	g.logger.Log(context.Background(), level, message, append([]any{"client", conn.RemoteAddr().String()}, attrs...)...)
}

// ErrAuth refuses a login, and does not say whether the user exists.
var ErrAuth = errcode.New(errcode.Unauthenticated, "login failed: wrong user name or password")

var errAuthBusy = errcode.New(errcode.Overloaded, "the server has no time for this login: retry")

// checkPassword calls check when it is this login's turn. A wrong password keeps the turn for AuthDelay, so that a guesser
// gains nothing from more connections, or from hanging up early.
//
// A repeat of a wrong password tells a guesser nothing new, so it ends its turn at once, and programs that retry an old password
// do not delay the right one. A repeat still waits for its turn, or a guesser could search for that old password without delays.
func (g *unauthenticatedConns) checkPassword(ctx context.Context, conn net.Conn, name string, check passwordCheck) error {
	name = name[:min(len(name), api.MaxUserName+1)]
	client := originOf(conn).String() + " " + name
	pass, err := g.passwords.Enter(ctx, client)
	if err != nil {
		return errAuthBusy
	}
	throttle := g.throttle(ctx, conn)
	if throttle.Acquire() != nil {
		pass()
		return errAuthBusy
	}
	wrong, ok := check()
	throttle.Release()
	if ok {
		pass()
		return nil
	}
	g.failedAuthentications.Add(1)
	if repeated := g.guesses.add(guess{client, wrong}); repeated {
		pass()
	} else {
		time.AfterFunc(g.timeouts.AuthDelay, pass)
	}
	_ = limit.Sleep(ctx, g.timeouts.AuthDelay) // the login has failed in any case
	return ErrAuth
}
