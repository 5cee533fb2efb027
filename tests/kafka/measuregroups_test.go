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
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
)

// TestIdleGroups logs what 1,000 groups with nothing to read cost Zue's leader, and a single Kafka. By default, a fetch
// of franz-go waits for 5 s, and one of librdkafka or Java for 500 ms.
func TestIdleGroups(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	for _, load := range []idleLoad{{5 * time.Second, 1}, {500 * time.Millisecond, 1}, {500 * time.Millisecond, 100}} {
		name := fmt.Sprintf("%v,%d/", load.wait, load.partitions)
		t.Run(name+"zue", func(t *testing.T) {
			c := newCluster(t)
			load.measure(c, c.leaderPid())
		})
		t.Run(name+"kafka", func(t *testing.T) {
			k := apache.Start(t, apache.New)
			t.Cleanup(k.Stop)
			c := &cluster{t: t, servers: []string{k.Address}}
			c.admin = kadm.NewClient(c.newClient())
			load.measure(c, k.Pid())
		})
	}
}

// idleLoad says how long each fetch of a consumer waits, and for how many partitions.
type idleLoad struct {
	wait       time.Duration
	partitions int32
}

// measure starts the consumers, and logs what the process pid uses.
func (l idleLoad) measure(c *cluster, pid int) {
	t := c.t
	c.createTopic("idle", l.partitions)
	empty := megabytes(t, pid, "VmRSS")
	for i := range 1000 {
		go c.newClient(kgo.ConsumerGroup(fmt.Sprint("g", i)), kgo.ConsumeTopics("idle"), kgo.FetchMaxWait(l.wait)).PollFetches(t.Context())
		time.Sleep(3 * time.Millisecond) // spreads the heartbeats: bursts would be cheaper
	}
	c.eventually("stable groups", func(ctx context.Context) error {
		if stable, err := c.admin.ListGroups(ctx, "Stable"); len(stable) < 1000 {
			return fmt.Errorf("%d: %v", len(stable), err)
		}
		return nil
	})
	const period = 30 * time.Second
	time.Sleep(period) // the heap reaches its full size, and Java compiles its code
	before := processorTime(t, pid)
	time.Sleep(period)
	t.Logf("%.3f cores; resident memory %.1f MB, of which %.1f MB are mapped files; without groups %.1f MB",
		(processorTime(t, pid)-before).Seconds()/period.Seconds(), megabytes(t, pid, "VmRSS"),
		megabytes(t, pid, "RssFile"), empty)
}

// megabytes returns a field of /proc/pid/status.
func megabytes(t *testing.T, pid int, field string) float64 {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	require.NoError(t, err)
	_, rest, _ := strings.Cut(string(status), field+":")
	var kib float64
	_, err = fmt.Sscan(rest, &kib)
	require.NoError(t, err)
	return kib * 1024 / 1e6
}

// TestCommitRate compares commits with single appends of 100 B. Each of 64 clients waits for one response at a time.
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

// TestLeaveTime logs the time from a member's leave until the two others have read from all partitions. The member
// leaves right after a rebalance, so the next heartbeats of the others are almost a whole interval away.
func TestLeaveTime(t *testing.T) {
	c := newMeasured(t)
	t.Run("eager", func(t *testing.T) { leaveTime(t, newGroup(t, c, "eager"), kgo.Balancers(kgo.RangeBalancer())) })
	// A cooperative member asks for its new partitions only when its current fetch has ended.
	t.Run("cooperative", func(t *testing.T) {
		leaveTime(t, newGroup(t, c, "cooperative"), kgo.FetchMaxWait(50*time.Millisecond))
	})
}

func leaveTime(t *testing.T, g *group, option kgo.Opt) {
	const interval = 500 * time.Millisecond
	join := func() *kgo.Client {
		return g.newClient(kgo.ConsumerGroup(g.name), kgo.ConsumeTopics(g.name),
			kgo.HeartbeatInterval(interval), option)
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
	t.Logf("ms beyond the heartbeat interval of %v: median %.0f, most %.0f", interval, median(beyond),
		slices.Max(beyond))
}
