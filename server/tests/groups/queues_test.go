package groups_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

const noDelay = `,"delay":"0s"`

const oneResult = `,"appends":[{"topic":"results","records":[{"value":"result"}]}]`

func TestQueueOverHTTP(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	a, k := servertest.NewAPI(t, c.Followers(led)[0].Address), servertest.KafkaClient(t, led.Address)
	servertest.CreateTopics(t, k, nil, "jobs", "results", "dead")
	require.NoError(t, servertest.ConfigureGroup(t, k, "share.delivery.count.limit=2",
		"errors.deadletterqueue.topic.name=dead", "errors.deadletterqueue.copy.record.enable=true"))
	a.Want(http.StatusOK, "POST /v1/topics/jobs/records",
		`{"records":[{"value":"a"},{"value":"b"},{"value":"c"},{"value":"d"}]}`)

	first, second := a.Receive("jobs", 3, "0s"), a.Receive("jobs", 3, "0s")
	require.Equal(t, []string{"a#1", "b#1", "c#1"}, servertest.ShownJobs(first))
	require.Equal(t, []string{"d#1"}, servertest.ShownJobs(second))
	require.Empty(t, a.Receive("jobs", 3, "10ms"))

	require.Contains(t, a.Settle(http.StatusOK, "accept", oneResult, first[0]),
		`{"topic":"results","partition":0,"offset":0}`)
	require.Contains(t, a.Settle(http.StatusConflict, "accept", oneResult, first[0], first[1]),
		`"receipts":["`+first[0].Receipt+`"]`)
	a.Settle(http.StatusUnprocessableEntity, "renew", oneResult, first[1])
	a.Settle(http.StatusOK, "renew", "", first[1])
	a.Settle(http.StatusOK, "reject", "", first[1])
	a.Settle(http.StatusOK, "release", noDelay, first[2])
	again := a.Receive("jobs", 3, "0s")
	require.Equal(t, []string{"c#2"}, servertest.ShownJobs(again))
	a.Settle(http.StatusConflict, "accept", "", first[2])
	a.Settle(http.StatusOK, "release", noDelay, again[0])

	// The dead letters are there when their acknowledgements are answered.
	deadLetters := servertest.NewAPI(t, led.Address).Want(http.StatusOK, "GET /v1/topics/dead/records", "")
	require.Equal(t, []string{"b", "c"}, servertest.Decoded[servertest.Page](t, deadLetters).Values())
	require.Regexp(t, `(?s)errors.topic".{0,9}"jobs".*errors.offset".{0,9}"1".*rejected by client.*delivery.count".{0,9}"2".*exceeded`, deadLetters)

	led.Shutdown()
	a = servertest.NewAPI(t, c.Leader().Address)
	require.Empty(t, a.Receive("jobs", 3, "0s"), "the lock has survived the leader")
	a.Settle(http.StatusOK, "accept", oneResult, second[0])
	a.Settle(http.StatusConflict, "accept", oneResult, first[0])
	require.Equal(t, []string{"result", "result"}, a.Page("/v1/topics/results/records").Values())
}

func TestQueueWithFranz(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	producer := servertest.KafkaClient(t, addr, kgo.ProducerBatchCompression(kgo.NoCompression()))
	require.NoError(t, servertest.ConfigureGroup(t, producer, "share.auto.offset.reset=earliest"))
	var records []*kgo.Record
	for i := range 100 {
		records = append(records, kgo.StringRecord(fmt.Sprint(i)))
	}
	require.NoError(t, producer.ProduceSync(t.Context(), records...).FirstErr())
	consumer, err := kgo.NewClient(kgo.SeedBrokers(addr), kgo.ShareGroup("g"), kgo.ConsumeTopics("orders"),
		kgo.ShareMaxRecords(7))
	require.NoError(t, err)
	defer consumer.Close()
	for accepted := map[int64]bool{}; len(accepted) < len(records); {
		fetches := consumer.PollFetches(t.Context())
		require.NoError(t, fetches.Err())
		for r := range fetches.RecordsAll() {
			require.Equal(t, fmt.Sprint(r.Offset), string(r.Value))
			require.False(t, accepted[r.Offset])
			if r.Offset%3 == 0 && r.DeliveryCount() == 1 {
				r.Ack(kgo.AckRelease)
			} else {
				r.Ack(kgo.AckAccept)
				accepted[r.Offset] = true
			}
		}
	}
	require.NoError(t, consumer.FlushAcks(t.Context()))
	consumer.Close()
	require.Empty(t, servertest.NewAPI(t, addr).Receive("orders", 1, "0s"))
}

