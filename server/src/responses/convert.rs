//! Converts between protobuf messages and the lock table's types. This is the only module that maps
//! the `resource_id` and `client_id` of unary calls to a lock name and an owner.
//!
//! Requests are checked here for errors that do not depend on the cluster: invalid text, fixed
//! bounds and conflicting fields. The cluster's configured limits are checked when the command is
//! applied, because only then are they the same on all servers.

use std::collections::BTreeMap;
use std::time::Duration;

use lock_table::{
    CallId, Command, Contention, ContentionKind, Event as TableEvent, HolderView, LeaseVersion,
    LockMode, LockView, Metadata, Name, NameList, Outcome, Owner, Rejection, ReleaseCause,
    RenewalNumber, RequestId, RevocationCause, RevokeReason, RevokedHold, Secret, SessionId,
    Ticket, Token, Ttl, Wait, WaitedForPlace,
};
use prost::Message;
use raftlock_proto::limits::{KEEP_MAX, KEEP_MIN, METADATA_BYTES_MAX, NAMES_MAX, TTL_MAX, TTL_MIN};
use raftlock_proto::reason;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::ticket_outcome::Outcome as WireOutcome;
use raftlock_proto::v1::{self, acquire, contention, finished, session_lost};

use super::schedule;
use super::stream_event::{StreamEvent, entries};

/// The maximum `wait_ms` of a unary call.
pub const WAIT_MS_CEILING: i64 = 600_000;

/// The maximum size of the response to a read. gRPC clients accept 4 MiB by default, and the SDK
/// accepts 512 KiB.
pub const RESPONSE_BYTES_MAX: usize = 256 * 1024;

/// The overhead of embedding one message in another: its tag and length.
pub const FRAME_BYTES: usize = 4;

/// The result of validating a request or field. The error does not depend on the state of
/// the cluster.
pub type Checked<T> = Result<T, Rejection>;

fn invalid(field: &'static str, problem: impl Into<String>) -> Rejection {
    Rejection::InvalidArgument { field, problem: problem.into() }
}

/// Replaces the field name in a validation error with the name that unary calls use.
fn renamed<T>(checked: Checked<T>, field: &'static str) -> Checked<T> {
    checked.map_err(|rejection| match rejection {
        Rejection::InvalidArgument { problem, .. } => Rejection::InvalidArgument { field, problem },
        other => other,
    })
}

// ------------------------------------------------------------------------------------- unary calls

fn owner(client_id: &str) -> Checked<Owner> {
    renamed(Owner::new(client_id), "client_id")
}

pub fn name(resource_id: &str) -> Checked<Name> {
    renamed(Name::new(resource_id), "resource_id")
}

pub fn lock_command(request: v1::LockRequest, default_ttl: Ttl, call: CallId) -> Checked<Command> {
    for (field, ms) in [("wait_ms", request.wait_ms), ("answer_ms", request.answer_ms)] {
        if !(0..=WAIT_MS_CEILING).contains(&ms) {
            return Err(invalid(
                field,
                format!("must be between 0 and {WAIT_MS_CEILING} (10 minutes), got {ms}"),
            ));
        }
    }
    if request.answer_ms > 0 && request.request_id.is_empty() {
        return Err(invalid(
            "answer_ms",
            "requires a request_id, so that the next call keeps its position in the queue",
        ));
    }

    Ok(Command::UnaryLock {
        owner: owner(&request.client_id)?,
        name: name(&request.resource_id)?,
        request_id: request_id(&request.request_id)?,
        ttl: ttl(request.ttl_seconds, request.ttl_ms)?.unwrap_or(default_ttl),
        wait_ms: request.wait_ms as u64,
        mode: mode(request.mode, request.permits, request.capacity)?,
        metadata: metadata(request.metadata)?,
        call,
        schedule: schedule::convert(request.schedule, 1, request.mode)?,
    })
}

