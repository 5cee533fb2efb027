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

// The files consumer*.go implement the consumer protocol (KIP-848). See docs/internals/consumer-protocol.md.

// The special member epochs in a ConsumerGroupHeartbeat request. A static member sends StaticLeaveEpoch to leave
// temporarily and keep its partitions.
const (
	JoinEpoch        = 0
	LeaveEpoch       = -1
	StaticLeaveEpoch = -2
)

const (
	// waitingInterval caps the heartbeat interval of a member that waits for partitions. It is short because nobody
	// consumes a freed partition until the next heartbeat of its new owner.
	waitingInterval = 500 * time.Millisecond
	// maxRemovals limits the timed-out members that a group removes per tick, to keep their tombstones below about 1
	// MiB.
	maxRemovals = 200
	// firstEpoch is the epoch of a new group, as in Kafka.
	firstEpoch = 1
)

// ConsumerResponse is a ConsumerGroupHeartbeat response (KIP-848).
type ConsumerResponse struct {
	Epoch int32
	// Interval is the time until the member's next heartbeat.
	Interval time.Duration
	// Assignment has the partitions that the member may read, sorted. It is nil if the member knows them.
	Assignment []assignor.Partition
}

// Step is a stage in the processing of a KIP-848 heartbeat. The coordinator runs the step that [Machine.BeginHeartbeat]
// returns and all later ones. After StepAssign, it may call BeginHeartbeat again to see if it can skip StepReconcile.
type Step int

// The stages in the processing of a KIP-848 heartbeat, in order.
const (
	StepRegister  Step = iota // add, update or remove the member: [Machine.Register]
	StepAssign                // compute the target assignment: [Machine.Plan], [Plan.Run] and [Machine.Install]
	StepReconcile             // move the member towards its target: [Machine.Reconcile]
	StepNone                  // nothing has changed, so respond without waiting for a commit
)

// consumers holds the members of a KIP-848 group, and exists only while there is at least one. The group epoch is
// stored in the generation field of the group.
type consumers struct {
	members        map[string]*consumer
	static         map[string]*consumer // by instance
	subscriptions  map[subscriptionKey]*subscription
	heldPartitions map[assignor.Partition]struct{} // the partitions that any member holds
	classicMembers int                             // number of members that use the classic protocol

	// subscribedBytes is the total size of the subscriptions, counted once per member as in a describe response.
	subscribedBytes int64
	// handoverReserve keeps the memory for the partitions of removed members reserved until the next assignment, so
	// that the remaining members can take over these partitions even if the quota is full.
	handoverReserve memoryCharge
	// peak is the highest total of members, held partitions and classic protocols. Far below it, the maps are
	// reallocated to free memory.
	peak int

	// The group epoch and the version of the topic metadata for which the target assignment was computed.
	targetEpoch    int32
	topicsVersion  uint64
	installedPlans uint64 // number of target assignments applied since the group was loaded
}

// newConsumers returns the empty member set of a KIP-848 group with the given assignment epoch.
func newConsumers(epoch int32) *consumers {
	return &consumers{
		members:        map[string]*consumer{},
		static:         map[string]*consumer{},
		subscriptions:  map[subscriptionKey]*subscription{},
		heldPartitions: map[assignor.Partition]struct{}{},
		targetEpoch:    epoch,
	}
}

// BeginHeartbeat is the fast path of a KIP-848 heartbeat, and changes no durable state. It restarts the member's
// session timeout. If nothing else needs to be done, it returns the response and StepNone. Otherwise it returns the
// stage with which the caller must continue: updating the member, computing the assignment, or reconciling.
func (m *Machine) BeginHeartbeat(now time.Time, name string, r *ConsumerRequest) (ConsumerResponse, Step) {
	m.now = now
	// The member joins (epoch 0) or leaves (a negative epoch).
	if r.Epoch <= JoinEpoch {
		return ConsumerResponse{}, StepRegister
	}
	c, err := m.findConsumer(name, r)
	if err != nil || c.overQuota {
		// The later stages report the error.
		return ConsumerResponse{}, StepRegister
	}
	c.noteHeartbeat(r)
	switch {
	case c.updatedProfile(r) != c.consumerProfile || !c.subscription.unchangedBy(r):
		return ConsumerResponse{}, StepRegister
	case c.needsAssignment(r):
		return ConsumerResponse{}, StepAssign
	case !c.assignmentConfirmed || r.Epoch != c.epoch || c.canReconcile(r):
		return ConsumerResponse{}, StepReconcile
	}
	return c.response(r), StepNone
}

