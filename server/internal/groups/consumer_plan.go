package groups

import (
	"cmp"
	"slices"
	"time"

	"github.com/zue-log/zue/server/internal/assignor"
)

// The names of the assignors. A group uses the assignor that most of its members name.
const uniformAssignor, rangeAssignor = "uniform", "range"

var assignors = map[string]assignor.Assignor{uniformAssignor: assignor.Uniform, rangeAssignor: assignor.Range}

// Memory, in bytes, that a plan needs for a member, for a topic of a subscription, and for a partition.
const plannedMemberMemory, plannedTopicMemory, plannedPartitionMemory = 300, 100, 100

// Catalog translates between the names and the ids of all topics. Its methods do not wait.
type Catalog interface {
	// Lookup returns the topic with a name, if it exists.
	Lookup(name string) (assignor.Topic, bool)
	// Name returns the name of the topic with an id, if it exists.
	Name(id [16]byte) (string, bool)
}

// Topics is what a [Plan] needs to know about the topics. It may change during a run.
type Topics interface {
	Catalog
	// Match returns the names of the topics that match a pattern, and that the user of the request may describe.
	Match(pattern string) ([]string, error)
}

// Plan is an assignment in progress. It has copies of what it needs, so it can run while the machine serves other requests.
type Plan struct {
	group         string
	of            *consumers // only its address is used outside of the machine
	epoch         int32
	installs      uint64
	topicsVersion uint64
	assignor      assignor.Assignor
	members       []plannedMember

	// The subscription of the request's member, if its pattern must be matched. Run completes matches.
	unmatched *subscription
	matches   matches
}

// plannedMember is a member as it was when its plan was made.
type plannedMember struct {
	member       *consumer // only its address is used outside of the machine
	id, instance string
	subscription *subscription
	matched      []string // of subscription
	target       []assignor.Partition
	changed      bool // Run has replaced target
}

// needsAssignment reports whether the targets may be out of date.
func (c *consumer) needsAssignment(r *ConsumerRequest) bool {
	g, all := c.group, c.group.consumers
	return g.generation > all.assignedEpoch || r.TopicsVersion > all.topicsVersion || c.subscription.needsMatch(g.machine.now, r.TopicsVersion)
}

// NeedsAssignment reports whether [Machine.Plan] would return a plan. It does not visit the members.
func (m *Machine) NeedsAssignment(now time.Time, name string, r *ConsumerRequest) bool {
	m.now = now
	c := m.groups[name].consumer(r.Member)
	return c != nil && c.needsAssignment(r)
}

// assignor returns the name of the group's assignor.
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

// Plan returns a new assignment for the group of a registered member, or nil if the group needs none. It changes no durable state.
func (m *Machine) Plan(now time.Time, name string, r *ConsumerRequest) *Plan {
	if !m.NeedsAssignment(now, name, r) {
		return nil
	}
	c := m.groups[name].consumer(r.Member)
	all := c.group.consumers
	p := &Plan{
		group: name, of: all, epoch: c.group.generation, installs: all.installs, topicsVersion: r.TopicsVersion,
		assignor: assignors[all.assignor()], members: make([]plannedMember, 0, len(all.members)),
	}
	if s := c.subscription; s.covers(r) && s.needsMatch(now, r.TopicsVersion) {
		p.unmatched, p.matches = s, matches{topicsVersion: r.TopicsVersion, at: now}
	}
	for _, c := range all.members {
		p.members = append(p.members, plannedMember{c, c.id, c.instance, c.subscription, c.subscription.matches.names, c.target, false})
	}
	return p
}

// Run computes the new targets. It calls take before it needs more memory, in bytes. The error is that of take or topics.
func (p *Plan) Run(topics Topics, take func(bytes int) error) error {
	if err := take(plannedMemberMemory * len(p.members)); err != nil {
		return err
	}
	if p.unmatched != nil {
		names, err := topics.Match(p.unmatched.pattern)
		if err != nil {
			return err
		}
		p.matches.names = append([]string{}, names...)
	}
	slices.SortFunc(p.members, comparePlanned)
	g, names := p.subscriptions(topics)
	known, size := map[string]assignor.Topic{}, 0
	for _, list := range names {
		if err := take(plannedTopicMemory * len(list)); err != nil {
			return err
		}
		var existing []assignor.Topic
		for _, name := range slices.Compact(slices.Sorted(slices.Values(list))) {
			t, seen := known[name]
			if !seen {
				t, _ = topics.Lookup(name)
				known[name], size = t, size+int(t.Partitions)
			}
			if t.Partitions > 0 {
				existing = append(existing, t)
			}
		}
		g.Subscriptions = append(g.Subscriptions, existing)
	}
	if err := take(plannedPartitionMemory * size); err != nil {
		return err
	}
	for i, target := range p.assignor(g) {
		if m := &p.members[i]; !slices.Equal(m.target, target) {
			m.target, m.changed = target, true
		}
	}
	return nil
}

