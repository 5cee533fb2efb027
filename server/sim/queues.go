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
	outcome     share.Outcome // share.Accept, share.Reject, or 0
	output      outputKind    // whether a worker's result or a dead letter was written for it; "": neither
	doneAtEvent uint64        // number of the simulation event that first showed the record as done; 0: none

	// reservations are the record's committed locks and retry delays, oldest first.
	reservations []reservation
	// redrivenAtEvent is the number of the event in which the failed record was last made available again (redriven).
	redrivenAtEvent uint64
	// earlierAttempts counts the deliveries before that, which no longer count towards the delivery limit.
	earlierAttempts int
}

// hasFailed reports whether a share group may give up on the record j: a worker has rejected it, or it has reached the
// delivery limit without being accepted.
func (w *world) hasFailed(j job) bool {
	outcome := w.jobs[j].outcome
	return outcome == share.Reject || outcome == 0 && w.exhausted(j)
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
	group        int
	beganAtEvent uint64 // number of the simulator event in which the request reached the node
	viaHTTP      bool   // as in the HTTP API, locks are durable, and acknowledgements succeed or fail together
	acks         []heldJob
	delay        *time.Duration // if not nil, replaces the group's retry backoff
	results      bool           // the request also appends an output record for each record that it accepts

	// ignoredBefore has each share partition's start offset. The coordinator ignores acknowledgements below it.
	ignoredBefore map[uint32]uint64
	// The remaining fields describe the request's last attempt to acquire records.
	locks           map[job]*lock
	lockedAt        time.Duration
	lastReservation int // the serial number of the newest durable lock or retry delay at that time
}

// ignores reports whether the coordinator has ignored the request's acknowledgement of j, because j was already done.
func (req *shareRequest) ignores(j job) bool { return j.offset < req.ignoredBefore[j.partition] }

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

// shareActivity records what the coordinators have done for share groups, whether or not it was committed. Unlike the
// rest of the model, it is kept when the cluster is lost and restored.
type shareActivity struct {
	firstShareGroup int           // workers use the groups from this number on
	shareGroups     []*shareGroup // the groups that are set up in the current cluster
	// The simulator gives each record a unique name, to recognize it when it is committed. shareDecisions has what a
	// coordinator decided in each state change, by the name of the first record that the change wrote.
	shareDecisions  map[string]*shareDecision
	outputs         map[string]output // workers' results and dead letters, by record name
	attempts        map[job]int       // how many deliveries of each record may count towards the limit
	lastReservation int               // the serial number of the newest lock or retry delay
}

func newShareActivity() shareActivity {
	return shareActivity{
		shareDecisions: map[string]*shareDecision{},
		outputs:        map[string]output{},
		attempts:       map[job]int{},
	}
}

