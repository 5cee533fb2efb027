package server

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// apiBubble is a server with users that runs on the fake clock of synctest. Its HTTP client is the administrator.
type apiBubble struct {
	*httpAPI
	dial func() net.Conn
}

// inAPIBubble runs a test, which must not be parallel: see startInBubble.
func inAPIBubble(t *testing.T, o MemberOptions, test func(*testing.T, *apiBubble)) {
	emptyPools()
	defer emptyPools()
	synctest.Test(t, func(t *testing.T) {
		// The fake clock starts in 2000. A node distrusts such a clock, and then neither compacts nor uploads.
		time.Sleep(time.Until(time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)))
		pipes := &ssoBubble{t: t, listener: &pipeListener{conns: make(chan net.Conn)}, from: net.IPv6loopback}
		o.Dir, o.Listener = t.TempDir(), pipes.listener
		o.Setup = Setup{Admin: "root", AdminPassword: passwordOf("root")}
		m, err := StartMember(o)
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
		harness.Eventually(t, "the administrator", m.Ready)
		test(t, &apiBubble{pipes.web().as("root"), pipes.dial})
	})
}

// getJSON returns the decoded response to a GET request, which must succeed.
func getJSON[T any](a *httpAPI, path string) T {
	a.t.Helper()
	return decoded[T](a.t, a.want(http.StatusOK, "GET "+path, ""))
}

// addUser creates a user with one ACL, and returns a client for that user.
func (a *httpAPI) addUser(name, permission, on string) *httpAPI {
	a.t.Helper()
	a.want(http.StatusNoContent, "POST /v1/users", fmt.Sprintf(`{"user":%q,"password":%q}`, name, passwordOf(name)))
	a.grant("User:"+name, permission, on)
	return a.as(name)
}

func (a *httpAPI) grant(principal, permission, on string) {
	a.t.Helper()
	status, response := a.call("POST /v1/acls",
		fmt.Sprintf(`{"principal":%q,"acls":[{"permission":%q,"on":%q}]}`, principal, permission, on))
	require.Less(a.t, status, http.StatusBadRequest, response)
}

// putAged appends one batch, with a record for each age in seconds.
func (a *httpAPI) putAged(topic string, partition int, ages ...int) {
	a.t.Helper()
	var records []string
	for _, age := range ages {
		timestamp := time.Now().Add(-time.Duration(age) * time.Second).UnixMilli()
		records = append(records,
			fmt.Sprintf(`{"partition":%d,"key":"k","value":"v","timestamp":%d}`, partition, timestamp))
	}
	a.want(http.StatusOK, "POST /v1/topics/"+topic+"/records", `{"records":[`+strings.Join(records, ",")+`]}`)
}

// resetGroup moves a consumer group to a position in a topic, and creates the group if necessary.
func (a *httpAPI) resetGroup(group, topic, to string) {
	a.t.Helper()
	a.want(http.StatusOK, "POST /v1/groups/"+group+"/reset",
		fmt.Sprintf(`{"topic":%q,"to":%q,"create":true}`, topic, to))
}

// listedGroup returns the first group in a list.
func (a *httpAPI) listedGroup(query string) api.GroupSummary {
	a.t.Helper()
	return getJSON[api.GroupList](a, "/v1/groups"+query).Groups[0]
}

// requireLagTime checks the lag time of the group g, both in the list and in the group's description.
func (a *httpAPI) requireLagTime(want *api.LagTime, why string) {
	a.t.Helper()
	require.Equal(a.t, want, a.listedGroup("").LagTime, "in the list: %s", why)
	require.Equal(a.t, want, getJSON[api.Group](a, "/v1/groups/g").LagTime, "in the description: %s", why)
}

func TestLagTimeOfConsumerGroup(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":3}`)
		a.resetGroup("g", "t", "earliest")
		a.requireLagTime(&api.LagTime{}, "there are no records")

		a.putAged("t", 0, 50, 40, 30)
		a.putAged("t", 1, 70)
		a.requireLagTime(&api.LagTime{Seconds: 70}, "the oldest record is not in the partition with the largest lag")
		var each []*api.LagTime
		for _, o := range getJSON[api.Group](a.httpAPI, "/v1/groups/g").Offsets {
			each = append(each, o.LagTime)
		}
		require.Equal(t, []*api.LagTime{{Seconds: 50}, {Seconds: 70}, {}}, each)

		a.want(http.StatusOK, "POST /v1/groups/g/reset", `{"topic":"t","partitions":[0,1],"to":"1"}`)
		a.requireLagTime(&api.LagTime{Seconds: 40}, "the group is in the middle of a batch")
		a.want(http.StatusOK, "POST /v1/topics/t/trim", `{"partition":0,"before":2}`)
		a.requireLagTime(&api.LagTime{Seconds: 30}, "the committed offset is before the log start offset")

		a.resetGroup("g", "t", "latest")
		a.putAged("t", 0, -60)
		a.requireLagTime(nil, "the timestamp is in the future")
		a.want(http.StatusOK, "POST /v1/topics/t/records", `{"records":[{"partition":1,"value":"v","timestamp":null}]}`)
		a.requireLagTime(nil, "a record has no timestamp")
		a.putAged("t", 2, 5)
		a.requireLagTime(&api.LagTime{Seconds: 5, AtLeast: true}, "the record without a timestamp may be older")
	})
}

