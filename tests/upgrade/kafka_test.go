//go:build upgrade

package upgrade

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

const (
	inputTopic = "input"
	// abortOneIn says how many transactions are aborted on purpose.
	abortOneIn = 4
	// sessionTimeout limits how long a group waits for a member that could not leave it because of a fault.
	sessionTimeout = 10 * time.Second
)

// kafkaOptions returns the options of a franz-go client of appUser, which ends its requests when the test ends.
func (w *workload) kafkaOptions(more ...kgo.Opt) []kgo.Opt {
	dial := func(ctx context.Context, _, address string) (net.Conn, error) {
		return (&tls.Dialer{Config: w.tls}).DialContext(ctx, "tcp", w.network.Direct(address))
	}
	return append([]kgo.Opt{
		kgo.WithContext(w.t.Context()), kgo.SeedBrokers(addresses(w.nodes)...), kgo.Dialer(dial),
		kgo.SASL(scram.Auth{User: appUser, Pass: password}.AsSha256Mechanism()),
		kgo.MetadataMinAge(retryBackoff), kgo.RetryBackoffFn(func(int) time.Duration { return retryBackoff }),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerLinger(0), kgo.FetchMaxWait(500 * time.Millisecond),
	}, more...)
}

// withKafkaClient returns a step that calls do with a franz-go client. After an error, it replaces the client, like an
// application that is restarted. open is kgo.NewClient or kgo.NewGroupTransactSession.
func withKafkaClient[C interface{ Close() }](
	w *workload, open func(...kgo.Opt) (C, error), options []kgo.Opt, do func(context.Context, C) error,
) func(context.Context) error {
	var current C
	var closeCurrent context.CancelFunc // nil while there is no client
	return func(ctx context.Context) error {
		if closeCurrent == nil {
			opened, err := open(w.kafkaOptions(options...)...)
			if err != nil {
				return err
			}
			// Only Close interrupts a wait for records that are in flight, so another goroutine has to call it.
			lifetime, cancel := context.WithCancel(w.t.Context())
			w.goroutines.Go(func() {
				<-lifetime.Done()
				opened.Close()
			})
			current, closeCurrent = opened, cancel
		}
		err := do(ctx, current)
		if err != nil && !errors.Is(err, errIdle) {
			closeCurrent()
			closeCurrent = nil
		}
		return err
	}
}

// produce sends the records of a write to the partitions of a topic in turn, and returns their positions.
func produce(ctx context.Context, k *kgo.Client, l *ledger, w *write) (positions []position, err error) {
	var records []*kgo.Record
	for i := range w.records {
		partition := int32((w.id + i) % l.partitions)
		records = append(records, &kgo.Record{Topic: l.topic, Partition: partition, Value: []byte(l.value(w, i))})
	}
	if err := k.ProduceSync(ctx, records...).FirstErr(); err != nil {
		return nil, err
	}
	for _, r := range records {
		positions = append(positions, position{int(r.Partition), uint64(r.Offset)})
	}
	return positions, nil
}

// poll waits a moment for the next records of a consumer. The error is errIdle if there are none. franz-go recovers
// from the errors of fetches by itself, and if it does not, the wait for progress fails.
func poll(ctx context.Context, pollRecords func(context.Context, int) kgo.Fetches) ([]*kgo.Record, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	records := pollRecords(ctx, 200).Records()
	if len(records) == 0 {
		return nil, errIdle
	}
	return records, nil
}

func (w *workload) addTransactions(name string, settings client.Settings) {
	l, _ := w.addLedger(name, 2, settings)
	options := []kgo.Opt{kgo.TransactionalID(name)}
	transact := func(ctx context.Context, k *kgo.Client) error {
		if err := k.BeginTransaction(); err != nil {
			return err
		}
		write := l.begin(4)
		write.undone = true // until the commit is requested
		positions, err := produce(ctx, k, l, write)
		if err != nil {
			return err
		}
		if write.id%abortOneIn == 0 {
			return k.EndTransaction(ctx, kgo.TryAbort)
		}
		write.undone = false
		if err := k.EndTransaction(ctx, kgo.TryCommit); err != nil {
			return err
		}
		write.positions = positions
		return nil
	}
	w.addTask(name, changer, 5, withKafkaClient(w, kgo.NewClient, options, transact))
}

