package groups

import (
	"bytes"
	"math"
	"slices"
	"time"
	"unique"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/storage/batch"
)

// This file writes and reads the records that FORMAT.md describes. Keys and values are Kafka's, and one header has the rest.

const (
	// The first two bytes of a key.
	offsetKind, groupKind = 1, 2
	// Versions of the values.
	offsetVersion, expiringOffsetVersion, groupVersion = 4, 1, 3
	// unknownTime is in the future, so it expires nothing. The expiry replaces such times with the present.
	unknownTime = math.MaxInt64
	// recordOverhead is more than the bytes that a batch needs for the record of an offset besides its strings.
	recordOverhead = 100
	// maxPart is the length of the records at which work that can be split continues in another change.
	maxPart = 1 << 20
	// maxSaved is the maximum length of a group's record. A larger group rebalances after a change of leader.
	maxSaved = 4 << 20
	// returnDelay is how long a restored rebalance waits for new members. The saved state does not list them.
	returnDelay = 3 * time.Second
	// lostGenerations is how many generations a restored group skips. The last machine may not have saved its latest ones.
	lostGenerations = 1000
)

var headerKey = []byte("zue")

// OffsetKey returns the key of the record with a group's offset in a partition.
func OffsetKey(group string, p Partition) []byte {
	k := kmsg.OffsetCommitKey{Version: offsetKind, Group: group, Topic: p.Topic, Partition: p.Index}
	return k.AppendTo(make([]byte, 0, 10+len(group)+len(p.Topic)))
}

func groupKey(group string) []byte {
	return (&kmsg.GroupMetadataKey{Version: groupKind, Group: group}).AppendTo(nil)
}

// record returns the record of the offset in a partition. at is the time of a majority.
func (r *CommitRequest) record(group string, p Partition, now time.Time, at int64) batch.Record {
	o := r.Offsets[p]
	v := kmsg.OffsetCommitValue{
		Version: offsetVersion, Offset: o.Next, LeaderEpoch: o.Epoch, Metadata: o.Metadata, CommitTimestamp: now.UnixMilli(),
		TopicID: r.TopicIDs[p.Topic],
	}
	if r.Retention != nil {
		v.Version, v.ExpireTimestamp = expiringOffsetVersion, v.CommitTimestamp+*r.Retention
	}
	header := kbin.AppendUint32(make([]byte, 0, 14+len(r.Owner)), p.Number)
	header = kbin.AppendString(kbin.AppendInt64(header, at), r.Owner)
	return batch.Record{
		Key: OffsetKey(group, p), Value: v.AppendTo(make([]byte, 0, 48+len(o.Metadata))),
		Headers: []batch.RecordHeader{{Key: headerKey, Value: header}},
	}
}

// parseOffset parses the value and the header of an offset's record, which has this position in the topic. It returns false for a tombstone.
func parseOffset(value, header []byte, position uint64) (o storedOffset, ok bool) {
	var v kmsg.OffsetCommitValue
	h := kbin.Reader{Src: header}
	o.number, o.at, o.owner = h.Uint32(), h.Int64(), unique.Make(h.UnsafeString())
	o.position = position
	if len(h.Src) > 0 { // it was pending
		o.position = uint64(h.Int64())
	}
	if !h.Ok() || v.ReadFrom(value) != nil {
		return o, false
	}
	o.Offset, o.retention = Offset{v.Offset, v.LeaderEpoch, v.Metadata}, usualRetention
	if v.Version == expiringOffsetVersion {
		o.Epoch, o.retention = -1, v.ExpireTimestamp-v.CommitTimestamp
	}
	return o, true
}

