package sim

import (
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
)

// This file extends the model of share groups with retry delays, receipts (the durable locks of HTTP workers) and
// redrives (new deliveries of failed jobs). It checks these guarantees, which hold across leader changes:
//
//   - No request gets a record that a receipt has locked, or that is delayed.
//   - A redrive takes only failed jobs, and each dead letter once.
//   - Each job that a group has given up is in its list of failed jobs.

// reservation is a period in which a share group must not deliver a record, because an HTTP worker holds a durable lock
// on it, or because it waits for a retry. It replaces the record's earlier reservations.
type reservation struct {
	job job
	// holder is the worker whose lock is granted or returned. It is "" if the record was released or requeued.
	holder string
	until  time.Duration // 0: the job is free
	number int           // the order in which coordinators have made the reservations
	term   uint64        // of the leader that has made it
}

// reserve adds r, a durable lock or a retry delay of a share group's record, to the coordinator's decision. Once that
// decision is committed, the simulator fails the run if the record is delivered before r.until.
func (n *node) reserve(decision *shareDecision, r reservation) {
	n.lastReservation++
	r.number = n.lastReservation
	r.term = n.machineTerm
	decision.reservations = append(decision.reservations, r)
}

// reservationUpTo returns the newest committed lock or retry delay of the share group record j, ignoring those with a
// sequence number above maxNumber. It returns the zero value if there is none.
func (w *world) reservationUpTo(j job, maxNumber int) reservation {
	for _, r := range slices.Backward(w.jobs[j].reservations) {
		if r.number <= maxNumber {
			return r
		}
	}
	return reservation{}
}

// hasReceipt reports whether the committed log says that holder, an HTTP worker, has locked the share group record j.
// It ignores changes after leaderTerm, because a deposed leader cannot know about them.
func (w *world) hasReceipt(j job, holder string, leaderTerm uint64) bool {
	for _, r := range slices.Backward(w.jobs[j].reservations) {
		// The newest change decides, unless it gives back an unused lock. That lock may never have been in the log, so
		// giving it back says nothing about who holds the record.
		givenBack := r.holder != "" && r.until == 0
		if !givenBack && r.term <= leaderTerm {
			return r.holder == holder
		}
	}
	return false
}

// leastDelay returns the minimum time before the records that the request releases may be delivered again.
func (req *shareRequest) leastDelay() time.Duration {
	if req.delay != nil {
		return *req.delay
	}
	return shareSettings[req.group].Backoff.First
}

// checkUnreserved checks that the share group record j was neither durably locked nor waiting for a retry when the
// request acquired it. It runs at delivery, when all earlier locks and delays have been committed.
func (n *node) checkUnreserved(req *shareRequest, j job) {
	// r is the newest lock or retry delay of j from before the request acquired j.
	r := n.reservationUpTo(j, req.lastReservation)
	if req.lockedAt >= r.until || !n.modelIsCurrent() {
		return
	}
	if r.holder != "" {
		n.failRun("node %d delivers %v, for which %s has a receipt", n.id, j, r.holder)
	}
	n.failRun("node %d delivers %v %v before the end of its delay", n.id, j, r.until-req.lockedAt)
}

// redrivenJob is a failed share group record that was made available again, with its delivery attempts until then.
type redrivenJob struct {
	job
	attempts int
}

// redrive runs every second during the fault phase. If the node leads, it makes a random share group deliver its failed
// records of a random topic again.
func (n *node) redrive() {
	if n.faultsOver || n.stopClients {
		return
	}
	n.later(time.Second, n.redrive)
	rng := n.random("redrives")
	sources := n.sharePartitions()
	if len(sources) == 0 || n.leadingTerm() == 0 {
		return
	}
	r := &shareRequest{group: n.firstShareGroup + rng.IntN(activeShareGroups)}
	query := api.JobQuery{Group: shareGroupName(r.group), Topic: new(pick(rng, sources...)).Topic()}
	n.serve(r, func(caller *broker.Caller) {
		_, _ = broker.Call(caller, api.RedriveJobs, query) // the next call tries again
	})
}

// addRetries updates the model after a share group coordinator's decision is committed. It adds the locks and retry
// delays, and checks that only failed records are redriven, that is, made available for delivery again.
func (w *world) addRetries(decision *shareDecision) {
	for _, r := range decision.reservations {
		s := w.jobs[r.job]
		s.reservations = append(s.reservations, r)
		w.jobs[r.job] = s
	}
	for _, r := range decision.redriven {
		s := w.jobs[r.job]
		failed := w.hasFailed(r.job)
		// In a group with a dead-letter topic, a record counts as failed only once its dead letter is written.
		if shareSettings[r.group].DeadLetters.Topic != "" {
			failed = s.output == deadLetter
		}
		if !failed {
			w.failRun("%v is redriven without a new failure: %+v", r.job, s)
		}
		// The record starts afresh, with no outcome and a new delivery count.
		w.jobs[r.job] = jobState{
			reservations:    s.reservations,
			redrivenAtEvent: w.eventCount,
			earlierAttempts: r.attempts,
		}
		w.stats.Redrives++
	}
}
