//! Chaos scenarios for clock faults: wall clock jumps, drift, and slewing by a time daemon.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use raftlock_server::clock::DT_MAX;
use tokio::time::Instant;

use super::super::hosts::{CLIENTS, Host};
use super::super::nodes::{founders, within};
use super::super::stage::{Scenario, Stage};
use super::super::tools::{FakeTime, Slewed};
use super::{Until, left_alone};

pub(super) const JUMPS: Scenario = Scenario {
    name: "P11",
    what: "the wall clocks of one node and of all jump by an hour and by ten years",
    secs: 60,
    prepare: wall_clocks,
    run: |stage, length| Box::pin(jumps(stage, length)),
    bites: &[("jumps of wall clocks", 20), ("log lines of another decade", 1)],
};

pub(super) const RATES: Scenario = Scenario {
    name: "P12",
    what: "the clock of one node and of one client go wrong by half a percent",
    secs: 60,
    prepare: rates,
    run: |stage, length| Box::pin(at_rates(stage, length)),
    bites: &[("processes with a false clock", 2), ("clients whose leases go by a false clock", 1)],
};

pub(super) const SLEWED: Scenario = Scenario {
    name: "P18",
    what: "a time service makes the clocks of all nodes faster and those of all clients slower",
    secs: 60,
    prepare: slewed,
    run: |stage, length| Box::pin(while_slewed(stage, length)),
    bites: &[("processes with a slewed clock", 6), ("seconds of cluster time", 20)],
};

/// How long a new process may take to load its libraries: milliseconds, but more on a busy machine.
const LOAD_LIMIT: Duration = Duration::from_secs(10);

/// The clock drift to inject, which RaftLock guarantees to tolerate.
const OFF: f64 = 0.005;

/// chrony's default maximum slew rate (`maxslewrate`).
const SLEW: f64 = 0.0833;

fn wall_clocks(stage: &mut Stage) -> anyhow::Result<()> {
    left_alone(stage)?;
    for host in founders() {
        let wall = FakeTime::new(&stage.folder, &host.name())?.wall();
        stage.nodes.set_environment(host, &wall);
    }
    Ok(())
}

async fn jumps(stage: &mut Stage, length: Duration) -> anyhow::Result<()> {
    let nodes: Vec<Host> = founders().collect();
    let clocks = nodes.iter().map(|host| FakeTime::new(&stage.folder, &host.name()));
    let clocks = clocks.collect::<anyhow::Result<Vec<_>>>()?;
    let until = Until::over(length);
    for offset in ["+1h", "-1h", "+10y", "-10y", "+0"].into_iter().cycle().take_while(|_| until.is_not_yet())
    {
        let one = stage.rng.usize(0..nodes.len());
        clocks[one].jump(offset)?;
        stage.count("jumps of wall clocks");
        stage.pause(500..1_500).await?;
        for clock in &clocks {
            clock.jump(offset)?;
            stage.count("jumps of wall clocks");
        }
        // The timestamps in a server's log output prove that the server sees the wrong time.
        if offset.ends_with('y') {
            let follower = stage.nodes.follower().await?;
            stage.nodes.order(&["transfer-leader", &follower.name()]).await?;
            ensure!(stage.nodes.leader().await? == follower, "the leadership was not handed over");
            let log = stage.nodes.log(follower);
            stage.add("log lines of another decade", lines_of_another_decade(&log));
        }
        stage.pause(500..1_500).await?;
    }
    for clock in &clocks {
        clock.jump("+0")?;
    }
    let (losses, failures) = (stage.crowd.losses(), stage.crowd.failures());
    ensure!(
        losses.is_empty() && failures.is_empty(),
        "the wall clock had an effect: {losses:?} {failures:?}"
    );
    Ok(())
}

/// Counts the log lines dated in a different decade than the first line, which was written before any jump.
fn lines_of_another_decade(log: &str) -> u64 {
    let decade = |line: &str| {
        line.get(..3).filter(|start| start.bytes().all(|b| b.is_ascii_digit())).map(str::to_owned)
    };
    let mut decades = log.lines().filter_map(decade);
    let Some(first) = decades.next() else { return 0 };
    decades.filter(|decade| *decade != first).count() as u64
}

