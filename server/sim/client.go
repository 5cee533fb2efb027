package sim

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/replication/history"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// client is a simulated client of the cluster. It sends one request at a time, and checks the responses.
type client struct {
	*world
	rng        *stream // of its workload
	id         int
	valuesSent int    // number of values so far
	target     int    // index of the node that it talks to
	waiting    bool   // waiting for a response
	requestID  uint64 // number of the current request, to ignore late responses to earlier ones

	producerID int64 // or noProducerID
	sequences  map[*partition]int32
	// clusterLost says that the client belongs to a cluster that does not exist any more.
	clusterLost bool
	// afterRequest, if set, is called after a request instead of nextRequest.
	afterRequest func()
}

// noProducerID is the producer id of a client that must request one before its next idempotent append.
const noProducerID = -1

// clientTimeout is how long a client waits for a response before it tries the next node.
const clientTimeout = 4 * time.Second

// nextRequest sends a request of a random kind, unless the run is ending or the client's cluster has been destroyed.
func (c *client) nextRequest() {
	c.waiting = false
	if c.stopClients || c.clusterLost {
		return
	}
	c.waiting = true
	switch k := c.rng.IntN(20); {
	case k < 7:
		c.append(ordinaryAppend)
	case k < 13:
		c.appendIdempotent()
	case k < 14 && c.rng.IntN(5) == 0:
		c.trim()
	case k < 14:
		c.changeTopics()
	case k < 15:
		c.append(conditionalAppend)
	case k < 18:
		c.read()
	default:
		c.readIndex()
	}
}

// done ends a request and schedules the next one.
func (c *client) done() {
	// A new id makes the client ignore the old request's timeout and any late response.
	c.requestID++
	if c.afterRequest != nil {
		c.afterRequest()
		return
	}
	c.after(c.rng.between(0, 300*time.Millisecond), c.nextRequest)
}

// node returns the node that the client talks to.
func (c *client) node() *node { return c.nodes[c.target%len(c.nodes)] }

// ask simulates a request to the client's current node over a network that delays and loses messages. The callback
// atNode runs when the request arrives. It replies by calling respond(f), and f runs when the response reaches the
// client. If no response arrives in time, the client switches to the next node and calls timedOut.
func (c *client) ask(atNode func(n *node, respond func(func())), timedOut func()) {
	if c.clusterLost {
		return
	}
	c.requestID++
	id := c.requestID
	n := c.node()
	c.after(clientTimeout, func() {
		if c.requestID == id {
			c.requestID++
			c.target++
			timedOut()
		}
	})
	rng := c.random("network of clients")
	if rng.faultOneIn(c.plan.loss) {
		return
	}
	c.after(rng.between(0, c.plan.networkDelay), func() {
		if n.core == nil || c.clusterLost {
			return
		}
		n.ifRunning(n.pid, func() {
			atNode(n, func(f func()) {
				if rng.faultOneIn(c.plan.loss) {
					return
				}
				c.after(rng.between(0, c.plan.networkDelay), func() {
					if c.requestID == id {
						c.requestID++ // cancels the timeout
						f()
					}
				})
			})
			n.handleReady()
		})
	})
}

// submit sends a metadata change, such as the creation of a topic, and calls succeeded if the response has no error.
func (c *client) submit(a *core.Append, succeeded func()) {
	c.ask(func(n *node, respond func(func())) {
		n.append(a, func(*core.Append) {
			respond(func() {
				if a.Err != nil {
					c.followLeader(a)
				} else {
					succeeded()
				}
				c.done()
			})
		})
	}, c.done)
}

// request is a simulated produce request, with one batch for each of its partitions.
type request struct {
	batches    []requestBatch
	idempotent bool // sent by an idempotent producer, with retries
	// independent lets each batch succeed or fail on its own, as in Kafka.
	independent   bool
	singleRecords bool // the node builds the only batch, perhaps together with the records of other clients
	keyed         bool // each record has a key, as the broker requires for compacted topics
}

// requestBatch is one batch of a simulated produce request, with what is needed to check the response.
type requestBatch struct {
	partition   *partition
	values      []string
	records     []batch.Record
	body        []byte
	conditional bool // the batch is accepted only if the partition ends at requiredEnd
	requiredEnd uint64
	endBefore   uint64 // the partition's end offset when the request was sent
	op          *history.Operation
	// deleteWasRequested says that a client had asked to delete the topic before this batch was last sent. It is a
	// copy, because the partition's own flag is cleared if a restored cluster reuses the partition's number.
	deleteWasRequested bool
}

// mayBeUnknown reports whether "unknown partition" is a legitimate response to the batch, because its topic may have
// been deleted before or during the last attempt.
func (b requestBatch) mayBeUnknown() bool { return b.deleteWasRequested || b.partition.deleteRequested }

