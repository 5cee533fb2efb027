package kafka

import (
	"context"
	"testing"
	"time"

	"github.com/segmentio/kafka-go"
)

// segmentio is github.com/segmentio/kafka-go.
type segmentio struct{}

func (segmentio) version(t *testing.T) string {
	return moduleVersion(t, "github.com/segmentio/kafka-go")
}

var segmentioCodecs = map[string]kafka.Compression{
	"gzip": kafka.Gzip, "snappy": kafka.Snappy, "lz4": kafka.Lz4, "zstd": kafka.Zstd,
}

func (segmentio) createTopic(ctx context.Context, servers []string, topic string) error {
	cl := kafka.Client{Addr: kafka.TCP(servers...)}
	a, err := cl.CreateTopics(ctx, &kafka.CreateTopicsRequest{Topics: []kafka.TopicConfig{{Topic: topic, NumPartitions: 1, ReplicationFactor: 3}}})
	if err != nil {
		return err
	}
	return a.Errors[topic]
}

func (segmentio) produce(ctx context.Context, servers []string, topic, codec string, records <-chan record) error {
	transport := &kafka.Transport{} // the default one would keep the metadata of earlier calls
	defer transport.CloseIdleConnections()
	w := &kafka.Writer{
		Addr: kafka.TCP(servers...), Topic: topic, RequiredAcks: kafka.RequireAll, Compression: segmentioCodecs[codec],
		Transport: transport, MaxAttempts: 100, BatchTimeout: 5 * time.Millisecond,
	}
	defer w.Close()
	for r := range records {
		messages := []kafka.Message{segmentioMessage(r)}
		for len(messages) < cap(records) && len(records) > 0 { // this goroutine alone receives
			messages = append(messages, segmentioMessage(<-records))
		}
		if err := w.WriteMessages(ctx, messages...); err != nil {
			return err
		}
	}
	return nil
}

func segmentioMessage(r record) kafka.Message {
	m := kafka.Message{Key: r.Key, Value: r.Value, Time: time.UnixMilli(r.Millis)}
	for _, h := range r.Headers {
		m.Headers = append(m.Headers, kafka.Header(h))
	}
	return m
}

func (segmentio) consume(ctx context.Context, servers []string, topic string, n int) (records []record, err error) {
	in := kafka.NewReader(kafka.ReaderConfig{Brokers: servers, Topic: topic, Partition: 0, MaxWait: time.Second})
	defer in.Close()
	for len(records) < n {
		m, err := in.ReadMessage(ctx)
		if ctx.Err() != nil {
			return records, err
		} else if err != nil {
			continue // the leader is down, and the reader tries again
		}
		r := record{Key: m.Key, Value: m.Value, Millis: m.Time.UnixMilli()}
		for _, h := range m.Headers {
			r.Headers = append(r.Headers, header(h))
		}
		records = append(records, r)
	}
	return records, nil
}
