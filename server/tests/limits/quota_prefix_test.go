package server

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
	"github.com/zue-log/zue/storage/batch"
)

// fillQuota appends records of testValueBytes to a topic until it is refused, and returns their number.
func fillQuota(a *httpAPI, topic string) (records int) {
	for ; records < 100; records++ {
		status, text := a.call("POST /v1/topics/"+topic+"/records", `{"records":[{"value":"`+greedyValue+`"}]}`)
		if status != http.StatusOK {
			assert.Contains(a.t, text, "urn:zue:problem:quota-exceeded")
			break
		}
	}
	return records
}

// awaitQuotaFor waits until exactly this many further records have filled a quota.
func (c *secureCluster) awaitQuotaFor(a *httpAPI, topic string, records int) {
	c.t.Helper()
	c.eventually("free quota", func() error {
		records -= fillQuota(a, topic)
		return errorUnless(records <= 0)
	})
	require.Zero(c.t, records)
}

func TestStoredBytesOnEachPathAndAfterFailover(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 3, false)
	setQuota(t, c.root, api.QuotaEntity{Prefix: "mi"}, api.StoredBytes, 10*testValueBytes)
	setQuota(t, c.root, api.QuotaEntity{Prefix: "mine"}, api.StoredBytes, 1<<40) // does not lift the other quota
	setQuota(t, c.root, api.QuotaEntity{Prefix: "_"}, api.StoredBytes, 1)
	root, mine := newAPI(t, c.followers(c.led)[0].addr).as("root"), c.partitions["mine"]
	p := c.connectAs(c.led, "writer")
	id := p.producer()
	stored := produced(id, 0, 0, "stored").to(mine)
	first := p.batch(stored).First
	var accepted atomic.Int64
	var wg sync.WaitGroup
	for range 16 {
		wg.Go(func() { accepted.Add(int64(fillQuota(root, "mine"))) })
	}
	wg.Wait()
	c.awaitQuotaFor(root, "mine", 10-int(accepted.Load()))

	c.led.stop()
	c.led = c.leader()
	require.Zero(t, fillQuota(root, "mine"))
	p = c.connectAs(c.led, "writer")
	require.Equal(t, first, p.batch(stored).First, "a retry of a stored batch succeeds")
	for _, b := range []oneBatch{greedyBatch, produced(id, 0, 1, "next"), produced(id, 0, 2, "pipelined")} {
		p.sendBatch(b.to(mine))
		require.Contains(t, p.refused(wire.CodeQuotaExceeded), `prefix "mi"`)
	}
	p.send(singleRecord{partition: mine})
	p.refused(wire.CodeQuotaExceeded)
	require.ErrorIs(t, c.kafka("writer").ProduceSync(ctx, &kgo.Record{Topic: "mine"}).FirstErr(), kerr.PolicyViolation)
	transaction := c.kafka("root", kgo.TransactionalID("t"))
	require.NoError(t, transaction.BeginTransaction())
	require.NoError(t, transaction.ProduceSync(ctx, &kgo.Record{Topic: "default"}).FirstErr())
	require.ErrorIs(t, transaction.ProduceSync(ctx, &kgo.Record{Topic: "mine"}).FirstErr(), kerr.PolicyViolation)
	require.NoError(t, transaction.EndTransaction(ctx, kgo.TryAbort))

	require.NoError(t, configureGroup(t, c.kafka("root"), "errors.deadletterqueue.topic.name=mine"))
	jobs := root.receive("theirs", 1, "0")
	root.settle(http.StatusInsufficientStorage, "accept", `,"appends":[{"topic":"mine","records":[{"value":"v"}]}]`, jobs...)
	root.settle(http.StatusOK, "reject", "", jobs...)
	groups := c.led.current.groups
	require.Equal(t, 1, groups.UnwrittenDeadLetters()["g"])
	require.Regexp(t, `zue_prefix_quota_used{prefix="mi",quota="stored_bytes"} 20\d{4}\n`,
		root.want(http.StatusOK, "GET /metrics", ""))

	root.want(http.StatusOK, "POST /v1/topics/mine/trim", `{"partition":0,"before":5}`)
	c.eventually("the dead letter", func() error { return errorUnless(len(groups.UnwrittenDeadLetters()) == 0) })
	p.batch(produced(id, 0, 1, "next").to(mine))
	c.awaitQuotaFor(root, "mine", 3)
}

