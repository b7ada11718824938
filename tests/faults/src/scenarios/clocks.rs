//! Chaos scenarios for clock faults: wall clock jumps, drift, and slewing (a time daemon corrects a
//! clock by changing its rate).

use std::time::Duration;

use anyhow::{Context as _, ensure};
use raftlock_server::clock::DT_MAX;
use tokio::time::Instant;

use super::super::hosts::{CLIENTS, Host};
use super::super::servers::{initial_members, within};
use super::super::testbed::{Scenario, Testbed};
use super::super::tools::{FakeTime, Slewed};
use super::{Until, no_revocations};

pub(super) const JUMPS: Scenario = Scenario {
    name: "P11",
    what: "wall clocks jump by an hour and by ten years, on one server and on all",
    secs: 60,
    prepare: wall_clocks,
    run: |testbed, length| Box::pin(jumps(testbed, length)),
    min_counts: &[("wall clock jumps", 20), ("log lines dated in another decade", 1)],
};

pub(super) const RATES: Scenario = Scenario {
    name: "P12",
    what: "the clocks of one server and one client drift by half a percent",
    secs: 60,
    prepare: rates,
    run: |testbed, length| Box::pin(at_rates(testbed, length)),
    min_counts: &[("processes with clock drift", 2), ("clients with measured lease drift", 1)],
};

pub(super) const SLEWED: Scenario = Scenario {
    name: "P18",
    what: "slewing speeds up all server clocks and slows down all client clocks",
    secs: 60,
    prepare: slewed,
    run: |testbed, length| Box::pin(while_slewed(testbed, length)),
    min_counts: &[("processes with a slewed clock", 6), ("seconds of cluster time", 20)],
};

/// How long a new process may take to load its libraries: milliseconds, but more on a busy machine.
const LOAD_LIMIT: Duration = Duration::from_secs(10);

/// The clock drift to inject, which RaftLock guarantees to tolerate.
const DRIFT: f64 = 0.005;

/// chrony's default maximum slew rate (`maxslewrate`).
const SLEW: f64 = 0.0833;

fn wall_clocks(testbed: &mut Testbed) -> anyhow::Result<()> {
    no_revocations(testbed)?;
    for host in initial_members() {
        let wall = FakeTime::new(&testbed.dir, &host.name())?.wall();
        testbed.servers.set_environment(host, &wall);
    }
    Ok(())
}

async fn jumps(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let servers: Vec<Host> = initial_members().collect();
    let clocks = servers.iter().map(|host| FakeTime::new(&testbed.dir, &host.name()));
    let clocks = clocks.collect::<anyhow::Result<Vec<_>>>()?;
    let until = Until::over(length);
    for offset in
        ["+1h", "-1h", "+10y", "-10y", "+0"].into_iter().cycle().take_while(|_| until.is_not_yet())
    {
        let one = testbed.rng.usize(0..servers.len());
        clocks[one].jump(offset)?;
        testbed.count("wall clock jumps");
        testbed.pause(500..1_500).await?;
        for clock in &clocks {
            clock.jump(offset)?;
            testbed.count("wall clock jumps");
        }
        // Transfer leadership to make a server log something. The log's timestamps prove that the
        // server sees the wrong time.
        if offset.ends_with('y') {
            let follower = testbed.servers.follower().await?;
            testbed.servers.run_cli(&["transfer-leader", &follower.name()]).await?;
            ensure!(
                testbed.servers.leader().await? == follower,
                "the leadership was not handed over"
            );
            let log = testbed.servers.log(follower);
            testbed.add("log lines dated in another decade", lines_of_another_decade(&log));
        }
        testbed.pause(500..1_500).await?;
    }
    for clock in &clocks {
        clock.jump("+0")?;
    }
    let (losses, failures) = (testbed.clients.losses(), testbed.clients.failures());
    ensure!(
        losses.is_empty() && failures.is_empty(),
        "the wall clock had an effect: {losses:?} {failures:?}"
    );
    Ok(())
}

/// Counts the log lines dated in a different decade than the first line, which was written before
/// any jump.
fn lines_of_another_decade(log: &str) -> u64 {
    let decade = |line: &str| {
        line.get(..3).filter(|start| start.bytes().all(|b| b.is_ascii_digit())).map(str::to_owned)
    };
    let mut decades = log.lines().filter_map(decade);
    let Some(first) = decades.next() else { return 0 };
    decades.filter(|decade| *decade != first).count() as u64
}

