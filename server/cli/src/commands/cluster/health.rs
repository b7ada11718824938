//! `raftlock health`: for health checks of containers and load balancers.

use serde_json::{Value, json};

use super::diagnosis::{self, Finding, Kind, Severity};
use super::readiness::{in_words, is_healthy};
use super::status::{self, ServerStatus};
use super::{disks, reloads, restart_check};
use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::output::print;

const EXAMPLES: &str = "\
Examples:
  # Check the whole cluster
  raftlock health --endpoints n1:50051,n2:50051,n3:50051
  # Readiness probe for the local server
  raftlock health --endpoints 127.0.0.1:50051
  # Check that a rolling restart is safe
  raftlock health --before-restart --endpoints n1:50051,n2:50051,n3:50051";

/// Check that the servers are healthy.
///
/// Exits with 0 if every server in --endpoints is ready, can reach a leader and belongs to the same
/// cluster, and with 69 otherwise.
///
/// A disk that is stalled, corrupt or too slow causes only a warning, as long as its server can
/// serve requests. So does a voter whose round trip to a quorum is much longer than that of another
/// server in --endpoints. A server that is starved of CPU time or low on disk space, a drifting
/// cluster clock, and an ACL, TLS or JWKS file that fails to load also cause only a warning.
///
/// For a readiness probe, set --endpoints to the server's own address only. Do not use this command
/// as a liveness probe.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Also exit with 69 if the cluster is rejecting new locks.
    ///
    /// This happens when a limit is reached or the leader is low on disk space. Do not use this
    /// flag in probes: the servers can still renew and release locks in that state.
    #[arg(long)]
    new_locks: bool,
    /// Check that the servers can restart one at a time without losing the quorum.
    ///
    /// Exits with 69 unless the cluster has at least three voters, and every voter is listed
    /// in --endpoints, is ready, has a healthy disk and can reach every other voter. Also exits
    /// with 69 if a server would fail to start with its ACL or TLS files. Checks twice, 2s apart.
    /// Endpoints that are not voters may be down.
    #[arg(long)]
    before_restart: bool,
    /// With --before-restart: the name of the server that restarts first, which may be down or have
    /// a disk problem.
    ///
    /// Use this to roll back an upgrade that failed on its first server. Restart no other server
    /// until this one is ready. Invalid ACL or TLS files then cause only a warning, because the
    /// rollback may repair them.
    #[arg(long, value_name = "NAME", requires = "before_restart")]
    restart_first: Option<String>,
    /// Print this text after the reasons if the check fails, such as a link to your runbook.
    #[arg(long, value_name = "TEXT")]
    hint: Option<String>,
    /// Print a JSON array with one object per server.
    #[arg(long)]
    json: bool,
}

/// Requests the status of each server, and prints whether it is healthy.
pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let mut statuses = status::ask_all(target).await;
    let first = args.restart_first.as_deref();
    let may_recheck = args.before_restart && status::not_allowed(&statuses).is_none();
    if may_recheck && restart_check::objections(&statuses, first).is_empty() {
        statuses = restart_check::ask_again(target.clone(), &statuses).await;
    }

    if args.json {
        print::json(&Value::Array(statuses.iter().map(as_json).collect()))?;
    } else {
        for healthy in statuses.iter().filter(|server| is_healthy(server)) {
            print::line(in_words(healthy))?;
        }
    }

    let mut problems = Vec::new();
    if args.before_restart {
        problems = restart_check::objections(&statuses, first);
        // A rollback may be what repairs the files, so they must not block it.
        if first.is_none() {
            problems.extend(reloads::objections(&statuses));
        }
    }

    for Finding { kind, text } in diagnosis::diagnose(&statuses) {
        match kind {
            Kind::SplitBrain | Kind::Unavailable | Kind::ServerNotReady => {
                // The restart check has its own rules for these.
                if !args.before_restart {
                    problems.push(text);
                }
            }
            Kind::NoNewLocks if args.new_locks => problems.push(text),
            _ if kind.severity() == Severity::Note => print::aside(format_args!("note: {text}")),
            _ => print::aside(format_args!("warning: {text}")),
        }
    }

    match status::not_allowed(&statuses) {
        Some(denied) => Err(denied),
        None if problems.is_empty() => Ok(()),
        None => {
            problems.extend(args.hint);
            Err(Failure::NoLeader(problems.join("\n  ")))
        }
    }
}

fn done_marks_percent((_, response): &ServerStatus) -> Option<u32> {
    response.as_ref().ok().map(|status| status.done_marks_percent)
}

fn timing_warning((_, response): &ServerStatus) -> Option<&str> {
    response
        .as_ref()
        .ok()
        .map(|status| &*status.timing_warning)
        .filter(|warning| !warning.is_empty())
}

fn as_json(server: &ServerStatus) -> Value {
    let (address, response) = server;
    let leader = response.as_ref().map(|status| status.leader_name.clone()).unwrap_or_default();
    json!({
        "endpoint": address,
        "healthy": is_healthy(server),
        "leader_name": leader,
        "no_new_locks": response.as_ref().ok().and_then(diagnosis::no_new_locks),
        "timing_warning": timing_warning(server),
        "done_marks_percent": done_marks_percent(server),
        "disk_problem": disks::own_member(server)
            .map(|member| &member.disk_problem)
            .filter(|problem| !problem.is_empty()),
        "error": response.as_ref().err().map(Failure::to_string)
    })
}
