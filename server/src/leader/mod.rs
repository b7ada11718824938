//! Executes client requests on the leader, whether they arrived directly or through a follower.
//! This file handles session streams.
//!
//! ```text
//! calls       unary calls, except for `Lock`
//! lock_call   the unary `Lock` call, which can wait
//! abandon     releases the lock or queue position of a canceled `Lock` call
//! linger      decides which commands may wait briefly to share a commit
//! admission   rejects commands under overload, when disk space is low, or at the limit on done marks
//! rejected    why a command was not proposed
//! large_reads limits how long reads occupy the lock table
//! quota       applies the `locks` and `memory` quotas
//! ledger      tracks each principal's usage for those quotas
//! status      converts errors to gRPC statuses
//! properties  property tests of permissions and quotas
//! ```
//!
//! A session stream is a bidirectional gRPC stream. A client uses it to open sessions (leases), and
//! to acquire locks under them. Each session is *attached* to one stream, which receives its
//! events. The operations of a stream are handled in order: each one is validated and submitted to
//! the proposer.
//!
//! The exception is a *resume*, with which a reconnecting client attaches a session to its new
//! stream. A resume is a read, so it waits for a ReadIndex. It then reads the session's state and
//! attaches the session, with the table locked throughout. No log entry can be applied between
//! these two steps, so the client misses no event.

mod abandon;
mod admission;
mod calls;
mod large_reads;
mod ledger;
mod linger;
mod lock_call;
#[cfg(test)]
mod properties;
pub mod quota;
mod rejected;
pub mod status;

use std::sync::Arc;
use std::time::Duration;

use lock_table::{Command, LockTable, Outcome, RenewalNumber, Secret, SessionId, Ttl};
use raftlock_proto::reason;
use raftlock_proto::v1::session_lost::Reason;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::{self, OpError};
use rustc_hash::FxHashMap;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::auth::Acl;
use crate::cluster::members::controller::Controller;
use crate::proposer::Proposer;
use crate::raft::RaftHandle;
use crate::responses::convert::{self, Checked, session_error};
use crate::responses::resumed_session::ResumedSession;
use crate::responses::streams::{Origin, StreamId, Streams};
pub use abandon::{ABANDON_GRACE, OpenWaits};
pub use admission::Conditions;
pub use calls::OUTCOME_WAIT;
pub use large_reads::LargeReads;
pub use ledger::Ledgers;
use ledger::OverQuota;
use rejected::Rejected;

/// Handles client requests while this server is the leader.
pub struct LocalLeader {
    pub streams: Arc<Streams>,
    pub proposer: Proposer,
    pub raft: RaftHandle,
    /// The TTL for unary lock requests that do not specify one.
    pub default_ttl: Ttl,
    pub members: Controller,
    /// `None` if authorization is disabled.
    pub acl: Option<Arc<Acl>>,
    pub waits: OpenWaits,
    pub ledgers: Ledgers,
    pub listings: LargeReads,
    /// Separate from `listings`, because some clients read their lock before they renew it.
    pub large_gets: LargeReads,
}

impl LocalLeader {
    pub async fn change_members(
        &self,
        request: v1::ChangeMembersRequest,
        limit: Option<Duration>,
    ) -> Result<v1::ChangeMembersResponse, Status> {
        let change = request.change.ok_or_else(|| status::invalid("change: required"))?;
        let granted = self.members.execute(change, request.force, limit).await;
        let message = granted.map_err(|error| status::membership(&error))?;
        Ok(v1::ChangeMembersResponse { message })
    }

    /// Handles one message of a session stream. Not cancel safe: the message's remaining operations
    /// would be lost.
    pub async fn take(&self, stream: StreamId, message: v1::SessionRequest) {
        // If the message resumes a session several times, only the last resume gets a response,
        // which would supersede the others anyway. Each response lists all of the session's
        // requests, and can take tens of milliseconds to build.
        let mut last_resumes = FxHashMap::default();
        for (at, op) in message.ops.iter().enumerate() {
            if let Some(Op::Resume(resume)) = &op.op
                && convert::secret(&resume.secret).is_ok()
            {
                last_resumes.insert(resume.session, at);
            }
        }

        // One ReadIndex serves all resumes of the message.
        let readable = last_resumes.is_empty() || self.may_resume().await;

        let mut intake = Intake { leader: self, stream, over_quota: Vec::new() };
        for (at, op) in message.ops.into_iter().enumerate() {
            if let Some(op) = op.op
                && let Some((resume, secret)) = take_op(&mut intake, stream, op)
                && last_resumes[&resume.session] == at
            {
                self.resume(stream, &resume, &secret, readable).await;
            }
        }

        if !intake.over_quota.is_empty() {
            self.respond_over_quota(stream, intake.over_quota).await;
        }
    }

    /// Waits for a ReadIndex, and returns whether a quorum has confirmed this leader. With many
    /// clients, it first waits briefly, so that concurrent resumes share one ReadIndex.
    async fn may_resume(&self) -> bool {
        if let Some(at) = self.streams.join_resume_group(Instant::now()) {
            sleep_until(at).await;
        }
        self.raft.read_point().await.is_ok()
    }

