package server

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/conf"
	"github.com/zue-log/zue/replication/core"
)

// cluster is what a server knows about its cluster. A single server is a cluster with one node.
type cluster struct {
	self core.NodeID
	conf *conf.Conf
	// advertised is MemberOptions.Advertise.
	advertised string
	peers      *peerNetwork
	// memberWarnings returns the member's own warnings for the status. inSyncChanges returns how often a replica got in
	// sync or fell out of sync.
	memberWarnings func() []string
	inSyncChanges  func() uint64

	role  atomic.Pointer[core.BasicStatus] // as the node has last reported it; it reports nothing while it is alone
	only  atomic.Bool                      // the last known state had no other node
	mu    sync.Mutex
	id    uint64      // 0: the node is in no cluster yet
	nodes []core.Node // with an address, sorted by ID; never changed in place
}

// setNodes is called by the node with all nodes with which it exchanges messages. Nodes that are not in the list of the
// cluster have no address.
func (k *cluster) setNodes(nodes []core.Node) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.nodes = slices.DeleteFunc(slices.Clone(nodes), func(n core.Node) bool { return n.Address == "" && n.ID != k.self })
	if len(k.nodes) > 1 {
		k.only.Store(false)
	}
	k.connect()
}

// observe updates the cluster with the node's status.
func (k *cluster) observe(st *core.Status) {
	k.only.Store(st.Alone)
	k.mu.Lock()
	defer k.mu.Unlock()
	if st.Role != core.RoleWaiting && st.Cluster != k.id {
		k.id = st.Cluster
		k.connect()
	}
}

// connect tells the transport about the other nodes. The caller holds k.mu.
func (k *cluster) connect() {
	c := transport.Cluster{ID: k.id, Address: k.lookup(k.self), Peers: map[uint16][]string{}}
	for _, n := range k.nodes {
		if n.ID == k.self {
			continue
		}
		addresses := []string{n.Address}
		if there, ok := k.conf.Node(n.ID); ok && there.Address() != n.Address {
			addresses = append(addresses, there.Address())
		}
		c.Peers[uint16(n.ID)] = addresses
	}
	if err := k.peers.SetCluster(c); err != nil {
		k.peers.logger.Error("cannot connect to the nodes of the cluster", "err", err) // cannot happen: no address is empty
	}
}

// alone reports whether this was the only node of its cluster at the last look.
func (k *cluster) alone() bool { return k.only.Load() }

// errRemoved refuses the clients of a node whose records, topics and users no longer change.
var errRemoved = &wire.Error{Code: wire.CodeNotLeader, Message: "this node was removed from the cluster: use another node"}

// removed reports whether this node knows that it was removed from the cluster.
func (k *cluster) removed() bool {
	st := k.role.Load()
	return st != nil && st.Role == core.RoleRemoved
}

// list returns the nodes of the cluster. The caller must not change it.
func (k *cluster) list() []core.Node {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.nodes
}

// address returns the host:port of a node, or "" if it is unknown.
func (k *cluster) address(id core.NodeID) string {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.lookup(id)
}

// lookup is like address, for callers that hold k.mu.
func (k *cluster) lookup(id core.NodeID) string {
	if id == k.self && k.advertised != "" {
		return k.advertised
	}
	for _, n := range k.nodes {
		if n.ID == id {
			return n.Address
		}
	}
	return ""
}

// knows reports whether a node is in the list of the cluster.
func (k *cluster) knows(id core.NodeID) bool {
	return slices.ContainsFunc(k.list(), func(n core.Node) bool { return n.ID == id })
}

// notLeader returns the refusal of a request that only the leader can answer. leader is 0 if no leader is known.
func (k *cluster) notLeader(leader core.NodeID) *wire.Error {
	e := &wire.Error{Code: wire.CodeNotLeader}
	switch addr := k.address(leader); {
	case leader == 0:
		e.Message = "this node is not the leader, and knows no leader: retry, or try another node"
	case leader == k.self:
		e.Message = "this node is transferring leadership: retry"
	case addr == "":
		e.Message = fmt.Sprintf("this node is not the leader: send the request to node %d, whose address this node does not know", leader)
	default:
		e.Leader, e.Message = addr, fmt.Sprintf("this node is not the leader: send the request to node %d at %s", leader, addr)
	}
	return e
}

// nodeList returns the numbers and addresses of nodes, for messages.
func (k *cluster) nodeList(ids []core.NodeID) string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = fmt.Sprintf("node %d", id)
		if addr := k.address(id); addr != "" {
			names[i] += " at " + addr
		}
	}
	return strings.Join(names, ", ")
}

// checkNew checks the address of a node that is to be added. It returns the address at which that node reaches this
// one. reached is the address at which the client reached this server.
func (k *cluster) checkNew(n core.Node, reached string) (own string, err error) {
	loopback, err := checkAddress(n.Address)
	if err != nil {
		return "", fmt.Errorf("address %q of node %d: %w", n.Address, n.ID, err)
	}
	for _, o := range k.list() {
		if o.Address == n.Address && o.ID != n.ID {
			return "", fmt.Errorf("%s is the address of node %d", n.Address, o.ID)
		}
	}
	if n.ID == k.self {
		return n.Address, nil
	}
	if own = k.address(k.self); k.advertised == "" && (own == "" || k.alone()) {
		own = reached
	}
	ownLoopback, err := checkAddress(own)
	switch {
	case err != nil:
		return "", fmt.Errorf("the address of this server, %q: %w; restart it with --advertise <host:port>", own, err)
	case own == n.Address:
		return "", fmt.Errorf("%s is the address of node %d, which is this server: each node needs a different address and a different number", own, k.self)
	case ownLoopback && !loopback:
		return "", fmt.Errorf("node %d at %s cannot reach this server at %s: name this server by an address that other machines can reach. "+
			"If it accepts only local connections, restart it with --listen 0.0.0.0. If its address is another one for other machines, set --advertise", n.ID, n.Address, own)
	case !ownLoopback && loopback:
		return "", fmt.Errorf("other machines cannot reach node %d at %s: use an address that all nodes and clients can reach", n.ID, n.Address)
	}
	return own, nil
}

// checkAddress returns an error if s is not an address at which a node can be reached. loopback reports whether only
// the same machine can reach it.
func checkAddress(s string) (loopback bool, err error) {
	host, port, err := net.SplitHostPort(s)
	if err != nil {
		return false, errors.New("must be host:port")
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return false, errors.New("the port must be a number from 1 to 65535")
	}
	ip := net.ParseIP(host)
	if host == "" || ip != nil && ip.IsUnspecified() {
		return false, errors.New("the host must be a name or an address at which other machines can reach it")
	}
	return strings.EqualFold(host, "localhost") || ip != nil && ip.IsLoopback(), nil
}