// After a restore, a client can commit an offset that the log does not have anymore.
func TestLagTimeBeyondTheEnd(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.putAged("default", 0, 50)
		conn := a.dial()
		authenticateKafka(t, conn, "root")
		require.NoError(t, commitOffset(t, conn, "g", 1000))
		a.requireLagTime(&api.LagTime{}, "the offset is after the end")
	})
}

func TestLagTimeOfShareGroup(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.putAged("default", 0, 50, 40, 30)
		jobs := a.receive("default", 3, "0s")
		a.settle(http.StatusOK, "accept", "", jobs[1])
		a.requireLagTime(&api.LagTime{Seconds: 50}, "the first job is locked")
		a.settle(http.StatusOK, "accept", "", jobs[0])
		a.requireLagTime(&api.LagTime{Seconds: 30}, "only the last job is left")
		a.settle(http.StatusOK, "accept", "", jobs[2])
		a.requireLagTime(&api.LagTime{}, "all jobs are done")
	})
}

func TestLagTimeInListExamines16Partitions(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":17}`)
		a.resetGroup("g", "t", "earliest")
		for partition := range 16 {
			a.putAged("t", partition, 20, 10)
		}
		a.requireLagTime(&api.LagTime{Seconds: 20}, "16 partitions lag")
		a.putAged("t", 16, 90)
		require.Equal(t, &api.LagTime{Seconds: 20, AtLeast: true}, a.listedGroup("").LagTime)
		require.Equal(t, &api.LagTime{Seconds: 90}, getJSON[api.Group](a.httpAPI, "/v1/groups/g").LagTime)
	})
}

// A read gets a whole batch, however small the group's share of the budget is.
func TestLagTimesInListHaveABudget(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{Sync: storage.SyncNever()})
	s.append(t, storage.Record{Value: make([]byte, 8<<20), Timestamp: 1})
	a := newAPI(t, addr)
	for i := range 12 {
		a.resetGroup(fmt.Sprint("g", i), "default", "earliest")
	}
	require.Equal(t, 8, strings.Count(a.want(http.StatusOK, "GET /v1/groups", ""), `"lag_time"`), "8 × 8 MiB")
}

func TestLagTimeSkipsAbortedRecords(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{Sync: storage.SyncNever()})
	a := newAPI(t, addr)
	a.resetGroup("g", "default", "earliest")
	producer := kafkaClient(t, addr, kgo.TransactionalID("id"))
	require.NoError(t, producer.BeginTransaction())
	old := &kgo.Record{Topic: "default", Timestamp: time.Now().Add(-time.Hour)}
	require.NoError(t, producer.ProduceSync(t.Context(), old).FirstErr())
	require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryAbort))
	harness.Eventually(t, "the abort", func() error { return errorUnless(a.listedGroup("").Lag > 0) })
	a.requireLagTime(&api.LagTime{}, "the only record is aborted")
}

func TestLagTimeSkipsCompactedRecords(t *testing.T) {
	o := MemberOptions{}
	o.Deadlines.Min = time.Second
	inAPIBubble(t, o, func(t *testing.T, a *apiBubble) {
		a.want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":1,"settings":
			{"cleanup.policy":"compact","max.compaction.lag.ms":"1000","delete.retention.ms":"0"}}`)
		a.resetGroup("g", "t", "earliest")
		a.putAged("t", 0, 50)
		a.want(http.StatusOK, "POST /v1/topics/t/records", `{"records":[{"key":"k","value":null}]}`)
		time.Sleep(time.Minute)
		require.EqualValues(t, 2, a.listedGroup("").Lag)
		a.requireLagTime(&api.LagTime{}, "compaction has removed the record and its tombstone")
	})
}

// watchedBucket counts the downloads of tiered objects and the listings, and can refuse the listings.
type watchedBucket struct {
	bucket.Dir
	downloads, listings atomic.Int64
	down                atomic.Bool
}

// Get implements [bucket.Bucket].
func (b *watchedBucket) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if strings.HasPrefix(key, "tier/") {
		b.downloads.Add(1)
	}
	return b.Dir.Get(ctx, key, offset, length)
}

// Put implements [bucket.Bucket]. It dates the object by the fake clock of synctest.
func (b *watchedBucket) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	if err := b.Dir.Put(ctx, key, size, write); err != nil {
		return err
	}
	return os.Chtimes(filepath.Join(b.Path, key), time.Time{}, time.Now())
}

// List implements [bucket.Bucket].
func (b *watchedBucket) List(ctx context.Context, dir, after string) ([]bucket.Object, error) {
	b.listings.Add(1)
	if b.down.Load() {
		return nil, io.ErrClosedPipe
	}
	return b.Dir.List(ctx, dir, after)
}

func TestLagTimeDoesNotReadTheBucket(t *testing.T) {
	b := &watchedBucket{Dir: bucket.Dir{Path: t.TempDir()}}
	o := MemberOptions{Backup: replication.Backup{Bucket: b}}
	o.Deadlines.Min = time.Second
	inAPIBubble(t, o, func(t *testing.T, a *apiBubble) {
		a.want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":1,"settings":
			{"remote.storage.enable":"true","local.retention.ms":"1000","segment.ms":"1000"}}`)
		a.resetGroup("g", "t", "earliest")
		a.putAged("t", 0, 500)
		time.Sleep(time.Minute)
		require.True(t, getJSON[api.TopicDetails](a.httpAPI, "/v1/topics/t").Retention.Tiered)
		before := b.downloads.Load()
		a.requireLagTime(nil, "the only record is in the bucket")
		a.putAged("t", 0, 7)
		a.requireLagTime(&api.LagTime{Seconds: 7, AtLeast: true}, "an older record is in the bucket")
		require.Equal(t, before, b.downloads.Load())

		require.Len(t, a.page("/v1/topics/t/records").Records, 2)
		require.Greater(t, b.downloads.Load(), before, "the test must be able to see a download")
		a.resetGroup("g", "t", "1")
		a.requireLagTime(&api.LagTime{Seconds: 7}, "the group has read the tiered record")
	})
}