pub fn unlock_command(request: v1::UnlockRequest) -> Checked<Command> {
    Ok(Command::UnaryUnlock {
        owner: owner(&request.client_id)?,
        name: name(&request.resource_id)?,
        request_id: request_id(&request.request_id)?,
        token: token(request.fencing_token),
        keep: keep(request.keep_ms as u64)?,
    })
}

/// Validates how long a released lock stays marked done. The caller's cast turns a negative value
/// into a huge one, which is rejected.
fn keep(ms: u64) -> Checked<Option<Ttl>> {
    if ms == 0 || (KEEP_MIN..=KEEP_MAX).contains(&Duration::from_millis(ms)) {
        return Ok((ms > 0).then(|| Ttl::new(ms)));
    }
    Err(invalid(
        "keep_ms",
        format!("must be between 1 second and 366 days, got {} ms", ms.cast_signed()),
    ))
}

pub fn unary_annotate_command(request: v1::AnnotateRequest) -> Checked<Command> {
    if request.sequence == 0 {
        return Err(invalid(
            "sequence",
            "must be 1 for the first update, and higher for each later one",
        ));
    }
    let missing =
        || invalid("fencing_token", "must be the fencing token of your grant, as returned by Lock");
    Ok(Command::UnaryAnnotate {
        owner: owner(&request.client_id)?,
        name: name(&request.resource_id)?,
        token: token(request.fencing_token).ok_or_else(missing)?,
        metadata: metadata(request.metadata)?,
        number: request.sequence,
    })
}

pub fn revoke_command(request: v1::RevokeRequest) -> Checked<Command> {
    let missing = || {
        invalid(
            "fencing_token",
            "must be the fencing token of the holder to revoke, as returned by GetLock",
        )
    };
    let reason = Some(request.reason).filter(|reason| !reason.is_empty());
    Ok(Command::Revoke {
        name: name(&request.resource_id)?,
        token: token(request.fencing_token).ok_or_else(missing)?,
        at_once: request.at_once,
        by: owner(&request.client_id)?,
        reason: reason.map(|reason| RevokeReason::new(&reason)).transpose()?,
    })
}

/// Converts a renewal.
pub fn renew_command(request: v1::RenewRequest) -> Checked<Command> {
    let owner = owner(&request.client_id)?;
    let name = name(&request.resource_id)?;
    let ttl = ttl(request.ttl_seconds, request.ttl_ms)?;
    let at_least = match request.at_least_ms {
        0 => None,
        // A TTL may shorten the lease, which `at_least_ms` promises not to do.
        _ if ttl.is_some() => {
            return Err(invalid("at_least_ms", "cannot be combined with ttl_seconds or ttl_ms"));
        }
        ms => Some(ttl_within_bounds("at_least_ms", ms as u64)?),
    };

    Ok(Command::UnaryRenew {
        owner,
        name,
        token: token(request.fencing_token),
        ttl,
        at_least,
        version: LeaseVersion::new(request.lease_version),
    })
}

fn request_id(text: &str) -> Checked<Option<RequestId>> {
    if text.is_empty() { Ok(None) } else { RequestId::new(text).map(Some) }
}

fn token(token: u64) -> Option<Token> {
    (token != 0).then(|| Token::new(token))
}

/// Validates a TTL that is given in either seconds or milliseconds. Returns `None` if neither
/// is set.
fn ttl(seconds: i64, ms: i64) -> Checked<Option<Ttl>> {
    match (seconds, ms) {
        (0, 0) => Ok(None),
        (0, ms) => ttl_within_bounds("ttl_ms", ms as u64).map(Some),
        (seconds, 0) => {
            ttl_within_bounds("ttl_seconds", seconds.saturating_mul(1000) as u64).map(Some)
        }
        _ => Err(invalid("ttl_ms", "set either ttl_seconds or ttl_ms, not both")),
    }
}

