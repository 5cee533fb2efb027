package server

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// jobsOf sends a receive for any group.
func (a *httpAPI) jobsOf(group, body string) []job {
	a.t.Helper()
	return decoded[struct{ Deliveries []job }](a.t, a.want(http.StatusOK, "POST /v1/queues/"+group+"/receive", body)).Deliveries
}

// compressedJobs returns a batch of records without keys.
func compressedJobs(t *testing.T, count, size int) []byte {
	records, value := make([]storage.Record, count), []byte(strings.Repeat("x", size))
	for i := range records {
		records[i].Value = value
	}
	body, err := batch.AppendCompressed(nil, records, time.Now().UnixMilli(), batch.CodecZstd)
	require.NoError(t, err)
	return body
}

// fillPartitions appends one record to each partition of a topic.
func (a *httpAPI) fillPartitions(topic string, partitions int) {
	for first := 0; first < partitions; first += 1000 {
		var records []string
		for i := first; i < min(first+1000, partitions); i++ {
			records = append(records, fmt.Sprintf(`{"partition":%d,"value":"v"}`, i))
		}
		a.want(http.StatusOK, "POST /v1/topics/"+topic+"/records", `{"records":[`+strings.Join(records, ",")+`]}`)
	}
}

// "from" counts for the whole topic, also if one entry cannot begin all its queues.
func TestFirstReceiveBeginsAllPartitions(t *testing.T) {
	t.Parallel()
	const partitions = 1500
	n := startCluster(t, 1).nodes[0]
	a := newAPI(t, n.addr)
	n.dial().create("jobs", partitions)
	a.fillPartitions("jobs", partitions)
	got := 0
	for jobs := a.receive("jobs", 1, "0s"); len(jobs) > 0; jobs = a.jobsOf("g", `{"topic":"jobs","limit":1000}`) {
		got += len(jobs)
	}
	require.Equal(t, partitions, got)
}

// A queue would find the records that it writes about itself, and never come to rest.
func TestOffsetsTopicIsNoQueue(t *testing.T) {
	t.Parallel()
	a := newAPI(t, startCluster(t, 1).nodes[0].addr)
	a.receive("default", 1, "0s")
	require.Contains(t, a.want(http.StatusForbidden, "POST /v1/queues/g/receive", `{"topic":"__consumer_offsets"}`),
		"cannot be a queue")
}

// A rejection must not decompress a batch once for each of its records. Otherwise it outlasts its own locks.
func TestRejectionOfALargeBatch(t *testing.T) {
	n := startCluster(t, 1).nodes[0]
	a, k := newAPI(t, n.addr), kafkaClient(t, n.addr)
	createTopics(t, k, nil, "dead")
	require.NoError(t, configureGroup(t, k, "errors.deadletterqueue.topic.name=dead", "errors.deadletterqueue.copy.record.enable=true"))
	n.appendBatch(0, compressedJobs(t, 100_000, 200))
	jobs := a.receive("default", 1000, "0s")
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	a.settle(http.StatusOK, "reject", "", jobs...)
	runtime.ReadMemStats(&after)
	require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(1<<30), "the batch has 20 MB")
	n.eventually("all dead letters", func() error {
		return errorUnless(len(a.page("/v1/topics/dead/records?limit=2000").Records) == 1000)
	})
}

// docs/guides/queues.md: a response has 4 MiB unless its first batch is larger. zue-client work relies on a bound.
func TestReceiveBoundsCompressedRecords(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1).nodes[0]
	body := compressedJobs(t, 1, 900_000)
	for range 300 {
		n.appendBatch(0, body)
	}
	r, err := newAPI(t, n.addr).send("POST /v1/queues/g/receive", `{"topic":"default","limit":300,"from":"start"}`)
	require.NoError(t, err)
	defer r.Body.Close()
	size, err := io.Copy(io.Discard, r.Body)
	require.NoError(t, err)
	require.Less(t, size, int64(32<<20))
}