func TestReceiveWaits(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	direct := servertest.NewAPI(t, led.Address)
	require.Empty(t, direct.Receive("default", 1, "0s"))
	for _, n := range []*servertest.Node{led, c.Followers(led)[0]} {
		got := make(chan []servertest.Job)
		wait := func() { got <- servertest.NewAPI(t, n.Address).Receive("default", 1, "60s") }
		go wait()
		direct.Put("default", 0, "new")
		jobs := <-got
		require.Equal(t, []string{"new#1"}, servertest.ShownJobs(jobs))
		go wait()
		direct.Settle(http.StatusOK, "release", noDelay, jobs...)
		jobs = <-got
		require.Equal(t, []string{"new#2"}, servertest.ShownJobs(jobs))
		direct.Settle(http.StatusOK, "accept", "", jobs...)
	}
}

// A worker that takes one record at a time passes long gaps, although an earlier record is locked, and the group has
// few locks.
func TestGapsBlockNoQueue(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a, k := servertest.NewAPI(t, addr), servertest.KafkaClient(t, addr, kgo.TransactionalID("t"),
		kgo.DefaultProduceTopic("default"))
	require.NoError(t,
		servertest.ConfigureGroup(t, k, "share.isolation.level=read_committed", "share.partition.max.record.locks=2"))
	transact := func(n int, value string) {
		require.NoError(t, k.BeginTransaction())
		for range n {
			k.Produce(t.Context(), kgo.StringRecord(value), nil)
		}
		require.NoError(t, k.Flush(t.Context()))
	}
	a.Put("default", 0, "slow")
	slow := a.Receive("default", 1, "0s")
	transact(50_000, "aborted")
	a.Put("default", 0, "after the abort")
	require.Empty(t, a.Receive("default", 1, "0s"), "the transaction is open")
	require.NoError(t, k.EndTransaction(t.Context(), kgo.TryAbort))
	jobs := a.Receive("default", 1, "60s")
	require.Equal(t, []string{"after the abort#1"}, servertest.ShownJobs(jobs))
	a.Settle(http.StatusOK, "release", noDelay, jobs...)

	transact(100, "expired")
	require.NoError(t, k.EndTransaction(t.Context(), kgo.TryCommit))
	a.Put("default", 0, "after the trim")
	var before kadm.Offsets
	before.AddOffset("default", 0, 50_102, -1)
	trimmed, err := kadm.NewClient(k).DeleteRecords(t.Context(), before)
	require.NoError(t, err)
	require.NoError(t, trimmed.Error())
	require.Equal(t, []string{"after the trim#1"}, servertest.ShownJobs(a.Receive("default", 1, "0s")))
	a.Settle(http.StatusOK, "accept", "", slow...)
}

func TestNewPartitionsOfAQueueBeginAtTheirStart(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a, k := servertest.NewAPI(t, addr), servertest.KafkaClient(t, addr)
	servertest.CreateTopics(t, k, nil, "jobs")
	a.Put("jobs", 0, "old")
	const fromTheEnd = `{"topic":"jobs","limit":9,"from":"end"}`
	require.Contains(t, a.Want(http.StatusOK, "POST /v1/queues/g/receive", fromTheEnd), `"deliveries":[]`)
	grown, err := kadm.NewClient(k).UpdatePartitions(t.Context(), 2, "jobs")
	require.NoError(t, err)
	require.NoError(t, grown.Error())
	a.Put("jobs", 1, "new")
	require.Equal(t, []string{
		"new#1",
	}, servertest.ShownJobs(servertest.Decoded[struct{ Deliveries []servertest.Job }](t,
		a.Want(http.StatusOK, "POST /v1/queues/g/receive", fromTheEnd)).Deliveries))
}

