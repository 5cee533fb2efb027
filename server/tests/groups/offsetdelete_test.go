package groups_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

func TestKafkaOffsetDelete(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	// remove names the partition 0 of the topic "default" twice, and then a partition that does not exist.
	remove := func(group string) *kmsg.OffsetDeleteResponse {
		return servertest.AskKafka[*kmsg.OffsetDeleteResponse](t, c, &kmsg.OffsetDeleteRequest{Group: group,
			Topics: []kmsg.OffsetDeleteRequestTopic{
				{Topic: "default", Partitions: make([]kmsg.OffsetDeleteRequestTopicPartition, 2)},
				{Topic: "missing", Partitions: make([]kmsg.OffsetDeleteRequestTopicPartition, 1)},
			}})
	}
	subscription := func(topic string) []byte {
		return (&kmsg.ConsumerMemberMetadata{Topics: []string{topic}}).AppendTo(nil)
	}
	require.Equal(t, kerr.InvalidGroupID.Code, remove("").ErrorCode)
	require.Equal(t, kerr.GroupIDNotFound.Code, remove("unknown").ErrorCode)
	for _, g := range []struct {
		name, protocolType   string // without a type, the group has no member
		metadata             []byte
		ofGroup, ofPartition int16
		left                 int64
	}{
		{name: "empty", left: -1},
		{name: "elsewhere", protocolType: "consumer", metadata: subscription("other"), left: -1},
		{
			name:         "subscribed",
			protocolType: "consumer",
			metadata:     subscription("default"),
			ofPartition:  kerr.GroupSubscribedToTopic.Code,
			left:         7,
		},
		{
			name:         "unreadable",
			protocolType: "consumer",
			metadata:     []byte{0},
			ofPartition:  kerr.GroupSubscribedToTopic.Code,
			left:         7,
		},
		{name: "workers", protocolType: "connect", ofGroup: kerr.NonEmptyGroup.Code, left: 7},
	} {
		require.NoError(t, servertest.CommitOffset(t, c, g.name, 7))
		if g.protocolType != "" {
			require.Zero(t, servertest.AskKafka[*kmsg.JoinGroupResponse](t, c, &kmsg.JoinGroupRequest{
				Group: g.name, InstanceID: new("i"), SessionTimeoutMillis: 60_000, RebalanceTimeoutMillis: 60_000, ProtocolType: g.protocolType,
				Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "p", Metadata: g.metadata}},
			}).ErrorCode)
		}
		a := remove(g.name)
		require.Equal(t, g.ofGroup, a.ErrorCode, g.name)
		if g.ofGroup == 0 {
			require.Equal(t, g.ofPartition, a.Topics[0].Partitions[0].ErrorCode, g.name)
			require.Equal(t, kerr.UnknownTopicOrPartition.Code, a.Topics[1].Partitions[0].ErrorCode, g.name)
		}
		left, err := servertest.FetchOffset(t, c, g.name)
		require.NoError(t, err)
		require.Equal(t, g.left, left, g.name)
	}
}
