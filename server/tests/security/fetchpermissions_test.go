package security_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/servertest"
)

// A fetch checks a right once for consecutive partitions of a topic. The result must not apply to another topic, or
// outlast a wait.
func TestFetchMixesPermissions(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, true)
	root, system, ids := c.ConnectAs(c.Led, "root"), c.Led.Instance().Broker.System(), map[string][16]byte{}
	root.Create("mild", 2)
	for topic := range system.Topics("") {
		ids[topic.Name] = system.TopicID(topic)
	}
	// it may describe the topic
	require.NoError(t, c.Root.Grant(ctx, "User:reader", api.ACL{Permission: api.PermissionWrite, Pattern: "theirs"}))
	reader := c.ConnectAs(c.Led, "").Conn
	servertest.AskKafka[*kmsg.SASLHandshakeResponse](t, reader, &kmsg.SASLHandshakeRequest{Mechanism: "PLAIN"})
	servertest.AskKafka[*kmsg.SASLAuthenticateResponse](t, reader,
		&kmsg.SASLAuthenticateRequest{SASLAuthBytes: []byte("\x00reader\x00" + servertest.PasswordOf("reader"))})

	type partition struct {
		topic  string
		index  int32
		offset int64
		err    error
		record bool
	}
	check := func(version int16, want ...partition) {
		t.Helper()
		r := &kmsg.FetchRequest{Version: version, MaxWaitMillis: 20_000, MinBytes: 1, MaxBytes: 1 << 20}
		for _, w := range want {
			r.Topics = append(r.Topics, kmsg.FetchRequestTopic{Topic: w.topic, TopicID: ids[w.topic], Partitions: []kmsg.FetchRequestTopicPartition{
				{
					Partition:          w.index,
					FetchOffset:        w.offset,
					PartitionMaxBytes:  1000,
					CurrentLeaderEpoch: -1,
					LastFetchedEpoch:   -1,
				},
			}})
		}
		var got []kmsg.FetchResponseTopicPartition
		for _, topic := range servertest.AskKafka[*kmsg.FetchResponse](t, reader, r).Topics {
			got = append(got, topic.Partitions...)
		}
		require.Len(t, got, len(want))
		for i, w := range want {
			where := fmt.Sprintf("version %d, partition %d of %s", version, w.index, w.topic)
			require.Equal(t, w.err, kerr.ErrorForCode(got[i].ErrorCode), where)
			require.Equal(t, w.record, len(got[i].RecordBatches) > 0, where)
		}
	}
	forbidden, unknown, end := kerr.TopicAuthorizationFailed, kerr.UnknownTopicOrPartition, int64(1)
	for version, missing := range map[int16]error{12: unknown, 13: kerr.UnknownTopicID} { // by name, and by id
		mixed := []partition{
			{topic: "mine", record: true}, {topic: "theirs", err: forbidden}, {topic: "theirs", index: 1, err: forbidden},
			{topic: "mine", index: 1, err: unknown}, {topic: "mild"}, {topic: "mild", index: 1}, {topic: "missing", err: missing},
			{topic: "missing", index: 1, err: missing}, {topic: "default", err: forbidden}, {topic: "mild", index: 2, err: unknown},
		}
		check(version, mixed...)
		slices.Reverse(mixed)
		check(version, mixed...)

		// The reader loses a right while its fetch waits. The record that ends the wait must stay secret.
		grant, done := api.ACL{Permission: api.PermissionRead, Pattern: "default"}, make(chan error, 1)
		require.NoError(t, c.Root.Grant(ctx, "User:reader", grant))
		time.AfterFunc(100*time.Millisecond, func() {
			revoked := c.Root.Revoke(ctx, "User:reader", grant)
			_, err := c.Root.Append(ctx, nil, []byte("secret"))
			done <- errors.Join(revoked, err)
		})
		check(version, partition{topic: "mild"}, partition{topic: "default", offset: end, err: forbidden},
			partition{topic: "mild", index: 1})
		require.NoError(t, <-done)
		end++
	}
}
