package records_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// partitionWith creates a topic with one partition through Zue's own protocol.
func partitionWith(t *testing.T, addr, name string, settings client.Settings) *client.Partition {
	c, err := client.Dial(t.Context(), []string{addr}, client.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	require.NoError(t, c.CreateTopicsWith(t.Context(), 1, settings, name))
	topic, err := c.Topic(t.Context(), name)
	require.NoError(t, err)
	return topic.Partitions()[0]
}

// sendBatch appends a record in a batch of the client.
func sendBatch(t *testing.T, to *client.Partition, r client.Record) (refused error) {
	p, err := to.Producer(client.ProducerOptions{Idempotent: true})
	require.NoError(t, err)
	require.NoError(t, p.Send(t.Context(), r, func(_ uint64, err error) { refused = err }))
	require.NoError(t, p.Close())
	return refused
}

// The comparison with Kafka checks the same rules in Kafka's protocol.
func TestRulesForRecords(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Leader()
	refused := func(reason string, err error) {
		t.Helper()
		var e *wire.Error
		require.ErrorAs(t, err, &e)
		require.Equal(t, wire.CodeSerialization, e.Code)
		require.Contains(t, e.Message, reason)
	}
	p := partitionWith(t, n.Address, "users",
		client.Settings{"cleanup.policy": "compact, delete", "message.timestamp.before.max.ms": "3600000"})
	_, err := p.Append(t.Context(), nil, []byte("v"))
	refused("each record needs a key", err)
	refused("each record needs a key", sendBatch(t, p, client.Record{}))
	refused("message.timestamp.before.max.ms", sendBatch(t, p, client.Record{Key: []byte("k"), Timestamp: 5}))
	refused("message.timestamp.after.max.ms",
		sendBatch(t, p, client.Record{Key: []byte("k"), Timestamp: time.Now().Add(2 * time.Hour).UnixMilli()}))
	offset, err := p.Append(t.Context(), []byte{}, nil)
	require.NoError(t, err)
	require.Zero(t, offset)
	require.EqualValues(t, 4, n.Instance().Admin.Monitor.Usage(1).RefusedBatches)
}

func TestRefusalsAreLogged(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Leader()
	partitionWith(t, n.Address, "users", client.Settings{"cleanup.policy": "compact"})
	c, began := servertest.Dial(t, n.Address), time.Now().Unix()
	for range 50 {
		servertest.AskKafka[*kmsg.ProduceResponse](t, c,
			servertest.ProduceRequest("users", batch.Append(nil, []storage.Record{{}}, 1)))
	}
	require.Regexp(t, `refused a batch.* topic=users .*record 0: the topic is compacted`, n.Log.String())
	require.LessOrEqual(t, int64(strings.Count(n.Log.String(), "refused a batch")), time.Now().Unix()-began+1)
}

func TestLogAppendTime(t *testing.T) {
	t.Parallel()
	n, began := servertest.StartCluster(t, 1).Leader(), time.Now().Truncate(time.Millisecond)
	p := partitionWith(t, n.Address, "orders", client.Settings{"message.timestamp.type": "LogAppendTime"})
	_, err := p.Append(t.Context(), nil, []byte("single"))
	require.NoError(t, err)
	require.NoError(t, sendBatch(t, p, client.Record{Timestamp: 5}))
	consumer := servertest.KafkaClient(t, n.Address, kgo.ConsumeTopics("orders"),
		kgo.ConsumeResetOffset(kgo.NewOffset().AfterMilli(began.UnixMilli())))
	for count := 0; count < 2; {
		fetches := consumer.PollFetches(t.Context())
		require.NoError(t, fetches.Err())
		for _, r := range fetches.Records() {
			require.EqualValues(t, 1, r.Attrs.TimestampType())
			require.WithinRange(t, r.Timestamp, began, time.Now())
			count++
		}
	}
}

func TestRetentionBytesIsALowerBound(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.CleanInterval = 10 * time.Millisecond })
	n := k.Leader()
	p := partitionWith(t, n.Address, "orders", client.Settings{"retention.bytes": "100000"})
	for _, size := range []int{1, 200_000, 5000} {
		_, err := p.Append(t.Context(), nil, make([]byte, size))
		require.NoError(t, err)
	}
	start := func() uint64 {
		_, start, _ := n.Instance().Node.Catalog().Policy(p.Number())
		return start
	}
	k.Eventually("retention", func() error {
		if start() == 0 {
			return fmt.Errorf("partition %d starts at offset 0", p.Number())
		}
		return nil
	})
	require.EqualValues(t, 1, start())
}

