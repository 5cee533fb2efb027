package kafka

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/net/api"
)

// orderKeys is the number of keys in each partition. A record's key is its offset modulo this number.
const orderKeys = 7

// TestOrderByKeyWhileLeadersAreKilled runs Java's and franz-go's share consumers in one group. They also release and
// reject jobs. With -long, it kills ten leaders.
func TestOrderByKeyWhileLeadersAreKilled(t *testing.T) {
	t.Parallel()
	clientNamed("java").skipIfMissing(t)
	g := newShareGroup(t, newCluster(t), "ordered")
	g.clients = []string{"java-implicit", "java-explicit", "franz-go", "franz-go"}
	g.configureGroup(g.name, map[string]any{"share.order.by.key": true, "share.order.on.failure": "continue"})
	stop := every(t, heartbeat/2, func(context.Context) { g.produceWithKeys() })
	g.joinAll()
	for round := 0; round < 2 || *long && round < 10; round++ {
		g.killLeader()()
		g.awaitWork()
	}
	stop()
	g.awaitNoBacklog()
	g.stopAll()
	g.checkOrder()
	g.checkAcceptances()
	g.checkOutcomes()
}

// produceWithKeys appends two records for each key of each partition.
func (g *shareGroup) produceWithKeys() {
	var records []*kgo.Record
	for i := range int32(2 * orderKeys * partitions) {
		records = append(records, &kgo.Record{
			Partition: i % partitions, Key: fmt.Append(nil, g.sent/partitions%orderKeys), Value: fmt.Append(nil, g.sent),
		})
		g.sent++
	}
	assert.NoError(g.t, g.producer.ProduceSync(context.Background(), records...).FirstErr())
}

// checkOrder checks that a job was delivered only after a member had processed the previous job of its key, unless the
// group has given up on that job. It allows a job to run again later, because a member may have fetched it from a
// leader that was then killed.
func (g *shareGroup) checkOrder() {
	givenUp, processed := g.deadLetters(), map[int]bool{}
	for i, e := range g.events() {
		switch e.kind {
		case "processed":
			processed[recordNumber(g.t, e.partition)] = true
		case "delivered":
			previous := recordNumber(g.t, e.partition) - orderKeys*partitions
			require.True(g.t, previous < 0 || processed[previous] || givenUp[previous],
				"event %d, %v: the previous job of the key is not finished", i, e)
		}
	}
}

// TestJavaSchedulesRecords runs java/Scheduler.java.
func TestJavaSchedulesRecords(t *testing.T) {
	t.Parallel()
	java := clientNamed("java")
	java.skipIfMissing(t)
	c := newClusterOf(t, 1)
	require.NoError(t, runWithOutput(java.client.(javaClient).withClass("Scheduler").command(oneCall(t), c.servers)))

	records, err := java.client.consume(oneCall(t), c.servers, "reminders", 3)
	require.NoError(t, err)
	var fired []string
	for _, r := range records {
		require.Empty(t, r.Headers)
		fired = append(fired, fmt.Sprintf("%s: %s", r.Key, r.Value))
	}
	require.Equal(t, []string{"a: replaced", "c: replaced in a transaction", "g: scheduled in a transaction"}, fired)

	c.eventually("only the record whose cancellation was aborted to be pending", func(context.Context) error {
		response, err := http.Get("http://" + c.servers[0] + "/v1/topics/reminders/schedule")
		require.NoError(t, err)
		defer response.Body.Close()
		var page api.ScheduledPage
		require.NoError(t, json.NewDecoder(response.Body).Decode(&page))
		if len(page.Records) != 1 || page.Records[0].ID.Text != "e" {
			return fmt.Errorf("%+v", page)
		}
		return nil
	})
}
