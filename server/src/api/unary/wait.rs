//! `Lock` calls that wait for their lock, while the leader changes or this server stops.
//!
//! The lock table keeps the place of a call for some seconds after its leader is gone. So the server that has the client's call sends it again,
//! to the next leader, where it finds its place. A server that stops has its clients repeat their calls at another one.
//!
//! A client that cannot tell a long wait from a frozen server waits in parts: each call has `answer_ms`, and the next one finds its place.
//!
//! When the client's JWT expires, its call ends with `UNAVAILABLE`, and the place is kept for a retry with a current token.
//! When the client loses its permission, the call ends with `PERMISSION_DENIED`, and gives up its place.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::pin;
use std::time::Duration;

use lock_table::{Command, MidBatchView, RULES_OF_WAITS};
use raftlock_proto::reason;
use raftlock_proto::v1::{LockRequest, LockResponse, OpError};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;
use tonic_types::StatusExt;

use crate::api::edge::{Edge, NoRouteReason, Route};
use crate::api::relay::CallKind;
use crate::api::unary::call_options::{CallOptions, Forwarding};
use crate::api::unary::forward::{BatchRelay, forward};
use crate::auth::{Access, AccessDenied, Guarded, LockScope, Operation, Principal, Requester, VerifiedJwt};
use crate::leader::{OUTCOME_WAIT, status};
use crate::raft::Machine;
use crate::responses::{convert, schedule};

/// How long to look for the next leader. Longer than several elections. Then the client still has time to find its place through another
/// server, which may reach the leader.
const SEARCH_LIMIT: Duration = Duration::from_secs(3);

/// An attempt that lasted so long was with a leader. If it ends, a new search begins.
const SERVED: Duration = Duration::from_secs(1);

/// Pause before the next attempt: the route may still name the old leader.
const PAUSE: Duration = Duration::from_millis(20);

/// How long a call whose token has expired may take to secure its place. Shorter than the margin that clients give a long poll.
const KEEP_PLACE_LIMIT: Duration = Duration::from_secs(1);

/// A `Lock` call that may wait, at the server that has its client.
pub struct WaitingCall {
    pub request: LockRequest,
    /// `None` until this server is a member.
    pub machine: Option<Machine>,
}

impl WaitingCall {
    /// Whether this is a part of a wait, and this server's own table is so.
    fn is_part_and(&self, is_so: impl FnOnce(MidBatchView<'_>) -> bool) -> bool {
        self.request.answer_ms > 0
            && self.machine.as_ref().is_some_and(|machine| machine.read_unsynchronized(is_so))
    }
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
        self.is_part_and(|table| self.command().is_some_and(|command| table.is_repeat(&command)))
    }
}

/// Serves a call with a wait.
///
/// Only a call that does wait counts toward `streams`. So under that quota, a call first tries without waiting if its lock seems
/// available, or if there is no place for it. That also serves every retry of a granted request.
///
/// Cancel safe: dropped, the call gives up its place.
pub async fn lock(
    edge: &Edge,
    requester: &Requester,
    access: &Access,
    call: WaitingCall,
    mut options: CallOptions<'_>,
) -> Result<LockResponse, Status> {
    // Under older rules, the leader may not know the field, and nobody can give up a repeated wait. Clients look for its name in JSON.
    if options.forwarding == Forwarding::Allowed
        && call.is_part_and(|table| table.settings().is_some() && table.rules() < RULES_OF_WAITS)
    {
        return Err(status::invalid(
            // Frozen: released Go, JavaScript and Java clients look for `answerMs` in this message.
            "answer_ms: long polling requires state machine version 2 (`rules` in `raftlock status`); retry without answerMs",
        ));
    }
    let WaitingCall { mut request, machine } = call;
    let id = (&request.client_id, &request.resource_id, &request.request_id);
    let id = (access.limits_streams() && !request.request_id.is_empty())
        .then(|| BuildHasherDefault::<DefaultHasher>::default().hash_one(id));
    let seems_available = access.limits_streams()
        && machine.zip(request.command()).is_some_and(|(machine, command)| {
            !machine.read_unsynchronized(|table| table.would_wait(&command))
        });
    let place = match (!seems_available).then(|| access.place(Operation::Lock, id)) {
        Some(Ok(place)) => place,
        None | Some(Err(_)) => {
            let began = Instant::now();
            let tried = send(edge, &mut LockRequest { wait_ms: 0, ..request.clone() }, options).await?;
            if tried.success || tried.done || tried.holder.is_empty() {
                return Ok(tried);
            }
            options.limit = options.limit.map(|limit| limit.saturating_sub(began.elapsed()));
            request.wait_ms = (request.wait_ms - began.elapsed().as_millis() as i64).max(1);
            let place = access.place(Operation::Lock, id).inspect_err(|refused| access.note(refused));
            place.map_err(|refused| status::access_denied(&refused))?
        }
    };
    let (answer, expiry) = match requester {
        Requester::Trusted => (send(edge, &mut request, options).await?, None),
        Requester::Client(_) => {
            Box::pin(send_while_permitted(edge, requester, &mut request, options)).await?
        }
    };
    if let Some(place) = place.filter(|_| answer.queued) {
        place.reserve_for_next_poll();
    }
    expiry.map_or(Ok(answer), |refused| Err(status::access_denied(&refused)))
}

