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
	shareGroupsPerSet = 2 * activeShareGroups
	workersPerGroup   = 2
	// poisonInterval simulates records that no worker can process. While faults are injected, workers always release a
	// record whose offset is a multiple of this number.
	poisonInterval = 40
	// outputTopic gets the results and the dead letters. The share groups read all other topics of the clients.
	outputTopic = "outputs"
)

// shareSettings has the settings of the simulated share groups, by group number. The workers begin in groups 0
// and 1. Rebuilding a lost cluster may damage the state of these groups. The workers then switch to groups 2 and 3,
// which have the same settings. A run with order by key uses one of the later sets of four groups instead.
var shareSettings = withOrderings(slices.Repeat([]share.Settings{
	{
		LockDuration:  2 * time.Second,
		Backoff:       share.Backoff{First: 200 * time.Millisecond},
		DeliveryLimit: 3,
		MaxLocks:      50,
		ReadCommitted: true,
		DeadLetters:   share.DeadLetterSettings{Topic: outputTopic},
	},
	{LockDuration: 5 * time.Second, DeliveryLimit: 5, MaxLocks: 200},
}, 2))

func shareGroupName(number int) string { return "q" + strconv.Itoa(number) }

// settingValues converts a share group's settings to the config names and values that an operator would set.
func settingValues(s share.Settings) map[string]*string {
	values := map[string]*string{
		"share.auto.offset.reset":          new("earliest"),
		"share.record.lock.duration.ms":    millis(s.LockDuration),
		"share.retry.backoff.ms":           millis(s.Backoff.First),
		"share.delivery.count.limit":       new(strconv.Itoa(s.DeliveryLimit)),
		"share.partition.max.record.locks": new(strconv.Itoa(s.MaxLocks)),
		"share.isolation.level":            new("read_uncommitted"),
	}
	if s.ReadCommitted {
		values["share.isolation.level"] = new("read_committed")
	}
	if s.Ordering.ByKey {
		values["share.order.by.key"] = new("true")
	}
	if s.Ordering.ByKey && !s.Ordering.BlockOnFailure {
		values["share.order.on.failure"] = new("continue")
	}
	if s.DeadLetters.Topic != "" {
		values["errors.deadletterqueue.topic.name"] = &s.DeadLetters.Topic
		values["errors.deadletterqueue.copy.record.enable"] = new("true")
	}
	return values
}

// hasShareGroups reports whether the run exercises share groups.
func (w *world) hasShareGroups() bool { return w.plan.hasShareGroups() }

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
	holder share.Holder // owns the worker's record locks; with receipts, the server names a new owner for each fetch
	held   []heldJob    // the records that it has fetched, and still has to acknowledge
}

// usesHTTP reports whether the share group worker uses the HTTP API instead of Kafka's protocol.
func (k *worker) usesHTTP() bool { return k.holder.IsHTTPWorker }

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
	// done calls afterRequest, which schedules the first audit.
	auditor.done()
}

