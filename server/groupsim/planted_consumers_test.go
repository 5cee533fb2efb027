//go:build planted

package groupsim

import (
	"bytes"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/zue-log/zue/replication/sim"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/storage/batch"
)

// requireFound requires a violation in one of the runs from a seed on. forRun returns [sim.Options.NewGroups] for each run.
func requireFound(t *testing.T, first uint64, violation string, forRun func() func(sim.MachineConfig) sim.Groups) {
	const within = 400 // in case a change of the core makes the seed useless
	for n := range uint64(within) {
		_, err := sim.Run(sim.Options{Seed: first + n*sim.GroupSeeds, Duration: 30 * time.Second, NewGroups: forRun()})
		if err != nil && regexp.MustCompile(violation).MatchString(err.Error()) {
			t.Logf("%.250v", err)
			return
		}
	}
	t.Errorf("not found by %d runs from seed %d", within, first)
}

// TestPlantedBugsOfConsumers requires that each bug of the consumer protocol is found by a check of the promise that it breaks.
func TestPlantedBugsOfConsumers(t *testing.T) {
	for _, b := range []struct {
		bug       string
		first     uint64 // this seed finds the bug
		violation string
	}{
		{"target given at once", 1, "two owners"},
		{"revocation not awaited", 1, "two owners"},
		{"offered partition released", 109, "two owners"},
		{"partitions not loaded", 5, "two owners"},
		{"members not loaded", 9, "live member .* is fenced"},
		{"session too short", 197, "live member .* is fenced"},
		{"fenced member commits", 113, "another one has taken"},
		{"new leader rebalances", 53, "of the stable group change"},
		{"new topics ignored", 1, "clients idle: false"},
	} {
		t.Run(b.bug, func(t *testing.T) {
			requireFound(t, b.first, b.violation, func() func(sim.MachineConfig) sim.Groups {
				machines := 0
				return func(c sim.MachineConfig) sim.Groups {
					machines++
					return newFaultyConsumers(c, b.bug, machines)
				}
			})
		})
	}
}

// faultyConsumers plants the bugs of package groups, which cannot import package planted.
type faultyConsumers struct {
	machine
	bug    string
	number int // of the machine in its run
}

func newFaultyConsumers(c sim.MachineConfig, bug string, number int) sim.Groups {
	g := faultyConsumers{New(c).(machine), bug, number}
	if bug == "session too short" {
		g.setSession(1, sim.Timeouts[1]*2/3)
	}
	return g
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
