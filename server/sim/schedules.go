package sim

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage/batch"
)

// This file has the clients that schedule records. firings.go has the checks.

const (
	// targetPrefix begins the names of the targets and of their schedule topics, which the other workloads leave alone.
	targetPrefix = "timed-"
	// scheduleTick is how often a leader looks for records that are due.
	scheduleTick = 100 * time.Millisecond
	// maxDelay is how far ahead records are scheduled, except for those whose time never comes in a run.
	maxDelay = 4 * time.Second
	// scheduledFormat is the name of a scheduled record: its time in Unix milliseconds, and a unique text.
	scheduledFormat = "at %d %s"
)

var targets = []string{targetPrefix + "a", targetPrefix + "b"}

// isTimed reports whether a topic is a schedule topic or the target of one.
func isTimed(topic string) bool { return strings.HasPrefix(topic, targetPrefix) }

// isSchedule reports whether the partition belongs to a schedule topic.
func (p *partition) isSchedule() bool { return strings.HasSuffix(p.topic, catalog.ScheduleSuffix) }

// schedulePartitions returns the partitions of the committed schedule topics.
func schedulePartitions(w *world) []*partition {
	return slices.DeleteFunc(slices.Clone(w.livePartitions), func(p *partition) bool { return !p.isSchedule() })
}

// startSchedules starts the operator and the producers of the schedule topics, if the run has them.
func startSchedules(w *world) {
	if !w.plan.schedules {
		return
	}
	newClient := func() *client {
		c := &client{world: w, rng: w.random("schedules"), id: len(w.clients), waiting: true}
		w.clients = append(w.clients, c)
		return c
	}
	(&scheduleOperator{c: newClient()}).step()
	for range 2 {
		c := newClient()
		c.afterRequest = func() { w.after(c.rng.between(0, 400*time.Millisecond), func() { sendScheduled(c) }) }
		c.done()
	}
}

// someScheduled returns a record that schedules, replaces or cancels a random id, and the record's name, which contains
// the unique text.
func someScheduled(w *world, unique string) (stored batch.Record, name string) {
	rng := w.random("scheduled records")
	id := fmt.Appendf(nil, "id %d", rng.IntN(1+rng.IntN(40))) // some are common, some rare
	if rng.IntN(5) == 0 {
		name = "cancel " + unique
		return batch.Record{Key: id, Headers: nameHeader(name)}, name
	}
	delay := rng.between(-maxDelay/4, maxDelay)
	if rng.IntN(8) == 0 {
		delay = rng.between(time.Hour, year) // only a wrong clock reaches it
	}
	r := scheduled.Record{ID: id, At: wallTime(w.now + delay).UnixMilli(), Partition: scheduled.AnyPartition}
	name = fmt.Sprintf(scheduledFormat, r.At, unique)
	// A target refuses the records without a key while it is compacted.
	r.Key, r.Value, r.Headers = pick(rng, id, []byte("key"), nil), make([]byte, rng.IntN(300)), nameHeader(name)
	return r.Encode(), name
}

// sendScheduled sends a batch to a random schedule topic, once. It goes through the broker, and so waits at the gate.
func sendScheduled(c *client) {
	if c.faultsOver || c.clusterLost {
		c.waiting = false
		return
	}
	all := schedulePartitions(c.world)
	if len(all) == 0 {
		c.done()
		return
	}
	r := &request{}
	c.addRandomBatch(r, pick(c.rng, all...))
	b := r.batches[0]
	c.findLeader()
	c.ask(func(n *node, respond func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			to := broker.Numbered(b.partition.number)
			batches := []broker.Batch{{To: to, Body: b.body, Checksum: batch.Checksum(b.body)}}
			done := make(chan error, 1)
			caller.Append(&broker.Append{Kind: broker.Produce, Batches: batches, Done: func() { done <- batches[0].Err }})
			err := n.await(done)
			n.tracef("%d: responds to the scheduling of %q: %v", n.id, b.values, err)
			if err == nil {
				b.op.Returned, b.op.Offset = n.now, batches[0].First
			}
			respond(c.done)
		})
	}, c.done)
}

// scheduleOperator creates the schedule topics, makes their targets refuse records now and then, and repairs them. After
// the faults, it keeps the run from ending until all records that are due have fired.
type scheduleOperator struct {
	c         *client
	healedFor time.Duration // how long the cluster has been working since the faults, without open transactions
}

// step makes one change to each target that needs it, and schedules the next step.
func (o *scheduleOperator) step() {
	const interval = 500 * time.Millisecond
	c := o.c
	if c.stopClients && len(c.openTxns) == 0 {
		o.healedFor += interval
	}
	if c.clusterLost || o.healedFor > 0 && c.now > c.opts.Duration+maxDelay && haveAllFired(c.world, o.healedFor) {
		c.waiting = false
		return
	}
	c.after(interval, o.step)
	n, _, ok := c.leader()
	if !ok {
		return
	}
	raiseForJobs(n)
	for _, target := range targets {
		if change := o.nextChange(n.core.Catalog(), target); change.Name != "" {
			n.inCore(func() {
				n.append(core.NewChanges(change), func(a *core.Append) { c.tracef("%v: %v %v", change, a.Err, a.ChangeErrors) })
			})
		}
	}
}

// nextChange returns the next change to a target or to its schedule topic, or the zero value.
func (o *scheduleOperator) nextChange(topics *catalog.Reader, name string) catalog.Change {
	rng := o.c.rng
	target, hasTarget := topics.Lookup(name)
	own, hasSchedule := topics.Lookup(name + catalog.ScheduleSuffix)
	enable := catalog.SettingValue{Setting: catalog.ScheduleEnable, Value: "true"}
	setPolicy := func(policy string) catalog.Change {
		settings := []catalog.SettingValue{{Setting: catalog.CleanupPolicy, Value: policy}}
		return catalog.Change{Op: catalog.Alter, Name: name, Settings: settings}
	}
	if !hasTarget {
		return catalog.Change{Op: catalog.Create, Name: name, Partitions: 2}
	}
	if !hasSchedule {
		return catalog.Change{
			Op: catalog.Create, Name: name + catalog.ScheduleSuffix, Partitions: 1, Settings: []catalog.SettingValue{
				enable,
				{Setting: catalog.DeleteRetentionMillis, Value: pick(rng, "0", "1000", "8000")},
				{Setting: catalog.MaxCompactionLagMillis, Value: "3000"},
			},
		}
	}
	schedule, _ := catalog.ScheduleOf(topics, own.Partitions[0])
	policy, _, _ := topics.Policy(target.Partitions[0])
	switch {
	case rng.faultOneIn(2): // the operator is slow
	case schedule.Paused || schedule.Target != target.Partitions[0]:
		if schedule.Paused {
			o.c.stats.Jobs.ResumedSchedules++
		}
		return catalog.Change{Op: catalog.Alter, Name: own.Name, Settings: []catalog.SettingValue{enable}}
	case policy.Compact:
		return setPolicy("delete")
	case rng.faultOneIn(12):
		return setPolicy("compact")
	case rng.faultOneIn(25):
		o.c.stats.Jobs.DeletedTargets++
		return catalog.Change{Op: catalog.Delete, Name: name}
	}
	return catalog.Change{}
}
