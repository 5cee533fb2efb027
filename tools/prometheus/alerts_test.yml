# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 30s
tests:
  - name: nothing is wrong
    interval: 1m
    input_series:
      - {series: 'up{job="zue", instance="a"}', values: '1x60'}
      - {series: 'zue_is_leader{instance="a"}', values: '1x60'}
      - {series: 'zue_is_leader{instance="b"}', values: '0x60'}
      - {series: 'zue_log_failed{instance="a"}', values: '0x60'}
      - {series: 'zue_disk_free_bytes{instance="a"}', values: '50-0.001x400'}
      - {series: 'zue_disk_size_bytes{instance="a"}', values: '100x400'}
      - {series: 'zue_replica_in_sync{instance="a", replica="2"}', values: '1x10 0x3 1x47'}
      - {series: 'zue_damaged_places{instance="a"}', values: '0x10 3x5 0x45'}
      - {series: 'zue_erasure_overdue_seconds{instance="a"}', values: '0x10 20x2 0x48'}
      - {series: 'zue_leader_changes_total{instance="a"}', values: '1x30 3x30'}
      - {series: 'zue_connections{instance="a"}', values: '80x60'}
      - {series: 'zue_connections_limit{instance="a"}', values: '100x60'}
      - {series: 'zue_append_duration_seconds_bucket{instance="a", le="0.1024"}', values: '0+1000x60'}
      - {series: 'zue_append_duration_seconds_bucket{instance="a", le="+Inf"}', values: '0+1001x60'}
    alert_rule_test:
      - {eval_time: 12m, alertname: ZueReplicaNotInSync}
      - {eval_time: 13m, alertname: ZueErasureOverdue}
      - {eval_time: 14m, alertname: ZueDamaged}
      - {eval_time: 50m, alertname: ZueServerDown}
      - {eval_time: 50m, alertname: ZueNoLeader}
      - {eval_time: 50m, alertname: ZueRefusesAppends}
      - {eval_time: 50m, alertname: ZueDiskAlmostFull}
      - {eval_time: 50m, alertname: ZueSlowAppends}
      - {eval_time: 50m, alertname: ZueLeaderChanges}
      - {eval_time: 50m, alertname: ZueConnections}
      - {eval_time: 400m, alertname: ZueDiskFull24Hours}
  - name: everything is wrong
    interval: 1m
    input_series:
      - {series: 'up{job="zue", instance="a"}', values: '0x60'}
      - {series: 'zue_is_leader{instance="b"}', values: '0x60'}
      - {series: 'zue_log_failed{instance="a"}', values: '1x60'}
      - {series: 'zue_disk_free_bytes{instance="a"}', values: '4x60'}
      - {series: 'zue_disk_free_bytes{instance="b"}', values: '90-0.1x500'}
      - {series: 'zue_disk_size_bytes{instance="a"}', values: '100x500'}
      - {series: 'zue_replica_in_sync{instance="a", replica="2"}', values: '0x60'}
      - {series: 'zue_damaged_places{instance="a"}', values: '3x60'}
      - {series: 'zue_erasure_overdue_seconds{instance="a"}', values: '0+60x60'}
      - {series: 'zue_leader_changes_total{instance="a"}', values: '0+1x60'}
      - {series: 'zue_connections{instance="a"}', values: '95x60'}
      - {series: 'zue_connections_limit{instance="a"}', values: '100x60'}
      - {series: 'zue_append_duration_seconds_bucket{instance="a", le="0.8192"}', values: '0+900x60'}
      - {series: 'zue_append_duration_seconds_bucket{instance="a", le="1.6384"}', values: '0+1000x60'}
      - {series: 'zue_append_duration_seconds_bucket{instance="a", le="+Inf"}', values: '0+1000x60'}
    alert_rule_test:
      - eval_time: 50m
        alertname: ZueServerDown
        exp_alerts: [{exp_labels: {severity: critical, job: zue, instance: a}, exp_annotations: {summary: a does not answer}}]
      - eval_time: 50m
        alertname: ZueNoLeader
        exp_alerts: [{exp_labels: {severity: critical}, exp_annotations: {summary: 'no node leads, so appends fail'}}]
      - eval_time: 50m
        alertname: ZueRefusesAppends
        exp_alerts: [{exp_labels: {severity: critical, instance: a}, exp_annotations: {summary: a takes no more appends until it is restarted}}]
      - eval_time: 50m
        alertname: ZueDiskAlmostFull
        exp_alerts: [{exp_labels: {severity: critical, instance: a}, exp_annotations: {summary: a has less than 5 % of its disk left}}]
      - eval_time: 50m
        alertname: ZueErasureOverdue
        exp_alerts: [{exp_labels: {severity: warning, instance: a}, exp_annotations: {summary: a keeps removed records after their deadline}}]
      - eval_time: 480m
        alertname: ZueDiskFull24Hours
        exp_alerts: [{exp_labels: {severity: warning, instance: b}, exp_annotations: {summary: the disk of b will be full within 24 hours}}]
      - eval_time: 50m
        alertname: ZueReplicaNotInSync
        exp_alerts: [{exp_labels: {severity: warning, instance: a, replica: 2}, exp_annotations: {summary: replica 2 is not in sync}}]
      - eval_time: 50m
        alertname: ZueDamaged
        exp_alerts: [{exp_labels: {severity: warning, instance: a}, exp_annotations: {summary: the log of a is damaged}}]
      - eval_time: 50m
        alertname: ZueSlowAppends
        exp_alerts: [{exp_labels: {severity: warning, instance: a}, exp_annotations: {summary: 1 % of the appends to a take more than half a second}}]
      - eval_time: 50m
        alertname: ZueLeaderChanges
        exp_alerts: [{exp_labels: {severity: warning, instance: a}, exp_annotations: {summary: a has seen more than 4 changes of leader in half an hour}}]
      - eval_time: 50m
        alertname: ZueConnections
        exp_alerts: [{exp_labels: {severity: warning, instance: a}, exp_annotations: {summary: a has more than 90 % of its maximum of connections}}]
  - interval: 1m
    input_series:
      - {series: 'zue_certificate_expiry_timestamp_seconds{instance="a"}', values: 86400x20}
      - {series: 'zue_certificate_expiry_timestamp_seconds{instance="b"}', values: 8640000x20}
      - {series: 'zue_certificate_expiry_timestamp_seconds{instance="without TLS"}', values: 0x20}
      - {series: 'zue_failed_logins_total{instance="a"}', values: 0+5x20}
      - {series: 'zue_failed_logins_total{instance="b"}', values: 0+1x20}
      - {series: 'zue_failed_repairs_total{instance="b"}', values: 0 1x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: ZueDamaged
        exp_alerts: [{exp_labels: {severity: warning, instance: b}, exp_annotations: {summary: the log of b is damaged}}]
      - eval_time: 15m
        alertname: ZueCertificateExpires
        exp_alerts: [{exp_labels: {severity: warning, instance: a}, exp_annotations: {summary: the certificate of a expires within a week}}]
      - eval_time: 15m
        alertname: ZueFailedLogins
        exp_alerts: [{exp_labels: {severity: warning, instance: a}, exp_annotations: {summary: a has refused more than 20 logins in 10 minutes}}]
  - interval: 1m
    input_series:
      - {series: 'zue_oldest_transaction_age_seconds{instance="a", transactional_id="billing-1"}', values: _x15 900+60x5}
      - {series: 'zue_oldest_transaction_age_seconds{instance="without the right"}', values: 0+60x20}
      - {series: 'zue_oldest_transaction_age_seconds{instance="checkpoints"}', values: 0+60x10 0+60x10}
      - {series: 'zue_aborted_ranges{instance="a"}', values: 30x10 60x10}
      - {series: 'zue_aborted_ranges_limit{instance="a"}', values: 100x20}
    alert_rule_test:
      - {eval_time: 10m, alertname: ZueLongTransaction}
      - {eval_time: 10m, alertname: ZueAbortedTransactions}
      - eval_time: 20m
        alertname: ZueLongTransaction
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, transactional_id: billing-1}
            exp_annotations: {summary: transaction billing-1 has held readers back for 15 minutes}
          - exp_labels: {severity: warning, instance: without the right}
            exp_annotations: {summary: a transaction has held readers back for 15 minutes}
      - eval_time: 20m
        alertname: ZueAbortedTransactions
        exp_alerts: [{exp_labels: {severity: warning}, exp_annotations: {summary: "aborted transactions pile up, so new transactions may soon be refused"}}]
