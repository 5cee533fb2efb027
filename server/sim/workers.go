package sim

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/storage/batch"
)

// This file has the clients of share groups. queues.go has the model.

const (
	// activeShareGroups is the number of share groups that have workers at one time.
	activeShareGroups = 2
	workersPerGroup   = 2
	// poisonInterval selects poison records: during the fault phase, all workers release offsets that are multiples of
	// it.
	poisonInterval = 40
	// outputTopic gets the results and the dead letters. The share groups read all other topics of the clients.
	outputTopic = "outputs"
)

// shareSettings has the settings of each share group, by number. The workers move to the second pair of groups if the
// loss of the cluster may have damaged the state of the first pair.
var shareSettings = slices.Repeat([]share.Settings{
	{
		Lock:          2 * time.Second,
		Backoff:       share.Backoff{First: 200 * time.Millisecond},
		DeliveryLimit: 3,
		MaxLocks:      50,
		Committed:     true,
		DeadLetters:   share.DeadLetterSettings{Topic: outputTopic},
	},
	{Lock: 5 * time.Second, DeliveryLimit: 5, MaxLocks: 200},
}, 2)

func shareGroupName(number int) string { return "q" + strconv.Itoa(number) }

// settingValues returns the settings of a share group as an operator gives them.
func settingValues(s share.Settings) map[string]*string {
	values := map[string]*string{
		"share.auto.offset.reset":          new("earliest"),
		"share.record.lock.duration.ms":    millis(s.Lock),
		"share.retry.backoff.ms":           millis(s.Backoff.First),
		"share.delivery.count.limit":       new(strconv.Itoa(s.DeliveryLimit)),
		"share.partition.max.record.locks": new(strconv.Itoa(s.MaxLocks)),
	}
	if s.Committed {
		values["share.isolation.level"] = new("read_committed")
	}
	if s.DeadLetters.Topic != "" {
		values["errors.deadletterqueue.topic.name"] = &s.DeadLetters.Topic
		values["errors.deadletterqueue.copy.record.enable"] = new("true")
	}
	return values
}

// hasShareGroups reports whether the run exercises share groups.
func (w *world) hasShareGroups() bool { return w.plan.groups == shareGroups }

// shareGroup is a share group with workers.
type shareGroup struct {
	number  int
	drained bool // it had no backlog after the faults, so the workers stop
}

// worker is a simulated share group consumer, which fetches and acknowledges records. It either has a share session, as
// in Kafka's protocol, or gets a receipt for each record, as in the HTTP API.
type worker struct {
	*client
	group  *shareGroup
	holder share.Holder // with receipts, the server chooses a name for each response
	held   []heldJob
}

// heldJob is a share group record that was delivered to a worker, with the acknowledgement that the worker has chosen.
type heldJob struct {
	job     job
	holder  string
	outcome share.Outcome // 0: not decided yet
}

// startWorkers configures the share groups and starts their workers, if the run has share groups.
func (w *world) startWorkers() {
	if !w.hasShareGroups() {
		return
	}
	w.shareGroups = nil
	for i := range activeShareGroups {
		g := &shareGroup{number: w.firstShareGroup + i}
		outputs := catalog.Change{Op: catalog.Create, Name: outputTopic, Partitions: 2}
		w.setUpGroup(outputs, shareGroupName(g.number), settingValues(shareSettings[g.number]), func() { g.start(w) })
	}
}

// start starts the group's workers, and a client that checks all of the group's records at the end.
func (g *shareGroup) start(w *world) {
	w.shareGroups = append(w.shareGroups, g)
	for range workersPerGroup {
		k := &worker{client: w.addWaitingClient(), group: g}
		w.after(k.rng.between(0, time.Second), k.restart)
	}
	auditor := w.addWaitingClient()
	auditor.afterRequest = func() { w.after(300*time.Millisecond, func() { auditor.audit(g) }) }
	auditor.done()
}

// sources returns the partitions that the share groups read.
func (n *node) sources() (sources []broker.PartitionRef) {
	for _, t := range listTopics(n.core.Catalog()) {
		if t.Name == offsetsTopic || t.Name == outputTopic {
			continue
		}
		for i := range t.Partitions {
			sources = append(sources, broker.Topic(t).Partition(i))
		}
	}
	return sources
}

