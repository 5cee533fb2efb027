//go:build console

package page

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"testing"

	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
	"github.com/zue-log/zue/tests/harness"
)

func TestChangeTopic(t *testing.T) {
	c := startCluster(t)
	b := c.browse("root")
	b.click("Topics")
	b.click("Create a topic")
	b.fill("dialog [name=topic]", "orders")
	b.click("Create")
	b.see("dialog .problem", "exists")
	b.fill("dialog [name=topic]", "prices")
	b.fill("dialog [name=partitions]", "2")
	b.fill("dialog [name=settings]", "retention.bytes=1,5GB")
	b.see("dialog output", "write 1.5GB")
	b.fill("dialog [name=settings]", "retention.ms = 120 min")
	b.see("dialog output", "The topic will have retention.ms=2h")
	b.checkLayout("create-topic")
	b.click("Create")
	b.see(".facts", "Partitions\n2")
	b.see("#progress", "No records")
	b.checkLayout("empty-topic")

	b.click("Produce a record")
	b.fill("dialog [name=key]", "ff 0")
	b.choose("dialog [name=keyFormat]", "hex")
	b.fill("dialog [name=value]", `{"price": 7}`)
	b.fill("dialog [name=headers]", "source=a=b")
	b.fill("dialog [name=partition]", "1")
	b.click("Produce")
	b.see("dialog .problem", "hex digits")
	b.checkLayout("produce")
	b.fill("dialog [name=key]", "ff 00")
	b.click("Produce")
	b.seeColumn("Value", `{"price": 7}`)
	b.click("partition 1, offset 0")
	b.see("#record", "ff 00", `"price": 7`, "source\ta=b")
	b.click("Close")
	b.click("Produce a record")
	b.choose("dialog [name=valueFormat]", "null")
	b.click("Produce")
	b.seeColumn("Value", "tombstone")

	b.click("Add partitions")
	b.fill("dialog [name=partitions]", "4")
	b.click("Add")
	b.click("Partitions")
	b.seeColumn("Partition", "0", "1", "2", "3")

	b.click("Settings")
	b.reload()
	b.see("tbody tr", "retention.ms", "Records are removed this long", "7200000 ms (2 hours) changed\t-1 (no limit)")
	b.see("tbody tr", "local.retention.ms", "-2 (same as retention.ms")
	b.click("Change retention.bytes")
	b.fill("dialog [name=value]", "-500")
	b.click("Save")
	b.see("dialog .problem", "must be a size, or -1")
	b.fill("dialog [name=value]", "10G")
	b.see("dialog output", "New value: 10000000000 bytes (9.3 GiB)")
	b.click("Cancel")
	b.click("Change segment.ms")
	b.fill("dialog [name=value]", "2 weeks")
	b.see("dialog output", "New value: 1209600000 ms (14 days)")
	b.click("Save")
	b.see("tbody tr", "segment.ms", "1209600000 ms (14 days) changed")
	b.click("Change cleanup.policy")
	b.fill("dialog [name=value]", " ")
	b.click("Save")
	b.see("dialog .problem", "must be delete, compact")
	b.fill("dialog [name=value]", "shred")
	b.click("Save")
	b.see("dialog .problem", "cleanup.policy")
	b.fill("dialog [name=value]", "compact")
	b.click("Save")
	b.see("tbody tr", "cleanup.policy", "compact changed\tdelete")
	b.click("Change retention.ms")
	b.fill("dialog [name=value]", "7d")
	b.see("dialog", "604800000 ms (7 days)", "deleted permanently")
	b.checkLayout("topic-setting")
	b.click("Save")
	b.see("tbody tr", "retention.ms", "604800000 ms (7 days) changed")
	b.checkLayout("topic-settings")
	b.click("Change retention.ms")
	b.click("Use the default")
	b.see("tbody tr", "this long after their append", "-1 (no limit)\tthe same")

	b.click("Delete")
	b.confirm("orders", "Delete")
	b.see("dialog .problem", "is not the name")
	b.checkLayout("delete-topic")
	b.confirm("prices", "Delete")
	b.see("#notice", "Deleted")
	b.see("#list", "2 topics")
	b.back()
	b.see(".problem", "prices")
}

func TestMaybeApplied(t *testing.T) {
	c := startCluster(t)
	b := c.browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.Method != http.MethodPost || r.URL.Path == "/login" {
			next.ServeHTTP(w, r)
			return
		}
		w.WriteHeader(http.StatusServiceUnavailable)
		_, _ = io.WriteString(w, `{"detail": "the leader has changed", "maybe_applied": true}`) // the test fails if it is lost
	})
	b.open("topics/orders")
	b.click("Produce a record")
	b.click("Produce")
	b.see("dialog .problem", "the leader has changed", "may have been applied")
}

