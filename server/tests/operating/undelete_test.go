package operating_test

import (
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
)

// create creates a topic with one partition, and appends values to it.
func create(a *servertest.API, topic string, values ...string) {
	a.T.Helper()
	a.Want(http.StatusCreated, "POST /v1/topics", fmt.Sprintf(`{"name":%q}`, topic))
	for _, v := range values {
		a.Put(topic, 0, v)
	}
}

func remove(a *servertest.API, topic string) {
	a.T.Helper()
	a.Want(http.StatusNoContent, "DELETE /v1/topics/"+topic, "")
}

// undelete returns the topic's new name.
func undelete(a *servertest.API, topic, body string) string {
	a.T.Helper()
	return servertest.Decoded[api.Undeleted](a.T, a.Want(http.StatusOK, "POST /v1/deleted-topics/"+topic+"/undelete", body)).Name
}

func deleted(a *servertest.API) []api.DeletedTopic {
	a.T.Helper()
	return servertest.GetJSON[api.DeletedTopics](a, "/v1/deleted-topics").Topics
}

// positions returns a group's committed offsets in partition 0, by topic.
func positions(t *testing.T, k *kadm.Client, group string) map[string]int64 {
	t.Helper()
	all, err := k.FetchOffsets(t.Context(), group)
	require.NoError(t, err)
	byTopic := map[string]int64{}
	all.Each(func(o kadm.OffsetResponse) { byTopic[o.Topic] = o.At })
	return byTopic
}

func commit(t *testing.T, addr, group, topic string, offset int64) {
	t.Helper()
	r := &kmsg.OffsetCommitRequest{Version: 8, Group: group, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{
		{Topic: topic, Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: offset}}},
	}}
	response := servertest.AskKafka[*kmsg.OffsetCommitResponse](t, servertest.Dial(t, addr), r)
	require.Zero(t, response.Topics[0].Partitions[0].ErrorCode)
}

func TestUndeleteAfterFailover(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	a, k := servertest.NewAPI(t, led.Address), kadm.NewClient(servertest.KafkaClient(t, led.Address))
	create(a, "orders", "a", "b", "c")
	a.Want(http.StatusNoContent, "PATCH /v1/topics/orders", `{"settings":{"retention.ms":"12345678"}}`)
	a.ResetGroup("billing", "orders", "2")
	a.Settle(http.StatusOK, "accept", "", a.Receive("orders", 1, "10s")...)
	before := servertest.GetJSON[api.TopicDetails](a, "/v1/topics/orders")

	_, err := k.DeleteTopic(t.Context(), "orders")
	require.NoError(t, err)
	led.Instance().Groups.Expire()
	a.Want(http.StatusNotFound, "GET /v1/topics/orders", "")
	require.Empty(t, positions(t, k, "billing"))
	require.Equal(t, 2, led.Status().Topics.Count, "default and __consumer_offsets")
	p := led.Dial()
	p.SendBatch(servertest.Encoded(0, "d").To(before.Partitions[0].Number))
	p.Refused(wire.CodeUnknownTopic)
	for _, fetched := range p.FetchSeveral(wire.FetchRequest{MaxBytes: 1 << 20, Partitions: []wire.FetchPartition{
		{Partition: before.Partitions[0].Number},
	}}) {
		require.Equal(t, wire.CodeUnknownTopic, fetched.Error.Code)
	}

	next := c.Followers(led)[0]
	c.MakeLeader(next)
	led.Shutdown()
	led.Start()
	c.AwaitWhole(next.Status().EndOffset)
	a = servertest.NewAPI(t, led.Address) // a follower
	list := deleted(a)
	require.Len(t, list, 1)
	require.Equal(t, []any{"orders", uint64(3), time.Hour}, []any{list[0].Name, list[0].Records, list[0].Until.Sub(list[0].DeletedAt)})
	require.Equal(t, "orders", undelete(a, "orders", "{}"))

	require.Empty(t, deleted(a))
	require.Equal(t, []string{"a", "b", "c"}, led.Values("orders"))
	require.Equal(t, before.Settings, servertest.GetJSON[api.TopicDetails](a, "/v1/topics/orders").Settings)
	require.Equal(t, map[string]int64{"orders": 2}, positions(t, kadm.NewClient(servertest.KafkaClient(t, next.Address)), "billing"))
	require.Equal(t, []string{"b#1", "c#1"}, servertest.ShownJobs(a.Receive("orders", 9, "10s")))
}

