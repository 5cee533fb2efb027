package server

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage/batch"
)

// Neither an append nor the cleaner has measured the prefix when its usage is reported.
func TestQuotaReportsWhatItEnforces(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	root := newAPI(t, c.led.addr).as("root")
	p := c.connectAs(c.led, "root")
	p.create("a", 1)
	for range 10 {
		root.want(http.StatusOK, "POST /v1/topics/a/records", tinyRecord)
	}
	setQuota(t, c.root, api.QuotaEntity{Prefix: "a"}, api.StoredBytes, 1000)
	require.Contains(t, root.want(http.StatusOK, "GET /v1/quotas", ""), `"used":1760`) // 48 + 128 for each batch
	require.Contains(t, root.want(http.StatusOK, "GET /metrics", ""), `used{prefix="a",quota="stored_bytes"} 1760`)
	require.Contains(t, root.want(http.StatusInsufficientStorage, "POST /v1/topics/a/records", tinyRecord), "store 1.7 KiB")
	require.Contains(t, root.want(http.StatusOK, "GET /v1/cluster", ""), "have reached the quota of a prefix")

	// A trim of many tiny records leaves the large one.
	b := p.create("b", 1)[0]
	p.batch(encoded(batch.CodecNone, make([]string, 1000)...).to(b))
	p.batch(greedyBatch.to(b))
	p.trim("b", 0, 1000)
	setQuota(t, c.root, api.QuotaEntity{Prefix: "b"}, api.StoredBytes, testValueBytes)
	c.eventually("the usage of the large record", func() error {
		return errorUnless(*c.led.current.broker.Usage(1).Prefixes[1].Used > testValueBytes)
	})
}
