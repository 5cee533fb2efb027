package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// ProducerOptions configures a [Producer]. The zero value selects the defaults.
type ProducerOptions struct {
	// Linger is how long a record may wait for others to share its batch. 0 means that records wait only while two
	// batches are in flight, so that batches grow with the load.
	Linger time.Duration
	// MaxBytes is the maximum size of the records in a batch; 0 means 256 KiB. A larger record gets its own batch.
	MaxBytes int
	// Codec compresses the batches. The default is no compression.
	Codec batch.Codec
	// MaxInFlight is the maximum number of batches in flight; 0 means 8. With more than 1, batches may be appended out
	// of order if some must be retried. Even with 1, a batch that has failed with ErrMaybeApplied may be appended after
	// later ones. Idempotent always keeps the order.
	MaxInFlight int
	// MaxBuffered is the maximum size of all records whose callbacks have not returned yet; 0 means 16 MiB. Send waits
	// while it is reached.
	MaxBuffered int
	// Timeout is how long a batch is retried, from the Send of its first record; 0 means 30 s. It does not interrupt an
	// attempt in flight, which is limited by Options.StallTimeout.
	Timeout time.Duration
	// Idempotent makes the producer also retry batches that may have been appended, for example because the connection
	// was lost. The servers append each batch once, in the order of Send.
	//
	// After an error the producer stops, as with StopOnError, so the log has no gaps; create another producer to
	// continue. MaxInFlight can be at most 5, which is the default, and each record must fit into a batch.
	//
	// Servers may forget a producer that has been idle for very long: see "Sending a batch again" in net/PROTOCOL.md.
	// If a cluster with another log takes over the address, the producer continues there with a new id.
	Idempotent bool
	// StopOnError makes the producer append nothing after the first error. Later records fail, except in batches that
	// were already in flight. With MaxInFlight 1, the log then has no gaps. With more, batches in flight behind
	// the failed one may still be appended, which leaves a gap.
	StopOnError bool
}

const (
	defaultBatchBytes       = 256 << 10
	defaultBatchesInFlight  = 8
	defaultProducerBuffered = 16 << 20
	defaultProducerTimeout  = 30 * time.Second

	// maxOverhead is an upper bound on the bytes that a record without headers needs in a batch besides its key and
	// value: five varints, the attributes and a timestamp.
	maxOverhead = 32
	// maxTimestamp bounds the magnitude of timestamps, so that a timestamp delta within a batch cannot overflow.
	maxTimestamp = int64(1) << 61
	// eagerBatches applies if Linger is 0: while fewer batches than this are in flight, a partly filled batch is sent
	// immediately.
	eagerBatches = 2
)

// Validate returns an error for each invalid field, joined.
func (o ProducerOptions) Validate() error {
	var errs []error
	if o.Linger < 0 || o.Timeout < 0 {
		errs = append(errs, fmt.Errorf("options Linger (%v) and Timeout (%v): must not be negative",
			o.Linger, o.Timeout))
	}
	if most := wire.MaxBatchBody - batch.HeaderSize; o.MaxBytes < 0 || o.MaxBytes > most {
		errs = append(errs, fmt.Errorf("MaxBytes is %d: must be 0 (the default) to %d", o.MaxBytes, most))
	}
	if o.Codec > batch.CodecZstd {
		errs = append(errs, fmt.Errorf("option Codec is %v: must be at most %v", o.Codec, batch.CodecZstd))
	}
	if o.MaxInFlight < 0 || o.MaxBuffered < 0 {
		errs = append(errs, fmt.Errorf("MaxInFlight is %d and MaxBuffered is %d: must not be negative",
			o.MaxInFlight, o.MaxBuffered))
	}
	if o.Idempotent && o.MaxInFlight > batch.MaxInFlight {
		errs = append(errs, fmt.Errorf("MaxInFlight is %d: must be at most %d with Idempotent",
			o.MaxInFlight, batch.MaxInFlight))
	}
	return errors.Join(errs...)
}

