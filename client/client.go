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

// Client is a client of a server or a cluster. It is also the [Partition] 0 of the topic "default", which always
// exists. So a program that needs only one log appends and reads with the client itself. [Client.Topic] returns other
// topics.
//
// A Client is safe for concurrent use. All requests share one connection to a server. If that server does not lead,
// appends use a second connection, to the leader. Each [Tail], and each [Partition.Fetch] that waits, has its own
// connection. The client reconnects when it needs a connection that was lost.
//
// [Client.Close] must be called.
type Client struct {
	Partition
	log Log

	given     []string                 // addresses passed to Dial
	addresses atomic.Pointer[[]string] // the given ones, and the addresses of the cluster's other nodes
	opts      Options
	main      *link // for requests that any server answers
	lead      *link // for requests that only the leader answers

	spares sync.Map // has a chan *conn for each address for which dialSpare is running

	closed context.Context // ends with Close
	cancel context.CancelFunc
	tasks  sync.WaitGroup // goroutines started by spawn

	mu        sync.Mutex
	conns     []*conn // connections that may still be open; nil after Close
	idle      []*link // connections for fetches that wait
	producers map[*Producer]struct{}
}

// maxIdle is the maximum number of links in Client.idle.
const maxIdle = 4

// Dial connects to a server. addresses are "host:port", with brackets around an IPv6 host. One address of a cluster
// suffices; with several, Dial also works while a node is down. It tries each address once, in this order, and starts
// with the next one after a failure or after 250 ms. The first connection wins.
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
	c.given = addresses
	c.addresses.Store(&addresses)
	c.closed, c.cancel = context.WithCancel(context.Background())
	c.main = c.newLink()
	if _, err := c.main.connect(ctx, true); err != nil {
		_ = c.Close() // there are no requests yet
		return nil, err
	}
	c.lead = c.newLink() // starts with the address of main
	c.main.peer, c.lead.peer = c.lead, c.main
	return c, nil
}

// Address returns the address of the server that answers reads, or the next one to be tried if the client is not
// connected.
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

// dial makes a new connection within Options.DialTimeout. Close closes it.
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

// track lets Close close the connection. It returns false if the client is closed.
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

// borrow returns a link for a request that may wait, and would delay other requests on a shared connection.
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

// giveBack returns a borrowed link. If a response is still due, its connection is closed.
func (c *Client) giveBack(l *link, due bool) {
	c.mu.Lock()
	keep := !due && c.conns != nil && len(c.idle) < maxIdle
	if keep {
		c.idle = append(c.idle, l)
	}
	c.mu.Unlock()
	if !keep {
		l.drop()
	}
}

// do sends a request, and retries it until the context ends, as long as it was surely not applied and another attempt
// may succeed. If a server other than the leader refuses a request, do sends it to the leader.
func do[T any](ctx context.Context, l *link, r *request, parse func([]byte) (T, error)) (T, error) {
	var none T
	var p backoff
	var before error // the cause of the last attempt's failure
	redirects := 0
	for {
		cn, err := l.get(ctx)
		if err != nil {
			return none, newOpError(r.subject, l.address(), ErrNotApplied, after(err, before))
		}
		v, err := roundTrip(ctx, cn, r, parse)
		if err == nil {
			return v, nil
		}
		r.repeated = r.repeated || mayHaveChanged(err)
		stop := ctx.Err()
		if stop != nil && errors.Is(err, stop) { // the server is not at fault
			if r.op == OpAppend && !errors.Is(err, ErrMaybeApplied) {
				return none, newOpError(r.subject, cn.address, ErrNotApplied, after(cause(err), before))
			}
			// This attempt may have been sent, so the earlier failure says nothing about its outcome.
			failed := newOpError(r.subject, cn.address, ErrMaybeApplied, cause(err))
			failed.Leader = namedLeader(before)
			return none, failed
		}
		if l == l.client.main && refusedWith(err, wire.CodeNotLeader) {
			if op := (*OpError)(nil); errors.As(err, &op) && op.Leader == "" && !l.client.opts.NoRetry {
				l.leave(cn, err) // a node without a leader gets no new records
			}
			l = l.client.lead
		}
		if !l.client.worthRetrying(err) || r.once && r.repeated {
			if errors.Is(err, ErrElsewhere) {
				l.leave(cn, err) // so that the next request goes to the leader
			}
			answered := errors.As(err, new(*wire.Error))
			if l.client.closed.Err() != nil && !answered && !errors.Is(err, ErrClosed) && !errors.Is(err, ErrMaybeApplied) {
				err = newOpError(r.subject, cn.address, ErrNotApplied, after(ErrClosed, cause(err)))
			}
			return none, err
		}
		soon := l.leave(cn, err)
		if stop == nil {
			stop = p.wait(ctx, l.client, soon)
		}
		if namedLeader(err) != "" {
			redirects++
			if redirects%maxRedirects == 0 {
				l.forgetLeader()
			}
		}
		before = cause(err)
		if stop != nil {
			return none, newOpError(r.subject, cn.address, ErrNotApplied, after(stop, before))
		}
	}
}

// doChange is like do, for a request that changes something and is not an append. Its error has ErrMaybeApplied if any attempt may
// have been processed.
func doChange[T any](ctx context.Context, l *link, r *request, parse func([]byte) (T, error)) (T, error) {
	v, err := do(ctx, l, r, parse)
	if r.repeated {
		err = uncertain(err)
	}
	return v, err
}

// uncertain adds ErrMaybeApplied to the error of a request, which may be nil.
func uncertain(err error) error {
	if op, ok := err.(*OpError); ok {
		marked := *op
		marked.Outcome = ErrMaybeApplied
		return &marked
	}
	return err
}

// after adds the error of the previous attempt to err, if there was one. So the message also says why the request was
// being retried.
func after(err, before error) error {
	if before == nil {
		return err
	}
	return fmt.Errorf("%w; last error: %w", err, before)
}

// refusedWith returns whether err is a refusal by the server with one of these codes.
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

// mayHaveChanged returns whether a request that is not an append may have been processed, although it has failed.
func mayHaveChanged(err error) bool {
	var refusal *wire.Error
	return !errors.As(err, &refusal) || refusal.Code.MaybeApplied()
}

// worthRetrying returns whether a failed request may be sent again, and may then succeed. Requests other than appends
// may always be sent again.
func (c *Client) worthRetrying(err error) bool {
	if c.opts.NoRetry || c.closed.Err() != nil || errors.Is(err, ErrMaybeApplied) || errors.Is(err, ErrProtocol) {
		return false
	}
	if refusal, ok := errors.AsType[*wire.Error](err); ok {
		switch refusal.Code {
		case wire.CodeNotLeader, wire.CodeInsufficientISR, wire.CodeOverloaded:
			return true
		case wire.CodeQuorumFailed, wire.CodeReplicationTimeout:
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

	// Received is the time at which the status arrived. Address is the server's address. JSON is its complete response, which
	// may have more fields than Status.
	Received time.Time `json:"-"`
	Address  string    `json:"-"`
	JSON     []byte    `json:"-"`
}

// Status returns the status of the server to which the client is connected, and the cluster's as this node sees it. All
// errors are [*OpError]s.
func (c *Client) Status(ctx context.Context) (Status, error) {
	st, err := do(ctx, c.main, statusRequest(), parseStatus)
	st.Address, st.Received = c.Address(), time.Now()
	return st, err
}

func statusRequest() *request {
	return newRequest(subject{op: OpStatus}, wire.CallRequest{Operation: api.GetStatus.Name, Argument: []byte("{}")}, wire.TypeCallResponse)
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
