//! Observes every log entry that the simulated servers apply, and checks these invariants:
//!
//! - Each log index has the same entry on every server, even after crashes: a committed entry is
//!   never lost or changed (Raft's leader completeness and state machine safety).
//! - Terms never decrease along the log.
//! - After the same entry, every lock table has the same running hash, even after restarts
//!   and snapshots.
//! - A server applies entries in order, without gaps.
//! - Cluster time, in which leases are measured, never outruns real time. Each entry advances it by
//!   exactly the entry's `dt_ms`.
//! - A lease expires on time: no earlier than one TTL of cluster time after its last renewal, and
//!   not much later. In the calm phase, after all faults have healed, this also holds in real time.
//! - A replay of the log gives exactly the grants that the clients saw.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_table::{
    Batch, Command, EndCause, Event, HolderView, LockMode, LockTable, Outcome, Output, ReleaseCause,
};
use raftlock_server::clock::DT_MAX;
use raftlock_server::node::{Applied, Witness};

use super::lock;
use super::run::Trace;
use super::slow_disks::SlowDisks;
use crate::history::Timelines;
use crate::tally::Tally;

/// How long cluster time may stall in the calm phase, while servers restart after the last fault or
/// a leader is elected or replaced.
const STALL_MAX: Duration = Duration::from_secs(10);

/// Records the entries that the servers have applied, and the first invariant violation.
#[derive(Clone, Default)]
pub(crate) struct LogChecker(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    log: BTreeMap<u64, Entry>,
    /// The last index that each server has applied since it last started.
    applied: BTreeMap<&'static str, u64>,
    trace: Trace,
    /// The clock rates of the slowest and of the fastest server.
    rates: (f64, f64),
    installs: u64,
    leaders: u64,
    /// The host that was the first to apply the newest entry.
    last_leader: Option<&'static str>,
    leader_exits: u64,
    broken: Option<String>,
}

struct Entry {
    /// When the first server applied the entry.
    at: Duration,
    term: u64,
    leader: u64,
    batch: Option<Vec<u8>>,
    fingerprint: u64,
}

impl LogChecker {
    pub(crate) fn new(rates: (f64, f64), trace: Trace) -> LogChecker {
        LogChecker(Arc::new(Mutex::new(State { rates, trace, ..State::default() })))
    }

    /// Creates the hook through which a server reports the entries that it applies. Call this each
    /// time the server starts.
    pub(crate) fn of(&self, host: &'static str) -> Arc<dyn Witness> {
        lock(&self.0).applied.remove(host);
        Arc::new(HostWitness { host, checker: self.clone() })
    }

    /// The first violation, if there was one.
    pub(crate) fn broken(&self) -> Option<String> {
        lock(&self.0).broken.clone()
    }

    /// The last index that any server has applied.
    pub(crate) fn last_index(&self) -> u64 {
        lock(&self.0).log.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// The term of the last applied entry.
    pub(crate) fn last_term(&self) -> u64 {
        lock(&self.0).log.last_key_value().map_or(0, |(_, entry)| entry.term)
    }

    /// The server that first applied the last entry, and was therefore the leader at that time.
    pub(crate) fn last_leader(&self) -> Option<&'static str> {
        lock(&self.0).last_leader
    }

    /// The event counts of the run.
    pub(crate) fn tally(&self) -> Tally {
        let state = lock(&self.0);
        let mut tally = Tally::default();
        tally.add("log entries", state.log.len() as u64);
        tally.add("snapshots installed", state.installs);
        tally.add("leader changes", state.leaders);
        tally.add("leader exits detected", state.leader_exits);
        tally
    }

    /// Replays the log into an empty lock table, checks that its hash matches the servers' after
    /// each entry, and collects all grants. `calm` is the time after which no fault was injected.
    pub(crate) fn replay(&self, calm: Duration, slow_disks: SlowDisks) -> Result<Replay, String> {
        let state = lock(&self.0);
        let (rate_min, rate_max) = state.rates;
        let mut replay = Replay { calm, slow_disks, rate_min, ..Replay::default() };
        for (index, entry) in &state.log {
            let Some(bytes) = &entry.batch else { continue };
            let batch = Batch::decode(bytes).map_err(|error| format!("entry {index}: {error}"))?;
            replay.apply(*index, entry.at, bytes, batch)?;
            if replay.table.fingerprint() != entry.fingerprint {
                return Err(format!("entry {index}: replayed, the table has a different hash"));
            }
            replay.note_holders(entry.at);
            let (cluster, real) = (replay.table.now().get(), entry.at.mul_f64(rate_max));
            if u128::from(cluster) > real.as_millis() {
                return Err(format!("entry {index}: cluster time {cluster} ms after {real:?}"));
            }
        }
        Ok(replay)
    }
}

