package jobs_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
)

const schedule = "jobs" + api.ScheduleSuffix

// fixture is a cluster with the topic "jobs" and its schedule topic. The test can move the nodes' clocks.
type fixture struct {
	*servertest.Cluster
	*servertest.API
	t     *testing.T
	kafka *kgo.Client
	ahead [4]atomic.Int64 // by node id
}

func start(t *testing.T, nodes int, tune ...func(*broker.Options)) *fixture {
	t.Parallel()
	f, began := &fixture{t: t}, time.Now()
	f.Cluster = servertest.StartCluster(t, nodes, func(o *server.MemberOptions) {
		ahead := &f.ahead[o.Self]
		servertest.TuneBroker(o, tune...)
		servertest.SetClocks(o, func() (unix, uptime time.Duration) {
			uptime = time.Since(began) + time.Duration(ahead.Load())
			return time.Duration(began.UnixNano()) + uptime, uptime
		})
	})
	f.API, f.kafka = servertest.NewAPI(t, f.Nodes[0].Address), servertest.KafkaClient(t, f.Nodes[0].Address)
	f.Want(http.StatusCreated, "POST /v1/topics", `{"name":"jobs"}`)
	opened := servertest.Decoded[api.OpenedSchedule](t, f.Want(http.StatusOK, "POST /v1/topics/jobs/schedule", ""))
	require.GreaterOrEqual(t, opened.NowMillis, began.UnixMilli(), "the cluster has just elected its leader")
	return f
}

// pass moves all clocks forward.
func (f *fixture) pass(d time.Duration) {
	for i := range f.ahead {
		f.ahead[i].Add(int64(d))
	}
}

// in returns a record that is due after a delay, by the real clock. more has the names and values of further headers.
func in(delay time.Duration, id, value string, more ...string) *kgo.Record {
	r := &kgo.Record{Topic: schedule, Key: []byte(id), Value: []byte(value)}
	more = append(more, scheduled.AtHeader, fmt.Sprint(time.Now().Add(delay).UnixMilli()))
	for i := 0; i < len(more); i += 2 {
		r.Headers = append(r.Headers, kgo.RecordHeader{Key: more[i], Value: []byte(more[i+1])})
	}
	return r
}

func tombstone(id string) *kgo.Record { return &kgo.Record{Topic: schedule, Key: []byte(id)} }

func (f *fixture) send(records ...*kgo.Record) {
	f.t.Helper()
	require.NoError(f.t, f.kafka.ProduceSync(f.t.Context(), records...).FirstErr())
}

func (f *fixture) fired() []string { return f.Page("/v1/topics/jobs/records?limit=1000").Values() }

func (f *fixture) awaitFired(want ...string) {
	f.t.Helper()
	f.Eventually("the records have fired", func() error { return servertest.ErrorUnless(len(f.fired()) >= len(want)) })
	require.Equal(f.t, want, f.fired())
}

func (f *fixture) list(query string) api.ScheduledPage {
	return servertest.GetJSON[api.ScheduledPage](f.API, "/v1/topics/jobs/schedule"+query)
}

func (f *fixture) awaitProblem(want string) {
	f.t.Helper()
	f.Eventually("the problem is reported", func() error {
		if s := f.list("").Schedule; s.Overdue == 0 || !strings.Contains(s.Problem, want) {
			return fmt.Errorf("%+v", s)
		}
		return nil
	})
}

func (f *fixture) alter(topic, name, value string) error {
	results, err := kadm.NewClient(f.kafka).AlterTopicConfigs(f.t.Context(), []kadm.AlterConfig{{Name: name, Value: &value}}, topic)
	require.NoError(f.t, err)
	return results[0].Err
}

