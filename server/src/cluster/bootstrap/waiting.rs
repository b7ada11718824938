//! Explains why a server has no cluster yet. The log, `/readyz` and `raftlock health` show the same
//! reason.

use std::fmt;
use std::net::SocketAddr;

use super::discovery::Seen;
use super::{Bootstrap, BootstrapPlan, proposer_of};
use crate::system::advice::FOLLOW_RUNBOOK;

/// The maximum number of unresponsive seeds in a reason, which must stay readable.
const SEEDS_SHOWN_MAX: usize = 5;

/// Why a round of the search has ended without a cluster, and what the operator can do.
#[derive(Debug)]
pub(super) enum WaitReason {
    /// Waiting may be enough.
    Pending(String),
    /// The server probably needs an operator.
    Blocked(String),
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (WaitReason::Pending(text) | WaitReason::Blocked(text)) = self;
        f.write_str(text)
    }
}

impl Bootstrap {
    /// `proposal_failure` says why this server's own proposal has not succeeded, if it has
    /// made one.
    pub(super) fn wait_reason(
        &self,
        plan: &BootstrapPlan,
        seen: &Seen,
        proposal_failure: Option<&str>,
    ) -> WaitReason {
        if let Some(promise) = self.promise_to_another() {
            return waiting_for_proposer(&proposer_of(&promise).name, seen);
        }
        if let Some(member) = seen.members.first() {
            return WaitReason::Pending(format!(
                "found a running cluster at {}; waiting to join it",
                member.name
            ));
        }
        if !seen.knowing.is_empty() || self.knows_cluster() {
            let witness = seen.knowing.first().map_or("this server", String::as_str);
            return WaitReason::Pending(format!(
                "waiting for an existing cluster that is unreachable (known to {witness}). If its \
                 quorum is permanently lost, {FOLLOW_RUNBOOK}"
            ));
        }
        if let Some(failure) = proposal_failure {
            return WaitReason::Blocked(format!("cannot bootstrap yet: {failure}"));
        }
        if plan.expect.is_some_and(|expect| !seen.is_majority(expect)) {
            return WaitReason::Blocked(
                "cannot bootstrap: --bootstrap-expect must be a majority of the seeds, counting this server"
                    .to_owned(),
            );
        }

        let waiting = waiting_for_servers(plan, seen);
        if is_loopback(&plan.peer_port_address)
            && !seen.seed_addresses.iter().all(|seed| is_loopback(seed))
        {
            return WaitReason::Blocked(format!(
                "other hosts cannot reach this server, because its peer port listens on the loopback \
                 address {}. Unless a sidecar proxy forwards to that port, set --peer-listen to an \
                 address that the seeds can reach, such as 0.0.0.0:50052. Current state: {waiting}",
                plan.peer_port_address
            ));
        }
        WaitReason::Pending(waiting)
    }

    pub(super) fn log_wait_reason(&self, reason: &WaitReason) {
        if let Some(why) = self.waits() {
            tracing::info!("not bootstrapping yet: {why}");
        }
        match reason {
            WaitReason::Pending(text) => tracing::info!("{text}"),
            WaitReason::Blocked(text) => tracing::warn!("{text}"),
        }
    }
}

/// Emptying the directory is safe if all other servers are running: none of them belongs to the
/// proposed cluster, or this server would have joined it.
fn waiting_for_proposer(proposer: &str, seen: &Seen) -> WaitReason {
    let remedy = "stop this server and empty its data directory";
    if seen.proposer_is_gone {
        return WaitReason::Blocked(format!(
            "this server agreed to join the cluster that {proposer} was bootstrapping, but {proposer} has \
             lost its data directory. If this persists with all other servers running, {remedy}"
        ));
    }
    WaitReason::Pending(format!(
        "waiting for {proposer} to bootstrap the cluster that this server agreed to join. If {proposer} \
         is running, see its log, and check --peer-advertise on every server. If {proposer} is \
         permanently gone and this persists with all other servers running, {remedy}"
    ))
}

fn waiting_for_servers(plan: &BootstrapPlan, seen: &Seen) -> String {
    let found = seen.pristine.len() + seen.bound.len() + 1;
    let waiting = match plan.expect {
        None => "waiting for a cluster to join; to bootstrap one, start the new servers with \
                 --bootstrap-expect"
            .to_owned(),
        Some(expect) if found < expect => format!(
            "waiting for {} more {} (found {found} of {expect}); check --seeds, and --peer-listen on \
             every server",
            expect - found,
            if expect - found == 1 { "server" } else { "servers" }
        ),
        Some(expect) => format!(
            "found {found} of {expect} servers; waiting for one of them to bootstrap the cluster. If this \
             persists, check that they can reach each other at their --peer-advertise addresses"
        ),
    };

    let problems: Vec<&str> =
        seen.silent.iter().take(SEEDS_SHOWN_MAX).map(String::as_str).collect();
    match problems.is_empty() {
        true => waiting,
        false => format!("{waiting}. Seeds without a usable response: {}", problems.join("; ")),
    }
}

/// Whether `address` is a loopback IP address. False for a seed name that did not resolve.
fn is_loopback(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}
