package client

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
)

// TopicProducer is a producer for all partitions of a topic. It has a [Producer] for each partition that has got
// records. It is safe for concurrent use.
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

// Send submits a record to [Topic.PartitionFor] its key, and returns the partition. The rest is as described for
// [Producer.Send]. Callbacks for different partitions may run concurrently.
func (p *TopicProducer) Send(ctx context.Context, rec Record, done func(offset uint64, err error)) (*Partition, error) {
	to := p.topic.PartitionFor(rec.Key)
	producer, err := p.producer(to)
	if err != nil {
		return to, to.notAppended(err)
	}
	return to, producer.Send(ctx, rec, done)
}

func (p *TopicProducer) producer(of *Partition) (*Producer, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.producers == nil {
		return nil, ErrClosed
	}
	producer, err := p.producers[of], error(nil)
	if producer == nil {
		if producer, err = of.Producer(p.opts); err == nil {
			p.producers[of] = producer
		}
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

// Close accepts no more records, waits like Flush, and ends the producer. It always returns nil, and further calls have
// no effect.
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