// addWaitingClient adds a client that counts as busy, so that the run cannot end until its waiting flag is cleared.
func (w *world) addWaitingClient() *client {
	c := &client{world: w, rng: w.stream("workers"), id: len(w.clients), waiting: true}
	w.clients = append(w.clients, c)
	return c
}

// fetchAfterPause schedules a share fetch for each group as the first event after a paused leader wakes up, to test
// that a deposed leader delivers no stale records. After any append by that leader, the fetch would fail even without a
// read index. The fetched records are never acknowledged.
func (n *node) fetchAfterPause() {
	for _, g := range n.shareGroups {
		r := &shareRequest{group: g.number}
		n.serveAfter(n.pausedUntil-n.now, r, func(caller *broker.Caller) {
			r.began = n.eventCount
			_, _ = n.shareFetch(caller, r, share.Holder{Name: fmt.Sprint("w", n.eventCount)}, 5)
		})
	}
}

// findLeader points the client at the leader three times out of four, and otherwise at the next node.
func (c *client) findLeader() {
	c.target++
	if n, _, ok := c.leader(); ok && c.rng.IntN(4) > 0 {
		c.target = int(n.id) - 1
	}
}

// audit waits until the clients stop and the group has no backlog, and then checks all its records.
func (c *client) audit(g *shareGroup) {
	if g.drained || c.gone {
		c.waiting = false
		return
	}
	if !c.stopClients || len(c.open) > 0 {
		c.done()
		return
	}
	c.findLeader()
	c.ask(func(n *node, respond func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			n.auditQueues(caller, g)
			respond(c.done)
		})
	}, c.done)
}

// auditQueues checks that the share group has lost no record, and marks it as drained. It does nothing if the group
// still has a backlog or a request fails.
func (n *node) auditQueues(caller *broker.Caller, g *shareGroup) {
	var queues []coordinator.Queue
	ends := map[uint32]uint64{} // before the request
	for _, p := range n.sources() {
		queues = append(queues, coordinator.Queue{Partition: p})
		view, _ := n.core.Catalog().View(p.Number()) // empty after an error
		ends[p.Number()] = view.Stable
	}
	name, redrives := shareGroupName(g.number), n.stats.Redrives
	err := n.coordinator.Queues(caller, name, queues)
	busy := func(q coordinator.Queue) bool { return !q.Exists || q.Backlog > 0 }
	if err != nil || len(queues) == 0 || len(queues) != len(n.sources()) || slices.ContainsFunc(queues, busy) {
		return
	}
	failed, err := broker.Call(caller, api.ListFailedJobs, api.JobQuery{Group: name})
	if err != nil || n.stats.Redrives != redrives || !n.coveredByModel() {
		return
	}
	g.drained = true
	for _, q := range queues {
		if end := ends[q.Partition.Number()]; q.End < end {
			n.violated("share group %d stops at offset %d of partition %d, which ends at %d",
				g.number, q.End, q.Partition.Number(), end)
		}
		var listed []api.JobRange
		for _, p := range failed.Jobs.Partitions {
			if p.Topic == q.Partition.Topic() && p.Partition == q.Partition.Index() {
				listed = p.Ranges
			}
		}
		n.checkDrained(g.number, &q, listed)
	}
}

// restart makes the worker forget its records and continue under a new name, like a restarted process.
func (k *worker) restart() {
	k.holder, k.held = share.Holder{Name: fmt.Sprint("w", k.id, ".", k.eventCount), Receipts: k.rng.IntN(2) == 0}, nil
	k.next()
}

// next performs the worker's next action. Usually it fetches, but sometimes it dies or hangs.
func (k *worker) next() {
	switch {
	case k.gone || k.group.drained:
		k.waiting = false
	case k.faultsOver && k.holder.Receipts && len(k.held) == 0: // a member drains all topics at once
		k.restart()
	case k.rng.chance(40): // it dies
		k.endSession()
		k.after(k.rng.between(0, time.Second), k.restart)
	case k.rng.chance(40): // it hangs
		k.after(k.rng.between(0, 3*shareSettings[k.group.number].Lock/2), k.fetch)
	default:
		k.fetch()
	}
}

