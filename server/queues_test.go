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

	"github.com/zue-log/zue/storage"
)

// job is a delivery of the HTTP API.
type job struct {
	Receipt string
	Count   int `json:"delivery_count"`
	Record  apiRecord
}

// receive gets up to limit records of a topic for the group "g", which begins at the start.
func (a *api) receive(topic string, limit int, wait string) []job {
	a.t.Helper()
	body := fmt.Sprintf(`{"topic":%q,"limit":%d,"wait":%q,"from":"start"}`, topic, limit, wait)
	return decoded[struct{ Deliveries []job }](a.t, a.want(http.StatusOK, "POST /v1/queues/g/receive", body)).Deliveries
}

// settle sends an outcome for jobs of the group "g". more has further members of the body.
func (a *api) settle(status int, outcome, more string, jobs ...job) string {
	a.t.Helper()
	var receipts []string
	for _, j := range jobs {
		receipts = append(receipts, `"`+j.Receipt+`"`)
	}
	return a.want(status, "POST /v1/queues/g/acknowledge", fmt.Sprintf(`{%q:[%s]%s}`, outcome, strings.Join(receipts, ","), more))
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
	r := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "g"}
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

const oneResult = `,"appends":[{"topic":"results","records":[{"value":"result"}]}]`

func TestQueueOverHTTP(t *testing.T) {
	c := startCluster(t, 3)
	led := c.leader()
	a, k := newAPI(t, c.followers(led)[0].addr), kafkaClient(t, led.addr)
	createTopics(t, k, nil, "jobs", "results", "dead")
	require.NoError(t, configureGroup(t, k, "share.delivery.count.limit=2", "errors.deadletterqueue.topic.name=dead", "errors.deadletterqueue.copy.record.enable=true"))
	a.want(http.StatusOK, "POST /v1/topics/jobs/records", `{"records":[{"value":"a"},{"value":"b"},{"value":"c"},{"value":"d"}]}`)

	first, second := a.receive("jobs", 3, "0s"), a.receive("jobs", 3, "0s")
	require.Equal(t, []string{"a#1", "b#1", "c#1"}, shown(first))
	require.Equal(t, []string{"d#1"}, shown(second))
	require.Empty(t, a.receive("jobs", 3, "10ms"))

	require.Contains(t, a.settle(http.StatusOK, "accept", oneResult, first[0]), `{"topic":"results","partition":0,"offset":0}`)
	require.Contains(t, a.settle(http.StatusConflict, "accept", oneResult, first[0], first[1]), `"receipts":["`+first[0].Receipt+`"]`)
	a.settle(http.StatusBadRequest, "renew", oneResult, first[1])
	a.settle(http.StatusOK, "renew", "", first[1])
	a.settle(http.StatusOK, "reject", "", first[1])
	a.settle(http.StatusOK, "release", "", first[2])
	again := a.receive("jobs", 3, "0s")
	require.Equal(t, []string{"c#2"}, shown(again))
	a.settle(http.StatusConflict, "accept", "", first[2])
	a.settle(http.StatusOK, "release", "", again[0])

	// The dead letters are there when their acknowledgements are answered.
	letters := newAPI(t, led.addr).want(http.StatusOK, "GET /v1/topics/dead/records", "")
	require.Equal(t, []string{"b", "c"}, decoded[apiPage](t, letters).values())
	require.Regexp(t, `(?s)errors.topic".{0,9}"jobs".*errors.offset".{0,9}"1".*rejected by client.*delivery.count".{0,9}"2".*exceeded`, letters)

	led.stop()
	a = newAPI(t, c.leader().addr)
	a.settle(http.StatusConflict, "accept", oneResult, second[0])
	require.Equal(t, []string{"d#1"}, shown(a.receive("jobs", 3, "0s")))
	require.Equal(t, []string{"result"}, a.page("/v1/topics/results/records").values())
}

func TestQueueWithFranz(t *testing.T) {
	addr, _, _ := start(t, storage.Options{})
	producer := kafkaClient(t, addr, kgo.ProducerBatchCompression(kgo.NoCompression()))
	require.NoError(t, configureGroup(t, producer, "share.auto.offset.reset=earliest"))
	var records []*kgo.Record
	for i := range 100 {
		records = append(records, kgo.StringRecord(fmt.Sprint(i)))
	}
	require.NoError(t, producer.ProduceSync(t.Context(), records...).FirstErr())
	consumer, err := kgo.NewClient(kgo.SeedBrokers(addr), kgo.ShareGroup("g"), kgo.ConsumeTopics("orders"), kgo.ShareMaxRecords(7))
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
