//! Implements [`Guarded`] for each request type. The trait exposes what authorization needs to know
//! about a request: its operation (see `policy.rs`), lock names, owner names and session secrets. A
//! request type without this trait cannot be served.

use std::slice::from_ref;

use bytes::Bytes;
use lock_table::{CallId, Command, Ttl};
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::watch_request::What;
use raftlock_proto::v1::{self, Mode, OpError};

use super::AccessDenied;
use super::policy::Operation;
use super::principal::{Principal, is_bound};
use crate::responses::convert;

/// The locks that a request concerns.
#[derive(Clone, Copy)]
pub enum LockScope<'a> {
    /// Specific locks, and the requested mode. The mode matters only for acquires.
    Names(&'a [String], Mode),
    Prefix(&'a str),
}

impl LockScope<'_> {
    const NONE: LockScope<'static> = LockScope::Names(&[], Mode::Exclusive);

    fn name(name: &String) -> LockScope<'_> {
        LockScope::Names(from_ref(name), Mode::Exclusive)
    }
}

/// A client request that is subject to authorization.
pub trait Guarded {
    fn operation(&self) -> Operation;

    fn scope(&self) -> LockScope<'_>;

    /// Rewrites the request's owner name and session secret so that they are scoped to
    /// the principal.
    fn bind(&mut self, _: &Principal) -> Result<(), AccessDenied> {
        Ok(())
    }

    /// Converts the request to a command, with which the lock table can tell whether the caller is
    /// already the holder. Must be implemented if holders need no permission for the operation.
    fn command(&self) -> Option<Command> {
        None
    }

    /// The field that carries a `rate` or `streams` quota error to the leader, which returns the
    /// error unless the request is a retry. Only the leader can reliably recognize a retry. A retry
    /// must not be rejected, because the first attempt may have acquired the lock, and the client
    /// would never learn that.
    fn unless_repeated(&mut self) -> Option<&mut Option<OpError>> {
        None
    }

    /// Whether the request continues a long poll whose first call already counted toward `rate`.
    fn is_continuation(&self) -> bool {
        false
    }
}

impl Guarded for v1::LockRequest {
    fn operation(&self) -> Operation {
        Operation::Lock
    }

    fn scope(&self) -> LockScope<'_> {
        LockScope::Names(from_ref(&self.resource_id), self.mode())
    }

    fn bind(&mut self, principal: &Principal) -> Result<(), AccessDenied> {
        principal.bind_owner(&mut self.client_id)
    }

    fn command(&self) -> Option<Command> {
        convert::lock_command(self.clone(), Ttl::new(0), CallId::NONE).ok()
    }

    fn unless_repeated(&mut self) -> Option<&mut Option<OpError>> {
        Some(&mut self.unless_repeated)
    }
}

/// Implements [`Guarded`] for unary calls with an owner and one lock name.
macro_rules! with_owner {
    ($($request:ident: $operation:ident, $command:expr;)+) => {$(
        impl Guarded for v1::$request {
            fn operation(&self) -> Operation {
                Operation::$operation
            }

            fn scope(&self) -> LockScope<'_> {
                LockScope::name(&self.resource_id)
            }

            fn bind(&mut self, principal: &Principal) -> Result<(), AccessDenied> {
                principal.bind_owner(&mut self.client_id)
            }

            fn command(&self) -> Option<Command> {
                Some(self.clone()).map($command)?.ok()
            }
        }
    )+};
}

with_owner! {
    UnlockRequest: Unlock, convert::unlock_command;
    RenewRequest: Renew, convert::renew_command;
    AnnotateRequest: Annotate, convert::unary_annotate_command;
    RevokeRequest: Revoke, convert::revoke_command;
}

/// Implements [`Guarded`] for calls without an owner.
macro_rules! without_owner {
    ($($request:ident: $operation:ident, |$it:pat_param| $scope:expr;)+) => {$(
        impl Guarded for v1::$request {
            fn operation(&self) -> Operation {
                Operation::$operation
            }

            fn scope(&self) -> LockScope<'_> {
                let $it = self;
                $scope
            }
        }
    )+};
}

without_owner! {
    GetLockRequest: GetLock, |get| LockScope::name(&get.resource_id);
    ListLocksRequest: ListLocks, |list| LockScope::Prefix(&list.prefix);
    WatchRequest: Watch, |watch| match &watch.what {
        Some(What::ResourceId(name)) => LockScope::name(name),
        Some(What::Prefix(prefix)) => LockScope::Prefix(prefix),
        None => LockScope::Prefix(""),
    };
    HistoryRequest: History, |history| match history.resource_id.is_empty() {
        true => LockScope::Prefix(&history.prefix),
        false => LockScope::name(&history.resource_id),
    };
    StatusRequest: Status, |_| LockScope::NONE;
    TeamsRequest: Teams, |_| LockScope::NONE;
    ChangeMembersRequest: ChangeMembers, |_| LockScope::NONE;
    SetLogLevelRequest: SetLogLevel, |_| LockScope::NONE;
}

/// An operation on a session stream. Only `Open` and `Resume` carry a session secret. The other
/// operations work only on sessions that one of these two has attached to the stream.
impl Guarded for Op {
    fn operation(&self) -> Operation {
        match self {
            Op::Open(_) => Operation::OpenSession,
            Op::Resume(_) => Operation::ResumeSession,
            Op::Acquire(_) => Operation::Acquire,
            Op::Annotate(_) => Operation::AnnotateGrant,
            Op::Renew(_) => Operation::RenewSessions,
            Op::Cancel(_) => Operation::Cancel,
            Op::Release(_) => Operation::Release,
            Op::Close(_) => Operation::CloseSession,
        }
    }

    fn scope(&self) -> LockScope<'_> {
        match self {
            Op::Acquire(acquire) => LockScope::Names(&acquire.names, acquire.mode()),
            _ => LockScope::NONE,
        }
    }

    fn bind(&mut self, principal: &Principal) -> Result<(), AccessDenied> {
        match self {
            Op::Open(open) => {
                open.secret = principal.bind_secret(&open.secret)?;
                principal.bind_owner(&mut open.owner)
            }
            Op::Resume(resume) => {
                let secret = principal.bind_secret(&resume.secret)?;
                let before = std::mem::replace(&mut resume.secret, secret);
                resume.secret_before_rights = if is_bound(&before) { Bytes::new() } else { before };
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn command(&self) -> Option<Command> {
        match self {
            Op::Open(open) => convert::open_command(open).ok(),
            Op::Acquire(acquire) => convert::acquire_command(acquire.clone()).ok(),
            _ => None,
        }
    }

    fn unless_repeated(&mut self) -> Option<&mut Option<OpError>> {
        match self {
            Op::Open(open) => Some(&mut open.unless_repeated),
            Op::Acquire(acquire) => Some(&mut acquire.unless_repeated),
            _ => None,
        }
    }
}
