package web

import (
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/oidc"
	"github.com/zue-log/zue/server/internal/schedule"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/server/internal/txn"
)

// Each metric is declared in this file, or in metrics_labels.go if it has labels that depend on the server's state. It
// reads the statistics of the component that counts it, so that a new metric needs no field in api.Status. Only what
// the status itself works out, such as the node's role, comes from there. See docs/internals/http.md.

// metricTopics limits the per-topic metrics to this many of the busiest topics.
const metricTopics = 100

// Metrics count what a server does, for Prometheus and for the charts of the console. The methods may be called
// concurrently. They take about 20 ns, and allocate nothing.
type Metrics struct {
	// Requests has the latencies of the requests in all protocols, and the slow ones.
	Requests *slow.Log

	registry      *prometheus.Registry
	appends       prometheus.Histogram // latency of appends
	syncs         prometheus.Histogram // latency of fsync
	records       prometheus.Counter   // records acknowledged as the leader
	bytes         prometheus.Counter   // their size
	leaderChanges prometheus.Counter
	elections     prometheus.Counter
	responses     *prometheus.CounterVec // HTTP responses, by status code
	streams       prometheus.Gauge       // open streams of server-sent events
}

// latencies holds the bucket bounds of the latency histograms, in seconds: from 50 µs to 13 s.
var latencies = prometheus.ExponentialBuckets(50e-6, 2, 19)

// NewMetrics returns a server's counters and histograms, to be passed in [Options]. The gauges that describe the
// server's current state are added at each scrape.
func NewMetrics(version string) *Metrics {
	histogram := func(name, help string) prometheus.Histogram {
		return prometheus.NewHistogram(prometheus.HistogramOpts{Name: name, Help: help, Buckets: latencies})
	}
	counter := func(name, help string) prometheus.Counter {
		return prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	}
	m := &Metrics{
		Requests: slow.NewLog(),
		registry: prometheus.NewRegistry(),
		appends: histogram("zue_append_duration_seconds",
			"Time from the arrival of an append at the leader until it is acknowledged. Appends that share an "+
				"entry count once."),
		syncs: histogram("zue_fsync_duration_seconds",
			"Time that the disk needs to make appended records durable."),
		records: counter("zue_appended_records_total",
			"Records that this server has acknowledged as the leader."),
		bytes: counter("zue_appended_bytes_total",
			"Size of the batches that this server has acknowledged as the leader."),
		leaderChanges: counter("zue_leader_changes_total", "Leader changes that this node has observed."),
		elections:     counter("zue_elections_total", "Elections that this node has started."),
		responses: prometheus.NewCounterVec(
			prometheus.CounterOpts{Name: "zue_http_responses_total", Help: "HTTP responses, by status code."},
			[]string{"code"}),
		streams: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "zue_http_streams",
			Help: "Open HTTP streams of server-sent events.",
		}),
	}
	m.responses.WithLabelValues("200") // so that the metric exists from the start
	m.registry.MustRegister(m.appends, m.syncs, m.records, m.bytes, m.leaderChanges, m.elections,
		m.responses, m.streams, requestCollector{m.Requests},
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name:        "zue_build_info",
			Help:        "Always 1. The labels have the version, and the commit if it is known.",
			ConstLabels: prometheus.Labels{"version": version, "commit": program.Commit()},
		}, func() float64 { return 1 }))
	return m
}

// Appended records an acknowledged append to the log, with its record count, size and latency.
func (m *Metrics) Appended(records, bytes int, took time.Duration) {
	m.appends.Observe(took.Seconds())
	m.records.Add(float64(records))
	m.bytes.Add(float64(bytes))
}

// Synced counts a sync of a segment file.
func (m *Metrics) Synced(took time.Duration) { m.syncs.Observe(took.Seconds()) }

// LeaderChanged counts a new leader.
func (m *Metrics) LeaderChanged() { m.leaderChanges.Inc() }

// Campaigned counts an election that this node has started.
func (m *Metrics) Campaigned() { m.elections.Inc() }