    async fn respond_over_quota(&self, stream: StreamId, acquires: Vec<(Command, OverQuota)>) {
        let commands: Vec<&Command> = acquires.iter().map(|(command, _)| command).collect();
        let blocked = self.blocked_anyway(&commands).await;
        for ((command, over), contention) in acquires.into_iter().zip(blocked) {
            let Command::Acquire { session, ticket, .. } = command else { continue };
            let event = match contention {
                // A retry of this acquire was admitted in the meantime, so the client will get that
                // retry's response.
                _ if self.is_repeat(&command) => continue,
                Some(contention) => convert::ticket_outcome(
                    session,
                    ticket.get(),
                    Outcome::Refused { session, ticket, contention },
                ),
                None => {
                    convert::ticket_error(session.get(), ticket.get(), self.reject(over).into())
                        .into()
                }
            };
            self.streams.push(stream, event);
        }
    }

    async fn resume(
        &self,
        stream: StreamId,
        resume: &v1::ResumeSession,
        secret: &Secret,
        readable: bool,
    ) {
        if readable {
            let respond =
                |table: &LockTable| respond_to_resume(table, &self.streams, stream, resume, secret);
            self.raft.machine().read(respond).await;
        } else {
            reject_resume(&self.streams, stream, resume, Rejected::NotLeader.into());
        }
    }
}

/// Executes the operations of session streams. A real leader proposes them to the Raft log; the
/// SDK's tests apply them directly to a lock table.
pub trait Leader {
    /// The open streams, and the sessions that are attached to them.
    fn streams(&self) -> &Streams;

    /// Submits a command, whose outcome goes to `origin`. An error says why it was not accepted.
    fn submit(
        &mut self,
        command: Command,
        conditions: Conditions,
        origin: Origin,
    ) -> Result<(), OpError>;

    /// Submits renewals of attached sessions.
    fn renew(&mut self, sessions: Vec<SessionId>, number: RenewalNumber, ttl: Option<Ttl>);

    /// Commits the submitted renewals without waiting for others.
    fn hurry_renewals(&mut self) {}
}

/// The production implementation of [`Leader`], which exists for the duration of one message.
struct Intake<'a> {
    leader: &'a LocalLeader,
    stream: StreamId,
    /// Acquires that exceed a quota. If such an acquire would fail anyway because its lock is held,
    /// the client is told that instead. Finding out can require a ReadIndex, so these responses are
    /// sent after the rest of the message is handled.
    over_quota: Vec<(Command, OverQuota)>,
}

impl Leader for Intake<'_> {
    fn streams(&self) -> &Streams {
        &self.leader.streams
    }

    fn submit(
        &mut self,
        mut command: Command,
        conditions: Conditions,
        origin: Origin,
    ) -> Result<(), OpError> {
        let class = self.leader.admit(&command, conditions)?;
        let session =
            if let Origin::Session { session, .. } = origin { Some(session) } else { None };
        match self.leader.within_quota(&mut command, origin) {
            Ok(origin) => self.leader.streams.while_attached(self.stream, |is_attached| {
                if !session.is_none_or(is_attached) {
                    return Err(not_attached());
                }
                let submitted = self.leader.proposer.submit(command, origin, class);
                submitted.map_err(|why| Rejected::from(why).into())
            }),
            Err(over) if matches!(command, Command::Acquire { .. }) => {
                self.over_quota.push((command, over));
                Ok(())
            }
            Err(over) => Err(self.leader.reject(over).into()),
        }
    }

    fn renew(&mut self, mut sessions: Vec<SessionId>, number: RenewalNumber, ttl: Option<Ttl>) {
        self.leader.streams.while_attached(self.stream, |is_attached| {
            sessions.retain(|session| is_attached(*session));
            self.leader.proposer.renew(sessions, number, ttl);
        });
    }

    fn hurry_renewals(&mut self) {
        self.leader.proposer.hurry_renewals();
    }
}

/// Handles one operation of a stream, except for a resume. A resume is returned, with the secret
/// that proves ownership of the session. The caller must then wait for a ReadIndex and call
/// [`respond_to_resume`].
pub fn take_op(
    leader: &mut impl Leader,
    stream: StreamId,
    op: Op,
) -> Option<(v1::ResumeSession, Secret)> {
    match op {
        Op::Open(open) => take_open(leader, stream, open),
        Op::Resume(resume) => match convert::secret(&resume.secret) {
            Ok(secret) => return Some((resume, secret)),
            Err(rejection) => {
                reject_resume(leader.streams(), stream, &resume, convert::op_error(&rejection))
            }
        },
        Op::Renew(renew) => take_renewal(leader, stream, &renew),
        Op::Acquire(mut acquire) => {
            let session = acquire.session;
            let ticket = acquire.ticket;
            let conditions = Conditions {
                unless_repeated: acquire.unless_repeated.take(),
                is_job: acquire.marks_done,
            };
            submit(leader, stream, session, ticket, convert::acquire_command(acquire), conditions);
        }
        Op::Cancel(cancel) => {
            let session = SessionId::new(cancel.session);
            let command = convert::cancel_command(&cancel);
            let is_noted = leader.streams().note_cancel(stream, session, cancel.ticket);
            let is_accepted = submit(
                leader,
                stream,
                cancel.session,
                cancel.ticket,
                Ok(command),
                Conditions::default(),
            );
            if is_noted && !is_accepted {
                leader.streams().forget_cancel(session, cancel.ticket);
            }
        }
        Op::Release(release) => {
            let command = convert::release_command(&release);
            submit(leader, stream, release.session, release.ticket, command, Conditions::default());
        }
        Op::Annotate(annotate) => {
            let session = annotate.session;
            let ticket = annotate.ticket;
            let command = convert::annotate_command(annotate);
            submit(leader, stream, session, ticket, command, Conditions::default());
        }
        Op::Close(close) => {
            let session = SessionId::new(close.session);
            submit(
                leader,
                stream,
                close.session,
                0,
                Ok(Command::Close { session }),
                Conditions::default(),
            );
        }
    }
    None
}

