//! Chaos scenarios for membership changes and rolling restarts under load.

use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::Signal;

use super::super::hosts::Host;
use super::super::servers::{DISK_FAILED, PATIENCE, initial_members, within};
use super::super::testbed::{Scenario, Testbed};
use super::disks::replace_disk;
use super::{Until, no_revocations, no_setup};

pub(super) const WIPED: Scenario = Scenario {
    name: "P13",
    what: "a follower's disk is wiped, and it restarts under the same name",
    secs: 30,
    prepare: no_setup,
    run: |testbed, length| Box::pin(wiped(testbed, length)),
    min_counts: &[("disks replaced", 1)],
};

pub(super) const REPLACED: Scenario = Scenario {
    name: "P14",
    what: "a server is killed while a member is being replaced",
    secs: 120,
    prepare: no_setup,
    run: |testbed, length| Box::pin(replaced(testbed, length)),
    min_counts: &[("members replaced", 4), ("servers killed in a replacement", 4)],
};

pub(super) const ROLLING: Scenario = Scenario {
    name: "P16",
    what: "a rolling restart, during which no call may fail",
    secs: 60,
    prepare: no_revocations,
    run: |testbed, length| Box::pin(rolling(testbed, length)),
    min_counts: &[("servers stopped gracefully", 9)],
};

async fn wiped(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    while until.is_not_yet() {
        let host = testbed.servers.follower().await?;
        testbed.kill(host)?;
        replace_disk(testbed, host).await?;
        testbed.pause(500..1_000).await?;
    }
    Ok(())
}

async fn replaced(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    let mut spare = Host::server(3);
    while until.is_not_yet() {
        let mut members: Vec<Host> = testbed.members.clone();
        let at = testbed.rng.usize(0..members.len());
        let old = std::mem::replace(&mut members[at], spare);
        members.sort();
        testbed.servers.start(spare)?;
        wait_until_joined(testbed, spare).await?;
        let victim = testbed.any(&[old, spare, members[0], members[2]]);
        let patience = Duration::from_millis(testbed.rng.u64(0..400));
        // Kill the CLI after a random time. The cluster continues the replacement, so the next kill
        // can hit it midway.
        let _ =
            tokio::time::timeout(patience, testbed.servers.run_cli(&replacement(old, spare))).await;
        testbed.kill(victim)?;
        testbed.count("servers killed in a replacement");
        testbed.pause(300..1_000).await?;
        testbed.servers.start(victim)?;
        complete(testbed, old, spare, &members).await?;
        testbed.members = members;
        testbed.count("members replaced");
        spare = old;
    }
    Ok(())
}

fn replacement(old: Host, new: Host) -> [String; 4] {
    ["members".to_owned(), "replace".to_owned(), old.name(), new.name()]
}

/// Waits until the leader lists a newly started server as a member.
async fn wait_until_joined(testbed: &Testbed, host: Host) -> anyhow::Result<()> {
    let known = within(PATIENCE, async || {
        let leader = testbed.servers.leader().await.ok()?;
        let members = testbed.servers.status(leader).await?.members;
        members
            .iter()
            .any(|member| member.name == host.name() && member.state == "alive")
            .then_some(())
    });
    known.await.with_context(|| format!("{} does not join", host.name()))
}

/// Retries `members replace` until the replacement is complete, however far the interrupted attempt
/// got. Then waits for the old member to exit, and wipes its disk so that the host can be reused.
async fn complete(
    testbed: &mut Testbed,
    old: Host,
    new: Host,
    members: &[Host],
) -> anyhow::Result<()> {
    let done = within(PATIENCE, async || {
        // If the replacement is already complete, the command fails because the old member no
        // longer exists.
        let said = testbed.servers.run_cli(&replacement(old, new)).await;
        // The old member may already be a learner, and the new one a voter. A leader that has
        // restarted since does not remember why, so it rejects the retry and asks whether the names
        // were swapped. Only the removal is left to do.
        if said.is_err_and(|error| error.to_string().contains("Did you mean")) {
            let _ = testbed.servers.run_cli(&["members", "remove", &old.name()]).await;
        }
        let leader = testbed.servers.leader().await.ok()?;
        let seen = testbed.servers.status(leader).await?.members;
        let is_out = seen.iter().all(|member| member.name != old.name());
        is_out.then_some(())
    });
    done.await.with_context(|| format!("{} is not replaced by {}", old.name(), new.name()))?;
    testbed.servers.wait_for_voters(members).await?;
    let code = testbed
        .servers
        .wait_for_exit(old, PATIENCE)
        .await
        .context("the old member did not exit")?;
    ensure!(code == Some(0) || code == Some(DISK_FAILED), "the old member exited with {code:?}");
    testbed.servers.wipe(old)
}

async fn rolling(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    for host in
        initial_members().collect::<Vec<_>>().into_iter().cycle().take_while(|_| until.is_not_yet())
    {
        testbed.servers.signal(host, Signal::TERM)?;
        let code = testbed.servers.wait_for_exit(host, PATIENCE).await?;
        ensure!(code == Some(0), "{} exited with {code:?}", host.name());
        testbed.servers.start(host)?;
        let check = async || testbed.servers.run_cli(&["health", "--before-restart"]).await.ok();
        within(PATIENCE, check).await.context("`health --before-restart` keeps failing")?;
        testbed.count("servers stopped gracefully");
        testbed.clients.check_alive().await?;
    }
    let failures = testbed.clients.failures();
    ensure!(failures.is_empty(), "a rolling restart failed calls: {failures:?}");
    Ok(())
}
