//! `raftlock revoke` with `--prefix`, `--holder` or `--all`. First lists the matching holds
//! (current grants of locks), then revokes each by its fencing token, so a client that acquires a
//! lock in the meantime is unaffected.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use raftlock_proto::reason;
use raftlock_proto::v1::{ListLocksRequest, LockSummary, RevokeRequest};
use serde_json::json;
use tonic::Status;
use tonic_types::StatusExt;

use super::call::Revoker;
use crate::args::target::Target;
use crate::commands::locks::{get, list};
use crate::output::failure::Failure;
use crate::output::print;
use crate::rpc::calls::NoResponse;

/// How many calls run concurrently.
const CONCURRENCY: usize = 64;

/// The pause before retrying calls that hit the cluster's limit on pending revocations. A
/// revocation is pending until the holder releases the lock or its lease expires. The limit applies
/// separately to each principal whose locks are revoked.
const PAUSE: Duration = Duration::from_secs(1);

/// Selects the holds to revoke.
pub struct RevokeSelector {
    pub prefix: String,
    pub holder: String,
    /// `holder` is a whole name, not a prefix.
    pub exact: bool,
    /// Also selects locks that are marked done, so that their jobs can run again.
    pub done: bool,
}

/// How to revoke the holds, and how to print the result.
pub struct RevokeOptions {
    pub reason: String,
    pub immediately: bool,
    /// Confirms the revocation. Without it, the command only reports how many holds match.
    pub yes: bool,
    pub json: bool,
}

struct HoldToRevoke {
    name: String,
    token: u64,
    owner: String,
}

pub async fn execute(
    selector: &RevokeSelector,
    options: RevokeOptions,
    target: &Target,
) -> Result<(), Failure> {
    let holds = find(selector, target).await?;
    let holders = holds.iter().map(|hold| &*hold.owner).collect::<BTreeSet<_>>().len();
    let count = holds.len();
    let what = format!("{} from {}", counted(count, "lock"), counted(holders, "holder"));

    if holds.is_empty() {
        return Err(Failure::NotAcquired("no matching locks are held".to_owned()));
    }
    if !options.yes {
        let first = &holds[0];
        return Err(Failure::Usage(format!(
            "this would revoke {what}, including {} (held by {}); add --yes to confirm",
            print::name(&first.name),
            first.owner
        )));
    }

    let RevokeCounts { revoked, gone, longest } = revoke_all(holds, &options, target).await?;
    if options.json {
        return print::json(&json!({
            "revoked": revoked,
            "already_free": gone,
            "holders": holders,
            "ends_in_ms": longest
        }));
    }

    let they = if count == 1 { "it" } else { "they" };
    let free = match longest {
        0 => ", effective immediately".to_owned(),
        _ => format!(": {they} will be free in {} at the latest", print::brief_ms(longest)),
    };
    let gone =
        if gone == 0 { String::new() } else { format!(" ({gone} already released or expired)") };
    print::line(format_args!("revoked {what}{free}{gone}"))
}

fn counted(count: usize, what: &str) -> String {
    if count == 1 { format!("1 {what}") } else { format!("{count} {what}s") }
}

/// Lists the selected holds. A lock that matches the `holder` filter can have other holders too,
/// so each owner is checked.
async fn find(selector: &RevokeSelector, target: &Target) -> Result<Vec<HoldToRevoke>, Failure> {
    let mut holds = Vec::new();
    let RevokeSelector { prefix, holder, exact, done } = selector;
    let mut next = ListLocksRequest {
        prefix: prefix.clone(),
        holder: holder.clone(),
        page_size: 1_000,
        ..Default::default()
    };

    loop {
        let page = list::page(&next, target).await?;
        let selected =
            page.locks.into_iter().filter(|lock| lock.holder_count > 0 && (*done || !lock.done));
        let mut found =
            stream::iter(selected).map(|lock| holds_of(lock, target)).buffered(CONCURRENCY);
        while let Some(of_one_lock) = found.next().await {
            holds.extend(of_one_lock?);
        }

        next.page_token = page.next_page_token;
        if next.page_token.is_empty() {
            break;
        }
    }

    holds
        .retain(|hold| if *exact { hold.owner == *holder } else { hold.owner.starts_with(holder) });
    Ok(holds)
}

