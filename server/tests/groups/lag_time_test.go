package groups_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// putAged appends one batch, with a record for each age in seconds.
func putAged(a *servertest.API, topic string, partition int, ages ...int) {
	a.T.Helper()
	var records []string
	for _, age := range ages {
		timestamp := time.Now().Add(-time.Duration(age) * time.Second).UnixMilli()
		records = append(records,
			fmt.Sprintf(`{"partition":%d,"key":"k","value":"v","timestamp":%d}`, partition, timestamp))
	}
	a.Want(http.StatusOK, "POST /v1/topics/"+topic+"/records", `{"records":[`+strings.Join(records, ",")+`]}`)
}

// requireLagTime checks the lag time of the group g, both in the list and in the group's description.
func requireLagTime(a *servertest.API, want *api.LagTime, why string) {
	a.T.Helper()
	require.Equal(a.T, want, a.ListedGroup("").LagTime, "in the list: %s", why)
	require.Equal(a.T, want, servertest.GetJSON[api.Group](a, "/v1/groups/g").LagTime, "in the description: %s", why)
}

func TestLagTimeOfConsumerGroup(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":3}`)
		a.ResetGroup("g", "t", "earliest")
		requireLagTime(a.API, &api.LagTime{}, "there are no records")

		putAged(a.API, "t", 0, 50, 40, 30)
		putAged(a.API, "t", 1, 70)
		requireLagTime(a.API, &api.LagTime{Seconds: 70},
			"the oldest record is not in the partition with the largest lag")
		var each []*api.LagTime
		for _, o := range servertest.GetJSON[api.Group](a.API, "/v1/groups/g").Offsets {
			each = append(each, o.LagTime)
		}
		require.Equal(t, []*api.LagTime{{Seconds: 50}, {Seconds: 70}, {}}, each)

		a.Want(http.StatusOK, "POST /v1/groups/g/reset", `{"topic":"t","partitions":[0,1],"to":"1"}`)
		requireLagTime(a.API, &api.LagTime{Seconds: 40}, "the group is in the middle of a batch")
		a.Want(http.StatusOK, "POST /v1/topics/t/trim", `{"partition":0,"before":2}`)
		requireLagTime(a.API, &api.LagTime{Seconds: 30}, "the committed offset is before the log start offset")

		a.ResetGroup("g", "t", "latest")
		putAged(a.API, "t", 0, -60)
		requireLagTime(a.API, nil, "the timestamp is in the future")
		a.Want(http.StatusOK, "POST /v1/topics/t/records", `{"records":[{"partition":1,"value":"v","timestamp":null}]}`)
		requireLagTime(a.API, nil, "a record has no timestamp")
		putAged(a.API, "t", 2, 5)
		requireLagTime(a.API, &api.LagTime{Seconds: 5, AtLeast: true}, "the record without a timestamp may be older")
	})
}

// After a restore, a client can commit an offset that the log does not have anymore.
func TestLagTimeBeyondTheEnd(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		putAged(a.API, "default", 0, 50)
		conn := a.Dial()
		servertest.AuthenticateKafka(t, conn, "root")
		require.NoError(t, servertest.CommitOffset(t, conn, "g", 1000))
		requireLagTime(a.API, &api.LagTime{}, "the offset is after the end")
	})
}

func TestLagTimeOfShareGroup(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		putAged(a.API, "default", 0, 50, 40, 30)
		jobs := a.Receive("default", 3, "0s")
		a.Settle(http.StatusOK, "accept", "", jobs[1])
		requireLagTime(a.API, &api.LagTime{Seconds: 50}, "the first job is locked")
		a.Settle(http.StatusOK, "accept", "", jobs[0])
		requireLagTime(a.API, &api.LagTime{Seconds: 30}, "only the last job is left")
		a.Settle(http.StatusOK, "accept", "", jobs[2])
		requireLagTime(a.API, &api.LagTime{}, "all jobs are done")
	})
}