// addPipelines adds an idempotent producer, and for each group protocol a consumer that copies its records.
func (w *workload) addPipelines() {
	l, _ := w.addLedger(inputTopic, 2, nil)
	produceInput := func(ctx context.Context, k *kgo.Client) (err error) {
		write := l.begin(1)
		write.positions, err = produce(ctx, k, l, write)
		return err
	}
	w.addTask("idempotent Kafka appends", appender, 20, withKafkaClient(w, kgo.NewClient, nil, produceInput))
	w.addPipeline("classic-pipeline", kgo.SessionTimeout(sessionTimeout), kgo.RebalanceTimeout(sessionTimeout))
	w.addPipeline("consumer-pipeline", kgo.ServerSideBalancer())
}

// addPipeline adds a consumer group that copies the input exactly once, to the topic with the group's name.
func (w *workload) addPipeline(name string, options ...kgo.Opt) {
	w.createTopic(name, 2, nil)
	w.addGroup(name, inputTopic, client.Settings{
		"consumer.session.timeout.ms":    strconv.Itoa(int(sessionTimeout.Milliseconds())),
		"consumer.heartbeat.interval.ms": "500",
	})
	options = append(options, kgo.ConsumerGroup(name), kgo.ConsumeTopics(inputTopic), kgo.TransactionalID(name),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.HeartbeatInterval(500*time.Millisecond))
	step := func(ctx context.Context, s *kgo.GroupTransactSession) error { return copyInput(ctx, s, name) }
	w.addTask(name, consumer, 5, withKafkaClient(w, kgo.NewGroupTransactSession, options, step))

	w.addChecker("output of "+name, func(c *contents) error {
		input, output := c.topics[inputTopic], c.topics[name]
		// Aborted transactions take up offsets of the output, so only the order can be compared.
		isCopy := func(a, b record) bool { return a.Partition == b.Partition && a.value == b.value }
		if slices.EqualFunc(input, output, isCopy) {
			return nil
		}
		equal := 0
		for equal < min(len(input), len(output)) && isCopy(input[equal], output[equal]) {
			equal++
		}
		return fmt.Errorf("the input has %d records and the output %d, and only the first %d are equal",
			len(input), len(output), equal)
	})
}

// copyInput copies some records in a transaction that also commits their offsets.
func copyInput(ctx context.Context, s *kgo.GroupTransactSession, outputTopic string) error {
	input, err := poll(ctx, s.PollRecords)
	if err != nil {
		return err
	}
	if err := s.Begin(); err != nil {
		return err
	}
	var output []*kgo.Record
	for _, r := range input {
		output = append(output, &kgo.Record{Topic: outputTopic, Partition: r.Partition, Value: r.Value})
	}
	if err := s.ProduceSync(ctx, output...).FirstErr(); err != nil {
		return err
	}
	committed, err := s.End(ctx, rand.N(abortOneIn) != 0)
	if err == nil && !committed {
		return errIdle
	}
	return err
}

// addGroup configures a group that reads a topic, and adds a checker for its offsets.
func (w *workload) addGroup(name, topic string, settings client.Settings) {
	require.NoError(w.t, w.admin.AlterGroup(w.t.Context(), name, settings))
	w.groups[name] = topic
	w.addChecker("offsets of "+name, func(c *contents) error {
		if finished, all := c.finishedOffsets[name], sum(c.ends[topic]); finished != all {
			return fmt.Errorf("the group has finished %d of %d offsets", finished, all)
		}
		return nil
	})
}

// finishedOffsets returns the sum of a group's committed offsets or, for a share group, its first unfinished ones.
func finishedOffsets(ctx context.Context, cl *client.Client, name string) (finished int, err error) {
	ctx, cancel := context.WithTimeout(ctx, harness.Timeout)
	defer cancel()
	group, err := cl.Group(ctx, name)
	for _, o := range group.Offsets {
		finished += int(o.Offset)
	}
	return finished, err
}
