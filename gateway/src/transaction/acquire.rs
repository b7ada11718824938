//! Commits a command that acquires locks.
//!
//! An acquire is never undone, even if it timed out or its client has left. The client may have
//! retried through any gateway, found its own value, and started to work. As in Redis, a hold that
//! nobody uses lasts for its TTL. Only a command that got some of its locks, but not all, gives
//! them back.

use super::{Knowledge, Transaction};
use crate::cluster::{Acquired, Lease};
use crate::draft::Acquisition;
use crate::hold::{Claim, Hold, Stamp};
use crate::rejection::Rejection;
use crate::resp::Reply;

/// The result of an acquire's `Lock` calls.
struct LockCalls {
    /// The locks that were granted.
    leases: Vec<Lease>,
    /// A lock is unanswered if a call for it got no response.
    unanswered: Option<(String, Claim)>,
    /// The lock that was taken and its hold, or why a call failed. `Ok(None)` if all were granted.
    conflict: Result<Option<(String, Hold)>, Rejection>,
}

impl Transaction<'_> {
    /// Acquires all locks or none. Returns false if one is taken.
    pub(super) async fn acquire(
        &mut self,
        locks: &[Acquisition],
        reply: &Reply,
        known: &mut Knowledge,
    ) -> Result<bool, Rejection> {
        let stamp = self.lock_order.begin_acquire(self.origin);
        let LockCalls { mut leases, unanswered, mut conflict } =
            self.send_lock_calls(locks, stamp).await;

        let was_granted = leases.len() == locks.len();
        let may_hold = was_granted || unanswered.is_some();
        // Decide this before waking the releases that wait for this acquire.
        let mut is_disowned = may_hold
            && self.origin.has_hung_up()
            && self.disown_if_reentrant(locks, reply, known).await;
        self.lock_order.end_acquire();

        if was_granted {
            let lost = self.renew_until_next_to_reply(&mut leases).await;
            conflict = lost.map(|lost| lost.map(|name| (name, Hold::opaque("", 0))));
        }
        let has_succeeded = matches!(conflict, Ok(None));

        // The client may have left during that wait, or may be about to be told of a failure.
        if may_hold && !is_disowned && (self.origin.has_hung_up() || !has_succeeded) {
            is_disowned = self.disown_if_reentrant(locks, reply, known).await;
        }

        if has_succeeded {
            if !is_disowned {
                self.remember_grants(leases, locks);
            }
            return Ok(true);
        }

        let is_taken = matches!(conflict, Ok(Some(_)));
        let held_at_most = leases.len() + usize::from(unanswered.is_some());
        let is_partial = is_taken || held_at_most < locks.len();
        if is_partial && locks.len() > 1 && !is_disowned {
            Box::pin(self.roll_back(leases, unanswered)).await;
        }

        if let Some((name, hold)) = conflict? {
            known.on_conflict(&name, hold);
            self.origin.contended.insert(name);
        }
        Ok(false)
    }

    /// A contended lock can be free at every read, and yet taken at every acquire. So if this last
    /// attempt fails too, do not read again, and let the command see the lock as taken. The
    /// holder's value is then unknown, so this works only if the reply does not depend on
    /// that value.
    pub(super) async fn prepare_last_acquire(
        &self,
        locks: &[Acquisition],
        reply: &Reply,
        known: &mut Knowledge,
    ) {
        let is_reentrant =
            Box::pin(self.work.is_reentrant(locks, reply, known.snapshot.clone())).await;
        if !is_reentrant {
            known.kept_after_conflict.extend(locks.iter().map(|lock| lock.name.clone()));
        }
    }

    /// Calls `Lock` for one lock at a time, in name order, and stops at the first that is not
    /// granted. With concurrent calls, two scripts could each get a lock that the other needs, and
    /// both would fail.
    async fn send_lock_calls(&self, locks: &[Acquisition], stamp: Stamp) -> LockCalls {
        let mut leases = Vec::new();
        for Acquisition { name, value, ttl, is_default_ttl } in locks {
            let claim = Claim::new(self.client, stamp, value, is_default_ttl.then_some(*ttl));
            let called = self.caller.acquire(name, &claim, *ttl, &self.origin.has_hung_up).await;
            let conflict = match called.response {
                Ok(Acquired::Granted(lease)) => {
                    leases.push(lease);
                    continue;
                }
                Ok(Acquired::Taken(hold)) => Ok(Some((name.clone(), hold))),
                Err(rejection) => Err(rejection),
            };

            let unanswered = called.has_lost_attempt.then(|| (name.clone(), claim));
            return LockCalls { leases, unanswered, conflict };
        }
        LockCalls { leases, unanswered: None, conflict: Ok(None) }
    }

    /// Ends the connection's polling of these locks, and lets their releases skip the read.
    fn remember_grants(&self, leases: Vec<Lease>, locks: &[Acquisition]) {
        for (lease, lock) in leases.into_iter().zip(locks) {
            self.origin.contended.remove(&lock.name);
            self.grants.insert(lease, lock.value.clone(), &self.caller.credentials);
        }
    }

    /// For an acquire whose client may not learn of its grant. Returns whether the command is
    /// reentrant, so that a retry treats the holds as its own. The client may be using them by the
    /// time that its earlier release runs, so that release loses its right to free them without a
    /// proof of age.
    async fn disown_if_reentrant(
        &mut self,
        locks: &[Acquisition],
        reply: &Reply,
        known: &Knowledge,
    ) -> bool {
        let is_reentrant =
            Box::pin(self.work.is_reentrant(locks, reply, known.snapshot.clone())).await;
        if is_reentrant {
            self.lock_order.disown_claims(self.origin);
        }
        is_reentrant
    }

    /// Gives back the locks of a partial acquire. Waits for that, because the next run would
    /// otherwise read them as taken.
    async fn roll_back(&mut self, leases: Vec<Lease>, unanswered: Option<(String, Claim)>) {
        self.lock_order.begin_reduction();

        for Lease { name, claim, token, .. } in leases {
            if self.releaser.check_room(1).is_ok()
                && self.caller.unlock(&name, &claim, token).await.response.is_err()
            {
                let entry = self.lock_order.split_off(&name);
                self.releaser.resend(&self.caller, name, claim, token, entry);
            }
        }

        if let Some((name, claim)) = unanswered {
            // If this fails too, the lock may stay held for its TTL.
            self.caller.unlock(&name, &claim, 0).await;
        }

        self.lock_order.unblock_later_commands();
    }
}