// endSession moves the worker to a new share session. Only sometimes is the coordinator told that the old one has
// ended.
func (k *worker) endSession() {
	n, h := k.node(), k.holder
	if !h.Receipts && k.rng.IntN(3) == 0 {
		n.later(k.rng.between(0, k.plan.delay), func() {
			n.serve(nil, func(*broker.Caller) { n.coordinator.EndShareSession(shareGroupName(k.group.number), h) })
		})
	}
	k.holder.Session++
}

// retry starts a new session after a failed request. The worker keeps its records, so it acknowledges them again.
func (k *worker) retry() {
	k.endSession()
	k.findLeader()
	k.after(k.rng.between(0, 300*time.Millisecond), k.next)
}

// fetch acknowledges the records that the worker holds, and asks for more. With receipts, a request does only one of
// the two.
func (k *worker) fetch() {
	holder := k.holder
	r := &shareRequest{
		group:    k.group.number,
		receipts: holder.Receipts,
		acks:     k.decide(),
		results:  holder.Receipts && k.rng.IntN(3) > 0,
	}
	if holder.Receipts && k.rng.IntN(3) == 0 {
		r.delay = new(k.rng.between(0, 3*time.Second))
	}
	maxRecords, pause := 1+k.rng.IntN(1+k.rng.IntN(40)), 300*time.Millisecond
	if k.faultsOver {
		maxRecords, pause = 100, 100*time.Millisecond
	}
	if holder.Receipts { // it needs two requests for each job
		pause /= 2
	}
	k.ask(func(n *node, respond func(func())) {
		r.began = n.eventCount
		n.serve(r, func(caller *broker.Caller) {
			var held []heldJob
			var err error
			switch {
			case !holder.Receipts:
				held, err = n.shareFetch(caller, r, holder, maxRecords)
			case len(r.acks) > 0:
				held, err = n.acknowledgeReceipts(caller, r)
			default:
				held, err = n.receive(caller, r, maxRecords)
			}
			k.note("%d: answers %v of share group %d: %d jobs, %v", n.id, holder, r.group, len(held), err)
			if err != nil {
				respond(k.retry)
				return
			}
			respond(func() {
				k.held = held
				k.after(k.rng.between(0, pause), k.next)
			})
		})
	}, k.retry)
}

// shareFetch passes a ShareFetch request to the coordinator, checks the response, and returns the records that the
// member now holds.
func (n *node) shareFetch(
	caller *broker.Caller, r *shareRequest, h share.Holder, maxRecords int,
) (held []heldJob, err error) {
	f := coordinator.ShareFetch{
		Group:      shareGroupName(r.group),
		Holder:     h,
		Acks:       ackRanges(r.acks),
		MaxRecords: maxRecords,
		MaxBytes:   1 << 20,
	}
	if rng := n.stream("short fetches"); rng.chance(5) {
		f.MaxBytes = 1 + rng.IntN(500)
	}
	sources := n.sources()
	for _, i := range n.stream("order of fetches").Perm(len(sources)) {
		f.Partitions = append(f.Partitions, coordinator.SharePartition{Ref: sources[i]})
	}
	err = n.coordinator.ShareFetch(caller, &f)
	confirmed := slices.Clone(r.acks)
	for _, acks := range f.Acks {
		confirmed = slices.DeleteFunc(confirmed, func(a heldJob) bool {
			return acks.Err != nil && a.job.partition == acks.Partition.Number()
		})
	}
	n.checkAcknowledged(r, confirmed)
	held = renewed(confirmed)
	for _, p := range f.Partitions {
		for _, j := range n.deliver(r, p.Ref.Number(), p.Locked, p.Batches) {
			held = append(held, heldJob{job: j, holder: h.Name})
		}
	}
	return held, err
}

// ackRanges groups acknowledgements, which must be sorted, into offset ranges by partition, as in Kafka's protocol.
func ackRanges(jobs []heldJob) (all []coordinator.ShareAcks) {
	for _, a := range jobs {
		if len(all) == 0 || all[len(all)-1].Partition.Number() != a.job.partition {
			all = append(all, coordinator.ShareAcks{Partition: broker.Numbered(a.job.partition)})
		}
		acks := &all[len(all)-1]
		last := len(acks.List) - 1
		if last >= 0 && acks.List[last].End == a.job.offset && acks.List[last].Outcome == a.outcome {
			acks.List[last].End++
		} else {
			acks.List = append(acks.List, share.Ack{First: a.job.offset, End: a.job.offset + 1, Outcome: a.outcome})
		}
	}
	return all
}

