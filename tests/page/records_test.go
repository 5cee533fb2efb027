//go:build console

package page

import (
	"bytes"
	"encoding/csv"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestBrowseRecords(t *testing.T) {
	c := startCluster(t)
	c.produceOrders(0, 119)
	b := c.browse("root")
	b.click("Topics")
	b.click("orders")
	b.seeColumn("Key", "order-119", "order-118", "order-117")
	b.seeColumn("Time", "2026-01-05 17:29:00.000 UTC+5:30")

	b.click("Older")
	b.seeColumn("Key", "order-69", "order-68")
	b.click("Older")
	b.reload()
	b.seeColumn("Key", "order-19", "order-18")
	b.see(".pager [aria-disabled]", "Older")
	b.click("Newer")
	b.seeColumn("Key", "order-69", "order-68")
	b.back()
	b.seeColumn("Key", "order-19")

	b.choose("[name=from]", "oldest")
	b.click("Show")
	b.seeColumn("Key", "order-0", "order-1")
	b.click("Newer")
	b.seeColumn("Key", "order-50", "order-51")

	b.choose("[name=from]", "time")
	b.see("#position", "Time in Asia/")
	b.choose("[name=time]", "2026-01-05T16:30:00")
	b.click("Show")
	b.reload()
	b.seeColumn("Key", "order-60", "order-61")
	b.until(`document.querySelector("[name=time]").value === "2026-01-05T16:30"`)
	b.checkLayout("records-from-time")
	b.click("Older")
	b.seeColumn("Key", "order-10", "order-11")

	b.choose("[name=from]", "offset")
	b.fill("[name=offset]", "10")
	b.fill("[name=partition]", "2")
	b.click("Show")
	b.reload()
	b.seeColumn("Key", "order-32", "order-35")
	b.fill("[name=offset]", "9999")
	b.click("Show")
	b.see(".problem", "9999")

	for search, key := range map[string]string{"ORDER-77": "order-77", "book 88": "order-88", "span-9.": "order-9"} {
		b.open("topics/orders")
		b.fill("[name=search]", search)
		b.click("Show")
		b.see("#progress", "1 found in 120 records")
		b.seeColumn("Key", key)
		b.until(visible+`.map((e) => e.innerText.toLowerCase()).join() === %s`, "mark", strings.ToLower(search))
	}
	b.reload()
	b.see("#progress", "1 found")
}

func TestStopSearch(t *testing.T) {
	c := startCluster(t)
	c.produceOrders(0, 29)
	turns := make(chan struct{}, 1)
	var searches atomic.Int32
	// Each request of the search waits for its turn, and ends at the first match, as if its time were up.
	b := c.browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if query := r.URL.Query(); query.Has("search") {
			searches.Add(1)
			defer searches.Add(-1)
			select {
			case <-turns:
			case <-r.Context().Done():
				return
			}
			query.Set("limit", "1")
			r.URL.RawQuery = query.Encode()
		}
		next.ServeHTTP(w, r)
	})
	turns <- struct{}{}
	b.open("topics/orders?search=5.")
	b.see("#progress", "1 found", "left to search")
	b.until(`document.querySelector("progress").value > 0`)
	b.checkLayout("records-searching")
	awaitCount(t, &searches, 1)
	b.click("Stop")
	awaitCount(t, &searches, 0)

	close(turns)
	b.click("Continue")
	b.see("#progress", "3 found in 30 records")
	b.seeColumn("Key", "order-25", "order-15", "order-5")
	b.seeNo("#stop")
}

