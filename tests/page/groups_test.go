//go:build console

package page

import (
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
)

func TestGroups(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	b := c.browse("root")
	b.click("Groups")
	b.see("#list", "No groups")
	b.checkLayout("empty-groups")

	const odd = "a/b?c#d%2F " + hostile
	c.produceOrders(0, 29)
	c.commit("billing", "orders", 1, 2, 3)
	c.commit(odd, "orders", 10)
	c.commit("other", "default", 0)
	b.seeColumn("Group", odd, "billing", "other")
	b.click("Lag")
	b.seeColumn("Group", "billing")
	b.click(odd)
	b.reload()
	b.see("h1", odd)
	b.seeColumn("Offset", "10")
	b.checkLayout("group-hostile")

	b.open("topics/orders/groups")
	b.see("#list", "2 groups")
	b.fill("[type=search]", "bill")
	b.seeColumn("Lag", "24")
	b.click("billing")
	b.seeColumn("Lag", "9", "8", "7")
	b.click("3")
	b.seeColumn("Key", "order-11", "order-14")
	b.back()
	testReset(b)

	newKafkaClient(t, c.Addrs(), kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders"), kgo.ClientID(hostile),
		kgo.DisableAutoCommit())
	b.click("Members")
	b.reload()
	b.see("tbody tr", hostile, "127.0.0.1", "orders 0–2")
	b.see("#lag figcaption b", "30")
	b.see(".facts", "Stalled") // the member commits nothing
	// The chart has a point of the history, and not only the current lag, so its two ends show different times.
	b.until(`(() => {
		const plot = document.querySelector("#lag .u-over");
		const { left, right, top } = plot.getBoundingClientRect();
		const timeAt = (clientX) => {
			plot.dispatchEvent(new MouseEvent("mouseenter"));
			plot.dispatchEvent(new MouseEvent("mousemove", { clientX, clientY: top + 20, movementX: 1, bubbles: true }));
			return plot.querySelector(".tooltip .quiet")?.textContent;
		};
		const [oldest, newest] = [timeAt(left + 3), timeAt(right - 3)];
		return oldest && newest && oldest !== newest;
	})()`)
	b.checkLayout("group-members")
	b.click("Reset offsets")
	b.click("Preview")
	b.see("#preview", "has members")
	b.click("Reset")
	b.see("dialog .problem", "member")
	b.click("Cancel")
	b.click("Delete")
	b.confirm("billing", "Delete")
	b.see("dialog .problem", "has members")

	b.open("groups/" + url.PathEscape(odd))
	b.click("Delete")
	b.checkLayout("delete-group")
	b.confirm(odd, "Delete")
	b.see("#notice", "Deleted the group")
	b.seeColumn("Group", "billing", "other")
}

func TestGroupWithConsumerProtocol(t *testing.T) {
	c := startCluster(t)
	c.produceOrders(0, 29)
	c.commit("audit", "orders", 10)
	c.commit("billing", "orders", 1, 2, 3)
	newKafkaClient(t, c.Addrs(), kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders"), kgo.ClientID("worker"), kgo.DisableAutoCommit(),
		kgo.ServerSideBalancer())
	b := c.browse("root")
	b.click("Groups")
	b.seeColumn("Type", "classic", "consumer")
	b.seeColumn("State", "Empty", "Stable")
	b.checkLayout("groups-types")
	b.click("billing")
	b.seeColumn("Lag", "9", "8", "7")
	b.click("Members")
	b.see("tbody tr", "worker", "127.0.0.1", "orders 0–2")
	b.see("main", "consumer", "uniform")
	b.seeColumn("Protocol", "consumer")
	// The id of a classic member begins with its client id, so this member is listed last.
	newKafkaClient(t, c.Addrs(), kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders"), kgo.ClientID("zzzzzz"),
		kgo.DisableAutoCommit())
	b.seeColumn("Protocol", "consumer", "classic")
	b.checkLayout("group-consumer")
	b.click("Reset offsets")
	b.click("Preview")
	b.see("#preview", "has members")
	b.click("Reset")
	b.see("dialog .problem", "stop them first")
}

