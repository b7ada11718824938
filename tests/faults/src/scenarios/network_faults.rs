//! Chaos scenarios for network faults: partitions, delays, packet loss and lost responses.

use std::time::Duration;

use super::super::hosts::Host;
use super::super::links::LinkFaults;
use super::super::servers::initial_members;
use super::super::testbed::{Scenario, Testbed};
use super::{Until, no_setup};

pub(super) const PARTITIONS: Scenario = Scenario {
    name: "P5",
    what: "partitions of the leader, a follower, one link, one direction, or clients",
    secs: 150,
    prepare: no_setup,
    run: |testbed, length| Box::pin(partitions(testbed, length)),
    min_counts: &[("partitions", 20), ("pieces and connections held up", 20)],
};

pub(super) const BAD: Scenario = Scenario {
    name: "P6",
    what: "delays, jitter and packet loss on client and server links",
    secs: 120,
    prepare: no_setup,
    run: |testbed, length| Box::pin(bad(testbed, length)),
    min_counts: &[("pieces delayed", 1_000), ("pieces lost and sent again", 200)],
};

pub(super) const LOST_RESPONSES: Scenario = Scenario {
    name: "P7",
    what: "connections close after a request was executed, so that its response is lost",
    secs: 90,
    prepare: no_setup,
    run: |testbed, length| Box::pin(lost_responses(testbed, length)),
    min_counts: &[("connections cut with data in flight", 2_000)],
};

async fn partitions(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    while until.is_not_yet() {
        random_partition(testbed).await?;
        testbed.pause(1_000..5_000).await?;
        testbed.links.heal();
        testbed.pause(500..2_000).await?;
    }
    Ok(())
}

/// Creates a random partition. The caller must heal it.
pub(super) async fn random_partition(testbed: &mut Testbed) -> anyhow::Result<()> {
    let blocked = LinkFaults { blocked: true, ..LinkFaults::default() };
    let leader = testbed.servers.leader().await?;
    let followers: Vec<Host> = initial_members().filter(|host| *host != leader).collect();
    let (follower, client) = (testbed.any(&followers), testbed.any(&testbed.clients.up()));
    let clients = testbed.clients.up();
    match testbed.rng.u8(0..7) {
        0 => testbed.links.partition(&[leader], &followers),
        1 => {
            // Partition the leader and half of the clients from the followers and the
            // other clients.
            let theirs = [&[leader], &clients[..clients.len() / 2]].concat();
            let others = [&followers, &clients[clients.len() / 2..]].concat();
            testbed.links.partition(&theirs, &others);
        }
        2 => {
            let others: Vec<Host> = initial_members().filter(|host| *host != follower).collect();
            testbed.links.partition(&[follower], &others);
        }
        3 => testbed.links.partition(&[leader], &[follower]),
        4 => testbed.links.set(leader, follower, &blocked),
        5 => followers.iter().for_each(|follower| testbed.links.set(*follower, leader, &blocked)),
        _ => {
            let servers: Vec<Host> = initial_members().collect();
            testbed.links.partition(&[client], &servers);
        }
    }
    testbed.count("partitions");
    Ok(())
}

async fn bad(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    for kind in (0..3).cycle().take_while(|_| until.is_not_yet()) {
        degrade_links(testbed, kind).await?;
        testbed.pause(4_000..6_000).await?;
        testbed.links.heal();
        testbed.pause(500..1_000).await?;
    }
    Ok(())
}

/// Injects delays and packet loss on the clients' links (`kind` 0), between all servers (1), or on
/// one follower's links (2). The caller must heal the links.
pub(super) async fn degrade_links(testbed: &mut Testbed, kind: u8) -> anyhow::Result<()> {
    let faults = |from, to, lost_percent| LinkFaults {
        delay_ms: Some((from, to)),
        lost_percent,
        ..LinkFaults::default()
    };
    let servers: Vec<Host> = initial_members().collect();
    match kind {
        0 => {
            let severe = faults(50, 500, 10);
            for client in testbed.clients.up() {
                servers.iter().for_each(|server| testbed.links.set_both(client, *server, &severe));
            }
        }
        1 => {
            let mild = faults(1, 30, 5);
            for (at, server) in servers.iter().enumerate() {
                servers[..at]
                    .iter()
                    .for_each(|other| testbed.links.set_both(*server, *other, &mild));
            }
        }
        _ => {
            let follower = testbed.servers.follower().await?;
            let severe = faults(50, 500, 30);
            let others = servers.iter().filter(|server| **server != follower);
            others.for_each(|server| testbed.links.set_both(follower, *server, &severe));
        }
    }
    Ok(())
}

async fn lost_responses(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    drop_responses(testbed, 250);
    let until = Until::over(length);
    while until.is_not_yet() {
        testbed.pause(500..1_000).await?;
    }
    testbed.links.heal();
    Ok(())
}

/// Drops `cut_permille` of every thousand chunks of data from servers to clients, and closes the
/// affected connections. The caller must heal the links.
pub(super) fn drop_responses(testbed: &Testbed, cut_permille: u16) {
    let faults = LinkFaults { cut_permille, ..LinkFaults::default() };
    for client in testbed.clients.up() {
        initial_members().for_each(|server| testbed.links.set(server, client, &faults));
    }
}
