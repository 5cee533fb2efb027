//go:build faults

package replication

import (
	"context"
	"encoding/json"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

// TestLatencyWhileCleaning compares the latency of appends while other clients append to a topic that is cleaned all
// the time, and to one that is not.
func TestLatencyWhileCleaning(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	kinds := []struct {
		name     string
		settings client.Settings
	}{
		{"kept", client.Settings{"retention.bytes": "-1"}},
		{"compacted", client.Settings{"cleanup.policy": "compact"}},
		{"expiring", client.Settings{"retention.ms": "2000", "retention.bytes": "-1"}},
	}
	all := map[string][]float64{}
	const rounds = 5
	for round := range rounds {
		for i := range kinds {
			kind := kinds[(round+i)%len(kinds)] // the machine may get slower or faster in the meantime
			t.Run(kind.name, func(t *testing.T) {
				all[kind.name] = append(all[kind.name], latencyWith(t, kind.settings))
			})
		}
	}
	for _, kind := range kinds {
		p99 := all[kind.name]
		slices.Sort(p99)
		// If the ranges overlap widely, the machine was too busy to compare the medians.
		t.Logf("%-10s p99 of %d rounds: median %.1f ms, %.1f to %.1f ms", kind.name, rounds, p99[rounds/2]/1000,
			p99[0]/1000, p99[rounds-1]/1000)
	}
}

// latencyWith returns the 99th percentile, in microseconds, while a topic with these settings gets records. It starts a
// new cluster, because a used one would still clean the records of the last measurement.
func latencyWith(t *testing.T, settings client.Settings) float64 {
	c := newDirectCluster(t, "--segment-size", "2MiB", "--clean-interval", "500ms")
	c.waitHealthy()
	cl := c.dial()
	const name = "load"
	require.NoError(t, cl.CreateTopicsWith(t.Context(), 1, settings, name))
	topic, err := cl.Topic(t.Context(), name)
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan struct{})
	s := &stream{t: t, topic: topic, pause: 5 * time.Millisecond, keys: 100, held: new(atomic.Bool)}
	go func() {
		defer close(done)
		s.run(ctx)
	}()
	<-time.After(3 * time.Second) // until there is something to clean
	r := run(t, "bench", "--nodes", "127.0.0.1:"+strconv.Itoa(c.leader().Port), "--clients", "16", "--rate", "500",
		"--duration", "4s", "--json")
	require.Zero(t, r.Code, r.Stderr)
	stop()
	<-done
	var result struct {
		Latency map[string]float64 `json:"latency_us"`
	}
	require.NoError(t, json.Unmarshal([]byte(r.Stdout), &result))
	st, err := c.leader().status()
	require.NoError(t, err)
	t.Logf("%d records, %d MiB on disk: %v", len(s.sent), st.FileBytes>>20, result.Latency)
	return result.Latency["p99"]
}