func TestShareGroup(t *testing.T) {
	c := startCluster(t)
	c.produceOrders(0, 29)
	offsets := kadm.Offsets{}
	offsets.AddOffset("orders", 0, 4, -1)
	offsets.AddOffset("orders", 1, 10, -1)
	_, err := kadm.NewClient(c.kafka).AlterShareGroupOffsets(t.Context(), "jobs", offsets)
	require.NoError(t, err)
	b := c.browse("root")
	b.click("Groups")
	b.seeColumn("Type", "share")
	b.click("jobs")
	b.seeColumn("Lag", "6", "0")
	b.seeColumn("Locked", "0", "0")
	b.seeColumn("Unwritten dead letters", "0", "0")
	b.see(".facts", "Behind by", "days")
	b.checkLayout("group-share")
}

// testReset resets the offsets 1, 2 and 3 of the open group in each way, at last to the start.
func testReset(b *browser) {
	b.click("Reset offsets")
	b.choose("[name=to]", "end")
	b.click("Preview")
	b.see("#preview", "read 0 records again and skip 24 records", "orders/2\t3\t10")
	b.checkLayout("group-reset")

	b.choose("[name=to]", "time")
	b.see("button:disabled", "Reset")
	b.choose("[name=time]", "2026-01-05T15:45:00")
	b.click("Preview")
	b.see("#preview", "orders/0\t1\t5") // the first preview has changed nothing
	b.click("Reset")
	b.seeColumn("Offset", "5", "5", "5")

	b.click("Reset offsets")
	b.choose("[name=to]", "offset")
	b.fill("[name=offset]", "7")
	b.fill("[name=topic]", "orders")
	b.click("Preview")
	b.click("Reset")
	b.seeColumn("Offset", "7", "7", "7")

	b.click("Reset offsets")
	b.click("Preview")
	b.see("#preview", "read 21 records again")
	b.click("Reset")
	b.seeColumn("Offset", "0", "0", "0")
}

// A queue without a dead-letter topic shows the jobs that it has dropped.
func TestDroppedJobs(t *testing.T) {
	c := startCluster(t, zuetest.User("outsider", password, api.ACL{Permission: api.PermissionRead, Pattern: "group:jobs"}))
	c.produceOrders(0, 0)
	_, err := client.Call(t.Context(), c.client, api.AlterGroup,
		api.GroupChange{Group: "jobs", Settings: map[string]*string{"share.auto.offset.reset": new("earliest")}})
	require.NoError(t, err)
	b := c.browse("root")
	reject := func() {
		evaluate[bool](b, `import("./api.js").then(async ({ change }) => {
			const { deliveries } = await change("POST", "queues/jobs/receive", { topic: "orders", wait: "30s" });
			await change("POST", "queues/jobs/acknowledge", { reject: [deliveries[0].receipt] });
			return true;
		})`)
	}
	reject()
	b.see("#warnings", "dropped")
	b.click("1 failed job")
	b.see("tbody tr", "orders/0 @ 0", "Rejected by a worker")
	b.checkLayout("dropped-jobs")
	// A user who may not see the topic must not be told that all is well.
	outsider := c.browse("outsider")
	outsider.open("groups/jobs/dead-letters")
	outsider.see("#failed", "Unknown")
	outsider.seeButtons()

	b.click("Send back 1 job")
	b.click("Send back")
	b.see("#failed", "No failed jobs")
	b.checkLayout("empty-dead-letters")
	reject()
	b.click("Send back orders/0 @ 0")
	b.click("Send back")
	b.see("#failed", "No failed jobs")
	reject()
	b.click("Forget dropped jobs")
	b.click("Forget")
	b.see("#failed", "No failed jobs")

	b.click("Settings")
	b.click("Change share.record.lock.duration.ms")
	b.fill("dialog [name=value]", "2min")
	b.click("Save")
	b.see("tbody tr", "share.record.lock.duration.ms", "120000 ms (2 minutes) changed")
}
