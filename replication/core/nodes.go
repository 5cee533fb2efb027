package core

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/planted"
)

// How the nodes know each other. Each node has the list of all nodes with their addresses in its state, so that it can
// connect to them before it has read its log. The founders begin with the nodes of cluster.conf. Later, the leader
// changes the list with control entries, each of which has the whole list. New nodes get it with a welcome or a snapshot.
//
// Only nodes in the list may join. To remove nodes, the leader first marks them in the list. While there are marks, every
// leader continues: it removes these nodes from the membership, and then from the list. So they cannot come back, and a
// majority that is still needed keeps its addresses.

// Node is a node's number, and the address at which other nodes and clients reach it.
type Node struct {
	ID      NodeID
	Address string // host:port; empty: not known
}

func compareNodes(a, b Node) int { return cmp.Compare(a.ID, b.ID) }

// nodeList is the list of a cluster's nodes. Its slices are never changed in place.
type nodeList struct {
	index   uint64   // of the entry with the list; 0: it is that of the founders
	nodes   []Node   // sorted by ID
	leaving []NodeID // nodes that are being removed
}

const (
	// maxAddress bounds an address, and maxListBytes an encoded list, so that it fits into the state.
	maxAddress   = 255
	maxListBytes = 1536
)

func (l *nodeList) get(id NodeID) (Node, bool) {
	at, ok := slices.BinarySearchFunc(l.nodes, Node{ID: id}, compareNodes)
	if !ok {
		return Node{}, false
	}
	return l.nodes[at], true
}

// mayJoin reports whether a node may become a member.
func (l *nodeList) mayJoin(id NodeID) bool {
	if planted.Bug("removed node joins") {
		return true
	}
	_, listed := l.get(id)
	return listed && !slices.Contains(l.leaving, id)
}

// with returns the list with this node added or replaced.
func (l *nodeList) with(n Node) nodeList {
	nodes := slices.DeleteFunc(slices.Clone(l.nodes), func(o Node) bool { return o.ID == n.ID })
	at, _ := slices.BinarySearchFunc(nodes, n, compareNodes)
	return nodeList{nodes: slices.Insert(nodes, at, n), leaving: l.leaving}
}

// appendList appends the list without its index.
func appendList(b []byte, l *nodeList) []byte {
	b = binary.LittleEndian.AppendUint16(b, uint16(len(l.nodes)))
	for _, n := range l.nodes {
		b = binary.LittleEndian.AppendUint16(b, uint16(n.ID))
		b = appendBool(b, slices.Contains(l.leaving, n.ID))
		b = append(b, byte(len(n.Address)))
		b = append(b, n.Address...)
	}
	return b
}

// appendIndexedList appends the index of the list, and the list.
func appendIndexedList(b []byte, l *nodeList) []byte {
	return appendList(binary.LittleEndian.AppendUint64(b, l.index), l)
}

// readList decodes a list without an index.
func readList(r *field.Reader) (l nodeList) {
	last := NodeID(0)
	for count := r.Uint16(); count > 0; count-- {
		id, leaving := NodeID(r.Uint16()), r.Bool()
		address := string(r.Bytes(uint64(r.Byte())))
		if r.Failed() || id <= last || id > MaxNodeID {
			r.Fail("its list of nodes is invalid")
			return nodeList{}
		}
		if leaving {
			l.leaving = append(l.leaving, id)
		}
		l.nodes, last = append(l.nodes, Node{id, address}), id
	}
	return l
}

// readIndexedList decodes what appendIndexedList has appended.
func readIndexedList(r *field.Reader) nodeList {
	index := r.Uint64()
	l := readList(r)
	l.index = index
	return l
}

// listIn returns the encoded list in an entry of raft, or nil.
func listIn(e *pb.Entry) []byte {
	body := controlIn(e)
	if len(body) == 0 || body[0] != controlNodes {
		return nil
	}
	return body[1:]
}

// Nodes returns the list of nodes, sorted by ID. A node that is in no cluster yet has the one of its configuration. The
// list is never changed in place.
func (c *Core) Nodes() []Node {
	if c.st.phase < phaseActive {
		return c.cfg.Nodes
	}
	return c.st.list.nodes
}

