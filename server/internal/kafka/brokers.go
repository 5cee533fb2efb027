package kafka

import (
	"cmp"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
)

// brokers is what Kafka's clients learn about the nodes.
type brokers struct {
	id      string
	nodes   []node
	self    int32
	leader  int32 // -1: unknown
	epoch   int32
	voters  []int32 // have a copy of each partition
	inSync  []int32
	offline []int32 // voters that are not in nodes
	unknown error   // why there is no leader
}

type node = kmsg.MetadataResponseBroker

// nodes returns the addresses of nodes. The client reaches a server without an address as it has reached it now. Like Kafka, it
// leaves out the nodes that lack the client's listener.
func (s *session) nodes(all []api.NodeStatus) (nodes []node) {
	for _, n := range all {
		address := cmp.Or(n.Address, s.LocalAddr().String())
		if s.External() {
			address = n.External
		}
		host, port, err := net.SplitHostPort(address)
		if err != nil {
			continue
		}
		number, _ := strconv.Atoi(port) // the addresses of nodes were checked
		out := node{NodeID: int32(n.Node), Host: host, Port: int32(number)}
		if n.Rack != "" {
			out.Rack = &n.Rack
		}
		nodes = append(nodes, out)
	}
	return nodes
}

// brokers describes the cluster.
func (s *session) brokers() brokers {
	c := s.caller.Nodes()
	b := brokers{id: c.ID, self: int32(c.Node), leader: int32(c.Leader), epoch: s.caller.Epoch(), nodes: s.nodes(liveNodes(c))}
	for _, v := range c.Voters {
		b.voters = append(b.voters, int32(v))
		// Only the leader knows which voters lag.
		lags := slices.ContainsFunc(c.Replicas, func(r api.ReplicaStatus) bool { return r.Node == v && r.Kind == "voter" && !r.InSync })
		switch {
		case b.find(int32(v)) == nil:
			b.offline = append(b.offline, int32(v))
		case !lags:
			b.inSync = append(b.inSync, int32(v))
		}
	}
	if b.leader == 0 || b.find(b.leader) == nil {
		b.leader, b.unknown = -1, kerr.LeaderNotAvailable
	}
	if i := slices.Index(b.voters, b.leader); i > 0 { // otherwise Kafka's tools want to move the leader to the first one
		b.voters[0], b.voters[i] = b.voters[i], b.voters[0]
	}
	return b
}

// find returns the node with this number, or nil if it is down or unknown.
func (b *brokers) find(id int32) *node {
	for i := range b.nodes {
		if b.nodes[i].NodeID == id {
			return &b.nodes[i]
		}
	}
	return nil
}

// liveNodes leaves out nodes that are down, as Kafka does, because some calls of clients need an answer from each node. A
// node that reaches no majority may itself be cut off, so it names all nodes.
func liveNodes(c *api.ClusterStatus) (live []api.NodeStatus) {
	voters := 0
	for _, n := range c.Nodes {
		if n.Connected || n.Node == c.Leader {
			live = append(live, n)
		}
		if n.Connected && slices.Contains(c.Voters, n.Node) {
			voters++
		}
	}
	if voters <= len(c.Voters)/2 {
		return c.Nodes
	}
	return live
}

// metadataWait limits how long a node tries to catch up before it describes topics. kcat gives up after 5 s.
const metadataWait = 4 * time.Second

// catchUp waits until this node has a leader and all changes of topics. Clients ask any node about a topic that they have
// just changed, and kafka-go does not retry if the topic or its leader is missing.
func (s *session) catchUp() {
	_, _ = s.caller.ReadIndex(metadataWait) // after an error, the node answers with what it knows
}

// isSelf reports whether a text is the number of this node.
func (b *brokers) isSelf(text string) bool {
	n, err := strconv.ParseInt(text, 10, 32)
	return err == nil && int32(n) == b.self
}
