package sim

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/storage/batch"
)

// This file has the model of share groups (KIP-932). A job is a record as one group sees it, a queue is a share
// partition, and a result is a record that a worker produces atomically with its acknowledgement. The file checks these
// guarantees:
//
//   - In the end, no queue has a backlog, and each record that still exists was accepted, was rejected, or has reached
//     the delivery limit.
//   - A request gets no record that was done when the request began.
//   - Within a term, no two holders get a record with locks that overlap.
//   - A record has at most one result or dead letter, unless it is redriven. A result is in the log exactly if its
//     acknowledgement is.
//
// The model follows the committed entries, so it also holds after a disaster.

// job identifies a record as a unit of work for one share group.
type job struct {
	group     int
	partition uint32
	offset    uint64
}

func (j job) String() string {
	return fmt.Sprintf("offset %d of partition %d in share group %d", j.offset, j.partition, j.group)
}

// jobState is the model's state of one record in a share group, derived from committed entries and from responses.
type jobState struct {
	outcome share.Outcome // share.Accept, share.Reject, or 0
	output  outputKind    // whether a worker's result or a dead letter was written for it; "": neither
	doneAt  uint64        // number of the simulation event that first showed the record as done; 0: none

	// reservations are the record's committed locks and retry delays, oldest first.
	reservations []reservation
	// redrivenAt is the number of the event in which the failed record was last made available again (redriven).
	redrivenAt uint64
	// earlierAttempts counts the deliveries before that, which no longer count towards the delivery limit.
	earlierAttempts int
}

// outputKind says what processing a share group's record has produced: a worker's result, or a dead letter.
type outputKind string

const (
	result     outputKind = "result"
	deadLetter outputKind = "dead letter"
)

// output describes a record that was written because a share group processed another record, the job. It is either the
// worker's result or a dead letter.
type output struct {
	job  job
	kind outputKind
}

// resultFormat formats the value that a worker produces for a processed record: its share group, partition and offset.
const resultFormat = "result %d %d %d"

// parseOutput determines which share group record has caused r to be written. If r is a worker's result, its value says
// so. Otherwise r is a dead letter, and its headers say so.
func (n *node) parseOutput(r *batch.Record) output {
	var j job
	if _, err := fmt.Sscanf(string(r.Value), resultFormat, &j.group, &j.partition, &j.offset); err == nil {
		return output{j, result}
	}
	headers := map[string]string{}
	for _, h := range r.Headers {
		headers[strings.TrimPrefix(string(h.Key), "__dlq.errors.")] = string(h.Value)
	}
	var index int32
	id := headers["group"] + " " + headers["partition"] + " " + headers["offset"]
	_, err := fmt.Sscanf(id, "q%d %d %d", &j.group, &index, &j.offset)
	// Convert the topic and partition index to the cluster-wide partition number.
	number := slices.IndexFunc(n.partitions, func(p *partition) bool {
		return p.topic == headers["topic"] && p.index == index
	})
	// Prefer the node's metadata, because the model may be missing entries that are corrupt on this node.
	if t, _ := n.core.Catalog().Lookup(headers["topic"]); int(index) < len(t.Partitions) {
		number = int(t.Partitions[index])
	}
	if err != nil || number < 0 {
		n.failRun("node %d writes a dead letter with the headers %v", n.id, headers)
	}
	j.partition = uint32(number)
	return output{j, deadLetter}
}

// shareRequest describes a share group request in progress, such as a fetch or an acknowledgement, for the checks.
type shareRequest struct {
	group   int
	began   uint64 // number of the simulator event in which the request reached the node
	viaHTTP bool   // as in the HTTP API, locks are durable, and acknowledgements succeed or fail together
	acks    []heldJob
	delay   *time.Duration // if not nil, replaces the group's retry backoff
	results bool           // the request also appends an output record for each record that it accepts

	// ignoredBefore has each share partition's start offset. The coordinator ignores acknowledgements below it.
	ignoredBefore map[uint32]uint64
	// locks are the record locks that the request acquired in its last attempt, at the time lockedAt. The simulator
	// numbers all durable locks and retry delays in order, and lastReservation is the highest number at that time.
	locks           map[job]*lock
	lockedAt        time.Duration
	lastReservation int
}

