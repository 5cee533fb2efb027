package client

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// Record is a record: offset, timestamp, key, value and headers. A nil Key or Value is null, which differs from empty.
type Record = batch.Record

// Client is a client of a single server or a cluster. It embeds partition 0 of the topic "default", which always
// exists, so a program that needs only one log can call Append and Read on the client itself. Use [Client.Topic] for
// other topics.
//
// A Client is safe for concurrent use. Requests share one connection to a server. If that server is not the leader,
// appends use a second connection, to the leader. Each [Tail], and each [Partition.Fetch] that waits for records, has
// its own connection. The client replaces a lost connection when it is next needed.
//
// [Client.Close] must be called.
type Client struct {
	Partition
	log Log

	seeds      []string                 // addresses passed to Dial
	addresses  atomic.Pointer[[]string] // the seeds, followed by the discovered addresses of other nodes
	opts       Options
	readLink   *link // for requests that any server can handle
	leaderLink *link // for requests that only the leader can handle

	spares sync.Map // from address to chan *conn: connections that are dialled in the background, for later use

	lifetime context.Context // cancelled by Close
	cancel   context.CancelFunc
	tasks    sync.WaitGroup // goroutines started by spawn

	mu        sync.Mutex
	conns     []*conn // connections that may still be open; nil after Close
	idleLinks []*link // pool of dedicated connections for slow requests, such as long polls
	producers map[*Producer]struct{}
}

// maxIdle is the maximum number of unused dedicated connections that a client keeps for later long polls.
const maxIdle = 4

// Dial connects to a server or a cluster. Addresses have the form "host:port", with brackets around an IPv6 host. One
// address is enough to find a cluster, but with several, Dial also works while a node is down. Dial tries each address
// once, in order. It starts the next attempt after a failure or after 250 ms, and uses the first that succeeds.
//
// ctx limits Dial only, not the client. The error is that of [Options.Validate], or joins one [*OpError] for each
// address.
func Dial(ctx context.Context, addresses []string, opts Options) (*Client, error) {
	if err := opts.Validate(); err != nil {
		return nil, fmt.Errorf("client options: %w", err)
	}
	if len(addresses) == 0 {
		return nil, errors.New("client: no address to connect to")
	}
	c := &Client{
		opts: opts.withDefaults(), conns: []*conn{}, producers: map[*Producer]struct{}{},
	}
	c.Partition = Partition{client: c, topic: "default", number: defaultPartitionNumber}
	c.log.all = Partition{client: c, number: wire.WholeLog}
	addresses = slices.Clone(addresses)
	c.seeds = addresses
	c.addresses.Store(&addresses)
	c.lifetime, c.cancel = context.WithCancel(context.Background())
	c.readLink = c.newLink()
	const tryOnce = true
	if _, err := c.readLink.connect(ctx, tryOnce); err != nil {
		_ = c.Close() // there are no requests yet
		return nil, err
	}
	// The links for reads and for appends share one connection while they need the same server.
	c.leaderLink = c.newLink()
	c.readLink.sibling, c.leaderLink.sibling = c.leaderLink, c.readLink
	return c, nil
}

// Address returns the address of the server from which the client reads or, if the client is not connected, the next
// address that it will try.
func (c *Client) Address() string { return c.readLink.address() }

// LeaderAddress returns the address to which the client sends appends: the leader's, as far as the client knows.
func (c *Client) LeaderAddress() string { return c.leaderLink.address() }

// Close closes all connections, producers and tails. Requests in flight fail with [ErrClosed]. Close returns when all
// goroutines of the client have ended. It must not be called from a callback of [Producer.Send]. It always returns nil,
// and further calls have no effect.
func (c *Client) Close() error {
	c.cancel()
	c.mu.Lock()
	conns := c.conns
	c.conns, c.idleLinks = nil, nil
	producers := slices.Collect(maps.Keys(c.producers))
	c.mu.Unlock()
	for _, cn := range conns {
		cn.Close()
	}
	for _, p := range producers {
		p.abort()
	}
	c.tasks.Wait()
	return nil
}

// spawn runs f in a goroutine, and Close waits for it. It returns false, without running f, if the client is closed.
func (c *Client) spawn(f func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if closed := c.conns == nil; closed {
		return false
	}
	c.tasks.Go(f)
	return true
}

// dial opens a connection within Options.DialTimeout, and registers it to be closed by Client.Close.
func (c *Client) dial(ctx context.Context, address string) (*conn, error) {
	ctx, cancel := context.WithTimeout(ctx, c.opts.DialTimeout)
	defer cancel()
	cn, err := dialConn(ctx, address, c.opts)
	if err != nil {
		return nil, err
	}
	if !c.track(cn) {
		cn.Close()
		return nil, ErrClosed
	}
	return cn, nil
}