// Producer appends records to one partition asynchronously. It collects them into batches, and keeps several batches in
// flight. It is safe for concurrent use.
type Producer struct {
	client    *Client
	partition *Partition
	opts      ProducerOptions
	ctx       context.Context // ends with the producer
	cancel    context.CancelFunc
	tasks     sync.WaitGroup // two goroutines: the sender sends batches, and the deliverer runs callbacks

	accepting     context.Context // ends when the producer begins to close
	stopAccepting context.CancelFunc

	bufferSpace   *semaphore.Weighted // MaxBuffered bytes, which records hold until they are delivered
	wakeSender    chan struct{}       // capacity 1: the sender has work
	wakeDeliverer chan struct{}       // capacity 1: the deliverer has work

	mu           sync.Mutex
	openBatch    *outBatch   // the batch that gets new records; nil: none
	queue        []*outBatch // closed batches, to be sent in this order
	inFlight     int         // number of batches in flight
	conn         *conn       // the connection on which they were sent
	undelivered  []*outBatch // all batches whose callbacks have not returned, in order; the last may be open
	lastSerial   uint64      // serial number of the newest batch
	spare        []*outBatch // delivered batches, whose memory is reused
	pendingRetry *failure    // the failure that has paused sending until the retry, or nil
	backoff      backoff     // paces the retries
	stopErr      error       // the error that has stopped the producer for good, or nil

	producerID producerID // used by the sender only
}

// failure records the connection and error of a failed attempt to send a batch, until the producer retries.
type failure struct {
	conn *conn
	err  error
}

// Producer creates a producer for a partition, which shares the client's connection to the leader. [Producer.Close]
// must be called. The error is that of [ProducerOptions.Validate], or [ErrClosed].
func (p *Partition) Producer(o ProducerOptions) (*Producer, error) {
	if err := o.Validate(); err != nil {
		return nil, fmt.Errorf("producer options: %w", err)
	}
	o.MaxBytes = cmp.Or(o.MaxBytes, defaultBatchBytes)
	if o.Idempotent {
		o.MaxInFlight = cmp.Or(o.MaxInFlight, batch.MaxInFlight)
		o.StopOnError = true
	}
	o.MaxInFlight = cmp.Or(o.MaxInFlight, defaultBatchesInFlight)
	o.MaxBuffered = cmp.Or(o.MaxBuffered, defaultProducerBuffered)
	o.Timeout = cmp.Or(o.Timeout, defaultProducerTimeout)
	c := p.client
	out := &Producer{
		client: c, partition: p, opts: o, bufferSpace: semaphore.NewWeighted(int64(o.MaxBuffered)),
		wakeSender: make(chan struct{}, 1), wakeDeliverer: make(chan struct{}, 1),
	}
	out.ctx, out.cancel = context.WithCancel(context.Background())
	out.accepting, out.stopAccepting = context.WithCancel(context.Background())
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.conns == nil { // the client is closed
		out.cancel()
		return nil, ErrClosed
	}
	c.producers[out] = struct{}{}
	out.tasks.Go(out.sendAll)
	out.tasks.Go(out.deliverAll)
	return out, nil
}

// Send submits a record. When it is appended or has failed, the producer calls done with its offset or an [*OpError].
// The slices may be reused when Send returns. A Timestamp of 0 becomes the time at which the batch is sent; the offset
// is ignored.
//
// Send waits while [ProducerOptions.MaxBuffered] is reached; ctx limits only this wait. If Send returns an error, an
// [*OpError] with [ErrNotApplied], the record was not accepted, and done is not called. Otherwise done is called
// exactly once, even if the client is closed. done may be nil.
//
// One goroutine calls all callbacks, in the order of Send. A callback must not call Send, Flush or Close of this
// producer, or Close of its client: they would wait for that goroutine.
//
// Like [Partition.Append], the producer retries records that were surely not appended. With
// [ProducerOptions.Idempotent], it also retries records that may have been appended. It gives up after
// [ProducerOptions.Timeout].
func (p *Producer) Send(ctx context.Context, rec Record, done func(offset uint64, err error)) error {
	size, err := measure(&rec, p.opts.Idempotent)
	if err == nil {
		err = p.enqueue(ctx, &rec, size, done)
	}
	if err != nil {
		return p.partition.notAppendedError(err)
	}
	return nil
}

