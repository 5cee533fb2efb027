package core

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/planted"
)

// This file manages the list of all nodes with their addresses. Each node keeps the list in its state file, so that it
// can connect to the others before it has read its log. The list begins with the nodes of cluster.conf. Later, the
// leader changes it with control entries, each of which has the whole list. New nodes get it in a KindWelcome or a
// snapshot.
//
// Only nodes in the list may join. To remove nodes, the leader first flags them as leaving, so that they cannot rejoin.
// Whichever node leads then removes them from raft's membership, and only afterwards from the list, so that their
// addresses are known for as long as their votes may be needed.

// Node is a node's number, and the address at which other nodes and clients reach it.
type Node struct {
	ID      NodeID
	Address string // host:port; empty: not known
	// Standby says that the node gets the log, but must not vote or lead. See docs/internals/standby.md.
	Standby bool
}

// String implements [fmt.Stringer].
func (n Node) String() string {
	if n.Standby {
		return fmt.Sprintf("{%d %s standby}", n.ID, n.Address)
	}
	return fmt.Sprintf("{%d %s}", n.ID, n.Address)
}

func compareNodes(a, b Node) int { return cmp.Compare(a.ID, b.ID) }

// nodeList is the list of a cluster's nodes. Its slices are never changed in place.
type nodeList struct {
	index   uint64   // of the entry with the list; 0: it is the initial list
	nodes   []Node   // sorted by ID
	leaving []NodeID // nodes that are being removed
}

const (
	// maxAddress is the maximum length of a node's address. maxListBytes limits the encoded list of all nodes, so that
	// it fits into the state file.
	maxAddress   = 255
	maxListBytes = 1536
)

// Flags of a node in an encoded list.
const (
	flagLeaving = 1 << iota
	flagStandby // from catalog.StandbyLevel on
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
		return true // a deliberate bug, only in test builds
	}
	_, listed := l.get(id)
	return listed && !l.isLeaving(id)
}

// isLeaving reports whether a node is being removed.
func (l *nodeList) isLeaving(id NodeID) bool { return slices.Contains(l.leaving, id) }

// isStandby reports whether a node is listed as a standby.
func (l *nodeList) isStandby(id NodeID) bool {
	n, _ := l.get(id)
	return n.Standby
}

// hasStandby reports whether any node is listed as a standby.
func (l *nodeList) hasStandby() bool {
	return slices.ContainsFunc(l.nodes, func(n Node) bool { return n.Standby })
}

// level returns the lowest format level whose programs can read the list.
func (l *nodeList) level() catalog.Level {
	if l.hasStandby() {
		return catalog.StandbyLevel
	}
	return catalog.FirstLevel
}

// with returns a copy of the list in which node n is added or replaced. The copy's index is 0, because it is in no log
// entry yet.
func (l *nodeList) with(n Node) nodeList {
	nodes := slices.DeleteFunc(slices.Clone(l.nodes), func(o Node) bool { return o.ID == n.ID })
	at, _ := slices.BinarySearchFunc(nodes, n, compareNodes)
	return nodeList{nodes: slices.Insert(nodes, at, n), leaving: l.leaving}
}

// appendList appends the encoded list of nodes to b, without l.index.
func appendList(b []byte, l *nodeList) []byte {
	b = binary.LittleEndian.AppendUint16(b, uint16(len(l.nodes)))
	for _, n := range l.nodes {
		b = binary.LittleEndian.AppendUint16(b, uint16(n.ID))
		flags := bitIf(l.isLeaving(n.ID), flagLeaving) | bitIf(n.Standby, flagStandby)
		b = append(b, byte(flags), byte(len(n.Address)))
		b = append(b, n.Address...)
	}
	return b
}

// appendIndexedList appends the encoded list of nodes to b, preceded by the index of the log entry that it comes from.
func appendIndexedList(b []byte, l *nodeList) []byte {
	return appendList(binary.LittleEndian.AppendUint64(b, l.index), l)
}