func TestRecordsFireOnceAndInOrder(t *testing.T) {
	f := start(t, 3)
	f.send(in(2*time.Hour, "b", "second"), in(time.Hour, "a", "first", "own", "kept", scheduled.KeyHeader, "customer"),
		in(time.Hour, "c", "cancelled"), in(time.Hour, "d", "replaced"), in(50*365*24*time.Hour, "e", "distant"))
	f.send(tombstone("c"), in(3*time.Hour, "d", "third"), in(-time.Hour, "now", "past"))
	f.awaitFired("past")
	page := f.list("?limit=3")
	require.Equal(t, 4, page.Schedule.Pending)
	require.Equal(t, []string{"a", "customer", "first"}, []string{page.Records[0].ID.Text, page.Records[0].Key.Text, page.Records[0].Value.Text})
	require.Equal(t, "e", f.list("?after=" + page.Next).Records[0].ID.Text)
	require.Empty(t, f.list("?id=c").Records)

	// A leader whose clock is a day ahead fires nothing early.
	next := f.Followers(f.Leader())[0]
	f.ahead[next.ID].Add(int64(24 * time.Hour))
	f.MakeLeader(next)
	f.send(in(-time.Minute, "now", "past again"))
	f.awaitFired("past", "past again")

	f.pass(150 * time.Minute)
	f.awaitFired("past", "past again", "first", "second")
	f.MakeLeader(f.Followers(next)[0])
	require.JSONEq(t, `{"cancelled":["e"],"not_pending":["a","x"]}`,
		f.Want(http.StatusOK, "POST /v1/topics/jobs/schedule/cancel", `{"ids":["x","e","a","e"]}`))
	f.pass(time.Hour)
	f.awaitFired("past", "past again", "first", "second", "third")
	require.Zero(t, f.list("").Schedule.Pending)
	all := f.Want(http.StatusOK, "GET /v1/topics/jobs/records", "")
	require.Contains(t, all, `"key":"customer"`)
	require.Contains(t, all, `"kept"`)
	require.NotContains(t, all, "zue-schedule")
}

func TestTransactionsHoldBackOnlyTheirOwnIDs(t *testing.T) {
	f := start(t, 1)
	f.send(in(time.Hour, "a", "old a"), in(time.Hour, "b", "old b"))
	begin := func(id string, records ...*kgo.Record) *kgo.Client {
		k := servertest.KafkaClient(t, f.Nodes[0].Address, kgo.TransactionalID(id))
		require.NoError(t, k.BeginTransaction())
		require.NoError(t, k.ProduceSync(t.Context(), records...).FirstErr())
		return k
	}
	commits := begin("commits", in(time.Hour, "a", "new a"), in(0, "c", "overridden"))
	aborts := begin("aborts", tombstone("b"), in(0, "d", "aborted"))
	f.send(in(time.Hour, "e", "plain"), tombstone("c"))
	f.pass(2 * time.Hour)
	f.awaitFired("plain")
	f.awaitProblem("open transaction")
	require.NoError(t, commits.EndTransaction(t.Context(), kgo.TryCommit))
	f.awaitFired("plain", "new a")
	require.NoError(t, aborts.EndTransaction(t.Context(), kgo.TryAbort))
	f.awaitFired("plain", "new a", "old b")
	require.Zero(t, f.list("").Schedule.Pending)
}

// Producers race with the firing: each record must fire if and only if its cancellation says that it came too late.
func TestCancellationsRaceWithFirings(t *testing.T) {
	f := start(t, 1)
	var mu sync.Mutex
	var want []string
	var producers sync.WaitGroup
	for p := range 8 {
		producers.Go(func() {
			for i := range 60 {
				id := fmt.Sprint(p, "-", i)
				f.send(in(0, id, id))
				if i%2 == 0 || strings.Contains(f.Want(http.StatusOK, "POST /v1/topics/jobs/schedule/cancel",
					fmt.Sprintf(`{"ids":[%q]}`, id)), `"cancelled":[]`) {
					mu.Lock()
					want = append(want, id)
					mu.Unlock()
				}
			}
		})
	}
	producers.Wait()
	f.Eventually("all have fired", func() error { return servertest.ErrorUnless(f.list("").Schedule.Pending == 0) })
	require.ElementsMatch(t, want, f.fired())
}

