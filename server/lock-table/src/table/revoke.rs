//! Revokes a hold (a granted lock request), so that renewals no longer extend it.
//!
//! The hold ends at the deadline that its session had when it was revoked, or earlier if the holder
//! releases it. The holder keeps the lease that it was already promised, so revoking is safe even
//! if the holder cannot be notified. A holder that is notified can finish its work in time.
//! Renewals still extend the session's other locks.

use std::collections::BTreeMap;

use super::LockTable;
use crate::outcome::{EndCause, Event, Outcome, Output, ReleaseCause, RevokedHold};
use crate::session::{RequestState, SessionKind};
use crate::types::{ClusterTime, Name, Rejection, RevocationCause, Sequence, Token};

/// Maximum number of revoked holds that have not ended, per holder. All owners of one principal
/// count as one holder. A client that resumes its session gets a message for each of its revoked
/// holds, and they must all fit into its 4 MiB send queue.
const REVOCATIONS_MAX: u64 = 4_096;

/// Each holder's revoked holds, cached so that checking [`REVOCATIONS_MAX`] need not scan all
/// revocations.
///
/// The cache can differ between servers: it is empty after a restore, and may list holds that have
/// ended. All servers still decide alike, because `count_revocation` rebuilds an incomplete cache,
/// and drops ended holds before it rejects anything.
#[derive(Debug, Default)]
pub(crate) struct RevokedIndex {
    by_holder: BTreeMap<Box<str>, Vec<Sequence>>,
    /// The total length of all lists in `by_holder`.
    len: usize,
}

