package groups

import (
	"maps"
	"slices"
	"time"
	"unique"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// MaxMetadata is the maximum length of the text that a client commits with an offset.
	MaxMetadata = 4096
	// maxCommit is the maximum length of the records of a commit, which are in one entry.
	maxCommit = 8 << 20
)

// Offset is an offset that a group has committed.
type Offset struct {
	Next     int64 // the group continues there; clients commit negative ones to start afresh
	Epoch    int32
	Metadata string
}

// memory returns the bytes that the owner pays. The metadata counts twice, so that one answer can have all of it.
func (o Offset) memory() int64 { return int64(128 + 2*len(o.Metadata)) }

type storedOffset struct {
	Offset
	owner unique.Handle[string] // pays for it
	at    int64                 // time of the commit
}

// groupOffsets has the offsets of a group, at least one.
type groupOffsets struct {
	owner       string                  // pays for the group
	byPartition map[uint32]storedOffset // by the number of the partition
	peak        int                     // the most offsets since the map was made
	emptySince  int64                   // when the last member has gone
}

// groupMemory returns the bytes for a group with offsets. Its name counts so often that one answer can list all groups.
func groupMemory(nameLength int) int64 { return int64(800 + limit.GrowthFactor*nameLength) }

// stored returns the offsets of a group, or nil.
func (m *Machine) stored(group string) map[uint32]storedOffset {
	if g := m.offsets[group]; g != nil {
		return g.byPartition
	}
	return nil
}

// applyOffset applies the record of an offset, whatever the quota says.
func (m *Machine) applyOffset(group []byte, partition uint32, value []byte) {
	memory, g := m.config.Offsets, m.offsets[string(group)]
	o, exists := parseOffset(value)
	if g == nil && !exists {
		return
	}
	if g == nil {
		g = &groupOffsets{owner: o.owner.Value(), byPartition: map[uint32]storedOffset{}}
		m.offsets[string(group)] = g
		memory.Add(g.owner, groupMemory(len(group)))
	}
	if old, replaced := g.byPartition[partition]; replaced {
		memory.Add(old.owner.Value(), -old.memory())
	}
	if exists {
		memory.Add(o.owner.Value(), o.memory())
		g.byPartition[partition] = o
		g.peak = max(g.peak, len(g.byPartition))
		return
	}
	delete(g.byPartition, partition)
	switch n := len(g.byPartition); {
	case n == 0:
		delete(m.offsets, string(group))
		memory.Add(g.owner, -groupMemory(len(group)))
	case n < g.peak/2:
		g.byPartition, g.peak = remake(g.byPartition), n
	}
}

// Offset returns the offset of a group in a partition, if it has one.
func (m *Machine) Offset(group string, partition uint32) (Offset, bool) {
	o, ok := m.stored(group)[partition]
	return o.Offset, ok
}

// Offsets returns a copy of a group's offsets, by the numbers of their partitions.
func (m *Machine) Offsets(group string) map[uint32]Offset {
	offsets := map[uint32]Offset{}
	for partition, o := range m.stored(group) {
		offsets[partition] = o.Offset
	}
	return offsets
}

// Partitions returns the partitions in which a group has offsets, in no order.
func (m *Machine) Partitions(group string) []uint32 {
	return slices.Collect(maps.Keys(m.stored(group)))
}

// CommitSize returns at least the length of a commit's records, or an error if no group accepts the commit.
func CommitSize(group, owner string, offsets map[uint32]Offset) (size int, err error) {
	for _, o := range offsets {
		size += 2*recordOverhead + len(group) + len(owner) + len(o.Metadata)
	}
	switch {
	case !validName(group):
		return 0, fault.InvalidGroup
	case size > maxCommit:
		return 0, fault.CommitTooLarge
	}
	return size, nil
}