/// A listing has only a lock's first holder, so a lock with several takes another read.
async fn holds_of(lock: LockSummary, target: &Target) -> Result<Vec<HoldToRevoke>, Failure> {
    let hold = |token, owner| HoldToRevoke { name: lock.resource_id.clone(), token, owner };
    if lock.holder_count == 1 {
        return Ok(vec![hold(lock.fencing_token, lock.owner.clone())]);
    }
    let holders = get::holders(&lock.resource_id, target).await?;
    Ok(holders.into_iter().map(|holder| hold(holder.fencing_token, holder.owner)).collect())
}

#[derive(Default)]
struct RevokeCounts {
    revoked: usize,
    /// The number of holds that were already released or expired.
    gone: usize,
    /// Milliseconds until the last revoked lease expires.
    longest: i64,
}

/// Revokes the holds in rounds. If a principal reaches the limit on pending revocations, its
/// remaining holds are deferred to the next round, so that they do not delay those of
/// other principals.
async fn revoke_all(
    mut holds: Vec<HoldToRevoke>,
    options: &RevokeOptions,
    target: &Target,
) -> Result<RevokeCounts, Failure> {
    let revoker = Revoker::new(target);
    let mut counts = RevokeCounts::default();
    let mut has_explained = false;

    // The first round has a single call, which opens the connection that the concurrent calls of
    // later rounds share.
    let mut round = holds.split_off(holds.len() - 1);
    while !round.is_empty() {
        let at_limit = RefCell::new(BTreeSet::new());
        let attempt = async |hold: HoldToRevoke| {
            if at_limit.borrow().contains(principal(&hold.owner)) {
                return (hold, None);
            }
            let request = RevokeRequest {
                resource_id: hold.name.clone(),
                fencing_token: hold.token,
                at_once: options.immediately,
                client_id: target.person(),
                reason: options.reason.clone(),
            };
            let response = revoker.ask(request, &hold.owner).await;
            (hold, Some(response))
        };

        let mut responses = stream::iter(round).map(&attempt).buffer_unordered(CONCURRENCY);
        while let Some((hold, response)) = responses.next().await {
            match response {
                Some(Ok(response)) => counts.add(response.success.then_some(response.ends_in_ms)),
                Some(Err(NoResponse::Rejected(status))) if is_limit_reached(&status) => {
                    if !has_explained {
                        has_explained = true;
                        print::aside(format_args!(
                            "{}; waiting for revoked leases to expire",
                            status.message()
                        ));
                    }
                    at_limit.borrow_mut().insert(principal(&hold.owner).to_owned());
                    holds.push(hold);
                }
                Some(Err(why)) => {
                    return Err(
                        why.into_failure("some locks may have been revoked; run the command again")
                    );
                }
                None => holds.push(hold),
            }
        }

        if !at_limit.borrow().is_empty() {
            tokio::time::sleep(PAUSE).await;
        }
        round = std::mem::take(&mut holds);
    }
    Ok(counts)
}

fn is_limit_reached(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.reason == reason::LIMIT_REACHED)
}

/// The principal (authenticated identity) in an owner name of the form `PRINCIPAL/ID`.
fn principal(owner: &str) -> &str {
    owner.split_once('/').map_or(owner, |(principal, _)| principal)
}

impl RevokeCounts {
    /// Counts one hold. `ends_in_ms` is `None` if the hold had already ended.
    fn add(&mut self, ends_in_ms: Option<i64>) {
        match ends_in_ms {
            Some(ms) => {
                self.revoked += 1;
                self.longest = self.longest.max(ms);
            }
            None => self.gone += 1,
        }

        if (self.revoked + self.gone).is_multiple_of(1_000) {
            print::aside(format_args!("revoked {} so far", self.revoked + self.gone));
        }
    }
}
