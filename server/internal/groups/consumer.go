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
	currentAssignment
	target []assignor.Partition // the target assignment; sorted, and never modified in place

	group  *group
	charge memoryCharge

	expires   time.Time // end of its session
	revokeBy  time.Time // it is removed unless it has given up its revoked partitions by then
	confirmBy time.Time // new partitions that it has not yet listed in a heartbeat are not revoked before then

	// maxUnsavedEpoch is the highest epoch that the previous coordinator may have given the member without saving
	// it. It is reset to 0 by the member's first heartbeat.
	maxUnsavedEpoch     int32
	assignmentConfirmed bool // a heartbeat has listed exactly its assigned partitions since they last changed
	overQuota           bool // its last target assignment exceeded its memory quota or maxMemberPartitions
}

// consumerProfile holds the identity and the timeouts of a KIP-848 group member. An empty string means "not set".
type consumerProfile struct {
	instance, rack, assignor         string
	clientID, clientHost, quotaOwner string
	rebalanceTimeout                 time.Duration
	// The group's settings at the member's last heartbeat. A new session timeout applies only when the member learns
	// the new interval. A classic member has its own session timeout, and no interval.
	sessionTimeout, heartbeatInterval time.Duration
	classic                           *classicState // nil if the member uses the consumer protocol
}

// currentAssignment holds the epochs and the partitions of a KIP-848 group member.
type currentAssignment struct {
	// epoch is the member epoch, and previousEpoch the one that the member sent in the heartbeat that last advanced it.
	// Responses can get lost, so if previousEpoch is 5 and epoch is 7, a heartbeat with 5, 6 or 7 is accepted.
	epoch, previousEpoch int32
	// The member may read the partitions in assigned, and must give up those in revoking. Both are sorted.
	assigned, revoking []heldPartition
}

// heldPartition is a partition that a member holds, with the member epoch in which it was assigned.
type heldPartition struct {
	assignor.Partition
	assignedEpoch int32
	// unconfirmed means that no heartbeat has listed the partition as owned yet. The client may be about to start
	// reading it, so a heartbeat that omits the partition does not prove that the client has given it up.
	unconfirmed bool
}

// searchHeld does a binary search for partition p in a sorted list of a member's partitions.
func searchHeld(sorted []heldPartition, p assignor.Partition) (at int, found bool) {
	return slices.BinarySearchFunc(sorted, p, func(h heldPartition, p assignor.Partition) int {
		return assignor.Compare(h.Partition, p)
	})
}

func contains(sorted []assignor.Partition, p assignor.Partition) bool {
	_, found := slices.BinarySearchFunc(sorted, p, assignor.Compare)
	return found
}

// partitionsOf returns the partitions in held, without their epochs. The result is never nil, because in a heartbeat
// response a nil assignment means "unchanged".
func partitionsOf(held []heldPartition) []assignor.Partition {
	partitions := make([]assignor.Partition, len(held))
	for i, h := range held {
		partitions[i] = h.Partition
	}
	return partitions
}

func samePartitions(held []heldPartition, partitions []assignor.Partition) bool {
	return slices.EqualFunc(held, partitions, func(h heldPartition, p assignor.Partition) bool {
		return h.Partition == p
	})
}

// findHeld looks up p among the member's assigned partitions and those that are pending revocation.
func (o *currentAssignment) findHeld(p assignor.Partition) (heldPartition, bool) {
	for _, held := range [][]heldPartition{o.assigned, o.revoking} {
		if at, found := searchHeld(held, p); found {
			return held[at], true
		}
	}
	return heldPartition{}, false
}

// countNotHeld returns how many of the given partitions the member does not hold.
func (o *currentAssignment) countNotHeld(partitions []assignor.Partition) (n int) {
	for _, p := range partitions {
		if _, holds := o.findHeld(p); !holds {
			n++
		}
	}
	return n
}

// hasEpoch reports whether epoch is the member's current epoch. Not every epoch bump is saved, so a member that was
// just loaded from the log may also use a later epoch, up to maxUnsavedEpoch.
func (c *consumer) hasEpoch(epoch int32) bool {
	maybeUnsaved := c.epoch > JoinEpoch && epoch > c.epoch && epoch <= c.maxUnsavedEpoch
	return epoch == c.epoch || maybeUnsaved
}