// Running clients create a deleted topic again within seconds, and commit offsets in it.
func TestPositionsFollowTheirTopics(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a, k := servertest.NewAPI(t, n.Address), kadm.NewClient(servertest.KafkaClient(t, n.Address))
	create(a, "orders", "a", "b", "c")
	commit(t, n.Address, "both", "orders", 3)
	commit(t, n.Address, "old", "orders", 2)
	remove(a, "orders")
	create(a, "orders", "x")
	commit(t, n.Address, "both", "orders", 1)
	commit(t, n.Address, "new", "orders", 1)
	n.Shutdown()
	n.Start()
	a = servertest.NewAPI(t, n.Address)

	require.Equal(t, "orders-undeleted", undelete(a, "orders", "{}"))
	require.Equal(t, map[string]int64{"orders": 1, "orders-undeleted": 3}, positions(t, k, "both"))
	require.Equal(t, map[string]int64{"orders-undeleted": 2}, positions(t, k, "old"))

	// The two topics trade their names.
	remove(a, "orders")
	remove(a, "orders-undeleted")
	undelete(a, "orders-undeleted", `{"as":"orders"}`)
	require.Equal(t, []string{"a", "b", "c"}, n.Values("orders"))
	require.Empty(t, positions(t, k, "new"))
	commit(t, n.Address, "new", "orders", 2) // for a lower partition number than the offset that it replaces
	undelete(a, "orders", `{"as":"extra"}`)
	require.Equal(t, map[string]int64{"orders": 3, "extra": 1}, positions(t, k, "both"))
	require.Equal(t, map[string]int64{"orders": 2, "extra": 1}, positions(t, k, "new"))

	remove(a, "extra")
	a.Want(http.StatusNoContent, "DELETE /v1/deleted-topics/extra", "")
	members, withExtra := n.Instance().Groups.Memory()
	n.Instance().Groups.Expire()
	_, without := n.Instance().Groups.Memory()
	require.Less(t, without, withExtra, members)
}

func TestTransactionSpansAnUndelete(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a, k := servertest.NewAPI(t, n.Address), servertest.KafkaClient(t, n.Address)
	create(a, "orders", "a", "b")
	conn := servertest.Dial(t, n.Address)
	a.ResetGroup("g", "orders", "0")
	producer := servertest.AskKafka[*kmsg.InitProducerIDResponse](t, conn, &kmsg.InitProducerIDRequest{
		TransactionalID: new("t"), TransactionTimeoutMillis: 600_000,
	})
	require.Zero(t, servertest.AskKafka[*kmsg.AddOffsetsToTxnResponse](t, conn, &kmsg.AddOffsetsToTxnRequest{
		TransactionalID: "t", ProducerID: producer.ProducerID, Group: "g",
	}).ErrorCode)
	require.Zero(t, servertest.AskKafka[*kmsg.TxnOffsetCommitResponse](t, conn, &kmsg.TxnOffsetCommitRequest{
		Version: 2, TransactionalID: "t", ProducerID: producer.ProducerID, Group: "g", Topics: []kmsg.TxnOffsetCommitRequestTopic{
			{Topic: "orders", Partitions: []kmsg.TxnOffsetCommitRequestTopicPartition{{Offset: 2}}},
		},
	}).Topics[0].Partitions[0].ErrorCode)
	remove(a, "orders")
	undelete(a, "orders", `{"as":"other"}`)
	require.Zero(t, servertest.AskKafka[*kmsg.EndTxnResponse](t, conn, &kmsg.EndTxnRequest{
		TransactionalID: "t", ProducerID: producer.ProducerID, Commit: true,
	}).ErrorCode)
	require.Equal(t, map[string]int64{"other": 2}, positions(t, kadm.NewClient(k), "g"))
}

func TestUndeleteNeedsAnIDIfTheNameIsAmbiguous(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a := servertest.NewAPI(t, n.Address)
	for _, value := range []string{"first", "second"} {
		create(a, "a.b", value)
		remove(a, "a.b")
	}
	require.Contains(t, a.Want(http.StatusUnprocessableEntity, "POST /v1/deleted-topics/a.b/undelete", "{}"), "2 deleted topics")
	first := min(deleted(a)[0].ID, deleted(a)[1].ID)
	create(a, "a_b")
	require.Contains(t, a.Want(http.StatusUnprocessableEntity, "POST /v1/deleted-topics/a.b/undelete",
		fmt.Sprintf(`{"id":%d,"as":"a.b"}`, first)), "Kafka forbids")
	a.Want(http.StatusConflict, "POST /v1/deleted-topics/a.b/undelete", fmt.Sprintf(`{"id":%d,"as":"default"}`, first))
	require.Equal(t, []string{"first"}, n.Values(undelete(a, "a.b", fmt.Sprintf(`{"id":%d}`, first))))

	create(a, "gone")
	require.NoError(t, client.PurgeTopics(t.Context(), n.AdminClient(), "gone"))
	a.Want(http.StatusNotFound, "POST /v1/deleted-topics/gone/undelete", "{}")
}

