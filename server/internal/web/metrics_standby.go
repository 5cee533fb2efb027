package web

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
)

// Standbys have their own metrics, so that alerts on zue_replica_* remain about the nodes that appends depend on.
var (
	standbyLagSeconds = prometheus.NewDesc("zue_standby_lag_seconds",
		"Age of the oldest change that a standby is missing, on the leader; absent until the leader has heard from it.",
		[]string{"peer"}, nil)
	standbyLagBytes = prometheus.NewDesc("zue_standby_lag_bytes",
		"Size of the changes that a standby is missing, on the leader; absent until the leader has heard from it.",
		[]string{"peer"}, nil)
	standbyContact = prometheus.NewDesc("zue_standby_last_contact_seconds",
		"Time since the leader has heard from a standby, or else since the leader's election.", []string{"peer"}, nil)
	standbyOverdue = prometheus.NewDesc("zue_standby_overdue",
		"1 if cleaning no longer waits for a standby. The leader reports this for every standby.",
		[]string{"peer"}, nil)
)

// collectStandbys sends a standby's own state, or the leader's view of all standbys.
func (s *state) collectStandbys(out metricSink) {
	if s.Role == api.RoleStandby && s.Standby != nil {
		out.gauge("zue_standby_complete", "1 if this standby has a complete log, so that it could be promoted.",
			boolValue(s.Standby.Complete))
		out.gauge("zue_standby_leader_silent_seconds",
			"Time since this standby has heard from a leader, or else since its start.", s.Standby.LeaderSilentSeconds)
	}
	if s.Cluster.Leader != s.Cluster.Node {
		return
	}
	view := health.Cluster{Leader: &s.Status}
	for _, id := range view.Standbys() {
		send := func(d *prometheus.Desc, value float64) {
			out <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, value, strconv.Itoa(int(id)))
		}
		r := view.Replica(id)
		send(standbyOverdue, boolValue(r != nil && r.Overdue))
		if r == nil {
			continue // it has been added, but has not joined
		}
		send(standbyContact, float64(r.LastContactMillis)/1000)
		if r.LagSeconds != nil {
			send(standbyLagSeconds, *r.LagSeconds)
			send(standbyLagBytes, float64(*r.LagBytes))
		}
	}
}
