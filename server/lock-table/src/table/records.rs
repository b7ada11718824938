//! The protobuf encoding of the records in a snapshot chunk.

use crate::envelope::{DecodeError, invalid};
use crate::fields::{Field, Value, message, messages, numbers, oneof, read_fields};
use crate::finished_ids::IdHash;
use crate::outcome::ReleaseCause;
use crate::session::{Finished, Names, Request, RequestState, Session, SessionKind, StreamSession};
use crate::table::{EndingHold, Fingerprint, TableHeader};
use crate::types::{ClusterTime, RevocationCause, Sequence, SessionId, Ticket};

/// The field numbers of a chunk. Each kind of record is a `repeated` field.
pub(crate) mod chunk {
    pub(crate) const INDEX: u32 = 1;
    /// Present only in the first chunk.
    pub(crate) const HEADER: u32 = 2;
    pub(crate) const SESSION: u32 = 3;
    pub(crate) const REQUEST: u32 = 4;
    pub(crate) const FINISHED: u32 = 5;
    pub(crate) const FINISHED_ID: u32 = 6;
    pub(crate) const IS_LAST: u32 = 7;
    pub(crate) const REVOCATION: u32 = 8;
}

numbers! { write_fixed, fixed;
    Fingerprint: |hash: Self| hash.0, |number| Some(Self(number));
}

messages! {
    TableHeader {
        1 now, 2 settings, 3 token_last, 4 session_last, 5 sequence_last, 6 fingerprint,
        7..=10 record_counts, 11 rules, 12 revocation_count, 13 lease_version_last
    }
    StreamSession { 1 secret, 2 number, 3 acked }
}

// Encoded as one of the fields 5 to 7 of the session message.
oneof! {
    SessionKind {
        6 Unary { 1 name, 2 request_id, 3 call, 4 version, 5 annotation }
        7 Done {}
        ; 5 Stream.0
    }
}

pub(crate) fn write_session(out: &mut Vec<u8>, id: SessionId, session: &Session) {
    message(out, chunk::SESSION, |out| {
        id.put(out, 1);
        session.owner.put(out, 2);
        session.ttl.put(out, 3);
        session.deadline.put(out, 4);
        session.kind.put(out, 5);
    });
}

pub(crate) fn read_session(body: &[u8]) -> Result<(SessionId, Session), DecodeError> {
    read_fields!(body; 1 id, 2 owner, 3 ttl, 4 deadline, 5..=7 kind);
    Ok((id, Session::new(kind, owner, ttl, deadline)))
}

/// Fields 8 and 11 occur only in a held request, and field 10 only in a queued one.
pub(crate) fn write_request(out: &mut Vec<u8>, sequence: Sequence, request: &Request) {
    message(out, chunk::REQUEST, |out| {
        sequence.put(out, 1);
        request.session.put(out, 2);
        request.ticket.put(out, 3);
        request.names.as_slice().iter().for_each(|name| name.put(out, 4));
        request.mode.put(out, 5);
        request.metadata.put(out, 6);
        request.arguments.put(out, 7);
        match request.state {
            RequestState::Held { token, since, ends } => {
                token.write(out, 8);
                since.put(out, 9);
                ends.put(out, 11);
            }
            RequestState::Queued { since, wait_end } => {
                since.put(out, 9);
                wait_end.put(out, 10);
            }
        }
        request.run.put(out, 12);
    });
}

pub(crate) fn read_request(body: &[u8]) -> Result<(Sequence, Request), DecodeError> {
    read_fields!(body; 1 sequence, 2 session, 3 ticket, 4 names, 5 mode, 6 metadata, 7 arguments,
        8 token, 9 since, 10 wait_end, 11 ends, 12 run);
    let state = match token {
        Some(token) => RequestState::Held { token, since, ends },
        None => RequestState::Queued { since, wait_end },
    };
    let names = Names::new(names).map_err(|_| invalid("names"))?;
    Ok((sequence, Request { session, ticket, names, mode, metadata, arguments, state, run }))
}

pub(crate) fn write_finished(
    out: &mut Vec<u8>,
    (session, ticket): (SessionId, Ticket),
    finished: &Finished,
) {
    message(out, chunk::FINISHED, |out| {
        session.put(out, 1);
        ticket.put(out, 2);
        finished.how.put(out, 3);
        finished.arguments.put(out, 4);
    });
}

pub(crate) fn read_finished(body: &[u8]) -> Result<((SessionId, Ticket), Finished), DecodeError> {
    read_fields!(body; 1 session, 2 ticket, 3 how, 4 arguments);
    Ok(((session, ticket), Finished { how, arguments }))
}

pub(crate) fn write_finished_id(out: &mut Vec<u8>, (until, id): (ClusterTime, IdHash)) {
    message(out, chunk::FINISHED_ID, |out| {
        until.put(out, 1);
        id.put(out, 2);
    });
}

pub(crate) fn read_finished_id(body: &[u8]) -> Result<(ClusterTime, IdHash), DecodeError> {
    read_fields!(body; 1 until, 2 hash);
    Ok((until, hash))
}

pub(crate) fn write_revocation(out: &mut Vec<u8>, sequence: Sequence, revoked: &EndingHold) {
    message(out, chunk::REVOCATION, |out| {
        sequence.put(out, 1);
        revoked.ends.put(out, 2);
        revoked.revocation.by.put(out, 3);
        revoked.revocation.reason.put(out, 4);
    });
}

pub(crate) fn read_revocation(body: &[u8]) -> Result<(Sequence, EndingHold), DecodeError> {
    read_fields!(body; 1 sequence, 2 ends, 3 by, 4 reason);
    Ok((sequence, EndingHold { ends, revocation: RevocationCause { by, reason } }))
}

/// How a request ended is encoded as a 1-based index into this array. `Forgotten` is never encoded:
/// it means that the table no longer has a record of the request.
const CAUSES: [ReleaseCause; 6] = [
    ReleaseCause::Released,
    ReleaseCause::Cancelled,
    ReleaseCause::WaitEnded,
    ReleaseCause::Refused,
    ReleaseCause::Unconfirmed,
    ReleaseCause::Revoked,
];

impl Field for ReleaseCause {
    fn write(&self, out: &mut Vec<u8>, tag: u32) {
        let at = CAUSES
            .iter()
            .position(|cause| cause == self)
            .expect("a forgotten ticket has no record");
        (at as u64 + 1).write(out, tag);
    }

    fn read(value: Value<'_>, _: Option<Self>) -> Result<Self, DecodeError> {
        let at = usize::try_from(value.number()?).ok().and_then(|number| number.checked_sub(1));
        at.and_then(|at| CAUSES.get(at).copied()).ok_or(invalid("how"))
    }
}