// countResponse counts an HTTP response by its status code.
func (m *Metrics) countResponse(status int) { m.responses.WithLabelValues(strconv.Itoa(status)).Inc() }

// state is the snapshot of the server from which one Prometheus scrape is served.
type state struct {
	admin.Usage
	limits       *limit.Limits
	conns        conn.Stats
	transactions txn.Stats
	scheduled    schedule.Stats
	sso          oidc.Stats // zero without single sign-on

	requestMemory int64 // bytes used by requests
	memberMemory  int64 // bytes used by group members
	offsetMemory  int64 // bytes used by committed offsets
	lags          []coordinator.Lag
	dropTotals    map[share.State]uint64         // all records dropped so far, by reason
	groups        map[coordinator.GroupClass]int // the number of groups, by type and state

	groupCounts map[*prometheus.Desc]map[string]int // the gauges whose only label is the group
}

// boolValue converts b to a gauge value: 1 or 0.
func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// metricSink receives the metrics of a Prometheus scrape.
type metricSink chan<- prometheus.Metric

// gauge sends a gauge without labels.
func (out metricSink) gauge(name, help string, value float64) {
	out <- prometheus.MustNewConstMetric(prometheus.NewDesc(name, help, nil, nil), prometheus.GaugeValue, value)
}

// counter sends a counter without labels.
func (out metricSink) counter(name, help string, value float64) {
	out <- prometheus.MustNewConstMetric(prometheus.NewDesc(name, help, nil, nil), prometheus.CounterValue, value)
}