func TestRemovingRecordsDoesNotEvadeStoredBytes(t *testing.T) {
	t.Parallel()
	var tight atomic.Bool
	c := startSecure(t, 1, false, func(o *broker.Options) { o.DiskTight = tight.Load })
	root, p := newAPI(t, c.led.addr).as("root"), c.connectAs(c.led, "root")
	// Setting the quota makes the next append measure the prefix.
	quota := int64(5 * testValueBytes)
	remeasure := func() {
		quota++
		setQuota(t, c.root, api.QuotaEntity{Prefix: "a"}, api.StoredBytes, quota)
	}
	remeasure()
	a := p.create("a", 1)[0]
	p.batch(encoded(batch.CodecNone, make([]string, 1000)...).to(a))
	require.Equal(t, 5, fillQuota(root, "a"))
	p.trim("a", 0, 1000)
	remeasure()
	require.Zero(t, fillQuota(root, "a"), "the trim has removed most records, but few bytes")

	tight.Store(true)
	p.trim("a", 0, 1005)
	remeasure()
	p.sendBatch(greedyBatch.to(a))
	require.Contains(t, p.refused(wire.CodeOverloaded), "still on the disk")
	require.NoError(t, c.root.DeleteTopics(t.Context(), "a"))
	p.create("ab", 1)
	remeasure()
	root.want(http.StatusServiceUnavailable, "POST /v1/topics/ab/records", `{"records":[{"value":"v"}]}`)
	tight.Store(false)
	require.Equal(t, 5, fillQuota(root, "ab"))
}

func TestPartitionQuota(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 3, false)
	setQuota(t, c.root, api.QuotaEntity{Prefix: "mine"}, api.PartitionCount, 8)
	var created atomic.Int64
	var wg sync.WaitGroup
	for i := range 9 {
		wg.Go(func() {
			body := fmt.Sprintf(`{"name":"mine%d","partitions":2}`, i)
			if status, _ := newAPI(t, c.nodes[i%3].addr).as("root").call("POST /v1/topics", body); status == 201 {
				created.Add(1)
			}
		})
	}
	wg.Wait()
	require.EqualValues(t, 3, created.Load())

	c.led.stop()
	c.led = c.leader()
	p := c.connectAs(c.led, "root")
	create := func(name string) api.TopicChange {
		return api.TopicChange{Op: api.CreateTopic, Name: name, Partitions: 1}
	}
	grow := api.TopicChange{Op: api.GrowTopic, Name: "mine", Partitions: 2}
	require.Equal(t, []string{"", "quota_exceeded", "topic_exists", ""},
		p.change(create("mine-a"), create("mine-b"), create("mine"), create("other")))
	require.Equal(t, []string{"quota_exceeded"}, p.change(grow))
	results, err := kadm.NewClient(c.kafka("root")).ValidateCreateTopics(ctx, 1, -1, nil, "mine-b")
	require.NoError(t, err)
	require.ErrorIs(t, results["mine-b"].Err, kerr.PolicyViolation)
	require.Contains(t, results["mine-b"].ErrMessage, `prefix "mine" would have 9 partitions`)
	require.ErrorIs(t, c.kafka("root").ProduceSync(ctx, &kgo.Record{Topic: "mine-auto"}).FirstErr(), kerr.PolicyViolation)
	p.change(api.TopicChange{Op: api.DeleteTopic, Name: "mine-a"})
	require.Equal(t, []string{""}, p.change(grow))
}
