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

// The results of [Core.Judge].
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

// Judge checks whether what another node says about its cluster shows that this node's data directory was emptied or
// rolled back. It changes nothing, because only the caller knows whether the other node is authentic, and has reached
// the address that it meant. See docs/internals/bootstrap.md.
func (c *Core) Judge(testimony Testimony) Verdict {
	if testimony.Cluster == 0 || c.st.phase < phaseActive {
		return VerdictNone
	}
	if testimony.Cluster != c.st.cluster {
		if c.intended() {
			return VerdictNone
		}
		return VerdictBootstrapped
	}
	// The only voter commits every list itself, so no other node can know a list that is not in its log.
	switch {
	case !c.st.alone() || len(c.st.latest().GetVotersOutgoing()) > 0 || testimony.ListIndex <= c.st.list.index:
		return VerdictNone
	case c.solo != nil || c.leads() && c.listIsCurrent():
		return VerdictRolledBack
	}
	return VerdictUndecided
}

// intended reports whether an operator has shown that this cluster is meant to exist, and is not the accident of a
// start with an empty directory. That is so if it was built from another log, in which case it has no initial voters,
// or if its list of nodes has been changed.
func (c *Core) intended() bool {
	if planted.Bug("empty directory proves a new cluster") {
		return true
	}
	return len(c.st.initialVoters) == 0 || c.st.list.index > 0
}

// mayBootstrap reports whether this node may take part in the first start of a cluster now.
func (c *Core) mayBootstrap() bool {
	if planted.Bug("bootstrap despite the bucket") {
		return true
	}
	return c.cfg.MayBootstrap == nil || c.cfg.MayBootstrap()
}