func TestLagTimeInListExamines16Partitions(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":17}`)
		a.ResetGroup("g", "t", "earliest")
		for partition := range 16 {
			putAged(a.API, "t", partition, 20, 10)
		}
		requireLagTime(a.API, &api.LagTime{Seconds: 20}, "16 partitions lag")
		putAged(a.API, "t", 16, 90)
		require.Equal(t, &api.LagTime{Seconds: 20, AtLeast: true}, a.ListedGroup("").LagTime)
		require.Equal(t, &api.LagTime{Seconds: 90}, servertest.GetJSON[api.Group](a.API, "/v1/groups/g").LagTime)
	})
}

// A read gets a whole batch, however small the group's share of the budget is.
func TestLagTimesInListHaveABudget(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	s.Append(t, storage.Record{Value: make([]byte, 8<<20), Timestamp: 1})
	a := servertest.NewAPI(t, addr)
	for i := range 12 {
		a.ResetGroup(fmt.Sprint("g", i), "default", "earliest")
	}
	require.Equal(t, 8, strings.Count(a.Want(http.StatusOK, "GET /v1/groups", ""), `"lag_time"`), "8 × 8 MiB")
}

func TestLagTimeSkipsAbortedRecords(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	a := servertest.NewAPI(t, addr)
	a.ResetGroup("g", "default", "earliest")
	producer := servertest.KafkaClient(t, addr, kgo.TransactionalID("id"))
	require.NoError(t, producer.BeginTransaction())
	old := &kgo.Record{Topic: "default", Timestamp: time.Now().Add(-time.Hour)}
	require.NoError(t, producer.ProduceSync(t.Context(), old).FirstErr())
	require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryAbort))
	harness.Eventually(t, "the abort", func() error { return servertest.ErrorUnless(a.ListedGroup("").Lag > 0) })
	requireLagTime(a, &api.LagTime{}, "the only record is aborted")
}

func TestLagTimeSkipsCompactedRecords(t *testing.T) {
	o := server.MemberOptions{}
	o.Deadlines.Min = time.Second
	servertest.InAPIBubble(t, o, func(t *testing.T, a *servertest.APIBubble) {
		a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":1,"settings":
			{"cleanup.policy":"compact","max.compaction.lag.ms":"1000","delete.retention.ms":"0"}}`)
		a.ResetGroup("g", "t", "earliest")
		putAged(a.API, "t", 0, 50)
		a.Want(http.StatusOK, "POST /v1/topics/t/records", `{"records":[{"key":"k","value":null}]}`)
		time.Sleep(time.Minute)
		require.EqualValues(t, 2, a.ListedGroup("").Lag)
		requireLagTime(a.API, &api.LagTime{}, "compaction has removed the record and its tombstone")
	})
}

func TestLagTimeDoesNotReadTheBucket(t *testing.T) {
	b := &servertest.WatchedBucket{Dir: bucket.Dir{Path: t.TempDir()}}
	o := server.MemberOptions{Backup: replication.Backup{Bucket: b}}
	o.Deadlines.Min = time.Second
	servertest.InAPIBubble(t, o, func(t *testing.T, a *servertest.APIBubble) {
		a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":1,"settings":
			{"remote.storage.enable":"true","local.retention.ms":"1000","segment.ms":"1000"}}`)
		a.ResetGroup("g", "t", "earliest")
		putAged(a.API, "t", 0, 500)
		time.Sleep(time.Minute)
		require.True(t, servertest.GetJSON[api.TopicDetails](a.API, "/v1/topics/t").Retention.Tiered)
		before := b.Downloads.Load()
		requireLagTime(a.API, nil, "the only record is in the bucket")
		putAged(a.API, "t", 0, 7)
		requireLagTime(a.API, &api.LagTime{Seconds: 7, AtLeast: true}, "an older record is in the bucket")
		require.Equal(t, before, b.Downloads.Load())

		require.Len(t, a.Page("/v1/topics/t/records").Records, 2)
		require.Greater(t, b.Downloads.Load(), before, "the test must be able to see a download")
		a.ResetGroup("g", "t", "1")
		requireLagTime(a.API, &api.LagTime{Seconds: 7}, "the group has read the tiered record")
	})
}

