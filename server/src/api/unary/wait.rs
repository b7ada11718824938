//! Serves `Lock` calls that wait for their lock, including across leader changes and
//! server shutdowns.
//!
//! The lock table keeps a call's queue position for a few seconds after the leader fails. The
//! server that the client is connected to resends the call to the next leader, where it reclaims
//! that position. A server that shuts down tells its clients to retry on another server.
//!
//! A client that cannot tell a long wait from a frozen server uses long polling: each call returns
//! after `answer_ms`, and the next call continues from the same queue position.
//!
//! If the client's JWT expires, its call fails with `UNAVAILABLE`, and the queue position is kept
//! for a retry with a current JWT. If the client loses its permission, the call fails with
//! `PERMISSION_DENIED` and leaves the queue.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::pin;
use std::time::Duration;

use lock_table::Command;
use raftlock_proto::reason;
use raftlock_proto::v1::{LockRequest, LockResponse, OpError};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;
use tonic_types::StatusExt;

use crate::api::edge::{Edge, NoRouteReason, Route};
use crate::api::relay::CallKind;
use crate::api::unary::call_options::{CallOptions, Forwarding};
use crate::api::unary::forward::{BatchRelay, forward};
use crate::auth::{
    Access, AccessDenied, Guarded, LockScope, Operation, Principal, Requester, VerifiedJwt,
};
use crate::leader::{OUTCOME_WAIT, status};
use crate::raft::Machine;
use crate::responses::{convert, schedule};

/// How long this server looks for the next leader before it fails the call. That allows for several
/// elections. If this server is partitioned, the client still has time to reclaim its queue
/// position through another server.
const SEARCH_LIMIT: Duration = Duration::from_secs(3);

/// An attempt that lasted this long must have reached a leader. If it then fails, [`SEARCH_LIMIT`]
/// starts over.
const SERVED: Duration = Duration::from_secs(1);

/// Pause before the next attempt: the route may still name the old leader.
const PAUSE: Duration = Duration::from_millis(20);

/// The timeout of the last poll, which [`send_until_expiry`] sends to keep the queue position. It
/// is short, so that the client gets a response before it gives up on its own call.
const KEEP_POSITION_LIMIT: Duration = Duration::from_secs(1);

/// A `Lock` call that may wait, on the server that its client is connected to.
pub struct WaitingCall {
    pub request: LockRequest,
    /// This server's state machine. `None` until the server belongs to a cluster.
    pub machine: Option<Machine>,
    /// Whether the client knows the request ID, and so can reclaim its queue position.
    pub can_retry: bool,
}

impl Guarded for WaitingCall {
    fn operation(&self) -> Operation {
        self.request.operation()
    }

    fn scope(&self) -> LockScope<'_> {
        self.request.scope()
    }

    fn bind(&mut self, principal: &Principal) -> Result<(), AccessDenied> {
        self.request.bind(principal)
    }

    fn command(&self) -> Option<Command> {
        self.request.command()
    }

    fn unless_repeated(&mut self) -> Option<&mut Option<OpError>> {
        self.request.unless_repeated()
    }

    fn is_continuation(&self) -> bool {
        let is_long_poll = self.request.answer_ms > 0;
        is_long_poll
            && self.machine.as_ref().zip(self.command()).is_some_and(|(machine, command)| {
                machine.read_unsynchronized(|table| table.is_repeat(&command))
            })
    }
}