func TestLargeAndScatteredRecordsFire(t *testing.T) {
	f := start(t, 1)
	require.NoError(t, f.alter("jobs", "max.message.bytes", "300000"))
	var want []string
	for i := range 40 {
		want = append(want, fmt.Sprint(39-i))
		f.send(in(time.Hour-time.Duration(i)*time.Minute, fmt.Sprint(39-i), strings.Repeat("x", 120_000)))
	}
	slices.Reverse(want)
	f.pass(2 * time.Hour)
	consumer := servertest.KafkaClient(t, f.Nodes[0].Address, kgo.ConsumeTopics("jobs"))
	var got []string
	for len(got) < len(want) {
		fetches := consumer.PollFetches(t.Context())
		require.NoError(t, fetches.Err())
		fetches.EachRecord(func(r *kgo.Record) { got = append(got, string(r.Key)) })
	}
	require.Equal(t, want, got)
}

func TestAppendsAreValidatedForTheTarget(t *testing.T) {
	f := start(t, 1)
	require.NoError(t, f.alter("jobs", "max.message.bytes", "200"))
	for _, r := range []*kgo.Record{
		{Topic: schedule, Key: []byte("no time"), Value: []byte("v")},
		in(0, "partition", "v", scheduled.PartitionHeader, "1"),
		in(-50*365*24*time.Hour, "ancient", "v"),
	} {
		require.ErrorIs(t, f.kafka.ProduceSync(t.Context(), r).FirstErr(), kerr.InvalidRecord, "%s", r.Key)
	}
	require.ErrorIs(t, f.kafka.ProduceSync(t.Context(), in(0, "large", strings.Repeat("x", 200))).FirstErr(), kerr.MessageTooLarge)
	topic, err := f.Nodes[0].AdminClient().Topic(t.Context(), schedule)
	require.NoError(t, err)
	_, err = topic.Partitions()[0].Append(t.Context(), []byte("id"), []byte("v"))
	require.ErrorContains(t, err, "header")
	require.Zero(t, f.list("").Schedule.Pending)
}

func TestOnlyScheduleTopicsAndTheirCopiesAcceptATime(t *testing.T) {
	f := start(t, 1)
	const mirror = "east." + schedule
	_, err := kadm.NewClient(f.kafka).CreateTopic(t.Context(), 1, -1, map[string]*string{api.ScheduleSetting: new("false")}, mirror)
	require.NoError(t, err)
	for topic, want := range map[string]error{"jobs": kerr.InvalidRecord, mirror: nil} {
		r := in(time.Hour, "id", strings.Repeat("compressible", 100))
		r.Topic = topic
		require.ErrorIs(t, f.kafka.ProduceSync(t.Context(), r).FirstErr(), want, topic)
	}
	refusal := f.Want(http.StatusUnprocessableEntity, "POST /v1/topics/jobs/records",
		`{"records":[{"value":"early","headers":[{"key":"Zue-Schedule-At","value":"2100-01-05T10:00Z"}]}]}`)
	require.Contains(t, refusal, "write it to "+schedule)

	require.NoError(t, servertest.ConfigureGroup(t, f.kafka, "errors.deadletterqueue.topic.name=jobs",
		"errors.deadletterqueue.copy.record.enable=true"))
	f.Want(http.StatusNoContent, "DELETE /v1/topics/"+mirror, "")
	f.Want(http.StatusOK, "POST /v1/deleted-topics/"+mirror+"/undelete", `{"as":"copy"}`)
	f.Settle(http.StatusOK, "reject", "", f.Receive("copy", 1, "10s")[0])
	require.Len(t, f.fired(), 1, "the time must not keep the dead letter from being written")
}

func TestAScheduleTopicIsNoQueue(t *testing.T) {
	f := start(t, 1)
	f.send(in(time.Hour, "a", "early"))
	require.Contains(t, f.Want(http.StatusUnprocessableEntity, "POST /v1/queues/g/receive", `{"topic":"`+schedule+`"}`), "not due")
	require.ErrorIs(t, servertest.ConfigureGroup(t, f.kafka, "errors.deadletterqueue.topic.name="+schedule), kerr.InvalidConfig)
}

