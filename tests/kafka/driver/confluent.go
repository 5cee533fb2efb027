package main

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"time"

	"github.com/confluentinc/confluent-kafka-go/v2/kafka"
)

// confluent implements the driver's commands with confluent-kafka-go, which wraps librdkafka.
type confluent target

func (confluent) version() string {
	_, version := kafka.LibraryVersion()
	return "librdkafka " + strings.TrimSuffix(version, "-dirty")
}

// config adds the settings that all commands need.
func (c confluent) config(settings kafka.ConfigMap) *kafka.ConfigMap {
	settings["bootstrap.servers"] = strings.Join(c.servers, ",")
	if version, _ := kafka.LibraryVersion(); version < 0x01070000 { // before librdkafka 1.7
		// Disable the address cache, or these versions can get stuck on a former coordinator. See
		// docs/reference/clients.md.
		settings["broker.address.ttl"] = 0
	}
	return &settings
}

func (c confluent) create() error {
	admin, err := kafka.NewAdminClient(c.config(kafka.ConfigMap{}))
	if err != nil {
		return err
	}
	defer admin.Close()
	created, err := admin.CreateTopics(context.Background(),
		[]kafka.TopicSpecification{{Topic: c.topic, NumPartitions: 1, ReplicationFactor: 3}})
	if err == nil && created[0].Error.Code() != kafka.ErrNoError {
		err = created[0].Error
	}
	return err
}

func (c confluent) produce(codec string, records iter.Seq[record]) error {
	p, err := kafka.NewProducer(c.config(kafka.ConfigMap{
		"enable.idempotence": true,
		"compression.type":   codec,
		"linger.ms":          5,
	}))
	if err != nil {
		return err
	}
	defer p.Close()
	sent, delivered := 0, make(chan kafka.Event, 100_000) // more than a test sends
	for r := range records {
		m := &kafka.Message{Key: r.Key, Value: r.Value, Timestamp: time.UnixMilli(r.Millis)}
		m.TopicPartition = kafka.TopicPartition{Topic: &c.topic, Partition: kafka.PartitionAny}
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

// consume prints the first n records of partition 0 as JSON. It does not join a group.
func (c confluent) consume(n int) error {
	consumer, err := kafka.NewConsumer(c.config(kafka.ConfigMap{"group.id": "unused", "enable.auto.commit": false}))
	if err != nil {
		return err
	}
	defer consumer.Close()
	if err := consumer.Assign([]kafka.TopicPartition{{Topic: &c.topic, Partition: 0, Offset: 0}}); err != nil {
		return err
	}
	for n > 0 {
		m, err := consumer.ReadMessage(time.Second)
		if e := (kafka.Error{}); errors.As(err, &e) && !e.IsFatal() {
			continue // a timeout, or a server that is down
		} else if err != nil {
			return err
		}
		r := record{Key: m.Key, Value: m.Value, Millis: m.Timestamp.UnixMilli()}
		for _, h := range m.Headers {
			r.Headers = append(r.Headers, header(h))
		}
		if err := r.print(); err != nil {
			return err
		}
		n--
	}
	return nil
}

// member consumes as a member of a consumer group and prints each value, until ctx ends. It uses cooperative
// rebalancing with librdkafka 1.6 and later.
func (c confluent) member(ctx context.Context, session time.Duration, isolation string) error {
	settings := kafka.ConfigMap{
		"group.id":                 c.topic,
		"auto.offset.reset":        "earliest",
		"enable.auto.offset.store": false,
		"session.timeout.ms":       int(session.Milliseconds()),
		"heartbeat.interval.ms":    int(heartbeat.Milliseconds()),
		"auto.commit.interval.ms":  int(heartbeat.Milliseconds()),
		"isolation.level":          isolation,
	}
	if version, _ := kafka.LibraryVersion(); version >= 0x01060000 {
		settings["partition.assignment.strategy"] = "cooperative-sticky"
	}
	consumer, err := kafka.NewConsumer(c.config(settings))
	if err != nil {
		return err
	}
	for err = consumer.Subscribe(c.topic, nil); err == nil && ctx.Err() == nil; {
		if r, err := consumer.ReadMessage(heartbeat); err == nil {
			fmt.Printf("%s\n", r.Value)
			r.TopicPartition.Offset++
			// StoreOffsets fails if the member has lost the partition.
			_, _ = consumer.StoreOffsets([]kafka.TopicPartition{r.TopicPartition})
		}
	}
	return errors.Join(err, consumer.Close())
}

// authenticate connects with SASL over TLS, and produces one record.
func (c confluent) authenticate(mechanism, user, password, caFile string) error {
	p, err := kafka.NewProducer(c.config(kafka.ConfigMap{
		"security.protocol": "SASL_SSL",
		"ssl.ca.location":   caFile,
		"sasl.mechanism":    mechanism,
		"sasl.username":     user,
		"sasl.password":     password,
	}))
	if err != nil {
		return err
	}
	defer p.Close()
	message := &kafka.Message{TopicPartition: kafka.TopicPartition{Topic: &c.topic}, Value: []byte("v")}
	if err := p.Produce(message, nil); err != nil {
		return err
	}
	event := <-p.Events()
	if m, ok := event.(*kafka.Message); ok {
		return m.TopicPartition.Error
	}
	return fmt.Errorf("%v", event)
}