fn take_open(leader: &mut impl Leader, stream: StreamId, open: v1::OpenSession) {
    let origin = Origin::Open { stream, key: open.key, attachment: open.attachment };
    let command = convert::open_command(&open).map_err(|rejection| convert::op_error(&rejection));
    let conditions = Conditions { unless_repeated: open.unless_repeated, is_job: false };
    let taken = command.and_then(|command| leader.submit(command, conditions, origin));
    if let Err(error) = taken {
        leader.streams().push(stream, session_error(open.key, 0, error));
    }
}

fn take_renewal(leader: &mut impl Leader, stream: StreamId, renew: &v1::RenewSessions) {
    let ttl = match (renew.ttl_ms > 0).then(|| convert::session_ttl(renew.ttl_ms)).transpose() {
        Ok(ttl) => ttl,
        Err(rejection) => {
            for session in &renew.sessions {
                leader
                    .streams()
                    .push(stream, session_error(0, *session, convert::op_error(&rejection)));
            }
            return;
        }
    };

    let sessions = renew.sessions.iter().map(|session| SessionId::new(*session));
    let attached = |session: &SessionId| leader.streams().is_attached(stream, *session);
    let (ours, others): (Vec<SessionId>, Vec<SessionId>) = sessions.partition(attached);
    leader.renew(ours, RenewalNumber::new(renew.number), ttl);
    if renew.urgent {
        leader.hurry_renewals();
    }

    for session in others {
        leader.streams().push(stream, session_error(0, session.get(), not_attached()));
    }
}

/// Submits a session's command, or sends the client an error. Returns whether the command
/// was accepted.
fn submit(
    leader: &mut impl Leader,
    stream: StreamId,
    session: u64,
    ticket: u64,
    command: Checked<Command>,
    conditions: Conditions,
) -> bool {
    let id = SessionId::new(session);
    let command = command.map_err(|rejection| convert::op_error(&rejection));
    let taken = command.and_then(|command| match leader.streams().is_attached(stream, id) {
        true => leader.submit(command, conditions, Origin::Session { session: id, ticket }),
        false => Err(not_attached()),
    });
    if let Err(error) = taken {
        leader.streams().push(stream, convert::ticket_error(session, ticket, error));
        return false;
    }
    true
}

/// Responds to a resume with the session's state. The caller must keep the table locked, so that
/// the state cannot change before the response is queued.
pub fn respond_to_resume(
    table: &LockTable,
    streams: &Streams,
    stream: StreamId,
    resume: &v1::ResumeSession,
    secret: &Secret,
) {
    let session = SessionId::new(resume.session);
    let is_older = || {
        convert::secret(&resume.secret_before_rights)
            .is_ok_and(|secret| table.is_session(session, &secret))
    };
    if !table.is_session(session, secret) && !is_older() {
        return streams.push(stream, convert::lost(resume.key, session, Reason::Expired));
    }

    // The response lists all of the session's requests and can be large. To save memory,
    // `streams.resume` reuses an earlier response that is still queued for the client. It returns
    // false in that case, and also if it cannot attach the session.
    if streams.resume(stream, session, resume.attachment, resume.key)
        && let Some(view) = table.resume(session)
    {
        // The client must learn that a lock was revoked before it sees a later renewal succeed, or
        // it would assume that the lock was extended. It ignores a resume response if it has
        // already moved to another stream, but it still handles revocation events. So send each
        // revocation as an event, before the response.
        view.revoked.iter().for_each(|hold| streams.push(stream, convert::ticket_revoked(hold)));
        streams.push_resumed(stream, ResumedSession::new(resume.key, session, view));
    }
}

fn reject_resume(streams: &Streams, stream: StreamId, resume: &v1::ResumeSession, error: OpError) {
    streams.push(stream, session_error(resume.key, resume.session, error));
}

/// The error for a session that is attached to another stream, or to none.
fn not_attached() -> OpError {
    let message =
        "the session is not attached to this stream: resume it first; nothing was executed";
    convert::error(reason::NOT_ATTACHED, message.to_owned())
}
