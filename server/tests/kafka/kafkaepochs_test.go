package kafka_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// describeDefault returns the metadata of the topic "default".
func describeDefault(t *testing.T, addr string) kmsg.MetadataResponseTopic {
	r := &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("default")}}}
	return servertest.AskKafka[*kmsg.MetadataResponse](t, servertest.Dial(t, addr), r).Topics[0]
}

// A single server begins its term without an entry. Its first append must not fence its clients.
func TestKafkaFirstEpoch(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	require.Zero(t, describeDefault(t, addr).Partitions[0].LeaderEpoch)
	s.Append(t, storage.Record{})
	require.Zero(t, describeDefault(t, addr).Partitions[0].LeaderEpoch)
}

// After a failover, the leader and the follower give the same responses.
func TestKafkaEpochsAfterFailover(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	old := k.Leader()
	old.Dial().Append("a")
	old.Dial().Append("b")
	before := describeDefault(t, old.Address)
	old.Shutdown()
	led := k.Leader()
	led.Dial().Append("c")
	first, second := before.Partitions[0].LeaderEpoch, describeDefault(t, led.Address).Partitions[0].LeaderEpoch
	require.Greater(t, second, first)
	for _, n := range k.Followers(old) {
		k.Eventually("the old leader is offline", func() error {
			p := describeDefault(t, n.Address).Partitions[0]
			if len(p.Replicas) != 3 || len(p.ISR) != 2 || len(p.OfflineReplicas) != 1 || p.OfflineReplicas[0] != before.Partitions[0].Leader {
				return fmt.Errorf("%+v", p)
			}
			return nil
		})
		require.Equal(t, before.TopicID, describeDefault(t, n.Address).TopicID)
		c := servertest.Dial(t, n.Address)
		end := func(current, epoch int32) kmsg.OffsetForLeaderEpochResponseTopicPartition {
			return servertest.AskKafka[*kmsg.OffsetForLeaderEpochResponse](t, c,
				servertest.EpochEndRequest("default", current, epoch)).Topics[0].Partitions[0]
		}
		require.EqualValues(t, 2, end(-1, first).EndOffset)
		require.EqualValues(t, 3, end(-1, second).EndOffset)
		require.Equal(t, kerr.FencedLeaderEpoch.Code, end(first, first).ErrorCode)
		require.Equal(t, kerr.UnknownLeaderEpoch.Code, end(second+1000, first).ErrorCode)
		start := servertest.AskKafka[*kmsg.ListOffsetsResponse](t, c,
			&kmsg.ListOffsetsRequest{Topics: []kmsg.ListOffsetsRequestTopic{
				{
					Topic:      "default",
					Partitions: []kmsg.ListOffsetsRequestTopicPartition{{CurrentLeaderEpoch: -1, Timestamp: -2}},
				},
			}})
		require.Equal(t, first, start.Topics[0].Partitions[0].LeaderEpoch)
	}
}

// fetchAfterEpoch fetches the topic "default" for a client whose last batch had this epoch.
func fetchAfterEpoch(offset int64, epoch int32) *kmsg.FetchRequest {
	return &kmsg.FetchRequest{Version: 12, Topics: []kmsg.FetchRequestTopic{
		{
			Topic:      "default",
			Partitions: []kmsg.FetchRequestTopicPartition{{FetchOffset: offset, CurrentLeaderEpoch: -1, LastFetchedEpoch: epoch}},
		},
	}}
}

// A session reports a diverging epoch, although the partition has not changed since the last response.
func TestKafkaDivergenceInSession(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	s.Append(t, storage.Record{})
	c, r := servertest.Dial(t, addr), fetchAfterEpoch(5, 0)
	r.SessionID, r.SessionEpoch = servertest.AskKafka[*kmsg.FetchResponse](t, c, fetchAfterEpoch(1, 0)).SessionID, 1
	a := servertest.AskKafka[*kmsg.FetchResponse](t, c, r)
	require.Len(t, a.Topics, 1)
	require.EqualValues(t, 1, a.Topics[0].Partitions[0].DivergingEpoch.EndOffset)
}

// A node that is cut off may have missed an election. If it took the client's epoch for out of range, the client would
// reset its offset.
func TestKafkaLaterEpochOnLonelyNode(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	led := k.Leader()
	followers, epoch := k.Followers(led), describeDefault(t, led.Address).Partitions[0].LeaderEpoch
	followers[1].Shutdown()
	led.Shutdown()
	a := servertest.AskKafka[*kmsg.FetchResponse](t, servertest.Dial(t, followers[0].Address),
		fetchAfterEpoch(0, epoch+1000))
	err := kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode)
	require.True(t, kerr.IsRetriable(err), err)
}

// A node with an empty log has the topic "default", but does not know its id. If the id changed later, clients would
// assume that the topic was created again.
func TestKafkaTopicIDOnNewNode(t *testing.T) {
	t.Parallel()
	k := servertest.NewServers(t, t.TempDir(), 2)
	first, second := k.Nodes[0], k.Nodes[1]
	require.Zero(t, describeDefault(t, second.Address).TopicID)
	first.Add(second)
	want := describeDefault(t, first.Address).TopicID
	require.NotZero(t, want)
	k.Eventually("the new node knows the id", func() error {
		if got := describeDefault(t, second.Address).TopicID; got != want {
			require.Zero(t, got)
			return errors.New("it has no id")
		}
		return nil
	})
}

func TestLookupOfEpochReportsDamage(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Leader()
	n.Dial().Append(strings.Repeat("a", 1000))
	servertest.Damage(t, n.Dir)
	listed, err := kadm.NewClient(servertest.KafkaClient(t, n.Address)).ListStartOffsets(t.Context(), "default")
	require.NoError(t, err)
	require.NoError(t, listed.Error())
	require.Equal(t, 1, n.Status().Cluster.Damaged)
}
