//! A scripted test of leader placement. One distant server runs with `--last-resort-leader`, so it
//! should lead only when none of the other, *near* servers can. A client acquires, reads and holds
//! locks throughout. The seed chooses the last-resort server, two faults and their timing, and the
//! number of voters (three for odd seeds, otherwise five).
//!
//! After each fault, a near server must lead within 30 s, with no further election afterward. The
//! client must never lose its lock.

use std::time::Duration;

use super::faults::Faults;
use super::lock;
use super::probe::Load;
use super::run::{QUIET_LIMIT, World};

/// How long the last-resort server may lead while a near server is healthy.
const MOVES_WITHIN: Duration = Duration::from_secs(30);

/// How long a near leader must then remain the leader: longer than a last-resort leader takes to
/// transfer leadership.
const STAYS_FOR: Duration = Duration::from_secs(6);

/// How long the last-resort server must keep leading while the near servers can reach it but not
/// each other (a star topology).
const STAR_FOR: Duration = Duration::from_secs(10);

/// The longest time from the loss of a leader until the next one has committed an entry.
const ELECTED_WITHIN: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug)]
enum PlacementFault {
    LeaderKilled,
    LeaderFrozen,
    /// A partition forces the last-resort server to lead for a while.
    FarLeads,
    /// Like `FarLeads`, but when the last-resort server transfers leadership, its successor is
    /// killed in mid-transfer.
    SuccessorKilled,
}

impl World {
    pub(super) fn run_placement(&mut self, faults: &mut Faults) -> Result<(), String> {
        use PlacementFault::{FarLeads, LeaderFrozen, LeaderKilled, SuccessorKilled};
        let mut rng = fastrand::Rng::with_seed(self.plan.seed ^ 0x091A_CE00);
        self.bootstrap(faults)?;
        self.probe.start(Load::CallsAndHold);
        self.until("a new client is served", ELECTED_WITHIN, faults, |world| {
            world.probe.seen().holds
        })?;
        self.until_near_leads(faults)?;
        self.run_for(Duration::from_secs(1), faults)?;

        // Any four consecutive seeds cover every fault with both cluster sizes.
        let mut script = [[LeaderKilled, FarLeads], [LeaderFrozen, SuccessorKilled]]
            [(self.plan.seed / 2 % 2) as usize];
        rng.shuffle(&mut script);
        for fault in script {
            self.run_for(Duration::from_millis(rng.u64(0..1_000)), faults)?;
            self.say(&format!("{fault:?}"));
            let (leader, term) = self.serving_leader().ok_or("no leader")?;
            let away = Duration::from_millis(rng.u64(2_000..4_000));
            match fault {
                LeaderKilled => {
                    faults.kill(self, leader, away);
                    self.expect_successor(term, false, faults)?;
                }
                LeaderFrozen => {
                    faults.freeze(self, leader, away);
                    self.expect_successor(term, false, faults)?;
                }
                FarLeads => self.make_far_lead(leader, term, STAR_FOR, faults)?,
                SuccessorKilled => {
                    self.make_far_lead(leader, term, Duration::ZERO, faults)?;
                    let term = self.checker.last_term();
                    self.until("a transfer begins", MOVES_WITHIN, faults, |world| {
                        world.term() > term
                    })?;
                    let servers = lock(&self.servers).clone();
                    let successor =
                        servers.into_iter().find(|(_, server)| server.status().term > term);
                    let successor = successor.map(|(host, _)| host).ok_or("no successor")?;
                    faults.kill(self, successor, away);
                    // The successor has voted for itself in a new term. It restarts in that term,
                    // which can cause one more election.
                    self.run_for(away + ELECTED_WITHIN, faults)?;
                }
            }
            self.settle_under_load(faults)?;
            self.near_links().for_each(|(one, other)| self.sim.repair(one, other));
            self.bootstrap(faults)?;
        }

        self.probe.stop();
        let hosts = self.plan.hosts();
        self.until("every lease ends", QUIET_LIMIT, faults, |world| world.is_idle(hosts))
    }

