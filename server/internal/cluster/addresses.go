package cluster

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/replication/core"
)

// Other nodes first connect to a node's listed address, which is replicated, and changes only at an operator's command.
// Clients get its announced addresses, which are not stored: the node sends them whenever it connects to another node.
// So a restart changes them, and a wrong announcement cannot split the cluster. docs/guides/addresses.md describes them
// for users.

// OwnAnnouncement returns the addresses and the rack that this node advertises to clients. Address can be empty on a
// single server.
func (c *Cluster) OwnAnnouncement() transport.Announcement { return c.announcement(c.opts.Self) }

// announcement returns the addresses and the rack that a node advertises to clients.
func (c *Cluster) announcement(id core.NodeID) transport.Announcement {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.announcementLocked(id)
}

// address returns the host:port at which clients reach a node, or "" if it is unknown.
func (c *Cluster) address(id core.NodeID) string { return c.announcement(id).Address }

// announcementLocked returns the addresses and the rack that a node advertises. If it advertises no address, the result
// has the one in the member list. The caller holds c.mu.
func (c *Cluster) announcementLocked(id core.NodeID) transport.Announcement {
	a := c.opts.Announcement
	if id != c.opts.Self {
		a = c.peers.Announcement(uint16(id))
		a.Address, a.External = validAddress(a.Address), validAddress(a.External)
	}
	if i := slices.IndexFunc(c.nodes, func(n core.Node) bool { return n.ID == id }); i >= 0 {
		a.Address = cmp.Or(a.Address, c.nodes[i].Address)
	}
	return a
}

// validAddress returns address, or "" if no client can connect to it.
func validAddress(address string) string {
	if _, err := CheckAddress(address); err != nil {
		return ""
	}
	return address
}

// addressWarnings returns a warning for each connected node that advertises the same address as this node, or that has
// no external listener although this node has one.
func (c *Cluster) addressWarnings(links map[core.NodeID]peerLink, standbys []core.NodeID) (w []string) {
	self := c.opts.Self
	own := c.OwnAnnouncement()
	for _, n := range c.memberList() {
		a := c.peers.Announcement(uint16(n.ID))
		switch {
		case !links[n.ID].up || a.Address == "":
		case a.Address == own.Address || a.External != "" && a.External == own.External:
			w = append(w, fmt.Sprintf(
				"nodes %d and %d announce the same address: give each its own --advertise and --external-advertise",
				min(n.ID, self), max(n.ID, self)))
		case slices.Contains(standbys, self) || slices.Contains(standbys, n.ID):
			// Clients are not sent to a standby, and the two sites may be reached in different ways.
		case a.External == "" && own.External != "":
			w = append(w, fmt.Sprintf(
				"node %d has no external listener, so external clients cannot reach it: "+
					"set --external-listen and --external-advertise on all nodes",
				n.ID))
		}
	}
	return w
}

// Reach returns the host:port at which this node reaches another one, or "" if it knows none.
func (c *Cluster) Reach(id uint16) string {
	for _, l := range c.peers.Links() {
		if l.Node == id {
			return l.Address
		}
	}
	return ""
}

// ReadReplica is a node from which consumers can read (KIP-392).
type ReadReplica struct {
	Node     core.NodeID
	Rack     string
	External bool // the node has an external listener
}

// ReadReplicas returns the nodes that this node knows to be fit for serving consumers, with the leader first. The
// leader lists itself and the voters that are connected and in sync. Another node lists the leader and itself, or
// nothing if it knows no leader. The result is up to maxMonitorInterval old, and must not be changed.
func (c *Cluster) ReadReplicas() []ReadReplica { return *c.readReplicas.Load() }

// findReadReplicas computes the result of [Cluster.ReadReplicas] from the node's status.
func (c *Cluster) findReadReplicas(st *core.Status) []ReadReplica {
	leader := st.Leader.Node()
	if leader == 0 {
		return nil
	}
	var others []core.NodeID
	if leader != c.opts.Self {
		others = append(others, c.opts.Self)
	}
	links := c.links()
	for i := range st.Replicas {
		r := &st.Replicas[i]
		if r.InSync && links[r.Peer.Node()].up && slices.Contains(st.Voters, r.Peer) {
			others = append(others, r.Peer.Node())
		}
	}
	slices.Sort(others)
	var replicas []ReadReplica
	for _, id := range slices.Insert(others, 0, leader) {
		a := c.announcement(id)
		replicas = append(replicas, ReadReplica{Node: id, Rack: a.Rack, External: a.External != ""})
	}
	return replicas
}
