//! The scenarios: P1 to P18.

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

/// For scenarios in which clients end right after work that is done once, and ask for new locks faster than they may.
fn hasty(stage: &mut Stage) -> anyhow::Result<()> {
    stage.crowd.ends = true;
    stage.nodes.limit_rate(10)
}

/// For scenarios in which nothing may cost a lock or a call: nobody revokes anything.
fn left_alone(stage: &mut Stage) -> anyhow::Result<()> {
    stage.crowd.revokes = false;
    Ok(())
}

/// The end of a period that begins now.
struct Until(Instant);

impl Until {
    fn over(length: Duration) -> Until {
        Until(Instant::now() + length)
    }

    fn is_not_yet(&self) -> bool {
        Instant::now() < self.0
    }
}
