package coordinator

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
)

// Offset is one partition of a request that commits, fetches or deletes a group's offsets, together with its result.
type Offset struct {
	Partition broker.PartitionRef
	groups.Offset
	// Unstable is set by a fetch if an open transaction has a pending offset commit for the partition.
	Unstable bool
	// Err is why the request was refused for this partition alone.
	Err error
}

// partition returns o's partition in the form that package groups uses. o.Partition must have been resolved.
func (o *Offset) partition() groups.Partition {
	return groups.Partition{Topic: o.Partition.Topic(), Index: o.Partition.Index(), Number: o.Partition.Number()}
}

// name returns o's partition as "topic/index". o.Partition must have been resolved.
func (o *Offset) name() string { return fmt.Sprint(o.Partition.Topic(), "/", o.Partition.Index()) }

// resolve looks up the partition of each offset. It sets Err if the partition does not exist, or if the caller does not
// have the permission on its topic. It returns an error if this node cannot serve the request at all.
func (c *Coordinator) resolve(caller *broker.Caller, permission api.Permission, offsets []Offset) error {
	// Load the coordinator's state first. Until then, a name could still resolve to a topic that has been deleted.
	if err := c.runner.Load(c.limits.Stopping); err != nil {
		return c.groupError(err)
	}
	for i := range offsets {
		_, err := caller.ResolveOnLeader(permission, &offsets[i].Partition)
		if isNodeError(err) {
			return c.groupError(err)
		}
		offsets[i].Err = err
	}
	return nil
}

// isNodeError reports whether the lookup of a partition failed because this node is not the leader or is overloaded.
// Such an error fails the whole request instead of one partition.
func isNodeError(err error) bool {
	return errors.Is(err, errcode.NotLeader) || errors.Is(err, errcode.Overloaded)
}

// Commit serves OffsetCommit, and stores the offsets atomically. It requires read permission on the group and on each
// topic, and charges the offsets' memory to the caller. Only Sender and Retention need to be set in r. Unless Commit
// returns an error, it reports the result for each offset in its Err field.
//
// The caller sets repeated if the connection's previous commit was for the same group. This affects only the audit log.
func (c *Coordinator) Commit(
	caller *broker.Caller, group string, r groups.CommitRequest, offsets []Offset, repeated bool,
) error {
	return c.commitAs(audit.Routine, caller, group, r, offsets, repeated)
}

// commitAs is like Commit. If the commit looks like a reset, the audit log treats it as this kind of change.
func (c *Coordinator) commitAs(
	kind audit.ChangeKind, caller *broker.Caller,
	group string, r groups.CommitRequest, offsets []Offset, repeated bool,
) error {
	reset := false
	makeChange := func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		reset = looksLikeReset(m, group, &r, repeated)
		return m.Commit(now, group, &r)
	}
	write := func() error { return c.write(caller, api.PermissionRead, group, makeChange) }
	err := c.commit(caller, group, &r, offsets, func() error {
		if byMember := r.Generation >= 0; byMember || !caller.Auditing() {
			return write()
		}
		// Without a loaded state machine, the commit counts as a reset.
		if peek(c, func(m *txn.Machine, _ time.Time) bool { return !looksLikeReset(m, group, &r, repeated) }) {
			caller.CountChange("offsets set", "group="+group)
			return write()
		}
		return c.audited(caller, kind, offsetsSet(group, offsets), write)
	})
	if reset {
		describe := func(o *Offset) string { return fmt.Sprint(o.name(), ":", o.Next) }
		c.logOffsets(caller, "offsets set", group, offsets, describe)
	}
	return err
}

// looksLikeReset reports whether an offset commit is probably an operator's reset, which belongs in the audit log.
// Tools reset a group by committing as a non-member. Consumers with manually assigned partitions also commit that way,
// but all the time. So a connection's repeated commit for the same group counts only if it rewinds an offset.
func looksLikeReset(m *txn.Machine, group string, r *groups.CommitRequest, repeated bool) bool {
	byNonMember := r.Generation < 0
	return byNonMember && (!repeated || rewinds(m, group, r))
}

