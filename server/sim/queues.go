package sim

import (
	"fmt"
	"slices"
	"time"
)

// This file has the model of share groups, and checks these promises.
//
//   - In the end, no queue has a backlog, and each record that still exists was accepted, was rejected, or has reached the limit.
//   - A request gets no record that was done when the request began.
//   - Within a term, no two holders get a record with locks that overlap.
//   - A record has at most one result or dead letter, unless it is redriven. A result is in the log exactly if its acknowledgement is.
//
// The model follows the committed entries, so it also holds after a disaster.

// job is a record for a share group.
type job struct {
	group     int
	partition uint32
	offset    uint64
}

func (j job) String() string {
	return fmt.Sprintf("offset %d of partition %d in share group %d", j.offset, j.partition, j.group)
}

// jobState is what the committed entries and the answers say about a job.
type jobState struct {
	outcome Outcome    // Accept, Reject, or 0
	output  outputKind // "": it has none
	doneAt  uint64     // number of the first event that has shown that the job is done; 0: none

	reservations    []reservation
	redrivenAt      uint64 // number of the event that has shown its last redrive
	earlierAttempts int    // before that redrive
}

type outputKind string

const (
	result     outputKind = "result"
	deadLetter outputKind = "dead letter"
)

// output is a record for OutputTopic.
type output struct {
	job  job
	kind outputKind
}

// verdict is what a machine has decided for a request.
type verdict struct {
	accepted, rejected []job
	results            bool // each accepted job has one
	reservations       []reservation
	redriven           []redrivenJob
}

// queueHistory is what the nodes have done for share groups, whether or not it is committed. It outlasts a disaster.
type queueHistory struct {
	firstShareGroup int                 // the first one that has workers
	verdicts        map[string]*verdict // by the name of the first record of their change
	outputs         map[string]output   // by name
	attempts        map[job]int         // locks that may have counted as deliveries
	lastReservation int                 // its number
}

func newQueueHistory() queueHistory {
	return queueHistory{verdicts: map[string]*verdict{}, outputs: map[string]output{}, attempts: map[job]int{}}
}

// lock is the lock of a job in one term.
type lock struct {
	holder    Holder
	until     time.Duration
	delivered bool
	rivals    []*lock // the locks that overlap with it
}

// jobsIn returns the jobs of a group in ranges of a partition.
func jobsIn(group int, partition uint32, ranges []Range) (jobs []job) {
	for _, r := range ranges {
		for offset := r.First; offset < r.End; offset++ {
			jobs = append(jobs, job{group, partition, offset})
		}
	}
	return jobs
}

// addLocks records the locks that a request has just got.
func (n *node) addLocks(f *fetch, v *verdict) {
	f.lockedAt = n.now
	f.lastReservation = n.lastReservation
	settings := ShareGroups[f.Group]
	f.locks = map[job]*lock{}
	for _, d := range f.deliveries {
		if slices.ContainsFunc(d.Locked, func(r Range) bool { return r.Deliveries > settings.DeliveryLimit }) {
			n.violated("share group %d exceeds its limit of deliveries in partition %d: %v", f.Group, d.Source.Number, d.Locked)
		}
		for _, j := range jobsIn(f.Group, d.Source.Number, d.Locked) {
			n.endLocks(j, func(l *lock) bool { return n.now >= l.until })
			l := &lock{holder: f.holder, until: n.now + settings.Lock, rivals: slices.Clone(n.locks[j])}
			for _, rival := range l.rivals {
				rival.rivals = append(rival.rivals, l)
			}
			n.locks[j], f.locks[j] = append(n.locks[j], l), l
			n.attempts[j]++
			if f.holder.Receipts {
				n.reserve(v, j, f.holder.Name, l.until)
			}
		}
	}
}

// endLocks removes the locks of a job that match.
func (n *node) endLocks(j job, matches func(*lock) bool) {
	n.locks[j] = slices.DeleteFunc(n.locks[j], matches)
	if len(n.locks[j]) == 0 {
		delete(n.locks, j)
	}
}