// Apply implements statelog.Machine. The machine changes groups and members itself, so it needs their records only during a load.
func (m *Machine) Apply(r *batch.Record) error {
	if len(r.Key) > 0 && r.Key[0] == share.KeyPrefix {
		return m.Shares.Apply(r)
	}
	var header []byte
	for _, h := range r.Headers {
		if bytes.Equal(h.Key, headerKey) {
			header = h.Value
		}
	}
	key := kbin.Reader{Src: r.Key}
	switch kind, group := key.Int16(), key.String(); {
	case kind == offsetKind:
		p := partitionName{unique.Make(key.UnsafeString()), key.Int32()}
		if o, exists := parseOffset(r.Value, header, r.Offset); exists {
			m.putOffset(group, p, o)
		} else {
			m.removeOffset(group, p)
		}
	case kind == settingsKind:
		m.applySettings(group, r.Value)
	case m.unrestored == nil:
	case kind == profileKind || kind == partitionsKind || kind == subscriptionKind:
		m.loadConsumers(group, savedKey{kind, string(key.Src)}, r.Value)
	case kind != groupKind:
	case r.Value == nil:
		delete(m.unrestored, group)
	default:
		m.unrestored[group] = savedGroup{bytes.Clone(r.Value), bytes.Clone(header)}
	}
	return nil
}

// savedGroup is the record of a group.
type savedGroup struct{ value, header []byte }

// phase returns Stable, Joining for all steps of a rebalance, or Empty if there are no members to save.
func (g *group) phase() State {
	switch {
	case g.consumers != nil:
		return Stable
	case len(g.members) == 0 || g.forming != nil:
		return Empty
	case g.state == Stable:
		return Stable
	}
	return Joining
}

// save adds the group's record to the change. So it precedes each commit that depends on it, and a machine that has a commit
// never restores an earlier generation, whose members could send the group back.
func (g *group) save() {
	m := g.machine
	g.saved, g.paidAtSave = g.phase(), g.paid
	var s savedGroup
	switch offsets := m.offsets[g.name]; {
	case g.saved != Empty:
		s = g.encodeMembers()
	case offsets != nil:
		offsets.history, offsets.emptySince = g.history.kept(), m.clock.latest(m.now)
		s = g.encode(nil, offsets.emptySince)
	default:
		m.change.Put(groupKey(g.name), nil)
		return
	}
	m.change.Put(groupKey(g.name), s.value, batch.RecordHeader{Key: headerKey, Value: s.header})
}

// classicBytes returns the length of the strings, protocols and assignments in a classic group.
func (g *group) classicBytes() int64 {
	return (g.paid - int64(len(g.members)+len(g.expected))*memberMemory) / 2
}

// encodeMembers returns the record of a group with members. It lists only classic ones, and leaves them out if they are too large.
func (g *group) encodeMembers() savedGroup {
	if g.classicBytes() <= maxSaved {
		s := g.encode(slices.DeleteFunc(g.sorted(), func(m *member) bool { return !m.admitted }), unknownTime)
		if len(s.value)+len(s.header) <= maxSaved {
			return s
		}
	}
	return g.encode(nil, unknownTime)
}

// encode returns the group's record with these members.
func (g *group) encode(members []*member, emptySince int64) savedGroup {
	v := kmsg.GroupMetadataValue{
		Version: groupVersion, ProtocolType: g.protocolType, Generation: g.generation, CurrentStateTimestamp: g.machine.now.UnixMilli(),
	}
	if len(members) > 0 {
		v.Protocol, v.Leader = &g.protocol, &g.leader
	}
	header := kbin.AppendBool(append(kbin.AppendInt64(nil, emptySince), byte(g.kind)), g.saved == Joining)
	for _, m := range members {
		v.Members = append(v.Members, kmsg.GroupMetadataValueMember{
			MemberID: m.id, InstanceID: m.Instance, ClientID: m.ClientID, ClientHost: m.ClientHost,
			RebalanceTimeoutMillis: int32(m.Rebalance.Milliseconds()), SessionTimeoutMillis: int32(m.Session.Milliseconds()),
			Subscription: m.metadata(g.protocol), Assignment: m.assignment,
		})
		header = kbin.AppendArrayLen(kbin.AppendString(header, m.Owner), len(m.Protocols))
		for _, p := range m.Protocols {
			header = kbin.AppendString(header, p.Name)
			if p.Name != g.protocol {
				header = kbin.AppendBytes(header, p.Metadata)
			}
		}
	}
	return savedGroup{v.AppendTo(nil), header}
}

