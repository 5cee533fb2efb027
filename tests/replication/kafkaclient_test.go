package replication

import (
	"cmp"
	"context"
	"crypto/rand"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// The slow suites "faults" and "buckets" share these clients, so this file has neither build tag.

// kafka returns a client of Kafka's protocol that sends each record to its partition, without compression, and reads
// committed records.
func (c *cluster) kafka(options ...kgo.Opt) *kgo.Client {
	k, err := kgo.NewClient(c.kafkaOptions(options...)...)
	require.NoError(c.t, err)
	c.t.Cleanup(k.Close)
	return k
}

// kafkaOptions returns the options of a franz-go client that knows all nodes, followed by more.
func (c *cluster) kafkaOptions(more ...kgo.Opt) []kgo.Opt {
	var addresses []string
	for _, n := range c.nodes {
		addresses = append(addresses, n.Address())
	}
	return append([]kgo.Opt{
		kgo.SeedBrokers(addresses...), c.kafkaDialer(), kgo.MetadataMinAge(100 * time.Millisecond),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()),
		kgo.ProducerLinger(0), kgo.FetchIsolationLevel(kgo.ReadCommitted()),
	}, more...)
}

// kafkaDialer makes a franz-go client connect in the same way as the cluster's other clients.
func (c *cluster) kafkaDialer() kgo.Opt {
	return kgo.Dialer(func(ctx context.Context, _, address string) (net.Conn, error) { return c.connect(ctx, address) })
}

// pipelinePartitions is the number of partitions of the topics of a pipeline.
const pipelinePartitions = 3

// runPipeline copies each record of the topic "in" to the same partition of "left" and "right", with the value that
// transform returns. It aborts every third transaction.
func (c *cluster) runPipeline(
	ctx context.Context, commits *atomic.Int64, transform func(*kgo.Record) []byte, options ...kgo.Opt,
) {
	options = append(c.kafkaOptions(options...), kgo.WithContext(ctx), kgo.TransactionalID("pipeline"),
		kgo.ConsumerGroup("pipeline"), kgo.InstanceID("only"), kgo.ConsumeTopics("in"),
		kgo.FetchMaxWait(50*time.Millisecond))
	for ctx.Err() == nil { // a session that has failed cannot continue
		s, err := kgo.NewGroupTransactSession(options...)
		if err != nil {
			panic(err)
		}
		closeOnce := sync.OnceFunc(s.Close)
		context.AfterFunc(ctx, closeOnce) // only that ends the wait for records that are in flight
		for round := 0; err == nil && ctx.Err() == nil; round++ {
			records := s.PollRecords(ctx, 20).Records()
			if err = s.Begin(); err != nil {
				break
			}
			var copies []*kgo.Record
			for _, r := range records {
				for _, topic := range []string{"left", "right"} {
					copies = append(copies, &kgo.Record{Topic: topic, Partition: r.Partition, Value: transform(r)})
				}
			}
			sent := s.ProduceSync(ctx, copies...).FirstErr() == nil
			var committed bool
			if committed, err = s.End(ctx, kgo.TransactionEndTry(sent && round%3 != 2)); committed {
				commits.Add(1)
			}
		}
		closeOnce()
		c.t.Logf("the pipeline's session has ended: %v", err)
	}
}

// produceAt appends records of 1,000 random bytes to all partitions at a rate, whether or not the server keeps up. It
// returns the sorted times from when each record was due to its acknowledgement.
func produceAt(t *testing.T, n *node, megabytesPerSecond int, duration time.Duration) (latencies []time.Duration) {
	k, err := kgo.NewClient(kgo.SeedBrokers(n.Address()), kgo.DefaultProduceTopic("load"), kgo.ProducerLinger(0),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		n.kafkaDialer())
	require.NoError(t, err)
	defer k.Close()
	value := make([]byte, 1000)
	rand.Read(value)
	require.NoError(t, k.ProduceSync(t.Context(), &kgo.Record{Value: value}).FirstErr())
	start := time.Now()
	for tick := range int(duration / time.Millisecond) {
		due := start.Add(time.Duration(tick) * time.Millisecond)
		<-time.After(time.Until(due))
		for range megabytesPerSecond {
			k.Produce(t.Context(), &kgo.Record{Value: value, Partition: int32(tick % 100)}, func(_ *kgo.Record, err error) { // one at a time
				assert.NoError(t, err)
				latencies = append(latencies, time.Since(due))
			})
		}
	}
	require.NoError(t, k.Flush(t.Context()))
	slices.Sort(latencies)
	return latencies
}

func middleOf[T cmp.Ordered](values []T) T {
	return slices.Sorted(slices.Values(values))[len(values)/2]
}
