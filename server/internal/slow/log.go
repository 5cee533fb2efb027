package slow

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
)

// DefaultThreshold is the latency from which a request is slow, unless the cluster's settings say otherwise.
const DefaultThreshold = 250 * time.Millisecond

const (
	// For each cause, the log takes burst requests at once and then one in each interval, and keeps the latest
	// keptPerCause. The causes are limited separately, so that a client that is always over its quota cannot hide a slow
	// disk.
	burst        = 10
	interval     = time.Second
	keptPerCause = 25
	// maxText is the length, in bytes, to which the names that clients choose are truncated.
	maxText = 255
)

// Log has a node's latest slow requests, and the latencies of all its requests. Its methods may be called concurrently.
type Log struct {
	epoch     time.Time
	threshold atomic.Int64
	commits   commitHistory
	// admitted passes requests to Run, because a request may finish on a goroutine that must not wait for the logger.
	admitted chan entry

	histogramsMu sync.RWMutex
	histograms   map[requestType]*histogram

	mu      sync.Mutex
	byCause [causes]causeLog
}

// causeLog is the part of a [Log] for the requests with one main cause.
type causeLog struct {
	refilledAt     time.Duration // when the whole burst is available again
	total, leftOut uint64
	loggedLeftOut  uint64            // the part of leftOut that the logger has been told
	latest         []api.SlowRequest // oldest first
}

// entry is a slow request on its way to [Log.Run].
type entry struct {
	api.SlowRequest
	cause        Phase
	partition    uint32
	hasPartition bool
}

// NewLog returns an empty log with the default threshold. It lists requests only while [Log.Run] runs.
func NewLog() *Log {
	l := &Log{
		epoch: time.Now(), admitted: make(chan entry, burst*int(causes)), histograms: map[requestType]*histogram{},
	}
	l.SetThreshold(DefaultThreshold)
	// Prometheus asks for this route, so it is the one histogram that is sure to be needed.
	l.histogramOf(requestType{"http", "GET /metrics"})
	return l
}

// SetThreshold sets the latency from which a request is slow.
func (l *Log) SetThreshold(d time.Duration) { l.threshold.Store(int64(d)) }

// Threshold returns the latency from which a request is slow.
func (l *Log) Threshold() time.Duration { return time.Duration(l.threshold.Load()) }

// now reads only the monotonic clock, which takes half as long as time.Now.
func (l *Log) now() time.Duration { return time.Since(l.epoch) }

// Instant is a reading of the clock of a [Log].
type Instant time.Duration

// Now returns the current instant. l may be nil.
func (l *Log) Now() Instant {
	if l == nil {
		return 0
	}
	return Instant(l.now())
}

// InstantOf converts a time to an instant. l may be nil.
func (l *Log) InstantOf(t time.Time) Instant {
	if l == nil {
		return 0
	}
	return Instant(t.Sub(l.epoch))
}

// EntryCompleted records that the leader's next entry has waited for its disk from started to durable, and then for the
// followers.
func (l *Log) EntryCompleted(started, durable, completed time.Time) {
	l.commits.add(started.Sub(l.epoch), durable.Sub(l.epoch), completed.Sub(l.epoch))
}

// add counts the finished request of t as slow, and passes it to Run unless too many have come.
func (l *Log) add(t *Timer, took time.Duration) {
	e := entry{partition: t.partition, hasPartition: t.hasPartition}
	e.Topic, e.Group = t.topic, t.group
	if !t.sender.Describe(&e.SlowRequest) {
		return
	}
	for _, text := range []*string{&e.Topic, &e.Group, &e.ClientID} {
		*text = strings.Clone((*text)[:min(len(*text), maxText)])
	}
	spent := t.spent[:causes]
	e.cause = Phase(slices.Index(spent, slices.Max(spent)))
	e.Causes = api.SlowTimes{
		Queue: millis(spent[Queue]), Quota: millis(spent[Quota]), Disk: millis(spent[disk]),
		Followers: millis(spent[followers]), Leader: millis(spent[Leader]), Bucket: millis(spent[Bucket]),
		Client: millis(spent[Client]), Unknown: millis(spent[Unknown]),
	}
	e.Cause = e.Causes.List()[e.cause].Name
	e.Time, e.TotalMillis = time.Now().UTC(), millis(took)
	e.Protocol, e.Request = t.histogram.protocol, t.histogram.name

	l.mu.Lock()
	defer l.mu.Unlock()
	c, now := &l.byCause[e.cause], l.now()
	c.total++
	if refilledAt := max(c.refilledAt, now) + interval; refilledAt-now <= burst*interval {
		select {
		case l.admitted <- e:
			c.refilledAt = refilledAt
			return
		default: // the logger is stuck
		}
	}
	c.leftOut++
}

