package server

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/coordinator"
)

// requireStatus checks the status of the group g, and that its problems have the texts, both in the list and in the
// group's description. Without texts, it must have no problems.
func (a *httpAPI) requireStatus(want string, texts ...string) {
	a.t.Helper()
	type health struct {
		Status   string
		Problems []string
	}
	listed := getJSON[struct{ Groups []health }](a, "/v1/groups?search=g").Groups[0]
	for _, got := range []health{listed, getJSON[health](a, "/v1/groups/g")} {
		require.Equal(a.t, want, got.Status, got.Problems)
		require.Equal(a.t, len(texts) == 0, len(got.Problems) == 0, got.Problems)
		for _, text := range texts {
			require.Contains(a.t, strings.Join(got.Problems, "\n"), text)
		}
	}
}

func lagsOf(c *coordinator.Coordinator) []coordinator.Lag {
	lags, _ := c.Lags()
	return lags
}

// see checks that the response to a GET request has the texts.
func (a *httpAPI) see(path string, texts ...string) {
	a.t.Helper()
	response := a.want(http.StatusOK, "GET "+path, "")
	for _, text := range texts {
		require.Contains(a.t, response, text)
	}
}

func (a *apiBubble) kafka(options ...kgo.Opt) *kgo.Client {
	dial := kgo.Dialer(func(context.Context, string, string) (net.Conn, error) { return a.dial(), nil })
	root := kgo.SASL(scram.Auth{User: "root", Pass: passwordOf("root")}.AsSha256Mechanism())
	return kafkaClient(a.t.(*testing.T), "127.0.0.1:1", append(options, dial, root)...)
}

// openTransaction appends one record to the topic default in a transaction, which it leaves open.
func (a *apiBubble) openTransaction(id string) *kgo.Client {
	producer := a.kafka(kgo.TransactionalID(id), kgo.TransactionTimeout(10*time.Minute))
	require.NoError(a.t, producer.BeginTransaction())
	require.NoError(a.t, producer.ProduceSync(context.Background(), &kgo.Record{Topic: "default"}).FirstErr())
	return producer
}

func TestGroupBehindOpenTransaction(t *testing.T) {
	for name, createGroup := range map[string]func(*apiBubble){
		"consumer group": func(a *apiBubble) { a.resetGroup("g", "default", "earliest") },
		"share group":    func(a *apiBubble) { a.receive("default", 1, "0s") },
	} {
		t.Run(name, func(t *testing.T) {
			inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
				createGroup(a)
				// The group cannot move past this record, which it never gets, by committing what it has read.
				require.NoError(t, a.openTransaction("aborted").EndTransaction(t.Context(), kgo.TryAbort))
				producer := a.openTransaction("forgotten")
				a.putAged("default", 0, make([]int, 1000)...)
				a.requireStatus("keeping_up") // most transactions end in a moment

				time.Sleep(21 * time.Second) // the status of the cluster has a sample from up to 10 s ago
				a.requireStatus("blocked", "1001 records", `open transaction "forgotten"`)
				a.see("/v1/cluster", "open transactions block 1 group")
				a.see("/v1/groups/g", `"end_offset":1002,"lag":1002`, `"blocked":1001`, `"blocked_by":"forgotten"`)
				a.see("/metrics", `zue_group_lag_records{group="g",topic="default"} 100`,
					`zue_group_blocked_records{group="g",topic="default"} 1001`)

				reader := a.addUser("reader", "describe", "group:g")
				a.grant("User:reader", "describe", "default")
				reader.requireStatus("blocked", "open transaction")
				require.NotContains(t, reader.want(http.StatusOK, "GET /v1/groups/g", ""), "forgotten")

				require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryCommit))
				a.requireStatus("keeping_up")
				require.NotContains(t, a.want(http.StatusOK, "GET /v1/cluster", ""), "transactions block")
			})
		})
	}
}

func TestUncommittedReaderIsNotBlocked(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.openTransaction("open")
		a.putAged("default", 0, 0, 0)
		conn := a.dial()
		authenticateKafka(t, conn, "root")
		require.NoError(t, commitOffset(t, conn, "g", 2))
		time.Sleep(time.Minute)
		a.requireStatus("stopped")
		require.NoError(t, commitOffset(t, conn, "g", 3))
		a.requireStatus("up_to_date")
		require.Contains(t, a.want(http.StatusOK, "POST /v1/groups/g/reset", `{"shift":0}`), `"from":3,"to":3`)
		require.NoError(t, commitOffset(t, conn, "g", 4))
		a.requireStatus("unknown", "past the end of 1 partition")
	})
}

