//! A chaos scenario that overlaps the faults of scenarios P1 to P7: kills, pauses and
//! network faults.

use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;

use super::super::hosts::Host;
use super::super::servers::{ELECTION, initial_members};
use super::super::testbed::{Scenario, TTL, Testbed};
use super::network_faults::{degrade_links, drop_responses, random_partition};
use super::pauses::slow_writes;
use super::{Until, exits_and_rate_limit};

pub(super) const OVERLAPPING: Scenario = Scenario {
    name: "P17",
    what: "P1 to P7, overlapping",
    secs: 240,
    prepare: |testbed| slow_writes(testbed).and_then(|()| exits_and_rate_limit(testbed)),
    run: |testbed, length| Box::pin(overlapping(testbed, length)),
    min_counts: &[
        ("servers killed", 20),
        ("servers paused", 5),
        ("clients killed", 3),
        ("partitions", 10),
    ],
};

/// An action that ends a fault.
enum Undo {
    Start(Host),
    Continue(Host),
    Heal,
}

async fn overlapping(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    let mut undo: Vec<(Instant, Undo)> = Vec::new();
    while until.is_not_yet() {
        start_random_fault(testbed, &mut undo).await?;
        testbed.pause(100..1_500).await?;
        let (due, later) = undo.into_iter().partition(|(at, _)| *at <= Instant::now());
        undo = later;
        end(testbed, due)?;
    }
    end(testbed, undo)
}

fn end(testbed: &mut Testbed, due: Vec<(Instant, Undo)>) -> anyhow::Result<()> {
    for (_, undo) in due {
        match undo {
            Undo::Start(host) => testbed.servers.start(host)?,
            Undo::Continue(host) => testbed.servers.signal(host, Signal::CONT)?,
            Undo::Heal => testbed.links.heal(),
        }
    }
    Ok(())
}

async fn start_random_fault(
    testbed: &mut Testbed,
    undo: &mut Vec<(Instant, Undo)>,
) -> anyhow::Result<()> {
    let after =
        |testbed: &mut Testbed, ms| Instant::now() + Duration::from_millis(testbed.rng.u64(ms));
    let is_stopped = undo.iter().any(|(_, undo)| matches!(undo, Undo::Continue(_)));
    match testbed.rng.u8(0..12) {
        0..=2 => {
            let up = testbed.servers.up();
            // Kill no server while one is paused, because the pending SIGCONT needs the paused
            // process to still exist.
            if up.len() == initial_members().count() && !is_stopped {
                let host = testbed.any(&up);
                testbed.kill(host)?;
                undo.push((after(testbed, 200..3_000), Undo::Start(host)));
            }
        }
        3 if undo.is_empty() => {
            let up = testbed.servers.up();
            up.iter().try_for_each(|host| testbed.kill(*host))?;
            up.iter().for_each(|host| undo.push((Instant::now(), Undo::Start(*host))));
        }
        4 | 5 => {
            let up = testbed.servers.up();
            if !is_stopped && up.len() == initial_members().count() {
                let host = testbed.any(&up);
                testbed.servers.signal(host, Signal::STOP)?;
                testbed.count("servers paused");
                let longest = (ELECTION * 4).as_millis() as u64;
                undo.push((after(testbed, 50..longest), Undo::Continue(host)));
            }
        }
        6 => {
            let up = testbed.clients.up();
            let (host, time) = (testbed.any(&up), TTL.mul_f64(testbed.rng.f64() * 3.0));
            testbed.clients.freeze(host, time).await?;
        }
        7 => {
            let up = testbed.clients.up();
            let host = testbed.any(&up);
            testbed.clients.kill(host).await?;
        }
        kind @ (8 | 9) => {
            // `random_partition` waits for a leader, so no other fault may prevent an election.
            // Moments without a fault are too rare to reach the minimum count, so half of these
            // draws end the other faults first.
            if kind == 8 || undo.is_empty() {
                end(testbed, std::mem::take(undo))?;
                random_partition(testbed).await?;
                undo.push((after(testbed, 500..4_000), Undo::Heal));
            }
        }
        10 => {
            if undo.is_empty() {
                let kind = testbed.rng.u8(0..3);
                degrade_links(testbed, kind).await?;
                undo.push((after(testbed, 1_000..5_000), Undo::Heal));
            }
        }
        _ => {
            drop_responses(testbed, 100);
            undo.push((after(testbed, 1_000..5_000), Undo::Heal));
        }
    }
    Ok(())
}
