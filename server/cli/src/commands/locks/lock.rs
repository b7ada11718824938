//! `raftlock lock NAME`: acquires a lock without renewing it.
//!
//! Each invocation has a new random request ID, so the server can tell its retries from a
//! later invocation.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use raftlock_proto::WAIT_MS_MAX_KEY;
use raftlock_proto::v1::{LockRequest, LockResponse, Mode, UnlockRequest};
use tonic::Status;
use tonic_types::StatusExt;

use super::caller;
use crate::args::lease::{HoldArgs, LeaseArgs};
use crate::args::target::Target;
use crate::args::values;
use crate::output::failure::Failure;
use crate::output::{json, print, shell};
use crate::rpc::calls;

const EXAMPLES: &str = "\
Examples:
  # Acquire a lock for one minute, or fail if it is held
  raftlock lock job-123 --id worker-1 --ttl 1m
  # Wait up to 30 seconds for a shared (read) lock
  raftlock lock catalog --id worker-1 --shared --wait 30s
  # Acquire 2 of a semaphore's 10 permits
  raftlock lock db-pool --id worker-1 --permits 2/10";

/// Acquire a lock and print its fencing token.
///
/// You hold the lock until you release it with `raftlock unlock` or its lease expires. The lease is
/// not renewed automatically: extend it with `raftlock renew`, or use `raftlock run`, which holds
/// and renews a lock while a command runs.
///
/// Exits with 75 if the lock is not acquired.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    lease: LeaseArgs,
    /// How long to wait for the lock, up to 10m. Default: do not wait.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "0",
        hide_default_value = true,
        value_parser = values::duration,
        allow_negative_numbers = true
    )]
    wait: Duration,
    #[command(flatten)]
    hold: HoldArgs,
    /// Print the response as JSON. If the lock is not acquired, `fencing_token` is the holder's.
    #[arg(long)]
    json: bool,
}

/// Acquires the lock, or reports who holds it.
pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let LeaseArgs { resource, ttl } = args.lease;
    let wait = args.wait;
    let (mode, (permits, capacity)) = match args.hold.permits {
        Some(of) => (Mode::Permits, of),
        None if args.hold.shared => (Mode::Shared, (0, 0)),
        None => (Mode::Exclusive, (0, 0)),
    };
    let mut metadata = BTreeMap::from_iter(args.hold.metadata);
    if !target.has_chosen_id {
        metadata.insert(caller::KEY.to_owned(), caller::current());
    }

    let request = LockRequest {
        resource_id: resource.clone(),
        client_id: target.id.clone(),
        ttl_ms: millis(ttl.unwrap_or_default()),
        mode: mode.into(),
        permits,
        capacity,
        request_id: format!("{:032x}", rand::random::<u128>()),
        metadata,
        ..LockRequest::default()
    };

    let is_retry = Cell::new(false);
    let result = calls::idempotent(target, wait, async |mut attempt: calls::Attempt| {
        is_retry.set(attempt.is_retry);
        // A retry waits only for the remaining time.
        let wait_ms = millis(wait.saturating_sub(attempt.elapsed));
        let request = attempt.request(LockRequest { wait_ms, ..request.clone() });
        let mut response = attempt.client.lock(request).await?;
        // If an earlier attempt succeeded, the response to a retry can say "already held". The user
        // ran only one command, so report an ordinary grant.
        if attempt.is_retry && response.get_ref().success {
            // Do not reword this message: scripts match it.
            response.get_mut().message = "Lock acquired".to_owned();
        }
        Ok(response)
    });

    let unknown = format!(
        "{resource} may be held by {} until its lease expires; check with `raftlock get`",
        target.id
    );
    let result = result.await;

    let is_denied = matches!(
        result,
        Ok(LockResponse { success: false, .. }) | Err(calls::NoResponse::Rejected(_))
    );
    if is_denied && is_retry.get() {
        let is_canceled = cancel(&request, target).await;
        if !is_canceled && result.is_ok() {
            return Err(Failure::NoLeader(format!(
                "an attempt got no response and could not be canceled: {unknown}"
            )));
        }
    }

    if let Err(calls::NoResponse::Rejected(status)) = &result
        && let Some(limit) = wait_limit_ms(status)
    {
        let limit = print::brief_ms(limit);
        let wait = print::brief(wait);
        return Err(Failure::Usage(format!(
            "--wait must be at most {limit}, got {wait}; `raftlock run` can wait longer"
        )));
    }

    if let Err(calls::NoResponse::Rejected(status)) = &result
        && !target.has_chosen_id
        && status.message().starts_with("metadata")
    {
        return Err(Failure::Usage(format!(
            "{}; without --id, the metadata includes the entry {}, so pass a unique --id",
            status.message(),
            caller::KEY
        )));
    }

    let response = result.map_err(|reason| reason.into_failure(&unknown))?;
    if args.json {
        print::json(&json::about(&resource, "LockResponse", &response))?;
    }
    if !response.success {
        return Err(Failure::NotAcquired(not_acquired(&resource, &target.id, &response)));
    }
    if !args.json {
        let left = print::brief_ms(response.remaining_ms);
        print::line(format_args!(
            "{}: {resource} by {}, token {}, for {left}",
            response.message, target.id, response.fencing_token
        ))?;
    }
    Ok(())
}

