//! Lock table usage per principal (an authenticated identity, called a `team` in the public API).
//! Servers with an ACL file prefix each owner name with `principal/`. An owner name without a `/`
//! counts toward the principal with the empty name.
//!
//! The counts are derived from the sessions and requests, and never affect the table's decisions.
//! The reads in this file let a server enforce quotas and permissions before it proposes a command.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Add, Sub};
use std::sync::Arc;

use slab::Slab;

use super::LockTable;
use super::memory::{request_bytes, stream_bytes, unary_bytes};
use super::revoke::RevokedIndex;
use super::unary::UnaryKey;
use crate::command::Command;
use crate::finished_ids::IdHash;
use crate::outcome::{Contention, ContentionKind};
use crate::session::{PrincipalId, Request, Session};
use crate::types::{INLINE_BYTES, LockMode, Metadata, Name, Owner, SessionId};

/// A principal's usage of the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TeamCounts {
    /// Sessions, including unary locks and done marks.
    pub sessions: u64,
    /// Locks that the principal holds, waits for or has marked done.
    pub locks: u64,
    /// Queued requests.
    pub waiters: u64,
    /// Estimated memory of the principal's sessions and requests.
    pub bytes: u64,
}

impl TeamCounts {
    fn combine(self, other: TeamCounts, operation: fn(u64, u64) -> u64) -> TeamCounts {
        TeamCounts {
            sessions: operation(self.sessions, other.sessions),
            locks: operation(self.locks, other.locks),
            waiters: operation(self.waiters, other.waiters),
            bytes: operation(self.bytes, other.bytes),
        }
    }
}

/// What a command would add to the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// Lock names that are held or waited for.
    pub locks: u64,
    /// Estimated memory.
    pub bytes: u64,
}

impl Growth {
    /// The larger of each field.
    pub fn max(self, other: Growth) -> Growth {
        Growth { locks: self.locks.max(other.locks), bytes: self.bytes.max(other.bytes) }
    }
}

impl Add for Growth {
    type Output = Growth;

    fn add(self, other: Growth) -> Growth {
        Growth { locks: self.locks + other.locks, bytes: self.bytes + other.bytes }
    }
}

/// Saturates at zero, so shrinking counts as no growth.
impl Sub for Growth {
    type Output = Growth;

