package kafka_test

import (
	"encoding/binary"
	"fmt"
	"io"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// To list groups, clients ask each node in the metadata, and fail if one of them fails.
func TestKafkaListGroups(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	led := k.Leader()
	c := servertest.Dial(t, led.Address)
	k.Eventually("a commit", func() error { return servertest.CommitOffset(t, c, "g", 0) })
	list := func() {
		listed, err := kadm.NewClient(servertest.KafkaClient(t, led.Address)).ListGroups(t.Context())
		require.NoError(t, err)
		require.Equal(t, []string{"g"}, listed.Groups())
	}
	awaitNodes := func(want int) {
		k.Eventually("the nodes in the metadata", func() error {
			if a := servertest.AskKafka[*kmsg.MetadataResponse](t, c, &kmsg.MetadataRequest{}); len(a.Brokers) != want {
				return fmt.Errorf("%d instead of %d", len(a.Brokers), want)
			}
			return nil
		})
	}
	awaitNodes(3)
	list()
	k.Followers(led)[0].Shutdown()
	awaitNodes(2)
	list()

	// The node may be cut off. Its clients must find the others, and must not get offsets that may be stale.
	k.Followers(led)[1].Shutdown()
	_, err := servertest.FetchOffset(t, c, "g")
	require.Equal(t, kerr.NotCoordinator, err)
	awaitNodes(3)
}

// Clients send changes of settings to any node.
func TestKafkaSettingsOnFollower(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	follower := k.Followers(k.Leader())[0]
	a := servertest.AskKafka[*kmsg.IncrementalAlterConfigsResponse](t, servertest.Dial(t,
		follower.Address), &kmsg.IncrementalAlterConfigsRequest{
		Resources: []kmsg.IncrementalAlterConfigsRequestResource{{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "default",
			Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: "max.message.bytes", Value: new("1000")}}}},
	})
	require.NoError(t, kerr.ErrorForCode(a.Resources[0].ErrorCode))
	policy, _, _ := follower.Instance().Node.Catalog().Policy(0)
	require.EqualValues(t, 1000, policy.MaxMessageBytes)
}

// A client creates a topic on the leader, and asks any node for its metadata.
func TestKafkaMetadataOnFollower(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	led := k.Leader()
	leader, follower := servertest.Dial(t, led.Address), servertest.Dial(t, k.Followers(led)[0].Address)
	for i := range 20 {
		name := fmt.Sprint("t", i)
		created := servertest.AskKafka[*kmsg.CreateTopicsResponse](t, leader, &kmsg.CreateTopicsRequest{
			Topics: []kmsg.CreateTopicsRequestTopic{{Topic: name, NumPartitions: 1, ReplicationFactor: -1}},
		})
		require.NoError(t, kerr.ErrorForCode(created.Topics[0].ErrorCode))
		a := servertest.AskKafka[*kmsg.MetadataResponse](t, follower,
			&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &name}}})
		require.NoError(t, kerr.ErrorForCode(a.Topics[0].ErrorCode), name)
	}
}

func TestKafkaProduceInCluster(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Conf.Quorum = 3 })
	led := k.Leader()
	follower := k.Followers(led)[0]
	await := func(n *servertest.Node, want *kerr.Error) {
		c, r := servertest.Dial(t, n.Address), servertest.ProduceRequest("default",
			batch.Append(nil, []storage.Record{{}}, 1))
		k.Eventually(want.Message, func() error {
			if code := servertest.AskKafka[*kmsg.ProduceResponse](t, c,
				r).Topics[0].Partitions[0].ErrorCode; code != want.Code {
				return fmt.Errorf("code %d", code)
			}
			return nil
		})
	}
	await(follower, kerr.NotLeaderForPartition)
	follower.Shutdown()
	await(led, kerr.NotEnoughReplicas)
}

// A new leader reports the lag although no client asks it for a group: the alert matters most when all members are
// dead.
func TestKafkaLagAfterFailover(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	led := k.Leader()
	for range 3 {
		led.Dial().Append("v")
	}
	require.NoError(t, servertest.CommitOffset(t, servertest.Dial(t, led.Address), "g", 1))
	led.Shutdown()
	k.Eventually("the lag", func() error {
		if lags := servertest.LagsOf(k.Leader().Instance().Groups); len(lags) != 1 || lags[0].Lag != 2 ||
			lags[0].Partitions[0].Lag != 2 {
			return fmt.Errorf("%v", lags)
		}
		return nil
	})
}