// comparePlanned puts static members first, by their instances. So their order does not change when they restart.
func comparePlanned(a, b plannedMember) int {
	if (a.instance == "") != (b.instance == "") {
		return cmp.Compare(b.instance, a.instance)
	}
	return cmp.Or(cmp.Compare(a.instance, b.instance), cmp.Compare(a.id, b.id))
}

// subscriptions returns a group with the plan's members, and the names of the topics of each of its subscriptions. Names can repeat.
func (p *Plan) subscriptions(topics Topics) (g assignor.Group, names [][]string) {
	positions := map[*subscription]int{}
	for _, m := range p.members {
		s := m.subscription
		if s == p.unmatched {
			m.matched = p.matches.names
		}
		at, known := positions[s]
		if !known {
			at = len(names)
			positions[s], names = at, append(names, slices.Clip(s.names))
		}
		switch {
		case m.matched == nil && s.pattern != "": // only its own user can match it, so its members keep their topics until then
			names[at] = append(names[at], topicNames(topics, m.target)...)
		case !known:
			names[at] = append(names[at], m.matched...)
		}
		g.Members = append(g.Members, assignor.Member{Subscription: at, Target: m.target})
	}
	return g, names
}

// topicNames returns the names of the topics of sorted partitions, as far as they exist.
func topicNames(topics Topics, partitions []assignor.Partition) (names []string) {
	for id := range assignor.ByTopic(partitions) {
		if name, exists := topics.Name(id); exists {
			names = append(names, name)
		}
	}
	return names
}

// Install gives the members the targets of a plan that has run, unless the plan is out of date. It changes no durable state: the
// group's next change saves its epoch, before a member learns of it.
func (m *Machine) Install(p *Plan) {
	g := m.groups[p.group]
	if g == nil || g.consumers != p.of || g.consumers.installs != p.installs {
		return
	}
	all, epoch := g.consumers, p.epoch
	if epoch == all.assignedEpoch && slices.ContainsFunc(p.members, func(m plannedMember) bool { return m.changed }) {
		if g.generation > epoch {
			return // the next epoch has other members
		}
		g.raiseEpoch()
		epoch++
	}
	all.assignedEpoch, all.topicsVersion, all.installs = epoch, max(all.topicsVersion, p.topicsVersion), all.installs+1
	for _, planned := range p.members {
		c := planned.member
		if (planned.changed || c.unpaid) && all.members[c.id] == c && c.subscription == planned.subscription {
			c.setTarget(planned.target)
		}
	}
	if epoch == g.generation {
		g.refund(&all.credit)
	}
	if s := p.unmatched; s != nil && s.members > 0 {
		g.setMatches(s, p.matches)
	}
}

// setMatches stores the result of a match. It leaves out the names if the owner lacks the memory for them.
func (g *group) setMatches(s *subscription, m matches) {
	s.matches = m
	if !g.pay(&s.paid, s.paid.owner, s.bytes+namesMemory(m.names)) {
		s.matches.names = nil
		g.pay(&s.paid, s.paid.owner, s.bytes) // it does not grow
	}
}

// setTarget sets the member's target, if the group's credit or the member's owner has the memory for that.
func (c *consumer) setTarget(target []assignor.Partition) {
	g, bytes := c.group, c.memory(&c.consumerProfile, target)
	inherited := min(max(bytes-c.paid.bytes, 0), g.consumers.credit.bytes)
	c.unpaid = c.partitionCount(target) > maxHeld || !g.pay(&c.paid, c.owner, bytes-inherited)
	if !c.unpaid {
		g.adjust(&g.consumers.credit, -inherited)
		g.adjust(&c.paid, inherited)
		c.target = target
	}
}
