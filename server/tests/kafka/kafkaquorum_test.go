package kafka_test

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// Each node answers the requests about the cluster, also while another one is down.
func TestKafkaDescribesCluster(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	led := k.Leader()
	p := led.Dial()
	partition := p.Create("orders", 2)[0]
	for range 2 {
		p.AppendTo(partition, strings.Repeat("a", 1000))
	}
	end := led.Status().EndOffset
	k.AwaitWhole(end)
	ask := func(n *servertest.Node, r kmsg.Request) kmsg.Response {
		c := servertest.KafkaClient(t, n.Address)
		defer c.Close()
		a, err := c.SeedBrokers()[0].Request(t.Context(), r)
		require.NoError(t, err)
		return a
	}
	// check returns an error while n does not know yet which nodes are down.
	check := func(n *servertest.Node, down int32) error {
		cluster := ask(n, &kmsg.DescribeClusterRequest{EndpointType: 1, IncludeFencedBrokers: true}).(*kmsg.DescribeClusterResponse)
		require.Len(t, cluster.Brokers, 3)
		for _, b := range cluster.Brokers {
			if b.IsFenced != (b.NodeID == down) {
				return fmt.Errorf("nodes: %+v", cluster.Brokers)
			}
		}
		quorum := ask(n, &kmsg.DescribeQuorumRequest{Topics: []kmsg.DescribeQuorumRequestTopic{
			{Topic: "__cluster_metadata", Partitions: make([]kmsg.DescribeQuorumRequestTopicPartition, 1)},
		}}).(*kmsg.DescribeQuorumResponse)
		q := quorum.Topics[0].Partitions[0]
		if q.ErrorCode != 0 || q.LeaderID != cluster.ControllerID || q.HighWatermark != int64(end) || len(q.CurrentVoters) != 3 {
			return fmt.Errorf("quorum: %+v", q)
		}
		for _, v := range q.CurrentVoters {
			if (v.LogEndOffset == int64(end)) == (v.ReplicaID == down) {
				return fmt.Errorf("voters: %+v", q.CurrentVoters)
			}
		}
		require.Len(t, quorum.Nodes, 3)
		return nil
	}
	size := func(n *servertest.Node) int64 {
		r := &kmsg.DescribeLogDirsRequest{Topics: []kmsg.DescribeLogDirsRequestTopic{{Topic: "orders", Partitions: []int32{0}}}}
		dir := ask(n, r).(*kmsg.DescribeLogDirsResponse).Dirs[0]
		require.Equal(t, n.Dir, dir.Dir)
		return dir.Topics[0].Partitions[0].Size
	}
	for _, n := range k.Nodes {
		k.Eventually("all nodes", func() error { return check(n, 0) })
		require.InDelta(t, 2100, size(n), 99)
	}

	gone, other := k.Followers(led)[0], k.Followers(led)[1]
	down := int32(gone.Status().Cluster.Node)
	gone.Shutdown()
	p.AppendTo(partition, "a")
	end++
	trimmed := ask(led, &kmsg.DeleteRecordsRequest{Topics: []kmsg.DeleteRecordsRequestTopic{
		{Topic: "orders", Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Offset: 1}}},
	}}).(*kmsg.DeleteRecordsResponse)
	require.Zero(t, trimmed.Topics[0].Partitions[0].ErrorCode)
	for _, n := range []*servertest.Node{led, other} {
		k.Eventually("two nodes", func() error { return check(n, down) })
		require.InDelta(t, 1150, size(n), 99)
		elected := ask(n, &kmsg.ElectLeadersRequest{Topics: []kmsg.ElectLeadersRequestTopic{{Topic: "orders", Partitions: []int32{1}}}})
		require.Equal(t, kerr.ElectionNotNeeded.Code,
			elected.(*kmsg.ElectLeadersResponse).Topics[0].Partitions[0].ErrorCode)
		moved := ask(n, &kmsg.AlterPartitionAssignmentsRequest{Topics: []kmsg.AlterPartitionAssignmentsRequestTopic{{
			Topic: "orders",
			Partitions: []kmsg.AlterPartitionAssignmentsRequestTopicPartition{
				{Replicas: []int32{3, 1, 2}}, {Replicas: []int32{1, 2}}, {Replicas: []int32{1, 2, 4}},
			},
		}}}).(*kmsg.AlterPartitionAssignmentsResponse)
		for i, want := range []error{nil, kerr.InvalidReplicationFactor, kerr.InvalidReplicaAssignment} {
			require.Equal(t, want, kerr.ErrorForCode(moved.Topics[0].Partitions[i].ErrorCode))
		}
	}
}

