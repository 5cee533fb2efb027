//go:build planted

package groupsim

import (
	"bytes"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/sim"
	"github.com/zue-log/zue/storage/batch"
)

// faultyQueues plants the bugs of package share, which cannot import package planted.
type faultyQueues struct {
	machine
	bug string
}

func withQueueBug(bug string) func(sim.MachineConfig) sim.Groups {
	return func(c sim.MachineConfig) sim.Groups {
		if bug == "locks not inherited" {
			c.TermState = new(any)
		}
		return faultyQueues{New(c).(machine), bug}
	}
}

func isSnapshot(r batch.Record) bool { return bytes.HasPrefix(r.Key, []byte("qs")) }

func (g faultyQueues) Apply(r *batch.Record) error {
	if g.bug == "queues not loaded" && bytes.HasPrefix(r.Key, []byte("q")) || g.bug == "parked offsets not loaded" && isSnapshot(*r) {
		return nil
	}
	return g.machine.Apply(r)
}

func (g faultyQueues) Tick(now time.Time) statelog.Change {
	if g.bug == "locks never expire" {
		now = time.Unix(0, 0)
	}
	return g.machine.Tick(now)
}

func (g faultyQueues) Acknowledge(now time.Time, r *sim.AckRequest) statelog.Change {
	if g.bug == "renewal too short" && r.Delay == nil && sim.ShareGroups[r.Group].Backoff == 0 { // an earlier time would also shorten delays
		now = now.Add(-time.Second)
	}
	if g.bug == "delay ignored" {
		defer func(delay *time.Duration) { r.Delay = delay }(r.Delay)
		r.Delay = nil
	}
	change := g.machine.Acknowledge(now, r)
	if g.bug == "acknowledgement not saved" && len(change.Batches) == 0 {
		change.Control = nil
	}
	if g.bug == "results left out" && len(change.Batches) > 0 {
		change.Batches = change.Batches[len(r.Appends):]
	}
	return change
}

func (g faultyQueues) Settle(group int, h sim.Holder, deliveries []sim.Delivery) statelog.Change {
	return g.machine.Settle(group, h, convert(deliveries, func(d sim.Delivery) sim.Delivery {
		end := d.Locked[len(d.Locked)-1].End
		if g.bug == "unread offsets dropped" {
			d.Examined = max(d.Examined, end)
		}
		if g.bug == "gap ends too late" && d.Examined > end {
			d.Examined++
		}
		return d
	}))
}

func (g faultyQueues) Bury(group int, all []sim.Letters) statelog.Change {
	change := g.machine.Bury(group, all)
	if g.bug == "buried offsets not saved" {
		spoil(&change)
	}
	return change
}

// spoil replaces the records of a change by tombstones of an unknown queue.
func spoil(c *statelog.Change) {
	for i := range c.Control {
		c.Control[i] = batch.Record{Key: []byte{'q', 's', 0, 0, 0, 0, 0, 0}}
	}
}

func (g faultyQueues) Acquire(now time.Time, group int, h sim.Holder, sources []sim.Source, n int, c *statelog.Change) ([]sim.Delivery, []sim.Source) {
	if g.bug == "receipts not durable" {
		h.Receipts = false
	}
	return g.machine.Acquire(now, group, h, sources, n, c)
}

func (g faultyQueues) Redrive(group int, s sim.Source) (statelog.Change, []sim.Range) {
	change, ranges := g.machine.Redrive(group, s)
	if g.bug == "redrive not saved" {
		spoil(&change)
	}
	return change, ranges
}
