package kafka

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/IBM/sarama"
)

// ibm is github.com/IBM/sarama.
type ibm struct{}

func (ibm) version(t *testing.T) string { return moduleVersion(t, "github.com/IBM/sarama") }

var saramaCodecs = map[string]sarama.CompressionCodec{
	"none": sarama.CompressionNone, "gzip": sarama.CompressionGZIP, "snappy": sarama.CompressionSnappy, "lz4": sarama.CompressionLZ4, "zstd": sarama.CompressionZSTD,
}

func (ibm) createTopic(_ context.Context, servers []string, topic string) error {
	admin, err := sarama.NewClusterAdmin(servers, sarama.NewConfig())
	if err != nil {
		return err
	}
	return errors.Join(admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 3}, false), admin.Close())
}

func (ibm) produce(_ context.Context, servers []string, topic, codec string, records <-chan record) error {
	config := sarama.NewConfig()
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Compression = saramaCodecs[codec]
	config.Producer.Retry.Max = 100
	config.Net.MaxOpenRequests = 1
	config.Producer.Return.Successes = true
	p, err := sarama.NewAsyncProducer(servers, config)
	if err != nil {
		return err
	}
	sent := 0
	acknowledged, failed := make(chan struct{}, 100_000), make(chan error, 100_000) // more than a test sends
	go func() {
		for range p.Successes() {
			acknowledged <- struct{}{}
		}
	}()
	go func() {
		for err := range p.Errors() {
			failed <- err
		}
	}()
	for r := range records {
		m := &sarama.ProducerMessage{Topic: topic, Timestamp: time.UnixMilli(r.Millis)}
		if r.Key != nil {
			m.Key = sarama.ByteEncoder(r.Key)
		}
		if r.Value != nil {
			m.Value = sarama.ByteEncoder(r.Value)
		}
		for _, h := range r.Headers {
			m.Headers = append(m.Headers, sarama.RecordHeader{Key: []byte(h.Key), Value: h.Value})
		}
		p.Input() <- m
		sent++
	}
	for range sent { // Close would give up records that are being retried
		select {
		case <-acknowledged:
		case e := <-failed:
			err = errors.Join(err, e)
		}
	}
	return errors.Join(err, p.Close())
}

func (ibm) consume(ctx context.Context, servers []string, topic string, n int) (records []record, err error) {
	c, err := sarama.NewConsumer(servers, sarama.NewConfig())
	if err != nil {
		return nil, err
	}
	defer c.Close()
	partition, err := c.ConsumePartition(topic, 0, sarama.OffsetOldest)
	if err != nil {
		return nil, err
	}
	defer partition.Close()
	for len(records) < n {
		select {
		case m := <-partition.Messages():
			r := record{Key: m.Key, Value: m.Value, Millis: m.Timestamp.UnixMilli()}
			for _, h := range m.Headers {
				r.Headers = append(r.Headers, header{string(h.Key), h.Value})
			}
			records = append(records, r)
		case <-ctx.Done():
			return records, ctx.Err()
		}
	}
	return records, nil
}
