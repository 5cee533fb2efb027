package server

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"runtime"
	"strings"
	"testing"
	"time"
	"unique"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// askKafka sends a request in its newest version, and returns the answer. Unlike a client, it never tries again.
func askKafka[A kmsg.Response](t *testing.T, c net.Conn, r kmsg.Request) A {
	t.Helper()
	require.NoError(t, c.SetDeadline(time.Now().Add(patience)))
	r.SetVersion(kafkaAPIs[r.Key()].max)
	sendKafka(t, c, r)
	var size uint32
	require.NoError(t, binary.Read(c, binary.BigEndian, &size))
	b := make([]byte, size)
	_, err := io.ReadFull(c, b)
	require.NoError(t, err)
	a := r.ResponseKind()
	if b = b[4:]; a.IsFlexible() {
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
	k := startCluster(t, 3)
	k.whole(0)
	follower := k.followers(k.leader())[0]
	a := askKafka[*kmsg.IncrementalAlterConfigsResponse](t, dial(t, follower.addr), &kmsg.IncrementalAlterConfigsRequest{
		Resources: []kmsg.IncrementalAlterConfigsRequestResource{{ResourceType: topicResource, ResourceName: "default",
			Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: "max.message.bytes", Value: new("1000")}}}},
	})
	require.NoError(t, kerr.ErrorForCode(a.Resources[0].ErrorCode))
	require.EqualValues(t, 1000, follower.current.server.maxMessage(0))
}

// A client creates a topic on the leader, and asks any node for its metadata.
func TestKafkaMetadataOnFollower(t *testing.T) {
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
		a := askKafka[*kmsg.MetadataResponse](t, follower, &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &name}}})
		require.NoError(t, kerr.ErrorForCode(a.Topics[0].ErrorCode), name)
	}
}

func TestKafkaProduceInCluster(t *testing.T) {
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

// A new leader reports the lag although no client asks it for a group: the alert matters most when all members are dead.
func TestKafkaLagAfterFailover(t *testing.T) {
	k := startCluster(t, 3)
	k.whole(0)
	led := k.leader()
	for range 3 {
		led.dial().append("v")
	}
	require.NoError(t, commitOffset(t, dial(t, led.addr), "g", 1))
	led.stop()
	k.eventually("the lag", func() error {
		if lags := k.leader().current.server.groupLags(); len(lags) != 1 || lags[0].Lag != 2 || lags[0].Partitions[0].Lag != 2 {
			return fmt.Errorf("%v", lags)
		}
		return nil
	})
}

// A new leader continues a stable group: its member commits without joining again.
func TestKafkaGroupAfterFailover(t *testing.T) {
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
			Group: group, InstanceID: new("i"), SessionTimeoutMillis: 60_000, RebalanceTimeoutMillis: 60_000, Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "p"}},
		})
		askKafka[*kmsg.SyncGroupResponse](t, c, &kmsg.SyncGroupRequest{Group: group, MemberID: j.MemberID, Generation: j.Generation})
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
	led.dial().send(wire.TransferRequest{Node: uint16(next.id)})
	c = dial(t, next.addr)
	var got int64
	k.eventually("the offset", func() (err error) {
		got, err = fetchOffset(t, c, group)
		return err
	})
	require.EqualValues(t, 99, got)
	// Readers see the repaired segment before the core ends the repair and counts it.
	require.Eventually(t, func() bool { return next.Status().Cluster.Damaged == 0 }, patience, repairPoll)
	require.NotZero(t, next.Status().Cluster.Repaired)
}

// A member loses its partition just after its commit was checked. The commit of the next owner must come later in the log.
func TestKafkaCommitsKeepOrder(t *testing.T) {
	_, s, _ := start(t, storage.Options{})
	l, err := s.leading()
	require.NoError(t, err)
	var failed error
	done := make(chan struct{})
	require.NoError(t, commitTo(l, 0)) // creates the topic
	log, err := l.logPartition()
	require.NoError(t, err)
	require.NoError(t, l.MayCommit("g", "", "", -1, func() {
		go func() {
			defer close(done)
			failed = commitTo(l, 2)
		}()
		select {
		case <-done:
		case <-time.After(200 * time.Millisecond): // its chance to overtake
		}
		_, err = l.appendAs("g", nil, log, []storage.Record{{Key: offsetKey("g", 0)}})
	}))
	require.NoError(t, err)
	<-done
	require.NoError(t, failed)
	require.EqualValues(t, 2, l.committed("g")[0].position)
}

