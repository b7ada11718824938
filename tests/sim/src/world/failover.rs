//! A scripted failover test with default server settings, on a slow network or slow disks. The
//! cluster bootstraps, idles, and then loses one leader to SIGKILL and one to SIGSTOP, while a
//! client acquires, reads and holds locks.
//!
//! Between the faults, there must be no election, and neither grants nor reads may pause for 2 s.
//! A failover may take at most 4 s. The client must never lose the lock that it holds with a
//! 10 s TTL.

use std::time::Duration;

use super::faults::Faults;
use super::lock;
use super::probe::Load;
use super::run::{QUIET_LIMIT, World};

/// The servers, network and disks of one run of the script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setup {
    /// The number of servers, all of them voters.
    pub voters: usize,
    /// The round-trip time between servers, before jitter. The round trip from a client to any
    /// server is half as long.
    pub round_trip_ms: u64,
    /// The fsync time of every disk.
    pub fsync_ms: u64,
}

/// The round-trip time of a fast network.
const FAST_MS: u64 = 2;

const fn setup(voters: usize, round_trip_ms: u64, fsync_ms: u64) -> Setup {
    Setup { voters, round_trip_ms, fsync_ms }
}

/// Seed 1 runs the first setup, seed 2 the second, and so on in a cycle.
pub const SETUPS: [Setup; 12] = [
    setup(3, 20, 0),
    setup(5, 20, 0),
    setup(3, 45, 0),
    setup(5, 45, 0),
    setup(3, 100, 0),
    setup(5, 100, 0),
    setup(3, 200, 0),
    setup(5, 200, 0),
    setup(3, FAST_MS, 100),
    setup(5, FAST_MS, 100),
    setup(3, FAST_MS, 0),
    setup(5, FAST_MS, 0),
];

impl Setup {
    /// The setup that `seed` selects.
    pub fn of(seed: u64) -> Setup {
        SETUPS[(seed.saturating_sub(1) % SETUPS.len() as u64) as usize]
    }

    fn is_fast(self) -> bool {
        (self.round_trip_ms, self.fsync_ms) == (FAST_MS, 0)
    }
}

const IDLE: Duration = Duration::from_secs(30);

/// The longest time without a grant, or without a read, between faults.
const GAP_MAX: Duration = Duration::from_secs(2);

/// The longest time from the loss of a leader until the next leader has served a grant and a read.
const FAILOVER_MAX: Duration = Duration::from_secs(4);

/// The time between two steps of the script. It is longer than [`GAP_MAX`], so that a stall
/// is detected.
const STEADY: Duration = Duration::from_secs(3);

/// How long each server is frozen on a fast network. A pause of this length must not cause
/// an election.
const PAUSE: Duration = Duration::from_millis(500);

impl World {
    pub(super) fn run_failover(&mut self, faults: &mut Faults) -> Result<(), String> {
        self.bootstrap(faults)?;
        let term = self.term();
        self.say("idle");
        if Setup::of(self.plan.seed).is_fast() {
            // Pause each server while the cluster is idle, when there are no appends and only
            // heartbeats prevent an election.
            for host in self.plan.hosts() {
                faults.freeze(self, host, PAUSE);
                self.run_for(STEADY, faults)?;
                self.check_term(term, &format!("after {host} paused for {PAUSE:?}"))?;
            }
        } else {
            self.run_for(IDLE, faults)?;
            self.check_term(term, "while the cluster was idle")?;
        }

        self.probe.start(Load::CallsAndHold);
        self.until("a new client is served", FAILOVER_MAX, faults, |world| {
            let seen = world.probe.seen();
            seen.holds && seen.granted.is_some() && seen.read.is_some()
        })?;
        self.stay_steady(STEADY, term, faults)?;

        // Each old leader returns during the steady period after its failover, and must not disturb
        // the new leader.
        let leader = self.leader().ok_or("no leader to kill")?.0;
        faults.kill(self, leader, FAILOVER_MAX);
        let term = self.fail_over("SIGKILL", term, faults)?;

        let leader = self.leader().ok_or("no leader to freeze")?.0;
        faults.freeze(self, leader, FAILOVER_MAX);
        self.fail_over("SIGSTOP", term, faults)?;

        self.probe.stop();
        let hosts = self.plan.hosts();
        self.until("every lease ends", QUIET_LIMIT, faults, |world| world.is_idle(hosts))
    }

    /// Waits for the successor of the leader of `old_term`, and then until the old leader has been
    /// back for a while. Returns the new term.
    fn fail_over(
        &mut self,
        signal: &str,
        old_term: u64,
        faults: &mut Faults,
    ) -> Result<u64, String> {
        let began = self.now();
        let what = format!("a failover after {signal}");
        self.until(&what, FAILOVER_MAX, faults, |world| world.checker.last_term() > old_term)?;
        // The new leader has now committed its first entry, and the old leader's last responses
        // arrived before that. So any response from now on comes from the new leader.
        let elected = Some(self.now());
        let left = FAILOVER_MAX.saturating_sub(self.now() - began);
        self.until(&format!("the rest of {what}"), left, faults, |world| {
            let seen = world.probe.seen();
            seen.granted > elected && seen.read > elected
        })?;
        let (took, term) = (self.now() - began, self.term());
        self.say(&format!("{what} took {took:?}"));
        faults.tally.add(&format!("ms of failover after {signal}"), took.as_millis() as u64);
        self.stay_steady(FAILOVER_MAX.saturating_sub(took) + STEADY, term, faults)?;
        Ok(term)
    }

    /// Runs for `time`, in which the cluster must serve without a gap and stay in `term`.
    pub(super) fn stay_steady(
        &mut self,
        time: Duration,
        term: u64,
        faults: &mut Faults,
    ) -> Result<(), String> {
        let until = self.now() + time;
        while self.now() < until {
            faults.maintain(self)?;
            self.step()?;
            let seen = self.probe.seen();
            if let Some(lost) = seen.lost {
                return Err(format!("a lock was lost: {lost}; {}", self.describe_state()));
            }
            for (what, last) in [("grant", seen.granted), ("read", seen.read)] {
                if self.now() >= last.unwrap_or_default() + GAP_MAX {
                    return Err(format!(
                        "no {what} for {GAP_MAX:?} without a fault; {}",
                        self.describe_state()
                    ));
                }
            }
        }
        self.check_term(term, "between faults")
    }

    pub(super) fn check_term(&self, term: u64, when: &str) -> Result<(), String> {
        match self.term() == term {
            true => Ok(()),
            false => {
                Err(format!("an election {when}: the term was {term}; {}", self.describe_state()))
            }
        }
    }

    /// The highest term of any running server.
    pub(super) fn term(&self) -> u64 {
        lock(&self.servers).values().map(|server| server.status().term).max().unwrap_or_default()
    }
}
