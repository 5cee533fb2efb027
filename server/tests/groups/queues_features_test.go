package groups_test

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
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// jobsOf sends a receive for any group.
func jobsOf(a *servertest.API, group, body string) []servertest.Job {
	a.T.Helper()
	return servertest.Decoded[struct{ Deliveries []servertest.Job }](a.T,
		a.Want(http.StatusOK, "POST /v1/queues/"+group+"/receive", body)).Deliveries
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
func fillPartitions(a *servertest.API, topic string, partitions int) {
	for first := 0; first < partitions; first += 1000 {
		var records []string
		for i := first; i < min(first+1000, partitions); i++ {
			records = append(records, fmt.Sprintf(`{"partition":%d,"value":"v"}`, i))
		}
		a.Want(http.StatusOK, "POST /v1/topics/"+topic+"/records", `{"records":[`+strings.Join(records, ",")+`]}`)
	}
}

// "from" counts for the whole topic, also if one entry cannot begin all its queues.
func TestFirstReceiveBeginsAllPartitions(t *testing.T) {
	t.Parallel()
	const partitions = 1500
	n := servertest.StartCluster(t, 1).Nodes[0]
	a := servertest.NewAPI(t, n.Address)
	n.Dial().Create("jobs", partitions)
	fillPartitions(a, "jobs", partitions)
	got := 0
	for jobs := a.Receive("jobs", 1, "0s"); len(jobs) > 0; jobs = jobsOf(a, "g", `{"topic":"jobs","limit":1000}`) {
		got += len(jobs)
	}
	require.Equal(t, partitions, got)
}

// A queue would find the records that it writes about itself, and never come to rest.
func TestOffsetsTopicIsNoQueue(t *testing.T) {
	t.Parallel()
	a := servertest.NewAPI(t, servertest.StartCluster(t, 1).Nodes[0].Address)
	a.Receive("default", 1, "0s")
	require.Contains(t, a.Want(http.StatusForbidden, "POST /v1/queues/g/receive", `{"topic":"__consumer_offsets"}`),
		"cannot be a queue")
}

// A rejection must not decompress a batch once for each of its records. Otherwise it outlasts its own locks.
func TestRejectionOfALargeBatch(t *testing.T) {
	n := servertest.StartCluster(t, 1).Nodes[0]
	a, k := servertest.NewAPI(t, n.Address), servertest.KafkaClient(t, n.Address)
	servertest.CreateTopics(t, k, nil, "dead")
	require.NoError(t, servertest.ConfigureGroup(t, k, "errors.deadletterqueue.topic.name=dead",
		"errors.deadletterqueue.copy.record.enable=true"))
	n.AppendBatch(0, compressedJobs(t, 100_000, 200))
	jobs := a.Receive("default", 1000, "0s")
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	a.Settle(http.StatusOK, "reject", "", jobs...)
	runtime.ReadMemStats(&after)
	require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(1<<30), "the batch has 20 MB")
	n.Eventually("all dead letters", func() error {
		return servertest.ErrorUnless(len(a.Page("/v1/topics/dead/records?limit=2000").Records) == 1000)
	})
}

// docs/guides/queues.md: a response has 4 MiB unless its first batch is larger. zue-client work relies on a bound.
func TestReceiveBoundsCompressedRecords(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	body := compressedJobs(t, 1, 900_000)
	for range 300 {
		n.AppendBatch(0, body)
	}
	r, err := servertest.NewAPI(t, n.Address).Send("POST /v1/queues/g/receive",
		`{"topic":"default","limit":300,"from":"start"}`)
	require.NoError(t, err)
	defer r.Body.Close()
	size, err := io.Copy(io.Discard, r.Body)
	require.NoError(t, err)
	require.Less(t, size, int64(32<<20))
}

