package groups

import (
	"cmp"
	"maps"
	"slices"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
)

// This file converts a classic group with members to a consumer group, and back. docs/internals/mixed-groups.md has the
// design.

// maxConverted is the most memory, in bytes, that a group's members may use before and after a conversion between the
// classic protocol and KIP-848. A member's records are smaller than its memory, so the limit ensures that the
// conversion and the change that triggers it fit into one log entry.
const maxConverted = 7 << 20

// The reasons why a classic group cannot be upgraded to KIP-848. Those that Kafka has too use Kafka's wording.
const (
	reasonNoConsumers    = "the group does not use the consumer embedded protocol"
	reasonMalformed      = "the embedded consumer protocol is malformed"
	reasonCustomAssignor = "an unsupported custom assignor is in use. " +
		"Please refer to the documentation or switch to a default assignor before re-attempting the upgrade"
	reasonTooLarge         = "its members need more than 7 MiB. Stop all of them before you change the protocol"
	reasonLongSubscription = "the subscription of a member is longer than 1 MiB"
)

// streamsAssignor is the protocol of Kafka Streams, which cannot work without the user data of its assignments.
const streamsAssignor = "stream"

// stickyAssignors are the standard assignors with which some clients, such as librdkafka, put user data into
// assignments. That data only helps to keep partitions in place, so an upgrade may drop it.
var stickyAssignors = []string{"sticky", "cooperative-sticky"}

// cannotUpgrade returns Kafka's error for a classic group that cannot be converted to a KIP-848 group.
func (g *group) cannotUpgrade(reason string) error {
	return errcode.New(errcode.UnknownGroup,
		"Cannot upgrade classic group %s to consumer group because %s.", g.name, reason)
}

// UpgradeMemory returns the bytes that a KIP-848 join needs to parse the members of the classic group that it would
// upgrade. It returns 0 if there is no such group with members, or if the group is too large to upgrade.
func (m *Machine) UpgradeMemory(name string) int {
	g := m.groups[name]
	if g == nil || len(g.members) == 0 || g.chargedBytes > maxConverted {
		return 0
	}
	return translationFactor * int(g.classicBytes())
}

// upgrade converts a classic group with members to a KIP-848 group, so that the sender of r can join. If it returns an
// error, the group is unchanged.
func (g *group) upgrade(r *ConsumerRequest) error {
	switch {
	case g.protocolType != consumerType:
		return g.cannotUpgrade(reasonNoConsumers)
	case g.protocolSupport[streamsAssignor] > 0: // during a rebalance, there may be no assignment that reveals this
		return g.cannotUpgrade(reasonCustomAssignor)
	case g.chargedBytes > maxConverted:
		return g.cannotUpgrade(reasonTooLarge)
	}
	all, err := g.translateMembers(r.CheckTopic)
	if err != nil {
		return err
	}
	// Before changing anything, check that the converted members and the new one fit into the memory limits.
	newcomer := &consumer{id: r.Member, group: g}
	needed := all.charges()
	profile := newcomer.updatedProfile(r)
	needed[r.Owner] += newcomer.memory(&profile, nil) + newcomer.updatedSubscription(r).bytes
	if needed.total() > maxConverted {
		return g.cannotUpgrade(reasonTooLarge)
	}
	if !g.quotasAllowConversion(classicCharges(g.sortedMembers(), g.assignmentsCharge), needed) {
		return errNoMemory
	}
	g.dropClassicMembers()
	if len(all.members) > 0 {
		g.adoptConsumers(all)
	}
	return nil
}

// ownedClaim holds the partitions that a classic member listed as owned in its last JoinGroup, and the generation in
// which it received them. When a group is upgraded, the later generation wins if two members claim a partition.
type ownedClaim struct {
	member     *consumer
	partitions []assignor.Partition
	generation int32
}

// translateMembers builds the KIP-848 form of a classic group's members, without changing the group or charging their
// memory. It fails if checkTopic rejects one of their topics.
func (g *group) translateMembers(checkTopic func(name string) error) (*consumers, error) {
	// The group epoch continues from the generation, but skips the numbers that clients may already have seen.
	all := newConsumers(max(g.generation+g.generationsToSkip, firstEpoch))
	var claims []ownedClaim
	for _, m := range g.sortedMembers() {
		if m.isNew && m.joinedWithoutID {
			continue // it still waits for the response with its id, so its client will join again as a new member
		}
		// s is the subscription from the member's JoinGroup, and assigned is its assignment from SyncGroup.
		s, assigned, err := m.parsePayloads()
		if err != nil {
			return nil, err
		}
		topics := slices.Concat(s.topics, slices.Collect(maps.Keys(s.owned)), slices.Collect(maps.Keys(assigned)))
		for _, topic := range topics {
			if err := checkTopic(topic); err != nil {
				return nil, err
			}
		}
		c := m.asConsumer(all, &s)
		c.assigned = all.claimFree(c.epoch, assigned.resolve(g.machine.config.Catalog))
		c.target = partitionsOf(c.assigned)
		all.insert(c)
		claims = append(claims, ownedClaim{c, s.owned.resolve(g.machine.config.Catalog), s.generation})
	}
	all.revokeUnassigned(claims)
	return all, nil
}

