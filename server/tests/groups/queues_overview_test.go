package groups_test

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

func TestQueueOverview(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	a, k := servertest.NewAPI(t, c.Followers(led)[0].Address), servertest.KafkaClient(t, led.Address)
	servertest.CreateTopics(t, k, nil, "jobs")
	require.NoError(t, servertest.ConfigureGroup(t, k, "errors.deadletterqueue.topic.name=dead",
		"share.record.lock.duration.ms=3600000"))
	var records []string
	for _, days := range []int{9, 5, 3, 1} {
		records = append(records, fmt.Sprintf(`{"value":"","timestamp":%d}`, time.Now().Add(time.Duration(-24*days)*time.Hour).UnixMilli()))
	}
	a.Want(http.StatusOK, "POST /v1/topics/jobs/records", `{"records":[`+strings.Join(records, ",")+`]}`)
	jobs := a.Receive("jobs", 3, "0s")
	a.Settle(http.StatusOK, "accept", "", jobs[0])
	a.Settle(http.StatusOK, "reject", "", jobs[1])

	require.Contains(t, a.Want(http.StatusOK, "GET /v1/groups?topic=jobs", ""),
		`"type":"share","state":"Empty","members":0,"lag":3,"topics":["jobs"]`)
	described := a.Want(http.StatusOK, "GET /v1/groups/g", "")
	require.Contains(t, described,
		`"offset":1,"end_offset":4,"lag":3,"queue":{"locked":1,"delayed":0,"dropped":0,"unwritten_dead_letters":1,`)
	const day = 24 * 3600
	require.Equal(t, 5, int(*servertest.Decoded[api.Group](t, described).Offsets[0].Queue.Age/day),
		"the second record of the batch")
	metrics := servertest.NewAPI(t, led.Address).Want(http.StatusOK, "GET /metrics", "")
	for _, line := range []string{
		`zue_group_lag_records{group="g",topic="jobs"} 3`, `zue_group_position_records{group="g",topic="jobs"} 1`,
		`zue_queue_oldest_record_age_seconds{group="g",topic="jobs"} 43`, `zue_queue_unwritten_dead_letters{group="g"} 1`,
	} {
		require.Contains(t, metrics, line)
	}

	awaitWarning := func(want bool) {
		harness.Eventually(t, "a change of the warnings", func() error {
			if warnings := fmt.Sprint(led.Status().Warnings); strings.Contains(warnings, "dead letters of 1 share group") != want {
				return errors.New(warnings)
			}
			return nil
		})
	}
	awaitWarning(true)
	servertest.CreateTopics(t, k, nil, "dead")
	awaitWarning(false)

	require.Contains(t, a.Want(http.StatusConflict, "POST /v1/groups/g/reset", `{"to":"end"}`), "locked records")
	a.Settle(http.StatusOK, "accept", "", jobs[2])
	require.Contains(t, a.Want(http.StatusOK, "POST /v1/groups/g/reset", `{"to":"end"}`), `"from":3,"to":4`)
	require.Contains(t, servertest.NewAPI(t, led.Address).Want(http.StatusOK, "GET /metrics", ""),
		`zue_queue_oldest_record_age_seconds{group="g",topic="jobs"} 0`)
}

// A reset in several entries could be interrupted by a failover or a limit.
func TestResetOfWideQueueIsOneEntry(t *testing.T) {
	t.Parallel()
	const partitions = 10_000
	addr, _, log := servertest.Start(t, storage.Options{})
	servertest.NewAPI(t, addr).Want(http.StatusCreated, "POST /v1/topics",
		fmt.Sprintf(`{"name":"wide","partitions":%d}`, partitions))
	offsets := kadm.Offsets{}
	for i := range int32(partitions) {
		offsets.AddOffset("wide", i, 0, -1)
	}
	admin := kadm.NewClient(servertest.KafkaClient(t, addr))
	before := log.LastPosition().Index
	_, err := admin.AlterShareGroupOffsets(t.Context(), strings.Repeat("g", 190), offsets)
	require.NoError(t, err)
	mostRecords := uint64(0)
	for index := before; index < log.LastPosition().Index; index++ {
		from, err := log.PositionAfter(index)
		require.NoError(t, err)
		to, err := log.PositionAfter(index + 1)
		require.NoError(t, err)
		mostRecords = max(mostRecords, to.Offset-from.Offset)
	}
	require.GreaterOrEqual(t, mostRecords, uint64(partitions))

	_, err = admin.AlterShareGroupOffsets(t.Context(), strings.Repeat("g", 1024), offsets)
	require.NoError(t, err, "the longest name needs several entries")
}

func TestAgesHaveABudget(t *testing.T) {
	t.Parallel()
	const partitions, reads = 4100, 4096
	addr, _, _ := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	a.Want(http.StatusCreated, "POST /v1/topics", fmt.Sprintf(`{"name":"wide","partitions":%d}`, partitions))
	offsets := kadm.Offsets{}
	for i := range int32(partitions) {
		offsets.AddOffset("wide", i, 0, -1)
	}
	var records []*kgo.Record
	for _, o := range offsets["wide"] {
		records = append(records, &kgo.Record{Topic: "wide", Partition: o.Partition})
	}
	k := servertest.KafkaClient(t, addr, kgo.RecordPartitioner(kgo.ManualPartitioner()))
	require.NoError(t, k.ProduceSync(t.Context(), records...).FirstErr())
	_, err := kadm.NewClient(k).AlterShareGroupOffsets(t.Context(), "g", offsets)
	require.NoError(t, err)
	require.Equal(t, partitions-reads,
		strings.Count(a.Want(http.StatusOK, "GET /v1/groups/g", ""), `"oldest_age_seconds":null`))
}

func TestShareMemberInOverview(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	producer := servertest.KafkaClient(t, addr)
	require.NoError(t, servertest.ConfigureGroup(t, producer, "share.auto.offset.reset=earliest"))
	require.NoError(t, producer.ProduceSync(t.Context(), kgo.StringRecord(strings.Repeat("compressed", 100))).FirstErr())
	consumer, err := kgo.NewClient(kgo.SeedBrokers(addr), kgo.ShareGroup("g"), kgo.ConsumeTopics("orders"))
	require.NoError(t, err)
	defer consumer.Close()
	require.NoError(t, consumer.PollFetches(t.Context()).Err())
	require.Regexp(t, `"assignment":\[{"topic":"orders","partitions":\[0.*"oldest_age_seconds":\d`,
		servertest.NewAPI(t, addr).Want(http.StatusOK, "GET /v1/groups/g", ""))
}

func TestQueueOverviewHidesTopics(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	offsets := kadm.Offsets{}
	offsets.AddOffset("mine", 0, 0, -1)
	offsets.AddOffset("theirs", 0, 0, -1)
	_, err := kadm.NewClient(c.Kafka("root")).AlterShareGroupOffsets(t.Context(), "g", offsets)
	require.NoError(t, err)
	a := servertest.NewAPI(t, c.Led.Address).As("reader")
	described := a.Want(http.StatusOK, "GET /v1/groups/g", "")
	require.Contains(t, described, `"hidden_offsets":1`)
	require.NotContains(t, described+a.Want(http.StatusOK, "GET /v1/groups", ""), "theirs")
	a.Want(http.StatusForbidden, "POST /v1/groups/g/reset", `{"to":"start"}`)
	a.As("writer").Want(http.StatusForbidden, "POST /v1/groups/g/reset", `{"to":"start","topic":"mine"}`)
	a.Want(http.StatusOK, "POST /v1/groups/g/reset", `{"to":"start","topic":"mine"}`)
}