// settleLocks ends the locks of a request on the offsets that its holder does not get.
func (n *node) settleLocks(f *fetch) *verdict {
	v := &verdict{}
	for _, d := range f.deliveries {
		found := jobsIn(f.Group, d.Source.Number, d.Found)
		for _, j := range jobsIn(f.Group, d.Source.Number, d.Locked) {
			l := f.locks[j]
			if slices.Contains(found, j) || n.now >= l.until || !slices.Contains(n.locks[j], l) {
				continue
			}
			n.endLocks(j, func(o *lock) bool { return o == l })
			if f.holder.Receipts { // the lock comes back if the change fails, so the attempt may still count
				n.reserve(v, j, f.holder.Name, 0)
			} else {
				n.attempts[j]--
			}
			if j.offset < d.Examined {
				n.stats.Gaps++
			} else {
				n.stats.GivenBack++
			}
		}
	}
	return v
}

// deliver checks the records that a request has found, and returns them.
func (n *node) deliver(f *fetch) (got []job) {
	for _, d := range f.deliveries {
		got = append(got, jobsIn(f.Group, d.Source.Number, d.Found)...)
	}
	for _, j := range got {
		if at := n.jobs[j].doneAt; at != 0 && at < f.began {
			n.violated("node %d delivers %v, which was done before the request", n.id, j)
		}
		l := f.locks[j]
		if i := slices.IndexFunc(l.rivals, func(o *lock) bool { return o.delivered }); i >= 0 {
			n.violated("%v has two holders on node %d: %v and %v", j, n.id, l.rivals[i].holder, l.holder)
		}
		l.delivered = true
		n.checkUnreserved(f, j)
	}
	n.stats.Deliveries += len(got)
	return got
}

// applied returns the acknowledgements of a request that the machine has not refused.
func (r *AckRequest) applied() *AckRequest {
	acks := slices.DeleteFunc(slices.Clone(r.Acks), func(a Acks) bool { return a.Refused })
	if r.Atomic && len(acks) < len(r.Acks) {
		acks = nil
	}
	return &AckRequest{Group: r.Group, Acks: acks}
}

// ignores reports whether the machine has ignored the acknowledgement of a job, because the job was done.
func (r *AckRequest) ignores(j job) bool {
	return !r.Atomic && slices.ContainsFunc(r.Acks, func(a Acks) bool { return a.Partition == j.partition && j.offset < a.Start })
}

// applyAcks ends and renews locks, as the machine has just done for a request.
func (n *node) applyAcks(f *fetch) *verdict {
	v, applied := &verdict{results: f.results}, f.applied()
	n.stats.RefusedAcks += len(f.Acks) - len(applied.Acks)
	own := func(l *lock) bool { return l.holder.Name == f.Holder }
	for o := Accept; o <= Postpone; o++ {
		for _, j := range slices.DeleteFunc(applied.jobs(o), f.ignores) {
			if !slices.ContainsFunc(n.locks[j], own) {
				restored := f.holder.Receipts && (n.hasReceipt(j, f.holder) || !n.modelled())
				if !restored {
					n.violated("node %d lets %s acknowledge %v without a lock", n.id, f.Holder, j)
				}
				n.stats.RestoredReceipts++
			}
			switch o {
			case Accept:
				v.accepted = append(v.accepted, j)
			case Reject:
				v.rejected = append(v.rejected, j)
			case Release, Postpone:
				n.reserve(v, j, "", n.now+f.leastDelay())
				if f.leastDelay() > 0 {
					n.stats.Delays++
				}
			case Renew:
				n.renew(j, own)
				continue
			}
			n.endLocks(j, own)
		}
	}
	return v
}

// renew renews the last lock of a job that matches.
func (n *node) renew(j job, matches func(*lock) bool) {
	n.stats.Renewals++
	for _, l := range slices.Backward(n.locks[j]) {
		if matches(l) {
			l.until = n.now + ShareGroups[j.group].Lock
			return
		}
	}
}