/// Like [`send_until_expiry`], but also stops waiting when the requester loses its permission.
///
/// The call is then dropped, which abandons only this call. An `Unlock` could release a grant that a retry through another server has
/// already reported to the client.
async fn send_while_permitted(
    edge: &Edge,
    requester: &Requester,
    request: &mut LockRequest,
    options: CallOptions<'_>,
) -> Result<(LockResponse, Option<AccessDenied>), Status> {
    let scope =
        LockRequest { resource_id: request.resource_id.clone(), mode: request.mode, ..Default::default() };
    let waiting = async {
        match requester.jwt() {
            None => Ok((send(edge, request, options).await?, None)),
            Some(jwt) => Box::pin(send_until_expiry(edge, jwt, request, options)).await,
        }
    };
    let refused = tokio::select! {
        biased;
        answer = waiting => return answer,
        refused = requester.refused(&scope) => refused,
    };
    if let Some(batch) = options.batch {
        batch.cancel_calls();
    }
    Err(status::access_denied(&refused))
}

/// Like [`send`], but stops waiting when `jwt` expires. Then it also returns the rejection for the client.
///
/// A call that is merely dropped gives up its place within two seconds, or at once, which is too soon for a client that must reconnect. So
/// the request is first repeated as a long poll that ends immediately. That gives the place a full lease, and makes the lock table ignore
/// the abandon of the first call. If the lock is granted meanwhile, the client gets it.
async fn send_until_expiry(
    edge: &Edge,
    jwt: &VerifiedJwt,
    request: &mut LockRequest,
    options: CallOptions<'_>,
) -> Result<(LockResponse, Option<AccessDenied>), Status> {
    let (mut last_poll, began) = (LockRequest { answer_ms: 1, ..request.clone() }, Instant::now());
    // Stays open until this function returns.
    let mut waiting = pin!(send(edge, request, options));
    let refused = tokio::select! {
        biased;
        answer = &mut waiting => return Ok((answer?, None)),
        refused = jwt.expired() => refused,
    };
    // Without an ID, a retry could not be told from another call of the same owner.
    if last_poll.request_id.is_empty() {
        return Err(status::access_denied(&refused));
    }
    let waited_ms = began.elapsed().as_millis() as i64;
    last_poll.wait_ms = (last_poll.wait_ms - waited_ms).max(1);
    last_poll.schedule = schedule::after(last_poll.schedule, began.elapsed());
    match timeout(KEEP_PLACE_LIMIT, send(edge, &mut last_poll, options)).await {
        Ok(Ok(answer)) if answer.queued => Ok((answer, Some(refused))),
        Ok(Ok(answer)) if answer.success => {
            Ok((LockResponse { message: convert::ACQUIRED.to_owned(), ..answer }, None))
        }
        Ok(Ok(answer)) => Ok((answer, None)),
        Ok(Err(_)) | Err(_) => Err(status::access_denied(&refused)),
    }
}

/// Borrows the request, because every async function that owns it adds two copies to a future that is allocated for each call.
async fn send(
    edge: &Edge,
    request: &mut LockRequest,
    options: CallOptions<'_>,
) -> Result<LockResponse, Status> {
    let Forwarding::Forbidden { away } = options.forwarding else {
        return follow_leaders(edge, request, options).await;
    };
    match edge.route() {
        Route::Here(leader) => leader.lock(request, options.limit, away).await,
        Route::There(relay) => Err(status::not_leader(Some(&relay.leader))),
        Route::Nowhere(why) => Err(why.status()),
    }
}

/// Waits for a lock at the leader, and at those that follow it.
async fn follow_leaders(
    edge: &Edge,
    request: &mut LockRequest,
    options: CallOptions<'_>,
) -> Result<LockResponse, Status> {
    let answer_ms = request.answer_ms;
    // The leader refuses a longer wait. Here it would become a timeout that tonic panics over.
    let wait = Duration::from_millis(request.wait_ms.clamp(0, convert::WAIT_MS_CEILING) as u64);
    let began = Instant::now();
    let end = began + options.limit.unwrap_or(wait + OUTCOME_WAIT);
    let mut route = edge.route();
    if let Route::Nowhere(why) = route {
        return Err(why.status()); // the client has lost nothing, and may find a leader elsewhere at once
    }
    let first_schedule = request.schedule;
    let mut find_by = None;
    loop {
        let tried = Instant::now();
        let answer = lock_at(edge, route, request, end - tried, options.batch).await;
        let now = Instant::now();
        match answer {
            Err(status) if is_without_leader(&status) && now < end => {
                let find_by = match find_by {
                    Some(find_by) if now - tried < SERVED => find_by,
                    _ => *find_by.insert(now + SEARCH_LIMIT),
                };
                sleep(PAUSE).await;
                let found = timeout_at(find_by.min(end), edge.found_leader()).await;
                route = found.map_err(|_| status)?;
            }
            // To the table, the repeat is another call of the same client.
            Ok(answer) if find_by.is_some() && answer.message == convert::ALREADY_HELD => {
                return Ok(LockResponse { message: convert::ACQUIRED.to_owned(), ..answer });
            }
            answer => return answer,
        }
        // Never 0, which would ask whether the lock is free now, and leave the place to nobody.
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
        // If this node stops, it stops leading first, which ends the call.
        Route::Here(leader) => leader.lock(request, Some(limit), Duration::ZERO).await,
        Route::There(relay) => {
            tokio::select! {
                biased;
                answer = Box::pin(forward(relay, batch, CallKind::Wait, request.clone(), Some(limit))) => answer,
                () = edge.stopping() => Err(NoRouteReason::Stopping.status()),
            }
        }
        Route::Nowhere(why) => Err(why.status()),
    }
}

/// Whether a call ended because the leader did, or could not be reached.
fn is_without_leader(status: &Status) -> bool {
    let reason = status.get_details_error_info().map(|info| info.reason).unwrap_or_default();
    [reason::OUTCOME_UNKNOWN, reason::NOT_LEADER, reason::NO_LEADER].contains(&reason.as_str())
}