func TestNewConsumerBehindOpenTransaction(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.openTransaction("forgotten")
		a.putAged("default", 0, make([]int, 1000)...)
		a.kafka(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("default"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
		time.Sleep(30 * time.Second)
		a.requireStatus("blocked", "1001 records", "forgotten")
		a.see("/v1/groups/g", `"end_offset":1001,"blocked":1001,"blocked_by":"forgotten"`)
		a.see("/v1/cluster", "open transactions block 1 group")
	})
}

func TestStalledGroupIsAProblem(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.resetGroup("g", "default", "earliest")
		a.kafka(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("default"), kgo.DisableAutoCommit())
		time.Sleep(2 * time.Minute)
		a.putAged("default", 0, 3600)
		a.requireStatus("behind") // the record is old, but has only just arrived
		time.Sleep(2 * time.Minute)
		a.requireStatus("stalled", "makes no progress")
	})
}

func TestPartitionsWithoutCommits(t *testing.T) {
	for name, protocol := range map[string]kgo.Opt{"classic": kgo.ClientID("c"), "consumer": kgo.ServerSideBalancer()} {
		t.Run(name, func(t *testing.T) {
			inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
				a.want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":3}`)
				a.putAged("t", 0, 0)
				a.putAged("t", 1, 0, 0)
				member := a.kafka(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"), kgo.DisableAutoCommit(), protocol)
				require.NoError(t, member.PollFetches(t.Context()).Err())
				a.requireStatus("no_commits")
				a.see("/metrics", `zue_group_uncommitted_partitions{group="g"} 2`)
				a.see("/v1/groups?topic=t", `"count":1`)
				a.addUser("stranger", "describe", "group:g").requireStatus("unknown")

				require.NoError(t, member.CommitRecords(t.Context(), &kgo.Record{Topic: "t", LeaderEpoch: -1}))
				const rows = `"uncommitted":[{"topic":"t","partition":1,"start_offset":0,"end_offset":2},` +
					`{"topic":"t","partition":2,"start_offset":0,"end_offset":0}]`
				a.see("/v1/groups/g", rows, `"uncommitted_partitions":1`)
				member.Close() // as if it had crashed on the first record of partition 1
				a.requireStatus("no_commits")
				a.want(http.StatusOK, "POST /v1/topics/t/trim", `{"partition":1,"before":2}`)
				a.requireStatus("no_commits")
				a.want(http.StatusOK, "POST /v1/groups/g/reset", `{"topic":"t","partitions":[1],"to":"latest"}`)
				a.requireStatus("up_to_date") // partition 2 is empty
			})
		})
	}
}

func TestGroupLosesRecords(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":1,"settings":{"retention.ms":"8d"}}`)
		a.putAged("t", 0, make([]int, 1000)...)
		a.resetGroup("g", "t", "10")
		a.want(http.StatusOK, "POST /v1/topics/t/trim", `{"partition":0,"before":10}`)
		a.requireStatus("keeping_up")

		a.want(http.StatusNoContent, "PATCH /v1/topics/t", `{"settings":{"retention.ms":"1min"}}`)
		time.Sleep(10 * time.Minute)
		a.requireStatus("lost_records", "990 records")
		a.see("/v1/groups/g", `"lost":990`)
		a.see("/metrics", `zue_group_lost_records{group="g"} 990`)
		a.see("/v1/cluster", "groups have lost 990 records")

		a.want(http.StatusOK, "POST /v1/groups/g/reset", `{"shift":0}`)
		a.requireStatus("up_to_date")
		require.NotContains(t, a.want(http.StatusOK, "GET /v1/cluster", ""), "have lost")
	})
}

