package groups

import (
	"slices"
	"time"
	"unicode/utf16"
	"unique"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// MaxMetadata is the maximum length of the text that a client commits with an offset, in units of UTF-16, as in Kafka.
	MaxMetadata = 4096
	// maxCommit is the maximum length of the records of a commit, which are in one entry.
	maxCommit = 8 << 20
	// maxKeptType is the length, in bytes, up to which a group that has only offsets keeps the type of its protocols.
	maxKeptType = 64
	// usualRetention is the retention of an offset for which Config.Retention applies.
	usualRetention = -1
)

// Partition is a partition of a topic.
type Partition struct {
	Topic string
	Index int32
	// Number is its number in the log. A topic that is created again has higher numbers, so its groups start afresh.
	Number uint32
}

// Offset is an offset that a group has committed.
type Offset struct {
	Next     int64 // the group continues there; clients commit negative ones to start afresh
	Epoch    int32
	Metadata string
}

// Check returns an error if no group accepts the offset.
func (o Offset) Check() error {
	length := 0
	for _, r := range o.Metadata {
		length += utf16.RuneLen(r)
	}
	if length > MaxMetadata {
		return errcode.MetadataTooLarge
	}
	return nil
}

// memory returns the bytes that the owner pays. The strings count twice, so that one answer can have all of them.
func (o Offset) memory(topic string) int64 { return int64(160 + 2*(len(topic)+len(o.Metadata))) }

// partitionName is what the key of a record says about a partition. As in the log, a group has one offset for each name.
type partitionName struct {
	topic unique.Handle[string]
	index int32
}

func (p Partition) name() partitionName { return partitionName{unique.Make(p.Topic), p.Index} }

type storedOffset struct {
	Offset
	number    uint32                // of the partition
	owner     unique.Handle[string] // pays for it
	at        int64                 // time of the commit
	retention int64                 // in milliseconds from the commit, or usualRetention
	position  uint64                // end of the topic when the client sent it
}

// groupOffsets has the offsets of a group, at least one.
type groupOffsets struct {
	history            // out of date while the group is in Machine.groups
	owner       string // pays for the group
	byPartition map[partitionName]storedOffset
	peak        int   // the most offsets since the map was made
	emptySince  int64 // when the last member has gone
}

// kept returns the part of a history for which a group with offsets has paid.
func (h history) kept() history {
	if len(h.protocolType) > maxKeptType {
		h.protocolType = ""
	}
	return h
}

// groupMemory returns the bytes for a group with offsets. Its name counts so often that one answer can list all groups.
func groupMemory(name string) int64 { return int64(900 + limit.GrowthFactor*len(name)) }

// stored returns the offsets of a group, or nil.
func (m *Machine) stored(group string) map[partitionName]storedOffset {
	if g := m.offsets[group]; g != nil {
		return g.byPartition
	}
	return nil
}

// putOffset stores an offset, whatever the quota says.
func (m *Machine) putOffset(group string, p partitionName, o storedOffset) {
	memory, g := m.config.Offsets, m.offsets[group]
	if g == nil {
		g = &groupOffsets{owner: o.owner.Value(), byPartition: map[partitionName]storedOffset{}}
		m.offsets[group] = g
		memory.Add(g.owner, groupMemory(group))
	}
	if old, replaced := g.byPartition[p]; replaced {
		memory.Add(old.owner.Value(), -old.memory(p.topic.Value()))
	}
	memory.Add(o.owner.Value(), o.memory(p.topic.Value()))
	g.byPartition[p] = o
	g.peak = max(g.peak, len(g.byPartition))
}

// removeOffset removes an offset, if the group has it.
func (m *Machine) removeOffset(group string, p partitionName) {
	old, exists := m.stored(group)[p]
	if !exists {
		return
	}
	memory, g := m.config.Offsets, m.offsets[group]
	memory.Add(old.owner.Value(), -old.memory(p.topic.Value()))
	delete(g.byPartition, p)
	switch n := len(g.byPartition); {
	case n == 0:
		delete(m.offsets, group)
		memory.Add(g.owner, -groupMemory(group))
	case n < g.peak/2:
		g.byPartition, g.peak = remake(g.byPartition), n
	}
}

// Offset returns the offset of a group in a partition, if it has one.
func (m *Machine) Offset(group string, p Partition) (Offset, bool) {
	o, ok := m.stored(group)[p.name()]
	if !ok || o.number != p.Number {
		return Offset{}, false
	}
	return o.Offset, true
}

// Offsets returns a copy of a group's offsets. Some may be in deleted topics.
func (m *Machine) Offsets(group string) map[Partition]Offset {
	offsets := map[Partition]Offset{}
	for p, o := range m.stored(group) {
		offsets[Partition{p.topic.Value(), p.index, o.number}] = o.Offset
	}
	return offsets
}

// CommitRequest is a request to store offsets.
type CommitRequest struct {
	// Sender needs a negative generation if it is no member. Only an empty group accepts that.
	Sender
	Owner    string // pays for the offsets
	Offsets  map[Partition]Offset
	TopicIDs map[string][16]byte // by name
	// Retention replaces Config.Retention, unless it is nil. It is in milliseconds, and counts from the commit.
	Retention *int64
}

