package client

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
)

// TopicProducer appends records to a topic asynchronously, choosing the partition by key. It creates a [Producer] for
// each partition on first use. It is safe for concurrent use.
type TopicProducer struct {
	topic *Topic
	opts  ProducerOptions

	mu        sync.Mutex
	producers map[*Partition]*Producer // nil after Close
}

// Producer creates a producer for all partitions. [TopicProducer.Close] must be called. The options apply to each
// partition by itself, except that all partitions share MaxBuffered equally. So after an error, StopOnError and
// Idempotent stop only the partition that has failed. The error is that of [ProducerOptions.Validate].
func (t *Topic) Producer(o ProducerOptions) (*TopicProducer, error) {
	if err := o.Validate(); err != nil {
		return nil, fmt.Errorf("producer options: %w", err)
	}
	o.MaxBuffered = max(1, cmp.Or(o.MaxBuffered, defaultProducerBuffered)/len(t.Partitions()))
	return &TopicProducer{topic: t, opts: o, producers: map[*Partition]*Producer{}}, nil
}

// Send is like [Producer.Send], but chooses the partition with [Topic.PartitionFor] and returns it. Callbacks for
// different partitions may run concurrently.
func (p *TopicProducer) Send(ctx context.Context, rec Record, done func(offset uint64, err error)) (*Partition, error) {
	to := p.topic.PartitionFor(rec.Key)
	producer, err := p.producer(to)
	if err != nil {
		return to, to.notAppendedError(err)
	}
	return to, producer.Send(ctx, rec, done)
}

// producer returns the Producer for a partition, creating it on first use.
func (p *TopicProducer) producer(partition *Partition) (*Producer, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.producers == nil {
		return nil, ErrClosed
	}
	if producer := p.producers[partition]; producer != nil {
		return producer, nil
	}
	producer, err := partition.Producer(p.opts)
	if err == nil {
		p.producers[partition] = producer
	}
	return producer, err
}

// Flush sends all records that were submitted before, and waits until their callbacks have returned. It returns only
// the context's error.
func (p *TopicProducer) Flush(ctx context.Context) error {
	p.mu.Lock()
	producers := slices.Collect(maps.Values(p.producers))
	p.mu.Unlock()
	errs := make([]error, len(producers))
	var flushed sync.WaitGroup
	for i := range producers {
		flushed.Go(func() { errs[i] = producers[i].Flush(ctx) })
	}
	flushed.Wait()
	return cmp.Or(errs...)
}

// Close stops accepting records, flushes those already submitted, and shuts the producer down. It always returns nil,
// and further calls have no effect.
func (p *TopicProducer) Close() error {
	var closed sync.WaitGroup
	p.mu.Lock()
	for _, producer := range p.producers {
		closed.Go(func() { _ = producer.Close() }) // never fails
	}
	p.producers = nil
	p.mu.Unlock()
	closed.Wait()
	return nil
}
