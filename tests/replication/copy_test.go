//go:build faults

package replication

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

// flood appends records of 1 KiB to a topic as fast as possible.
type flood struct {
	t     *testing.T
	acked atomic.Int64
	stop  context.CancelFunc
	done  chan struct{}
}

func (c *cluster) startFlood(t *testing.T, topic string, settings client.Settings) *flood {
	t.Helper()
	cl := c.dial()
	require.NoError(t, cl.CreateTopicsWith(t.Context(), 1, settings, topic))
	to, err := cl.Topic(t.Context(), topic)
	require.NoError(t, err)
	p, err := to.Partitions()[0].Producer(client.ProducerOptions{})
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	f := &flood{t: t, stop: stop, done: make(chan struct{})}
	value := bytes.Repeat([]byte("v"), 1000)
	go func() {
		defer close(f.done)
		for ctx.Err() == nil {
			_ = p.Send(ctx, client.Record{Value: value}, func(_ uint64, err error) {
				if err == nil {
					f.acked.Add(1)
				} else {
					t.Errorf("append: %v", err)
				}
			})
		}
		_ = p.Close()
	}()
	return f
}

// end stops the flood.
func (f *flood) end() {
	f.stop()
	<-f.done
}

// rate returns the number of records per second that are acknowledged while do runs, and the time that it takes.
func (f *flood) rate(do func()) (rate float64, took time.Duration) {
	start, before := time.Now(), f.acked.Load()
	do()
	took = time.Since(start)
	return float64(f.acked.Load()-before) / took.Seconds(), took
}

// TestCopyRate compares the rate at which a wiped node copies a cleaned log with that of cp, while clients append, and
// how much that slows down the clients.
func TestCopyRate(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	c := newDirectCluster(t, "--clean-interval", "500ms", "--retention-size", "64MiB")
	c.waitHealthy()
	forever := client.Settings{"retention.bytes": "-1"}
	f := c.startFlood(t, "history", forever)
	harness.AwaitCount(t, "records of 1 KB", 1<<20, f.acked.Load)
	f.end()
	end := c.waitEqual()
	f = c.startFlood(t, "expired", client.Settings{"retention.ms": "1000", "retention.bytes": "-1"})
	var target uint64
	c.eventually("cleaning", func() error {
		st, err := c.leader().status()
		if target = st.FirstHashOffset; err == nil && target < end {
			err = fmt.Errorf("the log begins at offset %d, not %d", target, end)
		}
		return err
	})
	f.end()
	f = c.startFlood(t, "now", forever)
	t.Log("while clients append:")
	c.measureCopy(t, f, target)
	f.end()
	t.Log("without appends:")
	c.waitEqual()
	c.measureCopy(t, f, target)
}

// measureCopy wipes a node, and measures how long it takes until its log has offset target.
func (c *cluster) measureCopy(t *testing.T, f *flood, target uint64) {
	t.Helper()
	sleep := func() { <-time.After(5 * time.Second) }
	f.rate(sleep)
	before, _ := f.rate(sleep)
	to := t.TempDir()
	beside, cp := f.rate(func() {
		// Files may disappear in the meantime.
		_ = exec.Command("sh", "-c", `cp $(ls "$1"/*.log | head -n 16) "$2"`, "sh", c.nodes[0].Dir, to).Run()
	})
	var size int64
	files, err := os.ReadDir(to)
	require.NoError(t, err)
	for _, file := range files {
		info, err := file.Info()
		require.NoError(t, err)
		size += info.Size()
	}
	_, sync := f.rate(func() { require.NoError(t, exec.Command("sync", "-f", to).Run()) })
	cpRate := float64(size>>20) / cp.Seconds()
	t.Logf("cp: %d MiB, %.0f MiB/s; %.0f MiB/s with sync", size>>20, cpRate, float64(size>>20)/(cp+sync).Seconds())
	require.NoError(t, os.RemoveAll(to))

	lost := c.nodes[c.leader().ID%3]
	lost.Kill()
	lost.Wipe()
	lost.Start()
	var copied int64
	during, took := f.rate(func() {
		c.eventually("the copy", func() error {
			st, err := lost.status()
			if copied = st.FileBytes; err == nil && st.EndOffset < target {
				err = fmt.Errorf("offset %d of %d", st.EndOffset, target)
			}
			return err
		})
	})
	rate := float64(copied>>20) / took.Seconds()
	t.Logf("copy: %d MiB, %.0f MiB/s, %.2f times cp", copied>>20, rate, rate/cpRate)
	t.Logf("appends: %.0f records/s before, %.0f during cp, %.0f during the copy", before, beside, during)
}
