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

// link is a connection that reconnects: to one of the client's addresses, or to the leader that a server has named. It
// is safe for concurrent use.
type link struct {
	client      *Client
	peer        *link         // another link, whose connection this one shares if both have the same address; may be nil
	connectLock chan struct{} // held while connecting

	mu     sync.Mutex
	conn   *conn     // the last connection, which may be lost; nil if there was none
	next   int       // index of the next address to try, modulo their number, which can change
	leader string    // address to try before that; "" if there is none
	since  time.Time // time of the first failure since the last connection; zero: no failure
}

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

// target is an address to try.
type target struct {
	address string
	index   int // index in the client's addresses; -1: a leader that a server has named
}

// targets returns the addresses to try, in order. l.mu is held.
func (l *link) targets() []target {
	addresses := *l.client.addresses.Load()
	targets := make([]target, 0, len(addresses)+1)
	if l.leader != "" {
		targets = append(targets, target{l.leader, -1})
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

// connect is like get; once makes it try each address only once. If ctx has ended, the context's error is in the tree
// of the returned error, whatever else has failed.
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
			return nil, after(stop, last)
		}
		if stop != nil && !errors.Is(err, stop) {
			err = after(stop, err)
		}
		if stop != nil || once || refusedWith(err, wire.CodeUnauthenticated) {
			return nil, err
		}
		l.mu.Lock()
		since := l.since
		l.mu.Unlock()
		if stop := l.client.pause(ctx, since); stop != nil {
			return nil, after(stop, err)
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
	target int
	conn   *conn
	shared bool // it is the connection of the peer
	err    error
}

// dialAll tries each target once, and uses the first connection. It starts with the next target after a failure or
// after Options.fallbackDelay.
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
	for finished < started || started == 0 || started < len(targets) && ctx.Err() == nil {
		select {
		case <-next.C:
			if started == len(targets) || started > 0 && ctx.Err() != nil {
				continue
			}
			t := started
			started++
			next.Reset(l.client.opts.fallbackDelay)
			if c := l.shared(targets[t].address); c != nil {
				results <- dialResult{target: t, conn: c, shared: true}
			} else if !l.client.spawn(func() { results <- l.dial(dialling, t, targets[t].address) }) {
				return nil, ErrClosed
			}
		case d := <-results:
			finished++
			if d.err == nil {
				l.closeLate(results, started-finished)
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
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leader = ""
	if l.since.IsZero() {
		l.since = time.Now()
	}
	return nil, join(slices.DeleteFunc(errs, func(err error) bool { return err == nil }))
}

// shared returns the peer's connection if it has this address, otherwise nil.
func (l *link) shared(address string) *conn {
	if l.peer == nil {
		return nil
	}
	if c := l.peer.current(); c != nil && c.address == address {
		return c
	}
	return nil
}

// dial tries one address.
func (l *link) dial(ctx context.Context, target int, address string) dialResult {
	var err error
	c := l.client.takeSpare(address)
	if c == nil {
		c, err = l.client.dial(ctx, address)
	}
	if err == nil {
		l.client.followCluster(c, l == l.client.main)
	}
	return dialResult{target: target, conn: c, err: err}
}

// closeLate closes the connections of the attempts that are still running.
func (l *link) closeLate(results <-chan dialResult, running int) {
	if running == 0 {
		return
	}
	l.client.spawn(func() { // after Close, the client closes them
		for range running {
			if d := <-results; d.err == nil && !d.shared {
				d.conn.Close()
			}
		}
	})
}

// use makes c the connection of the link.
func (l *link) use(c *conn, t target) *conn {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.conn, l.since = c, time.Time{}
	if l == l.client.lead {
		c.watch(func() { l.client.spawn(func() { l.client.findNewLeader(c) }) })
	}
	if t.index >= 0 {
		l.next, l.leader = t.index, ""
	}
	return c
}

// advance skips the first target. l.mu is held.
func (l *link) advance() {
	addresses := *l.client.addresses.Load()
	if l.leader == "" || l.leader == addresses[l.next%len(addresses)] {
		l.next = (l.next + 1) % len(addresses)
	}
	l.leader = ""
}

// leave gives up the connection c after a failed request, so that the next attempt connects to another server. It keeps
// c if the error came from the leader itself. It returns true if the next attempt need not wait, because another server
// may accept it.
func (l *link) leave(c *conn, err error) (soon bool) {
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
		return true
	}
	lost := !c.usable()
	if !shared { // otherwise the peer still uses it
		c.retire()
	}
	l.conn = nil
	l.advance() // also if the server names a leader: it may be wrong, and each address must get its turn
	if leader == "" || leader == c.address {
		return lost
	}
	l.leader = leader
	return true
}

// maxRedirects is the number of redirects after which a request tries the next address instead of the named leader. Followers with
// outdated knowledge can name each other.
const maxRedirects = 4

// forgetLeader makes the next connection ignore the leader that a server has named.
func (l *link) forgetLeader() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leader = ""
}

// drop closes the connection and waits for its end. The link can be used again.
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

// pause waits before the next attempt. since is the time of the first failure. It returns an error if the context has
// ended or the client is closed.
func (c *Client) pause(ctx context.Context, since time.Time) error {
	d := min(max(time.Since(since)/backoffDivisor, c.opts.Backoff), c.opts.MaxBackoff)
	d -= rand.N(d/2 + 1)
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

// wait waits before the next attempt, unless soon is true. It never skips two waits in a row, because two servers may
// name each other as the leader. It returns the errors of Client.pause.
func (p *backoff) wait(ctx context.Context, c *Client, soon bool) error {
	if p.since.IsZero() {
		p.since = time.Now()
	}
	if p.skipped = soon && !p.skipped; p.skipped {
		return nil
	}
	return c.pause(ctx, p.since)
}