/// Serves a `Lock` call with a positive `wait_ms`.
///
/// A call needs a slot in its principal's `streams` quota only if it actually waits. So if that
/// quota is set, the call first tries to acquire the lock without waiting in two cases:
///
/// - The lock seems available, so that no slot is likely to be needed.
/// - No slot is free. The call must still succeed if it is a retry and the client already holds
///   the lock.
///
/// Cancel safe: dropping the future gives up the queue position.
pub async fn lock(
    edge: &Edge,
    requester: &Requester,
    access: &Access,
    call: WaitingCall,
    mut options: CallOptions<'_>,
) -> Result<LockResponse, Status> {
    let WaitingCall { mut request, machine, can_retry } = call;
    let id = (&request.client_id, &request.resource_id, &request.request_id);
    let id = (access.limits_streams() && can_retry)
        .then(|| BuildHasherDefault::<DefaultHasher>::default().hash_one(id));
    let seems_available = access.limits_streams()
        && machine.zip(request.command()).is_some_and(|(machine, command)| {
            !machine.read_unsynchronized(|table| table.would_wait(&command))
        });

    let slot = match (!seems_available).then(|| access.place(Operation::Lock, id)) {
        Some(Ok(slot)) => slot,
        None | Some(Err(_)) => {
            let began = Instant::now();
            let tried =
                send(edge, &mut LockRequest { wait_ms: 0, ..request.clone() }, options).await?;
            if tried.success || tried.done || tried.holder.is_empty() {
                return Ok(tried);
            }
            options.limit = options.limit.map(|limit| limit.saturating_sub(began.elapsed()));
            request.wait_ms = (request.wait_ms - began.elapsed().as_millis() as i64).max(1);
            let slot = access.place(Operation::Lock, id).inspect_err(|denial| access.note(denial));
            slot.map_err(|denial| status::access_denied(&denial))?
        }
    };

    let (response, expiry) = match requester {
        Requester::Trusted => (send(edge, &mut request, options).await?, None),
        Requester::Client(_) => {
            Box::pin(send_while_permitted(edge, requester, &mut request, can_retry, options))
                .await?
        }
    };

    if let Some(slot) = slot
        && response.queued
    {
        slot.reserve_for_next_poll();
    }
    expiry.map_or(Ok(response), |denial| Err(status::access_denied(&denial)))
}

/// Like [`send_until_expiry`], but also stops waiting when the requester loses its permission.
///
/// In that case the call is dropped, which does not affect any retry of the same request. Sending
/// an `Unlock` instead would be unsafe: it could release a lock that the client has meanwhile
/// acquired by retrying through another server.
async fn send_while_permitted(
    edge: &Edge,
    requester: &Requester,
    request: &mut LockRequest,
    can_retry: bool,
    options: CallOptions<'_>,
) -> Result<(LockResponse, Option<AccessDenied>), Status> {
    let scope = LockRequest {
        resource_id: request.resource_id.clone(),
        mode: request.mode,
        ..Default::default()
    };
    let waiting = async {
        match requester.jwt() {
            None => Ok((send(edge, request, options).await?, None)),
            Some(jwt) => Box::pin(send_until_expiry(edge, jwt, request, can_retry, options)).await,
        }
    };

    let denial = tokio::select! {
        biased;
        response = waiting => return response,
        denial = requester.refused(&scope) => denial,
    };

    if let Some(batch) = options.batch {
        batch.cancel_calls();
    }
    Err(status::access_denied(&denial))
}

/// Like [`send`], but stops waiting when `jwt` expires. In that case it also returns the error for
/// the client.
///
/// The client needs time to reconnect with a new JWT, but a dropped call loses its queue position
/// within two seconds. So before the call is dropped, the request is sent once more, as a long poll
/// that returns immediately. This last poll renews the lease of the queue position. It also
/// supersedes the first call, so the lock table ignores that call's cancellation. If the last poll
/// is granted the lock, the client gets the grant instead of the error.
async fn send_until_expiry(
    edge: &Edge,
    jwt: &VerifiedJwt,
    request: &mut LockRequest,
    can_retry: bool,
    options: CallOptions<'_>,
) -> Result<(LockResponse, Option<AccessDenied>), Status> {
    let mut last_poll = LockRequest { answer_ms: 1, ..request.clone() };
    let began = Instant::now();

    // The first call stays open until this function returns.
    let mut waiting = pin!(send(edge, request, options));
    let denial = tokio::select! {
        biased;
        response = &mut waiting => return Ok((response?, None)),
        denial = jwt.expired() => denial,
    };

    // Nobody would reclaim the queue position.
    if !can_retry {
        return Err(status::access_denied(&denial));
    }

    let waited_ms = began.elapsed().as_millis() as i64;
    last_poll.wait_ms = (last_poll.wait_ms - waited_ms).max(1);
    last_poll.schedule = schedule::after(last_poll.schedule, began.elapsed());
    match timeout(KEEP_POSITION_LIMIT, send(edge, &mut last_poll, options)).await {
        Ok(Ok(response)) if response.queued => Ok((response, Some(denial))),
        Ok(Ok(response)) if response.success => {
            Ok((LockResponse { message: convert::ACQUIRED.to_owned(), ..response }, None))
        }
        Ok(Ok(response)) => Ok((response, None)),
        Ok(Err(_)) | Err(_) => Err(status::access_denied(&denial)),
    }
}