// recordSize describes how much space a producer needs for a record.
type recordSize struct {
	bytes int // upper bound on the encoded size
	// unbatched says that the record is slightly too large for a batch. It still fits into a single-record append
	// request, which has less overhead.
	unbatched bool
}

// measure checks that a producer can send a record, and returns an upper bound on its encoded size.
func measure(rec *Record, idempotent bool) (recordSize, error) {
	if err := wire.CheckRecord(rec.Key, rec.Value); err != nil {
		return recordSize{}, err
	}
	if rec.Timestamp < -maxTimestamp || rec.Timestamp > maxTimestamp {
		return recordSize{}, fmt.Errorf("timestamp %d ms: must be between %d and %d",
			rec.Timestamp, -maxTimestamp, maxTimestamp)
	}
	bound := maxOverhead + len(rec.Key) + len(rec.Value)
	for _, h := range rec.Headers {
		bound += maxOverhead + len(h.Key) + len(h.Value)
	}
	if batch.HeaderSize+bound <= wire.MaxBatchBody {
		return recordSize{bytes: bound}, nil
	}
	exact := batch.Size([]Record{*rec}, time.Now().UnixMilli())
	if exact <= wire.MaxBatchBody {
		return recordSize{bytes: bound}, nil
	}
	// The record is too large for a batch. A single-record request has less overhead, but carries only a key and a
	// non-null value.
	if idempotent || len(rec.Headers) > 0 || rec.Timestamp != 0 || rec.Value == nil {
		return recordSize{}, &wire.BatchSizeError{Size: exact}
	}
	return recordSize{bytes: bound, unbatched: true}, nil
}

// enqueue waits for buffer space, and copies rec into the open batch. A record that is too large to be batched is
// queued to be sent by itself.
func (p *Producer) enqueue(ctx context.Context, rec *Record, size recordSize, done func(uint64, error)) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.bufferSpace.TryAcquire(p.bufferCost(size.bytes)) {
		if p.openBatch != nil {
			p.closeBatch() // otherwise the lingering batch would delay this record
		}
		if err := p.waitForBufferSpace(ctx, size.bytes); err != nil {
			return err
		}
	}
	if p.accepting.Err() != nil {
		return ErrClosed // no need to release the buffer space, because no later Send can succeed
	}
	if p.stopErr != nil {
		p.bufferSpace.Release(p.bufferCost(size.bytes))
		return p.stopErr
	}
	if p.openBatch != nil && (p.openBatch.bytes+size.bytes > p.opts.MaxBytes || size.unbatched) {
		p.closeBatch()
	}
	if p.openBatch == nil {
		p.openBatch = p.newBatch()
		signal(p.wakeSender)
	}
	p.openBatch.add(rec, size.bytes, done)
	p.openBatch.unbatched = size.unbatched
	if size.unbatched || p.openBatch.bytes >= p.opts.MaxBytes {
		p.closeBatch()
	}
	return nil
}

// bufferCost returns how much buffer space to reserve for records of size bytes. It is capped at MaxBuffered so that a
// larger record can still be sent. Such a record takes the whole buffer, and is therefore alone in its batch.
func (p *Producer) bufferCost(size int) int64 { return int64(min(size, p.opts.MaxBuffered)) }

