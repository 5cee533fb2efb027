package groups

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"math"
	"slices"
	"strings"
	"time"
	"unique"
)

// Each committed offset is a record. A topic that is created again has other partition numbers, so its groups start afresh.
//
//	key    1 byte: 1 | 4 bytes: number of the partition in the log | name of the group
//	value  8 bytes: offset | 4 bytes: leader epoch of the client | 8 bytes: time | 1 byte: length of the owner | owner |
//	       metadata of the client
//
// Each group has a record, too, so that the next machine continues the group or its time without members.
//
//	key    1 byte: 2 | name of the group
//	value  savedGroup as JSON
//
// Numbers are big-endian. Times are Unix milliseconds on the clocks of a majority, or unknownTime.

const (
	offsetKind, groupKind = 1, 2
	// Lengths of the fixed parts of an offset's record, in bytes.
	offsetKeyHeader, offsetValueHeader = 5, 21
	// unknownTime is in the future, so it expires nothing. The expiry replaces such times with the present.
	unknownTime = math.MaxInt64
	// recordOverhead is more than the bytes that a batch needs for a record besides its strings.
	recordOverhead = 32
	// maxPart is the length of the records at which work that can be split continues in another change.
	maxPart = 1 << 20
	// maxSaved is the maximum length of a group's record. A larger group rebalances after a change of leader.
	maxSaved = 4 << 20
	// returnDelay is how long a restored rebalance waits for new members. The saved state does not list them.
	returnDelay = 3 * time.Second
	// lostGenerations is how many generations a restored group skips. The last machine may not have saved its latest ones.
	lostGenerations = 1000
)

func offsetKey(group string, partition uint32) []byte {
	b := append(make([]byte, 0, offsetKeyHeader+len(group)), offsetKind)
	return append(binary.BigEndian.AppendUint32(b, partition), group...)
}

func groupKey(group string) []byte { return append([]byte{groupKind}, group...) }

func offsetValue(o Offset, at int64, owner string) []byte {
	b := make([]byte, 0, offsetValueHeader+len(owner)+len(o.Metadata))
	b = binary.BigEndian.AppendUint64(b, uint64(o.Next))
	b = binary.BigEndian.AppendUint32(b, uint32(o.Epoch))
	b = binary.BigEndian.AppendUint64(b, uint64(at))
	return append(append(append(b, byte(len(owner))), owner...), o.Metadata...)
}

// parseOffset parses the value of a record. It returns false for a tombstone.
func parseOffset(b []byte) (o storedOffset, ok bool) {
	if len(b) < offsetValueHeader {
		return o, false
	}
	rest := b[offsetValueHeader:]
	n := min(int(b[offsetValueHeader-1]), len(rest))
	o.Offset = Offset{int64(binary.BigEndian.Uint64(b)), int32(binary.BigEndian.Uint32(b[8:])), string(rest[n:])}
	o.at, o.owner = int64(binary.BigEndian.Uint64(b[12:])), unique.Make(string(rest[:n]))
	return o, true
}

// Apply implements statelog.Machine. The record of a group is a copy of its members, so only a load needs it.
func (m *Machine) Apply(key, value []byte) error {
	switch {
	case len(key) >= offsetKeyHeader && key[0] == offsetKind:
		m.applyOffset(key[offsetKeyHeader:], binary.BigEndian.Uint32(key[1:]), value)
	case len(key) == 0 || key[0] != groupKind || m.unrestored == nil:
	case len(value) == 0:
		delete(m.unrestored, string(key[1:]))
	default:
		m.unrestored[string(key[1:])] = bytes.Clone(value)
	}
	return nil
}

// savedGroup is the record of a group. Its tags must not change.
type savedGroup struct {
	EmptySince  int64     `json:"empty_since"` // time at which the last member has gone
	Generation  int32     `json:"generation,omitempty"`
	Type        string    `json:"type,omitempty"`
	Protocol    string    `json:"protocol,omitempty"`
	Leader      string    `json:"leader,omitempty"`
	Members     []*member `json:"members,omitempty"`
	Rebalancing bool      `json:"rebalancing,omitempty"`
}

func (s *savedGroup) encode() []byte {
	value, _ := json.Marshal(s) // cannot fail with these types
	return value
}

// savedLength returns at least the bytes that the strings have in memory, and in JSON.
func savedLength(texts ...string) (n int) {
	for _, s := range texts {
		for _, r := range s {
			if r < ' ' || r > '~' || strings.ContainsRune(`"\<>&`, r) {
				n += len(`\u0000`)
			} else {
				n++
			}
		}
	}
	return n
}

// phase returns Stable, Joining for all steps of a rebalance, or Empty if there are no members to save.
func (g *group) phase() State {
	switch {
	case len(g.members) == 0 || g.generation == 0:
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
	var value []byte
	if g.saved != Empty {
		value = g.encode()
	} else if offsets := m.offsets[g.name]; offsets != nil {
		offsets.emptySince = m.clock.latest(m.now)
		value = (&savedGroup{EmptySince: offsets.emptySince}).encode()
	}
	m.change.Put(groupKey(g.name), value)
}

// encode returns the record of a group with members. It leaves them out if they are too large.
func (g *group) encode() []byte {
	if data := (g.paid - int64(len(g.members)+len(g.expected))*memberMemory) / 2; data <= maxSaved {
		s := savedGroup{
			EmptySince: unknownTime, Generation: g.generation, Type: g.protocolType, Protocol: g.protocol, Leader: g.leader,
			Members: slices.DeleteFunc(g.sorted(), func(m *member) bool { return !m.admitted }), Rebalancing: g.state != Stable,
		}
		if value := s.encode(); len(value) <= maxSaved {
			return value
		}
	}
	return (&savedGroup{EmptySince: unknownTime}).encode()
}

// restore continues a group with its record. The sessions of its members begin now, and an unfinished rebalance begins again.
func (m *Machine) restore(name string, value []byte) {
	var s savedGroup
	if json.Unmarshal(value, &s) != nil || slices.Contains(s.Members, nil) {
		s = savedGroup{EmptySince: unknownTime} // its members join again
	}
	if offsets := m.offsets[name]; offsets != nil {
		offsets.emptySince = s.EmptySince
	}
	if len(s.Members) == 0 {
		return
	}
	g := newGroup(m, name)
	m.groups[name] = g
	g.generationState = generationState{
		state: Stable, generation: s.Generation, skip: lostGenerations, protocolType: s.Type, protocol: s.Protocol, leader: s.Leader,
	}
	for _, o := range s.Members {
		o.paid, o.admitted, o.restored = payment{o.Owner, g.memory(o.ID, s.Type, &o.Profile)}, true, true
		g.charge(o.paid)
		g.insert(o)
		g.assignments.bytes += 2 * int64(len(o.Assignment))
		if o.ID == s.Leader {
			g.assignments.owner = o.Owner
		}
	}
	g.charge(g.assignments)
	if s.Rebalancing {
		g.rebalance()
		// No member has this id, so the whole delay passes. Without memory for it, new members cause another rebalance.
		g.expect(newID(&Profile{}), g.assignments.owner, returnDelay)
	}
	g.saved, g.paidAtSave = g.phase(), g.paid
}

// charge makes a payment that the quota cannot refuse.
func (g *group) charge(p payment) {
	g.machine.config.Members.Add(p.owner, p.bytes)
	g.paid += p.bytes
}
