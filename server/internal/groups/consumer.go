package groups

import (
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// partitionMemory is the memory, in bytes, charged for each partition in a member's current or target assignment.
	partitionMemory = 128
	// maxMemberPartitions limits the partitions in a member's current and target assignment together, so that the
	// record that stores them stays below 8 MiB.
	maxMemberPartitions = 250_000
)

var errNoMemory = errcode.New(errcode.GroupFull,
	"the memory for the members of groups is used up: remove members, or raise --max-memory")

// consumer is a member of a KIP-848 consumer group. During an online migration, its client may use the classic
// protocol.
type consumer struct {
	id string
	consumerProfile
	subscription *subscription
	ownership
	target []assignor.Partition // the target assignment; sorted, and never modified in place

	group         *group
	charge        memoryCharge
	expires       time.Time // end of its session
	revokeBy      time.Time // when it must have given up the partitions in revoking
	offerDeadline time.Time // until then, newly assigned partitions that it has not acknowledged are not revoked
	// maxClaimableEpoch is the highest epoch that the previous coordinator may have given the member without saving
	// it. It is reset to 0 by the member's first heartbeat.
	maxClaimableEpoch int32
	reported          bool // it has acknowledged the partitions in assigned since they last changed
	overQuota         bool // its last target assignment exceeded its memory quota or maxMemberPartitions
}

// consumerProfile holds the identity and the timeouts of a KIP-848 group member. An empty string means "not set".
type consumerProfile struct {
	instance, rack, assignor    string
	clientID, clientHost, owner string
	rebalance                   time.Duration
	// The group's settings at the member's last heartbeat. A new session timeout applies only when the member learns
	// the new interval. A classic member has its own session timeout, and no interval.
	session, interval time.Duration
	classic           *classicState // nil if the member uses the consumer protocol
}

// ownership is the current assignment of a KIP-848 group member: its epochs, and the partitions that it holds.
type ownership struct {
	// epoch is the member epoch, and previous is the one that the member sent in the heartbeat that last advanced it.
	// Responses can get lost, so if previous is 5 and epoch is 7, a heartbeat with 5, 6 or 7 is accepted.
	epoch, previous int32
	// The member may read the partitions in assigned, and must give up those in revoking. Both are sorted.
	assigned, revoking []holding
}

// holding is a partition that a member holds, with the member epoch in which it was assigned.
type holding struct {
	assignor.Partition
	since int32
	// offered means that no heartbeat has listed the partition as owned yet. The client may be about to start reading
	// it, so a heartbeat that omits the partition does not prove that the client has given it up.
	offered bool
}

// findHolding does a binary search for partition p in a sorted list of a member's partitions.
func findHolding(sorted []holding, p assignor.Partition) (at int, found bool) {
	return slices.BinarySearchFunc(sorted, p, func(h holding, p assignor.Partition) int {
		return assignor.Compare(h.Partition, p)
	})
}

func contains(sorted []assignor.Partition, p assignor.Partition) bool {
	_, found := slices.BinarySearchFunc(sorted, p, assignor.Compare)
	return found
}

// partitionsOf returns the partitions in held, without their epochs. The result is never nil, because in a heartbeat
// response a nil assignment means "unchanged".
func partitionsOf(held []holding) []assignor.Partition {
	partitions := make([]assignor.Partition, len(held))
	for i, h := range held {
		partitions[i] = h.Partition
	}
	return partitions
}

func samePartitions(held []holding, partitions []assignor.Partition) bool {
	return slices.EqualFunc(held, partitions, func(h holding, p assignor.Partition) bool { return h.Partition == p })
}

// holding looks up p among the member's assigned partitions and those that are pending revocation.
func (o *ownership) holding(p assignor.Partition) (holding, bool) {
	for _, held := range [][]holding{o.assigned, o.revoking} {
		if at, found := findHolding(held, p); found {
			return held[at], true
		}
	}
	return holding{}, false
}

// countNotHeld returns how many of the given partitions the member does not hold.
func (o *ownership) countNotHeld(partitions []assignor.Partition) (n int) {
	for _, p := range partitions {
		if _, holds := o.holding(p); !holds {
			n++
		}
	}
	return n
}

// hasEpoch reports whether epoch is the member's current epoch. Not every epoch bump is saved, so a member that was
// just loaded from the log may also use a later epoch, up to maxClaimableEpoch.
func (c *consumer) hasEpoch(epoch int32) bool {
	return epoch == c.epoch || c.epoch > JoinEpoch && epoch > c.epoch && epoch <= c.maxClaimableEpoch
}