// noteHeartbeat restarts the member's session timeout, and notes the epoch and the owned partitions in its heartbeat.
func (c *consumer) noteHeartbeat(r *ConsumerRequest) {
	c.restartSession()
	// The previous coordinator may have raised the member's epoch, up to maxUnsavedEpoch, without saving it. So adopt
	// such an epoch, but only from the first heartbeat after the group was loaded.
	if c.hasEpoch(r.Epoch) {
		c.epoch = r.Epoch
	}
	c.maxUnsavedEpoch = 0
	if r.Owned != nil { // a heartbeat omits the owned partitions if they have not changed
		c.noteOwned(r.Owned)
	}
}

// noteOwned handles the list of partitions that a KIP-848 member reports as owned in its heartbeat.
func (c *consumer) noteOwned(owned []assignor.Partition) {
	// A member that has given up its revoked partitions in time must not be removed just because the cluster is slow to
	// store that fact. So extend its revocation deadline to the end of its session.
	if !stillReads(owned, c.revoking) {
		c.revokeBy = c.expires
	}
	// Responses repeat the assignment until the member has reported exactly these partitions.
	c.assignmentConfirmed = samePartitions(c.assigned, owned)
}

func (c *consumer) restartSession() { c.expires = c.group.tickAfter(c.sessionTimeout) }