/// Checks the fixed TTL bounds; the cluster's limits may be narrower. A negative value arrives as a
/// huge one, and is rejected.
fn ttl_within_bounds(field: &'static str, ms: u64) -> Checked<Ttl> {
    if !(TTL_MIN..=TTL_MAX).contains(&Duration::from_millis(ms)) {
        return Err(invalid(
            field,
            format!("must be between 1 second and 24 hours, got {} ms", ms.cast_signed()),
        ));
    }
    Ok(Ttl::new(ms))
}

fn mode(mode: i32, permits: u32, capacity: u32) -> Checked<LockMode> {
    match v1::Mode::try_from(mode) {
        Ok(v1::Mode::Permits) if permits == 0 || permits > capacity => Err(invalid(
            "permits",
            format!("must be between 1 and the capacity ({capacity}), got {permits}"),
        )),
        Ok(v1::Mode::Permits) => Ok(LockMode::Permits { permits, capacity }),
        Ok(_) if permits != 0 || capacity != 0 => {
            Err(invalid("permits", "can only be used with MODE_PERMITS"))
        }
        Ok(v1::Mode::Shared) => Ok(LockMode::Shared),
        Ok(v1::Mode::Exclusive) => Ok(LockMode::Exclusive),
        Err(_) => {
            Err(invalid("mode", "must be MODE_EXCLUSIVE (0), MODE_SHARED (1) or MODE_PERMITS (2)"))
        }
    }
}

fn metadata(entries: BTreeMap<String, String>) -> Checked<Metadata> {
    let bytes: usize = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
    if bytes > METADATA_BYTES_MAX {
        return Err(invalid(
            "metadata",
            format!(
                "must be at most {METADATA_BYTES_MAX} bytes in total, counting keys and values"
            ),
        ));
    }
    Ok(Metadata::new(entries))
}

/// The message for the call that acquired the lock. Clients match on the `message` of unary
/// responses, so do not reword any.
pub const ACQUIRED: &str = "Lock acquired";

/// The message for a later call by the same holder. It warns threads that share a `client_id` that
/// they do not exclude each other. Do not reword: servers of different versions compare this text.
pub const ALREADY_HELD: &str =
    "Lock acquired (already held by this client_id; its lease was renewed)";

pub fn acquired(
    message: &str,
    token: Token,
    remaining_ms: u64,
    version: LeaseVersion,
) -> v1::LockResponse {
    v1::LockResponse {
        success: true,
        message: message.to_owned(),
        fencing_token: token.get(),
        remaining_ms: clamp(remaining_ms),
        lease_version: version.get(),
        ..Default::default()
    }
}

/// Builds the response to a call that did not get the lock. `what` is the start of its message.
pub fn not_acquired(what: &str, contention: Option<&Contention>) -> v1::LockResponse {
    let Some(contention) = contention else {
        return v1::LockResponse { message: what.to_owned(), ..Default::default() };
    };
    v1::LockResponse {
        success: false,
        queued: false,
        message: format!("{what}: {}", in_words(contention)),
        fencing_token: contention.token.map_or(0, Token::get),
        remaining_ms: clamp(contention.remaining_ms),
        holder: contention.owner.to_string(),
        holder_count: contention.holder_count,
        queue_length: contention.queue_length,
        done: contention.kind == ContentionKind::Done,
        metadata: entries(&contention.metadata),
        lease_version: 0,
        last_run_ms: clamp(contention.last_run_ms),
    }
}

/// Formats who revoked a lock, and why.
pub fn by_whom(revocation: &RevocationCause) -> String {
    match &revocation.reason {
        Some(reason) => format!("{}: {reason}", revocation.by),
        None => revocation.by.to_string(),
    }
}

pub fn in_words(contention: &Contention) -> String {
    match contention.kind {
        ContentionKind::Done => format!(
            "its work was done by {}, and it stays closed for {} ms more",
            contention.owner, contention.remaining_ms
        ),
        ContentionKind::Held => {
            format!("held by {}, for {} ms more", contention.owner, contention.remaining_ms)
        }
        ContentionKind::QueuedBehind => {
            format!("{} waits for it and is served first", contention.owner)
        }
    }
}