// known returns the list and, without addresses, the other nodes that have written to this one.
func (c *Core) known() []Node {
	nodes := c.Nodes()
	for _, id := range c.strangers {
		if at, listed := slices.BinarySearchFunc(nodes, Node{ID: id}, compareNodes); !listed {
			nodes = slices.Insert(slices.Clone(nodes), at, Node{ID: id})
		}
	}
	return nodes
}

// others returns the numbers of all known nodes, without this one.
func (c *Core) others() []NodeID { return c.otherIDs(c.known()) }

// otherIDs returns the numbers of nodes, without that of this node.
func (c *Core) otherIDs(nodes []Node) (ids []NodeID) {
	for _, n := range nodes {
		if n.ID != c.cfg.Self {
			ids = append(ids, n.ID)
		}
	}
	return ids
}

// meet is called when a node has written to this one, which must be able to answer.
func (c *Core) meet(id NodeID) {
	if _, listed := slices.BinarySearchFunc(c.Nodes(), Node{ID: id}, compareNodes); !listed && !slices.Contains(c.strangers, id) {
		c.strangers, c.nodesChanged = append(c.strangers, id), true
	}
}

// learnList replaces the list with a newer one.
func (c *Core) learnList(l nodeList) {
	if len(l.nodes) == 0 || l.index < c.st.list.index {
		return
	}
	c.st.list, c.strangers, c.nodesChanged = l, nil, true
}

// applyList applies a committed entry with a list. Like a membership, the list is saved before the entry is visible,
// because visible entries can be cleaned.
func (c *Core) applyList(index uint64, body []byte) error {
	r := field.NewReader(body)
	l := readList(&r)
	if r.End() != nil {
		return fmt.Errorf("list of nodes in entry %d: %w", index, ErrEntry)
	}
	c.raft.applied = index
	l.index = index
	if index <= c.st.list.index {
		return nil // after a restart, or a snapshot with a newer list
	}
	c.learnList(l)
	c.saveMembership()
	return nil
}

// listIsCurrent reports whether this leader has applied all lists in its log. Until then, its list may lack a change that it or an
// earlier leader has accepted, so it can neither refuse another change nor find it unnecessary.
func (c *Core) listIsCurrent() bool { return c.settled() && c.membership.list <= c.visible }

// changeList appends an entry with a new list. The error is ErrChanging if that is not possible at the moment.
func (c *Core) changeList(l nodeList) error {
	if size := len(appendList(nil, &l)); size > maxListBytes {
		return fmt.Errorf("the list of nodes would have %d bytes: at most %d are possible", size, maxListBytes)
	}
	c.processReady()
	if c.err != nil || !c.leads() {
		return ErrNotLeader
	}
	if !c.listIsCurrent() {
		return ErrChanging
	}
	a := c.newOwnEntry(appendList([]byte{controlNodes}, &l))
	c.propose(a)
	c.processReady()
	switch {
	case a.Index > 0:
		c.membership.list = a.Index
		return nil
	case a.Err == nil || errors.Is(a.Err, ErrNotLeader): // leadership is being transferred
		return ErrChanging
	}
	return a.Err
}

// growth is a node that a single server adds when it leads with raft.
type growth struct {
	node Node
	self string
}

// AddNode adds a node to the list, or changes its address. Then the node can join. self is the address of this node, which
// replaces the listed one unless it is empty. Only the leader can do this. A single server becomes the leader of a cluster,
// and appends wait in the meantime. The error is ErrChanging if the caller must try again.
//
// The change may still fail after AddNode has returned. It is done when [Core.Nodes] has it.
func (c *Core) AddNode(n Node, self string) error {
	defer c.guard()
	switch {
	case c.err != nil || c.closing || !c.leads() && c.grow == nil && !c.willLead():
		return ErrNotLeader
	case n.ID < 1 || n.ID > MaxNodeID:
		return fmt.Errorf("add node %d: its number must be between 1 and %d", n.ID, MaxNodeID)
	case len(n.Address) > maxAddress || len(self) > maxAddress:
		return fmt.Errorf("add node %d: an address must have at most %d bytes", n.ID, maxAddress)
	case c.lostEnds != nil:
		return fmt.Errorf("add node %d: %w", n.ID, c.lostEnds)
	case !c.leads() || c.grow != nil:
		return fmt.Errorf("add node %d: %w", n.ID, ErrChanging)
	}
	if c.solo == nil {
		return c.addNode(n, self)
	}
	if n.ID != c.cfg.Self {
		c.grow = &growth{n, self}
		return nil // Ready calls leaveSolo
	}
	c.learnList(c.st.list.with(n)) // no other node needs to know
	c.saveState(nil)
	return nil
}

