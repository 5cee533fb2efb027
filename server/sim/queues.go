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
	outcome share.Outcome // share.Accept, share.Reject, or 0
	output  outputKind    // "": it has none
	doneAt  uint64        // number of the first event that has shown that the job is done; 0: none

	reservations    []reservation
	redrivenAt      uint64 // number of the event that has shown its last redrive
	earlierAttempts int    // before that redrive
}

type outputKind string

const (
	result     outputKind = "result"
	deadLetter outputKind = "dead letter"
)

// output is a record for outputTopic.
type output struct {
	job  job
	kind outputKind
}

// resultFormat is the value of a result: the group, the partition and the offset of its job.
const resultFormat = "result %d %d %d"

// parseOutput returns the job that a result names in its value, or a dead letter in its headers.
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
	_, err := fmt.Sscanf(headers["group"]+" "+headers["partition"]+" "+headers["offset"], "q%d %d %d", &j.group, &index, &j.offset)
	number := slices.IndexFunc(n.partitions, func(p *partition) bool { return p.topic == headers["topic"] && p.index == index })
	if t, _ := n.core.Catalog().Lookup(headers["topic"]); int(index) < len(t.Partitions) { // the model may lag behind a damaged node
		number = int(t.Partitions[index])
	}
	if err != nil || number < 0 {
		n.violated("node %d writes a dead letter with the headers %v", n.id, headers)
	}
	j.partition = uint32(number)
	return output{j, deadLetter}
}

// shareRequest is what the model knows about a request of a share group.
type shareRequest struct {
	group    int
	began    uint64 // number of the event
	receipts bool   // its locks are durable, and its acknowledgements succeed or fail together
	acks     []heldJob
	delay    *time.Duration // replaces the group's backoff
	results  bool           // each accepted job has a result

	// ignoredBefore has the start of each queue at the time of a member's acknowledgements.
	ignoredBefore map[uint32]uint64
	// The locks of the request's last attempt, with the time and the number of the last reservation when it took them.
	locks           map[job]*lock
	lockedAt        time.Duration
	lastReservation int
}

// ignores reports whether the machine has ignored the acknowledgement of a job, because the job was done.
func (f *shareRequest) ignores(j job) bool { return j.offset < f.ignoredBefore[j.partition] }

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
	shareGroups     []*shareGroup       // that are set up in the present cluster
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
	holder    share.Holder
	until     time.Duration
	delivered bool
	rivals    []*lock // the locks that overlap with it
}

// jobsIn returns the jobs of a group in ranges of a partition.
func jobsIn(group int, partition uint32, ranges []share.Range) (jobs []job) {
	for _, r := range ranges {
		for offset := r.First; offset < r.End; offset++ {
			jobs = append(jobs, job{group, partition, offset})
		}
	}
	return jobs
}

