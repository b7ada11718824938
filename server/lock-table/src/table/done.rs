//! Done marks, which keep a lock unavailable after its work is finished so that the work does not
//! run twice.
//!
//! A release with a retention period (`keep`) transfers the hold to a session without a client
//! ([`SessionKind::Done`]). The fencing token, owner and metadata are preserved, and `keep` becomes
//! the lease. Current waiters and later requests are told immediately that the work is done. When
//! the lease expires, the lock is free again. The next run of a periodic job can remove a mark
//! earlier: see `schedule.rs`.

use super::grant::NewDoneMark;
use super::unary::UnaryKey;
use super::{HoldEnd, LockTable};
use crate::limits::{KEEP_MS_MAX, KEEP_MS_MIN, Settings};
use crate::lock::Lock;
use crate::outcome::Output;
use crate::session::{Names, ONLY_TICKET, SessionKind};
use crate::types::{LockMode, Name, Rejection, Sequence, SessionId, Token, Ttl};

impl LockTable {
    /// Marks a request's lock done for `keep`. The caller must then finish the request's original
    /// ticket or unary session.
    pub(crate) fn mark_done(&mut self, sequence: Sequence, keep: Ttl) -> Result<(), Rejection> {
        if !(KEEP_MS_MIN..=KEEP_MS_MAX).contains(&keep.get()) {
            let problem =
                format!("must be between {KEEP_MS_MIN} and {KEEP_MS_MAX} ms, got {keep} ms");
            return Err(Rejection::invalid("keep_ms", problem));
        }
        let request = self.request(sequence);
        let (Names::One(name), LockMode::Exclusive) = (&request.names, request.mode) else {
            return Err(Rejection::invalid(
                "keep_ms",
                "only a single, exclusively held lock can be marked done",
            ));
        };
        self.check_room_for_mark()?;

        let name = name.clone();
        let owner = self.session(request.session).owner.clone();
        let granted = request.state.since();
        let lease_end = self.header.now.after(keep.get());
        let session = self.create_session(SessionKind::Done, owner.clone(), keep, lease_end)?;

        self.note_end(sequence, &self.request(sequence).clone(), &owner, HoldEnd::Done);
        self.note_run_done(sequence);
        self.transfer_hold(sequence, session);
        self.revocations.remove(sequence);
        self.note_change(&name);
        self.work.new_done_mark = Some(NewDoneMark { name, granted, last_due: None });
        Ok(())
    }

    /// What the done marks use, its limit, and its name. Done marks are long-lived, so they may use
    /// only half of the table.
    fn done_usage(&self) -> impl Iterator<Item = (u64, u64, &'static str)> {
        self.settings().into_iter().flat_map(|Settings { limits, .. }| {
            [
                (self.done, limits.sessions_max / 2, "done marks"),
                (self.done_bytes, limits.table_bytes_max / 2, "bytes used by done marks"),
            ]
        })
    }

    fn check_room_for_mark(&self) -> Result<(), Rejection> {
        match self.done_usage().find(|(used, max, _)| used >= max) {
            Some((_, max, what)) => Err(Rejection::LimitReached { what, max }),
            None => Ok(()),
        }
    }

    /// How much of their nearest limit the done marks use, in percent. Can be called in the middle
    /// of a batch.
    pub fn done_marks_percent(&self) -> u64 {
        let percent = |(used, max, _): (u64, u64, _)| {
            used.saturating_mul(100).checked_div(max).unwrap_or(100)
        };
        self.done_usage().map(percent).max().unwrap_or_default()
    }

    /// Why a job that acquires this lock now could not be marked done. A lock that has a done mark
    /// needs no room: the job is skipped, or replaces the mark. Can be called in the middle of
    /// a batch.
    pub fn no_room_for_mark(&self, name: &Name) -> Option<Rejection> {
        let rejection = self.check_room_for_mark().err()?;
        let has_mark = self.locks.get(name).is_some_and(|lock| self.is_done(lock));
        if has_mark { None } else { Some(rejection) }
    }

    /// Processes the next waiter of a lock that was just marked done. Normally this ends the wait,
    /// because the work is done.
    ///
    /// The exception is a run of a periodic job that is *due*: it started long enough after the
    /// completed run. A due run stays queued. Once all waiters have been processed, the mark is
    /// removed so that this run can acquire the lock.
    ///
    /// The exception does not apply to a run that was already queued when the completed run
    /// acquired the lock. The work was done after that run asked for it, so there is no need to do
    /// it again. Without this rule, a job that takes longer than its period would build an
    /// ever-growing queue.
    pub(crate) fn notify_next_waiter(
        &mut self,
        mut new_done_mark: NewDoneMark,
        out: &mut Vec<Output>,
    ) {
        let Some(lock) = self.locks.get(&new_done_mark.name) else { return };
        let (_, waiter) = lock.queue().partition(|waiter| Some(waiter) <= new_done_mark.last_due);
        let Some(waiter) = waiter else {
            if new_done_mark.last_due.is_some()
                && let Some(mark) = lock.first_holder()
            {
                if let Some(next) = lock.queue().first().map(|next| self.request(next)) {
                    let owner = self.owner(next);
                    let run = next.run.as_deref().copied();
                    self.note_if_early(mark, owner, run);
                }
                self.remove_mark(mark);
            }
            return;
        };

        let request = self.request(waiter);
        let is_due = self.mark_to_replace(&new_done_mark.name, request.run.as_deref()).is_some();
        if is_due && request.state.since() >= new_done_mark.granted {
            new_done_mark.last_due = Some(waiter);
        } else {
            self.end_wait(waiter, out);
        }
        self.work.new_done_mark = Some(new_done_mark);
    }

    /// Whether a lock is marked done.
    pub(crate) fn is_done(&self, lock: &Lock) -> bool {
        let is_done = |holder| {
            let session = self.sessions.get(self.request(holder).session);
            session.is_some_and(|session| matches!(session.kind, SessionKind::Done))
        };
        self.done > 0 && lock.first_holder().is_some_and(is_done)
    }

    /// Whether the owner in `key` marked the lock done while holding this fencing token.
    pub(crate) fn is_done_by(&self, key: &UnaryKey, token: Token) -> bool {
        let done = self
            .holder_under(&key.name, token)
            .map(|holder| self.session(self.request(holder).session));
        done.is_some_and(|done| matches!(done.kind, SessionKind::Done) && done.owner == key.owner)
    }

    /// Transfers a held request to a new done mark session, as its only request.
    fn transfer_hold(&mut self, sequence: Sequence, session: SessionId) {
        let token = self.request(sequence).token().expect("it is held");
        self.set_state(sequence, self.held_from_now(token));

        let request = self.requests.get_mut(sequence).expect("the caller found it");
        self.done_bytes += request.memory_bytes();
        let before = std::mem::replace(&mut request.session, session);
        let ticket = std::mem::replace(&mut request.ticket, ONLY_TICKET);

        self.live.remove(before, ticket);
        self.live.insert(session, ONLY_TICKET, sequence);
        self.session_mut(before).lock_count -= 1;
        let session = self.session_mut(session);
        session.lock_count = 1;
        session.highest.raise(ONLY_TICKET);
    }
}
