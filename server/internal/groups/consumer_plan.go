package groups

import (
	"cmp"
	"slices"
	"time"

	"github.com/zue-log/zue/server/internal/assignor"
)

// The names of the server-side assignors (group.remote.assignor). A group uses the one that most members request.
const uniformAssignor, rangeAssignor = "uniform", "range"

var assignors = map[string]assignor.Assignor{uniformAssignor: assignor.Uniform, rangeAssignor: assignor.Range}

// The memory, in bytes, that computing an assignment needs per member, per topic of a subscription, and per partition.
const plannedMemberMemory, plannedTopicMemory, plannedPartitionMemory = 300, 100, 100

// Catalog translates between topic names and topic ids. Its methods must not block.
type Catalog interface {
	// Lookup returns the topic with a name, if it exists.
	Lookup(name string) (assignor.Topic, bool)
	// Name returns the name of the topic with an id, if it exists.
	Name(id [16]byte) (string, bool)
}

// Topics provides the topic metadata for computing an assignment. Its results may change during [Plan.Run].
type Topics interface {
	Catalog
	// Match returns the names of the topics that match a pattern, and that the user of the request may describe.
	Match(pattern string) ([]string, error)
}

// Plan is the computation of a KIP-848 group's target assignment. It holds a snapshot of the group, so that the
// assignor can run without the state machine's lock. [Machine.Install] applies the result.
type Plan struct {
	group string
	// Install compares these two with the group's current values, to detect that the plan has become obsolete.
	consumers      *consumers // not dereferenced without the lock
	installedPlans uint64

	// The input of the computation.
	epoch         int32
	topicsVersion uint64
	assignor      assignor.Assignor
	members       []plannedMember

	// regexToMatch is the subscription whose regex Run must evaluate, or nil. Run puts the result in matches.
	regexToMatch *subscription
	matches      matches
}

// plannedMember is the snapshot of a member from which a [Plan] computes the member's new target assignment.
type plannedMember struct {
	member       *consumer // not dereferenced without the state machine's lock
	id, instance string
	subscription *subscription
	matched      []string // the topics that match the subscription's regex
	target       []assignor.Partition
	changed      bool // Run has replaced target
}

// targetIsStale reports whether a KIP-848 group's epoch was bumped since its target assignment was computed.
func (g *group) targetIsStale() bool { return g.generation > g.consumers.targetEpoch }

// needsAssignment reports whether the group's target assignment may be out of date: the group epoch was bumped, topics
// have changed, or the member's regex is due to be evaluated again.
func (c *consumer) needsAssignment(r *ConsumerRequest) bool {
	g := c.group
	return g.targetIsStale() ||
		r.TopicsVersion > g.consumers.topicsVersion ||
		c.subscription.needsMatch(g.machine.now, r.TopicsVersion)
}

// NeedsAssignment reports whether the sender of r is a member of a KIP-848 group whose target assignment may be out of
// date. It takes constant time.
func (m *Machine) NeedsAssignment(now time.Time, name string, r *ConsumerRequest) bool {
	m.now = now
	c := m.groups[name].consumer(r.Member)
	return c != nil && c.needsAssignment(r)
}

// assignor returns the name of the assignor that most members request. A tie goes to "uniform".
func (all *consumers) assignor() string {
	votes := map[string]int{}
	for _, c := range all.members {
		votes[c.assignor]++
	}
	if votes[rangeAssignor] > votes[uniformAssignor] {
		return rangeAssignor
	}
	return uniformAssignor
}

