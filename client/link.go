package client

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/wire"
)

// link is a connection that reconnects on demand, either to the next of the client's addresses or to the leader to
// which a server has redirected it. It is safe for concurrent use.
type link struct {
	client *Client
	// peer is another link whose connection is reused if both links need the same address. It may be nil.
	peer        *link
	connectLock chan struct{} // held while connecting

	mu           sync.Mutex
	conn         *conn     // the last connection, which may be lost; nil if there was none
	next         int       // index of the next address to try, modulo the current length of Client.addresses
	leader       string    // leader's address from a redirect, which is tried first; "" if there is none
	failingSince time.Time // time of the first failure since the last connection; zero: no failure
}

// newLink returns a new link, which is a connection that dials and reconnects on demand. It will first try the server
// that the client reads from.
func (c *Client) newLink() *link {
	l := &link{client: c, connectLock: make(chan struct{}, 1)}
	if c.main != nil {
		c.main.mu.Lock()
		defer c.main.mu.Unlock()
		l.next, l.leader = c.main.next, c.main.leader
	}
	return l
}

// current returns the connection, or nil if it is lost.
func (l *link) current() *conn {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.conn != nil && l.conn.usable() {
		return l.conn
	}
	return nil
}

// address returns the address of the connection, or the next one to try.
func (l *link) address() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.conn != nil {
		return l.conn.address
	}
	return l.targets()[0].address
}

// target is a server address to which a link may connect.
type target struct {
	address string
	index   int // index in Client.addresses, or -1 for a leader's address from a redirect
}

// targets returns the addresses to dial, in order: first the leader to which a server has redirected the client, if
// any, and then all known addresses, starting at index l.next. l.mu must be held.
func (l *link) targets() []target {
	addresses := *l.client.addresses.Load()
	targets := make([]target, 0, len(addresses)+1)
	if l.leader != "" {
		targets = append(targets, target{l.leader, -1}) // -1: not taken from addresses
	}
	for i := range addresses {
		n := (l.next + i) % len(addresses)
		targets = append(targets, target{addresses[n], n})
	}
	return targets
}

// get returns a connection, and connects if necessary. It retries until ctx ends; with Options.NoRetry, it tries each
// address once.
func (l *link) get(ctx context.Context) (*conn, error) {
	return l.connect(ctx, l.client.opts.NoRetry)
}