/// Collects as many messages as fit into `bytes`, but always at least one.
pub fn that_fit<M: Message>(messages: impl Iterator<Item = M>, mut bytes: usize) -> Vec<M> {
    let mut fit = Vec::new();
    for message in messages {
        let len = message.encoded_len() + FRAME_BYTES;
        if len > bytes && !fit.is_empty() {
            break;
        }
        bytes = bytes.saturating_sub(len);
        fit.push(message);
    }
    fit
}

pub fn lock_view(name: &Name, view: LockView) -> v1::GetLockResponse {
    let holders = that_fit(view.holders.into_iter().map(holder), RESPONSE_BYTES_MAX / 2);
    let waiters = view.waiters.into_iter().map(|waiter| v1::LockWaiter {
        owner: waiter.owner.to_string(),
        place: waiter.place,
        waiting_ms: clamp(waiter.waiting_ms),
        mode: wire_mode(waiter.mode).0.into(),
    });
    v1::GetLockResponse {
        resource_id: name.to_string(),
        holders,
        waiters: that_fit(waiters, RESPONSE_BYTES_MAX / 2),
        holder_count: view.holder_count,
        queue_length: view.queue_length,
    }
}

/// Builds one entry in the listing of locks that have waiters.
pub fn waited_for(name: &Name, view: LockView) -> v1::LockSummary {
    let waiting_ms = view.waiters.first().map_or(0, |first| clamp(first.waiting_ms));
    let mode = view.waiters.first().map_or(LockMode::Exclusive, |first| first.mode);
    let last = view.holders.iter().max_by_key(|holder| holder.remaining_ms).cloned();

    let line = lock_table::LockLine {
        name: name.clone(),
        mode: last.as_ref().map_or(mode, |holder| holder.mode),
        holder: last,
        holder_count: view.holder_count,
        queue_length: view.queue_length,
        longest_held_ms: view.holders.first().map_or(0, |oldest| oldest.held_ms),
        waiting_ms: 0,
    };

    let all = lock_view(name, view);
    v1::LockSummary { waiting_ms, holders: all.holders, waiters: all.waiters, ..lock_summary(line) }
}

/// Encodes the page token for the listing of locks that have waiters.
pub fn waited_for_token(cursor: &WaitedForPlace) -> String {
    format!("{}/{}", cursor.digits, cursor.name)
}

pub fn waited_for_cursor(token: &str) -> Option<WaitedForPlace> {
    let (digits, name) = token.split_once('/')?;
    Some(WaitedForPlace { digits: digits.parse().ok()?, name: Name::new(name).ok()? })
}

fn holder(holder: HolderView) -> v1::LockHolder {
    let (mode, permits, capacity) = wire_mode(holder.mode);
    let revoked = holder.revocation.as_ref();
    v1::LockHolder {
        owner: holder.owner.to_string(),
        fencing_token: holder.token.get(),
        remaining_ms: clamp(holder.remaining_ms),
        mode: mode.into(),
        permits,
        capacity,
        metadata: entries(&holder.metadata),
        held_ms: clamp(holder.held_ms),
        done: holder.is_done,
        revoked_by: revoked.map(|revoked| revoked.by.to_string()).unwrap_or_default(),
        revoked_reason: revoked
            .and_then(|revoked| revoked.reason.as_ref())
            .map(|reason| reason.to_string())
            .unwrap_or_default(),
        ttl_ms: clamp(holder.ttl.get()),
        ages: None,
    }
}

pub fn lock_summary(summary: lock_table::LockLine) -> v1::LockSummary {
    let held = summary.holder;
    v1::LockSummary {
        resource_id: summary.name.to_string(),
        owner: held.as_ref().map(|held| held.owner.to_string()).unwrap_or_default(),
        fencing_token: held.as_ref().map_or(0, |held| held.token.get()),
        remaining_ms: held.as_ref().map_or(0, |held| clamp(held.remaining_ms)),
        mode: wire_mode(summary.mode).0.into(),
        holder_count: summary.holder_count,
        queue_length: summary.queue_length,
        done: held.as_ref().is_some_and(|held| held.is_done),
        held_ms: held.as_ref().map_or(0, |held| clamp(held.held_ms)),
        longest_held_ms: clamp(summary.longest_held_ms),
        waiting_ms: clamp(summary.waiting_ms),
        revoked: held.is_some_and(|held| held.revocation.is_some()),
        ..Default::default()
    }
}

