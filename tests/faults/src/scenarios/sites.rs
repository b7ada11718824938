//! Production networks: latency, DNS names with dead DNS servers, and one load-balanced address.
//!
//! One node after another is killed, frozen or partitioned. Each fault lasts until every client has acquired a new lock from the
//! remaining majority, and no such lock may be lost afterwards.

use std::time::Duration;

use anyhow::Context;
use rustix::process::Signal;

use super::super::hosts::{BALANCER, Host};
use super::super::nodes::founders;
use super::super::site::{Balancer, Dns, Latency};
use super::super::stage::{KEPT_TTL, Scenario, Stage};
use super::Until;

const OUTLASTED: &str = "faults during which every client got a lock";

pub(super) const FAR: Scenario = Scenario {
    name: "P19",
    what: "all hosts are 100 ms apart, and nodes are killed, frozen and partitioned",
    secs: 90,
    prepare: |stage| {
        stage.site.latency = Some(Latency::start(100)?);
        // The shortest recommended TTL. A renewal takes several round trips, so shorter leases expire while their clients wait.
        stage.crowd.ttl = Duration::from_secs(5);
        Ok(())
    },
    run: |stage, length| Box::pin(far(stage, length)),
    bites: &[(OUTLASTED, 3), ("packets delayed", 5_000)],
};

pub(super) const NAMED: Scenario = Scenario {
    name: "P20",
    what: "nodes have DNS names, one or both DNS servers are dead, and nodes are killed, frozen and partitioned",
    secs: 90,
    prepare: |stage| {
        stage.site.dns = Some(Dns::start(&stage.folder)?);
        stage.nodes.uses_names = true;
        stage.crowd.servers = founders().map(Host::dns_name).collect();
        Ok(())
    },
    run: |stage, length| Box::pin(named(stage, length)),
    bites: &[(OUTLASTED, 2), ("DNS queries", 50)],
};

pub(super) const BALANCED: Scenario = Scenario {
    name: "P21",
    what: "clients know only a load balancer, and nodes are killed, frozen and partitioned",
    secs: 90,
    prepare: |stage| {
        stage.site.balancer = Some(Balancer::start(&stage.folder)?);
        stage.crowd.servers = vec![BALANCER.to_string()];
        Ok(())
    },
    run: |stage, length| Box::pin(balanced(stage, length)),
    bites: &[(OUTLASTED, 3), ("connections through the load balancer", 20)],
};

#[derive(Clone, Copy, Debug)]
enum Fault {
    LeaderKilled,
    LeaderPartitioned,
    LeaderFrozen,
    FollowerPartitioned,
}

impl Fault {
    /// All kinds in turn until the time is over, beginning with a random one.
    fn series(stage: &mut Stage, length: Duration) -> impl Iterator<Item = Fault> + use<> {
        let all =
            [Fault::LeaderKilled, Fault::LeaderPartitioned, Fault::LeaderFrozen, Fault::FollowerPartitioned];
        let until = Until::over(length);
        all.into_iter().cycle().skip(stage.rng.usize(..all.len())).take_while(move |_| until.is_not_yet())
    }

    /// Injects the fault, and waits until every client has acquired a lock in spite of it. Returns the affected node.
    async fn outlast(self, stage: &mut Stage) -> anyhow::Result<Host> {
        let host = match self {
            Fault::FollowerPartitioned => stage.nodes.follower().await?,
            _ => stage.nodes.leader().await?,
        };
        match self {
            Fault::LeaderKilled => stage.kill(host)?,
            Fault::LeaderFrozen => stage.nodes.signal(host, Signal::STOP)?,
            Fault::LeaderPartitioned | Fault::FollowerPartitioned => {
                stage.links.part(&[host], &founders().filter(|other| *other != host).collect::<Vec<_>>());
            }
        }
        let name = format!("fault-{}", stage.tally().get(OUTLASTED));
        stage.everybody_keeps(&name, KEPT_TTL).await.with_context(|| format!("liveness: {self:?}"))?;
        stage.count(OUTLASTED);
        Ok(host)
    }

    async fn heal(self, stage: &mut Stage, host: Host) -> anyhow::Result<()> {
        match self {
            Fault::LeaderKilled => stage.nodes.start(host)?,
            Fault::LeaderFrozen => stage.nodes.signal(host, Signal::CONT)?,
            Fault::LeaderPartitioned | Fault::FollowerPartitioned => stage.links.heal(),
        }
        stage.pause(1_500..3_000).await?;
        stage.nodes.ready().await
    }
}

async fn all_faults(stage: &mut Stage, length: Duration) -> anyhow::Result<()> {
    stage.everybody_keeps("always", KEPT_TTL).await?;
    for fault in Fault::series(stage, length) {
        let host = fault.outlast(stage).await?;
        fault.heal(stage, host).await?;
    }
    Ok(())
}

async fn far(stage: &mut Stage, length: Duration) -> anyhow::Result<()> {
    all_faults(stage, length).await?;
    let packets = stage.site.latency.as_ref().context("it was prepared")?.packets()?;
    stage.add("packets delayed", packets);
    Ok(())
}

async fn balanced(stage: &mut Stage, length: Duration) -> anyhow::Result<()> {
    all_faults(stage, length).await?;
    let connections = stage.site.balancer.as_ref().context("it was prepared")?.connections()?;
    stage.add("connections through the load balancer", connections);
    Ok(())
}

async fn named(stage: &mut Stage, length: Duration) -> anyhow::Result<()> {
    fn dns(stage: &Stage) -> anyhow::Result<&Dns> {
        stage.site.dns.as_ref().context("it was prepared")
    }
    stage.everybody_keeps("always", KEPT_TTL).await?;
    for fault in Fault::series(stage, length) {
        let dead = stage.rng.usize(1..=2);
        dns(stage)?.silence(dead)?;
        let host =
            fault.outlast(stage).await.with_context(|| format!("with {dead} of 2 DNS servers dead"))?;
        // A node that restarts has no cached addresses.
        dns(stage)?.silence(1)?;
        fault.heal(stage, host).await?;
    }
    dns(stage)?.silence(0)?;
    let queries = dns(stage)?.queries()?;
    stage.add("DNS queries", queries);
    Ok(())
}
