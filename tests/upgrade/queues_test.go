//go:build upgrade

package upgrade

import (
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

const jobsTopic = "jobs"

// queue is a share group that works off the jobs. The result of a job, and its dead letter, have the job's value.
type queue struct {
	group string
	// exactlyOnce says that the worker appends a result atomically with its acknowledgement.
	exactlyOnce bool
}

var (
	httpQueue  = queue{group: "http-queue", exactlyOnce: true}
	kafkaQueue = queue{group: "kafka-queue"}
)

func (q queue) resultsTopic() string { return q.group + "-results" }
func (q queue) deadTopic() string    { return q.group + "-dead" }

// jobOutcome returns what a worker does with a delivery of a job. Of 20 jobs, one is rejected, one fails until it has
// used up its attempts, and one fails once.
func jobOutcome(value string, deliveryCount int) kgo.AckStatus {
	switch kind := writeID(value) % 20; {
	case kind == 0:
		return kgo.AckReject
	case kind == 1, kind == 2 && deliveryCount == 1:
		return kgo.AckRelease
	}
	return kgo.AckAccept
}

func (w *workload) addQueues() {
	w.addTask("appends of jobs", appender, 15, appendTo(w.addLedger(jobsTopic, 2, nil)))
	for _, q := range []queue{httpQueue, kafkaQueue} {
		w.createTopic(q.resultsTopic(), 1, nil)
		w.createTopic(q.deadTopic(), 1, nil)
		w.addGroup(q.group, jobsTopic, client.Settings{
			"share.auto.offset.reset": "earliest", "share.delivery.count.limit": "3",
			"share.record.lock.duration.ms": "5000", "share.retry.backoff.ms": "100",
			"share.heartbeat.interval.ms":       "500",
			"errors.deadletterqueue.topic.name": q.deadTopic(), "errors.deadletterqueue.copy.record.enable": "true",
		})
		w.addChecker("jobs of "+q.group, q.check)
	}
	w.addTask(httpQueue.group, consumer, 10, w.workOverHTTP)
	options := []kgo.Opt{kgo.ShareGroup(kafkaQueue.group), kgo.ConsumeTopics(jobsTopic)}
	w.addTask(kafkaQueue.group, consumer, 10, withKafkaClient(w, kgo.NewClient, options, workOverKafka))
}

// workOverHTTP receives jobs from one node, and acknowledges them to another one, or by chance the same.
func (w *workload) workOverHTTP(ctx context.Context) error {
	var received struct {
		Deliveries []struct {
			Receipt string
			Count   int `json:"delivery_count"`
			Record  struct{ Value string }
		}
	}
	path := "/v1/queues/" + httpQueue.group
	err := w.sendToAny(ctx, request{
		method: "POST", path: path + "/receive", token: w.token,
		body: object{"topic": jobsTopic, "limit": 100, "wait": "500ms"}, result: &received,
	})
	if err != nil {
		return err
	}
	if len(received.Deliveries) == 0 {
		return errIdle
	}

	receipts := map[kgo.AckStatus][]string{}
	var results []object
	for _, d := range received.Deliveries {
		outcome := jobOutcome(d.Record.Value, d.Count)
		receipts[outcome] = append(receipts[outcome], d.Receipt)
		if outcome == kgo.AckAccept {
			results = append(results, object{"value": d.Record.Value})
		}
	}
	body := object{}
	for outcome, list := range receipts {
		body[outcome.String()] = list // the HTTP API has the same names for the outcomes
	}
	if results != nil {
		body["appends"] = []object{{"topic": httpQueue.resultsTopic(), "records": results}}
	}
	return w.sendToAny(ctx, request{method: "POST", path: path + "/acknowledge", token: w.token, body: body})
}

// workOverKafka appends the results of some jobs, and then acknowledges them.
func workOverKafka(ctx context.Context, k *kgo.Client) error {
	jobs, err := poll(ctx, k.PollRecords)
	if err != nil {
		return err
	}
	outcomes := map[kgo.AckStatus][]*kgo.Record{}
	for _, job := range jobs {
		outcome := jobOutcome(string(job.Value), int(job.DeliveryCount()))
		outcomes[outcome] = append(outcomes[outcome], job)
	}
	var results []*kgo.Record
	for _, job := range outcomes[kgo.AckAccept] {
		results = append(results, &kgo.Record{Topic: kafkaQueue.resultsTopic(), Value: job.Value})
	}
	if err := k.ProduceSync(ctx, results...).FirstErr(); err != nil {
		return err
	}
	for outcome, records := range outcomes {
		k.MarkAcks(outcome, records...)
	}
	return k.FlushAcks(ctx)
}

// check requires that each job has a result or exactly one dead letter. Any job can get a dead letter, because faults
// use up attempts too. A worker that is not exactly-once may also have repeated a result after losing its lock.
func (q queue) check(c *contents) error {
	results, deadLetters := countValues(c.topics[q.resultsTopic()]), countValues(c.topics[q.deadTopic()])
	for _, job := range c.topics[jobsTopic] {
		done, dead := results[job.value], deadLetters[job.value]
		isLost := done+dead == 0
		isRepeated := dead > 1 || q.exactlyOnce && done+dead > 1
		if isLost || isRepeated {
			return fmt.Errorf("the job at %+v has %d results and %d dead letters", job.position, done, dead)
		}
	}
	return nil
}

func countValues(records []record) map[string]int {
	counts := map[string]int{}
	for _, r := range records {
		counts[r.value]++
	}
	return counts
}

// forgetFailedJobs empties the lists that the share groups keep for a redrive, which would grow for hours.
func (w *workload) forgetFailedJobs() {
	for _, q := range []queue{httpQueue, kafkaQueue} {
		jobs := api.JobsToForget{JobQuery: api.JobQuery{Group: q.group}, DeadLettered: true}
		// The client does not repeat this request after an election.
		harness.Eventually(w.t, "the removal of failed jobs", func() error {
			_, err := w.admin.ForgetJobs(w.t.Context(), jobs)
			return err
		})
	}
}