func (c *Core) addNode(n Node, self string) error {
	c.processReady() // use the latest list
	l := c.st.list
	if c.err != nil || !c.leads() {
		return ErrNotLeader
	}
	if !c.listIsCurrent() || len(l.leaving) > 0 {
		return fmt.Errorf("add node %d: %w", n.ID, ErrChanging)
	}
	if self != "" {
		l = l.with(Node{c.cfg.Self, self})
	}
	for _, o := range l.nodes {
		if o.ID != n.ID && o.Address == n.Address && n.Address != "" {
			return fmt.Errorf("add node %d: %s is the address of node %d", n.ID, n.Address, o.ID)
		}
	}
	l = l.with(n)
	if slices.Equal(l.nodes, c.st.list.nodes) {
		return nil
	}
	if err := c.changeList(l); err != nil {
		return fmt.Errorf("add node %d: %w", n.ID, err)
	}
	return nil
}

// Remove removes nodes from the cluster, all at once. Only the leader can do this. The error is ErrChanging if the caller
// must try again. The nodes are removed when [Core.Nodes] does not have them any more.
func (c *Core) Remove(ids ...NodeID) error {
	defer c.guard()
	c.processReady() // use the latest list
	switch {
	case c.err != nil || !c.leads() && c.grow == nil:
		return ErrNotLeader
	case c.solo != nil && c.grow == nil:
		return errSolo
	case c.grow != nil || !c.listIsCurrent() || len(c.st.list.leaving) > 0:
		return fmt.Errorf("remove nodes %v: %w", ids, ErrChanging)
	case c.cfg.Static && slices.Contains(ids, c.cfg.Preferred):
		return fmt.Errorf("remove node %d: elections are static, so only this node accepts appends", c.cfg.Preferred)
	}
	l := c.st.list
	l.leaving = slices.Compact(slices.Sorted(slices.Values(ids)))
	for _, id := range ids {
		if _, listed := l.get(id); !listed {
			return fmt.Errorf("remove node %d: it is not in the cluster", id)
		}
	}
	leaves := func(p PeerID) bool { return slices.Contains(ids, p.Node()) }
	left := len(slices.DeleteFunc(peerIDs(c.conf().GetVoters()), leaves))
	inSync := len(slices.DeleteFunc(c.inSync(), leaves))
	switch {
	case left < max(c.cfg.Quorum, 1):
		return fmt.Errorf("remove nodes %v: the number of voters would fall to %d, but the configured quorum is %d", ids, left, max(c.cfg.Quorum, 1))
	case inSync < left/2+1:
		return fmt.Errorf("remove nodes %v: too few of the remaining voters are in sync (%d of %d), so the cluster would stop: start or replace the others first", ids, inSync, left)
	}
	if err := c.changeList(l); err != nil {
		return fmt.Errorf("remove nodes %v: %w", ids, err)
	}
	return nil
}

// tickList lets a leader continue changes of the list, and invite nodes that may join.
func (c *Core) tickList() {
	if g := c.grow; g != nil && !errors.Is(c.addNode(g.node, g.self), ErrChanging) {
		c.grow = nil
	}
	c.processReady() // use the latest list
	if c.err != nil || !c.leads() {
		return
	}
	l, all := &c.st.list, members(c.conf())
	if len(l.leaving) == 0 {
		for _, n := range l.nodes {
			if c.ticks%helloTicks == 0 && !slices.ContainsFunc(all, func(p PeerID) bool { return p.Node() == n.ID }) {
				c.sendHello(n.ID, KindHello, c.nonce^c.ticks)
			}
		}
		return
	}
	if c.membership.pending > c.raft.applied {
		return // one of these nodes may be joining
	}
	changes := removals(all, func(p PeerID) bool { return slices.Contains(l.leaving, p.Node()) })
	if len(changes) > 0 {
		_ = c.change(changes) // if it fails, the next tick tries again
		return
	}
	rest := nodeList{nodes: slices.DeleteFunc(slices.Clone(l.nodes), func(n Node) bool { return slices.Contains(l.leaving, n.ID) })}
	_ = c.changeList(rest) // as above
}