// renewed returns the jobs that a worker still holds after these acknowledgements.
func renewed(acks []heldJob) []heldJob {
	return slices.DeleteFunc(slices.Clone(acks), func(a heldJob) bool { return a.outcome != share.Renew })
}

// receive fetches share group records of one topic as an HTTP worker does, checks the response, and returns the
// records.
func (n *node) receive(caller *broker.Caller, r *shareRequest, maxRecords int) (held []heldJob, err error) {
	topic := catalog.Default // it has the most records
	if rng, sources := n.stream("order of fetches"), n.sources(); len(sources) > 0 && rng.IntN(2) == 0 {
		topic = sources[rng.IntN(len(sources))].Topic()
	}
	got, err := n.coordinator.Receive(caller, coordinator.Receive{
		Group:      shareGroupName(r.group),
		Topic:      topic,
		MaxRecords: maxRecords,
	})
	for _, p := range got.Partitions {
		for _, j := range n.deliver(r, p.Number, p.Locked, p.Batches) {
			held = append(held, heldJob{job: j, holder: got.Holder})
		}
	}
	return held, err
}

// acknowledgeReceipts acknowledges share group records as an HTTP worker does, optionally producing a result for each
// accepted one in the same entry. It checks the response, and returns the records whose locks were renewed.
func (n *node) acknowledgeReceipts(caller *broker.Caller, r *shareRequest) (held []heldJob, err error) {
	request := coordinator.Acknowledgement{Group: shareGroupName(r.group), Delay: r.delay}
	var results []batch.Record
	for _, a := range r.acks {
		receipt := coordinator.Receipt{Holder: a.holder, Partition: a.job.partition, Offset: a.job.offset}
		request.Outcomes = append(request.Outcomes, coordinator.ReceiptOutcome{Receipt: receipt, Outcome: a.outcome})
		if r.results && a.outcome == share.Accept {
			value := fmt.Appendf(nil, resultFormat, r.group, a.job.partition, a.job.offset)
			results = append(results, batch.Record{Value: value})
		}
	}
	if len(results) > 0 {
		outputs, _ := n.catalog.Reader().Lookup(outputTopic) // it is created before the workers start
		body := batch.Append(nil, results, n.clock().UnixMilli())
		partition := pick(n.stream("results"), outputs.Partitions...)
		request.Appends = []coordinator.Batch{{Partition: partition, Body: body, Checksum: batch.Checksum(body)}}
	}
	if planted.Bug("delay ignored") {
		request.Delay = nil
	}
	if planted.Bug("results left out") {
		request.Appends = nil
	}
	response, err := n.coordinator.Acknowledge(caller, request)
	if err != nil || len(response.Invalid) > 0 {
		return nil, err
	}
	n.checkAcknowledged(r, r.acks)
	return renewed(r.acks), nil
}

// decide returns the acknowledgements for the worker's records. It leaves out a few, whose locks then expire.
func (k *worker) decide() (acks []heldJob) {
	slices.SortFunc(k.held, func(a, b heldJob) int {
		return cmp.Or(cmp.Compare(a.job.partition, b.job.partition), cmp.Compare(a.job.offset, b.job.offset))
	})
	k.held = slices.CompactFunc(k.held, func(a, b heldJob) bool { return a.job == b.job })
	for _, a := range k.held {
		switch {
		case k.rng.chance(60):
			continue
		case a.job.offset%poisonInterval == 0 && !k.faultsOver || k.rng.chance(15):
			a.outcome = share.Release
		case k.rng.chance(20):
			a.outcome = share.Reject
		case k.rng.chance(10):
			a.outcome = share.Renew
		case k.holder.Receipts && k.rng.chance(30):
			a.outcome = share.Postpone
		default:
			a.outcome = share.Accept
		}
		acks = append(acks, a)
	}
	return acks
}
