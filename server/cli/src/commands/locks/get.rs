//! `raftlock get NAME`: shows a lock's holders and waiters.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlock_proto::v1::{GetLockRequest, GetLockResponse, LockHolder, LockWaiter, Mode};
use serde_json::{Value, json};

use crate::args::target::Target;
use crate::args::values;
use crate::output::failure::Failure;
use crate::output::{json, print};
use crate::rpc::calls;

const EXAMPLES: &str = "\
Examples:
  # Show who holds a lock and who is waiting for it
  raftlock get job-123
  # Check that a fencing token still holds the lock
  raftlock get job-123 --token 1884848070328321";

/// Show a lock's holders and waiters.
///
/// Lists up to 1,000 holders and 1,000 waiters. Exits with 0 whether the lock is held or free,
/// unless you pass --token.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Lock name.
    #[arg(value_name = "NAME")]
    resource: String,
    /// Show only the holder with this fencing token. Exits with 75 if the fencing token does not
    /// currently hold the lock.
    #[arg(long, value_name = "TOKEN", value_parser = values::fencing_token)]
    token: Option<u64>,
    /// Print the response as JSON.
    #[arg(long)]
    json: bool,
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let Some(fencing_token) = args.token else {
        let lock = fetch_for_display(args.resource, target).await?;
        return if args.json { print::json(&as_json(&lock)) } else { print_lock(&lock) };
    };

    let request =
        GetLockRequest { resource_id: args.resource, fencing_token, ..Default::default() };
    let lock = ask(request, target).await?;
    let is_held = lock.holders.iter().any(|holder| !holder.done);

    match (args.json, is_held) {
        (true, _) => print::json(&as_json(&lock))?,
        (false, true) => print_lock(&lock)?,
        (false, false) => {}
    }

    let not_held = || {
        Failure::NotAcquired(format!(
            "fencing token {fencing_token} does not hold {}",
            lock.resource_id
        ))
    };
    is_held.ok_or_else(not_held)
}

/// Requests the holders and waiters to display: up to 1,000 of each. No decision may depend
/// on these.
pub async fn fetch_for_display(
    resource_id: String,
    target: &Target,
) -> Result<GetLockResponse, Failure> {
    let mut lock = ask(GetLockRequest { resource_id, ..Default::default() }, target).await?;
    while let Some(rest) = lock.rest() {
        if !lock.add(ask(rest, target).await?) {
            break;
        }
    }
    Ok(lock)
}

/// Requests every holder that keeps the lock throughout the call, in the order of their
/// fencing tokens.
pub async fn holders(name: &str, target: &Target) -> Result<Vec<LockHolder>, Failure> {
    let first = ask(holders_after(name, 0), target).await?;
    with_other_holders(name, first.holders, first.holder_count, target).await
}

/// Requests every holder and waiter that keeps its position throughout the call. A waiter that
/// moves up can appear twice.
pub async fn fetch_whole(resource_id: String, target: &Target) -> Result<GetLockResponse, Failure> {
    let mut lock = ask(GetLockRequest { resource_id, ..Default::default() }, target).await?;
    lock.holders =
        with_other_holders(&lock.resource_id, lock.holders, lock.holder_count, target).await?;
    if lock.waiters.len() < lock.queue_length as usize {
        lock.waiters = waiters(&lock, target).await?;
    }
    Ok(lock)
}

fn holders_after(name: &str, token: u64) -> GetLockRequest {
    GetLockRequest {
        resource_id: name.to_owned(),
        holders_after: token,
        waiters_after: u32::MAX,
        ..Default::default()
    }
}

/// Reads on until there are `count` holders, so that a stream of new holders cannot prolong
/// the call.
async fn with_other_holders(
    name: &str,
    mut holders: Vec<LockHolder>,
    count: u32,
    target: &Target,
) -> Result<Vec<LockHolder>, Failure> {
    while holders.len() < count as usize
        && let Some(last) = holders.last()
    {
        let page = ask(holders_after(name, last.fencing_token), target).await?.holders;
        if page.is_empty() {
            break;
        }
        holders.extend(page);
    }
    Ok(holders)
}

