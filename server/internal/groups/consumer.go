package groups

import (
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// partitionMemory is the memory, in bytes, for a partition that a member holds, or has in its target.
	partitionMemory = 128
	// maxHeld bounds these partitions of a member, so that its record takes less than 8 MiB.
	maxHeld = 250_000
)

var errNoMemory = errcode.New(errcode.GroupFull, "the memory for the members of groups is used up: remove members, or raise --max-memory")

// consumer is a member of a consumer group. In a mixed group, its client may use the classic protocol.
type consumer struct {
	id string
	consumerProfile
	subscription *subscription
	ownership
	target []assignor.Partition // sorted; its elements never change

	group     *group
	paid      payment
	expires   time.Time // end of its session
	revokeBy  time.Time // when it must have given up the partitions in revoking
	takeBy    time.Time // until then, it keeps the partitions that it has not reported
	claimable int32     // the highest epoch that the last machine may have given it; 0 after its first heartbeat to this machine
	reported  bool      // it has reported the partitions in assigned since they last changed
	unpaid    bool      // its owner lacks the memory for its share of the partitions
}

// consumerProfile is what a member says about itself. An empty string is a value that it has not set.
type consumerProfile struct {
	instance, rack, assignor    string
	clientID, clientHost, owner string
	rebalance                   time.Duration
	// The group's settings at the member's last heartbeat. A new session timeout applies only when the member learns the new interval.
	// A classic member has its own session timeout, and no interval.
	session, interval time.Duration
	classic           *classicState // nil if the member uses the consumer protocol
}

// ownership has the epochs of a member, and the partitions that it holds.
type ownership struct {
	// previous is the epoch that the member had sent when it got epoch. It may have missed answers, so each epoch between them is valid.
	epoch, previous int32
	// The member may read the partitions in assigned, and must give up those in revoking. Both are sorted.
	assigned, revoking []holding
}

// holding is a partition that a member has held since an epoch.
type holding struct {
	assignor.Partition
	since int32
	// offered says that the member has not reported the partition yet. Its client may be about to take it, so no report proves
	// that it has given the partition up.
	offered bool
}

func findHolding(sorted []holding, p assignor.Partition) (at int, found bool) {
	return slices.BinarySearchFunc(sorted, p, func(h holding, p assignor.Partition) int { return assignor.Compare(h.Partition, p) })
}

func contains(sorted []assignor.Partition, p assignor.Partition) bool {
	_, found := slices.BinarySearchFunc(sorted, p, assignor.Compare)
	return found
}

// partitionsOf never returns nil.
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

// holding returns a partition if the member holds it.
func (o *ownership) holding(p assignor.Partition) (holding, bool) {
	for _, held := range [][]holding{o.assigned, o.revoking} {
		if at, found := findHolding(held, p); found {
			return held[at], true
		}
	}
	return holding{}, false
}

// lacks returns the number of partitions that the member does not hold.
func (o *ownership) lacks(partitions []assignor.Partition) (n int) {
	for _, p := range partitions {
		if _, holds := o.holding(p); !holds {
			n++
		}
	}
	return n
}

// hasEpoch reports whether the member has an epoch. A restored member may have got a later one than its record says.
func (c *consumer) hasEpoch(epoch int32) bool {
	return epoch == c.epoch || c.epoch > JoinEpoch && epoch > c.epoch && epoch <= c.claimable
}

// hear restarts the member's session, and notes what it reports.
func (c *consumer) hear(r *ConsumerRequest) {
	c.restartSession()
	if c.hasEpoch(r.Epoch) {
		c.epoch = r.Epoch
	}
	c.claimable = 0
	if r.Owned == nil {
		return
	}
	if !stillReads(r.Owned, c.revoking) {
		c.revokeBy = c.expires // a member that reports in time is not removed while the cluster cannot store the report
	}
	c.reported = samePartitions(c.assigned, r.Owned)
}

func (c *consumer) restartSession() { c.expires = c.group.after(c.session) }

