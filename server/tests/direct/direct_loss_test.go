package direct_test

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/servertest"
)

const acceptLossRoute = "POST /v1/topics/orders/accept-loss"

// bundleWith returns the path and the contents of the bundle that has a value.
func (c *directCluster) bundleWith(value string) (path, contents string) {
	for _, path := range c.bundles() {
		data, err := os.ReadFile(path)
		require.NoError(c.T, err)
		if strings.Contains(string(data), value) {
			return path, string(data)
		}
	}
	require.FailNow(c.T, "no bundle has "+value)
	return "", ""
}

// runIntoLoss reads partition 0 of "orders" through the follower until the leader reports a loss with this text.
func (c *directCluster) runIntoLoss(t *testing.T, offset int, text string) {
	t.Helper()
	c.Eventually("the report of "+text, func() error {
		servertest.NewAPI(t, c.follower.Address).
			Call(fmt.Sprint("GET /v1/topics/orders/records?partition=0&offset=", offset), "")
		warnings := strings.Join(health.BucketWarnings(c.led.Status().Bucket), "\n")
		return servertest.ErrorUnless(strings.Contains(warnings, text) && strings.Contains(warnings,
			"topic accept-loss"))
	})
}

func TestLostBundlesCanBePassed(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	ctx, web := t.Context(), servertest.NewAPI(t, c.follower.Address)
	c.produce(t, c.led, "first")
	c.produce(t, c.led, "missing-1", "missing-2")
	c.produce(t, c.led, "missing-3")
	web.Put("orders", 0, "on the disks")
	c.produce(t, c.led, "damaged")
	c.produce(t, c.led, "last")
	path, contents := c.bundleWith("missing-3")
	require.NoError(t, os.Remove(path))
	other, _ := c.bundleWith("missing-1")
	require.NoError(t, os.Remove(other))
	other, intact := c.bundleWith("damaged")
	require.NoError(t, os.WriteFile(other, []byte(strings.Replace(intact, "damaged", "changed", 1)), 0o600))

	c.runIntoLoss(t, 1, `offsets 1 to 3 of topic "orders", partition 0`)
	c.runIntoLoss(t, 5, `offsets 5 to 5 of topic "orders", partition 0`)
	require.Contains(t, servertest.NewAPI(t, c.led.Address).Want(http.StatusOK, "GET /metrics", ""),
		"zue_direct_damaged 1")

	const lost = `{"ranges":[{"partition":0,"first_offset":1,"last_offset":3},
		{"partition":0,"first_offset":5,"last_offset":5}],"records":4}`
	require.JSONEq(t, lost, web.Want(http.StatusOK, acceptLossRoute, `{"dry_run":true}`))
	for _, withoutConsent := range []string{`{}`, `{"records":3}`} {
		_, response := web.Call(acceptLossRoute, withoutConsent)
		require.Contains(t, response, "has lost 4 records")
	}
	web.Want(http.StatusServiceUnavailable, "GET /v1/topics/orders/records?partition=0&offset=1", "")
	require.JSONEq(t, lost, web.Want(http.StatusOK, acceptLossRoute, `{"records":4}`))
	require.JSONEq(t, `{"ranges":[],"records":0}`, web.Want(http.StatusOK, acceptLossRoute, `{"records":4}`))
	c.led.AwaitBucket("no damage", func(b *api.BucketStatus) bool { return b.Tier.Direct.Damage == "" })

	// The leader may still have the bundles in its cache.
	want := []string{"first", "on the disks", "last"}
	require.Equal(t, want, c.follower.Values("orders"))
	require.Equal(t, want, valuesOfLog(c.follower))
	backwards := web.Page("/v1/topics/orders/records?order=newest").Values()
	slices.Reverse(backwards)
	require.Equal(t, want, backwards)
	consumer := servertest.KafkaClient(t, c.follower.Address, kgo.ConsumeTopics("orders"),
		kgo.ClientID("zue_rack="+c.follower.Instance().Options.Rack))
	require.Equal(t, want, consumeValues(t, consumer, len(want)))
	offsets, err := kadm.NewClient(consumer).ListOffsetsAfterMilli(ctx, 0, "orders")
	require.NoError(t, err)
	require.NoError(t, offsets.Error())

	require.NoError(t, os.WriteFile(path, []byte(contents), 0o600))
	c.Eventually("the bundle that was put back", func() error {
		return servertest.ErrorUnless(slices.Contains(c.follower.Values("orders"), "missing-3"))
	})
}

func TestLostBundlesOfTransactionAndAtTheEnd(t *testing.T) {
	t.Parallel()
	c := startDirect(t)
	ctx, web := t.Context(), servertest.NewAPI(t, c.led.Address)
	// Only the follower has the bundles in its cache, and all readers use the leader.
	producer := servertest.KafkaClient(t, c.led.Address, kgo.TransactionalID("t"),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ClientID("zue_rack="+c.follower.Instance().Options.Rack), kgo.ProducerBatchCompression(kgo.NoCompression()))
	require.NoError(t, producer.BeginTransaction())
	began := time.Now().Add(-time.Minute)
	for i, value := range []string{"lost in a transaction", "kept"} {
		at := began.Add(time.Duration(i) * time.Second)
		record := &kgo.Record{Topic: "orders", Value: []byte(value), Timestamp: at}
		require.NoError(t, producer.ProduceSync(ctx, record).FirstErr())
	}
	require.NoError(t, producer.EndTransaction(ctx, kgo.TryCommit))
	c.produce(t, c.follower, "lost at the end")
	for _, value := range []string{"lost in a transaction", "lost at the end"} {
		path, _ := c.bundleWith(value)
		require.NoError(t, os.Remove(path))
	}
	web.Want(http.StatusOK, acceptLossRoute, `{"records":2}`)

	consumer := servertest.KafkaClient(t, c.led.Address, kgo.ConsumeTopics("orders"),
		kgo.ClientID("zue_rack="+c.led.Instance().Options.Rack),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.KeepControlRecords())
	ends, err := kadm.NewClient(consumer).ListEndOffsets(ctx, "orders")
	require.NoError(t, err)
	polling, cancel := context.WithTimeout(ctx, servertest.Patience)
	defer cancel()
	var values []string
	for position := int64(0); position < ends["orders"][0].Offset; {
		fetches := consumer.PollFetches(polling)
		require.NoError(t, fetches.Err())
		for r := range fetches.RecordsAll() {
			position = r.Offset + 1
			if !r.Attrs.IsControl() {
				values = append(values, string(r.Value))
			}
		}
	}
	require.Equal(t, []string{"kept"}, values)

	found, err := kadm.NewClient(consumer).ListOffsetsAfterMilli(ctx, began.UnixMilli(), "orders")
	require.NoError(t, err)
	require.EqualValues(t, 1, found["orders"][0].Offset)
	require.Contains(t, web.Want(http.StatusOK, "POST /v1/queues/workers/receive",
		`{"topic":"orders","from":"start","wait":"10s"}`), "kept")

	topic, err := c.led.AdminClient().Topic(ctx, "orders")
	require.NoError(t, err)
	partition, err := topic.Partition(0)
	require.NoError(t, err)
	_, err = partition.Read(ctx, 0)
	require.ErrorContains(t, err, "offset 0")
	web.Put("orders", 0, "later")
	require.Equal(t, []string{"kept", "later"}, c.led.Values("orders"))
	require.Equal(t, []string{"kept", "later"}, valuesOfLog(c.led))
}
