package share

import (
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Outcome is what a holder says about a record.
type Outcome int8

// The outcomes have the numbers of Kafka's protocol, which does not have Postpone.
const (
	Accept   Outcome = 1 + iota // the record is done
	Release                     // the record is delivered again, unless it has reached the limit
	Reject                      // the record is not delivered again
	Renew                       // the lock begins again
	Postpone                    // like Release, but the delivery does not count
)

// Ack is the outcome for the offsets from First to End, without End.
type Ack struct {
	First, End uint64
	Outcome    Outcome
}

// Acks are the acknowledgements of a holder in a partition. The machine applies all of them or none.
type Acks struct {
	Partition uint32
	Holder    string
	List      []Ack
	// Delay replaces the group's backoff, unless it is nil. At most MaxDelay counts.
	Delay *time.Duration
	// Err is why they were refused. The machine skips acknowledgements that have an error already.
	Err error
}

// AckRequest has at most MaxQueues acknowledgements for a group. No offset occurs twice in them.
type AckRequest struct {
	Group string
	Acks  []Acks
	// Atomic applies the whole request or nothing. Otherwise, as in Kafka, offsets before the start of their queue are ignored.
	Atomic bool
	// Appends are for distinct partitions, and need Atomic. The change has them unless the request is refused. At least one outcome
	// must differ from Renew.
	Appends []*statelog.Batch
	// DeadLetters are the dead letters for the offsets that [Machine.Doomed] has returned. The rules of [Machine.Bury] apply.
	DeadLetters []DeadLetters
}

// Acknowledge applies acknowledgements, and sets Err in each refused element.
func (m *Machine) Acknowledge(now time.Time, r *AckRequest) (c statelog.Change) {
	m.now = now
	settings, refused := m.config.Settings(r.Group), false
	for i := range r.Acks {
		a := &r.Acks[i]
		if a.Err == nil {
			a.Err = m.queue(r.Group, a.Partition).check(a, r.Atomic, &settings)
		}
		refused = refused || a.Err != nil
	}
	if refused && r.Atomic {
		return c
	}
	var changed []*queue
	for i := range r.Acks {
		if a := &r.Acks[i]; a.Err == nil {
			q := m.queue(r.Group, a.Partition)
			q.acknowledge(now, a, &settings)
			changed = append(changed, q)
		}
	}
	c.Batches = slices.Clip(r.Appends)
	m.bury(&c, r.Group, r.DeadLetters)
	for _, q := range changed {
		q.save(&c)
	}
	return c
}

// check returns an error unless a queue, which may be nil, accepts acknowledgements.
func (q *queue) check(acks *Acks, atomic bool, s *Settings) error {
	if q == nil {
		return errcode.New(errcode.NotLocked, "the group has delivered no records of this partition")
	}
	var ignoredUpTo uint64
	if !atomic {
		ignoredUpTo = q.start()
	}
	for _, a := range acks.List {
		a.First = max(a.First, ignoredUpTo)
		switch {
		case a.Outcome == Renew && !s.Renew:
			return errcode.New(errcode.NotLocked, "the group has share.renew.acknowledge.enable=false")
		case !q.holds(acks.Holder, a.First, a.End):
			return errcode.New(errcode.NotLocked, "the consumer has no lock on the offsets %d to %d: it has ended, or the leader has changed", a.First, a.End-1)
		}
	}
	return nil
}

func (q *queue) acknowledge(now time.Time, acks *Acks, s *Settings) {
	for _, a := range acks.List {
		q.update(a.First, a.End, func(r *run) (pending bool) {
			if a.Outcome == Renew {
				if planted.Bug("renewal too short") {
					return true
				}
				r.lock = &lock{holder: r.lock.holder, receipt: r.lock.receipt, until: q.group.tickAt(now.Add(s.Lock))}
				return true
			}
			delay := s.Backoff.after(r)
			if acks.Delay != nil {
				delay = *acks.Delay
			}
			return q.conclude(r, a.Outcome, delay, s)
		})
	}
}

// DeadLetter is a dead offset of a partition.
type DeadLetter struct {
	Partition uint32
	Dead
}

// DeadLetters are dead letters for one partition.
type DeadLetters struct {
	Of []DeadLetter
	// Batch has a record for each of them. It is nil if the group has no topic for them any more.
	Batch *statelog.Batch
}

// Doomed returns the offsets that a request would make dead. It changes nothing.
func (m *Machine) Doomed(r *AckRequest) (doomed []DeadLetter) {
	settings := m.config.Settings(r.Group)
	if settings.DeadLetters.Topic == "" {
		return nil
	}
	for i := range r.Acks {
		acks := &r.Acks[i]
		q := m.queue(r.Group, acks.Partition)
		if acks.Err != nil || q.check(acks, r.Atomic, &settings) != nil {
			continue
		}
		for _, a := range acks.List {
			for at := q.search(a.First); at < len(q.pending) && q.pending[at].first < a.End; at++ {
				if pending := &q.pending[at]; pending.dies(a.Outcome, &settings) {
					doomed = appendDeadLetters(doomed, q.partition, pending.deadOffsets(a.First, a.End, a.Outcome))
				}
			}
		}
	}
	return doomed
}

func appendDeadLetters(deadLetters []DeadLetter, partition uint32, dead []Dead) []DeadLetter {
	for _, d := range dead {
		deadLetters = append(deadLetters, DeadLetter{partition, d})
	}
	return deadLetters
}

// Unburied returns the number of dead offsets of each group that has some.
func (m *Machine) Unburied() map[string]int {
	counts := map[string]int{}
	for name, g := range m.groups {
		if g.offsets == 0 {
			continue
		}
		for _, q := range g.queues {
			if n := q.parked.deadCount(); n > 0 {
				counts[name] += n
			}
		}
	}
	return counts
}

// DeadLetters returns the dead offsets of a group, sorted.
func (m *Machine) DeadLetters(name string) (deadLetters []DeadLetter) {
	if g := m.groups[name]; g != nil {
		for _, q := range g.sortedQueues() {
			deadLetters = appendDeadLetters(deadLetters, q.partition, q.deadOffsets(0, q.next))
		}
	}
	return deadLetters
}

// Bury appends dead letters of at most MaxQueues queues, and ends their offsets in the same entry. It skips a batch unless all its offsets
// are dead.
func (m *Machine) Bury(name string, all []DeadLetters) (c statelog.Change) {
	m.bury(&c, name, all)
	return c
}

// bury also skips a batch if the change has another one for its partition.
func (m *Machine) bury(c *statelog.Change, name string, all []DeadLetters) {
	alive := func(l DeadLetter) bool {
		q := m.queue(name, l.Partition)
		if q == nil {
			return true
		}
		return !slices.Contains(q.deadOffsets(l.Offset, l.Offset+1), l.Dead)
	}
	var changed []*queue
	for _, deadLetters := range all {
		taken := func(b *statelog.Batch) bool {
			return deadLetters.Batch != nil && b.Partition == deadLetters.Batch.Partition
		}
		if slices.ContainsFunc(deadLetters.Of, alive) || slices.ContainsFunc(c.Batches, taken) {
			continue
		}
		for _, l := range deadLetters.Of {
			q := m.queue(name, l.Partition)
			state := DeadLettered
			if deadLetters.Batch == nil {
				state = dropReason(l.Rejected)
			}
			q.fail(l.Offset, l.Offset+1, state)
			changed = append(changed, q)
		}
		if deadLetters.Batch != nil {
			c.Batches = append(c.Batches, deadLetters.Batch)
		}
	}
	for _, q := range changed {
		q.save(c)
	}
}
