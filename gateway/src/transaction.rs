//! Executes a command or script optimistically: runs it on copies of the locks, then commits on condition that they have not
//! changed. A [`Hold`] is one grant of a lock, identified by its fencing token.
//!
//! - A run that needs an unread lock stops, and starts over once the lock is read. So a running script never blocks on I/O.
//! - If an acquire finds its lock taken, the locks are read again and the run starts over.
//! - A release or renewal is bound to the fencing token that it first read. If that hold is gone, the run starts over as if the
//!   key had expired. The lock is not read again, because the command could then release the next holder's lock.
//! - A release frees only a hold that was granted before the command arrived. Redlock libraries release after each failed attempt
//!   to acquire, and then try again with the same value. A delayed release would therefore match the next attempt's hold.
//! - Likewise, a command that shortens a TTL must not undo a renewal that happened after the command arrived.
//! - Success is reported only if the leases involved have not expired yet, because most libraries do not check how long a call
//!   took. A reply can wait behind others on its connection. So the leases are checked at the command's *turn*, the moment when
//!   its reply is the next to be written.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep_until};

use crate::admission::Admitted;
use crate::cluster::{Acquired, Caller, IssuedVersion, Lease, Releaser, Updated};
use crate::contention::ContendedLocks;
use crate::draft::{Acquisition, Changes, HoldUpdate, Snapshot, Stop, check_key_count};
use crate::hold::{Claim, Hold};
use crate::recent::{Grant, RecentGrants};
use crate::rejection::Rejection;
use crate::resp::Reply;
use crate::script::KeyUse;
use crate::window::Position;
use crate::work::{Plan, Work};

/// How many times a command may start over because a lock changed after it was read.
const CONFLICTS_MAX: u32 = 16;

/// A grant or renewal up to this long after a command's arrival still counts as older than the command. Both times are estimates,
/// so without a tolerance, a release sent right after its grant could be rejected. The tolerance is safe because a library takes
/// longer than this to give up on a release, pause, and acquire again.
const RELEASE_TOLERANCE: Duration = Duration::from_millis(100);

/// What the commands of one connection share.
#[derive(Default)]
pub struct CommandOrigin {
    pub connection: i64,
    pub has_hung_up: AtomicBool,
    pub contended: ContendedLocks,
}

pub struct Transaction<'a> {
    pub work: Work,
    pub caller: Caller,
    pub admitted: Admitted<'a>,
    pub releaser: &'a Releaser,
    pub grants: &'a RecentGrants,
    /// The client's name or address.
    pub client: &'a str,
    pub origin: &'a CommandOrigin,
    /// The command arrived no earlier than this.
    pub arrived: Instant,
    pub position: Position,
}

/// What a transaction knows about the locks.
struct Knowledge {
    snapshot: Arc<Snapshot>,
    /// Locks that are not read again after a conflict.
    settled: BTreeSet<String>,
    /// Fencing tokens that an earlier run has released.
    released: BTreeSet<u64>,
    /// A hold that was granted later than this must not be released.
    cutoff: Instant,
}

impl Knowledge {
    fn new(cutoff: Instant) -> Knowledge {
        Knowledge { snapshot: Arc::default(), settled: BTreeSet::new(), released: BTreeSet::new(), cutoff }
    }

    fn learn(&mut self, name: String, hold: Option<Hold>) {
        Arc::make_mut(&mut self.snapshot).insert(name, hold);
    }

    fn settle_as_free(&mut self, name: String) {
        self.settled.insert(name.clone());
        self.learn(name, None);
    }

    /// Whether the transaction has only read so far, and one of the Redis clients' leases that it read may have expired since.
    fn may_be_outdated(&self) -> bool {
        let mut holds = self.snapshot.values().flatten().filter(|hold| hold.claim.is_some());
        self.settled.is_empty()
            && self.released.is_empty()
            && holds.any(|hold| hold.lasts_until <= Instant::now())
    }

    /// Records that an acquire conflicted with `hold`.
    fn conflict(&mut self, name: &str, hold: Hold) {
        match self.settled.contains(name) {
            true => self.learn(name.to_owned(), Some(hold)),
            false => Arc::make_mut(&mut self.snapshot).retain(|name, _| self.settled.contains(name)),
        }
    }
}