// collectPlain sends the node's metrics that have no labels, except for those of the bucket.
func (s *state) collectPlain(out metricSink) {
	gauge, counter := out.gauge, out.counter
	counter("zue_failed_authentications_total", "Authentication attempts with a wrong user name, password or token.",
		float64(s.conns.FailedAuthentications))
	gauge("zue_oidc_keys_timestamp_seconds",
		"Last successful fetch of the identity provider's keys, as Unix time; 0 if there was none.",
		unixSeconds(s.sso.KeysFetched))
	counter("zue_oidc_fetch_failures_total", "Failed attempts to fetch the identity provider's keys.",
		float64(s.sso.FetchFailures))
	gauge("zue_unauthenticated_connections",
		"Connections that have not finished their TLS handshake or authentication.",
		float64(s.conns.UnauthenticatedConns))
	gauge("zue_certificate_expiry_timestamp_seconds",
		"Earliest expiry of the node's certificate and its CA certificates, as Unix time; 0 without TLS.",
		unixSeconds(s.Security.FirstExpiry))
	gauge("zue_log_cut_files",
		"Files that preserve bytes truncated from the log after a crash, and that an operator has not deleted yet.",
		float64(len(s.CutFiles)))
	gauge("zue_log_first_offset", "Global offset of the oldest record.", float64(s.Log.FirstOffset))
	gauge("zue_log_committed_offset", "Global offset after the newest record that readers see.",
		float64(s.CommittedOffset))
	gauge("zue_log_end_offset", "Global offset after the newest record.", float64(s.EndOffset))
	gauge("zue_log_segments", "Number of segment files.", float64(s.Log.Segments))
	gauge("zue_log_mapped_segments",
		"Segments that are mapped into memory. At 14,336, reads of further segments are refused.",
		float64(s.Log.MappedSegments))
	gauge("zue_log_file_bytes", "Size of the segment files.", float64(s.Log.FileBytes))
	gauge("zue_log_live_bytes", "Size of the batches that readers can read.", float64(s.LiveBytes))
	gauge("zue_log_dead_bytes", "Size of removed batches that still take disk space.", float64(s.DeadBytes))
	gauge("zue_erasure_overdue_seconds", "Time by which the erasure of deleted records from disk is overdue, or 0.",
		s.Erasure.OverdueSeconds)
	gauge("zue_compaction_slow_topics", "Topics whose records make compaction expensive or impossible, up to 10.",
		float64(len(s.Erasure.SlowTopics)))
	gauge("zue_retention_disputed",
		"1 if this node is the leader and is not deleting data because no majority has confirmed its retention flags.",
		boolValue(s.Erasure.RetentionDisputed))
	gauge("zue_log_queued_bytes", "Appended bytes that wait for the disk.", float64(s.Log.QueuedBytes))
	gauge("zue_log_failed", "1 if the log takes no more appends until the server is restarted.",
		boolValue(s.Failed != ""))
	gauge("zue_disk_free_bytes", "Free space on the disk of the log.", float64(s.Host.FreeBytes))
	gauge("zue_disk_size_bytes", "Size of the disk of the log.", float64(s.Host.DiskBytes))
	gauge("zue_disk_reserve_bytes", "Free disk space below which the server refuses new records.",
		float64(s.Host.ReserveBytes))
	counter("zue_cold_read_bytes_total", "Bytes that reads of records did not find in the page cache.",
		float64(s.Log.LoadedBytes))
	counter("zue_cold_read_seconds_total", "Time spent waiting for the disk by reads that missed the page cache.",
		s.Log.LoadTime.Seconds())
	counter("zue_damaged_reads_total", "Reads that found damage.", float64(s.Log.Corruptions))
	counter("zue_repaired_entries_total", "Damaged entries that were replaced with the copies of other nodes.",
		float64(s.Log.Repaired))
	counter("zue_refused_batches_total",
		"Batches that were refused because of their contents or a quota. The server's log messages give the reasons.",
		float64(s.RefusedBatches))
	counter("zue_sent_bytes_total", "Bytes of all responses to clients.", float64(s.conns.SentBytes))
	counter("zue_sent_records_total", "Records in all responses to clients.", float64(s.SentRecords))
	counter("zue_fetch_redirects_total",
		"Times that this node has told a Kafka consumer to read a partition from another node.", float64(s.Redirects))
	gauge("zue_request_memory_bytes",
		"Memory used by large requests and responses. When the limit is reached, they wait.", float64(s.requestMemory))
	gauge("zue_request_memory_limit_bytes", "Memory limit for large requests and responses.",
		float64(s.limits.Plan.Requests))
	gauge("zue_append_memory_bytes", "Memory used by appends in flight. When the limit is reached, clients wait.",
		float64(s.limits.Appends.Taken()))
	gauge("zue_append_memory_limit_bytes", "Memory limit for appends in flight.", float64(s.limits.Plan.Appends))
	gauge("zue_group_memory_bytes", "Memory used by the members of consumer groups, on the leader.",
		float64(s.memberMemory))
	gauge("zue_group_memory_limit_bytes",
		"Memory limit for members. A single user can take at most three quarters of it.",
		float64(s.limits.Plan.Members))
	gauge("zue_offset_memory_bytes", "Memory used by committed offsets, on the leader.", float64(s.offsetMemory))
	gauge("zue_offset_memory_limit_bytes",
		"Memory limit for offsets. A single user can take at most three quarters of it.",
		float64(s.limits.Plan.Offsets))
	gauge("zue_fetch_session_memory_bytes",
		"Memory used by the fetch sessions of Kafka's clients, and for waiting HTTP reads.",
		float64(s.limits.Sessions.Taken()))
	gauge("zue_fetch_session_memory_limit_bytes", "Memory limit for fetch sessions.", float64(s.limits.Plan.Sessions))
	gauge("zue_transactional_ids", "Transactional ids, on the leader.", float64(s.transactions.IDs))
	gauge("zue_open_transactions", "Open transactions, on the leader.", float64(s.transactions.Open))
	gauge("zue_transaction_memory_bytes", "Memory used by transactional ids and their transactions, on the leader.",
		float64(s.transactions.Memory))
	gauge("zue_transaction_memory_limit_bytes", "Memory limit for transactional ids.",
		float64(s.limits.Plan.Transactions))
	counter("zue_transaction_commits_total", "Transactions that this leader has committed.",
		float64(s.transactions.Commits))
	counter("zue_transaction_aborts_total",
		"Transactions that this leader has aborted, including those that timed out.", float64(s.transactions.Aborts))
	counter("zue_transaction_timeouts_total", "Transactions that this leader has aborted because they timed out.",
		float64(s.transactions.Timeouts))
	gauge("zue_aborted_ranges", "Aborted transactions whose records may still be on some node's disk.",
		float64(s.Transactions.AbortedRanges))
	gauge("zue_aborted_ranges_limit", "Maximum value of zue_aborted_ranges.", float64(s.Transactions.MaxAbortedRanges))
	gauge("zue_backups", "Backups in progress.", float64(s.Backups))
	gauge("zue_backups_limit", "Maximum number of backups in progress.", admin.MaxBackups)
	gauge("zue_connections", "Client connections.", float64(s.conns.Connections))
	gauge("zue_connections_limit", "Maximum number of client connections.", float64(s.MaxConnections))
	gauge("zue_topics", "Number of topics.", float64(s.Topics.Count))
	gauge("zue_topics_importing", "Topics that are being imported, and refuse producers.", float64(s.Topics.Importing))
	gauge("zue_partitions", "Partitions of all topics.", float64(s.Topics.Partitions))
	gauge("zue_partitions_limit", "Maximum number of partitions of all topics.", float64(s.Topics.MaxPartitions))
	gauge("zue_format_level", "Format level of the cluster.", float64(s.FormatLevel))
	gauge("zue_is_leader", "1 if this server is the leader.",
		boolValue(s.Role == api.RoleLeader || s.Role == api.RoleAlone))
	gauge("zue_has_leader", "1 if this server knows which node is the leader.", boolValue(s.Cluster.Leader != 0))
	counter("zue_failed_repairs_total",
		"Repairs that this node has abandoned. It tries again when it next finds the damage.",
		float64(s.Raft.FailedRepairs))
	gauge("zue_damaged_ranges", "Damaged ranges in the log that are not repaired yet.", float64(s.Cluster.Damaged))
}