// Plan takes the snapshot from which [Plan.Run] computes a group's new target assignment. It returns nil if the
// assignment is up to date, or if the sender of r is not a member. It changes no durable state.
func (m *Machine) Plan(now time.Time, name string, r *ConsumerRequest) *Plan {
	if !m.NeedsAssignment(now, name, r) {
		return nil
	}
	c := m.groups[name].consumer(r.Member)
	all := c.group.consumers
	p := &Plan{
		group:          name,
		consumers:      all,
		installedPlans: all.installedPlans,
		epoch:          c.group.generation,
		topicsVersion:  r.TopicsVersion,
		assignor:       assignors[all.assignor()],
		members:        make([]plannedMember, 0, len(all.members)),
	}
	// If the list of topics that match the sender's regex may be out of date, ask Run to evaluate the regex again.
	// Run cannot do that for other members: a regex matches only the topics that its own user may see.
	if s := c.subscription; s.unchangedBy(r) && s.needsMatch(now, r.TopicsVersion) {
		p.regexToMatch = s
		p.matches = matches{topicsVersion: r.TopicsVersion, at: now}
	}
	for _, c := range all.members {
		p.members = append(p.members, plannedMember{
			member:       c,
			id:           c.id,
			instance:     c.instance,
			subscription: c.subscription,
			matched:      c.subscription.matches.names,
			target:       c.target,
		})
	}
	return p
}

// Run computes a KIP-848 group's new target assignment, and stores it in p. It calls reserve before it allocates
// memory, and fails only if that or topics.Match fails.
func (p *Plan) Run(topics Topics, reserve func(bytes int) error) error {
	if err := reserve(plannedMemberMemory * len(p.members)); err != nil {
		return err
	}
	// Evaluate the requesting member's regex, if its matches are out of date.
	if p.regexToMatch != nil {
		names, err := topics.Match(p.regexToMatch.pattern)
		if err != nil {
			return err
		}
		p.matches.names = append([]string{}, names...)
	}
	slices.SortFunc(p.members, comparePlanned)
	input, names := p.subscriptions(topics)
	subscriptions, err := resolveTopics(names, topics, reserve)
	if err != nil {
		return err
	}
	input.Subscriptions = subscriptions
	for i, target := range p.assignor(input) {
		if m := &p.members[i]; !slices.Equal(m.target, target) {
			m.target = target
			m.changed = true
		}
	}
	return nil
}

// resolveTopics looks up the topic names of each subscription, and omits duplicates and missing topics. It calls
// reserve for the memory that an assignor needs for these topics and their partitions.
func resolveTopics(names [][]string, topics Catalog, reserve func(bytes int) error) ([][]assignor.Topic, error) {
	var subscriptions [][]assignor.Topic
	known := map[string]assignor.Topic{}
	partitionCount := 0
	for _, list := range names {
		if err := reserve(plannedTopicMemory * len(list)); err != nil {
			return nil, err
		}
		var existing []assignor.Topic
		for _, name := range slices.Compact(slices.Sorted(slices.Values(list))) {
			t, seen := known[name]
			if !seen {
				t, _ = topics.Lookup(name) // a missing topic has no partitions
				known[name] = t
				partitionCount += int(t.Partitions)
			}
			if t.Partitions > 0 {
				existing = append(existing, t)
			}
		}
		subscriptions = append(subscriptions, existing)
	}
	return subscriptions, reserve(plannedPartitionMemory * partitionCount)
}

// comparePlanned orders members for the assignor. Static members come first, sorted by instance id, so that their order
// does not change when they restart with new member ids.
func comparePlanned(a, b plannedMember) int {
	if (a.instance == "") != (b.instance == "") {
		// Reversed, so that the dynamic member, whose instance id is "", comes last.
		return cmp.Compare(b.instance, a.instance)
	}
	return cmp.Or(cmp.Compare(a.instance, b.instance), cmp.Compare(a.id, b.id))
}

// subscriptions prepares the assignor's input. It returns the topic names of each distinct subscription, possibly with
// duplicates, and a group whose members refer to these lists by index. The caller fills in g.Subscriptions.
func (p *Plan) subscriptions(topics Topics) (g assignor.Group, names [][]string) {
	positions := map[*subscription]int{}
	for _, m := range p.members {
		s := m.subscription
		regexTopics := m.matched
		if s == p.regexToMatch {
			regexTopics = p.matches.names // this plan has just evaluated the regex again
		}
		at, known := positions[s]
		if !known {
			at = len(names)
			positions[s] = at
			names = append(names, slices.Clip(s.names))
		}
		switch {
		case regexTopics == nil && s.pattern != "":
			// The regex is not evaluated yet, and only a heartbeat of the user who subscribed with it can do that.
			// Until then, the member keeps the topics of its current target assignment.
			names[at] = append(names[at], topicNames(topics, m.target)...)
		case !known:
			names[at] = append(names[at], regexTopics...)
		}
		g.Members = append(g.Members, assignor.Member{Subscription: at, Target: m.target})
	}
	return g, names
}

