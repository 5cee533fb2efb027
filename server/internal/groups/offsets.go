package groups

import (
	"cmp"
	"iter"
	"maps"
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
	// MaxMetadata is the maximum length of the text that a client commits with an offset, in units of UTF-16, as in
	// Kafka.
	MaxMetadata = 4096
	// maxCommit limits the size, in bytes, of the records of one offset commit, because they go into one log entry.
	maxCommit = 8 << 20
	// maxKeptType is the length, in bytes, of the longest protocol type that a group keeps while it has no members.
	maxKeptType = 64
	// defaultRetention marks an offset that was committed without its own retention time, so Config.Retention applies.
	defaultRetention = -1
)

// Partition is a partition of a topic.
type Partition struct {
	Topic string
	Index int32
	// Number identifies the partition in the whole cluster. A recreated topic gets higher numbers, so the offsets that
	// were committed for the deleted topic do not apply to it.
	Number uint32
}

// Compare orders partitions by topic, and then by index.
func (p Partition) Compare(q Partition) int {
	return cmp.Or(cmp.Compare(p.Topic, q.Topic), cmp.Compare(p.Index, q.Index))
}

// Offset is an offset that a group has committed.
type Offset struct {
	Next     int64 // the next offset to consume; clients commit a negative one to start afresh
	Epoch    int32 // the leader epoch
	Metadata string
}

// Check returns MetadataTooLarge if the offset's metadata is longer than MaxMetadata. Like Kafka, it counts UTF-16
// code units.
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

// memory returns the bytes to charge for a committed offset: a fixed overhead of 160, plus its strings. They count
// twice, so that a response can copy them all.
func (o Offset) memory(topic string) int64 { return int64(160 + 2*(len(topic)+len(o.Metadata))) }

// partitionName identifies a partition by topic name and index, as the keys in __consumer_offsets do. Like the
// compacted topic, a group keeps one offset per name, even if a topic is deleted and recreated.
type partitionName struct {
	topic unique.Handle[string]
	index int32
}

func (p Partition) name() partitionName { return partitionName{unique.Make(p.Topic), p.Index} }

func (n partitionName) partition(number uint32) Partition {
	return Partition{n.topic.Value(), n.index, number}
}

// storedOffset is a committed offset with the data needed to account for it, expire it and order it.
type storedOffset struct {
	Offset
	partitionNumber uint32                // the cluster-wide partition number
	stale           bool                  // Kafka would have deleted it by now: see expiry.go
	quotaOwner      unique.Handle[string] // whose memory quota the offset counts against
	committedAt     int64                 // time of the commit, in Unix milliseconds
	retentionMillis int64                 // in milliseconds from the commit, or defaultRetention
	commitOrder     uint64                // the end offset of __consumer_offsets when the client sent the commit
}

// groupOffsets holds the committed offsets of a group. It exists only while there is at least one.
type groupOffsets struct {
	groupMeta          // kind and generation; if the group is in Machine.groups, that entry has the current values
	quotaOwner  string // whose memory quota the group itself counts against
	byPartition map[partitionName]storedOffset
	peak        int   // the highest len(byPartition) since the map was allocated
	emptySince  int64 // when the last member left, in Unix milliseconds
	staleSince  int64 // when a stale offset was last used, in Unix milliseconds; 0 if none may be deleted
	allStale    bool  // so the group itself does not count against a quota either
}

// forEmptyGroup returns the metadata to keep for a group that has committed offsets but no members. Such a group is
// charged a fixed amount of memory, so an unusually long protocol type is dropped.
func (h groupMeta) forEmptyGroup() groupMeta {
	if len(h.protocolType) > maxKeptType {
		h.protocolType = ""
	}
	return h
}

// groupMemory returns the bytes to charge for a group that has offsets or settings: a fixed overhead of 900, plus its
// name. The name counts several times, so that there is memory for a response that lists all groups.
func groupMemory(name string) int64 { return int64(900 + limit.GrowthFactor*len(name)) }

