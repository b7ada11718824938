//! The unary `Lock` call on the leader: proposes its command, waits for the lock, and builds
//! the response.

use std::time::Duration;

use lock_table::{
    CallId, Command, ContentionKind, EndCause, Event as TableEvent, Outcome, RenewalNumber,
    SessionId,
};
use raftlock_proto::v1;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::abandon::{Abandon, WaitKind, is_from_gateway};
use super::calls::{OUTCOME_WAIT, revoked, unexpected};
use super::{Conditions, LocalLeader, status};
use crate::proposer::CommandClass;
use crate::raft::random_u64;
use crate::responses::streams::{CallResult, Caller, Origin};
use crate::responses::{convert, schedule};

/// What a `Lock` call does after the lock table has reported on its command.
enum LockStep {
    Respond(v1::LockResponse),
    /// Propose the command again, with the remaining wait time, but at least `wait_ms_min`.
    ProposeAgain {
        wait_ms_min: i64,
    },
}

impl LocalLeader {
    /// Executes a `Lock` call. If the future is dropped, the lock or queue position is released,
    /// unless the caller retries within `grace`. For long polls and the Redis gateway, see
    /// `abandon.rs`.
    pub async fn lock(
        &self,
        request: &v1::LockRequest,
        limit: Option<Duration>,
        grace: Duration,
    ) -> Result<v1::LockResponse, Status> {
        let wait = Duration::from_millis(request.wait_ms.max(0) as u64);
        let limit = limit.unwrap_or(OUTCOME_WAIT + wait);

        let kind = if request.answer_ms > 0 { WaitKind::LongPoll } else { WaitKind::Whole };
        let mut abandon =
            Abandon::new(&self.proposer, &self.waits, (!wait.is_zero()).then_some(kind), grace);
        if is_from_gateway(request) {
            abandon.disarm();
        }

        let response =
            tokio::time::timeout(limit, self.lock_or_wait(request, wait, &mut abandon)).await;
        abandon.skip_delay();
        let response = response.map_err(|_| status::outcome_unknown())?;
        let response = response.map_err(|error| self.with_wait_limit(error, wait))?;
        abandon.disarm();
        Ok(response)
    }

    /// If the call was rejected as invalid and its wait exceeds the limit, names that limit.
    fn with_wait_limit(&self, error: Status, wait: Duration) -> Status {
        if error.code() != Code::InvalidArgument {
            return error;
        }

        let configured = self
            .raft
            .machine()
            .read_unsynchronized(|table| Some(table.settings()?.limits.wait_ms_max));
        let limit = configured.unwrap_or(u64::MAX).min(convert::WAIT_MS_CEILING as u64);
        if wait > Duration::from_millis(limit) {
            status::wait_too_long(&error, limit)
        } else {
            error
        }
    }

    /// Proposes the command, and proposes it again with the remaining wait time in two cases:
    ///
    /// - The lock was granted after a wait. Such a grant has a short lease, because its caller may
    ///   be gone. The second command confirms that the caller is still there, and sets the full
    ///   TTL. [`submit_call`](Self::submit_call) lets that command share the commit of the grant.
    /// - The lock table dropped the waiter although the caller is still connected, for example
    ///   because the lease of its queue position expired. The second command rejoins the queue.
    async fn lock_or_wait(
        &self,
        request: &v1::LockRequest,
        wait: Duration,
        abandon: &mut Abandon<'_>,
    ) -> Result<v1::LockResponse, Status> {
        let started = Instant::now();
        let call = CallId::new(random_u64());
        let poll = (request.answer_ms > 0).then(|| Duration::from_millis(request.answer_ms as u64));
        let mut wait_ms = request.wait_ms;
        let mut waited = Duration::ZERO;

        loop {
            let schedule = schedule::after(request.schedule, waited);
            let attempt = v1::LockRequest { wait_ms, schedule, ..request.clone() };
            let command =
                convert::lock_command(attempt, self.default_ttl, call).map_err(status::rejected)?;

            let (sender, outcome) = oneshot::channel();
            let (queued, session) = (wait_ms > 0).then(oneshot::channel).unzip();
            let is_first = !abandon.has_proposed();
            let class = is_first.then(|| self.admit(&command, conditions(request)));
            let class = class.transpose().map_err(|why| self.status_of(why))?;
            let caller = Caller { result_sender: sender, queued };
            if let Some(blocked) = self.submit_lock(command, caller, class, call, abandon).await? {
                return Ok(blocked);
            }

            let result = tokio::select! {
                biased;
                result = self.settled(outcome) => result,
                Some(session) = queued_at(poll.map(|poll| started + poll), session) => {
                    return Ok(self.keep_queue_position(session))
                }
            };
            if result.is_err() && is_first {
                abandon.disarm(); // There is nothing to release.
            }

            waited = started.elapsed();
            match next_step(result?, poll.is_some())? {
                LockStep::Respond(response) => return Ok(response),
                LockStep::ProposeAgain { wait_ms_min } => {
                    wait_ms = wait_ms_min.max(wait.saturating_sub(waited).as_millis() as i64)
                }
            }
        }
    }