// Queues without workers must not take the memory that other groups need.
func TestAbandonedQueuesLeaveMemoryForGroups(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a, k := servertest.NewAPI(t, n.Address), servertest.KafkaClient(t, n.Address)
	for _, partition := range n.Dial().Create("jobs", 50) {
		n.AppendBatch(partition, compressedJobs(t, 2000, 1))
	}
	topics, err := kadm.NewClient(k).ListTopics(t.Context(), "jobs")
	require.NoError(t, err)
	wanted := kmsg.ShareFetchRequestTopic{TopicID: topics["jobs"].ID}
	for i := range int32(50) {
		wanted.Partitions = append(wanted.Partitions, kmsg.ShareFetchRequestTopicPartition{Partition: i})
	}
	for i := range 10 {
		c, group := servertest.Dial(t, n.Address), fmt.Sprint("abandoned", i)
		if len(jobsOf(a, group, `{"topic":"jobs","from":"start"}`)) == 0 {
			break
		}
		for epoch := range int32(20) {
			servertest.AskKafka[*kmsg.ShareFetchResponse](t, c, &kmsg.ShareFetchRequest{
				GroupID: &group, MemberID: new("m"), ShareSessionEpoch: epoch, MaxBytes: 1 << 22, MaxRecords: 100_000, Topics: []kmsg.ShareFetchRequestTopic{wanted},
			})
		}
		a.Put("jobs", 0, "saves the queue")
		servertest.AskKafka[*kmsg.ShareAcknowledgeResponse](t, c,
			&kmsg.ShareAcknowledgeRequest{GroupID: &group, MemberID: new("m"), ShareSessionEpoch: -1})
		require.NoError(t, c.Close())
	}
	require.NoError(t, servertest.CommitOffset(t, servertest.Dial(t, n.Address), "committer", 1))
	joined := servertest.AskKafka[*kmsg.ConsumerGroupHeartbeatResponse](t, servertest.Dial(t,
		n.Address), &kmsg.ConsumerGroupHeartbeatRequest{
		Group: "consumers", MemberID: "m", RebalanceTimeoutMillis: 1000, SubscribedTopicNames: []string{"default"}, Topics: []kmsg.ConsumerGroupHeartbeatRequestTopic{},
	})
	require.NoError(t, kerr.ErrorForCode(joined.ErrorCode))
}

// A queue passes the holes of a compressed batch, and keeps its state through the compaction of the offsets and a
// restart.
func TestQueueSurvivesCompaction(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.CleanInterval = 20 * time.Millisecond
	}).Nodes[0]
	settings := []api.SettingChange{
		{Name: "cleanup.policy", Value: "compact"}, {Name: "delete.retention.ms", Value: "0"},
	}
	require.Equal(t, []string{""},
		n.Dial().Change(api.TopicChange{Op: api.CreateTopic, Name: "t", Partitions: 1, Settings: settings}))
	require.Equal(t, []string{""},
		n.Dial().Change(api.TopicChange{Op: api.CreateTopic, Name: "filler", Partitions: 1, Settings: settings}))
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
	n.AppendBatch(partition, body)
	a := servertest.NewAPI(t, n.Address)
	require.NoError(t, servertest.ConfigureGroup(t, servertest.KafkaClient(t, n.Address),
		"errors.deadletterqueue.topic.name=dead", "errors.deadletterqueue.copy.record.enable=true"))
	jobs := a.Receive("t", 6, "0s")
	a.Settle(http.StatusOK, "accept", "", jobs[1])
	a.Settle(http.StatusOK, "reject", "", jobs[2])
	a.Settle(http.StatusOK, "release", noDelay, jobs[3:]...)
	n.AwaitCompacted(filler, n.AppendBatch(partition, batch.Append(nil, tombstones, 1)))
	n.Shutdown()
	n.Start()

	a, jobs = servertest.NewAPI(t, n.Address), nil
	for got := a.Receive("t", 2, "0s"); len(got) > 0; got = a.Receive("t", 2, "0s") {
		for _, j := range got {
			if j.Record.Value != "" { // a tombstone may be left
				jobs = append(jobs, j)
			}
		}
	}
	require.Equal(t, []string{"4#2", "7#1", "10#1"}, servertest.ShownJobs(jobs))
	servertest.CreateTopics(t, servertest.KafkaClient(t, n.Address), nil, "dead")
	require.Len(t, a.Page("/v1/topics/dead/records?wait=60").Records, 1)
}

