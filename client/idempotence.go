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

// producerID holds an idempotent producer's id and the sequence number of its next batch. The zero value means that no
// id has been assigned yet.
type producerID struct {
	assigned     bool
	id           int64
	nextSequence int32 // sequence number
}

// assignSequence writes the producer id and the next sequence number into b, after requesting an id if necessary. It
// must be called once for each batch, in the order of the batches.
func (p *Producer) assignSequence(b *outBatch) error {
	if !p.producerID.assigned {
		ctx, cancel := context.WithDeadline(p.ctx, b.createdAt.Add(p.opts.Timeout))
		defer cancel()
		var err error
		if p.producerID, err = p.client.requestProducerID(ctx); err != nil {
			return err
		}
	}
	return p.producerID.assignSequence(b.body)
}

// requestProducerID gets a producer id from the leader.
func (c *Client) requestProducerID(ctx context.Context) (producerID, error) {
	r := newRequest(errorContext{op: opProducerID}, wire.ProducerRequest{}, wire.TypeProducerResponse)
	// Retries are safe, because an unused id does no harm.
	m, err := doRequest(ctx, c.leaderLink, r, wire.Parse[wire.ProducerResponse])
	if refusedWith(err, wire.CodeQuorumFailed, wire.CodeReplicationTimeout) {
		// The server's message says that records may be in the log, but none were sent. unconfirmedID replaces it.
		err = newOpError(r.errorContext, c.LeaderAddress(), nil, unconfirmedID{cause(err)})
	}
	return producerID{assigned: err == nil, id: m.ID}, err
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
func (i *producerID) assignSequence(body []byte) error {
	h, err := batch.ParseHeader(body)
	if err != nil {
		return err
	}
	const producerEpoch = 0
	if err := batch.SetProducer(body, i.id, producerEpoch, i.nextSequence); err != nil {
		return fmt.Errorf("%w: %w", ErrProtocol, err)
	}
	// Sequence numbers have 31 bits, and wrap around to 0.
	i.nextSequence = int32((int64(i.nextSequence) + int64(h.Count)) & math.MaxInt32)
	return nil
}

// dropIDIfRejected discards the producer id if err says that the cluster does not know it, which happens when the
// cluster has been replaced. The queued batches are then encoded again with a new id. p.mu must be held, and no batch
// may be in flight.
func (p *Producer) dropIDIfRejected(err error) {
	if !refusedWith(err, wire.CodeUnknownProducer) {
		return
	}
	p.producerID = producerID{}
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
	if p.client.opts.NoRetry || p.stopErr != nil || errors.Is(err, ErrProtocol) {
		return false
	}
	var refusal *wire.Error
	if !errors.As(err, &refusal) {
		return true // there was no response
	}
	switch refusal.Code {
	case wire.CodeSequenceGap: // retry only if an earlier batch will be retried
		return slices.ContainsFunc(p.undelivered, func(q *outBatch) bool {
			return q.serial < b.serial && !q.completed
		})
	case wire.CodeDuplicateForgotten: // the batch is too old for the server to tell whether it is a duplicate
		return false
	case wire.CodeUnknownProducer: // the retry requests a new producer id
		return true
	}
	return refusal.Code.MaybeApplied() || p.client.worthRetrying(err)
}