// revokeUnassigned is part of a classic group's upgrade to KIP-848. A cooperative member may still read partitions that
// are assigned to nobody, so it marks them as pending revocation, and then computes each member's memory. If two
// members claim a partition, the one with the later generation wins.
func (all *consumers) revokeUnassigned(claims []ownedClaim) {
	slices.SortStableFunc(claims, func(a, b ownedClaim) int { return cmp.Compare(b.generation, a.generation) })
	for _, claim := range claims {
		c := claim.member
		c.revoking = all.claimFree(c.epoch, claim.partitions)
		c.charge = memoryCharge{c.quotaOwner, c.memory(&c.consumerProfile, c.target)}
	}
}

// parsePayloads decodes the subscription and the assignment of a classic member, in order to upgrade its group to
// KIP-848. An error says why the group cannot be upgraded.
func (m *member) parsePayloads() (s classicSubscription, assigned namedPartitions, err error) {
	g := m.group
	if protocolsBytes(m.Protocols) > maxClassicProtocols {
		return s, nil, g.cannotUpgrade(reasonLongSubscription)
	}
	s, validSubscription := parseSubscription(m.Protocols)
	assigned, userData, validAssignment := parseAssignment(m.assignment)
	switch {
	case !validSubscription || !validAssignment:
		return s, nil, g.cannotUpgrade(reasonMalformed)
	// The upgrade loses an assignment's user data, which is harmless only for the standard sticky assignors.
	case len(userData) > 0 && !slices.Contains(stickyAssignors, g.protocol):
		return s, nil, g.cannotUpgrade(reasonCustomAssignor)
	}
	return s, assigned, nil
}

// asConsumer converts a classic member to a member of a KIP-848 group, without its partitions. It registers the
// member's subscription with the new group, which is the first argument.
func (m *member) asConsumer(all *consumers, s *classicSubscription) *consumer {
	g := m.group
	subscription := newSubscription(s.topics, "", "")
	subscription.charge = memoryCharge{m.Owner, subscription.bytes}
	c := &consumer{
		id:                m.id,
		group:             g,
		subscription:      all.subscribe(subscription),
		currentAssignment: currentAssignment{epoch: g.generation},
	}
	c.consumerProfile = consumerProfile{
		instance:         valueOr(m.Instance, ""),
		rack:             s.rack,
		clientID:         m.ClientID,
		clientHost:       m.ClientHost,
		quotaOwner:       m.Owner,
		rebalanceTimeout: max(m.Rebalance, initialDelay),
		sessionTimeout:   m.Session,
		classic:          &classicState{protocols: m.Protocols, epochConfirmed: g.state == Stable && !m.owesSync},
	}
	// The member was loaded from the log after a change of leader. The previous coordinator may have given it a newer
	// generation without saving that, so let the member claim any epoch up to that of the target assignment.
	if m.loadedFromLog {
		c.maxUnsavedEpoch = all.targetEpoch
	}
	return c
}

// claimFree reserves partitions for a member, and skips those that a member holds already. It returns the reserved
// partitions, with the given epoch as the member epoch in which they were assigned.
func (all *consumers) claimFree(epoch int32, partitions []assignor.Partition) (held []heldPartition) {
	for _, p := range partitions {
		if all.isFree(p) {
			all.heldPartitions[p] = struct{}{}
			held = append(held, heldPartition{Partition: p, assignedEpoch: epoch})
		}
	}
	return held
}

// dropClassicMembers empties a classic group for an upgrade. Waiting requests get Rebalancing, so their clients rejoin.
func (g *group) dropClassicMembers() {
	for _, m := range g.sortedMembers() {
		g.delete(m, errcode.Rebalancing)
		g.refund(&m.charge)
	}
	g.refund(&g.assignmentsCharge)
	g.generationState = generationState{groupMeta: g.groupMeta, state: Empty}
}

// adoptConsumers completes an upgrade: it makes the emptied group a KIP-848 group with the given members, charges their
// memory and saves them.
func (g *group) adoptConsumers(all *consumers) {
	g.generationState = generationState{groupMeta: groupMeta{Consumer, consumerType, all.targetEpoch}, state: Stable}
	g.consumers = all
	g.markUnsaved()
	saved := map[*subscription]bool{}
	for _, c := range all.sorted() {
		if !saved[c.subscription] {
			saved[c.subscription] = true
			g.forceCharge(c.subscription.charge)
			g.saveSubscription(c.subscription)
		}
		g.forceCharge(c.charge)
		c.countClassic(1)
		c.revokeBy = g.tickAfter(c.rebalanceTimeout)
		c.restartSession()
		c.saveProfile()
		c.savePartitions()
	}
}