// connect returns the current connection, or dials the known addresses until one accepts or ctx is done. If once is
// true, it tries each address only once. If ctx is done, the error wraps the context's error as well as any dial error.
func (l *link) connect(ctx context.Context, once bool) (*conn, error) {
	if c := l.current(); c != nil {
		return c, nil
	}
	select {
	case l.connectLock <- struct{}{}:
		defer func() { <-l.connectLock }()
	case <-l.client.closed.Done():
		return nil, ErrClosed
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if c := l.current(); c != nil {
		return c, nil
	}
	l.mu.Lock()
	if l.conn != nil { // the connection was lost, and the server may be down: start with the next address
		l.conn = nil
		l.advance()
	}
	l.mu.Unlock()
	var last error // error of the last round
	for {
		c, err := l.dialAll(ctx)
		if err == nil || errors.Is(err, ErrClosed) {
			return c, err
		}
		stop := contextErr(ctx)
		if stop != nil && last != nil {
			return nil, withLastError(stop, last)
		}
		if stop != nil && !errors.Is(err, stop) {
			err = withLastError(stop, err)
		}
		if stop != nil || once || refusedWith(err, wire.CodeUnauthenticated) {
			return nil, err
		}
		l.mu.Lock()
		since := l.failingSince
		l.mu.Unlock()
		if stop := l.client.pause(ctx, since); stop != nil {
			return nil, withLastError(stop, err)
		}
		last = err
	}
}

// contextErr returns why a context has ended, or nil. It compares the deadline itself, because the dialler may return
// "i/o timeout" before the context ends.
func contextErr(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if deadline, ok := ctx.Deadline(); ok && !time.Now().Before(deadline) {
		return context.DeadlineExceeded
	}
	return nil
}

// join is errors.Join, but returns a single error unchanged.
func join(errs []error) error {
	if len(errs) == 1 {
		return errs[0]
	}
	return errors.Join(errs...)
}

// dialResult is the result of one attempt to connect.
type dialResult struct {
	target int // index in the list of addresses being tried
	conn   *conn
	shared bool // conn was not dialled, but is reused from the peer link
	err    error
}

// dialAll tries each address once, and makes the first connection that succeeds the link's connection. The attempts
// overlap: the next one starts after a failure or after Options.fallbackDelay.
func (l *link) dialAll(ctx context.Context) (*conn, error) {
	l.mu.Lock()
	targets := l.targets()
	l.mu.Unlock()
	dialling, cancel := context.WithCancel(ctx)
	defer context.AfterFunc(l.client.closed, cancel)()
	defer cancel() // ends the slower attempts
	results := make(chan dialResult, len(targets))
	errs := make([]error, len(targets))
	next := time.NewTimer(0)
	defer next.Stop()
	started, finished := 0, 0
	// Continue while attempts are running or can still be started. The first one starts even if ctx is done.
	for finished < started || started == 0 || started < len(targets) && ctx.Err() == nil {
		select {
		case <-next.C:
			if started == len(targets) || started > 0 && ctx.Err() != nil {
				continue
			}
			t := started
			started++
			next.Reset(l.client.opts.fallbackDelay)
			// If the client's other link is already connected to this address, reuse its connection.
			if c := l.shared(targets[t].address); c != nil {
				results <- dialResult{target: t, conn: c, shared: true}
			} else if !l.client.spawn(func() { results <- l.dial(dialling, t, targets[t].address) }) {
				return nil, ErrClosed
			}
		case d := <-results:
			finished++
			if d.err == nil {
				l.closeLate(results, started-finished)
				// A slow leader could lose every such race. Dial the preferred addresses that were merely slower again
				// in the background, so that a connection is ready next time.
				for i, t := range targets[:d.target] {
					overtaken := errs[i] == nil && t.address != d.conn.address
					if overtaken {
						l.client.dialSpare(t.address)
					}
				}
				return l.use(d.conn, targets[d.target]), nil
			}
			errs[d.target] = d.err
			next.Reset(0)
		}
	}
	if l.client.closed.Err() != nil {
		return nil, ErrClosed
	}
	// All attempts have failed. Forget the redirect, and note the time, on which the backoff depends.
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leader = ""
	if l.failingSince.IsZero() {
		l.failingSince = time.Now()
	}
	return nil, join(slices.DeleteFunc(errs, func(err error) bool { return err == nil }))
}

// shared lets a client's two links, one for reads and one to the leader, use a single connection. It returns the other
// link's connection if that is connected to address, and otherwise nil.
func (l *link) shared(address string) *conn {
	if l.peer == nil {
		return nil
	}
	if c := l.peer.current(); c != nil && c.address == address {
		return c
	}
	return nil
}

// dial connects to address, or takes a connection that was dialled in the background. It copies targetIndex into the
// result so that the caller can tell concurrent attempts apart.
func (l *link) dial(ctx context.Context, targetIndex int, address string) dialResult {
	var err error
	c := l.client.takeSpare(address)
	if c == nil {
		c, err = l.client.dial(ctx, address)
	}
	if err == nil {
		// Ask the server for the cluster's other nodes soon. Only the main link repeats that periodically.
		l.client.scheduleDiscovery(c, l == l.client.main)
	}
	return dialResult{target: targetIndex, conn: c, err: err}
}

// closeLate cleans up after one of several concurrent dials has won. It waits in the background for the attempts that
// are still running, and closes the connections that they made.
func (l *link) closeLate(results <-chan dialResult, running int) {
	if running == 0 {
		return
	}
	l.client.spawn(func() { // after Close, the client closes them
		for range running {
			// A shared connection was not dialed: the client already uses it for other requests, so it stays open.
			if d := <-results; d.err == nil && !d.shared {
				d.conn.Close()
			}
		}
	})
}

// use makes c, which is connected to the address t, the link's current connection, and returns c.
func (l *link) use(c *conn, t target) *conn {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.conn, l.failingSince = c, time.Time{}
	if l == l.client.lead {
		// If the leader stops responding, ask another node whether a new one has been elected.
		c.watch(func() { l.client.spawn(func() { l.client.findNewLeader(c) }) })
	}
	if t.index >= 0 {
		// t is one of the known addresses rather than a redirect, so forget the redirect.
		l.next, l.leader = t.index, ""
	}
	return c
}

// advance makes the next connection attempt skip the address that it would have tried first. l.mu must be held.
func (l *link) advance() {
	addresses := *l.client.addresses.Load()
	// l.leader, an address from a redirect, comes first if it is set. Otherwise addresses[l.next] does.
	if l.leader == "" || l.leader == addresses[l.next%len(addresses)] {
		l.next = (l.next + 1) % len(addresses)
	}
	l.leader = ""
}

// switchServer gives up the connection c after a request failed with err, so that the retry goes to another server,
// preferably the leader named in err. It keeps c if err shows that the server is the leader but could not replicate.
// It returns true if the retry needs no backoff, because another server may accept it immediately.
func (l *link) switchServer(c *conn, err error) (retryNow bool) {
	if refusedWith(err, wire.CodeInsufficientISR, wire.CodeReplicationTimeout) {
		return false // the server leads, so a retry elsewhere would fail too
	}
	leader := ""
	if op := (*OpError)(nil); errors.As(err, &op) {
		leader = op.Leader
	}
	shared := l.shared(c.address) == c
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.conn != c {
		return true // another request has already given up c
	}
	lost := !c.usable()
	if !shared { // otherwise the client's other link still uses it
		c.retire() // closes it after the outstanding responses
	}
	l.conn = nil
	l.advance() // even if the server names a leader: it may be wrong, so every address must be tried eventually
	if leader == "" || leader == c.address {
		return lost
	}
	l.leader = leader
	return true
}

// maxRedirects is the number of redirects after which a request tries the next known address instead of the supposed
// leader. This breaks the loop in which followers with stale information redirect to each other.
const maxRedirects = 4

// forgetLeader discards the leader's address from the last redirect, so that the link next tries the known addresses.
func (l *link) forgetLeader() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leader = ""
}

