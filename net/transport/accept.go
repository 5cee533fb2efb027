package transport

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/zue-log/zue/net/wire"
)

// Serve takes over an accepted connection whose first frame, already read from dec, was a peer hello. It runs the
// handshake, passes frames to Receive until the connection ends, and closes it. Serve returns nil if the other node
// closed the connection between two frames or replaced it with a new one, ErrClosed after Close, and otherwise the
// error that ended the connection.
func (t *Transport) Serve(conn net.Conn, dec *wire.Decoder, hello wire.Frame) error {
	t.mu.Lock()
	if t.closed {
		t.mu.Unlock()
		return errors.Join(ErrClosed, conn.Close())
	}
	t.tasks.Add(1)
	t.conns[conn] = struct{}{}
	t.accepted++
	acceptOrder := t.accepted
	t.mu.Unlock()
	defer t.tasks.Done()
	defer t.release(conn)

	detectDeadPeer(conn)
	dec.SetMaxFrame(maxHandshakeFrame)
	if err := conn.SetDeadline(time.Now().Add(handshakeTimeout)); err != nil {
		return fmt.Errorf("handshake with a node: %w", err)
	}
	h, err := t.acceptHandshake(conn, dec, hello)
	if err == nil {
		_, err = conn.Write(wire.PeerWelcome{}.AppendTo(nil))
	}
	if err == nil {
		err = conn.SetDeadline(time.Time{})
	}
	if t.ctx.Err() != nil {
		return ErrClosed
	}
	if err != nil {
		sendRefusal(conn, err)
		t.logFailure(h.From, conn, err)
		return fmt.Errorf("handshake with node %d: %w", h.From, err)
	}
	dec.SetMaxFrame(wire.MaxPeerFrame)
	return t.serve(conn, dec, h, acceptOrder)
}

// serve receives frames from another node after a successful handshake, until the connection ends. acceptOrder is
// higher for a connection that was accepted later, so that a node's newer connection replaces its older one.
func (t *Transport) serve(conn net.Conn, dec *wire.Decoder, h wire.PeerHello, acceptOrder uint64) error {
	replaced := make(chan struct{})
	p := t.registerIncoming(h, conn, acceptOrder, replaced)
	if p == nil {
		return nil // a newer connection exists already, or the transport is closed
	}
	in := &p.in[h.Priority]
	stopKeepAlives := startKeepAlives(conn)
	err := t.receiveExclusively(dec, h.From, in, replaced)
	_ = conn.SetWriteDeadline(time.Now().Add(refusalTimeout)) // for a blocked keep-alive, and for the refusal
	stopKeepAlives()
	stillCurrent := t.unregisterIncoming(p, in, conn)
	switch {
	case t.ctx.Err() != nil:
		return ErrClosed
	case err == io.EOF, !stillCurrent && isClosed(err):
		return nil
	}
	sendRefusal(conn, &refusal{remote: err.Error(), code: wire.CodeUnknown})
	return fmt.Errorf("receive from node %d: %w", h.From, err)
}

// unregisterIncoming records that conn, a connection from peer p, has ended. It returns false, and changes nothing, if
// a newer connection has already replaced conn.
func (t *Transport) unregisterIncoming(p *peer, in *incoming, conn net.Conn) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if in.conn != conn {
		return false
	}
	in.conn = nil
	t.forgetUnused(p)
	return true
}

// startKeepAlives sends keep-alives until a write fails or stop is called. stop waits for a write in progress.
func startKeepAlives(conn net.Conn) (stop func()) {
	var sender sync.WaitGroup
	stopped := make(chan struct{})
	sender.Go(func() {
		frame := wire.PeerWelcome{}.AppendTo(nil)
		ticks := time.Tick(keepAliveInterval)
		for {
			select {
			case <-stopped:
				return
			case <-ticks:
			}
			if _, err := conn.Write(frame); err != nil {
				return // the reader notices a broken connection, too
			}
		}
	})
	return func() {
		close(stopped)
		sender.Wait()
	}
}

