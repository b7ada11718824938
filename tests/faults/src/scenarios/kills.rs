//! Chaos scenarios that crash servers with `kill -9`, one at a time or all together.

use std::time::Duration;

use super::super::testbed::{KEPT_TTL, Scenario, Testbed};
use super::{Until, exits_and_rate_limit, no_setup};

pub(super) const ONE: Scenario = Scenario {
    name: "P1",
    what: "servers are killed and restarted, one at a time",
    secs: 120,
    prepare: exits_and_rate_limit,
    run: |testbed, length| Box::pin(one(testbed, length)),
    min_counts: &[("servers killed", 15), ("clients that exited right after their work", 2)],
};

pub(super) const ALL_TOGETHER: Scenario = Scenario {
    name: "P2",
    what: "all servers are killed together, many times",
    secs: 60,
    prepare: no_setup,
    run: |testbed, length| Box::pin(all_together(testbed, length)),
    min_counts: &[("crashes of all servers", 5), ("kept locks found", 30)],
};

async fn one(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    while until.is_not_yet() {
        testbed.pause(1_500..5_000).await?;
        let up = testbed.servers.up();
        let host = testbed.any(&up);
        testbed.kill(host)?;
        testbed.pause(100..2_000).await?;
        testbed.servers.start(host)?;
    }
    Ok(())
}

async fn all_together(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    testbed.keep_lock_per_client("always", KEPT_TTL).await?;
    let until = Until::over(length);
    while until.is_not_yet() {
        testbed.pause(2_000..6_000).await?;
        testbed.kill_all().await?;
        testbed.count("crashes of all servers");
        testbed.check_kept().await?;
    }
    Ok(())
}
