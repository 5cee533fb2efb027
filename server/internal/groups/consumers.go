package groups

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
)

// This file and its neighbours with "consumer" in their names have the consumer protocol (KIP-848). docs/internals/consumer-protocol.md has the design.

// The epochs with which a member joins, leaves, and leaves until it has restarted.
const (
	JoinEpoch        = 0
	LeaveEpoch       = -1
	StaticLeaveEpoch = -2
)

const (
	// waitingInterval is the longest time between two heartbeats of a member that waits for partitions, which no client reads then.
	waitingInterval = 500 * time.Millisecond
	// maxRemovals is the number of members that a group removes in one tick. Their tombstones take about 1 MiB at most.
	maxRemovals = 200
	// firstEpoch is the epoch of a new group, as in Kafka.
	firstEpoch = 1
)

// ConsumerResponse is the answer to a [ConsumerRequest].
type ConsumerResponse struct {
	Epoch int32
	// Interval is the time until the member's next heartbeat.
	Interval time.Duration
	// Assignment has the partitions that the member may read, sorted. It is nil if the member knows them.
	Assignment []assignor.Partition
}

// Step is the next step for a [ConsumerRequest]. A request takes the step that [Machine.Listen] names, and all later ones. After an
// assignment, it may ask Listen again whether it can skip the last one.
type Step int

// The steps, in their order.
const (
	StepRegister  Step = iota // [Machine.Register]
	StepAssign                // [Machine.Plan], [Plan.Run] and [Machine.Install]
	StepReconcile             // [Machine.Reconcile]
	StepNone                  // the answer has no news, so it need not wait for the log
)

// consumers has the members of a group with the consumer protocol, at least one. The group's generation is its epoch.
type consumers struct {
	members         map[string]*consumer
	static          map[string]*consumer // by instance
	subscriptions   map[subscriptionKey]*subscription
	held            map[assignor.Partition]struct{} // by any member
	subscribedBytes int64                           // sum of the bytes of each member's subscription, which a description repeats
	classicMembers  int                             // number of members that use the classic protocol
	// credit keeps the memory for the partitions of removed members until the next assignment. So their heirs need no free memory.
	credit payment
	peak   int // the most members, held partitions and classic protocols since the maps were made

	// Of the last assignment.
	assignedEpoch int32
	topicsVersion uint64
	installs      uint64 // number of assignments on this machine
}

func newConsumers(epoch int32) *consumers {
	return &consumers{
		members: map[string]*consumer{}, static: map[string]*consumer{}, subscriptions: map[subscriptionKey]*subscription{},
		held: map[assignor.Partition]struct{}{}, assignedEpoch: epoch,
	}
}

// Listen restarts the session of the request's member, and returns the request's first step. The answer is valid with StepNone.
// Listen changes no durable state.
func (m *Machine) Listen(now time.Time, name string, r *ConsumerRequest) (ConsumerResponse, Step) {
	m.now = now
	if r.Epoch <= JoinEpoch {
		return ConsumerResponse{}, StepRegister
	}
	c, err := m.findConsumer(name, r)
	if err != nil || c.unpaid {
		return ConsumerResponse{}, StepRegister
	}
	c.hear(r)
	switch {
	case c.updatedProfile(r) != c.consumerProfile || !c.subscription.covers(r):
		return ConsumerResponse{}, StepRegister
	case c.needsAssignment(r):
		return ConsumerResponse{}, StepAssign
	case !c.reported || r.Epoch != c.epoch || c.canStep(r):
		return ConsumerResponse{}, StepReconcile
	}
	return c.answer(r), StepNone
}

// Register adds or removes a member, or stores its profile and its subscription. A member that leaves needs no further step.
func (m *Machine) Register(now time.Time, name string, r *ConsumerRequest) (statelog.Change, error) {
	m.now = now
	var c *consumer
	var err error
	if m.Shares.Has(name) {
		return statelog.Change{}, new(m.Summary(name)).NotFound(Consumer)
	}
	if r.Epoch != JoinEpoch {
		if c, err = m.findConsumer(name, r); err != nil {
			return statelog.Change{}, err
		}
	}
	m.update(name, func(g *group) {
		switch r.Epoch {
		case JoinEpoch:
			err = g.joinConsumer(r)
		case LeaveEpoch:
			g.removeConsumer(c)
		case StaticLeaveEpoch:
			c.pause()
		default:
			err = c.update(r)
		}
	})
	return m.takeChange(), err
}

