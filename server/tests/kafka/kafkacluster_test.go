package server

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/kafka"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

func versionsOf(r kmsg.Request) kmsg.ApiVersionsResponseApiKey {
	all := kafka.Versions()
	return all[slices.IndexFunc(all, func(v kmsg.ApiVersionsResponseApiKey) bool { return v.ApiKey == r.Key() })]
}

// askKafka sends a request in its newest version that has names, and returns the response. Unlike a client, it never
// tries again.
func askKafka[A kmsg.Response](t testing.TB, c net.Conn, r kmsg.Request) A {
	t.Helper()
	require.NoError(t, c.SetDeadline(time.Now().Add(patience)))
	r.SetVersion(cmp.Or(r.GetVersion(), lastByName[kmsg.Key(r.Key())], versionsOf(r).MaxVersion))
	sendKafka(t, c, r)
	var size uint32
	require.NoError(t, binary.Read(c, binary.BigEndian, &size))
	b := make([]byte, size)
	_, err := io.ReadFull(c, b)
	require.NoError(t, err)
	a := r.ResponseKind()
	// The header of ApiVersions never has tagged fields, so that any client can read it.
	if b = b[4:]; a.IsFlexible() && a.Key() != kmsg.ApiVersions.Int16() {
		b = b[1:]
	}
	require.NoError(t, a.ReadFrom(b))
	return a.(A)
}

// commitOffset commits an offset in the topic "default".
func commitOffset(t *testing.T, c net.Conn, group string, offset int64) error {
	a := askKafka[*kmsg.OffsetCommitResponse](t, c, &kmsg.OffsetCommitRequest{Group: group, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{
		{Topic: "default", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: offset}}},
	}})
	return kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode)
}

// fetchOffset returns the offset of commitOffset.
func fetchOffset(t *testing.T, c net.Conn, group string) (int64, error) {
	a := askKafka[*kmsg.OffsetFetchResponse](t, c, &kmsg.OffsetFetchRequest{Group: group, Topics: []kmsg.OffsetFetchRequestTopic{
		{Topic: "default", Partitions: []int32{0}},
	}})
	if a.ErrorCode != 0 {
		return 0, kerr.ErrorForCode(a.ErrorCode)
	}
	return a.Topics[0].Partitions[0].Offset, nil
}

// To list groups, clients ask each node in the metadata, and fail if one of them fails.
func TestKafkaListGroups(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	led := k.leader()
	c := dial(t, led.addr)
	k.eventually("a commit", func() error { return commitOffset(t, c, "g", 0) })
	list := func() {
		listed, err := kadm.NewClient(kafkaClient(t, led.addr)).ListGroups(t.Context())
		require.NoError(t, err)
		require.Equal(t, []string{"g"}, listed.Groups())
	}
	awaitNodes := func(want int) {
		k.eventually("the nodes in the metadata", func() error {
			if a := askKafka[*kmsg.MetadataResponse](t, c, &kmsg.MetadataRequest{}); len(a.Brokers) != want {
				return fmt.Errorf("%d instead of %d", len(a.Brokers), want)
			}
			return nil
		})
	}
	awaitNodes(3)
	list()
	k.followers(led)[0].stop()
	awaitNodes(2)
	list()

	// The node may be cut off. Its clients must find the others, and must not get offsets that may be stale.
	k.followers(led)[1].stop()
	_, err := fetchOffset(t, c, "g")
	require.Equal(t, kerr.NotCoordinator, err)
	awaitNodes(3)
}

// Clients send changes of settings to any node.
func TestKafkaSettingsOnFollower(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	k.whole(0)
	follower := k.followers(k.leader())[0]
	a := askKafka[*kmsg.IncrementalAlterConfigsResponse](t, dial(t, follower.addr), &kmsg.IncrementalAlterConfigsRequest{
		Resources: []kmsg.IncrementalAlterConfigsRequestResource{{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "default",
			Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: "max.message.bytes", Value: new("1000")}}}},
	})
	require.NoError(t, kerr.ErrorForCode(a.Resources[0].ErrorCode))
	policy, _, _ := follower.current.node.Catalog().Policy(0)
	require.EqualValues(t, 1000, policy.MaxMessageBytes)
}

// A client creates a topic on the leader, and asks any node for its metadata.
func TestKafkaMetadataOnFollower(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	k.whole(0)
	led := k.leader()
	leader, follower := dial(t, led.addr), dial(t, k.followers(led)[0].addr)
	for i := range 20 {
		name := fmt.Sprint("t", i)
		created := askKafka[*kmsg.CreateTopicsResponse](t, leader, &kmsg.CreateTopicsRequest{
			Topics: []kmsg.CreateTopicsRequestTopic{{Topic: name, NumPartitions: 1, ReplicationFactor: -1}},
		})
		require.NoError(t, kerr.ErrorForCode(created.Topics[0].ErrorCode))
		a := askKafka[*kmsg.MetadataResponse](t, follower,
			&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &name}}})
		require.NoError(t, kerr.ErrorForCode(a.Topics[0].ErrorCode), name)
	}
}

