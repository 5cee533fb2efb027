package web

import (
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
)

// metricTopics limits the per-topic metrics to this many of the busiest topics.
const metricTopics = 100

// Metrics count what a server does, for Prometheus and for the charts of the console. The methods may be called
// concurrently. They take about 20 ns, and allocate nothing.
type Metrics struct {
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
		m.responses, m.streams,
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
	broker.Usage
	limits    *limit.Limits
	sentBytes uint64

	requestMemory int64 // bytes used by requests
	memberMemory  int64 // bytes used by group members
	offsetMemory  int64 // bytes used by committed offsets
	lags          []coordinator.Lag
	lost          []coordinator.GroupCount       // by consumer group: records that were removed unread
	uncommitted   []coordinator.GroupCount       // by group: partitions with records, but without an offset
	deadLetters   []coordinator.GroupCount       // by share group: failed records that await their dead letter
	dropped       []coordinator.GroupCount       // by share group: failed records that get no dead letter
	failing       []coordinator.GroupCount       // by share group: records that keep failing
	dropTotals    map[share.State]uint64         // all records dropped so far, by reason
	groups        map[coordinator.GroupClass]int // the number of groups, by type and state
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
		float64(s.Security.FailedAuthentications))
	gauge("zue_oidc_keys_timestamp_seconds",
		"Last successful fetch of the identity provider's keys, as Unix time; 0 if there was none.",
		unixSeconds(s.Security.OIDCKeysFetched))
	counter("zue_oidc_fetch_failures_total", "Failed attempts to fetch the identity provider's keys.",
		float64(s.Security.OIDCFetchFailures))
	gauge("zue_unauthenticated_connections",
		"Connections that have not finished their TLS handshake or authentication.",
		float64(s.Security.UnauthenticatedConns))
	gauge("zue_certificate_expiry_timestamp_seconds",
		"Earliest expiry of the node's certificate and its CA certificates, as Unix time; 0 without TLS.",
		unixSeconds(s.Security.FirstExpiry))
	gauge("zue_log_cut_files",
		"Files that preserve bytes truncated from the log after a crash, and that an operator has not deleted yet.",
		float64(len(s.CutFiles)))
	gauge("zue_log_first_offset", "Global offset of the oldest record.", float64(s.FirstOffset))
	gauge("zue_log_committed_offset", "Global offset after the newest record that readers see.",
		float64(s.CommittedOffset))
	gauge("zue_log_end_offset", "Global offset after the newest record.", float64(s.EndOffset))
	gauge("zue_log_segments", "Number of segment files.", float64(s.Segments))
	gauge("zue_log_mapped_segments",
		"Segments that are mapped into memory. At 14,336, reads of further segments are refused.",
		float64(s.Log.MappedSegments))
	gauge("zue_log_file_bytes", "Size of the segment files.", float64(s.FileBytes))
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
	counter("zue_sent_bytes_total", "Bytes of all responses to clients.", float64(s.sentBytes))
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
	gauge("zue_transactional_ids", "Transactional ids, on the leader.", float64(s.Transactions.IDs))
	gauge("zue_open_transactions", "Open transactions, on the leader.", float64(s.Transactions.Open))
	gauge("zue_transaction_memory_bytes", "Memory used by transactional ids and their transactions, on the leader.",
		float64(s.Transactions.MemoryBytes))
	gauge("zue_transaction_memory_limit_bytes", "Memory limit for transactional ids.",
		float64(s.limits.Plan.Transactions))
	counter("zue_transaction_commits_total", "Transactions that this leader has committed.",
		float64(s.Transactions.Commits))
	counter("zue_transaction_aborts_total",
		"Transactions that this leader has aborted, including those that timed out.", float64(s.Transactions.Aborts))
	counter("zue_transaction_timeouts_total", "Transactions that this leader has aborted because they timed out.",
		float64(s.Transactions.Timeouts))
	gauge("zue_aborted_ranges", "Aborted transactions whose records may still be on some node's disk.",
		float64(s.Transactions.AbortedRanges))
	gauge("zue_aborted_ranges_limit", "Maximum value of zue_aborted_ranges.", float64(s.Transactions.MaxAbortedRanges))
	gauge("zue_backups", "Backups in progress.", float64(s.Backups))
	gauge("zue_backups_limit", "Maximum number of backups in progress.", broker.MaxBackups)
	gauge("zue_connections", "Client connections.", float64(s.Connections))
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
		float64(s.Cluster.FailedRepairs))
	gauge("zue_damaged_ranges", "Damaged ranges in the log that are not repaired yet.", float64(s.Cluster.Damaged))
}