func TestNothingRemovesAPendingRecord(t *testing.T) {
	f := start(t, 1)
	f.send(in(time.Hour, "a", "kept"))
	admin := kadm.NewClient(f.kafka)
	require.ErrorIs(t, f.alter(schedule, "cleanup.policy", "compact,delete"), kerr.InvalidConfig)
	require.ErrorIs(t, f.alter(schedule, api.ScheduleSetting, "false"), kerr.InvalidConfig)
	require.ErrorIs(t, f.alter("jobs", api.ScheduleSetting, "true"), kerr.InvalidConfig)
	grown, err := admin.CreatePartitions(t.Context(), 1, schedule)
	require.NoError(t, err)
	require.ErrorIs(t, grown.Error(), kerr.InvalidPartitions)
	status, response := f.Call("POST /v1/topics/"+schedule+"/trim", `{"partition":0,"before":1}`)
	require.Contains(t, response, "cannot be trimmed", status)
	replaced, err := admin.AlterTopicConfigsState(t.Context(), []kadm.AlterConfig{{Name: "segment.ms", Value: new("100000")}}, schedule)
	require.NoError(t, err)
	require.NoError(t, replaced[0].Err)

	describe := kmsg.NewPtrDescribeConfigsRequest()
	describe.Resources = []kmsg.DescribeConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: schedule, ConfigNames: []string{"cleanup.policy", api.ScheduleSetting},
	}}
	described, err := describe.RequestWith(t.Context(), f.kafka)
	require.NoError(t, err)
	configs := described.Resources[0].Configs
	require.Equal(t, "compact", *configs[0].Value)
	require.True(t, configs[1].ReadOnly, "mirrors must not copy it")

	f.Nodes[0].Shutdown()
	f.Nodes[0].Start()
	f.pass(2 * time.Hour)
	f.awaitFired("kept")
}

func TestScheduleTopicsAreCreatedOnPurpose(t *testing.T) {
	f := start(t, 1)
	admin := kadm.NewClient(f.kafka)
	enable := map[string]*string{api.ScheduleSetting: new("true")}
	for name, settings := range map[string]map[string]*string{
		"default" + api.ScheduleSuffix: nil, "missing" + api.ScheduleSuffix: enable, "other": enable, schedule + api.ScheduleSuffix: enable,
	} {
		_, err := admin.CreateTopic(t.Context(), 1, -1, settings, name)
		require.ErrorIs(t, err, kerr.InvalidConfig, name)
	}
	// Frameworks create all their topics with one request.
	both := kmsg.NewPtrCreateTopicsRequest()
	both.Topics = []kmsg.CreateTopicsRequestTopic{
		{Topic: "mail" + api.ScheduleSuffix, NumPartitions: 1, ReplicationFactor: -1,
			Configs: []kmsg.CreateTopicsRequestTopicConfig{{Name: api.ScheduleSetting, Value: new("TRUE")}}},
		{Topic: "mail", NumPartitions: 3, ReplicationFactor: -1},
	}
	_, err := both.RequestWith(t.Context(), f.kafka)
	require.NoError(t, err)
	require.Equal(t, []api.Schedule{{Name: schedule, Target: "jobs"}, {Name: "mail" + api.ScheduleSuffix, Target: "mail"}},
		servertest.GetJSON[api.Schedules](f.API, "/v1/schedules").Schedules)
}

