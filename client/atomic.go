package client

import (
	"context"
	"errors"
	"slices"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// MaxAtomicAppends is the maximum number of appends that an [AtomicProducer] can have submitted but not yet completed.
const MaxAtomicAppends = batch.MaxInFlight

// AtomicProducer pipelines a sequence of atomic appends, each of which writes to one or more partitions like
// [Client.AppendAtomic]. Start each append with Submit, and collect the results in the same order with Complete.
//
// The producer is idempotent: it retries appends whose outcome is unknown, and the servers store each one only once
// (see [ProducerOptions.Idempotent]). If an append does not reach the log, no later append does.
//
// An AtomicProducer is not safe for concurrent use. It starts no goroutine, and need not be closed.
type AtomicProducer struct {
	client       *Client
	producerID   producerID
	nextSequence map[uint32]int32 // next sequence number by partition number
	pending      []*atomicAppend  // submitted but not completed, oldest first
	failed       error            // error of the first append that failed
	// submitFailed stops the producer, because the rejected append may have used up sequence numbers.
	submitFailed bool
}

// atomicAppend is an append that has been submitted to an AtomicProducer, and whose result has not been collected.
type atomicAppend struct {
	batches []PartitionBatch
	request *request
	parse   func([]byte) ([]Receipt, error)
	// pipelined is true if this append shares a partition with the previous one. That partition's sequence numbers make
	// the server keep the two in order, so both can be in flight at once.
	pipelined bool

	attemptDone  chan struct{} // closed when the attempt in flight has a result; nil: there is no such attempt
	receipts     []Receipt
	err          error
	maybeApplied bool // an abandoned attempt may have reached the log
}

// sent reports whether the append has been sent, and that attempt has not been abandoned.
func (a *atomicAppend) sent() bool { return a.attemptDone != nil }

// AtomicProducer creates an atomic producer.
func (c *Client) AtomicProducer() *AtomicProducer {
	return &AtomicProducer{client: c, nextSequence: map[uint32]int32{}}
}

// Submit starts an atomic append of batches without waiting for the result, which [AtomicProducer.Complete] returns.
// If the append shares a partition with the previous one, both can be in flight at once, because that partition's
// sequence numbers keep them in order. Otherwise, it is not sent while the previous one is in flight.
//
// Submit writes the producer id and sequence numbers into the batch bodies, and computes the checksums itself. The
// bodies therefore must not share memory, and must not be modified until the append is complete.
//
// ctx limits the wait for a producer id. The limits and errors are those of [Client.AppendAtomic], and Submit also
// fails if [MaxAtomicAppends] appends are pending. After an error, the append has not been submitted, and the producer
// accepts no further appends.
func (p *AtomicProducer) Submit(ctx context.Context, batches ...PartitionBatch) error {
	s := errorContext{op: OpAppend}
	if len(batches) == 1 {
		s.partition = batches[0].Partition
	}
	a := &atomicAppend{batches: slices.Clone(batches)}
	err := p.assignSequences(ctx, a.batches)
	if err == nil {
		a.request, a.parse, err = atomicRequest(s, a.batches)
	}
	if err != nil {
		p.submitFailed = true
		return newOpError(s, p.client.LeaderAddress(), ErrNotApplied, cause(err))
	}
	if n := len(p.pending); n > 0 {
		a.pipelined = sharePartition(p.pending[n-1].batches, batches)
	}
	p.pending = append(p.pending, a)
	p.send(ctx)
	return nil
}

// assignSequences writes the producer id and the partition's next sequence number into each batch, and updates its
// checksum. The first call requests the id from the leader. It fails if the producer cannot accept another append.
func (p *AtomicProducer) assignSequences(ctx context.Context, batches []PartitionBatch) (err error) {
	switch {
	case p.submitFailed || p.failed != nil:
		return errors.New("an earlier append failed")
	case len(p.pending) == MaxAtomicAppends:
		return errors.New("too many appends are not complete")
	case !p.producerID.assigned:
		if p.producerID, err = p.client.requestProducerID(ctx); err != nil {
			return err
		}
	}
	for i := range batches {
		b := &batches[i]
		// The partitions share the producer id, but each has its own sequence numbers.
		producer := p.producerID
		producer.nextSequence = p.nextSequence[b.Partition.number]
		if err := producer.assignSequence(b.Batch.Body); err != nil {
			return err
		}
		p.nextSequence[b.Partition.number] = producer.nextSequence
		b.Batch.Checksum = batch.Checksum(b.Batch.Body)
	}
	return nil
}

// sharePartition reports whether a and b have a partition in common.
func sharePartition(a, b []PartitionBatch) bool {
	inA := make(map[uint32]bool, len(a))
	for i := range a {
		inA[a[i].Partition.number] = true
	}
	return slices.ContainsFunc(b, func(x PartitionBatch) bool { return inA[x.Partition.number] })
}

// send sends the pending appends that are not in flight yet, in order. It stops if there is no connection to the
// leader, or at an append that has to wait for the previous one. Complete sends the rest later.
func (p *AtomicProducer) send(ctx context.Context) {
	leaderConn := p.client.leaderLink.current()
	for i, a := range p.pending {
		if a.sent() {
			continue
		}
		waitsForPrevious := i > 0 && !a.pipelined
		if leaderConn == nil || waitsForPrevious {
			return
		}
		attemptDone := make(chan struct{})
		onResult := func(receipts []Receipt, err error) {
			a.receipts, a.err = receipts, err
			close(attemptDone)
		}
		if err := leaderConn.start(ctx, a.request, &parsingWaiter[[]Receipt]{a.parse, onResult}); err != nil {
			// The append was not queued. Complete retries it, and reports any error.
			return
		}
		a.attemptDone = attemptDone
	}
}

// Ready returns a channel that is closed when the caller should call Complete, because the oldest pending append has a
// result or is not in flight. If the server does not respond, this takes up to [Options.StallTimeout]. Ready returns
// nil if no append is pending.
func (p *AtomicProducer) Ready() <-chan struct{} {
	switch {
	case len(p.pending) == 0:
		return nil
	case p.pending[0].sent() && p.failed == nil:
		return p.pending[0].attemptDone
	}
	now := make(chan struct{})
	close(now)
	return now
}

// Complete waits for the oldest pending append, which must exist, and retries it until ctx ends. It returns receipts
// and errors like [Client.AppendAtomic]. After an error, all later appends fail at once.
func (p *AtomicProducer) Complete(ctx context.Context) ([]Receipt, error) {
	if len(p.pending) == 0 {
		return nil, errors.New("client: no append is pending")
	}
	a := p.pending[0]
	p.pending = slices.Delete(p.pending, 0, 1)
	if p.failed != nil {
		// An earlier append has failed. If that one may be in the log, so may an append that was sent right behind it.
		sentBehind := a.pipelined && (a.sent() || a.maybeApplied)
		outcome := ErrNotApplied
		if errors.Is(p.failed, ErrMaybeApplied) && sentBehind {
			outcome = ErrMaybeApplied
		}
		return nil, newOpError(a.request.errorContext, p.client.LeaderAddress(), outcome, cause(p.failed))
	}
	receipts, err := p.finish(ctx, a)
	p.failed = err
	if err == nil {
		observeEnds(a.batches, receipts)
		p.send(ctx)
	}
	return receipts, err
}

// finish waits for the result of a, which is the oldest pending append. If the attempt in flight fails, finish retries
// only this append, so that the appends stay in order. The later appends are sent again afterwards.
func (p *AtomicProducer) finish(ctx context.Context, a *atomicAppend) ([]Receipt, error) {
	if a.sent() {
		if a.await(ctx) && a.err == nil {
			return a.receipts, nil
		}
		a.abandonAttempt(ctx)
		for _, later := range p.pending {
			later.abandonAttempt(ctx)
		}
	}
	return p.sendWithRetries(ctx, a)
}

// abandonAttempt waits for the attempt in flight, if any, and discards its result so that the append is sent again. It
// remembers whether the attempt may have reached the log.
func (a *atomicAppend) abandonAttempt(ctx context.Context) {
	if !a.sent() {
		return
	}
	refused := a.await(ctx) && errors.Is(a.err, ErrNotApplied)
	a.maybeApplied = a.maybeApplied || !refused
	a.attemptDone = nil
}

// sendWithRetries sends one append and waits for its result. In addition to the retries of doRequest, it retries when
// the outcome is unknown, which is safe because the server drops an idempotent producer's duplicates.
func (p *AtomicProducer) sendWithRetries(ctx context.Context, a *atomicAppend) (receipts []Receipt, err error) {
	var retries backoff
	for {
		if receipts, err = doRequest(ctx, p.client.leaderLink, a.request, a.parse); err == nil {
			return receipts, nil
		}
		if !errors.Is(err, ErrMaybeApplied) {
			break
		}
		a.maybeApplied = true
		tooOldToDeduplicate := refusedWith(err, wire.CodeDuplicateForgotten)
		if tooOldToDeduplicate || errors.Is(err, ErrProtocol) || p.client.opts.NoRetry {
			break
		}
		const retryNow = false
		if retries.wait(ctx, p.client, retryNow) != nil {
			break
		}
	}
	if a.maybeApplied {
		err = markMaybeApplied(err)
	}
	return nil, err
}

// await waits until the attempt in flight has a result. It returns false if ctx is done first.
func (a *atomicAppend) await(ctx context.Context) bool {
	select {
	case <-a.attemptDone:
		return true
	case <-ctx.Done():
		return false
	}
}
