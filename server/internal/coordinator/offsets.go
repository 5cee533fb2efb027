package coordinator

import (
	"errors"
	"slices"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/groups"
)

// Offset is the offset of a group in a partition.
type Offset struct {
	Partition broker.PartitionRef
	groups.Offset
	// Err is why the request was refused for this partition alone.
	Err error
}

// resolve sets Err for each partition that is unknown, or on whose topic the caller lacks a right.
func (c *Coordinator) resolve(caller *broker.Caller, right wire.Right, offsets []Offset) error {
	if err := c.runner.Load(c.broker.Limits.Stopping); err != nil { // otherwise a name could still mean a deleted topic
		return c.fault(err)
	}
	for i := range offsets {
		_, err := caller.ResolveOnLeader(right, &offsets[i].Partition)
		if errors.Is(err, fault.NotLeader) || errors.Is(err, fault.Overloaded) {
			return c.fault(err)
		}
		offsets[i].Err = err
	}
	return nil
}

// Commit stores offsets in one entry. It needs the right read on the group, and on each topic. The caller pays for them.
func (c *Coordinator) Commit(caller *broker.Caller, group string, s groups.Sender, offsets []Offset) error {
	if err := c.resolve(caller, wire.RightRead, offsets); err != nil {
		return err
	}
	accepted, owner := make(map[uint32]groups.Offset, len(offsets)), caller.Meter.Owner()
	for i := range offsets {
		o := &offsets[i]
		if o.Err == nil && len(o.Metadata) > groups.MaxMetadata {
			o.Err = fault.MetadataTooLarge
		}
		if o.Err == nil {
			accepted[o.Partition.Number()] = o.Offset
		}
	}
	size, err := groups.CommitSize(group, owner, accepted)
	if err != nil {
		return err
	}
	if err := caller.Meter.Take(2 * size); err != nil {
		return c.fault(err)
	}
	return c.write(caller, group, func(m *groups.Machine, now time.Time) (statelog.Change, error) {
		return m.Commit(now, group, s, owner, accepted)
	})
}

// Fetch sets the offsets that a group has in these partitions, and leaves the others unchanged. It needs the right describe on
// the group, and on each topic.
func (c *Coordinator) Fetch(caller *broker.Caller, group string, offsets []Offset) error {
	if err := c.resolve(caller, wire.RightDescribe, offsets); err != nil {
		return err
	}
	return c.read(caller, wire.RightDescribe, group, func(m *groups.Machine, _ time.Time) error {
		for i := range offsets {
			if found, ok := m.Offset(group, offsets[i].Partition.Number()); ok && offsets[i].Err == nil {
				offsets[i].Offset = found
			}
		}
		return nil
	})
}

// FetchAll is like Fetch, for all offsets of a group in topics that the caller may describe. They are sorted by topic. failed
// is an error of the meter.
func (c *Coordinator) FetchAll(caller *broker.Caller, group string) (offsets []Offset, refused, failed error) {
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return nil, nil, err
	}
	defer leave()
	if err := caller.Meter.Take(c.measure(func(m *groups.Machine) int { return m.Size(group).Offsets }) * answeredMemory); err != nil {
		return nil, nil, err
	}
	var byNumber map[uint32]groups.Offset
	err = c.read(caller, wire.RightDescribe, group, func(m *groups.Machine, _ time.Time) error {
		byNumber = m.Offsets(group)
		return nil
	})
	if err != nil || len(byNumber) == 0 {
		return nil, err, nil
	}
	for t := range caller.Topics("") {
		for i, number := range t.Partitions {
			if o, ok := byNumber[number]; ok {
				offsets = append(offsets, Offset{Partition: t.Partition(i), Offset: o})
			}
		}
	}
	return offsets, nil, nil
}

// Delete deletes all offsets of a group without members. It needs the right read on the group, and on the offsets' topics.
func (c *Coordinator) Delete(caller *broker.Caller, group string) error {
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return c.fault(err)
	}
	defer leave()
	var partitions []uint32
	err = c.read(caller, wire.RightRead, group, func(m *groups.Machine, _ time.Time) error {
		partitions = m.Partitions(group)
		if len(partitions) == 0 && m.Size(group).Members == 0 {
			return fault.UnknownGroup
		}
		return nil
	})
	if err != nil {
		return err
	}
	forbidden := func(number uint32) bool {
		_, err := caller.Resolve(wire.RightRead, new(broker.Numbered(number)))
		return err != nil && !errors.Is(err, fault.UnknownTopic)
	}
	if slices.ContainsFunc(partitions, forbidden) {
		return fault.New(fault.GroupForbidden, "the group has offsets in a topic that the user may not read")
	}
	for {
		err := c.write(caller, group, func(m *groups.Machine, _ time.Time) (change statelog.Change, _ error) {
			if m.Size(group).Members > 0 {
				return change, fault.GroupNotEmpty
			}
			change, partitions = m.Delete(group, partitions)
			return change, nil
		})
		if err != nil || len(partitions) == 0 {
			return err
		}
	}
}

// DeleteOffsets deletes a group's offsets in these partitions. It needs the right read on the group, and on each topic.
//
// Only the protocol can read what the members subscribe to. So before each change, keep sees the group, and sets Err for the
// offsets that must stay, or refuses the whole request. All groups wait while it runs.
func (c *Coordinator) DeleteOffsets(caller *broker.Caller, group string, offsets []Offset, keep func(groups.Description, []Offset) error) error {
	if group == "" {
		return fault.InvalidGroup
	}
	if err := c.resolve(caller, wire.RightRead, offsets); err != nil {
		return err
	}
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return c.fault(err)
	}
	defer leave()
	for {
		var rest []uint32 // did not fit into this change
		err := c.write(caller, group, func(m *groups.Machine, _ time.Time) (change statelog.Change, _ error) {
			d := m.Describe(group)
			if d.State == groups.Dead {
				return change, fault.UnknownGroup
			}
			if err := keep(d, offsets); err != nil {
				return change, err
			}
			var partitions []uint32
			for i := range offsets {
				number := offsets[i].Partition.Number()
				if _, stored := m.Offset(group, number); stored && offsets[i].Err == nil {
					partitions = append(partitions, number)
				}
			}
			slices.Sort(partitions)
			change, rest = m.Delete(group, slices.Compact(partitions))
			return change, nil
		})
		if err != nil || len(rest) == 0 {
			return err
		}
	}
}

// Expire deletes the offsets of groups that had no members and no commits for the retention time, and the offsets in deleted
// topics. The coordinator calls it regularly.
func (c *Coordinator) Expire() {
	c.readClock()
	deleted := func(partition uint32) bool {
		_, err := c.broker.Node.Catalog().Usage(partition)
		return errors.Is(err, catalog.ErrUnknown)
	}
	for _, d := range c.list() {
		for peek(c, func(m *groups.Machine, now time.Time) bool { return len(m.Expired(now, d.Name, deleted)) > 0 }) {
			err := c.runner.Write(c.broker.Limits.Stopping, func(m *groups.Machine, now time.Time) (statelog.Change, error) {
				change, _ := m.Delete(d.Name, m.Expired(now, d.Name, deleted))
				return change, nil
			})
			if err != nil {
				c.broker.Logger.Warn("cannot delete the expired offsets of a consumer group", "group", d.Name, "err", err)
				return
			}
		}
	}
}

// list returns all groups, if this node leads.
func (c *Coordinator) list() []groups.Description {
	return peek(c, func(m *groups.Machine, _ time.Time) []groups.Description { return m.List() })
}