/// The result of a replay: the table, and every grant.
#[derive(Default)]
pub(crate) struct Replay {
    pub(crate) table: LockTable,
    /// The owner and lock names of each grant, by fencing token.
    pub(crate) grants: BTreeMap<u64, (String, Vec<String>)>,
    /// The holders of each lock over time.
    pub(crate) timelines: Timelines,
    /// The fencing tokens of the current holders.
    held_tokens: BTreeSet<u64>,
    /// The states that locks passed through within the current entry.
    within: Vec<(String, TransientState)>,
    /// The fencing tokens of the holds that marked their lock done.
    finished: BTreeSet<u64>,
    /// Every lock name that a client requested.
    names: BTreeSet<String>,
    leases: BTreeMap<u64, Lease>,
    calm: Duration,
    slow_disks: SlowDisks,
    rate_min: f64,
    /// The number of leases that expired in the calm phase. If it is zero, the real-time limit was
    /// not tested.
    pub(crate) ended_in_the_calm: u64,
    owners: BTreeMap<u64, String>,
    asked: BTreeMap<(u64, u64), Vec<String>>,
}

/// A lock state that can begin and end within one log entry.
enum TransientState {
    Held(u64),
    WaitedFor,
    Done(u64),
}

struct Lease {
    /// The last renewal, in cluster time.
    from: u64,
    /// The last renewal, in real time: when its entry was first applied.
    at: Duration,
    ttl_ms: u64,
}

impl Replay {
    /// Records the holders after an entry that was first applied at `at`, and those that held a
    /// lock only within this entry.
    fn note_holders(&mut self, at: Duration) {
        for (name, passing) in std::mem::take(&mut self.within) {
            match passing {
                TransientState::Held(token) => self.timelines.holds(at, &name, Some(token)),
                TransientState::WaitedFor => self.timelines.waits(at, &name, true),
                TransientState::Done(token) => self.timelines.marked_done(at, &name, Some(token)),
            }
        }
        for name in &self.names {
            let view = self.table.get(name, 1);
            let exclusive = view.holders.iter().find(|holder| holder.mode == LockMode::Exclusive);
            let (done, held): (Vec<_>, Vec<_>) =
                exclusive.into_iter().partition(|holder| holder.is_done);
            let token =
                |holders: Vec<&HolderView>| holders.first().map(|holder| holder.token.get());
            self.timelines.holds(at, name, token(held));
            self.timelines.marked_done(at, name, token(done));
            self.timelines.waits(at, name, view.queue_length > 0);
        }
        let table = &self.table;
        let holds = |token: u64, name: &str| {
            let view = table.get(name, usize::MAX);
            view.holders.iter().any(|holder| holder.token.get() == token && !holder.is_done)
        };
        let (grants, timelines) = (&self.grants, &mut self.timelines);
        self.held_tokens.retain(|token| {
            let stands = grants[token].1.iter().any(|name| holds(*token, name));
            if !stands {
                timelines.ends(at, *token);
            }
            stands
        });
    }