// millis converts d to milliseconds with three decimals.
func millis(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// Run lists the slow requests and writes them to logger, until ctx ends. topicOf returns the topic of a partition's
// cluster-wide number, or "".
func (l *Log) Run(ctx context.Context, logger *slog.Logger, topicOf func(partition uint32) string) {
	var quiet <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return
		case e := <-l.admitted:
			if e.Topic == "" && e.hasPartition {
				e.Topic = topicOf(e.partition)
			}
			logger.Info("slow request", attributes(&e.SlowRequest)...)
			l.keep(&e)
			if quiet == nil {
				quiet = time.After(burst * interval)
			}
		case <-quiet:
			// A request is left out only within an interval of one that is not. That may have been just now.
			quiet = nil
			if l.logLeftOut(logger) {
				quiet = time.After(burst * interval)
			}
		}
	}
}

// keep adds a request to the latest ones of its cause.
func (l *Log) keep(e *entry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	c := &l.byCause[e.cause]
	if len(c.latest) == keptPerCause {
		c.latest = slices.Delete(c.latest, 0, 1)
	}
	c.latest = append(c.latest, e.SlowRequest)
}

// logLeftOut logs how many requests were left out since its last call, and reports whether more may follow.
func (l *Log) logLeftOut(logger *slog.Logger) (limiting bool) {
	var attrs []any
	l.mu.Lock()
	for i, cause := range (api.SlowTimes{}).List() {
		c := &l.byCause[i]
		if c.leftOut > c.loggedLeftOut {
			attrs = append(attrs, cause.Name, c.leftOut-c.loggedLeftOut)
		}
		c.loggedLeftOut = c.leftOut
		limiting = limiting || c.refilledAt > l.now()
	}
	l.mu.Unlock()
	if attrs != nil {
		logger.Info("further slow requests were left out", attrs...)
	}
	return limiting
}

// attributes returns the members of r that are set, for a log line.
func attributes(r *api.SlowRequest) []any {
	attrs := []any{"cause", r.Cause, "total_ms", r.TotalMillis, "protocol", r.Protocol, "request", r.Request}
	for _, text := range [][2]string{
		{"topic", r.Topic}, {"group", r.Group}, {"user", r.User}, {"client", r.Address}, {"client_id", r.ClientID},
		{"traceparent", r.Traceparent},
	} {
		if text[1] != "" {
			attrs = append(attrs, text[0], text[1])
		}
	}
	for _, cause := range r.Causes.List() {
		if cause.Millis > 0 {
			attrs = append(attrs, cause.Name+"_ms", cause.Millis)
		}
	}
	return attrs
}

// Latest returns the requests that the log has kept, in no particular order, as those of the given node.
func (l *Log) Latest(node uint16) api.SlowRequests {
	l.mu.Lock()
	defer l.mu.Unlock()
	summary := api.SlowNode{Node: node, ThresholdMillis: millis(l.Threshold())}
	var requests []api.SlowRequest
	for _, c := range l.byCause {
		summary.Total += c.total
		summary.LeftOut += c.leftOut
		requests = append(requests, c.latest...)
	}
	for i := range requests {
		requests[i].Node = node
	}
	return api.SlowRequests{Requests: requests, Nodes: []api.SlowNode{summary}}
}

// Totals returns the number of slow requests for each main cause, including those that were left out.
func (l *Log) Totals() map[string]uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	totals := map[string]uint64{}
	for i, cause := range (api.SlowTimes{}).List() {
		totals[cause.Name] = l.byCause[i].total
	}
	return totals
}