// Reconcile moves a registered member one step towards its target, and returns the answer.
func (m *Machine) Reconcile(now time.Time, name string, r *ConsumerRequest) (_ statelog.Change, a ConsumerResponse, err error) {
	m.now = now
	c, err := m.findConsumer(name, r)
	if err != nil {
		return statelog.Change{}, a, err
	}
	m.update(name, func(g *group) {
		if !c.unpaid {
			c.hear(r)
			c.step(r)
			a = c.answer(r)
			return
		}
		err = errNoMemory
		if len(c.assigned)+len(c.revoking) == 0 { // otherwise its client may still read them, until its session ends
			g.removeConsumer(c)
		}
	})
	return m.takeChange(), a, err
}

// findConsumer returns the sender of a request, if it is a member that may claim this epoch. Unlike Kafka, it calls the member of a
// missing, empty or downgraded group unknown, because clients then join again instead of failing.
func (m *Machine) findConsumer(name string, r *ConsumerRequest) (*consumer, error) {
	g := m.groups[name]
	c := g.consumer(r.Member)
	if r.Instance != nil {
		if c = g.staticConsumer(*r.Instance); c != nil && c.id != r.Member {
			return nil, errcode.New(errcode.InstanceFenced, "member %s has replaced member %s as instance %s", c.id, r.Member, *r.Instance)
		}
	}
	if c == nil || c.classic != r.classic {
		return nil, errcode.New(errcode.UnknownMember, "group %s has no member %s: it must give up its partitions, and join again", name, r.Member)
	}
	missedResponse := r.Epoch >= c.previous && r.Epoch < c.epoch && c.lacks(r.Owned) == 0
	if r.Epoch > JoinEpoch && !c.hasEpoch(r.Epoch) && !missedResponse {
		return nil, errcode.New(errcode.MemberFenced, "the member has epoch %d, not %d: it must give up its partitions, and join again", c.epoch, r.Epoch)
	}
	return c, nil
}

// consumer returns the member with an id, or nil. g may be nil, or have another protocol.
func (g *group) consumer(id string) *consumer {
	if g == nil || g.consumers == nil {
		return nil
	}
	return g.consumers.members[id]
}

// staticConsumer is like consumer, for the id of an instance.
func (g *group) staticConsumer(instance string) *consumer {
	if g == nil || g.consumers == nil {
		return nil
	}
	return g.consumers.static[instance]
}

// joinConsumer handles a request to join. A member that joins again keeps its partitions, and so does a static one that has restarted.
func (g *group) joinConsumer(r *ConsumerRequest) error {
	if g.consumers == nil && g.state != Empty {
		if err := g.upgrade(r); err != nil {
			return err
		}
	}
	instance := valueOr(r.Instance, "")
	c, static := g.consumer(r.Member), g.staticConsumer(instance)
	if static != nil && static != c && !static.yieldsTo(r) {
		return errcode.New(errcode.InstanceInUse, "member %s still is instance %s: it must leave first, or its session must end", static.id, instance)
	}
	if c != nil && c.instance != instance {
		g.removeConsumer(c)
		c = nil
	}
	if c = cmp.Or(c, static); c != nil {
		return c.rejoin(r)
	}
	if g.consumers != nil && len(g.consumers.members) >= maxMembers {
		return errcode.New(errcode.GroupFull, "a group can have %d members", maxMembers)
	}
	return g.addConsumer(r)
}

// yieldsTo reports whether the sender of a join may replace a static member. With the classic protocol, a member does not announce
// its restart, and a successor does not wait.
func (c *consumer) yieldsTo(r *ConsumerRequest) bool {
	return c.epoch == StaticLeaveEpoch || c.classic != nil || r.classic != nil
}

// addConsumer adds a new member. If it is the first one, the group changes its protocol.
func (g *group) addConsumer(r *ConsumerRequest) error {
	all := g.consumers
	if all == nil {
		all = newConsumers(0)
	}
	c := &consumer{id: r.Member, group: g}
	if !c.setProfile(all, c.updatedProfile(r), c.updatedSubscription(r)) {
		return errNoMemory
	}
	if g.consumers == nil {
		for id := range g.expected {
			g.stopExpecting(id)
		}
		if g.kind != Consumer {
			g.history = history{kind: Consumer, protocolType: consumerType, generation: firstEpoch}
		}
		g.consumers, g.state, all.assignedEpoch = all, Stable, g.generation
	}
	all.insert(c)
	c.hear(r)
	c.saveProfile()
	g.raiseEpoch()
	return nil
}

func (all *consumers) insert(c *consumer) {
	all.members[c.id] = c
	if c.instance != "" {
		all.static[c.instance] = c
	}
}

// removeConsumer removes a member, and frees its partitions.
func (g *group) removeConsumer(c *consumer) {
	all := g.consumers
	all.release(c.assigned)
	all.release(c.revoking)
	g.unsubscribe(c.subscription)
	delete(all.members, c.id)
	delete(all.static, c.instance)
	c.countClassic(-1)
	g.refund(&c.paid)
	if all.credit.bytes == 0 {
		all.credit.owner = c.owner
	}
	g.adjust(&all.credit, int64(partitionMemory*c.partitionCount(c.target)))
	g.deleteConsumerRecords(c.id)
	g.raiseEpoch()
	if len(all.members) == 0 {
		g.refund(&all.credit)
		g.consumers, g.state, g.supporters = nil, Empty, map[string]int{}
	}
}

