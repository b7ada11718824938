//! What each team has in the table. The team of an owner is its part before the first `/`, or nothing: servers with a rights file put the
//! name of the principal there.
//!
//! Derived from the sessions and requests. No decision of the table depends on it.

use std::collections::BTreeMap;

use slab::Slab;

use super::LockTable;
use super::memory::{request_bytes, stream_bytes, unary_bytes};
use super::unary::UnaryKey;
use crate::command::Command;
use crate::outcome::ContentionKind;
use crate::session::{Request, Session, TeamId};
use crate::types::{LockMode, Name, Owner};

/// What a team has in the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TeamCounts {
    /// Sessions, unary ones and finished work included.
    pub sessions: u64,
    /// Lock names that its requests hold, wait for, or keep closed after finished work.
    pub locks: u64,
    /// Requests that wait.
    pub waiters: u64,
    /// Estimated memory of all that.
    pub bytes: u64,
}

/// What a command would add to the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// Lock names that are held or waited for.
    pub locks: u64,
    /// Estimated memory.
    pub bytes: u64,
}

/// A team is there as long as it has a session or a request.
#[derive(Debug, Default)]
pub(crate) struct Teams {
    ids: BTreeMap<Box<str>, TeamId>,
    counts: Slab<TeamCounts>,
    /// Lock names of all teams together.
    locks: u64,
}

fn team_name(owner: &Owner) -> &str {
    owner.as_str().split_once('/').map_or("", |(team, _)| team)
}

impl Teams {
    /// Counts a new session, and returns its team.
    pub(crate) fn add_session(&mut self, session: &Session) -> TeamId {
        let name = team_name(&session.owner);
        let id = match self.ids.get(name) {
            Some(id) => *id,
            None => {
                let id = TeamId::new(self.counts.insert(TeamCounts::default()));
                self.ids.insert(name.into(), id);
                id
            }
        };
        let counts = &mut self.counts[id.at()];
        counts.sessions += 1;
        counts.bytes += session.memory_bytes();
        id
    }

    /// Its requests are still counted.
    pub(crate) fn remove_session(&mut self, session: &Session) {
        let counts = &mut self.counts[session.team.at()];
        counts.sessions -= 1;
        counts.bytes -= session.memory_bytes();
        self.forget_if_empty(session.team, &session.owner);
    }

    pub(crate) fn add_request(&mut self, team: TeamId, request: &Request) {
        let counts = &mut self.counts[team.at()];
        self.locks += request.names.as_slice().len() as u64;
        counts.locks += request.names.as_slice().len() as u64;
        counts.waiters += u64::from(request.is_queued());
        counts.bytes += request.memory_bytes();
    }

    pub(crate) fn remove_request(&mut self, team: TeamId, request: &Request) {
        let counts = &mut self.counts[team.at()];
        self.locks -= request.names.as_slice().len() as u64;
        counts.locks -= request.names.as_slice().len() as u64;
        counts.waiters -= u64::from(request.is_queued());
        counts.bytes -= request.memory_bytes();
    }

    /// A waiter has its lock.
    pub(crate) fn granted(&mut self, team: TeamId) {
        self.counts[team.at()].waiters -= 1;
    }

    /// The metadata of a request is replaced.
    pub(crate) fn resized(&mut self, team: TeamId, before: u64, now: u64) {
        let counts = &mut self.counts[team.at()];
        counts.bytes = counts.bytes + now - before;
    }

    pub(crate) fn forget_if_empty(&mut self, team: TeamId, owner: &Owner) {
        let counts = self.counts[team.at()];
        if counts.sessions == 0 && counts.locks == 0 {
            self.counts.remove(team.at());
            self.ids.remove(team_name(owner));
        }
    }

    fn iter(&self) -> impl Iterator<Item = (&str, TeamCounts)> {
        self.ids.iter().map(|(name, id)| (&**name, self.counts[id.at()]))
    }
}

impl PartialEq for Teams {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl LockTable {
    /// All teams, by name.
    pub fn teams(&self) -> impl Iterator<Item = (&str, TeamCounts)> {
        self.teams.iter()
    }

    /// What one team has.
    pub fn team(&self, name: &str) -> TeamCounts {
        self.teams.ids.get(name).map(|id| self.teams.counts[id.at()]).unwrap_or_default()
    }

    /// What all have together that are not in one of these teams.
    pub fn all_but<'a>(&self, teams: impl Iterator<Item = &'a str>) -> TeamCounts {
        let all = TeamCounts {
            sessions: self.sessions.len() as u64,
            locks: self.teams.locks,
            waiters: self.waiters,
            bytes: self.records_bytes,
        };
        teams.map(|team| self.team(team)).fold(all, |left, team| TeamCounts {
            sessions: left.sessions.saturating_sub(team.sessions),
            locks: left.locks.saturating_sub(team.locks),
            waiters: left.waiters.saturating_sub(team.waiters),
            bytes: left.bytes.saturating_sub(team.bytes),
        })
    }

