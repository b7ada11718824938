//! Injects random faults into the simulated cluster, and heals them. This is one file so that each
//! fault is next to its repair.
//!
//! Losing a disk (through a wipe, an I/O error or corruption) is worse than a power cut, because
//! the server loses log entries that it has acknowledged. The cluster is guaranteed to survive only
//! one such loss at a time. So no further disk is lost until the affected server has rejoined under
//! a new member ID, and its old ID has been removed.

pub(super) mod late_responses;
mod permanent;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::simdisk::{self, Disk, Fault, Media, SharedDisk};
use raftlock_proto::v1::MemberStatus;
use raftlock_server::node::{Node, NodeError};
use raftlock_server::store::{Store, StoreOptions};

use super::hosts::{PEER_PORT, ServiceManager};
use super::lock;
use super::plan::{Mode, Plan};
use super::probe::PROBE;
use super::run::{World, disk_id};
use crate::tally::Tally;
use late_responses::{HELD_BACK, LateResponses};

/// How long a server may continue to serve after its disk has failed.
const FAILED_FOR: Duration = Duration::from_secs(2);

/// How long an operator takes to replace a failed disk, in milliseconds.
const REPLACED_AFTER_MS: std::ops::Range<u64> = 1_000..2_000;

/// How long the history still treats a resumed client as frozen. The client needs a few simulation
/// steps to notice a lost lock.
const THAW: Duration = Duration::from_millis(20);