// updatedProfile returns the member's profile after a request. A member that joins starts afresh.
func (c *consumer) updatedProfile(r *ConsumerRequest) (p consumerProfile) {
	if r.Epoch != JoinEpoch {
		p = c.consumerProfile
	}
	settings := c.group.machine.settings[c.group.name]
	p = consumerProfile{
		instance: valueOr(r.Instance, p.instance), rack: valueOr(r.Rack, p.rack), assignor: valueOr(r.Assignor, p.assignor),
		clientID: r.ClientID, clientHost: r.ClientHost, owner: r.Owner, rebalance: valueOr(r.Rebalance, p.rebalance),
		session: settings.duration(sessionTimeout), interval: settings.duration(heartbeatInterval),
	}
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

// memory returns the bytes that a member needs with a profile and a target. Its strings count twice, because an answer copies them.
func (c *consumer) memory(p *consumerProfile, target []assignor.Partition) int64 {
	text := len(c.group.name) + len(c.id) + len(p.instance) + len(p.rack) + len(p.clientID) + len(p.clientHost)
	if p.classic != nil {
		text += protocolsBytes(p.classic.protocols)
	}
	return int64(memberMemory + 2*text + partitionMemory*c.partitionCount(target))
}

// partitionCount returns the number of partitions that the member holds, or that are in a target.
func (c *consumer) partitionCount(target []assignor.Partition) int {
	return len(c.assigned) + len(c.revoking) + c.lacks(target)
}

// setProfile sets the profile and the subscription of a member of all. It reports whether the owner has the memory for that.
func (c *consumer) setProfile(all *consumers, p consumerProfile, s *subscription) bool {
	g, former, unknown := c.group, c.subscription, all.subscriptions[s.key] == nil
	if unknown && !g.pay(&s.paid, p.owner, s.bytes) {
		return false
	}
	if !g.pay(&c.paid, p.owner, c.memory(&p, c.target)) {
		if unknown {
			g.refund(&s.paid)
		}
		return false
	}
	if unknown {
		g.saveSubscription(s)
	}
	c.countClassic(-1)
	c.consumerProfile, c.subscription = p, all.subscribe(s)
	c.countClassic(1)
	if former != nil {
		g.unsubscribe(former)
	}
	return true
}

// update stores the profile and the subscription in a request, and saves them if they are new.
func (c *consumer) update(r *ConsumerRequest) error {
	g, profile, subscription := c.group, c.consumerProfile, c.subscription
	if !c.setProfile(g.consumers, c.updatedProfile(r), c.updatedSubscription(r)) {
		return errNoMemory
	}
	if c.subscription != subscription {
		c.target = partitionsOf(c.assigned) // it must get no further partitions of its former topics
	}
	if c.subscription != subscription || c.assignor != profile.assignor {
		g.raiseEpoch()
	}
	if c.subscription != subscription || c.consumerProfile != profile || r.Epoch == JoinEpoch {
		c.saveProfile()
	}
	return nil
}

// rejoin lets a member start again, perhaps with a new id.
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
	for i := range c.assigned {
		c.assigned[i].offered = true
	}
	c.takeBy = c.group.machine.now.Add(c.rebalance)
	c.savePartitions()
	c.hear(r)
	return nil
}

// pause keeps the partitions of a static member that restarts, until its session ends.
func (c *consumer) pause() {
	c.group.consumers.release(c.revoking)
	c.epoch, c.previous, c.revoking = StaticLeaveEpoch, JoinEpoch, nil
	c.restartSession()
	c.savePartitions()
}

// stillReads reports whether a member that reports owned may read one of these partitions. A nil report says nothing.
func stillReads(owned []assignor.Partition, held []holding) bool {
	return slices.ContainsFunc(held, func(h holding) bool { return owned == nil || contains(owned, h.Partition) })
}

// waits reports whether the member has other partitions than its target.
func (c *consumer) waits() bool { return len(c.revoking) > 0 || !samePartitions(c.assigned, c.target) }