// Queues without workers must not take the memory that other groups need.
func TestAbandonedQueuesLeaveMemoryForGroups(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1).nodes[0]
	a, k := newAPI(t, n.addr), kafkaClient(t, n.addr)
	for _, partition := range n.dial().create("jobs", 50) {
		n.appendBatch(partition, compressedJobs(t, 2000, 1))
	}
	topics, err := kadm.NewClient(k).ListTopics(t.Context(), "jobs")
	require.NoError(t, err)
	wanted := kmsg.ShareFetchRequestTopic{TopicID: topics["jobs"].ID}
	for i := range int32(50) {
		wanted.Partitions = append(wanted.Partitions, kmsg.ShareFetchRequestTopicPartition{Partition: i})
	}
	for i := range 10 {
		c, group := dial(t, n.addr), fmt.Sprint("abandoned", i)
		if len(a.jobsOf(group, `{"topic":"jobs","from":"start"}`)) == 0 {
			break
		}
		for epoch := range int32(20) {
			askKafka[*kmsg.ShareFetchResponse](t, c, &kmsg.ShareFetchRequest{
				GroupID: &group, MemberID: new("m"), ShareSessionEpoch: epoch, MaxBytes: 1 << 22, MaxRecords: 100_000, Topics: []kmsg.ShareFetchRequestTopic{wanted},
			})
		}
		a.put("jobs", 0, "saves the queue")
		askKafka[*kmsg.ShareAcknowledgeResponse](t, c,
			&kmsg.ShareAcknowledgeRequest{GroupID: &group, MemberID: new("m"), ShareSessionEpoch: -1})
		require.NoError(t, c.Close())
	}
	require.NoError(t, commitOffset(t, dial(t, n.addr), "committer", 1))
	joined := askKafka[*kmsg.ConsumerGroupHeartbeatResponse](t, dial(t, n.addr), &kmsg.ConsumerGroupHeartbeatRequest{
		Group: "consumers", MemberID: "m", RebalanceTimeoutMillis: 1000, SubscribedTopicNames: []string{"default"}, Topics: []kmsg.ConsumerGroupHeartbeatRequestTopic{},
	})
	require.NoError(t, kerr.ErrorForCode(joined.ErrorCode))
}

// A queue passes the holes of a compressed batch, and keeps its state through the compaction of the offsets and a
// restart.
func TestQueueSurvivesCompaction(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1, func(o *MemberOptions) { o.CleanInterval = 20 * time.Millisecond }).nodes[0]
	settings := []api.SettingChange{
		{Name: "cleanup.policy", Value: "compact"}, {Name: "delete.retention.ms", Value: "0"},
	}
	require.Equal(t, []string{""},
		n.dial().change(api.TopicChange{Op: api.CreateTopic, Name: "t", Partitions: 1, Settings: settings}))
	require.Equal(t, []string{""},
		n.dial().change(api.TopicChange{Op: api.CreateTopic, Name: "filler", Partitions: 1, Settings: settings}))
	const partition, filler = 1, 2
	var records, tombstones []storage.Record
	for i := range 12 {
		records = append(records, storage.Record{Key: fmt.Append(nil, i), Value: fmt.Append(nil, i)})
		if i%3 != 1 {
			tombstones = append(tombstones, storage.Record{Key: records[i].Key})
		}
	}
	body, err := batch.AppendCompressed(nil, records, 1, batch.CodecZstd)
	require.NoError(t, err)
	n.appendBatch(partition, body)
	a := newAPI(t, n.addr)
	require.NoError(t, configureGroup(t, kafkaClient(t, n.addr), "errors.deadletterqueue.topic.name=dead", "errors.deadletterqueue.copy.record.enable=true"))
	jobs := a.receive("t", 6, "0s")
	a.settle(http.StatusOK, "accept", "", jobs[1])
	a.settle(http.StatusOK, "reject", "", jobs[2])
	a.settle(http.StatusOK, "release", noDelay, jobs[3:]...)
	n.awaitCompacted(filler, n.appendBatch(partition, batch.Append(nil, tombstones, 1)))
	n.stop()
	n.start()

	a, jobs = newAPI(t, n.addr), nil
	for got := a.receive("t", 2, "0s"); len(got) > 0; got = a.receive("t", 2, "0s") {
		for _, j := range got {
			if j.Record.Value != "" { // a tombstone may be left
				jobs = append(jobs, j)
			}
		}
	}
	require.Equal(t, []string{"4#2", "7#1", "10#1"}, shown(jobs))
	createTopics(t, kafkaClient(t, n.addr), nil, "dead")
	require.Len(t, a.page("/v1/topics/dead/records?wait=60").Records, 1)
}