func (all *consumers) release(partitions []holding) {
	for _, h := range partitions {
		delete(all.held, h.Partition)
	}
}

// raiseEpoch asks for a new assignment.
func (g *group) raiseEpoch() { g.generation, g.saved = g.generation+1, "" }

// shrinkConsumers frees the memory of maps that were much larger.
func (g *group) shrinkConsumers() {
	all := g.consumers
	n := len(all.members) + len(all.held) + len(g.supporters)
	if n < all.peak/4 {
		all.members, all.static, all.subscriptions, all.held = remake(all.members), remake(all.static), remake(all.subscriptions), remake(all.held)
		g.supporters = remake(g.supporters)
		all.peak = n
	}
	all.peak = max(all.peak, n)
}

// tickConsumers removes the members whose session has ended, or that have not done their part of a rebalance in time.
func (g *group) tickConsumers() {
	var late []*consumer
	for _, c := range g.consumers.members {
		missedRevocation := len(c.revoking) > 0 && g.passed(c.revokeBy)
		if g.passed(c.expires) || missedRevocation || c.missedRebalance() {
			late = append(late, c)
		}
	}
	if len(late) > maxRemovals {
		g.after(0)
	}
	slices.SortFunc(late, func(a, b *consumer) int { return cmp.Compare(a.id, b.id) }) // a simulation must be repeatable
	for _, c := range late[:min(len(late), maxRemovals)] {
		g.removeConsumer(c)
	}
}

// consumerState returns the state of a group with the consumer protocol. It visits all members.
func (g *group) consumerState() State {
	if g.generation > g.consumers.assignedEpoch {
		return Assigning
	}
	for _, c := range g.consumers.members {
		if c.epoch != g.consumers.assignedEpoch || c.waits() {
			return Reconciling
		}
	}
	return Stable
}

// ConsumerMember describes the parts of a [Member] that only a consumer group has. Do not modify its slices.
type ConsumerMember struct {
	Rack    *string
	Epoch   int32
	Topics  []string
	Pattern string
	// Assigned has the partitions that the member holds, and Target the partitions that it should have. Both are sorted.
	Assigned, Target []assignor.Partition
	// Classic reports that the member uses the classic protocol.
	Classic bool
}

// sorted returns the members, sorted by id.
func (all *consumers) sorted() []*consumer {
	return slices.SortedFunc(maps.Values(all.members), func(a, b *consumer) int { return cmp.Compare(a.id, b.id) })
}

func (all *consumers) describe() (members []Member) {
	for _, c := range all.sorted() {
		held := partitionsOf(slices.Concat(c.assigned, c.revoking))
		slices.SortFunc(held, assignor.Compare)
		members = append(members, Member{
			ID: c.id, ClientID: c.clientID, ClientHost: c.clientHost, Instance: nonEmpty(c.instance),
			Consumer: &ConsumerMember{nonEmpty(c.rack), c.epoch, c.subscription.names, c.subscription.pattern, held, c.target, c.classic != nil},
		})
	}
	return members
}

// nonEmpty returns nil for the empty string.
func nonEmpty(s string) *string {
	if s == "" {
		return nil
	}
	return &s
}

// checkCommit returns an error unless a member may commit these offsets. With an earlier epoch, it may still commit for the partitions
// that it has held since then (KIP-1251).
func (g *group) checkCommit(r *CommitRequest) error {
	c := g.consumer(r.ID)
	if c == nil {
		return errcode.UnknownMember
	}
	if c.hasEpoch(r.Generation) {
		return nil
	}
	stale := errcode.StaleEpoch
	if c.classic != nil {
		stale = errcode.IllegalGeneration
	}
	if r.Generation > c.epoch {
		return stale
	}
	for p := range r.Offsets {
		h, holds := c.holding(assignor.Partition{Topic: r.TopicIDs[p.Topic], Index: p.Index})
		if !holds || r.Generation < h.since {
			return stale
		}
	}
	return nil
}

// CheckFetch returns an error if a group has the consumer protocol, and the sender of a request for its offsets is no member in this epoch.
// s is nil if the sender claims no membership.
func (m *Machine) CheckFetch(group string, s *Sender) error {
	if h, _ := m.history(group); s == nil || h.kind != Consumer {
		return nil
	}
	c := m.groups[group].consumer(s.ID)
	if c == nil {
		return errcode.UnknownMember
	}
	if !c.hasEpoch(s.Generation) {
		return errcode.StaleEpoch
	}
	return nil
}
