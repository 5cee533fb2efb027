package groups_test

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const longLocks = "share.record.lock.duration.ms=3600000"

func redrive(a *servertest.API) api.FailedJobs {
	return servertest.Decoded[api.FailedJobs](a.T, a.Want(http.StatusOK, "POST /v1/queues/g/redrive", "{}"))
}

func TestReleaseWithADelay(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a := servertest.NewAPI(t, n.Address)
	require.NoError(t, servertest.ConfigureGroup(t, servertest.KafkaClient(t, n.Address), longLocks,
		"share.partition.max.record.locks=1"))
	a.Put("default", 0, "later")
	a.Put("default", 0, "soon")
	jobs := a.Receive("default", 1, "0s")
	a.Settle(http.StatusBadRequest, "release", `,"delay":"-1s"`, jobs...)
	a.Settle(http.StatusUnprocessableEntity, "release", `,"delay":"169h"`, jobs...)
	a.Settle(http.StatusUnprocessableEntity, "release", `,"delay":"999999999h"`, jobs...)
	a.Settle(http.StatusUnprocessableEntity, "accept", `,"delay":"1h"`, jobs...)
	a.Settle(http.StatusOK, "release", `,"delay":"1h"`, jobs...)
	a.Settle(http.StatusOK, "postpone", `,"delay":"10ms"`, a.Receive("default", 1, "0s")...)
	jobs = a.Receive("default", 1, "60s")
	require.Equal(t, []string{"soon#1"}, servertest.ShownJobs(jobs))
	n.Shutdown()
	n.Start()
	a = servertest.NewAPI(t, n.Address)
	a.Settle(http.StatusOK, "accept", "", jobs...)
	require.JSONEq(t, `{"deliveries":[],"lock_ms":3600000,"delivery_limit":2147483647,"backoff_ms":1000,"locked":0,"delayed":1}`,
		a.Want(http.StatusOK, "POST /v1/queues/g/receive", `{"topic":"default"}`))
}

func TestMembersHaveABackoffOnlyIfTheGroupSetsIt(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	require.Empty(t, a.Receive("default", 1, "0s"))
	a.Put("default", 0, "job")
	caller := s.Broker.System()
	defer caller.Meter.Close()
	fetchAndCrash := func() (delivered bool) {
		f := coordinator.ShareFetch{
			Group:      "g",
			MaxRecords: 1,
			MaxBytes:   1,
			Partitions: []coordinator.SharePartition{{Ref: broker.Named("default", 0)}},
		}
		require.NoError(t, s.Groups.ShareFetch(&caller, &f))
		s.Groups.EndShareSession("g", f.Holder)
		return len(f.Partitions[0].Locked) > 0
	}
	require.True(t, fetchAndCrash())
	require.NoError(t, servertest.ConfigureGroup(t, servertest.KafkaClient(t, addr), "share.retry.backoff.ms=3600000"))
	require.True(t, fetchAndCrash())
	require.False(t, fetchAndCrash())
}

func TestRedrive(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a, k := servertest.NewAPI(t, addr), servertest.KafkaClient(t, addr)
	servertest.CreateTopics(t, k, nil, "jobs", "dead")
	require.NoError(t, servertest.ConfigureGroup(t, k, longLocks, "errors.deadletterqueue.topic.name=dead",
		"errors.deadletterqueue.copy.record.enable=true"))
	a.Want(http.StatusOK, "POST /v1/topics/jobs/records", `{"records":[{"value":"expires"},
		{"value":"bad","headers":[{"key":"__dlq.errors.offset","value":"forged"},{"key":"__DLQ.x","value":"forged"},{"key":"own","value":"kept"}]},{"value":"good"}]}`)
	jobs := a.Receive("jobs", 3, "0s")
	a.Settle(http.StatusOK, "accept", "", jobs[2])
	a.Settle(http.StatusOK, "reject", "", jobs[0])
	a.Settle(http.StatusOK, "reject", "", jobs[1])
	deadLetters := a.Want(http.StatusOK, "GET /v1/topics/dead/records", "")
	require.NotContains(t, deadLetters, "forged")
	require.Contains(t, deadLetters, "kept")

	a.Want(http.StatusOK, "POST /v1/topics/dead/records", `{"records":[{"value":"forged","headers":[
		{"key":"__dlq.errors.topic","value":"jobs"},{"key":"__dlq.errors.partition","value":"0"},{"key":"__dlq.errors.offset","value":"2"},{"key":"__dlq.errors.group","value":"g"}]}]}`)
	var before kadm.Offsets
	before.AddOffset("jobs", 0, 1, -1)
	_, err := kadm.NewClient(k).DeleteRecords(t.Context(), before)
	require.NoError(t, err)
	var results [4]api.FailedJobs
	var redrives sync.WaitGroup
	for i := range results {
		redrives.Go(func() { results[i] = redrive(a) })
	}
	redrives.Wait()
	var redriven uint64
	for _, r := range results {
		redriven += r.Jobs.Count
		require.Equal(t, "[{jobs 0 [{0 0 dead-lettered}]}]", fmt.Sprint(r.Removed.Partitions))
	}
	require.EqualValues(t, 1, redriven)
	jobs = a.Receive("jobs", 9, "0s")
	require.Equal(t, []string{"bad#1"}, servertest.ShownJobs(jobs))
	a.Settle(http.StatusOK, "reject", "", jobs...)
	require.Equal(t, []string{"expires", "bad", "forged", "bad"}, a.Page("/v1/topics/dead/records").Values())

	// The offsets of a new topic with the same name are other jobs.
	a.Want(http.StatusNoContent, "DELETE /v1/topics/jobs", "")
	servertest.CreateTopics(t, k, nil, "jobs")
	a.Want(http.StatusOK, "POST /v1/topics/jobs/records", `{"records":[{"value":"a"},{"value":"b"}]}`)
	a.Settle(http.StatusOK, "accept", "", a.Receive("jobs", 9, "0s")...)
	require.Zero(t, redrive(a).Jobs.Count)
	a.Want(http.StatusNotFound, "POST /v1/queues/missing/redrive", "{}")
}

