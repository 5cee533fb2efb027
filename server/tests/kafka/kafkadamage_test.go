package kafka_test

import (
	"context"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/servertest"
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
	fetch := func(offset int64) kmsg.FetchResponseTopicPartition {
		c := servertest.Dial(t, n.Address)
		return servertest.AskKafka[*kmsg.FetchResponse](t, c, fetchDefaultFrom(offset)).Topics[0].Partitions[0]
	}
	require.Contains(t, string(fetch(0).RecordBatches), "after")
	servertest.Damage(t, n.Dir)

	c := servertest.Dial(t, n.Address)
	require.NoError(t, c.SetDeadline(time.Now().Add(servertest.Patience)))
	servertest.SendKafka(t, c, fetchDefaultFrom(0))
	received, err := io.ReadAll(c)
	require.NoError(t, err, "the server closes the connection")
	require.NotContains(t, string(received), "aaaa")
	require.Equal(t, 1, n.Status().Cluster.Damaged)

	// From now on, the client gets the batches before the damage, and then an error.
	again := string(fetch(0).RecordBatches)
	require.Contains(t, again, "before")
	require.NotContains(t, again, "aaaa")
	require.NotContains(t, again, "after")
	require.Equal(t, kerr.NotLeaderForPartition.Code, fetch(1).ErrorCode)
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
