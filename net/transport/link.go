package transport

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/zue-log/zue/net/wire"
)

const (
	// maxBatchBytes and maxBatchParts limit one write. Larger writes save nothing and delay the next deadline.
	maxBatchBytes = 512 << 10
	maxBatchParts = 1024 // IOV_MAX
	// maxDirect is the size of the largest frame that the caller of Send writes itself. Copying a larger frame costs
	// more than waking the link's goroutine.
	maxDirect = 4 << 10
)

// link sends the frames of one priority to a peer. Its goroutine dials and writes, except for small frames that the
// caller of Send writes itself: see writeDirect.
type link struct {
	transport    *Transport
	peer         *peer
	priority     Priority
	maxQueueCost int           // limit of queue.cost
	wake         chan struct{} // holds a token while the queue may have new frames

	mu            sync.Mutex
	queue         queue
	conn          net.Conn                        // nil: not connected
	tryWrite      func(b []byte) (n int, _ error) // writes without blocking; nil: not supported
	writing       bool                            // a goroutine is writing to conn
	partlyWritten queued                          // what writeDirect has left of a frame; size 0: none
	closed        bool
	address       string // of the last connection
	lastError     string
	refused       RefusedHandshake
	dropped       uint64

	// Used only by the link's goroutine.
	lastLogged string      // the last logged state: stateUp, or why the link is down
	parts      [][]byte    // of the frames that are being written
	callbacks  []func()    // their done functions
	unwritten  net.Buffers // the rest of parts
}

// stateUp is the value of lastLogged while the link is up.
const stateUp = "up"

// newLink returns the sending side of a connection to p. Urgent frames, such as heartbeats, get a smaller queue.
func newLink(t *Transport, p *peer, priority Priority) *link {
	limit := t.opts.MaxQueueBytes
	if priority == Urgent {
		limit = max(limit/urgentShare, 1)
	}
	return &link{transport: t, peer: p, priority: priority, maxQueueCost: limit, wake: make(chan struct{}, 1)}
}

// send queues a frame for the peer, and returns false if it drops the frame instead. done, if not nil, is called when
// the memory of an accepted frame is no longer needed.
func (l *link) send(frame net.Buffers, done func()) bool {
	size, err := frameSize(frame)
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil || l.closed {
		l.dropped++
		if err != nil && l.lastError != err.Error() {
			l.lastError = err.Error()
			l.transport.opts.Logger.Error("dropped an invalid frame",
				"node", l.peer.id, "priority", l.priority, "err", err)
		}
		return false
	}
	// Write a small frame at once if nothing is queued. Exclude frames with a done callback: they may point into a
	// memory-mapped file, and copying from an unreadable file would crash the process.
	idle := !l.writing && l.partlyWritten.size == 0 && l.queue.len() == 0
	if l.tryWrite != nil && done == nil && idle && size <= maxDirect {
		l.writeDirect(frame)
		return true
	}
	if !l.makeSpace(size) {
		return false
	}
	l.queue.push(queued{frame, size, done})
	if l.queue.len() == 1 {
		signal(l.wake)
	}
	return true
}

// makeSpace reports whether a frame of size bytes may join the send queue. If the queue is full, an urgent frame such
// as a heartbeat evicts the oldest ones, because Raft needs only the newest. A frame with log entries is dropped
// instead, because a follower cannot use entries after a gap. The caller holds l.mu.
func (l *link) makeSpace(size int) bool {
	droppedBefore := l.dropped
	for l.queue.len() > 0 && l.queue.cost()+size+frameCost > l.maxQueueCost {
		l.dropped++
		if l.priority == Bulk {
			signal(l.peer.unreachable)
			return false
		}
		l.queue.front().callDone()
		l.queue.pop()
	}
	if l.dropped > droppedBefore {
		signal(l.peer.unreachable)
	}
	return true
}

// writeDirect writes as much of a frame as possible without blocking, and leaves the rest to the link's goroutine. The
// caller holds l.mu, which writeDirect releases while it writes.
func (l *link) writeDirect(frame net.Buffers) {
	conn, tryWrite := l.conn, l.tryWrite
	l.writing = true
	l.mu.Unlock()
	b := frame[0]
	if len(frame) > 1 {
		b = slices.Concat(frame...)
	}
	n, err := tryWrite(b)
	if err != nil {
		_ = conn.Close() // then the link's goroutine reconnects
	}
	l.mu.Lock()
	l.writing = false
	switch {
	case n == len(b):
	case err != nil || l.conn != conn:
		l.dropped++
	default:
		l.partlyWritten = queued{frame: net.Buffers{b[n:]}, size: len(b) - n}
	}
	if l.partlyWritten.size > 0 || l.queue.len() > 0 {
		signal(l.wake)
	}
}

