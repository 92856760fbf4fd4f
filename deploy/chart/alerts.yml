# Alert rules for Prometheus. docs/operations/troubleshooting.md says what to do about each.
# A node that is down has no metrics. The rules identify it by the scrape job raftkv, or for a day by its last metrics.
groups:
  - name: raftkv
    rules:
      - alert: RaftkvNoQuorum
        expr: |
          group by (job, cluster_id) (
            (
              # No target that has been in this cluster has a leader. A restore gives the same targets a new id.
              last_over_time(raftkv_node_info[1d]) and on (job, instance) up
              unless on (cluster_id) (last_over_time(raftkv_node_info[1d]) and on (job, instance) raftkv_has_leader == 1)
            ) or on (cluster_id) (
              # A sharded store has this group, but none of its nodes reports a leader.
              raftkv_group_info and on (job, instance) raftkv_has_leader == 1
              unless on (cluster_id) (raftkv_node_info and on (job, instance) raftkv_has_leader == 1)
            )
          )
          # A whole job needs a leader, too, even if its nodes have never responded or are no longer discovered.
          or on (job) (
            group by (job) (
              last_over_time(up{job="raftkv"}[1d])
              or raftkv_has_leader
            )
            unless on (job) raftkv_has_leader == 1
          )
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No node of {{ $labels.job }}{{ with $labels.cluster_id }} in cluster {{ . }}{{ end }} reports a leader. Writes and linearizable reads fail.
      - alert: RaftkvLogStuck
        expr: max by (job) (raftkv_log_stuck) == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The leader of {{ $labels.job }} can't commit its entries. Writes time out.
      - alert: RaftkvNodeDown
        expr: up{job="raftkv"} == 0 or (up == 0 and on (job, instance) last_over_time(raftkv_node_info[1d]))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} doesn't serve its metrics. If it is down, the cluster tolerates fewer failures."
      - alert: RaftkvNodeWithoutLeader
        expr: raftkv_has_leader == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to a leader."
      - alert: RaftkvNodeBehind
        # A restarted node reports no staleness until it has caught up.
        expr: raftkv_has_leader == 1 unless on (job, instance) raftkv_staleness_seconds <= 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is catching up with its leader. If another node fails, writes may wait for it."
      - alert: RaftkvPeerDisconnected
        expr: raftkv_peer_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to {{ $labels.peer }}."
      - alert: RaftkvGroupUnreachable
        expr: raftkv_group_unreachable == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} leads the home cluster, and can't reach group {{ $labels.group }}. Deleted users and tokens stay valid there."
      - alert: RaftkvDataDiffers
        expr: raftkv_data_differs == 1
        labels: {severity: critical}
        annotations:
          summary: The data of {{ $labels.instance }} differs from another member's.
      - alert: RaftkvDamageFound
        expr: raftkv_damage_found_total > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has detected corruption in its files. Its disk may be failing."
      - alert: RaftkvRepairIncomplete
        expr: raftkv_repairing == 1 or raftkv_damaged_files > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} can't repair its data. The cluster tolerates fewer failures."
      - alert: RaftkvDiskFull
        expr: raftkv_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is low on disk space. Writes fail if a majority of the nodes run low."
      - alert: RaftkvStoreNearQuota
        expr: raftkv_store_bytes > 0.9 * raftkv_quota_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The store of {{ $labels.instance }} uses {{ $value | humanize1024 }}B, more than 90 % of its quota.
      - alert: RaftkvHistoryCutShort
        expr: raftkv_history_cut_short == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks space for its history, so the undo window is shorter than configured."
      - alert: RaftkvHistoryLost
        expr: max by (job) (raftkv_history_lost) == 1
        labels: {severity: warning}
        annotations:
          summary: All members of a cluster of {{ $labels.job }} lack some recent changes, so those can't be undone.
      - alert: RaftkvArchiveBehind
        expr: raftkv_archive_blocked + raftkv_history_missing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't use its archive, or hasn't backfilled its history yet."
      - alert: RaftkvEtcdAlarm
        expr: max by (job, alarm) (raftkv_etcd_alarm) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has the alarm {{ $labels.alarm }}. Writes through etcd's API fail until it is disarmed."
      - alert: RaftkvCertificateExpires
        expr: raftkv_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate or a CA of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
      - alert: RaftkvReloadFailed
        expr: raftkv_reload_failed == 1
        # Files that are replaced one by one don't match for a while.
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't load its new {{ $labels.files }}. Its next restart will fail."
      - alert: RaftkvClockOffset
        expr: abs(raftkv_clock_offset_seconds) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} differs from other voters' clocks by {{ $value | humanizeDuration }}.
      - alert: RaftkvLeaderChanges
        expr: |
          max by (job) (increase(raftkv_leader_changes_total[15m]))
          # In a rolling restart, each node may transfer leadership once.
          - sum by (job) (resets(raftkv_loop_late_seconds_count[15m]) > bool 0)
          > 4
        labels: {severity: warning}
        annotations:
          summary: The leader of {{ $labels.job }} changed {{ $value | humanize }} times within 15 minutes, apart from restarts.
      - alert: RaftkvSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(raftkv_fsync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 1 % of the disk writes of {{ $labels.instance }} take {{ $value | humanizeDuration }} or longer.
      - alert: RaftkvOverloaded
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(raftkv_loop_late_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded: its event loop lags by {{ $value | humanizeDuration }}."
      - alert: RaftkvTaskFails
        expr: increase(raftkv_task_failures_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The background task {{ $labels.task }} of {{ $labels.instance }} has failed, and was restarted.
      - alert: RaftkvBackupLags
        expr: raftkv_backup_lag_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The continuous backup at {{ $labels.instance }} is {{ $value | humanizeDuration }} behind.
      - alert: RaftkvBackupDown
        expr: |
          group by (job, namespace) (
            (
              # A target is down or crash-looping. Each restart resets its lag.
              (up{job="raftkv-backup"} or up and on (job, namespace, instance) last_over_time(raftkv_backup_lag_seconds[7d]))
              unless on (job, namespace, instance) raftkv_backup_ready == 1
            ) or (
              # A target has disappeared, and has no working replacement.
              (last_over_time(up{job="raftkv-backup"}[7d]) or last_over_time(raftkv_backup_lag_seconds[7d]))
              unless on (job, namespace) raftkv_backup_ready == 1
            )
          )
        # Long enough to replace a pod. Prometheus may need 5 more minutes to notice that a series has ended.
        for: 8m
        labels: {severity: warning}
        annotations:
          summary: A continuous backup of {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} has stopped, or can't start.
      - alert: RaftkvBackupDamaged
        expr: increase(raftkv_backup_losses_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: The continuous backup at {{ $labels.instance }} has found missing, corrupt or archived objects.
      - alert: RaftkvBackupFull
        expr: increase(raftkv_backup_refused_writes_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The destination of the continuous backup at {{ $labels.instance }} is full.
      - alert: RaftkvErrors
        expr: >-
          sum by (job) (rate(raftkv_request_errors_total{code=~"internal|no_quorum|overloaded|timeout"}[5m]))
          / sum by (job) (rate(raftkv_request_seconds_count[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} fail."
      - alert: RaftkvScheduleLate
        expr: max by (job, schedule) (raftkv_schedule_late_seconds and on (job, instance) raftkv_has_leader == 1) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The schedule {{ $labels.schedule }} is overdue, or stalled by a clock jump, for {{ $value | humanizeDuration }}.
      - alert: RaftkvScheduleFailed
        expr: max by (job, schedule) (raftkv_schedule_failed and on (job, instance) raftkv_has_leader == 1) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The last run, or the last scheduled run, of the schedule {{ $labels.schedule }} failed or was interrupted.
      - alert: RaftkvQueueStuck
        expr: >-
          max by (job, queue) (
            (raftkv_queue_oldest_age_seconds unless on (job, instance, queue) raftkv_queue_paused == 1)
            and on (job, instance) raftkv_has_leader == 1
          ) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A job of the queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}. Its workers may be missing, too few, or stuck past their time limit, or its limit on running jobs may be too low.
      - alert: RaftkvDeadLetters
        expr: max by (job, queue) (raftkv_queue_jobs{state="dead"} and on (job, instance) raftkv_has_leader == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The queue {{ $labels.queue }} has {{ $value | humanize }} dead letters.