// The largest acknowledgement fits into an entry. The test does not run in parallel: with the race detector, the leader
// needs seconds of processor time to decode the request, and the follower waits for only 10 s.
func TestLargestAcknowledgement(t *testing.T) {
	c := startCluster(t, 3)
	led := c.leader()
	a := newAPI(t, c.followers(led)[0].addr)
	for _, name := range []string{"jobs", "results", "dead"} {
		led.dial().create(name, 1000)
	}
	require.NoError(t, configureGroup(t, kafkaClient(t, led.addr), "errors.deadletterqueue.topic.name=dead"))
	a.fillPartitions("jobs", 1000)
	var results []string
	for i := range 1000 {
		results = append(results, fmt.Sprintf(`{"partition":%d,"value":%q}`, i, strings.Repeat("x", 4800)))
	}
	jobs := a.receive("jobs", 1000, "0s")
	require.Len(t, jobs, 1000)
	a.settle(http.StatusOK, "reject",
		`,"appends":[{"topic":"results","records":[`+strings.Join(results, ",")+`]}]`, jobs...)
	c.eventually("all dead letters", func() error {
		return errorUnless(len(led.current.groups.UnwrittenDeadLetters()) == 0)
	})
}

func TestRevocationEndsAReceive(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	a := newAPI(t, c.led.addr).as("reader")
	a.receive("mine", 1, "0s")
	status := make(chan int)
	go func() {
		got, _ := a.call("POST /v1/queues/g/receive", `{"topic":"mine","wait":"60s"}`)
		status <- got
	}()
	a.receive("mine", 1, "100ms") // the other request probably waits by now
	require.NoError(t, c.root.Revoke(t.Context(), "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: "mi*"}))
	a.as("root").put("mine", 0, "secret")
	require.Equal(t, http.StatusForbidden, <-status)
}

// Each job has one result or one dead letter, although leaders stop, and the topic for further results is deleted again
// and again.
func TestResultsAreWrittenOnce(t *testing.T) {
	t.Parallel()
	const count = 300
	c := startCluster(t, 3)
	led := c.leader()
	k := kafkaClient(t, led.addr)
	createTopics(t, k, nil, "jobs", "results", "dead", "churn")
	require.NoError(t, configureGroup(t, k, "errors.deadletterqueue.topic.name=dead", "errors.deadletterqueue.copy.record.enable=true",
		"share.record.lock.duration.ms=1000", "share.delivery.count.limit=1000", "share.retry.backoff.ms=0"))
	newAPI(t, led.addr).want(http.StatusOK, "POST /v1/topics/jobs/records",
		`{"records":[`+strings.Repeat(`{"value":"v"},`, count-1)+`{"value":"v"}]}`)
	var apis []*httpAPI
	for _, n := range c.nodes {
		apis = append(apis, newAPI(t, n.addr))
	}
	try := func(i int, route, body string) (response string) {
		if r, err := apis[i%3].send(route, body); err == nil {
			defer r.Body.Close()
			if b, err := io.ReadAll(r.Body); err == nil && r.StatusCode == http.StatusOK {
				return string(b)
			}
		}
		return ""
	}
	ctx, cancel := context.WithCancel(t.Context())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer cancel()
	var done atomic.Int64
	for w := range 6 {
		workers.Go(func() {
			for i := w; ctx.Err() == nil; i++ {
				response := try(i, "POST /v1/queues/g/receive", `{"topic":"jobs","from":"start","wait":"100ms"}`)
				if response == "" {
					continue
				}
				for _, j := range decoded[struct{ Deliveries []job }](t, response).Deliveries {
					body := fmt.Sprintf(`{"accept":[%q],"appends":[{"topic":"results","records":[{"value":"%d"}]}`,
						j.Receipt, j.Record.Offset)
					if j.Count == 1 && j.Record.Offset%4 == 1 {
						body += `,{"topic":"churn","records":[{"value":"v"}]}`
					}
					if body += "]}"; j.Record.Offset%10 == 0 {
						body = fmt.Sprintf(`{"reject":[%q]}`, j.Receipt)
					}
					try(i, "POST /v1/queues/g/acknowledge", body)
					try(i+1, "POST /v1/queues/g/acknowledge", body)
					done.Add(1)
				}
			}
		})
	}
	workers.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			try(i, "POST /v1/queues/g/receive", `{"topic":"churn","from":"start"}`)
			try(i, "DELETE /v1/topics/churn", "")
			try(i, "POST /v1/topics", `{"name":"churn"}`)
		}
	})
	for _, share := range []int64{count / 4, count / 2} {
		harness.AwaitCount(t, "finished jobs", share, done.Load)
		led = c.leader()
		led.stop()
		led.start()
	}
	a := newAPI(t, c.leader().addr)
	read := func(topic string) []string { return a.page("/v1/topics/" + topic + "/records?limit=1000").values() }
	harness.AwaitCount(t, "results and dead letters", count, func() int {
		return len(read("results")) + len(read("dead"))
	})
	cancel()
	workers.Wait()
	seen := map[string]bool{}
	for _, v := range read("results") {
		require.False(t, seen[v], v)
		seen[v] = true
	}
	require.Len(t, seen, count*9/10)
	require.Len(t, read("dead"), count/10)
	require.Empty(t, a.receive("jobs", 1, "0s"))
}

