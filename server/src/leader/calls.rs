//! Unary calls, executed on the leader. `Lock`, which can wait, is in `lock_call.rs`.

use std::time::Duration;

use lock_table::{
    Command, ContentionKind, LockMode, LockTable, MidBatchView, Outcome, RevokedHold, Token,
};
use raftlock_proto::v1;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use super::linger::may_linger;
use super::rejected::Rejected;
use super::{Conditions, LargeReads, LocalLeader};
use crate::leader::status;
use crate::proposer::{CommandClass, CommandRejected};
use crate::responses::convert;
use crate::responses::streams::{CallResult, Caller, Origin};
use crate::system::wakeups;

/// How long a call without a deadline waits for its outcome, in addition to the time that it asked
/// to wait for the lock.
pub const OUTCOME_WAIT: Duration = Duration::from_secs(10);

/// The maximum number of holders, and of waiters, in one GetLock response.
const VIEW_MAX: usize = 1_000;

/// A GetLock response with at most this many holders and waiters does not count as a large read.
const SMALL_VIEW_MAX: usize = 16;

/// Default page size of ListLocks.
const PAGE_DEFAULT: u32 = 100;

/// Largest page size of ListLocks.
const PAGE_MAX: u32 = 1_000;

/// The maximum number of locks scanned per page when listing by holder, so that the table is locked
/// for less than 2 ms.
const SCANNED_MAX: usize = 4_000;

/// The maximum number of holders, and of waiters, per lock in a ListLocks response with
/// `waited_for`.
const LISTED_PER_LOCK_MAX: usize = 16;

impl LocalLeader {
    pub async fn unlock(
        &self,
        request: v1::UnlockRequest,
        limit: Option<Duration>,
    ) -> Result<v1::UnlockResponse, Status> {
        let me = request.client_id.clone();
        let is_done = request.keep_ms != 0;
        let command = convert::unlock_command(request).map_err(status::rejected)?;
        let (success, message) = match self.propose(command, limit).await? {
            CallResult::Outcome(Outcome::Unlocked { .. }) if is_done => {
                (true, "Work finished".to_owned())
            }
            CallResult::Outcome(Outcome::Unlocked { .. }) => (true, "Lock released".to_owned()),
            CallResult::Outcome(Outcome::UnaryNotHolder { holder }) => {
                (false, not_held(&me, holder.as_ref()))
            }
            other => return Err(unexpected("Unlock", other)),
        };
        Ok(v1::UnlockResponse { success, message })
    }

    pub async fn renew(
        &self,
        request: v1::RenewRequest,
        limit: Option<Duration>,
    ) -> Result<v1::RenewResponse, Status> {
        let me = request.client_id.clone();
        let command = convert::renew_command(request).map_err(status::rejected)?;

        match self.propose(command, limit).await? {
            CallResult::Outcome(Outcome::Renewed { remaining_ms, version, .. }) => {
                Ok(v1::RenewResponse {
                    success: true,
                    message: "Lock renewed".to_owned(),
                    remaining_ms: convert::clamp(remaining_ms),
                    lease_version: version.get(),
                    ..Default::default()
                })
            }
            CallResult::Outcome(Outcome::UnaryNotHolder { holder }) => Ok(v1::RenewResponse {
                message: not_held(&me, holder.as_ref()),
                ..Default::default()
            }),
            CallResult::Outcome(Outcome::Revoked(hold)) => Ok(v1::RenewResponse {
                success: false,
                message: format!("Lock not renewed: {}", revoked(&hold)),
                remaining_ms: convert::clamp(hold.ends_in_ms),
                revoked_by: hold.revocation.by.to_string(),
                revoked_reason: hold
                    .revocation
                    .reason
                    .as_ref()
                    .map(ToString::to_string)
                    .unwrap_or_default(),
                lease_version: 0,
            }),
            other => Err(unexpected("Renew", other)),
        }
    }

    pub async fn annotate(
        &self,
        request: v1::AnnotateRequest,
        limit: Option<Duration>,
    ) -> Result<v1::AnnotateResponse, Status> {
        let command = convert::unary_annotate_command(request).map_err(status::rejected)?;
        let (success, message) = match self.propose(command, limit).await? {
            CallResult::Outcome(Outcome::Annotated { .. }) => (true, "Metadata updated"),
            CallResult::Outcome(Outcome::UnaryNotHolder { .. }) => (false, "Lock not held by you"),
            other => return Err(unexpected("Annotate", other)),
        };
        Ok(v1::AnnotateResponse { success, message: message.to_owned() })
    }

