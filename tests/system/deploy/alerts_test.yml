# For `promtool test rules`: a healthy cluster raises no alert, and each alert is raised by its problem.
# The alerts about availability and errors aren't here: test_alerts.py gives them scrapes of real nodes.
rule_files: [../../../deploy/alerts.yml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster
    interval: 15s
    input_series:
      - {series: 'raftkv_has_leader{job="raftkv", instance="n1"}', values: "1x120"}
      - {series: 'raftkv_staleness_seconds{job="raftkv", instance="n1"}', values: "0x120"}
      - {series: 'raftkv_queue_oldest_age_seconds{job="raftkv", instance="n1", queue="mail"}', values: "30x120"}
      - {series: 'raftkv_queue_jobs{job="raftkv", instance="n1", queue="mail", state="dead"}', values: "0x120"}
      - {series: 'raftkv_store_bytes{job="raftkv", instance="n1"}', values: "1000x120"}
      - {series: 'raftkv_quota_bytes{job="raftkv", instance="n1"}', values: "+Inf+0x120"}
      - {series: 'raftkv_certificate_expiry_timestamp_seconds{job="raftkv", instance="n1"}', values: "700000x120"}
      - {series: 'raftkv_reload_failed{job="raftkv", instance="n1", files="certificates"}', values: "0x60 1x8 0x50"}
      - {series: 'raftkv_fsync_seconds_bucket{job="raftkv", instance="n1", le="0.01"}', values: "0+99x120"}
      - {series: 'raftkv_fsync_seconds_bucket{job="raftkv", instance="n1", le="+Inf"}', values: "0+100x120"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 16m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: []}

  - name: old jobs in a paused queue, and in one that was resumed
    interval: 15s
    input_series:
      - {series: 'raftkv_has_leader{job="raftkv", instance="n1"}', values: "1x120"}
      - {series: 'raftkv_staleness_seconds{job="raftkv", instance="n1"}', values: "0x120"}
      - {series: 'raftkv_queue_oldest_age_seconds{job="raftkv", instance="n1", queue="paused"}', values: "900+15x120"}
      - {series: 'raftkv_queue_paused{job="raftkv", instance="n1", queue="paused"}', values: "1x120"}
      - {series: 'raftkv_queue_oldest_age_seconds{job="raftkv", instance="n1", queue="resumed"}', values: "900+15x120"}
      - {series: 'raftkv_queue_paused{job="raftkv", instance="n1", queue="resumed"}', values: "1x60 0x60"}
    promql_expr_test:
      - expr: count by (queue) (ALERTS{alertname="RaftkvQueueStuck", alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{queue="resumed"}', value: 1}

  - name: the home cluster's leader can't reach one group for ten minutes, and another for half a minute
    interval: 15s
    input_series:
      - {series: 'raftkv_group_unreachable{job="raftkv", instance="n1", group="g2"}', values: "1x40 0x80"}
      - {series: 'raftkv_group_unreachable{job="raftkv", instance="n1", group="g3"}', values: "0x4 1x2 0x114"}
    promql_expr_test:
      - expr: count by (group) (last_over_time(ALERTS{alertname="RaftkvGroupUnreachable", alertstate="firing"}[5m]))
        eval_time: 5m
        exp_samples: [{labels: '{group="g2"}', value: 1}]
      - {expr: 'ALERTS{alertname="RaftkvGroupUnreachable"}', eval_time: 11m, exp_samples: []}

  - name: one clock jumps back for ten minutes, one drifts ahead, and one is off for half a minute
    interval: 15s
    input_series:
      - {series: 'raftkv_clock_offset_seconds{job="raftkv", instance="n1"}', values: "-60x40 0x80"}
      - {series: 'raftkv_clock_offset_seconds{job="raftkv", instance="n2"}', values: "0+0.2x120"}
      - {series: 'raftkv_clock_offset_seconds{job="raftkv", instance="n3"}', values: "0x17 60x2 0x100"}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RaftkvClockOffset", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{instance="n1"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="RaftkvClockOffset", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{instance="n2"}', value: 1}]

  - name: every problem at once
    interval: 15s
    input_series:
      - {series: 'raftkv_has_leader{job="jobs", instance="q1"}', values: "1x120"}
      - {series: 'raftkv_staleness_seconds{job="jobs", instance="q1"}', values: "0x120"}
      - {series: 'raftkv_queue_oldest_age_seconds{job="jobs", instance="q1", queue="mail"}', values: "900+15x120"}
      - {series: 'raftkv_queue_jobs{job="jobs", instance="q1", queue="mail", state="dead"}', values: "2x120"}
      - {series: 'raftkv_store_bytes{job="raftkv", instance="n1"}', values: "950x120"}
      - {series: 'raftkv_quota_bytes{job="raftkv", instance="n1"}', values: "1000x120"}
      - {series: 'raftkv_certificate_expiry_timestamp_seconds{job="raftkv", instance="n1"}', values: "600000x120"}
      - {series: 'raftkv_reload_failed{job="raftkv", instance="n1", files="certificates"}', values: "1x120"}
      - {series: 'raftkv_fsync_seconds_bucket{job="raftkv", instance="n1", le="0.1"}', values: "0+90x120"}
      - {series: 'raftkv_fsync_seconds_bucket{job="raftkv", instance="n1", le="1"}', values: "0+100x120"}
      - {series: 'raftkv_fsync_seconds_bucket{job="raftkv", instance="n1", le="+Inf"}', values: "0+100x120"}
      - {series: 'raftkv_loop_late_seconds_bucket{job="raftkv", instance="n1", le="0.1"}', values: "0+90x120"}
      - {series: 'raftkv_loop_late_seconds_bucket{job="raftkv", instance="n1", le="1"}', values: "0+100x120"}
      - {series: 'raftkv_loop_late_seconds_bucket{job="raftkv", instance="n1", le="+Inf"}', values: "0+100x120"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="RaftkvCertificateExpires"}', value: 1}
          - {labels: '{alertname="RaftkvDeadLetters"}', value: 1}
          - {labels: '{alertname="RaftkvOverloaded"}', value: 1}
          - {labels: '{alertname="RaftkvQueueStuck"}', value: 1}
          - {labels: '{alertname="RaftkvReloadFailed"}', value: 1}
          - {labels: '{alertname="RaftkvSlowDisk"}', value: 1}
          - {labels: '{alertname="RaftkvStoreNearQuota"}', value: 1}

  - name: a deleted backup pod alerts, although another namespace has a backup
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv-backup", namespace="a", instance="old"}', values: "1x5 stale"}
      - {series: 'raftkv_backup_lag_seconds{job="raftkv-backup", namespace="a", instance="old"}', values: "1x5 stale"}
      - {series: 'raftkv_backup_ready{job="raftkv-backup", namespace="a", instance="old"}', values: "1x5 stale"}
      - {series: 'up{job="raftkv-backup", namespace="b", instance="other"}', values: "1x30"}
      - {series: 'raftkv_backup_lag_seconds{job="raftkv-backup", namespace="b", instance="other"}', values: "1x30"}
      - {series: 'raftkv_backup_ready{job="raftkv-backup", namespace="b", instance="other"}', values: "1x30"}
    promql_expr_test:
      - expr: count by (namespace) (ALERTS{alertname="RaftkvBackupDown", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{namespace="a"}', value: 1}]
      - expr: count by (namespace) (ALERTS{alertname="RaftkvBackupDown", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{namespace="a"}', value: 1}]

  - name: a backup of any job alerts if it disappears without staleness markers
    interval: 1m
    input_series:
      - {series: 'up{job="pods", namespace="a", instance="old"}', values: "1x5"}
      - {series: 'raftkv_backup_lag_seconds{job="pods", namespace="a", instance="old"}', values: "1x5"}
      - {series: 'raftkv_backup_ready{job="pods", namespace="a", instance="old"}', values: "1x5"}
    promql_expr_test:
      - expr: count by (namespace) (ALERTS{alertname="RaftkvBackupDown", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{namespace="a"}', value: 1}]

  - name: a crash-looping backup alerts beside a working backup
    interval: 1m
    input_series:
      - {series: 'up{job="pods", namespace="a", instance="old"}', values: "1x30"}
      - {series: 'raftkv_backup_lag_seconds{job="pods", namespace="a", instance="old"}', values: "1x30"}
      - {series: 'raftkv_backup_ready{job="pods", namespace="a", instance="old"}', values: "1x30"}
      - {series: 'up{job="pods", namespace="a", instance="new"}', values: "1 1 0 1 1 0 1 1 0 1 1 0 1 1 0"}
      - {series: 'raftkv_backup_lag_seconds{job="pods", namespace="a", instance="new", group="g1"}', values: "9 9 stale 9 9 stale 9 9 stale 9 9 stale 9 9 stale"}
      - {series: 'raftkv_backup_ready{job="pods", namespace="a", instance="new"}', values: "0 0 stale 0 0 stale 0 0 stale 0 0 stale 0 0 stale"}
    promql_expr_test:
      - expr: count by (namespace) (ALERTS{alertname="RaftkvBackupDown", alertstate="firing"})
        eval_time: 13m
        exp_samples: [{labels: '{namespace="a"}', value: 1}]
      - expr: count by (namespace) (ALERTS{alertname="RaftkvBackupDown", alertstate="firing"})
        eval_time: 14m
        exp_samples: [{labels: '{namespace="a"}', value: 1}]

  - name: backup pods that are replaced but never work alert
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv-backup", namespace="a", instance="first"}', values: "0x4 stale"}
      - {series: 'up{job="raftkv-backup", namespace="a", instance="second"}', values: "_x5 1x4 stale"}
      - {series: 'raftkv_backup_lag_seconds{job="raftkv-backup", namespace="a", instance="second"}', values: "_x5 9x4 stale"}
      - {series: 'raftkv_backup_ready{job="raftkv-backup", namespace="a", instance="second"}', values: "_x5 0x4 stale"}
      - {series: 'up{job="raftkv-backup", namespace="a", instance="third"}', values: "_x10 0x5"}
    promql_expr_test:
      - expr: count by (namespace) (ALERTS{alertname="RaftkvBackupDown", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{namespace="a"}', value: 1}]

  - name: a slow replacement of the backup pod raises no alert
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv-backup", namespace="a", instance="old"}', values: "1x5 stale"}
      - {series: 'raftkv_backup_lag_seconds{job="raftkv-backup", namespace="a", instance="old"}', values: "1x5 stale"}
      - {series: 'raftkv_backup_ready{job="raftkv-backup", namespace="a", instance="old"}', values: "1x5 stale"}
      - {series: 'up{job="raftkv-backup", namespace="a", instance="new"}', values: "_x8 0x2 1x20"}
      - {series: 'raftkv_backup_lag_seconds{job="raftkv-backup", namespace="a", instance="new"}', values: "_x11 9 1x19"}
      - {series: 'raftkv_backup_ready{job="raftkv-backup", namespace="a", instance="new"}', values: "_x11 0 1x19"}
    promql_expr_test:
      - {expr: 'last_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 30m, exp_samples: []}

  - name: a restarted node that doesn't catch up alerts, although it reports no staleness
    interval: 1m
    input_series:
      - {series: 'raftkv_has_leader{job="raftkv", instance="n3"}', values: "1x10"}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RaftkvNodeBehind", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{instance="n3"}', value: 1}]
