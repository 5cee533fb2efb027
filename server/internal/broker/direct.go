package broker

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/bundler"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// This file begins a write to a direct topic, on the node that has received it: it checks the batches, and starts their
// upload. direct_forward.go and direct_leader.go continue from there, and docs/internals/direct-topics.md has the
// design.

const (
	// directRequestMemory and DirectBatchMemory are what the state of a request and of each of its batches takes until
	// the response, in bytes. The latter includes a bundle, because each batch can be for another topic.
	directRequestMemory = 1024
	DirectBatchMemory   = 768
	// usualDirectMemory is reserved for that state before a large request is read, and its batches can be counted.
	usualDirectMemory = 32 << 10
)

var (
	errBucketSlow = errcode.New(errcode.BucketUnavailable,
		"the batch has not reached the bucket in time; nothing was appended: retry")
	errLeaderSlow = errcode.New(errcode.Timeout,
		"the batch is in the bucket, but has waited too long for the leader; nothing was appended: retry")
	errNoDirectMemory = errcode.New(errcode.BucketUnavailable,
		"too many batches are waiting for the bucket; nothing was appended: retry")
)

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
	window producerWindow

	mu sync.Mutex
	// queue has the requests that are not finished, oldest first. A goroutine runs while it is not empty.
	queue   []*directAppend
	failure error // fails all further requests
}

// directAppend is a request in the queue of a [DirectWriter].
type directAppend struct {
	*Append
	valid    []*Batch         // the batches in upload
	settings []uint32         // for each of them, the checksum of the topic's settings before it was validated
	upload   *bundler.Request // nil if the request has failed before it was queued
	memory   bundler.Memory   // for the request's state; the upload has the memory of the batches
	deadline time.Time
	from     forwardedRequest // names the client
	sender   stubSender
	producer [2]int64 // the id and the epoch
}

// NewDirectWriter returns the writer for a connection. hangUp must close the connection, and is called from another
// goroutine after a failure, because the client's retry must not be overtaken by the requests that it has sent since.
func (c *Caller) NewDirectWriter(hangUp func()) *DirectWriter {
	return &DirectWriter{broker: c.broker, hangUp: hangUp}
}

// Reserve waits until there is memory for the connection's next request, which has n bytes. A protocol calls it before
// it reads a large request, which would otherwise occupy memory that other topics need while it waits. It does nothing
// until the client has shown that it may write to a direct topic.
func (w *DirectWriter) Reserve(c *Caller, n int) error {
	if !w.hasWritten {
		return nil
	}
	return w.reserve(c, n+usualDirectMemory)
}

// reserve replaces the memory for the connection's next request with n bytes. It holds none while it waits, because
// two connections could otherwise wait for each other.
func (w *DirectWriter) reserve(c *Caller, n int) (err error) {
	w.broker.bundler.Release(w.memory)
	limits, began := w.broker.Limits, time.Now()
	wait := limits.Timeouts.Direct - w.waited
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
	w.waited += time.Since(began)
	c.Meter.WasThrottled = c.Meter.WasThrottled || w.waited > noticeableWait
	return nil
}

// EndRequest releases the memory that Reserve has reserved, unless Append has used it. w may be nil.
func (w *DirectWriter) EndRequest() {
	if w == nil {
		return
	}
	w.broker.bundler.Release(w.memory)
	w.memory, w.waited = bundler.Memory{}, 0
}