// signal sends to a channel of capacity 1, unless it is full.
func signal(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}

// run connects to the peer, and reconnects with exponential backoff, until the peer is removed or the transport is
// closed.
func (l *link) run() {
	wait := minBackoff
	for l.peer.ctx.Err() == nil {
		up, err := l.connect()
		if l.peer.ctx.Err() != nil {
			return
		}
		l.disconnected(err)
		// Without this condition, a peer that accepts and closes connections at once would be dialed without pauses.
		if up >= maxBackoff {
			wait = minBackoff
		}
		pause := time.NewTimer(wait/2 + rand.N(wait/2+1))
		select {
		case <-pause.C:
		case <-l.peer.ctx.Done():
			pause.Stop()
		}
		wait = min(2*wait, maxBackoff)
	}
}

// connect makes a connection and writes frames to it until it ends. It returns how long the connection lasted, and why
// it ended.
func (l *link) connect() (up time.Duration, err error) {
	conn, dec, err := l.dialAny()
	if err != nil {
		return 0, err
	}
	defer l.transport.release(conn)
	if !slices.Contains(l.transport.addresses(l.peer), l.lastAddress()) {
		return 0, fmt.Errorf("node %d has another address now", l.peer.id)
	}
	since := time.Now()

	var readErr error
	ended := make(chan struct{})
	l.transport.tasks.Go(func() {
		defer close(ended)
		readErr = awaitEnd(conn, dec, l.peer.id)
		_ = conn.Close() // so that a blocked write returns
	})
	writeErr := l.writeFrames(conn, ended)
	_ = conn.Close()
	<-ended
	up = time.Since(since)
	// Return the more informative of the two errors.
	readerEndedFirst := writeErr == nil || isClosed(writeErr)
	if readerEndedFirst || errors.As(readErr, new(*refusal)) {
		return up, readErr
	}
	return up, writeErr
}

// dialAny connects to the first address of the peer that works.
func (l *link) dialAny() (net.Conn, *wire.Decoder, error) {
	addresses := l.transport.addresses(l.peer)
	var errs []string
	for _, address := range addresses {
		conn, dec, err := l.dial(address)
		if err == nil || len(addresses) == 1 || l.peer.ctx.Err() != nil {
			return conn, dec, err
		}
		errs = append(errs, address+": "+describeDisconnect(err, l.peer.id))
	}
	slices.Sort(errs) // so that the same causes give the same text
	return nil, nil, errors.New(strings.Join(errs, "; "))
}

// dial connects to the peer at address, runs the handshake, and makes the result the link's current connection.
func (l *link) dial(address string) (net.Conn, *wire.Decoder, error) {
	if address == "" {
		return nil, nil, fmt.Errorf("the address of node %d is unknown: set --listen or --advertise there", l.peer.id)
	}
	ctx, cancel := context.WithTimeout(l.peer.ctx, dialTimeout)
	conn, err := l.transport.opts.Dial(ctx, address)
	cancel()
	if err != nil {
		return nil, nil, err
	}
	if !l.transport.track(conn) {
		return nil, nil, ErrClosed
	}
	detectDeadPeer(conn)
	dec, err := l.transport.dialHandshake(conn, address, l.peer.id, l.priority)
	if err != nil {
		l.transport.release(conn)
		return nil, nil, err
	}
	l.mu.Lock()
	l.address = address
	l.conn = conn
	l.tryWrite = TryWriter(conn)
	l.mu.Unlock()
	return conn, dec, nil
}

// lastAddress returns the address of the last connection.
func (l *link) lastAddress() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.address
}

// disconnectUnlessAt closes the link's connection unless it goes to one of the given addresses.
func (l *link) disconnectUnlessAt(addresses []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.conn != nil && !slices.Contains(addresses, l.address) {
		_ = l.conn.Close() // then the link's goroutine reconnects
	}
}

// awaitEnd watches a connection that this node has dialed. The other node repeats its PeerWelcome as a keep-alive.
// awaitEnd reads these until they stop or the connection closes, and returns the reason.
func awaitEnd(conn net.Conn, dec *wire.Decoder, from uint16) error {
	for {
		_ = conn.SetReadDeadline(time.Now().Add(stallTimeout)) // if the connection is closed, the read says why
		if _, err := expect[wire.PeerWelcome](dec, wire.TypePeerWelcome, from); err != nil {
			return err
		}
	}
}

