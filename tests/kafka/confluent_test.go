package kafka

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/confluentinc/confluent-kafka-go/v2/kafka"
)

// confluent is github.com/confluentinc/confluent-kafka-go, which contains a newer librdkafka than kcat.
type confluent struct{}

func (confluent) version(*testing.T) string {
	_, version := kafka.LibraryVersion()
	return "librdkafka " + version
}

func (confluent) createTopic(ctx context.Context, servers []string, topic string) error {
	admin, err := kafka.NewAdminClient(&kafka.ConfigMap{"bootstrap.servers": strings.Join(servers, ",")})
	if err != nil {
		return err
	}
	defer admin.Close()
	created, err := admin.CreateTopics(ctx, []kafka.TopicSpecification{{Topic: topic, NumPartitions: 1, ReplicationFactor: 3}})
	if err == nil && created[0].Error.Code() != kafka.ErrNoError {
		err = created[0].Error
	}
	return err
}

func (confluent) produce(_ context.Context, servers []string, topic, codec string, records <-chan record) error {
	p, err := kafka.NewProducer(&kafka.ConfigMap{
		"bootstrap.servers": strings.Join(servers, ","), "enable.idempotence": true, "compression.type": codec,
	})
	if err != nil {
		return err
	}
	defer p.Close()
	sent, delivered := 0, make(chan kafka.Event, 100_000) // more than a test sends
	for r := range records {
		m := &kafka.Message{TopicPartition: kafka.TopicPartition{Topic: &topic, Partition: kafka.PartitionAny}, Key: r.Key, Value: r.Value, Timestamp: time.UnixMilli(r.Millis)}
		for _, h := range r.Headers {
			m.Headers = append(m.Headers, kafka.Header(h))
		}
		if err := p.Produce(m, delivered); err != nil {
			return err
		}
		sent++
	}
	for range sent {
		err = errors.Join(err, (<-delivered).(*kafka.Message).TopicPartition.Error)
	}
	return err
}

func (confluent) consume(ctx context.Context, servers []string, topic string, n int) (records []record, err error) {
	c, err := kafka.NewConsumer(&kafka.ConfigMap{
		"bootstrap.servers": strings.Join(servers, ","), "group.id": "unused", "enable.auto.commit": false,
	})
	if err != nil {
		return nil, err
	}
	defer c.Close()
	if err := c.Assign([]kafka.TopicPartition{{Topic: &topic, Partition: 0, Offset: 0}}); err != nil {
		return nil, err
	}
	for len(records) < n && ctx.Err() == nil {
		m, err := c.ReadMessage(time.Second)
		if e := (kafka.Error{}); errors.As(err, &e) && !e.IsFatal() {
			continue // a timeout, or a server that is down
		} else if err != nil {
			return records, err
		}
		r := record{Key: m.Key, Value: m.Value, Millis: m.Timestamp.UnixMilli()}
		for _, h := range m.Headers {
			r.Headers = append(r.Headers, header(h))
		}
		records = append(records, r)
	}
	return records, ctx.Err()
}
