//! Chaos scenarios that pause the leader or clients with SIGSTOP, and resume them with SIGCONT.

use std::time::Duration;

use anyhow::ensure;
use futures_util::future::try_join_all;
use rustix::process::Signal;

use super::super::servers::ELECTION;
use super::super::testbed::{Scenario, TTL, Testbed};
use super::{Until, no_revocations};

pub(super) const LEADER: Scenario = Scenario {
    name: "P3",
    what: "the leader is paused for 0.5, 1 or 3 election timeouts",
    secs: 120,
    prepare: no_revocations,
    run: |testbed, length| Box::pin(leader(testbed, length)),
    min_counts: &[("servers paused", 24), ("short leader pauses", 8)],
};

pub(super) const CLIENTS: Scenario = Scenario {
    name: "P4",
    what: "clients are paused for 0.5 to 3 times the shortest TTL",
    secs: 120,
    prepare: slow_writes,
    run: |testbed, length| Box::pin(clients(testbed, length)),
    min_counts: &[("clients frozen", 40), ("stale writes rejected", 1)],
};

/// Slows down the writes that lock holders make to a test resource, which checks their fencing
/// tokens. Some clients are then paused in mid-write, and finish the write after their lease
/// has expired.
pub(super) fn slow_writes(testbed: &mut Testbed) -> anyhow::Result<()> {
    testbed.clients.write_time = Duration::from_millis(600);
    Ok(())
}

async fn leader(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    for half_timeouts in [1, 2, 6].into_iter().cycle().take_while(|_| until.is_not_yet()) {
        let leader = testbed.servers.leader().await?;
        let losses = testbed.clients.losses().len();
        stop(testbed, leader, ELECTION * half_timeouts / 2).await?;
        testbed.pause(1_000..2_500).await?;
        if half_timeouts == 1 {
            let lost = testbed.clients.losses().split_off(losses);
            ensure!(lost.is_empty(), "a short leader pause caused lost leases: {lost:?}");
            testbed.count("short leader pauses");
        }
    }
    Ok(())
}

/// Pauses a server for `time`.
pub(super) async fn stop(
    testbed: &mut Testbed,
    host: super::super::hosts::Host,
    time: Duration,
) -> anyhow::Result<()> {
    testbed.servers.signal(host, Signal::STOP)?;
    tokio::time::sleep(time).await;
    testbed.servers.signal(host, Signal::CONT)?;
    testbed.count("servers paused");
    Ok(())
}

async fn clients(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    while until.is_not_yet() {
        let mut hosts = testbed.clients.up();
        testbed.rng.shuffle(&mut hosts);
        let times = [TTL / 2, 2 * TTL + Duration::from_millis(200), 3 * TTL];
        let frozen =
            hosts.into_iter().zip(times).map(|(host, time)| testbed.clients.freeze(host, time));
        try_join_all(frozen).await?;
        testbed.pause(100..500).await?;
    }
    Ok(())
}