// writeFrames writes queued frames. It returns nil when the connection has ended or the transport is closed, and
// otherwise the write error.
func (l *link) writeFrames(conn net.Conn, ended <-chan struct{}) error {
	// Log "link is up" only after the connection has lasted this long, so that a flapping link does not flood the log.
	stable := time.NewTimer(maxBackoff)
	defer stable.Stop()
	for {
		frames := l.nextBatch()
		if frames == 0 {
			select {
			case <-l.wake:
			case <-stable.C:
				l.logUp()
			case <-ended:
				return nil
			case <-l.peer.ctx.Done():
				return nil
			}
			continue
		}
		if err := l.writeBatch(conn, frames); err != nil {
			return err
		}
		select {
		case <-stable.C:
			l.logUp()
		default:
		}
	}
}

// writeBatch writes the frames that nextBatch has collected in l.parts, and tells their senders that their memory is no
// longer needed. If the write fails, all of them count as dropped.
func (l *link) writeBatch(conn net.Conn, frameCount int) error {
	err := l.writeParts(conn)
	clear(l.parts) // to free the memory of large frames
	for _, done := range l.callbacks {
		done()
	}
	clear(l.callbacks)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.writing = false
	if err != nil {
		l.tryWrite = nil // stop direct writes by senders, because no frame may follow a partly written one
		l.dropped += uint64(frameCount)
	}
	return err
}

// nextBatch moves the frames for the next write from the queue to l.parts, returns their number, and sets l.writing if
// there are any. It returns 0 while writeDirect is writing; writeDirect signals l.wake when it is done.
func (l *link) nextBatch() (frames int) {
	l.parts, l.callbacks = l.parts[:0], l.callbacks[:0]
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.writing {
		return 0
	}
	bytes := 0
	add := func(f *queued) {
		l.parts = append(l.parts, f.frame...)
		if f.done != nil {
			l.callbacks = append(l.callbacks, f.done)
		}
		bytes += f.size
		frames++
	}
	if l.partlyWritten.size > 0 {
		add(&l.partlyWritten)
		l.partlyWritten = queued{}
	}
	for l.queue.len() > 0 {
		f := l.queue.front()
		if frames > 0 && (bytes+f.size > maxBatchBytes || len(l.parts)+len(f.frame) > maxBatchParts) {
			break
		}
		add(f)
		l.queue.pop()
	}
	l.writing = frames > 0
	return frames
}

// writeParts writes the buffers in l.parts to conn. It fails if the peer accepts no data for stallTimeout.
func (l *link) writeParts(conn net.Conn) error {
	l.unwritten = l.parts
	for {
		if err := conn.SetWriteDeadline(time.Now().Add(stallTimeout)); err != nil {
			return err
		}
		n, err := WriteBuffers(conn, &l.unwritten)
		if err == nil {
			return conn.SetWriteDeadline(time.Time{}) // an expired deadline would make writeDirect fail
		}
		// After a timeout, continue as long as some bytes were written.
		if n == 0 || !errors.Is(err, os.ErrDeadlineExceeded) {
			return err
		}
	}
}

// logUp logs that the link is up, once a connection has stayed up for maxBackoff.
func (l *link) logUp() {
	if l.lastLogged != stateUp {
		l.lastLogged = stateUp
		l.transport.opts.Logger.Info("link is up",
			"node", l.peer.id, "priority", l.priority, "address", l.lastAddress())
	}
}

// disconnected records why there is no connection, and drops all queued frames: they would arrive late, or after a gap.
func (l *link) disconnected(err error) {
	text := describeDisconnect(err, l.peer.id)
	l.mu.Lock()
	l.lastError = text
	if l.conn != nil {
		l.refused = RefusedHandshake{}
	}
	// A malformed response may come from any program that has got the node's address.
	if r, ok := errors.AsType[*refusal](err); ok && l.conn == nil && r.code != wire.CodeInvalidMessage {
		l.refused = RefusedHandshake{time.Now(), text}
	}
	l.clear()
	l.mu.Unlock()
	if l.lastLogged != text {
		l.lastLogged = text
		l.transport.opts.Logger.Warn("link is down", "node", l.peer.id, "priority", l.priority, "address",
			l.transport.addresses(l.peer)[0], "err", text)
	}
	signal(l.peer.unreachable)
}

// close drops all queued frames and makes send drop new ones.
func (l *link) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	l.clear()
}

// clear forgets the connection and drops all queued frames. The caller holds l.mu.
func (l *link) clear() {
	l.conn, l.tryWrite = nil, nil
	l.dropped += uint64(l.queue.clear())
	if l.partlyWritten.size > 0 {
		l.dropped++
		l.partlyWritten = queued{}
	}
}

func (l *link) status() ConnStatus {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := ConnStatus{Connected: l.conn != nil, LastError: l.lastError, QueuedBytes: l.queue.bytes, Dropped: l.dropped}
	if !s.Connected {
		s.Refused = l.refused
	}
	return s
}
