package server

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
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const longLocks = "share.record.lock.duration.ms=3600000"

func (a *httpAPI) redrive() api.FailedJobs {
	return decoded[api.FailedJobs](a.t, a.want(http.StatusOK, "POST /v1/queues/g/redrive", "{}"))
}

func TestReleaseWithADelay(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1).nodes[0]
	a := newAPI(t, n.addr)
	require.NoError(t, configureGroup(t, kafkaClient(t, n.addr), longLocks, "share.partition.max.record.locks=1"))
	a.put("default", 0, "later")
	a.put("default", 0, "soon")
	jobs := a.receive("default", 1, "0s")
	a.settle(http.StatusBadRequest, "release", `,"delay":"-1s"`, jobs...)
	a.settle(http.StatusUnprocessableEntity, "release", `,"delay":"169h"`, jobs...)
	a.settle(http.StatusUnprocessableEntity, "release", `,"delay":"999999999h"`, jobs...)
	a.settle(http.StatusUnprocessableEntity, "accept", `,"delay":"1h"`, jobs...)
	a.settle(http.StatusOK, "release", `,"delay":"1h"`, jobs...)
	a.settle(http.StatusOK, "postpone", `,"delay":"10ms"`, a.receive("default", 1, "0s")...)
	jobs = a.receive("default", 1, "60s")
	require.Equal(t, []string{"soon#1"}, shown(jobs))
	n.stop()
	n.start()
	a = newAPI(t, n.addr)
	a.settle(http.StatusOK, "accept", "", jobs...)
	require.JSONEq(t, `{"deliveries":[],"lock_ms":3600000,"delivery_limit":2147483647,"backoff_ms":1000,"locked":0,"delayed":1}`,
		a.want(http.StatusOK, "POST /v1/queues/g/receive", `{"topic":"default"}`))
}

func TestMembersHaveABackoffOnlyIfTheGroupSetsIt(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	a := newAPI(t, addr)
	require.Empty(t, a.receive("default", 1, "0s"))
	a.put("default", 0, "job")
	caller := s.broker.System()
	defer caller.Meter.Close()
	fetchAndCrash := func() (delivered bool) {
		f := coordinator.ShareFetch{
			Group:      "g",
			MaxRecords: 1,
			MaxBytes:   1,
			Partitions: []coordinator.SharePartition{{Ref: broker.Named("default", 0)}},
		}
		require.NoError(t, s.groups.ShareFetch(&caller, &f))
		s.groups.EndShareSession("g", f.Holder)
		return len(f.Partitions[0].Locked) > 0
	}
	require.True(t, fetchAndCrash())
	require.NoError(t, configureGroup(t, kafkaClient(t, addr), "share.retry.backoff.ms=3600000"))
	require.True(t, fetchAndCrash())
	require.False(t, fetchAndCrash())
}

func TestRedrive(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	a, k := newAPI(t, addr), kafkaClient(t, addr)
	createTopics(t, k, nil, "jobs", "dead")
	require.NoError(t, configureGroup(t, k, longLocks, "errors.deadletterqueue.topic.name=dead", "errors.deadletterqueue.copy.record.enable=true"))
	a.want(http.StatusOK, "POST /v1/topics/jobs/records", `{"records":[{"value":"expires"},
		{"value":"bad","headers":[{"key":"__dlq.errors.offset","value":"forged"},{"key":"__DLQ.x","value":"forged"},{"key":"own","value":"kept"}]},{"value":"good"}]}`)
	jobs := a.receive("jobs", 3, "0s")
	a.settle(http.StatusOK, "accept", "", jobs[2])
	a.settle(http.StatusOK, "reject", "", jobs[0])
	a.settle(http.StatusOK, "reject", "", jobs[1])
	deadLetters := a.want(http.StatusOK, "GET /v1/topics/dead/records", "")
	require.NotContains(t, deadLetters, "forged")
	require.Contains(t, deadLetters, "kept")

	a.want(http.StatusOK, "POST /v1/topics/dead/records", `{"records":[{"value":"forged","headers":[
		{"key":"__dlq.errors.topic","value":"jobs"},{"key":"__dlq.errors.partition","value":"0"},{"key":"__dlq.errors.offset","value":"2"},{"key":"__dlq.errors.group","value":"g"}]}]}`)
	var before kadm.Offsets
	before.AddOffset("jobs", 0, 1, -1)
	_, err := kadm.NewClient(k).DeleteRecords(t.Context(), before)
	require.NoError(t, err)
	var results [4]api.FailedJobs
	var redrives sync.WaitGroup
	for i := range results {
		redrives.Go(func() { results[i] = a.redrive() })
	}
	redrives.Wait()
	var redriven uint64
	for _, r := range results {
		redriven += r.Jobs.Count
		require.Equal(t, "[{jobs 0 [{0 0 dead-lettered}]}]", fmt.Sprint(r.Removed.Partitions))
	}
	require.EqualValues(t, 1, redriven)
	jobs = a.receive("jobs", 9, "0s")
	require.Equal(t, []string{"bad#1"}, shown(jobs))
	a.settle(http.StatusOK, "reject", "", jobs...)
	require.Equal(t, []string{"expires", "bad", "forged", "bad"}, a.page("/v1/topics/dead/records").values())

	// The offsets of a new topic with the same name are other jobs.
	a.want(http.StatusNoContent, "DELETE /v1/topics/jobs", "")
	createTopics(t, k, nil, "jobs")
	a.want(http.StatusOK, "POST /v1/topics/jobs/records", `{"records":[{"value":"a"},{"value":"b"}]}`)
	a.settle(http.StatusOK, "accept", "", a.receive("jobs", 9, "0s")...)
	require.Zero(t, a.redrive().Jobs.Count)
	a.want(http.StatusNotFound, "POST /v1/queues/missing/redrive", "{}")
}

