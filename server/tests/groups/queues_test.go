package server

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/storage"
)

// job is a delivery of the HTTP API.
type job struct {
	Receipt string
	Count   int `json:"delivery_count"`
	Record  apiRecord
}

// receive gets up to limit records of a topic for the group "g", which begins at the start.
func (a *httpAPI) receive(topic string, limit int, wait string) []job {
	a.t.Helper()
	body := fmt.Sprintf(`{"topic":%q,"limit":%d,"wait":%q,"from":"start"}`, topic, limit, wait)
	return decoded[struct{ Deliveries []job }](a.t, a.want(http.StatusOK, "POST /v1/queues/g/receive", body)).Deliveries
}

// settle sends an outcome for jobs of the group "g". more has further members of the body.
func (a *httpAPI) settle(status int, outcome, more string, jobs ...job) string {
	a.t.Helper()
	var receipts []string
	for _, j := range jobs {
		receipts = append(receipts, `"`+j.Receipt+`"`)
	}
	return a.want(status, "POST /v1/queues/g/acknowledge",
		fmt.Sprintf(`{%q:[%s]%s}`, outcome, strings.Join(receipts, ","), more))
}

// shown returns the value and the delivery count of each job.
func shown(jobs []job) (all []string) {
	for _, j := range jobs {
		all = append(all, fmt.Sprint(j.Record.Value, "#", j.Count))
	}
	return all
}

// configureGroup sets settings of the group "g". Each is name=value.
func configureGroup(t *testing.T, c *kgo.Client, settings ...string) error {
	t.Helper()
	r := kmsg.IncrementalAlterConfigsRequestResource{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "g",
	}
	for _, s := range settings {
		name, value, _ := strings.Cut(s, "=")
		r.Configs = append(r.Configs, kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: name, Value: &value})
	}
	a, err := (&kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{r}}).RequestWith(t.Context(), c)
	require.NoError(t, err)
	return kerr.ErrorForCode(a.Resources[0].ErrorCode)
}

func createTopics(t *testing.T, c *kgo.Client, settings map[string]*string, names ...string) {
	t.Helper()
	created, err := kadm.NewClient(c).CreateTopics(t.Context(), 1, -1, settings, names...)
	require.NoError(t, err)
	require.NoError(t, created.Error())
}

const noDelay = `,"delay":"0s"`

const oneResult = `,"appends":[{"topic":"results","records":[{"value":"result"}]}]`

func TestQueueOverHTTP(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	a, k := newAPI(t, c.followers(led)[0].addr), kafkaClient(t, led.addr)
	createTopics(t, k, nil, "jobs", "results", "dead")
	require.NoError(t, configureGroup(t, k, "share.delivery.count.limit=2", "errors.deadletterqueue.topic.name=dead", "errors.deadletterqueue.copy.record.enable=true"))
	a.want(http.StatusOK, "POST /v1/topics/jobs/records",
		`{"records":[{"value":"a"},{"value":"b"},{"value":"c"},{"value":"d"}]}`)

	first, second := a.receive("jobs", 3, "0s"), a.receive("jobs", 3, "0s")
	require.Equal(t, []string{"a#1", "b#1", "c#1"}, shown(first))
	require.Equal(t, []string{"d#1"}, shown(second))
	require.Empty(t, a.receive("jobs", 3, "10ms"))

	require.Contains(t, a.settle(http.StatusOK, "accept", oneResult, first[0]),
		`{"topic":"results","partition":0,"offset":0}`)
	require.Contains(t, a.settle(http.StatusConflict, "accept", oneResult, first[0], first[1]),
		`"receipts":["`+first[0].Receipt+`"]`)
	a.settle(http.StatusUnprocessableEntity, "renew", oneResult, first[1])
	a.settle(http.StatusOK, "renew", "", first[1])
	a.settle(http.StatusOK, "reject", "", first[1])
	a.settle(http.StatusOK, "release", noDelay, first[2])
	again := a.receive("jobs", 3, "0s")
	require.Equal(t, []string{"c#2"}, shown(again))
	a.settle(http.StatusConflict, "accept", "", first[2])
	a.settle(http.StatusOK, "release", noDelay, again[0])

	// The dead letters are there when their acknowledgements are answered.
	deadLetters := newAPI(t, led.addr).want(http.StatusOK, "GET /v1/topics/dead/records", "")
	require.Equal(t, []string{"b", "c"}, decoded[apiPage](t, deadLetters).values())
	require.Regexp(t, `(?s)errors.topic".{0,9}"jobs".*errors.offset".{0,9}"1".*rejected by client.*delivery.count".{0,9}"2".*exceeded`, deadLetters)

	led.stop()
	a = newAPI(t, c.leader().addr)
	require.Empty(t, a.receive("jobs", 3, "0s"), "the lock has survived the leader")
	a.settle(http.StatusOK, "accept", oneResult, second[0])
	a.settle(http.StatusConflict, "accept", oneResult, first[0])
	require.Equal(t, []string{"result", "result"}, a.page("/v1/topics/results/records").values())
}

