package groupsim

import (
	"fmt"
	"strconv"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/sim"
)

// shareGroup returns the name of a share group.
func shareGroup(number int) string { return "q" + strconv.Itoa(number) }

// locksOf returns the same locks for all machines of one term on a node.
func locksOf(c sim.MachineConfig) *share.Locks {
	if *c.TermState == nil {
		*c.TermState = new(share.Locks)
	}
	return (*c.TermState).(*share.Locks)
}

// configureQueue sets the settings of a share group, in this machine only.
func (g machine) configureQueue(number int, s sim.QueueSettings) {
	changes := []groups.SettingChange{
		{Name: "share.record.lock.duration.ms", Value: new(fmt.Sprint(s.Lock.Milliseconds()))},
		{Name: "share.retry.backoff.ms", Value: new(fmt.Sprint(s.Backoff.Milliseconds()))},
		{Name: "share.delivery.count.limit", Value: new(strconv.Itoa(s.DeliveryLimit))},
		{Name: "share.partition.max.record.locks", Value: new(strconv.Itoa(s.MaxLocks))},
	}
	if s.Committed {
		changes = append(changes, groups.SettingChange{Name: "share.isolation.level", Value: new("read_committed")})
	}
	if s.DeadLetters {
		changes = append(changes, groups.SettingChange{Name: "errors.deadletterqueue.topic.name", Value: new(sim.OutputTopic)})
	}
	g.configure(shareGroup(number), changes...)
}

// convert applies a function to each element of a slice.
func convert[From, To any](from []From, f func(From) To) (to []To) {
	for _, v := range from {
		to = append(to, f(v))
	}
	return to
}

func (g machine) StartQueues(now time.Time, group int, sources []sim.Source) statelog.Change {
	positions := convert(sources, func(s sim.Source) share.Position {
		return share.Position{Partition: s.Number, Offset: s.Start, Width: 1}
	})
	change, err := g.Shares.Start(now, shareGroup(group), "", positions)
	if err != nil {
		panic(err) // the name is free, and the memory suffices
	}
	return change
}

func ackRequest(r *sim.AckRequest) *share.AckRequest {
	acks := convert(r.Acks, func(a sim.Acks) share.Acks {
		list := convert(a.List, func(a sim.Ack) share.Ack {
			return share.Ack{First: a.First, End: a.End, Outcome: share.Outcome(a.Outcome)}
		})
		return share.Acks{Partition: a.Partition, Holder: r.Holder, List: list, Delay: r.Delay}
	})
	return &share.AckRequest{Group: shareGroup(r.Group), Acks: acks, Atomic: r.Atomic, Appends: r.Appends, Letters: convert(r.Letters, letters)}
}

func letters(l sim.Letters) share.Letters {
	return share.Letters{Batch: l.Batch, Of: convert(l.Of, func(d sim.DeadLetter) share.DeadLetter {
		return share.DeadLetter{Partition: d.Partition, Dead: share.Dead{Offset: d.Offset, Deliveries: d.Deliveries, Rejected: d.Rejected}}
	})}
}

func deadLetter(d share.DeadLetter) sim.DeadLetter {
	return sim.DeadLetter{Partition: d.Partition, Offset: d.Offset, Deliveries: d.Deliveries, Rejected: d.Rejected}
}

func (g machine) Acknowledge(now time.Time, r *sim.AckRequest) statelog.Change {
	request := ackRequest(r)
	for i := range r.Acks {
		p, _ := g.Shares.Progress(request.Group, r.Acks[i].Partition, 0) // without a queue, the machine refuses them
		r.Acks[i].Start = p.Start
	}
	change := g.Shares.Acknowledge(now, request)
	for i := range r.Acks {
		r.Acks[i].Refused = request.Acks[i].Err != nil
	}
	return change
}

func (g machine) Acquire(now time.Time, group int, h sim.Holder, sources []sim.Source, n int, c *statelog.Change) ([]sim.Delivery, []sim.Source) {
	partitions := convert(sources, func(s sim.Source) share.Partition { return share.Partition(s) })
	a := g.Shares.Acquire(now, shareGroup(group), share.Holder(h), partitions, n, c)
	deliveries := convert(a.Deliveries, func(d share.Delivery) sim.Delivery {
		return sim.Delivery{Source: sources[d.Position], Locked: convert(d.Locked, func(r share.Range) sim.Range { return sim.Range(r) })}
	})
	return deliveries, convert(a.Missing, func(i int) sim.Source { return sources[i] })
}

func (g machine) Settle(group int, h sim.Holder, deliveries []sim.Delivery) statelog.Change {
	toRange := func(r sim.Range) share.Range { return share.Range(r) }
	return g.Shares.Settle(shareGroup(group), share.Holder(h), convert(deliveries, func(d sim.Delivery) share.Delivery {
		return share.Delivery{Partition: d.Source.Number, Locked: convert(d.Locked, toRange), Found: convert(d.Found, toRange), Examined: d.Examined}
	}))
}

func (g machine) EndSession(group int, h sim.Holder) {
	g.Shares.EndSession(shareGroup(group), share.Holder(h))
}

func (g machine) Doomed(r *sim.AckRequest) []sim.DeadLetter {
	return convert(g.Shares.Doomed(ackRequest(r)), deadLetter)
}

func (g machine) DeadLetters(group int) []sim.DeadLetter {
	return convert(g.Shares.DeadLetters(shareGroup(group)), deadLetter)
}

func (g machine) Bury(group int, all []sim.Letters) statelog.Change {
	return g.Shares.Bury(shareGroup(group), convert(all, letters))
}

func (g machine) Drained(group int, s sim.Source) bool {
	p, exists := g.Shares.Progress(shareGroup(group), s.Number, s.Start)
	settings := g.Shares.Settings(shareGroup(group))
	return exists && p.Backlog((*share.Partition)(&s).Until(&settings)) == 0
}

func failedRange(f share.Failure) sim.Range { return sim.Range{First: f.First, End: f.End} }

func (g machine) Failed(group int, s sim.Source) []sim.Range {
	failures, _ := g.Shares.Failures(shareGroup(group), s.Number) // the memory suffices to list them all
	return convert(failures, failedRange)
}

func (g machine) Redrive(group int, s sim.Source) (statelog.Change, []sim.Range) {
	change, moved := g.Shares.Redrive(shareGroup(group), s.Number, []share.Range{{First: s.Start, End: s.End}})
	return change, convert(moved, failedRange)
}
