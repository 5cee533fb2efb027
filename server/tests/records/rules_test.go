package records_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file has rules that each protocol once had a copy of, and that the copies disagreed on.

// No client may create or change a reserved topic, or append to it. A forged offset has ended each leader in turn.
func TestReservedTopics(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	p, c := servertest.NewPeer(t, addr), servertest.Dial(t, addr)
	for _, name := range []string{
		wire.UsersTopic, "__zue_", "__zue_future", wire.OffsetsTopic, "__transaction_state", "__share_group_state", "__cluster_metadata",
	} {
		p.Send(servertest.CallOf(api.ChangeTopics,
			api.TopicChanges{Changes: []api.TopicChange{{Op: api.CreateTopic, Name: name, Partitions: 1}}}))
		require.Equal(t, wire.TypeError, p.Frame().Type, name)
		require.NotZero(t, servertest.CreateTopic(t, c, name).ErrorCode, name)
		servertest.AskKafka[*kmsg.MetadataResponse](t, c,
			&kmsg.MetadataRequest{AllowAutoTopicCreation: true, Topics: []kmsg.MetadataRequestTopic{{Topic: &name}}})
	}
	require.Equal(t, 2, s.Member.Status().Topics.Count, "the server has created only the topic of offsets")
	for _, name := range []string{"__debezium-heartbeat.db", "_schemas", "__zue", "__zuerich"} {
		p.AppendTo(p.Create(name, 1)[0], "other names are free")
	}

	offsets, _ := s.Node.Catalog().Lookup(wire.OffsetsTopic)
	number := offsets.Partitions[0]
	record, err := wire.PartitionAppendRequest{Partition: number}.AppendTo(nil)
	require.NoError(t, err)
	batches, err := servertest.Encoded(batch.CodecNone, "v").To(number).AppendTo(nil)
	require.NoError(t, err)
	for _, m := range []servertest.Message{
		servertest.FrameOf(record), servertest.FrameOf(batches), servertest.TrimOf(wire.OffsetsTopic, 0, 0),
	} {
		p.Send(m)
		require.Contains(t, p.Refused(wire.CodeInvalidTopic), "only the server may change")
	}
	for _, change := range []api.TopicChange{
		{Op: api.DeleteTopic}, {Op: api.AlterTopic}, {Op: api.GrowTopic, Partitions: 2},
	} {
		change.Name = wire.OffsetsTopic
		p.Send(servertest.CallOf(api.ChangeTopics, api.TopicChanges{Changes: []api.TopicChange{change}}))
		p.Refused(wire.CodeInvalidTopic)
	}

	admin := kadm.NewClient(servertest.KafkaClient(t, addr))
	_, errs := servertest.ProduceResults(t, servertest.KafkaClient(t, addr),
		servertest.ProduceRequest(wire.OffsetsTopic, batch.Append(nil, []storage.Record{{}}, 1)))
	_, deleted := admin.DeleteTopic(t.Context(), wire.OffsetsTopic)
	grown, err := admin.UpdatePartitions(t.Context(), 2, wire.OffsetsTopic)
	require.NoError(t, err)
	altered, err := admin.AlterTopicConfigs(t.Context(),
		[]kadm.AlterConfig{{Name: "cleanup.policy", Value: new("delete")}}, wire.OffsetsTopic)
	require.NoError(t, err)
	for _, err := range append(errs, deleted, grown.Error(), altered[0].Err) {
		require.ErrorIs(t, err, kerr.InvalidTopicException)
	}
}

// HTTP shows the records of a compacted partition, whichever layout they have in the log.
func TestPageOfCompactedTopic(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Storage.SegmentBytes, o.CleanInterval = storage.MinSegmentBytes, 10*time.Millisecond
	})
	n := c.Nodes[0]
	compact := api.TopicChange{
		Op: api.AlterTopic, Name: "default", Settings: []api.SettingChange{{Name: "cleanup.policy", Value: "compact"}},
	}
	require.Equal(t, []string{""}, n.Dial().Change(compact))
	writer := servertest.Connect(t, n.Address, client.Options{})
	c.Eventually("the removal of the first segment", func() error {
		_, err := writer.Append(t.Context(), []byte("key"), make([]byte, 8000))
		require.NoError(t, err)
		if n.Instance().Log.FirstOffset() == 0 {
			return fmt.Errorf("the log ends at %d", n.Instance().Log.EndOffset())
		}
		return nil
	})
	for _, from := range []string{"from=start", "since=2001-01-01T00:00:00Z", "order=newest"} {
		code, body := servertest.Get(t, "http://"+n.Address+"/v1/topics/default/records?"+from)
		require.Equal(t, http.StatusOK, code, body)
		var page struct{ Records []struct{ Key string } }
		require.NoError(t, json.Unmarshal([]byte(body), &page))
		require.Equal(t, "key", page.Records[0].Key)
	}
}

// The changes of a request share one entry, also through a follower.
func TestKafkaChangesShareAnEntry(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	led := k.Leader()
	c, log := servertest.Dial(t, k.Followers(led)[0].Address), led.Instance().Log
	grow, alter, remove := &kmsg.CreatePartitionsRequest{}, &kmsg.IncrementalAlterConfigsRequest{}, &kmsg.DeleteTopicsRequest{}
	create := servertest.CreateTopicsRequest(500, 1, false)
	for _, topic := range create.Topics {
		grow.Topics = append(grow.Topics, kmsg.CreatePartitionsRequestTopic{Topic: topic.Topic, Count: 2})
		alter.Resources = append(alter.Resources, kmsg.IncrementalAlterConfigsRequestResource{
			ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: topic.Topic,
			Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: "max.message.bytes", Value: new("1000")}},
		})
		remove.Topics = append(remove.Topics, kmsg.DeleteTopicsRequestTopic{Topic: &topic.Topic})
	}
	for _, step := range []struct {
		kmsg.Request
		partitions int
	}{{create, 501}, {grow, 1001}, {alter, 1001}, {remove, 1}} {
		before := log.LastPosition().Index
		servertest.AskKafka[kmsg.Response](t, c, step.Request)
		require.Equal(t, step.partitions, led.Status().Topics.Partitions)
		require.InDelta(t, 2, log.LastPosition().Index-before, 1,
			"%T: one entry, and perhaps a checkpoint and a clock entry", step.Request)
	}
}

