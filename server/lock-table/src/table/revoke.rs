//! Revoking a hold: its lease is not renewed any more.
//!
//! The hold ends when the lease ends that its session had at the revocation, or earlier if the holder releases it. Renewals go on, for
//! the other locks of the session. So no message needs to reach the holder: it counts on no more than the lease that it had. If a
//! push reaches it, it can finish its work in time.

use std::collections::BTreeMap;

use super::LockTable;
use crate::outcome::{EndCause, Event, Outcome, Output, ReleaseCause, RevokedHold};
use crate::session::{RequestState, SessionKind};
use crate::types::{ClusterTime, Name, Rejection, RevocationCause, Sequence, Token};

/// Most revoked holds that have not ended. When a client resumes its session, it gets a message for each of its own, and all of them must
/// fit into what may wait for one client: 4 MiB.
const REVOCATIONS_MAX: u64 = 4_096;

/// From this version on, [`REVOCATIONS_MAX`] applies to each holder. Before, it applies to the whole table.
const RULES_OF_REVOCATIONS_BY_HOLDER: u32 = 3;

/// The revoked holds of each holder, and some that have ended since. Only a cache, which is empty after a restore: the decision is
/// always the one that counting all revocations would give.
#[derive(Debug, Default)]
pub(crate) struct RevokedIndex {
    by_holder: BTreeMap<Box<str>, Vec<Sequence>>,
    /// Of all lists together.
    len: usize,
}

/// A revoked hold that has not ended yet.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct EndingHold {
    pub(crate) ends: ClusterTime,
    pub(crate) revocation: RevocationCause,
}

impl LockTable {
    pub(crate) fn revoke(
        &mut self,
        name: &Name,
        token: Token,
        at_once: bool,
        revocation: RevocationCause,
        out: &mut Vec<Output>,
    ) -> Result<Outcome, Rejection> {
        let Some(sequence) = self.holder_under(name, token) else {
            return Ok(Outcome::UnaryNotHolder { holder: self.holder_contention(name) });
        };
        let session = self.session(self.request(sequence).session);
        let ends_now = at_once || matches!(session.kind, SessionKind::Done);
        let ends = if ends_now { self.header.now } else { session.deadline };
        // The first revocation counts, unless a later one ends the hold now.
        if ends_now || self.revocations.get(sequence).is_none() {
            if !ends_now {
                self.count_revocation(sequence)?;
            }
            self.revocations.insert(sequence, EndingHold { ends, revocation });
            self.end_hold_by(sequence, ends);
            out.push(Output::Event(Event::Revoked(Box::new(self.revoked_hold(name, sequence)))));
        }
        let hold = self.revoked_hold(name, sequence);
        if ends_now {
            self.end_revoked(sequence, out);
        }
        Ok(Outcome::Revoked(Box::new(hold)))
    }

    /// Makes room for one more revocation, which the caller then adds.
    fn count_revocation(&mut self, sequence: Sequence) -> Result<(), Rejection> {
        let (pending, max) = (self.revocations.len(), REVOCATIONS_MAX);
        if self.rules() < RULES_OF_REVOCATIONS_BY_HOLDER {
            let full = Rejection::LimitReached { what: "revoked locks", max };
            return if pending as u64 >= max { Err(full) } else { Ok(()) };
        }
        let mut index = std::mem::take(&mut self.teams.revoked);
        // It is missing, or mostly out of date.
        if index.len < pending || index.len > 2 * pending {
            index = RevokedIndex { by_holder: BTreeMap::new(), len: pending };
            for (revoked, _) in self.revocations.iter() {
                index.by_holder.entry(self.holder_name(revoked).into()).or_default().push(revoked);
            }
        }
        let own = index.by_holder.entry(self.holder_name(sequence).into()).or_default();
        let before = own.len();
        if before as u64 >= max && index.len > pending {
            own.retain(|revoked| self.revocations.get(*revoked).is_some());
        }
        let has_room = (own.len() as u64) < max;
        own.extend(has_room.then_some(sequence));
        index.len = index.len - before + own.len();
        self.teams.revoked = index;
        has_room.then_some(()).ok_or(Rejection::LimitReached { what: "revoked locks of one holder", max })
    }

    /// The principal that holds a request, or its owner if that names no principal.
    fn holder_name(&self, sequence: Sequence) -> &str {
        let owner = self.session(self.request(sequence).session).owner.as_str();
        owner.split_once('/').map_or(owner, |(principal, _)| principal)
    }

