package server

import (
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
)

// peerNetwork sends the messages of a node through net/transport.
type peerNetwork struct {
	*transport.Transport
	logger *slog.Logger

	mu    sync.Mutex
	since map[uint16]time.Time // when links first found a link down
}

// peerLink is the state of the link to another node.
type peerLink struct {
	node core.NodeID
	up   bool // connected for both priorities
	// since is when the link was first found down, and trouble the last error of its connections, if any.
	since   time.Time
	trouble string
}

// networkOptions configure a peerNetwork.
type networkOptions struct {
	self   core.NodeID
	keys   *keyring
	admit  func(net.Conn) error // see transport.Options
	logger *slog.Logger
	// receive is called with each message from another node. It blocks while the node has no room for it.
	receive func(m *core.Message) error
	// unreachable is called when messages to a node were lost.
	unreachable func(core.NodeID)
}

// newPeerNetwork returns a network that connects to no node until SetCluster is called.
func newPeerNetwork(o networkOptions) (*peerNetwork, error) {
	t, err := transport.New(transport.Options{
		Self: uint16(o.self), Logger: o.logger, Dial: o.keys.dialNode, Admit: o.admit,
		Secrets: func() []string { return o.keys.secrets.Load().all },
		Receive: func(from uint16, f wire.Frame) error {
			m, err := core.DecodeMessage(f.Payload)
			if err != nil {
				return err
			}
			if uint16(m.From) != from {
				return fmt.Errorf("message from node %d claims to be from node %d: %w", from, m.From, core.ErrMessage)
			}
			return o.receive(m)
		},
		Unreachable: func(to uint16) { o.unreachable(core.NodeID(to)) },
	})
	if err != nil {
		return nil, err
	}
	return &peerNetwork{Transport: t, logger: o.logger, since: map[uint16]time.Time{}}, nil
}

// frameTypes has the frame type for each class of message.
var frameTypes = [...]wire.Type{
	core.ClassReplicate:         wire.TypeReplicate,
	core.ClassReplicateResponse: wire.TypeReplicateResponse,
	core.ClassHeartbeat:         wire.TypeHeartbeat,
	core.ClassHeartbeatResponse: wire.TypeHeartbeatResponse,
}

// Send implements replication.Transport. It drops messages for which the transport has no room; the transport then
// reports the node as unreachable.
func (n *peerNetwork) Send(messages []*core.Message, done func()) {
	for _, m := range messages {
		if !n.send(m, done) && done != nil {
			done()
		}
	}
}

// send sends one message, and reports whether it will call done.
func (n *peerNetwork) send(m *core.Message, done func()) bool {
	frame := m.Encode(wire.PeerHeaderSize)
	if err := wire.SealPeerFrame(frameTypes[m.Class()], frame); err != nil {
		// This cannot happen: no entry exceeds storage.MaxEntryBytes.
		n.logger.Error("message to another node dropped: it is too long", "node", m.To, "err", err)
		return false
	}
	priority := transport.Bulk
	if m.Urgent() {
		priority = transport.Urgent
	}
	return n.Transport.Send(uint16(m.To), priority, net.Buffers(frame), done)
}

// links returns the state of the link to each other node. A link is up if it is connected for both priorities.
func (n *peerNetwork) links() (links []peerLink) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, l := range n.Transport.Links() {
		to := peerLink{node: core.NodeID(l.Node), up: l.Urgent.Connected && l.Bulk.Connected}
		if to.up {
			delete(n.since, l.Node)
		} else {
			if n.since[l.Node].IsZero() {
				n.since[l.Node] = time.Now()
			}
			to.since = n.since[l.Node]
			for _, conn := range [2]transport.ConnStatus{l.Urgent, l.Bulk} {
				if !conn.Connected && conn.LastError != "" {
					to.trouble = conn.LastError
				}
			}
		}
		links = append(links, to)
	}
	return links
}