    /// Checks quotas, and queues the command for the proposer. `class` selects the overload limit
    /// that applies to a call's first command. It is `None` when the call proposes its
    /// command again.
    ///
    /// Returns a "not acquired" response instead of an error if the command exceeds a quota but
    /// could not have been granted anyway.
    async fn submit_lock(
        &self,
        mut command: Command,
        caller: Caller,
        class: Option<CommandClass>,
        call: CallId,
        abandon: &mut Abandon<'_>,
    ) -> Result<Option<v1::LockResponse>, Status> {
        let Command::UnaryLock { owner, name, request_id, .. } = &command else {
            unreachable!("a Lock call proposes only UnaryLock commands")
        };
        let owner = owner.clone();
        let name = name.clone();
        let request_id = request_id.clone();

        // Check quotas even when proposing again: if the table has dropped the waiter, the command
        // is a new request.
        let origin = match self.within_quota(&mut command, Origin::Call(caller)) {
            Ok(origin) => origin,
            Err(over) => {
                return match Box::pin(self.blocked_anyway(&[&command])).await.pop().flatten() {
                    Some(contention) => {
                        Ok(Some(convert::not_acquired("Lock not acquired", Some(&contention))))
                    }
                    None => Err(self.status_of(self.reject(over))),
                };
            }
        };

        match class {
            Some(class) => {
                self.submit_call(command, origin, class).map_err(|why| self.status_of(why))?;
                abandon.proposed(owner, name, request_id, call);
            }
            None => self.proposer.follow_up(command, origin).map_err(|why| self.status_of(why))?,
        }
        Ok(None)
    }

    /// Ends one long poll: responds that the request is still queued. The lock table keeps each
    /// waiter in a session with a lease. This renews that lease, so that the caller has time to
    /// poll again.
    fn keep_queue_position(&self, session: SessionId) -> v1::LockResponse {
        // The renewal number is arbitrary, because only session streams use it.
        self.proposer.renew(vec![session], RenewalNumber::new(1), None);
        let message = "Lock not acquired yet: repeat the call to keep your place".to_owned();
        v1::LockResponse { queued: true, message, ..Default::default() }
    }
}

fn conditions(request: &v1::LockRequest) -> Conditions {
    Conditions { unless_repeated: request.unless_repeated.clone(), is_job: request.marks_done }
}

fn next_step(result: CallResult, is_long_poll: bool) -> Result<LockStep, Status> {
    Ok(LockStep::Respond(match result {
        CallResult::Outcome(Outcome::Granted { token, remaining_ms, version, .. }) => {
            convert::acquired(convert::ACQUIRED, token, remaining_ms, version)
        }
        CallResult::Outcome(Outcome::AlreadyHeld { token, remaining_ms, version }) => {
            convert::acquired(convert::ALREADY_HELD, token, remaining_ms, version)
        }
        // The client has canceled the wait, so this poll must not queue again.
        CallResult::Parked(TableEvent::SessionEnded { cause: EndCause::Closed, .. })
            if is_long_poll =>
        {
            convert::not_acquired("Lock not acquired: the wait was given up", None)
        }
        // This call is next in line, and the holder's release is about to be committed. Keep
        // `wait_ms` positive, so that the call keeps waiting if it is not granted the lock
        // after all.
        CallResult::UpNext => return Ok(LockStep::ProposeAgain { wait_ms_min: 1 }),
        CallResult::Parked(TableEvent::Granted { .. } | TableEvent::SessionEnded { .. }) => {
            return Ok(LockStep::ProposeAgain { wait_ms_min: 0 });
        }
        CallResult::Outcome(Outcome::UnaryRefused { contention }) => {
            convert::not_acquired("Lock not acquired", Some(&contention))
        }
        CallResult::Outcome(Outcome::Queued { place, .. }) => {
            let why = format!("Lock not acquired: an earlier call of yours waits in place {place}");
            convert::not_acquired(&why, None)
        }
        CallResult::Parked(TableEvent::WaitEnded { contention, .. }) => {
            let is_done = contention.as_ref().is_some_and(|why| why.kind == ContentionKind::Done);
            let what = if is_done { "Lock not acquired" } else { "Lock not acquired in time" };
            convert::not_acquired(what, contention.as_ref())
        }
        CallResult::Outcome(Outcome::Revoked(hold)) => {
            convert::not_acquired(&format!("Lock not acquired: {}", revoked(&hold)), None)
        }
        other => return Err(unexpected("Lock", other)),
    }))
}

/// Waits until the request is queued and `end` has passed, and returns the request's session.
/// Returns `None` if the request is never queued or `end` is `None`.
async fn queued_at(
    end: Option<Instant>,
    queued: Option<oneshot::Receiver<SessionId>>,
) -> Option<SessionId> {
    let end = end?;
    let session = queued?.await.ok()?;
    tokio::time::sleep_until(end).await;
    Some(session)
}
