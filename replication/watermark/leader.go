package watermark

import "github.com/zue-log/zue/replication/planted"

// Member is what the leader knows about another voter or learner when it decides how far the nodes may clean their
// logs.
type Member struct {
	Match     uint64   // index of the last entry that it has
	Compacted PerTopic // from its last report; zero if there was none
	// Away says that the cluster no longer keeps entries for the member, which will therefore need a state transfer.
	Away bool
	// Reachable says that the leader has heard from it recently.
	Reachable bool
}

// Plan computes how far the leader can permit all nodes to rewrite segments and remove tombstones. Call Include for
// each other member of the cluster, and then Grant for the result.
type Plan struct {
	old   Limits
	grant Grant
}

// NewPlan begins to compute the cluster's next cleaning limits from the old ones. cleanable is the highest entry index
// that the catalog's checkpoints allow to be cleaned, and own is the leader's own compaction progress, from
// [Node.Report].
func NewPlan(old Limits, cleanable uint64, own PerTopic) Plan {
	return Plan{old, Grant{Clean: cleanable, Tombstones: own}}
}

// WaitsFor reports whether a member whose log ends at index match is missing entries that the other nodes may clean, or
// want to. Only such a member can become [Member.Away]. The old limit counts too, because the planned one falls on a
// quiet log when no cleaner is waiting any more.
func (p *Plan) WaitsFor(match uint64) bool { return match < max(p.grant.Clean, p.old.Clean) }

// Include lowers the planned limits, so that no node cleans entries that m is still missing, or removes tombstones that
// m has not compacted past. A member that is away and unreachable is ignored.
func (p *Plan) Include(m Member) {
	if !m.Away {
		p.grant.Clean = min(p.grant.Clean, m.Match)
	}
	if !m.Away || m.Reachable { // a raise would make a member that has come back begin its state transfer again
		p.grant.Tombstones = p.grant.Tombstones.Min(m.Compacted)
	} else {
		planted.Rare("leader: ignores a member that is away")
	}
}

// Constraints holds what affects the cluster's next cleaning limits, apart from the progress of the members.
type Constraints struct {
	// AwaitedByRepairs is the index up to which repairs of damaged segments need permission to rewrite, or 0. It is
	// granted even if a member is missing these entries.
	AwaitedByRepairs uint64
	// Uploaded is the index after which the continuous backup still needs the entries, or math.MaxUint64 if cleaning
	// does not wait for it.
	Uploaded uint64
	// HasCompactedTopics must be true for the tombstone limit to rise. Without compacted topics, a higher limit would
	// remove nothing, and only force state transfers to begin with an empty log.
	HasCompactedTopics bool
}

// Grant returns the cleaning limits that the leader should append to the log, after all members were included.
func (p *Plan) Grant(c Constraints) Grant {
	g := p.grant
	g.Clean = min(max(g.Clean, c.AwaitedByRepairs), c.Uploaded)
	// A member that is below the old limit in one topic must be able to catch up, so a raise in another topic waits for
	// it.
	raises := g.Tombstones != p.old.Tombstones && g.Tombstones.Covers(p.old.Tombstones)
	if !raises || !c.HasCompactedTopics {
		g.Tombstones = PerTopic{}
	}
	return g
}

// Forgettable returns the entry index up to which all nodes have removed their aborted batches, so that the catalog may
// forget these transactions. own is the leader's report. others must include members that have been down for long,
// because they would otherwise have to discard their logs.
func Forgettable(own Progress, others []Progress) uint64 {
	index := own.Purged
	for _, p := range others {
		index = min(index, p.Purged)
	}
	return index
}
