package sim

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
)

// These tests let two requests race on a single server without faults, in many orders of their steps.

// race has a server with the topic "jobs".
type race struct {
	*node
	t *testing.T
}

func forEachOrder(t *testing.T, test func(r race)) {
	for seed := range uint64(200) {
		w := newWorld(Options{Seed: seed})
		w.plan = plan{nodes: 1, founders: 1, workloads: workloads{groups: classicGroups}}
		r := race{w.newNode(1), t}
		w.nodes = append(w.nodes, r.node)
		r.boot()
		r.run(r.changeTopic(catalog.Create, 1))
		test(r)
		w.endTasks()
	}
}

// run serves requests concurrently.
func (r race) run(requests ...func(*broker.Caller)) {
	unanswered := len(requests)
	for _, request := range requests {
		r.serveAfter(r.stream("requests").between(0, 20*time.Millisecond), nil, func(caller *broker.Caller) {
			r.tasks.running.purpose = &shareRequest{receipts: true}
			request(caller)
			unanswered--
		})
	}
	for unanswered > 0 {
		r.runUntil(r.now + time.Millisecond)
	}
}

func (r race) changeTopic(op catalog.Op, partitions uint32) func(*broker.Caller) {
	return func(*broker.Caller) {
		require.NoError(r.t, r.broker.Node.Append(r.t.Context(), core.NewChanges(catalog.Change{Op: op, Name: "jobs", Partitions: partitions})))
	}
}

func (r race) poll(existing bool) func(*broker.Caller) {
	return func(caller *broker.Caller) {
		_, err := r.coordinator.Receive(caller, coordinator.Receive{Group: "g", Topic: "jobs", MaxRecords: 1, Existing: existing})
		require.True(r.t, err == nil || existing, err)
	}
}

// A worker that has found a new partition must not bring back a group, or a position, that an operator has just deleted.
func TestDeletionRacesWithNewQueue(t *testing.T) {
	forEachOrder(t, func(r race) {
		r.run(r.poll(false))
		r.run(r.changeTopic(catalog.Grow, 2))
		r.run(r.poll(true), func(caller *broker.Caller) { require.NoError(t, r.coordinator.Delete(caller, "g")) })
		require.False(t, r.machine.Shares.Has("g"), "the deleted group is back")
	})
	forEachOrder(t, func(r race) {
		r.run(r.poll(false), func(caller *broker.Caller) { // a second topic keeps the group alive
			_, err := r.coordinator.Receive(caller, coordinator.Receive{Group: "g", Topic: catalog.Default, MaxRecords: 1})
			require.NoError(t, err)
		})
		r.run(r.changeTopic(catalog.Grow, 2))
		r.run(r.poll(true), func(caller *broker.Caller) {
			require.NoError(t, r.coordinator.RemoveQueues(caller, "g", []coordinator.RemovedTopic{{Name: "jobs"}}))
		})
		require.Equal(t, []uint32{0}, r.machine.Shares.Partitions("g"), "the deleted position is back")
	})
}

// A partition that is added during a group's first request must get a queue. Otherwise the group would later skip its jobs.
func TestNewPartitionRacesWithFirstRequest(t *testing.T) {
	forEachOrder(t, func(r race) {
		r.run(r.poll(false), r.changeTopic(catalog.Grow, 2))
		r.runUntil(r.now + 2*time.Second)
		require.Len(t, r.machine.Shares.Partitions("g"), 2)
	})
}
