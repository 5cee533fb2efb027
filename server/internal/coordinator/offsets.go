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
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
)

// Offset is the offset of a group in a partition.
type Offset struct {
	Partition broker.PartitionRef
	groups.Offset
	// Unstable is set by a fetch if an open transaction has another offset.
	Unstable bool
	// Err is why the request was refused for this partition alone.
	Err error
}

// partition returns a partition that has been resolved.
func (o *Offset) partition() groups.Partition {
	return groups.Partition{Topic: o.Partition.Topic(), Index: o.Partition.Index(), Number: o.Partition.Number()}
}

// name returns the topic and the index of a partition that has been resolved.
func (o *Offset) name() string { return fmt.Sprint(o.Partition.Topic(), "/", o.Partition.Index()) }

// resolve sets Err for each partition that is unknown, or on whose topic the caller lacks a right.
func (c *Coordinator) resolve(caller *broker.Caller, right api.Permission, offsets []Offset) error {
	if err := c.runner.Load(c.limits.Stopping); err != nil { // otherwise a name could still mean a deleted topic
		return c.fault(err)
	}
	for i := range offsets {
		_, err := caller.ResolveOnLeader(right, &offsets[i].Partition)
		if concernsNode(err) {
			return c.fault(err)
		}
		offsets[i].Err = err
	}
	return nil
}

// concernsNode reports whether an error of [broker.Caller.ResolveOnLeader] says nothing about the partition.
func concernsNode(err error) bool {
	return errors.Is(err, errcode.NotLeader) || errors.Is(err, errcode.Overloaded)
}

// Commit stores offsets in one entry. It needs the right read on the group, and on each topic. The caller pays for them. r has
// the sender and the retention. Commit sets Err for each offset, unless it returns an error.
//
// Commit logs commits from outside the group, because tools reset a group that way. But consumers that choose their own partitions send
// such commits all the time. repeated says that the connection's last commit was for this group; then Commit logs only a step back.
func (c *Coordinator) Commit(caller *broker.Caller, group string, r groups.CommitRequest, offsets []Offset, repeated bool) error {
	reset := false
	err := c.commit(caller, group, &r, offsets, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		reset = r.Generation < 0 && (!repeated || stepsBack(m, group, &r))
		return m.Commit(now, group, &r)
	})
	if reset {
		c.logOffsets(caller, "offsets set", group, offsets, func(o *Offset) string { return fmt.Sprint(o.name(), ":", o.Next) })
	}
	return err
}

// stepsBack reports whether a commit lowers an offset of a group.
func stepsBack(m *txn.Machine, group string, r *groups.CommitRequest) bool {
	for p, o := range r.Offsets {
		if old, ok := m.Offset(group, p); ok && o.Next < old.Next {
			return true
		}
	}
	return false
}

// maxLoggedOffsets is the number of offsets that a line of the log names.
const maxLoggedOffsets = 20

// logOffsets logs the offsets whose change has succeeded. If all have failed, it logs nothing.
func (c *Coordinator) logOffsets(caller *broker.Caller, event, group string, offsets []Offset, describe func(*Offset) string) {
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
		c.broker.LogChange(caller.Origin(), nil, event, "group", group, "count", count, "offsets", strings.Join(named, " "))
	}
}

// commit completes r with the valid offsets, and makes the change that decide returns for it.
func (c *Coordinator) commit(caller *broker.Caller, group string, r *groups.CommitRequest, offsets []Offset,
	decide func(*txn.Machine, time.Time) (statelog.Change, error)) error {
	if err := caller.CheckGroup(api.PermissionRead, group); err != nil {
		return err
	}
	if err := c.resolve(caller, api.PermissionRead, offsets); err != nil {
		return err
	}
	r.Owner, r.Offsets, r.TopicIDs = caller.Meter.Owner(), make(map[groups.Partition]groups.Offset, len(offsets)), map[string][16]byte{}
	for i := range offsets {
		o := &offsets[i]
		if o.Err != nil || o.Check() != nil {
			continue
		}
		p := o.partition()
		r.Offsets[p] = o.Offset
		if _, known := r.TopicIDs[p.Topic]; !known {
			t, _ := c.node.Catalog().Lookup(p.Topic)
			r.TopicIDs[p.Topic] = caller.TopicID(broker.Topic(t))
		}
	}
	refused := c.payForCommit(caller, group, r)
	if refused == nil {
		refused = c.write(caller, api.PermissionRead, group, decide)
	}
	for i := range offsets {
		offsets[i].Err = cmp.Or(offsets[i].Err, refused, offsets[i].Check())
	}
	return nil
}

func (c *Coordinator) payForCommit(caller *broker.Caller, group string, r *groups.CommitRequest) error {
	size, err := r.Size(group)
	if err != nil {
		return err
	}
	return c.fault(caller.Meter.Take(2 * size))
}

// Fetch sets the offsets that a group has in these partitions, and leaves the others unchanged. It needs the right describe on
// the group, and on each topic. Unless sender is nil, [groups.Machine.CheckFetch] must accept it.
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