    /// Makes a hold end at this time, unless it ends earlier.
    fn end_hold_by(&mut self, sequence: Sequence, ends: ClusterTime) {
        let request = self.request(sequence);
        let names = request.names.clone();
        // The lease of a unary lock ends at this time already, and of one that is revoked it is not renewed.
        if let Some(token) = request.token().filter(|_| self.stream(request.session).is_some()) {
            let ends = request.state.due().map_or(ends, |before| before.min(ends));
            self.set_state(sequence, RequestState::held(token, request.state.since(), Some(ends)));
        }
        names.as_slice().iter().for_each(|name| self.note_change(name));
    }

    /// What there is to say of a hold that was revoked, or is just being revoked.
    pub(crate) fn revoked_hold(&self, name: &Name, sequence: Sequence) -> RevokedHold {
        let (request, revoked) = (self.request(sequence), self.revocations.get(sequence));
        let EndingHold { ends, revocation } = revoked.expect("the caller found it");
        RevokedHold {
            name: name.clone(),
            owner: self.session(request.session).owner.clone(),
            session: request.session,
            ticket: request.ticket,
            token: request.token().expect("only what is held is revoked"),
            ends_in_ms: ends.since(self.header.now),
            revocation: revocation.clone(),
        }
    }

    /// Whether a hold was revoked and its lease is over.
    pub(crate) fn is_revocation_due(&self, sequence: Sequence) -> bool {
        self.revocations.get(sequence).is_some_and(|revoked| revoked.ends <= self.header.now)
    }

    /// Ends a revoked hold.
    pub(crate) fn end_revoked(&mut self, sequence: Sequence, out: &mut Vec<Output>) {
        let session = self.request(sequence).session;
        match self.session(session).kind {
            SessionKind::Stream(_) => self.take_back(sequence, ReleaseCause::Revoked, out),
            SessionKind::Unary { .. } => self.end_session(session, EndCause::Revoked),
            SessionKind::Done => self.end_session(session, EndCause::Reopened),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, CallId, Command, Limits, LockMode, Metadata, Owner, Restore, Settings, Ttl};

    /// Applies the commands, and returns how many were rejected.
    fn rejected(table: &mut LockTable, rules: u32, commands: impl IntoIterator<Item = Command>) -> usize {
        let mut out = Vec::new();
        table
            .begin(Batch { rules, commands: commands.into_iter().collect(), ..Batch::new(0) })
            .expect("known rules");
        while !table.step(usize::MAX, &mut out) {}
        out.iter().filter(|it| matches!(it, Output::Outcome { outcome: Outcome::Rejected(_), .. })).count()
    }

    fn name(token: u64) -> Name {
        Name::new(&token.to_string()).expect("a valid name")
    }

    fn revoke(token: u64, at_once: bool) -> Command {
        let by = Owner::new("ann").expect("a valid owner");
        Command::Revoke { name: name(token), token: Token::new(token), at_once, by, reason: None }
    }

    /// The principal `a` has two more locks than the limit, and all but those are revoked. The last lock is `b`'s.
    fn full(rules: u32) -> LockTable {
        let lock = |token: u64| Command::UnaryLock {
            owner: Owner::new(&if token <= REVOCATIONS_MAX + 2 {
                format!("a/{token}")
            } else {
                "b".to_owned()
            })
            .expect("a valid owner"),
            name: name(token),
            request_id: None,
            ttl: Ttl::new(60_000),
            wait_ms: 0,
            mode: LockMode::Exclusive,
            metadata: Metadata::default(),
            call: CallId::default(),
            schedule: None,
        };
        let settings = Settings { limits: Limits::standard(), voters: 1 };
        let commands = std::iter::once(Command::Configure { settings, token_start: Token::new(0) })
            .chain((1..=REVOCATIONS_MAX + 3).map(lock))
            .chain((1..=REVOCATIONS_MAX).map(|token| revoke(token, false)));
        let mut table = LockTable::new();
        assert_eq!(rejected(&mut table, rules, commands), 0);
        table
    }

    #[test]
    fn pending_revocations_block_only_their_own_holder() {
        let (mut live, mut upgraded) = (full(3), full(2));
        assert_eq!(rejected(&mut upgraded, 2, [revoke(REVOCATIONS_MAX + 3, false)]), 1, "rules 2 are frozen");
        let mut restore = Restore::new();
        live.snapshot_begin().expect("between batches");
        while let Some(chunk) = live.snapshot_step(1 << 20) {
            restore.push(&chunk).expect("just written");
        }
        for mut table in [restore.finish().expect("complete"), live, upgraded] {
            let mut is_rejected = |token, at_once| rejected(&mut table, 3, [revoke(token, at_once)]) == 1;
            assert!(is_rejected(REVOCATIONS_MAX + 1, false));
            assert!(!is_rejected(REVOCATIONS_MAX + 3, false), "another holder");
            assert!(!is_rejected(1, true) && !is_rejected(REVOCATIONS_MAX + 1, false), "one has ended");
            assert!(is_rejected(REVOCATIONS_MAX + 2, false));
        }
    }
}