// canStep reports whether step would change the member.
func (c *consumer) canStep(r *ConsumerRequest) bool {
	switch {
	case slices.ContainsFunc(c.assigned, r.takes):
		return true
	case len(c.revoking) > 0:
		return !stillReads(r.Owned, c.revoking)
	case c.epoch != c.group.consumers.assignedEpoch:
		return true
	case !c.waits():
		return false
	}
	_, surplus := c.split(r)
	return len(surplus) > 0 || slices.ContainsFunc(c.target, c.group.consumers.free)
}

func (all *consumers) free(p assignor.Partition) bool {
	_, held := all.held[p]
	return !held
}

// split returns the assigned partitions that the member keeps for now, and the others, which it must give up.
func (c *consumer) split(r *ConsumerRequest) (kept, surplus []holding) {
	mayTake := r.Epoch != JoinEpoch && c.group.machine.now.Before(c.takeBy)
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

// step moves the member towards its target, as Kafka's CurrentAssignmentBuilder does. It gets new partitions and a new epoch only
// when it has given up all others.
func (c *consumer) step(r *ConsumerRequest) {
	if planted.Bug("revocation not awaited") {
		r.Owned = []assignor.Partition{}
	}
	if !c.canStep(r) {
		return
	}
	unsaved := c.epoch == JoinEpoch || c.classic != nil // the next leader cannot learn the epoch of a classic member from its join
	for i, h := range c.assigned {
		if r.takes(h) {
			c.assigned[i].offered, unsaved = false, true
		}
	}
	if !stillReads(r.Owned, c.revoking) {
		unsaved = c.move(r) || unsaved
	}
	if unsaved {
		c.group.pay(&c.paid, c.owner, c.memory(&c.consumerProfile, c.target)) // it does not grow
		c.savePartitions()
	}
}

// takes reports whether a request is the first one that reports a partition.
func (r *ConsumerRequest) takes(h holding) bool { return h.offered && contains(r.Owned, h.Partition) }

// move frees the partitions that the member has given up, and revokes or gives it further ones. It reports whether any has changed.
func (c *consumer) move(r *ConsumerRequest) bool {
	g, all, freed := c.group, c.group.consumers, len(c.revoking) > 0
	all.release(c.revoking)
	c.assigned, c.revoking = c.split(r)
	changed := len(c.revoking) > 0
	if stillReads(r.Owned, c.revoking) {
		c.revokeBy = g.after(c.rebalance)
	} else {
		all.release(c.revoking)
		c.revoking = nil
		if c.epoch != all.assignedEpoch {
			c.epoch, c.previous = all.assignedEpoch, r.Epoch
		}
		changed = c.gain() || changed
	}
	c.reported = c.reported && !changed
	return changed || freed
}

// gain gives the member the free partitions of its target, and reports whether there were any.
func (c *consumer) gain() bool {
	all, before := c.group.consumers, len(c.assigned)
	for _, p := range c.target {
		if all.free(p) {
			all.held[p], c.assigned = struct{}{}, append(c.assigned, holding{p, c.epoch, true})
			c.takeBy = c.group.machine.now.Add(c.rebalance)
		}
	}
	slices.SortFunc(c.assigned, func(a, b holding) int { return assignor.Compare(a.Partition, b.Partition) })
	return len(c.assigned) > before
}

// answer returns the answer to a request of the member.
func (c *consumer) answer(r *ConsumerRequest) ConsumerResponse {
	g := c.group
	a := ConsumerResponse{Epoch: c.epoch, Interval: c.interval}
	awaitsPartitions, awaitsTarget := len(c.revoking) == 0 && c.waits(), g.generation > g.consumers.assignedEpoch
	if awaitsPartitions || awaitsTarget {
		a.Interval = min(a.Interval, waitingInterval)
	}
	if !c.reported || r.full() {
		a.Assignment = partitionsOf(c.assigned)
	}
	if planted.Bug("target given at once") {
		a.Assignment = c.target
	}
	return a
}
