//! `raftlock unlock NAME`: releases a lock.

use std::cell::Cell;
use std::time::Duration;

use raftlock_proto::limits::{KEEP_MAX, KEEP_MIN};
use raftlock_proto::v1::{UnlockRequest, UnlockResponse};

use super::caller::Grant;
use super::{get, lock, not_held};
use crate::args::target::Target;
use crate::args::values;
use crate::output::failure::Failure;
use crate::output::{json, print};
use crate::rpc::calls;

const EXAMPLES: &str = "\
Examples:
  # Release a lock
  raftlock unlock job-123 --id worker-1
  # Release it only if it is still held under this fencing token
  raftlock unlock job-123 --id worker-1 --token 1884848070328321
  # Release it and mark the work done for a day
  raftlock unlock job-123 --id worker-1 --keep 24h";

/// Release a lock that you hold.
///
/// Use the same --id that acquired the lock. Without --id, run the command in the same shell session.
/// Exits with 75 if you do not hold the lock.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Lock name.
    #[arg(value_name = "NAME")]
    resource: String,
    /// Release the lock only if it is held under this fencing token. Without this flag,
    /// releases whichever grant --id currently holds.
    #[arg(long, value_name = "TOKEN", value_parser = values::fencing_token)]
    token: Option<u64>,
    /// Mark the lock done for this retention period, from 1s to 366d.
    ///
    /// Until the mark expires, nobody can acquire the lock, and clients that try are told that the
    /// work is done. Exclusive locks only.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "0",
        hide_default_value = true,
        value_parser = values::duration
    )]
    keep: Duration,
    /// Print the response as JSON.
    #[arg(long)]
    json: bool,
}

/// Releases the lock, or reports that it is not held.
pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let name = &args.resource;
    // Sending a fencing token keeps a retry from releasing a later grant.
    let grant = match (target.has_chosen_id, args.token) {
        (false, token) => Some(Grant::find(name, token, target).await?),
        (true, None) => Grant::of_owner(name, target).await?,
        (true, Some(_)) => None,
    };
    let token = grant.as_ref().map(Grant::token).or(args.token);
    if let Some(grant) = &grant
        && (KEEP_MIN..=KEEP_MAX).contains(&args.keep)
    {
        grant.remove_caller(name, target).await;
    }

    let request = UnlockRequest {
        resource_id: args.resource.clone(),
        client_id: target.id.clone(),
        fencing_token: token.unwrap_or(0),
        keep_ms: lock::millis(args.keep),
        ..UnlockRequest::default()
    };

    let is_retry = Cell::new(false);
    let release = async |mut attempt: calls::Attempt| {
        is_retry.set(attempt.is_retry);
        let request = attempt.request(request.clone());
        attempt.client.unlock(request).await
    };
    let result = match token {
        Some(_) => calls::idempotent(target, Duration::ZERO, release).await,
        None => calls::once(target, release).await,
    };
    let unknown = format!("{} may have been released; check with `raftlock get`", args.resource);
    let mut response = result.map_err(|reason| match &grant {
        Some(grant) => grant.with_hint(reason.into_failure(&unknown), &target.id),
        None => reason.into_failure(&unknown),
    })?;

    let may_have_held = matches!(grant, None | Some(Grant::Own(_)));
    if is_retry.get() && may_have_held && !response.success && args.keep.is_zero() {
        let holders = get::holders(&args.resource, target).await?;
        let is_still_held = holders.iter().any(|held| Some(held.fencing_token) == token);
        if !is_still_held {
            // The retry failed, but this fencing token no longer holds the lock. An earlier attempt
            // released it, or its lease has expired, so report success. This is unnecessary
            // with --keep: the first attempt leaves a done mark, from which the server recognizes
            // the retry.
            //
            // Do not reword this message: scripts match it.
            response = UnlockResponse { success: true, message: "Lock released".to_owned() };
        }
    }

    if args.json {
        print::json(&json::about(&args.resource, "UnlockResponse", &response))?;
    } else if response.success {
        print::line(format_args!("{}: {}", response.message, args.resource))?;
    }
    if response.success {
        return Ok(());
    }
    let denial = grant.and_then(|grant| grant.denial(name, &target.id, &response.message));
    Err(denial.unwrap_or_else(|| not_held::explain(name, &target.id, &response.message)))
}