/// Makes the clocks of one server and one client drift in opposite directions.
fn rates(stage: &mut Stage) -> anyhow::Result<()> {
    let (fast, slow) = if stage.rng.bool() { (1.0 + OFF, 1.0 - OFF) } else { (1.0 - OFF, 1.0 + OFF) };
    let time = FakeTime::new(&stage.folder, "rates")?;
    stage.nodes.set_environment(Host::node(0), &time.rate(fast));
    stage.crowd.set_environment(Host::client(0), &time.rate(slow));
    Ok(())
}

/// Waits until a process has loaded the library that changes its clocks.
async fn must_see(pid: u32, library: &str) -> anyhow::Result<()> {
    let maps = async || std::fs::read_to_string(format!("/proc/{pid}/maps")).ok();
    let lied_to = within(LOAD_LIMIT, async || maps().await?.contains(library).then_some(())).await;
    ensure!(lied_to.is_some(), "process {pid} sees the true time");
    Ok(())
}

async fn at_rates(stage: &mut Stage, length: Duration) -> anyhow::Result<()> {
    for pid in [stage.nodes.pid(Host::node(0))?, stage.crowd.pid(Host::client(0))?] {
        must_see(pid, "libfaketime").await?;
        stage.count("processes with a false clock");
    }
    // A wrong clock matters most on the leader.
    let until = Until::over(length);
    while until.is_not_yet() {
        if stage.nodes.leader().await? != Host::node(0) {
            stage.nodes.order(&["transfer-leader", &Host::node(0).name()]).await?;
        }
        stage.pause(2_000..4_000).await?;
    }
    // Check that the fault took effect: only the first client's leases follow the drifting clock.
    for host in stage.crowd.up() {
        let pace = stage.crowd.pace(host)?;
        let expected = if host == Host::client(0) { OFF } else { 0.0 };
        ensure!(
            (pace.abs() - expected).abs() < OFF / 2.0,
            "invalid: the leases of {} run out {:.3} % faster than real time",
            host.name(),
            100.0 * pace
        );
    }
    stage.count("clients whose leases go by a false clock");
    Ok(())
}

fn slewed(stage: &mut Stage) -> anyhow::Result<()> {
    let slewed = Slewed::build(&stage.folder)?;
    for host in founders() {
        stage.nodes.set_environment(host, &slewed.rate(1.0 + SLEW));
    }
    for client in 0..CLIENTS {
        stage.crowd.set_environment(Host::client(client), &slewed.rate(1.0 - SLEW));
    }
    Ok(())
}

/// Checks that slewing makes a lease neither expire late on its holder nor early in the cluster.
async fn while_slewed(stage: &mut Stage, length: Duration) -> anyhow::Result<()> {
    let mut pids = founders().map(|host| stage.nodes.pid(host)).collect::<anyhow::Result<Vec<_>>>()?;
    for host in stage.crowd.up() {
        pids.push(stage.crowd.pid(host)?);
    }
    for pid in pids {
        must_see(pid, Slewed::NAME).await?;
        stage.count("processes with a slewed clock");
    }
    let leader = stage.nodes.leader().await?;
    let cluster_time = async |stage: &Stage| {
        let status = stage.nodes.status(leader).await.context("the leader does not answer")?;
        anyhow::Ok(Duration::from_millis(status.cluster_time_ms))
    };
    let asked = Instant::now();
    let before = cluster_time(stage).await?;
    let until = Until::over(length);
    while until.is_not_yet() {
        stage.pause(500..1_000).await?;
    }
    let counted = cluster_time(stage).await? - before;
    let passed = asked.elapsed();
    stage.add("seconds of cluster time", counted.as_secs());
    ensure!(counted <= passed + DT_MAX, "the cluster counted {counted:?}, and {passed:?} passed");
    for host in stage.crowd.up() {
        let pace = stage.crowd.pace(host)?;
        ensure!(pace > -OFF, "the leases of {} run out {:.3} % too late", host.name(), -100.0 * pace);
    }
    Ok(())
}