/// Sends the request to the leader. The request is borrowed to keep the future small: each nested
/// async function that took it by value would store two more copies.
async fn send(
    edge: &Edge,
    request: &mut LockRequest,
    options: CallOptions<'_>,
) -> Result<LockResponse, Status> {
    let Forwarding::Forbidden { grace } = options.forwarding else {
        return follow_leaders(edge, request, options).await;
    };
    match edge.route() {
        Route::Here(leader) => leader.lock(request, options.limit, grace).await,
        Route::There(relay) => Err(status::not_leader(Some(&relay.leader))),
        Route::Nowhere(why) => Err(why.status()),
    }
}

/// Waits for a lock on the current leader, and resends the request to each new leader.
async fn follow_leaders(
    edge: &Edge,
    request: &mut LockRequest,
    options: CallOptions<'_>,
) -> Result<LockResponse, Status> {
    let answer_ms = request.answer_ms;
    // The leader rejects longer waits. Clamp the value here too, because tonic panics on an
    // excessive timeout.
    let wait = Duration::from_millis(request.wait_ms.clamp(0, convert::WAIT_MS_CEILING) as u64);
    let began = Instant::now();
    let end = began + options.limit.unwrap_or(wait + OUTCOME_WAIT);

    let mut route = edge.route();
    if let Route::Nowhere(why) = route {
        // The client has no queue position to lose, and can try another server immediately.
        return Err(why.status());
    }

    let first_schedule = request.schedule;
    let mut find_by = None;
    loop {
        let tried = Instant::now();
        let response = lock_at(edge, route, request, end - tried, options.batch).await;
        let now = Instant::now();

        match response {
            Err(status) if is_without_leader(&status) && now < end => {
                let find_by = match find_by {
                    Some(find_by) if now - tried < SERVED => find_by,
                    _ => *find_by.insert(now + SEARCH_LIMIT),
                };
                sleep(PAUSE).await;
                let found = timeout_at(find_by.min(end), edge.wait_for_leader()).await;
                route = found.map_err(|_| status)?;
            }
            // An earlier attempt acquired the lock, so the resent request reports "already held".
            // The client knows nothing of these attempts, and expects "acquired".
            Ok(response) if find_by.is_some() && response.message == convert::ALREADY_HELD => {
                return Ok(LockResponse { message: convert::ACQUIRED.to_owned(), ..response });
            }
            response => return response,
        }

        // Keep `wait_ms` positive. With 0, the call would return immediately, while the earlier
        // attempt stayed in the queue.
        if !wait.is_zero() {
            request.wait_ms = wait.saturating_sub(began.elapsed()).as_millis().max(1) as i64;
        }
        request.schedule = schedule::after(first_schedule, began.elapsed());
        if answer_ms > 0 {
            request.answer_ms = (answer_ms - began.elapsed().as_millis() as i64).max(1);
        }
    }
}

async fn lock_at(
    edge: &Edge,
    route: Route,
    request: &LockRequest,
    limit: Duration,
    batch: Option<&BatchRelay>,
) -> Result<LockResponse, Status> {
    match route {
        // No need to watch for shutdown: a stopping server steps down first, which fails the call.
        Route::Here(leader) => leader.lock(request, Some(limit), Duration::ZERO).await,
        Route::There(relay) => {
            tokio::select! {
                biased;
                response = Box::pin(
                    forward(relay, batch, CallKind::Wait, request.clone(), Some(limit))
                ) => response,
                () = edge.stopping() => Err(NoRouteReason::Stopping.status()),
            }
        }
        Route::Nowhere(why) => Err(why.status()),
    }
}

/// Whether a call failed because the leader stepped down or was unreachable.
fn is_without_leader(status: &Status) -> bool {
    let reason = status.get_details_error_info().map(|info| info.reason).unwrap_or_default();
    [reason::OUTCOME_UNKNOWN, reason::NOT_LEADER, reason::NO_LEADER].contains(&reason.as_str())
}