/// Like [`lock_summary`], with the details of a done mark.
pub fn lock_summary_with_mark(summary: lock_table::LockLine) -> v1::LockSummary {
    let mark = summary.holder.as_ref().filter(|holder| holder.is_done).map(|holder| {
        let run = holder.run.map(|run| (run.period_ms, run.min_gap_ms, run.started_ms));
        let (period_ms, min_gap_ms, started_ms) = run.unwrap_or_default();
        v1::DoneMark { metadata: entries(&holder.metadata), period_ms, min_gap_ms, started_ms }
    });
    v1::LockSummary { mark, ..lock_summary(summary) }
}

fn wire_mode(mode: LockMode) -> (v1::Mode, u32, u32) {
    match mode {
        LockMode::Exclusive => (v1::Mode::Exclusive, 0, 0),
        LockMode::Shared => (v1::Mode::Shared, 0, 0),
        LockMode::Permits { permits, capacity } => (v1::Mode::Permits, permits, capacity),
    }
}

pub fn clamp(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

// ---------------------------------------------------------------------------------- session stream

pub fn open_command(open: &v1::OpenSession) -> Checked<Command> {
    Ok(Command::Open {
        secret: secret(&open.secret)?,
        owner: Owner::new(&open.owner)?,
        ttl: session_ttl(open.ttl_ms)?,
        number: RenewalNumber::new(open.number),
    })
}

pub fn secret(bytes: &[u8]) -> Checked<Secret> {
    let bytes: [u8; 16] = bytes.try_into().map_err(|_| invalid("secret", "must be 16 bytes"))?;
    Ok(Secret::new(bytes))
}

/// Validates a session's TTL. There is no default, because the client must know how long its
/// lease is.
pub fn session_ttl(ttl_ms: u64) -> Checked<Ttl> {
    ttl_within_bounds("ttl_ms", ttl_ms)
}

pub fn acquire_command(acquire: v1::Acquire) -> Checked<Command> {
    if acquire.names.is_empty() || acquire.names.len() > NAMES_MAX {
        return Err(invalid("names", format!("must contain 1 to {NAMES_MAX} lock names")));
    }
    let names: NameList =
        acquire.names.iter().map(|name| Name::new(name)).collect::<Checked<_>>()?;

    let wait = match acquire.wait {
        None | Some(acquire::Wait::WaitForever(false)) | Some(acquire::Wait::WaitMs(0)) => {
            Wait::None
        }
        Some(acquire::Wait::WaitMs(ms)) => Wait::Ms(ms),
        Some(acquire::Wait::WaitForever(true)) => Wait::Forever,
    };

    Ok(Command::Acquire {
        session: SessionId::new(acquire.session),
        ticket: Ticket::new(acquire.ticket),
        names,
        mode: mode(acquire.mode, acquire.permits, acquire.capacity)?,
        wait,
        metadata: metadata(acquire.metadata)?,
        acked: Ticket::new(acquire.acked),
        schedule: schedule::convert(acquire.schedule, acquire.names.len(), acquire.mode)?,
    })
}

pub fn cancel_command(cancel: &v1::Cancel) -> Command {
    Command::Cancel {
        session: SessionId::new(cancel.session),
        ticket: Ticket::new(cancel.ticket),
        acked: Ticket::new(cancel.acked),
    }
}

pub fn release_command(release: &v1::Release) -> Checked<Command> {
    Ok(Command::Release {
        session: SessionId::new(release.session),
        ticket: Ticket::new(release.ticket),
        token: Token::new(release.token),
        acked: Ticket::new(release.acked),
        keep: keep(release.keep_ms)?,
    })
}

pub fn annotate_command(annotate: v1::Annotate) -> Checked<Command> {
    Ok(Command::Annotate {
        session: SessionId::new(annotate.session),
        ticket: Ticket::new(annotate.ticket),
        token: Token::new(annotate.token),
        metadata: metadata(annotate.metadata)?,
        acked: Ticket::new(annotate.acked),
    })
}

pub fn opened(key: u64, session: SessionId, number: RenewalNumber) -> Event {
    Event::Opened(v1::SessionOpened { key, session: session.get(), number: number.get() })
}

pub fn open_rejected(key: u64, outcome: &Outcome) -> Event {
    let error = match outcome {
        Outcome::Rejected(rejection) => op_error(rejection),
        other => {
            error(reason::INTERNAL, format!("unexpected result for opening a session: {other:?}"))
        }
    };
    session_error(key, 0, error)
}

/// The error event for opening, resuming or renewing a session. `key` identifies the client's
/// request, and is 0 for a renewal. `session` is 0 if the session could not be opened.
pub fn session_error(key: u64, session: u64, error: v1::OpError) -> Event {
    Event::Error(v1::SessionError { key, session, error: Some(error) })
}

/// The event for a lost session. `key` identifies the client's request to resume the session, or is
/// 0 if there was none.
pub fn lost(key: u64, session: SessionId, reason: session_lost::Reason) -> Event {
    Event::Lost(v1::SessionLost { session: session.get(), key, reason: reason.into() })
}

pub fn op_error(rejection: &Rejection) -> v1::OpError {
    error(reason(rejection), rejection.to_string())
}

pub fn error(reason: &str, message: String) -> v1::OpError {
    v1::OpError { reason: reason.to_owned(), message, retry_after_ms: 0 }
}

/// The machine-readable reason of a rejection, in statuses and on session streams.
pub fn reason(rejection: &Rejection) -> &'static str {
    match rejection {
        Rejection::InvalidArgument { .. } => reason::INVALID_ARGUMENT,
        Rejection::RequestIdReused => reason::REQUEST_ID_REUSED,
        Rejection::RequestIdFinished => reason::REQUEST_ID_FINISHED,
        Rejection::TicketGap { .. } => reason::TICKET_GAP,
        Rejection::QueueFull { .. } => reason::QUEUE_FULL,
        Rejection::LimitReached { .. } | Rejection::TableFull { .. } => reason::LIMIT_REACHED,
        Rejection::TokenRequired => reason::TOKEN_REQUIRED,
        Rejection::NotConfigured => reason::NOT_CONFIGURED,
    }
}