func TestDeadLettersThatCannotBeWritten(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.want(http.StatusNoContent, "PATCH /v1/groups/g/settings", `{"settings":{"errors.deadletterqueue.topic.name":"secret"}}`)
		a.putAged("default", 0, 0, 0, 0)
		a.settle(http.StatusOK, "reject", "", a.receive("default", 3, "0s")...)
		time.Sleep(2 * time.Minute)
		a.requireStatus("failed_jobs", "dead letters of 3 failed jobs", "secret", "does not exist")

		reader := a.addUser("reader", "describe", "group:g")
		a.grant("User:reader", "describe", "default")
		reader.requireStatus("failed_jobs", "dead letters of 3 failed jobs")
		require.NotContains(t, reader.want(http.StatusOK, "GET /v1/groups", ""), "secret")

		a.want(http.StatusCreated, "POST /v1/topics", `{"name":"secret"}`)
		time.Sleep(5 * time.Second)
		a.requireStatus("failed_jobs")
		a.see("/v1/groups/g", `"failed_jobs":3`)
	})
}

func TestQueueWithLongJob(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.want(http.StatusNoContent, "PATCH /v1/groups/g/settings", `{"settings":{"share.record.lock.duration.ms":"10min"}}`)
		a.putAged("default", 0, 0)
		jobs := a.receive("default", 1, "0s")
		time.Sleep(2 * time.Minute)
		a.requireStatus("working")
		a.see("/metrics", `zue_queue_locked_records{group="g",topic="default"} 1`)

		a.settle(http.StatusOK, "release", `,"delay":"5min"`, jobs...)
		time.Sleep(2 * time.Minute)
		a.requireStatus("waiting_to_retry")
		time.Sleep(5 * time.Minute)
		a.requireStatus("stopped")
	})
}

func TestResetPreview(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		preview := func(group, to string, unread, repeated, skipped, failed int) {
			t.Helper()
			request := fmt.Sprintf(`{"topic":"default","to":%q,"create":true,"dry_run":true}`, to)
			require.Contains(t, a.want(http.StatusOK, "POST /v1/groups/"+group+"/reset", request), fmt.Sprintf(
				`"effect":{"lag":%d,"repeated":%d,"skipped":%d,"cleared_failed_jobs":%d}`, unread, repeated, skipped, failed))
		}
		a.putAged("default", 0, make([]int, 500)...)
		jobs := a.receive("default", 500, "0s")
		a.settle(http.StatusOK, "release", "", jobs[0])
		a.settle(http.StatusOK, "reject", "", jobs[1], jobs[300])
		a.settle(http.StatusOK, "accept", "", append(jobs[2:300:300], jobs[301:]...)...)
		preview("g", "earliest", 500, 499, 0, 2)
		preview("g", "100", 400, 400, 1, 1)
		a.putAged("default", 0, make([]int, 100)...)
		preview("g", "latest", 0, 0, 101, 0)

		preview("new", "earliest", 600, 0, 0, 0)
		preview("new", "550", 50, 0, 550, 0)
		a.resetGroup("c", "default", "10")
		preview("c", "earliest", 600, 10, 0, 0)
		a.want(http.StatusOK, "POST /v1/topics/default/trim", `{"partition":0,"before":200}`)
		preview("c", "latest", 0, 0, 400, 0) // the trimmed records are not for the reset to skip
	})
}

func TestGroupsByStatusAndTime(t *testing.T) {
	inAPIBubble(t, MemberOptions{}, func(t *testing.T, a *apiBubble) {
		a.putAged("default", 0, 900)
		for _, topic := range []string{"new", "trimmed"} {
			a.want(http.StatusCreated, "POST /v1/topics", `{"name":"`+topic+`","partitions":1}`)
			a.putAged(topic, 0, 5, 4, 3)
		}
		a.resetGroup("a-close", "new", "earliest")
		a.resetGroup("b-done", "default", "latest")
		a.resetGroup("c-lost", "trimmed", "earliest")
		a.resetGroup("d-stopped", "default", "earliest")
		a.want(http.StatusOK, "POST /v1/topics/trimmed/trim", `{"partition":0,"before":1}`)
		for query, want := range map[string]string{
			"sort=status&descending=true":           "c-lost d-stopped a-close b-done",
			"sort=lag_time&descending=true":         "d-stopped a-close c-lost b-done",
			"sort=lag_time&descending=true&limit=1": "d-stopped",
			"sort=status&skip=2":                    "d-stopped c-lost",
		} {
			var names []string
			for _, g := range getJSON[api.GroupList](a.httpAPI, "/v1/groups?"+query).Groups {
				names = append(names, g.Name)
			}
			require.Equal(t, want, strings.Join(names, " "), query)
		}
	})
}
