package transport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/wire"
)

// Priority is the priority of a frame.
type Priority = wire.Priority

// The priorities.
const (
	// Urgent is for small frames that must not wait, such as votes and heartbeats.
	Urgent = wire.PriorityUrgent
	// Bulk is for entries.
	Bulk = wire.PriorityBulk
)

// DefaultMaxQueueBytes is the default of [Options.MaxQueueBytes].
const DefaultMaxQueueBytes = 64 << 20

const (
	// dialTimeout limits one attempt to connect.
	dialTimeout = 2 * time.Second
	// minBackoff is the pause after the first failure to connect. It doubles with each further failure, up to
	// maxBackoff, and half of each pause is random.
	minBackoff, maxBackoff = 20 * time.Millisecond, time.Second
	// handshakeTimeout limits a handshake, from the dialer's hello on.
	handshakeTimeout = 5 * time.Second
	// stallTimeout is how long a peer may accept no data, or send no keep-alive, before the connection is closed.
	stallTimeout = 10 * time.Second
	// keepAliveInterval is the time between two keep-alives of an acceptor.
	keepAliveInterval = 2 * time.Second
	// reportPause is the minimum time between two calls of Unreachable for the same peer.
	reportPause = 100 * time.Millisecond
	// urgentShare is the divisor of MaxQueueBytes that gives the limit for urgent frames.
	urgentShare = 16
	// frameCost is added to the size of each queued frame: about the memory of its bookkeeping.
	frameCost = 128
	// maxHandshakeFrame limits the length field of frames during a handshake. The longest are errors.
	maxHandshakeFrame = 4 << 10
)

// ErrClosed is returned by [Transport.Serve] after [Transport.Close].
var ErrClosed = errors.New("transport is closed")

// Options configure a [Transport].
type Options struct {
	// Self is this node's number, not 0.
	Self uint16
	// Cluster is what the node knows about its cluster at first. [Transport.SetCluster] changes it.
	Cluster Cluster
	// Secrets returns the cluster's secrets, for each handshake. The node proves that it has the first one, and accepts
	// nodes that have any of them. Each should be random and have at least 16 bytes. Without a secret, any host can
	// connect. The package documentation says what secrets do not protect. Default: none.
	Secrets func() []string
	// Admit is called for an accepted connection once the other node has proved that it knows the secret. If it returns
	// an error, the node is refused with the error's text. Default: no call.
	Admit func(net.Conn) error
	// FillHello is called before this node sends its hello to address. It sets ListIndex and KnownSince, with which the
	// other node can detect that its own disk was lost or rolled back. Default: both are 0.
	FillHello func(hello *wire.PeerHello, address string)
	// CheckHello is called with the hello of a node that has proved the secret, or of any node if this one has no
	// secret. This includes nodes of other clusters, and nodes that have known this address under another node id. If
	// it returns an error, the node is refused with the error's text. Default: no call.
	CheckHello func(wire.PeerHello) error
	// Replaced is called when the node from has refused this one with a [Notice], and has proved the secret if there is
	// one. Default: no call.
	Replaced func(from uint16, n Notice)

	// Receive is called with each frame from another node, in order, and never concurrently for the same node and
	// priority. [wire.Type.IsPeer] is true for the frame's type. The payload is valid until Receive returns. While
	// Receive blocks, no more frames are read from that connection, and after 10 s the sender reconnects. If Receive
	// returns an error, the connection is closed. Close waits for Receive, so Receive must return once Close has been
	// called.
	Receive func(from uint16, f wire.Frame) error
	// Unreachable is called after a connection to a node was lost or could not be made, or frames for the node were
	// dropped. It is called at most every 100 ms for each node, from one goroutine per node. It must return once Close
	// has been called. Default: no call.
	Unreachable func(to uint16)
	// Logger gets a line when a connection has lasted for 1 s, when connecting fails for a new reason, and when
	// another node is refused. Default: no log.
	Logger *slog.Logger

	// MaxQueueBytes limits the size of the bulk frames that are queued for one node, plus 128 bytes for each frame. The
	// limit for urgent frames is a sixteenth of it. An empty queue accepts a frame of any size. Default:
	// [DefaultMaxQueueBytes].
	MaxQueueBytes int
	// Dial connects to an address. Its context expires after 2 s. Default: TCP.
	Dial func(ctx context.Context, address string) (net.Conn, error)
}

// Validate returns an error that names every invalid field of o.
func (o *Options) Validate() error {
	var errs []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	check(o.Self != 0, "Self is 0: must be this node's number")
	errs = append(errs, o.Cluster.validate(o.Self))
	check(o.Receive != nil, "Receive is required")
	check(o.MaxQueueBytes >= 0, "MaxQueueBytes is %d: must be positive, or 0 for %d",
		o.MaxQueueBytes, DefaultMaxQueueBytes)
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("transport options: %w", err)
	}
	return nil
}

func (o *Options) setDefaults() {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	if o.Dial == nil {
		o.Dial = dialTCP
	}
	o.MaxQueueBytes = cmp.Or(o.MaxQueueBytes, DefaultMaxQueueBytes)
}

// Transport connects a node to all other nodes of its cluster. Its methods may be called concurrently.
type Transport struct {
	opts   Options
	ctx    context.Context // cancelled by Close
	cancel context.CancelFunc
	tasks  sync.WaitGroup // all goroutines, and the calls of Serve

	mu       sync.Mutex
	closed   bool
	cluster  Cluster
	peers    map[uint16]*peer
	conns    map[net.Conn]struct{} // all open connections, for Close
	accepted uint64                // number of connections that Serve was given
	refusals refusals              // the last warning about each node's refused handshake, to limit repeats
}