// collectBucket sends the metrics of backups and tiered storage, if the server has a bucket.
func (s *state) collectBucket(out metricSink) {
	gauge, counter := out.gauge, out.counter
	b, uploads := s.Bucket, &s.Uploads
	if b == nil {
		return
	}
	gauge("zue_bucket_interval_seconds",
		"The server's --bucket-interval. Only servers with --bucket have the metrics of the bucket.",
		b.IntervalSeconds)
	counter("zue_bucket_sent_bytes_total", "Bytes that this server has uploaded to the bucket.",
		float64(uploads.SentBytes))
	counter("zue_bucket_failures_total", "Failed attempts to upload to the bucket, or to delete its old objects.",
		float64(uploads.Failures))
	counter("zue_bucket_scrubbed_bytes_total", "Bytes of the bucket that this server has read in order to find damage.",
		float64(uploads.ScrubbedBytes))
	gauge("zue_bucket_differs",
		"1 if this node does not see the cluster's bucket or, on the leader, if no majority of the nodes sees it.",
		boolValue(uploads.BucketsDiffer()))
	gauge("zue_tier_kept_objects", "Tiered objects that readers or restores need.", float64(b.Tier.KeptObjects))
	gauge("zue_tier_kept_objects_limit", "The number of kept objects at which tiering stops.",
		float64(b.Tier.MaxObjects))
	gauge("zue_tier_objects", "Objects in the bucket that have the records of tiered topics.", float64(b.Tier.Objects))
	gauge("zue_tier_bytes", "Size of the tiered objects.", float64(b.Tier.Bytes))
	counter("zue_tier_read_bytes_total", "Bytes of tiered objects and bundles that this server has downloaded.",
		float64(s.Downloads.Bytes))
	counter("zue_tier_read_failures_total", "Failed downloads of tiered objects and bundles.",
		float64(s.Downloads.Failures))
	counter("zue_direct_bundles_total", "Bundles of direct topics that this server has uploaded.",
		float64(s.Bundles.Bundles))
	counter("zue_direct_bytes_total", "Bytes of direct topics that this server has uploaded.",
		float64(s.Bundles.Bytes))
	counter("zue_direct_failures_total", "Failed uploads of bundles.", float64(s.Bundles.Failures))
	counter("zue_direct_repeats_total", "Second attempts for slow uploads of bundles.", float64(s.Bundles.Repeats))
	gauge("zue_direct_waiting_bytes", "Memory of the batches that are on their way from this server to the bucket.",
		float64(s.limits.Direct.Taken()))
	if b.Uploading || b.Damage != "" {
		gauge("zue_bucket_damaged",
			"1 if the last listing of the bucket, or the scrub, has shown a missing or damaged object; only on the "+
				"leader, and on a node that has just found damage.",
			boolValue(b.Damage != ""))
	}
	// Only the uploading node reports the rest, because another node's lag of 0 would look healthy.
	if !b.Uploading || !uploads.Leading { // they differ if an election was held between the two snapshots
		return
	}
	gauge("zue_bucket_lag_seconds",
		"Age of the oldest acknowledged change that is not backed up yet, or 0; only on the leader. It never "+
			"exceeds the time since the election.",
		uploads.Lag.Seconds())
	gauge("zue_bucket_failing", "1 if the last attempt to upload or to delete has failed; only on the leader.",
		boolValue(uploads.Err != nil))
	gauge("zue_bucket_refused",
		"1 if the leader uploads nothing, because it is the wrong bucket or another server uses it; only on "+
			"the leader.",
		boolValue(uploads.NeedsOperator))
	gauge("zue_bucket_needs_base_backup",
		"1 if the backup cannot catch up until a new base backup is complete; only on the leader.",
		boolValue(uploads.NeedsBaseBackup))
	gauge("zue_tier_backlog_bytes",
		"Bytes that are past their local retention but not uploaded yet; only on the leader.",
		float64(uploads.Tier.BacklogBytes))
	gauge("zue_tier_lag_seconds",
		"How long a partition has continuously had records due for upload to tiered storage; only on the leader.",
		uploads.Tier.Lag.Seconds())
	gauge("zue_tier_failing",
		"1 if the last attempt to upload, copy or delete tiered objects has failed; only on the leader.",
		boolValue(uploads.Tier.Err != nil))
	gauge("zue_tier_copying_objects", "Objects that are left to copy from a former bucket; only on the leader.",
		float64(b.Tier.ObjectsToCopy))
	gauge("zue_tier_missing_objects", "Tiered objects that are missing or damaged; only on the leader.",
		float64(uploads.Tier.Missing))
	gauge("zue_direct_failing", "1 if the last attempt to copy or delete bundles has failed; only on the leader.",
		boolValue(uploads.Direct.Err != nil))
	gauge("zue_direct_copying_folders",
		"Folders of bundles that are left to copy from a former bucket; only on the leader.",
		float64(b.Tier.Direct.FoldersToCopy))
	gauge("zue_direct_damaged",
		"1 if a bundle was found to be missing or damaged, and its loss is not accepted; only on the leader.",
		boolValue(uploads.Direct.Damage != nil))
	if !uploads.NewestBaseBackup.IsZero() {
		gauge("zue_bucket_newest_base_backup_timestamp_seconds",
			"Unix time of the newest base backup; only on a leader that knows of a base backup.",
			unixSeconds(uploads.NewestBaseBackup))
		gauge("zue_bucket_stored_bytes",
			"Size of the bucket's objects; only on a leader that knows of a base backup.", float64(uploads.StoredBytes))
	}
}