// checkAcknowledged checks that the log has the acknowledgements of a request that has succeeded.
func (n *node) checkAcknowledged(f *fetch, v *verdict) {
	redrivenSince := func(j job) bool { return n.jobs[j].redrivenAt >= f.began }
	for _, j := range slices.DeleteFunc(slices.Concat(v.accepted, v.rejected), redrivenSince) {
		if n.jobs[j].outcome == 0 && n.modelled() {
			n.violated("node %d confirms the acknowledgement of %v, which is not in the log", n.id, j)
		}
	}
	for _, j := range slices.DeleteFunc(f.applied().jobs(Accept), redrivenSince) {
		n.markDone(j, n.jobs[j])
	}
}

// markDone saves the state of a job that is done.
func (w *world) markDone(j job, s jobState) {
	if s.doneAt == 0 {
		s.doneAt = w.count
	}
	w.jobs[j] = s
}

// addJobs records what the records of a committed entry mean for share groups.
func (w *world) addJobs(records []*record) {
	var wanted []job // their results must be in the entry
	for _, r := range records {
		if v := w.verdicts[r.name]; v != nil {
			w.addRetries(v)
			w.addOutcomes(v.accepted, Accept)
			w.addOutcomes(v.rejected, Reject)
			w.stats.Acceptances += len(v.accepted)
			w.stats.Rejections += len(v.rejected)
			if v.results {
				wanted = append(wanted, v.accepted...)
			}
		}
	}
	for _, r := range records {
		o, exists := w.outputs[r.name]
		if !exists {
			continue
		}
		i := slices.Index(wanted, o.job)
		if o.kind == result && i < 0 {
			w.violated("entry %d has the result of %v without its acknowledgement", r.index, o.job)
		}
		if o.kind == result {
			wanted = slices.Delete(wanted, i, i+1)
		}
		w.addOutput(o)
	}
	if len(wanted) > 0 {
		w.violated("entry %d accepts %v without its result", records[0].index, wanted[0])
	}
}

func (w *world) addOutcomes(jobs []job, o Outcome) {
	for _, j := range jobs {
		s := w.jobs[j]
		if s.outcome != 0 || s.output != "" {
			w.violated("%v is acknowledged again after %+v", j, s)
		}
		s.outcome = o
		w.markDone(j, s)
	}
}

func (w *world) addOutput(o output) {
	s := w.jobs[o.job]
	switch {
	case s.output != "":
		w.violated("%v has a %s after a %s", o.job, o.kind, s.output)
	case o.kind == result:
		w.stats.Results++
	case s.outcome == Reject || s.outcome == 0 && w.exhausted(o.job):
		w.stats.DeadLetters++
	default:
		w.violated("%v has a dead letter without a reason: %+v, %d deliveries", o.job, s, w.attempts[o.job])
	}
	s.output = o.kind
	w.markDone(o.job, s)
}

// exhausted reports whether a job may have reached the limit of deliveries.
func (w *world) exhausted(j job) bool {
	return w.attempts[j]-w.jobs[j].earlierAttempts >= ShareGroups[j.group].DeliveryLimit
}

// checkDrained checks all records of a source in which a group has no backlog. listed has its failed offsets.
func (w *world) checkDrained(group int, source Source, listed []Range) {
	for _, r := range w.known(source.Number).records[:source.until(group)] {
		j := job{group, source.Number, r.offset}
		s := w.jobs[j]
		failed := s.outcome == Reject || w.exhausted(j)
		switch {
		case s.outcome == Accept || s.output == deadLetter:
		case s.outcome != Reject && w.mayLack(r):
			if r.aborted() && w.attempts[j] == 0 {
				w.stats.SkippedAborts++
			}
		case !failed:
			w.violated("%v is lost after %d deliveries: %v", j, w.attempts[j], r)
		case ShareGroups[group].DeadLetters:
			w.violated("%v is done without its dead letter", j)
		}
		isListed := slices.ContainsFunc(listed, func(l Range) bool { return l.First <= j.offset && j.offset < l.End })
		if s.outcome != Accept && !w.mayLack(r) && !isListed {
			w.violated("%v is given up, but not listed as failed", j)
		}
		if s.outcome == 0 && w.exhausted(j) {
			w.stats.Exhausted++
		}
	}
}