// readList decodes a list of nodes that appendList has encoded. The result's index is 0.
func readList(r *field.Reader) (l nodeList) {
	last := NodeID(0)
	for count := r.Uint16(); count > 0; count-- {
		id, flags := NodeID(r.Uint16()), r.Byte()
		address := string(r.Bytes(uint64(r.Byte())))
		if r.Failed() || id <= last || id > MaxNodeID || flags > flagLeaving|flagStandby {
			r.Fail("its list of nodes is invalid")
			return nodeList{}
		}
		if flags&flagLeaving != 0 {
			l.leaving = append(l.leaving, id)
		}
		l.nodes = append(l.nodes, Node{ID: id, Address: address, Standby: flags&flagStandby != 0})
		last = id
	}
	return l
}

// readIndexedList decodes a list of nodes that is preceded by the index of the log entry that it comes from.
func readIndexedList(r *field.Reader) nodeList {
	index := r.Uint64()
	l := readList(r)
	l.index = index
	return l
}

// nodeListIn returns the encoded list of nodes if the raft entry contains one, and otherwise nil.
func nodeListIn(e *pb.Entry) []byte {
	body := controlBodyIn(e)
	if len(body) == 0 || body[0] != controlNodes {
		return nil
	}
	return body[1:]
}

// Nodes returns the cluster's nodes, sorted by ID. Until this node is in a cluster, it returns Config.Nodes. The core
// never modifies the returned slice.
func (c *Core) Nodes() []Node {
	if !c.state.inCluster() {
		return c.cfg.Nodes
	}
	return c.state.nodeList.nodes
}

// knownNodes returns the cluster's nodes and, without addresses, any other nodes that have sent messages to this one.
func (c *Core) knownNodes() []Node {
	nodes := c.Nodes()
	for _, id := range c.unlistedSenders {
		if at, listed := slices.BinarySearchFunc(nodes, Node{ID: id}, compareNodes); !listed {
			nodes = slices.Insert(slices.Clone(nodes), at, Node{ID: id})
		}
	}
	return nodes
}

// others returns the numbers of all known nodes, without this one. Standbys come last, because they are far away.
func (c *Core) others() []NodeID {
	var near, far []NodeID
	for _, id := range c.otherIDs(c.knownNodes()) {
		if c.state.nodeList.isStandby(id) {
			far = append(far, id)
		} else {
			near = append(near, id)
		}
	}
	return append(near, far...)
}

// otherIDs returns the numbers of nodes, without that of this node.
func (c *Core) otherIDs(nodes []Node) (ids []NodeID) {
	for _, n := range nodes {
		if n.ID != c.cfg.Self {
			ids = append(ids, n.ID)
		}
	}
	return ids
}

// noteSender remembers the sender of a message if it is not in the list of nodes, so that this node can respond to it.
func (c *Core) noteSender(id NodeID) {
	_, listed := slices.BinarySearchFunc(c.Nodes(), Node{ID: id}, compareNodes)
	if !listed && !slices.Contains(c.unlistedSenders, id) {
		c.unlistedSenders = append(c.unlistedSenders, id)
		c.nodesChanged = true
	}
}

// adoptNodeList adopts l as the list of the cluster's nodes, unless it is empty or older than the current list.
func (c *Core) adoptNodeList(l nodeList) {
	if len(l.nodes) == 0 || l.index < c.state.nodeList.index {
		return
	}
	if err := l.level().Check(c.cfg.MaxLevel); err != nil {
		c.fail(fmt.Errorf("the list of nodes has %w", err))
		return
	}
	c.state.nodeList = l
	c.state.level = max(c.state.level, l.level()) // a new node gets the list before any entry
	c.unlistedSenders = nil                       // they were unlisted according to the old list
	c.nodesChanged = true
}

// applyNodeList applies a committed entry that changes the list of the cluster's nodes. The log cleaner may remove the
// entry once it is visible to readers, so the node first saves the new list in its state file.
func (c *Core) applyNodeList(index uint64, body []byte) error {
	r := field.NewReader(body)
	l := readList(&r)
	if r.End() != nil {
		return fmt.Errorf("list of nodes in entry %d: %w", index, ErrEntry)
	}
	c.raftLog.applied = index
	l.index = index
	if index <= c.state.nodeList.index {
		return nil // the node already has this list or a newer one, from its state file or from a raft snapshot
	}
	c.adoptNodeList(l)
	c.saveMembership()
	return nil
}

