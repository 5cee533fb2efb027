package broker

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/bundler"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// This file has the first half of a write to a direct topic, which runs on the node that has received it: the checks,
// the upload, and the forwarding of the stubs. direct_leader.go has the second half, and
// docs/internals/direct-topics.md the design.

// maxForwardedStubs limits the stubs that one forward carries, so that it and its response fit into a frame.
const maxForwardedStubs = 1024

var (
	errBucketSlow = errcode.New(errcode.BucketUnavailable,
		"the batch has not reached the bucket and the leader in time; nothing was appended: retry")
	errNoDirectMemory = errcode.New(errcode.BucketUnavailable,
		"too many batches are waiting for the bucket; nothing was appended: retry")
)

// retriedKinds lists the errors after which producers send a batch again.
var retriedKinds = []errcode.Kind{
	errcode.IO, errcode.QuorumFailed, errcode.Timeout, errcode.NotLeader, errcode.NotEnoughReplicas,
	errcode.Overloaded, errcode.DiskFull, errcode.BucketUnavailable,
}

// IsDirect reports whether a resolved partition belongs to a direct topic.
func (c *Caller) IsDirect(partition uint32) bool {
	_, direct := c.broker.catalog.Objects().DirectTopicOf(partition)
	return direct
}

// HasDirectTopics reports whether any direct topic exists, as far as this node knows.
func (c *Caller) HasDirectTopics() bool { return c.broker.catalog.Objects().HasDirectTopics() }

// lookUpDirect reports whether the partition of a name or an id exists, and whether it belongs to a direct topic. It
// checks no permission.
func (c *Caller) lookUpDirect(p *PartitionRef) (direct, exists bool) {
	number, exists := c.lookUpNumber(p)
	return exists && c.IsDirect(number), exists
}

// lookUpNumber returns the number of the partition of a name or an id. It checks no permission.
func (c *Caller) lookUpNumber(p *PartitionRef) (number uint32, exists bool) {
	t, _ := c.broker.catalog.Lookup(p.topic)
	if p.byID {
		t, _ = c.broker.catalog.LookupID(p.id)
	}
	if p.index < 0 || int(p.index) >= len(t.Partitions) {
		return 0, false
	}
	return t.Partitions[p.index], true
}

// MoveDirectLast reorders the batches of a Produce request so that those for direct topics come last, and returns how
// many there are. They are for [DirectWriter.Append].
func (c *Caller) MoveDirectLast(batches []Batch) (count int) {
	leads := c.Leads()
	if leads && !c.HasDirectTopics() {
		return 0
	}
	var direct []Batch
	others, mayCatchUp := batches[:0], !leads
	for _, b := range batches {
		isDirect, exists := c.lookUpDirect(&b.To)
		if !exists && mayCatchUp {
			// Another node may have sent the client here for a new topic, a moment before this node has it.
			mayCatchUp = false
			_, _ = c.ReadIndex(leaderlessAfter) // after an error, the batch is refused as one for the leader
			isDirect, _ = c.lookUpDirect(&b.To)
		}
		if isDirect {
			direct = append(direct, b)
		} else {
			others = append(others, b)
		}
	}
	return copy(batches[len(others):], direct)
}

// Transaction says to which transaction the batches of a Produce request belong.
type Transaction struct {
	ID string `json:"id"`
	V2 bool   `json:"v2,omitempty"` // the batches add their partitions to the transaction (KIP-890)
}

// DirectWriter keeps the writes of one connection to direct topics in order. Only the connection's goroutine may call
// its methods.
type DirectWriter struct {
	broker *Broker
	hangUp func()

	hasWritten bool // the connection has sent a batch that was valid and allowed
	// The memory for the connection's next request, and how long the request has waited for it. Both are zero until
	// they are reserved.
	memory bundler.Memory
	waited time.Duration

	mu sync.Mutex
	// queue has the requests that are not finished, oldest first. A goroutine runs while it is not empty.
	queue   []*directAppend
	failure error // fails all further requests
}