// sharePartitions returns the partitions that the share groups read.
func (n *node) sharePartitions() (sources []broker.PartitionRef) {
	for _, t := range listTopics(n.core.Catalog()) {
		if t.Name == offsetsTopic || t.Name == outputTopic || isTimed(t.Name) {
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
	c := &client{world: w, rng: w.random("workers"), id: len(w.clients), waiting: true}
	w.clients = append(w.clients, c)
	return c
}

// fetchAfterPause tests that a deposed leader delivers no stale share group records. It schedules a fetch for each
// group at the moment when the paused node wakes up.
//
// The fetch must be the node's first request. If an append failed first, the fetch would fail for that reason, and we
// would not learn whether a fetch confirms the leadership.
func (n *node) fetchAfterPause() {
	for _, g := range n.shareGroups {
		r := &shareRequest{group: g.number}
		n.serveAfter(n.pausedUntil-n.now, r, func(caller *broker.Caller) {
			r.beganAtEvent = n.eventCount
			// shareFetch checks the response itself. The records are never acknowledged.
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

// audit makes one attempt at the final check that the share group g has lost no record. That requires that the clients
// have stopped, no transaction is open, and the group has no backlog. Until then, c.done schedules another attempt.
func (c *client) audit(g *shareGroup) {
	if g.drained || c.clusterLost {
		c.waiting = false
		return
	}
	if !c.stopClients || len(c.openTxns) > 0 {
		c.done()
		return
	}
	c.findLeader()
	c.ask(func(n *node, respond func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			unblockKeys(n, caller, g.number)
			n.auditQueues(caller, g)
			respond(c.done)
		})
	}, c.done)
}

// auditQueues checks that the share group has lost no record, and marks it as drained. It does nothing if the group
// still has a backlog or a request fails.
func (n *node) auditQueues(caller *broker.Caller, g *shareGroup) {
	// A queue is the group's state in one partition. Each must reach the last stable offset that its partition has now.
	var queues []coordinator.Queue
	ends := map[uint32]uint64{} // before the request
	for _, p := range n.sharePartitions() {
		queues = append(queues, coordinator.Queue{Partition: p})
		view, _ := n.core.Catalog().View(p.Number()) // empty after an error
		ends[p.Number()] = view.LastStableOffset
	}
	name := shareGroupName(g.number)
	redrives := n.stats.Redrives
	err := n.coordinator.Queues(caller, name, queues)
	busy := func(q coordinator.Queue) bool { return !q.Exists || q.Backlog > 0 }
	if err != nil || len(queues) == 0 || len(queues) != len(n.sharePartitions()) || slices.ContainsFunc(queues, busy) {
		return
	}
	failed, err := broker.Call(caller, api.ListFailedJobs, api.JobQuery{Group: name})
	// If failed records were requeued (redriven) in the meantime, the group has a backlog again.
	if err != nil || n.stats.Redrives != redrives || !n.modelIsCurrent() {
		return
	}
	g.drained = true
	for _, q := range queues {
		if end := ends[q.Partition.Number()]; q.End < end {
			n.failRun("share group %d stops at offset %d of partition %d, which ends at %d",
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
	// IsHTTPWorker selects the HTTP API instead of Kafka's protocol.
	k.holder = share.Holder{Name: fmt.Sprint("w", k.id, ".", k.eventCount), IsHTTPWorker: k.rng.IntN(2) == 0}
	k.held = nil
	k.next()
}

// next performs the worker's next action. Usually it fetches, but sometimes it dies or hangs.
func (k *worker) next() {
	switch {
	case k.clusterLost || k.group.drained:
		k.waiting = false
	// To finish sooner, restart until the worker uses Kafka's protocol, which fetches from all topics at once. The HTTP
	// API reads only one.
	case k.faultsOver && k.usesHTTP() && len(k.held) == 0:
		k.restart()
	case k.rng.faultOneIn(40): // it dies
		k.endSession()
		k.after(k.rng.between(0, time.Second), k.restart)
	case k.rng.faultOneIn(40): // it hangs
		k.after(k.rng.between(0, 3*shareSettings[k.group.number].LockDuration/2), k.fetch)
	default:
		k.fetch()
	}
}

// endSession moves the worker to a new share session. Only sometimes is the coordinator told that the old one has
// ended.
func (k *worker) endSession() {
	n, h := k.node(), k.holder
	// An HTTP worker has no session on the coordinator.
	if !k.usesHTTP() && k.rng.IntN(3) == 0 {
		n.later(k.rng.between(0, k.plan.networkDelay), func() {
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

// fetch sends a share group worker's next request. With Kafka's protocol, one request acknowledges the held records and
// fetches more. With the HTTP API, a request does only one of the two.
func (k *worker) fetch() {
	holder := k.holder
	r := &shareRequest{
		group:   k.group.number,
		viaHTTP: k.usesHTTP(),
		acks:    k.decide(),
		results: k.usesHTTP() && k.rng.IntN(3) > 0,
	}
	if r.viaHTTP && k.rng.IntN(3) == 0 {
		r.delay = new(k.rng.between(0, 3*time.Second))
	}
	maxRecords, pause := 1+k.rng.IntN(1+k.rng.IntN(40)), 300*time.Millisecond
	if k.faultsOver {
		maxRecords, pause = 100, 100*time.Millisecond
	}
	if r.viaHTTP { // it needs two requests for each job
		pause /= 2
	}
	k.ask(func(n *node, respond func(func())) {
		r.beganAtEvent = n.eventCount
		n.serve(r, func(caller *broker.Caller) {
			var held []heldJob
			var err error
			switch {
			case !r.viaHTTP:
				held, err = n.shareFetch(caller, r, holder, maxRecords)
			case len(r.acks) > 0:
				held, err = n.acknowledgeReceipts(caller, r)
			default:
				held, err = n.receive(caller, r, maxRecords)
			}
			k.tracef("%d: responds to %v of share group %d: %d jobs, %v", n.id, holder, r.group, len(held), err)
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
	if rng := n.random("short fetches"); rng.faultOneIn(5) {
		f.MaxBytes = 1 + rng.IntN(500)
	}
	sources := n.sharePartitions()
	for _, i := range n.random("order of fetches").Perm(len(sources)) {
		f.Partitions = append(f.Partitions, coordinator.SharePartition{Ref: sources[i]})
	}
	err = n.coordinator.ShareFetch(caller, &f)
	// Keep only the acknowledgements that have succeeded. The coordinator reports errors by partition.
	confirmed := slices.Clone(r.acks)
	for _, acks := range f.Acks {
		confirmed = slices.DeleteFunc(confirmed, func(a heldJob) bool {
			return acks.Err != nil && a.job.partition == acks.Partition.Number()
		})
	}
	n.checkAcknowledged(r, confirmed)
	// The member now holds the records whose locks it has renewed, and the newly delivered ones.
	held = renewed(confirmed)
	for _, p := range f.Partitions {
		for _, j := range n.checkDeliveries(r, p.Ref.Number(), p.Locked, p.Batches) {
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

// renewed returns the share group records whose acknowledgement renews their lock, so that the worker still holds them.
func renewed(acks []heldJob) []heldJob {
	return slices.DeleteFunc(slices.Clone(acks), func(a heldJob) bool { return a.outcome != share.Renew })
}

// receive fetches share group records of one topic as an HTTP worker does, checks the response, and returns the
// records.
func (n *node) receive(caller *broker.Caller, r *shareRequest, maxRecords int) (held []heldJob, err error) {
	topic := catalog.Default // it has the most records
	if rng, sources := n.random("order of fetches"), n.sharePartitions(); len(sources) > 0 && rng.IntN(2) == 0 {
		topic = sources[rng.IntN(len(sources))].Topic()
	}
	got, err := n.coordinator.Receive(caller, coordinator.Receive{
		Group:      shareGroupName(r.group),
		Topic:      topic,
		MaxRecords: maxRecords,
	})
	for _, p := range got.Partitions {
		for _, j := range n.checkDeliveries(r, p.Number, p.Locked, p.Batches) {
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
		partition := pick(n.random("results"), outputs.Partitions...)
		request.Appends = []coordinator.Batch{{Partition: partition, Body: body, Checksum: batch.Checksum(body)}}
	}
	// These deliberate bugs are enabled only to test that the simulator detects them.
	if planted.Bug("delay ignored") {
		request.Delay = nil
	}
	if planted.Bug("results left out") {
		request.Appends = nil
	}
	response, err := n.coordinator.Acknowledge(caller, request)
	if err != nil || len(response.Invalid) > 0 {
		// If any lock was no longer valid, nothing was acknowledged, and the worker drops its records.
		return nil, err
	}
	n.checkAcknowledged(r, r.acks)
	return renewed(r.acks), nil
}

// decide chooses a random acknowledgement, usually Accept, for each record that the worker holds. The result is sorted
// by partition and offset. It leaves out a few records, whose locks then expire.
func (k *worker) decide() (acks []heldJob) {
	slices.SortFunc(k.held, func(a, b heldJob) int {
		return cmp.Or(cmp.Compare(a.job.partition, b.job.partition), cmp.Compare(a.job.offset, b.job.offset))
	})
	k.held = slices.CompactFunc(k.held, func(a, b heldJob) bool { return a.job == b.job })
	for _, a := range k.held {
		switch {
		case k.rng.faultOneIn(60):
			continue
		// Some offsets are poison records: all workers release them, so that they reach the delivery limit.
		case a.job.offset%poisonInterval == 0 && !k.faultsOver || k.rng.faultOneIn(15):
			a.outcome = share.Release
		case k.rng.faultOneIn(20):
			a.outcome = share.Reject
		case k.rng.faultOneIn(10):
			a.outcome = share.Renew
		case k.usesHTTP() && k.rng.faultOneIn(30):
			// Postponing is a release whose delivery does not count towards the limit.
			a.outcome = share.Postpone
		default:
			a.outcome = share.Accept
		}
		acks = append(acks, a)
	}
	return acks
}
