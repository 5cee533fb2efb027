package web

import (
	"cmp"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/server/internal/admin"
)

// The console's charts show one hour of statistics, with one sample for each interval.
const (
	sampleInterval = 10 * time.Second
	maxSamples     = int(time.Hour / sampleInterval)
)

// maxBusyUsers limits the users whose rates a node reports.
const maxBusyUsers = 20

// sample holds the throughput of appends and reads, and the latency of appends, during one interval. Latencies are in
// microseconds, and 0 if there were no appends.
type sample struct {
	Time    int64   `json:"time_ms"` // its end, as Unix time
	Records float64 `json:"records_per_second"`
	Bytes   float64 `json:"bytes_per_second"`
	P50     float64 `json:"p50_us"`
	P99     float64 `json:"p99_us"`

	ReadRecords float64 `json:"read_records_per_second"`
	ReadBytes   float64 `json:"read_bytes_per_second"`
}

// userRate holds the bytes of records that a user has appended and read through one node during one interval.
type userRate struct {
	User     string  `json:"user"`
	Appended float64 `json:"appended_bytes_per_second"`
	Read     float64 `json:"read_bytes_per_second"`
}

// sampleWindow keeps the last hour of samples for the console's charts.
type sampleWindow struct {
	mu      sync.Mutex
	samples []sample   // oldest first
	users   []userRate // the busiest during the last interval; replaced, but never modified
}

// start takes a sample at each interval, until stop is called.
func (h *sampleWindow) start(m *Metrics, monitor Monitor) (stop func()) {
	last := time.Now()
	before := readCounts(m, monitor.Traffic())
	return program.Repeat(sampleInterval, func() {
		now := time.Now()
		after := readCounts(m, monitor.Traffic())
		h.add(newSample(now, now.Sub(last), &before, &after), busiestUsers(now.Sub(last), &before, &after))
		last, before = now, after
	})
}

func (h *sampleWindow) add(s sample, users []userRate) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.samples) == maxSamples {
		h.samples = slices.Delete(h.samples, 0, 1)
	}
	h.samples = append(h.samples, s)
	h.users = users
}

// busiestUsers returns the users with the most traffic during the last interval. The caller must not modify them.
func (h *sampleWindow) busiestUsers() []userRate {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.users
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

// counts is a snapshot of a node's counters. Rates and latencies are computed from the difference of two snapshots.
type counts struct {
	records, bytes         float64
	readRecords, readBytes float64
	buckets                []*dto.Bucket // of the durations of appends; cumulative
	users                  map[string]userBytes
}

// userBytes counts the bytes of records that a user has appended and read.
type userBytes struct{ appended, read int64 }

// readCounts returns a snapshot of the counters and of the latency histogram.
func readCounts(m *Metrics, traffic admin.Traffic) counts {
	value := func(p prometheus.Metric) *dto.Metric {
		var d dto.Metric
		_ = p.Write(&d) // never fails for these types
		return &d
	}
	c := counts{
		records:     value(m.records).GetCounter().GetValue(),
		bytes:       value(m.bytes).GetCounter().GetValue(),
		readRecords: float64(traffic.ReadRecords),
		readBytes:   float64(traffic.ReadBytes),
		buckets:     value(m.appends).GetHistogram().GetBucket(),
		users:       map[string]userBytes{},
	}
	for _, u := range traffic.Users {
		c.users[u.Name] = userBytes{u.BytesIn.Load(), u.BytesOut.Load()}
	}
	return c
}

// newSample computes throughput and latency from two snapshots, and the time elapsed between them.
func newSample(now time.Time, elapsed time.Duration, before, after *counts) sample {
	return sample{
		Time:        now.UnixMilli(),
		Records:     (after.records - before.records) / elapsed.Seconds(),
		Bytes:       (after.bytes - before.bytes) / elapsed.Seconds(),
		P50:         quantile(0.5, before.buckets, after.buckets),
		P99:         quantile(0.99, before.buckets, after.buckets),
		ReadRecords: (after.readRecords - before.readRecords) / elapsed.Seconds(),
		ReadBytes:   (after.readBytes - before.readBytes) / elapsed.Seconds(),
	}
}

// busiestUsers returns the rates of the users with the most traffic between two snapshots, in descending order.
func busiestUsers(elapsed time.Duration, before, after *counts) (rates []userRate) {
	for name, current := range after.users {
		earlier := before.users[name]
		// The counter of an idle user is dropped, so it can be smaller than before.
		appended, read := max(current.appended-earlier.appended, 0), max(current.read-earlier.read, 0)
		if appended+read > 0 {
			seconds := elapsed.Seconds()
			rates = append(rates, userRate{name, float64(appended) / seconds, float64(read) / seconds})
		}
	}
	slices.SortFunc(rates, func(a, b userRate) int { return cmp.Compare(b.Appended+b.Read, a.Appended+a.Read) })
	return slices.Clone(rates[:min(len(rates), maxBusyUsers)])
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
