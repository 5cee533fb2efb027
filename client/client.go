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

	seeds     []string                 // addresses passed to Dial
	addresses atomic.Pointer[[]string] // the seeds, followed by the discovered addresses of other nodes
	opts      Options
	main      *link // for requests that any server can handle
	lead      *link // for requests that only the leader can handle

	spares sync.Map // from address to chan *conn: connections that are dialled in the background, for later use

	closed context.Context // cancelled by Close
	cancel context.CancelFunc
	tasks  sync.WaitGroup // goroutines started by spawn

	mu        sync.Mutex
	conns     []*conn // connections that may still be open; nil after Close
	idle      []*link // pool of dedicated connections for slow requests, such as long polls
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
	c.Partition.client, c.Partition.topic = c, "default"
	c.log.all.client, c.log.all.number = c, wire.WholeLog
	addresses = slices.Clone(addresses)
	c.seeds = addresses
	c.addresses.Store(&addresses)
	c.closed, c.cancel = context.WithCancel(context.Background())
	c.main = c.newLink()
	if _, err := c.main.connect(ctx, true); err != nil { // true: try each address only once
		_ = c.Close() // there are no requests yet
		return nil, err
	}
	c.lead = c.newLink()                      // starts with the address of main
	c.main.peer, c.lead.peer = c.lead, c.main // they share one connection if they need the same server
	return c, nil
}

// Address returns the address of the server from which the client reads or, if the client is not connected, the next
// address that it will try.
func (c *Client) Address() string { return c.main.address() }

// LeaderAddress returns the address to which the client sends appends: the leader's, as far as the client knows.
func (c *Client) LeaderAddress() string { return c.lead.address() }

// Close closes all connections, producers and tails. Requests in flight fail with [ErrClosed]. Close returns when all
// goroutines of the client have ended. It must not be called from a callback of [Producer.Send]. It always returns nil,
// and further calls have no effect.
func (c *Client) Close() error {
	c.cancel()
	c.mu.Lock()
	conns := c.conns
	c.conns, c.idle = nil, nil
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
	if c.conns == nil {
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
	if c.conns == nil {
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

// borrow returns a dedicated link (a reconnecting connection) for a slow request such as a long poll, which would delay
// other requests on the shared connection. It reuses an idle link if there is one.
func (c *Client) borrow() *link {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := len(c.idle); n > 0 {
		l := c.idle[n-1]
		c.idle = c.idle[:n-1]
		return l
	}
	return c.newLink()
}

// giveBack returns a dedicated connection to the client's idle pool after use. It closes the connection instead if a
// response may still arrive on it (responseDue), if the pool is full, or if the client is closed.
func (c *Client) giveBack(l *link, responseDue bool) {
	c.mu.Lock()
	keep := !responseDue && c.conns != nil && len(c.idle) < maxIdle
	if keep {
		c.idle = append(c.idle, l)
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
	var p backoff
	var lastErr error // the cause of the last attempt's failure
	redirects := 0
	for {
		cn, err := l.get(ctx)
		if err != nil {
			return none, newOpError(r.subject, l.address(), ErrNotApplied, withLastError(err, lastErr))
		}
		v, err := roundTrip(ctx, cn, r, parse)
		if err == nil {
			return v, nil
		}
		r.maybeProcessed = r.maybeProcessed || mayHaveChanged(err)
		stop := ctx.Err()
		if stop != nil && errors.Is(err, stop) { // the server is not at fault
			if r.op == OpAppend && !errors.Is(err, ErrMaybeApplied) {
				return none, newOpError(r.subject, cn.address, ErrNotApplied, withLastError(cause(err), lastErr))
			}
			// This attempt may have been sent, so the earlier failure says nothing about its outcome.
			failed := newOpError(r.subject, cn.address, ErrMaybeApplied, cause(err))
			failed.Leader = namedLeader(lastErr)
			return none, failed
		}
		// The server that the client reads from cannot handle this request, so continue on the link to the leader.
		if l == l.client.main && refusedWith(err, wire.CodeNotLeader) {
			if op := (*OpError)(nil); errors.As(err, &op) && op.Leader == "" && !l.client.opts.NoRetry {
				l.switchServer(cn, err) // a node without a leader gets no new records
			}
			l = l.client.lead
		}
		if !l.client.worthRetrying(err) || r.atMostOnce && r.maybeProcessed {
			if errors.Is(err, ErrElsewhere) {
				l.switchServer(cn, err) // so that the next request goes to the leader
			}
			// If Client.Close has prevented the retry, report ErrClosed rather than only the connection's error.
			responded := errors.As(err, new(*wire.Error))
			clientClosed := l.client.closed.Err() != nil
			if clientClosed && !responded && !errors.Is(err, ErrClosed) && !errors.Is(err, ErrMaybeApplied) {
				err = newOpError(r.subject, cn.address, ErrNotApplied, withLastError(ErrClosed, cause(err)))
			}
			return none, err
		}
		retryNow := l.switchServer(cn, err)
		if stop == nil {
			stop = p.wait(ctx, l.client, retryNow)
		}
		if namedLeader(err) != "" {
			redirects++
			if redirects%maxRedirects == 0 {
				// Followers may be redirecting to each other, so try the next known address instead.
				l.forgetLeader()
			}
		}
		lastErr = cause(err)
		if stop != nil {
			return none, newOpError(r.subject, cn.address, ErrNotApplied, withLastError(stop, lastErr))
		}
	}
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
	if op := (*OpError)(nil); errors.As(err, &op) {
		return op.Err
	}
	return err
}

// mayHaveChanged reports whether the server may have processed an administrative request that failed with err: either
// there was no error response, or its code leaves the outcome open.
func mayHaveChanged(err error) bool {
	var refusal *wire.Error
	return !errors.As(err, &refusal) || refusal.Code.MaybeApplied()
}

// worthRetrying reports whether a request that failed with err is safe to send again, and might then succeed. An append
// is safe only if it was definitely not applied. All other requests are assumed to be safe.
func (c *Client) worthRetrying(err error) bool {
	if c.opts.NoRetry || c.closed.Err() != nil || errors.Is(err, ErrMaybeApplied) || errors.Is(err, ErrProtocol) {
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
	st, err := doRequest(ctx, c.main, statusRequest(), parseStatus)
	st.Address, st.Received = c.Address(), time.Now()
	return st, err
}

func statusRequest() *request {
	m := wire.CallRequest{Operation: api.GetStatus.Name, Argument: []byte("{}")}
	return newRequest(subject{op: OpStatus}, m, wire.TypeCallResponse)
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