// unixSeconds returns a time as the value of a metric, or 0 for the zero time.
func unixSeconds(t time.Time) float64 {
	if t.IsZero() {
		return 0
	}
	return float64(t.UnixMilli()) / 1000
}

// collectAudit sends the metrics of the audit log.
func (s *state) collectAudit(out metricSink) {
	out.counter("zue_audit_records_total", "Audit records that this node has committed as the leader.",
		float64(s.Audit.Written))
	out.gauge("zue_audit_pending_records", "Audit records that wait on this node until the cluster accepts them.",
		float64(s.Audit.Pending))
	out.counter("zue_audit_lost_records_total",
		"Audit records that are only in this node's log output, because the cluster did not accept them.",
		float64(s.Audit.Lost))
	out.counter("zue_audit_summarized_events_total",
		"Authentications and refusals that the audit log has counted without their details, because of a flood.",
		float64(s.Audit.Summarized))
	out.counter("zue_audit_refused_changes_total",
		"Changes that were refused because their user had made more than the audit log accepts.",
		float64(s.Audit.RefusedChanges))
}

// collectSchemas sends the metrics of the schema registry.
func (s *state) collectSchemas(out metricSink) {
	out.gauge("zue_schemas", "Schemas in the registry, including soft-deleted ones.", float64(s.Registry.Schemas))
	out.gauge("zue_schema_subjects", "Subjects in the registry, including soft-deleted ones.",
		float64(s.Registry.Subjects))
	out.gauge("zue_schema_memory_bytes", "Memory used by the schema registry.", float64(s.Registry.Memory))
	out.gauge("zue_schema_memory_limit_bytes",
		"Memory limit for the schema registry. A single user can take at most three quarters of it.",
		float64(s.limits.Plan.Schemas))
}