// updatedProfile returns the member's identity and timeouts as they will be after heartbeat r. Fields that r omits keep
// their values, unless r joins the group.
func (c *consumer) updatedProfile(r *ConsumerRequest) (p consumerProfile) {
	if r.Epoch != JoinEpoch {
		p = c.consumerProfile
	}
	settings := c.group.machine.settings[c.group.name]
	p = consumerProfile{
		instance:          valueOr(r.Instance, p.instance),
		rack:              valueOr(r.Rack, p.rack),
		assignor:          valueOr(r.Assignor, p.assignor),
		clientID:          r.ClientID,
		clientHost:        r.ClientHost,
		quotaOwner:        r.Owner,
		rebalanceTimeout:  valueOr(r.Rebalance, p.rebalanceTimeout),
		sessionTimeout:    settings.duration(sessionTimeout),
		heartbeatInterval: settings.duration(heartbeatInterval),
	}
	// A member that uses the classic protocol chooses its own session timeout and heartbeat interval.
	if r.classic != nil {
		p.classic = r.classic
		p.sessionTimeout = r.classicSession
		p.heartbeatInterval = 0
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

// setProfile replaces a KIP-848 member's identity, timeouts and subscription, and charges their memory. If that would
// exceed the quota, it changes nothing and returns false.
func (c *consumer) setProfile(all *consumers, p consumerProfile, s *subscription) bool {
	g := c.group
	former := c.subscription
	// Members with equal subscriptions share one copy, which is charged and saved only when it first appears.
	firstSubscriber := all.subscriptions[s.key] == nil
	if firstSubscriber && !g.tryCharge(&s.charge, p.quotaOwner, s.bytes) {
		return false
	}
	if !g.tryCharge(&c.charge, p.quotaOwner, c.memory(&p, c.target)) {
		if firstSubscriber {
			g.refund(&s.charge)
		}
		return false
	}
	if firstSubscriber {
		g.saveSubscription(s)
	}
	// The member may have switched protocols, so update the group's counts of classic members.
	c.countClassic(-1)
	c.consumerProfile = p
	c.subscription = all.subscribe(s)
	c.countClassic(1)
	if former != nil {
		g.unsubscribe(former)
	}
	return true
}

// update applies the profile and the subscription in a heartbeat to the member, and saves them if they have changed. A
// new subscription or assignor bumps the group epoch.
func (c *consumer) update(r *ConsumerRequest) error {
	g := c.group
	oldProfile, oldSubscription := c.consumerProfile, c.subscription
	if !c.setProfile(g.consumers, c.updatedProfile(r), c.updatedSubscription(r)) {
		return errNoMemory
	}
	resubscribed := c.subscription != oldSubscription
	if resubscribed {
		c.target = partitionsOf(c.assigned) // it must get no further partitions of its former topics
	}
	if resubscribed || c.assignor != oldProfile.assignor {
		g.bumpEpoch()
	}
	if resubscribed || c.consumerProfile != oldProfile || r.Epoch == JoinEpoch {
		c.saveProfile()
	}
	return nil
}

// rejoin handles a join by an existing member, which keeps its partitions. A static member may return with a new id.
func (c *consumer) rejoin(r *ConsumerRequest) error {
	all := c.group.consumers
	old := c.id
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
	// The member must list its partitions in a heartbeat again. Until it does, or until confirmBy, none is revoked.
	for i := range c.assigned {
		c.assigned[i].unconfirmed = true
	}
	c.confirmBy = c.group.machine.now.Add(c.rebalanceTimeout)
	c.savePartitions()
	c.noteHeartbeat(r)
	return nil
}

// leaveTemporarily handles the temporary leave of a static member (epoch -2). Its assigned partitions stay reserved for
// it until its session times out.
func (c *consumer) leaveTemporarily() {
	c.completeRevocation()
	c.epoch, c.previousEpoch = StaticLeaveEpoch, JoinEpoch
	c.restartSession()
	c.savePartitions()
}

// stillReads reports whether a member may still be reading any of the partitions in held. owned is what its heartbeat
// reports. If the heartbeat has omitted that list, owned is nil, and the member is assumed to read all of them.
func stillReads(owned []assignor.Partition, held []heldPartition) bool {
	return slices.ContainsFunc(held, func(h heldPartition) bool { return owned == nil || contains(owned, h.Partition) })
}

// offTarget reports whether the partitions that the member holds differ from its target assignment.
func (c *consumer) offTarget() bool {
	return len(c.revoking) > 0 || !samePartitions(c.assigned, c.target)
}

// canReconcile reports whether heartbeat r lets the member make progress towards its target assignment.
func (c *consumer) canReconcile(r *ConsumerRequest) bool {
	switch {
	case slices.ContainsFunc(c.assigned, r.confirms):
		// The heartbeat confirms a newly assigned partition.
		return true
	case len(c.revoking) > 0:
		// Nothing else can happen until the member has given up the revoked partitions.
		return !stillReads(r.Owned, c.revoking)
	case c.epoch != c.group.consumers.targetEpoch:
		// There is a newer target assignment, so the member can move to its epoch.
		return true
	case !c.offTarget():
		// The member already holds exactly its target.
		return false
	}
	// Progress means revoking a partition, or taking one that no other member holds any more.
	_, surplus := c.splitAssigned(r)
	return len(surplus) > 0 || slices.ContainsFunc(c.target, c.group.consumers.isFree)
}

// isFree reports whether no member of the group holds partition p.
func (all *consumers) isFree(p assignor.Partition) bool {
	_, held := all.heldPartitions[p]
	return !held
}

// splitAssigned divides the member's assigned partitions into those to keep and those to revoke, because they are not
// in its target assignment.
func (c *consumer) splitAssigned(r *ConsumerRequest) (kept, surplus []heldPartition) {
	// A new partition that the member has not yet listed in a heartbeat is not revoked before c.confirmBy. Otherwise a
	// heartbeat without it would look as if the member had given it up, while the member is about to start reading it.
	mayStillConfirm := r.Epoch != JoinEpoch && c.group.machine.now.Before(c.confirmBy)
	if planted.Bug("offered partition released") {
		mayStillConfirm = false
	}
	for _, h := range c.assigned {
		if contains(c.target, h.Partition) || h.unconfirmed && mayStillConfirm {
			kept = append(kept, h)
		} else {
			surplus = append(surplus, h)
		}
	}
	return kept, surplus
}

// missedConfirmation reports whether the member must be removed, because it has to give up a partition that it has not
// listed as owned by confirmBy. Heartbeat r may have been delayed, so the client may be reading that partition by now.
// If it stayed a member, it could commit offsets over those of the next owner. A deleted topic has no next owner.
func (c *consumer) missedConfirmation(r *ConsumerRequest) bool {
	m := c.group.machine
	if c.isClassic() || r.Epoch == JoinEpoch || m.now.Before(c.confirmBy) {
		return false
	}
	return slices.ContainsFunc(c.assigned, func(h heldPartition) bool {
		if !h.unconfirmed || r.confirms(h) || contains(c.target, h.Partition) {
			return false
		}
		_, exists := m.config.Catalog.Name(h.Topic)
		return exists
	})
}

// reconcile moves a group member towards its target assignment after its heartbeat r, as Kafka's
// CurrentAssignmentBuilder does (KIP-848). The member gets new partitions and a new epoch only after it has stopped
// reading all revoked partitions.
func (c *consumer) reconcile(r *ConsumerRequest) {
	if planted.Bug("revocation not awaited") { // true only in test builds that inject this bug
		r.Owned = []assignor.Partition{}
	}
	if !c.canReconcile(r) {
		return
	}
	joining := c.epoch == JoinEpoch
	confirmed := c.confirmPartitions(r)
	partitionsChanged := false
	if !stillReads(r.Owned, c.revoking) {
		partitionsChanged = c.revokeOrAssign(r)
	}
	// A classic member is always saved. Its JoinGroup request has no epoch, so after a failover, the new coordinator
	// can learn the epoch only from the log.
	if joining || confirmed || partitionsChanged || c.isClassic() {
		// Update the member's use of the memory quota. Giving up partitions only lowers it, so this cannot fail.
		c.group.tryCharge(&c.charge, c.quotaOwner, c.memory(&c.consumerProfile, c.target))
		c.savePartitions()
	}
}

// isClassic reports whether this member of a KIP-848 group uses the classic protocol, as during an online migration.
func (c *consumer) isClassic() bool { return c.classic != nil }

// confirmPartitions marks the newly assigned partitions that heartbeat r lists as owned, and reports whether there
// were any.
func (c *consumer) confirmPartitions(r *ConsumerRequest) (confirmed bool) {
	for i, h := range c.assigned {
		if r.confirms(h) {
			c.assigned[i].unconfirmed = false
			confirmed = true
		}
	}
	return confirmed
}

// confirms reports whether r is the first heartbeat that lists the newly assigned partition h as owned.
func (r *ConsumerRequest) confirms(h heldPartition) bool {
	return h.unconfirmed && contains(r.Owned, h.Partition)
}

// revokeOrAssign takes a KIP-848 member one step towards its target assignment, and reports whether its partitions have
// changed. The member must have given up all partitions that were revoked earlier.
func (c *consumer) revokeOrAssign(r *ConsumerRequest) bool {
	released := len(c.revoking) > 0
	c.completeRevocation()

	// Revoke the partitions that are not in the target.
	c.assigned, c.revoking = c.splitAssigned(r)
	revoked := len(c.revoking) > 0
	assigned := false
	if stillReads(r.Owned, c.revoking) {
		c.revokeBy = c.group.tickAfter(c.rebalanceTimeout)
	} else {
		// The member reads none of them, so it gets the new epoch, and the target partitions that nobody else holds.
		c.completeRevocation()
		if targetEpoch := c.group.consumers.targetEpoch; c.epoch != targetEpoch {
			c.previousEpoch = r.Epoch
			c.epoch = targetEpoch
		}
		assigned = c.assignFree()
	}
	if revoked || assigned {
		c.assignmentConfirmed = false
	}
	return released || revoked || assigned
}

// completeRevocation frees the member's revoked partitions for other members, once it no longer reads them.
func (c *consumer) completeRevocation() {
	c.group.consumers.release(c.revoking)
	c.revoking = nil
}

// assignFree assigns to the member those partitions of its target assignment that no member holds, and reports whether
// there were any.
func (c *consumer) assignFree() bool {
	all := c.group.consumers
	before := len(c.assigned)
	for _, p := range c.target {
		if all.isFree(p) {
			all.heldPartitions[p] = struct{}{}
			// The partition is unconfirmed until a heartbeat lists it as owned.
			c.assigned = append(c.assigned, heldPartition{Partition: p, assignedEpoch: c.epoch, unconfirmed: true})
			c.confirmBy = c.group.machine.now.Add(c.rebalanceTimeout)
		}
	}
	slices.SortFunc(c.assigned, func(a, b heldPartition) int { return assignor.Compare(a.Partition, b.Partition) })
	return len(c.assigned) > before
}

// response builds the response to the member's heartbeat. It repeats the assignment until the member acknowledges it,
// and shortens the heartbeat interval while the member waits for partitions.
func (c *consumer) response(r *ConsumerRequest) ConsumerResponse {
	g := c.group
	a := ConsumerResponse{Epoch: c.epoch, Interval: c.heartbeatInterval}
	awaitsPartitions := len(c.revoking) == 0 && c.offTarget()
	awaitsTarget := g.targetIsStale()
	if awaitsPartitions || awaitsTarget {
		a.Interval = min(a.Interval, waitingInterval)
	}
	// A client sends all fields of the heartbeat after an error, and then expects its assignment.
	if !c.assignmentConfirmed || r.hasAllFields() {
		a.Assignment = partitionsOf(c.assigned)
	}
	// A deliberate bug, enabled only to test the simulator.
	if planted.Bug("target given at once") {
		a.Assignment = c.target
	}
	return a
}
