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

// patternSteps limits the work of matching a member's regex subscription against all topic names, to about 2 s.
const patternSteps = 500_000_000

// errClientGone rejects a heartbeat or a join whose client has closed the connection. The client may have sent a newer
// request on another connection, so the old one must not be applied.
var errClientGone = errcode.New(errcode.NotCoordinator, "the client has closed the connection")

// ConsumerHeartbeat serves ConsumerGroupHeartbeat (KIP-848) in up to three steps: it updates the member, computes the
// group's target assignment, and moves the member towards it. If nothing has changed, it responds without a commit.
//
// It requires read permission on the group and describe permission on the subscribed topics. A join that upgrades a
// classic group requires describe permission on the topics of all members.
func (c *Coordinator) ConsumerHeartbeat(
	caller *broker.Caller, group string, r *groups.ConsumerRequest,
) (response groups.ConsumerResponse, err error) {
	if err := checkHeartbeat(caller, group, r); err != nil {
		return response, err
	}
	r.Owner = caller.Meter.Owner()
	r.User = caller.UserName()
	r.TopicsVersion = c.node.Catalog().TopicsVersion()
	r.CheckTopic = func(name string) error { return caller.CheckTopic(api.PermissionDescribe, name) }

	// nextStep also sets the response if no step is needed.
	nextStep := func(m *txn.Machine, now time.Time) (step groups.Step) {
		if !isStaleHeartbeat(caller, r) {
			response, step = m.BeginHeartbeat(now, group, r)
		}
		return step
	}
	step := peek(c, nextStep)
	if step == groups.StepRegister {
		if err := c.register(caller, group, r); err != nil || leavesGroup(r) {
			return groups.ConsumerResponse{Epoch: r.Epoch}, err
		}
	}
	if step <= groups.StepAssign {
		if err := c.assign(caller, group, r); err != nil {
			return response, err
		}
		step = peek(c, nextStep)
	}
	if step == groups.StepNone {
		return response, nil
	}
	reconcile := func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
		if isStaleHeartbeat(caller, r) {
			return change, errClientGone
		}
		change, response, err = m.Reconcile(now, group, r)
		return change, err
	}
	err = c.write(caller, api.PermissionRead, group, reconcile)
	return response, err
}

// leavesGroup reports whether a KIP-848 heartbeat asks to leave the group, which it does with a negative member epoch.
func leavesGroup(r *groups.ConsumerRequest) bool { return r.Epoch < groups.JoinEpoch }

// isStaleHeartbeat reports whether a heartbeat must be dropped because its client has disconnected. The client may have
// sent a newer one on another connection, which this one must not undo. A request to leave is never dropped.
//
// Call it under the state machine's lock, so that no newer heartbeat can come between the check and the change.
func isStaleHeartbeat(caller *broker.Caller, r *groups.ConsumerRequest) bool {
	return !leavesGroup(r) && caller.Meter.Gone()
}

// register adds, updates or removes the member that sent a KIP-848 heartbeat, and waits for the commit.
func (c *Coordinator) register(caller *broker.Caller, group string, r *groups.ConsumerRequest) error {
	memory := c.measure(func(m *txn.Machine) int { return m.UpgradeMemory(group) })
	upgradesClassicGroup := memory > 0 && r.Epoch == groups.JoinEpoch
	if upgradesClassicGroup {
		// The upgrade parses all members while other groups wait. So it needs memory, and one of the user's slots for
		// slow requests.
		leave, err := caller.Meter.EnterScan()
		if err != nil {
			return c.groupError(err)
		}
		defer leave()
		// On return, release the memory that is taken below.
		defer caller.Meter.Keep(caller.Meter.Taken())
		if err := caller.Meter.Take(memory); err != nil {
			return c.joinError(err)
		}
	}
	return c.write(caller, api.PermissionRead, group, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		if isStaleHeartbeat(caller, r) {
			return statelog.Change{}, errClientGone
		}
		return m.Register(now, group, r)
	})
}

