package web

import (
	"cmp"
	"regexp"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/slow"
)

// finishTimer records the latency of the current request. Its type is the route, which clients cannot invent.
func finishTimer(x *session) {
	timer, r := &x.Meter.Timer, x.request
	// A stream and a profile take as long as the client wants.
	if r == nil || x.out.header.Get("Content-Type") == streamType || strings.HasPrefix(r.URL.Path, debugPrefix) {
		timer.Discard()
		return
	}
	route := cmp.Or(r.Pattern, "other")
	if !strings.HasPrefix(r.URL.Path, apiPrefix) && isPublic(r) {
		route = "console"
	}
	timer.SetType("http", route)
	timer.Finish()
}

// sender is the [slow.Sender] of an HTTP connection, whose requests all end on the connection's goroutine.
type sender struct{ x *session }

// traceparentPattern matches the header of W3C Trace Context. Later versions than 00 may add fields.
var traceparentPattern = regexp.MustCompile(`^([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-[0-9a-f]{2}(-|$)`)

// Describe implements [slow.Sender].
func (s sender) Describe(r *api.SlowRequest) bool {
	request := s.x.request
	r.Topic = cmp.Or(request.PathValue("topic"), r.Topic)
	r.Group = cmp.Or(r.Group, request.PathValue("group"))
	if values := request.Header.Values("Traceparent"); len(values) == 1 {
		r.Traceparent = validTraceparent(values[0])
	}
	return (*conn.Sender)(s.x.Conn).Describe(r)
}

// validTraceparent returns the four fields of a traceparent header, or "" if it is invalid.
func validTraceparent(header string) string {
	match := traceparentPattern.FindStringSubmatch(header)
	if match == nil {
		return ""
	}
	version, trace, parent, hasMore := match[1], match[2], match[3], match[4] != ""
	hasZeroID := strings.Trim(trace, "0") == "" || strings.Trim(parent, "0") == ""
	if hasZeroID || version == "ff" || version == "00" && hasMore {
		return ""
	}
	return strings.Clone(strings.TrimSuffix(match[0], "-"))
}

var (
	requestDuration = prometheus.NewDesc("zue_request_duration_seconds",
		"Time from the arrival of a request until its response, without the time that a long poll waits on purpose.",
		[]string{"protocol", "request"}, nil)
	slowRequests = prometheus.NewDesc("zue_slow_requests_total",
		"Requests that took at least slow-request-threshold, by their main cause.", []string{"cause"}, nil)
)

// requestCollector is a prometheus.Collector for the latencies of requests.
type requestCollector struct{ log *slow.Log }

// Describe implements prometheus.Collector.
func (requestCollector) Describe(out chan<- *prometheus.Desc) {
	out <- requestDuration
	out <- slowRequests
}

// Collect implements prometheus.Collector.
func (c requestCollector) Collect(out chan<- prometheus.Metric) {
	for _, h := range c.log.Latencies() {
		out <- prometheus.MustNewConstHistogram(requestDuration, h.Count, h.SumSeconds, h.AtMost, h.Protocol, h.Request)
	}
	for cause, n := range c.log.Totals() {
		out <- prometheus.MustNewConstMetric(slowRequests, prometheus.CounterValue, float64(n), cause)
	}
}