// track registers cn to be closed by Client.Close, and forgets connections that have ended. It returns false if the
// client is already closed.
func (c *Client) track(cn *conn) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if closed := c.conns == nil; closed {
		return false
	}
	c.conns = slices.DeleteFunc(c.conns, func(old *conn) bool {
		select {
		case <-old.finished:
			return true
		default:
			return false
		}
	})
	c.conns = append(c.conns, cn)
	return true
}

// borrowLink returns a dedicated link (a reconnecting connection) for a slow request such as a long poll, which would
// delay other requests on the shared connection. It reuses an idle link if there is one.
func (c *Client) borrowLink() *link {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := len(c.idleLinks); n > 0 {
		l := c.idleLinks[n-1]
		c.idleLinks = c.idleLinks[:n-1]
		return l
	}
	return c.newLink()
}

// returnLink returns a dedicated connection to the idle pool, or closes it if the pool is full or the client is closed.
// It also closes a connection whose request has failed with requestErr, because the response may still arrive.
func (c *Client) returnLink(l *link, requestErr error) {
	c.mu.Lock()
	closed := c.conns == nil
	keep := requestErr == nil && !closed && len(c.idleLinks) < maxIdle
	if keep {
		c.idleLinks = append(c.idleLinks, l)
	}
	c.mu.Unlock()
	if !keep {
		l.drop()
	}
}

// doRequest sends r on l and returns the parsed response. It retries until ctx is done, as long as a retry is safe and
// may succeed. An append is safe to retry only if it was definitely not applied. If the server responds that it is not
// the leader, doRequest sends the request to the leader.
func doRequest[T any](ctx context.Context, l *link, r *request, parse func([]byte) (T, error)) (T, error) {
	var none T
	var retries backoff
	var lastErr error // the cause of the last attempt's failure
	redirects := 0
	for {
		cn, err := l.get(ctx)
		if err != nil {
			return none, newOpError(r.errorContext, l.address(), ErrNotApplied, withLastError(err, lastErr))
		}
		v, err := roundTrip(ctx, cn, r, parse)
		if err == nil {
			return v, nil
		}
		r.maybeProcessed = r.maybeProcessed || mayHaveProcessed(err)
		interrupted := ctx.Err()
		if interrupted != nil && errors.Is(err, interrupted) {
			return none, r.interruptedError(cn.address, err, lastErr)
		}
		l = l.linkForRetry(cn, err)
		mayRunTwice := r.atMostOnce && r.maybeProcessed
		if !l.client.worthRetrying(err) || mayRunTwice {
			return none, l.giveUp(cn, r, err)
		}
		retryNow := l.switchServer(cn, err)
		if interrupted == nil {
			interrupted = retries.wait(ctx, l.client, retryNow)
		}
		if namedLeader(err) != "" {
			redirects++
			if redirects%maxRedirects == 0 {
				// Followers may be redirecting to each other, so try the next known address instead.
				l.forgetLeader()
			}
		}
		lastErr = cause(err)
		if interrupted != nil {
			return none, newOpError(r.errorContext, cn.address, ErrNotApplied, withLastError(interrupted, lastErr))
		}
	}
}

// interruptedError returns the error for a request whose context ended during an attempt. attemptErr is the error of
// that attempt, and previousErr that of the attempt before it, or nil.
func (r *request) interruptedError(address string, attemptErr, previousErr error) error {
	unsentAppend := r.op == OpAppend && !errors.Is(attemptErr, ErrMaybeApplied)
	if unsentAppend {
		return newOpError(r.errorContext, address, ErrNotApplied, withLastError(cause(attemptErr), previousErr))
	}
	// The request may have been sent. Do not wrap previousErr, which would suggest that the server has refused it.
	failed := newOpError(r.errorContext, address, ErrMaybeApplied, cause(attemptErr))
	failed.Leader = namedLeader(previousErr)
	return failed
}

// linkForRetry chooses the connection on which to retry a request that failed with err. If the node that the client
// reads from has responded "not the leader", that is the link to the leader. Otherwise it is l itself.
func (l *link) linkForRetry(failedConn *conn, err error) *link {
	if l != l.client.readLink || !refusedWith(err, wire.CodeNotLeader) {
		return l
	}
	// A node that knows no leader gets no new records, so stop reading from it.
	if op, ok := errors.AsType[*OpError](err); ok && op.Leader == "" && !l.client.opts.NoRetry {
		l.switchServer(failedConn, err)
	}
	return l.client.leaderLink
}

