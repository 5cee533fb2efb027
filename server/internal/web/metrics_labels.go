package web

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/coordinator"
)

// Metrics with labels.
var (
	replicaLag = prometheus.NewDesc("zue_replica_lag_records",
		"Records by which a replica is behind, as the leader knows it.", []string{"peer"}, nil)
	replicaInSync = prometheus.NewDesc("zue_replica_in_sync", "1 if a replica is in sync, as the leader knows it.",
		[]string{"peer"}, nil)
	replicaContact = prometheus.NewDesc("zue_replica_last_contact_seconds",
		"Time since the leader has heard from a replica.", []string{"peer"}, nil)
	nodeConnected = prometheus.NewDesc("zue_node_connected", "1 if this node is connected to the peer.",
		[]string{"peer"}, nil)
	topicRecords = prometheus.NewDesc("zue_topic_appended_records_total",
		"Records that were appended to a topic; only for the busiest topics.", []string{"topic"}, nil)
	topicSize = prometheus.NewDesc("zue_topic_size_bytes",
		"Size of a topic's readable batches, also the tiered ones; only for the busiest topics.", []string{"topic"},
		nil)
	topicBytes = prometheus.NewDesc("zue_topic_appended_bytes_total",
		"Size of the batches that were appended to a topic; only for the busiest topics.", []string{"topic"}, nil)
	groupLag = prometheus.NewDesc("zue_group_lag_records",
		"Consumer lag of a group in a topic, or a share group's backlog, as the leader knows it; only for the "+
			"groups with the largest lag.",
		[]string{"group", "topic"}, nil)
	partitionLag = prometheus.NewDesc("zue_group_partition_lag_records",
		"Like zue_group_lag_records, for the partitions with the largest lag.",
		[]string{"group", "topic", "partition"}, nil)
	groupPosition = prometheus.NewDesc("zue_group_position_records",
		"Sum of a group's committed offsets in a topic, or of a share group's finished offsets. It changes "+
			"when the group makes progress; only for the groups in zue_group_lag_records.",
		[]string{"group", "topic"}, nil)
	blockedRecords = prometheus.NewDesc("zue_group_blocked_records",
		"The part of zue_group_lag_records that open transactions hold back.", []string{"group", "topic"}, nil)
	lostRecords = prometheus.NewDesc("zue_group_lost_records",
		"Records that were removed before a consumer group read them, until the group commits past them; only for "+
			"the 200 groups with the most, and not if it is 0.",
		[]string{"group"}, nil)
	uncommittedPartitions = prometheus.NewDesc("zue_group_uncommitted_partitions",
		"Partitions of a group's topics that have records, but that its lag leaves out because it has no offset in "+
			"them; only for the 200 groups with the most, and not if it is 0.",
		[]string{"group"}, nil)
	lockedJobs = prometheus.NewDesc("zue_queue_locked_records",
		"The part of a share group's zue_group_lag_records that workers have locked; not if it is 0.",
		[]string{"group", "topic"}, nil)
	queueAge = prometheus.NewDesc("zue_queue_oldest_record_age_seconds",
		"Age of the oldest record that a share group has not finished, by its timestamp, or 0; only of the "+
			"partitions in zue_group_partition_lag_records.",
		[]string{"group", "topic"}, nil)
	deadLetters = prometheus.NewDesc("zue_queue_unwritten_dead_letters",
		"Failed records of a share group that are waiting to be written to its dead-letter topic; only for "+
			"the 200 groups with the most, and not if it is 0.",
		[]string{"group"}, nil)
	droppedJobs = prometheus.NewDesc("zue_queue_unresolved_dropped_records",
		"Records that a share group has dropped, and that were neither redriven nor forgotten since; only for "+
			"the 200 groups with the most, and not if it is 0.",
		[]string{"group"}, nil)
	failingJobs = prometheus.NewDesc("zue_queue_failing_records",
		"Records that have failed at least 5 times, and that a share group retries without a limit; only for "+
			"the 200 groups with the most, and not if it is 0.",
		[]string{"group"}, nil)
	blockedKeys = prometheus.NewDesc("zue_queue_blocked_keys",
		"Keys whose jobs a share group with order by key does not run, because an earlier job has failed; only for "+
			"the 200 groups with the most, and not if it is 0.",
		[]string{"group"}, nil)
	fullPartitions = prometheus.NewDesc("zue_queue_full_partitions",
		"Partitions in which so many jobs wait for earlier jobs of their keys that a share group runs no new ones; "+
			"only for the 200 groups with the most, and not if it is 0.",
		[]string{"group"}, nil)
	dropTotal = prometheus.NewDesc("zue_queue_dropped_records_total",
		"Records that share groups have given up without a dead letter while this node was the leader. The "+
			"reason is rejected, exhausted or expired.",
		[]string{"reason"}, nil)
	groupMembers = prometheus.NewDesc("zue_group_members",
		"Members of a group; only for the groups in zue_group_lag_records.", []string{"group"}, nil)
	groupCount = prometheus.NewDesc("zue_groups", "Number of groups by type and state, on the leader.",
		[]string{"type", "state"}, nil)
	transactionAge = prometheus.NewDesc("zue_oldest_transaction_age_seconds",
		"Age of the oldest open transaction on the leader, or 0. After 15 minutes, the label contains its "+
			"transactional id.",
		[]string{"transactional_id"}, nil)
	refusing = prometheus.NewDesc("zue_refusing_appends",
		"1 if the next append would fail, or appends have just failed, for this server-side reason.",
		[]string{"reason"}, nil)
	failedAppends = prometheus.NewDesc("zue_failed_appends_total",
		"Appends that were refused or have failed for a server-side reason.", []string{"reason"}, nil)
	limitReached = prometheus.NewDesc("zue_limit_reached_total",
		"How often a limit has refused or delayed a client; the limit \"panic\" counts panics in requests.",
		[]string{"limit"}, nil)
)