// The size of a compacted or trimmed partition needs its whole index. A monitor that gives up and asks again must not
// pile up such scans, for which its user's joins would wait.
func TestSizesForClientThatHasGone(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	require.NoError(t, servertest.CommitOffset(t, servertest.Dial(t, addr), "g", 1))
	caller := s.Broker.System()
	inventory, err := s.Admin.Topics.Inventory(&caller, api.PermissionDescribe)
	require.NoError(t, err)
	compacted, _ := inventory.Topic(wire.OffsetsTopic)
	size, err := inventory.Size(compacted, 0)
	require.NoError(t, err)
	require.Positive(t, size)
	caller.Meter.Gone = func() bool { return true }
	_, err = inventory.Size(compacted, 0)
	require.Error(t, err)
}

// DeleteRecords must not wait for one sync for each partition, and an invalid offset must not affect the other
// partitions.
func TestTrimsShareAnEntry(t *testing.T) {
	t.Parallel()
	const partitions, invalid = 100, 37
	addr, _, log := servertest.Start(t, storage.Options{FS: vfs.NewMem()})
	c := servertest.Dial(t, addr)
	servertest.WideFetch(t, c, partitions)
	servertest.AskKafka[*kmsg.ProduceResponse](t, c,
		servertest.ProduceRequest("wide", batch.Append(nil, make([]storage.Record, 3), 1)))
	topic := kmsg.DeleteRecordsRequestTopic{Topic: "wide"}
	for p := range int32(partitions) {
		topic.Partitions = append(topic.Partitions, kmsg.DeleteRecordsRequestTopicPartition{Partition: p, Offset: -1})
	}
	topic.Partitions[invalid].Offset = 1000
	before := log.LastPosition().Index
	response := servertest.AskKafka[*kmsg.DeleteRecordsResponse](t, c,
		&kmsg.DeleteRecordsRequest{Topics: []kmsg.DeleteRecordsRequestTopic{topic}})
	require.Less(t, log.LastPosition().Index-before, uint64(partitions/4))
	results := response.Topics[0].Partitions
	require.EqualValues(t, 3, results[0].LowWatermark)
	for _, p := range results {
		require.Equal(t, p.Partition == invalid, p.ErrorCode != 0, "partition %d has the error code %d",
			p.Partition, p.ErrorCode)
	}
}

// In a large log, DescribeLogDirs estimates the size of a partition that has lost records, and maps no segment.
func TestLogDirsOfLargeLog(t *testing.T) {
	t.Parallel()
	const batches = 1100
	disk := vfs.NewMem()
	addr, _, _ := servertest.Start(t, storage.Options{
		FS: disk, Sync: storage.SyncNever(), SegmentBytes: storage.MinSegmentBytes, MappedSegments: 1,
	})
	c := servertest.Dial(t, addr)
	servertest.WideFetch(t, c, 1)
	body := batch.Append(nil, []storage.Record{{Value: make([]byte, 9000)}}, 1)
	for range batches {
		servertest.AskKafka[*kmsg.ProduceResponse](t, c, servertest.ProduceRequest("wide", body))
	}
	servertest.AskKafka[*kmsg.DeleteRecordsResponse](t, c, &kmsg.DeleteRecordsRequest{TimeoutMillis: 60_000,
		Topics: []kmsg.DeleteRecordsRequestTopic{
			{Topic: "wide", Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Offset: 1}}},
		}})
	disk.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpOpen {
			return syscall.EMFILE
		}
		return nil
	})
	defer disk.Inject(nil)
	r := &kmsg.DescribeLogDirsRequest{Topics: []kmsg.DescribeLogDirsRequestTopic{{Topic: "wide", Partitions: []int32{0}}}}
	dir := servertest.AskKafka[*kmsg.DescribeLogDirsResponse](t, c, r).Dirs[0]
	require.Zero(t, dir.ErrorCode)
	require.InDelta(t, (batches-1)*len(body), dir.Topics[0].Partitions[0].Size, 10)
}
