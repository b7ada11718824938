//! Permanent faults for the `liveness` suite, which heals a majority of the voters and leaves the
//! other servers faulty.

use std::time::Duration;

use super::{Down, Faults, Undo, everybody};
use crate::simdisk::Disk;
use crate::world::lock;
use crate::world::run::World;

/// What happens to a server outside the majority, in addition to the faults that it already has.
#[derive(Clone, Copy)]
enum Fate {
    Unchanged,
    Killed,
    PoweredOff,
    Frozen,
    DiskStalled,
    /// Each of the server's links to other servers is randomly left intact, cut, or cut in
    /// one direction.
    LinksCut,
    /// The server can reach only one other server, which is in the majority.
    OneLinkLeft,
}

/// The fates to choose from, with the names of their counters. `LinksCut` has the most variations,
/// so it is listed twice.
const FATES: [(Fate, &str); 8] = [
    (Fate::Unchanged, "servers left as they were"),
    (Fate::Killed, "servers killed permanently"),
    (Fate::PoweredOff, "servers powered off permanently"),
    (Fate::Frozen, "servers frozen permanently"),
    (Fate::DiskStalled, "disks stalled permanently"),
    (Fate::LinksCut, "servers with links cut permanently"),
    (Fate::LinksCut, "servers with links cut permanently"),
    ONE_LINK_LEFT,
];

const ONE_LINK_LEFT: (Fate, &str) = (Fate::OneLinkLeft, "servers with one link left");

impl Faults {
    /// Heals a random majority of the voters, the clients, and the links among all of these. Every
    /// other fault becomes permanent, and each server outside the majority may get one more.
    /// Returns the majority.
    pub(crate) fn heal_a_majority(&mut self, world: &mut World) -> Vec<&'static str> {
        let leader = world.leader().map(|(host, _)| host);
        let majority = self.choose_majority(world, leader);
        world.say(&format!("the majority is {majority:?}"));
        self.abandoned =
            world.plan.hosts().iter().copied().filter(|host| !majority.contains(host)).collect();
        // A server that is shutting down is not healthy until it has restarted.
        for host in self.stopping.clone().into_iter().filter(|host| majority.contains(host)) {
            self.take_down(world, host, Down::Process, Disk::boot, 0..1);
        }
        for (_, undo) in std::mem::take(&mut self.undo) {
            if !self.is_abandoned(&undo) {
                self.apply(world, undo);
            }
        }
        let mut healed = everybody(&world.plan);
        healed.retain(|host| !self.abandoned.contains(host));
        super::heal_links(world, &healed);
        for host in self.abandoned.clone() {
            // A leader that can still reach one follower is harder to replace than a dead leader.
            let (fate, name) = match Some(host) == leader && self.rng.bool() {
                true => ONE_LINK_LEFT,
                false => FATES[self.rng.usize(0..FATES.len())],
            };
            if lock(&world.servers).contains_key(host) {
                self.tally.add(name, 1);
                world.say(&format!("{host}: {name}"));
                self.inflict(world, host, fate, &majority);
            }
        }
        majority
    }

    /// Delays all messages among `hosts` for `time`.
    pub(crate) fn pause_links(&mut self, world: &World, hosts: &[&'static str], time: Duration) {
        for (at, one) in hosts.iter().enumerate() {
            for other in &hosts[at + 1..] {
                world.sim.hold(*one, *other);
                self.undo.push((world.now() + time, Undo::Release(one, other)));
            }
        }
    }

    /// Whether `undo` would end a fault that is now permanent.
    pub(super) fn is_abandoned(&self, undo: &Undo) -> bool {
        match undo {
            Undo::Repair(one, other) | Undo::Release(one, other) | Undo::Latency(one, other) => {
                self.abandoned.contains(one) || self.abandoned.contains(other)
            }
            Undo::Disk(host) | Undo::DiskSpace(host) | Undo::Start(host) | Undo::Accept(host) => {
                self.abandoned.contains(host)
            }
            Undo::Thaw(_) | Undo::Thawed(_) | Undo::Acl => false,
        }
    }

    /// Chooses a bare majority of the voters at random. A server that lost its disk may not be a
    /// voter again yet, so it is never chosen. The choice is biased against the leader, because a
    /// faulty leader can do the most harm.
    fn choose_majority(
        &mut self,
        world: &World,
        leader: Option<&'static str>,
    ) -> Vec<&'static str> {
        let mut voters = world.plan.hosts()[..world.plan.initial_voters].to_vec();
        self.rng.shuffle(&mut voters);
        let avoided = leader.filter(|_| self.rng.bool());
        let lost = self.lost.map(|(host, _)| host);
        voters.sort_by_key(|host| (Some(*host) == lost, Some(*host) == avoided));
        voters.truncate(world.plan.initial_voters / 2 + 1);
        let is_outside = leader.is_some_and(|leader| !voters.contains(&leader));
        self.tally.add("leaders outside the majority", is_outside.into());
        voters
    }

    fn inflict(
        &mut self,
        world: &mut World,
        host: &'static str,
        fate: Fate,
        majority: &[&'static str],
    ) {
        let others = world.plan.hosts().iter().copied().filter(|other| *other != host);
        match fate {
            Fate::Unchanged => {}
            Fate::Killed => self.take_down(world, host, Down::Process, Disk::boot, 0..1),
            Fate::PoweredOff => {
                self.take_down(world, host, Down::Machine { keep: 100 }, Disk::boot, 0..1)
            }
            Fate::Frozen => self.stall(world, host, 0),
            Fate::DiskStalled => {
                self.slow.remove(host);
                self.stall_the_disk(world, host, 0..1);
            }
            Fate::LinksCut => {
                for other in others {
                    let (cut, arrow) = (self.rng.u8(0..6), ["<->", "<->", "->", "<-"]);
                    match cut {
                        0 | 1 => world.sim.partition(host, other),
                        2 => world.sim.partition_oneway(host, other),
                        3 => world.sim.partition_oneway(other, host),
                        _ => continue,
                    }
                    world.say(&format!("{host} {} {other} is cut", arrow[usize::from(cut)]));
                }
            }
            Fate::OneLinkLeft => {
                let reached = majority[self.rng.usize(0..majority.len())];
                world.say(&format!("{host} reaches only {reached}"));
                others
                    .filter(|other| *other != reached)
                    .for_each(|other| world.sim.partition(host, other));
            }
        }
    }
}
