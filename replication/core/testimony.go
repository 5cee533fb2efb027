package core

import "github.com/zue-log/zue/replication/planted"

// Testimony is what a node says about its cluster when it connects to another node. From it, the recipient can tell
// that its own data directory was emptied or rolled back.
type Testimony struct {
	// Cluster is the id of the node's cluster, or 0 if it is in none.
	Cluster uint64
	// ListIndex is the index of the newest committed list of nodes that it knows.
	ListIndex uint64
}

// Verdict says whether another node's view of the cluster shows that this node's data directory was emptied or rolled
// back.
type Verdict int

// The verdicts that a node can reach about its own data directory from another node's testimony, which is what that
// node says about the cluster when it connects. See [Core.Judge].
const (
	// VerdictNone means that the testimony casts no doubt on the log.
	VerdictNone Verdict = iota
	// VerdictUndecided means that the node must apply more of its log before it can judge the testimony.
	VerdictUndecided
	// VerdictBootstrapped means that the node has started its own cluster only because its directory was empty.
	VerdictBootstrapped
	// VerdictRolledBack means that the node leads alone with a copy of its log from before the cluster grew.
	VerdictRolledBack
)

// Judge compares what another node says about its cluster (testimony) with this node's state, to detect that this
// node's data directory was emptied or rolled back. It only returns a verdict. Before acting on it, the caller must
// know that the other node is authentic, and really meant to contact this one. See docs/internals/bootstrap.md.
func (c *Core) Judge(testimony Testimony) Verdict {
	if testimony.Cluster == 0 || !c.state.inCluster() {
		return VerdictNone
	}
	if testimony.Cluster != c.state.cluster {
		// The other node expects a different cluster here. So this node has lost its data, and has formed a new cluster
		// by accident, unless an operator has restored this cluster or changed its nodes.
		if c.clusterIsDeliberate() {
			return VerdictNone
		}
		return VerdictBootstrapped
	}
	// A cluster's only voter commits every change to the list of nodes itself. So if the other node knows a newer list,
	// this node's log was rolled back. That is certain only when this node has applied its whole log.
	commitsAlone := c.state.isOnlyVoter() && len(c.state.latestConf().GetVotersOutgoing()) == 0
	otherKnowsNewerList := testimony.ListIndex > c.state.nodeList.index
	switch {
	case !commitsAlone || !otherKnowsNewerList:
		return VerdictNone
	case c.singleServer != nil || c.leads() && c.nodeListIsCurrent():
		// This node runs without Raft, or leads and has applied its last change to the list. Either way, the newer list
		// is missing from its log.
		return VerdictRolledBack
	}
	return VerdictUndecided // the newer list may be in an entry that is not applied yet
}

// clusterIsDeliberate reports whether an operator has shown that this cluster is meant to exist, and was not created by
// accident when a node started with an empty directory.
func (c *Core) clusterIsDeliberate() bool {
	if planted.Bug("empty directory proves a new cluster") {
		return true
	}
	restored := len(c.state.initialVoters) == 0 // only a cluster that began empty has initial voters
	nodesWereChanged := c.state.nodeList.index > 0
	return restored || nodesWereChanged
}

// mayBootstrap reports whether this node may take part in the first start of a cluster now.
func (c *Core) mayBootstrap() bool {
	if planted.Bug("bootstrap despite the bucket") { // a deliberate bug, only in test builds
		return true
	}
	return c.cfg.MayBootstrap == nil || c.cfg.MayBootstrap()
}
