package client

import (
	"context"
	"errors"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// AtomicProducer appends like [Client.AppendAtomic], but also retries batches that may have been appended. The servers append them
// once: see [ProducerOptions.Idempotent]. It is not safe for concurrent use, and need not be closed.
type AtomicProducer struct {
	client   *Client
	identity identity
	next     map[uint32]int32 // the sequence number of each partition
}

// AtomicProducer creates an atomic producer. It gets its id at the first append.
func (c *Client) AtomicProducer() *AtomicProducer { return &AtomicProducer{client: c} }

// Append appends batches to one or more partitions, all or none. It writes the producer's id into their bodies, which must not share
// memory, and sets their checksums. It retries until the context ends. The limits and errors are those of [Client.AppendAtomic]. After an error, the
// producer continues with a new id, so batches that have failed with [ErrMaybeApplied] may be appended after later ones.
func (p *AtomicProducer) Append(ctx context.Context, batches ...PartitionBatch) ([]Receipt, error) {
	s := subject{op: OpAppend}
	if len(batches) == 1 {
		s.partition = batches[0].Partition
	}
	if err := p.sign(ctx, batches); err != nil {
		p.identity = identity{}
		return nil, newOpError(s, p.client.LeaderAddress(), ErrNotApplied, cause(err))
	}
	var pause backoff
	for retried := false; ; retried = true {
		receipts, err := p.client.appendBatches(ctx, s, batches)
		if err == nil {
			return receipts, nil
		}
		if p.worthRetrying(err) && pause.wait(ctx, p.client, false) == nil {
			continue
		}
		p.identity = identity{}
		if retried && !errors.Is(err, ErrMaybeApplied) { // an earlier attempt may have been applied
			err = newOpError(s, p.client.LeaderAddress(), ErrMaybeApplied, cause(err))
		}
		return nil, err
	}
}

func (p *AtomicProducer) sign(ctx context.Context, batches []PartitionBatch) (err error) {
	if !p.identity.known {
		if p.identity, err = p.client.newIdentity(ctx); err != nil {
			return err
		}
		p.next = map[uint32]int32{}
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

// worthRetrying reports whether another attempt may find out what has become of a failed append.
func (p *AtomicProducer) worthRetrying(err error) bool {
	hopeless := errors.Is(err, ErrProtocol) || refusedWith(err, wire.CodeDuplicateForgotten)
	return errors.Is(err, ErrMaybeApplied) && !hopeless && !p.client.opts.NoRetry
}
