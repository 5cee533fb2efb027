package kafka_test

import (
	"fmt"
	"net"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// Beyond the memory for sessions, clients fetch without one. The memory of a session is free when its connection has
// closed.
func TestFetchSessionLimit(t *testing.T) {
	t.Parallel()
	var sessions *limit.Quota
	addr, s, _ := servertest.Start(t, storage.Options{}, func(o *broker.Options) {
		sessions = limit.NewQuota(20*128, &o.Limits.Reached.Sessions) // an owner gets 15 partitions
		o.Limits.Sessions = sessions
	})
	fetch := func(c net.Conn, id, epoch, partitions int32) *kmsg.FetchResponse {
		r := &kmsg.FetchRequest{SessionID: id, SessionEpoch: epoch, Topics: []kmsg.FetchRequestTopic{{}}}
		for p := range partitions {
			r.Topics[0].Partitions = append(r.Topics[0].Partitions, kmsg.FetchRequestTopicPartition{Partition: p})
		}
		return servertest.AskKafka[*kmsg.FetchResponse](t, c, r)
	}
	first, second := servertest.Dial(t, addr), servertest.Dial(t, addr)
	require.NotZero(t, fetch(first, 0, 0, 10).SessionID)
	refused := fetch(second, 0, 0, 10)
	require.Zero(t, refused.SessionID)
	require.Len(t, refused.Topics[0].Partitions, 10)

	small := fetch(second, 0, 0, 5).SessionID
	require.NotZero(t, small)
	require.Equal(t, kerr.FetchSessionIDNotFound.Code, fetch(second, small, 1, 6).ErrorCode, "the session cannot grow")
	require.EqualValues(t, 2, s.Reached("fetch_sessions"))

	require.NoError(t, first.Close())
	require.Eventually(t, func() bool { return sessions.Taken() == 0 }, harness.Timeout, harness.Timeout/6000)

	repeated := &kmsg.FetchRequest{Topics: []kmsg.FetchRequestTopic{{Partitions: make([]kmsg.FetchRequestTopicPartition, 100)}}}
	require.Zero(t, servertest.AskKafka[*kmsg.FetchResponse](t, second, repeated).SessionID,
		"a session pays for its spare capacity")
}

// After a change of leader, a session's fetch is fenced, and its response names the new leader.
func TestFetchNamesNewLeader(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	old := k.Leader()
	follower := k.Nodes[slices.IndexFunc(k.Nodes, func(n *servertest.Node) bool { return n != old })]
	c := servertest.Dial(t, follower.Address)
	describe := func() *kmsg.MetadataResponse {
		return servertest.AskKafka[*kmsg.MetadataResponse](t, c,
			&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("default")}}})
	}
	before := describe().Topics[0]
	r := &kmsg.FetchRequest{Version: 16, Topics: []kmsg.FetchRequestTopic{{TopicID: before.TopicID, Partitions: []kmsg.FetchRequestTopicPartition{
		{CurrentLeaderEpoch: before.Partitions[0].LeaderEpoch, LastFetchedEpoch: -1},
	}}}}
	r = &kmsg.FetchRequest{Version: 16, SessionID: servertest.AskKafka[*kmsg.FetchResponse](t, c, r).SessionID}
	old.Shutdown()
	k.Eventually("a fenced fetch", func() error {
		r.SessionEpoch++
		now, a := describe(), servertest.AskKafka[*kmsg.FetchResponse](t, c, r)
		require.Zero(t, a.ErrorCode)
		if len(a.Topics) == 0 || len(a.Brokers) == 0 {
			return fmt.Errorf("%+v", a)
		}
		p, leader := a.Topics[0].Partitions[0], now.Topics[0].Partitions[0]
		if p.ErrorCode != kerr.FencedLeaderEpoch.Code || p.CurrentLeader.LeaderID != leader.Leader || p.CurrentLeader.LeaderEpoch != leader.LeaderEpoch {
			return fmt.Errorf("%+v", p)
		}
		require.Equal(t, leader.Leader, a.Brokers[0].NodeID)
		require.Equal(t, k.Nodes[leader.Leader-1].Address, fmt.Sprintf("%s:%d", a.Brokers[0].Host, a.Brokers[0].Port))
		return nil
	})
}
