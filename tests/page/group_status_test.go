//go:build console

package page

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
)

// configureQueue changes settings of the share group jobs.
func (c *cluster) configureQueue(settings map[string]*string) {
	c.t.Helper()
	_, err := client.Call(c.t.Context(), c.client, api.AlterGroup, api.GroupChange{Group: "jobs", Settings: settings})
	require.NoError(c.t, err)
}

// work receives n jobs of the topic orders as the share group jobs, and sends the outcome for each, unless it is "".
func (b *browser) work(n int, outcome string) {
	b.t.Helper()
	evaluate[bool](b, `import("./api.js").then(async ({ change }) => {
		for (let [left, outcome] = [%s, %s]; left > 0; ) {
			const { deliveries } = await change("POST", "queues/jobs/receive", { topic: "orders", limit: left, wait: "30s" });
			if (outcome) await change("POST", "queues/jobs/acknowledge", { [outcome]: deliveries.map((d) => d.receipt) });
			left -= deliveries.length;
		}
		return true;
	})`, n, outcome)
}

// trim removes the records of partition 0 of the topic orders before an offset.
func (b *browser) trim(before int) {
	b.t.Helper()
	evaluate[bool](b, `import("./api.js").then((m) => m.change("POST", "topics/orders/trim", { partition: 0, before: %s })).then(() => true)`, before)
}

// fillPartition appends n records to partition 0 of the topic orders.
func (c *cluster) fillPartition(n int) {
	c.t.Helper()
	var records []*kgo.Record
	for range n {
		records = append(records, order(0))
	}
	c.produce(records...)
}

func TestBlockedGroup(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.commit("billing", "orders", 0, 0, 0)
	c.commit("done", "default", 0)
	producer := newKafkaClient(t, c.Addrs(), kgo.TransactionalID(hostile), kgo.TransactionTimeout(10*time.Minute))
	require.NoError(t, producer.BeginTransaction())
	require.NoError(t, producer.ProduceSync(t.Context(), order(0)).FirstErr())
	c.fillPartition(1000)

	b := c.browse("root")
	b.see("#lagging tbody tr", "billing", "Blocked", "1,001")
	b.see("#warnings", `Group "billing" has 1001 records behind`)
	b.see("#headline .badge.warn", "warning")
	b.seeNo("#healthy")
	b.click("Groups")
	for _, column := range []string{"Status", "Behind by"} {
		b.click("Group")
		b.click("Group")
		b.click(column)
		b.seeColumn("Group", "billing", "done") // the worst comes first
	}
	b.click("billing")
	b.see("tbody tr", "1,001 records behind the transaction "+hostile)
	b.checkLayout("group-blocked")
	b.click(hostile)
	b.see("#list", "1 open transaction", hostile)
}

func TestGroupWithoutCommits(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.produceOrders(0, 4)
	c.commit("billing", "orders", 2)
	newKafkaClient(t, c.Addrs(), kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders"), kgo.DisableAutoCommit())
	b := c.browse("root")
	b.see("#lagging tbody tr", "billing", "No commits yet", "≥ 0")
	b.click("billing")
	b.seeColumn("Offset", "2", "no commits yet", "no commits yet")
	b.seeColumn("End offset", "2", "2", "1")
	b.seeColumn("Lag", "0", "unknown", "unknown")
	b.checkLayout("group-without-commits")
}

func TestGroupWithLostRecords(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.fillPartition(1000)
	c.commit("billing", "orders", 10)
	b := c.browse("root")
	b.trim(1000)
	b.see("#warnings", `Group "billing" has lost 990 records`)
	b.see("#lagging tbody tr", "billing", "990 lost records")
	b.click("billing")
	b.see("tbody tr", "990 records lost")
	b.checkLayout("group-lost")
	b.click("Accept the loss")
	b.click("Accept")
	b.see(".facts", "Up to date")
}

func TestMissingDeadLetterTopic(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.configureQueue(map[string]*string{"errors.deadletterqueue.topic.name": new("dead")})
	c.fillPartition(3)
	b := c.browse("root")
	b.work(3, "reject")
	b.see("#warnings", `Group "jobs" cannot write the dead letters of 3 failed jobs`, "dead", "does not exist")
	b.click("3 failed jobs")
	b.see("#failed .badge.bad", "3 failed jobs")
	b.see("#problems", "does not exist")
	b.seeNo("main .badge.good")
	b.checkLayout("dead-letters-unwritten")
}

func TestJobsThatFailAgain(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.configureQueue(map[string]*string{"errors.deadletterqueue.topic.name": new("default")})
	c.fillPartition(3)
	b := c.browse("root")
	b.work(3, "reject")
	b.open("groups/jobs/dead-letters")
	b.click("Send back 3 jobs")
	b.click("Send back")
	b.seeColumn("Status", "Cleared", "Cleared", "Cleared")
	b.work(3, "reject")
	b.seeColumn("Status", "Failed", "Failed", "Failed", "Sent back", "Sent back", "Sent back")

	// Without their records, the jobs can only be forgotten.
	b.trim(3)
	b.click("Send back 3 jobs")
	b.click("Send back")
	b.see("#notice", "no longer exist")
	b.click("Forget all failed jobs")
	b.click("Forget")
	b.see("#failed", "No failed jobs")
	b.see(".facts", "Up to date")
}

func TestResetOfQueue(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.configureQueue(map[string]*string{"share.record.lock.duration.ms": new("3600000")})
	c.fillPartition(500)
	b := c.browse("root")
	b.work(1, "") // the oldest job runs for long
	b.work(1, "reject")
	b.work(498, "accept")
	b.open("groups/jobs")
	b.click("Reset offsets")

	b.choose("[name=to]", "time")
	b.choose("[name=time]", "20271-01-05T15:45")
	b.click("Preview")
	b.see("dialog .problem", "20271")

	b.choose("[name=to]", "start")
	b.click("Preview")
	b.see("#preview", "read 499 records again and skip 0 records", "500 records to read", "1 job leaves the list of failed jobs",
		"Workers hold locks")
	b.checkLayout("queue-reset")
}

func TestResetDoesWhatThePreviewSays(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.fillPartition(40)
	c.commit("billing", "orders", 0)
	b := c.browse("root")
	b.see("#healthy .badge.idle", "The cluster is healthy")
	b.see("#healthy", "1 group is stopped")
	b.click("billing")
	b.click("Reset offsets")
	b.choose("[name=to]", "end")
	b.click("Preview")
	b.see("#preview", "skip 40 records")
	c.fillPartition(7)
	b.click("Reset")
	b.seeColumn("Offset", "40")
}
