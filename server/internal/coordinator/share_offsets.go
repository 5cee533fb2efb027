package coordinator

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
)

// ShareHeartbeat serves ShareGroupHeartbeat. It requires read permission on the group and describe permission on the
// subscribed topics. It fills in Owner, Lookup and TopicsVersion of h. Members are not durable, so it writes nothing.
func (c *Coordinator) ShareHeartbeat(
	caller *broker.Caller, group string, h *share.Heartbeat,
) (a share.Assignment, err error) {
	if err := checkSubscriber(caller, group, h.Topics); err != nil {
		return a, err
	}
	if err := cmp.Or(h.Check(group), c.groupError(c.runner.Load(c.limits.Stopping))); err != nil {
		return a, err
	}
	topics := plannedTopics{c.catalog(), caller}
	h.Owner = caller.Meter.Owner()
	h.Lookup = topics.Lookup
	h.TopicsVersion = c.node.Catalog().TopicsVersion()
	var refused error
	err = c.runner.Peek(func(m *txn.Machine, now time.Time) error {
		a, refused = m.Shares.Heartbeat(now, group, h)
		return nil
	})
	return a, cmp.Or(c.groupError(err), refused)
}

// Queue is the progress of a share group in a partition.
type Queue struct {
	Partition broker.PartitionRef
	// Exists reports whether the group has begun to read the partition. The other fields are valid only then.
	Exists bool
	share.Progress
	// End is the offset up to which the group may read. Backlog counts the offsets before it that are not done.
	End, Backlog uint64
	// Bounds has the partition's offsets, from which End was derived.
	Bounds broker.Bounds
	// Err is why the request was refused for this partition alone.
	Err error
}

// Queues fills in a share group's progress for the partition of each element of queues. It requires describe permission
// on the group and on each topic.
func (c *Coordinator) Queues(caller *broker.Caller, group string, queues []Queue) error {
	if err := c.runner.Load(c.limits.Stopping); err != nil {
		return cmp.Or(caller.CheckGroup(api.PermissionDescribe, group), c.groupError(err))
	}
	for i := range queues {
		_, queues[i].Err = caller.Resolve(api.PermissionDescribe, &queues[i].Partition)
	}
	return c.read(caller, api.PermissionDescribe, group, func(m *txn.Machine, _ time.Time) error {
		c.fillShareProgress(m, group, queues)
		return nil
	})
}

// fillShareProgress fills in a share group's progress and backlog for each element of queues that has no error. The
// partitions must have been resolved.
func (c *Coordinator) fillShareProgress(m *txn.Machine, group string, queues []Queue) {
	settings := m.Shares.Settings(group)
	for i := range queues {
		q := &queues[i]
		b, err := c.node.Catalog().Visible().View(q.Partition.Number())
		if q.Err != nil || err != nil {
			continue
		}
		q.Progress, q.Exists = m.Shares.Progress(group, q.Partition.Number(), b.Start)
		q.Bounds = b
		bounds := share.Partition{Stable: b.LastStableOffset, End: b.End}
		q.End = bounds.ReadableEnd(&settings) // depends on the group's isolation level
		q.Backlog = q.Progress.Backlog(q.End)
	}
}

// AllQueues returns a share group's progress in all partitions that the caller may describe, sorted by topic and
// partition. The first error concerns only this group, such as a missing permission. The second error means that the
// whole request has hit a resource limit.
func (c *Coordinator) AllQueues(caller *broker.Caller, group string) (queues []Queue, refused, failed error) {
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return nil, nil, err
	}
	defer leave()
	count := c.measure(func(m *txn.Machine) int { return m.Size(group).Offsets })
	if err := caller.Meter.Take(count * responseItemMemory); err != nil {
		return nil, nil, err
	}
	queues, _, err = c.sharePartitionsOf(caller, group)
	if err != nil {
		return nil, cmp.Or(caller.CheckGroup(api.PermissionDescribe, group), c.groupError(err)), nil
	}
	refused = c.Queues(caller, group, queues)
	return slices.DeleteFunc(queues, func(q Queue) bool { return !q.Exists }), refused, nil
}

