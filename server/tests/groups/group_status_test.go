package groups_test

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
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
)

// requireStatus checks the status of the group g, and that its problems have the texts, both in the list and in the
// group's description. Without texts, it must have no problems.
func requireStatus(a *servertest.API, want string, texts ...string) {
	a.T.Helper()
	type health struct {
		Status   string
		Problems []string
	}
	listed := servertest.GetJSON[struct{ Groups []health }](a, "/v1/groups?search=g").Groups[0]
	for _, got := range []health{listed, servertest.GetJSON[health](a, "/v1/groups/g")} {
		require.Equal(a.T, want, got.Status, got.Problems)
		require.Equal(a.T, len(texts) == 0, len(got.Problems) == 0, got.Problems)
		for _, text := range texts {
			require.Contains(a.T, strings.Join(got.Problems, "\n"), text)
		}
	}
}

// seeGroup checks that the response to a GET request has the texts.
func seeGroup(a *servertest.API, path string, texts ...string) {
	a.T.Helper()
	response := a.Want(http.StatusOK, "GET "+path, "")
	for _, text := range texts {
		require.Contains(a.T, response, text)
	}
}

func kafkaIn(a *servertest.APIBubble, options ...kgo.Opt) *kgo.Client {
	dial := kgo.Dialer(func(context.Context, string, string) (net.Conn, error) { return a.Dial(), nil })
	root := kgo.SASL(scram.Auth{User: "root", Pass: servertest.PasswordOf("root")}.AsSha256Mechanism())
	return servertest.KafkaClient(a.T.(*testing.T), "127.0.0.1:1", append(options, dial, root)...)
}

// openTransactionIn appends one record to the topic default in a transaction, which it leaves open.
func openTransactionIn(a *servertest.APIBubble, id string) *kgo.Client {
	producer := kafkaIn(a, kgo.TransactionalID(id), kgo.TransactionTimeout(10*time.Minute))
	require.NoError(a.T, producer.BeginTransaction())
	require.NoError(a.T, producer.ProduceSync(context.Background(), &kgo.Record{Topic: "default"}).FirstErr())
	return producer
}

func TestGroupBehindOpenTransaction(t *testing.T) {
	for name, createGroup := range map[string]func(*servertest.APIBubble){
		"consumer group": func(a *servertest.APIBubble) { a.ResetGroup("g", "default", "earliest") },
		"share group":    func(a *servertest.APIBubble) { a.Receive("default", 1, "0s") },
	} {
		t.Run(name, func(t *testing.T) {
			servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
				createGroup(a)
				// The group cannot move past this record, which it never gets, by committing what it has read.
				require.NoError(t, openTransactionIn(a, "aborted").EndTransaction(t.Context(), kgo.TryAbort))
				producer := openTransactionIn(a, "forgotten")
				putAged(a.API, "default", 0, make([]int, 1000)...)
				requireStatus(a.API, "keeping_up") // most transactions end in a moment

				time.Sleep(21 * time.Second) // the status of the cluster has a sample from up to 10 s ago
				requireStatus(a.API, "blocked", "1001 records", `open transaction "forgotten"`)
				seeGroup(a.API, "/v1/cluster", "open transactions block 1 group")
				seeGroup(a.API, "/v1/groups/g", `"end_offset":1002,"lag":1002`, `"blocked":1001`,
					`"blocked_by":"forgotten"`)
				seeGroup(a.API, "/metrics", `zue_group_lag_records{group="g",topic="default"} 100`,
					`zue_group_blocked_records{group="g",topic="default"} 1001`)

				reader := a.AddUser("reader", "describe", "group:g")
				a.Grant("User:reader", "describe", "default")
				requireStatus(reader, "blocked", "open transaction")
				require.NotContains(t, reader.Want(http.StatusOK, "GET /v1/groups/g", ""), "forgotten")

				require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryCommit))
				requireStatus(a.API, "keeping_up")
				require.NotContains(t, a.Want(http.StatusOK, "GET /v1/cluster", ""), "transactions block")
			})
		})
	}
}

func TestUncommittedReaderIsNotBlocked(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		openTransactionIn(a, "open")
		putAged(a.API, "default", 0, 0, 0)
		conn := a.Dial()
		servertest.AuthenticateKafka(t, conn, "root")
		require.NoError(t, servertest.CommitOffset(t, conn, "g", 2))
		time.Sleep(time.Minute)
		requireStatus(a.API, "stopped")
		require.NoError(t, servertest.CommitOffset(t, conn, "g", 3))
		requireStatus(a.API, "up_to_date")
		require.Contains(t, a.Want(http.StatusOK, "POST /v1/groups/g/reset", `{"shift":0}`), `"from":3,"to":3`)
		require.NoError(t, servertest.CommitOffset(t, conn, "g", 4))
		requireStatus(a.API, "unknown", "past the end of 1 partition")
	})
}

