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

// This file writes and reads the records that FORMAT.md describes. Keys and values are Kafka's, and one header has the
// rest.

const (
	// The first two bytes of a key in __consumer_offsets: Kafka's OffsetCommitKey and GroupMetadataKey.
	offsetKind, groupKind = 1, 2
	// The versions of Kafka's record values that Zue writes: OffsetCommitValue 4, or 1 if the offset has its own expiry
	// time, and GroupMetadataValue 3.
	offsetVersion, expiringOffsetVersion, groupVersion = 4, 1, 3
	// unknownTime is the timestamp that is stored when the cluster's time is not known. It lies in the future, so
	// nothing expires early. The next check for expired offsets replaces it with the current time.
	unknownTime = math.MaxInt64
	// recordOverhead is an upper bound for the size of an offset commit record in a batch, not counting its strings.
	recordOverhead = 100
	// maxChangeBytes is the size of records at which a large operation, such as deleting many offsets, stops and leaves
	// the rest to another log entry.
	maxChangeBytes = 1 << 20
	// maxSaved limits the size, in bytes, of a classic group's record. A larger group is saved without its members, so
	// it rebalances after a change of leader.
	maxSaved = 4 << 20
	// rejoinGracePeriod is how long a rebalance that was interrupted by a change of leader waits for new members to
	// return. The group's record does not list members that were joining for the first time.
	rejoinGracePeriod = 3 * time.Second
	// lostGenerations is how many generation numbers a classic group skips after it is loaded from the log, because the
	// previous coordinator may not have saved its latest generations.
	lostGenerations = 1000
)

// headerKey is the key of the header in which Zue adds its own fields to Kafka's records in __consumer_offsets.
var headerKey = []byte("zue")

// OffsetKey returns the key of the record with a group's offset in a partition.
func OffsetKey(group string, p Partition) []byte {
	k := kmsg.OffsetCommitKey{Version: offsetKind, Group: group, Topic: p.Topic, Partition: p.Index}
	return k.AppendTo(make([]byte, 0, 10+len(group)+len(p.Topic)))
}

// groupKey returns the key of a group's metadata record in __consumer_offsets.
func groupKey(group string) []byte {
	return (&kmsg.GroupMetadataKey{Version: groupKind, Group: group}).AppendTo(nil)
}

// record returns the __consumer_offsets record for the request's offset in partition p. Retention counts from atMillis,
// the Unix time of the commit according to a majority of the nodes.
func (r *CommitRequest) record(group string, p Partition, now time.Time, atMillis int64) batch.Record {
	o := r.Offsets[p]
	v := kmsg.OffsetCommitValue{
		Version:         offsetVersion,
		Offset:          o.Next,
		LeaderEpoch:     o.Epoch,
		Metadata:        o.Metadata,
		CommitTimestamp: now.UnixMilli(),
		TopicID:         r.TopicIDs[p.Topic],
	}
	if r.Retention != nil {
		v.Version = expiringOffsetVersion
		v.ExpireTimestamp = v.CommitTimestamp + *r.Retention
	}
	// The key and the value have Kafka's format, so Zue's own fields go into a header.
	header := kbin.AppendUint32(make([]byte, 0, 14+len(r.Owner)), p.Number)
	header = kbin.AppendString(kbin.AppendInt64(header, atMillis), r.Owner)
	return batch.Record{
		Key: OffsetKey(group, p), Value: v.AppendTo(make([]byte, 0, 48+len(o.Metadata))),
		Headers: []batch.RecordHeader{{Key: headerKey, Value: header}},
	}
}

// parseOffset decodes an offset commit record from its value, in Kafka's format, and the header with Zue's own fields.
// position is the record's offset in __consumer_offsets, by which commits are ordered. ok is false for a tombstone or a
// malformed record.
func parseOffset(value, header []byte, position uint64) (o storedOffset, ok bool) {
	var v kmsg.OffsetCommitValue
	h := kbin.Reader{Src: header}
	o.partitionNumber = h.Uint32()
	o.committedAt = h.Int64()
	o.quotaOwner = unique.Make(h.UnsafeString())
	o.commitOrder = position
	// A transaction's offset is ordered by when the client sent it. That earlier position follows in the header.
	if len(h.Src) > 0 {
		o.commitOrder = uint64(h.Int64())
	}
	if !h.Ok() || v.ReadFrom(value) != nil {
		return o, false
	}
	o.Offset = Offset{v.Offset, v.LeaderEpoch, v.Metadata}
	o.retentionMillis = defaultRetention
	if v.Version == expiringOffsetVersion {
		// This version has an expiry time, but no leader epoch.
		o.Epoch = -1
		o.retentionMillis = v.ExpireTimestamp - v.CommitTimestamp
	}
	return o, true
}

// Apply applies a record of __consumer_offsets, and implements [statelog.Machine]. It always applies offsets and
// settings, but applies groups and members only while the log is being loaded. After the load, the state machine
// changes a group in memory first and writes the record afterwards, so the record has nothing new.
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
	case m.loading():
		m.bufferRecord(group, savedKey{kind, string(key.Src)}, r.Value, header)
	}
	return nil
}

