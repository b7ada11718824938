//! The list of chaos scenarios, P1 to P18, and their shared setup functions.

mod clocks;
mod disks;
mod everything;
mod kills;
mod members;
mod network_faults;
mod stops;

use std::time::Duration;

use tokio::time::Instant;

use super::stage::{Scenario, Stage};

/// All scenarios, in order.
pub(crate) const ALL: [Scenario; 18] = [
    kills::ONE,
    kills::ALL_AT_ONCE,
    stops::LEADER,
    stops::CLIENTS,
    network_faults::PARTITIONS,
    network_faults::BAD,
    network_faults::LOST_ANSWERS,
    disks::FULL,
    disks::ERRORS,
    disks::SLOW,
    clocks::JUMPS,
    clocks::RATES,
    members::WIPED,
    members::REPLACED,
    disks::DAMAGED,
    members::ROLLING,
    everything::AT_ONCE,
    clocks::SLEWED,
];

/// For scenarios that need no preparation.
fn as_it_is(_: &mut Stage) -> anyhow::Result<()> {
    Ok(())
}

/// Makes clients kill themselves right after a run-once job, and sets a rate limit that they exceed.
fn hasty(stage: &mut Stage) -> anyhow::Result<()> {
    stage.crowd.ends = true;
    stage.nodes.limit_rate(10)
}

/// Disables revocations, for scenarios which check that no lock is lost or that no call fails.
fn left_alone(stage: &mut Stage) -> anyhow::Result<()> {
    stage.crowd.revokes = false;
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
