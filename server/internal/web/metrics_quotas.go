package web

import (
	"github.com/prometheus/client_golang/prometheus"
)

// The metrics of usage and quotas.
var (
	userBytesIn = prometheus.NewDesc("zue_user_appended_bytes_total",
		"Bytes of records that a user has sent to be appended; only for the 100 busiest users.", []string{"user"}, nil)
	userBytesOut = prometheus.NewDesc("zue_user_read_bytes_total",
		"Bytes of records that a user has read from this node; only for the 100 busiest users.", []string{"user"}, nil)
	userThrottled = prometheus.NewDesc("zue_user_throttled_total",
		"How often a byte rate has delayed or refused a user, or told it to pause; only for the 100 busiest users.",
		[]string{"user"}, nil)
	topicReadBytes = prometheus.NewDesc("zue_topic_read_bytes_total",
		"Bytes of a topic that clients have read from this node; only for the 100 most read topics.",
		[]string{"topic"}, nil)
	prefixLimit = prometheus.NewDesc("zue_prefix_quota_limit",
		"A quota of the topics with a prefix: stored_bytes or partitions.", []string{"prefix", "quota"}, nil)
	prefixUsed = prometheus.NewDesc("zue_prefix_quota_used",
		"How much of zue_prefix_quota_limit is in use; absent until the node has measured it.",
		[]string{"prefix", "quota"}, nil)
)

// collectQuotas sends the metrics that show who uses what.
func (s *state) collectQuotas(out metricSink) {
	send := func(d *prometheus.Desc, kind prometheus.ValueType, value int64, labels ...string) {
		out <- prometheus.MustNewConstMetric(d, kind, float64(value), labels...)
	}
	for _, u := range s.BusiestUsers {
		send(userBytesIn, prometheus.CounterValue, u.BytesIn.Load(), u.Name)
		send(userBytesOut, prometheus.CounterValue, u.BytesOut.Load(), u.Name)
		send(userThrottled, prometheus.CounterValue, u.Throttled.Load(), u.Name)
	}
	for _, t := range s.MostRead {
		send(topicReadBytes, prometheus.CounterValue, t.BytesOut.Load(), t.Name)
	}
	for _, q := range s.Prefixes {
		send(prefixLimit, prometheus.GaugeValue, q.Value, q.Prefix, string(q.Name))
		if q.Used != nil {
			send(prefixUsed, prometheus.GaugeValue, *q.Used, q.Prefix, string(q.Name))
		}
	}
}