func TestKafkaProduceInCluster(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3, func(o *MemberOptions) { o.Conf.Quorum = 3 })
	led := k.leader()
	follower := k.followers(led)[0]
	await := func(n *testNode, want *kerr.Error) {
		c, r := dial(t, n.addr), produceRequest("default", batch.Append(nil, []storage.Record{{}}, 1))
		k.eventually(want.Message, func() error {
			if code := askKafka[*kmsg.ProduceResponse](t, c, r).Topics[0].Partitions[0].ErrorCode; code != want.Code {
				return fmt.Errorf("code %d", code)
			}
			return nil
		})
	}
	await(follower, kerr.NotLeaderForPartition)
	follower.stop()
	await(led, kerr.NotEnoughReplicas)
}

// A new leader reports the lag although no client asks it for a group: the alert matters most when all members are
// dead.
func TestKafkaLagAfterFailover(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	k.whole(0)
	led := k.leader()
	for range 3 {
		led.dial().append("v")
	}
	require.NoError(t, commitOffset(t, dial(t, led.addr), "g", 1))
	led.stop()
	k.eventually("the lag", func() error {
		if lags := lagsOf(k.leader().current.groups); len(lags) != 1 || lags[0].Lag != 2 || lags[0].Partitions[0].Lag != 2 {
			return fmt.Errorf("%v", lags)
		}
		return nil
	})
}

// A new leader continues a stable group: its member commits without joining again.
func TestKafkaGroupAfterFailover(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	k.whole(0)
	led := k.leader()
	c := dial(t, led.addr)
	var commits []*kmsg.OffsetCommitRequest
	commit := func(r *kmsg.OffsetCommitRequest) error {
		return kerr.ErrorForCode(askKafka[*kmsg.OffsetCommitResponse](t, c, r).Topics[0].Partitions[0].ErrorCode)
	}
	for _, group := range []string{"before the topic of offsets exists", "afterwards"} {
		j := askKafka[*kmsg.JoinGroupResponse](t, c, &kmsg.JoinGroupRequest{
			Group: group, InstanceID: new("i"), SessionTimeoutMillis: 60_000, RebalanceTimeoutMillis: 60_000, ProtocolType: "consumer",
			Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "p"}},
		})
		askKafka[*kmsg.SyncGroupResponse](t, c, &kmsg.SyncGroupRequest{
			Group: group, MemberID: j.MemberID, Generation: j.Generation, ProtocolType: j.ProtocolType, Protocol: j.Protocol,
		})
		r := &kmsg.OffsetCommitRequest{Group: group, MemberID: j.MemberID, Generation: j.Generation, Topics: []kmsg.OffsetCommitRequestTopic{
			{Topic: "default", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{}}},
		}}
		require.NoError(t, commit(r))
		commits = append(commits, r)
	}
	led.stop()
	c = dial(t, k.leader().addr)
	for _, r := range commits {
		k.eventually(r.Group, func() error { return commit(r) })
	}
}

// A new leader repairs its damaged copy of the offsets.
func TestKafkaDamagedOffsets(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	k.whole(0)
	led, group := k.leader(), strings.Repeat("a", 100)
	c := dial(t, led.addr)
	for i := range int64(100) {
		require.NoError(t, commitOffset(t, c, group, i))
	}
	k.whole(100)
	next := k.followers(led)[0]
	damage(t, next.dir)
	led.dial().send(callOf(api.Transfer, api.NodeID{Node: uint16(next.id)}))
	c = dial(t, next.addr)
	var got int64
	k.eventually("the offset", func() (err error) {
		got, err = fetchOffset(t, c, group)
		return err
	})
	require.EqualValues(t, 99, got)
	// Readers see the repaired segment before the core ends the repair and counts it.
	require.Eventually(t, func() bool { return next.Status().Cluster.Damaged == 0 }, patience, 5*time.Millisecond)
	require.NotZero(t, next.Status().Cluster.Repaired)
}

func TestKafkaOffsetsCannotBeTrimmed(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	c := dial(t, addr)
	require.NoError(t, commitOffset(t, c, "g", 1))
	a := askKafka[*kmsg.DeleteRecordsResponse](t, c, &kmsg.DeleteRecordsRequest{Topics: []kmsg.DeleteRecordsRequestTopic{
		{Topic: wire.OffsetsTopic, Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Offset: -1}}},
	}})
	require.Equal(t, kerr.InvalidTopicException.Code, a.Topics[0].Partitions[0].ErrorCode)
}

// A long request has millions of topics without names.
func TestKafkaHostileCounts(t *testing.T) {
	addr, _, _ := start(t, storage.Options{})
	const n = 6 << 20
	for topics, header := range map[uint32]string{
		n / 2: "0003 0001 00000007 ffff", n / 6: "0000 0003 00000007 ffff ffff 0001 00000000",
	} {
		body := append(binary.BigEndian.AppendUint32(unhex(t, header), topics), make([]byte, n)...)
		request := append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...)
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		c := dial(t, addr)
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
	addr, _, _ := start(t, storage.Options{})
	c := dial(t, addr)
	require.NoError(t, commitOffset(t, c, strings.Repeat("g", 1024), 1))
	require.Equal(t, kerr.InvalidGroupID, commitOffset(t, c, strings.Repeat("g", 1025), 1))
}
