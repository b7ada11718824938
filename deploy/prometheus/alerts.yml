# See docs/operations/monitoring.md for how to respond to each alert. The `job` label identifies the cluster: give each cluster its own job, under any name.
groups:
  - name: raftlock
    rules:
      - alert: RaftLockUnavailable
        # Uses readiness, because followers keep reporting the last known leader after it has died.
        expr: max by (job) (raftlock_ready) == 0
        for: 10s
        labels: {severity: critical}
        annotations: {summary: "Cluster {{ $labels.job }} is unavailable: no server can grant or renew locks. Restore a quorum"}

      - alert: RaftLockNoMetrics
        # Fires for a cluster seen within the last day, or if there are no metrics at all. `up` disappears when service discovery finds no targets.
        expr: |
          group by (job) (last_over_time(raftlock_ready[1d])) unless group by (job) (raftlock_ready)
          or on () absent(raftlock_ready)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No metrics from {{ or $labels.job `any cluster` }}: all servers are down, or Prometheus cannot scrape them"

      - alert: RaftLockServerNotReady
        expr: raftlock_ready == 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is not ready: it cannot reach a leader, or is the leader and cannot commit"}

      - alert: RaftLockOtherCluster
        expr: raftlock_other_cluster == 1
        labels: {severity: critical}
        annotations: {summary: "Split brain: {{ $labels.instance }} has formed a separate cluster"}

      - alert: RaftLockSeveralClusters
        # Counts cluster IDs, not leaders: the old and the new leader may both claim leadership for a few seconds.
        expr: count by (job) (count by (job, id) (raftlock_cluster_info)) > 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Split brain: the servers of {{ $labels.job }} belong to {{ $value }} different clusters"}

      - alert: RaftLockServerFailed
        expr: raftlock_failed == 1
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has failed. Check its log before restarting: a restart may lose data"}

      - alert: RaftLockMemberDead
        expr: max by (job) (raftlock_members{state="dead"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Cluster {{ $labels.job }} has a dead member"}

      - alert: RaftLockNoSpareVoter
        # Ignores single-server clusters, which never tolerate a failure.
        expr: |
          min by (job) (raftlock_failures_tolerated and raftlock_ready == 1) < 1
          and max by (job) (sum by (job, instance) (raftlock_members{role="voter"})) > 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Cluster {{ $labels.job }} will lose its quorum if one more voter fails"}

      - alert: RaftLockManyElections
        # The metric excludes graceful shutdowns and leadership transfers, so a rolling upgrade does not fire this alert.
        expr: sum by (job) (increase(raftlock_elections_total[15m])) >= 4
        labels: {severity: warning}
        annotations: {summary: "Cluster {{ $labels.job }} is having frequent leader elections"}

      - alert: RaftLockElectionTimeoutTooShort
        expr: raftlock_election_timeout_too_short == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The election timeout on {{ $labels.instance }} is too short for its network and disk latency"}

      - alert: RaftLockSlowDisk
        # Mean fsync latency. Every grant waits for an fsync.
        expr: rate(raftlock_log_flush_seconds_sum[5m]) / rate(raftlock_log_flush_seconds_count[5m]) > 0.03
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Slow disk on {{ $labels.instance }}: mean fsync latency is {{ $value | humanizeDuration }}"}

      - alert: RaftLockDiskStalled
        expr: raftlock_disk_wait_seconds > 10
        labels: {severity: critical}
        annotations: {summary: "The disk on {{ $labels.instance }} is stalled. Do not restart any other server"}

      - alert: RaftLockDataCorrupt
        expr: raftlock_data_corrupt == 1
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has corrupt data. Do not restart it: run `raftlock health` for the next step"}

      - alert: RaftLockDiskLow
        expr: raftlock_disk_low == 1
        labels: {severity: critical}
        annotations: {summary: "The disk on {{ $labels.instance }} is nearly full"}

      - alert: RaftLockHistoryNotWritten
        expr: increase(raftlock_history_write_failures_total[3m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot write its lock history"}

      - alert: RaftLockTableNearlyFull
        expr: raftlock_table_bytes / (raftlock_table_bytes_max > 0) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The lock table of {{ $labels.job }} is over 80% full. At 100%, new locks are rejected"}

      - alert: RaftLockDoneMarksNearlyFull
        expr: max by (job) (raftlock_done_marks_usage_ratio) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The done marks of {{ $labels.job }} use at least 80% of their limit. At 100%, new jobs are rejected"}

      - alert: RaftLockLeasesExpiring
        expr: sum by (job) (increase(raftlock_session_ends_total{cause="expired"}[10m])) > 5
        labels: {severity: warning}
        annotations: {summary: "More than 5 leases of {{ $labels.job }} have expired in 10 minutes. Clients are crashing, pausing or partitioned"}

      - alert: RaftLockWaitsTimingOut
        # The window is shorter than `for`, so one burst of timeouts does not fire this alert.
        expr: sum by (job) (increase(raftlock_waits_total{end="timeout"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Lock waits in cluster {{ $labels.job }} keep timing out. Find the lock with `raftlock list --waiting`, or by the HELD column of `raftlock list`"

      - alert: RaftLockJobOverrunning
        expr: max by (job) (raftlock_jobs_overrunning) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A periodic job in cluster {{ $labels.job }} has been running for longer than its period. For its lock name and fencing token, search any server's log for `a periodic job has been running for longer than its period`"

      - alert: RaftLockJobFailed
        # Only a warning, because another host or a later run may make up for the failure.
        expr: sum by (job) (increase(raftlock_job_failures_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A periodic job in cluster {{ $labels.job }} failed or was terminated. For its lock name, search the servers' logs for `a periodic job ended without being marked done`"

      - alert: RaftLockNoNewLocks
        expr: sum by (job, reason) (increase(raftlock_refused_total{reason=~"disk|table"}[2m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} is rejecting new locks: {{ if eq $labels.reason `disk` }}the leader's disk{{ else }}the lock table{{ end }} is full"

      - alert: RaftLockQuotaReached
        expr: sum by (job) (increase(raftlock_refused_total{reason="quota"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A principal in cluster {{ $labels.job }} has reached its quota, and its requests are being rejected"}

      - alert: RaftLockClockTooFast
        expr: raftlock_cluster_clock{pace="fast"} == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Leases in cluster {{ $labels.job }} may expire early: the leader's clock is running fast"}

      # Lower the 14-day thresholds if your certificates are valid for less than a month.
      - alert: RaftLockCertificateEnds
        expr: raftlock_tls_not_after_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations: {summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"}

      - alert: RaftLockClientCertificateEnds
        expr: min by (job, principal) (raftlock_principal_tls_not_after_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations: {summary: "The client certificate of {{ $labels.principal }} expires in {{ $value | humanizeDuration }}"}

      - alert: RaftLockFilesWrong
        expr: raftlock_reload_failed == 1
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} failed to reload --{{ $labels.file }} and is still using the previous version"}

      - alert: RaftLockRightsDiffer
        expr: count by (job) (count by (job, hash) (raftlock_auth_info)) > 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The servers of {{ $labels.job }} have different ACL files"}

      - alert: RaftLockVersionsDiffer
        expr: count by (job) (count by (job, version) (raftlock_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations: {summary: "The servers of {{ $labels.job }} have been running different versions for over a day"}