// loading reports whether the machine is still reading __consumer_offsets, and has not rebuilt its groups yet.
func (m *Machine) loading() bool { return m.unrestored.classic != nil }

// bufferRecord keeps the latest record of a group, a member or a subscription while the log is being loaded. A nil
// value is a tombstone. The first tick rebuilds the groups from the buffered records.
func (m *Machine) bufferRecord(group string, key savedKey, value, header []byte) {
	switch key.kind {
	case profileKind, partitionsKind, subscriptionKind:
		m.loadConsumers(group, key, value)
	case groupKind:
		if value == nil {
			delete(m.unrestored.classic, group)
		} else {
			m.unrestored.classic[group] = savedGroup{bytes.Clone(value), bytes.Clone(header)}
		}
	}
}

// savedGroup is an encoded group metadata record: Kafka's GroupMetadataValue, and the header with Zue's own fields.
type savedGroup struct{ value, header []byte }

// stateToSave returns the group's state as it is saved: Stable, Joining for any stage of a classic rebalance, or Empty
// if there are no members to save. The group is saved whenever the result changes.
func (g *group) stateToSave() State {
	switch {
	case g.consumers != nil:
		// A KIP-848 group is always saved as Stable.
		return Stable
	case len(g.members) == 0 || g.initialRebalance != nil:
		return Empty
	case g.state == Stable:
		return Stable
	}
	return Joining
}

// save writes the group's metadata record, or a tombstone if there are neither members nor offsets to save.
//
// In the log, the record of generation 5 precedes all offset commits of generation 5. So a new leader that has such a
// commit never restores generation 4, whose members could rewind the offsets.
func (g *group) save() {
	m := g.machine
	g.markSaved()
	var s savedGroup
	switch offsets := m.offsets[g.name]; {
	case g.savedState != Empty:
		s = g.encodeMembers()
	case offsets != nil:
		// The group has offsets but no members. Note since when, because that decides when the offsets expire.
		offsets.groupMeta = g.groupMeta.forEmptyGroup()
		offsets.emptySince = m.clock.latest(m.now)
		s = g.encode(nil, offsets.emptySince)
	default:
		m.change.Put(groupKey(g.name), nil)
		return
	}
	m.change.Put(groupKey(g.name), s.value, batch.RecordHeader{Key: headerKey, Value: s.header})
}

// classicBytes returns the length of the strings, protocols and assignments in a classic group. It derives the length
// from the group's memory charge, which is a fixed amount per member plus twice that length.
func (g *group) classicBytes() int64 {
	return (g.chargedBytes - int64(len(g.members)+len(g.pendingMembers))*memberMemory) / 2
}

// encodeMembers encodes the metadata record of a non-empty group. Only a classic group lists its members there, and it
// omits them if the record would exceed maxSaved bytes. The record also has a field for the time at which the group
// became empty, which is set to unknownTime.
func (g *group) encodeMembers() savedGroup {
	if g.classicBytes() <= maxSaved {
		// Omit the members that still wait for their first generation.
		s := g.encode(slices.DeleteFunc(g.sortedMembers(), func(m *member) bool { return !m.admitted }), unknownTime)
		if len(s.value)+len(s.header) <= maxSaved {
			return s
		}
	}
	return g.encode(nil, unknownTime)
}

// encode encodes the group's metadata record with the given members. emptySince is when the last member left, in Unix
// milliseconds, or unknownTime.
func (g *group) encode(members []*member, emptySince int64) savedGroup {
	v := kmsg.GroupMetadataValue{
		Version:               groupVersion,
		ProtocolType:          g.protocolType,
		Generation:            g.generation,
		CurrentStateTimestamp: g.machine.now.UnixMilli(),
	}
	if len(members) > 0 {
		v.Protocol, v.Leader = &g.protocol, &g.leader
	}
	// The header holds what Kafka's format has no fields for: emptySince, the group type, whether a rebalance is in
	// progress, and each member's quota owner and protocols.
	header := kbin.AppendInt64(nil, emptySince)
	header = append(header, byte(g.kind))
	header = kbin.AppendBool(header, g.savedState == Joining)
	for _, m := range members {
		v.Members = append(v.Members, kmsg.GroupMetadataValueMember{
			MemberID:               m.id,
			InstanceID:             m.Instance,
			ClientID:               m.ClientID,
			ClientHost:             m.ClientHost,
			RebalanceTimeoutMillis: int32(m.Rebalance.Milliseconds()),
			SessionTimeoutMillis:   int32(m.Session.Milliseconds()),
			Subscription:           m.metadata(g.protocol),
			Assignment:             m.assignment,
		})
		header = kbin.AppendArrayLen(kbin.AppendString(header, m.Owner), len(m.Protocols))
		for _, p := range m.Protocols {
			header = kbin.AppendString(header, p.Name)
			// The metadata of the group's chosen protocol is in Subscription already.
			if p.Name != g.protocol {
				header = kbin.AppendBytes(header, p.Metadata)
			}
		}
	}
	return savedGroup{v.AppendTo(nil), header}
}