// nodeListIsCurrent reports whether this leader has applied the last change to the list of the cluster's nodes. Until
// then, it cannot tell whether a request to add or remove a node is invalid, or already fulfilled.
func (c *Core) nodeListIsCurrent() bool {
	return c.catalogIsCurrent() && c.membership.nodeListIndex <= c.visibleIndex
}

// proposeNodeList proposes an entry with a new list of nodes. The error is ErrChanging if the caller must try again
// later.
func (c *Core) proposeNodeList(l nodeList) error {
	if size := len(appendList(nil, &l)); size > maxListBytes {
		return fmt.Errorf("the list of nodes would have %d bytes: at most %d are possible", size, maxListBytes)
	}
	c.processReady()
	if c.err != nil || !c.leads() {
		return ErrNotLeader
	}
	// Only one change of the list may be in progress.
	if !c.nodeListIsCurrent() {
		return ErrChanging
	}
	a := c.newInternalEntry(appendList([]byte{controlNodes}, &l))
	c.propose(a)
	c.processReady()
	switch {
	// The entry has an index only if raft has appended it.
	case a.Index > 0:
		c.membership.nodeListIndex = a.Index
		return nil
	case a.Err == nil || errors.Is(a.Err, ErrNotLeader): // leadership is being transferred
		return ErrChanging
	}
	return a.Err
}

// pendingAdd holds the arguments of an AddNode call while a single server starts raft, which it needs to add the node.
type pendingAdd struct {
	node        Node
	selfAddress string // this server's own address
}

// AddNode adds a node to the cluster's list of nodes, which allows it to join, or changes its address. Only the leader
// can do this. self is the leader's own address, which replaces the listed one unless it is empty. A single server
// first starts raft, and appends wait in the meantime. The error is ErrChanging if the caller must try again.
//
// n.Standby matters only for a new node, because only [Core.Switch] changes it.
//
// The change may still fail after AddNode has returned. It is done when [Core.Nodes] has it.
func (c *Core) AddNode(n Node, self string) error {
	defer c.recoverPanic()
	switch {
	case c.err != nil || c.closing || !c.leads() && c.pendingAdd == nil && !c.willLead():
		return ErrNotLeader
	case n.ID < 1 || n.ID > MaxNodeID:
		return fmt.Errorf("add node %d: its number must be between 1 and %d", n.ID, MaxNodeID)
	case len(n.Address) > maxAddress || len(self) > maxAddress:
		return fmt.Errorf("add node %d: an address must have at most %d bytes", n.ID, maxAddress)
	case c.readOnlyErr != nil:
		return fmt.Errorf("add node %d: %w", n.ID, c.readOnlyErr)
	case !c.leads() || c.pendingAdd != nil:
		return fmt.Errorf("add node %d: %w", n.ID, ErrChanging)
	}
	if err := c.checkStandby(&n); err != nil {
		return fmt.Errorf("add node %d: %w", n.ID, err)
	}
	if c.singleServer == nil {
		return c.addNode(n, self)
	}
	if n.ID != c.cfg.Self {
		// A single server must start raft before it can add another node, so remember the request.
		c.pendingAdd = &pendingAdd{n, self}
		return nil // Ready calls switchToRaft
	}
	// A single server is changing its own address.
	c.adoptNodeList(c.state.nodeList.with(n)) // no other node needs to know
	c.saveState(nil)
	return nil
}

// addNode implements AddNode on a leader that runs raft: it proposes a list of nodes that includes n. self, unless it
// is empty, replaces the leader's own address in that list.
func (c *Core) addNode(n Node, self string) error {
	c.processReady() // use the latest list
	list := c.state.nodeList
	if c.err != nil || !c.leads() {
		return ErrNotLeader
	}
	// Refuse while an earlier change of the list is not applied yet, or while a node is being removed.
	if !c.nodeListIsCurrent() || len(list.leaving) > 0 {
		return fmt.Errorf("add node %d: %w", n.ID, ErrChanging)
	}
	if self != "" {
		list = list.with(Node{ID: c.cfg.Self, Address: self, Standby: list.isStandby(c.cfg.Self)})
	}
	for _, o := range list.nodes {
		if o.ID != n.ID && o.Address == n.Address && n.Address != "" {
			return fmt.Errorf("add node %d: %s is the address of node %d", n.ID, n.Address, o.ID)
		}
	}
	list = list.with(n)
	if slices.Equal(list.nodes, c.state.nodeList.nodes) {
		return nil
	}
	if err := c.proposeNodeList(list); err != nil {
		return fmt.Errorf("add node %d: %w", n.ID, err)
	}
	return nil
}

