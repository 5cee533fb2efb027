package server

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

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/limit"
)

// A guest is a connection that needs a TLS handshake or a login, and has not completed it. Anyone can be a guest, so
// guests get little time, memory and processor time.

const (
	maxGuests = 512
	// guestTimeout is how long a connection may be a guest.
	guestTimeout = 10 * time.Second
	// guestFrame is the maximum length of a guest's request, in bytes.
	guestFrame = 4 << 10
	// guestRequests is the maximum number of a guest's requests. A login needs up to five.
	guestRequests = 32
	// loginDelay is how long a wrong password delays its answer, and other logins with the same name and origin.
	loginDelay = 500 * time.Millisecond
)

// guests limits the guests of a server. Its methods may be called concurrently.
type guests struct {
	logger         *slog.Logger
	limit          int
	timeout, delay time.Duration
	processors     chan struct{} // has a token for each guest that is computing
	passwords      *limit.Gate   // lets the logins with one origin and name check their passwords one at a time
	failedLogins   atomic.Uint64
	warned         atomic.Int64 // Unix time of the last warning, in seconds

	mu       sync.Mutex
	byOrigin map[netip.Prefix][]*guest // the oldest first
	count    int
}

type guest struct {
	socket net.Conn
	since  time.Time
	timer  *time.Timer
	cancel context.CancelFunc
	share  chan struct{} // the same for all guests of an origin: see throttle
}

func newGuests(o *Options) *guests {
	return &guests{
		logger: o.Logger, limit: min(maxGuests, (o.MaxConnections+1)/2), timeout: guestTimeout, delay: loginDelay,
		processors: make(chan struct{}, max(runtime.GOMAXPROCS(0)/2, 1)),
		byOrigin:   map[netip.Prefix][]*guest{}, passwords: limit.NewGate(1),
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
func (g *guests) enter(ctx context.Context, socket net.Conn) context.Context {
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
	g.byOrigin[origin] = append(g.byOrigin[origin], &guest{socket, time.Now(), time.AfterFunc(g.timeout, func() {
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
func (g *guests) throttle(ctx context.Context, socket net.Conn) *transport.Throttle {
	g.mu.Lock()
	defer g.mu.Unlock()
	var share chan struct{} // stays nil only if ctx has ended
	if list := g.byOrigin[originOf(socket)]; len(list) > 0 {
		share = list[0].share
	}
	return transport.NewThrottle(ctx, share, g.processors)
}

// victim returns the oldest guest of the origin that has the most. The caller holds g.mu.
func (g *guests) victim() net.Conn {
	var most []*guest
	for _, list := range g.byOrigin {
		if len(list) > len(most) || len(list) == len(most) && list[0].since.Before(most[0].since) {
			most = list
		}
	}
	return most[0].socket
}

// leave lifts the limits of a connection, and reports whether it was a guest.
func (g *guests) leave(socket net.Conn) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.remove(socket)
}

// remove is like leave, for callers that hold g.mu.
func (g *guests) remove(socket net.Conn) bool {
	origin := originOf(socket)
	list := g.byOrigin[origin]
	i := slices.IndexFunc(list, func(o *guest) bool { return o.socket == socket })
	if i < 0 {
		return false
	}
	list[i].timer.Stop()
	list[i].cancel()
	if g.byOrigin[origin] = slices.Delete(list, i, i+1); len(list) == 1 {
		delete(g.byOrigin, origin)
	}
	g.count--
	return true
}

func (g *guests) len() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.count
}

// warn logs at most one line per second, because strangers must not fill the log.
func (g *guests) warn(message string, conn net.Conn, attrs ...any) {
	level, now := slog.LevelDebug, time.Now().Unix()
	if g.warned.Swap(now) != now {
		level = slog.LevelWarn
	}
	g.logger.Log(context.Background(), level, message, append([]any{"client", conn.RemoteAddr().String()}, attrs...)...)
}

var (
	errLogin     = &wire.Error{Code: wire.CodeUnauthenticated, Message: "login failed: wrong user name or password"}
	errLoginBusy = &wire.Error{Code: wire.CodeOverloaded, Message: "the server has no time for this login: retry"}
)

// checkPassword calls correct when it is this login's turn. A wrong password keeps the turn for loginDelay, so that a guesser
// gains nothing from more connections, or from hanging up early.
func (g *guests) checkPassword(ctx context.Context, conn net.Conn, name string, correct func() bool) error {
	name = name[:min(len(name), wire.MaxUserName+1)]
	pass, err := g.passwords.Enter(ctx, originOf(conn).String()+" "+name)
	if err != nil {
		return errLoginBusy
	}
	throttle := g.throttle(ctx, conn)
	if throttle.Acquire() != nil {
		pass()
		return errLoginBusy
	}
	ok := correct()
	throttle.Release()
	if ok {
		pass()
		return nil
	}
	g.failedLogins.Add(1)
	time.AfterFunc(g.delay, pass)
	select {
	case <-time.After(g.delay):
	case <-ctx.Done():
	}
	return errLogin
}

// restrict makes the session a guest, unless it is one.
func (c *session) restrict() {
	if c.guest == nil {
		c.guest, c.guestRequests = c.server.guests.enter(c.server.waits, c.socket), 0
		c.limitFrames(guestFrame)
	}
}

// countRequest reports whether the session may answer another request. Without a limit, hundreds of guests with pipelined
// requests would keep the processors from heartbeats.
func (c *session) countRequest() bool {
	if c.guest == nil {
		return true
	}
	c.guestRequests++
	return c.guestRequests <= guestRequests
}

// admit lifts the limits of a guest.
func (c *session) admit() {
	c.server.guests.leave(c.socket)
	c.guest = nil
	c.limitFrames(wire.MaxLargeFrame)
}

func (c *session) limitFrames(n int) {
	if c.dec != nil { // other protocols have their own limits
		c.dec.SetMaxFrame(n)
	}
}