// A new leader continues a stable group: its member commits without joining again.
func TestKafkaGroupAfterFailover(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	led := k.Leader()
	c := servertest.Dial(t, led.Address)
	var commits []*kmsg.OffsetCommitRequest
	commit := func(r *kmsg.OffsetCommitRequest) error {
		return kerr.ErrorForCode(
			servertest.AskKafka[*kmsg.OffsetCommitResponse](t, c, r).Topics[0].Partitions[0].ErrorCode)
	}
	for _, group := range []string{"before the topic of offsets exists", "afterwards"} {
		j := servertest.AskKafka[*kmsg.JoinGroupResponse](t, c, &kmsg.JoinGroupRequest{
			Group: group, InstanceID: new("i"), SessionTimeoutMillis: 60_000, RebalanceTimeoutMillis: 60_000, ProtocolType: "consumer",
			Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "p"}},
		})
		servertest.AskKafka[*kmsg.SyncGroupResponse](t, c, &kmsg.SyncGroupRequest{
			Group: group, MemberID: j.MemberID, Generation: j.Generation, ProtocolType: j.ProtocolType, Protocol: j.Protocol,
		})
		r := &kmsg.OffsetCommitRequest{Group: group, MemberID: j.MemberID, Generation: j.Generation, Topics: []kmsg.OffsetCommitRequestTopic{
			{Topic: "default", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{}}},
		}}
		require.NoError(t, commit(r))
		commits = append(commits, r)
	}
	led.Shutdown()
	c = servertest.Dial(t, k.Leader().Address)
	for _, r := range commits {
		k.Eventually(r.Group, func() error { return commit(r) })
	}
}

// A new leader repairs its damaged copy of the offsets.
func TestKafkaDamagedOffsets(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	led, group := k.Leader(), strings.Repeat("a", 100)
	c := servertest.Dial(t, led.Address)
	for i := range int64(100) {
		require.NoError(t, servertest.CommitOffset(t, c, group, i))
	}
	k.AwaitWhole(100)
	next := k.Followers(led)[0]
	servertest.Damage(t, next.Dir)
	led.Dial().Send(servertest.CallOf(api.Transfer, api.NodeID{Node: uint16(next.ID)}))
	c = servertest.Dial(t, next.Address)
	var got int64
	k.Eventually("the offset", func() (err error) {
		got, err = servertest.FetchOffset(t, c, group)
		return err
	})
	require.EqualValues(t, 99, got)
	// Readers see the repaired segment before the core ends the repair and counts it.
	require.Eventually(t, func() bool {
		return next.Status().Cluster.Damaged == 0
	}, servertest.Patience, 5*time.Millisecond)
	require.NotZero(t, next.Status().Cluster.Repaired)
}

func TestKafkaOffsetsCannotBeTrimmed(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	require.NoError(t, servertest.CommitOffset(t, c, "g", 1))
	a := servertest.AskKafka[*kmsg.DeleteRecordsResponse](t, c,
		&kmsg.DeleteRecordsRequest{Topics: []kmsg.DeleteRecordsRequestTopic{
			{Topic: wire.OffsetsTopic, Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Offset: -1}}},
		}})
	require.Equal(t, kerr.InvalidTopicException.Code, a.Topics[0].Partitions[0].ErrorCode)
}

// A long request has millions of topics without names.
func TestKafkaHostileCounts(t *testing.T) {
	addr, _, _ := servertest.Start(t, storage.Options{})
	const n = 6 << 20
	for topics, header := range map[uint32]string{
		n / 2: "0003 0001 00000007 ffff", n / 6: "0000 0003 00000007 ffff ffff 0001 00000000",
	} {
		body := append(binary.BigEndian.AppendUint32(servertest.Unhex(t, header), topics), make([]byte, n)...)
		request := append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...)
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		c := servertest.Dial(t, addr)
		_, err := c.Write(request)
		require.NoError(t, err)
		_, err = c.Read(make([]byte, 1))
		runtime.ReadMemStats(&after)
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(8*n), header)
		require.ErrorIs(t, err, io.EOF)
	}
}

// Each record of a commit repeats the name of the group, so a long name would multiply the memory for the request.
func TestKafkaLongGroupName(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	require.NoError(t, servertest.CommitOffset(t, c, strings.Repeat("g", 1024), 1))
	require.Equal(t, kerr.InvalidGroupID, servertest.CommitOffset(t, c, strings.Repeat("g", 1025), 1))
}
