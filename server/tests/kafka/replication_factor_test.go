package kafka_test

import (
	"fmt"
	"net"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
)

func partitionsOn(t *testing.T, conn net.Conn, topic string) []kmsg.MetadataResponseTopicPartition {
	request := &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &topic}}}
	return servertest.AskKafka[*kmsg.MetadataResponse](t, conn, request).Topics[0].Partitions
}

// awaitFactor waits until each running node lists as many replicas for each partition, all in sync, the leader first.
func awaitFactor(c *servertest.Cluster, t *testing.T, topic string, factor int, nodes ...*servertest.Node) {
	t.Helper()
	for _, n := range nodes {
		conn := servertest.Dial(t, n.Address)
		c.Eventually("the replicas", func() error {
			for _, p := range partitionsOn(t, conn, topic) {
				sameNodes := slices.Equal(slices.Sorted(slices.Values(p.ISR)), slices.Sorted(slices.Values(p.Replicas)))
				if len(p.Replicas) != factor || p.Replicas[0] != p.Leader || !sameNodes || len(p.OfflineReplicas) > 0 {
					return fmt.Errorf("node %d: %+v", n.ID, p)
				}
			}
			return nil
		})
	}
}

// reassign asks for the replicas in partition 0 of a topic, and returns the error of that partition.
func reassign(t *testing.T, conn net.Conn, topic string, mayChangeFactor bool, replicas ...int32) error {
	r := &kmsg.AlterPartitionAssignmentsRequest{Version: 1, AllowReplicationFactorChange: mayChangeFactor}
	r.Topics = []kmsg.AlterPartitionAssignmentsRequestTopic{
		{Topic: topic, Partitions: []kmsg.AlterPartitionAssignmentsRequestTopicPartition{{Replicas: replicas}}},
	}
	response := servertest.AskKafka[*kmsg.AlterPartitionAssignmentsResponse](t, conn, r)
	return kerr.ErrorForCode(response.Topics[0].Partitions[0].ErrorCode)
}

func TestReplicationFactorIsReported(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 5)
	led := c.Leader()
	follower := c.Followers(led)[0]
	admin, conn := kadm.NewClient(servertest.KafkaClient(t, follower.Address)), servertest.Dial(t, follower.Address)
	minInSync := func(topic string) string {
		all, err := admin.DescribeTopicConfigs(t.Context(), topic)
		require.NoError(t, err)
		at := slices.IndexFunc(all[0].Configs, func(c kadm.Config) bool { return c.Key == "min.insync.replicas" })
		return *all[0].Configs[at].Value
	}
	for factor, want := range map[int16]struct{ replicas, minInSync int }{-1: {5, 3}, 1: {1, 1}, 2: {2, 2}, 3: {3, 3}} {
		topic := fmt.Sprint("t", factor)
		created, err := admin.CreateTopic(t.Context(), 4, factor, nil, topic)
		require.NoError(t, err)
		require.EqualValues(t, want.replicas, created.ReplicationFactor)
		require.Equal(t, fmt.Sprint(want.minInSync), *created.Configs["min.insync.replicas"].Value)
		require.Equal(t, fmt.Sprint(want.minInSync), minInSync(topic))
		awaitFactor(c, t, topic, want.replicas, c.Nodes...)
	}
	described := servertest.AskKafka[*kmsg.DescribeTopicPartitionsResponse](t, conn,
		&kmsg.DescribeTopicPartitionsRequest{
			Topics: []kmsg.DescribeTopicPartitionsRequestTopic{{Topic: "t2"}}, ResponsePartitionLimit: 10,
		})
	for i, p := range partitionsOn(t, conn, "t2") {
		require.Equal(t, p.Replicas, described.Topics[0].Partitions[i].Replicas)
		require.Equal(t, p.ISR, described.Topics[0].Partitions[i].ISR)
	}
	// Zue's own interfaces report the copies that an append waits for.
	details := servertest.GetJSON[api.TopicDetails](servertest.NewAPI(t, led.Address), "/v1/topics/t1")
	at := slices.IndexFunc(details.Settings, func(s api.SettingDetails) bool { return s.Name == "min.insync.replicas" })
	require.Equal(t, "3", details.Settings[at].Value)

	// The factor survives what Terraform does to a topic: it replaces all settings, and adds partitions.
	_, err := admin.AlterTopicConfigsState(t.Context(), []kadm.AlterConfig{{Name: "min.insync.replicas", Value: new("2")}}, "t1")
	require.NoError(t, err)
	_, err = admin.UpdatePartitions(t.Context(), 7, "t1")
	require.NoError(t, err)
	awaitFactor(c, t, "t1", 1, follower)
	require.Equal(t, "2", minInSync("t1"), "a tool would take any other value for drift")

	require.Equal(t, kerr.InvalidReplicationFactor, reassign(t, conn, "t3", false, 1, 2))
	require.NoError(t, reassign(t, conn, "t3", false, 5, 4, 3))
	require.NoError(t, reassign(t, conn, "t3", true, 1, 2, 3, 4))
	require.Len(t, partitionsOn(t, conn, "t3")[3].Replicas, 4, "at once, and in all partitions")
	require.NoError(t, reassign(t, conn, "t-1", true, 1, 2, 3))
	require.Equal(t, kerr.InvalidReplicaAssignment, reassign(t, conn, "t2", true, 9))

	// Two nodes may fail before a topic with factor 3 is short of replicas.
	stopped := c.Followers(led)[2:]
	for _, n := range stopped {
		n.Shutdown()
	}
	awaitFactor(c, t, "t-1", 3, led, follower)
	awaitFactor(c, t, "t2", 2, led, follower)
	require.Len(t, partitionsOn(t, servertest.Dial(t, led.Address), "t3")[0].OfflineReplicas, 1)
}

