package limits_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage/batch"
)

// Neither an append nor the cleaner has measured the prefix when its usage is reported.
func TestQuotaReportsWhatItEnforces(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	root := servertest.NewAPI(t, c.Led.Address).As("root")
	p := c.ConnectAs(c.Led, "root")
	p.Create("a", 1)
	for range 10 {
		root.Want(http.StatusOK, "POST /v1/topics/a/records", servertest.TinyRecord)
	}
	servertest.SetQuota(t, c.Root, api.QuotaEntity{Prefix: "a"}, api.StoredBytes, 1000)
	require.Contains(t, root.Want(http.StatusOK, "GET /v1/quotas", ""), `"used":1760`) // 48 + 128 for each batch
	require.Contains(t, root.Want(http.StatusOK, "GET /metrics", ""), `used{prefix="a",quota="stored_bytes"} 1760`)
	require.Contains(t, root.Want(http.StatusInsufficientStorage, "POST /v1/topics/a/records", servertest.TinyRecord),
		"store 1.7 KiB")
	require.Contains(t, root.Want(http.StatusOK, "GET /v1/cluster", ""), "have reached the quota of a prefix")

	// A trim of many tiny records leaves the large one.
	b := p.Create("b", 1)[0]
	p.Batch(servertest.Encoded(batch.CodecNone, make([]string, 1000)...).To(b))
	p.Batch(greedyBatch.To(b))
	p.Trim("b", 0, 1000)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{Prefix: "b"}, api.StoredBytes, testValueBytes)
	c.Eventually("the usage of the large record", func() error {
		return servertest.ErrorUnless(*c.Led.Instance().Admin.Monitor.Usage(1).Prefixes[1].Used > testValueBytes)
	})
}
