package coordinator

import (
	"cmp"
	"errors"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/txn"
)

// patternSteps bounds the work of matching a member's pattern with all topics. It is at most about 2 s.
const patternSteps = 500_000_000

// errGone refuses a heartbeat whose client has closed the connection. The client may have sent a newer one.
var errGone = errcode.New(errcode.NotCoordinator, "the client has closed the connection")

// ConsumerHeartbeat serves a heartbeat of the consumer protocol. It needs the right read on the group, and describe on the topics that
// it names. To upgrade a classic group, it needs describe on the topics of all members. It sets Owner, User, TopicsVersion and
// CheckTopic in r. It waits for the log only if the heartbeat or its answer has news.
func (c *Coordinator) ConsumerHeartbeat(caller *broker.Caller, group string, r *groups.ConsumerRequest) (a groups.ConsumerResponse, err error) {
	if err := checkHeartbeat(caller, group, r); err != nil {
		return a, err
	}
	r.Owner, r.User, r.TopicsVersion = caller.Meter.Owner(), caller.User().Name, c.node.Catalog().TopicsVersion()
	r.CheckTopic = func(name string) error { return caller.CheckTopic(api.PermissionDescribe, name) }
	leaves := r.Epoch < groups.JoinEpoch
	// Each step asks this under the machine's lock, so no newer heartbeat can come between the check and the step.
	outdated := func() bool { return !leaves && caller.Meter.Gone() }
	listen := func(m *txn.Machine, now time.Time) (step groups.Step) {
		if !outdated() {
			a, step = m.Listen(now, group, r)
		}
		return step
	}
	step := peek(c, listen)
	if step == groups.StepRegister {
		err := c.register(caller, group, r, outdated)
		if err != nil || leaves {
			return groups.ConsumerResponse{Epoch: r.Epoch}, err
		}
	}
	if step <= groups.StepAssign {
		if err := c.assign(caller, group, r); err != nil {
			return a, err
		}
		step = peek(c, listen)
	}
	if step == groups.StepNone {
		return a, nil
	}
	err = c.write(caller, api.PermissionRead, group, func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
		if outdated() {
			return change, errGone
		}
		change, a, err = m.Reconcile(now, group, r)
		return change, err
	})
	return a, err
}

// register is [groups.Machine.Register]. An upgrade parses all members while other groups wait, so it counts as a scan.
func (c *Coordinator) register(caller *broker.Caller, group string, r *groups.ConsumerRequest, outdated func() bool) error {
	memory := c.measure(func(m *txn.Machine) int { return m.UpgradeMemory(group) })
	if memory > 0 && r.Epoch == groups.JoinEpoch {
		leave, err := caller.Meter.EnterScan()
		if err != nil {
			return c.fault(err)
		}
		defer leave()
		defer caller.Meter.Keep(caller.Meter.Taken())
		if err := caller.Meter.Take(memory); err != nil {
			return c.joinFault(err)
		}
	}
	return c.write(caller, api.PermissionRead, group, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		if outdated() {
			return statelog.Change{}, errGone
		}
		return m.Register(now, group, r)
	})
}

// joinFault is like [Coordinator.fault] for a request that joins a group, and commits no offsets.
func (c *Coordinator) joinFault(err error) error {
	if errors.Is(err, errcode.TooLarge) {
		return errcode.New(errcode.GroupFull, "parse the subscriptions of the group: %v", err)
	}
	return c.fault(err)
}

// checkSubscriber checks the rights that a member needs to subscribe to topics.
func checkSubscriber(caller *broker.Caller, group string, topics []string) error {
	if err := caller.CheckGroup(api.PermissionRead, group); err != nil {
		return err
	}
	for _, topic := range topics {
		if err := caller.CheckTopic(api.PermissionDescribe, topic); err != nil {
			return err
		}
	}
	return nil
}

func checkHeartbeat(caller *broker.Caller, group string, r *groups.ConsumerRequest) error {
	if err := checkSubscriber(caller, group, r.Topics); err != nil {
		return err
	}
	if err := r.Check(group); err != nil || r.Pattern == nil || *r.Pattern == "" {
		return err
	}
	_, err := limit.NewPattern(*r.Pattern, 0)
	return err
}

// assign computes new targets for a group, if it needs them. The machine is not locked in the meantime, so other groups go on.
// A client that is too busy for that gets no error: its group keeps the old targets, and a later heartbeat tries again.
func (c *Coordinator) assign(caller *broker.Caller, group string, r *groups.ConsumerRequest) error {
	leave, entered := caller.Meter.TryEnterScan() // a wait could outlast the member's session
	if !entered {
		return nil
	}
	defer leave()
	if planted.Bug("new topics ignored") {
		if peek(c, func(m *txn.Machine, _ time.Time) bool { return m.Summary(group).State != groups.Assigning }) {
			return nil
		}
	}
	plan := peek(c, func(m *txn.Machine, now time.Time) *groups.Plan { return m.Plan(now, group, r) })
	if plan == nil {
		return nil
	}
	defer caller.Meter.Keep(caller.Meter.Taken())
	switch err := plan.Run(&plannedTopics{c.catalog(), caller}, caller.Meter.Take); {
	case errors.Is(err, errcode.InvalidPattern):
		return err
	case errors.Is(err, errcode.TooLarge):
		return errcode.New(errcode.GroupFull, "assign the partitions of the group: %v", err)
	case err != nil:
		return nil
	}
	_ = c.runner.Peek(func(m *txn.Machine, _ time.Time) error { // without a machine, the next step fails
		m.Install(plan)
		return nil
	})
	return nil
}

// plannedTopics implements [groups.Topics]. Only a pattern depends on the client's rights: other members may name any topic.
type plannedTopics struct {
	*topicCatalog
	client *broker.Caller
}

// topicCatalog implements [groups.Catalog].
type topicCatalog struct{ system broker.Caller }

func (c *Coordinator) catalog() *topicCatalog { return &topicCatalog{c.broker.System()} }

func (c *topicCatalog) Lookup(name string) (assignor.Topic, bool) {
	t, err := c.system.Topic(name)
	return assignor.Topic{ID: c.system.TopicID(t), Partitions: int32(len(t.Partitions))}, err == nil
}

func (c *topicCatalog) Name(id [16]byte) (string, bool) {
	t, err := c.system.TopicByID(id)
	return t.Name, err == nil
}

func (p *plannedTopics) Match(expression string) (names []string, err error) {
	pattern, err := limit.NewPattern(expression, patternSteps)
	if err != nil {
		return nil, err
	}
	for t := range p.client.Topics("") {
		p.client.Meter.Yield()
		if !pattern.Matches(t.Name) {
			continue
		}
		if err := p.client.Meter.Take(len(t.Name)); err != nil {
			return nil, err
		}
		names = append(names, t.Name)
	}
	return names, cmp.Or(p.client.Err, pattern.Err())
}

// NamedPartitions are partitions of a topic.
type NamedPartitions struct {
	ID         broker.TopicID
	Topic      string
	Partitions []int32
}

// NamePartitions groups sorted partitions by their topics. It leaves out the topics that are deleted. If the caller may not describe
// a topic, it leaves that out too, and returns a fault of kind TopicForbidden with the others.
func NamePartitions(caller *broker.Caller, partitions []assignor.Partition) (named []NamedPartitions, hidden error) {
	for id, indexes := range assignor.ByTopic(partitions) {
		t, err := caller.TopicByID(id)
		if errors.Is(err, errcode.TopicForbidden) {
			hidden = err
		}
		if err == nil {
			named = append(named, NamedPartitions{id, t.Name, indexes})
		}
	}
	return named, hidden
}
