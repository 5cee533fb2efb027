package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// identity holds an idempotent producer's id and the sequence number of its next batch. The zero value means that no id
// has been assigned yet.
type identity struct {
	known bool
	id    int64
	next  int32 // sequence number
}

// assignSequence writes the producer id and the next sequence number into b, after requesting an id if necessary. It
// must be called once for each batch, in the order of the batches.
func (p *Producer) assignSequence(b *outBatch) error {
	if !p.identity.known {
		ctx, cancel := context.WithDeadline(p.ctx, b.since.Add(p.opts.Timeout))
		defer cancel()
		var err error
		if p.identity, err = p.client.newIdentity(ctx); err != nil {
			return err
		}
	}
	return p.identity.assignSequence(b.body)
}

// newIdentity gets a producer id from the leader.
func (c *Client) newIdentity(ctx context.Context) (identity, error) {
	r := newRequest(subject{op: OpProducerID}, wire.ProducerRequest{}, wire.TypeProducerResponse)
	m, err := doRequest(ctx, c.lead, r, wire.Parse[wire.ProducerResponse]) // it may retry: an unused id does no harm
	if refusedWith(err, wire.CodeQuorumFailed, wire.CodeReplicationTimeout) {
		// The server's message says that records may be in the log, but none were sent. unconfirmedID replaces it.
		err = newOpError(r.subject, c.LeaderAddress(), nil, unconfirmedID{cause(err)})
	}
	return identity{known: err == nil, id: m.ID}, err
}

// unconfirmedID wraps the error of a producer id request that the leader could not replicate, and replaces its message.
// The server's message says that records may be in the log, which is misleading because the producer has sent none.
type unconfirmedID struct{ error }

func (e unconfirmedID) Unwrap() error { return e.error }

func (unconfirmedID) Error() string {
	return "got no producer id, because the leader cannot reach a majority of the nodes"
}

// assignSequence writes the producer id and the next sequence number into an encoded batch, and advances the sequence
// number by the batch's record count.
func (i *identity) assignSequence(body []byte) error {
	h, err := batch.ParseHeader(body)
	if err != nil {
		return err
	}
	if err := batch.SetProducer(body, i.id, 0, i.next); err != nil { // the producer epoch is always 0
		return fmt.Errorf("%w: %w", ErrProtocol, err)
	}
	// Sequence numbers have 31 bits, and wrap around to 0.
	i.next = int32((int64(i.next) + int64(h.Count)) & math.MaxInt32)
	return nil
}

// dropUnknownID discards the producer id if err says that the cluster does not know it, which happens when the cluster
// has been replaced. The queued batches are then encoded again with a new id. p.mu must be held, and no batch may be in
// flight.
func (p *Producer) dropUnknownID(err error) {
	if !refusedWith(err, wire.CodeUnknownProducer) {
		return
	}
	p.identity = identity{}
	for _, b := range p.queue {
		b.request = nil
	}
}

// worthRetrying reports whether to send a batch again after an error. An idempotent producer also retries a batch that
// may have been appended, because the server drops duplicates. p.mu must be held.
func (p *Producer) worthRetrying(b *outBatch, err error) bool {
	if !p.opts.Idempotent {
		return p.client.worthRetrying(err)
	}
	if p.client.opts.NoRetry || p.stopped != nil || errors.Is(err, ErrProtocol) {
		return false
	}
	var refusal *wire.Error
	if !errors.As(err, &refusal) {
		return true // there was no response
	}
	switch refusal.Code {
	case wire.CodeSequenceGap: // retry only if an earlier batch will be retried
		return slices.ContainsFunc(p.undelivered, func(q *outBatch) bool {
			return q.sequence < b.sequence && !q.completed
		})
	case wire.CodeDuplicateForgotten: // the batch is too old for the server to tell whether it is a duplicate
		return false
	case wire.CodeUnknownProducer: // the retry requests a new producer id
		return true
	}
	return refusal.Code.MaybeApplied() || p.client.worthRetrying(err)
}
