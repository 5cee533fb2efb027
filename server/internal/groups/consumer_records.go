package groups

import (
	"bytes"
	"crypto/sha256"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/storage/batch"
)

// This file saves and loads KIP-848 groups. Each member has two control records and each subscription has one, so that
// a change writes only what it affects. FORMAT.md describes the records.

const (
	// The first two bytes of the key of a control record in __consumer_offsets, which say what the record stores.
	profileKind      = 'g'<<8 | 'm' // a member's identity and timeouts
	partitionsKind   = 'g'<<8 | 'p' // a member's epochs and current assignment
	subscriptionKind = 'g'<<8 | 't' // a subscription, which members can share
	settingsKind     = 'g'<<8 | 's' // a group's settings

	// controlVersion is the format version, which is the first byte of each control record's value.
	controlVersion = 1
)

// controlKey returns the key of a record in __consumer_offsets that only Zue reads: one for a KIP-848 member, a
// subscription, or a group's settings. id is the member id, the hash of the subscription, or empty for settings.
func controlKey(kind int16, group, id string) []byte {
	return append(kbin.AppendString(kbin.AppendInt16(nil, kind), group), id...)
}

// putControl adds a control record, which clients cannot read, to the records that the current operation will append
// to __consumer_offsets. A nil value is a tombstone.
func (m *Machine) putControl(key, value []byte) {
	m.change.Control = append(m.change.Control, batch.Record{Key: key, Value: value})
}

// deleteConsumerRecords writes tombstones for the saved profile and the saved assignment of a KIP-848 member.
func (g *group) deleteConsumerRecords(id string) {
	g.machine.putControl(controlKey(profileKind, g.name, id), nil)
	g.machine.putControl(controlKey(partitionsKind, g.name, id), nil)
}

// saveProfile writes the record with the member's identity, its timeouts and the hash of its subscription.
func (c *consumer) saveProfile() {
	b := []byte{controlVersion}
	for _, d := range []time.Duration{c.rebalanceTimeout, c.sessionTimeout, c.heartbeatInterval} {
		b = kbin.AppendInt32(b, int32(d.Milliseconds()))
	}
	for _, s := range []string{c.instance, c.rack, c.assignor, c.clientID, c.clientHost, c.quotaOwner} {
		b = kbin.AppendString(b, s)
	}
	b = append(b, c.subscription.key[:]...)
	if c.isClassic() {
		for _, p := range c.classic.protocols {
			b = kbin.AppendBytes(kbin.AppendString(b, p.Name), p.Metadata)
		}
	}
	c.group.machine.putControl(controlKey(profileKind, c.group.name, c.id), b)
}

// decodeProfile decodes the saved identity and timeouts of a KIP-848 member, and the hash of its subscription. If the
// value is malformed, it returns the zero profile, whose session times out at once.
func decodeProfile(value []byte) (p consumerProfile, subscriptionKey []byte) {
	b := kbin.Reader{Src: value}
	duration := func() time.Duration { return time.Duration(b.Int32()) * time.Millisecond }
	version := b.Int8()
	p = consumerProfile{
		rebalanceTimeout:  duration(),
		sessionTimeout:    duration(),
		heartbeatInterval: duration(),
		instance:          b.String(),
		rack:              b.String(),
		assignor:          b.String(),
		clientID:          b.String(),
		clientHost:        b.String(),
		quotaOwner:        b.String(),
	}
	subscriptionKey = b.Span(sha256.Size)
	// Only a member that uses the classic protocol has more data: the protocols of its JoinGroup request.
	var protocols []Protocol
	for len(b.Src) > 0 && len(protocols) < maxProtocols {
		protocols = append(protocols, Protocol{b.String(), bytes.Clone(b.Bytes())})
	}
	if len(protocols) > 0 {
		p.classic = &classicState{protocols: protocols}
	}
	if !b.Ok() || version != controlVersion {
		return consumerProfile{}, nil
	}
	return p, subscriptionKey
}