// rewinds reports whether a commit lowers at least one of the group's committed offsets.
func rewinds(m *txn.Machine, group string, r *groups.CommitRequest) bool {
	for p, o := range r.Offsets {
		if old, ok := m.Offset(group, p); ok && o.Next < old.Next {
			return true
		}
	}
	return false
}

// maxLoggedOffsets is the maximum number of offsets that are listed in one log message.
const maxLoggedOffsets = 20

// logOffsets logs the offsets whose change has succeeded. If all have failed, it logs nothing.
func (c *Coordinator) logOffsets(
	caller *broker.Caller, event, group string, offsets []Offset, describe func(*Offset) string,
) {
	var named []string
	count := 0
	for i := range offsets {
		if offsets[i].Err != nil {
			continue
		}
		count++
		if count <= maxLoggedOffsets {
			named = append(named, describe(&offsets[i]))
		}
	}
	if count > 0 {
		c.broker.LogChange(caller.Requester(), nil, event,
			"group", group, "count", count, "offsets", strings.Join(named, " "))
	}
}

// commit is the common part of plain and transactional offset commits. It checks permissions, and copies the valid
// offsets into r. It then calls write, which commits them. It sets Err for each offset that has failed, even if they
// all fail for the same reason.
func (c *Coordinator) commit(
	caller *broker.Caller, group string, r *groups.CommitRequest, offsets []Offset, write func() error,
) error {
	if err := caller.CheckGroup(api.PermissionRead, group); err != nil {
		return err
	}
	if err := c.resolve(caller, api.PermissionRead, offsets); err != nil {
		return err
	}
	r.Owner = caller.Meter.Owner()
	r.Offsets = make(map[groups.Partition]groups.Offset, len(offsets))
	r.TopicIDs = map[string][16]byte{}
	for i := range offsets {
		o := &offsets[i]
		if o.Err != nil || o.Check() != nil {
			continue
		}
		p := o.partition()
		r.Offsets[p] = o.Offset
		if _, known := r.TopicIDs[p.Topic]; !known {
			// The lookup fails only if the topic was just deleted.
			t, _ := c.node.Catalog().Lookup(p.Topic)
			r.TopicIDs[p.Topic] = caller.TopicID(broker.Topic(t))
		}
	}
	refused := c.admitCommit(caller, group, r)
	if refused == nil {
		refused = write()
	}
	for i := range offsets {
		offsets[i].Err = cmp.Or(offsets[i].Err, refused, offsets[i].Check())
	}
	return nil
}

// admitCommit checks the size of an offset commit, and charges its records to the caller's byte rate and memory.
func (c *Coordinator) admitCommit(caller *broker.Caller, group string, r *groups.CommitRequest) error {
	size, err := r.Size(group)
	if err != nil {
		return err
	}
	if !caller.Administrator() && size > caller.Rates().FreeStateBytes() && c.broker.DiskTight() {
		return errcode.New(errcode.CoordinatorUnavailable,
			"the disk is too full for an offset commit of %d bytes: retry later, or commit fewer offsets", size)
	}
	if err := caller.PayForState(size); err != nil {
		return c.groupError(err)
	}
	return c.groupError(caller.Meter.Take(2 * size))
}

// Fetch serves OffsetFetch: it fills in the group's committed offset for each element of offsets that has one. It
// requires describe permission on the group and on each topic. In a KIP-848 group, a non-nil sender must be a member
// with a current epoch.
func (c *Coordinator) Fetch(caller *broker.Caller, group string, sender *groups.Sender, offsets []Offset) error {
	if err := c.resolve(caller, api.PermissionDescribe, offsets); err != nil {
		return err
	}
	return c.read(caller, api.PermissionDescribe, group, func(m *txn.Machine, _ time.Time) error {
		for i := range offsets {
			if offsets[i].Err != nil {
				continue
			}
			offsets[i].Unstable = m.Unstable(group, offsets[i].partition())
			if found, ok := m.Offset(group, offsets[i].partition()); ok {
				offsets[i].Offset = found
			}
		}
		return m.CheckFetch(group, sender)
	})
}