// incoming is the state of the connection on which a peer sends this node its frames of one priority.
type incoming struct {
	// Guarded by Transport.mu.
	conn        net.Conn      // nil: not connected
	address     string        // the address in its hello
	cluster     uint64        // the cluster in its hello
	acceptOrder uint64        // the connection's number, in the order of the calls of Serve
	replaced    chan struct{} // closed when a newer connection replaces this one

	receiving chan struct{} // holds a token while a connection is being received from
}

// New returns a transport that starts to dial all other nodes. Invalid options are the only error.
func New(o Options) (*Transport, error) {
	if err := o.Validate(); err != nil {
		return nil, err
	}
	o.setDefaults()
	t := &Transport{opts: o, peers: map[uint16]*peer{}, conns: map[net.Conn]struct{}{}, refusals: refusals{}}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	return t, t.SetCluster(o.Cluster)
}

// Send queues a frame for a node and never blocks. Frames of the same priority are sent in the order of the calls. Send
// returns false if the frame was dropped: the queue is full, the node is unknown, the frame is invalid (see
// [wire.SealPeerFrame]), or the transport is closed. Even if it returns true, the frame may not arrive.
//
// The parts of frame are sent as one frame. Their bytes must not change until the frame has been written or dropped;
// then done is called once, possibly before Send returns, unless it is nil. Send does not call done if it returns
// false. done must return quickly and must not call the transport.
func (t *Transport) Send(to uint16, priority Priority, frame net.Buffers, done func()) bool {
	t.mu.Lock()
	p := t.peers[to]
	t.mu.Unlock()
	if p == nil || priority >= wire.Priorities {
		return false
	}
	return p.out[priority].send(frame, done)
}

// callUnreachable calls Options.Unreachable whenever a link to p reports a failure, but at most once per reportPause.
// It runs until the peer is removed.
func (t *Transport) callUnreachable(p *peer) {
	pause := time.NewTimer(0)
	defer pause.Stop()
	for {
		select {
		case <-pause.C:
		case <-p.ctx.Done():
			return
		}
		select {
		case <-p.unreachable:
			t.opts.Unreachable(p.id)
		case <-p.ctx.Done():
			return
		}
		pause.Reset(reportPause)
	}
}

// Link is the status of the connections with another node, in both directions.
type Link struct {
	Node uint16
	// Address is the one to which this node is connected, or else the first that it tries; empty if it knows none.
	Address string
	Urgent  ConnStatus // for small frames that must not wait, such as votes and heartbeats
	Bulk    ConnStatus // for log entries
}

// ConnStatus is the status of the connections of one priority.
type ConnStatus struct {
	// Connected is true while this node has a connection to the other node, Accepted while the other node has a
	// connection to this node.
	Connected, Accepted bool
	// LastError is why the last attempt to connect or the last connection failed. It stays set after a successful
	// attempt; empty if nothing has failed.
	LastError string
	// Refused is the last refused handshake since the last connection, or zero.
	Refused RefusedHandshake
	// QueuedBytes is the size of the frames that wait to be written.
	QueuedBytes int
	// Dropped counts the frames that were dropped.
	Dropped uint64
}

// RefusedHandshake says when and why one of two nodes has refused the other, after this node had dialed.
type RefusedHandshake struct {
	At     time.Time
	Reason string
}

// Links returns the status of the links to all other nodes, ordered by node.
func (t *Transport) Links() []Link {
	t.mu.Lock()
	peers := maps.Clone(t.peers)
	t.mu.Unlock()
	links := make([]Link, 0, len(peers))
	for _, id := range slices.Sorted(maps.Keys(peers)) {
		p := peers[id]
		l := Link{Node: id, Address: t.addresses(p)[0], Urgent: t.status(p, Urgent), Bulk: t.status(p, Bulk)}
		if l.Urgent.Connected {
			l.Address = p.out[Urgent].lastAddress()
		}
		links = append(links, l)
	}
	return links
}

// status describes the outgoing and the incoming connection of one priority with a peer.
func (t *Transport) status(p *peer, priority Priority) ConnStatus {
	s := p.out[priority].status()
	t.mu.Lock()
	s.Accepted = p.in[priority].conn != nil
	t.mu.Unlock()
	return s
}

// Close closes all connections and drops all queued frames. It waits until all goroutines have ended and all calls of
// Serve, Receive and Unreachable have returned, so none of these may call Close.
func (t *Transport) Close() {
	t.cancel() // first, so that the errors that follow are not logged
	t.mu.Lock()
	t.closed = true
	t.mu.Unlock()
	t.Disconnect()
	t.tasks.Wait()
}

// Disconnect closes all connections, so that all nodes must pass a new handshake.
func (t *Transport) Disconnect() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for conn := range t.conns {
		_ = conn.Close()
	}
}

// track registers a connection, so that Close closes it. If the transport is closed already, track closes the
// connection and returns false.
func (t *Transport) track(conn net.Conn) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		_ = conn.Close()
		return false
	}
	t.conns[conn] = struct{}{}
	return true
}

// release closes a connection and removes it from the registry.
func (t *Transport) release(conn net.Conn) {
	_ = conn.Close()
	t.mu.Lock()
	delete(t.conns, conn)
	t.mu.Unlock()
}