// The largest acknowledgement fits into an entry. The test does not run in parallel: with the race detector, the leader
// needs seconds of processor time to decode the request, and the follower waits for only 10 s.
func TestLargestAcknowledgement(t *testing.T) {
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	a := servertest.NewAPI(t, c.Followers(led)[0].Address)
	for _, name := range []string{"jobs", "results", "dead"} {
		led.Dial().Create(name, 1000)
	}
	require.NoError(t,
		servertest.ConfigureGroup(t, servertest.KafkaClient(t, led.Address), "errors.deadletterqueue.topic.name=dead"))
	fillPartitions(a, "jobs", 1000)
	var results []string
	for i := range 1000 {
		results = append(results, fmt.Sprintf(`{"partition":%d,"value":%q}`, i, strings.Repeat("x", 4800)))
	}
	jobs := a.Receive("jobs", 1000, "0s")
	require.Len(t, jobs, 1000)
	a.Settle(http.StatusOK, "reject",
		`,"appends":[{"topic":"results","records":[`+strings.Join(results, ",")+`]}]`, jobs...)
	c.Eventually("all dead letters", func() error {
		return servertest.ErrorUnless(len(led.Instance().Groups.UnwrittenDeadLetters()) == 0)
	})
}

func TestRevocationEndsAReceive(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	a := servertest.NewAPI(t, c.Led.Address).As("reader")
	a.Receive("mine", 1, "0s")
	status := make(chan int)
	go func() {
		got, _ := a.Call("POST /v1/queues/g/receive", `{"topic":"mine","wait":"60s"}`)
		status <- got
	}()
	a.Receive("mine", 1, "100ms") // the other request probably waits by now
	require.NoError(t,
		c.Root.Revoke(t.Context(), "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: "mi*"}))
	a.As("root").Put("mine", 0, "secret")
	require.Equal(t, http.StatusForbidden, <-status)
}

// Each job has one result or one dead letter, although leaders stop, and the topic for further results is deleted again
// and again.
func TestResultsAreWrittenOnce(t *testing.T) {
	t.Parallel()
	const count = 300
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	k := servertest.KafkaClient(t, led.Address)
	servertest.CreateTopics(t, k, nil, "jobs", "results", "dead", "churn")
	require.NoError(t, servertest.ConfigureGroup(t, k, "errors.deadletterqueue.topic.name=dead",
		"errors.deadletterqueue.copy.record.enable=true",
		"share.record.lock.duration.ms=1000", "share.delivery.count.limit=1000", "share.retry.backoff.ms=0"))
	servertest.NewAPI(t, led.Address).Want(http.StatusOK, "POST /v1/topics/jobs/records",
		`{"records":[`+strings.Repeat(`{"value":"v"},`, count-1)+`{"value":"v"}]}`)
	var apis []*servertest.API
	for _, n := range c.Nodes {
		apis = append(apis, servertest.NewAPI(t, n.Address))
	}
	try := func(i int, route, body string) (response string) {
		if r, err := apis[i%3].Send(route, body); err == nil {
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
				for _, j := range servertest.Decoded[struct{ Deliveries []servertest.Job }](t, response).Deliveries {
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
		led = c.Leader()
		led.Shutdown()
		led.Start()
	}
	a := servertest.NewAPI(t, c.Leader().Address)
	read := func(topic string) []string { return a.Page("/v1/topics/" + topic + "/records?limit=1000").Values() }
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
	require.Empty(t, a.Receive("jobs", 1, "0s"))
}

// A result for a topic that is being deleted must not make the leader load its machine again, which forgets the members
// of all share groups.
func TestDeletedResultTopicKeepsTheMachine(t *testing.T) {
	t.Parallel()
	led := servertest.StartCluster(t, 1).Nodes[0]
	a, c := servertest.NewAPI(t, led.Address), servertest.Dial(t, led.Address)
	beat := &kmsg.ShareGroupHeartbeatRequest{
		GroupID: "bystander", MemberID: "m", SubscribedTopicNames: []string{"default"},
	}
	beat.MemberEpoch = servertest.AskKafka[*kmsg.ShareGroupHeartbeatResponse](t, c, beat).MemberEpoch
	for round := range 50 {
		a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"results"}`)
		a.Put("default", 0, "job")
		jobs := a.Receive("default", 1, "0s")
		var deleter sync.WaitGroup
		deleter.Go(func() { a.Call("DELETE /v1/topics/results", "") })
		a.Page("/v1/topics/default/records") // the deletion gets a lead
		status, response := a.Call("POST /v1/queues/g/acknowledge", `{"accept":["`+jobs[0].Receipt+`"]`+oneResult+`}`)
		deleter.Wait()
		a.Receive("default", 1, "0s")
		err := kerr.ErrorForCode(servertest.AskKafka[*kmsg.ShareGroupHeartbeatResponse](t, c, beat).ErrorCode)
		require.NoError(t, err, "round %d: %d %s", round, status, response)
	}
}