// directAppend is a request in the queue of a [DirectWriter].
type directAppend struct {
	*Append
	valid    []*Batch // the batches in upload
	settings []uint32 // for each of them, the checksum of the topic's settings before it was validated
	upload   *bundler.Request
	deadline time.Time
	from     forwardedRequest // names the client
	sender   stubSender
	producer [2]int64 // the id and the epoch in a transaction
}

// NewDirectWriter returns the writer for a connection. hangUp must close the connection, and is called from another
// goroutine after a failure, because the client's retry must not be overtaken by the requests that it has sent since.
func (c *Caller) NewDirectWriter(hangUp func()) *DirectWriter {
	return &DirectWriter{broker: c.broker, hangUp: hangUp}
}

// Reserve waits until there is memory for the connection's next request, which has n bytes. A protocol calls it before
// it reads a large request, which would otherwise occupy memory that other topics need while it waits. It does nothing
// until the client has shown that it may write to a direct topic.
func (w *DirectWriter) Reserve(c *Caller, n int) (err error) {
	if !w.hasWritten {
		return nil
	}
	limits, began := w.broker.Limits, time.Now()
	wait := limits.Timeouts.Direct
	if taken, size := limits.Requests.Usage(); c.Meter.Account.Charged() && taken > size/4 {
		wait = 0
	}
	ctx, cancel := context.WithTimeout(limits.Stopping, wait)
	defer cancel()
	if w.memory, err = w.broker.bundler.Reserve(ctx, c.Meter.Owner(), n); err != nil {
		w.broker.noteFailure(errNoDirectMemory)
		return errNoDirectMemory
	}
	// The requests behind this one are getting old in the socket, and the client may give up on them.
	const noticeableWait = 100 * time.Millisecond
	w.waited = time.Since(began)
	c.Meter.WasThrottled = c.Meter.WasThrottled || w.waited > noticeableWait
	return nil
}

// EndRequest releases the memory that Reserve has reserved, unless Append has used it. w may be nil.
func (w *DirectWriter) EndRequest() {
	if w == nil {
		return
	}
	if w.memory != (bundler.Memory{}) {
		w.broker.bundler.Release(w.memory)
	}
	w.memory, w.waited = bundler.Memory{}, 0
}