/// Reads the queue from its tail to its head. Waiters only move toward the head, so none can slip
/// between two pages.
async fn waiters(first: &GetLockResponse, target: &Target) -> Result<Vec<LockWaiter>, Failure> {
    let mut end = first.queue_length;
    let mut step = first.waiters.len() as u32;
    let mut reversed = Vec::new();
    while end > 0 {
        let start = end.saturating_sub(step.max(1));
        let request =
            GetLockRequest { waiters_after: start, ..holders_after(&first.resource_id, u64::MAX) };
        let page = ask(request, target).await?;
        match page.waiters.last() {
            // These waiters have longer names, so fewer fit into a response.
            Some(last) if (start + 1..end.min(page.queue_length)).contains(&last.place) => {
                step = last.place - start
            }
            _ => {
                reversed
                    .extend(page.waiters.into_iter().rev().filter(|waiter| waiter.place <= end));
                end = start;
            }
        }
    }

    reversed.reverse();
    Ok(reversed)
}

/// Requests one page of a lock's holders and waiters.
pub async fn ask(request: GetLockRequest, target: &Target) -> Result<GetLockResponse, Failure> {
    let lock = calls::idempotent(target, Duration::ZERO, async |mut attempt: calls::Attempt| {
        let request = attempt.request(request.clone());
        attempt.client.get_lock(request).await
    });
    lock.await.map_err(|reason| reason.into_failure(""))
}

/// Prints a lock with its holders and waiters.
pub fn print_lock(lock: &GetLockResponse) -> Result<(), Failure> {
    let name = print::name(&lock.resource_id);
    if let [done] = &lock.holders[..]
        && done.done
    {
        let ago = print::brief_ms(done.held_ms);
        let left = print::brief_ms(done.remaining_ms);
        let metadata = if done.metadata.is_empty() {
            String::new()
        } else {
            format!(": {}", pairs(&done.metadata))
        };
        return print::line(format_args!(
            "{name} was marked done by {} {ago} ago (token {}); the mark expires in {left}{metadata}",
            done.owner, done.fencing_token
        ));
    }

    match (lock.holder_count, lock.queue_length) {
        (0, 0) => return print::line(format_args!("{name} is free")),
        (0, waiting) => print::line(format_args!("{name} is free, {waiting} waiting"))?,
        (1, 0) => print::line(format_args!("{name} is held"))?,
        (1, waiting) => print::line(format_args!("{name} is held, {waiting} waiting"))?,
        (holders, 0) => print::line(format_args!("{name} has {holders} holders"))?,
        (holders, waiting) => {
            print::line(format_args!("{name} has {holders} holders, {waiting} waiting"))?
        }
    }

    if !lock.holders.is_empty() {
        let rows = lock.holders.iter().map(|holder| {
            let token = holder.fencing_token.to_string();
            [
                holder.owner.clone(),
                token,
                print::brief_ms(holder.held_ms),
                print::brief_ms(holder.remaining_ms),
                held_as(holder),
                pairs(&holder.metadata),
            ]
        });
        print::line("")?;
        print::table(["HOLDER", "TOKEN", "SINCE", "REMAINING", "MODE", "METADATA"], rows)?;
        print_omitted(lock.holder_count, lock.holders.len(), "holders")?;
    }

    for holder in lock.holders.iter().filter(|holder| !holder.revoked_by.is_empty()) {
        let LockHolder { owner, revoked_by, revoked_reason, .. } = holder;
        let reason =
            if revoked_reason.is_empty() { String::new() } else { format!(": {revoked_reason}") };
        print::line(format_args!("{owner}'s lease was revoked by {revoked_by}{reason}"))?;
    }

    if !lock.waiters.is_empty() {
        let rows = lock.waiters.iter().map(|waiter| {
            let mode = print::mode(waiter.mode()).to_owned();
            [
                waiter.place.to_string(),
                waiter.owner.clone(),
                print::brief_ms(waiter.waiting_ms),
                mode,
            ]
        });
        print::line("")?;
        print::table(["PLACE", "WAITER", "SINCE", "MODE"], rows)?;
        print_omitted(lock.queue_length, lock.waiters.len(), "waiters")?;
    }

    Ok(())
}

fn print_omitted(count: u32, shown: usize, what: &str) -> Result<(), Failure> {
    match shown < count as usize {
        true => print::line(format_args!("Showing the first {shown} of {count} {what}.")),
        false => Ok(()),
    }
}

fn held_as(holder: &LockHolder) -> String {
    match holder.mode() {
        Mode::Permits => format!("{} of {} permits", holder.permits, holder.capacity),
        other => print::mode(other).to_owned(),
    }
}

fn pairs(metadata: &BTreeMap<String, String>) -> String {
    let pairs: Vec<String> = metadata.iter().map(|(key, value)| format!("{key}={value}")).collect();
    pairs.join(" ")
}

fn as_json(lock: &GetLockResponse) -> Value {
    let mut json = json::as_json("GetLockResponse", lock);
    json["free"] = json!(lock.holder_count == 0 && lock.queue_length == 0);
    json
}
