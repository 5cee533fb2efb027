package groups

import (
	"cmp"
	"maps"
	"slices"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
)

// This file converts a classic group with members to a consumer group, and back. docs/internals/mixed-groups.md has the design.

// maxConverted bounds the memory, in bytes, of a group's members before and after a conversion. Their records are shorter than their
// memory, so the conversion fits into one entry, together with the change that has caused it.
const maxConverted = 7 << 20

// The reasons why a group cannot be upgraded. The first three are Kafka's texts.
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

// stickyAssignors are the standard assignors with which some clients, such as librdkafka, put user data into assignments.
// That data only helps to keep partitions in place, so an upgrade may drop it.
var stickyAssignors = []string{"sticky", "cooperative-sticky"}

func (g *group) cannotUpgrade(reason string) error {
	return errcode.New(errcode.UnknownGroup, "Cannot upgrade classic group %s to consumer group because %s.", g.name, reason)
}

// UpgradeMemory returns the bytes that a request needs to parse the members of a classic group. It is 0 if a member with the
// consumer protocol can join the group without that work.
func (m *Machine) UpgradeMemory(name string) int {
	g := m.groups[name]
	if g == nil || len(g.members) == 0 || g.paid > maxConverted {
		return 0
	}
	return translationFactor * int(g.classicBytes())
}

// upgrade converts a classic group with members to a consumer group, for the member that joins with r. After an error, the group is unchanged.
func (g *group) upgrade(r *ConsumerRequest) error {
	switch {
	case g.protocolType != consumerType:
		return g.cannotUpgrade(reasonNoConsumers)
	case g.supporters[streamsAssignor] > 0: // during a rebalance, no assignment may show that
		return g.cannotUpgrade(reasonCustomAssignor)
	case g.paid > maxConverted:
		return g.cannotUpgrade(reasonTooLarge)
	}
	all, err := g.translateMembers(r.CheckTopic)
	if err != nil {
		return err
	}
	newcomer := &consumer{id: r.Member, group: g}
	needed := all.payments()
	needed[r.Owner] += newcomer.memory(new(newcomer.updatedProfile(r)), nil) + newcomer.updatedSubscription(r).bytes
	if needed.total() > maxConverted {
		return g.cannotUpgrade(reasonTooLarge)
	}
	if !g.canExchange(classicPayments(g.sorted(), g.assignments), needed) {
		return errNoMemory
	}
	g.dropClassicMembers()
	if len(all.members) > 0 {
		g.adoptConsumers(all)
	}
	return nil
}

// ownedClaim has the partitions that a member has listed as owned in its last join, and the generation in which it got them.
type ownedClaim struct {
	member     *consumer
	partitions []assignor.Partition
	generation int32
}

// translateMembers returns the members of a classic group as those of a consumer group. Their payments are not made yet.
func (g *group) translateMembers(checkTopic func(name string) error) (*consumers, error) {
	all := newConsumers(max(g.generation+g.skip, firstEpoch))
	var claims []ownedClaim
	for _, m := range g.sorted() {
		if m.fresh && m.anonymous {
			continue // its client does not know this id, and will join as a new member
		}
		s, assigned, err := m.parsePayloads()
		if err != nil {
			return nil, err
		}
		for _, topic := range slices.Concat(s.topics, slices.Collect(maps.Keys(s.owned)), slices.Collect(maps.Keys(assigned))) {
			if err := checkTopic(topic); err != nil {
				return nil, err
			}
		}
		c := m.asConsumer(all, &s)
		c.assigned = all.claimSince(c.epoch, assigned.resolve(g.machine.config.Catalog))
		c.target = partitionsOf(c.assigned)
		all.insert(c)
		claims = append(claims, ownedClaim{c, s.owned.resolve(g.machine.config.Catalog), s.generation})
	}
	// A cooperative member may still read partitions that no assignment has. The claim of a member that has missed a rebalance is stale.
	slices.SortStableFunc(claims, func(a, b ownedClaim) int { return cmp.Compare(b.generation, a.generation) })
	for _, claim := range claims {
		c := claim.member
		c.revoking = all.claimSince(c.epoch, claim.partitions)
		c.paid = payment{c.owner, c.memory(&c.consumerProfile, c.target)}
	}
	return all, nil
}

// parsePayloads returns the subscription and the assignment of a member, or the reason why its group cannot be upgraded.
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
	case len(userData) > 0 && !slices.Contains(stickyAssignors, g.protocol):
		return s, nil, g.cannotUpgrade(reasonCustomAssignor)
	}
	return s, assigned, nil
}

// asConsumer returns a classic member in the form that a consumer group needs, without its partitions. It adds the subscription to all.
func (m *member) asConsumer(all *consumers, s *classicSubscription) *consumer {
	g := m.group
	subscription := newSubscription(s.topics, "", "")
	subscription.paid = payment{m.Owner, subscription.bytes}
	c := &consumer{id: m.id, group: g, subscription: all.subscribe(subscription), ownership: ownership{epoch: g.generation}}
	c.consumerProfile = consumerProfile{
		instance: valueOr(m.Instance, ""), rack: s.rack, clientID: m.ClientID, clientHost: m.ClientHost, owner: m.Owner,
		rebalance: max(m.Rebalance, firstDelay), session: m.Session,
		classic: &classicState{protocols: m.Protocols, knowsEpoch: g.state == Stable && !m.unsynced},
	}
	if m.restored {
		c.claimable = all.assignedEpoch
	}
	return c
}

