package cluster

import (
	"fmt"
	"net"
	"time"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
)

// peerLink is the state of the link to another node.
type peerLink struct {
	up bool // both the urgent and the bulk connection are established
	// downSince is when the link was first found down, and lastError the last error of its connections, if any.
	downSince time.Time
	lastError string
}

// Serve receives the messages of another node on a connection that has begun with hello, until the connection ends.
func (c *Cluster) Serve(conn net.Conn, dec *wire.Decoder, hello wire.Frame) error {
	return c.peers.Serve(conn, dec, hello)
}

// Disconnect closes all connections to other nodes, so that they must reconnect and authenticate again.
func (c *Cluster) Disconnect() { c.peers.Disconnect() }

// admit accepts the connection of a node that has completed the handshake, unless other nodes cannot be trusted. It
// implements transport.Options.Admit.
func (c *Cluster) admit(conn net.Conn) error {
	if err := c.opts.Trust(); err != nil {
		return err
	}
	c.opts.Admitted(conn)
	return nil
}

// receive dispatches a frame from another node: a forwarded request, its response, or a replication message. It
// implements transport.Options.Receive.
func (c *Cluster) receive(from uint16, f wire.Frame) error {
	// Once a cluster has users, nodes trust each other only with a strong cluster secret. Check that for each frame,
	// because the first user may have been added after this connection was accepted.
	if err := c.opts.Trust(); err != nil {
		return err
	}
	if f.Type == wire.TypeForward || f.Type == wire.TypeForwardResponse {
		return c.receiveForward(from, f)
	}
	m, err := core.DecodeMessage(f.Payload)
	if err != nil {
		return err
	}
	if uint16(m.From) != from {
		return fmt.Errorf("message from node %d claims to be from node %d: %w", from, m.From, core.ErrMessage)
	}
	return c.node.Step(c.ctx, m)
}

// unreachable is called by the transport when messages to a node were lost. It fails the requests that were forwarded
// to that node, and informs Raft.
func (c *Cluster) unreachable(to uint16) {
	c.forwards.fail(to)
	select {
	case <-c.started:
		_ = c.node.Unreachable(c.ctx, core.NodeID(to)) // it fails only if the node has stopped
	default: // the Raft node has not started yet
	}
}

// frameTypes has the frame type for each class of message.
var frameTypes = [...]wire.Type{
	core.ClassReplicate:         wire.TypeReplicate,
	core.ClassReplicateResponse: wire.TypeReplicateResponse,
	core.ClassHeartbeat:         wire.TypeHeartbeat,
	core.ClassHeartbeatResponse: wire.TypeHeartbeatResponse,
}

// Send queues Raft messages for other nodes, and implements replication.Transport. done, if not nil, is called once
// for each message, even for a dropped one. Messages are dropped if the transport's queue is full; the transport then
// reports the node as unreachable.
func (c *Cluster) Send(messages []*core.Message, done func()) {
	for _, m := range messages {
		if !c.send(m, done) && done != nil {
			done()
		}
	}
}

// send queues one Raft message for another node. If it returns true, the transport will call done. Otherwise the
// message was dropped.
func (c *Cluster) send(m *core.Message, done func()) bool {
	frame := m.Encode(wire.PeerHeaderSize)
	if err := wire.SealPeerFrame(frameTypes[m.Class()], frame); err != nil {
		// This cannot happen: no entry exceeds storage.MaxEntryBytes.
		c.opts.Logger.Error("message to another node dropped: it is too long", "node", m.To, "err", err)
		return false
	}
	priority := transport.Bulk
	if m.Urgent() {
		priority = transport.Urgent
	}
	return c.peers.Send(uint16(m.To), priority, net.Buffers(frame), done)
}

// links returns the state of the link to each other node, and records since when each has been down. A link is up if
// both of its connections, for urgent and for bulk messages, are established.
func (c *Cluster) links() map[core.NodeID]peerLink {
	c.mu.Lock()
	defer c.mu.Unlock()
	links := map[core.NodeID]peerLink{}
	for _, l := range c.peers.Links() {
		to := peerLink{up: l.Urgent.Connected && l.Bulk.Connected}
		if to.up {
			delete(c.downSince, l.Node)
		} else {
			if c.downSince[l.Node].IsZero() {
				c.downSince[l.Node] = time.Now()
			}
			to.downSince = c.downSince[l.Node]
			for _, conn := range [2]transport.ConnStatus{l.Urgent, l.Bulk} {
				if !conn.Connected && conn.LastError != "" {
					to.lastError = conn.LastError
				}
			}
		}
		links[core.NodeID(l.Node)] = to
	}
	return links
}
