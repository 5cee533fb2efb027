package coordinator

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/server/internal/txn"
)

// responseItemMemory is the memory, in bytes, that a request reserves for each group, offset or transactional id in
// its response, not counting strings.
const responseItemMemory = 384

// Pending is a JoinGroup or SyncGroup request whose response may have to wait for other members. It keeps no reference
// to the request's arguments, so their memory can be freed during the wait.
type Pending[T any] struct {
	coordinator *Coordinator
	value       T
	done        chan error // buffered, so that the state machine never blocks on it
}

// begin starts a JoinGroup or SyncGroup request without waiting for its response. It requires read permission on the
// group. handle runs under the state machine's lock, and arranges for respond to be called, at once or later.
func begin[T any](
	c *Coordinator, caller *broker.Caller, group string,
	handle func(m *txn.Machine, now time.Time, respond func(T, error)) statelog.Change,
) *Pending[T] {
	p := &Pending[T]{coordinator: c, done: make(chan error, 1)}
	if err := caller.CheckGroup(api.PermissionRead, group); err != nil {
		p.done <- err
		return p
	}
	caller.Meter.Timer.NoteGroup(group)
	// The request may visit all members while other groups wait, so take one of the user's slots for slow requests.
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		p.done <- c.groupError(err)
		return p
	}
	defer leave()
	respond := func(value T, err error) {
		p.value = value
		p.done <- c.groupError(err)
	}
	err = c.runner.Begin(c.limits.Stopping, func(m *txn.Machine, now time.Time) statelog.Change {
		return handle(m, now, respond)
	})
	if err != nil {
		p.done <- c.groupError(err)
	}
	return p
}

// Wait waits for the response. It returns NotCoordinator if the client disconnects or the server stops first.
func (p *Pending[T]) Wait(caller *broker.Caller) (none T, err error) {
	ctx, cancel := caller.Meter.Watch(p.coordinator.broker.Limits.Stopping)
	defer cancel()
	defer caller.Meter.Timer.Begin(slow.Idle).End() // for the other members
	err = p.coordinator.scheduler.Await(ctx, p.done)
	if err != nil && err == ctx.Err() { // p.value may still be written, so do not read it
		return none, errcode.NotCoordinator
	}
	return p.value, err
}

// Join serves JoinGroup, both for a classic group and for a classic member of a KIP-848 consumer group. It requires
// read permission on the group, and charges the member's memory to the caller.
func (c *Coordinator) Join(caller *broker.Caller, group string, r groups.JoinRequest) *Pending[groups.JoinResponse] {
	r.Owner = caller.Meter.Owner()
	if caller.MayUseGroup(api.PermissionRead, group) && c.hasConsumers(group) {
		// A join in a KIP-848 group does not wait for other members, so the result is complete at once.
		a, err := c.joinConsumers(caller, group, &r)
		p := &Pending[groups.JoinResponse]{coordinator: c, value: a, done: make(chan error, 1)}
		p.done <- err
		return p
	}
	join := func(m *txn.Machine, now time.Time, respond func(groups.JoinResponse, error)) statelog.Change {
		return m.Join(now, group, r, respond)
	}
	return begin(c, caller, group, join)
}

// hasConsumers reports whether a group is a KIP-848 consumer group with members. A stale result is harmless, because
// the state machine then rejects the join with a retriable error.
func (c *Coordinator) hasConsumers(group string) bool {
	_ = c.runner.Load(c.limits.Stopping) // the request's write tries again
	return peek(c, func(m *txn.Machine, _ time.Time) bool { return m.HasConsumers(group) })
}

