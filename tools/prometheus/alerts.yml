# Alert rules for Prometheus. docs/guides/monitoring.md says what each alert means, and what to do. They expect the label
# job="zue" for all Zue servers, and an instance for each.
groups:
  - name: zue
    rules:
      - alert: ZueServerDown
        expr: up{job="zue"} == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} is down or unreachable"}
      # Only standbys have zue_standby_complete. If Prometheus reaches nothing else, the cluster may well have a leader.
      - alert: ZueNoLeader
        expr: max(zue_is_leader unless on (instance) zue_standby_complete) == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "the cluster has no leader, so appends fail"}
      - alert: ZueRefusesAppends
        expr: zue_refusing_appends == 1 or increase(zue_failed_appends_total[2m]) > 0
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} is refusing or failing appends: {{ $labels.reason }}"}
      - alert: ZueDiskAlmostFull
        expr: zue_disk_free_bytes < 0.05 * zue_disk_size_bytes or zue_disk_free_bytes < 2 * zue_disk_reserve_bytes
        labels: {severity: critical}
        annotations: {summary: "the disk of {{ $labels.instance }} is almost full"}
      - alert: ZueDiskFull24Hours
        expr: predict_linear(zue_disk_free_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "the disk of {{ $labels.instance }} will be full within 24 hours"}
      - alert: ZueReplicaNotInSync
        expr: zue_replica_in_sync == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "replica {{ $labels.peer }} is not in sync"}
      # The lag is unknown if the leader has never heard from the standby, for example after an election.
      - alert: ZueStandbyLag
        expr: >-
          group by (peer) (zue_standby_lag_seconds > 60 or zue_standby_last_contact_seconds > 60
          or zue_standby_overdue == 1 or (zue_standby_overdue unless zue_standby_lag_seconds))
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "standby {{ $labels.peer }} is more than a minute behind, or out of contact"}
      - alert: ZueStandbyCutOff
        expr: zue_standby_leader_silent_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "the standby {{ $labels.instance }} does not hear from a leader"}
      - alert: ZueStandbyIncomplete
        expr: zue_standby_complete == 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "the standby {{ $labels.instance }} has no complete log, so it cannot be promoted"}
      - alert: ZueDamaged
        expr: zue_damaged_ranges > 0 or increase(zue_damaged_reads_total[10m]) > 0 or increase(zue_failed_repairs_total[1d]) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "the log of {{ $labels.instance }} is damaged"}
      - alert: ZueErasureOverdue
        expr: zue_erasure_overdue_seconds > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has not erased deleted records by their deadline"}
      - alert: ZueBucketLag
        expr: max(zue_bucket_lag_seconds) > max(zue_bucket_interval_seconds)
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "a restore from the bucket would lose the last {{ $value | humanizeDuration }}"}
      # The lag restarts at each election, but the counters do not.
      - alert: ZueBucketFails
        expr: sum(increase(zue_bucket_failures_total[5m])) > 0 or max(zue_bucket_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "requests to the bucket have failed for 15 minutes"}
      - alert: ZueBucketDamaged
        expr: max(zue_bucket_damaged) == 1
        labels: {severity: warning}
        annotations: {summary: "an object in the bucket is missing or damaged"}
      - alert: ZueBucketsDiffer
        expr: zue_bucket_differs == 1
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "the nodes see different buckets, or the bucket is not mounted on {{ $labels.instance }}"}
      - alert: ZueBucketRefused
        expr: max(zue_bucket_refused) == 1
        labels: {severity: critical}
        annotations: {summary: "the leader has stopped uploading, because the bucket is the wrong one or another server writes to the same prefix"}
      - alert: ZueTierManyObjects
        expr: max(zue_tier_kept_objects / zue_tier_kept_objects_limit) >= 0.5
        labels: {severity: warning}
        annotations: {summary: "the number of tiered objects is at {{ $value | humanizePercentage }} of the limit at which tiering stops"}
      - alert: ZueLeaderWithoutBucket
        expr: (zue_is_leader == 1 unless on (instance) zue_bucket_interval_seconds) and on () zue_bucket_interval_seconds
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} is the leader but has no --bucket, so the log is not being backed up"}
      - alert: ZueTierLag
        expr: max(zue_tier_lag_seconds) > 900
        labels: {severity: warning}
        annotations: {summary: "tiering has lagged for 15 minutes, so the disks keep more than the local retention"}
      - alert: ZueTierReadsFail
        expr: increase(zue_tier_read_failures_total[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} cannot read tiered records"}
      - alert: ZueTierMissing
        expr: max(zue_tier_missing_objects) > 0 or max(zue_direct_damaged) > 0
        labels: {severity: critical}
        annotations: {summary: "tiered objects or bundles are missing from the bucket ({{ $value }}), so their records are unreadable"}
      - alert: ZueSlowAppends
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(zue_append_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "1 % of the appends to {{ $labels.instance }} take more than half a second"}
      - alert: ZueLeaderChanges
        expr: increase(zue_leader_changes_total[30m]) > 4
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has seen more than 4 leader changes in half an hour"}
      - alert: ZueConnections
        expr: zue_connections > 0.9 * zue_connections_limit
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is using more than 90 % of its connection limit"}
      - alert: ZueCertificateExpires
        expr: (zue_certificate_expiry_timestamp_seconds > 0) - time() < 7 * 24 * 3600
        labels: {severity: warning}
        annotations: {summary: "the certificate of {{ $labels.instance }}, or of one of its CAs, expires within a week"}
      - alert: ZueLogCut
        expr: zue_log_cut_files > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} truncated the end of its log after a crash; the records may have been acknowledged"}
      - alert: ZueAuthenticationFailures
        expr: increase(zue_failed_authentications_total[10m]) > 20
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has had more than 20 failed authentication attempts in 10 minutes"}
      - alert: ZueAuditRecordsLost
        expr: increase(zue_audit_lost_records_total[30m]) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has written audit records only to its log output"}
      - alert: ZueQuotaAlmostFull
        expr: max by (prefix) (zue_prefix_quota_used{quota="stored_bytes"} / zue_prefix_quota_limit) > 0.8
        labels: {severity: warning}
        annotations: {summary: "the topics with the prefix {{ $labels.prefix }} have used more than 80% of their quota"}
      - alert: ZueLongTransaction
        expr: zue_oldest_transaction_age_seconds >= 15 * 60
        labels: {severity: warning}
        annotations: {summary: "{{ with $labels.transactional_id }}transaction {{ . }}{{ else }}a transaction{{ end }} has been blocking read_committed consumers for 15 minutes"}
      - alert: ZueAbortedTransactions
        expr: max(zue_aborted_ranges / zue_aborted_ranges_limit) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "aborted transactions are piling up, so new transactions may soon be refused"}
      - alert: ZueGroupStalled
        expr: max by (group, topic) (zue_group_lag_records > 0 and changes(zue_group_position_records[5m]) == 0 unless zue_queue_locked_records)
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "group {{ $labels.group }} lags in {{ $labels.topic }}, and has made no progress for 15 minutes"}
      - alert: ZueGroupLostRecords
        expr: max by (group) (max_over_time(zue_group_lost_records[5m])) > 0
        labels: {severity: warning}
        annotations: {summary: "records were removed before group {{ $labels.group }} read them"}
      - alert: ZueUnusedOffsetsDeleted
        expr: increase(zue_limit_reached_total{limit="unused_offsets"}[30m]) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has deleted the offsets of unused groups, because their memory is short"}
      - alert: ZueOldQueueRecord
        expr: max by (group, topic) (zue_queue_oldest_record_age_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "a record of {{ $labels.topic }} has waited for share group {{ $labels.group }} for more than an hour"}
      - alert: ZueUnwrittenDeadLetters
        expr: max by (group) (zue_queue_unwritten_dead_letters) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "the dead letters of share group {{ $labels.group }} cannot be written"}
      - alert: ZueDroppedJobs
        expr: max by (group) (zue_queue_unresolved_dropped_records) > 0
        labels: {severity: warning}
        annotations: {summary: "share group {{ $labels.group }} has dropped jobs"}
      - alert: ZueBlockedKeys
        expr: max by (group) (zue_queue_blocked_keys or zue_queue_full_partitions) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "share group {{ $labels.group }} has jobs that cannot run, because earlier jobs block their keys"}
      - alert: ZueOverdueRecords
        expr: max(zue_schedule_overdue_records) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "scheduled records are overdue"}
