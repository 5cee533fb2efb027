package http_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// beginWithRecords begins a transaction, and appends n records to a topic.
func beginWithRecords(t *testing.T, producer *kgo.Client, topic string, n int) {
	t.Helper()
	records := make([]*kgo.Record, n)
	for i := range records {
		records[i] = &kgo.Record{Topic: topic, Value: []byte("value")}
	}
	require.NoError(t, producer.BeginTransaction())
	require.NoError(t, producer.ProduceSync(t.Context(), records...).FirstErr())
}

func TestStatusOfTransactions(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, false)
	require.NoError(t, c.Root.Grant(ctx, "User:writer", api.ACL{
		Permission: api.PermissionWrite, Pattern: "transaction:hidden-*",
	}))
	producer := c.Kafka("writer", kgo.TransactionalID("hidden-1"))
	for _, how := range []kgo.TransactionEndTry{kgo.TryCommit, kgo.TryCommit, kgo.TryAbort} {
		beginWithRecords(t, producer, "mine", 1)
		require.NoError(t, producer.EndTransaction(ctx, how))
	}
	beginWithRecords(t, producer, "mine", 1)
	for user, id := range map[string]string{"root": "hidden-1", "writer": "hidden-1", "reader": ""} {
		st, err := servertest.Connect(t, c.Led.Address, c.As(user)).Status(ctx)
		require.NoError(t, err)
		got := st.Transactions
		require.NotNil(t, got.Oldest)
		want := api.TransactionsStatus{
			Oldest: &api.OpenTransaction{ID: id, AgeSeconds: got.Oldest.AgeSeconds, TimeoutSeconds: 40, Partitions: 1},
		}
		if user == "root" {
			want = api.TransactionsStatus{
				IDs: 1, Open: 1, MemoryBytes: got.MemoryBytes, Commits: 2, Aborts: 1, AbortedRanges: 1,
				MaxAbortedRanges: catalog.MaxAborted, Oldest: want.Oldest,
			}
		}
		require.Equal(t, want, got, user)
	}
	a := servertest.NewAPI(t, c.Led.Address)
	require.NotContains(t, a.As("reader").Want(http.StatusOK, "GET /v1/cluster", ""), "hidden-1")
	require.Contains(t, a.As("root").Want(http.StatusOK, "GET /metrics", ""), "zue_open_transactions 1\n")
}

func TestHTTPShowsOnlyCommittedRecords(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	shown := func(query string) (offsets []int) {
		code, body := servertest.Get(t, "http://"+addr+"/v1/topics/default/records?"+query)
		require.Equal(t, http.StatusOK, code, body)
		var got struct{ Records []struct{ Offset int } }
		require.NoError(t, json.Unmarshal([]byte(body), &got))
		for _, r := range got.Records {
			offsets = append(offsets, r.Offset)
		}
		return offsets
	}
	producer := servertest.KafkaClient(t, addr, kgo.TransactionalID("page"))
	transact := func(n int, how kgo.TransactionEndTry) {
		beginWithRecords(t, producer, "default", n)
		require.NoError(t, producer.EndTransaction(t.Context(), how))
	}
	transact(1000, kgo.TryAbort)
	require.Empty(t, shown(""))
	require.Empty(t, shown("order=newest"))
	for range 2 {
		transact(1, kgo.TryCommit)
		transact(999, kgo.TryAbort)
	}
	beginWithRecords(t, producer, "default", 100)
	for query, want := range map[string][]int{
		"order=newest": {2000, 1000}, "order=newest&offset=1951": {1000}, "order=newest&offset=3050": {2000, 1000}, "offset=0": {1000, 2000},
		"since=2001-01-01T00:00:00Z": {1000, 2000}, "offset=2001": nil, "offset=3010": nil,
	} {
		require.Equal(t, want, shown(query), query)
	}
	_, body := servertest.Get(t, "http://"+addr+"/v1/topics?search=default")
	require.Contains(t, body, `"records":3000,`)
}

// Concurrent transactions share entries. Tails on all nodes get each committed record once, and no aborted record.
func TestTailsDuringTransactions(t *testing.T) {
	t.Parallel()
	const producers, rounds, partitions = 4, 40, 3
	c := servertest.StartCluster(t, 3)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	stalled := time.AfterFunc(servertest.Patience, cancel)
	defer stalled.Stop()
	require.NoError(t,
		servertest.Connect(t, c.Leader().Address, client.Options{}).CreateTopics(ctx, partitions, "orders"))
	var tasks sync.WaitGroup
	defer tasks.Wait()
	for i, n := range c.Nodes {
		reader := servertest.Connect(t, n.Address, client.Options{})
		orders, err := reader.Topic(ctx, "orders")
		require.NoError(t, err)
		o := client.TailOptions{MaxBytes: 1 << (9 * i)}
		for _, tail := range []*client.Tail{orders.Tail(nil, o), reader.Log().Tail(0, o)} {
			tasks.Go(func() {
				defer tail.Close()
				for seen := map[string]bool{}; len(seen) < producers*rounds/2*partitions && tail.Next(ctx); {
					r := tail.Record()
					assert.Equal(t, "commit: true", string(r.Value))
					assert.False(t, seen[string(r.Key)])
					seen[string(r.Key)] = true
					stalled.Reset(servertest.Patience)
				}
				assert.NoError(t, tail.Err())
			})
		}
	}
	for id := range producers {
		producer := servertest.KafkaClient(t, c.Leader().Address, kgo.TransactionalID(fmt.Sprint(id)),
			kgo.RecordPartitioner(kgo.ManualPartitioner()))
		tasks.Go(func() {
			for round := range rounds {
				commit := (id+round)%2 == 0
				assert.NoError(t, producer.BeginTransaction())
				for p := range int32(partitions) {
					r := &kgo.Record{
						Topic:     "orders",
						Partition: p,
						Key:       fmt.Append(nil, id, round, p),
						Value:     fmt.Append(nil, "commit: ", commit),
					}
					assert.NoError(t, producer.ProduceSync(ctx, r).FirstErr())
				}
				assert.NoError(t, producer.EndTransaction(ctx, kgo.TransactionEndTry(commit)))
			}
		})
	}
}
