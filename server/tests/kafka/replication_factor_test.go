package server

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
)

func partitionsOn(t *testing.T, conn net.Conn, topic string) []kmsg.MetadataResponseTopicPartition {
	request := &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &topic}}}
	return askKafka[*kmsg.MetadataResponse](t, conn, request).Topics[0].Partitions
}

// awaitFactor waits until each running node lists as many replicas for each partition, all in sync, the leader first.
func (c *testCluster) awaitFactor(t *testing.T, topic string, factor int, nodes ...*testNode) {
	t.Helper()
	for _, n := range nodes {
		conn := dial(t, n.addr)
		c.eventually("the replicas", func() error {
			for _, p := range partitionsOn(t, conn, topic) {
				sameNodes := slices.Equal(slices.Sorted(slices.Values(p.ISR)), slices.Sorted(slices.Values(p.Replicas)))
				if len(p.Replicas) != factor || p.Replicas[0] != p.Leader || !sameNodes || len(p.OfflineReplicas) > 0 {
					return fmt.Errorf("node %d: %+v", n.id, p)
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
	response := askKafka[*kmsg.AlterPartitionAssignmentsResponse](t, conn, r)
	return kerr.ErrorForCode(response.Topics[0].Partitions[0].ErrorCode)
}

func TestReplicationFactorIsReported(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 5)
	led := c.leader()
	follower := c.followers(led)[0]
	admin, conn := kadm.NewClient(kafkaClient(t, follower.addr)), dial(t, follower.addr)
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
		c.awaitFactor(t, topic, want.replicas, c.nodes...)
	}
	described := askKafka[*kmsg.DescribeTopicPartitionsResponse](t, conn, &kmsg.DescribeTopicPartitionsRequest{
		Topics: []kmsg.DescribeTopicPartitionsRequestTopic{{Topic: "t2"}}, ResponsePartitionLimit: 10,
	})
	for i, p := range partitionsOn(t, conn, "t2") {
		require.Equal(t, p.Replicas, described.Topics[0].Partitions[i].Replicas)
		require.Equal(t, p.ISR, described.Topics[0].Partitions[i].ISR)
	}
	// Zue's own interfaces report the copies that an append waits for.
	details := getJSON[api.TopicDetails](newAPI(t, led.addr), "/v1/topics/t1")
	at := slices.IndexFunc(details.Settings, func(s api.SettingDetails) bool { return s.Name == "min.insync.replicas" })
	require.Equal(t, "3", details.Settings[at].Value)

	// The factor survives what Terraform does to a topic: it replaces all settings, and adds partitions.
	_, err := admin.AlterTopicConfigsState(t.Context(), []kadm.AlterConfig{{Name: "min.insync.replicas", Value: new("2")}}, "t1")
	require.NoError(t, err)
	_, err = admin.UpdatePartitions(t.Context(), 7, "t1")
	require.NoError(t, err)
	c.awaitFactor(t, "t1", 1, follower)
	require.Equal(t, "2", minInSync("t1"), "a tool would take any other value for drift")

	require.Equal(t, kerr.InvalidReplicationFactor, reassign(t, conn, "t3", false, 1, 2))
	require.NoError(t, reassign(t, conn, "t3", false, 5, 4, 3))
	require.NoError(t, reassign(t, conn, "t3", true, 1, 2, 3, 4))
	require.Len(t, partitionsOn(t, conn, "t3")[3].Replicas, 4, "at once, and in all partitions")
	require.NoError(t, reassign(t, conn, "t-1", true, 1, 2, 3))
	require.Equal(t, kerr.InvalidReplicaAssignment, reassign(t, conn, "t2", true, 9))

	// Two nodes may fail before a topic with factor 3 is short of replicas.
	stopped := c.followers(led)[2:]
	for _, n := range stopped {
		n.stop()
	}
	c.awaitFactor(t, "t-1", 3, led, follower)
	c.awaitFactor(t, "t2", 2, led, follower)
	require.Len(t, partitionsOn(t, dial(t, led.addr), "t3")[0].OfflineReplicas, 1)
}

// Java's consumer never reads from a node that is not among the partition's replicas.
func TestConsumersAreSentOnlyToListedReplicas(t *testing.T) {
	t.Parallel()
	racks := []string{1: "a", 2: "a", 3: "b"}
	c := startWithHistory(t, func(o *MemberOptions) { o.Rack = racks[o.Self] })
	conn := dial(t, c.nodes[0].addr)
	c.awaitSpread(t, "b", nil, allFrom[int32](3)...)

	require.NoError(t, reassign(t, conn, "history", true, 1, 2))
	for _, p := range partitionsOn(t, conn, "history") {
		require.Equal(t, []int32{1, 3}, p.Replicas, "each rack has a replica")
	}
	c.awaitSpread(t, "b", nil, allFrom[int32](3)...)
	c.awaitSpread(t, "a", nil, allFrom[int32](stays)...)
	c.awaitSpread(t, "", nil, stays, stays, stays, 3, 3, 3)

	require.NoError(t, reassign(t, conn, "history", true, 2))
	c.awaitSpread(t, "b", nil, allFrom[int32](stays)...)
	c.awaitSpread(t, "", nil, allFrom[int32](stays)...)
}

// As in Kafka, a reassignment needs alter on the cluster, and no permission on the topic.
func TestReassignmentNeedsAlterOnTheCluster(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	require.NoError(t, c.root.Grant(t.Context(), "User:writer", api.ACL{Permission: api.PermissionAdmin, Pattern: "mine"}))
	require.NoError(t, c.root.Grant(t.Context(), "User:reader", api.ACL{Permission: api.PermissionAlter, Pattern: api.ClusterPattern}))
	require.Equal(t, kerr.ClusterAuthorizationFailed, reassign(t, c.rawKafka("writer"), "mine", true, 1))
	require.NoError(t, reassign(t, c.rawKafka("reader"), "theirs", true, 1))
	require.Len(t, c.logged("topic=theirs replication_factor=1 by=reader"), 1)

	root := c.rawKafka("root")
	require.NoError(t, commitOffset(t, root, "g", 0))
	require.NoError(t, reassign(t, root, wire.OffsetsTopic, true, 1))
	for topic, want := range map[string]int{"mine": 3, "theirs": 1, wire.OffsetsTopic: 3} {
		require.Len(t, partitionsOn(t, root, topic)[0].Replicas, want, topic)
	}
}

func TestReassignmentOutlastsGrowth(t *testing.T) {
	t.Parallel()
	c := newServers(t, t.TempDir(), 3)
	led := c.nodes[0]
	conn := dial(t, led.addr)
	_, err := kadm.NewClient(kafkaClient(t, led.addr)).CreateTopics(t.Context(), 1, -1, nil, "changed", "unchanged")
	require.NoError(t, err)
	require.NoError(t, reassign(t, conn, "changed", true, 1))
	require.NoError(t, reassign(t, conn, "unchanged", false, 1))
	c.grow()
	c.awaitFactor(t, "unchanged", 3, led)
	c.awaitFactor(t, "changed", 1, led)
}
