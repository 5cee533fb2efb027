package broker

import (
	"slices"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/cluster"
)

// All voters store every partition, but Kafka's clients are told of only as many replicas as they have asked for.
// docs/internals/replication-factor.md has the design.

// Replicas chooses up to factor of the voters h for a partition, beginning with its leader. It prefers those that are
// fit, and then those in racks that have no replica yet. Marking other voters as unfit never removes a fit one from the
// result.
func (h Homes) Replicas(partition uint32, leader uint16, factor int) (chosen Homes) {
	var others Homes
	for _, n := range h {
		if n.Node == leader {
			chosen = append(chosen, n)
		} else {
			others = append(others, n)
		}
	}
	// A replay takes turns among the replicas by partition number, so the choice must change more slowly than that.
	first := int(partition) / factor % max(len(others), 1)
	others = slices.Concat(others[first:], others[:first])
	inNewRack := func(n Home) bool {
		return n.Fit && n.Rack != "" && !slices.ContainsFunc(chosen, func(o Home) bool { return o.Rack == n.Rack })
	}
	for _, wanted := range []func(Home) bool{inNewRack, func(n Home) bool { return n.Fit }, func(Home) bool { return true }} {
		for _, n := range others {
			if len(chosen) < factor && !slices.Contains(chosen, n) && wanted(n) {
				chosen = append(chosen, n)
			}
		}
	}
	return chosen
}

// isListed returns a function that reports whether a consumer that takes this node for a partition's leader also knows
// another node as its replica. Java's consumer reads from no other nodes, and would get no records at all.
func (r *Redirector) isListed(c *Caller, partition uint32) func(node uint16) bool {
	policy, _ := c.broker.Policy(partition)
	factor := int(policy.ReplicationFactor)
	if factor == 0 {
		return func(uint16) bool { return true }
	}
	// The consumer's metadata may come from a node that takes other voters for unfit. It still lists the remaining ones
	// of this choice, for which all count as fit.
	voters := slices.Clone(r.Voters.Homes())
	for i := range voters {
		voters[i].Fit = true
	}
	chosen := voters.Replicas(partition, uint16(c.broker.Self), factor)
	return func(node uint16) bool {
		return slices.ContainsFunc(chosen, func(n Home) bool { return n.Node == node })
	}
}

// replicaFor returns the one of the candidates that serves a partition, or false if the partition lists none of them.
// The partitions of a topic usually have consecutive numbers, so they are divided evenly. All consumers of a partition
// get the same replica, and so share its cache.
func (r *Redirector) replicaFor(c *Caller, partition uint32, candidates []cluster.ReadReplica) (core.NodeID, bool) {
	isListed := r.isListed(c, partition)
	listed := slices.DeleteFunc(slices.Clone(candidates), func(n cluster.ReadReplica) bool { return !isListed(uint16(n.Node)) })
	if len(listed) == 0 {
		return 0, false
	}
	return listed[int(partition)%len(listed)].Node, true
}
