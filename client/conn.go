package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// conn is a connection to one server, with pipelined requests. It is safe for concurrent use. When the connection is
// lost, all requests in flight and all later ones fail.
type conn struct {
	address string
	conn    net.Conn
	opts    Options

	// submitLock is held while a request is being submitted, including any wait for the in-flight limits, so that
	// small requests cannot starve a large one.
	submitLock    chan struct{}
	capacityFreed chan struct{} // capacity 1: a request has completed, so another may fit
	wakeSender    chan struct{} // capacity 1: there are frames to send
	down          chan struct{} // closed when err is set
	finished      chan struct{} // closed when the sender has ended and all calls have completed

	closing sync.Once

	mu            sync.Mutex
	err           error  // why the connection was lost; set once
	retired       bool   // accepts no more requests; ends after the last response
	outstanding   []call // in the order of the requests and responses
	inFlightBytes int    // bytes of all requests in the queue
	sendBuffer    []byte // frames that the sender has not taken yet
	queuedBytes   uint64 // bytes ever added to sendBuffer
	offeredBytes  uint64 // bytes ever passed to Write
	sentBytes     uint64 // bytes that Write has accepted

	silence silenceDetector // notices a leader that has stopped responding

	readDeadline  time.Time // zero: none
	drainExtended bool      // the time for reading a lost connection's last responses has been extended once

	// cluster is the server's view of its cluster shortly after connecting; nil if it is not known.
	cluster atomic.Pointer[api.ClusterStatus]
}

// errRetired is the cause if a request was submitted to a connection that the client has replaced.
var errRetired = errors.New("the client has connected to another server")

// hello is the handshake that begins a connection. Once a server has received it, the server includes the leader's
// address in its error responses.
var hello = wire.HelloRequest{Version: wire.ProtocolVersion, Client: "zue-go/" + wire.Version}

// dialConn connects to the server at address. ctx limits dialConn only, not the connection.
func dialConn(ctx context.Context, address string, opts Options) (*conn, error) {
	nc, err := opts.connect(ctx, address)
	if err != nil {
		return nil, err
	}
	c := newConn(nc, address, opts)
	r := newRequest(errorContext{op: OpDial}, hello, wire.TypeHelloResponse)
	if _, err := roundTrip(ctx, c, r, parseHello); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// parseHello decodes the server's hello, and refuses an older protocol, whose results the client would misread.
func parseHello(payload []byte) (wire.HelloResponse, error) {
	m, err := wire.Parse[wire.HelloResponse](payload)
	if err == nil && m.Version < wire.MinProtocolVersion {
		err = fmt.Errorf("the server speaks version %d, but this client needs version %d: upgrade the server",
			m.Version, wire.MinProtocolVersion)
	}
	return m, err
}

// newConn starts the goroutines of a connection.
func newConn(nc net.Conn, address string, opts Options) *conn {
	c := &conn{
		address:       address,
		conn:          nc,
		opts:          opts.withDefaults(),
		submitLock:    make(chan struct{}, 1),
		capacityFreed: make(chan struct{}, 1),
		wakeSender:    make(chan struct{}, 1),
		down:          make(chan struct{}),
		finished:      make(chan struct{}),
	}
	senderDone := make(chan struct{})
	go c.sendAll(senderDone)
	go c.receiveAll(senderDone)
	return c
}

// Err returns why the connection was lost, and nil while it is up.
func (c *conn) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err
}

// usable returns whether the connection accepts requests.
func (c *conn) usable() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err == nil && !c.retired
}

// Close closes the connection. Requests in flight fail with ErrClosed. Close waits for the sender and receiver
// goroutines to end, so it must not be called from a response callback, which runs in the receiver.
func (c *conn) Close() {
	c.abort(ErrClosed)
	<-c.finished
}

