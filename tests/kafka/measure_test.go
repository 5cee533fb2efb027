package kafka

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	zue "github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

const (
	rounds   = 5
	perRound = 500_000 // records
)

// newMeasured returns a cluster for a measurement, or skips the test.
func newMeasured(t *testing.T) *cluster {
	harness.SkipUnlessMeasuring(t)
	return newCluster(t)
}

// TestRates compares franz-go with Zue's own client, and logs the processor time that the leader needs for
// franz-go's consumer.
func TestRates(t *testing.T) {
	c := newMeasured(t)
	require.NoError(t, franz{}.createTopic(t.Context(), c.servers, "rates"))
	value := []byte(strings.Repeat("v", 100))
	var own, franzGo, ratios []float64
	for range rounds {
		own = append(own, perRound/c.ownProducer(t, value).Seconds())
		franzGo = append(franzGo, perRound/c.franzProducer(t, value).Seconds())
		ratios = append(ratios, franzGo[len(franzGo)-1]/own[len(own)-1])
	}
	t.Logf("produced records/s, medians: franz-go %.0f, Zue's client %.0f, ratio %.2f", median(franzGo),
		median(own), median(ratios))

	var consumed, server []float64
	const all = 2 * rounds * perRound
	for range rounds {
		before, start := processorTime(t, c.leaderPid()), time.Now()
		c.consumeAll(t, all)
		consumed = append(consumed, all/time.Since(start).Seconds())
		server = append(server, (processorTime(t, c.leaderPid())-before).Seconds()*1e6/all)
	}
	t.Logf("consumed records/s, median: %.0f; leader's processor time for 1,000,000 records: %.3f s",
		median(consumed), median(server))
}

func median(of []float64) float64 {
	slices.Sort(of)
	return of[len(of)/2]
}

func (c *cluster) ownProducer(t *testing.T, value []byte) time.Duration {
	cl, err := zue.Dial(t.Context(), c.servers, zue.Options{})
	require.NoError(t, err)
	defer cl.Close()
	topic, err := cl.Topic(t.Context(), "rates")
	require.NoError(t, err)
	partition, err := topic.Partition(0)
	require.NoError(t, err)
	p, err := partition.Producer(zue.ProducerOptions{})
	require.NoError(t, err)
	check := func(_ uint64, err error) {
		if err != nil {
			t.Error(err)
		}
	}
	start := time.Now()
	for range perRound {
		if err := p.Send(t.Context(), zue.Record{Value: value}, check); err != nil {
			t.Fatal(err)
		}
	}
	require.NoError(t, p.Close())
	return time.Since(start)
}

func (c *cluster) franzProducer(t *testing.T, value []byte) time.Duration {
	cl, err := kgo.NewClient(kgo.SeedBrokers(c.servers...), kgo.DefaultProduceTopic("rates"),
		kgo.ProducerBatchCompression(kgo.NoCompression()))
	require.NoError(t, err)
	defer cl.Close()
	require.NoError(t, cl.Ping(t.Context()))
	var first kgo.FirstErrPromise
	start := time.Now()
	for range perRound {
		cl.Produce(t.Context(), &kgo.Record{Value: value}, first.Promise())
	}
	require.NoError(t, first.Err())
	return time.Since(start)
}

func (c *cluster) consumeAll(t *testing.T, n int) {
	cl, err := kgo.NewClient(kgo.SeedBrokers(c.servers...),
		kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{"rates": {0: kgo.NewOffset().AtStart()}}))
	require.NoError(t, err)
	defer cl.Close()
	for got := 0; got < n; {
		fetches := cl.PollFetches(t.Context())
		require.NoError(t, fetches.Err())
		got += fetches.NumRecords()
	}
}

func (c *cluster) leaderPid() int { return c.nodes[c.leader()].Cmd.Process.Pid }

// processorTime returns the processor time that a process has used.
func processorTime(t *testing.T, pid int) (sum time.Duration) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	require.NoError(t, err)
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	for _, ticks := range fields[11:13] { // in user mode and in the kernel; 100 are a second
		number, err := strconv.Atoi(ticks)
		require.NoError(t, err)
		sum += time.Duration(number) * time.Second / 100
	}
	return sum
}