// Commit stores offsets that [CommitSize] has accepted, for an owner who pays for them. Only a group without members accepts
// them from a sender that is no member.
func (m *Machine) Commit(now time.Time, group string, s Sender, owner string, offsets map[uint32]Offset) (c statelog.Change, err error) {
	if s.ID != "" || s.Generation >= 0 {
		err = m.hear(now, group, s, Syncing)
	} else if m.Size(group).Members > 0 {
		err = fault.UnknownMember
	}
	if err != nil || len(offsets) == 0 {
		return c, err
	}
	growth := m.growth(group, owner, offsets)
	if !m.config.Offsets.Take(owner, growth) {
		return c, fault.CommitTooLarge
	}
	m.config.Offsets.Add(owner, -growth) // Apply charges for the offsets
	at := m.clock.latest(now)
	for partition, o := range offsets {
		c.Put(offsetKey(group, partition), offsetValue(o, at, owner))
	}
	return c, nil
}

// growth returns how many more bytes an owner needs for these offsets. It is 0 for a commit that replaces offsets, so a full
// quota does not stop running consumers.
func (m *Machine) growth(group, owner string, offsets map[uint32]Offset) (n int64) {
	stored := m.stored(group)
	if stored == nil {
		n = groupMemory(len(group))
	}
	for partition, o := range offsets {
		n += o.memory()
		if old, ok := stored[partition]; ok && old.owner.Value() == owner {
			n -= old.memory()
		}
	}
	return n
}

// Delete deletes the offsets of a group in distinct partitions, in which it has or had some. It returns the partitions that
// need a further change.
func (m *Machine) Delete(group string, partitions []uint32) (c statelog.Change, rest []uint32) {
	n := min(len(partitions), maxPart/(len(group)+recordOverhead))
	stored := m.stored(group)
	for _, partition := range partitions[:n] {
		if _, ok := stored[partition]; ok {
			c.Put(offsetKey(group, partition), nil)
		}
	}
	if len(stored) > 0 && len(c.Records) == len(stored) && m.Size(group).Members == 0 {
		c.Put(groupKey(group), nil)
	}
	return c, partitions[n:]
}

// Expired returns the partitions in which a group's offsets have expired: all of them, if the group has had no members and no
// commits for the retention time, and otherwise the deleted partitions.
func (m *Machine) Expired(now time.Time, group string, deleted func(partition uint32) bool) []uint32 {
	partitions := m.Partitions(group)
	if len(partitions) > 0 && m.abandoned(now, group) {
		return partitions
	}
	return slices.DeleteFunc(partitions, func(p uint32) bool { return !deleted(p) })
}

// abandoned reports whether a group with offsets has had no members and no commits for the retention time. It replaces times
// that are unknown, or come from clocks that were ahead, with the present.
func (m *Machine) abandoned(now time.Time, group string) bool {
	g, present := m.offsets[group], m.clock.latest(now)
	if m.Size(group).Members > 0 || present == unknownTime {
		return false
	}
	g.emptySince = min(g.emptySince, present)
	last := g.emptySince
	for partition, o := range g.byPartition {
		if o.at > present {
			o.at = present
			g.byPartition[partition] = o
		}
		last = max(last, o.at)
	}
	return m.clock.low-last > m.config.Retention.Milliseconds()
}

// majorityClock is a reading of the clocks of a majority of the nodes: the present was between low and high at a moment.
type majorityClock struct {
	low, high int64 // Unix milliseconds; 0: there was no reading
	read      time.Time
}

// SetClock tells the machine that the clocks of a majority now show between low and high, in Unix milliseconds. If low is 0,
// the last reading stays.
func (m *Machine) SetClock(now time.Time, low, high int64) {
	if low > 0 {
		m.clock = majorityClock{low, high, now}
	}
}

// latest returns a time that is not before the present, for a record.
func (c *majorityClock) latest(now time.Time) int64 {
	if c.low == 0 {
		return unknownTime
	}
	return c.high + now.Sub(c.read).Milliseconds() + 1
}