func errorUnless(holds bool) error {
	if holds {
		return nil
	}
	return io.ErrNoProgress
}

// A result for a topic that is being deleted must not make the leader load its machine again, which forgets the members
// of all share groups.
func TestDeletedResultTopicKeepsTheMachine(t *testing.T) {
	t.Parallel()
	led := startCluster(t, 1).nodes[0]
	a, c := newAPI(t, led.addr), dial(t, led.addr)
	beat := &kmsg.ShareGroupHeartbeatRequest{
		GroupID: "bystander", MemberID: "m", SubscribedTopicNames: []string{"default"},
	}
	beat.MemberEpoch = askKafka[*kmsg.ShareGroupHeartbeatResponse](t, c, beat).MemberEpoch
	for round := range 50 {
		a.want(http.StatusCreated, "POST /v1/topics", `{"name":"results"}`)
		a.put("default", 0, "job")
		jobs := a.receive("default", 1, "0s")
		var deleter sync.WaitGroup
		deleter.Go(func() { a.call("DELETE /v1/topics/results", "") })
		a.page("/v1/topics/default/records") // the deletion gets a lead
		status, response := a.call("POST /v1/queues/g/acknowledge", `{"accept":["`+jobs[0].Receipt+`"]`+oneResult+`}`)
		deleter.Wait()
		a.receive("default", 1, "0s")
		err := kerr.ErrorForCode(askKafka[*kmsg.ShareGroupHeartbeatResponse](t, c, beat).ErrorCode)
		require.NoError(t, err, "round %d: %d %s", round, status, response)
	}
}