// collectScheduled sends the metrics of scheduled records.
func collectScheduled(out metricSink, s schedule.Stats, memoryLimit int64) {
	out.gauge("zue_schedule_pending_records",
		"Scheduled records that wait to be appended, including the overdue ones; 0 on a follower.", float64(s.Pending))
	out.gauge("zue_schedule_overdue_records",
		"Scheduled records that are still pending more than 5 seconds after their time; 0 on a follower.",
		float64(s.Overdue))
	out.counter("zue_schedule_fired_records_total",
		"Scheduled records that this node has appended to their topics while it was the leader.", float64(s.Fired))
	out.gauge("zue_schedule_memory_bytes", "Memory used by pending scheduled records.",
		float64(s.Memory))
	out.gauge("zue_schedule_memory_limit_bytes", "Memory limit for pending scheduled records.", float64(memoryLimit))
}

// stateCollector is a prometheus.Collector that calls the function at each scrape to get a snapshot of the server.
type stateCollector func() *state

// Describe implements prometheus.Collector. Without descriptions, the registry checks the metrics only at a scrape.
func (stateCollector) Describe(chan<- *prometheus.Desc) {}

// state takes a snapshot of the server for a Prometheus scrape.
func (s *Server) state() *state {
	st := &state{
		Usage:        s.options.Monitor.Usage(metricTopics),
		limits:       s.options.Limits,
		conns:        s.options.Connections(),
		transactions: s.options.Groups.TransactionStats(),
		scheduled:    s.options.Scheduled(),
	}
	if s.options.SSO != nil {
		st.sso = s.options.SSO.Stats()
	}
	lags, uncommitted := s.options.Groups.Lags()
	st.lags = lags
	st.requestMemory, _ = s.options.Limits.Requests.Usage()
	st.groups = s.options.Groups.CountGroups()
	blocked, full := coordinator.Blockages(s.options.Groups)
	st.groupCounts = map[*prometheus.Desc]map[string]int{
		uncommittedPartitions: uncommitted,
		lostRecords:           s.options.Groups.LostRecords(),
		deadLetters:           s.options.Groups.UnwrittenDeadLetters(),
		droppedJobs:           s.options.Groups.DroppedJobs(),
		failingJobs:           s.options.Groups.FailingJobs(),
		blockedKeys:           blocked,
		fullPartitions:        full,
	}
	st.dropTotals = s.options.Groups.DropTotals()
	st.memberMemory, st.offsetMemory = s.options.Groups.Memory()
	return st
}

// Collect implements prometheus.Collector.
func (c stateCollector) Collect(out chan<- prometheus.Metric) {
	s := c()
	s.collectPlain(out)
	s.collectAudit(out)
	s.collectSchemas(out)
	collectScheduled(out, s.scheduled, s.limits.Plan.Scheduled)
	s.collectBucket(out)
	s.collectQuotas(out)
	s.collectStandbys(out)
	s.collectLabeled(out)
}