// collectBucket sends the metrics of backups and tiered storage, if the server has a bucket.
func (s *state) collectBucket(out metricSink) {
	gauge, counter := out.gauge, out.counter
	b := s.Bucket
	if b == nil {
		return
	}
	gauge("zue_bucket_interval_seconds",
		"The server's --bucket-interval. Only servers with --bucket have the metrics of the bucket.",
		b.IntervalSeconds)
	counter("zue_bucket_sent_bytes_total", "Bytes that this server has uploaded to the bucket.", float64(b.SentBytes))
	counter("zue_bucket_failures_total", "Failed attempts to upload to the bucket, or to delete its old objects.",
		float64(b.Failures))
	counter("zue_bucket_scrubbed_bytes_total", "Bytes of the bucket that this server has read in order to find damage.",
		float64(b.ScrubbedBytes))
	gauge("zue_bucket_differs",
		"1 if this node does not see the cluster's bucket or, on the leader, if no majority of the nodes sees it.",
		boolValue(b.Differs))
	gauge("zue_tier_kept_objects", "Tiered objects that readers or restores need.", float64(b.Tier.KeptObjects))
	gauge("zue_tier_kept_objects_limit", "The number of kept objects at which tiering stops.",
		float64(b.Tier.MaxObjects))
	gauge("zue_tier_objects", "Objects in the bucket that have the records of tiered topics.", float64(b.Tier.Objects))
	gauge("zue_tier_bytes", "Size of the tiered objects.", float64(b.Tier.Bytes))
	counter("zue_tier_read_bytes_total", "Bytes of tiered objects and bundles that this server has downloaded.",
		float64(b.Tier.ReadBytes))
	counter("zue_tier_read_failures_total", "Failed downloads of tiered objects and bundles.",
		float64(b.Tier.ReadFailures))
	counter("zue_direct_bundles_total", "Bundles of direct topics that this server has uploaded.",
		float64(b.Tier.Direct.Bundles))
	counter("zue_direct_bytes_total", "Bytes of direct topics that this server has uploaded.",
		float64(b.Tier.Direct.Bytes))
	counter("zue_direct_failures_total", "Failed uploads of bundles.", float64(b.Tier.Direct.Failures))
	counter("zue_direct_repeats_total", "Second attempts for slow uploads of bundles.", float64(b.Tier.Direct.Repeats))
	gauge("zue_direct_waiting_bytes", "Memory of the batches that are on their way from this server to the bucket.",
		float64(b.Tier.Direct.WaitingBytes))
	if b.Uploading || b.Damage != "" {
		gauge("zue_bucket_damaged",
			"1 if the last listing of the bucket, or the scrub, has shown a missing or damaged object; only on the "+
				"leader, and on a node that has just found damage.",
			boolValue(b.Damage != ""))
	}
	// Only the uploading node reports the rest, because another node's lag of 0 would look healthy.
	if !b.Uploading {
		return
	}
	gauge("zue_bucket_lag_seconds",
		"Age of the oldest acknowledged change that is not backed up yet, or 0; only on the leader. It never "+
			"exceeds the time since the election.",
		b.LagSeconds)
	gauge("zue_bucket_failing", "1 if the last attempt to upload or to delete has failed; only on the leader.",
		boolValue(b.Problem != ""))
	gauge("zue_bucket_refused",
		"1 if the leader uploads nothing, because it is the wrong bucket or another server uses it; only on "+
			"the leader.",
		boolValue(b.Refused))
	gauge("zue_bucket_needs_base_backup",
		"1 if the backup cannot catch up until a new base backup is complete; only on the leader.",
		boolValue(b.NeedsBaseBackup))
	gauge("zue_tier_backlog_bytes",
		"Bytes that are past their local retention but not uploaded yet; only on the leader.",
		float64(b.Tier.BacklogBytes))
	gauge("zue_tier_lag_seconds",
		"How long a partition has continuously had records due for upload to tiered storage; only on the leader.",
		b.Tier.LagSeconds)
	gauge("zue_tier_failing",
		"1 if the last attempt to upload, copy or delete tiered objects has failed; only on the leader.",
		boolValue(b.Tier.Problem != ""))
	gauge("zue_tier_copying_objects", "Objects that are left to copy from a former bucket; only on the leader.",
		float64(b.Tier.ObjectsToCopy))
	gauge("zue_tier_missing_objects", "Tiered objects that are missing or damaged; only on the leader.",
		float64(b.Tier.Missing))
	gauge("zue_direct_failing", "1 if the last attempt to copy or delete bundles has failed; only on the leader.",
		boolValue(b.Tier.Direct.Problem != ""))
	gauge("zue_direct_copying_folders",
		"Folders of bundles that are left to copy from a former bucket; only on the leader.",
		float64(b.Tier.Direct.FoldersToCopy))
	gauge("zue_direct_damaged",
		"1 if a bundle was found to be missing or damaged, and its loss is not accepted; only on the leader.",
		boolValue(b.Tier.Direct.Damage != ""))
	if !b.NewestBaseBackup.IsZero() {
		gauge("zue_bucket_newest_base_backup_timestamp_seconds",
			"Unix time of the newest base backup; only on a leader that knows of a base backup.",
			unixSeconds(b.NewestBaseBackup))
		gauge("zue_bucket_stored_bytes",
			"Size of the bucket's objects; only on a leader that knows of a base backup.", float64(b.StoredBytes))
	}
}

