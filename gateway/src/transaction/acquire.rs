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
        let stamp = self.place.begin_acquire(self.origin);
        let mut leases = Vec::new();
        // A lock is doubtful if a call for it got no response.
        let mut doubtful = None;
        let mut obstacle = Ok(None);
        for Acquisition { name, value, ttl, is_default_ttl } in locks {
            let claim = Claim::new(self.client, stamp, value, is_default_ttl.then_some(*ttl));
            let called = self.caller.acquire(name, &claim, *ttl, &self.origin.has_hung_up).await;
            obstacle = match called.response {
                Ok(Acquired::Granted(lease)) => {
                    leases.push(lease);
                    continue;
                }
                Ok(Acquired::Taken(hold)) => Ok(Some((name.clone(), hold))),
                Err(rejection) => Err(rejection),
            };
            doubtful = called.has_lost_attempt.then(|| (name.clone(), claim));
            break;
        }

        let was_granted = leases.len() == locks.len();
        let may_hold = was_granted || doubtful.is_some();
        // Decide this before waking the releases that wait for this acquire.
        let mut is_spared =
            may_hold && self.origin.has_hung_up() && self.spare(locks, reply, known).await;
        self.place.end_acquire();

        if was_granted {
            let lost = self.confirm_until_turn(&mut leases).await;
            obstacle = lost.map(|lost| lost.map(|name| (name, Hold::opaque("", 0))));
        }
        if may_hold && !is_spared && (self.origin.has_hung_up() || !matches!(obstacle, Ok(None))) {
            is_spared = self.spare(locks, reply, known).await;
        }

        let is_partial = match &obstacle {
            Ok(None) if is_spared => return Ok(true),
            Ok(None) => {
                for (lease, lock) in leases.into_iter().zip(locks) {
                    self.origin.contended.remove(&lock.name);
                    self.grants.insert(lease, lock.value.clone(), &self.caller.credentials);
                }
                return Ok(true);
            }
            Ok(Some(_)) => true,
            Err(_) => leases.len() + usize::from(doubtful.is_some()) < locks.len(),
        };
        if is_partial && locks.len() > 1 && !is_spared {
            Box::pin(self.roll_back(leases, doubtful)).await;
        }

        if let Some((name, hold)) = obstacle? {
            known.conflict(&name, hold);
            self.origin.contended.insert(name);
        }
        Ok(false)
    }

    /// For an acquire whose client may not learn of its grant. Returns whether the command is
    /// reentrant, so that a retry treats the holds as its own. The client may be using them by the
    /// time that its earlier release runs, so that release loses its right to free them without a
    /// proof of age.
    async fn spare(&mut self, locks: &[Acquisition], reply: &Reply, known: &Knowledge) -> bool {
        let is_reentrant =
            Box::pin(self.work.is_reentrant(locks, reply, known.snapshot.clone())).await;
        if is_reentrant {
            self.place.disown_claims(self.origin);
        }
        is_reentrant
    }

    /// Gives back the locks of a partial acquire. Waits for that, because the next run would
    /// otherwise read them as taken.
    async fn roll_back(&mut self, leases: Vec<Lease>, doubtful: Option<(String, Claim)>) {
        self.place.begin_reduction();

        for Lease { name, claim, token, .. } in leases {
            if self.releaser.check_room().is_ok()
                && self.caller.unlock(&name, &claim, token).await.response.is_err()
            {
                let place = self.place.split_off(&name);
                self.releaser.resend(&self.caller, name, claim, token, place);
            }
        }

        if let Some((name, claim)) = doubtful {
            // If this fails too, the lock may stay held for its TTL.
            self.caller.unlock(&name, &claim, 0).await;
        }

        self.place.step_aside();
    }
}
