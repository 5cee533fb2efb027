package coordinator

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/txn"
)

// answeredMemory is the memory, in bytes, for a group or an offset in an answer, without its strings.
const answeredMemory = 384

// Pending is a request that may wait for other members. It does not refer to its arguments, so their memory can be freed.
type Pending[T any] struct {
	coordinator *Coordinator
	value       T
	done        chan error // has room for the outcome
}

// begin begins a request, if the caller has the right read on the group.
func begin[T any](c *Coordinator, caller *broker.Caller, group string, decide func(*txn.Machine, time.Time, func(T, error)) statelog.Change) *Pending[T] {
	p := &Pending[T]{coordinator: c, done: make(chan error, 1)}
	if err := caller.CheckGroup(api.PermissionRead, group); err != nil {
		p.done <- err
		return p
	}
	leave, err := caller.Meter.EnterScan() // the request may visit all members, and other groups wait for that
	if err == nil {
		defer leave()
		err = c.runner.Begin(c.limits.Stopping, func(m *txn.Machine, now time.Time) statelog.Change {
			return decide(m, now, func(value T, err error) {
				p.value = value
				p.done <- c.fault(err)
			})
		})
	}
	if err != nil {
		p.done <- c.fault(err)
	}
	return p
}

// Wait returns the answer. It waits only while the client is connected.
func (p *Pending[T]) Wait(caller *broker.Caller) (none T, err error) {
	ctx, cancel := caller.Meter.Watch(p.coordinator.broker.Limits.Stopping)
	defer cancel()
	err = p.coordinator.scheduler.Await(ctx, p.done)
	if err != nil && err == ctx.Err() { // the machine may still set the value
		return none, errcode.NotCoordinator
	}
	return p.value, err
}

// Join is [groups.Machine.Join], or a [groups.MixedJoin] for a consumer group. The caller pays for the member.
func (c *Coordinator) Join(caller *broker.Caller, group string, r groups.JoinRequest) *Pending[groups.JoinResponse] {
	r.Owner = caller.Meter.Owner()
	if caller.MayUseGroup(api.PermissionRead, group) && c.hasConsumers(group) {
		a, err := c.joinConsumers(caller, group, &r)
		p := &Pending[groups.JoinResponse]{coordinator: c, value: a, done: make(chan error, 1)}
		p.done <- err
		return p
	}
	return begin(c, caller, group, func(m *txn.Machine, now time.Time, answer func(groups.JoinResponse, error)) statelog.Change {
		return m.Join(now, group, r, answer)
	})
}

// hasConsumers is [groups.Machine.HasConsumers]. If the result is out of date, the machine lets the client try again.
func (c *Coordinator) hasConsumers(group string) bool {
	_ = c.runner.Load(c.limits.Stopping) // the request's write tries again
	return peek(c, func(m *txn.Machine, _ time.Time) bool { return m.HasConsumers(group) })
}

// joinConsumers serves the join of a classic member to a consumer group. Like a heartbeat of the consumer protocol, it needs the
// permission to describe its topics.
func (c *Coordinator) joinConsumers(caller *broker.Caller, group string, r *groups.JoinRequest) (groups.JoinResponse, error) {
	refusal := groups.JoinResponse{Member: r.Member}
	j, err := r.Translate(group, c.catalog(), caller.Meter.Take)
	if err != nil {
		return refusal, c.joinFault(err)
	}
	if err := checkSubscriber(caller, group, j.Heartbeat.Topics); err != nil {
		return refusal, err
	}
	j.Heartbeat.TopicsVersion = c.node.Catalog().TopicsVersion()
	err = c.write(caller, api.PermissionRead, group, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		if caller.Meter.Gone() {
			return statelog.Change{}, errGone
		}
		return m.RegisterClassic(now, group, j)
	})
	if errors.Is(err, errcode.MemberIDRequired) {
		refusal.Member = j.Heartbeat.Member
	}
	if err != nil {
		return refusal, err
	}
	if err := c.assign(caller, group, &j.Heartbeat); err != nil {
		return refusal, err
	}
	var a groups.JoinResponse
	err = c.write(caller, api.PermissionRead, group, func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
		change, a, err = m.ReconcileClassic(now, group, j)
		return change, err
	})
	if err != nil {
		return refusal, err
	}
	return a, nil
}