// drop closes the current connection and waits until it has shut down. The link reconnects when it is used again.
func (l *link) drop() {
	l.mu.Lock()
	c := l.conn
	l.conn = nil
	l.mu.Unlock()
	if c != nil {
		c.Close()
	}
}

// backoffDivisor makes each pause 1/20 of the time since the first failure. An election takes one or two seconds, so
// appends continue within about 100 ms of its end.
const backoffDivisor = 20

// pause sleeps before a retry. The sleep grows with the time since firstFailure, within Options.Backoff and
// MaxBackoff. It returns an error if ctx is done or the client is closed.
func (c *Client) pause(ctx context.Context, firstFailure time.Time) error {
	d := min(max(time.Since(firstFailure)/backoffDivisor, c.opts.Backoff), c.opts.MaxBackoff)
	d -= rand.N(d/2 + 1) // jitter
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-c.closed.Done():
		return ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	}
}

// backoff is the state of a request that is being retried. The zero value means that it has not failed yet.
type backoff struct {
	since   time.Time // time of the first failure
	skipped bool      // the last attempt did not wait
}

// wait sleeps before a retry, unless retryNow is true. It never skips two sleeps in a row, because two servers may
// name each other as the leader. It returns an error if ctx is done or the client is closed during the sleep.
func (p *backoff) wait(ctx context.Context, c *Client, retryNow bool) error {
	if p.since.IsZero() {
		p.since = time.Now()
	}
	p.skipped = retryNow && !p.skipped
	if p.skipped {
		return nil
	}
	return c.pause(ctx, p.since)
}
