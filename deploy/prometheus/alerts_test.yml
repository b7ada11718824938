# Run by tests/external/monitoring: `promtool test rules`.
rule_files: [alerts.yml]
evaluation_interval: 30s

tests:
  - name: leases keep expiring in one cluster, and a single client crashes in another
    interval: 1m
    input_series:
      - {series: 'raftlock_session_ends_total{job="a", instance="n1", cause="expired"}', values: "0+1x10"}
      - {series: 'raftlock_session_ends_total{job="b", instance="n2", cause="expired"}', values: "0x4 1x5"}
      - {series: 'raftlock_session_ends_total{job="b", instance="n2", cause="closed"}', values: "0+100x10"}
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftLockLeasesExpiring
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations: {summary: "More than 5 leases of a have expired in 10 minutes. Clients are crashing, pausing or partitioned"}

  - name: waits keep timing out across a leader change, while other clusters have one burst of timeouts, or none
    interval: 1m
    input_series:
      - {series: 'raftlock_waits_total{job="a", instance="n1", end="timeout"}', values: "0+1x5 5x14"}
      - {series: 'raftlock_waits_total{job="a", instance="n2", end="timeout"}', values: "0x5 1+1x14"}
      - {series: 'raftlock_waits_total{job="b", instance="n3", end="timeout"}', values: "0 100 200 300x17"}
      - {series: 'raftlock_waits_total{job="c", instance="n4", end="timeout"}', values: "7x20"}
      - {series: 'raftlock_waits_total{job="c", instance="n4", end="granted"}', values: "0+100x20"}
      - {series: 'raftlock_waits_total{job="c", instance="n4", end="done"}', values: "0+2x20"}
    alert_rule_test:
      - {eval_time: 10m, alertname: RaftLockWaitsTimingOut}
      - eval_time: 11m
        alertname: RaftLockWaitsTimingOut
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations:
              summary: "Lock waits in cluster a keep timing out. Find the lock with `raftlock list --waiting`, or by the HELD column of `raftlock list`"

  - name: a job hangs until it is revoked, and a job in another cluster overruns briefly
    interval: 30s
    input_series:
      - {series: 'raftlock_jobs_overrunning{job="a", instance="n1"}', values: "0 1x8 0x2"}
      - {series: 'raftlock_jobs_overrunning{job="a", instance="n2"}', values: "0 1x8 0x2"}
      - {series: 'raftlock_jobs_overrunning{job="b", instance="n3"}', values: "0 1 1 0x9"}
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftLockJobOverrunning}
      - eval_time: 90s
        alertname: RaftLockJobOverrunning
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations:
              summary: "A periodic job in cluster a has been running for longer than its period. For its lock name and fencing token, search any server's log for `a periodic job has been running for longer than its period`"
      - {eval_time: 5m, alertname: RaftLockJobOverrunning}

  - name: one run of a job fails, and a server of another cluster restarts long after a failure
    interval: 1m
    input_series:
      - {series: 'raftlock_job_failures_total{job="a", instance="n1"}', values: "0x4 1x20"}
      - {series: 'raftlock_job_failures_total{job="a", instance="n2"}', values: "0x25"}
      - {series: 'raftlock_job_failures_total{job="b", instance="n3"}', values: "3x4 0x20"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftLockJobFailed}
      - eval_time: 5m
        alertname: RaftLockJobFailed
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations:
              summary: "A periodic job in cluster a failed or was terminated. For its lock name, search the servers' logs for `a periodic job ended without being marked done`"
      - {eval_time: 21m, alertname: RaftLockJobFailed}

  - name: a cluster that has lost its leader for good
    interval: 30s
    input_series:
      - {series: 'raftlock_ready{job="a", instance="n1"}', values: "1 0x5"}
      - {series: 'raftlock_ready{job="a", instance="n2"}', values: "1 0x5"}
      - {series: 'raftlock_ready{job="b", instance="n3"}', values: "0x6"}
      - {series: 'raftlock_ready{job="b", instance="n4"}', values: "1x6"}
    alert_rule_test:
      - {eval_time: 30s, alertname: RaftLockUnavailable}
      - eval_time: 1m
        alertname: RaftLockUnavailable
        exp_alerts:
          - exp_labels: {job: a, severity: critical}
            exp_annotations: {summary: "Cluster a is unavailable: no server can grant or renew locks. Restore a quorum"}

  - name: no server of one cluster answers Prometheus, service discovery finds none of the next, and the last one works
    interval: 15s
    input_series:
      - {series: 'up{job="raftlock", instance="n1"}', values: "1x4 0x20"}
      - {series: 'raftlock_ready{job="raftlock", instance="n1"}', values: "1x4 stale"}
      - {series: 'up{job="locks/b", instance="n2"}', values: "1x4 stale"}
      - {series: 'raftlock_ready{job="locks/b", instance="n2"}', values: "1x4 stale"}
      - {series: 'raftlock_ready{job="c", instance="n3"}', values: "1x4 stale"}
      - {series: 'raftlock_ready{job="c", instance="n4"}', values: "1x24"}
      - {series: 'up{job="another service", instance="n5"}', values: "0x24"}
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftLockNoMetrics}
      - eval_time: 2m
        alertname: RaftLockNoMetrics
        exp_alerts:
          - exp_labels: {job: raftlock, severity: critical}
            exp_annotations: {summary: "No metrics from raftlock: all servers are down, or Prometheus cannot scrape them"}
          - exp_labels: {job: locks/b, severity: critical}
            exp_annotations: {summary: "No metrics from locks/b: all servers are down, or Prometheus cannot scrape them"}
      # They do not say that nobody gets a lock: that is not known.
      - {eval_time: 2m, alertname: RaftLockUnavailable}

  - name: Prometheus has never read a server
    interval: 15s
    input_series:
      - {series: 'up{job="a", instance="n1"}', values: "0x10"}
    alert_rule_test:
      - eval_time: 1m
        alertname: RaftLockNoMetrics
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "No metrics from any cluster: all servers are down, or Prometheus cannot scrape them"}

  - name: all servers are updated one after the other, and each hands over the leadership; then it is transferred three times
    interval: 15s
    input_series:
      - {series: 'raftlock_ready{job="a", instance="n1"}', values: "1x4 stale 1x54"}
      - {series: 'raftlock_ready{job="a", instance="n2"}', values: "1x10 stale 1x48"}
      - {series: 'raftlock_ready{job="a", instance="n3"}', values: "1x16 stale 1x42"}
      - {series: 'raftlock_term{job="a", instance="n1"}', values: "5x4 stale 6x5 7x5 8x5 9x5 10x5 11x30"}
      # Two of them say for a moment that they lead.
      - {series: 'raftlock_is_leader{job="a", instance="n1"}', values: "1x4 stale 0x16 1x5 0x30"}
      - {series: 'raftlock_is_leader{job="a", instance="n2"}', values: "0x4 1x5 stale 0x11 1x5 0x30"}
      - {series: 'raftlock_elections_total{job="a", instance="n1"}', values: "2x4 stale 0x54"}
      - {series: 'raftlock_elections_total{job="a", instance="n2"}', values: "1x10 stale 0x48"}
      - {series: 'raftlock_elections_total{job="a", instance="n3"}', values: "0x16 stale 0x42"}
      - {series: 'raftlock_cluster_info{job="a", instance="n1", id="7"}', values: "1x4 stale 1x54"}
      - {series: 'raftlock_cluster_info{job="a", instance="n2", id="7"}', values: "1x10 stale 1x48"}
      - {series: 'raftlock_cluster_info{job="a", instance="n3", id="7"}', values: "1x16 stale 1x42"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[14m])', eval_time: 14m}

  - name: the network of one cluster breaks four times, and that of another three times
    interval: 15s
    input_series:
      - {series: 'raftlock_elections_total{job="a", instance="n1"}', values: "7x10 8x20 9x70"}
      - {series: 'raftlock_elections_total{job="a", instance="n2"}', values: "0x15 1x20 2x70"}
      - {series: 'raftlock_elections_total{job="b", instance="n3"}', values: "7x10 8x20 10x70"}
    alert_rule_test:
      - eval_time: 14m
        alertname: RaftLockManyElections
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations: {summary: "Cluster a is having frequent leader elections"}
      # It is over.
      - {eval_time: 25m, alertname: RaftLockManyElections}

  - name: two servers of one job founded clusters of their own, and a third knows none yet
    interval: 15s
    input_series:
      - {series: 'raftlock_cluster_info{job="a", instance="n1", id="7"}', values: "1x20"}
      - {series: 'raftlock_cluster_info{job="a", instance="n2", id="8"}', values: "1x20"}
      - {series: 'raftlock_cluster_info{job="b", instance="n4", id="9"}', values: "1x20"}
      - {series: 'raftlock_other_cluster{job="a", instance="n1"}', values: "0x20"}
      - {series: 'raftlock_other_cluster{job="a", instance="n2"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftLockSeveralClusters
        exp_alerts:
          - exp_labels: {job: a, severity: critical}
            exp_annotations: {summary: "Split brain: the servers of a belong to 2 different clusters"}
      - eval_time: 15s
        alertname: RaftLockOtherCluster
        exp_alerts:
          - exp_labels: {job: a, instance: n2, severity: critical}
            exp_annotations: {summary: "Split brain: n2 has formed a separate cluster"}

  - name: a network that stays slow, and one that was slow for a moment
    interval: 1m
    input_series:
      - {series: 'raftlock_election_timeout_too_short{job="a", instance="n1"}', values: "1x10"}
      - {series: 'raftlock_election_timeout_too_short{job="a", instance="n2"}', values: "0x4 1x5"}
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftLockElectionTimeoutTooShort
        exp_alerts:
          - exp_labels: {job: a, instance: n1, severity: warning}
            exp_annotations: {summary: "The election timeout on n1 is too short for its network and disk latency"}

  - name: one of three voters is dead, and a cluster of one server is as it should be
    interval: 1m
    input_series:
      - {series: 'raftlock_ready{job="three", instance="n1"}', values: "1x10"}
      - {series: 'raftlock_failures_tolerated{job="three", instance="n1"}', values: "0x10"}
      - {series: 'raftlock_members{job="three", instance="n1", role="voter", state="alive"}', values: "2x10"}
      - {series: 'raftlock_members{job="three", instance="n1", role="voter", state="dead"}', values: "1x10"}
      - {series: 'raftlock_ready{job="one", instance="n4"}', values: "1x10"}
      - {series: 'raftlock_failures_tolerated{job="one", instance="n4"}', values: "0x10"}
      - {series: 'raftlock_members{job="one", instance="n4", role="voter", state="alive"}', values: "1x10"}
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftLockNoSpareVoter
        exp_alerts:
          - exp_labels: {job: three, severity: warning}
            exp_annotations: {summary: "Cluster three will lose its quorum if one more voter fails"}
      - eval_time: 6m
        alertname: RaftLockMemberDead
        exp_alerts:
          - exp_labels: {job: three, severity: warning}
            exp_annotations: {summary: "Cluster three has a dead member"}

  - name: the table of one cluster is full, a client of the next one has its quota, and another one's certificate ends
    interval: 1m
    input_series:
      - {series: 'raftlock_refused_total{job="full", instance="n1", reason="table"}', values: "0x5 0+7x10"}
      - {series: 'raftlock_refused_total{job="full", instance="n1", reason="disk"}', values: "0x15"}
      - {series: 'raftlock_refused_total{job="quota", instance="n2", reason="quota"}', values: "0+7x15"}
      - {series: 'raftlock_refused_total{job="quota", instance="n2", reason="table"}', values: "0x15"}
      - {series: 'raftlock_principal_tls_not_after_timestamp_seconds{job="quota", instance="n2", principal="billing"}', values: "605400x15"}
      - {series: 'raftlock_principal_tls_not_after_timestamp_seconds{job="quota", instance="n2", principal="wild"}', values: "1814400x15"}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftLockNoNewLocks}
      - eval_time: 8m
        alertname: RaftLockNoNewLocks
        exp_alerts:
          - exp_labels: {job: full, reason: table, severity: critical}
            exp_annotations: {summary: "Cluster full is rejecting new locks: the lock table is full"}
      - eval_time: 10m
        alertname: RaftLockQuotaReached
        exp_alerts:
          - exp_labels: {job: quota, severity: warning}
            exp_annotations: {summary: "A principal in cluster quota has reached its quota, and its requests are being rejected"}
      - eval_time: 10m
        alertname: RaftLockClientCertificateEnds
        exp_alerts:
          - exp_labels: {job: quota, principal: billing, severity: warning}
            exp_annotations: {summary: "The client certificate of billing expires in 7d 0h 0m 0s"}

  - name: one of two servers got a new rights file, and the other one a wrong one
    interval: 1m
    input_series:
      - {series: 'raftlock_auth_info{job="a", instance="n1", hash="1"}', values: "1x20"}
      - {series: 'raftlock_auth_info{job="a", instance="n2", hash="2"}', values: "1x20"}
      - {series: 'raftlock_reload_failed{job="a", instance="n1", file="auth"}', values: "1x20"}
      - {series: 'raftlock_reload_failed{job="a", instance="n2", file="auth"}', values: "0x20"}
      - {series: 'raftlock_auth_info{job="b", instance="n3", hash="1"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 15m
        alertname: RaftLockRightsDiffer
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations: {summary: "The servers of a have different ACL files"}
      - eval_time: 15m
        alertname: RaftLockFilesWrong
        exp_alerts:
          - exp_labels: {job: a, instance: n1, file: auth, severity: warning}
            exp_annotations: {summary: "n1 failed to reload --auth and is still using the previous version"}

  - name: one server has every fault that a server can have, and the other none
    interval: 1m
    input_series:
      - {series: 'raftlock_ready{job="a", instance="n1"}', values: "0x20"}
      - {series: 'raftlock_ready{job="a", instance="n2"}', values: "1x20"}
      - {series: 'raftlock_failed{job="a", instance="n1"}', values: "1x20"}
      - {series: 'raftlock_failed{job="a", instance="n2"}', values: "0x20"}
      - {series: 'raftlock_disk_low{job="a", instance="n1"}', values: "1x20"}
      - {series: 'raftlock_disk_low{job="a", instance="n2"}', values: "0x20"}
      - {series: 'raftlock_disk_wait_seconds{job="a", instance="n1"}', values: "0+60x20"}
      - {series: 'raftlock_disk_wait_seconds{job="a", instance="n2"}', values: "2x20"}
      - {series: 'raftlock_data_corrupt{job="a", instance="n1"}', values: "1x20"}
      - {series: 'raftlock_data_corrupt{job="a", instance="n2"}', values: "0x20"}
      # Fails all the time, and fails once.
      - {series: 'raftlock_history_write_failures_total{job="a", instance="n1"}', values: "0+60x20"}
      - {series: 'raftlock_history_write_failures_total{job="a", instance="n2"}', values: "0x7 1x12"}
      # 100 flushes a minute: 50 ms each, and 1 ms each.
      - {series: 'raftlock_log_flush_seconds_sum{job="a", instance="n1"}', values: "0+5x20"}
      - {series: 'raftlock_log_flush_seconds_count{job="a", instance="n1"}', values: "0+100x20"}
      - {series: 'raftlock_log_flush_seconds_sum{job="a", instance="n2"}', values: "0+0.1x20"}
      - {series: 'raftlock_log_flush_seconds_count{job="a", instance="n2"}', values: "0+100x20"}
      - {series: 'raftlock_table_bytes{job="a", instance="n1"}', values: "900x20"}
      - {series: 'raftlock_table_bytes_max{job="a", instance="n1"}', values: "1000x20"}
      - {series: 'raftlock_done_marks_usage_ratio{job="a", instance="n1"}', values: "0.8x20"}
      - {series: 'raftlock_done_marks_usage_ratio{job="b", instance="n1"}', values: "0.79x20"}
      # This one does not know the limit yet.
      - {series: 'raftlock_table_bytes{job="a", instance="n2"}', values: "900x20"}
      - {series: 'raftlock_table_bytes_max{job="a", instance="n2"}', values: "0x20"}
      - {series: 'raftlock_cluster_clock{job="a", instance="n1", pace="fast"}', values: "1x20"}
      - {series: 'raftlock_cluster_clock{job="a", instance="n2", pace="slow"}', values: "1x20"}
      # In Unix time, and the test begins in 1970: the 8th and the 22nd day.
      - {series: 'raftlock_tls_not_after_timestamp_seconds{job="a", instance="n1"}', values: "605400x20"}
      - {series: 'raftlock_tls_not_after_timestamp_seconds{job="a", instance="n2"}', values: "1814400x20"}
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftLockServerNotReady
        exp_alerts:
          - exp_labels: {job: a, instance: n1, severity: warning}
            exp_annotations: {summary: "n1 is not ready: it cannot reach a leader, or is the leader and cannot commit"}
      - eval_time: 10m
        alertname: RaftLockServerFailed
        exp_alerts:
          - exp_labels: {job: a, instance: n1, severity: critical}
            exp_annotations: {summary: "n1 has failed. Check its log before restarting: a restart may lose data"}
      - eval_time: 10m
        alertname: RaftLockDiskLow
        exp_alerts:
          - exp_labels: {job: a, instance: n1, severity: critical}
            exp_annotations: {summary: "The disk on n1 is nearly full"}
      - eval_time: 10m
        alertname: RaftLockDiskStalled
        exp_alerts:
          - exp_labels: {job: a, instance: n1, severity: critical}
            exp_annotations: {summary: "The disk on n1 is stalled. Do not restart any other server"}
      - eval_time: 10m
        alertname: RaftLockDataCorrupt
        exp_alerts:
          - exp_labels: {job: a, instance: n1, severity: critical}
            exp_annotations: {summary: "n1 has corrupt data. Do not restart it: run `raftlock health` for the next step"}
      - eval_time: 10m
        alertname: RaftLockHistoryNotWritten
        exp_alerts:
          - exp_labels: {job: a, instance: n1, severity: warning}
            exp_annotations: {summary: "n1 cannot write its lock history"}
      - eval_time: 10m
        alertname: RaftLockSlowDisk
        exp_alerts:
          - exp_labels: {job: a, instance: n1, severity: warning}
            exp_annotations: {summary: "Slow disk on n1: mean fsync latency is 50ms"}
      - eval_time: 10m
        alertname: RaftLockDoneMarksNearlyFull
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations: {summary: "The done marks of a use at least 80% of their limit. At 100%, new jobs are rejected"}
      - eval_time: 10m
        alertname: RaftLockTableNearlyFull
        exp_alerts:
          - exp_labels: {job: a, instance: n1, severity: warning}
            exp_annotations: {summary: "The lock table of a is over 80% full. At 100%, new locks are rejected"}
      - eval_time: 10m
        alertname: RaftLockClockTooFast
        exp_alerts:
          - exp_labels: {job: a, instance: n1, pace: fast, severity: critical}
            exp_annotations: {summary: "Leases in cluster a may expire early: the leader's clock is running fast"}
      - eval_time: 10m
        alertname: RaftLockCertificateEnds
        exp_alerts:
          - exp_labels: {job: a, instance: n1, severity: warning}
            exp_annotations: {summary: "The certificate of n1 expires in 7d 0h 0m 0s"}

  - name: the update of one cluster was never finished
    interval: 5m
    input_series:
      - {series: 'raftlock_build_info{job="a", instance="n1", version="1"}', values: "1x300"}
      - {series: 'raftlock_build_info{job="a", instance="n2", version="2"}', values: "1x300"}
      - {series: 'raftlock_build_info{job="b", instance="n3", version="1"}', values: "1x300"}
    alert_rule_test:
      - {eval_time: 23h, alertname: RaftLockVersionsDiffer}
      - eval_time: 25h
        alertname: RaftLockVersionsDiffer
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations: {summary: "The servers of a have been running different versions for over a day"}