    pub async fn revoke(
        &self,
        request: v1::RevokeRequest,
        limit: Option<Duration>,
    ) -> Result<v1::RevokeResponse, Status> {
        let command = convert::revoke_command(request).map_err(status::rejected)?;
        match self.propose(command, limit).await? {
            CallResult::Outcome(Outcome::Revoked(hold)) => Ok(v1::RevokeResponse {
                success: true,
                message: "Lock revoked".to_owned(),
                ends_in_ms: convert::clamp(hold.ends_in_ms),
                holder: hold.owner.to_string(),
            }),
            CallResult::Outcome(Outcome::UnaryNotHolder { holder }) => {
                let now = holder.as_ref().map_or("it is free".to_owned(), convert::in_words);
                Ok(v1::RevokeResponse {
                    message: format!("Nobody holds the lock under this token: {now}"),
                    holder: holder.map(|holder| holder.owner.to_string()).unwrap_or_default(),
                    ..Default::default()
                })
            }
            other => Err(unexpected("Revoke", other)),
        }
    }

    pub async fn get(&self, request: v1::GetLockRequest) -> Result<v1::GetLockResponse, Status> {
        let name = convert::name(&request.resource_id).map_err(status::rejected)?;
        self.read_point().await?;

        let machine = self.raft.machine();
        let token = Token::new(request.fencing_token);
        let read = |table: &LockTable, max| {
            let view = match request.fencing_token {
                0 => table.get_after(
                    name.as_str(),
                    Token::new(request.holders_after),
                    request.waiters_after,
                    max,
                ),
                _ => table.get_under(name.as_str(), token),
            };
            let dated = view
                .holders
                .first()
                .filter(|holder| request.with_ages && holder.mode == LockMode::Exclusive);
            let dated =
                dated.map(|holder| (holder.token, table.lease_version(&name, holder.token)));
            (view, dated)
        };

        // Try a small read first, so that most locks avoid the queue of large reads.
        let (mut view, mut dated) = machine.read(|table| read(table, SMALL_VIEW_MAX + 1)).await;
        if view.holders.len().max(view.waiters.len()) > SMALL_VIEW_MAX {
            (view, dated) =
                self.large_read(&self.large_gets, |table| read(table, VIEW_MAX)).await?;
        }

        let mut response = convert::lock_view(&name, view);
        if let Some((holder, (token, version))) = response.holders.first_mut().zip(dated) {
            holder.ages = Some(v1::HoldAges {
                grant_ms: machine.ages().of_token(token).as_millis() as i64,
                lease_version: version.get(),
                lease_version_ms: machine.ages().of_lease_version(version).as_millis() as i64,
            });
        }
        Ok(response)
    }

    pub async fn list(
        &self,
        request: v1::ListLocksRequest,
    ) -> Result<v1::ListLocksResponse, Status> {
        let size = match request.page_size {
            0 => PAGE_DEFAULT,
            size if size <= PAGE_MAX => size,
            _ => return Err(status::invalid(format!("page_size: must be at most {PAGE_MAX}"))),
        };
        if request.waited_for {
            return self.list_waited_for(request, size as usize).await;
        }

        let summary = if request.with_marks {
            convert::lock_summary_with_mark
        } else {
            convert::lock_summary
        };
        let after = Some(request.page_token.as_str()).filter(|token| !token.is_empty());
        self.read_point().await?;

        if !request.holder.is_empty() {
            let read = |table: &LockTable| {
                table.list_held_by(&request.holder, &request.prefix, after, SCANNED_MAX)
            };
            let (found, last) = self.large_read(&self.listings, read).await?;

            let (found, last) = match found.get(size as usize) {
                Some(_) => (
                    &found[..size as usize],
                    found.get(size as usize - 1).map(|line| line.name.clone()),
                ),
                None => (&found[..], last),
            };

            let locks =
                convert::that_fit(found.iter().cloned().map(summary), convert::RESPONSE_BYTES_MAX);
            let next_page_token = match locks.last() {
                Some(last) if locks.len() < found.len() => last.resource_id.clone(),
                _ => last.map(|name| name.to_string()).unwrap_or_default(),
            };
            return Ok(v1::ListLocksResponse { locks, next_page_token });
        }

        let page = self
            .large_read(&self.listings, |table| table.list(&request.prefix, after, size as usize))
            .await?;
        let found = page.len();
        let summaries = page.into_iter().map(summary);
        let locks = convert::that_fit(summaries, convert::RESPONSE_BYTES_MAX);
        let more = found == size as usize || locks.len() < found;
        let next_page_token = match locks.last() {
            Some(last) if more => last.resource_id.clone(),
            _ => String::new(),
        };
        Ok(v1::ListLocksResponse { locks, next_page_token })
    }