func TestNewConsumerBehindOpenTransaction(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		openTransactionIn(a, "forgotten")
		putAged(a.API, "default", 0, make([]int, 1000)...)
		kafkaIn(a, kgo.ConsumerGroup("g"), kgo.ConsumeTopics("default"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
		time.Sleep(30 * time.Second)
		requireStatus(a.API, "blocked", "1001 records", "forgotten")
		seeGroup(a.API, "/v1/groups/g", `"end_offset":1001,"blocked":1001,"blocked_by":"forgotten"`)
		seeGroup(a.API, "/v1/cluster", "open transactions block 1 group")
	})
}

func TestStalledGroupIsAProblem(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		a.ResetGroup("g", "default", "earliest")
		kafkaIn(a, kgo.ConsumerGroup("g"), kgo.ConsumeTopics("default"), kgo.DisableAutoCommit())
		time.Sleep(2 * time.Minute)
		putAged(a.API, "default", 0, 3600)
		requireStatus(a.API, "behind") // the record is old, but has only just arrived
		time.Sleep(2 * time.Minute)
		requireStatus(a.API, "stalled", "makes no progress")
	})
}

func TestPartitionsWithoutCommits(t *testing.T) {
	for name, protocol := range map[string]kgo.Opt{"classic": kgo.ClientID("c"), "consumer": kgo.ServerSideBalancer()} {
		t.Run(name, func(t *testing.T) {
			servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
				a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":3}`)
				putAged(a.API, "t", 0, 0)
				putAged(a.API, "t", 1, 0, 0)
				member := kafkaIn(a, kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"), kgo.DisableAutoCommit(), protocol)
				require.NoError(t, member.PollFetches(t.Context()).Err())
				requireStatus(a.API, "no_commits")
				seeGroup(a.API, "/metrics", `zue_group_uncommitted_partitions{group="g"} 2`)
				seeGroup(a.API, "/v1/groups?topic=t", `"count":1`)
				requireStatus(a.AddUser("stranger", "describe", "group:g"), "unknown")

				require.NoError(t, member.CommitRecords(t.Context(), &kgo.Record{Topic: "t", LeaderEpoch: -1}))
				const rows = `"uncommitted":[{"topic":"t","partition":1,"start_offset":0,"end_offset":2},` +
					`{"topic":"t","partition":2,"start_offset":0,"end_offset":0}]`
				seeGroup(a.API, "/v1/groups/g", rows, `"uncommitted_partitions":1`)
				member.Close() // as if it had crashed on the first record of partition 1
				requireStatus(a.API, "no_commits")
				a.Want(http.StatusOK, "POST /v1/topics/t/trim", `{"partition":1,"before":2}`)
				requireStatus(a.API, "no_commits")
				a.Want(http.StatusOK, "POST /v1/groups/g/reset", `{"topic":"t","partitions":[1],"to":"latest"}`)
				requireStatus(a.API, "up_to_date") // partition 2 is empty
			})
		})
	}
}

func TestGroupLosesRecords(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":1,"settings":{"retention.ms":"8d"}}`)
		putAged(a.API, "t", 0, make([]int, 1000)...)
		a.ResetGroup("g", "t", "10")
		a.Want(http.StatusOK, "POST /v1/topics/t/trim", `{"partition":0,"before":10}`)
		requireStatus(a.API, "keeping_up")

		a.Want(http.StatusNoContent, "PATCH /v1/topics/t", `{"settings":{"retention.ms":"1min"}}`)
		time.Sleep(10 * time.Minute)
		requireStatus(a.API, "lost_records", "990 records")
		seeGroup(a.API, "/v1/groups/g", `"lost":990`)
		seeGroup(a.API, "/metrics", `zue_group_lost_records{group="g"} 990`)
		seeGroup(a.API, "/v1/cluster", "groups have lost 990 records")

		a.Want(http.StatusOK, "POST /v1/groups/g/reset", `{"shift":0}`)
		requireStatus(a.API, "up_to_date")
		require.NotContains(t, a.Want(http.StatusOK, "GET /v1/cluster", ""), "have lost")
	})
}