// topicNames returns the names of the topics in a sorted list of partitions. It omits deleted topics.
func topicNames(topics Topics, partitions []assignor.Partition) (names []string) {
	for id := range assignor.ByTopic(partitions) {
		if name, exists := topics.Name(id); exists {
			names = append(names, name)
		}
	}
	return names
}

// Install applies the target assignment that p.Run has computed, unless the plan is out of date. It writes nothing: if
// it bumps the group epoch, the group's next change saves the epoch before any member learns of it.
func (m *Machine) Install(p *Plan) {
	g := m.groups[p.group]
	// Discard the plan if the group was replaced, or another plan was installed, since the plan was made.
	if g == nil || g.consumers != p.consumers || g.consumers.installedPlans != p.installedPlans {
		return
	}
	all := g.consumers
	epoch := p.epoch
	// An assignment can change without a change of members, for example when partitions are added. It then needs a new
	// epoch.
	changed := slices.ContainsFunc(p.members, func(m plannedMember) bool { return m.changed })
	if changed && epoch == all.targetEpoch {
		if g.generation > epoch {
			return // members have changed meanwhile, so the next epoch is taken and needs its own plan
		}
		g.bumpEpoch()
		epoch++
	}
	all.targetEpoch = epoch
	all.topicsVersion = max(all.topicsVersion, p.topicsVersion)
	all.installedPlans++
	all.setTargets(p.members)
	// The partitions of removed members are now reassigned, so release the memory that was reserved for them.
	if epoch == g.generation {
		g.refund(&all.handoverReserve)
	}
	// If the plan has evaluated a regex that members still use, cache the matching topics.
	if s := p.regexToMatch; s != nil && s.refCount > 0 {
		g.setMatches(s, p.matches)
	}
}

// setTargets gives the members their newly computed target assignments. It skips members that have left or changed
// their subscription during the computation.
func (all *consumers) setTargets(members []plannedMember) {
	for _, planned := range members {
		c := planned.member
		stillValid := all.members[c.id] == c && c.subscription == planned.subscription
		// If the member's last target exceeded its memory quota, try again even without a change.
		if stillValid && (planned.changed || c.overQuota) {
			c.setTarget(planned.target)
		}
	}
}

// setMatches caches the topics that match a subscription's regex. It drops the names if they exceed the memory quota.
func (g *group) setMatches(s *subscription, m matches) {
	s.matches = m
	if !g.tryCharge(&s.charge, s.charge.owner, s.bytes+namesMemory(m.names)) {
		s.matches.names = nil
		g.tryCharge(&s.charge, s.charge.owner, s.bytes) // cannot fail, because the charge does not grow
	}
}

// setTarget sets the member's target assignment, and charges the memory for it. If the target is too large, the member
// keeps its old one and is marked overQuota.
func (c *consumer) setTarget(target []assignor.Partition) {
	g := c.group
	bytes := c.memory(&c.consumerProfile, target)
	growth := max(bytes-c.charge.bytes, 0)
	// The memory for the partitions of removed members stays reserved for those who take them over. The member
	// inherits what it can from that reserve, and only the rest must fit into its quota.
	inherited := min(growth, g.consumers.handoverReserve.bytes)
	if c.partitionCount(target) > maxMemberPartitions || !g.tryCharge(&c.charge, c.quotaOwner, bytes-inherited) {
		c.overQuota = true
		return
	}
	g.adjustCharge(&g.consumers.handoverReserve, -inherited)
	g.adjustCharge(&c.charge, inherited)
	c.overQuota = false
	c.target = target
}