// addLocks records the locks that a request has just got.
func (n *node) addLocks(f *shareRequest, h share.Holder, deliveries []share.Delivery, v *verdict) {
	f.lockedAt = n.now
	f.lastReservation = n.lastReservation
	settings := shareSettings[f.group]
	f.locks = map[job]*lock{}
	for _, d := range deliveries {
		if slices.ContainsFunc(d.Locked, func(r share.Range) bool { return r.Deliveries > settings.DeliveryLimit }) {
			n.violated("share group %d exceeds its limit of deliveries in partition %d: %v", f.group, d.Partition, d.Locked)
		}
		for _, j := range jobsIn(f.group, d.Partition, d.Locked) {
			n.endLocks(j, func(l *lock) bool { return n.now >= l.until })
			l := &lock{holder: h, until: n.now + settings.Lock, rivals: slices.Clone(n.locks[j])}
			for _, rival := range l.rivals {
				rival.rivals = append(rival.rivals, l)
			}
			n.locks[j], f.locks[j] = append(n.locks[j], l), l
			n.attempts[j]++
			if f.receipts {
				n.reserve(v, j, h.Name, l.until)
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
func (n *node) settleLocks(f *shareRequest, deliveries []share.Delivery, v *verdict) {
	for _, d := range deliveries {
		found := jobsIn(f.group, d.Partition, d.Found)
		for _, j := range jobsIn(f.group, d.Partition, d.Locked) {
			l := f.locks[j]
			if slices.Contains(found, j) || n.now >= l.until || !slices.Contains(n.locks[j], l) {
				continue
			}
			n.endLocks(j, func(o *lock) bool { return o == l })
			if f.receipts { // the lock comes back if the change fails, so the attempt may still count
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

// deliver checks the records of a partition in a response, and returns their jobs.
func (n *node) deliver(f *shareRequest, partition uint32, locked []share.Range, framed []byte) []job {
	got := jobsIn(f.group, partition, locked)
	n.checkDelivered(got, framed)
	for _, j := range got {
		if at := n.jobs[j].doneAt; at != 0 && at < f.began {
			n.violated("node %d delivers %v, which was done before the request", n.id, j)
		}
		l := f.locks[j]
		if l == nil {
			n.violated("node %d delivers %v without a lock", n.id, j)
		}
		if i := slices.IndexFunc(l.rivals, func(o *lock) bool { return o.delivered }); i >= 0 {
			n.violated("%v has two holders on node %d: %v and %v", j, n.id, l.rivals[i].holder, l.holder)
		}
		l.delivered = true
		n.checkUnreserved(f, j)
	}
	n.stats.Deliveries += len(got)
	return got
}

// checkDelivered checks that the batches of a response have the record of each job, and that the group may see it.
func (n *node) checkDelivered(jobs []job, framed []byte) {
	if len(jobs) == 0 || !n.modelled() {
		return
	}
	p, names := n.world.known(jobs[0].partition), map[uint64]string{}
	for len(framed) > 0 {
		b, rest, err := batch.ParseFrame(framed)
		records, malformed := p.decode(b.Body, b.Offset)
		if err != nil || malformed != nil || b.Checksum != batch.Checksum(b.Body) {
			n.violated("node %d delivers a damaged batch for %v: %v", n.id, jobs[0], cmp.Or(err, malformed))
		}
		for _, r := range records {
			names[r.offset] = r.name
		}
		framed = rest
	}
	for _, j := range jobs {
		r := p.at(j.offset)
		if r == nil || r.name != names[j.offset] || shareSettings[j.group].Committed && (r.aborted() || r.openAt(n.lastCommitted)) {
			n.violated("node %d delivers %.20q as %v, which is %v", n.id, names[j.offset], j, r)
		}
	}
}

// applyAcks ends and renews locks, as the machine has just done for a request.
func (n *node) applyAcks(f *shareRequest, request *share.AckRequest, v *verdict) {
	n.note("%d: acknowledges in share group %d: %v", n.id, f.group, f.acks)
	refused := map[uint32]bool{}
	for _, a := range request.Acks {
		if a.Err != nil {
			refused[a.Partition] = true
		}
	}
	n.stats.RefusedAcks += len(refused)
	if f.receipts && len(refused) > 0 {
		return
	}
	v.results = f.results
	for _, a := range f.acks {
		if !refused[a.job.partition] && !f.ignores(a.job) {
			n.applyAck(f, a, v)
		}
	}
}

func (n *node) applyAck(f *shareRequest, a heldJob, v *verdict) {
	j := a.job
	own := func(l *lock) bool { return l.holder.Name == a.holder }
	if !slices.ContainsFunc(n.locks[j], own) {
		restored := f.receipts && (!n.modelled() || n.hasReceipt(j, a.holder, n.core.BasicStatus().Term))
		if !restored {
			n.violated("node %d lets %s acknowledge %v without a lock", n.id, a.holder, j)
		}
		n.stats.RestoredReceipts++
	}
	switch a.outcome {
	case share.Accept:
		v.accepted = append(v.accepted, j)
	case share.Reject:
		v.rejected = append(v.rejected, j)
	case share.Release, share.Postpone:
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

// renew renews the last lock of a job that matches.
func (n *node) renew(j job, matches func(*lock) bool) {
	n.stats.Renewals++
	for _, l := range slices.Backward(n.locks[j]) {
		if matches(l) {
			l.until = n.now + shareSettings[j.group].Lock
			return
		}
	}
}

// checkAcknowledged checks that the log has the acknowledgements that a response confirms.
func (n *node) checkAcknowledged(f *shareRequest, confirmed []heldJob) {
	for _, a := range confirmed {
		s := n.jobs[a.job]
		if s.redrivenAt >= f.began || a.outcome != share.Accept && a.outcome != share.Reject {
			continue
		}
		if s.outcome == 0 && !f.ignores(a.job) && n.modelled() {
			n.violated("node %d confirms the acknowledgement of %v, which is not in the log", n.id, a.job)
		}
		if a.outcome == share.Accept {
			n.markDone(a.job, s)
		}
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
			w.addOutcomes(v.accepted, share.Accept)
			w.addOutcomes(v.rejected, share.Reject)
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

func (w *world) addOutcomes(jobs []job, o share.Outcome) {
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
	case s.outcome == share.Reject || s.outcome == 0 && w.exhausted(o.job):
		w.stats.DeadLetters++
	default:
		w.violated("%v has a dead letter without a reason: %+v, %d deliveries", o.job, s, w.attempts[o.job])
	}
	s.output = o.kind
	w.markDone(o.job, s)
}

// exhausted reports whether a job may have reached the limit of deliveries.
func (w *world) exhausted(j job) bool {
	return w.attempts[j]-w.jobs[j].earlierAttempts >= shareSettings[j.group].DeliveryLimit
}

// checkDrained checks all records of a queue in which a group has no backlog. listed has its failed offsets.
func (w *world) checkDrained(group int, q *coordinator.Queue, listed []api.JobRange) {
	for _, r := range w.known(q.Partition.Number()).records[:q.End] {
		j := job{group, q.Partition.Number(), r.offset}
		s := w.jobs[j]
		failed := s.outcome == share.Reject || w.exhausted(j)
		switch {
		case s.outcome == share.Accept || s.output == deadLetter:
		case s.outcome != share.Reject && w.mayLack(r):
			if r.aborted() && w.attempts[j] == 0 {
				w.stats.SkippedAborts++
			}
		case !failed:
			w.violated("%v is lost after %d deliveries: %v", j, w.attempts[j], r)
		case shareSettings[group].DeadLetters.Topic != "":
			w.violated("%v is done without its dead letter", j)
		}
		isListed := slices.ContainsFunc(listed, func(l api.JobRange) bool { return l.First <= j.offset && j.offset <= l.Last })
		if s.outcome != share.Accept && !w.mayLack(r) && !isListed {
			w.violated("%v is given up, but not listed as failed", j)
		}
		if s.outcome == 0 && w.exhausted(j) {
			w.stats.Exhausted++
		}
	}
}
