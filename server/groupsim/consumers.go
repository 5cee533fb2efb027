package groupsim

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/sim"
)

// consumerGroup returns the name of a group with the consumer protocol.
func consumerGroup(number int) string { return "c" + strconv.Itoa(number) }

// setSession sets the session timeout of a group, in this machine only.
func (g machine) setSession(number int, timeout time.Duration) {
	session := groups.SettingChange{Name: "consumer.session.timeout.ms", Value: new(fmt.Sprint(timeout.Milliseconds()))}
	g.configure(consumerGroup(number), session)
}

func (g machine) heartbeat(h sim.Heartbeat) (group string, r *groups.ConsumerRequest) {
	r = &groups.ConsumerRequest{Member: h.Member, Epoch: h.Epoch, TopicsVersion: g.topics.TopicsVersion()}
	if h.Instance != "" {
		r.Instance = &h.Instance
	}
	if h.Full {
		r.Assignor, r.Rebalance, r.Topics, r.Pattern = &h.Assignor, &sim.Timeouts[h.Group], []string{sim.FixedTopic}, new("")
	}
	if h.Full && h.Pattern {
		r.Topics, r.Pattern = []string{}, new("topic-")
	}
	if h.Owned != nil {
		r.Owned = []assignor.Partition{}
	}
	for _, p := range h.Owned {
		r.Owned = append(r.Owned, assignor.Partition(p))
	}
	return consumerGroup(h.Group), r
}

func assignment(epoch int32, partitions []assignor.Partition) sim.Assignment {
	a := sim.Assignment{Epoch: epoch}
	if partitions != nil {
		a.Partitions = []sim.TopicPartition{}
	}
	for _, p := range partitions {
		a.Partitions = append(a.Partitions, sim.TopicPartition(p))
	}
	return a
}

// fenced wraps [sim.ErrFenced] around all errors, except for the one with which a static member waits for its predecessor.
func fenced(err error) error {
	if err == nil || errors.Is(err, fault.InstanceInUse) {
		return err
	}
	return fmt.Errorf("%w: %w", sim.ErrFenced, err)
}

func (g machine) Listen(now time.Time, h sim.Heartbeat) (sim.Assignment, sim.Step) {
	group, r := g.heartbeat(h)
	a, step := g.Machine.Listen(now, group, r)
	return assignment(a.Epoch, a.Assignment), sim.Step(step)
}

func (g machine) Register(now time.Time, h sim.Heartbeat) (statelog.Change, error) {
	group, r := g.heartbeat(h)
	change, err := g.Machine.Register(now, group, r)
	return change, fenced(err)
}

func (g machine) Plan(now time.Time, h sim.Heartbeat) (install func(sim.Groups)) {
	group, r := g.heartbeat(h)
	plan := g.Machine.Plan(now, group, r)
	if plan == nil {
		return func(sim.Groups) {}
	}
	_ = plan.Run(g.topics, func(int) error { return nil }) // nothing here fails
	return func(g sim.Groups) { g.(interface{ Install(*groups.Plan) }).Install(plan) }
}

func (g machine) Reconcile(now time.Time, h sim.Heartbeat) (statelog.Change, sim.Assignment, error) {
	group, r := g.heartbeat(h)
	change, a, err := g.Machine.Reconcile(now, group, r)
	return change, assignment(a.Epoch, a.Assignment), fenced(err)
}

func (g machine) CommitAs(now time.Time, h sim.Heartbeat, p sim.TopicPartition) (statelog.Change, error) {
	change, err := g.Machine.Commit(now, consumerGroup(h.Group), &groups.CommitRequest{
		Sender:  groups.Sender{ID: h.Member, Generation: h.Epoch},
		Offsets: map[groups.Partition]groups.Offset{{Index: p.Index}: {}}, TopicIDs: map[string][16]byte{"": p.Topic},
	})
	return change, fenced(err)
}

// topics implements [groups.Topics] for a catalog and [sim.FixedTopic]. A pattern is a prefix.
type topics struct{ *catalog.Reader }

func (c topics) Lookup(name string) (assignor.Topic, bool) {
	if t, exists := c.Reader.Lookup(name); exists {
		return assignor.Topic{ID: c.TopicID(t), Partitions: int32(len(t.Partitions))}, true
	}
	if name == sim.FixedTopic {
		return assignor.Topic{Partitions: sim.FixedPartitions}, true
	}
	return assignor.Topic{}, false
}

func (c topics) Name(id [16]byte) (string, bool) {
	if id == [16]byte{} {
		return sim.FixedTopic, true
	}
	t, exists := c.LookupID(id)
	return t.Name, exists
}

func (c topics) Match(prefix string) ([]string, error) {
	names := []string{sim.FixedTopic}
	for _, t := range c.List("", 1_000_000) {
		if strings.HasPrefix(t.Name, prefix) {
			names = append(names, t.Name)
		}
	}
	return names, nil
}