// retire begins a graceful shutdown: the connection rejects new requests, and closes after the last outstanding
// response. retire does not block.
func (c *conn) retire() {
	c.mu.Lock()
	c.retired = true
	idle := len(c.outstanding) == 0
	c.mu.Unlock()
	if idle {
		c.abort(errRetired)
	}
}

// start queues a request without waiting for the response, which is passed to w. It blocks while the connection is at
// its in-flight limits, and ctx applies only to that wait. If start returns an error, an *OpError, the request was not
// queued and w is not called.
//
// The server processes requests in the order in which they were queued. w runs in the receiver goroutine, so it must be
// quick, must not wait for another request or for Close, and must not call application code.
func (c *conn) start(ctx context.Context, r *request, w waiter) error {
	if err := c.submit(ctx, r, w); err != nil {
		return newOpError(r.errorContext, c.address, ErrNotApplied, err)
	}
	return nil
}

// result is a parsed response, or an *OpError.
type result[T any] struct {
	value T
	err   error
}

// send queues a request on c, and returns a channel that will receive the parsed response or an error.
func send[T any](ctx context.Context, c *conn, r *request, parse func([]byte) (T, error)) (<-chan result[T], error) {
	response := make(chan result[T], 1)
	w := &parsingWaiter[T]{parse, func(value T, err error) { response <- result[T]{value, err} }}
	return response, c.start(ctx, r, w)
}

// roundTrip sends a request and waits for its response. If the context ends first, the server may still process the
// request.
func roundTrip[T any](ctx context.Context, c *conn, r *request, parse func([]byte) (T, error)) (T, error) {
	var none T
	response, err := send(ctx, c, r, parse)
	if err != nil {
		return none, err
	}
	select {
	case a := <-response:
		return a.value, a.err
	case <-ctx.Done():
	}
	select {
	case a := <-response: // if the response has arrived too, prefer it to the context's error
		return a.value, a.err
	default:
		return none, newOpError(r.errorContext, c.address, ErrMaybeApplied, ctx.Err())
	}
}

// submit encodes and queues a request, after waiting until it fits within Options.MaxInFlight and MaxInFlightBytes. If
// it returns an error, nothing was queued.
func (c *conn) submit(ctx context.Context, r *request, w waiter) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	select {
	case c.submitLock <- struct{}{}:
		defer func() { <-c.submitLock }()
	case <-c.down:
		return c.Err()
	case <-ctx.Done():
		return ctx.Err()
	}
	if err := c.renewToken(ctx); err != nil {
		return err
	}
	return c.enqueue(ctx, r, w)
}

// enqueue is like submit, for a caller that holds c.submitLock.
func (c *conn) enqueue(ctx context.Context, r *request, w waiter) error {
	for !c.hasCapacity(r.size) {
		select {
		case <-c.capacityFreed:
		case <-c.down:
			return c.Err()
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil {
		return c.err
	}
	if c.retired {
		return errRetired
	}
	before := len(c.sendBuffer)
	out, err := r.encode(c.sendBuffer)
	if err != nil {
		return err
	}
	c.sendBuffer = out
	q := call{errorContext: r.errorContext, responseType: r.responseType, size: len(out) - before, waiter: w}
	c.queuedBytes += uint64(q.size)
	q.streamEnd = c.queuedBytes
	c.outstanding = append(c.outstanding, q)
	c.inFlightBytes += q.size
	if len(c.outstanding) == 1 {
		c.resetStallTimeout() // the connection was idle until now
	}
	c.watchForSilence()
	signal(c.wakeSender)
	return nil
}

// hasCapacity reports whether a request of size bytes fits within the connection's in-flight limits. On an idle
// connection, any request fits. Once true, the result stays true while c.submitLock is held.
func (c *conn) hasCapacity(size int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.outstanding) == 0 {
		return true
	}
	return len(c.outstanding) < c.opts.MaxInFlight && size <= c.opts.MaxInFlightBytes-c.inFlightBytes
}

// signal sends to a channel of capacity 1, unless it is full.
func signal(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