// ignores reports whether the coordinator has ignored the request's acknowledgement of j, because j was already done.
func (f *shareRequest) ignores(j job) bool { return j.offset < f.ignoredBefore[j.partition] }

// shareDecision is what the coordinator has decided about a share group's records in one state change. The model
// applies it when the change is committed.
type shareDecision struct {
	accepted, rejected []job
	results            bool // each accepted job has a result record
	// reservations are new durable locks and retry delays.
	reservations []reservation
	// redriven are failed records that become available for delivery again.
	redriven []redrivenJob
}

// queueHistory records what the coordinators have done for share groups, whether or not it was committed. Unlike the
// rest of the model, it is kept when the cluster is lost and restored.
type queueHistory struct {
	firstShareGroup int           // workers use the groups from this number on
	shareGroups     []*shareGroup // the groups that are set up in the current cluster
	// The simulator gives each record a unique name, to recognize it when it is committed. shareDecisions has what a
	// coordinator decided in each state change, by the name of the first record that the change wrote.
	shareDecisions  map[string]*shareDecision
	outputs         map[string]output // workers' results and dead letters, by record name
	attempts        map[job]int       // how many deliveries of each record may count towards the limit
	lastReservation int               // the serial number of the newest lock or retry delay
}

func newQueueHistory() queueHistory {
	return queueHistory{
		shareDecisions: map[string]*shareDecision{},
		outputs:        map[string]output{},
		attempts:       map[job]int{},
	}
}

// lock models a worker's acquisition lock on one record of a share group, within one leader's term.
type lock struct {
	holder    share.Holder
	until     time.Duration
	delivered bool
	// rivals are the other locks that existed on the same record at the same time as this one. The run fails if the
	// record is delivered both under this lock and under a rival.
	rivals []*lock
}

// jobsIn expands offset ranges of a partition into one job for each offset, for the given share group.
func jobsIn(group int, partition uint32, ranges []share.Range) (jobs []job) {
	for _, r := range ranges {
		for offset := r.First; offset < r.End; offset++ {
			jobs = append(jobs, job{group, partition, offset})
		}
	}
	return jobs
}

// addLocks adds the record locks that a share group request has just acquired to the model, and checks the delivery
// limit.
func (n *node) addLocks(f *shareRequest, h share.Holder, deliveries []share.Delivery, v *shareDecision) {
	f.lockedAt = n.now
	f.lastReservation = n.lastReservation
	settings := shareSettings[f.group]
	f.locks = map[job]*lock{}
	for _, d := range deliveries {
		if slices.ContainsFunc(d.Locked, func(r share.Range) bool { return r.Deliveries > settings.DeliveryLimit }) {
			n.failRun("share group %d exceeds its limit of deliveries in partition %d: %v",
				f.group, d.Partition, d.Locked)
		}
		for _, j := range jobsIn(f.group, d.Partition, d.Locked) {
			// Drop expired locks. The remaining ones are rivals of the new lock: only one of them may lead to a
			// delivery.
			n.endLocks(j, func(l *lock) bool { return n.now >= l.until })
			l := &lock{holder: h, until: n.now + settings.Lock, rivals: slices.Clone(n.locks[j])}
			for _, rival := range l.rivals {
				rival.rivals = append(rival.rivals, l)
			}
			n.locks[j], f.locks[j] = append(n.locks[j], l), l
			n.attempts[j]++
			if f.viaHTTP {
				// An HTTP worker's lock is stored in the log, and must survive a change of leader.
				n.reserve(v, j, h.Name, l.until)
			}
		}
	}
}