// Append is like [Caller.Append] for independent batches of direct topics, and works on any node. t is nil unless a
// batch is transactional. The results are known when the batches are in the bucket, and their stubs are committed.
// After an error, which the batches get too, the protocol must read no more requests.
func (w *DirectWriter) Append(c *Caller, clientID string, t *Transaction, a *Append) error {
	a.transactional = t != nil
	r := &directAppend{Append: a, sender: stubSender{User: c.sender()}}
	if t != nil {
		r.sender.Transactional, r.sender.Transaction = true, *t
	}
	backlog := w.window.backlog(a.Batches) // check may replace the timestamps
	batches := w.check(c, r)
	w.hasWritten = w.hasWritten || len(batches) > 0
	err := w.charge(c, r, batches)
	if len(batches) > 0 {
		w.upload(c, r, batches, err)
	}
	for _, b := range r.valid {
		b.Body = nil // it points into the request
	}
	var topic string
	if backlog > 0 && len(r.valid) > 0 {
		topic = w.broker.topicName(&r.valid[0].To)
	}
	if isFull := w.enqueue(r); isFull && topic != "" {
		w.broker.slowProducers.last.Store(&slowProducer{
			seenAt: time.Now(), clientID: clientID, from: c.Requester(), backlog: backlog, topic: topic,
		})
	}
	return err
}

// IsWaiting reports whether the connection has a request that waits for the bucket or for the leader. The responses to
// its later requests wait too, so these must pass through Append, even without batches. w may be nil.
func (w *DirectWriter) IsWaiting() bool {
	if w == nil {
		return false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.queue) > 0
}

// enqueue adds a request to the queue, and reports whether that has filled the producer's window. The uploads of the
// queue are then hurried.
func (w *DirectWriter) enqueue(r *directAppend) (isFull bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.queue = append(w.queue, r)
	if len(w.queue) == 1 {
		w.broker.tasks.Go(w.forwardQueue)
	}
	if !w.window.isFull(len(w.queue)) {
		return false
	}
	var uploads []*bundler.Request
	for _, waiting := range w.queue {
		if waiting.upload != nil {
			uploads = append(uploads, waiting.upload)
		}
	}
	w.broker.bundler.Hurry(uploads)
	return true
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
	checks := batchChecks{seen: map[uint32]bool{}}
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
		if b.Err == nil && checks.seen[b.To.number] {
			b.Err = errTwoBatches
		}
		if b.Err != nil {
			c.refuseBatch(r.Append, b, &checks)
			continue
		}
		checks.seen[b.To.number] = true
		h, _ := batch.ParseHeader(b.Body) // it was validated
		r.producer = [2]int64{h.ProducerID, int64(h.ProducerEpoch)}
		r.valid = append(r.valid, b)
		r.settings = append(r.settings, settings)
		batches = append(batches, bundler.Batch{
			Topic: topic, Partition: b.To.number, Body: b.Body, Checksum: b.Checksum,
		})
	}
	return batches
}

// charge reserves the memory for a request, whose valid batches are given. It leaves their part in w.memory.
func (w *DirectWriter) charge(c *Caller, r *directAppend, batches []bundler.Batch) error {
	if !w.hasWritten { // the request waits for nothing
		return nil
	}
	state := directRequestMemory + len(r.Batches)*DirectBatchMemory + r.ResponseBytes
	needed := state
	for _, b := range batches {
		needed += len(b.Body)
	}
	if w.memory.Bytes() < w.broker.bundler.Capped(needed) {
		if err := w.reserve(c, needed); err != nil {
			return err
		}
	}
	r.memory = w.memory.Split(state)
	return nil
}

// upload starts the upload of a request's valid batches. It fails them instead if err is set, or if an upload would be
// useless.
func (w *DirectWriter) upload(c *Caller, r *directAppend, batches []bundler.Batch, err error) {
	w.mu.Lock()
	failure := w.failure
	w.mu.Unlock()
	err = cmp.Or(failure, err, c.CheckNotDrill(), c.CheckConnected())
	if err == nil {
		err = c.checkStillHome()
	}
	if err == nil {
		r.from, err = c.newRequest(appendStubs.Name)
	}
	if err = cmp.Or(err, c.checkAbandoned()); err != nil {
		r.fail(err)
		return
	}
	r.deadline = time.Now().Add(w.broker.Limits.Timeouts.Direct - w.waited)
	r.upload = w.broker.bundler.Add(batches, w.memory, r.deadline)
	w.memory = bundler.Memory{}
}

// fail gives an error to the request's valid batches.
func (r *directAppend) fail(err error) {
	for _, b := range r.valid {
		b.Err = err
	}
}