// giveUp returns the final error of a request that failed with err and will not be retried. If the server is overloaded
// or is not the leader, giveUp also directs the next request to another server.
func (l *link) giveUp(failedConn *conn, r *request, err error) error {
	if errors.Is(err, ErrElsewhere) {
		l.switchServer(failedConn, err)
	}
	serverResponded := errors.As(err, new(*wire.Error))
	if serverResponded || errors.Is(err, ErrMaybeApplied) {
		return err
	}
	// If Client.Close has prevented the retry, report that in addition to the connection's error.
	if l.client.lifetime.Err() != nil && !errors.Is(err, ErrClosed) {
		return newOpError(r.errorContext, failedConn.address, ErrNotApplied, withLastError(ErrClosed, cause(err)))
	}
	return err
}

// doChange sends an administrative change, such as the creation of a topic, with the retries of doRequest. Its error
// wraps ErrMaybeApplied if any attempt may have been processed.
func doChange[T any](ctx context.Context, l *link, r *request, parse func([]byte) (T, error)) (T, error) {
	v, err := doRequest(ctx, l, r, parse)
	if r.maybeProcessed {
		err = markMaybeApplied(err)
	}
	return v, err
}

// markMaybeApplied returns a copy of an *OpError with the outcome ErrMaybeApplied. It returns other errors, including
// nil, unchanged.
func markMaybeApplied(err error) error {
	if op, ok := err.(*OpError); ok {
		marked := *op
		marked.Outcome = ErrMaybeApplied
		return &marked
	}
	return err
}

// withLastError adds the error of the previous attempt, if any, to err. This lets a message such as "context deadline
// exceeded" also say why the request was being retried.
func withLastError(err, lastErr error) error {
	if lastErr == nil {
		return err
	}
	return fmt.Errorf("%w; last error: %w", err, lastErr)
}

// refusedWith reports whether err wraps an error response from the server with one of the given codes.
func refusedWith(err error, codes ...wire.Code) bool {
	refusal, ok := errors.AsType[*wire.Error](err)
	return ok && slices.Contains(codes, refusal.Code)
}

// cause returns the cause of an *OpError, and other errors as they are.
func cause(err error) error {
	if op, ok := errors.AsType[*OpError](err); ok {
		return op.Err
	}
	return err
}

// mayHaveProcessed reports whether the server may have processed an administrative request that failed with err: either
// there was no error response, or its code leaves the outcome open.
func mayHaveProcessed(err error) bool {
	var refusal *wire.Error
	return !errors.As(err, &refusal) || refusal.Code.MaybeApplied()
}

// worthRetrying reports whether a request that failed with err is safe to send again, and might then succeed. An append
// is safe only if it was definitely not applied. All other requests are assumed to be safe.
func (c *Client) worthRetrying(err error) bool {
	if c.opts.NoRetry || c.lifetime.Err() != nil || errors.Is(err, ErrMaybeApplied) || errors.Is(err, ErrProtocol) {
		return false
	}
	if refusal, ok := errors.AsType[*wire.Error](err); ok {
		switch refusal.Code {
		case wire.CodeNotLeader, wire.CodeInsufficientISR, wire.CodeOverloaded:
			return true
		case wire.CodeQuorumFailed, wire.CodeReplicationTimeout:
			// The leader could not replicate the request, but it may still take effect.
			var op *OpError
			return errors.As(err, &op) && op.Op != OpAppend
		}
		return false
	}
	return true // the connection was lost or replaced
}

// Status is the status of a server and its log.
type Status struct {
	api.Status

	// Received is the time at which the status arrived. Address is the server's address. JSON is its complete response,
	// which may have more fields than Status.
	Received time.Time `json:"-"`
	Address  string    `json:"-"`
	JSON     []byte    `json:"-"`
}

// Status returns the status of the server to which the client is connected, and the cluster's as this node sees it. All
// errors are [*OpError]s.
func (c *Client) Status(ctx context.Context) (Status, error) {
	st, err := doRequest(ctx, c.readLink, statusRequest(), parseStatus)
	st.Address = c.Address()
	st.Received = time.Now()
	return st, err
}

func statusRequest() *request {
	m := wire.CallRequest{Operation: api.GetStatus.Name, Argument: []byte("{}")}
	return newRequest(errorContext{op: opStatus}, m, wire.TypeCallResponse)
}

func parseStatus(payload []byte) (Status, error) {
	m, err := wire.Parse[wire.CallResponse](payload)
	if err != nil {
		return Status{}, err
	}
	st := Status{JSON: bytes.Clone(m.Result)}
	if err := json.Unmarshal(m.Result, &st); err != nil {
		return Status{}, fmt.Errorf("status: %w", err)
	}
	return st, nil
}
