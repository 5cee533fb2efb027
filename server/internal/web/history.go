package web

import (
	"math"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/zue-log/zue/internal/program"
)

const (
	sampleInterval = 10 * time.Second
	maxSamples     = int(time.Hour / sampleInterval)
)

// sample describes the appends during one interval. Latencies are in microseconds, 0 without any appends.
type sample struct {
	Time    int64   `json:"time"`    // its end, as Unix time in milliseconds
	Records float64 `json:"records"` // per second
	Bytes   float64 `json:"bytes"`   // per second
	P50     float64 `json:"p50"`
	P99     float64 `json:"p99"`
}

// history has the samples of the last hour.
type history struct {
	mu      sync.Mutex
	samples []sample // oldest first
}

// start takes a sample at each interval, until stop is called.
func (h *history) start(m *Metrics) (stop func()) {
	last, before := time.Now(), m.read()
	return program.Repeat(sampleInterval, func() {
		now, counts := time.Now(), m.read()
		h.add(newSample(now, now.Sub(last), &before, &counts))
		last, before = now, counts
	})
}

func (h *history) add(s sample) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.samples) == maxSamples {
		h.samples = slices.Delete(h.samples, 0, 1)
	}
	h.samples = append(h.samples, s)
}

// after returns the samples after a time.
func (h *history) after(ms int64) []sample {
	h.mu.Lock()
	defer h.mu.Unlock()
	i := slices.IndexFunc(h.samples, func(s sample) bool { return s.Time > ms })
	if i < 0 {
		return nil
	}
	return slices.Clone(h.samples[i:])
}

// counts are the values of counters at one time.
type counts struct {
	records, bytes float64
	buckets        []*dto.Bucket // of the durations of appends; cumulative
}

func (m *Metrics) read() counts {
	value := func(p prometheus.Metric) *dto.Metric {
		var d dto.Metric
		_ = p.Write(&d) // never fails for these types
		return &d
	}
	return counts{value(m.records).GetCounter().GetValue(), value(m.bytes).GetCounter().GetValue(), value(m.appends).GetHistogram().GetBucket()}
}

func newSample(now time.Time, took time.Duration, before, after *counts) sample {
	return sample{
		Time: now.UnixMilli(), Records: (after.records - before.records) / took.Seconds(), Bytes: (after.bytes - before.bytes) / took.Seconds(),
		P50: quantile(0.5, before.buckets, after.buckets), P99: quantile(0.99, before.buckets, after.buckets),
	}
}

// quantile estimates a quantile of the durations between two readings, in microseconds. Within a bucket, it assumes that
// all durations are equally likely.
func quantile(q float64, before, after []*dto.Bucket) float64 {
	count := func(i int) float64 { return float64(after[i].GetCumulativeCount() - before[i].GetCumulativeCount()) }
	n := len(after)
	if n == 0 || count(n-1) == 0 {
		return 0
	}
	want, low, below := q*count(n-1), 0.0, 0.0
	for i := range n {
		if c := count(i); c >= want && c > below {
			return math.Round(1e6 * (low + (after[i].GetUpperBound()-low)*(want-below)/(c-below)))
		}
		low, below = after[i].GetUpperBound(), count(i)
	}
	return math.Round(1e6 * low)
}