// requireTrend checks the trend of the group g, both in the list and in the group's description.
func (a *httpAPI) requireTrend(want *api.LagTrend, why string) {
	a.t.Helper()
	for _, got := range []*api.LagTrend{a.listedGroup("").LagTrend, getJSON[api.Group](a, "/v1/groups/g").LagTrend} {
		if want == nil {
			require.Nil(a.t, got, why)
			continue
		}
		require.NotNil(a.t, got, why)
		// The server samples every 10 seconds, but not necessarily at the moments at which the test acts.
		require.InDelta(a.t, want.Growth, got.Growth, 0.3, why)
		require.InDelta(a.t, want.Progress, got.Progress, 0.3, why)
	}
}

func TestLagTrend(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		conn, committed := a.dial(), int64(0)
		authenticateKafka(t, conn, "root")
		// work appends and commits at the given rates, in records per second, for longer than a trend looks back.
		work := func(appendRate int, commitRate int64) {
			for range 16 {
				a.putAged("default", 0, make([]int, 5*appendRate)...)
				committed += 5 * commitRate
				require.NoError(t, commitOffset(t, conn, "g", committed))
				time.Sleep(5 * time.Second)
			}
		}
		a.resetGroup("g", "default", "earliest")
		a.requireTrend(nil, "there is no sample yet")
		work(3, 1)
		a.requireTrend(&api.LagTrend{Growth: 2, Progress: 1}, "the group falls behind")
		work(1, 2)
		a.requireTrend(&api.LagTrend{Growth: -1, Progress: 2}, "the group catches up")

		require.Nil(t, a.listedGroup("?topic=default").LagTrend, "the samples cover all topics")
		require.Nil(t, getJSON[api.Group](a.httpAPI, "/v1/groups/g?topic=default").LagTrend)
		stranger := a.addUser("stranger", "describe", "group:g")
		stranger.requireTrend(nil, "the topic is hidden")
		stranger.requireLagTime(&api.LagTime{}, "the topic is hidden")

		work(1, 0)
		a.requireTrend(&api.LagTrend{Growth: 1}, "the group is stalled")
	})
}

// A jump of the offsets says nothing about how fast a group works, so the trend starts again.
func TestLagTrendAfterAJump(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		conn := a.dial()
		authenticateKafka(t, conn, "root")
		commit := func(offset int64) { require.NoError(t, commitOffset(t, conn, "g", offset)) }
		a.want(http.StatusCreated, "POST /v1/topics", `{"name":"other","partitions":1}`)
		a.putAged("default", 0, make([]int, 100)...)
		a.putAged("other", 0, make([]int, 100)...)
		commit(50)
		time.Sleep(25 * time.Second)
		for _, jump := range []struct {
			name string
			do   func()
		}{
			{"a reset forwards", func() { a.resetGroup("g", "default", "latest") }},
			{"a commit backwards", func() { commit(0) }},
			{"a new group with the same name", func() {
				a.want(http.StatusNoContent, "DELETE /v1/groups/g", "")
				commit(100)
			}},
			{"a further topic", func() {
				r := commitRange("g", 0, 1, 0)
				r.Topics[0].Topic, r.Topics[0].Partitions[0].Offset = "other", 50
				askKafka[*kmsg.OffsetCommitResponse](t, conn, r)
			}},
		} {
			a.want(http.StatusOK, "POST /v1/groups/g/reset", `{"to":"earliest","dry_run":true}`)
			a.requireTrend(&api.LagTrend{}, "before "+jump.name)
			jump.do()
			a.requireTrend(nil, "right after "+jump.name)
			time.Sleep(25 * time.Second)
			a.requireTrend(&api.LagTrend{}, "some time after "+jump.name)
		}
	})
}
