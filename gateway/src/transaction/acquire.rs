//! Commits a command that acquires locks.
//!
//! An acquire is never undone, even if it timed out or its client has left. The client may have
//! retried through any gateway, found its own value, and started to work. As in Redis, a hold that
//! nobody uses lasts for its TTL. Only a command that got some of its locks, but not all, gives
//! them back.

use super::{Knowledge, Transaction};
use crate::cluster::{Acquired, Lease};
use crate::draft::Acquisition;
use crate::hold::{Claim, Hold};
use crate::rejection::Rejection;
use crate::resp::Reply;

impl Transaction<'_> {
    /// Acquires all locks or none. Returns false if one is taken.
    pub(super) async fn acquire(
        &mut self,
        locks: &[Acquisition],
        reply: &Reply,
        known: &mut Knowledge,
    ) -> Result<bool, Rejection> {
        let stamp = self.lock_order.begin_acquire(self.origin);
        let mut leases = Vec::new();
        // A lock is unanswered if a call for it got no response.
        let mut unanswered = None;
        let mut conflict = Ok(None);
        for Acquisition { name, value, ttl, is_default_ttl } in locks {
            let claim = Claim::new(self.client, stamp, value, is_default_ttl.then_some(*ttl));
            let called = self.caller.acquire(name, &claim, *ttl, &self.origin.has_hung_up).await;
            conflict = match called.response {
                Ok(Acquired::Granted(lease)) => {
                    leases.push(lease);
                    continue;
                }
                Ok(Acquired::Taken(hold)) => Ok(Some((name.clone(), hold))),
                Err(rejection) => Err(rejection),
            };
            unanswered = called.has_lost_attempt.then(|| (name.clone(), claim));
            break;
        }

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
        if may_hold && !is_disowned && (self.origin.has_hung_up() || !matches!(conflict, Ok(None)))
        {
            is_disowned = self.disown_if_reentrant(locks, reply, known).await;
        }

        let is_partial = match &conflict {
            Ok(None) if is_disowned => return Ok(true),
            Ok(None) => {
                for (lease, lock) in leases.into_iter().zip(locks) {
                    self.origin.contended.remove(&lock.name);
                    self.grants.insert(lease, lock.value.clone(), &self.caller.credentials);
                }
                return Ok(true);
            }
            Ok(Some(_)) => true,
            Err(_) => leases.len() + usize::from(unanswered.is_some()) < locks.len(),
        };
        if is_partial && locks.len() > 1 && !is_disowned {
            Box::pin(self.roll_back(leases, unanswered)).await;
        }

        if let Some((name, hold)) = conflict? {
            known.on_conflict(&name, hold);
            self.origin.contended.insert(name);
        }
        Ok(false)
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
            if self.releaser.check_room().is_ok()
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
