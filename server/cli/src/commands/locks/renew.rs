//! `raftlock renew NAME`: renews the lease of a held lock.
//!
//! `--ttl` can shorten a lease. If such a request were delayed in the network, it could undo a
//! later renewal that the holder relies on. So `--ttl` takes two calls. The first only extends the
//! lease, and returns the lease's version, which changes with every renewal. The second sets the
//! exact TTL, but shortens the lease only if that version is still current.

use std::time::Duration;

use raftlock_proto::v1::{RenewRequest, RenewResponse};

use super::caller::Grant;
use super::{lock, not_held};
use crate::args::lease::LeaseArgs;
use crate::args::target::Target;
use crate::args::values;
use crate::output::failure::Failure;
use crate::output::{json, print};
use crate::rpc::calls;

const EXAMPLES: &str = "\
Examples:
  # Renew with the current TTL
  raftlock renew job-123 --id worker-1
  # Make the lease last at least 5 more minutes, without shortening it
  raftlock renew job-123 --id worker-1 --ttl 5m --extend-only";

/// Renew the lease on a lock that you hold.
///
/// The lease restarts from now. Use the same --id that acquired the lock. Without --id, run the
/// command in the same shell session. Exits with 75 if you do not hold the lock.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    lease: LeaseArgs,
    /// Extend the lease to at least --ttl, but never shorten it.
    #[arg(long)]
    extend_only: bool,
    /// Renew the lock only if it is held under this fencing token. Without this flag,
    /// renews whichever grant --id currently holds.
    #[arg(long, value_name = "TOKEN", value_parser = values::fencing_token)]
    token: Option<u64>,
    /// Print the response as JSON.
    #[arg(long)]
    json: bool,
}

/// Renews the lock, or reports that it is not held.
pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let LeaseArgs { resource, ttl } = args.lease;
    let grant = match target.has_chosen_id {
        true => None,
        false => Some(Grant::find(&resource, args.token, target).await?),
    };
    let token = grant.as_ref().map(Grant::token).or(args.token);

    let ttl_ms = lock::millis(ttl.unwrap_or_default());
    let hold = RenewRequest {
        resource_id: resource.clone(),
        client_id: target.id.clone(),
        fencing_token: token.unwrap_or(0),
        ..RenewRequest::default()
    };

    let result = match args.extend_only || ttl.is_none() {
        true => renew(target, RenewRequest { at_least_ms: ttl_ms, ..hold }).await,
        false => set_ttl(hold, ttl_ms, async |request| renew(target, request).await).await,
    };
    let response = result.map_err(|failure| match &grant {
        Some(grant) => grant.with_hint(failure, &target.id),
        None => failure,
    })?;

    let name = &resource;
    let message = &response.message;
    let left = print::brief_ms(response.remaining_ms);
    // A leader that has not upgraded its old data reports success, but ignores `at_least_ms`.
    if response.success && args.extend_only && response.remaining_ms < ttl_ms {
        return Err(Failure::Other(format!(
            "{name} was renewed for only {left}; check that `rules` in `raftlock status` is at least 3"
        )));
    }

    if args.json {
        print::json(&json::about(name, "RenewResponse", &response))?;
    } else if response.success {
        print::line(format_args!("{message}: {name} for {left}"))?;
    }
    if response.success {
        return Ok(());
    }
    let denial = grant.and_then(|grant| grant.denial(name, &target.id, message));
    Err(denial.unwrap_or_else(|| not_held::explain(name, &target.id, message)))
}

/// Extends the lease to learn its version, and then sets the TTL conditionally on that version.
async fn set_ttl(
    hold: RenewRequest,
    ttl_ms: i64,
    mut renew: impl AsyncFnMut(RenewRequest) -> Result<RenewResponse, Failure>,
) -> Result<RenewResponse, Failure> {
    let extended = renew(RenewRequest { at_least_ms: ttl_ms, ..hold.clone() }).await?;
    match extended.success {
        true => renew(RenewRequest { ttl_ms, lease_version: extended.lease_version, ..hold }).await,
        false => Ok(extended),
    }
}

/// Calls `Renew`. Every retry sends the same lease version.
async fn renew(target: &Target, request: RenewRequest) -> Result<RenewResponse, Failure> {
    let result = calls::idempotent(target, Duration::ZERO, async |mut attempt: calls::Attempt| {
        let request = attempt.request(request.clone());
        attempt.client.renew(request).await
    });
    let unknown =
        format!("{} may have been renewed; check with `raftlock get`", request.resource_id);
    result.await.map_err(|reason| reason.into_failure(&unknown))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_ttl_is_only_sent_with_the_lease_version() {
        let mut sent = Vec::new();
        let server = async |request: RenewRequest| {
            sent.push((request.at_least_ms, request.ttl_ms, request.lease_version));
            Ok(RenewResponse { success: true, lease_version: 7, ..RenewResponse::default() })
        };
        set_ttl(RenewRequest::default(), 3_000, server).await.expect("the server responds");
        assert_eq!(sent, [(3_000, 0, 0), (0, 3_000, 7)]);
    }
}