    /// What a command would add to the table if it was applied now, and for whom. `None` if it adds nothing: it repeats a request that
    /// the table knows, gets no lock and does not wait, or is of another kind.
    pub fn growth<'a>(&'a self, command: &'a Command) -> Option<(&'a Owner, Growth)> {
        match command {
            Command::Open { secret, owner, .. } => {
                let is_new = !self.secrets.contains_key(secret);
                is_new.then(|| (owner, Growth { locks: 0, bytes: stream_bytes(owner) }))
            }
            Command::Acquire { session, ticket, names, mode, wait, metadata, .. } => {
                let is_new =
                    self.is_new(*session, *ticket) && self.would_enter(names, *mode, !wait.is_none());
                let growth = Growth { locks: names.len() as u64, bytes: request_bytes(names, metadata) };
                is_new.then_some((&self.sessions.get(*session)?.owner, growth))
            }
            Command::Annotate { session, ticket, metadata, .. } => {
                let request = self.request(self.live.get(*session, *ticket)?);
                let more = metadata.memory_bytes().checked_sub(request.metadata.memory_bytes())?;
                let growth = Growth { locks: 0, bytes: more };
                (more > 0).then_some((&self.sessions.get(*session)?.owner, growth))
            }
            Command::UnaryLock { owner, name, request_id, wait_ms, mode, metadata, .. } => {
                let key =
                    UnaryKey { name: name.clone(), owner: owner.clone(), request_id: request_id.clone() };
                let names = std::slice::from_ref(name);
                let is_new = self.unary.get(&key).is_none() && self.would_enter(names, *mode, *wait_ms > 0);
                is_new.then(|| (owner, Growth { locks: 1, bytes: unary_bytes(owner, name, metadata) }))
            }
            _ => None,
        }
    }

    /// Whether a new request would get its locks or a place in their queues.
    fn would_enter(&self, names: &[Name], mode: LockMode, waits: bool) -> bool {
        let obstacle = self.obstacle(names, mode, None);
        obstacle.is_none_or(|obstacle| waits && obstacle.kind != ContentionKind::Done)
    }

    /// Compares the counts with the records.
    pub(super) fn check_teams(&self) -> Result<(), String> {
        let mut counted: BTreeMap<&str, TeamCounts> = BTreeMap::new();
        for (_, session) in self.sessions.iter() {
            let counts = counted.entry(team_name(&session.owner)).or_default();
            counts.sessions += 1;
            counts.bytes += session.memory_bytes();
        }
        for (_, request) in self.requests.iter() {
            let counts = counted.entry(team_name(&self.session(request.session).owner)).or_default();
            counts.locks += request.names.as_slice().len() as u64;
            counts.waiters += u64::from(request.is_queued());
            counts.bytes += request.memory_bytes();
        }
        let locks: u64 = counted.values().map(|counts| counts.locks).sum();
        match self.teams.iter().eq(counted) && self.teams.locks == locks {
            true => Ok(()),
            false => Err("the per-principal counts are wrong".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, CallId, Limits, Metadata, RequestId, Settings, Token, Ttl, WaitedForPlace};

    fn name(text: &str) -> Name {
        Name::new(text).expect("a good name")
    }

    fn lock(owner: &str, on: &str, wait_ms: u64) -> Command {
        Command::UnaryLock {
            owner: Owner::new(owner).expect("a good owner"),
            name: name(on),
            request_id: RequestId::new(owner).ok(),
            ttl: Ttl::new(10_000),
            wait_ms,
            mode: LockMode::Exclusive,
            metadata: Metadata::default(),
            call: CallId::default(),
            schedule: None,
        }
    }

    fn table(commands: impl IntoIterator<Item = Command>) -> LockTable {
        let settings = Settings { limits: Limits::standard(), voters: 3 };
        let configure = Command::Configure { settings, token_start: Token::new(0) };
        let commands = std::iter::once(configure).chain(commands).collect();
        let mut table = LockTable::new();
        table.begin(Batch { commands, ..Batch::new(0) }).expect("known rules");
        while !table.step(100, &mut Vec::new()) {}
        table.check().expect("sound");
        table
    }

    #[test]
    fn a_command_grows_the_table_by_what_it_is_said_to() {
        let has = [lock("a/1", "k", 0), lock("b/1", "k", 1_000), lock("none", "l", 0)];
        let before = table(has.clone());
        for (command, growth) in [
            (lock("a/2", "new", 0), 1),
            (lock("a/2", "k", 1_000), 1),
            (lock("a/2", "k", 0), 0), // refused, because it is held
            (lock("a/1", "k", 0), 0), // a repeat
        ] {
            let after = table(has.iter().chain([&command]).cloned());
            let said = before.growth(&command).map(|(_, growth)| growth).unwrap_or_default();
            let (was, is) = (before.team("a"), after.team("a"));
            assert_eq!((said.locks, said.bytes), (is.locks - was.locks, is.bytes - was.bytes), "{command:?}");
            assert_eq!(said.locks, growth, "{command:?}");
        }
        assert_eq!(before.all_but(["a", "b"].into_iter()), before.team(""));
    }

    #[test]
    fn the_locks_with_the_most_waiters_come_first_page_by_page() {
        let mut commands = Vec::new();
        for (on, waiters) in [("a", 1), ("b", 0), ("c", 9), ("d", 3), ("e", 1), ("p:f", 2)] {
            commands.extend((0..=waiters).map(|n| lock(&format!("{on}/{n}"), on, 1_000)));
        }
        let table = table(commands);
        let (mut all, mut next): (Vec<String>, Option<WaitedForPlace>) = (Vec::new(), None);
        loop {
            let (found, more) = table.waited_for("", next, 2, 1);
            all.extend(found.iter().map(|(place, lock)| format!("{} {}", place.name, lock.queue_length)));
            next = more;
            if next.is_none() {
                break;
            }
        }
        assert_eq!(all, ["c 9", "d 3", "p:f 2", "a 1", "e 1"]);
        let (found, more) = table.waited_for("p:", None, 1, 1);
        assert!(found.len() == 1 && more.is_none(), "other names are not even looked at");
    }
}
