//go:build console

package page

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestOverview(t *testing.T) {
	c := startCluster(t)
	b := c.browse("root")
	b.see("#headline", "3 of 3 nodes healthy")
	b.see("#nodes", "leader", "follower")
	b.checkLayout("empty-cluster")

	const brightness = `Number(getComputedStyle(document.body).backgroundColor.match(/\d+/)[0])`
	b.until(brightness + " > 192")
	b.setColorScheme("dark")
	b.until(brightness + " < 64")

	// A follower's sample comes after the leader's. It must not make the current rate 0.
	rate := evaluate[int](b, `import(%s).then((m) => m.leaderSamples([[{ time_ms: 19e3, records_per_second: 7 }], [{ time_ms: 21e3, records_per_second: 0 }]]).at(-1).records_per_second)`,
		b.base+"cluster.js")
	require.Equal(t, 7, rate)

	producer := newKafkaClient(t, c.Addrs(), kgo.TransactionalID("checkout"))
	require.NoError(t, producer.BeginTransaction())
	require.NoError(t, producer.ProduceSync(t.Context(), order(0)).FirstErr())
	b.seeColumn("Open", "1")

	for _, address := range []string{"nowhere", "topics/%E0%A4"} {
		b.open(address)
		b.see("h1", "Not found")
	}
}

func TestFaults(t *testing.T) {
	c := startCluster(t)
	c.produceOrders(0, 5)
	c.commit("billing", "orders", 1)
	stop := c.load(10)
	b := c.browse("root")
	b.see("#charts figcaption b", "KiB")
	b.see("#charts figcaption b", "median")

	c.Stop(c.follower%3 + 1)
	b.see("#headline", "2 of 3 nodes reachable")
	b.see("#warnings", "does not respond")
	b.checkLayout("fault-one-node-down")
	b.click("Topics")
	b.see(".rate", "KiB")
	b.click("Cluster")

	c.Stop((c.follower+1)%3 + 1)
	stop()
	b.see("#headline", "Appends are refused")
	b.until(visible+`.map((e) => e.innerText).join() === "refused,refused,refused"`, "#charts figcaption b")
	b.checkLayout("fault-no-quorum-cluster")
	b.click("Groups")
	b.see(".problem")
	b.checkLayout("fault-no-quorum-groups")
	b.click("Topics")
	b.seeColumn("Records/s", "unknown", "unknown")
	b.see("#stale", "may be outdated")
	b.checkLayout("fault-no-quorum-topics")
	b.click("orders")
	b.seeColumn("Key", "order-5")
	b.click("Produce a record")
	b.click("Produce")
	b.see("dialog .problem")
	b.checkLayout("fault-no-quorum-produce")
	b.click("Cancel")

	c.Restart(c.follower%3 + 1)
	b.see("#headline", "2 of 3 nodes reachable")
	b.until(visible+`.some((e) => e.innerText !== "unknown")`, ".rate")
	c.Crash(c.follower)
	b.see("#headline", "this node does not respond")
	b.see(".facts", "Records/s\nunknown")
	b.checkLayout("fault-node-gone-topic")
	b.click("Cluster")
	b.until(visible+`.map((e) => e.innerText).join() === "unknown,unknown,unknown"`, "#charts figcaption b")
	b.checkLayout("fault-node-gone-cluster")
}