// addRandomBatch adds a batch of random new records for p to r, and records the call for the linearizability check.
func (c *client) addRandomBatch(r *request, p *partition) {
	records := make([]batch.Record, 1+c.rng.IntN(4))
	b := requestBatch{partition: p}
	for i := range records {
		c.valuesSent++
		// The value doubles as the unique name by which the checks recognize the record. Some are padded with zeros.
		value := fmt.Sprintf("%d.%d", c.id, c.valuesSent)
		if p.isSchedule() {
			records[i], value = someScheduled(c.world, value)
			b.values = append(b.values, value)
			c.world.sentAt[value] = c.now
			continue
		}
		if c.rng.IntN(c.plan.records.large) == 0 {
			value += fmt.Sprintf(":%0*d", c.rng.IntN(6000), 0)
		}
		b.values = append(b.values, value)
		c.world.sentAt[value] = c.now
		records[i].Value = []byte(value)
		if r.keyed || c.rng.IntN(8) > 0 {
			records[i].Key = fmt.Appendf(nil, "key %d", c.rng.IntN(1+c.rng.IntN(40))) // some are common, some rare
			if c.rng.IntN(4) == 0 {
				records[i].Value = nil // a tombstone, whose name must go into a header
				records[i].Headers = nameHeader(value)
			}
		}
	}
	b.body = batch.Append(nil, records, 1+c.now.Milliseconds())
	b.records = records
	// Compress only half of the batches, so that segments still fill up.
	if c.plan.records.codec != batch.CodecNone && c.rng.IntN(2) == 0 {
		var err error
		if b.body, err = batch.Compress(nil, b.body, c.plan.records.codec); err != nil {
			c.failRun("%v", err)
		}
	}
	b.op = c.recordCall(p, history.Append, b.values)
	r.batches = append(r.batches, b)
}

// addSome adds a batch for a random partition to r. One time in four, it tries to add a second one for another
// partition.
func (c *client) addSome(r *request) {
	for range 1 + c.rng.IntN(8)/6 {
		p := c.someWritable()
		if !slices.ContainsFunc(r.batches, func(b requestBatch) bool { return b.partition == p }) {
			c.addRandomBatch(r, p)
		}
	}
}

// appendKind says whether a simulated client's append has a precondition.
type appendKind int

const (
	ordinaryAppend    appendKind = iota
	conditionalAppend            // each batch requires its partition to have a particular end offset
)

// append produces new batches, without retries. The end offset that a conditional append requires is sometimes
// deliberately stale.
func (c *client) append(kind appendKind) {
	conditional := kind == conditionalAppend
	r := &request{independent: !conditional && c.rng.IntN(4) == 0}
	c.addSome(r)
	for i := range r.batches {
		b := &r.batches[i]
		b.conditional = conditional
		b.endBefore = b.partition.end()
		b.requiredEnd = b.endBefore - min(b.endBefore, c.rng.Uint64N(2))
	}
	if r.independent && c.rng.IntN(2) == 0 {
		// Add a batch for a partition that never exists. Its failure must not affect the other batches.
		c.addRandomBatch(r, &partition{number: math.MaxUint32, removalReasons: removalReasons{deleteRequested: true}})
	}
	r.singleRecords = !conditional && len(r.batches) == 1 && c.rng.IntN(2) == 0
	c.tryAppend(r, r.recordFailure, c.done)
}

// tryAppend sends the produce request r once. On success, it checks the response and moves on to the client's next
// request. After an error or a timeout, it calls onError and then afterError.
func (c *client) tryAppend(r *request, onError func(error), afterError func()) {
	c.stats.Appends++
	for i := range r.batches {
		b := &r.batches[i]
		b.deleteWasRequested = b.partition.deleteRequested
	}
	failed := func(err error) {
		onError(err)
		afterError()
	}
	onResponse := func(a *core.Append) {
		if a.Err != nil {
			c.followLeader(a)
			c.checkRefusal(r.batches, a.Err)
			failed(a.Err)
			return
		}
		for i := range a.Batches {
			c.checkBatchResult(r, i, a)
		}
		c.done()
	}
	atNode := func(n *node, respond func(func())) {
		// This hint tells the node's batching when to expect the client's next request. Any value must be safe.
		next := pick(c.rng, gather.NextUnknown, gather.NextWhenDone, gather.NextAtOnce)
		n.serveProduce(r, next, func(a *core.Append) {
			respond(func() { onResponse(a) })
		})
	}
	c.ask(atNode, func() { failed(errNoResponse) })
}