// stored returns the offsets of a group, or nil.
func (m *Machine) stored(group string) map[partitionName]storedOffset {
	if g := m.offsets[group]; g != nil {
		return g.byPartition
	}
	return nil
}

// charge adds n bytes, which may be negative, to the owner's quota or, if they are stale, to m.staleMemory.
func (m *Machine) charge(owner string, stale bool, n int64) {
	if stale {
		m.staleMemory += n
	} else {
		m.config.Offsets.Add(owner, n)
	}
}

// chargeOffset charges the memory of an offset if sign is 1, and gives it back if sign is -1.
func (m *Machine) chargeOffset(p partitionName, o storedOffset, sign int64) {
	m.charge(o.quotaOwner.Value(), o.stale, sign*o.memory(p.topic.Value()))
}

// setAllStale records whether a group has only stale offsets, and moves the charge for the group itself accordingly.
func (m *Machine) setAllStale(group string, g *groupOffsets, allStale bool) {
	if allStale != g.allStale {
		m.charge(g.quotaOwner, g.allStale, -groupMemory(group))
		m.charge(g.quotaOwner, allStale, groupMemory(group))
		g.allStale = allStale
	}
}

// putOffset stores a committed offset, and charges its memory even if that exceeds the quota.
func (m *Machine) putOffset(group string, p partitionName, o storedOffset) {
	g := m.offsets[group]
	if g == nil {
		g = &groupOffsets{quotaOwner: o.quotaOwner.Value(), byPartition: map[partitionName]storedOffset{}}
		m.offsets[group] = g
		m.config.Offsets.Add(g.quotaOwner, groupMemory(group))
	}
	m.setAllStale(group, g, false)
	if old, replaced := g.byPartition[p]; replaced {
		m.chargeOffset(p, old, -1)
		m.lost.changing(old)
	}
	m.chargeOffset(p, o, +1)
	m.lost.changing(o)
	g.byPartition[p] = o
	g.peak = max(g.peak, len(g.byPartition))
}

// removeOffset removes an offset, if the group has it.
func (m *Machine) removeOffset(group string, p partitionName) {
	old, exists := m.stored(group)[p]
	if !exists {
		return
	}
	g := m.offsets[group]
	m.chargeOffset(p, old, -1)
	m.lost.changing(old)
	delete(g.byPartition, p)
	switch n := len(g.byPartition); {
	case n == 0:
		delete(m.offsets, group)
		m.charge(g.quotaOwner, g.allStale, -groupMemory(group))
	case n < g.peak/2:
		// Go maps never shrink, so copy this one to free memory.
		g.byPartition = remake(g.byPartition)
		g.peak = n
	}
}

// Offset returns the offset of a group in a partition, if it has one.
func (m *Machine) Offset(group string, p Partition) (Offset, bool) {
	o, ok := m.stored(group)[p.name()]
	// If the partition numbers differ, the offset belongs to another topic of the same name, such as a deleted one.
	if !ok || o.partitionNumber != p.Number {
		return Offset{}, false
	}
	return o.Offset, true
}

// Offsets iterates over a group's offsets, in no order. Some may be in deleted topics.
func (m *Machine) Offsets(group string) iter.Seq2[Partition, Offset] {
	return func(yield func(Partition, Offset) bool) {
		for p, o := range m.stored(group) {
			if !yield(p.partition(o.partitionNumber), o.Offset) {
				return
			}
		}
	}
}

// lostRecords is the last result of [Machine.Lost]. Each status of the node asks for it, but it changes only when a log
// start offset does, or an offset before one.
type lostRecords struct {
	byGroup   map[string]int
	logStarts map[uint32]uint64 // of the partitions with offsets, by number; nil if byGroup is out of date
}