// noteHeartbeat restarts the member's session timeout, and notes the epoch and the owned partitions in its heartbeat.
func (c *consumer) noteHeartbeat(r *ConsumerRequest) {
	c.restartSession()
	// The previous coordinator may have raised the member's epoch, up to maxClaimableEpoch, without saving it. So adopt
	// such an epoch, but only from the first heartbeat after the group was loaded.
	if c.hasEpoch(r.Epoch) {
		c.epoch = r.Epoch
	}
	c.maxClaimableEpoch = 0
	// A heartbeat omits the owned partitions if they have not changed.
	if r.Owned == nil {
		return
	}
	// A member is removed if it still has revoked partitions at the time revokeBy. If it reports that it has given them
	// up, move that deadline to the end of its session. It then stays even if the cluster is slow to store the report.
	if !stillReads(r.Owned, c.revoking) {
		c.revokeBy = c.expires
	}
	// Responses repeat the assignment until the member has reported exactly these partitions.
	c.reported = samePartitions(c.assigned, r.Owned)
}

func (c *consumer) restartSession() { c.expires = c.group.tickAfter(c.session) }

// updatedProfile returns the member's identity and timeouts as they will be after heartbeat r. Fields that r omits keep
// their values, unless r joins the group.
func (c *consumer) updatedProfile(r *ConsumerRequest) (p consumerProfile) {
	if r.Epoch != JoinEpoch {
		p = c.consumerProfile
	}
	settings := c.group.machine.settings[c.group.name]
	p = consumerProfile{
		instance:   valueOr(r.Instance, p.instance),
		rack:       valueOr(r.Rack, p.rack),
		assignor:   valueOr(r.Assignor, p.assignor),
		clientID:   r.ClientID,
		clientHost: r.ClientHost,
		owner:      r.Owner,
		rebalance:  valueOr(r.Rebalance, p.rebalance),
		session:    settings.duration(sessionTimeout),
		interval:   settings.duration(heartbeatInterval),
	}
	// A member that uses the classic protocol chooses its own session timeout and heartbeat interval.
	if r.classic != nil {
		p.classic, p.session, p.interval = r.classic, r.classicSession, 0
	}
	return p
}

func valueOr[T any](p *T, otherwise T) T {
	if p == nil {
		return otherwise
	}
	return *p
}

// memory returns the bytes to charge for the member if it had the given profile and target assignment. Strings count
// twice, because responses copy them.
func (c *consumer) memory(p *consumerProfile, target []assignor.Partition) int64 {
	text := len(c.group.name) + len(c.id) + len(p.instance) + len(p.rack) + len(p.clientID) + len(p.clientHost)
	if p.classic != nil {
		text += protocolsBytes(p.classic.protocols)
	}
	return int64(memberMemory + 2*text + partitionMemory*c.partitionCount(target))
}

// partitionCount returns how many distinct partitions the member either holds or has in the given target assignment.
func (c *consumer) partitionCount(target []assignor.Partition) int {
	return len(c.assigned) + len(c.revoking) + c.countNotHeld(target)
}

// setProfile replaces a KIP-848 member's identity, timeouts and subscription, and charges their memory to p.owner. If
// that would exceed the quota, it changes nothing and returns false. The first argument holds the members of its group.
func (c *consumer) setProfile(all *consumers, p consumerProfile, s *subscription) bool {
	// Members with equal subscriptions share one copy, which is charged and saved only when it first appears.
	g, former, unknown := c.group, c.subscription, all.subscriptions[s.key] == nil
	if unknown && !g.tryCharge(&s.charge, p.owner, s.bytes) {
		return false
	}
	if !g.tryCharge(&c.charge, p.owner, c.memory(&p, c.target)) {
		if unknown {
			g.refund(&s.charge)
		}
		return false
	}
	if unknown {
		g.saveSubscription(s)
	}
	// The member may have switched protocols, so update the group's counts of classic members.
	c.countClassic(-1)
	c.consumerProfile, c.subscription = p, all.subscribe(s)
	c.countClassic(1)
	if former != nil {
		g.unsubscribe(former)
	}
	return true
}

