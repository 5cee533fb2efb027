//go:build faults

package replication

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

// TestCatchUpCurve logs the rate of appends and the lag of a wiped follower while it catches up.
func TestCatchUpCurve(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	const step = 250 * time.Millisecond
	c := newCluster(t, 3, "")
	leader := c.leader()
	cl := c.dial()
	value := []byte(strings.Repeat("v", 1024))
	var acked atomic.Int64
	p, err := cl.Producer(client.ProducerOptions{})
	require.NoError(t, err)
	stop, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		for {
			select {
			case <-stop:
				return
			default:
			}
			if err := p.Send(t.Context(), client.Record{Value: value}, func(_ uint64, err error) {
				if err == nil {
					acked.Add(1)
				} else {
					t.Errorf("append: %v", err)
				}
			}); err != nil {
				t.Errorf("send: %v", err)
				return
			}
		}
	}()
	// Write a large log first, so that catching up takes some time.
	for acked.Load() < 400_000 {
		<-time.After(10 * time.Millisecond)
	}
	var before, during, after []int64
	start, last := time.Now(), acked.Load()
	sample := func(name string, to *[]int64, follower *node) (behind int64) {
		<-time.After(step)
		now := acked.Load()
		rate := (now - last) * int64(time.Second/step)
		last = now
		*to = append(*to, rate)
		line := fmt.Sprintf("%6.2f s  %-7s %8d records/s", time.Since(start).Seconds(), name, rate)
		if follower != nil {
			st, err := follower.status()
			all, leadErr := leader.status()
			if err == nil && leadErr == nil {
				behind = int64(all.EndOffset) - int64(st.EndOffset)
				line += fmt.Sprintf("  follower: offset %8d of %8d, role %s", st.EndOffset, all.EndOffset, st.Role)
				if st.Role != "follower" {
					behind = max(behind, 1<<40)
				}
			} else {
				behind = 1 << 40
			}
		}
		t.Log(line)
		return behind
	}
	for range 16 {
		sample("before", &before, nil)
	}
	lost := c.nodes[leader.ID%3]
	lost.Kill()
	lost.Wipe()
	lost.Start()
	for range 400 {
		if behind := sample("during", &during, lost); behind < 20_000 {
			break
		}
	}
	for range 16 {
		sample("after", &after, nil)
	}
	close(stop)
	<-ended
	require.NoError(t, p.Close())
	mean := func(rates []int64) (sum int64) {
		for _, rate := range rates {
			sum += rate
		}
		return sum / int64(len(rates))
	}
	b, d, a := mean(before), mean(during), mean(after)
	t.Logf("means: before %d, during %d (%.0f %% of before), after %d records/s; caught up in %v", b, d,
		100*float64(d)/float64(b), a, time.Duration(len(during))*step)
}