// registerIncoming makes conn the connection on which another node sends its frames of one priority, and closes the
// previous one. replacedCh will be closed when conn is replaced in turn. The result is that node, or nil if conn must
// not be used, for example because a connection that was accepted later has finished its handshake first.
func (t *Transport) registerIncoming(
	h wire.PeerHello, conn net.Conn, acceptOrder uint64, replacedCh chan struct{},
) *peer {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed || t.isForeign(h.Cluster) { // this node may have got its cluster during the handshake
		return nil
	}
	// The handshake has succeeded, so stop suppressing warnings about this node.
	delete(t.refusals, h.From)
	p := t.peer(h.From)
	in := &p.in[h.Priority]
	if in.conn != nil {
		if in.acceptOrder > acceptOrder {
			return nil
		}
		_ = in.conn.Close()
		close(in.replaced)
	}
	in.conn = conn
	in.acceptOrder = acceptOrder
	in.replaced = replacedCh
	in.address = h.Address
	in.cluster = h.Cluster
	p.announced = Announcement{h.Address, h.External, h.Rack}
	return p
}

// receiveExclusively passes a connection's frames to Options.Receive. To keep the frames in order, it first waits until
// the node's previous connection has stopped delivering. It gives up if this connection is itself replaced meanwhile,
// so a node that keeps reconnecting cannot pile up goroutines.
func (t *Transport) receiveExclusively(dec *wire.Decoder, from uint16, in *incoming, replaced <-chan struct{}) error {
	select {
	case in.receiving <- struct{}{}:
	case <-replaced:
		return net.ErrClosed
	case <-t.ctx.Done():
		return net.ErrClosed
	}
	defer func() { <-in.receiving }()
	return t.receive(dec, from)
}

// refusalTimeout limits how long the transport tries to send the reason before it closes a connection.
const refusalTimeout = time.Second

// receive passes frames to Receive until the connection ends.
func (t *Transport) receive(dec *wire.Decoder, from uint16) error {
	for {
		f, err := dec.Read()
		if err != nil {
			return err
		}
		if !f.Type.IsPeer() {
			return unexpectedFrame(f, from)
		}
		if err := t.opts.Receive(from, f); err != nil {
			return err
		}
	}
}

const (
	// maxRefusals limits for how many node ids the last handshake warning is remembered, because an unauthenticated
	// peer can claim any id.
	maxRefusals = 64
	// refusalPause is the minimum time between two handshake warnings about the same node id, because an
	// unauthenticated peer can cause a different error each time.
	refusalPause = time.Second
)

// refusals rate-limits the warnings about refused handshakes. It maps the id that a node claims to the last warning
// about it.
type refusals map[uint16]loggedWarning

// loggedWarning is the text of a warning, and the time at which it was logged.
type loggedWarning struct {
	text string
	at   time.Time
}

// shouldLog reports whether a refused handshake deserves a warning, and if so remembers the warning. It suppresses a
// repeated text, and a warning that comes too soon after the last one about the same node.
func (r refusals) shouldLog(from uint16, text string, now time.Time) bool {
	last, known := r[from]
	if !known && len(r) >= maxRefusals {
		return false // bound the map, because an unauthenticated peer can claim any id
	}
	if known && (last.text == text || now.Sub(last.at) < refusalPause) {
		return false
	}
	r[from] = loggedWarning{text, now}
	return true
}

// logFailure logs a failed handshake: as a warning if the node was refused and shouldLog agrees, otherwise at debug
// level.
func (t *Transport) logFailure(from uint16, conn net.Conn, err error) {
	level := slog.LevelDebug
	if errors.As(err, new(*refusal)) {
		t.mu.Lock()
		if t.refusals.shouldLog(from, err.Error(), time.Now()) {
			level = slog.LevelWarn
		}
		t.mu.Unlock()
	}
	t.opts.Logger.Log(t.ctx, level, "handshake with another node failed", "node", from, "remote",
		conn.RemoteAddr().String(), "err", err)
}