// claimSince marks the free ones of some partitions as held since an epoch, and returns them.
func (all *consumers) claimSince(epoch int32, partitions []assignor.Partition) (held []holding) {
	for _, p := range partitions {
		if all.free(p) {
			all.held[p] = struct{}{}
			held = append(held, holding{Partition: p, since: epoch})
		}
	}
	return held
}

// dropClassicMembers empties a classic group. The members whose requests wait will join again.
func (g *group) dropClassicMembers() {
	for _, m := range g.sorted() {
		g.delete(m, errcode.Rebalancing)
		g.refund(&m.paid)
	}
	g.refund(&g.assignments)
	g.generationState = generationState{history: g.history, state: Empty}
}

// adoptConsumers makes an empty group a consumer group with the result of translateMembers.
func (g *group) adoptConsumers(all *consumers) {
	g.generationState = generationState{history: history{Consumer, consumerType, all.assignedEpoch}, state: Stable}
	g.consumers = all
	g.saved = ""
	saved := map[*subscription]bool{}
	for _, c := range all.sorted() {
		if !saved[c.subscription] {
			saved[c.subscription] = true
			g.charge(c.subscription.paid)
			g.saveSubscription(c.subscription)
		}
		g.charge(c.paid)
		c.countClassic(1)
		c.revokeBy = g.after(c.rebalance)
		c.restartSession()
		c.saveProfile()
		c.savePartitions()
	}
}

// allClassic reports whether no member uses the consumer protocol.
func (all *consumers) allClassic() bool { return all.classicMembers == len(all.members) }

// commonEpoch returns the epoch that all members know, if there is one. They must all be classic.
func (all *consumers) commonEpoch() (epoch int32, exists bool) {
	for _, c := range all.members {
		differs := exists && c.epoch != epoch
		if differs || !c.classic.knowsEpoch {
			return 0, false
		}
		epoch, exists = c.epoch, true
	}
	return epoch, exists
}

// tryDowngrade converts a consumer group to a classic group, if it has only classic members, and they are ready for that.
func (g *group) tryDowngrade() {
	all := g.consumers
	if all == nil || !all.allClassic() || g.paid > maxConverted {
		return
	}
	generation, agreed := all.commonEpoch()
	if !agreed {
		return
	}
	var members []*member
	for _, c := range all.sorted() {
		members = append(members, c.asMember())
	}
	leader := members[0]
	assignments := payment{owner: leader.Owner}
	for _, m := range members {
		assignments.bytes += 2 * int64(len(m.assignment))
	}
	fitsEntry := g.paid+assignments.bytes <= maxConverted
	if !fitsEntry || !g.canExchange(all.payments(), classicPayments(members, assignments)) {
		return
	}

	for _, c := range all.sorted() {
		g.removeConsumer(c)
	}
	g.generationState = generationState{history: history{Classic, consumerType, generation}, state: Stable, leader: leader.id}
	g.skip = max(all.assignedEpoch-generation, 0) // former members may know these epochs
	for _, m := range members {
		g.charge(m.paid)
		g.insert(m)
	}
	g.assignments = assignments
	g.charge(assignments)
	g.protocol = g.vote()
	g.regroup()
}

// asMember returns a classic member of a consumer group in the form that a classic group needs. Its payment is not made yet.
func (c *consumer) asMember() *member {
	m := &member{id: c.id, assignment: c.encodeAssignment(), admitted: true, Profile: Profile{
		Instance: nonEmpty(c.instance), ClientID: c.clientID, ClientHost: c.clientHost, Owner: c.owner,
		Session: c.session, Rebalance: c.rebalance, Protocols: c.classic.protocols,
	}}
	m.paid = payment{m.Owner, c.group.memory(m.id, consumerType, &m.Profile)}
	return m
}

// payments has bytes of memory, by their owner.
type payments map[string]int64

func (p payments) total() (sum int64) {
	for _, bytes := range p {
		sum += bytes
	}
	return sum
}

func classicPayments(members []*member, assignments payment) payments {
	p := payments{assignments.owner: assignments.bytes}
	for _, m := range members {
		p[m.paid.owner] += m.paid.bytes
	}
	return p
}

func (all *consumers) payments() payments {
	p := payments{all.credit.owner: all.credit.bytes}
	for _, c := range all.members {
		p[c.paid.owner] += c.paid.bytes
	}
	for _, s := range all.subscriptions {
		p[s.paid.owner] += s.paid.bytes
	}
	return p
}

// canExchange reports whether the quota allows all owners to replace their current payments with the needed ones.
func (g *group) canExchange(current, needed payments) bool {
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