/// Makes the clocks of one server and one client drift in opposite directions.
fn rates(testbed: &mut Testbed) -> anyhow::Result<()> {
    let (fast, slow) =
        if testbed.rng.bool() { (1.0 + DRIFT, 1.0 - DRIFT) } else { (1.0 - DRIFT, 1.0 + DRIFT) };
    let time = FakeTime::new(&testbed.dir, "rates")?;
    testbed.servers.set_environment(Host::server(0), &time.rate(fast));
    testbed.clients.set_environment(Host::client(0), &time.rate(slow));
    Ok(())
}

/// Waits until a process has loaded the library that changes its clocks.
async fn wait_for_library(pid: u32, library: &str) -> anyhow::Result<()> {
    let maps = async || std::fs::read_to_string(format!("/proc/{pid}/maps")).ok();
    let loaded = within(LOAD_LIMIT, async || maps().await?.contains(library).then_some(())).await;
    ensure!(loaded.is_some(), "process {pid} sees the true time");
    Ok(())
}

async fn at_rates(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    for pid in [testbed.servers.pid(Host::server(0))?, testbed.clients.pid(Host::client(0))?] {
        wait_for_library(pid, "libfaketime").await?;
        testbed.count("processes with clock drift");
    }
    // Keep the drifting server as the leader, because the cluster measures leases with the
    // leader's clock.
    let until = Until::over(length);
    while until.is_not_yet() {
        if testbed.servers.leader().await? != Host::server(0) {
            testbed.servers.run_cli(&["transfer-leader", &Host::server(0).name()]).await?;
        }
        testbed.pause(2_000..4_000).await?;
    }
    // Check that the fault took effect: only the first client's leases follow the drifting clock.
    for host in testbed.clients.up() {
        let pace = testbed.clients.pace(host)?;
        let expected = if host == Host::client(0) { DRIFT } else { 0.0 };
        ensure!(
            (pace.abs() - expected).abs() < DRIFT / 2.0,
            "invalid: the leases of {} run out {:.3} % faster than real time",
            host.name(),
            100.0 * pace
        );
    }
    testbed.count("clients with measured lease drift");
    Ok(())
}

fn slewed(testbed: &mut Testbed) -> anyhow::Result<()> {
    let slewed = Slewed::build(&testbed.dir)?;
    for host in initial_members() {
        testbed.servers.set_environment(host, &slewed.rate(1.0 + SLEW));
    }
    for client in 0..CLIENTS {
        testbed.clients.set_environment(Host::client(client), &slewed.rate(1.0 - SLEW));
    }
    Ok(())
}

/// Checks that slewing does not affect leases. Slow clients must not see their leases expire late.
/// On fast servers, cluster time (the replicated clock that expires leases) must not outrun
/// real time.
async fn while_slewed(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let mut pids = initial_members()
        .map(|host| testbed.servers.pid(host))
        .collect::<anyhow::Result<Vec<_>>>()?;
    for host in testbed.clients.up() {
        pids.push(testbed.clients.pid(host)?);
    }
    for pid in pids {
        wait_for_library(pid, Slewed::NAME).await?;
        testbed.count("processes with a slewed clock");
    }
    let leader = testbed.servers.leader().await?;
    let cluster_time = async |testbed: &Testbed| {
        let status = testbed.servers.status(leader).await.context("the leader does not respond")?;
        anyhow::Ok(Duration::from_millis(status.cluster_time_ms))
    };
    let asked = Instant::now();
    let before = cluster_time(testbed).await?;
    let until = Until::over(length);
    while until.is_not_yet() {
        testbed.pause(500..1_000).await?;
    }
    let counted = cluster_time(testbed).await? - before;
    let passed = asked.elapsed();
    testbed.add("seconds of cluster time", counted.as_secs());
    ensure!(counted <= passed + DT_MAX, "the cluster counted {counted:?}, and {passed:?} passed");
    for host in testbed.clients.up() {
        let pace = testbed.clients.pace(host)?;
        ensure!(
            pace > -DRIFT,
            "the leases of {} run out {:.3} % too late",
            host.name(),
            -100.0 * pace
        );
    }
    Ok(())
}