    fn sub(self, other: Growth) -> Growth {
        Growth {
            locks: self.locks.saturating_sub(other.locks),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// The usage of every principal that has at least one session or request.
#[derive(Debug, Default)]
pub(crate) struct PrincipalIndex {
    ids: BTreeMap<Box<str>, PrincipalId>,
    /// Each principal's usage, and whether the principal is in `names`.
    counts: Slab<(TeamCounts, bool)>,
    /// The argument of [`LockTable::name_principals`], and the combined usage of those principals.
    names: Arc<BTreeSet<String>>,
    named: TeamCounts,
    /// The total lock count of all principals.
    locks: u64,
    /// The pending revocations of each holder; see `revoke.rs`.
    pub(super) revoked: RevokedIndex,
}

fn principal_name(owner: &Owner) -> &str {
    owner.as_str().split_once('/').map_or("", |(principal, _)| principal)
}

impl PrincipalIndex {
    /// Counts a new session, and returns its principal.
    pub(crate) fn add_session(&mut self, session: &Session) -> PrincipalId {
        let name = principal_name(&session.owner);
        let id = match self.ids.get(name) {
            Some(id) => *id,
            None => {
                let is_named = self.names.contains(name);
                let id = PrincipalId::new(self.counts.insert((TeamCounts::default(), is_named)));
                self.ids.insert(name.into(), id);
                id
            }
        };

        self.update(id, |counts| {
            counts.sessions += 1;
            counts.bytes += session.memory_bytes();
        });
        id
    }

    /// Stops counting a session. Its requests remain counted until they are removed.
    pub(crate) fn remove_session(&mut self, session: &Session) {
        self.update(session.principal, |counts| {
            counts.sessions -= 1;
            counts.bytes -= session.memory_bytes();
        });
        self.forget_if_empty(session.principal, &session.owner);
    }

    pub(crate) fn add_request(&mut self, principal: PrincipalId, request: &Request) {
        self.locks += request.names.as_slice().len() as u64;
        self.update(principal, |counts| {
            counts.locks += request.names.as_slice().len() as u64;
            counts.waiters += u64::from(request.is_queued());
            counts.bytes += request.memory_bytes();
        });
    }

    pub(crate) fn remove_request(&mut self, principal: PrincipalId, request: &Request) {
        self.locks -= request.names.as_slice().len() as u64;
        self.update(principal, |counts| {
            counts.locks -= request.names.as_slice().len() as u64;
            counts.waiters -= u64::from(request.is_queued());
            counts.bytes -= request.memory_bytes();
        });
    }

    /// Accounts for a waiter becoming a holder.
    pub(crate) fn granted(&mut self, principal: PrincipalId) {
        self.update(principal, |counts| counts.waiters -= 1);
    }

    /// Accounts for a request's metadata changing from `before` to `now` bytes.
    pub(crate) fn resized(&mut self, principal: PrincipalId, before: u64, now: u64) {
        self.update(principal, |counts| counts.bytes = counts.bytes + now - before);
    }

    pub(crate) fn forget_if_empty(&mut self, principal: PrincipalId, owner: &Owner) {
        let (counts, _) = self.counts[principal.at()];
        if counts.sessions == 0 && counts.locks == 0 {
            self.counts.remove(principal.at());
            self.ids.remove(principal_name(owner));
        }
    }

    fn update(&mut self, principal: PrincipalId, change: impl Fn(&mut TeamCounts)) {
        let (counts, is_named) = &mut self.counts[principal.at()];
        change(counts);
        if *is_named {
            change(&mut self.named);
        }
    }

    fn iter(&self) -> impl Iterator<Item = (&str, TeamCounts)> {
        self.ids.iter().map(|(name, id)| (&**name, self.counts[id.at()].0))
    }
}

impl PartialEq for PrincipalIndex {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl LockTable {
    /// The usage of every principal, in name order.
    pub fn teams(&self) -> impl Iterator<Item = (&str, TeamCounts)> {
        self.principals.iter()
    }

    /// The usage of one principal.
    pub fn team(&self, name: &str) -> TeamCounts {
        self.principals
            .ids
            .get(name)
            .map(|id| self.principals.counts[id.at()].0)
            .unwrap_or_default()
    }

    /// The combined usage of all principals except the given ones.
    pub fn all_but<'a>(&self, principals: impl Iterator<Item = &'a str>) -> TeamCounts {
        let all = TeamCounts {
            sessions: self.sessions.len() as u64,
            locks: self.principals.locks,
            waiters: self.waiters,
            bytes: self.records_bytes,
        };
        principals
            .fold(all, |left, principal| left.combine(self.team(principal), u64::saturating_sub))
    }

    /// Like [`all_but`](Self::all_but). Takes constant time if `names` was last passed to
    /// [`name_principals`](Self::name_principals).
    pub fn all_but_named(&self, names: &Arc<BTreeSet<String>>) -> TeamCounts {
        match Arc::ptr_eq(names, &self.principals.names) {
            true => {
                self.all_but(std::iter::empty()).combine(self.principals.named, u64::saturating_sub)
            }
            false => self.all_but(names.iter().map(String::as_str)),
        }
    }

    /// Keeps a running total for these principals. This changes no result, and is not part of the
    /// replicated state.
    pub fn name_principals(&mut self, names: &Arc<BTreeSet<String>>) {
        let index = &mut self.principals;
        if Arc::ptr_eq(names, &index.names) {
            return;
        }

        index.names = names.clone();
        index.named = TeamCounts::default();
        index.counts.iter_mut().for_each(|(_, (_, is_named))| *is_named = false);
        for id in names.iter().filter_map(|name| index.ids.get(name.as_str())) {
            let (counts, is_named) = &mut index.counts[id.at()];
            index.named = index.named.combine(*counts, u64::saturating_add);
            *is_named = true;
        }
    }

    /// Whether a session exists.
    pub fn has_session(&self, session: SessionId) -> bool {
        self.sessions.get(session).is_some()
    }

    /// The owner for whom a command acquires or releases something.
    pub fn owner_of<'a>(&'a self, command: &'a Command) -> Option<&'a Owner> {
        match command {
            Command::Open { owner, .. }
            | Command::UnaryLock { owner, .. }
            | Command::UnaryAnnotate { owner, .. }
            | Command::UnaryUnlock { owner, .. } => Some(owner),
            Command::Acquire { session, .. }
            | Command::Annotate { session, .. }
            | Command::Cancel { session, .. }
            | Command::Release { session, .. } => Some(&self.sessions.get(*session)?.owner),
            _ => None,
        }
    }

    /// The size of the session, request or metadata that a command asks the table to store. `None`
    /// if the command stores nothing, as for a retry of an acquire on a stream.
    ///
    /// The size of any record that the command would replace is not subtracted, because another
    /// command may remove that record first. The result is therefore an upper bound on the
    /// table's growth.
    pub fn requested(&self, command: &Command) -> Option<Growth> {
        match command {
            Command::Acquire { session, ticket, .. } if !self.is_new(*session, *ticket) => None,
            Command::Acquire { metadata, .. }
            | Command::Annotate { metadata, .. }
            | Command::UnaryAnnotate { metadata, .. }
            | Command::UnaryLock { metadata, .. } => record_size(command, metadata),
            _ => record_size(command, &Metadata::default()),
        }
    }

    /// The size and metadata of the existing record that a command would replace. The size is
    /// computed as in [`requested`](Self::requested).
    pub fn stored(&self, command: &Command) -> Option<(Growth, Metadata)> {
        let metadata = match command {
            Command::Open { secret, .. } if self.secrets.contains_key(secret) => {
                Metadata::default()
            }
            Command::Annotate { session, ticket, .. } => {
                self.request(self.live.get(*session, *ticket)?).metadata.clone()
            }
            Command::UnaryAnnotate { token, .. } => {
                let session = self.unary_holder(&unary_key(command)?, *token)?;
                self.unary_request(session).1.metadata.clone()
            }
            Command::UnaryLock { .. } => {
                let session = self.unary.get(&unary_key(command)?)?;
                self.unary_request(session).1.metadata.clone()
            }
            _ => return None,
        };
        Some((record_size(command, &metadata)?, metadata))
    }

    /// If the command is a run of a periodic job and its lock is marked done, returns the mark's
    /// lock name, owner and size. The run replaces that mark if the job is due.
    pub fn mark_to_succeed<'a>(
        &'a self,
        command: &'a Command,
    ) -> Option<(&'a Name, &'a Owner, Growth)> {
        let acquire = AcquireArguments::of(command).filter(|acquire| acquire.is_periodic)?;
        let name = acquire.names.first()?;
        let lock = self.locks.get(name).filter(|lock| self.is_done(lock))?;

        let mark = self.request(lock.first_holder()?);
        let session = self.sessions.get(mark.session)?;
        let size = Growth { locks: 1, bytes: session.memory_bytes() + mark.memory_bytes() };
        Some((name, &session.owner, size))
    }

    /// Whether a command can add a *receipt*: a record that the table keeps for a while to
    /// recognize duplicates, even if no lock was acquired. An acquire or cancel with a new ticket
    /// can add one, and so can an `Unlock` with an unknown request ID.
    pub fn adds_receipt(&self, command: &Command) -> bool {
        match command {
            Command::Acquire { session, ticket, .. } | Command::Cancel { session, ticket, .. } => {
                self.is_new(*session, *ticket)
            }
            Command::UnaryUnlock { request_id: Some(_), .. } => {
                unary_key(command).is_some_and(|key| !self.knows_request(&key))
            }
            _ => false,
        }
    }

    /// Whether a command only renews, releases or retries something that its owner has already
    /// been granted.
    pub fn is_granted(&self, command: &Command) -> bool {
        // `unary_held` fails if the call is ambiguous because the owner holds the lock several
        // times. Count that as granted, so that the command is admitted and the owner receives
        // that error.
        let holds = |key: &UnaryKey, token| !matches!(self.unary_held(key, token), Ok(None));
        match (command, unary_key(command)) {
            (Command::Open { secret, .. }, _) => self.secrets.contains_key(secret),
            (Command::Acquire { session, ticket, .. }, _) => self
                .live
                .get(*session, *ticket)
                .is_some_and(|sequence| !self.request(sequence).is_queued()),
            (Command::UnaryLock { mode, .. }, Some(key)) => {
                self.unary.held.get(&key).is_some_and(|session| {
                    let (sequence, request) = self.unary_request(*session);
                    request.mode == *mode && self.revocations.get(sequence).is_none()
                })
            }
            (Command::UnaryRenew { token, .. }, Some(key)) => holds(&key, *token),
            (Command::UnaryUnlock { token, .. }, Some(key)) => {
                holds(&key, *token)
                    || self.knows_request(&key)
                    || token.is_some_and(|token| self.is_done_by(&key, token))
            }
            _ => false,
        }
    }

    /// Whether a `Lock` call would have to wait now.
    pub fn would_wait(&self, command: &Command) -> bool {
        let Some(acquire) = AcquireArguments::of(command) else { return false };
        let Some(key) = unary_key(command) else { return false };
        let obstacle = self.obstacle(acquire.names, acquire.mode, None);
        !self.unary.held.contains_key(&key)
            && obstacle.is_some_and(|it| it.kind != ContentionKind::Done)
    }

    /// Returns what blocks a new request, if it would be neither granted nor queued. Must be called
    /// between batches.
    pub fn refusal(&self, command: &Command) -> Option<Contention> {
        let acquire = AcquireArguments::of(command)?;
        if self.is_repeat(command) {
            return None;
        }

        let obstacle = self.obstacle(acquire.names, acquire.mode, None)?;
        let is_denied = match obstacle.kind {
            // A periodic job that is due replaces the mark. Whether it is due depends on the wall
            // clock time of the batch that will carry the command, which is not known yet.
            ContentionKind::Done => !acquire.is_periodic,
            ContentionKind::Held | ContentionKind::QueuedBehind => !acquire.waits,
        };
        is_denied.then(|| self.contention(&obstacle, None))
    }

    /// Whether a unary request holds its lock or waits for it, or a recent `Unlock` has finished
    /// its request ID.
    fn knows_request(&self, key: &UnaryKey) -> bool {
        let is_finished = |id| self.finished_ids.contains(IdHash::of(&key.owner, &key.name, id));
        self.unary.get(key).is_some() || key.request_id.as_ref().is_some_and(is_finished)
    }

    /// Compares the counts with the records.
    pub(super) fn check_principals(&self) -> Result<(), String> {
        let mut counted: BTreeMap<&str, TeamCounts> = BTreeMap::new();
        for (_, session) in self.sessions.iter() {
            let counts = counted.entry(principal_name(&session.owner)).or_default();
            counts.sessions += 1;
            counts.bytes += session.memory_bytes();
        }

        for (_, request) in self.requests.iter() {
            let counts =
                counted.entry(principal_name(&self.session(request.session).owner)).or_default();
            counts.locks += request.names.as_slice().len() as u64;
            counts.waiters += u64::from(request.is_queued());
            counts.bytes += request.memory_bytes();
        }

        let locks: u64 = counted.values().map(|counts| counts.locks).sum();
        let names = &self.principals.names;
        let has_total = self.all_but_named(names) == self.all_but(names.iter().map(String::as_str));
        match self.principals.iter().eq(counted) && self.principals.locks == locks && has_total {
            true => Ok(()),
            false => Err("the per-principal counts are wrong".to_owned()),
        }
    }
}

/// The arguments that `Acquire` and `UnaryLock` have in common.
struct AcquireArguments<'a> {
    names: &'a [Name],
    mode: LockMode,
    waits: bool,
    is_periodic: bool,
}

impl AcquireArguments<'_> {
    fn of(command: &Command) -> Option<AcquireArguments<'_>> {
        match command {
            Command::Acquire { names, mode, wait, schedule, .. } => Some(AcquireArguments {
                names,
                mode: *mode,
                waits: !wait.is_none(),
                is_periodic: schedule.is_some(),
            }),
            Command::UnaryLock { name, mode, wait_ms, schedule, .. } => {
                let names = std::slice::from_ref(name);
                Some(AcquireArguments {
                    names,
                    mode: *mode,
                    waits: *wait_ms > 0,
                    is_periodic: schedule.is_some(),
                })
            }
            _ => None,
        }
    }
}

