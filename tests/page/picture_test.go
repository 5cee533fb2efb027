//go:build console

package page

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// TestPicture saves README.md's picture of the console.
func TestPicture(t *testing.T) {
	if *screenshots == "" {
		t.Skip("needs -screenshots")
	}
	c := startCluster(t)
	items := []string{"desk lamp", "notebook", "fountain pen", "kettle", "bicycle bell", "wool socks", "atlas"}
	states := []string{"placed", "paid", "placed", "shipped", "paid"}
	const count = 1284
	start := time.Now().Add(-count * 3 * time.Second)
	for i := range count {
		customer := 100 + i*i%877
		record := &kgo.Record{
			Topic: "orders", Partition: int32(customer % 3), Timestamp: start.Add(time.Duration(i*3000+i*i%1999) * time.Millisecond),
			Key:   fmt.Appendf(nil, "customer-%d", customer),
			Value: fmt.Appendf(nil, `{"order":%d,"state":%q,"item":%q,"cents":%d}`, 70000+i, states[i%5], items[i%7], 499+i%7*650),
		}
		require.NoError(t, c.kafka.ProduceSync(t.Context(), record).FirstErr())
	}
	c.Leader()

	b := c.browse("root")
	b.do(chromedp.EmulateViewport(1200, 560))
	b.open("topics/orders")
	b.see("#user", "root")
	b.see("tbody", "customer-")
	png, err := chromedp.Run(b.ctx, chromedp.CaptureScreenshot())
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(*screenshots, "console.png"), png, 0o666))
}