// sharePartitionsOf returns the partitions in which a share group has delivery state, sorted by topic and partition.
// Only the Partition field of each is set. Partitions that the caller may not describe are omitted, and counted in
// hidden. It fails if no state machine is loaded.
func (c *Coordinator) sharePartitionsOf(caller *broker.Caller, group string) (queues []Queue, hidden int, err error) {
	numbers, err := tryPeek(c, func(m *txn.Machine, _ time.Time) []uint32 { return m.Shares.Partitions(group) })
	if err != nil {
		return nil, 0, err
	}
	caller.BeginFiltering()
	defer caller.EndFiltering()
	for _, number := range numbers {
		// The partition of a deleted topic has the name "", and matches neither case below.
		topic, index, _ := caller.PartitionName(number)
		ref := broker.Named(topic, index)
		switch found, err := caller.Resolve(api.PermissionDescribe, &ref); {
		case err == nil && found == number:
			queues = append(queues, Queue{Partition: ref})
		case topic != "" && errors.Is(err, errcode.TopicForbidden):
			hidden++
		}
	}
	slices.SortStableFunc(queues, func(a, b Queue) int { return cmp.Compare(a.Partition.Topic(), b.Partition.Topic()) })
	return queues, hidden, nil
}

// MoveQueues sets the start offsets of a share group, like AlterShareGroupOffsets, and creates the group if necessary.
// The group must have no members and no locked records. The call requires a worker's permissions on the group and each
// topic, and sets Err for each partition that it rejects. It changes up to [share.MaxMoves] partitions atomically.
func (c *Coordinator) MoveQueues(caller *broker.Caller, group string, offsets []Offset) error {
	err := cmp.Or(caller.CheckGroup(api.PermissionRead, group), c.resolve(caller, api.PermissionRead, offsets))
	if err != nil {
		return err
	}
	if err := c.checkWorker(caller, group); errors.Is(err, errcode.GroupForbidden) {
		return err
	} else if err != nil {
		return c.groupError(err)
	}
	var positions []share.Position
	for i := range offsets {
		o := &offsets[i]
		if o.Err == nil && o.Next < 0 {
			o.Err = errcode.New(errcode.InvalidRequest, "start offset %d: must not be negative", o.Next)
		}
		if o.Err == nil {
			t, _ := caller.Topic(o.Partition.Topic())                     // it is empty if the topic was just deleted
			next := max(uint64(o.Next), c.logStart(o.Partition.Number())) // earlier offsets would count as expired jobs
			positions = append(positions, share.Position{
				Partition:      o.Partition.Number(),
				Offset:         next,
				PartitionCount: int32(len(t.Partitions)),
			})
		}
	}
	move := func() error { return c.moveQueues(caller, group, positions) }
	if err := c.audited(caller, audit.Ordinary, offsetsSet(group, offsets), move); err != nil {
		return err
	}
	describe := func(o *Offset) string { return fmt.Sprint(o.name(), ":", o.Next) }
	c.logOffsets(caller, "offsets set", group, offsets, describe)
	return nil
}

// moveQueues commits new start offsets of a share group, in as many log entries as their number requires.
func (c *Coordinator) moveQueues(caller *broker.Caller, group string, positions []share.Position) error {
	// Write at least once, even without positions.
	for {
		part := positions[:min(len(positions), share.MaxMoves(group))]
		err := c.write(caller, api.PermissionRead, group, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
			m.Shares.Expire(group, c.logStart) // report jobs lost to retention before the reset hides them
			return m.Shares.Move(now, group, caller.Meter.Owner(), part)
		})
		if err != nil {
			return err
		}
		positions = positions[len(part):]
		if len(positions) == 0 {
			return nil
		}
	}
}

// RemovedTopic names a topic in which a share group's delivery state is to be deleted, and receives the result.
type RemovedTopic struct {
	Name string
	// [Coordinator.RemoveQueues] sets either ID or Err.
	ID  broker.TopicID
	Err error
}

