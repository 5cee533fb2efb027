package client

import (
	"context"
	"errors"
	"slices"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// MaxAtomicAppends is the number of appends that an [AtomicProducer] can have submitted and not completed.
const MaxAtomicAppends = batch.MaxInFlight

// AtomicProducer makes a sequence of appends, each like [Client.AppendAtomic], with several in flight. It retries appends that may have
// succeeded, and the servers store them once: see [ProducerOptions.Idempotent]. If an append is not in the log, no later one is.
//
// It is not safe for concurrent use. It has no goroutine, and need not be closed.
type AtomicProducer struct {
	client   *Client
	identity identity
	next     map[uint32]int32 // the sequence number of each partition
	pending  []*atomicAppend  // the oldest first
	failed   error            // of the first append that has failed
}

// atomicAppend is an append that was submitted, and is not complete.
type atomicAppend struct {
	batches []PartitionBatch
	request *request
	parse   func([]byte) ([]Receipt, error)
	// chained means that this append shares a partition with the previous one. The server then keeps their order, so both can be in flight.
	chained bool

	answered     chan struct{} // closed when the attempt in flight has a result; nil: there is no such attempt
	receipts     []Receipt
	err          error
	maybeApplied bool // by an attempt that was given up
}

// AtomicProducer creates an atomic producer.
func (c *Client) AtomicProducer() *AtomicProducer {
	return &AtomicProducer{client: c, next: map[uint32]int32{}}
}

// Submit starts an append. It writes the producer's id into the bodies, and ignores the checksums. The bodies must not share memory, and
// must not change until the append is complete. An append is sent while the one before is in flight only if both have a partition in common.
//
// ctx limits the wait for the producer id. [Client.AppendAtomic] lists the limits and errors. After an error, the append is
// not submitted, and the producer accepts no further ones. Submit also fails if [MaxAtomicAppends] are not complete.
func (p *AtomicProducer) Submit(ctx context.Context, batches ...PartitionBatch) error {
	s := subject{op: OpAppend}
	if len(batches) == 1 {
		s.partition = batches[0].Partition
	}
	a := &atomicAppend{batches: slices.Clone(batches)}
	err := p.sign(ctx, a.batches)
	if err == nil {
		a.request, a.parse, err = atomicRequest(s, a.batches)
	}
	if err != nil {
		p.next = nil // its sequence numbers are used up
		return newOpError(s, p.client.LeaderAddress(), ErrNotApplied, cause(err))
	}
	if n := len(p.pending); n > 0 {
		a.chained = sharePartition(p.pending[n-1].batches, batches)
	}
	p.pending = append(p.pending, a)
	p.send(ctx)
	return nil
}

func (p *AtomicProducer) sign(ctx context.Context, batches []PartitionBatch) (err error) {
	switch {
	case p.next == nil || p.failed != nil:
		return errors.New("an earlier append failed")
	case len(p.pending) == MaxAtomicAppends:
		return errors.New("too many appends are not complete")
	case !p.identity.known:
		if p.identity, err = p.client.newIdentity(ctx); err != nil {
			return err
		}
	}
	for i := range batches {
		b, signer := &batches[i], p.identity
		signer.next = p.next[b.Partition.number]
		if err := signer.sign(b.Batch.Body); err != nil {
			return err
		}
		p.next[b.Partition.number], b.Batch.Checksum = signer.next, batch.Checksum(b.Batch.Body)
	}
	return nil
}

func sharePartition(a, b []PartitionBatch) bool {
	inA := make(map[uint32]bool, len(a))
	for i := range a {
		inA[a[i].Partition.number] = true
	}
	return slices.ContainsFunc(b, func(x PartitionBatch) bool { return inA[x.Partition.number] })
}

// send starts attempts for the pending appends, in their order, as far as the present connection allows. Complete sends the others.
func (p *AtomicProducer) send(ctx context.Context) {
	c := p.client.lead.current()
	for i, a := range p.pending {
		if a.answered != nil {
			continue
		}
		if c == nil || i > 0 && !a.chained {
			return
		}
		answered := make(chan struct{})
		if c.start(ctx, a.request, &waiting[[]Receipt]{a.parse, func(r []Receipt, err error) {
			a.receipts, a.err = r, err
			close(answered)
		}}) != nil {
			return
		}
		a.answered = answered
	}
}

// Ready returns a channel that is closed when it is time to call Complete, or nil if no append is pending. Without an answer from the
// server, that takes up to [Options.StallTimeout].
func (p *AtomicProducer) Ready() <-chan struct{} {
	switch {
	case len(p.pending) == 0:
		return nil
	case p.pending[0].answered != nil && p.failed == nil:
		return p.pending[0].answered
	}
	now := make(chan struct{})
	close(now)
	return now
}

// Complete waits for the oldest pending append, which must exist, and retries it until ctx ends. It returns receipts and errors like
// [Client.AppendAtomic]. After an error, all later appends fail at once.
func (p *AtomicProducer) Complete(ctx context.Context) ([]Receipt, error) {
	if len(p.pending) == 0 {
		return nil, errors.New("client: no append is pending")
	}
	a := p.pending[0]
	p.pending = slices.Delete(p.pending, 0, 1)
	if p.failed != nil {
		outcome := ErrNotApplied
		if errors.Is(p.failed, ErrMaybeApplied) && a.chained && (a.answered != nil || a.maybeApplied) {
			outcome = ErrMaybeApplied
		}
		return nil, newOpError(a.request.subject, p.client.LeaderAddress(), outcome, cause(p.failed))
	}
	receipts, err := p.finish(ctx, a)
	p.failed = err
	if err == nil {
		learnEnds(a.batches, receipts)
		p.send(ctx)
	}
	return receipts, err
}

// finish returns the result of an append. If the attempt in flight fails, it abandons all later attempts, and retries alone.
func (p *AtomicProducer) finish(ctx context.Context, a *atomicAppend) (receipts []Receipt, err error) {
	if a.answered != nil {
		if a.await(ctx) && a.err == nil {
			return a.receipts, nil
		}
		for _, q := range append([]*atomicAppend{a}, p.pending...) {
			if q.answered != nil {
				refused := q.await(ctx) && errors.Is(q.err, ErrNotApplied)
				q.maybeApplied = q.maybeApplied || !refused
				q.answered = nil
			}
		}
	}
	for pause := (backoff{}); ; {
		if receipts, err = do(ctx, p.client.lead, a.request, a.parse); err == nil {
			return receipts, nil
		}
		a.maybeApplied = a.maybeApplied || errors.Is(err, ErrMaybeApplied)
		hopeless := errors.Is(err, ErrProtocol) || refusedWith(err, wire.CodeDuplicateForgotten) || p.client.opts.NoRetry
		if hopeless || !errors.Is(err, ErrMaybeApplied) || pause.wait(ctx, p.client, false) != nil {
			break
		}
	}
	if a.maybeApplied {
		err = uncertain(err)
	}
	return nil, err
}

// await reports whether the attempt in flight has got its result before ctx has ended.
func (a *atomicAppend) await(ctx context.Context) bool {
	select {
	case <-a.answered:
		return true
	case <-ctx.Done():
		return false
	}
}