func TestUndeletedTopicHasThePermissionsAndQuotasOfItsNewName(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	root := servertest.NewAPI(t, c.Led.Address).As("root")
	writer := c.ConnectAs(c.Led, "writer")
	writer.Batch(servertest.Encoded(0, "allowed").To(c.Partitions["mine"]))
	servertest.SetQuota(t, c.Root, api.QuotaEntity{Prefix: "team."}, api.PartitionCount, 1)
	create(root, "team.a")
	remove(root, "mine")
	_, refusal := root.Call("POST /v1/deleted-topics/mine/undelete", `{"as":"team.b"}`)
	require.Contains(t, refusal, "their quota is 1")
	remove(root, "team.a") // a deleted topic does not count
	undelete(root, "mine", `{"as":"team.b"}`)
	writer.SendBatch(servertest.Encoded(0, "forbidden").To(c.Partitions["mine"]))
	writer.Refused(wire.CodeForbidden)
}

func TestWaitEnds(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, b *servertest.APIBubble) {
		create(b.API, "usual", "a")
		b.Want(http.StatusCreated, "POST /v1/topics", `{"name":"urgent","settings":{"segment.ms":"20m"}}`)
		b.Want(http.StatusCreated, "POST /v1/topics", `{"name":"immediate","settings":{"segment.ms":"1m"}}`)
		b.Want(http.StatusOK, "PATCH /v1/config", `{"settings":{"segment-age":"40m"}}`)
		for _, topic := range []string{"usual", "urgent", "immediate"} {
			remove(b.API, topic)
		}
		for _, step := range []struct {
			pause time.Duration
			left  int
		}{{298 * time.Second, 2}, {4 * time.Second, 1}, {296 * time.Second, 1}, {4 * time.Second, 0}} {
			time.Sleep(step.pause) // on the fake clock
			require.Len(t, deleted(b.API), step.left)
		}
	})
}

func TestPressureEndsTheWait(t *testing.T) {
	t.Parallel()
	var fullNode atomic.Uint32
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.Server.MaxPartitions = 3
		servertest.TuneBroker(o, func(b *broker.Options) {
			b.DiskTight = func() bool { return fullNode.Load() == uint32(o.Self) }
		})
	})
	led := c.Leader()
	a := servertest.NewAPI(t, led.Address)
	awaitDeleted := func(count int) {
		c.Eventually("the purge", func() error { return servertest.ErrorUnless(len(deleted(a)) == count) })
	}
	for i := range 5 {
		create(a, fmt.Sprint("t", i))
		remove(a, fmt.Sprint("t", i))
	}
	awaitDeleted(3)
	require.Equal(t, "t4", deleted(a)[0].Name, "the oldest go first")
	follower := c.Followers(led)[0]
	fullNode.Store(uint32(follower.ID))
	awaitDeleted(0)
	follower.AwaitLogged("is almost full")
}

func TestProtectionHoldsInEveryProtocol(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a, k := servertest.NewAPI(t, n.Address), kadm.NewClient(servertest.KafkaClient(t, n.Address, kgo.RequestRetries(0)))
	create(a, "orders", "a")
	create(a, "other", "a")
	a.Want(http.StatusNoContent, "PATCH /v1/topics/orders", `{"settings":{"deletion.protection":"true"}}`)
	_, err := k.AlterTopicConfigsState(t.Context(), nil, "orders") // replaces all settings
	require.NoError(t, err)

	require.Contains(t, a.Want(http.StatusUnprocessableEntity, "DELETE /v1/topics/orders", ""), "deletion.protection=false")
	a.Want(http.StatusUnprocessableEntity, "POST /v1/topics/orders/trim", `{"partition":0,"before":1}`)
	require.ErrorContains(t, client.PurgeTopics(t.Context(), n.AdminClient(), "orders"), "protected")
	_, err = k.DeleteTopic(t.Context(), "orders")
	require.ErrorIs(t, err, kerr.PolicyViolation)
	var offsets kadm.Offsets
	offsets.AddOffset("orders", 0, 1, -1)
	offsets.AddOffset("other", 0, 1, -1)
	trimmed, err := k.DeleteRecords(t.Context(), offsets)
	require.NoError(t, err)
	require.ErrorIs(t, trimmed["orders"][0].Err, kerr.PolicyViolation)
	require.NoError(t, trimmed["other"][0].Err)
	require.Equal(t, []string{"a"}, n.Values("orders"))

	a.Want(http.StatusNoContent, "PATCH /v1/topics/orders", `{"settings":{"deletion.protection":"false"}}`)
	remove(a, "orders")
}
