package direct

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/bundler"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/storage/batch"
)

// This file begins a write to a direct topic, on the node that has received it: it checks the batches, and starts their
// upload. forward.go and leader.go continue from there.

const (
	// requestMemory and BatchMemory are what the state of a request and of each of its batches takes until
	// the response, in bytes. The latter includes a bundle, because each batch can be for another topic.
	requestMemory = 1024
	BatchMemory   = 768
	// usualMemory is reserved for that state before a large request is read, and its batches can be counted.
	usualMemory = 32 << 10
	// BundlingTime is the longest time that a batch waits on purpose for others to share its upload.
	BundlingTime = bundler.Period
)

var (
	errBucketSlow = errcode.New(errcode.BucketUnavailable,
		"the batch has not reached the bucket in time; nothing was appended: retry")
	errNoMemory = errcode.New(errcode.BucketUnavailable,
		"too many batches are waiting for the bucket; nothing was appended: retry")
)

// MoveLast reorders the batches of a Produce request so that those for direct topics come last, and returns how
// many there are. They are for [Writer.Append].
func (s *Service) MoveLast(c *broker.Caller, batches []broker.Batch) (count int) {
	leads := c.Leads()
	if leads && !c.HasDirectTopics() {
		return 0
	}
	var direct []broker.Batch
	others, mayCatchUp := batches[:0], !leads
	for _, b := range batches {
		isDirect, exists := s.broker.LookUpDirect(&b.To)
		if !exists && mayCatchUp {
			// Another node may have sent the client here for a new topic, a moment before this node has it.
			mayCatchUp = false
			_, _ = c.ReadIndex(outage.LeaderlessAfter) // after an error, the batch is refused as one for the leader
			isDirect, _ = s.broker.LookUpDirect(&b.To)
		}
		if isDirect {
			direct = append(direct, b)
		} else {
			others = append(others, b)
		}
	}
	return copy(batches[len(others):], direct)
}

// Writer keeps the writes of one connection to direct topics in order. Only the connection's goroutine may call
// its methods.
type Writer struct {
	service *Service
	hangUp  func()

	hasWritten bool // the connection has sent a batch that was valid and allowed
	// The memory for the connection's next request, and how long the request has waited for it. Both are zero until
	// they are reserved.
	memory bundler.Memory
	waited time.Duration
	window producerWindow

	mu sync.Mutex
	// queue has the requests that are not finished, oldest first. A goroutine runs while it is not empty.
	queue   []*request
	failure error // fails all further requests
}

// request is a request in the queue of a [Writer].
type request struct {
	*broker.Append
	valid    []*broker.Batch  // the batches in upload
	settings []uint32         // for each of them, the checksum of the topic's settings before it was validated
	upload   *bundler.Request // nil if the request has failed before it was queued
	memory   bundler.Memory   // for the request's state; the upload has the memory of the batches
	timing   requestTiming
	from     broker.Deferred // names the client
	sender   stubSender
	producer [2]int64 // the id and the epoch
}

// requestTiming has the deadline of a request, and the function that passes the end of its upload to its timer.
type requestTiming struct {
	deadline time.Time
	uploaded Uploaded
}

// Uploaded is called at most once for a request, before its Done. It gets the time at which the batches reached the
// bucket, and what they have waited for since.
type Uploaded func(time.Time, slow.Phase)

// NewWriter returns the writer for a connection. hangUp must close the connection, and is called from another
// goroutine after a failure, because the client's retry must not be overtaken by the requests that it has sent since.
func (s *Service) NewWriter(hangUp func()) *Writer {
	return &Writer{service: s, hangUp: hangUp}
}

// Reserve waits until there is memory for the connection's next request, which has n bytes. A protocol calls it before
// it reads a large request, which would otherwise occupy memory that other topics need while it waits. It does nothing
// until the client has shown that it may write to a direct topic.
func (w *Writer) Reserve(c *broker.Caller, n int) error {
	if !w.hasWritten {
		return nil
	}
	return w.reserve(c, n+usualMemory)
}

// reserve replaces the memory for the connection's next request with n bytes. It holds none while it waits, because
// two connections could otherwise wait for each other.
func (w *Writer) reserve(c *broker.Caller, n int) (err error) {
	w.service.bundler.Release(w.memory)
	limits, began := w.service.broker.Limits, time.Now()
	wait := limits.Timeouts.Direct - w.waited
	if taken, size := limits.Requests.Usage(); c.Meter.Account.Charged() && taken > size/4 {
		wait = 0
	}
	ctx, cancel := context.WithTimeout(limits.Stopping, wait)
	defer cancel()
	defer c.Meter.Timer.Begin(slow.Bucket).End() // only uploads free this memory
	if w.memory, err = w.service.bundler.Reserve(ctx, c.Meter.Owner(), n); err != nil {
		w.service.broker.Outages.NoteFailure(errNoMemory)
		return errNoMemory
	}
	// The requests behind this one are getting old in the socket, and the client may give up on them.
	const noticeableWait = 100 * time.Millisecond
	w.waited += time.Since(began)
	c.Meter.WasThrottled = c.Meter.WasThrottled || w.waited > noticeableWait
	return nil
}

