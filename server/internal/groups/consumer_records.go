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
	for _, d := range []time.Duration{c.rebalance, c.session, c.interval} {
		b = kbin.AppendInt32(b, int32(d.Milliseconds()))
	}
	for _, s := range []string{c.instance, c.rack, c.assignor, c.clientID, c.clientHost, c.owner} {
		b = kbin.AppendString(b, s)
	}
	b = append(b, c.subscription.key[:]...)
	if c.classic != nil {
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
	version, rebalance, session, interval := b.Int8(), duration(), duration(), duration()
	p = consumerProfile{
		instance:   b.String(),
		rack:       b.String(),
		assignor:   b.String(),
		clientID:   b.String(),
		clientHost: b.String(),
		owner:      b.String(),
		rebalance:  rebalance,
		session:    session,
		interval:   interval,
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
	g.machine.putControl(s.recordKey(g.name), s.appendTo(kbin.AppendString([]byte{controlVersion}, s.charge.owner)))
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
	version, owner, pattern, user := b.Int8(), b.String(), b.String(), b.String()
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
	b := kbin.AppendInt32(kbin.AppendInt32([]byte{controlVersion}, c.epoch), c.previous)
	b = appendHoldings(b, c.assigned)
	b = appendHoldings(b, c.revoking)
	c.group.machine.putControl(controlKey(partitionsKind, c.group.name, c.id), b)
}

// appendHoldings encodes a member's sorted partitions, and appends them to b. Each topic has a partition count and its
// id. Each partition has its index, the epoch in which it was assigned (since), and whether the member has yet to
// confirm it (offered). See FORMAT.md.
func appendHoldings(b []byte, held []holding) []byte {
	for len(held) > 0 {
		n := 1
		for n < len(held) && held[n].Topic == held[0].Topic {
			n++
		}
		b = kbin.AppendUuid(kbin.AppendUvarint(b, uint32(n)), held[0].Topic)
		for _, h := range held[:n] {
			b = kbin.AppendBool(kbin.AppendUvarint(kbin.AppendUvarint(b, uint32(h.Index)), uint32(h.since)), h.offered)
		}
		held = held[n:]
	}
	// A partition count of 0 ends the list.
	return append(b, 0)
}

// readHoldings decodes a list of a member's partitions that was encoded by appendHoldings.
func readHoldings(b *kbin.Reader) (held []holding) {
	// Each topic is encoded as a partition count n, the topic's id, and n partitions. A count of 0 ends the list.
	for n := b.Uvarint(); n > 0; n = b.Uvarint() {
		for topic := b.Uuid(); n > 0 && b.Ok(); n-- {
			held = append(held, holding{
				Partition: assignor.Partition{Topic: topic, Index: int32(b.Uvarint())},
				since:     int32(b.Uvarint()),
				offered:   b.Bool(),
			})
		}
	}
	return held
}

// decodePartitions decodes a member's epochs and partitions. A malformed value yields epoch 0 and no partitions, so the
// member must rejoin.
func decodePartitions(value []byte) ownership {
	b := kbin.Reader{Src: value}
	version := b.Int8()
	o := ownership{b.Int32(), b.Int32(), readHoldings(&b), readHoldings(&b)}
	if !b.Ok() || version != controlVersion {
		return ownership{}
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
	saved := m.unrestoredConsumers[group]
	if saved == nil {
		saved = savedConsumers{}
		m.unrestoredConsumers[group] = saved
	}
	saved[key] = bytes.Clone(value)
	if value == nil {
		delete(saved, key)
	}
	if len(saved) == 0 {
		delete(m.unrestoredConsumers, group)
	}
}

// restoreConsumers rebuilds a KIP-848 group from its loaded records, and restarts the timeouts of its members. It does
// nothing and returns false if the records contain no member.
func (m *Machine) restoreConsumers(name string, epoch int32, saved savedConsumers) bool {
	var ids []string
	for key := range saved {
		if key.kind != subscriptionKind {
			ids = append(ids, key.id)
		}
	}
	if len(ids) == 0 {
		return false
	}
	slices.Sort(ids)
	g, all := m.addGroup(name), newConsumers(epoch)
	g.groupMeta = groupMeta{Consumer, consumerType, epoch}
	g.state, g.saved = Stable, Stable
	g.consumers = all
	decoded := map[string]*subscription{}
	for _, id := range slices.Compact(ids) {
		profile, key := decodeProfile(saved[savedKey{profileKind, id}])
		if decoded[string(key)] == nil {
			decoded[string(key)] = decodeSubscription(saved[savedKey{subscriptionKind, string(key)}])
		}
		c := &consumer{
			id:                id,
			consumerProfile:   profile,
			subscription:      all.subscribe(decoded[string(key)]),
			group:             g,
			maxClaimableEpoch: epoch,
		}
		// Members share equal subscriptions, so only the first of them is charged.
		if c.subscription.members == 1 {
			g.forceCharge(c.subscription.charge)
		}
		c.ownership = decodePartitions(saved[savedKey{partitionsKind, id}])
		c.assigned, c.revoking = all.claim(c.assigned), all.claim(c.revoking)
		// Target assignments are not saved, so the member keeps its partitions until a new one is computed.
		c.target = partitionsOf(c.assigned)
		c.revokeBy = g.tickAfter(c.rebalance)
		c.offerDeadline = m.now.Add(c.rebalance)
		c.charge = memoryCharge{c.owner, c.memory(&c.consumerProfile, c.target)}
		g.forceCharge(c.charge)
		all.insert(c)
		c.countClassic(1)
		c.restartSession()
	}
	return true
}

// claim marks the partitions of a loaded member as held, and returns them. It drops any partition that another member
// holds already, which can happen only if the log has lost entries.
func (all *consumers) claim(partitions []holding) []holding {
	return slices.DeleteFunc(partitions, func(h holding) bool {
		taken := !all.free(h.Partition)
		all.heldPartitions[h.Partition] = struct{}{}
		return taken
	})
}
