package jobs_test

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/tests/harness"
)

// enqueue appends jobs such as "a1", whose first letter is the key.
func (f *fixture) enqueue(jobs ...string) {
	var records []*kgo.Record
	for _, job := range jobs {
		records = append(records, &kgo.Record{Topic: "jobs", Key: []byte(job[:1]), Value: []byte(job)})
	}
	f.send(records...)
}

// receive gets all jobs that can run, which must be the given ones.
func (f *fixture) receive(want ...string) []servertest.Job {
	f.t.Helper()
	jobs := f.Receive("jobs", 1000, "0s")
	require.Equal(f.t, strings.Join(want, " "), strings.ReplaceAll(strings.Join(servertest.ShownJobs(jobs), " "), "#1", ""))
	return jobs
}

func (f *fixture) configure(settings ...string) {
	require.NoError(f.t, servertest.ConfigureGroup(f.t, f.kafka, append(settings, "share.record.lock.duration.ms=3600000")...))
}

func (f *fixture) changeJobs(action, body string) uint64 {
	return servertest.Decoded[api.FailedJobs](f.t, f.Want(http.StatusOK, "POST /v1/queues/g/"+action, body)).Jobs.Count
}

func TestOrderByKeyAcrossLeaders(t *testing.T) {
	f := start(t, 3)
	f.Want(http.StatusCreated, "POST /v1/topics", `{"name":"dead"}`)
	f.configure("share.order.by.key=true", "errors.deadletterqueue.topic.name=dead")
	f.enqueue("a1", "b1", "a2", "c1", "b2", "a3", "c2")
	jobs := f.receive("a1", "b1", "c1")
	f.Settle(http.StatusOK, "reject", "", jobs[0], jobs[1])
	f.MakeLeader(f.Followers(f.Leader())[0])
	f.receive()
	f.Settle(http.StatusOK, "accept", "", jobs[2])
	f.Settle(http.StatusOK, "accept", "", f.receive("c2")...)
	require.Contains(t, f.Want(http.StatusOK, "POST /v1/queues/g/receive", `{"topic":"jobs"}`), `"delayed":3,"blocked":3`)
	require.Equal(t, api.BlockedKeys{Ordered: true, Count: 2, Keys: []api.BlockedKey{
		{Topic: "jobs", Offset: 0, Key: api.ExcerptOf([]byte("a")), State: "dead-lettered", Waiting: 2},
		{Topic: "jobs", Offset: 1, Key: api.ExcerptOf([]byte("b")), State: "dead-lettered", Waiting: 1},
	}}, servertest.GetJSON[api.BlockedKeys](f.API, "/v1/queues/g/blocked"))

	require.EqualValues(t, 1, f.changeJobs("redrive", `{"offset":0}`))
	f.Settle(http.StatusOK, "accept", "", f.receive("a1")...)
	require.EqualValues(t, 1, f.changeJobs("forget", `{"topic":"jobs","partition":0,"offset":1}`))
	f.receive("a2", "b2")
}

func TestAHotKeyInLargeBatches(t *testing.T) {
	f := start(t, 1)
	f.configure("share.order.by.key=true")
	var jobs []string
	for i := range 100_000 {
		jobs = append(jobs, fmt.Sprint("h", i))
	}
	f.enqueue(append(jobs, "other")...)
	f.receive("h0")
	require.Equal(t, []string{"other#1"}, servertest.ShownJobs(f.Receive("jobs", 1, "60s")))
}

func TestSingleJobsAreRedrivenAndForgotten(t *testing.T) {
	f := start(t, 1)
	f.configure()
	f.Want(http.StatusCreated, "POST /v1/topics", `{"name":"two","partitions":2}`)
	for i := range 6 {
		f.Put("two", i/3, fmt.Sprint(i))
	}
	f.Settle(http.StatusOK, "reject", "", f.Receive("two", 6, "0s")...)
	require.Contains(t, f.Want(http.StatusUnprocessableEntity, "POST /v1/queues/g/redrive", `{"offset":1}`), "name a topic and a partition")
	require.Zero(t, f.changeJobs("redrive", `{"offset":3}`))
	require.EqualValues(t, 1, f.changeJobs("forget", `{"partition":0,"offset":1}`))
	require.EqualValues(t, 1, f.changeJobs("redrive", `{"offset":1}`))
	require.Equal(t, []string{"4#1"}, servertest.ShownJobs(f.Receive("two", 6, "0s")))
	require.EqualValues(t, 2, servertest.GetJSON[api.FailedJobs](f.API, "/v1/queues/g/failed?partition=1").Jobs.Count)
	require.EqualValues(t, 4, servertest.GetJSON[api.FailedJobs](f.API, "/v1/queues/g/failed").Jobs.Count)
}

func TestFullLinesAreReported(t *testing.T) {
	f := start(t, 1)
	f.configure("share.order.by.key=true")
	f.enqueue(slices.Repeat([]string{"h"}, 200_100)...)
	f.receive("h")
	harness.Eventually(t, "the metric", func() error {
		f.receive()
		if !strings.Contains(f.Want(http.StatusOK, "GET /metrics", ""), `zue_queue_full_partitions{group="g"} 1`) {
			return errors.New("no partition is full")
		}
		return nil
	})
	g := servertest.GetJSON[api.Group](f.API, "/v1/groups/g")
	require.Equal(t, api.GroupBlockedKeys, g.Status)
	require.True(t, g.Offsets[0].Queue.Full)
	require.Contains(t, g.Problems[0], "runs no new jobs of 1 partition")
}

func TestAJobThatWaitsForARetryCanBeForgotten(t *testing.T) {
	f := start(t, 1)
	f.configure("share.order.by.key=true")
	f.enqueue("a1", "a2")
	jobs := f.receive("a1")
	require.Zero(t, f.changeJobs("forget", `{"offset":0}`), "it is running")
	f.Settle(http.StatusOK, "release", `,"delay":"1h"`, jobs...)
	require.Zero(t, f.changeJobs("forget", `{}`))
	require.Zero(t, f.changeJobs("redrive", `{"offset":0}`))
	require.EqualValues(t, 1, f.changeJobs("forget", `{"offset":0}`))
	f.receive("a2")
}