// Sync is [groups.Machine.Sync].
func (c *Coordinator) Sync(caller *broker.Caller, group string, r groups.SyncRequest) *Pending[groups.SyncResponse] {
	return begin(c, caller, group, func(m *txn.Machine, now time.Time, answer func(groups.SyncResponse, error)) statelog.Change {
		return m.Sync(now, group, r, answer)
	})
}

// Heartbeat is [groups.Machine.Heartbeat]. It needs the right read, and waits only if it has news for the member.
func (c *Coordinator) Heartbeat(caller *broker.Caller, group string, s groups.Sender) error {
	if err := caller.CheckGroup(api.PermissionRead, group); err != nil {
		return err
	}
	// In a mixed group, the classic members may be the only ones that are running, so they too must notice new partitions.
	r := groups.ConsumerRequest{Member: s.ID, TopicsVersion: c.node.Catalog().TopicsVersion()}
	needsAssignment := false
	heartbeat := func(m *txn.Machine, now time.Time) error {
		err := m.Heartbeat(now, group, s)
		needsAssignment = err == nil && m.NeedsAssignment(now, group, &r)
		return err
	}
	err := c.runner.Peek(heartbeat)
	if needsAssignment {
		_ = c.assign(caller, group, &r) // the response has no error code for this, and the next heartbeat tries again
		err = c.runner.Peek(heartbeat)
	}
	if err == nil {
		return nil
	}
	return c.read(caller, api.PermissionRead, group, heartbeat)
}

// Leave is [groups.Machine.Leave]. refused is valid if err is nil.
func (c *Coordinator) Leave(caller *broker.Caller, group string, members []groups.Sender) (refused []error, err error) {
	err = c.write(caller, api.PermissionRead, group, func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
		change, refused, err = m.Leave(now, group, members)
		return change, err
	})
	return refused, err
}

// Description describes a group, unless Err is set.
type Description struct {
	groups.Description
	Err error
}

// Describe describes groups with their members. It needs the right describe on each. The error is that of the meter.
func (c *Coordinator) Describe(caller *broker.Caller, names ...string) ([]Description, error) {
	all := make([]Description, len(names))
	var allowed []*Description
	for i, name := range names {
		all[i].Name, all[i].Err = name, caller.CheckGroup(api.PermissionDescribe, name)
		if all[i].Err == nil {
			allowed = append(allowed, &all[i])
		}
	}
	size := c.measure(func(m *txn.Machine) (size int) {
		for _, d := range allowed {
			size += m.Size(d.Name).Bytes
		}
		return size
	})
	if err := caller.Meter.Take(limit.GrowthFactor * size); err != nil {
		return nil, err
	}
	err := c.runner.Read(c.limits.Stopping, func(m *txn.Machine, _ time.Time) error {
		for _, d := range allowed {
			d.Description = m.Describe(d.Name)
		}
		return nil
	})
	if err != nil {
		for _, d := range allowed {
			*d = Description{groups.Description{Name: d.Name}, c.fault(err)}
		}
	}
	return all, nil
}

// List returns the groups that the caller may describe, or all if it may describe the cluster. They have no members, and are sorted
// by name. The error is that of the meter, or else a fault of the kind NotCoordinator.
func (c *Coordinator) List(caller *broker.Caller) (all []groups.Description, err error) {
	if err := caller.Meter.Take(c.measure((*txn.Machine).Count) * answeredMemory); err != nil {
		return nil, err
	}
	err = c.runner.Read(c.limits.Stopping, func(m *txn.Machine, _ time.Time) error {
		all = m.List()
		return nil
	})
	if err != nil {
		return nil, errcode.New(errcode.NotCoordinator, "%v", err)
	}
	if !caller.MayUseCluster(api.PermissionDescribe) {
		all = slices.DeleteFunc(all, func(d groups.Description) bool { return !caller.MayUseGroup(api.PermissionDescribe, d.Name) })
	}
	slices.SortFunc(all, func(a, b groups.Description) int { return cmp.Compare(a.Name, b.Name) })
	return all, nil
}
