//! Executes a command or script optimistically: runs it on copies of the locks, then commits on
//! condition that they have not changed. A [`Hold`] is one grant of a lock, identified by its
//! fencing token.
//!
//! - A run that needs an unread lock stops, and starts over once the lock is read. So a running
//!   script never blocks on I/O.
//! - If an acquire finds its lock taken, the locks are read again and the run starts over.
//! - A release or renewal is bound to the fencing token that it first read. If that hold is gone,
//!   the run starts over as if the key had expired. The lock is not read again, because the command
//!   could then release the next holder's lock.
//! - Before it commits or replies, a command waits for earlier releases and shorter TTLs of its
//!   locks. See `order.rs`.
//! - Success is reported only if the leases involved have not expired yet, because most libraries
//!   do not check how long a call took. A reply can wait behind others on its connection. So the
//!   leases are checked at the moment when the command's reply is the next to be written.
//!
//! `acquire.rs` and `update.rs` commit the changes.

mod acquire;
mod update;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::{Either, join_all, ready, try_join_all};
use raftlock_proto::limits::NAMES_MAX;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::admission::Admitted;
use crate::arrival::Arrival;
use crate::cluster::{Caller, Lease, PATIENCE, Releaser};
use crate::draft::{Changes, Snapshot, Stop, check_key_count};
use crate::hold::Hold;
use crate::order::{LockOrderEntry, NUMBER_STEP};
use crate::origin::CommandOrigin;
use crate::recent::RecentGrants;
use crate::rejection::Rejection;
use crate::resp::Reply;
use crate::script::KeyUse;
use crate::window::PipelineSlot;
use crate::work::{DryRun, ParsedRequest};

/// How many times a command may start over because a lock changed after it was read.
const CONFLICTS_MAX: u32 = 16;
const _: () =
    assert!((CONFLICTS_MAX as u64) < NUMBER_STEP, "each run needs a number for its claims");

pub struct Transaction<'a> {
    pub work: ParsedRequest,
    pub caller: Caller,
    pub admitted: Admitted<'a>,
    pub releaser: &'a Releaser,
    pub grants: &'a RecentGrants,
    /// The client's name or address.
    pub client: &'a str,
    pub origin: &'a Arc<CommandOrigin>,
    pub arrived: Arrival,
    /// Orders the command among those of its connection.
    pub pipeline_slot: PipelineSlot,
    /// Orders the command among those on its locks, across all connections.
    pub lock_order: LockOrderEntry,
}

/// What a transaction knows about the locks.
#[derive(Default)]
struct Knowledge {
    snapshot: Arc<Snapshot>,
    /// Locks that are not read again after a conflict.
    kept_after_conflict: BTreeSet<String>,
    /// Fencing tokens that an earlier run has released.
    released_tokens: BTreeSet<u64>,
    /// When a release was sent that did not find its hold. No later hold may be released instead.
    missed_release_at: Option<Instant>,
}

impl Knowledge {
    fn record(&mut self, name: String, hold: Option<Hold>) {
        Arc::make_mut(&mut self.snapshot).insert(name, hold);
    }

    fn treat_as_free(&mut self, name: String) {
        self.kept_after_conflict.insert(name.clone());
        self.record(name, None);
    }

    /// Whether the transaction has only read so far, and one of the Redis clients' leases that it
    /// read may have expired since.
    fn may_be_outdated(&self) -> bool {
        self.kept_after_conflict.is_empty()
            && self.released_tokens.is_empty()
            && self.snapshot.values().flatten().any(may_have_expired)
    }

    /// Recomputes the time that the Redis clients' leases have left.
    fn update_remaining_leases(&mut self) {
        let holds = Arc::make_mut(&mut self.snapshot).values_mut().flatten();
        for hold in holds.filter(|hold| hold.claim.is_some()) {
            hold.remaining = hold.lasts_until.saturating_duration_since(Instant::now());
        }
    }

    /// Records that an acquire conflicted with `hold`.
    fn on_conflict(&mut self, name: &str, hold: Hold) {
        if self.kept_after_conflict.contains(name) {
            self.record(name.to_owned(), Some(hold));
        } else {
            Arc::make_mut(&mut self.snapshot)
                .retain(|name, _| self.kept_after_conflict.contains(name));
        }
    }
}