func TestQueueWithFranz(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	producer := kafkaClient(t, addr, kgo.ProducerBatchCompression(kgo.NoCompression()))
	require.NoError(t, configureGroup(t, producer, "share.auto.offset.reset=earliest"))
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
	require.Empty(t, newAPI(t, addr).receive("orders", 1, "0s"))
}

func TestReceiveWaits(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	direct := newAPI(t, led.addr)
	require.Empty(t, direct.receive("default", 1, "0s"))
	for _, n := range []*testNode{led, c.followers(led)[0]} {
		got := make(chan []job)
		wait := func() { got <- newAPI(t, n.addr).receive("default", 1, "60s") }
		go wait()
		direct.put("default", 0, "new")
		jobs := <-got
		require.Equal(t, []string{"new#1"}, shown(jobs))
		go wait()
		direct.settle(http.StatusOK, "release", noDelay, jobs...)
		jobs = <-got
		require.Equal(t, []string{"new#2"}, shown(jobs))
		direct.settle(http.StatusOK, "accept", "", jobs...)
	}
}

// A worker that takes one record at a time passes long gaps, although an earlier record is locked, and the group has
// few locks.
func TestGapsBlockNoQueue(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	a, k := newAPI(t, addr), kafkaClient(t, addr, kgo.TransactionalID("t"), kgo.DefaultProduceTopic("default"))
	require.NoError(t, configureGroup(t, k, "share.isolation.level=read_committed", "share.partition.max.record.locks=2"))
	transact := func(n int, value string) {
		require.NoError(t, k.BeginTransaction())
		for range n {
			k.Produce(t.Context(), kgo.StringRecord(value), nil)
		}
		require.NoError(t, k.Flush(t.Context()))
	}
	a.put("default", 0, "slow")
	slow := a.receive("default", 1, "0s")
	transact(50_000, "aborted")
	a.put("default", 0, "after the abort")
	require.Empty(t, a.receive("default", 1, "0s"), "the transaction is open")
	require.NoError(t, k.EndTransaction(t.Context(), kgo.TryAbort))
	jobs := a.receive("default", 1, "60s")
	require.Equal(t, []string{"after the abort#1"}, shown(jobs))
	a.settle(http.StatusOK, "release", noDelay, jobs...)

	transact(100, "expired")
	require.NoError(t, k.EndTransaction(t.Context(), kgo.TryCommit))
	a.put("default", 0, "after the trim")
	var before kadm.Offsets
	before.AddOffset("default", 0, 50_102, -1)
	trimmed, err := kadm.NewClient(k).DeleteRecords(t.Context(), before)
	require.NoError(t, err)
	require.NoError(t, trimmed.Error())
	require.Equal(t, []string{"after the trim#1"}, shown(a.receive("default", 1, "0s")))
	a.settle(http.StatusOK, "accept", "", slow...)
}

func TestNewPartitionsOfAQueueBeginAtTheirStart(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	a, k := newAPI(t, addr), kafkaClient(t, addr)
	createTopics(t, k, nil, "jobs")
	a.put("jobs", 0, "old")
	const fromTheEnd = `{"topic":"jobs","limit":9,"from":"end"}`
	require.Contains(t, a.want(http.StatusOK, "POST /v1/queues/g/receive", fromTheEnd), `"deliveries":[]`)
	grown, err := kadm.NewClient(k).UpdatePartitions(t.Context(), 2, "jobs")
	require.NoError(t, err)
	require.NoError(t, grown.Error())
	a.put("jobs", 1, "new")
	require.Equal(t, []string{"new#1"}, shown(decoded[struct{ Deliveries []job }](t, a.want(http.StatusOK, "POST /v1/queues/g/receive", fromTheEnd)).Deliveries))
}

