package server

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
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

func TestQueueOverview(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	a, k := newAPI(t, c.followers(led)[0].addr), kafkaClient(t, led.addr)
	createTopics(t, k, nil, "jobs")
	require.NoError(t, configureGroup(t, k, "errors.deadletterqueue.topic.name=dead", "share.record.lock.duration.ms=3600000"))
	var records []string
	for _, days := range []int{9, 5, 3, 1} {
		records = append(records, fmt.Sprintf(`{"value":"","timestamp":%d}`, time.Now().Add(time.Duration(-24*days)*time.Hour).UnixMilli()))
	}
	a.want(http.StatusOK, "POST /v1/topics/jobs/records", `{"records":[`+strings.Join(records, ",")+`]}`)
	jobs := a.receive("jobs", 3, "0s")
	a.settle(http.StatusOK, "accept", "", jobs[0])
	a.settle(http.StatusOK, "reject", "", jobs[1])

	require.Contains(t, a.want(http.StatusOK, "GET /v1/groups?topic=jobs", ""),
		`"type":"share","state":"Empty","members":0,"lag":3,"topics":["jobs"]`)
	described := a.want(http.StatusOK, "GET /v1/groups/g", "")
	require.Contains(t, described,
		`"offset":1,"end_offset":4,"lag":3,"queue":{"locked":1,"delayed":0,"dropped":0,"unwritten_dead_letters":1,`)
	const day = 24 * 3600
	require.Equal(t, 5, int(*decoded[api.Group](t, described).Offsets[0].Queue.Age/day),
		"the second record of the batch")
	metrics := newAPI(t, led.addr).want(http.StatusOK, "GET /metrics", "")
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
	createTopics(t, k, nil, "dead")
	awaitWarning(false)

	require.Contains(t, a.want(http.StatusConflict, "POST /v1/groups/g/reset", `{"to":"end"}`), "locked records")
	a.settle(http.StatusOK, "accept", "", jobs[2])
	require.Contains(t, a.want(http.StatusOK, "POST /v1/groups/g/reset", `{"to":"end"}`), `"from":3,"to":4`)
	require.Contains(t, newAPI(t, led.addr).want(http.StatusOK, "GET /metrics", ""),
		`zue_queue_oldest_record_age_seconds{group="g",topic="jobs"} 0`)
}

// A reset in several entries could be interrupted by a failover or a limit.
func TestResetOfWideQueueIsOneEntry(t *testing.T) {
	t.Parallel()
	const partitions = 10_000
	addr, _, log := start(t, storage.Options{})
	newAPI(t, addr).want(http.StatusCreated, "POST /v1/topics",
		fmt.Sprintf(`{"name":"wide","partitions":%d}`, partitions))
	offsets := kadm.Offsets{}
	for i := range int32(partitions) {
		offsets.AddOffset("wide", i, 0, -1)
	}
	admin := kadm.NewClient(kafkaClient(t, addr))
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
	addr, _, _ := start(t, storage.Options{})
	a := newAPI(t, addr)
	a.want(http.StatusCreated, "POST /v1/topics", fmt.Sprintf(`{"name":"wide","partitions":%d}`, partitions))
	offsets := kadm.Offsets{}
	for i := range int32(partitions) {
		offsets.AddOffset("wide", i, 0, -1)
	}
	var records []*kgo.Record
	for _, o := range offsets["wide"] {
		records = append(records, &kgo.Record{Topic: "wide", Partition: o.Partition})
	}
	k := kafkaClient(t, addr, kgo.RecordPartitioner(kgo.ManualPartitioner()))
	require.NoError(t, k.ProduceSync(t.Context(), records...).FirstErr())
	_, err := kadm.NewClient(k).AlterShareGroupOffsets(t.Context(), "g", offsets)
	require.NoError(t, err)
	require.Equal(t, partitions-reads,
		strings.Count(a.want(http.StatusOK, "GET /v1/groups/g", ""), `"oldest_age_seconds":null`))
}

func TestShareMemberInOverview(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	producer := kafkaClient(t, addr)
	require.NoError(t, configureGroup(t, producer, "share.auto.offset.reset=earliest"))
	require.NoError(t, producer.ProduceSync(t.Context(), kgo.StringRecord(strings.Repeat("compressed", 100))).FirstErr())
	consumer, err := kgo.NewClient(kgo.SeedBrokers(addr), kgo.ShareGroup("g"), kgo.ConsumeTopics("orders"))
	require.NoError(t, err)
	defer consumer.Close()
	require.NoError(t, consumer.PollFetches(t.Context()).Err())
	require.Regexp(t, `"assignment":\[{"topic":"orders","partitions":\[0.*"oldest_age_seconds":\d`,
		newAPI(t, addr).want(http.StatusOK, "GET /v1/groups/g", ""))
}

func TestQueueOverviewHidesTopics(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	offsets := kadm.Offsets{}
	offsets.AddOffset("mine", 0, 0, -1)
	offsets.AddOffset("theirs", 0, 0, -1)
	_, err := kadm.NewClient(c.kafka("root")).AlterShareGroupOffsets(t.Context(), "g", offsets)
	require.NoError(t, err)
	a := newAPI(t, c.led.addr).as("reader")
	described := a.want(http.StatusOK, "GET /v1/groups/g", "")
	require.Contains(t, described, `"hidden_offsets":1`)
	require.NotContains(t, described+a.want(http.StatusOK, "GET /v1/groups", ""), "theirs")
	a.want(http.StatusForbidden, "POST /v1/groups/g/reset", `{"to":"start"}`)
	a.as("writer").want(http.StatusForbidden, "POST /v1/groups/g/reset", `{"to":"start","topic":"mine"}`)
	a.want(http.StatusOK, "POST /v1/groups/g/reset", `{"to":"start","topic":"mine"}`)
}