func TestRetentionFlagNeedsAMajority(t *testing.T) {
	t.Parallel()
	for name, setFlag := range map[string]func(*server.MemberOptions){
		"age":  func(o *server.MemberOptions) { o.RetentionAge = time.Millisecond },
		"size": func(o *server.MemberOptions) { o.RetentionBytes = 1000 },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			k := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
				o.CleanInterval = 10 * time.Millisecond
				if o.Self == 1 {
					setFlag(o)
				}
			})
			leader := k.Nodes[0]
			k.MakeLeader(leader)
			fill := func(topic string, settings client.Settings) (expired func() error) {
				p := partitionWith(t, leader.Address, topic, settings)
				for range 2 {
					_, err := p.Append(t.Context(), nil, make([]byte, 2000))
					require.NoError(t, err)
				}
				return func() error {
					if _, start, _ := leader.Instance().Node.Catalog().Policy(p.Number()); start == 0 {
						return fmt.Errorf("topic %s has all its records", topic)
					}
					return nil
				}
			}
			expiredByDefault := fill("orders", nil)
			k.Eventually("the retention of a topic with its own settings",
				fill("logs", client.Settings{"retention.ms": "1", "retention.bytes": "-1"}))
			require.Error(t, expiredByDefault(), "the flag of one node has deleted records")
			require.Contains(t, leader.Log.String(), "retention waits")
			a := servertest.NewAPI(t, leader.Address)
			require.Contains(t, a.Want(http.StatusOK, "GET /metrics", ""), "\nzue_retention_disputed 1\n")

			k.ChangeOptions(setFlag)
			k.Nodes[1].Shutdown()
			k.Nodes[1].Start()
			k.Eventually("the retention of a majority", expiredByDefault)
			require.Contains(t, a.Want(http.StatusOK, "GET /metrics", ""), "\nzue_retention_disputed 0\n")
		})
	}
}

func TestDefaultPartitions(t *testing.T) {
	t.Parallel()
	c := servertest.Dial(t, servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Server.DefaultPartitions = 3
	}).Leader().Address)
	require.EqualValues(t, 3,
		servertest.AskKafka[*kmsg.CreateTopicsResponse](t, c,
			servertest.CreateTopicsRequest(1, -1, false)).Topics[0].NumPartitions)
	used := &kmsg.MetadataRequest{
		AllowAutoTopicCreation: true, Topics: []kmsg.MetadataRequestTopic{{Topic: new("used")}},
	}
	require.Len(t, servertest.AskKafka[*kmsg.MetadataResponse](t, c, used).Topics[0].Partitions, 3)
	described := servertest.AskKafka[*kmsg.DescribeConfigsResponse](t, c,
		&kmsg.DescribeConfigsRequest{Resources: []kmsg.DescribeConfigsRequestResource{
			{ResourceType: kmsg.ConfigResourceTypeBroker, ResourceName: "1", ConfigNames: []string{"num.partitions"}},
		}})
	require.Equal(t, "3", *described.Resources[0].Configs[0].Value)
}

// The comparison has only one node.
func TestKafkaTopicsInCluster(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	led := k.Leader()
	c := servertest.Dial(t, k.Followers(led)[0].Address)
	require.Equal(t, kerr.InvalidConfig.Code,
		servertest.CreateTopic(t, c, "u", "min.insync.replicas", "3\x00").ErrorCode,
		"Java trims control characters")
	type assignment = []kmsg.CreateTopicsRequestTopicReplicaAssignment
	create := servertest.CreateTopicsRequest(4, -1, false)
	create.Topics[0].Configs = []kmsg.CreateTopicsRequestTopicConfig{{Name: "min.insync.replicas", Value: new("2")}}
	create.Topics[1].Configs = []kmsg.CreateTopicsRequestTopicConfig{{Name: "min.insync.replicas", Value: new("3")}}
	create.Topics[2].ReplicaAssignment = assignment{{Replicas: []int32{3, 1}}, {Partition: 1, Replicas: []int32{1, 2}}}
	create.Topics[3].ReplicaAssignment = assignment{{Replicas: []int32{3, 1}}, {Partition: 1, Replicas: []int32{1}}}
	created := servertest.AskKafka[*kmsg.CreateTopicsResponse](t, c, create).Topics
	for i, want := range []error{nil, kerr.InvalidConfig, nil, kerr.InvalidReplicaAssignment} {
		require.Equal(t, want, kerr.ErrorForCode(created[i].ErrorCode), i)
	}

	metadata := servertest.AskKafka[*kmsg.MetadataResponse](t, c,
		&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("t0")}}})
	a := servertest.AskKafka[*kmsg.ProduceResponse](t, c,
		servertest.ProduceRequest("t0", batch.Append(nil, []storage.Record{{}}, 1)))
	want, got := metadata.Topics[0].Partitions[0], a.Topics[0].Partitions[0]
	require.Equal(t, kerr.NotLeaderForPartition.Code, got.ErrorCode)
	require.Equal(t, []int32{want.Leader, want.LeaderEpoch},
		[]int32{got.CurrentLeader.LeaderID, got.CurrentLeader.LeaderEpoch})
	require.Equal(t, led.Address, fmt.Sprintf("%s:%d", a.Brokers[0].Host, a.Brokers[0].Port))

	byID := &kmsg.DeleteTopicsRequest{Topics: []kmsg.DeleteTopicsRequestTopic{{TopicID: created[0].TopicID}}}
	require.Zero(t, servertest.AskKafka[*kmsg.DeleteTopicsResponse](t, c, byID).Topics[0].ErrorCode)
	require.Equal(t, kerr.UnknownTopicID.Code,
		servertest.AskKafka[*kmsg.DeleteTopicsResponse](t, c, byID).Topics[0].ErrorCode)
}
