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

// The console's charts show one hour of append statistics, with one sample for each interval.
const (
	sampleInterval = 10 * time.Second
	maxSamples     = int(time.Hour / sampleInterval)
)

// sample holds the append throughput and latency during one interval. Latencies are in microseconds, and 0 if there
// were no appends.
type sample struct {
	Time    int64   `json:"time_ms"` // its end, as Unix time
	Records float64 `json:"records_per_second"`
	Bytes   float64 `json:"bytes_per_second"`
	P50     float64 `json:"p50_us"`
	P99     float64 `json:"p99_us"`
}

// sampleWindow keeps the last hour of append throughput and latency for the console's charts.
type sampleWindow struct {
	mu      sync.Mutex
	samples []sample // oldest first
}

// start takes a sample at each interval, until stop is called.
func (h *sampleWindow) start(m *Metrics) (stop func()) {
	last := time.Now()
	before := m.read()
	return program.Repeat(sampleInterval, func() {
		now := time.Now()
		counts := m.read()
		h.add(newSample(now, now.Sub(last), &before, &counts))
		last, before = now, counts
	})
}

func (h *sampleWindow) add(s sample) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.samples) == maxSamples {
		h.samples = slices.Delete(h.samples, 0, 1)
	}
	h.samples = append(h.samples, s)
}

// after returns a copy of the samples taken after the Unix time ms, in milliseconds.
func (h *sampleWindow) after(ms int64) []sample {
	h.mu.Lock()
	defer h.mu.Unlock()
	i := slices.IndexFunc(h.samples, func(s sample) bool { return s.Time > ms })
	if i < 0 {
		return nil
	}
	return slices.Clone(h.samples[i:])
}

// appendCounts is a snapshot of the append metrics. Rates and latencies are computed from the difference of two
// snapshots.
type appendCounts struct {
	records, bytes float64
	buckets        []*dto.Bucket // of the durations of appends; cumulative
}

// read returns a snapshot of the append counters and the latency histogram.
func (m *Metrics) read() appendCounts {
	value := func(p prometheus.Metric) *dto.Metric {
		var d dto.Metric
		_ = p.Write(&d) // never fails for these types
		return &d
	}
	return appendCounts{
		value(m.records).GetCounter().GetValue(),
		value(m.bytes).GetCounter().GetValue(),
		value(m.appends).GetHistogram().GetBucket(),
	}
}

// newSample computes append throughput and latency from two snapshots of the metrics, and the time elapsed between
// them.
func newSample(now time.Time, elapsed time.Duration, before, after *appendCounts) sample {
	return sample{
		Time:    now.UnixMilli(),
		Records: (after.records - before.records) / elapsed.Seconds(),
		Bytes:   (after.bytes - before.bytes) / elapsed.Seconds(),
		P50:     quantile(0.5, before.buckets, after.buckets), P99: quantile(0.99, before.buckets, after.buckets),
	}
}

// quantile estimates the q-quantile, in microseconds, of the latencies observed between two snapshots of a histogram.
// It interpolates linearly within a bucket.
func quantile(q float64, before, after []*dto.Bucket) float64 {
	count := func(i int) float64 { return float64(after[i].GetCumulativeCount() - before[i].GetCumulativeCount()) }
	n := len(after)
	if n == 0 || count(n-1) == 0 {
		return 0
	}
	const microsPerSecond = 1e6
	rank := q * count(n-1)
	var lowerBound, countBelow float64 // where the current bucket begins
	for i := range n {
		upperBound := after[i].GetUpperBound()
		countUpTo := count(i)
		if countUpTo >= rank && countUpTo > countBelow {
			seconds := lowerBound + (upperBound-lowerBound)*(rank-countBelow)/(countUpTo-countBelow)
			return math.Round(microsPerSecond * seconds)
		}
		lowerBound, countBelow = upperBound, countUpTo
	}
	return math.Round(microsPerSecond * lowerBound)
}
