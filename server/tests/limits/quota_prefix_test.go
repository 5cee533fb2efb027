package limits_test

import (
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage/batch"
)

// fillQuota appends records of testValueBytes to a topic until it is refused, and returns their number.
func fillQuota(a *servertest.API, topic string) (records int) {
	for ; records < 100; records++ {
		status, text := a.Call("POST /v1/topics/"+topic+"/records", `{"records":[{"value":"`+greedyValue+`"}]}`)
		if status != http.StatusOK {
			assert.Contains(a.T, text, "urn:zue:problem:quota-exceeded")
			break
		}
	}
	return records
}

// awaitQuotaFor waits until exactly this many further records have filled a quota.
func awaitQuotaFor(c *servertest.SecureCluster, a *servertest.API, topic string, records int) {
	c.T.Helper()
	c.Eventually("free quota", func() error {
		records -= fillQuota(a, topic)
		return servertest.ErrorUnless(records <= 0)
	})
	require.Zero(c.T, records)
}

func TestStoredBytesOnEachPathAndAfterFailover(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{Prefix: "mi"}, api.StoredBytes, 10*testValueBytes)
	// does not lift the other quota
	servertest.SetQuota(t, c.Root, api.QuotaEntity{Prefix: "mine"}, api.StoredBytes, 1<<40)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{Prefix: "_"}, api.StoredBytes, 1)
	root, mine := servertest.NewAPI(t, c.Followers(c.Led)[0].Address).As("root"), c.Partitions["mine"]
	p := c.ConnectAs(c.Led, "writer")
	id := p.Producer()
	stored := servertest.Produced(id, 0, 0, "stored").To(mine)
	first := p.Batch(stored).First
	var accepted atomic.Int64
	var wg sync.WaitGroup
	for range 16 {
		wg.Go(func() { accepted.Add(int64(fillQuota(root, "mine"))) })
	}
	wg.Wait()
	awaitQuotaFor(c, root, "mine", 10-int(accepted.Load()))

	c.Led.Shutdown()
	c.Led = c.Leader()
	require.Zero(t, fillQuota(root, "mine"))
	p = c.ConnectAs(c.Led, "writer")
	require.Equal(t, first, p.Batch(stored).First, "a retry of a stored batch succeeds")
	for _, b := range []servertest.OneBatch{
		greedyBatch, servertest.Produced(id, 0, 1, "next"), servertest.Produced(id, 0, 2, "pipelined"),
	} {
		p.SendBatch(b.To(mine))
		require.Contains(t, p.Refused(wire.CodeQuotaExceeded), `prefix "mi"`)
	}
	p.Send(servertest.SingleRecord{Partition: mine})
	p.Refused(wire.CodeQuotaExceeded)
	require.ErrorIs(t, c.Kafka("writer").ProduceSync(ctx, &kgo.Record{Topic: "mine"}).FirstErr(), kerr.PolicyViolation)
	transaction := c.Kafka("root", kgo.TransactionalID("t"))
	require.NoError(t, transaction.BeginTransaction())
	require.NoError(t, transaction.ProduceSync(ctx, &kgo.Record{Topic: "default"}).FirstErr())
	require.ErrorIs(t, transaction.ProduceSync(ctx, &kgo.Record{Topic: "mine"}).FirstErr(), kerr.PolicyViolation)
	require.NoError(t, transaction.EndTransaction(ctx, kgo.TryAbort))

	require.NoError(t, servertest.ConfigureGroup(t, c.Kafka("root"), "errors.deadletterqueue.topic.name=mine"))
	jobs := root.Receive("theirs", 1, "0")
	root.Settle(http.StatusInsufficientStorage, "accept",
		`,"appends":[{"topic":"mine","records":[{"value":"v"}]}]`, jobs...)
	root.Settle(http.StatusOK, "reject", "", jobs...)
	groups := c.Led.Instance().Groups
	require.Equal(t, 1, groups.UnwrittenDeadLetters()["g"])
	require.Regexp(t, `zue_prefix_quota_used{prefix="mi",quota="stored_bytes"} 20\d{4}\n`,
		root.Want(http.StatusOK, "GET /metrics", ""))

	root.Want(http.StatusOK, "POST /v1/topics/mine/trim", `{"partition":0,"before":5}`)
	c.Eventually("the dead letter", func() error {
		return servertest.ErrorUnless(len(groups.UnwrittenDeadLetters()) == 0)
	})
	p.Batch(servertest.Produced(id, 0, 1, "next").To(mine))
	awaitQuotaFor(c, root, "mine", 3)
}