// decodedGroup is a decoded group metadata record from __consumer_offsets.
type decodedGroup struct {
	groupMeta
	protocol, leader string
	members          []*member // share no memory with the record
	emptySince       int64
	rebalancing      bool
}

// decode decodes a group metadata record. A malformed record yields a group without members, so its clients rejoin.
func (s savedGroup) decode() decodedGroup {
	var v kmsg.GroupMetadataValue
	malformed := decodedGroup{emptySince: unknownTime}
	// The record's value has Kafka's fields, and its header has Zue's additional ones.
	h := kbin.Reader{Src: s.header}
	if v.ReadFrom(s.value) != nil {
		return malformed
	}
	d := decodedGroup{
		emptySince:  h.Int64(),
		groupMeta:   groupMeta{Kind(h.Int8()), v.ProtocolType, v.Generation},
		rebalancing: h.Bool(),
	}
	if v.Protocol != nil && v.Leader != nil {
		d.protocol, d.leader = *v.Protocol, *v.Leader
	}
	for _, o := range v.Members {
		m := &member{id: o.MemberID, assignment: bytes.Clone(o.Assignment), Profile: Profile{
			Instance: o.InstanceID, ClientID: o.ClientID, ClientHost: o.ClientHost, Owner: h.String(),
			Session:   time.Duration(o.SessionTimeoutMillis) * time.Millisecond,
			Rebalance: time.Duration(o.RebalanceTimeoutMillis) * time.Millisecond,
		}}
		for range min(h.ArrayLen(), maxProtocols) {
			// The metadata of the group's chosen protocol is in Kafka's value. That of the others is in Zue's header.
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

// restoreAll rebuilds all classic and KIP-848 groups from the records that were buffered while the log was loaded.
func (m *Machine) restoreAll() {
	for name, saved := range m.unrestored.consumers {
		// A KIP-848 group needs only the epoch from its metadata record, and must not be restored again below.
		if m.restoreConsumers(name, m.unrestored.classic[name].decode().generation, saved) {
			delete(m.unrestored.classic, name)
		}
	}
	for name, saved := range m.unrestored.classic {
		m.restore(name, saved)
	}
	m.unrestored.classic, m.unrestored.consumers = nil, nil
}

// restore rebuilds a classic or an empty group from its metadata record. Session timeouts restart now, and an
// unfinished rebalance begins again.
func (m *Machine) restore(name string, saved savedGroup) {
	s := saved.decode()
	offsets := m.offsets[name]
	if offsets != nil {
		offsets.groupMeta = s.groupMeta.forEmptyGroup()
		offsets.emptySince = s.emptySince
		// An empty group exists through its committed offsets alone.
		if len(s.members) == 0 {
			return
		}
	}
	g := m.addGroup(name)
	g.groupMeta = s.groupMeta
	if len(s.members) == 0 {
		// Have the next tick delete the record.
		g.markUnsaved()
		g.nextTickAt = m.now
		return
	}
	g.state = Stable
	g.protocol = s.protocol
	g.leader = s.leader
	g.generationsToSkip = lostGenerations // the previous coordinator may not have saved its latest generations
	g.addLoadedMembers(&s)
	if s.rebalancing {
		g.rebalance()
		// Members that were joining for the first time are not in the record. Give them time to come back, by waiting
		// for a made-up member id. If there is no memory for that, they merely cause another rebalance.
		g.addPendingMember(newID(&Profile{}), g.assignmentsCharge.owner, rejoinGracePeriod)
	}
	g.markSaved()
}

// addLoadedMembers adds the members in a classic group's metadata record to the group, and charges their memory even
// if that exceeds the quotas.
func (g *group) addLoadedMembers(s *decodedGroup) {
	for _, o := range s.members {
		o.charge = memoryCharge{o.Owner, g.memory(o.id, s.protocolType, &o.Profile)}
		o.admitted, o.loadedFromLog = true, true
		g.forceCharge(o.charge)
		g.insert(o)
		// Assignments count twice against the memory quota, because saving the group copies them. The leader pays.
		g.assignmentsCharge.bytes += 2 * int64(len(o.assignment))
		if o.id == s.leader {
			g.assignmentsCharge.owner = o.Owner
		}
	}
	g.forceCharge(g.assignmentsCharge)
}

// adjustCharge adds bytes, which may be negative, to a memory charge, even if that exceeds the owner's quota.
func (g *group) adjustCharge(p *memoryCharge, bytes int64) {
	p.bytes += bytes
	g.forceCharge(memoryCharge{p.owner, bytes})
}

// forceCharge charges p.bytes of memory to p.owner, even if that exceeds the owner's quota.
func (g *group) forceCharge(p memoryCharge) {
	g.machine.config.Members.Add(p.owner, p.bytes)
	g.chargedBytes += p.bytes
}