func TestLongLists(t *testing.T) {
	c := startCluster(t)
	names := make([]string, 100_000)
	for i := range names {
		names[i] = fmt.Sprintf("topic-%05d", i)
	}
	for chunk := range slices.Chunk(names, 5000) {
		require.NoError(t, c.client.CreateTopics(t.Context(), 1, chunk...))
	}
	require.NoError(t, c.client.CreateTopics(t.Context(), 10_000, "wide"))
	c.produceOrders(0, 2)
	b := c.browse("root")
	b.click("Topics")
	b.see("#list", "100,003 topics, page 1 of 2,001")
	b.checkLayout("topics-100000")
	testLoadTimes(c, b)
	b.fill("#jump input", "topic-77777")
	b.press(kb.Enter)
	b.see("h1", "topic-77777")
	b.click("Topics")
	b.click("Show internal topics")
	b.see("#list", "Hide internal topics")
	b.click("Offsets")
	b.seeColumn("Topic", "__zue_audit internal") // it has recorded each creation
	b.click("Partitions")
	b.seeColumn("Topic", "wide", "orders")

	b.click("Topic")
	b.fill("[type=search]", "c-777")
	b.see("#list", "100 topics")
	b.click("Topic")
	b.seeColumn("Topic", "topic-77799")
	b.click("Next")
	b.reload()
	b.seeColumn("Topic", "topic-77749", "topic-77748")
	b.until(`document.querySelector("[type=search]").value === "c-777"`)
	b.back()
	b.seeColumn("Topic", "topic-77799")

	b.open("topics/wide")
	b.see("#progress", "No records")
	b.click("Partitions")
	b.see("#list", "10,000 partitions")
	b.click("Partition")
	b.seeColumn("Partition", "9999", "9998")
	b.fill("[type=search]", "7777")
	b.seeColumn("Partition", "7777")
}

// testLoadTimes requires, with -measure, that each page shows its data within a second after its address is entered.
func testLoadTimes(c *cluster, b *browser) {
	if !*harness.Measure {
		return
	}
	c.commit("billing", "orders", 0)
	for _, page := range pages("topic-50000", "billing") {
		var millis []float64
		for range 5 {
			b.open(page.address)
			millis = append(millis, evaluate[float64](b, `new Promise((resolve) => {
				const isReady = () => %s.every((selector) => document.querySelector(selector)?.checkVisibility());
				const check = () => (isReady() ? resolve(performance.now()) : setTimeout(check, 5));
				check();
			})`, page.ready))
		}
		slices.Sort(millis)
		b.t.Logf("%s: median %.0f ms, slowest %.0f ms", page.name, millis[2], millis[4])
		assert.Less(b.t, millis[2], 1000.0, page.name)
	}
}

func TestListOfTopics(t *testing.T) {
	c := startCluster(t, zuetest.Topic("prices", 1))
	for topic, settings := range map[string]map[string]*string{
		"orders": {"retention.ms": new("604800000"), "retention.bytes": new("1073741824")},
		"prices": {"cleanup.policy": new("compact"), "retention.ms": new("1000")},
	} {
		_, err := client.Call(t.Context(), c.client, api.UpdateTopic,
			api.TopicUpdate{TopicName: api.TopicName{Topic: topic}, Settings: settings})
		require.NoError(t, err)
	}
	b := c.browse("root")
	b.click("Topics")
	b.seeColumn("Topic", "default", "orders", "prices")
	b.seeColumn("Policy", "delete", "delete", "compact")
	b.seeColumn("Retention", "no limit", "7 days or 1.0 GiB per partition", "no limit") // compaction ignores retention.ms
	b.click("Show internal topics")
	b.reload()
	b.see("tbody tr", "__zue_audit internal", "90 days")
	b.checkLayout("topics-internal")

	// Not even an administrator may write to the audit log, or delete it.
	b.open("topics/__zue_audit/settings")
	b.seeButtons("Change retention.ms")
}

// A refresh keeps the focus and the selection, also if it moves their row.
func TestRefreshKeepsFocus(t *testing.T) {
	c := startCluster(t)
	c.produceOrders(0, 0)
	b := c.browse("root")
	b.open("topics?sort=records&descending=true")
	b.seeColumn("Topic", "orders", "default")
	b.until(`((e) => (e.focus(), getSelection().selectAllChildren(e), e))(`+control+`)`, "default")
	c.load(1)
	b.seeColumn("Topic", "default", "orders")
	require.Equal(t, []string{"default", "default"},
		evaluate[[]string](b, `[document.activeElement.textContent, String(getSelection())]`))
}

func TestKeyboard(t *testing.T) {
	c := startCluster(t)
	b := c.browse("root")
	b.activate("Topics")
	b.activate("Create a topic")
	b.press("typed" + kb.Enter)
	b.activate("Add partitions")
	b.press(kb.Enter) // by accident
	b.activate("Cancel")
	b.activate("Produce a record")
	b.press("the key" + kb.Tab + kb.Tab + "the value")
	b.activate("Produce")
	b.seeColumn("Value", "the value")
	b.see(".facts", "Partitions\n1", "Offsets\n1")

	b.activate("Offset 0 of partition 0")
	b.see("#record", "the key", "the value")
	b.press(kb.Escape)
	b.until(`!location.hash.includes("record=") && document.activeElement === `+control, "Offset 0 of partition 0")
	b.press("/nothing" + kb.Enter)
	b.see("#progress", "0 found")
	b.activate("Live")
	b.activate("Pause")

	c.commit("typists", "typed", 1)
	b.activate("Groups")
	b.activate("typists")
	b.activate("Reset offsets")
	b.activate("Preview")
	b.activate("Reset")
	b.see(".facts", "Lag\n1")

	b.activate("Topics")
	b.see("#list", "orders")
	b.press("/typ")
	b.see("#list", "1 topic")
	b.activate("typed")
	b.activate("Delete")
	b.press("typed" + kb.Enter)
	b.see("#notice", "Deleted the topic typed")
}