func TestRemovingRecordsDoesNotEvadeStoredBytes(t *testing.T) {
	t.Parallel()
	var tight atomic.Bool
	c := servertest.StartSecure(t, 1, false, func(o *broker.Options) { o.DiskTight = tight.Load })
	root, p := servertest.NewAPI(t, c.Led.Address).As("root"), c.ConnectAs(c.Led, "root")
	// Setting the quota makes the next append measure the prefix.
	quota := int64(5 * testValueBytes)
	remeasure := func() {
		quota++
		servertest.SetQuota(t, c.Root, api.QuotaEntity{Prefix: "a"}, api.StoredBytes, quota)
	}
	remeasure()
	a := p.Create("a", 1)[0]
	p.Batch(servertest.Encoded(batch.CodecNone, make([]string, 1000)...).To(a))
	require.Equal(t, 5, fillQuota(root, "a"))
	p.Trim("a", 0, 1000)
	remeasure()
	require.Zero(t, fillQuota(root, "a"), "the trim has removed most records, but few bytes")

	tight.Store(true)
	p.Trim("a", 0, 1005)
	remeasure()
	p.SendBatch(greedyBatch.To(a))
	require.Contains(t, p.Refused(wire.CodeOverloaded), "still on the disk")
	require.NoError(t, c.Root.DeleteTopics(t.Context(), "a"))
	p.Create("ab", 1)
	remeasure()
	root.Want(http.StatusServiceUnavailable, "POST /v1/topics/ab/records", `{"records":[{"value":"v"}]}`)
	tight.Store(false)
	require.Equal(t, 5, fillQuota(root, "ab"))
}

func TestPartitionQuota(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{Prefix: "mine"}, api.PartitionCount, 8)
	var created atomic.Int64
	var wg sync.WaitGroup
	for i := range 9 {
		wg.Go(func() {
			body := fmt.Sprintf(`{"name":"mine%d","partitions":2}`, i)
			if status, _ := servertest.NewAPI(t, c.Nodes[i%3].Address).As("root").Call("POST /v1/topics",
				body); status == 201 {
				created.Add(1)
			}
		})
	}
	wg.Wait()
	require.EqualValues(t, 3, created.Load())

	c.Led.Shutdown()
	c.Led = c.Leader()
	p := c.ConnectAs(c.Led, "root")
	create := func(name string) api.TopicChange {
		return api.TopicChange{Op: api.CreateTopic, Name: name, Partitions: 1}
	}
	grow := api.TopicChange{Op: api.GrowTopic, Name: "mine", Partitions: 2}
	require.Equal(t, []string{"", "quota_exceeded", "topic_exists", ""},
		p.Change(create("mine-a"), create("mine-b"), create("mine"), create("other")))
	require.Equal(t, []string{"quota_exceeded"}, p.Change(grow))
	results, err := kadm.NewClient(c.Kafka("root")).ValidateCreateTopics(ctx, 1, -1, nil, "mine-b")
	require.NoError(t, err)
	require.ErrorIs(t, results["mine-b"].Err, kerr.PolicyViolation)
	require.Contains(t, results["mine-b"].ErrMessage, `prefix "mine" would have 9 partitions`)
	require.ErrorIs(t, c.Kafka("root").ProduceSync(ctx, &kgo.Record{Topic: "mine-auto"}).FirstErr(),
		kerr.PolicyViolation)
	p.Change(api.TopicChange{Op: api.DeleteTopic, Name: "mine-a"})
	require.Equal(t, []string{""}, p.Change(grow))
}
