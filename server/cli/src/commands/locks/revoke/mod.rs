//! `raftlock revoke NAME`: takes a lock away from its holder.

mod bulk;
pub mod call;

use raftlock_proto::v1::{GetLockRequest, LockHolder, RevokeRequest, RevokeResponse};

use self::bulk::{RevokeOptions, RevokeSelector};
use super::get;
use crate::args::target::Target;
use crate::args::values;
use crate::output::failure::Failure;
use crate::output::{json, print, shell};

const EXAMPLES: &str = "\
Examples:
  # Revoke a stuck lock
  raftlock revoke job-123 --reason stuck
  # Free it immediately, when you know that the holder is dead
  raftlock revoke job-123 --now
  # Revoke every lock that the principal billing holds
  raftlock revoke --holder billing/ --yes";

/// Take a lock away from its holder.
///
/// The holder is notified and can no longer renew its lease. The lock becomes free when the holder
/// releases it or the lease expires. A command running under `raftlock run` receives SIGTERM.
///
/// Revoking a lock that is marked done (by `raftlock once` or `raftlock unlock --keep`) clears the
/// mark, so that the work can run again.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Lock name.
    #[arg(value_name = "NAME", required_unless_present_any = ["prefix", "holder", "all"])]
    resource: Option<String>,
    /// Revoke all locks whose names start with PREFIX. Without --yes, only reports how many
    /// locks match.
    #[arg(long, value_name = "PREFIX", value_parser = selector, conflicts_with = "resource")]
    prefix: Option<String>,
    /// Revoke all locks from holders whose names start with HOLDER, such as billing/. Can be
    /// combined with --prefix, and also requires --yes.
    #[arg(long, value_name = "HOLDER", value_parser = selector, conflicts_with = "resource")]
    holder: Option<String>,
    /// Match the whole name given with --holder, so that vm-1 does not match vm-17.
    #[arg(long, requires = "holder", conflicts_with = "resource")]
    exact: bool,
    /// Revoke every lock in the cluster. Requires --yes.
    #[arg(long, conflicts_with_all = ["resource", "prefix", "holder"])]
    all: bool,
    /// Confirm a revocation by --prefix, --holder or --all, however many locks match.
    #[arg(long, conflicts_with = "resource")]
    yes: bool,
    /// With --prefix, --holder or --all: also clear done marks, so that the work can run again.
    #[arg(long, conflicts_with = "resource")]
    done: bool,
    /// Reason for the revocation, shown to the holder and recorded in the servers' audit log.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
    /// Fencing token of the grant to revoke. Required if the lock has multiple holders. Default:
    /// the current holder's fencing token.
    #[arg(
        long,
        value_name = "TOKEN",
        value_parser = values::fencing_token,
        conflicts_with_all = ["prefix", "holder", "all"]
    )]
    token: Option<u64>,
    /// Free the lock immediately instead of waiting for its lease to expire.
    ///
    /// Use this only if you know that the holder is dead. A holder that is still running would
    /// overlap with the next one, and only fencing tokens would protect the resource.
    #[arg(long)]
    now: bool,
    /// Print the response as JSON.
    #[arg(long)]
    json: bool,
}

/// Parses `--prefix` or `--holder`. Rejects an empty value, so that an unset shell variable cannot
/// select every lock.
fn selector(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("an empty value would match every lock; if you mean that, use --all"),
        _ => Ok(text.to_owned()),
    }
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let Some(name) = &args.resource else {
        let selector = RevokeSelector {
            prefix: args.prefix.unwrap_or_default(),
            holder: args.holder.unwrap_or_default(),
            exact: args.exact,
            done: args.done,
        };
        let options = RevokeOptions {
            reason: args.reason,
            immediately: args.now,
            yes: args.yes,
            json: args.json,
        };
        return bulk::execute(&selector, options, target).await;
    };

    let holder = match args.token {
        Some(_) => None,
        None => only_holder(name, target).await?,
    };
    let response = match args.token.or(holder.as_ref().map(|holder| holder.fencing_token)) {
        Some(fencing_token) => {
            let request = RevokeRequest {
                resource_id: name.clone(),
                fencing_token,
                at_once: args.now,
                client_id: target.person(),
                reason: args.reason,
            };
            let unknown = format!("{name} may have been revoked; check with `raftlock get`");
            let owner = holder.as_ref().map_or("", |holder| &holder.owner);
            call::ask(request, owner, target)
                .await
                .map_err(|reason| reason.into_failure(&unknown))?
        }
        None => {
            // Do not reword this message: it is part of the --json output.
            RevokeResponse {
                message: "Nobody holds the lock: it is free".to_owned(),
                ..Default::default()
            }
        }
    };

    if args.json {
        print::json(&json::about(name, "RevokeResponse", &response))?;
    } else if response.success {
        let left = print::brief_ms(response.ends_in_ms);
        match (holder.is_some_and(|holder| holder.done), response.ends_in_ms) {
            (true, _) => print::line(format_args!("cleared the done mark of \"{name}\"")),
            (false, 0) => print::line(format_args!("revoked \"{name}\", effective immediately")),
            (false, _) => print::line(format_args!(
                "revoked \"{name}\": it will be free when {} releases it, or in {left} at the latest",
                response.holder
            )),
        }?;
    }
    response.success.ok_or_else(|| Failure::NotAcquired(format!("{name}: {}", response.message)))
}

/// The single holder of a lock, or `None` if the lock is free. Fails if there are several holders.
async fn only_holder(name: &str, target: &Target) -> Result<Option<LockHolder>, Failure> {
    let mut lock =
        get::ask(GetLockRequest { resource_id: name.to_owned(), ..Default::default() }, target)
            .await?;
    match lock.holder_count {
        0 | 1 => Ok(lock.holders.pop()),
        count => Err(Failure::Usage(format!(
            "{name} has {count} holders; select one with --token (`{}` lists their fencing tokens)",
            shell::command("get", name, "")
        ))),
    }
}