// serveProduce queues the batches of the produce request r on the node, and calls completed with the outcome. next says
// when the client will append again.
func (n *node) serveProduce(r *request, next gather.Next, completed func(*core.Append)) {
	batches, bodies := make([]core.Batch, len(r.batches)), make([][]byte, len(r.batches))
	for i, b := range r.batches {
		batches[i] = core.Batch{
			Partition:   b.partition.number,
			Checksum:    batch.Checksum(b.body),
			Conditional: b.conditional,
			ExpectedEnd: b.requiredEnd,
		}
		bodies[i] = b.body
	}
	a := core.NewAppend(batches, bodies...)
	a.Independent = r.independent
	if !r.singleRecords {
		n.appendProduced(&a, next, completed)
		return
	}
	// Pass plain records instead of an encoded batch, so that the node builds the batch itself.
	records := gather.Records{
		Partition:   batches[0].Partition,
		ExpectedEnd: gather.AnyEnd,
		Ordinary:    r.batches[0].records,
	}
	n.appendRecordsAt(gather.AnyTerm, records, next, func(baseOffset uint64, leader core.NodeID, err error) {
		a.Batches[0].BaseOffset = baseOffset
		a.Leader, a.Err = leader, err
		a.Index = n.respondingIndex
		completed(&a)
	})
}

// errNoResponse stands for a request that has timed out, so that its outcome is unknown.
var errNoResponse = errors.New("no response")

// checkRefusal fails the run if err is not a legitimate reason to reject the batches.
func (c *client) checkRefusal(batches []requestBatch, err error) {
	mayMismatch := func(b requestBatch) bool {
		return b.requiredEnd != b.endBefore || b.requiredEnd != b.partition.end()
	}
	// A conditional append must not fail if each partition has had the required end offset ever since the request was
	// sent. A single server is exempt, because it may count uncommitted records that it then loses.
	if errors.Is(err, storage.ErrNotAtEnd) && c.plan.initialVoters > 1 && !slices.ContainsFunc(batches, mayMismatch) {
		c.failRun("client %d: %v, but the partitions end there: %v", c.id, err, batches)
	}
	// The simulated clients always use valid sequence numbers and producer ids.
	badSequence := errors.Is(err, catalog.ErrGap) || errors.Is(err, catalog.ErrSequenceTooOld)
	badProducer := errors.Is(err, catalog.ErrFenced) || errors.Is(err, catalog.ErrUnknownProducer)
	if badSequence || badProducer {
		c.failRun("client %d: %v: %v", c.id, err, batches)
	}
	if errors.Is(err, catalog.ErrUnknown) && !slices.ContainsFunc(batches, requestBatch.mayBeUnknown) {
		c.failRun("client %d: %v, but no client has asked to delete a topic of %v", c.id, err, batches)
	}
}

// followLeader makes the client talk to the leader that a response names, or to the next node.
func (c *client) followLeader(a *core.Append) {
	if a.Leader > 0 {
		c.target = int(a.Leader) - 1
	} else {
		c.target++
	}
}

// checkBatchResult checks the result of batch i of the produce request r against the model. a is the completed append.
// It also updates the producer's sequence number, and records the result for the linearizability check.
func (c *client) checkBatchResult(r *request, i int, a *core.Append) {
	b := &r.batches[i]
	baseOffset := a.Batches[i].BaseOffset
	if err := a.Batches[i].Err; err != nil {
		c.checkRefusal(r.batches[i:i+1], err)
		// An idempotent batch is not definitely rejected, because an earlier attempt may have succeeded.
		b.op.Rejected = !r.idempotent
		// The next sequence number is now unknown, so ask for a new producer id.
		if r.idempotent && (errors.Is(err, core.ErrDiskFull) || errors.Is(err, catalog.ErrGeneration)) {
			c.producerID = noProducerID
		}
		return
	}
	if a.Batches[i].Duplicate {
		c.stats.Duplicates++
	}
	if r.idempotent {
		c.sequences[b.partition] += int32(len(b.values))
	}
	// The model does not have the records yet if the node's copy of the entry was corrupt.
	unread := c.unreadableEntries[a.Index]
	for i, v := range b.values {
		at, ok := b.partition.offsets[v]
		if ok && at != baseOffset+uint64(i) || !ok && !unread {
			c.failRun("client %d got offset %d in partition %d for %q, which is at %d (%t)",
				c.id, baseOffset+uint64(i), b.partition.number, v, at, ok)
		}
	}
	if b.conditional && baseOffset != b.requiredEnd {
		c.failRun("client %d appended at offset %d, but required offset %d", c.id, baseOffset, b.requiredEnd)
	}
	b.op.Returned, b.op.Offset = c.now, baseOffset
}