// Append is like [Caller.Append] for independent batches of direct topics, and works on any node. t is nil unless a
// batch is transactional. The results are known when the batches are in the bucket, and their stubs are committed.
func (w *DirectWriter) Append(c *Caller, t *Transaction, a *Append) {
	a.transactional = t != nil
	r := &directAppend{Append: a, sender: stubSender{User: c.sender()}}
	if t != nil {
		r.sender.Transactional, r.sender.Transaction = true, *t
	}
	batches := w.check(c, r)
	if len(batches) > 0 {
		w.hasWritten = true
		if err := w.prepare(c, r); err != nil {
			r.fail(err)
		} else {
			r.upload = w.broker.bundler.Add(batches, w.memory)
			w.memory = bundler.Memory{}
		}
	}
	for _, b := range r.valid {
		b.Body = nil // it points into the request
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.queue = append(w.queue, r)
	if len(w.queue) == 1 {
		w.broker.tasks.Go(w.forwardQueue)
	}
}

// check validates the batches of a request, and returns the valid ones, which it also lists in r.valid.
func (w *DirectWriter) check(c *Caller, r *directAppend) (batches []bundler.Batch) {
	// If the request has batches of other topics too, their append must still find the whole request prepaid.
	prepaid := c.Meter.PrepaidBytes
	err := c.payForAppend(bodyBytes(r.Batches))
	c.Meter.PrepaidBytes = prepaid
	if r.transactional {
		err = cmp.Or(err, c.CheckTransactionalID(api.PermissionWrite, r.sender.ID))
	}
	var checks batchChecks
	for i := range r.Batches {
		b := &r.Batches[i]
		var settings uint32
		if b.Err = cmp.Or(b.Err, err); b.Err == nil {
			number, _ := c.lookUpNumber(&b.To)
			settings = w.broker.catalog.Objects().SettingsChecksum(number)
			b.Err = c.checkBatch(r.Append, b, maxListedRecords-checks.listed)
			c.Meter.FreeBatch()
		}
		topic, direct := w.broker.catalog.Objects().DirectTopicOf(b.To.number)
		if b.Err == nil && !direct {
			b.Err = errcode.New(errcode.UnknownTopic, "the topic %q has just been deleted", b.To.topic)
		}
		if b.Err != nil {
			c.refuseBatch(r.Append, b, &checks)
			continue
		}
		if h, _ := batch.ParseHeader(b.Body); h.Transactional() { // it was validated
			r.producer = [2]int64{h.ProducerID, int64(h.ProducerEpoch)}
		}
		r.valid = append(r.valid, b)
		r.settings = append(r.settings, settings)
		batches = append(batches, bundler.Batch{
			Topic: topic, Partition: b.To.number, Body: b.Body, Checksum: b.Checksum,
		})
	}
	return batches
}

// prepare reserves the memory for a request with valid batches, and returns an error if an upload would be useless.
func (w *DirectWriter) prepare(c *Caller, r *directAppend) (err error) {
	w.mu.Lock()
	failure := w.failure
	w.mu.Unlock()
	if err := cmp.Or(failure, c.CheckNotDrill(), c.CheckConnected()); err != nil {
		return err
	}
	if w.memory == (bundler.Memory{}) {
		if err := w.Reserve(c, bodyBytes(r.Batches)); err != nil {
			return err
		}
	}
	r.deadline = time.Now().Add(w.broker.Limits.Timeouts.Direct - w.waited)
	if r.from, err = c.newRequest(appendStubs.Name); err != nil {
		return err
	}
	return c.checkAbandoned()
}

// fail gives an error to the request's valid batches.
func (r *directAppend) fail(err error) {
	r.upload = nil
	for _, b := range r.valid {
		b.Err = err
	}
}

// forwardQueue finishes the requests of the queue in order, until it is empty.
func (w *DirectWriter) forwardQueue() {
	for more := true; more; {
		w.mu.Lock()
		queue, failure := w.queue, w.failure
		w.mu.Unlock()
		group := queue[:1]
		if failure != nil {
			group[0].fail(failure)
		} else if w.awaitUpload(group[0]) {
			group = queue[:countCombinable(queue)]
			w.broker.forwardStubs(group)
		}
		failure = cmp.Or(failure, retriedError(group))

		w.mu.Lock()
		w.failure = failure
		w.queue = w.queue[len(group):]
		more = len(w.queue) > 0
		if !more {
			w.queue = nil
		}
		w.mu.Unlock()
		for _, r := range group {
			r.Done()
		}
		if failure != nil && !more {
			w.hangUp()
		}
	}
}

// awaitUpload waits until a request's batches are in the bucket, and reports whether they are. Otherwise it fails them.
func (w *DirectWriter) awaitUpload(r *directAppend) bool {
	if r.upload == nil {
		return false
	}
	ctx, cancel := context.WithDeadline(w.broker.Limits.Aborted, r.deadline)
	defer cancel()
	failure := errBucketSlow
	select {
	case <-r.upload.Done():
		_, err := r.upload.Stubs()
		if err == nil {
			return true
		}
		if !errors.Is(err, context.DeadlineExceeded) {
			failure = w.broker.bucketError(err)
		}
	case <-ctx.Done():
	}
	w.broker.noteFailure(failure)
	r.fail(failure)
	return false
}

// isUploaded reports whether all batches of a request are in the bucket by now.
func (r *directAppend) isUploaded() bool {
	if r.upload == nil {
		return false
	}
	select {
	case <-r.upload.Done():
		_, err := r.upload.Stubs()
		return err == nil
	default:
		return false
	}
}

// countCombinable returns how many requests at the front of a queue can share a forward: at least one. librdkafka sends
// a request for each partition, and would otherwise wait for as many commits as it has partitions. No partition may
// occur twice, because the leader might refuse its first batch, and accept the second.
func countCombinable(queue []*directAppend) int {
	partitions := map[uint32]bool{}
	isRepeated := func(b *Batch) bool { return partitions[b.To.number] }
	for i, r := range queue {
		sameSender := r.sender == queue[0].sender && r.producer == queue[0].producer
		fits := len(partitions)+len(r.valid) <= maxForwardedStubs
		if i > 0 && (!sameSender || !fits || !r.isUploaded() || slices.ContainsFunc(r.valid, isRepeated)) {
			return i
		}
		for _, b := range r.valid {
			partitions[b.To.number] = true
		}
	}
	return len(queue)
}

// retriedError returns an error if a batch has failed that its producer will send again, or nil.
func retriedError(requests []*directAppend) error {
	for _, r := range requests {
		for i := range r.Batches {
			if b := &r.Batches[i]; b.Err != nil && slices.Contains(retriedKinds, errcode.Of(b.Err).Kind) {
				return errcode.New(errcode.NotLeader,
					"an earlier request of this connection has failed, so nothing was appended: %v", b.Err)
			}
		}
	}
	return nil
}

// forwardStubs asks the leader to append the stubs of uploaded requests, and stores the results in their batches.
func (b *Broker) forwardStubs(requests []*directAppend) {
	var batches []*Batch
	var stubs []forwardedStub
	for _, r := range requests {
		encoded, _ := r.upload.Stubs() // the upload has succeeded
		for i, in := range r.valid {
			batches = append(batches, in)
			stubs = append(stubs, forwardedStub{Partition: in.To.number, Settings: r.settings[i], Stub: encoded[i]})
		}
	}
	// The client cannot authenticate again while it has requests in flight, so the first one speaks for all.
	first := requests[0]
	for part := range slices.Chunk(stubs, maxForwardedStubs) {
		results, err := b.askLeader(first.from, stubAppend{
			Process: b.process, Sender: first.sender, TimeLeft: time.Until(first.deadline), Stubs: part,
		})
		for i, in := range batches[:len(part)] {
			switch {
			case err != nil:
				in.Err = err
			case results[i].Err != nil:
				in.Err = results[i].Err
			default:
				in.First, in.Duplicate = results[i].First, results[i].Duplicate
			}
		}
		batches = batches[len(part):]
	}
}

// askLeader runs appendStubs on the leader, which may be this node. It does not take one of the user's slots for
// forwarded requests, because a connection has only one such request at a time.
func (b *Broker) askLeader(from forwardedRequest, a stubAppend) (results []stubResult, err error) {
	request, err := from.encode(a)
	if err != nil {
		return nil, b.Error(err)
	}
	var response []byte
	if b.Node.Term() != 0 || b.Cluster.Alone() {
		response = b.ServeForwarded(request)
	} else if response, err = b.Cluster.Forward(b.Limits.Aborted, b.Cluster.Leader(), request); err != nil {
		b.noteFailure(errcode.Of(err))
		return nil, err
	}
	if err := decodeResult(response, &results); err != nil {
		return nil, b.Error(err)
	}
	if len(results) != len(a.Stubs) {
		return nil, errcode.New(errcode.IO, "the leader returned %d results for %d stubs", len(results), len(a.Stubs))
	}
	return results, nil
}

// bucketError converts a failure of a direct write's bucket to the error for the producer, and logs the details that
// the producer may not see.
func (b *Broker) bucketError(err error) *errcode.Error {
	if now := time.Now().Unix(); b.refusals.bucketLoggedAt.Swap(now) != now {
		b.Logger.Warn("cannot write to a direct topic", "err", err)
	}
	if b.Users.AuthRequired() { // the bucket's own error reveals its location
		return errcode.New(errcode.BucketUnavailable,
			"the bucket cannot take the batch, so nothing was appended; the server's log has the reason")
	}
	return errcode.New(errcode.BucketUnavailable, "the bucket cannot take the batch, so nothing was appended: %w", err)
}