// endLocks removes from the model those locks on the share group record j for which matches returns true.
func (n *node) endLocks(j job, matches func(*lock) bool) {
	n.locks[j] = slices.DeleteFunc(n.locks[j], matches)
	if len(n.locks[j]) == 0 {
		delete(n.locks, j)
	}
}

// settleLocks removes unused locks from the simulator's model. A share fetch first locks offsets, and then reads them.
// A lock is unused if its offset has no record, or if the read stopped before that offset.
func (n *node) settleLocks(f *shareRequest, deliveries []share.Delivery, v *shareDecision) {
	for _, d := range deliveries {
		found := jobsIn(f.group, d.Partition, d.Found)
		for _, j := range jobsIn(f.group, d.Partition, d.Locked) {
			l := f.locks[j]
			// Skip the lock if its record was found, or if it has already expired or ended.
			if slices.Contains(found, j) || n.now >= l.until || !slices.Contains(n.locks[j], l) {
				continue
			}
			n.endLocks(j, func(o *lock) bool { return o == l })
			// The record was not delivered, so take back the attempt. An HTTP worker's lock, however, is in the log,
			// and returns if its release is not committed. So keep that attempt, and add the release (time 0) to v.
			if f.viaHTTP {
				n.reserve(v, j, l.holder.Name, 0)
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
}

// deliver checks the records that a share fetch returns for one partition: each must be locked by this request, not
// done, and not held by another worker. It returns the delivered jobs.
func (n *node) deliver(f *shareRequest, partition uint32, locked []share.Range, framed []byte) []job {
	got := jobsIn(f.group, partition, locked)
	n.checkDelivered(got, framed)
	for _, j := range got {
		if at := n.jobs[j].doneAt; at != 0 && at < f.began {
			n.failRun("node %d delivers %v, which was done before the request", n.id, j)
		}
		l := f.locks[j]
		if l == nil {
			n.failRun("node %d delivers %v without a lock", n.id, j)
		}
		// Rivals are other locks that existed on the record at the same time. Only one of them may lead to a delivery.
		if i := slices.IndexFunc(l.rivals, func(o *lock) bool { return o.delivered }); i >= 0 {
			n.failRun("%v has two holders on node %d: %v and %v", j, n.id, l.rivals[i].holder, l.holder)
		}
		l.delivered = true
		// The record must not have had a durable lock, or a pending retry delay.
		n.checkUnreserved(f, j)
	}
	n.stats.Deliveries += len(got)
	return got
}

// checkDelivered checks that the batches in a share fetch response contain the right record for each job, and that the
// group's isolation level permits it.
func (n *node) checkDelivered(jobs []job, framed []byte) {
	if len(jobs) == 0 || !n.modelIsCurrent() {
		return
	}
	p, names := n.world.modelOf(jobs[0].partition), map[uint64]string{}
	for len(framed) > 0 {
		b, rest, err := batch.ParseFrame(framed)
		records, malformed := p.decode(b.Body, b.Offset)
		if err != nil || malformed != nil || b.Checksum != batch.Checksum(b.Body) {
			n.failRun("node %d delivers a damaged batch for %v: %v", n.id, jobs[0], cmp.Or(err, malformed))
		}
		for _, r := range records {
			names[r.offset] = r.name
		}
		framed = rest
	}
	for _, j := range jobs {
		r := p.at(j.offset)
		wrongRecord := r == nil || r.name != names[j.offset]
		if wrongRecord || shareSettings[j.group].Committed && (r.aborted() || r.openAt(n.lastCommitted)) {
			n.failRun("node %d delivers %.20q as %v, which is %v", n.id, names[j.offset], j, r)
		}
	}
}

// applyAcks updates the simulator's model after the coordinator has applied a worker's acknowledgements. f is what the
// worker sent, and request has the coordinator's error for each partition. v collects the changes that count only once
// they are committed.
func (n *node) applyAcks(f *shareRequest, request *share.AckRequest, v *shareDecision) {
	n.tracef("%d: acknowledges in share group %d: %v", n.id, f.group, f.acks)
	refused := map[uint32]bool{}
	for _, a := range request.Acks {
		if a.Err != nil {
			refused[a.Partition] = true
		}
	}
	n.stats.RefusedAcks += len(refused)
	if f.viaHTTP && len(refused) > 0 {
		// An HTTP worker's acknowledgements succeed or fail together.
		return
	}
	v.results = f.results
	// Skip refused partitions, and records that were done already, which the coordinator ignores.
	for _, a := range f.acks {
		if !refused[a.job.partition] && !f.ignores(a.job) {
			n.applyAck(f, a, v)
		}
	}
}

// applyAck checks that the worker held a lock on the record that it has acknowledged, adds the outcome to v, and ends
// or renews the lock.
func (n *node) applyAck(f *shareRequest, a heldJob, v *shareDecision) {
	j := a.job
	own := func(l *lock) bool { return l.holder.Name == a.holder }
	if !slices.ContainsFunc(n.locks[j], own) {
		// An HTTP worker's lock is durable, so an earlier leader may have granted it.
		restored := f.viaHTTP && (!n.modelIsCurrent() || n.hasReceipt(j, a.holder, n.core.BasicStatus().Term))
		if !restored {
			n.failRun("node %d lets %s acknowledge %v without a lock", n.id, a.holder, j)
		}
		n.stats.RestoredReceipts++
	}
	switch a.outcome {
	case share.Accept:
		v.accepted = append(v.accepted, j)
	case share.Reject:
		v.rejected = append(v.rejected, j)
	case share.Release, share.Postpone:
		// No worker may get the record until its retry delay has passed.
		n.reserve(v, j, "", n.now+f.leastDelay())
		if f.leastDelay() > 0 {
			n.stats.Delays++
		}
	case share.Renew:
		n.renew(j, own)
		return
	}
	n.endLocks(j, own)
}

// renew extends the newest matching lock on j by the share group's lock duration.
func (n *node) renew(j job, matches func(*lock) bool) {
	n.stats.Renewals++
	for _, l := range slices.Backward(n.locks[j]) {
		if matches(l) {
			l.until = n.now + shareSettings[j.group].Lock
			return
		}
	}
}

// checkAcknowledged runs when the response to the share group request f confirms a worker's acknowledgements. It checks
// that each Accept and Reject is committed in the log. It marks the accepted records as done, so that a later delivery
// fails the run.
func (n *node) checkAcknowledged(f *shareRequest, confirmed []heldJob) {
	for _, a := range confirmed {
		s := n.jobs[a.job]
		// Skip outcomes that are not final, and records that were made available again (redriven) during the request.
		if s.redrivenAt >= f.began || a.outcome != share.Accept && a.outcome != share.Reject {
			continue
		}
		// Outcome 0 means that the simulator has seen no committed acknowledgement. That is allowed if the coordinator
		// has ignored it because the record was already done, or if the simulator lags behind the node's log.
		if s.outcome == 0 && !f.ignores(a.job) && n.modelIsCurrent() {
			n.failRun("node %d confirms the acknowledgement of %v, which is not in the log", n.id, a.job)
		}
		if a.outcome == share.Accept {
			n.markDone(a.job, s)
		}
	}
}

// markDone stores s as the state of the share group record j, and marks the record as done as of the current event,
// unless it was done before. No later request may get the record.
func (w *world) markDone(j job, s jobState) {
	if s.doneAt == 0 {
		s.doneAt = w.eventCount
	}
	w.jobs[j] = s
}

// addJobs applies the records of one committed entry to the simulator's model of share groups. When a worker accepts a
// record (a job), it may also produce an output record (the result). addJobs checks that the acceptance and the result
// are in the same entry.
func (w *world) addJobs(records []*record) {
	var wanted []job // their results must be in the entry
	// First apply the coordinator's records, which store the acknowledgements.
	for _, r := range records {
		if v := w.shareDecisions[r.name]; v != nil {
			w.addRetries(v)
			w.addOutcomes(v.accepted, share.Accept)
			w.addOutcomes(v.rejected, share.Reject)
			w.stats.Acceptances += len(v.accepted)
			w.stats.Rejections += len(v.rejected)
			if v.results {
				wanted = append(wanted, v.accepted...)
			}
		}
	}
	// Then match each result with an accepted job.
	for _, r := range records {
		o, exists := w.outputs[r.name]
		if !exists {
			continue
		}
		i := slices.Index(wanted, o.job)
		if o.kind == result && i < 0 {
			w.failRun("entry %d has the result of %v without its acknowledgement", r.index, o.job)
		}
		if o.kind == result {
			wanted = slices.Delete(wanted, i, i+1)
		}
		w.addOutput(o)
	}
	if len(wanted) > 0 {
		w.failRun("entry %d accepts %v without its result", records[0].index, wanted[0])
	}
}

// addOutcomes records the committed acceptance or rejection of share group records, none of which may be done already.
func (w *world) addOutcomes(jobs []job, o share.Outcome) {
	for _, j := range jobs {
		s := w.jobs[j]
		if s.outcome != 0 || s.output != "" {
			w.failRun("%v is acknowledged again after %+v", j, s)
		}
		s.outcome = o
		w.markDone(j, s)
	}
}

// addOutput marks a share group's record as done, because its output was committed: either a worker's result or a dead
// letter. It fails the run if the record already has an output.
func (w *world) addOutput(o output) {
	s := w.jobs[o.job]
	switch {
	case s.output != "":
		w.failRun("%v has a %s after a %s", o.job, o.kind, s.output)
	case o.kind == result:
		w.stats.Results++
	case s.outcome == share.Reject || s.outcome == 0 && w.exhausted(o.job):
		// The dead letter is justified: the record was rejected, or reached the delivery limit without an outcome.
		w.stats.DeadLetters++
	default:
		w.failRun("%v has a dead letter without a reason: %+v, %d deliveries", o.job, s, w.attempts[o.job])
	}
	s.output = o.kind
	w.markDone(o.job, s)
}

// exhausted reports whether the record j may have reached its share group's delivery limit. Attempts from before an
// operator last requeued the record do not count.
func (w *world) exhausted(j job) bool {
	return w.attempts[j]-w.jobs[j].earlierAttempts >= shareSettings[j.group].DeliveryLimit
}

// checkDrained checks a share partition that has no backlog: each remaining record must have been accepted or have
// failed. A failed record must be in failedRanges, which the server has reported. It must also have a dead letter if
// the group writes them.
func (w *world) checkDrained(group int, q *coordinator.Queue, failedRanges []api.JobRange) {
	for _, r := range w.modelOf(q.Partition.Number()).records[:q.End] {
		j := job{group, q.Partition.Number(), r.offset}
		s := w.jobs[j]
		failed := s.outcome == share.Reject || w.exhausted(j)
		switch {
		case s.outcome == share.Accept || s.output == deadLetter:
			// The record is done.
		case s.outcome != share.Reject && w.mayBeRemoved(r):
			// The group may have skipped the record, because it was deleted, aborted or compacted away.
			if r.aborted() && w.attempts[j] == 0 {
				w.stats.SkippedAborts++
			}
		case !failed:
			w.failRun("%v is lost after %d deliveries: %v", j, w.attempts[j], r)
		case shareSettings[group].DeadLetters.Topic != "":
			w.failRun("%v is done without its dead letter", j)
		}
		isListed := slices.ContainsFunc(failedRanges, func(l api.JobRange) bool {
			return l.First <= j.offset && j.offset <= l.Last
		})
		if s.outcome != share.Accept && !w.mayBeRemoved(r) && !isListed {
			w.failRun("%v is given up, but not listed as failed", j)
		}
		if s.outcome == 0 && w.exhausted(j) {
			w.stats.Exhausted++
		}
	}
}