// unixSeconds returns a time as the value of a metric, or 0 for the zero time.
func unixSeconds(t time.Time) float64 {
	if t.IsZero() {
		return 0
	}
	return float64(t.UnixMilli()) / 1000
}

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

// stateCollector is a prometheus.Collector that calls the function at each scrape to get a snapshot of the server.
type stateCollector func() *state

// Describe implements prometheus.Collector. Without descriptions, the registry checks the metrics only at a scrape.
func (stateCollector) Describe(chan<- *prometheus.Desc) {}

// state takes a snapshot of the server for a Prometheus scrape.
func (s *Server) state() *state {
	st := &state{
		Usage:     s.options.Monitor.Usage(metricTopics),
		limits:    s.options.Limits,
		sentBytes: s.options.SentBytes(),
	}
	lags, uncommitted := s.options.Groups.Lags()
	st.lags = lags
	st.uncommitted = coordinator.LargestCounts(uncommitted)
	st.lost = coordinator.LargestCounts(s.options.Groups.LostRecords())
	st.requestMemory, _ = s.options.Limits.Requests.Usage()
	st.groups = s.options.Groups.CountGroups()
	st.deadLetters = coordinator.LargestCounts(s.options.Groups.UnwrittenDeadLetters())
	st.dropped = coordinator.LargestCounts(s.options.Groups.DroppedJobs())
	st.failing = coordinator.LargestCounts(s.options.Groups.FailingJobs())
	st.dropTotals = s.options.Groups.DropTotals()
	st.memberMemory, st.offsetMemory = s.options.Groups.Memory()
	return st
}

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

// Collect implements prometheus.Collector.
func (c stateCollector) Collect(out chan<- prometheus.Metric) {
	s := c()
	s.collectPlain(out)
	s.collectAudit(out)
	s.collectSchemas(out)
	s.collectBucket(out)
	s.collectQuotas(out)
	s.collectStandbys(out)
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
	for metric, counts := range map[*prometheus.Desc][]coordinator.GroupCount{
		deadLetters: s.deadLetters, droppedJobs: s.dropped, failingJobs: s.failing,
		lostRecords: s.lost, uncommittedPartitions: s.uncommitted,
	} {
		for _, c := range counts {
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
