package health

import (
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// CanStop says whether a node may be stopped, and why.
func (c *Cluster) CanStop(node uint16) api.StopVerdict {
	if reasons := c.Obstacles(node); len(reasons) > 0 {
		return api.StopVerdict{Node: node, Reasons: reasons}
	}
	return api.StopVerdict{Node: node, CanStop: true, Reasons: []string{c.Remaining(node)}}
}

// Obstacles returns the reasons why a node must not be stopped, or nil if it may.
func (c *Cluster) Obstacles(node uint16) (reasons []string) {
	no := func(format string, args ...any) { reasons = append(reasons, fmt.Sprintf(format, args...)) }
	if c.Node(node) == nil {
		no("node %d is not in this cluster", node)
		return reasons
	}
	for _, n := range c.Nodes {
		if n.ID == node {
			continue
		}
		switch {
		case c.Leader != nil && !slices.Contains(c.Leader.Cluster.Voters, n.ID):
			// The cluster does not need it. A fourth node remains a learner until there is a fifth.
		case n.Err != nil:
			no("%s", n.NoResponse())
		case n.Status.Failed != "":
			no("%s", n.failed())
		case n.Status.Role == api.RoleWaiting || n.Status.Role == api.RoleJoining:
			no("node %d is still %s", n.ID, n.Status.Role)
		case n.Status.Cluster.Changing:
			// It still votes with the old membership.
			no("node %d has not completed a change of the membership", n.ID)
		}
	}
	if c.Leader == nil {
		no("no node leads")
		return reasons
	}
	if reason := c.OnlyAccessToBucket(node); reason != "" {
		no("%s", reason)
	}
	led := c.Leader.Cluster
	for _, n := range c.Nodes {
		if n.ID == node || n.Err != nil || !c.IsMember(n.ID) {
			continue
		}
		if other := n.Status.Cluster; other.ID != led.ID {
			no("node %d belongs to another cluster, %s: check its data directory", n.ID, other.ID)
		} else if n.Status.Role != api.RoleRemoved && !sameNodes(other.Voters, led.Voters) {
			no("node %d does not know the latest membership (its voters are %v, the leader's %v)", n.ID, other.Voters, led.Voters)
		} else if !c.follows(n.ID) && slices.Contains(led.Voters, n.ID) {
			no("node %d has not heard from the leader", n.ID)
		}
	}
	left := 0
	for _, v := range led.Voters {
		r := c.Replica(v)
		switch {
		case v == node:
		case v == led.Node || r != nil && r.InSync:
			left++
		case r == nil:
			no("the leader has not heard from node %d", v)
		case r.Lag == nil:
			no("node %d is not in sync: its lag is unknown", v)
		default:
			no("node %d is not in sync: lag %s, last contact %s ago", v, units.Count(*r.Lag, "record"), units.Duration(time.Duration(r.LastContactMillis)*time.Millisecond))
		}
	}
	if need := c.needed(); left < need {
		no("without node %d, %d of %s would be in sync, and appends need %d", node, left, units.Count(len(led.Voters), "voter"), need)
	}
	return reasons
}

// IsMember reports whether a node is in the leader's membership. There must be a leader.
func (c *Cluster) IsMember(node uint16) bool {
	led := c.Leader.Cluster
	return slices.Contains(led.Voters, node) || slices.Contains(led.Learners, node)
}

// needed returns how many voters must be in sync for appends: the quorum, and at least a majority.
func (c *Cluster) needed() int {
	return max(c.Leader.Cluster.Quorum, len(c.Leader.Cluster.Voters)/2+1)
}

func sameNodes(a, b []uint16) bool {
	a, b = slices.Sorted(slices.Values(a)), slices.Sorted(slices.Values(b))
	return slices.Equal(a, b)
}

// Remaining says how many voters are in sync without a node that may be stopped.
func (c *Cluster) Remaining(node uint16) string {
	led := c.Leader.Cluster
	if !slices.Contains(led.Voters, node) {
		return fmt.Sprintf("node %d is not a voter; %s, and appends need %d", node, VotersInSync(c.InSync(), len(led.Voters)), c.needed())
	}
	left := len(led.Voters) - 1 // all others are in sync
	text := fmt.Sprintf("without node %d, %s, and appends need %d", node, VotersInSync(left, len(led.Voters)), c.needed())
	if led.Node == node {
		text += "; it leads, and hands over to another node when you stop it"
	}
	return text
}
