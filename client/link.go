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
	// sibling is another link whose connection is reused if both links need the same address. It may be nil.
	sibling     *link
	connectLock chan struct{} // held while connecting

	mu           sync.Mutex
	conn         *conn     // the last connection, which may be lost; nil if there was none
	addressIndex int       // index of the next address to try, modulo the current length of Client.addresses
	leaderHint   string    // leader's address from a redirect, which is tried first; "" if there is none
	failingSince time.Time // time of the first failure since the last connection; zero: no failure
}

// newLink returns a new link, which is a connection that dials and reconnects on demand. It will first try the server
// that the client reads from.
func (c *Client) newLink() *link {
	l := &link{client: c, connectLock: make(chan struct{}, 1)}
	if c.readLink != nil {
		c.readLink.mu.Lock()
		defer c.readLink.mu.Unlock()
		l.addressIndex, l.leaderHint = c.readLink.addressIndex, c.readLink.leaderHint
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
	address    string
	redirected bool // a server has named this address as the leader's
	index      int  // index in Client.addresses, unless redirected
}

// targets returns the addresses to dial, in order: first the leader to which a server has redirected the client, if
// any, and then all known addresses, starting at index l.addressIndex. l.mu must be held.
func (l *link) targets() []target {
	addresses := *l.client.addresses.Load()
	targets := make([]target, 0, len(addresses)+1)
	if l.leaderHint != "" {
		targets = append(targets, target{address: l.leaderHint, redirected: true})
	}
	for i := range addresses {
		n := (l.addressIndex + i) % len(addresses)
		targets = append(targets, target{address: addresses[n], index: n})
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
	case <-l.client.lifetime.Done():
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
		l.skipAddress()
	}
	l.mu.Unlock()
	return l.dialWithBackoff(ctx, once)
}

// dialWithBackoff tries all known addresses, pauses, and tries them again, until one accepts, authentication fails, or
// ctx is done. If once is true, it gives up after the first round.
func (l *link) dialWithBackoff(ctx context.Context, once bool) (*conn, error) {
	var previousErr error
	for {
		c, err := l.dialAll(ctx)
		if err == nil || errors.Is(err, ErrClosed) {
			return c, err
		}
		if ctxErr := contextErr(ctx); ctxErr != nil {
			switch {
			case previousErr != nil: // it says more than the error of the interrupted round
				err = withLastError(ctxErr, previousErr)
			case !errors.Is(err, ctxErr):
				err = withLastError(ctxErr, err)
			}
			return nil, err
		}
		if once || refusedWith(err, wire.CodeUnauthenticated) {
			return nil, err
		}
		l.mu.Lock()
		since := l.failingSince
		l.mu.Unlock()
		if interrupted := l.client.sleepBeforeRetry(ctx, since); interrupted != nil {
			return nil, withLastError(interrupted, err)
		}
		previousErr = err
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
	targetIndex int // index in the list of addresses being tried
	conn        *conn
	shared      bool // conn was not dialled: the client already uses it for other requests
	err         error
}

// dialAll tries each address once, and makes the first connection that succeeds the link's connection. The attempts
// overlap: the next one starts after a failure or after Options.fallbackDelay.
func (l *link) dialAll(ctx context.Context) (*conn, error) {
	l.mu.Lock()
	targets := l.targets()
	l.mu.Unlock()
	dialling, cancel := context.WithCancel(ctx)
	defer context.AfterFunc(l.client.lifetime, cancel)()
	defer cancel() // ends the slower attempts
	results := make(chan dialResult, len(targets))
	errs := make([]error, len(targets))
	nextAttempt := time.NewTimer(0)
	defer nextAttempt.Stop()
	started, finished := 0, 0
	// The first attempt starts even if ctx is done.
	canStart := func() bool { return started < len(targets) && (started == 0 || ctx.Err() == nil) }
	for finished < started || canStart() {
		select {
		case <-nextAttempt.C:
			if !canStart() {
				continue
			}
			nextAttempt.Reset(l.client.opts.fallbackDelay)
			if !l.startDial(dialling, started, targets[started].address, results) {
				return nil, ErrClosed
			}
			started++
		case result := <-results:
			finished++
			if result.err == nil {
				l.closeLateDials(results, started-finished)
				l.redialOvertaken(targets[:result.targetIndex], errs, result.conn)
				return l.use(result.conn, targets[result.targetIndex]), nil
			}
			errs[result.targetIndex] = result.err
			nextAttempt.Reset(0)
		}
	}
	if l.client.lifetime.Err() != nil {
		return nil, ErrClosed
	}
	l.noteAllDialsFailed()
	return nil, join(slices.DeleteFunc(errs, func(err error) bool { return err == nil }))
}

// startDial connects to address in the background, or reuses the client's existing connection to it, and sends the
// outcome to results, labelled with targetIndex. It returns false if it cannot dial because the client is closed.
func (l *link) startDial(ctx context.Context, targetIndex int, address string, results chan<- dialResult) bool {
	if c := l.siblingConnTo(address); c != nil {
		results <- dialResult{targetIndex: targetIndex, conn: c, shared: true}
		return true
	}
	return l.client.spawn(func() { results <- l.dial(ctx, targetIndex, address) })
}

// redialOvertaken keeps a slow leader from losing every race between concurrent dials. It connects in the background to
// each preferred address that did not fail but was slower than the winner, so that a connection is ready next time.
func (l *link) redialOvertaken(preferred []target, dialErrs []error, winner *conn) {
	for i, t := range preferred {
		if dialErrs[i] == nil && t.address != winner.address {
			l.client.dialSpare(t.address)
		}
	}
}

// noteAllDialsFailed forgets the leader's address, and records when the failures began, on which the backoff depends.
func (l *link) noteAllDialsFailed() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leaderHint = ""
	if l.failingSince.IsZero() {
		l.failingSince = time.Now()
	}
}

// siblingConnTo lets a client's two links, one for reads and one to the leader, use a single connection. It returns the
// other link's connection if that is connected to address, and otherwise nil.
func (l *link) siblingConnTo(address string) *conn {
	if l.sibling == nil {
		return nil
	}
	if c := l.sibling.current(); c != nil && c.address == address {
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
		// Ask the server for the cluster's other nodes soon. One of the client's links is enough to repeat that.
		periodic := l == l.client.readLink
		l.client.scheduleDiscovery(c, periodic)
	}
	return dialResult{targetIndex: targetIndex, conn: c, err: err}
}

// closeLateDials cleans up after one of several concurrent dials has won. It waits in the background for the attempts
// that are still running, and closes the connections that they made.
func (l *link) closeLateDials(results <-chan dialResult, running int) {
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
	l.conn = c
	l.failingSince = time.Time{}
	if l == l.client.leaderLink {
		// If the leader stops responding, ask another node whether a new one has been elected.
		c.watch(func() { l.client.spawn(func() { l.client.findNewLeader(c) }) })
	}
	if !t.redirected {
		l.addressIndex = t.index
		l.leaderHint = ""
	}
	return c
}

// skipAddress makes the next connection attempt skip the address that it would have tried first. l.mu must be held.
func (l *link) skipAddress() {
	addresses := *l.client.addresses.Load()
	// A redirect is tried before the list. If it leads to another address, dropping the redirect is enough.
	redirectedElsewhere := l.leaderHint != "" && l.leaderHint != addresses[l.addressIndex%len(addresses)]
	if !redirectedElsewhere {
		l.addressIndex = (l.addressIndex + 1) % len(addresses)
	}
	l.leaderHint = ""
}

// switchServer gives up the connection c after a request failed with err, so that the retry goes to another server,
// preferably the leader named in err. It keeps c if err shows that the server is the leader but could not replicate.
// It returns true if the retry needs no backoff, because another server may accept it immediately.
func (l *link) switchServer(c *conn, err error) (retryNow bool) {
	if refusedWith(err, wire.CodeInsufficientISR, wire.CodeReplicationTimeout) {
		return false // the server leads, so a retry elsewhere would fail too
	}
	leader := ""
	if op, ok := errors.AsType[*OpError](err); ok {
		leader = op.Leader
	}
	usedByOtherLink := l.siblingConnTo(c.address) == c
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.conn != c {
		return true // another request has already given up c
	}
	lost := !c.usable()
	if !usedByOtherLink {
		c.retire() // closes it after the outstanding responses
	}
	l.conn = nil
	l.skipAddress() // even if the server names a leader: it may be wrong, so every address must be tried eventually
	if leader == "" || leader == c.address {
		return lost
	}
	l.leaderHint = leader
	return true
}

// maxRedirects is the number of redirects after which a request tries the next known address instead of the supposed
// leader. This breaks the loop in which followers with stale information redirect to each other.
const maxRedirects = 4

// forgetLeader discards the leader's address from the last redirect, so that the link next tries the known addresses.
func (l *link) forgetLeader() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leaderHint = ""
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

// sleepBeforeRetry sleeps before a retry. The sleep grows with the time since firstFailure, within Options.Backoff and
// MaxBackoff. It returns an error if ctx is done or the client is closed.
func (c *Client) sleepBeforeRetry(ctx context.Context, firstFailure time.Time) error {
	d := min(max(time.Since(firstFailure)/backoffDivisor, c.opts.Backoff), c.opts.MaxBackoff)
	d -= rand.N(d/2 + 1) // jitter
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-c.lifetime.Done():
		return ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	}
}

// backoff is the state of a request that is being retried. The zero value means that it has not failed yet.
type backoff struct {
	firstFailure time.Time // time of the first failure
	skipped      bool      // the last attempt did not wait
}

// wait sleeps before a retry, unless retryNow is true. It never skips two sleeps in a row, because two servers may
// name each other as the leader. It returns an error if ctx is done or the client is closed during the sleep.
func (p *backoff) wait(ctx context.Context, c *Client, retryNow bool) error {
	if p.firstFailure.IsZero() {
		p.firstFailure = time.Now()
	}
	p.skipped = retryNow && !p.skipped
	if p.skipped {
		return nil
	}
	return c.sleepBeforeRetry(ctx, p.firstFailure)
}
