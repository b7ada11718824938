//! The metrics of a server, in the text format of Prometheus.
//!
//! No label contains a lock name or a client ID, so the number of series does not grow with
//! the workload.

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftlock_proto::v1::{MemberStatus, StatusResponse};

use crate::api::middleware::call_metrics::CallCounts;
use crate::auth::{AclUsage, PrincipalUsage};
use crate::observers::LockActivity;
use crate::system::histogram::Histogram;
use crate::system::host::ProcessUsage;

/// One value, with its labels.
type Sample<'a> = (Vec<(&'a str, &'a str)>, f64);

/// A snapshot of the state from which the metrics are rendered.
#[derive(Default)]
pub struct Observed {
    pub status: StatusResponse,
    /// The server has stopped serving after a fatal error.
    pub has_failed: bool,
    pub batch_times: Arc<Histogram>,
    pub fsync_times: Arc<Histogram>,
    pub activity: Arc<LockActivity>,
    pub calls: Arc<CallCounts>,
    /// TLS handshakes, as (port, result, count).
    pub handshakes: Vec<(&'static str, &'static str, u64)>,
    /// Failed attempts to open or write `history.db`.
    pub history_failures: u64,
    /// Periodic jobs that have held their lock for longer than their period.
    pub overrunning_jobs: usize,
    /// The number of open session streams.
    pub streams: usize,
    /// For each port: its name, the number of open connections, and the number of rejected
    /// connections.
    pub connections: [(&'static str, usize, u64); 3],
    /// When this server's certificate expires, in Unix time.
    pub certificate_end: Option<u64>,
    /// For each kind of file that is reloaded at runtime: the name of its flag, and whether the
    /// version on disk is invalid.
    pub files: Vec<(&'static str, bool)>,
    /// Usage by principal under the current ACL file, if there is one.
    pub acl: Option<AclUsage>,
    pub jwt_verifications: u64,
    /// `None` if the operating system does not report it.
    pub process: Option<ProcessUsage>,
}

/// Writes all metrics.
pub fn page(observed: &Observed) -> String {
    let mut page = MetricsPage(String::new());
    server(&mut page, observed);
    members(&mut page, &observed.status);
    raft_log(&mut page, &observed.status);
    lock_table(&mut page, &observed.status);
    activity(&mut page, &observed.activity);
    jobs(&mut page, observed);
    clock(&mut page, &observed.status);
    commits(&mut page, observed);
    disk(&mut page, &observed.status);
    traffic(&mut page, observed);
    credentials(&mut page, observed);
    history(&mut page, observed);
    principals(&mut page, observed);
    process(&mut page, observed);
    page.0
}

fn server(page: &mut MetricsPage, observed: &Observed) {
    let status = &observed.status;
    let node = status.node.clone().unwrap_or_default();
    page.family(
        "gauge",
        "raftlock_build_info",
        "Always 1. Label `version`: the version of this server.",
        [(vec![("version", &*node.version)], 1.0)],
    );
    page.gauge(
        "raftlock_ready",
        "1 if this server can serve requests, otherwise 0.",
        status.ready.into(),
    );
    page.gauge(
        "raftlock_failed",
        "1 if this server has stopped serving after a fatal error, otherwise 0.",
        observed.has_failed.into(),
    );
    page.gauge(
        "raftlock_has_leader",
        "1 if this server knows of a leader, otherwise 0. A follower remembers a dead leader for a \
         while, so alert on `raftlock_ready` instead.",
        (status.leader_id != 0).into(),
    );
    page.gauge(
        "raftlock_other_cluster",
        "1 on split brain: this server is the only voter of its cluster, and another cluster is pinging it, is serving \
         at one of its seeds, or was serving there and this server has not taken over. Otherwise 0.",
        (!status.other_cluster.is_empty()).into(),
    );
    page.gauge(
        "raftlock_is_leader",
        "1 if this server is the leader, otherwise 0.",
        node.is_leader().into(),
    );
    page.gauge_if_known(
        "raftlock_term",
        "Current Raft term, which increases with every election. Absent until known.",
        status.term as f64,
    );

    // Omit the sample while the server is still looking for its cluster, so that no alert mistakes
    // an empty id for a second cluster.
    let cluster = (!status.cluster_id.is_empty()).then(|| (vec![("id", &*status.cluster_id)], 1.0));
    page.family(
        "gauge",
        "raftlock_cluster_info",
        "Always 1. Label `id`: the ID of this server's cluster. Absent until the server belongs to a \
         cluster.",
        cluster,
    );
}

fn members(page: &mut MetricsPage, status: &StatusResponse) {
    let count = |role, state| {
        let members =
            status.members.iter().filter(|member| member.role == role && member.state == state);
        (vec![("role", role), ("state", state)], members.count() as f64)
    };
    let states = ["alive", "suspect", "dead"];
    let members =
        ["voter", "learner"].into_iter().flat_map(|role| states.map(|state| count(role, state)));
    page.family(
        "gauge",
        "raftlock_members",
        "Number of cluster members, as seen by this server. Labels: `role` (`voter`, `learner`) and \
         `state` (`alive`, `suspect`, `dead`).",
        members,
    );

    page.gauge(
        "raftlock_failures_tolerated",
        "Number of additional voters that can fail without losing the quorum. A voter whose disk is stalled, corrupt or too slow \
         counts as failed. Negative if the other voters are not a quorum.",
        status.failures_tolerated() as f64,
    );

    // The labels include the id, because a member and its replacement can have the same name until
    // the old one is removed.
    let ids: Vec<String> = status.members.iter().map(|member| member.id.to_string()).collect();
    let of_members = |value: fn(&MemberStatus) -> Option<f64>| {
        let members = status.members.iter().zip(&ids);
        members.filter_map(move |(member, id)| {
            Some((vec![("member", &*member.name), ("id", &**id)], value(member)?))
        })
    };
    let lags = of_members(|member| Some(member.lag? as f64));
    page.family(
        "gauge",
        "raftlock_member_lag_entries",
        "Number of log entries by which a member is behind. Labels: `member` (its name) and `id` (its \
         member ID).",
        lags,
    );

    let round_trips = of_members(|member| Some(member.round_trip_us? as f64 / 1e6));
    let help = "Round-trip time from this server to a member, as the median of the last 16 pings. Absent for a \
         dead member. Labels: `member` (its name) and `id` (its member ID).";
    page.family("gauge", "raftlock_member_round_trip_seconds", help, round_trips);

    let help = "1 if `--election-max` is too short for this server's round-trip and fsync times, otherwise 0.";
    page.gauge(
        "raftlock_election_timeout_too_short",
        help,
        (!status.timing_warning.is_empty()).into(),
    );
}

fn raft_log(page: &mut MetricsPage, status: &StatusResponse) {
    let indexes = [
        ("last", status.last_log_index),
        ("committed", status.commit_index),
        ("applied", status.applied_index),
        ("snapshot", status.snapshot_index),
        ("purged", status.purged_index),
    ];
    let indexes = indexes.map(|(kind, index)| (vec![("kind", kind)], index as f64));
    page.family(
        "gauge",
        "raftlock_log_index",
        "Positions in this server's Raft log. Label `kind`: `last`, `committed`, `applied`, `snapshot` \
         or `purged`.",
        indexes,
    );
}

fn lock_table(page: &mut MetricsPage, status: &StatusResponse) {
    page.gauge(
        "raftlock_locks",
        "Number of locks currently held. Nearly the same on all servers: aggregate with `max`.",
        status.locks as f64,
    );
    page.gauge(
        "raftlock_sessions",
        "Number of client sessions. Nearly the same on all servers: aggregate with `max`.",
        status.sessions as f64,
    );
    page.gauge(
        "raftlock_waiters",
        "Number of requests waiting for a lock. Nearly the same on all servers: aggregate with `max`.",
        status.waiters as f64,
    );
    page.gauge(
        "raftlock_done_marks",
        "Number of locks that are marked done. Nearly the same on all servers: aggregate with `max`.",
        status.done_marks as f64,
    );
    page.gauge(
        "raftlock_done_marks_usage_ratio",
        "How much of their limit the done marks use: half of `sessions_max`, or half of `table_bytes_max`, whichever is \
         closer. At 1, new jobs are rejected.",
        f64::from(status.done_marks_percent) / 100.0,
    );
    page.gauge_if_known(
        "raftlock_last_token",
        "Most recent fencing token. It can jump when the leader changes, so use `raftlock_grants_total` \
         for rates. Absent until known. Nearly the same on all servers: aggregate with `max`.",
        status.last_token as f64,
    );
    page.gauge(
        "raftlock_table_bytes",
        "Estimated memory used by the lock table. Nearly the same on all servers: aggregate with `max`.",
        status.table_bytes as f64,
    );

    let table_max = status.limits.get("table_bytes_max").copied().unwrap_or_default();
    page.gauge(
        "raftlock_table_bytes_max",
        "The cluster's memory limit for the lock table (`table_bytes_max`), or 0 if not known yet.",
        table_max as f64,
    );
}

fn jobs(page: &mut MetricsPage, observed: &Observed) {
    page.gauge(
        "raftlock_jobs_overrunning",
        "Number of periodic jobs that have held their lock for longer than their period. Nearly the \
         same on all servers: aggregate with `max`.",
        observed.overrunning_jobs as f64,
    );
    page.counter(
        "raftlock_job_failures_total",
        "Runs of periodic jobs that ended without being marked done. Counted only by the leader: sum \
         over all servers.",
        observed.activity.failed_runs.load(Ordering::Relaxed) as f64,
    );
}

fn activity(page: &mut MetricsPage, activity: &LockActivity) {
    let count = |count: &AtomicU64| count.load(Ordering::Relaxed) as f64;
    let help = "Elections that this server started because it lost contact with the leader or the cluster was \
         new. A graceful shutdown of the leader and a leadership transfer are not counted.";
    page.counter("raftlock_elections_total", help, count(&activity.elections));

    page.counter(
        "raftlock_grants_total",
        "Lock requests granted, immediately or after waiting. Counted only by the leader: sum over all \
         servers.",
        count(&activity.grants),
    );

    let rejected =
        activity.rejected().map(|(reason, count)| (vec![("reason", reason)], count as f64));
    let help = "Requests for new locks and sessions that this server rejected as the leader. Label `reason`: \
         `disk` (low disk space) or `table` (the lock table is full), which affect all clients; `quota` \
         (a principal reached its quota); `queue` (a lock has too many waiters); `other` (any other \
         limit).";
    page.family("counter", "raftlock_refused_total", help, rejected);

    let waits = [
        ("granted", activity.granted_waits.count() as f64),
        ("timeout", count(&activity.timed_out)),
        ("done", count(&activity.found_done)),
    ];
    let waits = waits.map(|(end, count)| (vec![("end", end)], count));
    page.family(
        "counter",
        "raftlock_waits_total",
        "Completed waits for a lock. Label `end`: `granted`, `timeout`, or `done` if the lock was \
         marked done. Counted only by the leader: sum over all servers.",
        waits,
    );

    let help = "Time that granted requests spent waiting, in cluster time. Excludes requests that were granted \
         immediately. Recorded only by the leader: sum over all servers.";
    page.histogram("raftlock_wait_seconds", help, [(Vec::new(), &activity.granted_waits)]);

    let ends = [
        ("expired", count(&activity.sessions_expired)),
        ("closed", count(&activity.sessions_closed)),
    ];
    let ends = ends.map(|(cause, count)| (vec![("cause", cause)], count));
    page.family(
        "counter",
        "raftlock_session_ends_total",
        "Sessions that have ended. Label `cause`: `closed`, or `expired` if the client did not renew its \
         lease in time. Counted only by the leader: sum over all servers.",
        ends,
    );
}

fn clock(page: &mut MetricsPage, status: &StatusResponse) {
    let cluster_time = status.cluster_time_ms as f64 / 1e3;
    page.gauge_if_known(
        "raftlock_cluster_time_seconds",
        "Cluster time, the clock that all leases are measured by. While locks are held, its `deriv` \
         should be 1; if it is lower, leases last longer than their TTL. Absent until known.",
        cluster_time,
    );

    let paces = ["steady", "slow", "fast"];
    let paces = paces.map(|pace| (vec![("pace", pace)], f64::from(status.cluster_clock == pace)));
    page.family(
        "gauge",
        "raftlock_cluster_clock",
        "Rate of cluster time relative to this server's clock: 1 for the current state, 0 for the others. \
         Label `pace`: `steady`, `slow` (leases last longer) or `fast` (leases may expire early).",
        paces,
    );

    page.counter(
        "raftlock_tick_stalls_total",
        "Number of times this server stalled for more than 0.6 seconds while it was the leader.",
        status.tick_stalls as f64,
    );
    page.gauge(
        "raftlock_cpu_starved",
        "1 if this server could not run for over half of each of the last three seconds, as under a CPU limit. Otherwise 0.",
        status.cpu_starved.into(),
    );
}

fn commits(page: &mut MetricsPage, observed: &Observed) {
    let counters = observed.status.counters.unwrap_or_default();
    page.counter(
        "raftlock_batches_total",
        "Batches that this server proposed as the leader. Sum across servers for the cluster total.",
        counters.batches as f64,
    );
    page.counter(
        "raftlock_commands_total",
        "Commands in the batches that this server proposed as the leader. Sum across servers for the cluster total.",
        counters.commands as f64,
    );
    page.counter(
        "raftlock_renewals_total",
        "Lease renewals in the batches that this server proposed as the leader. Sum across servers for the cluster total.",
        counters.renewals as f64,
    );

    let of_all = |times| [(Vec::new(), times)];
    let help = "Time from closing a batch to responding, including replication, fsync and apply. Recorded \
         only by the leader.";
    page.histogram("raftlock_batch_seconds", help, of_all(&*observed.batch_times));
    let help = "Latency of committing the Raft log to this server's disk, including fsync.";
    page.histogram("raftlock_log_flush_seconds", help, of_all(&*observed.fsync_times));

    page.counter(
        "raftlock_wal_bytes_total",
        "Bytes written to the write-ahead log (WAL) by commits of the Raft log on this server.",
        counters.wal_bytes as f64,
    );
}

fn disk(page: &mut MetricsPage, status: &StatusResponse) {
    page.gauge(
        "raftlock_disk_free_bytes",
        "Free space on the file system of the data directory.",
        status.disk_free_bytes as f64,
    );
    page.gauge(
        "raftlock_disk_low",
        "1 if this server has too little free disk space to accept new locks, otherwise 0.",
        status.disk_low.into(),
    );
    let help = "How long this server's periodic test write has been waiting for the disk, or 0 if it has finished.";
    page.gauge("raftlock_disk_wait_seconds", help, status.disk_wait_ms as f64 / 1e3);
    let help = "1 if this server has found corrupt data in its log or snapshot, until a full check passes. Otherwise 0.";
    page.gauge("raftlock_data_corrupt", help, (!status.corruption.is_empty()).into());
}

fn traffic(page: &mut MetricsPage, observed: &Observed) {
    let codes = observed.calls.codes();
    let codes =
        codes.map(|(method, code, count)| (vec![("method", method), ("code", code)], count as f64));
    page.family(
        "counter",
        "raftlock_calls_total",
        "Unary client requests. Labels: `method` (`Lock`, `Unlock`, `Renew`, `Annotate`, `Revoke`, \
         `GetLock`, `ListLocks`, `History`, or `other`, which includes health checks) and `code` (the gRPC \
         status code, such as `OK`; `CANCELLED` means that the client went away before the response).",
        codes,
    );

    let times = observed.calls.times().map(|(method, times)| (vec![("method", method)], times));
    page.histogram(
        "raftlock_call_seconds",
        "Latency of unary client requests, including time spent waiting for a lock. Label `method`: \
         `Lock`, `Unlock`, `Renew`, `Annotate`, `Revoke`, `GetLock`, `ListLocks`, `History`, or `other`, \
         which includes health checks.",
        times,
    );

    page.gauge(
        "raftlock_streams",
        "Open session streams. Each SDK client has one. The leader also counts the streams that other \
         servers forward to it.",
        observed.streams as f64,
    );

    let of_ports = |count: fn(&(&'static str, usize, u64)) -> f64| {
        observed.connections.iter().map(move |port| (vec![("port", port.0)], count(port)))
    };
    page.family(
        "gauge",
        "raftlock_connections",
        "Open connections. Label `port`: `public` (clients), `peer` or `http`.",
        of_ports(|port| port.1 as f64),
    );
    page.family(
        "counter",
        "raftlock_connections_refused_total",
        "Connections rejected because a connection limit was reached. Label `port`: `public` (clients), \
         `peer` or `http`.",
        of_ports(|port| port.2 as f64),
    );
}

fn credentials(page: &mut MetricsPage, observed: &Observed) {
    let handshakes = observed.handshakes.iter();
    let handshakes = handshakes
        .map(|(port, result, count)| (vec![("port", *port), ("result", *result)], *count as f64));
    page.family(
        "counter",
        "raftlock_tls_handshakes_total",
        "Incoming connections by the result of their TLS handshake. Requires TLS. Labels: `port` \
         (`public`, `peer`, `http`) and `result`: `ok`; `no_tls` (the other side did not use TLS, and is \
         served only with `--tls-optional`); `certificate` (the other side has no valid certificate for \
         this cluster); `refused` (the other side rejected this server's certificate); `broken` (the \
         connection closed or timed out; a few are normal, for example from port checks).",
        handshakes,
    );

    // Omit the sample without TLS, so that no alert mistakes 0 for an expiry in 1970.
    let end = observed.certificate_end.map(|end| (Vec::new(), end as f64));
    page.family(
        "gauge",
        "raftlock_tls_not_after_timestamp_seconds",
        "Expiry of this server's TLS certificate, or of its CA if that is earlier, in Unix time. Requires TLS.",
        end,
    );

    let wrong =
        observed.files.iter().map(|(flag, wrong)| (vec![("file", *flag)], f64::from(*wrong)));
    let help = "1 if changed files are invalid and the previous version is still in use, otherwise 0. Label \
         `file`: `tls` (the certificate directory), `auth` (the ACL file) or `jwks` (any JWKS file).";
    page.family("gauge", "raftlock_reload_failed", help, wrong);

    let help = "JWT signature checks. An accepted token is checked once per server, and a rejected one on every request.";
    let verifications = [(vec![], observed.jwt_verifications as f64)];
    page.family("counter", "raftlock_jwt_verifications_total", help, verifications);
}

fn history(page: &mut MetricsPage, observed: &Observed) {
    let help = "Failed attempts to write the lock history (`--history`). The server retries every second, and \
         the history has a gap until it succeeds.";
    let failures = [(vec![], observed.history_failures as f64)];
    page.family("counter", "raftlock_history_write_failures_total", help, failures);
}

fn principals(page: &mut MetricsPage, observed: &Observed) {
    let acl = observed.acl.as_ref();
    let hash = acl.map_or("none", |acl| &*acl.hash);
    let help = "Always 1. Label `hash`: the hash of the ACL file in use, or `none` without one.";
    page.family("gauge", "raftlock_auth_info", help, [(vec![("hash", hash)], 1.0)]);

    let of_principals = |count: fn(&PrincipalUsage) -> u64| {
        let principals = acl.into_iter().flat_map(|acl| &acl.principals);
        principals.map(move |usage| (vec![("principal", &*usage.name)], count(usage) as f64))
    };
    let calls = of_principals(|usage| usage.calls);
    page.family(
        "counter",
        "raftlock_principal_calls_total",
        "Requests made by a principal. Label `principal`: its name in the ACL file. In all per-principal \
         metrics, the first 100 principals are reported individually and the rest as one sum.",
        calls,
    );

    let denied = of_principals(|usage| usage.refused);
    page.family(
        "counter",
        "raftlock_principal_refused_total",
        "Requests by a principal that were denied by its permissions or quotas. Label `principal`: its \
         name in the ACL file.",
        denied,
    );

    let locks = of_principals(|usage| usage.locks);
    page.family(
        "gauge",
        "raftlock_principal_locks",
        "Locks that a principal holds or is waiting for. Label `principal`: its name in the ACL file.",
        locks,
    );

    let waiters = of_principals(|usage| usage.waiters);
    page.family(
        "gauge",
        "raftlock_principal_waiters",
        "Requests by a principal that are waiting for a lock. Label `principal`: its name in the ACL file.",
        waiters,
    );

    let bytes = of_principals(|usage| usage.bytes);
    page.family(
        "gauge",
        "raftlock_principal_bytes",
        "Lock table memory used by a principal. Label `principal`: its name in the ACL file.",
        bytes,
    );

    let principals = acl.into_iter().flat_map(|acl| &acl.principals);
    let ends = principals.filter_map(|usage| {
        Some((vec![("principal", &*usage.name)], usage.certificate_end? as f64))
    });
    let name = "raftlock_principal_tls_not_after_timestamp_seconds";
    page.family(
        "gauge",
        name,
        "Earliest expiry, in Unix time, of the client certificates that a principal has presented to \
         this server. Label `principal`: its name in the ACL file.",
        ends,
    );
}

fn process(page: &mut MetricsPage, observed: &Observed) {
    if let Some(process) = &observed.process {
        page.counter(
            "process_cpu_seconds_total",
            "CPU time used by this process.",
            process.cpu_seconds,
        );
        page.gauge(
            "process_resident_memory_bytes",
            "Resident memory of this process.",
            process.memory_bytes as f64,
        );
        page.gauge(
            "process_start_time_seconds",
            "Start time of this process, in Unix time.",
            process.started,
        );
    }
}

struct MetricsPage(String);

impl MetricsPage {
    fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.family("gauge", name, help, [(Vec::new(), value)]);
    }

    /// A gauge that is omitted while its value is 0, which means unknown. Reporting the 0 would
    /// make the first real value look like a jump.
    fn gauge_if_known(&mut self, name: &str, help: &str, value: f64) {
        self.family("gauge", name, help, (value > 0.0).then(|| (Vec::new(), value)));
    }

    fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.family("counter", name, help, [(Vec::new(), value)]);
    }

    fn histogram<'a>(
        &mut self,
        name: &str,
        help: &str,
        histograms: impl IntoIterator<Item = (Vec<(&'a str, &'a str)>, &'a Histogram)>,
    ) {
        self.family("histogram", name, help, []);
        for (labels, histogram) in histograms {
            let buckets = histogram.buckets();
            let sum = histogram.sum().as_secs_f64();
            let [.., (_, count)] = buckets;
            self.sample(&format!("{name}_sum"), &labels, sum);
            self.sample(&format!("{name}_count"), &labels, count as f64);
            for (bound, count) in buckets {
                let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".to_owned() };
                self.sample(
                    &format!("{name}_bucket"),
                    &[&labels[..], &[("le", &bound)]].concat(),
                    count as f64,
                );
            }
        }
    }

    fn family<'a>(
        &mut self,
        kind: &str,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = Sample<'a>>,
    ) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (labels, value) in samples {
            self.sample(name, &labels, value);
        }
    }

    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: f64) {
        let labels: Vec<String> =
            labels.iter().map(|(label, value)| format!("{label}=\"{}\"", escaped(value))).collect();
        let labels =
            if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let _ = writeln!(self.0, "{name}{labels} {value}");
    }
}