// joinError converts an internal error to the error code for a request that joins a group. It differs from groupError
// in that a request that needs too much memory gets GroupFull instead of CommitTooLarge.
func (c *Coordinator) joinError(err error) error {
	if errors.Is(err, errcode.TooLarge) {
		return errcode.New(errcode.GroupFull, "parse the subscriptions of the group: %v", err)
	}
	return c.groupError(err)
}

// checkSubscriber returns an error unless the caller may read the group and describe each of the topics.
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

// checkHeartbeat checks the permissions, the fields and the regex syntax of a ConsumerGroupHeartbeat request.
func checkHeartbeat(caller *broker.Caller, group string, r *groups.ConsumerRequest) error {
	if err := checkSubscriber(caller, group, r.Topics); err != nil {
		return err
	}
	if err := r.Check(group); err != nil || r.Pattern == nil || *r.Pattern == "" {
		return err
	}
	// The regex is only compiled, so it needs a budget of 0 steps for matching.
	_, err := limit.NewPattern(*r.Pattern, 0)
	return err
}

// assign computes a new target assignment for a group, if the current one is out of date. The assignor runs without
// the state machine's lock, so other groups are not blocked. A caller that is at its resource limits gets no error:
// the group keeps its old target assignment, and a later heartbeat tries again.
func (c *Coordinator) assign(caller *broker.Caller, group string, r *groups.ConsumerRequest) error {
	leave, entered := caller.Meter.TryEnterScan() // a wait could outlast the member's session
	if !entered {
		return nil
	}
	defer leave()
	// A deliberate bug, which only test builds can enable.
	if planted.Bug("new topics ignored") {
		if peek(c, func(m *txn.Machine, _ time.Time) bool { return m.Overview(group).State != groups.Assigning }) {
			return nil
		}
	}
	plan := peek(c, func(m *txn.Machine, now time.Time) *groups.Plan { return m.Plan(now, group, r) })
	if plan == nil {
		return nil
	}
	// On return, release the memory that plan.Run takes.
	defer caller.Meter.Keep(caller.Meter.Taken())
	switch err := plan.Run(&plannedTopics{c.catalog(), caller}, caller.Meter.Take); {
	case errors.Is(err, errcode.InvalidPattern):
		return err
	case errors.Is(err, errcode.TooLarge):
		return errcode.New(errcode.GroupFull, "assign the partitions of the group: %v", err)
	case err != nil:
		return nil
	}
	_ = c.runner.Peek(func(m *txn.Machine, _ time.Time) error { // if this fails, so does the request's next step
		m.Install(plan)
		return nil
	})
	return nil
}

// plannedTopics implements [groups.Topics], the view of the topics from which an assignment is computed. A regex
// matches only topics that the requesting client may describe. Lookups by name or id ignore its permissions, because
// they also serve the subscriptions of other members.
type plannedTopics struct {
	*topicCatalog
	client *broker.Caller
}

// topicCatalog implements [groups.Catalog]: it translates between topic names and ids without checking permissions.
type topicCatalog struct{ system broker.Caller }

// catalog returns a translator between topic names and ids that checks no permissions.
func (c *Coordinator) catalog() *topicCatalog { return &topicCatalog{c.broker.System()} }

func (c *topicCatalog) Lookup(name string) (assignor.Topic, bool) {
	t, err := c.system.Topic(name)
	return assignor.Topic{ID: c.system.TopicID(t), Partitions: int32(len(t.Partitions))}, err == nil
}

func (c *topicCatalog) Name(id [16]byte) (string, bool) {
	t, err := c.system.TopicByID(id)
	return t.Name, err == nil
}

// Match returns the names of the topics that match a regular expression and that the client may describe.
func (p *plannedTopics) Match(expression string) (names []string, err error) {
	pattern, err := limit.NewPattern(expression, patternSteps)
	if err != nil {
		return nil, err
	}
	for t := range p.client.Topics("") {
		// There may be many topics, so let other connections run in between.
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

// NamedPartitions lists partitions of one topic, with both the id and the name of the topic.
type NamedPartitions struct {
	ID         broker.TopicID
	Topic      string
	Partitions []int32
}

// NamePartitions groups sorted partitions by topic and looks up the topic names. It omits deleted topics. It also omits
// topics that the caller may not describe, and then returns a TopicForbidden error along with the remaining topics.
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
