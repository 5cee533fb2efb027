package sim

import (
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/share"
)

// This file extends the model of share groups by these promises, which hold across changes of leader.
//
//   - No request gets a record that a receipt has locked, or that is delayed.
//   - A redrive takes only failed jobs, and each dead letter once.
//   - Each job that a group has given up is in its list of failed jobs.

// reservation says that a request has made a job unavailable. It replaces the job's earlier reservations.
type reservation struct {
	job    job
	holder string        // of the receipt that is granted or given back; "": the job is released or redriven
	until  time.Duration // 0: the job is free
	number int           // the order in which machines have made the reservations
	term   uint64        // of the leader that has made it
}

// reserve adds a reservation to a verdict. It counts when the verdict is committed.
func (n *node) reserve(v *verdict, j job, holder string, until time.Duration) {
	n.lastReservation++
	v.reservations = append(v.reservations, reservation{j, holder, until, n.lastReservation, n.machineTerm})
}

// reservationUpTo returns the last committed reservation of a job that has at most this number.
func (w *world) reservationUpTo(j job, number int) reservation {
	for _, r := range slices.Backward(w.jobs[j].reservations) {
		if r.number <= number {
			return r
		}
	}
	return reservation{}
}

// hasReceipt reports whether the log says that a holder has locked a job. It ignores locks that were given back, because a request
// also gives back locks that never got into the log. It also ignores later terms: a deposed leader cannot know them, and its own
// change can no longer be committed.
func (w *world) hasReceipt(j job, holder string, term uint64) bool {
	for _, r := range slices.Backward(w.jobs[j].reservations) {
		givenBack := r.holder != "" && r.until == 0
		if !givenBack && r.term <= term {
			return r.holder == holder
		}
	}
	return false
}

// leastDelay returns for how long the records that a request releases are delayed at least.
func (f *shareRequest) leastDelay() time.Duration {
	if f.delay != nil {
		return *f.delay
	}
	return shareSettings[f.group].Backoff.First
}

// checkUnreserved checks that a job was free when a request locked it. All earlier changes are committed by now.
func (n *node) checkUnreserved(f *shareRequest, j job) {
	r := n.reservationUpTo(j, f.lastReservation)
	if f.lockedAt >= r.until || !n.modelled() {
		return
	}
	if r.holder != "" {
		n.violated("node %d delivers %v, for which %s has a receipt", n.id, j, r.holder)
	}
	n.violated("node %d delivers %v %v before the end of its delay", n.id, j, r.until-f.lockedAt)
}

// redrivenJob is a job that a machine has redriven, with its attempts until then.
type redrivenJob struct {
	job
	attempts int
}

// redrive redrives a random topic again and again, until the faults are over.
func (n *node) redrive() {
	if n.faultsOver || n.stopClients {
		return
	}
	n.later(time.Second, n.redrive)
	rng, sources := n.stream("redrives"), n.sources()
	if len(sources) == 0 || n.leadingTerm() == 0 {
		return
	}
	r := &shareRequest{group: n.firstShareGroup + rng.IntN(activeShareGroups)}
	query := api.JobQuery{Group: shareGroupName(r.group), Topic: new(pick(rng, sources...)).Topic()}
	n.serve(r, func(caller *broker.Caller) {
		_, _ = broker.Call(caller, api.RedriveJobs, query) // the next call tries again
	})
}

// addRetries records the reservations and the redrives of a committed verdict.
func (w *world) addRetries(v *verdict) {
	for _, r := range v.reservations {
		s := w.jobs[r.job]
		s.reservations = append(s.reservations, r)
		w.jobs[r.job] = s
	}
	for _, r := range v.redriven {
		s := w.jobs[r.job]
		failed := s.outcome == share.Reject || s.outcome == 0 && w.exhausted(r.job)
		if shareSettings[r.group].DeadLetters.Topic != "" {
			failed = s.output == deadLetter
		}
		if !failed {
			w.violated("%v is redriven without a new failure: %+v", r.job, s)
		}
		w.jobs[r.job] = jobState{reservations: s.reservations, redrivenAt: w.count, earlierAttempts: r.attempts}
		w.stats.Redrives++
	}
}