// RemoveQueues deletes a share group's delivery state in the given topics, like DeleteShareGroupOffsets. The group must
// have no members and no locked records. The call requires delete permission on the group and read on each topic.
func (c *Coordinator) RemoveQueues(caller *broker.Caller, group string, topics []RemovedTopic) error {
	if err := caller.CheckGroup(api.PermissionDelete, group); err != nil {
		return err
	}
	if group == "" {
		return errcode.InvalidGroup
	}
	if err := c.runner.Load(c.limits.Stopping); err != nil {
		return c.groupError(err)
	}
	queues, err := tryPeek(c, func(m *txn.Machine, _ time.Time) []uint32 { return m.Shares.Partitions(group) })
	if err != nil {
		return c.groupError(err)
	}
	count := 0
	var names []string
	for i := range topics {
		r := &topics[i]
		t, err := caller.Topic(r.Name)
		if r.Err = cmp.Or(caller.CheckTopic(api.PermissionRead, r.Name), err); r.Err != nil {
			continue
		}
		// The topic keeps this error unless the group has state in one of its partitions.
		r.Err = errcode.New(errcode.UnknownTopic, "There is no offset information to delete.")
		for _, number := range t.Partitions {
			if _, found := slices.BinarySearch(queues, number); found {
				r.ID, r.Err = caller.TopicID(t), nil
				count++
			}
		}
		if r.Err == nil {
			names = append(names, r.Name)
		}
	}
	var events []audit.Event
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		events = append(events, audit.Events("offsets deleted", "group", group, "topic", name)...)
	}
	err = c.audited(caller, audit.Ordinary, events, func() error { return c.removeQueues(caller, group, topics) })
	if err == nil && count > 0 {
		c.broker.LogChange(caller.Requester(), nil, "offsets deleted", "group", group, "count", count)
	}
	return err
}

// removeQueues deletes a share group's delivery state in the topics whose Err is nil.
func (c *Coordinator) removeQueues(caller *broker.Caller, group string, topics []RemovedTopic) error {
	// Each round deletes as many partitions as fit into one log entry.
	for more := true; more; {
		removeSome := func(m *txn.Machine, _ time.Time) (change statelog.Change, err error) {
			if d := m.Overview(group); d.Kind != groups.Share {
				return change, d.NotFound(groups.Share)
			}
			removed := c.partitionsOf(topics)
			change, more, err = m.Shares.Remove(group, func(number uint32) bool { return removed[number] })
			return change, err
		}
		if err := c.write(caller, api.PermissionDelete, group, removeSome); err != nil {
			return err
		}
	}
	return nil
}

// partitionsOf returns the numbers of all partitions of the topics whose Err is nil. It looks the topics up again,
// because partitions may have been added, and read by a worker, since the request was checked.
func (c *Coordinator) partitionsOf(topics []RemovedTopic) map[uint32]bool {
	partitions := map[uint32]bool{}
	for _, r := range topics {
		t, exists := c.node.Catalog().LookupID(r.ID)
		if r.Err != nil || !exists || partitions[t.Partitions[0]] { // a request may repeat a topic
			continue
		}
		for _, number := range t.Partitions {
			partitions[number] = true
		}
	}
	return partitions
}

// forgetDeletedPartitions deletes a share group's delivery state for partitions that no longer exist. It ignores
// errors, because the next periodic call tries again.
func (c *Coordinator) forgetDeletedPartitions(group string) {
	partitions := peek(c, func(m *txn.Machine, _ time.Time) []uint32 { return m.Shares.Partitions(group) })
	more := slices.ContainsFunc(partitions, purgedIn(c.node))
	var err error
	for more && err == nil {
		err = c.runner.Write(c.limits.Stopping, func(m *txn.Machine, _ time.Time) (change statelog.Change, _ error) {
			change, more = m.Shares.Forget(group, purgedIn(c.node))
			return change, nil
		})
	}
}