func TestARefusingTargetKeepsItsRecords(t *testing.T) {
	f := start(t, 1)
	f.Want(http.StatusOK, "POST /v1/topics/default/schedule", "")
	other := in(time.Hour, "other", "other")
	other.Topic = "default" + api.ScheduleSuffix
	f.send(in(time.Hour, "large", strings.Repeat("x", 200)), in(time.Hour, "small", "small"), in(time.Hour, "c", "c"), other)
	require.NoError(t, f.alter("jobs", "max.message.bytes", "200"))
	f.Want(http.StatusNoContent, "DELETE /v1/topics/jobs", "")
	f.pass(2 * time.Hour)
	f.awaitProblem("the target was deleted")
	f.AwaitWarning(f.Nodes[0], "3 scheduled records are overdue")
	f.Eventually("the other target gets its record", func() error {
		return servertest.ErrorUnless(len(f.Page("/v1/topics/default/records").Records) == 1)
	})
	f.send(tombstone("c"))

	// A new topic with the same name gets nothing until somebody says so.
	f.Want(http.StatusCreated, "POST /v1/topics", `{"name":"jobs"}`)
	require.NoError(t, f.alter("jobs", "max.message.bytes", "200"))
	require.ErrorIs(t, f.kafka.ProduceSync(t.Context(), in(0, "new", "new")).FirstErr(), kerr.PolicyViolation)
	require.NoError(t, f.alter(schedule, api.ScheduleSetting, "true"))
	f.awaitFired("small")
	f.awaitProblem(`the id "large"`)
	require.Contains(t, f.list("").Records[0].Problem, "max.message.bytes")
	f.send(in(0, "large", "shortened"))
	f.awaitFired("small", "shortened")
}

func TestPendingRecordsAreBounded(t *testing.T) {
	f := start(t, 1, func(o *broker.Options) { o.Limits.Plan.Scheduled = 4800 })
	pending := 0
	for ; pending < 100 && f.kafka.ProduceSync(t.Context(), in(time.Hour, fmt.Sprint(pending), "v")).FirstErr() == nil; pending++ {
		require.Equal(t, pending+1, f.list("").Schedule.Pending)
	}
	require.Equal(t, 75, pending)
	f.send(in(time.Hour, "0", "replaced"), tombstone("1"))
	require.Equal(t, 74, f.list("").Schedule.Pending)
	f.send(in(time.Hour, "another", "v"))
}

func TestPermissionsOnTheTarget(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	root := servertest.NewAPI(t, c.Followers(c.Led)[0].Address).As("root")
	root.Want(http.StatusCreated, "POST /v1/topics", `{"name":"jobs"}`)
	creatorName, eve := "creator-"+strings.Repeat("x", 50), root.AddUser("eve", "admin", schedule)
	creator := root.AddUser(creatorName, "admin", "jobs*")
	eve.Want(http.StatusForbidden, "POST /v1/topics", `{"name":"`+schedule+`","settings":{"schedule.enable":"true"}}`)
	creator.Want(http.StatusOK, "POST /v1/topics/jobs/schedule", "")

	// The schedule topic is a way to write and to read the target.
	require.ErrorIs(t, c.Kafka("eve").ProduceSync(t.Context(), in(0, "a", "v")).FirstErr(), kerr.TopicAuthorizationFailed)
	eve.Want(http.StatusForbidden, "POST /v1/topics/"+schedule+"/records", `{"records":[{"key":"a","value":null}]}`)
	eve.Want(http.StatusForbidden, "POST /v1/topics/jobs/schedule/cancel", `{"ids":["a"]}`)
	eve.Want(http.StatusForbidden, "GET /v1/topics/jobs/schedule", "")
	eve.Want(http.StatusForbidden, "GET /v1/topics/"+schedule+"/records", "")

	// The leader fires as the creator.
	root.Want(http.StatusNoContent, "DELETE /v1/users/"+creatorName, "")
	f := &fixture{Cluster: c.Cluster, API: root, t: t, kafka: c.Kafka("root")}
	require.Contains(t, f.Want(http.StatusOK, "POST /v1/topics/jobs/schedule", ""), creatorName, "a producer learns of it at once")
	f.send(in(-time.Minute, "a", "late"))
	f.awaitProblem("the creator of the schedule topic")
	require.Empty(t, f.fired())
	require.NoError(t, f.alter(schedule, api.ScheduleSetting, "true"))
	f.awaitFired("late")
}