/// Keeps an attempt that got no response from acquiring the lock later. Returns whether the cluster
/// has confirmed that.
async fn cancel(request: &LockRequest, target: &Target) -> bool {
    let LockRequest { resource_id, client_id, request_id, .. } = request.clone();
    let request = UnlockRequest { resource_id, client_id, request_id, ..UnlockRequest::default() };
    let unlock = async |mut attempt: calls::Attempt| {
        let request = attempt.request(request.clone());
        attempt.client.unlock(request).await
    };
    calls::idempotent(target, Duration::ZERO, unlock).await.is_ok()
}

/// The limit in a server's rejection of `wait_ms`.
fn wait_limit_ms(rejection: &Status) -> Option<i64> {
    rejection.get_details_error_info()?.metadata.get(WAIT_MS_MAX_KEY)?.parse().ok()
}

/// Converts a duration to milliseconds for a request. The server checks the range.
pub fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

fn not_acquired(name: &str, id: &str, response: &LockResponse) -> String {
    let mut text = match (response.holder.as_str(), response.holder_count) {
        ("", _) => return format!("{name}: {}", response.message),
        // Without a fencing token, `holder` names an earlier waiter that blocks the request, not an
        // actual holder.
        (waiter, _) if response.fencing_token == 0 => {
            format!("Lock not acquired: {name}: {waiter} is ahead in the queue")
        }
        (holder, _) if response.done => {
            let left = print::brief_ms(response.remaining_ms);
            return format!(
                "Lock not acquired: {name} was marked done by {holder}; the mark expires in {left}"
            );
        }
        (holder, count) => {
            let token = response.fencing_token;
            let left = print::brief_ms(response.remaining_ms);
            let others = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
            format!(
                "Lock not acquired: {name} is held by {holder}{others} for another {left} (token {token})"
            )
        }
    };

    if response.queue_length > 0 {
        text += &format!("; {} waiting", response.queue_length);
    }
    if response.holder == id && response.fencing_token > 0 {
        text += &format!(
            "\nThe holder has the same --id as you. To extend a lock acquired with `raftlock lock`, use \
             `{}`; `raftlock run` renews automatically",
            shell::command("renew", name, "")
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_acquire_names_the_holder_and_suggests_renew_for_the_same_id() {
        let held = LockResponse {
            holder: "b".into(),
            holder_count: 2,
            queue_length: 1,
            fencing_token: 7,
            remaining_ms: 12_300,
            ..LockResponse::default()
        };
        let text = not_acquired("k", "a", &held);
        assert_eq!(
            text,
            "Lock not acquired: k is held by b and 1 more for another 12.3s (token 7); 1 waiting"
        );
        assert!(not_acquired("k", "b", &held).contains("raftlock renew k"));
        assert!(not_acquired("a $(b)", "b", &held).contains("raftlock renew 'a $(b)'"));
        for holder_count in [0, 1] {
            let behind = LockResponse { holder_count, fencing_token: 0, ..held.clone() };
            let text = not_acquired("k", "b", &behind);
            assert_eq!(text, "Lock not acquired: k: b is ahead in the queue; 1 waiting");
        }
    }
}