// Register applies the membership part of a KIP-848 heartbeat: it adds or removes the member, or updates its profile
// and subscription. For a member that leaves, this completes the heartbeat.
func (m *Machine) Register(now time.Time, name string, r *ConsumerRequest) (statelog.Change, error) {
	m.now = now
	var c *consumer
	var err error
	if m.Shares.Has(name) {
		return statelog.Change{}, new(m.Overview(name)).NotFound(Consumer)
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
			c.leaveTemporarily()
		default:
			err = c.update(r)
		}
	})
	return m.takeChange(), err
}

// Reconcile completes a KIP-848 heartbeat: it moves the member one step towards its target assignment, and returns the
// response. It fails with GroupFull if the target assignment exceeded the member's memory quota.
func (m *Machine) Reconcile(
	now time.Time, name string, r *ConsumerRequest,
) (_ statelog.Change, response ConsumerResponse, err error) {
	m.now = now
	c, err := m.findConsumer(name, r)
	if err != nil {
		return statelog.Change{}, response, err
	}
	m.update(name, func(g *group) {
		if c.overQuota {
			err = errNoMemory
			// A member with partitions stays until its session ends, because its client may still read them.
			if len(c.assigned)+len(c.revoking) == 0 {
				g.removeConsumer(c)
			}
			return
		}
		if c.missedConfirmation(r) {
			g.removeConsumer(c)
			err = errcode.New(errcode.UnknownMember, "member %s has not taken its new partitions within its rebalance "+
				"timeout: it must give up its partitions, and join again", c.id)
			return
		}
		c.noteHeartbeat(r)
		c.reconcile(r)
		response = c.response(r)
	})
	return m.takeChange(), response, err
}

// findConsumer returns the member that sent a heartbeat, or an error if the member is unknown or fenced. Unlike Kafka,
// it returns UnknownMember if the group is missing, empty or downgraded, because clients then rejoin instead of
// failing.
func (m *Machine) findConsumer(name string, r *ConsumerRequest) (*consumer, error) {
	g := m.groups[name]
	c := g.consumer(r.Member)
	if r.Instance != nil {
		if c = g.staticConsumer(*r.Instance); c != nil && c.id != r.Member {
			return nil, errcode.New(errcode.InstanceFenced,
				"member %s has replaced member %s as instance %s", c.id, r.Member, *r.Instance)
		}
	}
	// The request must use the member's protocol. Both classic fields are nil for the KIP-848 protocol.
	if c == nil || c.classic != r.classic {
		return nil, errcode.New(errcode.UnknownMember,
			"group %s has no member %s: it must give up its partitions, and join again", name, r.Member)
	}
	// An older epoch is accepted if the member claims no partition that it has lost since.
	missedResponse := r.Epoch >= c.previousEpoch && r.Epoch < c.epoch && c.countNotHeld(r.Owned) == 0
	if r.Epoch > JoinEpoch && !c.hasEpoch(r.Epoch) && !missedResponse {
		return nil, errcode.New(errcode.MemberFenced,
			"the member has epoch %d, not %d: it must give up its partitions, and join again", c.epoch, r.Epoch)
	}
	return c, nil
}

// consumer returns the KIP-848 group member with the given id, or nil. g may be nil or a classic group.
func (g *group) consumer(id string) *consumer {
	if g == nil || g.consumers == nil {
		return nil
	}
	return g.consumers.members[id]
}