// update applies the profile and the subscription in a heartbeat to the member, and saves them if they have changed. A
// new subscription or assignor bumps the group epoch.
func (c *consumer) update(r *ConsumerRequest) error {
	g, profile, subscription := c.group, c.consumerProfile, c.subscription
	if !c.setProfile(g.consumers, c.updatedProfile(r), c.updatedSubscription(r)) {
		return errNoMemory
	}
	if c.subscription != subscription {
		c.target = partitionsOf(c.assigned) // it must get no further partitions of its former topics
	}
	if c.subscription != subscription || c.assignor != profile.assignor {
		g.bumpEpoch()
	}
	if c.subscription != subscription || c.consumerProfile != profile || r.Epoch == JoinEpoch {
		c.saveProfile()
	}
	return nil
}

// rejoin handles a join by an existing member, which keeps its partitions. A static member may return with a new id.
func (c *consumer) rejoin(r *ConsumerRequest) error {
	all, old := c.group.consumers, c.id
	c.id = r.Member
	if err := c.update(r); err != nil {
		c.id = old
		return err
	}
	if old != c.id {
		c.group.deleteConsumerRecords(old)
		delete(all.members, old)
		all.insert(c)
	}
	if c.epoch == StaticLeaveEpoch {
		c.epoch = JoinEpoch
	}
	// The member must acknowledge its partitions again. It has one rebalance timeout to do so before they can be
	// revoked.
	for i := range c.assigned {
		c.assigned[i].offered = true
	}
	c.offerDeadline = c.group.machine.now.Add(c.rebalance)
	c.savePartitions()
	c.noteHeartbeat(r)
	return nil
}

// pause handles the temporary leave of a static member (epoch -2). Its assigned partitions stay reserved for it until
// its session times out.
func (c *consumer) pause() {
	c.group.consumers.release(c.revoking)
	c.epoch, c.previous, c.revoking = StaticLeaveEpoch, JoinEpoch, nil
	c.restartSession()
	c.savePartitions()
}

// stillReads reports whether a member may still be reading any of the partitions in the second list. The first list has
// the partitions that its heartbeat reports as owned. If that list is nil, the heartbeat has omitted it, so the member
// is assumed to read all of them.
func stillReads(owned []assignor.Partition, held []holding) bool {
	return slices.ContainsFunc(held, func(h holding) bool { return owned == nil || contains(owned, h.Partition) })
}

// offTarget reports whether the partitions that the member holds differ from its target assignment.
func (c *consumer) offTarget() bool {
	return len(c.revoking) > 0 || !samePartitions(c.assigned, c.target)
}

// canStep reports whether heartbeat r lets the member make progress towards its target assignment.
func (c *consumer) canStep(r *ConsumerRequest) bool {
	switch {
	case slices.ContainsFunc(c.assigned, r.acknowledges):
		// The heartbeat confirms a newly assigned partition.
		return true
	case len(c.revoking) > 0:
		// Nothing else can happen until the member has given up the revoked partitions.
		return !stillReads(r.Owned, c.revoking)
	case c.epoch != c.group.consumers.assignedEpoch:
		// There is a newer target assignment, so the member can move to its epoch.
		return true
	case !c.offTarget():
		// The member already holds exactly its target.
		return false
	}
	// Progress means revoking a partition, or taking one that no other member holds any more.
	_, surplus := c.split(r)
	return len(surplus) > 0 || slices.ContainsFunc(c.target, c.group.consumers.free)
}

// free reports whether no member of the group holds partition p.
func (all *consumers) free(p assignor.Partition) bool {
	_, held := all.heldPartitions[p]
	return !held
}

// split divides the member's assigned partitions into those to keep and those to revoke, because they are not in its
// target assignment.
func (c *consumer) split(r *ConsumerRequest) (kept, surplus []holding) {
	// A partition is "offered" if the member was given it, but has not yet listed it in a heartbeat. Such a partition
	// is not revoked before offerDeadline. Otherwise a heartbeat without it would look as if the member had given it
	// up, while the member is about to start reading it. (planted.Bug is true only in tests that inject this bug.)
	mayTake := r.Epoch != JoinEpoch && c.group.machine.now.Before(c.offerDeadline)
	if planted.Bug("offered partition released") {
		mayTake = false
	}
	for _, h := range c.assigned {
		if contains(c.target, h.Partition) || h.offered && mayTake {
			kept = append(kept, h)
		} else {
			surplus = append(surplus, h)
		}
	}
	return kept, surplus
}