func TestUnwritableDeadLetterStaysPending(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	n := c.nodes[0]
	a, k := newAPI(t, n.addr), kafkaClient(t, n.addr)
	createTopics(t, k, nil, "jobs")
	require.NoError(t, configureGroup(t, k, "errors.deadletterqueue.topic.name=dead", "errors.deadletterqueue.copy.record.enable=true"))
	a.want(http.StatusOK, "POST /v1/topics/jobs/records",
		`{"records":[{"value":"no key"},{"key":"k","value":"key"},{"value":"later"}]}`)
	a.settle(http.StatusOK, "reject", "", a.receive("jobs", 2, "0s")...)
	require.Equal(t, []string{"later#1"}, shown(a.receive("jobs", 9, "0s")))
	require.Equal(t, map[string]int{"g": 2}, n.current.groups.UnwrittenDeadLetters())

	// A compacted topic refuses the first dead letter, which does not hold back the second one.
	createTopics(t, k, map[string]*string{"cleanup.policy": new("compact")}, "dead")
	require.Equal(t, []string{"key"}, a.page("/v1/topics/dead/records?wait=60").values())
	require.Equal(t, map[string]int{"g": 1}, n.current.groups.UnwrittenDeadLetters())
	a.want(http.StatusNoContent, "PATCH /v1/topics/dead", `{"settings":{"cleanup.policy":"delete"}}`)
	require.Equal(t, []string{"no key"}, a.page("/v1/topics/dead/records?offset=1&wait=60").values())
}

func TestPermissionsOnQueues(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	a, ctx := newAPI(t, c.led.addr), t.Context()
	a.as("reader").want(http.StatusForbidden, "POST /v1/queues/g/receive", `{"topic":"theirs"}`)
	jobs := a.as("root").receive("theirs", 1, "0s")
	a.as("reader").settle(http.StatusForbidden, "accept", "", jobs...)
	own := a.as("reader").receive("mine", 1, "0s")
	a.as("reader").settle(http.StatusForbidden, "accept",
		`,"appends":[{"topic":"mine","records":[{"value":"v"}]}]`, own...)

	// A user that may alter the group must not get the records of another topic as dead letters.
	require.NoError(t, c.root.AddUser(ctx, "mallory", passwordOf("mallory")))
	require.NoError(t, c.root.Grant(ctx, "User:mallory", api.ACL{Permission: api.PermissionAdmin, Pattern: "mi*"},
		api.ACL{Permission: api.PermissionAlterConfigs, Pattern: "group:g"}))
	require.ErrorIs(t, configureGroup(t, c.kafka("mallory"), "errors.deadletterqueue.topic.name=theirs"),
		kerr.TopicAuthorizationFailed)
	require.NoError(t, configureGroup(t, c.kafka("mallory"), "errors.deadletterqueue.topic.name=mine", "errors.deadletterqueue.copy.record.enable=true"))
	a.as("root").settle(http.StatusOK, "reject", "", jobs...)
	require.Equal(t, []string{"record of mine"}, a.as("root").page("/v1/topics/mine/records").values())
	require.NoError(t, c.root.Grant(ctx, "User:mallory", api.ACL{Permission: api.PermissionRead, Pattern: "theirs"}))
	require.Equal(t, []string{"record of theirs"},
		a.as("root").page("/v1/topics/mine/records?offset=1&wait=60").values())
}

// A group that began a partition only when it found nothing else would skip the records that arrive until then.
func TestBusyWorkerBeginsNewQueues(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	a, k := newAPI(t, addr), kafkaClient(t, addr)
	createTopics(t, k, nil, "busy", "calm")
	require.Empty(t, a.receive("busy", 1, "0s"))
	a.put("busy", 0, "first")
	caller := s.broker.System()
	defer caller.Meter.Close()
	f := coordinator.ShareFetch{Group: "g", MaxRecords: 1, MaxBytes: 1, Partitions: []coordinator.SharePartition{
		{Ref: broker.Named("busy", 0)}, {Ref: broker.Named("calm", 0)},
	}}
	require.NoError(t, s.groups.ShareFetch(&caller, &f))
	require.Len(t, f.Partitions[0].Locked, 1)
	a.put("calm", 0, "second")
	require.Contains(t, a.want(http.StatusOK, "POST /v1/queues/g/receive", `{"topic":"calm"}`), "second")
}