pub fn ticket_error(session: u64, ticket: u64, error: v1::OpError) -> Event {
    ticket_event_of(session, ticket, WireOutcome::Error(error))
}

fn ticket_event_of(session: u64, ticket: u64, outcome: WireOutcome) -> Event {
    Event::Outcome(v1::TicketOutcome { session, ticket, outcome: Some(outcome) })
}

/// The outcome of an acquire, a cancel or a release.
pub fn ticket_outcome(session: SessionId, ticket: u64, outcome: Outcome) -> StreamEvent {
    let wire = match outcome {
        Outcome::Granted { token, .. } => {
            WireOutcome::Granted(v1::Granted { token: token.get(), ..Default::default() })
        }
        Outcome::Queued { place, .. } => WireOutcome::Queued(v1::Queued { place }),
        Outcome::Refused { contention, .. } => {
            let outcome = WireOutcome::Refused(wire_contention(&contention, 0));
            let event = ticket_event_of(session.get(), ticket, outcome);
            return StreamEvent::with_metadata(event, contention.metadata);
        }
        Outcome::Finished { how, .. } => {
            WireOutcome::Finished(v1::Finished { how: wire_how(how).into() })
        }
        Outcome::NotHolder { holder, .. } => {
            let (owner, token) =
                holder.map(|(owner, token)| (owner.to_string(), token.get())).unwrap_or_default();
            WireOutcome::NotHolder(v1::NotHolder { owner, token })
        }
        Outcome::Rejected(rejection) => WireOutcome::Error(op_error(&rejection)),
        other => {
            let message = format!("unexpected result for a session operation: {other:?}");
            WireOutcome::Error(error(reason::INTERNAL, message))
        }
    };
    ticket_event_of(session.get(), ticket, wire).into()
}