// commitTo commits an offset of the group g.
func commitTo(l *leading, next int64) error {
	return l.commit("g", outsider, map[uint32]offset{0: {next: next, owner: unique.Make("")}}, unreserved)
}

func TestKafkaOffsetsCannotBeTrimmed(t *testing.T) {
	addr, _, _ := start(t, storage.Options{})
	c := dial(t, addr)
	require.NoError(t, commitOffset(t, c, "g", 1))
	a := askKafka[*kmsg.DeleteRecordsResponse](t, c, &kmsg.DeleteRecordsRequest{Topics: []kmsg.DeleteRecordsRequestTopic{
		{Topic: offsetsTopic, Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Offset: -1}}},
	}})
	require.Equal(t, kerr.InvalidTopicException.Code, a.Topics[0].Partitions[0].ErrorCode)
}

// A long request has millions of topics without names.
func TestKafkaHostileCounts(t *testing.T) {
	addr, _, _ := start(t, storage.Options{})
	const n = 6 << 20
	for topics, header := range map[uint32]string{n / 2: "0003 0001 00000007 ffff", n / 6: "0000 0003 00000007 ffff ffff 0001 00000000"} {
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

// A goroutine may stall while its node is deposed and elected again. It must then neither load nor commit offsets.
func TestKafkaOffsetsOfOldTerm(t *testing.T) {
	k := startCluster(t, 3)
	k.whole(0)
	led := k.leader()
	require.NoError(t, commitOffset(t, dial(t, led.addr), "g", 1))
	old, err := led.current.server.leading()
	require.NoError(t, err)
	for _, to := range []*testNode{k.followers(led)[0], led} {
		k.eventually("the transfer", func() error {
			if now := k.leader(); now != to {
				_, err := now.current.server.node.Transfer(t.Context(), to.id)
				return fmt.Errorf("node %d leads: %v", now.id, err)
			}
			return nil
		})
	}
	c := dial(t, led.addr)
	k.eventually("a commit", func() error { return commitOffset(t, c, "g", 3) })
	assert.ErrorIs(t, old.load(), core.ErrNotLeader)
	assert.Error(t, commitTo(old, 2))
	_, err = old.appendAs("g", nil, old.log.Load(), []storage.Record{{Key: offsetKey("g", 0)}})
	assert.ErrorIs(t, err, core.ErrNotLeader)
}

// Each record of a commit repeats the name of the group, so a long name would multiply the memory for the request.
func TestKafkaLongGroupName(t *testing.T) {
	addr, _, _ := start(t, storage.Options{})
	c := dial(t, addr)
	require.NoError(t, commitOffset(t, c, strings.Repeat("g", 1024), 1))
	require.Equal(t, kerr.InvalidGroupID, commitOffset(t, c, strings.Repeat("g", 1025), 1))
}

// A commit waits while the state of its group is being saved, and saves it again if that fails.
func TestKafkaCommitFollowsState(t *testing.T) {
	k := startCluster(t, 3)
	k.whole(0)
	s, c := k.leader().current.server, dial(t, k.leader().addr)
	require.NoError(t, commitOffset(t, c, "g", 1))
	l, err := s.leading()
	require.NoError(t, err)
	endSave := l.beginSave("g")
	failure := time.AfterFunc(100*time.Millisecond, func() { endSave(core.ErrOverloaded) })
	require.NoError(t, commitOffset(t, c, "g", 2))
	require.False(t, failure.Stop(), "the commit has not waited")
	require.EqualValues(t, 2, l.committed("g")[0].position, "the state is between the commits")
}
