//go:build planted

package groupsim

import (
	"bytes"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/sim"
	"github.com/zue-log/zue/storage/batch"
)

// faultyConsumers plants the bugs of package groups, which cannot import package planted.
type faultyConsumers struct {
	machine
	bug    string
	number int // of the machine in its run
}

func withConsumerBug(bug string) func(sim.MachineConfig) sim.Groups {
	number := 0
	return func(c sim.MachineConfig) sim.Groups {
		number++
		g := faultyConsumers{New(c).(machine), bug, number}
		if bug == "session too short" {
			g.setSession(1, sim.Timeouts[1]*2/3)
		}
		return g
	}
}

func (g faultyConsumers) Apply(r *batch.Record) error {
	if g.bug == "members not loaded" && bytes.HasPrefix(r.Key, []byte("g")) {
		return nil
	}
	if epochs := 9; g.bug == "partitions not loaded" && bytes.HasPrefix(r.Key, []byte("gp")) && r.Value != nil {
		r = &batch.Record{Key: r.Key, Value: append(r.Value[:epochs:epochs], 0, 0)}
	}
	return g.machine.Apply(r)
}

// member returns the sender of a heartbeat.
func (g faultyConsumers) member(h sim.Heartbeat) groups.ConsumerMember {
	members := g.Describe(consumerGroup(h.Group)).Members
	if i := slices.IndexFunc(members, func(m groups.Member) bool { return m.ID == h.Member }); i >= 0 {
		return *members[i].Consumer
	}
	return groups.ConsumerMember{}
}

func (g faultyConsumers) Register(now time.Time, h sim.Heartbeat) (statelog.Change, error) {
	if g.bug == "new leader rebalances" && g.number > 1 {
		h.Assignor = "range"
	}
	return g.machine.Register(now, h)
}

func (g faultyConsumers) Plan(now time.Time, h sim.Heartbeat) func(sim.Groups) {
	if g.bug == "new topics ignored" && g.Summary(consumerGroup(h.Group)).State != groups.Assigning {
		return func(sim.Groups) {}
	}
	return g.machine.Plan(now, h)
}

func (g faultyConsumers) Reconcile(now time.Time, h sim.Heartbeat) (statelog.Change, sim.Assignment, error) {
	if g.bug == "revocation not awaited" {
		h.Owned = []sim.TopicPartition{}
	}
	change, a, err := g.machine.Reconcile(now, h)
	if g.bug == "offered partition released" && err == nil { // it pretends that the member has reported all partitions
		h.Epoch, h.Owned = a.Epoch, assignment(0, g.member(h).Assigned).Partitions
		reported, _, _ := g.machine.Reconcile(now, h)
		change.Control = append(change.Control, reported.Control...)
	}
	if g.bug == "target given at once" {
		a = assignment(a.Epoch, g.member(h).Target)
	}
	return change, a, err
}

func (g faultyConsumers) CommitAs(now time.Time, h sim.Heartbeat, p sim.TopicPartition) (statelog.Change, error) {
	change, err := g.machine.CommitAs(now, h, p)
	if g.bug == "fenced member commits" {
		err = nil
	}
	return change, err
}