// recordKey returns the key under which the subscription is stored in __consumer_offsets.
func (s *subscription) recordKey(group string) []byte {
	return controlKey(subscriptionKind, group, string(s.key[:]))
}

// saveSubscription writes the record with a subscription's topics and regex.
func (g *group) saveSubscription(s *subscription) {
	value := kbin.AppendString([]byte{controlVersion}, s.charge.owner)
	g.machine.putControl(s.recordKey(g.name), s.appendTo(value))
}

// appendTo appends the encoded regex, user and topic names to b. The hash of these bytes identifies the subscription.
func (s *subscription) appendTo(b []byte) []byte {
	b = kbin.AppendArrayLen(kbin.AppendString(kbin.AppendString(b, s.pattern), s.user), len(s.names))
	for _, name := range s.names {
		b = kbin.AppendString(b, name)
	}
	return b
}

// decodeSubscription decodes a record written by saveSubscription. A malformed value yields a subscription to no
// topics.
func decodeSubscription(value []byte) *subscription {
	b := kbin.Reader{Src: value}
	version := b.Int8()
	owner := b.String()
	pattern := b.String()
	user := b.String()
	names := make([]string, max(b.ArrayLen(), 0))
	for i := range names {
		names[i] = b.String()
	}
	if !b.Ok() || version != controlVersion {
		names, pattern = nil, ""
	}
	s := newSubscription(names, pattern, user)
	s.charge = memoryCharge{owner, s.bytes}
	return s
}

// savePartitions writes the record with the member's epochs, its assigned partitions and those pending revocation.
func (c *consumer) savePartitions() {
	b := kbin.AppendInt32(kbin.AppendInt32([]byte{controlVersion}, c.epoch), c.previousEpoch)
	b = appendHeld(b, c.assigned)
	b = appendHeld(b, c.revoking)
	c.group.machine.putControl(controlKey(partitionsKind, c.group.name, c.id), b)
}

// appendHeld encodes a member's sorted partitions, and appends them to b. Each topic is stored as a partition
// count, the topic's id, and the partitions. See FORMAT.md.
func appendHeld(b []byte, held []heldPartition) []byte {
	for len(held) > 0 {
		n := 1
		for n < len(held) && held[n].Topic == held[0].Topic {
			n++
		}
		b = kbin.AppendUuid(kbin.AppendUvarint(b, uint32(n)), held[0].Topic)
		for _, h := range held[:n] {
			b = kbin.AppendUvarint(b, uint32(h.Index))
			b = kbin.AppendUvarint(b, uint32(h.assignedEpoch))
			b = kbin.AppendBool(b, h.unconfirmed)
		}
		held = held[n:]
	}
	// A partition count of 0 ends the list.
	return append(b, 0)
}

// readHeld decodes a list of a member's partitions that was encoded by appendHeld.
func readHeld(b *kbin.Reader) (held []heldPartition) {
	// Each topic is encoded as a partition count n, the topic's id, and n partitions. A count of 0 ends the list.
	for n := b.Uvarint(); n > 0; n = b.Uvarint() {
		for topic := b.Uuid(); n > 0 && b.Ok(); n-- {
			held = append(held, heldPartition{
				Partition:     assignor.Partition{Topic: topic, Index: int32(b.Uvarint())},
				assignedEpoch: int32(b.Uvarint()),
				unconfirmed:   b.Bool(),
			})
		}
	}
	return held
}

// decodePartitions decodes a member's epochs and partitions. A malformed value yields epoch 0 and no partitions, so the
// member must rejoin.
func decodePartitions(value []byte) currentAssignment {
	b := kbin.Reader{Src: value}
	version := b.Int8()
	o := currentAssignment{
		epoch:         b.Int32(),
		previousEpoch: b.Int32(),
		assigned:      readHeld(&b),
		revoking:      readHeld(&b),
	}
	if !b.Ok() || version != controlVersion {
		return currentAssignment{}
	}
	return o
}