    /// Checks that a near server becomes and remains the leader. The `safety` suite calls this
    /// after healing its faults.
    pub(super) fn check_placement(&mut self, faults: &mut Faults) -> Result<(), String> {
        let term = self.until_near_leads(faults)?;
        self.run_for(STAYS_FOR, faults)?;
        self.check_term(term, "after leadership had left the last-resort server")
    }

    fn settle_under_load(&mut self, faults: &mut Faults) -> Result<(), String> {
        let term = self.until_near_leads(faults)?;
        self.until_served(faults)?;
        self.stay_steady(STAYS_FOR, term, faults)
    }

    fn until_near_leads(&mut self, faults: &mut Faults) -> Result<u64, String> {
        self.until("a near server leads", MOVES_WITHIN, faults, |world| {
            world.serving_leader().is_some_and(|(host, _)| Some(host) != world.plan.last_resort)
        })?;
        Ok(self.term())
    }

    fn until_served(&mut self, faults: &mut Faults) -> Result<(), String> {
        let began = Some(self.now());
        self.until("a grant and a read", ELECTED_WITHIN, faults, |world| {
            let seen = world.probe.seen();
            seen.granted > began && seen.read > began
        })
    }

    /// Makes the last-resort server the only one that can win an election. Afterward, lets a near
    /// server become eligible again.
    fn make_far_lead(
        &mut self,
        leader: &'static str,
        term: u64,
        star_for: Duration,
        faults: &mut Faults,
    ) -> Result<(), String> {
        self.near_links().for_each(|(one, other)| self.sim.partition(one, other));
        if self.plan.initial_voters == 3 {
            // The leader and the last-resort server form a quorum, and the third server falls
            // behind. Once the leader is killed, only the last-resort server has a log that is
            // recent enough to win.
            self.run_for(Duration::from_millis(500), faults)?;
            faults.kill(self, leader, Duration::from_secs(1));
            return self.expect_successor(term, true, faults);
        }
        // With five voters, a near server that reaches only the last-resort server has no quorum,
        // and so cannot win an election.
        self.expect_successor(term, true, faults)?;
        self.until_served(faults)?;
        self.stay_steady(star_for, self.term(), faults)?;
        // Leave the former leader partitioned from the other near servers.
        let links = self.near_links().filter(|(one, other)| *one != leader && *other != leader);
        links.for_each(|(one, other)| self.sim.repair(one, other));
        Ok(())
    }

    /// Waits for a leader with a term above `old_term`. If `is_last_resort` is set, that leader
    /// must be the last-resort server. If not, it must be a near server, but this is checked only
    /// with three voters.
    fn expect_successor(
        &mut self,
        old_term: u64,
        is_last_resort: bool,
        faults: &mut Faults,
    ) -> Result<(), String> {
        let (began, limit) =
            (self.now(), ELECTED_WITHIN + Duration::from_secs(u64::from(is_last_resort)));
        let successor = |world: &World| world.serving_leader().filter(|(_, term)| *term > old_term);
        self.until("an election", limit, faults, |world| successor(world).is_some())?;
        let host = successor(self).map(|(host, _)| host);
        self.say(&format!("{host:?} leads after {:?}", self.now() - began));
        // With five voters, the near servers can split the vote for so long that the last-resort
        // server also becomes a candidate. So accept any winner where a near server is expected.
        let is_open = !is_last_resort && self.plan.initial_voters > 3;
        match is_open || (host == self.plan.last_resort) == is_last_resort {
            true => Ok(()),
            false => {
                Err(format!("the wrong server was elected: {host:?}; {}", self.describe_state()))
            }
        }
    }

    /// The leader of the highest term, and that term. `None` until the leader is ready.
    fn serving_leader(&self) -> Option<(&'static str, u64)> {
        let term = self.checker.last_term();
        let host = self.plan.hosts().iter().find(|host| self.leads(host, term))?;
        (self.term() == term).then_some((*host, term))
    }

    fn near_links(&self) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
        let (hosts, far) = (self.plan.hosts(), self.plan.last_resort);
        let near = move || hosts.iter().copied().filter(move |host| Some(*host) != far);
        near().flat_map(move |one| {
            near().filter(move |other| one < *other).map(move |other| (one, other))
        })
    }
}
