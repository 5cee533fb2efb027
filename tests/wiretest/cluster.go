package wiretest

import (
	"fmt"
	"sync"
	"testing"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
)

// Cluster is a fake cluster for client tests. Its nodes are proxies in front of a single real server, so a test can
// change the leader instantly, without an election. It is safe for concurrent use.
type Cluster struct {
	// Nodes are the proxies, starting with node 1.
	Nodes []*Server
	// Member is the real server.
	Member *server.Member

	mu     sync.Mutex
	leader int // number of the leader; 0: none
	term   uint64
	hook   func(node int, f wire.Frame) *Action
	change func(node int, s *api.Status)
	gone   map[int]bool // nodes that were removed
}

// StartCluster starts a fake cluster, whose nodes are proxies in front of one real server. Node 1 poses as the leader,
// in an arbitrary term. The cluster is closed when the test ends.
func StartCluster(t testing.TB, nodes int) *Cluster {
	t.Helper()
	c := &Cluster{Member: StartMember(t), leader: 1, term: 3, gone: map[int]bool{}}
	c.mu.Lock() // until all nodes have started
	defer c.mu.Unlock()
	for i := range nodes {
		// c.act decides whether this proxy responds to a request itself, or forwards it.
		act := func(f wire.Frame) *Action { return c.act(i+1, f) }
		c.Nodes = append(c.Nodes, Start(t, Options{
			Member: c.Member,
			Status: act,
			Script: func(_ int, f wire.Frame) *Action { return act(f) },
		}))
	}
	return c
}

// Addresses returns the nodes' addresses.
func (c *Cluster) Addresses() (addresses []string) {
	for _, n := range c.Nodes {
		addresses = append(addresses, n.Address())
	}
	return addresses
}

// Lead makes a node the leader of a new term. 0 means that there is no leader.
func (c *Cluster) Lead(node int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leader = node
	c.term++
}

// Hook sets a function that sees each request to a fake node, and may override how it is handled. If the function
// returns nil, the request is handled normally. The calls are not concurrent, and must not use methods of the cluster.
func (c *Cluster) Hook(hook func(node int, f wire.Frame) *Action) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hook = hook
}

// ChangeStatus sets a function that may modify each status response before a node sends it.
func (c *Cluster) ChangeStatus(change func(node int, s *api.Status)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.change = change
}

// act decides how a fake node handles the request f. It returns nil to forward the request to the real server.
func (c *Cluster) act(node int, f wire.Frame) *Action {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.hook != nil {
		if a := c.hook(node, f); a != nil {
			return a
		}
	}
	needsLeader := Calls(f, api.ChangeTopics) || Calls(f, api.Transfer) ||
		Calls(f, api.RemoveNodes) || Calls(f, api.AddNode)
	switch f.Type {
	case wire.TypeAppendRequest, wire.TypePartitionAppendRequest, wire.TypeBatchAppendRequest,
		wire.TypeImportRequest, wire.TypeProducerRequest:
		needsLeader = true
	}
	switch {
	case needsLeader && c.leader != node:
		return NotLeader(c.leaderAddress())
	case Calls(f, api.Transfer):
		return c.transfer(f)
	case Calls(f, api.RemoveNodes):
		return c.remove(f)
	case Calls(f, api.AddNode):
		return Result(api.None{})
	case Calls(f, api.GetStatus):
		return Result(c.status(node))
	}
	return nil
}

// leaderAddress returns the address of the leader, or "" if there is none. c.mu must be held.
func (c *Cluster) leaderAddress() string {
	if c.leader == 0 {
		return ""
	}
	return c.Nodes[c.leader-1].Address()
}

// transfer handles a request to transfer the leadership of the fake cluster. c.mu must be held.
func (c *Cluster) transfer(f wire.Frame) *Action {
	m, err := Argument[api.NodeID](f)
	if err != nil || int(m.Node) > len(c.Nodes) {
		return Refuse(wire.CodeChangeRefused, fmt.Sprintf("node %d is no voter that is in sync", m.Node))
	}
	if m.Node == 0 { // 0 means any node, so take the next one
		m.Node = uint16(c.leader%len(c.Nodes) + 1)
	}
	c.leader = int(m.Node)
	return Result(api.NodeID{Node: m.Node})
}

// remove handles a request to remove nodes from the fake cluster. c.mu must be held.
func (c *Cluster) remove(f wire.Frame) *Action {
	m, err := Argument[api.NodeIDs](f)
	if err != nil {
		return Refuse(wire.CodeInvalidMessage, err.Error())
	}
	for _, n := range m.Nodes {
		c.gone[int(n)] = true
	}
	return Result(api.None{})
}

// status returns the real server's status, rewritten to look like that of the given fake node. c.mu must be held.
func (c *Cluster) status(node int) api.Status {
	s := c.Member.Status()
	cl := &api.ClusterStatus{
		ID:     s.Cluster.ID,
		Node:   uint16(node),
		Term:   c.term,
		Leader: uint16(c.leader),
		Quorum: len(c.Nodes)/2 + 1,
	}
	s.Role, s.Cluster, s.Warnings = "follower", cl, nil
	cl.Address = c.Nodes[node-1].Address()
	for i, n := range c.Nodes {
		if c.gone[i+1] {
			continue
		}
		cl.Voters = append(cl.Voters, uint16(i+1))
		cl.Nodes = append(cl.Nodes, api.NodeStatus{Node: uint16(i + 1), Address: n.Address(), Connected: true})
		if c.leader == node && i+1 != node {
			cl.Replicas = append(cl.Replicas, api.ReplicaStatus{
				Node: uint16(i + 1), Address: n.Address(), Kind: "voter", InSync: true, Lag: new(uint64),
				LastContactMillis: 120, Committed: s.CommittedOffset, End: s.EndOffset,
			})
		}
	}
	cl.LeaderAddress = c.leaderAddress()
	if c.leader == node {
		s.Role, cl.InSync = "leader", len(c.Nodes)
	}
	if c.change != nil {
		c.change(node, &s)
	}
	return s
}