// requestProducerID gets a new producer id for the client, and checks that the id was never issued before.
func (c *client) requestProducerID() {
	c.ask(func(n *node, respond func(func())) {
		n.append(core.NewControl(catalog.IssueProducerID()), func(a *core.Append) {
			id := n.core.Catalog().Producers().ID(a.Index)
			respond(func() {
				if a.Err == nil {
					c.producerID, c.sequences = id, map[*partition]int32{}
					if c.producers[id] {
						c.failRun("client %d got producer id %d, which was issued before", c.id, id)
					}
					c.producers[id] = true
				} else {
					c.followLeader(a)
				}
				c.done()
			})
		})
	}, c.done)
}

// appendIdempotent appends new batches as an idempotent producer, with retries. If the client has no producer id yet,
// it only requests one.
func (c *client) appendIdempotent() {
	if c.producerID < 0 {
		c.requestProducerID()
		return
	}
	r := &request{idempotent: true, independent: c.rng.IntN(2) == 0 || c.plan.sharedEntries}
	c.addNext(r)
	c.retry(r)
}

// addNext adds up to two random batches to an idempotent produce request. It gives each the client's producer id and
// its partition's next sequence number, so that the cluster can recognize a retry.
func (c *client) addNext(r *request) {
	n := len(r.batches)
	c.addSome(r)
	for _, b := range r.batches[n:] {
		if err := batch.SetProducer(b.body, c.producerID, 0, c.sequences[b.partition]); err != nil {
			c.failRun("%v", err)
		}
	}
}

// retry sends an idempotent produce request until it succeeds, or until one of its topics turns out to be deleted.
func (c *client) retry(r *request) {
	again := true
	c.tryAppend(r, func(err error) { again = !errors.Is(err, catalog.ErrUnknown) }, func() {
		if !again { // a topic was deleted; an earlier attempt may have succeeded, so the sequence numbers are unknown
			c.producerID = noProducerID
			c.done()
			return
		}
		if r.independent && c.rng.IntN(2) == 0 { // like Kafka's clients, which combine old and new batches
			c.addNext(r)
		}
		c.after(c.rng.between(0, 500*time.Millisecond), func() { c.retry(r) })
	})
}

// read reads a random offset of a partition from a random node, and checks the value.
func (c *client) read() {
	p := c.somePartition()
	// The 3 extra choices are offsets at or beyond the partition's end.
	offset := p.someOffset(c.rng.IntN(len(p.records) + 3))
	c.target = c.rng.IntN(len(c.nodes))
	op := c.recordCall(p, history.Read, nil)
	c.ask(func(n *node, respond func(func())) {
		u, err := n.core.Catalog().Usage(p.number)
		known := err == nil && offset >= u.Start && offset < u.End
		if known {
			found, next, err := n.readPartition(p, u, offset, 1+c.rng.IntN(1000))
			if err != nil && !n.corrupted && !n.isTolerable(err) {
				c.failRun("node %d: read offset %d of partition %d: %v", n.id, offset, p.number, err)
			}
			known = err == nil
			if known {
				n.checkRead(p, offset, next, found)
			}
		}
		respond(func() {
			c.stats.Reads++
			if known {
				op.Returned, op.Offset = c.now, offset
			}
			c.done()
		})
	}, c.done)
}

// readIndex reads a random partition's up-to-date end offset, and records the result for the linearizability check.
func (c *client) readIndex() {
	p := c.somePartition()
	op := c.recordCall(p, history.ReadIndex, nil)
	c.ask(func(n *node, respond func(func())) {
		// Tag holds the callback that the simulated node calls when the Raft read index request completes.
		n.core.ReadIndex(&core.ReadIndex{Tag: func(b *core.ReadIndex) {
			u, err := n.core.Catalog().Usage(p.number)
			respond(func() {
				if b.Err == nil && err == nil {
					c.stats.ReadIndexRequests++
					op.Returned, op.Offset = c.now, u.End
				}
				c.done()
			})
		}})
	}, c.done)
}

// probe tests whether the cluster has recovered from the faults. It starts a client that retries an append until it
// succeeds.
func (w *world) probe() {
	c := &client{world: w, rng: w.random("probes"), id: len(w.clients), producerID: noProducerID}
	// Record values must be unique, so a second probe numbers its values above all numbers used so far.
	if w.probeSucceeded {
		c.valuesSent = len(w.sentAt)
		w.probeSucceeded = false
	}
	var try func()
	try = func() {
		r := &request{}
		c.addRandomBatch(r, c.modelOf(0))
		c.tryAppend(r, r.recordFailure, func() { c.after(100*time.Millisecond, try) })
	}
	c.afterRequest = func() { w.probeSucceeded = true }
	w.after(0, try)
}

// maybeApplied reports whether a failed append may be in the log.
func maybeApplied(err error) bool {
	return err == errNoResponse ||
		errors.Is(err, core.ErrQuorumFailed) ||
		errors.Is(err, core.ErrReplicationTimeout) ||
		errors.Is(err, core.ErrStopped)
}
