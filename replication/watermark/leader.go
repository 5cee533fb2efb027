package watermark

import "github.com/zue-log/zue/replication/planted"

// Member is what a leader knows about another voter or learner.
type Member struct {
	Match     uint64   // index of the last entry that it has
	Compacted PerTopic // from its last report; zero if there was none
	// Away says that the cluster no longer keeps entries for the member, which will therefore need a state transfer.
	Away bool
	// Reachable says that the leader has heard from it recently.
	Reachable bool
}

// Plan derives a leader's next [Grant] from the reports of the members.
type Plan struct {
	old   Limits
	grant Grant
}

// NewPlan begins a plan. cleanable is the highest limit for cleaning that the leader's checkpoints allow, and own is from its [Node.Report].
func NewPlan(old Limits, cleanable uint64, own PerTopic) Plan {
	return Plan{old, Grant{Clean: cleanable, Tombstones: own}}
}

// WaitsFor reports whether a member with this [Member.Match] is missing entries that the others may clean or want to. Only such a
// member can be away. The old limit counts too, because cleanable falls on a quiet log when no cleaner is waiting any more.
func (p *Plan) WaitsFor(match uint64) bool { return match < max(p.grant.Clean, p.old.Clean) }

// Include lowers the plan to what a member permits.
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

// Constraints has the inputs of a [Plan] that do not come from the members' progress.
type Constraints struct {
	// AwaitedByRepairs is a limit for cleaning that is granted even if a member does not have the entries, or 0.
	AwaitedByRepairs uint64
	// Uploaded is the index after which the continuous backup still needs the entries, or math.MaxUint64 if cleaning does not wait for it.
	Uploaded uint64
	// HasCompactedTopics is false if a raise would remove nothing, and only make state transfers begin with an empty log.
	HasCompactedTopics bool
}

// Grant returns the result of the plan, after all members were included.
func (p *Plan) Grant(c Constraints) Grant {
	g := p.grant
	g.Clean = min(max(g.Clean, c.AwaitedByRepairs), c.Uploaded)
	// A member that is below the old limit in one topic must be able to catch up, so a raise in another topic waits for it.
	raises := g.Tombstones != p.old.Tombstones && g.Tombstones.Covers(p.old.Tombstones)
	if !raises || !c.HasCompactedTopics {
		g.Tombstones = PerTopic{}
	}
	return g
}

// Forgettable returns the index up to which the cluster may forget aborted ranges, given the reports of the leader and of all other
// members. Members that are away count too, because they would otherwise have to give up their logs.
func Forgettable(own Progress, others []Progress) uint64 {
	index := own.Purged
	for _, p := range others {
		index = min(index, p.Purged)
	}
	return index
}