impl RevokedIndex {
    fn of<'a>(revocations: impl Iterator<Item = (&'a str, Sequence)>) -> RevokedIndex {
        let mut index = RevokedIndex::default();
        revocations.for_each(|(holder, sequence)| index.insert(holder, sequence));
        index
    }

    /// Whether the index is incomplete or mostly stale, given the number of revoked holds that have
    /// not ended.
    fn needs_rebuild(&self, pending: usize) -> bool {
        self.len < pending || self.len > 2 * pending
    }

    fn is_full(&self, holder: &str) -> bool {
        self.by_holder.get(holder).is_some_and(|holds| holds.len() as u64 >= REVOCATIONS_MAX)
    }

    fn insert(&mut self, holder: &str, sequence: Sequence) {
        self.by_holder.entry(holder.into()).or_default().push(sequence);
        self.len += 1;
    }

    fn retain(&mut self, holder: &str, is_pending: impl Fn(&Sequence) -> bool) {
        if let Some(holds) = self.by_holder.get_mut(holder) {
            self.len -= holds.extract_if(.., |hold| !is_pending(hold)).count();
        }
    }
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

        // The first revocation wins, unless a later one ends the hold immediately.
        if ends_now || self.revocations.get(sequence).is_none() {
            if !ends_now {
                self.count_revocation(sequence)?;
            }
            self.revocations.insert(sequence, EndingHold { ends, revocation });
            self.end_hold_by(sequence, ends);
            out.push(Output::Event(Event::Revoked(Box::new(self.revoked_hold(name, sequence)))));
        }

        // Describe the hold first, because ending it can remove its records.
        let hold = self.revoked_hold(name, sequence);
        if ends_now {
            self.end_revoked(sequence, out);
        }
        Ok(Outcome::Revoked(Box::new(hold)))
    }

    /// Counts one more revocation against [`REVOCATIONS_MAX`], or fails at the limit. The caller
    /// then inserts the revocation.
    fn count_revocation(&mut self, sequence: Sequence) -> Result<(), Rejection> {
        let pending = self.revocations.len();
        let max = REVOCATIONS_MAX;
        if !self.limits_revocations_per_holder() {
            let full = Rejection::LimitReached { what: "revoked locks", max };
            return if pending as u64 >= max { Err(full) } else { Ok(()) };
        }

        let mut index = std::mem::take(&mut self.principals.revoked);
        if index.needs_rebuild(pending) {
            index = RevokedIndex::of(
                self.revocations.iter().map(|(revoked, _)| (self.holder_name(revoked), revoked)),
            );
        }

        let holder = self.holder_name(sequence);
        if index.is_full(holder) && index.len > pending {
            index.retain(holder, |revoked| self.revocations.get(*revoked).is_some());
        }

        let has_room = !index.is_full(holder);
        if has_room {
            index.insert(holder, sequence);
        }
        self.principals.revoked = index;

        if !has_room {
            return Err(Rejection::LimitReached { what: "revoked locks of one holder", max });
        }
        Ok(())
    }

    /// The principal in a request's owner name (`principal/…`), or the whole owner name if it has
    /// no such prefix.
    fn holder_name(&self, sequence: Sequence) -> &str {
        let owner = self.session(self.request(sequence).session).owner.as_str();
        owner.split_once('/').map_or(owner, |(principal, _)| principal)
    }

    /// Makes a hold end no later than `ends`.
    fn end_hold_by(&mut self, sequence: Sequence, ends: ClusterTime) {
        let request = self.request(sequence);
        let names = request.names.clone();
        // A stream session can still be renewed, so the revoked hold needs a deadline of its own. A
        // unary lock does not: its lease already expires at `ends`, and can no longer be renewed.
        if let Some(token) = request.token()
            && self.stream(request.session).is_some()
        {
            let ends = request.state.due().map_or(ends, |before| before.min(ends));
            self.set_state(sequence, RequestState::held(token, request.state.since(), Some(ends)));
        }
        names.as_slice().iter().for_each(|name| self.note_change(name));
    }

    /// Describes a revoked hold for an outcome or event.
    pub(crate) fn revoked_hold(&self, name: &Name, sequence: Sequence) -> RevokedHold {
        let request = self.request(sequence);
        let revoked = self.revocations.get(sequence);
        let EndingHold { ends, revocation } = revoked.expect("the caller found it");
        RevokedHold {
            name: name.clone(),
            owner: self.session(request.session).owner.clone(),
            session: request.session,
            ticket: request.ticket,
            token: request.token().expect("only held requests are revoked"),
            ends_in_ms: ends.since(self.header.now),
            revocation: revocation.clone(),
        }
    }

    /// Whether a revoked hold has reached its deadline.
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
    use crate::{
        Batch, CallId, Command, Limits, LockMode, Metadata, Owner, Restore, Settings, Ttl,
    };

    /// Applies the commands, and returns how many were rejected.
    fn rejected(
        table: &mut LockTable,
        rules: u32,
        commands: impl IntoIterator<Item = Command>,
    ) -> usize {
        let mut out = Vec::new();
        table
            .begin(Batch { rules, commands: commands.into_iter().collect(), ..Batch::new(0) })
            .expect("a supported version");
        while !table.step(usize::MAX, &mut out) {}
        out.iter()
            .filter(|it| matches!(it, Output::Outcome { outcome: Outcome::Rejected(_), .. }))
            .count()
    }

    fn name(token: u64) -> Name {
        Name::new(&token.to_string()).expect("a valid name")
    }

    fn revoke(token: u64, at_once: bool) -> Command {
        let by = Owner::new("ann").expect("a valid owner");
        Command::Revoke { name: name(token), token: Token::new(token), at_once, by, reason: None }
    }

    /// A table in which principal `a` has reached the revocation limit and holds two more locks.
    /// The last lock belongs to `b`.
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
    fn the_limit_on_pending_revocations_applies_per_holder() {
        let (mut live, mut upgraded) = (full(3), full(2));
        assert_eq!(
            rejected(&mut upgraded, 2, [revoke(REVOCATIONS_MAX + 3, false)]),
            1,
            "version 2 is frozen"
        );
        let mut restore = Restore::new();
        live.snapshot_begin().expect("between batches");
        while let Some(chunk) = live.snapshot_step(1 << 20) {
            restore.push(&chunk).expect("just written");
        }
        for mut table in [restore.finish().expect("complete"), live, upgraded] {
            let mut is_rejected =
                |token, at_once| rejected(&mut table, 3, [revoke(token, at_once)]) == 1;
            assert!(is_rejected(REVOCATIONS_MAX + 1, false));
            assert!(!is_rejected(REVOCATIONS_MAX + 3, false), "another holder");
            assert!(
                !is_rejected(1, true) && !is_rejected(REVOCATIONS_MAX + 1, false),
                "one has ended"
            );
            assert!(is_rejected(REVOCATIONS_MAX + 2, false));
        }
    }
}