fn escaped(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn member_names_are_escaped_in_labels() {
        let member =
            |name: &str| MemberStatus { name: name.to_owned(), lag: Some(7), ..Default::default() };
        let status = StatusResponse { members: vec![member("a\"} 1\n\\")], ..Default::default() };
        let page = page(&Observed { status, ..Default::default() });
        let line = page
            .lines()
            .find(|line| line.starts_with("raftlock_member_lag_entries"))
            .expect("a line");
        assert_eq!(line, r#"raftlock_member_lag_entries{member="a\"} 1\n\\",id="0"} 7"#);
    }

    #[test]
    fn cluster_info_is_absent_until_the_server_has_a_cluster() {
        let info = |id: &str| {
            let status = StatusResponse { cluster_id: id.to_owned(), ..Default::default() };
            let page = page(&Observed { status, ..Default::default() });
            page.lines().find(|line| line.starts_with("raftlock_cluster_info")).map(str::to_owned)
        };
        assert_eq!(info(""), None);
        assert_eq!(info("7f").as_deref(), Some(r#"raftlock_cluster_info{id="7f"} 1"#));
    }

    #[test]
    fn histogram_buckets_are_cumulative_and_end_with_infinity() {
        let observed = Observed::default();
        [1, 3, 60_000]
            .into_iter()
            .for_each(|ms| observed.batch_times.record(Duration::from_millis(ms)));
        let page = page(&observed);
        let lines = page.lines().filter_map(|line| line.strip_prefix("raftlock_batch_seconds_"));
        let lines: Vec<&str> = lines.collect();
        assert_eq!(lines[..2], ["sum 60.004", "count 3"]);
        assert_eq!(
            lines[2..5],
            [r#"bucket{le="0.001"} 1"#, r#"bucket{le="0.002"} 1"#, r#"bucket{le="0.004"} 2"#]
        );
        assert_eq!(lines.last(), Some(&r#"bucket{le="+Inf"} 3"#));
    }

    #[test]
    fn failures_tolerated_is_negative_without_a_quorum() {
        let voter = |state: &str| MemberStatus {
            role: "voter".into(),
            state: state.into(),
            ..Default::default()
        };
        let tolerated = |states: [&str; 3]| {
            let status = StatusResponse { members: states.map(voter).into(), ..Default::default() };
            let page = page(&Observed { status, ..Default::default() });
            let line =
                page.lines().find_map(|line| line.strip_prefix("raftlock_failures_tolerated "));
            line.expect("a line").to_owned()
        };
        assert_eq!(tolerated(["alive", "alive", "alive"]), "1");
        assert_eq!(tolerated(["alive", "dead", "suspect"]), "-1");
    }
}