// lock models a worker's acquisition lock on one record of a share group, within one leader's term.
type lock struct {
	job       job
	holder    share.Holder
	until     time.Duration
	delivered bool
	// rivals are the other locks that existed at the same time as this one on the same record or, with order by key, on
	// the same key. The run fails if both this lock and a rival lead to a delivery.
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
func (n *node) addLocks(req *shareRequest, h share.Holder, deliveries []share.Delivery, decision *shareDecision) {
	req.lockedAt = n.now
	req.lastReservation = n.lastReservation
	settings := shareSettings[req.group]
	req.locks = map[job]*lock{}
	for _, d := range deliveries {
		if slices.ContainsFunc(d.Locked, func(r share.Range) bool { return r.Deliveries > settings.DeliveryLimit }) {
			n.failRun("share group %d exceeds its delivery limit in partition %d: %v",
				req.group, d.Partition, d.Locked)
		}
		for _, j := range jobsIn(req.group, d.Partition, d.Locked) {
			// Drop expired locks. The remaining ones are rivals of the new lock: only one of them may lead to a
			// delivery.
			n.endLocks(j, func(l *lock) bool { return n.now >= l.until })
			l := &lock{job: j, holder: h, until: n.now + settings.LockDuration}
			l.rivals = slices.Concat(n.locks[j], locksOfKey(n, j))
			for _, rival := range l.rivals {
				rival.rivals = append(rival.rivals, l)
			}
			n.locks[j] = append(n.locks[j], l)
			req.locks[j] = l
			n.attempts[j]++
			if req.viaHTTP {
				// An HTTP worker's lock is stored in the log, and must survive a change of leader.
				n.reserve(decision, reservation{job: j, holder: h.Name, until: l.until})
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
func (n *node) settleLocks(req *shareRequest, deliveries []share.Delivery, decision *shareDecision) {
	for _, d := range deliveries {
		found := jobsIn(req.group, d.Partition, d.Found)
		for _, j := range jobsIn(req.group, d.Partition, d.Locked) {
			l := req.locks[j]
			// Skip the lock if its record was found, or if it has already expired or ended.
			if slices.Contains(found, j) || n.now >= l.until || !slices.Contains(n.locks[j], l) {
				continue
			}
			n.endLocks(j, func(o *lock) bool { return o == l })
			// The record was not delivered, so take back the attempt. An HTTP worker's lock, however, is in the log,
			// and returns if its release is not committed. So keep that attempt, and only record the release.
			if req.viaHTTP {
				n.reserve(decision, reservation{job: j, holder: l.holder.Name, until: 0})
			} else {
				n.attempts[j]--
			}
			if j.offset < d.ReadUpTo {
				n.stats.Gaps++
			} else {
				n.stats.ReleasedUnread++
			}
		}
	}
}

// checkDeliveries checks the records that a share fetch returns for one partition: each must be locked by this request,
// not done, and not held by another worker. It returns the delivered jobs.
func (n *node) checkDeliveries(req *shareRequest, partition uint32, locked []share.Range, framed []byte) []job {
	got := jobsIn(req.group, partition, locked)
	n.checkDelivered(got, framed)
	for _, j := range got {
		if at := n.jobs[j].doneAtEvent; at != 0 && at < req.beganAtEvent {
			n.failRun("node %d delivers %v, which was done before the request", n.id, j)
		}
		l := req.locks[j]
		if l == nil {
			n.failRun("node %d delivers %v without a lock", n.id, j)
		}
		// Rivals are other locks that existed on the record at the same time. Only one of them may lead to a delivery.
		if i := slices.IndexFunc(l.rivals, func(o *lock) bool { return o.delivered }); i >= 0 {
			if other := l.rivals[i].job; other != j {
				n.failRun("node %d delivers %v while offset %d with the same key is locked", n.id, j, other.offset)
			}
			n.failRun("%v has two holders on node %d: %v and %v", j, n.id, l.rivals[i].holder, l.holder)
		}
		l.delivered = true
		// The record must not have had a durable lock, or a pending retry delay.
		n.checkUnreserved(req, j)
		checkTurn(n, req, j)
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
	p := n.world.modelOf(jobs[0].partition)
	names := map[uint64]string{}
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
		if wrongRecord || shareSettings[j.group].ReadCommitted && (r.aborted() || r.openAt(n.lastCommitted)) {
			n.failRun("node %d delivers %.20q as %v, which is %v", n.id, names[j.offset], j, r)
		}
	}
}

// applyAcks updates the simulator's model after the coordinator has applied a worker's acknowledgements. applied has
// the coordinator's error for each partition. decision collects the changes that count only once they are committed.
func (n *node) applyAcks(req *shareRequest, applied *share.AckRequest, decision *shareDecision) {
	n.tracef("%d: acknowledges in share group %d: %v", n.id, req.group, req.acks)
	refused := map[uint32]bool{}
	for _, a := range applied.Acks {
		if a.Err != nil {
			refused[a.Partition] = true
		}
	}
	n.stats.RefusedAcks += len(refused)
	if req.viaHTTP && len(refused) > 0 {
		// An HTTP worker's acknowledgements succeed or fail together.
		return
	}
	decision.results = req.results
	// Skip refused partitions, and records that were done already, which the coordinator ignores.
	for _, a := range req.acks {
		if !refused[a.job.partition] && !req.ignores(a.job) {
			n.applyAck(req, a, decision)
		}
	}
}

// applyAck checks that the worker held a lock on the record that it has acknowledged, adds the outcome to the
// coordinator's decision, and ends or renews the lock.
func (n *node) applyAck(req *shareRequest, a heldJob, decision *shareDecision) {
	j := a.job
	own := func(l *lock) bool { return l.holder.Name == a.holder }
	if !slices.ContainsFunc(n.locks[j], own) {
		// An HTTP worker's lock is durable, so an earlier leader may have granted it.
		restored := req.viaHTTP && (!n.modelIsCurrent() || n.hasReceipt(j, a.holder, n.core.BasicStatus().Term))
		if !restored {
			n.failRun("node %d lets %s acknowledge %v without a lock", n.id, a.holder, j)
		}
		n.stats.RestoredReceipts++
	}
	switch a.outcome {
	case share.Accept:
		decision.accepted = append(decision.accepted, j)
	case share.Reject:
		decision.rejected = append(decision.rejected, j)
		n.reserve(decision, reservation{job: j}) // the receipt stays used up even if a redrive clears the outcome
	case share.Release, share.Postpone:
		// No worker may get the record until its retry delay has passed.
		n.reserve(decision, reservation{job: j, until: n.now + req.leastDelay()})
		if req.leastDelay() > 0 {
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
			l.until = n.now + shareSettings[j.group].LockDuration
			return
		}
	}
}

// checkAcknowledged runs when the response to a share group request confirms a worker's acknowledgements. It checks
// that each Accept and Reject is committed in the log. It marks the accepted records as done, so that a later delivery
// fails the run.
func (n *node) checkAcknowledged(req *shareRequest, confirmed []heldJob) {
	for _, a := range confirmed {
		s := n.jobs[a.job]
		isFinal := a.outcome == share.Accept || a.outcome == share.Reject
		requeuedMeanwhile := s.redrivenAtEvent >= req.beganAtEvent
		if !isFinal || requeuedMeanwhile {
			continue
		}
		// The coordinator ignores the acknowledgement of a record that is already done.
		committed := s.outcome != 0
		if !committed && !req.ignores(a.job) && n.modelIsCurrent() {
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
	if s.doneAtEvent == 0 {
		s.doneAtEvent = w.eventCount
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
		if decision := w.shareDecisions[r.name]; decision != nil {
			w.addRetries(decision)
			w.addOutcomes(decision.accepted, share.Accept)
			w.addOutcomes(decision.rejected, share.Reject)
			w.stats.Acceptances += len(decision.accepted)
			w.stats.Rejections += len(decision.rejected)
			if decision.results {
				wanted = append(wanted, decision.accepted...)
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
	case w.hasFailed(o.job):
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
