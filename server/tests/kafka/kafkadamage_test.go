package kafka_test

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage/batch"
)

// valuesAroundDamage are appended as batches of their own. servertest.Damage changes the second.
var valuesAroundDamage = []string{"before", strings.Repeat("a", 200), "after"}

func fetchDefaultFrom(offset int64) *kmsg.FetchRequest {
	r := servertest.IdleFetch(0)
	r.MaxBytes = 1 << 20
	r.Topics[0].Partitions[0] = kmsg.FetchRequestTopicPartition{FetchOffset: offset, PartitionMaxBytes: 1 << 20}
	return r
}

// Some clients verify no checksums, so the bytes of a damaged batch must not be sent, even if it was intact before.
func TestKafkaFetchNeverSendsADamagedBatch(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Leader()
	for _, value := range valuesAroundDamage {
		n.Dial().Append(value)
	}
	c := servertest.Dial(t, n.Address) // it stays open
	fetch := func(offset int64) kmsg.FetchResponseTopicPartition {
		return servertest.AskKafka[*kmsg.FetchResponse](t, c, fetchDefaultFrom(offset)).Topics[0].Partitions[0]
	}
	require.Contains(t, string(fetch(0).RecordBatches), "after")
	servertest.Damage(t, n.Dir)

	// The client gets the batches before the damage, and then an error.
	received := fetch(0).RecordBatches
	require.NotContains(t, string(received), "aaaa")
	require.NotContains(t, string(received), "after")
	first, rest, err := batch.ParseFrame(received)
	require.NoError(t, err)
	require.Contains(t, string(first.Body), "before")
	_, _, err = batch.ParseFrame(rest)
	require.Error(t, err, "the rest is a partial batch")
	require.Equal(t, 1, n.Status().Cluster.Damaged)
	require.Equal(t, kerr.NotLeaderForPartition.Code, fetch(1).ErrorCode)
}

// Java's consumer fails if a partition of a response has nothing but a partial batch.
func TestKafkaFetchOfADamagedBatchAfterAHiddenOne(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Leader()
	producer := servertest.KafkaClient(t, n.Address, kgo.TransactionalID("x"), kgo.DefaultProduceTopic("default"))
	require.NoError(t, producer.BeginTransaction())
	require.NoError(t, producer.ProduceSync(t.Context(), kgo.StringRecord("aborted")).FirstErr())
	require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryAbort))
	n.Dial().Append(valuesAroundDamage[1])
	servertest.Damage(t, n.Dir)

	request := fetchDefaultFrom(0)
	request.IsolationLevel = 1
	response := servertest.AskKafka[*kmsg.FetchResponse](t, servertest.Dial(t, n.Address), request)
	marker, rest, err := batch.ParseFrame(response.Topics[0].Partitions[0].RecordBatches)
	require.NoError(t, err)
	require.True(t, batch.Control(marker.Body))
	require.Empty(t, rest)
}

func TestKafkaConsumerGetsTheRepairedBatch(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	leader := k.Leader()
	for _, value := range valuesAroundDamage {
		leader.Dial().Append(value)
	}
	k.AwaitWhole(3)
	servertest.Damage(t, leader.Dir)

	consumer := servertest.KafkaClient(t, leader.Address, kgo.ConsumeTopics("default"))
	ctx, cancel := context.WithTimeout(t.Context(), servertest.Patience)
	defer cancel()
	var values []string
	for len(values) < len(valuesAroundDamage) {
		fetches := consumer.PollFetches(ctx)
		require.NoError(t, fetches.Err())
		fetches.EachRecord(func(r *kgo.Record) { values = append(values, string(r.Value)) })
	}
	require.Equal(t, valuesAroundDamage, values)
}
