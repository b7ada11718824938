//! The list of chaos scenarios, P1 to P18, and their shared setup functions.

mod clocks;
mod combined;
mod disks;
mod kills;
mod members;
mod network_faults;
mod pauses;

use std::time::Duration;

use tokio::time::Instant;

use super::testbed::{Scenario, Testbed};

/// All scenarios, in order.
pub(crate) const ALL: [Scenario; 18] = [
    kills::ONE,
    kills::ALL_TOGETHER,
    pauses::LEADER,
    pauses::CLIENTS,
    network_faults::PARTITIONS,
    network_faults::BAD,
    network_faults::LOST_RESPONSES,
    disks::FULL,
    disks::ERRORS,
    disks::SLOW,
    clocks::JUMPS,
    clocks::RATES,
    members::WIPED,
    members::REPLACED,
    disks::DAMAGED,
    members::ROLLING,
    combined::OVERLAPPING,
    clocks::SLEWED,
];

/// For scenarios that need no preparation.
fn no_setup(_: &mut Testbed) -> anyhow::Result<()> {
    Ok(())
}

/// Makes clients kill themselves right after finishing a job that must run only once. Also gives
/// the servers a rate limit that is low enough for the clients to exceed.
fn exits_and_rate_limit(testbed: &mut Testbed) -> anyhow::Result<()> {
    testbed.clients.ends = true;
    testbed.servers.limit_rate(10)
}

/// Stops clients from revoking each other's locks, for scenarios which check that no lock is lost
/// or that no call fails.
fn no_revocations(testbed: &mut Testbed) -> anyhow::Result<()> {
    testbed.clients.revokes = false;
    Ok(())
}

/// The time at which a scenario stops injecting faults.
struct Until(Instant);

impl Until {
    fn over(length: Duration) -> Until {
        Until(Instant::now() + length)
    }

    fn is_not_yet(&self) -> bool {
        Instant::now() < self.0
    }
}