impl Transaction<'_> {
    /// `names` are the locks that the command is expected to use.
    pub async fn execute(mut self, names: &[String]) -> Result<Reply, Rejection> {
        let reply = self.run(names).await?;
        self.work.record_key_use(KeyUse::Declared);
        Ok(reply)
    }

    /// Reads and plans, waits for earlier reducers, and commits. Starts over if a lock has changed.
    ///
    /// Except for a blind acquire, a command joins the queues of its locks as a reducer, which
    /// later commands wait for. If its plan neither releases nor shortens, it unblocks them before
    /// it commits. Otherwise they wait until the cluster has responded to that change.
    async fn run(&mut self, names: &[String]) -> Result<Reply, Rejection> {
        let mut known = Knowledge::default();
        if let Some(name) = self.work.blind_acquire() {
            self.prepare_blind_acquire(name, &mut known);
        }

        // Join the queues only now, after admission. Otherwise admitted commands could wait for one
        // that needs their permits.
        self.lock_order.join_queues(names);
        if let Some(reply) = self.release_without_read(&mut known).await? {
            return Ok(reply);
        }

        // Only the first plan reads ahead, while the command has a permit for each declared key.
        let mut expected = names;
        let mut conflicts = 0;
        while conflicts <= CONFLICTS_MAX {
            let plan = self.read_and_plan(std::mem::take(&mut expected), &mut known).await?;
            if !matches!(plan.changes, Changes::Update(_)) {
                self.admitted.finish_reading();
            }

            // A release confirms nothing to its client, so it need not wait for other releases.
            if !plan.changes.is_release() {
                let is_current = self.wait_for_earlier_reducers(&plan.changes, &mut known).await?;
                if !is_current {
                    continue;
                }
            }

            let is_last_attempt = conflicts + 1 == CONFLICTS_MAX;
            match self.commit(plan, is_last_attempt, &mut known).await? {
                Some(reply) => return Ok(reply),
                None => conflicts += 1,
            }
        }

        Err(Rejection::Refused(format!(
            "the lock changed hands {CONFLICTS_MAX} times during the command; retry"
        )))
    }

    /// A plain `SET NX` plans no reduction, and its reply does not depend on the holder's value. So
    /// it blocks no later command, and assumes that the lock is free unless the client is polling.
    fn prepare_blind_acquire(&mut self, name: String, known: &mut Knowledge) {
        self.lock_order.unblock_later_commands();
        known.kept_after_conflict.insert(name.clone());
        if !self.origin.contended.is_polling(&name) {
            known.record(name, None);
        }
    }

    /// Repeats the dry run, and reads the locks that it asks for, until it completes.
    ///
    /// A script asks for one lock at a time, so its second read includes all `expected` locks. Its
    /// first does not, because a polling acquire usually gives up at its first key.
    async fn read_and_plan(
        &mut self,
        expected: &[String],
        known: &mut Knowledge,
    ) -> Result<DryRun, Rejection> {
        let mut read_ahead = Snapshot::new();
        let mut reads = 0;
        loop {
            let names = match self.work.dry_run(known.snapshot.clone()).await {
                Ok(plan) => return Ok(plan),
                Err(Stop::Rejected(rejection)) => return Err(rejection),
                Err(Stop::NeedsLocks(names)) => names,
            };

            reads += 1;
            if reads == 2 {
                let unknown = expected.iter().filter(|name| !known.snapshot.contains_key(*name));
                let unknown: Vec<&String> = unknown.take(NAMES_MAX).collect();
                if unknown.len() > names.len() {
                    read_ahead = Box::pin(self.read_ahead(&unknown)).await;
                }
            }
            self.read(names, &mut read_ahead, known).await?;
        }
    }

    /// Reads locks that the script may never use. They stay out of its snapshot until it does, and
    /// one that cannot be read is omitted.
    async fn read_ahead(&self, names: &[&String]) -> Snapshot {
        let reads = names.iter().map(async |&name| {
            let hold = self.caller.read(name).await.ok()?;
            Some((name.clone(), hold))
        });
        join_all(reads).await.into_iter().flatten().collect()
    }

    /// Applies the plan, and returns its reply. Returns `None` if the command must run again.
    async fn commit(
        &mut self,
        plan: DryRun,
        is_last_attempt: bool,
        known: &mut Knowledge,
    ) -> Result<Option<Reply>, Rejection> {
        let DryRun { reply, changes, has_shown_lease } = plan;
        let is_committed = match changes {
            Changes::Nothing => self.confirm_reads(has_shown_lease, known).await,
            Changes::Acquire(locks) => {
                if is_last_attempt {
                    self.prepare_last_acquire(&locks, &reply, known).await;
                }
                self.acquire(&locks, &reply, known).await?
            }
            Changes::Update(holds) => self.update(holds, known).await?,
        };
        Ok(is_committed.then_some(reply))
    }

    /// Adds the locks to the snapshot. Omits a lock that an abandoned acquire may have taken since
    /// the read, so that the next dry run asks for it again.
    async fn read(
        &mut self,
        names: Vec<String>,
        read_ahead: &mut Snapshot,
        known: &mut Knowledge,
    ) -> Result<(), Rejection> {
        check_key_count(known.snapshot.len() + names.len())?;
        self.lock_order.join_queues(&names);

        if !self.pipeline_slot.is_in_scope(&names) {
            self.work.record_key_use(KeyUse::Undeclared);
            self.pipeline_slot.widen_scope(&names)?;
            with_deadline(self.caller.deadline, self.wait_for_earlier_replies()).await?;
            read_ahead.clear();
        }

        let reads = names.iter().map(|name| match read_ahead.remove(name) {
            Some(hold) if !hold.as_ref().is_some_and(may_have_expired) => {
                Either::Left(ready(Ok(hold)))
            }
            _ => Either::Right(self.caller.read(name)),
        });
        let holds = try_join_all(reads).await?;
        for (name, hold) in names.into_iter().zip(holds) {
            let wait = self.lock_order.wait_for_abandoned_acquires(&name, hold.as_ref());
            let is_current = with_deadline(self.caller.deadline, wait).await?;
            if is_current {
                known.record(name, hold);
            }
        }
        Ok(())
    }

    /// Waits for the earlier commands that may release or shorten the locks. Returns false if a
    /// hold must be read again.
    async fn wait_for_earlier_reducers(
        &mut self,
        changes: &Changes,
        known: &mut Knowledge,
    ) -> Result<bool, Rejection> {
        if !changes.is_shortening() {
            self.lock_order.unblock_later_commands();
        }

        let wait = self.lock_order.wait_for_earlier_reducers();
        let mut reduced = with_deadline(self.caller.deadline, wait).await?;

        // Only a lock that was read as held must be read again.
        reduced.retain(|name| known.snapshot.get(name).is_some_and(Option::is_some));
        for name in &reduced {
            Arc::make_mut(&mut known.snapshot).remove(name);
        }
        Ok(reduced.is_empty())
    }

    /// Waits until the command's reply is the next on its connection. Returns false if it
    /// already was.
    async fn wait_for_earlier_replies(&mut self) -> bool {
        if self.pipeline_slot.is_next_to_reply() {
            return false;
        }
        self.admitted.release();
        self.pipeline_slot.wait_for_earlier_replies().await;
        true
    }

    /// Keeps renewing the leases until the command's reply is the next to be written. If a hold is
    /// gone, returns the name of its lock.
    ///
    /// Renewing only at that moment would be simpler, but slow after a stall. Each renewal would
    /// hold up the replies behind it, whose leases would then run low and need renewals too, one
    /// after another.
    async fn renew_until_next_to_reply(
        &mut self,
        leases: &mut [Lease],
    ) -> Result<Option<String>, Rejection> {
        loop {
            let lost = self.caller.confirm(leases).await?;
            if lost.is_some() || self.pipeline_slot.is_next_to_reply() {
                return Ok(lost);
            }

            let Some(due) = leases.iter_mut().map(Lease::expect_renewal).min() else {
                return Ok(None);
            };
            tokio::select! {
                biased;
                _ = self.wait_for_earlier_replies() => {}
                () = sleep_until(due) => {}
            }
        }
    }

    /// For a command that changes nothing: waits for the earlier replies, and checks that its reads
    /// are still valid. A client that reads its own value concludes that it still holds the lock,
    /// so the lease must not have expired during any wait. A `PTTL` (`has_shown_lease`) must be
    /// reduced by the wait. Returns false if the command must run again.
    async fn confirm_reads(&mut self, has_shown_lease: bool, known: &mut Knowledge) -> bool {
        let waited_for_replies = self.wait_for_earlier_replies().await;
        let waited_for_other_commands = self.lock_order.take_has_waited();
        if !waited_for_replies && !waited_for_other_commands {
            return true;
        }

        if known.may_be_outdated() {
            known.snapshot = Arc::default();
            return false;
        }

        if has_shown_lease {
            known.update_remaining_leases();
        }
        !has_shown_lease
    }
}

/// Whether the hold is a Redis client's, and its lease may have expired since it was read.
fn may_have_expired(hold: &Hold) -> bool {
    hold.claim.is_some() && hold.lasts_until <= Instant::now()
}

/// Bounds a wait for earlier commands.
async fn with_deadline<T>(
    deadline: Instant,
    wait: impl Future<Output = T>,
) -> Result<T, Rejection> {
    timeout_at(deadline, wait).await.map_err(|_| {
        Rejection::NoLeader(format!(
            "an earlier command got no response within {PATIENCE:?}; retry, and check `raftlock status`"
        ))
    })
}
