package watermark

import "github.com/zue-log/zue/replication/planted"

// Member is what the leader knows about another voter or learner when it decides how far the nodes may clean their
// logs.
type Member struct {
	MatchIndex    uint64   // index of the last entry that it has
	CompactedUpTo PerTopic // entry index up to which it has reported each topic as compacted; zero without a report
	// LeftBehind says that the cluster no longer keeps entries for the member, which will therefore need a state
	// transfer.
	LeftBehind bool
	// Reachable says that the leader has heard from it recently.
	Reachable bool
	// NeededForRepair says that the leader's log is damaged, so that the member may have the only intact copy.
	NeededForRepair bool
}

// Plan computes how far the leader can permit all nodes to rewrite segments and remove tombstones. Call Include for
// each other member of the cluster, and then Grant for the result.
type Plan struct {
	old   Limits // what the nodes are permitted now
	grant Grant  // the planned limits, which each member can lower
}

// NewPlan begins the leader's computation of how far all nodes may clean their logs. The plan starts with what the
// leader alone could allow, and [Plan.Include] then lowers it for each other member.
//   - old holds the limits that apply now.
//   - cleanable is the entry index up to which no entry is needed to rebuild the cluster's metadata.
//   - own says how far the leader has compacted each topic, according to [Node.Report].
func NewPlan(old Limits, cleanable uint64, own PerTopic) Plan {
	return Plan{old, Grant{CleanableUpTo: cleanable, TombstoneLimit: own}}
}

// WaitsFor reports whether a lagging member, whose log ends at matchIndex, holds up the cleaning of the log. Nodes do
// not normally rewrite entries that a member has yet to replicate. So if they want to clean up to entry 900, they wait
// for a member at 700. Only for such a member may the leader decide to stop waiting ([Member.LeftBehind]).
func (p *Plan) WaitsFor(matchIndex uint64) bool {
	planned, current := p.grant.CleanableUpTo, p.old.CleanableUpTo
	return matchIndex < max(planned, current) // in an idle log, the planned limit can be the lower one
}

// Include lowers the planned cleaning limits for member m. No node may rewrite entries that m has yet to replicate, or
// remove a tombstone while m may still have an older value of its key. If m.LeftBehind is set, the cluster has stopped
// keeping entries for m, so m must copy the cleaned log from the others when it returns.
func (p *Plan) Include(m Member) {
	if !m.LeftBehind {
		p.grant.CleanableUpTo = min(p.grant.CleanableUpTo, m.MatchIndex)
	}
	// A member that was left behind but is reachable is copying the log. It limits the removal of tombstones too,
	// because otherwise it would have to restart its copy. And a member that is behind that limit may not send its
	// entries for a repair.
	if !m.LeftBehind || m.Reachable || m.NeededForRepair {
		p.grant.TombstoneLimit = p.grant.TombstoneLimit.Min(m.CompactedUpTo)
	} else {
		planted.Rare("leader: ignores a member that is away")
	}
}

// Constraints holds what the leader must consider, besides the members' progress, when it decides up to which entry the
// nodes may clean (rewrite) their logs.
type Constraints struct {
	// RepairsNeedUpTo is the last index of a damaged segment that a node wants to replace, or 0. Replacing counts as
	// cleaning, so the leader permits cleaning up to there, even if a lagging member still needs these entries.
	RepairsNeedUpTo uint64
	// BackedUpIndex is the index after which the continuous backup still needs the entries, or math.MaxUint64 if
	// cleaning does not wait for it.
	BackedUpIndex uint64
	// HasCompactedTopics must be true before the leader permits the removal of more tombstones. Without compacted
	// topics, that permission would free nothing, but would force a node that is far behind to copy the whole log
	// again.
	HasCompactedTopics bool
}

// Grant returns the cleaning limits that the leader should append to the log. First call [Plan.Include] for each
// member, which lowers p.grant to what is safe for that member.
func (p *Plan) Grant(c Constraints) Grant {
	g := p.grant
	// Raise the limit if a repair waits to replace a segment, even though a lagging member still needs those entries.
	// But never go beyond what the backup has uploaded.
	g.CleanableUpTo = min(max(g.CleanableUpTo, c.RepairsNeedUpTo), c.BackedUpIndex)
	// The limit for removing tombstones rises only if all members have compacted every topic up to the old limit.
	// Otherwise a slow member might never catch up.
	increases := g.TombstoneLimit != p.old.TombstoneLimit && g.TombstoneLimit.AllAtLeast(p.old.TombstoneLimit)
	if !increases || !c.HasCompactedTopics {
		g.TombstoneLimit = PerTopic{} // leaves the limit unchanged
	}
	return g
}

// AbortsPurgedByAll returns the entry index up to which all nodes have removed the batches of aborted transactions, so
// that the cluster no longer needs to remember these transactions.
//
// The arguments are the progress reports of the leader and of all other members, even those that have long been down.
// A member that was left out could no longer recognize its aborted batches, and would have to discard its log.
func AbortsPurgedByAll(own Progress, others []Progress) uint64 {
	index := own.AbortsPurgedUpTo
	for _, p := range others {
		index = min(index, p.AbortsPurgedUpTo)
	}
	return index
}
