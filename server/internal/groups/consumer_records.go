package groups

import (
	"bytes"
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/storage/batch"
)

// A member has two control records, so that a rebalance does not write its subscription again. FORMAT.md describes them.

const (
	// The first two bytes of a key.
	profileKind, partitionsKind, settingsKind = 'g'<<8 | 'm', 'g'<<8 | 'p', 'g'<<8 | 's'
	// controlVersion is the first byte of each value.
	controlVersion = 1
)

func controlKey(kind int16, group, member string) []byte {
	return append(kbin.AppendString(kbin.AppendInt16(nil, kind), group), member...)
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
	c.group.machine.putControl(controlKey(profileKind, c.group.name, c.id), c.subscription.appendTo(b))
}

func (s *subscription) appendTo(b []byte) []byte {
	b = kbin.AppendArrayLen(kbin.AppendString(kbin.AppendString(b, s.pattern), s.user), len(s.names))
	for _, name := range s.names {
		b = kbin.AppendString(b, name)
	}
	return b
}

// decodeProfile undoes saveProfile. For a malformed value, it returns a member whose session ends at once.
func decodeProfile(value []byte) (consumerProfile, *subscription) {
	b := kbin.Reader{Src: value}
	duration := func() time.Duration { return time.Duration(b.Int32()) * time.Millisecond }
	version, rebalance, session, interval := b.Int8(), duration(), duration(), duration()
	p := consumerProfile{b.String(), b.String(), b.String(), b.String(), b.String(), b.String(), rebalance, session, interval}
	pattern, user := b.String(), b.String()
	var names []string
	for range b.ArrayLen() {
		names = append(names, b.String())
	}
	if !b.Ok() || version != controlVersion {
		return consumerProfile{}, newSubscription(nil, "", "")
	}
	return p, newSubscription(names, pattern, user)
}

func (c *consumer) savePartitions() {
	b := kbin.AppendInt32(kbin.AppendInt32([]byte{controlVersion}, c.epoch), c.previous)
	c.group.machine.putControl(controlKey(partitionsKind, c.group.name, c.id), appendHoldings(appendHoldings(b, c.assigned), c.revoking))
}

// appendHoldings appends the partitions of each topic after their number and its id, and then the number 0.
func appendHoldings(b []byte, held []holding) []byte {
	for len(held) > 0 {
		n := 1
		for n < len(held) && held[n].Topic == held[0].Topic {
			n++
		}
		b = kbin.AppendUuid(kbin.AppendUvarint(b, uint32(n)), held[0].Topic)
		for _, h := range held[:n] {
			b = kbin.AppendUvarint(kbin.AppendUvarint(b, uint32(h.Index)), uint32(h.since))
		}
		held = held[n:]
	}
	return append(b, 0)
}

func readHoldings(b *kbin.Reader) (held []holding) {
	for n := b.Uvarint(); n > 0; n = b.Uvarint() {
		for topic := b.Uuid(); n > 0 && b.Ok(); n-- {
			held = append(held, holding{assignor.Partition{Topic: topic, Index: int32(b.Uvarint())}, int32(b.Uvarint()), false})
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

// savedConsumer has the values of a member's records. Either may be nil.
type savedConsumer struct{ profile, partitions []byte }

// loadConsumer keeps a member's record until the first tick.
func (m *Machine) loadConsumer(kind int16, group, id string, value []byte) {
	members := m.unrestoredConsumers[group]
	if members == nil {
		members = map[string]savedConsumer{}
		m.unrestoredConsumers[group] = members
	}
	s := members[id]
	if kind == profileKind {
		s.profile = bytes.Clone(value)
	} else {
		s.partitions = bytes.Clone(value)
	}
	members[id] = s
	if s.profile == nil && s.partitions == nil {
		delete(members, id)
	}
	if len(members) == 0 {
		delete(m.unrestoredConsumers, group)
	}
}

// restoreConsumers continues a group with the records of its members, at least one. Their timeouts begin now.
func (m *Machine) restoreConsumers(name string, epoch int32, members map[string]savedConsumer) {
	g, all := m.addGroup(name), newConsumers(epoch)
	g.history, g.state, g.saved, g.consumers = history{Consumer, consumerType, epoch}, Stable, Stable, all
	for _, id := range slices.Sorted(maps.Keys(members)) {
		c := &consumer{id: id, group: g, ownership: decodePartitions(members[id].partitions), claimable: epoch}
		c.consumerProfile, c.subscription = decodeProfile(members[id].profile)
		if s := c.subscription; all.subscriptions[s.key] == nil {
			all.subscriptions[s.key], s.paid = s, payment{c.owner, s.memory(nil)}
			g.charge(s.paid)
		}
		c.subscription = all.subscribe(g, c.subscription, c.owner)
		c.assigned, c.revoking = all.claim(c.assigned), all.claim(c.revoking)
		c.target, c.revokeBy = partitionsOf(c.assigned), g.after(c.rebalance)
		c.paid = payment{c.owner, c.memory(&c.consumerProfile, c.target)}
		g.charge(c.paid)
		all.insert(c)
		c.restartSession()
	}
}

// claim marks partitions as held, and returns those that were free. All are, unless the log has lost entries.
func (all *consumers) claim(partitions []holding) []holding {
	return slices.DeleteFunc(partitions, func(h holding) bool {
		taken := !all.free(h.Partition)
		all.held[h.Partition] = struct{}{}
		return taken
	})
}