// requireTrend checks the trend of the group g, both in the list and in the group's description.
func requireTrend(a *servertest.API, want *api.LagTrend, why string) {
	a.T.Helper()
	for _, got := range []*api.LagTrend{
		a.ListedGroup("").LagTrend, servertest.GetJSON[api.Group](a, "/v1/groups/g").LagTrend,
	} {
		if want == nil {
			require.Nil(a.T, got, why)
			continue
		}
		require.NotNil(a.T, got, why)
		// The server samples every 10 seconds, but not necessarily at the moments at which the test acts.
		require.InDelta(a.T, want.Growth, got.Growth, 0.3, why)
		require.InDelta(a.T, want.Progress, got.Progress, 0.3, why)
	}
}

func TestLagTrend(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		conn, committed := a.Dial(), int64(0)
		servertest.AuthenticateKafka(t, conn, "root")
		// work appends and commits at the given rates, in records per second, for longer than a trend looks back.
		work := func(appendRate int, commitRate int64) {
			for range 16 {
				putAged(a.API, "default", 0, make([]int, 5*appendRate)...)
				committed += 5 * commitRate
				require.NoError(t, servertest.CommitOffset(t, conn, "g", committed))
				time.Sleep(5 * time.Second)
			}
		}
		a.ResetGroup("g", "default", "earliest")
		requireTrend(a.API, nil, "there is no sample yet")
		work(3, 1)
		requireTrend(a.API, &api.LagTrend{Growth: 2, Progress: 1}, "the group falls behind")
		work(1, 2)
		requireTrend(a.API, &api.LagTrend{Growth: -1, Progress: 2}, "the group catches up")

		require.Nil(t, a.ListedGroup("?topic=default").LagTrend, "the samples cover all topics")
		require.Nil(t, servertest.GetJSON[api.Group](a.API, "/v1/groups/g?topic=default").LagTrend)
		stranger := a.AddUser("stranger", "describe", "group:g")
		requireTrend(stranger, nil, "the topic is hidden")
		requireLagTime(stranger, &api.LagTime{}, "the topic is hidden")

		work(1, 0)
		requireTrend(a.API, &api.LagTrend{Growth: 1}, "the group is stalled")
	})
}

// A jump of the offsets says nothing about how fast a group works, so the trend starts again.
func TestLagTrendAfterAJump(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		conn := a.Dial()
		servertest.AuthenticateKafka(t, conn, "root")
		commit := func(offset int64) { require.NoError(t, servertest.CommitOffset(t, conn, "g", offset)) }
		a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"other","partitions":1}`)
		putAged(a.API, "default", 0, make([]int, 100)...)
		putAged(a.API, "other", 0, make([]int, 100)...)
		commit(50)
		time.Sleep(25 * time.Second)
		for _, jump := range []struct {
			name string
			do   func()
		}{
			{"a reset forwards", func() { a.ResetGroup("g", "default", "latest") }},
			{"a commit backwards", func() { commit(0) }},
			{"a new group with the same name", func() {
				a.Want(http.StatusNoContent, "DELETE /v1/groups/g", "")
				commit(100)
			}},
			{"a further topic", func() {
				r := servertest.CommitRange("g", 0, 1, 0)
				r.Topics[0].Topic, r.Topics[0].Partitions[0].Offset = "other", 50
				servertest.AskKafka[*kmsg.OffsetCommitResponse](t, conn, r)
			}},
		} {
			a.Want(http.StatusOK, "POST /v1/groups/g/reset", `{"to":"earliest","dry_run":true}`)
			requireTrend(a.API, &api.LagTrend{}, "before "+jump.name)
			jump.do()
			requireTrend(a.API, nil, "right after "+jump.name)
			time.Sleep(25 * time.Second)
			requireTrend(a.API, &api.LagTrend{}, "some time after "+jump.name)
		}
	})
}
