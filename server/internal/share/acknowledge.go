package share

import (
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Outcome is how a consumer acknowledges a record that it has acquired. Kafka calls it the acknowledge type.
type Outcome int8

// The acknowledge types, with the values of Kafka's protocol. Postpone is an extension of Zue.
const (
	Accept   Outcome = 1 + iota // the record is done
	Release                     // the record is delivered again, unless it has reached the delivery limit
	Reject                      // the record is not delivered again
	Renew                       // the lock's timeout restarts
	Postpone                    // like Release, but the delivery does not count
)

// Ack acknowledges the offsets in [First, End) with one outcome.
type Ack struct {
	First, End uint64
	Outcome    Outcome
}

// Acks holds one consumer's acknowledgements for one partition. Either all of them are applied or none.
type Acks struct {
	Partition uint32
	Holder    string // the name under which the records are locked
	List      []Ack
	// Delay, if not nil, overrides the group's retry backoff. It is capped at MaxDelay.
	Delay *time.Duration
	// Err is why they were refused. The machine skips acknowledgements that have an error already.
	Err error
}

// AckRequest is a request to acknowledge records of a share group. The list Acks must have at most MaxQueues elements,
// and must not contain a record twice.
type AckRequest struct {
	Group string
	Acks  []Acks
	// Atomic applies either the whole request or nothing. Without it, as in Kafka, partitions succeed independently,
	// and offsets below the group's start offset are ignored.
	Atomic bool
	// Appends holds batches, for distinct partitions, that are appended if and only if the request succeeds. It
	// requires Atomic, and at least one outcome other than Renew.
	Appends []*statelog.Batch
	// DeadLetters holds the records for the dead-letter topic, one for each record on which this request makes the
	// group give up. [Machine.PredictDeadLetters] says which these are. They are appended as by
	// [Machine.WriteDeadLetters].
	DeadLetters []DeadLetters
}

// Acknowledge applies a share consumer's acknowledgements. It returns what must be appended to the log: the new
// delivery state, together with the request's own batches and dead letters. It sets Err in each element of r.Acks that
// it refuses. If r.Atomic is set, one refusal means that nothing is applied.
func (m *Machine) Acknowledge(now time.Time, r *AckRequest) (c statelog.Change) {
	m.now = now
	settings := m.config.Settings(r.Group)
	refused := false
	for i := range r.Acks {
		a := &r.Acks[i]
		if a.Err == nil {
			a.Err = m.queue(r.Group, a.Partition).checkAcks(a, r.Atomic, &settings)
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
	m.addDeadLetters(&c, r.Group, r.DeadLetters)
	for _, q := range changed {
		q.save(&c)
	}
	return c
}

// checkAcks returns an error unless the consumer has a lock on every offset that it acknowledges, and the group allows
// any renewals. Unless atomic is set, offsets below the start offset are ignored. q may be nil.
func (q *queue) checkAcks(acks *Acks, atomic bool, s *Settings) error {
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
			return errcode.New(errcode.NotLocked,
				"the consumer has no lock on the offsets %d to %d: it has ended, or the leader has changed",
				a.First, a.End-1)
		}
	}
	return nil
}

// acknowledge renews or ends the locks on the acknowledged offsets. acks must have passed checkAcks.
func (q *queue) acknowledge(now time.Time, acks *Acks, s *Settings) {
	for _, a := range acks.List {
		q.updateInFlight(a.First, a.End, func(r *inFlightRun) (keep bool) {
			if a.Outcome == Renew {
				if planted.Bug("renewal too short") {
					return true
				}
				// Other ranges may share the old lock, so replace it instead of extending it.
				expiresAt := q.group.tickAt(now.Add(s.LockDuration))
				r.lock = &lock{holder: r.lock.holder, holderHash: r.lock.holderHash, expiresAt: expiresAt}
				return true
			}
			delay := s.Backoff.after(r)
			if acks.Delay != nil {
				delay = *acks.Delay
			}
			return q.endDelivery(r, a.Outcome, delay, s)
		})
	}
}

// DeadLetter identifies a failed record for which a dead letter must be written.
type DeadLetter struct {
	Partition uint32
	Dead
}

// DeadLetters is a batch for one partition of a dead-letter topic, together with the failed records that it reports.
type DeadLetters struct {
	Of []DeadLetter
	// Batch has a record for each element of Of. It is nil if the group no longer has a dead-letter topic.
	Batch *statelog.Batch
}

// PredictDeadLetters returns the records that will need a dead letter if r is applied, because r rejects them or
// releases them at the delivery limit. It changes nothing. It lets the caller build the dead letters in advance, and
// append them together with the acknowledgements.
func (m *Machine) PredictDeadLetters(r *AckRequest) (needed []DeadLetter) {
	settings := m.config.Settings(r.Group)
	if settings.DeadLetters.Topic == "" {
		return nil
	}
	for i := range r.Acks {
		acks := &r.Acks[i]
		q := m.queue(r.Group, acks.Partition)
		if acks.Err != nil || q.checkAcks(acks, r.Atomic, &settings) != nil {
			continue
		}
		for _, a := range acks.List {
			for at := q.search(a.First); at < len(q.inFlight) && q.inFlight[at].first < a.End; at++ {
				if run := &q.inFlight[at]; run.failsForGood(a.Outcome, &settings) {
					needed = appendDeadLetters(needed, q.partition, run.deadLettersFor(a.First, a.End, a.Outcome))
				}
			}
		}
	}
	return needed
}

// appendDeadLetters appends the failed records of one partition to a list of dead letters that must be written.
func appendDeadLetters(deadLetters []DeadLetter, partition uint32, dead []Dead) []DeadLetter {
	for _, d := range dead {
		deadLetters = append(deadLetters, DeadLetter{partition, d})
	}
	return deadLetters
}

// UnwrittenDeadLetters returns, by group, the number of failed records whose dead letters are not written yet. Groups
// without any are omitted. The records of deleted partitions do not count.
func (m *Machine) UnwrittenDeadLetters(deleted func(partition uint32) bool) map[string]int {
	counts := map[string]int{}
	for name, g := range m.groups {
		if g.pendingOffsets == 0 {
			continue
		}
		for _, q := range g.queues {
			if n := q.parked.unwrittenDeadLetters(); n > 0 && !deleted(q.partition) {
				counts[name] += n
			}
		}
	}
	return counts
}

// DeadLetters returns a group's failed records whose dead letters are not written yet, sorted by partition and offset.
func (m *Machine) DeadLetters(name string) (deadLetters []DeadLetter) {
	if g := m.groups[name]; g != nil {
		for _, q := range g.sortedQueues() {
			deadLetters = appendDeadLetters(deadLetters, q.partition, q.awaitingDeadLetters(0, q.deliveredUpTo))
		}
	}
	return deadLetters
}

// WriteDeadLetters returns a change that atomically appends dead letters and marks their original records as
// dead-lettered. The records may come from at most MaxQueues partitions. A batch is skipped unless all its records are
// still waiting for their dead letters.
func (m *Machine) WriteDeadLetters(name string, all []DeadLetters) (c statelog.Change) {
	m.addDeadLetters(&c, name, all)
	return c
}

// addDeadLetters adds batches of dead letters to c, and marks their original records as dead-lettered. It skips a batch
// if one of its records no longer waits for a dead letter, or if c already has a batch for the same partition.
func (m *Machine) addDeadLetters(c *statelog.Change, name string, batches []DeadLetters) {
	notWaiting := func(l DeadLetter) bool {
		q := m.queue(name, l.Partition)
		if q == nil {
			return true
		}
		return !slices.Contains(q.awaitingDeadLetters(l.Offset, l.Offset+1), l.Dead)
	}
	var changed []*queue
	for _, deadLetters := range batches {
		samePartition := func(b *statelog.Batch) bool {
			return deadLetters.Batch != nil && b.Partition == deadLetters.Batch.Partition
		}
		if slices.ContainsFunc(deadLetters.Of, notWaiting) || slices.ContainsFunc(c.Batches, samePartition) {
			continue
		}
		for _, l := range deadLetters.Of {
			q := m.queue(name, l.Partition)
			state := DeadLettered
			// There is no batch if the group no longer has a dead-letter topic. The record then counts as dropped.
			if deadLetters.Batch == nil {
				state = dropReason(l.Rejected)
			}
			q.markFailed(l.Offset, l.Offset+1, state)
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
