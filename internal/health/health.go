// Package health diagnoses a cluster from the statuses of its nodes. It lists problems with advice for the operator,
// and decides whether a node can safely be stopped, added or removed. zue-client, zue-deploy and the web console share
// these rules.
//
// The returned texts may contain strings that a server has sent, so escape them before printing them.
package health

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// Node is the result of asking one node for its status.
type Node struct {
	ID      uint16
	Address string // "" if unknown
	// Status is nil if the node did not respond, in which case Err says why.
	Status *api.Status
	Err    error
	// JSON is the raw response, which may have more fields than Status. It came from the address Dialed, at the time
	// Received.
	JSON     []byte
	Dialed   string
	Received time.Time
}

// AddressAdvice is the advice to print when a client cannot reach a node although other nodes can.
const AddressAdvice = "start the nodes with an --advertise that it can reach, " +
	"or with --external-listen and --external-advertise, and connect to that port"

// NoResponse returns a message that says why the node did not return its status, and what to do. n.Err must not be nil.
func (n *Node) NoResponse() string {
	if refusal, ok := errors.AsType[*wire.Error](n.Err); ok && refusal.Code == wire.CodeOverloaded {
		return fmt.Sprintf(
			"node %d is running, but refuses the request (%s): if this lasts, look at its log and its metrics",
			n.ID, refusal.Message)
	}
	cause := n.Err.Error()
	if errno := syscall.Errno(0); errors.As(n.Err, &errno) {
		cause = errno.Error() // without the address, which the error repeats
	}
	return fmt.Sprintf("node %d does not respond (%s): start it, or check its address", n.ID, cause)
}

// failureMessage returns the message for a node that refuses appends because its log has failed.
func (n *Node) failureMessage() string {
	return fmt.Sprintf("node %d refuses appends (%s): correct the cause and restart it", n.ID, n.Status.Failed)
}

// Cluster holds the statuses of all nodes of a cluster. A single server leads a cluster of one node.
type Cluster struct {
	Nodes  []Node      // sorted by ID
	Leader *api.Status // status of the leader with the latest term; nil if no leader has responded
}

// NewCluster sorts the nodes, and finds their leader. Status.Cluster must be set in each status.
func NewCluster(nodes []Node) Cluster {
	slices.SortFunc(nodes, func(x, y Node) int { return cmp.Compare(x.ID, y.ID) })
	c := Cluster{Nodes: nodes}
	for _, n := range nodes {
		leads := n.Status != nil && (n.Status.Role == api.RoleLeader || n.Status.Role == api.RoleAlone)
		if leads && (c.Leader == nil || n.Status.Cluster.Term > c.Leader.Cluster.Term) {
			c.Leader = n.Status
		}
	}
	return c
}

// Node returns a node, or nil if the cluster does not have it.
func (c *Cluster) Node(id uint16) *Node {
	for i := range c.Nodes {
		if c.Nodes[i].ID == id {
			return &c.Nodes[i]
		}
	}
	return nil
}

// Replica returns a node's replication progress as the leader sees it, or nil if it is unknown.
func (c *Cluster) Replica(id uint16) (found *api.ReplicaStatus) {
	if c.Leader == nil {
		return nil
	}
	for i := range c.Leader.Cluster.Replicas {
		// A node that rejoins after losing data gets a new Raft identity, so it can be listed twice for a while. Prefer
		// the entry that is in sync, and otherwise the one that the leader has heard from last.
		r := &c.Leader.Cluster.Replicas[i]
		if r.Node != id {
			continue
		}
		if found == nil || r.InSync || !found.InSync && r.LastContactMillis < found.LastContactMillis {
			found = r
		}
	}
	return found
}

// InSync returns the number of voters that are in sync, including the leader. There must be a leader.
func (c *Cluster) InSync() int {
	count := 0
	for _, v := range c.Leader.Cluster.Voters {
		if r := c.Replica(v); v == c.Leader.Cluster.Node || r != nil && r.InSync {
			count++
		}
	}
	return count
}

// Unready returns "" if the cluster accepts appends and all nodes in ids are in sync. Otherwise it returns the reason,
// such as "no node leads" or "node 2 is behind by 5 records".
func (c *Cluster) Unready(ids ...uint16) string {
	switch {
	case c.Leader == nil:
		return "no node leads"
	case c.Leader.Failed != "":
		return "the leader refuses appends: " + c.Leader.Failed
	case c.Leader.Role == api.RoleAlone:
		return ""
	case c.InSync() < c.requiredInSync():
		return fmt.Sprintf("%s in sync, and appends need %d", english.Plural(c.InSync(), "node is", "nodes are"),
			c.requiredInSync())
	}
	for _, id := range ids {
		switch r := c.Replica(id); {
		case id == c.Leader.Cluster.Node:
		case r == nil || r.Lag == nil || !c.follows(id):
			return fmt.Sprintf("node %d is not connected to the leader", id)
		case !r.InSync:
			return fmt.Sprintf("node %d is behind by %s", id, units.Count(*r.Lag, "record"))
		}
	}
	return ""
}

// follows reports whether a node's own status names the current leader. The leader's view is not enough: after a quick
// restart, it still counts the node as in sync because of what the previous process reported.
func (c *Cluster) follows(id uint16) bool {
	n := c.Node(id)
	return n != nil && n.Status != nil && n.Status.Cluster.Leader == c.Leader.Cluster.Node
}

// VotersInSync returns text such as "2 of 3 voters are in sync".
func VotersInSync(inSync, voters int) string {
	return fmt.Sprintf("%d of %s %s in sync", inSync, units.Count(voters, "voter"), units.Verb(inSync, "is", "are"))
}