func TestDeadLettersThatCannotBeWritten(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		a.Want(http.StatusNoContent, "PATCH /v1/groups/g/settings",
			`{"settings":{"errors.deadletterqueue.topic.name":"secret"}}`)
		putAged(a.API, "default", 0, 0, 0, 0)
		a.Settle(http.StatusOK, "reject", "", a.Receive("default", 3, "0s")...)
		time.Sleep(2 * time.Minute)
		requireStatus(a.API, "failed_jobs", "dead letters of 3 failed jobs", "secret", "does not exist")

		reader := a.AddUser("reader", "describe", "group:g")
		a.Grant("User:reader", "describe", "default")
		requireStatus(reader, "failed_jobs", "dead letters of 3 failed jobs")
		require.NotContains(t, reader.Want(http.StatusOK, "GET /v1/groups", ""), "secret")

		a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"secret"}`)
		time.Sleep(5 * time.Second)
		requireStatus(a.API, "failed_jobs")
		seeGroup(a.API, "/v1/groups/g", `"failed_jobs":3`)
	})
}

func TestQueueWithLongJob(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		a.Want(http.StatusNoContent, "PATCH /v1/groups/g/settings",
			`{"settings":{"share.record.lock.duration.ms":"10min"}}`)
		putAged(a.API, "default", 0, 0)
		jobs := a.Receive("default", 1, "0s")
		time.Sleep(2 * time.Minute)
		requireStatus(a.API, "working")
		seeGroup(a.API, "/metrics", `zue_queue_locked_records{group="g",topic="default"} 1`)

		a.Settle(http.StatusOK, "release", `,"delay":"5min"`, jobs...)
		time.Sleep(2 * time.Minute)
		requireStatus(a.API, "waiting_to_retry")
		time.Sleep(5 * time.Minute)
		requireStatus(a.API, "stopped")
	})
}

func TestResetPreview(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		preview := func(group, to string, unread, repeated, skipped, failed int) {
			t.Helper()
			request := fmt.Sprintf(`{"topic":"default","to":%q,"create":true,"dry_run":true}`, to)
			require.Contains(t, a.Want(http.StatusOK, "POST /v1/groups/"+group+"/reset", request), fmt.Sprintf(
				`"effect":{"lag":%d,"repeated":%d,"skipped":%d,"cleared_failed_jobs":%d}`, unread, repeated, skipped, failed))
		}
		putAged(a.API, "default", 0, make([]int, 500)...)
		jobs := a.Receive("default", 500, "0s")
		a.Settle(http.StatusOK, "release", "", jobs[0])
		a.Settle(http.StatusOK, "reject", "", jobs[1], jobs[300])
		a.Settle(http.StatusOK, "accept", "", append(jobs[2:300:300], jobs[301:]...)...)
		preview("g", "earliest", 500, 499, 0, 2)
		preview("g", "100", 400, 400, 1, 1)
		putAged(a.API, "default", 0, make([]int, 100)...)
		preview("g", "latest", 0, 0, 101, 0)

		preview("new", "earliest", 600, 0, 0, 0)
		preview("new", "550", 50, 0, 550, 0)
		a.ResetGroup("c", "default", "10")
		preview("c", "earliest", 600, 10, 0, 0)
		a.Want(http.StatusOK, "POST /v1/topics/default/trim", `{"partition":0,"before":200}`)
		preview("c", "latest", 0, 0, 400, 0) // the trimmed records are not for the reset to skip
	})
}

func TestGroupsByStatusAndTime(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, a *servertest.APIBubble) {
		putAged(a.API, "default", 0, 900)
		for _, topic := range []string{"new", "trimmed"} {
			a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"`+topic+`","partitions":1}`)
			putAged(a.API, topic, 0, 5, 4, 3)
		}
		a.ResetGroup("a-close", "new", "earliest")
		a.ResetGroup("b-done", "default", "latest")
		a.ResetGroup("c-lost", "trimmed", "earliest")
		a.ResetGroup("d-stopped", "default", "earliest")
		a.Want(http.StatusOK, "POST /v1/topics/trimmed/trim", `{"partition":0,"before":1}`)
		for query, want := range map[string]string{
			"sort=status&descending=true":           "c-lost d-stopped a-close b-done",
			"sort=lag_time&descending=true":         "d-stopped a-close c-lost b-done",
			"sort=lag_time&descending=true&limit=1": "d-stopped",
			"sort=status&skip=2":                    "d-stopped c-lost",
		} {
			var names []string
			for _, g := range servertest.GetJSON[api.GroupList](a.API, "/v1/groups?"+query).Groups {
				names = append(names, g.Name)
			}
			require.Equal(t, want, strings.Join(names, " "), query)
		}
	})
}
