// Package page tests the page of zue-server in a browser.
package page

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/server/zuetest"
	"github.com/zue-log/zue/tests/harness"
)

var screenshots = flag.String("screenshots", "", "directory for screenshots")

// cluster has three servers in this process.
type cluster struct {
	*zuetest.Cluster
	client *client.Client
}

func startCluster(t *testing.T) *cluster {
	t.Helper()
	c := &cluster{Cluster: zuetest.Start(t, zuetest.Nodes(3))}
	var err error
	c.client, err = client.Dial(t.Context(), c.Addrs(), client.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.client.Close() })
	return c
}

// browser returns a context for chromedp, or skips the test.
func browser(t *testing.T) context.Context {
	t.Helper()
	path, err := exec.LookPath("chromium")
	if err != nil {
		harness.Missing(t, "chromium is not installed")
	}
	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.ExecPath(path), chromedp.NoSandbox)
	ctx, cancel := chromedp.NewExecAllocator(t.Context(), options...)
	t.Cleanup(cancel)
	ctx, cancel = chromedp.NewContext(ctx)
	t.Cleanup(cancel)
	ctx, cancel = context.WithTimeout(ctx, 2*time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// waitFor waits until the text of an element contains a string.
func waitFor(selector, want string) chromedp.Action[chromedp.Void] {
	return chromedp.Poll[chromedp.Void](fmt.Sprintf("document.querySelector(%q).innerText.includes(%q)", selector, want), chromedp.WithPollingTimeout(time.Minute))
}

// shoot takes screenshots of the whole page at the widths of a desktop and of a phone.
func shoot(ctx context.Context, t *testing.T, name string) {
	t.Helper()
	for _, width := range []int64{1400, 400} {
		require.NoError(t, chromedp.Do(ctx, chromedp.EmulateViewport(width, 900)))
		overflow, err := chromedp.Run(ctx, chromedp.Evaluate[bool](`[...document.querySelectorAll("html, .scroll")].some((e) => e.scrollWidth > e.clientWidth)`))
		require.NoError(t, err)
		require.False(t, overflow, "at %d pixels, the page or a table is too wide", width)
		png, err := chromedp.Run(ctx, chromedp.FullScreenshot(100))
		require.NoError(t, err)
		if *screenshots != "" {
			require.NoError(t, os.WriteFile(filepath.Join(*screenshots, fmt.Sprintf("%s-%d.png", name, width)), png, 0o666))
		}
	}
	require.NoError(t, chromedp.Do(ctx, chromedp.EmulateViewport(1400, 900)))
}

func (c *cluster) url(node int) string { return "http://" + c.Addrs()[node-1] }

// An empty cluster, records with hostile contents, load, many topics, and a node that is down.
func TestPage(t *testing.T) {
	ctx := browser(t)
	c := startCluster(t)
	require.NoError(t, chromedp.Do(ctx, chromedp.Navigate(c.url(2)), waitFor("#summary", "All 3 nodes work"),
		waitFor("#nodes", "leader"), waitFor("#topics", "default")))
	// The only warning that a healthy cluster can have depends on the machine.
	require.NoError(t, chromedp.Do(ctx, chromedp.Poll[chromedp.Void](`[...document.querySelectorAll("#warnings p")].every((p) => p.innerText.includes("the disk has only"))`)))
	shoot(ctx, t, "empty")

	require.NoError(t, c.client.CreateTopics(t.Context(), 2, "orders"))
	orders, err := c.client.Topic(t.Context(), "orders")
	require.NoError(t, err)
	for i := range 120 {
		_, err := orders.Partitions()[1].Append(t.Context(), []byte(fmt.Sprint("key ", i)), []byte("<img src=x onerror=\"document.title='hacked'\">"))
		require.NoError(t, err)
	}
	_, err = orders.Partitions()[1].Append(t.Context(), nil, []byte{0xff, 0})
	require.NoError(t, err)
	require.NoError(t, chromedp.Do(ctx,
		chromedp.SetValue(`#read [name=topic]`, "orders"), chromedp.SetValue(`#read [name=partition]`, "1"), chromedp.Click("#read button"),
		waitFor("#read-message", "The partition has the offsets 0 to 120."), waitFor("#records", "onerror"), waitFor("#records", "binary: /wA="),
		chromedp.Click("#older"), waitFor("#records", "key 21"), chromedp.Click("#newer"), waitFor("#records", "key 119"),
		chromedp.SetValue(`#read [name=by]`, "offset"), chromedp.SetValue(`#read [name=offset]`, "33"), chromedp.Click("#read button"), waitFor("#records tbody tr", "key 33"),
		chromedp.SetValue(`#read [name=by]`, "time"), chromedp.SetValue(`#read [name=time]`, "2001-01-01T00:00:01"), chromedp.Click("#read button"), waitFor("#records tbody tr", "key 0")))
	title, err := chromedp.Run(ctx, chromedp.Title())
	require.NoError(t, err)
	require.Regexp(t, `^(\(\d+\) )?Zue$`, title) // the page warns if the disk of this machine is full
	kafka, err := kgo.NewClient(kgo.SeedBrokers(c.Addrs()[0]))
	require.NoError(t, err)
	defer kafka.Close()
	offsets := kadm.Offsets{}
	offsets.AddOffset("orders", 1, 21, -1)
	require.NoError(t, kadm.NewClient(kafka).CommitAllOffsets(t.Context(), "billing", offsets))
	require.NoError(t, chromedp.Do(ctx, waitFor("#groups", "billing"), waitFor("#groups", "100 in 1")))
	testLoaded(ctx, t, c)

	var names []string
	for i := range 10_000 {
		names = append(names, fmt.Sprintf("topic-%04d", i))
	}
	require.NoError(t, c.client.CreateTopics(t.Context(), 1, names...))
	require.NoError(t, chromedp.Do(ctx, waitFor("#topic-count", "10,003"), chromedp.SendKeys("#find input", "topic-77"), waitFor("#topics", "topic-7749"),
		waitFor("#more-topics", "50 more")))
	shoot(ctx, t, "topics")

	c.Stop(3)
	require.NoError(t, chromedp.Do(ctx, waitFor("#summary", "2 of 3 nodes answer"), waitFor("#warnings", "node 3 does not answer")))
	shoot(ctx, t, "down")
}

// testLoaded appends until the charts show it, and looks at the page in light and in dark colours.
func testLoaded(ctx context.Context, t *testing.T, c *cluster) {
	var load sync.WaitGroup
	defer load.Wait()
	loading, stop := context.WithCancel(ctx)
	defer stop()
	load.Go(func() {
		for ticks := time.Tick(5 * time.Millisecond); loading.Err() == nil; <-ticks {
			_, _ = c.client.Append(loading, nil, make([]byte, 1000)) // without appends, the charts stay empty
		}
	})
	require.NoError(t, chromedp.Do(ctx, waitFor("#charts", "KiB"), waitFor("#charts", "median"), waitFor("#topics tbody tr", "default")))
	shoot(ctx, t, "loaded")
	require.NoError(t, chromedp.Do(ctx, chromedp.Func(func(ctx context.Context, target *chromedp.Target) error {
		dark := []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: "dark"}}
		_, err := cdp.Call(ctx, target, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{Features: dark})
		return err
	}), chromedp.Poll[chromedp.Void](`getComputedStyle(document.body).backgroundColor.match(/\d+/)[0] < 64`)))
	shoot(ctx, t, "dark")

	// A follower's sample comes after the leader's. It must not make the current rate 0.
	rate, err := chromedp.Run(ctx, chromedp.Evaluate[string](`history.clear();
		history.set(1, [{time: 19e3, records: 7, bytes: 7, p50: 7, p99: 7}]).set(2, [{time: 21e3, records: 0, bytes: 0, p50: 0, p99: 0}]);
		showCharts({now: 22e3});
		lastSample = 0;
		document.querySelector("#charts b").innerText`))
	require.NoError(t, err)
	require.Equal(t, "7", rate)
}
