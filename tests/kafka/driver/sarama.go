package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"iter"
	"log"
	"os"
	"runtime/debug"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/xdg-go/scram"
)

// saramaClient implements the test driver's commands with the client library sarama. It leaves Config.Version at its
// default, so the build with the old release of sarama speaks the protocol of Kafka 1.0.
type saramaClient target

func (saramaClient) version() string {
	info, _ := debug.ReadBuildInfo()
	for _, module := range info.Deps {
		if strings.HasSuffix(module.Path, "/sarama") {
			return strings.TrimPrefix(module.Version, "v")
		}
	}
	return ""
}

func (c saramaClient) create() error {
	admin, err := sarama.NewClusterAdmin(c.servers, sarama.NewConfig())
	if err != nil {
		return err
	}
	detail := &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 3}
	return errors.Join(admin.CreateTopic(c.topic, detail, false), admin.Close())
}

func (c saramaClient) produce(codec string, records iter.Seq[record]) error {
	config := sarama.NewConfig()
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Retry.Max = 100
	config.Producer.Return.Successes = true
	config.Net.MaxOpenRequests = 1
	if err := config.Producer.Compression.UnmarshalText([]byte(codec)); err != nil {
		return err
	}
	p, err := sarama.NewAsyncProducer(c.servers, config)
	if err != nil {
		return err
	}
	sent, results := 0, make(chan error, 100_000) // more than a test sends
	go func() {
		for range p.Successes() {
			results <- nil
		}
	}()
	go func() {
		for err := range p.Errors() {
			results <- err
		}
	}()
	for r := range records {
		m := &sarama.ProducerMessage{Topic: c.topic, Timestamp: time.UnixMilli(r.Millis)}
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
		err = errors.Join(err, <-results)
	}
	return errors.Join(err, p.Close())
}

func (c saramaClient) consume(n int) error {
	consumer, err := sarama.NewConsumer(c.servers, sarama.NewConfig())
	if err != nil {
		return err
	}
	defer consumer.Close()
	partition, err := consumer.ConsumePartition(c.topic, 0, sarama.OffsetOldest)
	if err != nil {
		return err
	}
	defer partition.Close()
	for range n {
		m, ok := <-partition.Messages()
		if !ok {
			return errors.New("sarama has stopped consuming")
		}
		r := record{Key: m.Key, Value: m.Value, Millis: m.Timestamp.UnixMilli()}
		for _, h := range m.Headers {
			r.Headers = append(r.Headers, header{string(h.Key), h.Value})
		}
		if err := r.print(); err != nil {
			return err
		}
	}
	return nil
}

// member consumes as a member of a consumer group and prints each value, until ctx ends.
func (c saramaClient) member(ctx context.Context, session time.Duration, isolation string) error {
	config := sarama.NewConfig()
	if isolation == "read_committed" {
		config.Consumer.IsolationLevel = sarama.ReadCommitted
	}
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Offsets.AutoCommit.Interval = heartbeat
	config.Consumer.Group.Session.Timeout = session
	config.Consumer.Group.Heartbeat.Interval = heartbeat
	g, err := sarama.NewConsumerGroup(c.servers, c.topic, config)
	if err != nil {
		return err
	}
	for ctx.Err() == nil {
		if err := g.Consume(ctx, []string{c.topic}, saramaPrinter{}); err != nil {
			log.Print(err)
		}
	}
	return g.Close()
}

// saramaPrinter is a consumer group handler that prints each record's value, and marks the record as consumed.
type saramaPrinter struct{}

func (saramaPrinter) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (saramaPrinter) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (saramaPrinter) ConsumeClaim(s sarama.ConsumerGroupSession, c sarama.ConsumerGroupClaim) error {
	for r := range c.Messages() {
		fmt.Printf("%s\n", r.Value)
		s.MarkMessage(r, "")
	}
	return nil
}

// authenticate connects with SASL over TLS, and produces one record.
func (c saramaClient) authenticate(mechanism, user, password, caFile string) error {
	ca, err := os.ReadFile(caFile)
	if err != nil {
		return err
	}
	config := sarama.NewConfig()
	config.Producer.Return.Successes, config.Metadata.Retry.Max = true, 0
	config.Net.TLS.Enable, config.Net.TLS.Config = true, &tls.Config{RootCAs: x509.NewCertPool()}
	config.Net.TLS.Config.RootCAs.AppendCertsFromPEM(ca)
	s := &config.Net.SASL
	s.Enable, s.Mechanism, s.User, s.Password = true, sarama.SASLMechanism(mechanism), user, password
	hash := scram.SHA256
	if mechanism == sarama.SASLTypeSCRAMSHA512 {
		hash = scram.SHA512
	}
	s.SCRAMClientGeneratorFunc = func() sarama.SCRAMClient { return &saramaSCRAM{hash: hash} }
	p, err := sarama.NewSyncProducer(c.servers, config)
	if err != nil {
		return err
	}
	defer p.Close()
	_, _, err = p.SendMessage(&sarama.ProducerMessage{Topic: c.topic, Value: sarama.StringEncoder("v")})
	return err
}

// saramaSCRAM implements sarama.SCRAMClient with xdg-go/scram, as in sarama's examples.
type saramaSCRAM struct {
	*scram.ClientConversation
	hash scram.HashGeneratorFcn
}

func (s *saramaSCRAM) Begin(user, password, actAs string) error {
	c, err := s.hash.NewClient(user, password, actAs)
	if err != nil {
		return err
	}
	s.ClientConversation = c.NewConversation()
	return nil
}