func TestRecordContents(t *testing.T) {
	c := startCluster(t)
	large := strings.Repeat("0123456789 é😀 ", 200_000) + "the end"
	c.produce(
		&kgo.Record{Topic: "orders", Value: []byte(`{"b":12345678901234567890,"b":1.0,"2":[],"1":["a\",:\u00e9"]}`)},
		&kgo.Record{
			Topic:   "orders",
			Key:     []byte{0xff, 0},
			Value:   []byte{0xfe, 'A', 0},
			Headers: []kgo.RecordHeader{{Key: "id", Value: []byte{0xfd}}},
		},
		&kgo.Record{Topic: "orders", Key: []byte("gone")},
		&kgo.Record{
			Topic:   "orders",
			Key:     []byte(hostile),
			Value:   []byte(hostile),
			Headers: []kgo.RecordHeader{{Key: hostile, Value: []byte(hostile)}},
		},
		&kgo.Record{Topic: "orders", Key: []byte(strings.Repeat("k", 1000)), Value: []byte(large)},
		&kgo.Record{
			Topic: "orders", Key: []byte{}, Value: []byte(strings.Repeat("[", 1000) + strings.Repeat("]", 1000)),
		})
	b := c.browse("root")
	b.open("topics/orders")
	b.see("#records", "hex ff 00", "hex fe 41 00", "tombstone", "empty", hostile)
	b.checkLayout("records-hostile")

	b.click("Offset 0 of partition 0")
	b.see("#value pre", `{
  "b": 12345678901234567890,
  "b": 1.0,
  "2": [],
  "1": [
    "a\",:\u00e9"
  ]
}`)
	b.click("Hex")
	b.see("#value pre", "000000  7b 22 62 22")
	b.back()
	b.seeNo("dialog")

	b.click("Offset 1 of partition 0")
	b.reload()
	b.see("#record", "fe 41 00", ".A.", "id\thex fd")
	b.checkLayout("record-binary")
	require.Equal(t, []byte{0xff, 0}, b.download("orders-0-1.key"))
	b.click("Close")
	b.click("Offset 2 of partition 0")
	b.see("#value", "tombstone")
	// The browser may report the closing of a dialog after the next click, and before the change of the address.
	require.True(t, evaluate[bool](b, `((dialog) => {
		dialog.close();
		document.querySelector("a[aria-label^='Offset 0']").click();
		dialog.dispatchEvent(new Event("close"));
		return location.hash.endsWith("record=0-0");
	})(document.querySelector("dialog"))`))
	b.see("#value", "12345678901234567890")

	b.open("topics/orders?record=0-3")
	b.see("#headers", hostile)
	b.see("#value", hostile)
	b.seeNo("dialog img")
	b.checkLayout("record-hostile")

	b.open("topics/orders?record=0-4")
	b.see("#value h3", "3.4 MiB")
	require.True(t, large == evaluate[string](b, `document.querySelector("#value pre").textContent`),
		"the value is not whole")
	b.checkLayout("record-large")
	b.open("topics/orders?record=0-5")
	b.see("#value [aria-pressed=true]", "JSON")
	b.open("topics/orders?record=0-6")
	b.see("#record .problem", "has no record")
}

func TestLive(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.produceOrders(0, 1)
	var streams atomic.Int32
	b := c.browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.Header.Get("Accept") == "text/event-stream" {
			streams.Add(1)
			defer streams.Add(-1)
		}
		next.ServeHTTP(w, r)
	})
	b.open("topics/orders")
	b.click("Live")
	b.see("#stream", "Live")
	c.produceOrders(2, 3)
	b.seeColumn("Key", "order-3", "order-2", "order-1", "order-0")
	b.checkLayout("records-live")

	b.click("Pause")
	awaitCount(t, &streams, 0)
	c.produceOrders(4, 5)
	b.seeColumn("Key", "order-3")
	b.click("Resume")
	b.seeColumn("Key", "order-5", "order-4", "order-3", "order-2")

	c.Stop(c.follower)
	b.see("#stream", "Connecting")
	c.produceOrders(6, 7)
	c.Restart(c.follower)
	b.seeColumn("Key", "order-7", "order-6", "order-5", "order-4")

	// The view keeps 100 records. The earlier ones are on the next page.
	c.produceOrders(8, 119)
	b.see("#stream", "118 new records")
	b.click("Pause")
	b.click("Older")
	b.seeColumn("Key", "order-19", "order-18")
	c.produceOrders(120, 120)
	b.back()
	b.reload()
	b.seeColumn("Key", "order-119")
	b.click("Resume")
	b.seeColumn("Key", "order-120", "order-119")

	b.fill("[name=search]", "Book 122")
	b.click("Show")
	b.reload()
	b.see("#stream", "Live")
	c.produceOrders(121, 123)
	b.seeColumn("Key", "order-122")
	b.click("Groups")
	awaitCount(t, &streams, 0)
}

// At 10,000 records per second, the live view counts each record once, also across a pause, and keeps only the newest.
func TestLiveUnderLoad(t *testing.T) {
	c := startCluster(t)
	b := c.browse("root")
	b.open("topics/default?live=on")
	b.see("#stream", "Live")
	stop := c.load(100)
	const received = `Number(document.querySelector("#stream").innerText.replace(/\D/g, ""))`
	b.until(received + ` > 20000`)
	b.click("Pause")
	b.see("#stream", "Paused")
	b.click("Resume")
	b.until(received + ` > 40000`)
	stop()

	last := &kgo.Record{Topic: "default", Key: []byte("last")}
	c.produce(last)
	b.seeColumn("Key", "last")
	require.EqualValues(t, last.Offset+1, evaluate[int](b, received))
	require.Equal(t, 100, evaluate[int](b, visible+".length", cells("Key")))
}

