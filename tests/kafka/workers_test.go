package kafka

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	rdkafka "github.com/confluentinc/confluent-kafka-go/v2/kafka"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"
)

// These constants are also in java/Client.java.
const (
	transactionTimeout = 5 * time.Second
	abortOneIn         = 5
	abortedValue       = "ABORTED"
)

var outputs = []string{"output", "latest"}

// worker is a process of the pipeline. It copies each record of the topic "input" to the same partition of the outputs,
// and puts its group before the key. It aborts some transactions on purpose, whose records have abortedValue. It exits
// after an error from which its client cannot recover.
type worker struct{ servers, group, id string }

// runWorker runs a worker in the test program. It takes the arguments of a driver. The group has the name of the
// client, which ends with -consumer for the consumer protocol.
func runWorker(args []string) error {
	w := worker{args[0], args[2], args[3]}
	switch w.group {
	case "librdkafka":
		return w.librdkafka(rdkafka.ConfigMap{
			"session.timeout.ms":    int(shortSession.Milliseconds()),
			"heartbeat.interval.ms": int(heartbeat.Milliseconds()),
		})
	case "librdkafka-consumer":
		return w.librdkafka(rdkafka.ConfigMap{"group.protocol": "consumer"})
	case "franz-go-consumer":
		return w.franz(kgo.ServerSideBalancer())
	case "franz-go-v1":
		return w.franz(kgo.MaxVersions(kversion.V3_7_0()))
	}
	return w.franz()
}

func (w worker) transform(key, value []byte, commit bool) (newKey, newValue []byte) {
	if !commit {
		value = []byte(abortedValue)
	}
	return fmt.Appendf(nil, "%s %s", w.group, key), value
}

func (w worker) franz(opts ...kgo.Opt) error {
	s, err := kgo.NewGroupTransactSession(append(opts, kgo.SeedBrokers(strings.Split(w.servers, ",")...), kgo.MetadataMinAge(heartbeat),
		kgo.ConsumerGroup(w.group), kgo.ConsumeTopics("input"), readCommitted, kgo.SessionTimeout(shortSession), kgo.HeartbeatInterval(heartbeat),
		kgo.TransactionalID(w.id), kgo.TransactionTimeout(transactionTimeout), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()))...)
	if err != nil {
		return err
	}
	for ctx := context.Background(); ; {
		var records []*kgo.Record
		commit := rand.N(abortOneIn) > 0
		for r := range s.PollFetches(ctx).RecordsAll() {
			key, value := w.transform(r.Key, r.Value, commit)
			for _, topic := range outputs {
				records = append(records, &kgo.Record{Topic: topic, Partition: r.Partition, Key: key, Value: value})
			}
		}
		if err := s.Begin(); err != nil {
			return err
		}
		if err := s.ProduceSync(ctx, records...).FirstErr(); err != nil {
			log.Print(err)
			commit = false
		}
		if _, err := s.End(ctx, kgo.TransactionEndTry(commit)); err != nil {
			return err
		}
	}
}

func (w worker) librdkafka(settings rdkafka.ConfigMap) error {
	p, err := rdkafka.NewProducer(&rdkafka.ConfigMap{
		"bootstrap.servers": w.servers, "reconnect.backoff.max.ms": 500, "go.delivery.reports": false,
		"transactional.id": w.id, "transaction.timeout.ms": int(transactionTimeout.Milliseconds()),
	})
	if err != nil {
		return err
	}
	maps.Copy(settings, rdkafka.ConfigMap{
		"bootstrap.servers": w.servers, "reconnect.backoff.max.ms": 500, "auto.offset.reset": "earliest", "enable.auto.commit": false, "group.id": w.group,
	})
	c, err := rdkafka.NewConsumer(&settings)
	if err != nil {
		return err
	}
	var batch []*rdkafka.Message
	rebalanced := func(_ *rdkafka.Consumer, event rdkafka.Event) error {
		revoked, _ := event.(rdkafka.RevokedPartitions)
		for _, gone := range revoked.Partitions { // the next owners start at the committed offsets
			batch = slices.DeleteFunc(batch, func(m *rdkafka.Message) bool {
				return m.TopicPartition.Partition == gone.Partition
			})
		}
		return nil
	}
	ctx := context.Background()
	if err := errors.Join(p.InitTransactions(ctx), c.Subscribe("input", rebalanced)); err != nil {
		return err
	}
	for {
		if m, err := c.ReadMessage(10 * time.Millisecond); err == nil {
			batch = append(batch, m)
			continue
		}
		if len(batch) == 0 {
			continue
		}
		commit := rand.N(abortOneIn) > 0
		err := w.sendBatch(ctx, c, p, batch, commit)
		if err == nil && commit {
			err = p.CommitTransaction(ctx)
		}
		if err != nil {
			log.Print(err)
		} else if commit {
			batch = nil
			continue
		}
		if err := p.AbortTransaction(ctx); err != nil { // the next transaction repeats the batch
			return err
		}
	}
}

// sendBatch begins a transaction, and sends the output and the offsets of a batch.
func (w worker) sendBatch(ctx context.Context, c *rdkafka.Consumer, p *rdkafka.Producer, batch []*rdkafka.Message, commit bool) error {
	if err := p.BeginTransaction(); err != nil {
		return err
	}
	ends := map[int32]rdkafka.Offset{}
	for _, m := range batch {
		key, value := w.transform(m.Key, m.Value, commit)
		ends[m.TopicPartition.Partition] = m.TopicPartition.Offset + 1
		for _, topic := range outputs {
			to := rdkafka.TopicPartition{Topic: &topic, Partition: m.TopicPartition.Partition}
			if err := p.Produce(&rdkafka.Message{TopicPartition: to, Key: key, Value: value}, nil); err != nil {
				return err
			}
		}
	}
	p.Flush(100) // an abort drops the records that are not sent yet
	var offsets []rdkafka.TopicPartition
	for partition, end := range ends {
		offsets = append(offsets, rdkafka.TopicPartition{Topic: new("input"), Partition: partition, Offset: end})
	}
	member, err := c.GetConsumerGroupMetadata()
	if err != nil {
		return err
	}
	return p.SendOffsetsToTransaction(ctx, offsets, member)
}
