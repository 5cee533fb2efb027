package slow

import (
	"math/bits"
	"sync/atomic"
	"time"
)

// The buckets of a histogram end at firstBound, and then at twice the previous bound, up to 13 s.
const (
	firstBound = 50 * time.Microsecond
	bounds     = 19
)

// requestType identifies a histogram.
type requestType struct{ protocol, name string }

// histogram counts the latencies of one type of request. It takes two atomic additions for a request, whereas that of
// the Prometheus library takes four operations, and cannot count several requests at once.
type histogram struct {
	requestType
	counts    [bounds + 1]atomic.Uint64 // the last one has no upper bound
	sumMicros atomic.Uint64
}

// add counts n requests with the same latency.
func (h *histogram) add(took time.Duration, n uint64) {
	bucket := bits.Len64(uint64(max(took-1, 0) / firstBound))
	h.counts[min(bucket, bounds)].Add(n)
	h.sumMicros.Add(n * uint64((took+time.Microsecond/2)/time.Microsecond))
}

// histogramOf returns the histogram of a type of request, which it creates on first use.
func (l *Log) histogramOf(kind requestType) *histogram {
	l.histogramsMu.RLock()
	h := l.histograms[kind]
	l.histogramsMu.RUnlock()
	if h != nil {
		return h
	}
	l.histogramsMu.Lock()
	defer l.histogramsMu.Unlock()
	if l.histograms[kind] == nil {
		l.histograms[kind] = &histogram{requestType: kind}
	}
	return l.histograms[kind]
}

// Latencies is a snapshot of the histogram of one type of request.
type Latencies struct {
	Protocol, Request string
	Count             uint64
	SumSeconds        float64
	AtMost            map[float64]uint64 // the number of requests that took at most this many seconds
}

// Latencies returns the histograms of the types of requests that the node has received.
func (l *Log) Latencies() (all []Latencies) {
	l.histogramsMu.RLock()
	defer l.histogramsMu.RUnlock()
	for _, h := range l.histograms {
		s := Latencies{Protocol: h.protocol, Request: h.name, AtMost: map[float64]uint64{}}
		for i := range bounds {
			s.Count += h.counts[i].Load()
			s.AtMost[float64(firstBound<<i)/float64(time.Second)] = s.Count
		}
		s.Count += h.counts[bounds].Load()
		s.SumSeconds = float64(h.sumMicros.Load()) / 1e6
		all = append(all, s)
	}
	return all
}
