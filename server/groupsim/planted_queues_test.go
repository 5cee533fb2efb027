//go:build planted

package groupsim

import (
	"bytes"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/sim"
	"github.com/zue-log/zue/replication/statelog"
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

func hasDeadOffsets(r batch.Record) bool { return bytes.HasPrefix(r.Key, []byte("qd")) }

func (g faultyQueues) Apply(r *batch.Record) error {
	if g.bug == "queues not loaded" && bytes.HasPrefix(r.Key, []byte("q")) || g.bug == "dead offsets not loaded" && hasDeadOffsets(*r) {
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
	if g.bug == "renewal too short" {
		now = now.Add(-time.Second)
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
	if i := slices.IndexFunc(change.Control, hasDeadOffsets); i >= 0 && g.bug == "buried offsets not saved" {
		change.Control[i] = batch.Record{Key: append(change.Control[i].Key[:2:2], 0, 0, 0, 0, 0, 0)} // the tombstone of an unknown queue
	}
	return change
}