// validate_only refuses what the change would refuse, and changes nothing.
func TestKafkaValidateOnly(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Server.MaxPartitions = 10 })
	k.AwaitWhole(0)
	for _, n := range k.Nodes {
		c := servertest.Dial(t, n.Address)
		var codes []int16
		for _, topic := range servertest.AskKafka[*kmsg.CreateTopicsResponse](t, c,
			servertest.CreateTopicsRequest(3, 4, true)).Topics {
			codes = append(codes, topic.ErrorCode)
		}
		require.Equal(t, []int16{0, 0, kerr.InvalidTopicException.Code}, codes)
		grown := servertest.AskKafka[*kmsg.CreatePartitionsResponse](t, c, &kmsg.CreatePartitionsRequest{
			ValidateOnly: true, Topics: []kmsg.CreatePartitionsRequestTopic{{Topic: "default", Count: 11}},
		})
		require.Contains(t, *grown.Topics[0].ErrorMessage, "at most 10 are allowed")
	}
	require.Equal(t, 1, k.Leader().Status().Topics.Partitions)
}

// Each way to read reports damage, waits for the repair, and tries again.
func TestEachReadRepairs(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	value := strings.Repeat("a", 100)
	k.Leader().Dial().Append(value)
	k.AwaitWhole(1)
	n := k.Followers(k.Leader())[0]
	repaired := 0
	for name, read := range map[string]func(){
		"record": func() { require.Equal(t, value, n.Dial().Value(0)) },
		"fetch": func() {
			require.Equal(t, []string{value},
				servertest.ValuesOf(t, n.Dial().Fetch(servertest.FetchOne{MaxBytes: 1000}), 0))
		},
		"search by time": func() {
			p := n.Dial()
			p.Send(wire.OffsetForTimeRequest{Timestamp: 1})
			require.Equal(t, wire.TypeOffsetForTimeResponse, p.Frame().Type)
		},
		"ListOffsets": func() {
			a := servertest.AskKafka[*kmsg.ListOffsetsResponse](t, servertest.Dial(t,
				n.Address), &kmsg.ListOffsetsRequest{Topics: []kmsg.ListOffsetsRequestTopic{
				{
					Topic:      "default",
					Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: 1, CurrentLeaderEpoch: -1}},
				},
			}})
			require.NoError(t, kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode))
			require.Positive(t, a.Topics[0].Partitions[0].Timestamp)
		},
		"Kafka's fetch": func() {
			a := servertest.AskKafka[*kmsg.FetchResponse](t, servertest.Dial(t,
				n.Address), &kmsg.FetchRequest{Topics: []kmsg.FetchRequestTopic{
				{
					Topic:      "default",
					Partitions: []kmsg.FetchRequestTopicPartition{{CurrentLeaderEpoch: -1, LastFetchedEpoch: -1}},
				},
			}})
			require.Contains(t, string(a.Topics[0].Partitions[0].RecordBatches), value)
		},
		"HTTP": func() {
			_, body := servertest.Get(t, "http://"+n.Address+"/v1/topics/default/records")
			require.Contains(t, body, value)
		},
		"HTTP backwards": func() {
			_, body := servertest.Get(t, "http://"+n.Address+"/v1/topics/default/records?order=newest&limit=1000")
			require.Contains(t, body, value)
		},
	} {
		servertest.Damage(t, n.Dir)
		read()
		repaired++
		require.EqualValues(t, repaired, n.Status().Cluster.Repaired, name)
	}
}

// A fetch finds damage also in a long entry that was read before.
func TestFetchVerifiesEachTime(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	p, value := k.Leader().Dial(), strings.Repeat("a", 10_000)
	p.Append(value)
	k.AwaitWhole(1)
	for range 2 {
		require.Equal(t, []string{value}, servertest.ValuesOf(t, p.Fetch(servertest.FetchOne{MaxBytes: 1}), 0))
		servertest.Damage(t, k.Leader().Dir)
	}
}

// Forwarded requests use the connections between the nodes, so they need no slot among the leader's clients.
func TestForwardingNeedsNoConnection(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Server.MaxConnections = 3 })
	k.AwaitWhole(0)
	led := k.Leader()
	for led.Status().Connections < 3 {
		led.Dial().ReadIndex()
	}
	c := servertest.Dial(t, k.Followers(led)[0].Address)
	require.Zero(t, servertest.AskKafka[*kmsg.InitProducerIDResponse](t, c, &kmsg.InitProducerIDRequest{}).ErrorCode)
	require.Zero(t, servertest.CreateTopic(t, c, "t").ErrorCode)
	require.Equal(t, kerr.TopicAlreadyExists.Code, servertest.CreateTopic(t, c, "t").ErrorCode)
}

// HTTP lists only the topics that the other protocols would.
func TestHTTPListsOnlyDescribableTopics(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	for _, query := range []string{"", "?search=_", "?search=t"} {
		_, body := servertest.Get(t, "http://reader:password%20of%20reader@"+c.Led.Address+"/v1/topics"+query)
		require.Equal(t, query == "", strings.Contains(body, `"mine"`), body)
		require.NotContains(t, body, "theirs")
		require.NotContains(t, body, wire.UsersTopic)
	}
}