// changing is called for each offset that is stored or removed.
func (l *lostRecords) changing(o storedOffset) {
	if start, known := l.logStarts[o.partitionNumber]; !known || o.lostBefore(start) > 0 {
		l.logStarts = nil
	}
}

// isCurrent reports whether l.byGroup still holds.
func (l *lostRecords) isCurrent(logStartOf func(partition uint32) uint64) bool {
	for partition, start := range l.logStarts {
		if logStartOf(partition) != start {
			return false
		}
	}
	return l.logStarts != nil
}

// lostBefore returns the number of offsets from o up to a log start offset.
func (o Offset) lostBefore(logStart uint64) int {
	if o.Next < 0 {
		return 0
	}
	return int(max(int64(logStart)-o.Next, 0))
}

// Lost returns, by group, the number of offsets between the group's committed offsets and the log start offsets, which
// logStartOf returns. Groups without any are omitted. The result must not be modified.
func (m *Machine) Lost(logStartOf func(partition uint32) uint64) map[string]int {
	if m.lost.isCurrent(logStartOf) {
		return m.lost.byGroup
	}
	m.lost = lostRecords{map[string]int{}, map[uint32]uint64{}}
	for name, g := range m.offsets {
		for _, o := range g.byPartition {
			start, known := m.lost.logStarts[o.partitionNumber]
			if !known {
				start = logStartOf(o.partitionNumber)
				m.lost.logStarts[o.partitionNumber] = start
			}
			if n := o.lostBefore(start); n > 0 {
				m.lost.byGroup[name] += n
			}
		}
	}
	return m.lost.byGroup
}

// CommitRequest is an OffsetCommit or TxnOffsetCommit request.
type CommitRequest struct {
	// Sender has a negative generation if it is not a member. Commit accepts that only for an empty group.
	Sender
	Owner    string // whose memory quota the offsets count against
	Offsets  map[Partition]Offset
	TopicIDs map[string][16]byte // by name
	// Retention replaces Config.Retention, unless it is nil. It is in milliseconds, and counts from the commit.
	Retention *int64
	// ClassicOnly says that the request's version is too old for a member of the consumer protocol.
	ClassicOnly bool
}

// Size returns an upper bound for the bytes in the commit's records. It fails if the group id is invalid or the commit
// is too large.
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

// Commit handles OffsetCommit: it validates the sender, and returns the records that store the offsets. r must have
// passed [CommitRequest.Size]. If r has a generation but the group does not exist, the error is errcode.UnknownGroup.
func (m *Machine) Commit(now time.Time, group string, r *CommitRequest) (c statelog.Change, err error) {
	switch meta, state := m.metaOf(group); {
	case meta.kind == Share:
		err = errcode.UnknownGroup
	case r.Generation < 0 && (state == Empty || state == Dead):
	// A non-member, such as an admin tool, may commit for a group without members.
	case state == Dead:
		err = errcode.UnknownGroup
	case meta.kind == Consumer:
		err = m.groups[group].checkCommit(r)
	case state == Empty:
		err = errcode.UnknownMember
	default:
		// A classic group: validate the member and restart its session. The commit fails while the group is Syncing.
		err = m.keepAlive(now, group, r.Sender, Syncing)
	}
	// This deliberate bug exists only in test builds.
	if planted.Bug("fenced member commits") {
		err = nil
	}
	if err != nil || len(r.Offsets) == 0 {
		return c, err
	}
	if err := m.checkGrowth(group, r); err != nil {
		return c, err
	}
	m.scheduleSave(now, group)
	// Map order is random, but a simulation must be repeatable.
	for _, p := range slices.SortedFunc(maps.Keys(r.Offsets), Partition.Compare) {
		var ok bool
		if c.Records, ok = (mover{m, group, now}).vacate(c.Records, p); ok {
			c.Records = append(c.Records, r.record(group, p, now, m.clock.latest(now)))
		}
	}
	return c, nil
}

