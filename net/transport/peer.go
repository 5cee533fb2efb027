package transport

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/zue-log/zue/net/wire"
)

// Announcement holds the addresses and the rack that a node advertises when it connects to another node. See
// [wire.PeerHello]. Each field may be empty.
type Announcement struct {
	// The transport dials Address. It does not use External and Rack itself.
	Address, External, Rack string
}

// Cluster is what a node knows about its cluster.
type Cluster struct {
	// ID is the id of the cluster, or 0 if the node is in none yet. Nodes of different clusters refuse each other.
	ID uint64
	// Announcement is what this node tells the others about itself, when it connects to them.
	Announcement
	// Peers has the addresses of each other node, in the format that Options.Dial expects. The transport tries them in
	// this order, and then the address that the node itself has sent.
	Peers map[uint16][]string
}

func (c *Cluster) validate(self uint16) error {
	var errs []error
	for _, id := range slices.Sorted(maps.Keys(c.Peers)) {
		switch {
		case id == 0:
			errs = append(errs, errors.New("addresses for node 0: node numbers start at 1"))
		case id == self:
			errs = append(errs, fmt.Errorf("addresses for node %d, which is this node", id))
		case slices.Contains(c.Peers[id], ""):
			errs = append(errs, fmt.Errorf("an address of node %d is empty", id))
		}
	}
	return errors.Join(errs...)
}

// peer holds the connections to and from another node. It exists while the node is listed in Cluster.Peers or is
// connected to this node, so that the transport can also respond to nodes that it was not told about.
type peer struct {
	id          uint16
	ctx         context.Context // ends when the peer is forgotten or the transport is closed
	cancel      context.CancelFunc
	out         [wire.Priorities]*link
	in          [wire.Priorities]incoming
	unreachable chan struct{} // holds a token while a call of Unreachable is due

	// Guarded by Transport.mu.
	listed          bool         // the node is in Cluster.Peers
	listedAddresses []string     // its addresses in Cluster.Peers
	announced       Announcement // from its last hello
}

// SetCluster replaces what the node knows about its cluster. Connections to addresses that a node no longer has are
// closed. Invalid addresses are the only error; then SetCluster changes nothing.
func (t *Transport) SetCluster(c Cluster) error {
	if err := c.validate(t.opts.Self); err != nil {
		return fmt.Errorf("nodes of the cluster: %w", err)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.cluster = c
	if t.closed {
		return nil
	}
	for id, p := range t.peers {
		// Disconnect the peer if it turns out to belong to another cluster.
		t.closeForeign(p)
		if c.Peers[id] == nil {
			p.listed, p.listedAddresses = false, nil
			t.forgetUnused(p)
		}
	}
	for id, addresses := range c.Peers {
		p := t.peer(id)
		moved := p.listed && !slices.Equal(p.listedAddresses, addresses)
		p.listed, p.listedAddresses = true, slices.Clone(addresses)
		if moved {
			p.announced.Address = "" // it may be that of the node's old machine
			for _, l := range p.out {
				l.disconnectUnlessAt(addresses)
			}
		}
	}
	return nil
}

// isForeign reports whether a node with the given cluster id belongs to a different cluster than this node. The id 0,
// which means no cluster yet, matches any cluster. The caller holds t.mu.
func (t *Transport) isForeign(cluster uint64) bool {
	return t.cluster.ID != 0 && cluster != 0 && t.cluster.ID != cluster
}

// closeForeign closes the incoming connections of p if it belongs to another cluster. Such connections can have been
// accepted before this node had a cluster id. The caller holds t.mu.
func (t *Transport) closeForeign(p *peer) {
	for i := range p.in {
		if in := &p.in[i]; in.conn != nil && t.isForeign(in.cluster) {
			_ = in.conn.Close() // the node dials again, and the handshake says why it is refused
		}
	}
}

// peer returns a peer, and starts to connect to it if it is new. The caller holds t.mu, and the transport is not
// closed.
func (t *Transport) peer(id uint16) *peer {
	if p := t.peers[id]; p != nil {
		return p
	}
	p := &peer{id: id, unreachable: make(chan struct{}, 1)}
	p.ctx, p.cancel = context.WithCancel(t.ctx)
	for priority := range Priority(wire.Priorities) {
		l := newLink(t, p, priority)
		p.out[priority] = l
		p.in[priority].receiving = make(chan struct{}, 1)
		t.tasks.Go(func() {
			l.run()
			l.close()
		})
	}
	if t.opts.Unreachable != nil {
		t.tasks.Go(func() { t.callUnreachable(p) })
	}
	t.peers[id] = p
	return p
}

// forgetUnused removes p and stops dialing it, unless it is listed in Cluster.Peers or has a connection to this node.
// The caller holds t.mu.
func (t *Transport) forgetUnused(p *peer) {
	connected := p.in[Urgent].conn != nil || p.in[Bulk].conn != nil
	if !p.listed && !connected && t.peers[p.id] == p {
		delete(t.peers, p.id)
		p.cancel()
	}
}

// Announcement returns the addresses and the rack that another node advertised when it last connected, or the zero
// value. Address is empty if SetCluster has changed the node's addresses since then.
func (t *Transport) Announcement(node uint16) Announcement {
	t.mu.Lock()
	defer t.mu.Unlock()
	if p := t.peers[node]; p != nil {
		return p.announced
	}
	return Announcement{}
}

// addresses returns a peer's configured addresses and the one that it has advertised, in the order in which to dial
// them. If none is known, the result is one empty string, so that callers can always use element 0.
func (t *Transport) addresses(p *peer) []string {
	t.mu.Lock()
	all := slices.Clone(p.listedAddresses)
	if announced := p.announced.Address; announced != "" && !slices.Contains(all, announced) {
		all = append(all, announced)
	}
	t.mu.Unlock()
	if len(all) == 0 {
		return []string{""}
	}
	// Start with the address that has worked last.
	if i := slices.Index(all, p.out[Urgent].lastAddress()); i > 0 {
		all[0], all[i] = all[i], all[0]
	}
	return all
}
