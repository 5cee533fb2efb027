package sim

import (
	"context"

	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
)

// observer implements coordinator.Observer. It reports the coordinator's decisions about share group locks to the
// model.
type observer struct{ n *node }

// request returns the share group request that the running task serves, and what the coordinator has decided for it in
// the current state change.
func (o observer) request() (*shareRequest, *shareDecision) {
	t := o.n.tasks.running
	if t.shareDecision == nil {
		t.shareDecision = &shareDecision{}
	}
	return t.purpose.(*shareRequest), t.shareDecision
}

// NewMachine is called when the coordinator is about to load its state from the log into the new state machine m. Share
// group locks are tracked for one Raft term, so in a new term the simulator forgets them.
func (o observer) NewMachine(m *txn.Machine) {
	n := o.n
	n.machine = m
	if term := n.leadingTerm(); term != n.machineTerm {
		n.machineTerm = term
		n.electedAt = n.now
		n.locks = map[job][]*lock{}
	}
	n.tracef("%d: loads the coordinator's state in term %d", n.id, n.machineTerm)
	n.stats.Reloads++
	if len(n.locks) > 0 {
		n.stats.LockedReloads++
	}
	if o.stateIsCompacted() {
		n.stats.CleanedReloads++
	}
}

// stateIsCompacted reports whether compaction on this node has removed a record of the coordinator's internal topic.
func (o observer) stateIsCompacted() bool {
	topic, exists := o.n.core.Catalog().Lookup(offsetsTopic)
	if !exists {
		return false
	}
	u, _ := o.n.core.Catalog().Usage(topic.Partitions[0]) // empty after an error
	found := uint64(0)
	for _, err := range o.n.reader().Records(context.Background(), topic.Partitions[0], 0, u.End, readpath.Unreserved) {
		if err != nil {
			return false
		}
		found++
	}
	return found < u.End
}

// Acknowledging is called before the coordinator applies a share group's acknowledgements. It saves each share
// partition's start offset, because the coordinator ignores a Kafka consumer's acknowledgements below that offset. The
// coordinator calls the returned function afterwards, which updates the simulator's model.
func (o observer) Acknowledging(acks *share.AckRequest) (applied func()) {
	r, decision := o.request()
	r.ignoredBefore = map[uint32]uint64{}
	for _, a := range acks.Acks {
		if progress, exists := o.n.machine.Shares.Progress(acks.Group, a.Partition, 0); exists && !r.viaHTTP {
			r.ignoredBefore[a.Partition] = progress.Start
		}
	}
	return func() { o.n.applyAcks(r, acks, decision) }
}

// Acquired adds the record locks that the worker h has just been granted to the model.
func (o observer) Acquired(h share.Holder, deliveries []share.Delivery) {
	r, decision := o.request()
	o.n.tracef("%d: locks for %v in share group %d: %v", o.n.id, h, r.group, deliveries)
	o.n.addLocks(r, h, deliveries, decision)
}

// Settled removes from the model the locks on offsets that were acquired, but will not be delivered.
func (o observer) Settled(deliveries []share.Delivery) {
	r, decision := o.request()
	o.n.tracef("%d: settles in share group %d: %v", o.n.id, r.group, deliveries)
	o.n.settleLocks(r, deliveries, decision)
}

// SessionEnded removes all record locks of the share session h from the model.
func (o observer) SessionEnded(h share.Holder) {
	for j := range o.n.locks {
		o.n.endLocks(j, func(l *lock) bool { return l.holder == h })
	}
}

// Redriven notes that failed records are being made available for delivery again.
func (o observer) Redriven(partition uint32, failures []share.Failure) {
	r, decision := o.request()
	o.n.tracef("%d: redrives partition %d in share group %d: %v", o.n.id, partition, r.group, failures)
	for _, f := range failures {
		for _, j := range jobsIn(r.group, partition, []share.Range{{First: f.First, End: f.End}}) {
			decision.redriven = append(decision.redriven, redrivenJob{j, o.n.attempts[j]})
			o.n.reserve(decision, reservation{job: j}) // an empty reservation clears any lock or retry delay
		}
	}
}