// scheduleSave is called when offsets are committed for a group. An empty group has no record until it has offsets, so
// if the group is empty, scheduleSave makes the next tick save its metadata.
func (m *Machine) scheduleSave(now time.Time, group string) {
	if g := m.groups[group]; g != nil && g.unused() {
		g.nextTickAt = now
	}
}

// checkGrowth returns CommitTooLarge if storing the offsets would exceed the memory quota of r.Owner.
func (m *Machine) checkGrowth(group string, r *CommitRequest) error {
	if !m.config.Offsets.CanTake(r.Owner, m.growth(group, r)) {
		return errcode.CommitTooLarge
	}
	return nil
}

// growth returns by how many bytes a commit increases the memory charged to r.Owner. It is 0 for a commit that only
// replaces offsets, so a full quota does not stop running consumers.
func (m *Machine) growth(group string, r *CommitRequest) (n int64) {
	stored := m.stored(group)
	if stored == nil {
		n = groupMemory(group)
	}
	for p, o := range r.Offsets {
		n += o.memory(p.Topic)
		if old, ok := stored[p.name()]; ok && old.quotaOwner.Value() == r.Owner {
			n -= old.memory(p.Topic)
		}
	}
	return n
}

// Delete deletes a group's offsets in the given partitions, which must be distinct. If there are too many for one log
// entry, it returns the rest for another call. A group without members is deleted with its last offset. If keepGroup is
// true, it instead stays in memory until it has been unused for idleTime.
func (m *Machine) Delete(
	now time.Time, group string, partitions []Partition, keepGroup bool,
) (c statelog.Change, rest []Partition) {
	m.now = now
	for size := 0; len(partitions) > 0 && size < maxChangeBytes; partitions = partitions[1:] {
		if _, stored := m.Offset(group, partitions[0]); stored {
			c.Put(OffsetKey(group, partitions[0]), nil)
			size += recordOverhead + len(group) + len(partitions[0].Topic)
		}
	}
	offsetsRemain := len(c.Records) < len(m.stored(group))
	if offsetsRemain || m.Overview(group).State != Empty {
		return c, partitions
	}
	// The group has neither members nor offsets left, so delete its metadata record too.
	if len(c.Records) > 0 {
		c.Put(groupKey(group), nil)
	}
	switch g := m.groups[group]; {
	case keepGroup && g == nil:
		m.addGroup(group).startIdling()
	case !keepGroup && g != nil:
		g.end()
	}
	return c, nil
}

// majorityClock is the last reading of the clocks of a majority of the nodes. They showed times between low and high
// when this node's clock showed readAt. Expiry uses it, so that one wrong clock cannot delete offsets early.
type majorityClock struct {
	low, high int64 // Unix milliseconds; 0: there was no reading
	readAt    time.Time
}

// SetClock records that the clocks of a majority of the nodes now show times between low and high, in Unix
// milliseconds. Expiry uses these times instead of the local clock. If low is 0, the times are unknown, and the
// previous reading is kept.
func (m *Machine) SetClock(now time.Time, low, high int64) {
	if low > 0 {
		m.clock = majorityClock{low, high, now}
	}
}

// Clocks returns a lower and an upper bound for the current time, in Unix milliseconds, from the clocks of a majority
// of the nodes. Before the first [Machine.SetClock], they are 0 and math.MaxInt64.
func (m *Machine) Clocks(now time.Time) (earliest, latest int64) {
	return m.clock.low, m.clock.latest(now)
}

// latest returns an upper bound for the current time in Unix milliseconds. At c.readAt, the clocks of a majority of the
// nodes showed times between c.low and c.high. If they were never read, latest returns unknownTime.
func (c *majorityClock) latest(now time.Time) int64 {
	if c.low == 0 {
		return unknownTime
	}
	// Add the time since the reading, rounded up.
	return c.high + now.Sub(c.readAt).Milliseconds() + 1
}
