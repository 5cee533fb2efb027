//go:build console

package page

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
)

func TestBlockedKeys(t *testing.T) {
	c := startCluster(t, zuetest.Topic("dead", 1), zuetest.User("watcher", password,
		api.ACL{Permission: api.PermissionDescribe, Pattern: "group:jobs"},
		api.ACL{Permission: api.PermissionDescribe, Pattern: "orders"}))
	for _, key := range []string{"<b>ann</b>", "\xff", "cy", "<b>ann</b>"} {
		c.produce(&kgo.Record{Topic: "orders", Key: []byte(key), Value: []byte("job")})
	}
	_, err := client.Call(t.Context(), c.client, api.AlterGroup, api.GroupChange{Group: "jobs", Settings: map[string]*string{
		"share.order.by.key": new("true"), "errors.deadletterqueue.topic.name": new("dead"),
	}})
	require.NoError(t, err)
	b := c.browse("root")
	b.see("h1", "Overview")
	evaluate[bool](b, `import("./api.js").then(async ({ change }) => {
		const { deliveries } = await change("POST", "queues/jobs/receive", { topic: "orders", limit: 10, wait: "30s" });
		await change("POST", "queues/jobs/acknowledge", { reject: deliveries.map((d) => d.receipt) });
		return true;
	})`)
	b.see("#warnings", "runs no jobs of 3 keys")
	b.click("Keys are blocked")
	b.seeColumn("Key", "<b>ann</b>", "base64 /w==", "cy")
	b.seeColumn("Waiting jobs", "1", "0", "0")
	b.checkLayout("blocked-keys")

	watcher := c.browse("watcher")
	watcher.open("groups/jobs/blocked-keys")
	watcher.seeColumn("Key", "unknown", "unknown", "unknown")
	watcher.seeButtons()

	b.click("Send back orders/0 @ 0")
	b.click("Send back")
	b.see("#blocked", "2 blocked keys")
	b.click("Forget orders/0 @ 1")
	b.click("Forget")
	b.seeColumn("Key", "cy")

	b.click("Dead letters")
	b.seeColumn("Status", "Failed", "Cleared", "Cleared")
	b.checkLayout("dead-letter-buttons")
	b.click("Forget orders/0 @ 2")
	_, err = c.client.RedriveJobs(t.Context(), api.JobQuery{Group: "jobs"})
	require.NoError(t, err)
	b.click("Forget")
	b.see("dialog .problem", "already sent back or forgotten")
	b.click("Cancel")
	b.click("Blocked keys")
	b.see("#blocked", "No failed job blocks a key")
}

func TestScheduledRecords(t *testing.T) {
	c := startCluster(t, zuetest.User("reader", password, api.ACL{Permission: api.PermissionRead, Pattern: "orders*"}))
	opened, err := client.Call(t.Context(), c.client, api.OpenSchedule, api.ScheduleName{Topic: "orders"})
	require.NoError(t, err)
	schedule := func(id string, at time.Time) {
		header := kgo.RecordHeader{Key: "zue-schedule-at", Value: []byte(at.Format(time.RFC3339))}
		c.produce(&kgo.Record{Topic: opened.Name, Key: []byte(id), Value: []byte("pay"), Headers: []kgo.RecordHeader{header}})
	}
	schedule("<i>first</i>", time.Now().Add(time.Hour))
	schedule("second", time.Now().Add(2*time.Hour))

	b := c.browse("root")
	b.open("topics/orders")
	b.see(".facts", "2 pending")
	b.click("Scheduled")
	b.seeColumn("Id", "<i>first</i>", "second")

	reader := c.browse("reader")
	reader.open("topics/" + opened.Name + "/scheduled")
	reader.seeColumn("Id", "<i>first</i>", "second")
	reader.seeButtons()

	b.click("Cancel second")
	b.click("Cancel the record")
	b.seeColumn("Id", "<i>first</i>")

	// A record that the target refuses stays pending. An open transaction keeps it from being appended before that.
	producer := newKafkaClient(t, c.Addrs(), kgo.TransactionalID("late"))
	require.NoError(t, producer.BeginTransaction())
	past := kgo.RecordHeader{Key: "zue-schedule-at", Value: []byte(time.Now().Add(-time.Minute).Format(time.RFC3339))}
	late := &kgo.Record{Topic: opened.Name, Key: []byte("late"), Value: []byte("pay"), Headers: []kgo.RecordHeader{past}}
	require.NoError(t, producer.ProduceSync(t.Context(), late).FirstErr())
	require.NoError(t, c.client.DeleteTopics(t.Context(), "orders"))
	require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryCommit))

	b.open("")
	b.see("#warnings", "1 scheduled record is overdue")
	b.see("#overdue", "the target was deleted")
	b.checkLayout("overdue-overview")
	b.click(opened.Name)
	b.seeColumn("Status", "Overdue", "Pending")
	b.see("#schedule", "1 overdue", "the target was deleted")
	b.checkLayout("scheduled-records")
	b.click("Cancel late")
	b.click("Cancel the record")
	b.seeColumn("Status", "Pending")
}
