# For `promtool test rules`: a healthy cluster raises no alert, and each alert is raised by its problem.
# The alerts about availability and errors aren't here: test_alerts.py gives them scrapes of real nodes.
rule_files: [../../../deploy/alerts.yml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster
    interval: 15s
    input_series:
      - {series: 'raftkv_has_leader{job="raftkv", instance="n1"}', values: "1x120"}
      - {series: 'raftkv_queue_oldest_age_seconds{job="raftkv", instance="n1", queue="mail"}', values: "30x120"}
      - {series: 'raftkv_queue_jobs{job="raftkv", instance="n1", queue="mail", state="dead"}', values: "0x120"}
      - {series: 'raftkv_store_bytes{job="raftkv", instance="n1"}', values: "1000x120"}
      - {series: 'raftkv_quota_bytes{job="raftkv", instance="n1"}', values: "+Inf+0x120"}
      - {series: 'raftkv_certificate_expiry_timestamp_seconds{job="raftkv", instance="n1"}', values: "700000x120"}
      - {series: 'raftkv_fsync_seconds_bucket{job="raftkv", instance="n1", le="0.01"}', values: "0+99x120"}
      - {series: 'raftkv_fsync_seconds_bucket{job="raftkv", instance="n1", le="+Inf"}', values: "0+100x120"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 16m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: []}

  - name: old jobs in a paused queue, and in one that was resumed
    interval: 15s
    input_series:
      - {series: 'raftkv_has_leader{job="raftkv", instance="n1"}', values: "1x120"}
      - {series: 'raftkv_queue_oldest_age_seconds{job="raftkv", instance="n1", queue="paused"}', values: "900+15x120"}
      - {series: 'raftkv_queue_paused{job="raftkv", instance="n1", queue="paused"}', values: "1x120"}
      - {series: 'raftkv_queue_oldest_age_seconds{job="raftkv", instance="n1", queue="resumed"}', values: "900+15x120"}
      - {series: 'raftkv_queue_paused{job="raftkv", instance="n1", queue="resumed"}', values: "1x60 0x60"}
    promql_expr_test:
      - expr: count by (queue) (ALERTS{alertname="RaftkvQueueStuck", alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{queue="resumed"}', value: 1}

  - name: every problem at once
    interval: 15s
    input_series:
      - {series: 'raftkv_has_leader{job="jobs", instance="q1"}', values: "1x120"}
      - {series: 'raftkv_queue_oldest_age_seconds{job="jobs", instance="q1", queue="mail"}', values: "900+15x120"}
      - {series: 'raftkv_queue_jobs{job="jobs", instance="q1", queue="mail", state="dead"}', values: "2x120"}
      - {series: 'raftkv_store_bytes{job="raftkv", instance="n1"}', values: "950x120"}
      - {series: 'raftkv_quota_bytes{job="raftkv", instance="n1"}', values: "1000x120"}
      - {series: 'raftkv_certificate_expiry_timestamp_seconds{job="raftkv", instance="n1"}', values: "600000x120"}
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
          - {labels: '{alertname="RaftkvSlowDisk"}', value: 1}
          - {labels: '{alertname="RaftkvStoreNearQuota"}', value: 1}