// FetchAll is like Fetch, for all offsets of a group in topics that the caller may describe. They are sorted by topic. failed
// is an error of the meter.
func (c *Coordinator) FetchAll(caller *broker.Caller, group string, sender *groups.Sender) (offsets []Offset, refused, failed error) {
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return nil, nil, err
	}
	defer leave()
	if err := caller.Meter.Take(c.measure(func(m *txn.Machine) int { return m.Size(group).Offsets }) * answeredMemory); err != nil {
		return nil, nil, err
	}
	var all map[groups.Partition]groups.Offset
	unstable := map[groups.Partition]bool{}
	refused = c.read(caller, api.PermissionDescribe, group, func(m *txn.Machine, _ time.Time) error {
		all = m.Offsets(group)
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
	for _, p := range slices.SortedFunc(maps.Keys(all), comparePartitions) {
		ref := broker.Named(p.Topic, p.Index)
		if number, err := caller.Resolve(api.PermissionDescribe, &ref); err == nil && number == p.Number {
			offsets = append(offsets, Offset{Partition: ref, Offset: all[p], Unstable: unstable[p]})
		}
	}
	return offsets, nil, nil
}

func comparePartitions(a, b groups.Partition) int {
	return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Index, b.Index))
}

var errForbiddenOffsets = errcode.New(errcode.GroupForbidden, "the group has offsets in a topic that the user may not read")

// Delete deletes an empty group with its offsets. It needs the right delete on the group. Unless an ACL allows that, it also needs
// read on the offsets' topics, because grants on any topic count for groups that are not reserved.
func (c *Coordinator) Delete(caller *broker.Caller, group string) error {
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return c.fault(err)
	}
	defer leave()
	var partitions []groups.Partition
	shares := false
	err = c.read(caller, api.PermissionDelete, group, func(m *txn.Machine, _ time.Time) error {
		if m.Summary(group).State == groups.Dead {
			return errcode.UnknownGroup
		}
		partitions, shares = slices.Collect(maps.Keys(m.Offsets(group))), m.Shares.Has(group)
		for _, number := range m.Shares.Partitions(group) {
			partitions = append(partitions, groups.Partition{Number: number})
		}
		return nil
	})
	if err != nil {
		return err
	}
	byACL, allowed := caller.HasGroupACL(api.PermissionDelete, group), map[uint32]bool{}
	forbidden := func(number uint32) bool {
		if byACL || allowed[number] {
			return false
		}
		_, err := caller.Resolve(api.PermissionRead, new(broker.Numbered(number)))
		allowed[number] = err == nil || errors.Is(err, errcode.UnknownTopic)
		return !allowed[number]
	}
	if slices.ContainsFunc(partitions, func(p groups.Partition) bool { return forbidden(p.Number) }) {
		return errForbiddenOffsets
	}
	for more := true; more; {
		err := c.write(caller, api.PermissionDelete, group, func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
			if shares {
				if slices.ContainsFunc(m.Shares.Partitions(group), forbidden) { // a worker has begun a queue since the check
					return change, errForbiddenOffsets
				}
				change, more, err = m.Shares.Delete(group)
				return change, err
			}
			if state := m.Summary(group).State; state != groups.Empty && state != groups.Dead {
				return change, errcode.GroupNotEmpty
			}
			change, partitions = m.Delete(now, group, partitions, false)
			more = len(partitions) > 0
			return change, nil
		})
		if err != nil {
			return err
		}
	}
	c.broker.LogChange(caller.Origin(), nil, "group deleted", "group", group)
	return nil
}

// DeleteOffsets deletes a group's offsets in these partitions. It needs the right delete on the group, and read on each topic.
// It sets Err for the offsets that stay because a member subscribes to their topic: see [groups.Machine.Subscribed].
func (c *Coordinator) DeleteOffsets(caller *broker.Caller, group string, offsets []Offset) error {
	if group == "" {
		return errcode.InvalidGroup
	}
	if err := c.resolve(caller, api.PermissionRead, offsets); err != nil {
		return err
	}
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return c.fault(err)
	}
	defer leave()
	var partitions []groups.Partition
	for i := range offsets {
		if offsets[i].Err == nil {
			partitions = append(partitions, offsets[i].partition())
		}
	}
	slices.SortFunc(partitions, comparePartitions)
	partitions = slices.Compact(partitions)
	for {
		var subscribed map[string]bool
		err := c.write(caller, api.PermissionDelete, group, func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
			if m.Summary(group).State == groups.Dead || m.Shares.Has(group) {
				return change, errcode.UnknownGroup
			}
			if subscribed, err = m.Subscribed(group, partitions); err != nil {
				return change, err
			}
			partitions = slices.DeleteFunc(partitions, func(p groups.Partition) bool { return subscribed[p.Topic] })
			change, partitions = m.Delete(now, group, partitions, true)
			return change, nil
		})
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

// Expire deletes the transactional ids and the offsets that have expired. The coordinator calls it regularly.
func (c *Coordinator) Expire() {
	c.readClock()
	c.expireIDs()
	for _, d := range c.list() {
		if d.Kind == groups.Share {
			c.forgetQueues(d.Name)
		}
		for peek(c, func(m *txn.Machine, now time.Time) bool { return len(m.Expired(now, d.Name, c.deleted)) > 0 }) {
			err := c.runner.Write(c.limits.Stopping, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
				change, _ := m.Delete(now, d.Name, m.Expired(now, d.Name, c.deleted), false)
				return change, nil
			})
			if err != nil {
				c.logger.Warn("cannot delete the expired offsets of a consumer group", "group", d.Name, "err", err)
				return
			}
		}
	}
}

// list returns all groups in the order of their names, if this node leads.
func (c *Coordinator) list() []groups.Description {
	all := peek(c, func(m *txn.Machine, _ time.Time) []groups.Description { return m.List() })
	slices.SortFunc(all, func(a, b groups.Description) int { return cmp.Compare(a.Name, b.Name) })
	return all
}