// FetchAll serves an OffsetFetch for all topics that the caller may describe, and sorts the offsets by topic and
// partition. The first error concerns only this group, such as a missing permission. The second error means that the
// whole request has hit a resource limit.
func (c *Coordinator) FetchAll(
	caller *broker.Caller, group string, sender *groups.Sender,
) (offsets []Offset, refused, failed error) {
	// This request is slow and its response is large, so take one of the user's slots for slow requests, and memory.
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return nil, nil, err
	}
	defer leave()
	count := c.measure(func(m *txn.Machine) int { return m.Size(group).Offsets })
	if err := caller.Meter.Take(count * responseItemMemory); err != nil {
		return nil, nil, err
	}
	var all map[groups.Partition]groups.Offset
	unstable := map[groups.Partition]bool{}
	refused = c.read(caller, api.PermissionDescribe, group, func(m *txn.Machine, _ time.Time) error {
		all = maps.Collect(m.Offsets(group))
		for p := range all {
			if m.Unstable(group, p) {
				unstable[p] = true
			}
		}
		return m.CheckFetch(group, sender)
	})
	if refused != nil {
		return nil, refused, nil
	}
	caller.BeginFiltering()
	defer caller.EndFiltering()
	for _, p := range slices.SortedFunc(maps.Keys(all), groups.Partition.Compare) {
		ref := broker.Named(p.Topic, p.Index)
		// A partition's number is unique in the cluster. If it has changed, the topic was deleted and created again,
		// and the offset belongs to the old topic.
		if number, err := caller.Resolve(api.PermissionDescribe, &ref); err == nil && number == p.Number {
			offsets = append(offsets, Offset{Partition: ref, Offset: all[p], Unstable: unstable[p]})
		}
	}
	return offsets, nil, nil
}

// Delete deletes a group without members, and its offsets. It requires delete permission on the group.
func (c *Coordinator) Delete(caller *broker.Caller, group string) error {
	// Wait for one of the user's slots for slow requests.
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return c.groupError(err)
	}
	defer leave()
	var partitions []groups.Partition
	isShareGroup := false
	err = c.read(caller, api.PermissionDelete, group, func(m *txn.Machine, _ time.Time) error {
		if m.Overview(group).State == groups.Dead {
			return errcode.UnknownGroup
		}
		partitions = slices.Collect(maps.Keys(maps.Collect(m.Offsets(group))))
		isShareGroup = m.Shares.Has(group)
		return nil
	})
	if err != nil {
		return err
	}
	err = c.audited(caller, audit.Ordinary, audit.Events("group deleted", "group", group), func() error {
		if isShareGroup {
			return c.deleteShareGroup(caller, group)
		}
		return c.deleteConsumerGroup(caller, group, partitions)
	})
	if err != nil {
		return err
	}
	c.recentLags.restartTrend(group)
	c.broker.LogChange(caller.Requester(), nil, "group deleted", "group", group)
	return nil
}

// deleteShareGroup deletes a share group, in as many log entries as its size requires.
func (c *Coordinator) deleteShareGroup(caller *broker.Caller, group string) error {
	var more bool
	deleteSome := func(m *txn.Machine, _ time.Time) (change statelog.Change, err error) {
		change, more, err = m.Shares.Delete(group)
		return change, err
	}
	for {
		if err := c.write(caller, api.PermissionDelete, group, deleteSome); err != nil || !more {
			return err
		}
	}
}

// What [groups.Machine.Delete] does with a group that has no members when it deletes the group's last offset.
const (
	keepEmptyGroup   = true
	deleteEmptyGroup = false
)