// oldestTransaction returns the age of the oldest open transaction, and the transactional id to use as its metric
// label. The id is empty unless the transaction is long-running, because each label value starts a new time series, and
// Flink uses a new id for each transaction.
func (s *state) oldestTransaction() (seconds float64, id string) {
	t := s.Transactions.Oldest
	switch {
	case t == nil:
		return 0, ""
	case t.AgeSeconds < health.LongTransaction.Seconds():
		return t.AgeSeconds, ""
	}
	return t.AgeSeconds, t.ID
}

// collectLabeled sends the metrics with labels, except for those of quotas and standbys.
func (s *state) collectLabeled(out metricSink) {
	send := func(d *prometheus.Desc, kind prometheus.ValueType, v float64, labels ...string) {
		out <- prometheus.MustNewConstMetric(d, kind, v, labels...)
	}
	for _, l := range s.Limits {
		send(limitReached, prometheus.CounterValue, float64(l.Count), l.Name)
	}
	for _, r := range s.Refusals {
		send(refusing, prometheus.GaugeValue, boolValue(r.Problem != ""), r.Reason)
		send(failedAppends, prometheus.CounterValue, float64(r.Count), r.Reason)
	}
	age, id := s.oldestTransaction()
	send(transactionAge, prometheus.GaugeValue, age, id)
	for class, n := range s.groups {
		send(groupCount, prometheus.GaugeValue, float64(n), class.Type, class.State)
	}
	for metric, counts := range s.groupCounts {
		for _, c := range coordinator.LargestCounts(counts) {
			send(metric, prometheus.GaugeValue, float64(c.Records), c.Group)
		}
	}
	for reason, n := range s.dropTotals {
		send(dropTotal, prometheus.CounterValue, float64(n), reason.String())
	}
	seen := map[string]bool{}
	for _, g := range s.lags {
		send(groupLag, prometheus.GaugeValue, float64(g.Lag), g.Group, g.Topic)
		send(groupPosition, prometheus.GaugeValue, float64(g.Position), g.Group, g.Topic)
		send(blockedRecords, prometheus.GaugeValue, float64(g.Blocked), g.Group, g.Topic)
		if g.Locked > 0 {
			send(lockedJobs, prometheus.GaugeValue, float64(g.Locked), g.Group, g.Topic)
		}
		if age, known := g.OldestAge(); known {
			send(queueAge, prometheus.GaugeValue, age, g.Group, g.Topic)
		}
		for _, p := range g.Partitions {
			send(partitionLag, prometheus.GaugeValue, float64(p.Lag), g.Group, g.Topic, strconv.Itoa(p.Partition))
		}
		if !seen[g.Group] {
			seen[g.Group] = true
			send(groupMembers, prometheus.GaugeValue, float64(g.Members), g.Group)
		}
	}
	for i := range s.Cluster.Replicas {
		r := &s.Cluster.Replicas[i]
		if r.Kind == api.RoleStandby {
			continue
		}
		name := strconv.Itoa(int(r.Node))
		if r.Lag != nil {
			send(replicaLag, prometheus.GaugeValue, float64(*r.Lag), name)
		}
		send(replicaInSync, prometheus.GaugeValue, boolValue(r.InSync), name)
		send(replicaContact, prometheus.GaugeValue, float64(r.LastContactMillis)/1000, name)
	}
	for _, n := range s.Cluster.Nodes {
		if n.Node != s.Cluster.Node {
			send(nodeConnected, prometheus.GaugeValue, boolValue(n.Connected), strconv.Itoa(int(n.Node)))
		}
	}
	for _, l := range s.Busiest {
		send(topicRecords, prometheus.CounterValue, float64(l.Records), l.Name)
		send(topicSize, prometheus.GaugeValue, float64(s.Sizes[l.Name]), l.Name)
		send(topicBytes, prometheus.CounterValue, float64(l.Bytes), l.Name)
	}
}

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