// Java's consumer never reads from a node that is not among the partition's replicas.
func TestConsumersAreSentOnlyToListedReplicas(t *testing.T) {
	t.Parallel()
	racks := []string{1: "a", 2: "a", 3: "b"}
	c := startWithHistory(t, func(o *server.MemberOptions) { o.Rack = racks[o.Self] })
	conn := servertest.Dial(t, c.Nodes[0].Address)
	awaitSpread(c, t, "b", nil, servertest.AllFrom[int32](3)...)

	require.NoError(t, reassign(t, conn, "history", true, 1, 2))
	for _, p := range partitionsOn(t, conn, "history") {
		require.Equal(t, []int32{1, 3}, p.Replicas, "each rack has a replica")
	}
	awaitSpread(c, t, "b", nil, servertest.AllFrom[int32](3)...)
	awaitSpread(c, t, "a", nil, servertest.AllFrom[int32](servertest.Stays)...)
	awaitSpread(c, t, "", nil, servertest.Stays, servertest.Stays, servertest.Stays, 3, 3, 3)

	require.NoError(t, reassign(t, conn, "history", true, 2))
	awaitSpread(c, t, "b", nil, servertest.AllFrom[int32](servertest.Stays)...)
	awaitSpread(c, t, "", nil, servertest.AllFrom[int32](servertest.Stays)...)
}

// As in Kafka, a reassignment needs alter on the cluster, and no permission on the topic.
func TestReassignmentNeedsAlterOnTheCluster(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	require.NoError(t,
		c.Root.Grant(t.Context(), "User:writer", api.ACL{Permission: api.PermissionAdmin, Pattern: "mine"}))
	require.NoError(t,
		c.Root.Grant(t.Context(), "User:reader", api.ACL{Permission: api.PermissionAlter, Pattern: api.ClusterPattern}))
	require.Equal(t, kerr.ClusterAuthorizationFailed, reassign(t, c.RawKafka("writer"), "mine", true, 1))
	require.NoError(t, reassign(t, c.RawKafka("reader"), "theirs", true, 1))
	require.Len(t, c.Logged("topic=theirs replication_factor=1 by=reader"), 1)

	root := c.RawKafka("root")
	require.NoError(t, servertest.CommitOffset(t, root, "g", 0))
	require.NoError(t, reassign(t, root, wire.OffsetsTopic, true, 1))
	for topic, want := range map[string]int{"mine": 3, "theirs": 1, wire.OffsetsTopic: 3} {
		require.Len(t, partitionsOn(t, root, topic)[0].Replicas, want, topic)
	}
}

func TestReassignmentOutlastsGrowth(t *testing.T) {
	t.Parallel()
	c := servertest.NewServers(t, t.TempDir(), 3)
	led := c.Nodes[0]
	conn := servertest.Dial(t, led.Address)
	_, err := kadm.NewClient(servertest.KafkaClient(t, led.Address)).CreateTopics(t.Context(), 1, -1, nil, "changed",
		"unchanged")
	require.NoError(t, err)
	require.NoError(t, reassign(t, conn, "changed", true, 1))
	require.NoError(t, reassign(t, conn, "unchanged", false, 1))
	c.Grow()
	awaitFactor(c, t, "unchanged", 3, led)
	awaitFactor(c, t, "changed", 1, led)
}