func TestRedriveListsCompactedRecords(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1, func(o *MemberOptions) { o.CleanInterval = 20 * time.Millisecond }).nodes[0]
	settings := []api.SettingChange{{Name: "cleanup.policy", Value: "compact"}}
	for _, name := range []string{"t", "filler"} {
		require.Equal(t, []string{""},
			n.dial().change(api.TopicChange{Op: api.CreateTopic, Name: name, Partitions: 1, Settings: settings}))
	}
	const partition, filler = 1, 2
	var records []storage.Record
	for _, key := range []string{"a", "b", "c"} {
		records = append(records, storage.Record{Key: []byte(key), Value: []byte(key)})
	}
	n.appendBatch(partition, batch.Append(nil, records, 1))
	a := newAPI(t, n.addr)
	a.settle(http.StatusOK, "reject", "", a.receive("t", 3, "0s")...)
	n.awaitCompacted(filler, n.appendBatch(partition, batch.Append(nil, records[1:2], 1)))
	result := a.redrive()
	require.Equal(t, "[{t 0 [{0 0 rejected} {2 2 rejected}]}]", fmt.Sprint(result.Jobs.Partitions))
	require.Equal(t, "[{t 0 [{1 1 rejected}]}]", fmt.Sprint(result.Removed.Partitions))
}

func TestPermissionsOnFailedJobs(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	a := newAPI(t, c.led.addr)
	for _, topic := range []string{"mine", "theirs"} {
		a.as("root").settle(http.StatusOK, "reject", "", a.as("root").receive(topic, 1, "0s")...)
	}
	listed := a.as("reader").want(http.StatusOK, "GET /v1/queues/g/failed", "")
	require.Contains(t, listed, "mine")
	require.NotContains(t, listed, "theirs")
	routes := []string{"POST /v1/queues/g/redrive", "POST /v1/queues/g/forget"}
	for _, route := range routes {
		a.as("reader").want(http.StatusForbidden, route, `{}`)
		a.as("reader").want(http.StatusForbidden, route, `{"topic":"theirs"}`)
		a.as("writer").want(http.StatusForbidden, route, `{"topic":"mine"}`)
		a.as("reader").want(http.StatusOK, route, `{"topic":"mine"}`)
	}
	require.Equal(t, 1, c.led.Status().DroppedJobs)
	require.NoError(t, c.root.Revoke(t.Context(), "User:reader", readAllGroups))
	a.as("reader").want(http.StatusForbidden, "GET /v1/queues/g/failed", "")
	for _, route := range routes {
		a.as("reader").want(http.StatusForbidden, route, `{"topic":"mine"}`)
	}
}

func TestJobsThatExpireWithoutAWorkerAreCounted(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1).nodes[0]
	a := newAPI(t, n.addr)
	require.Empty(t, a.receive("default", 1, "0s"))
	a.put("default", 0, "job")
	var before kadm.Offsets
	before.AddOffset("default", 0, 1, -1)
	admin := kadm.NewClient(kafkaClient(t, n.addr))
	_, err := admin.DeleteRecords(t.Context(), before)
	require.NoError(t, err)
	n.eventually("the counter", func() error {
		return errorUnless(strings.Contains(a.want(http.StatusOK, "GET /metrics", ""), `zue_queue_dropped_records_total{reason="expired"} 1`))
	})

	// A group that is moved before the log start offset has lost nothing.
	var zero kadm.Offsets
	zero.AddOffset("default", 0, 0, -1)
	_, err = admin.AlterShareGroupOffsets(t.Context(), "new", zero)
	require.NoError(t, err)
	require.JSONEq(t, `{"jobs":{"count":0},"unlisted":0}`, a.want(http.StatusOK, "GET /v1/queues/new/failed", ""))
}