// staticConsumer returns the KIP-848 group member with the given group.instance.id, or nil. g may be nil.
func (g *group) staticConsumer(instance string) *consumer {
	if g == nil || g.consumers == nil {
		return nil
	}
	return g.consumers.static[instance]
}

// joinConsumer handles a KIP-848 join, and first upgrades the group if it is a classic group with members. A member
// that rejoins keeps its partitions, and so does a static member that has restarted.
func (g *group) joinConsumer(r *ConsumerRequest) error {
	if g.consumers == nil && g.state != Empty {
		if err := g.upgrade(r); err != nil {
			return err
		}
	}
	instance := valueOr(r.Instance, "")
	c := g.consumer(r.Member)
	static := g.staticConsumer(instance)
	if static != nil && static != c && !static.replaceableBy(r) {
		return errcode.New(errcode.InstanceInUse,
			"member %s still is instance %s: it must leave first, or its session must end", static.id, instance)
	}
	// A known member id with another instance id counts as a new member.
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

// replaceableBy reports whether join r may take over the instance id of the static member c. With KIP-848, c must have
// left first. If either side uses the classic protocol, which has no such hand-over, the newcomer always wins.
func (c *consumer) replaceableBy(r *ConsumerRequest) bool {
	return c.epoch == StaticLeaveEpoch || c.isClassic() || r.classic != nil
}

// addConsumer adds a new KIP-848 member. If the group was empty, it becomes a KIP-848 group.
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
		for id := range g.pendingMembers {
			g.removePendingMember(id)
		}
		if g.kind != Consumer {
			g.groupMeta = groupMeta{kind: Consumer, protocolType: consumerType, generation: firstEpoch}
		}
		g.consumers = all
		g.state = Stable
		all.targetEpoch = g.generation
	}
	all.insert(c)
	c.noteHeartbeat(r)
	c.saveProfile()
	g.bumpEpoch()
	return nil
}

// insert indexes a member by its member id and, if it is static, by its instance id.
func (all *consumers) insert(c *consumer) {
	all.members[c.id] = c
	if c.instance != "" {
		all.static[c.instance] = c
	}
}

// removeConsumer removes a member of a KIP-848 group, frees its partitions, and bumps the group epoch.
func (g *group) removeConsumer(c *consumer) {
	all := g.consumers
	all.release(c.assigned)
	all.release(c.revoking)
	g.unsubscribe(c.subscription)
	delete(all.members, c.id)
	delete(all.static, c.instance)
	c.countClassic(-1)
	g.refund(&c.charge)
	// Keep the memory for its partitions reserved, so that other members can take them over even if the quota is full.
	if all.handoverReserve.bytes == 0 {
		all.handoverReserve.owner = c.quotaOwner
	}
	g.adjustCharge(&all.handoverReserve, int64(partitionMemory*c.partitionCount(c.target)))
	g.deleteConsumerRecords(c.id)
	g.bumpEpoch()
	if len(all.members) == 0 {
		g.refund(&all.handoverReserve)
		g.consumers = nil
		g.state = Empty
		g.protocolSupport = map[string]int{}
	}
}

// release marks partitions as held by no member, so that they can be assigned again.
func (all *consumers) release(partitions []heldPartition) {
	for _, h := range partitions {
		delete(all.heldPartitions, h.Partition)
	}
}

// bumpEpoch increments the group epoch, which makes the target assignment out of date.
func (g *group) bumpEpoch() {
	g.generation++
	g.markUnsaved()
}

// shrinkConsumers reallocates a KIP-848 group's maps when they fall below a quarter of their peak size, to free memory.
func (g *group) shrinkConsumers() {
	all := g.consumers
	n := len(all.members) + len(all.heldPartitions) + len(g.protocolSupport)
	if n < all.peak/4 {
		all.members = remake(all.members)
		all.static = remake(all.static)
		all.subscriptions = remake(all.subscriptions)
		all.heldPartitions = remake(all.heldPartitions)
		g.protocolSupport = remake(g.protocolSupport)
		all.peak = n
	}
	all.peak = max(all.peak, n)
}