// EndRequest releases the memory that Reserve has reserved, unless Append has used it. w may be nil.
func (w *Writer) EndRequest() {
	if w == nil {
		return
	}
	w.service.bundler.Release(w.memory)
	w.memory, w.waited = bundler.Memory{}, 0
}

// Append is like [broker.Caller.Append] for independent batches of direct topics, and works on any node. t is nil
// unless a batch is transactional. The results are known when the batches are in the bucket, and their stubs are
// committed.
// After an error, which the batches get too, the protocol must read no more requests.
func (w *Writer) Append(
	c *broker.Caller, clientID string, t *broker.Transaction, a *broker.Append, uploaded Uploaded,
) error {
	r := &request{Append: a, sender: stubSender{User: c.Sender()}, timing: requestTiming{uploaded: uploaded}}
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
		topic = w.service.broker.TopicName(&r.valid[0].To)
	}
	if isFull := w.enqueue(r); isFull && topic != "" {
		w.service.slowProducers.last.Store(&slowProducer{
			seenAt: time.Now(), clientID: clientID, from: c.Requester(), backlog: backlog, topic: topic,
		})
	}
	return err
}

// IsWaiting reports whether the connection has a request that waits for the bucket or for the leader. The responses to
// its later requests wait too, so these must pass through Append, even without batches. w may be nil.
func (w *Writer) IsWaiting() bool {
	if w == nil {
		return false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.queue) > 0
}

// enqueue adds a request to the queue, and reports whether that has filled the producer's window. The uploads of the
// queue are then hurried.
func (w *Writer) enqueue(r *request) (isFull bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.queue = append(w.queue, r)
	if len(w.queue) == 1 {
		w.service.tasks.Go(w.forwardQueue)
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
	w.service.bundler.Hurry(uploads)
	return true
}

// check validates the batches of a request, and returns the valid ones, which it also lists in r.valid.
func (w *Writer) check(c *broker.Caller, r *request) (batches []bundler.Batch) {
	// If the request has batches of other topics too, their append must still find the whole request prepaid.
	prepaid := c.Meter.PrepaidBytes
	err := c.PayForAppend(broker.BodyBytes(r.Batches))
	c.Meter.PrepaidBytes = prepaid
	if r.sender.Transactional {
		err = cmp.Or(err, c.CheckTransactionalID(api.PermissionWrite, r.sender.ID))
	}
	admission := w.service.broker.NewAdmission(c, r.Kind, r.sender.Transactional)
	earlier := broker.PartitionSet{}
	for i := range r.Batches {
		b := &r.Batches[i]
		var settings uint32
		if b.Err = cmp.Or(b.Err, err); b.Err == nil {
			number, _ := w.service.broker.LookUpNumber(&b.To)
			settings = w.service.broker.Catalog.Objects().SettingsChecksum(number)
			b.Err = admission.Check(b)
			c.Meter.FreeBatch()
		}
		topic, direct := w.service.broker.Catalog.Objects().DirectTopicOf(b.To.Number())
		if b.Err == nil && !direct {
			b.Err = errcode.New(errcode.UnknownTopic, "the topic %q has just been deleted", b.To.Topic())
		}
		if b.Err == nil {
			b.Err = earlier.Add(b)
		}
		if b.Err != nil {
			admission.Refuse(r.Append, b)
			continue
		}
		h, _ := batch.ParseHeader(b.Body) // it was validated
		r.producer = [2]int64{h.ProducerID, int64(h.ProducerEpoch)}
		r.valid = append(r.valid, b)
		r.settings = append(r.settings, settings)
		batches = append(batches, bundler.Batch{
			Topic: topic, Partition: b.To.Number(), Body: b.Body, Checksum: b.Checksum,
		})
	}
	return batches
}

// charge reserves the memory for a request, whose valid batches are given. It leaves their part in w.memory.
func (w *Writer) charge(c *broker.Caller, r *request, batches []bundler.Batch) error {
	if !w.hasWritten { // the request waits for nothing
		return nil
	}
	state := requestMemory + len(r.Batches)*BatchMemory + r.ResponseBytes
	needed := state
	for _, b := range batches {
		needed += len(b.Body)
	}
	if w.memory.Bytes() < w.service.bundler.Capped(needed) {
		if err := w.reserve(c, needed); err != nil {
			return err
		}
	}
	r.memory = w.memory.Split(state)
	return nil
}

// upload starts the upload of a request's valid batches. It fails them instead if err is set, or if an upload would be
// useless.
func (w *Writer) upload(c *broker.Caller, r *request, batches []bundler.Batch, err error) {
	w.mu.Lock()
	failure := w.failure
	w.mu.Unlock()
	err = cmp.Or(failure, err, c.CheckNotDrill(), c.CheckConnected())
	if err == nil {
		err = w.service.checkStillHome()
	}
	if err == nil {
		r.from, err = w.service.broker.Defer(c, appendStubs.Name)
	}
	if err = cmp.Or(err, c.CheckAbandoned()); err != nil {
		r.fail(err)
		return
	}
	r.timing.deadline = time.Now().Add(w.service.broker.Limits.Timeouts.Direct - w.waited)
	r.upload = w.service.bundler.Add(batches, w.memory, r.timing.deadline)
	w.memory = bundler.Memory{}
}

// fail gives an error to the request's valid batches.
func (r *request) fail(err error) {
	for _, b := range r.valid {
		b.Err = err
	}
}