func TestUnwritableDeadLetterStaysPending(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1)
	n := c.Nodes[0]
	a, k := servertest.NewAPI(t, n.Address), servertest.KafkaClient(t, n.Address)
	servertest.CreateTopics(t, k, nil, "jobs")
	require.NoError(t, servertest.ConfigureGroup(t, k, "errors.deadletterqueue.topic.name=dead",
		"errors.deadletterqueue.copy.record.enable=true"))
	a.Want(http.StatusOK, "POST /v1/topics/jobs/records",
		`{"records":[{"value":"no key"},{"key":"k","value":"key"},{"value":"later"}]}`)
	a.Settle(http.StatusOK, "reject", "", a.Receive("jobs", 2, "0s")...)
	require.Equal(t, []string{"later#1"}, servertest.ShownJobs(a.Receive("jobs", 9, "0s")))
	require.Equal(t, map[string]int{"g": 2}, n.Instance().Groups.UnwrittenDeadLetters())

	// A compacted topic refuses the first dead letter, which does not hold back the second one.
	servertest.CreateTopics(t, k, map[string]*string{"cleanup.policy": new("compact")}, "dead")
	require.Equal(t, []string{"key"}, a.Page("/v1/topics/dead/records?wait=60").Values())
	require.Equal(t, map[string]int{"g": 1}, n.Instance().Groups.UnwrittenDeadLetters())
	a.Want(http.StatusNoContent, "PATCH /v1/topics/dead", `{"settings":{"cleanup.policy":"delete"}}`)
	require.Equal(t, []string{"no key"}, a.Page("/v1/topics/dead/records?offset=1&wait=60").Values())
}

func TestPermissionsOnQueues(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	a, ctx := servertest.NewAPI(t, c.Led.Address), t.Context()
	a.As("reader").Want(http.StatusForbidden, "POST /v1/queues/g/receive", `{"topic":"theirs"}`)
	jobs := a.As("root").Receive("theirs", 1, "0s")
	a.As("reader").Settle(http.StatusForbidden, "accept", "", jobs...)
	own := a.As("reader").Receive("mine", 1, "0s")
	a.As("reader").Settle(http.StatusForbidden, "accept",
		`,"appends":[{"topic":"mine","records":[{"value":"v"}]}]`, own...)

	// A user that may alter the group must not get the records of another topic as dead letters.
	require.NoError(t, c.Root.AddUser(ctx, "mallory", servertest.PasswordOf("mallory")))
	require.NoError(t, c.Root.Grant(ctx, "User:mallory", api.ACL{Permission: api.PermissionAdmin, Pattern: "mi*"},
		api.ACL{Permission: api.PermissionAlterConfigs, Pattern: "group:g"}))
	require.ErrorIs(t, servertest.ConfigureGroup(t, c.Kafka("mallory"), "errors.deadletterqueue.topic.name=theirs"),
		kerr.TopicAuthorizationFailed)
	require.NoError(t, servertest.ConfigureGroup(t, c.Kafka("mallory"), "errors.deadletterqueue.topic.name=mine",
		"errors.deadletterqueue.copy.record.enable=true"))
	a.As("root").Settle(http.StatusOK, "reject", "", jobs...)
	require.Equal(t, []string{"record of mine"}, a.As("root").Page("/v1/topics/mine/records").Values())
	require.NoError(t, c.Root.Grant(ctx, "User:mallory", api.ACL{Permission: api.PermissionRead, Pattern: "theirs"}))
	require.Equal(t, []string{"record of theirs"},
		a.As("root").Page("/v1/topics/mine/records?offset=1&wait=60").Values())
}

// A group that began a partition only when it found nothing else would skip the records that arrive until then.
func TestBusyWorkerBeginsNewQueues(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	a, k := servertest.NewAPI(t, addr), servertest.KafkaClient(t, addr)
	servertest.CreateTopics(t, k, nil, "busy", "calm")
	require.Empty(t, a.Receive("busy", 1, "0s"))
	a.Put("busy", 0, "first")
	caller := s.Broker.System()
	defer caller.Meter.Close()
	f := coordinator.ShareFetch{Group: "g", MaxRecords: 1, MaxBytes: 1, Partitions: []coordinator.SharePartition{
		{Ref: broker.Named("busy", 0)}, {Ref: broker.Named("calm", 0)},
	}}
	require.NoError(t, s.Groups.ShareFetch(&caller, &f))
	require.Len(t, f.Partitions[0].Locked, 1)
	a.Put("calm", 0, "second")
	require.Contains(t, a.Want(http.StatusOK, "POST /v1/queues/g/receive", `{"topic":"calm"}`), "second")
}