// Size returns at least the length of the commit's records, or an error if no group accepts the commit.
func (r *CommitRequest) Size(group string) (size int, err error) {
	for p, o := range r.Offsets {
		size += recordOverhead + len(group) + len(p.Topic) + len(r.Owner) + len(o.Metadata)
	}
	switch {
	case !validName(group):
		return 0, errcode.InvalidGroup
	case size > maxCommit:
		return 0, errcode.CommitTooLarge
	}
	return size, nil
}

// Commit stores the offsets of a request that [CommitRequest.Size] has accepted. If the sender claims a generation of a group
// that does not exist, the error is errcode.UnknownGroup.
func (m *Machine) Commit(now time.Time, group string, r *CommitRequest) (c statelog.Change, err error) {
	switch h, state := m.history(group); {
	case h.kind == Share:
		err = errcode.UnknownGroup
	case r.Generation < 0 && (state == Empty || state == Dead):
	case state == Dead:
		err = errcode.UnknownGroup
	case h.kind == Consumer:
		err = m.groups[group].checkCommit(r)
	case state == Empty:
		err = errcode.UnknownMember
	default:
		err = m.hear(now, group, r.Sender, Syncing)
	}
	if planted.Bug("fenced member commits") {
		err = nil
	}
	if err != nil || len(r.Offsets) == 0 {
		return c, err
	}
	if err := m.checkGrowth(group, r); err != nil {
		return c, err
	}
	m.saveHistory(now, group)
	stored := m.stored(group)
	for p := range r.Offsets {
		if stored[p.name()].number <= p.Number { // otherwise the topic was created again after the request has named it
			c.Records = append(c.Records, r.record(group, p, now, m.clock.latest(now)))
		}
	}
	return c, nil
}

// saveHistory is called when a group gets offsets. If it is unused, the next tick saves its history.
func (m *Machine) saveHistory(now time.Time, group string) {
	if g := m.groups[group]; g != nil && g.unused() {
		g.due = now
	}
}

// checkGrowth returns an error unless the owner of a commit has the memory for it.
func (m *Machine) checkGrowth(group string, r *CommitRequest) error {
	if !m.config.Offsets.HasFreeSpace(r.Owner, m.growth(group, r)) {
		return errcode.CommitTooLarge
	}
	return nil
}

// growth returns how many more bytes the owner of a commit needs. It is 0 for a commit that replaces offsets, so a full quota
// does not stop running consumers.
func (m *Machine) growth(group string, r *CommitRequest) (n int64) {
	stored := m.stored(group)
	if stored == nil {
		n = groupMemory(group)
	}
	for p, o := range r.Offsets {
		n += o.memory(p.Topic)
		if old, ok := stored[p.name()]; ok && old.owner.Value() == r.Owner {
			n -= old.memory(p.Topic)
		}
	}
	return n
}

// Delete deletes the offsets of a group in distinct partitions. It returns the partitions that need a further change. An empty
// group ends with its last offset, unless keep is set.
func (m *Machine) Delete(now time.Time, group string, partitions []Partition, keep bool) (c statelog.Change, rest []Partition) {
	m.now = now
	for size := 0; len(partitions) > 0 && size < maxPart; partitions = partitions[1:] {
		if _, stored := m.Offset(group, partitions[0]); stored {
			c.Put(OffsetKey(group, partitions[0]), nil)
			size += recordOverhead + len(group) + len(partitions[0].Topic)
		}
	}
	if len(c.Records) < len(m.stored(group)) || m.Summary(group).State != Empty {
		return c, partitions
	}
	if len(c.Records) > 0 {
		c.Put(groupKey(group), nil)
	}
	switch g := m.groups[group]; {
	case keep && g == nil:
		m.addGroup(group).idle()
	case !keep && g != nil:
		g.end()
	}
	return c, nil
}

// Expired returns the partitions in which a group's offsets have expired: the deleted ones, and those whose retention has ended.
// As in Kafka, the retention does not end during a rebalance, or while a member may need the offset.
func (m *Machine) Expired(now time.Time, group string, deleted func(partition uint32) bool) (expired []Partition) {
	g, state, present := m.offsets[group], m.Summary(group).State, m.clock.latest(now)
	if g == nil {
		return nil
	}
	g.emptySince = min(g.emptySince, present) // it was unknown, or came from clocks that were ahead
	var old []Partition
	for name, o := range g.byPartition {
		if o.at > present {
			o.at = present
			g.byPartition[name] = o
		}
		since, retention := o.at, o.retention
		if retention == usualRetention {
			retention = m.config.Retention.Milliseconds()
			if state == Empty {
				since = max(since, g.emptySince)
			}
		}
		switch p := (Partition{name.topic.Value(), name.index, o.number}); {
		case deleted(p.Number):
			expired = append(expired, p)
		case present != unknownTime && m.clock.low-since > retention:
			old = append(old, p)
		}
	}
	if len(old) == 0 || state != Empty && state != Stable {
		return expired
	}
	subscribed, err := m.Subscribed(group, old)
	return append(expired, slices.DeleteFunc(old, func(p Partition) bool { return err != nil || subscribed[p.Topic] })...)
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

// Clocks returns two times, in Unix milliseconds, between which the present lies. Before [Machine.SetClock], they are 0 and math.MaxInt64.
func (m *Machine) Clocks(now time.Time) (earliest, latest int64) {
	return m.clock.low, m.clock.latest(now)
}

// latest returns a time that is not before the present, for a record.
func (c *majorityClock) latest(now time.Time) int64 {
	if c.low == 0 {
		return unknownTime
	}
	return c.high + now.Sub(c.read).Milliseconds() + 1
}
