//go:build console

package page

import (
	"bytes"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestStartAtTimeInPartitionsFilledInTurn(t *testing.T) {
	c := startCluster(t)
	for partition := range 3 {
		var records []*kgo.Record
		for i := partition; i < 300; i += 3 {
			records = append(records, order(i))
		}
		c.produce(records...)
	}
	b := c.browse("root")
	b.open("topics/orders?from=time&time=" + epoch.Add(240*time.Minute).Format(time.RFC3339))
	b.click("Download results")
	require.Equal(t, 60, bytes.Count(b.download("orders.jsonl"), []byte("\n")))
	b.see("#progress", "50 found")
	b.click("Newer")
	b.seeColumn("Key", "order-272", "order-275")
	b.see("#progress", "10 found")

	// Older records need not be within the time, so the form no longer names one.
	b.click("Older")
	b.see("#progress", "50 records")
	b.seeNo("[name=time]")
}

func TestDownloadSaysWhatItSaves(t *testing.T) {
	c := startCluster(t)
	c.produceOrders(0, 59)
	b := c.browse("root")
	b.open("topics/orders")
	b.click("Older")
	b.seeColumn("Key", "order-9")
	b.click("Download results")
	b.see("dialog", "records of all partitions", "from the newest to the oldest", "does not begin with the page that you see")
	for address, text := range map[string]string{
		"from=oldest&search=book":             "that match your search, from the oldest to the newest",
		"from=offset&offset=7&partition=2":    "of partition 2, from offset 7 to the newest",
		"from=time&time=2026-01-05T10:30:00Z": "with a time of 2026-01-05 16:00:00 UTC+5:30 or later",
	} {
		b.open("topics/orders?" + address)
		b.click("Download results")
		b.see("dialog", text)
	}
}

func TestListReloadsAfterLostResponse(t *testing.T) {
	c := startCluster(t)
	c.produceOrders(0, 0)
	b := c.browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.Method != http.MethodPost || !strings.HasSuffix(r.URL.Path, "/records") {
			next.ServeHTTP(w, r)
			return
		}
		if strings.Contains(r.URL.Path, "orders") {
			next.ServeHTTP(httptest.NewRecorder(), r)
		}
		w.WriteHeader(http.StatusGatewayTimeout)
	})
	produce := func(topic string) {
		b.open("topics/" + topic)
		b.see("#progress", "1 record")
		b.click("Produce a record")
		b.fill("dialog [name=key]", "uncertain")
		b.click("Produce")
		b.see("dialog .problem", "may have been applied")
	}
	produce("orders")
	b.seeColumn("Key", "uncertain", "order-0")

	// The record can also be stored after the request has failed.
	c.produce(&kgo.Record{Topic: "default"})
	produce("default")
	c.produce(&kgo.Record{Topic: "default", Key: []byte("late")})
	b.seeColumn("Key", "late")
}

func TestListReloadsForNewTopic(t *testing.T) {
	c := startCluster(t)
	b := c.browse("clerk") // who may only read
	b.open("topics/orders")
	b.see("#progress", "No records")
	c.produceOrders(0, 0)
	b.seeColumn("Key", "order-0")
}

func TestListReloadsForRecreatedTopic(t *testing.T) {
	c := startCluster(t)
	c.produceOrders(0, 59)
	b := c.browse("root")
	b.open("topics/orders")
	b.click("Older")
	b.seeColumn("Key", "order-9")
	recreate := func(key string) {
		require.NoError(t, c.client.DeleteTopics(t.Context(), "orders"))
		require.NoError(t, c.client.CreateTopics(t.Context(), 3, "orders"))
		c.kafka = newKafkaClient(t, c.Addrs()) // the old client knows the old topic's id
		c.produce(&kgo.Record{Topic: "orders", Key: []byte(key)})
		b.seeColumn("Key", key)
	}
	recreate("second")
	recreate("third")
	b.click("Live")
	b.see("#stream", "Live")
	recreate("fourth")
	b.see("#stream", "Live")
}

// A page can end without a record, for example in a long run of aborted ones.
func TestUnfinishedReadIsNotEmpty(t *testing.T) {
	c := startCluster(t)
	b := c.browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		switch {
		case !strings.HasSuffix(r.URL.Path, "/records"):
			next.ServeHTTP(w, r)
		case r.URL.Query().Has("cursor"):
			w.WriteHeader(http.StatusBadGateway)
		default:
			_, _ = w.Write([]byte(`{"records":[],"cursor":"a","start_cursor":"b","scanned":0,"remaining":9}`)) // else the test fails
		}
	})
	b.open("topics/orders")
	b.see("#records-problem", "502")
	b.see("#progress", "0 records so far")
}
