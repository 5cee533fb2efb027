package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
)

// Listed returns the address that the leader has for a node, which is empty if the leader is a single server. It
// returns false if the leader does not know the node. There must be a leader.
func (c *Cluster) Listed(node uint16) (address string, known bool) {
	for _, n := range c.Leader.Cluster.Nodes {
		if n.Node == node {
			return n.Listed, true
		}
	}
	return "", false
}

// AgainstNumber returns a reason to reject the node id in a request to add or replace a node: the id of a new node is
// taken, or the node to replace does not exist. It returns "" if the id is acceptable. There must be a leader.
func (c *Cluster) AgainstNumber(n api.NewNode) string {
	listed, known := c.Listed(n.Node)
	switch {
	case !n.Replace && known && listed != n.Address:
		return fmt.Sprintf(`node %d is in the cluster already, at %s: choose another number, `+
			`or use "cluster replace" if that machine is gone`,
			n.Node, cmp.Or(listed, c.Node(n.Node).Address, n.Leader, "this server"))
	case known && n.Standby && !slices.Contains(c.Leader.Cluster.Standbys, n.Node):
		return fmt.Sprintf(`node %d is in the cluster already, and is no standby: remove it first, `+
			`or use "cluster switch"`, n.Node)
	case !n.Replace && !n.Standby && slices.Contains(c.Leader.Cluster.Standbys, n.Node):
		return fmt.Sprintf(`node %d is a standby: use "cluster switch" to make it a voter`, n.Node)
	case n.Replace && !known && !c.IsMember(n.Node):
		return fmt.Sprintf(`node %d is not in the cluster: use "cluster add" for a new node`, n.Node)
	}
	return ""
}

// AgainstAdding returns a reason to reject a request to add or replace a node, or "" if there is none. There must be a
// leader.
func (c *Cluster) AgainstAdding(n api.NewNode) string {
	if reason := c.AgainstNumber(n); reason != "" {
		return reason
	}
	if listed, known := c.Listed(n.Node); known && listed == n.Address { // a repeated request
		return ""
	}
	if old := c.Node(n.Node); old != nil && old.Status != nil {
		// The node to replace still responds. That is acceptable only if it is the same server, for example at a new
		// address. Its incarnation (like Kafka's directory id) identifies it.
		sameMachine := old.Address == n.Address || old.Status.Cluster.Incarnation == n.Incarnation
		if !sameMachine {
			return fmt.Sprintf("node %d still runs at %s: stop it first. To have all copies at any time, "+
				"add the new machine with another number "+
				"instead, and remove node %d afterwards", n.Node, cmp.Or(old.Address, n.Leader, "this server"), n.Node)
		}
	}
	// Do not grow the cluster while an existing node would start a new cluster, instead of rejoining, if it lost its
	// disk.
	if risks := c.BootstrapRisks(); !n.Replace && !n.Force && len(risks) > 0 {
		return fmt.Sprintf(
			"node %d was not added, because %s. To add it anyway, pass --force (in the API, \"force\": true)",
			n.Node, strings.Join(risks, "; "))
	}
	return ""
}

// AgainstRemoving returns a reason not to remove the given nodes from the cluster, or "" if there is none.
// It checks only that the remaining nodes can still read the records in tiered storage.
func (c *Cluster) AgainstRemoving(nodes []uint16) string {
	if reason := c.OnlyAccessToBucket(nodes...); reason != "" {
		return "no node was removed, because " + reason
	}
	return ""
}

// AgainstSwitching returns a reason not to make the given nodes the only voters, or "" if there is none. It checks only
// that they would delete no data that the leader keeps, and see its bucket. There must be a leader.
func (c *Cluster) AgainstSwitching(voters []uint16) string {
	for _, id := range voters {
		n := c.Node(id)
		if n == nil || n.Status == nil || slices.Contains(c.Leader.Cluster.Voters, id) {
			continue
		}
		if s := n.Status.Standby; s != nil && s.ShorterRetention {
			return fmt.Sprintf("nothing was switched, because node %d would delete data that the leader keeps: "+
				`start it with the same retention flags, which "zue-client status" lists`, id)
		}
		if b := n.Status.Bucket; c.Leader.Bucket != nil && (b == nil || b.Differs) {
			return fmt.Sprintf("nothing was switched, because node %d does not see the leader's bucket: "+
				"start it with the same --bucket, and check that it is mounted", id)
		}
	}
	return ""
}