fn unary_key(command: &Command) -> Option<UnaryKey> {
    let (owner, name, request_id) = match command {
        Command::UnaryLock { owner, name, request_id, .. }
        | Command::UnaryUnlock { owner, name, request_id, .. } => (owner, name, request_id.clone()),
        Command::UnaryRenew { owner, name, .. } | Command::UnaryAnnotate { owner, name, .. } => {
            (owner, name, None)
        }
        _ => return None,
    };
    Some(UnaryKey { name: name.clone(), owner: owner.clone(), request_id })
}

/// The size that a command's record would have with this metadata.
fn record_size(command: &Command, metadata: &Metadata) -> Option<Growth> {
    /// The overhead that `memory.rs` adds for a string that is not stored inline.
    const TEXT_OVERHEAD_BYTES: u64 = 32;
    match command {
        Command::Open { owner, .. } => Some(Growth { locks: 0, bytes: stream_bytes(owner) }),
        Command::Acquire { names, .. } => {
            Some(Growth { locks: names.len() as u64, bytes: request_bytes(names, metadata) })
        }
        Command::Annotate { .. } | Command::UnaryAnnotate { .. } => {
            Some(Growth { locks: 0, bytes: metadata.memory_bytes() })
        }
        Command::UnaryLock { owner, name, request_id, .. } => {
            let id =
                request_id.as_ref().map(|id| id.as_bytes().len()).filter(|len| *len > INLINE_BYTES);
            let id_bytes = id.map_or(0, |len| len as u64 + TEXT_OVERHEAD_BYTES);
            Some(Growth { locks: 1, bytes: unary_bytes(owner, name, metadata) + id_bytes })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, CallId, Limits, RequestId, Settings, Token, Ttl, WaitedForPlace};

    fn name(text: &str) -> Name {
        Name::new(text).expect("a valid name")
    }

    fn lock(owner: &str, on: &str, wait_ms: u64) -> Command {
        Command::UnaryLock {
            owner: Owner::new(owner).expect("a valid owner"),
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
        table.begin(Batch { commands, ..Batch::new(0) }).expect("a supported version");
        while !table.step(100, &mut Vec::new()) {}
        table.check().expect("a valid table");
        table
    }

    #[test]
    fn a_command_grows_the_table_by_the_predicted_amount() {
        let has = [lock("a/1", "k", 0), lock("b/1", "k", 1_000), lock("none", "l", 0)];
        let before = table(has.clone());
        for (command, growth) in [
            (lock("a/2", "new", 0), 1),
            (lock("a/2", "k", 1_000), 1),
            (lock("a/a request id that is too long to be inline", "new", 0), 1),
            (lock("a/1", "k", 0), 0), // a retry
        ] {
            let after = table(has.iter().chain([&command]).cloned());
            let stored = before.stored(&command).map(|(size, _)| size).unwrap_or_default();
            let predicted = before.requested(&command).unwrap_or_default() - stored;
            let (was, is) = (before.team("a"), after.team("a"));
            assert_eq!(
                (predicted.locks, predicted.bytes),
                (is.locks - was.locks, is.bytes - was.bytes),
                "{command:?}"
            );
            assert_eq!(predicted.locks, growth, "{command:?}");
        }
        assert_eq!(before.all_but(["a", "b"].into_iter()), before.team(""));
    }

    #[test]
    fn the_running_total_follows_the_table_and_the_names() {
        let mut table = table([lock("a/1", "k", 0), lock("b/1", "k", 60_000), lock("c/1", "l", 0)]);
        for (names, dt_ms) in
            [(["a", "d"], 0), (["b", "d"], 0), (["a", "d"], 10_000), (["c", "d"], 60_000)]
        {
            let names = Arc::new(names.map(str::to_owned).into());
            table.name_principals(&names);
            let commands = vec![lock("d/1", &format!("m{dt_ms}"), 0), lock("none", "k", 1_000)];
            for batch in [Batch::new(dt_ms), Batch { commands, ..Batch::new(0) }] {
                table.begin(batch).expect("a supported version");
                while !table.step(100, &mut Vec::new()) {}
            }
            assert_eq!(
                table.all_but_named(&names),
                table.all_but(names.iter().map(String::as_str))
            );
            assert_ne!(table.all_but_named(&names), table.all_but(std::iter::empty()));
        }
    }

    #[test]
    fn locks_with_waiters_are_paginated_longest_queue_first() {
        let mut commands = Vec::new();
        for (on, waiters) in [("a", 1), ("b", 0), ("c", 9), ("d", 3), ("e", 1), ("p:f", 2)] {
            commands.extend((0..=waiters).map(|n| lock(&format!("{on}/{n}"), on, 1_000)));
        }
        let table = table(commands);
        let (mut all, mut next): (Vec<String>, Option<WaitedForPlace>) = (Vec::new(), None);
        loop {
            let (found, more) = table.waited_for("", next, 2, 1);
            all.extend(
                found.iter().map(|(cursor, lock)| format!("{} {}", cursor.name, lock.queue_length)),
            );
            next = more;
            if next.is_none() {
                break;
            }
        }
        assert_eq!(all, ["c 9", "d 3", "p:f 2", "a 1", "e 1"]);
        let (found, more) = table.waited_for("p:", None, 1, 1);
        assert!(found.len() == 1 && more.is_none(), "names outside the prefix are not scanned");
    }
}