// deleteConsumerGroup deletes a group without members and its offsets in the remaining partitions, in as many log
// entries as their number requires.
func (c *Coordinator) deleteConsumerGroup(caller *broker.Caller, group string, remaining []groups.Partition) error {
	deleteSome := func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
		if state := m.Overview(group).State; state != groups.Empty && state != groups.Dead {
			return change, errcode.GroupNotEmpty
		}
		change, remaining = m.Delete(now, group, remaining, deleteEmptyGroup)
		return change, nil
	}
	for {
		if err := c.write(caller, api.PermissionDelete, group, deleteSome); err != nil || len(remaining) == 0 {
			return err
		}
	}
}

// DeleteOffsets serves OffsetDelete. It requires delete permission on the group and read permission on each topic. An
// offset in a topic to which a member subscribes is kept, and its Err is set to errcode.Subscribed.
func (c *Coordinator) DeleteOffsets(caller *broker.Caller, group string, offsets []Offset) error {
	if group == "" {
		return errcode.InvalidGroup
	}
	if err := c.resolve(caller, api.PermissionRead, offsets); err != nil {
		return err
	}
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return c.groupError(err)
	}
	defer leave()
	var partitions []groups.Partition
	for i := range offsets {
		if offsets[i].Err == nil {
			partitions = append(partitions, offsets[i].partition())
		}
	}
	slices.SortFunc(partitions, groups.Partition.Compare)
	partitions = slices.Compact(partitions)
	if err := caller.CheckGroup(api.PermissionDelete, group); err != nil {
		return err
	}
	byTopic := map[string][]int32{}
	for _, p := range partitions {
		byTopic[p.Topic] = append(byTopic[p.Topic], p.Index)
	}
	var events []audit.Event
	topics := slices.Sorted(maps.Keys(byTopic))
	for _, topic := range topics {
		events = append(events,
			audit.Events("offsets deleted", "group", group, "topic", topic, "partitions", byTopic[topic])...)
	}
	return c.audited(caller, audit.Ordinary, events, func() error {
		err := c.deleteOffsets(caller, group, partitions, offsets)
		for _, o := range offsets {
			if errors.Is(o.Err, errcode.Subscribed) {
				i, _ := slices.BinarySearch(topics, o.Partition.Topic())
				events[i].Err = o.Err
			}
		}
		return err
	})
}

// deleteOffsets deletes a group's offsets in the given partitions, and reports in offsets which of them it has kept.
func (c *Coordinator) deleteOffsets(
	caller *broker.Caller, group string, partitions []groups.Partition, offsets []Offset,
) error {
	// Each round deletes as many offsets as fit into one log entry.
	for {
		var subscribed map[string]bool
		deleteSome := func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
			if m.Overview(group).State == groups.Dead || m.Shares.Has(group) {
				return change, errcode.UnknownGroup
			}
			if subscribed, err = m.Subscribed(group, partitions); err != nil {
				return change, err
			}
			partitions = slices.DeleteFunc(partitions, func(p groups.Partition) bool { return subscribed[p.Topic] })
			change, partitions = m.Delete(now, group, partitions, keepEmptyGroup)
			return change, nil
		}
		err := c.write(caller, api.PermissionDelete, group, deleteSome)
		for i := range offsets {
			if o := &offsets[i]; o.Err == nil && subscribed[o.Partition.Topic()] {
				o.Err = errcode.Subscribed
			}
		}
		if err != nil {
			return err
		}
		if len(partitions) == 0 {
			c.logOffsets(caller, "offsets deleted", group, offsets, (*Offset).name)
			return nil
		}
	}
}

// list returns all groups sorted by name, or nothing if this node is not the leader. It checks no permissions.
func (c *Coordinator) list() []groups.Description {
	all := peek(c, listAll)
	slices.SortFunc(all, func(a, b groups.Description) int { return cmp.Compare(a.Name, b.Name) })
	return all
}