/// The event that tells a holder that its lock has been revoked.
pub fn ticket_revoked(hold: &RevokedHold) -> Event {
    let RevokedHold { session, ticket, ends_in_ms, revocation, .. } = hold;
    let reason = revocation.reason.as_ref().map(|reason| reason.to_string()).unwrap_or_default();
    let revoked = v1::Revoked { ends_in_ms: *ends_in_ms, by: revocation.by.to_string(), reason };
    ticket_event_of(session.get(), ticket.get(), WireOutcome::Revoked(revoked))
}

/// Converts a later event of an acquire: a grant after a wait, a revocation, the loss of the lock,
/// or the end of the wait.
pub fn ticket_event(event: &TableEvent) -> StreamEvent {
    match event {
        TableEvent::WaitEnded { session, ticket, place, contention } => {
            let metadata =
                contention.as_ref().map(|what| what.metadata.clone()).unwrap_or_default();
            let contention = contention.as_ref().map(|what| wire_contention(what, *place));
            let contention =
                contention.unwrap_or(v1::Contention { place: *place, ..Default::default() });
            let event =
                ticket_event_of(session.get(), ticket.get(), WireOutcome::WaitEnded(contention));
            StreamEvent::with_metadata(event, metadata)
        }
        TableEvent::Granted { session, ticket, token, remaining_ms, renewal, .. } => {
            let granted = v1::Granted {
                token: token.get(),
                renewal: renewal.map_or(0, RenewalNumber::get),
                unheard_ms: renewal.map_or(0, |_| *remaining_ms),
            };
            ticket_event_of(session.get(), ticket.get(), WireOutcome::Granted(granted)).into()
        }
        TableEvent::Revoked(hold) => ticket_revoked(hold).into(),
        TableEvent::TakenBack { session, ticket, how } => {
            let finished = v1::Finished { how: wire_how(*how).into() };
            ticket_event_of(session.get(), ticket.get(), WireOutcome::Finished(finished)).into()
        }
        other => {
            unreachable!("only grants and ends of waits are pushed to a ticket, not {other:?}")
        }
    }
}

/// Converts the description of what blocks an acquire, except for its metadata, which
/// [`StreamEvent`] adds later.
fn wire_contention(what: &Contention, position: u32) -> v1::Contention {
    let kind = match what.kind {
        ContentionKind::Held => contention::Kind::Held,
        ContentionKind::QueuedBehind => contention::Kind::QueuedBehind,
        ContentionKind::Done => contention::Kind::Done,
    };
    v1::Contention {
        kind: kind.into(),
        name: what.name.to_string(),
        owner: what.owner.to_string(),
        token: what.token.map_or(0, Token::get),
        remaining_ms: what.remaining_ms,
        holder_count: what.holder_count,
        queue_length: what.queue_length,
        place: position,
        metadata: BTreeMap::new(),
        last_run_ms: what.last_run_ms,
    }
}

fn wire_how(how: ReleaseCause) -> finished::How {
    match how {
        ReleaseCause::Released => finished::How::Released,
        ReleaseCause::Cancelled => finished::How::Cancelled,
        ReleaseCause::WaitEnded => finished::How::WaitEnded,
        ReleaseCause::Refused => finished::How::Refused,
        ReleaseCause::Unconfirmed => finished::How::Unheard,
        ReleaseCause::Revoked => finished::How::Revoked,
        ReleaseCause::Forgotten => finished::How::Forgotten,
    }
}