/// An action that heals a fault.
enum Undo {
    Repair(&'static str, &'static str),
    Release(&'static str, &'static str),
    Latency(&'static str, &'static str),
    Thaw(usize),
    Thawed(usize),
    Disk(&'static str),
    DiskSpace(&'static str),
    Acl,
    Start(&'static str),
    Accept(&'static str),
}

/// A disk that will fail at a chosen I/O call. `hit` is the time at which it did.
struct ScheduledDiskFault {
    host: &'static str,
    disk: SharedDisk,
    call: u64,
    hit: Option<Duration>,
}

/// The faults of one run.
pub(crate) struct Faults {
    pub(crate) tally: Tally,
    rng: fastrand::Rng,
    /// Chooses the new ports of restarted servers. `None` if servers keep their addresses in
    /// this run.
    ports: Option<fastrand::Rng>,
    next: Duration,
    undo: Vec<(Duration, Undo)>,
    /// Servers that are down. An [`Undo::Start`] is scheduled for each.
    down: Vec<&'static str>,
    /// The server that lost its disk last, and the ID that it had before.
    lost: Option<(&'static str, u64)>,
    disk_fault: Option<ScheduledDiskFault>,
    /// The slow disks. A disk with the value `n` completes its pending writes once every `n`
    /// simulation steps, on average.
    slow: BTreeMap<&'static str, u32>,
    incarnations: BTreeMap<&'static str, u64>,
    /// Servers that were asked to stop, and are not down yet.
    stopping: Vec<&'static str>,
    /// The servers whose faults are permanent. Only the `liveness` suite has any, because it heals
    /// just a majority.
    abandoned: Vec<&'static str>,
    late_responses: Option<LateResponses>,
    next_late_responses: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Partition,
    OneWay,
    Bridge,
    LeaderPartitioned,
    ClientPartitioned,
    HeldUp,
    SegmentsLost,
    Rejected,
    Slow,
    Kill,
    ShortPowerCut,
    LongPowerCut,
    AllPowerCut,
    ClientFrozen,
    ClientKilled,
    DiskWiped,
    DiskError,
    DiskSlow,
    DiskStalled,
    DisksLow,
    ServerStalled,
    ServerStopped,
    PermissionWithdrawn,
}

/// Every kind of fault, with the name of its counter.
const KINDS: [(Kind, &str); 23] = [
    (Kind::Partition, "partitions of two"),
    (Kind::OneWay, "one-way partitions"),
    (Kind::Bridge, "bridges"),
    (Kind::LeaderPartitioned, "leaders partitioned with a minority"),
    (Kind::ClientPartitioned, "clients partitioned"),
    (Kind::HeldUp, "links delayed"),
    (Kind::SegmentsLost, "segments lost"),
    (Kind::Rejected, "servers rejecting connections"),
    (Kind::Slow, "delay spikes"),
    (Kind::Kill, "kills"),
    (Kind::ShortPowerCut, "power cuts, short"),
    (Kind::LongPowerCut, "power cuts, long"),
    (Kind::AllPowerCut, "power cuts of all servers"),
    (Kind::ClientFrozen, "clients frozen"),
    (Kind::ClientKilled, "clients killed"),
    (Kind::DiskWiped, "disks wiped"),
    (Kind::DiskError, "disk errors scheduled"),
    (Kind::DiskSlow, "slow disks"),
    (Kind::DiskStalled, "disks stalled"),
    (Kind::DisksLow, "disks low"),
    (Kind::ServerStalled, "servers stalled"),
    (Kind::ServerStopped, "servers stopped"),
    (Kind::PermissionWithdrawn, "permissions withdrawn"),
];

/// How a server goes down.
#[derive(Clone, Copy)]
enum Down {
    /// The process is killed. Its written data survives, its connections close, and new dials fail
    /// with "connection refused".
    Process,
    /// The machine loses power. Only `keep` percent of the unsynced data survives, and the peers
    /// are not notified.
    Machine { keep: u32 },
}

impl Faults {
    pub(crate) fn new(plan: &Plan) -> Faults {
        let mut tally = Tally::default();
        KINDS.iter().for_each(|(_, name)| tally.add(name, 0));
        Faults {
            tally,
            rng: fastrand::Rng::with_seed(plan.seed ^ 0xFA01_7500),
            ports: plan.moves.then(|| fastrand::Rng::with_seed(plan.seed ^ 0x0BAD_F0A7)),
            next: Duration::from_secs(3),
            undo: Vec::new(),
            down: Vec::new(),
            lost: None,
            disk_fault: None,
            slow: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            stopping: Vec::new(),
            abandoned: Vec::new(),
            late_responses: None,
            next_late_responses: Duration::from_secs(5),
        }
    }

    /// Whether any fault was injected. A run without faults proves nothing (check H11 in
    /// `tests/sim/README.md`).
    pub(crate) fn any_injected(&self) -> bool {
        let mut names = KINDS.iter().map(|(_, name)| *name).chain([HELD_BACK]);
        !self.abandoned.is_empty() || names.any(|name| self.tally.get(name) > 0)
    }

    /// Injects and heals the faults that are due. Called before each simulation step, until the run
    /// stops injecting faults.
    pub(crate) fn inject_due(&mut self, world: &mut World) -> Result<(), String> {
        self.maintain(world)?;
        if world.shared.blackout.swap(false, Ordering::Relaxed) {
            self.inject(world, (Kind::AllPowerCut, "power cuts of all servers"));
        }
        if world.plan.late_responses {
            self.hold_responses_if_due(world);
        }
        if world.now() >= self.next {
            let pause = self.rng.u64(world.plan.pause_ms.clone());
            self.next = world.now() + Duration::from_millis(pause);
            let kind = KINDS[self.rng.usize(0..KINDS.len())];
            self.inject(world, kind);
        }
        Ok(())
    }

    /// Heals all faults.
    pub(crate) fn over(&mut self, world: &mut World) {
        if let Some(disk_fault) = self.disk_fault.take_if(|disk_fault| disk_fault.hit.is_none()) {
            lock(&disk_fault.disk).fail_at(0, Fault::Eio);
        }
        self.late_responses = None;
        for (_, undo) in std::mem::take(&mut self.undo) {
            self.apply(world, undo);
        }
        heal_links(world, &everybody(&world.plan));
    }

    /// Kills a server's process, and restarts it after `time`.
    pub(crate) fn kill(&mut self, world: &mut World, host: &'static str, time: Duration) {
        let ms = time.as_millis() as u64;
        self.take_down(world, host, Down::Process, Disk::boot, ms..ms + 1);
        self.tally.add("kills", 1);
    }

    /// Makes a server unresponsive for `time`, as SIGSTOP does.
    pub(crate) fn freeze(&mut self, world: &World, host: &'static str, time: Duration) {
        world.say(&format!("{host} is frozen for {time:?}"));
        self.stall(world, host, time.as_millis() as u64);
        self.tally.add("servers stalled", 1);
    }

    /// Heals the faults that are due, restarts exited processes, and replaces failed disks. Called
    /// before each simulation step.
    pub(crate) fn maintain(&mut self, world: &mut World) -> Result<(), String> {
        let now = world.now();
        let (due, later) =
            std::mem::take(&mut self.undo).into_iter().partition(|(at, _)| *at <= now);
        self.undo = later;
        let due: Vec<(Duration, Undo)> = due;
        due.into_iter().for_each(|(_, undo)| self.apply(world, undo));
        self.pass_held_messages(world);
        for (host, one_in) in &self.slow {
            if self.rng.u32(0..*one_in) == 0 {
                lock(&world.valves)[host].let_through();
            }
        }
        let exits = std::mem::take(&mut *lock(&world.shared.exits));
        for host in exits {
            if !self.kill_client(world, world.plan.client_at(host), host) {
                lock(&world.shared.exits).push(host);
            }
        }
        let managers = lock(&world.managers).clone();
        let stopped = |manager: &ServiceManager| manager.has_stopped.swap(false, Ordering::Relaxed);
        for (host, _) in managers.iter().filter(|(_, manager)| stopped(manager)) {
            self.take_down(world, host, Down::Process, Disk::boot, 20..2_500);
        }
        self.check_disk_fault(world)?;
        self.replace_exited(world)
    }

    fn later(&mut self, world: &World, ms: std::ops::Range<u64>, undo: Undo) {
        let at = world.now() + Duration::from_millis(self.rng.u64(ms));
        if !self.is_abandoned(&undo) {
            self.undo.push((at, undo));
        }
    }

    fn apply(&mut self, world: &mut World, undo: Undo) {
        match undo {
            Undo::Repair(one, other) => world.sim.repair(one, other),
            Undo::Release(one, other) => world.sim.release(one, other),
            Undo::Latency(one, other) => {
                world.sim.set_link_max_message_latency(
                    one,
                    other,
                    *world.plan.delay(one, other).end(),
                );
            }
            Undo::Thaw(at) => {
                world.freezers[at].thaw();
                self.undo.push((world.now() + THAW, Undo::Thawed(at)));
            }
            Undo::Thawed(at) => {
                let name = self.process(world.plan.client_hosts()[at]);
                world.shared.history.resumed_at(&name, world.now());
            }
            Undo::Accept(host) => {
                lock(&world.network.closed_hosts).remove(host);
            }
            Undo::Disk(host) => {
                self.slow.remove(host);
                lock(&world.valves)[host].open();
            }
            Undo::DiskSpace(host) => {
                lock(&world.low_disks).remove(host);
            }
            Undo::Acl => world.acl.iter().for_each(|acl| acl.write(None)),
            Undo::Start(host) => {
                world.say(&format!("{host} starts"));
                self.down.retain(|down| *down != host);
                lock(&world.network.closed_hosts).remove(host);
                world.plan.hosts().iter().filter(|other| **other != host).for_each(|other| {
                    world.sim.repair(host, *other);
                });
                if let Some(port) =
                    self.ports.as_mut().map(|ports| ports.u16(PEER_PORT..PEER_PORT + 3))
                {
                    let before = lock(&world.network.moved).insert(host, port).unwrap_or(PEER_PORT);
                    self.tally.add("servers that moved", u64::from(port != before));
                }
                world.sim.bounce(host);
            }
        }
    }

    fn inject(&mut self, world: &mut World, (kind, name): (Kind, &str)) {
        if self.one(world, kind) {
            self.tally.add(name, 1);
            world.say(name);
        }
    }

    /// Injects one fault. Returns `false` if there was no target for it.
    fn one(&mut self, world: &mut World, kind: Kind) -> bool {
        let hosts = world.plan.hosts();
        match kind {
            Kind::Partition => {
                let (one, other) = self.two(hosts);
                world.sim.partition(one, other);
                self.later(world, 100..6_000, Undo::Repair(one, other));
                true
            }
            Kind::OneWay => {
                let (one, other) = self.two(&everybody(&world.plan));
                world.sim.partition_oneway(one, other);
                self.later(world, 100..6_000, Undo::Repair(one, other));
                true
            }
            Kind::Bridge => {
                let bridge = hosts[self.rng.usize(0..hosts.len())];
                let sides: Vec<bool> = hosts.iter().map(|_| self.rng.bool()).collect();
                let ms = self.rng.u64(300..6_000);
                self.cut(world, ms, |one, other| {
                    let side =
                        |host| hosts.iter().position(|name| *name == host).map(|at| sides[at]);
                    one != bridge && other != bridge && side(one) != side(other)
                })
            }
            Kind::LeaderPartitioned => {
                let Some((leader, _)) = world.leader() else { return false };
                let friend = self.rng.bool().then(|| hosts[self.rng.usize(0..hosts.len())]);
                let friend = friend.filter(|_| world.plan.initial_voters > 3);
                let inside = |host: &str| host == leader || Some(host) == friend;
                let ms = self.rng.u64(300..8_000);
                self.cut(world, ms, |one, other| inside(one) != inside(other))
            }
            Kind::ClientPartitioned => {
                let client = self.some_client(world).1;
                let ms = self.rng.u64(200..12_000);
                for server in hosts {
                    world.sim.partition(client, *server);
                    self.later(world, ms..ms + 1, Undo::Repair(client, server));
                }
                true
            }
            Kind::HeldUp => {
                let (one, other) = self.two(&everybody(&world.plan));
                world.sim.hold(one, other);
                self.later(world, 50..3_000, Undo::Release(one, other));
                true
            }
            Kind::SegmentsLost => {
                let all = everybody(&world.plan);
                for _ in 0..5 {
                    let (one, other) = self.two(&all);
                    world.sim.partition_oneway(one, other);
                    self.later(world, 10..120, Undo::Repair(one, other));
                }
                true
            }
            Kind::Rejected => {
                // A firewall rejects connections to the server, so its peers conclude that its
                // process has exited.
                let leader = world.leader().map(|(host, _)| host).filter(|_| self.rng.bool());
                let Some(host) = leader.or_else(|| self.some_up(world)) else { return false };
                let partitioned: Vec<&str> =
                    hosts.iter().copied().filter(|_| self.rng.bool()).collect();
                let ms = self.rng.u64(100..6_000);
                lock(&world.network.closed_hosts).insert(host);
                self.later(world, ms..ms + 1, Undo::Accept(host));
                let is_cut = |one: &str| partitioned.contains(&one);
                self.cut(world, ms, |one, other| {
                    (one == host && is_cut(other)) || (other == host && is_cut(one))
                });
                true
            }
            Kind::Slow => {
                let (one, other) = self.two(&everybody(&world.plan));
                let slow = Duration::from_millis(self.rng.u64(50..500));
                world.sim.set_link_max_message_latency(
                    one,
                    other,
                    slow.max(*world.plan.delay(one, other).end()),
                );
                self.later(world, 200..4_000, Undo::Latency(one, other));
                true
            }
            Kind::Kill | Kind::ShortPowerCut | Kind::LongPowerCut => {
                let Some(host) = self.some_up(world) else { return false };
                let ms = if kind == Kind::LongPowerCut { 8_000..16_000 } else { 20..2_500 };
                let down = if kind == Kind::Kill { Down::Process } else { self.power_cut() };
                self.take_down(world, host, down, Disk::boot, ms);
                true
            }
            Kind::AllPowerCut => {
                let up: Vec<&'static str> = lock(&world.servers).keys().copied().collect();
                for host in &up {
                    let down = self.power_cut();
                    self.take_down(world, host, down, Disk::boot, 50..3_000);
                }
                !up.is_empty()
            }
            Kind::ClientFrozen => {
                let (at, host) = self.some_holder(world);
                let name = self.process(host);
                if world.shared.history.is_paused(&name) {
                    return false;
                }
                world.freezers[at].freeze();
                world.shared.history.paused_at(&name, world.now());
                self.later(world, 100..15_000, Undo::Thaw(at));
                true
            }
            Kind::ClientKilled => {
                let (at, host) = self.some_client(world);
                self.kill_client(world, at, host)
            }
            Kind::DiskWiped | Kind::DiskError => self.lose_a_disk(world, kind),
            Kind::DiskSlow => {
                let Some(host) = self.some_up(world) else { return false };
                self.slow.insert(host, self.rng.u32(2..10));
                self.stall_the_disk(world, host, 500..6_000);
                true
            }
            Kind::DiskStalled => {
                let Some(host) = self.some_up(world) else { return false };
                self.stall_the_disk(world, host, 100..6_000);
                true
            }
            Kind::DisksLow => {
                // A leader that is low on disk space transfers leadership to a server that is not.
                // If there is none, it rejects new locks.
                let one = hosts[self.rng.usize(0..hosts.len())];
                let all = self.rng.bool();
                let ms = self.rng.u64(1_000..8_000);
                for host in hosts.iter().copied().filter(|host| all || *host == one) {
                    lock(&world.low_disks).insert(host);
                    self.later(world, ms..ms + 1, Undo::DiskSpace(host));
                }
                true
            }
            Kind::ServerStopped => {
                let leader = world.leader().map(|(host, _)| host).filter(|_| self.rng.bool());
                let Some(host) = leader.or_else(|| self.some_up(world)) else { return false };
                lock(&world.managers)[host].stop.notify_one();
                self.stopping.push(host);
                true
            }
            Kind::PermissionWithdrawn => {
                let Some(acl) = &world.acl else { return false };
                acl.write(Some(self.rng.usize(0..world.plan.locks)));
                // The fault must outlast the five-second interval at which servers reload the
                // ACL file.
                self.later(world, 6_000..15_000, Undo::Acl);
                true
            }
            Kind::ServerStalled => {
                // A stalled leader can do the most harm.
                let leader = world.leader().map(|(host, _)| host).filter(|_| self.rng.bool());
                let Some(host) = leader.or_else(|| self.some_up(world)) else { return false };
                let ms = self.rng.u64(100..6_000);
                self.stall(world, host, ms);
                true
            }
        }
    }

    /// Holds back a server's messages and disk writes for `ms`. The server appears frozen to
    /// others, but its own timers keep running.
    fn stall(&mut self, world: &World, host: &'static str, ms: u64) {
        self.stall_the_disk(world, host, ms..ms + 1);
        for other in everybody(&world.plan).into_iter().filter(|other| *other != host) {
            world.sim.hold(host, other);
            self.later(world, ms..ms + 1, Undo::Release(host, other));
        }
    }

    /// Cuts the links between servers that `is_cut` selects, for `ms`. Returns whether any link
    /// was cut.
    fn cut(&mut self, world: &mut World, ms: u64, is_cut: impl Fn(&str, &str) -> bool) -> bool {
        let hosts = world.plan.hosts();
        let mut any = false;
        for (at, one) in hosts.iter().enumerate() {
            for other in hosts[at + 1..].iter().filter(|other| is_cut(one, other)) {
                world.sim.partition(*one, *other);
                self.later(world, ms..ms + 1, Undo::Repair(one, other));
                any = true;
            }
        }
        any
    }

    fn power_cut(&mut self) -> Down {
        Down::Machine { keep: self.rng.u32(0..=100) }
    }

    /// Takes a server down, and schedules its restart after a random time in `ms`. `next` builds
    /// its new disk from the surviving data.
    fn take_down(
        &mut self,
        world: &mut World,
        host: &'static str,
        down: Down,
        next: impl FnOnce(Media) -> Disk,
        ms: std::ops::Range<u64>,
    ) {
        let id = disk_id(world.plan.seed, host);
        let disk = simdisk::mounted(&id).expect("every server has a disk");
        lock(&disk).kill();
        let keep = match down {
            Down::Process => {
                lock(&world.network.closed_hosts).insert(host);
                100
            }
            Down::Machine { keep } => {
                let others = world.plan.hosts().iter().filter(|other| **other != host);
                others.for_each(|other| world.sim.partition(host, *other));
                keep
            }
        };
        lock(&world.servers).remove(host);
        lock(&world.ended).remove(host);
        world.sim.crash(host);
        self.down.push(host);
        self.stopping.retain(|stopping| *stopping != host);
        world.say(&format!("{host} is down"));
        let left = lock(&disk).crash(self.rng.u64(..), keep);
        simdisk::mount(&id, next(left));
        self.later(world, ms, Undo::Start(host));
    }

    /// Kills a client's process and starts a new one. Does nothing and returns `false` if the
    /// client is frozen.
    fn kill_client(&mut self, world: &mut World, at: usize, host: &'static str) -> bool {
        let name = self.process(host);
        if world.shared.history.is_paused(&name) {
            return false;
        }
        world.shared.history.died(&name, world.now());
        world.sim.crash(host);
        *self.incarnations.entry(host).or_insert(1) += 1;
        world.freezers[at].thaw();
        world.sim.bounce(host);
        true
    }

    /// Delays all of a server's disk writes, and therefore the responses that depend on them.
    fn stall_the_disk(&mut self, world: &World, host: &'static str, ms: std::ops::Range<u64>) {
        lock(&world.valves)[host].shut();
        self.later(world, ms, Undo::Disk(host));
    }

    /// Wipes or corrupts a server's disk, or schedules an I/O error. Does nothing unless the
    /// cluster is fully healthy.
    fn lose_a_disk(&mut self, world: &mut World, kind: Kind) -> bool {
        // Skip runs in which addresses change: a wiped server replaces its old member automatically
        // only at the same address.
        if self.ports.is_some() || self.disk_fault.is_some() || !self.is_fully_healthy(world) {
            return false;
        }
        let Some(host) = self.some_up(world) else { return false };
        self.lost = Some((host, id_of(&lock(&world.servers)[host])));
        if kind == Kind::DiskWiped {
            self.take_down(world, host, Down::Machine { keep: 0 }, |_| Disk::new(), 50..3_000);
            return true;
        }
        let fault = match self.rng.u8(0..3) {
            0 => {
                self.flip_a_bit(world, host);
                return true;
            }
            1 => Fault::Eio,
            _ => Fault::Enospc,
        };
        let disk =
            simdisk::mounted(&disk_id(world.plan.seed, host)).expect("every server has a disk");
        let call = lock(&disk).ops() + self.rng.u64(1..60);
        lock(&disk).fail_at(call, fault);
        self.disk_fault = Some(ScheduledDiskFault { host, disk, call, hit: None });
        true
    }

    /// Stops a server and flips a bit on its disk. If a trial open of the store detects the
    /// corruption, the server keeps that disk and must refuse to start. Otherwise it gets an empty
    /// disk, because no guarantee covers undetected corruption.
    fn flip_a_bit(&mut self, world: &mut World, host: &'static str) {
        let file = ["raft.db", "raft.db-wal", "snapshots.db"][self.rng.usize(0..3)];
        let position = self.rng.f64();
        let look = format!("{}-look", disk_id(world.plan.seed, host));
        let mut rejected = false;
        let flip = |mut left: Media| {
            if let Some(bytes) = left.file_mut(file).filter(|bytes| !bytes.is_empty()) {
                let bit = (position * (8 * bytes.len()) as f64) as usize;
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
            simdisk::mount(&look, Disk::boot(left.clone()));
            rejected = Store::open(StoreOptions::simulated(simdisk::VFS, &look))
                .map(|store| store.abandon())
                .is_err();
            simdisk::unmount(&look);
            if rejected { Disk::boot(left) } else { Disk::new() }
        };
        self.take_down(world, host, Down::Machine { keep: 100 }, flip, 50..1_000);
        self.tally.add("flipped bits rejected", rejected.into());
        self.tally.add("flipped bits undetected", (!rejected).into());
    }

    /// Checks that a server exits promptly after its scheduled disk fault has occurred.
    fn check_disk_fault(&mut self, world: &mut World) -> Result<(), String> {
        let Some(disk_fault) = &mut self.disk_fault else { return Ok(()) };
        let now = world.now();
        if disk_fault.hit.is_none() && lock(&disk_fault.disk).ops() >= disk_fault.call {
            disk_fault.hit = Some(now);
            self.tally.add("disk errors", 1);
            world.say(&format!("the disk of {} fails", disk_fault.host));
        }
        let serves = lock(&world.servers).contains_key(disk_fault.host);
        match disk_fault.hit {
            Some(at) if serves && now > at + FAILED_FOR => Err(format!(
                "{} is still running {:?} after its disk failed",
                disk_fault.host,
                now - at
            )),
            Some(_) if !serves => {
                self.disk_fault = None;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Gives each exited server an empty disk, and restarts it. Fails unless the server exited
    /// because it was removed, had stale data, or suffered an injected disk failure.
    fn replace_exited(&mut self, world: &mut World) -> Result<(), String> {
        let ended: Vec<(&'static str, NodeError)> =
            lock(&world.ended).iter().map(|(host, why)| (*host, why.clone())).collect();
        for (host, why) in ended {
            let lost = self.lost.is_some_and(|(lost, _)| lost == host);
            let needs_wipe = matches!(why, NodeError::Removed | NodeError::StaleStorage(_));
            if !(needs_wipe || lost && is_disk_failure(&why)) {
                return Err(format!("{host} exited: {why}"));
            }
            world.say(&format!("{host} exited: {why}; it gets an empty disk"));
            self.tally.add("servers that exited and were replaced", 1);
            self.take_down(
                world,
                host,
                Down::Machine { keep: 0 },
                |_| Disk::new(),
                REPLACED_AFTER_MS,
            );
        }
        Ok(())
    }

    /// Whether the cluster can afford to lose a disk: all members are up and caught up, and the
    /// last server to lose its disk has rejoined. No fault may be active, except those that only
    /// reject new locks. The leader's whole log must also be committed. Otherwise the entry that
    /// replaces the last lost member could itself be lost, leaving two members without their disks.
    fn is_fully_healthy(&mut self, world: &World) -> bool {
        let Some((_, leader)) = world.leader() else { return false };
        let status = leader.status();
        let is_healthy = |member: &MemberStatus| {
            member.state == "alive" && member.lag.is_none_or(|lag| lag < 20)
        };
        let is_old = |member: &MemberStatus| self.lost.is_some_and(|(_, id)| member.id == id);
        let voters = status.members.iter().filter(|member| member.role == "voter").count();
        let up = lock(&world.servers).len();
        let all_up =
            up == world.plan.hosts().len() || world.now() < world.plan.joins_at.unwrap_or_default();
        let whole = self.down.is_empty()
            && self.undo.iter().all(|(_, undo)| matches!(undo, Undo::DiskSpace(_) | Undo::Acl))
            && all_up
            && status.commit_index == status.last_log_index
            && voters == world.plan.initial_voters
            && status.members.iter().all(|member| is_healthy(member) && !is_old(member));
        if whole {
            self.lost = None;
        }
        whole
    }

    fn two<'a>(&mut self, of: &[&'a str]) -> (&'a str, &'a str) {
        let (one, other) = (self.rng.usize(0..of.len()), self.rng.usize(1..of.len()));
        (of[one], of[(one + other) % of.len()])
    }

    fn some_up(&mut self, world: &World) -> Option<&'static str> {
        let servers = lock(&world.servers);
        let up: Vec<&'static str> = servers.keys().copied().collect();
        (!up.is_empty()).then(|| up[self.rng.usize(0..up.len())])
    }

    fn some_client(&mut self, world: &World) -> (usize, &'static str) {
        let hosts = world.plan.client_hosts();
        let at = self.rng.usize(0..hosts.len());
        (at, hosts[at])
    }

    /// Picks a random client. Prefers one that holds a lock, because a fault does more harm there.
    fn some_holder(&mut self, world: &World) -> (usize, &'static str) {
        let hosts = world.plan.client_hosts().iter().copied().enumerate();
        let holds = |(_, host): &(usize, &'static str)| {
            world.shared.history.is_holding(&self.process(host))
        };
        let holders: Vec<(usize, &'static str)> = hosts.filter(holds).collect();
        match holders.len() {
            0 => self.some_client(world),
            count => holders[self.rng.usize(0..count)],
        }
    }

    /// The name of the client process that is currently running on `host`.
    fn process(&self, host: &str) -> String {
        format!("{host}.{}", self.incarnations.get(host).unwrap_or(&1))
    }
}

fn everybody(plan: &Plan) -> Vec<&'static str> {
    let probe = (plan.mode != Mode::Healing).then_some(PROBE);
    plan.hosts().iter().chain(plan.client_hosts()).copied().chain(probe).collect()
}

/// Repairs every link among `hosts`, and delivers the messages that were held back.
fn heal_links(world: &World, hosts: &[&'static str]) {
    for (at, one) in hosts.iter().enumerate() {
        for other in &hosts[at + 1..] {
            world.sim.repair(*one, *other);
            world.sim.release(*one, *other);
        }
    }
}

fn id_of(server: &Node) -> u64 {
    server.status().node.map_or(0, |server| server.id)
}

/// Whether a disk failure can cause this exit error.
fn is_disk_failure(why: &NodeError) -> bool {
    matches!(why, NodeError::Store(_) | NodeError::Raft(_))
}