// tickConsumers removes the members whose session has ended, or that have not done their part of a rebalance in time.
func (g *group) tickConsumers() {
	var late []*consumer
	for _, c := range g.consumers.members {
		missedRevocation := len(c.revoking) > 0 && g.deadlinePassed(c.revokeBy)
		if g.deadlinePassed(c.expires) || missedRevocation || c.missedRebalance() {
			late = append(late, c)
		}
	}
	if len(late) > maxRemovals {
		// Leave the rest to the next tick, to limit the size of the log entry.
		g.tickAfter(0)
	}
	// Map order is random, but a simulation must be repeatable.
	slices.SortFunc(late, func(a, b *consumer) int { return cmp.Compare(a.id, b.id) })
	for _, c := range late[:min(len(late), maxRemovals)] {
		g.removeConsumer(c)
	}
}

// consumerState derives the state of a non-empty KIP-848 group. Its cost grows with the number of members.
func (g *group) consumerState() State {
	if g.targetIsStale() {
		return Assigning
	}
	for _, c := range g.consumers.members {
		if c.epoch != g.consumers.targetEpoch || c.offTarget() {
			return Reconciling
		}
	}
	return Stable
}

// ConsumerMember holds the details of a [Member] that exist only in a KIP-848 group. Do not modify its slices.
type ConsumerMember struct {
	Rack    *string
	Epoch   int32
	Topics  []string
	Pattern string
	// Assigned has the partitions that the member holds, and Target the partitions that it should have. Both are
	// sorted.
	Assigned, Target []assignor.Partition
	// Classic reports that the member uses the classic protocol.
	Classic bool
}

// sorted returns the members, sorted by id.
func (all *consumers) sorted() []*consumer {
	return slices.SortedFunc(maps.Values(all.members), func(a, b *consumer) int { return cmp.Compare(a.id, b.id) })
}

// describe returns descriptions of the members, sorted by id. Partitions pending revocation count as assigned.
func (all *consumers) describe() (members []Member) {
	for _, c := range all.sorted() {
		held := partitionsOf(slices.Concat(c.assigned, c.revoking))
		slices.SortFunc(held, assignor.Compare)
		members = append(members, Member{
			ID: c.id, ClientID: c.clientID, ClientHost: c.clientHost, Instance: nonEmpty(c.instance),
			Consumer: &ConsumerMember{
				Rack:     nonEmpty(c.rack),
				Epoch:    c.epoch,
				Topics:   c.subscription.names,
				Pattern:  c.subscription.pattern,
				Assigned: held,
				Target:   c.target,
				Classic:  c.isClassic(),
			},
		})
	}
	return members
}

// nonEmpty returns a pointer to s, or nil if s is empty.
func nonEmpty(s string) *string {
	if s == "" {
		return nil
	}
	return &s
}

// checkCommit returns an error unless the sender is a member of this KIP-848 group and may commit the offsets. A stale
// member epoch is accepted for partitions that the member has held ever since that epoch (KIP-1251).
func (g *group) checkCommit(r *CommitRequest) error {
	c := g.consumer(r.ID)
	if c == nil {
		return errcode.UnknownMember
	}
	if r.ClassicOnly && !c.isClassic() {
		return errcode.CommitTooOld
	}
	if c.hasEpoch(r.Generation) {
		return nil
	}
	stale := errcode.StaleEpoch
	if c.isClassic() {
		stale = errcode.IllegalGeneration
	}
	if r.Generation > c.epoch {
		return stale
	}
	for p := range r.Offsets {
		h, holds := c.findHeld(assignor.Partition{Topic: r.TopicIDs[p.Topic], Index: p.Index})
		if !holds || r.Generation < h.assignedEpoch {
			return stale
		}
	}
	return nil
}

// CheckFetch validates the member id and epoch in an OffsetFetch request. Only KIP-848 groups check them. s is nil if
// the request does not come from a member, which is always allowed.
func (m *Machine) CheckFetch(group string, s *Sender) error {
	if meta, _ := m.metaOf(group); s == nil || meta.kind != Consumer {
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
