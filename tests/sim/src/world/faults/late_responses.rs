//! A fault that holds back the followers' acknowledgements to a leader until that leader has been
//! replaced. If the old leader took them as proof that it still leads, it would serve a stale read.
//! No message is lost. The fault has three phases:
//!
//! 1. The responses to the leader's requests are held back. All other messages are delivered.
//! 2. All messages between the leader and the other servers are held back, so the other servers
//!    elect a new leader.
//! 3. Some time after the election, the old leader receives the held responses, one server at a
//!    time, and no other messages.

use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use super::{Faults, Undo};
use crate::world::hosts::PEER_PORT;
use crate::world::lock;
use crate::world::reader::READS_AFTER_ELECTIONS;
use crate::world::run::World;

/// The counter of these faults.
pub(super) const HELD_BACK: &str = "acknowledgements held back";

/// The counter of deliveries that risk a stale read: the deposed leader is still serving, it has
/// been sent a read, and the late responses acknowledge its whole log.
pub(crate) const DELIVERED_DURING_A_READ: &str =
    "acknowledgements delivered to a deposed leader during a read";

/// The pause between two of these faults, in milliseconds.
const EVERY_MS: Range<u64> = 5_000..10_000;

/// How long the fault lasts: longer than an election and the delivery.
pub(crate) const LASTS: Duration = Duration::from_secs(3);

/// The length of the first phase, in milliseconds. For comparison, an idle leader appends an entry
/// every 200 ms.
const ONE_WAY_MS: Range<u64> = 100..500;

/// How long after the election a server's responses arrive, in milliseconds.
const DELIVERY_MS: Range<u64> = 50..600;

/// The state of the fault while it is active.
pub(super) struct LateResponses {
    leader: &'static str,
    term: u64,
    one_way_until: Duration,
    ends: Duration,
    elected_at: Option<Duration>,
    /// The servers whose responses are still held back, each with the time from the election to
    /// the delivery.
    deliveries: Vec<(&'static str, Duration)>,
    /// The last log index that any other server had received from the leader.
    replicated: u64,
    /// The value of the [`READS_AFTER_ELECTIONS`] counter before the fault. A higher value later
    /// shows that the old leader has been sent a read. `None` after the first delivery, because
    /// only that one is counted in [`DELIVERED_DURING_A_READ`].
    reads_before: Option<u64>,
}

impl Faults {
    /// Injects the fault at random intervals, independently of the other faults.
    pub(super) fn hold_responses_if_due(&mut self, world: &World) {
        if world.now() < self.next_late_responses {
            return;
        }
        let rng = &mut self.rng;
        self.next_late_responses = world.now() + Duration::from_millis(rng.u64(EVERY_MS));
        let one_way = Duration::from_millis(rng.u64(ONE_WAY_MS));
        let delays = world.plan.hosts().iter().map(|_| Duration::from_millis(rng.u64(DELIVERY_MS)));
        let delays: Vec<Duration> = delays.collect();
        self.hold_responses(world, one_way, delays);
    }

    /// Injects the fault, if there is a leader. `delays` has the time from the election to the
    /// delivery, for each other server.
    pub(crate) fn hold_responses(
        &mut self,
        world: &World,
        one_way: Duration,
        delays: impl IntoIterator<Item = Duration>,
    ) {
        let (hosts, term, now) =
            (world.plan.hosts().iter().copied(), world.checker.last_term(), world.now());
        let Some(leader) = hosts.clone().find(|host| world.leads(host, term)) else { return };
        let deliveries: Vec<_> = hosts.filter(|host| *host != leader).zip(delays).collect();
        for (other, _) in &deliveries {
            world.sim.hold(leader, *other);
            self.undo.push((now + LASTS, Undo::Release(leader, other)));
        }
        self.late_responses = Some(LateResponses {
            leader,
            term,
            one_way_until: now + one_way,
            ends: now + LASTS,
            elected_at: None,
            deliveries,
            replicated: 0,
            reads_before: Some(reads_after_elections(world)),
        });
        self.tally.add(HELD_BACK, 1);
        world.say(&format!("the responses to {leader} are held back"));
    }

    /// Delivers the held messages that the fault's current phase allows. Called before each
    /// simulation step.
    pub(super) fn pass_held_messages(&mut self, world: &World) {
        let now = world.now();
        self.late_responses.take_if(|fault| now >= fault.ends);
        let Some(fault) = &mut self.late_responses else { return };
        if now < fault.one_way_until {
            for (other, _) in &fault.deliveries {
                deliver(world, fault.leader, other, |is_response| !is_response);
                fault.replicated = fault.replicated.max(log_indexes(world, other).last);
            }
            return;
        }
        if world.checker.last_term() == fault.term {
            return;
        }
        let since_election = now - *fault.elected_at.get_or_insert(now);
        let Some(due) = fault.deliveries.iter().position(|(_, delay)| *delay <= since_election)
        else {
            return;
        };
        let (other, _) = fault.deliveries.remove(due);
        if let Some(reads_before) = fault.reads_before.take() {
            let log = log_indexes(world, fault.leader);
            let is_dangerous = world.leads(fault.leader, fault.term)
                && log.committed < log.last
                && log.last == fault.replicated
                && reads_after_elections(world) > reads_before;
            self.tally.add(DELIVERED_DURING_A_READ, is_dangerous.into());
        }
        world.say(&format!("{} gets the responses of {other}", fault.leader));
        deliver(world, fault.leader, other, |is_response| is_response);
    }
}

/// Delivers the held messages between two servers for which `passes` returns `true`. `passes` is
/// told whether the message is a response to `leader`.
fn deliver(world: &World, leader: &str, other: &str, passes: impl Fn(bool) -> bool) {
    let (leader, other): (IpAddr, IpAddr) = (world.sim.lookup(leader), world.sim.lookup(other));
    world.sim.links(|links| {
        let between =
            links.filter(|link| [(leader, other), (other, leader)].contains(&link.pair()));
        for message in between.flatten() {
            let (from, _) = message.pair();
            if passes(from.ip() == other && from.port() == PEER_PORT) {
                message.deliver();
            }
        }
    });
}

#[derive(Default)]
struct LogIndexes {
    committed: u64,
    last: u64,
}

/// A server's commit index and last log index. Both are zero if the server is down.
fn log_indexes(world: &World, host: &str) -> LogIndexes {
    let status = lock(&world.servers).get(host).map(|server| server.status());
    status
        .map(|status| LogIndexes { committed: status.commit_index, last: status.last_log_index })
        .unwrap_or_default()
}

fn reads_after_elections(world: &World) -> u64 {
    lock(&world.shared.tally).get(READS_AFTER_ELECTIONS)
}