// Remove removes nodes from the cluster, all at once. Only the leader can do this. The error is ErrChanging if the
// caller must try again. The nodes are removed when [Core.Nodes] does not have them any more.
func (c *Core) Remove(ids ...NodeID) error {
	defer c.recoverPanic()
	c.processReady() // use the latest list
	// A single server that is adding a second node may not lead while it starts raft, but soon will.
	addingSecondNode := c.pendingAdd != nil
	switch {
	case c.err != nil || !c.leads() && !addingSecondNode:
		return ErrNotLeader
	case c.singleServer != nil && !addingSecondNode:
		return errSingleServer
	case addingSecondNode || !c.nodeListIsCurrent() || len(c.state.nodeList.leaving) > 0:
		return fmt.Errorf("remove nodes %v: %w", ids, ErrChanging)
	}
	list := c.state.nodeList
	list.leaving = slices.Compact(slices.Sorted(slices.Values(ids)))
	for _, id := range ids {
		if _, listed := list.get(id); !listed {
			return fmt.Errorf("remove node %d: it is not in the cluster", id)
		}
	}
	if !slices.ContainsFunc(list.nodes, func(n Node) bool { return !n.Standby && list.mayJoin(n.ID) }) {
		return fmt.Errorf("remove nodes %v: no node that may vote would remain", ids)
	}
	leaves := func(p PeerID) bool { return slices.Contains(ids, p.Node()) }
	remaining := len(slices.DeleteFunc(peerIDs(c.conf().GetVoters()), leaves))
	inSync := len(slices.DeleteFunc(c.inSync(), leaves))
	switch {
	case remaining < max(c.cfg.Quorum, 1):
		return fmt.Errorf("remove nodes %v: the number of voters would fall to %d, but the configured quorum is %d",
			ids, remaining, max(c.cfg.Quorum, 1))
	case inSync < remaining/2+1:
		return fmt.Errorf("remove nodes %v: too few of the remaining voters are in sync (%d of %d), "+
			"so the cluster would stop: start or replace the others first", ids, inSync, remaining)
	}
	if err := c.proposeNodeList(list); err != nil {
		return fmt.Errorf("remove nodes %v: %w", ids, err)
	}
	return nil
}

// tickNodeList lets the leader bring raft's membership in line with the cluster's list of nodes and their addresses. It
// invites listed nodes that are not members yet, and removes the nodes that the list marks as leaving.
func (c *Core) tickNodeList() {
	// A single server runs without raft. If AddNode has made it start raft, that call is still pending, so retry it.
	if add := c.pendingAdd; add != nil {
		if err := c.addNode(add.node, add.selfAddress); !errors.Is(err, ErrChanging) {
			c.pendingAdd = nil
		}
	}
	c.processReady() // use the latest list
	if c.err != nil || !c.leads() {
		return
	}
	if len(c.state.nodeList.leaving) > 0 {
		c.removeLeavingNodes()
		return
	}
	raftMembers := members(c.conf())
	for _, n := range c.state.nodeList.nodes {
		isMember := slices.ContainsFunc(raftMembers, func(p PeerID) bool { return p.Node() == n.ID })
		if !isMember && c.ticks%helloTicks == 0 {
			c.sendHello(n.ID, KindHello, c.helloNonce())
		}
	}
}

// removeLeavingNodes takes the next step in removing nodes from the cluster. They leave raft's membership first, and
// only then the list of nodes, because their addresses are needed for as long as they vote.
func (c *Core) removeLeavingNodes() {
	if c.confChangePending() {
		return // that change may add one of the leaving nodes
	}
	l := &c.state.nodeList
	changes := removals(members(c.conf()), func(p PeerID) bool { return l.isLeaving(p.Node()) })
	if len(changes) > 0 {
		_ = c.changeMembers(changes) // if it fails, the next tick tries again
		return
	}
	isLeaving := func(n Node) bool { return l.isLeaving(n.ID) }
	rest := nodeList{nodes: slices.DeleteFunc(slices.Clone(l.nodes), isLeaving)}
	_ = c.proposeNodeList(rest) // as above
}