func TestRedriveListsCompactedRecords(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.CleanInterval = 20 * time.Millisecond
	}).Nodes[0]
	settings := []api.SettingChange{{Name: "cleanup.policy", Value: "compact"}}
	for _, name := range []string{"t", "filler"} {
		require.Equal(t, []string{""},
			n.Dial().Change(api.TopicChange{Op: api.CreateTopic, Name: name, Partitions: 1, Settings: settings}))
	}
	const partition, filler = 1, 2
	var records []storage.Record
	for _, key := range []string{"a", "b", "c"} {
		records = append(records, storage.Record{Key: []byte(key), Value: []byte(key)})
	}
	n.AppendBatch(partition, batch.Append(nil, records, 1))
	a := servertest.NewAPI(t, n.Address)
	a.Settle(http.StatusOK, "reject", "", a.Receive("t", 3, "0s")...)
	n.AwaitCompacted(filler, n.AppendBatch(partition, batch.Append(nil, records[1:2], 1)))
	result := redrive(a)
	require.Equal(t, "[{t 0 [{0 0 rejected} {2 2 rejected}]}]", fmt.Sprint(result.Jobs.Partitions))
	require.Equal(t, "[{t 0 [{1 1 rejected}]}]", fmt.Sprint(result.Removed.Partitions))
}

func TestPermissionsOnFailedJobs(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	a := servertest.NewAPI(t, c.Led.Address)
	for _, topic := range []string{"mine", "theirs"} {
		a.As("root").Settle(http.StatusOK, "reject", "", a.As("root").Receive(topic, 1, "0s")...)
	}
	listed := a.As("reader").Want(http.StatusOK, "GET /v1/queues/g/failed", "")
	require.Contains(t, listed, "mine")
	require.NotContains(t, listed, "theirs")
	routes := []string{"POST /v1/queues/g/redrive", "POST /v1/queues/g/forget"}
	for _, route := range routes {
		a.As("reader").Want(http.StatusForbidden, route, `{}`)
		a.As("reader").Want(http.StatusForbidden, route, `{"topic":"theirs"}`)
		a.As("writer").Want(http.StatusForbidden, route, `{"topic":"mine"}`)
		a.As("reader").Want(http.StatusOK, route, `{"topic":"mine"}`)
	}
	require.Equal(t, 1, c.Led.Status().DroppedJobs)
	require.NoError(t, c.Root.Revoke(t.Context(), "User:reader", servertest.ReadAllGroups))
	a.As("reader").Want(http.StatusForbidden, "GET /v1/queues/g/failed", "")
	for _, route := range routes {
		a.As("reader").Want(http.StatusForbidden, route, `{"topic":"mine"}`)
	}
}

func TestJobsThatExpireWithoutAWorkerAreCounted(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a := servertest.NewAPI(t, n.Address)
	require.Empty(t, a.Receive("default", 1, "0s"))
	a.Put("default", 0, "job")
	var before kadm.Offsets
	before.AddOffset("default", 0, 1, -1)
	admin := kadm.NewClient(servertest.KafkaClient(t, n.Address))
	_, err := admin.DeleteRecords(t.Context(), before)
	require.NoError(t, err)
	n.Eventually("the counter", func() error {
		return servertest.ErrorUnless(strings.Contains(a.Want(http.StatusOK, "GET /metrics", ""),
			`zue_queue_dropped_records_total{reason="expired"} 1`))
	})

	// A group that is moved before the log start offset has lost nothing.
	var zero kadm.Offsets
	zero.AddOffset("default", 0, 0, -1)
	_, err = admin.AlterShareGroupOffsets(t.Context(), "new", zero)
	require.NoError(t, err)
	require.JSONEq(t, `{"jobs":{"count":0},"unlisted":0}`, a.Want(http.StatusOK, "GET /v1/queues/new/failed", ""))
}