    async fn list_waited_for(
        &self,
        request: v1::ListLocksRequest,
        size: usize,
    ) -> Result<v1::ListLocksResponse, Status> {
        if !request.holder.is_empty() {
            return Err(status::invalid("holder: cannot be combined with waited_for"));
        }
        let after = match &*request.page_token {
            "" => None,
            token => Some(
                convert::waited_for_cursor(token)
                    .ok_or_else(|| status::invalid("page_token: not valid for this listing"))?,
            ),
        };

        self.read_point().await?;
        let read =
            |table: &LockTable| table.waited_for(&request.prefix, after, size, LISTED_PER_LOCK_MAX);
        let (found, next) = self.large_read(&self.listings, read).await?;

        let lines =
            found.iter().map(|(cursor, view)| convert::waited_for(&cursor.name, view.clone()));
        let locks = convert::that_fit(lines, convert::RESPONSE_BYTES_MAX);
        let next = if locks.len() < found.len() {
            found.get(locks.len() - 1).map(|(cursor, _)| cursor)
        } else {
            next.as_ref()
        };
        Ok(v1::ListLocksResponse {
            locks,
            next_page_token: next.map(convert::waited_for_token).unwrap_or_default(),
        })
    }

    /// Returns the log index that a server must apply so that a read sees every write acknowledged
    /// before this call.
    pub async fn read_index(&self) -> Result<u64, Status> {
        self.read_point().await?;
        Ok(self.raft.machine().read_at(|_, index| index).await)
    }

    async fn large_read<T>(
        &self,
        queue: &LargeReads,
        read: impl FnOnce(&LockTable) -> T,
    ) -> Result<T, Status> {
        let timed = |table: &LockTable| {
            let began = Instant::now();
            (read(table), began.elapsed())
        };
        queue.run(self.raft.machine().read(timed)).await
    }

    async fn read_point(&self) -> Result<(), Status> {
        let leadership = self.raft.leadership();
        let read = self.raft.read_point().await;
        read.map_err(|error| status::read_failed(&error, leadership.borrow().leader.as_ref()))
    }

    async fn propose(
        &self,
        mut command: Command,
        limit: Option<Duration>,
    ) -> Result<CallResult, Status> {
        let (sender, outcome) = oneshot::channel();
        let origin = Origin::Call(Caller { result_sender: sender, queued: None });

        let class =
            self.admit(&command, Conditions::default()).map_err(|why| self.status_of(why))?;
        let origin = self
            .within_quota(&mut command, origin)
            .map_err(|over| self.status_of(self.reject(over)))?;
        self.submit_call(command, origin, class).map_err(|why| self.status_of(why))?;

        let settled =
            tokio::time::timeout(limit.unwrap_or(OUTCOME_WAIT), self.settled(outcome)).await;
        settled.unwrap_or_else(|_| Err(status::outcome_unknown()))
    }

    /// Queues a command for the proposer. Some commands *linger*: they wait briefly in the queue,
    /// to share a commit with later ones.
    ///
    /// Besides the commands in `linger.rs`, a release lingers if a `Lock` call is next in line for
    /// the lock. That call must confirm its grant by proposing its command again, which would
    /// normally take a second commit. `UpNext` tells the call to propose now, so that the release
    /// and the confirmation share one commit. If the call is not granted the lock after all, its
    /// command is an ordinary retry.
    pub(super) fn submit_call(
        &self,
        command: Command,
        origin: Origin,
        class: CommandClass,
    ) -> Result<(), CommandRejected> {
        let read =
            |table: MidBatchView<'_>| (may_linger(table, &command), table.successor(&command));
        let (can_wait, successor) = self.raft.machine().read_unsynchronized(read);
        let next = successor.and_then(|session| self.streams.unpark_only_call(session));

        let taken = match can_wait || next.is_some() {
            true => self.proposer.submit_lingering(command, origin, class),
            false => self.proposer.submit(command, origin, class),
        };

        if let Some(next) = next {
            let _ = next.result_sender.send(CallResult::UpNext);
        }
        taken
    }

    pub(super) async fn settled(
        &self,
        outcome: oneshot::Receiver<CallResult>,
    ) -> Result<CallResult, Status> {
        match wakeups::batched(outcome).await {
            Ok(CallResult::Outcome(Outcome::Rejected(rejection))) => {
                Err(status::rejected(rejection))
            }
            Ok(CallResult::NotProposed) => Err(self.status_of(Rejected::NotLeader)),
            Ok(CallResult::Unknown) | Err(_) => Err(status::outcome_unknown()),
            Ok(result) => Ok(result),
        }
    }
}

pub(super) fn revoked(hold: &RevokedHold) -> String {
    format!(
        "revoked by {}; your hold ends in {} ms",
        convert::by_whom(&hold.revocation),
        hold.ends_in_ms
    )
}

fn not_held(me: &str, holder: Option<&lock_table::Contention>) -> String {
    match holder {
        Some(holder) if holder.owner.as_str() == me && holder.kind != ContentionKind::Done => {
            format!(
                "Lock not held by you: {}, by another grant: of another token, or of a session (`raftlock run`, the SDK)",
                convert::in_words(holder)
            )
        }
        Some(holder) => format!("Lock not held by you: {}", convert::in_words(holder)),
        None => "Lock not held by you: it is free".to_owned(),
    }
}

pub(super) fn unexpected(call: &str, result: CallResult) -> Status {
    Status::internal(format!("unexpected result for {call}: {result:?}"))
}