impl Transaction<'_> {
    pub async fn execute(mut self) -> Result<Reply, Rejection> {
        let reply = self.run().await?;
        self.work.note(KeyUse::Declared);
        Ok(reply)
    }

    async fn run(&mut self) -> Result<Reply, Rejection> {
        let mut known = Knowledge::new(self.arrived + RELEASE_TOLERANCE);
        if let Some(name) = self.work.blind_acquire() {
            known.settled.insert(name.clone());
            if !self.origin.contended.is_polling(&name) {
                known.learn(name, None);
            }
        } else if let Some(reply) = self.release_without_read(&mut known).await? {
            return Ok(reply);
        }
        let mut conflicts = 0;
        while conflicts <= CONFLICTS_MAX {
            let Plan { reply, changes, has_shown_lease } = match self.work.plan(known.snapshot.clone()).await
            {
                Ok(plan) => plan,
                Err(Stop::Rejected(rejection)) => return Err(rejection),
                Err(Stop::Unread(names)) => {
                    self.read(names, &mut known).await?;
                    continue;
                }
            };
            self.admitted.finish_reading();
            let is_committed = match changes {
                Changes::Nothing => self.confirm_reads(has_shown_lease, &mut known).await,
                Changes::Acquire(locks) => {
                    // A contended lock can be free at every read, and yet taken at every acquire. So if this last attempt fails
                    // too, do not read again, and let the command see the lock as taken. The holder's value is then unknown, so
                    // this works only if the reply does not depend on that value.
                    if conflicts + 1 == CONFLICTS_MAX
                        && !Box::pin(self.work.is_reentrant(&locks, &reply, known.snapshot.clone())).await
                    {
                        known.settled.extend(locks.iter().map(|lock| lock.name.clone()));
                    }
                    self.acquire(&locks, &reply, &mut known).await?
                }
                Changes::Update(holds) => self.update(holds, &mut known).await?,
            };
            if is_committed {
                return Ok(reply);
            }
            conflicts += 1;
        }
        Err(Rejection::Refused(format!(
            "the lock changed hands {CONFLICTS_MAX} times during the command; retry"
        )))
    }

    async fn read(&mut self, names: Vec<String>, known: &mut Knowledge) -> Result<(), Rejection> {
        check_key_count(known.snapshot.len() + names.len())?;
        if !self.position.covers(&names) {
            self.work.note(KeyUse::Undeclared);
            self.position.widen(&names)?;
            self.turn().await;
        }
        let holds = try_join_all(names.iter().map(|name| self.caller.read(name))).await?;
        names.into_iter().zip(holds).for_each(|(name, hold)| known.learn(name, hold));
        Ok(())
    }

    /// Waits until the command's reply is the next on its connection. Returns false if it already was.
    async fn turn(&mut self) -> bool {
        if self.position.is_first() {
            return false;
        }
        self.admitted.release();
        self.position.turn().await;
        true
    }

    /// Keeps renewing the leases until the command's turn. If a hold is gone, returns the name of its lock.
    ///
    /// Renewing only at the turn would be simpler, but slow after a stall. Each renewal would hold up the replies behind it,
    /// whose leases would then run low and need renewals too, one after another.
    async fn confirm_until_turn(&mut self, leases: &mut [Lease]) -> Result<Option<String>, Rejection> {
        loop {
            let lost = self.caller.confirm(leases).await?;
            if lost.is_some() || self.position.is_first() {
                return Ok(lost);
            }
            let Some(due) = leases.iter_mut().map(Lease::expect_renewal).min() else { return Ok(None) };
            tokio::select! {
                biased;
                _ = self.turn() => {}
                () = sleep_until(due) => {}
            }
        }
    }

    /// For a command that changes nothing: waits for its turn, and checks that its reads are still valid. A client that reads its
    /// own value concludes that it still holds the lock, so the lease must not have expired during the wait. A `PTTL`
    /// (`has_shown_lease`) must be reduced by the wait. Returns false if the command must run again.
    async fn confirm_reads(&mut self, has_shown_lease: bool, known: &mut Knowledge) -> bool {
        if !self.turn().await {
            return true;
        }
        if known.may_be_outdated() {
            known.snapshot = Arc::default();
            return false;
        }
        if has_shown_lease {
            for hold in
                Arc::make_mut(&mut known.snapshot).values_mut().flatten().filter(|hold| hold.claim.is_some())
            {
                hold.remaining = hold.lasts_until.saturating_duration_since(Instant::now());
            }
        }
        !has_shown_lease
    }

    /// A fast path for a command that only releases a lock that was acquired through this gateway. Returns `None` if it does not
    /// apply.
    async fn release_without_read(&mut self, known: &mut Knowledge) -> Result<Option<Reply>, Rejection> {
        let started = Instant::now();
        let Some(name) = self.work.conditional_release() else { return Ok(None) };
        let Some(hold) = self.grants.hold(&name, &self.caller.credentials) else { return Ok(None) };
        let plan = self.work.plan(Arc::new(Snapshot::from([(name.clone(), Some(hold))]))).await;
        let Ok(Plan { reply, changes: Changes::Update(holds), has_shown_lease: false }) = plan else {
            return Ok(None);
        };
        if !matches!(holds[..], [(_, _, HoldUpdate::Release)]) {
            return Ok(None);
        }
        if self.update(holds, known).await? {
            return Ok(Some(reply));
        }
        // The cached hold is gone. The client may have acquired the lock again through another gateway, so start over with a
        // read. But the release above may also have succeeded with its response lost, and a new holder may have followed
        // immediately. To protect that holder, move the cutoff back to before the release was sent.
        *known = Knowledge::new(known.cutoff.min(started));
        Ok(None)
    }

    /// Acquires all locks or none. Returns false if one is taken.
    async fn acquire(
        &mut self,
        locks: &[Acquisition],
        reply: &Reply,
        known: &mut Knowledge,
    ) -> Result<bool, Rejection> {
        let (mut leases, mut doubtful, mut obstacle) = (Vec::new(), Vec::new(), Ok(None));
        for Acquisition { name, value, ttl, is_default_ttl } in locks {
            let claim = Claim::new(self.client, value, is_default_ttl.then_some(*ttl));
            let called = self.caller.acquire(name, &claim, *ttl, &self.origin.has_hung_up).await;
            obstacle = match called.response {
                Ok(Acquired::Granted(lease)) => {
                    leases.push(lease);
                    continue;
                }
                Ok(Acquired::Taken(hold)) => Ok(Some((name.clone(), hold))),
                Err(rejection) => Err(rejection),
            };
            doubtful.extend(called.has_lost_attempt.then(|| (name.clone(), claim)));
            break;
        }
        let was_granted = leases.len() == locks.len();
        if was_granted {
            let lost = self.confirm_until_turn(&mut leases).await;
            obstacle = lost.map(|lost| lost.map(|name| (name, Hold::opaque("", 0))));
        }
        let is_held = matches!(obstacle, Ok(None));
        if is_held && !self.origin.has_hung_up.load(Ordering::Relaxed) {
            for (lease, lock) in leases.into_iter().zip(locks) {
                self.origin.contended.remove(&lock.name);
                self.grants.insert(
                    lease,
                    lock.value.clone(),
                    self.origin.connection,
                    &self.caller.credentials,
                );
            }
            return Ok(true);
        }
        // The acquire failed or its client has left, so any locks that it got are normally released. The exception is a reentrant
        // command, which treats a lock that already has its value as acquired. The client may have retried it through any
        // gateway, and be using the locks by now. Releasing them would allow a second holder.
        let is_kept = (was_granted || !doubtful.is_empty())
            && self.work.is_reentrant(locks, reply, known.snapshot.clone()).await;
        if !is_kept {
            Box::pin(self.give_back(leases, doubtful)).await;
        }
        match obstacle? {
            None if is_kept => Ok(true),
            None => Err(Rejection::hung_up()),
            Some((name, hold)) => {
                known.conflict(&name, hold);
                self.origin.contended.insert(name);
                Ok(false)
            }
        }
    }

    /// Undoes a failed acquire. Waits for the release of the granted `leases`, because the next run would otherwise read them as
    /// taken. The `doubtful` locks, whose outcome is unknown, are released in the background.
    async fn give_back(&mut self, leases: Vec<Lease>, mut doubtful: Vec<(String, Claim)>) {
        for Lease { name, claim, token, .. } in leases {
            if self.caller.give_back(&name, &claim, token).await.is_err() {
                doubtful.push((name, claim));
            }
        }
        doubtful.into_iter().for_each(|(name, claim)| self.releaser.release(&self.caller, name, claim));
    }

    /// Releases or renews the holds. Returns false if one is gone.
    async fn update(
        &mut self,
        holds: Vec<(String, Hold, HoldUpdate)>,
        known: &mut Knowledge,
    ) -> Result<bool, Rejection> {
        for (name, hold, _) in holds.iter().filter(|(_, _, update)| *update == HoldUpdate::Release) {
            if !known.released.contains(&hold.token) {
                self.check_age(name, hold, known.cutoff).await?;
            }
        }
        let (mut leases, mut gone) = (Vec::new(), Vec::new());
        for (name, Hold { claim, token, lasts_until, .. }, update) in holds {
            let Some(claim) = claim.filter(|_| !known.released.contains(&token)) else { continue };
            if let HoldUpdate::Extend(ttl) | HoldUpdate::SetTtl(ttl) = update {
                let mut lease = Lease::unconfirmed(name, claim, token, ttl);
                if update == HoldUpdate::SetTtl(ttl)
                    && self.set_ttl(&mut lease, ttl, known.cutoff).await? == Updated::Gone
                {
                    known.settle_as_free(lease.name);
                    return Ok(false);
                }
                leases.push(lease);
                continue;
            }
            let updated = self.caller.release(&name, &claim, token, lasts_until).await?;
            self.grants.remove(&name, token);
            if updated == Updated::Done {
                known.released.insert(token);
            } else {
                gone.push(name);
            }
        }
        gone.extend(self.confirm_until_turn(&mut leases).await?);
        leases.iter().for_each(|lease| self.grants.note_renewal(lease));
        let is_complete = gone.is_empty();
        gone.into_iter().for_each(|name| known.settle_as_free(name));
        Ok(is_complete)
    }

    /// Extends or shortens a lease. The client may have given up on this command and renewed the lease since, through any
    /// gateway. Shortening must not undo that renewal.
    ///
    /// Every renewal changes the lease's version, and the cluster shortens a lease only if it is given the current version. So
    /// this function passes only a version that predates the command: one that was received by `cutoff`, or one that came with
    /// the grant to an earlier command of this connection.
    async fn set_ttl(&self, lease: &mut Lease, ttl: Duration, cutoff: Instant) -> Result<Updated, Rejection> {
        let grant = self.grants.grant(&lease.name, lease.token);
        let is_own_grant = grant.is_some_and(|grant| grant.connection == self.origin.connection);
        let is_older =
            |version: &IssuedVersion| version.received <= cutoff || version.is_initial && is_own_grant;
        self.grants.note_shortening(&lease.name, Instant::now() + ttl);
        let remembered = self.grants.version(&lease.name, lease.token).filter(is_older);
        let mut updated = self.caller.renew(lease, remembered).await?;
        if updated == Updated::Done
            && lease.needs_shortening()
            && let Some(current) = lease.version.filter(is_older)
        {
            updated = self.caller.renew(lease, Some(current)).await?;
        }
        if updated == Updated::Gone || !lease.needs_shortening() {
            return Ok(updated);
        }
        // Remember the current lease version, so that the command succeeds when the client sends it again.
        self.grants.note_renewal(lease);
        Err(Rejection::Refused(format!(
            "the TTL of {:?} was not shortened, because the lock may have been renewed after this command arrived; send the command again",
            lease.name
        )))
    }

    /// Fails unless the hold was granted by `cutoff`, or to an earlier command of this connection.
    async fn check_age(&self, name: &str, hold: &Hold, cutoff: Instant) -> Result<(), Rejection> {
        let is_older =
            |grant: Grant| grant.connection == self.origin.connection || grant.granted_by <= cutoff;
        if hold.granted_by <= cutoff
            || self.grants.grant(name, hold.token).is_some_and(is_older)
            || Box::pin(self.caller.was_granted_by(name, hold.token, cutoff)).await?
        {
            return Ok(());
        }
        // Other replies would mislead. 0 would tell the client that it no longer holds the lock. TRYAGAIN could make a library
        // resend the stale release, which would then arrive after the grant and pass this check.
        Err(Rejection::Refused(format!(
            "{name:?} was not released, because it may have been acquired after this command arrived; if you hold it, release it again"
        )))
    }
}