// decodedGroup is the content of a group's record.
type decodedGroup struct {
	history
	protocol, leader string
	members          []*member // they do not refer to the record
	emptySince       int64
	rebalancing      bool
}

// decode undoes encode. For a malformed record, it returns a group without members, so these join again.
func (s savedGroup) decode() decodedGroup {
	var v kmsg.GroupMetadataValue
	malformed, h := decodedGroup{emptySince: unknownTime}, kbin.Reader{Src: s.header}
	if v.ReadFrom(s.value) != nil {
		return malformed
	}
	d := decodedGroup{emptySince: h.Int64(), history: history{Kind(h.Int8()), v.ProtocolType, v.Generation}, rebalancing: h.Bool()}
	if v.Protocol != nil && v.Leader != nil {
		d.protocol, d.leader = *v.Protocol, *v.Leader
	}
	for _, o := range v.Members {
		m := &member{id: o.MemberID, assignment: bytes.Clone(o.Assignment), Profile: Profile{
			Instance: o.InstanceID, ClientID: o.ClientID, ClientHost: o.ClientHost, Owner: h.String(),
			Session: time.Duration(o.SessionTimeoutMillis) * time.Millisecond, Rebalance: time.Duration(o.RebalanceTimeoutMillis) * time.Millisecond,
		}}
		for range min(h.ArrayLen(), maxProtocols) {
			name, metadata := h.String(), o.Subscription
			if name != d.protocol {
				metadata = h.Bytes()
			}
			m.Protocols = append(m.Protocols, Protocol{name, bytes.Clone(metadata)})
		}
		d.members = append(d.members, m)
	}
	if !h.Ok() || d.kind > Consumer {
		return malformed
	}
	return d
}

// restoreAll continues the groups with their loaded records.
func (m *Machine) restoreAll() {
	for name, saved := range m.unrestoredConsumers {
		if m.restoreConsumers(name, m.unrestored[name].decode().generation, saved) {
			delete(m.unrestored, name)
		}
	}
	for name, saved := range m.unrestored {
		m.restore(name, saved)
	}
	m.unrestored, m.unrestoredConsumers = nil, nil
}

// restore continues a group with its record. The sessions of its members begin now, and an unfinished rebalance begins again.
func (m *Machine) restore(name string, saved savedGroup) {
	s, offsets := saved.decode(), m.offsets[name]
	if offsets != nil {
		offsets.history, offsets.emptySince = s.history.kept(), s.emptySince
		if len(s.members) == 0 {
			return
		}
	}
	g := m.addGroup(name)
	g.history = s.history
	if len(s.members) == 0 {
		g.saved, g.due = "", m.now // the next tick deletes the record
		return
	}
	g.state, g.skip, g.protocol, g.leader = Stable, lostGenerations, s.protocol, s.leader
	for _, o := range s.members {
		o.paid, o.admitted, o.restored = payment{o.Owner, g.memory(o.id, s.protocolType, &o.Profile)}, true, true
		g.charge(o.paid)
		g.insert(o)
		g.assignments.bytes += 2 * int64(len(o.assignment))
		if o.id == s.leader {
			g.assignments.owner = o.Owner
		}
	}
	g.charge(g.assignments)
	if s.rebalancing {
		g.regroup()
		// No member has this id, so the whole delay passes. Without memory for it, new members cause another rebalance.
		g.expect(newID(&Profile{}), g.assignments.owner, returnDelay)
	}
	g.saved, g.paidAtSave = g.phase(), g.paid
}

// adjust adds bytes to a payment, whatever the quota says. They may be negative.
func (g *group) adjust(p *payment, bytes int64) {
	p.bytes += bytes
	g.charge(payment{p.owner, bytes})
}

// charge makes a payment that the quota cannot refuse.
func (g *group) charge(p payment) {
	g.machine.config.Members.Add(p.owner, p.bytes)
	g.paid += p.bytes
}