// joinConsumers serves a classic member's JoinGroup in a KIP-848 consumer group. Like ConsumerGroupHeartbeat, it
// requires describe permission on the subscribed topics.
func (c *Coordinator) joinConsumers(
	caller *broker.Caller, group string, r *groups.JoinRequest,
) (groups.JoinResponse, error) {
	refusal := groups.JoinResponse{Member: r.Member}
	j, err := r.Translate(group, c.catalog(), caller.Meter.Take)
	if err != nil {
		return refusal, c.joinError(err)
	}
	if err := checkSubscriber(caller, group, j.Heartbeat.Topics); err != nil {
		return refusal, err
	}
	j.Heartbeat.TopicsVersion = c.node.Catalog().TopicsVersion()
	// As for a KIP-848 heartbeat: add the member, compute the target assignment, and move the member towards it.
	err = c.write(caller, api.PermissionRead, group, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		if caller.Meter.Gone() {
			return statelog.Change{}, errClientGone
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
	reconcile := func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
		change, a, err = m.ReconcileClassic(now, group, j)
		return change, err
	}
	if err := c.write(caller, api.PermissionRead, group, reconcile); err != nil {
		return refusal, err
	}
	return a, nil
}

// Sync serves SyncGroup, with which a classic member gets its assignment. It requires read permission on the group.
func (c *Coordinator) Sync(caller *broker.Caller, group string, r groups.SyncRequest) *Pending[groups.SyncResponse] {
	syncGroup := func(m *txn.Machine, now time.Time, respond func(groups.SyncResponse, error)) statelog.Change {
		return m.Sync(now, group, r, respond)
	}
	return begin(c, caller, group, syncGroup)
}

// Heartbeat serves the Heartbeat request of the classic protocol. It requires read permission on the group. Success is
// reported at once, but an error such as Rebalancing is reported only when the state that causes it is committed.
func (c *Coordinator) Heartbeat(caller *broker.Caller, group string, s groups.Sender) error {
	if err := caller.CheckGroup(api.PermissionRead, group); err != nil {
		return err
	}
	// In a KIP-848 group, the classic members may be the only ones that are running, so their heartbeats too must
	// trigger a new assignment when partitions are added.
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
	// Repeat the heartbeat, and this time wait until the state that it has seen is committed.
	return c.read(caller, api.PermissionRead, group, heartbeat)
}

// Leave serves LeaveGroup. It requires read permission on the group. If err is nil, refused holds an error or nil for
// each member.
func (c *Coordinator) Leave(caller *broker.Caller, group string, members []groups.Sender) (refused []error, err error) {
	leave := func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
		change, refused, err = m.Leave(now, group, members)
		return change, err
	}
	// A consumer that leaves sends its own member id. Tools name several members, or only an instance id.
	byTool := len(members) > 1 || len(members) == 1 && members[0].ID == ""
	var events []audit.Event
	if byTool && caller.Auditing() && caller.MayUseGroup(api.PermissionRead, group) {
		events = c.membersRemoved(group, members)
	}
	err = c.audited(caller, audit.Routine, events, func() error {
		err := c.write(caller, api.PermissionRead, group, leave)
		if len(events) > 0 && !slices.Contains(refused, nil) {
			events[0].Err = cmp.Or(refused...)
		}
		if byTool && len(events) == 0 && slices.Contains(refused, nil) { // the member has only just joined
			caller.CountChange("members removed", "group="+group)
		}
		return err
	})
	return refused, err
}

// Description describes a group, unless Err is set.
type Description struct {
	groups.Description
	Err error
}

// Describe describes groups and their members. It requires describe permission on each group, and reports failures per
// group. It returns an error only if it cannot reserve the memory for the response.
func (c *Coordinator) Describe(caller *broker.Caller, names ...string) ([]Description, error) {
	all := make([]Description, len(names))
	var allowed []*Description
	for i, name := range names {
		all[i].Name = name
		all[i].Err = caller.CheckGroup(api.PermissionDescribe, name)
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
			*d = Description{groups.Description{Name: d.Name}, c.groupError(err)}
		}
	}
	return all, nil
}

// List returns the groups that the caller may describe, or all groups if the caller may describe the cluster. They are
// sorted by name, and their members are omitted. It fails with a resource-limit error or with NotCoordinator.
func (c *Coordinator) List(caller *broker.Caller) ([]groups.Description, error) {
	all, err := listVisible(c, caller, listAll, func(d groups.Description) string { return d.Name })
	slices.SortFunc(all, func(a, b groups.Description) int { return cmp.Compare(a.Name, b.Name) })
	return all, err
}

// listAll describes all groups without their members, in no order.
func listAll(m *txn.Machine, _ time.Time) []groups.Description {
	names := m.Names()
	all := make([]groups.Description, len(names))
	for i, name := range names {
		all[i] = m.Overview(name)
	}
	return all
}

func listNames(m *txn.Machine, _ time.Time) []string { return m.Names() }

// listVisible calls list, which returns an element for each group, and keeps the groups of [Coordinator.List].
func listVisible[T any](
	c *Coordinator, caller *broker.Caller, list func(*txn.Machine, time.Time) []T, nameOf func(T) string,
) (all []T, err error) {
	if err := caller.Meter.Take(c.measure((*txn.Machine).Count) * responseItemMemory); err != nil {
		return nil, err
	}
	err = c.runner.Read(c.limits.Stopping, func(m *txn.Machine, now time.Time) error {
		all = list(m, now)
		return nil
	})
	if err != nil {
		return nil, errcode.New(errcode.NotCoordinator, "%v", err)
	}
	if !caller.MayUseCluster(api.PermissionDescribe) {
		all = slices.DeleteFunc(all, func(g T) bool { return !caller.MayUseGroup(api.PermissionDescribe, nameOf(g)) })
	}
	return all, nil
}