    /// Checks that a lease expires one TTL of cluster time after its last renewal (check H8 in
    /// `tests/sim/README.md`). It may be late by `DT_MAX`, the most that one entry advances cluster
    /// time. In the calm phase, the upper bound must also hold in real time, allowing for a stall
    /// of [`STALL_MAX`].
    fn note_leases(
        &mut self,
        at: Duration,
        ended: &[(u64, EndCause)],
        renewed: &[(u64, Option<u64>)],
    ) -> Result<(), String> {
        let now = self.table.now().get();
        for (session, ttl_ms) in renewed {
            if let Some(ttl_ms) =
                ttl_ms.or_else(|| self.leases.get(session).map(|lease| lease.ttl_ms))
            {
                self.leases.insert(*session, Lease { from: now, at, ttl_ms });
            }
        }
        for (session, cause) in ended {
            let Some(Lease { from, at: renewed, ttl_ms }) = self.leases.remove(session) else {
                continue;
            };
            let (lasted, late) = (now - from, DT_MAX.as_millis() as u64);
            if *cause == EndCause::Expired && !(ttl_ms..=ttl_ms + late).contains(&lasted) {
                return Err(format!(
                    "H8: the lease of session {session:x} of {ttl_ms} ms ended after {lasted} ms"
                ));
            }
            if *cause == EndCause::Expired && at >= self.calm {
                self.ended_in_the_calm += 1;
                let bound = Duration::from_millis(ttl_ms + late).div_f64(self.rate_min);
                // Count only the time in the calm phase, because faults may have stalled cluster
                // time before it.
                let lasted = at - renewed.max(self.calm);
                if lasted > self.slow_disks.scale(bound + STALL_MAX) {
                    return Err(format!(
                        "H8: in the calm phase, the lease of {session:x} of {ttl_ms} ms lasted {lasted:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn apply(
        &mut self,
        index: u64,
        at: Duration,
        bytes: &[u8],
        batch: Batch,
    ) -> Result<(), String> {
        let commands = batch.commands.clone();
        // Only the renewal or `Open` with a session's highest number sets its TTL. Older ones may
        // arrive late.
        let lengths: BTreeMap<(u64, u64), Option<u64>> = batch
            .renewals
            .iter()
            .map(|renewal| {
                ((renewal.session.get(), renewal.number.get()), renewal.ttl.map(|ttl| ttl.get()))
            })
            .collect();
        let (before, dt) =
            (self.table.now(), if batch.renewals_complete { batch.dt_ms } else { 0 });
        self.table.begin(batch).map_err(|error| format!("entry {index}: {error}"))?;
        let mut outputs = Vec::new();
        while !self.table.step(usize::MAX, &mut outputs) {}
        if self.table.now().get() != before.get() + dt {
            return Err(format!(
                "entry {index}: cluster time {before:?} and {dt} ms give {:?}",
                self.table.now()
            ));
        }
        self.table.hash_entry(&[index, crc32c::crc32c(bytes).into()]);
        self.table.check().map_err(|broken| format!("entry {index}: {broken}"))?;
        let (mut ended, mut renewed) = (Vec::new(), Vec::new());
        for output in outputs {
            match output {
                Output::Outcome { command, outcome } => {
                    if let (
                        Command::Open { ttl, number, .. },
                        Outcome::Opened { session, number: highest },
                    ) = (&commands[command], &outcome)
                    {
                        renewed.push((session.get(), (number == highest).then_some(ttl.get())));
                    }
                    self.outcome(&commands[command], &outcome)?;
                }
                Output::Event(Event::Granted { session, ticket, token, .. }) => {
                    self.grant(session.get(), ticket.get(), token.get())?;
                }
                Output::Event(Event::Renewed { session, number: highest }) => {
                    let ttl_ms = lengths.get(&(session.get(), highest.get())).copied().flatten();
                    renewed.push((session.get(), ttl_ms));
                }
                Output::Event(Event::SessionEnded { session, cause }) => {
                    ended.push((session.get(), cause))
                }
                Output::Event(_) => {}
            }
        }
        self.note_leases(at, &ended, &renewed).map_err(|broken| format!("entry {index}: {broken}"))
    }

    fn outcome(&mut self, command: &Command, outcome: &Outcome) -> Result<(), String> {
        if let (Command::Open { owner, .. }, Outcome::Opened { session, .. }) = (command, outcome) {
            self.owners.insert(session.get(), owner.as_str().to_owned());
        }
        if let Command::Acquire { session, ticket, names, .. } = command {
            let names: Vec<String> = names.iter().map(|name| name.as_str().to_owned()).collect();
            self.names.extend(names.iter().cloned());
            self.asked.entry((session.get(), ticket.get())).or_insert(names);
        }
        if let (
            Command::UnaryLock { owner, name, .. },
            Outcome::Granted { session, ticket, .. } | Outcome::Queued { session, ticket, .. },
        ) = (command, outcome)
        {
            let name = name.as_str().to_owned();
            self.owners.insert(session.get(), owner.as_str().to_owned());
            self.names.insert(name.clone());
            self.asked.insert((session.get(), ticket.get()), vec![name]);
        }
        if let (
            Command::Release { session, ticket, token, keep: Some(_), .. },
            Outcome::Finished { how, .. },
        ) = (command, outcome)
            && *how == ReleaseCause::Released
            && self.finished.insert(token.get())
        {
            let names = self.asked.get(&(session.get(), ticket.get())).cloned().unwrap_or_default();
            self.within
                .extend(names.into_iter().map(|name| (name, TransientState::Done(token.get()))));
        }
        match outcome {
            Outcome::Granted { session, ticket, token, .. } => {
                self.grant(session.get(), ticket.get(), token.get())
            }
            Outcome::Queued { session, ticket, .. } => {
                let names =
                    self.asked.get(&(session.get(), ticket.get())).cloned().unwrap_or_default();
                self.within.extend(names.into_iter().map(|name| (name, TransientState::WaitedFor)));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn grant(&mut self, session: u64, ticket: u64, token: u64) -> Result<(), String> {
        let names = self.asked.get(&(session, ticket)).cloned().unwrap_or_default();
        let grant = (self.owners.get(&session).cloned().unwrap_or_default(), names);
        if !self.grants.contains_key(&token) {
            self.held_tokens.insert(token);
            self.within
                .extend(grant.1.iter().map(|name| (name.clone(), TransientState::Held(token))));
        }
        match self.grants.insert(token, grant.clone()) {
            // A retry returns the same grant again, so a duplicate fencing token is an error only
            // if the grants differ.
            Some(before) if before != grant => {
                Err(format!("token {token}: to {before:?} and to {grant:?}"))
            }
            _ => Ok(()),
        }
    }
}

#[derive(Debug)]
struct HostWitness {
    host: &'static str,
    checker: LogChecker,
}

impl std::fmt::Debug for LogChecker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LogChecker")
    }
}

impl Witness for HostWitness {
    fn applied(&self, entry: &Applied<'_>) {
        let now = turmoil::sim_elapsed().unwrap_or_default();
        let mut state = lock(&self.checker.0);
        if let Err(broken) = state.applied(self.host, entry, now) {
            state.broken.get_or_insert(broken);
        }
    }

    fn installed(&self, index: u64, fingerprint: u64) {
        let mut state = lock(&self.checker.0);
        state.applied.insert(self.host, index);
        state.installs += 1;
        if state.log.get(&index).is_some_and(|entry| entry.fingerprint != fingerprint) {
            let broken =
                format!("{} installed a snapshot up to {index} with a different hash", self.host);
            state.broken.get_or_insert(broken);
        }
    }

    fn leader_gone(&self) {
        lock(&self.checker.0).leader_exits += 1;
    }
}

impl State {
    fn applied(
        &mut self,
        host: &'static str,
        entry: &Applied<'_>,
        now: Duration,
    ) -> Result<(), String> {
        let Applied { index, term, leader, batch, fingerprint } = *entry;
        if let Some(before) = self.applied.insert(host, index)
            && index != before + 1
        {
            return Err(format!("{host} applied {index} after {before}"));
        }
        if let Some(known) = self.log.get(&index) {
            let same = (known.term, known.leader, known.batch.as_deref()) == (term, leader, batch);
            return match (same, known.fingerprint == fingerprint) {
                (true, true) => Ok(()),
                (true, false) => {
                    Err(format!("{host}: a different hash of the table after entry {index}"))
                }
                (false, _) => {
                    Err(format!("{host}: entry {index} is not what others have applied there"))
                }
            };
        }
        self.last_leader = Some(host);
        self.first(host, entry, now)
    }

    /// Records an entry that no server has applied before.
    fn first(&mut self, host: &str, entry: &Applied<'_>, now: Duration) -> Result<(), String> {
        let Applied { index, term, leader, batch, fingerprint } = *entry;
        let before =
            self.log.last_key_value().map(|(last, entry)| (*last, entry.term, entry.leader));
        if let Some((last, last_term, last_leader)) = before {
            if index != last + 1 {
                return Err(format!("{host} is the first to apply {index}, after {last}"));
            }
            if term < last_term {
                return Err(format!("entry {index} has term {term}, the one before {last_term}"));
            }
            self.leaders += u64::from((term, leader) != (last_term, last_leader));
        }
        self.trace
            .line(now, &format!("{host} applies {index} {term} {leader:x} {fingerprint:016x}"));
        self.log.insert(
            index,
            Entry { at: now, term, leader, batch: batch.map(<[u8]>::to_vec), fingerprint },
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a lease that is last renewed at second `renewed` and ends at second `over` of real
    /// time, while cluster time is stalled.
    fn ends(ttl_ms: u64, cause: EndCause, renewed: u64, over: u64) -> Result<(), String> {
        let mut replay =
            Replay { calm: Duration::from_secs(10), rate_min: 1.0, ..Replay::default() };
        replay.note_leases(Duration::from_secs(renewed), &[], &[(1, Some(ttl_ms))])?;
        replay.note_leases(Duration::from_secs(over), &[(1, cause)], &[])
    }

    #[test]
    fn a_lease_that_expires_early_or_late_is_detected() {
        assert!(ends(1_000, EndCause::Expired, 0, 0).is_err(), "no time has passed");
        assert_eq!(ends(1_000, EndCause::Closed, 0, 0), Ok(()), "the session was closed");
        assert_eq!(
            ends(0, EndCause::Expired, 0, 9),
            Ok(()),
            "cluster time may stall during faults"
        );
        assert_eq!(ends(0, EndCause::Expired, 20, 30), Ok(()));
        assert!(ends(0, EndCause::Expired, 20, 31).is_err(), "the stall exceeds STALL_MAX");
        assert!(ends(0, EndCause::Expired, 0, 21).is_err(), "the calm phase begins at 10 s");
    }
}
