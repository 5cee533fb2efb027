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

// A member has two control records, and a subscription has one. So a change writes little. FORMAT.md describes them.

const (
	// The first two bytes of a key.
	profileKind, partitionsKind, subscriptionKind, settingsKind = 'g'<<8 | 'm', 'g'<<8 | 'p', 'g'<<8 | 't', 'g'<<8 | 's'
	// controlVersion is the first byte of each value.
	controlVersion = 1
)

func controlKey(kind int16, group, id string) []byte {
	return append(kbin.AppendString(kbin.AppendInt16(nil, kind), group), id...)
}

// putControl adds a control record to the change. A nil value deletes the key.
func (m *Machine) putControl(key, value []byte) {
	m.change.Control = append(m.change.Control, batch.Record{Key: key, Value: value})
}

func (g *group) deleteConsumerRecords(id string) {
	g.machine.putControl(controlKey(profileKind, g.name, id), nil)
	g.machine.putControl(controlKey(partitionsKind, g.name, id), nil)
}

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

// decodeProfile undoes saveProfile. For a malformed value, it returns a member whose session ends at once.
func decodeProfile(value []byte) (p consumerProfile, subscriptionKey []byte) {
	b := kbin.Reader{Src: value}
	duration := func() time.Duration { return time.Duration(b.Int32()) * time.Millisecond }
	version, rebalance, session, interval := b.Int8(), duration(), duration(), duration()
	p = consumerProfile{b.String(), b.String(), b.String(), b.String(), b.String(), b.String(), rebalance, session, interval, nil}
	subscriptionKey = b.Span(sha256.Size)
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

func (s *subscription) recordKey(group string) []byte {
	return controlKey(subscriptionKind, group, string(s.key[:]))
}

func (g *group) saveSubscription(s *subscription) {
	g.machine.putControl(s.recordKey(g.name), s.appendTo(kbin.AppendString([]byte{controlVersion}, s.paid.owner)))
}

// appendTo appends the fields whose hash is the subscription's key.
func (s *subscription) appendTo(b []byte) []byte {
	b = kbin.AppendArrayLen(kbin.AppendString(kbin.AppendString(b, s.pattern), s.user), len(s.names))
	for _, name := range s.names {
		b = kbin.AppendString(b, name)
	}
	return b
}

// decodeSubscription undoes saveSubscription. For a malformed value, it returns a subscription without topics.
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
	s.paid = payment{owner, s.bytes}
	return s
}

func (c *consumer) savePartitions() {
	b := kbin.AppendInt32(kbin.AppendInt32([]byte{controlVersion}, c.epoch), c.previous)
	c.group.machine.putControl(controlKey(partitionsKind, c.group.name, c.id), appendHoldings(appendHoldings(b, c.assigned), c.revoking))
}

// appendHoldings appends a list of partitions, as FORMAT.md describes it.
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
	return append(b, 0)
}

func readHoldings(b *kbin.Reader) (held []holding) {
	for n := b.Uvarint(); n > 0; n = b.Uvarint() {
		for topic := b.Uuid(); n > 0 && b.Ok(); n-- {
			held = append(held, holding{assignor.Partition{Topic: topic, Index: int32(b.Uvarint())}, int32(b.Uvarint()), b.Bool()})
		}
	}
	return held
}

// decodePartitions undoes savePartitions. For a malformed value, it returns a member that must join again.
func decodePartitions(value []byte) ownership {
	b := kbin.Reader{Src: value}
	version := b.Int8()
	o := ownership{b.Int32(), b.Int32(), readHoldings(&b), readHoldings(&b)}
	if !b.Ok() || version != controlVersion {
		return ownership{}
	}
	return o
}

// savedConsumers has the values of the records of a group's members and subscriptions.
type savedConsumers map[savedKey][]byte

type savedKey struct {
	kind int16
	id   string // of a member, or the key of a subscription
}

// loadConsumers keeps a record until the first tick.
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

// restoreConsumers continues a group with the records of its members, and reports whether there are any. Their timeouts begin now.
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
	g.history, g.state, g.saved, g.consumers = history{Consumer, consumerType, epoch}, Stable, Stable, all
	decoded := map[string]*subscription{}
	for _, id := range slices.Compact(ids) {
		profile, key := decodeProfile(saved[savedKey{profileKind, id}])
		if decoded[string(key)] == nil {
			decoded[string(key)] = decodeSubscription(saved[savedKey{subscriptionKind, string(key)}])
		}
		c := &consumer{id: id, consumerProfile: profile, subscription: all.subscribe(decoded[string(key)]), group: g, claimable: epoch}
		if c.subscription.members == 1 {
			g.charge(c.subscription.paid)
		}
		c.ownership = decodePartitions(saved[savedKey{partitionsKind, id}])
		c.assigned, c.revoking = all.claim(c.assigned), all.claim(c.revoking)
		c.target, c.revokeBy, c.takeBy = partitionsOf(c.assigned), g.after(c.rebalance), m.now.Add(c.rebalance)
		c.paid = payment{c.owner, c.memory(&c.consumerProfile, c.target)}
		g.charge(c.paid)
		all.insert(c)
		c.countClassic(1)
		c.restartSession()
	}
	return true
}

// claim marks partitions as held. It leaves out a partition that another member holds. That happens only if the log has lost entries.
func (all *consumers) claim(partitions []holding) []holding {
	return slices.DeleteFunc(partitions, func(h holding) bool {
		taken := !all.free(h.Partition)
		all.held[h.Partition] = struct{}{}
		return taken
	})
}
