package kafka

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	zue "github.com/zue-log/zue/client"
)

// TestIdleGroups logs what 1,000 groups with nothing to read cost the leader. By default, a fetch of franz-go waits for 5 s,
// and one of librdkafka or Java for 500 ms.
func TestIdleGroups(t *testing.T) {
	for _, wait := range []time.Duration{5 * time.Second, 500 * time.Millisecond} {
		t.Run(wait.String(), func(t *testing.T) {
			c := newMeasured(t)
			c.createTopic("idle", 1)
			empty := c.leaderMegabytes("VmRSS")
			for i := range 1000 {
				go c.newClient(kgo.ConsumerGroup(fmt.Sprint("g", i)), kgo.ConsumeTopics("idle"), kgo.FetchMaxWait(wait)).PollFetches(t.Context())
				time.Sleep(3 * time.Millisecond) // spreads the heartbeats: bursts would be cheaper
			}
			c.eventually("stable groups", func(ctx context.Context) error {
				if stable, err := c.admin.ListGroups(ctx, "Stable"); len(stable) < 1000 {
					return fmt.Errorf("%d: %v", len(stable), err)
				}
				return nil
			})
			const period = 30 * time.Second // long enough for the heap to reach its full size
			before := c.leaderTime()
			time.Sleep(period)
			t.Logf("%.3f cores; resident memory %.1f MB, of which %.1f MB are mapped files; without groups %.1f MB",
				(c.leaderTime()-before).Seconds()/period.Seconds(), c.leaderMegabytes("VmRSS"), c.leaderMegabytes("RssFile"), empty)
		})
	}
}

// leaderMegabytes returns a field of the leader's /proc/pid/status.
func (c *cluster) leaderMegabytes(field string) float64 {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", c.nodes[c.leader()].Cmd.Process.Pid))
	require.NoError(c.t, err)
	_, rest, _ := strings.Cut(string(status), field+":")
	var kib float64
	_, err = fmt.Sscan(rest, &kib)
	require.NoError(c.t, err)
	return kib * 1024 / 1e6
}

// TestCommitRate compares commits with single appends of 100 B. Each of 64 clients waits for one answer at a time.
func TestCommitRate(t *testing.T) {
	c := newMeasured(t)
	var bare, franzGo, own []func() error
	value := make([]byte, 100)
	for i := range 64 {
		group, conn := fmt.Sprint("g", i), dial(t, c.servers[c.leader()])
		bare = append(bare, func() error { return commitOffset(conn, group, 1) })
		admin, offsets := kadm.NewClient(c.newClient()), kadm.Offsets{}
		offsets.AddOffset("default", 0, 1, -1)
		franzGo = append(franzGo, func() error { return admin.CommitAllOffsets(t.Context(), group, offsets) })
		cl, err := zue.Dial(t.Context(), c.servers, zue.Options{})
		require.NoError(t, err)
		t.Cleanup(func() { cl.Close() })
		own = append(own, func() error {
			_, err := cl.Append(t.Context(), nil, value)
			return err
		})
	}
	var appends, bareRatios, franzRatios []float64
	for range 3 * rounds {
		a, b, f := rate(t, own), rate(t, bare), rate(t, franzGo)
		appends, bareRatios, franzRatios = append(appends, a), append(bareRatios, b/a), append(franzRatios, f/a)
	}
	t.Logf("medians: %.0f appends/s with Zue's client; commits reach %.2f times that on bare connections, and %.2f with franz-go",
		median(appends), median(bareRatios), median(franzRatios))
}

// rate returns how many calls all clients together make in a second.
func rate(t *testing.T, clients []func() error) float64 {
	var calls atomic.Int64
	var tasks sync.WaitGroup
	start := time.Now()
	for _, call := range clients {
		tasks.Go(func() {
			for time.Since(start) < time.Second && assert.NoError(t, call()) {
				calls.Add(1)
			}
		})
	}
	tasks.Wait()
	return float64(calls.Load()) / time.Since(start).Seconds()
}

// TestLeaveTime logs the time from a member's leave until the two others have read from all partitions. The member leaves
// right after a rebalance, so the next heartbeats of the others are almost a whole interval away.
func TestLeaveTime(t *testing.T) {
	c := newMeasured(t)
	t.Run("eager", func(t *testing.T) { leaveTime(t, newGroup(t, c, "eager"), kgo.Balancers(kgo.RangeBalancer())) })
	// A cooperative member asks for its new partitions only when its current fetch has ended.
	t.Run("cooperative", func(t *testing.T) { leaveTime(t, newGroup(t, c, "cooperative"), kgo.FetchMaxWait(50*time.Millisecond)) })
}

func leaveTime(t *testing.T, g *group, option kgo.Opt) {
	const interval = 500 * time.Millisecond
	join := func() *kgo.Client {
		return g.newClient(kgo.ConsumerGroup(g.name), kgo.ConsumeTopics(g.name), kgo.HeartbeatInterval(interval), option)
	}
	records := make(chan *kgo.Record, 10_000)
	for range 2 {
		cl := join()
		go func() {
			for t.Context().Err() == nil {
				cl.PollFetches(t.Context()).EachRecord(func(r *kgo.Record) { records <- r })
			}
		}()
	}
	var beyond []float64
	for range rounds {
		leaving := join()
		g.await("Stable", 3)
		g.produce()
		start := time.Now()
		leaving.Close()
		for read := map[int32]bool{}; len(read) < partitions; {
			if r := <-records; r.Offset == int64(g.sent/partitions-1) {
				read[r.Partition] = true
			}
		}
		beyond = append(beyond, (time.Since(start)-interval).Seconds()*1000)
	}
	t.Logf("ms beyond the heartbeat interval of %v: median %.0f, most %.0f", interval, median(beyond), slices.Max(beyond))
}