// waitForBufferSpace blocks until it has reserved buffer space for a record of size bytes. Callers are served in order.
// p.mu must be held, and is released during the wait.
func (p *Producer) waitForBufferSpace(ctx context.Context, size int) error {
	p.mu.Unlock()
	defer p.mu.Lock()
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(p.accepting, cancel)()
	if p.bufferSpace.Acquire(waiting, p.bufferCost(size)) != nil {
		return cmp.Or(ctx.Err(), ErrClosed)
	}
	return nil
}

// closeBatch moves the open batch to the queue. p.mu is held.
func (p *Producer) closeBatch() {
	p.queue = append(p.queue, p.openBatch)
	p.openBatch = nil
	signal(p.wakeSender)
}

// newBatch returns an empty batch, reusing an old one if possible, and adds it to the batches whose callbacks are still
// to be called. p.mu must be held.
func (p *Producer) newBatch() *outBatch {
	b := &outBatch{}
	if n := len(p.spare); n > 0 {
		b, p.spare = p.spare[n-1], p.spare[:n-1]
	}
	p.lastSerial++
	b.serial = p.lastSerial
	b.createdAt = time.Now()
	p.undelivered = append(p.undelivered, b)
	return b
}

// Flush sends all records that were submitted before, and waits until their callbacks have returned. It returns only
// the context's error; failed records are reported to their callbacks.
func (p *Producer) Flush(ctx context.Context) error {
	p.mu.Lock()
	if p.openBatch != nil {
		p.closeBatch()
	}
	if len(p.undelivered) == 0 {
		p.mu.Unlock()
		return nil
	}
	delivered := make(chan struct{})
	last := p.undelivered[len(p.undelivered)-1]
	last.flushers = append(last.flushers, delivered)
	p.mu.Unlock()
	select {
	case <-delivered:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Close stops accepting records, flushes those already submitted, and shuts the producer down. To stop without
// flushing, close the client. Close always returns nil, and further calls have no effect.
func (p *Producer) Close() error {
	p.stopAccepting()
	_ = p.Flush(context.Background()) // this context never ends
	p.abort()
	return nil
}

// abort stops the producer, fails the unsent records, and waits for all callbacks. If records are in flight, their
// connection must be closed or about to close, because abort waits for their results.
func (p *Producer) abort() {
	p.stopAccepting()
	p.cancel()
	p.tasks.Wait()
	p.client.mu.Lock()
	delete(p.client.producers, p)
	p.client.mu.Unlock()
}

// sendAll runs in its own goroutine and sends batches as they become ready. When the producer ends, it fails the unsent
// batches with ErrClosed.
func (p *Producer) sendAll() {
	linger := time.NewTimer(0)
	defer linger.Stop()
	for p.ctx.Err() == nil {
		b, wait := p.nextBatch()
		if b != nil {
			p.send(b)
			continue
		}
		if wait > 0 {
			linger.Reset(wait)
		}
		select {
		case <-p.wakeSender:
			p.retryIfFailed()
		case <-linger.C:
		case <-p.ctx.Done():
		}
	}
	p.failUnsent()
}

// failUnsent fails the open batch and all queued batches with ErrClosed.
func (p *Producer) failUnsent() {
	p.mu.Lock()
	if p.openBatch != nil {
		p.closeBatch()
	}
	left := p.queue
	p.queue = nil
	p.mu.Unlock()
	for _, b := range left {
		p.complete(b, 0, p.partition.notAppendedError(ErrClosed))
	}
}

// nextBatch dequeues the next batch to send, and counts it as in flight. If none can be sent now, it returns nil and
// the open batch's remaining linger time, or 0 if there is no such time to wait for.
func (p *Producer) nextBatch() (*outBatch, time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.pendingRetry != nil || p.inFlight >= p.opts.MaxInFlight {
		return nil, 0
	}
	if p.inFlight > 0 && !p.conn.usable() {
		return nil, 0 // a batch on a new connection would overtake those on the lost one
	}
	if len(p.queue) == 0 && p.openBatch != nil {
		wait := p.opts.Linger - time.Since(p.openBatch.createdAt)
		if p.opts.Linger > 0 && wait > 0 {
			return nil, wait
		}
		if p.opts.Linger == 0 && p.inFlight >= eagerBatches {
			return nil, 0 // let the batch grow until a response arrives
		}
		p.closeBatch()
	}
	if len(p.queue) == 0 {
		return nil, 0
	}
	b := p.queue[0]
	p.queue = slices.Delete(p.queue, 0, 1)
	p.inFlight++
	return b, 0
}

// send makes one attempt to send a batch to the leader, and connects if necessary. It does not wait for the response:
// attemptDone receives the result, or any error.
func (p *Producer) send(b *outBatch) {
	failUnsent := func(err error) { p.attemptDone(b, attemptResult{err: p.partition.notAppendedError(err)}) }
	p.mu.Lock()
	err := p.stopErr
	p.mu.Unlock()
	var r *request
	if err == nil {
		r, err = p.encode(b)
	}
	if err != nil {
		failUnsent(err)
		return
	}
	c, err := p.connectToLeader(b)
	if err != nil {
		failUnsent(err)
		return
	}
	maySend, err := p.assignOrRequeue(b, c)
	if err != nil {
		failUnsent(err)
		return
	}
	if !maySend {
		return // the batch is back in the queue, because it would have overtaken earlier ones
	}
	onResult := func(firstOffset uint64, err error) { p.attemptDone(b, attemptResult{c, firstOffset, err}) }
	if err := c.start(p.ctx, r, &parsingWaiter[uint64]{b.responseParser(), onResult}); err != nil {
		p.attemptDone(b, attemptResult{conn: c, err: err})
	}
}

// connectToLeader returns the client's connection to the leader. If there is none, it dials until batch b times out.
func (p *Producer) connectToLeader(b *outBatch) (*conn, error) {
	if c := p.client.leaderLink.current(); c != nil {
		return c, nil
	}
	ctx, cancel := context.WithDeadline(p.ctx, b.createdAt.Add(p.opts.Timeout))
	defer cancel()
	return p.client.leaderLink.get(ctx)
}

// assignOrRequeue reports whether batch b may be sent on connection c now, and if so, records c as the producer's
// connection. If earlier batches are in flight on another connection or are waiting for a retry, it puts b back in the
// queue so that b cannot overtake them. It fails if the producer has stopped.
func (p *Producer) assignOrRequeue(b *outBatch, c *conn) (bool, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stopErr != nil {
		return false, p.stopErr
	}
	othersInFlight := p.inFlight > 1 // the count includes b
	wouldOvertake := p.pendingRetry != nil || othersInFlight && p.conn != c
	if wouldOvertake {
		p.inFlight--
		p.requeue(b)
		signal(p.wakeSender)
		return false, nil
	}
	p.conn = c
	return true, nil
}

// requeue puts a batch back into the send queue, in its original order. p.mu must be held.
func (p *Producer) requeue(b *outBatch) {
	at, _ := slices.BinarySearchFunc(p.queue, b.serial, func(q *outBatch, s uint64) int {
		return cmp.Compare(q.serial, s)
	})
	p.queue = slices.Insert(p.queue, at, b)
}

// attemptResult is the result of one attempt by a producer to append a batch.
type attemptResult struct {
	conn        *conn  // nil if the attempt failed before it used a connection
	firstOffset uint64 // the offset that the server assigned to the first record
	err         error
}

// attemptDone handles the result of one attempt to append a batch: it either queues the batch for a retry, or makes the
// result final.
func (p *Producer) attemptDone(b *outBatch, result attemptResult) {
	err := result.err
	if err == nil {
		p.partition.observeEnd(result.firstOffset + uint64(len(b.records)))
	}
	p.mu.Lock()
	p.inFlight--
	b.maybeApplied = b.maybeApplied || errors.Is(err, ErrMaybeApplied)
	requestFailed := err != nil && result.conn != nil // a failure to encode or to connect is final
	retry := requestFailed && p.ctx.Err() == nil && p.worthRetrying(b, err) && time.Since(b.createdAt) < p.opts.Timeout
	switch {
	case retry:
		p.requeue(b)
		if p.pendingRetry == nil {
			p.pendingRetry = &failure{result.conn, err} // pauses sending
		}
	case err == nil:
		p.backoff = backoff{}
	case p.opts.StopOnError && p.stopErr == nil:
		p.stopErr = fmt.Errorf("an earlier record failed: %w", cause(err))
	}
	p.mu.Unlock()
	if !retry {
		p.complete(b, result.firstOffset, err)
	}
	signal(p.wakeSender)
}

// retryIfFailed resumes sending after a failed attempt: it switches to another server if appropriate, and backs off. It
// does nothing while batches are still in flight, because one of them could overtake the retried batch.
func (p *Producer) retryIfFailed() {
	p.mu.Lock()
	failed := p.pendingRetry
	if failed == nil || p.inFlight > 0 {
		p.mu.Unlock()
		return
	}
	p.dropIDIfRejected(failed.err)
	backoff := p.backoff
	p.mu.Unlock()
	retryNow := p.client.leaderLink.switchServer(failed.conn, failed.err)
	_ = backoff.wait(p.ctx, p.client, retryNow) // sendAll checks whether the producer has ended
	p.mu.Lock()
	p.backoff = backoff // nothing was in flight that could have reset it
	p.pendingRetry = nil
	p.mu.Unlock()
}

// complete sets the final result of a batch, and wakes the goroutine that calls the Send callbacks.
func (p *Producer) complete(b *outBatch, firstOffset uint64, err error) {
	p.mu.Lock()
	if err != nil && b.maybeApplied && !errors.Is(err, ErrMaybeApplied) { // an earlier attempt may have been applied
		s := errorContext{op: OpAppend, partition: p.partition}
		err = newOpError(s, p.client.LeaderAddress(), ErrMaybeApplied, cause(err))
	}
	b.completed = true
	b.firstOffset, b.err = firstOffset, err
	p.mu.Unlock()
	signal(p.wakeDeliverer)
}

// deliverAll runs in its own goroutine, and calls the Send callbacks of completed batches in order.
func (p *Producer) deliverAll() {
	finished := false
	defer func() {
		if e := recover(); e != nil {
			panic(e)
		}
		if !finished { // a callback has called runtime.Goexit, as t.FailNow does
			p.tasks.Go(p.deliverAll)
		}
	}()
	for {
		b := p.nextCompleted()
		if b == nil {
			break
		}
		b.deliver()
		p.release(b)
	}
	finished = true
}

// nextCompleted waits for the oldest batch to complete, and returns it. It returns nil when the producer has ended.
func (p *Producer) nextCompleted() *outBatch {
	for {
		p.mu.Lock()
		var b *outBatch
		if len(p.undelivered) > 0 {
			b = p.undelivered[0]
		}
		done := b != nil && b.completed
		p.mu.Unlock()
		switch {
		case done:
			return b
		case b != nil:
			<-p.wakeDeliverer // every batch completes
		case p.ctx.Err() != nil:
			return nil
		default:
			select {
			case <-p.wakeDeliverer:
			case <-p.ctx.Done():
			}
		}
	}
}

// release is called when the callbacks of b, the oldest batch, have returned. It frees the batch's buffer space, keeps
// the batch for reuse, and wakes the Flush calls that were waiting for it.
func (p *Producer) release(b *outBatch) {
	p.mu.Lock()
	p.undelivered = slices.Delete(p.undelivered, 0, 1)
	p.bufferSpace.Release(p.bufferCost(b.bytes))
	flushers := b.flushers
	b.reset(p.opts.MaxBytes)
	if len(p.spare) < 4*p.opts.MaxInFlight {
		p.spare = append(p.spare, b)
	}
	p.mu.Unlock()
	for _, f := range flushers {
		close(f)
	}
}