func TestFilterColumnsAndDownload(t *testing.T) {
	c := startCluster(t)
	var records []*kgo.Record
	for i := range 120 {
		value := fmt.Sprintf(`{"pad":%q,"id":%d,"total":%d,"customer":{"name":"=Ada, \"%d\"","a,b":true}}`,
			strings.Repeat("x", 500), 9007199254740993+int64(i), i, i)
		records = append(records, &kgo.Record{
			Topic: "orders", Key: fmt.Appendf(nil, "key-%d", i), Value: []byte(value), Timestamp: epoch,
			Headers: []kgo.RecordHeader{{Key: "trace-id", Value: fmt.Appendf(nil, "span-%d", i)}},
		})
	}
	c.produce(records...)
	b := c.browse("root")
	b.open("topics/orders?search=%22TOTAL%22:77")
	b.see(cells("Value")+" mark", `"total":77`) // far beyond the beginning of the value
	b.checkLayout("records-marked")
	b.open("topics/orders?search=ada&record=0-3")
	b.see("#value mark", "Ada")

	b.open("topics/orders")
	b.click("Filter examples")
	b.checkLayout("filter-examples")
	b.click("Close")
	for filter, message := range map[string]string{"total > 3": "value.total", "value.totl > 3": "no such key: totl"} {
		b.fill("[name=filter]", filter)
		b.click("Show")
		b.see("main :is(.problem, .note)", message)
	}
	b.checkLayout("filter-mistake")
	b.fill("[name=filter]", `value.total >= 60 && headers["trace-id"] != "span-118"`)
	b.click("Show")
	b.seeColumn("Key", "key-119", "key-117")
	b.see("#progress", "50 found in 51 records, 69 left to search on the next pages")

	b.click("Columns")
	b.check("value.id", "value.customer.name", `value.customer["a,b"]`, `headers["trace-id"]`)
	b.checkLayout("columns-form")
	b.click("Apply")
	b.click("Older")
	b.reload()
	b.seeColumn("id", "9007199254741061") // a double would round it
	b.seeColumn(`customer["a,b"]`, "true")
	b.seeColumn(`headers["trace-id"]`, "span-68")
	b.checkLayout("records-columns")

	// A download has the whole result, and not only the current page.
	b.click("Download results")
	b.checkLayout("download-form")
	lines := strings.Split(strings.TrimSpace(string(b.download("orders.jsonl"))), "\n")
	require.Len(t, lines, 59)
	var oldest struct{ Value string }
	require.NoError(t, json.Unmarshal([]byte(lines[58]), &oldest))
	require.Equal(t, string(records[60].Value), oldest.Value)
	b.see("#notice", "Downloaded 59 records.")

	b.click("Download results")
	b.choose("dialog [name=format]", "csv")
	b.fill("dialog [name=limit]", "1")
	rows, err := csv.NewReader(bytes.NewReader(b.download("orders.csv"))).ReadAll()
	require.NoError(t, err)
	require.Equal(t, [][]string{
		{byteOrderMark + "partition", "offset", "timestamp", "key", "value.id", "value.customer.name", `value.customer["a,b"]`, `headers["trace-id"]`},
		{"0", "119", "2026-01-05T10:00:00.000Z", "key-119", "9007199254741112", `'=Ada, "119"`, "true", "span-119"},
	}, rows)
	b.see("#notice", "more records may match")

	// A download uses the filter that was typed, also without Enter, and reports the records that the filter has skipped.
	address := evaluate[string](b, `location.hash.slice(2)`)
	b.fill("[name=filter]", "offset == 3 || value.missing")
	b.click("Download results")
	b.download("orders.jsonl")
	b.see("#notice", "Downloaded 1 record.", "skipped 119 records")
	b.open(address)

	b.click("Live")
	b.see("#stream", "Live")
	c.produce(&kgo.Record{Topic: "orders", Key: []byte("large"), Value: []byte(`{"total":99}`), Headers: records[0].Headers},
		&kgo.Record{Topic: "orders", Key: []byte("small"), Value: []byte(`{"total":1}`), Headers: records[0].Headers})
	b.seeColumn("Key", "large", "key-119")
}
