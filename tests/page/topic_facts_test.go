//go:build console

package page

import (
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
)

// Compaction and aborted transactions leave offsets without records, and the server counts only offsets.
func TestOffsetsAreNotCalledRecords(t *testing.T) {
	c := startCluster(t)
	producer := newKafkaClient(t, c.Addrs(), kgo.TransactionalID("aborts"))
	require.NoError(t, producer.BeginTransaction())
	require.NoError(t, producer.ProduceSync(t.Context(), order(0), order(3)).FirstErr())
	require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryAbort))
	c.produceOrders(6, 6)
	b := c.browse("root")
	b.open("topics/orders")
	b.see("#progress", "1 record")
	b.see(".facts", "Offsets\n3")
	b.click("Topics")
	b.seeColumn("Offsets", "0", "3")
}

func TestSettingsAreComplete(t *testing.T) {
	b := newBrowser(t, zuetest.Start(t).Addrs()[0], "")
	b.open("topics/default/settings")
	b.see("#list", "42 settings")
	b.see("tbody tr", "Kafka's producers", "storage", "local\tthe same")
	b.see("tbody tr", "min.insync.replicas")
	b.see("tbody tr:last-child", "unclean.leader.election.enable", "No effect")
	b.checkLayout("topic-all-settings")
}

func TestHiddenFactsOfTopicsAndSchemas(t *testing.T) {
	c := startCluster(t, zuetest.User("visitor", password,
		api.ACL{Permission: api.PermissionDescribe, Pattern: "default"},
		api.ACL{Permission: api.PermissionDescribe, Pattern: "subject:state"}))
	b := c.browse("visitor")
	b.open("topics")
	b.seeColumn("Policy", "hidden")
	b.seeColumn("Retention", "hidden")

	c.register("secret", api.Avro, orderSchema)
	b.open("subjects")
	b.see("#list", "No subjects that you may see")
	c.register("state", api.Avro, `{"type":"enum","name":"State","symbols":["NEW"]}`)
	c.register("orders-value", api.Avro, `["null","State"]`, api.SchemaReference{Name: "State", Subject: "state", Version: 1})
	b.open("subjects/state")
	b.see(".facts", "Topics\nnone that you may see", "Referenced by\nnone that you may see")
}

func TestFailedLookupOfSchemas(t *testing.T) {
	c := startCluster(t)
	b := c.browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if strings.HasPrefix(r.URL.Path, "/v1/subjects") {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		next.ServeHTTP(w, r)
	})
	b.open("topics/orders")
	b.see(".facts", "Schemas\nunknown")
	b.click("Produce a record")
	b.see("dialog .note", "could not check whether this topic has schemas")
}

func TestRatesOfClientsAreCurrent(t *testing.T) {
	c := startCluster(t)
	var failing atomic.Bool
	b := c.browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		switch {
		case r.URL.Path != "/v1/cluster/clients":
			next.ServeHTTP(w, r)
		case failing.Load():
			w.WriteHeader(http.StatusServiceUnavailable)
		default: // a connection that was busy long ago
			_, _ = w.Write([]byte(`{"nodes":[{"node":1,"total":1,"clients":[{"address":"a","connected":"2020-01-01T00:00:00Z",
				"bytes_in":9,"bytes_out":9,"bytes_in_per_second":777,"bytes_out_per_second":777}]}]}`)) // else the test fails
		}
	})
	first := evaluate[string](b, `new Promise((resolve) => {
		const check = () => ((cell) => cell && resolve(cell.textContent))(document.querySelector(%s));
		new MutationObserver(check).observe(document.body, { childList: true, subtree: true });
		location.hash = "#/clients";
	})`, cells("In"))
	require.Equal(t, "unknown", first)
	b.seeColumn("In", "0 B/s")
	failing.Store(true)
	b.seeColumn("In", "unknown")
}