// step moves a group member towards its target assignment, as Kafka's CurrentAssignmentBuilder does (KIP-848). r is the
// member's heartbeat, and r.Owned lists the partitions that it is reading. The member gets new partitions and a new
// epoch only after it has stopped reading all revoked partitions.
func (c *consumer) step(r *ConsumerRequest) {
	if planted.Bug("revocation not awaited") { // true only in test builds that inject this bug
		r.Owned = []assignor.Partition{}
	}
	if !c.canStep(r) {
		return
	}
	// mustSave says whether to write the member's epoch and partitions to the log. A joining member is always saved. So
	// is a member that uses the classic protocol: its JoinGroup request has no epoch, so after a failover, the new
	// coordinator can learn the epoch only from the log.
	mustSave := c.epoch == JoinEpoch || c.classic != nil
	// A newly assigned partition is only "offered" until the member confirms it by listing it in r.Owned.
	for i, h := range c.assigned {
		if r.acknowledges(h) {
			c.assigned[i].offered, mustSave = false, true
		}
	}
	// Once the member has stopped reading the revoked partitions, revoke or assign the next ones. The call returns true
	// if the member's partitions have changed.
	if !stillReads(r.Owned, c.revoking) {
		mustSave = c.move(r) || mustSave
	}
	if mustSave {
		// Update the member's use of the memory quota. Giving up partitions only lowers it, so this cannot fail.
		c.group.tryCharge(&c.charge, c.owner, c.memory(&c.consumerProfile, c.target))
		c.savePartitions()
	}
}

// acknowledges reports whether r is the first heartbeat that lists the newly assigned partition h as owned.
func (r *ConsumerRequest) acknowledges(h holding) bool {
	return h.offered && contains(r.Owned, h.Partition)
}

// move takes a KIP-848 member one step towards its target assignment, and reports whether its partitions have changed.
// The member must already have given up the partitions in c.revoking.
func (c *consumer) move(r *ConsumerRequest) bool {
	g, all, freed := c.group, c.group.consumers, len(c.revoking) > 0
	// Free those partitions for other members. Then revoke any further ones that are not in the target.
	all.release(c.revoking)
	c.assigned, c.revoking = c.split(r)
	changed := len(c.revoking) > 0
	if stillReads(r.Owned, c.revoking) {
		// The member has until its rebalance timeout to give them up.
		c.revokeBy = g.tickAfter(c.rebalance)
	} else {
		// The member reads none of them, so it gets the new epoch, and the target partitions that nobody else holds.
		all.release(c.revoking)
		c.revoking = nil
		if c.epoch != all.assignedEpoch {
			c.epoch, c.previous = all.assignedEpoch, r.Epoch
		}
		changed = c.assignFree() || changed
	}
	// The member must acknowledge a changed assignment again.
	c.reported = c.reported && !changed
	return changed || freed
}

// assignFree assigns to the member those partitions of its target assignment that no member holds, and reports whether
// there were any.
func (c *consumer) assignFree() bool {
	all, before := c.group.consumers, len(c.assigned)
	for _, p := range c.target {
		if all.free(p) {
			all.heldPartitions[p] = struct{}{}
			// The partition counts as offered until a heartbeat lists it as owned.
			c.assigned = append(c.assigned, holding{Partition: p, since: c.epoch, offered: true})
			c.offerDeadline = c.group.machine.now.Add(c.rebalance)
		}
	}
	slices.SortFunc(c.assigned, func(a, b holding) int { return assignor.Compare(a.Partition, b.Partition) })
	return len(c.assigned) > before
}

// response builds the response to the member's heartbeat. It repeats the assignment until the member acknowledges it,
// and shortens the heartbeat interval while the member waits for partitions.
func (c *consumer) response(r *ConsumerRequest) ConsumerResponse {
	g := c.group
	a := ConsumerResponse{Epoch: c.epoch, Interval: c.interval}
	awaitsPartitions := len(c.revoking) == 0 && c.offTarget()
	awaitsTarget := g.generation > g.consumers.assignedEpoch
	if awaitsPartitions || awaitsTarget {
		a.Interval = min(a.Interval, waitingInterval)
	}
	// A client sends all fields of the heartbeat after an error, and then expects its assignment.
	if !c.reported || r.full() {
		a.Assignment = partitionsOf(c.assigned)
	}
	// A deliberate bug, enabled only to test the simulator.
	if planted.Bug("target given at once") {
		a.Assignment = c.target
	}
	return a
}
