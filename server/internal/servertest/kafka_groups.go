package servertest

import (
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/coordinator"
)

// CommitOffset commits an offset in the topic "default".
func CommitOffset(t *testing.T, c net.Conn, group string, offset int64) error {
	a := AskKafka[*kmsg.OffsetCommitResponse](t, c, &kmsg.OffsetCommitRequest{Group: group, Generation: -1,
		Topics: []kmsg.OffsetCommitRequestTopic{
			{Topic: "default", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: offset}}},
		}})
	return kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode)
}

// FetchOffset returns the offset of CommitOffset.
func FetchOffset(t *testing.T, c net.Conn, group string) (int64, error) {
	a := AskKafka[*kmsg.OffsetFetchResponse](t, c, &kmsg.OffsetFetchRequest{Group: group,
		Topics: []kmsg.OffsetFetchRequestTopic{
			{Topic: "default", Partitions: []int32{0}},
		}})
	if a.ErrorCode != 0 {
		return 0, kerr.ErrorForCode(a.ErrorCode)
	}
	return a.Topics[0].Partitions[0].Offset, nil
}

// CommitRange returns a commit of the partitions from first on of the topic "mine".
func CommitRange(group string, first, count, metadata int) *kmsg.OffsetCommitRequest {
	topic := kmsg.OffsetCommitRequestTopic{Topic: "mine"}
	for i := range count {
		topic.Partitions = append(topic.Partitions, kmsg.OffsetCommitRequestTopicPartition{
			Partition: int32(first + i), Metadata: new(strings.Repeat("m", metadata)),
		})
	}
	return &kmsg.OffsetCommitRequest{Group: group, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{topic}}
}

// ConfigureGroup sets settings of the group "g". Each is name=value.
func ConfigureGroup(t *testing.T, c *kgo.Client, settings ...string) error {
	t.Helper()
	r := kmsg.IncrementalAlterConfigsRequestResource{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "g",
	}
	for _, s := range settings {
		name, value, _ := strings.Cut(s, "=")
		r.Configs = append(r.Configs, kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: name, Value: &value})
	}
	a, err := (&kmsg.IncrementalAlterConfigsRequest{
		Resources: []kmsg.IncrementalAlterConfigsRequestResource{r},
	}).RequestWith(t.Context(), c)
	require.NoError(t, err)
	return kerr.ErrorForCode(a.Resources[0].ErrorCode)
}

// SetHeartbeat returns a request that sets the heartbeat interval of a consumer group.
func SetHeartbeat(group, millis string) *kmsg.IncrementalAlterConfigsRequest {
	return &kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: group,
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{
			{Name: "consumer.heartbeat.interval.ms", Value: &millis},
		},
	}}}
}

// LagsOf returns the lags that a coordinator reports.
func LagsOf(c *coordinator.Coordinator) []coordinator.Lag {
	lags, _ := c.Lags()
	return lags
}