// allClassic reports whether no member uses the consumer protocol.
func (all *consumers) allClassic() bool { return all.classicMembers == len(all.members) }

// commonEpoch returns the members' epoch, if they all have the same one and have all confirmed it in a SyncGroup or
// Heartbeat request. All members must use the classic protocol.
func (all *consumers) commonEpoch() (epoch int32, exists bool) {
	for _, c := range all.members {
		differs := exists && c.epoch != epoch
		if differs || !c.classic.epochConfirmed {
			return 0, false
		}
		epoch, exists = c.epoch, true
	}
	return epoch, exists
}

// tryDowngrade converts a KIP-848 group to a classic group if only classic members are left, they have all confirmed
// the same epoch, and the result fits into the memory quotas and into one log entry (maxConverted bytes).
func (g *group) tryDowngrade() {
	all := g.consumers
	if all == nil || !all.allClassic() || g.chargedBytes > maxConverted {
		return
	}
	generation, agreed := all.commonEpoch()
	if !agreed {
		return
	}
	// Build the classic members first, so that the group stays unchanged if they need too much memory.
	var members []*member
	for _, c := range all.sorted() {
		members = append(members, c.asMember())
	}
	assignments := memoryCharge{owner: members[0].Owner} // the future group leader pays
	for _, m := range members {
		// Assignments count twice, because saving the group copies them.
		assignments.bytes += 2 * int64(len(m.assignment))
	}
	fitsEntry := g.chargedBytes+assignments.bytes <= maxConverted
	if !fitsEntry || !g.quotasAllowConversion(all.charges(), classicCharges(members, assignments)) {
		return
	}
	g.downgrade(generation, members, assignments)
}

// downgrade turns a KIP-848 group into a classic group with the given members, of which the first becomes the leader,
// and starts a rebalance. assignments is the memory to charge for the members' assignments.
func (g *group) downgrade(generation int32, members []*member, assignments memoryCharge) {
	all := g.consumers
	for _, c := range all.sorted() {
		g.removeConsumer(c)
	}
	g.generationState = generationState{
		groupMeta: groupMeta{Classic, consumerType, generation},
		state:     Stable,
		leader:    members[0].id,
		// The next generation must be higher than all epochs so far, because former members may know them.
		generationsToSkip: max(all.targetEpoch-generation, 0),
	}
	for _, m := range members {
		g.forceCharge(m.charge)
		g.insert(m)
	}
	g.assignmentsCharge = assignments
	g.forceCharge(assignments)
	g.protocol = g.selectProtocol()
	g.rebalance()
}

// asMember converts a classic member of a KIP-848 group to a member of a classic group. It only computes the member's
// memory (m.charge); downgrade later takes that amount from the quota.
func (c *consumer) asMember() *member {
	m := &member{id: c.id, assignment: c.encodeAssignment(), admitted: true, Profile: Profile{
		Instance: nonEmpty(c.instance), ClientID: c.clientID, ClientHost: c.clientHost, Owner: c.quotaOwner,
		Session: c.sessionTimeout, Rebalance: c.rebalanceTimeout, Protocols: c.classic.protocols,
	}}
	m.charge = memoryCharge{m.Owner, c.group.memory(m.id, consumerType, &m.Profile)}
	return m
}

// charges maps each quota owner, which is a user or a client address, to the bytes of memory charged to it.
type charges map[string]int64

func (p charges) total() (sum int64) {
	for _, bytes := range p {
		sum += bytes
	}
	return sum
}

// classicCharges sums the memory of classic members and of their assignments by quota owner.
func classicCharges(members []*member, assignments memoryCharge) charges {
	p := charges{assignments.owner: assignments.bytes}
	for _, m := range members {
		p[m.charge.owner] += m.charge.bytes
	}
	return p
}

// charges sums the memory of a KIP-848 group's members and subscriptions by quota owner.
func (all *consumers) charges() charges {
	// Include the memory that stays reserved for the partitions of removed members until the next assignment.
	p := charges{all.handoverReserve.owner: all.handoverReserve.bytes}
	for _, c := range all.members {
		p[c.charge.owner] += c.charge.bytes
	}
	for _, s := range all.subscriptions {
		p[s.charge.owner] += s.charge.bytes
	}
	return p
}

// quotasAllowConversion reports whether the memory quotas allow a group to be converted to another protocol. The
// arguments hold the bytes that each user is charged before and after the conversion. To find out,
// quotasAllowConversion reserves each user's additional bytes, and releases them all before it returns.
func (g *group) quotasAllowConversion(current, needed charges) bool {
	quota := g.machine.config.Members
	for _, owner := range slices.Sorted(maps.Keys(needed)) {
		growth := needed[owner] - current[owner]
		if !quota.Take(owner, growth) {
			return false
		}
		defer quota.Add(owner, -growth) // only at the end, because it limits the share of the next owner
	}
	return true
}