// savedConsumers holds the undecoded member and subscription records of one KIP-848 group while the log is loaded.
type savedConsumers map[savedKey][]byte

// savedKey identifies a member's or a subscription's record within its group.
type savedKey struct {
	kind int16
	id   string // of a member, or the key of a subscription
}

// loadConsumers buffers a member or subscription record while the log is loaded, or applies its tombstone. The first
// call of Tick rebuilds the groups from the buffered records.
func (m *Machine) loadConsumers(group string, key savedKey, value []byte) {
	saved := m.unrestored.consumers[group]
	if saved == nil {
		saved = savedConsumers{}
		m.unrestored.consumers[group] = saved
	}
	saved[key] = bytes.Clone(value)
	if value == nil {
		delete(saved, key)
	}
	if len(saved) == 0 {
		delete(m.unrestored.consumers, group)
	}
}

// memberIDs returns the sorted ids of the members that have at least one saved record.
func (saved savedConsumers) memberIDs() (ids []string) {
	for key := range saved {
		if key.kind != subscriptionKind {
			ids = append(ids, key.id)
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// restoreConsumers rebuilds a KIP-848 group from its loaded records, and restarts the timeouts of its members. It does
// nothing and returns false if the records contain no member.
func (m *Machine) restoreConsumers(name string, epoch int32, saved savedConsumers) bool {
	ids := saved.memberIDs()
	if len(ids) == 0 {
		return false
	}
	g := m.addGroup(name)
	g.groupMeta = groupMeta{kind: Consumer, protocolType: consumerType, generation: epoch}
	g.state, g.savedState = Stable, Stable
	g.consumers = newConsumers(epoch)
	subscriptions := map[string]*subscription{} // by hash, because members share equal subscriptions
	for _, id := range ids {
		profile, hash := decodeProfile(saved[savedKey{profileKind, id}])
		if subscriptions[string(hash)] == nil {
			subscriptions[string(hash)] = decodeSubscription(saved[savedKey{subscriptionKind, string(hash)}])
		}
		g.addLoadedConsumer(&consumer{
			id:                id,
			consumerProfile:   profile,
			subscription:      g.consumers.subscribe(subscriptions[string(hash)]),
			currentAssignment: decodePartitions(saved[savedKey{partitionsKind, id}]),
			group:             g,
			maxUnsavedEpoch:   epoch,
		})
	}
	return true
}

// addLoadedConsumer adds a member that was loaded from the log to its KIP-848 group. It reserves the member's
// partitions, restarts its timeouts, and charges its memory even if that exceeds the quota.
func (g *group) addLoadedConsumer(c *consumer) {
	// Members share equal subscriptions, so only the first of them is charged.
	if c.subscription.refCount == 1 {
		g.forceCharge(c.subscription.charge)
	}
	c.assigned = g.consumers.claim(c.assigned)
	c.revoking = g.consumers.claim(c.revoking)
	// Target assignments are not saved, so the member keeps its partitions until a new one is computed.
	c.target = partitionsOf(c.assigned)
	c.revokeBy = g.tickAfter(c.rebalanceTimeout)
	c.confirmBy = g.machine.now.Add(c.rebalanceTimeout)
	c.charge = memoryCharge{c.quotaOwner, c.memory(&c.consumerProfile, c.target)}
	g.forceCharge(c.charge)
	g.consumers.insert(c)
	c.countClassic(1)
	c.restartSession()
}

// claim marks the partitions of a loaded member as held, and returns them. It drops any partition that another member
// holds already, which can happen only if the log has lost entries.
func (all *consumers) claim(partitions []heldPartition) []heldPartition {
	return slices.DeleteFunc(partitions, func(h heldPartition) bool {
		taken := !all.isFree(h.Partition)
		all.heldPartitions[h.Partition] = struct{}{}
		return taken
	})
}
