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

// ReadReplica returns the follower from which a consumer in a rack should read (KIP-392), or 0 if it should stay with
// this node. It does not wait for the Raft node.
func (c *Cluster) ReadReplica(rack string) core.NodeID { return (*c.followerByRack.Load())[rack] }

// followersByRack picks a connected, in-sync voter in each rack other than this node's, to serve that rack's consumers.
// It returns nil unless this node is the leader.
func (c *Cluster) followersByRack(st *core.Status) map[string]core.NodeID {
	if st.Role != core.RoleLeader {
		return nil
	}
	followers := map[string]core.NodeID{}
	links := c.links()
	for i := range st.Replicas {
		r := &st.Replicas[i]
		id := r.Peer.Node()
		if r.InSync && links[id].up && slices.Contains(st.Voters, r.Peer) {
			followers[c.announcement(id).Rack] = id
		}
	}
	// Consumers without a rack, or in the leader's rack, stay with the leader.
	delete(followers, "")
	delete(followers, c.opts.Announcement.Rack)
	return followers
}
