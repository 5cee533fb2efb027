package sim

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// These tests let two requests race on a single server whose tasks may stall, in many orders of their steps.

// race has a server with the topic "jobs".
type race struct {
	*node
	t *testing.T
}

func forEachOrder(t *testing.T, test func(r race)) {
	for seed := range uint64(200) {
		w := newWorld(Options{Seed: seed})
		w.plan = plan{
			nodes: 1, initialVoters: 1, faults: faults{stall: 20}, workloads: workloads{groups: classicGroups},
		}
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
	pending := len(requests)
	for _, request := range requests {
		r.serveAfter(r.random("requests").between(0, 20*time.Millisecond), nil, func(caller *broker.Caller) {
			r.tasks.running.purpose = &shareRequest{viaHTTP: true}
			request(caller)
			pending--
		})
	}
	for pending > 0 {
		r.runUntil(r.now + time.Millisecond)
	}
}

// settle waits until the background work has begun the queues of added partitions.
func (r race) settle() {
	r.faultsOver = true
	r.runUntil(r.now + 6*time.Second)
}

func (r race) changeTopic(op catalog.Op, partitions uint32) func(*broker.Caller) {
	return func(*broker.Caller) {
		require.NoError(r.t, r.broker.Node.Append(r.t.Context(), core.NewChanges(catalog.Change{Op: op, Name: "jobs", Partitions: partitions})))
	}
}

func (r race) poll(existing bool) func(*broker.Caller) {
	return func(caller *broker.Caller) {
		_, err := r.coordinator.Receive(caller, coordinator.Receive{
			Group: "g", Topic: "jobs", MaxRecords: 1, Existing: existing,
		})
		require.True(r.t, err == nil || existing && errors.Is(err, errcode.UnknownGroup), err)
	}
}

// pollOtherTopic gives the group a queue that keeps it alive.
func (r race) pollOtherTopic(caller *broker.Caller) {
	_, err := r.coordinator.Receive(caller, coordinator.Receive{Group: "g", Topic: catalog.Default, MaxRecords: 1})
	require.NoError(r.t, err)
}

func (r race) removePosition(caller *broker.Caller) {
	require.NoError(r.t, r.coordinator.RemoveQueues(caller, "g", []coordinator.RemovedTopic{{Name: "jobs"}}))
}

// A worker that has found a new partition must not bring back a group, or a position, that an operator has just
// deleted.
func TestDeletionRacesWithNewQueue(t *testing.T) {
	forEachOrder(t, func(r race) {
		r.run(r.poll(false))
		r.run(r.changeTopic(catalog.Grow, 2))
		r.run(r.poll(true), func(caller *broker.Caller) { require.NoError(t, r.coordinator.Delete(caller, "g")) })
		require.False(t, r.machine.Shares.Has("g"), "the deleted group is back")
	})
	forEachOrder(t, func(r race) {
		r.run(r.poll(false), r.pollOtherTopic)
		r.run(func(caller *broker.Caller) {
			r.changeTopic(catalog.Grow, 2)(caller)
			r.poll(true)(caller)
		}, r.removePosition)
		require.Equal(t, []uint32{0}, r.machine.Shares.Partitions("g"), "the deleted position is back")
	})
}

// A partition that is added during a group's first request for receipts must get a queue. Otherwise the group would
// later skip its jobs.
func TestNewPartitionRacesWithFirstRequest(t *testing.T) {
	forEachOrder(t, func(r race) {
		r.run(r.poll(false), r.changeTopic(catalog.Grow, 2))
		r.settle()
		require.Len(t, r.machine.Shares.Partitions("g"), 2)
	})
}

// The same holds for a partition that is added just before an operator moves the other queues.
func TestNewPartitionRacesWithReset(t *testing.T) {
	forEachOrder(t, func(r race) {
		r.run(r.poll(false))
		r.run(r.changeTopic(catalog.Grow, 2), func(caller *broker.Caller) {
			require.NoError(t, r.coordinator.MoveQueues(caller, "g", []coordinator.Offset{{Partition: broker.Named("jobs", 0)}}))
		})
		r.settle()
		require.Len(t, r.machine.Shares.Partitions("g"), 2)
	})
}

// A worker's first request may wait for long. If the position is deleted meanwhile, the request must not begin again.
func TestDeletionRacesWithLongPoll(t *testing.T) {
	forEachOrder(t, func(r race) {
		r.run(r.pollOtherTopic)
		r.run(func(caller *broker.Caller) {
			caller.Meter.BeforeWait = func() error { // the job ends the wait at once, which would otherwise block the simulation
				caller.Meter.BeforeWait = func() error { return errNoResponse }
				r.removePosition(new(r.broker.System()))
				body := batch.Append(nil, make([]batch.Record, 1), 1)
				return r.broker.Node.Append(t.Context(),
					new(core.NewAppend([]core.Batch{{Partition: 1, Checksum: batch.Checksum(body)}}, body)))
			}
			_, err := r.coordinator.Receive(caller, coordinator.Receive{
				Group: "g", Topic: "jobs", MaxRecords: 1, Wait: time.Minute,
			})
			require.ErrorIs(t, err, errcode.UnknownGroup)
		})
	})
}
